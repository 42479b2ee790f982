//! A job from the shims has the mesh's number on a real Slurm cluster too, and its steps reach Slurm's own `srun`.

use std::fs;
use std::path::Path;

use super::ground::Ground;
use super::harness::{cli, command_of, starling_exe, succeeded, until};

/// The steps are those of submitit, and of Snakemake, which first unsets most of Slurm's variables.
const SCRIPT: &str = r#"#!/bin/bash -e
#SBATCH --partition=beta --nodes=2 --ntasks-per-node=1 --output=%j.out
until [ -e go ]; do sleep 0.1; done
"$STARLING_BIN" completions bash >completions
srun --unbuffered --output %j_%t.out printenv SLURM_JOB_ID SLURM_NODEID
scontrol show hostnames | wc -l
unset SLURM_NTASKS SLURM_JOB_NODELIST SLURM_JOB_NUM_NODES
srun -n1 --cpu-bind=q --cpus-per-task=1 --nodes=1 printenv SLURM_JOB_ID
"#;

/// Whether a process runs a copy of it that lies in the same ground as this folder.
fn runs_small_supervisor(folder: &Path) -> Result<(), String> {
    let size = fs::metadata(format!("{}-supervisor", starling_exe())).expect("it is built").len();
    let ground = folder.parent().expect("a ground").canonicalize().expect("it exists");
    let processes = fs::read_dir("/proc").expect("lists").flatten();
    let is_found = processes
        .filter_map(|process| fs::read_link(process.path().join("exe")).ok())
        .any(|file| file.starts_with(&ground) && file.metadata().is_ok_and(|meta| meta.len() == size));
    if is_found { Ok(()) } else { Err("no process runs it".into()) }
}

pub fn a_job_keeps_its_number_in_its_steps_and_files(ground: &mut Ground) {
    let folder = ground.folder("shims");
    let (mesh, ..) = ground.mesh();
    let state = &mesh.loc.state;
    cli(state, &["slurm", "shims", &folder.join("bin").display().to_string()]).ok();
    fs::write(folder.join("job.sbatch"), SCRIPT).expect("written");
    let mut sbatch = command_of(Path::new("/bin/sh"));
    sbatch.args(["bin/sbatch", "--parsable", "job.sbatch"]).current_dir(&folder).env("STARLING_STATE", state);
    let done = sbatch.output().expect("the shim starts");
    assert!(done.status.success(), "{done:?}");
    let number = String::from_utf8_lossy(&done.stdout).trim().to_owned();
    until("a copy of the small supervisor guards it", || runs_small_supervisor(&folder));
    fs::write(folder.join("go"), "").expect("written");
    assert_eq!(succeeded(state, &number)["attempts"][0]["cluster"], "beta");
    assert!(fs::read_to_string(folder.join("completions")).expect("written").contains("submit"));
    let read = |end: &str| fs::read_to_string(folder.join(format!("{number}{end}"))).expect(end);
    assert_eq!(read("_1.out"), format!("{number}\n1\n"));
    assert!(
        read(".out").starts_with("2\n") && read(".out").ends_with(&format!("{number}\n")),
        "{}",
        read(".out")
    );
}
