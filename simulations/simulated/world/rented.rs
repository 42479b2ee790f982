//! Clusters whose one node exists only while jobs need it. Until the faults heal, some of its starts fail.

use starling_base::{Bytes, Instant, MilliCpu, Span};
use starling_model::feature::Feature;
use starling_model::{NodeCapacity, gpu_share, on_demand};
use starling_protocol::api::ClusterState;
use starling_protocol::data::DataEvent;
use starling_protocol::on_demand::{Demand, PoolTrouble};
use starling_protocol::{BackendEvent, Input};

use super::{Event, Form, World, shapes};

const POOL: &str = "p";
const LOOK_EVERY: Span = Span::millis(500);
const IDLE_AFTER: Span = Span::secs(15);
const REST: Span = Span::secs(10);

#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Stage {
    #[default]
    Absent,
    /// Until this time.
    Starting(Instant),
    Resting(Instant),
    /// When it was last needed.
    Ready(Instant),
}

#[derive(Default)]
pub struct Pool {
    stage: Stage,
    demand: Demand,
}

impl World {
    /// Gives two of every three clusters a pool, unless they have a scheduler of their own.
    pub(super) fn boot_pool(&mut self, i: usize) {
        let is_meant = self.has(Form::Rented) && !self.has(Form::Busy) && i % 3 != 2;
        if !is_meant || !self.supports(i, Feature::OnDemand) {
            return;
        }
        if !self.pools.contains_key(&i) {
            self.at(LOOK_EVERY, Event::Site(i));
        }
        self.pools.entry(i).or_default().demand = Demand::default();
        self.report_pool(i);
    }

    pub(super) fn rent(&mut self, i: usize, demand: Demand) {
        if demand.pools.values().any(|pool| pool.wanted > pool.spare) {
            self.violation(format!("P1: peer {i} wants more machines than its pool has"));
        }
        self.pools.entry(i).and_modify(|pool| pool.demand = demand);
    }

    pub(super) fn tend_pool(&mut self, i: usize) {
        self.at(LOOK_EVERY, Event::Site(i));
        let (now, is_up) = (self.t, self.runs(i));
        let is_busy = self.ledger.iter().any(|run| run.peer == i && run.until.is_none());
        let Some(Pool { stage, demand }) = self.pools.get_mut(&i).filter(|_| is_up) else { return };
        let is_wanted = demand.pools.get(POOL).is_some_and(|pool| pool.wanted > 0);
        let next = match *stage {
            Stage::Absent if is_wanted => Stage::Starting(now + Span::millis(500 + self.more.below(8_000))),
            Stage::Starting(at) if at <= now && !self.healed && self.more.chance(0.3) => {
                Stage::Resting(now + REST)
            }
            Stage::Starting(at) if at <= now => Stage::Ready(now),
            Stage::Resting(at) if at <= now => Stage::Absent,
            Stage::Ready(_) if is_busy || !demand.kept.is_empty() => Stage::Ready(now),
            Stage::Ready(at) if now.since(at) >= IDLE_AFTER => Stage::Absent,
            same => same,
        };
        if std::mem::discriminant(&std::mem::replace(stage, next)) != std::mem::discriminant(&next) {
            self.note(|w| format!("the machine of {} is {next:?}", w.machines[i].name));
            self.report_pool(i);
        }
        self.note_use(Form::Rented, is_busy);
    }

    fn report_pool(&mut self, i: usize) {
        let (stage, node) = (self.pools[&i].stage, shapes::nodes().remove(0));
        let is_there = matches!(stage, Stage::Ready(_));
        let pool =
            NodeCapacity { name: on_demand::group_name(POOL), count: (!is_there).into(), ..node.clone() };
        let vacant =
            NodeCapacity { gpu_model: None, gpus: 0, cpus: MilliCpu(0), memory: Bytes(0), ..node.clone() };
        let nodes = vec![if is_there { node } else { vacant }, pool];
        let state = ClusterState { gpu_sharing: gpu_share::local(&nodes), nodes, ..ClusterState::default() };
        self.input(i, Input::Backend(BackendEvent::Cluster(Box::new(state))));
        let trouble = PoolTrouble { why: "its start command has failed".into(), starting: 0 };
        let troubles = matches!(stage, Stage::Resting(_)).then(|| (POOL.into(), trouble));
        self.input(i, Input::Data(DataEvent::PoolTroubles(troubles.into_iter().collect())));
    }

    /// Whether no machine is left, and none is wanted.
    pub(super) fn pools_settled(&self) -> bool {
        self.pools.iter().all(|(i, pool)| !self.runs(*i) || pool.stage == Stage::Absent)
    }
}
