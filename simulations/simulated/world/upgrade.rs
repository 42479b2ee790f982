//! Rolling upgrades from the releases, and the checks that an older peer is kept from what it lacks.
//!
//! An older peer runs today's core and only announces the release's version, so this tests how the others treat it.

use std::sync::Arc;

use starling_base::{Rng, Span};
use starling_model::JobSpec;
use starling_model::mesh::feature::Feature;
use starling_model::report::BuildReport;
use starling_protocol::message::{RecordKey, SPEAKS};
use starling_protocol::objects::ObjectMessage;
use starling_protocol::{Message, on_demand};

use super::membership::Plan;
use super::releases::{RELEASES, Release};
use super::{Bug, Event, Form, World};

/// The feature that a peer needs for each named message. A released peer would silently ignore a name that it lacks.
const NAMED_MESSAGES: [(&str, Feature); 15] = [
    ("quota-turn", Feature::QuotaTurns),
    ("submitter-turn", Feature::Turns),
    ("erase", Feature::Retention),
    ("search", Feature::Search),
    ("wanted", Feature::Adoption),
    ("catalog-buckets", Feature::ManyNames),
    ("over-disk-share", Feature::DiskShares),
    ("catalog-epoch", Feature::NameReclamation),
    ("catalog-tombstones", Feature::NameReclamation),
    ("queue-permit", Feature::NativeQueues),
    ("notice", Feature::Prestaging),
    ("prestage", Feature::Prestaging),
    ("relocation", Feature::Prestaging),
    ("move", Feature::QueueAhead),
    ("dependent", Feature::QueueAhead),
];

/// What a peer of today's version gossips.
pub fn todays_build() -> Arc<BuildReport> {
    Arc::new(BuildReport::speaking(SPEAKS))
}

impl World {
    fn releases(&self) -> &'static [Release] {
        self.scenario.releases.unwrap_or(&RELEASES)
    }

    /// Must be called before the machines boot. Some have been upgraded already.
    pub(super) fn plan_upgrade(&mut self) {
        if !self.has(Form::Upgrade) {
            return;
        }
        let releases = self.releases();
        let oldest = self.more.below(releases.len() as u64) as usize;
        let machines = self.machines.len();
        if machines - usize::from(self.has(Form::Members)) <= 3
            && (self.has(Form::Objects) || self.has(Form::Services))
            && !releases[oldest].has(Feature::Data)
        {
            // Until the third is upgraded an object has two replicas, and a pair does not outlive one of its disks.
            self.scenario.faults.lost_disk = Span::ZERO;
            self.scenario.faults.roll_back = Span::ZERO;
            if let Some(Plan::Shrink { first_dies, .. }) = &mut self.scenario.plan {
                *first_dies = false;
            }
        }
        // Dice of their own, so that the seeds which once failed keep their runs.
        let mut dice = Rng::new(self.scenario.seed ^ 0x7265_6c65);
        let is_mixed = self.scenario.releases.is_none() && dice.chance(0.33);
        let present = if is_mixed { &releases[oldest..] } else { &releases[oldest..=oldest] };
        for i in self.more.below(machines as u64) as usize..machines {
            let release = &present[dice.below(present.len() as u64) as usize];
            self.note(|w| format!("{} RUNS {}", w.machines[i].name, release.commit));
            self.machines[i].release = Some(release);
            if self.scenario.bug != Some(Bug::AnnouncesTooMuch) {
                self.machines[i].build = Arc::new(release.build());
            }
            let at = Span(self.more.below(self.scenario.chaos_for.0));
            self.at(at, Event::Upgrade(i));
        }
    }

    pub(super) fn upgrade(&mut self, i: usize) {
        self.note(|w| format!("{} IS UPGRADED", w.machines[i].name));
        let release = self.machines[i].release.take();
        self.machines[i].build = todays_build();
        if self.machines[i].core.is_some() {
            self.fault("upgrade");
            self.upgraded_from.extend(release.map(|release| release.commit));
            self.resume(i, None);
            self.stop_process(i);
            self.boot(i);
        }
    }

    /// Makes some jobs need a named feature that only some of the releases with names have.
    pub(super) fn need_late_feature(&self, spec: &mut JobSpec, shape: &mut Rng) {
        let is_plain = spec.groups.list.is_empty() && spec.array.is_none();
        let have_names = self.releases().iter().any(|release| release.has(Feature::JobOptions));
        if self.has(Form::Upgrade) && have_names && is_plain && shape.chance(0.2) {
            let mut options = spec.options();
            options.leader_rank = Some(0);
            spec.set_options(&options);
        }
    }

    pub(super) fn supports(&self, i: usize, feature: Feature) -> bool {
        self.machines[i].release.is_none_or(|release| release.has(feature))
    }

    pub(super) fn can_read(&self, i: usize, spec: &JobSpec) -> bool {
        spec.features().all(|feature| self.supports(i, feature))
    }

    pub(super) fn check_not_older(&mut self, to: usize, message: &Message) {
        let Some(release) = self.machines[to].release else { return };
        let understands = match message {
            Message::Register(request) if matches!(request.key, RecordKey::Object(_)) => {
                release.has(Feature::Data)
            }
            Message::Object(inner) => match &**inner {
                // A name that is not listed is newer than every release.
                ObjectMessage::Named { name, .. } => {
                    NAMED_MESSAGES.iter().any(|(known, feature)| known == name && release.has(*feature))
                }
                _ => release.has(Feature::Data),
            },
            Message::Files(_) => release.has(Feature::Files),
            Message::ClaimStateWith { prospects, .. }
                if prospects.staging.iter().any(on_demand::is_rental) =>
            {
                release.has(Feature::OnDemand)
            }
            _ => true,
        };
        if !understands {
            self.violation(format!("U1: the older peer {to} ({}) is sent {message:?}", release.commit));
        }
    }
}
