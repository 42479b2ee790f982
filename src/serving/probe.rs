//! Decides from probes and from real requests whether a replica is starting, ready, unready or failed.

use starling_base::{Instant, Span};

use crate::report::ReplicaState;
use crate::settings::Settings;

/// This many failed readiness probes in a row make a ready replica unready.
const MISSES_MAX: u32 = 3;
/// This many failed requests in a row take a replica out for a pause, whatever its probes say.
const BROKEN_MAX: u32 = 5;
const PAUSE: Span = Span::secs(5);
/// A replica that needs this many pauses with no successful request between them has failed.
const PAUSES_MAX: u32 = 3;
/// A starting replica is probed at least this often, so that it gets requests soon after it is ready.
const STARTING_INTERVAL_MAX: Span = Span::millis(500);

/// Which path to ask.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    /// `ready`.
    Ready,
    /// `live`. It is asked only if the service has that path, and only once the replica has been ready.
    Live,
}

/// The health of one replica. The caller runs one probe at a time, as [`Probe::next`] says.
#[derive(Debug, Clone)]
pub struct Probe {
    state: ReplicaState,
    failure: Option<String>,
    next: (Instant, Check),
    /// When it was last ready, or else when it started.
    ready_at: Instant,
    /// Since when the liveness probe has failed.
    dead_since: Option<Instant>,
    misses: u32,
    broken: u32,
    pauses: u32,
    paused_until: Instant,
}

impl Probe {
    /// A replica whose program has just started, or that was adopted after a restart of the peer.
    pub fn new(now: Instant) -> Self {
        Self {
            state: ReplicaState::Starting,
            failure: None,
            next: (now, Check::Ready),
            ready_at: now,
            dead_since: None,
            misses: 0,
            broken: 0,
            pauses: 0,
            paused_until: now,
        }
    }

    /// The replica's state. Draining is the caller's own knowledge, and is never returned.
    pub fn state(&self) -> ReplicaState {
        self.state
    }

    /// Why it has failed.
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// When the next probe is due, and which. A failed replica is not probed.
    pub fn next(&self) -> Option<(Instant, Check)> {
        (self.state != ReplicaState::Failed).then_some(self.next)
    }

    /// Notes the result of the probe that [`Probe::next`] asked for. `ok` means 2xx within `probe_timeout`.
    pub fn observe(&mut self, now: Instant, ok: bool, settings: &Settings) -> ReplicaState {
        let Some((_, check)) = self.next() else { return self.state };
        if check == Check::Ready {
            self.note_readiness(now, ok);
        }
        let started = self.state != ReplicaState::Starting;
        if started && (check == Check::Live || settings.live.is_none()) {
            self.dead_since = if ok { None } else { self.dead_since.or(Some(now)) };
        }
        if self.dead_since.is_some_and(|since| !ok && now.since(since) >= settings.dead_after) {
            self.fail(format!("its liveness probe failed for {}", settings.dead_after));
        } else if self.state != ReplicaState::Ready && now.since(self.ready_at) >= settings.start_timeout {
            self.fail(format!("it was not ready within start_timeout ({})", settings.start_timeout));
        }
        self.next = match (started, check, &settings.live) {
            (false, ..) => (now + settings.probe_interval.min(STARTING_INTERVAL_MAX), Check::Ready),
            (true, Check::Ready, Some(_)) => (now, Check::Live),
            _ => (now + settings.probe_interval, Check::Ready),
        };
        self.state
    }

    /// Notes how a real request ended, which exposes a replica that lies about its readiness.
    ///
    /// `ok` is false if the replica could not be reached, timed out, broke its stream, or answered 502, 503 or 504.
    /// Other answers count as true, 500 too, because a caller's bad input can cause them. Do not report a request that
    /// its client left.
    pub fn request_ended(&mut self, now: Instant, ok: bool) -> ReplicaState {
        if ok {
            (self.broken, self.pauses) = (0, 0);
        } else if self.state == ReplicaState::Ready {
            self.broken += 1;
            if self.broken >= BROKEN_MAX {
                (self.state, self.paused_until) = (ReplicaState::Unready, now + PAUSE);
                (self.broken, self.pauses) = (0, self.pauses + 1);
            }
            if self.pauses >= PAUSES_MAX {
                self.fail(format!(
                    "it passes its probes, but {} requests in a row failed",
                    BROKEN_MAX * PAUSES_MAX
                ));
            }
        }
        self.state
    }

