//! Stored datasets reach jobs at peers that share no files: while they queue, as a stream, and version by version.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use starling::base::Rng;

use super::harness::{cli, in_state, job, of_attempts, submit, succeeded, until};
use super::mesh::{Mesh, Plan};
use super::podman::{IMAGE, Podman};

const KIB: usize = 1024;

/// Writes files of random bytes, and stores them at alpha alone.
fn put(mesh: &Mesh, name: &str, files: &[(&str, usize)]) -> PathBuf {
    let folder = mesh.folder.path().join("sources").join(name);
    for (file, bytes) in files {
        let mut rng = Rng::new(name.bytes().chain(file.bytes()).fold(0, |seed, b| seed * 31 + u64::from(b)));
        let (path, content) = (folder.join(file), (0..bytes / 8).flat_map(|_| rng.u64().to_le_bytes()));
        fs::create_dir_all(path.parent().expect("a parent")).expect("a folder");
        fs::write(path, content.collect::<Vec<u8>>()).expect("written");
    }
    cli(mesh.state("alpha"), &["data", "put", name, &folder.display().to_string(), "--copies", "1"]).ok();
    folder
}

/// Alpha sends slowly, so that a test can see a transfer under way.
fn slow_mesh() -> Mesh {
    let tables = "[data]\ntcp = false\nudp_rate = \"512KiB\"\n".into();
    Mesh::start([Plan { tables, ..Plan::new("alpha") }, Plan::new("beta"), Plan::new("gamma")])
}

fn at_beta(mesh: &Mesh, keys: &str, script: &str) -> String {
    let script = serde_json::json!(format!("set -e; {script}"));
    submit(mesh.state("alpha"), &format!("placement: {{clusters: [beta]}}\n{keys}\nrun: {script}\n"))
}

fn log(mesh: &Mesh, id: &str) -> String {
    cli(mesh.state("alpha"), &["logs", id]).out
}

fn logged(mesh: &Mesh, id: &str, line: &str) {
    until(line, || Some(log(mesh, id)).filter(|log| log.contains(line)).ok_or_else(|| log(mesh, id)));
}

fn entries(folder: &Path) -> usize {
    fs::read_dir(folder).map_or(0, Iterator::count)
}

#[test]
fn queued_jobs_share_one_copy_across_a_crash() {
    let mut mesh = slow_mesh();
    let source = put(&mesh, "corpus", &[("a", 1024 * KIB), ("b/c", 1024 * KIB), ("d", 2048 * KIB)]);
    let script = format!("diff -r {} \"$STARLING_DATA\"; echo \"$STARLING_DATA\"", source.display());
    let ids = [(); 3].map(|()| at_beta(&mesh, "data: corpus\nresources: {gpus: 4}", &script));
    let arrived = until("`job` shows progress", || {
        let job = job(mesh.state("gamma"), &ids[0])?;
        let done = job["staging"]["parts"][0]["done"].as_u64().filter(|done| *done >= 1 << 20);
        done.filter(|_| job["state"] == "pending").ok_or(job.to_string())
    });
    let why = cli(mesh.state("gamma"), &["why", &ids[1]]).ok().out;
    assert!(why.contains("it waits until beta has fetched corpus@1"), "{why}");
    mesh.peer_mut("beta").kill();
    mesh.peer_mut("beta").restart();

    let paths = ids.map(|id| (succeeded(mesh.state("alpha"), &id), log(&mesh, &id)).1);
    assert!(paths.iter().all(|path| *path == paths[0]), "{paths:?}");
    let file = Path::new(paths[0].trim()).join("a");
    assert!(
        file.starts_with(mesh.state("beta")) && file.metadata().expect("cached").permissions().readonly()
    );
    let metrics = super::seeing::metrics(&mesh, "beta");
    let fetched = metrics.lines().find_map(|line| line.strip_prefix("starling_data_fetched_bytes_total "));
    let fetched: u64 = fetched.and_then(|text| text.parse().ok()).expect("a counter");
    assert!(fetched <= (4 << 20) - arrived + 1024, "{fetched} more after {arrived}");
    until("beta's copy is gossiped", || {
        let shown = cli(mesh.state("gamma"), &["data", "show", "corpus"]).ok().out;
        shown.contains("beta").then_some(()).ok_or(shown)
    });
}

