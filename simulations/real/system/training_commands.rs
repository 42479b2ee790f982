//! The commands around a training run: resuming it, reading its files, chaining jobs and comparing a sweep.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use super::as_user::add_user;
use super::harness::*;
use super::mesh::{Mesh, Plan};
use super::resuming::{durable, said};
use super::round_trip::cli_at;

/// Saves one more step than it finds.
const STEP: &str =
    "mkdir -p results; n=$(($(cat results/step 2>/dev/null || echo 0) + 1)); echo $n >results/step";

/// A project folder, from which commands are run against the first peer of a mesh.
pub struct Project {
    pub mesh: Mesh,
    pub folder: PathBuf,
}

impl Project {
    pub fn on<const N: usize>(plans: [Plan; N]) -> Self {
        let mesh = Mesh::start(plans);
        Self { folder: mesh.folder.path().join("project"), mesh }
    }

    pub fn state(&self) -> &Path {
        &self.mesh.peers[0].state
    }

    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.folder.join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a folder");
        fs::write(path, content).expect("a file");
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.folder.join(name)).expect(name).trim().to_owned()
    }

    fn modified(&self, name: &str) -> i64 {
        self.folder.join(name).metadata().expect(name).mtime()
    }

    pub fn has(&self, name: &str) -> bool {
        self.folder.join(name).exists()
    }

    /// Runs a command line whose words are separated by spaces.
    pub fn run(&self, line: &str) -> Out {
        cli_at(&self.folder, self.state(), &line.split(' ').collect::<Vec<_>>())
    }

    pub fn submit(&self, line: &str) -> String {
        self.run(&format!("--json {line}")).ok().json()["id"].as_str().expect("an id").to_owned()
    }

    #[track_caller]
    pub fn expect(&self, line: &str, code: i32, words: &str) {
        let done = self.run(line);
        assert!(
            done.code == code && (done.out.contains(words) || done.err.contains(words)),
            "{line}: {done:?}"
        );
    }
}

#[test]
fn a_failed_job_is_resumed_with_fixed_code_and_its_id_stays_good() {
    let project = Project::on(["alpha", "beta"].map(Plan::new));
    project.write("train.sh", format!("{STEP}; echo $n >log-$n; exit 1"));
    let id = project.submit("run --checkpoint ./results --checkpoint ./other -- sh train.sh");
    project.expect(&format!("wait {id}"), 1, "starling resume");
    project.expect(&format!("job {id} release"), 0, "starling resume");
    project.expect(&format!("resume {id} --max-runtime soon"), 2, "max_runtime");
    let second = project.submit(&format!("resume {id}"));
    project.expect(&format!("wait {id}"), 1, "was resumed as");

    project.write("train.sh", STEP);
    let fixed = format!("resume {id} --workdir . --max-runtime 1h");
    let third = project.submit(&fixed);
    assert_eq!(project.submit(&fixed), third);
    project.expect(&format!("wait {id}"), 0, &third[..8]);
    assert_eq!(project.submit(&fixed), third, "also after it has succeeded");
    project.expect(&format!("get {id} ../out"), 0, "was resumed as");
    assert_eq!(
        ["log-1", "log-2", "results/step"].map(|name| project.read(&format!("../out/{name}"))),
        ["1", "2", "3"]
    );
    let shown = project.run(&format!("job {second}")).ok().out;
    for part in [&id[..8], &third[..8], "sh train.sh", "results, other"] {
        assert!(shown.contains(part), "{part}: {shown}");
    }
    let document = project.run(&format!("--json job {second}")).ok();
    assert!(
        document.json()["resumed_as"] == third && !document.out.contains("STARLING_OPTIONS"),
        "{document:?}"
    );
    assert!(!project.has("results"));

    let alpha = project.mesh.peer("alpha");
    let (stranger, viewer) =
        (add_user(alpha, "bob", "member", &["speech"]), add_user(alpha, "eve", "viewer", &["default"]));
    assert_eq!(stranger.run(alpha, &["resume", &id]).code, 3);
    assert_eq!(stranger.run(alpha, &["run", "--data", &format!("job:{id}"), "--", "true"]).code, 3);
    assert_eq!(viewer.run(alpha, &["resume", &id]).code, 5);
}

