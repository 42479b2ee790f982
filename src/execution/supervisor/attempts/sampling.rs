//! What a guard (an attempt's supervisor) is told to sample of a job's use of resources, and how the peer reads the
//! result.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use starling_base::Span;
use starling_model::JobSpec;
use starling_model::monitoring::samples::Samples;
use starling_model::resources::gpu_share::WHOLE;

use crate::attempts::folder::read_json;
use crate::attempts::status::LINE_BYTES_MAX;

/// The file in a guard's folder that holds its [`Samples`].
pub const FILE: &str = "samples.json";

/// What a guard samples.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sampling {
    /// The time between two samples.
    pub every: Span,
    /// How many GPUs the guard's ranks hold. A guard that sees more cannot tell which are theirs, and samples none.
    pub gpus: u32,
    /// The thousandths of each of them that the job holds.
    pub milli: u16,
    /// The identities of the GPUs, if the peer has chosen them. Otherwise they are those that the guard may see.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<String>,
}

impl Sampling {
    /// The sampling for a guard of one rank. None if `every` is none.
    pub fn of(every: Option<Span>, spec: &JobSpec) -> Option<Self> {
        let milli = spec.requirements.gpu_share.map_or(WHOLE, |share| share.milli());
        Some(Self { every: every?, gpus: spec.resources.gpus, milli, devices: Vec::new() })
    }
}

/// Combines what an attempt's guards have left in these files.
pub fn read(files: impl IntoIterator<Item = PathBuf>) -> Option<Samples> {
    Samples::combined(files.into_iter().filter_map(|file| read_part(&file)).collect())
}

/// One guard's samples. A job may be able to write the file, so one that breaks a limit is left out.
pub fn read_part(file: &Path) -> Option<Samples> {
    if let Some(folder) = file.parent() {
        starling_os::nfs::refresh(folder);
    }
    file.symlink_metadata().ok().filter(|meta| meta.is_file() && meta.len() <= LINE_BYTES_MAX as u64)?;
    read_json(file).ok().filter(Samples::is_sound)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guard::remote::What;

    #[test]
    fn what_peer_and_guard_exchange_keeps_its_format() {
        let sampling = Sampling { every: Span::secs(10), gpus: 1, milli: 500, devices: vec!["GPU-a".into()] };
        let text = r#"{"every":10000000,"gpus":1,"milli":500,"devices":["GPU-a"]}"#;
        assert_eq!(serde_json::to_string(&sampling).expect("JSON"), text);
        assert_eq!(serde_json::to_string(&What::Samples("{}".into())).expect("JSON"), r#"{"samples":"{}"}"#);
    }

    #[test]
    fn files_that_a_job_has_spoilt_are_left_out() {
        let folder = tempfile::tempdir().expect("a folder");
        let huge = format!(r#"{{"energy_joules":4{}}}"#, " ".repeat(LINE_BYTES_MAX));
        let texts = [r#"{"energy_joules":1}"#, r#"{"energy_joules":-2}"#, "{", &huge];
        let write = |(name, text): (usize, &str)| {
            let file = folder.path().join(name.to_string());
            std::fs::write(&file, text).expect("written");
            file
        };
        let files = texts.into_iter().enumerate().map(write).chain([folder.path().to_owned()]);
        assert_eq!(read(files).and_then(|samples| samples.energy_joules), Some(1.0));
    }
}