#[test]
fn a_stream_starts_at_once_and_goes_on_after_a_restart() {
    let mut mesh = slow_mesh();
    let source = put(&mesh, "clips", &[("1", 8 * KIB), ("2", 1024 * KIB), ("3", 2048 * KIB)]);
    let script = format!(
        "cd \"$STARLING_DATA\"; [ ! -e 3 ]; for n in 1 2 3; do $STARLING_BIN data wait $n; cmp $n {}/$n; echo got $n; done; \
         $STARLING_BIN data wait .; $STARLING_BIN data wait 4 2>/dev/null || echo exit $?",
        source.display()
    );
    let id = at_beta(&mesh, "data: [{uri: clips, stage: stream}]", &script);
    let hasty = at_beta(&mesh, "data: [{uri: clips, stage: stream}]", "true");
    for command in ["wait", "job", "logs"] {
        let said = cli(mesh.state("alpha"), &[command, &hasty]).ok();
        assert!(
            [&said.out, &said.err].iter().any(|text| text.contains("before the stream of dataset clips")),
            "{said:?}"
        );
    }
    logged(&mesh, &id, "got 1");
    mesh.peer_mut("beta").kill();
    mesh.peer_mut("beta").restart();
    assert_eq!(of_attempts(&succeeded(mesh.state("alpha"), &id), "cluster"), ["beta"]);
    assert_eq!(log(&mesh, &id), "got 1\ngot 2\ngot 3\nexit 3\n");
}

#[test]
fn a_follower_gets_new_versions_beside_the_old_one_also_after_a_restart() {
    let mut mesh = Mesh::three();
    put(&mesh, "feed", &[("one", KIB)]);
    let script = "old=$(readlink \"$STARLING_DATA\"); until [ -e \"$STARLING_DATA/two\" ]; do sleep 0.1; done; \
                  echo old $(ls \"$old\"); until [ -e \"$STARLING_DATA/three\" ]; do sleep 0.1; done";
    let id = at_beta(&mesh, "data: [{uri: feed, stage: follow}]", script);
    in_state(mesh.state("alpha"), &id, &["running"]);
    put(&mesh, "feed", &[("two", KIB)]);
    logged(&mesh, &id, "old one\n");
    mesh.peer_mut("beta").kill();
    mesh.peer_mut("beta").restart();
    put(&mesh, "feed", &[("three", KIB)]);
    assert_eq!(of_attempts(&succeeded(mesh.state("alpha"), &id), "cluster"), ["beta"]);
    let data = mesh.state("beta").join("data");
    let links = || {
        fs::read_dir(data.join("feed")).expect("mirrors").flatten().filter(|e| e.path().is_symlink()).count()
    };
    let left = || links() + entries(&data.join("_attempts"));
    until("the link is removed", || (left() == 0).then_some(()).ok_or(left().to_string()));
}

