//! A cluster with the rules of a shared site, on which one script can go through plain `sbatch` and through Starling.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::ground::Ground;
use super::harness::{command, until};
use super::peers::{Peer, slurm};
use super::sandbox::Cluster;

/// `owner` preempts the default partition `main`. `short` is as low as `main`, and ends a job after a minute.
const PARTITIONS: &str = "PreemptMode=REQUEUE\n\
    PartitionName=main Nodes=ALL Default=YES PriorityTier=1 GraceTime=60\n\
    PartitionName=short Nodes=ALL PriorityTier=1 MaxTime=1\n\
    PartitionName=owner Nodes=ALL PriorityTier=10 PreemptMode=OFF\n";

/// Two nodes with four GPUs each, and their peer.
pub struct SharedSite {
    pub peer: Peer,
    pub cluster: Cluster,
    /// Scripts are submitted from here.
    pub folder: PathBuf,
}

impl SharedSite {
    /// `name` is the cluster's and the peer's. `settings` are added to the peer's `[slurm]` section.
    pub fn start(ground: &Ground, name: &'static str, settings: &str, join: Option<&Peer>) -> Self {
        let configure = |dir: &Path| {
            let usual = fs::read_to_string(dir.join("slurm.conf")).expect("slurm.conf");
            let is_kept =
                |line: &&str| !line.starts_with("PartitionName=") && !line.starts_with("PreemptMode=");
            let conf: String = usual.split_inclusive('\n').filter(is_kept).collect();
            // A requeued job waits this long. Slurm's default is two minutes.
            let conf = conf.replace("cred_expire=5", "cred_expire=30");
            fs::write(dir.join("slurm.conf"), conf + PARTITIONS).expect("written");
        };
        let cluster = Cluster::start_edited(&ground.folder("sites"), &ground.munge, name, 2, "", configure);
        cluster.wait_nodes(2);
        let peer = Peer::start(&ground.folder("site-peers"), name, &slurm(&cluster.conf(), settings), join);
        until("the cluster has reported its partitions", || {
            let seen = peer.cluster(name)?;
            if seen["slurm"].is_object() { Ok(()) } else { Err(seen.to_string()) }
        });
        Self { peer, cluster, folder: ground.folder(&format!("{name}-work")) }
    }

    fn submit(&self, sbatch: &mut Command, words: &[&str]) -> String {
        let done =
            sbatch.arg("--parsable").args(words).current_dir(&self.folder).output().expect("it starts");
        assert!(done.status.success(), "{words:?}: {done:?}");
        String::from_utf8_lossy(&done.stdout).trim().to_owned()
    }

    /// Runs Slurm's `sbatch`, and returns the job's number.
    pub fn plain(&self, words: &[&str]) -> String {
        self.submit(Command::new("sbatch").env("SLURM_CONF", self.cluster.conf()), words)
    }

    /// The same for a job of another user.
    pub fn foreign(&self, words: &[&str]) -> String {
        self.plain(&[&["--uid=nobody", "--chdir=/", "--output=/dev/null"], words].concat())
    }

    /// Runs Starling's `sbatch`, and returns the job's id.
    pub fn starling(&self, words: &[&str]) -> String {
        self.submit(
            command().arg("--state").arg(&self.peer.state).args(["slurm", "sbatch", "--no-upload"]),
            words,
        )
    }

    /// Waits for the last state of a job of Slurm's.
    pub fn plain_end(&self, number: &str) -> String {
        until(&format!("Slurm's job {number} has ended"), || {
            let state = self.cluster.text("squeue", &["-h", "-t", "all", "-j", number, "-o", "%T"]);
            if ["COMPLETED", "FAILED", "TIMEOUT", "CANCELLED"].contains(&&*state) {
                Ok(state)
            } else {
                Err(state)
            }
        })
    }

    /// Waits until a file in the folder has this word, and returns all its words.
    pub fn wrote(&self, file: &str, word: &str) -> String {
        until(&format!("{file} has {word}"), || {
            let text = fs::read_to_string(self.folder.join(file)).unwrap_or_default();
            if text.contains(word) { Ok(text.trim().replace('\n', " ")) } else { Err(text) }
        })
    }
}
