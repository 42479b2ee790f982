//! Follows a job to the last of the jobs that continue it, because after `starling resume` the old id stands for that
//! one.

use starling_base::JobId;
use starling_client::client::{ClientFailure, escape};
use starling_client::documents::{JobDetails, JobDocument};
use starling_os::say;

use crate::{CommandContext, plain};

/// The longest chain of resumed jobs that is followed.
const RESUMES_MAX: usize = 10_000;

/// Reads the job that an id stands for: the job itself, or the last of those that continue it.
pub async fn latest(ctx: &CommandContext, id: &str) -> Result<JobDetails, ClientFailure> {
    follow(ctx, ctx.client.get(&format!("/v1/jobs/{}", escape(id))).await?).await
}

/// As [`latest`], for a job that has been read.
pub async fn follow(ctx: &CommandContext, mut job: JobDetails) -> Result<JobDetails, ClientFailure> {
    let first = job.job.clone();
    for _ in 0..RESUMES_MAX {
        let Some(next) = job.resumed_as else { break };
        let next: JobDetails = ctx.client.get(&format!("/v1/jobs/{next}")).await?;
        // A successor that ended before it took over any files does not count.
        if next.resumes.is_some() && next.done && next.after.iter().any(|after| !after.met) {
            break;
        }
        job = next;
    }
    if job.id != first.id {
        say_followed(&first, job.id, job.submitted_by.as_deref());
    }
    Ok(job)
}

/// Tells the user that a command goes on with another job than the one that they named.
pub fn say_followed(old: &JobDocument, new: JobId, by: Option<&str>) {
    let by = match by {
        Some(user) if by != old.submitted_by.as_deref() => format!(" by {}", plain(user)),
        _ => String::new(),
    };
    say!("starling: job {} was resumed as {}{by}; using that job", old.id.short(), new.short());
}
