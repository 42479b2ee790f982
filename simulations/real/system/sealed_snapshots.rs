//! In a mesh with users, the store shares a snapshot's file only if the job has never been able to write to it.

use std::fs;
use std::os::unix::fs::MetadataExt;

use serde_json::json;

use super::as_user::add_user;
use super::harness::{cli, submit, until};
use super::mesh::{PeerProcess, Plan};
use super::resuming::{durable, said};

/// Waits for a periodic snapshot, and tries to change the copy. Then it queues a read-only file that it keeps open and
/// linked, and overwrites that. It does without `commit`, which would report that the file may still change.
const SCRIPT: &str = r#"cd $CHECKPOINT_PATH
    head -c 2000000 /dev/urandom >../next; mv ../next periodic
    until [ -e ../go ]; do sleep 0.05; done
    for copy in ../spool/cache/*; do (chmod u+w $copy || echo changed >>$copy) 2>/dev/null || echo refused; done
    mkdir ../own; head -c 2000000 /dev/zero >../own/held; exec 3<>../own/held; chmod 444 ../own/held
    ln ../own/held ../link; mv ../own ../spool/snapshot-2-committed-1
    until [ -e ../go-on ]; do sleep 0.05; done
    echo changed >&3; chmod u+w ../link; echo changed >>../link; echo overwritten; sleep 600"#;

#[test]
fn a_root_peer_links_periodic_snapshots_and_copies_what_the_job_wrote() {
    if !rustix::process::geteuid().is_root() {
        return println!("not tried: snapshots under a root peer: the test is not run by root");
    }
    let top = tempfile::tempdir().expect("a folder");
    let peer = PeerProcess::start(top.path(), Plan::new("alpha"), None);
    add_user(&peer, "ada", "member", &["a"]);
    until("tenants are kept apart", || {
        let doctor = peer.get("/v1/doctor").to_string();
        if doctor.contains("each tenant has its own user") { Ok(()) } else { Err(doctor) }
    });
    let spec = json!({ "tenant": "a", "run": SCRIPT, "checkpoint": { "path": "auto", "every": "1s" } });
    let id = submit(&peer.state, &spec.to_string());
    let stored = |checkpoint: &str, file: &str| {
        let tree = durable(&peer.state, &id, checkpoint)["stored"]["tree"].clone();
        peer.state.join("trees/complete").join(tree.as_str().expect("a tree")).join("files").join(file)
    };
    let (periodic, job) = (stored("1.1", "periodic"), peer.state.join(format!("checkpoints/{id}-1/job")));
    // Only the supervisor makes a file read-only here, so a copy by the store would be writable.
    let meta = periodic.metadata().expect("stored");
    assert_eq!((meta.uid(), meta.mode() & 0o777), (0, 0o444));
    fs::write(job.join("go"), "").expect("written");
    let held = stored("1.2", "held");
    fs::write(job.join("go-on"), "").expect("written");
    said(&peer.state, &id, "overwritten");
    said(&peer.state, &id, "refused");
    assert!(fs::read(periodic).expect("stored") == fs::read(job.join("checkpoint/periodic")).expect("saved"));
    assert!(fs::read(held).expect("stored") == vec![0; 2_000_000]);
    cli(&peer.state, &["cancel", &id]).ok();
}
