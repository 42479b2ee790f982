//! Chooses which of a rank's processes get a notice, the signal that tells a job to save its work.
//!
//! The notice is for the program that can save, which is the first process on each branch that handles the signal. Its
//! helpers, such as data loaders, are spared, because it needs them to finish its step. Launchers are passed over, and
//! get the signal when the program has exited: torchrun would forward it to the loaders too, and the ranks of
//! `mp.spawn` die with their parent.

use std::fs;

use rustix::process::Signal;
use starling_base::{Instant, Span};
use starling_os::clock;
use starling_os::processes::{self, Process, ProcessId};
use starling_spool::SignalEffect;

const SHELLS: &str = "sh bash dash ash zsh ksh mksh fish csh tcsh busybox";
/// Programs that handle signals only to forward them, or to kill what they have started.
const LAUNCHERS: &str = "uv uvx pixi poetry pdm hatch conda mamba micromamba timeout make tini dumb-init starter \
    starter-suid torchrun pt_elastic accelerate deepspeed";
/// Programs that handle signals only to remove their own files, and leave a redirected output cut short.
const FILTERS: &str = "gzip pigz bzip2 pbzip2 lbzip2 xz zstd lz4 sort";
/// A deeper tree is signalled in part, and killed at the end of the notice.
const DEPTH_MAX: usize = 32;
/// Lightning's first rank forwards SIGTERM to the others, and they deadlock on a second one. So they get it from the
/// guard (the attempt's supervisor) only if they still run after this long.
const FORWARDED_WITHIN: Span = Span::secs(5);

/// What `/proc` says about a process and its descendants.
#[derive(Debug, Clone)]
struct ProcessNode {
    id: ProcessId,
    name: String,
    executable: String,
    command: String,
    /// A bit for each signal that it has a handler for.
    handled: u64,
    /// A bit for each signal that it ignores or blocks.
    ignored: u64,
    /// `LOCAL_RANK` when it started.
    local_rank: Option<String>,
    /// Whether it descends from torchrun.
    is_elastic: bool,
    /// Whether it has the threads of one of PyTorch's process groups.
    communicates: bool,
    reads_a_pipe: bool,
    children: Vec<ProcessNode>,
}

fn is_among(list: &str, word: &str) -> bool {
    list.split(' ').any(|known| known == word)
}

impl ProcessNode {
    fn read(id: ProcessId, all: &[Process], depth: usize) -> Self {
        let path = |file: &str| format!("/proc/{}/{file}", id.pid);
        let text =
            |file: &str| String::from_utf8_lossy(&fs::read(path(file)).unwrap_or_default()).into_owned();
        let link = |file: &str| Some(fs::read_link(path(file)).ok()?.file_name()?.to_str()?.to_owned());
        let status = text("status");
        let environment = text("environ");
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().trim();
        let mask = |name| u64::from_str_radix(field(name), 16).unwrap_or(0);
        let variable = |name| environment.split('\0').find_map(|entry| entry.strip_prefix(name));
        let threads = fs::read_dir(path("task")).into_iter().flatten().flatten().skip(1);
        let mut threads = threads.filter_map(|thread| fs::read_to_string(thread.path().join("comm")).ok());
        let children = all.iter().filter(|child| child.parent == id.pid && depth < DEPTH_MAX);
        Self {
            id,
            name: field("Name:").into(),
            executable: link("exe").unwrap_or_default(),
            command: text("cmdline"),
            handled: mask("SigCgt:"),
            ignored: mask("SigIgn:") | mask("SigBlk:"),
            local_rank: variable("LOCAL_RANK=").map(str::to_owned),
            is_elastic: variable("TORCHELASTIC_RUN_ID=").is_some(),
            communicates: threads.any(|name| name.contains("gloo") || name.contains("nccl")),
            reads_a_pipe: link("fd/0").is_some_and(|input| input.starts_with("pipe:")),
            children: children.map(|child| Self::read(child.id, all, depth + 1)).collect(),
        }
    }

    fn handles(&self, signal: Signal) -> bool {
        self.handled >> (signal.as_raw() - 1) & 1 == 1
    }

    fn is_shell(&self) -> bool {
        is_among(SHELLS, &self.executable) || is_among(SHELLS, &self.name)
    }

    fn is_launcher(&self) -> bool {
        let is_known =
            is_among(LAUNCHERS, &self.name) || self.command.contains("\0deepspeed.launcher.launch\0");
        self.children.iter().any(|child| is_known || child.is_elastic && !self.is_elastic)
    }

