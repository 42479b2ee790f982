//! A rolling upgrade from the release in `deploy/baseline` to this build, with every kind of record in use,
//! followed by a rollback of one peer. The ignored tests do the same from the earlier releases, and check what they lack.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::harness::agents::{MACHINES, launch, node_is, token};
use super::harness::process::Process;
use super::harness::*;
use super::mesh::{Mesh, Plan};
use super::resuming::{durable, said};
use super::service_calls::{INGRESS, SERVE, address_and_key, apply, lives_at, serves, under_load};

const PEERS: [&str; 3] = ["alpha", "beta", "gamma"];

/// The binary of the release in `deploy/baseline`. Without it, the test says that it is skipped.
pub fn last_release() -> Option<PathBuf> {
    let binary = std::env::var_os("STARLING_PREVIOUS");
    if binary.is_none() {
        println!(
            "not tried: a rolling upgrade: set STARLING_PREVIOUS to the output of deploy/build-baseline"
        );
    }
    binary.map(PathBuf::from)
}

/// The binary of f094a87, which has no stored files, users or services.
pub fn first_release() -> PathBuf {
    std::env::var_os("STARLING_FIRST_RELEASE").expect("`deploy/test first-release` names the binary").into()
}

/// The binary of 56d6686f, which has none of the features that are announced by name.
pub fn second_release() -> PathBuf {
    std::env::var_os("STARLING_SECOND_RELEASE").expect("`deploy/test second-release` names the binary").into()
}

enum Stop {
    Clean,
    Kill,
}

/// Stops a peer and starts it again with another binary.
fn switch(mesh: &mut Mesh, name: &str, stop: Stop, binary: &Path) {
    let peer = mesh.peer_mut(name);
    match stop {
        Stop::Clean => assert!(peer.terminate().success(), "{}", peer.words()),
        Stop::Kill => peer.kill(),
    }
    peer.replan(|plan| plan.binary = binary.into());
    peer.restart();
    mesh.agree();
}

/// Runs `starling WORDS --json` against a peer.
fn run(state: &Path, words: &str) -> Value {
    cli(state, &words.split(' ').chain(["--json"]).collect::<Vec<_>>()).ok().json()
}

/// A submission with an idempotency key, and the job that it made.
struct Submitted {
    key: String,
    spec: String,
    id: String,
}

/// The work that goes on during the upgrade.
struct Work {
    folder: PathBuf,
    submitted: Vec<Submitted>,
    /// One line for each program that must have run, exactly once, by the end.
    runs: Vec<String>,
}

impl Work {
    /// Submits a job whose programs, one for each of `parts`, note that they ran and then run `script`.
    fn submit(&mut self, state: &Path, name: &str, fields: &str, parts: &[&str], script: &str) -> String {
        let spec = format!(
            "name: {name}\n{fields}\non_lost_contact: {{grace: 5m}}\nworkdir: {}\n\
             run: |\n  echo {name}/$STARLING_ARRAY_INDEX$STARLING_GROUP >>runs\n  {script}\n",
            self.folder.display()
        );
        let id = submit_once(state, &spec, name);
        self.runs.extend(parts.iter().map(|part| format!("{name}/{part}")));
        self.submitted.push(Submitted { key: name.into(), spec, id: id.clone() });
        id
    }

    /// Submits a limited tenant's job, an array and a job with groups, each through another peer.
    fn submit_each_kind(&mut self, mesh: &Mesh, turn: usize, name: &str, script: &str) -> [String; 3] {
        let state = |n: usize| mesh.state(PEERS[(turn + n) % PEERS.len()]);
        let groups = "communication: async\ngroups:\n- {name: left, resources: {gpus: 1}}\n\
                      - {name: right, resources: {gpus: 1}}";
        [
            self.submit(
                state(0),
                &format!("{name}-job"),
                "tenant: vision\nresources: {gpus: 1}",
                &[""],
                script,
            ),
            self.submit(state(1), &format!("{name}-array"), "array: 0-2%2", &["0", "1", "2"], script),
            self.submit(state(2), &format!("{name}-groups"), groups, &["left", "right"], script),
        ]
    }

