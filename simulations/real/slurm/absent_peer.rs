//! Jobs run on, are paused or fail over while a peer is away.

use std::fs;
use std::time::Duration;

use starling::backends::local::files::{AttemptDir, Ended};
use starling::base::WallTime;
use starling::model::Outcome;

use super::ground::Ground;
use super::harness::absence::{self, DEFAULTS, SOON, TWO_NODES, beats, extended, goes_on};
use super::harness::{cli, in_state, job, of_attempts, submit, succeeded, until};
use super::peers::Peer;
use super::queues::{block, foreign_load, own_jobs};
use super::shared_site::SharedSite;

/// Counts seconds until the test lets it end.
const COUNT: &str =
    "for n in $(seq 900); do [ -e over ] && exit; echo $n >>$1.$SLURM_PROCID; sleep 1; done; exit 1";
const SCRIPT: &str = "#!/bin/sh\n#SBATCH --gres=gpu:1 --mem=100M\nsrun sh count.sh \"$1\"\n";

pub fn scripts_outlast_five_minutes_without_the_peer_as_under_sbatch(ground: &mut Ground) {
    let mut site = SharedSite::start(ground, "reboots", "", None);
    let _load = foreign_load(&site);
    let [other, _third] = ["other", "third"]
        .map(|name| Peer::start(&ground.folder("reboots-mesh"), name, "", Some(&site.peer)));
    fs::write(site.folder.join("count.sh"), COUNT).expect("written");
    fs::write(site.folder.join("job.sh"), SCRIPT).expect("written");
    cli(&site.peer.state, &["tenant", "set", "default", "--gpus", "5"]).ok();
    let gang = format!(
        "nodes: 2\nresources: {{gpus: 1, memory: 100M}}\nworkdir: {}\nrun: sh count.sh gang",
        site.folder.display()
    );
    let ours = [
        site.starling(&["-N2", "job.sh", "two"]),
        submit(&site.peer.state, &gang),
        site.starling(&["job.sh", "one"]),
    ];
    ours.iter().for_each(|id| drop(in_state(&other.state, id, &["running"])));
    let plain = [site.plain(&["-N2", "job.sh", "plain-two"]), site.plain(&["job.sh", "plain-one"])];
    let files = ["plain-one.0", "plain-two.1", "one.0", "two.1", "gang.0", "gang.1"]
        .map(|name| site.folder.join(name));
    files.iter().for_each(|file| goes_on(file, 1));
    extended(&site.peer.state, 2);

    site.peer.kill();
    goes_on(&files[0], 300);
    let meanwhile = job(&other.state, &ours[2]).expect("the job");
    assert!(meanwhile["reason"].to_string().contains("no other cluster could run it"), "{meanwhile:#}");
    site.peer.again();
    files.iter().for_each(|file| goes_on(file, 3));
    fs::write(site.folder.join("over"), "").expect("written");

    assert_eq!(plain.map(|number| site.plain_end(&number)), ["COMPLETED"; 2]);
    for id in ours {
        assert_eq!(of_attempts(&succeeded(&other.state, &id), "epoch"), [1]);
    }
    for file in files {
        assert!(beats(&file).iter().zip(1..).all(|(line, n)| line.parse() == Ok(n)), "{file:?} began again");
    }
}

pub fn slurm_cannot_end_a_pause(ground: &mut Ground) {
    let mut site = SharedSite::start(ground, "pauses", SOON, None);
    let attempts = site.peer.state.join("slurm/attempts");
    absence::a_gang_pauses_and_goes_on(&mut site.peer, &site.folder.join("beats"), |id| {
        let number = site.cluster.native(id).expect("its batch job");
        let guards = [0, 1].map(|rank| AttemptDir::new(attempts.join(format!("{id}-1/node-{rank}"))));
        // Slurm's nodes carry out each request in a thread of its own, so a resume could overtake its suspend.
        for (verb, stopped) in [("suspend", true), ("resume", false)] {
            site.cluster.text("scontrol", &[verb, &number]);
            for guard in &guards {
                until(verb, || if is_stopped(guard) == stopped { Ok(()) } else { Err("not yet".into()) });
            }
        }
        site.cluster.text("scancel", &["--signal=CONT", &number]);
    });
}

fn is_stopped(dir: &AttemptDir) -> bool {
    let pid = dir.guarded().expect("reads").expect("its supervisor has begun").guard.pid;
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("its supervisor lives");
    status.contains("State:\tT")
}

pub fn a_job_outlasts_a_long_suspension_and_frees_its_node_once_it_is_given_up(ground: &mut Ground) {
    let mut site = SharedSite::start(ground, "suspends", SOON, None);
    let file = site.folder.join("beats");
    let id = submit(&site.peer.state, &absence::beating(&file, ""));
    goes_on(&file, 1);
    let number = site.cluster.native(&id).expect("its batch job");
    site.cluster.text("scontrol", &["suspend", &number]);
    absence::stands_still(&file, Duration::from_secs(12));
    site.cluster.text("scontrol", &["resume", &number]);
    goes_on(&file, 8);
    assert_eq!(in_state(&site.peer.state, &id, &["running"])["epoch"], 1);

    site.peer.kill();
    absence::stands_still(&file, Duration::from_secs(3));
    // This is all that is left when the peer has given up and forgotten an attempt whose node was cut off.
    let (before, outcome) = (beats(&file), Outcome::Stopped("its node failed".into()));
    let dir = AttemptDir::new(site.peer.state.join(format!("slurm/attempts/{id}-1")));
    dir.write_ended(&Ended { outcome, started_at: None, at: WallTime(0), output_lost: 0 }).expect("written");
    site.plain_end(&number);
    assert_eq!(beats(&file), before);
}

pub fn five_minutes_without_the_peer_cost_no_attempt(ground: &mut Ground) {
    let mut site = SharedSite::start(ground, "returns", DEFAULTS, None);
    // Until the peer's restart, supervisors must ask through files, which is the slower way.
    fs::remove_file(site.peer.state.join("slurm/line.json")).expect("removed");
    absence::a_reboot_costs_no_attempt(&mut site.peer, &site.folder);
}

pub fn a_paused_job_is_given_up_only_when_its_turn_in_slurms_queue_comes(ground: &mut Ground) {
    let site = SharedSite::start(ground, "spare", SOON, None);
    let _witness = Peer::start(&site.folder, "third", &format!("witness = true\n{SOON}"), Some(&site.peer));
    let mut away = Peer::start(&site.folder, "away", &format!("{TWO_NODES}{SOON}"), Some(&site.peer));
    let (blocker, state, file) = (block(&site), &site.peer.state, site.folder.join("beats"));
    let id = submit(state, &absence::beating(&file, "").replace("cpus: 0.1", "gpus: 1, memory: 100M"));
    goes_on(&file, 4);
    own_jobs(&site, 0);
    away.kill();
    let place = own_jobs(&site, 1).remove(0);
    let meanwhile = in_state(state, &id, &["running"]);
    assert!(meanwhile["epoch"] == 1 && meanwhile["reason"].to_string().contains("paused"), "{meanwhile:#}");
    site.cluster.text("scancel", &[&blocker]);
    assert_eq!(of_attempts(&succeeded(state, &id), "cluster"), ["away", "spare"]);
    assert_eq!(site.plain_end(&place), "COMPLETED", "it ran in its first place");
    let end = away.state.join(format!("attempts/{id}-1/ended"));
    assert!(!end.exists(), "the first attempt is still paused");
    away.again();
    until("the first attempt is killed", || fs::metadata(&end).map_err(|e| e.to_string()));
    assert!(beats(&file).is_sorted(), "the first attempt ran again");
}
