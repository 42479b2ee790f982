//! The key `data`: the datasets, URIs and paths that a job reads.

use std::collections::BTreeMap;

use serde_json::json;
use starling_base::Bytes;

use super::keys::DATA;
use crate::JobSpec;
use crate::input::{Field, Fields, Mistake, Mistakes, Value, words};
use crate::spec::after::{AFTER_MAX, On};
use crate::spec::files::{StageMode, split_entry};
use crate::spec::job_input::{SOURCES_MAX, Selection, selection_of, source_of};
use crate::spec::limits::LIST_MAX;

const ENTRY: &str = "must be a dataset's name, NAME@VERSION with a version from 1, job:ID, a URI such as s3://bucket/set or an \
                     absolute path, of at most 1024 characters, no spaces in a URI";
const JOB_ENTRY: &str = "must be job:ID for a job's outputs, job:ID@latest or job:ID@1.3 for a checkpoint, or for an array \
                         job:ID, job:ID@ok, job:ID@min:METRIC or job:ID@max:METRIC";
const FAMILIAR: &[(&str, &str)] = &[
    ("path", "write uri"),
    ("name", "write uri"),
    ("source", "write uri"),
    ("version", "write uri: NAME@VERSION"),
    ("mount", "list the dataset under mounts"),
];

/// The entries of `data`, with the size and the stage of each that states one.
#[derive(Default)]
pub(super) struct DataEntries {
    pub entries: Vec<String>,
    pub sizes: BTreeMap<String, Bytes>,
    /// Without the entries that use the default.
    pub stage: BTreeMap<String, StageMode>,
}

/// Reads an entry or a list of them. Each is a text or a mapping.
pub(super) fn read(field: Field, m: &mut Mistakes) -> DataEntries {
    let mut data = DataEntries::default();
    for item in field.one_or_many(m, LIST_MAX) {
        match item.node.value {
            Value::Map(_) => mapping(item, &mut data, m),
            _ => data.entries.extend(entry(item, m)),
        }
    }
    data.stage.retain(|_, mode| *mode != StageMode::default());
    data
}

pub(super) fn entry(field: Field, m: &mut Mistakes) -> Option<String> {
    let names_job = matches!(&field.node.value, Value::Text(text) if source_of(text).is_some());
    field.read(m, if names_job { JOB_ENTRY } else { ENTRY }, |t| {
        let is_job = selection_of(t).is_some();
        (is_job || words::uri(t) || words::absolute(t) || split_entry(t).is_some()).then(|| t.to_owned())
    })
}

/// Makes the job wait for those whose outputs it reads, and says whether it reads any job's files. The accepting peer adds
/// the arrays from which it selects.
pub(super) fn await_sources(entries: &[String], after: &mut Vec<(String, On)>, m: &mut Mistakes) -> bool {
    let sources: Vec<_> =
        entries.iter().filter_map(|entry| source_of(entry).zip(selection_of(entry))).collect();
    for (source, selection) in &sources {
        let awaited = ((*source).to_owned(), On::Ok);
        if *selection == Selection::Outputs && !after.contains(&awaited) {
            after.push(awaited);
        }
    }
    if sources.len() > SOURCES_MAX || after.len() > AFTER_MAX {
        let want =
            format!("may name at most {SOURCES_MAX} jobs, and at most {AFTER_MAX} together with after");
        m.add(Mistake { key: "data".into(), line: None, value: None, want });
    }
    !sources.is_empty()
}

fn mapping(item: Field, data: &mut DataEntries, m: &mut Mistakes) {
    let Some(mut fields) = Fields::of(item, m) else { return };
    let uri = fields.take("uri", m).and_then(|field| entry(field, m));
    if !fields.had("uri") {
        fields.missing(m, "uri", "is missing: what to read");
    }
    let size = fields.take("size", m).and_then(|f| {
        let want = format!("{}, at most 1024PiB", words::SIZE);
        f.read(m, &want, |t| t.parse::<Bytes>().ok().filter(|b| b.0 <= 1 << 60))
    });
    data.sizes.extend(uri.clone().zip(size));
    // `stage: false` is what the first release accepted, and says nothing.
    if let Some(field) = fields.take("stage", m).filter(|f| !matches!(f.node.value, Value::Bool(false))) {
        stage(field, uri.as_deref(), data, m);
    }
    data.entries.extend(uri);
    fields.finish(m, DATA, FAMILIAR);
}

