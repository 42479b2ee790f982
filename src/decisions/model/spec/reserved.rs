//! The facts that travel as reserved environment variables, because the spec of a job and that of its guard (the
//! attempt's supervisor process) are released types, which cannot gain a field.
//!
//! Their names and encodings are released. Only this module knows them, and all other code sees typed values.
//! See docs/development/decisions/26-growing-released-types.md.

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_base::Span;

use super::options::JobOptions;
use super::origin::FolderTie;

/// The job's further settings.
pub const OPTIONS: Reserved<JobOptions> = json("STARLING_OPTIONS");
/// The CPU architectures of the job's image, as a [list](crate::report::architecture::list).
pub const IMAGE_ARCHITECTURES: Reserved<String> = plain("STARLING_IMAGE_ARCH");
/// A service's replica keeps its `PORT`. Without this flag, a backend picks a free port.
pub const FIXED_PORT: Reserved<()> = flag("STARLING_GUARD_FIXED_PORT");

/// In a group's spec, the names of all groups of its job.
pub const GROUPS: Reserved<Vec<String>> = list("STARLING_GROUPS");
/// The group's position among them.
pub const GROUP_INDEX: Reserved<u32> = plain("STARLING_GROUP_INDEX");
/// The [list](crate::record::group_address::list) of the groups' addresses. It is empty while a group must wait for them.
pub const GROUP_ADDRESSES: Reserved<String> = plain("STARLING_GROUP_ADDRESSES");
/// The GPUs of each group. Without this variable, datasets are divided among the groups as older peers divide them.
pub(crate) const GROUP_GPUS: Reserved<Vec<u32>> = list("STARLING_GUARD_GROUP_GPUS");

/// The commit that was checked out in the uploaded folder.
pub(crate) const GIT_COMMIT: Reserved<String> = plain("STARLING_GIT_COMMIT");
/// Whether that folder had uncommitted changes.
pub(crate) const GIT_DIRTY: Reserved<bool> = Reserved {
    name: "STARLING_GIT_DIRTY",
    read: |text| Some(text == "1"),
    write: |is| u8::from(*is).to_string(),
};
/// The inode number of a script's uploaded folder, which tells it from another folder under the same path.
pub const SUBMIT_INODE: Reserved<u64> = plain("STARLING_SUBMIT_INODE");
/// Tells a guard that the script may run only in a folder with this inode number.
pub const REQUIRED_INODE: Reserved<u64> = plain("STARLING_GUARD_FOLDER_INODE");
/// The original path of that folder, if the script runs in a copy of it.
pub const UPLOADED_FOLDER: Reserved<String> = plain("STARLING_UPLOADED_FOLDER");
/// The backend's own peer took the script's submission.
pub const SUBMITTED_HERE: Reserved<()> = flag("STARLING_GUARD_SUBMITTED_HERE");
/// The script has run in its own folder, and stays at that cluster.
pub(crate) const FOLDER_TIE: Reserved<FolderTie> = json("STARLING_GUARD_TIE");

/// The peer's default grace period, if the job has it and may have it extended.
pub(crate) const GRACE_DEFAULT: Reserved<Span> = span("STARLING_GUARD_GRACE_DEFAULT");
/// The extended grace period of the current attempt.
pub(crate) const GRACE_EXTENDED: Reserved<Span> = span("STARLING_GUARD_GRACE_EXTENDED");
/// Set in every job whose grace period is the peer's default. Zero means that it never pauses.
pub const PAUSE_LIMIT: Reserved<Span> = span("STARLING_GUARD_PAUSE_LIMIT");

