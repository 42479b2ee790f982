//! Runs the one thread that stops and resumes other processes with ptrace, for all pauses that this process makes.
//!
//! Only the thread that has attached to another may let it go. Pauses can overlap, and finishing a write that a pause
//! has cut short can outlast that pause, so they share this thread.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SendError, SyncSender, TryRecvError, sync_channel};
use std::{io, thread};

use nix::sys::ptrace::{self, Options};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{WaitId, WaitIdOptions, WaitOptions, WaitStatus, waitid};
use starling_base::{Span, lock};

use super::cut_write::CutWrite;
use super::system_call::{call_of, repeat_if_harmless};
use super::threads::{has_state, tracer_of};
use crate::processes::{self, ProcessId, threads};

/// The thread's name, by which it is told from a debugger.
pub(super) const NAME: &str = "starling-pause";
/// How often it looks at threads that it could not let go yet.
pub(super) const TICK: Span = Span::millis(50);
const HELD_TICK: Span = Span::millis(500);

/// Whether a thread may have stopped on its way to a signal, which a plain `wait` would discard.
static IS_HOLDING: Mutex<bool> = Mutex::new(false);
static IS_ANY_LEFT: AtomicBool = AtomicBool::new(false);

type Request = Box<dyn FnOnce(&mut Tracees) + Send>;

/// Reaps a child that has ended, without blocking. A plain `wait` also returns the tracees' stops.
pub fn reap_child() -> rustix::io::Result<Option<(rustix::process::Pid, WaitStatus)>> {
    let is_holding = lock(&IS_HOLDING);
    if *is_holding {
        let mut ended = processes::children(Pid::this().as_raw()).into_iter().filter(|child| child.zombie);
        return Ok(ended.find_map(|child| reap(child.id.pid)));
    }
    loop {
        match rustix::process::wait(WaitOptions::NOHANG)? {
            Some((_, status)) if status.stopped() => {}
            ended => return Ok(ended),
        }
    }
}

fn reap(pid: i32) -> Option<(rustix::process::Pid, WaitStatus)> {
    rustix::process::waitpid(rustix::process::Pid::from_raw(pid), WaitOptions::NOHANG).ok()?
}

pub(super) fn is_any_left() -> bool {
    IS_ANY_LEFT.load(Ordering::Relaxed)
}

/// Keeps threads stopped until it is dropped.
pub(super) struct Hold(u64);

impl Hold {
    pub fn begin() -> io::Result<Self> {
        ask(|tracees| {
            let number = tracees.holds.last().map_or(0, |last| last + 1);
            tracees.holds.insert(number);
            *lock(&IS_HOLDING) = true;
            number
        })
        .map(Self)
    }

    /// Keeps a process's present threads from running their program, and returns whether any was new. One that waits in
    /// the kernel, as for a file server, stops when it comes back.
    pub fn add(&self, id: ProcessId, options: Options) -> io::Result<bool> {
        let hold = self.0;
        ask(move |tracees| tracees.add(hold, id, options))?
    }

    /// The threads that are being held.
    pub fn threads(&self) -> Vec<i32> {
        ask(|tracees| tracees.all.keys().copied().collect()).unwrap_or_default()
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let hold = self.0;
        // Without the thread, nothing is traced.
        let _ = ask(move |tracees| {
            tracees.holds.remove(&hold);
            for tracee in tracees.all.values_mut() {
                tracee.holds.remove(&hold);
            }
            tracees.tick();
        });
    }
}

/// Runs `work` in the thread, and starts that if need be.
fn ask<T: Send + 'static>(work: impl FnOnce(&mut Tracees) -> T + Send + 'static) -> io::Result<T> {
    static THREAD: Mutex<Option<SyncSender<Request>>> = Mutex::new(None);
    let (answer, answered) = sync_channel(1);
    let request: Request = Box::new(move |tracees| _ = answer.send(work(tracees)));
    let mut thread = lock(&THREAD);
    let sent = match &*thread {
        Some(thread) => thread.send(request),
        None => Err(SendError(request)),
    };
    if let Err(SendError(request)) = sent {
        // The channel has no buffer, so a thread that ends takes no request with it.
        let (sender, requests) = sync_channel(0);
        thread::Builder::new().name(NAME.into()).spawn(move || Tracees::default().serve(&requests))?;
        let _ = thread.insert(sender).send(request);
    }
    answered.recv().map_err(|_| io::Error::other("the pause has failed"))
}

