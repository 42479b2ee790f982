//! Applies and calls a service whose model server is `starling work serve`. All three backends' tests use this.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;
pub use starling::surface::fleet::serve::Served;
use starling::surface::fleet::serve::complete;

use crate::{Out, cli, command, get, until};

/// The part of a peer's configuration that makes it take requests.
pub const INGRESS: &str = "[ingress]\nlisten = \"127.0.0.1:0\"\n";
pub const SERVE: &str = r#"exec "$STARLING_BIN" work serve --token-ms 20"#;

/// Applies the service `chat` from a folder whose `start.sh` has this script.
pub fn apply(state: &Path, folder: &Path, script: &str, keys: &str) -> Out {
    std::fs::write(folder.join("start.sh"), script).expect("written");
    let file = format!("name: chat\nworkdir: .\nresources: {{gpus: 1}}\nrun: exec sh start.sh\n{keys}\n");
    std::fs::write(folder.join("chat.yaml"), file).expect("written");
    let mut command = command();
    command.current_dir(folder).arg("--state").arg(state).args(["--json", "service", "apply", "chat.yaml"]);
    command.output().expect("it runs").into()
}

pub fn wait_for(state: &Path, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    until(what, || {
        let service = get(state, "/v1/services/chat")?;
        if holds(&service) { Ok(service) } else { Err(service.to_string()) }
    })
}

/// Waits until the service has exactly this many replicas, all ready and of this revision.
pub fn serves(state: &Path, revision: u32, count: usize) -> Value {
    wait_for(state, &format!("revision {revision} serves"), |service| {
        let replicas = service["plan"]["replicas"].as_array().cloned().unwrap_or_default();
        let good = |replica: &Value| replica["revision"] == revision && replica["state"] == "ready";
        service["ready"] == count && replicas.len() == count && replicas.iter().all(good)
    })
}

pub fn call(url: &str, key: &str, tokens: u64) -> Result<Served, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(complete(url, key, tokens))
}

/// Runs `work` while callers send one request after another, and returns all their results.
pub fn under_load(url: &str, key: &str, callers: usize, work: impl FnOnce()) -> Vec<Result<Served, String>> {
    let done = AtomicBool::new(false);
    let caller = || {
        let mut results = vec![call(url, key, 40)];
        while !done.load(Ordering::Relaxed) {
            results.push(call(url, key, 40));
        }
        results.push(call(url, key, 1));
        results
    };
    std::thread::scope(|scope| {
        let callers: Vec<_> = (0..callers).map(|_| scope.spawn(caller)).collect();
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        done.store(true, Ordering::Relaxed);
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        callers.into_iter().flat_map(|caller| caller.join().expect("it ends")).collect()
    })
}

/// A free port that neither the kernel nor a guard would hand out meanwhile.
pub fn fixed_port() -> u16 {
    let mut ports = 3_000 + (std::process::id() % 3_000) as u16..7_000;
    ports.find(|port| std::net::TcpListener::bind(("127.0.0.1", *port)).is_ok()).expect("a free port")
}

pub fn address_and_key(state: &Path) -> (String, String) {
    let key = cli(state, &["service", "key", "chat"]).ok().out.trim().to_owned();
    (get(state, "/v1/services/chat").expect("it exists")["url"].as_str().expect("an address").into(), key)
}

/// A service's life at `cluster`, called through the peer at `entry`: it starts, is updated under load, outlives a
/// restart of its cluster's peer, and is deleted.
pub fn lives_at(cluster: &str, entry: &Path, folder: &Path, restart_peer: impl FnOnce()) {
    let keys = format!("placement: {{clusters: [{cluster}]}}\nservice: {{ready: /health, slots: 4}}");
    apply(entry, folder, SERVE, &keys).ok();
    serves(entry, 1, 1);
    let (url, key) = address_and_key(entry);
    let results = under_load(&url, &key, 3, || {
        apply(entry, folder, &format!("# the second revision\n{SERVE}"), &keys).ok();
        serves(entry, 2, 1);
    });
    let served: Vec<Served> = results.into_iter().collect::<Result<_, _>>().expect("no request fails");
    assert!(served.iter().all(|by| by.cluster == cluster), "{served:?}");
    let (first, last) = (&served[0], &served[served.len() - 1]);
    assert_eq!((first.revision, last.revision), (1, 2));

    restart_peer();
    until("the same replica serves again", || match call(&url, &key, 1)? {
        by if by.replica == last.replica => Ok(()),
        by => Err(format!("{by:?}")),
    });
    cli(entry, &["service", "delete", "chat", "--wait"]).ok();
    let jobs = get(entry, "/v1/jobs").expect("a list")["jobs"].take();
    let mut replicas = jobs.as_array().expect("jobs").iter().filter(|job| job["name"] == "chat-2");
    assert_eq!(replicas.next().map(|job| &job["state"]), Some(&"cancelled".into()), "{jobs}");
}
