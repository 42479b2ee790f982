//! Further flags of `starling run` and verbs of `starling job`. They are defined apart, because adding them to the
//! released argument types would break the public API.

use std::path::PathBuf;

use clap::builder::{NonEmptyStringValueParser, TypedValueParser};
use clap::{ArgAction, ArgMatches, Args, FromArgMatches, Subcommand};
use starling_base::PeerName;

use super::RunArgs;

/// Adds a type's flags or subcommands, but keeps the command's description, which clap would replace by the type's
/// comment.
pub(crate) fn extend(command: clap::Command, add: fn(clap::Command) -> clap::Command) -> clap::Command {
    let about = command.get_about().cloned().unwrap_or_default();
    add(command).about(about)
}

/// `--sweep`, for `run` and `submit`.
#[derive(Debug, Clone, Default, Args)]
pub struct SweepFlag {
    /// Run a trial for each value, such as lr=1e-4,3e-4 or seed=1..3, which replaces {lr} in the command; several make a grid. It also takes a job file's `sweep` as JSON (repeatable)
    #[arg(long, value_name = "NAME=VALUES")]
    pub sweep: Vec<String>,
}

/// The flags of `starling run` that [`RunArgs`] has no field for.
#[derive(Debug, Args)]
pub struct RunFlags {
    /// Every value of `--checkpoint`.
    #[arg(skip)]
    pub checkpoints: Vec<String>,
    /// Every value of `--sweep`, which `shell` does not have.
    #[arg(skip)]
    pub sweep: Vec<String>,
    /// Set the variables that this file lists as NAME=VALUE; --env overrides them (repeatable)
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<PathBuf>,
    /// Put a dataset or job:ID at this path, read-only, as in --mount data=corpus; it needs no --data.
    /// The job then gets a home folder of its own (repeatable)
    #[arg(long, value_name = "PATH=INPUT", value_parser = mount)]
    pub mount: Vec<(String, String)>,
    /// Time between snapshots of the checkpoint, such as 10m, or auto (default: 5m)
    #[arg(long, value_name = "TIME")]
    pub checkpoint_every: Option<String>,
    /// At the time limit, fail or continue in a new attempt, as long as each one stores a checkpoint
    #[arg(long, value_name = "ACTION", value_parser = ["fail", "continue"])]
    pub on_time_limit: Option<String>,
    /// Queue for the next attempt while the job runs, and change over when it gets room; =TIME is the shortest useful run
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub keep_queuing: Option<String>,
    /// Restart the job when it has written no log line or checkpoint for this long
    #[arg(long, value_name = "TIME")]
    pub stall_timeout: Option<String>,
    /// Cancel the job when all of its GPUs have been idle for this long
    #[arg(long, value_name = "TIME")]
    pub stop_when_idle: Option<String>,
    /// Send you a message when the job ends, or only if it fails
    #[arg(long, value_name = "WHEN", value_parser = ["end", "fail"])]
    pub notify: Option<String>,
    /// Stop the other ranks and succeed when this rank exits with 0
    #[arg(long, value_name = "RANK")]
    pub ends_with: Option<u32>,
    /// Start no earlier than this: a duration such as 2h, or a local time such as 16:00, tomorrow or 2030-06-01T08:00
    #[arg(long, value_name = "WHEN", value_parser = crate::args::times::start_after)]
    pub start_after: Option<String>,
    /// Start when this job has succeeded; any:ID waits for any end, fail:ID for a failure, and each:ID index by index (repeatable)
    #[arg(long, value_name = "ID")]
    pub after: Vec<String>,
    /// Shell script to run before the command in each attempt, such as 'pip install -r requirements.txt'
    #[arg(long, value_name = "SCRIPT")]
    pub setup: Option<String>,
    /// Account to charge on a Slurm cluster
    #[arg(long, value_name = "NAME")]
    pub account: Option<String>,
    /// Quality of service on a Slurm cluster
    #[arg(long, value_name = "NAME")]
    pub qos: Option<String>,
    /// Partition on a Slurm cluster, or several with commas between them
    #[arg(long, value_name = "NAMES")]
    pub partition: Option<String>,
}

