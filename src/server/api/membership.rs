//! The API handlers that remove a member. Without `force`, no record is left without a live majority.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::Deserialize;
use starling_base::{PeerName, Span};
use starling_client::documents::{ErrorBody, RemovalDocument, RemovedDocument};
use starling_protocol::api::Look;
use starling_protocol::census::{Census, CensusAction, CensusRequest, LISTED_MAX, Removal};
use tokio::time::Instant;

use super::census::{self, Round, names, refused};
use super::input::{NoBody, Q, Segment};
use super::{Api, ApiError, ApiResult, local, resolve};

const ROUND_EVERY: Duration = Duration::from_millis(300);
const OLDER_ANSWERS_WITHIN: Span = Span::secs(4);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveQuery {
    #[serde(default)]
    force: bool,
    wait: Option<String>,
}

/// `DELETE /v1/members/{name}`
pub async fn remove(
    State(api): State<Api>,
    name: Segment,
    Q(query): Q<RemoveQuery>,
    _: NoBody,
) -> ApiResult<Json<RemovedDocument>> {
    let (name, deadline) = (name.peer()?, census::deadline(query.wait.as_deref())?);
    if was_removed(&api, &name)? {
        return Ok(Json(RemovedDocument { name, removed: true, existed: true, stranded: 0 }));
    }
    check_remover(&api, &name)?;
    let stranded = if query.force {
        cost(&api, name.clone()).await.stranded
    } else {
        evacuate(&api, &name, deadline).await?;
        // This peer may have joined so lately that only the leaving member has the keys.
        if let Err(error) = crate::secrets::fetch_keys(&*api.handle, None).await {
            tracing::warn!("{name} is removed although this peer lacks a key of the secrets: {error}");
        }
        0
    };
    api.handle.member_remove(&name).await?;
    Ok(Json(RemovedDocument { name, removed: true, existed: false, stranded }))
}

/// `GET /v1/members/{name}/removal`
pub async fn dry_run(State(api): State<Api>, name: Segment) -> ApiResult<Json<RemovalDocument>> {
    let name = name.peer()?;
    if was_removed(&api, &name)? {
        let unanswered = Vec::new();
        return Ok(Json(RemovalDocument { name, stranded: 0, files_lost: 0, incomplete: false, unanswered }));
    }
    check_remover(&api, &name)?;
    Ok(Json(cost(&api, name).await))
}

fn was_removed(api: &Api, name: &PeerName) -> ApiResult<bool> {
    let member = api.handle.members().into_iter().find(|member| member.name == *name);
    member.map(|member| member.removed).ok_or_else(|| ApiError::NotFound(format!("member {name}")))
}

/// Checked first, so that a member is not drained for a removal that cannot happen.
fn check_remover(api: &Api, name: &PeerName) -> ApiResult<()> {
    let members = api.handle.members();
    let holders: Vec<_> = members.iter().filter(|m| m.can_admit && !m.removed).map(|m| &m.name).collect();
    if holders == [name] && members.iter().any(|m| !m.can_admit && !m.removed) {
        return Err(refused(
            format!("{name} is the last member that holds the mesh's CA key, so it cannot be removed"),
            format!(
                "first give the key to another member: run `starling trust rotate --holders {name},OTHER` on {name}"
            ),
        ));
    }
    if *name == api.handle.about().name {
        return Err(refused(
            "a peer does not remove itself".into(),
            "run the command on a peer that stays in the mesh",
        ));
    }
    census::check_authority(api)
}

fn without(name: &PeerName, action: CensusAction) -> CensusRequest {
    CensusRequest { without: [name.clone()].into(), action, ..CensusRequest::default() }
}

/// Never fails, because a forced removal must work whoever is silent.
async fn cost(api: &Api, name: PeerName) -> RemovalDocument {
    let request = CensusRequest { list: LISTED_MAX, ..without(&name, CensusAction::Count) };
    let round = Round::take(api, &request).await;
    let mut unanswered: Vec<_> = round.older.iter().chain(&round.down).chain(&round.late).cloned().collect();
    unanswered.sort();
    let (stranded, files_lost) = (round.stranded().1, round.most().files);
    RemovalDocument { name, stranded, files_lost, incomplete: round.is_incomplete(), unanswered }
}

/// Returns when nothing depends on the member any more. A live one is drained for that.
async fn evacuate(api: &Api, name: &PeerName, deadline: Instant) -> ApiResult<()> {
    let first = Assessment::of(api, name, CensusAction::Count).await?;
    if let Some(refusal) = first.refusal(api, name, false) {
        return Err(refusal);
    }
    if first.alive {
        resolve::ask(api, name, "POST", "/v1/drain".into()).await?;
    } else if first.verdict == Removal::Ready {
        return Ok(());
    }
    // Peers of an older version cannot take part in shrinking a replica set.
    let action = if first.others_are_older { CensusAction::Count } else { CensusAction::Evacuate };
    let mut was_ready = false;
    loop {
        let now = Assessment::of(api, name, action.clone()).await?;
        let ready = now.verdict == Removal::Ready;
        if ready && was_ready {
            return Ok(());
        }
        if !ready && Instant::now() >= deadline {
            return Err(now.refusal(api, name, first.alive).unwrap_or_else(|| still_home(name, &now.left)));
        }
        was_ready = ready;
        tokio::time::sleep(ROUND_EVERY).await;
    }
}