#[test]
fn a_job_is_corrected_and_goes_on_from_its_outputs() {
    let project = Project::on([Plan::new("alpha")]);
    project.write("train.sh", format!("{STEP}; echo step $n $A $B $1; exit 1"));
    project.write("vars", "export A=a\nB='from file'\n");
    let first = project.run("run --name train --checkpoint typo --env-file vars -e B=b -f -- sh train.sh");
    assert!(first.out.contains("step 1 a b"), "{first:?}");
    assert!(!project.run("logs train").ok().err.contains("using job"));
    project.expect("resume train --cluster alpah", 2, "no cluster alpah; did you mean alpha?");
    project.expect("resume train --secret ABSENT", 2, "ABSENT");
    project.expect("resume train -e B=2 -f", 1, "step 2 a 2");
    // The first attempt saves nothing, so the second needs the outputs again.
    let second_only = "resume train --checkpoint results --retries 1 -f -- sh -c [\t$STARLING_EPOCH\t=\t2\t]&&sh\ttrain.sh\tnew";
    project.expect(second_only, 1, "step 3 a 2 new");
    project.expect("resume train --checkpoint other", 2, "its path cannot change");
    project.expect("resume train --retries 0 -f -- sh train.sh", 1, "step 4 a 2");
    let edited = project.submit("resume train --priority 40 -- sleep 600");
    project.run(&format!("job set {edited} --priority 45")).ok();
    let last = project.run(&format!("--json job {edited}")).ok().json()["resumes"]
        .as_str()
        .expect("an id")
        .to_owned();
    assert_eq!(
        project.submit(&format!("resume {last} --priority 40 -- sleep 600")),
        edited,
        "a repeat, despite the edit"
    );
    project.expect("logs train", 0, "using job");

    let script = project.run("completions bash").ok().out;
    let complete = "COMP_POINT=${#COMP_LINE}; _starling_with_names; echo ${COMPREPLY[@]}";
    for (typed, wanted) in [("logs t", "train\n"), ("run --cluster ", "alpha\n")] {
        project.write("complete.sh", format!("{script}\n{complete}"));
        let line = format!("{} --state-dir {} {typed}", starling_exe(), project.state().display());
        let mut bash = std::process::Command::new("bash");
        let out = bash.arg(project.folder.join("complete.sh")).env("COMP_LINE", line).output().expect("bash");
        assert_eq!(String::from_utf8_lossy(&out.stdout), wanted, "{out:?}");
    }
}

#[test]
fn single_paths_come_from_a_running_job_and_from_an_older_checkpoint() {
    let project = Project::on(["alpha", "beta"].map(Plan::new));
    let save = format!("{STEP}; \"$STARLING_BIN\" checkpoint commit --wait");
    let start = "mkdir -p results/big; echo x >results/big/model";
    project.write(
        "train.sh",
        format!("{start}; {save}; {save}; echo now >curve; echo ready $n; exec sleep 600"),
    );
    let id = project.submit("run --cluster beta --checkpoint results -- sh train.sh");
    said(project.state(), &id, "ready 2");
    durable(project.state(), &id, "1.2");
    project.expect(&format!("resume {id}"), 5, "has not ended");
    project.expect(&format!("get {id} ../none"), 5, "--path");
    project.expect(&format!("get {id} ../live --path ./curve"), 0, "1 file");
    project.expect(&format!("get {id} ../all --path ."), 0, "checkpoint 1.2");
    project.expect(&format!("get {id} ../old --from-checkpoint 1.1 --path results/step"), 0, "1 file");
    assert_eq!(
        ["../live/curve", "../all/results/step", "../old/results/step"].map(|name| project.read(name)),
        ["now", "2", "1"]
    );
    assert!(!project.has("../old/results/big"));
    project.expect(&format!("get {id} ../none --path absent"), 3, "absent");
    project.expect(&format!("get {id} ../some --path absent --path curve"), 7, "absent");
    project.expect(&format!("get {id} --path ../x"), 2, "relative path");
    project.expect(&format!("get {id} --from-checkpoint 9.9"), 3, "1.2, 1.1");

    project.run(&format!("cancel {id}")).ok();
    let next = project.submit(&format!("resume {id}"));
    said(project.state(), &next, "ready 4");
    project.expect(&format!("resume {id} --retries 3"), 5, "already been resumed");
    for line in [
        format!("logs {id}"),
        format!("why {id}"),
        format!("run --after {id} -- true"),
        format!("cancel {id}"),
    ] {
        project.expect(&line, 0, &format!("was resumed as {}", &next[..8]));
    }
    assert_eq!(ended(project.state(), &next)["state"], "cancelled");
}

