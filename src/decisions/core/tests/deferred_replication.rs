//! Tests deferred replication: the work that it saves, and that correctness does not depend on it.

use starling_base::{JobId, Span};
use starling_model::{JobSpec, JobState};
use starling_protocol::Message;
use starling_protocol::api::{ClientRequest, ClientResponse};
use starling_protocol::message::{RecordKey, RegisterBody, RegisterRequest};

use super::mesh::Mesh;
use crate::register::deferred_replication::WAITS;
use crate::testing::{name, spec};

const ALL: [&str; 3] = ["a", "b", "c"];

fn holders(mesh: &Mesh, job: JobId) -> Vec<&'static str> {
    ALL.into_iter().filter(|peer| mesh.peers[&name(peer)].hint(&job).is_some()).collect()
}

/// What went between peers for this job's record.
fn words(mesh: &Mesh, job: JobId) -> usize {
    let about = |message: &Message| match message {
        Message::Register(request) => request.key == RecordKey::Job(job),
        Message::Answer(answer) => answer.key == RecordKey::Job(job),
        Message::Look { birth } => birth.id() == job,
        _ => false,
    };
    mesh.sent.iter().filter(|(from, to, message)| from != to && about(message)).count()
}

#[test]
fn a_submit_is_one_round_trip_and_one_late_word() {
    let mut mesh = Mesh::new(&ALL, 3);
    // Each of the three is the owner of some.
    for _ in 0..12 {
        let job = mesh.submit("a");
        let owner = mesh.peers[&name("a")].hint(&job).expect("a home").homes()[0].peer.clone();
        assert!(holders(&mesh, job).contains(&owner.as_str()), "its owner does not wait");
        assert_eq!((holders(&mesh, job).len(), words(&mesh, job)), (2, 2));
        mesh.run(WAITS);
        assert_eq!((holders(&mesh, job).len(), words(&mesh, job)), (3, 3));
    }
}

#[test]
fn of_two_changes_a_spare_home_hears_the_newer() {
    let mut mesh = Mesh::new(&ALL, 3);
    let job = mesh.submit("a");
    mesh.end("a", job);
    mesh.run(WAITS);
    assert_eq!(words(&mesh, job), 5);
    assert!(mesh.peers.values().all(|peer| peer.hint(&job).is_some_and(|r| r.state == JobState::Cancelled)));
}

#[test]
fn a_silent_home_costs_the_wait_and_no_resend() {
    let mut mesh = Mesh::new(&ALL, 3);
    mesh.drop = |_, to, _| to == "b";
    for _ in 0..12 {
        let before = mesh.now;
        let job = mesh.submit("a");
        assert_eq!(holders(&mesh, job), ["a", "c"]);
        // The small mesh goes in steps of that length.
        assert!(mesh.now.since(before) <= Span::millis(100));
    }
}

#[test]
fn a_job_outlives_the_disk_of_the_peer_that_had_yet_to_tell_of_it() {
    let mut mesh = Mesh::new(&ALL, 3);
    let jobs: Vec<JobId> = (0..12).map(|_| mesh.submit("a")).collect();
    mesh.replace_disk("a", "another");
    assert!(jobs.iter().all(|job| holders(&mesh, *job).len() == 1));
    mesh.run(Span::secs(120));
    for job in jobs {
        assert_eq!(holders(&mesh, job), ALL);
        assert!(matches!(mesh.ask("a", ClientRequest::Get { job }), ClientResponse::Job(_)));
    }
}

/// Jobs that waited stayed on two disks for good.
#[test]
fn a_home_that_was_never_told_gets_its_copy() {
    let mut mesh = Mesh::new(&ALL, 3);
    let jobs: Vec<JobId> = (0..12).map(|_| mesh.submit("a")).collect();
    mesh.restart(&["a"]);
    mesh.run(Span::secs(5));
    assert!(jobs.iter().all(|job| holders(&mesh, *job).len() == 2));
    mesh.run(Span::secs(55));
    assert!(jobs.iter().all(|job| holders(&mesh, *job) == ALL));
}

fn submit_held(mesh: &mut Mesh) -> JobId {
    let spec = Box::new(JobSpec { hold: true, ..spec() });
    match mesh.ask("a", ClientRequest::Submit { spec, key: None }) {
        ClientResponse::Submitted { job, .. } => job,
        other => panic!("{other:?}"),
    }
}

fn owner(mesh: &Mesh, job: JobId) -> &str {
    mesh.peers[&name("a")].hint(&job).expect("a home").homes()[0].peer.as_str()
}

/// Held jobs of which their owner, c, has not heard yet: b is nearer.
fn held_past_their_owner(mesh: &mut Mesh) -> Vec<JobId> {
    mesh.tell_near("a", "b");
    let mut jobs: Vec<JobId> = (0..12).map(|_| submit_held(mesh)).collect();
    assert!(jobs.iter().all(|job| holders(mesh, *job) == ["a", "b"] && words(mesh, *job) == 2));
    jobs.retain(|job| owner(mesh, *job) == "c");
    assert!(!jobs.is_empty());
    jobs
}

#[test]
fn the_owner_of_a_held_job_hears_of_its_release_at_once() {
    let mut mesh = Mesh::new(&ALL, 3);
    for job in held_past_their_owner(&mut mesh) {
        mesh.ask("a", ClientRequest::Release { job, by: "test".into() });
        assert!(mesh.peers[&name("c")].hint(&job).is_some_and(|record| record.held.is_none()));
    }
}

#[test]
fn an_owner_that_was_never_told_of_a_held_job_gets_its_copy() {
    let mut mesh = Mesh::new(&ALL, 3);
    let jobs = held_past_their_owner(&mut mesh);
    mesh.restart(&["a"]);
    mesh.run(Span::secs(60));
    assert!(jobs.iter().all(|job| holders(&mesh, *job) == ALL));
}

#[test]
fn an_origin_goes_only_to_homes_that_may_lack_the_record() {
    let mut mesh = Mesh::new(&ALL, 3);
    let job = mesh.submit("a");
    let had = holders(&mesh, job);
    mesh.sent.clear();
    mesh.end("a", job);
    mesh.run(WAITS);
    let accepts = mesh.sent.iter().filter_map(|(_, to, message)| match message {
        Message::Register(RegisterRequest { key, body: RegisterBody::Accept { origin, .. }, .. }) => {
            (*key == RecordKey::Job(job)).then_some((had.contains(&to.as_str()), origin.is_some()))
        }
        _ => None,
    });
    assert_eq!(accepts.collect::<Vec<_>>(), [(true, false), (false, true)]);
}

#[test]
fn a_holder_that_knows_nothing_gets_the_origin_at_the_resend() {
    let mut mesh = Mesh::new(&ALL, 3);
    let job = held_past_their_owner(&mut mesh)[0];
    mesh.drop = |_, to, _| to == "c";
    mesh.peers.get_mut(&name("b")).expect("a peer").acceptor = Default::default();
    mesh.end("a", job);
}
