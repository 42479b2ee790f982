//! A running job with `keep_queuing` waits for its next attempt, and changes over when that is worth it.

use starling_base::{Epoch, TreeId};
use starling_model::files::Taken;
use starling_model::record::attempts::queuing;
use starling_model::record::files::Snapshot;
use starling_model::report::labels;
use starling_model::spec::CheckpointSpec;
use starling_model::spec::files::{Checkpointing, FilesSpec, Tree};
use starling_protocol::allocation::parents;
use starling_protocol::data::DataCommand;

use super::*;

/// Each attempt is stopped after so many seconds.
const LIMIT: u64 = 400;

fn training(gpus: u32) -> JobSpec {
    let checkpoints = Some(Checkpointing { copies: 2, keep: 2, to: None });
    let files = Some(FilesSpec { checkpoints, ..FilesSpec::default() });
    let checkpoint = Some(CheckpointSpec { path: String::new(), every: None });
    let mut spec = JobSpec { files, checkpoint, ..job(gpus, 50) };
    let mut options = spec.options();
    options.keep_queuing = true;
    options.shortest_run = Some(Span::secs(60));
    spec.set_options(&options);
    spec
}

struct Training {
    mesh: Mesh,
    job: JobId,
    /// The clusters that were asked to fetch a checkpoint ahead.
    prestaged: BTreeSet<PeerName>,
}

impl Training {
    /// Starts the job at `a`, with a time limit. All three clusters have a busy Slurm.
    fn at_busy_sites(spec: JobSpec, prepare: impl Fn(&mut Mesh)) -> Self {
        let mut mesh = Mesh::busy(&["a", "b", "c"]);
        for site in mesh.sites.values_mut() {
            site.is_slurm = true;
        }
        prepare(&mut mesh);
        mesh.run(Span::secs(2));
        let mut this = Self::submit(mesh, spec);
        this.mesh.start_allocations("a");
        this.run(2);
        let at = WallTime(this.mesh.time().wall.0 + LIMIT * 1_000);
        this.mesh.input(&name("a"), Input::Data(DataEvent::LimitStop(this.key(1), at)));
        this.run(40);
        this
    }

    fn submit(mut mesh: Mesh, spec: JobSpec) -> Self {
        let job = mesh.submit("a", spec);
        let mut this = Self { mesh, job, prestaged: BTreeSet::new() };
        this.run(3);
        this
    }

    fn key(&self, epoch: u64) -> AttemptKey {
        AttemptKey { job: self.job, epoch: Epoch(epoch) }
    }

    /// Lets time pass while the data services do at once what they are asked.
    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.mesh.run(Span::secs(1));
            for (peer, command) in std::mem::take(&mut self.mesh.data) {
                let event = match command {
                    DataCommand::Fetch { tree, .. } => DataEvent::Fetched { tree, problem: None },
                    DataCommand::EraseAllocation(key) => DataEvent::AllocationErased(key),
                    DataCommand::Prefetch { .. } => {
                        self.prestaged.insert(peer);
                        continue;
                    }
                    _ => continue,
                };
                self.mesh.input(&peer, Input::Data(event));
            }
            let runs = self.mesh.sites.values().flat_map(|site| site.runs.keys());
            assert!(runs.filter(|key| key.job == self.job).count() <= 1);
        }
    }

    fn record(&mut self) -> JobRecord {
        self.mesh.get("a", self.job)
    }

    fn save(&mut self) {
        let record = self.record();
        let tree = Tree { id: TreeId::from_bytes([record.epoch.0 as u8; 32]), files: 1, bytes: Bytes(1) };
        let taken = Taken { committed: true, at: WallTime(1), took_ms: 1 };
        let snapshot = Snapshot { sequence: 1, tree, taken };
        let key = self.key(record.epoch.0);
        let event = DataEvent::Snapshot { key, snapshot, assessment: None, unsaved_outputs: None };
        self.mesh.input(&record.placement.expect("it runs").cluster, Input::Data(event));
        self.run(2);
    }

    /// The cluster has stored all that the first attempt has left.
    fn hand_over(&mut self, cluster: &str) {
        self.mesh.input(&name(cluster), Input::Data(DataEvent::CheckpointsFinished(self.key(1), None)));
        self.run(5);
    }

    fn stop_at_limit(&mut self) {
        let outcome = Outcome::Stopped("time limit of 7m in the Slurm partition main".into());
        for (_, end) in self.mesh.sites.get_mut(&name("a")).expect("a site").runs.values_mut() {
            *end = Some((self.mesh.now, outcome.clone()));
        }
        self.run(1);
    }

    fn place(&mut self) -> (u64, Option<PeerName>) {
        let record = self.record();
        (record.epoch.0, record.placement.map(|placement| placement.cluster))
    }
}

