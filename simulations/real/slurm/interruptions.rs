//! The same scripts meet a preemption, a time limit and their own requeue, under plain `sbatch` and through Starling.

use std::fs;

use serde_json::{Value, json};

use super::ground::Ground;
use super::harness::{cli, ended, of_attempts, submit, succeeded, try_submit};
use super::queues::foreign_load;
use super::shared_site::SharedSite;

/// Works until SIGTERM, saves and exits with 0. With a save, it finishes. It notes each event in the file `NAME.RANK`.
/// A second rank saves for longer than `KillWait`.
const TRAIN: &str = r#"import os, signal, sys, time
rank = int(os.environ.get("RANK", 0))
events = f"{os.path.dirname(os.path.abspath(__file__))}/{sys.argv[1]}.{rank}"
save = os.environ["CHECKPOINT_PATH"] + f"/step.{rank}" if "CHECKPOINT_PATH" in os.environ else events + ".save"
def note(word):
    with open(events, "a") as file: print(word, file=file)
if os.path.exists(save):
    sys.exit(note("finished"))
signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(note("term")))
note("started")
for _ in range(3000):
    if not signals: time.sleep(0.1)
time.sleep(1 + 6 * rank)
with open(save, "w") as file: file.write("1")
note("saved")
"#;
const STEP: &str = "#!/bin/sh\n#SBATCH --requeue --gres=gpu:1\nsrun python3 train.py \"$1\"\n";
const RESUMED: &str = "started term saved finished";
const REQUEUES: &str = r#"#!/bin/bash
#SBATCH --time=1 --gres=gpu:1 --signal=B:USR1@55
trap 'scontrol requeue $SLURM_JOB_ID || echo refused >>$1; exit 0' USR1
trap '' TERM
echo "run${SLURM_RESTART_COUNT:-0}" >>$1
[ -e "saved-$SLURM_JOB_ID" ] && exec srun true
touch "saved-$SLURM_JOB_ID"
sleep 100 & wait
"#;

fn site(ground: &Ground, name: &'static str, settings: &str) -> SharedSite {
    let site = SharedSite::start(ground, name, settings, None);
    for (file, text) in [("train.py", TRAIN), ("step", STEP), ("requeues", REQUEUES)] {
        fs::write(site.folder.join(file), text).expect("written");
    }
    site
}

/// Submits the training program as a job file with these keys.
fn train(site: &SharedSite, name: &str, keys: &str) -> String {
    let run = json!(["python3", site.folder.join("train.py"), name]);
    // Four jobs with GPUs fit together, whichever nodes Slurm chooses.
    let gpus = u32::from(name != "unstored");
    submit(&site.peer.state, &format!("{{run: {run}, resources: {{gpus: {gpus}}}, {keys}}}"))
}

/// Waits until a job has succeeded in its second attempt, and returns why the first one was stopped.
fn first_stop(site: &SharedSite, id: &str) -> Value {
    let outcomes = of_attempts(&succeeded(&site.peer.state, id), "outcome");
    assert_eq!(outcomes.len(), 2, "{outcomes:?}");
    outcomes[0]["value"].clone()
}

pub fn a_preempted_job_is_signalled_once_and_runs_again(ground: &mut Ground) {
    let site = site(ground, "preempting", "");
    let _load = foreign_load(&site);
    let plain = site.plain(&["step", "plain"]);
    let jobs = [
        site.starling(&["step", "script"]),
        train(&site, "single", "checkpoint: auto"),
        train(&site, "gang", "checkpoint: auto, nodes: 2"),
        train(&site, "unstored", "nodes: 2"),
    ];
    let files = ["script.0", "single.0", "gang.0", "gang.1", "unstored.0", "unstored.1"];
    for file in files.into_iter().chain(["plain.0"]) {
        site.wrote(file, "started");
    }
    let single = site.cluster.native(&jobs[1]).expect("it runs");
    site.foreign(&["-p", "owner", "-N2", "--exclusive", "--wrap", "true"]);
    for id in &jobs {
        assert_eq!(first_stop(&site, id), "preempted by Slurm");
    }
    for file in files {
        assert_eq!(site.wrote(file, "finished"), RESUMED, "{file}");
    }
    let log = fs::read_to_string(site.cluster.dir.join("log/slurmctld.log")).expect("a log");
    assert!(log.contains(&format!("JobId={single} WEXITSTATUS")), "it ended within its grace time: {log}");
    // Slurm 22.05 takes the exit for a success, and later versions requeue the job.
    assert_eq!(site.plain_end(&plain), "COMPLETED");
    assert!(RESUMED.starts_with(&site.wrote("plain.0", "saved")));
}

pub fn a_job_with_checkpoints_passes_through_a_time_limit(ground: &mut Ground) {
    let site = site(ground, "limited", "partition = \"short\"\n");
    let _load = foreign_load(&site);
    let state = &site.peer.state;
    let (_, refusal) =
        try_submit(state, "{run: 'true', max_runtime: 10m}", None).expect_err("it is too long");
    assert!(format!("{refusal:?}").contains("partition short allows at most 1m"), "{refusal:?}");

    let plain = site.plain(&["-p", "short", "step", "plain"]);
    let script = site.starling(&["-p", "short", "step", "script"]);
    let jobs = [
        train(&site, "single", "checkpoint: auto"),
        train(&site, "gang", "checkpoint: auto, nodes: 2, max_runtime: 7d"),
    ];
    // It finishes after the time of the others' stop, and has nothing to save.
    let just_fits = submit(state, "{run: sleep 48, checkpoint: auto}");
    let limit = "time limit of 1m in the Slurm partition short";
    for id in &jobs {
        assert_eq!(first_stop(&site, id), limit);
    }
    for file in ["single.0", "gang.0", "gang.1"] {
        assert_eq!(site.wrote(file, "finished"), RESUMED, "{file}");
    }
    assert_eq!(of_attempts(&succeeded(state, &just_fits), "outcome").len(), 1);
    assert_eq!(site.cluster.text("squeue", &["-h", "--me", "-t", "F"]), "", "the stops were planned");
    // Without stored checkpoints, the limit ends the job both ways.
    assert_eq!(site.plain_end(&plain), "TIMEOUT");
    let job = ended(state, &script);
    assert_eq!(of_attempts(&job, "outcome"), [json!({"kind": "timed_out"})]);
    let shown = cli(state, &["job", &script]).out;
    assert!(shown.contains(limit) && !shown.contains("max_runtime"), "{shown}");
}

pub fn a_script_requeues_itself(ground: &mut Ground) {
    let site = site(ground, "requeuing", "");
    let _load = foreign_load(&site);
    let cases = [("--requeue", "run0 run1"), ("--nice=0", "run0 run1"), ("--no-requeue", "run0 refused")];
    let jobs = cases.map(|(option, _)| {
        let plain = site.plain(&[option, "requeues", &format!("plain{option}")]);
        (plain, site.starling(&[option, "requeues", &format!("starling{option}")]))
    });
    for ((option, wanted), (plain, id)) in cases.into_iter().zip(&jobs) {
        assert_eq!(site.plain_end(plain), "COMPLETED");
        succeeded(&site.peer.state, id);
        for way in ["plain", "starling"] {
            assert_eq!(site.wrote(&format!("{way}{option}"), "run0"), wanted, "{way} {option}");
        }
    }
    assert_eq!(first_stop(&site, &jobs[0].1), "requeued by Slurm");
    assert_eq!(site.cluster.text("squeue", &["-h", "-t", "CA"]), "", "the requeued jobs were used");
}
