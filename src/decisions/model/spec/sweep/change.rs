//! Gives a job that is made from a trial other values for some of its parameters.
//!
//! A trial's record has lost its placeholders, so the new texts come from the array's spec.

use super::Parameters;
use super::fill::filled_with;
use crate::JobSpec;
use crate::spec::sweep::VALUE_BYTES_MAX;

/// The job with these values in place of its own. `array` is the spec of the sweep. A job that `gets_new_command` keeps
/// its old one for now. Every other text that has one of the parameters must still be as the sweep made it.
pub fn with_values(
    job: &JobSpec,
    array: &JobSpec,
    values: &Parameters,
    gets_new_command: bool,
) -> Result<JobSpec, String> {
    let mut options = job.options();
    let old_values = options.parameters.clone();
    for (name, value) in values {
        if !old_values.contains_key(name) {
            let names: Vec<&str> = old_values.keys().map(String::as_str).collect();
            return Err(format!("the job has no parameter {name:.64}; it has {}", names.join(", ")));
        }
        if value.len() > VALUE_BYTES_MAX || value.contains('\0') {
            return Err(format!("the value of {name} must be text of at most {VALUE_BYTES_MAX} bytes"));
        }
        options.parameters.insert(name.clone(), value.clone());
    }
    let was = filled_with(array, &old_values)?;
    let wanted = filled_with(array, &options.parameters)?;
    let paths =
        |spec: &JobSpec| (spec.files.clone(), spec.checkpoint.clone(), spec.options().checkpoint_paths);
    if paths(&was) != paths(&wanted) {
        return Err("a parameter cannot change if the path of the outputs or of the checkpoint has it".into());
    }
    let mut new = job.clone();
    if was.run != wanted.run && !gets_new_command {
        if job.run != was.run {
            return Err(
                "the job no longer has the command of its sweep; give a command with {NAME} in it".into()
            );
        }
        new.run = wanted.run;
    }
    if was.warn != wanted.warn && job.warn == was.warn {
        new.warn = wanted.warn;
    }
    for (name, value) in wanted.env {
        let old = was.env.get(&name);
        if old == Some(&value) {
            continue;
        }
        if job.env.get(&name) != old {
            return Err(format!("the job no longer has its sweep's value of {name}; set that with --env"));
        }
        new.env.insert(name, value);
    }
    new.set_options(&options);
    Ok(new)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::Run;
    use crate::spec::sweep::fill::make_trial;
    use crate::spec_input::parse_spec;

    #[test]
    fn only_the_places_of_the_changed_parameter_get_its_value() {
        let text =
            "run: [x, '{a}', '{b}']\nenv: {A: 'is {a}'}\noutputs: '{c}'\nsweep: {a: [1], b: [1], c: [1]}";
        let array = parse_spec(text.as_bytes()).unwrap().spec;
        let mut trial = JobSpec { array: None, ..array.clone() };
        make_trial(&mut trial, 0);
        let set =
            |job: &JobSpec, name: &str| with_values(job, &array, &[(name.into(), "2".into())].into(), false);
        let new = set(&trial, "a").unwrap();
        assert_eq!(new.run, Run::Argv(["x", "2", "1"].map(String::from).to_vec()));
        assert_eq!((new.env["A"].as_str(), new.options().parameters["a"].as_str()), ("is 2", "2"));
        assert_eq!(set(&new, "b").unwrap().run, Run::Argv(["x", "2", "2"].map(String::from).to_vec()));
        assert!(set(&trial, "c").unwrap_err().contains("path"));
        assert!(set(&trial, "d").unwrap_err().contains("it has a, b, c"));
        let other = JobSpec { run: Run::Script("y".into()), ..trial };
        assert!(set(&other, "a").unwrap_err().contains("no longer has the command"));
    }
}
