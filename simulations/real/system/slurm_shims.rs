//! The executables of `starling slurm shims`, used from a shell at two peers of a mesh.

use std::fs;
use std::path::Path;

use super::harness::{cli, command_of, ended, in_state};
use super::mesh::Mesh;

/// The head and the end of a task's wrapper, as Nextflow writes it.
const NEXTFLOW: &str = "#!/bin/bash\n#SBATCH -J nf-align_(1)\n#SBATCH -o WORK/.command.log\n#SBATCH --no-requeue\n\
                        #SBATCH --signal B:USR2@30\n#SBATCH -c 2\n#SBATCH -t 00:10:00\n#SBATCH --mem 1024M\n\
                        #SBATCH -p normal\nNXF_CHDIR=WORK\necho \"$SLURM_JOB_ID\"; sleep 600\n";

/// Runs commands with the shims first on the `PATH`, and returns the exit code and the output.
fn shell(mesh: &Mesh, peer: &str, commands: &str) -> (Option<i32>, String) {
    let mut bash = command_of(Path::new("bash"));
    bash.args(["-ec", commands]).current_dir(mesh.folder.path()).env("STARLING_STATE", mesh.state(peer));
    bash.env("PATH", format!("{}/the shims:/usr/bin:/bin", mesh.folder.path().display()));
    let done = bash.output().expect("bash starts");
    eprintln!("{commands}\n{}", String::from_utf8_lossy(&done.stderr));
    (done.status.code(), String::from_utf8_lossy(&done.stdout).trim().to_owned())
}

#[test]
fn programs_submit_follow_and_cancel_jobs_by_number() {
    let mesh = Mesh::three();
    let (folder, state) = (mesh.folder.path(), mesh.state("gamma"));
    let shims = folder.join("the shims").display().to_string();
    cli(state, &["slurm", "shims", &shims]).ok();
    cli(state, &["slurm", "shims", &shims]).ok();
    fs::write(folder.join("srun"), "not a shim").expect("written");
    assert_eq!(cli(state, &["slurm", "shims", &folder.display().to_string()]).code, 2);
    let at = |peer: &str, commands: &str| {
        let (code, out) = shell(&mesh, peer, commands);
        assert_eq!(code, Some(0), "{commands}: {out}");
        out
    };
    let read = |name: &str| fs::read_to_string(folder.join(name)).expect(name);

    // The environment overrules the guess that a script needs Slurm, and what is not read from it is named.
    for (variable, command, code, said) in [
        ("", "mpirun x", 2, "set STARLING_NEEDS_SLURM=no"),
        ("STARLING_NEEDS_SLURM=yes", "x", 2, "Slurm clusters only"),
        ("STARLING_NEEDS_SLURM=no SBATCH_GRES=gpu:2", "mpirun x", 0, "does not read SBATCH_GRES"),
    ] {
        let tried = shell(&mesh, "alpha", &format!("{variable} sbatch --test-only --wrap '{command}' 2>&1"));
        assert!(tried.0 == Some(code) && tried.1.contains(said), "{tried:?}");
    }

    // Nextflow's three commands.
    fs::write(folder.join(".command.run"), NEXTFLOW.replace("WORK", &folder.display().to_string()))
        .expect("written");
    let said = at("alpha", "sbatch .command.run");
    let number = said.strip_prefix("Submitted batch job ").expect(&said);
    assert!(number.parse::<i64>().is_ok(), "{said}");
    in_state(state, number, &["running"]);
    let queue = "squeue --noheader -o '%i %t' -t all -p normal -u \"$(id -un)\"";
    assert_eq!(at("alpha", queue), format!("{number} R"));
    assert_eq!(at("beta", "squeue -h -o %i --name 'nf-align_(1)'"), number);

    // An array at a chosen cluster, whose jobs start two tasks each, and a job that depends on it.
    let tasks = "srun -o %A_%a_%t.out printenv SLURM_PROCID STARLING_CLUSTER";
    let array = at("alpha", &format!("sbatch --parsable -p beta -a 1-2 -N1 -n2 --wrap '{tasks}'"));
    let last = "srun -n2 --label sh -c \"echo task; exit \\$((SLURM_PROCID + 3))\"";
    let line = format!("sbatch --parsable -W -o last.out -d afterok:{array} --wrap '{last}'");
    let (code, out) = shell(&mesh, "alpha", &line);
    assert!(code == Some(4) && out.parse::<u64>().is_ok(), "{code:?} {out}");
    assert_eq!(read(&format!("{array}_2_1.out")), "1\nbeta\n");
    assert!(
        ["0: task\n1: task\n", "1: task\n0: task\n"].contains(&read("last.out").as_str()),
        "{}",
        read("last.out")
    );
    let states = at("beta", &format!("sacct -n --parsable2 -o JobID,State -j {array}"));
    assert_eq!(states, format!("{array}_1|COMPLETED\n{array}_2|COMPLETED"));
    assert_eq!(ended(state, &format!("{array}_2"))["array_of"]["index"], 2);

    // The exit code of a run that has requeued itself does not count.
    let again =
        "echo run$SLURM_RESTART_COUNT >>runs; [ $SLURM_RESTART_COUNT ] || scontrol requeue $SLURM_JOB_ID";
    at("alpha", &format!("sbatch -W --wrap '{again}'"));
    assert_eq!(read("runs"), "run\nrun1\n");
    assert_eq!(shell(&mesh, "alpha", &format!("sbatch -W --no-requeue --wrap '{again}'")).0, Some(2));

    at("alpha", "scancel -u \"$(id -un)\"");
    assert_eq!(ended(state, number)["state"], "cancelled");
    assert_eq!(read(".command.log").lines().next(), Some(number));
    assert_eq!(shell(&mesh, "alpha", "srun true").0, Some(2), "outside a job");
}
