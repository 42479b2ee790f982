//! `starling job rm`, `starling job keep` and `starling job set`.

use axum::http::Method;
use serde_json::{Value, json};
use starling_base::Span;
use starling_client::client::{ClientFailure, escape};
use starling_client::documents::{EditRequest, EditedJob, JobDetails};
use starling_os::say;

use crate::args::JobVerb;
use crate::{CommandContext, CommandResult, Failure, Reply, error_text, exit, names};

/// Applies the verb to each job, and carries on after one that is unknown or refused.
pub async fn perform(ctx: &CommandContext, verb: JobVerb) -> CommandResult {
    if let JobVerb::Rm { filters, .. } = &verb
        && filters.selects()
    {
        return Box::pin(super::removal::remove_matching(ctx, filters)).await;
    }
    let (JobVerb::Rm { ids, .. } | JobVerb::Keep { ids, .. } | JobVerb::Set { ids, .. }) = &verb;
    let mut jobs = Vec::new();
    let mut text = String::new();
    let mut code = exit::OK;
    for given in ids {
        match one(ctx, &verb, given).await.map_err(Failure::from) {
            Ok((document, line)) => {
                jobs.push(document);
                text += &line;
            }
            Err(failure) if ids.len() == 1 => return Err(failure),
            Err(failure) => {
                let error = failure.document().error;
                say!("{}", error_text(&error).trim_end());
                jobs.push(json!({ "id": given, "error": error }));
                code = code.max(failure.code());
            }
        }
    }
    Ok(Reply::new(&json!({ "jobs": jobs }), text).with_code(code))
}

async fn one(ctx: &CommandContext, verb: &JobVerb, given: &str) -> Result<(Value, String), ClientFailure> {
    let word = match verb {
        JobVerb::Set { .. } => "Change",
        JobVerb::Rm { .. } => "Delete",
        JobVerb::Keep { undo: false, .. } => "Keep",
        JobVerb::Keep { undo: true, .. } => "Stop keeping",
    };
    let path = format!("/v1/jobs/{}", escape(&names::to_change(ctx, given, word).await?));
    if let JobVerb::Set { priority, max_runtime, start_after, hold, .. } = verb {
        let mut request = EditRequest::default();
        request.priority =
            priority.as_ref().map(|text| text.parse::<i64>().map_or_else(|_| json!(text), Value::from));
        request.max_runtime = max_runtime.clone();
        request.hold = *hold;
        request.start_after.clone_from(start_after);
        return set(ctx, &path, &request).await;
    }
    let JobVerb::Keep { undo, .. } = verb else { return super::removal::remove(ctx, &path).await };
    let method = if *undo { Method::DELETE } else { Method::PUT };
    let job: JobDetails = ctx.client.send(method, &format!("{path}/keep"), None).await?;
    let id = job.id.short();
    let line = match (job.kept, job.expiry_words()) {
        (Some(true), _) if *undo => format!("job {id} is still kept, as a part of a kept job\n"),
        (Some(true), _) => format!("job {id} is kept until you run `starling job keep --undo {id}`\n"),
        (_, Some(time)) => format!("job {id} expires at {time}\n"),
        (_, None) => format!("job {id} is no longer kept\n"),
    };
    Ok((json!(job), line))
}

async fn set(
    ctx: &CommandContext,
    path: &str,
    request: &EditRequest,
) -> Result<(Value, String), ClientFailure> {
    let body = ("application/json", json!(request).to_string().into_bytes());
    let job: EditedJob = ctx.client.send(Method::PATCH, path, Some(body)).await?;
    for warning in &job.warnings {
        say!("warning: {warning}");
    }
    let id = job.id.short();
    let limit = job
        .max_runtime_ms
        .map_or("no time limit".into(), |ms| format!("a time limit of {}", Span::millis(ms)));
    let held = if job.held {
        format!("it is held until you run `starling job release {id}`\n")
    } else {
        String::new()
    };
    let start =
        job.start_after_ms.map(|ms| starling_model::timestamp::to_rfc3339(starling_base::WallTime(ms)));
    let start = start.map(|time| format!("it starts no earlier than {time}\n")).unwrap_or_default();
    Ok((json!(job), format!("job {id} has priority {} and {limit}\n{start}{held}", job.priority)))
}
