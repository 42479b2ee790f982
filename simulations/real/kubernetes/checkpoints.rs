//! Checkpoints follow a job from pod to pod: committed ones, automatic ones, and those of a gang.
//!
//! Every scenario waits for its job's end. A pod whose peer has gone waits minutes to hand over its last snapshot, and
//! would hold up the next scenario.

use serde_json::Value;

use super::cluster::kubectl;
use super::files::{kube_peer, peer_and_laptop};
use super::ground::Ground;
use super::harness::{cli, job, submit, succeeded, until};
use super::peers::Peer;

/// Waits until an attempt's log has this text, and returns the log.
pub fn logged(peer: &Peer, id: &str, epoch: u32, text: &str) -> String {
    until(&format!("attempt {epoch} logs {text:?}"), || {
        let log = cli(&peer.state, &["logs", id, "--epoch", &epoch.to_string()]).out;
        if log.contains(text) { Ok(log) } else { Err(format!("{log}\n{:#}", job(&peer.state, id)?)) }
    })
}

/// The names of a job's checkpoints, newest first, and whether each was committed.
fn kept(job: &Value) -> Vec<(String, bool)> {
    let all = job["files"]["checkpoints"]["kept"].as_array().into_iter().flatten();
    all.map(|one| (one["name"].as_str().expect("a name").to_owned(), one["committed"] == true)).collect()
}

fn running_pod() -> String {
    let pods = kubectl(&["get", "pods", "-o", "name", "--field-selector", "status.phase=Running"]);
    pods.expect("its pod").trim().to_owned()
}

fn in_pod(pod: &str, script: &str) -> Result<String, String> {
    kubectl(&["exec", pod, "-c", "main", "--", "/bin/sh", "-c", script])
}

pub fn a_deleted_pod_hands_its_last_snapshot_to_a_restarted_peer() {
    let (_runtime, ground) = Ground::with_runtime();
    let (mut kube, _) = peer_and_laptop(&ground);
    let id = submit(
        &kube.state,
        r#"
name: resumes
image: localhost/nonroot:1
checkpoint: {every: 1h}
run: |
  set -e; cd $CHECKPOINT_PATH
  sent() { awk '/eth0/ { print $10 }' /proc/net/dev; }
  if [ $STARLING_EPOCH = 2 ]; then echo "found $(cat step)"; md5sum -c sum; exit; fi
  head -c 12000000 /dev/urandom >weights; echo 1 >step
  $STARLING_BIN checkpoint commit --wait
  before=$(sent); echo more >>weights; md5sum weights >sum; echo 2 >step
  $STARLING_BIN checkpoint commit --wait
  trap 'echo 3 >step; exit 1' TERM
  echo "sent $before $(($(sent) - before)) bytes"
  while :; do sleep 0.1 || true; done
"#,
    );
    let log = logged(&kube, &id, 1, " bytes\n");
    let sent = log.lines().find_map(|line| line.strip_prefix("sent ")).expect("the line");
    let sent: Vec<u64> = sent.split(' ').filter_map(|number| number.parse().ok()).collect();
    assert!(sent[0] > 12_000_000 && sent[1] < 6_000_000, "only the changed chunk travels again: {sent:?}");
    assert_eq!(kept(&job(&kube.state, &id).expect("the job")), [("1.2".into(), true), ("1.1".into(), true)]);

    let pod = running_pod();
    kube.kill();
    kubectl(&["delete", "--wait=false", &pod]).expect("deleted");
    until("the program has exited", || in_pod(&pod, "[ -s /dev/termination-log ]"));
    kube.again();
    logged(&kube, &id, 2, "found 3\n");
    assert_eq!(kept(&succeeded(&kube.state, &id))[0], ("1.3".into(), false));
}

pub fn a_killed_program_resumes_from_its_periodic_snapshot() {
    let (_runtime, ground) = Ground::with_runtime();
    let one_node = "node_selector = { \"kubernetes.io/hostname\" = \"node1\" }";
    let cache = "[jobs]\ncache_path = \"/var/lib/starling-job-cache\"";
    let kube = kube_peer(&ground, format!("{}{one_node}\n{cache}\n", ground.peer_settings()));
    let id = submit(
        &kube.state,
        r#"
name: periodic
retries: 1
checkpoint: {every: 1s}
run: |
  echo "$(pwd -P) $CHECKPOINT_PATH"; cd $CHECKPOINT_PATH
  if [ $STARLING_EPOCH = 2 ]; then cat $HF_HOME/model; echo "found $(cat step)"; exit; fi
  echo cached >$HF_HOME/model; echo whole >step
  until [ -e /tmp/crash ]; do sleep 0.1; done
  exec 3>step; echo half >&3; kill -9 $$
"#,
    );
    until("a snapshot is taken", || {
        let job = job(&kube.state, &id)?;
        if kept(&job) == [("1.1".into(), false)] { Ok(()) } else { Err(format!("{job:#}")) }
    });
    // The pod may end before the command has.
    let _ = in_pod(&running_pod(), "touch /tmp/crash");
    logged(
        &kube,
        &id,
        2,
        "/starling/attempt/run /starling/checkpoints/job/checkpoint\ncached\nfound whole\n",
    );
    succeeded(&kube.state, &id);
}

