//! In each bad situation, `doctor`, `incidents`, `job` and `why` name the real cause, and the remedy works.
//!
//! Every row has a mesh of its own, so that whatever else a command complains of is false. Several rows run at once.
// tidy: long because it is one table

mod capacity;
mod disks;
mod gangs;
mod gpus;

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::Value;

use super::harness::*;
use super::mesh::{Mesh, Plan, SmallDisk};
use super::resuming::{durable, said};
use super::round_trip::{cli_at, text};
use super::secret_jobs::cli_with_input;
use super::stored_copies::flip_a_bit;

/// In commands and expected words, `$JOB` is the job that is asked about, and `$OTHER` the one that is in its way.
struct Row {
    name: &'static str,
    /// It gives nothing if it needs a small disk, which only root may mount.
    set_up: fn() -> Option<Scene>,
    /// What `doctor` and any incidents say, with the cause first. If it is empty, the doctor warns of nothing.
    operator: &'static [&'static str],
    /// The kinds of incidents that are open.
    incidents: &'static [&'static str],
    /// What both `job` and `why` say, with the cause first. If it is empty, they only say that the job succeeded.
    user: &'static [&'static str],
    /// Carries out the advice, and checks that the user gets on. After that, no command names the cause.
    remedy: fn(&mut Scene),
}