    /// Whether this is a worker of PyTorch's data loader. Older versions do not name their workers, so those are told
    /// by their signal handlers. Python's fault handler would handle SIGILL too.
    fn is_data_loader(&self) -> bool {
        self.name == "pt_data_worker"
            || [Signal::BUS, Signal::SEGV, Signal::FPE].into_iter().all(|signal| self.handles(signal))
                && !self.handles(Signal::ILL)
                && !self.communicates
    }

    /// Whether it is a fork of its parent, or comes from Python's `multiprocessing`.
    fn is_worker_of(&self, parent: &Self) -> bool {
        // Lightning starts its ranks with its own command line.
        self.command == parent.command && self.local_rank == parent.local_rank
            || self.command.contains("from multiprocessing.")
    }

    /// The first workers on each branch below it that handle the signal. A fork server may lie in between.
    fn handling_workers(&self, signal: Signal) -> Vec<&Self> {
        let workers =
            self.children.iter().filter(|child| child.is_worker_of(self) && !child.is_data_loader());
        workers
            .flat_map(|one| if one.handles(signal) { vec![one] } else { one.handling_workers(signal) })
            .collect()
    }

    /// The other ranks of the same training that it has started, as Lightning's first rank does.
    fn ranks(&self, signal: Signal) -> Vec<&Self> {
        let is_rank = |child: &&Self| {
            let is_another = child.local_rank.as_ref().is_some_and(|rank| rank != "0")
                && child.local_rank != self.local_rank;
            !child.is_worker_of(self)
                && child.handles(signal)
                && (child.communicates || is_another && child.executable == self.executable)
        };
        let workers = self.handling_workers(signal).into_iter().filter(|worker| worker.communicates);
        self.children.iter().filter(is_rank).chain(workers).collect()
    }
}

/// A notice on its way through a rank's processes.
#[derive(Debug)]
pub(crate) struct SignalDelivery {
    signal: Signal,
    /// Whether the job is to end. Otherwise this is only an early warning, which must not kill its shells.
    is_final: bool,
    /// The processes that get the signal at once, children before their parents.
    recipients: Vec<ProcessId>,
    /// The processes that handle the signal, and may take the whole notice.
    programs: Vec<ProcessId>,
    /// The processes that get the signal later, each with the programs that must exit first.
    later: Vec<(ProcessId, Vec<ProcessId>)>,
    /// Shells that must neither run their next command nor end yet, because their launcher would end the program.
    paused: Vec<ProcessId>,
    /// Ranks that may get the signal from the rank that has started them, each with that rank.
    followers: Vec<(ProcessId, ProcessId)>,
    sent_at: Instant,
}

pub(crate) fn is_alive(id: &ProcessId) -> bool {
    processes::read(id.pid).is_some_and(|process| process.id == *id && !process.zombie)
}

/// Whether a process in this group has a handler for the signal, or one below such a process.
pub(crate) fn is_handled(leader: i32, signal: Signal) -> bool {
    fn below(node: &ProcessNode, signal: Signal) -> bool {
        node.handles(signal) && !node.is_launcher() || node.children.iter().any(|child| below(child, signal))
    }
    let all = processes::own_descendants();
    all.iter().filter(|p| p.group == leader).any(|p| below(&ProcessNode::read(p.id, &all, 0), signal))
}

/// What a signal to the job will do to this process, which is one of `all`.
pub(crate) fn fate(process: &Process, all: &[Process], signal: Signal) -> SignalEffect {
    let read = |process: &Process| ProcessNode::read(process.id, all, DEPTH_MAX - 1);
    let own = read(process);
    let is_harmless = [Signal::CHILD, Signal::CONT, Signal::URG, Signal::WINCH].contains(&signal);
    if own.handles(signal) && is_among(FILTERS, &own.name) {
        return SignalEffect::Ends;
    } else if is_harmless || own.handles(signal) || own.ignored >> (signal.as_raw() - 1) & 1 == 1 {
        return SignalEffect::Decides;
    }
    let is_program = |node: &ProcessNode| node.handles(signal) && !node.is_launcher() && !node.is_shell();
    let parent = |child: &&Process| all.iter().find(|process| process.id.pid == child.parent);
    let above = std::iter::successors(parent(&process), parent).take(DEPTH_MAX).map(read);
    for node in above.take_while(|node| node.command.split('\0').nth(1) != Some("guard")) {
        if is_program(&node) || own.reads_a_pipe && node.children.iter().any(is_program) {
            return SignalEffect::Decides;
        }
    }
    SignalEffect::Ends
}

