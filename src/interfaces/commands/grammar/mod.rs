//! The grammar that users see: everyday commands, and `NOUN VERB` for the rest.
//!
//! It is a rearrangement of [`command_line`], which keeps the commands' original names for compatibility. A verb is
//! translated to its command there, so both spellings run the same code. A line that the grammar does not know is tried
//! there as it stands.

mod advice;
pub mod command;
pub(crate) mod completion;
mod goals;
mod habits;
pub(crate) mod help;
pub(crate) mod invocation;
pub(crate) mod lookup;
pub mod nouns;
#[cfg(test)]
pub mod tests;

use std::ffi::OsString;

use clap::builder::Resettable::Reset;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Command, Error, FromArgMatches, Parser, Subcommand};
use nouns::{COMMANDS, NOUNS, Verb};

use self::command::Cli;
use crate::args::Global;
use crate::args::states::respell_filter;
pub use crate::grammar::invocation::{Action, ChaosScenario, Invocation, command_line};
use crate::grammar::lookup::Lookup;
use crate::mesh::join_tokens::JoinTokenCommand;
use crate::version;

/// Every command that a verb can stand for.
fn sources() -> Command {
    command_line().subcommand(Lookup::augment_subcommands(Command::new("lookup")))
}

fn find<'a>(root: &'a Command, path: &[&str]) -> &'a Command {
    path.iter()
        .fold(root, |at, name| at.find_subcommand(name).expect("the grammar names only commands that exist"))
}

/// The visible commands, without their notes and examples.
pub fn tree() -> Command {
    let sources = sources();
    let commands = COMMANDS.iter().flat_map(|(_, names)| *names).map(|name| find(&sources, &[name]).clone());
    let nouns = NOUNS.iter().map(|(noun, about, verbs)| {
        let verbs =
            verbs.iter().zip(0..).map(|(verb, place)| verb.command(noun, &sources).display_order(place));
        let command = JoinTokenCommand::add_to(Command::new(noun).about(about).subcommands(verbs));
        // `job help` shows the job of that name.
        command.subcommand_required(true).arg_required_else_help(true).disable_help_subcommand(*noun == "job")
    });
    Command::new("starling")
        .about(sources.get_about().cloned().unwrap_or_default())
        .version(env!("CARGO_PKG_VERSION"))
        .propagate_version(true)
        .max_term_width(110)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .args(sources.get_arguments())
        .subcommands(commands.chain(nouns).map(|command| with_state_filter(command.alias(Reset), &sources)))
}

/// In commands that filter by job state, `--state` names that filter, and is no longer an alias of `--state-dir`.
fn with_state_filter(command: Command, root: &Command) -> Command {
    let is_filter = |flag: &clap::Arg| flag.get_long() == Some("states");
    if !command.get_arguments().any(is_filter) {
        return command.mut_subcommands(|inner| with_state_filter(inner, root));
    }
    let folder = root.get_arguments().filter(|flag| flag.get_id() == "state");
    command
        .mut_args(|flag| if is_filter(&flag) { flag.long("state").alias("states") } else { flag })
        .args(folder.map(|flag| flag.clone().alias(Reset)))
}

