//! What a run is made of, all of it drawn from the seed: sizes, faults, or one planted bug.

use std::sync::Arc;

use starling_base::{Rng, Span};
use starling_core::STEP_WORK_MAX;

pub use super::bugs::Bug;
use super::membership::Plan;
use super::mix::{Form, Mix};
use super::network::RttMatrix;
use super::releases::Release;

/// One run.
#[derive(Debug, Clone)]
pub struct Scenario {
    pub seed: u64,
    pub peers: usize,
    pub jobs: usize,
    /// So many of them are plain, equal and bound to the first cluster.
    pub backlog: usize,
    /// Faults are injected for this long; then the world heals.
    pub chaos_for: Span,
    /// Grace of all jobs.
    pub grace: Span,
    /// Renewal period of the contacts.
    pub renew_every: Span,
    /// Longest work of one attempt.
    pub work_max: Span,
    /// Clock rates differ from true time by up to this many thousandths; the core is told 10.
    pub drift_milli: u64,
    pub faults: Faults,
    /// Mean length of a cut.
    pub cut_for: Span,
    /// All cuts have this shape, both ways, and nothing is relayed around them.
    pub only_cut: Option<Shape>,
    /// Of so many jobs one has `grace: never`; zero is none. An operator looks after these.
    pub never_of: u64,
    /// Ended records are kept for this long only.
    pub retain: Option<Span>,
    /// A planted bug, to show that the judge finds it.
    pub bug: Option<Bug>,
    /// GPUs that the tenant of all jobs may run at once, over all clusters.
    pub limit: Option<u32>,
    /// Starling is told that many more: the judge must see it.
    pub limit_told_wrong: u32,
    pub mix: Mix,
    /// See [`Fixed::releases`].
    pub releases: Option<&'static [Release]>,
    /// From which of its starts on a peer wants five homes for each record, not three.
    pub five_from_start: Option<u64>,
    /// How many replicas a record has otherwise.
    pub replicas: usize,
    /// How the members change, if they do.
    pub plan: Option<Plan>,
    /// The judge takes so many GPUs of each cluster for missing: it must see that more is promised and used.
    pub judged_less: u32,
    /// Round trips between regions; generated where none is given.
    pub rtt: Option<Arc<RttMatrix>>,
    /// Print what happens.
    pub trace: bool,
}

/// Which faults a seed enables, and how hard ("swarm": a run with every fault at once hides what a run
/// with three of them shows). Zero is off.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Faults {
    /// Chance of a message to be lost; to come twice; to come again many seconds later; to be very late.
    pub loss: f64,
    pub duplicate: f64,
    pub late_duplicate: f64,
    pub reorder: f64,
    /// Mean time between crashes of some peer, with or without its machine.
    pub crash: Span,
    /// A third of the peers are spot machines, each gone about this often.
    pub churn: Span,
    /// Chance of a crash around one batch of writes, before or after it is on disk.
    pub crash_at_write: f64,
    /// Mean time between cuts: halves, one alone, one pair, a ring; one way or both.
    pub partition: Span,
    /// Mean time between links that begin to flap.
    pub flap: Span,
    /// Mean time between suspended machines (everything on them pauses, the clock runs on).
    pub suspend: Span,
    /// Mean time between stopped peer processes (guards and jobs go on).
    pub stall: Span,
    /// Mean time between disks that become slow, up to seconds per sync.
    pub slow_disk: Span,
    /// Mean time between disks that become full.
    pub full_disk: Span,
    /// One peer comes back with an empty disk, this long after the start or later.
    pub lost_disk: Span,
    /// One peer's disk is copied this long after the start or later, and put back some time after that.
    pub roll_back: Span,
    /// Views lag by up to this.
    pub stale_gossip: Span,
    /// Mean time between clusters that are told to drain, for a while.
    pub drain: Span,
}

/// Names for `--without`, in the order of `Faults`.
pub const FAULTS: [&str; 17] = [
    "loss",
    "duplicate",
    "late-duplicate",
    "reorder",
    "crash",
    "churn",
    "crash-at-write",
    "partition",
    "flap",
    "suspend",
    "stall",
    "slow-disk",
    "full-disk",
    "lost-disk",
    "roll-back",
    "stale-gossip",
    "drain",
];

