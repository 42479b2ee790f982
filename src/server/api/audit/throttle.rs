//! Keeps repetitions of one access from filling the audit log.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use starling_runtime::eventlog::AuditNote;

/// An access ends after this long without a call.
const IDLE_MS: u64 = 60_000;
/// An access that goes on gets another entry after this long.
const HOUR_MS: u64 = 3_600_000;
/// Accesses that are remembered. Beyond that, every call gets an entry.
const ACCESSES_MAX: usize = 4_096;

/// The caller, action, object, outcome and status of a call.
type Access = (String, String, String, String, u16);

/// What was recorded recently.
#[derive(Default)]
pub(crate) struct Throttle {
    /// When each access was recorded, and when its last call came.
    accesses: Mutex<BTreeMap<Access, (u64, u64)>>,
}

impl Throttle {
    /// Whether this call begins an access, rather than continuing one that is recorded.
    pub(super) fn is_new_access(&self, note: &AuditNote) -> bool {
        let now = note.at_ms;
        let goes_on =
            |(first, last): &(u64, u64)| now.abs_diff(*last) < IDLE_MS && now.abs_diff(*first) < HOUR_MS;
        let access =
            (note.who.clone(), note.action.clone(), note.object.clone(), note.after.clone(), note.status);
        let mut accesses = self.accesses.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(times) = accesses.get_mut(&access).filter(|times| goes_on(times)) {
            times.1 = now;
            return false;
        }
        if accesses.len() >= ACCESSES_MAX {
            accesses.retain(|_, times| goes_on(times));
        }
        if accesses.len() < ACCESSES_MAX {
            accesses.insert(access, (now, now));
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(who: &str, at_ms: u64) -> AuditNote {
        AuditNote { who: who.into(), at_ms, ..AuditNote::default() }
    }

    #[test]
    fn an_access_is_recorded_once_until_it_pauses_or_has_lasted_an_hour() {
        let throttle = Throttle::default();
        let new = |who, at_ms| throttle.is_new_access(&note(who, at_ms));
        let recorded: Vec<u64> = (0..5_000).filter(|second| new("ada", second * 1_000)).collect();
        assert_eq!(recorded, [0, 3_600]);
        assert!(new("bob", 5_000_000), "another user's call is another access");
        assert!(new("ada", 5_000_000 + IDLE_MS));
    }

    #[test]
    fn when_memory_is_full_calls_are_recorded_rather_than_lost() {
        let throttle = Throttle::default();
        assert!((0..ACCESSES_MAX + 9).all(|n| throttle.is_new_access(&note(&n.to_string(), 0))));
        assert_eq!(throttle.accesses.lock().expect("accesses").len(), ACCESSES_MAX);
    }
}
