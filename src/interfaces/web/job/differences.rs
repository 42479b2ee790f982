//! Shows what differs between jobs: their commands, variables, code and the other keys of their job files.
//!
//! Everything comes from the job files as their pages show them, so nothing that looks like a credential is compared.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Markup, html};
use serde_json::Value;
use starling_base::{Bytes, CompactCollect, JobId};
use starling_model::JobRecord;
use starling_model::spec::files::Tree;
use starling_model::spec::origin::GitState;
use starling_model::spec::sweep::script::GeneratedScript;
use starling_server::api::files::code::{CodeDifferences, FileVersion};

use super::file::JobFile;
use crate::COMPARE_FILES;
use crate::html::{self, count, cut, panel};

/// The different uploads whose manifests are read.
pub(super) const CODES_MAX: usize = 8;
pub(super) const FILES_MAX: usize = 200;
const SETTINGS_MAX: usize = 60;
const VALUE_CHARS_MAX: usize = 500;
/// The words that are shown of one command, and how many of them may stand before and after the part that differs.
const WORDS_MAX: usize = 200;
const CONTEXT_WORDS: usize = 10;
const WORD_CHARS_MAX: usize = 200;

/// The groups of settings, in the order in which they are shown.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Section {
    Command,
    Environment,
    Code,
    Other,
}

/// One job's settings as text.
pub(super) struct Settings {
    id: JobId,
    label: String,
    values: BTreeMap<(Section, String), String>,
    lacks_credentials: bool,
}

impl Settings {
    pub fn of(record: &JobRecord, label: &str, file: &JobFile, script: Option<&GeneratedScript>) -> Self {
        let mut this = Self {
            id: record.id(),
            label: label.into(),
            values: BTreeMap::new(),
            lacks_credentials: file.lacks_credentials,
        };
        let index = record.array_of.map(|of| of.index);
        let command = script.map(|script| script.command(index, 1 << 16)).or_else(|| file.command.clone());
        if let Some(command) = command {
            this.set(Section::Command, "command", command.trim());
        }
        if let Some(tree) = record.spec.code() {
            let size = format!("{}, {}", count(tree.files, "file"), tree.bytes);
            this.set(Section::Code, "code", &format!("{} ({size})", short(tree)));
        }
        if let Some(git) = GitState::of(&record.spec) {
            let changes = if git.dirty { " with uncommitted changes" } else { "" };
            this.set(Section::Code, "Git commit", &format!("{:.12}{changes}", git.commit));
        }
        for (key, value) in file.keys.as_object().into_iter().flatten() {
            match key.as_str() {
                "name" | "run" | "code" | "redacted" => {}
                "env" => {
                    // Starling's own variables only repeat a job's place in its array, its parameters and its commit.
                    let variables = value.as_object().into_iter().flatten();
                    for (name, value) in variables.filter(|(name, _)| !name.starts_with("STARLING_")) {
                        this.flatten(Section::Environment, &format!("env.{name}"), value);
                    }
                }
                "setup" => this.flatten(Section::Command, key, value),
                "image" | "secrets" => this.flatten(Section::Environment, key, value),
                _ => this.flatten(Section::Other, key, value),
            }
        }
        this
    }

    fn set(&mut self, section: Section, name: &str, value: &str) {
        self.values.insert((section, name.into()), value.into());
    }

    fn flatten(&mut self, section: Section, name: &str, value: &Value) {
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        match value {
            Value::Object(keys) => {
                for (key, value) in keys {
                    self.flatten(section, &format!("{name}.{key}"), value);
                }
            }
            Value::Array(items) => {
                self.set(section, name, &items.iter().map(text).collect::<Vec<_>>().join(", "))
            }
            Value::Null => self.set(section, name, "(hidden)"),
            _ => self.set(section, name, &text(value)),
        }
    }
}

fn short(tree: &Tree) -> String {
    tree.id.to_string().chars().take(8).collect()
}

/// A setting's value, or none where it is not set, and the jobs that have it.
type Variant<'a> = (Option<&'a str>, Vec<&'a Settings>);

fn variants<'a>(jobs: &'a [Settings], key: &(Section, String)) -> Vec<Variant<'a>> {
    let mut all: Vec<Variant> = Vec::new();
    for job in jobs {
        let value = job.values.get(key).map(String::as_str);
        match all.iter_mut().find(|(known, _)| *known == value) {
            Some((_, same)) => same.push(job),
            None => all.push((value, vec![job])),
        }
    }
    all
}

/// Each text with the words marked that some other lacks. A long start or end that all share is left out.
fn marked(texts: &[&str]) -> Vec<Markup> {
    let words: Vec<Vec<&str>> =
        texts.iter().map(|text| text.split_inclusive(char::is_whitespace).collect()).collect();
    let sets: Vec<BTreeSet<&str>> =
        words.iter().map(|own| own.iter().map(|word| word.trim_end()).compact_collect()).collect();
    let shortest = if words.len() > 1 { words.iter().map(Vec::len).min().unwrap_or(0) } else { 0 };
    let start = (0..shortest).take_while(|n| words.iter().all(|own| own[*n] == words[0][*n])).count();
    let shares_end =
        |n: &usize| words.iter().all(|own| own.iter().nth_back(*n) == words[0].iter().nth_back(*n));
    let end = (0..shortest - start).take_while(shares_end).count();
    let show = |own: &Vec<&str>| {
        let from = start.saturating_sub(CONTEXT_WORDS);
        let to = (own.len() - end.saturating_sub(CONTEXT_WORDS)).min(from + WORDS_MAX);
        html! {
            @if from > 0 { "… " }
            @for piece in &own[from..to] {
                @let word = piece.trim_end();
                @let is_common = word.is_empty() || sets.iter().all(|set| set.contains(word));
                @if is_common { (cut(word, WORD_CHARS_MAX)) } @else { mark { (cut(word, WORD_CHARS_MAX)) } }
                (&piece[word.len()..])
            }
            @if to < own.len() { "…" }
        }
    };
    words.iter().map(show).collect()
}

