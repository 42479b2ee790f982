//! What users are told when a quota, a removal or lost data is in their way, and how they replace their credentials.

use axum::http::Method;
use serde_json::json;

use super::as_user::{User, add_user};
use super::harness::*;
use super::laptop::{Laptop, fingerprint, plan, tls_address};
use super::mesh::{Mesh, PeerProcess, Plan};
use super::secret_jobs::cli_with_input;
use super::service_calls::{INGRESS, SERVE, apply, serves};

fn run(peer: &PeerProcess, line: &str) -> Out {
    cli(&peer.state, &line.split(' ').collect::<Vec<_>>())
}

#[test]
fn a_removal_and_a_new_disk_say_what_they_have_cost() {
    let mut mesh = Mesh::three();
    let (alpha, gamma, folder) =
        (mesh.peer("alpha"), mesh.peer("gamma"), tempfile::tempdir().expect("a folder"));
    std::fs::write(folder.path().join("part"), "data").expect("written");
    run(gamma, &format!("data put scans {} --copies 1", folder.path().display())).ok();
    let id = submit(&alpha.state, "{run: 'true', data: [scans], hold: true}");
    let file = mesh.folder.path().join("reservation.yaml");
    let until_text = starling::model::timestamp::to_rfc3339(starling::base::WallTime(
        starling::surface::documents::wall_now().0 / 1_000 * 1_000 + 3_600_000,
    ));
    std::fs::write(
        &file,
        format!("kind: Reservation\nname: demo\ngpus: 1\ncluster: gamma\nuntil: {until_text}\n"),
    )
    .expect("written");
    let apply = format!("apply -f {}", file.display());
    run(alpha, &apply).ok();
    assert!(run(alpha, &apply).ok().out.contains("unchanged"));

    mesh.peer_mut("gamma").kill();
    let alpha = mesh.peer("alpha");
    let removed = run(alpha, "member remove --force gamma").ok();
    assert!(removed.err.contains("removing gamma breaks reservation"), "{removed:?}");
    assert!(run(alpha, "reservations").ok().out.contains("broken"));
    let again = run(alpha, &apply);
    assert!(again.code != 0 && !again.out.contains("unchanged"), "{again:?}");

    run(alpha, &format!("job {id} release")).ok();
    let lost = "its dataset scans@1 is lost (stored only at gamma, which left the mesh";
    let why = until("the loss is named", || {
        let why = get(&alpha.state, &format!("/v1/jobs/{id}/why"))?;
        if why["summary"].to_string().contains(lost) { Ok(why) } else { Err(why.to_string()) }
    });
    for row in why["clusters"].as_array().expect("rows") {
        assert!(row["fits_now"] == false && row["estimate"].is_null(), "{row}");
    }
    assert!(run(alpha, &format!("job {id}")).ok().out.contains(lost));

    let (token, other) = (alpha.token(), tempfile::tempdir().expect("a folder"));
    let gamma = PeerProcess::start(other.path(), Plan::new("gamma"), Some(&token));
    until("the missing history is named", || {
        let gaps = get(&gamma.state, "/v1/usage")?["gaps"].to_string();
        if gaps.matches("its disk was replaced").count() == 1 { Ok(()) } else { Err(gaps) }
    });
}

#[test]
fn a_dry_run_names_an_exhausted_quota() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let alpha = mesh.peer("alpha");
    run(alpha, "tenant set vision --gpus 2").ok();
    let dry_run = || run(alpha, "run --no-upload --dry-run --tenant vision --gpus 2 -- true");
    let id = submit(&alpha.state, "{run: 'sleep 120', tenant: vision, resources: {gpus: 1}}");
    in_state(&alpha.state, &id, &["running"]);
    let said = format!("{:?}", dry_run());
    assert!(said.contains("would wait for the quota of tenant vision: it needs "), "{said}");
    assert!(said.contains("and the quota has 1 of 2 left"), "{said}");
    run(alpha, &format!("cancel {id}")).ok();
    ended(&alpha.state, &id);
    let said = format!("{:?}", dry_run());
    assert!(said.contains("could start it now"), "{said}");
}

