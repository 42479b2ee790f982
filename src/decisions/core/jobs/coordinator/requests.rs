//! Chooses the clusters that a waiting job asks for capacity, and sends and repeats its placement requests.
//!
//! A request costs only an occasional message. So the longer a job waits, the more clusters it asks, and it goes to
//! whichever of them offers capacity (see `offers`).
//!
//! Equal waiting jobs share a queue ("line"). Only its first few are "awake" and send requests; the rest are "dormant".

use starling_base::{Epoch, WallTime};
use starling_model::Outcome;
use starling_model::cause::Cause;
use starling_model::files::staging::{Part, PartKind, PartState};
use starling_model::mesh::feature::Feature;
use starling_model::record::attempts::stop_cause::StopCause;
use starling_model::resources::gpu;
use starling_model::spec::{JobSpec, Run};
use starling_protocol::message::{Claim, Prospects, Terms};
use starling_protocol::on_demand::is_rental;
use starling_protocol::prefetch::Needs;
use starling_scheduler::placement::estimate::RUN_ASSUMED;
use starling_scheduler::placement::{Ask, Pick};

use super::lines::DormantPosition;
use super::offers::PATIENCE_FOR_BETTER;
use super::*;

/// A cluster that refused a job is not asked for it again for this long.
const REFUSED_FOR: Span = Span::secs(10);
/// A request that was sent so often without an answer counts as refused.
const TRIES_MAX: u32 = 3;
/// The most placement requests that one job has.
const REQUESTS_MAX: usize = 64;
/// A waiting job's number of requests doubles this often.
const REQUESTS_DOUBLE_EVERY: Span = Span::secs(5);
/// The most requests of all jobs together, although each job may always have `claims_max`.
const REQUESTS_BUDGET: usize = 50_000;
/// With more jobs awake than this, repetitions are up to an eighth late, so that many share a step and a packet.
const BATCHED_ABOVE: usize = 256;
/// A cluster whose score (in weighted hours) is this much worse than the best is still asked, as reports may be stale.
const REQUEST_SLACK: f64 = 0.5;
/// An offer whose score is this much worse than another cluster's is not taken at once.
pub(super) const TAKE_SLACK: f64 = 0.05;
/// A cluster where an attempt of the job could not start, or was lost, is not asked for it again for this long.
const FAILED_FOR_MS: u64 = 30_000;

/// A placement request at one cluster.
#[derive(Debug, Clone)]
pub(super) struct SentRequest {
    pub epoch: Epoch,
    /// When the request was first sent.
    pub since: WallTime,
    pub sent_at: Instant,
    /// The interval at which the request is repeated.
    pub every: Span,
    /// The number of jobs ahead in the cluster's queue, once it has answered.
    pub ahead: Option<u32>,
    /// When and why the request was refused.
    pub refused: Option<(Instant, String)>,
    /// The number of times that the request was sent since the last answer.
    pub tries: u32,
    /// Whether the request was last sent as a secondary one, for which no capacity is kept free.
    pub lean: bool,
    /// The number of dormant jobs in the job's line, as last sent.
    pub dormant: usize,
    /// The cluster's last report of the job's chances there.
    pub prospects: Prospects,
    /// The cluster's last report of the job's allocation in its own queue.
    pub allocation: Option<Part>,
    /// Whether the job was submitted to that queue, where its place may outlast a refusal of the request.
    pub was_queued: bool,
    /// The cluster's last report of the machines that it could start for the job.
    pub rental: Option<Box<Part>>,
}

impl SentRequest {
    /// Whether the cluster is fetching data that the job waits for.
    pub fn is_staging(&self) -> bool {
        self.refused.is_none() && self.prospects.staging.iter().any(|part| part.state == PartState::Comes)
    }

    /// Estimates the queue position of a dormant job that this request represents, assuming that other jobs are spread
    /// evenly among the equal jobs behind the request.
    pub fn place_of(&self, behind: &DormantPosition) -> Option<u32> {
        let ahead = u64::from(self.ahead?);
        let rank = behind.rank as u64 + 1;
        let end = self.prospects.line_end.map_or(0, u64::from);
        let others = end.saturating_sub(ahead + self.dormant as u64);
        u32::try_from(ahead + rank + others * rank / behind.dormant as u64).ok()
    }
}

/// A cluster's answer to a placement request for which it has no offer.
pub(crate) struct RequestState {
    pub job: JobId,
    pub epoch: Epoch,
    pub ahead: u32,
    pub refused: Option<String>,
    pub prospects: Prospects,
}

