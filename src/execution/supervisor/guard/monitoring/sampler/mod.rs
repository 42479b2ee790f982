//! Samples what an attempt uses, and collects the metrics that it prints.
//!
//! A thread of its own asks the GPU driver and `/proc`, because a failing GPU can make a call hang and the guard (the
//! attempt's supervisor) has a deadline to keep. That thread never holds the lock on the samples during such a call.

mod flush;
mod metric_lines;
mod process_tree;

use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};

use starling_base::{Bytes, Instant, Span, lock};
use starling_model::monitoring::samples::{self, Samples};
use starling_os::clock;
use starling_protocol::api::AttemptKey;
use starling_spool::Spool;

pub(crate) use self::flush::Flusher;
use self::metric_lines::{LINE_MAX, MetricLines};
use super::monitor::Monitor;
use crate::attempts::folder::{AttemptDir, GuardSpec, Remote, write_json_unsynced};
use crate::attempts::sampling::{FILE, Sampling};
use crate::container;
use crate::guard::checkpoints::pauses::Pauses;
use crate::guard::checkpoints::share;
use crate::guard::own_log;
use crate::guard::remote::{Asker, What};
use crate::resources::gpus::meter::{Meter, Reading, Smi};

/// How long the end of a failed attempt waits for a last check of its GPUs for faults.
const LAST_LOOK_WITHIN: Span = Span::secs(3);
/// How often the container daemon is asked for a container's process.
const LOOKUPS_MAX: u32 = 6;
/// An exact measurement of memory slows the job while it lasts, so the pause after it is this many times as long.
const PAUSE_PER_EXACT_LOOK: u64 = 200;
/// How often the spool of a job that reports metrics is checked for a new snapshot. The peer takes longer to store one.
const SNAPSHOT_POLL: Span = Span::millis(25);
/// On a shared file system, the pause after such a check is this many times as long as the check.
const PAUSE_PER_POLL: u64 = 100;

/// While a job does nothing, only one in this many samples is published at once. The others follow with it.
const IDLE_ROUNDS: u32 = 6;

/// The samples so far, and what the next one is compared with.
#[derive(Debug, Default)]
struct Recording {
    samples: Samples,
    began: Instant,
    /// The time of the last sample of the GPUs, and their power then.
    gpus_at: Instant,
    watts: Option<f64>,
    /// How long the job was paused since that sample.
    paused: Span,
    /// Whether the job has ever reported metrics, and whether it has since the samples were last published.
    has_reported: bool,
    has_new_reports: bool,
    /// Until when a busy peer has asked for no regular samples.
    quiet_until: Instant,
}

impl Recording {
    /// Counts the energy up to `now` at the last known power.
    fn add_energy(&mut self, now: Instant) -> Span {
        let passed = now.since(std::mem::replace(&mut self.gpus_at, now));
        if let Some(watts) = self.watts {
            *self.samples.energy_joules.get_or_insert(0.0) += watts * passed.as_secs_f64();
        }
        passed
    }

    /// Adds a sample of the GPUs. `share` is the part of each GPU that the job holds, and so of its power.
    fn add_gpus(&mut self, now: Instant, readings: &[Reading], share: f64) {
        let sum = |of: fn(&Reading) -> Option<f64>| readings.iter().filter_map(of).reduce(|a, b| a + b);
        self.watts = sum(|reading| reading.watts).map(|watts| watts * share);
        let passed = self.add_energy(now).max(self.paused) - self.paused;
        let busy: Vec<f64> = readings.iter().filter_map(|reading| reading.utilization).collect();
        self.samples.idle_ms.resize(busy.len(), 0);
        for (idle, busy) in self.samples.idle_ms.iter_mut().zip(&busy) {
            *idle = if *busy < samples::IDLE_BELOW { *idle + passed.as_millis() } else { 0 };
        }
        let values = [
            (samples::GPU_UTILIZATION, samples::mean(busy)),
            (samples::GPU_MEMORY, sum(|reading| reading.memory_bytes)),
            (samples::GPU_POWER, self.watts),
        ];
        for (resource, value) in values {
            if let Some(value) = value {
                self.samples.measure(resource, now.since(self.began), value);
            }
        }
    }
}

