//! A fake API server that keeps its objects in memory: lists, watches, conflicts, finalizers, deletion and logs.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use crate::request::{Body, Target, answer, full, query, status, target};

/// Keeps what is deleted until all that belongs to it is gone.
pub const FOREGROUND: &str = "foregroundDeletion";

#[derive(Debug, Clone)]
struct Record {
    version: u64,
    kind: &'static str,
    target: Target,
    object: Value,
}

#[derive(Default)]
struct Store {
    version: u64,
    uids: u64,
    objects: BTreeMap<(String, String, String), Value>,
    log: Vec<Record>,
    /// Versions up to this one are gone.
    compacted: u64,
}

pub struct Server {
    store: Mutex<Store>,
    changed: Notify,
    /// Output of containers, by the pod's identity.
    logs: PathBuf,
    down: AtomicBool,
    connections: Mutex<CancellationToken>,
    address: SocketAddr,
    stop: CancellationToken,
}

fn no_page() -> Response<Body> {
    Response::builder().status(404).body(full("404 page not found\n")).expect("a response")
}

/// Both kinds of selector, equality only: more is not used.
fn selected(object: &Value, query: &BTreeMap<String, String>) -> bool {
    let pairs = |key: &str| -> Vec<(String, String)> {
        let text = query.get(key).cloned().unwrap_or_default();
        text.split(',').filter_map(|p| p.split_once('=')).map(|(k, v)| (k.to_owned(), v.to_owned())).collect()
    };
    let labels = &object["metadata"]["labels"];
    let field = |path: &str| {
        path.split('.').fold(object, |at, part| &at[part]).as_str().unwrap_or_default().to_owned()
    };
    pairs("labelSelector").iter().all(|(k, v)| labels[k] == *v)
        && pairs("fieldSelector").iter().all(|(k, v)| field(k) == *v)
}

fn merge(into: &mut Value, patch: &Value) {
    let Some(fields) = patch.as_object() else {
        *into = patch.clone();
        return;
    };
    if !into.is_object() {
        *into = json!({});
    }
    for (key, value) in fields {
        if value.is_null() {
            into.as_object_mut().expect("an object").remove(key);
        } else {
            merge(&mut into[key], value);
        }
    }
}

fn kind_of(resource: &str) -> String {
    let one = resource.trim_end_matches('s');
    one[..1].to_ascii_uppercase() + &one[1..]
}

impl Server {
    /// Listens on a free port, on the runtime of the caller.
    pub async fn start(logs: PathBuf) -> Arc<Self> {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let server = Arc::new(Self {
            store: Mutex::default(),
            changed: Notify::new(),
            logs,
            down: AtomicBool::new(false),
            connections: Mutex::new(CancellationToken::new()),
            address,
            stop: CancellationToken::new(),
        });
        tokio::spawn(server.clone().serve(listener));
        server
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    fn open(&self) -> MutexGuard<'_, Store> {
        self.store.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn serve(self: Arc<Self>, listener: TcpListener) {
        loop {
            let accepted = tokio::select! {
                () = self.stop.cancelled() => return,
                accepted = listener.accept() => accepted,
            };
            let Ok((stream, _)) = accepted else { continue };
            if self.down.load(Ordering::SeqCst) {
                continue;
            }
            let (server, cut) = (self.clone(), self.connections.lock().expect("a lock").clone());
            tokio::spawn(async move {
                let service = hyper::service::service_fn(move |request| {
                    let server = server.clone();
                    async move { Ok::<_, Infallible>(server.handle(request).await) }
                });
                let connection = hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service);
                tokio::select! { () = cut.cancelled() => {}, _ = connection => {} }
            });
        }
    }

    /// Away: connections are cut and refused. What was stored stays, as in etcd.
    pub fn set_down(&self, down: bool) {
        self.down.store(down, Ordering::SeqCst);
        if down {
            self.cut();
        }
    }

    /// What is open is cut: watches, too.
    fn cut(&self) {
        std::mem::take(&mut *self.connections.lock().expect("a lock")).cancel();
    }