fn limit_to_two_gpus(mesh: &mut Mesh) {
    let patch = LimitsPatch { gpus: Some(Some(2)), grace: Some(None), ..LimitsPatch::default() };
    mesh.ask("a", ClientRequest::TenantSet { tenant: spec().tenant, patch: Some(Box::new(patch)) });
}

#[test]
fn it_gives_early_room_back_and_changes_over_to_late_room_within_a_full_quota() {
    let spec = JobSpec { max_runtime: Some(Span::secs(1_000)), ..training(2) };
    let mut job = Training::at_busy_sites(spec, limit_to_two_gpus);
    assert_eq!(job.mesh.queued(), [1, 1, 1]);
    assert_eq!(queuing::waits_at(&job.record()), ["a", "b", "c"].map(name));
    let why = job.mesh.explain(job.job);
    assert!(why.contains("its next attempt waits at b") && why.contains("% of its life"), "{why}");
    job.save();
    job.mesh.start_allocations("b");
    job.run(2);
    assert_eq!((job.mesh.queued(), job.place()), (vec![1, 0, 1], (1, Some(name("a")))));
    job.run(120);
    assert_eq!(
        (job.mesh.queued(), job.prestaged.len()),
        (vec![1, 0, 1], 0),
        "it would only come early again"
    );
    job.run(70);
    assert_eq!((job.mesh.queued(), job.prestaged.len()), (vec![1, 1, 1], 2));
    job.mesh.start_allocations("c");
    job.run(3);
    assert_eq!(job.record().attempts[0].outcome, Some(Outcome::Stopped("moved".into())));
    job.hand_over("a");
    assert_eq!(job.place(), (2, Some(name("c"))));
    let left = job.record().runtime_left().expect("a limit");
    assert!((Span::secs(750)..Span::secs(800)).contains(&left), "{left}");
    job.run(40);
    assert_eq!(job.mesh.queued(), [0, 0, 0], "the new attempt has no limit");
}

#[test]
fn at_its_own_slurm_the_next_attempt_keeps_its_place_behind_the_present_one() {
    let mut job = Training::at_busy_sites(training(2), limit_to_two_gpus);
    let queued = job.mesh.sites[&name("a")].last_queued.clone().expect("it is queued");
    assert_eq!((queued.key, parents(&queued)), (job.key(2), vec![job.key(1)]));
    assert_eq!(reserved::SHORTEST_ALLOCATION.get(&queued.spec.env), Some(Span::secs(60)));
    // A rival for the quota, which the next attempt must get first.
    job.mesh.submit("a", only_at("a", 2));
    job.save();
    job.stop_at_limit();
    job.mesh.start_allocations("a");
    // Any other started allocation would be withdrawn in this time.
    job.run(50);
    assert!(!job.mesh.sites[&name("a")].queued.is_empty());
    job.hand_over("a");
    assert_eq!(job.place(), (2, Some(name("a"))));
}

#[test]
fn a_job_that_has_saved_nothing_stays_even_just_before_its_limit() {
    let mut job = Training::at_busy_sites(training(2), |_| {});
    job.run(LIMIT / 2);
    job.mesh.start_allocations("b");
    job.run(LIMIT / 2 - 70);
    assert_eq!(job.place(), (1, Some(name("a"))));
    job.mesh.start_allocations("c");
    job.run(5);
    assert_eq!((job.place(), job.record().moving), ((1, Some(name("a"))), None));
}

