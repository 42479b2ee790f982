//! Backups as an operator meets them: a mesh is saved while it works, erased, and restored into other peers.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::as_user::{User, add_user};
use super::conforms;
use super::harness::*;
use super::mesh::{Mesh, Plan};
use super::object_storage::minio::{Minio, section};
use super::resuming::{said, stored};
use super::round_trip::cli_at;
use super::secret_jobs::{cli_with_input, files_with};

const SECRET: &str = "hush-a-value-of-24-bytes";

/// Commits a checkpoint again and again. After a restore it says what it has found, and ends.
const TRAIN: &str = r#"step=$(cat "$CHECKPOINT_PATH/step" 2>/dev/null || echo 0)
    if [ $step != 0 ]; then echo "resumed at $step with $(cat note "$STARLING_DATA/version") and ${#TOKEN}" | xargs; exit; fi
    while step=$((step + 1)); do echo $step >"$CHECKPOINT_PATH/step"; "$STARLING_BIN" checkpoint commit --wait; sleep 0.3; done"#;

/// The operator's folder, with a key file.
struct Desk(tempfile::TempDir);

impl Desk {
    fn new() -> Self {
        let desk = Self(tempfile::tempdir().expect("a folder"));
        desk.write("key", b"a key of at least thirty-two bytes\n");
        desk
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, content: &[u8]) {
        fs::create_dir_all(self.path(name).parent().expect("a parent")).expect("a folder");
        fs::write(self.path(name), content).expect("a file");
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.path(name)).expect(name)
    }

    fn run(&self, state: &Path, line: &str) -> Out {
        cli_at(self.0.path(), state, &line.split(' ').collect::<Vec<_>>())
    }

    fn json(&self, state: &Path, line: &str, code: i32) -> Value {
        let out = self.run(state, &format!("--json {line}"));
        assert_eq!(out.code, code, "{line}: {}{}", out.out, out.err);
        out.json()
    }

    /// Submits a job file from the folder `code`, which it may upload.
    fn submit(&self, state: &Path, spec: Value) -> String {
        self.write("code/job.json", spec.to_string().as_bytes());
        let taken = cli_at(&self.path("code"), state, &["--json", "submit", "job.json"]).ok().json();
        taken["id"].as_str().unwrap_or_else(|| panic!("no id in {taken:#}")).to_owned()
    }
}

/// Bytes that neither repeat nor compress.
fn noise(bytes: usize) -> Vec<u8> {
    let mut rng = starling::base::Rng::new(7);
    (0..bytes / 16).flat_map(|_| rng.bytes16()).collect()
}

fn names(omissions: &Value) -> Vec<String> {
    let name = |one: &Value| {
        format!("{} {}", one["kind"].as_str().unwrap_or("?"), one["name"].as_str().unwrap_or("?"))
    };
    omissions.as_array().expect("a list").iter().map(name).collect()
}