/// The slowest come first.
const ROWS: &[Row] = &[
    Row {
        name: "the holder of a result was removed",
        set_up: || {
            Some(
                Scene::three("").writing("64K", "placement: {regions: [ap-south]}").then(WAIT).remove_gamma(),
            )
        },
        operator: &["lost: outputs of job $JOB", "gamma, which left the mesh", "remove the dataset or job"],
        incidents: &["files-lost"],
        user: &["gamma, which left the mesh", "starling job rm $JOB"],
        remedy: |scene| scene.all(&["job rm $JOB"]),
    },
    Row {
        name: "a cluster loses power",
        set_up: || {
            let mut scene = Scene::three("").running("retries: 1, placement: {clusters: [gamma]}");
            scene.mesh.peer_mut("gamma").kill();
            kill_attempts(scene.mesh.state("gamma"));
            Some(scene)
        },
        operator: &["gamma is lost", "Check"],
        incidents: &["cluster"],
        user: &["gamma is not responding", "start that peer"],
        remedy: |scene| {
            scene.mesh.peer_mut("gamma").restart();
            scene.all(&[WAIT]);
        },
    },
    Row {
        name: "most disks of a record have left the mesh",
        set_up: || {
            let mut scene = Scene::three("").job("hold: true");
            scene.mesh.peer_mut("beta").kill();
            let scene = scene.remove_gamma();
            scene.says("peer rm --force beta", &["no longer in the mesh"]);
            Some(scene)
        },
        operator: &["no majority", "disks", "starling mesh recover"],
        incidents: &["records-stranded"],
        user: &["no majority", "disks that have left the mesh", "starling mesh recover"],
        remedy: |scene| scene.all(&["recover --yes", RELEASE, WAIT]),
    },
    Row {
        name: "a cordon stops a job that has written outputs",
        set_up: || {
            let scene = Scene::one("").saving().then("node cordon pool");
            scene.awaits("pending");
            assert_eq!(scene.run("reserve --gpus 4 --for 10m").code, 5);
            scene.says("cluster list", &["0/4", "(4 unavailable)"]);
            Some(scene)
        },
        operator: &[],
        incidents: &[],
        user: &["cordoned", "starling node uncordon alpha/pool"],
        remedy: |scene| {
            scene.all(&["node uncordon alpha/pool", WAIT, "get $JOB got"]);
            assert!(["got/out/1", "got/out/2"].iter().all(|part| scene.path(part).exists()));
        },
    },
    Row {
        name: "the only node is bad",
        set_up: || {
            let mut scene = Scene::one("").job("resources: {gpus: 1}, hold: true");
            let check = format!("echo the fan has stopped; test -e {}", scene.path("fan").display());
            scene.replan(|plan| plan.tables += &format!("[health]\ncommand = '{check}'\nevery = '500ms'\n"));
            scene.says("node list", &["cordoned"]);
            Some(scene.then(RELEASE))
        },
        operator: &["the fan has stopped", "Repair the node"],
        incidents: &["node-failed"],
        user: &["the fan has stopped"],
        remedy: |scene| {
            fs::write(scene.path("fan"), "").expect("written");
            scene.all(&[WAIT]);
        },
    },
    Row {
        name: "a dataset's only copy is corrupt",
        set_up: || {
            let scene = Scene::one("").then(PUT).job("data: [corpus], hold: true").corrupt();
            scene.says("data show corpus", &[" corrupt "]);
            Some(scene.then(RELEASE))
        },
        operator: &["lost: dataset corpus@1", "corrupt", "Put a dataset again"],
        incidents: &["files-lost"],
        user: &["its dataset corpus@1 is lost", "corrupt", "starling data put corpus"],
        remedy: put_and_submit_again,
    },
    Row {
        name: "a dataset's holder was removed",
        set_up: || {
            let scene = Scene::three("");
            cli_at(&scene.path(""), scene.mesh.state("gamma"), &PUT.split(' ').collect::<Vec<_>>()).ok();
            Some(scene.job("data: [corpus], hold: true").remove_gamma().then(RELEASE))
        },
        operator: &["lost: dataset corpus@1", "gamma, which left the mesh", "Put a dataset again"],
        incidents: &["files-lost"],
        user: &["its dataset corpus@1 is lost", "gamma, which left the mesh", "starling data put corpus"],
        remedy: put_and_submit_again,
    },
    Row {
        name: "a dataset's region was renamed",
        set_up: || {
            let mut scene = Scene::one("")
                .then("data put corpus corpus --region eu-central")
                .job("data: [corpus], hold: true");
            scene.replan(|plan| plan.region = "europe");
            Some(scene.then(RELEASE))
        },
        operator: &["unreadable: dataset corpus@1", "its earlier `region`"],
        incidents: &["files-outside"],
        user: &["is in region \"europe\"", "eu-central"],
        remedy: |scene| {
            scene.replan(|plan| plan.region = "eu-central");
            scene.all(&[WAIT]);
        },
    },
    Row {
        name: "a waiting job's checkpoint is corrupt",
        set_up: || {
            let scene = Scene::one("").saving().then("drain alpha");
            scene.awaits("pending");
            scene.says("why $JOB", &["but not now: is draining"]);
            Some(scene.corrupt().then("undrain alpha"))
        },
        operator: &["all of its checkpoints are lost", "starling checkpoint rm $JOB"],
        incidents: &["start-failing"],
        user: &["all of its checkpoints are lost", "starling checkpoint rm $JOB"],
        remedy: |scene| scene.all(&["checkpoint reject $JOB", WAIT]),
    },
    Row {
        name: "the only copy of a result is corrupt",
        set_up: || Some(Scene::one("").writing("64K", "").then(WAIT).corrupt()),
        operator: &["lost: outputs of job $JOB", "corrupt", "remove the dataset or job"],
        incidents: &["files-lost"],
        user: &["every copy is corrupt", "starling job rm $JOB"],
        remedy: |scene| scene.all(&["job rm $JOB"]),
    },
    Row {
        name: "outputs do not fit on the disk",
        set_up: || {
            let scene = Scene::one(SMALL_RESERVE).small_disk("trees", 8)?.fill(5).writing("4M", "");
            assert_eq!(scene.run(WAIT).code, 7);
            Some(scene)
        },
        operator: &["alpha could not store the outputs of job $JOB", "Free space"],
        incidents: &["outputs-unstored"],
        user: &["the peer's disk is full", "make room for them there"],
        remedy: |scene| {
            scene.free_space();
            poll("the outputs are stored", || expect(scene.run(WAIT).code == 0, "they are not"));
        },
    },
    Row {
        name: "the last checkpoint went with its cluster",
        set_up: || {
            let script = format!(
                "cd $CHECKPOINT_PATH; echo 1 >step; {COMMIT} --wait; echo 2 >step; head -c 4M /dev/urandom >data; {COMMIT}"
            );
            // The second checkpoint does not fit on the only other disk.
            let scene = Scene::three(SMALL_RESERVE)
                .small_disk("trees", 4)?
                .script(&script, "checkpoint: auto, placement: {clusters: [gamma]}");
            scene.awaits("succeeded");
            scene.says("get $JOB last --checkpoint", &["checkpoint 1.2 in"]);
            let scene = scene.remove_gamma();
            let got = scene.run("get $JOB got --checkpoint");
            assert!(got.code == 7 && got.out.contains("the newer checkpoint 1.2 cannot be read"), "{got:?}");
            assert!(text(&scene.path("got/step")) == "1" && !scene.path("got/data").exists());
            assert_eq!(
                scene.run("get $JOB named --from-checkpoint 1.2").code,
                3,
                "a named one has no substitute"
            );
            Some(scene)
        },
        operator: &[],
        incidents: &[],
        user: &["its last checkpoint cannot be reached", "starling checkpoint rm $JOB 1.2"],
        remedy: |scene| scene.all(&["checkpoint reject $JOB 1.2", "get $JOB again --checkpoint"]),
    },
    Row {
        name: "results fill the disk",
        set_up: || {
            let scene = Scene::one("[limits]\ndisk_reserve = '16MiB'\n").small_disk("", 64)?;
            let scene = scene.writing("8M", "").then(WAIT).job("hold: true");
            let free = rustix::fs::statvfs(scene.path("alpha"))
                .map(|disk| disk.f_bavail * disk.f_frsize)
                .expect("a disk");
            let scene = scene.fill((free >> 20) as usize - 14);
            scene.says("peer", &["disk full"]);
            Some(scene.then(RELEASE))
        },
        operator: &["its disk is nearly full", "starling storage", "starling job rm ID"],
        incidents: &["disk"],
        user: &["disk nearly full", "starling job rm ID"],
        remedy: |scene| {
            scene.says("storage", &["outputs"]);
            scene.all(&["job rm $OTHER", WAIT]);
        },
    },
    Row {
        name: "the disk is low on space",
        set_up: || Some(Scene::one(SMALL_RESERVE).small_disk("", 64)?.fill(52).job("").then(WAIT)),
        operator: &["the disk of alpha has only", " MiB free", "Free space"],
        incidents: &["disk"],
        user: &[],
        remedy: |scene| scene.free_space(),
    },
    Row {
        name: "a tenant has its share of the disk",
        set_up: || {
            let scene = Scene::one(SMALL_RESERVE).small_disk("trees", 13)?;
            let scene = scene.writing("10M", "tenant: greedy, hold: true").job("tenant: greedy, hold: true");
            scene.all(&["job $OTHER release", "wait $OTHER --timeout 90s"]);
            scene.says("tenant list", &["its whole share at alpha"]);
            Some(scene.then(RELEASE))
        },
        operator: &["whole share of the disk space: greedy", "starling job rm ID"],
        incidents: &["disk-share"],
        user: &["tenant greedy has its whole share of the disk space", "delete ended jobs"],
        remedy: |scene| scene.all(&["job rm $OTHER", WAIT]),
    },
    Row {
        name: "a tenant has its share of the job records",
        set_up: || {
            let scene = (0..14).fold(Scene::one("[limits]\njobs = 16\n"), |scene, _| {
                scene.job("tenant: greedy, hold: true")
            });
            scene.says(GREEDY, &["its share of limits.jobs"]);
            Some(scene.then("cancel $OTHER").then(RELEASE).then(WAIT))
        },
        operator: &["whole share of limits.jobs (16): greedy", "starling job rm ID"],
        incidents: &["job-share"],
        user: &[],
        remedy: |scene| {
            scene.all(&["job rm $JOB $OTHER"]);
            poll("it may submit again", || expect(scene.run(GREEDY).code == 0, "it may not"));
        },
    },
    Row {
        name: "another tenant's sweep exceeds the retention",
        set_up: || {
            let scene = Scene::one("[limits]\nretain_jobs = 2\n").writing("1K", "").then(WAIT);
            (0..4).for_each(|_| scene.all(&[GREEDY]));
            poll("the sweep is thinned out", || {
                let jobs = scene.run("--json jobs").json();
                expect(jobs["jobs"][2].is_null(), jobs)
            });
            Some(scene)
        },
        operator: &[],
        incidents: &[],
        user: &[],
        remedy: |scene| scene.all(&["get $JOB got"]),
    },
    Row {
        name: "nodes were inserted before a busy one",
        set_up: || {
            let wants = "resources: {gpus: 4, gpu: A100-80G}";
            let mut scene = Scene::one("").running(wants);
            scene.replan(|plan| {
                for (name, gpu) in [("added", "H100"), ("pool", std::mem::take(&mut plan.gpu))] {
                    plan.tables += &format!(
                        "[[nodes]]\nname = '{name}'\ngpu = '{gpu}'\ngpus = 4\ncpus = 16\nmemory = '64G'\n"
                    );
                }
            });
            Some(scene.job(wants))
        },
        operator: &[],
        incidents: &[],
        user: &[BUSY],
        remedy: |scene| scene.all(&["cancel $OTHER", WAIT]),
    },
    Row {
        name: "a job that reads another's outputs waits for GPUs",
        set_up: || {
            let scene = Scene::one("").writing("1K", "").then(WAIT).running("resources: {gpus: 4}");
            let keys = scene.fill_in("data: ['job:$OTHER'], resources: {gpus: 4}");
            Some(scene.job(&keys))
        },
        operator: &[],
        incidents: &[],
        user: &[BUSY],
        remedy: |scene| scene.all(&["cancel $OTHER", WAIT]),
    },
    Row {
        name: "a reservation has the GPUs",
        set_up: || Some(Scene::one("").reserve("alpha").job("resources: {gpus: 4}, preemptible: false")),
        operator: &[],
        incidents: &[],
        user: &[RESERVED],
        remedy: |scene| scene.all(&["unreserve $OTHER", WAIT]),
    },
    Row {
        name: "a reservation's cluster was removed",
        set_up: || Some(Scene::three("").reserve("gamma").remove_gamma().job("").then(WAIT)),
        operator: &["reservation $OTHER is broken at gamma", "reserve the GPUs again"],
        incidents: &[],
        user: &[],
        remedy: |scene| scene.all(&["unreserve $OTHER", "reserve --gpus 4 --for 10m"]),
    },
    Row {
        name: "the buffer leaves too few GPUs",
        set_up: || Some(Scene::one("[schedule]\nbuffer_ratio = 0.5\n").job("resources: {gpus: 3}")),
        operator: &[],
        incidents: &[],
        user: &["its buffer keeps 2 of its 4 GPUs free", "lower its schedule.buffer_ratio"],
        remedy: |scene| {
            scene.replan(|plan| plan.tables = SETTINGS.into());
            scene.all(&[WAIT]);
        },
    },
    Row {
        name: "a job exceeds what is left of its quota",
        set_up: || {
            let scene = Scene::three("").then("tenant set vision --gpus 4");
            Some(
                scene
                    .running("tenant: vision, resources: {gpus: 2}")
                    .job("tenant: vision, resources: {gpus: 4}"),
            )
        },
        operator: &["tenant vision", "Raise the quota"],
        incidents: &["quota"],
        user: &["it waits for the quota of tenant vision"],
        remedy: |scene| scene.all(&["tenant set vision --gpus 8", WAIT]),
    },
    Row {
        name: "free GPUs are kept for a larger job",
        set_up: || {
            let scene =
                Scene::one("").running("resources: {gpus: 2}, max_runtime: 10m").job("resources: {gpus: 4}");
            scene.says("jobs --at alpha", &["$JOB"]);
            Some(scene.job("resources: {gpus: 2}, max_runtime: 1h"))
        },
        operator: &[],
        incidents: &[],
        user: &[KEPT],
        remedy: |scene| scene.all(&["cancel $OTHER", WAIT]),
    },
    Row {
        name: "a waiting job's secret was removed",
        set_up: || {
            let scene = Scene::one("").running("resources: {gpus: 4}");
            scene.set_secret();
            Some(scene.job("secrets: [KEY], resources: {gpus: 1}").then("secret rm KEY"))
        },
        operator: &[],
        incidents: &[],
        user: &["its secret KEY was removed", "starling secret set KEY --tenant default"],
        remedy: |scene| {
            scene.set_secret();
            scene.all(&["cancel $OTHER", WAIT]);
        },
    },
];

