//! Turns the reasons against a placement into text.

use std::fmt;

use starling_base::{PeerName, WallTime};
use starling_model::record::attempts::stop_cause::RESERVED_FOR_TENANT;
use starling_model::report::labels::UnmetLabel;
use starling_model::resources::gpu;
use starling_model::timestamp::to_rfc3339;
use starling_model::users::tenant_not_allowed;

use super::Reason;

/// Formats a list of GPU models, as in `A100-80G or H100`. An empty list gives `GPU`.
pub(super) fn models(list: &[String]) -> String {
    // A maker's name stands for its models.
    let is_implied = |model: &str| {
        !gpu::is_maker(model) && list.iter().any(|name| gpu::is_maker(name) && gpu::matches(name, model))
    };
    let shown: Vec<&str> = list.iter().map(String::as_str).filter(|model| !is_implied(model)).collect();
    if shown.is_empty() { "GPU".into() } else { shown.join(" or ") }
}

fn or_none(list: &[String]) -> String {
    if list.is_empty() { "none".into() } else { list.join(", ") }
}

/// Formats the first eight items of a list, and counts the rest.
pub(super) fn some(list: &[String]) -> String {
    let first: Vec<&str> = list.iter().take(8).map(String::as_str).collect();
    let more = list.len() - first.len();
    let tail = if more > 0 { format!(" and {more} more") } else { String::new() };
    if first.is_empty() { "none".into() } else { first.join(", ") + &tail }
}

fn usd(milli: u64) -> String {
    format!("{:.2} USD", milli as f64 / 1e3)
}

