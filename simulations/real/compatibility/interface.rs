//! Routes, JSON fields, commands, flags, job-file keys and configuration keys, described one fact per line.
//! Every line of each release's `interface.txt` must still be true. New lines are allowed.

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;
use starling::model::input::Key;
use starling::model::{config, spec_input};
use starling::surface::cli::command_line;

use super::harness::get;
use super::peer::Peer;
use super::{RELEASES, fixture};

/// Names a file to which the test writes this build's lines. That is how a new release is pinned.
const WRITE_TO: &str = "STARLING_WRITE_INTERFACE";

type Lines = BTreeSet<String>;

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// The elements of a list, or a single value as a list of one.
fn each(value: &Value) -> &[Value] {
    match value {
        Value::Array(list) => list,
        Value::Null => &[],
        single => std::slice::from_ref(single),
    }
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a string in the OpenAPI document")
}

/// Reads an OpenAPI document. Fields are named by their place in a body, so renaming a schema changes no line.
struct Routes<'a> {
    document: &'a Value,
    lines: &'a mut Lines,
    /// The references being followed. Some schemas contain themselves.
    open: Vec<&'a str>,
}

impl<'a> Routes<'a> {
    fn describe(&mut self) {
        for (path, methods) in entries(&self.document["paths"]) {
            for (method, operation) in entries(methods) {
                self.operation(&format!("route {} {path}", method.to_uppercase()), operation);
            }
        }
        self.body("route error", &self.document["components"]["responses"]["Error"]);
    }

    fn operation(&mut self, route: &str, operation: &'a Value) {
        self.lines.insert(route.to_owned());
        for parameter in each(&operation["parameters"]) {
            let at = format!("{route} {} {}", text(&parameter["in"]), text(&parameter["name"]));
            self.schema(&at, &parameter["schema"]);
        }
        self.body(&format!("{route} request"), &operation["requestBody"]);
        for (status, response) in entries(&operation["responses"]) {
            self.body(&format!("{route} {status}"), response);
        }
    }

    fn body(&mut self, at: &str, body: &'a Value) {
        for (media_type, content) in entries(&body["content"]) {
            self.lines.insert(format!("{at} {media_type}"));
            self.schema(&format!("{at} $"), &content["schema"]);
        }
    }

    fn schema(&mut self, at: &str, schema: &'a Value) {
        if let Some(reference) = schema["$ref"].as_str().filter(|r| !self.open.contains(r)) {
            self.open.push(reference);
            self.schema(at, self.document.pointer(&reference[1..]).expect("a reference has a target"));
            self.open.pop();
        }
        // A field is pinned by its type, or by its name alone if it may hold anything.
        if schema == true || schema.as_object().is_some_and(|s| s.keys().all(|key| key == "description")) {
            self.lines.insert(format!("{at}: any"));
        }
        for kind in each(&schema["type"]).iter().filter(|kind| *kind != "null") {
            self.lines.insert(format!("{at}: {}", text(kind)));
        }
        // A constant may widen to a plain boolean, which still allows it.
        if schema["type"] == "boolean" && schema["enum"].is_null() && schema["const"].is_null() {
            self.lines.extend([true, false].map(|flag| format!("{at} = {flag}")));
        }
        for word in each(&schema["enum"]).iter().chain(each(&schema["const"])) {
            self.lines.insert(format!("{at} = {word}"));
        }
        for (name, field) in entries(&schema["properties"]) {
            self.schema(&format!("{at}.{name}"), field);
        }
        for (_, field) in entries(&schema["patternProperties"]) {
            self.schema(&format!("{at}.*"), field);
        }
        let nested = [("items", "[]"), ("prefixItems", "[]"), ("additionalProperties", ".*")];
        for (keyword, step) in nested.into_iter().chain(["oneOf", "anyOf", "allOf"].map(|k| (k, ""))) {
            each(&schema[keyword]).iter().for_each(|inner| self.schema(&format!("{at}{step}"), inner));
        }
    }
}

/// Aliases count as names, so a command or flag may be renamed if its old name stays as an alias.
fn describe_command(at: &str, command: &clap::Command, lines: &mut Lines) {
    lines.insert(at.to_owned());
    let mut positions = 1..;
    for argument in command.get_arguments() {
        let longs = argument.get_long().into_iter().chain(argument.get_all_aliases().unwrap_or_default());
        let shorts =
            argument.get_short().into_iter().chain(argument.get_all_short_aliases().unwrap_or_default());
        let mut names: Vec<_> =
            longs.map(|l| format!("--{l}")).chain(shorts.map(|s| format!("-{s}"))).collect();
        if argument.is_positional() {
            names.extend(positions.next().map(|n| format!("argument {n}")));
        }
        let takes_values = argument.get_action().takes_values();
        for name in names {
            lines.insert(format!("{at} {name}{}", if takes_values { " VALUE" } else { "" }));
            lines.extend(
                argument.get_env().map(|variable| format!("{at} {name} from ${}", variable.display())),
            );
            for value in argument.get_possible_values().iter().filter(|_| takes_values) {
                lines.extend(value.get_name_and_aliases().map(|word| format!("{at} {name} = {word}")));
            }
        }
    }
    for inner in command.get_subcommands() {
        for name in inner.get_all_aliases().chain([inner.get_name()]) {
            describe_command(&format!("{at} {name}"), inner, lines);
        }
    }
}

/// Keys that the release refuses as "not supported yet" are no promise.
fn describe_keys(kind: &str, sections: &[(&str, &[Key])], lines: &mut Lines) {
    for (section, keys) in sections {
        lines.extend(keys.iter().filter(|key| key.ready).map(|key| format!("{kind} {section}.{}", key.name)));
    }
}

#[test]
fn everything_that_a_release_offered_is_still_offered() {
    let mut today = Lines::new();
    let document = get(&Peer::fresh().state, "/v1/openapi.json").expect("the OpenAPI document");
    Routes { document: &document, lines: &mut today, open: Vec::new() }.describe();
    describe_command("command starling", &command_line(), &mut today);
    describe_keys("job-file", spec_input::SECTIONS, &mut today);
    describe_keys("configuration", config::SECTIONS, &mut today);
    if let Some(file) = std::env::var_os(WRITE_TO) {
        fs::write(file, today.iter().flat_map(|line| [line, "\n"]).collect::<String>())
            .expect("a written file");
    }

    for release in RELEASES {
        let released =
            fs::read_to_string(fixture(release, "interface.txt")).expect("the release's interface");
        for kind in ["route ", "command ", "job-file ", "configuration "] {
            assert!(released.lines().any(|line| line.starts_with(kind)), "interface.txt has no {kind}lines");
        }
        let gone: Vec<&str> = released.lines().filter(|line| !today.contains(*line)).collect();
        assert!(gone.is_empty(), "{release} offered these, so they must keep working:\n{}", gone.join("\n"));
    }
}