impl Faults {
    pub const NONE: Faults = Faults {
        loss: 0.0,
        duplicate: 0.0,
        late_duplicate: 0.0,
        reorder: 0.0,
        crash: Span::ZERO,
        churn: Span::ZERO,
        crash_at_write: 0.0,
        partition: Span::ZERO,
        flap: Span::ZERO,
        suspend: Span::ZERO,
        stall: Span::ZERO,
        slow_disk: Span::ZERO,
        full_disk: Span::ZERO,
        lost_disk: Span::ZERO,
        roll_back: Span::ZERO,
        stale_gossip: Span::ZERO,
        drain: Span::ZERO,
    };

    /// Each fault is on in about half of the seeds, at an intensity of its own.
    pub fn draw(rng: &mut Rng, more: &mut Rng) -> Self {
        let mut chance = |p: f64, max: f64| {
            let (on, x) = (rng.chance(p), rng.unit());
            if on { max * x * x } else { 0.0 }
        };
        let (loss, duplicate) = (chance(0.6, 0.15), chance(0.5, 0.15));
        let (late_duplicate, reorder) = (chance(0.5, 0.02), chance(0.5, 0.05));
        let crash_at_write = chance(0.4, 0.004);
        let mut every = |p: f64, low: u64, high: u64| {
            let (on, x) = (rng.chance(p), rng.unit());
            let secs = low as f64 * (high as f64 / low as f64).powf(x);
            if on { Span((secs * 1e6) as u64) } else { Span::ZERO }
        };
        let drain = if more.chance(0.3) { Span::secs(6 + more.below(25)) } else { Span::ZERO };
        let lost_disk = every(0.35, 5, 40);
        // One disk of a home set at a time.
        let roll_back = every(0.3, 3, 20);
        let roll_back = if lost_disk > Span::ZERO { Span::ZERO } else { roll_back };
        Faults {
            lost_disk,
            roll_back,
            loss,
            duplicate,
            late_duplicate,
            reorder,
            crash: every(0.6, 3, 30),
            churn: every(0.3, 6, 40),
            crash_at_write,
            partition: every(0.6, 4, 30),
            flap: every(0.3, 5, 30),
            suspend: every(0.4, 6, 40),
            stall: every(0.4, 6, 40),
            slow_disk: every(0.4, 5, 30),
            full_disk: every(0.25, 8, 40),
            stale_gossip: every(0.4, 1, 8),
            drain,
        }
    }

    /// The same without one of them; false where there is none of that name.
    pub fn without(&mut self, name: &str) -> bool {
        let none = Self::NONE;
        match name {
            "loss" => self.loss = none.loss,
            "duplicate" => self.duplicate = none.duplicate,
            "late-duplicate" => self.late_duplicate = none.late_duplicate,
            "reorder" => self.reorder = none.reorder,
            "crash" => self.crash = none.crash,
            "churn" => self.churn = none.churn,
            "crash-at-write" => self.crash_at_write = none.crash_at_write,
            "partition" => self.partition = none.partition,
            "flap" => self.flap = none.flap,
            "suspend" => self.suspend = none.suspend,
            "stall" => self.stall = none.stall,
            "slow-disk" => self.slow_disk = none.slow_disk,
            "full-disk" => self.full_disk = none.full_disk,
            "lost-disk" => self.lost_disk = none.lost_disk,
            "roll-back" => self.roll_back = none.roll_back,
            "stale-gossip" => self.stale_gossip = none.stale_gossip,
            "drain" => self.drain = none.drain,
            _ => return false,
        }
        true
    }
}

/// The shape of a cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    Halves,
    One,
    Pair,
    Ring,
    /// All that comes to one peer is late by two renewal periods; once a renewal was answered so, it is alone.
    LateThenGone,
}

/// What a caller may fix; the rest comes from the seed.
#[derive(Debug, Clone, Default)]
pub struct Fixed {
    pub peers: Option<usize>,
    pub jobs: Option<usize>,
    pub bug: Option<Bug>,
    /// The features that every seed uses.
    pub forced: Mix,
    /// Seeds draw no further features.
    pub only: bool,
    /// All older peers run the same one of these releases. Otherwise seeds draw from all, and may mix them.
    pub releases: Option<&'static [Release]>,
    pub rtt: Option<Arc<RttMatrix>>,
    pub without: Vec<String>,
    pub trace: bool,
}

impl Fixed {
    /// Exactly these features.
    pub fn only(forms: impl IntoIterator<Item = Form>) -> Self {
        Self { forced: forms.into_iter().collect(), only: true, ..Self::default() }
    }

    fn mix(&self, seed: u64) -> Mix {
        let more = match self.bug {
            Some(bug) => bug.needs().iter().copied().collect(),
            None if self.only => Mix::default(),
            None => Mix::draw(seed),
        };
        // A mesh that is too small for a feature does not draw it.
        let fits = |form: &Form| {
            !matches!(form, Form::Five | Form::Members | Form::Recover)
                || self.peers.is_none_or(|peers| peers > 5)
                || self.bug.is_some()
        };
        self.forced.forms().chain(more.forms().filter(fits)).collect()
    }
}

