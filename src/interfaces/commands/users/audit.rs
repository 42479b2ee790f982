//! `starling events --past` and `starling audit`: show the stored event log, and show or verify the log of who changed
//! what.

use std::path::Path;

use starling_client::client::escape;
use starling_client::documents::*;
use starling_history::eventlog::{Verdict, audit as chain};

use crate::args::{AuditArgs, AuditWord, EventsArgs};
use crate::output::{Table, brief, incomplete, naming_people, object_name, plain};
use crate::{CommandContext, CommandResult, Failure, Reply, exit};

/// `starling events --past`
pub async fn history(ctx: &CommandContext, args: EventsArgs) -> CommandResult {
    let mut path = format!("/v1/history?limit={}", args.count.unwrap_or(200).clamp(1, 10_000));
    for (name, age) in [("since_ms", args.since), ("until_ms", args.until)] {
        if let Some(age) = age {
            // The API reads zero as "not given", so the time is at least 1.
            path.push_str(&format!("&{name}={}", crate::args::times::ago(age).max(1)));
        }
    }
    for (name, value) in [("job", &args.job), ("kind", &args.kind), ("tenant", &args.tenant)] {
        if let Some(value) = value {
            path.push_str(&format!("&{name}={}", escape(value)));
        }
    }
    let list: HistoryList = ctx.client.get(&path).await?;
    let now = wall_now().0;
    let mut table = Table::new(ctx.style, &["AGE", "PEER", "KIND", "JOB", "TENANT", "MESSAGE"])
        .optional(&["TENANT", "PEER"]);
    // The newest events are printed last, next to the prompt.
    for event in list.events.iter().rev() {
        table.row([
            brief(now.saturating_sub(event.entry.at_ms)),
            event.peer.to_string(),
            plain(&event.entry.kind),
            event.entry.job.map_or_else(|| "-".into(), |job| job.short()),
            event.entry.tenant.as_deref().map_or_else(|| "-".into(), plain),
            naming_people(ctx, &event.entry.text),
        ]);
    }
    let mut text = if list.events.is_empty() { "no events\n".to_owned() } else { table.render() };
    if !list.unanswered.is_empty() {
        text.push_str(&format!("{}\n", incomplete(&list.unanswered)));
    }
    Ok(Reply::new(&list, text))
}

/// `starling audit`
pub async fn audit(ctx: &CommandContext, args: AuditArgs) -> CommandResult {
    let verifies = args.word == Some(AuditWord::Verify);
    let filters = args.search != Default::default();
    if args.files || (verifies && filters) {
        let hint = "--files belongs to `starling audit verify`, and filters to `starling audit search`";
        return Err(Failure::usage("a search and a verification cannot be combined", hint));
    }
    if filters || args.word == Some(AuditWord::Search) {
        return super::audit_search::search(ctx, args).await;
    }
    if verifies {
        let found: AuditVerdict = ctx.client.get("/v1/audit/verify").await?;
        let text = format!("{}: {}", found.peer, verdict_text(&found.verdict));
        let code = if found.verdict.broken.is_some() { exit::REFUSED } else { exit::OK };
        return Ok(Reply::new(&found, text).with_code(code));
    }
    let list: AuditList = ctx.client.get(&format!("/v1/audit?limit={}", args.limit.clamp(1, 10_000))).await?;
    let now = wall_now().0;
    let mut table =
        Table::new(ctx.style, &["SEQ", "AGE", "CALLER", "REQUEST", "OBJECT", "BEFORE", "AFTER", "STATUS"])
            .optional(&["BEFORE", "SEQ", "AFTER"]);
    for entry in list.entries.iter().rev() {
        let note = &entry.note;
        table.row([
            entry.seq.to_string(),
            brief(now.saturating_sub(note.at_ms)),
            naming_people(ctx, &note.who),
            plain(&note.what),
            object_name(&note.object),
            plain(&note.before),
            plain(&note.after),
            note.status.to_string(),
        ]);
    }
    let text = if list.entries.is_empty() {
        "the audit log is empty: no changes were made through this peer\n".into()
    } else {
        table.render()
    };
    Ok(Reply::new(&list, text))
}

/// `starling audit verify --files`, which reads the state folder and needs no running peer.
pub fn verify_files(state: &Path) -> CommandResult {
    let folder = state.join("events");
    let verdict = chain::verify(&folder).map_err(|e| {
        Failure::usage(format!("{}: {e}", folder.display()), "name a peer's state folder with --state-dir")
    })?;
    let code = if verdict.broken.is_some() { exit::REFUSED } else { exit::OK };
    Ok(Reply::new(&verdict, verdict_text(&verdict)).with_code(code))
}

fn verdict_text(verdict: &Verdict) -> String {
    let head = match &verdict.head {
        Some((seq, hash)) => format!("the newest is entry {seq}, with hash {hash}"),
        None => "the log is empty".into(),
    };
    let (entries, are) = match verdict.entries {
        1 => ("1 entry".to_owned(), "is"),
        count => (format!("{count} entries"), "are"),
    };
    match &verdict.broken {
        None if verdict.first > 1 => {
            format!(
                "{entries} {are} intact, starting at entry {} (older ones were deleted, or are in object storage); {head}\n",
                verdict.first
            )
        }
        None => format!("{entries} {are} intact; {head}\n"),
        Some(why) => format!("BROKEN at {why}; {entries} before it {are} intact\n"),
    }
}
