//! One attempt is queued at two clusters, withdrawn, erased and queued again, while the record names at most one of them.
//!
//! A peer may act on an outdated record, and a cluster's scheduler may start a guard at any time, also for a batch job that
//! was cancelled. The model uses no production code. It leaves leases and later attempts to `lease`.

use stateright::{Model, Property};

use super::Bug;
use super::invariants::I3;

#[derive(Debug, Clone)]
pub struct Allocations {
    pub bug: Option<Bug>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Token {
    Free,
    Taken,
    Revoked,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Folder {
    is_gated: bool,
    token: Token,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Guard {
    #[default]
    AtGate,
    PastGate,
    HasToken,
    Runs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Cluster {
    folder: Option<Folder>,
    guards: [Guard; 2],
    was_erased: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct State {
    named: Option<usize>,
    clusters: [Cluster; 2],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Step {
    Queue,
    Place,
    Admit,
    Withdraw,
    Erase,
    Guard(usize),
}

impl Model for Allocations {
    type State = State;
    type Action = (usize, Step);

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Self::Action>) {
        let steps = [
            Step::Queue,
            Step::Place,
            Step::Admit,
            Step::Withdraw,
            Step::Erase,
            Step::Guard(0),
            Step::Guard(1),
        ];
        actions.extend((0..2).flat_map(|at| steps.map(|step| (at, step))));
    }

    fn next_state(&self, last: &State, (at, step): Self::Action) -> Option<State> {
        let mut state = last.clone();
        let Cluster { folder, guards, was_erased } = &mut state.clusters[at];
        let (new, is_gated) =
            (Folder { is_gated: true, token: Token::Free }, folder.is_some_and(|f| f.is_gated));
        match step {
            Step::Queue => *folder = folder.or(Some(new)),
            Step::Place => state.named = state.named.or(Some(at)),
            Step::Admit if state.named == Some(at) => folder.get_or_insert(new).is_gated = false,
            Step::Admit => {}
            Step::Withdraw => folder.as_mut().filter(|f| f.token == Token::Free)?.token = Token::Revoked,
            Step::Erase => {
                folder.take_if(|f| f.token == Token::Revoked || self.bug == Some(Bug::ErasesUsedFolder))?;
                *was_erased = true;
            }
            Step::Guard(n) => {
                guards[n] = match guards[n] {
                    Guard::AtGate if !is_gated => Guard::PastGate,
                    Guard::PastGate => {
                        folder.as_mut().filter(|f| f.token == Token::Free)?.token = Token::Taken;
                        Guard::HasToken
                    }
                    Guard::HasToken if !is_gated || self.bug == Some(Bug::GateCheckedOnce) => Guard::Runs,
                    _ => return None,
                }
            }
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = vec![Property::<Self>::always(I3, |_, state| {
            let running =
                |at: usize| state.clusters[at].guards.iter().filter(|guard| **guard == Guard::Runs).count();
            (0..2).all(|at| running(at) <= usize::from(state.named == Some(at)))
        })];
        if self.bug.is_none() {
            all.push(Property::<Self>::sometimes("reach: it runs where it was erased before", |_, state| {
                state
                    .clusters
                    .iter()
                    .any(|cluster| cluster.was_erased && cluster.guards.contains(&Guard::Runs))
            }));
        }
        all
    }
}
