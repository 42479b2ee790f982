//! `squeue`: lists the jobs that are pending or running.

use starling_client::documents::{JobDocument, wall_now};

use super::args::SqueueArgs;
use super::fields::{Field, Row, cluster};
use super::format::{Format, Letter};
use super::select::{Filter, Rows};
use super::users::Caller;
use super::{items, sinfo};
use crate::output::{Style, Table, fit};
use crate::{Asking, CommandResult, Failure, Reply};

/// How long the shims list a job after it has ended, as Slurm's `MinJobAge`. Programs poll `squeue -t all`.
pub const MIN_JOB_AGE_SECONDS: u64 = 3_600;

/// Slurm's default format, which the shims print.
const SLURM_DEFAULT: &str = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R";

const LETTERS: [Letter<Field>; 24] = [
    ('i', "JOBID", Field::Id),
    ('A', "JOBID", Field::RawId),
    ('F', "ARRAY_JOB_ID", Field::ArrayId),
    ('K', "ARRAY_TASK_ID", Field::ArrayIndex),
    ('P', "PARTITION", Field::Cluster),
    ('j', "NAME", Field::Name),
    ('u', "USER", Field::User),
    ('a', "ACCOUNT", Field::Tenant),
    ('t', "ST", Field::ShortState),
    ('T', "STATE", Field::State),
    ('M', "TIME", Field::Time),
    ('l', "TIME_LIMIT", Field::TimeLimit),
    ('D', "NODES", Field::Nodes),
    ('C', "CPUS", Field::Cpus),
    ('m', "MIN_MEMORY", Field::Memory),
    ('N', "NODELIST", Field::NodeList),
    ('R', "NODELIST(REASON)", Field::NodeListOrReason),
    ('r', "REASON", Field::Reason),
    ('p', "PRIORITY", Field::Priority),
    ('Q', "PRIORITY", Field::Priority),
    ('V', "SUBMIT_TIME", Field::Submitted),
    ('S', "START_TIME", Field::Started),
    ('Z', "WORK_DIR", Field::WorkDir),
    ('k', "COMMENT", Field::Comment),
];

/// Whether a job is unfinished or has ended within `MinJobAge`.
pub fn is_recent(job: &JobDocument) -> bool {
    job.finished_at_ms.is_none_or(|at| wall_now().0.saturating_sub(at) < MIN_JOB_AGE_SECONDS * 1_000)
}

pub async fn squeue(asking: &Asking, args: SqueueArgs, numeric: bool) -> CommandResult {
    let format = args.format.as_deref().or(numeric.then_some(SLURM_DEFAULT));
    let format = format.map(|text| Format::read(text, &LETTERS)).transpose();
    let format = format
        .map_err(|e| Failure::usage(format!("squeue: --format: {e}"), "see starling slurm squeue --help"))?;
    let (ids, caller) = (items(&args.jobs), Caller::find(asking).await?);
    let mut filter = Filter {
        me: args.me,
        users: items(&args.user),
        tenants: items(&args.account),
        names: items(&args.name),
        states: items(&args.states),
        clusters: Filter::clusters(args.clusters.as_ref()),
    };
    // Scripts wait for a job to disappear from `squeue -j`.
    if filter.states.is_empty() && (ids.is_empty() || numeric) {
        filter.states = vec!["PENDING".into(), "RUNNING".into()];
    }
    let is_wanted = |job: &JobDocument| filter.has_user(job, &caller) && filter.has_name(job);
    let view = Rows { asking, caller: &caller, numeric, each_index: args.array };
    let mut rows = Vec::new();
    if ids.is_empty() {
        let mut jobs = filter.list(asking, filter.is_unfinished_only()).await?.jobs;
        jobs.retain(|job| is_wanted(job) && (!numeric || is_recent(job)));
        rows = view.of(jobs).await?;
    }
    for id in &ids {
        rows.extend(view.named(id).await?);
    }
    rows.retain(|row| is_wanted(&row.job) && filter.has_state_and_cluster(&row.job));
    if let Some(partition) = &args.partition {
        keep_partition(asking, &mut rows, partition, numeric).await?;
    }
    let text = match format {
        None => table(&rows, args.noheader),
        Some(format) => {
            if format.fields().any(Field::needs_spec) {
                view.add_specs(&mut rows).await?;
            }
            // A script that asks for the id that `sbatch` printed finds that same text.
            for row in rows.iter_mut().filter(|row| !numeric && ids.contains(&row.job.id.to_string())) {
                row.id = row.job.id.to_string();
            }
            let lines = rows.iter().map(|row| format.line(|field| row.value(field)));
            (!args.noheader).then(|| format.header()).into_iter().chain(lines).collect()
        }
    };
    Ok(Reply::new(&rows.iter().map(|row| &row.job).collect::<Vec<_>>(), text))
}

/// A program passes the partition that it submitted to, and takes a job that is not listed for dead. So the shims keep
/// jobs that have no cluster yet, and keep all if the partition is one within a Slurm cluster.
async fn keep_partition(
    asking: &Asking,
    rows: &mut Vec<Row>,
    list: &String,
    numeric: bool,
) -> Result<(), Failure> {
    let names = items([list]);
    if !numeric || sinfo::are_clusters(asking, &names).await? {
        let is_unplaced = |job: &JobDocument| job.cluster.is_none() && job.attempts.is_empty();
        rows.retain(|row| names.contains(&cluster(&row.job)) || (numeric && is_unplaced(&row.job)));
    }
    Ok(())
}

fn table(rows: &[Row], noheader: bool) -> String {
    let headings = ["JOBID", "PARTITION", "NAME", "USER", "STATE", "TIME", "NODES", "REASON"];
    let mut table = Table::new(Style { colour: false }, if noheader { &[] } else { &headings });
    for row in rows {
        table.row([
            row.value(Field::Id),
            row.value(Field::Cluster),
            fit(&row.job.name, 24),
            row.value(Field::User),
            row.value(Field::State),
            row.value(Field::Time),
            row.value(Field::Nodes),
            format!("({})", fit(&row.value(Field::Reason), 60)),
        ]);
    }
    table.render()
}
