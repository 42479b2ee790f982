//! Takes periodic snapshots, and says why when one is overdue.

use std::io;

use starling_base::text::words;
use starling_base::{Instant, Span};
use starling_data::Error;
use starling_host::clock;

use crate::copy::{self, Method, PARTIAL};
use crate::dir::Dir;
use crate::rhythm::Rhythm;
use crate::writers::Writers;
use crate::{BYPASSED, SPOOL, Spool, commits, not_taken, queue, settings};

/// The fingerprint that rank 0 wants the other nodes of a gang to confirm.
const PROPOSED: &str = "proposed";
/// Why a snapshot is overdue, or null.
const OVERDUE: &str = "overdue";
const CAUSE_BYTES_MAX: usize = 300;
const QUIET_MIN: Span = Span::millis(250);
const QUIET_MAX: Span = Span::secs(5);
/// Files beside an unfinished one may belong to the same save, so they must be quiet for this many periods.
const REST_PERIODS: u64 = 12;
/// A snapshot is overdue once it is late by its interval, kept within these bounds.
const LATE_MIN: Span = Span::secs(5);
const LATE_MAX: Span = Span::secs(300);
/// How long a job may take for its first save before it is told that it may be saving elsewhere.
const FIRST_SAVE_WITHIN: Span = Span::secs(1_800);
const NOTHING_SAVED: &str = "the job has saved nothing in its checkpoint folder. If it saves elsewhere, name that folder in `checkpoint`";

/// When periodic snapshots are taken.
#[derive(Debug, Clone, Copy)]
pub struct Schedule {
    /// The least time between two.
    pub every: Span,
    /// The job has not asked for them, so they end once it commits.
    pub is_default: bool,
}

impl Schedule {
    pub(crate) fn quiet(self) -> Span {
        self.every.scale(1, 4).clamp(QUIET_MIN, QUIET_MAX)
    }
}

/// The result of one look.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Look {
    Taken,
    NothingNew,
    Empty,
    HeldBack(String),
}

/// Watches the checkpoint folder from one node. Only that node can tell which files its processes have open.
#[derive(Debug)]
pub struct Watcher {
    spool: Spool,
    /// This node's number, and how many nodes share the folder. Node 0 takes the snapshots.
    node: u32,
    nodes: u32,
    schedule: Schedule,
    writers: Writers,
    rhythm: Rhythm,
    /// The rhythm of what remains without the unfinished saves.
    rest: Rhythm,
    /// What the last snapshot had to leave out, and since when the same has been left out.
    left_out: Option<(String, Instant)>,
}

fn confirmation(node: u32) -> String {
    format!("closed-{node}")
}

impl Watcher {
    /// A watcher for one of the nodes that share a spool. Only processes that started at `since` or later, in ticks
    /// since boot, can be the job's.
    pub fn new(spool: Spool, (node, nodes): (u32, u32), schedule: Schedule, since: u64) -> Self {
        let (writers, rhythm) = (Writers { since, with_mappings: true }, Rhythm::new(schedule.quiet()));
        let rest = Rhythm::new(schedule.quiet().scale(REST_PERIODS, 1));
        Self { spool, node, nodes, schedule, writers, rhythm, rest, left_out: None }
    }

    /// Takes snapshots until the process is killed.
    pub fn run(mut self) -> ! {
        if self.spool.has_rounds() {
            self.spool.run_rounds(self.schedule, self.writers);
        }
        let (every, quiet, started) = (self.schedule.every, self.schedule.quiet(), clock::now());
        let (mut pause, mut held_since, mut is_told) = (every, None, false);
        loop {
            std::thread::sleep(pause.to_std());
            let now = clock::now();
            let looked = self.look(now);
            // A large folder is looked at less often.
            let soon = quiet.scale(1, 20).max(clock::now().since(now).scale(4, 1)).min(quiet);
            let is_late = |since: Instant| now.since(since) >= every.clamp(LATE_MIN, LATE_MAX);
            held_since = matches!(looked, Ok(Look::HeldBack(_))).then(|| held_since.unwrap_or(now));
            let cause;
            (pause, cause) = match looked {
                _ if self.node > 0 => (soon, None),
                Ok(Look::Taken) => (every, None),
                Ok(Look::NothingNew) => (quiet, None),
                Ok(Look::Empty) => {
                    (quiet, (now.since(started) > every + FIRST_SAVE_WITHIN).then(|| NOTHING_SAVED.into()))
                }
                Ok(Look::HeldBack(cause)) => (soon, held_since.is_some_and(is_late).then_some(cause)),
                Err(error) => (every, Some(error.message)),
            };
            let left_out = self.left_out.clone().filter(|(_, since)| is_late(*since));
            let cause = cause.or(left_out.map(|(cause, _)| cause));
            if cause.is_some() != is_told && self.spool.set_overdue(cause.as_deref()).is_ok() {
                is_told = cause.is_some();
            }
        }
    }

