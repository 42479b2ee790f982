//! A mesh of two peers as real processes: one in front of a Kubernetes cluster, one in front of this machine.

use std::fs;

use super::backend::lines;
use super::cluster::control;
use super::ground::Ground;
use super::harness::{cli, ended, exited, in_state, job, of_attempts, submit, succeeded, until};
use super::peers::Peer;
use super::told::HUNGRY;

pub fn jobs_over_kubernetes_and_a_local_cluster() {
    let (runtime, ground) = Ground::with_runtime();
    let folder = ground.folder("mesh");
    let mut kube = Peer::start(&folder, "kube", &ground.peer_settings(), None);
    let pool = "[[nodes]]\nname = \"pool\"\ngpu = \"A100-80G\"\ngpus = 2\ncpus = 4\nmemory = \"8G\"\n";
    let local = Peer::start(&folder, "loc", pool, Some(&kube));
    let loc = &local.state;
    until("both see 12 GPUs of Kubernetes", || {
        let cluster = local.cluster("kube")?;
        let free = &cluster["gpus"]["H100"]["free"];
        if *free == 12 && kube.cluster("loc").is_ok() { Ok(()) } else { Err(cluster.to_string()) }
    });

    // Asked for at a peer whose cluster has none of these.
    let gpus = submit(loc, "name: gpus\nresources: {gpus: 4, gpu: H100}\nrun: echo on $STARLING_CLUSTER\n");
    let done = succeeded(loc, &gpus);
    assert_eq!(of_attempts(&done, "cluster"), ["kube"], "{done:#}");
    let logs = cli(loc, &["logs", &gpus]).ok().out;
    assert!(logs.contains("on kube"), "heard through any peer: {logs}");
    let gang =
        submit(loc, "name: gang\nnodes: 3\nresources: {gpus: 4, gpu: H100}\nrun: echo $RANK/$WORLD_SIZE\n");
    succeeded(loc, &gang);
    let here = submit(loc, "name: here\nresources: {gpus: 1, gpu: A100-80G}\nrun: 'true'\n");
    assert_eq!(of_attempts(&succeeded(loc, &here), "cluster"), ["loc"]);
    let failed = ended(loc, &submit(loc, "name: f\nplacement: {clusters: [kube]}\nrun: exit 42\n"));
    assert_eq!(
        (&failed["state"], of_attempts(&failed, "outcome").pop()),
        (&"failed".into(), Some(exited(42)))
    );

    // Why it waits there, and how it ended beside its signal, are to be seen anywhere.
    runtime.block_on(ground.set_full(true));
    let waits = submit(
        loc,
        &format!("name: waits\nplacement: {{clusters: [kube]}}\nresources: {{memory: 64M}}\nrun: {HUNGRY}\n"),
    );
    until("the job says why it waits", || {
        let text = cli(loc, &["job", &waits]).ok().out;
        if text.contains("room in Kubernetes: waits") && text.contains("Unschedulable: 0/3 nodes") {
            Ok(())
        } else {
            Err(text)
        }
    });
    let why = cli(loc, &["why", &waits]).ok().out;
    assert!(why.contains("Unschedulable: 0/3 nodes"), "{why}");
    runtime.block_on(ground.set_full(false));
    let killed = ended(loc, &waits);
    let reason = killed["reason"].as_str().unwrap_or_default();
    assert!(reason.starts_with("ended by signal 9 at kube (killed for memory: OOMKilled"), "{killed:#}");
    let note = killed["attempts"][0]["note"].as_str().unwrap_or_default();
    assert!(note.starts_with("killed for memory"), "{killed:#}");
    assert!(cli(loc, &["job", &waits]).ok().out.contains("signal 9 (killed for memory"));

    // A node that takes nothing any more, with the reason.
    runtime.block_on(ground.set_cordoned("node3", true));
    until("the view names it", || {
        let text = cli(loc, &["clusters", "kube"]).ok().out;
        if text.contains("UNAVAILABLE NODE") && text.contains("cordoned") { Ok(()) } else { Err(text) }
    });
    runtime.block_on(ground.set_cordoned("node3", false));

    let noted = |name: &str, then: &str| {
        let text = format!(
            "name: noted\nplacement: {{clusters: [kube]}}\non_lost_contact: {{grace: 60s}}\nrun: |\n  \
             echo \"$STARLING_JOB_ID $STARLING_EPOCH\" >> {}\n  {then}\n",
            ground.shared().join(name).display()
        );
        submit(loc, &text)
    };
    let long = noted("long", "exec sleep 600");
    in_state(loc, &long, &["running"]);
    cli(loc, &["cancel", &long]).ok();
    assert_eq!(ended(loc, &long)["state"], "cancelled");

    // The peer dies in the middle, and so does the API server: both come back, and nothing is run again.
    let go = ground.shared().join("go");
    let wait = format!("while [ ! -f {} ]; do sleep 0.1; done", go.display());
    let ids: Vec<String> = (0..3).map(|_| noted("starts", &wait)).collect();
    until("all run", || {
        if lines(&ground.shared().join("starts")).len() == 3 { Ok(()) } else { Err("not yet".into()) }
    });
    kube.kill();
    control("stop", &["apiserver"]);
    kube.again();
    until("the view says why nothing is taken", || {
        let cluster = local.cluster("kube")?;
        let unknown = cluster["closed"].as_str().is_some_and(|why| why.contains("unknown"));
        if unknown { Ok(()) } else { Err(cluster.to_string()) }
    });
    for id in &ids {
        assert_eq!(job(loc, id).expect("a job")["state"], "running", "nothing is concluded");
    }
    control("start", &["apiserver"]);
    fs::write(&go, "").expect("go");
    for id in &ids {
        assert_eq!(of_attempts(&succeeded(loc, id), "epoch").len(), 1);
    }
    assert_eq!(lines(&ground.shared().join("starts")).len(), 3, "each once");
}
