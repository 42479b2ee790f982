//! The job documents with the fields that were added after their release.
//!
//! Programs build a [`JobDocument`] with a struct literal, so it cannot grow. The types here contain the released ones, and
//! have the same JSON with more fields. They keep the released names in the OpenAPI document, for generated clients.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::{JobId, PeerName, WallTime};
use starling_model::cause::{Cause, Explanation};
use starling_model::files::Role;
use starling_model::monitoring::samples::curves::LastMetrics;
use starling_model::record::attempts::queuing;
use starling_model::record::files::ResultStatus;
use starling_model::record::leases::pause;
use starling_model::record::measured::{cost, metrics};
use starling_model::record::retention::Retention;
use starling_model::record::{fork, stand_in};
use starling_model::report::{Liveness, View};
use starling_model::spec::files::Tree;
use starling_model::spec::options::JobOptions;
use starling_model::spec::reserved;
use starling_model::timestamp::to_rfc3339;
use starling_model::{JobRecord, JobState};

use crate::documents::{AttemptCause, JobDocument, JobList, OutputsState};

/// A job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "JobDocument")]
#[non_exhaustive]
pub struct JobDetails {
    /// The fields that peers of every version give.
    #[serde(flatten)]
    pub job: JobDocument,
    /// Whether the job's result can be relied on. It is absent until the job has ended, and from older peers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<ResultState>,
    /// Why the result is incomplete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result_problem: Option<String>,
    /// What may be missing or damaged without making the result incomplete.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub result_remarks: Vec<String>,
    /// The ended job that this one continues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumes: Option<JobId>,
    /// The job that stands for this one, because it continues it or runs it again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumed_as: Option<JobId>,
    /// The ended job for which this one stands, because it resumes that job or runs it again. In the list of an array's
    /// jobs, it is the array's own job with this index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<JobId>,
    /// The job that this one runs again from the beginning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rerun_of: Option<JobId>,
    /// The job from whose checkpoint this one branches off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forked_from: Option<JobId>,
    /// The parent's name for that checkpoint, such as `1.3`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forked_at: Option<String>,
    /// The newest 32 jobs that branch off from this one, the oldest of them first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub forks: Vec<JobId>,
    /// True for an array if one of its jobs was resumed or run again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_stand_ins: bool,
    /// When the job and its files are deleted, in milliseconds since 1970. It is absent while the job has not ended or is
    /// kept. The same holds for the array or job with groups that it is a part of, and lists omit it for such a part.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
    /// True if a user has exempted the job from expiry, or the array or job with groups that it is a part of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<bool>,
    /// The settings that `spec` has no field for, such as `checkpoint_paths`. Lists omit them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<serde_json::Map<String, serde_json::Value>>")]
    pub options: Option<JobOptions>,
    /// The job's earliest start, in milliseconds since 1970, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_after_ms: Option<u64>,
    /// The values that a trial of a sweep has, as they were spelled, by name.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub parameters: std::collections::BTreeMap<String, String>,
    /// The job's time limit, in milliseconds, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_limit_ms: Option<u64>,
    /// When the running attempt reaches its time limit, in milliseconds since 1970. A pause puts that off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline_at_ms: Option<u64>,
    /// The clusters at which the next attempt of a running job with `keep_queuing` waits.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub next_attempt_waits_at: Vec<PeerName>,
    /// The percentage of its life for which a job with `keep_queuing` has been running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running_percent: Option<u8>,
    /// The names of the secrets that it uses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
    /// The last value of each reported metric. Those of an attempt that runs or was lost are as of its newest checkpoint.
    /// A value that is not finite is left out, and so are all of a job that is bound to regions or compliance domains.
    #[serde(default, skip_serializing_if = "LastMetrics::is_empty")]
    #[schemars(with = "std::collections::BTreeMap<String, f64>")]
    #[doc(hidden)]
    pub metrics: LastMetrics,
    /// What the job's attempts have cost so far, in thousandths of a US dollar. It is absent if none had a price,
    /// and for an array or a job with groups, whose parts have their own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cost_milli: Option<u64>,
    /// The size of one copy of the job's code, checkpoints and outputs. Files that they share count for each of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_bytes: Option<u64>,
    /// The service whose replica it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Why the job waits, is paused or has not succeeded. Older peers omit it, and so may a waiting job in a list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub cause: Option<Explanation>,
    /// The cause of each attempt that has ended without success. Lists omit them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[doc(hidden)]
    pub attempt_causes: Vec<AttemptCause>,
}

