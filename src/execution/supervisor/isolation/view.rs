//! Gives a job with `mounts` its private view of the files: a home folder of its own, and each mount at its destination.
//!
//! This binary runs once more as the job's program, after the job was confined and with only the job's rights. It makes
//! the destinations private, fills them, and executes the real program. In a container the root is private already. On
//! a host, absolute destinations need a new root in a mount namespace (`private_root`).

use std::convert::Infallible;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt, PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, bail, ensure};
use serde::{Deserialize, Serialize};
use starling_base::CompactSort;
use starling_model::JobSpec;
use starling_model::spec::mounts::{Base, Mount, PRIVATE_FOLDER};
use starling_os::{FileLock, nfs, say};

use super::{mounts, private_root};
use crate::attempts::folder::{RankSpec, optional};
use crate::environment::{self, Env};
use crate::paths::real;

/// Holds the [`MountPlan`] as JSON. Its presence makes `starling guard` this helper.
pub(crate) const PLAN_VARIABLE: &str = "STARLING_GUARD_MOUNTS";
/// The binary, for a helper that the guard (the attempt's supervisor) starts without a container runtime in between.
pub const OWN_BINARY: &str = "/proc/self/exe";
/// The exit code when the program could not be started.
const NOT_STARTED: u8 = 127;

#[derive(Serialize, Deserialize)]
struct MountPlan {
    mounts: Vec<Mount>,
    /// The entries whose folders are the lines of `STARLING_DATA`.
    data: Vec<String>,
    command: Vec<String>,
    /// The job runs in a container whose root file system is writable and its own.
    has_own_root: bool,
    /// The folders that may have been restored from a checkpoint.
    #[serde(default)]
    kept: Vec<String>,
    /// The job has asked for the usual home folder.
    #[serde(default)]
    keeps_home: bool,
}

/// If the job has mounts, puts the helper in front of its command. `binary` is this binary's path where the job runs.
pub fn wrap(spec: &JobSpec, binary: &str, has_own_root: bool, argv: &mut Vec<String>, env: &mut Env) {
    if !spec.requirements.mounts.is_empty() {
        wrap_always(spec, binary, has_own_root, argv, env);
    }
}

/// Puts the helper in front of any job's command. Without mounts, the helper only makes the last changes to the
/// program's environment.
pub fn wrap_always(spec: &JobSpec, binary: &str, has_own_root: bool, argv: &mut Vec<String>, env: &mut Env) {
    let command = std::mem::replace(argv, vec![binary.into(), "guard".into(), "/".into()]);
    let plan = MountPlan {
        mounts: spec.requirements.mounts.clone(),
        data: spec.data.clone(),
        command,
        has_own_root,
        kept: spec.options().checkpoint_paths,
        keeps_home: spec.options().keeps_home,
    };
    environment::set(env, PLAN_VARIABLE, serde_json::json!(plan));
}

fn plan_of(rank: &RankSpec) -> Option<MountPlan> {
    let (_, plan) = rank.env.iter().find(|(name, _)| name == PLAN_VARIABLE)?;
    if rank.argv.first()? == OWN_BINARY { serde_json::from_str(plan).ok() } else { None }
}

/// Whether the rank's program is the helper, which tells the guard through its standard input if it cannot go on.
pub(crate) fn is_helper(rank: &RankSpec) -> bool {
    plan_of(rank).is_some()
}

/// Whether the rank will need a mount namespace of its own making.
pub(crate) fn needs_namespace(rank: &RankSpec) -> bool {
    plan_of(rank).is_some_and(|plan| plan.mounts.iter().any(|mount| mount.destination().0 == Base::Root))
}

/// The helper. It returns only if the program could not be started.
pub(crate) fn main(plan: &str) -> ExitCode {
    let mut guard = take_guard_pipe();
    let Err(error) = run(plan, &mut guard);
    let reason = format!("{error:#}");
    match guard {
        Some(mut pipe) => drop(pipe.write_all(reason.as_bytes())),
        None => say!("starling: {reason}"),
    }
    ExitCode::from(NOT_STARTED)
}

fn take_guard_pipe() -> Option<File> {
    let pipe = File::from(rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stdin(), 3).ok()?);
    rustix::stdio::dup2_stdin(File::open("/dev/null").ok()?).ok()?;
    pipe.metadata().ok()?.file_type().is_fifo().then_some(pipe)
}

