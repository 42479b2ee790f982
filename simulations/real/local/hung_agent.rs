//! An agent whose disk hangs. A named pipe in the place of its probe blocks that write as a frozen file system does.

use std::fs;

use rustix::fs::{CWD, FileType, Mode, mknodat};
use starling_harness::agents::{Servers, node_is};
use starling_harness::{cli, submit, succeeded, until};

#[test]
fn an_agent_steps_aside_while_its_disk_hangs_and_is_named() {
    let lab = Servers::start(1, "[timing]\ngrace = \"10s\"\n");
    let state = &lab.peer.state;
    let probe = lab.agents[0].state.join("disk-probe");
    let pipe = lab.folder.path().join("pipe");
    mknodat(CWD, &pipe, FileType::Fifo, Mode::RWXU, 0).expect("a pipe");
    fs::rename(&pipe, &probe).expect("renamed");
    assert_eq!(node_is(state, "m0", "down")["reason"], "its disk hangs");
    for words in [&["doctor"][..], &["incident", "list", "--json"]] {
        until("the disk is named", || {
            let said = cli(state, words).out;
            if said.contains("node m0 at lab has stepped aside") { Ok(()) } else { Err(said) }
        });
    }
    let reader = fs::File::options().read(true).write(true).open(&probe).expect("opened");
    fs::remove_file(&probe).expect("removed");
    node_is(state, "m0", "ready");
    drop(reader);
    succeeded(state, &submit(state, r#"{"run": "true", "on_lost_contact": {"grace": "2m"}}"#));
}
