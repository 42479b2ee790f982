//! Books this cluster's attempts, egress and capacity into the usage log, at the prices of their time.
//!
//! An attempt is booked when it starts, after each hour and when it ends. Its last line says how far it is booked, so
//! after a restart the ledger continues from there and counts nothing twice.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::Path;

use starling_base::{CompactCollect, Now, Span, WallTime};
use starling_model::record::measured::cost;
use starling_model::report::CapacityReport;
use starling_model::resources::{gpu, on_demand};
use starling_model::timestamp::to_rfc3339;
use starling_protocol::api::AttemptKey;
use starling_protocol::usage::AttemptUsage;

use super::entry::{Account, Capacity, Ending, Entry, Gap, Run, Start};
use super::{HOUR_MS, LOG, summary};
use crate::eventlog::{Lines, lines};

const FILE_BYTES: u64 = 4 << 20;
/// The most uncompressed files. They are kept few, because a query must parse them line by line.
const FILES: usize = 8;
/// The wall clock has been set if it differs this much from what the monotonic clock predicts.
const JUMP_MS: u64 = 60_000;
/// A longer stretch without a booking is taken for a wrong clock.
const STRETCH_MAX_MS: u64 = 90 * 24 * HOUR_MS;
/// A running peer books its capacity every hour, so after a longer silence it was not running.
const SILENCE_MAX_MS: u64 = 2 * HOUR_MS;
/// After a restart, backends have this long to report the attempts that ended in the meantime.
const SETTLE: Span = Span::secs(300);

/// Gives the energy in joules that an attempt's GPUs have used so far, if it is measured. It may block.
pub type Meter = Box<dyn Fn(AttemptKey) -> Option<f64> + Send>;

/// Gives what an attempt on rented machines has cost since it was last booked, in USD an hour. With true, it is booked now.
type RentRates = Box<dyn Fn(AttemptKey, bool) -> Option<f64> + Send>;

/// An attempt that has not ended.
struct OpenAttempt {
    /// The attempt's newest line in the log.
    last: Run,
    /// False after a restart, until it is known to be running still.
    confirmed: bool,
}

/// The writer of a usage log.
pub struct Ledger {
    lines: Lines,
    meter: Meter,
    rates: RentRates,
    site: CapacityReport,
    open: BTreeMap<AttemptKey, OpenAttempt>,
    /// Attempts whose end is booked, with the time until which that is remembered.
    ended: HashMap<AttemptKey, u64>,
    capacity_booked_ms: u64,
    opened: Now,
    now: Now,
    /// The hour in which every open attempt was last booked, and the file in which that ended.
    all_booked: (u64, u64),
    lost: u64,
    unsynced: bool,
    /// The log was empty when it was opened.
    is_new: bool,
}

fn gpus_of(site: &CapacityReport) -> BTreeMap<String, u64> {
    let mut gpus = BTreeMap::new();
    // On Kubernetes, declared nodes are those that an autoscaler has not added.
    let existing = site.nodes.iter().filter(|node| on_demand::pool_of(node).is_none());
    for node in existing.filter(|node| !node.declared || site.backend != "kubernetes") {
        if let Some(model) = &node.gpu_model {
            *gpus.entry(model.clone()).or_default() += u64::from(node.count) * u64::from(node.gpus);
        }
    }
    gpus
}