#[test]
fn a_backup_taken_while_jobs_run_restores_after_all_peers_are_erased() {
    let (desk, old) = (Desk::new(), Mesh::three());
    let alpha = old.state("alpha");
    let ada = add_user(old.peer("alpha"), "ada", "member", &["vision"]);
    desk.run(alpha, "tenant set vision --gpus 3").ok();
    cli_with_input(alpha, &["secret", "set", "TOKEN"], SECRET).ok();
    desk.write("corpus/large", &noise(5 << 20));
    for version in ["first", "second"] {
        desk.write("corpus/version", version.as_bytes());
        desk.run(alpha, "data put corpus corpus").ok();
    }
    desk.write("patients/scan", b"stays-in-us-east");
    desk.run(old.state("beta"), "data put patients patients --region us-east").ok();
    desk.write("code/note", b"code\n");
    let run = "echo result >out; echo a-line-of-the-log";
    let done = desk.submit(
        alpha,
        json!({"run": run, "workdir": ".", "outputs": ["out"], "tenant": "vision", "resources": {"gpus": 1}}),
    );
    desk.run(alpha, &format!("wait {done}")).ok();
    let train = json!({"run": TRAIN, "workdir": ".", "checkpoint": {"keep": 2}, "data": ["corpus"], "secrets": ["TOKEN"]});
    let train = desk.submit(alpha, train);
    let next = submit(alpha, &json!({"run": "true", "after": [train]}).to_string());
    let first_hangs = "[ $STARLING_EPOCH != 1 ] || sleep 600";
    let array = submit(
        alpha,
        &json!({"run": format!("[ $STARLING_ARRAY_INDEX != 1 ] || {first_hangs}"), "array": "0-2%1"})
            .to_string(),
    );
    let groups = json!([{"name": "left"}, {"name": "right"}]);
    let pair =
        submit(alpha, &json!({"run": first_hangs, "communication": "async", "groups": groups}).to_string());
    let service = json!({"name": "chat", "run": "cat note && exec \"$STARLING_BIN\" work serve", "workdir": ".", "service": {"ready": "/health"}});
    desk.write("code/service.json", service.to_string().as_bytes());
    cli_at(&desk.path("code"), alpha, &["service", "apply", "service.json", "--wait"]).ok();
    for id in [&format!("{array}.1"), &pair] {
        in_state(alpha, id, &["running"]);
    }
    until("a checkpoint and the log are stored", || {
        let record = get(alpha, &format!("/v1/jobs/{done}/record"))?;
        let has_logs = record["small_logs"].is_array();
        (has_logs && !stored(alpha, &train)?.is_empty()).then_some(()).ok_or_else(|| record.to_string())
    });

    let refused = ada.run(old.peer("alpha"), &["backup", &desk.path("vault").to_string_lossy()]);
    assert!(refused.code == 5 && !desk.path("vault").exists(), "{refused:?}");
    let backup = desk.json(alpha, "backup vault --key-file key", 0);
    assert_eq!(names(&backup["left_out"]), ["dataset patients"], "{backup:#}");
    for hidden in [SECRET, "stays-in-us-east"] {
        assert!(files_with(&desk.path("vault"), hidden).is_empty(), "{hidden}");
    }
    desk.json(old.state("beta"), "backup vault-us --key-file key", 0);
    let same = desk.run(alpha, "restore vault --key-file key");
    assert!(same.code == 2 && same.err.contains("this very mesh"), "{same:?}");
    // A run that fails halfway adds no backup, and the restore below shows that it spoils none.
    fs::remove_dir(desk.path("vault/unfinished")).expect("it is empty");
    desk.write("vault/unfinished", b"in the way");
    assert_ne!(desk.run(alpha, "backup vault --key-file key").code, 0);
    let usage = |state: &Path| {
        let row = desk.json(state, "usage --tenant vision --by cluster", 0)["rows"][0].take();
        (row["group"].clone(), row["jobs"].clone(), row["gpu_hours"].clone())
    };
    let used = usage(alpha);
    assert_eq!(used.1, 1);
    drop(old);

    let us = Plan { region: "us-east", ..Plan::new("west") };
    let new = Mesh::start([Plan::new("north"), us, Plan::new("alpha")]);
    let (north, west) = (new.state("north"), new.state("west"));
    desk.write("other-key", &[7; 32]);
    let wrong = desk.run(north, "restore vault --key-file other-key");
    assert!(wrong.code == 2 && wrong.err.contains("is not the key"), "{wrong:?}");
    assert_eq!(desk.json(north, "user list", 0)["users"], json!([]));

    // With a damaged block the restore stops short, and a second run completes it.
    let blocks =
        fs::read_dir(desk.path("vault/blocks")).expect("blocks").map(|entry| entry.expect("a block").path());
    let block = blocks.max_by_key(|path| path.metadata().expect("a file").len()).expect("a block");
    let intact = fs::read(&block).expect("a block");
    fs::write(&block, [&[!intact[0]], &intact[1..]].concat()).expect("a block");
    let first = desk.json(north, "restore vault --key-file key", 7);
    assert_eq!(names(&first["failed"]), ["dataset corpus"], "{first:#}");
    assert!(first["failed"][0]["why"].to_string().contains("is damaged"), "{first:#}");
    fs::write(&block, intact).expect("a block");
    let second = desk.json(north, "restore vault --key-file key", 7);
    assert_eq!((&second["restored"], &second["failed"]), (&json!({"dataset": 1}), &json!([])), "{second:#}");
    assert_eq!(names(&second["left_out"]), ["dataset patients"]);
    let outside = desk.json(north, "restore vault-us --key-file key", 7);
    assert!(names(&outside["failed"]).contains(&"dataset patients".to_owned()), "{outside:#}");
    let inside = desk.json(west, "restore vault-us --key-file key", 0);
    assert_eq!(inside["restored"], json!({"dataset": 1}), "{inside:#}");

    let record = get(west, &format!("/v1/jobs/{done}/record")).expect("a record");
    assert_eq!(record["moved_to"].as_array().map(Vec::len), Some(3), "{record:#}");
    desk.run(west, "data get corpus@1 got-corpus").ok();
    assert!(
        desk.read("got-corpus/large") == desk.read("corpus/large")
            && desk.read("got-corpus/version") == b"first"
    );
    desk.run(west, "data get patients got-patients").ok();
    desk.run(west, &format!("get {done} got-outputs")).ok();
    assert_eq!(desk.read("got-outputs/out"), b"result\n");
    assert!(desk.run(west, &format!("logs {done}")).ok().out.contains("a-line-of-the-log"));
    assert_eq!(
        User::issue(new.peer("north"), "ada").wait_known(new.peer("west"))["tenants"],
        json!(["vision"])
    );
    assert_eq!(get(west, "/v1/tenants/vision").expect("a quota")["limits"]["gpus"], 3);
    assert_eq!(usage(west), used);

    for id in [&train, &next, &array, &pair] {
        let held = get(west, &format!("/v1/jobs/{id}/record")).expect("a record");
        assert!(held["held"].is_string() && held["placement"].is_null(), "{held:#}");
        desk.run(west, &format!("job {id} release")).ok();
    }
    let line = said(west, &train, "resumed at");
    assert!(line.ends_with("with code second and 24"), "{line}");
    for id in [&train, &next, &array, &pair] {
        succeeded(west, id);
    }
    until("the service is ready", || {
        let service = get(west, "/v1/services/chat")?;
        (service["state"] == "ready").then_some(()).ok_or_else(|| service.to_string())
    });
}

