//! Runs the operator's health command for one node.

use std::process::Stdio;

use starling_base::text::words;
use starling_base::{PeerName, Span};
use starling_os::processes::OwnGroup;
use tokio::io::AsyncReadExt;
use tokio::process::{ChildStdout, Command};

use super::tracker::Verdict;

/// The exit code for a node that works, but whose network is degraded.
const DEGRADED: i32 = 10;
/// The shell's codes for a program that it cannot run, and that of `ssh` for a host that it cannot reach.
const NO_RESULT: [i32; 3] = [126, 127, 255];
/// Only the end of the output is kept.
const OUTPUT_MAX: usize = 4_096;
const EVIDENCE_MAX: usize = 200;

/// A command that exceeds `timeout` is killed with its child processes.
pub async fn run(line: &str, cluster: &PeerName, node: &str, timeout: Span) -> Verdict {
    let mut command = Command::new("/bin/sh");
    command.arg("-c").arg(format!("exec 2>&1\n{line}"));
    command.env("STARLING_NODE", node).env("STARLING_CLUSTER", cluster.as_str());
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0);
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => return Verdict::Unknown(format!("the health command cannot be started: {error}")),
    };
    let (group, pipe, mut output) = (OwnGroup::of(&child), child.stdout.take(), Vec::new());
    let ended = async {
        let mut reading = std::pin::pin!(read_end(pipe, &mut output));
        tokio::select! {
            () = &mut reading => child.wait().await,
            status = child.wait() => {
                // A process that it left behind, such as the master of `ssh`, may keep the pipe open.
                let _ = tokio::time::timeout(Span::millis(100).to_std(), reading).await;
                status
            }
        }
    };
    let Ok(status) = tokio::time::timeout(timeout.to_std(), ended).await else {
        return Verdict::Unknown(format!("the health command did not end within {timeout} and was killed"));
    };
    group.over();
    let output = String::from_utf8_lossy(&output);
    let last_line =
        output.lines().rfind(|line| !line.trim().is_empty()).map(|line| words(line, EVIDENCE_MAX));
    let said = |what: String| {
        format!("the health command {what}{}", last_line.map(|line| format!(": {line}")).unwrap_or_default())
    };
    match status.ok().and_then(|status| status.code()) {
        Some(0) => Verdict::Healthy,
        Some(DEGRADED) => Verdict::Degraded(said("reports a degraded network".into())),
        Some(code) if NO_RESULT.contains(&code) => {
            Verdict::Unknown(said(format!("could not run (exit code {code})")))
        }
        Some(code) => Verdict::Bad(said(format!("exited with {code}"))),
        None => Verdict::Unknown(said("was ended by a signal".into())),
    }
}

async fn read_end(pipe: Option<ChildStdout>, output: &mut Vec<u8>) {
    let (Some(mut pipe), mut piece) = (pipe, vec![0; OUTPUT_MAX]) else { return };
    while let Ok(length @ 1..) = pipe.read(&mut piece).await {
        output.extend_from_slice(&piece[..length]);
        output.drain(..output.len().saturating_sub(OUTPUT_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn verdict(line: &str, timeout: Span) -> String {
        format!("{:?}", run(line, &PeerName::new("alpha").expect("a name"), "n 1;", timeout).await)
    }

    #[tokio::test]
    async fn the_exit_code_decides_and_the_last_line_is_the_evidence() {
        for (line, expected) in [
            ("true", "Healthy"),
            (
                "seq 100000; echo \"fan of $STARLING_NODE\" >&2; echo; exit 1",
                "Bad(\"the health command exited with 1: fan of n 1;\")",
            ),
            ("exit 10", "Degraded(\"the health command reports a degraded network\")"),
            ("/no/such/check", "Unknown(\"the health command could not run (exit code 127): "),
            ("kill -9 $$", "Unknown(\"the health command was ended by a signal\")"),
        ] {
            let found = verdict(line, Span::secs(60)).await;
            assert!(found.starts_with(expected), "{line}: {found}");
        }
    }

    #[tokio::test]
    async fn a_command_that_hangs_or_never_stops_talking_gives_no_result() {
        for line in ["sleep 600 & wait", "yes"] {
            let found = verdict(line, Span::millis(100)).await;
            assert!(found.starts_with("Unknown(\"the health command did not end within"), "{found}");
        }
    }
}
