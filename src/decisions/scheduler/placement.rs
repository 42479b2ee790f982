//! Decides at which clusters a job may run and which of them is best. It filters, estimates and scores with pure
//! functions over a view of the mesh, and explains the result in words and figures.
//!
//! The job's coordinator keeps an [`Index`] and asks it for the best few clusters. A [`Candidate`] explains one cluster
//! to a user. The view comes from gossip and may be stale, so a result only says whom to ask: each cluster's own queue
//! decides whether the job starts.
//!
//! - `reason` has the typed reasons against a cluster, and `filter` finds them. `estimate` computes seconds, bytes, USD
//!   and kWh, and `score` weighs them.
//! - `index` caches these results between decisions. `groups` places task groups using the matrix of links.

pub mod affinity;
mod caps;
#[cfg(test)]
mod energy_tests;
pub mod estimate;
mod filter;
pub mod groups;
mod index;
pub(crate) mod racks;
mod reason;
mod reason_sentence;
mod reason_text;
mod rent;
mod requirements;
#[cfg(test)]
mod requirements_tests;
pub(crate) mod scarcity;
pub mod score;
#[cfg(test)]
mod shares_tests;
mod site;
#[cfg(test)]
mod tests;
mod wide_gangs;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use estimate::Estimate;
pub use filter::{ON_DEMAND, REPORT_AGE_MAX};
pub use index::deferral::{Deferrable, Deferral, Deferrals, START_MARGIN};
pub use index::{Ask, Explained, Index, Pick};
pub use reason::Reason;
pub use reason_text::reserved_words;
pub use requirements::Unmet;
use serde::{Deserialize, Serialize};
use starling_base::{Instant, PeerName, Span};
use starling_model::report::View;
use starling_model::spec::JobSpec;
use starling_model::spec::policy::Term;

/// Ranks all clusters for one job by the default weights: first those that could ever run it, then the rest. `assigned`
/// has the GPUs that were given out at each cluster and are not in its report yet.
pub fn candidates(
    spec: &JobSpec,
    view: &View,
    assigned: &BTreeMap<PeerName, u64>,
    now: Instant,
) -> Vec<Candidate> {
    let mut index = Index::default();
    index.update(&Arc::new(view.clone()));
    for (cluster, gpus) in assigned {
        index.give(cluster, *gpus, now);
    }
    explained(&mut index, spec, now, &[])
}

/// Whether no cluster but this one could run the job. One that is down, or has not reported its nodes, still might.
pub fn is_confined(spec: &JobSpec, view: &View, cluster: &PeerName, now: Instant) -> bool {
    is_confined_to(spec, view, &[cluster], now)
}

/// Like [`is_confined`], for several clusters.
pub fn is_confined_to(spec: &JobSpec, view: &View, clusters: &[&PeerName], now: Instant) -> bool {
    let is_chosen = |name| spec.placement.clusters.is_empty() || spec.placement.clusters.contains(name);
    let mut others =
        view.members.iter().filter(|(name, m)| !clusters.contains(name) && !m.witness && is_chosen(*name));
    others.all(|(name, member)| {
        let capacity = member.report.as_ref().and_then(|report| report.capacity.as_ref());
        let has_nodes = capacity.is_some_and(|capacity| capacity.nodes.iter().any(|group| group.count > 0));
        let is_lasting = |reason: &Reason| match reason {
            Reason::Price { .. } | Reason::NeedsUpgrade | Reason::DataAbsent { .. } => false,
            Reason::Label { .. }
            | Reason::Region { .. }
            | Reason::Zone { .. }
            | Reason::Compliance { .. }
            | Reason::TenantNotAllowed { .. } => true,
            other => has_nodes && !other.passing(),
        };
        // One at a time, because in a large mesh the first cluster usually decides.
        let alone = View { members: [(name.clone(), member.clone())].into(), isolated: false };
        candidates(spec, &alone, &BTreeMap::new(), now).iter().flat_map(|c| &c.reasons).any(is_lasting)
    })
}

/// Like [`candidates`], from an existing index. `told` has the waits that clusters have estimated for this job.
pub fn explained(
    index: &mut Index,
    spec: &JobSpec,
    now: Instant,
    told: &[(PeerName, Span)],
) -> Vec<Candidate> {
    let heard: BTreeMap<PeerName, Instant> = index.heard();
    let row = |e: Explained| {
        let mut estimate = None;
        let mut score = None;
        let mut terms = BTreeMap::new();
        if let Some((expected, values, sum)) = e.figures {
            // Nobody knows how long a new machine takes.
            let is_on_demand = |reason: &Reason| reason.cause() == starling_model::cause::Cause::OnDemand;
            if !e.reasons.iter().any(is_on_demand) {
                estimate = Some(expected);
            }
            score = Some(sum);
            terms = Term::ALL.iter().map(|term| term.as_str().to_owned()).zip(values).collect();
        }
        Candidate {
            report_age: heard.get(&e.cluster).map(|at| now.since(*at)),
            cluster: e.cluster,
            fits_ever: e.fits_ever,
            fits_now: e.fits_now,
            reasons: e.reasons,
            score,
            terms,
            estimate,
            claim: None,
        }
    };
    index.explain(spec, now, told).into_iter().map(row).collect()
}

/// The verdict on one cluster for one job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Candidate {
    /// The cluster's name.
    pub cluster: PeerName,
    /// Whether the cluster could ever run the job.
    pub fits_ever: bool,
    /// Whether the cluster could start the job now, as far as this peer knows.
    pub fits_now: bool,
    /// The reasons against the cluster, and its answer to the job's placement request. Empty if the job fits now and no
    /// request is pending.
    pub reasons: Vec<Reason>,
    /// The score, of which lower is better. `None` if the job can never run there.
    pub score: Option<f64>,
    /// The weighted terms by name, which add up to the score.
    pub terms: BTreeMap<String, f64>,
    /// The expected time and cost. `None` if the job can never run there.
    pub estimate: Option<Estimate>,
    /// The job's position in the cluster's queue, if a placement request is pending and the cluster has reported it.
    pub claim: Option<u32>,
    /// The age of the cluster's report.
    pub report_age: Option<Span>,
}

impl Candidate {
    /// The reasons in words.
    pub fn words(&self) -> String {
        self.reasons.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    }
}
