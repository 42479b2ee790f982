//! Secrets on real peers: who may use them, where their values never appear, and what they survive.

use std::fs;

use axum::http::Method;
use serde_json::json;

use super::as_user::add_user;
use super::harness::*;
use super::mesh::{Mesh, PeerProcess, Plan};
use super::secret_jobs::*;

#[test]
fn a_secret_reaches_only_its_tenants_job_and_is_written_nowhere() {
    let mesh = Mesh::three();
    let (alpha, beta, gamma) = (mesh.peer("alpha"), mesh.peer("beta"), mesh.peer("gamma"));
    let (ada, bob) =
        (add_user(alpha, "ada", "member", &["vision"]), add_user(alpha, "bob", "member", &["speech"]));
    for peer in [beta, gamma] {
        ada.wait_known(peer);
        bob.wait_known(peer);
    }
    set_both(&alpha.state, &["--token", &ada.token]);
    let run = ["--json", "run", "--no-upload", "--cluster", "gamma", "--secret", "TOKEN", "--secret", "PEM"];
    let script = format!("{SCRIPT}; exec sleep 600");
    let taken = ada.run(beta, &[&run[..], &["--", "sh", "-c", &script]].concat()).ok().json();
    let id = taken["id"].as_str().expect("an id");
    is_masked(&alpha.state, id, 1);
    has_no_value(mesh.folder.path(), "token ***");
    let command_line = |entry: fs::DirEntry| fs::read(entry.path().join("cmdline")).ok();
    let mut command_lines = fs::read_dir("/proc").expect("processes").flatten().filter_map(command_line);
    assert!(!command_lines.any(|line| String::from_utf8_lossy(&line).contains(TOKEN)));
    ada.run(beta, &["cancel", id]).ok();
    ended(&alpha.state, id);

    let refused = |out: Out, part: &str| {
        let said = format!("{}{}", out.out, out.err);
        assert!(out.code != 0 && said.contains(part) && !said.contains(NEEDLE), "{part}: {out:?}");
    };
    let set = |args: &[&str], input: &str| {
        cli_with_input(&beta.state, &[&["--token", &bob.token, "secret", "set"][..], args].concat(), input)
    };
    refused(
        bob.run(beta, &[&run[..], &["--", "true"]].concat()),
        "starling secret set TOKEN --tenant speech",
    );
    refused(bob.run(beta, &[&run[..], &["--tenant", "vision", "--", "true"]].concat()), "does not belong");
    refused(bob.run(beta, &["secret", "rm", "TOKEN", "--tenant", "vision"]), "does not belong");
    refused(bob.run(beta, &["secret", "list", "--tenant", "vision"]), "does not belong");
    refused(bob.run(beta, &["secret", "rotate-key"]), "does not administer");
    refused(set(&["TOKEN", "--tenant", "vision"], "x"), "does not belong");
    refused(set(&["A", "hush-by-mistake"], ""), "standard input");
    refused(set(&["A=hush-by-mistake"], ""), "standard input");
    refused(set(&["A"], "\n"), "empty");
    refused(set(&["A"], &TOKEN.repeat(1_000)), "16384 bytes");
    let bare = bob.ask(beta, Method::PUT, "/v1/secrets/A", Some(json!(TOKEN).to_string().as_bytes()));
    assert!(
        bare.as_ref().is_err_and(|(status, e)| *status == 400 && !e.message.contains(NEEDLE)),
        "{bare:?}"
    );
    assert_eq!(bob.run(beta, &["--json", "secret", "list"]).ok().json()["secrets"], json!([]));
    let listed = ada.run(alpha, &["--json", "secret", "list"]).ok().json()["secrets"].take();
    assert_eq!((&listed[1]["name"], &listed[1]["set_by"]), (&json!("TOKEN"), &json!("ada")), "{listed}");
    for name in ["A", "B", "C"] {
        set(&[name], &"x".repeat(16 << 10)).ok();
    }
    let too_much = ["run", "--no-upload", "--secret", "A", "--secret", "B", "--secret", "C", "--", "true"];
    refused(bob.run(beta, &too_much), "32768 bytes together");
    let warned =
        bob.run(beta, &["run", "--no-upload", "--hold", "-e", "HF_TOKEN=in-clear", "--", "true"]).ok();
    assert!(warned.err.contains("HF_TOKEN in env") && !warned.err.contains("in-clear"), "{warned:?}");

    let delivered = until("the deliveries are in the audit log", || {
        let found = gamma.get("/v1/audit").to_string();
        if found.matches("secret.deliver").count() == 2 { Ok(found) } else { Err(found) }
    });
    assert!(delivered.contains(id), "{delivered}");
    for peer in [alpha, beta, gamma] {
        let of_job = ["", "/record", "/trace", "/why"].map(|end| format!("/v1/jobs/{id}{end}"));
        let others = ["/v1/secrets", "/v1/history", "/v1/audit", "/v1/local/inspect", "/v1/local/config"];
        for path in of_job.iter().map(String::as_str).chain(others) {
            assert!(!peer.get(path).to_string().contains(NEEDLE), "{path}");
        }
    }
    let bundle = mesh.folder.path().join("bundle.tar.zst");
    cli(&gamma.state, &["support-bundle", "--out", bundle.to_str().expect("a path")]).ok();
    let unpacked = zstd::decode_all(&fs::read(&bundle).expect("a bundle")[..]).expect("zstd");
    let keys = fs::read(gamma.state.join("secret-keys.json")).expect("a keyring");
    let keys: serde_json::Value = serde_json::from_slice(&keys).expect("JSON");
    fs::write(bundle.with_extension(""), unpacked).expect("written");
    has_no_value(mesh.folder.path(), "token ***");
    let with_key = files_with(mesh.folder.path(), keys["keys"][0].as_str().expect("a key"));
    assert!(
        with_key.len() == 3 && with_key.iter().all(|file| file.ends_with("secret-keys.json")),
        "{with_key:?}"
    );
}

