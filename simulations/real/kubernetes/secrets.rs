//! A job's secrets reach its pods without passing through the API server.

use serde_json::json;

use super::cluster::kubectl;
use super::files::peer_and_laptop;
use super::ground::{Ground, PYTHON_IMAGE};
use super::harness::{cli, ended, job, submit, until};
use super::secret_jobs::{NEEDLE, SCRIPT, has_no_value, is_masked, set_both};

pub fn pods_get_their_secrets_and_kubernetes_never_sees_them() {
    let (_runtime, ground) = Ground::with_runtime();
    let (kube, _) = peer_and_laptop(&ground);
    set_both(&kube.state, &[]);
    let spec = json!({ "run": format!("{SCRIPT}; exec sleep 600"), "secrets": ["TOKEN", "PEM"], "nodes": 2 });
    let id = submit(&kube.state, &spec.to_string());
    is_masked(&kube.state, &id, 2);
    let decoded = "go-template={{range .items}}{{range .data}}{{base64decode .}}{{end}}{{end}}";
    let pods = kubectl(&["get", "pods", "-o", "name"]).expect("its pods");
    let pod = pods.lines().next().expect("a pod");
    for (args, present) in [
        (&["get", "jobs,pods", "-o", "json"][..], id.as_str()),
        (&["get", "secrets", "-o", decoded], "\"TOKEN\""),
        (&["logs", pod, "-c", "main"], "token ***"),
        (&["exec", pod, "-c", "main", "--", "/bin/sh", "-c", "cat /starling/attempt/*.json"], "\"TOKEN\""),
    ] {
        let seen = kubectl(args).expect("kubectl answers");
        assert!(seen.contains(present) && !seen.contains(NEEDLE), "{args:?}: {seen}");
    }
    has_no_value(&kube.state, "token ***");
    cli(&kube.state, &["cancel", &id]).ok();
    ended(&kube.state, &id);

    let unguarded =
        json!({ "image": PYTHON_IMAGE, "secrets": "TOKEN", "on_lost_contact": { "grace": "never" } });
    let id = submit(&kube.state, &unguarded.to_string());
    until("a pod without a supervisor is refused", || {
        let attempts = job(&kube.state, &id)?["attempts"].to_string();
        if attempts.contains("only a supervisor can fetch a job's secrets") { Ok(()) } else { Err(attempts) }
    });
    cli(&kube.state, &["cancel", &id]).ok();
}
