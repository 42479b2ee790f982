//! The same work goes through plain `sbatch` and through Starling, at the same time on two equal busy clusters.
//!
//! Each case asserts the same outcome of both, and only prints the times. docs/development/benchmarks.md has the method.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::{Duration, SystemTime};

use super::accounting::Accounting;
use super::busy_site::{BusySite, Gate, Layout};
use super::ground::Ground;
use super::harness::{cli, command, until, until_within};
use super::peers::Peer;

/// Work that takes longer counts as stuck.
const STUCK_AFTER: Duration = Duration::from_secs(900);

/// A further cluster in Starling's mesh, named `other`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OtherCluster {
    Idle,
    Busy,
}

/// `sbatch` has the cluster `plain`, and Starling has its twin `home`.
#[derive(Default)]
struct Case<'a> {
    name: &'a str,
    layout: Layout,
    other: Option<OtherCluster>,
    /// Lines for `sacctmgr`.
    rules: &'a [&'a str],
    /// Options that the rules make Slurm refuse at `other`, or else at `home`, with a part of its message.
    refused: Option<(&'a str, &'a str)>,
    /// The labels of the programs, each of which must start once and finish.
    expected: &'a str,
}

/// One of the two ways to submit.
struct Submitter<'a> {
    site: &'a BusySite,
    /// None for plain `sbatch`.
    peer: Option<&'a Peer>,
    /// Scripts may go to the mesh's other cluster.
    may_travel: bool,
    folder: PathBuf,
}

impl Submitter<'_> {
    /// A command that notes its label when it starts and when it finishes.
    fn program(&self, label: &str, seconds: u32) -> String {
        let folder = self.folder.display();
        format!("echo {label} >>{folder}/started && sleep {seconds} && echo {label} >>{folder}/finished")
    }

    /// The sorted labels in one of those files.
    fn labels(&self, file: &str) -> String {
        let text = fs::read_to_string(self.folder.join(file)).unwrap_or_default();
        let mut labels: Vec<&str> = text.lines().collect();
        labels.sort_unstable_by_key(|label| (label.len(), *label));
        labels.join(" ")
    }

    /// Submits a script, and returns the job's number.
    fn sbatch(&self, options: &str, commands: &str) -> String {
        let script =
            format!("#!/bin/sh\n#SBATCH --time=5 --output=/dev/null\n#SBATCH {options}\n{commands}\n");
        fs::write(self.folder.join("job.sbatch"), script).expect("written");
        let mut sbatch = if self.peer.is_some() { command() } else { Command::new("sbatch") };
        match self.peer {
            Some(peer) => sbatch.arg("--state").arg(&peer.state).args(["slurm", "sbatch"]),
            None => sbatch.env("SLURM_CONF", self.site.cluster.conf()),
        };
        if self.may_travel {
            sbatch.arg("--clusters=all");
        }
        let done =
            sbatch.args(["--parsable", "job.sbatch"]).current_dir(&self.folder).output().expect("it starts");
        assert!(done.status.success(), "{options}: {done:?}");
        String::from_utf8_lossy(&done.stdout).trim().to_owned()
    }

    /// Uses `starling run` with these flags, or `sbatch` with the options that mean the same.
    fn run(&self, flags: &str, options: &str, commands: &str) -> String {
        let Some(peer) = self.peer else { return self.sbatch(options, commands) };
        let line = ["run", "--json"].into_iter().chain(flags.split(' ')).chain(["--", "sh", "-c", commands]);
        cli(&peer.state, &line.collect::<Vec<_>>()).ok().json()["id"].as_str().expect("an id").to_owned()
    }

    fn assert_succeeds(&self, id: &str) {
        if let Some(peer) = self.peer {
            let ended = cli(&peer.state, &["wait", id, "--timeout", &format!("{}s", STUCK_AFTER.as_secs())]);
            assert_eq!(ended.code, 0, "{ended:?}\n{}", cli(&peer.state, &["why", id]).out);
        } else {
            until_within(STUCK_AFTER, "Slurm has completed the plain jobs", || {
                // Rare looks leave the CPU to the clusters. The time comes from a file.
                thread::sleep(Duration::from_secs(2));
                let states = self.site.slurm("squeue -h --me -t all -o %T,%r");
                if states.lines().all(|state| state.starts_with("COMPLETED")) { Ok(()) } else { Err(states) }
            });
        }
    }
}

