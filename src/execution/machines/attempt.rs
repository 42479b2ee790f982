//! The rules for one attempt on agents: who may run its ranks, for how long, and how it has ended. Nothing here does
//! I/O.
//!
//! Each rank has a lease of its own, which lasts for the grace period from the last answer to its guard (supervisor
//! process). A rank has ended when somebody has seen that, or when that lease is over and the peer has given the rank
//! up, so that it is never renewed. Nothing else counts, because a machine may be a clone.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use starling_backend::hold::RemoteLease;
use starling_backend::remote::Begun;
use starling_base::{Instant, Leeway, Span};
use starling_model::Outcome;
use starling_model::record::leases::pause;
use starling_model::spec::files::DatasetUse;
use starling_protocol::api::{StopReason, Unreachable};
use starling_supervisor::attempts::account::{Account, EarlyStop, Verdict};
use starling_supervisor::attempts::folder::{Binding, Ended, Stop};
use starling_supervisor::guard::stopped_by;

use super::fleet::MachineId;
use super::protocol::{Phase, RankReport, Work, derive, part};

/// A guard asks at least every 10 s.
const SILENT: Span = Span::secs(30);

/// Where one rank runs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RankPlace {
    pub machine: MachineId,
    pub node: String,
    pub gpus: Vec<u32>,
}

/// How one rank has ended.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RankEnd {
    pub rank: u32,
    pub ended: Ended,
    /// Whether the end was concluded from an expired lease, and not seen.
    pub is_lost: bool,
    /// The early stop that the guard has reported in its account (its summary of pauses and stops).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop: Option<EarlyStop>,
}

impl RankEnd {
    /// An end that the rank's guard or agent has reported, after the guard's account.
    pub fn seen(
        attempt: &starling_supervisor::attempts::folder::AttemptDir,
        rank: u32,
        ended: Ended,
    ) -> Self {
        Self { rank, ended, is_lost: false, stop: Account::of_rank(attempt, rank).stop }
    }
}

/// The content of `machines.json` in the attempt's folder.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StoredAttempt {
    pub work: Work,
    pub secret: String,
    /// The machine and GPUs of each rank.
    pub places: Vec<RankPlace>,
    pub binding: Binding,
    /// The ranks' ends, in the order in which they became known.
    pub ends: Vec<RankEnd>,
}

/// An attempt, from its start until the core (the peer's scheduling logic) has it forgotten (cleaned up).
pub struct TrackedAttempt {
    // The attempt and its lease.
    /// The description in the attempt's folder.
    pub stored: StoredAttempt,
    /// The binding to a cluster lease, with any request to stop.
    pub lease: RemoteLease,
    /// The dataset versions that the agents are told to have, by name.
    pub datasets: BTreeMap<String, DatasetUse>,

    // The permission to start, which one guard of each rank gets.
    /// The names of the guards that have asked to begin, by rank.
    pub asked: BTreeMap<u32, String>,
    /// The guards that may start their ranks, once that is decided.
    pub begun: Option<Begun>,
    /// Whether this run of the peer has told the core of the start.
    pub is_start_reported: bool,

    // What guards and agents have said.
    /// The time of the last answer to each rank's guard. Each is initially the present, since an earlier run of the
    /// peer may just have answered.
    pub answered: Vec<Instant>,
    /// The last report of each rank's agent.
    pub reports: Vec<RankReport>,
    /// The note that the core was last given.
    pub note: Option<String>,

    // Lost machines.
    /// The time at which the core was last told that the attempt is unreachable.
    pub unreachable_at: Option<Instant>,
    /// The time until which the core is known to have room for an attempt that would replace this one.
    pub replaceable_until: Instant,
    /// The attempt's rented machines that no longer exist.
    pub vanished: BTreeSet<MachineId>,
    /// The attempt's machines whose disks hang.
    pub hung: BTreeSet<MachineId>,

    // The end.
    /// The start of the wait for the logs, once all ranks have ended.
    pub closing_since: Option<Instant>,
    /// Whether the attempt's end has been reported.
    pub is_closed: bool,
}

impl TrackedAttempt {
    pub fn new(stored: StoredAttempt, now: Instant) -> Self {
        Self {
            lease: RemoteLease::new(stored.binding, now),
            begun: None,
            asked: BTreeMap::new(),
            answered: vec![now; stored.places.len()],
            reports: vec![RankReport::default(); stored.places.len()],
            datasets: BTreeMap::new(),
            note: None,
            is_start_reported: false,
            closing_since: None,
            is_closed: false,
            unreachable_at: None,
            replaceable_until: Instant(0),
            vanished: BTreeSet::new(),
            hung: BTreeSet::new(),
            stored,
        }
    }