#[test]
fn a_kept_folder_can_be_fetched_although_it_is_no_output() {
    let project = Project::on([Plan::new("alpha")]);
    project.write("train.sh", format!("{STEP}; touch -d @77 model results/step"));
    cli(
        project.state(),
        &["run", "--name", "bare", "--checkpoint", "results", "--wait", "--", "sh", "-c", STEP],
    )
    .ok();
    project.expect("get bare ../bare", 0, "1 file");
    project.run("run --name named --checkpoint results --output model --wait -- sh train.sh").ok();
    project.expect("get named ../named --path results", 0, "1 file");
    assert_eq!(["../bare/results/step", "../named/results/step"].map(|name| project.read(name)), ["1"; 2]);
    assert_eq!(project.modified("../named/results/step"), 77);
}

#[test]
fn a_job_reads_the_outputs_of_another() {
    let project = Project::on(["alpha", "beta"].map(Plan::new));
    project.write("train.sh", format!("{STEP}; ln -s $PWD/results/step last; touch -d @77 results/step"));
    project.write("test.sh", "cd $STARLING_DATA; echo found $(cat last; stat -Lc %Y last; ls -A)");
    project.submit("run --hold --name train --cluster alpha -- sh train.sh");
    let reader = project.submit("run --cluster beta --data job:train --setup true -- sh test.sh");
    let bare = project.submit(&format!("run --after {reader} -- true"));
    let saver = project.submit("run --hold --checkpoint saves -- true");
    project.expect(&format!("run --data job:{saver} -- true"), 2, "keeps no outputs");
    project.run("job train release").ok();
    said(project.state(), &reader, "found 1 77 last results");
    project.run("get train ../train").ok();
    assert_eq!(project.modified("../train/last"), 77);
    succeeded(project.state(), &bare);
}

#[test]
fn a_sweep_is_compared_and_one_of_its_jobs_is_resumed() {
    let project = Project::on([Plan::new("alpha")]);
    let report = "echo starling-metrics: loss=$n.${STARLING_ARRAY_INDEX}5; [ $n -gt $STARLING_ARRAY_INDEX ]";
    project.write("train.sh", format!("{STEP}; {report}"));
    let id = project.submit("run --array 2 --checkpoint results -- sh train.sh");
    project.expect(&format!("wait {id}"), 1, "failed");
    project.expect(&format!("resume {id} --fork"), 5, "is an array");
    project.expect(&format!("resume {id}.1 --wait"), 0, "succeeded");
    let table = project.run(&format!("jobs --array {id}")).ok().out;
    assert!(["loss", "1.05", "2.15"].iter().all(|part| table.contains(part)), "{table}");
    project.expect(&format!("get {id} ../out --path results"), 0, "2 of 2");
    assert_eq!(project.read("../out/1/results/step"), "2");
}

#[test]
fn an_array_is_listed_by_index() {
    let project = Project::on([Plan::new("alpha")]);
    project.write("train.sh", "true");
    let id = project.submit("run --array 6 -- sh train.sh");
    project.expect(&format!("wait {id}"), 0, "succeeded");
    let table = project.run(&format!("jobs --array {id}")).ok().out;
    let row = |index| {
        let job = project.run(&format!("--json job show {id}.{index}")).ok().json();
        table.find(&job["id"].as_str().expect("an id")[..8]).expect("a row")
    };
    assert!((0..6).map(row).is_sorted(), "{table}");
}

