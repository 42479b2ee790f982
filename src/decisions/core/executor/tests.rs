//! Tests how a cluster handles an attempt that has ended before the job's record says so.

use std::collections::BTreeMap;

use starling_base::{BoundedVec, ContactId, Epoch, Home, Instant, JobId, Span, StoreId, TraceId, WallTime};
use starling_model::record::trace::{self, SpanNote};
use starling_model::record::{Birth, Change};
use starling_model::{Outcome, Placement, Resources};
use starling_protocol::api::{
    AttemptKey, AttemptView, BackendCommand, BackendEvent, CoreConfig, DiskImage, NodeShare, Now, Output,
    StopReason, Table, Write,
};
use starling_protocol::message::{Claim, Message, Prospects, Terms};

use super::attempts::attempt::{
    Attempt, Closed, ClosedAttempts, DONE_MAX, NextBinding, Phase, Row, Trail, row_key,
};
use super::requests::{HeldOffer, QueuedRequest};
use super::{Executor, USAGE_KEY};
use crate::Peer;
use crate::register::acceptor::Value;
use crate::register::proposer::{OpResult, PATIENCE};
use crate::register::rollback_detection::MARK_KEY;
use crate::testing::{config, name, spec};

mod edited_nodes;

const STORE: StoreId = StoreId([1; 16]);

/// A peer that finds the row of an ended attempt on its disk; the record's home is another peer.
fn peer() -> (Peer, AttemptKey, Birth) {
    let replica = Home { peer: name("b"), store: StoreId([2; 16]) };
    let homes = BoundedVec::try_from(vec![replica]).expect("one");
    let birth = Birth { tenant: "t".into(), minter: name("b"), sequence: 1, homes };
    let at = WallTime(5);
    let row = Row {
        birth: birth.clone(),
        epoch: Epoch(1),
        spec: spec(),
        shares: Vec::new(),
        node_names: Vec::new(),
        binding: (ContactId([3; 20]), 1),
        moving_to: None,
        preempted: None,
        closed: Some(Closed {
            has_new_files: false,
            totals: Default::default(),
            outcome: Outcome::Exited(0),
            started_at: Some(at),
            at,
            note: None,
            nodes: None,
        }),
        trail: None,
        grace: None,
    };
    let key = AttemptKey { job: birth.id(), epoch: Epoch(1) };
    let mut disk = DiskImage::default();
    let bytes = serde_json::to_vec(&row).expect("plain");
    disk.tables.entry(Table::Attempts).or_default().insert(row_key(&key), bytes);
    // It was used before.
    let mark = (MARK_KEY.to_vec(), 9u64.to_be_bytes().to_vec());
    disk.tables.entry(Table::Meta).or_default().extend([mark]);
    let now = Now { mono: Instant(1), wall: WallTime(1) };
    let (mut peer, _) = Peer::recover(config("a", STORE), &disk, now).expect("its disk");
    peer.out.clear();
    (peer, key, birth)
}

fn second_claim(birth: Birth) -> Claim {
    Claim { epoch: Epoch(2), ..crate::tests::mesh::claim(birth, Resources::default()) }
}

#[test]
fn a_job_that_ended_here_is_not_claimed_again_before_that_is_told() {
    let (mut peer, key, birth) = peer();
    let claim = second_claim(birth);
    peer.on_placement_request(name("b"), claim.clone(), Terms::default());
    let said = peer.out.iter().find_map(|o| match o {
        Output::Send { message: Message::ClaimState { refused, .. }, .. } => refused.clone(),
        _ => None,
    });
    assert!(said.is_some_and(|why| why.contains("is still recording")), "{:?}", peer.out);
    // And the record is told at once.
    let told = |o: &Output| matches!(o, Output::Send { message: Message::Register(_), .. });
    assert!(peer.out.iter().any(told), "{:?}", peer.out);
    // Once it is told another reason counts: this peer runs nothing at all.
    peer.out.clear();
    peer.with(|parts, cx| parts.executor.on_end_recorded(cx, key, OpResult::Forgotten));
    peer.on_placement_request(name("b"), claim, Terms::default());
    let refusals: Vec<&Output> = peer.out.iter().filter(|o| matches!(o, Output::Send { .. })).collect();
    assert!(format!("{refusals:?}").contains("does not fit"), "{refusals:?}");
}

