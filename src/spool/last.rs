//! The last snapshot of an attempt, which keeps its finished saves however it has ended.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use starling_host::clock;

use crate::copy::{self, Method, PARTIAL};
use crate::dir::{self, Dir};
use crate::observer::Evidence;
use crate::source::Source;
use crate::survey::{Item, Survey};
use crate::unfinished::{Doubts, Unfinished};
use crate::{BYPASSED, SAVED, SPOOL, Spool, barrier, commits, formats, names, queue, settings};

/// Set once the last snapshot is in the queue.
const TAKEN: &str = "last-taken";
const LAST_PART: &str = "last-part";
/// The job can write the number of its ranks.
const RANKS_MAX: u32 = 4_096;

/// How a rank's programs ended, from the best to the worst for the files that they were writing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Ending {
    /// They finished their work.
    Succeeded,
    /// They exited after a notice that came between two saves.
    Stopped,
    /// They exited after a notice that may have come during a save.
    Interrupted,
    /// They exited with an error.
    Failed,
    /// They were killed, or nobody knows.
    Killed,
}

/// What a supervisor notes when a rank has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// How many ranks share the spool.
    pub ranks: u32,
    /// How it ended.
    pub ending: Ending,
    /// New logs alone make no snapshot, because the job's record would take that for progress.
    pub needs_progress: bool,
}

impl Exit {
    const UNKNOWN: Self = Self { ranks: 1, ending: Ending::Killed, needs_progress: true };
}

/// With `lockstep`, every rank gives its part of the last snapshot. Whoever merges them decides whether it counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastPart {
    /// This rank ended in such a way that the snapshot counts only if some rank has advanced.
    pub needs_progress: bool,
    /// The part holds more than new logs.
    pub has_advanced: bool,
}

impl Spool {
    /// What [`Self::take_last`] has found in a spool with `lockstep`.
    pub fn last_part(&self) -> Option<LastPart> {
        self.open(SPOOL).ok()?.get(LAST_PART)
    }

    /// A supervisor notes how one rank has ended.
    pub fn note_exit(&self, rank: u32, exit: Exit) -> io::Result<()> {
        self.open(SPOOL)?.set(&format!("exit-{rank}"), &exit)
    }

    fn exit(&self, rank: u32) -> Option<Exit> {
        let name = format!("exit-{rank}");
        self.open(SPOOL).ok()?.get(&name).or_else(|| {
            // This is what older supervisors leave.
            let (ranks, is_orderly): (u32, bool) = Dir::open(&self.0).ok()?.get(&name)?;
            let ending = if is_orderly { Ending::Stopped } else { Ending::Killed };
            Some(Exit { ranks, ending, needs_progress: !is_orderly })
        })
    }

    /// Whether all of so many ranks have ended.
    pub fn have_exited(&self, ranks: u32) -> bool {
        (0..ranks).all(|rank| self.exit(rank).is_some())
    }

    fn worst_exit(&self) -> Exit {
        let first = self.exit(0).unwrap_or(Exit::UNKNOWN);
        let ranks = first.ranks.min(RANKS_MAX);
        (1..ranks).map(|rank| self.exit(rank).unwrap_or(Exit::UNKNOWN)).fold(first, |all, one| Exit {
            ranks,
            ending: all.ending.max(one.ending),
            needs_progress: all.needs_progress || one.needs_progress,
        })
    }

    /// Puts the finished saves into the spool, if there are new ones. The checkpoint folder is moved, and kept folders
    /// are copied. Call it only when no process of the attempt is left. It may be repeated.
    pub fn take_last(&self) -> io::Result<()> {
        self.queue_last()?;
        // The store can take over a file that has no second name.
        let _ = self.open(SPOOL).and_then(|spool| dir::remove(&spool.at(copy::CACHE)));
        Ok(())
    }

