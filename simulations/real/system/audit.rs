//! What users did at different peers is found through any peer, and exported.

use std::fs;
use std::io::Write;
use std::process::Stdio;

use axum::http::Method;
use serde_json::{Value, json};

use super::as_user::{User, add_user};
use super::harness::*;
use super::mesh::Mesh;

const SECRET: &str = "hf_0123456789abcdef";

/// These fields of each entry, sorted.
fn rows(found: &Value, fields: &[&str]) -> Value {
    let entries = found["entries"].as_array().expect("a list").iter();
    let mut rows: Vec<Value> =
        entries.map(|entry| fields.iter().map(|f| entry[f].clone()).collect()).collect();
    rows.sort_by_key(Value::to_string);
    rows.into()
}

#[test]
fn changes_reads_and_refusals_of_all_peers_are_searched_and_exported() {
    let mut mesh = Mesh::three();
    let [alpha, beta, gamma] = ["alpha", "beta", "gamma"].map(|name| mesh.peer(name));
    let (ada, bob) =
        (add_user(alpha, "ada", "member", &["vision"]), add_user(alpha, "bob", "member", &["speech"]));
    for peer in [beta, gamma] {
        ada.wait_known(peer);
        bob.wait_known(peer);
    }
    let path = |name: &str| mesh.folder.path().join(name).display().to_string();

    let mut set = command();
    set.arg("--state")
        .arg(&alpha.state)
        .args(["--token", &ada.token, "secret", "set", "HF", "--tenant", "vision"]);
    let mut set = set.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("it starts");
    set.stdin.take().expect("a pipe").write_all(SECRET.as_bytes()).expect("written");
    assert!(set.wait().expect("it ends").success());
    // The output has many chunks, so that its download takes several requests.
    let spec = "tenant: vision\nsecrets: [HF]\noutputs: [out]\nplacement: {clusters: [gamma]}\n\
                run: echo done; head -c 3000000 /dev/urandom >out\n";
    let id = ada.ask(alpha, Method::POST, "/v1/jobs", Some(spec.as_bytes())).expect("accepted")["id"].clone();
    let id = id.as_str().expect("an id");
    ada.run(alpha, &["wait", id, "--timeout", "60s"]).ok();
    ada.run(beta, &["logs", id]).ok();
    ada.run(beta, &["get", id, &path("results")]).ok();
    ada.run(alpha, &["data", "put", "corpus", &path("results"), "--tenant", "vision"]).ok();
    ada.run(gamma, &["data", "get", "corpus", &path("copy")]).ok();
    assert_eq!(fs::metadata(path("copy/out")).expect("downloaded").len(), 3_000_000);
    assert_eq!(bob.run(gamma, &["logs", id]).code, 3);
    assert_eq!(bob.run(beta, &["drain"]).code, 5);
    assert_eq!(bob.ask(beta, Method::POST, "/v1/jobs/=1+1/cancel", None).expect_err("no such job").0, 400);
    let forged = User { token: format!("{}x", ada.token) };
    assert_eq!(forged.ask(alpha, Method::GET, "/v1/jobs", None).expect_err("refused").0, 401);

    let search =
        |flags: &[&str]| cli(&alpha.state, &[&["--json", "audit", "search"], flags].concat()).ok().json();
    let of_ada = search(&["--user", "ada", "--tenant", "vision"]);
    let mut seen = rows(&of_ada, &["action", "peer", "object"]);
    // Whether the client lists outputs before it downloads them is its own business.
    seen.as_array_mut().expect("a list").retain(|row| row[0] != "outputs.list");
    let wanted = json!([
        ["dataset.put", "alpha", "corpus"],
        ["dataset.read", "gamma", "corpus"],
        ["dataset.upload", "alpha", "corpus"],
        ["job.submit", "alpha", id],
        ["logs.read", "beta", id],
        ["logs.serve", "gamma", id],
        ["outputs.read", "beta", id],
        ["secret.deliver", "gamma", "HF"],
        ["secret.set", "alpha", "HF"],
    ]);
    assert_eq!(seen, wanted, "{:#}", search(&["--user", "ada"]));
    let wanted = json!([["beta", null, 400], ["beta", null, 403], ["gamma", "vision", 404]]);
    assert_eq!(rows(&search(&["--user", "bob"]), &["peer", "tenant", "status"]), wanted);
    // The other peers may have refused the users' tokens before they learned of them.
    let mut refused = rows(&search(&["--action", "auth"]), &["action", "peer"]);
    refused.as_array_mut().expect("a list").retain(|row| row[1] == "alpha");
    assert_eq!(refused, json!([["auth.fail", "alpha"]]));
    assert_eq!(search(&["--until", "1h"])["entries"], json!([]));

    // A member finds its own tenant's entries at every peer, and no others.
    let by =
        |user: &User| rows(&user.run(beta, &["--json", "audit", "search"]).ok().json(), &["peer", "seq"]);
    assert_eq!(by(&ada), rows(&search(&["--tenant", "vision"]), &["peer", "seq"]));
    assert_eq!(by(&bob), json!([]));

    let (all, first) = (search(&["--all"]), search(&["--limit", "5"]));
    let rest = search(&["--all", "--before", first["next"].as_str().expect("a cursor")]);
    let entries = |page: &Value| page["entries"].as_array().expect("a list").clone();
    assert_eq!([entries(&first), entries(&rest)].concat(), entries(&all));
    let csv = cli(&gamma.state, &["audit", "--all", "--csv"]).ok().out;
    assert_eq!(csv.lines().count(), entries(&all).len() + 1);
    assert!(csv.starts_with("\"time\",\"peer\"") && csv.contains("\"job.cancel\",\"\",\"'=1+1\""), "{csv}");
    assert!(!csv.contains(SECRET) && !csv.contains(&ada.token), "{csv}");
    let table = cli(&beta.state, &["audit", "--user", "ada", "--action", "logs.read"]).ok().out;
    assert!(table.lines().count() == 2 && table.contains("vision"), "{table}");
    cli(&gamma.state, &["audit", "verify"]).ok();

    mesh.peer_mut("gamma").terminate();
    let partial = cli(mesh.state("alpha"), &["--json", "audit", "--user", "bob"]);
    assert_eq!((partial.code, &partial.json()["unanswered"]), (7, &json!(["gamma"])), "{partial:?}");
    assert_eq!(rows(&partial.json(), &["peer"]), json!([["beta"], ["beta"]]));
}
