//! A job's secrets reach Slurm's nodes without passing through Slurm or the shared folder.

use serde_json::json;

use super::ground::Ground;
use super::harness::{cli, ended, submit, succeeded};
use super::secret_jobs::{SCRIPT, has_no_value, is_masked, set_both};

pub fn a_gang_gets_its_secrets_and_slurm_never_sees_them(ground: &mut Ground) {
    let (mesh, _, slurm) = ground.mesh();
    let loc = mesh.loc.state.clone();
    set_both(&loc, &[]);
    let spec = json!({
        "run": format!("{SCRIPT}; exec sleep 600"), "secrets": ["TOKEN", "PEM"],
        "nodes": 2, "placement": { "clusters": ["beta"] },
    });
    let id = submit(&loc, &spec.to_string());
    is_masked(&loc, &id, 2);
    has_no_value(&slurm.dir, "Its guard starts the job itself");
    has_no_value(&mesh.beta.state, "token ***");
    cli(&loc, &["cancel", &id]).ok();
    ended(&loc, &id);

    let script = format!(
        "#!/bin/sh\n#SBATCH --ntasks=1\nsteps=$(cat <<'END'\n{SCRIPT}\nEND\n)\nsrun sh -c \"$steps\"\n"
    );
    let spec = json!({ "run": script, "secrets": ["TOKEN", "PEM"], "placement": { "clusters": ["beta"] } });
    let id = submit(&loc, &spec.to_string());
    succeeded(&loc, &id);
    is_masked(&loc, &id, 1);
}
