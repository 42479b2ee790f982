//! What a scenario works with: an empty cluster, the administrator's client, the peer's account and folders.

use std::path::{Path, PathBuf};

use hyper::Request;
use serde_json::{Value, json};
use starling::backends::kubernetes::names::native_name;
use starling::core::api::AttemptKey;
pub use starling_harness::cluster::{GATEWAY, NAMESPACE};
use tempfile::TempDir;

use super::backend::wait_until_async;
use super::cluster;

/// Each node has four GPUs.
pub const NODES: u32 = 3;
pub const JOBS: &str = "/apis/batch/v1/namespaces/starling/jobs";
pub const PODS: &str = "/api/v1/namespaces/starling/pods";
pub const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// The image whose entry point is the binary under test.
pub const GUARD_IMAGE: &str = "localhost/starling:1";
/// An image with a shell.
pub const SHELL_IMAGE: &str = "localhost/busybox:1";
/// An image with a shell and python3.
pub const PYTHON_IMAGE: &str = "localhost/python:1";
/// An image that cannot be pulled.
pub const ABSENT_IMAGE: &str = "localhost/absent:1";

pub struct Ground {
    pub url: String,
    /// Where pods reach this process.
    pub host: &'static str,
    pub admin: kube::Client,
    /// The token of the peer's account.
    token: String,
    shared: TempDir,
    private: TempDir,
}

pub async fn call(
    client: &kube::Client,
    method: &str,
    path: &str,
    body: Option<&Value>,
) -> Result<Value, String> {
    let kind = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
    let bytes = body.map(|b| b.to_string().into_bytes()).unwrap_or_default();
    let request = Request::builder().method(method).uri(path).header("content-type", kind).body(bytes);
    client.request::<Value>(request.expect("a request")).await.map_err(|e| e.to_string())
}

/// The certificate of the real cluster's authority.
pub fn authority_file() -> PathBuf {
    cluster::folder().join("state/pki/ca.crt")
}

/// The path of an attempt's Job.
pub fn job_path(key: AttemptKey) -> String {
    format!("{JOBS}/{}", native_name(key))
}

/// The options with which kubectl deletes. Without them, the API server leaves a Job's pods running.
pub fn as_kubectl_deletes() -> Value {
    json!({ "apiVersion": "v1", "kind": "DeleteOptions", "propagationPolicy": "Background" })
}

/// Whether this condition of a Job is true.
pub fn has_condition(job: &Value, kind: &str) -> bool {
    let mut all = job["status"]["conditions"].as_array().into_iter().flatten();
    all.any(|condition| condition["type"] == kind && condition["status"] == "True")
}

fn kubeconfig(url: &str, token: &str) -> String {
    let authority = url.starts_with("https:").then(authority_file);
    let config = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "c",
        "contexts": [{ "name": "c", "context": { "cluster": "k", "user": "u", "namespace": NAMESPACE } }],
        "clusters": [{ "name": "k", "cluster": { "server": url, "certificate-authority": authority } }],
        "users": [{ "name": "u", "user": { "token": token } }],
    });
    config.to_string()
}

async fn client(kubeconfig: &str) -> kube::Client {
    let read = kube::config::Kubeconfig::from_yaml(kubeconfig).expect("a kubeconfig");
    let config =
        kube::Config::from_custom_kubeconfig(read, &Default::default()).await.expect("a configuration");
    kube::Client::try_from(config).expect("a client")
}

fn temporary() -> TempDir {
    tempfile::Builder::new().prefix("starling-kubernetes.").tempdir().expect("a folder")
}

impl Ground {
    /// For a test that is not async. The runtime must be kept, because the ground's client runs on it.
    pub fn with_runtime() -> (tokio::runtime::Runtime, Self) {
        let runtime = runtime();
        let ground = runtime.block_on(Self::make());
        (runtime, ground)
    }

