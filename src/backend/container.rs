//! Runs attempts from container images with podman or docker, whichever is installed.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use starling_base::Bytes;
use starling_host::say;

use crate::isolation::ContainerMounts;
use crate::local::discovery::machine_memory;

/// Looks for podman, then docker, in these folders.
pub fn find(path: &std::ffi::OsStr) -> Option<PathBuf> {
    let folders: Vec<PathBuf> = std::env::split_paths(path).filter(|p| p.is_absolute()).collect();
    let candidates = ["podman", "docker"].into_iter().flat_map(|n| folders.iter().map(move |f| f.join(n)));
    candidates.into_iter().find(|p| p.is_file())
}

/// These decide which daemon or which storage the runtime's client turns to. It must be the one that the guard asks whether the
/// container is gone, so a job's values are for the container alone.
const STEER_THE_CLIENT: [&str; 12] = [
    "PATH",
    "HOME",
    "USER",
    "TMPDIR",
    "ENV",
    "LOCPATH",
    "NLSPATH",
    "HOSTALIASES",
    "SHELLOPTS",
    "PS4",
    "GODEBUG",
    "REGISTRY_AUTH_FILE",
];
/// The same for the starts of names. The client runs as the peer and unconfined, so it must load no code of the job's.
const STEERING_PREFIXES: &str = "LD_ GCONV_ GLIBC_ MALLOC_TRACE OPENSSL_ SSL_CERT_ BASH_ XDG_ DBUS_ DOCKER_CONFIG DOCKER_CONTEXT \
    DOCKER_HOST DOCKER_CERT DOCKER_TLS DOCKER_API DOCKER_CLI DOCKER_CONTENT CONTAINER_ CONTAINERS_ _CONTAINERS_ PODMAN_ _PODMAN_ \
    BUILDAH_ STORAGE_DRIVER STORAGE_OPTS REGISTRIES_CONFIG CONMON_ CNI_ NETAVARK_ CRUN_ _OCI_ LISTEN_ NOTIFY_SOCKET";

/// Whether a job's variable must be kept out of the environment of the runtime's client.
pub fn steers_the_client(name: &str) -> bool {
    STEER_THE_CLIENT.contains(&name)
        || STEERING_PREFIXES.split_whitespace().any(|start| name.starts_with(start))
}

/// Whether a runtime takes podman's options.
pub fn is_podman(runtime: &Path) -> bool {
    runtime.file_name().is_some_and(|name| name == "podman")
}

/// What one container is started with.
pub struct ContainerRun<'a> {
    /// Its name, one per rank.
    pub name: &'a str,
    /// The image.
    pub image: &'a str,
    /// Program and arguments; empty means the image's own entry point.
    pub argv: &'a [String],
    /// Environment inside.
    pub env: &'a [(String, String)],
    /// Where it starts.
    pub workdir: &'a Path,
    /// What it shares with the host: its working folder, checkpoints and datasets.
    pub mounts: &'a ContainerMounts,
    /// Files that it may read under another path.
    pub read_only: &'a [(PathBuf, PathBuf)],
    /// Its options for memory and devices.
    pub options: &'a [String],
}

/// The options for shared and locked memory. NCCL, RDMA and PyTorch's data loaders fail with the runtimes' defaults.
pub fn memory_options(runtime: &Path, shm_size: Option<Bytes>) -> Vec<String> {
    // Half of the memory is what a program outside a container has. It is a limit, and reserves nothing.
    let shm = shm_size.or_else(|| machine_memory().map(|all| Bytes(all.0 / 2))).unwrap_or(Bytes::gib(1));
    let mut options = vec!["--shm-size".to_owned(), shm.0.to_string()];
    // A rootless runtime cannot raise the limit. Podman passes on the peer's, and would drop the operator's
    // `default_ulimits` if it got this option.
    if uses_system_daemon(runtime) {
        options.extend(["--ulimit".into(), "memlock=-1:-1".into()]);
    }
    options
}

fn uses_system_daemon(runtime: &Path) -> bool {
    let rootless = std::env::var_os("XDG_RUNTIME_DIR").map(|folder| Path::new(&folder).join("docker.sock"));
    !is_podman(runtime)
        && std::env::var_os("DOCKER_HOST").is_none()
        && !rootless.is_some_and(|socket| socket.exists())
        // Podman's imitation of docker makes this a symbolic link.
        && Path::new("/var/run/docker.sock").symlink_metadata().is_ok_and(|file| !file.is_symlink())
}

