//! Exhaustive models of the protocol, and the bugs that they find. docs/development/models.md says what is in them.
#![allow(
    dead_code,
    unused_imports,
    reason = "shared by the tests and the command, which read different parts of it"
)]
#![allow(clippy::disallowed_methods, reason = "the seconds of a run are shown to people")]

mod allocations;
mod ballots;
mod check;
mod command;
mod copies;
mod forgetting;
mod invariants;
mod keys;
mod lease;
mod moving;
mod names;
pub mod production;
mod quarantine;
mod quota;
mod register;
mod whole;

use check::{Report, Run};
pub use command::command;
use copies::Copies;
use forgetting::Forgetting;
pub use invariants::{ALL, sentence};
use invariants::{F1, F2, I1, I2, I3, I4, I5, I5_SHARE, I8, I8_COPY, K1, K2, O1};
use keys::Keys;
use lease::{Lease, Sizes};
use moving::Moving;
use names::Names;
use quarantine::Quarantine;
use quota::Quota;
use register::Register;
use whole::Whole;

/// A bug that can be put in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Bug {
    NoBallotCheck,
    AcceptorForgets,
    EarlyAnswer,
    NoWait,
    WaitWithoutDrift,
    TakeoverWithoutCondition,
    NonceReused,
    NonceLostInCrash,
    LeaseFromReply,
    MinorityConfirmation,
    PushedStart,
    NoGuard,
    ClosedLostInCrash,
    SuspendWithoutFence,
    MoveWithoutSeal,
    UnknownAsEmpty,
    InstallUnchosen,
    NewDiskAsOld,
    TombstoneAtMajority,
    LateCreate,
    RenewalOfNewIncarnationExtendsOld,
    RebindWithoutCondition,
    OldPlacementUnderNewIncarnation,
    GracesConfused,
    GuardExtendedFirst,
    ExtensionUnchecked,
    GoesOnBeforeRebind,
    GoesOnUnderOldTerm,
    SignalEndsPause,
    VouchesBeforeRenewal,
    VouchedLeaseRevoked,
    UnchosenTakeoverCounts,
    OldSeriesExtends,
    SpentWithoutShare,
    ShareRaisedBeforeLedger,
    ShareLoweredAtLedgerFirst,
    LoweredShareLostInCrash,
    OldShareMadeLate,
    ReclaimedByTime,
    ReclaimedWithoutCondition,
    ReboundUnknownToLedger,
    NoQuarantine,
    AnswersUnconfirmed,
    MarksForgotten,
    CopyTooYoung,
    StartsAreEnough,
    TwoJobsAtOneHome,
    RankNotKept,
    NewDiskBelieved,
    LetInUnprepared,
    LetInAtOnce,
    DroppedThoughOvertaken,
    UnrankedBesideNewDisk,
    RetryUnawareOfLoss,
    UnpinOnSilence,
    PinLostInCrash,
    ConfirmWithoutEntry,
    CopyNumberReused,
    RestoredDiskAsOld,
    LastCopyDropped,
    VotesUnloaded,
    VotesUnderAnyList,
    LoadsFromOne,
    GateCheckedOnce,
    ErasesUsedFolder,
    LoadsUnderOldList,
}

/// A bug, the model that it is put into, and the invariant that it must break there.
pub struct Known {
    pub bug: Bug,
    pub name: &'static str,
    pub model: &'static str,
    pub breaks: &'static str,
    pub says: &'static str,
}

const fn known(
    bug: Bug,
    name: &'static str,
    model: &'static str,
    breaks: &'static str,
    says: &'static str,
) -> Known {
    Known { bug, name, model, breaks, says }
}

