//! Tests what users expect from other tools: state filters, job names, bulk cancelling and environment variables.

use serde_json::json;
use starling_base::JobId;
use starling_client::documents::WhyDocument;
use starling_protocol::api::ClientError;
use starling_server::fake::Fake;

use super::tests::{code, peer};
use super::*;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn put(fake: &Fake, keys: &str) -> JobId {
    fake.put(Fake::spec(&format!("{{run: x, {keys}}}")))
}

#[test]
fn state_is_a_filter_or_a_folder() {
    for (line, folder, states) in [
        ("starling --state /s jobs --state running", "/s", Some("running")),
        ("starling queue --state=PD,Failed --state ./running", "./running", Some("pending,placed,failed")),
        ("starling jobs --state monitoring", "monitoring", None),
        ("starling --state running jobs", "running", None),
        ("starling --state jobs jobs --state R", "jobs", Some("running")),
    ] {
        let Invocation { global, action: Action::Released(Command::Jobs(args)), .. } =
            parse(words(line)).expect(line)
        else {
            panic!("{line}")
        };
        assert_eq!((global.state, args.states.as_deref()), (Some(folder.into()), states), "{line}");
    }
    for line in ["starling jobs --state runing", "starling slurm squeue --state runing"] {
        assert!(parse(words(line)).expect_err(line).to_string().contains("is not a job state"));
    }
    let script = parse(words("starling slurm sbatch job.sh --state running")).expect("parses");
    assert!(!format!("{script:?}").contains("--states"), "a script's arguments are its own");
}

#[tokio::test]
async fn lists_filter_by_state_and_cut_nothing_in_a_pipe() {
    let fake = Fake::new("a");
    let name = "n".repeat(60);
    let running = put(&fake, &format!("name: {name}, tenant: vision, resources: {{gpus: 1, gpu: H100}}"));
    let pending = put(&fake, "name: waits");
    fake.place(running, "a");
    let peer = peer(fake);
    for line in ["jobs --state running", "slurm squeue --state RUNNING", "slurm sacct --state r"] {
        let text = peer.does(&words(line)).await.expect(line).text;
        assert!(text.contains(&name) && text.contains("vision") && !text.contains("waits"), "{line}: {text}");
    }
    let text = peer.does(&words("jobs --state running")).await.expect("jobs").text;
    assert!(text.contains("H100") && text.contains("RUNTIME"), "{text}");
    let done = peer.does(&words("slurm scancel --state PENDING")).await.expect("cancelled").document;
    assert_eq!(done["cancelled"], json!([{ "id": pending, "state": "cancelled" }]));
    peer.end().await;
}

#[tokio::test]
async fn releasing_an_ended_job_fails_only_if_it_ended_on_hold() {
    let fake = Fake::new("a");
    let [succeeded, failed, cancelled] = [(); 3].map(|()| put(&fake, "retries: 0"));
    let held = put(&fake, "hold: true");
    for (id, exit_code) in [(succeeded, 0), (failed, 1)] {
        fake.place(id, "a");
        fake.close(id, exit_code);
    }
    let peer = peer(fake);
    peer.does(&words(&format!("cancel {cancelled} {held}"))).await.expect("cancelled");
    for (id, state) in [(succeeded, "succeeded"), (failed, "failed"), (cancelled, "cancelled")] {
        for line in [format!("job {id} release"), format!("job release {id}")] {
            let reply = peer.does(&words(&line)).await.expect(&line);
            assert_eq!((reply.code, &reply.document["state"]), (exit::OK, &json!(state)), "{line}");
            assert!(reply.text.contains(&format!("has ended as {state}")), "{}", reply.text);
        }
        assert_eq!(code(peer.does(&words(&format!("slurm scontrol release {id}"))).await), exit::OK);
    }
    assert_eq!(code(peer.does(&words(&format!("job release {held}"))).await), exit::REFUSED);
    peer.end().await;
}