/// Whether the jobs of this seed's backlog all differ in memory. More of them are then needed for some to be dormant.
pub(super) fn is_sweep(seed: u64) -> bool {
    seed % 5 == 3
}

impl Scenario {
    /// The run of one seed.
    pub fn draw(seed: u64, fixed: &Fixed) -> Self {
        let mut rng = Rng::new(seed ^ 0x5363_656e_6172_696f);
        let mix = fixed.mix(seed);
        let peers = [1, 2, 3, 3, 4, 5, 5, 5, 6, 7][rng.below(10) as usize];
        // A bug needs a mesh that can be split, and five homes need five peers.
        let peers = if fixed.bug.is_some() || mix.has(Form::Five) { 5 + peers % 3 } else { peers };
        let (plan, peers, replicas) = match Plan::draw(seed, fixed, mix) {
            Some((plan, peers, replicas)) => (Some(plan), peers, replicas),
            None => (None, fixed.peers.unwrap_or(peers), 3),
        };
        let few = peers < 3;
        let jobs = if few { 3 + rng.below(4) } else { 6 + rng.below(10) };
        // A queue that is only drawn must cost less. It has just enough equal jobs for some to be dormant at each owner.
        let (jobs, backlog) = match mix.has(Form::Queue) {
            true if fixed.forced.has(Form::Queue) => (jobs * 20, 0),
            true if fixed.jobs.is_none() => {
                (jobs * 3, if is_sweep(seed) { 36 } else { 16 } * peers.clamp(2, 5))
            }
            _ => (jobs, 0),
        };
        // What came later is drawn apart, so that seeds of before stay what they were.
        let mut more = Rng::new(seed ^ 0x6d6f_7265);
        let (never, retain) = (more.chance(0.35), more.chance(0.3));
        let never_of = if never { 1 + more.below(4) } else { 0 };
        let retain = retain.then(|| Span::secs(2 + more.below(25)));
        let mut faults = Faults::draw(&mut rng, &mut more);
        if fixed.bug.is_some() {
            faults.drain = Span::ZERO;
        }
        if few || plan.is_some() {
            // A record of one or two homes does not outlive one of their disks.
            (faults.lost_disk, faults.roll_back) = (Span::ZERO, Span::ZERO);
        }
        for name in &fixed.without {
            faults.without(name);
        }
        let grace = Span::millis(4_000 + rng.below(8_000));
        let chaos_for = Span::secs(25 + rng.below(40));
        // An attempt earns its first extension after 15 grace periods.
        let (grace, chaos_for) = if mix.has(Form::Grace) {
            (Span::secs(4), chaos_for + Span::secs(60))
        } else if mix.has(Form::Pause) {
            (Span::secs(4), chaos_for)
        } else {
            (grace, chaos_for)
        };
        // Nodes are held for a gang only after half a minute.
        let chaos_for = if mix.has(Form::Gangs) { chaos_for.max(Span::secs(60)) } else { chaos_for };
        let big = peers as u64 / 100;
        let cut_for = Span::secs(4 + rng.below(12));
        let drawn = Scenario {
            seed,
            peers,
            jobs: fixed.jobs.unwrap_or(jobs as usize + backlog),
            backlog,
            chaos_for,
            grace: grace + Span::secs(3 * big),
            renew_every: Span::secs(1) + Span::millis(400 * big),
            work_max: Span::secs(if mix.has(Form::Queue) { 2 } else { 18 }),
            drift_milli: if fixed.bug == Some(Bug::Drift) { 400 } else { rng.below(11) },
            faults,
            cut_for,
            only_cut: None,
            never_of: if fixed.bug.is_some() { 0 } else { never_of },
            retain: retain.filter(|_| fixed.bug.is_none() && !mix.has(Form::Recover)),
            bug: fixed.bug,
            limit: mix.has(Form::Limited).then_some(8 + (seed % 9) as u32),
            limit_told_wrong: 0,
            mix,
            releases: fixed.releases,
            five_from_start: mix.has(Form::Five).then_some(1 + seed % 2),
            replicas,
            plan,
            judged_less: 0,
            rtt: fixed.rtt.clone(),
            trace: fixed.trace,
        };
        let plain = fixed.only && mix.forms().all(|form| matches!(form, Form::Queue | Form::Keys));
        if mix.has(Form::Queue) && seed.is_multiple_of(16) && plain && fixed.bug.is_none() {
            return drawn.with_longest_queue(fixed);
        }
        fixed.bug.map_or(drawn.clone(), |bug| drawn.with_chance_for(bug))
    }

