//! Passes the backend's events to the core (the scheduling state machine), and keeps the cluster's gossiped report in
//! step with its nodes and images.

use std::sync::Arc;

use starling_backend::Backend;
use starling_base::Span;
use starling_event_loop::CoreHandle;
use starling_model::Outcome;
use starling_model::monitoring::samples::Samples;
use starling_model::record::leases::pause;
use starling_model::record::measured::metrics::Reported;
use starling_model::report::{CapacityReport, Inventory, Item, NodeTotals, View, partition_limits, racks};
use starling_model::resources::drivers::{self, Drivers, Versions};
use starling_model::resources::energy::EnergyReport;
use starling_peering::gossip::Facet;
use starling_peering::mesh::Mesh;
use starling_protocol::api::NodesNews;
use starling_protocol::data::{DataEvent, Measurement};
use starling_protocol::{BackendEvent, Input};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// A shared file system that hangs delays the backend's later events by at most this long.
const DISK_ANSWERS_WITHIN: Span = Span::secs(2);

/// The task that forwards the backend's events to the core, and gossips changes to the cluster's capacity.
pub struct BackendEvents {
    pub name: starling_base::PeerName,
    pub backend: Arc<dyn Backend>,
    pub core: CoreHandle,
    pub mesh: Mesh,
    pub capacity: CapacityReport,
    pub racks: Option<racks::Racks>,
    /// The images that the configuration names.
    pub declared_images: Vec<Item>,
    /// All images, as they were last gossiped.
    pub reported_images: Inventory,
    /// The driver versions that the backend has found.
    pub found_drivers: Drivers,
    /// The driver versions that the configuration names.
    pub configured_versions: Versions,
    pub replicas: Arc<crate::services::replicas::Replicas>,
    pub monitor: Arc<crate::resources::health::Monitor>,
    pub are_pauses_off: bool,
    /// Whether this peer encrypts the files that it stores.
    pub is_encrypted: bool,
}

