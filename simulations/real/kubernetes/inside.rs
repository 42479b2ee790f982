//! Commands and ports reach a rank in a pod.

use serde_json::json;

use super::files::peer_and_laptop;
use super::ground::{Ground, PYTHON_IMAGE, SHELL_IMAGE};
use super::harness::connected::Connected;
use super::harness::inside::Entered;
use super::harness::resuming::said;
use super::harness::round_trip::{cli_at, text};
use super::harness::succeeded;
use super::secret_jobs::set_both;

pub fn exec_and_port_forward_reach_a_rank() {
    let (_runtime, ground) = Ground::with_runtime();
    let (kube, laptop) = peer_and_laptop(&ground);
    set_both(&kube.state, &[]);
    let job = Entered::check(&kube.state, json!({ "nodes": 2, "secrets": ["TOKEN"] }));
    job.finish();

    let job = Entered::check(&kube.state, json!({ "outputs": ["description"] }));
    cli_at(&laptop, &kube.state, &["get", &job.id, "--path", "description", "live"]).ok();
    assert!(text(&laptop.join("live/description")).contains("the job's"));
    job.finish();
}

pub fn a_gang_connects_to_another_job() {
    let (_runtime, ground) = Ground::with_runtime();
    let (kube, _laptop) = peer_and_laptop(&ground);
    let small = |nodes| json!({ "nodes": nodes, "resources": { "cpus": "100m" } });
    Connected::check(&kube.state, small(1), small(2)).finish();
}

pub fn roles_with_different_images_reach_their_master() {
    let (_runtime, ground) = Ground::with_runtime();
    let (kube, laptop) = peer_and_laptop(&ground);
    let role = |replicas, image, command: [&str; 3]| {
        let main = json!({ "name": "pytorch", "image": image, "command": command, "resources": { "requests": { "cpu": "100m" } } });
        json!({ "replicas": replicas, "restartPolicy": "Never", "template": { "spec": { "containers": [main] } } })
    };
    let hear = "import socket; server = socket.create_server(('', 23456))\nprint(sorted(int(server.accept()[0].recv(9)) for _ in range(2)))";
    let tell = "until echo $RANK | busybox nc $MASTER_ADDR $MASTER_PORT; do sleep 0.2; done";
    let roles = json!({ "Master": role(1, PYTHON_IMAGE, ["python3", "-c", hear]), "Worker": role(2, SHELL_IMAGE, ["sh", "-c", tell]) });
    let file = json!({ "apiVersion": "kubeflow.org/v1", "kind": "PyTorchJob", "metadata": { "name": "mixed" }, "spec": { "pytorchReplicaSpecs": roles } });
    std::fs::write(laptop.join("mixed.json"), file.to_string()).expect("written");
    let taken = cli_at(&laptop, &kube.state, &["--json", "submit", "mixed.json"]).ok().json();
    let id = taken["id"].as_str().expect("an id");
    succeeded(&kube.state, id);
    said(&kube.state, &format!("{id}.master"), "[1, 2]");
}
