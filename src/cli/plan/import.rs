//! Reads another site's history: a trace of jobs, the output of `sacct`, or a record of how many GPUs were in use.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::Read;
use std::path::Path;
use std::rc::Rc;

use starling_base::decode::decode_lossy;
use starling_base::{Span, WallTime};
use starling_history::time_zone::TimeZone;
use starling_import::replay_trace::{self, BYTES_MAX, GPUS_MAX, JOBS_MAX, TraceJob};
use starling_model::input::show;
use starling_model::input::table::{Numbers, Row, Table};
use starling_model::{gpu, timestamp};

use super::history::{ANY_MODEL, DAY_MS};
use crate::output::count;

const ID: &[&str] = &["jobidraw", "jobid", "job_id", "id"];
const SUBMIT: &[&str] = &["submit", "submit_time", "submitted_time", "timestamp", "arrival_time", "time"];
const START: &[&str] = &["start", "start_time"];
const END: &[&str] = &["end", "end_time"];
const DURATION: &[&str] = &["elapsedraw", "elapsed", "duration", "duration_s", "run_time", "runtime"];
const GPUS: &[&str] = &["num_gpus", "gpus", "gpu_num", "num_gpu", "gpu_count"];
const TRES: &[&str] = &["alloctres", "reqtres"];
const MODEL: &[&str] = &["gpu_model", "gpu_type"];
const TENANT: &[&str] = &["tenant", "account", "vc", "virtual_cluster", "cluster", "group", "queue", "user"];
const KIND: &[&str] = &["kind", "type", "task_type", "partition"];
const PRIORITY: &[&str] = &["qos", "priority"];
const STATE: &[&str] = &["state", "status"];
const RUNNING: &[&str] = &["running_gpu", "running_gpus"];
const PENDING: &[&str] = &["pending_gpu", "pending_gpus"];
const TOTAL: &[&str] = &["total_gpu", "total_gpus"];
const ALL: &[&[&str]] = &[
    ID, SUBMIT, START, END, DURATION, GPUS, TRES, MODEL, TENANT, KIND, PRIORITY, STATE, RUNNING, PENDING,
    TOTAL,
];

/// Tenants, models or priorities beyond this many are counted together.
const NAMES_MAX: usize = 256;
const DURATION_SECONDS_MAX: f64 = 315_360_000.0;
/// Times before 1990 count from the start of the trace, not from 1970.
const DATED_FROM: WallTime = WallTime(631_152_000_000);

/// GPUs that were wanted for a time.
#[derive(Debug)]
pub struct Use {
    pub start: WallTime,
    pub end: WallTime,
    pub gpus: f64,
    pub wait_ms: Option<u64>,
    pub tenant: Rc<str>,
    pub model: Rc<str>,
    pub priority: Rc<str>,
    pub is_inference: bool,
    pub was_lost: bool,
}

#[derive(Debug, Default)]
pub struct Trace {
    pub uses: Vec<Use>,
    /// The last start. What follows it is incomplete, because later jobs are missing.
    pub end: WallTime,
    /// The GPUs by tenant and model, if the file says.
    pub capacity: BTreeMap<(Rc<str>, Rc<str>), f64>,
    /// Whether the uses are jobs, and not the readings of a counter.
    pub has_jobs: bool,
    pub has_states: bool,
    pub warnings: Vec<String>,
}

pub fn read_text(path: &Path) -> Result<String, String> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| error.to_string())? as u64 > BYTES_MAX {
        return Err(format!("it has more than {} MiB: export a shorter period", BYTES_MAX >> 20));
    }
    decode_lossy(&bytes).map(String::from).map_err(|error| error.to_string())
}