impl Case<'_> {
    /// `work` submits, and returns the job that ends last.
    fn compare(&self, ground: &Ground, work: impl Fn(&Submitter) -> String + Sync) {
        if !Accounting::is_installed() {
            return ground.not_tried("slurmdbd or MariaDB is missing; deploy/test slurm-long installs them");
        }
        let name = self.name;
        let folder = |part: &str| ground.folder(&format!("{name}/{part}"));
        let root = folder("sites");
        let (accounting, gate) = (Accounting::start(&root, &ground.munge), Gate::closed(&root));
        let start = |name| BusySite::start(&root, &ground.munge, &accounting, name, self.layout);
        let (plain, home, other) = (start("plain"), start("home"), self.other.map(|_| start("other")));
        self.rules.iter().for_each(|rule| accounting.manage(rule));
        if let Some((option, message)) = self.refused {
            let cluster = &other.as_ref().unwrap_or(&home).cluster;
            until("Slurm enforces the rules", || {
                let said = format!("{:?}", cluster.run("sbatch", &["--test-only", option, "--wrap=true"]));
                if said.contains(message) { Ok(()) } else { Err(said) }
            });
        }
        let mut busy = vec![&plain, &home];
        busy.extend(other.as_ref().filter(|_| self.other == Some(OtherCluster::Busy)));
        busy.iter().for_each(|site| site.fill(&gate));
        let peer = home.start_peer(&folder("peers"), None);
        let _other_peer = other.as_ref().map(|site| site.start_peer(&folder("peers"), Some(&peer)));
        let ways = [("sbatch", &plain, None), ("Starling", &home, Some(&peer))].map(|(way, site, peer)| {
            let may_travel = peer.is_some() && other.is_some();
            (way, Submitter { site, peer, may_travel, folder: folder(way) })
        });

        gate.open();
        let begun = SystemTime::now();
        let measure = |(way, submitter): &(&str, Submitter)| {
            submitter.assert_succeeds(&work(submitter));
            for file in ["started", "finished"] {
                assert_eq!(submitter.labels(file), self.expected, "what has {file} with {way}");
            }
            let end = submitter.folder.join("finished").metadata().and_then(|file| file.modified());
            end.expect("a time").duration_since(begun).expect("it ended later").as_secs_f64()
        };
        let times = thread::scope(|scope| {
            ways.each_ref().map(|way| scope.spawn(|| measure(way))).map(|half| half.join().ok())
        });
        let [Some(sbatch), Some(starling)] = times else {
            panic!("{name}: a half has failed; the seconds of sbatch and Starling are {times:.1?}");
        };
        busy.iter().for_each(|site| site.assert_busy());
        println!("{name}: sbatch {sbatch:.1} s, Starling {starling:.1} s, ratio {:.2}", starling / sbatch);
    }
}

/// How long a program runs, unless its case depends on that.
fn job_seconds() -> u32 {
    std::env::var("STARLING_JOB_SECONDS").map_or(10, |text| text.parse().expect("whole seconds"))
}

fn sweep(ground: &Ground, name: &str, other: Option<OtherCluster>) {
    let expected = &(0..100).map(|index| index.to_string()).collect::<Vec<_>>().join(" ");
    Case { name, other, expected, ..Case::default() }.compare(ground, |user| {
        user.sbatch("--array=0-99 --gres=gpu:1", &user.program("$SLURM_ARRAY_TASK_ID", job_seconds()))
    });
}

pub fn sweep_on_one_cluster(ground: &mut Ground) {
    sweep(ground, "sweep_on_one_cluster", None);
}

pub fn sweep_on_two_clusters(ground: &mut Ground) {
    sweep(ground, "sweep_on_two_clusters", Some(OtherCluster::Busy));
}

pub fn chain(ground: &mut Ground) {
    Case { name: "chain", expected: "1 2 3", ..Case::default() }.compare(ground, |user| {
        let link = |n: u32| user.program(&n.to_string(), job_seconds());
        (1..3).fold(user.sbatch("--gres=gpu:4", &link(1)), |parent, n| {
            let commands = format!("grep -qx {n} {}/finished && {}", user.folder.display(), link(n + 1));
            user.sbatch(&format!("--gres=gpu:4 --dependency=afterok:{parent}"), &commands)
        })
    });
}

pub fn two_nodes(ground: &mut Ground) {
    Case { name: "two_nodes", expected: "n1 n2", ..Case::default() }.compare(ground, |user| {
        let task = user.program("${SLURMD_NODENAME#*-}", job_seconds());
        user.sbatch("--nodes=2 --ntasks-per-node=1 --gres=gpu:4", &format!("srun sh -c '{task}'"))
    });
}

pub fn two_partitions(ground: &mut Ground) {
    let case =
        Case { name: "two_partitions", layout: Layout::TwoPartitions, expected: "second", ..Case::default() };
    case.compare(ground, |user| {
        let program = user.program("$SLURM_JOB_PARTITION", job_seconds());
        user.run("--gpus 1 --gpu H100 --gpu L40S --max-runtime 5m", "--gres=gpu:1 -p main,second", &program)
    });
}

