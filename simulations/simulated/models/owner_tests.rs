//! The production core in the traces that the models found to be dangerous.

use std::collections::BTreeMap;

use starling_base::{BoundedVec, Home, Instant, PeerName, Span, StoreId, WallTime};
use starling_core::Peer;
use starling_core::register::acceptor::{Acceptor, Room};
use starling_model::record::{Change, ContactChange, contact_id};
use starling_model::report::{Liveness, MemberView, View};
use starling_model::{ContactRecord, JobRecord, Placement};
use starling_protocol::api::Output;
use starling_protocol::message::{
    Ballot, Message, Origin, RecordKey, RegisterAnswer, RegisterBody, RegisterRequest,
};
use starling_protocol::value::Value;
use starling_protocol::{CoreConfig, DiskImage, Input, Now};

use super::fixtures;
use super::models::production::{name, new_job};

/// Home h1 as a whole peer; h2 and h3 as acceptors; cluster c1 as the test itself.
struct Homes {
    now: Instant,
    peer: Peer,
    others: BTreeMap<PeerName, (StoreId, Acceptor)>,
    homes: Vec<Home>,
}

impl Homes {
    fn new(rho_milli: u64) -> Self {
        let homes = new_job().birth.homes.to_vec();
        let cfg = CoreConfig {
            rho_milli,
            jobs_max: 10,
            rehome_after: Span::FOREVER,
            retain: Span::FOREVER,
            retain_jobs: 10,
            ..fixtures::config(homes[0].peer.clone(), homes[0].store, Vec::new())
        };
        let now = Now { mono: Instant(0), wall: WallTime(0) };
        let (peer, _) = Peer::recover(cfg, &DiskImage::default(), now).expect("an empty disk");
        let others = homes[1..].iter().map(|h| (h.peer.clone(), (h.store, Acceptor::default()))).collect();
        let mut all = Homes { now: now.mono, peer, others, homes };
        let stores = all.homes.iter().map(|h| (h.peer.clone(), h.store));
        let member = |(peer, store): (PeerName, StoreId)| {
            let liveness = Liveness::Alive;
            (
                peer.clone(),
                MemberView { peer, store, witness: false, liveness, draining: false, report: None },
            )
        };
        let members = stores.chain([(name("c1"), StoreId([8; 16]))]).map(member).collect();
        all.step(Input::View(View { members, isolated: false }.into()));
        all
    }

    fn step(&mut self, input: Input) {
        let now = Now { mono: self.now, wall: WallTime(self.now.0 / 1000) };
        let mut inputs = vec![input];
        while let Some(input) = inputs.pop() {
            for output in self.peer.step(now, input) {
                let Output::Send { to, message, .. } = output else { continue };
                if to == self.homes[0].peer {
                    inputs.push(Input::Message { from: to, message });
                } else if let Message::Register(request) = message
                    && self.others.contains_key(&to)
                {
                    let answer = self.ask(&to, &request);
                    inputs.push(Input::Message { from: to, message: Message::Answer(answer) });
                }
            }
        }
    }

    fn ask(&mut self, home: &PeerName, request: &RegisterRequest) -> RegisterAnswer {
        let (store, acceptor) = self.others.get_mut(home).expect("a home");
        let room = Room { disk_full: false, jobs_max: 10 };
        let body = acceptor.handle((home, *store), &name("h1"), request, room).answer;
        RegisterAnswer { op: request.op, key: request.key, store: *store, body }
    }

    /// An accept from some proposer reaches these homes (by number).
    fn accept(&mut self, ballot: (u64, &str), origin: &Origin, value: &Value, reaches: &[usize]) {
        let (round, proposer) = ballot;
        for home in reaches.iter().map(|i| self.homes[*i].clone()).collect::<Vec<_>>() {
            let request = RegisterRequest {
                op: round,
                key: origin.key(),
                generation: 0,
                store: home.store,
                body: RegisterBody::Accept {
                    ballot: Ballot { round, proposer: proposer.into(), boot: 1 },
                    value: value.encode().expect("small"),
                    next: None,
                    origin: Some(origin.clone()),
                },
            };
            if home.peer == self.homes[0].peer {
                self.step(Input::Message { from: name(proposer), message: Message::Register(request) });
            } else {
                self.ask(&home.peer, &request);
            }
        }
    }

    fn pass(&mut self, time: Span) {
        let end = self.now + time;
        while self.now < end {
            self.now = self.now + Span::millis(500);
            self.step(Input::Tick);
        }
    }

    fn job_at(&self, home: usize, key: RecordKey) -> JobRecord {
        let slot = self.others[&self.homes[home].peer].1.slot(&key).expect("held");
        match &slot.value {
            Some(Value::Job(record)) => (**record).clone(),
            other => panic!("{other:?}"),
        }
    }
}

/// A job of grace 120 s runs at c1, whose contact is renewed all the time. One takeover of that contact
/// reaches h1 only and is never chosen. The job must not be freed.
/// The models found that it was: a value that h1 alone held was taken as the end of the incarnation.
#[test]
fn a_takeover_that_was_never_chosen_frees_nothing() {
    renewed_all_the_time(true);
}

