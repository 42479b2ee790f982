//! The copy of a job's reported metrics in its record, which outlives the clusters that it ran at.
//!
//! The copy has each attempt's exact last values, and its curves as finely as a few KiB allow. A job that is bound to
//! regions or compliance domains has none, because its record's replicas can be anywhere.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_base::{CompactCollect, Epoch, JobId, WallTime};

use crate::monitoring::samples::Samples;
use crate::monitoring::samples::curves::{Curves, LastMetrics, PACKED_BYTES_MAX, PackedCurves, thin_to};
use crate::record::RECORD_BYTES_MAX;
use crate::record::extension::RecordPart;
use crate::record::files::RECORD_ROOM_BYTES;
use crate::spec::files::Restriction;
use crate::{AttemptSummary, JobRecord, Outcome};

/// About what an entry takes besides its curves.
const ENTRY_BYTES: usize = 64;

/// What an attempt has reported so far.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Reported {
    curves: PackedCurves,
    /// Some value was ignored. A metric that is NaN from an attempt's start leaves no other trace.
    has_ignored: bool,
}

impl Reported {
    /// The metrics among an attempt's samples. Records are not encrypted, so a peer that encrypts its files gives only
    /// the last values.
    pub fn of(samples: &Samples, is_encrypted: bool) -> Self {
        let curves = if is_encrypted { PackedCurves::last_of(samples) } else { PackedCurves::of(samples) };
        Self { curves, has_ignored: samples.ignored > 0 }
    }