/// The state of an ended job's result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ResultState {
    /// The result is still being stored.
    Pending,
    /// Nothing is missing from it.
    Complete,
    /// Something is missing from it, or it is older than the job's last save.
    Incomplete,
}

impl JobDetails {
    /// Adds the later fields to a record's document.
    pub fn new(mut job: JobDocument, record: &JobRecord) -> Self {
        // The document says that no snapshot will follow if the cluster that has it is lost.
        let checkpoints = job.files.as_ref().and_then(|files| files.checkpoints.as_ref());
        let is_cut_off =
            record.files.checkpointing.saving.is_some() && checkpoints.is_some_and(|all| !all.saving);
        // A group has its result before its record is closed.
        let has_result = job.done || record.result_status() != ResultStatus::Pending;
        let status = has_result.then(|| match job.outputs_state() {
            OutputsState::Lost => ResultStatus::Incomplete("the outputs are lost".into()),
            OutputsState::Copying if !starling_model::record::files::new_files::were_left(record) => {
                ResultStatus::Pending
            }
            _ if is_cut_off => {
                ResultStatus::Incomplete("the cluster that has its last save cannot be reached".into())
            }
            _ => record.result_status(),
        });
        let (result, result_problem) = match status {
            None => (None, None),
            Some(ResultStatus::Pending) => (Some(ResultState::Pending), None),
            Some(ResultStatus::Complete) => (Some(ResultState::Complete), None),
            Some(ResultStatus::Incomplete(why)) => (Some(ResultState::Incomplete), Some(why)),
        };
        let JobOptions { resumes, reruns, .. } = record.spec.options();
        let resumes = resumes.filter(|resumed| resumed.fork.is_none()).map(|resumed| resumed.birth.id());
        // The parts of a job share its spec.
        let rerun_of = if record.parent().is_none() { reruns.map(|rerun| rerun.job) } else { None };
        let forked = fork::parent_of(&record.spec);
        // The record keeps them in `env`, where they would look like one of the user's variables.
        let options = job.spec.as_ref().and_then(|spec| reserved::OPTIONS.get(&spec.env));
        if let Some(spec) = &mut job.spec {
            reserved::OPTIONS.remove(&mut spec.env);
            reserved::IMAGE_ARCHITECTURES.remove(&mut spec.env);
        }
        let resumed_as = record.resumed_as();
        let kept = (record.retention() == Retention::Kept).then_some(true);
        let secrets = record.spec.secrets.clone();
        let service = record.spec.requirements.replica.as_ref().map(|replica| replica.service.clone());
        let mut attempt_causes = Vec::new();
        if job.spec.is_some() {
            for attempt in record.attempts.iter() {
                let cause = Explanation::of_attempt(record, attempt);
                attempt_causes.extend(cause.map(|cause| AttemptCause { epoch: attempt.epoch.0, cause }));
            }
        }
        let mut cause = Explanation::of_record(record);
        // The record's reason knows nothing of the time.
        if cause.is_none()
            && let Some(wait) = Explanation::of_start_time(record, crate::documents::wall_now())
            && let Some(start) = record.start_time()
        {
            job.reason = format!("waits until {}", to_rfc3339(start));
            cause = Some(wait);
        }
        Self {
            job,
            cause,
            start_after_ms: record.start_time().map(|at| at.0),
            time_limit_ms: record.spec.max_runtime.map(starling_base::Span::as_millis),
            deadline_at_ms: starling_model::record::edit::deadline(record).map(|at| at.0),
            attempt_causes,
            parameters: starling_model::spec::sweep::parameters(&record.spec),
            next_attempt_waits_at: queuing::waits_at(record),
            running_percent: queuing::running_percent(record, crate::documents::wall_now()),
            secrets,
            metrics: metrics::last(record),
            cost_milli: cost::milli(record, crate::documents::wall_now()),
            stored_bytes: Some(stored_bytes(record)),
            service,
            options,
            result,
            result_problem,
            result_remarks: record.result_remarks(),
            resumes,
            resumed_as,
            replaces: stand_in::replaced_by(record),
            rerun_of,
            forked_from: forked.map(|(parent, _)| parent),
            forked_at: forked.map(|(_, point)| point.checkpoint().to_string()),
            forks: fork::forks(record),
            has_stand_ins: stand_in::has_stand_ins(record),
            expires_at_ms: None,
            kept,
        }
    }

