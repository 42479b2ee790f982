//! Tests that stored files outlive flipped bits, lost holders and removals, and that Starling tells the truth about them.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::harness::*;
use super::mesh::{Mesh, Plan};

const BYTES: usize = 64 << 10;

/// Stores a dataset whose only file repeats its name, and returns the folder that it came from.
fn put(mesh: &Mesh, at: &str, name: &str, flags: &[&str]) -> String {
    let folder = mesh.folder.path().join(format!("source-{name}"));
    fs::create_dir_all(&folder).expect("a folder");
    fs::write(folder.join("data"), name.bytes().cycle().take(BYTES).collect::<Vec<u8>>()).expect("a file");
    let folder = folder.display().to_string();
    cli(mesh.state(at), &[&["data", "put", name, &folder], flags].concat()).ok();
    folder
}

fn version(state: &Path, name: &str) -> Value {
    cli(state, &["--json", "data", "show", name]).ok().json()["versions"][0].take()
}

fn stored_file(state: &Path, name: &str) -> PathBuf {
    let tree = version(state, name)["tree"].as_str().expect("an id").to_owned();
    state.join("trees/complete").join(tree).join("files/data")
}

/// Corrupts a copy as a disk would, without changing its size or time.
pub fn flip_a_bit(file: &Path) {
    let (mut bytes, modified) = (fs::read(file).expect("reads"), file.metadata().and_then(|m| m.modified()));
    bytes[BYTES / 2] ^= 1;
    fs::set_permissions(file, std::os::unix::fs::PermissionsExt::from_mode(0o600)).expect("ours");
    fs::write(file, bytes).expect("writes");
    fs::File::open(file).and_then(|file| file.set_modified(modified?)).expect("sets the time");
}

fn assert_intact(mesh: &Mesh, at: &str, name: &str) {
    let folder = tempfile::tempdir().expect("a folder");
    cli(mesh.state(at), &["data", "get", name, folder.path().to_str().expect("UTF-8")]).ok();
    let source = mesh.folder.path().join(format!("source-{name}/data"));
    assert!(fs::read(folder.path().join("data")).ok() == fs::read(source).ok(), "{name} differs");
}

fn shows(state: &Path, args: &[&str], words: &[&str]) -> Out {
    until(&format!("`{}` says {words:?}", args.join(" ")), || {
        let out = cli(state, args);
        let said = out.out.clone() + &out.err;
        if words.iter().all(|word| said.contains(word)) { Ok(out) } else { Err(said) }
    })
}

#[test]
fn a_verification_and_a_removal_repair_the_copy_that_stays() {
    let mut mesh = Mesh::start(["alpha", "beta"].map(Plan::new));
    let alpha = mesh.state("alpha").to_owned();
    put(&mesh, "alpha", "corpus", &["--tenant", "vision"]);
    until("both copies are counted", || {
        let report = get(&alpha, "/v1/storage")?;
        let used = json!({"tenant": "vision", "kind": "datasets", "bytes": BYTES});
        let has_it = |cluster: &&Value| cluster["uses"].as_array().is_some_and(|uses| uses.contains(&used));
        let clusters = report["clusters"].as_array().into_iter().flatten();
        if clusters.filter(has_it).count() == 2 { Ok(()) } else { Err(report.to_string()) }
    });
    flip_a_bit(&stored_file(mesh.state("beta"), "corpus"));
    for corrupt in [1, 0] {
        let verified = cli(&alpha, &["--json", "storage", "verify"]).ok().json();
        assert_eq!((&verified["corrupt"], &verified["faults"]["named"]), (&json!(corrupt), &json!([])));
    }

    // No member can take a new copy, so only a verification can save the dataset.
    flip_a_bit(&stored_file(&alpha, "corpus"));
    cli(&alpha, &["member", "remove", "beta"]).ok();
    mesh.peer_mut("beta").kill();
    assert_intact(&mesh, "alpha", "corpus");
}

#[test]
fn a_cached_copy_is_adopted_if_it_is_intact_and_what_is_lost_is_called_lost() {
    let mut mesh = Mesh::three();
    let (alpha, beta) = (mesh.state("alpha").to_owned(), mesh.state("beta").to_owned());
    let sources = ["cached", "rotten", "gone"].map(|name| put(&mesh, "gamma", name, &["--copies", "1"]));
    for name in ["cached", "rotten"] {
        cli(&alpha, &["data", "prefetch", name, "beta"]).ok();
    }
    flip_a_bit(&stored_file(&beta, "rotten"));
    mesh.peer_mut("gamma").kill();
    shows(&alpha, &["storage"], &["unreachable", "dataset gone@1", "gamma, which cannot be reached"]);
    shows(&alpha, &["data", "show", "gone"], &[" unreachable "]);
    shows(&alpha, &["member", "remove", "--force", "gamma"], &[" or dataset"]);

    shows(&alpha, &["data", "show", "cached"], &[" durable ", "beta"]);
    assert_intact(&mesh, "alpha", "cached");
    let lost = shows(&beta, &["storage"], &["dataset gone@1", "dataset rotten@1", "left the mesh"]);
    assert!(!lost.out.contains("dataset cached"), "{lost:?}");
    let answers: [(&[&str], &str); 6] = [
        (&["doctor"], "lost: dataset "),
        (&["incidents"], "files-lost"),
        (&["data", "show", "rotten"], " lost "),
        (&["data", "get", "gone", &sources[2]], "the files are lost"),
        (&["run", "--no-upload", "--data", "gone", "--", "true"], "dataset gone@1 is lost"),
        (&["storage", "verify"], "dataset rotten@1"),
    ];
    for (command, words) in answers {
        let out = shows(&alpha, command, &[words]);
        assert_eq!(out.code == 0, matches!(command, ["incidents"] | ["data", "show", _]), "{out:?}");
    }
    assert_eq!(version(&alpha, "gone")["durable"], false);

    // Both remedies that the hint names work.
    put(&mesh, "alpha", "gone", &[]);
    cli(&alpha, &["data", "rm", "rotten"]).ok();
    assert_intact(&mesh, "beta", "gone");
    shows(&beta, &["doctor"], &["no stored files are known to be lost"]);
}

#[test]
fn trees_that_are_copied_from_a_lost_peer_are_adopted() {
    let mut mesh = Mesh::three();
    let alpha = mesh.state("alpha").to_owned();
    put(&mesh, "gamma", "corpus", &["--copies", "1"]);
    mesh.peer_mut("gamma").kill();
    shows(&alpha, &["member", "remove", "--force", "gamma"], &["no longer in the mesh"]);
    shows(&alpha, &["data", "show", "corpus"], &[" lost "]);
    mesh.peer_mut("beta").kill();
    for tree in fs::read_dir(mesh.state("gamma").join("trees/complete")).expect("its trees").flatten() {
        fs::rename(tree.path(), mesh.state("beta").join("trees/complete").join(tree.file_name()))
            .expect("moves");
    }
    mesh.peer_mut("beta").restart();
    shows(&alpha, &["data", "show", "corpus"], &[" durable "]);
    assert_intact(&mesh, "alpha", "corpus");
}
