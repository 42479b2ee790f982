//! The process namespace and the memory limit that `confine.sh` gives a rig.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use starling::backends::local::processes;

use crate::{cli, ended, submit, until};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/confine.sh");
/// The kernel's flag of a process that is ending. With cgroup v1, it then claims to be in the root cgroup.
const PF_EXITING: u64 = 0x4;

/// A command that runs its arguments in a new rig with so much memory.
pub fn command(memory_mib: u64) -> Command {
    let mut command = Command::new(SCRIPT);
    command.arg("start").arg(memory_mib.to_string());
    command
}

/// Whether this process runs in a rig.
pub fn is_inside() -> bool {
    std::env::var_os("STARLING_TEST_RIG").is_some()
}

/// Starts this program again in a new rig, and returns only if it already runs in one.
pub fn confine_this_program(memory_mib: u64) {
    if is_inside() {
        return;
    }
    let program = std::env::current_exe().expect("this program");
    let error = command(memory_mib).arg(program).args(std::env::args_os().skip(1)).exec();
    panic!("{SCRIPT}: {error}");
}

/// The folder of a process's memory cgroup, unless the process is ending.
pub fn memory_cgroup(pid: i32) -> Option<PathBuf> {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let flags: u64 = stat.rsplit_once(')')?.1.split_whitespace().nth(6)?.parse().ok()?;
    if flags & PF_EXITING != 0 {
        return None;
    }
    if let Some((_, path)) = groups.lines().find_map(|line| line.split_once(":memory:")) {
        return Some(format!("/sys/fs/cgroup/memory{path}").into());
    }
    let path = groups.lines().find_map(|line| line.strip_prefix("0::"))?;
    Some(format!("/sys/fs/cgroup{path}").into())
}

/// A cgroup's own limit, in either version.
pub fn limit_mib(group: &Path) -> Option<u64> {
    let read = |file| fs::read_to_string(group.join(file));
    let text = read("memory.limit_in_bytes").or_else(|_| read("memory.max")).ok()?;
    Some(text.trim().parse::<u64>().ok()? >> 20)
}

/// Runs a job at this cluster. It and every other process in sight must be within this rig's limit, as must the size
/// of the job's `/dev/shm`.
pub fn holds_a_job(state: &Path, cluster: &str, memory_mib: u64) {
    let first = fs::read_to_string("/proc/1/cmdline").expect("a first process");
    assert!(first.contains("/confine.sh\0init\0"), "the process namespace is not the rig's: {first}");
    let rig = memory_cgroup(1).expect("a cgroup");
    assert_eq!(limit_mib(&rig), Some(memory_mib), "{rig:?}");

    let run = "df -Pm /dev/shm; exec sleep 86399";
    let id = submit(state, &format!("placement: {{clusters: [{cluster}]}}\nrun: {run}\n"));
    let shm_mib: u64 = until("the job has printed the size of /dev/shm", || {
        let logs = cli(state, &["logs", &id]).out;
        let line = logs.lines().find(|line| line.ends_with("% /dev/shm"));
        let size = line.and_then(|line| line.split_whitespace().rev().nth(4)?.parse().ok());
        size.ok_or(logs)
    });
    assert!(shm_mib < memory_mib, "/dev/shm has {shm_mib} MiB");

    let line_of = |pid: i32| fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    until("the job is in the rig's process namespace", || {
        let is_there = processes::all().iter().any(|process| line_of(process.id.pid) == "sleep\x0086399\0");
        if is_there { Ok(()) } else { Err("no such process".into()) }
    });
    for process in processes::all() {
        if let Some(group) = memory_cgroup(process.id.pid) {
            assert!(group.starts_with(&rig), "{:?} is in {group:?}", line_of(process.id.pid));
        }
    }
    cli(state, &["cancel", &id]).ok();
    ended(state, &id);
}