#[tokio::test]
async fn a_name_stands_for_its_newest_job() {
    let fake = Fake::new("a");
    let [old, train, dotted, short] =
        ["train", "train", "train.py", "X"].map(|name| put(&fake, &format!("name: {name}")));
    let twin = put(&fake, &format!("name: '{}'", &old.to_string()[..4]));
    let peer = peer(fake.clone());
    for (name, id) in [("train", train), ("train.py", dotted), ("X", short), (&old.short(), old)] {
        assert_eq!(peer.does(&["job", name]).await.expect(name).document["id"], json!(id), "{name}");
    }
    let found: Value = peer.client().get("/v1/jobs/train.py.3/resolve").await.expect("resolved");
    assert_eq!((&found["id"], &found["part"]), (&json!(train), &json!("py.3")));
    assert_eq!(code(peer.does(&["why", "no-such-name"]).await), exit::NOT_FOUND);
    let error =
        peer.does(&["cancel", &old.to_string()[..4]]).await.err().expect("ambiguous").document().error;
    assert!(error.code == "ambiguous" && error_text(&error).contains(&twin.to_string()), "{error:?}");
    // These two could hold a newer job of the name.
    fake.knows("gone", None);
    fake.knows("too", None);
    assert_eq!(code(peer.does(&["cancel", "train"]).await), exit::UNKNOWN);
    peer.end().await;
}

#[tokio::test]
async fn filters_delete_only_ended_jobs_and_other_peoples_only_on_request() {
    let fake = Fake::new("a");
    let [failed, succeeded, waiting] = [(); 3].map(|()| put(&fake, "retries: 0"));
    for (id, exit_code) in [(succeeded, 0), (failed, 1)] {
        fake.place(id, "a");
        fake.close(id, exit_code);
    }
    let peer = peer(fake);
    for line in ["job rm x --state failed", "job x rm --mine", "job rm x --dry-run", "job rm --name= --yes"] {
        assert!(parse(words(&format!("starling {line}"))).is_err(), "{line}");
    }
    for (line, key, wanted) in [
        ("job rm --state failed --yes", "jobs", vec![]),
        ("job rm --tenant default --dry-run", "would_delete", vec![succeeded, failed]),
        ("job rm --tenant default --state failed --yes", "jobs", vec![failed]),
    ] {
        let reply = peer.does(&words(line)).await.expect(line);
        let ids: Vec<_> = reply.document[key].as_array().expect(line).iter().map(|job| &job["id"]).collect();
        assert_eq!((reply.code, json!(ids)), (exit::OK, json!(wanted)), "{line}");
    }
    for id in [succeeded, waiting] {
        peer.does(&["job", "show", &id.to_string()]).await.expect("it is left");
    }
    peer.end().await;
}

#[tokio::test]
async fn cancel_takes_several_jobs_and_filters() {
    let fake = Fake::new("a");
    let [a, b, c, d] = ["name: a-1", "name: b-1", "name: c-1, tenant: t", "name: d-1, tenant: t"]
        .map(|keys| put(&fake, keys));
    fake.place(d, "a");
    let peer = peer(fake);
    assert!(parse(["starling", "cancel"]).is_err() && parse(["starling", "cancel", "--tenant", ""]).is_err());
    for (line, key, want, exit_code) in [
        ("cancel --tenant t --dry-run", "would_cancel", vec![d, c], exit::OK),
        ("cancel a-1 --tenant t", "cancelled", vec![], exit::OK),
        ("cancel --tenant t --state pending", "cancelled", vec![c], exit::OK),
        ("cancel no-1 no-2", "cancelled", vec![], exit::NOT_FOUND),
        ("cancel a-1 no-1 b-1", "cancelled", vec![a, b], exit::PARTIAL),
        ("cancel --cluster a", "cancelled", vec![d], exit::OK),
    ] {
        let reply = peer.does(&words(line)).await.expect(line);
        let ids: Vec<&Value> =
            reply.document[key].as_array().expect(key).iter().map(|job| &job["id"]).collect();
        assert_eq!((json!(ids), reply.code), (json!(want), exit_code), "{line}");
    }
    peer.end().await;
}

#[tokio::test]
async fn cancel_by_name_takes_only_the_one_unfinished_job() {
    let fake = Fake::new("a");
    let [older, newer] = ["name: train", "name: train, tenant: t"].map(|keys| put(&fake, keys));
    let underscored = put(&fake, "name: train_3");
    let peer = peer(fake);
    let refused =
        peer.does(&words("cancel train")).await.map(|reply| reply.text).expect_err("two of that name");
    assert!(refused.to_string().contains("(tenant t)"), "{refused}");
    peer.does(&["cancel", &newer.to_string()]).await.expect("by id");
    assert_eq!(peer.does(&words("cancel train")).await.expect("one is left").document["id"], json!(older));
    let done = peer.does(&words("slurm scancel train_3")).await.expect("a name");
    assert!(done.document.to_string().contains(&underscored.to_string()), "{}", done.document);
    peer.end().await;
}

