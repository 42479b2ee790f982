//! What a guard sets up once for all processes of a tenant's attempt: temporary folders, and the namespaces they share.
//!
//! The guard creates the PID namespace for its children and stays outside. Ranks are therefore still its children, and
//! none of them is process 1, which would ignore signals. Process 1 is a helper that reaps orphans. When the guard dies,
//! the helper exits, and the kernel kills everything else in the namespace.

use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, lchown};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};

use anyhow::Context;
use nix::mount::MsFlags;
use nix::sched::{CloneFlags, unshare};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Signal, WaitOptions, geteuid, wait};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, configure_capability_in_ambient_set, set_capabilities,
};

use super::{Confinement, HELPER_VARIABLE, Method, Tenancy, User, mounts};
use crate::files::optional;

/// The value of [`HELPER_VARIABLE`] for process 1.
pub(super) const INIT: &str = "init";

impl Tenancy {
    pub(super) fn tmp(&self) -> PathBuf {
        self.scratch.join("tmp")
    }

    pub(super) fn shm(&self) -> PathBuf {
        self.scratch.join("shm")
    }

    pub(super) fn create_scratch(&self) -> io::Result<()> {
        for folder in [self.tmp(), self.shm()] {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
            fs::set_permissions(&folder, fs::Permissions::from_mode(0o1777))?;
        }
        for (name, line) in &self.entries {
            let hosts = optional(fs::read(Path::new("/etc").join(name)))?.unwrap_or_default();
            let copy = self.scratch.join(name);
            fs::write(&copy, [hosts.trim_ascii_end(), line.as_bytes()].join(&b'\n'))?;
            fs::set_permissions(&copy, fs::Permissions::from_mode(0o644))?;
        }
        Ok(())
    }
}

/// The guard's part of a confinement. Without tenants, there is nothing to do.
#[derive(Default)]
pub struct Sandbox {
    has_namespaces: bool,
    /// Process 1 lives as long as its standard input is open.
    init: Option<Child>,
}

fn failed(error: anyhow::Error) -> String {
    format!("the job could not be isolated: {error:#}")
}

impl Sandbox {
    /// Call this while the guard has one thread, and before any of the job's code runs.
    pub fn prepare(confinement: Option<&Confinement>) -> Result<Self, String> {
        let Some((method, tenancy)) = confinement.and_then(|c| Some((c.method, c.tenancy.as_ref()?))) else {
            return Ok(Self::default());
        };
        let has_namespaces = method == Method::Namespaces;
        let prepare = || {
            tenancy.create_scratch().context("cannot create its temporary folder")?;
            if let Some(user) = &tenancy.user {
                for folder in &tenancy.owned {
                    give(folder, user)
                        .with_context(|| format!("cannot give {} to its user", folder.display()))?;
                }
            }
            if has_namespaces { enter_namespaces(tenancy) } else { Ok(()) }
        };
        prepare().map_err(failed)?;
        Ok(Self { has_namespaces, init: None })
    }

    /// Puts this thread's later children into a new PID namespace. The thread cannot start threads afterwards.
    pub fn start(&mut self) -> Result<(), String> {
        if self.has_namespaces {
            let start = || {
                unshare(CloneFlags::CLONE_NEWPID).context("cannot create a PID namespace")?;
                let mut init = Command::new("/proc/self/exe");
                init.args(["guard", "/"])
                    .env_clear()
                    .envs(crate::environment::SMALL_HEAP)
                    .env(HELPER_VARIABLE, INIT);
                Ok(init.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?)
            };
            self.init = Some(start().map_err(failed)?);
        }
        Ok(())
    }
}

fn enter_namespaces(tenancy: &Tenancy) -> anyhow::Result<()> {
    if !geteuid().is_root() {
        mounts::enter_user_namespace()?;
        // The steps need it to mount. It also keeps the job, which lacks it, from tracing the guard's other children.
        let sets = CapabilitySets { inheritable: CapabilitySet::SYS_ADMIN, ..capabilities(None)? };
        set_capabilities(None, sets)?;
        configure_capability_in_ambient_set(CapabilitySet::SYS_ADMIN, true)?;
    }
    mounts::enter_mount_namespace(true)?;
    unshare(CloneFlags::CLONE_NEWIPC).context("cannot create an IPC namespace")?;
    mounts::mount_new("tmpfs", &tenancy.shm(), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, "mode=1777")
}

/// Changes the owner of a folder and of all below it, if it exists. Links are not followed.
fn give(root: &Path, user: &User) -> io::Result<()> {
    let mut paths = vec![root.to_owned()];
    while let Some(path) = paths.pop() {
        let Some(meta) = optional(path.symlink_metadata())? else { continue };
        optional(lchown(&path, Some(user.uid), Some(user.gid)))?;
        if meta.is_dir() {
            for entry in fs::read_dir(&path)? {
                paths.push(entry?.path());
            }
        }
    }
    Ok(())
}

/// Process 1 of an attempt: reaps orphans until its standard input closes.
pub(super) fn init() -> ExitCode {
    let run = || -> io::Result<()> {
        let (mut exits, writer) = UnixStream::pair()?;
        exits.set_nonblocking(true)?;
        signal_hook::low_level::pipe::register(Signal::CHILD.as_raw(), writer)?;
        loop {
            let _ = exits.read(&mut [0; 256]);
            while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
            let guard = PollFd::from_borrowed_fd(rustix::stdio::stdin(), PollFlags::IN);
            let mut fds = [guard, PollFd::new(&exits, PollFlags::IN)];
            if poll(&mut fds, None).is_ok() && !fds[0].revents().is_empty() {
                return Ok(());
            }
        }
    };
    if run().is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
