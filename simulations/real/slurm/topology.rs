//! What a Slurm cluster knows of its nodes beyond capacity: switches, driver versions and addresses.

use serde_json::json;

use super::ground::Ground;
use super::harness::{cli, of_attempts, submit, succeeded, try_submit, until};
use super::peers::{Peer, slurm};
use super::sandbox::{Cluster, Restd};

pub fn gangs_keep_to_one_switch_and_groups_find_each_other(ground: &mut Ground) {
    let folder = ground.folder("topology");
    std::fs::create_dir(folder.join("tree")).expect("a folder");
    let switches =
        "SwitchName=s1 Nodes=tree-n[1-2]\nSwitchName=s2 Nodes=tree-n3\nSwitchName=top Switches=s[1-2]\n";
    std::fs::write(folder.join("tree/topology.conf"), switches).expect("written");
    let cluster = Cluster::start(&folder, &ground.munge, "tree", 3, "TopologyPlugin=topology/tree");
    for (nodes, features) in
        [("tree-n[1-2]", "driver-550.54.15,cuda-12.4"), ("tree-n3", "driver-535.104.05,cuda-12.2")]
    {
        let (available, active) =
            (format!("AvailableFeatures={features}"), format!("ActiveFeatures={features}"));
        let done = cluster.run("scontrol", &["update", &format!("NodeName={nodes}"), &available, &active]);
        assert!(done.status.success(), "{done:?}");
    }
    // The slurmrestd of 22.05 cannot ask for switches, so the commands do that there.
    let restd = Restd::start(&cluster, folder.join("rest.sock")).filter(|restd| restd.api != "v0.0.38");
    let rest = restd.as_ref().map_or_else(|| "off".to_owned(), Restd::address);
    let settings = slurm(&cluster.conf(), &format!("switch_wait = \"4m\"\nrest = \"{rest}\"\n"));
    let tree =
        Peer::start(&folder, "tree", &format!("node_address = \"{{node}}.hpc.test\"\n{settings}"), None);
    let pool = "node_address = \"loc.test\"\n[[nodes]]\nname = \"pool\"\ngpu = \"L4\"\ngpus = 1\n";
    let local = Peer::start(&folder, "loc", pool, Some(&tree));
    let loc = &local.state;
    until("the oldest versions are reported", || {
        let drivers = local.cluster("tree")?["drivers"].clone();
        let oldest = json!({ "H100": { "driver": "535.104.05", "cuda": "12.2" } });
        if drivers == oldest { Ok(()) } else { Err(drivers.to_string()) }
    });
    let newer = "run: x\nresources: {gpu: H100}\nmin_cuda: 12.4\n";
    let (_, error) = try_submit(loc, newer, None).expect_err("it could get the older node");
    assert!(format!("{error:?}").contains("has CUDA 12.2 on H100 nodes"), "{error:?}");

    // The two free nodes are under different switches, so the gang waits for the third.
    let other = ["--parsable", "--nodelist=tree-n1", "--exclusive", "--output=/dev/null", "--wrap=sleep 600"];
    let other = cluster.text("sbatch", &other);
    let state = |native: &str, wanted: &str| {
        let shown = cluster.text("scontrol", &["show", "job", native]);
        if shown.contains(wanted) { Ok(shown) } else { Err(shown) }
    };
    until("somebody else holds the first node", || state(&other, "JobState=RUNNING"));
    let id = submit(loc, "run: 'true'\nnodes: 2\nresources: {gpus: 4, gpu: H100}\nmin_cuda: 12.2\n");
    let native = until("Slurm has the gang", || cluster.native(&id).ok_or_else(|| "not yet".to_owned()));
    let shown = until("it waits for nodes", || state(&native, "Reason=Resources"));
    assert!(shown.contains("Switches=1@00:04:00"), "{shown}");
    cluster.run("scancel", &[&other]);
    assert_eq!(of_attempts(&succeeded(loc, &id), "nodes"), ["tree-n[1-2]"]);

    let spec = json!({
        "communication": "async", "run": "echo \"$STARLING_GROUP_ADDRESSES $MASTER_ADDR\"",
        "groups": [
            { "name": "learner", "nodes": 2, "resources": { "gpus": 4, "gpu": "H100" } },
            { "name": "actor", "resources": { "gpu": "L4" } },
        ],
    });
    let id = submit(loc, &spec.to_string());
    succeeded(loc, &id);
    let addresses = "learner=tree-n1.hpc.test,actor=loc.test";
    let logs = |group: &str| cli(loc, &["logs", &format!("{id}.{group}")]).ok().out;
    assert_eq!(logs("learner").matches(&format!("{addresses} tree-n1\n")).count(), 2, "{}", logs("learner"));
    assert_eq!(logs("actor").trim(), format!("{addresses} 127.0.0.1"));
}