impl BackendEvents {
    pub async fn run(
        mut self,
        mut events: mpsc::Receiver<BackendEvent>,
        mut energy: watch::Receiver<EnergyReport>,
        cancel: CancellationToken,
    ) {
        let fixed = || watch::channel(self.capacity.container_runtime.clone()).1;
        let mut runtime = self.backend.container_runtime().unwrap_or_else(fixed);
        let mut images = self.backend.images().unwrap_or_else(|| watch::channel(Vec::new()).1);
        let mut disks =
            self.backend.agent_disks().map_or_else(|| watch::channel(Vec::new()).1, |all| all.watch());
        let pools = self.backend.machine_pools().map(|pools| pools.troubles());
        let mut troubles = pools.unwrap_or_else(|| watch::channel(Default::default()).1);
        troubles.mark_changed();
        if !images.borrow_and_update().is_empty() {
            images.mark_changed();
        }
        let mut view = self.mesh.view();
        let mut queued = 0;
        let mut foreign = 0;
        self.tell_racks().await;
        loop {
            let offered = runtime.borrow_and_update().clone();
            if offered != self.capacity.container_runtime {
                self.capacity.container_runtime = offered;
                self.report_capacity();
            }
            let event = tokio::select! { biased;
                () = cancel.cancelled() => return,
                Ok(()) = runtime.changed() => continue,
                Ok(()) = energy.changed() => {
                    self.capacity.terms.energy = energy.borrow_and_update().clone();
                    self.report_capacity();
                    continue;
                }
                Ok(()) = images.changed() => {
                    self.report_images(images.borrow_and_update().clone());
                    continue;
                }
                // The core must know a machine's disk before it hears that the machine takes jobs.
                Ok(()) = disks.changed() => {
                    let event = DataEvent::NodeDisks(disks.borrow_and_update().clone());
                    self.core.input(Input::Data(event)).await;
                    continue;
                }
                Ok(()) = troubles.changed() => {
                    let event = DataEvent::PoolTroubles(troubles.borrow_and_update().clone());
                    self.core.input(Input::Data(event)).await;
                    continue;
                }
                event = events.recv() => event,
                Ok(()) = view.changed(), if self.backend.kind() == "slurm" => {
                    let now = queued_jobs(&view.borrow_and_update(), &self.name);
                    if std::mem::replace(&mut queued, now) != now {
                        self.backend.set_demand(queued > foreign);
                    }
                    continue;
                }
            };
            let Some(mut event) = event else { return };
            if let BackendEvent::Cluster(state) = &event {
                foreign = state.waiting.jobs;
            }
            // A machine that offers nothing, such as a witness, does not offer the GPUs that it finds later either.
            if matches!(event, BackendEvent::Cluster(_))
                && self.backend.kind() == "local"
                && self.capacity.nodes.is_empty()
            {
                continue;
            }
            if let BackendEvent::Ended { outcome: outcome @ Outcome::NotStarted(_), .. } = &mut event {
                self.give_back_on_full_disk(outcome).await;
            }
            self.replicas.hear(&event);
            let (samples, ()) = tokio::join!(self.measure(&event), self.tell_of_new_files(&event));
            self.monitor.hear(&mut event, samples.as_ref());
            if let BackendEvent::Nodes(news) = event {
                let racks = self.backend.racks();
                if racks != self.racks {
                    self.racks = racks;
                    self.tell_racks().await;
                    self.report_capacity();
                }
                self.nodes(*news);
                continue;
            }
            if let BackendEvent::Cluster(state) = &event
                && !state.nodes.is_empty()
                && let repeated = NodeTotals::repeated(&state.nodes, &state.repeats)
                && let nodes = crate::resources::backends::reported_nodes(self.backend.kind(), &state.nodes)
                && (&nodes, &state.gpu_sharing, repeated)
                    != (&self.capacity.nodes, &self.capacity.terms.gpu_sharing, self.capacity.terms.repeated)
            {
                self.capacity.terms.repeated = repeated;
                self.capacity.terms.gpu_sharing.clone_from(&state.gpu_sharing);
                self.capacity.nodes = nodes;
                self.report_capacity();
            }
            if let BackendEvent::Started { key, .. } = event
                && self.backend.kind() == "slurm"
            {
                self.tell_limit_stop(key).await;
            }
            if self.are_pauses_off
                && let BackendEvent::Started { key, .. } = event
            {
                self.core
                    .input(Input::Backend(BackendEvent::Note { key, text: pause::UNAVAILABLE.into() }))
                    .await;
            }
            if !self.core.input(Input::Backend(event)).await {
                return;
            }
        }
    }

    /// Gives the core the metrics and prices that it writes to the record with an attempt's start or end. Returns the
    /// samples of an attempt that has ended.
    async fn measure(&self, event: &BackendEvent) -> Option<Samples> {
        let (BackendEvent::Started { key, .. } | BackendEvent::Ended { key, .. }) = *event else {
            return None;
        };
        let is_final = matches!(event, BackendEvent::Ended { .. });
        let read = if is_final { self.monitor.samples(key).await.ok() } else { Some(None) };
        let metrics = read.as_ref().map(|samples| match samples {
            Some(samples) => Reported::of(samples, self.is_encrypted),
            None => Reported::default(),
        });
        let samples = read.flatten();
        let rent = self.backend.machine_pools().and_then(|pools| pools.rate(key, false));
        let terms = &self.capacity.terms;
        let has_price = rent.is_some()
            || self.capacity.price_milli > 0
            || terms.tariff_milli > 0
            || terms.energy.curve().is_some();
        if has_price || metrics.as_ref().is_none_or(|metrics| !metrics.is_empty()) {
            let joules = samples.as_ref().and_then(|samples| samples.energy_joules);
            let measurement = Measurement {
                metrics,
                gpu_joules: joules.map(|joules| joules.round() as u64),
                rent_usd_micro: rent.map(|usd| (usd * 1e6).round() as u64),
                is_final,
            };
            self.core.input(Input::Data(DataEvent::Measured(key, Box::new(measurement)))).await;
        }
        samples
    }

    async fn give_back_on_full_disk(&self, outcome: &mut Outcome) {
        let Some(workspace) = self.backend.workspace() else { return };
        let mut judged = outcome.clone();
        let judge = tokio::task::spawn_blocking(move || {
            starling_backend::full_disk::give_back(&workspace, &mut judged);
            judged
        });
        if let Ok(Ok(judged)) = tokio::time::timeout(DISK_ANSWERS_WITHIN.to_std(), judge).await {
            *outcome = judged;
        }
    }

