//! Datasets reach pods: copied from the peer, streamed through it, followed, or mounted.

use std::fs;
use std::io::Read;

use serde_json::json;

use super::checkpoints::logged;
use super::cluster::kubectl;
use super::files::kube_peer;
use super::ground::{Ground, NAMESPACE, runtime};
use super::harness::{cli, submit, succeeded, until};
use super::peers::Peer;

/// Stores the next version of a dataset at this peer alone.
pub fn put(ground: &Ground, peer: &Peer, name: &str, files: &[(&str, &[u8])]) {
    let folder = ground.folder(&format!("datasets/{name}"));
    for (file, content) in files {
        fs::write(folder.join(file), content).expect("written");
    }
    cli(&peer.state, &["data", "put", name, &folder.display().to_string(), "--copies", "1"]).ok();
}

pub fn a_pod_waits_for_streams_and_follows_datasets() {
    let runtime = runtime();
    let ground = runtime.block_on(Ground::make());
    let kube = kube_peer(&ground, ground.peer_settings());
    let home = Peer::start(&ground.folder("peers"), "home", "[bandwidth]\ntotal = \"64KiB\"\n", Some(&kube));
    until("the peers know each other", || kube.cluster("home").and(home.cluster("kube")));
    // At that rate, the second file of `slow` takes longer than any wait of this test.
    let mut large = vec![0; 16 << 20];
    fs::File::open("/dev/urandom").and_then(|mut random| random.read_exact(&mut large)).expect("read");
    put(&ground, &home, "slow", &[("a", b"first"), ("b", &large)]);
    put(&ground, &home, "small", &[("a", b"streamed")]);
    put(&ground, &home, "fixed", &[("a", b"waited")]);
    // A store looks for an earlier version only of a tree with more than 64 KiB.
    put(&ground, &home, "news", &[("a", b"one"), ("same", &[0; 64 << 10])]);
    let id = submit(
        &home.state,
        r#"
name: reads
image: localhost/nonroot:1
placement: {clusters: [kube]}
data: [fixed, {uri: slow, stage: stream}, {uri: small, stage: stream}, {uri: news, stage: follow}]
run: |
  set -e; set -- $STARLING_DATA
  $STARLING_BIN data wait $2/a $3
  echo "has $(cat $1/a) $(ls $2) $(cat $2/a) $(cat $3/a) $(cat $4/a)."
  same=$(stat -c %i $4/same)
  until [ $(cat $4/a) = two ]; do sleep 0.1; done
  [ $(stat -c %i $4/same) = $same ]
  echo "still $(cat $1/a)."
"#,
    );
    logged(&home, &id, 1, "has waited a first streamed one.");
    put(&ground, &home, "fixed", &[("a", b"too late")]);
    put(&ground, &home, "news", &[("a", b"two")]);
    logged(&home, &id, 1, "still waited.");
    let job = succeeded(&home.state, &id);
    assert!(job["reason"].to_string().contains("before the stream of dataset slow did"), "{job:#}");
}

pub fn pods_mount_datasets_from_the_nodes_cache_or_a_shared_volume() {
    let runtime = runtime();
    let ground = runtime.block_on(Ground::make());
    // All nodes see the peer's folder, so a hostPath volume stands in for a network file system.
    let (peers, name) = (ground.folder("peers"), format!("trees-{:08x}", rand::random::<u32>()));
    let terms = json!({ "accessModes": ["ReadWriteMany"], "storageClassName": "" });
    let (mut volume, mut claim) = (terms.clone(), terms);
    (volume["capacity"], volume["hostPath"]) = (json!({ "storage": "1Gi" }), json!({ "path": peers }));
    (claim["resources"], claim["volumeName"]) = (json!({ "requests": { "storage": "1Gi" } }), json!(name));
    let claims = format!("/api/v1/namespaces/{NAMESPACE}/persistentvolumeclaims");
    for (path, kind, spec) in
        [("/api/v1/persistentvolumes", "PersistentVolume", volume), (&claims, "PersistentVolumeClaim", claim)]
    {
        let object = json!({ "apiVersion": "v1", "kind": kind, "metadata": { "name": name }, "spec": spec });
        runtime.block_on(ground.call("POST", path, Some(&object))).expect("created");
    }
    // The scheduler can miss the binding of a claim whose pod exists already, and then waits for five minutes.
    kubectl(&["wait", "--for=jsonpath={.status.phase}=Bound", "--timeout=90s", &format!("pvc/{name}")])
        .expect("bound");
    let settings = format!(
        "{}shared_claim = \"{name}\"\nshared_path = \"{}\"\nnode_selector = {{ \"kubernetes.io/hostname\" = \"node1\" }}\n\
         [node_cache]\npath = \"/var/lib/{name}\"\nbytes = \"1MiB\"\n",
        ground.peer_settings(),
        peers.display()
    );
    let kube = kube_peer(&ground, settings);
    put(&ground, &kube, "small", &[("a", b"cached")]);
    put(&ground, &kube, "large", &[("a", b"shared"), ("b", &vec![0; 2 << 20])]);
    let spec = r#"
name: mounts
image: localhost/nonroot:1
data: [small, large]
run: |
  set -e
  for data in $STARLING_DATA; do
    echo "$(cat $data/a) in $data, inode $(stat -c %i $data/a), $(touch $data/new 2>&1 | cut -d: -f3)"
  done
  echo "copies: $(find /starling -name a | wc -l)"
"#;
    let [first, second] = [(); 2].map(|()| {
        let id = submit(&kube.state, spec);
        succeeded(&kube.state, &id);
        logged(&kube, &id, 1, "copies: 0")
    });
    for place in ["cached in /starling-data/cached/0/files,", "shared in /starling-data/shared/1,"] {
        assert!(
            first.lines().any(|line| line.starts_with(place) && line.ends_with("Read-only file system")),
            "{first}"
        );
    }
    assert_eq!(first, second, "both jobs read the same files");
}
