//! Users and their tokens in meshes of real peers: revocation, restarts, partitions, and a peer of the release.

use std::path::Path;

use axum::http::Method;
use serde_json::{Value, json};
use starling::runtime::PeerHandle;

use super::as_user::{User, add_user};
use super::harness::*;
use super::mesh::{Mesh, PeerProcess, Plan};
use super::relay::{name, stop, three};

/// Runs `starling WORDS` as the peer's administrator.
fn run(state: &Path, words: &str) -> Out {
    cli(state, &words.split(' ').collect::<Vec<_>>())
}

/// The role that a peer gives to a token, or why it refuses it.
fn role(state: &Path, user: &User) -> String {
    match ask(state, Method::GET, "/v1/whoami", None, &[("authorization", &format!("Bearer {}", user.token))])
    {
        Ok(who) => who["role"].as_str().expect("a role").into(),
        Err((status, error)) => format!("{status} {}", error.message),
    }
}

const REVOKED: &str = "401 the token has been revoked";

fn becomes(state: &Path, user: &User, wanted: &str) {
    until(&format!("{} answers {wanted}", state.display()), || match role(state, user) {
        role if role == wanted => Ok(()),
        other => Err(other),
    });
}

fn finding(peer: &PeerProcess) -> Value {
    let mut doctor = peer.get("/v1/doctor");
    let findings = doctor["findings"].as_array_mut().expect("findings");
    findings.iter_mut().find(|finding| finding["about"] == "users").map_or(Value::Null, Value::take)
}

#[test]
fn every_peer_follows_a_users_tokens_and_rights() {
    let mut mesh = Mesh::start([Plan { api: "127.0.0.1:0", ..Plan::new("alpha") }, Plan::new("beta")]);
    let [alpha, beta] = ["alpha", "beta"].map(|name| mesh.state(name).to_owned());
    assert_eq!(finding(mesh.peer("alpha")), Value::Null);
    let ada = add_user(mesh.peer("alpha"), "ada", "member", &["vision"]);
    let who = ada.wait_known(mesh.peer("beta"));
    assert_eq!(
        (&who["name"], &who["tenants"], &who["priority_max"]),
        (&json!("ada"), &json!(["vision"]), &json!(50))
    );
    assert!(ada.run(mesh.peer("beta"), &["user", "list"]).code != 0, "a member manages no users");

    // A newcomer knows at once that there are users. Without the CA key it verifies tokens, and changes nothing.
    let token = run(&alpha, "token create --no-admit --json").ok().json();
    let gamma = PeerProcess::start(mesh.folder.path(), Plan::new("gamma"), token["join"].as_str());
    assert_eq!(finding(&gamma)["weight"], "ok");
    run(&beta, "user set ada --role admin").ok();
    becomes(&gamma.state, &ada, "admin");
    let refused = ada.run(&gamma, &["user", "add", "eve", "--role", "admin"]);
    assert!(refused.code != 0 && refused.err.contains("These peers have it: alpha, beta"), "{refused:?}");

    // One token is revoked while a peer is down.
    let second = User::issue(mesh.peer("beta"), "ada");
    second.wait_known(mesh.peer("alpha"));
    mesh.peer_mut("beta").kill();
    let shown = run(&alpha, "user show ada --json").ok();
    assert!(!shown.out.contains(&ada.token));
    run(&alpha, &format!("user revoke ada {}", shown.json()["tokens"][0]["id"].as_str().expect("an id")))
        .ok();
    assert_eq!(role(&alpha, &ada), REVOKED);
    mesh.peer_mut("beta").restart();
    for state in [&beta, &gamma.state] {
        becomes(state, &ada, REVOKED);
    }

    // api.token is replaced in the running peer.
    let address = mesh.peer("alpha").get("/v1/peer")["api"].as_str().expect("an address").to_owned();
    let api_token = || std::fs::read_to_string(alpha.join("api.token")).expect("a token").trim().to_owned();
    let accepts = |token: &str| run(&alpha, &format!("--peer {address} --token {token} peer")).code == 0;
    let old = api_token();
    assert!(accepts(&old));
    run(&alpha, "token rotate").ok();
    assert_eq!([&old, &api_token(), &second.token].map(|token| accepts(token)), [false, true, true]);

    // A peer that restarts alone has everything on its own disk.
    drop(gamma);
    ["beta", "alpha"].iter().for_each(|name| mesh.peer_mut(name).kill());
    mesh.peer_mut("beta").restart();
    assert_eq!([role(&beta, &ada), role(&beta, &second)], [REVOKED, "admin"]);
    for words in ["user rm ada", "user add ada --tenant speech"] {
        run(&beta, words).ok();
        assert_eq!(role(&beta, &second), REVOKED);
    }
}

