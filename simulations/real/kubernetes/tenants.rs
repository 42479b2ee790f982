//! Tests a namespace and a service account for each tenant, with the rights of deploy/kubernetes/tenant.yaml.

use std::sync::Arc;

use serde_json::json;
use starling::backends::Backend;
use starling::backends::conformance::{Ear, key, script};
use starling::backends::kubernetes::{KubernetesBackend, KubernetesConfig};
use starling::core::BackendCommand;
use starling::model::config::KubernetesTenant;
use starling::model::{JobSpec, Outcome};

use super::backend::{Desk, jobs, lines, none_left, wait_until_async};
use super::cluster::MANIFESTS;
use super::ground::{Ground, block_on};

const VISION: &str = "/apis/batch/v1/namespaces/vision/jobs";

fn of(tenant: &str, text: &str) -> JobSpec {
    JobSpec { tenant: tenant.into(), ..script(text) }
}

/// Creates the namespace `vision` with its account, and `speech` without any rights for the peer.
async fn prepare(ground: &Ground) {
    for name in ["vision", "speech"] {
        let namespace = json!({ "metadata": { "name": name } });
        ground.call("POST", "/api/v1/namespaces", Some(&namespace)).await.expect("a namespace");
    }
    let account = json!({ "metadata": { "name": "trainer" } });
    ground
        .call("POST", "/api/v1/namespaces/vision/serviceaccounts", Some(&account))
        .await
        .expect("an account");
    let manifest = format!("{MANIFESTS}/tenant.yaml");
    let applied =
        std::process::Command::new("kubectl").args(["apply", "-n", "vision", "-f", &manifest]).status();
    assert!(applied.expect("kubectl runs").success());
    for (verb, namespace) in [("create", "vision"), ("watch", "")] {
        let review = json!({ "spec": { "user": "system:serviceaccount:starling:starling",
            "resourceAttributes": { "verb": verb, "group": "batch", "resource": "jobs", "namespace": namespace } } });
        wait_until_async("the rights are in effect", async || {
            let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
            ground.call("POST", path, Some(&review)).await.expect("a review")["status"]["allowed"] == true
        })
        .await;
    }
}

pub fn a_tenant_runs_in_its_own_namespace_under_its_own_account() {
    block_on(async {
        let ground = Ground::make().await;
        prepare(&ground).await;
        let tenants = |config: &mut KubernetesConfig| {
            for (name, account) in [("vision", Some("trainer".to_owned())), ("speech", None)] {
                let tenant = KubernetesTenant { namespace: Some(name.into()), service_account: account };
                config.tenants.insert(name.into(), tenant);
            }
        };
        let mut desk = Desk::new(&ground, &ground.url, "tenants", tenants).await;
        let (mut ear, _) = Ear::adopt(&*desk.backend).await;

        // A namespace in which the peer has no rights costs only its own tenant's jobs.
        desk.go(key(1), of("speech", "true")).await;
        let outcome = ear.ended(key(1)).await;
        assert!(matches!(&outcome, Outcome::Refused(why) if why.contains("speech")), "{outcome:?}");
        let token = "/var/run/secrets/kubernetes.io/serviceaccount";
        desk.go(key(2), of("default", &format!("test ! -e {token}"))).await;
        assert_eq!(ear.ended(key(2)).await, Outcome::Exited(0));

        let go = ground.shared().join("go");
        let text = format!("cat {token}/namespace; echo; until [ -e {} ]; do sleep 0.05; done", go.display());
        desk.go(key(3), of("vision", &text)).await;
        ear.started(key(3)).await;
        let there = ground.list(VISION).await;
        assert_eq!((there.len(), jobs(&ground).await.len()), (1, 1));
        assert_eq!(there[0]["spec"]["template"]["spec"]["serviceAccountName"], "trainer");

        // The operator takes the tenant out of the configuration while its job runs.
        desk.backend.shutdown().await;
        desk.config.tenants.clear();
        desk.backend = Arc::new(KubernetesBackend::new(desk.config.clone()).expect("a backend"));
        desk.backend.discover().await.expect("finds Kubernetes");
        let (mut ear, _) = Ear::adopt(&*desk.backend).await;
        let logs = || desk.backend.logs(key(3)).unwrap_or_default();
        let printed = async || logs().iter().flat_map(|file| lines(file)).any(|line| line == "vision");
        wait_until_async("the pod has printed its namespace", printed).await;
        std::fs::write(go, "").expect("writes");
        assert_eq!(ear.ended(key(3)).await, Outcome::Exited(0));
        for n in [2, 3] {
            desk.backend.command(BackendCommand::Forget { key: key(n) }).await;
        }
        wait_until_async("the tenant's Job is removed", async || ground.list(VISION).await.is_empty()).await;
        none_left(&ground).await;
        // Other scenarios must have the rights of deploy/kubernetes and no more.
        let binding = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/starling-watch";
        ground.call("DELETE", binding, None).await.expect("deleted");
    });
}