/// No earlier attempt has run, so no work can be missing.
pub const FIRST_RUN: Reserved<()> = flag("STARLING_GUARD_FIRST_RUN");
/// How often the job's time limit has been edited, if ever.
pub const TIME_LIMIT_EDITS: Reserved<u32> = plain("STARLING_GUARD_TIME_LIMIT_EDITS");
/// The shortest allocation that the job accepts, if the cluster may give it a shorter one than it asks for.
pub const SHORTEST_ALLOCATION: Reserved<Span> = span("STARLING_GUARD_TIME_MIN");
/// When a job with uploaded code was submitted, in milliseconds since 1970.
pub const SUBMITTED_AT: Reserved<u64> = plain("STARLING_GUARD_SUBMITTED_AT");
/// The job's tenant has a limit on GPUs or their time, so a backend must give it no more than it asks for.
pub const HAS_GPU_QUOTA: Reserved<()> = flag("STARLING_GUARD_GPU_QUOTA");
/// The job has not chosen the interval of its snapshots.
pub const DEFAULT_INTERVAL: Reserved<()> = flag("STARLING_GUARD_DEFAULT_INTERVAL");
/// The bytes of memory that the job has asked for on each node.
pub const MEMORY: Reserved<u64> = plain("STARLING_GUARD_MEMORY");
/// Every process gets the stop signal, as those of an sbatch script do on Slurm.
pub const NOTIFY_ALL: Reserved<()> = flag("STARLING_GUARD_NOTIFY_ALL");
/// The peer's warnings for the job's log, one on each line.
pub const WARNINGS: Reserved<String> = plain("STARLING_GUARD_WARNINGS");

/// A variable that holds a `T`.
pub struct Reserved<T> {
    /// The variable's name.
    pub name: &'static str,
    read: fn(&str) -> Option<T>,
    write: fn(&T) -> String,
}

/// A reserved variable has a value that Starling cannot have written.
#[derive(Debug, thiserror::Error)]
#[error("the job's reserved variable {0} cannot be decoded. Submit the job again without setting it")]
pub struct UndecodableVariable(&'static str);

/// An environment, such as that of a job or of a supervisor's first rank.
pub trait Environment {
    /// The text of a variable.
    fn variable(&self, name: &str) -> Option<&str>;
}

impl Environment for BTreeMap<String, String> {
    fn variable(&self, name: &str) -> Option<&str> {
        self.get(name).map(String::as_str)
    }
}

impl Environment for Vec<(String, String)> {
    fn variable(&self, name: &str) -> Option<&str> {
        self.iter().find(|(key, _)| key == name).map(|(_, text)| text.as_str())
    }
}

impl<T> Reserved<T> {
    /// Whether it has any value.
    pub fn is_set(&self, env: &dyn Environment) -> bool {
        env.variable(self.name).is_some()
    }

    /// The variable's value, if it is set. A value that cannot be decoded is an error.
    pub fn try_get(&self, env: &dyn Environment) -> Result<Option<T>, UndecodableVariable> {
        env.variable(self.name)
            .map(|text| self.decode(text).ok_or(UndecodableVariable(self.name)))
            .transpose()
    }

    /// The variable's value, if it is set and can be decoded.
    pub fn get(&self, env: &dyn Environment) -> Option<T> {
        self.decode(env.variable(self.name)?)
    }

    pub(crate) fn decode(&self, text: &str) -> Option<T> {
        (self.read)(text)
    }

    /// Sets the variable. If `env` is a list, it must not have the variable yet.
    pub fn set(&self, env: &mut impl Extend<(String, String)>, value: &T) {
        env.extend([(self.name.into(), (self.write)(value))]);
    }

    /// Unsets it.
    pub fn remove(&self, env: &mut BTreeMap<String, String>) {
        env.remove(self.name);
    }
}

const fn flag(name: &'static str) -> Reserved<()> {
    Reserved { name, read: |_| Some(()), write: |()| "1".into() }
}

const fn plain<T: FromStr + ToString>(name: &'static str) -> Reserved<T> {
    Reserved { name, read: |text| text.parse().ok(), write: T::to_string }
}

const fn span(name: &'static str) -> Reserved<Span> {
    Reserved { name, read: |text| text.parse().ok().map(Span), write: |span| span.0.to_string() }
}

const fn list<T: FromStr + ToString>(name: &'static str) -> Reserved<Vec<T>> {
    let write = |items: &Vec<T>| Vec::from_iter(items.iter().map(T::to_string)).join(",");
    Reserved { name, read: |text| text.split(',').map(|item| item.parse().ok()).collect(), write }
}

const fn json<T: Serialize + DeserializeOwned>(name: &'static str) -> Reserved<T> {
    let write = |value: &T| serde_json::to_string(value).expect("it has only plain fields");
    Reserved { name, read: |text| serde_json::from_str(text).ok(), write }
}