    /// Whether the attempt has reported nothing.
    pub fn is_empty(&self) -> bool {
        self.curves.is_empty() && !self.has_ignored
    }
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Entry {
    /// The job whose attempt this was, if that is an earlier job which this one continues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    job: Option<JobId>,
    epoch: Epoch,
    /// Later values may have been reported that the record does not have.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_outdated: bool,
    curves: PackedCurves,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Copies {
    /// The newest attempt whose end has been considered.
    through: u64,
    /// The attempts that have reported something, oldest first.
    attempts: Vec<Entry>,
}

impl RecordPart for Copies {
    const KEY: &'static str = "metrics";
}

impl Copies {
    /// Whether an attempt other than `except` has ended without a word on its metrics, as at a peer of an earlier
    /// release. What a lost attempt did after its last checkpoint is lost with it, so that is no gap.
    fn has_gap(&self, record: &JobRecord, except: Option<Epoch>) -> bool {
        let has_ended = |attempt: &&AttemptSummary| {
            attempt.started_at.is_some() && attempt.outcome.as_ref().is_some_and(|end| *end != Outcome::Lost)
        };
        let mut ended = record.attempts.iter().filter(has_ended);
        ended.any(|attempt| attempt.epoch.0 > self.through && Some(attempt.epoch) != except)
    }

    fn outdate(&mut self) {
        for entry in &mut self.attempts {
            entry.is_outdated = true;
        }
    }

    /// Writes the copies into the record, as far as it has room. The oldest attempts go first.
    fn store(mut self, record: &mut JobRecord) {
        record.set_part(&Self::default());
        if self.attempts.is_empty() || !may_hold(record) {
            return;
        }
        let used = serde_json::to_vec(&*record).map_or(RECORD_BYTES_MAX, |json| json.len());
        let room = RECORD_BYTES_MAX.saturating_sub(used + RECORD_ROOM_BYTES).min(PACKED_BYTES_MAX);
        while !self.attempts.is_empty() {
            let bytes = room.saturating_sub(self.attempts.len() * ENTRY_BYTES);
            let mut thinned = self.attempts.clone();
            let mut curves: Vec<_> = thinned.iter_mut().map(|entry| &mut entry.curves).collect();
            if thin_to(&mut curves, bytes) {
                self.attempts = thinned;
                record.set_part(&self);
                return;
            }
            self.attempts.remove(0);
        }
    }
}

/// Whether the job's record may have its metrics.
pub fn may_hold(record: &JobRecord) -> bool {
    Restriction::of(&record.spec.placement).is_none() && record.spec.restriction().is_none()
}

/// The last value of each metric that the job has reported, or a job that it continues.
///
/// The values of an ended attempt are written together with its end, so they are final as soon as the job's state is.
/// Those of an attempt that runs or was lost are as of its newest checkpoint. A metric is absent if its last value was
/// not finite, or may have been followed by one that the record lacks.
pub fn last(record: &JobRecord) -> LastMetrics {
    let copies: Copies = record.part();
    if copies.attempts.is_empty() || copies.has_gap(record, None) {
        return LastMetrics::default();
    }
    let mut values = BTreeMap::new();
    for entry in copies.attempts.iter().filter(|entry| !entry.is_outdated) {
        values.extend(entry.curves.last());
    }
    LastMetrics(values.into_iter().filter_map(|(name, last)| Some((name.clone(), last?))).compact_collect())
}

/// The record's copy of one attempt's metrics.
#[derive(Debug, Clone, PartialEq)]
pub struct CopiedAttempt {
    /// The job, which may be an earlier one that this one continues.
    pub job: JobId,
    /// The attempt's number in that job.
    pub epoch: Epoch,
    /// The attempt's curves, which may have been thinned.
    pub curves: Curves,
    /// Whether the attempt has reported nothing more, and no later value is missing from the record.
    pub is_final: bool,
}

/// The copies in a record, oldest first.
pub fn copies(record: &JobRecord) -> Vec<CopiedAttempt> {
    let all: Copies = record.part();
    let copy = |entry: &Entry| CopiedAttempt {
        job: entry.job.unwrap_or_else(|| record.id()),
        epoch: entry.epoch,
        curves: entry.curves.unpack(),
        is_final: !entry.is_outdated && (entry.job.is_some() || entry.epoch.0 <= all.through),
    };
    all.attempts.iter().map(copy).collect()
}

pub(super) fn note(record: &mut JobRecord, epoch: Epoch, reported: &Reported, is_final: bool) {
    let mut copies: Copies = record.part();
    // A checkpoint may be listed after its attempt's end.
    if epoch.0 <= copies.through || (copies.attempts.is_empty() && reported.curves.is_empty()) {
        return;
    }
    let is_own = |entry: &Entry| entry.job.is_none() && entry.epoch == epoch;
    if reported.curves.is_empty() && copies.attempts.iter().any(is_own) {
        // The cluster has lost what the attempt reported.
        return;
    }
    copies.attempts.retain(|entry| !is_own(entry));
    if reported.has_ignored || copies.has_gap(record, Some(epoch)) {
        copies.outdate();
    }
    copies.through = if is_final { epoch.0 } else { epoch.0 - 1 };
    if !reported.curves.is_empty() {
        copies.attempts.push(Entry { job: None, epoch, is_outdated: false, curves: reported.curves.clone() });
    }
    copies.store(record);
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct BranchedAt(Option<WallTime>);

impl RecordPart for BranchedAt {
    const KEY: &'static str = "branched_at";
}

/// The time up to which the metrics of the job that this one continues count for it, unless all of them do.
pub fn branched_at(record: &JobRecord) -> Option<WallTime> {
    record.part::<BranchedAt>().0
}

/// Takes over the metrics of the job that this one continues: all, or those that were reported by a time.
pub(crate) fn inherit(record: &mut JobRecord, from: &JobRecord, until: Option<WallTime>) {
    record.set_part(&BranchedAt(until));
    let mut copies: Copies = from.part();
    if copies.has_gap(from, None) {
        copies.outdate();
    }
    copies.through = 0;
    for entry in &mut copies.attempts {
        entry.job.get_or_insert(from.id());
        if let Some(until) = until {
            entry.curves.cut(until.0);
        }
    }
    copies.attempts.retain(|entry| !entry.curves.is_empty());
    copies.store(record);
}