    /// All of a kind are gone, and so are the versions that could tell of it.
    pub fn lose(&self, resource: &str) {
        let mut store = self.open();
        store.objects.retain(|(kind, _, _), _| kind != resource);
        store.version += 1;
        store.compacted = store.version;
        store.log.clear();
        drop(store);
        self.cut();
    }

    async fn handle(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let body = body.collect().await.map(|b| b.to_bytes()).unwrap_or_default();
        let query = query(parts.uri.query());
        // It knows no API group beside the built-in ones.
        let known = |t: &Target| !t.resource.is_empty() && ["", "batch"].contains(&t.group.as_str());
        let Some(target) = target(parts.uri.path()).filter(known) else { return no_page() };
        let watch = query.get("watch").is_some_and(|w| w == "true" || w == "1");
        match (parts.method, target.name.is_empty()) {
            (Method::GET, true) if watch => self.watch(target, &query),
            (Method::GET, true) => self.list(&target, &query),
            (Method::GET, false) if target.sub == "log" => self.log(&target, &query).await,
            (Method::GET, false) => self.get(&target),
            (Method::POST, true) if query.contains_key("dryRun") => answer(201, &json!({})),
            (Method::POST, true) => self.create(target, &body),
            (Method::PATCH, false) => self.patch(&target, &body),
            (Method::DELETE, false) => self.delete(&target, &body, &query),
            _ => status(405, "MethodNotAllowed", "", "not here"),
        }
    }

    fn list(&self, target: &Target, query: &BTreeMap<String, String>) -> Response<Body> {
        let store = self.open();
        let all = store.objects.iter().filter(|((resource, namespace, _), o)| {
            *resource == target.resource
                && (target.namespace.is_empty() || *namespace == target.namespace)
                && selected(o, query)
        });
        let items: Vec<&Value> = all.map(|(_, o)| o).collect();
        let kind = format!("{}List", kind_of(&target.resource));
        answer(
            200,
            &json!({ "kind": kind, "apiVersion": "v1", "items": items,
                "metadata": { "resourceVersion": store.version.max(1).to_string() } }),
        )
    }

    fn get(&self, target: &Target) -> Response<Body> {
        match self.open().objects.get(&key(target)) {
            Some(object) => answer(200, object),
            None => missing(target),
        }
    }

    fn create(&self, target: Target, body: &[u8]) -> Response<Body> {
        let Ok(mut object) = serde_json::from_slice::<Value>(body) else {
            return status(400, "BadRequest", "", "not JSON");
        };
        let mut store = self.open();
        store.uids += 1;
        if object["metadata"]["name"].as_str().is_none_or(str::is_empty) {
            let head = object["metadata"]["generateName"].as_str().unwrap_or("x-").to_owned();
            object["metadata"]["name"] = format!("{head}{:05x}", store.uids).into();
        }
        let target =
            Target { name: object["metadata"]["name"].as_str().unwrap_or_default().to_owned(), ..target };
        if store.objects.contains_key(&key(&target)) {
            let message = format!("{} \"{}\" already exists", target.resource, target.name);
            return status(409, "AlreadyExists", &target.name, &message);
        }
        object["metadata"]["uid"] = format!("uid-{:06}", store.uids).into();
        object["metadata"]["namespace"] = target.namespace.clone().into();
        object["metadata"]["creationTimestamp"] = "2026-01-01T00:00:00Z".into();
        if let Some(texts) = object.as_object_mut().expect("an object").remove("stringData") {
            for (name, text) in texts.as_object().into_iter().flatten() {
                let bytes = text.as_str().unwrap_or_default().as_bytes();
                object["data"][name] = data_encoding::BASE64.encode(bytes).into();
            }
        }
        if !["nodes", "secrets", "events"].contains(&target.resource.as_str()) {
            object["status"] = json!({});
        }
        if target.resource == "pods" {
            object["status"] = json!({ "phase": "Pending" });
        }
        let object = self.put(&mut store, target, object, "ADDED");
        answer(201, &object)
    }