/// Reads a value of `--mount`.
fn mount(text: &str) -> Result<(String, String), String> {
    let parts = text.split_once('=').filter(|(path, input)| !path.is_empty() && !input.is_empty());
    let (path, input) = parts.ok_or("write PATH=INPUT, such as data=corpus or model=job:train")?;
    let path = starling_model::spec::mounts::destination(path).map_err(|want| format!("the path {want}"))?;
    Ok((path, input.to_owned()))
}

impl RunFlags {
    /// Adds these flags to a command that already has those of [`RunArgs`].
    pub fn add_to(run: clap::Command) -> clap::Command {
        let gpus = "GPUs per node, such as 2 or H100:2, or a fraction of one GPU such as 0.25";
        extend(run, Self::augment_args)
            .mut_arg("checkpoint", |flag| flag.action(ArgAction::Append))
            .mut_arg("gpus", |flag| flag.value_parser(super::gpu_count_with_model).help(gpus))
    }

    /// Adds `--sweep`, which `shell` does not have.
    pub fn add_sweep(run: clap::Command) -> clap::Command {
        extend(run, SweepFlag::augment_args)
    }

    /// Reads the matches of a command that went through [`Self::add_to`].
    pub fn read(matches: &ArgMatches) -> Result<(RunArgs, Self), clap::Error> {
        let checkpoints = matches.get_many("checkpoint").into_iter().flatten().cloned().collect();
        let mut args = RunArgs::from_arg_matches(matches)?;
        args.gpu.splice(..0, super::raw_gpus(matches).and_then(|(model, _)| model).map(str::to_owned));
        let sweep = matches.try_get_many("sweep").ok().flatten().into_iter().flatten().cloned().collect();
        Ok((args, Self { checkpoints, sweep, ..Self::from_arg_matches(matches)? }))
    }

    /// The flags that are options of sbatch, by name.
    pub fn slurm_options(&self) -> [(&'static str, &Option<String>); 3] {
        [("account", &self.account), ("qos", &self.qos), ("partition", &self.partition)]
    }
}

/// The verbs of `starling job` that may come before the job.
#[derive(Debug, Subcommand)]
pub enum JobVerb {
    /// Delete ended jobs with their outputs, checkpoints and logs, by id, name or filter
    Rm {
        /// Job ids (at least their first 4 characters) or job names; ID.INDEX for a job of an array
        #[arg(value_name = "ID", conflicts_with_all = RemovalFilters::IDS)]
        ids: Vec<String>,
        #[command(flatten)]
        filters: RemovalFilters,
    },
    /// Exempt jobs and their files from expiry
    Keep {
        /// Job ids (at least their first 4 characters) or job names; ID.INDEX for a job of an array
        #[arg(value_name = "ID")]
        ids: Vec<String>,
        /// Let them expire again, counted from their end
        #[arg(long)]
        undo: bool,
    },
    /// Change the priority, time limit or start time of jobs, or hold them
    Set {
        /// Job ids (at least their first 4 characters) or job names; ID.INDEX for a job of an array
        #[arg(value_name = "ID")]
        ids: Vec<String>,
        /// The priority, as for `run`; it also counts for a running job
        #[arg(long)]
        priority: Option<String>,
        /// The time limit, such as 12h. A job that waits in Slurm loses its place there if it gets a longer one. A running job
        /// can only get a longer one; on Slurm it stops at its old limit, then continues from its checkpoint
        #[arg(long, value_name = "TIME", visible_alias = "time")]
        max_runtime: Option<String>,
        /// The earliest start of a waiting job, as for `run`, or now
        #[arg(long, value_name = "WHEN", value_parser = crate::args::times::start_after)]
        start_after: Option<String>,
        /// Keep a waiting job from starting until `starling job release`. It loses its place in Slurm or Kubernetes
        #[arg(long)]
        hold: bool,
    },
}

/// The filters of `starling jobs`, by which `starling job rm` selects jobs.
#[derive(Debug, Default, PartialEq, Eq, Args)]
pub struct RemovalFilters {
    /// Jobs of this tenant, whoever submitted them (without this and --user, filters select only your own jobs)
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    pub tenant: Option<String>,
    /// Jobs that this user submitted
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    pub user: Option<String>,
    /// Jobs that you submitted
    #[arg(long, conflicts_with = "user")]
    pub mine: bool,
    /// Jobs in these states, such as failed,cancelled
    #[arg(long, value_parser = NonEmptyStringValueParser::new().try_map(|text| super::states::parse(&text)))]
    pub states: Option<String>,
    /// Jobs with one of these names, separated by commas
    #[arg(long, value_name = "NAMES", value_parser = NonEmptyStringValueParser::new().try_map(|text| super::jobs::job_names(&text)))]
    pub name: Option<String>,
    /// Jobs that last ran on this cluster
    #[arg(long, value_name = "NAME")]
    pub cluster: Option<PeerName>,
    /// Jobs submitted since this time: an age (2h), a date (2026-06-01) or a full time
    #[arg(long, value_name = "WHEN", value_parser = NonEmptyStringValueParser::new())]
    pub since: Option<String>,
    /// Jobs submitted before this time
    #[arg(long, value_name = "WHEN", value_parser = NonEmptyStringValueParser::new())]
    pub until: Option<String>,
    /// Jobs of this array
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    pub array: Option<String>,
    /// List the jobs that the filters select, without deleting them
    #[arg(long, conflicts_with = "ids")]
    pub dry_run: bool,
    /// Delete the jobs that the filters select without asking, which a script must say
    #[arg(long, short)]
    pub yes: bool,
}

impl RemovalFilters {
    const IDS: [&str; 9] = ["tenant", "user", "mine", "states", "name", "cluster", "since", "until", "array"];

