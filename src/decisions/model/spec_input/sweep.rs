//! Reads and writes the key `sweep`, and the `array` that goes with it.

use serde_json::{Value as Json, json};

use super::quoting::quoted;
use super::{SpecErrors, read_tree};
use crate::JobSpec;
use crate::input::{Field, Mistakes, Value, from_json};
use crate::spec::array::{AT_ONCE_MAX, ArraySpec, INDICES_MAX, Range};
use crate::spec::sweep::{
    Axis, NAME_BYTES_MAX, PARAMETERS_MAX, SWEEP_BYTES_MAX, Sweep, VALUE_BYTES_MAX, fill,
};

const FORMS: &str = "must be a grid such as {lr: [0.1, 0.01], seed: 1..3}, or a list of trials such as \
                     [{lr: 0.1, seed: 1}, {lr: 0.01, seed: 2}]";

/// Reads `sweep`: a mapping of names to their values, or a list with a mapping for each trial.
pub(super) fn read(field: &Field, m: &mut Mistakes) -> Option<Sweep> {
    let sweep = match &field.node.value {
        Value::Map(pairs) if !pairs.is_empty() => grid(field.clone(), m)?,
        Value::List(items) if !items.is_empty() => trials(field.clone(), m)?,
        _ => {
            field.wrong(m, FORMS);
            return None;
        }
    };
    if sweep.count() > INDICES_MAX as u64 {
        field.wrong(m, format!("has {} trials, but may have {INDICES_MAX}: divide the sweep", sweep.count()));
        return None;
    }
    if json!(sweep).to_string().len() > SWEEP_BYTES_MAX {
        field.wrong(m, format!("its values exceed {SWEEP_BYTES_MAX} bytes: divide the sweep, or use ranges"));
        return None;
    }
    Some(sweep)
}

fn grid(field: Field, m: &mut Mistakes) -> Option<Sweep> {
    let axes: Vec<_> =
        named(field, m)?.into_iter().map(|(name, field)| Some((name, axis(field, m)?))).collect();
    axes.into_iter().collect::<Option<_>>().map(Sweep::Grid)
}

fn axis(field: Field, m: &mut Mistakes) -> Option<Axis> {
    let axis = match &field.node.value {
        Value::Text(text) => Axis::range(text),
        Value::List(_) => {
            let items = field.clone().items(m, INDICES_MAX)?;
            Some(Axis::Values(items.into_iter().map(|item| value(item, m)).collect::<Option<_>>()?))
        }
        _ => None,
    };
    let axis = axis.filter(|axis| axis.count() > 0);
    if axis.is_none() {
        field.wrong(m, "must be a list of values such as [0.1, 0.01], or a rising range such as 1..3");
    }
    axis
}

fn trials(field: Field, m: &mut Mistakes) -> Option<Sweep> {
    let mut names: Vec<String> = Vec::new();
    let mut rows = Vec::new();
    for item in field.items(m, INDICES_MAX)? {
        let pairs = named(item.clone(), m)?;
        if rows.is_empty() {
            names = pairs.iter().map(|(name, _)| name.clone()).collect();
        }
        if pairs.is_empty() {
            item.wrong(m, "must have a parameter, as in {lr: 0.1}");
            return None;
        }
        if pairs.len() != names.len() || pairs.iter().any(|(name, _)| !names.contains(name)) {
            item.wrong(m, format!("must have the same parameters as the first trial: {}", names.join(", ")));
            return None;
        }
        let fields = names.iter().filter_map(|name| pairs.iter().find(|(own, _)| own == name));
        rows.push(fields.map(|(_, field)| value(field.clone(), m)).collect::<Option<Vec<_>>>()?);
    }
    Some(Sweep::Trials { names, rows })
}

/// The entries of a mapping whose keys are parameters.
fn named(field: Field, m: &mut Mistakes) -> Option<Vec<(String, Field)>> {
    let pairs = field.pairs(m, PARAMETERS_MAX)?;
    let is_name = |name: &str| {
        name.len() <= NAME_BYTES_MAX
            && name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
    };
    if let Some((_, field)) = pairs.iter().find(|(name, _)| !is_name(name)) {
        let want =
            format!("the name must be 1 to {NAME_BYTES_MAX} of A-Za-z0-9._- and begin with a letter or _");
        field.wrong(m, want);
        return None;
    }
    Some(pairs)
}

fn value(field: Field, m: &mut Mistakes) -> Option<String> {
    let text =
        field.clone().spelled(m, "must be text, a number, or true or false; put anything else in quotes")?;
    if text.len() > VALUE_BYTES_MAX || text.contains('\0') {
        field.wrong(m, format!("must have at most {VALUE_BYTES_MAX} bytes, and no NUL"));
        return None;
    }
    Some(text)
}