/// An offer that waits a moment for a better one.
#[derive(Debug, Clone)]
pub(super) struct Offer {
    pub epoch: Epoch,
    pub until: Instant,
    pub since: Instant,
    /// When the offer arrived, for the job's trace.
    pub arrived_at: WallTime,
    pub placement: Placement,
}

/// The placement request for one attempt of a job.
pub(super) fn request_for(record: &JobRecord, epoch: Epoch) -> Claim {
    let spec = &record.spec;
    Claim {
        birth: record.birth.clone(),
        epoch,
        nodes: spec.nodes,
        resources: spec.resources.clone(),
        priority: spec.priority,
        image: spec.image.is_some() || spec.run == Run::Image,
        max_runtime: spec.max_runtime,
        gpu_share: spec.requirements.gpu_share,
    }
}

/// The terms that follow from the job alone.
pub(super) fn terms_for(spec: &JobSpec, quota: &Quota) -> Terms {
    let terms = Terms {
        preemptible: spec.may_be_preempted(),
        card: quota.card_of(&spec.tenant),
        loose: spec.nodes > 1 && !spec.is_sync_gang(),
        needs: Needs::with_unawaited(Needs::of(spec), spec),
        gpu_share: spec.requirements.gpu_share,
        ..Terms::default()
    };
    quota.with_submitter(spec, terms)
}

impl Coordinator {
    /// Whether the cluster has recently refused this job.
    pub(super) fn refused_lately(&self, cx: &Context, job: &JobId, cluster: &PeerName) -> bool {
        let sent = self.requests(job).and_then(|requests| requests.get(cluster));
        let refused = sent.and_then(|l| l.refused.as_ref());
        refused.is_some_and(|(at, _)| cx.now.mono.since(*at) < REFUSED_FOR)
    }

    /// How many requests a job that has waited so long may have.
    fn requests_wanted(&self, cx: &Context, waited: Span) -> usize {
        let least = cx.cfg.claims_max;
        let share = REQUESTS_BUDGET / self.jobs.len().max(1);
        let doubled = u32::try_from(waited.0 / REQUESTS_DOUBLE_EVERY.0).unwrap_or(u32::MAX).min(6);
        (least << doubled).min(REQUESTS_MAX).min(share).max(least)
    }

    /// The best clusters for a job as they are known now, best first.
    pub(super) fn picks(&mut self, cx: &Context, job: JobId, record: &JobRecord, most: usize) -> Vec<Pick> {
        let now = cx.now.mono;
        let salt = job.ring_key() | 1;
        let seen =
            self.jobs.get(&job).and_then(|awake| awake.version_seen_at).filter(|(v, _)| *v == record.version);
        let waited = seen.map_or(Span::ZERO, |(_, at)| now.since(at));
        let told = self.reported_starts(&job);
        self.placer.update(cx.view);
        let ruled_out = self.ruled_out(cx, job, record);
        if ruled_out.is_empty() && record.epoch == Epoch(0) && record.files.checkpoints().next().is_none() {
            return self.placer.best(&record.spec, &Ask { now, most, salt, waited, told: &told });
        }
        let mut picks = self.placer.best(&record.spec, &Ask { now, most: 256, salt, waited, told: &told });
        picks.retain(|pick| !ruled_out.contains(&pick.cluster));
        self.prefer_staged(&job, record, &mut picks);
        picks.truncate(most);
        picks
    }

    /// Lists the time until the job would start at each cluster that queues it, as last reported.
    pub fn reported_starts(&self, job: &JobId) -> Vec<(PeerName, Span)> {
        let sent = self.requests(job).into_iter().flatten().filter(|(_, l)| l.refused.is_none());
        sent.filter_map(|(c, l)| Some((c.clone(), l.prospects.starts_in?))).collect()
    }

