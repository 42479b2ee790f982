//! Who gets in, for how long, and what is recorded.

use std::sync::Arc;

use axum::http::Method;
use starling_client::stream::{self, Interruption};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;

use super::Scene;
use crate::as_user::{User, add_user};
use crate::harness::{LONG, ask, cli, client_of, in_state, submit, until};
use crate::laptop::{fails, plan};
use crate::mesh::{Mesh, Plan};

#[test]
fn only_the_submitter_and_administrators_get_in_and_each_stream_is_audited() {
    let scene = Scene::new();
    let (alpha, id) = (scene.mesh.peer("alpha"), scene.job("--cluster beta", "exec sleep 600"));
    for (name, role, tenant, code, text) in [
        ("bob", "member", "vision", 255, "only its submitter"),
        ("vic", "viewer", "vision", 255, "cannot change anything"),
        ("eve", "member", "speech", 255, "no job"),
        ("root", "admin", "speech", 0, "server.py"),
    ] {
        fails(&add_user(alpha, name, role, &[tenant]).run(alpha, &["exec", &id, "--", "ls"]), code, text);
    }
    fails(&User::issue(alpha, "bob").run(alpha, &["port-forward", &id, "0:6006"]), 5, "only its submitter");
    for header in [("cookie", "a=b"), ("origin", "http://starling")] {
        let answer = ask(&alpha.state, Method::GET, &format!("/v1/jobs/{id}/stream"), None, &[header]);
        assert_eq!(answer.expect_err("refused").1.message, "a browser cannot enter a job");
    }
    let sessions = [scene.session(&id), scene.session(&id)];
    until("both peers have recorded both streams", || {
        let csv = cli(&alpha.state, &["audit", "--user", "ada", "--action", "job.enter", "--csv"]).out;
        let counts = ["ssh, rank 0 of attempt", "forwarded by alpha"].map(|text| csv.matches(text).count());
        if counts == [4, 2] { Ok(()) } else { Err(csv) }
    });
    cli(&alpha.state, &["user", "revoke", "ada", "--all"]).ok();
    sessions.into_iter().for_each(|session| fails(&session.end(), 255, "revoked"));
}

#[test]
fn a_stream_lasts_as_long_as_its_renewed_token() {
    let scene = Scene::new();
    let (alpha, (id, port)) = (scene.mesh.peer("alpha"), scene.server("--cluster beta"));
    let first = cli(&alpha.state, &["--json", "user", "token", "ada"]).ok().json();
    let tokens = [first["token"].as_str().expect("a token").to_owned(), scene.ada.token.clone()];
    let (count, mut counted) = watch::channel(0);
    let client = client_of(&alpha.state);
    let client = client.with_tokens(Arc::new(move |_| {
        count.send_modify(|count| *count += 1);
        Box::pin(std::future::ready(Ok(tokens[usize::from(*count.borrow() > 1)].clone())))
    }));
    let test = async {
        let (mut socket, _) = stream::open(&client, &id, 0, port.parse().ok()).await.expect("a stream");
        let (mut near, far) = tokio::io::duplex(64);
        let carried = tokio::spawn(async move { socket.carry(far).await });
        counted.wait_for(|count| *count > 1).await.expect("a renewal");
        for revoked in [first["id"].as_str().expect("an id"), "--all"] {
            near.write_u8(7).await.expect("sent");
            assert_eq!(near.read_u8().await.expect("an echo"), 7);
            cli(&alpha.state, &["user", "revoke", "ada", revoked]).ok();
        }
        assert!(matches!(carried.await, Ok(Err(Interruption::Ended(401, _)))));
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async { tokio::time::timeout(LONG, test).await }).expect("in time");
}

#[test]
fn the_operators_switch_and_restricted_data_keep_streams_out() {
    let scene =
        Scene::of([Plan { tables: "[jobs]\ninteractive = false\n".into(), ..plan("alpha") }, plan("beta")]);
    let (beta, closed) = (scene.mesh.peer("beta"), scene.job("--cluster alpha", "exec sleep 600"));
    fails(&cli(&beta.state, &["exec", &closed, "--", "true"]), 255, "jobs.interactive");
    fails(&scene.run(&format!("port-forward {closed} 0:6006")), 5, "jobs.interactive");
    fails(&scene.run("shell --workdir project --cluster alpha"), 255, "jobs.interactive");
    in_state(&beta.state, "shell", &["cancelled"]);

    let folder = scene.laptop.0.join("project").display().to_string();
    scene.ada.run(beta, &["data", "put", "scans", &folder, "--region", "us-east", "--copies", "1"]).ok();
    let taken = scene.ada.run(beta, &["--json", "run", "--data", "scans", "--", "sleep", "600"]).ok().json();
    let id = taken["id"].as_str().expect("an id");
    in_state(&beta.state, id, &["running"]);
    fails(&scene.exec(id, "true"), 255, "alpha is outside; use beta");
    scene.ada.run(beta, &["exec", id, "--", "true"]).ok();
}

#[test]
fn this_build_and_the_release_enter_each_others_jobs() {
    let Some(binary) = crate::upgrade::last_release() else { return };
    let mesh = Mesh::start([Plan::new("alpha"), Plan { binary, ..Plan::new("beta") }]);
    for (from, to) in [("alpha", "beta"), ("beta", "alpha")] {
        let state = mesh.state(from);
        let id = submit(state, &format!("run: exec sleep 600\nplacement: {{clusters: [{to}]}}"));
        in_state(state, &id, &["running"]);
        assert_eq!(cli(state, &["exec", &id, "--", "printenv", "STARLING_CLUSTER"]).ok().out.trim(), to);
    }
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn a_peer_of_the_second_release_on_the_way_is_named() {
    let binary = crate::upgrade::second_release();
    let mesh = Mesh::start([Plan::new("alpha"), Plan { binary, ..Plan::new("beta") }]);
    let id = submit(mesh.state("beta"), "run: exec sleep 600\nplacement: {clusters: [beta]}");
    in_state(mesh.state("alpha"), &id, &["running"]);
    for (at, text) in [("alpha", "runs at beta, whose older version"), ("beta", "runs an older version")] {
        fails(&cli(mesh.state(at), &["exec", &id, "--", "true"]), 255, text);
    }
}
