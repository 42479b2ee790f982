//! A job file as a JSON Schema, for the API's document. `keys` gives each key one of these shapes.

use serde_json::{Value, json};

use super::keys::properties;
use crate::spec::limits::LIST_MAX;

fn with(mut schema: Value, keyword: &str, value: impl Into<Value>) -> Value {
    schema[keyword] = value.into();
    schema
}
pub(super) fn of(types: &[&str]) -> Value {
    if let [only] = types { json!({ "type": only }) } else { json!({ "type": types }) }
}
pub(super) fn text() -> Value {
    of(&["string"])
}
pub(super) fn flag() -> Value {
    of(&["boolean"])
}
/// A number, or one with a unit. What always needs a unit is a text.
pub(super) fn amount() -> Value {
    of(&["string", "number"])
}
pub(super) fn scalar() -> Value {
    of(&["string", "number", "boolean"])
}
pub(super) fn at_least(least: u32) -> Value {
    with(of(&["integer"]), "minimum", least)
}
pub(super) fn count(least: u32, most: impl Into<Value>) -> Value {
    with(at_least(least), "maximum", most)
}
pub(super) fn words(words: &[&str]) -> Value {
    with(text(), "enum", words)
}
pub(super) fn list(most: usize) -> Value {
    json!({ "type": ["string", "array"], "items": text(), "maxItems": most })
}
pub(super) fn bounded(list: Value) -> Value {
    with(list, "maxItems", LIST_MAX)
}
pub(super) fn map_of(values: Value) -> Value {
    with(of(&["object"]), "additionalProperties", values)
}
pub(super) fn mapping(section: &str) -> Value {
    let described = |(name, schema, row)| (name, with(schema, "description", meaning(row)));
    with(map_of(false.into()), "properties", Value::from_iter(properties(section).into_iter().map(described)))
}
pub(super) fn entries(section: &str) -> Value {
    with(of(&["array"]), "items", mapping(section))
}
/// The mapping, or a text or a list of `items` that is short for it.
pub(super) fn short_or_mapping(section: &str, items: Value) -> Value {
    with(with(mapping(section), "type", ["string", "array", "object"]), "items", items)
}
/// One entry or a list of them, each a text or the mapping.
pub(super) fn one_or_more(section: &str) -> Value {
    short_or_mapping(section, with(mapping(section), "type", ["string", "object"]))
}

/// The last cell of a row of the reference, without its links, which lead nowhere outside the manual.
fn meaning(row: &str) -> String {
    let mut text = row.rsplit("| ").next().unwrap_or(row).to_owned();
    while let Some((before, link)) = text.split_once("](")
        && let Some(((before, label), (_, after))) = before.rsplit_once('[').zip(link.split_once(')'))
    {
        text = [before, label, after].concat();
    }
    text
}

/// The schema. Keys that are refused so far are left out.
pub fn schema() -> Value {
    with(mapping(""), "description", "a job file; docs/reference/spec.md describes each key")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_description_is_the_meaning_without_links() {
        assert_eq!(meaning("list | | none | [a](a.md#b) of `[c]`, or [d](e.md)"), "a of `[c]`, or d");
    }

    /// The types below a key; a constant is of its own type.
    fn types(of: &Value) -> Vec<String> {
        let name = |v: &Value| v.as_str().map(str::to_owned);
        match &of["type"] {
            Value::String(one) => vec![one.clone()],
            Value::Array(all) => all.iter().filter_map(name).collect(),
            _ => Vec::new(),
        }
    }

    /// A number or a yes is taken exactly where the schema says so.
    #[test]
    fn it_is_as_true_of_numbers_and_flags_as_the_parser() {
        let schema = schema();
        for (path, rest) in [
            (&["max_runtime"][..], json!({})),
            (&["priority"], json!({})),
            (&["retries"], json!({})),
            (&["nodes"], json!({})),
            (&["name"], json!({})),
            (&["preemptible"], json!({})),
            (&["hold"], json!({})),
            (&["env", "A"], json!({})),
            (&["resources", "gpus"], json!({})),
            (&["resources", "cpus"], json!({})),
            (&["resources", "memory"], json!({})),
            (&["checkpoint", "every"], json!({"checkpoint": {"path": "/tmp"}})),
            (&["on_lost_contact", "grace"], json!({})),
            (&["warn", "before"], json!({"max_runtime": "1h", "warn": {"signal": "USR1"}})),
            (&["placement", "labels", "a"], json!({})),
            (&["placement", "price_max"], json!({})),
            (&["data", "size"], json!({"data": {"uri": "s3://a/b"}})),
        ] {
            let mut of = &schema;
            for key in path {
                let named = &of["properties"][key];
                of = if named.is_null() { &of["additionalProperties"] } else { named };
            }
            let types = types(of);
            assert!(!types.is_empty(), "{path:?}");
            for (value, kinds) in [(json!(3), &["integer", "number"][..]), (json!(true), &["boolean"])] {
                let mut spec = rest.clone();
                spec["run"] = "true".into();
                let mut at = &mut spec;
                for key in path {
                    at = &mut at[key];
                }
                *at = value.clone();
                let taken = crate::spec_input::parse_spec(spec.to_string().as_bytes()).is_ok();
                let said = kinds.iter().any(|kind| types.iter().any(|t| t == kind));
                assert_eq!(taken, said, "{path:?}: {value}");
            }
        }
        let with =
            |stage: bool| json!({"run": "true", "data": {"uri": "s3://a/b", "stage": stage}}).to_string();
        let taken = |stage| crate::spec_input::parse_spec(with(stage).as_bytes()).is_ok();
        assert_eq!((taken(false), taken(true)), (true, false));
        assert_eq!(schema["properties"]["data"]["properties"]["stage"]["anyOf"][1]["const"], false);
    }
}