    /// The clusters to ask now: the best ones, and those where a queued request is worth keeping.
    pub(super) fn choose_clusters(
        &mut self,
        cx: &mut Context,
        job: JobId,
        record: &JobRecord,
    ) -> Vec<PeerName> {
        let waited = cx.now.mono.since(self.waits_since(&job, record, cx.now.mono));
        let want = self.requests_wanted(cx, waited);
        let asked = self.requests(&job).into_iter().flat_map(BTreeMap::keys);
        let out: Vec<PeerName> = asked.filter(|c| self.refused_lately(cx, &job, c)).cloned().collect();
        let picks = self.picks(cx, job, record, (want + out.len() + self.strikes.len()).min(256));
        let asked_last =
            |p: &&Pick| self.avoided_for(cx, &p.cluster).is_some() || failed_lately(cx, record, &p.cluster);
        let best = |a: &&Pick, b: &&Pick| a.score.total_cmp(&b.score);
        // A cluster that has refused the job or is avoided does not set the score to beat.
        let open = picks.iter().filter(|p| !out.contains(&p.cluster) && !asked_last(p)).min_by(best);
        let queued = self.requests(&job).into_iter().flatten().filter(|(cluster, sent)| {
            sent.was_queued && !out.contains(cluster) && cx.view.members.get(*cluster).is_some_and(is_open)
        });
        let mut queued: Vec<PeerName> = queued.map(|(cluster, _)| cluster.clone()).collect();
        let Some(first) = open.or_else(|| picks.iter().min_by(best)) else { return queued };
        // If the best choice is to wait, a worse cluster's offer would only be declined.
        let most = first.score + if first.fits_now { REQUEST_SLACK } else { TAKE_SLACK };
        let near = |p: &&Pick| p.soonest <= most && !out.contains(&p.cluster);
        let mut wanted: Vec<PeerName> = picks
            .iter()
            .filter(near)
            .filter(|p| !asked_last(p))
            .take(want)
            .map(|p| p.cluster.clone())
            .collect();
        if wanted.is_empty() {
            // All candidates have failed recently, but asking them is better than asking none.
            let rest = picks.iter().filter(|p| !out.contains(&p.cluster)).take(cx.cfg.claims_max);
            wanted = rest.map(|p| p.cluster.clone()).collect();
        }
        queued.retain(|cluster| !wanted.contains(cluster));
        wanted.append(&mut queued);
        // A queued request is kept, unless its cluster has become much worse and is fetching nothing for it.
        let standing = self.requests(&job).into_iter().flatten();
        for (cluster, sent) in standing.filter(|(_, l)| l.refused.is_none() && l.ahead.is_some()) {
            let worth = sent.is_queued()
                || picks.iter().any(|p| p.cluster == *cluster && (p.soonest <= most || sent.is_staging()));
            if worth && wanted.len() < REQUESTS_MAX && !wanted.contains(cluster) {
                wanted.push(cluster.clone());
            }
        }
        if first.fits_now && self.requests(&job).is_none_or(BTreeMap::is_empty) {
            // An offer is likely, so the Paxos prepare phase of the placement runs while the requests are under way.
            cx.propose(&record.birth, Task::Prepare, Purpose::Nothing);
        }
        wanted
    }

