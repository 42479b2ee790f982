//! The bugs that can be planted to show that the judge finds them.

use super::Form;

/// Bugs that the world can plant around the core: in the guard, the disk, the clock, the wire, the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bug {
    /// Attempts have no guard: nothing stops them at their deadline.
    NoGuard,
    /// The guard stops them half a grace too late.
    GuardLate,
    /// The guard's clock stands still while the machine is suspended.
    SuspendWithoutBoottime,
    /// The guard counts a renewal from its answer, not from its request.
    LeaseFromReply,
    /// The guard takes a renewal of any contact and incarnation for its own.
    AnyRenewal,
    /// Clocks are off by up to 400 thousandths, the core is told 10.
    Drift,
    /// A crash loses what the disk had confirmed.
    LyingDisk,
    /// Answers leave before their writes are on disk.
    AnswersUnsynced,
    /// A peer with an empty disk answers under its old store id.
    NewDiskAsOld,
    /// The boot number is not counted: nonces, ballots and operation numbers come again.
    BootForgotten,
    /// "Closed" and the run token are lost in a crash.
    ClosedLost,
    /// Some acceptor's yes is made up by the network: confirmed by less than a majority.
    ForgedAccept,
    /// A read is answered from one peer's last accepted value.
    StaleRead,
    /// Nobody remembers what was seen of a disk: one that is put back from an older copy is used on.
    NoQuarantine,
    /// An operator says of attempts that run that they have stopped for good.
    ConfirmedAlive,
    /// After a restart the data service collects garbage before it knows the pins.
    PinsForgotten,
    /// A fetch that failed is reported as done.
    ConfirmsUnfetched,
    /// A dataset that was not fetched is reported as present.
    GrantsUnfetched,
    /// A peer that hears nobody deletes its copies.
    UnpinsOnSilence,
    /// Unpinned trees are never deleted.
    NeverUnpins,
    /// The operator removes a member without waiting for its records to move.
    RemovesAtOnce,
    /// The attempts of machines that are declared lost keep running, without a supervisor.
    LostKeepRunning,
    /// Attempts start with an empty checkpoint folder.
    StartsOver,
    /// A verification reads nothing, and calls every tree that is there intact.
    TrustsItsDisk,
    /// A peer that is asked for a lost tree does not look into its cache.
    IgnoresCache,
    /// A job's exemption from expiry is cleared when it ends.
    KeepExpires,
    /// The members never hear of each other's tombstones of names.
    KeepsNames,
    /// A disk reports room however much it holds.
    EndlessDisk,
    /// A queued allocation runs its program as soon as it has nodes.
    OpenGate,
    /// A guard extends its grace period further than the record says.
    GraceUnrecorded,
    /// A pause ends as soon as the rebinding is proposed.
    ResumesUnchosen,
    /// A renewal of a later term ends the pause of an attempt that is still bound to the old one.
    ResumesOldTerm,
    /// Somebody's SIGCONT ends a pause.
    ResumesOnSignal,
    /// An older peer announces all of today's features.
    AnnouncesTooMuch,
}

