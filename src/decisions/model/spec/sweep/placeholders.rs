//! Replaces each `{name}` in one text, so that the value stays text wherever it stands.
//!
//! A value goes into a shell script with the quoting that its place needs. This file follows only a shell's quotes and
//! comments. After anything harder, such as a here-document, it admits only values that need no quotes.

use std::collections::BTreeSet;

use starling_base::text::shell_quoted;

use super::Parameters;

/// The longest value that may become a part of a path.
const FILE_NAME_BYTES_MAX: usize = 128;

/// What the text at a position is, which decides how a value is written there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// An argument or a variable's value, which nothing interprets.
    Word,
    /// A path, which was checked with the `{name}` in it.
    Path,
    /// A shell script, outside quotes.
    Shell,
    SingleQuotes,
    DoubleQuotes,
    Comment,
    /// A shell script whose quoting is no longer known.
    Unknown,
}

/// What was found while texts were filled.
#[derive(Default)]
pub(super) struct Findings {
    /// The parameters that have a placeholder.
    pub used: BTreeSet<String>,
    /// Why a value could not be written. Its placeholder stays.
    pub problem: Option<String>,
}

/// Whether the value means the same to a shell with and without quotes.
pub(super) fn is_plain(value: &str) -> bool {
    value.chars().all(|c| c.is_ascii_alphanumeric() || "._-+:/@%".contains(c))
}

/// Whether the value leaves a path in its folder.
pub(super) fn is_file_name(value: &str) -> bool {
    (1..=FILE_NAME_BYTES_MAX).contains(&value.len())
        && !value.starts_with('.')
        && value.chars().all(|c| c.is_ascii_alphanumeric() || "._-+".contains(c))
}

/// The text with the values in it. `${name}` and the braces around anything but a parameter's name stay.
pub(super) fn filled(
    text: &str,
    mut place: Place,
    parameters: &Parameters,
    findings: &mut Findings,
) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    let mut starts_word = true;
    while let Some(first) = rest.chars().next() {
        if place != Place::Comment
            && let Some((name, value)) = placeholder(rest, parameters)
        {
            let (marker, after) = rest.split_at(name.len() + 2);
            findings.used.insert(name.clone());
            // Empty quotes keep a value out of a variable's name before it, and a number out of a redirection.
            if matches!(place, Place::Shell | Place::DoubleQuotes) && ends_with_variable(&out) {
                out += "\"\"";
            }
            match written(value, place) {
                Some(value) => out += &value,
                None => {
                    out += marker;
                    findings.problem = Some(refusal(name, value, place));
                }
            }
            if place == Place::Shell && after.starts_with(['<', '>']) {
                out += "\"\"";
            }
            rest = after;
            starts_word = false;
            continue;
        }
        let is_escape = first == '\\' && matches!(place, Place::Shell | Place::DoubleQuotes);
        let characters = if is_escape || rest.starts_with("${") { 2 } else { 1 };
        let length: usize = rest.chars().take(characters).map(char::len_utf8).sum();
        place = next_place(place, rest, starts_word);
        if !rest.starts_with("\\\n") {
            starts_word = " \t\n;&|(".contains(first);
        }
        out += &rest[..length];
        rest = &rest[length..];
    }
    out
}

/// The parameter whose placeholder opens the text.
fn placeholder<'a>(text: &str, parameters: &'a Parameters) -> Option<(&'a String, &'a String)> {
    let inside = text.strip_prefix('{')?;
    parameters
        .iter()
        .find(|(name, _)| inside.strip_prefix(name.as_str()).is_some_and(|end| end.starts_with('}')))
}

fn ends_with_variable(script: &str) -> bool {
    script.trim_end_matches(|c: char| c.is_ascii_alphanumeric() || c == '_').ends_with('$')
}

/// The place after the first character of `rest`.
fn next_place(place: Place, rest: &str, starts_word: bool) -> Place {
    let opens = |marks: &[&str]| marks.iter().any(|mark| rest.starts_with(mark));
    let is_hard_expansion = rest.strip_prefix("${").is_some_and(|inside| {
        !inside
            .trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "_:-./".contains(c))
            .starts_with('}')
    });
    match place {
        Place::Shell if is_hard_expansion || opens(&["`", "<<", "((", "[[", "$[", "$'", ")#"]) => {
            Place::Unknown
        }
        Place::DoubleQuotes if is_hard_expansion || opens(&["`", "$(", "$["]) => Place::Unknown,
        Place::Shell if opens(&["'"]) => Place::SingleQuotes,
        Place::Shell if opens(&["\""]) => Place::DoubleQuotes,
        Place::Shell if starts_word && opens(&["#"]) => Place::Comment,
        Place::SingleQuotes if opens(&["'"]) => Place::Shell,
        Place::DoubleQuotes if opens(&["\""]) => Place::Shell,
        Place::Comment if opens(&["\n"]) => Place::Shell,
        same => same,
    }
}

fn written(value: &str, place: Place) -> Option<String> {
    match place {
        Place::Shell if value.is_empty() || !is_plain(value) => Some(shell_quoted(value)),
        Place::Word | Place::Shell => Some(value.into()),
        Place::SingleQuotes => Some(value.replace('\'', r"'\''")),
        Place::DoubleQuotes => {
            let mut escaped = String::new();
            for character in value.chars() {
                if "\\\"$`".contains(character) {
                    escaped.push('\\');
                }
                escaped.push(character);
            }
            Some(escaped)
        }
        Place::Comment | Place::Unknown => is_plain(value).then(|| value.into()),
        Place::Path => is_file_name(value).then(|| value.into()),
    }
}

fn refusal(name: &str, value: &str, place: Place) -> String {
    let value = crate::input::show(value);
    if place == Place::Path {
        return format!(
            "{{{name}}} is in a path, so its value {value} must be 1 to {FILE_NAME_BYTES_MAX} of A-Za-z0-9._+- \
             and not begin with a dot"
        );
    }
    format!(
        "the value {value} needs quotes, but {{{name}}} follows a here-document or a nested command, where the right \
         quotes are not known: write env: {{VALUE: \"{{{name}}}\"}}, and \"$VALUE\" in the script"
    )
}
