//! The account of the pod that a peer runs in: its fixed files, in a mount namespace of its own, and what becomes of a
//! peer whose token is refused, or whose ca.crt is another cluster's, until its files are right again.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use rcgen::{CertificateParams, CertifiedIssuer, KeyPair};
use serde_json::json;

use super::backend::lines;
use super::ground::{GATEWAY, GUARD_IMAGE, Ground, JOBS, NAMESPACE, SHELL_IMAGE, authority_file};
use super::harness::{cli, command_of, in_state, job, of_attempts, starling_exe, submit, succeeded, until};
use super::peers::Peer;

/// A pod's file system as far as its account goes; the machine's own stays as it is.
const POD: &str = "mount -t tmpfs -o size=1M tmpfs /var/run; at=/var/run/secrets/kubernetes.io/serviceaccount; \
    mkdir -p $at; mount --bind \"$1\" $at; shift; exec \"$@\" --backend kubernetes";

/// `starling` in a pod that has these files for an account; no kubeconfig is to be found.
fn in_a_pod(account: &Path, home: &Path) -> Command {
    let mut command = command_of(Path::new("unshare"));
    command
        .args(["--mount", "--propagation", "private", "sh", "-ec", POD, "sh"])
        .arg(account)
        .arg(starling_exe());
    command.env("HOME", home).env("KUBECONFIG", home.join("none"));
    command.env("KUBERNETES_SERVICE_HOST", GATEWAY).env("KUBERNETES_SERVICE_PORT", "443");
    command
}

/// Files as a kubelet projects them: all of a version become seen at once.
struct Account {
    folder: PathBuf,
    versions: u32,
}

impl Account {
    fn new(folder: PathBuf, ca: &str, token: &str) -> Self {
        let mut account = Self { folder, versions: 0 };
        account.write(ca, token);
        for name in ["ca.crt", "token", "namespace"] {
            symlink(Path::new("..data").join(name), account.folder.join(name)).expect("a link");
        }
        account
    }

    fn write(&mut self, ca: &str, token: &str) {
        self.versions += 1;
        let version = format!("..version-{}", self.versions);
        let files = self.folder.join(&version);
        fs::create_dir(&files).expect("a folder");
        // Written by hand it ends with a line, which is no part of the name.
        for (name, text) in [("ca.crt", ca), ("token", token), ("namespace", &format!("{NAMESPACE}\n"))] {
            fs::write(files.join(name), text).expect("written");
        }
        symlink(version, self.folder.join("..new")).expect("a link");
        fs::rename(self.folder.join("..new"), self.folder.join("..data")).expect("it is swapped");
    }

    fn peer(&self, folder: &Path, name: &'static str) -> Peer {
        let (files, home) = (self.folder.clone(), folder.to_owned());
        let backend = format!(
            "[kubernetes]\nimage = \"{SHELL_IMAGE}\"\nguard_image = \"{GUARD_IMAGE}\"\nguard_host = \"{GATEWAY}\"\n\
             interval = \"300ms\"\n"
        );
        Peer::start_by(Box::new(move || in_a_pod(&files, &home)), folder, name, &backend, None)
    }
}

/// The certificate of another cluster's authority.
fn other_authority() -> String {
    let mut params = CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    // The same name as this cluster's, as is usual.
    params.distinguished_name.push(rcgen::DnType::CommonName, "cluster");
    CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key")).expect("an authority").pem()
}

/// Why a cluster takes nothing, once what is done is not known.
fn unknown(peer: &Peer, name: &str) -> String {
    until(&format!("{name} is unknown"), || {
        let cluster = peer.cluster(name)?;
        let why = cluster["closed"].as_str().unwrap_or_default().to_owned();
        if why.starts_with("unknown: ") { Ok(why) } else { Err(cluster.to_string()) }
    })
}

fn known(peer: &Peer, name: &str, free: u32) {
    until(&format!("{name} is known, with {free} GPUs free"), || {
        let cluster = peer.cluster(name)?;
        let open = cluster["closed"].is_null() && cluster["gpus"]["H100"]["free"] == free;
        if open { Ok(()) } else { Err(cluster.to_string()) }
    });
}

