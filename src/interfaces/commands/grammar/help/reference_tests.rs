//! Generates the parts of docs/reference/cli.md that its comments name: commands, or one of a few lists.
//! `STARLING_WRITE_REFERENCE=1 cargo test -p starling-commands reference` updates the page.

use std::collections::BTreeMap;

use clap::{Arg, Command};

use super::{examples_of, note};
use crate::grammar::tests::{RESPELT, all};
use crate::{EXIT_CODES, UP_EXIT_CODES, grammar};

const END: &str = "<!-- end -->";
/// Commands that share most arguments with another, which are not repeated.
const LIKE: &[(&str, &str)] = &[
    ("resume", "run"),
    ("rerun", "run"),
    ("shell", "run"),
    ("job list", "jobs"),
    ("user set", "user add"),
    ("user invite", "user add"),
];
/// Flags whose help differs only in wording from that of another command: the command, the other, and the flags.
const AS_FOR: &[(&str, &str, &str)] = &[
    (
        "submit",
        "run",
        "env key dry-run wait follow tenant no-upload name gpus gpu cpus memory nodes priority max-runtime start-after",
    ),
    ("job rm", "jobs", "user mine state name cluster since until array"),
    ("service logs", "logs", "since"),
];
/// Commands whose flags are only named, because they are Slurm's own or serve a demonstration.
const NAMES_ONLY: &[&str] =
    &["slurm squeue", "slurm sinfo", "slurm scancel", "slurm sacct", "demo", "replay", "chaos"];
/// The flags of `run` by purpose.
const RUN_GROUPS: &[(&str, &str)] = &[
    ("Submitting", "name tenant key dry-run wait follow notify"),
    ("Resources", "gpus gpu cpus memory nodes"),
    ("Code and environment", "workdir no-upload image setup env env-file secret"),
    ("Inputs and outputs", "data mount output output-to"),
    ("Checkpoints", "checkpoint checkpoint-every checkpoint-to"),
    ("Where it runs", "cluster region account qos partition"),
    ("When it starts", "priority hold after start-after start-by keep-queuing"),
    ("When it ends", "max-runtime on-time-limit retries stall-timeout stop-when-idle ends-with"),
    ("Many jobs", "array sweep"),
];

/// The command at which each item of a list of arguments first appears.
type Described = BTreeMap<String, String>;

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

fn help(arg: &Arg) -> String {
    arg.get_help().map(ToString::to_string).unwrap_or_default()
}

/// The line that describes an argument in a list.
fn item(arg: &Arg) -> String {
    let mut text = prose(&help(arg));
    if arg.get_action().takes_values() {
        let values: Vec<String> =
            arg.get_possible_values().iter().map(|v| format!("`{}`", v.get_name())).collect();
        if !values.is_empty() {
            text += &format!(" ({})", values.join(", "));
        }
        if !arg.is_hide_default_value_set()
            && let Some(value) = arg.get_default_values().first()
        {
            text += &format!(" (default: `{}`)", value.display());
        }
    }
    text.extend(arg.get_env().map(|name| format!(" (variable: `{}`)", name.display())));
    format!("- `{}`: {text}\n", spelling(arg))
}

fn spellings(args: &[&Arg]) -> String {
    let names: Vec<String> = args.iter().map(|arg| format!("`{}`", spelling(arg))).collect();
    names.join(", ")
}

/// A link to the section that has this command.
fn link(path: &str) -> String {
    let first = path.split(' ').next().expect("a word");
    format!("[`{path}`](#starling-{first})")
}

fn is_among(arg: &Arg, flags: &str) -> bool {
    flags.split(' ').any(|flag| arg.get_long() == Some(flag))
}

fn arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    let is_common = |arg: &Arg| arg.is_global_set() || matches!(arg.get_long(), Some("help" | "version"));
    let mut shown: Vec<&Arg> =
        command.get_arguments().filter(|arg| !arg.is_hide_set() && !is_common(arg)).collect();
    shown.sort_by_key(|arg| (!arg.is_positional()).then(|| arg.get_display_order()));
    shown.into_iter()
}

