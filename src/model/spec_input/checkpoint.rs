//! The `checkpoint` key: a path that the job manages itself, or the terms on which the mesh keeps its checkpoints.

use serde_json::json;
use starling_base::Span;

use super::job::SPAN_MAX;
use super::keys::{CHECKPOINT, FAMILIAR_CHECKPOINT};
use crate::JobSpec;
use crate::files::{CHECKPOINT_COPIES_MAX, CHECKPOINTS_KEPT_MAX, Checkpointing, FilesSpec};
use crate::input::fill::span_or;
use crate::input::{Field, Fields, Mistakes, Value, words};
use crate::spec::CheckpointSpec;

const WANT: &str =
    "must be auto, or an absolute path or a URI such as s3://bucket/run that every cluster can reach";

/// Reads the key. If the mesh is to keep the checkpoints, the path is empty and `files` says how. The flag says
/// whether `every` is `auto`.
pub(super) fn read(
    fields: &mut Fields,
    files: &mut Option<FilesSpec>,
    m: &mut Mistakes,
) -> Option<(CheckpointSpec, bool)> {
    let ours = fields.take("checkpoint", m);
    let request = fields.take("checkpoint_path", m);
    if let (Some(_), Some(field)) = (&ours, &request) {
        field.wrong(m, "says the same as checkpoint: keep one of them");
    }
    let field = ours.or(request)?;
    let (spec, kept, auto) = match field.node.value {
        Value::Map(_) => mapping(Fields::of(field, m)?, m)?,
        _ => (CheckpointSpec { path: path(field, m)?, every: None }, Checkpointing::default(), false),
    };
    if spec.path.is_empty() {
        files.get_or_insert_default().checkpoints = Some(kept);
    }
    Some((spec, auto))
}

fn path(field: Field, m: &mut Mistakes) -> Option<String> {
    field.read(m, WANT, |text| match text {
        "auto" => Some(String::new()),
        _ => (words::uri(text) || words::absolute(text)).then(|| text.to_owned()),
    })
}

fn mapping(mut fields: Fields, m: &mut Mistakes) -> Option<(CheckpointSpec, Checkpointing, bool)> {
    let path = fields.take("path", m).map_or(Some(String::new()), |field| path(field, m));
    let every = fields.take("every", m).and_then(|f| span_or(f, "auto", m, Span::secs(1), SPAN_MAX));
    let (auto, every) = (every == Some(None), every.flatten());
    let own_path = path.as_ref().is_some_and(|path| !path.is_empty());
    let mut managed = |key: &str, m: &mut Mistakes| {
        let field = fields.take(key, m)?;
        if own_path {
            field.wrong(m, "applies only to checkpoints that Starling keeps, so leave out either it or path");
        }
        (!own_path).then_some(field)
    };
    let count = |field: Option<Field>, most: u8, m: &mut Mistakes| {
        field?.whole(m, 1..=u64::from(most)).and_then(|n| u8::try_from(n).ok())
    };
    let usual = Checkpointing::default();
    let kept = Checkpointing {
        copies: count(managed("copies", m), CHECKPOINT_COPIES_MAX, m).unwrap_or(usual.copies),
        keep: count(managed("keep", m), CHECKPOINTS_KEPT_MAX, m).unwrap_or(usual.keep),
        to: managed("to", m).and_then(|field| super::files::export_target(field, m)),
    };
    fields.finish(m, CHECKPOINT, FAMILIAR_CHECKPOINT);
    Some((CheckpointSpec { path: path?, every }, kept, auto))
}

/// The value of the key for a spec.
pub(super) fn value(spec: &JobSpec) -> Option<serde_json::Value> {
    let checkpoint = spec.checkpoint.as_ref()?;
    let mut value = match spec.checkpointing() {
        Some(kept) => json!({"copies": kept.copies, "keep": kept.keep}),
        None => json!({"path": checkpoint.path}),
    };
    if let Some(to) = spec.checkpointing().and_then(|kept| kept.to.as_ref()) {
        value["to"] = json!(to);
    }
    if spec.requirements.checkpoint_auto {
        value["every"] = json!("auto");
    } else if let Some(every) = checkpoint.every {
        value["every"] = json!(words::span_text(every));
    }
    Some(value)
}
