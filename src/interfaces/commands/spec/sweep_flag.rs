//! The flag `--sweep` of `starling run` and `starling submit`.

use serde_json::json;
use starling_model::spec::array::INDICES_MAX;
use starling_model::spec::sweep::Axis;
use starling_model::spec_input::with_sweep;

use super::draft::invalid;
use crate::{Failure, plain};

/// The job document with the sweep that these flags describe.
pub fn apply(mut document: Vec<u8>, flags: &[String]) -> Result<Vec<u8>, Failure> {
    let mut names = Vec::new();
    for flag in flags {
        let value = if flag.trim_start().starts_with(['{', '[']) {
            flag.clone()
        } else {
            let refusal = |why: &str| {
                let hint = "write one flag for each parameter, as in --sweep lr=1e-4,3e-4 --sweep seed=1..3";
                Failure::usage(format!("--sweep {}: {why}", plain(flag)), hint)
            };
            let (name, list) = flag.split_once('=').ok_or_else(|| refusal("it has no values"))?;
            if names.contains(&name) {
                return Err(refusal("this parameter is given twice"));
            }
            names.push(name);
            json!({ name: values(list).map_err(|why| refusal(&why))? }).to_string()
        };
        document = with_sweep(&document, &value).map_err(invalid)?.into_bytes();
    }
    Ok(document)
}

/// Reads `a,b,1..3` as the values of one parameter. A single range stays one, which keeps the job file short.
fn values(list: &str) -> Result<serde_json::Value, String> {
    let mut all = Vec::new();
    for item in list.split(',') {
        match Axis::range(item) {
            Some(range) if range.count() == 0 => return Err(format!("the range {item} must rise")),
            Some(range) if range.count() + all.len() as u64 > INDICES_MAX as u64 => {
                return Err(format!("a sweep has at most {INDICES_MAX} trials"));
            }
            Some(_) if item == list => return Ok(json!(item)),
            Some(range) => all.extend(range.values()),
            None if item.is_empty() => return Err("a value is empty".into()),
            // A path may have two dots, but `0.1..0.5` and `1..9..2` are surely meant as ranges.
            None if item.contains("..") && item.split("..").all(|bound| bound.parse::<f64>().is_ok()) => {
                return Err(format!("{item} is no range of two whole numbers without leading zeros"));
            }
            None => all.push(item.to_owned()),
        }
    }
    Ok(json!(all))
}

#[cfg(test)]
mod tests {
    use starling_model::spec_input::{parse_spec, sweep_lines};

    use super::*;

    fn lines(document: &str, flags: &[&str]) -> Result<String, String> {
        let flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let document = apply(document.into(), &flags).map_err(|failure| failure.to_string())?;
        let spec = parse_spec(&document).map_err(|errors| errors.to_string())?.spec;
        Ok(sweep_lines(&spec.options().sweep.expect("a sweep")).join("; "))
    }

    #[test]
    fn the_flags_keep_their_order_and_override_a_file() {
        let run = "run: x {a} {b}";
        let file = "run: x {a} {b}\nsweep: {a: [0.10], b: [9]}";
        for (document, flags, expected) in [
            (run, &["b=1e-4,../c=d", "a=1..3"][..], "b: [1e-4, \"../c=d\"]; a: 1..3"),
            (run, &["a=007,1..2", r#"{"b": ["c,d"]}"#], "a: [007, 1, 2]; b: [\"c,d\"]"),
            (run, &[r#"[{"a": 0.10, "b": 2}]"#], "- {a: 0.10, b: 2}"),
            (file, &["b=1"], "a: [0.10]; b: [1]"),
        ] {
            assert_eq!(lines(document, flags).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn mistaken_flags_are_refused() {
        for (flags, part) in [
            (&["a"][..], "no values"),
            (&["a=1,"], "is empty"),
            (&["a=3..1"], "must rise"),
            (&["a=0.1..0.5"], "whole numbers"),
            (&["a=0..2000000000,1"], "at most 10000"),
            (&["a=1", "a=2"], "given twice"),
            (&["a=1", "[{a: 2}]"], "written twice"),
        ] {
            let said = lines("run: x {a}", flags).expect_err(part);
            assert!(said.contains(part), "{flags:?}: {said}");
        }
    }
}
