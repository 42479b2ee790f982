//! A laptop logs in with a token, learns the mesh's peers, and keeps working when one of them dies.

use std::fs;
use std::io::{BufRead, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};

use serde_json::json;

use super::as_user::add_user;
use super::harness::pipe::ChildPipe;
use super::harness::{cli, until};
use super::laptop::{Laptop, fails, fingerprint, plan, tls_address};
use super::mesh::{Mesh, PeerProcess};

/// An address for `peer` that dies after the peer has carried out a request that begins with `fatal`, and before the
/// answer arrives. A kill could not be timed so exactly.
fn dying_at(peer: &PeerProcess, fatal: &'static str) -> String {
    let behind = peer.get("/v1/peer")["api"].as_str().expect("an address").to_owned();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let (address, dead) = (listener.local_addr().expect("an address"), Arc::new(AtomicBool::new(false)));
    let copy = move |mut from: TcpStream, mut to: TcpStream, dead: Arc<AtomicBool>| {
        let mut bytes = vec![0; 65_536];
        while let Ok(length @ 1..) = from.read(&mut bytes) {
            if dead.fetch_or(bytes[..length].starts_with(fatal.as_bytes()), SeqCst)
                && bytes.starts_with(b"HTTP/")
            {
                break;
            }
            let _ = to.write_all(&bytes[..length]);
        }
        let _ = to.shutdown(Shutdown::Both);
    };
    std::thread::spawn(move || {
        for near in listener.incoming().map_while(Result::ok).filter(|_| !dead.load(SeqCst)) {
            let far = TcpStream::connect(&behind).expect("the peer listens");
            let back = (far.try_clone().expect("a socket"), near.try_clone().expect("a socket"));
            for (from, to) in [(near, far), back] {
                let dead = dead.clone();
                std::thread::spawn(move || copy(from, to, dead));
            }
        }
    });
    address.to_string()
}

#[test]
fn a_context_fails_over_without_running_a_job_twice() {
    let mut mesh = Mesh::start(["alpha", "beta", "gamma"].map(plan));
    let (alpha, laptop) = (mesh.peer("alpha"), Laptop::new(mesh.folder.path(), "laptop"));
    let ada = add_user(alpha, "ada", "member", &["vision"]);
    mesh.peers.iter().for_each(|peer| drop(ada.wait_known(peer)));
    let (first, second, root) = (tls_address(alpha), tls_address(mesh.peer("beta")), fingerprint(alpha));
    laptop.start(&["login", &first, "--token", "-", "--fingerprint", &root], &ada.token).end().ok();
    until("the context has learned every peer", || {
        let login = laptop.run(&["--json", "login", "--token", &ada.token]).ok().json();
        if login["peers"].as_array().is_some_and(|peers| peers.len() == 3) {
            Ok(())
        } else {
            Err(login.to_string())
        }
    });
    fails(&laptop.run(&["drain"]), 2, "name the cluster");
    fails(&laptop.run(&["data", "put", "set", "/data", "--in-place"]), 2, "the peer that has the folder");

    // The peer dies during the upload, or after it has taken the job.
    fs::create_dir(laptop.0.join("code")).expect("a folder");
    for (name, fatal) in [("uploading", "POST /v1/uploads/"), ("submitting", "POST /v1/jobs ")] {
        fs::write(laptop.0.join("code/word"), name).expect("written");
        let peers = format!("{},{second}", dying_at(alpha, fatal));
        let run = ["run", "--name", name, "--workdir", "code", "--follow", "--", "cat", "word"];
        let done = laptop.run(&[&["--context", "alpha", "--peer", &peers][..], &run].concat()).ok();
        assert!(done.out.starts_with(name) && done.err.contains("continuing at"), "{done:?}");
    }
    let jobs = laptop.run(&["--json", "jobs"]).ok().json();
    assert_eq!(jobs["jobs"].as_array().map(Vec::len), Some(2), "{jobs}");

    // The peer is killed while one command follows a log and another waits.
    let script = "echo one; while sleep 0.2; do echo more; done";
    let id = laptop.run(&["--json", "run", "--cluster", "gamma", "--", "sh", "-c", script]).ok().json()["id"]
        .take();
    let id = id.as_str().expect("an id");
    let (mut logs, waiting) = (laptop.start(&["logs", "-f", id], ""), laptop.start(&["wait", id], ""));
    let mut lines = ChildPipe::stdout(&mut logs.child.0).lines().map_while(Result::ok);
    assert_eq!(lines.next().as_deref(), Some("one"));
    let used = laptop.context()["last"].clone();
    let victim = mesh.peers.iter().find(|peer| used == tls_address(peer)).expect("a peer").name;
    mesh.peer_mut(victim).kill();
    logs.line_with("reconnecting");
    assert_ne!(laptop.run(&["--json", "whoami"]).ok().json()["peer"], victim);
    assert_ne!(laptop.context()["last"], used);
    laptop.run(&["cancel", id]).ok();
    if victim == "gamma" {
        // A slow first peer can lose its place, and the job's own cluster must report the job's end.
        mesh.peer_mut(victim).restart();
    }
    assert!(lines.all(|line| line != "one"), "a line was printed twice");
    logs.end().ok();
    fails(&waiting.end(), 1, "cancelled");
}