fn setting((section, name): &(Section, String), variants: &[Variant]) -> Markup {
    let texts: Vec<&str> = variants.iter().filter_map(|(value, _)| *value).collect();
    let shown = if *section == Section::Command {
        marked(&texts)
    } else {
        texts.iter().map(|text| html! { (cut(text, VALUE_CHARS_MAX)) }).collect()
    };
    let mut shown = shown.into_iter();
    html! {
        dt { (cut(name, 64)) }
        dd {
            @for (value, jobs) in variants {
                div.variant {
                    @if *value == Some("") { span.soft { "empty" } (shown.next().unwrap_or_default()) }
                    @else if value.is_some() { pre { (shown.next().unwrap_or_default()) } }
                    @else { span.soft { "not set" } }
                    span.soft {
                        @for (n, job) in jobs.iter().enumerate() { @if n > 0 { ", " } a href={ "/jobs/" (job.id) } { (job.label) } }
                    }
                }
            }
        }
    }
}

/// The panels with what differs between two or more jobs.
pub(super) fn panels(jobs: &[Settings], records: &[JobRecord]) -> Markup {
    let keys: BTreeSet<&(Section, String)> = jobs.iter().flat_map(|job| job.values.keys()).compact_collect();
    let mut differing: Vec<_> = keys.into_iter().map(|key| (key, variants(jobs, key))).collect();
    differing.retain(|(_, variants)| variants.len() > 1);
    let sections =
        [(Section::Command, "command"), (Section::Environment, "environment"), (Section::Code, "code")];
    let same: Vec<&str> = sections
        .into_iter()
        .filter(|(section, _)| jobs.iter().flat_map(|job| job.values.keys()).any(|key| key.0 == *section))
        .filter(|(section, _)| differing.iter().all(|(key, _)| key.0 != *section))
        .map(|(_, name)| name)
        .collect();
    let body = html! {
        dl.facts.differences { @for (key, variants) in differing.iter().take(SETTINGS_MAX) { (setting(key, variants)) } }
        (html::and_more(differing.len().saturating_sub(SETTINGS_MAX) as u64))
        @if !same.is_empty() { p.soft { "The same in all: " (same.join(", ")) "." } }
        @if jobs.iter().any(|job| job.lacks_credentials) {
            p.soft { "What looks like a credential is hidden and not compared, so it may differ too." }
        }
    };
    html! { (panel("Differences", "", body)) (files_panel(records)) }
}

/// The panel that `script.js` fills with the files that differ, if any do.
fn files_panel(records: &[JobRecord]) -> Markup {
    let mut trees = Vec::new();
    let mut ids = Vec::new();
    for record in records {
        if let Some(tree) = record.spec.code()
            && !trees.contains(&tree.id)
        {
            trees.push(tree.id);
            ids.push(record.id().to_string());
        }
    }
    let address = format!("{COMPARE_FILES}?jobs={}", ids[..ids.len().min(CODES_MAX)].join(","));
    let note = html! { @if ids.len() > CODES_MAX { "in the first " (CODES_MAX) " of " (ids.len()) " versions of the code" } };
    let body = html! { div data-key=(address) data-keep data-inline=(address) { a href=(address) { "Show the files" } } };
    html! { @if ids.len() > 1 { (panel("Files that differ", note, body)) } }
}

fn version(version: &FileVersion) -> Markup {
    html! {
        "version " (version.number) " "
        span.soft {
            "("
            @if let Some(target) = &version.link { "links to " (cut(target, 80)) } @else { (Bytes(version.bytes)) }
            @if version.is_executable { ", executable" }
            ")"
        }
    }
}

/// A row for each file that differs, and a column for each job's code.
pub(crate) fn files(records: &[JobRecord], labels: &[String], found: &CodeDifferences) -> Markup {
    if found.files.is_empty() {
        return html::remark("All files have the same content.");
    }
    html! {
        div.scroll {
            table.files {
                thead {
                    tr {
                        th scope="col" { "File" }
                        @for (record, label) in records.iter().zip(labels) {
                            th scope="col" { (label) @if let Some(tree) = record.spec.code() { div.id { (short(tree)) } } }
                        }
                    }
                }
                tbody {
                    @for (path, versions) in &found.files {
                        tr {
                            td { code { (cut(path, 200)) } }
                            @for own in versions { td { @if let Some(own) = own { (version(own)) } @else { span.soft { "absent" } } } }
                        }
                    }
                }
            }
        }
        (html::and_more(found.total.saturating_sub(found.files.len() as u64)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_words_that_differ_are_marked_even_in_a_long_script() {
        let shown = |texts: &[&str]| marked(texts).into_iter().map(|text| text.0).collect::<Vec<_>>();
        assert_eq!(
            shown(&["a --lr 1 b", "a --lr 2 b c"]),
            ["a --lr <mark>1</mark> b", "a --lr <mark>2</mark> b <mark>c</mark>"]
        );
        assert_eq!(shown(&["a a", "a a a", ""])[2], "");
        let long = |word: &str| format!("{0}{word} {0}", "x ".repeat(1_000));
        let context = "x ".repeat(CONTEXT_WORDS);
        assert_eq!(
            shown(&[&long("<b>"), &long("c")])[0],
            format!("… {context}<mark>&lt;b&gt;</mark> {context}…")
        );
    }
}
