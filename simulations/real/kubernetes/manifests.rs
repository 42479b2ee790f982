//! Imported manifests run with what the operator allows, and the cluster refuses the rest.

use serde_json::json;
use starling::backends::conformance::{Ear, key};
use starling::model::Outcome;
use starling::model::spec_input::parse_spec;

use super::backend::Desk;
use super::cluster::kubectl;
use super::files::kube_peer;
use super::ground::{GUARD_IMAGE, Ground};
use super::harness::{cli, succeeded};

/// The master reaches the worker by name. The worker never ends by itself, and neither runs as root.
const GANG: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: scripts}
data:
  master.sh: |
    until nc beans-worker-0.beans.starling.svc 7000 </dev/null; do sleep 0.1; done
    echo "master $TOKEN $(cat /work/index /etc/volcano/worker.host) $(ls /root/.ssh | xargs)"
---
apiVersion: batch.volcano.sh/v1alpha1
kind: Job
metadata: {name: beans}
spec:
  plugins: {env: [], svc: [], ssh: []}
  tasks:
  - name: master
    replicas: 1
    policies: [{event: TaskCompleted, action: CompleteJob}]
    template:
      spec:
        restartPolicy: Never
        volumes:
        - {name: scripts, configMap: {name: scripts, defaultMode: 0755}}
        - {name: work, emptyDir: {}}
        - {name: store, persistentVolumeClaim: {claimName: lab-store}}
        initContainers:
        - name: prepare
          image: localhost/busybox:1
          command: [sh, -c, "echo index-$(VC_TASK_INDEX) | tee /store/index >/work/index"]
          volumeMounts: [{name: work, mountPath: /work}, {name: store, mountPath: /store}]
        containers:
        - name: main
          image: localhost/nonroot:1
          command: [sh, /scripts/master.sh]
          env: [{name: TOKEN, valueFrom: {secretKeyRef: {name: ours, key: token}}}]
          volumeMounts: [{name: scripts, mountPath: /scripts}, {name: work, mountPath: /work}]
  - name: worker
    replicas: 1
    template:
      spec:
        restartPolicy: Never
        containers:
        - name: main
          image: localhost/nonroot:1
          command: [sh, -c, "echo worker-answers | nc -l -p 7000; exec sleep 600"]
"#;

pub fn pods_get_what_the_operator_allows_and_nothing_else() {
    let (runtime, ground) = Ground::with_runtime();
    for name in ["ours", "theirs"] {
        let secret = json!({ "metadata": { "name": name }, "stringData": { "token": format!("of-{name}") } });
        runtime
            .block_on(ground.call("POST", "/api/v1/namespaces/starling/secrets", Some(&secret)))
            .expect("a Secret");
    }
    let terms = json!({ "accessModes": ["ReadWriteMany"], "storageClassName": "" });
    let (mut volume, mut claim) = (terms.clone(), terms);
    (volume["capacity"], volume["hostPath"]) =
        (json!({ "storage": "1Gi" }), json!({ "path": ground.shared() }));
    (claim["resources"], claim["volumeName"]) =
        (json!({ "requests": { "storage": "1Gi" } }), json!("lab-store"));
    for (path, spec) in [("persistentvolumes", volume), ("namespaces/starling/persistentvolumeclaims", claim)]
    {
        let object = json!({ "metadata": { "name": "lab-store" }, "spec": spec });
        runtime.block_on(ground.call("POST", &format!("/api/v1/{path}"), Some(&object))).expect("created");
    }
    kubectl(&["wait", "--for=jsonpath={.status.phase}=Bound", "--timeout=90s", "pvc/lab-store"])
        .expect("bound");
    let rules = "[kubernetes.allow.ours]\ntenants = [\"vision\"]\nclaims = [\"lab-*\"]\nsecrets = [\"ours\"]\n\
                 [kubernetes.allow.theirs]\ntenants = [\"speech\"]\nsecrets = [\"theirs\"]\n";
    let kube = kube_peer(&ground, ground.peer_settings() + rules);
    let container = json!({ "name": "main", "image": GUARD_IMAGE, "args": ["--version"] });
    let only_args = json!({ "apiVersion": "batch/v1", "kind": "Job", "metadata": { "name": "args" },
        "spec": { "template": { "spec": { "containers": [container] } } } });
    let file = ground.folder("laptop").join("manifest.yaml").display().to_string();
    let submit = |text: &str, flag: &str| {
        std::fs::write(&file, text).expect("writes");
        cli(&kube.state, &["submit", "--tenant=vision", flag, &file])
    };
    let id = |text: &str| submit(text, "--json").ok().json()["id"].as_str().expect("an id").to_owned();
    let ids = [id(GANG), id(&only_args.to_string())];
    let printed = [
        &[
            "worker-answers",
            "master of-ours index-0",
            "beans-worker-0.beans authorized_keys config id_ed25519",
        ][..],
        &["starling "],
    ];
    for (id, lines) in ids.iter().zip(printed) {
        succeeded(&kube.state, id);
        let logs = cli(&kube.state, &["logs", id]).ok().out;
        assert!(lines.iter().all(|line| logs.contains(line)), "{logs}");
    }

    assert_eq!(std::fs::read_to_string(ground.shared().join("index")).expect("written"), "index-0\n");

    let said = submit(&GANG.replace("name: ours", "name: theirs"), "--dry-run");
    let said = said.out + &said.err;
    assert!(
        said.contains(r#"no [kubernetes.allow] rule that gives this tenant secrets = ["theirs"]"#),
        "{said}"
    );

    // The backend does not rely on placement.
    runtime.block_on(async {
        let desk = Desk::new(&ground, &ground.url, "manifests", |_| {}).await;
        let (mut ear, _) = Ear::adopt(&*desk.backend).await;
        let text = "run: env\nkubernetes: {pod: {containers: [{envFrom: [{secretRef: {name: theirs}}]}]}}";
        desk.go(key(1), parse_spec(text.as_bytes()).expect("a job").spec).await;
        let outcome = ear.ended(key(1)).await;
        assert!(matches!(&outcome, Outcome::NotStarted(why) if why.contains("[\"theirs\"]")), "{outcome:?}");
    });
}
