//! `starling shell`, `exec` and the commands that ask first, on a pseudo-terminal.

use std::fs::File;
use std::io::{Read, Write};

use rustix::fs::{Mode, OFlags, fcntl_setfl};
use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{OpenptFlags, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};

use super::Scene;
use crate::harness::inside::Background;
use crate::harness::{ended, starling_exe, submit, until};
use crate::laptop::fails;

struct Terminal {
    child: Background,
    master: File,
    unseen: String,
}

impl Terminal {
    fn start(scene: &Scene, line: &str) -> Self {
        let master =
            openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).expect("a terminal");
        unlockpt(&master).and_then(|()| fcntl_setfl(&master, OFlags::NONBLOCK)).expect("set up");
        let (name, flags) =
            (ptsname(&master, []).expect("a name"), OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC);
        let end = || rustix::fs::open(&*name, flags, Mode::empty()).expect("its other end");
        let mut command = scene.laptop.program(starling_exe().as_ref());
        command.args(line.split(' ')).current_dir(scene.laptop.0.join("project"));
        let child = command.stdin(end()).stdout(end()).stderr(end()).spawn().expect("it starts");
        Self { child: Background(child), master: master.into(), unseen: String::new() }
    }

    fn is_raw(&self) -> bool {
        !tcgetattr(&self.master)
            .expect("its modes")
            .local_modes
            .intersects(LocalModes::ICANON | LocalModes::ECHO)
    }

    fn read(&mut self) -> String {
        let mut bytes = Vec::new();
        let _would_block = self.master.read_to_end(&mut bytes);
        self.unseen += &String::from_utf8_lossy(&bytes);
        self.unseen.clone()
    }

    fn types(&mut self, keys: &str) {
        until("a session has the terminal", || if self.is_raw() { Ok(()) } else { Err(self.read()) });
        self.master.write_all(keys.as_bytes()).expect("typed");
    }

    fn shows(&mut self, text: &str) {
        self.unseen = until(text, || Ok(self.read().split_once(text).ok_or(&self.unseen)?.1.to_owned()));
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child.0), signal).expect("a signal");
    }

    fn ends_restored(mut self) -> i32 {
        let status =
            until("it ends", || self.child.0.try_wait().expect("its state").ok_or_else(|| self.read()));
        assert!(!self.is_raw());
        status.code().expect("an exit code")
    }
}

#[test]
fn a_shell_has_the_folder_outlasts_a_restart_and_ends_its_job() {
    let mut scene = Scene::new();
    let mut shell = Terminal::start(&scene, "shell --gpus 1 --cluster beta");
    shell.types("echo $(ls) on $CUDA_VISIBLE_DEVICES | tee note\r");
    shell.shows("server.py on 0");
    // Before each prompt, Bash reads the size and writes it back, which can undo a resize. So a command runs meanwhile.
    shell.types("echo $((6*7))-waiting; until stty size | grep --color=never 111; do sleep 0.1; done\r");
    shell.shows("42-waiting");
    let size = Winsize { ws_row: 31, ws_col: 111, ws_xpixel: 0, ws_ypixel: 0 };
    tcsetwinsize(&shell.master, size).expect("a size");
    shell.signal(Signal::WINCH);
    shell.shows("31 111");

    let [mut stopped, mut cut] = [(); 2].map(|()| Terminal::start(&scene, "exec shell"));
    for session in [&mut stopped, &mut cut] {
        session.types("cat note\r");
        session.shows("server.py on 0");
    }
    stopped.signal(Signal::TERM);
    assert_eq!(stopped.ends_restored(), 143);
    scene.mesh.peer_mut("beta").kill();
    assert_eq!(cut.ends_restored(), 255);
    shell.shows("waiting for a new prompt");
    scene.mesh.peer_mut("beta").restart();
    shell.types("test -e note && exit 9\r");
    assert_eq!(shell.ends_restored(), 9);
    assert_eq!(ended(scene.mesh.state("alpha"), "shell")["state"], "cancelled");
    scene.run("get shell out").ok();
    assert_eq!(scene.script("", "ls -A out"), "note\n");
    fails(&scene.run("shell --array 3"), 255, "takes no --array");
}

#[test]
fn the_job_of_a_killed_shell_ends_by_itself() {
    let scene = Scene::new();
    // Once the file `hurryN` exists, `sleep N` returns at once.
    let sleep = r#"printf '#!/bin/sh\n[ -e hurry$1 ] || exec /bin/sleep 0.5\necho $1 >>naps\n' >project/sleep; chmod +x project/sleep"#;
    scene.script("", sleep);
    let line = "shell --workdir project --cluster beta -e PATH=.:/usr/bin:/bin";
    let mut shell = scene.start(line, "echo IN-$((6*7)) >&2; exec /bin/sleep 600", "");
    shell.line_with("IN-42");
    // A nap that began before the hurry would count as minutes, so the session's loop hurries first.
    scene.eventually("shell", "touch hurry10; grep -qx 10 naps");
    scene.exec("shell", "touch hurry2").ok();
    scene.eventually("shell", "[ $(grep -cx 2 naps) -gt 400 ]");
    drop(shell);
    assert_eq!(ended(scene.mesh.state("alpha"), "shell")["state"], "failed");
    fails(&scene.run("logs shell"), 0, "has not been connected");
}