/// A row mostly waits for incidents to open and close, but its idle peers take processor time.
const ROWS_AT_ONCE: usize = 8;
const WAIT: &str = "wait $JOB --timeout 90s";
const RELEASE: &str = "job $JOB release";
const PUT: &str = "data put corpus corpus --copies 1";
const GREEDY: &str = "run --no-upload --tenant greedy -- true";
const COMMIT: &str = "$STARLING_BIN checkpoint commit";
const SMALL_RESERVE: &str = "[limits]\ndisk_reserve = '1MiB'\n";
/// With the machine's own runtime, every call of `doctor` would create a container.
const SETTINGS: &str = "[local]\ncontainer_runtime = '/bin/true'\n\
    [alerts]\nrecover_after = '1s'\ndisk_low = '14MiB'\nfor = {quota = '0s'}\n";
/// The only causes that end by themselves, so that `why` may predict a start.
const BUSY: &str = "0 of 4 GPUs wanted";
const RESERVED: &str = "4 GPUs are reserved for tenant vision";
const KEPT: &str = "kept for jobs ahead of it";
/// The doctor's checks of the size of the mesh and of the machine that runs the test.
const OF_THE_MACHINE: [&str; 5] = ["size", "isolation", "disk", "paths", "containers"];

fn put_and_submit_again(scene: &mut Scene) {
    let said = scene.answer("job $JOB") + &scene.answer("why $JOB");
    assert!(!said.contains("moving"), "lost data is not on its way: {said}");
    scene.all(&[
        "cancel $JOB",
        PUT,
        "run --no-upload --wait --data corpus -- true",
        "data get corpus got",
        "storage verify",
    ]);
    assert!(text(&scene.path("got/data")) == text(&scene.path("corpus/data")));
}

