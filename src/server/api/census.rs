//! Takes a census at every member that may be up, for `member remove` and `recover`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use futures::StreamExt;
use starling_base::{PeerName, Span};
use starling_client::documents::ErrorBody;
use starling_model::feature::Feature;
use starling_model::report::Liveness;
use starling_protocol::census::{Census, CensusRequest, LISTED_MAX, StrandedRecord};
use starling_protocol::{ClientRequest, ClientResponse};
use tokio::time::Instant;

use super::input::{self, Bounded};
use super::{Api, ApiError, ApiResult, resolve};

const ASKED_AT_ONCE: usize = 64;
const ANSWERS_WITHIN: Duration = Duration::from_secs(4);
const CATCHES_UP_WITHIN: Duration = Duration::from_secs(3);
/// A request that waits must still end within the limit of an ordinary request.
const WAIT_MAX: Span = Span::secs(25);
const WAIT_DEFAULT: Span = Span::secs(20);

/// `POST /v1/local/census`
pub async fn local(State(api): State<Api>, body: Bounded) -> ApiResult<Json<Census>> {
    let request: CensusRequest = body.json()?;
    if request.list > LISTED_MAX {
        return Err(ApiError::BadRequest(format!("list: more than {LISTED_MAX}")));
    }
    own(&api, request).await.map(Json)
}

async fn own(api: &Api, request: CensusRequest) -> ApiResult<Census> {
    match api.call(ClientRequest::Census(request)).await? {
        ClientResponse::Census(census) => Ok(*census),
        _ => Err(ApiError::Internal("census")),
    }
}

async fn ask(api: &Api, peer: &PeerName, request: &CensusRequest) -> ApiResult<Census> {
    if *peer == api.handle.about().name {
        return own(api, request.clone()).await;
    }
    let body = serde_json::to_vec(request).map_err(|_| ApiError::Internal("census"))?;
    let bytes =
        resolve::read_answer(api.forward(peer, "POST", "/v1/local/census".into(), body).await?).await?;
    serde_json::from_slice(&bytes).map_err(|_| ApiError::Internal("census"))
}

/// One round of the census.
#[derive(Default)]
pub(super) struct Round {
    pub answers: BTreeMap<PeerName, Census>,
    /// They are up, and their version has no census.
    pub older: BTreeSet<PeerName>,
    /// They do not look alive, and did not answer.
    pub down: BTreeSet<PeerName>,
    /// They look alive, and did not answer or have an outdated member list.
    pub late: BTreeSet<PeerName>,
}

