//! Passes a longer time limit to the guards (supervisor processes) of a running attempt.
//!
//! The peer writes the limit into the attempt's folder. A guard on the peer's machine reads it there, and any other gets
//! it with the answer to its next question. A guard that has taken the limit says so in its [`Account`].

use starling_base::Span;

use super::account::Account;
use super::folder::{AttemptDir, TIME_LIMIT_FILE, read_json, write_json};

/// The longer limit that the peer has written, if any. Blocks.
pub fn read(dir: &AttemptDir) -> Option<Span> {
    read_json(&dir.file(TIME_LIMIT_FILE)).ok()
}

/// Writes the limit, and says whether the guards of all ranks have it already. The peer repeats the call until they do,
/// so a failure is only logged. Blocks.
pub fn raise(dir: &AttemptDir, limit: Span, ranks: u32) -> bool {
    if read(dir) < Some(limit)
        && matches!(dir.ended(), Ok(None))
        && let Err(error) = write_json(&dir.file(TIME_LIMIT_FILE), &limit)
    {
        tracing::warn!(trace = dir.trace(), %error, "cannot raise an attempt's time limit");
    }
    let has_it = |account: Account| account.time_limit >= Some(limit);
    Account::read(dir.path()).is_some_and(has_it)
        || (0..ranks).all(|rank| has_it(Account::of_rank(dir, rank)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_counts_once_every_guard_has_it_and_never_falls() {
        let folder = tempfile::tempdir().expect("a folder");
        let dir = AttemptDir::new(folder.path().into());
        let hour = Span::secs(3_600);
        let account: Account = serde_json::from_str(r#"{"time_limit":3600000000}"#).expect("it opens");
        for rank in 0..2 {
            assert!(!raise(&dir, hour, 2));
            account.store(&dir, rank);
        }
        assert!(raise(&dir, hour, 2) && raise(&dir, Span::secs(60), 2));
        assert_eq!(std::fs::read_to_string(dir.file("time-limit")).expect("a file").trim(), "3600000000");
    }
}
