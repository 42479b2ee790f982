//! The nouns and verbs of the command line, and their older spellings, at a real peer.

use serde_json::json;

use super::harness::*;
use super::mesh::{Mesh, Plan};
use super::secret_jobs::cli_with_input;

#[test]
fn nouns_share_their_verbs_times_and_files() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let state = mesh.state("alpha");
    let run = |line: &str| cli(state, &["--json"].into_iter().chain(line.split(' ')).collect::<Vec<_>>());
    let id = submit(
        state,
        "{name: train, checkpoint: auto, run: 'echo 1 >$CHECKPOINT_PATH/a; $STARLING_BIN checkpoint commit --wait'}",
    );
    succeeded(state, &id);
    assert!(run("checkpoint ls train").ok().json()["checkpoints"][0]["name"].is_string());

    cli_with_input(state, &["apply", "-"], "kind: Tenant\nname: vision\ngpus: 1").ok();
    let service = "{name: chat, run: x, service: {ready: /, replicas: {min: 0, max: 1}}}";
    cli_with_input(state, &["service", "apply", "-"], service).ok();
    for line in
        ["key add chat --name a", "key add chat --name b", "key rm chat a", "silence add link --for 1h"]
    {
        run(line).ok();
    }
    assert_eq!(run("key ls chat").ok().json()["keys"], json!(["b"]));
    assert!(run("checkpoint show train").ok().json()["name"].is_string());
    assert_eq!(run("key show chat b").ok().json()["name"], "b");
    assert_eq!(run("silence show link").ok().json()["what"], "link");
    for line in ["checkpoint show train 9.9", "key show chat a", "silence show abcd", "context show abcd"] {
        assert_eq!(run(line).code, 3, "{line}");
    }
    let reads_job = service.replace("run: x", "run: x, data: ['job:train']");
    let refused = cli_with_input(state, &["service", "apply", "-"], &reads_job);
    assert!(refused.err.contains("has no complete outputs"), "{refused:?}");
    for noun in "job data secret service reservation cluster node peer tenant user incident".split(' ') {
        run(&format!("{noun} ls")).ok();
        assert_eq!(run(&format!("{noun} show abcd")).code, 3, "{noun}");
    }
    let node = until("a node is listed", || {
        run("node ls").json()["nodes"][0]["name"].as_str().map(String::from).ok_or("none".into())
    });
    assert_eq!(run(&format!("node show alpha/{node}")).ok().json()["name"], node);

    for (old, new, code) in [
        ("member list", "peer list", 0),
        ("silence", "silence list", 0),
        ("reservations --all", "reservation list --all", 0),
        ("job train confirm-lost --epoch 1", "job confirm-lost train --attempt 1", 2),
        ("unreserve abcd", "reservation rm abcd", 3),
        ("service delete abcd", "service rm abcd", 3),
        ("member remove alpha", "peer rm alpha", 5),
    ] {
        let (then, now) = (run(old), run(new));
        assert_eq!((then.code, now.code, then.json()), (code, code, now.json()), "{old}");
    }

    for command in ["jobs", "events", "audit search"] {
        let finds = |period: &str| run(&format!("{command} {period}")).ok().out.contains(&id);
        for period in ["--since 2020-01-01 --until now", "--since 2020-01-01T08:00:00+02:00", "--since 1d"] {
            until(command, || if finds(period) { Ok(()) } else { Err(period.into()) });
        }
        assert!(!finds("--until 2020-01-01") && !finds("--until 1d"), "{command}");
    }
    run("usage --since 2020-01-01T08:00 --until now").ok();
}