#[test]
fn every_command_names_the_real_cause_and_the_remedy_works() {
    let next = AtomicUsize::new(0);
    // The thread's name tells which row has panicked.
    let fails = |row: &'static Row| {
        std::thread::Builder::new()
            .name(row.name.into())
            .spawn(|| check(row))
            .expect("a thread")
            .join()
            .is_err()
    };
    let work = || -> Vec<&str> {
        let rows = std::iter::from_fn(|| ROWS.get(next.fetch_add(1, Ordering::Relaxed)));
        rows.filter(|row| fails(row)).map(|row| row.name).collect()
    };
    let failed = std::thread::scope(|scope| {
        [(); ROWS_AT_ONCE].map(|()| scope.spawn(work)).map(|worker| worker.join().expect("it ends")).concat()
    });
    assert!(failed.is_empty(), "{failed:#?}");
}

#[test]
fn a_blocked_array_names_the_cause_and_its_ended_jobs_can_be_deleted() {
    let scene = Scene::one("").running("resources: {gpus: 4}");
    let scene = scene.job("array: 0-1%1, resources: {gpus: 4}");
    scene.says("why $JOB", &["its job 0 is pending", BUSY]);
    scene.all(&["cancel $JOB.0"]);
    scene.says("why $JOB", &["its job 1 is pending", BUSY]);
    scene.all(&["job rm $JOB.0", "cancel $OTHER", "wait $JOB.1 --timeout 90s"]);
}

