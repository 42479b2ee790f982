//! Explains to users where a job could run, and why it waits.

use starling_model::staging::{Part, Staging};
use starling_model::{JobSpec, Outcome};
use starling_protocol::api::{Candidate, WhyReport};
use starling_scheduler::placement::groups::GroupPlan;
use starling_scheduler::placement::{self, Reason};

use super::*;

impl Coordinator {
    /// Explains where a job would run if it were submitted, with a plan for its groups.
    pub fn why_spec(&mut self, cx: &Context, quota: &Quota, spec: &JobSpec) -> WhyReport {
        self.placer.update(cx.view);
        let clusters = placement::explained(&mut self.placer, &of_one(spec), cx.now.mono, &[]);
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
        let told = self.told(&record.id());
        let mut clusters = placement::explained(&mut self.placer, &of_one(&record.spec), cx.now.mono, &told);
        self.note_answers(cx, record, &mut clusters);
        let coordinator = cx.members().coordinator_of(record);
        let coming = self.prefetching(&record.id());
        let at = |(cluster, part): &(&PeerName, &Part)| Part {
            name: format!("{} for {cluster}", part.name),
            ..(*part).clone()
        };
        let staging = Some(Staging { parts: coming.iter().map(at).collect(), at: cx.now.wall });
        let staging =
            staging.filter(|staging| record.state == JobState::Pending && !staging.parts.is_empty());
        let fetching =
            coming.first().map(|(at, part)| format!("it waits until {at} has fetched {}", part.name));
        let summary = match (&record.placement, record.state) {
            (_, state) if state.is_final() => format!("{}: {}", state.as_str(), record.reason),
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
            (Some(placement), _) => format!("runs at {} as epoch {}", placement.cluster, record.epoch),
            (None, _) => {
                let deferred = self.deferral_text(record);
                let for_capacity =
                    deferred.is_none() && record.held.is_none() && record.waits_for().next().is_none();
                let why = match quota
                    .never_fits(&record.spec)
                    .or_else(|| files::waits(cx.view, record))
                    .or_else(|| files::checkpoints::waits(cx.view, cx.acceptor, record))
                    .or(deferred)
                {
                    Some(never) => never,
                    None if record.held.is_some() => {
                        format!("it waits for `starling job {} release`", record.id().short())
                    }
                    None if record.groups.is_some() => self.gathering(record),
                    None => fetching.unwrap_or_else(|| summarize(&clusters)),
                };
                let why = match self.lines.behind(&record.id()).filter(|_| for_capacity) {
                    Some(behind) => {
                        format!("{why}; it is behind at least {} equal jobs", behind.awake + behind.rank)
                    }
                    None => why,
                };
                format!("pending ({}): {why}", record.reason)
            }
        };
        let policy = self.placer.weights_of(&record.spec);
        let waits = record.groups.is_some() && record.state == JobState::Pending;
        let groups = waits.then(|| self.placer.plan_groups(&record.spec));
        WhyReport {
            summary,
            state: Some(record.state),
            owner: coordinator,
            policy,
            groups,
            refused: None,
            clusters,
            staging,
        }
    }

    /// What clusters are bringing for a job that queues.
    fn prefetching(&self, job: &JobId) -> Vec<(&PeerName, &Part)> {
        let requests = self.requests(&self.spokesman(job)).into_iter().flatten();
        let requests = requests.filter(|(_, sent)| sent.is_staging());
        let parts = requests.flat_map(|(at, sent)| sent.prospects.staging.iter().map(move |part| (at, part)));
        parts.chain(self.gangs.staging(job)).collect()
    }

    /// Adds to the rows of `why` what the clusters said to this coordinator's requests.
    fn note_answers(&self, cx: &Context, record: &JobRecord, clusters: &mut [Candidate]) {
        let none = BTreeMap::new();
        let behind = self.lines.behind(&record.id());
        let requests = self.requests(&self.spokesman(&record.id())).unwrap_or(&none);
        for row in clusters {
            if let Some((strikes, left)) = self.resting(cx, &row.cluster).filter(|_| row.fits_ever) {
                row.reasons.push(Reason::RestsAfter { strikes, left });
            }
            let Some(sent) = requests.get(&row.cluster) else { continue };
            match &sent.refused {
                Some((_, why)) => row.reasons.push(Reason::Refused { why: why.clone() }),
                None => {
                    row.claim = behind.map_or(sent.ahead, |behind| sent.place_of(&behind));
                    let staging = sent.prospects.staging.iter().map(|part| part.words(cx.now.wall));
                    row.reasons.extend(staging.map(|text| Reason::Staging { text }));
                    row.fits_now &= sent.prospects.staging.is_empty() && behind.is_none();
                    row.reasons.push(Reason::ClaimStands { ahead: row.claim });
                    let waits = Some(&sent.prospects.waits).filter(|waits| !waits.is_empty());
                    // The quota may forbid the job even where there is room.
                    row.fits_now &= waits.is_none();
                    row.reasons.extend(waits.map(|why| Reason::Quota { text: why.clone(), passing: true }));
                    row.reasons
                        .extend((sent.prospects.yields && behind.is_none()).then_some(Reason::OlderFirst));
                    let reserved = &sent.prospects.reserved;
                    if !reserved.is_empty() {
                        row.fits_now = false;
                        row.reasons.retain(|r| !matches!(r, Reason::Reserved { .. }));
                        row.reasons.push(Reason::Reserved { text: reserved.clone() });
                    }
                }
            }
        }
    }
}

/// The spec by which clusters are ranked. For a job with groups, that is its largest group.
fn of_one(spec: &JobSpec) -> std::borrow::Cow<'_, JobSpec> {
    match spec.groups.list.is_empty() {
        true => std::borrow::Cow::Borrowed(spec),
        false => std::borrow::Cow::Owned(JobSpec { groups: Default::default(), ..spec.clone() }),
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
            let wait = first.estimate.as_ref().map_or(Span::ZERO, |e| e.start);
            let others = if n == 1 {
                "one cluster could start it now and is".to_owned()
            } else {
                format!("{n} clusters could start it now and are")
            };
            format!("best is {}, in about {wait}; {others} worse by its policy", first.cluster)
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
        let (now, later, never) = (("a", true, true), ("b", true, false), ("c", false, false));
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
