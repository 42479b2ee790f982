//! A peer on a machine with GPUs, which are played by a stand-in for NVIDIA's library, and the alert about a failed one
//! at a real Alertmanager.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use starling_harness::agents::{Servers, node_is, token};
use starling_harness::process::Process;

use super::alerts::receiver;
use super::harness::inside::Background;
use super::harness::*;
use super::mesh::{Mesh, Plan};
use super::registry::Registry;

/// Prints the GPUs that a container would get, and what it would be told.
const DOCKER: &str = r#"#!/bin/sh
[ "$1" = run ] || exit 0
for word; do case $last in --gpus | --shm-size) printf '%s ' "$word";; esac; last=$word; done
echo "inside=$CUDA_VISIBLE_DEVICES"
"#;

pub fn program(path: PathBuf, text: &str) -> PathBuf {
    write_program(&path, text);
    path
}

/// See nvml.c for the letters.
pub fn set_gpus(folder: &Path, letters: &str) {
    fs::write(folder.join("state.new"), letters).expect("written");
    fs::rename(folder.join("state.new"), folder.join("state")).expect("renamed");
}

/// A `starling` that has these GPUs. Its `nvidia-smi` prints the file `smi`.
pub fn with_gpus(folder: &Path, letters: &str, visible: &str) -> PathBuf {
    fs::write(folder.join("nvml.c"), include_str!("nvml.c")).expect("written");
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-o", "libnvidia-ml.so.1", "nvml.c"]).current_dir(folder);
    cc.arg(format!("-DSTATE_FILE=\"{}/state\"", folder.display()));
    assert!(cc.status().expect("Rust links with cc").success());
    set_gpus(folder, letters);
    let here = folder.display();
    let script = format!(
        "#!/bin/sh\nPATH={here}:$PATH LD_LIBRARY_PATH={here} NVML_STATE={here}/state CUDA_VISIBLE_DEVICES={visible} exec {exe} \"$@\"\n",
        exe = starling_exe()
    );
    program(folder.join("nvidia-smi"), &format!("#!/bin/sh\nexec cat {here}/smi\n"));
    program(folder.join("starling"), &script)
}

/// A peer whose own `CUDA_VISIBLE_DEVICES` is `visible`.
pub fn peer(folder: &Path, letters: &str, visible: &str, tables: &str) -> Mesh {
    let docker = program(folder.join("docker"), DOCKER);
    let tables = format!("[local]\ncontainer_runtime = \"{}\"\n{tables}", docker.display());
    Mesh::start([Plan { gpu: "", binary: with_gpus(folder, letters, visible), tables, ..Plan::new("alpha") }])
}

fn start(state: &Path, more: &str) -> String {
    submit(state, &format!("{more}\nrun: echo $CUDA_VISIBLE_DEVICES\n"))
}

fn output(state: &Path, id: &str) -> String {
    succeeded(state, id);
    let log = cli(state, &["logs", id]).ok().out;
    let (warnings, own): (Vec<_>, Vec<_>) = log.lines().partition(|line| line.contains("holds UUIDs"));
    assert_eq!(warnings.len(), usize::from(log.contains("GPU-") || log.contains("MIG-")), "{log}");
    own.concat()
}

/// Waits until exactly these GPUs are unavailable, for reasons that contain these words.
pub fn unavailable(state: &Path, expected: &[(&str, &str)]) {
    until("the GPUs' health is known", || {
        let cluster = get(state, "/v1/clusters/alpha")?;
        let out = cluster["nodes_out"]["nodes"].as_array().cloned().unwrap_or_default();
        let fits = |(gpu, (name, why)): (&Value, &(&str, &str))| {
            gpu["name"] == *name && gpu["why"].as_str().is_some_and(|text| text.contains(*why))
        };
        let agrees = out.len() == expected.len() && out.iter().zip(expected).all(fits);
        if agrees { Ok(()) } else { Err(cluster.to_string()) }
    });
}

#[test]
fn power_caps_follow_their_schedule_and_a_refusal_is_reported() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut mesh = peer(folder.path(), "R...", "0,1", "[[energy.power_caps]]\nwatts = 50\n");
    let state = &mesh.state("alpha").to_owned();
    let energy = |text: &str| {
        until(text, || {
            let out = cli(state, &["clusters", "alpha"]).out;
            if out.contains(text) { Ok(()) } else { Err(out) }
        });
    };
    let limits = || {
        [0, 1, 2]
            .map(|n| fs::read_to_string(folder.path().join(format!("state.limit{n}"))).unwrap_or_default())
    };
    energy("GPU 0 lets only root set it");
    set_gpus(folder.path(), "....");
    energy("capped at 50 W");
    assert_eq!(limits(), ["100000", "100000", ""], "the least that they allow, and only the peer's own");

    let hour = starling::surface::documents::wall_now().0 / 3_600_000;
    let later = format!("from = \"{}:00\"\nto = \"{}:00\"\nwatts", (hour + 6) % 24, (hour + 7) % 24);
    mesh.peer_mut("alpha").kill();
    mesh.peer_mut("alpha").replan(|plan| plan.tables = plan.tables.replace("watts", &later));
    mesh.peer_mut("alpha").restart();
    until("the default is back", || {
        if limits() == ["400000", "400000", ""] { Ok(()) } else { Err(limits().join(" ")) }
    });
}

