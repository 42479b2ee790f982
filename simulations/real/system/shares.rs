//! Two tenants on a small disk, one of them greedy.

use std::fs;

use serde_json::json;

use super::harness::*;
use super::mesh::{Mesh, PeerProcess, Plan, SmallDisk};
use super::round_trip::cli_at;

#[test]
fn a_tenant_whose_outputs_fill_its_share_of_a_disk_is_refused_and_another_is_not() {
    let mut mesh = Mesh::start([Plan::new("alpha")]);
    let (state, project) = (mesh.state("alpha").to_owned(), mesh.folder.path().join("project"));
    mesh.peer_mut("alpha").terminate();
    let Some(_disk) = SmallDisk::mount(&state.join("trees"), 256 + 48) else {
        println!("not tried: a small disk needs root");
        return;
    };
    mesh.peer_mut("alpha").restart();
    fs::create_dir(&project).expect("a folder");
    fs::write(project.join("run.sh"), "head -c $1 /dev/urandom >out").expect("a script");
    let run = |tenant: &str, bytes: &str| {
        cli_at(
            &project,
            &state,
            &["--json", "run", "--wait", "--tenant", tenant, "--", "sh", "run.sh", bytes],
        )
    };
    let files = || cli(&state, &["--json", "tenant", "show", "greedy"]).json()["files"]["greedy"].take();

    // The default reserve leaves 48 MiB, of which a tenant may take three quarters.
    for _ in 0..2 {
        run("greedy", "19M").ok();
    }
    let held = until("it has its share", || match files() {
        held if held["over_share_at"] == json!(["alpha"]) => Ok(held),
        other => Err(other.to_string()),
    });
    assert_eq!(held["job_bytes"].as_u64().expect("bytes") >> 20, 38);
    let refused = run("greedy", "19M");
    assert_eq!(refused.json()["error"]["code"], "over_quota", "{refused:?}");
    run("modest", "1M").ok();
    let listed = cli(&state, &["tenant", "list"]).ok().out;
    assert!(listed.contains("(jobs 38") && listed.contains("its whole share at alpha"), "{listed}");
}

#[test]
fn jobs_that_together_fill_a_disk_are_stopped_and_another_tenant_goes_on() {
    let folder = tempfile::tempdir().expect("a folder");
    let Some(disk) = SmallDisk::mount(&folder.path().join("disk"), 256 + 128) else {
        println!("not tried: a small disk needs root");
        return;
    };
    let peer = PeerProcess::start(&disk.0, Plan::new("alpha"), None);
    let run = |tenant: &str, script: &str| {
        submit(&peer.state, &json!({ "tenant": tenant, "run": script }).to_string())
    };
    let space = rustix::fs::statvfs(&disk.0).expect("measured");
    let room = space.f_bavail * space.f_frsize - (256 << 20);
    let script = format!("head -c {} /dev/zero >scratch; exec sleep 600", room * 46 / 100);
    let jobs = [(); 2].map(|()| run("greedy", &script));
    until("one is stopped", || {
        let said = format!("{:?}", jobs.each_ref().map(|id| job(&peer.state, id)));
        if said.contains("this job was filling the rest") { Ok(()) } else { Err(said) }
    });
    succeeded(&peer.state, &run("modest", "true"));
}
