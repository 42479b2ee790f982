//! Kills all that an attempt runs on this machine: its processes, its cgroup and its containers.

use rustix::process::{Pid, WaitOptions, getpid, waitpid};
use starling_os::processes;

use crate::attempts::folder::{AttemptDir, GuardSpec};
use crate::container::removal::Containers;
use crate::container::tether::Tether;
use crate::resources::cgroup::Cgroup;

/// The processes and containers of an attempt.
pub struct AttemptProcesses {
    /// The attempt's cgroup, if it has one.
    pub cgroup: Option<Cgroup>,
    containers: Option<Containers>,
    tether: Tether,
}

impl AttemptProcesses {
    /// The processes and containers of the attempt that `spec` describes.
    pub fn of(spec: &GuardSpec, cgroup: Option<Cgroup>) -> Self {
        Self { cgroup, containers: Containers::of(spec), tether: Tether::default() }
    }

    /// Adds a tether (a FIFO that each container's first process watches), through which a kill ends the containers
    /// even if their runtime does not answer.
    pub fn tethered(self, tether: Tether) -> Self {
        Self { tether, ..self }
    }

    /// Kills the present processes, and waits until the containers are gone. Returns false if it has given up on them.
    /// It may discard the exit status of any child.
    pub fn end(&self, dir: &AttemptDir) -> bool {
        self.kill_processes();
        self.containers.as_ref().is_none_or(|containers| containers.remove(dir, reap_all_but))
    }

    /// Asks the runtime to kill the containers, and does not wait until they are gone.
    pub fn kill_containers(&self) {
        if let Some(containers) = &self.containers {
            containers.kill();
        }
    }

    /// Cuts the tether, and kills the cgroup and every descendant of this process.
    pub fn kill_processes(&self) {
        self.tether.close();
        if let Some(cgroup) = &self.cgroup {
            cgroup.kill();
        }
        processes::kill_all(&processes::own_descendants());
    }
}

/// Reaps the other children. A killed podman container becomes a zombie of this process, and podman takes it for
/// running until it is reaped.
fn reap_all_but(spared: Pid) {
    let children = processes::children(getpid().as_raw_nonzero().get()).into_iter();
    for pid in children.filter_map(|child| Pid::from_raw(child.id.pid)).filter(|pid| *pid != spared) {
        // A child that still runs is tried again at the next call.
        let _ = waitpid(Some(pid), WaitOptions::NOHANG);
    }
}
