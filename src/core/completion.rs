//! Routes the result of a finished register operation to the subsystem that started it.

use crate::files::FilesPurpose;
use starling_base::{ContactId, Instant, JobId, WallTime};
use starling_model::record::ContactRecord;
use starling_protocol::api::{AttemptKey, ClientRequest};

use super::peer::Peer;
use crate::context::Context;
use crate::objects::{ObjectPurpose, Objects};
use crate::quota::TenantPurpose;
use crate::register::proposer::OpResult;
use crate::register::{Requester, Role, Upkeep};
use crate::reservations::ReservePurpose;

/// Where an operation's result goes.
#[derive(Debug, Clone)]
pub enum Purpose {
    /// Nobody waits for it.
    Nothing,
    /// A user's submit.
    Submit {
        /// Whom to answer.
        token: u64,
        /// The job.
        job: JobId,
        /// When the request came, and when it was proposed.
        begun: (WallTime, WallTime),
        /// It was there before this request.
        existed: bool,
    },
    /// A user's read, cancel or publish.
    Client {
        /// Whom to answer.
        token: u64,
        /// The job.
        job: JobId,
        /// What was asked.
        request: Box<ClientRequest>,
        /// When it was proposed.
        begun: WallTime,
    },
    /// The owner places a job.
    Place(JobId),
    /// The owner reads a record to refresh its hint.
    OwnerRead,
    /// A home that does not act reads a record that it may be alone to hold.
    Unsettled(JobId),
    /// The owner frees a job whose cluster was given up.
    Free(JobId),
    /// An observer reads a contact it has not seen yet.
    Observe(ContactId),
    /// An observer takes an incarnation over on behalf of this job, or of a tenant's ledger.
    TakeOver(ContactId, Option<JobId>),
    /// This cluster begins a contact record.
    ContactCreate(Box<ContactRecord>),
    /// This cluster renews.
    Renew {
        /// Which contact.
        contact: ContactId,
        /// Its incarnation then.
        incarnation: u64,
        /// When the first request left.
        sent_at: Instant,
        /// No renewal of it has counted since this start.
        first: bool,
    },
    /// This cluster claims the next incarnation.
    ContactClaim {
        /// Which contact.
        contact: ContactId,
        /// When the first request left.
        sent_at: Instant,
    },
    /// The executor looks at a record that somebody said concerns it.
    Look(JobId),
    /// The executor moves a binding.
    Rebind(AttemptKey, (ContactId, u64)),
    /// The executor says that the attempt runs.
    Started(AttemptKey),
    /// The executor says how the attempt ended.
    Close(AttemptKey),
    /// The register repairs or garbage-collects a record.
    Upkeep(Upkeep),
    /// The owner reads a job that another waits for.
    After {
        /// Which waits.
        job: JobId,
        /// For which of its `after`.
        which: u32,
    },
    /// The owner makes, reads or cancels a job of an array.
    ArrayChild {
        /// Which array.
        job: JobId,
        /// Which of its jobs.
        rank: u32,
    },
    /// A user's cancel of an array reaches one of its elements.
    ArrayCancel {
        /// Whom to answer.
        token: u64,
        /// Which element.
        rank: u32,
    },
    /// The owner changed an array, or a job that waits.
    ArrayChanged(JobId),
    /// Which value of an array's record is chosen.
    ArraySettled(JobId),
    /// About a tenant's ledger.
    Tenant(TenantPurpose),
    /// About a job's files.
    Files(FilesPurpose),
    /// About an object.
    Object(ObjectPurpose),
    /// About a reservation.
    Reserve(ReservePurpose),
    /// The owner changed or read the record of a job with groups.
    GroupsJob(JobId),
    /// The owner places all groups of a job.
    GroupsPlace(JobId),
    /// The owner made, read or changed the record of a group.
    Group {
        /// Of which job.
        job: JobId,
        /// Which.
        index: u32,
    },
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
            Self::Client { .. } => Role::Client,
            Self::Files(_) => Role::Files,
            Self::Upkeep(Upkeep::Move(_)) => Role::Move,
            Self::Renew { first, .. } => Role::Lease { first: *first },
            Self::ContactClaim { .. } => Role::Lease { first: false },
            _ => Role::Other,
        }
    }
}

impl Peer {
    /// Calls the objects' subsystem, and then wakes the holders of the objects that it has news of.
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
                self.client_done(token, job, *request, begun, result);
            }
            Purpose::Place(job) => self.owner_placed(job, result),
            Purpose::OwnerRead => self.owner_read(result),
            Purpose::Unsettled(job) => self.unsettled_read(job, result),
            Purpose::Free(job) => self.owner_freed(job, result),
            Purpose::Observe(contact) => self.observe_result(contact, result),
            Purpose::TakeOver(contact, job) => self.took_over(contact, job, result),
            Purpose::ContactCreate(record) => self.contact_created(*record, result),
            Purpose::Renew { contact, incarnation, sent_at, .. } => {
                self.renewed(contact, incarnation, sent_at, result)
            }
            Purpose::ContactClaim { contact, sent_at } => self.contact_claimed(contact, sent_at, result),
            Purpose::Look(job) => self.looked(job, result),
            Purpose::Rebind(key, to) => self.rebound(key, to, result),
            Purpose::Started(key) => self.started_recorded(key, result),
            Purpose::Close(key) => self.closed_recorded(key, result),
            Purpose::Upkeep(upkeep) => self.upkeep_done(upkeep, result),
            Purpose::After { job, which } => self.after_read(job, which, result),
            Purpose::ArrayChild { job, rank } => self.child_asked(job, rank, result),
            Purpose::ArrayCancel { token, rank } => {
                self.with(|parts, cx| parts.array_cancels.on_result(cx, token, rank, result));
            }
            Purpose::ArraySettled(job) => self.array_settled(job, &result),
            Purpose::ArrayChanged(job) => self.array_changed(job, result),
            Purpose::Tenant(purpose) => self.tenant_done(purpose, result),
            Purpose::Reserve(purpose) => self.reserve_done(purpose, result),
            Purpose::Files(purpose) => self.with(|parts, cx| parts.files.on_result(cx, purpose, &result)),
            Purpose::Object(purpose) => {
                self.with_objects(|objects, cx| objects.on_result(cx, purpose, result))
            }
            Purpose::GroupsJob(job) => self.groups_read(job, result),
            Purpose::GroupsPlace(job) => self.groups_placed(job, result),
            Purpose::Group { job, index } => self.group_asked(job, index, result),
        }
    }
}
