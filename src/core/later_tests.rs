//! Homes that are told later: what is saved, and that nothing rests on it.

use super::Message;
use super::api::{ClientRequest, ClientResponse};
use super::homes_tests::Mesh;
use super::later::WAITS;
use super::message::RecordKey;
use super::testing::name;
use crate::base::{JobId, Span};
use crate::model::JobState;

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
    mesh.start("a");
    mesh.views();
    mesh.run(Span::secs(5));
    assert!(jobs.iter().all(|job| holders(&mesh, *job).len() == 2));
    mesh.run(Span::secs(55));
    assert!(jobs.iter().all(|job| holders(&mesh, *job) == ALL));
}
