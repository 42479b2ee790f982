//! Jobs that keep queuing while they run, and the time limits at which their sites stop them.

use starling_base::{Rng, Span, WallTime};
use starling_model::record::attempts::stop_cause::StopCause;
use starling_model::{JobSpec, Outcome};
use starling_protocol::api::StartCommand;
use starling_protocol::data::DataEvent;

use super::files::DataWork;
use super::{Event, Form, World};

/// Only the longest has a stage between half-time and the last seconds.
const LIMITS: [Span; 3] = [Span::secs(6), Span::secs(12), LIMIT_MAX];
pub(super) const LIMIT_MAX: Span = Span::secs(26);

impl World {
    /// Gives most jobs with stored checkpoints the key.
    pub(super) fn keep_queuing(&self, spec: &mut JobSpec, shape: &mut Rng) {
        if self.has(Form::Queuing) && spec.outlasts_site_limits() && shape.chance(0.7) {
            let mut options = spec.options();
            options.keep_queuing = true;
            options.shortest_run = shape.chance(0.7).then_some(Span::secs(2));
            spec.set_options(&options);
        }
    }

    /// Plans the stop of such a job's attempt at its site's limit, until the faults heal. Returns how long its work
    /// takes then, which is too long for this attempt.
    pub(super) fn limit_attempt(&mut self, i: usize, start: &StartCommand) -> Option<Span> {
        let key = start.key;
        if !start.spec.options().keep_queuing {
            return None;
        }
        self.note_use(Form::Queuing, key.epoch.0 > 1);
        // The checks of reservations rely on `max_runtime`.
        if self.healed || start.spec.max_runtime.is_some() || self.saves_nothing(key) {
            return None;
        }
        let limit = LIMITS[(key.job.ring_key().wrapping_add(key.epoch.0) % 3) as usize];
        let at = WallTime((self.t + limit).0 / 1_000);
        let news = DataWork::Tell(DataEvent::LimitStop(key, at));
        self.at(Span(1), Event::Data(i, self.machines[i].life, Box::new(news)));
        self.at(limit, Event::Killed(i, key, Outcome::Stopped(StopCause::SiteLimit.sentence("of the site"))));
        self.continuations.timed_out.insert(key.job);
        Some(limit + Span::secs(1))
    }
}
