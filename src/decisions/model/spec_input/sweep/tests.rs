//! Tests of sweeps, from a job file to what each trial runs.

use super::*;
use crate::mesh::feature::Feature;
use crate::spec::Run;
use crate::spec::sweep::parameters;
use crate::spec_input::{Preview, parse_spec, render_spec, with_changes};

fn read(text: &str) -> JobSpec {
    let spec = parse_spec(text.as_bytes()).unwrap_or_else(|error| panic!("{text}: {error}")).spec;
    let written = render_spec(&spec);
    let previewed = Preview::new(written.as_bytes(), None).expect(&written).yaml;
    for again in [written, previewed] {
        assert_eq!(parse_spec(again.as_bytes()).expect(&again).spec, spec, "{again}");
    }
    spec
}

fn trial(array: &JobSpec, index: u32) -> JobSpec {
    let mut spec = JobSpec { array: None, ..array.clone() };
    fill::make_trial(&mut spec, index);
    spec
}

fn output(spec: &JobSpec) -> String {
    let words = match spec.run.clone() {
        Run::Script(script) => vec!["/bin/sh".into(), "-c".into(), script],
        Run::Argv(words) => words,
        Run::Image => panic!("it has no command"),
    };
    let mut command = std::process::Command::new(&words[0]);
    let ran = command.args(&words[1..]).envs(&spec.env).output().expect("there is a shell");
    String::from_utf8_lossy(&ran.stdout).into_owned()
}

#[test]
fn a_grid_keeps_its_order_and_spelling() {
    let array =
        read("run: [echo, '{x}/{seed}', '{other}', '${x}']\nsweep: {x: [1e-4, 0.10, 007], seed: -1..0}");
    assert_eq!(array.array.as_ref().map(ArraySpec::len), Some(6));
    let outputs = [0, 1, 2, 5].map(|index| output(&trial(&array, index)));
    assert_eq!(
        outputs,
        ["1e-4/-1", "1e-4/0", "0.10/-1", "007/0"].map(|own| format!("{own} {{other}} ${{x}}\n"))
    );
    assert!(render_spec(&array).ends_with("sweep:\n  x: [1e-4, 0.10, 007]\n  seed: -1..0\n"));
    assert!(!render_spec(&array).contains("array"));
}

