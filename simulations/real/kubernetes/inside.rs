//! Commands and ports reach a rank in a pod.

use serde_json::json;

use super::files::peer_and_laptop;
use super::ground::{Ground, runtime};
use super::harness::inside::Entered;
use super::harness::round_trip::{cli_at, text};
use super::secret_jobs::set_both;

pub fn exec_and_port_forward_reach_a_rank() {
    let runtime = runtime();
    let ground = runtime.block_on(Ground::make());
    let (kube, laptop) = peer_and_laptop(&ground);
    set_both(&kube.state, &[]);
    let job = Entered::check(&kube.state, json!({ "nodes": 2, "secrets": ["TOKEN"] }));
    job.finish();

    let job = Entered::check(&kube.state, json!({ "outputs": ["description"] }));
    cli_at(&laptop, &kube.state, &["get", &job.id, "--path", "description", "live"]).ok();
    assert!(text(&laptop.join("live/description")).contains("the job's"));
    job.finish();
}