fn run(plan: &str, guard: &mut Option<File>) -> anyhow::Result<Infallible> {
    let plan: MountPlan = serde_json::from_str(plan)?;
    let (program, arguments) = plan.command.split_first().context("the command is empty")?;
    let mut command = Command::new(program);
    command.args(arguments);
    exec(&plan, command, || set_up(&plan, guard))
}

/// Executes a command with the view that a running rank has set up. It copies nothing, so the job's changes stay.
pub(crate) fn visit(plan: &str, command: Command) -> anyhow::Result<Infallible> {
    let plan: MountPlan = serde_json::from_str(plan)?;
    exec(&plan, command, || {
        let view = MountPaths::enter(&plan, private_root::enter_again)?;
        for index in view.order() {
            let mount = &plan.mounts[index];
            let target = &view.targets[index];
            let is_bound = view.can_bind && mount.is_link() && mount.destination().0 == Base::Root;
            if let Some(source) = view.source(mount, index).filter(|source| is_bound && source != target) {
                private_root::bind_over(&source, target)?;
            }
        }
        Ok(view)
    })
}

fn exec(
    plan: &MountPlan,
    mut command: Command,
    view: impl FnOnce() -> anyhow::Result<MountPaths>,
) -> anyhow::Result<Infallible> {
    command.env_remove(PLAN_VARIABLE);
    if !plan.mounts.is_empty() {
        let view = view().context("the job's mounts could not be set up")?;
        command.current_dir(&view.workdir);
        if !plan.keeps_home {
            command.env("HOME", &view.home);
        }
        command.envs(std::env::var_os("HOME").map(|home| ("STARLING_HOST_HOME", home)));
    }
    crate::program::adjust(&mut command, true);
    let error = command.exec();
    anyhow::bail!(crate::program::failed_exec::explain(&command, &error, None))
}

fn set_up(plan: &MountPlan, guard: &mut Option<File>) -> anyhow::Result<MountPaths> {
    let view = MountPaths::enter(plan, private_root::enter)?;
    // The steps that depend on this cluster have worked, so closing the pipe reports the start now. Copying may take
    // longer than the guard waits for a start.
    *guard = None;
    for index in view.order() {
        view.fill(plan, index).with_context(|| plan.mounts[index].at.clone())?;
    }
    Ok(view)
}

/// Real paths, all of which the attempt may write to without changing anybody else's files.
struct MountPaths {
    workdir: PathBuf,
    home: PathBuf,
    /// Each mount's destination.
    targets: Vec<PathBuf>,
    /// Each mount's dataset.
    datasets: Vec<Option<PathBuf>>,
    can_bind: bool,
}

impl MountPaths {
    fn enter(
        plan: &MountPlan,
        enter_root: fn(&Path, &[&Path]) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        let workdir = std::env::current_dir()?;
        let rank = std::env::var("STARLING_RANK").ok().and_then(|rank| rank.parse::<u32>().ok()).unwrap_or(0);
        let scratch = workdir.join(format!("{PRIVATE_FOLDER}/node-{rank}"));
        let volumes =
            if plan.has_own_root { mounts::file_systems()?.into_keys().collect() } else { Vec::new() };
        let volume_at = |path: &Path| volumes.iter().find(|at| at.parent().is_some() && path.starts_with(at));
        // An image's home has the image's settings.
        let images_home = std::env::var_os("HOME").map(|home| real(Path::new(&home))).filter(|home| {
            let is_writable = rustix::fs::access(home, rustix::fs::Access::WRITE_OK).is_ok();
            plan.has_own_root
                && home.is_absolute()
                && home.parent().is_some()
                && is_writable
                && volume_at(home).is_none()
        });
        let home = images_home.unwrap_or_else(|| scratch.join("home"));
        make_folders(&home)?;

        let target = |mount: &Mount| match mount.destination() {
            (Base::Root, _) => {
                let path = Path::new(&mount.at);
                path.parent().map(real).unwrap_or_default().join(path.file_name().unwrap_or_default())
            }
            (Base::Home, below) => home.join(below),
            (Base::Workdir, below) => workdir.join(below),
        };
        let targets: Vec<PathBuf> =
            plan.mounts.iter().map(|mount| target(mount).components().collect()).collect();
        let datasets =
            plan.mounts.iter().map(|mount| dataset(plan, mount)).collect::<anyhow::Result<Vec<_>>>()?;
        let outside: Vec<&Path> =
            targets.iter().map(PathBuf::as_path).filter(|at| !at.starts_with(&workdir)).collect();
        for at in &outside {
            let shown = at.display();
            if let Some(needed) =
                datasets.iter().flatten().chain([&workdir]).find(|path| path.starts_with(at))
            {
                bail!("{shown} would hide {}, which the job needs at this cluster", needed.display());
            }
            if let Some(volume) = volume_at(at).or_else(|| volumes.iter().find(|below| below.starts_with(at)))
            {
                bail!("{shown} overlaps {}, which is not private to this container", volume.display());
            }
            if plan.has_own_root {
                let nearest = at.ancestors().skip(1).find(|folder| folder.exists()).unwrap_or(at);
                rustix::fs::access(nearest, rustix::fs::Access::WRITE_OK)
                    .with_context(|| format!("the container's user cannot create {shown}"))?;
            }
        }
        let can_bind = !plan.has_own_root && !outside.is_empty();
        if can_bind {
            let root = scratch.join("root");
            make_folders(&root)?;
            enter_root(&root, &outside)
                .context("absolute destinations need a mount namespace or a container image")?;
        }
        Ok(Self { workdir, home, targets, datasets, can_bind })
    }

