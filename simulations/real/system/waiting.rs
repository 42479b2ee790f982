//! What a user sees of a job that waits: in the commands that wait for it, and in a list on a narrow terminal.

use std::fs::File;
use std::io::{BufRead, Read};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Stdio;

use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{OpenptFlags, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

use super::harness::inside::Background;
use super::harness::pipe::ChildPipe;
use super::harness::*;
use super::mesh::{Mesh, Plan};

/// What a command prints on a terminal of 80 columns.
fn on_terminal(state: &Path, line: &str) -> String {
    let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).expect("a terminal");
    let size = Winsize { ws_row: 24, ws_col: 80, ws_xpixel: 0, ws_ypixel: 0 };
    unlockpt(&master).and_then(|()| tcsetwinsize(&master, size)).expect("set up");
    let (name, flags) =
        (ptsname(&master, []).expect("a name"), OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC);
    let end = rustix::fs::open(&*name, flags, Mode::empty()).expect("its other end");
    let mut run = command();
    run.args(["--color=never", "--state-dir"]).arg(state).args(line.split(' ')).stdout(end);
    let mut child = run.spawn().expect("it starts");
    drop(run);
    let mut bytes = Vec::new();
    let _closed = File::from(master).read_to_end(&mut bytes);
    assert!(child.wait().expect("it ends").success(), "{line}");
    String::from_utf8(bytes).expect("text")
}

#[test]
fn a_job_over_its_quota_says_so_wherever_it_is_awaited_or_listed() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let state = &mesh.peer("alpha").state;
    cli(state, &["tenant", "set", "default", "--gpus", "1"]).ok();
    let first = submit(state, "{run: 'sleep 120', resources: {gpus: 1}}");
    in_state(state, &first, &["running"]);
    let id = submit(state, "{name: second-with-a-long-name, run: 'sleep 120', resources: {gpus: 1}}");
    let start = |words: &[&str]| {
        // A test runner in the background passes on an ignored SIGINT.
        let mut run = command_of("env".as_ref());
        run.args(["--default-signal=INT", starling_exe(), "--state-dir"]).arg(state).args(words).arg(&id);
        let mut child =
            Background(run.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("it starts"));
        let lines = ChildPipe::stderr(&mut child.0).lines().map_while(Result::ok);
        (child, lines)
    };
    let mut waiters = [start(&["wait"]), start(&["logs", "-f"])];
    let quota = "waits for the quota of tenant default: it needs 1 GPU, and the quota has 0 of 1 left";
    for (_, lines) in &mut waiters {
        assert!(lines.any(|line| line.contains(quota)));
    }
    let piped = until("the list names the quota", || {
        let list = cli(state, &["jobs"]).ok().out;
        if list.contains(quota) { Ok(list) } else { Err(list) }
    });

    let brief = on_terminal(state, &format!("why {id}"));
    assert!(brief.starts_with("pending: The job waits for the quota of tenant default"), "{brief}");
    assert!(brief.contains("starling tenant set default") && !brief.contains("FITS"), "{brief}");
    assert!(on_terminal(state, &format!("why {id} --wide")).contains("FITS"));

    let headings = |text: &str| text.lines().next().expect("headings").split_whitespace().count();
    let (fitted, wide) = (on_terminal(state, "jobs"), on_terminal(state, "job list --wide"));
    assert_eq!([headings(&piped), headings(&wide)], [12, 13], "only a terminal gets the stored size");
    assert!(fitted.contains(&id[..8]) && fitted.contains("--wide shows"), "{fitted}");
    assert!(wide.contains(" you ") && piped.contains(" local user "), "{wide}{piped}");
    for line in ["jobs", "cluster list", "tenant list", "usage", "audit list"] {
        let text = on_terminal(state, line);
        let rows = text.lines().filter(|row| row.contains("  "));
        assert!(rows.map(|row| row.chars().count()).all(|width| width <= 80), "{line}:\n{text}");
    }

    cli(state, &["cancel", &first]).ok();
    for (child, lines) in &mut waiters {
        assert!(lines.any(|line| line.ends_with("is running at alpha")));
        kill_process(Pid::from_child(&child.0), Signal::INT).expect("sent");
        assert!(lines.any(|line| line.contains("goes on") && line.contains("starling cancel")));
        assert_eq!(child.0.wait().expect("it ends").signal(), Some(Signal::INT.as_raw()));
    }
    cli(state, &["cancel", &id]).ok();
    let ended = cli(state, &["wait", &id]);
    assert!(ended.code == 1 && ended.out.contains(" cancelled: requested by "), "{ended:?}");
}
