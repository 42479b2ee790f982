//! The flags of `starling resume` and `rerun`, which are those of `run`, and the changes that they ask for.

use std::path::Path;

use clap::error::ErrorKind;
use clap::{ArgMatches, Args, Command, Error};
use serde_json::{Map, Value, json};
use starling_client::documents::{JobDetails, ResumeRequest};
use starling_model::JobSpec;
use starling_model::spec::sweep::Axis;
use starling_os::say;

use crate::args::{RunArgs, RunFlags};
use crate::spec::{named_files, run_document, shell_script};
use crate::{CommandContext, Failure, plain};

/// The flags of `run` that do not apply, and why.
const REFUSED: [(&str, &str); 9] = [
    ("tenant", "a job's files stay with its tenant"),
    ("region", "a job's regions decide where its files are stored; --cluster chooses where it runs"),
    ("array", "name one job as ID.INDEX, or all failed ones with --failed"),
    ("mount", "the job keeps its mounts; `starling run` makes one with others"),
    ("no_upload", "the job keeps its code unless you give --workdir"),
    ("hold", "the new job must take over the old one's files at once"),
    ("after", "the new job keeps the dependencies of the old one"),
    ("key", "a job that stands for an ended one is made only once anyway"),
    ("dry_run", "`starling job show ID` shows the job that it starts from"),
];

/// The flags that mean something else than for `run`.
const REWORDED: [(&str, &str); 3] = [
    ("name", "New name of the job"),
    ("workdir", "Upload this folder in place of the job's code"),
    ("command", "A new command and its arguments"),
];

#[derive(Args)]
struct Job {
    /// Job id (at least its first 4 characters) or job name; ID.INDEX for a job of an array
    #[arg(value_name = "ID", required_unless_present = "command")]
    id: Option<String>,
    /// For an array: only its failed jobs, each of which keeps its place in the array
    #[arg(long)]
    failed: bool,
    /// Also bring back your jobs that were cancelled because this one did not succeed
    #[arg(long)]
    dependents: bool,
}

#[derive(Args)]
struct Fork {
    /// Branch off a new job, and leave this one as it is; ID@1.3 names an older checkpoint
    #[arg(long, conflicts_with_all = ["failed", "dependents"])]
    fork: bool,
}

/// How the new job relates to the old one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mode {
    Resume,
    Rerun,
    /// From this checkpoint, or else from the newest.
    Fork(Option<String>),
}

/// The job that `resume` or `rerun` names, and what is to be made from it.
#[derive(Debug, Clone)]
pub struct Order {
    pub id: String,
    pub mode: Mode,
    pub failed: bool,
    pub dependents: bool,
}

fn with_flags_of_run(command: Command) -> Command {
    let sweep = "For a trial of a sweep: give a parameter another value, as in lr=1e-5 (repeatable)";
    let command = RunFlags::add_sweep(RunFlags::add_to(RunArgs::augment_args(Job::augment_args(command))))
        .mut_arg("sweep", |arg| arg.value_name("NAME=VALUE").help(sweep))
        .mut_arg("command", |arg| arg.required(false));
    let command =
        REWORDED.iter().fold(command, |command, (id, help)| command.mut_arg(id, |arg| arg.help(*help)));
    REFUSED.iter().fold(command, |command, (id, _)| command.mut_arg(id, |arg| arg.hide(true)))
}

pub fn command() -> Command {
    let checkpoint =
        "For a job that has no checkpoint yet: the folder that it saves to, such as ./results (repeatable)";
    with_flags_of_run(Fork::augment_args(Command::new("resume")))
        .about("Continue an ended job, with other settings or code if you like")
        .override_usage("starling resume [OPTIONS] <ID> [-- <CMD>...]")
        .mut_arg("checkpoint", |arg| arg.help(checkpoint))
}

pub fn rerun_command() -> Command {
    with_flags_of_run(Command::new("rerun"))
        .about("Run a job again from the beginning, with the same code and inputs")
        .override_usage("starling rerun [OPTIONS] <ID> [-- <CMD>...]")
}

/// Reads the matches of the command with this name: what to make from which job, and the flags that change it.
pub fn read(name: &str, matches: &ArgMatches) -> Result<(Order, RunArgs, RunFlags), Error> {
    let refusal = |text: String| Error::raw(ErrorKind::ValueValidation, text + "\n");
    let is_given = |id: &str| matches.value_source(id) == Some(clap::parser::ValueSource::CommandLine);
    if let Some((id, why)) = REFUSED.iter().find(|(id, _)| is_given(id)) {
        return Err(refusal(format!("{name} takes no --{}: {why}", id.replace('_', "-"))));
    }
    let (mut args, flags) = RunFlags::read(matches)?;
    // Programs write `resume -- ID`.
    let text = matches.get_one::<String>("id").cloned().or_else(|| args.command.drain(..1).next());
    let text = text.unwrap_or_default();
    let (id, checkpoint) = text.split_once('@').map_or((&*text, None), |(id, name)| (id, Some(name)));
    let mode = if name == "resume" && matches.get_flag("fork") {
        Mode::Fork(checkpoint.filter(|name| *name != "latest").map(str::to_owned))
    } else if checkpoint.is_some() {
        let text = plain(&text);
        return Err(refusal(format!(
            "only a fork starts from a chosen checkpoint: starling resume {text} --fork"
        )));
    } else if name == "resume" {
        Mode::Resume
    } else {
        Mode::Rerun
    };
    let failed = matches.get_flag("failed");
    Ok((Order { id: id.to_owned(), mode, failed, dependents: matches.get_flag("dependents") }, args, flags))
}

