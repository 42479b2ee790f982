//! Jobs run as their real users and under their tenants' accounts, by sudo and by a JWT. The users are system accounts
//! that every Debian has.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;

use serde_json::Value;
use starling::backends::Backend;
use starling::backends::conformance::{Ear, key, script, stop};
use starling::backends::slurm::SlurmConfig;
use starling::base::Span;
use starling::core::api::StopReason;
use starling::model::config::Config;
use starling::model::{JobSpec, Outcome};

use super::backend::{Desk, block_on};
use super::ground::Ground;
use super::harness::inside::Entered;
use super::harness::{cli, ended, starling_exe, submit, succeeded, try_submit, until};
use super::peers::{Peer, slurm, wrapper};
use super::resuming::{GANG, said};
use super::round_trip::{fetch, is_cleaned, settled, submit_file, text};
use super::sandbox::{Cluster, Restd, jwt_installed, private};

/// The id of `daemon`, as whom the peer runs.
const PEER: u32 = 1;

const MAPPING: &str = r#"
[slurm.tenants]
vision = { user = "games", account = "cv", qos = "high" }
speech = { user = "man" }
not-in-sudoers = { user = "lp" }
itself = { user = "daemon" }
"#;

/// Starts the peer as `daemon`. Only its own mount namespace sees the rule for sudo.
fn unprivileged_peer(folder: &Path, backend: &str) -> Peer {
    let (rules, binary) = (folder.join("sudoers.d"), folder.join("starling"));
    fs::create_dir(&rules).expect("a folder");
    let bin = super::sandbox::bin();
    let rule = format!(
        "Defaults:daemon env_keep += SLURM_CONF, secure_path=\"{bin}:/usr/bin:/bin\"\n\
         daemon ALL=(games, man) NOPASSWD: {bin}/sbatch, {bin}/scancel\n"
    );
    fs::write(rules.join("starling"), rule).expect("written");
    fs::set_permissions(rules.join("starling"), fs::Permissions::from_mode(0o440)).expect("rights");
    fs::write(&binary, "").expect("a mount point");
    chown(folder, Some(PEER), None).expect("the peer's folder");
    let (rules, binary) = (rules.display(), binary.display());
    let launch = format!(
        "mount --bind {rules} /etc/sudoers.d && mount --bind {exe} {binary} && umask 077 && \
         exec setpriv --reuid daemon --regid daemon --init-groups \
         env -i PATH={bin}:/usr/bin:/bin PEERS_OWN=secret {binary} \"$@\"",
        exe = starling_exe()
    );
    Peer::start_by(wrapper(&["unshare", "--mount", "sh", "-c", &launch, "-"]), folder, "gamma", backend, None)
}

/// The user, account and state that slurmctld has recorded for a job's attempt.
fn recorded(cluster: &Cluster, job: &str) -> String {
    let name = format!("--name=starling-{job}-1");
    cluster.text("squeue", &["--noheader", "--states=all", &name, "--format=%u %a %T"])
}

fn is_recorded(cluster: &Cluster, job: &str, wanted: &str) {
    until(&format!("Slurm has recorded {wanted}"), || {
        let found = recorded(cluster, job);
        if found == wanted { Ok(()) } else { Err(found) }
    });
}

/// It leaves private outputs, and puts links and junk where the peer reads and writes in its attempt's folder.
const FIRST: &str = r#"#!/bin/bash
#SBATCH --account=rich --acc=rich
set -e
attempt=$SHARED/attempts/$STARLING_JOB_ID-1
echo more >>input.txt; mkdir -m 700 private; cp input.txt private/result; chmod 600 private/result
for name in logs/rank-7.out stop stop.tmp answer.tmp forgotten; do ln -s $PEERS_FILE $attempt/$name; done
mkdir $attempt/ended
for try in "cat $attempt/slurm.json" "rm -f $attempt/slurm.json" "mv $attempt/logs $attempt/gone" "cat $PEERS_FILE"; do
    if $try; then echo "could $try"; fi 2>/dev/null
done
echo "runs as $(id -un) with [$PEERS_OWN] in $PWD"
exec sleep 120
"#;

