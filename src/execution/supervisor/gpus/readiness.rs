//! Finds out whether a new program could start CUDA, which a library that is already open does not show.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use nvml_wrapper::Nvml;
use nvml_wrapper::error::NvmlError;
use starling_base::CompactCollect;

use super::deadline::{Subject, ask};
use super::nvidia::STATIC;
use crate::environment::SMALL_HEAP;

/// Makes `starling guard` try NVIDIA's library.
pub const VARIABLE: &str = "STARLING_GUARD_TRY_NVML";
/// The obstacle after a driver's upgrade without a reboot.
pub const MISMATCH: &str = "NVIDIA's libraries no longer match the loaded driver";
/// The obstacle if the library is missing or broken.
pub const NO_LIBRARY: &str = "new programs cannot open NVIDIA's library";
/// The obstacle for a GPU whose NVLink fabric is not ready.
pub const NO_FABRIC: &str = "NVIDIA's fabric manager has not set it up";
const OPENED: &str = "opened";

/// What keeps new programs from this machine's NVIDIA GPUs. Programs that already run are not affected.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Obstacles {
    library: Option<&'static str>,
    /// By NVML's index.
    without_fabric: BTreeSet<u32>,
}

impl Obstacles {
    /// What keeps a new program from using this GPU.
    pub fn of_gpu(&self, index: u32) -> Option<&'static str> {
        self.library.or(self.without_fabric.contains(&index).then_some(NO_FABRIC))
    }

    /// Looks again. A trial that does not answer changes nothing. Blocks.
    pub fn refresh(&mut self, binary: &Path) {
        let mut trial = Command::new(binary);
        trial.args(["guard", "/dev/null"]).env(VARIABLE, "1").envs(SMALL_HEAP);
        if !STATIC && let Some(said) = output(Subject::NewProgram, trial) {
            let found = [MISMATCH, NO_LIBRARY].into_iter().find(|why| said.ends_with(why));
            self.library = found.or(self.library.filter(|_| !said.ends_with(OPENED)));
        }
        // NVML's safe binding has no call for the fabric. The program comes with the driver.
        let mut query = Command::new("nvidia-smi");
        query.args(["--query-gpu=index,fabric.state", "--format=csv,noheader"]);
        if let Some(said) = output(Subject::Fabric, query) {
            self.without_fabric = without_fabric(&said);
            if STATIC {
                self.library = said.contains("version mismatch").then_some(MISMATCH);
            }
        }
    }
}

/// None while the program hangs. One that cannot be started has said nothing.
fn output(subject: Subject, mut command: Command) -> Option<String> {
    let run = move || command.current_dir("/").stdin(Stdio::null()).stderr(Stdio::null()).output();
    let said = ask(subject, run).wait().ok()?.map(|output| output.stdout).unwrap_or_default();
    Some(String::from_utf8_lossy(&said).into_owned())
}

/// A GPU that needs no fabric has another state, and an older driver refuses the query.
fn without_fabric(table: &str) -> BTreeSet<u32> {
    let rows = table.lines().filter_map(|line| line.split_once(','));
    let waiting = rows.filter(|(_, state)| matches!(state.trim(), "Not Started" | "In Progress"));
    waiting.filter_map(|(index, _)| index.trim().parse().ok()).compact_collect()
}

/// The process of a trial.
pub fn main() -> ExitCode {
    // The exit closes the library.
    let verdict = match Nvml::init().map(std::mem::forget) {
        Ok(()) => OPENED,
        Err(NvmlError::LibRmVersionMismatch) => MISMATCH,
        Err(_) => NO_LIBRARY,
    };
    let mut out = std::io::stdout();
    out.write_all(verdict.as_bytes())
        .and_then(|()| out.flush())
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_gpu_that_waits_for_its_fabric_lacks_one() {
        let table = "0, Completed\n1, In Progress\n2, [N/A]\n3, Not Started\n4, Not Supported\n";
        assert_eq!(without_fabric(table), [1, 3].into());
        assert!(without_fabric("Field \"fabric.state\" is not a valid field to query.\n").is_empty());
    }
}
