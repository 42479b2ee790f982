//! Starts `starling guard` in the role that its environment names, which is either a helper process or the guard
//! itself, the supervisor of one attempt. A guard waits until the attempt is admitted (its "gate"), runs it, and
//! records its end.

use std::path::Path;
use std::process::ExitCode;

use starling_model::Outcome;
use starling_model::spec::reserved;
use starling_os::{processes, say};

use super::processes::reaper;
use super::{
    Entry, Guard, TRANSFER_STEP_VARIABLE, TRIAL_VARIABLE, checkpoints, code_of, files, gate, images, own_log,
    pod, ranks, stops, streams,
};
use crate::attempts::folder::AttemptDir;
use crate::isolation::{self, short_tmp};
use crate::program::step;
use crate::streams::inside::visits::VISITS_VARIABLE;

/// Runs one attempt to its end, or the helper process that the environment names. `other_helper` runs the helpers that
/// a backend defines.
pub fn run(dir: &Path, entry: Entry, other_helper: fn(&Path) -> Option<ExitCode>) -> ExitCode {
    if let Ok(rank) = std::env::var(step::RANK_VARIABLE) {
        return ranks::launch::become_program(dir, &rank);
    }
    if let Ok(role) = std::env::var(crate::streams::inside::ROLE_VARIABLE) {
        return crate::streams::inside::main(&role);
    }
    if std::env::var_os(checkpoints::pauses::CONTAINER_VARIABLE).is_some() {
        return checkpoints::pauses::in_container();
    }
    if let Ok(command) = std::env::var(crate::container::entry_point::COMMAND_VARIABLE) {
        return images::init::main(&command);
    }
    if let Ok(plan) = std::env::var(isolation::view::PLAN_VARIABLE) {
        return isolation::view::main(&plan);
    }
    if let Ok(role) = std::env::var(isolation::HELPER_VARIABLE) {
        return isolation::helper(&role);
    }
    if let Ok(step) = std::env::var(TRANSFER_STEP_VARIABLE) {
        return files::courier::main(dir, &step);
    }
    if let Ok(guard) = std::env::var(checkpoints::WATCHER_VARIABLE) {
        return checkpoints::watch(dir, &guard);
    }
    if let Ok(guard) = std::env::var(streams::forwarder::FORWARDER_VARIABLE) {
        return streams::forwarder::main(dir, &guard, false);
    }
    if let Ok(guard) = std::env::var(VISITS_VARIABLE) {
        return streams::forwarder::main(dir, &guard, true);
    }
    if let Ok(guard) = std::env::var(streams::connections::ROLE_VARIABLE) {
        return streams::connections::main(dir, &guard);
    }
    if let Some(code) = other_helper(dir) {
        return code;
    }
    if std::env::var_os(crate::resources::gpus::readiness::VARIABLE).is_some() {
        return crate::resources::gpus::readiness::main();
    }
    let done = match entry {
        Entry::Attempt if std::env::var_os(TRIAL_VARIABLE).is_some() => Ok(ExitCode::SUCCESS),
        Entry::Attempt => {
            let dir = AttemptDir::new(dir.to_owned());
            let is_withdrawn =
                || std::env::var_os("SLURM_JOB_ID").is_some() && stops::site_stops::is_withdrawn(&dir);
            supervise(dir.clone())
                .or_else(|error| if is_withdrawn() { Ok(ExitCode::SUCCESS) } else { Err(error) })
        }
        Entry::Install => pod::install(dir).map(|()| ExitCode::SUCCESS),
        Entry::Pod(spec) => pod::folder(&spec, dir).and_then(supervise),
    };
    match done {
        Ok(code) => code,
        Err(error) => {
            say!("starling guard: {}: {error}", dir.display());
            ExitCode::FAILURE
        }
    }
}

/// Supervises the attempt in this folder from its gate to its end, unless another guard has already taken its token,
/// which only one can get.
fn supervise(dir: AttemptDir) -> std::io::Result<ExitCode> {
    if !gate::wait_at_gate(&dir, &dir.spec()?) {
        return Ok(ExitCode::SUCCESS);
    }
    let spec = dir.spec()?;
    if reaper::is_needed(&spec) {
        return reaper::run(&dir, &spec);
    }
    if !spec.is_scheduled() {
        if let Err(error) = processes::mark(&spec.cookie) {
            own_log::note(&format!("the processes of {} could not be marked: {error}", spec.key));
        }
        // This fails only for a group leader, which is detached enough. Under a scheduler, the guard must stay in the
        // session that it was started in.
        let _ = rustix::process::setsid();
    }
    let lock = match dir.lock() {
        Ok(None) => return Ok(ExitCode::SUCCESS),
        Ok(lock) => lock,
        // A shared file system may lack locks. The token alone decides there.
        Err(_) if spec.is_scheduled() => {
            // The peer must not take a free lock for a dead guard.
            std::fs::write(dir.file("no-lock"), "")?;
            None
        }
        Err(error) => return Err(error),
    };
    // A descendant that daemonises becomes this process's child, so it can still be found.
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    // The folder may have been erased and queued again since its gate was checked.
    if !dir.take_token()? || gate::holds_guard(&dir) {
        return Ok(ExitCode::SUCCESS);
    }
    let scheduled = spec.is_scheduled();
    let mut guard = Guard::new(dir, spec, lock)?;
    let outcome = match reserved::OPTIONS.try_get(&guard.spec) {
        Ok(_) => guard.fetch_files().err().unwrap_or_else(|| guard.run()),
        Err(error) => Outcome::NotStarted(error.to_string()),
    };
    let code = if scheduled && !guard.is_planned_stop(&outcome) { code_of(&outcome) } else { 0 };
    let was_cancelled = outcome == Outcome::Cancelled;
    if let Some(sampler) = guard.sampler.take() {
        let has_failed = matches!(outcome, Outcome::Exited(1..) | Outcome::Signaled(_));
        sampler.finish(has_failed, !guard.has_lost_lease(&outcome));
    }
    guard.sync_files();
    let has_new_files = guard.announce_new_files(&outcome);
    if let Some(ended) = guard.record_end(outcome) {
        guard.send_files(&ended, has_new_files);
    }
    if !scheduled {
        short_tmp::clean_up(guard.dir.path());
    }
    if let Err(why) = crate::container::reclaim_run_folder(&guard.spec, &guard.dir) {
        own_log::note(&format!("cannot make the files that a container wrote accessible: {why}"));
    }
    if let Some(until) = guard.others_save_until {
        guard.wait_for_other_nodes(until);
    }
    if was_cancelled {
        guard.cancel_batch_job();
    }
    Ok(ExitCode::from(code))
}
