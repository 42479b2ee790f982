//! The progress, the counts and the violations of a run.

use std::cell::RefCell;
use std::process::ExitCode;
use std::time::Instant;

use serde::Serialize;
use starling_os::say;

const FINDINGS_MAX: usize = 50;

/// What `--json` prints.
#[derive(Debug, Default, Serialize)]
pub struct Counts {
    seed: u64,
    violations: u64,
    pub peers_replaced: u64,
    pub bits_flipped: u64,
    pub modest_results: u64,
    pub greedy_results: u64,
    pub greedy_refusals: u64,
    /// Submits and puts that were sent a second time, because their outcome was unknown.
    pub repeated: u64,
    pub fetched: u64,
    pub restored: u64,
    /// The most that a disk was above its starting level in the end.
    pub bytes_left: u64,
    seconds: u64,
    findings: Vec<String>,
}

pub struct Report {
    begun: Instant,
    counts: RefCell<Counts>,
}

impl Report {
    pub fn new(seed: u64) -> Self {
        Self { begun: Instant::now(), counts: Counts { seed, ..Counts::default() }.into() }
    }

    pub fn step(&self, text: &str) {
        say!("{:>6.1} s  {text}", self.begun.elapsed().as_secs_f64());
    }

    pub fn count<T>(&self, with: impl FnOnce(&mut Counts) -> T) -> T {
        with(&mut self.counts.borrow_mut())
    }

    pub fn violation(&self, what: String) {
        let mut counts = self.counts.borrow_mut();
        counts.violations += 1;
        if counts.findings.len() < FINDINGS_MAX {
            self.step(&format!("violation: {what}"));
            counts.findings.push(what);
        }
    }

    pub fn passed(&self) -> bool {
        self.counts.borrow().violations == 0
    }

    /// Prints the outcome, and returns the exit code.
    pub fn print(self, json: bool) -> ExitCode {
        let counts = Counts { seconds: self.begun.elapsed().as_secs(), ..self.counts.into_inner() };
        if json {
            println!("{}", serde_json::to_string(&counts).unwrap_or_default());
        } else {
            let rows = [
                ("seed", counts.seed),
                ("peers replaced", counts.peers_replaced),
                ("bits flipped", counts.bits_flipped),
                ("results of the modest tenant", counts.modest_results),
                ("results of the greedy tenant", counts.greedy_results),
                ("refusals of the greedy tenant", counts.greedy_refusals),
                ("requests repeated", counts.repeated),
                ("intact downloads", counts.fetched),
                ("results restored", counts.restored),
                ("most bytes left on a disk", counts.bytes_left),
                ("violations", counts.violations),
            ];
            rows.iter().for_each(|(what, count)| println!("{what:<30} {count}"));
            counts.findings.iter().for_each(|finding| println!("{finding}"));
        }
        ExitCode::from(u8::from(counts.violations > 0))
    }
}
