//! Tests of which files count as finished saves, and of kept folders.

use std::io::Write;

use super::*;

const ZIP: &str = "PK\x03\x04 tensors PK\x05\x06..................";
const HALF_ZIP: &str = "PK\x03\x04 ten";

fn put(folder: &Path, files: &[(&str, &str)]) {
    files.iter().for_each(|(name, text)| write(folder.join(name), text));
}

/// The files of the next snapshot, which is released.
fn stored(spool: &Spool) -> String {
    let Some(found) = spool.next(0).expect("read") else { return String::new() };
    let survey = source::Source::whole(&found.path).and_then(|all| all.survey(Limits::NONE)).expect("listed");
    spool.release(found.sequence).expect("released");
    let files = survey.0.iter().filter(|(path, item)| !item.meta.is_dir() && !Times::is_list(path));
    files.map(|(path, _)| path.to_string_lossy()).collect::<Vec<_>>().join(" ")
}

/// The last snapshot of an attempt that restored some files, wrote others, and ended before anybody had looked.
fn last(restored: &[(&str, &str)], written: &[(&str, &str)], ending: Ending) -> String {
    let (spool, _folder) = spool(false);
    put(&spool.folder(), restored);
    spool.restored().expect("restored");
    put(&spool.folder(), written);
    ended(&spool, ending);
    spool.take_last().map_or_else(|error| error.to_string(), |()| stored(&spool))
}

#[test]
fn a_crash_keeps_the_finished_saves_and_no_torn_one() {
    use Ending::{Failed, Killed};
    assert_eq!(last(&[], &[("state", "40")], Failed), "state");
    assert!(last(&[], &[("state", "4")], Killed).ends_with("state was not written to its end"));
    let documents = [("a.pt", ZIP), ("config.json", "{\"a"), ("metrics.json", "{}\n{\"a")];
    assert_eq!(last(&[], &documents, Failed), "a.pt metrics.json");
    assert_eq!(last(&[("state", "9")], &[("state", "40")], Killed), "state");
    assert_eq!(last(&[], &[("e1.pt", ZIP), ("e2.pt", HALF_ZIP), ("opt2.pt", ZIP)], Killed), "e1.pt");
    assert_eq!(last(&[], &[("last.pt", ZIP), ("last.tmp", HALF_ZIP)], Killed), "last.pt");
    assert!(last(&[], &[("step-1/a", ZIP), ("step-1/b", HALF_ZIP)], Failed).contains("during a save"));
    assert_eq!(
        last(&[], &[("step-1/a", ZIP), ("step-1/b", ZIP), ("step-2/a", ZIP)], Failed),
        "step-1/a step-1/b"
    );
    assert!(last(&[], &[("checkpoint-5/training_args.bin", ZIP)], Failed).ends_with("is incomplete"));
    let (old, anew) =
        ([("a.csv", "1\n2\n"), ("b.txt", "1\n2\n")], [("a.csv", "3"), ("b.txt", "3"), ("c.pt", ZIP)]);
    assert_eq!(last(&old, &anew, Killed), "a.csv b.txt c.pt");
    let overwritten = last(&[("last.pt", ZIP)], &[("last.pt", HALF_ZIP), ("results.csv", "1\n")], Failed);
    assert_eq!(overwritten, "the attempt ended during a save: last.pt was not written to its end");
    let tensors = "\x1c\0\0\0\0\0\0\0{\"w\":{\"data_offsets\":[0,4]}}1234";
    assert_eq!(
        last(&[], &[("1.safetensors", tensors), ("2.safetensors", &tensors[..38])], Killed),
        "1.safetensors"
    );
}

#[test]
fn new_logs_are_no_progress_but_new_results_are() {
    let logs = ["events.out.tfevents.17.n.0", "train.log", ".hydra/overrides.yaml", "version_1/hparams.yaml"];
    let (save, logs) = ([("last.pt", ZIP)], logs.map(|name| (name, "x")));
    assert_eq!(last(&save, &logs, Ending::Failed), "");
    assert_eq!(last(&save, &logs[1..2], Ending::Stopped), "last.pt train.log");
    assert_eq!(last(&save, &[("results.jsonl", "{}\n")], Ending::Killed), "last.pt results.jsonl");
}

