//! Stored datasets as users see them: `starling data`, versions in jobs, restrictions and storage quotas. Each peer has
//! a folder of its own, and the sources are deleted once they are stored.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use axum::http::Method;
use serde_json::{Value, json};

use super::harness::{Out, ask, cli, job, submit, succeeded, try_submit, until};
use super::mesh::{Mesh, Plan};
use super::round_trip::{cli_at, logs_are_copied, settled, text};

/// Bytes that neither repeat nor compress.
fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    };
    (0..bytes / 8).flat_map(|_| next()).collect()
}

/// Writes files into a folder of the mesh's laptop, and returns the folder.
fn folder(mesh: &Mesh, name: &str, files: &[(&str, &[u8])]) -> String {
    let folder = mesh.folder.path().join("laptop").join(name);
    fs::create_dir_all(&folder).unwrap();
    for (path, content) in files {
        fs::create_dir_all(folder.join(path).parent().unwrap()).unwrap();
        fs::write(folder.join(path), content).unwrap();
    }
    folder.display().to_string()
}

fn data(mesh: &Mesh, at: &str, args: &[&str]) -> Out {
    cli(mesh.state(at), &[&["--json", "data"], args].concat())
}

/// Asserts that a command failed with this exit code and error code, and that its message has these words.
#[track_caller]
fn refused(out: &Out, exit: i32, code: &str, words: &str) {
    let error = &out.json()["error"];
    assert_eq!((out.code, error["code"].as_str()), (exit, Some(code)), "{out:?}");
    assert!(format!("{} {}", error["message"], error["details"]).contains(words), "{out:?}");
}

fn holders(version: &Value) -> BTreeSet<&str> {
    let confirmed = version["copies"].as_array().unwrap().iter().filter(|copy| copy["confirmed"] == true);
    confirmed.map(|copy| copy["cluster"].as_str().unwrap()).collect()
}

/// The version of its first dataset that a job was given.
fn version_of(state: &Path, id: &str) -> Value {
    job(state, id).unwrap()["files"]["datasets"][0]["version"].take()
}

/// The files below a folder that contain these bytes.
fn containing(folder: &Path, bytes: &[u8]) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let search = |path: PathBuf| match fs::symlink_metadata(&path) {
        Ok(meta) if meta.is_dir() => containing(&path, bytes),
        Ok(meta) if meta.is_file() => {
            let found = fs::read(&path).unwrap_or_default().windows(bytes.len()).any(|part| part == bytes);
            found.then_some(path).into_iter().collect()
        }
        _ => Vec::new(),
    };
    paths.flat_map(search).collect()
}

