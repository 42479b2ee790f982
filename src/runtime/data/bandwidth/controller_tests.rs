//! The controller against a fluid model of a link.

use std::time::Duration;

use super::controller::{Controller, Finding, Sample};

const MB: f64 = 1e6;

/// Rates are bytes per second, and times are seconds.
struct Link {
    controller: Controller,
    capacity: f64,
    rtt: f64,
    /// The longest queue that TCP builds in the network. The rest waits at the sender.
    queue_max: f64,
    /// What the two ends can do, or what a quota lets them.
    demand: f64,
    throttled: bool,
    /// Delay that is not ours, from other traffic or a busy CPU.
    foreign: f64,
    pending: f64,
    findings: Vec<Finding>,
}

impl Link {
    fn new(capacity: f64, rtt: f64, queue_max: f64) -> Self {
        let controller = Controller::new(Some(Duration::from_secs_f64(rtt)));
        let (demand, throttled, foreign, pending) = (1_000.0 * MB, false, 0.0, 0.0);
        Self {
            controller,
            capacity,
            rtt,
            queue_max,
            demand,
            throttled,
            foreign,
            pending,
            findings: Vec::new(),
        }
    }

    fn round_trip(&self) -> f64 {
        self.rtt + self.foreign + (self.pending / self.capacity).min(self.queue_max)
    }

    /// Returns the average rate and the longest queue.
    fn run(&mut self, seconds: f64) -> (f64, f64) {
        let (mut now, mut bytes, mut longest) = (0.0, 0.0, 0.0_f64);
        while now < seconds {
            let took = self.round_trip().max(0.025);
            let limit = self.controller.rate().map_or(f64::MAX, |rate| rate as f64);
            let room = self.capacity * (took + self.queue_max + 2.0 * self.rtt + 0.05) - self.pending;
            let sent = (self.demand.min(limit) * took).min(room.max(0.0));
            let delivered = (self.pending + sent).min(self.capacity * took);
            self.pending += sent - delivered;
            let rtt = self.round_trip();
            self.findings.extend(self.controller.observe(Sample {
                took: Duration::from_secs_f64(took),
                rtt: Duration::from_secs_f64(rtt),
                send_rate: sent / took,
                paced: limit <= self.demand,
                delivered: delivered as u64,
                backlogged: (self.pending > self.capacity * (self.queue_max + 0.02)).into(),
                throttled: self.throttled || limit <= self.demand,
            }));
            (now, bytes) = (now + took, bytes + delivered);
            longest = longest.max(rtt - self.rtt - self.foreign);
        }
        (bytes / now, longest)
    }

    fn assert_share(&mut self) {
        let (rate, queue) = self.run(200.0);
        let about = format!("{} B/s, {} s, {} s", self.capacity, self.rtt, self.queue_max);
        assert!((0.74..=0.8).contains(&(rate / self.capacity)), "{rate} B/s on {about}");
        assert!(queue <= 0.05_f64.max(self.rtt / 2.0), "a queue of {queue} s on {about}");
    }
}

#[test]
fn a_full_link_is_measured_and_then_used_to_at_most_80_percent() {
    for (capacity, rtt) in [(MB, 0.0003), (12.0 * MB, 0.0003), (MB, 0.02), (12.0 * MB, 0.1), (4.0 * MB, 0.2)]
    {
        for queue_max in [0.005, 0.4] {
            let mut link = Link::new(capacity, rtt, queue_max);
            link.run(30.0);
            link.assert_share();
            let Some(Finding::Capacity(found)) = link.findings.last() else { panic!("{:?}", link.findings) };
            assert!((*found as f64 / capacity - 1.0).abs() < 0.05, "{found} of {capacity}");
        }
    }
}

#[test]
fn the_share_follows_a_capacity_that_changes() {
    for queue_max in [0.005, 0.4] {
        let mut link = Link::new(10.0 * MB, 0.02, queue_max);
        for capacity in [10.0 * MB, 2.0 * MB, 40.0 * MB] {
            link.capacity = capacity;
            link.run(60.0);
            link.assert_share();
        }
    }
}

#[test]
fn a_rising_round_trip_halves_the_rate_until_it_falls_again() {
    let mut link = Link::new(10.0 * MB, 0.05, 0.4);
    link.run(45.0);
    let (before, findings) = (link.controller.rate().expect("is limited"), link.findings.len());
    link.foreign = 0.05;
    link.run(0.35);
    assert!(link.controller.is_backing_off() && link.controller.rate() <= Some(before / 2));
    link.run(1.0);
    assert!(link.controller.rate() <= Some(before / 4));
    link.foreign = 0.0;
    link.run(6.0);
    assert_eq!(link.controller.rate(), Some(before));
    assert_eq!(link.findings.len(), findings, "the lowered rates say nothing about the link");
}

#[test]
fn a_longer_route_slows_transfers_only_for_a_while() {
    let mut link = Link::new(10.0 * MB, 0.02, 0.4);
    link.run(45.0);
    link.rtt = 0.1;
    link.run(25.0);
    link.assert_share();
}

#[test]
fn links_that_are_not_congested_get_no_limit() {
    let loopback = Link { demand: 300.0 * MB, ..Link::new(5_000.0 * MB, 0.0001, 0.0) };
    let busy_cpu = Link { foreign: 0.08, demand: 20.0 * MB, ..Link::new(5_000.0 * MB, 0.0001, 0.0) };
    let lan = Link::new(117.0 * MB, 0.0003, 0.003);
    let tcp_window = Link::new(30.0 * MB, 0.1, 0.0);
    for mut link in [loopback, busy_cpu, lan, tcp_window] {
        let (rate, _) = link.run(60.0);
        assert!(rate > 0.999 * link.demand.min(link.capacity), "{rate} of {}", link.capacity);
        let Some(Finding::Carried(bytes, took)) = link.findings.last() else { panic!("{:?}", link.findings) };
        assert!((*bytes as f64 / took.as_secs_f64() / rate - 1.0).abs() < 0.01);
    }
}

#[test]
fn a_local_link_that_stops_being_full_loses_its_limit() {
    let mut link = Link { demand: 50.0 * MB, ..Link::new(20.0 * MB, 0.0002, 0.005) };
    link.run(1.5);
    assert!(link.controller.rate().is_some());
    link.capacity = 5_000.0 * MB;
    link.run(8.0);
    assert_eq!(link.controller.rate(), None);
}

#[test]
fn throttled_and_tiny_transfers_are_not_reported() {
    let mut quota = Link { demand: 5.0 * MB, throttled: true, ..Link::new(12.0 * MB, 0.1, 0.4) };
    assert!(quota.run(60.0).0 > 4.99 * MB);
    quota.foreign = 0.1;
    quota.run(2.0);
    assert!(quota.controller.is_backing_off());
    quota.foreign = 0.0;
    quota.run(10.0);
    assert!(quota.run(60.0).0 > 4.99 * MB);
    let mut tiny = Link { demand: 10.0 * MB, ..Link::new(100.0 * MB, 0.001, 0.4) };
    tiny.run(0.3);
    assert_eq!((quota.findings, tiny.findings), (vec![], vec![]));
}