/// Reads a file. Rows that cannot be used are left out and counted.
pub fn parse(text: &str, zone: &TimeZone, now: WallTime) -> Result<Trace, String> {
    let table = Table::find(text, &ALL.concat());
    let mut reader = Reader::new(&table, zone, now)?;
    let has_jobs = reader.columns.running.is_none();
    let mut trace = Trace { has_jobs, has_states: reader.columns.state.is_some(), ..Trace::default() };
    let (mut seen, mut duplicates, mut bad, mut first_bad) = (HashMap::<u64, usize>::new(), 0, 0, None);
    let mut totals = BTreeMap::new();
    for row in table.rows() {
        let row = row?;
        let (one, total) = match reader.read(&row) {
            Ok(Some(read)) => read,
            Ok(None) => continue,
            Err(why) => {
                bad += 1;
                first_bad.get_or_insert(format!("the first is line {}: {why}", row.line));
                continue;
            }
        };
        if let Some(total) = total {
            let latest = totals.entry((one.tenant.clone(), one.model.clone())).or_insert((one.start, total));
            *latest = if one.start >= latest.0 { (one.start, total) } else { *latest };
        }
        let place = *seen.entry(reader.identity(&row, &one)).or_insert(trace.uses.len());
        match trace.uses.get_mut(place) {
            // Of a job that still ran when the first of two exports was made, the longer row is the newer one.
            Some(earlier) => {
                duplicates += 1;
                if one.end >= earlier.end {
                    *earlier = one;
                }
            }
            None if place < JOBS_MAX => trace.uses.push(one),
            None => {
                return Err(format!("it has more than {JOBS_MAX} rows with GPUs: export a shorter period"));
            }
        }
    }
    trace.warnings.extend(
        first_bad.map(|first| format!("left out {} that cannot be read; {first}", count(bad, "row"))),
    );
    if duplicates > 0 {
        let hint = if has_jobs && reader.columns.id.is_none() {
            "; add a column id if they are different jobs"
        } else {
            ""
        };
        trace.warnings.push(format!("left out {}{hint}", count(duplicates, "duplicate row")));
    }
    let Some(end) = trace.uses.iter().map(|one| one.start).max() else {
        return Err(trace.warnings.pop().unwrap_or_else(|| "it has no job that ran on GPUs".into()));
    };
    trace.end = end;
    trace.capacity = totals.into_iter().map(|(key, (_, total))| (key, total)).collect();
    if !has_jobs {
        trace.hold_readings();
    }
    if end < DATED_FROM {
        trace.shift((now.0 / DAY_MS).saturating_sub(end.0.div_ceil(DAY_MS)) * DAY_MS);
        trace.warnings.push("the file has no dates, so it is taken to end today".into());
    }
    Ok(trace)
}

impl Trace {
    /// Makes each reading of a counter last until its next one.
    fn hold_readings(&mut self) {
        self.uses.sort_by_key(|one| one.start);
        let mut next = BTreeMap::new();
        for one in self.uses.iter_mut().rev() {
            one.end = next.insert((one.tenant.clone(), one.model.clone()), one.start).unwrap_or(self.end);
        }
    }

    fn shift(&mut self, ms: u64) {
        let times = self.uses.iter_mut().flat_map(|one| [&mut one.start, &mut one.end]);
        times.chain([&mut self.end]).for_each(|at| at.0 += ms);
    }
}

/// Where the table has each of the columns above.
struct Columns {
    id: Option<usize>,
    submit: Option<usize>,
    start: Option<usize>,
    end: Option<usize>,
    duration: Option<usize>,
    gpus: Option<usize>,
    tres: Option<usize>,
    model: Option<usize>,
    tenant: Option<usize>,
    kind: Option<usize>,
    priority: Option<usize>,
    state: Option<usize>,
    running: Option<usize>,
    pending: Option<usize>,
    total: Option<usize>,
}

/// The names that one column has had, by their spelling in the file.
#[derive(Default)]
struct Names {
    spellings: HashMap<String, Rc<str>>,
    distinct: BTreeSet<Rc<str>>,
}

impl Names {
    fn get(&mut self, cell: &str, name: impl FnOnce(&str) -> String) -> Rc<str> {
        if let Some(known) = self.spellings.get(cell) {
            return known.clone();
        }
        let mut name: Rc<str> = name(cell).into();
        if self.distinct.len() >= NAMES_MAX && !self.distinct.contains(&name) {
            name = "other".into();
        }
        self.distinct.insert(name.clone());
        self.spellings.insert(cell.to_owned(), name.clone());
        name
    }
}

struct Reader<'a> {
    header: &'a [String],
    columns: Columns,
    numbers: Numbers,
    zone: &'a TimeZone,
    now: WallTime,
    tenants: Names,
    models: Names,
    priorities: Names,
}