#[test]
fn a_target_that_dies_in_the_changeover_leaves_the_job_its_other_places() {
    let mut job = Training::at_busy_sites(training(2), |_| {});
    job.save();
    job.run(LIMIT / 2);
    job.mesh.start_allocations("c");
    job.run(3);
    job.mesh.dead.insert(name("c"));
    job.hand_over("a");
    job.run(60);
    assert_eq!((job.place(), job.mesh.sites[&name("b")].queued.len()), ((1, None), 1));
    job.mesh.start_allocations("b");
    job.run(5);
    assert_eq!(job.place(), (2, Some(name("b"))));
}

#[test]
fn an_operator_forbids_it_and_a_job_without_the_key_does_not_queue() {
    let forbid = |cluster| {
        move |mesh: &mut Mesh| labels::forbid_keep_queuing(mesh.labels.entry(name(cluster)).or_default())
    };
    assert_eq!(Training::at_busy_sites(training(2), forbid("b")).mesh.queued(), [1, 0, 1]);
    assert_eq!(Training::at_busy_sites(training(2), forbid("a")).mesh.queued(), [0, 0, 0]);
    let mut plain = training(2);
    plain.set_options(&Default::default());
    assert_eq!(Training::at_busy_sites(plain, |_| {}).mesh.queued(), [0, 0, 0]);
}

#[test]
fn where_nobody_competes_it_stays_and_holds_no_second_room() {
    let mut spec = JobSpec { max_runtime: Some(Span::secs(100)), ..training(2) };
    let mut options = spec.options();
    options.continue_at_limit = true;
    spec.set_options(&options);
    let mut job = Training::submit(Mesh::new(&[("a", 8), ("b", 8), ("c", 8)]), spec);
    let here = job.place().1.expect("it runs");
    job.save();
    job.run(95);
    assert_eq!((queuing::waits_at(&job.record()), job.mesh.stops.len()), (vec![here.clone()], 0));
    assert_eq!(["a", "b", "c"].map(|peer| job.mesh.reserved(peer)), [0, 0, 0]);
    for (_, end) in job.mesh.sites.get_mut(&here).expect("a site").runs.values_mut() {
        *end = Some((job.mesh.now, Outcome::TimedOut));
    }
    job.run(2);
    job.hand_over(here.as_str());
    assert_eq!(job.place(), (2, Some(here)));
}

#[test]
fn on_a_model_of_second_choice_it_waits_for_its_first_and_then_stays() {
    for first_is_at in ["a", "b"] {
        let mut mesh = Mesh::new(&[("a", 8), ("b", 8), ("c", 8)]);
        for peer in ["a", "b", "c"] {
            let mut all = vec![NodeCapacity {
                name: "old".into(),
                gpu_model: Some("A100-80G".into()),
                ..nodes(8).remove(0)
            }];
            all.extend(nodes(if peer == first_is_at { 8 } else { 0 }));
            mesh.sites.get_mut(&name(peer)).expect("a site").nodes.clone_from(&all);
            let state = ClusterState { nodes: all, ..ClusterState::default() };
            mesh.input(&name(peer), Input::Backend(BackendEvent::Cluster(Box::new(state))));
        }
        mesh.run(Span::secs(2));
        let on = |model: &str, cluster| {
            let mut spec = only_at(cluster, 8);
            spec.resources.gpu = vec![model.into()];
            spec
        };
        let rivals =
            [on("H100", first_is_at), on("A100", "b"), on("A100", "c")].map(|spec| mesh.submit("a", spec));
        mesh.run(Span::secs(3));
        let mut spec = training(2);
        spec.resources.gpu = vec!["H100".into(), "A100".into()];
        let mut job = Training::submit(mesh, spec);
        job.mesh.finish(rivals[1]);
        job.save();
        job.run(70);
        assert_eq!(job.place(), (1, Some(name("a"))));
        assert_eq!(queuing::waits_at(&job.record()), [name(first_is_at)]);
        job.mesh.finish(rivals[0]);
        job.run(5);
        job.hand_over("a");
        assert_eq!(job.place(), (2, Some(name(first_is_at))));
        assert_eq!(job.mesh.nodes[&job.key(2)], [1]);
        job.save();
        job.run(120);
        assert_eq!((job.place().0, queuing::outlook(&job.record())), (2, None));
    }
}
