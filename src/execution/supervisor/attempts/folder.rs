//! Defines the files in an attempt's folder and how they are written.
//!
//! The folder is the only state that the peer and the guard (the attempt's supervisor) share, so either may crash and
//! be restarted. Every file appears atomically: it is written under another name and then renamed. Each decision
//! (claiming the attempt's name, taking the token that allows it to run, recording its end) is on disk before anyone
//! acts on it.

mod atomic;
mod messages;
mod spec;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::fs::{FlockOperation, Mode, OFlags, fcntl_lock, mkfifoat};
use starling_model::files::staging::Staging;
use starling_os::{nfs, shared_folder};

pub use self::atomic::{optional, read_json, sync, unless_torn, write_json, write_json_unsynced};
pub(crate) use self::atomic::{private_file, remove, write_json_whole};
pub use self::messages::{Binding, Ended, Guarded, Started, Stop, ended_now};
pub use self::spec::{GuardSpec, NoticeTo, RankSpec, Remote, SpecVersion};
pub(crate) use self::spec::{
    VERSION_OF_REPLICA, VERSION_WITH_LEADER, VERSION_WITH_OPTIONS, VERSION_WITH_SECRETS,
};
use crate::attempts::other_user;

/// The file that holds the environment with which a script was submitted.
pub const ENVIRONMENT_FILE: &str = "environment";
/// The file whose modification time is the guard's heartbeat.
pub(crate) const HEARTBEAT_FILE: &str = "alive";
/// The file in which a guard that shares a folder with its peer says why it cannot pause the attempt.
pub(crate) const UNPAUSABLE_FILE: &str = "unpausable";
/// The file that holds an extended grace period.
pub(crate) const EXTENSION_FILE: &str = "grace";
/// The file with a time limit that was raised while the attempt ran.
pub(crate) const TIME_LIMIT_FILE: &str = "time-limit";
/// The file that a guard on another machine writes before each reading of [`EXTENSION_FILE`].
pub(crate) const EXTENSION_USED_FILE: &str = "grace-used";

/// An attempt's folder counts as deleted once it was missing this many times in a row, over five seconds or more.
pub(crate) const FOLDER_GONE: u32 = 5;

/// Space kept for the last file, so that an attempt can be closed on a full disk.
const ENDED_BYTES: usize = 4_096;

/// The folder of one attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttemptDir(PathBuf);

impl AttemptDir {
    /// Names an attempt's folder, and does not create it.
    pub fn new(path: PathBuf) -> Self {
        Self(path)
    }
    /// The folder's path.
    pub fn path(&self) -> &Path {
        &self.0
    }
    /// The folder of the log files.
    pub fn logs(&self) -> PathBuf {
        self.0.join("logs")
    }
    /// The folder that programs start in where the job names none.
    pub fn run(&self) -> PathBuf {
        self.0.join("run")
    }
    /// The folders that the nodes of a gang have in this one, and then this one.
    #[doc(hidden)]
    pub fn with_nodes(&self) -> Vec<Self> {
        let is_node = |entry: &fs::DirEntry| {
            entry.file_name().as_encoded_bytes().starts_with(b"node-")
                && entry.file_type().is_ok_and(|kind| kind.is_dir())
        };
        let nodes = fs::read_dir(&self.0).into_iter().flatten().flatten().filter(is_node);
        nodes.map(|entry| entry.path()).chain([self.0.clone()]).map(Self::new).collect()
    }
    /// The path of a file in the folder.
    pub fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Makes the folder with all that a guard needs, under its name at once or not at all. False if the name
    /// was taken before.
    pub fn prepare(&self, spec: &GuardSpec, binding: Binding) -> io::Result<bool> {
        self.prepare_with(spec, binding, &|_| Ok(()))
    }

    /// Makes the folder as [`Self::prepare`] does. `more` can add files before the folder gets its name.
    pub fn prepare_with(
        &self,
        spec: &GuardSpec,
        binding: Binding,
        more: &dyn Fn(&Path) -> io::Result<()>,
    ) -> io::Result<bool> {
        self.prepare_as(spec, binding, more, true)
    }

