//! Starling beside Nomad, Slurm, HyperQueue and Serf, in one run and one table. docs/development/benchmarks.md has the method.
//!
//! The schedulers take their loads one after the other. Failure detection mostly waits, so all systems then do it at once.
#![allow(clippy::disallowed_methods, reason = "measures and bounds real time, outside the product")]

#[path = "compare/hyperqueue.rs"]
mod hyperqueue;
#[path = "compare/mesh.rs"]
mod mesh;
#[path = "compare/nomad.rs"]
mod nomad;
#[path = "compare/report.rs"]
mod report;
#[path = "compare/slurm.rs"]
mod slurm;
#[path = "compare/workload.rs"]
mod workload;

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use common::{Args, Sample, bar};
use detection::Fault;
use indicatif::ProgressBar;
use mesh::Mesh;
use nomad::Nomad;
use report::{Cell, Column, Row};
use slurm::Slurm;
use starling_harness::bench::{self as common, detection, serf, wan};
use starling_harness::sandbox;
use starling_harness::starling_exe;
use tokio::task::block_in_place;
use workload::{Api, NODES, Workload};

const HELP: &str =
    "compare: Starling beside Nomad, Slurm, HyperQueue and Serf (needs root, iproute2, python3 and those systems)
  --only LIST           systems, rows or both; all of a kind if none of it is named
                        systems: starling, starling-40ms, starling-150ms, nomad, slurm, hyperqueue, serf
                        rows: start, jobs, array, submits, failure
  --binary PATH         the peers; else those built with the bench
  --nomad PATH          Nomad; else `nomad` in PATH
  --nomad-schedulers 1  scheduler threads of each Nomad server
  --python PATH         the absolute path of a Python that has HyperQueue; else `python3` in PATH
  --starts 15           single jobs whose start is timed
  --jobs 300            short jobs
  --seconds 5           of submits, for each number of clients
  --faults 3            of each kind
  --json                one JSON document";
const OPTIONS: [&str; 10] = [
    "--only",
    "--binary",
    "--nomad",
    "--nomad-schedulers",
    "--python",
    "--starts",
    "--jobs",
    "--seconds",
    "--faults",
    "--json",
];

/// Set for the process that runs inside the namespaces.
const INSIDE: &str = "STARLING_BENCH_INSIDE";
const GROUPS: [&str; 5] = ["start", "jobs", "array", "submits", "failure"];
const NOT_MEASURED: Cell = Cell::NotApplicable("not measured");
const CLIENTS: [usize; 2] = [8, 64];

#[derive(Clone, Copy, PartialEq)]
enum System {
    Starling { round_trip_ms: u64 },
    Nomad,
    Slurm,
    HyperQueue,
    Serf,
}

const SYSTEMS: [(&str, System); 7] = [
    ("starling", System::Starling { round_trip_ms: 0 }),
    ("starling-40ms", System::Starling { round_trip_ms: 40 }),
    ("starling-150ms", System::Starling { round_trip_ms: 150 }),
    ("nomad", System::Nomad),
    ("slurm", System::Slurm),
    ("hyperqueue", System::HyperQueue),
    ("serf", System::Serf),
];

