//! Jobs and groups of the local backend reach each other through `connect`.

use axum::http::Method;
use serde_json::json;

use super::as_user::add_user;
use super::harness::connected::{self, Connected, FETCH};
use super::harness::resuming::said;
use super::harness::{ask, cli, ended, job, submit, try_submit, until};
use super::laptop::fails;
use super::mesh::{Mesh, Plan};
use super::podman::{IMAGE, Podman};

#[test]
fn an_address_outlasts_a_move_of_the_server_and_a_restart_of_the_peer() {
    let mut mesh = Mesh::three();
    let state = mesh.state("alpha").to_owned();
    let at = |clusters: &[&str]| json!({ "placement": { "clusters": clusters } });
    let jobs = Connected::check(&state, at(&["beta", "gamma"]), at(&["alpha"]));
    jobs.admits_no_other_process();

    let (first, next) = if jobs.ask().ok().out == "beta\n" { ("beta", "gamma") } else { ("gamma", "beta") };
    cli(&state, &["move", &jobs.server, next]).ok();
    until(&format!("the server has left {first}"), || {
        let server = job(&state, &jobs.server)?;
        if server["epoch"] == 2 { Ok(()) } else { Err(server.to_string()) }
    });
    assert_eq!(jobs.ask().ok().out.trim(), next);

    mesh.peer_mut("alpha").kill();
    mesh.peer_mut("alpha").restart();
    mesh.agree();
    assert_eq!(jobs.ask().ok().out.trim(), next);
    jobs.finish();
}

#[test]
fn a_confined_job_connects_only_to_a_live_job_of_its_submitter() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let (alpha, file) = (mesh.peer("alpha"), mesh.folder.path().join("job.yaml"));
    let bob = add_user(alpha, "bob", "member", &["vision"]);
    let spec = json!({ "tenant": "vision", "resources": { "cpus": "100m" } });
    let jobs = Connected::check(&alpha.state, spec.clone(), spec);
    jobs.admits_no_other_process();
    until("the connection is audited", || {
        let csv = cli(&alpha.state, &["audit", "--action", "job.enter", "--csv"]).out;
        if csv.contains(&format!("for job {}", jobs.client)) { Ok(()) } else { Err(csv) }
    });

    let to = |job: &str| format!("run: x\nconnect: {{A: '{job}:80'}}");
    let to_server = to(&jobs.server);
    std::fs::write(&file, &to_server).expect("written");
    fails(&bob.run(alpha, &["submit", &file.to_string_lossy()]), 2, "has another submitter");
    jobs.finish();
    submit(&alpha.state, "{name: many, run: x, array: 2, hold: true}");
    for (spec, why) in [(to_server, "has ended"), (to("many"), ".INDEX"), (to("nothing"), "no job")] {
        let refusal = format!("{:?}", try_submit(&alpha.state, &spec, None).expect_err(why));
        assert!(refusal.contains(why), "{refusal}");
    }
}

