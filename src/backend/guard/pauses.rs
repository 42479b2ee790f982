//! Pauses the job when the watcher asks for it.
//!
//! The guard does this itself, because many systems let a process trace only its descendants. It uses a thread, so that
//! leases and logs go on. A pause ends with the watcher, with the guard, with a notice, and at [`PAUSE_MAX`].

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use starling_base::{Instant, Span};
use starling_host::processes::{self, ProcessId};
use starling_host::{clock, pause};
use starling_spool::{PAUSE_MAX, Pauser};

use crate::files::GuardSpec;
use crate::hold::open;

/// The watcher's two requests. The answer to the first is one line, which is empty or says why the job is not paused.
const PAUSE: u8 = b'p';
const RESUME: u8 = b'r';
const POLL: Duration = Duration::from_millis(20);

#[derive(Default)]
struct State {
    since: Option<Instant>,
    total: Span,
    is_forbidden: bool,
}

/// The pauses of one guard's ranks.
#[derive(Clone, Default)]
pub(super) struct Pauses(Arc<Mutex<State>>);

impl Pauses {
    /// For how long the job has been paused so far.
    pub fn total(&self) -> Span {
        let state = open(&self.0);
        state.total + state.since.map_or(Span::ZERO, |since| clock::now().since(since))
    }

    /// A clock that stands still while the job is paused.
    pub fn job_time(&self) -> Instant {
        let state = open(&self.0);
        state.since.unwrap_or_else(clock::now) - state.total
    }

    /// Ends a pause and refuses further ones, because the job needs its time to save.
    pub fn forbid(&self) {
        open(&self.0).is_forbidden = true;
    }

    /// Starts the thread, and returns the watcher's end of its socket.
    pub fn serve(&self, spec: &GuardSpec, guard: ProcessId) -> io::Result<UnixStream> {
        let (this, spec, (mut socket, watchers)) = (self.clone(), spec.clone(), UnixStream::pair()?);
        let serve = move || -> io::Result<()> {
            let mut request = [0];
            loop {
                socket.set_read_timeout(None)?;
                socket.read_exact(&mut request)?;
                if request == [PAUSE]
                    && let Err(why) = this.pause(&spec, guard, &socket)
                {
                    writeln!(socket, "{why}")?;
                }
            }
        };
        std::thread::Builder::new().name("pauses".into()).spawn(serve)?;
        Ok(watchers)
    }

    fn pause(&self, spec: &GuardSpec, guard: ProcessId, mut socket: &UnixStream) -> io::Result<()> {
        if open(&self.0).is_forbidden || spec.replica {
            return Err(io::Error::other(if spec.replica {
                "it serves requests"
            } else {
                "it is about to end"
            }));
        }
        let containers =
            spec.ranks.iter().filter_map(|rank| spec.containers.as_ref().zip(rank.container.as_ref()));
        let containers: Vec<i32> =
            containers.filter_map(|(runtime, name)| crate::container::pid(runtime, name)).collect();
        let since = *open(&self.0).since.insert(clock::now());
        let held = pause::while_paused(&|| processes_of(spec, guard, &containers), || {
            socket.set_read_timeout(Some(POLL))?;
            socket.write_all(b"\n")?;
            let is_silent = |error: io::Error| {
                matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
            };
            while socket.read(&mut [0]).is_err_and(is_silent)
                && !open(&self.0).is_forbidden
                && clock::now() < since + PAUSE_MAX
            {}
            Ok(())
        });
        let mut state = open(&self.0);
        (state.since, state.total) = (None, state.total + clock::now().since(since));
        held?
    }
}

/// The job's processes on this machine, parents first.
fn processes_of(spec: &GuardSpec, guard: ProcessId, containers: &[i32]) -> Vec<ProcessId> {
    // A daemon's containers do not descend from the guard, and neither do the steps that a script starts with `srun`.
    let mut all: Vec<_> =
        [guard.pid].iter().chain(containers).flat_map(|root| processes::descendants(*root)).collect();
    if spec.inherit && spec.guards() == 1 {
        let later = processes::all().into_iter().filter(|process| process.id.start > guard.start);
        all.extend(
            later.filter(|process| processes::has_cookie(process.id.pid, &spec.cookie).unwrap_or(false)),
        );
    }
    let is_helper = |id: &ProcessId| {
        let line = std::fs::read(format!("/proc/{}/cmdline", id.pid)).unwrap_or_default();
        line.split(|byte| *byte == 0).nth(1) == Some(b"guard")
    };
    all.into_iter().map(|process| process.id).filter(|id| !is_helper(id)).collect()
}

/// The watcher's end.
pub(super) struct Requests(pub UnixStream);

impl Pauser for Requests {
    fn pause(&mut self) -> io::Result<()> {
        self.0.write_all(&[PAUSE])?;
        let mut answer = String::new();
        BufReader::new(&self.0).read_line(&mut answer)?;
        if answer == "\n" { Ok(()) } else { Err(io::Error::other(answer.trim_end().to_owned())) }
    }

    fn resume(&mut self) {
        // Without a guard there is no pause.
        let _ = self.0.write_all(&[RESUME]);
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_pause_stops_the_jobs_clock_and_ends_with_a_notice_or_with_the_watcher() {
        let mut spec: GuardSpec = serde_json::from_str(include_str!("fixtures/spec-5.json")).unwrap();
        (spec.replica, spec.containers) = (false, None);
        let mut guard = Command::new("sh");
        let guard = guard
            .args(["-c", "sh -c 'echo $$; read line'; true"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut guard = guard.spawn().unwrap();
        let job: i32 =
            BufReader::new(guard.stdout.take().unwrap()).lines().next().unwrap().unwrap().parse().unwrap();
        for has_notice in [true, false] {
            let pauses = Pauses::default();
            let mut watcher =
                Requests(pauses.serve(&spec, processes::read(guard.id() as i32).unwrap().id).unwrap());
            watcher.pause().unwrap();
            let time = pauses.job_time();
            assert!(pause::is_stopped(job) && pauses.job_time() == time);
            if has_notice {
                pauses.forbid();
            } else {
                watcher.0.shutdown(std::net::Shutdown::Both).unwrap();
            }
            while open(&pauses.0).since.is_some() {
                std::thread::yield_now();
            }
            assert!(!pause::is_stopped(job) && pauses.total() < PAUSE_MAX && watcher.pause().is_err());
        }
        assert!(guard.wait().unwrap().success());
    }
}
