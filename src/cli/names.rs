//! Replaces job names on the command line by ids, once, so that a command stays with one job even if a newer job of the
//! same name appears while it runs.

use starling_base::JobId;
use starling_client::client::{ClientFailure, escape};
use starling_client::documents::ResolvedDocument;
use starling_host::say;

use super::args::*;
use super::{Asking, Failure, plain};

/// Resolves the jobs that a command names. `cancel` resolves its own, because it carries on after an unknown one.
pub async fn resolve_in(asking: &Asking, command: &mut Command) -> Result<(), Failure> {
    match command {
        Command::Job(JobArgs { id, .. })
        | Command::Move(MoveArgs { id, .. })
        | Command::Logs(LogsArgs { id, .. })
        | Command::Get(GetArgs { id, .. })
        | Command::Why(IdArg { id })
        | Command::Watch(WatchArgs { id, .. })
        | Command::Trace(TraceArgs { id, .. })
        | Command::Jobs(JobsArgs { array: Some(id), .. })
        | Command::Events(EventsArgs { job: Some(id), .. }) => *id = resolve(asking, id).await?,
        Command::Wait(args) => {
            for id in &mut args.ids {
                match resolve(asking, id).await {
                    Ok(resolved) => *id = resolved,
                    // `wait` retries these by itself.
                    Err(ClientFailure::Broken(..) | ClientFailure::Api(503 | 504, _)) => {}
                    Err(failure) => return Err(failure.into()),
                }
            }
        }
        _ => {}
    }
    Ok(())
}

/// The full id, with its `.INDEX` or `.GROUP`, for an id, a prefix or a name. Says which job a name stands for.
pub async fn resolve(asking: &Asking, text: &str) -> Result<String, ClientFailure> {
    if text.split('.').next().is_some_and(|id| id.parse::<JobId>().is_ok()) {
        return Ok(text.to_owned());
    }
    let found: ResolvedDocument = match asking.client.get(&format!("/v1/jobs/{}/resolve", escape(text))).await
    {
        // An older peer knows only ids and their prefixes.
        Err(ClientFailure::Api(_, error)) if error.code == "no_route" => return Ok(text.to_owned()),
        answer => answer?,
    };
    if let Some(name) = &found.name {
        say!("starling: using job {}, the newest job named {}", found.id.short(), plain(name));
    }
    Ok(found.part.map_or_else(|| found.id.to_string(), |part| format!("{}.{part}", found.id)))
}
