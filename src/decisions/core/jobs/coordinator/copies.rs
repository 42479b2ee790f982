//! Brings this disk's copy of a record up to date with the chosen one.

use super::*;

/// Whether the record is known to have been created at a majority of its replicas.
pub(super) fn begun(record: &JobRecord) -> bool {
    record.version > 1 || record.key.is_none()
}

/// Writes a chosen record to all of its replicas again, if this disk is one of them and holds something else.
///
/// The disk may have missed a write. It may also be alone in holding the value of a proposer that crashed, and if that
/// value ends the job, nobody would coordinate it any more.
pub(crate) fn repair_copy(cx: &mut Context, record: &JobRecord) {
    let is_replica = record.homes().iter().any(|replica| cx.is_me(replica));
    if is_replica && cx.acceptor.job(&record.id()) != Some(record) {
        cx.count("hints_refreshed");
        cx.propose_in_order(&record.birth, Task::Settle, Purpose::Nothing);
    }
}

/// Like `repair_copy`, after a read that checked an existing copy.
pub(crate) fn on_copy_read(cx: &mut Context, result: OpResult) {
    let OpResult::Value { value, .. } = result else { return };
    let key = match &value {
        Value::Job(record) => RecordKey::Job(record.id()),
        Value::Ledger(ledger) => RecordKey::Ledger(ledger.id()),
        Value::Object(record) => RecordKey::Object(record.origin.id()),
        Value::Contact(_) => return,
    };
    if let Some(slot) =
        cx.acceptor.slot(&key).filter(|slot| slot.value.as_ref().is_some_and(|copy| *copy != value))
    {
        cx.count("hints_settled");
        cx.propose_on(slot.origin.clone(), Task::Settle, Purpose::Nothing);
        cx.barrier();
    }
}

/// Reads a record and has its coordinator read it.
pub(super) fn read_with(cx: &mut Context, record: &JobRecord, coordinator: Option<PeerName>) {
    // This disk's copy may be outdated too, or be left from a submission that reached no other replica.
    let purpose = if begun(record) { Purpose::CheckCopy } else { Purpose::Unsettled(record.id()) };
    cx.propose_in_order(&record.birth, Task::Read, purpose);
    if let Some(coordinator) = coordinator.filter(|o| *o != cx.cfg.name) {
        cx.prompt(coordinator, record);
    }
}

/// Handles the read of a job with an idempotency key that may exist only on this disk. Creating it again either
/// succeeds or shows that the other replicas have another job for the key.
pub(crate) fn on_unsettled_read(cx: &mut Context, job: JobId, result: OpResult) {
    match (cx.acceptor.job_shared(&job), &result) {
        (Some(record), OpResult::Missing) => {
            let task = Task::Create(Box::new(Value::Job(record.clone())), Fresh::No);
            cx.propose_in_order(&record.birth, task, Purpose::CheckCopy);
        }
        _ => on_copy_read(cx, result),
    }
}
