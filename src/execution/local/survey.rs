//! Finds out what this machine offers, for the cluster's report and for `doctor`.

use std::collections::BTreeMap;

use starling_backend::Discovery;
use starling_base::lock;
use starling_model::monitoring::check::{Check, Verdict};
use starling_model::resources::topology::Topology;
use starling_supervisor::container::probe;
use starling_supervisor::resources::limits;
use starling_supervisor::{container, environment};

use super::discovery;
use super::health::GpuSlots;
use crate::reconciler::AttemptReconciler;

impl AttemptReconciler {
    /// Names the first attempt that cannot end because of the container runtime.
    pub(super) fn check_removals(&self) -> Option<Check> {
        self.tracked_keys().into_iter().find_map(|key| {
            let text = format!("job {}: {}", key.job, container::removal::obstacle(&self.dir(key))?);
            Some(probe::check(Verdict::Failed, text, "See docs/how-to/containers.md.".into()))
        })
    }

    pub(super) fn check_limits(&self) -> Option<Check> {
        self.enforces_requests.then(|| limits::check(self.config.cgroups))
    }

    pub(super) fn topologies(&self) -> BTreeMap<String, Topology> {
        self.topologies.get().cloned().unwrap_or_default()
    }

    pub(super) fn discover(&self) -> Discovery {
        let mut found = discovery::Found::default();
        let mut devices = discovery::behind_declared(&self.config.declared, self.config.canonical_gpu);
        let mut nodes: Vec<_> = if self.config.declared.is_empty() {
            let here = discovery::look_with_devices(self.config.peer.as_str(), self.config.canonical_gpu);
            found = here.0;
            devices = Some(here.1);
            lock(&self.unused_gpus).clone_from(&found.warnings);
            found.node.clone().into_iter().collect()
        } else {
            let declare = |mut node: starling_model::NodeCapacity| {
                node.declared = true;
                node
            };
            self.config.declared.iter().cloned().map(declare).collect()
        };
        if let Some(devices) = devices {
            let model = found.node.as_ref().and_then(|node| node.gpu_model.clone());
            self.slots.get_or_init(|| GpuSlots::new(model, devices));
        }
        if let Some(node) = &found.node {
            self.topologies.get_or_init(|| [(node.name.clone(), found.topology.clone())].into());
        }
        let runtime = self.runtime.program();
        if runtime.is_none() {
            found.notes.push("no podman or docker: jobs with an image cannot run here".into());
        }
        let shell = std::path::Path::new(environment::SHELL).exists();
        if self.config.declared.is_empty()
            && let Some(why) = discovery::runs_nothing(shell, runtime.is_some())
        {
            nodes.clear();
            found.warnings.push(why);
        }
        found.warnings.extend(self.check_limits().filter(|c| c.verdict != Verdict::Passed).map(|c| c.text));
        self.nodes.discovered(&nodes);
        let name = self.runtime.offered().borrow().clone();
        let notes = found.notes;
        let warnings = found.warnings;
        Discovery { nodes, container_runtime: name, images: Vec::new(), notes, warnings }
    }
}
