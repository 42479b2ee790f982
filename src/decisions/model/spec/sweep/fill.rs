//! Makes a trial's spec from its array's, and checks beforehand that this works for every trial.

use super::placeholders::{Findings, Place, filled, is_file_name, is_plain};
use super::{Parameters, Sweep};
use crate::spec::limits::RUN_BYTES_MAX;
use crate::spec::variables::is_set_by_peer;
use crate::spec::{JobSpec, Run, sbatch, setup};

const SHELLS: [&str; 6] = ["sh", "bash", "dash", "ash", "ksh", "zsh"];

/// Turns a copy of an array's spec into that of its job with this index. Without a sweep, nothing changes.
pub(crate) fn make_trial(spec: &mut JobSpec, index: u32) {
    let mut options = spec.options();
    let Some(sweep) = options.sweep.take() else { return };
    let parameters = sweep.trial(index).unwrap_or_default();
    options.parameters.clone_from(&parameters);
    spec.set_options(&options);
    // `check` has refused the sweeps that would have a problem.
    fill(spec, &parameters, &[]);
}

/// Fails if a parameter is not used, or if some trial could not be made.
pub(crate) fn check(spec: &JobSpec, sweep: &Sweep) -> Result<(), String> {
    if sbatch::batch_script(&spec.run).is_some() || sbatch::Script::of(&spec.run).is_some() {
        return Err("a Slurm batch script cannot be a sweep: use its --array, or call it from run".into());
    }
    // Each measure picks the values that are the likeliest to break one rule.
    let measures: [fn(&str) -> usize; 3] = [
        |value| value.len() + 3 * value.matches(['\'', '"', '\\', '$', '`']).count(),
        |value| usize::from(!is_plain(value)),
        |value| usize::from(!is_file_name(value)),
    ];
    let columns = sweep.columns();
    for measure in measures {
        let mut worst = Parameters::new();
        for (name, values) in &columns {
            let value = values.iter().max_by_key(|value| measure(value));
            worst.insert((*name).to_owned(), value.cloned().unwrap_or_default());
        }
        let used = checked_fill(&mut spec.clone(), &worst, &[])?.used;
        if let Some((name, _)) = columns.iter().find(|(name, _)| !used.contains(*name)) {
            return Err(format!(
                "nothing uses the parameter {name}: write {{{name}}} in the command, or in a value of env"
            ));
        }
    }
    Ok(())
}

/// Gives a changed trial the parameters of the old one, and fills them into the texts that are new. A parameter whose
/// value the job no longer has anywhere would be untrue, and is dropped.
pub(crate) fn carry_over(old: &JobSpec, new: &mut JobSpec) -> Result<(), String> {
    let mut parameters = old.options().parameters;
    if parameters.is_empty() {
        return Ok(());
    }
    let before = texts(old);
    let used = checked_fill(new, &parameters, &before)?.used;
    let after = texts(new);
    let has = |texts: &[String], value: &str| texts.iter().any(|text| text.contains(value));
    parameters.retain(|name, value| used.contains(name) || has(&after, value) || !has(&before, value));
    let mut options = new.options();
    options.parameters = parameters;
    new.set_options(&options);
    Ok(())
}

/// An array's spec with these values in place of its placeholders.
pub(super) fn filled_with(array: &JobSpec, parameters: &Parameters) -> Result<JobSpec, String> {
    let mut spec = array.clone();
    checked_fill(&mut spec, parameters, &[])?;
    Ok(spec)
}

/// The first parameter that has a placeholder in this text.
pub(crate) fn first_used(text: &str, sweep: &Sweep) -> Option<String> {
    let mut findings = Findings::default();
    filled(text, Place::Word, &sweep.trial(0)?, &mut findings);
    findings.used.pop_first()
}

fn checked_fill(spec: &mut JobSpec, parameters: &Parameters, kept: &[String]) -> Result<Findings, String> {
    let mut findings = fill(spec, parameters, kept);
    if let Some(problem) = findings.problem.take() {
        return Err(problem);
    }
    if texts(spec).iter().map(String::len).sum::<usize>() > RUN_BYTES_MAX {
        return Err(format!(
            "with its values, a trial's commands and variables would exceed {RUN_BYTES_MAX} bytes: put long \
             values into files"
        ));
    }
    Ok(findings)
}

/// Replaces the placeholders in all texts but those of `kept`.
fn fill(spec: &mut JobSpec, parameters: &Parameters, kept: &[String]) -> Findings {
    let mut findings = Findings::default();
    visit(spec, &mut |text, place| {
        if !kept.contains(text) {
            *text = filled(text, place, parameters, &mut findings);
        }
    });
    findings
}

fn texts(spec: &JobSpec) -> Vec<String> {
    let mut all = Vec::new();
    visit(&mut spec.clone(), &mut |text, _| all.push(std::mem::take(text)));
    all
}

/// Calls `each` with every text of the job that may have placeholders.
fn visit(spec: &mut JobSpec, each: &mut dyn FnMut(&mut String, Place)) {
    match &mut spec.run {
        Run::Script(script) => each(script, Place::Shell),
        Run::Argv(words) => {
            // From the end, so that a word's place is decided by the words as they were written.
            for position in (0..words.len()).rev() {
                let place = if precede_script(&words[..position]) { Place::Shell } else { Place::Word };
                each(&mut words[position], place);
            }
        }
        Run::Image => {}
    }
    if let Some(command) = spec.warn.as_mut().and_then(|warn| warn.command.as_mut()) {
        each(command, Place::Shell);
    }
    for (name, value) in &mut spec.env {
        if !is_set_by_peer(name) {
            each(value, Place::Word);
        }
    }
    let mut options = spec.options();
    let outputs = spec.files.iter_mut().flat_map(|files| &mut files.outputs);
    let checkpoint = spec.checkpoint.iter_mut().map(|checkpoint| &mut checkpoint.path);
    for path in outputs.chain(checkpoint).chain(&mut options.checkpoint_paths) {
        each(path, Place::Path);
    }
    spec.set_options(&options);
}

/// Whether the word after these is a shell script: the job's `setup`, or what follows `sh -c` or `bash -eu -c`.
fn precede_script(words: &[String]) -> bool {
    if words.iter().eq(&setup::PREFIX) {
        return true;
    }
    let Some((flag, before)) = words.split_last() else { return false };
    let takes_script = flag.starts_with('-') && !flag.starts_with("--") && flag.contains('c');
    let program = || before.iter().rfind(|word| !word.starts_with('-') && *word != "pipefail");
    takes_script
        && program().and_then(|path| path.rsplit('/').next()).is_some_and(|name| SHELLS.contains(&name))
}