    /// Makes the folder as [`Self::prepare_with`] does. Unless it `is_synced`, a power failure may leave the folder
    /// torn.
    pub(crate) fn prepare_as(
        &self,
        spec: &GuardSpec,
        binding: Binding,
        more: &dyn Fn(&Path) -> io::Result<()>,
        is_synced: bool,
    ) -> io::Result<bool> {
        let aside = Self(self.0.with_extension(format!("new-{:08x}", rand::random::<u32>())));
        let mut private = fs::DirBuilder::new();
        private.mode(0o700);
        private.create(&aside.0)?;
        let fill = || -> io::Result<()> {
            private.create(aside.logs())?;
            private.create(aside.run())?;
            if spec.containers.is_some() {
                // An image may run as any user. The folder above keeps the host's users out.
                fs::set_permissions(aside.run(), fs::Permissions::from_mode(0o777))?;
            }
            let write = if is_synced { write_json_whole } else { write_json_unsynced };
            write(&aside.file("spec.json"), &spec.versioned()?)?;
            // A local attempt ends with its machine's boot, and nothing needs its binding then.
            let write = if is_synced && spec.is_scheduled() { write_json_whole } else { write_json_unsynced };
            write(&aside.file("binding"), &binding)?;
            private_file(&aside.file("ended.tmp"))?.write_all(&[b' '; ENDED_BYTES])?;
            private_file(&aside.file("lock"))?;
            private_file(&aside.file("run-token"))?;
            mkfifoat(rustix::fs::CWD, aside.file("wake"), Mode::RUSR | Mode::WUSR)?;
            more(&aside.0)?;
            if is_synced { sync(&aside.0) } else { Ok(()) }
        };
        let result = fill().and_then(|()| match fs::rename(&aside.0, &self.0) {
            Ok(()) => Ok(true),
            Err(e) if matches!(e.kind(), io::ErrorKind::DirectoryNotEmpty | io::ErrorKind::AlreadyExists) => {
                Ok(false)
            }
            Err(e) => Err(e),
        });
        if !matches!(result, Ok(true)) {
            // A leftover is cleaned at the next start.
            let _ = fs::remove_dir_all(&aside.0);
            return result;
        }
        // Nothing happens under a local attempt's name before its token is consumed, which syncs the name too.
        if is_synced && (spec.remote.is_some() || self.token_folder()? != self.0) {
            self.sync_parent()?;
        }
        Ok(true)
    }

    /// Records the end of an attempt that never ran, so that it cannot start later.
    pub fn close_unstarted(&self, ended: &Ended) -> io::Result<()> {
        fs::DirBuilder::new().mode(0o700).recursive(true).create(&self.0)?;
        self.write_ended(ended)?;
        self.sync_parent()
    }

    fn sync_parent(&self) -> io::Result<()> {
        self.0.parent().map_or(Ok(()), sync)
    }

