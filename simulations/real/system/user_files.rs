//! Uploads and outputs as a user meets them: `run`, `submit`, `wait` and `get` against real peers.

use std::ffi::OsStr;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use super::harness::*;
use super::mesh::{Mesh, PeerProcess, Plan, SmallDisk};
use super::project;
use super::round_trip::cli_at;
use super::training_commands::Project;

/// Whether Python is installed. If not, it says that the test is skipped.
pub fn has_python() -> bool {
    let found = Command::new("python3").arg("--version").output().is_ok();
    if !found {
        println!("not tried: the training script needs python3");
    }
    found
}

impl Project {
    /// With a folder that exists already.
    fn of(mesh: Mesh) -> Self {
        let folder = mesh.folder.path().join("project");
        fs::create_dir(&folder).expect("a folder");
        Self { mesh, folder }
    }

    fn alone() -> Self {
        Self::of(Mesh::start([Plan::new("alpha")]))
    }

    /// Downloads a job's outputs into a folder outside the project.
    fn get(&self, id: &str) -> (Out, PathBuf) {
        (self.run(&format!("--json get {id} ../{id}")), self.mesh.folder.path().join(id))
    }

    fn job_count(&self) -> usize {
        self.run("--json jobs").ok().json()["jobs"].as_array().expect("jobs").len()
    }
}

/// The id of the job that a command with `--json` submitted or waited for.
fn id_of(out: &Out) -> String {
    let document = out.json();
    document["id"]
        .as_str()
        .or(document["jobs"][0]["id"].as_str())
        .unwrap_or_else(|| panic!("{out:?}"))
        .to_owned()
}