#[test]
fn a_verification_fails_while_an_ended_jobs_code_is_corrupt() {
    let scene = Scene::one("").then("run --workdir corpus --wait -- true");
    let trees = fs::read_dir(scene.path("alpha/trees/complete")).expect("its trees").flatten();
    flip_a_bit(
        &trees.map(|tree| tree.path().join("files/data")).find(|file| file.exists()).expect("the code"),
    );
    for _ in 0..2 {
        let verified = scene.run("storage verify");
        assert!(verified.code == 5 && verified.out.contains("could not be repaired: 1."), "{verified:?}");
    }
}

fn check(row: &Row) {
    let Some(mut scene) = (row.set_up)() else {
        assert!(!rustix::process::geteuid().is_root(), "a small disk could not be mounted");
        return println!("not tried: a small disk needs root: {}", row.name);
    };
    scene.says("doctor", row.operator);
    scene.has_incidents(row.incidents);
    if !row.incidents.is_empty() {
        scene.says("incidents", row.operator);
    }
    if row.operator.is_empty() {
        scene.is_healthy();
    }
    match row.user {
        [] => {
            let (job, why) = (scene.answer("job $JOB"), scene.answer("why $JOB"));
            assert!(why.starts_with("succeeded") && job.contains(&why), "{job}{why}");
        }
        [cause, ..] => {
            scene.says("job $JOB", row.user);
            poll("why begins with the cause, and predicts no start", || {
                let why = scene.answer("why $JOB");
                let is_first = why.lines().next().is_some_and(|line| line.contains(cause));
                let starts_now = why.contains("could start it now") || why.contains("  now  ");
                let starts_later = why.contains('~') && ![BUSY, KEPT, RESERVED].contains(cause);
                let is_complete = row.user.iter().all(|word| why.contains(&scene.fill_in(word)));
                expect(is_first && is_complete && !starts_now && !starts_later, why)
            });
        }
    }

    (row.remedy)(&mut scene);
    scene.is_healthy();
    scene.has_incidents(&[]);
    for (line, words) in [("doctor", row.operator), ("job $JOB", row.user), ("why $JOB", row.user)] {
        let Some(cause) = words.first() else { continue };
        poll(&format!("`{line}` no longer says {cause:?}"), || {
            // The table of past attempts follows an empty line.
            let answer = scene.answer(line);
            expect(!answer.split("\n\n").next().unwrap_or_default().contains(&scene.fill_in(cause)), answer)
        });
    }
}

