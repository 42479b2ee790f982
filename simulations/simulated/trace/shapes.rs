//! Clusters and jobs of a trace in the product's own words.

use starling_base::units::{Bytes, MilliCpu};
use starling_base::{Instant, PeerName, Span, StoreId};
use starling_model::report::{ContactReport, MemberView, QueueReport};
use starling_model::spec::JobSpec;
use starling_model::spec_input::parse_spec;
use starling_model::{NodeCapacity, Report, Resources};
use starling_scheduler::schedule::{Request, Scheduler};

use super::load::{Job, Site};
use crate::fixtures;

pub const MODEL: &str = "A100-80G";
/// Nobody is cut off in a trace: the grace is only not to be in the way.
pub const GRACE: Span = Span::secs(86_400);

pub fn name(i: usize) -> PeerName {
    PeerName::new(&format!("c{i:03}")).expect("a short name")
}

pub fn store(i: usize) -> StoreId {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&(i as u64 + 1).to_be_bytes());
    StoreId(bytes)
}

pub fn nodes(site: &Site) -> Vec<NodeCapacity> {
    vec![fixtures::node(MODEL, site.gpus, site.nodes, u64::from(site.gpus) * 8)]
}

pub fn need(job: &Job) -> Resources {
    Resources { gpus: job.gpus, gpu: vec![], cpus: MilliCpu(1000), memory: Bytes(0) }
}

pub fn request(job: &Job, at: &Scheduler<usize>) -> Request {
    Request {
        tenant: "default".into(),
        priority: 50,
        ranks: job.nodes,
        need: at.need(&need(job)),
        max_runtime: job.limit,
        preemptible: false,
        token: false,
        earmark: false,
        lean: false,
        since: job.at.0 as i64,
    }
}

/// Jobs differ in a few fields; the rest is what a job file says that says nothing.
pub fn spec(job: &Job, name: String) -> JobSpec {
    let text = format!("name: {name}\nrun: work\nnodes: {}\nresources: {{gpus: {}}}\n", job.nodes, job.gpus);
    let mut spec = parse_spec(text.as_bytes()).expect("a job file").spec;
    spec.on_lost_contact.grace = Some(GRACE);
    spec.max_runtime = job.limit;
    spec
}

/// One cluster as it looks to another that heard this of it then.
pub fn member(
    i: usize,
    site: &Site,
    queue: Option<QueueReport>,
    contact: Option<ContactReport>,
    heard_at: Instant,
) -> MemberView {
    let capacity = fixtures::capacity(format!("r{i}"), nodes(site));
    fixtures::alive(Report { queue, contact, ..fixtures::report(name(i), store(i), capacity, heard_at) })
}