fn text(path: PathBuf) -> String {
    fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// Bytes in which no stretch repeats.
fn noise(len: usize) -> Vec<u8> {
    let next = |x: &u64| Some(x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
    std::iter::successors(Some(1), next).map(|x| (x >> 56) as u8).take(len).collect()
}

/// The files below a folder that contain this text.
fn files_with(folder: &Path, marker: &str) -> Vec<PathBuf> {
    let found = |entry: fs::DirEntry| match (entry.file_type(), entry.path()) {
        (Ok(kind), path) if kind.is_dir() => files_with(&path, marker),
        (Ok(kind), path) if kind.is_file() => {
            let has = String::from_utf8_lossy(&fs::read(&path).unwrap_or_default()).contains(marker);
            has.then_some(path).into_iter().collect()
        }
        _ => Vec::new(),
    };
    fs::read_dir(folder).into_iter().flatten().flatten().flat_map(found).collect()
}

fn on_disk(folder: &Path, marker: &str) -> bool {
    !files_with(folder, marker).is_empty()
}

#[test]
fn a_job_file_uploads_its_folder_and_keeps_the_new_files() {
    if !has_python() {
        return;
    }
    let user = Project::alone();
    project::write(&user.folder);
    user.write(
        "job.yaml",
        "nodes: 1\nworkdir: .\nenv: {LR: 1.10}\nsetup: echo $LR >setup.txt\nrun: python3 train.py\n",
    );
    let dry = user.run("--json submit --dry-run job.yaml").ok();
    assert!(dry.err.contains("would upload") && !on_disk(user.state(), "def step"), "{dry:?}");
    assert_eq!((&dry.json()["upload"]["files"], user.job_count()), (&json!(7), 0));

    let done = user.run("--json submit --wait job.yaml").ok();
    let id = id_of(&done);
    assert!(done.err.contains(&format!("job {id}\n")), "{done:?}");
    let (got, results) = user.get(&id);
    assert_eq!(got.ok().json()["files"], 3);
    assert_eq!(project::check_results(&results), "alpha");
    assert_eq!(text(results.join("setup.txt")), "1.10\n");
    assert!(!user.folder.join("out").exists(), "it ran in a copy");
    let shown = user.run(&format!("job {id}")).ok().out;
    assert!(shown.contains("code        7 files") && shown.contains("outputs     3 files"), "{shown}");

    assert_eq!(user.get(&id).0.ok().json()["received_bytes"], 0, "a second get transfers nothing");
    fs::write(results.join("out/model.json"), "damaged").expect("written");
    user.get(&id).0.ok();
    project::check_results(&results);
}

#[test]
fn a_second_submit_sends_only_what_changed() {
    let user = Project::of(Mesh::three());
    user.write("weights.bin", noise(4 << 20));
    let sent = |script: &str| {
        user.write("run.sh", script);
        let done = user.run("--json run --wait -- sh run.sh").ok();
        assert_eq!(user.run(&format!("logs {}", id_of(&done))).ok().out, format!("{}\n", &script[5..]));
        done.json()["upload"]["sent_bytes"].as_u64().expect("a number")
    };
    let (first, second) = (sent("echo one"), sent("echo two"));
    assert!(first > 4 << 20 && second < 8 << 10, "{first}, then {second}");
}

#[test]
fn outputs_of_a_failed_job_are_kept_and_a_missing_one_is_named() {
    let user = Project::alone();
    user.write("run.sh", "mkdir out; echo half >out/state; exit 3");
    let done = user.run("--json run --wait --output out --output model.pt -- sh run.sh");
    assert_eq!((done.code, &done.json()["jobs"][0]["state"]), (1, &json!("failed")), "{done:?}");
    let (got, results) = user.get(&id_of(&done));
    assert!(
        got.code == 7 && got.json()["note"].as_str().is_some_and(|note| note.contains("model.pt")),
        "{got:?}"
    );
    assert_eq!(text(results.join("out/state")), "half\n");
}

#[test]
fn get_says_why_there_is_nothing_to_download() {
    let user = Project::alone();
    for (line, code, part) in [
        ("--hold --output out -- true", 5, "collected when it ends"),
        ("--wait -- true", 3, "keeps no outputs"),
        ("--wait --output out -- true", 7, "does not exist"),
    ] {
        let (got, results) = user.get(&id_of(&user.run(&format!("--json run {line}"))));
        assert!(got.code == code && got.out.contains(part) && !results.exists(), "{line}: {got:?}");
    }
    assert_eq!(user.run("run --workdir missing -- true").code, 2);
    for path in ["../up", "/etc", "*.pt"] {
        assert_eq!(user.run(&format!("run --output {path} -- true")).code, 2, "{path}");
    }
    let code = json!({ "tree": "ab".repeat(32), "files": 1, "bytes": 1 });
    let refused = try_submit(user.state(), &json!({ "run": "true", "code": code }).to_string(), None);
    assert_eq!(refused.expect_err("it was never uploaded").1.code, "no_such_tree");
    assert_eq!(user.job_count(), 3);
}

/// The whole answer to a `GET` over the unix socket.
fn raw_get(state: &Path, path: &str) -> String {
    let mut socket = std::os::unix::net::UnixStream::connect(state.join("api.sock")).expect("connects");
    write!(socket, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").expect("sent");
    let mut answer = String::new();
    socket.read_to_string(&mut answer).expect("an answer");
    answer
}

#[test]
fn odd_names_survive_both_ways_and_stay_text_in_the_page() {
    let user = Project::alone();
    let names: [&[u8]; 5] = [b"a b+c", b"line\r\nbreak", b"\xff\xfe", b"<img src=x>\".html", b"-rf"];
    fs::create_dir(user.folder.join("in")).expect("a folder");
    for (number, name) in names.into_iter().enumerate() {
        fs::write(user.folder.join("in").join(OsStr::from_bytes(name)), number.to_string()).expect("a file");
    }
    std::os::unix::fs::symlink("loop", user.folder.join("in/loop")).expect("a link");
    let id = id_of(&user.run("--json run --workdir . --output out --wait -- cp -a in out").ok());
    let (got, results) = user.get(&id);
    got.ok();
    for (number, name) in names.into_iter().enumerate() {
        assert_eq!(text(results.join("out").join(OsStr::from_bytes(name))), number.to_string());
    }
    assert_eq!(fs::read_link(results.join("out/loop")).expect("a link"), Path::new("loop"));

    let list = get(user.state(), &format!("/v1/jobs/{id}/outputs")).expect("a list");
    let urls = list["files"].as_array().expect("files").iter().filter_map(|file| file["url"].as_str());
    let mut contents: Vec<String> = Vec::new();
    for answer in urls.map(|url| raw_get(user.state(), url)) {
        let (head, body) = answer.split_once("\r\n\r\n").expect("a head");
        let wanted = ["content-disposition: attachment", "application/octet-stream", "nosniff"];
        assert!(wanted.iter().all(|part| head.contains(part)), "{head}");
        contents.push(body.to_owned());
    }
    contents.sort();
    assert_eq!(contents, ["0", "1", "2", "3", "4"]);
    assert!(raw_get(user.state(), &format!("/v1/jobs/{id}/output?path=../x")).starts_with("HTTP/1.1 404"));
    let page = raw_get(user.state(), &format!("/jobs/{id}"));
    assert!(page.contains("out/&lt;img src=x&gt;&quot;.html") && !page.contains("<img src=x"), "{page}");
}

#[test]
fn files_stay_out_of_regions_that_the_job_excludes() {
    let user = Project::of(Mesh::three());
    user.write("run.sh", "# private code\nprintf 'private %s' result >out; printf 'private %s\\n' log");
    let done = user.run("--json run --region us-east --region ap-south --wait -- sh run.sh").ok();
    let (got, results) = user.get(&id_of(&done));
    got.ok();
    assert_eq!(text(results.join("out")), "private result");
    until("the logs are copied", || {
        let job = job(user.state(), &id_of(&done))?;
        if job["files"]["logs"][0]["durable"] == true { Ok(()) } else { Err(job["files"].to_string()) }
    });
    for marker in ["private code", "private result", "private log"] {
        let stored = ["alpha", "beta", "gamma"].map(|name| on_disk(user.mesh.state(name), marker));
        assert_eq!(stored, [false, true, true], "{marker}");
    }
    let nowhere = user.run("--json run --region mars --workdir . -- true");
    assert_eq!(nowhere.json()["error"]["code"], "no_storage", "{nowhere:?}");
}

#[test]
fn a_folder_over_the_limit_is_refused_if_named_and_left_behind_if_not() {
    let user = Project::of(Mesh::start([Plan {
        tables: "[data]\nupload_bytes = \"1M\"\n".into(),
        ..Plan::new("alpha")
    }]));
    user.write("data/big.bin", noise(2 << 20));
    user.write("note.txt", "in place");
    let named = user.run("run --workdir . -- true");
    assert!(
        named.code == 2 && named.err.contains("data/big.bin") && named.err.contains("1 MiB"),
        "{named:?}"
    );
    assert_eq!(user.job_count(), 0);

    user.write("job.sbatch", "#!/bin/sh\n#SBATCH -o note.out\ncat note.txt\n");
    user.write("task.yaml", "workdir: .\nnum_nodes: 1\nrun: cat note.txt\n");
    let done = user.run("--json submit --wait job.sbatch").ok();
    assert!(done.err.contains("warning") && done.err.contains("data/big.bin"), "{done:?}");
    assert_eq!(user.run(&format!("logs {}", id_of(&done))).ok().out, "in place\n");
    let task = user.run("submit task.yaml");
    assert!(task.code == 2 && task.err.contains("data/big.bin"), "a task must not run in place: {task:?}");
}

#[test]
fn an_implicit_upload_is_careful_and_can_be_turned_off() {
    let user = Project::alone();
    user.write("run.sh", "ls -A");
    user.write(".env", "TOKEN=1");
    user.write(".git/HEAD", "");
    let done = user.run("--json run --wait -- sh run.sh").ok();
    assert!(done.err.contains("skipped \".env\"") && done.err.contains("skipped \".git\""), "{done:?}");
    assert_eq!(user.run(&format!("logs {}", id_of(&done))).ok().out, "run.sh\n");

    user.write("job.sbatch", "#!/bin/sh\nsh run.sh >listing\n");
    for line in ["run --no-upload -- sh run.sh", "run -- true", "slurm sbatch --no-upload -J x job.sbatch"] {
        let done = user.run(&format!("--json {line}")).ok();
        assert_eq!(ended(user.state(), &id_of(&done))["spec"]["files"], Value::Null, "{line}");
    }
    fs::remove_file(user.folder.join("listing")).expect("the script ran in place");
    let first = user.run("--json submit --key k --wait job.sbatch").ok();
    assert!(first.json()["upload"].is_object() && user.folder.join("listing").exists(), "{first:?}");
    let place = format!("in the folder {}", user.folder.canonicalize().expect("a folder").display());
    for (command, code) in [("wait", 0), ("job", 0), ("get", 3)] {
        let told = user.run(&format!("{command} {}", id_of(&first)));
        assert!(told.code == code && (told.out.contains(&place) || told.err.contains(&place)), "{told:?}");
    }
    let again = user.run("--json submit --key k job.sbatch").ok();
    assert_eq!(id_of(&again), id_of(&first), "the key holds although the job has changed the folder");
}

#[test]
fn get_names_broken_links_and_refuses_a_file_as_its_folder() {
    let user = Project::alone();
    user.write(
        "run.sh",
        "mkdir out; touch out/a; ln -s a out/good; ln -s ../run.sh out/up; ln -s / out/root",
    );
    let id = id_of(&user.run("--json run --output out --wait -- sh run.sh").ok());
    let (got, results) = user.get(&id);
    let warned = got.ok().err;
    assert_eq!(
        ["good", "up", "root"].map(|link| warned.contains(&format!("out/{link}"))),
        [false, true, true]
    );
    assert!(results.join("out/up").is_symlink());
    assert_eq!(user.run(&format!("get {id} run.sh")).code, 2);
}

#[test]
fn a_failed_job_says_what_it_may_have_lacked() {
    let user = Project::alone();
    user.write(".env", "TOKEN=1");
    let bare = user.run("run --wait -- false");
    assert!(bare.err.contains("no folder was uploaded") && bare.err.contains("starling logs "), "{bare:?}");
    assert!(!user.run("run --wait --no-upload -- false").err.contains("no folder"));
    let secret = user.run("run --wait -- cat ./.env");
    assert!(secret.err.contains("names \".env\", which is not uploaded"), "{secret:?}");

    user.write("job.yaml", "nodes: 1\nsetup: exit 1\nrun: exit 0\n");
    let setup = user.run("--json submit --wait job.yaml");
    assert!(setup.err.contains("failed setup"), "{setup:?}");
    let why = user.run(&format!("why {}", id_of(&setup))).ok().out;
    assert!(why.starts_with("failed: exited"), "{why}");

    user.write("array.yaml", "array: 1-2\nrun: echo done\n");
    let logs = user.run(&format!("logs {}", id_of(&user.run("--json submit --wait array.yaml").ok())));
    assert!(logs.code == 0 && logs.out.contains("[2] done"), "{logs:?}");
}

#[test]
fn arrays_groups_and_batches_upload_once_and_get_a_folder_per_job() {
    let user = Project::of(Mesh::three());
    user.write("run.sh", "echo \"$STARLING_ARRAY_INDEX$STARLING_GROUP\" >who");
    user.write("array.yaml", "workdir: .\narray: 3-5\nrun: sh run.sh\n");
    user.write("groups.yaml", "workdir: .\ngroups: [{name: x}, {name: y}]\nrun: sh run.sh\n");
    let done = user.run("--json submit --wait array.yaml groups.yaml").ok();
    assert_eq!(done.err.matches("uploading /").count(), 1, "{done:?}");
    for (job, parts) in [&["3", "4", "5"][..], &["x", "y"]].into_iter().enumerate() {
        let (got, results) = user.get(done.json()["jobs"][job]["id"].as_str().expect("an id"));
        got.ok();
        for part in parts {
            assert_eq!(text(results.join(part).join("who")), format!("{part}\n"));
        }
    }
}

#[test]
fn a_submit_whose_second_copy_fails_is_an_error_and_no_job_runs() {
    let mut user = Project::of(Mesh::start(["alpha", "beta"].map(Plan::new)));
    user.mesh.peer_mut("beta").terminate();
    let Some(_disk) = SmallDisk::mount(&user.mesh.state("beta").join("trees"), 1) else {
        println!("not tried: a small disk needs root");
        return;
    };
    user.mesh.peer_mut("beta").restart();
    user.mesh.agree();
    user.write("big.bin", noise(2 << 20));
    for _ in 0..2 {
        let refused = user.run("--json run --key k --workdir . -- true");
        assert_eq!(
            (refused.code, &refused.json()["error"]["code"]),
            (5, &json!("code_not_stored")),
            "{refused:?}"
        );
        assert!(refused.out.contains("beta: "), "{refused:?}");
    }
    let id = id_of(&user.run("--json jobs").ok());
    assert_eq!(in_state(user.state(), &id, &["failed"])["attempts"], json!([]));
}

#[test]
fn get_passes_over_a_corrupt_copy() {
    let user = Project::of(Mesh::start(["alpha", "beta"].map(Plan::new)));
    user.write("run.sh", "printf 'precious %s' result >out");
    let id = id_of(&user.run("--json run --wait -- sh run.sh").ok());
    let copies = files_with(&user.state().join("trees"), "precious result");
    assert!(!copies.is_empty());
    for path in copies {
        let mut bytes = fs::read(&path).expect("read");
        let at = bytes.windows(8).position(|word| word == b"precious").expect("the text");
        bytes[at] ^= 1;
        fs::remove_file(&path).expect("removed");
        fs::write(&path, bytes).expect("written");
    }
    let (got, results) = user.get(&id);
    got.ok();
    assert_eq!(text(results.join("out")), "precious result");
}

#[test]
fn a_peer_takes_an_upload_as_soon_as_it_answers() {
    let folder = tempfile::tempdir().expect("a folder");
    let project = folder.path().join("project");
    project::write(&project);
    let peer = PeerProcess::start(folder.path(), Plan::new("alpha"), None);
    cli_at(&project, &peer.state, &["run", "--workdir", ".", "--", "true"]).ok();
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn a_peer_of_the_first_release_runs_scripts_as_before() {
    let release = super::upgrade::first_release();
    let mut user = Project::of(Mesh::start([Plan { binary: release, ..Plan::new("alpha") }]));
    user.write("note.txt", "in place");
    user.write("job.sbatch", "#!/bin/sh\ncat note.txt\n");
    for line in ["run --workdir . -- true", "run --output out -- true"] {
        let refused = user.run(line);
        assert!(refused.code == 5 && refused.err.contains("older version"), "{refused:?}");
    }
    // An upgraded peer accepts the upload, but half of the record's replicas could not read such a job.
    let token = user.mesh.peers[0].token();
    let upgraded = PeerProcess::start(user.mesh.folder.path(), Plan::new("beta"), Some(&token));
    user.mesh.peers.push(upgraded);
    user.mesh.agree();
    for peer in &user.mesh.peers {
        let done = cli_at(&user.folder, &peer.state, &["--json", "submit", "--wait", "job.sbatch"]).ok();
        assert!(done.err.contains("submitted without its folder"), "{done:?}");
        assert_eq!(user.run(&format!("logs {}", id_of(&done))).ok().out, "in place\n");
    }
}
