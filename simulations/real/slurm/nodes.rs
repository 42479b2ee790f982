//! Cordons and samples on a real Slurm cluster.

use super::cordoned::{self, SAMPLING};
use super::ground::Ground;
use super::harness::{cli, until};
use super::peers::{Peer, slurm};
use super::sandbox::Restd;

pub fn jobs_leave_cordoned_nodes_and_a_failing_node_is_cordoned(ground: &mut Ground) {
    let folder = ground.folder("nodes");
    let restd = Restd::start(&ground.a, folder.join("rest.sock"));
    let rest = restd.as_ref().map_or_else(|| "off".to_owned(), Restd::address);
    let peer = Peer::start(
        &folder,
        "nodes",
        &slurm(&ground.a.conf(), &format!("rest = \"{rest}\"\n{SAMPLING}")),
        None,
    );
    cordoned::a_job_leaves_a_cordoned_node_and_a_gang_avoids_a_degraded_one(&peer.state);

    let listed = |is_expected: bool| {
        let list = cli(&peer.state, &["node", "list"]).ok().out;
        if list.contains("its scheduler reports FAIL") == is_expected { Ok(()) } else { Err(list) }
    };
    ground.a.run("scontrol", &["update", "nodename=alpha-n2", "state=fail", "reason=fan"]);
    until("the failing node is cordoned", || listed(true));
    ground.a.run("scontrol", &["update", "nodename=alpha-n2", "state=resume"]);
    until("it returns", || listed(false));
}
