//! The phase of a peer's start that gossips what its cluster offers.

use starling_backend::declared;
use starling_model::report::{BuildReport, CapacityReport, Inventory, NodesOut, Terms};
use starling_model::resources::drivers;
use starling_model::resources::energy::EnergyReport;
use starling_peering::gossip::Facet;
use starling_protocol::BackendEvent;
use starling_protocol::message::SPEAKS;
use tokio::sync::{mpsc, watch};

use super::{Cluster, Network, RunningCore, Startup};
use crate::attempts::backend_events;
use crate::files::inventory;
use crate::resources::backends;

impl Startup<'_> {
    /// Gossips what this cluster offers, and starts the task that keeps that current. Returns the first report, and the
    /// sender for the backend's events.
    pub fn publish(
        &self,
        Network { mesh, data, .. }: &Network,
        Cluster { backend, monitor, found, datasets }: &Cluster,
        RunningCore { handle: core, replicas, .. }: &RunningCore,
        energy: watch::Receiver<EnergyReport>,
    ) -> (CapacityReport, mpsc::Sender<BackendEvent>) {
        let settings = self.settings;
        let cancel = self.cancel;
        let nodes = backends::reported_nodes(backend.kind(), &found.nodes);
        let (events, receiver) = mpsc::channel(4_096);
        self.spawn_until_shutdown("mesh view", core.follow_view(mesh.view()));
        let labels = backends::reported_labels(settings, backend.kind());
        // The driver of this machine says nothing about declared nodes.
        let discovered_models =
            nodes.iter().filter(|node| !node.declared).filter_map(|node| node.gpu_model.as_deref());
        let found_drivers = drivers::by_model(discovered_models.map(|model| (model, backend.versions())));
        let drivers = drivers::reported(&nodes, &found_drivers, &settings.versions);
        let gpu_sharing = backends::gpu_sharing(backend.kind(), &nodes);
        let mut capacity = CapacityReport {
            backend: backend.kind().into(),
            region: settings.region.clone(),
            zone: settings.zone.clone(),
            labels,
            price_milli: settings.price_milli,
            pue_milli: settings.pue_milli,
            nodes,
            container_runtime: found.container_runtime.clone(),
            terms: Terms {
                stores: settings.s3.iter().map(|store| store.scope.clone()).collect(),
                drivers,
                gpu_sharing,
                energy: energy.borrow().clone(),
                ..backends::terms(settings, &**backend)
            },
            nodes_out: NodesOut::default(),
            slurm: None,
        };
        let racks = backends::label_report(&**backend, &mut capacity);
        let build = BuildReport::speaking(SPEAKS);
        let images = Inventory::of(settings.images.iter().chain(&found.images).cloned());
        let facets = [
            Facet::Capacity(capacity.clone()),
            Facet::Build(build),
            Facet::Data(declared::offered(&**backend, datasets)),
            Facet::Images(images.clone()),
        ];
        for facet in facets {
            if let Err(error) = mesh.publish(facet) {
                tracing::error!("cannot publish this cluster's status: {error}");
            }
        }
        self.spawn_until_shutdown(
            "inventory",
            inventory::publish(backend.clone(), datasets.clone(), data.clone(), mesh.clone()),
        );
        let forwarder = backend_events::BackendEvents {
            name: self.opened.identity.name().clone(),
            backend: backend.clone(),
            core: core.clone(),
            mesh: mesh.clone(),
            capacity: capacity.clone(),
            declared_images: settings.images.clone(),
            reported_images: images,
            racks,
            found_drivers,
            configured_versions: settings.versions.clone(),
            replicas: replicas.clone(),
            monitor: monitor.clone(),
            are_pauses_off: settings.extra.jobs.pause_limit.0 == 0,
            is_encrypted: starling_peering::data::encrypts(data),
        };
        self.spawn("backend events", forwarder.run(receiver, energy, cancel.clone()));
        (capacity, events)
    }
}
