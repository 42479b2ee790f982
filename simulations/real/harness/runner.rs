//! The test harness of the suites whose scenarios share a cluster or a mesh: Slurm, Kubernetes and chaos.
//!
//! It takes libtest's arguments and prints libtest's lines. Unlike libtest, it can report that a scenario was skipped
//! when that turns out only while it runs. It adds the argument `--run`, which asks for the scenarios that need a real
//! cluster, and `--even` and `--odd`, which each take every second scenario.

use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// When a scenario runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It runs by default.
    Plain,
    /// It runs only with `--ignored` or `--include-ignored`, or when its full name is given.
    Long,
}

/// One test; `F` is the suite's own kind of function.
pub struct Scenario<F> {
    pub name: &'static str,
    pub kind: Kind,
    pub run: F,
}

/// Lists scenarios as `module::function` or `module::function: Kind`. `$wrap` turns a function into the suite's `F`.
#[macro_export]
macro_rules! scenarios {
    ($wrap:ident; $($module:ident::$name:ident $(: $kind:ident)?),* $(,)?) => {
        [$($crate::runner::Scenario {
            name: concat!(stringify!($module), "::", stringify!($name)),
            kind: [$($crate::runner::Kind::$kind,)? $crate::runner::Kind::Plain][0],
            run: $wrap!($module::$name),
        }),*]
    };
}
pub use scenarios;

/// How a scenario ended.
pub enum Verdict {
    Passed,
    Failed,
    /// It did not run, for this reason.
    Skipped(String),
}

/// The command line.
#[derive(Default)]
pub struct Arguments {
    filters: Vec<String>,
    skips: Vec<String>,
    flags: Vec<String>,
}

impl Arguments {
    pub fn read() -> Self {
        let (mut all, mut words) = (Self::default(), std::env::args().skip(1));
        while let Some(word) = words.next() {
            match word.as_str() {
                "--skip" => all.skips.extend(words.next()),
                "--test-threads" | "--format" | "--color" => drop(words.next()),
                _ if word.starts_with('-') => all.flags.push(word),
                _ => all.filters.push(word),
            }
        }
        all
    }

    pub fn has(&self, flag: &str) -> bool {
        self.flags.iter().any(|given| given == flag)
    }

    fn selects(&self, name: &str, kind: Kind) -> bool {
        let matches = |part: &String| if self.has("--exact") { name == part } else { name.contains(part) };
        (self.filters.is_empty() || self.filters.iter().any(matches))
            && !self.skips.iter().any(matches)
            && (!self.has("--ignored") || kind == Kind::Long)
    }

    fn wants_long(&self, name: &str) -> bool {
        self.has("--ignored") || self.has("--include-ignored") || self.filters.iter().any(|f| f == name)
    }
}

/// Prints and counts verdicts. Several threads may share it.
#[derive(Default)]
pub struct Report {
    passed: AtomicUsize,
    failed: AtomicUsize,
    skipped: AtomicUsize,
}

impl Report {
    pub fn record(&self, name: &str, verdict: Verdict, took: Duration) {
        let seconds = took.as_secs_f64();
        let (count, words) = match verdict {
            Verdict::Passed => (&self.passed, format!("ok ({seconds:.1} s)")),
            Verdict::Failed => (&self.failed, format!("FAILED ({seconds:.1} s)")),
            Verdict::Skipped(why) => (&self.skipped, format!("ignored, {}", why.trim().replace('\n', " "))),
        };
        count.fetch_add(1, Ordering::SeqCst);
        println!("test {name} ... {words}");
    }

    /// None of these can run here.
    pub fn skip<F>(&self, scenarios: &[&Scenario<F>], why: &str) {
        for scenario in scenarios {
            self.record(scenario.name, Verdict::Skipped(why.to_owned()), Duration::ZERO);
        }
    }
}

/// Lets `run` run the chosen scenarios. One that gets no verdict, as after an interruption, counts as failed.
pub fn main<F>(
    arguments: &Arguments,
    all: &[Scenario<F>],
    run: impl FnOnce(&[&Scenario<F>], &Report),
) -> ExitCode {
    let selected = all.iter().filter(|s| arguments.selects(s.name, s.kind));
    let (even, odd) = (arguments.has("--even"), arguments.has("--odd"));
    let chosen: Vec<&Scenario<F>> =
        selected.skip(odd.into()).step_by(if even || odd { 2 } else { 1 }).collect();
    if arguments.has("--list") {
        chosen.iter().for_each(|scenario| println!("{}: test", scenario.name));
        return ExitCode::SUCCESS;
    }
    println!("\nrunning {} tests", chosen.len());
    let (begun, report) = (Instant::now(), Report::default());
    let (now, later): (Vec<_>, Vec<_>) =
        chosen.iter().copied().partition(|s| s.kind != Kind::Long || arguments.wants_long(s.name));
    report.skip(&later, "it runs in deploy/test long");
    if !now.is_empty() {
        run(&now, &report);
    }
    let (passed, skipped) = (report.passed.into_inner(), report.skipped.into_inner());
    let failed = report.failed.into_inner().max(chosen.len() - passed - skipped);
    println!(
        "\ntest result: {}. {passed} passed; {failed} failed; {skipped} ignored; 0 measured; {} filtered out; \
         finished in {:.2}s\n",
        if failed == 0 { "ok" } else { "FAILED" },
        all.len() - chosen.len(),
        begun.elapsed().as_secs_f64()
    );
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::from(101) }
}
