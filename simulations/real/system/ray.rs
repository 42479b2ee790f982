//! The manual's Ray job, with real Ray. Its peers and agents run in network namespaces without a way out.

use std::fs;
use std::path::Path;

use starling::surface::fleet::network::{Host, Network};

use super::harness::agents::{node_is, token};
use super::harness::peers::{Peer, Program, wrapper};
use super::harness::process::Process;
use super::harness::resuming::said;
use super::harness::round_trip::{fetch, submit_file, text};
use super::harness::secret_jobs::cli_with_input;
use super::harness::{cli, exited, of_attempts, starling_exe, succeeded, until};

/// Ray asks the clouds' metadata services where it runs unless it finds this file, even with its usage statistics off.
/// It also looks for a route to a public resolver, for which it gets its own head here.
const STAY_INSIDE: &str = r#"  export HOME=$(mktemp -d); export PYTHONPATH=$HOME
  echo '{}' >"$HOME/ray_bootstrap_config.yaml"
  cat >"$HOME/sitecustomize.py" <<END
  from ray._private import services
  towards = services.node_ip_address_from_perspective
  services.node_ip_address_from_perspective = lambda to=None: towards(to or "$MASTER_ADDR:$MASTER_PORT")
  END
"#;
/// Keeps the first attempt in the middle of its training.
const HOLD: &str = "            while step == 100 and os.environ['STARLING_EPOCH'] == '1':
                ray.get([shard.gradient.remote(weights) for shard in shards])\n";

fn on(host: &Host) -> Program {
    wrapper(&["nsenter", &format!("--net={}", host.netns.display()), starling_exe()])
}

fn insert_after(text: &str, line: &str, more: &str) -> String {
    assert!(text.contains(line), "the example has no {line}");
    text.replacen(line, &format!("{line}{more}"), 1)
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn real_ray_trains_on_two_agents_and_ends_with_the_same_weights_after_a_move() {
    let folder = tempfile::tempdir().expect("a folder");
    let Ok(network) = Network::new(5).inspect_err(|why| println!("not tried: {why}")) else { return };
    let (root, head) = (folder.path(), &network.hosts[4]);
    let settings = format!("backend = 'machines'\n[machines]\nlisten = '{}:0'\n", head.address);
    let east = Peer::start_by(on(head), root, "east", &settings, None);
    let west = Peer::start_by(on(head), root, "west", &settings, Some(&east));
    let (state, mut agents) = (&east.state, Vec::new());
    for (peer, host) in [&east, &east, &west, &west].into_iter().zip(&network.hosts) {
        let name = format!("m{}", agents.len());
        let (mut agent, mut command) = (Process::at(root.join(&name)), on(host)());
        command.args([
            "agent",
            "--virtual-gpus",
            "H100:1",
            "--name",
            &name,
            "--join",
            &token(&peer.state, &[]),
        ]);
        agent.launch(command.arg("--state").arg(&agent.state));
        node_is(&peer.state, &name, "ready");
        agents.push(agent);
    }

    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/examples/ray");
    let submit = |program: String| {
        let (project, spec) = (root.join("project"), text(&example.join("ray.yaml")));
        fs::create_dir_all(&project)
            .and_then(|()| fs::write(project.join("train.py"), program))
            .expect("written");
        // No two ranks then fit on one agent.
        let spec = insert_after(&spec, "resources: {", "gpus: 1, ");
        submit_file(&project, state, "ray.yaml", &insert_after(&spec, "  set -e\n", STAY_INSIDE))
    };
    let weights = |id: &str, first_step: u32, hosts: &[Host]| {
        let waited = cli(state, &["wait", id, "--timeout", "5m"]);
        assert_eq!(waited.code, 0, "{waited:?}\n{:?}", cli(state, &["logs", id]));
        said(state, id, &format!("after step {first_step} on {} {}", hosts[0].address, hosts[1].address));
        let weights = text(&fetch(root, state, id).join("results/weights.txt"));
        weights.lines().map(|line| line.parse().expect("a number")).collect::<Vec<f64>>()
    };
    let takes_gangs = |cluster: &str| {
        until("the cluster takes a gang", || {
            let flags =
                ["run", "--dry-run", "--no-upload", "--nodes", "2", "--cluster", cluster, "--", "true"];
            let asked = cli(state, &flags);
            if asked.code == 0 { Ok(()) } else { Err(asked.err) }
        });
    };
    ["east", "west"].into_iter().for_each(takes_gangs);
    cli_with_input(state, &["secret", "set", "RAY_AUTH_TOKEN"], &"5e".repeat(32)).ok();
    cli(&west.state, &["drain"]).ok();

    let program = text(&example.join("train.py"));
    let calm = submit(program.clone());
    let undisturbed = weights(&calm, 0, &network.hosts[..2]);
    assert!(undisturbed.len() == 3 && (1..).zip(&undisturbed).all(|(n, w)| (f64::from(n) - w).abs() < 0.05));
    assert_eq!(of_attempts(&succeeded(state, &calm), "outcome"), [exited(0)]);

    let id = submit(insert_after(&program, "            save(step, weights)\n", HOLD));
    said(state, &id, "saved step 100");
    cli(&west.state, &["undrain"]).ok();
    until("the job may move", || {
        let moved = cli(state, &["move", &id, "west"]);
        if moved.code == 0 { Ok(()) } else { Err(moved.err) }
    });
    assert_eq!(weights(&id, 100, &network.hosts[2..4]), undisturbed);
    let job = succeeded(state, &id);
    assert_eq!(of_attempts(&job, "cluster"), ["east", "west"]);
    assert_eq!(job["failures"], 0, "{job:#}");
}
