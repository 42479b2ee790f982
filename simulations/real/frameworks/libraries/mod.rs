//! Programs that save with h5py, `numpy.memmap`, Keras, Orbax and Optuna end as an undisturbed run does.
//!
//! Snapshots once left out single files of their saves, so that jobs succeeded with wrong results. A program that starts
//! again also ends with the right result, so the tests compare the steps that it has computed too.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::harness::{cli, of_attempts, succeeded};
use crate::interrupted::{Route, WatchedJob};
use crate::mesh::Mesh;
use crate::round_trip::cli_at;
use crate::script::{copy_source, output_of};
use crate::{CLUSTERS, environment, lose_cluster, separate_clusters};

/// Every program takes so many steps, and then writes its result.
const STEPS: u32 = 16;
const RESULT: &str = "results/final.npy";

struct Scenario<'a> {
    program: &'a str,
    checkpoint_every: &'a str,
    /// See `faults/sitecustomize.py`.
    faults: &'a [&'a str],
    /// So many of the first steps cannot be saved, and are computed twice.
    lost_steps: u32,
}

fn install(project: &Path, channel: &Path) {
    copy_source("simulations/real/frameworks/libraries/programs", project);
    copy_source("simulations/real/frameworks/libraries/faults", channel);
}

fn computed_steps(channel: &Path) -> Vec<u32> {
    let text = fs::read_to_string(channel.join("steps")).expect("a step has finished");
    text.lines().map(|line| line.parse().expect("a step")).collect()
}

impl Scenario<'_> {
    fn undisturbed_result(&self, python: &Path) -> Vec<u8> {
        let folder = tempfile::tempdir().expect("a folder");
        let [project, channel] = ["project", "channel"].map(|name| folder.path().join(name));
        install(&project, &channel);
        output_of(Command::new(python).arg(self.program).current_dir(&project).env("PYTHONPATH", &channel));
        fs::read(project.join(RESULT)).expect("a result")
    }

    /// Starts the job on the first cluster, and checks its end. Returns the cluster of each attempt.
    fn run(&self, disturb: impl FnOnce(&mut Mesh, &Route, &WatchedJob)) -> Vec<serde_json::Value> {
        let python = environment("libraries").join("bin/python");
        let expected = self.undisturbed_result(&python);
        let mut mesh = separate_clusters("10s");
        let [state, laptop, project, channel] =
            [CLUSTERS[0], "laptop", "laptop/project", "channel"].map(|name| mesh.folder.path().join(name));
        let route = Route { clusters: CLUSTERS, state: &state, laptop: &laptop, channel: &channel };
        install(&project, &channel);
        for fault in self.faults {
            fs::write(channel.join(fault), "").expect("written");
        }
        CLUSTERS[1..].iter().for_each(|cluster| route.set_open(cluster, false));
        let injector = format!("PYTHONPATH={}", channel.display());
        let line = [
            &["run", "--retries", "1", "-e", &injector][..],
            &["--checkpoint", "./results", "--checkpoint-every", self.checkpoint_every],
            &["--", python.to_str().expect("UTF-8"), self.program],
        ];
        let job = WatchedJob::submit(&route, &project, &line.concat());
        disturb(&mut mesh, &route, &job);

        cli(&state, &["wait", &job.id, "--timeout", "5m"]).ok();
        cli_at(&laptop, &state, &["get", &job.id, "out"]).ok();
        let (found, steps) = (fs::read(laptop.join("out").join(RESULT)), computed_steps(&channel));
        assert!(found.expect("a result") == expected, "the result is wrong after the steps {steps:?}");
        assert_eq!(steps, Vec::from_iter((1..=self.lost_steps).chain(1..=STEPS)), "the computed steps");
        let clusters = of_attempts(&succeeded(&state, &job.id), "cluster");
        assert!(clusters.len() > 1, "the job was never interrupted");
        clusters
    }
}

fn survives_a_kill_a_move_and_a_lost_cluster(program: &str) {
    let [first, second, third] = CLUSTERS;
    let faults = &["kill-4", "hold-8", "hold-12"];
    let scenario = Scenario { program, checkpoint_every: "2s", faults, lost_steps: 0 };
    let clusters = scenario.run(|mesh, route, job| {
        job.reaches("held-8");
        route.set_open(second, true);
        cli(route.state, &["move", &job.id, second]).ok();

        job.reaches("held-12");
        assert_eq!(computed_steps(route.channel), Vec::from_iter(1..=12), "after the kill and the move");
        route.set_open(first, false);
        route.set_open(third, true);
        job.until_last_save_is_durable("held-12");
        lose_cluster(mesh, second);
    });
    assert_eq!(clusters, [first, first, second, third]);
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn h5py_keeps_its_work() {
    survives_a_kill_a_move_and_a_lost_cluster("embed_h5py.py");
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn memmap_keeps_its_work() {
    survives_a_kill_a_move_and_a_lost_cluster("embed_memmap.py");
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn keras_keeps_its_work() {
    survives_a_kill_a_move_and_a_lost_cluster("train_keras.py");
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn orbax_keeps_its_work() {
    survives_a_kill_a_move_and_a_lost_cluster("train_orbax.py");
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn optuna_keeps_its_work() {
    survives_a_kill_a_move_and_a_lost_cluster("tune_optuna.py");
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn orbax_killed_in_a_save_goes_on_from_the_one_before() {
    let scenario =
        Scenario { program: "train_orbax.py", checkpoint_every: "1h", faults: &["tear-4"], lost_steps: 0 };
    scenario.run(|_, _, _| ());
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn keras_killed_in_a_save_goes_on_from_the_last_snapshot() {
    let faults = &["hold-4", "tear-4"];
    let scenario = Scenario { program: "train_keras.py", checkpoint_every: "2s", faults, lost_steps: 0 };
    scenario.run(|_, route, job| {
        job.reaches("held-4");
        // A durable snapshot has a copy at another cluster.
        route.set_open(CLUSTERS[1], true);
        job.until_last_save_is_durable("held-4");
        fs::write(route.channel.join("go-on-4"), "").expect("written");
    });
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn keras_killed_in_a_save_before_any_snapshot_starts_again() {
    let scenario =
        Scenario { program: "train_keras.py", checkpoint_every: "1h", faults: &["tear-4"], lost_steps: 4 };
    scenario.run(|_, _, _| ());
}
