//! Tests peers that do not hold the CA key, and the rotation of the trust root.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use starling::base::Span;
use starling::transport::Identity;

use super::as_user::add_user;
use super::harness::process::Process;
use super::harness::*;
use super::mesh::{Mesh, PeerProcess, Plan};
use super::secret_jobs::{SCRIPT, is_masked, set_both};

fn refused(out: &Out, words: &str) {
    assert!(out.code != 0 && out.err.contains(words), "{words}: {out:?}");
}

/// A field of a member, as the peer in this folder lists it.
fn member(state: &Path, name: &str, field: &str) -> Value {
    let list = get(state, "/v1/members").expect("a list");
    let found = list["members"].as_array().expect("members").iter().find(|member| member["name"] == name);
    found.map_or(Value::Null, |member| member[field].clone())
}

pub fn finding(state: &Path, about: &str, words: &str) {
    until(&format!("the doctor says {words:?}"), || {
        let findings = get(state, "/v1/doctor")?["findings"].clone();
        let fits =
            |f: &Value| f["about"] == about && f["text"].as_str().is_some_and(|text| text.contains(words));
        if findings.as_array().expect("findings").iter().any(fits) {
            Ok(())
        } else {
            Err(findings.to_string())
        }
    });
}

fn has_key(peer: &PeerProcess) -> bool {
    peer.state.join("identity/ca.key").exists()
}

pub fn certificate_until(peer: &Process) -> u64 {
    peer.get("/v1/peer")["certificate_until_ms"].as_u64().expect("a time")
}

/// Gives a stopped peer a certificate that lives a few seconds, which no configuration allows. Returns its end.
pub fn shorten_certificate(issuer: &Process, peer: &Process, lifetime: Span) -> u64 {
    let open = |peer: &Process| Identity::open(&peer.state.join("identity"), lifetime).expect("an identity");
    let own = open(peer);
    own.install(open(issuer).sign(&own.public(), own.name()).expect("signed")).expect("installed");
    own.validity().1.0
}

#[test]
fn a_peer_without_the_key_works_renews_and_moves_but_admits_nobody() {
    let mut mesh = Mesh::start([Plan::new("alpha")]);
    let alpha = mesh.state("alpha").to_owned();
    for (name, keys) in [("beta", ""), ("gamma", "allowed_tenants = [\"vision\"]\n")] {
        let plan = Plan { keys: keys.into(), ..Plan::new(name) };
        let made = cli(&alpha, &["--json", "token", "create", "--no-admit"]).ok().json();
        mesh.peers.push(PeerProcess::start(mesh.folder.path(), plan, made["join"].as_str()));
    }
    mesh.agree();
    let beta = mesh.state("beta").to_owned();
    assert!(!has_key(mesh.peer("beta")));
    assert_eq!([member(&beta, "alpha", "can_admit"), member(&alpha, "beta", "can_admit")], [true, false]);
    for command in [
        &["token", "create"][..],
        &["member", "remove", "gamma", "--force"],
        &["recover", "--yes"],
        &["user", "add", "eve", "--role", "admin"],
        &["trust", "rotate", "--confirm", "0"],
    ] {
        refused(&cli(&beta, command), "alpha");
    }
    refused(&cli(&alpha, &["member", "remove", "alpha"]), "last peer that holds");
    finding(&alpha, "ca key", "the CA key is held by 1 of 3 peers: alpha. If its disk is lost");

    // gamma's operator allows one tenant.
    let spec = |tenant, clusters| {
        format!("{{run: 'true', tenant: {tenant}, placement: {{clusters: [{clusters}]}}}}")
    };
    succeeded(&alpha, &submit(&alpha, &spec("vision", "gamma")));
    let (_, error) = try_submit(&alpha, &spec("speech", "gamma"), None).expect_err("it fits nowhere");
    assert!(error.message.contains("does not allow tenant speech"), "{error:?}");
    cli(&alpha, &["drain"]).ok();
    let waiting = submit(&alpha, &spec("speech", "alpha, gamma"));
    let why = cli(&alpha, &["why", &waiting]).ok().out;
    assert!(why.contains("does not allow tenant speech"), "{why}");
    cli(&alpha, &["undrain"]).ok();
    assert_eq!(succeeded(&alpha, &waiting)["attempts"][0]["cluster"], "alpha");

    // A certificate that is about to expire is renewed in time.
    mesh.peer_mut("gamma").kill();
    let short = shorten_certificate(mesh.peer("alpha"), mesh.peer("gamma"), Span::secs(4));
    mesh.peer_mut("gamma").restart();
    until("gamma renews", || {
        (certificate_until(mesh.peer("gamma")) > short).then_some(()).ok_or_else(String::new)
    });

    // beta comes back at another address with an expired certificate, while the only key holder is down.
    mesh.peer_mut("beta").kill();
    mesh.peer_mut("alpha").kill();
    let expired = shorten_certificate(mesh.peer("alpha"), mesh.peer("beta"), Span::secs(2));
    until("the certificate expires", || {
        (starling::app::now().wall.0 > expired + 1_000).then_some(()).ok_or_else(String::new)
    });
    mesh.peer_mut("beta").replan(|plan| plan.listen = "127.0.0.2:0".into());
    mesh.peer_mut("beta").restart();
    finding(&beta, "certificates", "beta in 0");
    finding(&beta, "ca key", "none of them can be reached");
    mesh.peer_mut("alpha").restart();
    let address = mesh.peer("beta").get("/v1/peer")["listen"].clone();
    until("the others know beta's new address", || {
        let known = member(mesh.state("gamma"), "beta", "addresses");
        if known[0] == address { Ok(()) } else { Err(known.to_string()) }
    });
    mesh.agree();
    assert!(certificate_until(mesh.peer("beta")) > expired && !has_key(mesh.peer("beta")));
    succeeded(&alpha, &submit(&alpha, "{run: 'true', placement: {clusters: [beta]}}"));

    // The only holder is lost, and a backup of its key is restored at beta.
    mesh.peer_mut("alpha").kill();
    mesh.peer_mut("beta").kill();
    fs::copy(alpha.join("identity/ca.key"), beta.join("identity/ca.key")).expect("a copy");
    mesh.peer_mut("beta").restart();
    cli(&beta, &["token", "create", "--no-admit"]).ok();
    until("gamma knows the new holder", || {
        (member(mesh.state("gamma"), "beta", "can_admit") == true).then_some(()).ok_or_else(String::new)
    });
}