/// The lines that continue an attempt from `last` to `to_ms`, at least one. `metered` is its GPUs' energy by then,
/// and `rent` what it costs each hour on rented machines.
fn stretches(
    site: &CapacityReport,
    last: &Run,
    to_ms: u64,
    metered: Option<f64>,
    rent: Option<f64>,
) -> Vec<Run> {
    let to_ms = to_ms.max(last.at_ms);
    let whole_ms = (to_ms - last.at_ms) as f64;
    let gpus = last.gpus_milli as f64 / 1e3;
    let rated_watts = gpus * f64::from(gpu::watts(&last.account.model));
    let ran_ms = last.ran_ms as f64 + whole_ms;
    let measured = metered.filter(|joules| cost::is_possible(*joules, rated_watts, ran_ms) && whole_ms > 0.0);
    let watts = match measured {
        Some(joules) => (joules - last.gpu_joules as f64).max(0.0) / whole_ms * 1e3,
        None => rated_watts,
    };
    let mut runs: Vec<Run> = Vec::new();
    while runs.last().is_none_or(|run| run.at_ms < to_ms) {
        let before = runs.last().unwrap_or(last);
        let from_ms = before.at_ms;
        let at_ms = to_ms.min((from_ms / HOUR_MS + 1) * HOUR_MS);
        let seconds = (at_ms - from_ms) as f64 / 1e3;
        let joules = watts * seconds * f64::from(site.pue_milli) / 1e3;
        let usd = cost::usd(site, gpus, watts, rent, WallTime(from_ms), WallTime(at_ms));
        runs.push(Run {
            at_ms,
            from_ms,
            usd_micro: (usd * 1e6).round() as u64,
            joules: joules.round() as u64,
            measured: measured.is_some(),
            ran_ms: before.ran_ms.saturating_add(at_ms - from_ms),
            gpu_joules: before.gpu_joules.saturating_add((watts * seconds).round() as u64),
            start: None,
            end: None,
            ..before.clone()
        });
    }
    runs
}

impl Ledger {
    /// Continues the log in `dir`. `attempts` are all that the core has.
    pub fn open(
        dir: &Path,
        site: CapacityReport,
        attempts: Vec<AttemptUsage>,
        meter: Meter,
        now: Now,
    ) -> io::Result<Self> {
        let mut this = Self {
            lines: Lines::open(dir, LOG, FILE_BYTES, FILES)?.synced().archived(summary::coarsen),
            meter,
            rates: Box::new(|_, _| None),
            site,
            open: BTreeMap::new(),
            ended: HashMap::new(),
            capacity_booked_ms: now.wall.0,
            opened: now,
            now,
            all_booked: (0, 0),
            lost: 0,
            unsynced: false,
            is_new: false,
        };
        this.lines.keep_fine_from(0);
        this.recover(dir, &attempts)?;
        for ended in attempts.into_iter().filter(|attempt| attempt.end.is_some()) {
            this.note(ended, now);
        }
        this.book_all(now.wall.0);
        Ok(this)
    }

    fn recover(&mut self, dir: &Path, attempts: &[AttemptUsage]) -> io::Result<()> {
        let mut newest = BTreeMap::new();
        let mut capacity = None;
        let known: std::collections::HashSet<AttemptKey> =
            attempts.iter().map(|attempt| attempt.key).collect();
        for (_, path) in lines::files(dir, LOG)? {
            for line in lines::whole(&String::from_utf8_lossy(&std::fs::read(path)?)) {
                match serde_json::from_str::<Entry>(line) {
                    Ok(Entry::Run(run)) => {
                        let key = AttemptKey { job: run.job, epoch: run.epoch };
                        if run.end.is_none() {
                            newest.insert(key, run);
                        } else {
                            newest.remove(&key);
                            self.ended.extend(known.contains(&key).then_some((key, u64::MAX)));
                        }
                    }
                    Ok(Entry::Capacity(entry)) => capacity = Some(entry.at_ms),
                    // A query reports the lines that cannot be read.
                    _ => {}
                }
            }
        }
        let now_ms = self.now.wall.0;
        match capacity {
            Some(at_ms) if at_ms.abs_diff(now_ms) <= SILENCE_MAX_MS => self.capacity_booked_ms = at_ms,
            Some(at_ms) if at_ms < now_ms => {
                let from = to_rfc3339(WallTime(at_ms));
                let to = to_rfc3339(self.now.wall);
                let text = format!(
                    "nothing was recorded from about {from} to {to}, except for attempts that were already running"
                );
                self.gap(at_ms, text);
            }
            Some(_) => self.gap(now_ms, format!("the clock was set back to {}", to_rfc3339(self.now.wall))),
            None => self.is_new = true,
        }
        let (open, vanished): (Vec<_>, Vec<_>) = newest.into_iter().partition(|(key, _)| known.contains(key));
        if let Some(from_ms) = vanished.iter().map(|(_, last)| last.at_ms).min() {
            let attempts = starling_base::text::count(vanished.len(), "attempt");
            let from = to_rfc3339(WallTime(from_ms));
            self.gap(
                from_ms,
                format!("the end of {attempts} was not recorded, so some time after {from} is missing"),
            );
        }
        for (_, last) in vanished {
            self.book(&last, last.at_ms, Some(Ending::Other));
        }
        self.open = open
            .into_iter()
            .map(|(key, last)| (key, OpenAttempt { last, confirmed: false }))
            .compact_collect();
        Ok(())
    }

