//! A cluster with accounting, which another user keeps busy in the same way in every run.
//!
//! Each foreign job takes a whole node for ten seconds, and submits its successor when it starts. So the queue keeps its
//! length, and nothing polls. The first jobs wait at a gate, so that all clusters of a comparison begin in step.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use super::accounting::Accounting;
use super::harness::until;
use super::peers::Peer;
use super::sandbox::{Cluster, Munge};

/// How many foreign jobs wait for each node.
const WAITING_PER_NODE: usize = 2;
/// Slurm computes priorities once a minute at most. A job gains no age while it waits for another.
const BY_AGE: &str =
    "PriorityType=priority/multifactor\nPriorityWeightAge=100000\nPriorityMaxAge=60\nPriorityCalcPeriod=1";
/// Its arguments are the gate and its seconds.
const FOREIGN_JOB: &str = r#"#!/bin/sh
#SBATCH --gres=gpu:4 --time=10 --chdir=/ --output=/dev/null --no-requeue
sbatch --partition="$SLURM_JOB_PARTITION" "$0" "$@" &
flock --shared "$1" true
sleep "$2"
"#;

/// Holds the first foreign jobs until it is opened.
pub struct Gate(File, PathBuf);

impl Gate {
    pub fn closed(folder: &Path) -> Self {
        let path = folder.join("gate");
        let file = File::create(&path).expect("a file");
        file.lock().expect("locked");
        Self(file, path)
    }

    pub fn open(&self) {
        self.0.unlock().expect("unlocked");
    }
}

/// What a cluster's two nodes of four GPUs are like.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Layout {
    /// Both have H100s.
    #[default]
    Uniform,
    /// The second has L40S in the partition `second`. One long job holds the first.
    TwoPartitions,
    /// The second has L40S, and is drained.
    Drained,
    /// As `Uniform`, but a job gets one minute by default, its priority is its age, and foreign jobs take 30 s.
    ShortLimits,
}

pub struct BusySite {
    pub cluster: Cluster,
    layout: Layout,
}

impl BusySite {
    /// Starts it idle. Both users get the account `general`.
    pub fn start(
        root: &Path,
        munge: &Munge,
        accounting: &Accounting,
        name: &'static str,
        layout: Layout,
    ) -> Self {
        accounting.manage(&format!("add cluster {name}"));
        accounting.manage(&format!("add account general cluster={name}"));
        accounting.manage(&format!("add user root,nobody account=general cluster={name}"));
        let configure = |dir: &Path| {
            let usual = fs::read_to_string(dir.join("slurm.conf")).expect("slurm.conf");
            let mut replaced = vec!["PartitionName=", "Preempt", "AccountingStorage"];
            replaced.extend((layout == Layout::ShortLimits).then_some("PriorityType="));
            let is_kept = |line: &&str| !replaced.iter().any(|start| line.starts_with(start));
            let conf: String = usual.split_inclusive('\n').filter(is_kept).collect();
            let model = if matches!(layout, Layout::Uniform | Layout::ShortLimits) { "h100" } else { "l40s" };
            let (head, tail) = conf.rsplit_once("h100").expect("the second node");
            let nodes = match layout {
                Layout::TwoPartitions => format!("{name}-n1\nPartitionName=second Nodes={name}-n2"),
                Layout::ShortLimits => format!("ALL DefaultTime=1\n{BY_AGE}"),
                _ => "ALL".into(),
            };
            let conf = format!("{head}{model}{tail}PartitionName=main Default=YES Nodes={nodes}\n");
            // On a loaded machine, a launch can take longer than the sandbox's credentials last.
            let conf = conf.replace(",cred_expire=5", "") + &accounting.settings;
            let gres = [(1, "h100"), (2, model)].map(|(n, model)| {
                format!("NodeName={name}-n{n} Name=gpu Type={model} File={}/dev/nvidia[0-3]\n", dir.display())
            });
            for (file, text) in
                [("slurm.conf", &*conf), ("gres.conf", &gres.concat()), ("foreign", FOREIGN_JOB)]
            {
                fs::write(dir.join(file), text).expect("written");
            }
        };
        let site = Self { cluster: Cluster::start_edited(root, munge, name, 2, "", configure), layout };
        site.wait_lines("sinfo -h -N -t idle", 2);
        if layout == Layout::Drained {
            site.slurm(&format!("scontrol update nodename={name}-n2 state=drain reason=fan"));
        }
        site
    }

    /// Runs one of Slurm's commands, given as blank-separated words, which must succeed.
    pub fn slurm(&self, line: &str) -> String {
        let words: Vec<&str> = line.split(' ').collect();
        let done = self.cluster.run(words[0], &words[1..]);
        assert!(done.status.success(), "{line}: {done:?}");
        String::from_utf8_lossy(&done.stdout).trim().to_owned()
    }

    fn wait_lines(&self, line: &str, count: usize) {
        until(&format!("`{line}` prints {count} lines at {}", self.cluster.name), || {
            let text = self.slurm(line);
            if text.lines().count() == count { Ok(()) } else { Err(text) }
        });
    }

    /// Fills its nodes and its queue.
    pub fn fill(&self, gate: &Gate) {
        let partitions = match self.layout {
            Layout::TwoPartitions => [("main", 500), ("second", 10)],
            Layout::ShortLimits => [("main", 30); 2],
            _ => [("main", 10); 2],
        };
        let script = format!("{}/foreign {}", self.cluster.dir.display(), gate.1.display());
        for (partition, seconds) in partitions.repeat(WAITING_PER_NODE) {
            self.slurm(&format!("sbatch --uid=nobody --partition={partition} {script} {seconds}"));
        }
        self.wait_lines("squeue -h -t R", if self.layout == Layout::Drained { 1 } else { 2 });
        self.assert_busy();
    }

    /// Fails if the other user's queue has lost its length.
    pub fn assert_busy(&self) {
        self.wait_lines("squeue -h -u nobody -t PD", 2 * WAITING_PER_NODE);
    }

    /// Starts a peer that polls Slurm and renews its lease at the default rates.
    pub fn start_peer(&self, folder: &Path, join: Option<&Peer>) -> Peer {
        let name = self.cluster.name;
        let settings = format!(
            "backend = \"slurm\"\n[slurm]\nconf = \"{}\"\nguard_host = \"127.0.0.1\"\n[timing]\nrenew_every = \"5s\"\n",
            self.cluster.conf().display()
        );
        let peer = Peer::start(folder, name, &settings, join);
        until("the cluster has reported its partitions", || {
            let seen = join.unwrap_or(&peer).cluster(name)?;
            if seen["slurm"].is_object() && seen["liveness"] == "alive" {
                Ok(())
            } else {
                Err(seen.to_string())
            }
        });
        peer
    }
}

impl Drop for BusySite {
    fn drop(&mut self) {
        // Otherwise a foreign job could start while the daemons are being killed.
        for partition in ["partitionname=main", "partitionname=second"] {
            self.cluster.run("scontrol", &["update", partition, "state=inactive"]);
        }
        self.cluster.run("scancel", &["--user=nobody"]);
    }
}
