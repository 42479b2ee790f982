//! Pauses processes for as long as a closure runs.
//!
//! They are stopped under ptrace. Their parents do not see that, SIGCONT does not end it, and the kernel lets them go when
//! the tracing thread ends, however it ends. A process that may not be traced gets SIGSTOP instead.

mod tracer;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use std::{fs, io, thread};

use nix::errno::Errno;
use nix::sys::ptrace;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus};
use starling_base::{Instant, Span, lock};

pub use self::tracer::Tracer;
use crate::clock;
use crate::processes::{self, ProcessId};

/// A thread stops only after a system call such as `fsync` has returned.
const STOP_WITHIN: Span = Span::secs(5);
const POLL: Duration = Duration::from_micros(100);

/// A [`Tracer`] wants the processes.
static IS_HOLDING: AtomicBool = AtomicBool::new(false);

/// How many pauses this process holds.
fn pauses() -> MutexGuard<'static, usize> {
    static PAUSES: Mutex<usize> = Mutex::new(0);
    lock(&PAUSES)
}

/// Pauses what `find` lists, parents first, and runs `work`. `find` is asked again until it lists nothing new.
pub fn while_paused<T: Send>(
    find: &(dyn Fn() -> Vec<ProcessId> + Sync),
    work: impl FnOnce() -> T + Send,
) -> io::Result<T> {
    let trace = || {
        let mut pause = Pause { signalled: Vec::new(), until: clock::now() + STOP_WITHIN };
        (rustix::thread::gettid(), pause.stop_all(find).map(|()| work()))
    };
    *pauses() += 1;
    let done = thread::scope(|scope| {
        let tracer = thread::Builder::new().name("pause".into()).spawn_scoped(scope, trace)?;
        let (tracer, done) = tracer.join().map_err(|_| io::Error::other("the pause has failed"))?;
        // A thread can be joined shortly before the kernel releases its tracees.
        while fs::exists(format!("/proc/self/task/{}", tracer.as_raw_nonzero())).unwrap_or(false) {
            thread::sleep(POLL);
        }
        done
    });
    *pauses() -= 1;
    done
}

/// Reaps a child that has ended, without blocking. During a pause, a plain `wait` would also return the tracees' stops,
/// and discard the signals that they were about to get.
pub fn reap_child() -> rustix::io::Result<Option<(Pid, WaitStatus)>> {
    let pauses = pauses();
    if *pauses == 0 {
        return rustix::process::wait(WaitOptions::NOHANG);
    }
    let own = rustix::process::getpid().as_raw_nonzero().get();
    let mut ended = processes::all().into_iter().filter(|process| process.parent == own && process.zombie);
    Ok(ended
        .find_map(|child| rustix::process::waitpid(Pid::from_raw(child.id.pid), WaitOptions::NOHANG).ok()?))
}

/// Whether every thread of a process is stopped or has ended.
pub fn is_stopped(pid: i32) -> bool {
    threads(pid).into_iter().all(|thread| has_state(pid, thread, b"tTZX"))
}