fn expect(holds: bool, seen: impl ToString) -> Result<(), String> {
    if holds { Ok(()) } else { Err(seen.to_string()) }
}

/// As [`until`], with fewer looks, so that all rows together leave the processors to the peers.
fn poll(what: &str, mut look: impl FnMut() -> Result<(), String>) {
    until(what, || look().inspect_err(|_| std::thread::sleep(std::time::Duration::from_millis(700))));
}

/// A mesh that is asked at alpha, and its last two jobs.
struct Scene {
    disk: Option<SmallDisk>,
    mesh: Mesh,
    job: String,
    other: String,
}

impl Scene {
    fn one(tables: &str) -> Self {
        Self::start(&["alpha"], tables)
    }

    /// Two clusters, and beta as a witness.
    fn three(tables: &str) -> Self {
        Self::start(&["alpha", "beta", "gamma"], tables)
    }

    fn start(names: &[&'static str], tables: &str) -> Self {
        let plan = |name: &&'static str| Plan {
            tables: format!("{SETTINGS}{tables}"),
            witness: *name == "beta",
            ..Plan::new(name)
        };
        let scene = Self {
            disk: None,
            mesh: Mesh::start(names.iter().map(plan)),
            job: String::new(),
            other: String::new(),
        };
        fs::create_dir(scene.path("corpus")).expect("a folder");
        fs::write(scene.path("corpus/data"), "x".repeat(64 << 10)).expect("written");
        scene
    }

    fn path(&self, name: &str) -> PathBuf {
        self.mesh.folder.path().join(name)
    }

    fn fill_in(&self, text: &str) -> String {
        text.replace("$JOB", &self.job).replace("$OTHER", &self.other)
    }

    fn run(&self, line: &str) -> Out {
        cli_at(&self.path(""), &self.path("alpha"), &self.fill_in(line).split(' ').collect::<Vec<_>>())
    }

    fn all(&self, lines: &[&str]) {
        for line in lines {
            let out = self.run(line);
            assert_eq!(out.code, 0, "{line}: {out:?}\n{}", self.answer("job $JOB"));
        }
    }

    fn then(self, line: &str) -> Self {
        self.all(&[line]);
        self
    }

    fn answer(&self, line: &str) -> String {
        let out = self.run(line);
        out.out + &out.err
    }

    fn says(&self, line: &str, words: &[&str]) {
        poll(&format!("`{line}` says {words:?}"), || {
            let answer = self.answer(line);
            expect(words.iter().all(|word| answer.contains(&self.fill_in(word))), answer)
        });
    }

    fn has_incidents(&self, kinds: &[&str]) {
        poll(&format!("the open incidents are {kinds:?}"), || {
            let answer = self.run("incidents").ok().out;
            let open = answer
                .lines()
                .filter(|line| line.contains(" open for "))
                .filter_map(|line| line.split(' ').nth(1));
            expect(open.collect::<BTreeSet<_>>() == kinds.iter().copied().collect(), &answer)
        });
    }

