//! Keeping and deleting jobs, and what makes room on a small disk.

use std::fs;
use std::path::Path;

use super::harness::*;
use super::mesh::{Mesh, PeerProcess, Plan, SmallDisk};

fn finished(state: &Path, spec: &str) -> String {
    let id = submit(state, spec);
    cli(state, &["wait", &id, "--timeout", "120s"]).ok();
    id
}

fn trees(state: &Path) -> usize {
    fs::read_dir(state.join("trees/complete")).expect("reads").count()
}

fn holds(condition: bool) -> Result<(), String> {
    condition.then_some(()).ok_or_else(String::new)
}

#[test]
fn a_job_is_deleted_with_its_files_once_nothing_keeps_or_needs_it() {
    let mesh = Mesh::start(["alpha", "beta"].map(Plan::new));
    let (state, other) = (mesh.state("alpha"), mesh.state("beta"));
    let refused = |id: &str, why: &str| {
        let out = cli(state, &["job", "rm", id]);
        assert!(out.code == 5 && out.err.contains(why), "{why}: {out:?}");
    };
    let array = finished(state, "{array: 3, outputs: out, run: 'echo $STARLING_ARRAY_INDEX > out'}");
    let (first, last) = (format!("{array}.0"), format!("{array}.2"));
    let shown = job(state, &array).expect("a job");
    let expiry = shown["finished_at_ms"].as_u64().map(|at| at + 30 * 86_400_000);
    assert_eq!(shown["expires_at_ms"].as_u64().expect("it expires"), expiry.expect("it has ended"));
    assert_eq!(job(state, &first).expect("a job")["expires_at_ms"], shown["expires_at_ms"]);

    cli(other, &["job", "keep", &array]).ok();
    assert!(cli(state, &["job", &first]).ok().out.contains("never, because it is kept"));
    [&array, &first].into_iter().for_each(|id| refused(id, "job keep --undo"));
    assert!(cli(state, &["job", &array, "keep", "--undo"]).ok().out.contains("expires at"));

    let part = cli(state, &["--json", "job", "keep", &last]).ok().json()["jobs"][0]["id"].take();
    let removal = cli(other, &["--json", "job", "rm", &array]).ok().json()["jobs"][0].take();
    assert_eq!((&removal["deleted"], &removal["kept"]), (&3.into(), &1.into()));
    assert_eq!(cli(state, &["job", &array]).code, 3);
    until("only the kept job has files", || holds([state, other].map(trees) == [1, 1]));
    let part = part.as_str().expect("an id");
    cli(state, &["get", part, mesh.folder.path().join("got").to_str().expect("a path")]).ok();
    cli(state, &["job", "keep", "--undo", part]).ok();
    assert_eq!(cli(state, &["job", "rm", &array, part]).code, 3, "one of them is gone already");
    until("no files are left", || holds([state, other].map(trees) == [0, 0]));
}

#[test]
fn garbage_makes_room_and_deleting_reopens_a_full_disk() {
    let folder = tempfile::tempdir().expect("a folder");
    let Some(disk) = SmallDisk::mount(&folder.path().join("disk"), 100) else {
        eprintln!("not tried: only root may mount a small file system");
        return;
    };
    let plan = Plan { tables: "[limits]\ndisk_reserve = \"16MiB\"\n".into(), ..Plan::new("alpha") };
    let peer = PeerProcess::start(&disk.0, plan, None);
    let state = &peer.state;
    let is_full = |wanted: bool| {
        until("the peer notices", || {
            holds(get(state, "/v1/peer")?["disk_full"].as_bool().unwrap_or(false) == wanted)
        })
    };
    let scratch = finished(state, "run: head -c 80M /dev/zero > scratch");
    until("the scratch folder is deleted", || {
        holds(!state.join(format!("attempts/{scratch}-1/run")).exists())
    });
    is_full(false);

    // There is no room for a second copy of this, and it leaves less than the reserve.
    let model = finished(state, "{outputs: model, run: head -c 88M /dev/zero > model}");
    is_full(true);
    cli(state, &["job", "rm", &model]).ok();
    is_full(false);

    let set = folder.path().join("set");
    fs::create_dir(&set).expect("a folder");
    fs::write(set.join("file"), vec![1; 20 << 20]).expect("written");
    cli(state, &["data", "put", "set", set.to_str().expect("a path")]).ok();
    fs::write(disk.0.join("filler"), vec![1; 68 << 20]).expect("written");
    is_full(true);
    cli(state, &["data", "rm", "set"]).ok();
    is_full(false);
    drop(peer);
}

#[test]
fn a_peer_without_root_deletes_locked_scratch_and_stores_a_last_checkpoint_that_fits_only_once() {
    let folder = tempfile::tempdir().expect("a folder");
    let Some(disk) = SmallDisk::mount(&folder.path().join("disk"), 40) else {
        eprintln!("not tried: only root may mount a small file system");
        return;
    };
    // The build's folder may be closed to other users.
    let (binary, user) = (folder.path().join("starling"), Some(65_534));
    fs::hard_link(starling_exe(), &binary)
        .or_else(|_| fs::copy(starling_exe(), &binary).map(drop))
        .expect("a binary");
    std::os::unix::fs::chown(folder.path(), user, user).expect("the peer's");
    let tables = "[limits]\ndisk_reserve = \"12MiB\"\n".into();
    let peer = PeerProcess::start(&disk.0, Plan { tables, binary, user, ..Plan::new("alpha") }, None);
    let state = &peer.state;
    let scratch =
        finished(state, "run: mkdir -p a/b; head -c 18M /dev/zero >a/b/c; chmod 0 a/b; chmod 500 a .");
    until("the scratch folder is deleted", || {
        holds(!state.join(format!("attempts/{scratch}-1/run")).exists())
    });
    finished(state, "checkpoint: auto\nrun: head -c 16M /dev/zero >$CHECKPOINT_PATH/model");
    assert_eq!(trees(state), 1);
}
