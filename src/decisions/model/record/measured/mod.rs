//! What a cluster has measured of an attempt: the metrics that its program reports, and its cost.
//!
//! Both enter the job's record with a write that happens anyway: the attempt's start, a checkpoint, or its end. They
//! never make that write fail.

pub mod cost;
pub mod metrics;
#[cfg(test)]
mod tests;

use starling_base::Epoch;

use self::cost::Cost;
use self::metrics::Reported;
use super::extension::Amendment;
use super::{Change, Refused};
use crate::JobRecord;

/// The write that carries measurements into the record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Carrier {
    /// A change.
    Change(Change),
    /// An amendment.
    Amendment(Amendment),
}

/// A write to a job's record, with what was measured by then.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Measured {
    /// The attempt.
    pub epoch: Epoch,
    /// The write.
    pub carrier: Carrier,
    /// The attempt's metrics, if they are known. With the attempt's end, they are final.
    pub metrics: Option<Reported>,
    /// The attempt's cost, if it has a price.
    pub cost: Option<Cost>,
}

impl Measured {
    pub(super) fn apply(&self, record: &JobRecord) -> Result<JobRecord, Refused> {
        let mut next = match &self.carrier {
            Carrier::Change(change) => record.apply(change)?,
            Carrier::Amendment(amendment) => record.amend(amendment)?,
        };
        if let Some(cost) = self.cost {
            cost::note(&mut next, self.epoch, cost);
        }
        if let Some(reported) = &self.metrics {
            let is_final = matches!(
                self.carrier,
                Carrier::Change(Change::Close { .. }) | Carrier::Amendment(Amendment::CloseWithNewFiles(_))
            );
            metrics::note(&mut next, self.epoch, reported, is_final);
        }
        Ok(next)
    }

    pub(super) fn is_in(&self, record: &JobRecord) -> bool {
        match &self.carrier {
            Carrier::Change(change) => record.reflects(change),
            Carrier::Amendment(amendment) => record.is_amended(amendment),
        }
    }
}

/// The older record with the measurements of the newer one, so that only their carrier is left to explain.
pub(crate) fn as_in(old: &JobRecord, new: &JobRecord) -> JobRecord {
    let mut old = old.clone();
    old.set_part(&new.part::<cost::Costs>());
    old.set_part(&new.part::<metrics::Copies>());
    old
}
