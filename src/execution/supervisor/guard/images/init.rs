//! The first process of a container, which passes a notice (the stop signal) on to the job's program.
//!
//! A runtime signals only that process, and ends the container with it. A shell there would ignore the notice, and an
//! ordinary init would exit with the shell while the program is still saving.

use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, Signal};
use rustix::time::Timespec;
use starling_model::spec::reserved;
use starling_os::{processes, say};

use crate::container::binary;
use crate::container::entry_point::{COMMAND_VARIABLE, REPORTED_SIGNAL};
use crate::container::tether::{InnerEnd, Report};
use crate::environment::{self, Env, neighbours};
use crate::guard::processes::recipients::SignalDelivery;
use crate::guard::{code_of, outcome_of, reaped};
use crate::isolation::view;
use crate::program::signals::Signals;

/// Linux refuses a longer variable.
const COMMAND_BYTES_MAX: usize = 127 << 10;
const NOT_STARTED: u8 = 127;
const KILLED: u8 = 137;
const TERMINATED: u8 = 143;
const FOLLOW_UP_EVERY: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };

/// Puts this process in front of a job's command. The binary must be mounted.
pub fn wrap(argv: &mut Vec<String>, env: &mut Env) {
    let command = serde_json::json!(argv).to_string();
    if !argv.is_empty() && command.len() <= COMMAND_BYTES_MAX {
        environment::set(env, COMMAND_VARIABLE, command);
        *argv = vec![binary::IN_CONTAINER.into(), "guard".into(), "/".into()];
    }
}

pub(crate) fn main(command: &str) -> ExitCode {
    ExitCode::from(run(command).unwrap_or_else(|error| {
        say!("starling: the job's program could not be started: {error}");
        NOT_STARTED
    }))
}

fn run(command: &str) -> io::Result<u8> {
    let argv: Vec<String> = serde_json::from_str(command)?;
    let (program, arguments) = argv.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let own = |name: &str| Some((name.to_owned(), std::env::var(name).ok()?));
    let env = Vec::from_iter([reserved::OPTIONS.name, reserved::NOTIFY_ALL.name].into_iter().filter_map(own));
    let to_all = crate::guard::stops::notice::goes_to_all(&env);
    let mut signals = Signals::with(Some(REPORTED_SIGNAL))?;
    let (mut exits, writer) = UnixStream::pair()?;
    exits.set_nonblocking(true)?;
    signal_hook::low_level::pipe::register(Signal::CHILD.as_raw(), writer)?;
    let tether = InnerEnd::open();
    tether.report(Report::Started);
    neighbours::skip_process_ids();
    let mut job = Command::new(program);
    job.args(arguments).env_remove(COMMAND_VARIABLE).env_remove(neighbours::PLACE_VARIABLE).process_group(0);
    // With a plan of mounts, the helper that makes them adjusts the environment, once it sees what the program will
    // see.
    if std::env::var_os(view::PLAN_VARIABLE).is_none() {
        crate::program::adjust(&mut job, true);
    }
    // The runtime's own init may be the container's first process. Orphans must still be found for a notice.
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    let child = job.spawn();
    let child = Pid::from_child(&child.map_err(|error| io::Error::other(format!("{program}: {error}")))?);
    let mut status = None;
    let mut delivery = None::<SignalDelivery>;
    let mut told_all = false;
    let mut has_unreported_stop = false;
    loop {
        let _ = exits.read(&mut [0; 256]);
        status = status.or(reaped().0.into_iter().find(|(pid, _)| *pid == child).map(|(_, status)| status));
        for signal in signals.take() {
            let signal = if signal == REPORTED_SIGNAL { Signal::TERM } else { signal };
            if signal == Signal::TERM {
                tether.report(Report::Terminated);
                has_unreported_stop = !tether.is_open();
            } else {
                tether.report(Report::Signalled);
            }
            // The container has no other process that could take the group's number.
            let leader = child.as_raw_nonzero().get();
            if to_all {
                processes::signal_group(leader, signal);
                told_all = true;
            } else if signal == Signal::TERM {
                delivery = Some(SignalDelivery::send(leader, signal, true, &[]));
            } else {
                SignalDelivery::send(leader, signal, false, &[]);
            }
        }
        if let Some(delivery) = &mut delivery {
            delivery.follow_up();
        }
        if let Some(status) = status
            && !delivery.as_ref().is_some_and(SignalDelivery::is_awaited)
            && !(told_all && status.signaled() && rustix::process::test_kill_process_group(child).is_ok())
        {
            let code = code_of(&outcome_of(status));
            return Ok(if code == 0 && has_unreported_stop { TERMINATED } else { code });
        }
        let awaited = signals.fds().chain([exits.as_fd()]);
        let mut fds: Vec<PollFd<'_>> =
            awaited.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).chain(tether.closing()).collect();
        // A signal interrupts the wait, which is as good as an event.
        let _ = poll(&mut fds, delivery.is_some().then_some(&FOLLOW_UP_EVERY));
        if fds.last().is_some_and(|tether| tether.revents().contains(PollFlags::ERR)) {
            // The kernel kills the container's other processes.
            return Ok(KILLED);
        }
    }
}