/// What one round of the census says about removing a member.
struct Assessment {
    verdict: Removal,
    left: Census,
    alive: bool,
    others_are_older: bool,
    /// The other members that are down.
    down: Vec<PeerName>,
}

impl Assessment {
    async fn of(api: &Api, name: &PeerName, action: CensusAction) -> ApiResult<Self> {
        let round = Round::take(api, &without(name, action)).await.settled()?;
        let (mut left, alive) = (round.most(), !round.down.contains(name));
        let down: Vec<_> = round.down.iter().filter(|peer| *peer != name).cloned().collect();
        if round.older.contains(name) {
            let report = local::report_of(api, name, Look::default(), OLDER_ANSWERS_WITHIN).await?;
            left.records = left.records.max(report.records as u64);
            left.files = left.files.max(report.counters.get("files_only_here").copied().unwrap_or(0));
        }
        let others_are_older = round.older.iter().any(|peer| peer != name);
        if others_are_older {
            // Their records cannot be counted, so go on only if every possible replica set keeps a live majority.
            if !(down.is_empty() && left.members.len() > 2 && left.replicas >= 3 && left.endangered == 0) {
                return Err(refused(
                    format!(
                        "cannot tell whether every record keeps a majority without {name}, because these members \
                         run an older version: {}",
                        names(&round.older)
                    ),
                    "upgrade them first, or add --force",
                ));
            }
            (left.records, left.immovable, left.leases) = (0, 0, 0);
        }
        Ok(Self { verdict: left.removal(alive, round.down.len()), left, alive, others_are_older, down })
    }

    /// Why the member cannot be removed however long one waits, and what to do about it.
    fn refusal(&self, api: &Api, name: &PeerName, drained: bool) -> Option<ApiError> {
        let down = names(&self.down);
        let (cause, way_out) = match self.verdict {
            Removal::Ready | Removal::Moving => return None,
            Removal::Endangers(count) => {
                let harm = format!("removing {name} would leave {count} record(s) without a live majority");
                match (self.down.is_empty(), self.alive) {
                    (false, true) => (
                        format!("{harm}, because these members are down: {down}"),
                        "start those members again, or remove them first".to_owned(),
                    ),
                    (true, true) => (
                        format!("{harm}, because no other member can take them: each is draining or full"),
                        "run `starling undrain` on a member that stays, free disk space there, or add a peer"
                            .to_owned(),
                    ),
                    (_, false) => (
                        format!("{harm}, because these members are down: {}", self.all_down(name)),
                        "start them again; if they are gone for good, run `starling recover`".to_owned(),
                    ),
                }
            }
            Removal::LosesFiles(count) if self.alive && !self.left.objects_of.is_empty() => (
                format!("no other member may store the files of {}", census::jobs(count, &self.left)),
                "pin a copy at a member that may store it, or save the files and delete them from the mesh".to_owned(),
            ),
            Removal::LosesFiles(jobs) if self.alive => (
                format!("no other member may store the code, outputs or logs of {}", census::jobs(jobs, &self.left)),
                "add a peer in those jobs' region, or save their files with `starling get` and `starling logs`".to_owned(),
            ),
            Removal::LosesFiles(jobs) => (
                format!(
                    "{name} is down, and has the only copy of the code, outputs or logs of {}", census::jobs(jobs, &self.left)
                ),
                format!("start {name} again, so that its files can be copied"),
            ),
            Removal::Unknown => (
                format!(
                    "a record may have all its replicas on the members that are down: {}",
                    self.all_down(name)
                ),
                "start them again; if they are gone for good, run `starling recover`".to_owned(),
            ),
        };
        let drained = drained || api.handle.view().members.get(name).is_some_and(|member| member.draining);
        let state =
            if drained { format!("{name} stays a drained member") } else { "Nothing was changed".into() };
        Some(refused(format!("{cause}. {state}"), format!("{way_out}. --force removes it regardless")))
    }

    fn all_down(&self, name: &PeerName) -> String {
        names((!self.alive).then_some(name).into_iter().chain(&self.down))
    }
}

/// Each detail starts with a count, from which clients show progress.
fn still_home(name: &PeerName, left: &Census) -> ApiError {
    let counts = [
        (left.records, "record(s)"),
        (left.leases, "lease(s) and quota share(s)"),
        (left.files, "job(s) with files"),
        (left.attempts, "attempt(s)"),
    ];
    let left = counts.iter().filter(|(count, _)| *count > 0);
    let body = ErrorBody {
        code: "still_home".into(),
        message: format!("{name} is still a member, because not everything has moved off it yet"),
        hint: format!("repeat the request to go on; to keep a live member, run `starling undrain {name}`"),
        details: left.map(|(count, what)| format!("{count} {what}")).collect(),
    };
    ApiError::Passed(StatusCode::CONFLICT, body)
}
