//! sbatch scripts on a cluster without Slurm: their variables, their output files, and `--dependency=singleton`.

use std::fs;

use starling::base::JobId;

use super::harness::*;
use super::mesh::{Mesh, Plan};
use super::round_trip::{fetch, settled, submit_file, text};

#[test]
fn a_script_gets_slurms_variables_and_its_output_files_come_back() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let (state, laptop) = (mesh.state("alpha"), mesh.folder.path());
    let folder = laptop.join("project");
    fs::create_dir(&folder).expect("a folder");
    fs::write(folder.join("in.txt"), "input\n").expect("written");
    let run = |script: &str| {
        let id = submit_file(&folder, state, "job.sbatch", script);
        assert_eq!(settled(state, &id)["state"], "succeeded", "{}", cli(state, &["logs", &id]).out);
        (id.parse::<JobId>().expect("an id").number(), id)
    };

    // Nothing is uploaded, because no command names a file.
    let (number, id) = run("#!/bin/bash -l\n#SBATCH -J fit -c 1 -o logs/%x-%j.out -e err -i in.txt\n\
                            echo $SLURM_JOB_ID $SLURM_CPUS_PER_TASK ${0##*/} $(cat); echo oops >&2\n");
    let (name, wanted) = (format!("logs/fit-{number}.out"), format!("{number} 1 slurm_script input"));
    for place in [&folder, &fetch(laptop, state, &id)] {
        assert!(text(&place.join(&name)).ends_with(&wanted), "{}", text(&place.join(&name)));
        assert!(text(&place.join("err")).ends_with("oops"));
    }
    assert!(cli(state, &["logs", &id]).ok().out.contains(&wanted));

    // With an upload it runs in place too. Both streams share the file, in order.
    let script = |mode: &str| format!("#!/bin/sh\n#SBATCH -o all {mode}\necho a; echo b >&2; cat in.txt\n");
    for (mode, times) in [("", 1), ("--open-mode=append", 2), ("", 1)] {
        let results = fetch(laptop, state, &run(&script(mode)).1);
        assert_eq!(text(&results.join("all")), "a\nb\ninput\n".repeat(times).trim(), "{mode}");
    }
    let (number, _) = run("#!/bin/sh\necho default\n");
    assert_eq!(text(&folder.join(format!("slurm-{number}.out"))), "default");

    // The peer's state is hidden from the job, so the supervisor must not write there on its behalf.
    let victim = state.join("victim");
    fs::write(&victim, "intact").expect("written");
    let (_, id) =
        run(&format!("#!/bin/sh\n#SBATCH -o {0}\n[ -s {0} ] && echo seen; echo done\n", victim.display()));
    let logs = cli(state, &["logs", &id]).ok().out;
    assert!(logs.contains("done") && text(&victim) == "intact", "{logs}");
}

#[test]
fn a_singleton_waits_for_the_earlier_jobs_of_its_name() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let (state, folder) = (mesh.state("alpha"), mesh.folder.path().join("project"));
    let submit = |options: &str| {
        let script = format!("#!/bin/sh\n#SBATCH -d singleton {options}\ntrue\n");
        submit_file(&folder, state, "job.sbatch", &script)
    };
    let [first, second, other] = ["-J chain --hold", "-J chain", "-J other"].map(submit);
    succeeded(state, &other);
    assert!(of_attempts(&job(state, &second).expect("it exists"), "epoch").is_empty());
    cli(state, &["cancel", &first]).ok();
    succeeded(state, &second);
}
