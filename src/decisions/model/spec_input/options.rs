//! The top-level keys that become [`JobOptions`].

use serde_json::{Value, json};
use starling_base::Span;

use super::parts::SPAN_MAX;
use crate::input::fill::span;
use crate::input::{Field, Fields, Mistakes, words};
use crate::spec::options::{JobOptions, Notify};
use crate::spec::start_after::StartAfter;
use crate::spec::{Groups, Run, sbatch};

/// Reads these keys. `can_continue` says whether the job has stored checkpoints and no groups.
pub(super) fn read(fields: &mut Fields, can_continue: bool, options: &mut JobOptions, m: &mut Mistakes) {
    options.stall_timeout = fields.take("stall_timeout", m).and_then(|f| span(f, m, Span::secs(1), SPAN_MAX));
    options.stop_when_idle =
        fields.take("stop_when_idle", m).and_then(|f| span(f, m, Span::secs(1), SPAN_MAX));
    options.start_after =
        fields.take("start_after", m).and_then(|f| f.read(m, StartAfter::WANT, StartAfter::parse)?.stored());
    let occasions = fields.take("notify", m).map(|f| f.one_or_many(m, 2)).unwrap_or_default();
    let occasion = |text: &str| {
        [("end", Notify::End), ("fail", Notify::Fail)].into_iter().find(|(word, _)| *word == text)
    };
    options.notify =
        occasions.into_iter().filter_map(|f| Some(f.read(m, "must be end or fail", occasion)?.1)).max();
    options.slurm = fields.take("slurm", m).map(|f| super::slurm::read(f, m)).unwrap_or_default();
    let want = if can_continue {
        "must be fail or continue"
    } else {
        "must be fail; continue needs a job without groups whose checkpoints Starling keeps, as with checkpoint: ./results"
    };
    let choice =
        |text: &str| (text == "fail" || can_continue && text == "continue").then(|| text == "continue");
    options.continue_at_limit =
        fields.take("on_time_limit", m).and_then(|f| f.read(m, want, choice)) == Some(true);
    if let Some(field) = fields.take("keep_queuing", m) {
        keep_queuing(field, can_continue, options, m);
    }
}

/// Reads `keep_queuing`, which is a flag or the shortest run.
fn keep_queuing(field: Field, can_continue: bool, options: &mut JobOptions, m: &mut Mistakes) {
    let want = "must be true, false, or the shortest run that is worth a start, such as 2h, from 1s to 30d";
    let Some(text) = field.clone().spelled(m, want) else { return };
    if text.eq_ignore_ascii_case("false") {
        return;
    }
    let is_allowed = |run: &Span| (Span::secs(1)..=Span::secs(30 * 86_400)).contains(run);
    options.keep_queuing = true;
    options.shortest_run = text.parse().ok().filter(is_allowed);
    if options.shortest_run.is_none() && !text.eq_ignore_ascii_case("true") {
        field.wrong(m, want);
    } else if !can_continue {
        field.wrong(
            m,
            "must be false; it needs a job without groups whose checkpoints Starling keeps, as with checkpoint: ./results",
        );
    }
}

/// Reads `ends_with`, which names a group if the job has any, and otherwise a rank.
pub(super) fn leader(
    field: Field,
    nodes: u32,
    groups: &Groups,
    run: Option<&Run>,
    options: &mut JobOptions,
    m: &mut Mistakes,
) {
    let names: Vec<&str> = groups.list.iter().map(|group| group.name.as_str()).collect();
    let is_batch_script = run.and_then(sbatch::batch_script).is_some();
    let ranks = if is_batch_script { 1 } else { nodes };
    let want = if !names.is_empty() {
        format!("must be the name of one of the groups: {}", names.join(", "))
    } else if is_batch_script {
        "must be 0, because a script with #SBATCH lines runs only as rank 0".into()
    } else if ranks == 1 {
        "must be 0, because the job has one node and no groups".into()
    } else {
        format!("must be a rank from 0 to {}, because the job has {nodes} nodes and no groups", nodes - 1)
    };
    let Some(text) = field.clone().spelled(m, &want) else { return };
    options.leader_rank = text.parse().ok().filter(|rank| names.is_empty() && *rank < ranks);
    options.leader_group = names.contains(&text.as_str()).then_some(text);
    if options.leader_rank.is_none() && options.leader_group.is_none() {
        field.wrong(m, want);
    }
}

pub(super) fn render(options: &JobOptions) -> impl Iterator<Item = (String, Value)> {
    let connect = options.connect.iter().map(|(name, to)| (name.clone(), to.to_string()));
    let shortest_run = options.shortest_run.map(|run| json!(words::span_text(run)));
    let keys = [
        ("connect", (!options.connect.is_empty()).then(|| connect.collect())),
        ("ends_with", options.leader_rank.map(Value::from).or(options.leader_group.clone().map(Value::from))),
        ("keep_queuing", shortest_run.or(options.keep_queuing.then_some(json!(true)))),
        ("keep_home", options.keeps_home.then_some(Value::Bool(true))),
        ("notify", options.notify.map(|notify| json!(notify))),
        ("on_time_limit", options.continue_at_limit.then(|| json!("continue"))),
        ("slurm", (!options.slurm.is_empty()).then(|| json!(options.slurm))),
        ("stall_timeout", options.stall_timeout.map(|limit| json!(words::span_text(limit)))),
        ("start_after", options.start_after.map(|start| json!(start.text()))),
        ("stop_when_idle", options.stop_when_idle.map(|limit| json!(words::span_text(limit)))),
    ];
    keys.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?)))
}
