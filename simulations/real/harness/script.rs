//! The training scripts under test, and what their results are compared by.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};

/// How often each start of a script saves before it meets its fault.
const SAVES_BEFORE_FAULT: usize = 5;

/// An example in docs/examples, and its imitation.
#[derive(Clone, Copy)]
pub struct Example {
    name: &'static str,
    arguments: &'static [&'static str],
    /// A file that every save writes once.
    save_file: &'static str,
    best_models: &'static [&'static str],
    /// The epochs of all trials together.
    epochs: usize,
}

pub const TRAINER: Example = Example {
    name: "trainer",
    arguments: &[],
    save_file: "optimizer.pt",
    best_models: &["best/model.safetensors"],
    epochs: 20,
};
pub const LIGHTNING: Example = Example {
    name: "lightning",
    arguments: &[],
    save_file: "last.ckpt",
    best_models: &["best.pt"],
    epochs: 20,
};
pub const HYDRA: Example = Example {
    name: "hydra",
    arguments: &["--multirun", "lr=0.01,0.03,0.1"],
    save_file: "last.tmp",
    best_models: &["lr-0.01/best.pt", "lr-0.03/best.pt", "lr-0.1/best.pt"],
    epochs: 24,
};

/// An example with the Python that runs it.
pub struct Script {
    example: Example,
    python: PathBuf,
    pub is_real: bool,
}

/// What a finished run has left in `results`.
pub struct Results {
    /// All but the event files, whose names have the time in them.
    pub files: BTreeSet<String>,
    /// Their SHA-256.
    pub best_models: Vec<String>,
    /// Tag, step and value of every loss. An epoch that ran twice is in it twice.
    pub curve: Vec<(String, u64, f64)>,
}

/// Runs a command that must succeed, and returns its output.
pub fn output_of(command: &mut Command) -> String {
    let done = command.output().expect("it starts");
    assert!(done.status.success(), "{command:?}: {}", String::from_utf8_lossy(&done.stderr));
    String::from_utf8_lossy(&done.stdout).into_owned()
}

/// Copies a folder of the repository.
pub fn copy_source(folder: &str, to: &Path) {
    fs::create_dir_all(to).expect("a folder");
    output_of(
        Command::new("cp")
            .arg("-rT")
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").join(folder))
            .arg(to),
    );
}

/// The relative paths of everything below a folder that is not itself a folder.
pub fn files_in(folder: &Path) -> BTreeSet<String> {
    let found = output_of(Command::new("find").arg(folder).args(["!", "-type", "d", "-printf", "%P\\n"]));
    found.lines().map(str::to_owned).collect()
}

impl Script {
    /// The example itself, in a virtual environment that has its framework.
    pub fn real(example: Example, environment: &Path) -> Self {
        Self { example, python: environment.join("bin/python"), is_real: true }
    }

    pub fn imitation(example: Example) -> Self {
        Self { example, python: "/usr/bin/python3".into(), is_real: false }
    }

    /// Writes the user's project, and the fault injector into the folder that is to be in PYTHONPATH.
    pub fn install(&self, project: &Path, channel: &Path) {
        let Example { name, save_file, .. } = self.example;
        if self.is_real {
            copy_source(&format!("docs/examples/{name}"), project);
        } else {
            copy_source("simulations/real/frameworks/imitations", project);
            fs::rename(project.join(format!("like_{name}.py")), project.join("train.py")).expect("renamed");
        }
        copy_source("simulations/real/frameworks/faults", channel);
        let plan =
            serde_json::json!({"save_file": save_file, "saves": SAVES_BEFORE_FAULT, "pytorch": self.is_real});
        fs::write(channel.join("plan.json"), plan.to_string()).expect("written");
    }

    pub fn command_line(&self) -> Vec<&str> {
        [&[self.python.to_str().expect("UTF-8"), "train.py"], self.example.arguments].concat()
    }

    /// Reads the folder `results` in this folder.
    pub fn results(&self, folder: &Path) -> Results {
        let folder = folder.join("results");
        let (events, files): (BTreeSet<_>, _) =
            files_in(&folder).into_iter().partition(|name| name.contains("tfevents"));
        let lines = if self.is_real {
            let reader = ["-c", include_str!("curve.py")];
            output_of(Command::new(&self.python).args(reader).args(events).current_dir(&folder))
        } else {
            events.iter().map(|name| fs::read_to_string(folder.join(name)).expect("events")).collect()
        };
        let point = |line: &str| {
            let mut words = line.split(' ');
            Some((words.next()?.to_owned(), words.next()?.parse().ok()?, words.next()?.parse().ok()?))
        };
        let mut curve: Vec<(String, u64, f64)> = lines.lines().map(|line| point(line).expect(line)).collect();
        curve.sort_by(|a, b| a.partial_cmp(b).expect("no loss is NaN"));
        let checksum = |name: &&str| {
            let bytes =
                fs::read(folder.join(name)).unwrap_or_else(|e| panic!("{name}: {e}; found {files:?}"));
            HEXLOWER.encode(digest(&SHA256, &bytes).as_ref())
        };
        let best_models = self.example.best_models.iter().map(checksum).collect();
        Results { files, best_models, curve }
    }

    /// Checks that these results are worth comparing with: every epoch ran once, and the best one was early.
    pub fn check_reference(&self, results: &Results) {
        let losses: Vec<_> = results.curve.iter().filter(|(tag, ..)| tag == "eval/loss").collect();
        assert_eq!(losses.len(), self.example.epochs, "{losses:?}");
        let best = losses.iter().min_by(|a, b| a.2.total_cmp(&b.2)).expect("a loss");
        let earlier: BTreeSet<u64> =
            losses.iter().map(|point| point.1).filter(|step| *step < best.1).collect();
        assert!(earlier.len() < SAVES_BEFORE_FAULT, "the best model is not an early one: {losses:?}");
    }
}
