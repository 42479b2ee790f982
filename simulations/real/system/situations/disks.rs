//! Disks of plain servers that are too small, filled by one tenant, or without a job's data. Mounting one needs root.

use std::path::Path;

use super::*;
use crate::container_runtime::says;

/// A cluster whose only machine has a disk of 64 MiB.
fn lab(settings: &str) -> (agents::Servers, SmallDisk) {
    let mut lab = agents::Servers::start(0, &format!("{SETTINGS}{settings}"));
    let disk = SmallDisk::mount(&lab.folder.path().join("m0"), 64).expect("root can mount a disk");
    lab.add();
    (lab, disk)
}

fn waits_because(state: &Path, id: &str, cause: &str) {
    says(state, &["job", id], cause);
    let why = says(state, &["why", id], cause);
    assert!(!why.contains("could start it now"), "{why}");
}

#[test]
fn the_job_that_fills_a_home_is_stopped_and_the_advised_command_frees_the_space() {
    let (lab, disk) = lab("[limits]\ndisk_reserve = '8MiB'\n");
    let state = &lab.peer.state;
    cli(state, &["user", "add", "ann", "--tenant", "greedy"]).ok();
    let run = |tenant: &str, script: &str| {
        submit(state, &serde_json::json!({ "tenant": tenant, "run": script }).to_string())
    };
    let bystander = run("greedy", "echo $HOME; exec sleep 600");
    says(state, &["logs", &bystander], "homes/greedy");
    let writer =
        run("greedy", "[ $STARLING_EPOCH = 1 ] || exit 0; head -c 52M /dev/zero >~/model; exec sleep 600");
    says(state, &["job", &writer], "this job was filling the rest");
    waits_because(state, &writer, "`starling storage clean greedy lab/m0`");
    says(state, &["doctor"], "m0: tenant greedy has its whole share");
    says(state, &["storage", "show"], "lab/m0 greedy home 52");
    succeeded(state, &run("modest", "true"));
    assert_eq!(in_state(state, &bystander, &["running"])["epoch"], 1);

    let clean = || cli(state, &["storage", "clean", "greedy", "lab/m0"]);
    let kept = clean();
    assert!(kept.code == 7 && disk.0.join("homes/greedy/model").exists(), "{kept:?}");
    cli(state, &["cancel", &bystander]).ok();
    poll("the home is emptied", || expect(clean().code == 0, "a job still runs"));
    succeeded(state, &writer);
}

#[test]
fn a_job_that_fills_its_home_without_writing_is_stopped() {
    let (lab, _disk) = lab("[limits]\ndisk_reserve = '8MiB'\n");
    let state = &lab.peer.state;
    cli(state, &["user", "add", "ann", "--tenant", "greedy"]).ok();
    let id = submit(state, "{tenant: greedy, run: 'fallocate -l 52M ~/model; exec sleep 600'}");
    says(state, &["job", &id], "this job was filling the rest");
}

#[test]
fn a_job_waits_for_a_machine_that_has_its_data_or_room_for_it_and_gets_an_intact_copy() {
    let outside = tempfile::tempdir().expect("a folder");
    let (declared, stored) = (outside.path().join("declared"), outside.path().join("stored"));
    let (mut lab, disk) = lab(&format!("{SMALL_RESERVE}[[datasets]]\nname = 'scans'\npath = {declared:?}\n"));
    let state = &lab.peer.state.clone();
    fs::write(disk.0.join("filler"), vec![1; 60 << 20]).expect("written");
    // It appears after the peer's start, so only the agents know of it.
    [&declared, &stored].into_iter().for_each(|folder| fs::create_dir(folder).expect("a folder"));
    fs::write(stored.join("data"), vec![1; 4 << 20]).expect("written");
    cli_at(outside.path(), state, &["data", "put", "corpus", "stored"]).ok();
    poll("the declared dataset is offered", || {
        let out = cli(state, &["run", "--no-upload", "--wait", "--data", "scans", "--", "true"]);
        expect(out.code == 0, out.err)
    });

    lab.add();
    let reader =
        |run: &str| submit(state, &format!("{{run: '{run}', data: [corpus], resources: {{gpus: 4}}}}"));
    let first = reader("exec sleep 600");
    assert_eq!(in_state(state, &first, &["running"])["epoch"], 1);
    let second = reader("test -z \"$(tr -d \"\\001\" <$STARLING_DATA/data | od -An)\"");
    waits_because(state, &second, "it waits for another node, because node m0 has room for");

    let trees = fs::read_dir(lab.agents[1].state.join("trees/complete")).expect("its cache").flatten();
    flip_a_bit(&trees.map(|tree| tree.path().join("files/data")).find(|file| file.exists()).expect("a copy"));
    let verified = cli(state, &["storage", "verify"]).ok().out;
    assert!(verified.contains("The cache at lab/m1 had 1 of them"), "{verified}");
    cli(state, &["cancel", &first]).ok();
    assert_eq!(succeeded(state, &second)["epoch"], 1);

    lab.agents[0].kill();
    let partial = cli(state, &["storage", "verify"]);
    assert!(partial.code == 7 && partial.out.contains("older version: lab/m0"), "{partial:?}");
}