/// The command line of `run`. Values of the environment are not in it, since everybody may read it: the
/// runtime takes them from its own environment by name.
pub fn command(runtime: &Path, run: &ContainerRun<'_>) -> Vec<String> {
    let mut argv: Vec<String> = vec![runtime.display().to_string(), "run".into(), "--rm".into()];
    argv.extend(["--name".into(), run.name.into(), "--network".into(), "host".into()]);
    for (key, value) in run.env {
        let open = steers_the_client(key);
        argv.extend(["-e".into(), if open { format!("{key}={value}") } else { key.clone() }]);
    }
    argv.extend(run.mounts.options.iter().cloned());
    for folder in &run.mounts.writable {
        argv.extend(["-v".into(), format!("{0}:{0}", folder.display())]);
    }
    for path in &run.mounts.read_only {
        argv.extend(["-v".into(), format!("{0}:{0}:ro", path.display())]);
    }
    for (from, to) in run.read_only {
        argv.extend(["-v".into(), format!("{}:{}:ro", from.display(), to.display())]);
    }
    argv.extend(["-w".into(), run.workdir.display().to_string()]);
    argv.extend(run.options.iter().cloned());
    // Behind the image they would be arguments of its own entry point, where it has one.
    if let Some(program) = run.argv.first() {
        argv.extend(["--entrypoint".into(), program.clone()]);
    }
    argv.push(run.image.into());
    argv.extend(run.argv.iter().skip(1).cloned());
    argv
}

/// The arguments of a run that makes a folder accessible to every user, whoever wrote into it.
pub fn reclaim_arguments(image: &str, folder: &Path) -> Vec<String> {
    let volume = format!("{}:/starling-work", folder.display());
    let run =
        ["run", "--rm", "--pull=never", "--network=none", "--user=0", "-v", &volume, "--entrypoint=chmod"];
    run.into_iter().chain([image, "-R", "a+rwX", "/starling-work"]).map(str::to_owned).collect()
}

/// The id of a running container's first process.
pub fn pid(runtime: &Path, name: &str) -> Option<i32> {
    let said =
        quiet(runtime, &["inspect", "--format", "{{.State.Pid}}", name]).stdout(Stdio::piped()).output();
    String::from_utf8(said.ok()?.stdout).ok()?.trim().parse().ok().filter(|pid| *pid > 0)
}

/// Ends these containers and comes back when the runtime says that none of them is left.
pub fn remove(runtime: &Path, names: &[&str]) {
    let mut said = false;
    let mut left: Vec<&str> = names.to_vec();
    loop {
        left.retain(|name| !gone(runtime, name));
        if left.is_empty() {
            return;
        }
        if !std::mem::replace(&mut said, true) {
            say!(
                "starling guard: waiting for {} to remove the containers {}",
                runtime.display(),
                left.join(", ")
            );
        }
        std::thread::sleep(Duration::from_millis(500));
    }
}

fn gone(runtime: &Path, name: &str) -> bool {
    // An error may mean that there is no such container; the list below is what counts.
    let _ = quiet(runtime, &["rm", "-f", name]).status();
    let filter = format!("name=^{name}$");
    let list = quiet(runtime, &["ps", "-a", "-q", "--filter", &filter]).stdout(Stdio::piped()).output();
    list.is_ok_and(|out| out.status.success() && out.stdout.trim_ascii().is_empty())
}

fn quiet(runtime: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(runtime);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_line_keeps_values_out() {
        let env = [("TOKEN".to_owned(), "secret".to_owned()), ("PATH".to_owned(), "/x".to_owned())];
        let argv = ["train".to_owned(), "--fast".to_owned()];
        let (writable, read_only) = (vec!["/w".into(), "/c".into()], vec!["/sets/a".into()]);
        let mounts = ContainerMounts { writable, read_only, options: Vec::new() };
        let run = ContainerRun {
            name: "starling-a-1-0",
            image: "img:1",
            argv: &argv,
            env: &env,
            workdir: Path::new("/w"),
            mounts: &mounts,
            read_only: &[],
            options: &["--shm-size".to_owned(), "9".to_owned()],
        };
        let docker = command(Path::new("/usr/bin/docker"), &run).join(" ");
        assert_eq!(
            docker,
            "/usr/bin/docker run --rm --name starling-a-1-0 --network host -e TOKEN -e PATH=/x -v /w:/w -v /c:/c -v /sets/a:/sets/a:ro -w /w \
             --shm-size 9 --entrypoint train img:1 --fast"
        );
        let own = command(Path::new("/usr/bin/podman"), &ContainerRun { argv: &[], ..run }).join(" ");
        assert!(own.ends_with(" img:1") && !own.contains("--entrypoint"), "the image's own: {own}");
    }

    #[test]
    fn podman_comes_before_docker() {
        let dir = tempfile::tempdir().expect("temp folder");
        assert_eq!(find(dir.path().as_os_str()), None);
        std::fs::write(dir.path().join("docker"), "").expect("writes");
        assert_eq!(find(dir.path().as_os_str()), Some(dir.path().join("docker")));
        std::fs::write(dir.path().join("podman"), "").expect("writes");
        assert_eq!(find(dir.path().as_os_str()), Some(dir.path().join("podman")));
    }
}