    /// An ended job's result is not complete while its last checkpoint is being copied, or if that is out of reach.
    pub fn observe_last_checkpoint(&mut self, record: &JobRecord, view: &View) {
        let newest = record.files.checkpoints().next_back().filter(|(_, stored)| !stored.durable);
        let Some((name, stored)) = newest else { return };
        if self.result != Some(ResultState::Complete) {
            return;
        }
        let (had, awaited): (Vec<_>, Vec<_>) = stored.copies.iter().partition(|copy| copy.confirmed);
        // The attempt's own cluster has it before any copy is confirmed.
        let mut sources = had.iter().map(|copy| &copy.holder.peer).chain(record.cluster_of(name.epoch));
        if !sources.any(|peer| view.members.get(peer).is_some_and(|member| member.liveness != Liveness::Lost))
        {
            let id = record.id().short();
            self.result = Some(ResultState::Incomplete);
            self.result_problem = Some(format!(
                "the only cluster that has its last checkpoint cannot be reached; `starling checkpoint rm {id} {name}` gives that checkpoint up"
            ));
        } else if !awaited.is_empty()
            && awaited.iter().all(|copy| copy.problem.is_none() && view.is_live(&copy.holder))
        {
            self.result = Some(ResultState::Pending);
        }
    }

    /// When the job and its files are deleted, for people. It is none until that is worth saying.
    pub fn expiry_words(&self) -> Option<String> {
        match (self.expires_at_ms, self.kept) {
            (Some(at), _) => Some(to_rfc3339(WallTime(at / 1_000 * 1_000))),
            (None, Some(true)) => Some("never, because it is kept".into()),
            _ => None,
        }
    }

    /// The time limit and what the running attempt has left, for people. `brief` writes a number of milliseconds.
    #[doc(hidden)]
    pub fn time_limit_words(&self, now_ms: u64, brief: fn(u64) -> String) -> Option<String> {
        let limit = starling_model::input::words::span_text(starling_base::Span::millis(self.time_limit_ms?));
        Some(match self.deadline_at_ms {
            None => limit,
            Some(at) if at > now_ms => format!("{limit}; this attempt has {} left", brief(at - now_ms)),
            Some(_) => format!("{limit}; this attempt's time is up, unless it was paused"),
        })
    }

    /// The folders that are kept and restored in place. A job in a list does not name them.
    pub fn kept_folders(&self) -> &[String] {
        self.options.as_ref().map_or(&[], |options| &options.checkpoint_paths)
    }

    /// Whether the job has ended, and nothing of its result is still being stored.
    pub fn is_settled(&self) -> bool {
        // New files that nobody asked to keep may still be copied when the result is known. Older peers give no result.
        let is_copying = self.result.is_none() && self.outputs_state() == OutputsState::Copying;
        self.done && self.result != Some(ResultState::Pending) && !is_copying
    }