impl<'a> Reader<'a> {
    fn new(table: &'a Table<'_>, zone: &'a TimeZone, now: WallTime) -> Result<Self, String> {
        let at = |names| table.column(names);
        let c = Columns {
            id: at(ID),
            submit: at(SUBMIT),
            start: at(START),
            end: at(END),
            duration: at(DURATION),
            gpus: at(GPUS),
            tres: at(TRES),
            model: at(MODEL),
            tenant: at(TENANT),
            kind: at(KIND),
            // Slurm's own priority is a different number for every job.
            priority: at(if at(TRES).is_some() { &PRIORITY[..1] } else { PRIORITY }),
            state: at(STATE),
            running: at(RUNNING),
            pending: at(PENDING),
            total: at(TOTAL),
        };
        let needs = |column: Option<usize>, names: &str| {
            column.ok_or_else(|| {
                format!("it has no column {names}; its header seems to be {}", show(&table.names.join(",")))
            })
        };
        let time = needs(c.start.or(c.submit), "start, submit or timestamp")?;
        needs(c.running.or(c.gpus).or(c.tres), "gpus, AllocTRES or running_gpus")?;
        needs(c.running.or(c.duration).or(c.end), "duration, ElapsedRaw or end")?;
        replay_trace::refuse_day_numbers(table, time).map_err(|error| error.to_string())?;
        let numeric = [Some(time), c.duration, c.gpus, c.running, c.pending, c.total];
        let numbers = table.numbers(&numeric.into_iter().flatten().collect::<Vec<_>>());
        let [tenants, models, priorities] = Default::default();
        Ok(Self { header: &table.names, columns: c, numbers, zone, now, tenants, models, priorities })
    }

    fn wrong(&self, row: &Row, column: usize, want: &str) -> String {
        format!("{} {} must be {want}", self.header[column], show(cell(row, Some(column))))
    }

    fn number(&self, row: &Row, column: Option<usize>) -> Result<Option<f64>, String> {
        let Some(at) = column else { return Ok(None) };
        let number =
            self.numbers.read(cell(row, column))?.filter(|n| (0.0..=f64::from(GPUS_MAX) * 16.0).contains(n));
        number.map(Some).ok_or_else(|| self.wrong(row, at, "a number of GPUs"))
    }

    /// The first and the last moment that a cell can mean, or none if it says that this has not happened.
    fn time(&self, row: &Row, column: Option<usize>) -> Result<Option<[WallTime; 2]>, String> {
        let text = cell(row, column);
        let Some(at) = column.filter(|_| !["", "None", "Unknown"].contains(&text)) else { return Ok(None) };
        let time = match timestamp::parse_local(text, &|at| self.zone.offset_at(at)) {
            None => self.numbers.read(text)?.filter(|n| *n >= 0.0).map(|n| [WallTime((n * 1e3) as u64); 2]),
            dated => dated,
        };
        let want = "a past date such as 2017-10-09 07:01:55, or seconds";
        time.filter(|[first, _]| first.0 <= self.now.0 + DAY_MS)
            .map(Some)
            .ok_or_else(|| self.wrong(row, at, want))
    }

    /// Seconds, or Slurm's `[DAYS-]HH:MM:SS`.
    fn duration(&self, row: &Row, at: usize) -> Result<u64, String> {
        let text = cell(row, Some(at));
        let seconds = if text.contains(':') {
            let (days, clock) = text.split_once('-').unwrap_or(("0", text));
            let clock =
                clock.split(':').try_fold(0.0, |sum, part| Some(sum * 60.0 + part.parse::<f64>().ok()?));
            clock.zip(days.parse::<f64>().ok()).map(|(clock, days)| days * 86_400.0 + clock)
        } else {
            self.numbers.read(text)?
        };
        let seconds = seconds.filter(|seconds| (0.0..=DURATION_SECONDS_MAX).contains(seconds));
        seconds
            .map(|s| (s * 1e3) as u64)
            .ok_or_else(|| self.wrong(row, at, "seconds or HH:MM:SS, at most ten years"))
    }

