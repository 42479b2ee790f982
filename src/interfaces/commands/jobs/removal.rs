//! Deletes jobs for `starling job rm`: one by its id, or all that the filters of `starling jobs` select.

use std::collections::BTreeSet;

use axum::http::Method;
use indicatif::ProgressBar;
use serde_json::{Value, json};
use starling_base::PeerName;
use starling_base::text::names;
use starling_client::client::{ClientFailure, escape};
use starling_client::documents::{JobDetails, JobDetailsList, JobRemoval, WhoAmI};
use starling_os::say;

use crate::args::RemovalFilters;
use crate::args::times::moment;
use crate::output::{confirm, count};
use crate::{CommandContext, CommandResult, Failure, Reply, error_text, exit, plain};

/// Deletes the job at this path of the API. Returns the answer, and a line for people.
pub async fn remove(ctx: &CommandContext, path: &str) -> Result<(Value, String), ClientFailure> {
    let mut all: JobRemoval = ctx.client.send(Method::DELETE, path, None).await?;
    let id = all.id.short();
    while let Some(from) = all.next {
        say!("deleting array {id}: {} so far", count(all.deleted, "job"));
        let path = format!("/v1/jobs/{}?from={from}", all.id);
        let more: JobRemoval = ctx.client.send(Method::DELETE, &path, None).await?;
        all.deleted += more.deleted;
        all.kept += more.kept;
        all.next = more.next;
    }
    let parts = (all.deleted > 1).then(|| format!(" and {} of it", count(all.deleted - 1, "job")));
    let kept = (all.kept > 0).then(|| format!(", but not {}", count(all.kept, "kept job")));
    Ok((json!(all), format!("deleted job {id}{}{}\n", parts.unwrap_or_default(), kept.unwrap_or_default())))
}

/// Deletes the ended jobs that the filters select, and carries on after one that is refused.
pub async fn remove_matching(ctx: &CommandContext, filters: &RemovalFilters) -> CommandResult {
    if !filters.yes && !filters.dry_run && !confirm::is_watched(ctx) {
        let hint = "add --yes to delete them, or --dry-run to list them";
        return Err(Failure::usage("nobody can confirm which jobs the filters select", hint));
    }
    let (mut jobs, silent) = list(ctx, filters).await?;
    jobs.retain(|job| job.done);
    let mut leave_out = |why: &str, stays: &dyn Fn(&JobDetails) -> bool| {
        let left = jobs.extract_if(.., |job| stays(job)).count();
        if left > 0 {
            say!("starling: leaving out {}, {why}", count(left, "job"));
        }
    };
    leave_out("for `starling job keep`", &|job| job.kept == Some(true));
    leave_out(
        "because an array goes only if all of its jobs match; --array ID selects among those",
        &|job| filters.states.as_deref().is_some_and(|states| has_other_states(job, states)),
    );
    let mut code = if silent.is_empty() { exit::OK } else { exit::PARTIAL };
    if !silent.is_empty() {
        say!("starling: some jobs may have been missed: no answer from {}", names(&silent));
    }
    if jobs.is_empty() {
        let key = if filters.dry_run { "would_delete" } else { "jobs" };
        let document = json!({ key: [], "unanswered": silent });
        return Ok(Reply::new(&document, "no ended job matches\n".to_owned()).with_code(code));
    }
    if filters.dry_run {
        let line = |job: &JobDetails| {
            format!("would delete job {} ({}, {})\n", job.id.short(), plain(&job.name), job.state_word())
        };
        let text: String = jobs.iter().map(line).collect();
        return Ok(Reply::new(&json!({ "would_delete": jobs, "unanswered": silent }), text).with_code(code));
    }
    if !filters.yes {
        let question =
            format!("Delete {} for good, with outputs, checkpoints and logs?", count(jobs.len(), "job"));
        confirm::ask(&question, "--dry-run lists the jobs").await?;
    }
    let mut documents = Vec::new();
    let mut text = String::new();
    let progress = ProgressBar::new(jobs.len() as u64);
    for job in &jobs {
        match remove(ctx, &format!("/v1/jobs/{}", job.id)).await.map_err(Failure::from) {
            Ok((document, line)) => {
                documents.push(document);
                text += &line;
            }
            Err(failure) => {
                let error = failure.document().error;
                progress.suspend(|| say!("{}", error_text(&error).trim_end()));
                documents.push(json!({ "id": job.id, "error": error }));
                code = exit::PARTIAL;
            }
        }
        progress.inc(1);
    }
    progress.finish_and_clear();
    Ok(Reply::new(&json!({ "jobs": documents, "unanswered": silent }), text).with_code(code))
}

/// Whether an array has jobs that a filter of states does not select. One failed job makes the whole array `failed`.
fn has_other_states(job: &JobDetails, states: &str) -> bool {
    let Some(array) = &job.array else { return false };
    let counts = [("succeeded", array.succeeded), ("failed", array.failed), ("cancelled", array.cancelled)];
    counts.iter().any(|(state, jobs)| *jobs > 0 && !states.split(',').any(|wanted| wanted == *state))
}

/// The jobs of all pages, and the peers that did not answer.
async fn list(
    ctx: &CommandContext,
    filters: &RemovalFilters,
) -> Result<(Vec<JobDetails>, BTreeSet<PeerName>), ClientFailure> {
    let mut user = filters.user.as_deref().map(super::list::submitter);
    // Deleting cannot be undone, so other people's jobs are selected only on request.
    if filters.mine || user.is_none() && filters.tenant.is_none() {
        user = Some(ctx.client.get::<WhoAmI>("/v1/whoami").await?.name);
    }
    let mut path = "/v1/jobs?limit=1000".to_owned();
    for (name, value) in [
        ("user", &user),
        ("tenant", &filters.tenant),
        ("name", &filters.name),
        ("cluster", &filters.cluster.as_ref().map(ToString::to_string)),
        ("state", &filters.states),
        ("since", &moment(&filters.since)),
        ("until", &moment(&filters.until)),
        ("array", &filters.array),
    ] {
        if let Some(value) = value {
            path += &format!("&{name}={}", escape(value));
        }
    }
    let mut jobs = Vec::new();
    let mut silent = BTreeSet::new();
    let mut next = Some(path.clone());
    while let Some(page) = next {
        let page: JobDetailsList = ctx.client.get(&page).await?;
        jobs.extend(page.jobs);
        silent.extend(page.unanswered);
        next = page.next.map(|cursor| format!("{path}&before={}", escape(&cursor)));
    }
    Ok((jobs, silent))
}
