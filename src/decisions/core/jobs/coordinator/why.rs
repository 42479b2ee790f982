//! Explains to users where a job could run, why it waits, and what this peer has no room for.

use starling_model::cause::{Cause, remarks};
use starling_model::files::staging::{Part, PartState, Staging};
use starling_model::monitoring::files_alert::NoRoom;
use starling_model::record::{leases::pause, origin};
use starling_model::report::unusable::Unusable;
use starling_model::spec::after::After;
use starling_model::spec::group_program;
use starling_model::{JobSpec, Outcome};
use starling_protocol::api::{Candidate, WhyReport};
use starling_protocol::message::Prospects;
use starling_scheduler::books::model_does;
use starling_scheduler::placement::groups::GroupPlan;
use starling_scheduler::placement::{self, Reason};

use super::*;
use crate::files::crowding::CrowdedDisks;
use crate::members::Members;
use crate::register::acceptor::Acceptor;

/// The most records that one diagnosis reads in search of outputs that could not be stored.
const UNSETTLED_MAX: usize = 256;

impl Coordinator {
    /// Explains where a job would run if it were submitted, with a plan for its groups.
    pub fn why_spec(&mut self, cx: &Context, quota: &Quota, spec: &JobSpec) -> WhyReport {
        self.placer.update(cx.view);
        let mut clusters = placement::explained(&mut self.placer, &ranking_spec(spec), cx.now.mono, &[]);
        note_buffers(cx, spec, &mut clusters);
        drop_unfounded_estimates(&mut clusters, &[]);
        let groups = (!spec.groups.list.is_empty()).then(|| self.placer.plan_groups(spec));
        let deferred = self.deferral_preview(cx, quota, spec);
        let summary =
            groups.as_ref().map(GroupPlan::summary).or(deferred).unwrap_or_else(|| summarize(&clusters));
        let policy = self.placer.weights_of(spec);
        WhyReport {
            summary,
            state: None,
            owner: None,
            policy,
            groups,
            refused: None,
            clusters,
            staging: None,
        }
    }