/// All of them: first those of the basic protocol, then what the models found in production, those of quotas, of disks that
/// are put back, of keys, of copies of files, and of names. Some are limits that the protocol states.
pub const BUGS: [Known; 66] = [
    known(
        Bug::NoBallotCheck,
        "no-ballot-check",
        "register",
        I1,
        "an acceptor takes a ballot below its promise",
    ),
    known(
        Bug::AcceptorForgets,
        "acceptor-forgets",
        "register",
        I1,
        "an acceptor's disk loses what it promised",
    ),
    known(Bug::EarlyAnswer, "early-answer", "register", I1, "a swap is answered when one acceptor has it"),
    known(Bug::NoWait, "no-wait", "lease", I2, "a home takes over at once"),
    known(
        Bug::WaitWithoutDrift,
        "wait-without-drift",
        "lease",
        I2,
        "a home waits the grace, without the margin",
    ),
    known(
        Bug::TakeoverWithoutCondition,
        "takeover-without-condition",
        "lease",
        I2,
        "a takeover does not ask whether the timed nonce still stands",
    ),
    known(
        Bug::NonceReused,
        "nonce-reused",
        "lease",
        I2,
        "a renewal is sent again under its old nonce, and counts anew",
    ),
    known(Bug::NonceLostInCrash, "nonce-lost-in-crash", "lease", I2, "nonces begin again after a crash"),
    known(Bug::LeaseFromReply, "lease-from-reply", "lease", I2, "a renewal counts from its answer"),
    known(
        Bug::MinorityConfirmation,
        "minority-confirmation",
        "lease",
        I2,
        "a renewal counts when one acceptor has it",
    ),
    known(Bug::PushedStart, "pushed-start", "lease", I2, "an old message starts an attempt"),
    known(Bug::NoGuard, "no-guard", "lease", I2, "an attempt outlives its peer and its deadline"),
    known(
        Bug::ClosedLostInCrash,
        "closed-lost-in-crash",
        "lease-ends",
        I2,
        "\"closed\" is forgotten in a crash",
    ),
    known(
        Bug::SuspendWithoutFence,
        "suspend-without-fence",
        "suspend",
        I4,
        "a machine stands still, and the store takes an older epoch",
    ),
    known(
        Bug::MoveWithoutSeal,
        "move-without-seal",
        "moving",
        I1,
        "the old generation goes on after the seal",
    ),
    known(
        Bug::UnknownAsEmpty,
        "unknown-as-empty",
        "moving",
        I1,
        "a home without the record answers that it is empty",
    ),
    known(
        Bug::InstallUnchosen,
        "install-unchosen",
        "moving",
        I1,
        "a seal that one acceptor has is installed",
    ),
    known(
        Bug::NewDiskAsOld,
        "new-disk-as-old",
        "moving-lost-disk",
        I1,
        "a new disk answers as the one it replaces",
    ),
    known(
        Bug::TombstoneAtMajority,
        "tombstone-at-majority",
        "forgetting",
        I8_COPY,
        "homes forget when a majority has the end",
    ),
    known(
        Bug::LateCreate,
        "late-create",
        "forgetting",
        I8,
        "nothing refuses a late create of a forgotten job",
    ),
    known(
        Bug::RenewalOfNewIncarnationExtendsOld,
        "renewal-of-new-incarnation-extends-old",
        "lease-return",
        I2,
        "a renewal extends attempts that are bound to an older incarnation",
    ),
    known(
        Bug::RebindWithoutCondition,
        "rebind-without-condition",
        "lease-return",
        I2,
        "the cluster moves a binding though the record did not take the swap",
    ),
    known(
        Bug::OldPlacementUnderNewIncarnation,
        "old-placement-under-new-incarnation",
        "lease-return",
        I2,
        "a placement bound to an old incarnation is started under the new one",
    ),
    known(Bug::GracesConfused, "graces-confused", "lease", I2, "a job is freed after another job's grace"),
    known(
        Bug::GuardExtendedFirst,
        "guard-extended-first",
        "lease-grace",
        I2,
        "a guard is told of an extension before the record holds it",
    ),
    known(
        Bug::ExtensionUnchecked,
        "extension-unchecked",
        "lease-grace",
        I2,
        "a job is freed by a copy that lacks its extension",
    ),
    known(
        Bug::GoesOnBeforeRebind,
        "goes-on-before-rebind",
        "lease-pause",
        I2,
        "a paused attempt goes on before its rebinding is chosen",
    ),
    known(
        Bug::GoesOnUnderOldTerm,
        "goes-on-under-old-term",
        "lease-pause",
        I2,
        "a paused attempt goes on under its revoked lease term",
    ),
    known(
        Bug::SignalEndsPause,
        "signal-ends-pause",
        "lease-pause",
        I2,
        "a signal from another process ends a pause",
    ),
    known(
        Bug::VouchesBeforeRenewal,
        "vouches-before-renewal",
        "lease-pair",
        I2,
        "a cluster vouches for a lease that it has not renewed since its start",
    ),
    known(
        Bug::VouchedLeaseRevoked,
        "vouched-lease-revoked",
        "lease-pair",
        I2,
        "a cluster votes to revoke a lease that it vouches for",
    ),
    known(
        Bug::UnchosenTakeoverCounts,
        "unchosen-takeover-counts",
        "lease",
        I2,
        "a home times an incarnation's end from a takeover that was never chosen",
    ),
    known(
        Bug::OldSeriesExtends,
        "old-series-extends",
        "series",
        I2,
        "renewals of the old series extend an attempt whose record may be bound to the new one already",
    ),
    known(
        Bug::SpentWithoutShare,
        "spent-without-share",
        "quota",
        I5,
        "a cluster begins what no share covers",
    ),
    known(
        Bug::ShareRaisedBeforeLedger,
        "share-raised-before-ledger",
        "quota",
        I5,
        "a cluster spends more before the ledger says so",
    ),
    known(
        Bug::ShareLoweredAtLedgerFirst,
        "share-lowered-at-ledger-first",
        "quota",
        I5,
        "the ledger gives to others what the cluster still spends",
    ),
    known(
        Bug::LoweredShareLostInCrash,
        "lowered-share-lost-in-crash",
        "quota",
        I5,
        "a cluster forgets in a crash that it gave back",
    ),
    known(
        Bug::OldShareMadeLate,
        "old-share-made-late",
        "quota",
        I5_SHARE,
        "a change to a share is made once more after a newer one",
    ),
    known(
        Bug::ReclaimedByTime,
        "reclaimed-by-time",
        "quota",
        I5_SHARE,
        "a share is taken back although its contact may still be renewed",
    ),
    known(
        Bug::ReclaimedWithoutCondition,
        "reclaimed-without-condition",
        "quota",
        I5_SHARE,
        "a share is taken back although its cluster has changed it since",
    ),
    known(
        Bug::ReboundUnknownToLedger,
        "rebound-unknown-to-ledger",
        "quota",
        I5_SHARE,
        "an attempt moves to a contact that the ledger does not know of",
    ),
    known(
        Bug::NoQuarantine,
        "no-quarantine",
        "quarantine",
        I1,
        "a disk that is put back from an older copy is used on",
    ),
    known(
        Bug::AnswersUnconfirmed,
        "answers-unconfirmed",
        "quarantine",
        I1,
        "a peer answers before the others have said what they saw of its disk",
    ),
    known(
        Bug::MarksForgotten,
        "marks-forgotten",
        "quarantine",
        I1,
        "those who heard a mark forget it in a crash",
    ),
    known(
        Bug::CopyTooYoung,
        "copy-too-young",
        "quarantine",
        I1,
        "the copy holds all that the others have heard of (a stated limit)",
    ),
    known(
        Bug::StartsAreEnough,
        "starts-are-enough",
        "quarantine",
        I1,
        "a later start that was seen counts as more than the copy holds, and the copy is started twice (a limit, too)",
    ),
    known(Bug::TwoJobsAtOneHome, "two-jobs-at-one-home", "keys", K1, "a home takes a second job of a key"),
    known(
        Bug::RankNotKept,
        "rank-not-kept",
        "keys",
        K1,
        "a home takes a job below the rank that it promised",
    ),
    known(
        Bug::NewDiskBelieved,
        "new-disk-believed",
        "keys",
        K1,
        "a new disk's promise counts as the old one's",
    ),
    known(
        Bug::LetInUnprepared,
        "let-in-unprepared",
        "keys",
        K1,
        "after a loss a refused job is let in under any ballot",
    ),
    known(
        Bug::LetInAtOnce,
        "let-in-at-once",
        "keys",
        K1,
        "a refused job is let in while the lost disk's answers still count",
    ),
    known(
        Bug::DroppedThoughOvertaken,
        "dropped-though-overtaken",
        "keys",
        K2,
        "refusals drop a job that a later ballot counts on",
    ),
    known(
        Bug::UnrankedBesideNewDisk,
        "unranked-beside-new-disk",
        "keys",
        K1,
        "a job takes no rank since all answer, a new disk among them",
    ),
    known(
        Bug::RetryUnawareOfLoss,
        "retry-unaware-of-loss",
        "keys",
        K1,
        "a try that no home has is made again after a loss (a stated limit)",
    ),
    known(
        Bug::UnpinOnSilence,
        "unpin-on-silence",
        "copies",
        F1,
        "a holder unpins when its read times out, or on a retention floor",
    ),
    known(
        Bug::PinLostInCrash,
        "pin-lost-in-crash",
        "copies",
        F1,
        "a copy is confirmed before its pin is on disk",
    ),
    known(
        Bug::ConfirmWithoutEntry,
        "confirm-without-entry",
        "copies",
        F1,
        "a late confirmation lists a dropped copy again",
    ),
    known(
        Bug::CopyNumberReused,
        "copy-number-reused",
        "copies",
        F1,
        "a new copy gets the number of a dropped one",
    ),
    known(
        Bug::RestoredDiskAsOld,
        "restored-disk-as-old",
        "copies",
        F1,
        "a disk that is restored from a backup keeps its id",
    ),
    known(Bug::LastCopyDropped, "last-copy-dropped", "copies", F2, "two planners each drop the other copy"),
    known(Bug::VotesUnloaded, "votes-unloaded", "names", O1, "a new disk votes before it has the catalog"),
    known(
        Bug::VotesUnderAnyList,
        "votes-under-any-list",
        "names",
        O1,
        "a member votes whatever the proposer's member list",
    ),
    known(Bug::LoadsFromOne, "loads-from-one", "names", O1, "one member's catalog is enough for a new disk"),
    known(
        Bug::LoadsUnderOldList,
        "loads-under-old-list",
        "names",
        O1,
        "a new disk loads from members that do not know of it",
    ),
    known(
        Bug::GateCheckedOnce,
        "gate-checked-once",
        "allocations",
        I3,
        "a guard ignores the gate once it has the token",
    ),
    known(
        Bug::ErasesUsedFolder,
        "erases-used-folder",
        "allocations",
        I3,
        "a folder is erased although its token was taken",
    ),
];