fn threads(pid: i32) -> Vec<i32> {
    let entries = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// Also true for a thread that is gone.
fn has_state(pid: i32, thread: i32, states: &[u8]) -> bool {
    let stat = fs::read(format!("/proc/{pid}/task/{thread}/stat")).unwrap_or_default();
    let state = stat.iter().rposition(|byte| *byte == b')').and_then(|end| stat.get(end + 2));
    state.is_none_or(|state| states.contains(state))
}

/// The kernel restarts most calls after a stop, but lets some waits fail with `EINTR`. This has those restarted too, unless
/// a signal's handler runs.
#[cfg(target_arch = "x86_64")]
fn hide_interruption(thread: i32) {
    use nix::libc::{self, c_long};
    /// The kernel's own `ERESTARTNOHAND`.
    const RESTART: c_long = 514;
    /// These have had an effect even if they fail.
    const NOT_REPEATABLE: [c_long; 2] = [libc::SYS_close, libc::SYS_connect];
    let tracee = nix::unistd::Pid::from_raw(thread);
    if let Ok(mut registers) = ptrace::getregs(tracee)
        && let (call @ 0.., result) = (registers.orig_rax as c_long, registers.rax as c_long)
        && result == -c_long::from(libc::EINTR)
        && !NOT_REPEATABLE.contains(&call)
    {
        registers.rax = -RESTART as u64;
        // It fails only if the thread has been killed.
        let _ = ptrace::setregs(tracee, registers);
    }
}

/// Elsewhere the call's first argument is lost by now.
#[cfg(not(target_arch = "x86_64"))]
fn hide_interruption(_: i32) {}

struct Pause {
    /// Those that got SIGSTOP.
    signalled: Vec<ProcessId>,
    until: Instant,
}

impl Pause {
    fn stop_all(&mut self, find: &dyn Fn() -> Vec<ProcessId>) -> io::Result<()> {
        let mut known = BTreeSet::new();
        loop {
            let new: Vec<ProcessId> = find().into_iter().filter(|id| known.insert(*id)).collect();
            if new.is_empty() {
                return Ok(());
            }
            // One at a time, because a parent in `vfork` cannot stop before its child has run.
            new.into_iter().try_for_each(|id| self.stop(id))?;
        }
    }

    fn stop(&mut self, id: ProcessId) -> io::Result<()> {
        let mut asked = BTreeSet::new();
        while processes::read(id.pid).is_some_and(|process| process.id == id) {
            if IS_HOLDING.load(Ordering::Relaxed) {
                return Err(io::Error::other("its lease has run out"));
            }
            if clock::now() >= self.until {
                return Err(io::Error::other(format!(
                    "process {} did not stop within {STOP_WITHIN}",
                    id.pid
                )));
            }
            let was_stopped = is_stopped(id.pid);
            let new: Vec<i32> = threads(id.pid).into_iter().filter(|thread| asked.insert(*thread)).collect();
            if was_stopped && new.is_empty() {
                asked.into_iter().for_each(hide_interruption);
                break;
            }
            for thread in new {
                let tracee = nix::unistd::Pid::from_raw(thread);
                match ptrace::seize(tracee, ptrace::Options::empty()).and_then(|()| ptrace::interrupt(tracee))
                {
                    Ok(()) | Err(Errno::ESRCH) => {}
                    // What somebody else has stopped must not get SIGCONT from here.
                    Err(_) if has_state(id.pid, thread, b"TZX") || self.signalled.contains(&id) => {}
                    Err(_) => self.signal(id)?,
                }
            }
            thread::sleep(POLL);
        }
        Ok(())
    }

    fn signal(&mut self, id: ProcessId) -> io::Result<()> {
        if Pid::from_raw(id.pid).map(rustix::process::test_kill_process) == Some(Err(rustix::io::Errno::PERM))
        {
            return Err(io::Error::other(format!("process {} belongs to another user", id.pid)));
        }
        self.signalled.push(id);
        processes::signal(id, Signal::STOP);
        Ok(())
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        // Children come first, so that no shell finds its child stopped.
        self.signalled.iter().rev().for_each(|id| processes::signal(*id, Signal::CONT));
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    #[cfg(target_arch = "x86_64")]
    fn a_wait_does_not_fail_because_of_a_pause() {
        let script = "import ctypes, select; poll = select.epoll(); poll.register(0)\nexit(ctypes.CDLL(None).epoll_wait(poll.fileno(), bytes(16), 1, -1) + 10)";
        let mut child = Command::new("python3").args(["-c", script]).stdin(Stdio::piped()).spawn().unwrap();
        let id = processes::read(child.id() as i32).unwrap().id;
        let waiting = format!("{} ", nix::libc::SYS_epoll_wait);
        while !fs::read_to_string(format!("/proc/{}/syscall", id.pid)).unwrap().starts_with(&waiting) {
            assert_eq!(child.try_wait().unwrap(), None);
        }
        while_paused(&|| vec![id], || ()).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(11));
    }

    #[test]
    fn only_its_holder_ends_a_pause_and_no_signal_is_lost() {
        let script = "trap 'exit 7' USR1; echo; while kill -0 $PPID; do /bin/true; done";
        let mut child = Command::new("sh").args(["-c", script]).stdout(Stdio::piped()).spawn().unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let id = processes::read(child.id() as i32).unwrap().id;
        let tree = || [id].into_iter().chain(processes::descendants(id.pid).iter().map(|p| p.id)).collect();
        for _ in 0..20 {
            let held = while_paused(&tree, || {
                processes::signal(id, Signal::CONT);
                tree().iter().all(|process| is_stopped(process.pid))
            });
            assert!(held.unwrap() && !is_stopped(id.pid));
        }
        let mut untraced = Pause { signalled: Vec::new(), until: clock::now() };
        untraced.signal(id).unwrap();
        while !is_stopped(id.pid) {
            thread::yield_now();
        }
        drop(untraced);
        while_paused(&tree, || processes::signal(id, Signal::USR1)).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(7));
    }
}
