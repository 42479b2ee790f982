//! The `[native_queue]` section: how many jobs may wait in Slurm's or Kubernetes' own queue before they are placed.

use super::keys::NATIVE_QUEUE;
use super::read::{set, table};
use crate::input::{Fields, Mistakes};

/// The default of Slurm's `MaxJobCount`.
const ALLOCATIONS_MAX: u32 = 10_000;

/// The limits on a cluster's queued allocations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct NativeQueueConfig {
    /// For all tenants together. Zero turns queued allocations off.
    pub allocations: u32,
    /// For each tenant, in place of the default limit on each kind of job.
    pub per_tenant: Option<u32>,
}

impl Default for NativeQueueConfig {
    fn default() -> Self {
        Self { allocations: ALLOCATIONS_MAX, per_tenant: None }
    }
}

impl NativeQueueConfig {
    pub(super) fn read(&mut self, fields: &mut Fields, m: &mut Mistakes) {
        let Some(mut t) = table(fields, "native_queue", m) else { return };
        set(&mut self.allocations, t.take("allocations", m).and_then(|f| f.whole32(m, 0..=ALLOCATIONS_MAX)));
        set(
            &mut self.per_tenant,
            t.take("per_tenant", m).and_then(|f| f.whole32(m, 1..=ALLOCATIONS_MAX)).map(Some),
        );
        t.finish(m, NATIVE_QUEUE, &[]);
    }
}
