//! Tests guards whose main loop is blocked while something happens. A named pipe in place of a file simulates a file
//! system that hangs.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::process::Signal;
use starling::backends::local::files::{AttemptDir, Remote, Stop};

use super::*;

/// A job that notes its process before all else, and the file for that.
fn noting_its_pid(machine: &Machine, text: &str) -> (String, PathBuf) {
    let file = machine.path("pid");
    (format!("echo $$ > {}; {text}", file.display()), file)
}

pub async fn process_in(file: &Path) -> processes::ProcessId {
    let read = || fs::read_to_string(file).ok()?.strip_suffix('\n')?.parse().ok().and_then(processes::read);
    wait_until("its number", || read().is_some()).await;
    read().expect("it runs").id
}

pub async fn death_of(process: processes::ProcessId) {
    wait_until("its death", || processes::read(process.pid).is_none_or(|now| now.zombie)).await;
}

/// Comes back when the guard hangs in reading its `stop`; it goes on when this is dropped.
pub async fn hang(dir: &AttemptDir) -> fs::File {
    assert!(Command::new("mkfifo").arg(dir.file("stop")).status().expect("runs").success());
    dir.wake();
    // Fails while nobody reads.
    let open = || {
        rustix::fs::open(dir.file("stop"), OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())
    };
    let mut pipe = None;
    wait_until("the guard's read", || {
        pipe = open().ok();
        pipe.is_some()
    })
    .await;
    fs::remove_file(dir.file("stop")).expect("removed");
    pipe.expect("open").into()
}

pub async fn outcome(dir: &AttemptDir) -> Outcome {
    wait_until("the end", || dir.ended().expect("reads").is_some()).await;
    dir.ended().expect("reads").expect("there").outcome
}

#[tokio::test]
async fn a_guard_that_hangs_kills_in_time_and_calls_it_no_success() {
    let (machine, mut ear) = Machine::adopted().await;
    let (text, pid) = noting_its_pid(&machine, &machine.heartbeat());
    let mut job = script(&text);
    job.on_lost_contact.grace = Some(Span::secs(8));
    let command = start(key(1), job);
    let deadline = command.renewed_at + Span::secs(8);
    machine.go(command).await;
    ear.started(key(1)).await;
    let (dir, program) = (machine.attempt(key(1)), process_in(&pid).await);
    let pipe = hang(&dir).await;
    death_of(program).await;
    let last = machine.last_beat().expect("it ran") * 1e6;
    assert!(last < deadline.0 as f64, "it may be believed dead at {deadline:?} and lived at {last}");
    drop(pipe);
    assert_eq!(outcome(&dir).await, Outcome::Stopped("lost contact".into()));
}

#[tokio::test]
async fn what_succeeded_before_the_guard_heard_of_a_drain_is_not_run_again() {
    let (mut machine, mut ear) = Machine::adopted().await;
    let (text, pid) = noting_its_pid(&machine, "while [ ! -f code ]; do sleep 0.02; done");
    machine.go(start(key(1), script(&text))).await;
    ear.started(key(1)).await;
    let (dir, program) = (machine.attempt(key(1)), process_in(&pid).await);
    let pipe = hang(&dir).await;
    machine.finish(key(1), 0).await;
    death_of(program).await;
    serde_json::to_writer(pipe, &Stop { reason: StopReason::Drain, notice: Span::secs(1) }).expect("written");
    assert_eq!(outcome(&dir).await, Outcome::Exited(0));
}

/// Slurm signals every process of a job that it preempts.
#[tokio::test]
async fn a_program_that_saves_and_exits_with_0_on_its_schedulers_word_has_not_succeeded() {
    let (mut machine, mut ear) = Machine::adopted().await;
    machine.go(start(key(1), machine.waiting_spec())).await;
    ear.started(key(1)).await;
    let model = machine.attempt(key(1));
    let (mut spec, binding) = (model.spec().expect("reads"), model.binding().expect("reads"));
    let (text, pid) = noting_its_pid(&machine, "while :; do sleep 0.02; done");
    spec.ranks[0].argv = vec!["/bin/sh".into(), "-c".into(), format!("trap 'exit 0' TERM; {text}")];
    (spec.grace, spec.cgroup) = (None, false);
    spec.remote = Some(Remote {
        part: String::new(),
        secret: "00".into(),
        line: machine.path("no-line"),
        patience: Span::ZERO,
        kill_wait: Span::secs(30),
        begin: false,
        last_word: None,
    });
    let dir = AttemptDir::new(machine.path("on-a-node"));
    dir.prepare(&spec, binding).expect("made");
    let mut guard = Command::new(STARLING).arg("guard").arg(dir.path()).spawn().expect("starts");
    let program = process_in(&pid).await;
    let pipe = hang(&dir).await;
    processes::signal(dir.guarded().expect("reads").expect("there").guard, Signal::TERM);
    processes::signal(program, Signal::TERM);
    death_of(program).await;
    drop(pipe);
    assert_eq!(outcome(&dir).await, Outcome::Stopped("ended by its scheduler".into()));
    guard.wait().expect("ends");
    machine.finish(key(1), 0).await;
    ear.ended(key(1)).await;
}

#[tokio::test]
async fn an_attempt_that_cannot_be_bound_anew_does_not_live_by_its_old_contact() {
    let (machine, mut ear) = Machine::adopted().await;
    let mut job = machine.waiting_spec();
    job.on_lost_contact.grace = Some(Span::secs(3));
    let command = start(key(1), job);
    let old = command.binding;
    machine.go(command).await;
    ear.started(key(1)).await;
    fs::create_dir(machine.attempt(key(1)).file("binding.tmp")).expect("in the way");
    let rebind = BackendCommand::Rebind { key: key(1), to: (ContactId([8; 20]), 1), and: Some(old) };
    machine.backend.command(rebind).await;
    let renewing = async {
        let mut every = tokio::time::interval(Span::millis(100).to_std());
        loop {
            every.tick().await;
            machine.backend.renewed(old.0, old.1, now()).await;
        }
    };
    tokio::select! {
        () = renewing => {}
        outcome = ear.ended(key(1)) => assert_eq!(outcome, Outcome::Stopped("lost contact".into())),
    }
}