    /// Whether something is missing from its result.
    pub fn is_incomplete(&self) -> bool {
        self.result == Some(ResultState::Incomplete) || self.outputs_state() == OutputsState::Lost
    }

    /// Whether its attempt has outlived its lease, and is paused unless it is lost.
    #[doc(hidden)]
    pub fn is_paused(&self) -> bool {
        match &self.cause {
            Some(cause) => cause.is(Cause::Paused),
            // Older peers give only the sentence.
            None => !self.done && pause::is_reason(&self.reason),
        }
    }

    /// The job's state for people: a success whose result has gaps is `incomplete`, and an attempt without a lease is
    /// `paused`.
    pub fn state_word(&self) -> &'static str {
        if self.state == JobState::Succeeded && self.is_incomplete() {
            "incomplete"
        } else if self.is_paused() {
            "paused"
        } else {
            self.state.as_str()
        }
    }

    /// As [`JobDocument::summary`], and whether the job was resumed or its result is incomplete.
    pub fn summary(&self) -> String {
        let summary = self.job.summary();
        match self.resumed_as {
            Some(next) => format!("resumed as {}; {summary}", next.short()),
            None if self.is_incomplete() && self.outputs_state() != OutputsState::Lost => {
                format!("part of its result is missing; {summary}")
            }
            None => summary,
        }
    }

    /// Whether `starling resume` is the natural next step: the job ended without success and left a checkpoint.
    pub fn suggests_resume(&self) -> bool {
        let checkpoints = self.files.as_ref().and_then(|files| files.checkpoints.as_ref());
        matches!(self.state, JobState::Failed | JobState::Cancelled)
            && self.resumed_as.or(self.group_of).is_none()
            && checkpoints.is_some_and(|all| !all.kept.is_empty())
    }
}

/// A [`JobDetails::cost_milli`] in US dollars, with a third decimal below one dollar.
pub fn usd(milli: u64) -> String {
    format!("{:.*}", if milli < 1_000 { 3 } else { 2 }, milli as f64 / 1e3)
}

fn stored_bytes(record: &JobRecord) -> u64 {
    let mut counted = Vec::new();
    let mut bytes: u64 = 0;
    for stored in &record.files.trees {
        let is_own = matches!(stored.role, Role::Code | Role::Checkpoint(_) | Role::Outputs(_));
        if is_own && !counted.contains(&stored.tree.id) {
            counted.push(stored.tree.id);
            bytes = bytes.saturating_add(stored.tree.bytes.0);
        }
    }
    bytes
}

impl std::ops::Deref for JobDetails {
    type Target = JobDocument;
    fn deref(&self) -> &JobDocument {
        &self.job
    }
}

impl std::ops::DerefMut for JobDetails {
    fn deref_mut(&mut self) -> &mut JobDocument {
        &mut self.job
    }
}

/// One page of jobs, newest first.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "JobList")]
#[non_exhaustive]
pub struct JobDetailsList {
    /// The jobs.
    pub jobs: Vec<JobDetails>,
    /// True if more jobs match than this page holds.
    pub truncated: bool,
    /// The members that did not respond, so jobs that only they store are missing.
    pub unanswered: Vec<PeerName>,
    /// The value to pass as `before` to get the next page. It is absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

impl JobDetailsList {
    /// A page, which is the last one unless it has a `next`.
    pub fn new(jobs: Vec<JobDetails>, unanswered: Vec<PeerName>, next: Option<String>) -> Self {
        Self { jobs, truncated: next.is_some(), unanswered, next }
    }
}

impl From<JobDetailsList> for JobList {
    fn from(JobDetailsList { jobs, truncated, unanswered, next }: JobDetailsList) -> Self {
        Self { jobs: jobs.into_iter().map(|details| details.job).collect(), truncated, unanswered, next }
    }
}

/// The response to `GET /v1/jobs/{id}/wait`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "WaitDocument")]
#[non_exhaustive]
pub struct WaitDetails {
    /// True if the job has ended and its result is no longer being stored; false if the timeout came first.
    pub done: bool,
    /// The job.
    pub job: JobDetails,
}

impl From<JobDetails> for WaitDetails {
    fn from(job: JobDetails) -> Self {
        Self { done: job.is_settled(), job }
    }
}

/// The response to `DELETE /v1/jobs/{id}`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct JobRemoval {
    /// The job.
    pub id: JobId,
    /// How many jobs this request has deleted. The parts of an array or a job with groups count too.
    pub deleted: u32,
    /// How many of those parts it has left, because they are kept.
    pub kept: u32,
    /// Present if a large array is not deleted yet. Repeat the request with this value as `from`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<u32>,
}