fn stage(field: Field, entry: Option<&str>, data: &mut DataEntries, m: &mut Mistakes) {
    let whole = Field { path: field.path.clone(), node: field.node.clone() };
    let modes = [StageMode::Wait, StageMode::Stream, StageMode::Follow, StageMode::Split]
        .map(|mode| (mode.as_str(), mode));
    let (Some(mode), Some(entry)) = (field.word(m, &modes), entry) else { return };
    let want = match (split_entry(entry), source_of(entry), mode) {
        (None, None, _) => {
            "applies only to a stored dataset: store this one with `starling data put`, and write its name"
        }
        (Some((_, Some(_))), _, StageMode::Follow) => "cannot follow a fixed version: leave out @VERSION",
        (_, Some(_), StageMode::Follow) => {
            "cannot follow a job, whose files are chosen once: write wait or stream"
        }
        _ => {
            let earlier = data.stage.insert(entry.to_owned(), mode);
            if earlier.is_none_or(|earlier| earlier == mode) {
                return;
            }

            "differs from the stage of the same entry above: keep one of them"
        }
    };
    whole.wrong(m, want);
}

/// The value of the key in a job file.
pub(super) fn render(spec: &JobSpec) -> serde_json::Value {
    let one = |uri: &String| {
        let size = spec.data_sizes.get(uri).map(|size| ("size", json!(words::size_text(*size))));
        let stage = spec.files.as_ref().and_then(|files| files.stage.get(uri));
        let more: Vec<_> = size.into_iter().chain(stage.map(|mode| ("stage", json!(mode)))).collect();
        if more.is_empty() { json!(uri) } else { [("uri", json!(uri))].into_iter().chain(more).collect() }
    };
    spec.data.iter().map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::super::{parse_spec, render_spec};
    use super::*;

    fn read(data: &str) -> Result<JobSpec, String> {
        parse_spec(format!("run: x\ndata: {data}").as_bytes()).map(|job| job.spec).map_err(|e| e.to_string())
    }

    #[test]
    fn versions_and_stages_are_read_and_written() {
        let spec = read(
            "[a@3, {uri: b, stage: follow}, {uri: c@1, stage: stream, size: 1G}, {uri: d, stage: wait}]",
        );
        let spec = spec.expect("a job");
        assert_eq!(spec.data, ["a@3", "b", "c@1", "d"]);
        let stages = [("b".to_owned(), StageMode::Follow), ("c@1".to_owned(), StageMode::Stream)];
        assert_eq!(spec.files.as_ref().expect("stages").stage, stages.into());
        assert_eq!(parse_spec(render_spec(&spec).as_bytes()).expect("reads back").spec, spec);
    }

    #[test]
    fn the_entries_of_the_first_release_need_no_newer_peer() {
        let spec =
            read("[a, s3://b/c@1, /d@2, {uri: e, stage: false}, {uri: f, stage: wait}]").expect("a job");
        assert_eq!((spec.data.len(), spec.files), (5, None));
    }

    #[test]
    fn mistakes_are_explained() {
        for (data, part) in [
            ("a@0", "a version from 1"),
            ("a@01", "a version from 1"),
            ("a@+1", "a version from 1"),
            ("a@latest", "a version from 1"),
            ("a@99999999999999999999", "a version from 1"),
            ("{uri: a, stage: true}", "stream"),
            ("{uri: 's3://a/b', stage: stream}", "starling data put"),
            ("{uri: a@1, stage: follow}", "leave out @VERSION"),
            ("[{uri: a, stage: wait}, {uri: a, stage: stream}]", "keep one of them"),
            ("{uri: a, version: 2}", "NAME@VERSION"),
            ("{uri: a, tree: abc}", "unknown key"),
        ] {
            let said = read(data).expect_err(data);
            assert!(said.contains(part), "{data}: {said}");
        }
    }
}
