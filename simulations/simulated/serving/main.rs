//! Simulates an inference service on a mesh, and compares it with rivals. See docs/development/simulation.md.

mod rivals;
mod seeds;
mod targets;
mod workload;
mod world;

use std::process::ExitCode;

use starling_base::{Rng, Span};

use crate::targets::{Day, Scaling};

const USAGE: &str = "usage: simulate-serving targets [--seed N] [--day] [--trace FILE]...
       simulate-serving seeds [--seed N] [--count N]

targets  compares routing and scaling with rivals on each trace (Azure's CSV or Mooncake's JSON lines),
         and with --day also scaling and shared pools on a generated day and night
seeds    runs random faults and changes, and checks the invariants; --count 1 prints the run's events";

struct Options {
    seed: u64,
    count: u64,
    day: bool,
    traces: Vec<String>,
}

fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1);
    let result = match (arguments.next().as_deref(), options(arguments)) {
        (Some("targets"), Some(options)) if options.day || !options.traces.is_empty() => compare(&options),
        (Some("seeds"), Some(options)) => check_seeds(&options),
        _ => Err(USAGE.into()),
    };
    result.inspect_err(|error| eprintln!("{error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn options(mut arguments: impl Iterator<Item = String>) -> Option<Options> {
    let mut options = Options { seed: 1, count: 100, day: false, traces: Vec::new() };
    while let Some(flag) = arguments.next() {
        match flag.as_str() {
            "--seed" => options.seed = arguments.next()?.parse().ok()?,
            "--count" => options.count = arguments.next()?.parse().ok()?,
            "--day" => options.day = true,
            "--trace" => options.traces.push(arguments.next()?),
            _ => return None,
        }
    }
    Some(options)
}

fn check_seeds(options: &Options) -> Result<(), String> {
    if options.count == 1 {
        let (setup, requests) = seeds::scenario(options.seed);
        println!("{setup:?}");
        let outcome = world::run(&setup, &requests);
        outcome.events.iter().for_each(|(second, event)| println!("{second:>5}s {event}"));
        return seeds::verdict(&setup, &outcome);
    }
    let mut failed = 0;
    for seed in options.seed..options.seed.saturating_add(options.count) {
        let result = std::panic::catch_unwind(|| seeds::check(seed));
        if let Err(error) = result.unwrap_or_else(|_| Err("an invariant was violated".into())) {
            println!("seeds --seed {seed} --count 1: {}", error.lines().next().unwrap_or_default());
            failed += 1;
        }
    }
    println!("{} seeds, {failed} failed", options.count);
    if failed == 0 { Ok(()) } else { Err("run a failed seed by itself to see its events".into()) }
}

fn compare(options: &Options) -> Result<(), String> {
    let seconds = |span: Span| format!("{:.3} s", span.as_secs_f64());
    for path in &options.traces {
        let text = std::fs::read_to_string(path).map_err(|error| format!("{path}: {error}"))?;
        let trace =
            workload::read_trace(&text, &mut Rng::new(options.seed)).map_err(|e| format!("{path}: {e}"))?;
        println!("{path}: {} requests", trace.len());
        let routing = targets::routing(&trace, options.seed);
        let left = 100.0 * routing.left_region;
        println!(
            "  p99 to the first token at 60 % load: {}, and {left:.0} % leave their region",
            seconds(routing.starling)
        );
        for (rival, p99, target) in [
            ("one all-knowing queue", routing.all_knowing, 1.25),
            ("two random choices, by gossip", routing.two_by_gossip, 0.5),
            ("two random choices, by own counts", routing.two_by_own_counts, 0.5),
        ] {
            let ratio = routing.starling.as_secs_f64() / p99.as_secs_f64();
            row(rival, &seconds(p99), ratio, ("at most", target, ratio <= target));
        }
        print_scaling(&targets::scaling(&trace, options.seed));
    }
    if options.day {
        let day = Day::new(options.seed);
        println!("a generated day and night");
        print_scaling(&day.scaling());
        let pools = day.pools();
        println!(
            "  training's GPU-hours with shared pools: {:.0}, at a p99 of {}; {} training jobs and {} replicas were preempted",
            pools.shared,
            seconds(pools.latency),
            pools.preemptions,
            pools.replicas_preempted
        );
        let (rival, ratio) =
            (format!("a fixed split, {} GPUs for inference", pools.split), pools.shared / pools.fixed);
        row(&rival, &format!("{:.0}", pools.fixed), ratio, ("at least", 1.25, ratio >= 1.25));
    }
    Ok(())
}

fn print_scaling(scaling: &Scaling) {
    println!(
        "  GPU-hours of the autoscaler: {:.2}, at a p99 of {:.3} s",
        scaling.starling,
        scaling.latency.as_secs_f64()
    );
    let rival = "a scaler that knows the future";
    match scaling.clairvoyant.map(|hours| (hours, scaling.starling / hours)) {
        Some((hours, ratio)) => row(rival, &format!("{hours:.2}"), ratio, ("at most", 1.3, ratio <= 1.3)),
        None => println!("    {rival} found no schedule with that latency"),
    }
}

fn row(rival: &str, figure: &str, ratio: f64, (bound, target, met): (&str, f64, bool)) {
    let verdict = if met { "met" } else { "MISSED" };
    println!("    {rival:<38} {figure:>10}   ratio {ratio:.2}, target {bound} {target}: {verdict}");
}