#[test]
fn a_secret_in_use_is_replaced_by_a_restart_and_not_removed_silently() {
    let mesh = Mesh::start([Plan { tables: INGRESS.into(), ..Plan::new("alpha") }]);
    let (alpha, folder) = (mesh.peer("alpha"), tempfile::tempdir().expect("a folder"));
    let set = |name: &str, value: &str| cli_with_input(&alpha.state, &["secret", "set", name], value).ok();
    set("KEY", "four");
    let script = format!("echo length ${{#KEY}}\n{SERVE}");
    let apply =
        || apply(&alpha.state, folder.path(), &script, "secrets: [KEY]\nservice: {ready: /health}").ok();
    apply();
    serves(&alpha.state, 1, 1);
    set("KEY", "eleven-long");
    assert!(apply().err.contains("`starling service restart chat`"));
    run(alpha, "service restart chat --wait").ok();
    until("the new replica has the new value", || {
        let logs = run(alpha, "service logs chat");
        if logs.out.contains("length 11") { Ok(()) } else { Err(format!("{logs:?}")) }
    });
    let logs = run(alpha, "service logs chat --json").ok().json();
    assert!(logs["program_lines"].as_array().expect("a list").contains(&"length 11".into()), "{logs}");
    let unchanged = apply();
    assert!(unchanged.json()["change"] == "unchanged" && !unchanged.err.contains("restart"), "{unchanged:?}");

    let job = submit(&alpha.state, "{run: 'true', secrets: [KEY], hold: true}");
    let checked = |name: &str| {
        ask(&alpha.state, Method::DELETE, &format!("/v1/secrets/{name}?if_unused=true"), None, &[])
    };
    let (status, refusal) = checked("KEY").expect_err("it is in use");
    assert!(
        status == 409 && refusal.message.contains("service chat uses") && refusal.message.contains(&job[..8]),
        "{refusal:?}"
    );
    set("SPARE", "unused");
    assert_eq!(checked("SPARE").expect("removed")["warnings"], json!([]));
    let removed = run(alpha, "secret rm KEY --force").ok();
    assert!(
        removed.err.contains("warning: service chat uses") && removed.err.contains(&job[..8]),
        "{removed:?}"
    );
    run(alpha, "service delete chat --wait").ok();
}

#[test]
fn a_user_manages_only_its_own_tokens_and_a_keyless_administrator_is_told_to_sign_in() {
    let mesh = Mesh::start([plan("alpha")]);
    let alpha = mesh.peer("alpha");
    let (ada, bob) =
        (add_user(alpha, "ada", "viewer", &["vision"]), add_user(alpha, "bob", "member", &["vision"]));
    let tokens = |user: &User| user.run(alpha, &["--json", "user", "tokens"]).ok().json()["tokens"].take();
    let (first, his) = (tokens(&ada)[0].clone(), tokens(&bob)[0]["id"].as_str().expect("an id").to_owned());
    for line in [
        &["tokens", "bob"][..],
        &["revoke", "bob", &his],
        &["revoke", "bob", "--all"],
        &["revoke", "ada", &his],
        &["token", "ada"],
    ] {
        assert_ne!(ada.run(alpha, &[&["user"], line].concat()).code, 0, "{line:?}");
    }
    assert!(bob.run(alpha, &["tenant", "show", "zzzz"]).err.contains("starling whoami"));
    assert_eq!(bob.run(alpha, &["token", "rm", "bob"]).code, 2);
    assert!(bob.run(alpha, &["token", "show", &his]).ok().out.contains("expires at"));
    bob.run(alpha, &["token", "rm", &his]).ok();
    let renewed = User { token: ada.run(alpha, &["user", "renew"]).ok().out.trim().into() };
    for old in [&ada, &bob] {
        assert!(old.run(alpha, &["whoami"]).err.contains("revoked"));
    }
    let now = tokens(&renewed);
    assert!(
        now[0]["id"] != first["id"] && now[0]["expires_at_ms"] == first["expires_at_ms"] && now[1].is_null(),
        "{now}"
    );
    assert!(run(alpha, "user renew").err.contains("only a user's token"));

    let (laptop, token) = (Laptop::new(mesh.folder.path(), "laptop"), User::issue(alpha, "bob").token);
    laptop.run(&["login", &tls_address(alpha), "--token", &token, "--fingerprint", &fingerprint(alpha)]).ok();
    assert!(laptop.run(&["user", "renew"]).ok().out.contains("You stay logged in"));
    laptop.run(&["whoami"]).ok();
    assert!(User { token }.run(alpha, &["whoami"]).err.contains("revoked"));

    let id = submit(&alpha.state, "{run: 'true', hold: true}");
    let token = run(alpha, "token create --no-admit --json").ok().json();
    let beta = PeerProcess::start(mesh.folder.path(), Plan::new("beta"), token["join"].as_str());
    for line in [&format!("job {id}"), "data show scans", "jobs", "jobs --json", "data list"] {
        until(&format!("{line} mentions signing in"), || {
            Some(format!("{:?}", run(&beta, line)))
                .filter(|said| said.contains("`starling login`"))
                .ok_or_else(|| format!("{:?}", run(&beta, line)))
        });
    }
    assert!(!format!("{:?}", run(alpha, "data show scans")).contains("login"));
    assert_eq!(run(alpha, "jobs").ok().err, "");
}