    /// Books an attempt's start or end, unless that is booked already.
    pub fn note(&mut self, attempt: AttemptUsage, now: Now) {
        self.advance(now);
        let key = attempt.key;
        let now_ms = now.wall.0;
        if self.ended.contains_key(&key) {
            return;
        }
        let last = match (self.open.remove(&key), attempt.started_at) {
            (Some(open), Some(started_at)) if open.last.before_start => {
                let held = self.book(&open.last, started_at.0.min(now_ms), None);
                self.start(&attempt, WallTime(held.at_ms))
            }
            (Some(open), _) => open.last,
            (None, started_at) => match started_at.or(attempt.held_at) {
                Some(at) => self.start(&attempt, at),
                None => return,
            },
        };
        match &attempt.end {
            Some((outcome, at)) => {
                self.book(&last, at.0.min(now_ms), Some(Ending::of(outcome)));
                self.ended.insert(key, now_ms + HOUR_MS);
            }
            None => drop(self.open.insert(key, OpenAttempt { last, confirmed: true })),
        }
    }

    fn start(&mut self, attempt: &AttemptUsage, started_at: WallTime) -> Run {
        // The start is by the clock of the attempt's node, which may be wrong.
        let at_ms = started_at.max(attempt.placed_at.unwrap_or(started_at)).min(self.now.wall).0;
        let queued_ms = attempt.queued_at.or(attempt.placed_at).map_or(at_ms, |at| at.0);
        let account = Account {
            tenant: attempt.tenant.clone(),
            user: attempt.user.clone().unwrap_or_default(),
            model: attempt.model.clone().unwrap_or_default(),
            inference: attempt.inference,
            priority: Some(attempt.priority),
        };
        let run = Run {
            at_ms,
            from_ms: at_ms,
            job: attempt.key.job,
            epoch: attempt.key.epoch,
            account,
            gpus_milli: attempt.gpus_milli,
            usd_micro: 0,
            joules: 0,
            measured: false,
            ran_ms: 0,
            gpu_joules: 0,
            start: attempt
                .started_at
                .map(|_| Start { waited_ms: at_ms.saturating_sub(queued_ms), first: attempt.first }),
            before_start: attempt.started_at.is_none(),
            end: None,
        };
        self.write(&Entry::Run(run.clone()));
        run
    }

    /// Books an attempt up to `to_ms`, and returns its newest line.
    fn book(&mut self, last: &Run, to_ms: u64, end: Option<Ending>) -> Run {
        let mut last = last.clone();
        if to_ms.saturating_sub(last.at_ms) > STRETCH_MAX_MS {
            let from = to_rfc3339(WallTime(last.at_ms));
            self.gap(
                to_ms,
                format!("an attempt seems to have run unrecorded since {from}, which is not counted"),
            );
            last.at_ms = to_ms;
        }
        let key = AttemptKey { job: last.job, epoch: last.epoch };
        let metered = (last.gpus_milli > 0 && !last.before_start && to_ms > last.at_ms)
            .then(|| (self.meter)(key))
            .flatten();
        let rent = (self.rates)(key, to_ms > last.at_ms);
        let mut runs = stretches(&self.site, &last, to_ms, metered, rent);
        if let Some(newest) = runs.last_mut() {
            newest.end = end;
            last = newest.clone();
        }
        for run in runs {
            self.write(&Entry::Run(run));
        }
        last
    }