    /// Whether any filter is given.
    pub fn selects(&self) -> bool {
        *self != Self { dry_run: self.dry_run, yes: self.yes, ..Self::default() }
    }
}

impl JobVerb {
    pub fn add_to(job: clap::Command) -> clap::Command {
        let about =
            "Show, change, keep or delete a job, release it from hold, or confirm that its attempt is lost";
        Self::augment_subcommands(job)
            .about(about)
            .subcommand_negates_reqs(true)
            .disable_help_subcommand(true)
    }

    /// Reads the verb and its jobs. A job may also stand before the verb, as it does with the other verbs.
    pub fn read(job: &ArgMatches) -> Result<Self, clap::Error> {
        let mut verb = Self::from_arg_matches(job)?;
        let is_filtered = matches!(&verb, Self::Rm { filters, .. } if filters.selects() || filters.dry_run);
        let has_filter = matches!(&verb, Self::Rm { filters, .. } if filters.selects());
        let (Self::Rm { ids, .. } | Self::Keep { ids, .. } | Self::Set { ids, .. }) = &mut verb;
        if job.contains_id("word") {
            return Err(clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, "give only one verb\n"));
        }
        ids.splice(..0, job.get_one::<String>("id").cloned());
        if is_filtered && !ids.is_empty() {
            let conflict = clap::error::ErrorKind::ArgumentConflict;
            return Err(clap::Error::raw(conflict, "name jobs, or select them with filters, but not both\n"));
        }
        if ids.is_empty() && !has_filter {
            return Err(clap::Error::raw(
                clap::error::ErrorKind::MissingRequiredArgument,
                "name at least one job\n",
            ));
        }
        if matches!(verb, Self::Set { priority: None, max_runtime: None, start_after: None, hold: false, .. })
        {
            let missing = clap::error::ErrorKind::MissingRequiredArgument;
            return Err(clap::Error::raw(
                missing,
                "give --start-after, --priority, --max-runtime or --hold\n",
            ));
        }
        Ok(verb)
    }
}
