//! Single sign-on against a real OpenID Connect provider.

use axum::http::Method;
use serde_json::{Value, json};

use super::as_user::User;
use super::conforms;
use super::harness::{LONG, ask, cli, until};
use super::laptop::{Laptop, fails, fingerprint, plan, tls_address};
use super::mesh::{Mesh, PeerProcess};
use super::provider::{CLIENT_ID, MACHINE_AUDIENCE, Provider};

fn set_up(peer: &PeerProcess, provider: &Provider, more: &str) {
    let line = format!(
        "sso set --issuer {} --client-id {CLIENT_ID} --audience {MACHINE_AUDIENCE} --machine ci=member:builds \
         --group vision=member:vision --group speech=viewer:speech --group admins=admin {more}",
        provider.issuer()
    );
    until("every member's version is known", || {
        match cli(&peer.state, &Vec::from_iter(line.split_whitespace())) {
            out if out.err.contains("These do not answer") => Err(out.err),
            out => Ok(out.ok()),
        }
    });
}

fn wait_refused(user: &User, peer: &PeerProcess, reason: &str) {
    until(reason, || match user.ask(peer, Method::GET, "/v1/whoami", None) {
        Err((401, error)) if error.message.contains(reason) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn a_user_signs_in_once_and_every_peer_verifies_by_itself() {
    let Some(mut provider) = Provider::start() else { return };
    let mut mesh = Mesh::start(["alpha", "beta"].map(plan));
    let (alpha, beta) = (mesh.peer("alpha"), mesh.peer("beta"));
    set_up(alpha, &provider, "");

    // The device flow, for several people at once because each waits for the provider's interval.
    let (address, root) = (tls_address(alpha), fingerprint(alpha));
    let [laptop, bobs, eves, others] =
        ["ada", "bob", "eve", "nobody"].map(|name| Laptop::new(mesh.folder.path(), name));
    let logins =
        [(&laptop, "ada"), (&bobs, "bob"), (&eves, "eve"), (&others, "nobody")].map(|(laptop, account)| {
            let mut login = laptop.start(&["--json", "login", &address, "--fingerprint", &root], "");
            provider.visit(&login.line_with("user_code="), account);
            login
        });
    let [ada, bob, eve, nobody] = logins.map(|login| login.end());
    let rights = |who: Value| json!([who["name"], who["role"], who["tenants"], who["method"]]);
    assert_eq!(rights(ada.ok().json()), json!(["sso:ada", "member", ["vision"], "sso"]));
    assert_eq!(rights(bob.ok().json()), json!(["sso:bob", "viewer", ["speech"], "sso"]));
    fails(&eve, 5, "in no group");
    fails(&nobody, 5, "access_denied");
    let job = laptop.run(&["--json", "run", "--hold", "--", "true"]).ok().json();
    assert_eq!(
        alpha.get(&format!("/v1/jobs/{}", job["id"].as_str().expect("an id")))["submitted_by"],
        "sso:ada"
    );
    fails(&laptop.run(&["sso", "rm"]), 5, "sso:ada");
    let token_of =
        |laptop: &Laptop| User { token: laptop.context()["token"].as_str().expect("a token").into() };
    let (first, bob, machine) =
        (token_of(&laptop), token_of(&bobs), User { token: provider.machine_token() });
    bob.wait_known(beta);

    set_up(alpha, &provider, "--require-mfa");
    wait_refused(&bob, beta, "multi-factor");
    assert_eq!(rights(machine.wait_known(beta)), json!(["sso:ci", "member", ["builds"], "sso"]));
    cli(&alpha.state, &["sso", "suspend", "ada"]).ok();
    wait_refused(&first, beta, "suspended");
    fails(&laptop.run(&["jobs"]), 5, "suspended");
    cli(&alpha.state, &["sso", "resume", "sso:ada"]).ok();
    first.wait_known(beta);

    // Peers follow a new key and drop the old one. The laptop's token is then refused, so it renews that.
    provider.rotate_key("ES256");
    for peer in [alpha, beta] {
        User { token: provider.machine_token() }.wait_known(peer);
        wait_refused(&first, peer, "no key");
    }
    let commands = [(); 3].map(|()| laptop.start(&["whoami"], ""));
    commands.into_iter().for_each(|command| drop(command.end().ok()));
    let renewed = token_of(&laptop);
    assert_ne!(renewed.token, first.token);

    provider.set_down(true);
    mesh.peer_mut("beta").kill();
    mesh.peer_mut("beta").restart();
    let (alpha, beta) = (mesh.peer("alpha"), mesh.peer("beta"));
    renewed.ask(beta, Method::GET, "/v1/whoami", None).expect("the keys were on disk");
    until("the outage is reported", || {
        beta.get("/v1/sso/settings")["problem"].as_str().map(drop).ok_or("no".into())
    });
    laptop.run(&["jobs"]).ok();
    provider.set_down(false);

    let refresh = json!({ "refresh_token": laptop.context()["renewal"]["refresh_token"] });
    laptop.run(&["logout"]).ok();
    assert!(
        call(alpha, Method::POST, "/v1/sso/token", refresh).expect_err("revoked").contains("invalid_grant")
    );
    cli(&alpha.state, &["sso", "rm"]).ok();
    wait_refused(&renewed, beta, "no single sign-on");
}

/// Calls a peer, and compares the answer with its OpenAPI document.
fn call(peer: &PeerProcess, method: Method, path: &str, body: Value) -> Result<Value, String> {
    let sent = (!body.is_null()).then(|| body.to_string().into_bytes());
    let result = ask(&peer.state, method.clone(), path, sent.as_deref(), &[]);
    let (status, answer) =
        result.clone().map_or_else(|(status, e)| (status, json!({ "error": e })), |ok| (200, ok));
    conforms::answer(&peer.get("/v1/openapi.json"), method.as_str(), path, status, &answer)
        .expect("as documented");
    result.map_err(|(_, error)| error.message)
}

fn address_of(peer: &PeerProcess) -> String {
    peer.get("/v1/peer")["api"].as_str().expect("an address").to_owned()
}

/// The browser's part needs no credentials, and names the peer in its Host header.
fn as_browser(peer: &PeerProcess, path: &str, body: Value) -> Value {
    use std::io::{Read, Write};
    let (address, document) = (address_of(peer), peer.get("/v1/openapi.json"));
    let (mut stream, body) = (std::net::TcpStream::connect(&address).expect("connected"), body.to_string());
    stream.set_read_timeout(Some(LONG)).expect("a timeout");
    let head = format!("host: {address}\r\nconnection: close\r\ncontent-length: {}", body.len());
    stream.write_all(format!("POST {path} HTTP/1.1\r\n{head}\r\n\r\n{body}").as_bytes()).expect("sent");
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("an answer");
    let answer: Value = serde_json::from_str(text.split_once("\r\n\r\n").expect("a body").1).expect("JSON");
    conforms::answer(&document, "POST", path, text[9..12].parse().expect("a status"), &answer)
        .expect("as documented");
    answer
}

/// Signs in at the provider, and returns the request for a token.
fn code_for(peer: &PeerProcess, provider: &mut Provider, account: &str) -> Value {
    let back = format!("http://{}/", address_of(peer));
    let start = as_browser(peer, "/v1/sso/start", json!({ "redirect_uri": back }));
    let last = provider.visit(start["url"].as_str().expect("a URL"), account);
    let field =
        |name: &str| last.split(['?', '&']).find_map(|pair| pair.strip_prefix(name)).expect(name).to_owned();
    assert_eq!(start["state"], field("state="));
    json!({ "code": field("code="), "verifier": start["verifier"], "nonce": start["nonce"], "redirect_uri": back })
}

#[test]
fn a_code_works_only_for_the_sign_in_that_asked_for_it() {
    let Some(mut provider) = Provider::start() else { return };
    let mesh = Mesh::start([plan("alpha")]);
    let alpha = mesh.peer("alpha");
    let wrong = json!({ "issuer": format!("{}/", provider.issuer()), "client_id": CLIENT_ID, "groups": [{ "name": "g", "role": "admin" }] });
    assert!(
        call(alpha, Method::PUT, "/v1/sso/settings", wrong).expect_err("a slash").contains("calls itself")
    );
    provider.rotate_key("PS256");
    set_up(alpha, &provider, "");
    let mut settings =
        call(alpha, Method::GET, "/v1/sso/settings", Value::Null).expect("shown")["settings"].take();
    settings["name_claim"] = json!("email");
    call(alpha, Method::PUT, "/v1/sso/settings", settings.clone()).expect("replaced");
    settings["requires_mfa"] = json!(true);
    assert!(
        call(alpha, Method::PUT, "/v1/sso/settings", settings).expect_err("misspelt").contains("no setting")
    );

    let post = |path: &str, body: Value| as_browser(alpha, path, body);
    let refused =
        |answer: Value, text: &str| assert!(answer["error"].to_string().contains(text), "{text}: {answer}");
    refused(post("/v1/sso/start", json!({ "redirect_uri": "http://127.0.0.1:1/" })), "of this peer");
    let mut sign_in = || code_for(alpha, &mut provider, "root");
    for (field, reason) in [("verifier", "invalid_grant"), ("nonce", "another sign-in")] {
        let mut request = sign_in();
        request[field] = json!("x".repeat(43));
        refused(post("/v1/sso/token", request), reason);
    }
    let request = sign_in();
    let session = post("/v1/sso/token", request.clone());
    let session = post("/v1/sso/token", json!({ "refresh_token": session["refresh_token"] }));
    let root = User { token: session["token"].as_str().expect("a token").into() };
    assert_eq!(root.wait_known(alpha)["name"], "sso:root@example.org");
    refused(post("/v1/sso/token", request), "invalid_grant");

    call(alpha, Method::PUT, "/v1/sso/suspended/root", Value::Null).expect("suspended by subject");
    wait_refused(&root, alpha, "suspended");
    call(alpha, Method::DELETE, "/v1/sso/suspended/root", Value::Null).expect("lifted");
    call(alpha, Method::DELETE, "/v1/sso/settings", Value::Null).expect("removed");
}

#[test]
fn a_provider_like_google_signs_users_in_and_a_name_stays_with_its_account() {
    let Some(mut provider) = Provider::start() else { return };
    provider.imitate_google();
    let mesh = Mesh::start([plan("alpha")]);
    let (alpha, laptop) = (mesh.peer("alpha"), Laptop::new(mesh.folder.path(), "laptop"));
    let secret = mesh.folder.path().join("secret");
    std::fs::write(&secret, "web-secret\n").expect("written");
    let set = format!(
        "--json sso set --issuer {} --client-id device --public-client-secret device-secret --web-client-id web \
         --name-claim email --group vision=member:vision",
        provider.issuer()
    );
    // The second command keeps the secret of the first.
    for line in [
        &format!("{set} --web-client-secret-file {}", secret.display()),
        &set,
        "--json audit --action sso.set",
    ] {
        let said = cli(&alpha.state, &Vec::from_iter(line.split_whitespace())).ok().out;
        assert!(said.contains(provider.issuer()) && !said.contains("web-secret"), "{said}");
    }
    assert!(!alpha.get("/v1/sso").to_string().contains("web-secret"));
    let made = cli(&alpha.state, &["--json", "token", "create", "--no-admit"]).ok().json();
    let beta = PeerProcess::start(mesh.folder.path(), plan("beta"), made["join"].as_str());
    until("beta knows the provider's scopes", || match beta.get("/v1/sso") {
        offer if offer["scopes"] == json!(["openid", "profile", "email"]) => Ok(()),
        offer => Err(offer.to_string()),
    });

    // Ada uses only the peer without the CA key, and the other one knows her name all the same.
    let mut login = laptop.start(&["--json", "login", &address_of(&beta)], "");
    provider.visit(&login.line_with("user_code="), "ada");
    assert_eq!(login.end().ok().json()["name"], "sso:ada@example.org");
    let mut namesake = |peer| as_browser(peer, "/v1/sso/token", code_for(peer, &mut provider, "namesake"));
    for peer in [alpha, &beta] {
        let refusal = namesake(peer)["error"].to_string();
        assert!(refusal.contains("another account") && !refusal.contains("sign in again"), "{refusal}");
    }

    let mut expired = laptop.context();
    (expired["token"], expired["renewal"]["due_at_ms"]) = (json!("expired"), json!(0));
    let file = json!({ "version": 1, "current": "beta", "contexts": { "beta": expired } });
    std::fs::write(laptop.file(), file.to_string()).expect("written");
    laptop.run(&["whoami"]).ok();

    cli(&alpha.state, &["sso", "release", "ada@example.org"]).ok();
    let session =
        as_browser(alpha, "/v1/sso/token", json!({ "refresh_token": namesake(alpha)["refresh_token"] }));
    call(alpha, Method::POST, "/v1/sso/names", json!({ "token": session["token"] }))
        .expect("it has the name");
    wait_refused(
        &User { token: laptop.context()["token"].as_str().expect("a token").into() },
        &beta,
        "another account",
    );
    call(alpha, Method::DELETE, "/v1/sso/names/ada@example.org", Value::Null).expect("released");
}
