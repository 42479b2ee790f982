//! Handles users' requests: submit, read, cancel, list and explain.
//!
//! `on_client` takes each request with a token, which its one reply repeats. A submit creates the job's id and record,
//! and is acknowledged once a majority of the replicas has that. A request about an existing job first finds the job's
//! replicas (`locate`), and then becomes one register operation: a read or a compare-and-swap. A timeout is reported as
//! an unknown outcome, never as a failure.

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{BoundedVec, Epoch, Home, JobId, KeyId, TraceId, WallTime};
use starling_model::JobRecord;
use starling_model::record::groups::{HOMES_BYTES, PLACED_BYTES};
use starling_model::record::trace::{self, SpanNote};
use starling_model::record::{Birth, Refused, key_id};
use starling_model::spec::files::COPIES;
use starling_model::spec::{JobSpec, reserved};
use starling_protocol::api::{ClientError, ClientRequest, ClientResponse, Output};
use starling_protocol::diagnosis::Diagnosis;
use starling_protocol::message::{Message, Origin, RecordKey};
use starling_protocol::objects::ObjectRequest;
use starling_scheduler::placement;

use super::fit_hints::{no_gpus_hint, why_no_nodes};
use super::locate::JobSearch;
use crate::completion::Purpose;
use crate::idempotency::{Submit, homes_of_key};
use crate::peer::Peer;
use crate::register::acceptor::{KeyRefusal, Value, ValueError};
use crate::register::census;
use crate::register::proposer::{Fresh, OpResult, PATIENCE, Task};
use crate::{files, reservations};

/// The most jobs in `PendingRequests::unannounced`.
const UNANNOUNCED_MAX: usize = 4_096;
/// The request token of this peer's own reads of parent jobs. Users' tokens count up from 1.
const PARENT_TOKEN: u64 = u64::MAX;
/// The most jobs in one answer of `list_unnotified`.
const UNNOTIFIED_MAX: usize = 64;
/// The longest idempotency key, in bytes.
pub const KEY_BYTES_MAX: usize = 256;

/// The state of users' requests that outlasts one step.
#[derive(Default)]
pub(crate) struct PendingRequests {
    /// The searches for jobs that this disk does not know.
    pub(super) locates: BTreeMap<u64, JobSearch>,
    /// The source of search numbers and of new jobs' sequence numbers.
    pub(crate) counter: u64,
    /// The jobs created here under an idempotency key whose `job.submitted` event is still owed. The first successful
    /// try emits it.
    unannounced: BTreeSet<JobId>,
}

impl Peer {
    fn event(&mut self, kind: &str, job: JobId, text: String, spans: Vec<SpanNote>) {
        self.with(|parts, cx| cx.emit(parts.executor.job_event(kind, job, text, spans)));
    }

    /// Sends a reply, or hands it to the register if that asked for a parent's record.
    fn reply(&mut self, token: u64, response: ClientResponse) {
        let (job, record) = match (token, response) {
            (PARENT_TOKEN, ClientResponse::Job(record)) => (record.id(), Some(*record)),
            (PARENT_TOKEN, ClientResponse::Error(ClientError::NoSuchJob(job))) => (job, None),
            (PARENT_TOKEN, _) => return,
            (token, response) => return self.out.push(Output::Reply { token, response }),
        };
        self.with_register(|register| register.parent_read(job, record));
    }

    /// Finds and reads a parent job as a user's request would, because the record of a group or an array element names
    /// only its parent's id.
    pub(crate) fn read_parent(&mut self, job: JobId) {
        self.with_birth(PARENT_TOKEN, job, ClientRequest::Get { job });
    }

    pub(crate) fn reply_error(&mut self, token: u64, error: ClientError) {
        self.reply(token, ClientResponse::Error(error));
    }

