//! Tests of the spool on real folders.

use std::os::unix::fs::{MetadataExt, symlink};
use std::time::{Duration, SystemTime};

use starling_base::{Instant, Span};

use super::automatic::PollOutcome;
use super::*;

mod flush;
mod gangs;
mod history;
mod saves;
mod slow_saves;
mod stumps;

const ALONE: Commit<'static> = Commit { folder: None, rank: 0, ranks: 1, patience: Span::secs(60) };
const LIMITS: Limits = Limits { bytes: 1_000, files: 10 };

fn spool(lockstep: bool) -> (Spool, tempfile::TempDir) {
    let folder = tempfile::tempdir().expect("a folder");
    let spool = Spool::at(folder.path().join("attempt"));
    spool.create(&Settings { limits: LIMITS, lockstep }).expect("created");
    (spool, folder)
}

fn write(path: PathBuf, text: &str) {
    fs::create_dir_all(path.parent().expect("a parent")).expect("a folder");
    fs::write(path, text).expect("written");
}

/// Saves a step. Each has another length, so that it is noticed within one tick of the clock.
fn save(spool: &Spool, step: usize) {
    write(spool.folder().join("step"), &"x".repeat(step));
}

/// Empties the spool, and returns each snapshot's number, whether it was committed, and its step.
fn drain(spool: &Spool) -> Vec<(u64, bool, usize)> {
    let next = || {
        let found = spool.next(0).expect("read")?;
        assert_eq!(spool.next(0).expect("read").as_ref(), Some(&found), "it stays until it is released");
        found.scan(LIMITS).expect("scanned");
        let step = fs::read(found.path.join("step")).expect("a step").len();
        spool.release(found.sequence).expect("released");
        Some((found.sequence, found.taken.committed, step))
    };
    std::iter::from_fn(next).collect()
}

const SCHEDULE: Schedule = Schedule { every: Span::secs(20), is_default: false };

/// In these tests nothing writes during a copy, so a pause would be needless.
struct NoPause;

impl Pauser for NoPause {
    fn pause(&mut self) -> io::Result<()> {
        panic!("a needless pause")
    }

    fn resume(&mut self) -> bool {
        false
    }
}

fn watcher_of(spool: &Spool) -> CheckpointWatcher {
    CheckpointWatcher::new(spool.clone(), (0, 1), SCHEDULE, 0, Box::new(NoPause))
}

/// Advances this test's clock.
fn after(span: Span) -> Instant {
    thread_local!(static NOW: std::cell::Cell<Instant> = const { std::cell::Cell::new(Instant(0)) });
    NOW.set(NOW.get() + span);
    NOW.get()
}

fn looks(watcher: &mut CheckpointWatcher) -> bool {
    (0..4).any(|_| watcher.look(after(Span::secs(20))) == PollOutcome::Taken)
}

fn ended(spool: &Spool, ending: Ending) {
    spool.note_exit(0, Exit { ranks: 1, ending }).expect("noted");
}

#[test]
fn the_spool_is_bounded_and_an_automatic_snapshot_replaces_no_commit() {
    let (spool, _folder) = spool(false);
    for step in 1..=4 {
        save(&spool, step);
        assert_eq!(spool.commit(&ALONE).expect("committed").sequence, step as u64);
    }
    let mut watcher = watcher_of(&spool);
    for step in 5..=7 {
        save(&spool, step);
        assert!(looks(&mut watcher));
    }
    assert_eq!(drain(&spool), [(3, true, 3), (4, true, 4), (7, false, 7)]);
    assert_eq!(spool.last_commit().expect("read"), 4);
}

#[test]
fn no_last_snapshot_is_taken_after_a_full_disk() {
    for (was_full, has_spare, expected) in [(false, true, 1), (true, true, 0), (true, false, 0)] {
        let (spool, _folder) = spool(false);
        if !has_spare {
            fs::remove_file(spool.shared().join(SPOOL).join(full_disk::SPARE_FLAG)).expect("removed");
        }
        save(&spool, 1);
        if was_full {
            spool.forgo_last().expect("noted");
        }
        ended(&spool, Ending::Failed);
        spool.take_last().expect("done");
        assert_eq!(drain(&spool).len(), expected);
    }
}

#[test]
fn an_unchanged_file_is_not_copied_again_and_a_rewritten_one_is() {
    let (spool, _folder) = spool(false);
    let weights = spool.folder().join("weights");
    let mut held = Vec::new();
    write(weights.clone(), "old");
    let mut snapshot = || {
        let sequence = spool.commit(&ALONE).expect("committed").sequence;
        let path = spool.next(sequence - 1).expect("read").expect("a snapshot").path.join("weights");
        // An open file keeps its inode number from being used again.
        held.push(fs::File::open(&path).expect("opened"));
        (path.metadata().expect("a file").ino(), fs::read_to_string(path).expect("read"))
    };
    // A file is reused only once its time stamp is in the past.
    let mut last = snapshot();
    assert!((0..900).any(|_| std::mem::replace(&mut last, snapshot()).0 == last.0));
    write(weights, "new");
    assert_eq!(snapshot().1, "new");
}