/// The models by name: what runs them, small or large, with a bug or without.
pub const MODELS: [&str; 21] = [
    "register",
    "lease",
    "lease-register",
    "lease-return",
    "lease-ends",
    "lease-back",
    "lease-grace",
    "lease-pause",
    "lease-pair",
    "series",
    "suspend",
    "moving",
    "moving-far",
    "moving-lost-disk",
    "forgetting",
    "quota",
    "quarantine",
    "keys",
    "copies",
    "names",
    "allocations",
];

fn lease(name: &str, large: bool) -> Sizes {
    let base = Sizes {
        hold: [1, 2],
        wait: [2, 3],
        nonces: 2,
        incarnations: 2,
        epochs: 2,
        pending: 2,
        series: false,
        ends: false,
        suspends: false,
        extends: false,
        pauses: false,
        vouches: false,
    };
    match (name, large) {
        ("lease", false) => base,
        ("lease", true) => Sizes { hold: [2, 3], wait: [3, 4], nonces: 3, pending: 3, ..base },
        ("lease-return", false) => Sizes { incarnations: 3, ..base },
        ("lease-return", true) => Sizes { incarnations: 5, nonces: 4, ..base },
        ("lease-ends", false) => Sizes { ends: true, ..base },
        ("lease-ends", true) => Sizes { ends: true, incarnations: 3, nonces: 3, ..base },
        ("lease-back", false) => Sizes { epochs: 3, ..base },
        ("lease-back", true) => Sizes { epochs: 3, incarnations: 3, nonces: 3, ends: true, ..base },
        ("lease-grace", false) => Sizes { extends: true, incarnations: 3, ..base },
        ("lease-grace", true) => Sizes { extends: true, incarnations: 3, epochs: 3, nonces: 3, ..base },
        ("lease-pause", false) => Sizes { pauses: true, incarnations: 3, pending: 1, ..base },
        ("lease-pause", true) => Sizes { pauses: true, extends: true, incarnations: 3, epochs: 3, ..base },
        ("lease-pair", false) => Sizes { vouches: true, nonces: 1, ..base },
        ("lease-pair", true) => {
            Sizes { vouches: true, pauses: true, series: true, nonces: 1, pending: 1, ..base }
        }
        ("series", false) => Sizes { series: true, nonces: 1, pending: 1, ..base },
        ("series", true) => Sizes { series: true, nonces: 2, ..base },
        (_, false) => Sizes { suspends: true, nonces: 1, ..base },
        (_, true) => Sizes { suspends: true, incarnations: 3, ..base },
    }
}