#[test]
fn an_agent_caps_power_and_withholds_gpus_without_stopping_their_job() {
    let servers = Servers::start(0, "[[energy.power_caps]]\nwatts = 250\n");
    let (folder, state) = (servers.folder.path(), &servers.peer.state);
    let (mut agent, mut command) =
        (Process::at(folder.join("m0")), command_of(&with_gpus(folder, ".R..", "0,1")));
    command.arg("--state").arg(&agent.state).args(["agent", "--name", "m0", "--join", &token(state, &[])]);
    agent.launch(&mut command);
    node_is(state, "m0", "ready");
    let says = |line: &[&str], text: &str| {
        until(text, || {
            let out = cli(state, line).out;
            if out.contains(text) { Ok(()) } else { Err(out) }
        });
    };
    says(&["clusters", "lab"], "on m0, GPU 1 lets only root set it");
    let held = submit(state, "resources: {gpus: 1, cpus: 10m}\nrun: exec sleep 600");
    in_state(state, &held, &["running"]);
    set_gpus(folder, "V...");
    ended(state, &submit(state, "resources: {cpus: 10m}\nrun: exit 1"));
    says(
        &["doctor"],
        "m0: GPU 0 gets no new jobs: NVIDIA's libraries no longer match the loaded driver (also GPU 1). Reboot",
    );
    let waiting = start(state, "resources: {gpus: 1}");
    says(&["clusters", "lab"], "capped at 250 W");
    assert_eq!(fs::read_to_string(folder.join("state.limit1")).expect("a limit"), "250000");
    assert_eq!(job_state(state, &waiting), "pending");
    set_gpus(folder, "....");
    succeeded(state, &waiting);
    assert_eq!(of_attempts(&in_state(state, &held, &["running"]), "outcome"), [Value::Null]);
}

#[test]
fn shares_use_one_gpu_and_one_gpu_of_a_quota_across_a_restart() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut mesh = peer(folder.path(), "..", "0,1", "");
    let state = &mesh.state("alpha").to_owned();
    cli(state, &["tenant", "set", "default", "--gpus", "1"]).ok();
    let run = |share: &str, rest: &str| {
        let script = format!("echo $STARLING_GPU_SHARE of $CUDA_VISIBLE_DEVICES; {rest}");
        let args = ["run", "--json", "--gpus", share, "--cpus", "10m", "--", "sh", "-c", &script];
        cli(state, &args).ok().json()["id"].as_str().expect("an id").to_owned()
    };
    let held = ["0.5", "0.25"].map(|share| run(share, "exec sleep 600"));
    for id in &held {
        in_state(state, id, &["running"]);
    }
    assert!(cli(state, &["jobs"]).ok().out.contains(" 0.25 "));
    mesh.peer_mut("alpha").kill();
    mesh.peer_mut("alpha").restart();
    until("what is left of the first GPU is reported", || {
        let cluster = get(state, "/v1/clusters/alpha")?;
        if cluster["gpu_shares_free"]["A100-80G"] == 0.25 { Ok(()) } else { Err(cluster.to_string()) }
    });
    assert_eq!(output(state, &run("0.25", "true")), "0.25 of 0");

    // The second GPU is free, but the quota is not.
    let third = run("0.3", "true");
    until("the quota holds it back", || {
        let why = cli(state, &["why", &third]).out;
        if why.contains("has 0 of 1 left") { Ok(()) } else { Err(why) }
    });
    cli(state, &["cancel", &held[0]]).ok();
    assert_eq!(output(state, &third), "0.3 of 0");
    assert_eq!(of_attempts(&in_state(state, &held[1], &["running"]), "epoch"), [1]);
    cli(state, &["cancel", &held[1]]).ok();
    assert!(cli(state, &["run", "--gpus", "1.5", "--", "true"]).err.contains("from 0.01 to 0.999"));
}