#[test]
fn a_periodic_snapshot_is_sealed_and_never_written_to_again() {
    let (spool, _folder) = spool(false);
    spool.create(&Settings { limits: Limits::NONE, lockstep: false }).expect("created");
    let weights = spool.folder().join("weights");
    let size = starling_data::SEALED_BYTES_MIN as usize;
    write(weights.clone(), &"x".repeat(size));
    assert!(looks(&mut watcher_of(&spool)));
    let copy = spool.next(0).expect("read").expect("a snapshot").path.join("weights");
    let mode = |path: &Path| path.metadata().expect("a file").mode();
    assert_eq!([mode(&copy) & 0o777, mode(&weights) & 0o200], [0o444, 0o200]);
    // Root could open it all the same.
    spool.drop_cache().expect("dropped");
    assert!(Dir::open(copy.parent().expect("a folder")).expect("opened").own_file("weights").is_none());
}

/// `starling chaos --power-cuts` found emptied copies in a last snapshot, although the job's own files were synced.
#[test]
fn copies_that_an_earlier_boot_had_not_synced_are_not_used() {
    for (left, is_marked) in [("\0\0\0", true), ("", false)] {
        let (spool, _folder) = spool(false);
        let values = spool.open(SPOOL).expect("opened");
        let step = spool.folder().join("step");
        save(&spool, 3);
        let cache = values.make(CACHE).expect("a cache");
        write(cache.at(survey::version(&step.metadata().expect("a file"))), left);
        if is_marked {
            values.set(copy::UNSYNCED_IN, &"an earlier boot").expect("set");
        }
        spool.commit(&ALONE).expect("committed");
        let snapshot = spool.next(0).expect("read").expect("a snapshot").path;
        assert_eq!(fs::read_to_string(snapshot.join("step")).expect("a step"), "xxx");
        assert_eq!(values.get::<String>(copy::UNSYNCED_IN), None, "another machine may use the cache");
    }
}

#[test]
fn links_into_the_folder_and_modification_times_survive() {
    let (old, _first) = spool(false);
    let (new, _second) = spool(false);
    let time = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
    for (name, seconds) in [("run/step-1000", 2_000), ("run/step-900", 1_000)] {
        write(old.folder().join(name), name);
        fs::File::open(old.folder().join(name)).expect("opened").set_modified(time(seconds)).expect("set");
    }
    symlink(old.folder().join("run/step-1000"), old.folder().join("run/latest")).expect("a link");
    old.commit(&ALONE).expect("committed");
    fs::rename(old.next(0).expect("read").expect("a snapshot").path, new.folder()).expect("restored");
    fs::remove_dir_all(old.root()).expect("removed");
    new.restored().expect("noted");
    assert_eq!(fs::read_to_string(new.folder().join("run/latest")).expect("it resolves"), "run/step-1000");
    let modified =
        |name| new.folder().join(name).metadata().and_then(|meta| meta.modified()).expect("a time");
    assert_eq!([modified("run/step-900"), modified("run/step-1000")], [time(1_000), time(2_000)]);
    assert_eq!(fs::read_dir(new.folder()).expect("listed").count(), 1, "the list of times is gone");
    assert!(!looks(&mut watcher_of(&new)), "a restored folder is not new");
}

#[test]
fn a_bad_commit_names_its_cause_and_changes_nothing() {
    let (spool, folder) = spool(false);
    let refused = |folder: Option<&Path>, kind, part: &str| {
        let error = spool.commit(&Commit { folder, ..ALONE }).expect_err(part);
        assert!(error.kind == kind && error.message.contains(part), "{error:?}");
    };
    refused(None, ErrorKind::Invalid, "there are no files in");
    refused(Some(&folder.path().join("absent")), ErrorKind::Invalid, "there is no folder");
    refused(Some(folder.path()), ErrorKind::Invalid, "would be moved away");
    save(&spool, 1_001);
    refused(None, ErrorKind::TooLarge, "data.checkpoint_bytes");
    let many = folder.path().join("many");
    for n in 0..11 {
        write(many.join(n.to_string()), "");
    }
    refused(Some(&many), ErrorKind::TooLarge, "data.checkpoint_files");
    assert!(many.join("0").exists() && drain(&spool).is_empty());
}

