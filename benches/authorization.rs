//! What authorization adds to a durable submit: the same held job at 3 peers, with a member's token and with `api.token`.
//!
//! Each round has a mesh of its own, in which the two take turns in the order A B B A, so that a growing store costs both
//! the same. Figures are medians over the rounds.
#![allow(clippy::disallowed_methods, reason = "measures and bounds real time, outside the product")]

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use axum::http::{Request, header};
use bytes::Bytes;
use common::fleet::{Fleet, post, text};
use common::{Args, Sample, cores, load, print, table};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use starling_harness::bench as common;

const HELP: &str = "authorization: submits with a user token beside submits with api.token, at 3 peers
  --connections 1,32  kept open, spread over the peers
  --millis 500        length of each turn
  --rounds 5          of four turns each
  --json              one JSON document";

const CONFIG: &str =
    "[api]\nlisten = \"127.0.0.1:0\"\n[[nodes]]\nname = \"n\"\ncpus = 4\nmemory = \"8GiB\"\n";
const JOB: &str = r#"{"name": "bench", "tenant": "vision", "run": "true", "hold": true}"#;

fn main() -> ExitCode {
    let args = Args::read(HELP, &["--connections", "--millis", "--rounds", "--json"]);
    common::run(Duration::from_secs(900), bench(args))
}

/// Submits on one connection until `until`, and returns each submit's milliseconds.
async fn submit(address: String, token: String, until: Instant) -> anyhow::Result<Sample> {
    let stream = tokio::net::TcpStream::connect(&address).await?;
    stream.set_nodelay(true)?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let mut sample = Sample::default();
    while Instant::now() < until {
        let request = Request::post("/v1/jobs")
            .header(header::HOST, &address)
            .header(header::AUTHORIZATION, format!("Bearer {token}"))
            .body(Full::new(Bytes::from_static(JOB.as_bytes())))?;
        sender.ready().await?;
        let begun = Instant::now();
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        ensure!(head.status == 201, "a submit failed: {}", String::from_utf8_lossy(&body));
        sample.add(begun.elapsed().as_secs_f64() * 1e3);
    }
    Ok(sample)
}

/// Adds a member, and returns each peer's address with its `api.token` and the member's token.
async fn credentials(fleet: &Fleet) -> anyhow::Result<Vec<(String, [String; 2])>> {
    let (first, deadline) = (&fleet.peers[0].client, Instant::now() + Duration::from_secs(30));
    // The first user must wait until the peer has heard every member's version.
    let user = r#"{"name": "ada", "role": "member", "tenants": ["vision"]}"#;
    while let Err(error) = post(first, "/v1/users", Some(user)).await {
        ensure!(Instant::now() < deadline, "no user can be added: {error:#}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let token = text(&post(first, "/v1/users/ada/tokens", Some("{}")).await?, "token")?.to_owned();
    let mut all = Vec::new();
    for peer in &fleet.peers {
        let address = text(&peer.client.get::<Value>("/v1/peer").await?, "api")?.to_owned();
        let soon = || Instant::now() + Duration::from_millis(50);
        while let Err(error) = submit(address.clone(), token.clone(), soon()).await {
            ensure!(Instant::now() < deadline, "{} does not take the token: {error:#}", peer.name);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let own = std::fs::read_to_string(peer.socket.with_file_name("api.token")).context("api.token")?;
        all.push((address, [own.trim().to_owned(), token.clone()]));
    }
    Ok(all)
}

/// The latencies with `api.token`, and those with the member's token.
async fn round(connections: usize, turn: Duration) -> anyhow::Result<[Sample; 2]> {
    let fleet = Fleet::start(3, CONFIG).await?;
    let (peers, mut samples) = (credentials(&fleet).await?, [Sample::default(), Sample::default()]);
    for who in [0, 1, 1, 0] {
        let until = Instant::now() + turn;
        let each = peers.iter().cycle().take(connections);
        let tasks: Vec<_> = each
            .map(|(address, tokens)| tokio::spawn(submit(address.clone(), tokens[who].clone(), until)))
            .collect();
        for task in tasks {
            samples[who].extend(&task.await??);
        }
    }
    Ok(samples)
}

async fn bench(args: Args) -> anyhow::Result<()> {
    let turn = Duration::from_millis(args.number("--millis", 500));
    let (mut rows, mut loads) = (Vec::new(), Vec::new());
    for connections in args.numbers("--connections", &[1, 32]) {
        let [mut admin_ms, mut user_ms, mut added] = [(); 3].map(|()| Sample::default());
        for _ in 0..args.number("--rounds", 5) {
            let [admin, user] = round(connections, turn).await?.map(|sample| sample.median());
            admin_ms.add(admin);
            user_ms.add(user);
            added.add((user / admin - 1.0) * 100.0);
        }
        let (admin, user, range) = (admin_ms.median(), user_ms.median(), [added.quantile(0.0), added.max()]);
        rows.push(vec![
            connections.to_string(),
            format!("{admin:.3}"),
            format!("{user:.3}"),
            format!("{:+.1} %", added.median()),
            format!("{:+.1} to {:+.1} %", range[0], range[1]),
        ]);
        loads.push(json!({
            "connections": connections, "api_token_p50_ms": admin, "user_token_p50_ms": user,
            "added_percent": added.median(), "range": range,
        }));
    }
    let document = json!({ "bench": "authorization", "loads": loads, "goal_percent": 5, "load": load(), "cores": cores() });
    let head = ["connections", "api.token p50 ms", "user token p50 ms", "added", "rounds"];
    let foot = format!("the goal is under 5 %; load average {} on {} cores", load(), cores());
    print(&args, &document, &format!("{}\n{foot}", table(&head, &rows)));
    Ok(())
}