#[test]
fn secrets_outlive_a_rotation_and_the_peer_that_stored_them() {
    let mut mesh = Mesh::start([Plan::new("alpha")]);
    set_both(mesh.state("alpha"), &[]);
    let key_of = |peer: &PeerProcess| peer.get("/v1/secrets")["secrets"][0]["key"].clone();
    let first = key_of(mesh.peer("alpha"));
    let rotated = cli(mesh.state("alpha"), &["--json", "secret", "rotate-key"]).ok().json();
    assert_eq!((&rotated["reencrypted"], &rotated["key"]), (&json!(2), &key_of(mesh.peer("alpha"))));
    assert_ne!(rotated["key"], first);
    let plan = cli(mesh.state("alpha"), &["--json", "trust", "rotate"]).ok().json();
    let confirm = ["trust", "rotate", "--confirm", plan["members_digest"].as_str().expect("a digest")];
    assert!(cli(mesh.state("alpha"), &confirm).ok().out.contains("encrypted 2 secrets under a new key"));
    assert_ne!(rotated["key"], key_of(mesh.peer("alpha")));

    let token = mesh.peer("alpha").token();
    mesh.peers.push(PeerProcess::start(mesh.folder.path(), Plan::new("beta"), Some(&token)));
    mesh.agree();
    let beta = mesh.state("beta").to_owned();
    cli(&beta, &["member", "remove", "alpha"]).ok();
    mesh.peer_mut("alpha").kill();
    mesh.peer_mut("beta").kill();
    mesh.peer_mut("beta").restart();
    let spec = |more: serde_json::Value| {
        let mut spec = json!({ "run": SCRIPT, "secrets": ["TOKEN", "PEM"] });
        spec.as_object_mut().expect("a map").extend(more.as_object().expect("a map").clone());
        spec.to_string()
    };
    let array = submit(&beta, &spec(json!({ "array": "0-1" })));
    succeeded(&beta, &array);
    is_masked(&beta, &format!("{array}.1"), 1);
    let grouped = submit(&beta, &spec(json!({ "groups": [{ "name": "one" }, { "name": "two" }] })));
    succeeded(&beta, &grouped);
    is_masked(&beta, &format!("{grouped}.two"), 1);

    let held = submit(&beta, &spec(json!({ "hold": true })));
    cli(&beta, &["secret", "rm", "PEM"]).ok();
    assert!(cli(&beta, &["secret", "rm", "PEM"]).err.contains("has no secret PEM"));
    cli(&beta, &["job", &held, "release"]).ok();
    let outcome = until("its start is refused", || {
        let outcome = job(&beta, &held)?["attempts"][0]["outcome"].take();
        if outcome.is_null() { Err("it has not ended".into()) } else { Ok(outcome) }
    });
    assert!(outcome.to_string().contains("has no secret PEM"), "{outcome}");
}