#[test]
fn a_rotation_keeps_jobs_running_reaches_a_peer_that_was_down_and_ends_the_old_key() {
    let plan = |name| Plan { tables: "[isolation]\nmode = \"off\"\n".into(), ..Plan::new(name) };
    let mut mesh = Mesh::start(["alpha", "beta", "gamma", "delta"].map(plan));
    let [alpha, beta, gamma] = ["alpha", "beta", "gamma"].map(|name| mesh.state(name).to_owned());
    let ada = add_user(mesh.peer("alpha"), "ada", "member", &["vision"]);
    set_both(&alpha, &[]);
    // delta leaves the mesh, and takes a copy of the key with it.
    let mut delta = mesh.peers.pop().expect("a peer");
    cli(&alpha, &["member", "remove", "delta"]).ok();
    delta.kill();
    let gate = mesh.folder.path().join("gate");
    let waits =
        format!("for i in $(seq 1200); do test -e {} && exit 0; sleep 0.1; done; exit 1", gate.display());
    let job = submit(&alpha, &format!("{{run: '{waits}', placement: {{clusters: [beta]}}}}"));
    in_state(&alpha, &job, &["running"]);
    until("gamma knows of the removal", || {
        (member(&gamma, "delta", "removed") == true).then_some(()).ok_or_else(String::new)
    });
    let unspent = mesh.peer("alpha").token();
    let before = cli(&alpha, &["--json", "trust", "rotate"]).ok().json();
    let digest = before["members_digest"].as_str().expect("a digest");
    assert!(cli(&alpha, &["trust", "rotate"]).ok().out.contains(&format!("--confirm {digest}")));
    refused(&cli(&alpha, &["trust", "rotate", "--confirm", "0"]), "not the one that was reviewed");
    refused(
        &cli(&alpha, &["trust", "rotate", "--holders", "beta", "--confirm", digest]),
        "one of the holders",
    );

    mesh.peer_mut("gamma").kill();
    let rotate = ["--json", "trust", "rotate", "--holders", "alpha,gamma", "--confirm", digest];
    let after = cli(&alpha, &rotate).ok().json();
    assert!(after["mesh"] == before["mesh"] && after["fingerprint"] != before["fingerprint"], "{after:#}");
    assert!(after["secrets"]["reencrypted"] == 2 && after["secrets"]["problems"] == json!([]), "{after:#}");
    let follows = |state: &Path| {
        until("the peer has the new root", || {
            let pem = fs::read_to_string(state.join("identity/ca.pem")).map_err(|e| e.to_string())?;
            (after["certificate"] == pem.as_str() && member(state, "beta", "can_admit") == false)
                .then_some(())
                .ok_or(pem)
        });
    };
    follows(&beta);
    assert!(!has_key(mesh.peer("beta")));
    let bob = add_user(mesh.peer("alpha"), "bob", "viewer", &["vision"]);

    // gamma's command line still has a token of the old root.
    mesh.peer_mut("gamma").spawn(Some(&unspent));
    mesh.peer_mut("gamma").wait_up();
    follows(&gamma);
    for user in [&ada, &bob] {
        user.wait_known(mesh.peer("gamma"));
    }
    let spec = json!({ "run": SCRIPT, "secrets": ["TOKEN", "PEM"], "placement": { "clusters": ["gamma"] } });
    let with_secrets = submit(&alpha, &spec.to_string());
    succeeded(&alpha, &with_secrets);
    is_masked(&alpha, &with_secrets, 1);

    let late = mesh.folder.path().join("late");
    refused(&cli(&late, &["up", "--name", "late", "--listen", "127.0.0.1:0", "--join", &unspent]), "rotated");
    delta.restart();
    let omega = PeerProcess::start(mesh.folder.path(), plan("omega"), Some(&delta.token()));
    refused(&cli(&omega.state, &["join", &mesh.peer("alpha").listen]), "another mesh");
    // The new key reached gamma, which admits a peer to the same mesh.
    let token = mesh.peer("gamma").token();
    mesh.peers.push(PeerProcess::start(mesh.folder.path(), plan("epsilon"), Some(&token)));
    mesh.peer_mut("alpha").kill();
    mesh.peer_mut("alpha").restart();
    mesh.agree();
    for peer in &mesh.peers {
        assert_eq!(member(&peer.state, "omega", "name"), Value::Null);
        assert_eq!(peer.get("/v1/peer")["mesh"], before["mesh"]);
    }
    fs::write(gate, "").expect("a file");
    assert_eq!(succeeded(&alpha, &job)["epoch"], 1, "it was never restarted");
}
