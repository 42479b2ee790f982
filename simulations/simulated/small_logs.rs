//! Logs that records hold themselves.

use starling_world::Form::{Arrays, Files, Groups, Logs, Upgrade};

use super::{holds, in_turn, run};

#[test]
fn small_logs_hold_under_every_fault() {
    let mut used = 0;
    for seed in 840..=851 {
        let outcome = run(seed, &in_turn(seed, Logs, &[Files, Upgrade, Groups, Arrays]));
        holds(&outcome);
        used += usize::from(outcome.used.has(Logs));
    }
    assert!(used > 5, "{used}");
}