/// Whether the name of an argument is enough: its help is short, and gives no default, limit, variable or choices.
fn is_plain(path: &str, arg: &Arg) -> bool {
    let words_max = if path.contains(' ') { 14 } else { 8 };
    let line = item(arg);
    let has_values = ["default", "at most", "variable:", "(`"].iter().any(|sign| line.contains(*sign));
    path != "run" && !has_values && help(arg).split(' ').count() <= words_max
}

/// The command that `AS_FOR` gives for this flag.
fn explained_at(path: &str, flag: &Arg) -> Option<&'static str> {
    for &(command, other, flags) in AS_FOR {
        if command == path && is_among(flag, flags) {
            return Some(other);
        }
    }
    None
}

/// A command's arguments. Each is described once, and the page's table of values describes job ids.
fn list(path: &str, args: &[&Arg], described: &mut Described) -> String {
    let mut text = String::new();
    let mut shared: BTreeMap<String, Vec<&Arg>> = BTreeMap::new();
    let mut named = Vec::new();
    for &arg in args {
        let line = item(arg);
        let earlier = described.get(&line).cloned();
        if arg.is_positional()
            && (is_plain(path, arg) || help(arg).starts_with("Job id") || earlier.is_some())
        {
            continue;
        }
        if let Some(other) = explained_at(path, arg) {
            shared.entry(other.to_owned()).or_default().push(arg);
        } else if is_plain(path, arg) {
            named.push(arg);
        } else if let Some(other) = earlier {
            shared.entry(other).or_default().push(arg);
        } else {
            text += &line;
            described.insert(line, path.to_owned());
        }
    }
    for (other, flags) in &shared {
        text += &format!("- As for {}: {}\n", link(other), spellings(flags));
    }
    if !named.is_empty() {
        text += &format!("- {}\n", spellings(&named));
    }
    if text.is_empty() { text } else { format!("\n{text}") }
}

fn grouped_flags_of_run(args: &[&Arg], described: &mut Described) -> String {
    let mut left = args.to_vec();
    left.retain(|arg| !arg.is_positional());
    let mut text = String::new();
    for (title, flags) in RUN_GROUPS {
        let mut group = Vec::new();
        for flag in flags.split(' ') {
            let place = left.iter().position(|arg| arg.get_long() == Some(flag)).expect(flag);
            group.push(left.remove(place));
        }
        text += &format!("\n#### {title}\n{}", list("run", &group, described));
    }
    assert!(left.is_empty(), "add {} to RUN_GROUPS", spellings(&left));
    text
}

/// The examples that show more than the usage line does. A verb has them only if it has several flags.
fn examples(path: &str, command: &Command) -> String {
    let is_verb = path.contains(' ');
    let flags = arguments(command).filter(|arg| !arg.is_positional()).count();
    let mut text = String::new();
    for line in examples_of(path) {
        let is_shown = if is_verb {
            flags >= 3 && line.contains(" -")
        } else {
            line.split(' ').count() > 3 || line.contains(" -")
        };
        if is_shown {
            text += &format!("    {line}\n");
        }
    }
    if text.is_empty() { text } else { format!("\n{text}") }
}

fn entry(root: &Command, path: &str, command: &Command, described: &mut Described) -> String {
    let about = prose(&command.get_about().expect("a description").to_string());
    let mut args: Vec<&Arg> = arguments(command).collect();
    let mut usage = path.to_owned();
    for arg in &args {
        if arg.is_positional() {
            usage += &format!(" {}", spelling(arg));
        }
    }
    let mut text = format!("\n**`{usage}`** {about}.");
    text.extend(note(command, path).map(|note| format!(" {}", prose(&note))));
    for (name, other) in all(root) {
        if LIKE.contains(&(path, name.as_str())) {
            let lacks: Vec<&Arg> =
                arguments(other).filter(|arg| args.iter().all(|own| own.get_id() != arg.get_id())).collect();
            let except = if lacks.is_empty() { "" } else { ", except " };
            text += &format!(" It takes the arguments of {}{except}{}.", link(&name), spellings(&lacks));
            let shared: Vec<String> = arguments(other).map(item).collect();
            args.retain(|arg| !shared.contains(&item(arg)));
        }
    }
    text += "\n";
    text += &examples(path, command);
    if path == "run" {
        text += &grouped_flags_of_run(&args, described);
    } else if NAMES_ONLY.contains(&path) {
        args.retain(|arg| !arg.is_positional());
        text += &format!("\nFlags: {}.\n", spellings(&args));
    } else {
        text += &list(path, &args, described);
    }
    text
}

