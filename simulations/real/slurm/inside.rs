//! Commands and ports reach a rank on a Slurm node.

use serde_json::json;

use super::ground::Ground;
use super::harness::connected::Connected;
use super::harness::inside::Entered;
use super::secret_jobs::set_both;

pub fn exec_and_port_forward_reach_a_rank(ground: &mut Ground) {
    let (mesh, ..) = ground.mesh();
    set_both(&mesh.loc.state, &[]);
    let spec = json!({ "nodes": 2, "resources": { "gpus": 1 }, "secrets": ["TOKEN"], "placement": { "clusters": ["beta"] } });
    let job = Entered::check(&mesh.loc.state, spec);
    job.reaches_no_other_listener();
    job.finish();
}

pub fn a_gang_connects_to_another_job(ground: &mut Ground) {
    let (mesh, ..) = ground.mesh();
    let gang = json!({ "nodes": 2, "resources": { "gpus": 1 }, "placement": { "clusters": ["beta"] } });
    let jobs = Connected::check(&mesh.loc.state, json!({ "placement": { "clusters": ["loc"] } }), gang);
    jobs.admits_no_other_process();
    jobs.finish();
}