    /// Takes the token that allows the attempt to run, durably. Only the first call ever, of all processes, gets it.
    pub fn take_token(&self) -> io::Result<bool> {
        self.consume("run-token.taken")
    }
    /// Revokes the token, so that the attempt can never start. Returns false if the token is gone already.
    pub fn revoke_token(&self) -> io::Result<bool> {
        self.consume("run-token.revoked")
    }
    fn consume(&self, to: &str) -> io::Result<bool> {
        let folder = self.token_folder()?;
        nfs::refresh(&folder);
        match fs::rename(folder.join("run-token"), folder.join(to)) {
            // Another user cannot open the parent, which the peer has synced.
            Ok(()) if folder != self.0 => sync(&folder).map(|()| true),
            Ok(()) => {
                sync(&self.0)?;
                self.sync_parent()?;
                Ok(true)
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(e) => Err(e),
        }
    }
    pub(crate) fn token_folder(&self) -> io::Result<PathBuf> {
        Ok(if shared_folder::is_shared(&self.0)? {
            self.file(other_user::TOKEN_FOLDER)
        } else {
            self.0.clone()
        })
    }
    /// Whether a guard has taken the token. True if that cannot be checked.
    pub fn token_taken(&self) -> bool {
        self.try_token_taken().unwrap_or(true)
    }
    /// Whether a guard has taken the token, or the error if that cannot be checked.
    pub fn try_token_taken(&self) -> io::Result<bool> {
        let folder = self.token_folder()?;
        nfs::refresh(&folder);
        Ok(optional(folder.join("run-token.taken").symlink_metadata())?.is_some())
    }

    /// Whether the folder is known not to exist.
    pub fn is_absent(&self) -> bool {
        matches!(self.0.try_exists(), Ok(false))
    }

    /// The folder is not there, or [`Self::prepare`] did not make it: nothing ever ran in it.
    pub fn never_made(&self) -> bool {
        let there = |name: &str| self.file(name).try_exists().unwrap_or(true);
        !there("spec.json") && !there("run-token.taken") && !there("guarded")
    }

    /// Takes the lock that a guard holds until it exits. None if another process holds it.
    pub fn lock(&self) -> io::Result<Option<File>> {
        let file = OpenOptions::new().read(true).write(true).open(self.file("lock"))?;
        match fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(file)),
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::ACCESS) => Ok(None),
            Err(e) => Err(e.into()),
        }
    }
    /// Whether a guard holds the lock, and so is alive. Unlike a process id, the lock cannot be mistaken for another's.
    pub fn locked(&self) -> io::Result<bool> {
        let file = match OpenOptions::new().read(true).write(true).open(self.file("lock")) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(e) => return Err(e),
        };
        // A holder on another machine has a negative process id, which rustix does not accept.
        let mut probe =
            libc::flock { l_type: libc::F_WRLCK as _, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
        fcntl(&file, FcntlArg::F_GETLK(&mut probe))?;
        Ok(i32::from(probe.l_type) != libc::F_UNLCK)
    }

    /// Reads the guard's instructions.
    pub fn spec(&self) -> io::Result<GuardSpec> {
        read_json(&self.file("spec.json"))
    }
    /// The job's trace id for log lines, from the `TRACEPARENT` that its program was given.
    pub fn trace(&self) -> String {
        let spec = self.spec().ok();
        let env = spec.iter().flat_map(|s| s.ranks.first()).flat_map(|r| &r.env);
        let parent = env.into_iter().find(|(name, _)| name == "TRACEPARENT");
        parent.and_then(|(_, value)| Some(value.split('-').nth(1)?.to_owned())).unwrap_or_default()
    }
    /// Reads which leases the attempt is bound to.
    pub fn binding(&self) -> io::Result<Binding> {
        read_json(&self.file("binding"))
    }
    /// Binds the attempt to other leases.
    pub fn rebind(&self, binding: Binding) -> io::Result<()> {
        write_json(&self.file("binding"), &binding)
    }
    /// Removes the binding, so that no renewal counts until the attempt is bound again. This needs no disk space.
    pub fn unbind(&self) -> io::Result<()> {
        optional(fs::remove_file(self.file("binding"))).map(drop)
    }
    /// Reads the peer's stop request.
    pub fn stop(&self) -> io::Result<Option<Stop>> {
        // A guard checks after each piece of output, which is too often to bypass the NFS cache. A remote guard learns
        // of a stop sooner from the peer's answers.
        if self.file("stop").try_exists()? { optional(read_json(&self.file("stop"))) } else { Ok(None) }
    }
    /// Writes the peer's stop request.
    pub fn write_stop(&self, stop: Stop) -> io::Result<()> {
        write_json(&self.file("stop"), &stop)
    }
    /// Reads the identity of the attempt's guard.
    pub fn guarded(&self) -> io::Result<Option<Guarded>> {
        unless_torn(read_json(&self.file("guarded")))
    }
    /// Writes the identity of the attempt's guard.
    pub fn write_guarded(&self, guarded: &Guarded) -> io::Result<()> {
        write_json_whole(&self.file("guarded"), guarded)
    }
    /// Reads the progress of staging.
    pub fn staging(&self) -> io::Result<Option<Staging>> {
        unless_torn(read_json(&self.file("staging")))
    }
    /// Writes the progress of staging. Only this boot's processes read it.
    pub fn write_staging(&self, staging: &Staging) -> io::Result<()> {
        write_json_unsynced(&self.file("staging"), staging)
    }
    /// Reads the warning that its guard, or that of its first node, left before the start.
    pub fn note(&self) -> Option<String> {
        let first_node = Some(self.file("node-0")).filter(|node| shared_folder::is_trusted(node));
        let folders = first_node.into_iter().chain([self.0.clone()]);
        let notes = folders.filter_map(|dir| read_json::<String>(&dir.join("note")).ok());
        notes.reduce(|first, second| format!("{first}; {second}"))
    }
    /// Leaves a warning for the job's record.
    pub fn write_note(&self, text: &str) -> io::Result<()> {
        write_json_unsynced(&self.file("note"), &text)
    }
    /// Reads when the attempt's programs started.
    pub fn started(&self) -> io::Result<Option<Started>> {
        optional(read_json(&self.file("started")))
    }
    /// Writes when the attempt's programs started.
    pub fn write_started(&self, started: &Started) -> io::Result<()> {
        write_json(&self.file("started"), started)
    }
    /// Reads how the attempt ended.
    pub fn ended(&self) -> io::Result<Option<Ended>> {
        use io::ErrorKind::{InvalidData, PermissionDenied, UnexpectedEof};
        match optional(read_json(&self.file("ended"))) {
            // What another user has put under this name must not keep the attempt open, or the peer from starting.
            Err(error)
                if matches!(error.kind(), InvalidData | PermissionDenied | UnexpectedEof)
                    && shared_folder::is_shared(&self.0)? =>
            {
                Ok(None)
            }
            other => other,
        }
    }
    /// Writes how the attempt ended, durably, into space that was set aside when the folder was made. Its logs are
    /// synced first.
    pub fn write_ended(&self, ended: &Ended) -> io::Result<()> {
        crate::attempts::rank_logs::sync(&self.logs());
        let mut text = serde_json::to_vec(ended)?;
        if shared_folder::is_shared(&self.0)? {
            return match other_user::replace(&self.file("ended"), &text, true) {
                // The peer has written the end first, and the guard cannot replace its files.
                Err(_) if matches!(self.ended(), Ok(Some(_))) => Ok(()),
                written => written.and_then(|_| sync(&self.0)),
            };
        }
        text.resize(text.len().max(ENDED_BYTES), b' ');
        let aside = self.file("ended.tmp");
        let mut file =
            OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(&aside)?;
        file.write_all(&text)?;
        file.sync_all()?;
        fs::rename(&aside, self.file("ended"))?;
        sync(&self.0)
    }

    /// Removes all but the logs, the working folder and the end, once the result is stored elsewhere.
    pub fn forget(&self) -> io::Result<()> {
        private_file(&self.file("forgotten"))?;
        for name in [
            "spec.json",
            "binding",
            "stop",
            "wake",
            "guarded",
            "guard.log",
            "staging",
            ENVIRONMENT_FILE,
            HEARTBEAT_FILE,
            UNPAUSABLE_FILE,
            EXTENSION_FILE,
            EXTENSION_USED_FILE,
            TIME_LIMIT_FILE,
        ] {
            // Another user may have put a folder under one of these names.
            remove(&self.file(name))
                .or_else(|e| if e.kind() == io::ErrorKind::IsADirectory { Ok(()) } else { Err(e) })?;
        }
        // The working folder is removed only if it is empty: what the job left in it stays as long as its logs, while
        // the disk has room.
        let _ = fs::remove_dir(self.run());
        Ok(())
    }
    /// The time of [`Self::forget`], if it was called.
    pub fn forgotten(&self) -> Option<std::time::SystemTime> {
        let mark = fs::symlink_metadata(self.file("forgotten")).ok()?;
        let is_the_peers = mark.uid() == fs::metadata(&self.0).ok()?.uid();
        let is_trusted = is_the_peers || shared_folder::is_shared(&self.0).is_ok_and(|is_shared| !is_shared);
        if is_trusted { mark.modified().ok() } else { None }
    }

    /// Opens the guard's end of the FIFO through which the peer wakes it.
    pub fn open_wake(&self) -> io::Result<File> {
        let flags = OFlags::NONBLOCK.bits() as i32;
        // NFS 4.1 fails to open a FIFO that the client has not looked up.
        nfs::refresh(&self.file("wake"));
        OpenOptions::new().read(true).write(true).custom_flags(flags).open(self.file("wake"))
    }
    /// Wakes the guard, so that it reads its folder now instead of at its next regular check.
    pub fn wake(&self) {
        poke(&self.file("wake"), b"!");
    }
    /// Opens the file for the guard's own diagnostics.
    pub fn guard_log(&self) -> io::Result<File> {
        OpenOptions::new().create(true).append(true).mode(0o600).open(self.file("guard.log"))
    }
}

