//! Runs the commands of the README and the tutorials, read from their Markdown, in a real shell.
//!
//! Every `sh` block must succeed. A `text` block lists lines that the preceding `sh` block must print, where `…` matches anything.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};

use super::harness::*;

/// Commands that fetch, build or test the project, which a test cannot do from within.
const NOT_RUN: [&str; 3] = ["git clone ", "cargo install ", "deploy/test "];

/// A reader's shell, with an empty home folder and this build in its `PATH`.
struct Shell {
    bash: Child,
    home: tempfile::TempDir,
    blocks_run: usize,
    /// The state folder of each peer that was started, by name.
    peers: BTreeMap<String, PathBuf>,
    /// The peer that each documented `--listen` address belongs to.
    listeners: BTreeMap<String, String>,
}

impl Shell {
    fn new() -> Self {
        let home = tempfile::tempdir().expect("a folder");
        let binaries = Path::new(starling_exe()).parent().expect("a folder").display();
        let mut bash = command_of(Path::new("bash"));
        bash.env("PATH", format!("{binaries}:{}", std::env::var("PATH").expect("a PATH")));
        bash.env("HOME", home.path()).env_remove("XDG_STATE_HOME").current_dir(home.path());
        let bash = bash.arg("-eu").stdin(Stdio::piped()).process_group(0).spawn().expect("bash starts");
        Self { bash, home, blocks_run: 0, peers: BTreeMap::new(), listeners: BTreeMap::new() }
    }

    fn follow(&mut self, page: &str) {
        let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(page)).expect("a page");
        let (mut output, mut compared) = (String::new(), 0);
        for block in text.split("```").skip(1).step_by(2) {
            match block.split_once('\n').expect("a fenced block") {
                ("sh", commands) => output = self.run(commands),
                ("text", expected) => {
                    for pattern in expected.lines() {
                        let printed = output.lines().any(|line| matches(pattern, line));
                        assert!(printed, "{page} shows {pattern:?}, but the output was:\n{output}");
                        compared += 1;
                    }
                }
                (language, _) => panic!("{page} has a {language:?} block, which this test cannot check"),
            }
        }
        assert!(compared > 0, "{page} shows no output");
    }

    /// Replaces documented ports with free ones, and `cargo run` with this build.
    fn adapt(&self, line: &str) -> String {
        let mut line = line.replace("cargo run --", "starling");
        for address in ["--listen", "--api"].map(|flag| value_of(flag, &line)).into_iter().flatten() {
            line = line.replace(&format!(" {address}"), " 127.0.0.1:0");
        }
        if let Some(join) = value_of("--join", &line) {
            let documented = join.trim_matches('"').rsplit('@').next().expect("an address");
            let peer = get(&self.peers[&self.listeners[documented]], "/v1/peer").expect("the peer answers");
            line = line.replace(documented, peer["listen"].as_str().expect("an address"));
        }
        line + "\n"
    }

    /// Runs one block, and returns what it printed.
    fn run(&mut self, block: &str) -> String {
        self.blocks_run += 1;
        let [log, done] =
            ["log", "done"].map(|kind| self.home.path().join(format!("{}.{kind}", self.blocks_run)));
        let lines = block.lines().filter(|line| !NOT_RUN.iter().any(|start| line.starts_with(start)));
        let commands: String = lines.map(|line| self.adapt(line)).collect();
        // `-e` ignores a failure on the left of `&&`, so the block's last status is checked too.
        let script = format!("{{\n{commands}}} >{log:?} 2>&1 </dev/null\n[ $? = 0 ]\npwd >{done:?}\n");
        self.bash.stdin.as_mut().expect("a pipe").write_all(script.as_bytes()).expect("bash reads");
        let output = || fs::read_to_string(&log).unwrap_or_default();
        let folder = until(block, || {
            let exit = self.bash.try_wait().expect("a status");
            assert!(exit.is_none(), "this block failed:\n{block}\n{}", output());
            let folder = fs::read_to_string(&done).unwrap_or_default();
            folder.strip_suffix('\n').map(PathBuf::from).ok_or_else(output)
        });
        let started: Vec<&str> = block.lines().filter(|line| line.starts_with("starling up ")).collect();
        for line in &started {
            let name = value_of("--name", line).expect("a name");
            let default = self.home.path().join(".local/state/starling");
            self.peers
                .insert(name.clone(), value_of("--state-dir", line).map_or(default, |s| folder.join(s)));
            self.listeners.extend(value_of("--listen", line).map(|address| (address, name)));
        }
        if !started.is_empty() {
            until("the peers are up", || {
                self.peers_know_each_other().map_err(|e| format!("{e}\n{}", output()))
            });
        }
        output()
    }

    /// What the pages ask the reader to wait for after starting a peer.
    fn peers_know_each_other(&self) -> Result<(), String> {
        for state in self.peers.values() {
            for name in self.peers.keys() {
                let cluster = get(state, &format!("/v1/clusters/{name}"))?;
                let has_gpus = cluster["gpus"].as_object().is_some_and(|gpus| !gpus.is_empty());
                if cluster["liveness"] != "alive" || !has_gpus {
                    return Err(cluster.to_string());
                }
            }
        }
        Ok(())
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // The peers are in the shell's process group. It is empty if the page cleaned up and the shell has failed since.
        let _ = kill_process_group(Pid::from_child(&self.bash), Signal::KILL);
        let _ = self.bash.wait();
        self.peers.values().for_each(|state| kill_attempts(state));
    }
}

fn value_of(flag: &str, line: &str) -> Option<String> {
    line.split_whitespace().skip_while(|word| *word != flag).nth(1).map(str::to_owned)
}

fn matches(pattern: &str, line: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('…') else { return pattern.trim() == line.trim() };
    let Some(line) = line.trim_start().strip_prefix(first.trim()) else { return false };
    (0..=line.len()).filter_map(|at| line.get(at..)).any(|tail| matches(rest, tail))
}

#[test]
fn the_readme_works_as_written() {
    Shell::new().follow("README.md");
}

#[test]
fn the_first_tutorial_works_as_written() {
    Shell::new().follow("docs/tutorials/first-job.md");
}

#[test]
fn the_mesh_and_failover_tutorials_work_as_written() {
    let mut shell = Shell::new();
    shell.follow("docs/tutorials/three-cluster-mesh.md");
    shell.follow("docs/tutorials/checkpoint-and-failover.md");
}