    fn put(&self, store: &mut Store, target: Target, mut object: Value, kind: &'static str) -> Value {
        store.version += 1;
        object["metadata"]["resourceVersion"] = store.version.to_string().into();
        if kind == "DELETED" {
            store.objects.remove(&key(&target));
        } else {
            store.objects.insert(key(&target), object.clone());
        }
        let version = store.version;
        store.log.push(Record { version, kind, target, object: object.clone() });
        self.changed.notify_waiters();
        object
    }

    fn patch(&self, target: &Target, body: &[u8]) -> Response<Body> {
        let Ok(mut patch) = serde_json::from_slice::<Value>(body) else {
            return status(400, "BadRequest", "", "not JSON");
        };
        let mut store = self.open();
        let Some(old) = store.objects.get(&key(target)).cloned() else { return missing(target) };
        let meta = &mut patch["metadata"];
        for field in ["uid", "resourceVersion"] {
            if let Some(wanted) = meta.as_object_mut().and_then(|m| m.remove(field))
                && wanted != old["metadata"][field]
            {
                return status(409, "Conflict", &target.name, "the object has been modified");
            }
        }
        if patch["metadata"].is_null() {
            patch.as_object_mut().expect("an object").remove("metadata");
        }
        let mut new = old.clone();
        if target.sub == "status" {
            merge(&mut new["status"], &patch["status"]);
        } else {
            patch.as_object_mut().expect("an object").remove("status");
            merge(&mut new, &patch);
        }
        if new == old {
            return answer(200, &old);
        }
        let bare = new["metadata"]["finalizers"].as_array().is_none_or(Vec::is_empty);
        let going = new["metadata"]["deletionTimestamp"].is_string() && target.resource != "pods";
        let kind = if bare && going { "DELETED" } else { "MODIFIED" };
        answer(200, &self.put(&mut store, target.clone(), new, kind))
    }

