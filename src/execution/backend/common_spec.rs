//! Describes an attempt to its guard, as far as the backends agree.

use std::path::PathBuf;

use starling_base::{Instant, Span};
use starling_protocol::api::StartCommand;

use crate::environment::Warning;
use crate::files::GuardSpec;

/// The part of a guard's spec that every backend takes from the job.
/// The caller adds the ranks, the folders and the way to the lease.
pub fn common_spec(
    command: &StartCommand,
    cookie: String,
    notice: Span,
    logs: crate::local::LogLimits,
) -> GuardSpec {
    let (spec, warning) = (&command.spec, Warning::of(&command.spec));
    GuardSpec {
        version: Default::default(),
        key: command.key,
        ranks: Vec::new(),
        workdir: PathBuf::new(),
        grace: spec.on_lost_contact.grace,
        renewed_at: Instant(0),
        max_runtime: spec.max_runtime,
        notice,
        log_bytes: logs.file_bytes.0,
        log_files: logs.files,
        cookie,
        boot: String::new(),
        containers: None,
        image: None,
        staging: Default::default(),
        contacts: PathBuf::new(),
        news: PathBuf::new(),
        cgroup: false,
        inherit: true,
        first_rank: 0,
        notice_signal: warning.signal,
        notice_to: warning.to,
        warn_before: warning.before,
        warn_command: warning.command,
        echo: false,
        secrets: spec.secrets.clone(),
        replica: spec.requirements.replica.is_some(),
        sampling: None,
        remote: None,
    }
}