/// What the job that continues an ended one does differently. Everything that is left out stays as it was.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ResumeRequest {
    /// An uploaded folder that replaces the job's code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<Tree>,
    /// The full hash of the Git commit from which `code` was uploaded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub git_commit: Option<String>,
    /// Whether that folder had uncommitted changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub git_dirty: Option<bool>,
    /// The time limit for each attempt, such as `2h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_runtime: Option<String>,
    /// How often to retry the job if it fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retries: Option<u32>,
    /// The memory on each node, such as `64Gi`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<String>,
    /// Keys of a job file, such as `{"resources": {"gpus": 2}, "env": {"BATCH": "16"}}`. Mappings are merged into the
    /// job's, `null` removes a key, and any other value replaces the old one.
    #[serde(default, skip_serializing_if = "serde_json::Map::is_empty")]
    pub changes: serde_json::Map<String, serde_json::Value>,
    /// For a trial of a sweep: new values of its parameters, such as `{"lr": "1e-5"}`.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub parameters: std::collections::BTreeMap<String, String>,
}

#[cfg(test)]
mod tests {
    use starling_base::{Bytes, Epoch, Home, StoreId, TraceId, TreeId};
    use starling_model::files::holders::Plan;
    use starling_model::files::{CheckpointId, Role};
    use starling_model::record::Birth;
    use starling_model::report::MemberView;

    use super::*;

    #[test]
    fn a_result_waits_for_the_second_copy_of_its_last_checkpoint_and_is_incomplete_without_the_first() {
        let home = |name: &str| Home { peer: name.parse().expect("a name"), store: StoreId([1; 16]) };
        let homes = vec![home("a")].try_into().expect("one");
        let birth = Birth { tenant: "default".into(), minter: home("a").peer, sequence: 1, homes };
        let spec =
            starling_model::spec_input::parse_spec(b"{run: x, checkpoint: auto}").expect("a spec").spec;
        let mut record = JobRecord::new(birth, spec, TraceId([1; 16]), WallTime(1));
        record.state = JobState::Succeeded;
        let tree = Tree { id: TreeId::from_bytes([7; 32]), files: 1, bytes: Bytes(1) };
        let plan = Plan { add: vec![home("a"), home("b")], drop: Vec::new(), wanted: 2 };
        record.files.add(Role::Checkpoint(CheckpointId { epoch: Epoch(1), sequence: 2 }), tree, &plan);
        record.files.trees[0].copies[0].confirmed = true;
        let seen_with = |names: &[&str]| {
            let member = |name: &&str| {
                let Home { peer, store } = home(name);
                let liveness = Liveness::Alive;
                (
                    peer.clone(),
                    MemberView { peer, store, witness: false, liveness, draining: false, report: None },
                )
            };
            let mut job = JobDetails::new(JobDocument::new(&record, false), &record);
            job.observe_last_checkpoint(
                &record,
                &View { members: names.iter().map(member).collect(), isolated: false },
            );
            job
        };
        assert_eq!(seen_with(&["a", "b"]).result, Some(ResultState::Pending));
        assert_eq!(seen_with(&["a"]).result, Some(ResultState::Complete));
        assert!(seen_with(&["b"]).result_problem.is_some_and(|why| why.contains("checkpoint rm")));
    }
}