#[tokio::test]
async fn flags_add_variables_clusters_and_arrays() {
    let fake = Fake::new("a");
    let peer = peer(fake.clone());
    let file = peer.dir.path().join("job");
    let path = std::env::var("PATH").expect("PATH is set");
    let spec_of = |reply: Reply| {
        let id: JobId = reply.document["id"].as_str().expect("an id").parse().expect("an id");
        fake.state.lock().expect("state").records[&id].spec.clone()
    };
    for (text, kept) in [
        ("run: x\nenv: {A: old, LR: 1.10}\n", Some("1.10")),
        ("run: x\nenv:\n", None),
        (r#"{"run": "x"}"#, None),
        ("#!/bin/sh\n#SBATCH --export=LR=2\nx\n", Some("2")),
    ] {
        std::fs::write(&file, text).expect("written");
        let line =
            ["submit", file.to_str().expect("a path"), "--env", "A=b: \"c\"", "-e", "PATH", "--name", "n"];
        let spec = spec_of(peer.does(&line).await.expect(text));
        assert_eq!(spec.name, "n", "{text}");
        assert_eq!(spec.env.get("SLURM_JOB_NAME").map(String::as_str), text.starts_with('#').then_some("n"));
        assert_eq!((&*spec.env["A"], &spec.env["PATH"]), ("b: \"c\"", &path), "{text}");
        assert_eq!(spec.env.get("LR").map(String::as_str), kept, "{text}");
    }
    let spec = spec_of(peer.does(&words("run --cluster a --array 0-3%2 -- true")).await.expect("submitted"));
    assert!(spec.array.is_some() && json!(spec.placement.clusters) == json!(["a"]), "{spec:?}");
    let unset = parse(words("starling run -e STARLING_NEVER_SET -- true")).expect_err("not set");
    assert!(unset.to_string().contains("is not set in your environment"), "{unset}");
    peer.end().await;
}

#[test]
fn a_dry_run_names_all_equally_good_clusters() {
    let summary = |said: &str, scores: [f64; 3]| {
        let row = |(name, score)| json!({ "cluster": name, "fits_ever": true, "fits_now": true, "reasons": [], "score": score, "terms": {} });
        let clusters: Vec<Value> = ["a", "b", "c"].into_iter().zip(scores).map(row).collect();
        let mut why: WhyDocument =
            serde_json::from_value(json!({ "summary": said, "clusters": clusters })).expect("a document");
        crate::jobs::why::mention_ties(&mut why);
        why.summary
    };
    assert!(summary("a is best", [1.0, 1.001, 2.0]).ends_with("any of 2 equally good clusters: a, b"));
    assert_eq!(summary("a is best", [1.0, 1.5, 1.5]), "a is best");
}

#[tokio::test]
async fn a_read_without_a_majority_gets_no_advice_about_submitting() {
    let fake = Fake::new("a");
    let id = put(&fake, "name: train").to_string();
    let peer = peer(fake.clone());
    for command in ["get", "logs", "job", "why"] {
        fake.state.lock().expect("state").fails =
            Some(ClientError::Unknown { answered: 1, needed: 2, job: None });
        let failure = peer.does(&[command, &id]).await.err().expect(command);
        let text = error_text(&failure.document().error);
        assert!(
            failure.code() == exit::UNKNOWN && text.contains("starling cluster list"),
            "{command}: {text}"
        );
        assert!(!text.contains("key") && !text.contains("outcome"), "{command}: {text}");
    }
    peer.end().await;
}

#[test]
fn a_verb_of_job_may_come_before_or_after_the_job() {
    let action = |line: &str| parse(words(line)).map(|invocation| format!("{:?}", invocation.action));
    for (line, meant) in [
        ("starling job --json rm a b", r#"Rm { ids: ["a", "b"], "#),
        ("starling job a rm", r#"Rm { ids: ["a"], "#),
        ("starling job a keep --undo", r#"Keep { ids: ["a"], undo: true }"#),
        ("starling job a release", "Some(Release)"),
        ("starling job help", r#"id: "help""#),
        ("starling job keep", r#"id: "keep""#),
        ("starling job rm release", "Some(Release)"),
        ("starling job rm confirm-lost --epoch 2 --yes", "Some(ConfirmLost), epoch: Some(2), yes: true"),
        ("starling job --yes keep --epoch 2 confirm-lost", "Some(ConfirmLost), epoch: Some(2), yes: true"),
        ("starling job --yes keep confirm-lost", "Some(ConfirmLost), epoch: None, yes: true"),
    ] {
        assert!(action(line).expect(line).contains(meant), "{line}");
    }
    for line in ["starling job", "starling job a release rm", "starling job keep --undo"] {
        assert!(action(line).is_err(), "{line}");
    }
}