impl SignalDelivery {
    /// Sends the notice to the rank whose process group has this leader, which is a child that is not reaped yet.
    ///
    /// The `spared` processes count as programs that handle the signal, but the caller must get it to them.
    pub fn send(leader: i32, signal: Signal, is_final: bool, spared: &[ProcessId]) -> Self {
        let mut all = processes::own_descendants();
        all.retain(|process| !process.zombie);
        let group: Vec<&Process> = all.iter().filter(|p| p.group == leader || p.id.pid == leader).collect();

        let mut this = Self {
            signal,
            is_final,
            recipients: Vec::new(),
            programs: Vec::new(),
            later: Vec::new(),
            paused: Vec::new(),
            followers: Vec::new(),
            sent_at: clock::now(),
        };
        for root in group.iter().filter(|member| group.iter().all(|other| other.id.pid != member.parent)) {
            this.choose(&ProcessNode::read(root.id, &all, 0), false, spared);
        }
        for shell in &this.paused {
            processes::signal(*shell, Signal::STOP);
        }
        let spares_nobody = group.iter().all(|member| this.recipients.contains(&member.id));
        if spares_nobody {
            // This also reaches what a shell has started meanwhile.
            processes::signal_group(leader, signal);
            this.recipients
                .retain(|id| !group.iter().any(|member| member.id == *id && member.group == leader));
        }
        // A shell that outlived its command would start the next one.
        for id in this.recipients.iter().rev() {
            processes::signal(*id, signal);
        }
        this
    }

    /// Decides whether and when this process and those below it get the signal. `is_launched` says that a launcher is
    /// above it.
    fn choose(&mut self, node: &ProcessNode, is_launched: bool, spared: &[ProcessId]) {
        if spared.contains(&node.id) {
            self.programs.push(node.id);
            return;
        }
        let signal = self.signal;
        let before = self.programs.len();
        let is_shell = node.is_shell();
        let is_launcher = node.is_launcher();
        let is_program = node.handles(signal) && !is_launcher;
        let workers = if is_shell || is_launcher { Vec::new() } else { node.handling_workers(signal) };
        let starts_programs = is_launcher || !workers.is_empty();
        let mut below = if is_program && !is_shell {
            node.ranks(signal)
        } else if workers.is_empty() {
            node.children.iter().collect()
        } else {
            workers
        };
        below.sort_by_key(|child| child.reads_a_pipe);
        for child in below {
            if is_program && !is_shell && signal == Signal::TERM && !child.is_worker_of(node) {
                self.programs.push(child.id);
                self.followers.push((child.id, node.id));
                continue;
            }
            // Without the `tee` behind it, a program would die at its next line of output.
            if !(is_shell && child.reads_a_pipe && !child.handles(signal) && self.programs.len() > before) {
                self.choose(child, is_launched || is_launcher, spared);
            }
        }
        let programs = self.programs[before..].to_vec();
        if is_program || programs.is_empty() || self.is_final && !starts_programs && !is_launched {
            self.recipients.push(node.id);
            if is_program {
                self.programs.push(node.id);
            }
        } else if self.is_final {
            if is_shell {
                self.paused.push(node.id);
            }
            self.later.push((node.id, programs));
        }
    }

    /// Whether a process that handles the signal got it.
    pub fn was_handled(&self) -> bool {
        !self.programs.is_empty()
    }

    /// Whether one of these processes is among the programs that handle the signal.
    pub fn is_for_any_of(&self, processes: &[ProcessId]) -> bool {
        self.programs.iter().any(|program| processes.contains(program))
    }

    /// Whether a program that handles the signal still runs.
    pub fn is_awaited(&self) -> bool {
        self.programs.iter().any(is_alive)
    }

    /// Passes the signal to those whose turn has come. Call it regularly.
    pub fn follow_up(&mut self) {
        let is_late = clock::now() >= self.sent_at + FORWARDED_WITHIN;
        for (id, _) in self.followers.extract_if(.., |(_, leader)| is_late || !is_alive(leader)) {
            processes::signal(id, self.signal);
        }
        self.later.retain(|(id, programs)| {
            let waits = programs.iter().any(is_alive);
            if !waits {
                processes::signal(*id, self.signal);
                processes::signal(*id, Signal::CONT);
            }
            waits
        });
    }

    /// Sends SIGTERM to the programs, which may have left the rank's process group or outlived its leader.
    pub fn terminate(&self) {
        for id in &self.programs {
            processes::signal(*id, Signal::TERM);
        }
    }
}
