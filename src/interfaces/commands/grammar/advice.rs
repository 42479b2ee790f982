//! Replaces the parser's tips, which go by spelling alone, where it is clear what the user meant.

use std::ffi::OsString;

use clap::Error;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::goals::Goal;
use super::habits::{COMMANDS, FLAGS, VERBS, find};
use super::nouns::NOUNS;
use crate::output::shell_word;

pub fn improve(mut error: Error, line: &[OsString]) -> Error {
    let tip = match error.kind() {
        ErrorKind::InvalidSubcommand => {
            recipe(&error, ContextKind::InvalidSubcommand, line).or_else(|| habit(&error, line))
        }
        ErrorKind::UnknownArgument => with_separator(&error, line)
            .or_else(|| recipe(&error, ContextKind::InvalidArg, line))
            .or_else(|| foreign_argument(&error, line)),
        _ => None,
    };
    if let Some(tip) = tip {
        error.remove(ContextKind::SuggestedSubcommand);
        // The usage would show the flag that is no longer suggested.
        if error.remove(ContextKind::SuggestedArg).is_some() {
            error.remove(ContextKind::Usage);
        }
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// The first word before `typed` that is a command or a noun.
fn command_before(typed: &str, line: &[OsString]) -> Option<String> {
    let tree = super::tree();
    let mut before = line.iter().skip(1).take_while(|word| **word != *typed);
    before.find_map(|word| Some(tree.find_subcommand(word)?.get_name().to_owned()))
}

/// The recipe for the goal at which an unknown word aims.
fn recipe(error: &Error, unknown: ContextKind, line: &[OsString]) -> Option<String> {
    let typed = error.get(unknown)?.to_string();
    Goal::guessed(&command_before(&typed, line).unwrap_or_default(), &typed).map(Goal::tip)
}

fn habit(error: &Error, line: &[OsString]) -> Option<String> {
    let typed = error.get(ContextKind::InvalidSubcommand)?.to_string();
    match command_before(&typed, line).as_deref() {
        None => find(COMMANDS, &typed).map(Into::into).or_else(|| {
            let (noun, ..) = NOUNS.iter().find(|(noun, ..)| typed.strip_suffix('s') == Some(*noun))?;
            Some(format!("use `starling {noun} list`"))
        }),
        Some("job") => about_jobs(&typed),
        Some("service") if typed == "scale" => {
            Some("change `replicas` in the service's file, and run `starling service apply FILE`".into())
        }
        Some(noun) => {
            let (.., verbs) = NOUNS.iter().find(|(name, ..)| *name == noun)?;
            let mut meant = find(VERBS, &typed)?.split(' ');
            let verb = meant.find(|name| verbs.iter().any(|verb| verb.name == *name))?;
            Some(format!("use `starling {noun} {verb}`"))
        }
    }
}

/// The tip for an unknown word after `job` or `jobs`. Other tools have verbs there, such as `logs`, that are top-level
/// commands in Starling.
fn about_jobs(typed: &str) -> Option<String> {
    let is_command = super::nouns::COMMANDS[..2].iter().any(|(_, names)| names.contains(&typed));
    is_command.then(|| format!("use `starling {typed}`")).or_else(|| find(COMMANDS, typed).map(Into::into))
}

fn foreign_argument(error: &Error, line: &[OsString]) -> Option<String> {
    let typed = error.get(ContextKind::InvalidArg)?.to_string();
    match command_before(&typed, line)?.as_str() {
        "jobs" if !typed.starts_with('-') => about_jobs(&typed),
        command => find(FLAGS.iter().find(|(of, _)| of.contains(&command))?.1, &typed).map(Into::into),
    }
}

/// Shows where `--` belongs, if that makes the line valid.
fn with_separator(error: &Error, line: &[OsString]) -> Option<String> {
    let typed =
        Some(error.get(ContextKind::InvalidArg)?.to_string()).filter(|word| !word.starts_with('-'))?;
    if line.iter().any(|word| word == "--") {
        return None;
    }
    let is_valid =
        |at: &usize| super::check_spelling([&line[..*at], &["--".into()], &line[*at..]].concat()).is_ok();
    let at = (0..line.len()).filter(|at| line[*at] == *typed).take(8).find(is_valid)?;
    let command: Vec<String> = line[at..].iter().map(|word| shell_word(&word.to_string_lossy())).collect();
    Some(format!("put two dashes before the command: -- {}", command.join(" ")))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_habit_leads_to_the_right_line() {
        let answer = |line: &str| {
            crate::parse(["starling"].into_iter().chain(line.split(' ')))
                .map(drop)
                .expect_err(line)
                .to_string()
        };
        assert!(answer("status").contains("starling jobs") && !answer("status").contains("trust"));
        assert!(!answer("node stop").contains("starling cancel"));
        assert!(answer("run --name python python a.py --lr 1").contains(": -- python a.py --lr 1"));
        assert!(answer("exec train nvidia-smi -L").contains(": -- nvidia-smi -L"));
        assert!(!answer("run --gups 1 true").contains("two dashes"));
        for (line, tip) in [
            ("squeue -u ada", "starling slurm squeue"),
            ("launch task.yaml", "starling submit"),
            ("describe job train", "starling job show"),
            ("nodes", "starling node list"),
            ("job logs train", "`starling logs`"),
            ("job hold train", "starling job set ID --hold"),
            ("service scale chat", "starling service apply FILE"),
            ("jobs --state paused", "--state placed,running"),
            ("job kill train", "starling cancel"),
            ("jobs cancel 3", "`starling cancel`"),
            ("cluster status", "starling cluster list"),
            ("secret create a", "starling secret set"),
            ("run --time=1:00:00 -- true", "--max-runtime"),
            ("run -it ubuntu", "starling shell"),
            ("resume train python a.py", ": -- python a.py"),
            ("cancel --name sweep*", "patterns are not matched"),
        ] {
            assert!(answer(line).contains(tip), "{line}: {}", answer(line));
        }
    }
}
