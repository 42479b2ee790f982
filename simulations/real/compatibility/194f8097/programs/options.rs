//! Gives a job options, and compares it with the same job read from a file.

use starling::base::Span;
use starling::model::JobSpec;
use starling::model::options::{GroupProgram, JobOptions, JobPort};
use starling::model::spec::Run;
use starling::model::spec_input::parse_spec;

fn job(keys: &str) -> JobSpec {
    parse_spec(format!("name: train\nrun: python train.py\n{keys}").as_bytes()).unwrap().spec
}

#[test]
fn a_program_sets_options() {
    let mut built = job("checkpoint: auto");
    let mut options = JobOptions::default();
    options.checkpoint_paths = vec!["results".into()];
    options.stall_timeout = Some(Span::secs(600));
    built.set_options(&options);
    assert_eq!(built.options(), job("checkpoint: ./results\nstall_timeout: 10m").options());
    let copy: JobSpec = serde_json::from_str(&serde_json::to_string(&built).unwrap()).unwrap();
    assert_eq!(copy.options(), options);
}

#[test]
fn a_program_reads_connections_and_the_programs_of_groups() {
    let options = job("connect: {SERVER: 'server:8080'}").options();
    let JobPort { job: target, port, .. } = &options.connect["SERVER"];
    assert_eq!((target.as_str(), *port), ("server", 8080));

    let options = job("groups: [{name: learner}, {name: actors, run: python act.py}]").options();
    let GroupProgram { run, .. } = &options.groups["actors"];
    assert_eq!(*run, Some(Run::Script("python act.py".into())));
}