    /// Answers a user's request, or passes it to the subsystem that will.
    pub(crate) fn on_client(&mut self, token: u64, request: ClientRequest) {
        match request {
            ClientRequest::Submit { spec, key } => {
                self.submit(Submit { token, spec: *spec, key, parent: None, received: self.now.wall });
            }
            ClientRequest::SubmitUnder { spec, key, parent, received } => {
                self.submit(Submit { token, spec: *spec, key, parent, received });
            }
            ClientRequest::Local { filter } => self.with_register(|register| register.list(token, filter)),
            ClientRequest::WhySpec { spec } => {
                let mut report = self.with(|parts, cx| parts.coordinator.why_spec(cx, &parts.quota, &spec));
                if let Err(why) = self.can_take(&spec) {
                    report.summary = format!("would be refused: {why}");
                    report.refused = Some(why.to_string());
                }
                self.reply(token, ClientResponse::Why(Box::new(report)));
            }
            ClientRequest::TenantSet { tenant, patch } => {
                self.with(|parts, cx| parts.quota.tenant_set(cx, token, tenant, patch))
            }
            ClientRequest::TenantGet { tenant } => {
                self.with(|parts, cx| parts.quota.tenant_get(cx, token, tenant))
            }
            ClientRequest::Tenants => {
                let tenants = self.parts.quota.reports(&self.parts.executor);
                self.reply(token, ClientResponse::Tenants(tenants));
            }
            ClientRequest::TenantReclaim { tenant, cluster } => {
                self.with(|parts, cx| parts.quota.tenant_reclaim(cx, token, tenant, &cluster))
            }
            ClientRequest::Diagnose => {
                let tenants = self.parts.quota.reports(&self.parts.executor);
                let quotas = tenants.iter().map(|tenant| &tenant.card);
                let mut found = Diagnosis::of(&self.cfg.name, &self.view, std::iter::empty(), quotas);
                census::diagnose_jobs(self.members(), &self.acceptor, &mut found);
                found.backend_closed = if self.parts.executor.is_draining() {
                    None
                } else {
                    self.parts.executor.closed_below.clone()
                };
                found.unreachable = self.parts.executor.unreachable();
                found.storage = self.parts.files.diagnose(self.members(), &self.acceptor);
                found.no_room = super::coordinator::no_room(self.members(), &self.acceptor, &self.crowding);
                self.parts.objects.diagnose(&self.view, &mut found);
                self.reply(token, ClientResponse::Diagnosis(Box::new(found)));
            }
            ClientRequest::Census(request) => {
                let census = self.census(&request);
                self.reply(token, ClientResponse::Census(Box::new(census)));
            }
            ClientRequest::Object(request) => match *request {
                ObjectRequest::RestoreJob(record) => {
                    match self.with_register(|register| register.restore(&record)) {
                        Ok(()) => self.reply(token, ClientResponse::Job(record)),
                        Err(error) => self.reply_error(token, error),
                    }
                }
                request => self.with_objects(|objects, cx| objects.on_request(cx, token, request)),
            },
            ClientRequest::Inspect(look) => {
                let inspect = self.inspect(look);
                self.reply(token, ClientResponse::Inspect(Box::new(inspect)));
            }
            ClientRequest::Get { job }
            | ClientRequest::Cancel { job, .. }
            | ClientRequest::Publish { job, .. }
            | ClientRequest::ConfirmLost { job, .. }
            | ClientRequest::Move { job, .. }
            | ClientRequest::Release { job, .. }
            | ClientRequest::AbandonUpload { job }
            | ClientRequest::Announce { job, .. }
            | ClientRequest::RejectCheckpoint { job, .. }
            | ClientRequest::Why { job } => self.with_birth(token, job, request),
        }
    }

    /// Creates a job, unless its idempotency key already stands for one.
    pub(crate) fn submit(&mut self, submit: Submit) {
        let Some(key) = submit.key.as_ref().map(|key| key_id(&submit.spec.tenant, key)) else {
            return self.mint(submit, None, 0);
        };
        let Some((record, same)) = self.with_keys(|keys, cx| keys.key_known(cx, &key, &submit.spec)) else {
            let decided = self.with_keys(|keys, cx| keys.ask_for_key(cx, key, submit));
            return self.resume_submits(decided);
        };
        let token = submit.token;
        let job = record.id();
        if !same {
            return self.reply_error(token, ClientError::KeyReused(job));
        }
        // The retry proposes the same record under the same id, which settles whether or not the first try was chosen.
        let begun = (submit.received.min(self.now.wall), self.now.wall);
        let origin = Origin::Job(record.birth.clone());
        // After a disk is lost, the replicas accept a job even if another has the same key, because it may have been
        // chosen. So the retry may only complete a job that some replica has, and must not create it.
        let task = if record.generation == 0 && self.members().home_lost(&origin) {
            Task::Settle
        } else {
            Task::Create(Box::new(Value::job(record)), Fresh::No)
        };
        self.propose(origin, task, Purpose::Submit { token, job, begun, existed: true }, PATIENCE);
    }

