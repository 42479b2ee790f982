//! Two jobs of one key, minted by peers that did not hear each other.

use super::*;

#[test]
fn of_two_jobs_of_one_key_at_the_same_homes_one_is_dropped() {
    let mut mesh = Mesh::new(THREE, 3);
    // It is cut off while it makes the job: it holds it alone, and its caller is told that the outcome is unknown.
    mesh.drop = |_, _, message| matches!(message, Message::Register(_) | Message::Answer(_));
    mesh.input(&name("a"), Input::Client { token: 900, request: request("k") });
    mesh.run(Span::secs(12));
    let told = mesh.replies.remove(&900);
    assert!(matches!(told, Some(ClientResponse::Error(ClientError::Unknown { .. }))), "{told:?}");
    mesh.drop = |from, to, _| from == "a" || to == "a";
    let alone: Vec<JobId> = mesh.peers[&name("a")].acceptor.jobs().map(JobRecord::id).collect();
    let (job, _) = submit(&mut mesh, "b", "k");
    assert!(alone.len() == 1 && alone[0] != job);
    mesh.drop = |_, _, _| false;
    mesh.run(Span::secs(30));
    for peer in THREE {
        let held: Vec<JobId> = mesh.peers[&name(peer)].acceptor.jobs().map(JobRecord::id).collect();
        // The dropped one is held nowhere, not even as an empty register.
        assert!(held.iter().all(|id| *id == job) && held.len() == mesh.held(peer), "at {peer}: {held:?}");
        assert_eq!(submit(&mut mesh, peer, "k"), (job, true), "at {peer}");
    }
}

#[test]
fn a_home_that_a_job_has_left_takes_no_other_of_its_key() {
    let mut mesh = Mesh::new(FIVE, 3);
    let homes = homes_of(&mesh, "k");
    // The first home is left alone with a job of its own.
    mesh.drop = |_, _, message| matches!(message, Message::Register(_));
    mesh.input(&name(&homes[0]), Input::Client { token: 900, request: request("k") });
    mesh.settle();
    mesh.drop = |_, _, _| false;
    let (job, first) = leave_the_third(&mut mesh, &homes);
    let alone = first.acceptor.jobs().map(JobRecord::id).next().expect("its own");
    assert_ne!(alone, job);
    mesh.peers.insert(name(&homes[0]), first);
    mesh.run(Span::secs(30));
    assert!(mesh.peers.values().all(|core| core.acceptor.job(&alone).is_none()));
    assert_eq!(submit(&mut mesh, &homes[0], "k"), (job, true));
}

/// Its minter may count the refusal at any later time, and drop a job that this home has made a chosen one meanwhile.
#[test]
fn a_refusal_outlives_the_job_that_caused_it_until_the_refused_one_is_seen_chosen() {
    let mut mesh = Mesh::new(THREE, 3);
    mesh.drop = |_, _, message| matches!(message, Message::Register(_));
    mesh.input(&name("a"), Input::Client { token: 900, request: request("k") });
    mesh.settle();
    mesh.drop = |from, to, _| from == "a" || to == "a";
    let (job, _) = submit(&mut mesh, "b", "k");
    let of_job = |(from, to, message): &&(PeerName, PeerName, Message)| {
        let accept = |r: &RegisterRequest| matches!(r.body, RegisterBody::Accept { .. });
        (from.as_str(), to.as_str()) == ("b", "a")
            && matches!(message, Message::Register(r) if r.key == RecordKey::Job(job) && accept(r))
    };
    mesh.run(Span::secs(1));
    let (from, a, message) = mesh.sent.iter().find(of_job).cloned().expect("it was sent");
    let held = |mesh: &Mesh| mesh.peers[&a].acceptor.jobs().map(JobRecord::id).collect::<Vec<_>>();
    mesh.input(&a, Input::Message { from: from.clone(), message: message.clone() });
    assert!(!held(&mesh).contains(&job));
    // It learns that its own is refused, and nothing of the other.
    mesh.drop = |_, to, message| to == "a" && !matches!(message, Message::Answer(_) | Message::Disk(_));
    mesh.run(Span::secs(3));
    assert_eq!(held(&mesh), []);
    mesh.start("a");
    mesh.views();
    mesh.run(Span::secs(7));
    mesh.input(&a, Input::Message { from, message });
    assert_eq!(held(&mesh), []);
    mesh.settle();
    assert_eq!(held(&mesh), [job]);
}