/// The samples and their destination, which the thread, the guard's loop and the listeners share.
struct SampleRecorder {
    key: AttemptKey,
    dir: AttemptDir,
    /// How to reach the peer, if it cannot read the guard's folder.
    line: Option<Remote>,
    recording: Mutex<Recording>,
    /// Whether the last samples have been published. The lock is held during each publication.
    is_closed: Mutex<bool>,
}

impl SampleRecorder {
    fn publish(&self, is_last: bool) {
        let mut is_closed = lock(&self.is_closed);
        let mut samples = {
            let mut recording = lock(&self.recording);
            recording.has_new_reports = false;
            recording.samples.clone()
        };
        samples::fit_to_line(&mut samples);
        // A failure loses nothing, because the next time sends everything again.
        if !*is_closed && !samples.is_empty() {
            match &self.line {
                None => drop(write_json_unsynced(&self.dir.file(FILE), &samples)),
                Some(remote) => {
                    let text = serde_json::to_string(&samples).unwrap_or_default();
                    let mut asker = Asker::new(self.key, remote.clone(), self.dir.clone());
                    asker.tell(What::Samples(text));
                    lock(&self.recording).quiet_until =
                        clock::now() + asker.samples_pause.unwrap_or_default();
                }
            }
        }
        *is_closed |= is_last;
    }

    fn note_faults(&self, readings: &[Reading]) {
        if let Some(why) = readings.iter().find_map(|reading| reading.fault.as_deref()) {
            let node = std::env::var("SLURMD_NODENAME").ok();
            lock(&self.recording).samples.fault(node.as_deref(), why);
        }
    }
}

/// A request to the sampling thread.
enum SamplerRequest {
    /// The programs run. A static binary brings its own source of GPU readings.
    Begin(Option<Smi>),
    /// The job has reported its first metrics.
    FirstReport,
    /// Asks for a last check for GPU faults. The thread drops the sender when it is done.
    LastLook(SyncSender<()>),
}

/// The guard's end of the sampling thread.
pub(crate) struct Sampler {
    sampling: Sampling,
    shared: Arc<SampleRecorder>,
    orders: SyncSender<SamplerRequest>,
}

impl Sampler {
    /// Starts the thread, which waits for [`Self::begin`]. An attempt runs without samples rather than not at all.
    pub fn new(spec: &GuardSpec, dir: &AttemptDir, monitor: Option<Monitor>, pauses: Pauses) -> Option<Self> {
        let sampling = spec.sampling.clone()?;
        // In this order no report is dated too late, which could put it after the snapshot that follows it.
        let samples = Samples::new(clock::wall().0, sampling.every);
        let now = clock::now();
        let shared = Arc::new(SampleRecorder {
            key: spec.key,
            dir: dir.clone(),
            line: spec.remote.clone().filter(|remote| remote.begin),
            recording: Mutex::new(Recording { samples, began: now, gpus_at: now, ..Recording::default() }),
            is_closed: Mutex::new(false),
        });
        // Podman's containers descend from the guard.
        let daemon = spec.containers.clone().filter(|runtime| !container::is_podman(runtime));
        let names = spec.ranks.iter().filter_map(|rank| rank.container.clone());
        let unfound = daemon.map(|daemon| (daemon, names.collect()));
        let thread = SamplerThread {
            sampling: sampling.clone(),
            shared: shared.clone(),
            monitor,
            pauses,
            unfound,
            containers: Vec::new(),
            spool: share(spec).map(|share| share.spool),
            snapshot: 0,
        };
        let (orders, received) = sync_channel(3);
        let started = std::thread::Builder::new().name("sampler".into()).spawn(move || thread.run(&received));
        started.inspect_err(|error| own_log::note(&format!("{} is not sampled: {error}", spec.key))).ok()?;
        Some(Self { sampling, shared, orders })
    }