#[test]
fn the_stored_forms_are_fixed_and_need_the_feature() {
    let grid = read("run: x {a} {b}\nsweep: {b: [u], a: 1..2}");
    let list = read("run: x {a} {b}\nsweep: [{b: u, a: 1}, {a: 2, b: v}]");
    for (spec, stored) in [
        (&grid, r#"{"sweep":{"grid":[["b",{"values":["u"]}],["a",{"range":[1,2]}]]}}"#),
        (&list, r#"{"sweep":{"trials":{"names":["b","a"],"rows":[["u","1"],["v","2"]]}}}"#),
        (&trial(&list, 1), r#"{"parameters":{"a":"2","b":"v"}}"#),
    ] {
        assert_eq!(spec.env["STARLING_OPTIONS"], stored);
        assert!(spec.features().any(|feature| feature == Feature::Sweeps));
    }
}

#[test]
fn a_value_never_becomes_shell_code() {
    for value in
        ["1", "", "a  b", "it's", "\"; echo no; \"", "$(echo no) `echo no` $HOME", "a\nb\\", "* {v} #"]
    {
        let script = "# it's {v}\nE=; printf '[%s]' {v} \"{v}\" '{v}' ${E}{v}'' $E{v} \"$E{v}\" {v}>&1";
        for (mut job, times) in [
            (json!({ "run": script }), 7),
            (json!({ "run": ["env", "sh", "-e", "-c", script] }), 7),
            (json!({ "setup": script, "run": script }), 14),
            (json!({ "setup": script, "run": ["printf", "[%s]", "{v}"] }), 8),
            (json!({ "run": "printf '[%s]' \"$V\"", "env": { "V": "{v}" } }), 1),
        ] {
            job["sweep"] = json!([{ "v": value }]);
            assert_eq!(
                output(&trial(&read(&job.to_string()), 0)),
                format!("[{value}]").repeat(times),
                "{job}"
            );
        }
    }
    let plain = read("run: \"cat <<'E'\\n{v}\\nE\\necho $(({v} + 1))\"\nsweep: {v: [2]}");
    assert_eq!(output(&trial(&plain, 0)), "2\n3\n");
}

#[test]
fn paths_take_parameters() {
    let spec = trial(&read("run: x\noutputs: out-{a}\ncheckpoint: ./runs/{a}\nsweep: {a: [0.1]}"), 0);
    assert_eq!(spec.files.as_ref().expect("it keeps files").outputs, ["out-0.1"]);
    assert_eq!(spec.options().checkpoint_paths, ["runs/0.1"]);
}

#[test]
fn array_limits_or_chooses_the_trials() {
    for (array, expected) in [("'%2'", "0-3%2"), ("1,3", "1-1,3-3%1000"), ("2-3%1", "2-3%1")] {
        let spec = read(&format!("run: x {{a}}\nsweep: {{a: 1..4}}\narray: {array}"));
        assert_eq!(spec.array.expect("an array").to_string(), expected);
    }
}

#[test]
fn what_cannot_work_is_refused() {
    let long = format!("run: x {}\nsweep: {{a: [b, {}]}}", "{a}".repeat(40), "c".repeat(1_000));
    for (text, part) in [
        ("run: x ${a} # {a}\nsweep: {a: [1]}", "nothing uses the parameter a"),
        ("run: 'x # {a}'\nsweep: {a: [1]}", "nothing uses the parameter a"),
        ("run: x {a}\nsweep: {}", "must be a grid"),
        ("run: x {a}\nsweep: {a: 1}", "list of values"),
        ("run: x {a}\nsweep: {a: []}", "list of values"),
        ("run: x {a}\nsweep: {a: 3..1}", "rising range"),
        ("run: x {a}\nsweep: {a: [[1]]}", "must be text"),
        ("run: x {a}\nsweep: {'a b': [1]}", "the name must"),
        ("run: x {a}\nsweep: [{a: 1}, {b: 1}]", "same parameters"),
        ("run: x {a} {b}\nsweep: {a: 0..100, b: 1..100}", "10100 trials"),
        ("run: x {a}\nsweep: {a: 1..4}\narray: 2", "beside sweep"),
        ("run: x {a}\nsweep: {a: 1..4}\narray: 0-4", "within 0-3"),
        ("run: x {a}\nsweep: {a: [1]}\ngroups: [{name: g}]", "groups"),
        ("run: x {a}\nsweep: {a: [1]}\nworkdir: /w/{a}", "workdir has {a}"),
        ("run: x\nsweep: {a: [b, ..]}\noutputs: '{a}/c'", "in a path"),
        ("run: \"cat <<E\\n{a}\\nE\"\nsweep: {a: [longer, $b]}", "needs quotes"),
        ("run: \"#SBATCH -N 1\\nx {a}\"\nsweep: {a: [1]}", "batch script"),
        (&long, "would exceed"),
    ] {
        let said = parse_spec(text.as_bytes()).expect_err(text).to_string();
        assert!(said.contains(part), "{text}: {said}");
    }
}

#[test]
fn changes_keep_the_parameters_that_stay_true() {
    let array = read("run: [echo, '{seed}', '{lr}']\nsweep: {seed: [7, 8], lr: [0.1, 0.2]}");
    let changed = |spec: &JobSpec, changes: Json| {
        with_changes(spec, changes.as_object().expect("a mapping")).expect("it is allowed")
    };
    assert_eq!(changed(&array, json!({ "retries": 1 })), JobSpec { retries: 1, ..array.clone() });
    let old = trial(&array, 1);
    assert_eq!(changed(&old, json!({ "retries": 1 })), JobSpec { retries: 1, ..old.clone() });
    let forked = changed(&old, json!({ "run": ["echo", "{seed}", "0.5"] }));
    assert_eq!((output(&forked), json!(parameters(&forked))), ("7 0.5\n".into(), json!({ "seed": "7" })));
}

#[test]
fn a_generated_script_has_parameters_too() {
    let script = "# parameters: [\"lr\"]\ncase $((STARLING_ARRAY_INDEX / 1 % 2)) in\n0) _0=1;;\n1) _0=2;;\nesac\n\
                  exec x \"$_0\"";
    let mut spec = read(&json!({ "run": ["sh", "-c", script] }).to_string());
    assert!(parameters(&spec).is_empty());
    spec.env.insert("STARLING_ARRAY_INDEX".into(), "1".into());
    assert_eq!(json!(parameters(&spec)), json!({ "lr": "2" }));
}