    /// Three peers each hold more jobs than a step may visit, so that any scan of them shows. Faults are few, so that
    /// most submits succeed.
    fn with_longest_queue(self, fixed: &Fixed) -> Self {
        let mut faults = Faults { crash: Span::secs(20), partition: Span::secs(30), ..Faults::NONE };
        fixed.without.iter().for_each(|name| _ = faults.without(name));
        let jobs = fixed.jobs.unwrap_or(STEP_WORK_MAX as usize * 3 / 2);
        let (peers, chaos_for, work_max) = (fixed.peers.unwrap_or(3), Span::secs(60), Span::millis(600));
        Self { peers, jobs, faults, chaos_for, work_max, never_of: 0, ..self }
    }

    /// A bug is looked for where it can show: the faults that it needs are on, the rest is as drawn.
    fn with_chance_for(mut self, bug: Bug) -> Self {
        match bug {
            Bug::NoGuard
            | Bug::GuardLate
            | Bug::GraceUnrecorded
            | Bug::ResumesUnchosen
            | Bug::ResumesOldTerm
            | Bug::ResumesOnSignal => {
                self.grace = Span::secs(4);
                self.cut_long(Shape::One, Span::secs(14));
            }
            // A renewal's answer counts up to three periods after it was sent.
            Bug::LeaseFromReply => {
                (self.grace, self.renew_every) = (Span::secs(35), Span::secs(10));
                self.cut_long(Shape::LateThenGone, Span::secs(45));
            }
            Bug::AnyRenewal => {
                (self.grace, self.peers) = (Span::secs(12), 7);
                // It shows only where a cut finds an attempt running: enough jobs to keep seven clusters busy.
                self.jobs = self.jobs.max(24);
                self.cut_long(Shape::Halves, Span::secs(25));
            }
            Bug::Drift => {
                self.grace = Span::secs(30);
                self.cut_long(Shape::One, Span::secs(50));
            }
            Bug::SuspendWithoutBoottime => {
                (self.faults.suspend, self.grace) = (Span::secs(4), Span::secs(4));
            }
            Bug::LyingDisk | Bug::BootForgotten | Bug::ClosedLost => self.faults.crash = Span::secs(4),
            Bug::AnswersUnsynced => {
                (self.faults.slow_disk, self.faults.crash) = (Span::secs(2), Span::secs(4));
                self.faults.crash_at_write = 0.03;
            }
            Bug::NewDiskAsOld => (self.faults.lost_disk, self.faults.loss) = (Span::secs(12), 0.15),
            Bug::NoQuarantine => {
                (self.faults.roll_back, self.faults.loss) = (Span::secs(6), 0.15);
                self.faults.lost_disk = Span::ZERO;
            }
            Bug::ConfirmedAlive => self.never_of = 1,
            Bug::StartsOver | Bug::GrantsUnfetched | Bug::PinsForgotten | Bug::EndlessDisk => {}
            Bug::TrustsItsDisk => (self.faults.lost_disk, self.faults.roll_back) = (Span::ZERO, Span::ZERO),
            Bug::ConfirmsUnfetched | Bug::UnpinsOnSilence => self.faults.partition = Span::secs(5),
            Bug::NeverUnpins | Bug::KeepExpires | Bug::KeepsNames => self.retain = Some(Span::secs(5)),
            Bug::RemovesAtOnce
            | Bug::LostKeepRunning
            | Bug::IgnoresCache
            | Bug::OpenGate
            | Bug::AnnouncesTooMuch => self.jobs *= 2,
            Bug::ForgedAccept | Bug::StaleRead => self.faults.partition = Span::secs(8),
        }
        self
    }

    /// One long cut at a time, over jobs that run for long, and nothing else: with more, nobody has the
    /// majority that would place a job again while its old attempt still runs.
    fn cut_long(&mut self, shape: Shape, lasts: Span) {
        self.only_cut = Some(shape);
        self.faults = Faults { partition: lasts, ..Faults::NONE };
        self.cut_for = lasts;
        (self.chaos_for, self.work_max, self.jobs) =
            (Span::secs(120) + lasts.scale(2, 1), Span::secs(40) + lasts, 2 * self.jobs);
    }

    /// A home waits this long before it takes a silent contact over.
    pub fn takeover_after(&self) -> Span {
        self.grace.scale(1020, 1000) + MARGIN
    }