    pub fn why(&mut self, cx: &Context, quota: &Quota, record: &JobRecord) -> WhyReport {
        self.placer.update(cx.view);
        let told = self.reported_starts(&record.id());
        let mut clusters =
            placement::explained(&mut self.placer, &ranking_spec(&record.spec), cx.now.mono, &told);
        self.note_staged(record, &mut clusters);
        self.note_answers(cx, record, &mut clusters);
        let ruled_out = self.ruled_out(cx, record.id(), record);
        let rows: Vec<Candidate> = clusters.extract_if(.., |row| ruled_out.contains(&row.cluster)).collect();
        for mut row in rows {
            row.fits_ever = false;
            row.fits_now = false;
            row.estimate = None;
            row.score = None;
            clusters.push(row);
        }
        if record.epoch.0 == 0 {
            note_buffers(cx, &record.spec, &mut clusters);
        }
        let over_quota = apply_exhausted_quota(quota, &record.spec.tenant, &mut clusters);
        drop_unfounded_estimates(&mut clusters, &told);
        let awaited = if record.state == JobState::Pending {
            record.waits_for().find_map(|(_, after)| self.arrays.awaited_result(after.birth.id()))
        } else {
            None
        };
        let reason =
            if awaited.is_some() && record.held.is_none() { "waits for a result" } else { &record.reason };
        let obstacle = awaited.or_else(|| obstacle(cx, quota, record));
        if obstacle.is_some() {
            for row in &mut clusters {
                row.fits_now = false;
                row.estimate = None;
            }
        }
        let coordinator = cx.members().coordinator_of(record);
        let coming = self.prefetching(&record.id());
        let at = |(cluster, part): &(&PeerName, &Part)| Part {
            name: format!("{} for {cluster}", part.name),
            ..(*part).clone()
        };
        let requests = self.requests(&self.representative(&record.id())).into_iter().flatten();
        let rentals = requests.filter_map(|(cluster, sent)| Some((cluster, sent.rental.as_deref()?)));
        let booting: Vec<_> = rentals.filter(|(_, part)| part.state == PartState::Comes).collect();
        let staging =
            Some(Staging { parts: coming.iter().chain(&booting).map(at).collect(), at: cx.now.wall });
        let staging =
            staging.filter(|staging| record.state == JobState::Pending && !staging.parts.is_empty());
        let fetching =
            coming.first().map(|(at, part)| format!("it waits until {at} has fetched {}", part.name));
        let summary = match (&record.placement, record.state) {
            (_, state) if state.is_final() => format!("{}: {}", state.as_str(), record.reason),
            _ if pause::is_paused(record) => {
                self.why_paused(cx, record)
                    + &over_quota.map(|why| format!("; to restart, {why}")).unwrap_or_default()
            }
            (Some(placement), JobState::Placed) => {
                let earlier = record.attempts.iter().rev().nth(1).and_then(|a| match &a.outcome {
                    Some(Outcome::NotStarted(why)) => {
                        Some(format!("; it failed to start at {}: {why}", a.cluster))
                    }
                    _ => None,
                });
                format!(
                    "placed at {}, which has not started it yet{}",
                    placement.cluster,
                    earlier.unwrap_or_default()
                )
            }
            (None, JobState::Running | JobState::Placed) => record.reason.clone(),
            (None, _) if record.group_of.is_some() => record.reason.clone(),
            (Some(placement), _) => format!("runs at {} as attempt {}", placement.cluster, record.epoch),
            (None, _) => {
                let deferred = self.deferral_text(record);
                let for_capacity = deferred.is_none() && obstacle.is_none();
                let why = match obstacle.or(deferred) {
                    Some(why) => why,
                    None if record.groups.is_some() => self.gathering(record),
                    None => over_quota
                        .or(fetching)
                        .or_else(|| moving(record, &clusters))
                        .unwrap_or_else(|| summarize(&clusters)),
                };
                let behind = if for_capacity { self.behind(&record.id()) } else { None };
                let why = match behind {
                    Some(behind) => {
                        let is_shared =
                            self.lines.of(&record.id()).is_some_and(|line| self.families.is_shared(line));
                        let alike = if is_shared { "similar" } else { "equal" };
                        format!("{why}; it is behind at least {} {alike} jobs", behind.awake + behind.rank)
                    }
                    None => why,
                };
                let tie = origin::explain_tie(record).map(|tie| tie + "; ");
                format!("pending ({reason}): {}{why}", tie.unwrap_or_default())
            }
        };
        let summary = summary + &self.why_next(cx, record, &clusters);
        let policy = self.placer.weights_of(&record.spec);
        let waits = record.groups.is_some() && record.state == JobState::Pending;
        let groups = waits.then(|| self.placer.plan_groups(&record.spec));
        let mut report = WhyReport {
            summary,
            state: Some(record.state),
            owner: coordinator,
            policy,
            groups,
            refused: None,
            clusters,
            staging,
        };
        report.set_causes(&self.causes(cx, quota, record, &report.clusters));
        report
    }

    /// Lists the data that clusters are fetching for a waiting job.
    fn prefetching(&self, job: &JobId) -> Vec<(&PeerName, &Part)> {
        let requests = self.requests(&self.representative(job)).into_iter().flatten();
        let requests = requests.filter(|(_, sent)| sent.is_staging());
        let parts = requests.flat_map(|(at, sent)| sent.prospects.staging.iter().map(move |part| (at, part)));
        parts.chain(self.gangs.staging(job)).collect()
    }