/// What the command line asks for.
struct Plan {
    systems: Vec<(&'static str, System)>,
    groups: Vec<&'static str>,
    binary: String,
    nomad: String,
    python: String,
    nomad_schedulers: u64,
    starts: usize,
    jobs: usize,
    span: Duration,
    faults: u64,
}

impl Plan {
    fn new(args: &Args) -> anyhow::Result<Self> {
        let only: Vec<&str> = args.text("--only").into_iter().flat_map(|list| list.split(',')).collect();
        let known = |name: &&str| GROUPS.contains(name) || SYSTEMS.iter().any(|(system, _)| system == name);
        if let Some(wrong) = only.iter().find(|name| !known(name)) {
            bail!("--only: {wrong:?} is neither a system nor a row; see --help");
        }
        let systems: Vec<_> = SYSTEMS.into_iter().filter(|(name, _)| only.contains(name)).collect();
        let groups: Vec<_> = GROUPS.into_iter().filter(|name| only.contains(name)).collect();
        let count = |name, default, most| {
            let count = args.number(name, default);
            ensure!((1..=most).contains(&count), "{name} must be from 1 to {most}");
            Ok(count)
        };
        Ok(Self {
            systems: if systems.is_empty() { SYSTEMS.to_vec() } else { systems },
            groups: if groups.is_empty() { GROUPS.to_vec() } else { groups },
            binary: args.text("--binary").unwrap_or(starling_exe()).into(),
            nomad: args.text("--nomad").unwrap_or("nomad").into(),
            python: args.text("--python").unwrap_or("python3").into(),
            nomad_schedulers: count("--nomad-schedulers", 1, common::cores() as u64)?,
            starts: count("--starts", 15, 200)?.try_into()?,
            jobs: count("--jobs", 300, 5_000)?.try_into()?,
            span: Duration::from_secs(count("--seconds", 5, 60)?),
            faults: count("--faults", 3, 20)?,
        })
    }

    /// The rows that are asked for, in the table's order.
    fn rows(&self) -> Vec<Row> {
        let rows = |group: &&str| match *group {
            "start" => vec![Row::Start],
            "jobs" => vec![Row::ShortJobs(self.jobs)],
            "array" => vec![Row::Array],
            "submits" => CLIENTS.map(Row::Submits).to_vec(),
            _ => vec![Row::Killed, Row::Silent],
        };
        self.groups.iter().flat_map(rows).collect()
    }