    /// Begins to sample. Call this once the programs run.
    pub fn begin(&self) {
        let needs_program = cfg!(target_feature = "crt-static") && self.sampling.gpus > 0;
        let smi = needs_program.then(|| Smi::start(Path::new("nvidia-smi"), self.sampling.every).ok());
        // An error means that the thread has panicked.
        let _ = self.orders.try_send(SamplerRequest::Begin(smi.flatten()));
    }

    /// A listener for the metrics in one stream of output.
    pub fn listener(&self) -> Listener {
        Listener { shared: self.shared.clone(), orders: self.orders.clone(), lines: MetricLines::default() }
    }

    /// Begins to answer the job's commits, if its checkpoints are stored.
    pub fn flusher(&self, spec: &GuardSpec) -> Option<Flusher> {
        Some(Flusher::new(share(spec)?, self.shared.clone()))
    }

    /// Publishes the last samples, once no process of the attempt is left. They say whether a GPU is to blame for a failure.
    pub fn finish(self, has_failed: bool, has_contact: bool) {
        if has_failed && self.sampling.gpus > 0 {
            let (done, looked) = sync_channel(1);
            let _ = self.orders.try_send(SamplerRequest::LastLook(done));
            let _ = looked.recv_timeout(LAST_LOOK_WITHIN.to_std());
        }
        lock(&self.shared.recording).add_energy(clock::now());
        if has_contact || self.shared.line.is_none() {
            self.shared.publish(true);
        }
    }
}

/// The state of the sampling thread.
struct SamplerThread {
    sampling: Sampling,
    shared: Arc<SampleRecorder>,
    /// The container daemon's client, and the containers whose processes are not known yet.
    unfound: Option<(PathBuf, Vec<String>)>,
    containers: Vec<i32>,
    monitor: Option<Monitor>,
    pauses: Pauses,
    /// The spool, if the job's checkpoints are stored, and the last snapshot that was seen in it.
    spool: Option<Spool>,
    snapshot: u64,
}

impl SamplerThread {
    fn run(mut self, orders: &Receiver<SamplerRequest>) {
        let Ok(SamplerRequest::Begin(smi)) = orders.recv() else { return };
        let mut meter = smi.map_or_else(|| Meter::open(&self.sampling), Meter::Program);
        let every = self.sampling.every;
        let began = lock(&self.shared.recording).began;
        let guard = rustix::process::getpid().as_raw_nonzero().get();
        let mut before = (began, 0.0);
        let mut exact_due = began;
        let mut paused = Span::ZERO;
        let mut memory_bytes = 0.0;
        let mut idle_rounds = 0;
        for round in 0_u32.. {
            // Counted from the start, so that every step gets one sample.
            let wait = Span(every.0 - clock::now().since(began).0 % every.0.max(1));
            match self.wait(orders, clock::now() + wait) {
                Err(RecvTimeoutError::Timeout) | Ok(SamplerRequest::FirstReport) => {}
                Ok(SamplerRequest::LastLook(_done)) => {
                    return self.shared.note_faults(&meter.read(&self.sampling));
                }
                Ok(SamplerRequest::Begin(_)) | Err(RecvTimeoutError::Disconnected) => return,
            }
            if round < LOOKUPS_MAX {
                self.find_containers();
            }
            let readings = meter.read(&self.sampling);
            let usage = process_tree::usage(guard, &self.containers);
            let now = clock::now();
            let (at, cpu_seconds) = std::mem::replace(&mut before, (now, usage.cpu_seconds));
            let cores = (usage.cpu_seconds - cpu_seconds).max(0.0) / now.since(at).as_secs_f64().max(1e-3);
            let mut recording = lock(&self.shared.recording);
            let total = self.pauses.total();
            recording.paused = total - std::mem::replace(&mut paused, total);
            recording.add_gpus(now, &readings, f64::from(self.sampling.milli) / 1e3);
            recording.samples.measure(samples::CPU, now.since(began), cores);
            recording.samples.measure(samples::MEMORY, now.since(began), usage.memory_bytes);
            let has_same_memory =
                std::mem::replace(&mut memory_bytes, usage.memory_bytes) == usage.memory_bytes;
            let is_idle =
                cores == 0.0 && has_same_memory && readings.is_empty() && !recording.has_new_reports;
            let is_due = now >= recording.quiet_until && (!is_idle || idle_rounds % IDLE_ROUNDS == 0);
            drop(recording);
            self.shared.note_faults(&readings);
            if is_due || readings.iter().any(|reading| reading.fault.is_some()) {
                self.shared.publish(false);
            }
            idle_rounds = if is_idle { idle_rounds + 1 } else { 0 };
            if let Some(monitor) = &self.monitor {
                monitor.check_memory(Bytes(usage.memory_bytes as u64), || {
                    let began = clock::now();
                    let used = (began >= exact_due).then(|| usage.unreclaimable_memory())?;
                    exact_due = began + clock::now().since(began).scale(PAUSE_PER_EXACT_LOOK, 1);
                    Some(used)
                });
            }
        }
    }

