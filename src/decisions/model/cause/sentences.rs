//! The words by which a stored or transmitted sentence names its cause.
//!
//! These words are a format, and never change. A new sentence opens with them and puts free text last, so that neither
//! shortening nor a user's text can change its cause.

use std::fmt::Display;

use Field::{Hold, Note, Reason, Start, Stop, Wait};
use Position::{First, Inside, Last, Second};
use starling_base::share::WHOLE_SHARE;

use super::Cause;

/// The field in which a sentence stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Field {
    /// [`crate::Outcome::Stopped`], or the reason for which a group is halted.
    Stop,
    /// A failed start, a withdrawn offer, or a cluster's refusal of a request.
    Start,
    /// [`crate::JobRecord::held`].
    Hold,
    /// [`crate::JobRecord::reason`].
    Reason,
    /// [`crate::AttemptSummary::note`].
    Note,
    /// A cluster's word on why it is closed or why a request waits.
    Wait,
}

/// Where the words stand in the sentence.
#[derive(Debug, Clone, Copy)]
enum Position {
    /// The words open the sentence.
    First,
    /// The words follow one other word, which is a program's name.
    Second,
    /// The words end the sentence.
    Last,
    /// Names stand before and after them.
    Inside,
}

/// A cause's first row has the words that this version writes. Of two rows that match, the earlier decides.
const TABLE: &[(Cause, Field, Position, &str)] = &[
    (Cause::GroupHalted, Stop, First, "drain: another group of its job has ended"),
    (Cause::GroupHalted, Stop, First, OTHER_GROUP_ENDED),
    (Cause::Cancelled, Stop, First, "its job was cancelled"),
    (Cause::Drained, Stop, First, "drain"),
    (Cause::Moved, Stop, First, "moved"),
    (Cause::Superseded, Stop, First, "superseded"),
    (Cause::Preempted, Stop, First, "preempted"),
    (Cause::Reservation, Stop, First, "stopped for reservation"),
    (Cause::NodeFailure, Stop, First, "node failure"),
    (Cause::NodeFailure, Stop, First, "its node"),
    (Cause::NodeRebooted, Stop, First, "the machine was restarted"),
    (Cause::SupervisorKilled, Stop, First, "its guard was killed"),
    (Cause::LeaseExpired, Stop, First, "lost contact"),
    (Cause::Stalled, Stop, First, "no progress within stall_timeout"),
    (Cause::SiteLimit, Stop, First, "time limit"),
    (Cause::DiskFull, Stop, First, "the disk was full"),
    (Cause::SchedulerStop, Stop, First, "ended by its scheduler"),
    (Cause::Requeued, Stop, First, "requeued by Slurm"),
    (Cause::SelfRequeued, Stop, First, "requeued by its script"),
    (Cause::Evicted, Stop, First, "Evicted"),
    (Cause::Evicted, Stop, First, "its pod was deleted"),
    (Cause::Evicted, Stop, First, "its pod is gone, and nobody saw how it ended"),
    (Cause::Evicted, Stop, First, "its supervisor was told to end, as at a shutdown"),
    (Cause::Recovered, Stop, First, RECOVERED),
    (Cause::Recovered, Hold, First, RECOVERED),
    (Cause::Held, Hold, Last, "asked for that"),
    (Cause::Paused, Reason, First, "paused or lost at"),
    (Cause::OutOfMemory, Note, First, "killed for memory"),
    (Cause::ProgramMissing, Start, First, "there is no program"),
    (Cause::ProgramHidden, Start, First, "the job cannot see the program"),
    (Cause::ProgramNotExecutable, Start, First, "the job cannot execute the program"),
    (Cause::ImageMissing, Start, First, "there is no image"),
    (Cause::ImageMissing, Start, First, "InvalidImageName"),
    (Cause::RegistryDown, Start, First, "the registry does not answer"),
    (Cause::DirectoryDown, Start, First, "the directory of Unix users does not answer"),
    (Cause::WorkdirMissing, Start, First, "the working directory"),
    (Cause::VolumeMissing, Start, First, "a file system is not available"),
    (Cause::VolumeMissing, Start, First, "a volume is not available"),
    (Cause::DiskFull, Start, First, "the disk was full"),
    (Cause::DiskFull, Start, First, "the disk is full"),
    (Cause::DiskFull, Start, First, "the disk has no free inodes"),
    (Cause::DiskFull, Start, First, "there is no room for the job's files"),
    (Cause::NodesCordoned, Start, First, "the nodes that could run it are cordoned"),
    (Cause::NodesCordoned, Start, First, LACKS_NODES),
    (Cause::NodesCordoned, Start, First, TOO_FEW_NODES_SUIT),
    (Cause::StillRecording, Start, First, "is still recording the end of an earlier attempt"),
    (Cause::StillRecording, Start, First, "an attempt that ended here is being recorded"),
    (Cause::MachinesChanged, Start, First, "its machines have changed"),
    (Cause::CapTooSmall, Start, First, "the tenant's cap is only"),
    (Cause::Cap, Start, First, "the tenant's cap"),
    (Cause::ProgramHidden, Start, Second, "No such file or directory (os error 2); job isolation hides"),
    (Cause::ProgramHidden, Start, Second, "Permission denied (os error 13); job isolation hides"),
    (Cause::ProgramMissing, Start, Second, "No such file or directory (os error 2)"),
    (Cause::VolumeMissing, Start, Inside, ") is not available on "),
    (Cause::SecretMissing, Start, Inside, " has no secret "),
    (Cause::PortTaken, Start, Inside, "is in use on this machine"),
    (Cause::ShareUsed, Start, Inside, WHOLE_SHARE),
    (Cause::NeedsRoom, Start, Last, "is created only when there is room"),
    (Cause::Cap, Wait, First, "the tenant's cap"),
    (Cause::Turn, Wait, First, "teammates take turns"),
    (Cause::Price, Wait, Inside, "would exceed the job's price_max"),
    // These quote a provider, which may be another mesh that speaks of its own quotas.
    (Cause::MachineNotJoined, Wait, Inside, "was not ready within"),
    (Cause::MachineNotStarted, Wait, First, "no machine is started for it now, because"),
    (Cause::GpuHours, Wait, Inside, "GPU-hours"),
    (Cause::GpusKept, Wait, First, "its buffer keeps"),
    (Cause::GpusKept, Wait, Inside, "GPUs are kept free for restarted jobs"),
    (Cause::Queued, Wait, First, "there is room, but it is kept for jobs ahead of it"),
    (Cause::OnDemand, Wait, First, "it starts machines if no cluster has room,"),
    (Cause::MachinesStarting, Wait, First, "it waits for machines that are being started"),
    (Cause::NodesCordoned, Wait, First, "all of its nodes are cordoned"),
    (Cause::DiskFull, Wait, First, "disk nearly full"),
    (Cause::DiskHangs, Wait, First, "its disk hangs"),
];

