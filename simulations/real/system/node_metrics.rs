//! The counters of machines in `/metrics`: this machine's real disks, and the NVLinks of a stand-in for `nvidia-smi`.

use std::fs;

use starling_harness::agents::{Servers, token};
use starling_harness::process::Process;

use super::gpus::with_gpus;
use super::harness::*;

/// The reads that a disk has completed, from another file than the one that Starling uses.
fn reads(disk: &str) -> f64 {
    let table = fs::read_to_string("/proc/diskstats").expect("Linux has it");
    let mut rows = table.lines().map(|row| Vec::from_iter(row.split_whitespace()));
    rows.find(|row| row[2] == disk).expect(disk)[3].parse().expect("a number")
}

#[test]
fn the_counters_of_the_peer_and_of_a_connected_agent_are_exported() {
    let names = fs::read_dir("/sys/block").expect("sysfs").flatten().map(|entry| entry.path());
    let disk = names
        .filter(|path| path.join("device").exists())
        .filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()))
        .filter(|name| reads(name) > 0.0)
        .min()
        .expect("this machine has a disk");
    let before = reads(&disk);
    let servers = Servers::start(0, "");
    let (folder, state) = (servers.folder.path(), &servers.peer.state);
    let links = "GPU 0: NVIDIA A100 (UUID: GPU-00)\n\t Link 0: Data Tx: 3 KiB\n\t Link 1: Data Tx: 4 KiB\n\
                 GPU 1: NVIDIA A100 (UUID: GPU-10)\n\t Link 0: Data Tx: N/A\n";
    fs::write(folder.join("smi"), links).expect("written");
    let (mut agent, mut command) =
        (Process::at(folder.join("m0")), command_of(&with_gpus(folder, "..", "0,1")));
    command.arg("--state").arg(&agent.state).args(["agent", "--name", "m0", "--join", &token(state, &[])]);
    agent.launch(&mut command);
    let scrape_until = |what: &str, holds: &dyn Fn(&str) -> bool| {
        until(what, || {
            let text = get_text(state, "/metrics");
            if holds(&text) { Ok(text) } else { Err(text) }
        })
    };
    let text = scrape_until("the agent's counters arrive", &|text| text.contains("nvlink_bytes_total"));
    let nvlink = text.lines().filter_map(|line| line.strip_prefix("starling_node_nvlink_bytes_total"));
    assert_eq!(Vec::from_iter(nvlink), [r#"{node="m0",gpu="0",direction="transmit"} 7168.0"#]);
    for node in ["", "m0"] {
        let series = format!(
            r#"starling_node_disk_operations_total{{node="{node}",device="{disk}",operation="read"}} "#
        );
        let value = text.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok()).expect(&text);
        assert!((before..=reads(&disk)).contains(&value), "{series}{value}, and {before} before");
    }
    agent.kill();
    scrape_until("they go with the agent", &|text| !text.contains(r#"node="m0""#));
}