    /// Sends the requests that are due at the `wanted` clusters, and withdraws those at other clusters and at silent
    /// ones.
    pub(super) fn send_requests(
        &mut self,
        cx: &mut Context,
        quota: &Quota,
        job: JobId,
        record: &JobRecord,
        epoch: Epoch,
        wanted: &[PeerName],
    ) {
        let now = cx.now.mono;
        let every_max = cx.cfg.pace.claim_every_max;
        let sizes = if wanted.len() > 1 { sizes(cx, &record.spec, wanted) } else { BTreeMap::new() };
        let fetches = Needs::of(&record.spec).is_some_and(|needs| !needs.datasets.is_empty());
        let picks = if fetches { self.picks(cx, job, record, 256) } else { Vec::new() };
        // Room for the next attempt of a running job may be given back, so nothing is rented or preempted for it.
        let is_ahead = queuing::is_ahead(record);
        self.choose_renter(cx, job, record, if is_ahead { &[] } else { wanted });
        let line = self.line(&job, cx.now.wall);
        let dormant = line.map_or(0, |line| line.dormant as usize);
        let tail = line.is_some_and(|line| self.lines.tail(line.id) == Some(job));
        let Some(awake) = self.jobs.get_mut(&job) else { return };
        let unwanted = awake.requests.iter().filter(|(c, l)| !wanted.contains(c) && l.refused.is_none());
        let dropped: Vec<PeerName> = unwanted.map(|(cluster, _)| cluster.clone()).collect();
        awake.requests.retain(|c, _| !dropped.contains(c));
        awake.offers.retain(|c, _| wanted.contains(c));
        if std::mem::replace(&mut awake.asks_ahead, is_ahead) != is_ahead {
            for sent in awake.requests.values_mut() {
                sent.every = Span::ZERO;
            }
        }
        if is_ahead {
            awake.token = None;
        } else {
            primary_request::give_token(awake, now);
        }
        let primary = if is_ahead {
            None
        } else if fetches {
            primary_request::choose_by_score(awake, wanted, &picks)
        } else {
            primary_request::choose(awake, wanted, &sizes, cx.now.wall)
        };
        let token = awake.token.as_ref().map(|(cluster, _)| cluster.clone());
        let renter = awake.renter.clone();
        let mut due = Vec::new();
        let mut silent = Vec::new();
        for cluster in wanted {
            let sent = awake.requests.get(cluster);
            let news = |l: &SentRequest| tail && l.tries == 0 && l.dormant != dormant;
            if sent.is_some_and(|l| l.refused.is_none() && now.since(l.sent_at) < l.every && !news(l)) {
                continue;
            }
            let tries = sent.filter(|l| l.refused.is_none()).map_or(0, |l| l.tries);
            if tries >= TRIES_MAX {
                silent.push(cluster.clone());
                continue;
            }
            let ahead = sent.and_then(|l| l.ahead);
            let answered = sent.filter(|l| l.ahead.is_some() && l.refused.is_none());
            let every =
                answered.map_or(REQUEST_EVERY, |l| l.every.scale(2, 1).min(every_max).max(REQUEST_EVERY));
            let prospects = sent.map(|l| l.prospects.clone()).unwrap_or_default();
            let since = sent.map_or(cx.now.wall, |l| l.since);
            let sent = SentRequest {
                epoch,
                since,
                sent_at: now,
                every,
                ahead,
                refused: None,
                tries: tries + 1,
                lean: primary.as_ref() != Some(cluster),
                dormant,
                prospects,
                allocation: answered.and_then(|l| l.allocation.clone()),
                was_queued: sent.is_some_and(|l| l.was_queued),
                rental: answered.and_then(|l| l.rental.clone()),
            };
            awake.requests.insert(cluster.clone(), sent);
            due.push(cluster.clone());
        }
        for cluster in &silent {
            if let Some(sent) = awake.requests.get_mut(cluster) {
                sent.refused = Some((now, format!("no answer to {TRIES_MAX} placement requests")));
            }
        }
        for cluster in silent {
            self.strike(cx, &cluster, false);
            cx.send(cluster, Message::Withdraw { job, epoch }, false);
        }
        for cluster in dropped {
            cx.send(cluster, Message::Withdraw { job, epoch }, false);
        }
        let spec = &record.spec;
        for cluster in due {
            let mut claim = request_for(record, epoch);
            if let Some(models) = queuing::better_models(record, cx.view, &cluster) {
                claim.resources.gpu = models.to_vec();
            }
            if !spec.datasets().is_empty() && !cx.view.members.get(&cluster).is_some_and(|m| m.serves_data())
            {
                // The cluster would offer capacity without fetching the datasets.
                continue;
            }
            let speaks = cx.members().has(&cluster, Feature::Terms);
            if !speaks && (quota.card_of(&spec.tenant).is_some() || claim.gpu_share.is_some()) {
                // The cluster could not be told of the tenant's limits, or of the GPU fraction.
                continue;
            }
            let mut terms = renter::with_preferences(cx, &cluster, spec, terms_for(spec, quota));
            if renter.as_ref() == Some(&cluster) {
                terms.needs.get_or_insert_default().may_rent = true;
            }
            if is_ahead {
                terms.needs.get_or_insert_default().is_ahead = true;
            }
            let message = if speaks {
                Message::ClaimWith {
                    claim: Box::new(claim),
                    terms: Terms {
                        token: token.as_ref() == Some(&cluster),
                        // Clock skew distorts this, but it only orders a tenant's own jobs.
                        waited: Span::millis(cx.now.wall.0.saturating_sub(record.submitted_at.0)),
                        lean: primary.as_ref() != Some(&cluster),
                        line: if cx.view.supports(&cluster, Feature::DormantJobs).is_yes() {
                            line
                        } else {
                            None
                        },
                        ..terms
                    },
                }
            } else {
                Message::Claim(Box::new(claim))
            };
            cx.send(cluster, message, false);
        }
    }