#[test]
fn how_far_it_has_come_is_bounded_shown_while_it_starts_and_in_its_spans() {
    use starling_base::Bytes;
    use starling_model::files::staging::{Part, PartKind, PartState, Staging};
    let (mut peer, key, _) = peer();
    let attempt = peer.parts.executor.attempts.get_mut(&key).expect("its row");
    let trail = Trail { trace: TraceId([5; 16]), placed_at: WallTime(1_000), from: None, submitted_at: None };
    attempt.phase = Phase::Starting;
    attempt.start_sent_at = Some(WallTime(2_000));
    attempt.row.closed = None;
    attempt.row.trail = Some(trail);
    let image = |state, done: u64| Part {
        state,
        done: Some(Bytes(done)),
        from: Some(WallTime(2_100)),
        ..Part::needed(PartKind::Image, "s3://u:p@h/x")
    };
    let say = |peer: &mut Peer, parts| {
        let staging = Box::new(Staging { parts, at: WallTime(2_500) });
        peer.on_backend(BackendEvent::Staging { key, staging });
    };
    say(&mut peer, vec![image(PartState::Comes, 10); 1_000]);
    let view = peer.parts.executor.attempts_view(Instant(1)).remove(0).staging.expect("while it starts");
    assert_eq!((view.parts.len(), view.parts[0].name.as_str()), (64, "s3://REDACTED@h/x"));
    let data = Part::needed(PartKind::Data, "there").there(Some(Bytes(99)));
    say(&mut peer, vec![data, image(PartState::Comes, 70)]);
    peer.out.clear();
    peer.on_backend(BackendEvent::Started { key, at: WallTime(3_000) });
    let spans: Vec<SpanNote> = peer
        .out
        .iter()
        .filter_map(|o| match o {
            Output::Event(e) if e.kind == "attempt.started" => Some(e.spans.clone()),
            _ => None,
        })
        .flatten()
        .collect();
    let named = |name: &str| -> Vec<&SpanNote> { spans.iter().filter(|s| s.name == name).collect() };
    assert_eq!(named(trace::START)[0].bytes, Some(Bytes(70)), "what was there was not moved");
    let brought = named(trace::BRING);
    assert_eq!((brought.len(), brought[0].bytes), (1, Some(Bytes(70))), "{spans:?}");
    assert_eq!((brought[0].from, brought[0].to), (WallTime(2_100), WallTime(3_000)));
    // A word that comes late changes nothing.
    say(&mut peer, vec![image(PartState::Comes, 1)]);
    assert_eq!(peer.parts.executor.attempts_view(Instant(1))[0].staging, None, "it runs");
    // What the version before says of an attempt is read.
    let mut old = serde_json::to_value(&peer.parts.executor.attempts_view(Instant(1))[0]).expect("plain");
    old.as_object_mut().expect("an object").remove("staging");
    assert!(serde_json::from_value::<AttemptView>(old).is_ok());
}

#[test]
fn where_it_runs_is_told_to_the_record_with_its_start_and_kept_to_its_end() {
    let (mut peer, key, _) = peer();
    let attempt = peer.parts.executor.attempts.get_mut(&key).expect("its row");
    attempt.phase = Phase::Starting;
    attempt.row.closed = None;
    attempt.busy = false;
    peer.out.clear();
    peer.on_backend(BackendEvent::Where { key, nodes: "n[1-2]".repeat(100) });
    peer.on_backend(BackendEvent::Started { key, at: WallTime(3_000) });
    let attempt = peer.parts.executor.attempts.get_mut(&key).expect("its row");
    assert_eq!(attempt.nodes.as_ref().map(String::len), Some(300), "bounded");
    assert!(attempt.nodes.as_ref().is_some_and(|n| n.ends_with('…')), "and says so");
    attempt.busy = true;
    let at = WallTime(4_000);
    peer.on_backend(BackendEvent::Ended { key, outcome: Outcome::Exited(0), started_at: None, at });
    let row = &peer.parts.executor.attempts[&key].row;
    let mut text = serde_json::to_value(row).expect("plain");
    assert!(text["closed"]["nodes"].as_str().is_some_and(|n| n.starts_with("n[1-2]n")), "{text}");
    // What the version before wrote is read.
    text["closed"].as_object_mut().expect("an object").remove("nodes");
    let read: Row = serde_json::from_value(text).expect("is read");
    assert!(read.closed.is_some_and(|c| c.nodes.is_none()));
}

