//! Two jobs of one idempotency key whose minters do not hear each other, at three homes of which one may lose its disk.
//!
//! All of it is rules, after `core/idempotency/`. A job's register has one value, the job;
//! ballot 1 is its create, and the others are retries and owners, which prepare. Only the first job may be minted without a
//! rank: the minter of the other would have heard of it, or found somebody silent.

use stateright::{Model, Property};

use super::Bug;
use super::invariants::{K1, K2};

const HOMES: usize = 3;
const JOBS: usize = 2;
const BALLOTS_MAX: usize = 2;
/// The home whose disk may be lost.
const FRAIL: usize = 0;

/// The model.
#[derive(Debug, Clone)]
pub struct Keys {
    /// The cases: for each job its rank, and how many ballots its register has.
    pub cases: &'static [[(u8, u8); JOBS]],
    pub bug: Option<Bug>,
}

/// One job at one home.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
struct Slot {
    promised: u8,
    accepted: u8,
    refused: bool,
    /// A refusal ends the empty register, and keeps what that had promised.
    kept: u8,
    outranked: bool,
    dropped: bool,
    /// The ballot that it promised when it had known of the loss for long. A restart would only take that back.
    after_loss: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
struct Home {
    rank: u8,
    knows_loss: bool,
    slots: [Slot; JOBS],
}

/// What was ever answered to one ballot; homes are bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
struct Round {
    promises: u8,
    found: bool,
    proposed: bool,
    accepts: u8,
    refusals: u8,
    /// A home that keeps its disk has refused for good.
    outranked: bool,
    /// It began before the loss.
    early: bool,
    /// Its proposer counts no more answers; its requests may still arrive.
    over: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
struct Job {
    /// What its minter asks for, and then what it bears.
    rank: u8,
    ballots: u8,
    /// It names the frail home's second disk.
    new_disk: bool,
    /// Homes that promised the rank (bits), and whether one of them doubts the frail home.
    promises: u8,
    doubted: bool,
    rounds: [Round; BALLOTS_MAX],
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct State {
    homes: [Home; HOMES],
    jobs: [Job; JOBS],
    lost: bool,
    /// Operations that began before the loss have ended.
    waited: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Action {
    /// Its minter hears of the new disk, and begins anew.
    NameNewDisk {
        job: usize,
    },
    PromiseRank {
        job: usize,
        home: usize,
    },
    Mint {
        job: usize,
    },
    Prepare {
        job: usize,
        ballot: u8,
        home: usize,
    },
    Propose {
        job: usize,
        ballot: u8,
    },
    Accept {
        job: usize,
        ballot: u8,
        home: usize,
    },
    /// The proposer of this ballot is this home, and gives the job up.
    Drop {
        job: usize,
        ballot: u8,
        home: usize,
    },
    LoseDisk,
    HearOfLoss {
        home: usize,
    },
    Wait,
}

fn most(homes: u8) -> bool {
    homes.count_ones() as usize > HOMES / 2
}

impl Round {
    /// What was chosen stays chosen.
    fn end(&mut self) {
        let accepts = if most(self.accepts) { self.accepts } else { 0 };
        *self = Round { proposed: self.proposed, accepts, over: true, ..Round::default() };
    }
}

impl Job {
    fn minted(&self) -> bool {
        self.rounds[0].proposed
    }
    fn chosen(&self) -> bool {
        self.rounds.iter().any(|round| most(round.accepts))
    }
    fn round(&mut self, ballot: u8) -> &mut Round {
        &mut self.rounds[usize::from(ballot) - 1]
    }
}

impl State {
    /// One of the disks that the job names is gone.
    fn bereft(&self, job: usize) -> bool {
        self.lost && !self.jobs[job].new_disk
    }

    /// The ranks of the other jobs that this home holds.
    fn rivals(&self, job: usize, home: usize) -> impl Iterator<Item = u8> {
        let held = move |other: &usize| *other != job && self.homes[home].slots[*other].accepted > 0;
        (0..JOBS).filter(held).map(|other| self.jobs[other].rank)
    }

    fn rounds(&mut self) -> impl Iterator<Item = &mut Round> {
        self.jobs.iter_mut().flat_map(|job| &mut job.rounds)
    }

    fn lose_disk(&mut self) {
        (self.lost, self.homes[FRAIL]) = (true, Home::default());
        self.rounds().for_each(|round| round.early = *round != Round::default());
    }

    fn wait(&mut self) {
        self.waited = true;
        self.rounds().filter(|round| round.early).for_each(Round::end);
    }

    /// Where the proposer is gone, a read still finds two homes that agree.
    fn tidy(&mut self) {
        for (n, job) in self.jobs.iter_mut().enumerate() {
            for (round, ballot) in job.rounds.iter_mut().zip(1..).filter(|(round, _)| round.over) {
                let holders = (0..HOMES).filter(|h| self.homes[*h].slots[n].accepted == ballot);
                round.accepts |= holders.map(|h| 1 << h).sum::<u8>();
                round.end();
            }
        }
    }

    /// The two homes that keep their disks are alike.
    fn mirrored(&self) -> Self {
        let swap = |homes: &mut u8| *homes = *homes & 1 | (*homes & 2) << 1 | (*homes & 4) >> 1;
        let mut other = self.clone();
        other.homes.swap(1, 2);
        for job in &mut other.jobs {
            swap(&mut job.promises);
            for round in &mut job.rounds {
                [&mut round.promises, &mut round.accepts, &mut round.refusals].into_iter().for_each(swap);
            }
        }
        other
    }
}

impl Keys {
    fn is(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn promise_rank(&self, state: &mut State, job: usize, h: usize) -> Option<()> {
        let (asked, home) = (&mut state.jobs[job], &mut state.homes[h]);
        if asked.rank <= home.rank || home.slots.iter().any(|slot| slot.accepted > 0) {
            return None;
        }
        home.rank = asked.rank;
        asked.promises |= 1 << h;
        // A disk believes itself; the others doubt any but the one that they have always known.
        let doubts =
            if h == FRAIL { asked.new_disk != state.lost } else { asked.new_disk || home.knows_loss };
        asked.doubted |= doubts && !self.is(Bug::NewDiskBelieved);
        Some(())
    }

    fn mint(&self, state: &mut State, job: usize) -> Option<()> {
        let alone = !state.jobs.iter().any(Job::minted);
        let job = &mut state.jobs[job];
        let sure = if job.doubted { job.promises & !(1 << FRAIL) } else { job.promises };
        let unranked = job.rank == 0 && alone && (!job.new_disk || self.is(Bug::UnrankedBesideNewDisk));
        if !most(sure) && !unranked {
            return None;
        }
        (job.promises, job.doubted, job.rounds[0].proposed) = (0, false, true);
        Some(())
    }

    fn prepare(&self, state: &mut State, job: usize, ballot: u8, h: usize) {
        let waited = state.waited || self.is(Bug::LetInAtOnce);
        let after_loss = state.bereft(job) && state.homes[h].knows_loss && waited;
        let (slot, round) = (&mut state.homes[h].slots[job], state.jobs[job].round(ballot));
        if slot.dropped {
            round.refusals |= 1 << h;
            round.outranked |= h != FRAIL;
        } else if ballot > slot.promised {
            slot.promised = ballot;
            if slot.accepted == 0 && after_loss {
                slot.after_loss = ballot;
            }
            if !round.proposed {
                round.promises |= 1 << h;
                round.found |= slot.accepted > 0;
            }
        }
    }

    fn propose(&self, state: &mut State, job: usize, ballot: u8) -> Option<()> {
        let given_up = state.bereft(job) && !self.is(Bug::RetryUnawareOfLoss);
        let round = state.jobs[job].round(ballot);
        if !most(round.promises) || (!round.found && given_up) {
            return None;
        }
        (round.promises, round.found, round.proposed) = (0, false, true);
        Some(())
    }

    fn accept(&self, state: &mut State, job: usize, ballot: u8, h: usize) {
        let (rank, home) = (state.jobs[job].rank, state.homes[h]);
        let barred = rank < home.rank && !self.is(Bug::RankNotKept);
        let rival = state.rivals(job, h).next().is_some() && !self.is(Bug::TwoJobsAtOneHome);
        let outranked = home.slots[job].outranked || state.rivals(job, h).any(|other| other > rank);
        let unprepared = self.is(Bug::LetInUnprepared) && state.bereft(job) && home.knows_loss;
        let (slot, round) = (&mut state.homes[h].slots[job], state.jobs[job].round(ballot));
        let taken = slot.accepted == 0 && (slot.refused || barred || rival);
        if !taken || (!outranked && (slot.after_loss == ballot || unprepared)) {
            if ballot >= slot.promised.max(slot.kept) {
                *slot = Slot { promised: ballot, accepted: ballot, dropped: slot.dropped, ..Slot::default() };
                round.accepts |= 1 << h;
            }
        } else if outranked || slot.after_loss < ballot {
            (slot.refused, slot.outranked) = (true, outranked);
            slot.kept = slot.kept.max(std::mem::take(&mut slot.promised));
            round.refusals |= 1 << h;
            round.outranked |= outranked && h != FRAIL;
        }
    }

    fn drop(&self, state: &mut State, job: usize, ballot: u8, h: usize) -> Option<()> {
        let bereft = state.bereft(job) && state.homes[h].knows_loss;
        let (slot, round) = (&mut state.homes[h].slots[job], state.jobs[job].round(ballot));
        let refused = most(round.refusals) || (round.outranked && bereft);
        let overtaken = slot.promised > ballot && !self.is(Bug::DroppedThoughOvertaken);
        if !refused || slot.accepted == 0 || overtaken {
            return None;
        }
        round.end();
        *slot = Slot { refused: true, outranked: true, dropped: true, ..Slot::default() };
        Some(())
    }
}

impl Model for Keys {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let job = |(rank, ballots)| Job { rank, ballots, ..Job::default() };
        self.cases.iter().map(|case| State { jobs: case.map(job), ..State::default() }).collect()
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for (job, it) in state.jobs.iter().enumerate() {
            if !it.minted() {
                actions.extend(state.bereft(job).then_some(Action::NameNewDisk { job }));
                actions.extend((0..HOMES).map(|home| Action::PromiseRank { job, home }));
                actions.push(Action::Mint { job });
            }
            for (round, ballot) in it.rounds.iter().zip(1..=it.ballots).filter(|_| it.minted()) {
                // A new disk does not answer as the old one.
                for home in (0..HOMES).filter(|home| *home != FRAIL || !state.bereft(job)) {
                    actions.extend((ballot > 1).then_some(Action::Prepare { job, ballot, home }));
                    actions.extend(round.proposed.then_some(Action::Accept { job, ballot, home }));
                    actions.push(Action::Drop { job, ballot, home });
                }
                actions.extend((!round.proposed).then_some(Action::Propose { job, ballot }));
            }
        }
        if state.lost {
            actions.extend([Action::HearOfLoss { home: 1 }, Action::HearOfLoss { home: 2 }, Action::Wait]);
        } else {
            actions.push(Action::LoseDisk);
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::NameNewDisk { job } => {
                state.jobs[job] = Job { new_disk: true, promises: 0, doubted: false, ..state.jobs[job] };
            }
            Action::PromiseRank { job, home } => self.promise_rank(&mut state, job, home)?,
            Action::Mint { job } => self.mint(&mut state, job)?,
            Action::Prepare { job, ballot, home } => self.prepare(&mut state, job, ballot, home),
            Action::Propose { job, ballot } => self.propose(&mut state, job, ballot)?,
            Action::Accept { job, ballot, home } => self.accept(&mut state, job, ballot, home),
            Action::Drop { job, ballot, home } => self.drop(&mut state, job, ballot, home)?,
            Action::LoseDisk => state.lose_disk(),
            Action::HearOfLoss { home } => state.homes[home].knows_loss = true,
            Action::Wait => state.wait(),
        }
        state.tidy();
        // A trace in which homes change their numbers cannot be read.
        let state = if self.bug.is_none() { state.mirrored().min(state) } else { state };
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let one = |_: &Keys, state: &State| state.jobs.iter().filter(|job| job.chosen()).count() <= 1;
        let kept = |_: &Keys, state: &State| {
            state.jobs.iter().enumerate().all(|(n, job)| {
                let dropped = |h: &usize| state.homes[*h].slots[n].dropped;
                let mut choosing = job.rounds.iter().filter(|round| most(round.accepts));
                choosing.all(|round| (0..HOMES).filter(dropped).all(|h| round.accepts & (1 << h) == 0))
            })
        };
        let mut all = vec![Property::<Self>::always(K1, one), Property::<Self>::always(K2, kept)];
        if self.bug.is_none() {
            all.push(Property::<Self>::sometimes("reach: one job is chosen, another dropped", |_, state| {
                state.jobs.iter().any(Job::chosen)
                    && state.homes.iter().flat_map(|h| h.slots).any(|s| s.dropped)
            }));
            all.push(Property::<Self>::sometimes("reach: a job is let in beside another", |_, state| {
                state.homes.iter().any(|home| home.slots.iter().filter(|slot| slot.accepted > 0).count() > 1)
            }));
        }
        all
    }
}