#[test]
fn changes_pass_a_relay_and_reach_a_cut_off_peer_at_heal() {
    let folder = tempfile::tempdir().expect("a folder");
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime");
    let peers = runtime.block_on(three(folder.path()));
    let states = ["alpha", "beta", "gamma"].map(|who| folder.path().join(who));
    let [alpha, beta, gamma] = &states;
    until("the first user is added", || match run(alpha, "user add ada --tenant vision") {
        out if out.err.contains("do not answer") => Err(out.err),
        out => Ok(out.ok()),
    });
    let set_cut = |other: usize, cut: bool| {
        let _inside = runtime.enter();
        for (at, peer) in [(other, name("gamma")), (2, peers[other].node.about().name)] {
            if cut { peers[at].node.net().block(&peer) } else { peers[at].node.net().unblock(&peer) }
        }
    };
    let issue = |state| User { token: run(state, "user token ada").ok().out.trim().into() };

    set_cut(0, true);
    let ada = issue(alpha);
    becomes(gamma, &ada, "member");

    set_cut(1, true);
    run(alpha, "user revoke ada --all").ok();
    becomes(beta, &ada, REVOKED);
    // The cut-off peer goes on with what it knows, and makes later changes of its own.
    assert_eq!(role(gamma, &ada), "member");
    let unheard = issue(gamma);
    run(gamma, "user set ada --role viewer").ok();
    let fresh = issue(alpha);

    set_cut(1, false);
    for state in &states {
        becomes(state, &fresh, "viewer");
        becomes(state, &unheard, REVOKED);
        assert_eq!(role(state, &ada), REVOKED);
    }
    runtime.block_on(stop(peers));
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn the_first_user_waits_until_no_member_runs_the_first_release() {
    let release = super::upgrade::first_release();
    let mut mesh = Mesh::start([Plan::new("alpha"), Plan { binary: release.clone(), ..Plan::new("beta") }]);
    let alpha = mesh.state("alpha").to_owned();
    until("the older member is named", || match run(&alpha, "user add ada --role admin") {
        out if out.code == 0 => panic!("added beside the release: {out:?}"),
        out if out.err.contains("These run an older version: beta") => Ok(()),
        out => Err(out.err),
    });
    let switch = |mesh: &mut Mesh, binary: &Path| {
        let beta = mesh.peer_mut("beta");
        beta.kill();
        beta.replan(|plan| plan.binary = binary.into());
        beta.restart();
    };
    switch(&mut mesh, Path::new(starling_exe()));
    until("the first user is added", || match run(&alpha, "user add ada --role admin") {
        out if out.code == 0 => Ok(()),
        out => Err(out.err),
    });
    let ada = User::issue(mesh.peer("alpha"), "ada");
    ada.wait_known(mesh.peer("beta"));

    let config = mesh.folder.path().join("late.toml");
    std::fs::write(&config, "name = \"late\"\nlisten = \"127.0.0.1:0\"\n[api]\nlisten = \"off\"\n")
        .expect("written");
    let mut late = command_of(Path::new("timeout"));
    late.arg("60").arg(&release).args(["up", "--join", &mesh.peer("alpha").token(), "--config"]).arg(config);
    let late = late.arg("--state").arg(mesh.folder.path().join("late")).output().expect("it starts");
    assert!(String::from_utf8_lossy(&late.stderr).contains("this mesh has users"), "{late:?}");

    // A member that goes back is reported, and still works beside the others.
    switch(&mut mesh, &release);
    until("the doctor names it", || match finding(mesh.peer("alpha")) {
        found if found["weight"] == "bad" && found["text"].to_string().contains("beta") => Ok(()),
        found => Err(found.to_string()),
    });
    run(&alpha, "user revoke ada --all").ok();
    succeeded(&alpha, &submit(mesh.state("beta"), "run: 'true'\nplacement: {clusters: [beta]}\n"));
    switch(&mut mesh, Path::new(starling_exe()));
    becomes(mesh.state("beta"), &ada, REVOKED);
}
