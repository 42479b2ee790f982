//! Jobs that wait, move or end, peers that restart, and clients that take too much.

use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use starling_client::stream;

use super::{Scene, exchange};
use crate::harness::{cli, client_of, ended, in_state, of_attempts, until};
use crate::laptop::fails;

fn answers(address: &str, cluster: &str) {
    until(&format!("the port leads to {cluster}"), || match exchange(address, "at ") {
        Ok(answer) if answer == format!("at {cluster}") => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn a_port_follows_a_move_and_each_state_of_a_job_is_explained() {
    let scene = Scene::new();
    let alpha = scene.mesh.state("alpha");
    fails(&scene.exec(&scene.submit("--hold", "true"), "true"), 255, "is waiting to run");
    fails(&scene.exec(&scene.submit("--hold --array 2", "true"), "true"), 255, ".INDEX");
    let (id, port) = scene.server("--checkpoint ./kept");
    fails(&scene.run(&format!("exec {id} --rank 1 -- true")), 255, "has no rank 1");
    let at_alpha = in_state(alpha, &id, &["running"])["cluster"] == "alpha";
    let (from, to) = if at_alpha { ("alpha", "beta") } else { ("beta", "alpha") };
    let ((mut forward, local), session) = (scene.forward(&id, &[&port]), scene.session(&id));
    answers(&local[0], from);
    scene.run(&format!("move {id} {to}")).ok();
    // The guard kills the command and its SSH server in any order.
    let out = session.end();
    if out.code != 137 {
        fails(&out, 255, "a session ends with its attempt");
    }
    forward.line_with(&format!("runs at {to}"));
    answers(&local[0], to);
    scene.run(&format!("cancel {id}")).ok();
    fails(&forward.end(), 0, "has ended (cancelled)");
    ended(alpha, &id);
    fails(&scene.exec(&id, "true"), 255, "has ended (cancelled)");
}

#[test]
fn a_peers_restart_ends_sessions_and_spares_the_job() {
    let mut scene = Scene::new();
    let (id, port) = scene.server("--cluster beta");
    let ((_forward, local), session) = (scene.forward(&id, &[&port]), scene.session(&id));
    scene.mesh.peer_mut("beta").kill();
    fails(&session.end(), 255, "the connection to beta broke");
    scene.mesh.peer_mut("beta").restart();
    answers(&local[0], "beta");
    for name in ["beta", "alpha"] {
        scene.eventually(&id, "true");
        let session = scene.session(&id);
        assert!(scene.mesh.peer_mut(name).terminate().success());
        fails(&session.end(), 255, &format!("the peer {name} is stopping"));
        scene.mesh.peer_mut(name).restart();
    }
    assert_eq!(of_attempts(&in_state(scene.mesh.state("beta"), &id, &["running"]), "cluster"), ["beta"]);
}

#[test]
fn a_client_that_does_not_read_stalls_alone_and_streams_are_limited() {
    let scene = Scene::new();
    let (id, port) = scene.server("--cluster beta");
    let (forward, local) = scene.forward(&id, &[&port]);
    let mut unread = TcpStream::connect(&local[0]).expect("a connection");
    unread.set_write_timeout(Some(Duration::from_secs(1))).expect("a timeout");
    let mebibytes = (0..512).take_while(|_| unread.write_all(&vec![0; 1 << 20]).is_ok()).count();
    assert!(mebibytes < 512, "something buffers without a limit");
    assert_eq!(exchange(&local[0], "").expect("an answer"), "beta");
    drop(forward);

    // All places become free, including that of the stalled stream.
    let (beta, runtime) = (scene.mesh.state("beta"), tokio::runtime::Runtime::new().expect("a runtime"));
    let client = client_of(beta);
    let open = || runtime.block_on(stream::open(&client, &id, 0, Some(0))).map_err(|e| e.to_string());
    let streams: Vec<_> = (0..256).map(|_| until("a place is free", open)).collect();
    fails(&scene.exec(&id, "true"), 255, "beta carries at most 256 streams");
    cli(beta, &["logs", &id]).ok();
    drop(streams);
    scene.eventually(&id, "true");
}