impl Verb {
    fn path(&self, noun: &'static str) -> Vec<&'static str> {
        self.source.map_or_else(|| vec![noun, self.name], |words| words.split(' ').collect())
    }

    fn command(&self, noun: &'static str, sources: &Command) -> Command {
        let source = find(sources, &self.path(noun));
        let argument = |word: &str| {
            let found = source.get_arguments().find(|arg| arg.get_id() == word.trim_matches(['<', '>', '!']));
            // The source checks how its arguments combine.
            let arg = found.expect("the grammar names only arguments that exist").clone();
            let arg = arg.conflicts_with(Reset).requires(Reset).required(word.ends_with(['>', '!']));
            if word.starts_with('<') { arg.long(Reset) } else { arg }
        };
        let command = match self.part {
            Some((words, about)) => {
                Command::new(self.name).about(about).args(words.split_whitespace().map(argument))
            }
            None => source.clone().name(self.name).alias(Reset),
        };
        if self.name == "list" { command.visible_alias("ls") } else { command }
    }

    /// The line that gives these arguments to the verb's source.
    fn translate(&self, noun: &'static str, given: &ArgMatches, sources: &Command) -> Vec<OsString> {
        let path = self.path(noun);
        let mut line: Vec<OsString> = ["starling"].iter().chain(&path).map(Into::into).collect();
        let mut positional: Vec<OsString> = Vec::new();
        for arg in find(sources, &path).get_arguments() {
            let id = arg.get_id().as_str();
            let Ok(Some(values)) = given.try_get_raw(id) else { continue };
            if given.value_source(id) != Some(ValueSource::CommandLine) {
                continue;
            }
            match arg.get_long() {
                None => positional.extend(values.map(Into::into)),
                Some(long) if !arg.get_action().takes_values() => line.push(format!("--{long}").into()),
                Some(long) => line.extend(
                    values.map(|value| OsString::from_iter([format!("--{long}=").into(), value.to_owned()])),
                ),
            }
        }
        match self.selector {
            Some(flag) if flag.starts_with("--") => line.push(flag.into()),
            word => positional.extend(word.map(Into::into)),
        }
        line.into_iter().chain(["--".into()]).chain(positional).collect()
    }
}

/// Reads the matches of [`tree`].
fn read(matches: &ArgMatches) -> Result<Invocation, Error> {
    let verb = matches.subcommand().and_then(|(name, inner)| {
        let (noun, _, verbs) = NOUNS.iter().find(|(noun, ..)| *noun == name)?;
        let (name, given) = inner.subcommand()?;
        Some((*noun, verbs.iter().find(|verb| verb.name == name)?, given))
    });
    let Some((noun, verb, given)) = verb else { return Invocation::read(matches) };
    if verb.name == "token" && given.subcommand().is_some() {
        let action = Action::JoinToken(JoinTokenCommand::read(noun, given)?);
        return Ok(Invocation {
            global: Global::from_arg_matches(matches)?,
            action,
            wide: matches.get_flag("wide"),
        });
    }
    let sources = sources();
    let line = verb.translate(noun, given, &sources);
    // The global flags have been read, and may override variables that are not valid.
    let sources = sources.mut_args(|flag| flag.env(Reset));
    let Invocation { action, .. } = Invocation::read(&sources.try_get_matches_from(line)?)?;
    Ok(Invocation { global: Global::from_arg_matches(matches)?, action, wide: matches.get_flag("wide") })
}

/// Parses a line by one tree, and says how many of its words named a command there.
fn attempt(
    root: Command,
    line: &[OsString],
    read: fn(&ArgMatches) -> Result<Invocation, Error>,
) -> (Result<Invocation, Error>, usize) {
    let (line, depth) = respell_filter(&root, line.to_vec());
    (root.version(version::text()).try_get_matches_from(line).and_then(|matches| read(&matches)), depth)
}

/// Checks that a line, which begins with the program's name, is valid and names no command by an older spelling.
pub fn check_spelling(line: impl IntoIterator<Item = impl Into<OsString>>) -> Result<(), Error> {
    attempt(tree(), &line.into_iter().map(Into::into).collect::<Vec<_>>(), read).0.map(drop)
}

/// Parses a line in any spelling.
pub fn parse(line: impl IntoIterator<Item = impl Into<OsString>>) -> Result<Invocation, Error> {
    let line: Vec<OsString> = line.into_iter().map(Into::into).collect();
    let parsed = match attempt(help::short::if_asked(help::command(), &line), &line, read) {
        (Err(error), depth) if error.use_stderr() && error.kind() != ErrorKind::ValueValidation => {
            match attempt(command_line(), &line, Invocation::read) {
                (Err(older), older_depth) => {
                    let got_further = match error.kind() {
                        ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument if older_depth == depth => {
                            !older.use_stderr() || older.kind() == ErrorKind::ValueValidation
                        }
                        _ => older_depth > depth,
                    };
                    Err(if got_further { older } else { error })
                }
                (older, _) => older,
            }
        }
        (parsed, _) => parsed,
    };
    // A line that was valid before `job` had verbs keeps its meaning, in which the verb names a job.
    if line.iter().any(|word| word == "job")
        && let Ok(Cli { global, command: command::Command::Job(job) }) = Cli::try_parse_from(&line)
        // In `job list --state running`, the flag is the filter.
        && respell_filter(&tree(), line.clone()).0.iter().all(|word| !word.as_encoded_bytes().starts_with(b"--states"))
    {
        let action = match parsed.map(|invocation| invocation.action) {
            Ok(Action::Released(command::Command::Jobs(list))) => Action::JobsUnlessNamed(job.id, list),
            _ => Action::Released(command::Command::Job(job)),
        };
        return Ok(Invocation { global, action, wide: false });
    }
    parsed.map_err(|error| advice::improve(error, &line))
}