#[test]
fn a_bucket_takes_a_backup_and_a_second_one_moves_next_to_nothing() {
    let Some(minio) = Minio::start() else { return };
    let plan = |name| Plan { tables: section(&minio.endpoint), ..Plan::new(name) };
    let (desk, mut old) = (Desk::new(), Mesh::start([plan("alpha")]));
    let alpha = old.state("alpha");
    cli_with_input(alpha, &["secret", "set", "TOKEN"], SECRET).ok();
    desk.write("corpus/large", &noise(8 << 20));
    desk.run(alpha, "data put corpus corpus").ok();
    desk.write("patients/scan", b"stays-in-eu-central");
    desk.run(alpha, "data put patients patients --region eu-central").ok();

    let first = desk.json(alpha, "backup s3://bucket/mesh --key-file key", 0);
    assert!(first["left_out"][0]["why"].to_string().contains("s3.mesh_regions"), "{first:#}");
    desk.run(alpha, "data rm patients").ok();
    let second = desk.json(alpha, "backup s3://bucket/mesh --key-file key", 0);
    let moved = |backup: &Value| -> u64 {
        ["fetched_bytes", "read_bytes", "written_bytes"]
            .iter()
            .map(|key| backup[key].as_u64().expect("a count"))
            .sum()
    };
    assert!(moved(&first) > 16 << 20 && 100 * moved(&second) < moved(&first), "{first:#}{second:#}");
    assert_eq!(names(&desk.json(alpha, "backup s3://bucket/mesh", 7)["left_out"]), ["secret default/TOKEN"]);
    let path = "/v1/backup/objects?url=s3://bucket/mesh/backups";
    let (document, listed) =
        (get(alpha, "/v1/openapi.json").expect("a document"), get(alpha, path).expect("a list"));
    conforms::answer(&document, "GET", path, 200, &listed).expect("as documented");
    assert!(minio.has(&format!("mesh/backups/{}", listed["names"][2].as_str().expect("three backups"))));
    let peer = old.peer_mut("alpha");
    peer.kill();
    peer.replan(|plan| plan.tables += "tenants = ['vision']\n");
    peer.restart();
    let refused = desk.run(&peer.state, "backup s3://bucket/open-to-members --key-file key");
    assert!(refused.code == 5 && refused.err.contains("s3.tenants"), "{refused:?}");
    drop(old);

    let new = Mesh::start([plan("beta")]);
    let beta = new.state("beta");
    // A nightly backup of the empty mesh must not hide the ones that matter.
    desk.json(beta, "backup s3://bucket/mesh", 0);
    assert_eq!(desk.json(beta, "restore s3://bucket/mesh --key-file key", 7)["number"], 3);
    let restored = desk.json(beta, "restore s3://bucket/mesh --key-file key --number 2", 0);
    assert_eq!(restored["restored"], json!({"secret": 1}), "{restored:#}");
    desk.run(beta, "data get corpus got").ok();
    assert!(desk.read("got/large") == desk.read("corpus/large"));
}