    /// Takes a snapshot of the finished saves and the logs, if the job has advanced and is between two saves.
    pub(crate) fn look(&mut self, now: Instant) -> Result<Look, Error> {
        match self.try_look(now) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                Ok(Look::HeldBack(error.to_string()))
            }
            Err(error) if crate::dir::is_absent(&error) => Ok(Look::Empty),
            other => other.map_err(not_taken),
        }
    }

    fn is_needless(&self, spool: &Dir, lockstep: bool) -> bool {
        spool.get::<bool>(BYPASSED).is_some()
            || lockstep
            || self.schedule.is_default && commits(spool)
            || self.node > 0 && spool.get::<String>(PROPOSED) == spool.get(&confirmation(self.node))
    }

    fn try_look(&mut self, now: Instant) -> io::Result<Look> {
        let spool = self.spool.open(SPOOL)?;
        let (settings, sequence) = (settings(&spool)?, queue::next_sequence(&spool));
        if self.is_needless(&spool, settings.lockstep) {
            self.left_out = None;
            return Ok(Look::NothingNew);
        }
        let source = self.spool.source()?;
        let mut survey = source.survey(settings.limits)?;
        survey.compare(&spool);
        if !survey.has_advanced() {
            self.left_out = None;
            return Ok(if survey.files() == 0 { Look::Empty } else { Look::NothingNew });
        }
        let fingerprint = survey.fingerprint_of_saves();
        self.writers.mark(&source, &mut survey);
        if self.node > 0 {
            if !survey.new_saves().any(|(_, item)| item.is_open) {
                spool.set(&confirmation(self.node), &fingerprint)?;
            }
            return Ok(Look::NothingNew);
        }
        self.rhythm.observe(&survey, now);
        let unfinished = self.rhythm.unfinished(&source, &survey);
        // A file that grows for ever must not hold back the saves that are finished.
        let rest = unfinished.leave_out(&source, &mut survey);
        self.rest.observe(&survey, now);
        let is_ready = match unfinished.cause() {
            None => self.rhythm.is_between_saves(&survey),
            Some(_) => {
                rest.is_some()
                    && survey.has_advanced()
                    && survey.holds_progress()
                    && self.rest.is_between_saves(&survey)
            }
        };
        if !is_ready || survey.has_lost_its_saves(&spool) {
            let changing = survey
                .newest_save()
                .map(|(path, _)| format!("{:.120} keeps changing", path.to_string_lossy()));
            return Ok(Look::HeldBack(
                unfinished.cause().or(changing).unwrap_or_else(|| "the job has deleted its saves".into()),
            ));
        }
        if let Some(node) =
            (1..self.nodes).find(|node| spool.get(&confirmation(*node)).as_ref() != Some(&fingerprint))
        {
            spool.set(PROPOSED, &fingerprint)?;
            return Ok(Look::HeldBack(format!("node {node} has not confirmed that its files are closed")));
        }
        let _lock = spool.lock()?;
        let began = clock::now();
        // A commit may have held the lock meanwhile.
        if queue::next_sequence(&spool) != sequence {
            return Ok(Look::NothingNew);
        }
        copy::copy(&source, &survey, &spool, Method::Copy)?;
        queue::push(&spool, &spool.at(PARTIAL), sequence, false, began)?;
        let before = self.left_out.take();
        self.left_out =
            unfinished.cause().map(|cause| before.filter(|(old, _)| *old == cause).unwrap_or((cause, now)));
        self.rhythm = Rhythm::new(self.schedule.quiet());
        self.rest = Rhythm::new(self.schedule.quiet().scale(REST_PERIODS, 1));
        survey.note_as_saved(&spool).map(|()| Look::Taken)
    }
}

impl Spool {
    pub(crate) fn set_overdue(&self, cause: Option<&str>) -> io::Result<()> {
        self.open(SPOOL)?.set(OVERDUE, &cause.map(|cause| words(cause, CAUSE_BYTES_MAX)))
    }

    /// Why a periodic snapshot is overdue, while it is.
    pub fn overdue(&self) -> Option<String> {
        self.open(SPOOL).ok()?.get(OVERDUE)
    }
}
