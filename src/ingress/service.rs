//! The state of one service at this peer: its router and queue for callers, and the slots of its local replicas.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use starling_base::PeerName;
use starling_base::share::Party;
use starling_serving::router::Offer;
use starling_serving::{Load, Meter, Miss, Probe, ReplicaReport, ReplicaState, Router};
use starling_serving::{Service, ServiceReport, Settings, Slots};
use tokio::sync::Notify;

use crate::metrics::Counters;
use crate::replica::Local;
use crate::{Known, lock, now};

pub struct Served {
    pub name: String,
    pub counters: Counters,
    state: Mutex<State>,
}

pub struct State {
    me: PeerName,
    pub known: Known,
    pub router: Router,
    /// The other clusters, as the router was last told them.
    others: Vec<Offer>,
    /// Whether the service's regions and compliance domains include this cluster.
    allowed_here: bool,
    pub meter: Meter,
    /// What the meter last reported.
    pub load: Load,
    /// The waiting requests, by their order of arrival. Only the first may choose a cluster.
    pub queue: BTreeMap<u64, Arc<Notify>>,
    pub arrivals: u64,
    pub slots: Slots,
    pub replicas: BTreeMap<u64, Member>,
}

/// A local replica that belongs to the service.
pub struct Member {
    pub local: Arc<Local>,
    pub probe: Probe,
    /// How its last readiness probe failed.
    pub miss: Option<Miss>,
    /// Those of its revision, which the service may drop before the replica ends.
    pub settings: Arc<Settings>,
    pub draining: bool,
}

impl Member {
    pub fn state(&self) -> ReplicaState {
        if self.draining { ReplicaState::Draining } else { self.probe.state() }
    }
}

/// Whether some revision keeps its requests within certain regions or compliance domains.
pub fn is_restricted(service: &Service) -> bool {
    let mut placements = service.revisions.iter().map(|revision| &revision.job.placement);
    placements.any(|placement| !placement.regions.is_empty() || !placement.compliance.is_empty())
}

/// Whose share of the ingress a service's requests count against.
pub fn party(service: &Service) -> Party {
    Party::tenant(&service.target().job.tenant)
}

impl Served {
    pub fn new(name: &str, me: &PeerName, known: Known) -> Arc<Self> {
        let state = State {
            me: me.clone(),
            known,
            router: Router::default(),
            others: Vec::new(),
            allowed_here: false,
            meter: Meter::new(now()),
            load: Load::default(),
            queue: BTreeMap::new(),
            arrivals: 0,
            slots: Slots::default(),
            replicas: BTreeMap::new(),
        };
        Arc::new(Self { name: name.into(), counters: Counters::default(), state: Mutex::new(state) })
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub fn known(&self) -> Known {
        self.state().known.clone()
    }

    pub fn update(&self, known: Known) {
        let mut state = self.state();
        for member in state.replicas.values_mut() {
            if let Some(revision) = known.service.revision(member.local.replica.revision) {
                member.settings = Arc::new(revision.settings.clone());
            }
        }
        state.known = known;
    }

    pub fn report(&self) -> ServiceReport {
        let state = self.state();
        let describe = |member: &Member| {
            let replica = &member.local.replica;
            ReplicaReport {
                number: replica.number,
                revision: replica.revision,
                job: replica.attempt.job,
                state: member.state(),
                miss: member.miss.filter(|_| member.state() != ReplicaState::Ready),
            }
        };
        let replicas = state.replicas.values().map(describe).collect();
        ServiceReport { replicas, slots: state.slots.total(), free: state.slots.free(), load: state.load }
    }
}

impl State {
    /// The entry of a replica, unless it has ended or a later attempt has taken its number.
    pub fn member(&mut self, local: &Local) -> Option<&mut Member> {
        let member = self.replicas.get_mut(&local.replica.number)?;
        (member.local.replica.attempt == local.replica.attempt).then_some(member)
    }

    /// Must follow every change to a replica's state, and its addition or removal.
    pub fn replica_changed(&mut self, number: u64) {
        match self.replicas.get(&number) {
            Some(member) => self.slots.set_open(number, member.state() == ReplicaState::Ready),
            None => self.slots.remove(number),
        }
        self.update_router();
    }

    /// Must follow whenever a slot is taken or released.
    pub fn slots_changed(&mut self) {
        let free = self.slots.free();
        self.router.answered(now(), &self.me, free);
        if free > 0 {
            self.wake_queue();
        }
    }

    /// Gossip that says nothing new is not passed on, because the router has counted requests since.
    pub fn set_clusters(&mut self, allowed_here: bool, others: Vec<Offer>) {
        if (allowed_here, &others) != (self.allowed_here, &self.others) {
            (self.allowed_here, self.others) = (allowed_here, others);
            self.update_router();
        }
    }

    pub fn wake_queue(&self) {
        if let Some((_, first)) = self.queue.first_key_value() {
            first.notify_one();
        }
    }

    fn update_router(&mut self) {
        let own = (self.allowed_here && self.slots.total() > 0).then(|| Offer {
            cluster: self.me.clone(),
            same_region: true,
            rtt: starling_base::Span::ZERO,
            free: 0,
        });
        self.router.update(now(), own.into_iter().chain(self.others.iter().cloned()));
        self.slots_changed();
        self.wake_queue();
    }
}
