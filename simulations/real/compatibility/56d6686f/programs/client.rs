//! Runs a job at a real peer through the client, and reads its state, its log and an error.

use axum::http::Method;
use starling::model::JobState;
use starling::surface::client::{Client, ClientFailure, Target};
use starling::surface::documents::{ErrorBody, SubmitDocument, WaitDocument};

async fn run_a_job(target: Target) -> Result<(), ClientFailure> {
    let client = Client::new(target, None, None)?;
    let file = Some(("application/yaml", b"run: echo hello".to_vec()));
    let SubmitDocument { id, homes, existed, hints: _, warnings: _ } =
        client.send(Method::POST, "/v1/jobs", file).await?;
    assert!(homes.len() == 1 && !existed);

    for waits in 0.. {
        let WaitDocument { done: _, job } = client.get(&format!("/v1/jobs/{id}/wait?timeout=5s")).await?;
        match job.state {
            JobState::Succeeded => break,
            JobState::Pending | JobState::Placed | JobState::Running => assert!(waits < 20, "{}", job.reason),
            JobState::Failed | JobState::Cancelled => panic!("{}", job.reason),
        }
    }
    assert_eq!(client.text(&format!("/v1/jobs/{id}/logs")).await?, "hello\n");

    let file = Some(("application/yaml", b"nodes: many".to_vec()));
    match client.send::<SubmitDocument>(Method::POST, "/v1/jobs", file).await.unwrap_err() {
        ClientFailure::Api(status, ErrorBody { code, message: _, hint: _, details: _ }) => {
            assert_eq!((status, code.as_str()), (422, "invalid_spec"));
            Ok(())
        }
        ClientFailure::Unreachable(_, why)
        | ClientFailure::Untrusted(_, why)
        | ClientFailure::Broken(_, why)
        | ClientFailure::Protocol(_, why)
        | ClientFailure::Setup(why) => panic!("{why}"),
    }
}

#[test]
fn a_program_uses_the_client() {
    let peer = crate::peer::Peer::fresh();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(run_a_job(Target::Unix(peer.state.join("api.sock")))).unwrap();
}
