//! Routes the result of a finished register operation to the subsystem that started it.

use crate::files::FilesPurpose;
use starling_base::{ContactId, JobId, WallTime};
use starling_model::record::ContactRecord;
use starling_protocol::api::{AttemptKey, ClientRequest};

use super::peer::Peer;
use crate::context::Context;
use crate::files::checkpoints::Step;
use crate::jobs::coordinator::{on_copy_read, on_unsettled_read};
use crate::jobs::removal;
use crate::lease::SentRenewal;
use crate::objects::{ObjectPurpose, Objects};
use crate::quotas::TenantPurpose;
use crate::register::acceptor::Value;
use crate::register::proposer::OpResult;
use crate::register::{Requester, Role, Upkeep};
use crate::reservations::ReservePurpose;

/// Where an operation's result goes.
#[derive(Debug, Clone)]
pub enum Purpose {
    /// Nobody waits for the result.
    Nothing,
    /// A user's submit.
    Submit {
        token: u64,
        job: JobId,
        /// When the request came, and when it was proposed.
        begun: (WallTime, WallTime),
        /// Whether the job existed before this request.
        existed: bool,
    },
    /// A user's read, cancel or publish.
    Client {
        token: u64,
        job: JobId,
        request: Box<ClientRequest>,
        /// When the operation was proposed.
        begun: WallTime,
    },
    /// The API amends a job.
    Amend { token: u64, job: JobId, is_edit: bool },
    /// The coordinator places a job.
    Place(JobId),
    /// The coordinator checks whether this disk's copy of a record is current.
    CheckCopy,
    /// A replica other than the coordinator reads a record that may exist only on its own disk.
    Unsettled(JobId),
    /// The coordinator releases a job from a placement whose lease has expired.
    Free(JobId),
    /// The note in a job's record that its attempt is paused.
    NotePause(JobId),
    /// The coordinator reads another cluster's lease.
    Observe(ContactId),
    /// A lease term is revoked on behalf of this job, or of a quota record.
    Revoke(ContactId, Option<JobId>),
    /// This cluster creates a lease record.
    LeaseCreate(Box<ContactRecord>),
    /// This cluster renews its lease.
    Renew(SentRenewal),
    /// This cluster begins a new term of its revoked lease.
    LeaseReacquire(SentRenewal),
    /// The executor reads a job's record to see whether it must start or stop an attempt.
    Look(JobId),
    /// The executor moves an attempt to another lease or lease term.
    Rebind(AttemptKey, (ContactId, u64)),
    /// The executor extends a grace period.
    ExtendGrace(AttemptKey, starling_base::Span),
    /// The executor changes the permission of a queued allocation (a job in a site's own queue) to start by itself.
    Clearance(AttemptKey),
    /// The executor cancels a job whose queued allocation was cancelled in Slurm.
    SiteCancel(AttemptKey),
    /// The executor ties a job to this cluster, because of its folder or its volume.
    Tie(AttemptKey),
    /// The executor records that the attempt has started.
    Started(AttemptKey),
    /// The executor records how the attempt ended.
    Close(AttemptKey),
    /// The register repairs or garbage-collects a record.
    Upkeep(Upkeep),
    /// The coordinator reads a job that another waits for.
    After { job: JobId, which: u32 },
    /// The coordinator creates, reads or cancels an element of an array.
    ArrayChild { job: JobId, rank: u32 },
    /// A user's cancel of an array reaches one of its elements.
    ArrayCancel { token: u64, rank: u32 },
    /// The coordinator changes an array, or a job that waits for its dependencies.
    ArrayChanged(JobId),
    /// The coordinator finds out which value of an array's record is chosen.
    ArraySettled(JobId),
    /// An operation on a tenant's quota record.
    Tenant(TenantPurpose),
    /// An operation on the files that a record lists.
    Files(FilesPurpose),
    /// An operation on an object.
    Object(ObjectPurpose),
    /// An operation on a reservation.
    Reserve(ReservePurpose),
    /// The coordinator changes or reads the record of a job with groups.
    GroupsJob(JobId),
    /// The coordinator places all groups of a job.
    GroupsPlace(JobId),
    /// The coordinator creates, reads or changes the record of a group.
    Group { job: JobId, index: u32 },
}

impl From<Upkeep> for Purpose {
    fn from(upkeep: Upkeep) -> Self {
        Self::Upkeep(upkeep)
    }
}

impl Requester for Purpose {
    fn role(&self) -> Role {
        match self {
            Self::Submit { .. } => Role::Submit,
            Self::Client { .. } | Self::Amend { .. } => Role::Client,
            Self::Files(_) => Role::Files,
            Self::Upkeep(Upkeep::Move(_)) => Role::Move,
            Self::Renew(sent) | Self::LeaseReacquire(sent) => Role::Lease { first: sent.first },
            _ => Role::Other,
        }
    }
}

impl Peer {
    /// Calls the objects subsystem, and then tells the files subsystem which objects have changed.
    pub(super) fn with_objects(&mut self, call: impl FnOnce(&mut Objects, &mut Context)) {
        self.with(|parts, cx| {
            call(&mut parts.objects, cx);
            parts.files.on_changed(cx, std::mem::take(&mut parts.objects.changed));
        });
    }

