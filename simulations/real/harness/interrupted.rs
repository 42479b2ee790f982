//! Takes a script through a crash, a move in the middle of a save and a killed cluster, and compares its results with
//! those of a run that was stopped at the same steps and resumed by hand in one folder.
//!
//! `faults/sitecustomize.py` holds the script at each of these moments. The Kubernetes tests share this file.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};

use super::resuming::stored;
use super::round_trip::cli_at;
use super::script::{Results, Script};
use crate::{cli, ended, exited, get, job, job_state, of_attempts, until};

/// The failure bound of one start of a script. On a busy machine, importing a framework alone takes minutes.
const START_MAX: Duration = Duration::from_secs(600);
/// Each look at a job is a quorum read, and a download costs more still.
const POLL_EVERY: Duration = Duration::from_millis(300);

/// Where a run takes place.
pub struct Route<'a> {
    /// The job crashes on the first, resumes on the second, moves to the third, and ends on the first.
    pub clusters: [&'a str; 3],
    /// The state folder of the first.
    pub state: &'a Path,
    /// The user's own folder.
    pub laptop: &'a Path,
    /// The fault injector's folder, which jobs see on every cluster.
    pub channel: &'a Path,
}

pub fn ends_as_it_does_by_hand(script: &Script, route: &Route, kill_third_cluster: impl FnOnce()) {
    let expected = by_hand(script, &route.laptop.join("by-hand"));
    script.check_reference(&expected);
    let [_crashed, resumed] = on_the_mesh(script, route, kill_third_cluster);
    cli_at(route.laptop, route.state, &["get", &resumed.id, "out"]).ok();
    let found = script.results(&route.laptop.join("out"));
    assert_eq!(found.curve, expected.curve, "the curve");
    assert_eq!(found.best_models, expected.best_models, "the best model");
    assert_eq!(found.files, expected.files, "the files");
    println!(
        "the same best model, {} points of the curve and {} files",
        found.curve.len(),
        found.files.len()
    );
}

fn wait_for(what: &str, mut happened: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !happened() {
        assert!(begun.elapsed() < START_MAX, "{what}: not within {START_MAX:?}");
        std::thread::sleep(POLL_EVERY);
    }
}

/// Dropping it kills the process and all that it has started.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // They may have ended by themselves.
        let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
        let _ = self.0.wait();
    }
}

fn by_hand(script: &Script, folder: &Path) -> Results {
    let (project, channel, log) = (folder.join("project"), folder.join("channel"), folder.join("log"));
    script.install(&project, &channel);
    fs::write(channel.join("go-on"), "").expect("written");
    let run = |mut stop: Option<&str>| {
        let (line, output) = (script.command_line(), File::create(&log).expect("a log"));
        let mut command = Command::new(line[0]);
        command.args(&line[1..]).current_dir(&project).env("PYTHONPATH", &channel).process_group(0);
        command.stdin(Stdio::null()).stdout(output.try_clone().expect("a log")).stderr(output);
        let mut group = ProcessGroup(command.spawn().expect("Python starts"));
        wait_for("the run by hand ends", || {
            if stop.take_if(|moment| channel.join(moment).exists()).is_some() {
                // Not SIGTERM, on which Lightning's processes can deadlock.
                group.0.kill().expect("a signal");
            }
            group.0.try_wait().expect("its state").is_some()
        });
        let said = fs::read_to_string(&log).unwrap_or_default();
        assert!(stop.is_none() && channel.join("crashed").exists(), "it ended before its fault:\n{said}");
        (group.0.wait().expect("it has ended"), said)
    };
    for stop in [None, Some("saved"), Some("computing")] {
        run(stop);
    }
    let (status, said) = run(None);
    assert!(status.success(), "{said}");
    script.results(&project)
}

/// A job, which shows its record and its logs if the test fails.
pub struct WatchedJob<'a> {
    route: &'a Route<'a>,
    pub id: String,
}

impl<'a> WatchedJob<'a> {
    pub fn submit(route: &'a Route<'a>, folder: &Path, line: &[&str]) -> Self {
        let taken = cli_at(folder, route.state, &[&["--json"], line].concat()).ok().json();
        Self { route, id: taken["id"].as_str().unwrap_or_else(|| panic!("no id in {taken:#}")).to_owned() }
    }

    fn has_ended(&self) -> bool {
        ["succeeded", "failed", "cancelled"].contains(&job_state(self.route.state, &self.id).as_str())
    }

    pub fn reaches(&self, moment: &str) {
        let announced = || self.route.channel.join(moment).exists();
        wait_for(moment, || announced() || self.has_ended());
        assert!(announced(), "the job ended before it announced {moment:?}");
    }