/// Runs a model to its end, or, with a bug, until the invariant that it must break is broken.
pub fn run(name: &str, bug: Option<&Known>, large: bool) -> Option<Report> {
    let until = bug.map(|b| b.breaks);
    let bug = bug.map(|b| b.bug);
    let ballots = if large { 7 } else { 5 };
    let moving = Moving {
        ballots: if large { [3, 2] } else { [3, 1] },
        changes: if large { 3 } else { 2 },
        far: false,
        lost_disk: false,
        bug,
    };
    let name = MODELS.into_iter().find(|known| *known == name)?;
    let run = Run { name, until, threads: if large { 0 } else { 1 } };
    let small = if large { moving.ballots } else { [2, 1] };
    Some(match name {
        "lease-register" => run.check(Whole {
            ballots: if large { 4 } else { 3 },
            nonces: if large { 2 } else { 1 },
            hold: [1, 2],
            wait: [2, 3],
            bug,
        }),
        "register" => run.check(Register { ballots, bug }),
        "moving" => run.check(moving),
        "moving-far" => run.check(Moving { far: true, ..moving }),
        "moving-lost-disk" => run.check(Moving { lost_disk: true, ballots: small, ..moving }),
        "forgetting" => run.check(Forgetting { ballots: if large { 6 } else { 4 }, bug }),
        "quarantine" => run.check(Quarantine { ballots: if large { 4 } else { 3 }, starts: 3, bug }),
        "copies" => run.check(Copies { numbers: if large { 8 } else { 5 }, bug }),
        "allocations" => run.check(allocations::Allocations { bug }),
        "names" => run.check(Names { bug }),
        "quota" => run.check(Quota { changes: if large { 4 } else { 2 }, bug }),
        "keys" if large => {
            run.check(Keys { cases: &[[(0, 2), (1, 2)], [(1, 2), (1, 2)], [(1, 2), (2, 2)]], bug })
        }
        "keys" => run.check(Keys { cases: &[[(0, 2), (1, 1)], [(0, 1), (1, 2)], [(1, 2), (1, 1)]], bug }),
        other => run.check(Lease { sizes: lease(other, large), bug }),
    })
}