/// The array of a sweep's trials. The key `array` may limit how many run at a time, and may choose some of them.
pub(super) fn array(field: Option<Field>, sweep: &Sweep, m: &mut Mistakes) -> Option<ArraySpec> {
    let all = every_trial(sweep);
    let Some(field) = field else { return Some(ArraySpec { ranges: vec![all], at_once: AT_ONCE_MAX }) };
    let last = all.to;
    let text = if let Value::Text(text) = &field.node.value { text.trim() } else { "" };
    let text = if text.starts_with('%') { format!("0-{last}{text}") } else { text.to_owned() };
    // A count would read as a number of repetitions.
    let array = ArraySpec::parse(&text)
        .ok()
        .filter(|array| text.contains([',', '-']) && array.ranges.iter().all(|range| range.to <= last));
    if array.is_none() {
        let want = format!(
            "beside sweep, it must be a limit on unfinished trials from \"%1\" to \"%{AT_ONCE_MAX}\", or the indices \
             of some trials within 0-{last}"
        );
        field.wrong(m, want);
    }
    array
}

fn every_trial(sweep: &Sweep) -> Range {
    Range { from: 0, to: u32::try_from(sweep.count().saturating_sub(1)).unwrap_or(u32::MAX), step: 1 }
}

/// The value of `array` to write. That of a whole sweep has no indices, so it stays right when values are added.
pub(super) fn array_text(array: &ArraySpec, sweep: Option<&Sweep>) -> Option<String> {
    if sweep.is_some_and(|sweep| array.ranges == [every_trial(sweep)]) {
        return (array.at_once != AT_ONCE_MAX).then(|| format!("%{}", array.at_once));
    }
    Some(array.to_string())
}

/// Checks the sweep against the finished spec. These mistakes leave out the value, which is right by itself.
pub(super) fn check(field: &Field, sweep: &Sweep, spec: &JobSpec, m: &mut Mistakes) {
    for (key, value) in super::render::document(spec) {
        let (key, fixed) = match key.as_str() {
            "run" | "setup" | "env" | "warn" | "sweep" => continue,
            "outputs" | "checkpoint" => (format!("{key}.to"), value["to"].to_string()),
            _ => (key.clone(), value.to_string()),
        };
        if let Some(name) = fill::first_used(&fixed, sweep) {
            let want = format!(
                "{key} has {{{name}}}, but is the same for all trials: parameters can be in run, setup, env, warn, \
                 and the paths of outputs and checkpoint"
            );
            field.wrong_secret(m, want);
            return;
        }
    }
    if let Err(want) = fill::check(spec, sweep) {
        field.wrong_secret(m, want);
    }
}

/// The sweep as JSON, which forgets the order of the parameters.
pub(super) fn to_json(sweep: &Sweep) -> Json {
    let values = |axis: &Axis| match axis {
        Axis::Values(values) => json!(values),
        Axis::Range(first, last) => json!(format!("{first}..{last}")),
    };
    match sweep {
        Sweep::Grid(axes) => axes.iter().map(|(name, axis)| (name.clone(), values(axis))).collect(),
        Sweep::Trials { names, rows } => {
            rows.iter().map(|row| names.iter().cloned().zip(row.iter().cloned()).collect::<Json>()).collect()
        }
    }
}

/// The sweep as the lines of a YAML block, without indentation.
pub fn sweep_lines(sweep: &Sweep) -> Vec<String> {
    let line = |(name, axis): &(String, Axis)| match axis {
        Axis::Values(values) => {
            let values: Vec<String> = values.iter().map(|value| scalar(value)).collect();
            format!("{}: [{}]", quoted(name), values.join(", "))
        }
        Axis::Range(first, last) => format!("{}: {first}..{last}", quoted(name)),
    };
    match sweep {
        Sweep::Grid(axes) => axes.iter().map(line).collect(),
        Sweep::Trials { names, rows } => {
            let entry = |(name, value): (&String, &String)| format!("{}: {}", quoted(name), scalar(value));
            let entries = |row: &[String]| names.iter().zip(row).map(entry).collect::<Vec<_>>().join(", ");
            rows.iter().map(|row| format!("- {{{}}}", entries(row))).collect()
        }
    }
}

/// A short number needs no quotes, because it is read as it is spelled.
fn scalar(value: &str) -> String {
    let is_number = value.len() <= 18
        && value.trim_start_matches('-').starts_with(|c: char| c.is_ascii_digit())
        && value.parse().is_ok_and(f64::is_finite);
    if is_number { value.into() } else { quoted(value) }
}

/// The job file with this JSON or YAML as its `sweep`. A grid is merged into the file's own, and replaces the
/// parameters of the same names. Any other pair of sweeps stays a mistake.
pub fn with_sweep(document: &[u8], value: &str) -> Result<String, SpecErrors> {
    // As YAML, a list in JSON could not have escaped surrogate pairs.
    let given = from_json(value).or_else(|_| read_tree(value.as_bytes()))?;
    let mut root = read_tree(document)?;
    if let Value::Map(pairs) = &mut root.value {
        let own = pairs.iter_mut().find(|(key, _)| key == "sweep").map(|(_, own)| &mut own.value);
        if let Some(Value::Map(own)) = own
            && let Value::Map(axes) = &given.value
        {
            own.retain(|(name, _)| axes.iter().all(|(other, _)| other != name));
            own.extend(axes.iter().cloned());
        } else {
            pairs.push(("sweep".into(), given));
        }
    }
    Ok(super::files::to_yaml(&root))
}

/// What follows `sweep:` in a job file.
pub(super) fn block(sweep: &Sweep) -> String {
    format!("\n  {}\n", sweep_lines(sweep).join("\n  "))
}

#[cfg(test)]
mod tests;
