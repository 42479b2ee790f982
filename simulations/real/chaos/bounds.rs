//! How long it takes, measured on the real binary.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use starling::base::Span;
use starling::model::JobState;
use starling::surface::documents::boottime_now;
use starling::surface::fleet::chaos;

use super::ground::*;

/// From SIGTERM to the next attempt's first step.
const CLEAN_STOP: Span = Span::secs(5);

pub async fn a_clean_stop_moves_jobs_within_5_s(ground: &mut Ground) {
    // These two are configured to move their jobs when they are told to end.
    let spec = ground.training(100, &[2, 4]);
    let id = ground.submit(0, &spec).await;
    let at = ground.stepped(&id, 5).await;
    let begun = boottime_now();
    let ended = ground.fleet.terminate(at, Duration::from_secs(30)).await.expect("it ends");
    let stopped = boottime_now().since(begun);
    assert!(ended, "it ended well");
    let next = ground.first_step_after(&id, 2, begun).await;
    println!(
        "measured: {next} from SIGTERM to the next attempt's first step, {stopped} to the peer's end (bound {CLEAN_STOP})"
    );
    assert!(next <= CLEAN_STOP, "{next}");
    let job = ground.in_state(0, &id, JobState::Succeeded).await;
    assert_eq!((job.losses, job.failures), (0, 0), "{job:?}");
    ground.judge(&[&id]);
    ground.restart(at).await;
}

/// With jobs of several owners, of which only one can be first to take the contact over; and with a grace so long that
/// waiting it out twice is beyond the bound.
pub async fn a_lost_clusters_jobs_go_on_in_time(ground: &mut Ground) {
    let grace = Span::secs(12);
    let mut running: BTreeMap<usize, (Vec<String>, BTreeSet<usize>)> = BTreeMap::new();
    let at = loop {
        let mut spec = ground.training(6_000, &[]);
        spec.on_lost_contact.grace = Some(grace);
        let id = ground.submit(0, &spec).await;
        let at = ground.stepped(&id, 1).await;
        let homes = ground.job(0, &id).await.expect("it is there").homes;
        let (ids, owners) = running.entry(at).or_default();
        ids.push(id);
        owners.extend(homes.iter().map(|home| ground.place(home)).find(|home| *home != at));
        assert!(ids.len() < 20, "the ring gives each peer its share");
        if owners.len() > 1 {
            break at;
        }
    };
    // The whole machine: the peer, its guards, and so its jobs.
    let begun = boottime_now();
    ground.fleet.kill(at).await.expect("killed");
    assert!(chaos::kill_guards(&ground.state(at)) > 0, "a guard was there");
    let detection = ground.detected(at, begun).await;
    let (bound, moved) = (bound(grace, detection), &running[&at].0);
    for id in moved {
        let next = ground.first_step_after(id, 2, begun).await;
        println!(
            "measured: {next} from the loss to the next attempt's first step (bound {bound}, detection {detection})"
        );
        assert!(next <= bound, "{next} > {bound}");
    }
    let asked = ground.other(&[at]);
    let all: Vec<&str> = running.values().flat_map(|(ids, _)| ids).map(String::as_str).collect();
    for id in &all {
        ground.cancel(asked, id).await.expect("cancelled");
        ground.in_state(asked, id, JobState::Cancelled).await;
    }
    let verdict = ground.verdict(&all);
    let wrong = verdict.run_twice + verdict.overlaps + verdict.stale_writes + verdict.gaps + verdict.repeats;
    assert_eq!((verdict.moved, wrong), (moved.len() as u64, 0), "{verdict:#?}");
    ground.restart(at).await;
}
