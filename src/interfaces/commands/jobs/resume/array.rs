//! Resumes or reruns all failed jobs of an array.

use serde_json::json;
use starling_client::documents::{JobDetails, RepairDocument};
use starling_os::say;

use super::{Call, Changes, Mode, place};
use crate::jobs::submit;
use crate::output::count;
use crate::{CommandContext, CommandResult, Failure, Reply, exit, plain};

/// Asks the peer until it has looked at every index.
pub(super) async fn repair(
    ctx: &CommandContext,
    array: &JobDetails,
    mode: &Mode,
    changes: &Changes<'_>,
) -> CommandResult {
    let id = array.id.short();
    let Some(counts) = &array.array else {
        return Err(Failure::usage(format!("job {id} is not an array"), "leave --failed out"));
    };
    let afresh = *mode == Mode::Rerun;
    let done = if afresh { "reran" } else { "resumed" };
    let mut jobs = Vec::new();
    let mut refused = Vec::new();
    let mut warnings = Vec::new();
    let mut from = 0;
    let upload = loop {
        let action = format!("repair?afresh={afresh}&from={from}");
        let call = Call { action, earlier: None, falls_back: false, key: None };
        let place = async |one: &CommandContext| place::<RepairDocument>(one, array, changes, &call).await;
        let (_, (part, upload)) = ctx.at_one_peer(place).await?;
        if from == 0 {
            for warning in &part.warnings {
                say!("starling: warning: {}", plain(warning));
            }
            warnings = part.warnings;
        }
        for refusal in &part.refused {
            say!("starling: {id}.{}: {}", refusal.index, plain(&refusal.message));
        }
        jobs.extend(part.jobs);
        refused.extend(part.refused);
        let Some(next) = part.next else { break upload };
        say!("{done} {} so far, and {} remain", count(jobs.len(), "job"), part.remaining);
        from = next;
    };
    let mut text = String::new();
    for job in &jobs {
        text += &format!("job {} stands for {id}.{}\n", job.id.short(), job.index);
    }
    if !jobs.is_empty() {
        let all = count(jobs.len(), "job");
        text += &format!("{done} {all} of array {id}; to wait for it: starling wait {id}\n");
    } else if refused.is_empty() {
        text += &format!("array {id} has no failed job, so nothing was submitted\n");
        if counts.cancelled > 0 {
            text +=
                &format!("a job that a person has cancelled comes back only if you name it, as {id}.INDEX\n");
        }
    }
    let code = if refused.is_empty() { exit::OK } else { exit::PARTIAL };
    let document = json!({ "id": array.id, "jobs": jobs, "refused": refused, "warnings": warnings });
    Ok(submit::with_upload(Reply::new(&document, text).with_code(code), upload.as_ref()))
}