#[test]
fn a_committed_folder_is_moved_and_the_stale_checkpoint_folder_is_never_taken() {
    let (spool, folder) = spool(false);
    save(&spool, 1);
    let next = folder.path().join("next");
    write(next.join("step"), "xx");
    spool.commit(&Commit { folder: Some(&next), ..ALONE }).expect("committed");
    assert!(!next.exists() && !looks(&mut watcher_of(&spool)));
    ended(&spool, Ending::Stopped);
    spool.take_last().expect("nothing to take");
    assert_eq!(drain(&spool), [(1, true, 2)]);
}

#[test]
fn a_gang_commits_together_or_not_at_all() {
    let (spool, _folder) = spool(false);
    save(&spool, 1);
    let rank = |rank, patience| spool.commit(&Commit { rank, ranks: 3, patience, ..ALONE });
    let error = rank(1, Span::ZERO).expect_err("it is alone");
    assert!(error.message.contains("ranks 0, 2 did not commit within"), "{error}");
    // Rank 1 has gone on writing, so the round is over for the late ranks too.
    assert_eq!([rank(0, ALONE.patience), rank(2, ALONE.patience)], [Err(error.clone()), Err(error)]);
    assert!(drain(&spool).is_empty());
    let all = std::thread::scope(|scope| {
        [0, 1, 2].map(|n| scope.spawn(move || rank(n, ALONE.patience))).map(|call| call.join().expect("ends"))
    });
    assert!(all.iter().all(|one| *one == Ok(Committed { sequence: 1, files: 1, bytes: 1 })), "{all:?}");
    assert_eq!(drain(&spool), [(1, true, 1)]);
}

#[test]
fn ranks_with_separate_spools_number_their_snapshots_alike() {
    let (spool, _folder) = spool(true);
    save(&spool, 1_001);
    spool.commit(&ALONE).expect_err("it is too large, and counts all the same");
    for step in 1..=2 {
        save(&spool, step);
        spool.commit(&ALONE).expect("committed");
    }
    spool.commit(&Commit { patience: Span::ZERO, ..ALONE }).expect_err("none may be dropped to make room");
    ended(&spool, Ending::Stopped);
    spool.take_last().expect("taken");
    assert_eq!(
        drain(&spool),
        [(10_000_000_004, true, 1), (10_000_000_006, true, 2), (10_000_000_009, false, 2)]
    );
}

#[test]
fn a_periodic_snapshot_waits_until_the_saves_are_quiet_and_closed() {
    let (spool, _folder) = spool(false);
    let mut watcher = watcher_of(&spool);
    assert!(!looks(&mut watcher), "the folder is empty");
    save(&spool, 1);
    let writer = fs::File::options().append(true).open(spool.folder().join("step")).expect("opened");
    for _ in 0..3 {
        assert_eq!(
            watcher.look(after(Span::secs(20))),
            PollOutcome::HeldBack("step is open for writing".into())
        );
    }
    drop(writer);
    let _reader = fs::File::open(spool.folder().join("step")).expect("opened");
    assert!(looks(&mut watcher));
    assert!(!looks(&mut watcher), "nothing is new");
    for step in 2..6 {
        save(&spool, step);
        assert_eq!(watcher.look(after(Span::secs(1))), PollOutcome::HeldBack("step keeps changing".into()));
    }
    assert_eq!(drain(&spool), [(1, false, 1)]);
}