/// Why a group is told to halt, and the outcome of one that had not begun.
pub const OTHER_GROUP_ENDED: &str = "another group of its job has ended";
/// Opens the refusal of a job that waits for particular nodes.
pub const LACKS_NODES: &str = "does not fit without these nodes";
/// Opens the refusal of a job that some nodes cannot take.
pub const TOO_FEW_NODES_SUIT: &str = "too few of its nodes can take this job";
const RECOVERED: &str = "its record was recovered, and it may have run or ended on a lost cluster";

/// The sentence without the `node NAME: ` and `rank N: ` that backends put before it.
pub(super) fn without_place(text: &str) -> &str {
    let mut rest = text;
    for noun in ["node ", "rank "] {
        if let Some(after) = rest.strip_prefix(noun).and_then(after_one_word) {
            rest = after;
        }
    }
    rest
}

fn after_one_word(text: &str) -> Option<&str> {
    let (word, rest) = text.split_once(": ")?;
    (!word.contains(' ')).then_some(rest)
}

fn opens(text: &str, words: &str) -> bool {
    text.strip_prefix(words).is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', ':', ';']))
}

/// The causes whose words the sentence has, the most specific first.
fn read(field: Field, text: &str) -> impl Iterator<Item = Cause> {
    let text = if field == Start { without_place(text) } else { text };
    TABLE.iter().filter_map(move |&(cause, of, position, words)| {
        let is_there = of == field
            && match position {
                First => opens(text, words),
                Second => after_one_word(text).is_some_and(|rest| opens(rest, words)),
                Last => text.ends_with(words),
                Inside => text.contains(words),
            };
        is_there.then_some(cause)
    })
}

impl Cause {
    /// The words that name this cause in a sentence. A cause that is never stored as text has none.
    pub const fn words(self) -> &'static str {
        let mut row = 0;
        while row < TABLE.len() {
            if TABLE[row].0 as usize == self as usize {
                return TABLE[row].3;
            }
            row += 1;
        }
        ""
    }

    /// The sentence that opens with this cause's words, and goes on with `detail`.
    pub fn sentence(self, detail: impl Display) -> String {
        format!("{} {detail}", self.words())
    }

    /// Why an attempt was stopped, or a group halted.
    pub fn of_stop(text: &str) -> Self {
        Self::all_of_stop(text).next().unwrap_or(Self::Interrupted)
    }

    /// As [`Self::of_stop`], followed by the more general causes that released versions read in the same sentence.
    pub(crate) fn all_of_stop(text: &str) -> impl Iterator<Item = Self> {
        read(Stop, text)
    }

    /// Why a cluster could not start a job, gave it back or refused it, if its sentence names a cause.
    pub fn of_start(text: &str) -> Option<Self> {
        read(Start, text).next()
    }

    /// Why a cluster is closed or lets a request wait, if its sentence says more than the kind of the reason does.
    pub fn of_wait(text: &str) -> Option<Self> {
        read(Wait, text).next()
    }

    /// Why a job is held.
    pub fn of_hold(text: &str) -> Self {
        read(Hold, text).next().unwrap_or(Self::HeldAfterSetbacks)
    }

    /// The cause that a job's `reason` names. Only a pause is stored there.
    pub fn of_reason(text: &str) -> Option<Self> {
        read(Reason, text).next()
    }

    /// The cause that a cluster's note on an attempt's end names.
    pub fn of_note(text: &str) -> Option<Self> {
        read(Note, text).next()
    }
}

/// Every row, as a sentence that has its words and the cause that it must be read as.
#[cfg(test)]
pub(super) fn round_trips() -> impl Iterator<Item = (Cause, Option<Cause>)> {
    TABLE.iter().map(|&(cause, field, position, words)| {
        let text = match position {
            First => format!("{words} and more"),
            Second => format!("program: {words}"),
            Last => format!("something {words}"),
            Inside => format!("something {words} and more"),
        };
        (cause, read(field, &text).next())
    })
}
