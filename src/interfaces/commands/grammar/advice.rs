//! Replaces the parser's tips, which go by spelling alone, where it is clear what the user meant.

use std::ffi::OsString;

use clap::Error;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::dry_run::shell_word;

/// Other tools' commands, and what does their work here.
const HABITS: [(&[&str], &str); 4] = [
    (
        &["status", "ps", "queue"],
        "`starling jobs` lists jobs, `starling job show ID` describes one, and `starling cluster list` shows the clusters",
    ),
    (&["stop", "kill"], "`starling cancel ID` stops a job"),
    (&["dashboard"], "`starling page` gives the address of the web UI"),
    (&["version"], "`starling --version` prints the version"),
];

pub fn improve(mut error: Error, line: &[OsString]) -> Error {
    let tip = match error.kind() {
        ErrorKind::InvalidSubcommand => habit(&error, line),
        ErrorKind::UnknownArgument => with_separator(&error, line),
        _ => None,
    };
    if let Some(tip) = tip {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

fn habit(error: &Error, line: &[OsString]) -> Option<String> {
    let typed = error.get(ContextKind::InvalidSubcommand)?.to_string();
    let mut before = line.iter().take_while(|word| **word != *typed);
    let is_verb = before.any(|word| super::NOUNS.iter().any(|(noun, ..)| word == noun));
    HABITS.iter().find(|(words, _)| !is_verb && words.contains(&typed.as_str())).map(|(_, tip)| (*tip).into())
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
    }
}