#[test]
fn an_incomplete_result_is_never_a_plain_success() {
    let project =
        Project::on([Plan { tables: "[data]\noutput_bytes = \"1KiB\"\n".into(), ..Plan::new("alpha") }]);
    project.write("train.sh", "echo small >note; head -c 5000 /dev/zero >model");
    project.expect("run --name large --follow -- sh train.sh", 7, "incomplete");
    for (line, code) in
        [("wait large", 7), ("watch large", 7), ("get large ../out", 7), ("jobs", 0), ("job large", 0)]
    {
        project.expect(line, code, "incomplete");
    }
    assert_eq!((project.read("../out/note").len(), project.read("../out/model").len()), (5, 5000));
    project.expect("run --data job:large -- true", 2, "incomplete");
    project.expect("run --name sweep --array 2 --wait -- sh train.sh", 7, "incomplete");
    project.expect("job sweep", 0, "incomplete");
    project.expect("jobs --name sweep", 0, "failed");
    project.expect("get sweep ../sweep", 7, "incomplete");
}

#[test]
fn only_no_upload_runs_in_the_original_folder() {
    let project = Project::on([Plan::new("alpha")]);
    project.write("env/pyvenv.cfg", "");
    project.write("conda/conda-meta/history", "");
    project.write("mark.sh", "touch mark");
    project.write("job.yaml", "workdir: .\nsetup: 'true'\nrun: sh mark.sh\n");
    project.expect("run --wait --workdir . -- test ! -e env -a ! -e conda", 0, "virtual environment");
    project.expect("run --workdir . -- ./env/bin/python", 2, "would be missing");
    for (command, rest, words) in [
        ("submit", "job.yaml", "read as a job file"),
        ("submit", "--format skypilot job.yaml", "read as a SkyPilot task"),
        ("run", "-e LOCAL_RANK= -- sh mark.sh", "succeeded"),
    ] {
        project.expect(&format!("{command} --wait {rest}"), 0, words);
        assert!(!project.has("mark"), "{rest}");
        project.expect(&format!("{command} --wait --no-upload {rest}"), 0, words);
        fs::remove_file(project.folder.join("mark")).expect(rest);
    }
    project.write(".starlingignore", "!env\n");
    project.run("run --wait --workdir . -- test -e env").ok();
}

#[test]
fn an_ignored_kept_folder_arrives_empty() {
    let project = Project::on([Plan::new("alpha")]);
    project.write(".gitignore", "runs/\n");
    project.write("runs/a/old", "");
    project.write("train.sh", "test ! -e runs/a/old && touch runs/a/new");
    project.expect("run --wait --checkpoint runs/a -- sh train.sh", 0, "as an empty folder");
    project.expect("run --checkpoint runs/a/old -- sh train.sh", 2, "is a file");
    project.expect("run --wait --checkpoint typo -- cat train.sh", 0, "stored no checkpoint");
}

#[test]
fn a_cached_model_is_stored_with_its_content_and_other_links_only_on_request() {
    let project = Project::on([Plan::new("alpha")]);
    let link = |target: &str, at: &str| symlink(target, project.folder.join(at)).expect("a link");
    project.write("models--x/blobs/0a", "weights");
    project.write("models--x/snapshots/r/sub/plain", "");
    project.write("elsewhere/file", "far");
    link("../../blobs/0a", "models--x/snapshots/r/model");
    link("../../../blobs/0a", "models--x/snapshots/r/sub/model");
    link("../../../elsewhere", "models--x/snapshots/r/far");
    let put = "data put model models--x/snapshots/r";
    project.expect(put, 0, "--follow-links");
    project.run("data get model first").ok();
    assert_eq!(["first/model", "first/sub/model"].map(|name| project.read(name)), ["weights"; 2]);
    assert!(project.folder.join("first/far").is_symlink());
    assert!(!project.run(&format!("{put} --follow-links")).ok().err.contains("warning"));
    project.run("data get model second").ok();
    assert_eq!(project.read("second/far/file"), "far");
    link("../models--x/snapshots/r", "elsewhere/back");
    project.expect(&format!("{put} --follow-links"), 2, "leads back");
}
