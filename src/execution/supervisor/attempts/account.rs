//! The account: a report in which a guard (an attempt's supervisor) tells what the outcome does not. It has the job's
//! pauses, and what happened before the exit of the leader, the rank or group that `ends_with` names.
//!
//! A guard keeps the account in its folder. A guard without a shared folder adds it to its messages to the peer and to
//! its pod's termination message, and the peer keeps it in `node-N`. When the attempt ends, the accounts of all guards
//! become a part of its note.

use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use starling_base::{Span, WallTime};
use starling_model::Outcome;
use starling_model::record::attempts::disturbance::{Crash, Disturbance};
use starling_protocol::BackendEvent;
use starling_protocol::api::AttemptKey;

use crate::attempts::folder::{AttemptDir, Ended, read_json, write_json_unsynced};
use crate::attempts::status::{node, node_folders};

const FILE: &str = "account.json";

/// What one guard has seen.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Account {
    /// For how long its ranks were paused because the lease had run out.
    pub paused: Span,
    /// How often the ranks resumed after such a pause.
    pub resumed: u32,
    /// When the leader exited with 0, if it is one of its ranks.
    pub leader_exit: Option<WallTime>,
    /// The first failure among its ranks, if it had not heard of the leader's success by then.
    pub crash: Option<Crash>,
    /// The guard's stop of its ranks, if it had not heard of the leader's success by then.
    pub stop: Option<EarlyStop>,
    /// The leader is another group, so only the job's coordinator can tell whether the crash came first.
    pub follows_group: bool,
    /// The peer's own entry: a rank that may not have lasted until the leader's exit.
    pub doubted: Option<u32>,
    /// The longer time limit that the guard has taken from its peer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_limit: Option<Span>,
}

/// When a guard began to stop its ranks, without having heard of the leader's success.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlyStop {
    /// The start of the stop, by the clock of the guard's node.
    pub at: WallTime,
    /// Whether the guard would have heard of such a success, which settles the order without any clock.
    pub was_in_touch: bool,
}

/// What a guard writes as its pod's termination message. Older peers ignore the account.
#[derive(Serialize, Deserialize)]
pub struct LastWord {
    /// The part that every version knows.
    #[serde(flatten)]
    pub ended: Ended,
    /// The guard's account, or none if it has nothing to report.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<Account>,
}

/// What the ends of the other ranks mean for a leader's success, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// The success stands: the other ends came later, or are crashes that their guards account for.
    Stands,
    /// The success stands with a warning, because nobody knows when this rank ended.
    Doubted(u32),
    /// A rank was stopped first, so the leader may have exited for that reason and not for being done.
    Overruled,
}

impl Verdict {
    /// The verdict for one rank's end and the stop in its guard's account. An older or killed guard gives no account.
    pub fn of(rank: u32, end: &Ended, stop: Option<EarlyStop>, leader: &Ended) -> Self {
        let is_stopped = matches!(end.outcome, Outcome::Stopped(_) | Outcome::TimedOut);
        if end.outcome == Outcome::Exited(0) {
            return Self::Stands;
        }
        match stop {
            Some(stop) if is_stopped && (stop.was_in_touch || stop.at <= leader.at) => Self::Overruled,
            Some(_) => Self::Stands,
            None if end.overrules(leader) => Self::Overruled,
            None => Self::Doubted(rank),
        }
    }

    /// The worst verdict over all ranks of a gang, of which some may have left no end. Blocks.
    pub fn of_gang(
        attempt: &AttemptDir,
        leader: &Ended,
        ends: impl Iterator<Item = (u32, Option<Ended>)>,
    ) -> Self {
        let each = ends.map(|(rank, end)| match end {
            Some(end) if end.outcome == Outcome::Exited(0) => Self::Stands,
            Some(end) => Self::of(rank, &end, Account::of_rank(attempt, rank).stop, leader),
            None => Self::Doubted(rank),
        });
        each.max().unwrap_or(Self::Stands)
    }

    /// Keeps a doubt for the attempt's note.
    pub fn keep_doubt(self, attempt: &AttemptDir) {
        if let Self::Doubted(rank) = self
            && let Err(error) = (Account { doubted: Some(rank), ..Account::default() }).write(attempt)
        {
            tracing::warn!(trace = attempt.trace(), %error, "cannot record that a worker was lost");
        }
    }
}

impl Account {
    /// Reads the account in a guard's folder. None if that guard has had nothing to tell.
    pub fn read(folder: &Path) -> Option<Self> {
        read_json(&folder.join(FILE)).ok()
    }

    /// Reads the account of one node's guard from the folder of the whole attempt.
    pub fn of_rank(attempt: &AttemptDir, rank: u32) -> Self {
        Self::read(node(attempt, rank).path()).unwrap_or_default()
    }

    pub(crate) fn write(&self, dir: &AttemptDir) -> io::Result<()> {
        write_json_unsynced(&dir.file(FILE), self)
    }