    pub fn places(&self) -> impl Iterator<Item = (u32, &RankPlace)> {
        (0..).zip(&self.stored.places)
    }

    pub fn ranks_on<'a>(&'a self, machine: &'a MachineId) -> impl Iterator<Item = u32> + 'a {
        self.places().filter(move |(_, place)| place.machine == *machine).map(|(rank, _)| rank)
    }

    pub fn secret(&self, rank: u32) -> Vec<u8> {
        derive(&self.stored.secret, &part(rank, self.stored.places.len() as u32))
    }

    pub fn has_right(&self, rank: u32, guard: &str) -> bool {
        self.begun.as_ref().and_then(|begun| begun.pods.get(&rank)).is_some_and(|name| name == guard)
    }

    pub fn end(&self, rank: u32) -> Option<&RankEnd> {
        self.stored.ends.iter().find(|end| end.rank == rank)
    }

    pub fn phase(&self, rank: u32) -> Phase {
        match self.end(rank) {
            Some(end) if !end.is_lost => Phase::Ended,
            None if !self.is_closed && self.begun.is_some() => Phase::Running,
            None if !self.is_closed => Phase::Starting,
            _ => Phase::GivenUp,
        }
    }

    pub fn running(&self) -> impl Iterator<Item = u32> {
        self.places().map(|(rank, _)| rank).filter(|rank| self.phase(*rank) == Phase::Running)
    }

    fn silent_for(&self, span: Span, now: Instant) -> Vec<u32> {
        self.running().filter(|rank| now.since(self.answered[*rank as usize]) >= span).collect()
    }

    /// The ranks that may be given up. Without a grace period, only a stop that starts no other attempt allows that.
    pub fn lost(&self, leeway: Leeway, is_last_stop: bool, now: Instant) -> Vec<u32> {
        let spec = &self.stored.work.spec;
        // Every round asks this of every attempt, and nearly all have answered lately.
        if self
            .silent_for(spec.on_lost_contact.grace.map_or(SILENT, |lease| lease.min(SILENT)), now)
            .is_empty()
        {
            return Vec::new();
        }
        match spec.on_lost_contact.grace.zip(pause::grace_of_nodes(spec)) {
            Some((lease, longer)) => {
                let is_lost = |rank: &u32| {
                    let is_gone = self.is_gone(*rank);
                    let grace = if is_last_stop && is_gone {
                        // Only a clone of the machine could still run it, and no attempt waits for its end.
                        lease.min(SILENT)
                    } else if is_last_stop || is_gone {
                        lease
                    } else {
                        longer
                    };
                    now.since(self.answered[*rank as usize]) >= leeway.outlast(grace)
                };
                self.running().filter(is_lost).collect()
            }
            None if is_last_stop => self.silent_for(SILENT, now),
            None => Vec::new(),
        }
    }

    /// Whether the rank is gone according to its machine, a clone of that, or the machine's provider.
    pub fn is_gone(&self, rank: u32) -> bool {
        self.reports[rank as usize].ended.is_some()
            || self.vanished.contains(&self.stored.places[rank as usize].machine)
    }

    /// Whether the attempt can fail over by itself, and has either checkpoints or no work to lose.
    pub fn loses_little_by_moving(&self) -> bool {
        let Work { spec, checkpoint, transfers, .. } = &self.stored.work;
        let is_saved = checkpoint.is_some() || transfers.iter().any(|files| files.checkpoints.is_some());
        spec.on_lost_contact.grace.is_some() && (is_saved || !self.is_start_reported)
    }

    /// Whether the attempt's success still depends on its silent machines coming back.
    pub fn may_go_on(&self) -> bool {
        self.stop(Span::ZERO).is_none()
            && !self.has_leader_succeeded()
            && !self.running().any(|rank| self.is_gone(rank))
    }

