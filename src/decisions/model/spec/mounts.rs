//! Files that a job finds at paths of its own choice. They appear only in the attempt's private view of the machine.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::Bytes;

use crate::input::words;

/// The most mounts of one job.
pub const MOUNTS_MAX: usize = 64;
/// The largest bucket that is copied into a mount's `folder`. A larger one is most likely an input, and stays read-only.
pub const WRITABLE_IMPORT_MAX: Bytes = Bytes(1 << 30);
/// The folder, in the working folder, that holds uploaded mounts and each node's private files. It is never an output.
pub const PRIVATE_FOLDER: &str = ".starling-mounts";

/// One entry of a job's `mounts`. Without a source, it is an empty folder.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Mount {
    /// Where it appears: an absolute path, a path that starts with `~`, or one relative to the working folder.
    pub at: String,
    /// A file or folder of the submitting machine, which travels in the job's code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upload: Option<String>,
    /// An entry of the job's `data`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<String>,
    /// If the dataset holds this file and nothing else, the file appears in place of the dataset's folder.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// A folder in the working folder, so that what is written there can be an output. It starts as a copy of `data`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub folder: Option<String>,
    /// Whether each node gets a writable copy of `data`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub copy: bool,
}

/// The paths in the working folder at which a job's inputs appear, and which are therefore not outputs. A writable copy
/// is left out only if the job asks for no outputs.
#[doc(hidden)]
pub fn input_paths(spec: &crate::JobSpec) -> Vec<std::path::PathBuf> {
    let has_outputs = spec.files.as_ref().is_some_and(|files| files.has_outputs());
    let mut paths = Vec::new();
    for mount in spec.requirements.mounts.iter().filter(|mount| mount.data.is_some()) {
        if has_outputs && (mount.copy || mount.folder.is_some()) {
            continue;
        }
        if let (Base::Workdir, below) = mount.destination()
            && !below.is_empty()
        {
            paths.push(below.into());
        }
        paths.extend(mount.folder.iter().map(std::path::PathBuf::from));
    }
    paths
}

/// What a destination is relative to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Base {
    /// `/`.
    Root,
    /// The attempt's home folder.
    Home,
    /// The working folder.
    Workdir,
}

impl Mount {
    /// The destination, as a base and the path below it. That path is empty for the base itself.
    pub fn destination(&self) -> (Base, &str) {
        match self.at.as_str() {
            "~" => (Base::Home, ""),
            "." => (Base::Workdir, ""),
            at => match (at.strip_prefix('/'), at.strip_prefix("~/")) {
                (Some(below), _) => (Base::Root, below),
                (_, Some(below)) => (Base::Home, below),
                _ => (Base::Workdir, at),
            },
        }
    }

    /// Where the upload of the mount with this index lies in the job's code.
    pub fn path_in_code(&self, index: usize) -> String {
        match self.destination() {
            (Base::Workdir, below) => below.to_owned(),
            _ => format!("{PRIVATE_FOLDER}/uploads/{index}"),
        }
    }

    /// Whether the destination leads to its source, and is not a copy of it.
    pub fn is_link(&self) -> bool {
        self.folder.is_some() || self.data.is_some() && !self.copy
    }

    /// Why a job cannot have this mount together with `other`.
    pub fn conflict(&self, other: &Self) -> Option<String> {
        let lies_in = |inner: &Self, outer: &Self| {
            let (base, below) = inner.destination();
            let (outer_base, outer_below) = outer.destination();
            outer.is_link() && base == outer_base && std::path::Path::new(below).starts_with(outer_below)
        };
        (self.at == other.at || lies_in(self, other) || lies_in(other, self)).then(|| {
            format!("overlaps the mount at {}; a mount can lie only inside one that is copied", other.at)
        })
    }
}

/// Checks a destination and returns its plain form: `~/a//b/` becomes `~/a/b`.
pub fn destination(text: &str) -> Result<String, &'static str> {
    if !words::printable(text) || text.contains("://") {
        return Err("must be a path of 1 to 1024 bytes without control characters");
    }
    let parts: Vec<&str> = text.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    if parts.contains(&"..") || parts.contains(&PRIVATE_FOLDER) {
        return Err("must not contain .. or .starling-mounts");
    }
    match (text.starts_with('/'), parts.first().copied()) {
        (true, None | Some("proc" | "sys" | "dev")) => Err("must not be /, or lie in /proc, /sys or /dev"),
        (true, _) => Ok(format!("/{}", parts.join("/"))),
        (false, None) => Ok(".".into()),
        (false, Some(first)) if first.starts_with('~') && (first != "~" || !text.starts_with('~')) => {
            Err("must start with ~/ to lie in the home folder; other users' homes cannot be named")
        }
        (false, _) => Ok(parts.join("/")),
    }
}