#[test]
fn versions_are_immutable_durable_and_never_numbered_twice() {
    let mut mesh = Mesh::three();
    let large = noise(1, 3 << 20);
    let files: [(&str, &[u8]); 4] =
        [("large", &large), ("a/label", b"one"), (".gitignore", b"large\n"), (".git/HEAD", b"kept")];
    let source = folder(&mesh, "corpus", &files);
    let first = data(&mesh, "alpha", &["put", "corpus", &source]).ok().json();
    assert_eq!(
        (&first["version"], &first["files"], holders(&first).len()),
        (&json!(1), &json!(4), 2),
        "{first}"
    );
    let again = data(&mesh, "alpha", &["put", "corpus", &source]).ok().json();
    assert_eq!((&again["version"], &again["created"]), (&json!(1), &json!(false)));

    let held = "hold: true\nrun: 'true'\ndata: [corpus]";
    let keyed = try_submit(mesh.state("beta"), held, Some("key")).unwrap();
    folder(&mesh, "corpus", &[("a/label", b"two")]);
    let second = data(&mesh, "alpha", &["put", "corpus", &source]).ok().json();
    assert!(second["version"] == 2 && second["sent_bytes"].as_u64().unwrap() < 20_000, "{second}");
    fs::remove_dir_all(&source).unwrap();

    // A job keeps its version, also when its key is repeated, and every way to submit resolves the name.
    let gamma = mesh.state("gamma");
    assert_eq!(try_submit(gamma, held, Some("key")).unwrap(), keyed);
    assert_eq!(version_of(gamma, &keyed), 1);
    assert!(cli(gamma, &["job", &keyed]).ok().out.contains("corpus@1 (4 files"));
    let batch = json!({"jobs": [
        {"hold": true, "run": "true", "data": "corpus", "array": 2},
        {"hold": true, "run": "true", "data": "corpus@3"},
    ]});
    let batch = ask(gamma, Method::POST, "/v1/submissions", Some(batch.to_string().as_bytes()), &[]).unwrap();
    let array = batch["jobs"][0]["id"].as_str().unwrap_or_else(|| panic!("{batch}"));
    assert_eq!(version_of(gamma, array), 2);
    assert_eq!(batch["jobs"][1]["error"]["message"], "dataset corpus has no version 3");
    let dry = |entry: &str| cli(gamma, &["--json", "run", "--dry-run", "--data", entry, "--", "true"]);
    refused(&dry("corpus@9"), 3, "no_such_dataset", "no version 9");
    refused(&dry("other:stream"), 3, "no_such_dataset", "no dataset other");

    refused(&data(&mesh, "gamma", &["rm", "corpus@1"]), 5, "refused", &keyed[..8]);
    cli(gamma, &["cancel", &keyed]).ok();
    until("nothing uses version 1", || {
        Some(data(&mesh, "gamma", &["rm", "corpus@1"])).filter(|out| out.code == 0).ok_or_else(String::new)
    });
    refused(&dry("corpus@1"), 3, "no_such_dataset", "corpus@1 was removed");

    // The peer that took the put dies.
    mesh.peer_mut("alpha").kill();
    let copy = folder(&mesh, "copy", &[]);
    data(&mesh, "gamma", &["get", "corpus", &copy]).ok();
    assert_eq!(text(&Path::new(&copy).join("a/label")), "two");
    assert!(fs::read(Path::new(&copy).join("large")).unwrap() == large);
    mesh.peer_mut("alpha").restart();
    mesh.agree();

    refused(&data(&mesh, "beta", &["rm", "corpus"]), 5, "refused", "unfinished jobs");
    data(&mesh, "beta", &["rm", "corpus", "--force"]).ok();
    assert_eq!(data(&mesh, "gamma", &["list"]).ok().json()["datasets"], json!([]));
    assert_eq!(data(&mesh, "gamma", &["put", "corpus", &copy]).ok().json()["version"], 3);
}

#[test]
fn racing_puts_get_versions_of_their_own_and_stay_within_the_quota() {
    let mesh = Mesh::three();
    let race = |round: u64, name: fn(&str) -> String| -> Vec<Out> {
        let put = |(seed, at): (u64, &str)| {
            let source = folder(&mesh, at, &[("file", &noise(seed, 40 << 10))]);
            data(&mesh, at, &["put", &name(at), &source, "--tenant", "lab"])
        };
        std::thread::scope(|scope| {
            let puts = (round * 3..).zip(["alpha", "beta", "gamma"]).map(|one| scope.spawn(move || put(one)));
            puts.collect::<Vec<_>>().into_iter().map(|put| put.join().unwrap()).collect()
        })
    };
    let versions =
        race(1, |_| "shared".into()).into_iter().map(|out| out.ok().json()["version"].as_u64().unwrap());
    assert_eq!(versions.collect::<BTreeSet<_>>(), [1, 2, 3].into());

    let same = folder(&mesh, "same", &[("file", b"the same at every peer")]);
    std::thread::scope(|scope| {
        for at in ["alpha", "beta", "gamma"] {
            let (mesh, same) = (&mesh, &same);
            scope.spawn(move || assert_eq!(data(mesh, at, &["put", "same", same]).ok().json()["version"], 1));
        }
    });

    // There is room for one more.
    let storage = |at: &str, args: &[&str]| {
        cli(mesh.state(at), &[&["--json", "tenant"], args].concat()).ok().json()["storage"].take()
    };
    assert_eq!(storage("alpha", &["set", "lab", "--storage", "190KiB"])["used_bytes"], 120 << 10);
    let (stored, over): (Vec<Out>, Vec<Out>) =
        race(2, |at| format!("of-{at}")).into_iter().partition(|out| out.code == 0);
    assert_eq!(stored.len(), 1, "{stored:?} {over:?}");
    over.iter().for_each(|out| refused(out, 2, "over_quota", "uses 160"));
    assert!(cli(mesh.state("beta"), &["tenant", "list"]).ok().out.contains("160 KiB/190 KiB"));

    let source = folder(&mesh, "more", &[("file", &noise(20, 40 << 10))]);
    data(&mesh, "beta", &["put", "theirs", &source, "--tenant", "other"]).ok();
    refused(
        &data(&mesh, "beta", &["put", "shared", &source, "--tenant", "other"]),
        5,
        "refused",
        "tenant lab",
    );
    refused(&data(&mesh, "beta", &["put", "shared", &source]), 2, "over_quota", "tenant lab");
    data(&mesh, "gamma", &["rm", stored[0].json()["name"].as_str().unwrap()]).ok();
    data(&mesh, "beta", &["put", "shared", &source]).ok();
    assert_eq!(storage("gamma", &["set", "lab", "--gpus", "2"])["limit_bytes"], 190 << 10);
    assert_eq!(storage("gamma", &["set", "lab", "--storage", "none"]), Value::Null);
}

