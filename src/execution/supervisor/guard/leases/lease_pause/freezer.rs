//! Finds an attempt's processes and containers on this machine, and pauses them when the cluster's lease runs out.
//!
//! The attempt's own cgroup is frozen, and a container daemon pauses its own containers. Every other process must be
//! held under ptrace. Frozen processes are traced too where that is allowed, because the tracer finishes writes that
//! the pause cut short, and traced processes die with the guard (the attempt's supervisor).

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::DirEntryExt;
use std::path::Path;

use rustix::process::Signal;
use starling_base::Span;
use starling_os::pause::Tracer;
use starling_os::processes::{self, Process, ProcessId};
use starling_spool::Pauser;

use crate::attempts::folder::GuardSpec;
use crate::container::{self, client};
use crate::guard::checkpoints::pauses::{PauseClient, start_helpers};
use crate::guard::streams::connections;
use crate::guard::{TRANSFER_STEP_VARIABLE, checkpoints};
use crate::isolation;
use crate::leases::unpausable;
use crate::program::step;
use crate::resources::cgroup::Cgroup;
use crate::streams::inside::visits::VISITS_VARIABLE;

const RUNTIME_WITHIN: Span = Span::secs(10);
/// A pause must be complete in time, so it does not wait longer for a helper in a container.
const HELPER_WITHIN: Span = Span::millis(300);
/// The number of searches in a row that must find no new process. A single one may miss a process that forks and exits.
const EMPTY_SEARCHES: u32 = 2;
const SEARCH_EVERY: Span = Span::millis(500);
/// Whatever appears in a frozen cgroup is frozen too, so a job that is wholly inside one needs few searches.
const SEARCH_FROZEN_EVERY: Span = Span::secs(10);

/// What a process is to the attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ProcessRole {
    Job,
    /// A helper of the guard. It is paused where that is possible, so that it starts no session.
    Helper,
    /// The snapshot watcher. It would take a paused save for a finished one, so it is killed. The guard starts another.
    Watcher,
}

/// Pauses and resumes the processes and containers of one attempt.
pub(super) struct Freezer {
    spec: GuardSpec,
    guard: ProcessId,
    cgroup: Option<Cgroup>,
    tracer: Tracer,
    /// The processes that were held when the pause began. A later child of the guard counts as one of its own commands,
    /// unless it is starting a rank or has the job's cookie in its environment.
    children: Option<BTreeSet<ProcessId>>,
    paused_containers: Vec<String>,
    /// Helpers inside a daemon's containers, which stop the processes there first. The daemon's own pause would cut
    /// writes short.
    helpers: Vec<PauseClient>,
    asked_helpers: Vec<PauseClient>,
    /// The processes that are older than the guard, each with its inode in /proc, which a reused id does not share.
    older: RefCell<BTreeSet<(i32, u64)>>,
    /// Whether a pause has found a process of the job outside its cgroup.
    has_outsiders: bool,
    is_jax_gang: bool,
}

fn file_of(pid: i32, name: &str) -> Vec<u8> {
    fs::read(format!("/proc/{pid}/{name}")).unwrap_or_default()
}

fn name_of(process: &Process) -> String {
    String::from_utf8_lossy(&file_of(process.id.pid, "comm")).trim_end().to_owned()
}

impl Freezer {
    pub fn new(spec: GuardSpec, guard: ProcessId, cgroup: Option<Cgroup>) -> Self {
        let cgroup = cgroup.filter(Cgroup::can_freeze);

        let command = spec.ranks.first().map_or(&[][..], |rank| &rank.argv);
        let is_jax_gang = unpausable::is_jax_gang(&spec, command, &spec.workdir);
        Self {
            spec,
            guard,
            cgroup,
            tracer: Tracer::default(),
            children: None,
            paused_containers: Vec::new(),
            helpers: Vec::new(),
            asked_helpers: Vec::new(),
            older: RefCell::default(),
            has_outsiders: false,
            is_jax_gang,
        }
    }

