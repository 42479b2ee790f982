//! HyperQueue's `LocalCluster`, which only its Python package can start and submit to.

use std::process::Command;

use anyhow::{Context, ensure};

use crate::workload::{ARRAY_JOBS, NODES, SLOTS_PER_NODE, Workload};

fn output(command: &mut Command) -> anyhow::Result<String> {
    let out = command.output()?;
    ensure!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    Ok(String::from_utf8_lossy(&out.stdout).trim().to_owned())
}

/// The version, or how to install it.
pub fn version(python: &str) -> anyhow::Result<String> {
    let script = "from importlib.metadata import version; print('HyperQueue', version('hyperqueue'))";
    output(Command::new(python).args(["-c", script])).context(
        "run `pip install hyperqueue` in a virtual environment, and pass `--python FOLDER/bin/python`",
    )
}

/// Seconds from the submit until the last task of an array has run.
pub async fn array(python: &str, workload: &Workload) -> anyhow::Result<f64> {
    let mut command = Command::new(python);
    command.args(["-c", include_str!("hyperqueue_array.py")]).current_dir(workload.dir());
    command.args([NODES, SLOTS_PER_NODE, ARRAY_JOBS].map(|n| n.to_string()));
    tokio::task::block_in_place(|| output(command.arg(workload.array_command("HQ_TASK_ID"))))?;
    let begun = std::fs::read_to_string(format!("{}/submitted", workload.dir()))?;
    workload.array_done(begun.parse()?).await
}