pub fn the_account_of_its_pod_is_used_and_follows_what_is_rotated() {
    let (runtime, ground) = Ground::with_runtime();
    let own = fs::read_to_string(authority_file()).expect("the cluster's authority");
    // The first token is valid for as long as this Secret exists.
    let secrets = format!("/api/v1/namespaces/{NAMESPACE}/secrets");
    let anchor = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": "anchor" } });
    runtime.block_on(ground.call("POST", &secrets, Some(&anchor))).expect("a Secret");
    let token =
        runtime.block_on(ground.new_token(json!({ "apiVersion": "v1", "kind": "Secret", "name": "anchor" })));
    let folder = ground.folder("incluster");
    let mut elsewhere = Account::new(ground.folder("elsewhere"), &other_authority(), &token);
    let mut account = Account::new(ground.folder("account"), &own, &token);
    // Its ca.crt is another cluster's.
    let blind = elsewhere.peer(&folder, "blind");
    let kube = account.peer(&folder, "kube");
    let state = &kube.state;

    known(&kube, "kube", 12);
    let first = submit(state, "resources: {gpus: 4, gpu: H100}\nrun: echo on $STARLING_CLUSTER\n");
    succeeded(state, &first);
    assert!(cli(state, &["logs", &first]).ok().out.contains("on kube"));
    let (starts, go) = (ground.shared().join("starts"), ground.shared().join("go"));
    let long = format!(
        "resources: {{gpus: 4, gpu: H100}}\nrun: |\n  echo \"$STARLING_EPOCH\" >> {}\n  \
         while [ ! -f {} ]; do sleep 0.1; done\n",
        starts.display(),
        go.display()
    );
    let long = submit(state, &long);
    in_state(state, &long, &["running"]);
    let jobs = runtime.block_on(ground.list(JOBS));
    let ours = jobs.iter().any(|j| j["metadata"]["labels"]["starling/peer"] == "kube");
    assert!(ours, "made where the account's file says: {jobs:#?}");

    let why = unknown(&blind, "blind");
    assert!(why.contains("invalid peer certificate"), "{why}");
    assert!(why.contains("not signed by the ca.crt of this pod's account"), "what to look at: {why}");

    // The old token is refused before the new one is here.
    runtime.block_on(ground.call("DELETE", &format!("{secrets}/anchor"), None)).expect("deleted");
    let why = unknown(&kube, "kube");
    assert!(why.contains("401") && why.contains("the token of this pod's account is refused"), "{why}");
    assert_eq!(job(state, &long).expect("a job")["state"], "running", "nothing is concluded");
    let rotated = runtime.block_on(ground.new_token(json!(null)));
    account.write(&own, &rotated);
    elsewhere.write(&own, &rotated);
    known(&kube, "kube", 8);
    let again = submit(state, "resources: {gpus: 4, gpu: H100}\nrun: 'true'\n");
    succeeded(state, &again);
    fs::write(&go, "").expect("go");
    assert_eq!(of_attempts(&succeeded(state, &long), "epoch").len(), 1, "nothing is run again");
    assert_eq!(lines(&starts).len(), 1, "once");
    // The same minute for ca.crt.
    known(&blind, "blind", 12);
}

pub fn without_a_way_to_a_cluster_it_says_what_to_do() {
    let folder = tempfile::Builder::new().prefix("starling-nowhere.").tempdir().expect("a folder");
    let account = folder.path().join("account");
    fs::create_dir(&account).expect("a folder");
    let config = folder.path().join("starling.toml");
    fs::write(&config, "name = \"kube\"\nlisten = \"127.0.0.1:0\"\n[api]\nlisten = \"off\"\n")
        .expect("written");
    let said = |mut up: Command, state: &str| {
        up.arg("up").arg("--config").arg(&config).arg("--state").arg(folder.path().join(state));
        let done = up.output().expect("the binary starts");
        let text = String::from_utf8_lossy(&done.stderr).into_owned();
        assert!(done.status.code().is_some_and(|c| c != 0), "{done:?}");
        assert!(!text.contains("panicked"), "{text}");
        text
    };
    let mut nowhere = command_of(Path::new("sh"));
    nowhere.args(["-c", "exec \"$@\" --backend kubernetes", "sh", starling_exe()]);
    nowhere.env("HOME", folder.path()).env("KUBECONFIG", folder.path().join("none"));
    nowhere.env_remove("KUBERNETES_SERVICE_HOST").env_remove("KUBERNETES_SERVICE_PORT");
    let text = said(nowhere, "nowhere");
    assert!(text.contains("is configured: give --kubeconfig or KUBECONFIG, or run in a pod"), "{text}");

    let text = said(in_a_pod(&account, folder.path()), "bare");
    assert!(text.contains("automountServiceAccountToken") && text.contains("--kubeconfig"), "{text}");
}