    /// When a request must next be repeated or an offer decided.
    pub(super) fn requests_due(&self, cx: &Context, job: &JobId) -> Instant {
        let now = cx.now.mono;
        let Some(awake) = self.jobs.get(job) else { return now + REQUEST_EVERY };
        let standing = awake.requests.values();
        let every = standing.map(|l| if l.refused.is_some() { REQUEST_EVERY } else { l.every }).min();
        let every = every.unwrap_or(REQUEST_EVERY);
        let is_batched = self.jobs.len() > BATCHED_ABOVE && every > REQUEST_EVERY;
        let grid = if is_batched { every.scale(1, 8).0 } else { 1 };
        let due = Instant((now + every).0.div_ceil(grid).saturating_mul(grid));
        let offers = awake.offers.values().map(|o| o.since + PATIENCE_FOR_BETTER).min();
        offers.map_or(due, |at| due.min(at.max(now + Span::millis(5))))
    }

    /// Notes a cluster's queue position or refusal, and looks at the job again if that may change a decision.
    pub fn on_request_state(&mut self, cx: &mut Context, from: &PeerName, state: RequestState) {
        if self.gangs.requests(&state.job) {
            return self.group_waits(cx, from, state);
        }
        let RequestState { job, epoch, ahead, refused, mut prospects } = state;
        let now = cx.now.mono;
        let Some(awake) = self.jobs.get_mut(&job) else { return };
        let Some(sent) = awake.requests.get_mut(from).filter(|l| l.epoch == epoch) else { return };
        // The request has moved up to where nodes could be held for it.
        let first = sent.lean && ahead == 0 && sent.ahead.is_some_and(|before| before > 0);
        let first = first || prospects.drain_cost.is_some();
        sent.ahead = Some(ahead);
        sent.tries = 0;
        // The job could preempt there. One cluster is given leave to preempt once all clusters have answered.
        let victims = prospects.victims.is_some_and(|n| n > 0);
        let before = (sent.was_queued, sent.has_failed(), sent.starts_promptly());
        let rental = prospects.staging.pop_if(|part| is_rental(part)).map(Box::new);
        let has_rental_news = std::mem::replace(&mut sent.rental, rental) != sent.rental;
        sent.allocation = prospects.staging.pop_if(|part| part.kind == PartKind::Room);
        sent.was_queued |= sent.has_failed() || sent.is_queued();
        let asks =
            sent.wants_permit() || before != (sent.was_queued, sent.has_failed(), sent.starts_promptly());
        if Cause::of_wait(&prospects.waits) == Some(Cause::Cap) {
            // The cluster's report may show free GPUs, but one of the tenant's jobs there has to end first.
            prospects.starts_in = Some(RUN_ASSUMED);
        }
        let queued = prospects.staging.is_empty();
        sent.prospects = prospects;
        let waits = !awake.offers.is_empty() || victims || first || asks || has_rental_news;
        match refused {
            Some(why) => {
                sent.refused = Some((now, why.clone()));
                awake.offers.remove(from);
                self.strike_for_refusal(cx, from, &why);
                self.drive_soon(cx, job);
            }
            None => {
                // Queueing the job clears a cluster's strikes (its count of refusals and losses). A cluster that is
                // still fetching may yet refuse.
                if queued {
                    self.strikes.remove(from);
                }
                if waits {
                    self.drive_soon(cx, job);
                }
            }
        }
    }
}

/// Whether a recent attempt of the job failed to start, met a full disk or was lost at this cluster.
fn failed_lately(cx: &Context, record: &JobRecord, cluster: &PeerName) -> bool {
    // The back-off must not use up the time in which other clusters are preferred.
    let now = cx.now.wall.0;
    let lately = FAILED_FOR_MS.saturating_add(record.hold.as_millis());
    record.attempts.iter().rev().take(3).any(|a| {
        let bad = matches!(a.outcome, Some(Outcome::NotStarted(_) | Outcome::Refused(_) | Outcome::Lost))
            || a.outcome.as_ref().and_then(Outcome::stop_cause) == Some(StopCause::DiskFull);
        bad && a.cluster == *cluster && a.ended_at.is_some_and(|at| now.abs_diff(at.0) < lately)
    })
}

/// The total number of suitable GPUs at each of these clusters.
fn sizes(cx: &Context, spec: &JobSpec, clusters: &[PeerName]) -> BTreeMap<PeerName, u64> {
    let wanted = &spec.resources.gpu;
    let does = |model: &str| wanted.is_empty() || wanted.iter().any(|w| gpu::matches(w, model));
    let of = |cluster: &PeerName| {
        let queue = cx.view.members.get(cluster)?.report.as_ref()?.queue.as_ref()?;
        let gpus = queue.gpus_total.iter().filter(|(model, _)| does(model));
        Some((cluster.clone(), gpus.map(|(_, n)| u64::from(*n)).sum()))
    };
    clusters.iter().filter_map(of).collect()
}
