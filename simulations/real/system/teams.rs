//! A tenant's submitters take turns, and a cluster caps a tenant.

use std::fs;

use starling_harness::peers::Peer;
use starling_harness::{cli, get_text, in_state, job_state, submit, succeeded, try_submit, until};

use crate::container_runtime::says;

fn node(model: &str, gpus: u32) -> String {
    format!(
        "[[nodes]]\nname = '{}'\ngpu = '{model}'\ngpus = {gpus}\ncpus = 8\nmemory = '8GiB'\n",
        model.to_lowercase()
    )
}

#[test]
fn a_teammates_job_is_next_behind_a_sweep() {
    let folder = tempfile::tempdir().expect("a folder");
    let peer = Peer::start(folder.path(), "lab", &node("H100", 1), None);
    let state = &peer.state;
    let [ada, bob] = ["ada", "bob"].map(|name| {
        until("the user is added", || {
            let out = cli(state, &["user", "add", name, "--role", "member", "--tenant", "vision"]);
            if out.code == 0 { Ok(()) } else { Err(out.err) }
        });
        cli(state, &["token", "add", name]).ok().out.trim().to_owned()
    });
    let file = folder.path().join("job.yaml");
    let path = file.to_str().expect("a path");
    let submit_as = |token: &str, more: &str| {
        fs::write(&file, format!("{{run: sleep 600, resources: {{gpus: 1}}{more}}}")).expect("a job file");
        let answer = cli(state, &["--token", token, "submit", "--json", path]).ok().json();
        answer["id"].as_str().expect("an id").to_owned()
    };
    let running = submit_as(&ada, "");
    in_state(state, &running, &["running"]);
    let older = submit_as(&ada, "");
    submit_as(&ada, ", array: 1000");
    let teammate = submit_as(&bob, "");

    fs::write(&file, "kind: Tenant\nname: vision\ntake_turns: true\n").expect("a file");
    cli(state, &["apply", path]).ok();
    says(state, &["tenant", "show", "vision"], "its submitters take turns");
    says(state, &["export"], "take_turns: true");
    assert!(get_text(state, "/tenants/vision").contains("submitters take turns"));
    says(state, &["why", &older], "teammates take turns: bob is next");
    cli(state, &["cancel", &running]).ok();
    in_state(state, &teammate, &["running"]);
    assert_eq!(job_state(state, &older), "pending");

    says(state, &["tenant", "set", "vision", "--take-turns", "false"], "the oldest job goes first");
    assert!(!cli(state, &["export"]).ok().out.contains("take_turns"));
}

#[test]
fn a_cap_holds_through_a_restart_and_delays_no_other_tenant() {
    let folder = tempfile::tempdir().expect("a folder");
    let caps = "[tenant_caps.guests]\ngpus = 3\nmodels = { H100 = 1 }\n";
    let mut peer = Peer::start(folder.path(), "lab", &(node("H100", 4) + &node("L4", 4) + caps), None);
    let state = &peer.state.clone();
    says(state, &["cluster", "show", "lab"], "tenant caps guests: 3 GPUs, 1 x H100");
    let guest = |resources: &str| format!("{{tenant: guests, run: sleep 600, resources: {{{resources}}}}}");
    let (_, refusal) = try_submit(state, &guest("gpus: 2, gpu: H100"), None).expect_err("no cap admits it");
    assert!(format!("{refusal:?}").contains("cap is only 1 x H100, and the job needs 2"), "{refusal:?}");

    // The job that accepts any model leaves the H100 to the one that needs it.
    let [any, h100] = ["gpus: 2", "gpus: 1, gpu: H100"].map(|resources| {
        let id = submit(state, &guest(resources));
        in_state(state, &id, &["running"]);
        id
    });
    let waiting = submit(state, &guest("gpus: 1"));
    peer.kill();
    peer.again();
    says(state, &["why", &waiting], "the tenant's cap of 3 GPUs has 0 left, and the job needs 1");
    succeeded(state, &submit(state, "{run: 'true', resources: {gpus: 3, gpu: H100}}"));
    assert_eq!([&any, &h100, &waiting].map(|id| job_state(state, id)), ["running", "running", "pending"]);
    cli(state, &["cancel", &any]).ok();
    in_state(state, &waiting, &["running"]);
}