    /// Creates a new job's id and record, and proposes it. The caller has found no job with the same idempotency key.
    pub(crate) fn mint(&mut self, submit: Submit, key_id: Option<KeyId>, rank: u32) {
        let Submit { token, spec, key, parent, received } = submit;
        let begun = (received.min(self.now.wall), self.now.wall);
        if let Err(error) = self.can_take(&spec) {
            return self.reply_error(token, error);
        }
        self.clients.counter += 1;
        let sequence = self.clients.counter;
        // A keyed job's replicas are derived from its key, so every peer knows which members could hold such a job.
        let homes = match &key_id {
            Some(key) => homes_of_key(self.members(), key),
            None => {
                let ring_key = Birth::ring_key(&spec.tenant, &self.cfg.name, sequence);
                self.ring.homes(&self.staying, ring_key, self.cfg.replicas, None)
            }
        };
        let homes = match homes {
            Ok(homes) => homes,
            Err((alive, needed)) => return self.reply_error(token, ClientError::NoHomes { alive, needed }),
        };
        let Ok(homes) = BoundedVec::try_from(homes) else { return };
        let birth = Birth { tenant: spec.tenant.clone(), minter: self.cfg.name.clone(), sequence, homes };
        // The job keeps one trace id for its whole life. It is the caller's if the submission is part of a trace.
        let trace = parent.map_or_else(|| TraceId(self.rng.bytes16()), |p| p.trace);
        let mut record = JobRecord::new(birth, spec, trace, self.now.wall);
        record.trace_parent = parent.map(|p| p.span);
        record.key = key_id;
        record.key_rank = rank;
        if record.children() > 0 && record.child_birth(0).is_none() {
            // This boot has used up its sequence numbers, about 500 million. The next boot starts over.
            return self.reply_error(token, ClientError::TooMany(self.cfg.jobs_max));
        }
        let view = self.crowding.view_for(&self.view, &record.spec.tenant, &record.spec.placement, COPIES);
        let for_files = match files::prepare(&view, &mut record) {
            Ok(room) => room,
            Err(error) => return self.reply_error(token, error),
        };
        let record = std::sync::Arc::new(record);
        let value = Value::Job(record.clone());
        // The record must leave room for the placements of its groups.
        let groups = record.spec.groups.list.len();
        let later = groups * PLACED_BYTES + groups.min(1) * HOMES_BYTES + for_files;
        let most = starling_model::record::RECORD_BYTES_MAX.saturating_sub(later);
        let bytes = match value.encode() {
            Ok(bytes) if bytes.len() > most => {
                return self.reply_error(token, ClientError::TooLarge(bytes.len() + later));
            }
            Err(ValueError::TooLarge(bytes)) => return self.reply_error(token, ClientError::TooLarge(bytes)),
            Err(_) => return self.reply_error(token, ClientError::TooLarge(0)),
            Ok(bytes) => bytes,
        };
        let job = record.id();
        let origin = Origin::Job(record.birth.clone());
        let fresh = if let Some(key) = key {
            self.with_keys(|keys, cx| keys.remember_key(cx, &key, &record));
            if self.clients.unannounced.len() >= UNANNOUNCED_MAX {
                self.clients.unannounced.pop_first();
            }
            self.clients.unannounced.insert(job);
            Fresh::Keyed
        } else {
            Fresh::Yes
        };
        let task = Task::Create(Box::new(value.clone()), fresh);
        let purpose = Purpose::Submit { token, job, begun, existed: false };
        self.with_register(|register| {
            let mut op = register.operation(RecordKey::Job(job), origin, task, purpose, PATIENCE);
            op.proposed = Some((value, bytes));
            register.op_enqueue(op);
        });
    }