#[test]
fn jobs_get_only_the_healthy_gpus_that_the_peer_may_use() {
    let folder = tempfile::tempdir().expect("a folder");
    let mesh = peer(folder.path(), "..LU", "1,2,3", "");
    let state = mesh.state("alpha");
    unavailable(state, &[("GPU 2", "fell off the bus")]);
    let two = "resources: {gpus: 2, gpu: A100-80G}\nmin_cuda: \"12.4\"\nmin_driver: \"550\"";
    assert_eq!(output(state, &start(state, two)), "GPU-10,GPU-30");

    set_gpus(folder.path(), "..NL");
    unavailable(state, &[("GPU 2", "compute mode"), ("GPU 3", "fell off the bus")]);
    assert_eq!(output(state, &start(state, "resources: {gpus: 1}")), "1", "its number cannot have changed");

    set_gpus(folder.path(), ".E.B");
    unavailable(state, &[("GPU 1", "memory errors"), ("GPU 3", "another program")]);
    let three = start(state, "resources: {gpus: 3}\nimage: localhost/none:1\nshm_size: 1024Mi");
    assert_eq!(output(state, &start(state, "resources: {gpus: 1}")), "GPU-20");
    assert_eq!(job_state(state, &three), "pending");

    set_gpus(folder.path(), "....");
    assert_eq!(output(state, &three), "1073741824 \"device=1,2,3\" inside=0,1,2");
}

#[test]
fn a_gpu_in_mig_mode_offers_its_instances_however_long_their_name() {
    let folder = tempfile::tempdir().expect("a folder");
    let mesh = peer(folder.path(), ".W..", "1", "");
    let state = mesh.state("alpha");
    assert_eq!(output(state, &start(state, "resources: {gpus: 2, gpu: 3g.40gb}")), "MIG-11,MIG-13");
}

#[test]
fn gpus_that_appear_late_are_offered_and_a_running_job_keeps_its_own() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut mesh = peer(folder.path(), "B.--", "0,1,2,3", "");
    let state = &mesh.state("alpha").to_owned();
    unavailable(state, &[("GPU 0", "another program")]);
    let held = submit(state, "resources: {gpus: 1, cpus: 10m}\nrun: exec sleep 600");
    in_state(state, &held, &["running"]);
    mesh.peer_mut("alpha").kill();
    set_gpus(folder.path(), "----");
    mesh.peer_mut("alpha").restart();
    for (letters, free, expected) in [("..--", 1, "0"), ("....", 3, "0,2,3")] {
        set_gpus(folder.path(), letters);
        until("they are offered", || {
            let cluster = get(state, "/v1/clusters/alpha")?;
            let is_there =
                cluster["gpus"]["A100-80G"]["free"] == free && cluster["drivers"]["A100-80G"].is_object();
            if is_there { Ok(()) } else { Err(cluster.to_string()) }
        });
        assert_eq!(
            output(state, &start(state, &format!("resources: {{gpus: {free}, gpu: NVIDIA}}"))),
            expected
        );
    }
    cli(state, &["cancel", &held]).ok();
}

#[test]
fn a_peer_starts_although_a_gpu_hangs_and_still_checks_the_others() {
    let folder = tempfile::tempdir().expect("a folder");
    let mesh = peer(folder.path(), "H.L.", "0,1,2,3", "");
    let state = mesh.state("alpha");
    unavailable(state, &[("GPU 0", "does not answer"), ("GPU 2", "fell off the bus")]);
    set_gpus(folder.path(), "....");
    unavailable(state, &[]);
}

#[test]
fn the_driver_decides_which_gpus_need_repair_and_a_cordon_lets_go_of_it() {
    let folder = tempfile::tempdir().expect("a folder");
    let mesh = peer(folder.path(), "PCFZ", "0,1,2,3", "");
    let state = mesh.state("alpha");
    unavailable(state, &[("GPU 2", "must be replaced"), ("GPU 3", "asks for a reset")]);
    let doctor = cli(state, &["doctor"]).out;
    assert!(doctor.contains("GPU 3 gets no new jobs") && doctor.contains("node uncordon"), "{doctor}");
    let closed = folder.path().join("state.closed");
    assert!(!closed.exists());
    cli(state, &["node", "cordon", "alpha", "--reason", "reset"]).ok();
    until("the library is closed", || fs::metadata(&closed).map_err(|e| e.to_string()));
    set_gpus(folder.path(), "PCF.");
    cli(state, &["node", "uncordon", "alpha"]).ok();
    unavailable(state, &[("GPU 2", "must be replaced")]);
}