impl Bug {
    pub const ALL: [Bug; 34] = [
        Bug::NoGuard,
        Bug::GuardLate,
        Bug::SuspendWithoutBoottime,
        Bug::LeaseFromReply,
        Bug::AnyRenewal,
        Bug::Drift,
        Bug::LyingDisk,
        Bug::AnswersUnsynced,
        Bug::NewDiskAsOld,
        Bug::BootForgotten,
        Bug::ClosedLost,
        Bug::ForgedAccept,
        Bug::StaleRead,
        Bug::NoQuarantine,
        Bug::ConfirmedAlive,
        Bug::PinsForgotten,
        Bug::ConfirmsUnfetched,
        Bug::GrantsUnfetched,
        Bug::UnpinsOnSilence,
        Bug::NeverUnpins,
        Bug::RemovesAtOnce,
        Bug::LostKeepRunning,
        Bug::StartsOver,
        Bug::TrustsItsDisk,
        Bug::IgnoresCache,
        Bug::KeepExpires,
        Bug::KeepsNames,
        Bug::EndlessDisk,
        Bug::OpenGate,
        Bug::GraceUnrecorded,
        Bug::ResumesUnchosen,
        Bug::ResumesOldTerm,
        Bug::ResumesOnSignal,
        Bug::AnnouncesTooMuch,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Bug::StartsOver => "starts-over",
            Bug::TrustsItsDisk => "trusts-its-disk",
            Bug::IgnoresCache => "ignores-cache",
            Bug::KeepExpires => "keep-expires",
            Bug::KeepsNames => "keeps-names",
            Bug::EndlessDisk => "endless-disk",
            Bug::OpenGate => "open-gate",
            Bug::GraceUnrecorded => "grace-unrecorded",
            Bug::ResumesUnchosen => "resumes-unchosen",
            Bug::ResumesOldTerm => "resumes-old-term",
            Bug::ResumesOnSignal => "resumes-on-signal",
            Bug::AnnouncesTooMuch => "announces-too-much",
            Bug::NoGuard => "no-guard",
            Bug::GuardLate => "guard-late",
            Bug::SuspendWithoutBoottime => "suspend-without-boottime",
            Bug::LeaseFromReply => "lease-from-reply",
            Bug::AnyRenewal => "any-renewal",
            Bug::Drift => "drift",
            Bug::LyingDisk => "lying-disk",
            Bug::AnswersUnsynced => "answers-unsynced",
            Bug::NewDiskAsOld => "new-disk-as-old",
            Bug::BootForgotten => "boot-forgotten",
            Bug::ClosedLost => "closed-lost",
            Bug::ForgedAccept => "forged-accept",
            Bug::StaleRead => "stale-read",
            Bug::NoQuarantine => "no-quarantine",
            Bug::ConfirmedAlive => "confirmed-alive",
            Bug::PinsForgotten => "pins-forgotten",
            Bug::ConfirmsUnfetched => "confirms-unfetched",
            Bug::GrantsUnfetched => "grants-unfetched",
            Bug::UnpinsOnSilence => "unpins-on-silence",
            Bug::NeverUnpins => "never-unpins",
            Bug::RemovesAtOnce => "removes-at-once",
            Bug::LostKeepRunning => "lost-keep-running",
        }
    }

    /// The features of the runs in which it is looked for.
    pub fn needs(self) -> &'static [Form] {
        match self {
            Bug::StartsOver => &[Form::Keys, Form::Checkpoints],
            Bug::GrantsUnfetched => &[Form::Keys, Form::Datasets],
            Bug::PinsForgotten | Bug::ConfirmsUnfetched | Bug::UnpinsOnSilence | Bug::NeverUnpins => {
                &[Form::Keys, Form::Files]
            }
            Bug::TrustsItsDisk => &[Form::Members, Form::Files],
            Bug::IgnoresCache => &[Form::Recover, Form::Files],
            Bug::KeepsNames | Bug::EndlessDisk => &[Form::Objects],
            Bug::AnnouncesTooMuch => &[Form::Upgrade],
            Bug::OpenGate => &[Form::Busy],
            Bug::GraceUnrecorded => &[Form::Grace],
            Bug::ResumesUnchosen | Bug::ResumesOldTerm | Bug::ResumesOnSignal => &[Form::Pause],
            Bug::RemovesAtOnce => &[Form::Members],
            Bug::LostKeepRunning => &[Form::Recover],
            _ => &[Form::Keys],
        }
    }

    /// A disk does not hold what it should, and nobody remembers marks: or the quarantine would hide the bug.
    pub fn of_a_disk(self) -> bool {
        use Bug::*;
        matches!(self, LyingDisk | AnswersUnsynced | NewDiskAsOld | BootForgotten | NoQuarantine)
    }

    pub fn named(name: &str) -> Option<Bug> {
        Bug::ALL.into_iter().find(|b| b.name() == name)
    }
}