#[test]
fn ballots_keep_their_format_and_a_restarted_peer_repeats_the_last_tally() {
    let ballot = |step: u64, vote: &str| {
        serde_json::from_str::<SnapshotBallot>(&format!(
            r#"{{"vote":{vote},"after":{{"step":{step},"all":{{}}}}}}"#
        ))
        .ok()
    };
    let behind = ballot(1, "{}");
    let ahead = ballot(2, r#"{"objection":"busy","growing":1}"#);
    let repeated = SnapshotTally::of(&[behind.clone(), ahead.clone(), None]).unwrap();
    assert!(repeated.answers(&behind.unwrap()) && !repeated.answers(ahead.as_ref().unwrap()));
    assert_eq!(
        serde_json::to_string(&SnapshotTally::of(&[ballot(2, r#"{"has_files":true,"growing":1}"#), ahead]))
            .unwrap(),
        r#"{"step":3,"all":{"objection":"busy","is_over":false,"has_files":true,"has_changed":false,"wait":0,"growing":2,"sequence":0}}"#
    );
}

#[test]
fn a_job_that_commits_gets_a_last_snapshot_only_if_every_rank_exits_after_a_notice() {
    let (spool, _folder) = spool(false);
    spool.expect_commits().expect("noted");
    // Older supervisors note it like this.
    let note_exit =
        |rank: u32, orderly: bool| Dir::open(spool.root())?.set(&format!("exit-{rank}"), &(2, orderly));
    save(&spool, 1);
    let last = || {
        spool.take_last().expect("looked");
        drain(&spool)
    };
    note_exit(0, true).expect("noted");
    assert!(last().is_empty(), "the supervisor of rank 1 was killed");
    note_exit(1, false).expect("noted");
    assert!(last().is_empty(), "rank 1 was killed");
    note_exit(1, true).expect("noted");
    assert_eq!([last(), last()], [vec![(1, false, 1)], vec![]]);
}

#[test]
fn waiting_ends_with_durability_a_problem_or_fencing() {
    let (spool, _folder) = spool(false);
    let wait = |progress: Progress| {
        spool.publish(&progress).expect("published");
        spool.wait(5, Some(Span::ZERO)).map_err(|error| error.message)
    };
    let problem = |sequence| Some(Problem { sequence, why: "the disk is full".into() });
    assert_eq!(
        wait(Progress { listed: 5, durable: 4, problem: problem(6), ..Progress::default() }),
        Ok(false)
    );
    let stuck = |listed, above| wait(Progress { listed, stuck: problem(above), ..Progress::default() });
    assert!(stuck(5, 4).is_err_and(|e| e.contains("is full")));
    assert_eq!([stuck(4, 0), stuck(6, 5)], [Ok(false), Ok(false)]);
    assert_eq!(wait(Progress { durable: 6, ..Progress::default() }), Ok(true));
    assert!(
        wait(Progress { problem: problem(5), ..Progress::default() }).is_err_and(|e| e.contains("is full"))
    );
    assert!(wait(Progress { fenced: true, ..Progress::default() }).is_err_and(|e| e.contains("superseded")));
}

#[test]
fn progress_is_read_with_and_without_a_sole_holder() {
    let holder = |more: &str| {
        let text = format!(r#"{{"listed":2,"durable":2,"fenced":false,"problem":null{more}}}"#);
        serde_json::from_str::<Progress>(&text).expect("progress").sole_holder.map(|name| name.to_string())
    };
    assert_eq!([holder(""), holder(r#","sole_holder":"alpha""#)], [None, Some("alpha".into())]);
}

#[test]
fn links_that_the_job_makes_are_not_followed() {
    let (spool, folder) = spool(false);
    let outside = folder.path().join("outside");
    write(outside.join("snapshot-1-committed-1/step"), "private");
    let values = spool.shared().join(SPOOL);
    symlink(outside.join("snapshot-1-committed-1"), values.join("snapshot-1-committed-1")).expect("a link");
    let found = spool.next(0).expect("read").expect("claimed");
    assert_eq!(found.scan(LIMITS).map(drop).map_err(|error| error.kind), Err(ErrorKind::Invalid));
    spool.release(1).expect("released");

    fs::remove_dir(spool.folder()).expect("removed");
    symlink(&outside, spool.folder()).expect("a link");
    ended(&spool, Ending::Stopped);
    spool.take_last().expect("nothing to take");
    assert!(!looks(&mut watcher_of(&spool)) && drain(&spool).is_empty());

    fs::remove_dir_all(&values).expect("removed");
    symlink(&outside, &values).expect("a link");
    assert!(spool.next(0).is_err() && spool.publish(&Progress::default()).is_err());
    assert_eq!(fs::read_dir(&outside).expect("listed").count(), 1);
    assert!(outside.join("snapshot-1-committed-1/step").exists());
}

#[test]
fn a_rank_with_its_own_spool_tells_which_snapshots_are_of_its_checkpoint_folder() {
    let (spool, folder) = spool(true);
    let other = folder.path().join("other");
    write(other.join("step"), "x");
    spool.commit(&Commit { folder: Some(&other), ..ALONE }).expect("committed");
    spool.commit(&ALONE).expect("committed");
    let whole =
        [0, 10_000_000_002].map(|after| spool.next(after).expect("read").expect("a snapshot").whole_folder);
    assert_eq!(whole, [false, true]);
}

#[test]
fn no_rank_succeeds_unless_the_snapshot_is_queued() {
    let (spool, _folder) = spool(false);
    save(&spool, 1);
    // A folder in the counter's place makes the queue refuse the snapshot.
    write(spool.shared().join(SPOOL).join(SEQUENCE).join("file"), "");
    let rank = |rank, patience| spool.commit(&Commit { rank, ranks: 2, patience, ..ALONE });
    let all = std::thread::scope(|scope| {
        [0, 1].map(|n| scope.spawn(move || rank(n, ALONE.patience))).map(|call| call.join().expect("ends"))
    });
    assert!(all[0].is_err() && all[0] == all[1], "{all:?}");
    // Rank 0 dies between the second round's result and the queue.
    let result = Ok::<_, Error>(Committed { sequence: 1, files: 1, bytes: 1 });
    spool.open(SPOOL).expect("opened").set("result-2", &result).expect("set");
    assert!(rank(1, Span::ZERO).is_err_and(|error| error.message.contains("did not confirm")));
}