#[test]
fn connections_end_with_their_submitters_rights_and_not_with_its_tokens() {
    let mesh = Mesh::start([Plan::new("alpha"), Plan::new("beta")]);
    let (alpha, state, (_, port)) = (mesh.peer("alpha"), mesh.state("alpha"), connected::server());
    let ada = add_user(alpha, "ada", "member", &["vision"]);
    let start = |cluster: &str, mut spec: serde_json::Value| {
        spec["placement"] = json!({ "clusters": [cluster] });
        let taken = ada.ask(alpha, Method::POST, "/v1/jobs", Some(spec.to_string().as_bytes()));
        taken.expect("accepted")["id"].as_str().expect("an id").to_owned()
    };
    // The server's one script never ends its answer.
    let serve = format!(
        "mkdir cgi-bin; printf '#!/bin/sh\\necho; while echo tick; do sleep 0.1; done' >cgi-bin/t; chmod +x cgi-bin/t
        exec busybox httpd -f -p 127.0.0.1:{port}"
    );
    let server = start("alpha", json!({ "run": serve }));
    let run = format!(
        "n=1; while sleep 0.2; do
            {FETCH}/cgi-bin/t | {{ read line && echo open $n && cat >/dev/null; }} && echo closed $n && n=$((n+1))
        done"
    );
    let client = start("beta", json!({ "run": run, "connect": { "SERVER": format!("{server}:{port}") } }));
    said(state, &client, "open 1");
    ask(state, Method::DELETE, "/v1/users/ada/tokens", None, &[]).expect("revoked");
    cli(state, &["user", "set", "ada", "--tenant", "speech"]).ok();
    said(state, &client, "closed 1");
    said(state, &client, "ada is not a member of tenant vision");
    cli(state, &["user", "set", "ada", "--tenant", "vision"]).ok();
    said(state, &client, "open 2");
    ask(state, Method::DELETE, "/v1/users/ada", None, &[]).expect("removed");
    said(state, &client, "closed 2");
    said(state, &client, "ada has been removed");
}

#[test]
fn the_operators_switch_and_restricted_data_limit_connections() {
    let closed = Plan { region: "us", tables: "[jobs]\ninteractive = false\n".into(), ..Plan::new("beta") };
    let mesh = Mesh::start([Plan { region: "eu", ..Plan::new("alpha") }, closed]);
    let (state, scans) = (mesh.state("alpha"), mesh.folder.path().join("scans"));
    let client_of = |more: &str| {
        let server = submit(state, &format!("run: x\nhold: true\n{more}"));
        try_submit(
            state,
            &format!("run: {FETCH}\nconnect: {{SERVER: '{server}:80'}}\nplacement: {{regions: us}}"),
            None,
        )
    };
    said(state, &client_of("").expect("accepted"), "jobs.interactive");

    std::fs::create_dir(&scans).and_then(|()| std::fs::write(scans.join("a"), "a")).expect("written");
    cli(state, &["data", "put", "scans", &scans.to_string_lossy(), "--region", "eu", "--copies", "1"]).ok();
    let refusal = format!("{:?}", client_of("data: scans").expect_err("it is outside"));
    assert!(refusal.contains("is restricted to"), "{refusal}");
}

#[test]
fn each_group_runs_its_own_program_where_that_can_run() {
    let Some(podman) = Podman::to_try("a group in a container") else { return };
    let with = |name, gpu, runtime: &str| Plan {
        gpu,
        tables: format!("[local]\ncontainer_runtime = '{runtime}'\n"),
        ..Plan::new(name)
    };
    let mesh = Mesh::start([
        with("alpha", "L4", "/bin/false"),
        with("beta", "H100", &podman.program.to_string_lossy()),
    ]);
    let (state, (serve, port)) = (mesh.state("alpha"), connected::server());
    let ask = format!("echo $A $B $container at $STARLING_CLUSTER reaches $({FETCH}/cluster)");
    let mut spec = json!({
        "communication": "async", "env": { "A": "job", "B": "job" }, "connect": { "SERVER": format!(".server:{port}") },
        "traffic": [{ "from": "server", "to": "client", "rate": "1MiB" }],
        "groups": [
            { "name": "server", "run": serve, "resources": { "gpu": "L4", "cpus": "100m" } },
            { "name": "client", "run": ask, "image": IMAGE, "env": { "B": "group" } },
        ],
    });
    let id = submit(state, &spec.to_string());
    said(state, &format!("{id}.client"), "job group podman at beta reaches alpha");
    cli(state, &["cancel", &id]).ok();
    ended(state, &id);

    spec["placement"] = json!({ "clusters": ["alpha"] });
    let (_, refusal) = try_submit(state, &spec.to_string(), None).expect_err("alpha runs no images");
    assert!(refusal.message.contains("no cluster can run group client"), "{refusal:?}");
}