    pub fn why_lost(&self, rank: u32) -> String {
        let node = &self.stored.places[rank as usize].node;
        match self.reports[rank as usize].ended.as_ref().map(|ended| &ended.outcome) {
            Some(Outcome::Stopped(why)) => format!("its node {node}{}{why}", super::REPORTS_GONE),
            None if self.is_gone(rank) => format!("its node {node} no longer exists"),
            _ if self.hung.contains(&self.stored.places[rank as usize].machine) => {
                format!("its node {node} has a disk that hangs")
            }
            _ => format!("its node {node} does not answer"),
        }
    }

    pub fn unreachable(&self, now: Instant) -> Option<Unreachable> {
        let grace = self.stored.work.spec.on_lost_contact.grace;
        let silent = self.silent_for(grace.map_or(SILENT, |grace| grace.min(SILENT)), now);
        Some(Unreachable {
            why: self.why_lost(*silent.first()?),
            partly: silent.len() < self.running().count(),
        })
    }

    /// Whether the rank that `ends_with` names has exited with 0. The other guards then stop their ranks themselves.
    pub fn has_leader_succeeded(&self) -> bool {
        self.leaders_success().is_some()
    }

    fn leaders_success(&self) -> Option<&Ended> {
        let mut succeeded =
            self.stored.ends.iter().filter(|end| end.ended.outcome == Outcome::Exited(0)).peekable();
        // The job's options are read only once some rank has succeeded.
        succeeded.peek()?;
        let leader = self.stored.work.spec.options().leader_rank?;
        succeeded.find(|end| end.rank == leader).map(|end| &end.ended)
    }

    /// What the ends of the other ranks mean for its leader's success. None if there is no such success.
    pub fn verdict_on_leader(&self) -> Option<Verdict> {
        let leader = self.leaders_success()?;
        let of = |end: &RankEnd| {
            if end.is_lost {
                Verdict::Doubted(end.rank)
            } else {
                Verdict::of(end.rank, &end.ended, end.stop, leader)
            }
        };
        self.stored.ends.iter().map(of).max()
    }

    /// The stop that running guards are told. One rank's failure stops all others, unless the leader has succeeded.
    pub fn stop(&self, notice: Span) -> Option<Stop> {
        let has_failed = self.stored.ends.iter().any(|end| end.ended.outcome != Outcome::Exited(0))
            && !self.has_leader_succeeded();
        self.lease
            .stop
            .map(|(stop, _)| stop)
            .or(has_failed.then_some(Stop { reason: StopReason::Superseded, notice }))
    }

    /// Whether the attempt has ended in a way that no further attempt follows.
    pub fn is_last(&self) -> bool {
        let spec = &self.stored.work.spec;
        self.result().is_some_and(|ended| match ended.outcome {
            Outcome::Exited(0) | Outcome::Cancelled => true,
            Outcome::Exited(_) | Outcome::Signaled(_) | Outcome::TimedOut => {
                spec.retries == 0 && !spec.options().continue_at_limit
            }
            _ => false,
        })
    }

    /// How the attempt has ended, once all ranks have.
    pub fn result(&self) -> Option<Ended> {
        let ends = self.stored.ends.iter().map(|end| &end.ended);
        if ends.len() != self.stored.places.len() {
            return None;
        }
        let at = ends.clone().map(|end| end.at).max()?;
        let cause = ends.clone().map(|end| &end.outcome).find(|outcome| **outcome != Outcome::Exited(0));
        // Ranks crash when they lose a member of their gang, which is no failure of the program.
        let precedence = |outcome: &&Outcome| match outcome {
            Outcome::Exited(0) => 3,
            told if **told == stopped_by(StopReason::Superseded) => 2,
            // The first failure has stopped this rank before its start.
            Outcome::NotStarted(_) | Outcome::Refused(_) if Some(*outcome) != cause => 2,
            Outcome::Exited(_) | Outcome::Signaled(_) => 1,
            _ => 0,
        };
        let first = ends.clone().map(|end| &end.outcome).min_by_key(precedence)?;
        let outcome = if self.verdict_on_leader().is_some_and(|verdict| verdict != Verdict::Overruled) {
            Outcome::Exited(0)
        } else if let Some((stop, _)) = self.lease.stop
            && matches!(first, Outcome::Stopped(_) | Outcome::NotStarted(_))
        {
            stopped_by(stop.reason)
        } else {
            first.clone()
        };
        let started_at = ends.clone().filter_map(|end| end.started_at).min();
        Some(Ended {
            outcome,
            started_at,
            at,
            output_lost: ends.map(|end| end.output_lost).fold(0, u64::saturating_add),
        })
    }
}
