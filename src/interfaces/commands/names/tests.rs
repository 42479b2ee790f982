//! Tests whose jobs the commands take for a name, at a present peer and at an older one.

use std::sync::Arc;

use axum::Json;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::IntoResponse;
use serde_json::json;
use starling_base::WallTime;
use starling_model::JobSpec;
use starling_peering::users;
use starling_server::api::ApiError;
use starling_server::fake::Fake;

use super::*;
use crate::exit;
use crate::tests::{Peer, code, peer_with};

/// A peer with users, at which each of these has a job named `train`. An older one takes the newest for that name.
fn scene<const N: usize>(is_older: bool, submitters: [&str; N]) -> (Arc<Fake>, Peer, [JobId; N]) {
    let fake = Fake::new("a");
    fake.directory.change(WallTime(1), |edit| users::add(edit, "bob", Default::default())).expect("added");
    let spec = Fake::spec("{run: x, name: train}");
    let jobs = submitters.map(|user| fake.put(JobSpec { submitted_by: Some(user.into()), ..spec.clone() }));
    let version = from_fn(move |request: Request, next: Next| async move {
        match request.uri().to_string() {
            uri if is_older && uri.contains("own=") => ApiError::BadRequest("own".into()).into_response(),
            uri if is_older && uri.contains("/train/") => {
                Json(json!({ "id": jobs[N - 1], "name": "train" })).into_response()
            }
            _ => next.run(request).await,
        }
    });
    (fake.clone(), peer_with(starling_server::router(fake).layer(version)), jobs)
}

async fn run(peer: &Peer, line: &str) -> u8 {
    // With --json, nobody is asked even if the tests run on a terminal.
    code(peer.does(&["--json"].into_iter().chain(line.split(' ')).collect::<Vec<_>>()).await)
}

fn has_ended(fake: &Fake, job: JobId) -> bool {
    fake.state.lock().expect("state").records[&job].state.is_final()
}

#[tokio::test]
async fn every_way_to_cancel_by_name_follows_the_rule() {
    let me = format!("local user {}", nix::unistd::getuid());
    let lines = [
        "cancel train",
        "cancel train --state pending",
        "cancel --name train",
        "slurm scancel train",
        "slurm scancel --state PENDING train",
        "slurm scancel -n train",
    ];
    for (line, is_older) in lines.into_iter().flat_map(|line| [(line, false), (line, true)]) {
        let (fake, peer, [own, theirs]) = scene(is_older, [&me, "bob"]);
        // The second time, the caller's own job has ended.
        for is_repeat in [false, true] {
            assert!(run(&peer, line).await == exit::OK || is_repeat, "{line} {is_older}");
            assert!(has_ended(&fake, own) && !has_ended(&fake, theirs), "{line} {is_older}");
        }
        fake.state.lock().expect("state").records.remove(&own);
        fake.knows("silent", None);
        assert!(run(&peer, line).await >= exit::UNKNOWN && !has_ended(&fake, theirs), "{line} {is_older}");
        fake.others.lock().expect("others").clear();
        assert!(run(&peer, line).await == exit::OK && has_ended(&fake, theirs), "{line} {is_older}");
        peer.end().await;
    }
}

#[tokio::test]
async fn a_named_user_selects_a_colleagues_jobs() {
    let me = format!("local user {}", nix::unistd::getuid());
    for line in ["cancel --name train --user bob", "slurm scancel -n train -u bob"] {
        let (fake, peer, [own, theirs]) = scene(false, [&me, "bob"]);
        assert_eq!(run(&peer, line).await, exit::OK);
        assert!(!has_ended(&fake, own) && has_ended(&fake, theirs), "{line}");
        peer.end().await;
    }
}

#[tokio::test]
async fn no_command_changes_a_colleagues_job_while_a_peer_is_silent() {
    let (fake, peer, _) = scene(false, ["bob"]);
    fake.knows("silent", None);
    for line in [
        "job rm train",
        "job keep --undo train",
        "job release train",
        "job confirm-lost train --yes",
        "checkpoint rm train 1.1",
        "move train",
        "move train a",
        "resume train",
        "exec train",
        "ssh --stdio train.starling",
        "slurm scontrol release train",
    ] {
        let failure = peer.does(&line.split(' ').collect::<Vec<_>>()).await.err().expect(line);
        assert!(
            failure.to_string().ends_with("of bob; one of yours may be at silent, which did not answer"),
            "{line}: {failure}"
        );
    }
    assert_eq!(run(&peer, "job show train").await, exit::OK);
    peer.end().await;
}