/// The request for the changes that the flags ask for. The caller adds any uploaded code.
pub fn request(args: &RunArgs, flags: &RunFlags, old: Option<&JobSpec>) -> Result<ResumeRequest, Failure> {
    let has_checkpoint = args.checkpoint.is_some()
        || args.checkpoint_to.is_some()
        || old.is_none_or(|old| old.checkpoint.is_some());
    if flags.checkpoint_every.is_some() && !has_checkpoint {
        let hint = "name the folder that the program saves to, as in --checkpoint ./results";
        return Err(Failure::usage("--checkpoint-every needs --checkpoint", hint));
    }
    let mut args = args.clone();
    let mut request = ResumeRequest::default();
    // Older peers know only these fields.
    request.max_runtime = args.max_runtime.take();
    request.memory = args.memory.take();
    request.retries = args.retries.take();
    for text in &flags.sweep {
        let is_one = |value: &str| !value.contains(',') && Axis::range(value).is_none();
        let Some((name, value)) = text.split_once('=').filter(|(_, value)| is_one(value)) else {
            let hint = "write NAME=VALUE, and repeat the command for each further value";
            return Err(Failure::usage("here, --sweep gives one parameter one value", hint));
        };
        request.parameters.insert(name.to_owned(), value.to_owned());
    }
    if let Some(old) = old
        && !args.secret.is_empty()
    {
        args.secret.retain(|name| !old.secrets.contains(name));
        args.secret.splice(..0, old.secrets.iter().cloned());
    }
    request.changes =
        if let Value::Object(keys) = run_document::document(&args, flags) { keys } else { Map::new() };
    if args.name.is_none() {
        request.changes.remove("name");
    }
    if args.command.is_empty() {
        request.changes.remove("run");
    }
    Ok(request)
}

/// Gives a new command the warnings of `run`, and says if it names a file that is not uploaded.
pub async fn check_command(
    ctx: &CommandContext,
    args: &RunArgs,
    flags: &RunFlags,
    job: &JobDetails,
) -> Result<(), Failure> {
    let Some(old) = &job.spec else { return Ok(()) };
    let run = if args.command.is_empty() { json!("true") } else { json!(args.command) };
    let mut document = json!({ "run": run });
    for (key, value) in
        [("setup", flags.setup.as_ref()), ("image", args.image.as_ref().or(old.image.as_ref()))]
    {
        if let Some(value) = value {
            document[key] = json!(value);
        }
    }
    let document = document.to_string().into_bytes();
    for warning in &shell_script::warnings(&document) {
        say!("starling: {warning}");
    }
    let words = [&args.command[..], flags.setup.as_slice()].concat();
    let keeps_code = args.workdir.is_none() && old.workdir.is_none();
    if !keeps_code {
        return Ok(());
    }
    let Some(file) = named_files::newly_named(&words, old) else { return Ok(()) };
    let hint = "--workdir . uploads this folder";
    // The old job's outputs or its setup may provide the file.
    let has_nothing = old.files.as_ref().is_none_or(|files| !files.has_outputs())
        && job.files.as_ref().is_none_or(|files| files.outputs.is_none())
        && starling_model::spec_input::split_setup(&old.run).0.is_none();
    if has_nothing && named_files::fails_without_folder(ctx, &document, Path::new(".")).await.is_some() {
        return Err(Failure::usage(format!("the job runs {file:?}, but has no uploaded code"), hint));
    }
    say!("starling: warning: the command names {file:?}, but the job keeps the files that it had: {hint}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grammar::Action;

    fn asked(line: &str) -> Result<(String, Value), String> {
        let parsed = crate::grammar::parse(["starling", "resume"].into_iter().chain(line.split(' ')));
        let Action::Resume(Order { id, .. }, args, flags) = parsed.map_err(|error| error.to_string())?.action
        else {
            panic!("{line}")
        };
        let old = starling_model::spec_input::parse_spec(b"run: x\nsecrets: [A]").expect("a job").spec;
        Ok((id, json!(request(&args, &flags, Some(&old)).map_err(|failure| failure.to_string())?)))
    }

    #[test]
    fn only_the_given_flags_are_sent() {
        for (line, wanted) in [
            ("train", json!({})),
            ("train@1.3 --fork --sweep lr=1", json!({ "parameters": { "lr": "1" } })),
            ("--retries 1 --memory 1G -- train", json!({ "retries": 1, "memory": "1G" })),
            ("-- train a b", json!({ "changes": { "run": ["a", "b"] } })),
            ("train --secret B -- a", json!({ "changes": { "run": ["a"], "secrets": ["A", "B"] } })),
            (
                "train --gpus H100:0.5",
                json!({ "changes": { "resources": { "gpus": 0.5, "gpu": ["H100"] } } }),
            ),
        ] {
            assert_eq!(asked(line), Ok(("train".into(), wanted)), "{line}");
        }
        for (line, part) in [
            ("train --dry-run", "takes no --dry-run"),
            ("train --checkpoint-every 1m", "needs"),
            ("--wait", "<ID>"),
            ("train --sweep lr=1,2", "one value"),
            ("train@1.3", "starling resume train@1.3 --fork"),
            ("train --fork --dependents", "cannot be used with"),
        ] {
            assert!(asked(line).is_err_and(|said| said.contains(part)), "{line}: {:?}", asked(line));
        }
    }
}