    /// The version of a system, or how to install it.
    fn version(&self, system: System) -> anyhow::Result<String> {
        match system {
            System::Starling { .. } => {
                let out = Command::new(&self.binary).arg("--version").output();
                let out = out.with_context(|| {
                    format!("cannot run {}: build it with `cargo build --release`", self.binary)
                })?;
                Ok(String::from_utf8_lossy(&out.stdout).lines().next().unwrap_or_default().to_owned())
            }
            System::Nomad => nomad::version(&self.nomad),
            System::Slurm => slurm::version(),
            System::HyperQueue => hyperqueue::version(&self.python),
            System::Serf => serf::version(),
        }
    }
}

fn main() -> ExitCode {
    let args = Args::read(HELP, &OPTIONS);
    let plan = Plan::new(&args).and_then(|plan| isolate().map(|()| plan));
    common::run(Duration::from_secs(1_800), async { bench(&args, &plan?).await })
}

/// Starts this program again in namespaces of its own, so that no packet can leave and no process outlives it.
fn isolate() -> anyhow::Result<()> {
    if std::env::var_os(INSIDE).is_some() {
        // Slurm resolves no name on a host whose only address is 127.0.0.1.
        wan::run("ip address add 127.0.0.2/8 dev lo")?;
        return wan::run("ip link set lo up");
    }
    ensure!(rustix::process::geteuid().is_root(), "this needs root, to make namespaces and to start Slurm");
    let mut command = starling_harness::rig::command(sandbox::MEMORY_MIB);
    command.args(["unshare", "--net"]).arg(std::env::current_exe()?);
    Err(command.args(std::env::args_os().skip(1)).env(INSIDE, "1").exec()).context("confine.sh did not start")
}

async fn bench(args: &Args, plan: &Plan) -> anyhow::Result<()> {
    let mut columns = Vec::new();
    for &(name, system) in &plan.systems {
        let version = plan
            .version(system)
            .with_context(|| format!("{name} is missing, and --only does not leave it out"))?;
        columns.push(Column { name, version, cells: Vec::new() });
    }
    let rows = plan.rows();
    let (failures, loads): (Vec<Row>, Vec<Row>) =
        rows.iter().partition(|row| matches!(row, Row::Killed | Row::Silent));
    let progress = bar((rows.len() * columns.len()) as u64, "starting");
    if !loads.is_empty() {
        for (column, &(name, system)) in columns.iter_mut().zip(&plan.systems) {
            progress.set_message(format!("jobs: {name}"));
            column.cells = schedule(plan, system, &loads, &progress).await.context(name)?;
        }
    }
    if !failures.is_empty() {
        progress.set_message("failure detection");
        let all = columns.iter_mut().zip(&plan.systems).map(async |(column, &(name, system))| {
            column.cells.extend(detect(plan, system).await.context(name)?);
            progress.inc(2);
            anyhow::Ok(())
        });
        futures::future::try_join_all(all).await?;
    }
    progress.finish_and_clear();
    report::print(args, &rows, &columns);
    Ok(())
}

/// Starts a scheduler, gives it the loads of these rows, and stops it.
async fn schedule(
    plan: &Plan,
    system: System,
    rows: &[Row],
    progress: &ProgressBar,
) -> anyhow::Result<Vec<Cell>> {
    let workload = Workload::new()?;
    let measure = async |api: Api, before_submits: &dyn Fn() -> anyhow::Result<()>| {
        workload.warm_up(&api).await?;
        let mut cells = Vec::new();
        for &row in rows {
            cells.push(match row {
                Row::Start => Cell::Median(workload.starts(&api, plan.starts).await?),
                Row::ShortJobs(count) => Cell::Value(workload.short_jobs(&api, count).await?),
                Row::Array if matches!(system, System::Starling { .. }) => {
                    Cell::Value(workload.starling_array(&api).await?)
                }
                Row::Array => NOT_MEASURED,
                Row::Submits(clients) => {
                    if clients == CLIENTS[0] {
                        workload.occupy_slots(&api).await?;
                        before_submits()?;
                    }
                    Cell::Rate(workload.submits(&api, clients, plan.span).await?)
                }
                Row::Killed | Row::Silent => bail!("failure detection is not a load"),
            });
            progress.inc(1);
        }
        Ok(cells)
    };
    match system {
        System::Starling { round_trip_ms } => {
            let mesh = Mesh::start(&plan.binary, round_trip_ms).await?;
            measure(mesh.api()?, &|| Ok(())).await
        }
        System::Nomad => {
            let nomad = Nomad::start(&plan.nomad, NODES, plan.nomad_schedulers).await?;
            measure(nomad.api(), &|| Ok(())).await
        }
        System::Slurm => {
            let slurm = block_in_place(Slurm::start)?;
            measure(slurm.api()?, &|| slurm.tune_for_submits()).await
        }
        System::HyperQueue => {
            let mut cells = Vec::new();
            for row in rows {
                cells.push(match row {
                    Row::Array => Cell::Value(hyperqueue::array(&plan.python, &workload).await?),
                    _ => NOT_MEASURED,
                });
                progress.inc(1);
            }
            Ok(cells)
        }
        System::Serf => {
            progress.inc(rows.len() as u64);
            Ok(rows.iter().map(|_| Cell::NotApplicable("runs no jobs")).collect())
        }
    }
}

/// How long a system takes to notice a killed member, and a silent one.
async fn detect(plan: &Plan, system: System) -> anyhow::Result<[Cell; 2]> {
    let samples: [Sample; 2] = match system {
        System::Starling { round_trip_ms } => {
            let mut mesh = Mesh::start(&plan.binary, round_trip_ms).await?;
            let killed = detection::starling(&mut mesh.fleet, Fault::Killed, plan.faults).await?;
            [killed, detection::starling(&mut mesh.fleet, Fault::Silent, plan.faults).await?]
        }
        System::Serf => {
            let serf = |fault| detection::serf(NODES, fault, plan.faults);
            tokio::try_join!(serf(Fault::Killed), serf(Fault::Silent))?.into()
        }
        System::Nomad => {
            Nomad::start(&plan.nomad, usize::try_from(2 * plan.faults)?, plan.nomad_schedulers)
                .await?
                .detection()
                .await?
        }
        System::HyperQueue => return Ok([NOT_MEASURED; 2]),
        // A measurement would only read back SlurmdTimeout, and take longer than everything else.
        System::Slurm => return Ok([(); 2].map(|()| Cell::NotApplicable("a timeout, 300 s by default"))),
    };
    Ok(samples.map(Cell::Median))
}
