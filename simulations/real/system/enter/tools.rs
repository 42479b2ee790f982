//! The commands themselves, and real programs on top of them.

use std::fs;

use rustix::process::{Pid, Signal, kill_process};

use super::{Scene, exchange};
use crate::harness::{cli, in_state, until};
use crate::laptop::{fails, plan};
use crate::mesh::Plan;

#[test]
fn exec_passes_words_bytes_signals_and_exit_codes() {
    let scene = Scene::new();
    let id = scene.job("--cluster beta --gpus 1 -e COLOUR=red", "exec sleep 600");
    let script = "cat; ls; echo $COLOUR $STARLING_CLUSTER >&2; test -t 1 || exit 7";
    let out = scene.start(&format!("exec {id}"), script, "typed\n").end();
    assert_eq!((out.code, &*out.out, &*out.err), (7, "typed\nserver.py\n", "red beta\n"));
    let words = scene.laptop.run(&["exec", &id, "--", "printf", "<%s>", "it's", "", "$HOME *\n"]).ok();
    assert_eq!(words.out, "<it's><><$HOME *\n>");
    assert_eq!(scene.exec(&id, "kill -9 $$").code, 137);
    fails(&scene.run(&format!("exec {id} -- absent")), 127, "absent");
    let session = scene.session(&id);
    kill_process(Pid::from_child(&session.child.0), Signal::INT).expect("a signal");
    assert_eq!(session.end().code, 130);
    scene.script(
        &id,
        r#"head -c 6M /dev/urandom >big; "$S" exec $ID -- cat <big | cmp - big
        "$S" exec $ID -- yes | head -1; [ ${PIPESTATUS[0]} = 141 ]"#,
    );
}

#[test]
fn openssh_and_rsync_reach_a_job_through_another_cluster() {
    let scene = Scene::new();
    let (id, port) = scene.server("--cluster beta --name train");
    let script = format!(
        r#"ssh() {{ command ssh -F ssh_config "$@"; }}
        ssh train.starling 'echo $STARLING_CLUSTER; exit 3' || echo $?
        ssh $ID.rank1.starling true 2>&1 | grep -o 'no rank 1'
        mkdir up; head -c 4M /dev/urandom >up/big; echo small >'up/a b'
        rsync -a up/ $ID.starling:there; rsync -a $ID.starling:there/ down; diff -r up down
        scp -F ssh_config $ID.starling:there/big copy; cmp copy up/big
        echo through | ssh -W localhost:{port} $ID.starling"#
    );
    assert_eq!(scene.script(&id, &script), "beta\n3\nno rank 1\nthrough\nbeta");
}

#[test]
fn ports_are_forwarded_between_peers_that_tcp_does_not_connect() {
    let scene = Scene::of(
        ["alpha", "beta"].map(|name| Plan { tables: "[data]\ntcp = false\n".into(), ..plan(name) }),
    );
    let (id, port) = scene.server("--cluster beta");
    let (mut forward, local) = scene.forward(&id, &[&port, "1"]);
    std::thread::scope(|scope| {
        for text in (0..20).map(|n| format!("{n} ").repeat(20_000)) {
            scope.spawn(|| assert!(exchange(&local[0], &text).expect("an answer") == text + "beta"));
        }
    });
    assert_eq!(exchange(&local[1], "").unwrap_or_default(), "");
    forward.line_with("port 1");
    let taken = local[0].rsplit(':').next().expect("a port");
    fails(&scene.run(&format!("port-forward {id} {taken}:{port}")), 2, "cannot listen");
    fails(&scene.run(&format!("port-forward {id} 80:0")), 2, "LOCAL:REMOTE");
}

#[test]
fn get_reads_a_running_job_whose_folder_the_peer_cannot_copy() {
    let scene = Scene::new();
    let id = scene.submit("--cluster beta", "exec sleep 600");
    in_state(scene.mesh.state("alpha"), &id, &["running"]);
    scene.exec(&id, "mkdir -p out/deep; seq 200000 >out/deep/n; ln -s deep/n out/last; mkfifo out/pipe").ok();
    let fetched = scene.run(&format!("--json get {id} got --path out")).ok().json();
    assert!(fetched["tree"].is_null() && fetched["files"] == 2, "{fetched}");
    fails(&scene.run(&format!("get {id} got --path out/last --path absent")), 7, "absent");
    fails(&scene.run(&format!("get {id} got --path absent")), 3, "absent");
    scene.script(
        &id,
        "seq 200000 | cmp - got/out/last; test -L got/out/last; mkdir to aside; ln -s ../aside to/out",
    );
    fails(&scene.run(&format!("get {id} to --path out")), 7, "in the way");
    assert_eq!(fs::read_dir(scene.laptop.0.join("aside")).expect("a folder").count(), 0);
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn tensorboard_and_a_jupyter_kernel_serve_a_remote_user() {
    let python = std::env::var("STARLING_NOTEBOOK_PYTHON").expect("`deploy/test notebooks` names it");
    let scene = Scene::new();
    fs::write(scene.laptop.0.join("project/notebook.py"), include_str!("notebook.py")).expect("a file");
    let id = scene.job("--cluster beta", &format!("exec {python} notebook.py serve"));
    let ports = until("both listen", || match scene.exec(&id, "cat ports") {
        out if out.out.ends_with('\n') => Ok(out.out),
        _ => Err(format!("{:?}", cli(scene.mesh.state("beta"), &["logs", &id]))),
    });
    let (_forward, local) = scene.forward(&id, &Vec::from_iter(ports.split_whitespace()));
    let seen = scene.script(&id, &format!("{python} project/notebook.py visit {}", local.join(" ")));
    assert_eq!(seen, format!("[1.0, 0.5, 0.25]\n{id} beta\n"));
}