/// A simulated job that ran was lost to all: one of its two homes lost its disk, and the third refused it for another job of
/// its key, one that nobody else had ever taken.
#[test]
fn a_job_whose_key_another_has_outlives_a_lost_disk() {
    let mut mesh = Mesh::new(THREE, 3);
    mesh.drop = |_, _, message| matches!(message, Message::Register(_) | Message::Answer(_));
    mesh.input(&name("a"), Input::Client { token: 900, request: request("k") });
    mesh.run(Span::secs(12));
    mesh.drop = |from, to, _| from == "a" || to == "a";
    let (job, _) = submit(&mut mesh, "b", "k");
    let held = |mesh: &Mesh, peer: &str| mesh.peers[&name(peer)].acceptor.job(&job).is_some();
    assert!(!held(&mesh, "a") && held(&mesh, "b") && held(&mesh, "c"));
    mesh.replace_disk("c", "fresh");
    mesh.drop = |_, _, _| false;
    mesh.run(Span::secs(30));
    assert!(held(&mesh, "a"), "the only other one");
    for peer in THREE {
        assert_eq!(mesh.get(peer, job).map(|record| record.id()), Ok(job), "at {peer}");
    }
    mesh.end("c", job);
}

/// Two peers that proposed other homes for one key may each have had a job of it chosen. The home that both have in common keeps
/// the first; what the other homes chose without it, it learns all the same: as long as it did not, the job waited for it
/// for ever where it was the one to act.
#[test]
fn of_two_jobs_of_one_key_at_other_homes_both_go_on() {
    use crate::model::record::Birth;
    let mut mesh = Mesh::new(FIVE, 3);
    let key = (0..).map(|n| format!("k{n}")).find(|key| homes_of(&mesh, key)[0] == "a").expect("some key");
    let homes = homes_of(&mesh, &key);
    // It hears nothing of the job that the others take.
    mesh.drop = |from, to, _| from == "a" || to == "a";
    let (job, _) = submit(&mut mesh, &homes[1], &key);
    assert!(mesh.peers[&name("a")].acceptor.job(&job).is_none());
    // It took another one meanwhile, for itself alone.
    let record = mesh.peers[&name(&homes[1])].acceptor.job(&job).expect("taken").clone();
    let own = Home { peer: name("a"), store: mesh.peers[&name("a")].cfg.store };
    let birth = Birth {
        minter: name("a"),
        homes: vec![own.clone()].try_into().expect("one"),
        ..record.birth.clone()
    };
    let (other, origin) = (birth.id(), Origin::Job(birth.clone()));
    let value = JobRecord { birth, ..record };
    let body = RegisterBody::Accept {
        ballot: Ballot { round: 1, proposer: "a".into(), boot: 1 },
        value: Value::job(value).encode().expect("encodes"),
        next: None,
        origin: Some(origin),
    };
    let request =
        RegisterRequest { op: 1, key: RecordKey::Job(other), generation: 0, store: own.store, body };
    let room = Room { disk_full: false, jobs_max: 1_000 };
    let acceptor = &mut mesh.peers.get_mut(&name("a")).expect("a peer").acceptor;
    assert!(acceptor.handle((&own.peer, own.store), &own.peer, &request, room).accepted);
    mesh.drop = |_, _, _| false;
    mesh.run(Span::secs(60));
    let held: BTreeSet<JobId> = mesh.peers[&name("a")].acceptor.jobs().map(JobRecord::id).collect();
    assert_eq!(held, BTreeSet::from([job, other]));
}