#[test]
fn the_edits_in_a_shell_follow_it_to_another_cluster() {
    let scene = Scene::new();
    let mut shell = Terminal::start(&scene, "shell");
    shell.types("echo first >server.py; echo $((6*7))-edited\r");
    shell.shows("42-edited");
    let is_at_alpha = scene.exec("shell", "echo $STARLING_CLUSTER").ok().out.trim() == "alpha";
    scene.run(if is_at_alpha { "move shell beta" } else { "move shell alpha" }).ok();
    shell.shows("waiting for a new prompt");
    shell.types("echo attempt $STARLING_EPOCH >>server.py; exit\r");
    assert_eq!(shell.ends_restored(), 0);
    scene.run("get shell out").ok();
    assert_eq!(scene.script("", "cat out/server.py"), "first\nattempt 2\n");
}

#[test]
fn a_person_is_asked_before_others_are_harmed() {
    let scene = Scene::of([super::plan("alpha")]);
    let state = scene.mesh.state("alpha");
    scene.start("secret set KEY", "", "hush-hush").end().ok();
    let service = "{name: chat, run: sleep 600, secrets: [KEY], service: {ready: /}}";
    scene.start("service apply -f -", "", service).end().ok();
    let (mine, theirs) =
        (scene.submit("--hold", "true"), submit(state, "{run: x, hold: true, tenant: vision}"));
    until("the service has a replica", || {
        let list = scene.run("--json cancel --tenant vision --dry-run").ok().json();
        if list["would_cancel"][2].is_object() { Ok(()) } else { Err(list.to_string()) }
    });
    let answer = |line: &str, question: &str, answer: &str| {
        let mut terminal = Terminal::start(&scene, line);
        terminal.shows(question);
        terminal.shows("[y/N]");
        writeln!(terminal.master, "{answer}").expect("typed");
        terminal.ends_restored()
    };
    assert_eq!(answer("cancel --tenant vision", "1 replica of service chat", ""), 5);
    let own = scene.run("--json cancel --user ada --dry-run").ok().json();
    assert!(own["would_cancel"][0]["id"] == *mine && own["would_cancel"][1].is_null(), "{own}");
    assert_eq!(Terminal::start(&scene, "cancel --mine").ends_restored(), 0);
    assert_eq!(ended(state, &mine)["state"], "cancelled");
    assert_eq!(answer("cancel --tenant vision", "1 job of ", "y"), 0);
    assert_eq!(ended(state, &theirs)["state"], "cancelled");
    let another = submit(state, "{run: x, hold: true, tenant: vision, name: other}");
    assert_eq!(Terminal::start(&scene, "cancel --name other --yes").ends_restored(), 0);
    assert_eq!(ended(state, &another)["state"], "cancelled");

    assert_eq!(answer("secret rm KEY", "service chat uses", "n"), 5);
    assert_eq!(scene.run("--json secret show KEY").ok().json()["set_by"], "ada");
    assert_eq!(answer("secret rm KEY", "service chat uses", "yes"), 0);
    fails(&scene.run("secret show KEY"), 3, "no secret KEY");
    assert_eq!(scene.run("--json context show").ok().json()["user"], "ada");
}

#[test]
fn a_name_reaches_a_colleagues_job_only_with_its_owner_and_a_question() {
    let scene = Scene::of([super::plan("alpha")]);
    let alpha = scene.mesh.peer("alpha");
    let bob = super::add_user(alpha, "bob", "member", &["vision"]);
    let of_bob = |line: &str| {
        let taken = bob.run(alpha, &format!("--json {line}").split(' ').collect::<Vec<_>>()).ok().json();
        taken["id"].as_str().expect("an id").to_owned()
    };
    let asked = |line: &str| {
        let mut terminal = Terminal::start(&scene, line);
        terminal.shows("of bob");
        terminal.shows("[y/N]");
        terminal
    };
    let answer = |mut terminal: Terminal, word: &str| {
        writeln!(terminal.master, "{word}").expect("typed");
        terminal.ends_restored()
    };
    let train = "run --hold --name train --output model -- true";
    let first = of_bob(train);
    for line in [
        "job show train",
        "job keep train",
        "run --data job:train -- true",
        "run --dry-run --after train -- true",
    ] {
        let out = scene.run(line).ok();
        assert!(out.err.contains("of bob") && !out.out.contains("of bob"), "{line}: {out:?}");
    }
    for line in ["job rm train", "cancel --name train", "slurm scancel train", "slurm scancel -n train"] {
        assert_eq!(answer(asked(line), "n"), 5, "{line}");
    }
    // The answer holds for the job in the question, although the name has passed to another.
    let (question, second) = (asked("cancel train"), of_bob(train));
    assert_eq!(answer(question, "y"), 0);
    assert_eq!(ended(&alpha.state, &first)["state"], "cancelled");
    assert_eq!(scene.run(&format!("--json job show {second}")).ok().json()["done"], false);
    assert_eq!(Terminal::start(&scene, &format!("cancel {}", &second[..8])).ends_restored(), 0);

    // Ada's own job leads to the one with which Bob continues it.
    let script = "test -e kept/x && exec sleep 600; mkdir -p kept; echo 1 >kept/x";
    let own = scene.submit("--name train --workdir project --checkpoint ./kept", script);
    assert_eq!(Terminal::start(&scene, "job keep train").ends_restored(), 0);
    scene.run("wait train").ok();
    let resumed = of_bob(&format!("resume {own}"));
    fails(&scene.run("run --after train -- true"), 0, "of bob");
    assert_eq!(answer(asked("cancel train"), "y"), 0);
    assert_eq!(ended(&alpha.state, &resumed)["state"], "cancelled");
}