#[test]
fn what_was_seen_closed_survives_a_killed_supervisor_and_what_was_open_does_not() {
    let (spool, _folder) = spool(false);
    let mut observer = Observer::new(spool.clone(), 0, 0);
    let mut saving = |seconds| observer.look(after(Span::secs(seconds))).expect("looked").saving;
    assert_eq!(saving(0), Saving::No);
    put(&spool.folder(), &[("weights-1", "whole")]);
    assert_eq!([saving(1), saving(1), saving(1)], [Saving::Yes, Saving::Yes, Saving::No]);
    let mut open = fs::File::create(spool.folder().join("weights-2")).expect("created");
    open.write_all(b"the first half").expect("written");
    assert_eq!([saving(1), saving(5), saving(5)], [Saving::Yes, Saving::Yes, Saving::Stuck]);
    drop(open);
    saving(0);
    spool.take_last().expect("taken");
    assert_eq!(stored(&spool), "weights-1");
    let text = r#"{"open":[7],"seen_until":[1,2],"sizes":{"3":4},"is_at_rest":true}"#;
    let evidence: observer::Evidence = serde_json::from_str(text).expect("its format is kept");
    assert_eq!(serde_json::to_string(&evidence).expect("JSON"), text);
}

#[test]
fn growing_logs_and_an_endless_file_hold_nothing_back() {
    let (spool, _folder) = spool(false);
    let open =
        |name| fs::File::options().create(true).append(true).open(spool.folder().join(name)).expect("opened");
    let mut watcher = watcher_of(&spool, 0, 1);
    let mut snapshot = |files: &mut [fs::File]| {
        for _ in 0..8 {
            files.iter_mut().for_each(|file| file.write_all(b"line\n").expect("written"));
            watcher.look(after(Span::secs(10))).expect("looked");
        }
        stored(&spool)
    };
    save(&spool, 1);
    assert_eq!(snapshot(&mut ["a.log", "b.csv", "notes"].map(open)), "a.log b.csv notes step");
    snapshot(&mut []);
    assert_eq!(snapshot(&mut [open("a.log")]), "");
    save(&spool, 2);
    assert_eq!(snapshot(&mut [open("video.mp4")]), "a.log b.csv notes step");
}

#[test]
fn a_job_that_is_never_quiet_gets_snapshots_by_default_until_it_commits() {
    let (spool, _folder) = spool(false);
    let mut watcher =
        Watcher::new(spool.clone(), (0, 1), Schedule { every: Span::secs(300), is_default: true }, 0);
    let mut is_taken = || {
        (1..20).any(|step| {
            save(&spool, step);
            (0..4).any(|_| watcher.look(after(Span::millis(250))) == Ok(Look::Taken))
        })
    };
    assert!(is_taken());
    spool.commit(&ALONE).expect("committed");
    assert!(!is_taken());
}