    fn note_readiness(&mut self, now: Instant, ok: bool) {
        self.misses = if ok { 0 } else { self.misses.saturating_add(1) };
        if ok {
            self.ready_at = now;
            if now >= self.paused_until {
                self.state = ReplicaState::Ready;
            }
        } else if self.state == ReplicaState::Ready && self.misses >= MISSES_MAX {
            self.state = ReplicaState::Unready;
        }
    }

    fn fail(&mut self, why: String) {
        (self.state, self.failure) = (ReplicaState::Failed, Some(why));
    }
}

#[cfg(test)]
mod tests {
    use ReplicaState::{Failed, Ready, Starting, Unready};

    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant(seconds * 1_000_000)
    }

    /// Runs the probes that are due up to this second.
    fn run(probe: &mut Probe, settings: &Settings, until: u64, ready: bool, live: bool) -> ReplicaState {
        while let Some((due, check)) = probe.next().filter(|(due, _)| *due <= at(until)) {
            probe.observe(due, if check == Check::Ready { ready } else { live }, settings);
        }
        probe.state()
    }

    fn with_live() -> Settings {
        Settings { live: Some("/live".into()), ..Settings::new("/ready") }
    }

    #[test]
    fn a_slow_starter_has_until_the_start_timeout() {
        let (mut slow, settings) = (Probe::new(at(0)), with_live());
        assert_eq!(run(&mut slow, &settings, 1_799, false, false), Starting);
        let mut never = slow.clone();
        assert_eq!(run(&mut slow, &settings, 1_800, true, true), Ready);
        assert_eq!(run(&mut never, &settings, 1_800, false, false), Failed);
        assert!(never.failure().unwrap().contains("start_timeout") && never.next().is_none());
        assert_eq!(never.observe(at(1_801), true, &settings), Failed);
    }

    #[test]
    fn a_hung_replica_is_taken_out_and_then_fails() {
        let (mut probe, settings) = (Probe::new(at(0)), Settings::new("/ready"));
        assert_eq!(run(&mut probe, &settings, 0, true, true), Ready);
        assert_eq!(run(&mut probe, &settings, 4, false, false), Ready);
        assert_eq!(run(&mut probe, &settings, 30, false, false), Unready);
        assert_eq!(run(&mut probe.clone(), &settings, 100, true, true), Ready);
        assert_eq!(run(&mut probe, &settings, 32, false, false), Failed);
    }

    #[test]
    fn liveness_is_separate_if_it_has_a_path() {
        let (mut probe, settings) = (Probe::new(at(0)), with_live());
        run(&mut probe, &settings, 0, true, true);
        assert_eq!(run(&mut probe.clone(), &settings, 40, true, false), Failed);
        assert_eq!(run(&mut probe, &settings, 600, false, true), Unready);
        assert_eq!(run(&mut probe, &settings, 1_800, false, true), Failed);
    }

    #[test]
    fn a_replica_that_lies_is_paused_and_then_fails() {
        let (mut probe, settings) = (Probe::new(at(0)), Settings::new("/ready"));
        for (now, expected) in [(0, Unready), (10, Unready), (20, Failed)] {
            assert_eq!(run(&mut probe, &settings, now, true, true), Ready);
            let mut recovered = probe.clone();
            recovered.request_ended(at(now), true);
            for _ in 0..50 {
                probe.request_ended(at(now), false);
                recovered.request_ended(at(now), false);
            }
            assert_eq!(
                (run(&mut probe, &settings, now + 4, true, true), recovered.state()),
                (expected, Unready)
            );
        }
    }
}
