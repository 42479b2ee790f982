//! A small Python project that really trains a model, for the tests that send code out and fetch results back.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use serde_json::Value;

/// The last line that `train.py` prints.
pub const LAST_LINE: &str = "training finished";

/// Fits a line by gradient descent. It needs its module, its data behind a symbolic link, and an executable helper.
const TRAIN: &str = r#"import csv, json, os, subprocess
from model import step

subprocess.run(["./prepare.sh"], check=True)
with open("data/latest.csv") as file:
    points = [(float(x), float(y)) for x, y in csv.reader(file)]
slope = intercept = 0.0
with open("out/loss.csv", "w") as losses:
    for epoch in range(1, 501):
        slope, intercept, loss = step(slope, intercept, points)
        print(epoch, loss, sep=",", file=losses)
        if epoch % 100 == 0:
            print(f"epoch {epoch}: loss {loss:.6f}")
with open("out/model.json", "w") as file:
    json.dump({"slope": slope, "intercept": intercept, "cluster": os.environ.get("STARLING_CLUSTER")}, file)
print("training finished")
"#;

const MODEL: &str = r"def step(slope, intercept, points, rate=0.3):
    errors = [(slope * x + intercept - y, x) for x, y in points]
    slope -= rate * 2 * sum(error * x for error, x in errors) / len(points)
    intercept -= rate * 2 * sum(error for error, _ in errors) / len(points)
    return slope, intercept, sum(error * error for error, _ in errors) / len(points)
";

/// Writes the project into `folder`. `python3 train.py` there writes `out/model.json` and `out/loss.csv`.
pub fn write(folder: &Path) {
    fs::create_dir_all(folder.join("data")).expect("a folder");
    let points: String =
        (0..50).map(|n| f64::from(n) / 50.0).map(|x| format!("{x},{}\n", 3.0 * x + 2.0)).collect();
    for (name, text) in [
        ("train.py", TRAIN),
        ("model.py", MODEL),
        ("prepare.sh", "#!/bin/sh\nmkdir -p out\n"),
        ("data/points.csv", &points),
        (".gitignore", "*.tmp\n"),
        ("scratch.tmp", "ignored"),
    ] {
        fs::write(folder.join(name), text).expect("a file");
    }
    fs::set_permissions(folder.join("prepare.sh"), fs::Permissions::from_mode(0o755)).expect("executable");
    symlink("points.csv", folder.join("data/latest.csv")).expect("a link");
}

/// Asserts that `results/out` holds the trained model, and returns the name of the cluster that trained it.
pub fn check_results(results: &Path) -> String {
    let read = |name: &str| fs::read_to_string(results.join(name)).unwrap_or_else(|e| panic!("{name}: {e}"));
    let model: Value = serde_json::from_str(&read("out/model.json")).expect("JSON");
    let near =
        |key: &str, wanted: f64| model[key].as_f64().is_some_and(|value| (value - wanted).abs() < 1e-3);
    assert!(near("slope", 3.0) && near("intercept", 2.0), "{model}");
    assert_eq!(read("out/loss.csv").lines().count(), 500);
    model["cluster"].as_str().expect("a cluster").to_owned()
}
