//! Tests the pages of jobs and arrays against a fake peer.

use starling_base::JobId;
use starling_model::record::extension::Amendment;
use starling_model::spec::origin::GitState;
use starling_model::{JobState, Outcome};
use starling_server::fake::Fake;

use crate::tests::get;

#[tokio::test]
async fn a_paused_job_is_not_shown_as_running() {
    let fake = Fake::new("a");
    let id = fake.put(Fake::spec("run: x"));
    fake.place(id, "a");
    fake.state.lock().expect("state").records.entry(id).and_modify(|record| {
        let term = record.placement.as_ref().map(|at| (at.contact, at.incarnation)).expect("placed");
        *record = record.amend(&Amendment::NotePause(record.epoch, term)).expect("noted");
    });
    for path in ["/jobs".into(), format!("/jobs/{id}")] {
        let page = get(&fake, &path).await.2;
        assert!(page.contains("paused\">paused<") && !page.contains("on a: running"), "{page}");
    }
}

#[tokio::test]
async fn an_array_lists_its_jobs_and_runs_the_failed_ones_again() {
    let fake = Fake::new("a");
    let array = fake.put(Fake::spec("run: x\narray: 0-29\n"));
    let mut record = fake.state.lock().expect("state").records[&array].clone();
    let end = |index: u32| {
        let child = record.child(index).expect("a job");
        let id = child.id();
        fake.state.lock().expect("state").records.insert(id, child);
        fake.place(id, "a");
        fake.close(id, [2, 3, 27].contains(&index).into());
        id
    };
    let jobs: Vec<JobId> = (0..30).map(end).collect();
    (record.state, record.array.as_mut().expect("an array").failed) = (JobState::Failed, 3);
    fake.state.lock().expect("state").records.insert(array, record);
    for (query, rows, listed) in [("", 24, 2), ("?page=1", 6, 27), ("?state=failed", 3, 27)] {
        let page = get(&fake, &format!("/jobs/{array}{query}")).await.2;
        assert_eq!(page.matches("data-href=").count(), rows, "{query}: {page}");
        assert!(page.contains(&jobs[listed].to_string()) && !page.contains("no logs"), "{query}: {page}");
        assert!(page.contains(&format!("POST /v1/jobs/{array}/repair?afresh=true")), "{query}: {page}");
    }
    let page = get(&fake, &format!("/jobs/{}", jobs[27])).await.2;
    assert!(page.contains(&format!("href=\"/jobs/{array}\"")), "{page}");
    assert!(page.contains(&format!("POST /v1/jobs/{}/rerun", jobs[27])), "{page}");
}

#[tokio::test]
async fn logs_come_first_and_follow_the_choice_and_scheduling_is_folded() {
    let fake = Fake::new("a");
    let id = fake.put(Fake::spec("run: x\nnodes: 2\nresources: {gpus: 1}\n"));
    fake.place(id, "a");
    fake.end(id, Outcome::Stopped("preempted".into()));
    fake.place(id, "a");
    for (query, expected) in [
        ("", "logs?epoch=2&follow=true&tail=500\""),
        ("?attempt=1&rank=1&stream=stderr&q=x", "logs?epoch=1&rank=1&stream=stderr&follow=true\""),
        ("?attempt=1&rank=1", "-attempt-1-rank-1.log\""),
        ("?attempt=7", "has no attempt 7"),
    ] {
        let page = get(&fake, &format!("/jobs/{id}{query}")).await.2.replace("&amp;", "&");
        assert!(page.contains(expected), "{query}: {page}");
        assert_eq!(page.find("<h2>"), page.find("<h2>Logs"));
        for heading in ["Candidate clusters", "Trace", "Record"] {
            assert!(page.contains(&format!("<details><summary><h2>{heading}")), "{heading}");
        }
    }
    for query in ["rank=-1", "stream=x", "state=x", &format!("q={}", "x".repeat(101))] {
        assert_eq!(get(&fake, &format!("/jobs/{id}?{query}")).await.0, 400, "{query}");
    }
    fake.close(id, 0);
    let list = get(&fake, "/jobs?sort=ran").await.2;
    assert!(list.contains(">1 s</td>") && list.contains(">A100-80G<"), "{list}");
}

#[tokio::test]
async fn a_job_is_shown_and_edited_without_its_credentials() {
    let fake = Fake::new("a");
    let id =
        fake.put(Fake::spec("env: {HF_TOKEN: opensesame, LR: 1}\nrun: [train, a b, --api-key, opensesame]"));
    let page = get(&fake, &format!("/jobs/{id}")).await.2;
    let command = page.split("<pre class=\"command\"").nth(1).expect("the command");
    assert!(command.contains(">train 'a b' --api-key ") && !page.contains("opensesame"), "{page}");
    let form = get(&fake, &format!("/submit?from={id}")).await.2;
    assert!(form.contains("is left out") && form.contains("LR:") && !form.contains("opensesame"), "{form}");
}

