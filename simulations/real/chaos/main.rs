//! Named scenarios on the real binary: peers in network namespaces of their own, cut off, killed, stopped and
//! started, with jobs whose ledger is judged without asking Starling.
//!
//! They run one after another on one mesh, because a mesh takes seconds to start. They need root and iproute2, and are
//! ignored elsewhere. All of them depend on a grace of a few seconds, so no other suite may run beside them.
#![allow(clippy::disallowed_methods, reason = "measures and bounds real time, outside the product")]

mod bounds;
mod clocks;
mod ground;
mod histories;
mod isolation;
mod loss;
mod packets;
mod suspicion;

use std::panic::AssertUnwindSafe;
use std::process::ExitCode;
use std::time::Instant;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use starling::surface::fleet::network::Network;
use starling_harness::runner;

use ground::Ground;
use runner::{Arguments, Report, Verdict, scenarios};

/// A scenario works on a mesh of five peers that agree.
type Scenario = runner::Scenario<for<'a> fn(&'a mut Ground) -> LocalBoxFuture<'a, ()>>;

macro_rules! boxed {
    ($path:path) => {
        |ground| $path(ground).boxed_local()
    };
}

/// The last ones leave fewer members behind.
const SCENARIOS: &[Scenario] = &scenarios![boxed;
    suspicion::ten_minutes_of_stalls_make_no_suspect: Long,
    suspicion::ten_minutes_of_loss_make_no_suspect: Long,
    isolation::cut_for_half_an_hour_moves_without_overlap: Long,
    isolation::finishes_while_cut_off_and_is_run_once,
    isolation::a_blip_moves_nothing,
    isolation::cut_for_long_moves_without_overlap,
    isolation::healed_and_cut_again_at_once,
    isolation::a_result_that_is_reported_late_counts,
    isolation::an_owner_that_is_alone_kills_nothing,
    isolation::a_peer_behind_a_gateway_works_after_a_restart,
    clocks::clocks_as_far_off_as_they_may_be_break_nothing,
    clocks::a_clock_that_is_off_by_far_more_is_seen,
    clocks::a_machine_sleeps_for_a_moment,
    clocks::a_machine_sleeps_past_its_grace,
    packets::jobs_run_once_over_links_that_lose_and_reorder,
    histories::records_are_linearizable_under_kills_and_cuts,
    bounds::a_clean_stop_moves_jobs_within_5_s,
    bounds::a_lost_clusters_jobs_go_on_in_time,
    loss::the_owner_of_ten_jobs_is_killed,
    loss::a_disk_is_lost_and_a_second_home_restarts,
    loss::a_member_is_removed_while_it_is_suspected,
];

fn main() -> ExitCode {
    runner::main(&Arguments::read(), SCENARIOS, |chosen, report| match Network::new(1).map(drop) {
        Err(why) => report.skip(chosen, &why.to_string()),
        Ok(()) => run(chosen, report),
    })
}

/// What a panic said, in one line: a log of which only such lines are kept still tells why.
fn words(why: &(dyn std::any::Any + Send)) -> String {
    let text =
        why.downcast_ref::<String>().map(String::as_str).or_else(|| why.downcast_ref::<&str>().copied());
    let line = text.unwrap_or("a panic without words").split_whitespace().collect::<Vec<_>>().join(" ");
    line.chars().take(2_000).collect()
}

/// After a failure, the next scenario gets a new mesh.
fn run(chosen: &[&Scenario], report: &Report) {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let all = async {
            let mut ground: Option<Ground> = None;
            for scenario in chosen {
                let begun = Instant::now();
                let mut here = match ground.take() {
                    Some(here) => here,
                    None => Ground::make().await,
                };
                let went = AssertUnwindSafe((scenario.run)(&mut here)).catch_unwind().await;
                match went {
                    Ok(()) => {
                        report.record(scenario.name, Verdict::Passed, begun.elapsed());
                        ground = Some(here);
                    }
                    Err(why) => {
                        report.record(scenario.name, Verdict::Failed, begun.elapsed());
                        println!("error: {}: {}", scenario.name, words(why.as_ref()));
                        here.keep();
                    }
                }
            }
        };
        tokio::select! {
            () = all => {}
            // Dropping the future ends the mesh and removes its namespaces.
            _ = tokio::signal::ctrl_c() => {}
        }
    });
}
