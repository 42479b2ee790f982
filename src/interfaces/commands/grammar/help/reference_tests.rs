//! Generates docs/reference/cli.md from its exit codes onwards.
//! `STARLING_WRITE_REFERENCE=1 cargo test -p starling-commands reference` updates the page.

use clap::{Arg, Command};

use super::{examples_of, note};
use crate::grammar::tests::{RESPELT, all};
use crate::{EXIT_CODES, UP_EXIT_CODES, grammar};

const MARK: &str =
    "<!-- The rest is generated: STARLING_WRITE_REFERENCE=1 cargo test -p starling-commands reference -->\n";
/// Commands that share most arguments with another, which are not repeated.
const LIKE: &[(&str, &str)] = &[
    ("resume", "run"),
    ("rerun", "run"),
    ("shell", "run"),
    ("job list", "jobs"),
    ("user set", "user add"),
    ("user invite", "user add"),
];

/// Help as Markdown, in which flags, variables and markup are code.
fn prose(text: &str) -> String {
    let word = |word: &str| {
        let bare = word.trim_start_matches('(').trim_end_matches([',', '.', ';', ':', ')']);
        if bare.starts_with("--") || bare.contains(['$', '*', '<', '[', '~']) {
            word.replacen(bare, &format!("`{bare}`"), 1)
        } else {
            word.to_owned()
        }
    };
    let part = |(n, part): (usize, &str)| match n % 2 {
        0 => part.split(' ').map(word).collect::<Vec<_>>().join(" "),
        _ => part.to_owned(),
    };
    text.split('`').enumerate().map(part).collect::<Vec<_>>().join("`")
}

fn spelling(arg: &Arg) -> String {
    let short = match arg.get_short() {
        Some(short) if arg.get_long().is_some() => format!("-{short}, "),
        _ => String::new(),
    };
    let dashes = if arg.is_last_set() { "-- " } else { "" };
    format!("{}{dashes}{arg}", short).replace(['<', '>'], "")
}

fn row(arg: &Arg) -> String {
    let mut text = prose(&arg.get_help().map(ToString::to_string).unwrap_or_default());
    if arg.get_action().takes_values() {
        let values: Vec<String> =
            arg.get_possible_values().iter().map(|v| format!("`{}`", v.get_name())).collect();
        if !values.is_empty() {
            text += &format!(" (one of {})", values.join(", "));
        }
        if !arg.is_hide_default_value_set()
            && let Some(value) = arg.get_default_values().first()
        {
            text += &format!(" (default: `{}`)", value.display());
        }
    }
    text.extend(arg.get_env().map(|name| format!(" (variable: `{}`)", name.display())));
    format!("| `{}` | {} |\n", spelling(arg).replace('|', "\\|"), text.replace('|', "\\|"))
}

fn table(rows: impl Iterator<Item = String>) -> String {
    let rows: String = rows.collect();
    if rows.is_empty() { rows } else { format!("\n| Argument | Meaning |\n|---|---|\n{rows}") }
}

fn arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    let is_common = |arg: &Arg| arg.is_global_set() || matches!(arg.get_long(), Some("help" | "version"));
    let mut shown: Vec<&Arg> =
        command.get_arguments().filter(|arg| !arg.is_hide_set() && !is_common(arg)).collect();
    shown.sort_by_key(|arg| (!arg.is_positional()).then(|| arg.get_display_order()));
    shown.into_iter()
}

fn section(path: &str, command: &Command, like: Option<&(String, &Command)>) -> String {
    let level = if path.contains(' ') { "###" } else { "##" };
    let about = prose(&command.get_about().expect("a description").to_string());
    let mut text = format!("\n{level} starling {path}\n\n{about}.");
    text.extend(note(command, path).map(|note| format!(" {}", prose(&note))));
    let mut shared = Vec::new();
    if let Some((name, other)) = like {
        let lacks = arguments(other).filter(|arg| arguments(command).all(|own| own.get_id() != arg.get_id()));
        let lacks: Vec<String> = lacks.map(|arg| format!("`{}`", spelling(arg))).collect();
        let except = if lacks.is_empty() { "" } else { ", except " };
        text += &format!(" It takes the arguments of `{name}`{except}{}.", lacks.join(", "));
        shared.extend(arguments(other).map(row));
    }
    text += "\n";
    let examples: String = examples_of(path).map(|line| format!("    {line}\n")).collect();
    if !command.is_subcommand_required_set() && examples.trim() != format!("starling {path}") {
        text += &format!("\n{examples}");
    }
    text + &table(arguments(command).map(row).filter(|row| !shared.contains(row)))
}

fn generated() -> String {
    let mut root = grammar::tree().disable_help_subcommand(true);
    root.build();
    let mut text = "\n| Code | Meaning |\n|---|---|\n".to_owned();
    text.extend(
        EXIT_CODES.iter().chain(UP_EXIT_CODES).map(|(code, meaning)| format!("| {code} | {meaning} |\n")),
    );
    text += "\n## Global flags\n";
    text += &table(root.get_arguments().filter(|arg| arg.is_global_set()).map(row));
    let commands = all(&root);
    for (path, command) in &commands {
        text += &section(path, command, commands.iter().find(|(other, _)| LIKE.contains(&(path, other))));
    }
    text += "\n## Older spellings\n\nThese keep working, with the same JSON and exit codes.\n\n| Older | Now |\n|---|---|\n";
    text.extend(RESPELT.iter().map(|(old, new)| format!("| `{old}` | `{new}` |\n")));
    text
}

#[test]
fn the_reference_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/cli.md");
    let read = || std::fs::read_to_string(path).expect("the page");
    let wanted = [read().split_once(MARK).expect("the mark").0, MARK, &generated()].concat();
    if std::env::var_os("STARLING_WRITE_REFERENCE").is_some() {
        std::fs::write(path, &wanted).expect("the page is writable");
    }
    assert!(read() == wanted, "cli.md differs from the help: set STARLING_WRITE_REFERENCE=1");
}