#[test]
fn what_a_backend_says_of_an_end_is_kept_with_it_and_bounded() {
    let (mut peer, key, _) = peer();
    let attempt = peer.parts.executor.attempts.get_mut(&key).expect("its row");
    attempt.phase = Phase::Running;
    attempt.row.closed = None;
    attempt.busy = true;
    peer.on_backend(BackendEvent::Note { key, text: "killed for memory ".repeat(100) });
    let at = WallTime(4_000);
    peer.on_backend(BackendEvent::Ended { key, outcome: Outcome::Signaled(9), started_at: None, at });
    let row = &peer.parts.executor.attempts[&key].row;
    let note = row.closed.as_ref().and_then(|c| c.note.clone()).expect("kept");
    assert_eq!((note.len(), note.starts_with("killed for memory")), (300, true));
    // The version before writes none.
    let mut old = serde_json::to_value(row).expect("plain");
    old["closed"].as_object_mut().expect("an object").remove("note");
    let read: Row = serde_json::from_value(old).expect("is read");
    assert!(read.closed.is_some_and(|c| c.note.is_none()));
}

/// What a scheduler says may have any length, and a report takes 512 bytes: one that is not taken would leave the others
/// with the last one, which says that the cluster is open.
#[test]
fn the_words_of_a_scheduler_are_told_as_one_short_line() {
    use starling_protocol::api::ClusterState;
    let (mut peer, key, _) = peer();
    let fits = |why: &str| why.len() <= 512 && !why.contains(char::is_control);
    let long = format!("unknown: Slurm does not answer (\u{1b}[2J\n{})", "né ".repeat(1_000));
    let state = ClusterState { closed: Some(long.clone()), ..ClusterState::default() };
    peer.on_backend(BackendEvent::Cluster(Box::new(state)));
    let why = peer
        .with(|parts, cx| parts.executor.closed_for(cx.disk_full, &parts.quota))
        .expect("nothing is taken");
    assert!(fits(&why) && why.starts_with("unknown: Slurm does not answer (") && why.ends_with('…'), "{why}");

    let attempt = peer.parts.executor.attempts.get_mut(&key).expect("its row");
    attempt.phase = Phase::Starting;
    attempt.row.closed = None;
    attempt.busy = true;
    let outcome = Outcome::NotStarted(long);
    let at = WallTime(4_000);
    peer.on_backend(BackendEvent::Ended { key, outcome, started_at: None, at });
    let closed = peer.parts.executor.attempts[&key].row.closed.as_ref().expect("its end");
    let Outcome::NotStarted(why) = &closed.outcome else { panic!("{closed:?}") };
    assert!(fits(why) && why.ends_with('…'), "{why}");
}

#[test]
fn an_end_that_nobody_is_left_to_hear_is_dropped() {
    let (mut peer, key, _) = peer();
    peer.with(|parts, cx| {
        parts.executor.on_end_recorded(cx, key, OpResult::Timeout { answered: 0, needed: 1 })
    });
    assert!(peer.parts.executor.attempts.contains_key(&key), "unknown is not forgotten");
    peer.out.clear();
    peer.with(|parts, cx| parts.executor.on_end_recorded(cx, key, OpResult::Forgotten));
    assert!(peer.parts.executor.attempts.is_empty());
    let gone = |o: &Output| matches!(o, Output::Write(w) if w.key == row_key(&key) && w.value.is_none());
    assert!(peer.out.iter().any(gone), "{:?}", peer.out);
}

#[test]
fn a_forgotten_job_runs_no_further() {
    let (mut peer, key, _) = peer();
    if let Some(attempt) = peer.parts.executor.attempts.get_mut(&key) {
        attempt.phase = Phase::Running;
        attempt.row.closed = None;
    }
    peer.on_job_read(key.job, OpResult::Forgotten);
    let stops = |o: &Output| {
        matches!(o, Output::Backend(BackendCommand::Stop { reason: StopReason::Superseded, .. }))
    };
    assert!(peer.out.iter().any(stops), "{:?}", peer.out);
}

