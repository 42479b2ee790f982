//! Jobs wait in the queues of clusters that another user keeps full.

use std::fs;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use super::ground::Ground;
use super::harness::inside::Background;
use super::harness::{cli, job, of_attempts, submit, succeeded, until};
use super::shared_site::SharedSite;

/// Keeps three short jobs waiting, for at most a quarter of an hour.
const KEEP_FULL: &str = r#"while [ $SECONDS -lt 900 ]; do
    [ "$(squeue -h -u nobody -t PD | wc -l)" -ge 3 ] && sleep 0.5 && continue
    sbatch -Q --uid=nobody -D / -o /dev/null --no-requeue -t 1 --gres gpu:1 --mem 10M --wrap "sleep $((6 + RANDOM % 6))" || exit
done"#;

/// Another user, who keeps a site full until this is dropped.
pub fn foreign_load(site: &SharedSite) -> Background {
    let child = Command::new("bash").args(["-c", KEEP_FULL]).env("SLURM_CONF", site.cluster.conf()).spawn();
    let load = Background(child.expect("it starts"));
    wait_until_full(site);
    load
}

fn wait_until_full(site: &SharedSite) {
    until("the peer sees no free GPU", || {
        let seen = site.peer.cluster(site.peer.name)?;
        let is_full =
            seen["gpus"].as_object().is_some_and(|models| models.values().all(|gpus| gpus["free"] == 0));
        if is_full { Ok(()) } else { Err(seen.to_string()) }
    });
}

/// Fills a site with one job of another user, and returns its number.
pub fn block(site: &SharedSite) -> String {
    let number = site.foreign(&["-N2", "--gres=gpu:4", "--time=10", "--wrap", "sleep 500"]);
    wait_until_full(site);
    number
}

/// Waits until the peer has exactly so many batch jobs, and returns their numbers.
pub fn own_jobs(site: &SharedSite, count: usize) -> Vec<String> {
    until(&format!("{} has {count} batch jobs", site.peer.name), || {
        let list = site.cluster.text("squeue", &["-h", "--me", "-S", "i", "-o", "%i"]);
        if list.lines().count() == count { Ok(list.lines().map(String::from).collect()) } else { Err(list) }
    })
}

pub fn a_job_keeps_its_places_and_runs_once_where_room_comes_first(ground: &mut Ground) {
    let first = SharedSite::start(ground, "first", "pending_max = \"1s\"\n", None);
    let mut second = SharedSite::start(ground, "second", "pending_max = \"1s\"\n", Some(&first.peer));
    let [_, blocker] = [&first, &second].map(block);
    let (state, runs) = (&first.peer.state, first.folder.join("runs"));
    let run = format!("echo $STARLING_CLUSTER/$WORLD_SIZE >> {}", runs.display());
    let [single, gang, cancelled] = ["nodes: 1", "nodes: 2, checkpoint: auto", "nodes: 1"]
        .map(|keys| submit(state, &format!("{{run: '{run}', resources: {{gpus: 2}}, {keys}}}")));
    for site in [&first, &second] {
        own_jobs(site, 3);
        let wanted = format!(
            "it waits in Slurm: job {} is pending (",
            site.cluster.native(&single).expect("it is queued")
        );
        until("`why` shows the number and the reason", || {
            let why = cli(state, &["why", &single, "--json"]).ok().out;
            if why.contains(&wanted) { Ok(()) } else { Err(why) }
        });
    }
    cli(state, &["cancel", &cancelled]).ok();
    own_jobs(&first, 2);
    let places = own_jobs(&second, 2);

    second.peer.kill();
    second.peer.again();
    assert!(!runs.exists(), "nothing has run yet");
    second.cluster.text("scancel", &[&blocker]);
    for id in [single, gang] {
        assert_eq!(of_attempts(&succeeded(state, &id), "cluster"), ["second"]);
    }
    places
        .iter()
        .for_each(|number| assert_eq!(second.plain_end(number), "COMPLETED", "it ran in its first place"));
    own_jobs(&first, 0);
    let text = fs::read_to_string(runs).expect("they ran");
    let mut ranks: Vec<&str> = text.lines().collect();
    ranks.sort_unstable();
    assert_eq!(ranks, ["second/1", "second/2", "second/2"]);
}

pub fn allocations_keep_to_their_limit_and_can_preempt(ground: &mut Ground) {
    let site = SharedSite::start(ground, "polite", "[native_queue]\nper_tenant = 2\n", None);
    block(&site);
    let state = &site.peer.state;
    let jobs = [(); 3].map(|()| submit(state, "{run: 'true', resources: {gpus: 1}, max_runtime: 1m}"));
    until("`why` shows the expected start", || {
        let why = cli(state, &["why", &jobs[0], "--json"]).ok().out;
        if why.contains("is expected to start by 2") { Ok(()) } else { Err(why) }
    });
    own_jobs(&site, 2);
    jobs.iter().for_each(|id| drop(cli(state, &["cancel", id]).ok()));
    let refused = site.starling(&["--gres=gpu:1", "--licenses=absent", "--wrap", "true"]);
    until("an attempt fails with Slurm's message", || {
        let outcomes = format!("{:?}", of_attempts(&job(state, &refused)?, "outcome"));
        if outcomes.contains("Invalid license") { Ok(()) } else { Err(outcomes) }
    });
    site.cluster.text("scontrol", &["update", "PartitionName=main", "GraceTime=0"]);
    succeeded(state, &site.starling(&["-p", "owner", "--gres=gpu:4", "--wrap", "true"]));
    own_jobs(&site, 0);
}

/// Prints the mean waits of equal jobs under `sbatch` and through Starling.
pub fn jobs_get_their_turn_on_one_full_cluster_and_on_two(ground: &mut Ground) {
    const PAIRS: u32 = 10;
    let site = SharedSite::start(ground, "full", "", None);
    let _load = foreign_load(&site);
    let (state, mut waits) = (&site.peer.state, [0.0; 2]);
    for pair in 0..PAIRS {
        // Each way goes first in half of the pairs.
        let submitted = [pair % 2, 1 - pair % 2].map(|way| {
            let (file, at) = (format!("start-{pair}-{way}"), SystemTime::now());
            let words =
                ["--gres=gpu:4", "--mem=10M", "--time=1", "--wrap", &format!("date +%s.%N >> {file}")];
            [SharedSite::plain, SharedSite::starling][way as usize](&site, &words);
            (way as usize, file, at.duration_since(UNIX_EPOCH).expect("a time").as_secs_f64())
        });
        for (way, file, at) in submitted {
            waits[way] +=
                (site.wrote(&file, ".").parse::<f64>().expect("it ran once") - at) / f64::from(PAIRS);
        }
    }
    println!("mean wait: {:.1} s under sbatch, {:.1} s through Starling", waits[0], waits[1]);

    let other = SharedSite::start(ground, "also-full", "", Some(&site.peer));
    let _load = foreign_load(&other);
    let run = format!("echo $STARLING_CLUSTER >> {}/$STARLING_JOB_ID; sleep 3", site.folder.display());
    let jobs = [(); 12]
        .map(|()| submit(state, &format!("{{run: '{run}', resources: {{gpus: 4}}, max_runtime: 1m}}")));
    let clusters = jobs.map(|id| {
        let attempts = of_attempts(&succeeded(state, &id), "cluster");
        let ran_at = site.wrote(&id, "full");
        assert_eq!(attempts, [ran_at.as_str()], "it ran once");
        ran_at
    });
    for site in [&site, &other] {
        assert!(clusters.iter().any(|name| name == site.peer.name), "{clusters:?}");
        own_jobs(site, 0);
    }
}