    /// The mounts' indexes, each before those below it.
    fn order(&self) -> Vec<usize> {
        let mut order: Vec<usize> = (0..self.targets.len()).collect();
        order.compact_sort_by_key(|index| &self.targets[*index]);
        order
    }

    fn folder(&self, mount: &Mount) -> Option<PathBuf> {
        mount.folder.as_ref().map(|folder| self.workdir.join(folder).components().collect())
    }

    /// What appears at a mount's destination.
    fn source(&self, mount: &Mount, index: usize) -> Option<PathBuf> {
        let upload = || mount.upload.as_ref().map(|_| self.workdir.join(mount.path_in_code(index)));
        self.folder(mount).or_else(|| self.datasets[index].clone()).or_else(upload)
    }

    fn fill(&self, plan: &MountPlan, index: usize) -> anyhow::Result<()> {
        let mount = &plan.mounts[index];
        let target = &self.targets[index];
        let dataset = self.datasets[index].as_deref();
        let base = mount.destination().0;
        if let Some(folder) = &self.folder(mount) {
            self.once(&format!("folder-{index}"), folder, || {
                make_folders(folder)?;
                let Some(dataset) = dataset else { return Ok(()) };
                if !plan.kept.iter().any(|kept| folder.starts_with(self.workdir.join(kept))) {
                    return copy(dataset, folder, false);
                }
                // Restored files are newer than the dataset's, and no snapshot may get half a copy.
                let aside =
                    self.workdir.join(format!("{PRIVATE_FOLDER}/copy-{:016x}", rand::random::<u64>()));
                copy(dataset, &aside, false)?;
                move_missing(&aside, folder)?;
                Ok(fs::remove_dir_all(aside)?)
            })?;
        }
        let put = || match self.source(mount, index).as_deref() {
            None => make_folders(target),
            Some(source) if source == target => Ok(()),
            Some(source) => {
                target.parent().map_or(Ok(()), make_folders)?;
                if mount.is_link() {
                    self.hide_uploaded(plan, index)?;
                    link(source, target, self.can_bind && base == Base::Root)
                } else {
                    // Programs such as ssh refuse settings that others can read.
                    copy(source, target, base == Base::Home)
                }
            }
        };
        if base == Base::Workdir { self.once(&format!("mount-{index}"), target, put) } else { put() }
    }

    /// Moves an uploaded folder out of a mount's way, so that `./data` can be the input both at home and in the job.
    fn hide_uploaded(&self, plan: &MountPlan, index: usize) -> io::Result<()> {
        let target = &self.targets[index];
        // A restored checkpoint must stay where the job and its snapshots look for it.
        let mut kept = plan.kept.iter().map(|kept| self.workdir.join(kept));
        if plan.mounts[index].destination().0 != Base::Workdir
            || !target.symlink_metadata().is_ok_and(|meta| meta.is_dir())
            || kept.any(|kept| kept.starts_with(target) || target.starts_with(kept))
        {
            return Ok(());
        }
        fs::rename(target, self.workdir.join(format!("{PRIVATE_FOLDER}/hidden-{index}")))
    }

    /// Changes the working folder once, however many nodes share it. The others wait for the change.
    fn once(
        &self,
        name: &str,
        changed: &Path,
        change: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let path = self.workdir.join(PRIVATE_FOLDER).join(name);
        // Without locks, as on some parallel file systems, several nodes may make the same change.
        let mut marker = FileLock::wait(OpenOptions::new().create(true).append(true).open(path)?);
        nfs::refresh_below(&self.workdir, changed);
        if marker.0.metadata()?.len() == 0 {
            change()?;
            marker.0.write_all(b"done")?;
        }
        Ok(())
    }
}

