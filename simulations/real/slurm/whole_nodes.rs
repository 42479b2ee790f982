//! Quotas in a partition that gives every job whole nodes.

use serde_json::json;

use super::ground::Ground;
use super::harness::{cli, job, succeeded, try_submit, until};
use super::peers::{Peer, slurm};
use super::sandbox::Cluster;

pub fn a_tenant_with_a_quota_gets_only_the_gpus_that_it_counts(ground: &mut Ground) {
    let folder = ground.folder("whole-nodes");
    let cluster = Cluster::start(&folder, &ground.munge, "whole", 1, "");
    let done = cluster.run("scontrol", &["update", "PartitionName=main", "OverSubscribe=EXCLUSIVE"]);
    assert!(done.status.success(), "{done:?}");
    let peer = Peer::start(&folder, "whole", &slurm(&cluster.conf(), ""), None);
    let state = &peer.state;
    cli(state, &["tenant", "set", "limited", "--gpus", "4"]).ok();
    let submit = |tenant: &str, gpus: u32, partition: Option<&str>| {
        let run = "echo $SLURM_JOB_PARTITION $SLURM_JOB_GPUS";
        let mut spec = json!({ "tenant": tenant, "run": run, "resources": { "gpus": gpus } });
        if let Some(name) = partition {
            spec["slurm"] = json!({ "partition": name });
        }
        until("the job is taken", || try_submit(state, &spec.to_string(), None).map_err(|e| e.1.message))
    };
    for (tenant, gpus, partition, given) in [
        ("free", 1, None, "main 0,1,2,3"),
        ("limited", 1, None, "low 0"),
        ("limited", 1, Some("main,low"), "low 0"),
        ("limited", 4, None, "main 0,1,2,3"),
    ] {
        let id = submit(tenant, gpus, partition);
        succeeded(state, &id);
        assert_eq!(cli(state, &["logs", &id]).ok().out.trim(), given, "{tenant} {gpus} {partition:?}");
    }
    let id = submit("limited", 1, Some("main"));
    until("it is refused", || {
        let job = job(state, &id)?.to_string();
        if job.contains("Ask for 4 GPUs") { Ok(()) } else { Err(job) }
    });
}
