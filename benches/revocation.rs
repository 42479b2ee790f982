//! The time from the request that revokes a token until every connected peer has refused that token.
#![allow(clippy::disallowed_methods, reason = "measures and bounds real time, outside the product")]

use std::process::ExitCode;
use std::time::{Duration, Instant};

use axum::http::Method;
use common::fleet::{Fleet, post, text};
use common::{Args, Sample, cores, load, print, table};
use futures::future::try_join_all;
use serde_json::{Value, json};
use starling::surface::client::{Client, ClientFailure, Target};
use starling_harness::bench as common;

const HELP: &str = "revocation: time from revoking a token until all peers refuse it
  --peers 16    peers in the mesh
  --tokens 48   revocations, each at the next peer
  --users 100   other users in the directory
  --json        one JSON document";

/// The pause between two requests to one peer, which limits the resolution.
const POLL: Duration = Duration::from_millis(5);

fn main() -> ExitCode {
    let args = Args::read(HELP, &["--peers", "--tokens", "--users", "--json"]);
    common::run(Duration::from_secs(600), bench(args))
}

async fn bench(args: Args) -> anyhow::Result<()> {
    let (peers, users) = (args.number("--peers", 16).max(1) as usize, args.number("--users", 100));
    let fleet = Fleet::start(peers, "").await?;
    for n in 0..=users {
        let body = json!({ "name": format!("user{n}"), "tenants": ["vision"] }).to_string();
        // The first user is refused until the peer has heard every member's version.
        while let Err(error) = post(&fleet.peers[0].client, "/v1/users", Some(&body)).await {
            if !format!("{error:#}").contains("do not answer") {
                return Err(error);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    let (mut accepted, mut refused) = (Sample::default(), Sample::default());
    for n in 0..args.number("--tokens", 48) as usize {
        let begun = Instant::now();
        let issued = post(&fleet.peers[0].client, "/v1/users/user0/tokens", Some("{}")).await?;
        let token = text(&issued, "token")?;
        let as_user =
            fleet.peers.iter().map(|p| Client::new(Target::Unix(p.socket.clone()), Some(token.into()), None));
        let as_user = as_user.collect::<Result<Vec<_>, _>>()?;
        try_join_all(as_user.iter().map(|client| until(client, true))).await?;
        accepted.add(begun.elapsed().as_secs_f64() * 1e3);

        let (path, begun) = (format!("/v1/users/user0/tokens/{}", text(&issued, "id")?), Instant::now());
        fleet.peers[n % peers].client.send::<Value>(Method::DELETE, &path, None).await?;
        try_join_all(as_user.iter().map(|client| until(client, false))).await?;
        refused.add(begun.elapsed().as_secs_f64() * 1e3);
    }
    let row = |what: &str, sample: &Sample| {
        vec![
            what.into(),
            sample.len().to_string(),
            format!("{:.1}", sample.median()),
            format!("{:.1}", sample.max()),
        ]
    };
    let rows = [row("accept a new token", &accepted), row("refuse a revoked token", &refused)];
    let shown = format!(
        "{}\ntarget: a revocation within 1000 ms; {users} other users; load average {} on {} cores",
        table(&[&format!("until {peers} peers"), "tokens", "p50 ms", "max ms"], &rows),
        load(),
        cores()
    );
    let document = json!({
        "bench": "revocation", "peers": peers, "users": users, "tokens": refused.len(),
        "accepted_ms_p50": accepted.median(), "accepted_ms_max": accepted.max(),
        "refused_ms_p50": refused.median(), "refused_ms_max": refused.max(), "load": load(), "cores": cores(),
    });
    print(&args, &document, &shown);
    Ok(())
}

/// Asks a peer until it accepts, or refuses, the client's token.
async fn until(client: &Client, accepts: bool) -> anyhow::Result<()> {
    loop {
        match client.get::<Value>("/v1/whoami").await {
            Ok(_) if accepts => return Ok(()),
            Err(ClientFailure::Api(401, _)) if !accepts => return Ok(()),
            Ok(_) | Err(ClientFailure::Api(401, _)) => tokio::time::sleep(POLL).await,
            Err(other) => return Err(other.into()),
        }
    }
}
