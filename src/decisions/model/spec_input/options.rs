//! The top-level keys that become [`JobOptions`].

use serde_json::{Value, json};
use starling_base::Span;

use super::job::SPAN_MAX;
use crate::input::fill::span;
use crate::input::{Fields, Mistakes, words};
use crate::options::JobOptions;

/// `can_continue` says whether the job has stored checkpoints and no groups.
pub(super) fn read(fields: &mut Fields, can_continue: bool, options: &mut JobOptions, m: &mut Mistakes) {
    options.stall_timeout = fields.take("stall_timeout", m).and_then(|f| span(f, m, Span::secs(1), SPAN_MAX));
    options.stop_when_idle =
        fields.take("stop_when_idle", m).and_then(|f| span(f, m, Span::secs(1), SPAN_MAX));
    options.slurm = fields.take("slurm", m).map(|f| super::slurm::read(f, m)).unwrap_or_default();
    let want = match can_continue {
        true => "must be fail or continue",
        false => {
            "must be fail; continue needs a job without groups whose checkpoints Starling keeps, as with checkpoint: ./results"
        }
    };
    let choice =
        |text: &str| (text == "fail" || can_continue && text == "continue").then(|| text == "continue");
    options.continue_at_limit =
        fields.take("on_time_limit", m).and_then(|f| f.read(m, want, choice)) == Some(true);
}

pub(super) fn render(options: &JobOptions) -> impl Iterator<Item = (String, Value)> {
    let connect = options.connect.iter().map(|(name, to)| (name.clone(), to.to_string()));
    let keys = [
        ("connect", (!options.connect.is_empty()).then(|| connect.collect())),
        ("on_time_limit", options.continue_at_limit.then(|| json!("continue"))),
        ("slurm", (!options.slurm.is_empty()).then(|| json!(options.slurm))),
        ("stall_timeout", options.stall_timeout.map(|limit| json!(words::span_text(limit)))),
        ("stop_when_idle", options.stop_when_idle.map(|limit| json!(words::span_text(limit)))),
    ];
    keys.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?)))
}