/// The row and the guard's file come first: after a crash in between, the attempt would live by the contact that
/// its record has left.
#[test]
fn a_binding_moves_only_after_both_contacts_are_on_disk() {
    let (mut peer, key, _) = peer();
    let next = NextBinding { to: (ContactId([4; 20]), 1), series: 2, homes: Vec::new() };
    if let Some(attempt) = peer.parts.executor.attempts.get_mut(&key) {
        attempt.phase = Phase::Running;
        attempt.row.closed = None;
        attempt.row.moving_to = Some(next);
    }
    peer.with(|parts, cx| parts.executor.propose_rebind(cx, key));
    let sent: Vec<bool> = peer
        .out
        .iter()
        .filter_map(|o| match o {
            Output::Send { message: Message::Register(_), durable, .. } => Some(*durable),
            _ => None,
        })
        .collect();
    assert_eq!(sent, [true]);
    // A start later it is not known yet: before anything is renewed the guard is told again.
    if let Some(attempt) = peer.parts.executor.attempts.get_mut(&key) {
        attempt.rebinding = false;
    }
    peer.out.clear();
    peer.with_executor(|exec, cx, gates| exec.rebind_attempts(cx, gates));
    let told = |o: &Output| {
        matches!(o, Output::Backend(BackendCommand::Rebind { to, and, .. })
            if *to == (ContactId([4; 20]), 1) && *and == Some((ContactId([3; 20]), 1)))
    };
    assert!(peer.out.iter().any(told), "{:?}", peer.out);
}

/// What tenants used outlives the process, decayed by the time that has passed; nonsense in its row is as good as none.
#[test]
fn usage_outlives_a_restart() {
    let (peer, ..) = peer();
    let cfg = CoreConfig { nodes: peer.cfg.nodes.clone(), ..peer.cfg.clone() };
    let now = |secs: u64| Now { mono: Instant(secs * 1_000_000), wall: WallTime(secs * 1_000) };
    let none = BTreeMap::new();
    let mut exec = Executor::recover(&cfg, &none, &none, now(0)).expect("empty");
    assert_eq!(exec.usage_row(Instant(61_000_000), WallTime(61_000)), None, "nobody used anything");
    exec.sched.restore_usage("t", 100.0, Instant(61_000_000));
    assert_eq!(exec.usage_row(Instant(62_000_000), WallTime(62_000)), None, "once a minute");
    let row = exec.usage_row(Instant(121_000_000), WallTime(121_000)).expect("a row");
    let used = |row: Vec<u8>, secs: u64| {
        let meta = BTreeMap::from([(USAGE_KEY.to_vec(), row)]);
        let exec = Executor::recover(&cfg, &none, &meta, now(secs)).expect("reads");
        exec.sched.accounts().top(Instant(secs * 1_000_000), 9)
    };
    let half = cfg.schedule.half_life.as_secs_f64() as u64;
    let later = used(row.clone(), 121 + half);
    assert!(later.len() == 1 && (49.0..51.0).contains(&later[0].1), "{later:?}");
    // A clock for people that went back makes nobody richer.
    assert!(used(row, 1)[0].1 <= 100.0);
    assert!(used(b"nonsense".to_vec(), 1).is_empty());
}

/// A start costs the same beside any number of attempts.
#[test]
fn a_start_does_not_look_at_all_attempts() {
    let (mut peer, key, _) = peer();
    let attempt = peer.parts.executor.attempts.get_mut(&key).expect("its row");
    attempt.phase = Phase::Starting;
    attempt.row.closed = None;
    attempt.admitted = Instant(1);
    for n in 0..50 {
        let other = AttemptKey { job: JobId([n; 20]), epoch: Epoch(1) };
        let attempt = peer.parts.executor.attempts[&key].clone();
        peer.parts.executor.attempts.insert(other, attempt);
    }
    peer.now.mono = Instant(7_000_001);
    peer.out.clear();
    let before = starling_base::work::done("attempts_view");
    peer.on_backend(BackendEvent::Started { key, at: WallTime(7_000) });
    assert_eq!(starling_base::work::done("attempts_view"), before);
    let took = peer.out.iter().find_map(|o| match o {
        Output::Event(e) if e.kind == "attempt.started" => e.took,
        _ => None,
    });
    assert_eq!(took, Some(Span::secs(7)), "{:?}", peer.out);
}

