//! Finds the caller's jobs that were cancelled because another did not succeed, and brings them back.
//!
//! A record does not list the jobs that wait for it, so they are sought among those that were submitted since.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::http::Method;
use serde_json::json;
use starling_base::{CompactSort, JobId};
use starling_client::client::{ClientFailure, escape};
use starling_client::documents::{JobDetails, JobDetailsList, SubmitDocument, WaitDetails};
use starling_model::JobState;
use starling_os::say;

use crate::jobs::submit;
use crate::output::count;
use crate::{CommandContext, Failure, Reply, exit, plain};

/// The most pages of a list that are read.
const PAGES_MAX: usize = 20;
/// The longest chain of jobs that stand for each other that is followed.
const CHAIN_MAX: usize = 100;
/// A hint is left out if the search takes longer.
const HINT_WITHIN: Duration = Duration::from_secs(2);
/// A job reads its dependencies at least every 30 s.
const CANCELLED_WITHIN: Duration = Duration::from_secs(45);

async fn read(ctx: &CommandContext, id: JobId) -> Result<JobDetails, ClientFailure> {
    ctx.client.get(&format!("/v1/jobs/{id}")).await
}

async fn list(ctx: &CommandContext, query: &str) -> Result<Vec<JobDetails>, Failure> {
    let mut jobs = Vec::new();
    let mut before = String::new();
    for _ in 0..PAGES_MAX {
        let page: JobDetailsList = ctx.client.get(&format!("/v1/jobs?limit=1000&{query}{before}")).await?;
        jobs.extend(page.jobs);
        let Some(next) = page.next else { return Ok(jobs) };
        before = format!("&before={}", escape(&next));
    }
    let message = "too many jobs were submitted since this one to find those that waited for it";
    Err(Failure::usage(message, "resume each of them by its id"))
}

fn has_failed(job: &JobDetails) -> bool {
    job.done && job.state != JobState::Succeeded
}

/// The ids under which other jobs may have waited for some job.
#[derive(Default)]
struct Awaited {
    all: BTreeSet<JobId>,
    /// A job that still waits for one of these is about to be cancelled.
    failed: BTreeSet<JobId>,
}

impl Awaited {
    fn add(&mut self, job: &JobDetails) {
        self.all.insert(job.id);
        self.all.extend(job.replaces);
        self.all.extend(job.array_of.as_ref().map(|of| of.id));
        // A job may wait for an array together with its stand-ins.
        if has_failed(job) && !job.has_stand_ins {
            self.failed.insert(job.id);
        }
    }

    /// Whether the job was cancelled for one of them, or is about to be.
    fn has_stopped(&self, job: &JobDetails) -> bool {
        let among = match job.state {
            JobState::Cancelled => &self.all,
            // An array's job goes on to the stand-in of its counterpart by itself.
            JobState::Pending if job.array_of.is_none() => &self.failed,
            _ => return false,
        };
        job.cancelled_by.is_none()
            && job.after.iter().any(|after| !after.met && after.on == "ok" && among.contains(&after.id))
    }
}

/// The jobs that must come back for the steps after `job` to run, each after those that it waits for.
async fn find(ctx: &CommandContext, job: &JobDetails) -> Result<Vec<JobDetails>, Failure> {
    let mut awaited = Awaited::default();
    let mut first = job.clone();
    for _ in 0..CHAIN_MAX {
        awaited.add(&first);
        let Some(earlier) = first.replaces.or(first.resumes) else { break };
        // The earlier job may have expired.
        let Ok(earlier) = read(ctx, earlier).await else { break };
        first = earlier;
    }
    if job.array.is_some() {
        for part in list(ctx, &format!("array={}", job.id)).await? {
            awaited.add(&part);
        }
    }
    let mut candidates = Vec::new();
    // The submitting peers' clocks may differ a little.
    let since = first.submitted_at_ms.saturating_sub(60_000);
    for later in list(ctx, &format!("own=true&state=cancelled,failed,pending,running&since={since}")).await? {
        if later.array.as_ref().is_some_and(|array| array.cancelled > 0) && later.cancelled_by.is_none() {
            candidates.extend(list(ctx, &format!("array={}&state=cancelled", later.id)).await?);
        }
        candidates.push(later);
    }
    candidates.compact_sort_by_key(|job| job.submitted_at_ms);
    let mut found: Vec<JobDetails> = Vec::new();
    while let Some(position) = candidates.iter().position(|job| awaited.has_stopped(job)) {
        let mut step = candidates.remove(position);
        // A step that has come back may have been cancelled again, and those after it may still be.
        for _ in 0..CHAIN_MAX {
            awaited.add(&step);
            let Some(next) = step.resumed_as else { break };
            step = read(ctx, next).await?;
        }
        if awaited.has_stopped(&step) || was_unmet(&step) {
            awaited.failed.insert(step.id);
            if found.iter().all(|other| other.id != step.id) {
                found.push(step);
            }
        }
    }
    Ok(found)
}