#[test]
fn restricted_data_and_what_its_jobs_write_never_reach_a_peer_outside() {
    const SECRET: &[u8] = b"a patient's record";
    let eu = |name| Plan { region: "eu", compliance: &["gdpr"], ..Plan::new(name) };
    let mesh = Mesh::start([eu("alpha"), Plan { region: "us", ..eu("beta") }, eu("gamma")]);
    let source = folder(&mesh, "scans", &[("record", SECRET)]);
    let put = ["put", "scans", &source, "--region", "eu", "--compliance", "gdpr"];
    let inside = "beta is outside; use alpha or gamma";
    refused(&data(&mesh, "beta", &put), 5, "restricted", inside);
    refused(
        &data(&mesh, "alpha", &["put", "scans", &source, "--compliance", "hipaa"]),
        5,
        "restricted",
        "no live cluster",
    );
    let version = data(&mesh, "alpha", &put).ok().json();
    assert_eq!(holders(&version), ["alpha", "gamma"].into());
    refused(
        &data(&mesh, "alpha", &["put", "scans", &source, "--region", "eu,us"]),
        5,
        "refused",
        "cannot change",
    );
    refused(&data(&mesh, "beta", &put[..3]), 5, "restricted", inside);
    refused(&data(&mesh, "beta", &["get", "scans", &folder(&mesh, "copy", &[])]), 5, "refused", inside);
    for command in ["prefetch", "pin"] {
        refused(&data(&mesh, "alpha", &[command, "scans", "gamma", "beta"]), 5, "restricted", inside);
    }

    // Requests that the command line would not send.
    let (beta, tree) = (mesh.state("beta"), version["tree"].as_str().unwrap());
    let post =
        |path: &str, body: &str| ask(beta, Method::POST, path, Some(body.as_bytes()), &[]).unwrap_err().1;
    assert_eq!(post(&format!("/v1/datasets/scans/trees/{tree}/offer"), "").code, "restricted");
    assert_eq!(post("/v1/local/prefetch", r#"{"name": "scans", "version": 1}"#).code, "restricted");
    for (spec, words) in [
        ("data: [scans]\nplacement: {regions: [us]}".to_owned(), "limited to region us"),
        (format!("code: {{tree: '{tree}', files: 1, bytes: {}}}", SECRET.len()), "this is dataset scans"),
        (format!("files: {{datasets: [{{name: scans, tree: '{tree}'}}]}}"), "files"),
    ] {
        let error = post("/v1/jobs", &format!("run: x\n{spec}"));
        assert!(error.code == "invalid_spec" && error.details.concat().contains(words), "{error:?}");
    }
    let as_code = format!("run: x\ncode: {{tree: '{tree}', files: 1, bytes: {}}}", SECRET.len());
    let at_holder = ask(mesh.state("alpha"), Method::POST, "/v1/jobs", Some(as_code.as_bytes()), &[]);
    assert!(at_holder.unwrap_err().1.details.concat().contains("this is dataset scans"));
    assert_eq!(post("/v1/jobs", "run: x\ndata: [scans]\nplacement: {clusters: [beta]}").code, "fits_nowhere");

    // The job may be submitted outside, with code, but what it writes can be read only inside.
    let project = folder(&mesh, "project", &[("job.sh", b"cat \"$STARLING_DATA/record\" | tee out\n")]);
    let ran = cli_at(Path::new(&project), beta, &["--json", "run", "--data", "scans", "--", "sh", "job.sh"])
        .ok()
        .json();
    let id = ran["id"].as_str().unwrap();
    succeeded(beta, id);
    assert_eq!(settled(beta, id)["files"]["outputs_state"], "stored");
    logs_are_copied(beta, id);
    let results = folder(&mesh, "results", &[]);
    refused(&cli(beta, &["--json", "get", id, &results]), 5, "restricted", inside);
    refused(&cli(beta, &["--json", "logs", id]), 5, "restricted", inside);
    cli(mesh.state("gamma"), &["get", id, &results]).ok();
    assert_eq!(fs::read(Path::new(&results).join("out")).unwrap(), SECRET);
    assert_eq!(cli(mesh.state("alpha"), &["logs", id]).ok().out.trim_end().as_bytes(), SECRET);
    assert!(!containing(mesh.state("gamma"), SECRET).is_empty());
    assert_eq!(containing(beta, SECRET), Vec::<PathBuf>::new());
}

#[test]
fn a_folder_in_place_is_prefetched_and_pinned_and_never_deleted() {
    let disk = tempfile::tempdir().unwrap();
    let (root, private) = (disk.path().join("sets"), disk.path().join("private"));
    for made in [root.join("archive"), private.clone()] {
        fs::create_dir_all(&made).unwrap();
        fs::write(made.join("file"), format!("content of {}", made.file_name().unwrap().display())).unwrap();
    }
    // Clusters do not report what they cache of smaller trees.
    fs::write(root.join("archive/large"), noise(1, 1 << 20)).unwrap();
    symlink(&private, root.join("link")).unwrap();
    let tables = format!(
        "[data]\nin_place_roots = [{root:?}]\n[[datasets]]\nname = \"declared\"\npath = {private:?}\n"
    );
    let mesh = Mesh::start([Plan { tables, ..Plan::new("alpha") }, Plan::new("beta"), Plan::new("gamma")]);
    let register = |at: &str, path: &str| {
        data(&mesh, at, &["put", "archive", root.join(path).to_str().unwrap(), "--in-place"])
    };
    for (at, path) in [("alpha", "link"), ("alpha", "../private"), ("beta", "archive")] {
        refused(&register(at, path), 5, "refused", "in_place_roots");
    }
    cli(mesh.state("alpha"), &["tenant", "set", "default", "--storage", "1B"]).ok();
    let version = register("alpha", "archive").ok().json();
    assert_eq!((holders(&version), &version["in_place"]), (["alpha"].into(), &json!(true)));
    assert_eq!(register("alpha", "archive/").ok().json()["created"], false);
    let copies = |at: &str| containing(&mesh.state(at).join("trees"), b"content of archive").len();
    assert_eq!(["alpha", "beta", "gamma"].map(copies), [0, 0, 0]);

    assert_eq!(
        data(&mesh, "gamma", &["prefetch", "archive", "beta"]).ok().json()["clusters"][0]["state"],
        "ready"
    );
    data(&mesh, "beta", &["pin", "archive@1", "gamma"]).ok();
    assert_eq!(["alpha", "beta", "gamma"].map(copies), [0, 1, 1]);
    let shows = |places: &str| {
        until(places, || {
            Some(cli(mesh.state("alpha"), &["data", "show", "archive"]).ok().out)
                .filter(|out| out.contains(places))
                .ok_or_else(String::new)
        })
    };
    shows("alpha (in place), gamma (pinned), beta (cached)");
    data(&mesh, "beta", &["unpin", "archive", "gamma"]).ok();
    shows("alpha (in place), beta (cached)");
    refused(&data(&mesh, "beta", &["unpin", "archive", "gamma"]), 5, "refused", "not pinned at gamma");
    refused(&data(&mesh, "beta", &["pin", "archive", "delta"]), 3, "no_such_peer", "delta");

    let plain =
        data(&mesh, "beta", &["put", "twin", root.join("archive").to_str().unwrap(), "--tenant", "lab"]);
    refused(&plain, 5, "refused", "registered in place at alpha as archive@1");

    assert!(cli(mesh.state("beta"), &["data", "rm", "archive"]).ok().out.contains("were not touched"));
    assert_eq!(text(&root.join("archive/file")), "content of archive");

    // Names that the configuration declares, and URIs, are not looked up and make no job with files.
    let id = submit(mesh.state("beta"), "data: [declared, 's3://a/b']\nrun: echo $STARLING_DATA");
    assert_eq!(succeeded(mesh.state("beta"), &id)["spec"].get("files"), None);
    assert_eq!(
        cli(mesh.state("beta"), &["logs", &id]).ok().out.trim_end(),
        format!("{} s3://a/b", private.display())
    );
}

#[test]
fn a_bad_put_stores_nothing_and_says_why() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let (good, empty) = (folder(&mesh, "good", &[("file", b"x")]), folder(&mesh, "empty", &[]));
    let (missing, file, state) =
        (format!("{good}/missing"), format!("{good}/file"), mesh.state("alpha").display().to_string());
    for (args, code, words) in [
        (&[missing.as_str()][..], "usage", "there is no folder"),
        (&[&file], "usage", "is a file"),
        (&[&empty], "usage", "has no files"),
        (&[&state], "usage", "state folder"),
        (&["gs://a/b"], "usage", "cannot read"),
        (&["job:train"], "usage", "downloaded first"),
        (&[&good, "--copies", "9"], "bad_request", "from 1 to 4"),
        (&[&good, "--region", "e u"], "bad_request", "regions"),
        (&[&good, "--tenant", "a/b"], "bad_request", "tenant"),
    ] {
        refused(&data(&mesh, "alpha", &[&["put", "set"], args].concat()), 2, code, words);
    }
    for name in ["a/b", "set@1", ".."] {
        assert_eq!(data(&mesh, "alpha", &["put", name, &good]).code, 2, "{name}");
    }
    let never_uploaded = json!({"tree": {"id": "ab".repeat(32), "files": 1, "bytes": 1}});
    for (body, code) in [
        (json!({}), "bad_request"),
        (json!({"in_place": "x"}), "bad_request"),
        (never_uploaded, "no_such_tree"),
    ] {
        let answer = ask(
            mesh.state("alpha"),
            Method::POST,
            "/v1/datasets/set/versions",
            Some(body.to_string().as_bytes()),
            &[],
        );
        assert_eq!(answer.unwrap_err().1.code, code, "{body}");
    }
    for command in ["show", "get", "rm"] {
        refused(&data(&mesh, "alpha", &[command, "set"]), 3, "no_such_dataset", "no dataset set");
    }
    assert_eq!(holders(&data(&mesh, "alpha", &["put", "set", &good]).ok().json()), ["alpha"].into());
}

#[test]
fn a_version_that_is_not_durable_is_never_given_to_a_job() {
    // Over this link the copy would take a minute.
    let slow =
        |name| Plan { tables: "[data]\ntcp = false\nudp_rate = \"64KiB\"\n".into(), ..Plan::new(name) };
    let mut mesh = Mesh::start(["alpha", "beta", "gamma"].map(slow));
    let source = folder(&mesh, "set", &[("file", b"first")]);
    data(&mesh, "alpha", &["put", "set", &source]).ok();
    folder(&mesh, "set", &[("file", &noise(1, 4 << 20))]);
    let state = mesh.state("alpha").to_owned();
    let put = std::thread::spawn({
        let source = source.clone();
        move || cli(&state, &["--json", "data", "put", "set", &source])
    });
    until("version 2 is listed", || match data(&mesh, "beta", &["show", "set@2"]) {
        Out { code: 0, .. } => Ok(()),
        other => Err(other.out),
    });
    let beta = mesh.state("beta");
    assert_eq!(version_of(beta, &submit(beta, "hold: true\nrun: x\ndata: set")), 1);
    let early = try_submit(beta, "run: x\ndata: set@2", None).unwrap_err().1;
    assert_eq!(early.message, "set@2 is still being copied");

    // The only holder dies. Putting the content again elsewhere replaces the version that never became durable.
    mesh.peer_mut("alpha").kill();
    assert_ne!(put.join().unwrap().code, 0);
    assert_eq!(data(&mesh, "gamma", &["put", "set", &source, "--copies", "1"]).ok().json()["version"], 3);
    refused(&data(&mesh, "beta", &["show", "set@2"]), 3, "no_such_dataset", "no version 2");
}
