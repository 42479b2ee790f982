//! Commits the sample workload's checkpoints where the mesh keeps them, and finds out when they are durable.
//!
//! It does what `starling checkpoint commit --wait` does, but training goes on while the copies are made. A job that
//! stood still in a partition would write nothing, and so hide an overlap of two attempts.

use std::collections::BTreeMap;

use starling_base::Span;
use starling_os::say;
use starling_spool::{Commit, RANKS_VARIABLE, SPOOL_VARIABLE, Spool};

/// The ranks of a gang reach a step together, unless one of them has been stopped.
const GANG_PATIENCE: Span = Span::secs(5);

pub struct Committer {
    spool: Spool,
    request: Commit<'static>,
    /// The step of each commit that is not known to be durable, by sequence number.
    pending: BTreeMap<u64, u64>,
}

impl Committer {
    /// None unless the mesh keeps this job's checkpoints.
    pub fn from_env(rank: u32) -> Option<Self> {
        let spool = Spool::at(std::env::var_os(SPOOL_VARIABLE)?);
        let ranks = std::env::var(RANKS_VARIABLE).ok()?.parse().ok()?;
        let rank = if ranks == 1 { 0 } else { rank };
        let request = Commit { folder: None, rank, ranks, patience: GANG_PATIENCE };
        Some(Self { spool, request, pending: BTreeMap::new() })
    }

    /// Commits the folder, which holds everything before `step`. A failure costs only this checkpoint.
    pub fn commit(&mut self, step: u64) {
        match self.spool.commit(&self.request) {
            Ok(committed) => {
                self.pending.insert(committed.sequence, step);
                // This returns at once, and makes the peer keep asking whether the commit is durable.
                let _ = self.spool.wait(committed.sequence, Some(Span::ZERO));
            }
            Err(error) => say!("work: step {step} is not committed: {error}"),
        }
    }

    /// The step of the newest commit that has become durable since the last call.
    pub fn newly_durable(&mut self) -> Option<u64> {
        let durable = self.spool.progress().ok()?.durable;
        let later = self.pending.split_off(&durable.saturating_add(1));
        std::mem::replace(&mut self.pending, later).into_values().next_back()
    }
}