fn was_unmet(job: &JobDetails) -> bool {
    job.state == JobState::Cancelled && job.cancelled_by.is_none() && job.after.iter().any(|after| !after.met)
}

/// Says how to bring back the steps after this job, if some were cancelled for it and that is found out soon.
pub async fn hint(ctx: &CommandContext, job: &JobDetails) -> Option<String> {
    if !has_failed(job) && job.replaces.is_none() && !job.has_stand_ins {
        return None;
    }
    let found = tokio::time::timeout(HINT_WITHIN, find(ctx, job)).await.ok()?.ok()?;
    let name = plain(&found.first()?.name);
    let steps = match found.len() - 1 {
        0 => name,
        more => format!("{name} and {}", count(more, "other job")),
    };
    let id = job.id.short();
    Some(format!(
        "`starling resume {id} --dependents` brings back {steps}, which waited for this job in vain"
    ))
}

/// The jobs to bring back, once each of them has noticed that it cannot run.
pub(super) async fn await_cancelled(
    ctx: &CommandContext,
    job: &JobDetails,
) -> Result<Vec<JobDetails>, Failure> {
    let mut cancelled = Vec::new();
    for mut step in find(ctx, job).await? {
        if !step.done {
            say!("waiting until job {} has noticed that its dependency failed", step.id.short());
            let path = format!("/v1/jobs/{}/wait?timeout={}s", step.id, CANCELLED_WITHIN.as_secs());
            step = ctx
                .client
                .json::<WaitDetails>(Method::GET, &path, None, &[], 2 * CANCELLED_WITHIN)
                .await?
                .job;
        }
        if was_unmet(&step) {
            cancelled.push(step);
        }
    }
    Ok(cancelled)
}

/// Resumes the jobs as they were, and adds them to the reply. One that still cannot run does not stop the others.
pub(super) async fn bring_back(ctx: &CommandContext, mut jobs: Vec<JobDetails>, reply: &mut Reply) {
    let mut text =
        if jobs.is_empty() { "none of your jobs is cancelled for it\n".into() } else { String::new() };
    let mut entries = Vec::new();
    loop {
        let mut refused = Vec::new();
        let tried = jobs.len();
        for job in jobs {
            let path = format!("/v1/jobs/{}/resume", job.id);
            match submit::post_quietly::<SubmitDocument>(ctx, &path, b"{}".to_vec(), None, None).await {
                Ok(taken) => {
                    for warning in &taken.warnings {
                        say!("starling: warning: {}", plain(warning));
                    }
                    text += &format!("{} is back as job {}\n", plain(&job.name), taken.id.short());
                    entries.push(json!({ "id": taken.id, "replaces": job.id }));
                }
                Err(failure) => refused.push((job, Failure::from(failure))),
            }
        }
        // A job that waits for several steps is refused until all of them are back.
        if !refused.is_empty() && refused.len() < tried {
            jobs = refused.into_iter().map(|(job, _)| job).collect();
            continue;
        }
        for (job, failure) in refused {
            say!("starling: {} is not back: {}", plain(&job.name), plain(&failure.to_string()));
            entries.push(json!({ "replaces": job.id, "error": failure.document().error }));
            reply.code = exit::PARTIAL;
        }
        break;
    }
    reply.text += &text;
    reply.document["dependents"] = json!(entries);
}