/// A command that stands alone, or a noun with its verbs.
fn section(root: &Command, name: &str, described: &mut Described) -> String {
    let mut text = format!("\n### starling {name}\n");
    for (path, command) in all(root) {
        if path.split(' ').next() != Some(name) {
            continue;
        }
        if command.is_subcommand_required_set() {
            text += &format!("\n{}.\n", command.get_about().expect("a description"));
        } else {
            text += &entry(root, &path, command, described);
        }
    }
    text
}

/// What a comment of the page asks for, if this line is one.
fn marked(line: &str) -> Option<&str> {
    line.strip_prefix("<!-- generated: ")?.strip_suffix(" -->")
}

/// Links to all commands, by the page's headings.
fn index(root: &Command, page: &str) -> String {
    let mut text = "\n| Purpose | Commands |\n|---|---|\n".to_owned();
    let mut heading = "";
    for line in page.lines() {
        heading = line.strip_prefix("## ").unwrap_or(heading);
        let names = marked(line).unwrap_or_default().split(' ');
        let links: Vec<String> =
            names.filter(|name| root.find_subcommand(name).is_some()).map(link).collect();
        if !links.is_empty() {
            text += &format!("| {heading} | {} |\n", links.join(", "));
        }
    }
    text
}

fn exit_codes() -> String {
    let mut text = "\n| Code | Meaning |\n|---|---|\n".to_owned();
    text.extend(
        EXIT_CODES.iter().chain(UP_EXIT_CODES).map(|(code, meaning)| format!("| {code} | {meaning} |\n")),
    );
    text
}

fn global_flags(root: &Command) -> String {
    let items: String = root.get_arguments().filter(|arg| arg.is_global_set()).map(item).collect();
    format!("\n{items}")
}

fn older_spellings() -> String {
    let mut text = "\n| Older | Now |\n|---|---|\n".to_owned();
    text.extend(RESPELT.iter().map(|(old, new)| format!("| `{old}` | `{new}` |\n")));
    text
}

/// The page with each of its generated parts written anew.
fn generated(page: &str) -> String {
    let mut root = grammar::tree().disable_help_subcommand(true);
    root.build();
    let mut left: Vec<String> = all(&root).into_iter().map(|(path, _)| path).collect();
    left.retain(|path| !path.contains(' '));
    let mut described = Described::new();
    let mut text = String::new();
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        text.extend([line, "\n"]);
        let Some(names) = marked(line) else { continue };
        for name in names.split(' ') {
            text += &match name {
                "index" => index(&root, page),
                "exit-codes" => exit_codes(),
                "global-flags" => global_flags(&root),
                "older-spellings" => older_spellings(),
                _ => {
                    assert!(left.iter().any(|path| path == name), "`{name}` is no command, or named twice");
                    left.retain(|path| path != name);
                    section(&root, name, &mut described)
                }
            };
        }
        let next_comment = lines.find(|line| line.starts_with("<!--"));
        assert_eq!(next_comment, Some(END), "after {line}");
        text.extend(["\n", END, "\n"]);
    }
    assert!(left.is_empty(), "name {left:?} in a `generated:` comment of cli.md");
    text
}

#[test]
fn the_reference_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/cli.md");
    let read = || std::fs::read_to_string(path).expect("the page");
    let wanted = generated(&read());
    if std::env::var_os("STARLING_WRITE_REFERENCE").is_some() {
        std::fs::write(path, &wanted).expect("the page is writable");
    }
    assert!(read() == wanted, "cli.md differs from the help: set STARLING_WRITE_REFERENCE=1");
}