    /// Keeps what a guard has sent.
    pub fn store(&self, attempt: &AttemptDir, rank: u32) {
        if *self == Self::of_rank(attempt, rank) {
            return;
        }
        let folder = node(attempt, rank);
        // The folder may exist already.
        let _ = fs::create_dir(folder.path());
        if let Err(error) = self.write(&folder) {
            tracing::warn!(trace = attempt.trace(), %error, "cannot record a supervisor's account");
        }
    }
}

/// What the accounts of all guards say about an attempt with this outcome. Blocks.
pub fn disturbances(attempt: &AttemptDir, outcome: &Outcome) -> Vec<Disturbance> {
    let folders = node_folders(attempt).chain([attempt.path().to_owned()]);
    let all: Vec<Account> = folders.filter_map(|folder| Account::read(&folder)).collect();
    let mut found = Vec::new();
    let total = all.iter().map(|account| account.paused).max().unwrap_or_default();
    if total > Span::ZERO {
        let resumed = all.iter().map(|account| account.resumed).max().unwrap_or_default();
        found.push(Disturbance::Paused { total, resumed });
    }
    let has_succeeded = *outcome == Outcome::Exited(0);
    let exit = all.iter().find_map(|account| account.leader_exit);
    let crashes = all.iter().filter(|account| has_succeeded || account.follows_group);
    let first = crashes.filter_map(|account| account.crash).min_by_key(|crash| crash.at);
    if let Some(crash) = first
        && exit.is_none_or(|exit| crash.at <= exit)
    {
        found.push(Disturbance::Crashed(crash));
    } else if has_succeeded {
        found.extend(all.iter().find_map(|account| account.doubted).map(Disturbance::Unheard));
    }
    found
}

/// The attempt's [`disturbances`] as a note, which a backend gives last before the attempt's end.
pub fn note(key: AttemptKey, attempt: &AttemptDir, outcome: &Outcome) -> Option<BackendEvent> {
    Disturbance::note(&disturbances(attempt, outcome)).map(|text| BackendEvent::Note { key, text })
}

/// For how long an attempt was paused. Blocks.
pub fn paused_time(attempt: &AttemptDir) -> Span {
    let total = |one| if let Disturbance::Paused { total, .. } = one { Some(total) } else { None };
    disturbances(attempt, &Outcome::Lost).into_iter().find_map(total).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ended(outcome: Outcome, at: u64) -> Ended {
        Ended { outcome, started_at: None, at: WallTime(at), output_lost: 0 }
    }

    #[test]
    fn the_format_stays_and_older_peers_read_a_last_word() {
        let text = r#"{"paused":5,"resumed":1,"leader_exit":2,"crash":{"rank":1,"code":9,"is_signal":true,"at":3},"stop":{"at":4,"was_in_touch":true},"follows_group":true,"doubted":6}"#;
        let account: Account = serde_json::from_str(text).expect("it opens");
        assert_eq!(serde_json::to_string(&account).expect("JSON"), text);
        let word = LastWord { ended: ended(Outcome::Exited(7), 1), account: Some(account) };
        let text = serde_json::to_string(&word).expect("JSON");
        assert_eq!(serde_json::from_str::<Ended>(&text).expect("it opens"), word.ended);
        assert_eq!(serde_json::from_str::<LastWord>(&text).expect("it opens").account, word.account);
    }

    #[test]
    fn only_the_order_of_a_stop_and_the_leaders_exit_counts() {
        let stop = |at, was_in_touch| Some(EarlyStop { at: WallTime(at), was_in_touch });
        for (stop, ended_at, expected) in [
            // It took ten minutes to save.
            (stop(99, false), 600_000, Verdict::Overruled),
            (stop(101, false), 102, Verdict::Stands),
            // Its node's clock is ahead.
            (stop(600_000, true), 600_000, Verdict::Overruled),
            (None, 99, Verdict::Overruled),
            (None, 101, Verdict::Doubted(1)),
        ] {
            let worker = ended(Outcome::TimedOut, ended_at);
            assert_eq!(Verdict::of(1, &worker, stop, &ended(Outcome::Exited(0), 100)), expected, "{stop:?}");
        }
    }

    #[test]
    fn a_gangs_note_has_the_pause_of_any_rank_and_only_a_crash_before_the_leaders_exit() {
        let folder = tempfile::tempdir().expect("a folder");
        let attempt = AttemptDir::new(folder.path().into());
        let success = Outcome::Exited(0);
        assert_eq!(disturbances(&attempt, &success), []);
        Account { leader_exit: Some(WallTime(100)), ..Account::default() }.store(&attempt, 0);
        let paused = Disturbance::Paused { total: Span::secs(9), resumed: 1 };
        for (at, is_noted) in [(101, false), (99, true)] {
            let crash = Crash::new(2, &Outcome::Exited(3), WallTime(at));
            Account { paused: Span::secs(9), resumed: 1, crash, ..Account::default() }.store(&attempt, 2);
            let mut expected = vec![paused];
            if is_noted {
                expected.extend(crash.map(Disturbance::Crashed));
            }
            assert_eq!(disturbances(&attempt, &success), expected);
            assert_eq!(disturbances(&attempt, &Outcome::Exited(3)), [paused]);
        }
    }
}
