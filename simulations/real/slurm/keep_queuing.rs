//! A running job keeps queuing, and passes from one allocation to the next.

use std::fs;
use std::time::{Duration, SystemTime};

use serde_json::Value;

use super::ground::Ground;
use super::harness::{cli, job, of_attempts, submit, succeeded, until, until_within};
use super::queues::{block, foreign_load, own_jobs};
use super::shared_site::SharedSite;

const SHORT: &str = "partition = \"short\"\n";
/// A step takes a second and an attempt at most 45, so these need six allocations.
const STEPS: u32 = 230;

/// Each step adds to a sum that depends on all before it. A stop takes two seconds, during which the job is marked.
fn training(site: &SharedSite, steps: u32) -> Value {
    let marks = site.folder.display();
    Value::from(format!(
        r#"cd "$CHECKPOINT_PATH"; step=0; sum=1; [ ! -e state ] || read step sum <state
        trap 'stopped=1' TERM
        while [ $step -lt {steps} -a -z "$stopped" ]; do
            step=$((step + 1)); sum=$(((sum * 31 + step) % 1000003))
            echo $step $sum >state; echo $step >>{marks}/steps; sleep 1
        done
        [ -z "$stopped" ] || {{ echo $STARLING_CLUSTER >{marks}/stopping-$STARLING_EPOCH; sleep 2; exit 1; }}
        echo sum $sum >{marks}/result"#
    ))
}

fn stops(job: &Value) -> Vec<String> {
    Vec::from_iter(
        of_attempts(job, "outcome").iter().filter_map(|end| Some(end["value"].as_str()?.to_owned())),
    )
}

pub fn six_allocations_at_two_busy_sites_give_the_result_of_one_run(ground: &mut Ground) {
    let first = SharedSite::start(ground, "east", SHORT, None);
    let second = SharedSite::start(ground, "west", SHORT, Some(&first.peer));
    let mut sites = [first, second];
    let _loads = sites.each_ref().map(foreign_load);
    let state = &sites[0].peer.state.clone();
    let keys = "checkpoint: {every: 5s}\nkeep_queuing: 10s\nresources: {gpus: 2}";
    let id = submit(state, &format!("{keys}\nrun: {}\n", training(&sites[0], STEPS)));
    until("`job show` says where it waits", || {
        let shown = cli(state, &["job", &id]).out;
        if shown.contains("its next attempt waits at east, west") { Ok(()) } else { Err(shown) }
    });
    // A peer is killed during each of the first stops: that of the attempt, or the other one.
    for (epoch, kills_source) in [(1, true), (2, false), (3, false), (4, true)] {
        let mark = sites[0].folder.join(format!("stopping-{epoch}"));
        let source = until_within(Duration::from_secs(400), "the attempt is stopping", || {
            fs::read_to_string(&mark)
                .ok()
                .filter(|text| text.ends_with('\n'))
                .ok_or_else(|| format!("{:?}", job(state, &id)))
        });
        let site =
            sites.iter_mut().find(|site| (site.peer.name == source.trim()) == kills_source).expect("a site");
        site.peer.kill();
        site.peer.again();
    }
    let waited = cli(state, &["wait", &id, "--timeout", "10m"]);
    assert_eq!(waited.code, 0, "{waited:?}\n{}", cli(state, &["why", &id]).out);
    let done = succeeded(state, &id);
    println!("{}", cli(state, &["job", &id]).out);

    let sum = (1..=STEPS).fold(1, |sum, step| (sum * 31 + step) % 1_000_003);
    assert_eq!(sites[0].wrote("result", "sum"), format!("sum {sum}"));
    let each_once = Vec::from_iter((1..=STEPS).map(|step| step.to_string())).join(" ");
    assert_eq!(sites[0].wrote("steps", "1"), each_once);
    let clusters = of_attempts(&done, "cluster");
    assert!(clusters.len() >= 6 && stops(&done).iter().take(4).any(|why| why == "moved"), "{done:#}");
    for site in &sites {
        assert!(clusters.iter().any(|name| name == site.peer.name), "{clusters:?}");
        own_jobs(site, 0);
    }
}