    /// The real cluster that this process runs in, cleared of what earlier scenarios left. The peer's account has the
    /// rights of deploy/kubernetes and no others.
    pub async fn make() -> Self {
        let folder = cluster::folder();
        let admin = std::fs::read_to_string(folder.join("state/admin.conf")).expect("a kubeconfig");
        let mut ground = Self {
            url: format!("https://{GATEWAY}"),
            host: GATEWAY,
            admin: client(&admin).await,
            token: String::new(),
            shared: tempfile::tempdir_in(folder.join("shared")).expect("a folder"),
            private: temporary(),
        };
        wait_until_async("the cluster is empty", async || ground.clear().await).await;
        ground.token = ground.new_token(Value::Null).await;
        ground
    }

    /// The same in front of the fake API server.
    pub async fn of_fake(url: String) -> Self {
        let admin = client(&kubeconfig(&url, "admin")).await;
        Self {
            url,
            host: "127.0.0.1",
            admin,
            token: "peer".into(),
            shared: temporary(),
            private: temporary(),
        }
    }

    /// Deletes what scenarios make, and says whether nothing was left.
    async fn clear(&self) -> bool {
        // A finalizer of a peer that has gone would keep its Job for ever.
        for job in self.list(JOBS).await {
            let path = format!("{JOBS}/{}", job["metadata"]["name"].as_str().expect("a name"));
            // It may have gone meanwhile.
            let _ = self.call("PATCH", &path, Some(&json!({ "metadata": { "finalizers": null } }))).await;
        }
        let own = |kind: &str| format!("/api/v1/namespaces/{NAMESPACE}/{kind}");
        let mut soon = as_kubectl_deletes();
        soon["gracePeriodSeconds"] = 1.into();
        let mut empty = self.call("GET", &own("serviceaccounts/default"), None).await.is_ok();
        for path in [JOBS, PODS, &own("secrets"), DEFINITIONS] {
            if !self.list(path).await.is_empty() {
                self.call("DELETE", path, Some(&soon)).await.expect("deleted");
                empty = false;
            }
        }
        empty
    }

    /// A token of the peer's account. It is valid while the object that `bound_to` names, if any, exists.
    pub async fn new_token(&self, bound_to: Value) -> String {
        let request = json!({ "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
            "spec": { "boundObjectRef": bound_to } });
        let path = format!("/api/v1/namespaces/{NAMESPACE}/serviceaccounts/starling/token");
        let answer = self.call("POST", &path, Some(&request)).await.expect("a token");
        answer["status"]["token"].as_str().expect("a token").to_owned()
    }