#[test]
fn a_member_of_two_tenants_submits_scripts_from_a_folder_that_the_cluster_lacks() {
    let mesh = Mesh::start([plan("alpha")]);
    let (alpha, laptop) = (mesh.peer("alpha"), Laptop::new(mesh.folder.path(), "laptop"));
    let ada = add_user(alpha, "ada", "member", &["vision", "speech"]);
    laptop
        .run(&["login", &tls_address(alpha), "--token", &ada.token, "--fingerprint", &fingerprint(alpha)])
        .ok();
    assert!(laptop.run(&["run", "--", "true"]).err.contains("--tenant"));
    fails(&laptop.run(&["login", "--token", &ada.token, "--tenant", "other"]), 2, "one of your tenants");
    laptop.run(&["login", "--token", &ada.token, "--tenant", "vision"]).ok();
    laptop.run(&["run", "--name", "plain", "--", "true"]).ok();
    let options =
        [("account", "--account=speech"), ("tenant", "--tenant=speech"), ("site", "--account=lab7")];
    for (name, option) in options {
        laptop.run(&["slurm", "sbatch", "--hold", "-J", name, option, "--wrap", "echo made >result"]).ok();
    }
    for (tenant, wanted) in [("speech", ["account", "tenant"]), ("vision", ["plain", "site"])] {
        let listed = laptop.run(&["slurm", "sacct", "-nP", "-o", "JobName", "-A", tenant]).ok().out;
        let mut names: Vec<&str> = listed.lines().collect();
        names.sort_unstable();
        assert_eq!(names, wanted);
    }

    let moved = Laptop(laptop.0.with_extension("moved"));
    fs::rename(&laptop.0, &moved.0).expect("renamed");
    moved.run(&["job", "account", "release"]).ok();
    moved.run(&["wait", "account"]).ok();
    moved.run(&["get", "account", "got"]).ok();
    assert_eq!(fs::read_to_string(moved.0.join("got/result")).expect("it came back"), "made\n");
}

