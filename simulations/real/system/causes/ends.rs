//! The causes for which an attempt cannot start, is stopped or fails.

use std::fs;

use starling_model::cause::Cause::*;

use super::{Play, Stage};
use crate::harness::{cli, submit};
use crate::mesh::Plan;

pub const FAILURES: Play = Play {
    causes: &[
        ExitCode,
        Signal,
        TimeLimit,
        BackOff,
        PartFailed,
        ResultIncomplete,
        ProgramMissing,
        ProgramNotExecutable,
        WorkdirMissing,
    ],
    steps: failures,
};

#[test]
fn a_job_that_fails() {
    FAILURES.run([Plan::new("alpha")]);
}

fn failures(stage: &mut Stage) {
    let script = stage.folder().join("train.sh");
    fs::write(&script, "#!/bin/sh\n").expect("written");
    let folder = stage.folder().join("project");
    let start = |keys: &str| submit(&stage.state, &format!("{{{keys}}}"));
    let not_executable = format!("run: ['{}'], retries: 0", script.display());
    let jobs = [
        (start("run: 'exit 3', retries: 0"), ExitCode, "exited with 3 at alpha"),
        (start("run: [sh, -c, 'kill -9 $$'], retries: 0"), Signal, "Signal 9"),
        (start("run: 'exit 1', retries: 20"), BackOff, "so the next attempt waits"),
        (start("run: 'exit $STARLING_ARRAY_INDEX', array: 0-1, retries: 0"), PartFailed, "1 of 2"),
        (start("run: 'true', outputs: [model]"), ResultIncomplete, "model"),
    ];
    let slow = start("run: 'exec sleep 600', max_runtime: 1s");
    let typo = start("run: [pyhton]");
    let unmarked = start(&not_executable);
    let homeless = start(&format!("run: 'true', workdir: '{}'", folder.display()));

    stage.explains(&homeless, WorkdirMissing).names("project");
    stage.run(&format!("cancel {homeless}"));
    for (id, cause, words) in &jobs {
        let said = stage.explains(id, *cause).names(words);
        stage.follow(&said, &[]);
    }
    stage.explains(&slow, TimeLimit);

    let waited = cli(&stage.state, &["wait", &typo]);
    let said = stage
        .explains(&typo, ProgramMissing)
        .names("alpha could not start the job: there is no program `pyhton`");
    let printed = waited.out + &waited.err;
    assert!(printed.matches("pyhton").count() == 1 && printed.contains(&said.remedy), "{printed}");

    stage.explains(&unmarked, ProgramNotExecutable).names("train.sh");
    fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755)).expect("marked");
    stage.succeeds(&submit(&stage.state, &format!("{{{not_executable}}}")));
}

pub const STOPS: Play = Play { causes: &[VolumeMissing, Stalled, Preempted, Drained], steps: stops };

#[test]
fn a_job_that_is_stopped_or_given_back() {
    STOPS.run([Plan::new("alpha")]);
}

fn stops(stage: &mut Stage) {
    let volume = stage.folder().join("sets");
    fs::create_dir(&volume).expect("a folder");
    stage.replan(|plan| {
        plan.tables =
            format!("[volumes]\nsets = {{ host_path = '{}', marker = 'README' }}\n", volume.display());
    });
    let silent =
        submit(&stage.state, "{run: '[ $STARLING_EPOCH != 1 ] || exec sleep 600', stall_timeout: 1s}");
    let reader = stage.submit("volumes: [sets]");
    stage.explains(&reader, VolumeMissing).names("sets");
    fs::write(volume.join("README"), "").expect("written");

    let low = stage.running("priority: low, resources: {gpus: 4}");
    stage.submit("priority: high, resources: {gpus: 4}");
    stage.first_attempt_ends(&low, Preempted);
    let said = stage.first_attempt_ends(&silent, Stalled);
    stage.follow(&said, &[]);
    for id in [&low, &reader] {
        stage.succeeds(id);
    }

    let id = stage.running("resources: {gpus: 1}");
    stage.run("cluster drain alpha");
    stage.first_attempt_ends(&id, Drained);
    stage.run("cluster undrain alpha");
    stage.succeeds(&id);
}
