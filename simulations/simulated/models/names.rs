//! Two peers create one name while the member list changes: two members join, or one comes back with a new disk.
//!
//! Each proposer works under the old list or the new one. A member learns of the change just before a step needs it to,
//! since learning earlier only prevents steps. Each step of a proposer or of a load may happen at any time or never. The
//! model uses no production code, and has no cards, so it shows that the votes alone keep a name unique.

use stateright::{Model, Property};

use super::Bug;
use super::invariants::O1;

const DISKS: u8 = 5;
/// Sets of disks are bit masks. The mesh starts with three.
const OLD: u8 = 0b00111;
const JOINED: u8 = 0b11111;
/// The third disk is lost, and the fourth takes its place.
const REPLACED: u8 = 0b01011;

/// The model.
#[derive(Debug, Clone)]
pub struct Names {
    pub bug: Option<Bug>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Disk {
    list: u8,
    loaded: bool,
    /// The members whose catalog it has, and those that said that they have none.
    sent: u8,
    empty: u8,
    promised: u8,
    /// A ballot and an origin, or zeros.
    accepted: (u8, u8),
}

/// A proposer's ballot and its own origin are both its position, from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Proposer {
    list: u8,
    promises: u8,
    newest: (u8, u8),
    /// What it proposes, or 0 while it prepares.
    origin: u8,
    accepts: u8,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    new_list: u8,
    disks: [Disk; DISKS as usize],
    proposers: [Proposer; 2],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Action {
    /// The first disk gets the catalog of the second.
    Load(u8, u8),
    /// The proposer's current round reaches the disk, and the vote comes back.
    Ask(u8, u8),
}

fn majority(votes: u8, list: u8) -> bool {
    2 * votes.count_ones() > list.count_ones()
}

impl Proposer {
    fn chosen(&self) -> Option<u8> {
        majority(self.accepts, self.list).then_some(self.origin)
    }
}

impl Names {
    fn load(&self, state: &mut State, to: u8, from: u8) -> Option<()> {
        if self.bug != Some(Bug::LoadsUnderOldList) {
            state.disks[usize::from(from)].list = state.new_list;
        }
        let source = state.disks[usize::from(from)];
        let disk = &mut state.disks[usize::from(to)];
        let awaited = |disk: &Disk| disk.list & !(disk.sent | disk.empty | 1 << to);
        (!disk.loaded && awaited(disk) & 1 << from != 0).then_some(())?;
        *(if source.loaded { &mut disk.sent } else { &mut disk.empty }) |= 1 << from;
        if source.loaded {
            (disk.promised, disk.accepted) =
                (disk.promised.max(source.promised), disk.accepted.max(source.accepted));
        }
        let one_is_enough = self.bug == Some(Bug::LoadsFromOne) && disk.sent != 0;
        if awaited(disk) == 0 || disk.sent.count_ones() > awaited(disk).count_ones() || one_is_enough {
            (disk.loaded, disk.sent, disk.empty) = (true, 0, 0);
        }
        Some(())
    }

    fn ask(&self, state: &mut State, by: u8, at: u8) -> Option<()> {
        let (proposer, disk) = (&mut state.proposers[usize::from(by)], &mut state.disks[usize::from(at)]);
        let ballot = by + 1;
        if proposer.list == state.new_list {
            disk.list = state.new_list;
        }
        let ready = disk.loaded || self.bug == Some(Bug::VotesUnloaded);
        let same_list = disk.list == proposer.list || self.bug == Some(Bug::VotesUnderAnyList);
        let asked = proposer.list & 1 << at != 0 && proposer.chosen().is_none();
        (ready && same_list && asked && ballot >= disk.promised).then_some(())?;
        disk.promised = ballot;
        if proposer.origin != 0 {
            disk.accepted = (ballot, proposer.origin);
            proposer.accepts |= 1 << at;
            return Some(());
        }
        proposer.promises |= 1 << at;
        proposer.newest = proposer.newest.max(disk.accepted);
        if majority(proposer.promises, proposer.list) {
            let origin = if proposer.newest.0 == 0 { ballot } else { proposer.newest.1 };
            *proposer = Proposer { list: proposer.list, origin, ..Proposer::default() };
        }
        Some(())
    }
}

impl Model for Names {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut states = Vec::new();
        for new_list in [JOINED, REPLACED] {
            let disks = std::array::from_fn(|i| match OLD & 1 << i != 0 {
                true => Disk { list: OLD, loaded: true, ..Disk::default() },
                false => Disk { list: new_list, ..Disk::default() },
            });
            // Proposers under one list are ordinary Paxos, which `register` covers.
            for lists in [[OLD, new_list], [new_list, OLD]] {
                let proposers = lists.map(|list| Proposer { list, ..Proposer::default() });
                states.push(State { new_list, disks, proposers });
            }
        }
        states
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for disk in 0..DISKS {
            actions.extend([Action::Ask(0, disk), Action::Ask(1, disk)]);
            if state.new_list & 1 << disk != 0 {
                actions.extend((0..DISKS).map(|from| Action::Load(disk, from)));
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Load(to, from) => self.load(&mut state, to, from)?,
            Action::Ask(by, at) => self.ask(&mut state, by, at)?,
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = vec![Property::<Self>::always(O1, |_, state| {
            let [first, second] = state.proposers.map(|proposer| proposer.chosen());
            first.zip(second).is_none_or(|(first, second)| first == second)
        })];
        if self.bug.is_none() {
            all.push(Property::<Self>::sometimes(
                "reach: the new members find the old origin",
                |_, state| state.proposers[1].accepts == 0b11100 && state.proposers[1].origin == 1,
            ));
        }
        all
    }
}