#[test]
fn outputs_that_do_not_fit_on_the_head_stay_on_their_machine_until_there_is_room() {
    let mut lab = agents::Servers::start(0, &format!("{SETTINGS}{SMALL_RESERVE}"));
    let state = &lab.peer.state.clone();
    lab.peer.terminate();
    let disk = SmallDisk::mount(&state.join("trees"), 8).expect("root can mount a disk");
    fs::write(disk.0.join("filler"), vec![1; 5 << 20]).expect("written");
    lab.peer.again();
    lab.add();
    let id = submit(state, "{run: 'head -c 4M /dev/urandom >data', outputs: [data]}");
    for command in ["job", "why"] {
        let answer = says(state, &[command, &id], "the peer's disk is full");
        assert!(answer.contains("make room for them there"), "{answer}");
    }
    fs::remove_file(disk.0.join("filler")).expect("removed");
    poll("the outputs are stored", || expect(cli(state, &["wait", &id]).code == 0, "they are not"));
    cli_at(lab.folder.path(), state, &["get", &id, "got"]).ok();
    assert_eq!(fs::metadata(lab.folder.path().join("got/data")).expect("the output").len(), 4 << 20);
}

/// Leaves the disk this many free inodes.
fn limit_inodes(disk: &SmallDisk, free: u64) {
    let space = rustix::fs::statvfs(&disk.0).expect("measured");
    let options = format!("remount,nr_inodes={}", space.f_files - space.f_ffree + free);
    let done = std::process::Command::new("mount").args(["-o", &options]).arg(&disk.0).status();
    assert!(done.expect("mount runs").success());
}

#[test]
fn a_machine_without_room_gives_a_job_back_and_one_without_inodes_is_reported() {
    let (mut lab, disk) = lab(SMALL_RESERVE);
    let state = &lab.peer.state.clone();
    let project = tempfile::tempdir().expect("a folder");
    for number in 0..400 {
        fs::write(project.path().join(format!("file-{number}")), number.to_string()).expect("written");
    }
    limit_inodes(&disk, 300);
    let started = cli_at(project.path(), state, &["--json", "run", "--", "cat", "file-7"]).ok().json();
    let id = started["id"].as_str().expect("an id");
    says(state, &["why", id], "node m0: there is no room for the job's files");
    lab.add();
    let job = succeeded(state, id);
    let mut attempts = job["attempts"].as_array().expect("attempts").iter().rev();
    assert_eq!(attempts.next().expect("the last one")["nodes"], "m1");
    assert!(attempts.all(|attempt| attempt["outcome"]["kind"] == "refused"), "{job:#}");

    limit_inodes(&disk, 10);
    for command in [&["doctor"][..], &["incident", "list"]] {
        says(state, command, "node m0 at lab takes no jobs: its disk has no free inodes");
    }
    cli(state, &["node", "cordon", "m1"]).ok();
    waits_because(state, &submit(state, "run: 'true'"), "m0: its disk has no free inodes");
}

#[test]
fn a_job_moves_off_a_disk_that_another_program_fills_and_keeps_its_good_checkpoint() {
    let (mut lab, disk) = lab(SMALL_RESERVE);
    let state = &lab.peer.state.clone();
    let run = |script: &str| {
        submit(state, &serde_json::json!({ "checkpoint": { "every": "1s" }, "run": script }).to_string())
    };
    for own_fault in ["exit 1", "head -c 100M /dev/zero >scratch"] {
        let job = ended(state, &run(own_fault));
        assert_eq!((&job["state"], &job["epoch"]), (&"failed".into(), &1.into()), "{job:#}");
    }
    poll("the scratch file is deleted", || {
        expect(
            rustix::fs::statvfs(&disk.0).is_ok_and(|space| space.f_bavail > space.f_blocks / 2),
            "it is not",
        )
    });
    // The second save is cut short after its first line, in a format that does not show it.
    let id = run(r#"cd $CHECKPOINT_PATH
        [ ! -e save ] || { echo "restored $(head -n 1 save)"; exit 0; }
        echo good >save
        until [ $(stat -f -c %a .) = 0 ]; do sleep 0.1; done
        { echo cut short; head -c 32M /dev/zero; } >save"#);
    says(state, &["checkpoint", "list", &id], "taken automatically");
    lab.add();
    let mut filler = fs::File::create(disk.0.join("filler")).expect("a file");
    poll("the job has moved", || {
        while std::io::Write::write_all(&mut filler, &[1; 4 << 10]).is_ok() {}
        let job = job(state, &id)?;
        expect(job["state"] == "succeeded", job)
    });
    says(state, &["logs", &id], "restored good");
}