pub fn foreign_account(ground: &mut Ground) {
    let case = Case {
        name: "foreign_account",
        other: Some(OtherCluster::Idle),
        rules: &["add account proj7 cluster=plain,home", "add user root account=proj7 cluster=plain,home"],
        refused: Some(("--account=proj7", "Invalid account")),
        expected: "proj7",
        ..Case::default()
    };
    case.compare(ground, |user| {
        user.sbatch("--account=proj7 --gres=gpu:1", &user.program("$SLURM_JOB_ACCOUNT", job_seconds()))
    });
}

pub fn max_wall(ground: &mut Ground) {
    let case = Case {
        name: "max_wall",
        rules: &["modify qos normal set MaxWall=1:00:00 Flags=DenyOnLimit"],
        refused: Some(("--time=61", "QOSMaxWall")),
        expected: "normal",
        ..Case::default()
    };
    case.compare(ground, |user| {
        let program = user.program("$SLURM_JOB_QOS", job_seconds());
        user.run("--gpus 1 --max-runtime 1h", "--gres=gpu:1 --time=60", &program)
    });
}

pub fn drained_node(ground: &mut Ground) {
    const REPAIR: Duration = Duration::from_secs(25);
    let case = Case { name: "drained_node", layout: Layout::Drained, expected: "n2", ..Case::default() };
    case.compare(ground, |user| {
        let program = user.program("${SLURMD_NODENAME#*-}", job_seconds());
        let id = user.run("--gpus 1 --gpu L40S --max-runtime 5m", "--gres=gpu:l40s:1", &program);
        thread::sleep(REPAIR);
        user.site.slurm(&format!("scontrol update nodename={}-n2 state=resume", user.site.cluster.name));
        id
    });
}

pub fn extended_time_limit(ground: &mut Ground) {
    Case { name: "extended_time_limit", expected: "long", ..Case::default() }.compare(ground, |user| {
        // Slurm checks limits every 30 s, so it would end this program without the extension.
        let id = user.sbatch("--gres=gpu:1 --time=1", &user.program("long", 100));
        until("it has started", || user.folder.join("started").metadata().map_err(|e| e.to_string()));
        let number = user.site.slurm("squeue -h --me -t R -o %i");
        user.site.slurm(&format!("scontrol update jobid={number} timelimit=10"));
        id
    });
}

pub fn limited_idle_cluster(ground: &mut Ground) {
    let case = Case {
        name: "limited_idle_cluster",
        other: Some(OtherCluster::Idle),
        rules: &[
            "add qos small MaxTRESPerUser=gres/gpu=2 Flags=DenyOnLimit",
            "modify user root where cluster=other set qos=small defaultqos=small",
        ],
        refused: Some(("--gres=gpu:3", "QOSMaxGRESPerUser")),
        expected: "1 2 3 4",
        ..Case::default()
    };
    // One after another at the idle cluster, they would take twice as long as at the busy one.
    case.compare(ground, |user| {
        user.sbatch("--array=1-4 --gres=gpu:2", &user.program("$SLURM_ARRAY_TASK_ID", 30))
    });
}

/// A run of 160 s, in allocations of one minute. Starling stops an attempt after 45 s, and so does each link of the chain.
fn long_run(ground: &Ground, name: &str, other: Option<OtherCluster>) {
    let case = Case { name, other, layout: Layout::ShortLimits, expected: "all", ..Case::default() };
    case.compare(ground, |user| {
        let steps = |folder: &str, goes_on: &str| {
            let end = user.program("all", 0);
            format!(
                "cd {folder}; step=$(cat step || echo 0); [ $step -lt 160 ] || exit 0; end=$(($(date +%s) + 45)); \
                 while [ $step -lt 160 ] && {goes_on}; do sleep 1; step=$((step + 1)); echo $step >new; mv new step; done; \
                 [ $step -lt 160 ] || {{ {end}; }}"
            )
        };
        if user.peer.is_some() {
            let flags = "--gpus 4 --checkpoint auto --checkpoint-every 10s --keep-queuing=20s";
            return user.run(flags, "", &steps("$CHECKPOINT_PATH", "true"));
        }
        let link = steps(&user.folder.display().to_string(), "[ $(date +%s) -lt $end ]");
        let options = "--gres=gpu:4 --time=1";
        (1..4).fold(user.sbatch(options, &link), |parent, _| {
            user.sbatch(&format!("{options} --dependency=afterany:{parent}"), &link)
        })
    });
}

pub fn long_run_at_one_site(ground: &mut Ground) {
    long_run(ground, "long_run_at_one_site", None);
}

pub fn long_run_at_two_sites(ground: &mut Ground) {
    long_run(ground, "long_run_at_two_sites", Some(OtherCluster::Busy));
}