    /// The living processes that started after the guard. A busy machine has no time to read thousands of others again.
    fn younger(&self) -> Vec<Process> {
        let known = self.older.take();
        let mut found = Vec::new();
        for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let Ok(pid) = entry.file_name().to_string_lossy().parse() else { continue };
            let is_known = known.contains(&(pid, entry.ino()));
            let process = if is_known { None } else { processes::read(pid) };
            if is_known || process.is_some_and(|p| p.id.start < self.guard.start) {
                self.older.borrow_mut().insert((pid, entry.ino()));
            } else {
                found.extend(process.filter(|p| p.id != self.guard && !p.zombie));
            }
        }
        found
    }

    fn has_cookie(&self, process: &Process) -> bool {
        processes::has_cookie(process.id.pid, &self.spec.cookie).unwrap_or(false)
    }

    /// The role of one of the guard's children, which include the job's orphans. None if the child is to keep running.
    fn role_of_child(&self, child: &Process) -> Option<ProcessRole> {
        let line = file_of(child.id.pid, "cmdline");
        let variables = file_of(child.id.pid, "environ");
        let is = |role: &str| {
            line.starts_with(b"/proc/self/exe\0guard\0")
                && variables.split(|byte| *byte == 0).any(|v| v.starts_with(format!("{role}=").as_bytes()))
        };
        if is(step::RANK_VARIABLE) || self.has_cookie(child) {
            Some(ProcessRole::Job)
        } else if is(checkpoints::WATCHER_VARIABLE) {
            Some(ProcessRole::Watcher)
        } else if is(VISITS_VARIABLE) || line.starts_with(b"nvidia-smi\0") {
            Some(ProcessRole::Helper)
        } else {
            let is_spared = [TRANSFER_STEP_VARIABLE, connections::ROLE_VARIABLE, isolation::HELPER_VARIABLE]
                .into_iter()
                .any(is);
            // The guard's loop waits for a child that has not executed its program yet.
            let is_new = line == file_of(self.guard.pid, "cmdline")
                || self.children.as_ref().is_some_and(|known| !known.contains(&child.id));
            (!is_spared && !is_new).then_some(ProcessRole::Job)
        }
    }

    /// Finds the processes to pause or kill, parents first.
    fn find(&self) -> Vec<(Process, ProcessRole)> {
        // A launcher (the guard that only starts a Slurm gang's other guards) has just `srun`, which runs none of the
        // job's code and must go on answering Slurm.
        if self.spec.is_launcher() {
            return Vec::new();
        }
        // The steps that a script starts with `srun` do not descend from the guard.
        let mut rest =
            if self.spec.inherit { self.younger() } else { processes::listed_descendants(self.guard.pid) };
        rest.retain(|process| !process.zombie);
        let mut found = Vec::new();
        let mut parents = BTreeSet::new();
        rest.retain(|process| {
            let is_child = process.parent == self.guard.pid;
            let step = || (self.spec.inherit && self.has_cookie(process)).then_some(ProcessRole::Job);
            let role = if is_child { self.role_of_child(process) } else { step() };
            found.extend(role.map(|role| (*process, role)));
            // A sandbox's first process adopts the job's orphans.
            let is_init = || is_child && processes::inner_pid(process.id.pid) == Some(1);
            parents.extend((role.is_some() || is_init()).then_some(process.id.pid));
            role.is_none()
        });
        while let Some(at) = rest.iter().position(|process| parents.contains(&process.parent)) {
            parents.insert(rest[at].id.pid);
            found.push((rest.remove(at), ProcessRole::Job));
        }
        found
    }

    fn needs_tracing(&self, (process, role): &(Process, ProcessRole)) -> bool {
        *role == ProcessRole::Job
            && !self.cgroup.as_ref().is_some_and(|cgroup| cgroup.contains(process.id.pid))
    }

    /// The runtime, if the containers do not descend from the guard. Podman may go by docker's name, or have a daemon.
    fn daemon(&self) -> Option<&Path> {
        let is_monitor = |(process, _): &(Process, ProcessRole)| name_of(process) == "conmon";
        let runtime = self.spec.containers.as_deref()?;
        if self.find().iter().any(is_monitor) { None } else { Some(runtime) }
    }

    /// Why a pause would fail now. The check does not disturb the job.
    pub fn obstacle(&self) -> Option<String> {
        if self.is_jax_gang {
            return Some(unpausable::USES_JAX.into());
        } else if self.daemon().is_some_and(|runtime| !container::can_pause(runtime)) {
            return Some("rootless Docker pauses containers only with cgroup v2".into());
        }
        let is_available = Tracer::is_available();
        self.find().iter().filter(|found| self.needs_tracing(found)).find_map(|(process, _)| {
            let pid = process.id.pid;
            if !is_available {
                processes::read(pid).map(|_| unpausable::NO_MEANS.into())
            } else if !Tracer::may_hold(pid) {
                Some(format!("its process {} may not be traced", name_of(process)))
            } else {
                Tracer::has_debugger(pid).then(|| format!("its process {} has a debugger", name_of(process)))
            }
        })
    }

    /// Starts the helpers in a daemon's containers, which would take too long once a pause is due.
    pub fn prepare(&mut self) {
        if self.helpers.is_empty()
            && let Some(runtime) = self.daemon()
        {
            self.helpers = start_helpers(runtime, &self.spec, HELPER_WITHIN).unwrap_or_default();
        }
    }

    /// Pauses the job. After an error, the call may be repeated.
    pub fn pause(&mut self) -> Result<(), String> {
        for mut helper in self.helpers.drain(..) {
            // The daemon's pause does not depend on the helper, and a helper that answers late may still be in time.
            let _ = helper.pause();
            self.asked_helpers.push(helper);
        }
        self.cgroup.take_if(|cgroup| cgroup.freeze(true).is_err());
        // A helper in a container must be able to finish stopping a thread.
        let held = self.hold_all(EMPTY_SEARCHES).inspect_err(|_| self.tracer.release())?;
        self.children = Some(held);
        let Some(runtime) = self.daemon().map(Path::to_owned) else { return Ok(()) };
        for name in self.spec.ranks.iter().filter_map(|rank| rank.container.as_ref()) {
            let call = |arguments: &[&str]| client::call(&runtime, arguments, RUNTIME_WITHIN);
            if self.paused_containers.contains(name) {
                continue;
            }
            match call(&["pause", name]) {
                Ok(_) => self.paused_containers.push(name.clone()),
                // The container has ended, or its paused client has yet to create it.
                Err(_)
                    if call(&["ps", "-a", "-q", "--filter", &format!("name=^{name}$")])?
                        .trim()
                        .is_empty() => {}
                Err(why) => return Err(why),
            }
        }
        Ok(())
    }

    /// How long a complete pause may go without [`Self::keep_paused`].
    pub fn search_every(&self) -> Span {
        let is_enclosed = self.cgroup.is_some() && !self.spec.inherit && self.spec.containers.is_none();
        if is_enclosed && !self.has_outsiders { SEARCH_FROZEN_EVERY } else { SEARCH_EVERY }
    }

    /// Holds what has appeared since, such as a step that Slurm was still starting.
    pub fn keep_paused(&mut self) -> Result<(), String> {
        self.hold_all(1).map(drop)
    }

    fn hold_all(&mut self, empty_searches: u32) -> Result<BTreeSet<ProcessId>, String> {
        let mut empty = 0;
        let mut held = BTreeSet::new();
        // Only the last search counts, because a process may be held through a tracer that is found after it.
        let mut failure = None;
        while empty < empty_searches {
            empty += 1;
            failure = None;
            let (watchers, others): (Vec<_>, Vec<_>) =
                self.find().into_iter().partition(|(_, role)| *role == ProcessRole::Watcher);
            for (watcher, _) in &watchers {
                processes::signal(watcher.id, Signal::KILL);
            }
            for found in others {
                if held.insert(found.0.id) && self.needs_tracing(&found) {
                    self.has_outsiders = true;
                }
                match self.tracer.hold(found.0.id) {
                    Ok(true) => empty = 0,
                    Err(error) if self.needs_tracing(&found) => {
                        failure =
                            Some(format!("its process {} cannot be traced: {error}", name_of(&found.0)));
                    }
                    _ => {}
                }
            }
            if empty == 0 {
                self.tracer.settle();
            }
        }
        failure.map_or(Ok(held), Err)
    }

    pub fn resume(&mut self) -> Result<(), String> {
        for (runtime, name) in self.spec.containers.iter().cycle().zip(self.paused_containers.drain(..)) {
            client::call(runtime, &["unpause", &name], RUNTIME_WITHIN)?;
        }
        self.children = None;
        self.asked_helpers.clear();
        self.tracer.release();
        let thawed = self.cgroup.iter().try_for_each(|cgroup| cgroup.freeze(false));
        thawed.map_err(|error| format!("its cgroup cannot be thawed: {error}"))
    }
}