pub fn it_takes_a_gap_of_the_backfill_and_its_next_attempt_follows(ground: &mut Ground) {
    let site = SharedSite::start(ground, "gapped", "", None);
    let state = &site.peer.state;
    // One node is free until the first of these ends.
    let first = site.foreign(&["-N1", "--gres=gpu:4", "--time=2", "--wrap", "sleep 500"]);
    let second = site.foreign(&["-N2", "--gres=gpu:4", "--time=10", "--wrap", "sleep 500"]);
    let keys = "checkpoint: auto\nkeep_queuing: 1m\nmax_runtime: 1h\nresources: {gpus: 4}";
    let id = submit(state, &format!("{keys}\nrun: {}\n", training(&site, 1_000)));
    let numbers = own_jobs(&site, 2);
    let field = |number: &str, format| site.cluster.text("squeue", &["-h", "-j", number, "-o", format]);
    assert!(["1:00", "2:00"].contains(&&*field(&numbers[0], "%l")), "{}", field(&numbers[0], "%l"));
    assert!(field(&numbers[1], "%E").starts_with(&format!("afterany:{}", numbers[0])));
    let why = until_within(Duration::from_secs(200), "it is stopped before the shorter limit", || {
        stops(&job(state, &id)?).pop().ok_or_else(String::new)
    });
    assert!(why.starts_with("time limit of "), "{why}");
    site.cluster.text("scancel", &[&second, &first]);
    until("the next attempt runs", || {
        let job = job(state, &id)?;
        if job["epoch"] == 2 && job["state"] == "running" { Ok(()) } else { Err(job.to_string()) }
    });
    assert_eq!(site.plain_end(&numbers[0]), "COMPLETED");
    assert_eq!(field(&numbers[1], "%T"), "RUNNING", "it runs in the batch job that had waited");
    cli(state, &["cancel", &id]).ok();
    own_jobs(&site, 0);
}

/// Prints for how long the new GPUs are idle in a changeover whose last save replaces the whole checkpoint.
pub fn idle_time_with_a_checkpoint_of_100_mb(ground: &mut Ground) {
    let source = SharedSite::start(ground, "leaving", "", None);
    let target = SharedSite::start(ground, "taking", "", Some(&source.peer));
    let state = &source.peer.state;
    let blocker = block(&target);
    // A job leaves only a cluster for which others compete.
    source.foreign(&["--gres=gpu:1", "--time=10", "--wrap", "sleep 500"]);
    let marks = source.folder.display();
    let run = format!(
        r#"cd "$CHECKPOINT_PATH"
        [ $STARLING_EPOCH = 1 ] || {{ date +%s.%N >{marks}/resumed; exec cmp weights {marks}/last; }}
        head -c 100000000 /dev/urandom >weights; head -c 100000000 /dev/urandom >{marks}/last
        trap 'cp {marks}/last weights; exit 1' TERM; sleep 65; echo late >{marks}/late; while :; do sleep 0.1; done"#
    );
    let keys = "checkpoint: {every: 10s}\nkeep_queuing: 10s\nmax_runtime: 2m\non_time_limit: continue";
    let id = submit(state, &format!("{keys}\nresources: {{gpus: 1}}\nrun: {}\n", Value::from(run)));
    until_within(Duration::from_secs(200), "half of its time is over", || {
        fs::metadata(source.folder.join("late")).map_err(|error| error.to_string())
    });
    let place = own_jobs(&target, 1).remove(0);
    target.cluster.text("scancel", &[&blocker]);
    let allocated = until("Slurm has started the allocation", || {
        let now = SystemTime::now();
        let seen = target.cluster.text("squeue", &["-h", "-j", &place, "-o", "%T"]);
        if seen == "PENDING" { Err(seen) } else { Ok(now) }
    });
    let done = succeeded(state, &id);
    assert_eq!(
        (of_attempts(&done, "cluster"), stops(&done)),
        (vec!["leaving".into(), "taking".into()], vec!["moved".into()])
    );
    let resumed: f64 = source.wrote("resumed", ".").parse().expect("a time");
    let allocated = allocated.duration_since(SystemTime::UNIX_EPOCH).expect("a time").as_secs_f64();
    println!("the new GPUs were idle for {:.1} s", resumed - allocated);
}