    /// Hands a finished operation to whoever asked for it.
    pub(super) fn op_done(&mut self, purpose: Purpose, result: OpResult) {
        match purpose {
            Purpose::Nothing => {}
            Purpose::Submit { token, job, begun, existed } => {
                self.client_submitted(token, job, begun, existed, result);
            }
            Purpose::Client { token, job, request, begun } => {
                // A lost job has no record to cancel, and a service's replica never ends by itself, so stop it
                // directly.
                if matches!((&*request, &result), (ClientRequest::Cancel { .. }, OpResult::Forgotten)) {
                    self.with(|parts, cx| parts.executor.supersede(cx, job, None));
                }
                self.client_done(token, job, *request, begun, result);
            }
            Purpose::Amend { token, job, is_edit } => {
                if is_edit {
                    self.tell_about_edit(&result);
                }
                self.with(|parts, cx| parts.coordinator.on_trials_taken(cx, &result));
                self.with(|_, cx| removal::on_result(cx, token, job, result))
            }
            Purpose::Place(job) => self.on_placed(job, result),
            Purpose::CheckCopy => self.with(|_, cx| on_copy_read(cx, result)),
            Purpose::Unsettled(job) => self.with(|_, cx| on_unsettled_read(cx, job, result)),
            Purpose::NotePause(job) => self.with(|parts, cx| {
                parts.coordinator.end_expiry_write(cx, job);
                on_copy_read(cx, result);
            }),
            Purpose::Free(job) => self.with(|parts, cx| parts.coordinator.on_freed(cx, job, result)),
            Purpose::Observe(id) => self.with(|parts, cx| parts.coordinator.on_lease_read(cx, id, result)),
            Purpose::Revoke(lease, job) => {
                self.with(|parts, cx| parts.coordinator.on_revoked(cx, lease, job, result))
            }
            Purpose::LeaseCreate(record) => {
                self.with(|parts, cx| parts.leases.on_created(cx, *record, result))
            }
            Purpose::Renew(sent) => self.with(|parts, cx| parts.leases.on_renewed(cx, sent, result)),
            Purpose::LeaseReacquire(sent) => {
                self.with(|parts, cx| parts.leases.on_reacquired(cx, sent, result))
            }
            Purpose::Look(job) => self.on_job_read(job, result),
            Purpose::Rebind(key, to) => self.with(|parts, cx| parts.executor.rebound(cx, key, to, result)),
            Purpose::ExtendGrace(key, grace) => {
                if let Some(record) =
                    self.with(|parts, cx| parts.executor.on_grace_extended(cx, key, grace, result))
                {
                    self.follow_chosen(key.job, &record);
                }
            }
            Purpose::Clearance(key) => {
                if let Some(record) =
                    self.with(|parts, cx| parts.executor.on_clearance_written(cx, key, result))
                {
                    self.follow_chosen(key.job, &record);
                }
            }
            Purpose::SiteCancel(key) => {
                if let Some(record) = self.with(|parts, _| parts.executor.on_site_cancel_written(key, result))
                {
                    self.tell_about("job.cancel", &record);
                    self.follow_chosen(key.job, &record);
                }
            }
            Purpose::Tie(key) => {
                self.with(|parts, cx| parts.executor.on_tied(cx, &parts.quota, key, &result))
            }
            Purpose::Started(key) => self.with(|parts, cx| parts.executor.on_start_recorded(cx, key, result)),
            Purpose::Close(key) => self.with(|parts, cx| parts.executor.on_end_recorded(cx, key, result)),
            Purpose::Upkeep(upkeep) => self.upkeep_done(upkeep, result),
            Purpose::After { job, which } => {
                self.with(|parts, cx| parts.coordinator.after_read(cx, job, which, result))
            }
            Purpose::ArrayChild { job, rank } => {
                self.with(|parts, cx| parts.coordinator.child_asked(cx, job, rank, result))
            }
            Purpose::ArrayCancel { token, rank } => {
                self.with(|parts, cx| parts.array_cancels.on_result(cx, token, rank, result));
            }
            Purpose::ArraySettled(job) => {
                self.with(|parts, cx| parts.coordinator.array_settled(cx, job, &result))
            }
            Purpose::ArrayChanged(job) => {
                self.with(|parts, cx| parts.coordinator.array_changed(cx, job, result))
            }
            Purpose::Tenant(purpose) => self.tenant_done(purpose, result),
            Purpose::Reserve(purpose) => self.reserve_done(purpose, result),
            Purpose::Files(purpose) => self.with(|parts, cx| {
                parts.files.on_result(cx, purpose, &result);
                if let FilesPurpose::Checkpoint(key, Step::Add(sequence)) = purpose
                    && let OpResult::Value { value: Value::Job(record), refused: None } = &result
                {
                    parts.executor.on_snapshot_listed(cx, key, sequence, record);
                }
            }),
            Purpose::Object(purpose) => {
                self.with_objects(|objects, cx| objects.on_result(cx, purpose, result))
            }
            Purpose::GroupsJob(job) => self.with(|parts, cx| parts.coordinator.groups_read(cx, job, result)),
            Purpose::GroupsPlace(job) => {
                self.with(|parts, cx| parts.coordinator.groups_placed(cx, job, result))
            }
            Purpose::Group { job, index } => {
                self.with(|parts, cx| parts.coordinator.group_asked(cx, job, index, result))
            }
        }
    }
}