    /// A request of the administrator.
    pub async fn call(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Value, String> {
        call(&self.admin, method, path, body).await
    }

    /// The objects of a collection such as [`PODS`].
    pub async fn list(&self, path: &str) -> Vec<Value> {
        let list = self.call("GET", path, None).await.expect("a list");
        list["items"].as_array().cloned().unwrap_or_default()
    }

    /// Adds a kind of object to the API, and waits until the server announces it.
    pub async fn define(&self, (group, version): (&str, &str), kind: &str) {
        let plural = format!("{}s", kind.to_lowercase());
        let schema = json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true });
        let definition = json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": { "name": format!("{plural}.{group}") },
            "spec": { "group": group, "scope": "Namespaced", "names": { "plural": plural, "kind": kind },
                "versions": [{ "name": version, "served": true, "storage": true, "schema": { "openAPIV3Schema": schema } }] },
        });
        self.call("POST", DEFINITIONS, Some(&definition)).await.expect("defined");
        wait_until_async("the server announces it", async || self.announces(group, version, kind).await)
            .await;
    }

    /// Removes such a kind again.
    pub async fn undefine(&self, (group, version): (&str, &str), kind: &str) {
        let path = format!("{DEFINITIONS}/{}s.{group}", kind.to_lowercase());
        self.call("DELETE", &path, None).await.expect("deleted");
        wait_until_async("the server forgets it", async || !self.announces(group, version, kind).await).await;
    }

    async fn announces(&self, group: &str, version: &str, kind: &str) -> bool {
        let answer = self.call("GET", &format!("/apis/{group}/{version}"), None).await.unwrap_or_default();
        answer["resources"].as_array().is_some_and(|all| all.iter().any(|r| r["kind"] == kind))
    }

    /// Makes the scheduler find no node for any job, in a way that the peer cannot foresee: another pod refuses to
    /// share an operating system with them.
    pub async fn set_full(&self, full: bool) {
        const ELSEWHERE: &str = "/api/v1/namespaces/default/pods";
        if !full {
            self.call("DELETE", &format!("{ELSEWHERE}/blocker"), None).await.expect("deleted");
            wait_until_async("the pod is gone", async || self.list(ELSEWHERE).await.is_empty()).await;
            // The scheduler does not count that as a reason to try again for five minutes. A new one tries at once.
            tokio::task::block_in_place(|| {
                ["stop", "start"].map(|verb| cluster::control(verb, &["scheduler"]))
            });
            return;
        }
        let rule =
            json!({ "labelSelector": {}, "namespaces": [NAMESPACE], "topologyKey": "kubernetes.io/os" });
        let pod = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "blocker" }, "spec": {
            "nodeName": "node1", "terminationGracePeriodSeconds": 0,
            "containers": [{ "name": "main", "image": "localhost/pause:1" }],
            "affinity": { "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": [rule] } } } });
        self.call("POST", ELSEWHERE, Some(&pod)).await.expect("a pod");
    }

    /// Takes a node out of scheduling, or puts it back.
    pub async fn set_cordoned(&self, node: &str, cordoned: bool) {
        let patch = json!({ "spec": { "unschedulable": cordoned } });
        self.call("PATCH", &format!("/api/v1/nodes/{node}"), Some(&patch)).await.expect("a node");
    }

    /// Cuts all nodes off, so that kubelets learn of no new pod, or connects them again.
    pub fn set_nodes_cut_off(&self, cut: bool) {
        for n in 1..=NODES {
            cluster::control(
                "run",
                &["ip", "link", "set", &format!("node{n}"), if cut { "down" } else { "up" }],
            );
        }
    }

    /// A folder that pods cannot see.
    pub fn folder(&self, name: &str) -> PathBuf {
        let path = self.private.path().join(name);
        std::fs::create_dir_all(&path).expect("a folder");
        path
    }

    /// A folder that pods see at the same path, for what jobs and scenarios tell each other.
    pub fn shared(&self) -> &Path {
        self.shared.path()
    }

    /// A kubeconfig of the peer, for this address of the server.
    pub fn peer_config(&self, url: &str) -> PathBuf {
        let path = self.private.path().join(format!("peer-{:08x}.yaml", rand::random::<u32>()));
        std::fs::write(&path, kubeconfig(url, &self.token)).expect("a kubeconfig");
        path
    }

    /// The part of a peer's configuration file that puts it in front of this cluster. It ends inside `[kubernetes]`.
    pub fn peer_settings(&self) -> String {
        format!(
            "backend = \"kubernetes\"\n[kubernetes]\nkubeconfig = \"{}\"\nimage = \"{SHELL_IMAGE}\"\n\
             guard_image = \"{GUARD_IMAGE}\"\nguard_host = \"{}\"\ninterval = \"300ms\"\n",
            self.peer_config(&self.url).display(),
            self.host
        )
    }
}

impl Drop for Ground {
    fn drop(&mut self) {
        if std::thread::panicking() && self.host == GATEWAY {
            let seen = cluster::kubectl(&["get", "nodes,jobs,pods", "-o", "wide", "--request-timeout=10s"]);
            eprintln!("{}", seen.unwrap_or_else(|why| why));
        }
    }
}

pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime")
}

pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    runtime().block_on(future)
}