/// Formats the first three names, and counts the rest.
pub(super) fn names(list: &[PeerName]) -> String {
    let first: Vec<&str> = list.iter().take(3).map(PeerName::as_str).collect();
    let more = list.len().saturating_sub(first.len());
    let tail = if more > 0 { format!(" and {more} more") } else { String::new() };
    first.join(", ") + &tail
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Witness => f.write_str("is a witness: it stores records and runs nothing"),
            Self::NotChosen => f.write_str("is not among placement.clusters"),
            Self::TenantNotAllowed { tenant } => f.write_str(&tenant_not_allowed(tenant)),
            Self::Region { have, wanted } => {
                write!(f, "is in region {have:?}; wanted: {}", wanted.join(", "))
            }
            Self::Zone { have, wanted } => write!(f, "is in zone {have:?}; wanted: {}", wanted.join(", ")),
            Self::Label { key, wanted, have } => match (UnmetLabel::of(key), have) {
                (UnmetLabel::DefaultImage, _) => {
                    f.write_str("has no default image (kubernetes.image), so the job must name one with --image")
                }
                (UnmetLabel::Pools | UnmetLabel::Cap, _) => f.write_str(wanted),
                (UnmetLabel::OptIn, _) => write!(f, "takes only jobs that opt in, which {wanted}"),
                (_, None) => write!(f, "wants label {key}={wanted}, has no such label"),
                (UnmetLabel::PodDisk, Some(have)) => write!(
                    f,
                    "its pods would need {wanted} of ephemeral storage for datasets, but a node has at most {have}; see node_cache and kubernetes.shared_claim"
                ),
                (UnmetLabel::Architecture, Some(have)) => {
                    write!(f, "has {have} CPUs for this job, but the image is built only for {wanted}")
                }
                (UnmetLabel::Partition(name), Some(have)) => {
                    write!(f, "wants {wanted}, but the Slurm partition {name} allows {have}")
                }
                (UnmetLabel::Racks, Some(have)) => write!(f, "wants {wanted}, but {have}"),
                (UnmetLabel::Requested(_), Some(have)) => write!(f, "wants label {key}={wanted}, has {have}"),
            },
            Self::Partition { wanted, have } => {
                write!(f, "its Slurm has no partition {}; has {}", some(wanted), some(have))
            }
            Self::Feature { wanted, have } => {
                write!(f, "no node of its Slurm has feature {}; has {}", some(wanted), some(have))
            }
            Self::Compliance { wanted, have } => {
                write!(f, "must stay in compliance domain {wanted}; is in: {}", or_none(have))
            }
            Self::NeedsUpgrade => f.write_str(
                "runs a version that cannot provide the job's files, secrets, volumes, shm_size or minimum driver: upgrade it",
            ),
            Self::Requirement(unmet) => write!(f, "{unmet}"),
            Self::NoImages => f.write_str(
                "runs no images: neither podman nor docker is installed and usable, nor Apptainer on Slurm (see `starling doctor` there)",
            ),
            Self::GpuModel { wanted, have } => {
                let have = if have.is_empty() { "no GPU".to_owned() } else { have.join(", ") };
                let wanted = models(wanted);
                // Some models are numbers too, such as 4090.
                match wanted.parse::<u8>() {
                    Ok(count) => write!(f, "wants the GPU model {wanted}, has {have} (for a number of GPUs, write --gpus {count})"),
                    Err(_) => write!(f, "wants {wanted}, has {have}"),
                }
            }
            Self::GpusPerNode { models: m, wanted, have } => {
                write!(f, "wants {wanted} x {} on one node, has {have}", models(m))
            }
            Self::GpusTotal { models: m, wanted, have } => {
                write!(f, "wants {wanted} x {} in all, has {have}", models(m))
            }
            Self::Cpus { wanted, have } => write!(f, "wants {wanted} CPUs on one node, has {have}"),
            Self::Memory { wanted, have } => write!(f, "wants {wanted} of memory on one node, has {have}"),
            Self::Shape { nodes, gpus, cpus, memory, have } => write!(
                f,
                "wants {nodes} nodes of {gpus} GPUs, {cpus} CPUs, {memory} each; has room for {have} when empty"
            ),
            Self::Price { most, have } => {
                write!(f, "the job's price limit is {} per GPU hour, but it costs {}", usd(*most), usd(*have))
            }
            Self::DataAbsent { name, size, held_by, cut } => {
                let size = size.map_or(String::new(), |s| format!(" ({s})"));
                write!(
                    f,
                    "does not hold dataset {name}{size}, which is not stored with `starling data put`"
                )?;
                match (held_by.is_empty(), cut) {
                    (false, _) => write!(f, "; held by {}", names(held_by)),
                    (true, true) => f.write_str("; a cluster may hold it without listing it"),
                    (true, false) => f.write_str("; no cluster reports having it"),
                }
            }
            Self::CacheTooSmall { needed, cache } => {
                write!(
                    f,
                    "would have to fetch {needed} of datasets, but its cache holds only {cache} (data.cache_bytes)"
                )
            }
            Self::Quota { text, .. } | Self::Reserved { text } | Self::Staging { text } => f.write_str(text),
            Self::NotReported { part } if part == "it" => f.write_str("has not reported yet"),
            Self::NotReported { part } => write!(f, "has not reported its {part} yet"),
            Self::Lost => f.write_str("is lost: it has stopped answering"),
            Self::Suspect => f.write_str("is suspect: it has not been heard from recently"),
            Self::Drains => f.write_str("is draining: it takes no new jobs"),
            Self::Closed { why } => write!(f, "takes no new jobs: {why}"),
            Self::Stale { age } => write!(f, "its report is {age} old"),
            Self::GpusBusy { wanted, free, queued } => {
                write!(f, "{free} of {wanted} GPUs wanted are free; {}", jobs_waiting(queued))
            }
            Self::ShareBusy { wanted, queued } => write!(f, "no GPU has {wanted} free; {}", jobs_waiting(queued)),
            Self::GpusApart { nodes, each, free } => {
                write!(f, "{free} GPUs are free, but not {each} together on {nodes} of its nodes")
            }
            Self::GpusKept { wanted, free, kept, priority } => {
                write!(
                    f,
                    "{free} GPUs are free, {wanted} are wanted, {kept} are kept for priority {priority} \
                     or higher and restarted jobs"
                )
            }
            Self::CpusBusy { nodes, wanted, free } => {
                write!(f, "{free} CPUs are free, wants {nodes} x {wanted}")
            }
            Self::MemoryBusy { nodes, wanted, free } => {
                write!(f, "{free} of memory is free, wants {nodes} x {wanted}")
            }
            Self::Refused { why } => write!(f, "refused the job: {why}"),
            Self::RestsAfter { strikes: 0, left } => {
                write!(f, "was lost while it held a job: other clusters are preferred for another {left}")
            }
            Self::RestsAfter { strikes, left } => write!(
                f,
                "refused {strikes} placement requests in a row: other clusters are preferred for another {left}"
            ),
            Self::OlderFirst => f.write_str(
                "it is first in line, but no nodes are held for it while other clusters hold nodes for \
                 older jobs",
            ),
            Self::ClaimStands { ahead: Some(0) } => f.write_str("this job is first in the queue"),
            Self::ClaimStands { ahead: Some(n) } => write!(f, "this job is queued behind {n} more"),
            Self::ClaimStands { ahead: None } => {
                f.write_str("a placement request was sent there, no answer yet")
            }
        }
    }
}

/// Describes an advance reservation: its GPUs, tenant and period.
pub fn reserved_words(gpus: u32, tenant: &str, from: WallTime, until: WallTime) -> String {
    format!(
        "{gpus} GPUs are {RESERVED_FOR_TENANT}{tenant} from {} to {}",
        to_rfc3339(from),
        to_rfc3339(until)
    )
}

fn jobs_waiting(queued: &u32) -> String {
    match queued {
        0 => "no job waits there".into(),
        1 => "1 job waits there".into(),
        _ => format!("{queued} jobs wait there"),
    }
}