impl Round {
    /// Asks every member that is not lost. A peer that has not heard of a recent removal counts a majority that is
    /// gone, so it is asked again.
    pub async fn take(api: &Api, request: &CensusRequest) -> Self {
        let deadline = Instant::now() + CATCHES_UP_WITHIN;
        loop {
            let mut round = Self::take_once(api, request).await;
            let removed: BTreeSet<_> =
                api.handle.members().into_iter().filter(|m| m.removed).map(|m| m.name).collect();
            let behind = round.answers.iter().filter(|(_, census)| !census.members.is_disjoint(&removed));
            let behind: Vec<_> = behind.map(|(peer, _)| peer.clone()).collect();
            if behind.is_empty() || Instant::now() >= deadline {
                round.late.extend(behind);
                return round;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn take_once(api: &Api, request: &CensusRequest) -> Self {
        let (view, me) = (api.handle.view(), api.handle.about().name);
        let liveness = |name: &PeerName| match view.members.get(name) {
            _ if *name == me => Liveness::Alive,
            member => member.map_or(Liveness::Lost, |member| member.liveness),
        };
        let predates = |name: &PeerName| *name != me && view.supports(name, Feature::Operations).is_no();
        let members = api.handle.members().into_iter().filter(|m| !m.removed).map(|m| m.name);
        let (down, asked): (BTreeSet<_>, _) = members.partition(|name| liveness(name) == Liveness::Lost);
        let mut round = Self { down, ..Self::default() };
        let mut answers = futures::stream::iter(asked)
            .map(|peer| async move {
                let answer = tokio::time::timeout(ANSWERS_WITHIN, ask(api, &peer, request)).await;
                (peer, answer.ok())
            })
            .buffer_unordered(ASKED_AT_ONCE);
        while let Some((peer, answer)) = answers.next().await {
            let group = match answer {
                Some(Ok(census)) => {
                    round.answers.insert(peer, census);
                    continue;
                }
                // An older version does not let other peers ask this route.
                Some(Err(ApiError::Passed(StatusCode::FORBIDDEN, _))) => &mut round.older,
                _ if liveness(&peer) != Liveness::Alive => &mut round.down,
                _ if predates(&peer) => &mut round.older,
                _ => &mut round.late,
            };
            group.insert(peer);
        }
        round
    }

    /// Fails unless it is clear of every member whether it is up.
    pub fn settled(self) -> ApiResult<Self> {
        if self.late.is_empty() {
            return Ok(self);
        }
        Err(refused(
            format!(
                "these members look alive, but did not answer or have an outdated member list: {}",
                names(&self.late)
            ),
            "try again in a few seconds; `starling member list` shows which members are up",
        ))
    }

    pub fn most(&self) -> Census {
        Census::most(self.answers.values())
    }

    /// The distinct stranded records that the peers listed, and how many there are at least.
    pub fn stranded(&self) -> (Vec<StrandedRecord>, u64) {
        let listed = self.answers.values().flat_map(|census| &census.listed);
        let distinct: BTreeMap<_, _> = listed.map(|record| ((&record.kind, &record.id), record)).collect();
        let total = self.most().stranded.max(distinct.len() as u64);
        (distinct.into_values().cloned().collect(), total)
    }

    /// Whether a record may be missing from [`Self::stranded`], because a list was cut short or all its copies are on
    /// members that were not counted.
    pub fn is_incomplete(&self) -> bool {
        let (most, uncounted) = (self.most(), self.older.len() + self.down.len() + self.late.len());
        self.answers.values().any(|census| census.stranded > census.listed.len() as u64)
            || 2 * uncounted > most.replicas.min(most.members.len())
    }
}

/// When a request with this `?wait=` stops waiting.
pub(super) fn deadline(wait: Option<&str>) -> ApiResult<Instant> {
    let wait = wait.map_or(Ok(WAIT_DEFAULT), |text| input::span("wait", text, WAIT_MAX))?;
    Ok(Instant::now() + wait.to_std())
}

/// Fails if this peer cannot sign a change of the member list.
pub(super) fn check_authority(api: &Api) -> ApiResult<()> {
    if api.handle.has_ca_key() {
        return Ok(());
    }
    let members = api.handle.members();
    let holders = members.iter().filter(|m| m.can_admit && !m.removed).map(|m| &m.name);
    Err(refused(
        "this peer does not have the mesh's CA key, so it cannot change who belongs to the mesh".into(),
        format!("run the command on a member that holds the key: {}", names(holders)),
    ))
}

/// A 409 `refused` with a hint of its own.
pub(super) fn refused(message: String, hint: impl Into<String>) -> ApiError {
    let body = ErrorBody { code: "refused".into(), message, hint: hint.into(), details: Vec::new() };
    ApiError::Passed(StatusCode::CONFLICT, body)
}

/// A number of jobs whose files are at risk, with those that the census names.
pub(super) fn jobs(count: u64, census: &Census) -> String {
    let ids: Vec<String> = census.files_of.iter().map(|job| job.short().to_string()).collect();
    if !census.objects_of.is_empty() {
        let named: Vec<String> = census.objects_of.iter().cloned().chain(ids).collect();
        return format!("{count} job(s) or stored object(s), among them {}", named.join(", "));
    }
    match ids.len() as u64 {
        0 => format!("{count} job(s)"),
        named if named < count => format!("{count} job(s), among them {}", ids.join(", ")),
        _ => format!("{count} job(s): {}", ids.join(", ")),
    }
}

pub(super) fn names<'a>(peers: impl IntoIterator<Item = &'a PeerName>) -> String {
    peers.into_iter().map(PeerName::as_str).collect::<Vec<_>>().join(", ")
}