#[test]
fn a_backup_repairs_the_blocks_that_it_reuses() {
    let (desk, mesh) = (Desk::new(), Mesh::start([Plan::new("alpha")]));
    let alpha = mesh.state("alpha");
    desk.write("corpus/data", &noise(64 << 10));
    desk.run(alpha, "data put corpus corpus").ok();
    desk.json(alpha, "backup vault", 0);
    let files = fs::read_dir(desk.path("vault/blocks")).expect("blocks").flatten().map(|entry| entry.path());
    let mut blocks: Vec<_> = files.map(|path| (fs::read(&path).expect("a block"), path)).collect();
    blocks.sort_by_key(|(content, _)| content.len());
    let (content, largest) = blocks.last().expect("the file's block");
    let repairs = |count: usize| {
        assert_eq!(desk.json(alpha, "backup vault", 0)["repaired_blocks"], count);
        assert!(fs::read(largest).expect("a block") == *content);
    };
    repairs(0);
    super::stored_copies::flip_a_bit(largest);
    assert!(desk.run(alpha, "backup vault --no-verify").ok().out.contains("were not read back"));
    repairs(1);
    blocks.iter().for_each(|(_, path)| fs::write(path, "").expect("emptied"));
    desk.json(alpha, "backup vault", 0);
    let new = Mesh::start([Plan::new("beta")]);
    assert_eq!(desk.json(new.state("beta"), "restore vault", 0)["restored"]["dataset"], 1);
}

/// The fixture was written by the first build with backups, and is never rewritten.
#[test]
fn a_backup_of_format_1_restores() {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("simulations/real/system/backup-1");
    let (desk, mesh) = (Desk::new(), Mesh::start([Plan::new("beta")]));
    let beta = mesh.state("beta");
    std::os::unix::fs::symlink(&fixture, desk.path("vault")).expect("a link");
    desk.json(beta, "restore vault --key-file key", 0);
    let all = json!({"secret": 1, "user": 1, "pool": 1, "tenant": 2, "dataset": 1, "job": 2, "service": 1, "usage": 1});
    assert_eq!(desk.json(beta, "restore vault --key-file key", 0)["present"], all);
    desk.run(beta, "get done got").ok();
    assert_eq!(desk.read("got/out"), b"result\n");
    desk.run(beta, "job train release").ok();
    assert_eq!(said(beta, "train", "resumed at"), "resumed at 1 with code first and 24");

    desk.write("later/backups/000001-0.json", br#"{"format": 2}"#);
    let later = desk.run(beta, "restore later");
    assert!(later.code == 2 && later.err.contains("has format 2"), "{later:?}");
}
