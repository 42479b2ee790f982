//! A job's file and command for a person to read, and what to submit to run the job again.

use starling_base::text::shell_quoted;
use starling_model::record::array::index_behind;
use starling_model::spec::array::{ArraySpec, RANGES_MAX, Range};
use starling_model::spec_input::{Preview, render_spec, without_credentials};
use starling_model::{JobRecord, JobSpec};

/// A job file without what looks like a credential.
pub(crate) struct JobFile {
    pub text: String,
    /// The API refuses such a file until it is completed.
    pub lacks_credentials: bool,
    /// The job's `run`, as a shell would take it.
    pub command: Option<String>,
    /// The file as JSON. A hidden variable is null.
    pub keys: serde_json::Value,
}

impl JobFile {
    pub fn of(spec: &JobSpec) -> Self {
        let whole = render_spec(spec);
        let Ok(Preview { yaml, json, hidden, .. }) = Preview::new(whole.as_bytes(), None) else {
            let text = without_credentials(&whole);
            return Self {
                lacks_credentials: text != whole,
                text,
                command: None,
                keys: serde_json::Value::Null,
            };
        };
        let words: Vec<&str> =
            json["run"].as_array().into_iter().flatten().filter_map(|word| word.as_str()).collect();
        let command = match words[..] {
            [] => json["run"].as_str().map(str::to_owned),
            ["sh" | "/bin/sh", "-c", script] => Some(script.to_owned()),
            _ => Some(words.iter().map(|word| shell_word(word)).collect::<Vec<_>>().join(" ")),
        };
        let lacks_credentials = !hidden.is_empty() || json.get("redacted").is_some();
        Self { text: yaml, lacks_credentials, command, keys: json }
    }
}

fn shell_word(text: &str) -> String {
    let is_plain = !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || "/._-=:,+@%".contains(c));
    if is_plain { text.into() } else { shell_quoted(text) }
}

/// What to submit so that a job starts from the beginning.
pub(crate) fn afresh(record: &JobRecord) -> JobSpec {
    let mut spec = record.spec.as_submitted();
    let inputs_from = spec.options().reruns.map(|rerun| rerun.inputs_from).unwrap_or_default();
    spec.after.retain(|after| !record.resumes(after) && !inputs_from.contains(&after.birth.id()));
    // A fork or a rerun of an array's job has its variables, which only an array may set.
    if let Some(index) = index_behind(&spec) {
        spec.env.retain(|name, _| !name.starts_with("STARLING_ARRAY_"));
        spec.array = Some(ArraySpec { ranges: vec![Range { from: index, to: index, step: 1 }], at_once: 1 });
        let mut options = spec.options();
        options.parameters.clear();
        spec.set_options(&options);
    }
    spec
}

/// An array with only these ascending indices, if one array can name them.
pub(crate) fn with_indices(array: &JobRecord, indices: &[u32]) -> Option<JobSpec> {
    let runs = indices.chunk_by(|a, b| a.checked_add(1) == Some(*b));
    let ranges: Vec<Range> =
        runs.filter_map(|run| Some(Range { from: *run.first()?, to: *run.last()?, step: 1 })).collect();
    if !(1..=RANGES_MAX).contains(&ranges.len()) {
        return None;
    }
    let mut spec = afresh(array);
    spec.array.as_mut()?.ranges = ranges;
    Some(spec)
}
