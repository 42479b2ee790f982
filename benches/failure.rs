//! How long it takes until all other peers have noticed one that was killed or has fallen silent, beside Serf with its
//! default settings. All are real processes on loopback, and the two systems run at the same time.
#![allow(clippy::disallowed_methods, reason = "measures and bounds real time, outside the product")]

use std::process::ExitCode;
use std::time::Duration;

use common::fleet::Fleet;
use common::{Args, Sample, cores, load, print, table};
use detection::Fault;
use serde_json::{Value, json};
use starling_harness::bench::{self as common, detection, serf};
use starling_harness::starling_exe;

const HELP: &str = "failure: time until every peer has noticed a failed one, beside Serf
  --peers 5,16    sizes of the mesh
  --rounds 7      failures of each kind
  --binary PATH   another starling binary
  --json          one JSON document";

/// The share of Serf's time that Starling should need at most.
const GOALS: [(Fault, f64); 2] = [(Fault::Killed, 1.0 / 5.0), (Fault::Silent, 1.0 / 3.0)];

fn main() -> ExitCode {
    let args = Args::read(HELP, &["--peers", "--rounds", "--binary", "--json"]);
    common::run(Duration::from_secs(1_800), bench(args))
}

async fn bench(args: Args) -> anyhow::Result<()> {
    let (version, rounds) = (serf::version()?, args.number("--rounds", 7));
    anyhow::ensure!(rounds > 0, "--rounds must be at least 1");
    let (mut rows, mut results) = (Vec::new(), Vec::new());
    for count in args.numbers("--peers", &[5, 16]) {
        anyhow::ensure!(count >= 2, "--peers must be at least 2");
        let mut fleet = Fleet::of(args.text("--binary").unwrap_or(starling_exe()), count, "").await?;
        for (fault, goal) in GOALS {
            let (ours, theirs) = tokio::join!(
                detection::starling(&mut fleet, fault, rounds),
                detection::serf(count, fault, rounds)
            );
            let (ours, theirs) = (ours?, theirs?);
            let ratio = ours.median() / theirs.median();
            let figures = [ours.median(), ours.max(), theirs.median(), theirs.max(), ratio, goal];
            let figures = figures.map(|figure| format!("{figure:.2}"));
            rows.push([fault.name().to_owned(), count.to_string()].into_iter().chain(figures).collect());
            results.push(json!({ "fault": fault.name(), "peers": count, "starling": seconds(&ours),
                "serf": seconds(&theirs), "starling_over_serf": ratio, "goal": goal }));
        }
    }
    let head =
        ["fault", "peers", "starling p50 s", "max s", "serf p50 s", "max s", "starling / serf", "goal"];
    let text = format!("{}\n{version}; load average {} on {} cores", table(&head, &rows), load(), cores());
    let document = json!({ "bench": "failure", "rounds": rounds, "serf": version, "results": results,
        "load": load(), "cores": cores() });
    print(&args, &document, &text);
    Ok(())
}

fn seconds(sample: &Sample) -> Value {
    json!({ "min_s": sample.quantile(0.0), "p50_s": sample.median(), "max_s": sample.max() })
}