struct Tracee {
    process: ProcessId,
    holds: BTreeSet<u64>,
    cut_write: Option<CutWrite>,
    /// Whether the tracee stopped on its way to a real-time signal, which only the tracing thread's exit can pass on.
    needs_exit: bool,
}

#[derive(Default)]
struct Tracees {
    all: BTreeMap<i32, Tracee>,
    holds: BTreeSet<u64>,
}

impl Tracees {
    fn serve(mut self, requests: &Receiver<Request>) {
        loop {
            if self.all.is_empty() {
                let Ok(request) = requests.recv() else { return };
                request(&mut self);
            } else if self.all.values().all(|tracee| !tracee.holds.is_empty()) {
                match requests.recv_timeout(HELD_TICK.to_std()) {
                    Ok(request) => request(&mut self),
                    Err(RecvTimeoutError::Timeout) => self.tick(),
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            } else if self.holds.is_empty() && self.all.values().all(|tracee| tracee.needs_exit) {
                self.all.clear();
                return self.tick();
            } else {
                self.wait_for_readers();
                match requests.try_recv() {
                    Ok(request) => request(&mut self),
                    Err(TryRecvError::Empty) => self.tick(),
                    Err(TryRecvError::Disconnected) => return,
                }
            }
        }
    }

    fn wait_for_readers(&self) {
        let free = self.all.values().filter(|tracee| tracee.holds.is_empty());
        let writes = free.filter_map(|tracee| tracee.cut_write.as_ref());
        let mut targets: Vec<PollFd<'_>> =
            writes.map(|write| PollFd::from_borrowed_fd(write.target(), PollFlags::OUT)).collect();
        // A signal interrupts the wait, which only brings the next check forward.
        let _ = poll(&mut targets, Timespec::try_from(TICK.to_std()).ok().as_ref());
    }

    /// Adds the threads of a process to a hold, and returns whether any was new. It tries every thread, even after one
    /// has failed.
    fn add(&mut self, hold: u64, id: ProcessId, options: Options) -> io::Result<bool> {
        if processes::read(id.pid).is_none_or(|process| process.id != id) {
            return Ok(false);
        }
        let mut is_any_new = false;
        let mut failure = None;
        for thread in threads(id.pid) {
            let tracee = Pid::from_raw(thread);
            // Only a thread's tracer can interrupt it, so a success shows that this thread is still traced here.
            if let Some(known) = self.all.get_mut(&thread)
                && ptrace::interrupt(tracee).is_ok()
            {
                known.holds.insert(hold);
                if !options.is_empty() {
                    // This fails until the thread has stopped, and the caller then adds the process again.
                    let _ = ptrace::setoptions(tracee, options);
                }
                continue;
            }
            match ptrace::seize(tracee, options) {
                Ok(()) => {
                    // This fails only if the thread has been killed.
                    let _ = ptrace::interrupt(tracee);
                    let holds = BTreeSet::from([hold]);
                    self.all
                        .insert(thread, Tracee { process: id, holds, cut_write: None, needs_exit: false });
                    IS_ANY_LEFT.store(true, Ordering::Relaxed);
                    is_any_new = true;
                }
                Err(_) if has_state(thread, b"ZX") || self.is_held_through_its_tracer(hold, thread) => {}
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(is_any_new), |error| Err(error.into()))
    }

    /// Whether the thread's tracer is itself held, as when a snapshot's helper in a container has stopped the thread.
    fn is_held_through_its_tracer(&self, hold: u64, thread: i32) -> bool {
        let Some(tracer) = tracer_of(thread) else { return false };
        self.all.get(&tracer).is_some_and(|tracee| tracee.holds.contains(&hold))
            && has_state(tracer, b"t")
            && has_state(thread, b"t")
            && tracer_of(thread) == Some(tracer)
    }

    fn tick(&mut self) {
        self.forget_dead();
        self.release();
        *lock(&IS_HOLDING) = !self.holds.is_empty() || self.all.values().any(|tracee| tracee.needs_exit);
        IS_ANY_LEFT.store(!self.all.is_empty(), Ordering::Relaxed);
    }

    /// Passes the threads that have died on to their parents, who cannot see that before.
    fn forget_dead(&mut self) {
        let own = Pid::this().as_raw();
        self.all.retain(|thread, tracee| {
            if !has_state(*thread, b"ZX") {
                return true;
            }
            let pid = tracee.process.pid;
            // The status of a child is for `reap_child`.
            if *thread == pid && processes::read(pid).is_none_or(|process| process.parent == own) {
                return false;
            }
            // A process's first thread can be reaped only after the others.
            reap(*thread).is_none() && ptrace::interrupt(Pid::from_raw(*thread)).is_ok()
        });
    }

    /// Lets go of the threads that nothing holds, once they have stopped and have no write to finish.
    fn release(&mut self) {
        // Writers come last, because a look at their files or memory may need another of the job's processes.
        let mut writers = Vec::new();
        let free = self.all.iter().filter(|(_, tracee)| tracee.holds.is_empty());
        for thread in free.map(|(thread, _)| *thread).collect::<Vec<_>>() {
            match call_of(thread) {
                Some(call) if CutWrite::is_possible(&call) => writers.push((thread, call)),
                Some(call) => {
                    repeat_if_harmless(thread, &call);
                    self.detach(thread);
                }
                None if has_state(thread, b"t") && call_of(thread).is_none() => self.detach(thread),
                // After an `execve`, its number may be that of a thread that is not traced.
                None if ptrace::interrupt(Pid::from_raw(thread)).is_err() => _ = self.all.remove(&thread),
                None => {}
            }
        }
        let must_exit = self.all.values().any(|tracee| tracee.needs_exit);
        for (thread, call) in writers {
            let Some(tracee) = self.all.get_mut(&thread) else { continue };
            if tracee.cut_write.is_none() {
                forget_stop(thread);
                tracee.cut_write = CutWrite::of(tracee.process.pid, thread, &call);
            }
            if must_exit || tracee.cut_write.as_mut().is_none_or(|write| write.advance(taken_signal(thread)))
            {
                self.detach(thread);
            }
        }
    }

    fn detach(&mut self, thread: i32) {
        let tracee = Pid::from_raw(thread);
        match taken_signal(thread).map(Signal::try_from).transpose() {
            Ok(signal) => {
                // A thread that has been killed meanwhile is still to be reaped.
                if ptrace::detach(tracee, signal).is_ok() || ptrace::interrupt(tracee).is_err() {
                    self.all.remove(&thread);
                }
            }
            Err(_) => {
                let _ = ptrace::setoptions(tracee, Options::empty());
                if let Some(tracee) = self.all.get_mut(&thread) {
                    tracee.cut_write = None;
                    tracee.needs_exit = true;
                }
            }
        }
    }
}

/// Takes the report of a thread's stop, which a `wait` for this process's child would take for its end.
fn forget_stop(thread: i32) {
    if let Some(thread) = rustix::process::Pid::from_raw(thread) {
        let _ = waitid(WaitId::Pid(thread), WaitIdOptions::STOPPED | WaitIdOptions::NOHANG);
    }
}

/// The signal that a stopped thread was about to get.
fn taken_signal(thread: i32) -> Option<i32> {
    let stop = ptrace::getsiginfo(Pid::from_raw(thread)).ok()?;
    let is_plain_stop = stop.si_code >> 8 == ptrace::Event::PTRACE_EVENT_STOP as i32;
    (!is_plain_stop).then_some(stop.si_signo)
}