#[test]
fn the_caches_evict_only_what_is_not_in_use_and_say_what_does_not_fit() {
    let fast = tempfile::tempdir().expect("a folder");
    let tables = format!(
        "[data]\ncache_bytes = \"100KiB\"\n[node_cache]\npath = \"{}\"\nbytes = \"70KiB\"\n",
        fast.path().display()
    );
    let mesh = Mesh::start([Plan::new("alpha"), Plan { tables, ..Plan::new("beta") }]);
    let alpha = mesh.state("alpha");
    for (name, kib) in [("first", 64), ("second", 64), ("huge", 200)] {
        put(&mesh, name, &[("file", kib * KIB)]);
    }
    let huge = cli(alpha, &["run", "--data", "huge", "--cluster", "beta", "--", "true"]);
    assert!(huge.code != 0 && huge.err.contains("its cache holds only 100 KiB"), "{huge:?}");

    let go = mesh.folder.path().join("go");
    let script = format!(
        "echo \"$STARLING_DATA\"; until [ -e {} ]; do sleep 0.1; done; cat \"$STARLING_DATA/file\" | wc -c",
        go.display()
    );
    let first = at_beta(&mesh, "data: first", &script);
    in_state(alpha, &first, &["running"]);
    let second = at_beta(&mesh, "data: second", &script);
    until("`why` says that the cache is in use", || {
        let why = cli(alpha, &["why", &second]).ok().out;
        why.contains("files in use take 64 KiB").then_some(()).ok_or(why)
    });
    fs::write(&go, "").expect("written");
    let [first, second] = [first, second].map(|id| (succeeded(alpha, &id), log(&mesh, &id)).1);
    for log in [&first, &second] {
        assert!(log.starts_with(&fast.path().display().to_string()) && log.ends_with("\n65536\n"), "{log}");
    }
    let exists = |log: &str| Path::new(log.lines().next().expect("a path")).exists();
    assert!(!exists(&first) && exists(&second));
}

#[test]
fn a_durable_copy_that_a_job_has_changed_is_repaired() {
    let unconfined = Plan { tables: "[isolation]\nmode = \"off\"\n".into(), ..Plan::new("beta") };
    let mesh = Mesh::start([Plan::new("alpha"), unconfined]);
    let source = put(&mesh, "labels", &[("file", KIB)]);
    cli(mesh.state("alpha"), &["data", "pin", "labels", "beta"]).ok();
    let script = "cd \"$STARLING_DATA\"; chmod u+w file; echo oops >>file; pwd";
    let id = at_beta(&mesh, "data: labels", script);
    succeeded(mesh.state("alpha"), &id);
    let (file, right) = (Path::new(log(&mesh, &id).trim()).join("file"), fs::read(source.join("file")).ok());
    until("the copy is right again", || {
        (fs::read(&file).ok() == right).then_some(()).ok_or(mesh.peer("beta").words())
    });
}

#[test]
fn a_container_reads_its_datasets_and_cannot_write_them() {
    let Some(podman) = Podman::to_try("datasets in a container") else { return };
    let fast = tempfile::tempdir().expect("a folder");
    let (program, cache) = (podman.program.display(), fast.path().display());
    let tables = format!("[local]\ncontainer_runtime = \"{program}\"\n[node_cache]\npath = \"{cache}\"\n");
    let mesh = Mesh::start([Plan::new("alpha"), Plan { tables, ..Plan::new("beta") }]);
    for name in ["fixed", "streamed", "feed"] {
        put(&mesh, name, &[("one", KIB)]);
    }
    let keys = format!(
        "image: {IMAGE}\ndata: [fixed, {{uri: streamed, stage: stream}}, {{uri: feed, stage: follow}}]"
    );
    let script = "for set in $STARLING_DATA; do $STARLING_BIN data wait $set/one; touch $set/one && exit 1; done; \
                  echo read; until [ -e $set/two ]; do sleep 0.1; done";
    let id = at_beta(&mesh, &keys, script);
    logged(&mesh, &id, "read\n");
    put(&mesh, "feed", &[("two", KIB)]);
    succeeded(mesh.state("alpha"), &id);
    let cached =
        fs::read_dir(fast.path()).expect("a folder").flatten().map(|entry| entry.path().join("files/one"));
    let modes: Vec<u32> =
        cached.filter_map(|file| Some(file.metadata().ok()?.permissions().mode() & 0o777)).collect();
    assert_eq!(modes, [0o444], "only the fixed dataset is copied to the node");
}