/// Writes into a FIFO if somebody listens and there is room.
pub fn poke(fifo: &Path, bytes: &[u8]) {
    let flags = OFlags::NONBLOCK.bits() as i32;
    if let Ok(mut file) = OpenOptions::new().write(true).custom_flags(flags).open(fifo) {
        // If nobody listens or the FIFO is full, the other side still finds the change at its next regular check.
        let _ = file.write_all(bytes);
    }
}

/// The file that holds the last confirmed renewal of the lease that a binding names.
pub fn lease_path(contacts: &Path, binding: Binding) -> PathBuf {
    contacts.join(format!("{}-{}.lease", binding.contact, binding.incarnation))
}

#[cfg(test)]
mod tests {
    use starling_base::Span;

    use super::*;

    #[test]
    fn a_lock_counts_although_its_holder_has_no_process_id_here() {
        let folder = tempfile::tempdir().expect("a folder");
        let dir = AttemptDir::new(folder.path().into());
        let lock = starling_os::FileLock::wait(File::create(dir.file("lock")).expect("a file"));
        assert!(dir.locked().expect("asks"));
        drop(lock);
        assert!(!dir.locked().expect("asks"));
    }

    #[test]
    fn a_spec_with_options_has_version_5() {
        let stored: serde_json::Value =
            serde_json::from_str(include_str!("../guard/fixtures/spec-5.json")).expect("JSON");
        let spec: GuardSpec = serde_json::from_value(stored.clone()).expect("version 5 is read");
        assert_eq!((spec.options().stall_timeout, spec.options().warn_all), (Some(Span::secs(60)), true));
        assert_eq!(spec.versioned().expect("JSON"), stored);
    }
}
