//! Peers at a site without UDP, routes or DNS, whose only way out is a real tinyproxy.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::json;
use starling::base::Span;

use super::harness::inside::Entered;
use super::harness::peers::Peer;
use super::harness::proxied::{PROXY, Place, ProxiedSite};
use super::harness::*;
use super::round_trip::{fetch, train};
use super::service_calls::lives_at;
use super::trust::{certificate_until, finding, shorten_certificate};

const SETTINGS: &str = "ingress.listen = '127.0.0.1:0'\nnodes = [{name = 'pool', gpu = 'H100', gpus = 4}]\n";

fn site(folder: &Path, round_trip_ms: u64, loss_percent: u32) -> Option<ProxiedSite> {
    ProxiedSite::new(folder, round_trip_ms, loss_percent).inspect_err(|why| println!("not tried: {why}")).ok()
}

fn agree(peers: &[&Peer]) {
    for (peer, other) in peers.iter().flat_map(|peer| peers.iter().map(move |other| (peer, other))) {
        until(&format!("{} sees {}", peer.name, other.name), || {
            let seen = peer.cluster(other.name)?;
            if seen["liveness"] == "alive" && seen["gpus"] != json!({}) {
                Ok(())
            } else {
                Err(seen.to_string())
            }
        });
    }
}

fn metric(peer: &Peer, name: &str) -> f64 {
    let mut curl = Command::new("curl");
    curl.args(["-sSf", "--noproxy", "*", "http://localhost/metrics", "--unix-socket"])
        .arg(peer.state.join("api.sock"));
    let text = String::from_utf8(curl.output().expect("curl runs").stdout).expect("text");
    let line = text.lines().find(|line| line.starts_with(&format!("starling_{name}")));
    line.and_then(|line| line.rsplit(' ').next()?.parse().ok())
        .unwrap_or_else(|| panic!("no {name} in {text}"))
}

/// A job at `lab` that runs until it is released.
fn hold(at: &Peer, grace: &str) -> String {
    let spec = json!({
        "run": "until [ -e go ]; do sleep 1; done",
        "placement": { "clusters": ["lab"] },
        "on_lost_contact": { "grace": grace },
    });
    let id = submit(&at.state, &spec.to_string());
    in_state(&at.state, &id, &["running"]);
    id
}

fn release_first_attempt(at: &Peer, id: &str) {
    until("the job has ended", || {
        let told = cli(&at.state, &["exec", id, "--", "touch", "go"]);
        if job(&at.state, id)?["done"] == true { Ok(()) } else { Err(told.err) }
    });
    assert_eq!(of_attempts(&succeeded(&at.state, id), "epoch"), [1]);
}