#[test]
fn kept_folders_are_stored_and_restored_in_place() {
    let ((old, first), (new, second)) = (spool(false), spool(false));
    let (from, to) = (first.path().join("work"), second.path().join("work"));
    for (spool, work) in [(&old, &from), (&new, &to)] {
        put(work, &[("train.py", ""), ("results/uploaded", ""), ("a/code", "")]);
        spool.keep(work, &["results".into(), "a/b".into()]).expect("kept");
    }
    let text = fs::read_to_string(old.root().join("kept.json")).expect("read");
    assert_eq!(text, format!(r#"{{"workdir":{from:?},"paths":["results","a/b"]}}"#));
    old.restored().expect("restored");
    assert!(!from.join("a/b").exists());
    old.create_kept_folders().expect("created");
    assert!(from.join("a/b").is_dir());
    fs::remove_dir_all(from.join("results")).expect("removed");
    put(&from, &[("results/model", "1"), ("a/b/state", "1")]);
    old.commit(&Commit { folder: Some(&from.join("results")), ..ALONE }).expect("committed");
    assert_eq!(stored(&old), "a/b/state results/model");
    symlink(Path::new(STABLE_WORKDIR).join("results/model"), from.join("a/b/best")).expect("a link");
    ended(&old, Ending::Succeeded);
    let exit = fs::read_link(old.shared().join("spool/exit-0")).expect("noted");
    assert_eq!(exit, Path::new(r#"{"ranks":1,"ending":"succeeded","needs_progress":false}"#));
    old.take_last().expect("taken");
    fs::rename(old.next(0).expect("read").expect("a snapshot").path, new.folder()).expect("checked out");
    new.restored().expect("restored");
    assert_eq!(fs::read_to_string(to.join("a/b/best")).expect("it resolves"), "1");
    assert!(
        from.join("results/model").exists()
            && to.join("a/code").exists()
            && !to.join("results/uploaded").exists()
    );
    assert!(old.began_empty() && !new.began_empty() && !looks(&mut watcher_of(&new, 0, 1)));
}

#[test]
fn a_pod_gives_its_part_of_a_round_only_while_it_is_not_saving_and_until_it_commits() {
    let (spool, folder) = spool(true);
    spool.keep(folder.path(), &["results".into()]).expect("kept");
    let part = |round, meanwhile: &[(&str, &str)]| {
        let wait = || {
            put(folder.path(), meanwhile);
            true
        };
        spool.give_part(round, Default::default(), wait).expect("looked");
        spool.next(round - 1).expect("read").and_then(|found| found.round_saves)
    };
    assert_eq!([part(1, &[]), part(2, &[("results/last.pt", ZIP)])], [Some(0), None]);
    let saved = part(3, &[]);
    assert!(saved > Some(0) && part(4, &[("results/train.log", "x")]) == saved);
    put(folder.path(), &[("results/last.pt", HALF_ZIP)]);
    assert!(part(5, &[]).is_none() && spool.take_last().is_err());
    assert_eq!(spool.commit(&ALONE).expect("committed").sequence, 10_000_000_002);
    assert_eq!(spool.give_part(6, Default::default(), || true).expect("looked"), Look::NothingNew);
}

#[test]
fn a_kept_path_that_the_job_makes_a_file_is_kept_too() {
    let ((old, first), (new, second)) = (spool(false), spool(false));
    old.keep(first.path(), &["out/model.pt".into()]).and_then(|()| old.restored()).expect("kept");
    put(first.path(), &[("out/model.pt", ZIP)]);
    old.take_last().expect("taken");
    fs::rename(old.next(0).expect("read").expect("a snapshot").path, new.folder()).expect("checked out");
    new.keep(second.path(), &["out/model.pt".into()]).and_then(|()| new.restored()).expect("restored");
    assert_eq!(fs::read_to_string(second.path().join("out/model.pt")).expect("the file"), ZIP);
}

#[test]
fn the_margin_of_a_round_fits_between_the_saves_of_a_busy_job() {
    let quiet = Span::secs(5);
    for (period, margin) in [(5, Span::millis(500)), (17, Span::secs(2)), (60, quiet)] {
        let (spool, _folder) = spool(true);
        let mut rhythm = crate::rhythm::Rhythm::new(quiet.scale(crate::rounds::MARGINS_PER_PAUSE, 1));
        for second in 0..200 {
            if second % period == 0 {
                put(&spool.folder(), &[("state", &"x".repeat(second + 1))]);
            }
            let survey = spool.source().and_then(|source| source.survey(LIMITS)).expect("listed");
            rhythm.observe(&survey, starling_base::Instant::default() + Span::secs(second as u64));
        }
        assert_eq!(crate::rounds::margin(&rhythm, quiet), margin, "a save every {period} s");
    }
}
