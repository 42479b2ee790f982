//! Replaces job names on the command line by ids, once, so that a command stays with one job even if a newer job of the
//! same name appears while it runs. It names the owner of a colleague's job, and asks a person before changing it.

mod own;
mod resumed;
#[cfg(test)]
mod tests;

use starling_base::JobId;
use starling_client::client::{ClientFailure, escape};
use starling_client::documents::{JobDetails, ResolvedDetails};
use starling_os::say;

pub use self::own::{is_impersonal, job_name, own_unfinished, select};
pub use self::resumed::{follow, latest, say_followed};
use super::{CommandContext, plain};
use crate::output::confirm;

/// The full id, with its `.INDEX` or `.GROUP`, of a job to read. Says which job a name stands for.
pub async fn resolve(ctx: &CommandContext, text: &str) -> Result<String, ClientFailure> {
    let found = FoundJob::newest(ctx, text).await?.announced();
    found.warn();
    Ok(found.id)
}

/// As [`resolve`], for a job to change. `verb` opens the question that is asked about a colleague's job.
pub async fn to_change(ctx: &CommandContext, text: &str, verb: &str) -> Result<String, ClientFailure> {
    FoundJob::newest(ctx, text).await?.announced().confirm(ctx, Some(verb)).await
}

/// As [`to_change`], for a command that changes the last of the jobs that continue the named one.
pub async fn latest_to_change(
    ctx: &CommandContext,
    text: &str,
    verb: &str,
) -> Result<JobDetails, ClientFailure> {
    let mut found = FoundJob::newest(ctx, text).await?.announced();
    let job = found.follow(ctx).await?;
    found.confirm(ctx, Some(verb)).await?;
    Ok(job)
}

/// A job from the command line. Finding it prints nothing.
pub struct FoundJob {
    /// The full id, with its `.INDEX` or `.GROUP`.
    pub id: String,
    named: Option<ResolvedDetails>,
}

impl FoundJob {
    fn by_id(id: String) -> Self {
        Self { id, named: None }
    }

    /// The job that an id, a prefix, a number or a name stands for.
    pub async fn newest(ctx: &CommandContext, text: &str) -> Result<Self, ClientFailure> {
        Box::pin(Self::find(ctx, text, false)).await
    }

    /// As [`Self::newest`], for a cancel, where a name stands for its one unfinished job.
    pub async fn unfinished(ctx: &CommandContext, text: &str) -> Result<Self, ClientFailure> {
        Box::pin(Self::find(ctx, text, true)).await
    }

    async fn find(ctx: &CommandContext, text: &str, unfinished: bool) -> Result<Self, ClientFailure> {
        if text.split('.').next().is_some_and(|id| id.parse::<JobId>().is_ok()) {
            return Ok(Self::by_id(text.to_owned()));
        }
        let path = format!("/v1/jobs/{}/resolve?unfinished={unfinished}", escape(text));
        let mut found: ResolvedDetails = match ctx.client.get(&path).await {
            // An older peer knows only ids and their prefixes.
            Err(ClientFailure::Api(_, error)) if error.code == "no_route" => {
                return Ok(Self::by_id(text.to_owned()));
            }
            answer => answer?,
        };
        if found.own.is_none()
            && let Some(name) = &found.job.name
        {
            let part = found.job.part.as_deref();
            found = own::at_older_peer(ctx, name, unfinished && part.is_none()).await?.with_part(part);
        }
        Ok(Self { id: found.reference(), named: found.job.name.is_some().then_some(found) })
    }

    pub fn is_by_name(&self) -> bool {
        self.named.is_some()
    }

    /// The job's owner, if a name has led to a colleague's job.
    pub fn owner(&self) -> Option<&str> {
        self.named.as_ref()?.owner.as_deref()
    }

    /// Says which of the caller's own jobs a name stands for, if there are several.
    fn announced(self) -> Self {
        if let Some(ResolvedDetails { job, owner: None, ambiguous: true, .. }) = &self.named {
            let name = plain(job.name.as_deref().unwrap_or_default());
            say!("starling: using job {}, your newest job named {name}", job.id.short());
        }
        self
    }

    /// Names the owner of a colleague's job.
    pub fn warn(&self) {
        if let Some(warning) = self.named.as_ref().and_then(ResolvedDetails::warning) {
            say!("starling: warning: {}", plain(&warning));
        }
    }

    /// Goes on to the last of the jobs that continue this one, which somebody else may have submitted.
    pub async fn follow(&mut self, ctx: &CommandContext) -> Result<JobDetails, ClientFailure> {
        let job = latest(ctx, &self.id).await?;
        if let Some(old) =
            self.named.take_if(|old| job.replaces.or(job.resumes).is_some() && old.job.id != job.id)
        {
            let is_own = Box::pin(own::includes(ctx, job.id)).await?;
            let new = ResolvedDetails::by_name(job.id, &job.name, job.submitted_by.as_deref(), is_own);
            self.named = Some(new.despite(old.unanswered));
        }
        self.id = job.id.to_string();
        Ok(job)
    }

    /// Returns the id to change, unless it is a colleague's job that the caller may not have meant. Without a `verb`,
    /// nobody is asked.
    pub async fn confirm(self, ctx: &CommandContext, verb: Option<&str>) -> Result<String, ClientFailure> {
        let Some((named, owner)) = self.named.as_ref().zip(self.owner()) else { return Ok(self.id) };
        if let Some(error) = named.doubt() {
            return Err(ClientFailure::Api(504, error));
        }
        self.warn();
        if let Some(verb) = verb
            && confirm::is_watched(ctx)
        {
            let part = named.job.part.as_ref().map(|part| format!(".{part}")).unwrap_or_default();
            let question = format!("{verb} job {}{part} of {owner}?", named.job.id.short());
            confirm::ask(&plain(&question), "with the job's id, there is no question").await?;
        }
        Ok(self.id)
    }
}
