//! The API handlers that list the records whose majority is lost, and rebuild them from the surviving copies.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use schemars::JsonSchema;
use serde::Deserialize;
use starling_base::{Home, PeerName, Span};
use starling_client::documents::{RecoveryDocument, RecoveryPlan, wall_now};
use starling_protocol::census::{Census, CensusAction, CensusRequest, LISTED_MAX};
use starling_protocol::tenants::Card;
use tokio::time::Instant;

use super::census::{self, Round, names, refused};
use super::input::{Bounded, Q};
use super::{Api, ApiResult};

const SHOWN_MAX: usize = 1_000;
const ROUND_EVERY: Duration = Duration::from_millis(500);
/// A peer that has just started has not heard from the others yet, and would take them for lost.
const STARTED_AT_LEAST: Span = Span::secs(10);
const RISKS: [&str; 4] = [
    "If a lost member is still running, its jobs can run twice.",
    "Changes that only the lost members had are gone, so a job that has ended may look unfinished.",
    "A stranded job that runs on a surviving cluster is stopped, and held like the others.",
    "A record with no surviving copy cannot be listed or rebuilt.",
];

/// The census in which the members that do not answer count as gone.
async fn survey(api: &Api) -> ApiResult<Round> {
    let lost = Round::take(api, &CensusRequest::default()).await.settled()?.down;
    let request = CensusRequest { without: lost, list: LISTED_MAX, ..CensusRequest::default() };
    let round = Round::take(api, &request).await.settled()?;
    if round.down != request.without {
        return Err(refused(
            "a member went down or came back while the records were counted".into(),
            "try again in a few seconds",
        ));
    }
    Ok(round)
}

/// `GET /v1/recovery`
pub async fn plan(State(api): State<Api>) -> ApiResult<Json<RecoveryPlan>> {
    let round = survey(&api).await?;
    let (mut records, stranded) = round.stranded();
    records.truncate(SHOWN_MAX);
    let (most, mut risks) = (round.most(), Vec::from(RISKS.map(String::from)));
    if most.files > 0 {
        risks.push(format!(
            "The lost members have the only copy of the files of {}.",
            census::jobs(most.files, &most)
        ));
    }
    Ok(Json(RecoveryPlan {
        stranded,
        records,
        rebuilding: most.rebuilding,
        incomplete: round.is_incomplete(),
        risks,
        lost: round.down.into_iter().collect(),
    }))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RecoverBody {
    /// The members to remove permanently. They must be exactly those that do not answer.
    lost: Vec<PeerName>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecoverQuery {
    wait: Option<String>,
}

/// `POST /v1/recovery`
pub async fn recover(
    State(api): State<Api>,
    Q(query): Q<RecoverQuery>,
    body: Bounded,
) -> ApiResult<Json<RecoveryDocument>> {
    let deadline = census::deadline(query.wait.as_deref())?;
    let lost: BTreeSet<PeerName> = body.json::<RecoverBody>()?.lost.into_iter().collect();
    let round = survey(&api).await?;
    check_lost(&api, &round, &lost)?;
    check_versions(&round)?;
    let found = round.stranded().1;
    let resumes = lost.is_empty() && round.most().rebuilding > 0;
    if found == 0 && !resumes {
        return Ok(Json(RecoveryDocument {
            removed: Vec::new(),
            found,
            stranded: 0,
            rebuilding: 0,
            done: true,
        }));
    }
    for name in &lost {
        census::check_authority(&api)?;
        api.handle.member_remove(name).await?;
    }
    let (left, done) = rebuild(&api, None, deadline).await;
    let Census { stranded, rebuilding, .. } = left;
    Ok(Json(RecoveryDocument { removed: lost.into_iter().collect(), found, stranded, rebuilding, done }))
}

/// The operator confirms a particular set of members, so nobody else is removed in their place.
fn check_lost(api: &Api, round: &Round, lost: &BTreeSet<PeerName>) -> ApiResult<()> {
    if round.down != *lost {
        let list = |peers: &BTreeSet<PeerName>| if peers.is_empty() { "none".into() } else { names(peers) };
        return Err(refused(
            format!(
                "the unreachable members ({}) are not those named as lost ({})",
                list(&round.down),
                list(lost)
            ),
            "run `starling recover` again to see what is lost now",
        ));
    }
    let up_for = wall_now().0.saturating_sub(api.handle.about().started_at.0);
    if !lost.is_empty() && up_for < STARTED_AT_LEAST.as_millis() {
        return Err(refused(
            format!(
                "this peer started less than {STARTED_AT_LEAST} ago, and may not have reached {} yet",
                names(lost)
            ),
            "try again in a few seconds",
        ));
    }
    Ok(())
}

fn check_versions(round: &Round) -> ApiResult<()> {
    if round.older.is_empty() {
        return Ok(());
    }
    Err(refused(
        format!(
            "records cannot be rebuilt while these members run an older version: {}",
            names(&round.older)
        ),
        "upgrade them, and try again",
    ))
}

/// Has every peer rebuild until nothing is left or the time is up. Returns what is left, and whether that is nothing.
async fn rebuild(api: &Api, quota: Option<&str>, deadline: Instant) -> (Census, bool) {
    let mut request = CensusRequest { quota: quota.map(str::to_owned), ..CensusRequest::default() };
    loop {
        let round = Round::take(api, &request).await;
        let members: BTreeSet<_> =
            api.handle.members().into_iter().filter(|m| !m.removed).map(|m| m.name).collect();
        // A peer that still counts a lost member sees nothing to rebuild, and would keep accepting its messages.
        let agreed = round.late.is_empty() && round.answers.values().all(|census| census.members == members);
        let left = round.most();
        if agreed && request.action == CensusAction::Count {
            request.action = CensusAction::Recover;
            continue;
        }
        let done = agreed && left.stranded == 0 && left.rebuilding == 0;
        if done || Instant::now() >= deadline {
            return (left, done);
        }
        tokio::time::sleep(ROUND_EVERY).await;
    }
}

/// Rebuilds a quota if most of its replicas are on disks that have left the mesh, so that it can be changed again.
pub(super) async fn rebuild_quota(api: &Api, quota: &Card) -> ApiResult<()> {
    let members = api.handle.members();
    let present =
        |home: &&Home| members.iter().any(|m| !m.removed && m.name == home.peer && m.store == home.store);
    if quota.held_by.iter().filter(present).count() * 2 > quota.held_by.len() {
        return Ok(());
    }
    let deadline = census::deadline(None)?;
    check_versions(&Round::take(api, &CensusRequest::default()).await.settled()?)?;
    match rebuild(api, Some(&quota.tenant), deadline).await {
        (_, true) => Ok(()),
        (_, false) => Err(refused(
            format!("the quota of {} lost most of its replicas, and has not been rebuilt yet", quota.tenant),
            "try again; `starling recover` shows what is stranded and which members do not answer",
        )),
    }
}