    /// A row's use, and the GPUs that its tenant has. None if the row is valid and says nothing about GPUs.
    fn read(&mut self, row: &Row) -> Result<Option<(Use, Option<f64>)>, String> {
        let c = &self.columns;
        let time_column = c.start.or(c.submit);
        let is_header =
            time_column.is_some_and(|at| cell(row, time_column).eq_ignore_ascii_case(&self.header[at]));
        let is_step = c.tres.is_some() && cell(row, c.id).contains('.');
        if is_header || is_step {
            return Ok(None);
        }
        if row.overflows || time_column.is_some_and(|at| row.get(at).is_none()) {
            return Err("it does not have as many cells as the header".into());
        }
        let (typed, of_tres) = gpus_of_tres(cell(row, c.tres));
        let wanted = self.number(row, c.running.or(c.gpus))?.unwrap_or(of_tres)
            + self.number(row, c.pending)?.unwrap_or(0.0);
        let Some(starts) = self.time(row, time_column)?.filter(|_| wanted > 0.0 || c.running.is_some())
        else {
            return Ok(None);
        };
        let submit = self.time(row, c.submit.filter(|_| c.start.is_some()))?.map(|[first, _]| first);
        // In the hour that repeats when clocks go back, a job still cannot start before its submission.
        let start = starts[usize::from(submit.is_some_and(|submit| submit > starts[0]))];
        let end = match (c.running, c.duration) {
            (Some(_), _) => start,
            (None, Some(at)) => WallTime(start.0 + self.duration(row, at)?),
            (None, None) => match self.time(row, c.end)? {
                Some(ends) => ends.into_iter().find(|end| *end >= start).ok_or("it ends before it starts")?,
                None => self.now.max(start),
            },
        };
        let kind = cell(row, c.kind).to_lowercase();
        let state = cell(row, c.state).to_uppercase();
        let total = self.number(row, c.total)?;
        let model = c.model.map_or(typed, |_| cell(row, c.model));
        let tenant = |group: &str| {
            TraceJob { at: Span::ZERO, duration: Span::ZERO, gpus: 0, group: group.into() }.tenant()
        };
        let one = Use {
            start,
            end,
            gpus: wanted,
            wait_ms: submit.map(|submit| start.0.saturating_sub(submit.0)),
            tenant: self.tenants.get(cell(row, c.tenant), tenant),
            model: self.models.get(model, |name| gpu::canonical(name).unwrap_or_else(|_| ANY_MODEL.into())),
            priority: self.priorities.get(cell(row, c.priority), |name| name.chars().take(32).collect()),
            is_inference: ["infer", "serving", "service"].iter().any(|word| kind.contains(word)),
            was_lost: ["NODE_FAIL", "LOST"].contains(&state.as_str()),
        };
        Ok(Some((one, total)))
    }

    /// A hash that two rows share if they describe the same run or reading. A requeued job has one row for each start.
    fn identity(&self, row: &Row, one: &Use) -> u64 {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        match (self.columns.running, cell(row, self.columns.id)) {
            (Some(_), _) => hasher.hash_one((cell(row, self.columns.tenant), &one.model, one.start)),
            (None, "") => hasher.hash_one((0..self.header.len()).map(|at| row.get(at)).collect::<Vec<_>>()),
            (None, id) => hasher.hash_one((id, &one.tenant, one.start)),
        }
    }
}

fn cell(row: &Row, column: Option<usize>) -> &str {
    column.and_then(|at| row.get(at)).unwrap_or_default()
}

/// The GPU type and count in `cpu=8,gres/gpu=2,gres/gpu:a100=2`. Slurm lists a typed GPU under both names.
fn gpus_of_tres(text: &str) -> (&str, f64) {
    let (mut model, mut untyped, mut typed) = ("", 0.0_f64, 0.0);
    for (name, count) in text.split(',').filter_map(|entry| entry.trim().split_once('=')) {
        let Some(count) = count.parse::<u32>().ok().filter(|count| *count <= GPUS_MAX) else { continue };
        if name == "gres/gpu" {
            untyped = count.into();
        } else if let Some(name) = name.strip_prefix("gres/gpu:") {
            (model, typed) = (name, typed + f64::from(count));
        }
    }
    (model, untyped.max(typed))
}