    fn queue_last(&self) -> io::Result<()> {
        let (spool, source) = match self.open(SPOOL).and_then(|spool| Ok((spool, self.source()?))) {
            Err(error) if dir::is_absent(&error) => return Ok(()),
            opened => opened?,
        };
        let exit = self.worst_exit();
        let has_crashed = exit.ending >= Ending::Failed;
        // A job that commits says itself when a save is finished.
        if [BYPASSED, TAKEN].iter().any(|name| spool.get::<bool>(name).is_some())
            || has_crashed && commits(&spool)
        {
            return Ok(());
        }
        let (settings, began) = (settings(&spool)?, clock::now());
        let mut survey = source.survey(settings.limits)?;
        // A gang whose commit has failed may lack a rank's files.
        let has_failed_commit = exit.ranks > 1 && barrier::rounds(&spool) > 0;
        if (!survey.compare(&spool) || has_failed_commit) && has_crashed {
            return Ok(());
        }
        let unfinished = unfinished(&source, &survey, &Evidence::read(&spool, exit.ranks), exit.ending);
        let unfinished = if settings.lockstep { unfinished.of_one_rank(&survey) } else { unfinished };
        let ended_during_a_save = || match unfinished.cause().filter(|_| !commits(&spool)) {
            Some(cause) => Err(io::Error::other(format!("the attempt ended during a save: {cause}"))),
            None => Ok(()),
        };
        let Some(mut left_out) = unfinished.leave_out(&source, &mut survey) else {
            return ended_during_a_save();
        };
        if exit.ending > Ending::Succeeded {
            left_out.extend(remove_torn_documents(&source, &mut survey));
        }
        let is_wanted = if settings.lockstep {
            let has_advanced = survey.has_advanced() && !survey.has_lost_its_saves(&spool);
            spool.set(LAST_PART, &LastPart { needs_progress: exit.needs_progress, has_advanced })?;
            true
        } else if survey.has_lost_its_saves(&spool) && exit.ending > Ending::Stopped {
            false
        } else if exit.needs_progress || !left_out.is_empty() {
            survey.has_advanced()
        } else {
            survey.files() > 0 && spool.get(SAVED) != Some(survey.fingerprint())
        };
        if !settings.lockstep && !survey.holds_progress() {
            // If its only save was left out, the job's owner must hear why there is no checkpoint.
            ended_during_a_save()?;
        }
        if !is_wanted {
            return Ok(());
        }
        let folder = if source.kept.is_empty() {
            for path in left_out.iter().rev() {
                let (parent, name) = source.dir.parent_of(path)?;
                dir::remove(&parent.at(name))?;
            }
            copy::prepare_in_place(&source, &survey)?;
            self.folder()
        } else {
            copy::copy(&source, &survey, &spool, Method::CopyOrLink)?;
            spool.at(PARTIAL)
        };
        let sequence = match settings.lockstep {
            true => crate::rounds::commit_number(barrier::rounds(&spool)).saturating_add(1),
            false => queue::next_sequence(&spool),
        };
        queue::push(&spool, &folder, sequence, false, began)?;
        // At worst, the same snapshot is taken again.
        let _ = spool.set(TAKEN, &true);
        Ok(())
    }
}

/// Settings and metrics hold no save back, but half of a JSON document would fail the program that reads it.
fn remove_torn_documents(source: &Source, survey: &mut Survey) -> Vec<PathBuf> {
    let mut torn = Vec::new();
    survey.0.retain(|path, item| {
        let is_torn = item.is_log()
            && item.is_changed()
            && path.extension().is_some_and(|extension| extension == "json")
            && source
                .read(path)
                .is_ok_and(|file| formats::is_whole(&file, path, item.meta.len()) == Some(false));
        torn.extend(is_torn.then(|| path.clone()));
        !is_torn
    });
    torn
}

fn unfinished(source: &Source, survey: &Survey, evidence: &Evidence, ending: Ending) -> Unfinished {
    if ending == Ending::Succeeded {
        return Unfinished::default();
    }
    let is_unseen = |item: &Item| item.modified() > evidence.seen_until;
    let is_doubtful = |path: &Path, item: &Item| {
        let (size, saved) = (item.meta.len(), item.saved.map(|(_, size)| size));
        let usual = evidence.sizes.get(&names::series(path)).copied().or(saved);
        let is_short = match ending {
            Ending::Killed | Ending::Interrupted if is_unseen(item) => {
                usual.map_or(ending == Ending::Killed, |usual| size < usual)
            }
            _ => size == 0 && usual > Some(0),
        };
        ending > Ending::Stopped && (is_short || evidence.open.contains(&item.stamp))
    };
    let is_at_rest = evidence.is_at_rest && !survey.new_saves().any(|(_, item)| is_unseen(item));
    let doubts = Doubts {
        file: &is_doubtful,
        missing_files: ending > Ending::Stopped && !is_at_rest,
        first_save: &|item| matches!(ending, Ending::Killed | Ending::Interrupted) && is_unseen(item),
    };
    Unfinished::find(source, survey, &doubts)
}
