//! What a guard (an attempt's supervisor) on a Slurm node is told about its allocation, and what it asks Slurm.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use starling_base::{Span, WallTime};
use starling_model::input::words::span_text;
use starling_model::record::attempts::stop_cause::StopCause;
use starling_model::spec::reserved::Environment;
use starling_model::spec::{Run, sbatch};
use starling_model::{JobSpec, Outcome};
use starling_os::shared_folder;

use crate::attempts::folder::{AttemptDir, GuardSpec, read_json, write_json};
use crate::environment::set;
use crate::scripts::Scripts;

/// Why an attempt was stopped that Slurm has marked for preemption.
pub const PREEMPTED: &str = "preempted by Slurm";
/// Why an attempt was stopped that Slurm has put back into its queue.
pub const REQUEUED: &str = starling_model::cause::Cause::Requeued.words();
/// The notice of a preempted job. Slurm cuts it short when the grace time is over.
pub const PREEMPTION_NOTICE: Span = Span::secs(86_400);
const RULES_VARIABLE: &str = "STARLING_GUARD_ALLOCATION";
/// Slurm's SIGTERM may reach every process of the job while this runs. `$1` is a further folder of commands.
const QUERY: &str = r#"trap '' TERM; PATH=$PATH${1:+:$1}; export SLURM_TIME_FORMAT=%s
exec scontrol --local --oneliner show job "${SLURM_JOB_ID:?}""#;
/// Other jobs than scripts forbid a requeue, so it is allowed for a moment. Prints nothing if Slurm refuses.
const REQUEUE: &str = r#"trap '' TERM; PATH=$PATH${1:+:$1}; job=${SLURM_JOB_ID:?}
scontrol requeue "$job" && exec echo requeued
scontrol update JobId="$job" Requeue=1 && scontrol requeue "$job" && said=requeued
scontrol update JobId="$job" Requeue=0; printf %s "$said""#;
/// Sends the signal `$2` to every step but the batch script. Slurm refuses if it is ending the job itself.
const SIGNAL_STEPS: &str = r#"PATH=$PATH${1:+:$1}; exec scancel --signal="$2" "${SLURM_JOB_ID:?}""#;
const CANCEL: &str = r#"trap '' TERM; PATH=$PATH${1:+:$1}; exec scancel "${SLURM_JOB_ID:?}""#;
/// A batch job whose peer never returns must leave the queue in the end.
const REQUEUES_MAX: u32 = 20;
/// Holds the number of an attempt's batch job, and how often that was requeued before the attempt began to run.
pub const EARLIER_RESTARTS_FILE: &str = "inherited.json";
/// Holds the time at which the guard of a job that keeps queuing will stop it for the site's limit.
pub(crate) const LIMIT_STOP_FILE: &str = "limit-stop.json";
pub(crate) const RESTARTS_VARIABLE: &str = "SLURM_RESTART_COUNT";
const QUERY_WITHIN: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };

/// How an attempt meets the end of its allocation.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AllocationRules {
    /// The folder of Slurm's commands, if the operator has named one.
    bin: Option<PathBuf>,
    /// The job is stopped before the site's time limit, and continues.
    pub continues: bool,
    /// Whether the job has no job step, so that Slurm tells none of its processes when the grace time of a preemption
    /// begins.
    pub needs_preemption_notice: bool,
    /// Whether the job's `max_runtime` is its script's `--time`, which Slurm enforces and an administrator can extend.
    pub(crate) has_slurms_limit: bool,
}

impl AllocationRules {
    /// Gives a guard the rules for its job.
    pub fn give(guard: &mut GuardSpec, job: &JobSpec, bin: Option<&Path>) {
        let command = match &job.run {
            Run::Script(script) => std::slice::from_ref(script),
            Run::Argv(argv) => argv,
            Run::Image => &[],
        };
        let is_script = sbatch::batch_script(&job.run).is_some() || sbatch::Script::of(&job.run).is_some();
        let directives = sbatch::directives(sbatch::batch_script(&job.run).unwrap_or_default()).0;
        let minutes =
            sbatch::last(&directives, "time").and_then(|d| sbatch::seconds(&d.value)).map(|s| s.div_ceil(60));
        // A submitted script's `--time` follows its `max_runtime`.
        let minutes = match (minutes, job.max_runtime, sbatch::Script::of(&job.run)) {
            (Some(_), Some(limit), Some(_)) => Some(limit.as_millis().div_ceil(60_000)),
            _ => minutes,
        };
        let rules = Self {
            has_slurms_limit: minutes
                .zip(job.max_runtime)
                .is_some_and(|(minutes, own)| minutes.saturating_mul(60_000) == own.as_millis()),
            bin: bin.map(Path::to_owned),
            continues: job.outlasts_site_limits(),
            needs_preemption_notice: job.nodes == 1
                && !is_script
                && !Scripts::of(command, &guard.workdir).calls("srun"),
        };
        let text = serde_json::to_string(&rules).unwrap_or_default();
        for rank in &mut guard.ranks {
            set(&mut rank.env, RULES_VARIABLE, &text);
        }
    }

    /// The rules in a guard's spec. None for a guard that does not run under Slurm.
    pub fn of(guard: &GuardSpec) -> Option<Self> {
        serde_json::from_str(guard.variable(RULES_VARIABLE)?).ok()
    }

    /// The outcome of an attempt that the site's time limit has ended. `limit` comes from [`limit_words`].
    pub fn at_limit(&self, limit: &str) -> Outcome {
        if self.continues { Outcome::Stopped(limit.into()) } else { Outcome::TimedOut }
    }

