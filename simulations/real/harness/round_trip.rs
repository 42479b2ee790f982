//! Sends the Python project to a cluster and fetches its results, as a user does. The tests of every backend share it.

use std::fs;
use std::path::{Path, PathBuf};

use super::project;
use crate::{Out, cli, command, job, of_attempts, until};

/// Runs `starling ARGS` in a folder.
pub fn cli_at(folder: &Path, state: &Path, args: &[&str]) -> Out {
    command().current_dir(folder).arg("--state").arg(state).args(args).output().expect("it starts").into()
}

/// Trains with these flags of `starling run`, deletes the project, and checks the results and the logs. Returns the
/// job's id and the cluster that ran it.
pub fn train(laptop: &Path, state: &Path, flags: &[&str]) -> (String, String) {
    let folder = laptop.join("project");
    project::write(&folder);
    let line =
        [&["--json", "run", "--output", "out", "--wait"], flags, &["--", "python3", "train.py"]].concat();
    let ran = cli_at(&folder, state, &line).ok().json();
    let id = ran["jobs"][0]["id"].as_str().unwrap_or_else(|| panic!("no id in {ran:#}")).to_owned();
    assert!(!folder.join("out").exists(), "it ran in a copy");
    fs::remove_dir_all(&folder).expect("removed");
    let cluster = project::check_results(&fetch(laptop, state, &id));
    let logs = cli(state, &["logs", &id]).ok().out;
    assert!(logs.starts_with("epoch 100: loss") && logs.trim_end().ends_with(project::LAST_LINE), "{logs}");
    let timed = cli(state, &["logs", &id, "--timestamps", "--since", "1h"]).ok().out;
    let lines = timed.lines().map(|line| line.split_once("Z ").map(|(_, text)| text));
    assert!(lines.eq(logs.lines().map(Some)), "{timed}");
    assert_eq!(of_attempts(&job(state, &id).expect("the job"), "epoch"), [1], "it ran once");
    (id, cluster)
}

/// Writes a file into `folder`, submits it from there, and returns the job's id.
pub fn submit_file(folder: &Path, state: &Path, name: &str, text: &str) -> String {
    fs::create_dir_all(folder).expect("a folder");
    fs::write(folder.join(name), text).expect("written");
    let taken = cli_at(folder, state, &["--json", "submit", name]).ok().json();
    taken["id"].as_str().unwrap_or_else(|| panic!("no id in {taken:#}")).to_owned()
}

/// Waits until a job has ended and its outputs are stored, and returns the job.
pub fn settled(state: &Path, id: &str) -> serde_json::Value {
    cli(state, &["--json", "wait", id, "--timeout", "120s"]).json()["jobs"][0].take()
}

/// Downloads a job's outputs into a new folder, and returns that folder.
pub fn fetch(laptop: &Path, state: &Path, id: &str) -> PathBuf {
    let whole = job(state, id).expect("the job")["files"]["outputs_note"].is_null();
    let got = cli_at(laptop, state, &["get", id, id]);
    assert_eq!(got.code == 0, whole, "{got:?}");
    laptop.join(id)
}

/// Waits until a job's logs are on two clusters, or in its record.
pub fn logs_are_copied(state: &Path, id: &str) {
    until("the logs are on two clusters", || {
        let job = job(state, id)?;
        if job["files"]["logs"][0]["durable"] == true { Ok(()) } else { Err(job["files"].to_string()) }
    });
}

/// Waits until a backend's folder of working folders is empty.
pub fn is_cleaned(work: &Path) {
    until("the working folders are removed", || match fs::read_dir(work).expect("the folder").next() {
        None => Ok(()),
        Some(left) => Err(format!("{left:?}")),
    });
}

/// The content of a file, without its last line break.
pub fn text(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display())).trim_end().to_owned()
}