    /// Checks a new job against this peer's limits, the quotas and the clusters. A job that can never fit is refused,
    /// and one that merely does not fit now will wait.
    fn can_take(&mut self, spec: &JobSpec) -> Result<(), ClientError> {
        if self.disk_full {
            return Err(ClientError::DiskFull);
        }
        if let Err(error) = reserved::OPTIONS.try_get(&spec.env) {
            return Err(ClientError::FitsNowhere {
                nearest: self.cfg.name.to_string(),
                missing: error.to_string(),
            });
        }
        let (held, _) = self.acceptor.counts();
        // Each group and array element has a record too. Of finished ones without files, only `retain_jobs` stay.
        let children = spec.array.as_ref().map_or(spec.groups.list.len(), |array| {
            let retained = if spec.files.is_some() { usize::MAX } else { self.cfg.retain_jobs };
            retained.saturating_add(array.at_once as usize).min(array.len() as usize)
        });
        if held + children >= self.cfg.jobs_max {
            return Err(ClientError::TooMany(self.cfg.jobs_max));
        }
        let (own, room) = self.acceptor.share_of(&spec.tenant, self.cfg.jobs_max);
        if children >= room {
            return Err(ClientError::OverQuota(format!(
                "tenant {} has {own} jobs at this peer and its share of limits.jobs ({}) has room for {room} more, \
                 counting ended jobs and each job of an array: delete some of its jobs, or raise limits.jobs",
                spec.tenant, self.cfg.jobs_max
            )));
        }
        if spec.reserve.is_some() {
            reservations::can_reserve(self.members(), spec, self.parts.quota.gpus_at_once(&spec.tenant))?;
        } else if let Some(why) = self.parts.quota.never_fits(spec) {
            return Err(ClientError::OverQuota(why));
        } else if let Some(why) = self.crowding.refusal(&self.view, &spec.tenant, &spec.placement) {
            return Err(ClientError::OverQuota(why));
        }
        let placer = &mut self.parts.coordinator.placer;
        placer.update(&self.view);
        if !spec.groups.list.is_empty() {
            let why = placer.plan_groups(spec).why_not;
            let hint = no_gpus_hint(&self.view, spec);
            return why.map_or(Ok(()), |why| Err(ClientError::GroupsFitNowhere(why + hint)));
        }
        if placer.fits_somewhere(spec) {
            return Ok(());
        }
        let rows = placement::explained(placer, spec, self.now.mono, &[]);
        // The rows are sorted by how close they come to fitting, so the first that is not a witness (a peer that runs
        // no jobs) is the nearest.
        let nearest = rows.iter().find(|c| self.view.members.get(&c.cluster).is_none_or(|m| !m.witness));
        let Some(nearest) = nearest.or(rows.first()) else { return Ok(()) };
        let missing = why_no_nodes(&self.view, nearest)
            .unwrap_or_else(|| nearest.words() + no_gpus_hint(&self.view, spec));
        Err(ClientError::FitsNowhere { nearest: nearest.cluster.to_string(), missing })
    }

    /// Answers a submit, once the operation that creates its record has ended.
    pub(crate) fn client_submitted(
        &mut self,
        token: u64,
        job: JobId,
        begun: (WallTime, WallTime),
        existed: bool,
        result: OpResult,
    ) {
        let response = match result {
            OpResult::Value { value: Value::Job(record), .. } => {
                // If an earlier try had an unknown outcome, this one emits the event.
                if self.clients.unannounced.remove(&job) || !existed {
                    let now = self.now.wall;
                    let none = Epoch(0);
                    let me = self.cfg.name.clone();
                    let homes: Vec<&str> = record.homes().iter().map(|h| h.peer.as_str()).collect();
                    let spans = vec![
                        SpanNote::new(trace::SUBMIT, none, begun.0, now).at(&me),
                        SpanNote::new(trace::COMMIT, none, begun.1, now)
                            .under(trace::SUBMIT)
                            .note(format!("new record at {}", homes.join(", "))),
                    ];
                    let text = format!("{} taken by {me}", record.spec.name);
                    self.event("job.submitted", job, text, spans);
                }
                self.with_register(|register| register.move_on(job, &record));
                if record.files.trees.iter().any(|stored| !stored.durable) {
                    self.with(|_, cx| files::hint_holders(cx, &record, false));
                }
                ClientResponse::Submitted { job, homes: record.homes().to_vec(), existed }
            }
            OpResult::Rejected(why) if KeyRefusal::read(&why) == Some(KeyRefusal::Taken) => {
                let why = "another peer accepted a job with this key at the same moment".into();
                ClientResponse::Error(ClientError::KeyUndecided(why))
            }
            OpResult::Missing => ClientResponse::Error(ClientError::KeyUndecided(
                "an earlier submit with this key did not complete".into(),
            )),
            OpResult::Rejected(why) => {
                ClientResponse::Error(ClientError::Undecided { of: job.to_string(), why })
            }
            OpResult::Timeout { answered, needed } => {
                ClientResponse::Error(ClientError::Unknown { answered, needed, job: Some(job) })
            }
            _ => ClientResponse::Error(ClientError::NoSuchJob(job)),
        };
        self.reply(token, response);
    }