    /// Asks Slurm about the allocation in which this process runs. Blocks for a few seconds at most.
    pub(crate) fn ask(&self) -> Option<AllocationState> {
        AllocationState::read(&self.output_of(QUERY)?)
    }

    /// Puts this process's batch job, which has run nothing yet, back into Slurm's queue. Returns whether that worked.
    pub(crate) fn requeue(&self, dir: &AttemptDir) -> bool {
        let id = std::env::var("SLURM_JOB_ID").ok().and_then(|id| id.parse::<u64>().ok());
        let note = |restarts: u32| {
            id.is_some_and(|id| write_json(&dir.file(EARLIER_RESTARTS_FILE), &(id, restarts)).is_ok())
        };
        let is_requeued = restarts() < REQUEUES_MAX
            && note(restarts() + 1)
            && self.output_of(REQUEUE).is_some_and(|said| said.contains("requeued"));
        if !is_requeued {
            note(restarts());
        }
        is_requeued
    }

    /// Asks Slurm to signal the steps of this process's batch job, and does not wait for the answer.
    pub(crate) fn signal_steps(&self, signal: Signal) {
        // The guard reaps `scancel` with its other children. If the command fails, the steps are killed at the end of
        // their notice.
        let _ = self.shell(SIGNAL_STEPS).arg(signal.as_raw().to_string()).stdout(Stdio::null()).spawn();
    }

    /// Cancels this process's batch job. Blocks for a few seconds at most.
    pub(crate) fn cancel(&self) {
        self.output_of(CANCEL);
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script, "starling"]).arg(self.bin.as_deref().unwrap_or(Path::new("")));
        command.stdin(Stdio::null()).stderr(Stdio::null());
        command
    }

    fn output_of(&self, script: &str) -> Option<String> {
        let mut child = self.shell(script).stdout(Stdio::piped()).spawn().ok()?;
        let mut line = [0; 4_096];
        let length = child.stdout.take().and_then(|mut out| {
            let ready = || poll(&mut [PollFd::new(&out, PollFlags::IN)], Some(&QUERY_WITHIN));
            rustix::io::retry_on_intr(ready).ok().filter(|ready| *ready > 0)?;
            out.read(&mut line).ok()
        });
        // The guard reaps it with its other children.
        let _ = child.kill();
        Some(String::from_utf8_lossy(line.get(..length?)?).into_owned())
    }
}

/// How often Slurm had requeued this process's batch job when it started.
pub(crate) fn restarts() -> u32 {
    std::env::var(RESTARTS_VARIABLE).ok().and_then(|n| n.parse().ok()).unwrap_or(0)
}

/// When the attempt in this folder will be stopped for the site's limit, if its guard has said so. Blocks.
pub fn limit_stop(dir: &AttemptDir) -> Option<WallTime> {
    let first_node = Some(dir.file("node-0")).filter(|node| shared_folder::is_trusted(node));
    let mut folders = first_node.into_iter().chain([dir.path().to_owned()]);
    folders.find_map(|folder| read_json(&folder.join(LIMIT_STOP_FILE)).ok())
}

/// Names a site's time limit.
pub fn limit_words(limit: Option<Span>, partition: &str) -> String {
    let length = limit.map(|limit| format!("of {} ", span_text(limit))).unwrap_or_default();
    StopCause::SiteLimit.sentence(format_args!("{length}in the Slurm partition {partition}"))
}

/// What Slurm says about an allocation.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AllocationState {
    /// Slurm has begun to end it.
    pub is_completing: bool,
    pub restarts: u32,
    pub is_preempted: bool,
    pub limit: Option<Span>,
    /// What is left of the limit.
    pub left: Span,
    /// How long it has run apart from its suspensions, if it has had any.
    pub unsuspended: Option<Span>,
    pub partition: String,
}

impl AllocationState {
    fn read(line: &str) -> Option<Self> {
        let field =
            |key: &str| line.split_whitespace().find_map(|pair| pair.strip_prefix(key)?.strip_prefix('='));
        let time = |key: &str| field(key)?.parse::<u64>().ok();
        let limit = sbatch::seconds(field("TimeLimit")?);
        let ran = sbatch::seconds(field("RunTime")?);
        let span = |seconds: u64| Span::secs(seconds.min(u32::MAX.into()));
        Some(Self {
            is_completing: field("JobState")? == "COMPLETING",
            restarts: field("Restarts")?.parse().ok()?,
            // Slurm can also mark a job that it only suspends.
            is_preempted: time("PreemptTime") > time("SuspendTime"),
            limit: limit.map(span),
            left: span(limit.unwrap_or(0).saturating_sub(ran.unwrap_or(0))),
            unsuspended: time("SuspendTime").map(|_| span(ran.unwrap_or(0))),
            partition: field("Partition")?.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grace_time_is_told_from_a_suspension() {
        let head = "JobId=1 JobState=RUNNING Restarts=0 RunTime=00:00:07 TimeLimit=00:01:00";
        for (times, wanted) in [
            ("PreemptTime=None SuspendTime=None", false),
            ("PreemptTime=1010 SuspendTime=None", true),
            ("PreemptTime=1010 SuspendTime=1005", true),
            ("PreemptTime=1010 SuspendTime=1015", false),
        ] {
            let state =
                AllocationState::read(&format!("{head} {times} Partition=main")).expect("it is whole");
            assert_eq!((state.is_preempted, state.left), (wanted, Span::secs(53)), "{times}");
        }
        assert_eq!(AllocationState::read(head), None);
    }
}