#[test]
fn a_peer_joins_through_a_proxy_and_jobs_run_in_both_directions() {
    let folder = tempfile::tempdir().expect("a folder");
    let Some(mut site) = site(folder.path(), 0, 0) else { return };
    let alpha = site.outside("alpha", SETTINGS, None);
    let (token, config, state) =
        (alpha.token_at(""), folder.path().join("wrong.toml"), folder.path().join("wrong"));
    let proxy = &format!("lab:sesame@{PROXY}");
    for (udp, proxy, address, words) in [
        (true, proxy, "10.80.0.11:443", "`udp = false` under `[network]`"),
        (false, proxy, "alpha.test:7420", "many proxies allow only port 443"),
        (false, &PROXY.to_owned(), "alpha.test:443", "authorization required"),
        (false, &proxy.replace("lab", "other"), "alpha.test:443", "password"),
        (false, &proxy.replace("3128", "1"), "alpha.test:443", "the proxy 10.80.1.1:1 failed"),
        (false, &String::new(), "10.80.0.11:443", "HTTPS_PROXY"),
    ] {
        fs::write(&config, format!("network.udp = {udp}\napi.listen = 'off'")).expect("written");
        let mut up = site.command(Place::Site, "env");
        up.env_remove("HTTPS_PROXY").env_remove("ALL_PROXY").env_remove("all_proxy");
        up.args([
            &format!("https_proxy={proxy}"),
            starling_exe(),
            "up",
            "--join",
            &format!("{token}{address}"),
        ]);
        let done = up.arg("--config").arg(&config).arg("--state").arg(&state).output().expect("it runs");
        let said = String::from_utf8_lossy(&done.stderr);
        let error = said.lines().last().expect("an error");
        assert!(error.contains(words) && error.contains(address) && !said.contains("sesame"), "{said}");
        assert!(!done.status.success() && !state.exists(), "{said}");
    }
    let lab = site.inside_with("lab", SETTINGS, format!("{token}alpha.test:443"));
    agree(&[&alpha, &lab]);
    for (from, to) in [(&alpha, "lab"), (&lab, "alpha")] {
        assert_eq!(train(folder.path(), &from.state, &["--cluster", to]).1, to);
    }
    finding(&lab.state, "carriers", &format!("alpha by TCP to alpha.test:443 through the proxy {PROXY}"));
    finding(&lab.state, "transfers", "reaches 1 other peer");
    finding(&alpha.state, "carriers", "lab by TCP from a proxy at 10.80.0.1");
    until("links shows the carrier", || {
        let shown = cli(&alpha.state, &["links"]).out;
        let is_marked = |line: &str| line.starts_with("alpha") && line.contains(" tcp");
        if shown.lines().any(is_marked) { Ok(()) } else { Err(shown) }
    });
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn shells_services_and_certificates_work_and_a_job_outlives_every_restart() {
    let folder = tempfile::tempdir().expect("a folder");
    let Some(mut site) = site(folder.path(), 20, 0) else { return };
    let mut alpha = site.outside("alpha", SETTINGS, None);
    let beta = site.outside("beta", SETTINGS, Some(&alpha));
    let mut lab = site.inside("lab", SETTINGS, &alpha);
    // The proxy does not let these two reach each other.
    let annex = site.inside("annex", SETTINGS, &beta);
    agree(&[&alpha, &beta, &lab, &annex]);
    let held = hold(&beta, "10m");
    assert_eq!(train(folder.path(), &annex.state, &["--cluster", "lab"]).1, "lab");
    for (from, to) in [(&alpha, "lab"), (&lab, "alpha"), (&annex, "lab")] {
        Entered::check(&from.state, json!({ "placement": { "clusters": [to] } })).finish();
        from.get(&format!("/v1/clusters/{to}/queue"));
    }
    finding(&alpha.state, "links", "cannot connect to the other: annex and lab");
    for link in alpha.get("/v1/links")["links"].as_array().expect("links") {
        let is_outside = [&link["from"], &link["to"]].iter().all(|end| *end == "alpha" || *end == "beta");
        assert_eq!(link["carrier"], if is_outside { "udp" } else { "tcp" }, "{link}");
    }

    let service = folder.path().join("service");
    fs::create_dir(&service).expect("a folder");
    let restart = |peer: &mut Peer| {
        peer.kill();
        peer.again();
    };
    site.at(Place::Outside, || lives_at("lab", &alpha.state, &service, || restart(&mut lab)));
    agree(&[&alpha, &beta, &lab, &annex]);
    site.at(Place::Site, || lives_at("alpha", &lab.state, &service, || restart(&mut alpha)));

    site.kill_proxy();
    finding(&lab.state, "carriers", &format!("alpha (alpha.test:443: the proxy {PROXY} failed"));
    site.start_proxy();
    agree(&[&alpha, &beta, &lab, &annex]);

    let token = cli(&alpha.state, &["--json", "token", "create", "--no-admit"]).ok().json();
    let join = format!("{}@alpha.test:443", token["token"].as_str().expect("a token"));
    let mut keyless = site.inside_with("keyless", SETTINGS, join);
    for lets_expire in [false, true] {
        keyless.kill();
        let end = shorten_certificate(&alpha, &keyless, Span::secs(5));
        until("the certificate expires", || {
            (!lets_expire || starling::app::now().wall.0 > end + 1_000).then_some(()).ok_or_else(String::new)
        });
        keyless.again();
        until("keyless renews", || (certificate_until(&keyless) > end).then_some(()).ok_or_else(String::new));
        agree(&[&alpha, &beta, &keyless, &annex]);
    }
    release_first_attempt(&beta, &held);
}

/// Has each of two peers make an output of this size, and downloads it at the other.
fn transfer([a, b]: [&Peer; 2], mib: u64) {
    for (from, to) in [(a, b), (b, a)] {
        let folder = tempfile::tempdir().expect("a folder");
        let spec = json!({
            "run": format!("head -c {mib}M /dev/urandom >out && sha256sum out >sum"),
            "outputs": ["out", "sum"],
            "placement": { "clusters": [from.name] },
        });
        let (id, begun) = (submit(&to.state, &spec.to_string()), Instant::now());
        cli(&to.state, &["wait", &id, "--timeout", "8m"]).ok();
        let got = fetch(folder.path(), &to.state, &id);
        let checked =
            Command::new("sha256sum").args(["-c", "sum"]).current_dir(got).output().expect("it runs");
        assert!(checked.status.success(), "{checked:?}");
        println!("{mib} MiB went from {} to {} in {:.0?}", from.name, to.name, begun.elapsed());
    }
}

fn transfer_while(peers: [&Peer; 2], mib: u64, every: Duration, mut act: impl FnMut()) {
    std::thread::scope(|scope| {
        let moving = scope.spawn(|| transfer(peers, mib));
        while !moving.is_finished() {
            act();
            std::thread::sleep(every);
        }
    });
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn files_arrive_through_a_proxy_that_keeps_dropping_its_connections() {
    let folder = tempfile::tempdir().expect("a folder");
    let Some(mut site) = site(folder.path(), 50, 1) else { return };
    let alpha = site.outside("alpha", SETTINGS, None);
    let lab = site.inside("lab", SETTINGS, &alpha);
    agree(&[&alpha, &lab]);
    transfer_while([&alpha, &lab], 4, Duration::from_secs(5), || {
        site.kill_proxy();
        site.start_proxy();
    });
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn no_lease_is_lost_in_ten_minutes_of_transfers_with_loss() {
    const MIB: u64 = 16;
    let folder = tempfile::tempdir().expect("a folder");
    let Some(mut site) = site(folder.path(), 50, 1) else { return };
    let alpha = site.outside("alpha", SETTINGS, None);
    // With two members, every renewal must cross the link that the files fill. The period is the default,
    // because a renewal times out after three of them, and a busy machine alone can take longer than three short ones.
    let lab = site.inside("lab", &format!("{SETTINGS}[timing]\nrenew_every = '5s'\n"), &alpha);
    agree(&[&alpha, &lab]);
    let (held, begun) = (hold(&alpha, "40s"), Instant::now());
    let (mut rounds, mut oldest) = (0, 0_f64);
    while begun.elapsed() < Duration::from_secs(600) {
        transfer_while([&alpha, &lab], MIB, Duration::from_millis(700), || {
            oldest = oldest.max(metric(&lab, "contact_age_seconds"))
        });
        rounds += 1;
        let (failed, links) = (metric(&lab, "core_contact_renewals_failed"), metric(&lab, "net_links_up"));
        println!(
            "{:.0?}: {} MiB each way, {links} link(s) made, {failed} renewals failed, oldest lease {oldest:.2} s",
            begun.elapsed(),
            rounds * MIB
        );
    }
    release_first_attempt(&alpha, &held);
}
