//! One Slurm controller with three nodes, behind slurmrestd on TCP.

use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, ensure};
use serde_json::json;

use crate::common::fleet::folder;
use crate::sandbox::{Cluster, Munge, Restd, installed, jwt_installed, private};
use crate::workload::{Api, Endpoint, NODES};

/// Schedules at every opportunity, which starts jobs soonest.
const FOR_STARTS: &str = "SchedulerParameters=batch_sched_delay=0,sched_min_interval=0";
/// Schedules seldom, as Slurm's High Throughput Computing Administration Guide advises for many submits.
const FOR_SUBMITS: &str = "SchedulerParameters=defer,batch_sched_delay=20,sched_min_interval=2000000";
/// From the same guide.
const SETTINGS: &str =
    "SchedulerType=sched/builtin\nMaxJobCount=500000\nSlurmctldDebug=error\nSlurmdDebug=error";

pub struct Slurm {
    rest: Restd,
    cluster: Cluster,
    _munge: Munge,
    _dir: tempfile::TempDir,
}

/// The version, or how to install it.
pub fn version() -> anyhow::Result<String> {
    installed().and_then(|()| jwt_installed()).map_err(anyhow::Error::msg).context(
        "install Slurm with `apt-get install slurmctld slurmd slurm-client slurmrestd slurm-wlm-jwt-plugin munge`",
    )?;
    let version = Command::new("slurmctld").arg("-V").output()?;
    Ok(String::from_utf8_lossy(&version.stdout).trim().to_owned())
}

/// Replaces the lines about scheduling in a slurm.conf.
fn with_scheduling(conf: &str, parameters: &str) -> String {
    let replaced = |line: &&str| {
        let key = line.split_inclusive('=').next().unwrap_or_default();
        key.starts_with("Preempt") || SETTINGS.lines().chain([parameters]).any(|new| new.starts_with(key))
    };
    let kept = conf.lines().filter(|line| !replaced(line));
    kept.chain([SETTINGS, parameters, ""]).collect::<Vec<_>>().join("\n")
}

impl Slurm {
    /// Each of the sandbox's nodes has as many CPUs as the other systems' nodes have slots.
    pub fn start() -> anyhow::Result<Self> {
        let dir = folder()?;
        let key = dir.path().join("jwt.key");
        std::fs::write(&key, rand::random::<[u8; 32]>())?;
        private(&key);
        let munge = Munge::start(dir.path());
        let jwt = format!("AuthAltTypes=auth/jwt\nAuthAltParameters=jwt_key={}", key.display());
        let mut tuned = Ok(());
        let cluster = Cluster::start_edited(dir.path(), &munge, "bench", NODES.try_into()?, &jwt, |dir| {
            let file = dir.join("slurm.conf");
            tuned = std::fs::read_to_string(&file)
                .and_then(|conf| std::fs::write(file, with_scheduling(&conf, FOR_STARTS)));
        });
        tuned?;
        cluster.wait_nodes(NODES);
        let rest = Restd::tcp(&cluster).context("slurmrestd is not installed")?;
        Ok(Self { rest, cluster, _munge: munge, _dir: dir })
    }

    /// No one setting is best for both starts and submits, so Slurm gets the best for each.
    pub fn tune_for_submits(&self) -> anyhow::Result<()> {
        let file = self.cluster.conf();
        std::fs::write(&file, with_scheduling(&std::fs::read_to_string(&file)?, FOR_SUBMITS))?;
        let done = self.cluster.run("scontrol", &["reconfigure"]);
        ensure!(done.status.success(), "scontrol reconfigure: {}", String::from_utf8_lossy(&done.stderr));
        self.cluster.wait_nodes(NODES);
        Ok(())
    }

    pub fn api(&self) -> anyhow::Result<Api> {
        let said = self.cluster.text("scontrol", &["token", "lifespan=3600", "username=root"]);
        let token =
            said.strip_prefix("SLURM_JWT=").with_context(|| format!("scontrol token said {said:?}"))?;
        let headers = vec![("x-slurm-user-name", "root".into()), ("x-slurm-user-token", token.into())];
        let address = self.rest.address().replace("http://", "");
        let environment = match self.rest.api {
            "v0.0.38" => json!({ "PATH": "/usr/bin:/bin" }),
            _ => json!(["PATH=/usr/bin:/bin"]),
        };
        Ok(Api {
            endpoints: vec![Endpoint { address, headers }],
            path: format!("/slurm/{}/job/submit", self.rest.api),
            job: Arc::new(move |name, command| {
                json!({
                    "script": format!("#!/bin/sh\n{command}\n"),
                    "job": {
                        "name": name, "current_working_directory": "/", "standard_output": "/dev/null",
                        "environment": environment,
                    },
                })
            }),
            created: |answer| answer["job_id"].as_u64() > Some(0) && answer["errors"][0].is_null(),
        })
    }
}
