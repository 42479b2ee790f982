//! Starts and ends a real cluster through `cluster.sh`.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::starling_exe;

/// Where jobs run.
pub const NAMESPACE: &str = "starling";
/// The address of the API server and of this machine in the cluster's network.
pub const GATEWAY: &str = "10.77.0.1";
/// Tells a scenario's process the folder of the cluster that it runs in.
const FOLDER: &str = "STARLING_TEST_CLUSTER";
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../kubernetes/cluster.sh");
/// The manifests that users apply.
pub const MANIFESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../deploy/kubernetes");

/// The standard output of a command that succeeds, or else its standard error.
fn output(command: &mut Command) -> Result<String, String> {
    let done = command.stdin(Stdio::null()).output().map_err(|e| format!("{command:?}: {e}"))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if done.status.success() { Ok(text(&done.stdout)) } else { Err(text(&done.stderr)) }
}

/// Says what this machine lacks to run a cluster.
pub fn check() -> Result<(), String> {
    let checked = output(Command::new(SCRIPT).arg("check"));
    checked.map(drop).map_err(|why| why.trim_start_matches("error: ").to_owned())
}

/// A running cluster, with the namespace and the account of deploy/kubernetes. It ends when it is dropped, and also
/// when this process is killed.
pub struct Cluster {
    folder: tempfile::TempDir,
}

impl Cluster {
    pub fn start() -> Result<Self, String> {
        // Not TMPDIR: the path becomes part of socket names, which must be short.
        let folder = tempfile::Builder::new().prefix("starling-cluster.").tempdir_in("/tmp");
        let mut cluster = Self { folder: folder.map_err(|e| format!("no folder for a cluster: {e}"))? };
        cluster.up().inspect_err(|_| cluster.keep_logs())?;
        Ok(cluster)
    }

    fn up(&self) -> Result<(), String> {
        let binary = std::env::var_os("STARLING_STATIC").unwrap_or(starling_exe().into());
        output(self.script("up").arg(binary).env("OWNER", std::process::id().to_string()))?;
        for file in ["namespace.yaml", "rights.yaml"] {
            let apply = ["kubectl", "apply", "-n", NAMESPACE, "-f"];
            output(self.script("run").args(apply).arg(Path::new(MANIFESTS).join(file)))?;
        }
        Ok(())
    }

    fn script(&self, verb: &str) -> Command {
        let mut command = Command::new(SCRIPT);
        command.arg(verb).arg(self.folder.path());
        command
    }

    /// A command that runs in the cluster's network and process namespace, and within its memory limit.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = self.script("run");
        // A signal to a process group would cross the namespace.
        command.arg(program).env(FOLDER, self.folder.path()).process_group(0);
        command
    }

    /// Leaves the logs of the cluster's parts behind when it ends.
    pub fn keep_logs(&mut self) {
        self.folder.disable_cleanup(true);
        println!("the cluster's logs are kept in {}/logs", self.folder.path().display());
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Err(why) = output(&mut self.script("down")) {
            println!("the cluster did not end cleanly: {why}");
            self.keep_logs();
        }
    }
}

/// In a scenario: the folder of its cluster.
pub fn folder() -> PathBuf {
    std::env::var_os(FOLDER).expect("the scenario is listed among those that need a real cluster").into()
}

/// In a scenario: runs `cluster.sh VERB DIR ARGS` on its cluster.
pub fn control(verb: &str, args: &[&str]) -> String {
    let done = output(Command::new(SCRIPT).arg(verb).arg(folder()).args(args));
    done.unwrap_or_else(|why| panic!("cluster.sh {verb} {args:?}: {why}"))
}

/// In a scenario: runs kubectl as the cluster's administrator, in the namespace of the jobs.
pub fn kubectl(args: &[&str]) -> Result<String, String> {
    output(Command::new("kubectl").args(["-n", NAMESPACE]).args(args))
}