    /// Every peer, whatever its version, knows what was stored so far, and new work of each kind runs.
    fn goes_on(&mut self, mesh: &Mesh, turn: usize, reservation: &str) {
        for state in PEERS.map(|name| mesh.state(name)) {
            for Submitted { key, spec, id } in &self.submitted {
                assert_eq!(&submit_once(state, spec, key), id, "{key} at {}", state.display());
            }
            until("the tenant's limit is known", || {
                let tenant = get(state, "/v1/tenants/vision")?;
                if tenant["limits"]["gpus"] == 2 + turn { Ok(()) } else { Err(tenant.to_string()) }
            });
            until("every cluster keeps its reserved GPU", || {
                let kept = get(state, &format!("/v1/reservations/{reservation}"))?;
                let parts = kept["clusters"].as_array().into_iter().flatten();
                let confirmed = parts.filter(|part| part["says"]["confirmed"] == true).count();
                if confirmed == PEERS.len() { Ok(()) } else { Err(kept.to_string()) }
            });
        }
        let state = mesh.state(PEERS[turn % PEERS.len()]);
        run(state, &format!("tenant set vision --gpus {}", 3 + turn));
        for id in self.submit_each_kind(mesh, turn, &format!("turn{turn}"), "true") {
            succeeded(state, &id);
        }
        let brief = run(state, "reserve --tenant speech --gpus 1 --clusters 1 --for 1h");
        assert_eq!(brief["state"], "running", "{brief:#}");
        run(state, &format!("unreserve {}", brief["id"].as_str().expect("an id")));
    }

    fn ran(&self) -> Vec<String> {
        let text = fs::read_to_string(self.folder.join("runs")).unwrap_or_default();
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    }
}

/// Submits with a key. Just after a restart a peer may answer "ask again", which the key makes safe.
fn submit_once(state: &Path, spec: &str, key: &str) -> String {
    until(&format!("{key} is accepted"), || match try_submit(state, spec, Some(key)) {
        Err((503 | 504, error)) => Err(error.message),
        answer => Ok(answer.unwrap_or_else(|error| panic!("{key} was refused: {error:?}"))),
    })
}