pub fn by_sudo_users_are_kept_apart_and_all_files_still_travel(ground: &mut Ground) {
    if !Path::new("/usr/bin/sudo").exists() {
        return ground.not_tried("sudo is not installed");
    }
    let folder = ground.folder("sudo");
    let (shared, project, peers_file) =
        (folder.join("shared"), folder.join("project"), folder.join("peers-file"));
    let more = format!("shared = \"{}\"\nsubmit_as = \"sudo\"\n{MAPPING}", shared.display());
    let allowed = "allowed_tenants = ['vision', 'speech', 'not-in-sudoers', 'itself', 'unmapped']";
    let mut peer = unprivileged_peer(&folder, &format!("{allowed}\n{}", slurm(&ground.a.conf(), &more)));
    let state = &peer.state.clone();
    fs::write(&peers_file, "only for the peer").expect("written");
    private(&peers_file);
    chown(&peers_file, Some(PEER), None).expect("the peer's file");
    fs::create_dir(&project).expect("a folder");
    fs::write(project.join("input.txt"), "input\n").expect("written");
    until("the cluster has reported", || {
        let cluster = peer.cluster("gamma")?;
        cluster["gpus"].as_object().filter(|gpus| !gpus.is_empty()).map(drop).ok_or(cluster.to_string())
    });

    let (_, refusal) =
        try_submit(state, "tenant: other\nrun: 'true'\n", None).expect_err("no cluster takes it");
    assert!(format!("{refusal:?}").contains("does not allow tenant other"), "{refusal:?}");
    assert!(cli(state, &["clusters", "gamma"]).ok().out.contains("only itself, not-in-sudoers, speech"));
    let refused = [
        ("unmapped", "set slurm.tenants.unmapped.user"),
        ("itself", "the peer's own user"),
        ("not-in-sudoers", "may not run sbatch as lp"),
    ];
    for (tenant, why) in refused {
        let id = submit(state, &format!("tenant: {tenant}\nrun: 'true'\n"));
        until(why, || {
            Some(cli(state, &["job", &id, "--json"]).out).filter(|job| job.contains(why)).ok_or(id.clone())
        });
        cli(state, &["cancel", &id]);
        assert_eq!(recorded(&ground.a, &id), "");
    }

    cli(
        state,
        &["data", "put", "corpus", &project.display().to_string(), "--tenant", "vision", "--copies", "1"],
    )
    .ok();
    let env = format!(
        "env: {{SHARED: {}, PEERS_FILE: {}, SBATCH_ACCOUNT: rich}}",
        shared.display(),
        peers_file.display()
    );
    let spec = format!(
        "tenant: vision\nworkdir: .\ndata: [corpus]\noutputs: [private]\n{env}\nrun: {}\n",
        Value::from(FIRST)
    );
    let first = submit_file(&project, state, "job.yaml", &spec);
    said(state, &first, &format!("runs as games with [] in {}/work/", shared.display()));
    is_recorded(&ground.a, &first, "games cv RUNNING");

    let pry = format!(
        "for path in attempts/{first}-1/{{spec.json,logs/rank-0.out}} work/{first}-1/files/input.txt data/corpus attempts; \
         do ls $SHARED/$path 2>&1; done; touch $SHARED/attempts/{first}-1/stop 2>&1; id -un"
    );
    let second = submit(state, &format!("tenant: speech\n{env}\nrun: [bash, -c, {}]\n", Value::from(pry)));
    succeeded(state, &second);
    let log = cli(state, &["logs", &second]).ok().out;
    assert!(log.matches("Permission denied").count() == 6 && log.ends_with("man\n"), "{log}");

    peer.kill();
    peer.again();
    let log = cli(state, &["logs", &first]).ok().out;
    assert!(log.contains("runs as") && !log.contains("could") && !log.contains("only for the peer"), "{log}");
    assert_eq!(cli(state, &["exec", &first, "--", "id", "-un"]).ok().out, "games\n");
    cli(state, &["cancel", &first]).ok();
    assert_eq!(settled(state, &first)["state"], "cancelled");
    assert!(cli(state, &["job", &first]).ok().out.contains("--account was ignored"));
    assert_eq!(text(&fetch(&folder, state, &first).join("private/result")), "input\nmore");
    assert_eq!(text(&peers_file), "only for the peer");

    let run = Value::from(format!("cat $STARLING_DATA/input.txt || exit 1\n{GANG}"));
    let gang = submit(
        state,
        &format!("tenant: vision\nnodes: 2\nretries: 1\ndata: [corpus]\ncheckpoint: auto\nrun: {run}\n"),
    );
    succeeded(state, &gang);
    said(state, &gang, "rank 1 found 0 1");

    Entered::check(state, serde_json::json!({ "tenant": "speech" })).finish();

    // A job that waits in Slurm's queue has no guard, so only scancel can end it.
    let set_partition = |state: &str| ground.a.run("scontrol", &["update", "PartitionName=low", state]);
    set_partition("State=DOWN");
    let waiting = submit(state, "tenant: speech\nrun: \"#!/bin/sh\\n#SBATCH -p low -A cv\\ntrue\"\n");
    is_recorded(&ground.a, &waiting, "man (null) PENDING");
    cli(state, &["cancel", &waiting]).ok();
    is_recorded(&ground.a, &waiting, "man (null) CANCELLED");
    set_partition("State=UP");
    ended(state, &waiting);
    for name in ["work", "checkpoints"] {
        is_cleaned(&shared.join(name));
    }
}

