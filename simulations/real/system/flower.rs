//! The manual's federated training, with real Flower. Its peers and jobs run in network namespaces without a way out.

use std::fs;
use std::path::Path;

use super::harness::proxied::ProxiedSite;
use super::harness::resuming::said;
use super::harness::round_trip::{cli_at, text};
use super::harness::{cli, in_state, kill_attempts, of_attempts, succeeded, until};

const ROUNDS: u32 = 8;

#[test]
#[ignore = "it runs in deploy/test long"]
fn training_over_three_regions_and_a_proxy_outlives_a_cluster() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut net = match ProxiedSite::new(folder.path(), 0, 0) {
        Ok(net) => net,
        Err(why) => return println!("not tried: Flower behind a proxy: {why}"),
    };
    let settings = "[[nodes]]\nname = 'pool'\nmemory = '8G'\ncpus = 4\n";
    let eu = net.outside("eu", settings, None);
    let mut us = net.outside("us", settings, Some(&eu));
    let asia = net.inside("asia", settings, &eu);
    let (state, example) = (&eu.state, Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/examples/flower"));

    // The true weights are 1, 2 and 3, and each site's rows reveal only one of them.
    for (peer, row) in [(&eu, "2,0,0,2\n"), (&asia, "0,2,0,4\n"), (&us, "0,0,2,6\n")] {
        until("the site takes jobs", || {
            let asked = cli(state, &["run", "--dry-run", "--no-upload", "--region", peer.name, "--", "true"]);
            if asked.code == 0 { Ok(()) } else { Err(asked.err) }
        });
        let name = format!("rows-{}", peer.name);
        let rows = folder.path().join(&name);
        fs::create_dir(&rows)
            .and_then(|()| fs::write(rows.join("rows.csv"), row.repeat(10)))
            .expect("written");
        cli_at(&rows, &peer.state, &["data", "put", &name, ".", "--region", peer.name, "--copies", "1"]).ok();
    }
    let submit = |spec: String| {
        let file = folder.path().join("job.yaml");
        fs::write(&file, spec).expect("written");
        let taken = cli_at(&example, state, &["--json", "submit", &file.to_string_lossy()]).ok().json();
        taken["id"].as_str().expect("an id").to_owned()
    };
    // It starts at eu, and later moves behind the proxy.
    cli(&asia.state, &["drain"]).ok();
    let coordinator = submit(text(&example.join("coordinator.yaml")) + "\nplacement: {clusters: [eu, asia]}");
    assert_eq!(in_state(state, &coordinator, &["running"])["cluster"], "eu");
    cli(&asia.state, &["undrain"]).ok();
    let workers = ["eu", "asia", "us"].map(|site| {
        let id = submit(text(&example.join("worker.yaml")).replace("-eu", &format!("-{site}")));
        assert_eq!(in_state(state, &id, &["running"])["cluster"], site);
        id
    });

    said(state, &coordinator, "Sampled 3 nodes");
    said(state, &coordinator, "round 1 had 3 sites");
    us.kill();
    kill_attempts(&us.state);
    said(state, &coordinator, "had 2 sites");
    cli(state, &["move", &coordinator, "asia"]).ok();
    let logs = || {
        [(&eu, &coordinator), (&eu, &workers[0]), (&asia, &workers[1])]
            .map(|(peer, id)| cli(&peer.state, &["logs", id]))
    };
    assert_eq!(cli(state, &["wait", &coordinator, "--timeout", "10m"]).code, 0, "{:#?}", logs());
    said(state, &coordinator, &format!("round {ROUNDS} had 2 sites"));
    assert_eq!(of_attempts(&succeeded(state, &coordinator), "cluster"), ["eu", "asia"]);

    cli_at(folder.path(), state, &["get", &coordinator, "model"]).ok();
    let weights = text(&folder.path().join("model/results/weights.txt"));
    let weights: Vec<f64> = weights.lines().map(|line| line.parse().expect("a number")).collect();
    assert!((weights[0] - 1.0).abs() < 0.1 && (weights[1] - 2.0).abs() < 0.1, "{weights:?}");
    assert!((0.9..3.0).contains(&weights[2]), "what the lost site has taught is kept: {weights:?}");
    for worker in &workers[..2] {
        succeeded(state, worker);
    }
}