#[test]
fn a_running_mesh_is_upgraded_peer_by_peer() {
    let Some(release) = last_release() else { return };
    upgrade_from(release);
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn a_running_mesh_is_upgraded_from_the_first_release() {
    upgrade_from(first_release());
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn a_running_mesh_is_upgraded_from_the_second_release() {
    upgrade_from(second_release());
}

fn upgrade_from(release: PathBuf) {
    let today = Path::new(starling_exe());
    let mut mesh =
        Mesh::start(PEERS.map(|name| Plan { binary: release.clone(), gpus: 8, ..Plan::new(name) }));
    let mut work = Work { folder: mesh.folder.path().into(), submitted: Vec::new(), runs: Vec::new() };
    let [alpha, beta, _] = PEERS.map(|name| mesh.state(name).to_owned());

    // The release starts work of every kind, which runs or waits until the file `finish` appears.
    run(&alpha, "tenant set vision --gpus 2");
    let reservation = run(&beta, "reserve --tenant speech --gpus 1 --clusters 3 --for 1h");
    let reservation = reservation["id"].as_str().expect("an id");
    let wait = "until [ -e finish ]; do sleep 0.5; done";
    let mut lasting = work.submit_each_kind(&mesh, 0, "lasting", wait).to_vec();
    for name in PEERS {
        let place = format!("placement: {{clusters: [{name}]}}");
        lasting.push(work.submit(mesh.state(name), &format!("at-{name}"), &place, &[""], wait));
    }
    let held = work.submit(&alpha, "held", "hold: true", &[""], "true");
    let dependent = work.submit(&beta, "dependent", &format!("after: {}", lasting[0]), &[""], "true");
    // One job, two of the array's three, two groups, and one job at each cluster.
    until("the lasting work runs", || match work.ran() {
        ran if ran.len() == 8 => Ok(()),
        ran => Err(format!("{ran:?}")),
    });

    let steps = [
        ("alpha", Stop::Clean, today),
        ("beta", Stop::Kill, today),
        ("gamma", Stop::Clean, today),
        // A rollback: the release reads what this build wrote.
        ("beta", Stop::Clean, &release),
    ];
    for (turn, (name, stop, binary)) in steps.into_iter().enumerate() {
        switch(&mut mesh, name, stop, binary);
        work.goes_on(&mesh, turn, reservation);
    }

    fs::write(work.folder.join("finish"), "").expect("a file");
    run(&beta, &format!("job {held} release"));
    for id in lasting.iter().chain([&held, &dependent]) {
        for name in PEERS {
            let job = succeeded(mesh.state(name), id);
            assert_eq!((&job["failures"], &job["losses"]), (&json!(0), &json!(0)), "{job:#}");
        }
    }
    work.runs.sort();
    assert_eq!(work.ran(), work.runs, "every program runs exactly once");
}

/// Downloads a job's outputs, or what `flags` name, and reads one of the files.
fn downloaded(state: &Path, id: &str, flags: &[&str], file: &str) -> String {
    let folder = tempfile::tempdir().expect("a folder");
    let to = folder.path().join("files");
    cli(state, &[&["get", id, to.to_str().expect("UTF-8")], flags].concat()).ok();
    fs::read_to_string(to.join(file)).expect("a downloaded file")
}

#[test]
fn jobs_keep_their_checkpoints_and_outputs_through_an_upgrade() {
    let Some(release) = last_release() else { return };
    keep_files_from(release, None);
}

#[test]
fn jobs_keep_their_folders_through_an_upgrade() {
    let Some(release) = last_release() else { return };
    keep_files_from(release, Some("./results"));
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn jobs_keep_the_checkpoints_and_outputs_of_the_second_release() {
    keep_files_from(second_release(), None);
}

/// One job stays at its cluster, and one moves. They save in `kept_folder`, or else have `checkpoint: auto`.
fn keep_files_from(release: PathBuf, kept_folder: Option<&str>) {
    let today = Path::new(starling_exe());
    let mut mesh = Mesh::start(PEERS.map(|name| Plan { binary: release.clone(), ..Plan::new(name) }));
    let [alpha, beta, gamma] = PEERS.map(|name| mesh.state(name).to_owned());
    let finish = mesh.folder.path().join("finish");
    let (folder, checkpoint) = (kept_folder.unwrap_or("$CHECKPOINT_PATH"), kept_folder.unwrap_or("auto"));
    let saved = format!("{}/path", kept_folder.unwrap_or("."));
    let script = format!(
        r#"save() {{ printf '%s ' $1 >>"{folder}/path"; "$STARLING_BIN" checkpoint commit --wait; }}
        save $STARLING_CLUSTER; touch early; echo "attempt $STARLING_EPOCH saved"
        until [ -e {} ]; do sleep 0.2; done
        save end; cp "{folder}/path" model"#,
        finish.display()
    );
    let spec = json!({ "run": script, "checkpoint": checkpoint, "outputs": ["early", "model"], "on_lost_contact": { "grace": "5m" } });
    let [adopted, moved] = ["adopted", "moved"].map(|key| submit_once(&alpha, &spec.to_string(), key));
    let [adopted_at, first] = [&adopted, &moved].map(|id| {
        durable(&alpha, id, "1.1");
        let job = in_state(&alpha, id, &["running"]);
        PEERS.into_iter().position(|name| job["cluster"] == name).expect("a cluster")
    });
    let [first, second, third] = [0, 1, 2].map(|n| PEERS[(first + n) % PEERS.len()]);
    let move_to = |cluster: &str, attempt: u32| {
        run(&alpha, &format!("move {moved} {cluster}"));
        said(&alpha, &moved, &format!("attempt {attempt} saved"));
    };

    // Each version restores what the other one saved.
    switch(&mut mesh, second, Stop::Kill, today);
    move_to(second, 2);
    move_to(third, 3);
    // This build stops an attempt whose guard is of the release.
    switch(&mut mesh, third, Stop::Clean, today);
    switch(&mut mesh, first, Stop::Clean, today);
    move_to(first, 4);

    fs::write(finish, "").expect("a file");
    let paths = [
        (adopted, format!("{} end ", PEERS[adopted_at])),
        (moved, format!("{first} {second} {third} {first} end ")),
    ];
    for (id, path) in paths {
        let job = succeeded(&alpha, &id);
        assert_eq!((&job["failures"], &job["losses"]), (&json!(0), &json!(0)), "{job:#}");
        run(&alpha, &format!("wait {id}"));
        assert_eq!(downloaded(&beta, &id, &[], "model"), path);
        assert_eq!(downloaded(&gamma, &id, &["--checkpoint"], &saved), path);
    }
}

/// That release would run such a job without keeping its folder.
#[test]
#[ignore = "it runs in deploy/test long"]
fn a_job_with_a_relative_checkpoint_never_runs_at_a_peer_of_the_second_release() {
    let release = second_release();
    let mut mesh =
        Mesh::start([Plan::new("alpha"), Plan::new("beta"), Plan { binary: release, ..Plan::new("gamma") }]);
    let [alpha, _, gamma] = PEERS.map(|name| mesh.state(name).to_owned());
    let spec = "checkpoint: ./results\nresources: {gpus: 4}\nplacement: {clusters: [alpha, gamma]}\n\
                run: mkdir -p results; echo kept >results/step\n";
    let refused = cli(&gamma, &["run", "--no-upload", "--checkpoint", "./results", "--", "true"]);
    assert_ne!(refused.code, 0, "{refused:?}");

    // Only gamma has room, and a later job overtakes this one there.
    let filler =
        submit(&alpha, "{run: exec sleep 600, resources: {gpus: 4}, placement: {clusters: [alpha]}}");
    in_state(&alpha, &filler, &["running"]);
    let id = submit_once(&alpha, spec, "kept");
    until("the job says why gamma does not run it", || {
        let why = get(&alpha, &format!("/v1/jobs/{id}/why"))?.to_string();
        if why.contains("needs-upgrade") { Ok(()) } else { Err(why) }
    });
    succeeded(&alpha, &submit(&alpha, "{run: 'true', resources: {gpus: 4}, placement: {clusters: [gamma]}}"));
    assert_eq!(job(&alpha, &id).expect("the job")["attempts"], json!([]));

    switch(&mut mesh, "gamma", Stop::Clean, Path::new(starling_exe()));
    assert_eq!(of_attempts(&succeeded(&gamma, &id), "cluster"), ["gamma"]);
    run(&alpha, &format!("wait {id}"));
    assert_eq!(downloaded(&alpha, &id, &["--checkpoint"], "results/step"), "kept\n");
}

#[test]
fn a_replica_that_the_release_started_serves_on_after_the_upgrade() {
    let Some(release) = last_release() else { return };
    upgrade_under_a_replica(release);
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn a_replica_that_the_second_release_started_serves_on_after_the_upgrade() {
    upgrade_under_a_replica(second_release());
}

fn upgrade_under_a_replica(release: PathBuf) {
    let entry = Plan { tables: INGRESS.into(), ..Plan::new("alpha") };
    let mut mesh = Mesh::start([entry, Plan { binary: release, ..Plan::new("beta") }]);
    let (alpha, folder) = (mesh.state("alpha").to_owned(), tempfile::tempdir().expect("a folder"));
    lives_at("beta", &alpha, folder.path(), || {
        switch(&mut mesh, "beta", Stop::Clean, Path::new(starling_exe()))
    });
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn a_service_avoids_peers_of_the_first_release() {
    let release = first_release();
    let upgraded = |name| Plan { tables: INGRESS.into(), ..Plan::new(name) };
    let mut mesh =
        Mesh::start([upgraded("alpha"), upgraded("beta"), Plan { binary: release, ..Plan::new("gamma") }]);
    let (alpha, folder) = (mesh.state("alpha").to_owned(), tempfile::tempdir().expect("a folder"));
    let refused =
        apply(&alpha, folder.path(), SERVE, "placement: {clusters: [gamma]}\nservice: {ready: /health}");
    assert!(refused.code != 0 && format!("{refused:?}").contains("version"), "{refused:?}");

    apply(&alpha, folder.path(), SERVE, "service: {ready: /health, replicas: 3}").ok();
    serves(&alpha, 1, 3);
    let (url, key) = address_and_key(&alpha);
    succeeded(&alpha, &submit(mesh.state("gamma"), "{run: 'true', placement: {clusters: [gamma]}}"));
    // The release records no usage, but still answers for its events.
    let usage = cli(&alpha, &["--json", "usage", "--by", "kind"]).json();
    assert!(
        usage["unanswered"] == json!(["gamma"]) && usage["gaps"].to_string().contains("older"),
        "{usage:#}"
    );
    let kinds = usage["rows"].as_array().expect("rows");
    assert!(kinds.iter().any(|row| row["group"]["kind"] == "inference"), "{usage:#}");
    assert_eq!(run(&alpha, "events --since 1h")["unanswered"], json!([]));
    let results =
        under_load(&url, &key, 2, || switch(&mut mesh, "gamma", Stop::Clean, Path::new(starling_exe())));
    assert!(results.iter().all(|by| by.as_ref().is_ok_and(|by| by.cluster != "gamma")), "{results:?}");
    serves(mesh.state("gamma"), 1, 3);
}

#[test]
fn a_job_runs_on_while_a_peer_and_then_its_agent_are_upgraded() {
    let Some(release) = last_release() else { return };
    let folder = tempfile::tempdir().expect("a folder");
    let [config, state, machine] = ["lab.toml", "lab", "machine"].map(|name| folder.path().join(name));
    let settings = format!("name = \"lab\"\nlisten = \"127.0.0.1:0\"\n{MACHINES}[api]\nlisten = \"off\"\n");
    fs::write(&config, settings).expect("a configuration");
    let mut peer = Process::start(command_of(&release).args(["up", "--config"]).arg(&config), state.clone());
    let mut agent = Process::at(machine.clone());
    // The peer may take another port at each start, and a new token tells the agent of it.
    let launch_released = |agent: &mut Process| {
        let words = ["agent", "--virtual-gpus", "H100:4", "--name", "m0", "--join", &token(&state, &[])];
        agent.launch(command_of(&release).arg("--state").arg(&machine).args(words));
    };
    launch_released(&mut agent);
    node_is(&state, "m0", "ready");
    let script = "echo began | tee model; until [ -e finish ]; do sleep 0.2; done; cat finish >>model";
    let spec = json!({ "run": script, "outputs": "model", "on_lost_contact": { "grace": "5m" } });
    let id = until("the cluster takes the job", || {
        try_submit(&state, &spec.to_string(), Some("lasting")).map_err(|(_, error)| error.message)
    });
    said(&state, &id, "began");
    let inside = |script: &str| {
        until("the job is entered", || match cli(&state, &["exec", &id, "--", "sh", "-c", script]) {
            out if out.code == 0 => Ok(()),
            out => Err(format!("{out:?}")),
        })
    };

    agent.kill();
    peer.kill();
    peer.launch(command().args(["up", "--config"]).arg(&config).arg("--state").arg(&state));
    peer.wait_up();
    launch_released(&mut agent);
    inside("echo entered >next");
    agent.kill();
    launch(&mut agent, &[]);
    inside("test -e next");
    // The job's end may close this connection before it has answered.
    cli(&state, &["exec", &id, "--", "mv", "next", "finish"]);

    assert_eq!(of_attempts(&succeeded(&state, &id), "epoch"), [1]);
    run(&state, &format!("wait {id}"));
    assert_eq!(downloaded(&state, &id, &[], "model"), "began\nentered\n");
}

/// Runs a job at `to` for `from`, and reads its live log there. That takes frames and a request between the two.
fn reaches(mesh: &Mesh, from: &str, to: &str) {
    let state = mesh.state(from);
    let spec = format!("{{run: 'echo arrived; exec sleep 600', placement: {{clusters: [{to}]}}}}");
    // If alpha stored the record, it would do all the talking.
    let id = until("one of the two stores the record", || {
        let id = try_submit(state, &spec, None).map_err(|(_, error)| error.message)?;
        if job(state, &id)?["homes"] != json!(["alpha"]) {
            return Ok(id);
        }
        cli(state, &["cancel", &id]).ok();
        Err("alpha stores it".into())
    });
    until(&format!("{from} reads a log at {to}"), || match cli(state, &["logs", &id]) {
        out if out.out.contains("arrived") => Ok(()),
        out => Err(format!("{out:?}")),
    });
    cli(state, &["cancel", &id]).ok();
    ended(state, &id);
}

#[test]
fn peers_that_talk_through_a_relay_are_upgraded_and_follow_a_rotation() {
    let Some(release) = last_release() else { return };
    upgrade_behind_a_relay(release, true);
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn peers_that_talk_through_a_relay_are_upgraded_from_the_first_release() {
    upgrade_behind_a_relay(first_release(), false);
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn peers_that_talk_through_a_relay_are_upgraded_from_the_second_release() {
    upgrade_behind_a_relay(second_release(), true);
}

fn upgrade_behind_a_relay(release: PathBuf, release_rotates: bool) {
    let today = Path::new(starling_exe());
    // beta and gamma advertise a port that never answers, so they reach each other only through alpha.
    let (silent, _tcp) = until("a port is free for UDP and TCP", || {
        let tcp = TcpListener::bind("127.0.0.1:0").expect("a port");
        let udp = UdpSocket::bind(tcp.local_addr().expect("an address"));
        udp.map(|udp| (udp, tcp)).map_err(|error| error.to_string())
    });
    let hidden = format!("advertise = \"{}\"\n", silent.local_addr().expect("an address"));
    let mut mesh = Mesh::start(PEERS.map(|name| {
        let keys = if name == "alpha" { String::new() } else { hidden.clone() };
        Plan { binary: release.clone(), replicas: 1, keys, ..Plan::new(name) }
    }));
    let [alpha, beta, gamma] = PEERS.map(|name| mesh.state(name).to_owned());
    let refuses = |args: &[&str], words: &str| {
        let out = cli(&alpha, args);
        assert!(out.code != 0 && out.err.contains(words), "{out:?}");
    };
    let both_ways = |mesh: &Mesh| {
        reaches(mesh, "beta", "gamma");
        reaches(mesh, "gamma", "beta");
    };

    switch(&mut mesh, "beta", Stop::Clean, today);
    both_ways(&mesh);
    switch(&mut mesh, "alpha", Stop::Clean, today);
    both_ways(&mesh);
    if !release_rotates {
        refuses(&["token", "create", "--no-admit"], "older version");
        refuses(&["trust", "rotate", "--confirm", "0"], "older version");
    }

    // A member whose version nobody remembers may be an older one.
    mesh.peers.iter_mut().for_each(|peer| peer.kill());
    mesh.peer_mut("alpha").restart();
    refuses(&["token", "create", "--no-admit"], "not known: beta, gamma");

    // The release relays what two upgraded peers sign and encrypt.
    mesh.peer_mut("gamma").replan(|plan| plan.binary = today.into());
    mesh.peer_mut("gamma").restart();
    mesh.peer_mut("beta").restart();
    switch(&mut mesh, "alpha", Stop::Clean, &release);
    both_ways(&mesh);

    // gamma gets its new certificate from beta, although the relay has lost the CA key.
    switch(&mut mesh, "alpha", Stop::Clean, today);
    let digest = run(&beta, "trust rotate")["members_digest"].as_str().expect("a digest").to_owned();
    let rotated = until("beta knows that all are upgraded", || {
        match cli(&beta, &["--json", "trust", "rotate", "--holders", "beta", "--confirm", &digest]) {
            out if out.err.contains("older version") || out.out.contains("older version") => Err(out.err),
            out => Ok(out.ok().json()),
        }
    });
    for state in [&alpha, &gamma] {
        until("the peer has the new root", || match get(state, "/v1/trust")? {
            now if now["fingerprint"] == rotated["fingerprint"] => Ok(()),
            now => Err(now.to_string()),
        });
    }
    // Without the key, gamma's administrator may no longer use beta.
    reaches(&mesh, "beta", "gamma");
    let links = get(&beta, "/v1/links").expect("the links");
    let is_direct = |link: &Value| link["from"] == "beta" && link["to"] == "gamma" && link["direct"] == true;
    assert!(!links["links"].as_array().expect("a list").iter().any(is_direct), "{links:#}");
}

/// The third release cannot pause a job, so its stage leaves this module out.
mod paused {
    use std::time::Duration;

    use super::*;
    use crate::harness::absence::{beating, goes_on, stands_still};

    #[test]
    fn a_job_that_the_release_has_paused_goes_on_under_this_build() {
        let Some(binary) = last_release() else { return };
        let mut mesh =
            Mesh::start([Plan { binary, tables: "grace = \"6s\"\n".into(), ..Plan::new("alpha") }]);
        let state = mesh.state("alpha").to_owned();
        let file = mesh.folder.path().join("beats");
        let id = submit(&state, &beating(&file, ""));
        goes_on(&file, 1);

        let peer = mesh.peer_mut("alpha");
        peer.kill();
        stands_still(&file, Duration::from_secs(3));
        peer.replan(|plan| plan.binary = starling_exe().into());
        peer.restart();
        goes_on(&file, 2);
        cli(&state, &["cancel", &id]).ok();
        assert_eq!(of_attempts(&ended(&state, &id), "epoch"), [1]);
    }
}
