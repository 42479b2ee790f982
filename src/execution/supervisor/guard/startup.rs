//! Starts an attempt's ranks, after its guard (supervisor) has obtained all that they need: exclusive permission to
//! start them, a lease, secrets and an image.
//!
//! Each step returns the reason why the attempt does not start. No rank is forked before the watchdog thread, which
//! enforces the lease, runs.

use starling_base::Span;
use starling_base::text::node_list;
use starling_os::{clock, processes};

use super::leases::deadline::Deadline;
use super::logs::{RotatingFile, Stream};
use super::monitoring::monitor::Monitor;
use super::monitoring::sampler::Sampler;
use super::remote::{Asker, What};
use super::{Guard, Rank, checkpoints, notice_of, own_log, pod, ranks};
use crate::attempts::folder::{Guarded, Started};
use crate::attempts::heartbeat::Heartbeat;
use crate::isolation::Confinement;
use crate::isolation::sandbox::Sandbox;
use crate::resources::limits::Limits;

/// The longest wait for a program to be executed. Only a file system that hangs takes so long.
const EXEC_TIME_MAX: Span = Span::secs(30);

impl Guard {
    /// Starts every rank, or returns why the attempt does not start.
    pub(super) fn start_ranks(&mut self) -> Result<(), String> {
        if !self.spec.is_scheduled() && clock::boot_id().ok().as_deref() != Some(self.spec.boot.as_str()) {
            return Err("the machine restarted before the job started".into());
        }
        let awaits_gang = self.awaits_volumes_of_gang();
        if self.spec.remote.is_some() {
            if self.spec.remote.as_ref().is_some_and(|r| r.begin) {
                self.check_volumes_first()?;
                self.ask_to_begin()?;
            } else if awaits_gang {
                self.check_volumes_first()?;
            }
            self.await_first_answer()?;
        }
        self.obtain_group_addresses()?;
        self.obtain_secrets()?;
        self.tick();
        self.check_start()?;
        // No rank may start before every node has checked its volumes. The first node waits for all others, and they
        // wait only for the first, so that few files are read.
        if awaits_gang && self.spec.first_rank == 0 {
            self.await_checks(1..self.spec.guards())?;
        }
        let own = processes::own().map_err(|e| format!("the supervisor cannot read /proc: {e}"))?;
        let cgroup = self.cgroup.as_ref().map(|c| c.path().to_owned());
        crate::streams::inside::visits::write_guarded(&self.dir, Guarded { guard: own, cgroup })
            .map_err(|e| format!("the supervisor cannot write to the attempt's folder: {e}"))?;
        if awaits_gang {
            self.await_checks(0..1)?;
        }
        self.pull_image()?;
        self.check_volumes()?;
        self.watch_containers()?;
        self.pick_ports()?;
        self.memory_alarm = Limits::set_up(&self.spec)?;
        let mut warnings = self.opening_warnings();
        self.sandbox = Sandbox::prepare(Confinement::read(self.dir.path())?.as_ref())?;
        warnings.extend(self.sandbox.warning.take());
        warnings.extend(crate::container::shared_memory::share(&mut self.spec, &self.dir));
        warnings.extend(self.warning_of_pods());
        // If this fails, the rank merely copies the restored files into its snapshots.
        if let Some(share) = checkpoints::share(&self.spec) {
            let _ = share.spool.note_new_owner();
        }
        self.start_deadline_threads(own)?;
        // No thread can be started once the sandbox has started, so all threads start here.
        self.monitor = Monitor::start(&self.spec, &self.dir, &self.wake, own.start, &self.pauses)
            .map_err(|e| format!("the supervisor cannot start its monitor thread: {e}"))?;
        self.sampler = Sampler::new(&self.spec, &self.dir, self.monitor.clone(), self.pauses.clone());
        self.flusher = self.sampler.as_ref().and_then(|sampler| sampler.flusher(&self.spec));
        self.serve_pauses(own).map_err(|e| format!("the supervisor cannot start a thread: {e}"))?;
        self.start_syncer().map_err(|e| format!("the supervisor cannot start a thread: {e}"))?;
        self.sandbox.start()?;
        let latest = self.deadline.map_or(clock::now() + EXEC_TIME_MAX, |d| d.kill_at());
        let mut output = self.open_output_files(latest.min(clock::now() + EXEC_TIME_MAX));
        let mut starting = Vec::new();
        for index in 0..self.spec.ranks.len() {
            let rank = ranks::launch::start(&self.dir, &index.to_string(), self.spec.inherit, &self.secrets)
                .map_err(|e| format!("rank {index} could not be forked: {e}"))?;
            self.has_forked = true;
            starting.push(rank);
        }
        for (index, rank) in starting.into_iter().enumerate() {
            let latest = self.deadline.map_or(clock::now() + EXEC_TIME_MAX, |d| d.kill_at());
            rank.wait(latest.min(clock::now() + EXEC_TIME_MAX))
                .map_err(|reason| format!("rank {index}: {reason}"))?;
            if index == 0 {
                for text in pod::warnings() {
                    checkpoints::warn(&rank.warnings, &text);
                }
                for text in warnings.iter().chain(&output.warnings) {
                    checkpoints::warn(&rank.warnings, text);
                }
                self.forwarding.addresses.warn_to(&rank.warnings);
            }
            let stream = |pipe, name, to| {
                let number = u64::from(self.spec.first_rank) + index as u64;
                let path = self.dir.logs().join(format!("rank-{number}.{name}"));
                let file = RotatingFile::new(path, self.spec.log_bytes, self.spec.log_files);
                if self.spec.echo { Stream::for_pod(pipe, to) } else { Stream::new(pipe, file) }
            };
            let out = stream(rank.stdout, "out", rustix::stdio::stdout());
            let out = out.map_err(|e| format!("the job's standard output cannot be read: {e}"))?;
            let err = stream(rank.stderr, "err", rustix::stdio::stderr());
            let err = err.map_err(|e| format!("the job's standard error cannot be read: {e}"))?;
            let [out_file, err_file] = std::mem::take(&mut output.files);
            let streams = [out.copying(out_file), err.copying(err_file)].map(|stream| {
                stream
                    .masking(self.secret_patterns.clone())
                    .heard_by(self.sampler.as_ref().map(Sampler::listener))
            });
            self.ranks.push(Rank { pid: rank.pid, status: None, streams });
        }
        let at = clock::wall();
        self.running_since = Some((clock::now(), at));
        self.heartbeat = Heartbeat::start(&self.dir);
        let started = Started { at, nodes: self.nodes() };
        if let Err(error) = self.dir.write_started(&started) {
            // On a full disk the job runs all the same, and the file `ended` will have the time of its start.
            own_log::note(&format!("{} could not be marked as started: {error}", self.spec.key));
        }
        self.tell_peer(What::Started(started));
        if let Some(sampler) = &self.sampler {
            sampler.begin();
        }
        if let Some(monitor) = &self.monitor {
            monitor.note_activity();
        }
        Ok(())
    }

