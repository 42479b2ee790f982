//! Submitters who take turns, clusters that cap the tenant, and the check on those caps.

use starling_base::{Rng, Span};
use starling_model::mesh::feature::Feature;
use starling_model::object::{Content, Kind, ObjectName};
use starling_model::quotas::turns::TakesTurns;
use starling_model::report::caps::{self, Cap, TenantCaps};
use starling_model::{JobSpec, Report};
use starling_protocol::api::StartCommand;
use starling_protocol::data::DataEvent;
use starling_protocol::objects::ObjectRequest;
use starling_protocol::{ClientRequest, Input, Table};

use super::users::Act;
use super::{Event, Form, World, shapes};

/// A job may have been accepted before its caps were known, or have lost its other clusters. So long after the faults,
/// the operators raise their caps to the clusters' size for such a job.
pub const RAISED_AFTER: Span = Span::secs(45);
const CAP_MIN: u32 = 4;
const SUBMITTERS: [&str; 5] = ["ada", "ada", "ada", "bob", "eve"];

impl World {
    pub(super) fn employ_team(&mut self) {
        if self.has(Form::Turns) || self.has(Form::Caps) {
            // In a third of the seeds, jobs already wait when the tenant chooses turns.
            let first = if self.scenario.seed.is_multiple_of(3) { 12 } else { 1 };
            self.at(Span::secs(first), Event::User(Act::TendTeam));
        }
    }

    /// The cap of two of every three clusters.
    fn cap_at(&self, i: usize) -> Option<u32> {
        let mut rng = Rng::new(self.scenario.seed ^ 0x6361_7073 ^ (i as u64) << 40);
        let drawn = CAP_MIN + rng.below(3) as u32;
        (self.has(Form::Caps) && rng.chance(0.67)).then_some(if self.caps_raised {
            shapes::GPUS
        } else {
            drawn
        })
    }

    /// Every other cluster caps its only GPU model instead of all GPUs.
    fn caps_at(&self, i: usize) -> Option<TenantCaps> {
        let cap = Cap { model: (i % 2 == 1).then(|| "A100".into()), gpus: self.cap_at(i)?.into() };
        Some([(shapes::TENANT.into(), vec![cap])].into())
    }

    pub(super) fn tell_caps(&mut self, i: usize) {
        if let Some(caps) = self.caps_at(i) {
            self.input(i, Input::Data(DataEvent::TenantCaps(caps)));
        }
    }

    pub(super) fn label_caps(&self, i: usize, report: &mut Report) {
        if let Some((caps, capacity)) = self.caps_at(i).zip(report.capacity.as_mut()) {
            caps::write(&caps, &mut capacity.labels);
        }
    }

    /// Gives a job its submitter, and fits a job of the backlog into its cluster's cap.
    pub(super) fn join_team(&self, spec: &mut JobSpec, n: usize) {
        if self.has(Form::Turns) {
            spec.submitted_by = Some(SUBMITTERS[n % SUBMITTERS.len()].into());
        }
        if n < self.scenario.backlog {
            spec.resources.gpus = self.cap_at(0).unwrap_or(spec.resources.gpus);
        }
    }

    fn knows_of_turns(&self, i: usize) -> bool {
        let key = format!("object/{}/{}", TakesTurns::KIND, shapes::TENANT).into_bytes();
        let row = self.machines[i].disk.tables.get(&Table::Meta).and_then(|meta| meta.get(&key));
        row.is_some_and(|row| String::from_utf8_lossy(row).contains(r#""exists":true"#))
    }

    pub(super) fn tend_team(&mut self) {
        self.at(Span::secs(3), Event::User(Act::TendTeam));
        let present = Vec::from_iter((0..self.machines.len()).filter(|i| !self.machines[*i].absent));
        if self.has(Form::Turns)
            && !self.healed
            && present.iter().all(|i| self.supports(*i, Feature::Turns) && !self.knows_of_turns(*i))
            && let Some(i) = self.any_peer()
        {
            let name = ObjectName::of::<TakesTurns>(shapes::TENANT);
            let content =
                Content { tenant: shapes::TENANT.into(), restriction: Default::default(), body: "{}".into() };
            let write = ObjectRequest::Write { name, based_on: 0, content: Some(content), trees: Vec::new() };
            let token = self.users.token();
            self.input(i, Input::Client { token, request: ClientRequest::Object(Box::new(write)) });
        }
        let is_large = |job| {
            self.newest(job)
                .is_some_and(|record| !record.state.is_final() && record.spec.gpus_total() > CAP_MIN.into())
        };
        if self.has(Form::Caps)
            && !self.caps_raised
            && self.healed
            && self.t.since(self.healed_at) >= RAISED_AFTER
            && self.births.keys().any(is_large)
        {
            self.caps_raised = true;
            self.note(|_| "the caps are RAISED".into());
            for i in present {
                self.tell_caps(i);
            }
        }
    }

    /// T1. A lost disk may leave attempts and allocations that its peer cannot count.
    pub(super) fn check_cap(&mut self, i: usize, start: &StartCommand) {
        self.note_use(Form::Turns, self.has(Form::Turns) && self.knows_of_turns(i));
        let Some(cap) = self.cap_at(i) else { return };
        if start.spec.tenant != shapes::TENANT || self.sites.contains_key(&i) && !self.has_first_disk(i) {
            return;
        }
        self.note_use(Form::Caps, !self.caps_raised);
        let own = self.machines[i]
            .attempts
            .values()
            .filter(|other| other.tenant == shapes::TENANT && !other.unseen);
        let milli = own.map(|other| u64::from(other.milli)).sum::<u64>() + start.spec.gpus_milli();
        if milli > u64::from(cap) * 1_000 {
            let gpus = milli as f64 / 1e3;
            self.violation(format!(
                "T1: with {} the tenant runs {gpus} GPUs at peer {i}, whose cap is {cap}",
                start.key
            ));
        }
    }
}