pub fn without_them_a_job_does_not_see_the_peers_files_or_other_attempts(ground: &mut Ground) {
    let (mesh, ..) = ground.mesh();
    let (loc, state) = (&mesh.loc.state, mesh.alpha.state.display());
    let on_alpha = |nodes: u32, run: &str| {
        submit(loc, &format!("nodes: {nodes}\nplacement: {{clusters: [alpha]}}\nrun: {}\n", Value::from(run)))
    };
    let other = on_alpha(1, "echo private");
    succeeded(loc, &other);
    let files =
        [format!("{state}/identity/peer.key"), format!("{state}/slurm/attempts/{other}-1/logs/rank-0.out")];
    assert!(files.iter().all(|file| Path::new(file).is_file()));
    let pry =
        format!("for file in {} ../spec.json; do cat $file && exit 1; done; touch own", files.join(" "));
    for nodes in [1, 2] {
        succeeded(loc, &on_alpha(nodes, &pry));
    }
    // The peer reads a workdir itself, outside the job's confinement.
    let above = mesh.alpha.state.parent().expect("a folder").display();
    let spec =
        format!("workdir: {above}\noutputs: [alpha.toml]\nplacement: {{clusters: [alpha]}}\nrun: 'true'\n");
    let files = settled(loc, &submit(loc, &spec))["files"].take();
    assert!(files["outputs"].is_null() && files.to_string().contains("(it cannot be read)"), "{files}");
    let doctor = cli(&mesh.alpha.state, &["doctor"]).out;
    assert!(doctor.contains("use srun or sbatch to read the mesh's keys"), "{doctor}");
}

pub fn without_users_a_node_that_sees_none_of_the_peers_files_confines_nothing(ground: &mut Ground) {
    let folder = ground.folder("unconfined");
    block_on(async {
        let elsewhere = |c: &mut SlurmConfig| c.state = Some(folder.join("on-the-login-node"));
        let desk = Desk::new(folder.join("shared"), &ground.a.conf(), elsewhere).await;
        let (mut ear, _) = Ear::adopt(&*desk.backend).await;
        // A confined job has lost its own spec, and the use of setuid programs.
        let is_free = "test -e ../spec.json";
        desk.go(key(1), script(is_free)).await;
        assert_eq!(ear.ended(key(1)).await, Outcome::Exited(0));
        desk.backend.set_multi_user(true);
        desk.go(key(2), script(is_free)).await;
        assert_eq!(ear.ended(key(2)).await, Outcome::Exited(1));
        desk.backend.shutdown().await;
    });
}

pub fn by_a_token_the_submitter_owns_the_batch_job(ground: &mut Ground) {
    if let Err(why) = jwt_installed() {
        return ground.not_tried(&why);
    }
    let folder = ground.folder("jwt-users");
    let (secret, token) = (folder.join("jwt.key"), folder.join("token"));
    fs::write(&secret, (0..64).map(|_| rand::random::<u8>()).collect::<Vec<u8>>()).expect("a key");
    private(&secret);
    let more = format!("AuthAltTypes=auth/jwt\nAuthAltParameters=jwt_key={}", secret.display());
    let cluster = Cluster::start(&folder, &ground.munge, "delta", 1, &more);
    let restd = Restd::tcp(&cluster).expect("slurmrestd is installed");
    fs::write(&token, cluster.text("scontrol", &["token", "lifespan=600", "username=root"]))
        .expect("written");
    let settings = format!(
        "[slurm]\nshared = '/s'\nrest = '{}'\ntoken = '{}'\nsubmit_as = 'jwt'\nusers = {{ ada = 'man' }}\n{MAPPING}",
        restd.address(),
        token.display()
    );
    let settings = Config::check(&settings).expect("a configuration").slurm;
    let by_ada =
        |text: &str| JobSpec { tenant: "vision".into(), submitted_by: Some("ada".into()), ..script(text) };
    block_on(async {
        let change = |c: &mut SlurmConfig| {
            (c.rest, c.token, c.access) = (settings.rest, settings.token, settings.access);
            c.bin = Some("/nonexistent".into());
        };
        let desk = Desk::new(folder.join("shared"), &cluster.conf(), change).await;
        let (mut ear, _) = Ear::adopt(&*desk.backend).await;
        desk.go(key(1), by_ada("#!/bin/sh\n#SBATCH -A rich\necho $USER $SLURM_JOB_ACCOUNT >who; env >env"))
            .await;
        assert_eq!(ear.ended(key(1)).await, Outcome::Exited(0));
        let run = desk.backend.attempt_dir(key(1)).join("run");
        assert_eq!(text(&run.join("who")), "man cv");
        assert_ne!(fs::metadata(run.join("who")).expect("its file").uid(), 0);
        assert!(!text(&run.join("env")).contains("SLURM_JWT"));

        desk.go(key(2), by_ada("#!/bin/sh\n#SBATCH --exclusive\ntrue")).await;
        let outcome = ear.ended(key(2)).await;
        assert!(matches!(&outcome, Outcome::NotStarted(why) if why.contains("--exclusive")), "{outcome:?}");

        cluster.run("scontrol", &["update", "PartitionName=low", "State=DOWN"]);
        desk.go(key(3), by_ada("#!/bin/sh\n#SBATCH -p low\ntrue")).await;
        let job = key(3).job.to_string();
        is_recorded(&cluster, &job, "man cv PENDING");
        desk.backend.command(stop(key(3), Span::ZERO, StopReason::Cancel)).await;
        is_recorded(&cluster, &job, "man cv CANCELLED");
        desk.backend.shutdown().await;
    });
}