    /// Waits until the doctor warns of nothing.
    fn is_healthy(&self) {
        poll("the doctor finds nothing wrong", || {
            let answer = self.answer("doctor");
            let mut checks = answer
                .lines()
                .filter(|line| line.starts_with("warn") || line.starts_with("BAD"))
                .filter_map(|line| line.split_whitespace().nth(1));
            expect(checks.all(|check| OF_THE_MACHINE.contains(&check)), &answer)
        });
    }

    fn awaits(&self, state: &str) {
        in_state(&self.path("alpha"), &self.job, &[state]);
    }

    fn about(mut self, id: &str) -> Self {
        self.other = std::mem::replace(&mut self.job, id[..8].into());
        self
    }

    fn script(self, script: &str, keys: &str) -> Self {
        let id = submit(&self.path("alpha"), &format!("{{run: {}, {keys}}}", Value::from(script)));
        self.about(&id)
    }

    fn job(self, keys: &str) -> Self {
        self.script("true", keys)
    }

    fn writing(self, bytes: &str, keys: &str) -> Self {
        self.script(&format!("head -c {bytes} /dev/urandom >data"), &format!("outputs: [data], {keys}"))
    }

    /// Starts a job whose first attempt does not end.
    fn running(self, keys: &str) -> Self {
        let scene = self.script("[ $STARLING_EPOCH != 1 ] || exec sleep 600", keys);
        scene.awaits("running");
        scene
    }

    /// The same with a checkpoint, and an output of each attempt.
    fn saving(self) -> Self {
        let script = format!(
            "mkdir -p out; echo >out/$STARLING_EPOCH; [ $STARLING_EPOCH = 1 ] || exit 0
             head -c 64K /dev/urandom >$CHECKPOINT_PATH/data; {COMMIT}; echo saved; exec sleep 600"
        );
        let scene = self.script(&script, "checkpoint: auto, outputs: [out], resources: {gpus: 1}");
        said(&scene.path("alpha"), &scene.job, "saved");
        durable(&scene.path("alpha"), &scene.job, "1.1");
        scene
    }

    fn reserve(self, cluster: &str) -> Self {
        let made = self
            .run(&format!("--json reserve --tenant vision --gpus 4 --for 1h --cluster {cluster}"))
            .ok()
            .json();
        self.about(made["id"].as_str().expect("an id"))
    }

    fn set_secret(&self) {
        cli_with_input(&self.path("alpha"), &["secret", "set", "KEY", "--tenant", "default"], "a-value").ok();
    }

    fn replan(&mut self, change: impl FnOnce(&mut Plan)) {
        let alpha = self.mesh.peer_mut("alpha");
        alpha.terminate();
        alpha.replan(change);
        alpha.restart();
        self.mesh.agree();
    }

    fn remove_gamma(mut self) -> Self {
        self.mesh.peer_mut("gamma").kill();
        self.says("peer rm --force gamma", &["no longer in the mesh"]);
        self
    }

    /// Damages every stored file that is named `data`, and lets the peer find that out.
    fn corrupt(self) -> Self {
        let trees = fs::read_dir(self.path("alpha/trees/complete")).expect("its trees").flatten();
        trees
            .map(|tree| tree.path().join("files/data"))
            .filter(|file| file.exists())
            .for_each(|file| flip_a_bit(&file));
        let verified = self.run("storage verify");
        assert!(verified.code != 0 && verified.out.contains("every copy is corrupt"), "{verified:?}");
        self
    }

    /// Puts an empty disk in the place of a folder of alpha's state.
    fn small_disk(mut self, folder: &str, mebibytes: u32) -> Option<Self> {
        let (at, mut disk) = (self.path("alpha").join(folder), None);
        self.replan(|_| disk = SmallDisk::mount(&at, mebibytes));
        self.disk = Some(disk?);
        Some(self)
    }

    fn filler(&self) -> PathBuf {
        self.disk.as_ref().expect("a small disk").0.join("filler")
    }

    fn fill(self, mebibytes: usize) -> Self {
        fs::write(self.filler(), vec![1; mebibytes << 20]).expect("written");
        self
    }

    fn free_space(&self) {
        fs::remove_file(self.filler()).expect("removed");
    }
}
