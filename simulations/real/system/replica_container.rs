//! The peer reaches a replica that runs in a real container.

use starling::backends::Backend;
use starling::backends::conformance::{Ear, PATIENCE, as_replica, ask, key, script, start, stop};
use starling::backends::local::{LocalBackend, LocalConfig};
use starling::base::{PeerName, Span};
use starling::core::BackendCommand;
use starling::core::api::StopReason;
use starling::model::{JobSpec, Outcome};

use super::harness::starling_exe;
use super::podman::{IMAGE, Podman};

#[tokio::test]
async fn a_replica_in_a_container_is_reachable() {
    let Some(podman) = Podman::to_try("a replica in a container") else { return };
    let state = tempfile::tempdir().expect("a folder");
    let mut config =
        LocalConfig::new(state.path().into(), starling_exe().into(), PeerName::new("here").expect("a name"));
    config.container_runtime = Some(podman.program.clone());
    let backend = LocalBackend::new(config).expect("a backend");
    let (mut ear, _) = Ear::adopt(&backend).await;
    let server = script("echo I am $STARLING_REPLICA >name; exec /bin/busybox httpd -f -p 127.0.0.1:$PORT");
    let job = as_replica(JobSpec { image: Some(IMAGE.into()), ..server });
    backend.command(BackendCommand::Start(Box::new(start(key(1), job)))).await;
    ear.started(key(1)).await;
    let listening = async {
        while backend.connect(key(1)).await.is_err() {
            tokio::time::sleep(Span::millis(50).to_std()).await;
        }
    };
    tokio::time::timeout(PATIENCE, listening).await.expect("it listens in time");
    let answer = ask(&backend, key(1), b"GET /name HTTP/1.0\r\n\r\n").await;
    assert!(answer.ends_with("I am 7\n"), "{answer}");
    backend.command(stop(key(1), Span::ZERO, StopReason::Cancel)).await;
    assert_eq!(ear.ended(key(1)).await, Outcome::Cancelled);
    backend.shutdown().await;
}