    /// After the world has healed every job must be final within this: two takeovers in a row, operations
    /// that run into their patience, claims and back-off, and the work itself, queued.
    pub fn settle_bound(&self) -> Span {
        let rounds = 2 + (self.jobs.div_ceil(self.peers) + self.backlog) as u64;
        // Under a limit jobs may have to run one after another, each after another cluster's share has come back: idle
        // for 10 s, or lost, and asked for again at most 16 s later.
        let turns = if self.limit.is_some() { self.jobs as u64 } else { 0 };
        let turn = self.work_max + Span::secs(30);
        // Jobs with groups may run one after another, each after a gathering that was given up, or two.
        let gathered = if self.mix.has(Form::Groups) { self.jobs as u64 } else { 0 };
        self.takeover_after().scale(2, 1)
            + Span::secs(50)
            + self.work_max.scale(rounds, 1)
            + turn.scale(turns, 1)
            + (self.work_max + Span::secs(60)).scale(gathered, 1)
            // Jobs bound to one region may run one after another, and holders pause up to a minute between tries.
            + if self.mix.has(Form::Files) { Span::secs(150) + self.work_max.scale(self.jobs as u64, 1) } else { Span::ZERO }
            // Holders pause up to a minute between tries, and users wait for lost requests.
            + if self.mix.has(Form::Objects) { Span::secs(150) } else { Span::ZERO }
            // Jobs may form one chain, and each looks at the one before it every 30 s at least.
            + if self.mix.has(Form::Dependencies) { turn.scale(self.jobs as u64, 1) } else { Span::ZERO }
            // Starts that the faults have failed delay the next ones, and large jobs may have to wait for the service's end.
            + if self.mix.has(Form::Services) { Span::secs(600) + self.work_max.scale(self.jobs as u64, 1) } else { Span::ZERO }
            // Other users go on for a while, an allocation of a lost disk keeps its nodes for a minute, and a job pauses between two.
            + if self.mix.has(Form::Busy) { Span::secs(150) + self.work_max.scale(self.jobs as u64, 1) } else { Span::ZERO }
            // A job may have to wait for a silent machine and for a new one, and the last one is stopped after its idle time.
            + if self.mix.has(Form::Rented) { super::rented::USELESS_MAX + Span::secs(60) + Span::secs(10).scale(self.jobs as u64, 1) } else { Span::ZERO }
            // Extensions double a takeover, and confined jobs may all wait for the same cluster.
            + if self.mix.has(Form::Grace) { self.takeover_after().scale(2, 1) + self.work_max.scale(self.jobs as u64, 3) } else { Span::ZERO }
            // An attempt that its peer has forgotten stays paused until its limit.
            + if self.mix.has(Form::Pause) { super::pauses::LIMIT_MAX } else { Span::ZERO }
            // Two obstacles may each run twice, one after the other.
            + if self.mix.has(Form::Gangs) { super::gangs::OBSTACLE_WORKS.scale(4, 1) } else { Span::ZERO }
            // Arrays may form one chain, and the last of them may have been submitted with the longest delay.
            + if self.mix.has(Form::Later) { super::batches::DELAY_MAX + turn.scale(2 * self.jobs as u64, 1) } else { Span::ZERO }
            // An attempt may run to its limit, and a changeover may be called off.
            + if self.mix.has(Form::Queuing) { super::keep_queuing::LIMIT_MAX + Span::secs(30) } else { Span::ZERO }
            // A cap may let jobs run only one after another, and a large one only once it has been raised.
            + if self.mix.has(Form::Caps) { super::teams::RAISED_AFTER + self.work_max.scale(self.jobs as u64, 1) } else { Span::ZERO }
            // An array is several jobs.
            + if self.mix.has(Form::Arrays) { self.work_max.scale(2 * rounds, 1) + turn.scale(turns, 1) } else { Span::ZERO }
            // Members leave one after another, and one cluster may be left to run every job.
            + self.plan.map_or(Span::ZERO, |_| Span::secs(60).scale(self.peers as u64, 1) + self.work_max.scale(self.jobs as u64, 1))
            // The last one begins half a minute after it was asked for, and lasts 100 s; what waited for its end runs then.
            + if self.mix.has(Form::Reserved) { Span::secs(260) + self.work_max.scale(self.jobs as u64, 1) } else { Span::ZERO }
    }
}

/// Time that killing an attempt may take, as the core is told.
pub const MARGIN: Span = Span::millis(1500);
/// Clock rates are off by at most so many thousandths, as the core is told.
pub const RHO_MILLI: u64 = 10;