/// What the eye on the invariants gathers does not grow with the attempts of other nodes.
#[test]
fn an_admission_is_held_against_its_own_nodes() {
    let (mut peer, key, _) = peer();
    for n in 0..50 {
        let other = AttemptKey { job: JobId([n; 20]), epoch: Epoch(1) };
        let mut attempt = peer.parts.executor.attempts[&key].clone();
        attempt.phase = Phase::Running;
        attempt.row.closed = None;
        attempt.row.shares = vec![NodeShare { node: u32::from(n), gpus: vec![0, 1] }];
        peer.parts.executor.attempts.insert(other, attempt);
    }
    let before = starling_base::work::done("gpus gathered");
    peer.with(|parts, cx| {
        parts.executor.check_admission(cx, &parts.quota, key, &[NodeShare { node: 3, gpus: vec![2] }])
    });
    assert_eq!(starling_base::work::done("gpus gathered") - before, 2);
    assert_eq!(peer.counters().get("invariant_I6_violated"), None);
    peer.with(|parts, cx| {
        parts.executor.check_admission(cx, &parts.quota, key, &[NodeShare { node: 3, gpus: vec![1] }])
    });
    assert_eq!(peer.counters().get("invariant_I6_violated"), Some(&1));
}

#[test]
fn the_last_that_were_closed_are_remembered_and_no_more() {
    let key = |n: u64| AttemptKey { job: JobId([3; 20]), epoch: Epoch(n) };
    let mut done = ClosedAttempts::default();
    for n in 0..DONE_MAX as u64 {
        done.note(key(n));
        done.note(key(0));
    }
    assert!(
        done.contains(&key(0)) && done.contains(&key(DONE_MAX as u64 - 1)),
        "one that is told twice is one"
    );
    done.note(key(DONE_MAX as u64));
    assert!(!done.contains(&key(0)) && done.contains(&key(1)));
    assert_eq!((done.order.len(), done.keys.len()), (DONE_MAX, DONE_MAX));
}

#[test]
fn a_scheduler_that_never_answered_is_told_though_there_is_no_node() {
    let at = |ms: u64| Now { mono: Instant(ms * 1_000), wall: WallTime(ms) };
    let (mut peer, _) = Peer::recover(config("a", STORE), &DiskImage::default(), at(1)).expect("empty");
    let mut told = |ms, closed: Option<&str>| {
        let state =
            starling_protocol::api::ClusterState { closed: closed.map(str::to_owned), ..Default::default() };
        let event = starling_protocol::BackendEvent::Cluster(Box::new(state));
        let out = peer.step(at(ms), starling_protocol::Input::Backend(event));
        out.into_iter().find_map(|o| match o {
            Output::Report { queue, .. } => Some(queue.closed),
            _ => None,
        })
    };
    assert_eq!(told(2_000, Some("unknown: no answer")), Some(Some("unknown: no answer".to_owned())));
    // What still closes it is its own: alone, it has heard of no tenants.
    let own = "has not loaded the tenants' quotas yet".to_owned();
    assert_eq!(told(60_000, None), Some(Some(own)), "and that it answers now");
}

/// The state folder of a peer in front of Slurm was lost; its batch jobs run on, and the new one knows none of them.
#[test]
fn a_new_disk_does_not_close_what_an_older_one_may_have_begun() {
    let contact = ContactId([8; 20]);
    let contact_homes = BoundedVec::default();
    let placement =
        Placement { cluster: name("a"), contact, incarnation: 1, series: 1, contact_homes, at: WallTime(1) };
    let place = Change::Place { placement, epoch: Epoch(1) };
    let record = crate::tests::register::record().apply(&place).expect("it is pending");
    let key = AttemptKey { job: record.id(), epoch: record.epoch };
    let closes = |peer: &mut Peer| {
        peer.on_job_read(key.job, OpResult::Value { value: Value::job(record.clone()), refused: None });
        peer.parts.executor.attempts.get(&key).map(|attempt| attempt.phase) == Some(Phase::Closed)
    };
    let (mut new, ..) = peer();
    new.on_backend(BackendEvent::Adopted { running: Vec::new() });
    assert!(!closes(&mut new));
    new.on_backend(BackendEvent::Ended { key, outcome: Outcome::Lost, started_at: None, at: WallTime(2) });
    assert!(closes(&mut new), "its backend has seen it end");

    let (mut old, ..) = peer();
    let meta = [(b"former contacts".to_vec(), serde_json::to_vec(&[contact]).expect("plain"))].into();
    old.parts.leases = crate::lease::Leases::recover(&meta, Instant(0)).expect("reads");
    assert!(closes(&mut old), "it would have a row of it");
}