    /// Waits for a request. Meanwhile, new reports are published as soon as there is a new snapshot, so that the peer
    /// can put them into the job's record with it. That covers the snapshots which have not waited for a [`Flusher`].
    fn wait(
        &mut self,
        orders: &Receiver<SamplerRequest>,
        until: Instant,
    ) -> Result<SamplerRequest, RecvTimeoutError> {
        loop {
            let began = clock::now();
            let mut pause = until.since(began);
            if let Some(spool) = &self.spool
                && lock(&self.shared.recording).has_reported
            {
                let snapshot = spool.last_snapshot().unwrap_or(self.snapshot);
                pause = pause.min(clock::now().since(began).scale(PAUSE_PER_POLL, 1).max(SNAPSHOT_POLL));
                let is_new = std::mem::replace(&mut self.snapshot, snapshot) != snapshot;
                if is_new && lock(&self.shared.recording).has_new_reports {
                    self.shared.publish(false);
                }
            }
            match orders.recv_timeout(pause.to_std()) {
                Ok(SamplerRequest::FirstReport) => {}
                Err(RecvTimeoutError::Timeout) if clock::now() < until => {}
                other => return other,
            }
        }
    }

    fn find_containers(&mut self) {
        let Some((daemon, names)) = &mut self.unfound else { return };
        names.retain(|name| container::pid(daemon, name).inspect(|pid| self.containers.push(*pid)).is_none());
    }
}

/// Passes the metrics in one stream of output on to the samples.
pub struct Listener {
    shared: Arc<SampleRecorder>,
    orders: SyncSender<SamplerRequest>,
    lines: MetricLines,
}

impl Listener {
    pub fn hear(&mut self, bytes: &[u8]) {
        self.lines.push(bytes, |line| {
            let mut recording = lock(&self.shared.recording);
            let after = clock::now().since(recording.began);
            recording.has_new_reports = true;
            if !std::mem::replace(&mut recording.has_reported, true) {
                // An error means that the thread has panicked.
                let _ = self.orders.try_send(SamplerRequest::FirstReport);
            }
            match line {
                Some(line) => recording.samples.report(after, line),
                None => recording.samples.ignore(&format!("a line is longer than {LINE_MAX} bytes")),
            }
        });
    }
}

impl std::fmt::Debug for Listener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.lines.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn energy_and_idle_time_follow_the_readings() {
        let at = |seconds| Instant(0) + Span::secs(seconds);
        let gpu = |busy, watts| Reading { utilization: Some(busy), watts: Some(watts), ..Reading::default() };
        let mut recording = Recording { samples: Samples::new(0, Span::secs(10)), ..Recording::default() };
        recording.add_gpus(at(10), &[gpu(0.0, 50.0), gpu(0.0, 50.0)], 0.5);
        recording.paused = Span::secs(4);
        recording.add_gpus(at(20), &[gpu(1.0, 350.0), gpu(0.0, 50.0)], 0.5);
        recording.add_energy(at(25));
        let samples = &recording.samples;
        assert_eq!((samples.energy_joules, samples.gpu_utilization()), (Some(3_500.0), Some(0.25)));
        assert_eq!((&samples.idle_ms[..], samples.resources.len()), (&[0, 16_000][..], 2));
    }
}
