//! Gangs stay within the racks that agents state.

use serde_json::json;
use starling_harness::agents::{Servers, launch};

use super::harness::*;

/// Each rank takes a whole machine, and prints its folder, which is inside that of its agent.
fn gang(nodes: u32, placement: &str) -> String {
    format!("run: pwd -P\nnodes: {nodes}\nresources: {{gpus: 4, cpus: 0.1}}\nplacement: {{{placement}}}\n")
}

#[test]
fn a_gang_is_refused_waits_or_runs_as_the_racks_allow() {
    let mut servers = Servers::start(0, "");
    for flags in [&["--rack", "a"][..], &["--rack", "b"], &["--rack", "a"], &["--rack", "b"], &[]] {
        servers.add_with(flags);
    }
    let lab = &servers.peer.state.clone();
    let list = cli(lab, &["node", "list"]).ok().out;
    let racks: Vec<_> = list.lines().filter_map(|line| line.split_whitespace().nth(6)).collect();
    assert_eq!(racks, ["RACK", "a", "b", "a", "b", "-"], "{list}");
    assert!(cli(lab, &["agent", "--rack", "no good"]).err.contains("must be 1 to 63 characters"));

    let (_, error) = try_submit(lab, &gang(3, "within: rack"), None).expect_err("no rack has three");
    let why = "wants 3 nodes in one rack, but its largest rack holds 2 of them";
    assert!(format!("{error:?}").contains(why), "{error:?}");

    let machines = |id: &str, ranks: u32| -> Vec<usize> {
        succeeded(lab, id);
        let machine = |rank: u32| {
            let log = cli(lab, &["logs", id, "--rank", &rank.to_string()]).ok().out;
            (0..5).find(|n| log.contains(&format!("/m{n}/"))).expect(&log)
        };
        (0..ranks).map(machine).collect()
    };
    assert_eq!(machines(&submit(lab, &gang(4, "block: 2")), 4), [0, 2, 1, 3]);

    // Three machines stay free, and no two of them share a rack.
    let sleeper = json!({ "run": "exec sleep 600", "resources": { "gpus": 4, "cpus": 0.1 } }).to_string();
    let sleepers = [(); 2].map(|()| {
        let id = submit(lab, &sleeper);
        in_state(lab, &id, &["running"]);
        id
    });
    let id = submit(lab, &gang(2, "within: switch"));
    until("it says what it waits for", || {
        let why = cli(lab, &["why", &id]).ok().out;
        if why.contains("no rack has room for more than 1 of them now") { Ok(()) } else { Err(why) }
    });
    // The machine without a rack is given one.
    servers.agents[4].kill();
    launch(&mut servers.agents[4], &["--rack", "b"]);
    assert_eq!(machines(&id, 2), [3, 4]);
    for id in &sleepers {
        cli(lab, &["cancel", id]).ok();
        ended(lab, id);
    }
}
