//! A drain that takes the peer and one rank of a gang at once is an eviction, whichever end the peer hears first.

use serde_json::json;

use super::cluster::kubectl;
use super::ground::Ground;
use super::harness::absence::SOON;
use super::harness::{job, submit, succeeded, until};
use super::peers::Peer;

const DRAINS: u64 = 10;

pub fn a_gang_survives_ten_drains_of_its_peers_node() {
    let (runtime, ground) = Ground::with_runtime();
    let mut peer =
        Peer::start(&ground.folder("drained"), "kube", &format!("{}\n{SOON}", ground.peer_settings()), None);
    let shared = ground.shared().display();
    // As a collective does, each rank fails as soon as the other is gone.
    let id = submit(
        &peer.state,
        &format!(
            r#"
nodes: 2
checkpoint: {{every: 1h}}
run: |
  [ $STARLING_EPOCH -gt {DRAINS} ] && exit 0
  at={shared}/drain-$STARLING_EPOCH
  trap "touch $at.gone; sleep 2; exit 1" TERM
  echo $STARLING_EPOCH >$CHECKPOINT_PATH/$RANK
  $STARLING_BIN checkpoint commit --wait
  touch $at.$RANK
  for n in $(seq 3000); do [ -e $at.gone ] && exit 1; sleep 0.1; done
"#
        ),
    );
    let pods = |phase: &str| {
        let selector = format!("--field-selector=status.phase={phase}");
        kubectl(&[
            "get",
            "pods",
            &selector,
            "-o",
            "jsonpath={range .items[*]}{.metadata.namespace}/{.metadata.name} {end}",
        ])
    };
    for drain in 1..=DRAINS {
        let victim = until("both ranks run", || {
            let are_ready = (0..2).all(|rank| ground.shared().join(format!("drain-{drain}.{rank}")).exists());
            let running = pods("Running")?;
            match running.split_whitespace().collect::<Vec<_>>()[..] {
                [first, second] if are_ready => Ok(if drain % 2 == 0 { first } else { second }.to_owned()),
                _ => Err(format!("{running}: {:#}", job(&peer.state, &id)?)),
            }
        });
        let (namespace, pod) = victim.split_once('/').expect("a pod");
        peer.kill();
        let eviction = json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": pod } });
        let path = format!("/api/v1/namespaces/{namespace}/pods/{pod}/eviction");
        runtime.block_on(ground.call("POST", &path, Some(&eviction))).expect("evicted");
        let gone = ground.shared().join(format!("drain-{drain}.gone"));
        until("the rank has had its signal", || gone.metadata().map_err(|error| error.to_string()));
        // Once, the pod is gone before the peer returns. That takes its whole grace period, since it waits for the peer.
        if drain == DRAINS {
            kubectl(&["delete", "pod", pod, "--force", "--grace-period=0"]).expect("deleted");
            until("the pod is gone", || {
                let left = kubectl(&["get", "pods", "-o", "name"])?;
                if left.contains(pod) { Err(left) } else { Ok(()) }
            });
        }
        peer.again();
    }
    let ended = succeeded(&peer.state, &id);
    assert_eq!((&ended["epoch"], &ended["failures"]), (&json!(DRAINS + 1), &json!(0)), "{ended:#}");
}