    /// The core must know before the end whether an attempt has left files, so that one write records both.
    async fn tell_of_new_files(&self, event: &BackendEvent) {
        let BackendEvent::Ended { key, ref outcome, .. } = *event else { return };
        if matches!(outcome, Outcome::NotStarted(_) | Outcome::Refused(_)) {
            return;
        }
        let Some(workspace) = self.backend.workspace() else { return };
        let look = tokio::task::spawn_blocking(move || workspace.has_new_files(key));
        // In doubt, storing the files finds out whether there are any.
        if !matches!(tokio::time::timeout(DISK_ANSWERS_WITHIN.to_std(), look).await, Ok(Ok(false))) {
            self.core.input(Input::Data(DataEvent::NewFiles(key))).await;
        }
    }

    async fn tell_limit_stop(&self, key: starling_protocol::api::AttemptKey) {
        let Some(workspace) = self.backend.workspace() else { return };
        let read = tokio::task::spawn_blocking(move || {
            starling_supervisor::queues::allocation::limit_stop(&workspace.attempt(key))
        });
        if let Ok(Ok(Some(at))) = tokio::time::timeout(DISK_ANSWERS_WITHIN.to_std(), read).await {
            self.core.input(Input::Data(DataEvent::LimitStop(key, at))).await;
        }
    }

    async fn tell_racks(&self) {
        if let Some(racks) = self.racks.clone() {
            self.core.input(Input::Data(DataEvent::Racks(Box::new(racks)))).await;
        }
    }

    fn nodes(&mut self, news: NodesNews) {
        if self.backend.pod_terms().is_some_and(|terms| terms.write(&mut self.capacity)) {
            self.report_capacity();
        }
        let mut labels = self.capacity.labels.clone();
        partition_limits::remove_from(&mut labels);
        labels.extend(self.backend.partition_labels());
        crate::resources::backends::label_pools(&*self.backend, &mut labels);
        if (&news.out, &news.slurm, &news.drivers, &labels)
            != (&self.capacity.nodes_out, &self.capacity.slurm, &self.found_drivers, &self.capacity.labels)
        {
            self.capacity.labels = labels;
            self.capacity.nodes_out = news.out;
            self.capacity.slurm = news.slurm;
            self.found_drivers = news.drivers;
            self.report_capacity();
        }
        if self.backend.images().is_none() {
            self.report_images(news.images);
        }
    }

    fn report_images(&mut self, found: Vec<Item>) {
        let images = Inventory::of(self.declared_images.iter().cloned().chain(found));
        if images != self.reported_images {
            self.reported_images.clone_from(&images);
            self.report(Facet::Images(images));
        }
    }

    fn report_capacity(&mut self) {
        self.capacity.terms.drivers =
            drivers::reported(&self.capacity.nodes, &self.found_drivers, &self.configured_versions);
        if let Some(racks) = &self.racks {
            racks.write(&mut self.capacity);
        }
        self.report(Facet::Capacity(self.capacity.clone()));
    }

    fn report(&self, facet: Facet) {
        if let Err(error) = self.mesh.publish(facet) {
            tracing::error!("cannot publish this cluster's status: {error}");
        }
    }
}

/// The jobs that wait at a cluster, with those of its scheduler's other users.
fn queued_jobs(view: &View, name: &starling_base::PeerName) -> u32 {
    let report = view.members.get(name).and_then(|member| member.report.as_ref());
    report.and_then(|report| report.queue.as_ref()).map_or(0, |queue| queue.queued)
}

/// Waits until this peer's view of the mesh has its own gossiped report. A job that was submitted earlier would not be
/// checked against this cluster's capacity.
pub async fn await_own_report(mesh: &Mesh, name: &starling_base::PeerName) {
    let has_report = |view: &Arc<View>| {
        let report = view.members.get(name).and_then(|member| member.report.as_ref());
        report.is_some_and(|report| report.capacity.is_some() && report.build.is_some())
    };
    // A report that cannot be published has been logged, and must not keep the API down.
    let _ = tokio::time::timeout(std::time::Duration::from_secs(5), mesh.view().wait_for(has_report)).await;
}