    /// The nodes of the whole attempt, from the variable that Slurm sets for its batch step and its tasks.
    fn nodes(&self) -> Option<String> {
        let list = if self.spec.inherit { std::env::var("SLURM_JOB_NODELIST").ok() } else { None };
        list.filter(|l| !l.is_empty()).map(|l| node_list(&l))
    }

    /// Asks the peer for permission to start the rank. A scheduler may have started two guards for one rank, so the
    /// peer chooses one, once and durably. No rank of a gang gets permission before all its guards have asked.
    fn ask_to_begin(&mut self) -> Result<(), String> {
        let patience = self.spec.remote.as_ref().map_or(Span::ZERO, |r| r.patience);
        let mut until = clock::now() + patience;
        loop {
            let told = self.asker.as_mut().and_then(Asker::begin);
            if told.as_ref().is_some_and(|t| t.stop.is_some()) || self.dir.stop().is_ok_and(|s| s.is_some()) {
                return Err("the attempt was stopped before the job started".into());
            }
            match told.as_ref().map(|t| t.may) {
                Some(Some(false)) => return Err("another supervisor already runs this attempt".into()),
                Some(Some(true)) => {
                    let (master, nodes) = told.map(|t| (t.master, t.nodes)).unwrap_or_default();
                    pod::name_hosts(self.spec.key, &nodes)?;
                    return pod::address(&self.dir, &mut self.spec, master.as_deref())
                        .map_err(|e| format!("the supervisor cannot write to the attempt's folder: {e}"));
                }
                // The peer answers, but other guards of the gang have yet to ask.
                Some(None) => {
                    if let Some(revision) = told.and_then(|told| told.files?.revision) {
                        self.revise(&revision)?;
                    }
                    until = clock::now() + patience;
                }
                None => {}
            }
            if clock::now() >= until || !self.signals.take().is_empty() {
                let why = self.asker.as_ref().map(Asker::trouble).unwrap_or_default();
                return Err(format!("the supervisor cannot reach its peer from this node: {why}"));
            }
            std::thread::sleep(Span::millis(200).to_std());
        }
    }

    /// Waits until the peer has said how old the lease's last renewal is, unless the attempt needs no lease. A remote
    /// guard shares no clock with its peer, so it has no deadline before that.
    fn await_first_answer(&mut self) -> Result<(), String> {
        let Some(grace) = self.spec.grace else { return Ok(()) };
        let patience = self.spec.remote.as_ref().map_or(Span::ZERO, |r| r.patience);
        let until = clock::now() + patience;
        loop {
            let answer = self.asker.as_mut().and_then(Asker::ask);
            if let Some(renewed_at) = answer.as_ref().and_then(|a| a.renewed_at) {
                self.deadline = Some(Deadline::new(grace, notice_of(&self.spec), renewed_at));
                return Ok(());
            }
            if answer.is_some_and(|a| a.stop.is_some()) || self.dir.stop().is_ok_and(|s| s.is_some()) {
                return Err("the attempt was stopped before the job started".into());
            }
            if let Some(at) = self.unlimited_since() {
                self.deadline = Some(Deadline::new(grace, notice_of(&self.spec), at));
                return Ok(());
            }
            if clock::now() >= until || !self.signals.take().is_empty() {
                let why = self.asker.as_ref().map(Asker::trouble).unwrap_or_default();
                return Err(format!("the supervisor cannot reach its peer from this node: {why}"));
            }
            std::thread::sleep(Span::millis(100).to_std());
        }
    }
}