#[test]
fn a_root_is_trusted_only_on_the_users_word() {
    let mesh = Mesh::start([plan("alpha")]);
    let (alpha, laptop) = (mesh.peer("alpha"), Laptop::new(mesh.folder.path(), "laptop"));
    let (ada, address, root) =
        (add_user(alpha, "ada", "viewer", &["vision"]), tls_address(alpha), fingerprint(alpha));
    let login = |more: &[&str]| laptop.run(&[&["login", &address, "--token", &ada.token][..], more].concat());
    fails(&login(&[]), 4, &root);
    fails(&login(&["--fingerprint", &"0".repeat(64)]), 4, "not the one that you gave");
    fails(&laptop.run(&["login", &address, "--fingerprint", &root]), 2, "no single sign-on");
    fails(&laptop.run(&["login", &address, "--fingerprint", &root, "--token", "stu_x"]), 5, "token");
    assert!(!laptop.file().exists());
    login(&["--ca", alpha.state.join("identity/ca.pem").to_str().expect("a path")]).ok();
    assert_eq!(fs::metadata(laptop.file()).expect("a file").permissions().mode() & 0o777, 0o600);
    let whoami =
        |more: &[&str]| laptop.run(&[&["--json", "whoami"][..], more].concat()).ok().json()["name"].take();
    assert_eq!(whoami(&[]), "ada");
    assert_eq!(laptop.run(&["page"]).ok().out.trim(), format!("{address}/#token={}", ada.token));

    let bob = add_user(alpha, "bob", "viewer", &["speech"]);
    laptop.run(&["login", &address, "--context", "other", "--token", &bob.token]).ok();
    assert_eq!((whoami(&[]), whoami(&["--context", "alpha"])), (json!("bob"), json!("ada")));
    laptop.run(&["context", "use", "alpha"]).ok();
    laptop.run(&["context", "rm", "other"]).ok();
    assert_eq!(whoami(&["--peer", &address]), "ada");
    assert_ne!(whoami(&["--state", alpha.state.to_str().expect("a path")]), "ada", "the socket comes first");

    let plan = cli(&alpha.state, &["--json", "trust", "rotate"]).ok().json();
    cli(&alpha.state, &["trust", "rotate", "--confirm", plan["members_digest"].as_str().expect("a digest")])
        .ok();
    fails(&laptop.run(&["whoami"]), 4, "may have been rotated");
    fails(&login(&[]), 4, "not trusted yet");
    ada.wait_known(alpha);
    laptop.run(&["login", "--token", &ada.token, "--fingerprint", &fingerprint(alpha)]).ok();
    assert_eq!(whoami(&[]), "ada");

    laptop.run(&["logout"]).ok();
    fails(&laptop.run(&["jobs"]), 2, "logged out");
    assert!(!fs::read_to_string(laptop.file()).expect("a file").contains(&ada.token));
    let listed = laptop.run(&["--json", "context", "list"]).ok().json();
    assert_eq!((&listed["contexts"][0]["name"], &listed["contexts"][1]), (&json!("alpha"), &json!(null)));
}

/// A member without the CA key could use either token to obtain the key, so it must never see them.
#[test]
fn join_tokens_and_an_administrators_token_go_only_to_key_holders() {
    let mesh = Mesh::start([plan("alpha")]);
    let (alpha, laptop) = (mesh.peer("alpha"), Laptop::new(mesh.folder.path(), "laptop"));
    let made = cli(&alpha.state, &["--json", "token", "create", "--no-admit"]).ok().json();
    let beta = PeerProcess::start(mesh.folder.path(), plan("beta"), made["join"].as_str());

    let made = cli(&alpha.state, &["--json", "token", "create"]).ok().json();
    let misdirected = format!("{}@{}", made["token"].as_str().expect("a token"), beta.listen);
    let out = cli(&mesh.folder.path().join("gamma"), &["up", "--name", "gamma", "--join", &misdirected]);
    assert!(out.code != 0 && out.err.contains("the token was not sent"), "{out:?}");

    let ada = add_user(alpha, "ada", "admin", &[]);
    ada.wait_known(&beta);
    let (holder, keyless, root) = (tls_address(alpha), tls_address(&beta), fingerprint(alpha));
    let login = |peer: &str, more: &[&str]| {
        laptop.run(&[&["login", peer, "--token", &ada.token, "--fingerprint", &root][..], more].concat())
    };
    fails(&login(&keyless, &["--admin"]), 4, "does not hold the CA key");
    fails(&login(&keyless, &["--admin"]), 4, "hint: use a peer that holds the key");
    fails(&login(holder.trim_start_matches("https://"), &[]), 4, &format!("try {holder}"));
    login(&holder, &["--admin"]).ok();
    // Without the flag, the context is protected once the role is known.
    login(&format!("{keyless},{holder}"), &[]).ok();
    assert_eq!(laptop.run(&["--json", "whoami"]).ok().json()["peer"], "alpha");
    fails(&laptop.run(&["whoami", "--peer", &keyless]), 4, "does not hold the CA key");
}