    /// Gives every open attempt a new line, after which the older files are no longer needed for a restart.
    fn book_all(&mut self, to_ms: u64) {
        let first_file = self.lines.position().0;
        let lost = self.lost;
        let settled = self.now.mono.since(self.opened.mono) >= SETTLE;
        let mut all = std::mem::take(&mut self.open);
        for open in all.values_mut() {
            open.confirmed |= settled;
            open.last = self.book(&open.last, if open.confirmed { to_ms } else { 0 }, None);
        }
        self.open = all;
        self.book_capacity(to_ms);
        let now_ms = self.now.wall.0;
        self.ended.retain(|_, until_ms| *until_ms > now_ms);
        self.all_booked = (now_ms / HOUR_MS, self.lines.position().0);
        if self.lost == lost && self.sync().is_ok() {
            self.lines.keep_fine_from(first_file);
        }
    }

    fn capacity(&self, to_ms: u64) -> Capacity {
        let from_ms = self.capacity_booked_ms;
        Capacity { at_ms: to_ms.max(from_ms), from_ms, gpus: gpus_of(&self.site) }
    }

    fn book_capacity(&mut self, to_ms: u64) {
        let capacity = self.capacity(to_ms);
        self.capacity_booked_ms = capacity.at_ms;
        self.write(&Entry::Capacity(capacity));
    }

    /// Follows the clocks, and makes the bookings that are due.
    pub fn advance(&mut self, now: Now) {
        let expected_ms = self.now.wall.0 + now.mono.since(self.now.mono).as_millis();
        self.now = now;
        let now_ms = now.wall.0;
        if expected_ms.abs_diff(now_ms) > JUMP_MS {
            // Attempts are booked for the time that has really passed, and go on at the new time.
            self.book_all(expected_ms);
            for open in self.open.values_mut() {
                open.last.at_ms = now_ms;
            }
            self.capacity_booked_ms = now_ms;
            let from = to_rfc3339(WallTime(expected_ms));
            let to = to_rfc3339(now.wall);
            self.gap(
                now_ms,
                format!(
                    "the clock was set from {from} to {to}; totals are right, but peaks near then may not be"
                ),
            );
            self.book_all(now_ms);
        } else if now_ms / HOUR_MS != self.all_booked.0 {
            self.book_all(now_ms / HOUR_MS * HOUR_MS);
        } else if self.lines.position().0 >= self.all_booked.1 + FILES as u64 / 2 {
            self.book_all(now_ms);
        }
    }

    /// Takes the cluster's present nodes and prices.
    pub fn describe(&mut self, site: CapacityReport) {
        if gpus_of(&site) != gpus_of(&self.site) {
            self.book_capacity(self.now.wall.0);
        }
        self.site = site;
    }

