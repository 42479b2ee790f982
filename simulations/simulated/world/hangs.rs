//! Disks that hang and return. The peer goes on without its disk until the production's watch makes it step aside.

use starling_base::{Rng, Span};
use starling_protocol::disk_watch::{DiskWatch, LOOK_EVERY, while_hanging};

use super::machine::Soft;
use super::{Event, Form, World};

/// A disk that hangs now.
pub struct Hang {
    watch: DiskWatch,
    looks_left: u64,
    /// What the peer gossiped before it stepped aside, once it has.
    aside: Option<Soft>,
    /// What waits for the disk, or for the peer's return.
    held: Vec<Event>,
}

impl World {
    /// Plans up to three hangs, with dice of their own. About half of them last long enough for a failover.
    pub(super) fn plan_hangs(&mut self) {
        if !self.has(Form::Hangs) {
            return;
        }
        let mut dice = Rng::new(self.scenario.seed ^ 0x6861_6e67);
        let longest = (self.scenario.grace + self.scenario.takeover_after()).scale(2, 1);
        for _ in 0..=dice.below(3) {
            let machine = dice.below(self.machines.len() as u64) as usize;
            let looks = 1 + dice.below(longest.0 / LOOK_EVERY.0);
            self.at(Span(dice.below(self.scenario.chaos_for.0)), Event::DiskHangs(machine, looks));
        }
    }

    pub(super) fn hang_disk(&mut self, i: usize, looks: u64) {
        if self.healed || !self.runs(i) || self.machines[i].hang.is_some() {
            return;
        }
        self.fault("hung-disk");
        self.note(|w| format!("{}'s DISK HANGS", w.machines[i].name));
        let watch = DiskWatch::new(self.scenario.grace);
        self.machines[i].hang = Some(Hang { watch, looks_left: looks, aside: None, held: Vec::new() });
        self.at(LOOK_EVERY, Event::DiskLook(i, self.machines[i].life));
    }

    pub(super) fn stands_aside(&self, i: usize) -> bool {
        self.machines[i].hang.as_ref().is_some_and(|hang| hang.aside.is_some())
    }

    /// Keeps an event that needs a hanging disk, or a peer that has stepped aside. Returns any other event.
    pub(super) fn hold_for_disk(&mut self, event: Event) -> Option<Event> {
        let Some((i, true)) = event.needs() else { return Some(event) };
        let machine = &mut self.machines[i];
        let Some(hang) = &mut machine.hang else { return Some(event) };
        let is_held = match event {
            Event::Deliver { .. } | Event::Flash { .. } if hang.aside.is_some() => return None,
            Event::Synced(..) => machine.unsynced.front().is_some_and(|batch| !batch.writes.is_empty()),
            Event::Data(..) => true,
            _ => hang.aside.is_some(),
        };
        if !is_held {
            return Some(event);
        }
        hang.held.push(event);
        None
    }

    pub(super) fn look_at_disk(&mut self, i: usize, life: u64) {
        let may_step_aside = self.runs(i) && self.machines[i].release.is_none();
        let now = self.t;
        let machine = &mut self.machines[i];
        if machine.life != life {
            return;
        }
        let Some(hang) = &mut machine.hang else { return };
        hang.looks_left -= 1;
        if hang.looks_left == 0 {
            return self.thaw_disk(i);
        }
        if may_step_aside && hang.watch.look(machine.unsynced.len() as u64, 0) {
            hang.aside = Some(machine.published.back().map(|(_, soft)| (**soft).clone()).unwrap_or_default());
            machine.publish(now, |soft| {
                let queue = soft.queue.take().unwrap_or_default();
                soft.queue = Some(while_hanging(&queue).into());
            });
            self.note(|w| format!("{} STEPS ASIDE", w.machines[i].name));
            self.note_use(Form::Hangs, true);
        }
        self.at(LOOK_EVERY, Event::DiskLook(i, life));
    }

    pub(super) fn thaw_disk(&mut self, i: usize) {
        let Some(hang) = self.machines[i].hang.take() else { return };
        self.note(|w| format!("{}'s DISK ANSWERS", w.machines[i].name));
        if let Some(before) = hang.aside {
            let now = self.t;
            self.machines[i].publish(now, |soft| soft.queue = before.queue);
        }
        for (place, event) in hang.held.into_iter().enumerate() {
            self.at(Span(place as u64), event);
        }
    }
}
