//! `starling config check`: checks a peer's configuration and the file of rates that it names.

use std::io::ErrorKind;
use std::path::Path;

use serde_json::json;
use starling_history::time_zone::TimeZone;
use starling_model::config::{Config, EnergyConfig};
use starling_model::energy::RateFile;
use starling_os::{read_text, say};

use crate::{CommandResult, Failure, Reply, exit};

pub fn check(file: &Path) -> CommandResult {
    let text = read_text(file).map_err(|e| {
        let is_there = matches!(e.kind(), ErrorKind::InvalidData | ErrorKind::FileTooLarge);
        let hint = if is_there { "" } else { "check the path of the configuration file" };
        Failure::usage(format!("{}: {e}", file.display()), hint)
    })?;
    let checked = match Config::check(&text) {
        Ok(config) => check_energy(&config.energy).map_err(|why| vec![why]),
        Err(mistakes) => Err(mistakes.iter().map(ToString::to_string).collect()),
    };
    match checked {
        Ok(warning) => {
            if let Some(warning) = warning {
                say!("starling: warning: {warning}");
            }
            Ok(Reply::new(&json!({ "ok": true, "mistakes": [] }), "ok\n".into()))
        }
        Err(mistakes) => {
            let text: String = mistakes.iter().map(|m| format!("{}: {m}\n", file.display())).collect();
            Ok(Reply::new(&json!({ "ok": false, "mistakes": mistakes }), text).with_code(exit::USAGE))
        }
    }
}

/// Returns a warning, if there is one. The file may be on another machine, or not written yet.
fn check_energy(energy: &EnergyConfig) -> Result<Option<String>, String> {
    let zone = TimeZone::find(&energy.time_zone).map_err(|why| format!("energy.time_zone: {why}"))?;
    let Some(path) = &energy.file else { return Ok(None) };
    let said = |why: String| format!("energy.file: {}: {why}", path.display());
    if path.exists() && !path.is_file() {
        return Err(said("it is not a regular file".into()));
    }
    match read_text(path) {
        Ok(text) => Ok(RateFile::parse(&text, &|at| zone.offset_at(at)).map_err(said)?.warning().map(said)),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
            Ok(Some(said(format!("it was not checked: {error}"))))
        }
        Err(error) => Err(said(error.to_string())),
    }
}