pub fn a_gang_that_never_commits_resumes_from_a_periodic_snapshot() {
    let (_runtime, ground) = Ground::with_runtime();
    let (kube, _) = peer_and_laptop(&ground);
    // The ranks never stop writing, so they must be paused together. The crash tears the only save, so the job falls back.
    let id = submit(
        &kube.state,
        r#"
name: rounds
nodes: 2
retries: 1
checkpoint: {every: 2s}
run: |
  cd $CHECKPOINT_PATH; mkdir -p results
  if [ $STARLING_EPOCH != 1 ]; then for f in results/*; do [ -s $f ] || exit 1; done; fi
  if [ $STARLING_EPOCH != 1 ]; then echo found $(cat results/*).; exit; fi
  echo $RANK >shared; echo whole-$RANK >results/shard-$RANK
  until [ -e /tmp/crash ]; do echo row; sleep 0.002; done >rows-$RANK.db
  echo last >>rows-$RANK.db
  exec 3>results/shard-$RANK; kill -9 $$
"#,
    );
    let got = ground.folder("got");
    until("a snapshot has both shards", || {
        let said = cli(&kube.state, &["get", &id, "--checkpoint", &got.display().to_string()]);
        let has_both = (0..2).all(|rank| got.join(format!("results/shard-{rank}")).exists());
        if has_both { Ok(()) } else { Err(format!("{said:?}")) }
    });
    until("the user is warned", || {
        let shown = cli(&kube.state, &["job", &id]).out;
        if shown.contains("has only the lowest rank's shared") { Ok(()) } else { Err(shown) }
    });
    // The pod may end before the command has.
    let _ = in_pod(running_pod().lines().next().expect("a pod"), "touch /tmp/crash");
    logged(&kube, &id, 4, "found whole-0 whole-1.");
    succeeded(&kube.state, &id);
}

pub fn a_gang_resumes_from_the_files_that_all_ranks_committed() {
    let (_runtime, ground) = Ground::with_runtime();
    let (kube, _) = peer_and_laptop(&ground);
    // In the second attempt each pod also has the other rank's old shard, which must not win over the new one.
    let id = submit(
        &kube.state,
        r#"
name: gang
nodes: 2
retries: 2
checkpoint: auto
run: |
  set -e; cd $CHECKPOINT_PATH
  echo "rank $RANK found $(echo $(ls) $(cat shard-* 2>/dev/null))."
  [ $STARLING_EPOCH -lt 3 ] || exit 0
  echo $STARLING_EPOCH >shard-$RANK
  if [ $RANK = 1 ]; then rm -f epoch-*; touch epoch-$STARLING_EPOCH; fi
  $STARLING_BIN checkpoint commit --wait
  if [ $RANK = 1 ]; then exec sleep 600; fi
  echo alone >shard-0; $STARLING_BIN checkpoint commit; exit 1
"#,
    );
    for (epoch, found) in [(2, "epoch-1 shard-0 shard-1 1 1"), (3, "epoch-2 shard-0 shard-1 2 2")] {
        for rank in 0..2 {
            logged(&kube, &id, epoch, &format!("rank {rank} found {found}."));
        }
    }
    let committed = kept(&succeeded(&kube.state, &id)).into_iter().find(|(_, committed)| *committed);
    assert_eq!(committed, Some(("2.10000000002".into(), true)));
    starling_harness::resuming::a_sharded_gang_resumes(
        &kube.state,
        serde_json::json!({ "resources": { "cpus": 0.1 } }),
    );
}

pub fn a_pod_that_has_waited_for_a_moved_job_gets_its_last_files() {
    let (_runtime, ground) = Ground::with_runtime();
    let pool = "[[nodes]]\nname = \"pool\"\ngpu = \"H100\"\ngpus = 1\n";
    let (peers, project) = (ground.folder("peers"), ground.folder("project"));
    let local = Peer::start(&peers, "loc", pool, None);
    let run = "[ $STARLING_EPOCH = 1 ] || exec echo found $(cat saves/step notes)
        mkdir saves; trap 'echo last >saves/step; echo words >notes; exit 1' TERM
        echo running; while :; do sleep 0.1; done";
    std::fs::write(project.join("train.sh"), run).expect("written");
    let mut command = super::harness::command();
    command.arg("--state").arg(&local.state).current_dir(&project);
    let done = command
        .args("run --json --gpus 1 --checkpoint ./saves -- sh train.sh".split(' '))
        .output()
        .expect("it starts");
    assert!(done.status.success(), "{done:?}");
    let answer: Value = serde_json::from_slice(&done.stdout).expect("JSON");
    let id = answer["id"].as_str().expect("an id");
    logged(&local, id, 1, "running");
    let _kube = Peer::start(&peers, "kube", &ground.peer_settings(), Some(&local));
    until("the cluster's GPUs are known", || {
        let cluster = local.cluster("kube")?;
        if cluster["gpus"]["H100"]["free"] == 12 { Ok(()) } else { Err(cluster.to_string()) }
    });
    cli(&local.state, &["move", id, "kube"]).ok();
    logged(&local, id, 2, "found last words");
    succeeded(&local.state, id);
}
