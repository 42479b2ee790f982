//! A job finds a state that its folder really had, however it writes and however its attempt has ended.

use serde_json::json;

use super::harness::interrupted::Route;
use super::harness::*;
use super::mesh::{Mesh, Plan};
use super::resuming::{durable, said, stored};

const WRITER: &str = include_str!("../../../src/storage/spool/tests/random_writer.py");

#[test]
#[ignore = "it runs in deploy/test long"]
fn random_writers_find_a_real_state_after_a_kill_a_move_and_a_lost_cluster() {
    let mut mesh = Mesh::three();
    let (state, script) = (&mesh.state("alpha").to_owned(), mesh.folder.path().join("writer.py"));
    std::fs::write(&script, WRITER).unwrap();
    let folder = mesh.folder.path().to_owned();
    let route = Route { clusters: ["alpha", "beta", "gamma"], state, laptop: &folder, channel: &folder };
    route.set_open("beta", false);
    let jobs = ["1", "2"].map(|seed| {
        let spec = json!({
            "run": ["python3", script, "job", mesh.folder.path().join(seed), seed, "results"],
            "checkpoint": { "path": "./results", "every": "1s" },
            "resources": { "cpus": 0.1 },
            // The writers can starve their peers for seconds, and a stop for that would add an attempt.
            "on_lost_contact": { "grace": "30s" },
            "retries": 1,
        });
        submit(state, &spec.to_string())
    });
    // A move and a snapshot each wait for up to a minute for a gap between saves.
    let patience = LONG * 2;
    let found = |attempt: u32| {
        for id in &jobs {
            let words = format!("attempt {attempt} found");
            let log = until_within(patience, &words, || {
                let log = cli(state, &["logs", id]).out;
                if log.contains("writing with") && log.contains(&words) { Ok(log) } else { Err(log) }
            });
            assert!(log.contains(&format!("{words} a real state")), "{log}");
        }
    };
    found(2);
    route.set_open("beta", true);
    for id in &jobs {
        // A starved peer may answer that the outcome is unknown, and a client must then ask again.
        let answer = until("the move is answered", || {
            let out = cli(state, &["move", id, "beta"]);
            if out.code == 6 { Err(out.err) } else { Ok(out) }
        });
        // The repetition is refused if the job has arrived meanwhile.
        assert!(answer.code == 0 || job(state, id).expect("the job")["cluster"] == "beta", "{answer:?}");
    }
    found(3);
    for id in &jobs {
        until_within(patience, "a periodic snapshot is durable", || {
            let all = stored(state, id)?;
            let is_there =
                all.iter().any(|kept| kept["name"].as_str() > Some("3") && kept["stored"]["durable"] == true);
            if is_there { Ok(()) } else { Err(cli(state, &["job", id]).out) }
        });
    }
    mesh.peer_mut("beta").kill();
    kill_attempts(mesh.state("beta"));
    found(4);
}

#[test]
fn a_job_starts_from_the_beginning_only_when_it_has_failed_on_its_one_torn_save() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let state = mesh.state("alpha");
    let script = r#"cd results; echo found $(ls).; echo started >>train.log; echo $$ >options
        [ ! -e model.pt ] || exit 1
        [ $STARLING_EPOCH != 1 ] || { echo 6 >epoch; printf 'PK\3\4' >model.pt; kill -9 $$; }"#;
    let id = submit(state, &json!({ "run": script, "checkpoint": "./results", "retries": 1 }).to_string());
    assert_eq!(of_attempts(&succeeded(state, &id), "cluster").len(), 4);
    assert!(
        cli(state, &["logs", &id, "--attempt", "2"]).out.contains("found epoch model.pt options train.log.")
    );
    assert_eq!(said(state, &id, "found"), "found .");
    let shown = cli(state, &["job", &id]).out;
    assert!(shown.contains("has no earlier one, so it starts from the beginning"), "{shown}");
}

#[test]
fn snapshots_go_on_after_their_process_was_killed() {
    let mesh = Mesh::start([Plan { tables: "[isolation]\nmode = \"off\"\n".into(), ..Plan::new("alpha") }]);
    let script = r#"until found=$(grep -lzxs "STARLING_GUARD_WATCHER=$PPID" /proc/[0-9]*/environ); [ -n "$found" ]; do sleep 0.1; done
        kill -9 $(echo $found | cut -d/ -f3) && echo 1 >results/state && while echo alive; do sleep 0.2; done"#;
    let spec = json!({ "run": script, "checkpoint": { "path": "./results", "every": "1s" } });
    durable(mesh.state("alpha"), &submit(mesh.state("alpha"), &spec.to_string()), "1.1");
}