    /// Answers a request about a job, once its operation on the record has ended.
    pub(crate) fn client_done(
        &mut self,
        token: u64,
        job: JobId,
        request: ClientRequest,
        begun: WallTime,
        result: OpResult,
    ) {
        let (record, refused) = match result {
            OpResult::Value { value: Value::Job(record), refused } => (record, refused),
            OpResult::Timeout { answered, needed } => {
                return self.reply_error(token, ClientError::Unknown { answered, needed, job: Some(job) });
            }
            OpResult::Rejected(why) => {
                return self.reply_error(token, ClientError::Undecided { of: job.to_string(), why });
            }
            _ => return self.reply_error(token, ClientError::NoSuchJob(job)),
        };
        let response = match (request, refused) {
            (ClientRequest::Cancel { .. }, None) => {
                self.tell_about("job.cancel", &record);
                if record.array.is_some() {
                    return self.with(|parts, cx| parts.array_cancels.begin(cx, token, record));
                }
                ClientResponse::Cancelled { state: record.state }
            }
            (ClientRequest::Cancel { .. }, Some(Refused::Final(state))) => {
                ClientResponse::Cancelled { state }
            }
            (_, Some(refused)) => ClientResponse::Error(ClientError::Refused(refused)),
            (ClientRequest::Move { .. }, None) => {
                self.tell_about("job.move", &record);
                ClientResponse::Job(Box::new((*record).clone()))
            }
            (ClientRequest::ConfirmLost { .. }, None) => {
                self.tell_about("job.confirmed_lost", &record);
                ClientResponse::Job(Box::new((*record).clone()))
            }
            (ClientRequest::Release { .. }, None) => {
                self.tell_about("job.released", &record);
                ClientResponse::Job(Box::new((*record).clone()))
            }
            (ClientRequest::RejectCheckpoint { .. }, None) => {
                self.with(|_, cx| files::checkpoints::dropped(cx, &record));
                ClientResponse::Job(Box::new((*record).clone()))
            }
            (ClientRequest::Publish { epoch, uri, .. }, None) => {
                let span = SpanNote::new(trace::CHECKPOINT, epoch, begun, self.now.wall).note(uri.as_str());
                let text = format!("attempt {epoch} published {uri}");
                self.event("job.checkpoint", job, text, vec![span]);
                ClientResponse::Published
            }
            (ClientRequest::Why { .. }, None) => ClientResponse::Why(Box::new(
                self.with(|parts, cx| parts.coordinator.why(cx, &parts.quota, &record)),
            )),
            _ => ClientResponse::Job(Box::new((*record).clone())),
        };
        self.reply(token, response);
    }

    /// Emits an event for a change to a job, and prompts its cluster and its coordinator to read the record.
    pub(crate) fn tell_about(&mut self, kind: &str, record: &JobRecord) {
        self.announce_change(kind, record.reason.clone(), record);
    }

    pub(crate) fn tell_about_edit(&mut self, result: &OpResult) {
        let OpResult::Value { value: Value::Job(record), refused: None } = result else { return };
        let limit = record
            .spec
            .max_runtime
            .map_or("no time limit".into(), |limit| format!("a time limit of {limit}"));
        let text = format!("has priority {} and {limit}; {}", record.spec.priority, record.reason);
        self.announce_change("job.changed", text, record);
    }

    /// Lists jobs whose submitters are still to be notified. The sample is random, so that notifications which keep
    /// failing cannot hold up the others.
    pub(crate) fn list_unnotified(&mut self, token: u64) {
        let due = &self.acceptor.index().unnotified;
        let skipped = if due.len() > UNNOTIFIED_MAX { self.rng.below(due.len() as u64) as usize } else { 0 };
        let sample = due.iter().cycle().skip(skipped).take(due.len().min(UNNOTIFIED_MAX));
        let records = sample.filter_map(|job| self.acceptor.job(job)).cloned();
        self.reply(token, ClientResponse::Jobs(records.collect()));
    }

    fn announce_change(&mut self, kind: &str, text: String, record: &JobRecord) {
        let job = record.id();
        // A cancel may have ended the job, in which case the event carries the trace span of the whole job.
        self.event(kind, job, text, trace::whole(record).into_iter().collect());
        self.with(|_, cx| reservations::tell_parts(cx, record));
        if let Some(placement) = &record.placement {
            self.send(placement.cluster.clone(), Message::Look { birth: record.birth.clone() }, false);
        }
        self.out.push(Output::Flash(starling_protocol::api::Flash::Look { job }));
        if record.groups.is_some() || record.moving.is_some() {
            self.with(|_, cx| cx.prompt_coordinator(record));
        }
    }

    /// The replicas of a job's record.
    pub fn homes(record: &JobRecord) -> &[Home] {
        record.homes()
    }
}