    /// Adds to the rows of `why` what the clusters said to this coordinator's requests.
    fn note_answers(&self, cx: &Context, record: &JobRecord, clusters: &mut [Candidate]) {
        let none = BTreeMap::new();
        let behind = self.behind(&record.id());
        let representative = self.representative(&record.id());
        let requests = self.requests(&representative).unwrap_or(&none);
        for row in clusters {
            let is_new = row.fits_ever && record.state == JobState::Pending && record.epoch.0 == 0;
            if is_new && let Some(why) = cx.crowding.refusal_at(cx.view, &row.cluster, &record.spec.tenant) {
                row.fits_now = false;
                row.estimate = None;
                row.reasons.insert(0, Reason::Refused { why });
                continue;
            }
            if let Some((_, why)) = record.failed_starts().find(|(at, _)| **at == row.cluster) {
                row.fits_now = false;
                row.reasons.insert(0, Reason::Refused { why: why.into() });
            }
            // A cluster's report does not show why it refused the last attempt, such as a lack of inodes.
            if let Some(last) = record.attempts.last()
                && let Some(Outcome::Refused(why)) = &last.outcome
                && last.cluster == row.cluster
                && row.fits_now
                && !requests.contains_key(&row.cluster)
            {
                row.fits_now = false;
                row.reasons.insert(0, Reason::Refused { why: why.clone() });
            }
            if let Some((strikes, left)) = self.avoided_for(cx, &row.cluster)
                && row.fits_ever
            {
                row.reasons.push(Reason::RestsAfter { strikes, left });
            }
            let sent = requests.get(&row.cluster);
            if sent.is_none_or(|sent| sent.refused.is_none()) {
                row.reasons.extend(unavailable_gpus(cx, record, row).map(|text| Reason::Reserved { text }));
            }
            let Some(sent) = sent else { continue };
            if let Some((_, why)) = &sent.refused {
                row.fits_now = false;
                // A closed or draining cluster gives the reason in its report.
                if ![Reason::Closed { why: why.clone() }, Reason::Drains]
                    .iter()
                    .any(|r| row.reasons.contains(r))
                {
                    row.reasons.insert(0, Reason::Refused { why: why.clone() });
                }
                continue;
            }
            let Prospects { waits, reserved, staging, yields, .. } = &sent.prospects;
            let has_offered =
                self.jobs.get(&representative).is_some_and(|job| job.offers.contains_key(&row.cluster));
            // The cluster's answer overrides its report, which does not say what capacity is reserved for whom.
            let is_queued = sent.ahead.is_some() && !has_offered;
            let mut binding: Vec<Reason> = Vec::new();
            binding.extend((!waits.is_empty()).then(|| Reason::Quota { text: waits.clone(), passing: true }));
            if !reserved.is_empty() {
                row.reasons.retain(|r| !matches!(r, Reason::Reserved { .. }));
                binding.push(Reason::Reserved { text: reserved.clone() });
            }
            binding.extend(staging.iter().map(|part| Reason::Staging { text: part.words(cx.now.wall) }));
            if behind.is_none() {
                binding.extend(sent.allocation_text().map(|text| Reason::Staging { text }));
            }
            if let Some(part) = sent.rental.as_ref().filter(|part| !part.note.is_empty()) {
                row.reasons.retain(|reason| reason.cause() != starling_model::cause::Cause::OnDemand);
                binding.push(Reason::Staging { text: part.note.clone() });
            }
            if sent.is_queued() || sent.rental.is_some() {
                // There is no estimate for a wait in a site's own queue, or for a rented machine to boot.
                row.fits_now = false;
                row.estimate = None;
            }
            if binding.is_empty() && row.fits_now && is_queued && sent.ahead != Some(0) {
                binding.push(Reason::Reserved { text: Cause::Queued.words().into() });
            }
            row.fits_now &= binding.is_empty() && !is_queued && behind.is_none();
            row.reasons.splice(..0, binding);
            if (sent.is_queued() || sent.has_failed()) && behind.is_none() {
                continue;
            }
            row.claim = behind.map_or(sent.ahead, |behind| sent.place_of(&behind));
            row.reasons.push(Reason::ClaimStands { ahead: row.claim });
            row.reasons.extend((*yields && behind.is_none()).then_some(Reason::OlderFirst));
        }
    }
}

/// Describes what this peer lacks room for: tenants at their limit of disk space or jobs, and unstored outputs.
pub(crate) fn no_room(
    members: Members,
    acceptor: &Acceptor,
    crowding: &CrowdedDisks,
) -> BTreeMap<NoRoom, String> {
    let me = &members.cfg.name;
    let limit = members.cfg.jobs_max;
    let mut found = BTreeMap::new();
    let over: Vec<_> = crowding
        .tenants()
        .into_iter()
        .filter(|tenant| crowding.refusal_at(members.view, me, tenant).is_some())
        .collect();
    if !over.is_empty() {
        let text = format!(
            "{me} starts no new jobs of tenants that have their whole share of the disk space: {}",
            over.join(", ")
        );
        found.insert(NoRoom::DiskShare, text);
    }
    let over: Vec<_> = acceptor.tenants().filter(|tenant| acceptor.share_of(tenant, limit).1 == 0).collect();
    if !over.is_empty() {
        let text = format!(
            "{me} refuses new jobs of tenants that have their whole share of limits.jobs ({limit}): {}",
            over.join(", ")
        );
        found.insert(NoRoom::JobShare, text);
    }
    let unsettled =
        acceptor.index().copying_outputs.iter().take(UNSETTLED_MAX).filter_map(|job| acceptor.job(job));
    let mut left =
        unsettled.filter(|record| members.coordinator_of(record).as_ref() == Some(me)).filter_map(|record| {
            Some((record.id(), &record.attempts_left_behind().last()?.cluster, record.result_problem()?))
        });
    if let Some((job, cluster, why)) = left.next() {
        let others = if left.next().is_some() { " (and others)" } else { "" };
        found.insert(
            NoRoom::Outputs,
            format!("{cluster} could not store the outputs of job {}{others}: {why}", job.short()),
        );
    }
    found
}