#[test]
fn a_contact_that_is_renewed_frees_nothing() {
    renewed_all_the_time(false);
}

impl Homes {
    /// A job of grace 120 s is placed at c1, whose contact all homes hold at its first renewal.
    fn with_job() -> (Self, RecordKey) {
        Self::with_job_and_drift(10)
    }

    fn with_job_and_drift(rho_milli: u64) -> (Self, RecordKey) {
        let mut homes = Homes::new(rho_milli);
        let placement = Placement {
            cluster: name("c1"),
            contact: contact_id(&name("c1"), 1, &homes.homes),
            incarnation: 1,
            series: 1,
            contact_homes: homes.held(),
            at: WallTime(1),
        };
        let job = new_job();
        let placed = job.apply(&Change::Place { placement, epoch: job.epoch.next() }).expect("it is pending");
        let (origin, key) = (Origin::Job(placed.birth.clone()), RecordKey::Job(placed.id()));
        homes.contact((1, "c1"), homes.renewal(1), &[0, 1, 2]);
        homes.accept((1, "h1"), &origin, &Value::job(placed), &[0, 1, 2]);
        (homes, key)
    }

    fn held(&self) -> BoundedVec<Home, 5> {
        self.homes.clone().try_into().expect("three")
    }

    fn renewal(&self, counter: u64) -> ContactRecord {
        ContactRecord {
            cluster: name("c1"),
            series: 1,
            homes: self.held(),
            incarnation: 1,
            nonce: (1, counter),
            holder: name("c1"),
            taken_after: None,
            ext: BTreeMap::new(),
        }
    }

    /// What h2 makes of that renewal.
    fn takeover(&self, counter: u64) -> ContactRecord {
        let change =
            ContactChange::TakeOver { expect: (1, (1, counter)), nonce: (1, 1 << 40), by: name("h2") };
        self.renewal(counter).apply(&change).expect("it is that renewal")
    }

    fn contact(&mut self, ballot: (u64, &str), record: ContactRecord, reaches: &[usize]) {
        let origin = Origin::Contact(name("c1"), 1, self.homes.clone());
        self.accept(ballot, &origin, &Value::Contact(Box::new(record)), reaches);
    }

    /// The second in which the job is freed.
    fn freed_at(&mut self, key: RecordKey) -> u64 {
        while self.job_at(1, key).losses + self.job_at(2, key).losses == 0 {
            assert!(self.now < Instant(0) + Span::secs(600), "never");
            self.pass(Span::millis(500));
        }
        self.now.0 / 1_000_000
    }
}

fn renewed_all_the_time(tried: bool) {
    let (mut homes, key) = Homes::with_job();
    let placed = homes.job_at(1, key);
    homes.pass(Span::secs(2));
    // Another home's takeover, at ballot 2, gets no further than h1.
    if tried {
        homes.contact((2, "h2"), homes.takeover(1), &[0]);
    }
    // The cluster goes on renewing, at higher ballots. A majority has each renewal, and h1 hears of it.
    for renewal in 0..40 {
        homes.pass(Span::secs(5));
        homes.contact((3 + renewal, "c1"), homes.renewal(2 + renewal), &[1, 2, 0]);
    }
    let now = homes.job_at(1, key);
    assert_eq!((&now.placement, now.losses), (&placed.placement, 0), "{}", now.reason);
}

/// At second 60 another home, with a job of a shorter grace, takes over after the renewal of second 0.
#[test]
fn after_anothers_takeover_the_wait_counts_from_the_last_renewal() {
    let (mut homes, key) = Homes::with_job();
    homes.pass(Span::secs(60));
    homes.contact((9, "h2"), homes.takeover(1), &[0, 1, 2]);
    assert_eq!(homes.freed_at(key), 125);
}

/// The last renewal is of second 60, and is gone before h1 reads again: the guard lets the attempt run until second 180.
#[test]
fn a_last_renewal_that_was_not_seen_is_not_timed_by_an_older_one() {
    let (mut homes, key) = Homes::with_job();
    homes.pass(Span::secs(60));
    homes.contact((8, "c1"), homes.renewal(2), &[1, 2]);
    homes.contact((9, "h2"), homes.takeover(2), &[0, 1, 2]);
    assert!((185..=196).contains(&homes.freed_at(key)), "{:?}", homes.now);
}

/// A build that does not say after which renewal it took over.
#[test]
fn after_an_older_builds_takeover_the_wait_begins_anew() {
    let (mut homes, key) = Homes::with_job();
    homes.pass(Span::secs(60));
    homes.contact((9, "h2"), ContactRecord { taken_after: None, ..homes.takeover(1) }, &[0, 1, 2]);
    assert!((185..=196).contains(&homes.freed_at(key)), "{:?}", homes.now);
}

/// A guard that is a tenth slow stops after 133.3 s, which a home that is a tenth fast sees as 146.7; the margin comes after that.
#[test]
fn a_fast_home_waits_out_a_slow_guard() {
    let (mut homes, key) = Homes::with_job_and_drift(100);
    assert_eq!(homes.freed_at(key), 150);
}