/// An address that leads to whichever TLS address is in `behind`.
fn leading_to(behind: Arc<Mutex<String>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    std::thread::spawn(move || {
        for near in listener.incoming().map_while(Result::ok) {
            let far = behind.lock().expect("unpoisoned").replace("https://", "");
            let far = TcpStream::connect(far).expect("the peer listens");
            let back = (far.try_clone().expect("a socket"), near.try_clone().expect("a socket"));
            for (mut from, mut to) in [(near, far), back] {
                std::thread::spawn(move || (std::io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)));
            }
        }
    });
    format!("https://{address}")
}

#[test]
fn another_member_at_a_peers_address_gets_no_token() {
    let mesh = Mesh::start([plan("alpha")]);
    let (alpha, laptop) = (mesh.peer("alpha"), Laptop::new(mesh.folder.path(), "laptop"));
    let ada = add_user(alpha, "ada", "member", &["vision"]);
    let made = cli(&alpha.state, &["--json", "token", "create", "--no-admit"]).ok().json();
    let beta = PeerProcess::start(mesh.folder.path(), plan("beta"), made["join"].as_str());
    ada.wait_known(&beta);
    let behind = Arc::new(Mutex::new(tls_address(alpha)));
    let (address, root) = (leading_to(behind.clone()), fingerprint(alpha));
    let login = |peer: &str| laptop.run(&["login", peer, "--token", &ada.token, "--fingerprint", &root]);
    login(&address).ok();

    // A context of the last release has no keys, and learns them with the addresses.
    let mut old = laptop.context();
    old.as_object_mut().expect("an object").remove("known").expect("the login saved keys");
    (old["learned_at_ms"], old["learned"]) = (json!(0), json!([]));
    let file = json!({ "version": 1, "current": "alpha", "contexts": { "alpha": old } });
    fs::write(laptop.file(), file.to_string()).expect("written");
    until("the keys are learned", || {
        laptop.run(&["whoami"]).ok();
        laptop.context().get("known").map(drop).ok_or("not yet".into())
    });

    *behind.lock().expect("unpoisoned") = tls_address(&beta);
    fails(&laptop.run(&["whoami", "--peer", &address]), 4, "another peer than expected");
    fails(&login(&address), 4, "#KEY");
    laptop.run(&["whoami"]).ok();
    assert_ne!(laptop.context()["last"], address.as_str(), "it fails over");

    let keys = alpha.get("/v1/endpoints")["keys"]["members"].take();
    let with_key = |name: &str| format!("{address}#{:.16}", keys[name].as_str().expect("a key"));
    let ca = alpha.state.join("identity/ca.pem").display().to_string();
    let without_context =
        |name| laptop.run(&["whoami", "--peer", &with_key(name), "--token", &ada.token, "--ca", &ca]);
    fails(&without_context("alpha"), 4, "another peer than expected");
    without_context("beta").ok();
    login(&with_key("beta")).ok();
    assert_eq!(laptop.run(&["--json", "whoami", "--peer", &address]).ok().json()["peer"], "beta");

    cli(&alpha.state, &["member", "remove", "--force", "beta"]).ok();
    until("the removed peer turns users away", || {
        let out = without_context("beta");
        if out.code == 4 && out.err.contains("was removed") { Ok(()) } else { Err(format!("{out:?}")) }
    });
    assert_eq!(laptop.run(&["--json", "whoami"]).ok().json()["peer"], "alpha");
    login(&tls_address(alpha)).ok();
    assert_eq!(laptop.context()["known"]["removed"], json!([keys["beta"]]));
}
