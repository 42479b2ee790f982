//! The peer reaches a replica's program under each way of confining it.

use std::process::Command;

use starling::backends::Backend;
use starling::backends::conformance::{self, script};
use starling::model::JobSpec;
use starling::model::config::{IsolationMethod, IsolationMode};

use crate::machine::Machine;

#[tokio::test]
async fn a_replica_is_reachable_however_it_is_isolated() {
    if Command::new("python3").arg("--version").output().is_err() {
        return println!("not tried: the replica needs python3");
    }
    for (mode, method, nodes) in [
        (IsolationMode::Off, IsolationMethod::Auto, 2),
        (IsolationMode::Auto, IsolationMethod::Namespaces, 1),
        (IsolationMode::Auto, IsolationMethod::Landlock, 1),
    ] {
        let mut machine =
            Machine::with(|c| (c.isolation.config.mode, c.isolation.config.method) = (mode, method));
        machine.backend.set_multi_user(true);
        conformance::replicas(&mut machine, JobSpec { nodes, ..script("") }, true).await;
    }
}