#[test]
fn an_image_is_refused_where_the_cpus_cannot_run_it() {
    if let Err(why) = Registry::check() {
        return eprintln!("not tried: an image's architecture: {why}");
    }
    let (folder, registry) = (tempfile::tempdir().expect("a folder"), Registry::start("127.0.0.1", None));
    registry.push("train:1", "one");
    let label = "cpu-arch = 's390x'";
    let tables = format!("[registries]\nplain_http = ['{}']\n[labels]\n{label}\n", registry.address);
    let mut mesh = peer(folder.path(), "....", "0", &tables);
    let state = &mesh.state("alpha").to_owned();
    let spec = format!("image: {}/train:1\nrun: 'true'", registry.address);
    let file = folder.path().join("job.yaml");
    fs::write(&file, &spec).expect("written");
    for more in [&["--dry-run"][..], &[]] {
        let said = format!("{:?}", cli(state, &[&["submit", file.to_str().expect("text")], more].concat()));
        assert!(said.contains("has s390x CPUs for this job, but the image is built only for"), "{said}");
    }
    mesh.peer_mut("alpha").kill();
    mesh.peer_mut("alpha").replan(|plan| plan.tables = plan.tables.replace(label, ""));
    mesh.peer_mut("alpha").restart();
    succeeded(state, &submit(state, &spec));
    assert!(cli(state, &["clusters", "alpha"]).ok().out.contains("cpu-arch="));
}

struct Alertmanager {
    _process: Background,
    address: String,
}

impl Alertmanager {
    fn start(folder: &Path) -> std::io::Result<Self> {
        fs::write(folder.join("alertmanager.yml"), "route: {receiver: none}\nreceivers: [{name: none}]\n")?;
        let log = folder.join("alertmanager.log");
        let process = Command::new("prometheus-alertmanager")
            .args(["--config.file=alertmanager.yml", "--storage.path=data"])
            .args(["--web.listen-address=127.0.0.1:0", "--cluster.listen-address="])
            .current_dir(folder)
            .stderr(File::create(&log)?)
            .spawn()?;
        let mut this = Self { _process: Background(process), address: String::new() };
        this.address = until("Alertmanager listens", || {
            let text = fs::read_to_string(&log).map_err(|e| e.to_string())?;
            let line =
                text.split_inclusive('\n').find(|line| line.contains("Listening on") && line.ends_with('\n'));
            line.and_then(|line| Some(line.split_once("address=")?.1.trim().to_owned())).ok_or(text.clone())
        });
        Ok(this)
    }

    /// Waits until so many alerts are firing.
    fn firing(&self, count: usize) -> Vec<Value> {
        until(&format!("{count} alerts are firing"), || {
            let url = format!("http://{}/api/v2/alerts", self.address);
            let answer =
                Command::new("curl").args(["-s", "--noproxy", "*", &url]).output().expect("curl starts");
            let alerts: Vec<Value> = serde_json::from_slice(&answer.stdout).map_err(|e| e.to_string())?;
            if alerts.len() == count { Ok(alerts) } else { Err(format!("{alerts:?}")) }
        })
    }
}

#[test]
fn a_failed_gpu_fires_and_resolves_at_alertmanager_and_in_slack() {
    let folder = tempfile::tempdir().expect("a folder");
    let alertmanager = match Alertmanager::start(folder.path()) {
        Ok(alertmanager) => alertmanager,
        Err(why) => return println!("not tried: prometheus-alertmanager cannot be started: {why}"),
    };
    let (slack, messages) = receiver();
    let webhook = |format: &str, url: String| {
        format!(
            "[[alerts.webhooks]]\nname = \"{format}\"\nformat = \"{format}\"\nurl = \"{url}\"\nkinds = \"gpu-unavailable\"\n"
        )
    };
    let tables = format!(
        "[alerts]\nnotify_after = \"0s\"\nrecover_after = \"1s\"\nfor = {{gpu-unavailable = \"0s\"}}\n{}{}",
        webhook("alertmanager", format!("http://{}/api/v2/alerts", alertmanager.address)),
        webhook("slack", format!("http://{slack}/hook")),
    );
    let _mesh = peer(folder.path(), "..L.", "0,1,2,3", &tables);
    let message =
        || messages.recv_timeout(LONG).expect("a message")["text"].as_str().expect("a text").to_owned();

    let alert = alertmanager.firing(1).remove(0);
    let labels = ["kind", "subject", "severity"].map(|name| alert["labels"][name].clone());
    assert_eq!(labels, ["gpu-unavailable", "alpha", "warning"], "{alert:#}");
    assert!(alert["annotations"]["summary"].as_str().is_some_and(|text| text.contains("GPU 2")), "{alert:#}");
    assert!(message().starts_with("*WARNING* gpu-unavailable: 1 GPU at alpha"));

    set_gpus(folder.path(), "....");
    assert!(message().starts_with("*RECOVERED* gpu-unavailable"));
    alertmanager.firing(0);
}