    /// Waits until a durable checkpoint has every file whose checksum the script announced at this moment.
    pub fn until_last_save_is_durable(&self, moment: &str) {
        let Route { state, laptop, channel, .. } = self.route;
        let newest = || {
            let all = stored(state, &self.id)?;
            let order = |name: &str| name.split('.').map(|n| n.parse::<u64>().ok()).collect::<Vec<_>>();
            let named = all.iter().map(|kept| {
                (order(kept["name"].as_str().expect("a name")), kept["stored"]["durable"] == true)
            });
            Ok::<_, String>((named.clone().max(), named.filter(|(_, durable)| *durable).max()))
        };
        let complete = until("a periodic snapshot has the last save", || {
            std::thread::sleep(POLL_EVERY);
            let folder = tempfile::tempdir_in(laptop).expect("a folder");
            let got = cli_at(folder.path(), state, &["get", &self.id, "--checkpoint", "."]);
            let mut check = Command::new("sha256sum");
            check.args(["--check", "--quiet"]).arg(channel.join(moment)).current_dir(folder.path());
            let checked = check.output().expect("sha256sum starts");
            if checked.status.success() { Ok(newest()?.0) } else { Err(format!("{got:?}\n{checked:?}")) }
        });
        until("it is durable", || match newest()?.1 {
            durable if durable >= complete => Ok(()),
            durable => Err(format!("{durable:?}")),
        });
    }
}

impl Drop for WatchedJob<'_> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let state = self.route.state;
        eprintln!("{}", cli(state, &["job", &self.id]).out);
        for epoch in job(state, &self.id).map(|job| of_attempts(&job, "epoch")).unwrap_or_default() {
            let logs = cli(state, &["logs", &self.id, "--epoch", &epoch.to_string()]);
            eprintln!("--- attempt {epoch} of {}:\n{}{}", self.id, logs.out, logs.err);
        }
    }
}

impl Route<'_> {
    /// Drains or reopens a cluster, so that the job needs no placement settings to follow the route.
    pub fn set_open(&self, cluster: &str, open: bool) {
        cli(self.state, &[if open { "undrain" } else { "drain" }, cluster]).ok();
        until(&format!("{cluster} takes jobs: {open}"), || {
            let list = get(self.state, "/v1/clusters")?;
            let mut all = list["clusters"].as_array().into_iter().flatten();
            let changed = all.any(|seen| seen["name"] == cluster && seen["closed"].is_string() != open);
            if changed { Ok(()) } else { Err(list.to_string()) }
        });
    }
}

/// Returns the job that crashed, and the one that resumed it and has succeeded.
fn on_the_mesh<'a>(
    script: &Script,
    route: &'a Route,
    kill_third_cluster: impl FnOnce(),
) -> [WatchedJob<'a>; 2] {
    let Route { clusters: [first, second, third], state, laptop, channel } = *route;
    let project = laptop.join("project");
    script.install(&project, channel);
    route.set_open(second, false);
    route.set_open(third, false);
    let injector = format!("PYTHONPATH={}", channel.display());
    let run = ["run", "--gpus", "2", "--checkpoint", "./results", "--checkpoint-every", "2s"];
    let line = [&run[..], &["-e", &injector, "--"], &script.command_line()].concat();
    let crashed = WatchedJob::submit(route, &project, &line);

    // A job has no retries by default, so the user resumes it.
    crashed.reaches("crashed");
    let failed = ended(state, &crashed.id);
    assert_eq!(of_attempts(&failed, "outcome"), [exited(1)]);
    assert_eq!(of_attempts(&failed, "cluster"), [first]);
    assert!(!project.join("results").exists(), "it ran in a copy");
    fs::remove_dir_all(&project).expect("removed");
    route.set_open(first, false);
    route.set_open(second, true);
    let resumed = WatchedJob::submit(route, laptop, &["resume", &crashed.id]);

    resumed.reaches("saving");
    route.set_open(third, true);
    cli(state, &["move", &resumed.id, third]).ok();
    fs::write(channel.join("go-on"), "").expect("written");

    resumed.reaches("computing");
    route.set_open(second, false);
    route.set_open(first, true);
    resumed.until_last_save_is_durable("computing");
    kill_third_cluster();

    wait_for("the job ends", || resumed.has_ended());
    let waited = cli(state, &["--json", "wait", &resumed.id, "--timeout", "120s"]).ok().json();
    assert_eq!(of_attempts(&waited["jobs"][0], "cluster"), [second, third, first]);
    [crashed, resumed]
}