/// A peer stopped, its job was granted here, and the contact that it was a home of was replaced while the owner placed the job.
#[test]
fn a_grant_names_a_contact_that_is_renewed_and_keeps_it_for_its_placement() {
    let (mut peer, key, birth) = peer();
    let begin = |peer: &mut Peer, series| {
        let homes = birth.homes.clone();
        let id = starling_model::record::contact_id(&name("a"), series, &homes);
        let record = starling_model::ContactRecord {
            cluster: name("a"),
            series,
            homes,
            incarnation: 1,
            nonce: (1, 1),
            holder: name("a"),
            taken_after: None,
            ext: BTreeMap::new(),
        };
        let chosen = OpResult::Value { value: Value::Contact(Box::new(record.clone())), refused: None };
        peer.with(|parts, cx| parts.leases.on_created(cx, record, chosen.clone()));
        (id, chosen)
    };
    let (old, chosen) = begin(&mut peer, 1);
    let renewal = |sent_at| crate::lease::SentRenewal { id: old, term: 1, sent_at, first: false };
    peer.with(|parts, cx| parts.leases.on_renewed(cx, renewal(cx.now.mono), chosen.clone()));
    begin(&mut peer, 2);
    let since = peer.now.mono;
    let until = peer.now.mono + Span::secs(4);
    let claim = second_claim(birth.clone());
    let waiting = QueuedRequest {
        claim,
        terms: Terms::default(),
        coordinator: name("b"),
        arrived: since,
        heard: since,
        prospects: Prospects::default(),
        place: None,
        own_victims: 0,
        blocked: false,
    };
    peer.parts.executor.put_request(key.job, waiting);
    peer.parts.executor.offers.insert(key.job, HeldOffer { epoch: Epoch(2), since, until });
    peer.out.clear();
    peer.with(|parts, cx| parts.executor.send_offer(cx, &mut parts.leases, &key.job));
    let names_old = |o: &Output| matches!(o, Output::Send { message: Message::Grant { contact, .. }, .. } if *contact == old);
    assert!(peer.out.iter().any(names_old), "the new one has no renewal yet: {:?}", peer.out);
    for (now, kept) in [(since, true), (until + Span::secs(9), true), (until + PATIENCE, false)] {
        peer.now.mono = now;
        peer.with(|parts, cx| parts.leases.renew(cx, |lease| parts.executor.bound_to(lease)));
        assert_eq!(peer.parts.leases.get(&old).is_some(), kept, "at {now:?}");
        peer.with(|parts, cx| parts.leases.on_renewed(cx, renewal(now), chosen.clone()));
    }
}

/// A coordinator of an older version asks although the cluster's report leaves the tenant out.
#[test]
fn a_tenant_that_is_not_allowed_gets_no_capacity_and_causes_no_transfer() {
    let ask = |allowed: &str| {
        let (mut peer, key, birth) = peer();
        peer.with(|parts, cx| parts.executor.on_end_recorded(cx, key, OpResult::Forgotten));
        peer.cfg.allowed_tenants.0 = Some([allowed.to_owned()].into());
        peer.out.clear();
        let needs = starling_protocol::prefetch::Needs { image: Some("a/b:1".into()), ..Default::default() };
        let terms = Terms { needs: Some(needs.into()), ..Terms::default() };
        peer.on_placement_request(name("b"), second_claim(birth), terms);
        assert!(!peer.out.iter().any(|output| matches!(output, Output::Data(_))), "{:?}", peer.out);
        format!("{:?}", peer.out)
    };
    assert!(ask("other").contains("does not allow tenant t;"));
    assert!(ask("t").contains("does not fit"), "an allowed tenant is judged by the next rule");
}

#[test]
fn a_restart_stops_the_allocation_of_a_refused_attempt() {
    for (outcome, stops) in [(Outcome::Refused("drained".into()), 1), (Outcome::Exited(0), 0)] {
        let (mut peer, key, _) = peer();
        let row = &mut peer.parts.executor.attempts.get_mut(&key).expect("its row").row;
        row.closed.as_mut().expect("it has ended").outcome = outcome;
        peer.on_backend(BackendEvent::Adopted { running: Vec::new() });
        let is_stop = |output: &&Output| matches!(output, Output::Backend(BackendCommand::Stop { .. }));
        assert_eq!(peer.out.iter().filter(is_stop).count(), stops);
    }
}