/// Names the GPUs that the job lacks at a cluster although no job holds them.
fn unavailable_gpus(cx: &Context, record: &JobRecord, row: &Candidate) -> Option<String> {
    row.reasons.iter().find(|r| {
        matches!(r, Reason::GpusBusy { .. } | Reason::GpusApart { .. } | Reason::ShareBusy { .. })
    })?;
    let report = cx.view.members.get(&row.cluster)?.report.as_ref()?;
    let queue = report.queue.as_ref()?;
    let out = &report.capacity.as_ref()?.nodes_out;
    let suitable = queue.gpus_total.keys().filter(|model| model_does(Some(model), &record.spec.resources));
    let count: u64 = suitable.map(|model| u64::from(Unusable::Unavailable.count(queue, model))).sum();
    let more = if out.nodes.len() > 1 { ", and others" } else { "" };
    let first =
        out.nodes.first().map_or_else(String::new, |first| format!(" ({}: {}{more})", first.name, first.why));
    let verb = if count == 1 { "is" } else { "are" };
    (count > 0).then(|| {
        format!(
            "{count} of its GPUs {verb} unavailable{first}; see `starling doctor` and `starling node list`"
        )
    })
}

/// Explains the wait of a job that is being moved, which depends only on its target cluster.
fn moving(record: &JobRecord, clusters: &[Candidate]) -> Option<String> {
    let to = &record.moving.as_ref()?.to;
    let row = clusters.iter().find(|row| row.cluster == *to)?;
    Some(format!("it is being moved to {to}: {}", row.words()))
}

/// Returns what keeps a waiting job from starting at any cluster, regardless of free capacity.
fn obstacle(cx: &Context, quota: &Quota, record: &JobRecord) -> Option<String> {
    if record.state != JobState::Pending {
        return None;
    }
    let release = |_| format!("it waits for `starling job release {}`", record.id().short());
    let dependency =
        |(_, after): (u32, &After)| format!("it waits for job {} to end", after.birth.id().short());
    let start_time =
        |at| format!("it waits until its start time, {}", starling_model::timestamp::to_rfc3339(at));
    quota
        .never_fits(&record.spec)
        .or_else(|| lacks_code(cx, record))
        .or_else(|| files::checkpoints::waits(cx.view, cx.acceptor, record))
        .or_else(|| record.held.as_ref().map(release))
        .or_else(|| record.waits_for().next().map(dependency))
        .or_else(|| record.starts_later(cx.now.wall).map(start_time))
}

/// Rules out the clusters whose buffer of idle GPUs leaves too few for a job's first attempt, even when empty.
fn note_buffers(cx: &Context, spec: &JobSpec, clusters: &mut [Candidate]) {
    let wanted = ranking_spec(spec).gpus_total();
    for row in clusters.iter_mut().filter(|row| row.fits_ever && wanted > 0) {
        let queue = cx.view.members.get(&row.cluster).and_then(|m| m.report.as_ref()?.queue.as_ref());
        let Some(queue) = queue.filter(|queue| spec.priority < queue.buffer_priority) else { continue };
        let all = queue.gpus_total.values().map(|n| u64::from(*n)).sum::<u64>();
        let kept = queue.gpus_buffer;
        if kept > 0 && wanted > all.saturating_sub(kept.into()) {
            let text = format!(
                "its buffer keeps {kept} of its {all} GPUs free, and the job's {wanted} never fit in the rest; \
                 use priority {} or higher, or lower its schedule.buffer_ratio",
                queue.buffer_priority
            );
            row.fits_ever = false;
            row.fits_now = false;
            row.score = None;
            row.estimate = None;
            row.terms.clear();
            row.reasons = vec![Reason::Quota { text, passing: false }];
        }
    }
    clusters.sort_by_key(|row| !row.fits_ever);
}

/// Finds a cluster's statement that the tenant's mesh-wide quota is exhausted.
pub(super) fn exhausted_quota<'a>(tenant: &str, clusters: &'a [Candidate]) -> Option<&'a str> {
    clusters.iter().flat_map(|row| &row.reasons).find_map(|reason| match reason {
        Reason::Quota { text, .. } if remarks::is_about_tenant(text, tenant) => Some(text.as_str()),
        _ => None,
    })
}

