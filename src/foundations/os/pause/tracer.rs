//! Holds processes under ptrace, so that they die if their holder does.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::atomic::Ordering;
use std::{fs, io, thread};

use nix::errno::Errno;
use nix::sys::ptrace;
use nix::unistd::Pid;
use rustix::process::{Signal, WaitOptions};
use starling_base::Span;

use super::{IS_HOLDING, POLL, has_state, hide_interruption, pauses, threads};
use crate::clock;
use crate::processes::{self, ProcessId};

/// How long threads get to finish a `fork`.
const SETTLE_WITHIN: Span = Span::millis(200);

/// It belongs to one thread. Dropping it kills what it still holds.
#[derive(Default)]
pub struct Tracer {
    /// Each thread with its process.
    held: BTreeMap<i32, ProcessId>,
    is_counted: bool,
    _thread: PhantomData<*const ()>,
}

impl Tracer {
    /// Whether the system call is allowed at all.
    pub fn is_available() -> bool {
        let scope = fs::read("/proc/sys/kernel/yama/ptrace_scope").unwrap_or_default();
        let is_forbidden =
            scope.starts_with(b"3") || scope.starts_with(b"2") && !rustix::process::geteuid().is_root();
        !is_forbidden && ptrace::interrupt(Pid::this()) == Err(Errno::ESRCH)
    }

    /// Whether the kernel would allow a hold, which needs the same right as this file. The process notices nothing.
    pub fn may_hold(pid: i32) -> bool {
        let opened = fs::File::open(format!("/proc/{pid}/mem"));
        // The files of a process that is exiting belong to root.
        !opened.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
            || fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default().is_empty()
    }

    /// Whether a process has a tracer other than this thread, such as a debugger.
    pub fn is_traced(pid: i32) -> bool {
        let status = fs::read(format!("/proc/{pid}/status")).unwrap_or_default();
        let status = String::from_utf8_lossy(&status);
        let own = rustix::thread::gettid().as_raw_nonzero().to_string();
        status
            .lines()
            .any(|line| line.strip_prefix("TracerPid:").is_some_and(|id| !["0", &own].contains(&id.trim())))
    }

    /// Keeps a process's present threads from running their program, and returns whether any was new. One that waits in
    /// the kernel, as for a file server, stops when it comes back.
    pub fn hold(&mut self, id: ProcessId) -> io::Result<bool> {
        self.count(true);
        let before = self.held.len();
        let is_same = processes::read(id.pid).is_some_and(|process| process.id == id);
        for thread in threads(id.pid) {
            if !is_same || self.held.contains_key(&thread) {
                continue;
            }
            match ptrace::seize(Pid::from_raw(thread), ptrace::Options::PTRACE_O_EXITKILL) {
                Ok(()) => _ = self.held.insert(thread, id),
                Err(_) if has_state(id.pid, thread, b"ZX") => continue,
                Err(error) => return Err(error.into()),
            }
            match ptrace::interrupt(Pid::from_raw(thread)) {
                Ok(()) | Err(Errno::ESRCH) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(self.held.len() > before)
    }

    /// Waits briefly until no thread is busy in the kernel, where it may be creating another.
    pub fn settle(&self) {
        let until = clock::now() + SETTLE_WITHIN;
        for (thread, id) in &self.held {
            while !has_state(id.pid, *thread, b"tTDZX") && clock::now() < until {
                thread::sleep(POLL);
            }
        }
    }

    /// Passes the threads that have died on to their parents, who cannot see that before.
    pub fn forget_dead(&mut self) {
        let own = Pid::this().as_raw();
        self.held.retain(|thread, id| {
            let is_dead = has_state(id.pid, *thread, b"ZX");
            // The status of a child is for `reap_child`.
            if is_dead && (*thread != id.pid || processes::read(id.pid).is_some_and(|p| p.parent != own)) {
                let _ =
                    rustix::process::waitpid(rustix::process::Pid::from_raw(*thread), WaitOptions::NOHANG);
            }
            !is_dead
        });
    }

    /// Lets the threads go. Only a stopped one can be detached, so repeat this until it returns true.
    pub fn release(&mut self) -> bool {
        self.forget_dead();
        self.held.retain(|thread, _| {
            let Ok(stop) = ptrace::getsiginfo(Pid::from_raw(*thread)) else { return true };
            // It may have stopped on its way to a signal.
            let is_signal = stop.si_code >> 8 != ptrace::Event::PTRACE_EVENT_STOP as i32;
            let signal = nix::sys::signal::Signal::try_from(stop.si_signo).ok().filter(|_| is_signal);
            hide_interruption(*thread);
            ptrace::detach(Pid::from_raw(*thread), signal).is_err()
        });
        self.count(!self.held.is_empty());
        self.held.is_empty()
    }

    fn count(&mut self, is_holding: bool) {
        if std::mem::replace(&mut self.is_counted, is_holding) != is_holding {
            let mut pauses = pauses();
            *pauses = if is_holding { *pauses + 1 } else { *pauses - 1 };
        }
    }

    /// Says whether [`while_paused`](super::while_paused) must give up waiting for processes, which have only one tracer.
    pub fn take_precedence(is_wanted: bool) {
        IS_HOLDING.store(is_wanted, Ordering::Relaxed);
    }
}

impl Drop for Tracer {
    fn drop(&mut self) {
        self.held.values().for_each(|id| processes::signal(*id, Signal::KILL));
        self.count(false);
    }
}