#[tokio::test]
async fn a_comparison_shows_only_what_differs_and_no_credential() {
    let fake = Fake::new("a");
    let ids = [("0.1", "opensesame", ", DEBUG: 1"), ("0.2", "othersesame", "")].map(|(rate, token, more)| {
        let env = format!("{{HF_TOKEN: {token}, SHARED: 1{more}}}");
        let mut spec =
            Fake::spec(&format!("name: train\nenv: {env}\nrun: train --lr {rate} --api-key {token}"));
        GitState::new(&rate[2..].repeat(40), more.is_empty()).expect("a commit").write(&mut spec.env);
        fake.put(spec)
    });
    let page = get(&fake, &format!("/compare?jobs={0},{1},{0}", ids[0], ids[1])).await.2;
    let label = format!("train ({})", ids[1].short());
    for part in [
        "Compare 2 jobs",
        "--lr <mark>0.2</mark>",
        "env.DEBUG",
        "not set",
        "222222222222",
        "uncommitted",
        "not compared",
        &label,
    ] {
        assert!(page.contains(part), "{part}: {page}");
    }
    for part in ["sesame", "SHARED", "STARLING_GIT"] {
        assert!(!page.contains(part), "{part}: {page}");
    }
}

#[tokio::test]
async fn an_array_stands_for_its_jobs_in_a_comparison_up_to_the_limit() {
    let fake = Fake::new("a");
    let array = fake.put(Fake::spec("name: trial\nrun: x\narray: 0-29\n"));
    let record = fake.state.lock().expect("state").records[&array].clone();
    let children = (0..30).map(|rank| record.child(rank).expect("a job"));
    fake.state.lock().expect("state").records.extend(children.map(|child| (child.id(), child)));
    let single = fake.put(Fake::spec("name: baseline\nrun: x"));
    let page = get(&fake, &format!("/compare?jobs={array}&add=baseline")).await.2;
    for part in [
        "Compare 24 jobs",
        ">baseline<",
        ">trial-22<",
        "leaves out 7 jobs",
        &format!("?jobs={array},{single}&"),
    ] {
        assert!(page.contains(part), "{part}: {page}");
    }
    let (status, _, page) = get(&fake, &format!("/compare?jobs={}", "abcd,".repeat(25))).await;
    assert!(status == 400 && page.contains("At most 24 jobs"), "{page}");
}

#[tokio::test]
async fn a_list_gives_no_reason_for_a_plain_success() {
    let fake = Fake::new("a");
    for code in [0, 3] {
        let id = fake.put(Fake::spec("run: x"));
        fake.place(id, "a");
        fake.close(id, code);
    }
    let page = get(&fake, "/jobs").await.2;
    assert_eq!((page.matches("\"why\">").count(), page.matches("\"why\"></td>").count()), (2, 1), "{page}");
}

#[tokio::test]
async fn a_sweep_has_its_parameters_as_a_key_and_as_a_generated_script() {
    let script = "# parameters: [\"lr\", \"api_key\"]\ncase $((STARLING_ARRAY_INDEX / 1 % 2)) in\n\
        0) _0=0.1 _1=opensesame;;\n1) _0=1e-05 _1=opensesame;;\nesac\nexec train \"$_0\" \"$_1\"";
    let generated = serde_json::json!({ "array": "0-1", "run": script }).to_string();
    let keyed = "sweep: {lr: [0.1, 1e-05], api_key: [opensesame]}\nrun: train {lr} {api_key}";
    for file in [keyed, &generated] {
        let fake = Fake::new("a");
        let array = fake.put(Fake::spec(file));
        let record = fake.state.lock().expect("state").records[&array].clone();
        let trials = [0, 1].map(|rank| record.child(rank).expect("a trial"));
        fake.state.lock().expect("state").records.extend(trials.map(|trial| (trial.id(), trial)));
        for path in [format!("/jobs/{array}?"), format!("/compare?jobs={array}&")] {
            let page = get(&fake, &format!("{path}sort=parameter:1")).await.2;
            let table =
                page.split("<tbody>").nth(1).and_then(|rest| rest.split("</tbody>").next()).expect("a table");
            let places = [">1e-05<", ">0.1<"].map(|value| table.find(value).expect(value));
            assert!(
                places.is_sorted() && page.contains(">lr ▴<") && !table.contains("sesame"),
                "{path}: {page}"
            );
        }
    }
}
