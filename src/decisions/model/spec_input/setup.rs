//! The `setup` key: a script that runs before `run`. Both become one command, so backends need not know of it.

use crate::input::{Field, Mistakes, Value};
use crate::spec::setup::{PREFIX, SHELL};
use crate::spec::{Run, limits, sbatch};

/// The command that runs the script in `field` and then `run`.
pub(super) fn before(field: &Field, run: Run, m: &mut Mistakes) -> Option<Run> {
    let joined = match &field.node.value {
        Value::Text(setup) if !setup.trim().is_empty() && !setup.contains('\0') => join(setup, run),
        _ => Err("must be a shell script, such as pip install -r requirements.txt"),
    };
    joined.map_err(|want| field.wrong(m, want)).ok()
}

fn join(setup: &str, run: Run) -> Result<Run, &'static str> {
    if sbatch::batch_script(&run).is_some() {
        return Err("would hide the #SBATCH lines of run: put these commands into that script");
    }
    let command = match run {
        Run::Script(script) => vec![SHELL.into(), "-c".into(), script],
        Run::Argv(argv) => argv,
        Run::Image => return Err("needs run, because it cannot precede an image's own entry point"),
    };
    if command.iter().map(String::len).sum::<usize>() + setup.len() > limits::RUN_BYTES_MAX {
        return Err("and run together must be at most 32 KiB: move the commands into a file in workdir");
    }
    Ok(Run::Argv(PREFIX.into_iter().chain([setup]).map(str::to_owned).chain(command).collect()))
}

/// The setup script, if there is one, and the command as the job file gave them.
pub fn split_setup(run: &Run) -> (Option<&str>, Run) {
    match run {
        Run::Argv(argv) if argv.iter().take(PREFIX.len()).eq(&PREFIX) => match &argv[PREFIX.len()..] {
            [setup, shell, flag, script] if shell == SHELL && flag == "-c" => {
                (Some(setup), Run::Script(script.clone()))
            }
            [setup, command @ ..] if !command.is_empty() => (Some(setup), Run::Argv(command.to_vec())),
            _ => (None, run.clone()),
        },
        _ => (None, run.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{parse_spec, render_spec};
    use super::*;

    #[test]
    fn setup_runs_first_and_its_failure_ends_the_job() {
        for (text, code, output) in [
            ("setup: echo 'a b'\nrun: echo c; exit 3", 3, "a b\nc\n"),
            ("setup: echo a\nrun: [echo, '$1 b']", 0, "a\n$1 b\n"),
            ("setup: exit 7\nrun: echo no", 100, ""),
        ] {
            let spec = parse_spec(text.as_bytes()).expect(text).spec;
            let Run::Argv(argv) = &spec.run else { panic!("{:?}", spec.run) };
            let ran =
                std::process::Command::new(&argv[0]).args(&argv[1..]).output().expect("there is a shell");
            assert_eq!((ran.status.code(), &*String::from_utf8_lossy(&ran.stdout)), (Some(code), output));
            let rendered = render_spec(&spec);
            assert!(rendered.contains("\nsetup: "), "{rendered}");
            assert_eq!(parse_spec(rendered.as_bytes()).expect(&rendered).spec, spec);
        }
    }

    #[test]
    fn a_setup_that_cannot_run_is_refused() {
        let long = format!("setup: {}\nrun: {}", "a".repeat(20_000), "b".repeat(20_000));
        for (text, part) in [
            ("setup: [a]\nrun: x", "shell script"),
            ("setup: a\nimage: b", "needs run"),
            ("setup: a\nrun: \"#SBATCH -N 2\\nx\"", "#SBATCH"),
            (&long, "32 KiB"),
        ] {
            let said = parse_spec(text.as_bytes()).expect_err(text).to_string();
            assert!(said.contains(part), "{said}");
        }
    }
}
