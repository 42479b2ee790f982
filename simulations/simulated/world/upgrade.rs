//! Rolling upgrades from a release, and the checks that an older peer is kept from what it lacks.
//!
//! An older peer runs today's core and only announces the release's version, so this tests how the others treat it.

use starling_base::Span;
use starling_model::JobSpec;
use starling_model::feature::Feature;
use starling_protocol::Message;
use starling_protocol::message::{RecordKey, SPEAKS};
use starling_protocol::objects::ObjectMessage;

use super::membership::Plan;
use super::{Event, Form, World};

/// The wire versions of the releases.
const RELEASES: [u16; 2] = [0x5309, 0x530e];

impl World {
    /// Must be called before the machines boot. Some have been upgraded already.
    pub(super) fn plan_upgrade(&mut self) {
        if !self.has(Form::Upgrade) {
            return;
        }
        let release = RELEASES[self.more.below(RELEASES.len() as u64) as usize];
        let machines = self.machines.len();
        if machines - usize::from(self.has(Form::Members)) <= 3
            && (self.has(Form::Objects) || self.has(Form::Services))
            && !Feature::Data.comes_with(release)
        {
            // Until the third is upgraded an object has two replicas, and a pair does not outlive one of its disks.
            (self.scenario.faults.lost_disk, self.scenario.faults.roll_back) = (Span::ZERO, Span::ZERO);
            if let Some(Plan::Shrink { first_dies, .. }) = &mut self.scenario.plan {
                *first_dies = false;
            }
        }
        for i in self.more.below(machines as u64) as usize..machines {
            self.machines[i].wire = release;
            let at = Span(self.more.below(self.scenario.chaos_for.0));
            self.at(at, Event::Upgrade(i));
        }
    }

    pub(super) fn upgrade(&mut self, i: usize) {
        self.note(|w| format!("{} IS UPGRADED", w.machines[i].name));
        self.machines[i].wire = SPEAKS;
        if self.machines[i].core.is_some() {
            self.fault("upgrade");
            self.resume(i, None);
            self.stop_process(i);
            self.boot(i);
        }
    }

    pub(super) fn supports(&self, i: usize, feature: Feature) -> bool {
        self.machines[i].wire == SPEAKS || feature.comes_with(self.machines[i].wire)
    }

    pub(super) fn can_read(&self, i: usize, spec: &JobSpec) -> bool {
        spec.features().all(|feature| self.supports(i, feature))
    }

    pub(super) fn check_not_older(&mut self, to: usize, message: &Message) {
        let needs = match message {
            Message::Register(request) if matches!(request.key, RecordKey::Object(_)) => Feature::Data,
            Message::Object(inner) if matches!(**inner, ObjectMessage::Named { .. }) => Feature::QuotaTurns,
            Message::Object(_) => Feature::Data,
            Message::Files(_) => Feature::Files,
            _ => return,
        };
        if !self.supports(to, needs) {
            self.violation(format!("U1: the older peer {to} is sent {message:?}"));
        }
    }
}
