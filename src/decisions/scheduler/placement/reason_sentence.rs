//! Turns a reason against a placement into its cause, and into a whole sentence about the clusters at which it holds.

use starling_base::text::{count, count_as};
use starling_model::cause::{Cause, remarks};

use super::reason_text::models;
use super::{Reason, Unmet};

impl Reason {
    /// The cause, which is more exact than [`Self::code`] where a cluster's own sentence names one.
    #[doc(hidden)]
    pub fn cause(&self) -> Cause {
        let named = match self {
            Self::Refused { why } => Cause::of_start(why).or_else(|| Cause::of_wait(why)),
            Self::Closed { why } => Cause::of_wait(why).or_else(|| Cause::of_start(why)),
            Self::Quota { text, .. } | Self::Reserved { text } | Self::Staging { text } => {
                Cause::of_wait(text)
            }
            _ => None,
        };
        named.unwrap_or_else(|| self.kind())
    }

    /// The reason as a sentence without its full stop. `at` names one cluster or several.
    #[doc(hidden)]
    pub fn sentence(&self, at: &str) -> String {
        let cause = self.cause();
        let clause = match self {
            _ if matches!(
                cause,
                Cause::Queued | Cause::OnDemand | Cause::MachinesStarting | Cause::DiskHangs
            ) =>
            {
                cause.clause()
            }
            Self::Refused { why } => {
                return format!("{at} could not start the job: {}", remarks::start_error(why));
            }
            Self::Closed { why } => return format!("{at} can take no new jobs now: {why}"),
            Self::Quota { text, .. } if !matches!(cause, Cause::GpusKept | Cause::Cap) => {
                format!("the job waits for quota: {text}")
            }
            Self::Staging { text } if cause == Cause::Staging => {
                format!("the job is not ready to start: {text}")
            }
            Self::Quota { text, .. } | Self::Reserved { text } | Self::Staging { text } => text.clone(),
            Self::TenantNotAllowed { tenant } => format!("tenant {tenant} is not allowed to run jobs"),
            Self::GpusBusy { wanted, free: 0, .. } => {
                format!("no suitable GPU is free, and the job needs {wanted}")
            }
            Self::GpusBusy { wanted, free, .. } => {
                let free = count_as(free, "suitable GPU is", "suitable GPUs are");
                format!("only {free} free, and the job needs {wanted}")
            }
            Self::GpusApart { nodes, each, free } => {
                format!("{free} GPUs are free, but not {each} together on {}", count(nodes, "node"))
            }
            Self::GpuModel { wanted, .. } => format!("there is no {}", models(wanted)),
            Self::GpusPerNode { wanted, have, .. } => {
                format!("the largest node has {}, and the job needs {wanted}", count(have, "suitable GPU"))
            }
            Self::GpusTotal { wanted, have, .. } => {
                format!("all nodes together have {}, and the job needs {wanted}", count(have, "suitable GPU"))
            }
            Self::Cpus { wanted, have } => {
                format!("the largest node has {have} CPUs, and the job needs {wanted}")
            }
            Self::Memory { wanted, have } => {
                format!("the largest node has {have} of memory, and the job needs {wanted}")
            }
            Self::Region { have, wanted } => {
                format!("the region is {have}, and the job must run in {}", wanted.join(" or "))
            }
            Self::Zone { have, wanted } => {
                format!("the zone is {have}, and the job must run in {}", wanted.join(" or "))
            }
            Self::ClaimStands { ahead: Some(ahead @ 1..) } => {
                format!("the job is queued behind {}", count(ahead, "other job"))
            }
            Self::Requirement(Unmet::Volume { wanted, .. }) => {
                format!("the volume {wanted} is not offered to the job's tenant")
            }
            Self::Label { key, wanted, have } if cause == Cause::Label => match have {
                Some(have) => format!("the label {key} is {have}, and the job needs {wanted}"),
                None => format!("there is no label {key}, and the job needs {key}={wanted}"),
            },
            Self::Label { wanted, .. } if cause == Cause::CapTooSmall => wanted.clone(),
            Self::Compliance { wanted, .. } => format!("the job would leave its compliance domain {wanted}"),
            // The `Display` text of these reasons already gives the names and figures.
            Self::Label { .. }
            | Self::Partition { .. }
            | Self::Feature { .. }
            | Self::Shape { .. }
            | Self::Price { .. }
            | Self::DataAbsent { .. }
            | Self::CacheTooSmall { .. }
            | Self::Requirement(_) => format!("{} ({self})", cause.clause()),
            _ => cause.clause(),
        };
        format!("At {at}, {clause}")
    }
}
