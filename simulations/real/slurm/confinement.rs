//! The rig keeps its signals and its memory from the rest of the machine.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;

use starling::backends::local::processes;

use super::ground::Ground;
use super::harness::{Out, rig, until};
use super::sandbox::MEMORY_MIB;

pub fn daemons_peers_and_jobs_stay_in_the_rig(ground: &mut Ground) {
    let group = rig::memory_cgroup(1).expect("a cgroup");
    if group.join("cgroup.controllers").exists() && !group.join("memory.max").exists() {
        return ground.not_tried("the rig has no memory limit, because its cgroup v2 gets no controller");
    }
    rig::holds_a_job(&ground.mesh().0.alpha.state, "alpha", MEMORY_MIB);
}

pub fn a_small_rig_keeps_its_limit_and_leaves_nothing_when_it_is_killed(ground: &mut Ground) {
    if !Path::new("/sys/fs/cgroup/memory").exists() {
        return ground.not_tried("with cgroup v2, a rig within a rig has no limit of its own");
    }
    let allocate = |size: &str| {
        let dd = ["dd", "if=/dev/zero", "of=/dev/null", "count=1", size];
        Out::from(rig::command(32).args(dd).output().expect("it starts"))
    };
    allocate("bs=1M").ok();
    assert_eq!(allocate("bs=64M").code, 128 + 9);

    let mut leaking = rig::command(32);
    leaking.args(["sh", "-c", "sleep 600 &"]).env("STARLING_TEST_GRACE", "0");
    let leaked = Out::from(leaking.output().expect("it starts"));
    assert!(leaked.code == 1 && leaked.err.contains("left behind"), "{leaked:?}");

    let mut command = rig::command(32);
    command.args(["sh", "-c", "setsid sleep 600 & echo ready; wait"]).stdout(Stdio::piped());
    let mut small = command.spawn().expect("it starts");
    let mut line = String::new();
    BufReader::new(small.stdout.take().expect("a pipe")).read_line(&mut line).expect("a line");
    assert_eq!(line, "ready\n");
    let family = processes::descendants(small.id().cast_signed());
    let mut groups = family.iter().filter_map(|process| rig::memory_cgroup(process.id.pid));
    let group = groups.find(|group| rig::limit_mib(group) == Some(32)).expect("a limited cgroup");
    assert_eq!(group.parent(), rig::memory_cgroup(1).as_deref());

    small.kill().expect("killed");
    small.wait().expect("ends");
    // Only a cgroup without processes can be removed.
    until("its cgroup is gone", || {
        if group.exists() { Err(format!("{:?}", fs::read_to_string(group.join("tasks")))) } else { Ok(()) }
    });
}
