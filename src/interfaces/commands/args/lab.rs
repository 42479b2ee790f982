//! Defines the arguments of `demo`, `replay` and `chaos`, and of the sample workloads that they run.

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// `starling demo`.
#[derive(Debug, Clone, Args)]
pub struct DemoArgs {
    /// Number of clusters, each with one peer and its own region
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=16), value_name = "N")]
    pub clusters: u32,
    /// Keep the mesh running afterwards, and print its addresses
    #[arg(long)]
    pub keep: bool,
    /// Filled from the global --json
    #[arg(skip)]
    pub json: bool,
    /// Random seed
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub seed: u64,
    /// Folder for the peers' state and the jobs' execution logs (default: a temporary folder)
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// The scenario to run
    #[arg(long, value_enum, default_value_t = DemoScenario::Kill)]
    pub scenario: DemoScenario,
}

/// What a demo shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum DemoScenario {
    /// Run jobs, and kill a peer halfway through
    Kill,
    /// Run an acceptance test of basic function, preemption, monitoring data and peak capacity
    Acceptance,
    /// Send requests to an inference service, and kill the cluster that serves them
    Serve,
}

/// `starling replay`.
#[derive(Debug, Clone, Args)]
pub struct ReplayArgs {
    /// CSV file with the columns timestamp, duration, num_gpus and cluster
    pub trace: PathBuf,
    /// Number of clusters
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=16), value_name = "N")]
    pub clusters: u32,
    /// Speed-up factor relative to the trace
    #[arg(long, default_value_t = 1_000.0, value_parser = speed, value_name = "X")]
    pub speed: f64,
    /// Replay only the first K jobs
    #[arg(long, value_name = "K")]
    pub limit: Option<usize>,
    /// Filled from the global --json
    #[arg(skip)]
    pub json: bool,
    /// Random seed
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub seed: u64,
    /// Folder for the peers' state and the jobs' execution logs (default: a temporary folder)
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
}

fn speed(text: &str) -> Result<f64, String> {
    number(text, 1e-3, 1e9)
}

/// `starling chaos`.
#[derive(Debug, Clone, Args)]
#[command(after_help = CHAOS_HELP)]
pub struct ChaosArgs {
    /// Random seed for the faults and the jobs
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub seed: u64,
    /// How long to inject faults; recovery and the final check follow
    #[arg(long, default_value_t = 2.0, value_parser = |t: &str| number(t, 0.1, 10_080.0), value_name = "M")]
    pub minutes: f64,
    /// Number of peers, each in its own network namespace
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(4..=16), value_name = "N")]
    pub peers: u32,
    /// Jobs submitted per minute, on average
    #[arg(long, default_value_t = 40.0, value_parser = |t: &str| number(t, 1.0, 600.0), value_name = "N")]
    pub jobs_per_minute: f64,
    /// Write an HTML report with a timeline of the faults and the attempts
    #[arg(long, value_name = "FILE")]
    pub report: Option<PathBuf>,
    /// Print the schedule of faults without running it
    #[arg(long)]
    pub plan: bool,
    /// Filled from the global --json
    #[arg(skip)]
    pub json: bool,
    /// Folder in which to keep state and logs (default: a temporary folder, kept only if a check fails)
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
}

const CHAOS_HELP: &str = "\
Real peers run real jobs while their network is partitioned, their processes are killed or paused, and their disks \
are filled. Afterwards the jobs' own execution logs are checked, independently of Starling: no job may be lost or \
completed twice, no two attempts may overlap, and no older attempt may run after a newer one. The exit code is 1 if \
a check fails. This command needs root and iproute2. The tests of power cuts and of a hung disk also need a loop \
device, e2fsprogs and python3.";

fn number(text: &str, least: f64, most: f64) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(x) if (least..=most).contains(&x) => Ok(x),
        _ => Err(format!("expected a number from {least} to {most}")),
    }
}

/// `starling work`.
#[derive(Debug, Clone, Subcommand)]
pub enum WorkCommand {
    /// Run a small training loop that writes checkpoints and logs its steps
    Train {
        /// Total number of steps, across all attempts
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
        steps: u64,
        /// Minimum duration of a step, in milliseconds
        #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=3_600_000))]
        step_ms: u64,
        /// Steps between checkpoints
        #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
        checkpoint_every: u64,
        /// Execution log in which to record each step
        #[arg(long)]
        ledger: Option<PathBuf>,
    },
    /// Stand in for a model server: stream chat completions on $PORT
    Serve {
        /// Time between two tokens, in milliseconds
        #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(0..=60_000))]
        token_ms: u64,
    },
    /// Sleep, and record the start and the end
    Sleep {
        /// Duration in milliseconds
        #[arg(long)]
        ms: u64,
        /// Execution log in which to record the start and the end
        #[arg(long)]
        ledger: Option<PathBuf>,
    },
}