    fn delete(&self, target: &Target, body: &[u8], query: &BTreeMap<String, String>) -> Response<Body> {
        let options: Value = serde_json::from_slice(body).unwrap_or_default();
        let mut store = self.open();
        let Some(old) = store.objects.get(&key(target)).cloned() else { return missing(target) };
        let uid = &options["preconditions"]["uid"];
        if uid.is_string() && *uid != old["metadata"]["uid"] {
            return status(409, "Conflict", &target.name, "the UID in the precondition does not match");
        }
        let now =
            query.get("gracePeriodSeconds").is_some_and(|g| g == "0") || options["gracePeriodSeconds"] == 0;
        let first = options["propagationPolicy"] == "Foreground";
        let finalizers = first || old["metadata"]["finalizers"].as_array().is_some_and(|f| !f.is_empty());
        // A pod on a node goes when its kubelet says so.
        let graceful = target.resource == "pods" && old["spec"]["nodeName"].is_string() && !now;
        let mut new = old.clone();
        if graceful || finalizers {
            if new["metadata"]["deletionTimestamp"].is_string() {
                return answer(200, &new);
            }
            new["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
            if first {
                let mut all = new["metadata"]["finalizers"].as_array().cloned().unwrap_or_default();
                all.push(FOREGROUND.into());
                new["metadata"]["finalizers"] = all.into();
            }
            return answer(200, &self.put(&mut store, target.clone(), new, "MODIFIED"));
        }
        answer(200, &self.put(&mut store, target.clone(), new, "DELETED"))
    }

    fn watch(self: Arc<Self>, target: Target, query: &BTreeMap<String, String>) -> Response<Body> {
        let from: u64 = query.get("resourceVersion").and_then(|v| v.parse().ok()).unwrap_or(0);
        let (sender, receiver) = mpsc::channel::<Value>(256);
        let query = query.clone();
        tokio::spawn(async move {
            let mut at = from;
            let mut quiet = 0;
            loop {
                let changed = self.changed.notified();
                let (found, version, gone) = {
                    let store = self.open();
                    let wanted = |r: &&Record| {
                        r.version > at
                            && r.target.resource == target.resource
                            && (target.namespace.is_empty() || r.target.namespace == target.namespace)
                            && selected(&r.object, &query)
                    };
                    let found: Vec<Record> = store.log.iter().filter(wanted).cloned().collect();
                    (found, store.version, at < store.compacted)
                };
                if gone {
                    let object = json!({ "kind": "Status", "code": 410, "reason": "Expired", "message": "too old resource version" });
                    let _ = sender.send(json!({ "type": "ERROR", "object": object })).await;
                    return;
                }
                at = at.max(version);
                for record in found {
                    if sender.send(json!({ "type": record.kind, "object": record.object })).await.is_err() {
                        return;
                    }
                }
                tokio::select! {
                    () = changed => {}
                    () = sender.closed() => return,
                    () = self.stop.cancelled() => return,
                    () = tokio::time::sleep(Duration::from_millis(500)) => quiet += 1,
                }
                if quiet == 4 {
                    quiet = 0;
                    let object = json!({ "kind": kind_of(&target.resource), "metadata": { "resourceVersion": at.to_string() } });
                    if sender.send(json!({ "type": "BOOKMARK", "object": object })).await.is_err() {
                        return;
                    }
                }
            }
        });
        Response::builder().status(200).body(stream(receiver)).expect("a response")
    }

    async fn log(self: Arc<Self>, target: &Target, query: &BTreeMap<String, String>) -> Response<Body> {
        let Some(pod) = self.open().objects.get(&key(target)).cloned() else { return missing(target) };
        let file = self.logs.join(pod["metadata"]["uid"].as_str().unwrap_or_default());
        let follow = query.get("follow").is_some_and(|f| f == "true");
        // Whole seconds only, as there.
        let since =
            query.get("sinceTime").map(|t| t.chars().take(19).collect::<String>()).unwrap_or_default();
        let (sender, receiver) = mpsc::channel::<Bytes>(64);
        let target = target.clone();
        tokio::spawn(async move {
            let mut at = 0;
            loop {
                let over = {
                    let store = self.open();
                    let pod = store.objects.get(&key(&target));
                    pod.is_none_or(|p| p["status"]["containerStatuses"][0]["state"]["terminated"].is_object())
                };
                let all = std::fs::read(&file).unwrap_or_default();
                let end = all.iter().rposition(|b| *b == b'\n').map_or(0, |n| n + 1);
                for line in all.get(at..end).unwrap_or_default().split_inclusive(|b| *b == b'\n') {
                    let second: Vec<u8> = line.iter().take(19).copied().collect();
                    if *String::from_utf8_lossy(&second) < *since {
                        continue;
                    }
                    if sender.send(Bytes::copy_from_slice(line)).await.is_err() {
                        return;
                    }
                }
                at = at.max(end);
                if over || !follow {
                    return;
                }
                tokio::select! {
                    () = sender.closed() => return,
                    () = tokio::time::sleep(Duration::from_millis(20)) => {}
                }
            }
        });
        let frames = futures::stream::unfold(receiver, |mut r| async move {
            r.recv().await.map(|b| (Ok::<_, std::io::Error>(Frame::data(b)), r))
        });
        Response::builder()
            .status(200)
            .body(BodyExt::boxed_unsync(StreamBody::new(frames)))
            .expect("a response")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

fn stream(receiver: mpsc::Receiver<Value>) -> Body {
    let frames = futures::stream::unfold(receiver, |mut r| async move {
        let value = r.recv().await?;
        Some((Ok::<_, std::io::Error>(Frame::data(Bytes::from(format!("{value}\n")))), r))
    });
    BodyExt::boxed_unsync(StreamBody::new(frames))
}

fn key(target: &Target) -> (String, String, String) {
    (target.resource.clone(), target.namespace.clone(), target.name.clone())
}

fn missing(target: &Target) -> Response<Body> {
    let message = format!("{} \"{}\" not found", target.resource, target.name);
    status(404, "NotFound", &target.name, &message)
}