/// Applies a quota that one cluster has found exhausted to the other clusters' rows, and returns the explanation.
fn apply_exhausted_quota(quota: &Quota, tenant: &str, clusters: &mut [Candidate]) -> Option<String> {
    let text = exhausted_quota(tenant, clusters)?.to_owned();
    let keep = &quota.limited(tenant)?.limits.keep;
    // A cluster that keeps a share for the tenant may have enough of it idle.
    for row in clusters.iter_mut().filter(|row| row.fits_ever && !keep.contains_key(&row.cluster)) {
        if !row.reasons.iter().any(|reason| matches!(reason, Reason::Quota { .. })) {
            row.fits_now = false;
            row.reasons.insert(0, Reason::Quota { text: text.clone(), passing: true });
        }
    }
    Some(format!("it waits for the quota of {text}"))
}

/// Removes the start estimate wherever something other than capacity is in the way, since it models only capacity.
fn drop_unfounded_estimates(clusters: &mut [Candidate], told: &[(PeerName, Span)]) {
    for row in clusters {
        let is_told = told.iter().any(|(cluster, wait)| *cluster == row.cluster && *wait > Span::ZERO);
        let is_open_ended = |reason: &Reason| match reason {
            Reason::Quota { .. }
            | Reason::Refused { .. }
            | Reason::Closed { .. }
            | Reason::Drains
            | Reason::Lost => true,
            Reason::Reserved { .. } => !is_told,
            _ => false,
        };
        if row.reasons.iter().any(is_open_ended) {
            row.estimate = None;
        }
    }
}

/// The spec by which clusters are ranked. For a job with groups, that is its largest group.
fn ranking_spec(spec: &JobSpec) -> std::borrow::Cow<'_, JobSpec> {
    let list = &spec.groups.list;
    match list
        .iter()
        .find(|group| group.nodes == spec.nodes && group.resources == spec.resources)
        .or(list.first())
    {
        None => std::borrow::Cow::Borrowed(spec),
        Some(group) => std::borrow::Cow::Owned(group_program::spec_of(spec, group)),
    }
}

fn summarize(clusters: &[Candidate]) -> String {
    let now = clusters.iter().filter(|c| c.fits_now).count();
    let ever = clusters.iter().filter(|c| c.fits_ever).count();
    match (clusters.first(), now, ever) {
        (None, ..) => "no cluster is known yet".into(),
        (Some(first), 0, 0) => {
            format!("fits nowhere; nearest is {}: {}", first.cluster, first.words())
        }
        (Some(first), 0, 1) => {
            format!("one cluster could run it, {}, but not now: {}", first.cluster, first.words())
        }
        (Some(first), 0, n) => format!(
            "{n} clusters could run it, none now; first in line is {}: {}",
            first.cluster,
            first.words()
        ),
        (Some(first), 1, _) if first.fits_now => format!("one cluster could start it now: {}", first.cluster),
        (Some(first), n, _) if first.fits_now => {
            format!("{n} clusters could start it now, best is {}", first.cluster)
        }
        (Some(first), n, _) => {
            let wait = first.estimate.as_ref().map(|e| format!(", in about {}", e.start)).unwrap_or_default();
            let others = if n == 1 {
                "one cluster could start it now and is".to_owned()
            } else {
                format!("{n} clusters could start it now and are")
            };
            format!("best is {}{wait}: {}; {others} worse by its policy", first.cluster, first.words())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The summary uses the singular and the plural correctly.
    #[test]
    fn a_summary_counts_as_people_do() {
        let row = |name: &str, fits_ever, fits_now| Candidate {
            cluster: PeerName::new(name).expect("a name"),
            fits_ever,
            fits_now,
            reasons: Vec::new(),
            score: None,
            terms: Default::default(),
            estimate: None,
            claim: None,
            report_age: None,
        };
        let now = ("a", true, true);
        let later = ("b", true, false);
        let never = ("c", false, false);
        for (rows, many) in [
            (vec![now, never], None),
            (vec![later, never], None),
            (vec![later, now], None),
            (vec![now, ("d", true, true)], Some("2 clusters could start it now, best is a")),
            (vec![later, ("d", true, false)], Some("2 clusters could run it, none now")),
            (vec![later, now, ("d", true, true)], Some("2 clusters could start it now and are worse")),
        ] {
            let text = summarize(&rows.into_iter().map(|(n, e, f)| row(n, e, f)).collect::<Vec<_>>());
            match many {
                None => assert!(text.contains("one cluster could") && !text.contains("clusters"), "{text}"),
                Some(many) => assert!(text.contains(many), "{text}"),
            }
        }
    }
}
