//! A job runs the code that was submitted, knows its commit, and keeps its folder and its metrics.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::harness::*;
use super::mesh::Plan;
use super::training_commands::Project;

fn await_words(project: &Project, line: &str, words: &str) {
    until(words, || {
        let said = project.run(line).out;
        if said.contains(words) { Ok(()) } else { Err(said) }
    });
}

#[test]
fn a_script_runs_in_its_edited_folder_but_not_in_another_under_that_path() {
    let project = Project::on([Plan::new("alpha")]);
    project.write("job.sbatch", "#!/bin/sh\n#SBATCH --hold\ncat model >result\n");
    project.write("model", "new");
    let [first, second] = [(); 2].map(|()| project.submit("submit job.sbatch"));
    let finish = |id: &str| {
        project.run(&format!("job release {id}")).ok();
        project.run(&format!("wait {id}")).ok();
    };
    project.write("model", "edited");
    finish(&first);
    assert_eq!(project.read("result"), "edited");

    let script = project.read("job.sbatch") + "\n";
    fs::rename(&project.folder, project.folder.with_file_name("original")).expect("moved");
    project.write("job.sbatch", &script);
    project.write("model", "old");
    finish(&second);
    project.run(&format!("get {second} out")).ok();
    assert_eq!((project.has("result"), project.read("out/result").as_str()), (false, "new"));
}

#[test]
fn a_script_stays_with_its_folder_until_it_is_moved_and_its_metrics_follow() {
    let project = Project::on([Plan::new("alpha"), Plan::new("beta")]);
    project.write("job.sbatch", "#!/bin/sh\n#SBATCH --requeue\nexec sh train.sh\n");
    project
        .write("train.sh", "[ -e saved ] && exit; touch saved; echo starling-metrics: loss=3; exec sleep 60");
    let id = project.submit("submit --key once job.sbatch");
    await_words(&project, &format!("logs {id}"), "loss=3");
    let job = project.run(&format!("--json job show {id}")).json();
    let cluster = job["cluster"].as_str().expect("it runs");
    project.run(&format!("cluster drain {cluster}")).ok();
    await_words(&project, &format!("why {id}"), &format!("stays with its folder at {cluster}"));
    assert_eq!(project.submit("submit --key once job.sbatch"), id);
    let other = if cluster == "alpha" { "beta" } else { "alpha" };
    project.expect(&format!("move {id} {other}"), 0, "from the beginning");
    project.run(&format!("wait {id}")).ok();
    let job = project.run(&format!("--json job show {id}")).json();
    assert_eq!(job["attempts"][1]["cluster"], other);
    assert_eq!(job["usage"]["samples"]["metrics"]["loss"]["last"], 3.0);
}

#[test]
fn a_job_knows_the_commit_of_its_code() {
    let project = Project::on([Plan::new("alpha")]);
    let commit = || {
        let script = "git init -q && git add . && git -c user.name=a -c user.email=a@b commit -qm a --allow-empty && git rev-parse HEAD";
        let done =
            Command::new("sh").args(["-c", script]).current_dir(&project.folder).output().expect("a shell");
        assert!(done.status.success(), "{done:?}");
        String::from_utf8_lossy(&done.stdout).trim().to_owned()
    };
    project.write("train.sh", "mkdir -p out; echo $STARLING_GIT_COMMIT $STARLING_GIT_DIRTY | tee out/model");
    let (first, line) = (commit(), "run --key once --checkpoint ./out -- sh train.sh");
    let id = project.submit(line);
    project.run(&format!("wait {id}")).ok();
    project.expect(&format!("logs {id}"), 0, &format!("{first} 0"));
    project.expect(&format!("job show {id}"), 0, &first);
    let second = commit();
    assert_eq!(project.submit(line), id, "the same files are the same job");
    project.write("untracked", "");
    project.expect(&format!("resume {id} --workdir . --follow"), 0, &format!("{second} 1"));
    project.write(".git/info/exclude", "untracked");
    project.expect("run --dry-run -- sh train.sh", 0, "\"untracked\" is uploaded although");
}

#[test]
fn a_submit_names_what_the_job_will_lack_and_refuses_only_one_that_must_fail() {
    let project = Project::on([Plan::new("alpha")]);
    project.write("train.sh", "true");
    project.write("../base.yaml", "");
    project.write("bare.yaml", "run: sh train.sh");
    project.write("shared.yaml", format!("run: cd {} && sh train.sh", project.folder.display()));
    std::os::unix::fs::symlink("../base.yaml", project.folder.join("link")).expect("a link");
    project.expect("submit bare.yaml", 2, "workdir: .");
    project.expect("submit --wait shared.yaml", 0, "which is not uploaded");
    project.expect("run --dry-run -- sh train.sh", 0, "leaves the uploaded folder");
    project.expect("run --dry-run -- sh train.sh ../base.yaml", 0, "outside the uploaded folder");
    fs::File::create(project.folder.join("weights"))
        .and_then(|file| file.set_len(3 << 30))
        .expect("a sparse file");
    project.expect("run -- sh train.sh", 2, "\"weights\"");
    project.expect(
        &format!("run --wait -- sh {}/train.sh", project.folder.display()),
        0,
        "without its folder",
    );
    project.expect("why ev", 2, "`starling jobs`");
    project.expect("run --gpu 2 -- true", 2, "--gpus 2");
}

#[test]
fn ctrl_c_says_that_the_job_goes_on() {
    let project = Project::on([Plan::new("alpha")]);
    // A test runner in the background passes on an ignored SIGINT.
    let mut run = command_of("env".as_ref());
    run.args(["--default-signal=INT", starling_exe(), "--state"]).arg(project.state());
    run.args(["run", "--hold", "--wait", "--", "true"]).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = run.spawn().expect("it starts");
    let (mut errors, mut said) = (BufReader::new(child.stderr.take().expect("a pipe")), String::new());
    errors.read_line(&mut said).expect("the job's id");
    kill_process(Pid::from_child(&child), Signal::INT).expect("sent");
    errors.read_to_string(&mut said).expect("the rest");
    assert_eq!(child.wait().expect("it ends").signal(), Some(Signal::INT.as_raw()));
    assert!(said.contains("starling cancel"), "{said}");
}

#[test]
fn uploaded_files_have_the_same_times_in_every_attempt_and_keep_their_order() {
    let project = Project::on([Plan::new("alpha")]);
    for (name, seconds) in [("z-product", 1_000), ("a-source", 2_000)] {
        project.write(name, "text");
        let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(seconds);
        fs::File::open(project.folder.join(name)).expect("opened").set_modified(time).expect("set");
    }
    let script = "[ a-source -nt z-product ] && stat -c %y a-source z-product; [ $STARLING_EPOCH = 2 ]";
    project.write("show.sh", script);
    let id = project.submit("run --retries 1 --workdir . -- sh show.sh");
    project.run(&format!("wait {id}")).ok();
    let [first, second] =
        [1, 2].map(|attempt| project.run(&format!("logs {id} --attempt {attempt} --stream stdout")).out);
    assert!(first.lines().count() == 2 && !first.contains("1970-"), "{first}");
    assert_eq!(first, second);
}
