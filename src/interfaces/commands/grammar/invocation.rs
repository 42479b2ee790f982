//! The whole command line: the released types, which are public Rust API, and the commands and flags that were added
//! beside them.
//!
//! Programs match on [`Command`] and build [`RunArgs`] with a literal, so neither can grow. A new command is a variant
//! of [`Action`]. A new flag goes into its command's struct, or into a companion like [`RunFlags`] if that is exported.

use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Subcommand};

use crate::args::agent::AgentArgs;
use crate::args::{ChaosArgs, Global, JobVerb, JobsArgs, RunArgs, RunFlags, extend};
use crate::config::backup::{BackupArgs, RestoreArgs};
use crate::files::storage::StorageArgs;
use crate::grammar::command::{Cli, Command};
use crate::grammar::lookup::Lookup;
use crate::jobs::enter::{EnterCommand, shell_command};
use crate::mesh::join_tokens::JoinTokenCommand;
use crate::monitoring::doctor::DoctorArgs;

/// A parsed command line.
#[derive(Debug)]
pub struct Invocation {
    pub global: Global,
    pub action: Action,
    /// `--wide`, for which the released [`Global`] has no field.
    pub wide: bool,
}

/// What a command line asks for. A variant declares the command of its name, unless it is skipped: those are forms of
/// other commands, which [`Invocation::read`] and the grammar tell apart.
#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "one is parsed per process")]
pub enum Action {
    Backup(BackupArgs),
    Restore(RestoreArgs),
    #[command(flatten)]
    Enter(EnterCommand),
    Agent(AgentArgs),
    /// Print the entry with which ssh and rsync reach JOB.starling
    SshConfig,
    /// `starling resume` or `rerun`: the job, and what changes.
    #[command(skip)]
    Resume(crate::jobs::resume::Order, RunArgs, RunFlags),
    Storage(StorageArgs),
    #[command(skip)]
    Run(RunArgs, RunFlags),
    #[command(skip)]
    Shell(RunArgs, RunFlags),
    /// `starling doctor --run`, or one of its jobs.
    #[command(skip)]
    Doctor(DoctorArgs),
    #[command(skip)]
    Job(JobVerb),
    #[command(skip)]
    Lookup(Lookup),
    /// `starling move` without a cluster.
    #[command(skip)]
    MoveAnywhere(String),
    /// A bare `starling job list`, whose verb may also be the name of a job.
    #[command(skip)]
    JobsUnlessNamed(String, JobsArgs),
    #[command(skip)]
    JoinToken(JoinTokenCommand),
    #[command(skip)]
    ChaosScenario(ChaosArgs, ChaosScenario),
    /// Any command that [`Command`] describes completely.
    #[command(skip)]
    Released(Command),
}

/// A run of `starling chaos` with other faults than the usual ones.
#[derive(Debug, Clone, Copy)]
pub enum ChaosScenario {
    /// `--storage`
    Storage,
    /// `--power-cuts N`
    PowerCuts(u32),
    /// `--frozen-disk`
    FrozenDisk,
}

#[derive(Args)]
#[group(multiple = false, conflicts_with_all = ["minutes", "jobs_per_minute", "report", "plan"])]
struct ChaosFlags {
    /// Test stored files instead: a greedy tenant, flipped bits, replaced peers and a backup
    #[arg(long)]
    storage: bool,
    /// Test power cuts instead: N times, machines lose what they have not synced while jobs write files
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000), conflicts_with = "peers")]
    power_cuts: Option<u32>,
    /// Test a hung disk instead: one of three peers cannot write until the others have taken its work over
    #[arg(long, conflicts_with = "peers")]
    frozen_disk: bool,
}

impl ChaosFlags {
    fn read(matches: &ArgMatches) -> Result<Action, clap::Error> {
        let args = ChaosArgs::from_arg_matches(matches)?;
        let scenario = match Self::from_arg_matches(matches)? {
            Self { storage: true, .. } => ChaosScenario::Storage,
            Self { power_cuts: Some(cuts), .. } => ChaosScenario::PowerCuts(cuts),
            Self { frozen_disk: true, .. } => ChaosScenario::FrozenDisk,
            _ => return Ok(Action::Released(Command::Chaos(args))),
        };
        Ok(Action::ChaosScenario(args, scenario))
    }
}

#[derive(Args)]
struct TableFlags {
    /// Show tables in full, even if the terminal is too narrow
    #[arg(long, global = true, help_heading = "Global options", hide_short_help = true)]
    wide: bool,
}

/// The commands and flags under their first names, which keep working. The grammar that users see rearranges these.
pub fn command_line() -> clap::Command {
    extend(Cli::command(), |all| TableFlags::augment_args(Action::augment_subcommands(all)))
        .mut_subcommand("run", RunFlags::add_to)
        .mut_subcommand("run", RunFlags::add_sweep)
        .mut_subcommand("move", |command| command.mut_arg("cluster", |cluster| cluster.required(false)))
        .mut_subcommand("doctor", DoctorArgs::augment_args)
        .mut_subcommand("chaos", ChaosFlags::augment_args)
        .mut_subcommand("job", JobVerb::add_to)
        .subcommand(shell_command())
        .subcommand(crate::jobs::resume::command())
        .subcommand(crate::jobs::resume::rerun_command())
}

impl Invocation {
    /// Reads the matches of [`command_line`].
    pub fn read(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut action = match matches.subcommand() {
            Some((name @ ("run" | "shell"), own)) => {
                let (args, flags) = RunFlags::read(own)?;
                if name == "run" { Action::Run(args, flags) } else { Action::Shell(args, flags) }
            }
            Some((name @ ("resume" | "rerun"), own)) => {
                let (order, args, flags) = crate::jobs::resume::read(name, own)?;
                Action::Resume(order, args, flags)
            }
            Some(("chaos", own)) => ChaosFlags::read(own)?,
            Some(("doctor", own)) if own.get_flag("run") || own.contains_id("probe") => {
                Action::Doctor(DoctorArgs::from_arg_matches(own)?)
            }
            Some(("lookup", own)) => match Lookup::from_arg_matches(own)? {
                Lookup::Peer { name: None } => Action::Released(Command::Peer),
                other => Action::Lookup(other),
            },
            Some(("move", own)) if !own.contains_id("cluster") => {
                Action::MoveAnywhere(own.get_one("id").cloned().unwrap_or_default())
            }
            Some(("job", own)) if own.subcommand().is_some() => Action::Job(JobVerb::read(own)?),
            Some((name, _)) if Action::has_subcommand(name) => Action::from_arg_matches(matches)?,
            _ => Action::Released(Command::from_arg_matches(matches)?),
        };
        if let (Action::Released(Command::Up(args)), Some((_, own))) = (&mut action, matches.subcommand()) {
            crate::args::up::mark_machines(args, own);
        }
        Ok(Self { global: Global::from_arg_matches(matches)?, action, wide: matches.get_flag("wide") })
    }
}

impl Action {
    /// Whether its standard output and exit code are those of a program inside a job.
    pub fn is_session(&self) -> bool {
        matches!(self, Self::Shell(..) | Self::Enter(EnterCommand::Exec(_) | EnterCommand::Ssh { .. }))
            && !self.is_dry_run()
    }

    /// Whether the command only shows the job that it would submit.
    pub fn is_dry_run(&self) -> bool {
        match self {
            Self::Run(args, _) | Self::Shell(args, _) => args.dry_run,
            Self::Released(command) => command.is_dry_run(),
            _ => false,
        }
    }
}
