//! Soft state: what each peer hears of the others, late, in part, and through others where it must.

use std::sync::Arc;

use starling_base::{Instant, Span};
use starling_model::Report;
use starling_model::record::attempts::stop_cause::disk_hangs;
use starling_model::report::{HealthReport, Liveness, MemberView, View};
use starling_protocol::Input;

use super::{Event, World, shapes};

impl World {
    /// How often a peer's view is renewed; a large mesh gossips in longer rounds.
    pub(super) fn view_every(&self) -> Span {
        Span::millis(500).scale((self.machines.len() as u64).max(50), 50)
    }

    fn hears(&mut self, from: usize, to: usize) -> bool {
        if !self.gossips(from) || (!self.healed && self.rng.chance(0.2)) {
            return false;
        }
        !self.cut(from, to) || self.relay(from, to).is_some()
    }

    pub(super) fn gossip(&mut self, i: usize) {
        let every = self.view_every();
        self.at(every, Event::View(i));
        if !self.runs(i) {
            return;
        }
        let lag = if self.healed { Span::ZERO } else { self.scenario.faults.stale_gossip };
        for from in 0..self.machines.len() {
            if from == i || !self.hears(from, i) {
                continue;
            }
            self.merge_lists(from, i);
            let way = self.net.rtt.one_way(self.net.region[from], self.net.region[i]);
            let late = way + Span(self.rng.below(lag.0 + 1));
            let by = Instant(self.t.0.saturating_sub(late.0));
            let Some(soft) = self.machines[from].told(by).cloned() else { continue };
            let heard = self.machines[i].heard.entry(from).or_insert_with(|| (by, soft.clone()));
            if by >= heard.0 {
                *heard = (by, soft);
            }
        }
        let mut view = std::mem::take(&mut self.machines[i].views[0]);
        self.renew(i, Arc::make_mut(&mut view));
        self.machines[i].views[0] = view.clone();
        self.machines[i].views.swap(0, 1);
        self.input(i, Input::View(view));
    }

    /// In place, where the core has let go of it: making each report anew took a tenth of a run.
    fn renew(&self, me: usize, view: &mut View) {
        let m = &self.machines[me];
        let (every, lag) = (self.view_every(), self.scenario.faults.stale_gossip);
        let (suspect, lost) =
            (Span::secs(2) + every.scale(3, 1) + lag, Span::secs(7) + every.scale(5, 1) + lag);
        let mut reached = 0;
        let mut aside = 0;
        // A release sees only a closed cluster in that report.
        let has_stepped_aside =
            |member: &MemberView| m.release.is_none() && disk_hangs(member.report.as_deref());
        for (i, other) in self.machines.iter().enumerate() {
            if !m.list.has(i) {
                view.members.remove(&other.name);
                continue;
            }
            let heard = match i == me {
                true => m.published.back().map(|(_, soft)| (self.t, soft)),
                false => m.heard.get(&i).map(|(at, soft)| (*at, soft)),
            };
            let age = heard.as_ref().map_or(Span::FOREVER, |(at, _)| self.t.since(*at));
            let liveness = match age {
                _ if i == me => Liveness::Alive,
                a if a < suspect => Liveness::Alive,
                a if a < lost => Liveness::Suspect,
                _ => Liveness::Lost,
            };
            let member = view.members.entry(other.name.clone()).or_insert_with(|| MemberView {
                peer: other.name.clone(),
                store: other.store,
                witness: false,
                liveness,
                draining: false,
                report: None,
            });
            (member.store, member.liveness) = (other.store, liveness);
            member.draining = heard.is_some_and(|(_, soft)| soft.draining);
            let old = member.report.take();
            member.report = heard.map(|(at, soft)| {
                let mut shared = old.unwrap_or_else(|| self.steady_report(i).into());
                let report = Arc::make_mut(&mut shared);
                if report.queue.as_ref() != soft.queue.as_deref() {
                    report.queue = soft.queue.as_deref().cloned();
                }
                if report.build.as_ref() != soft.build.as_deref() {
                    report.build = soft.build.as_deref().cloned();
                }
                report.contact.clone_from(&soft.contact);
                self.label_caps(i, report);
                report.health = Some(HealthReport { disk_full: soft.disk_full, ..HealthReport::default() });
                (report.store, report.heard_at) = (other.store, m.clock(at));
                shared
            });
            if i != me && has_stepped_aside(member) {
                member.liveness = Liveness::Lost;
                aside += 1;
            }
            reached += usize::from(i != me && member.liveness == Liveness::Alive);
        }
        view.isolated = reached == 0 && view.members.len() > 1 + aside;
        if view.isolated {
            for member in view.members.values_mut() {
                if member.liveness == Liveness::Lost && !has_stepped_aside(member) {
                    member.liveness = Liveness::Suspect;
                }
            }
        }
    }

    /// What never changes of a peer's report.
    fn steady_report(&self, i: usize) -> Report {
        let mut capacity = shapes::capacity(self.net.region[i]);
        self.label_pool(i, &mut capacity);
        if self.sites.contains_key(&i) {
            capacity.backend = "slurm".into();
        }
        Report {
            peer: self.machines[i].name.clone(),
            store: self.machines[i].store,
            capacity: Some(capacity),
            queue: None,
            contact: None,
            health: None,
            build: None,
            links: Vec::new(),
            data: None,
            images: None,
            alerts: None,
            heard_at: Instant(0),
        }
    }
}