/// The real path of a mount's dataset, or of the one file that stands for it.
fn dataset(plan: &MountPlan, mount: &Mount) -> anyhow::Result<Option<PathBuf>> {
    let Some(entry) = &mount.data else { return Ok(None) };
    let places = std::env::var("STARLING_DATA").unwrap_or_default();
    let place = plan
        .data
        .iter()
        .zip(places.lines())
        .find(|(name, _)| *name == entry)
        .map(|(_, place)| Path::new(place));
    let path = place.filter(|place| place.is_absolute()).and_then(|place| place.canonicalize().ok());
    let path = path.with_context(|| {
        format!("{entry} is not a dataset at this cluster; store it with `starling data put`")
    })?;
    let is_alone = || fs::read_dir(&path).is_ok_and(|entries| entries.take(2).count() == 1);
    let file = mount.file.as_ref().map(|name| path.join(name)).filter(|file| file.is_file() && is_alone());
    Ok(Some(file.unwrap_or(path)))
}

/// Creates a folder and those above it. No link is followed, because it could lead out of the private files.
fn make_folders(path: &Path) -> anyhow::Result<()> {
    path.parent().map_or(Ok(()), make_folders)?;
    if path.symlink_metadata().is_err() {
        match fs::create_dir(path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err(error).with_context(|| format!("cannot create {}", path.display()));
            }
            _ => {}
        }
    }
    ensure!(path.symlink_metadata()?.is_dir(), "{} is a file or a link, not a folder", path.display());
    Ok(())
}

/// Makes room at a path that holds a file, a link or an empty folder.
fn clear(path: &Path) -> anyhow::Result<()> {
    let removed = match optional(path.symlink_metadata())? {
        Some(meta) if meta.is_dir() => fs::remove_dir(path),
        Some(_) => fs::remove_file(path),
        None => Ok(()),
    };
    removed.with_context(|| format!("cannot replace {}", path.display()))
}

fn link(source: &Path, target: &Path, can_bind: bool) -> anyhow::Result<()> {
    clear(target)?;
    if can_bind {
        return private_root::bind(source, target);
    }
    Ok(symlink(source, target)?)
}

/// Moves into the folder `target` what only the folder `source` has.
fn move_missing(source: &Path, target: &Path) -> io::Result<()> {
    for entry in fs::read_dir(source)? {
        let entry = entry?;
        let to = target.join(entry.file_name());
        match optional(to.symlink_metadata())? {
            None => fs::rename(entry.path(), to)?,
            Some(there) if there.is_dir() && entry.file_type()?.is_dir() => move_missing(&entry.path(), &to)?,
            Some(_) => {}
        }
    }
    Ok(())
}

/// Copies a file, or merges a folder into what is there. The copies are writable.
fn copy(source: &Path, target: &Path, owner_only: bool) -> anyhow::Result<()> {
    let meta = source.symlink_metadata().with_context(|| format!("cannot read {}", source.display()))?;
    if meta.is_dir() {
        if !target.symlink_metadata().is_ok_and(|there| there.is_dir()) {
            clear(target)?;
            fs::create_dir(target)?;
        }
        for entry in fs::read_dir(source)? {
            let entry = entry?;
            copy(&entry.path(), &target.join(entry.file_name()), owner_only)?;
        }
        return Ok(());
    }
    clear(target)?;
    if meta.is_symlink() {
        return Ok(symlink(fs::read_link(source)?, target)?);
    }
    let mode = if meta.permissions().mode() & 0o100 == 0 { 0o666 } else { 0o777 };
    let mode = if owner_only { mode & 0o700 } else { mode };
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(target)?;
    io::copy(&mut File::open(source)?, &mut file)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_written_through_a_link() {
        let folder = tempfile::tempdir().expect("a folder");
        let at = |path: &str| real(folder.path()).join(path);
        for path in ["shared", "private", "source/sub"] {
            make_folders(&at(path)).expect("made");
        }
        fs::write(at("source/sub/file"), "new").expect("written");
        symlink(at("shared"), at("private/sub")).expect("linked");
        assert!(make_folders(&at("private/sub/below")).is_err());
        copy(&at("source"), &at("private"), true).expect("copied");
        assert_eq!(fs::read_to_string(at("private/sub/file")).expect("it is there"), "new");
        assert_eq!(fs::read_dir(at("shared")).expect("listed").count(), 0);
    }
}