    /// Books bytes that were sent, each with its tenant and the region of the cluster that received them.
    pub fn egress<'a>(&mut self, sent: impl Iterator<Item = (&'a str, Option<&'a str>, u64)>) {
        // One line for each tenant, because equal lines count once.
        let terms = &self.site.terms;
        let mut sums = BTreeMap::<&str, (u64, f64)>::new();
        for (tenant, region, bytes) in sent {
            let milli_per_gb =
                region.and_then(|to| terms.egress_to_milli.get(to)).unwrap_or(&terms.egress_milli);
            let sum = sums.entry(tenant).or_default();
            *sum = (sum.0 + bytes, sum.1 + bytes as f64 * *milli_per_gb as f64 / 1e6);
        }
        for (tenant, (bytes, usd_micro)) in sums {
            let at_ms = self.now.wall.0;
            let usd_micro = usd_micro.round() as u64;
            self.write(&Entry::Egress { at_ms, tenant: tenant.into(), bytes, usd_micro });
        }
    }

    /// Charges attempts on rented machines these rates, in place of the cluster's price.
    pub fn meter_rent(&mut self, rates: impl Fn(AttemptKey, bool) -> Option<f64> + Send + 'static) {
        self.rates = Box::new(rates);
    }

    /// Books what rented machines have cost while they had no jobs, in USD by pool.
    pub fn rent(&mut self, usd: BTreeMap<String, f64>) {
        for (pool, usd) in usd {
            self.write(&Entry::Rent { at_ms: self.now.wall.0, pool, usd_micro: (usd * 1e6).round() as u64 });
        }
    }

    /// Compresses the files that are older than `fine`.
    pub fn age(&mut self, fine: Span) -> io::Result<()> {
        if self.lines.rotate_if_old(self.now.wall, fine)? {
            self.book_all(self.now.wall.0);
        }
        self.lines.compress_old(self.now.wall, fine)
    }

    /// Notes that the cluster's disk was replaced. If the log was not carried over, it records that the earlier history
    /// is missing.
    pub fn follow_earlier_disk(&mut self) {
        if std::mem::take(&mut self.is_new) {
            let at = to_rfc3339(self.opened.wall);
            self.gap(0, format!("its disk was replaced, so its history before {at} is not counted"));
        }
    }

    /// Counts entries that never reached the ledger.
    pub(super) fn count_lost(&mut self, entries: u64) {
        self.lost += entries;
    }

    fn gap(&mut self, from_ms: u64, text: String) {
        tracing::warn!("usage history: {text}");
        let at_ms = self.now.wall.0;
        self.write(&Entry::Gap(Gap { at_ms, from_ms: from_ms.min(at_ms), text }));
    }

    fn write(&mut self, entry: &Entry) {
        let line = serde_json::to_string(entry).map_err(io::Error::other);
        self.lost += u64::from(line.and_then(|line| self.lines.append(&line)).is_err());
        self.unsynced = true;
    }

    /// Hands the lines to the system, so that they survive the end of the process.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.lines.flush()?;
        if self.lost > 0 {
            let lost = std::mem::take(&mut self.lost);
            let at = self.now.wall;
            let text = format!(
                "{lost} entries were lost before {}, because the disk was too slow or full",
                to_rfc3339(at)
            );
            self.gap(at.0, text);
        }
        self.lines.flush()
    }

    /// Waits until the lines are on disk.
    pub fn sync(&mut self) -> io::Result<()> {
        self.flush()?;
        if self.unsynced {
            self.lines.sync()?;
            self.unsynced = false;
        }
        Ok(())
    }

    /// Captures the log's current end and the usage that is not booked yet. Together they count everything exactly
    /// once, whatever is booked later.
    pub(super) fn snapshot(&mut self) -> Snapshot {
        let refused = self.flush().err();
        let now_ms = self.now.wall.0;
        let running = self.open.values().filter(|open| open.confirmed);
        let running = running.filter(|open| now_ms.saturating_sub(open.last.at_ms) <= STRETCH_MAX_MS);
        let rent = |run: &Run| (self.rates)(AttemptKey { job: run.job, epoch: run.epoch }, false);
        let runs = running.flat_map(|open| stretches(&self.site, &open.last, now_ms, None, rent(&open.last)));
        let mut unbooked: Vec<Entry> = runs.map(Entry::Run).collect();
        unbooked.push(Entry::Capacity(self.capacity(now_ms)));
        Snapshot { end: self.lines.position(), unbooked, refused }
    }
}

/// The state of a log at one moment.
pub(super) struct Snapshot {
    /// The number and the length of its newest file.
    pub end: (u64, u64),
    pub unbooked: Vec<Entry>,
    /// Why the newest lines are not in that file.
    pub refused: Option<io::Error>,
}
