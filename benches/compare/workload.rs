//! The loads that every scheduler gets, from the same client. Jobs report their own starts, so no system is asked for them.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use bytes::Bytes;
use serde_json::Value;
use tokio::time::sleep;

use crate::common::Sample;
use crate::common::fleet::folder;
use crate::common::http::{Connection, Headers, Load};

pub const NODES: usize = 3;
pub const SLOTS_PER_NODE: usize = 8;
pub const SLOTS: usize = NODES * SLOTS_PER_NODE;
pub const ARRAY_JOBS: usize = 1_000;
/// The connections that submit a fixed number of jobs.
const CLIENTS: usize = 8;
/// No divisor of a second, so that starts meet every phase of a scheduler's cycle.
const START_EVERY: Duration = Duration::from_millis(530);
/// How long the jobs of one load may take to start.
const PATIENCE: Duration = Duration::from_secs(240);

/// Makes the request for a job that takes one slot, from its unique name and its shell command.
pub type Job = Arc<dyn Fn(&str, &str) -> Value + Send + Sync>;

#[derive(Clone)]
pub struct Endpoint {
    pub address: String,
    pub headers: Headers,
}

impl Endpoint {
    pub async fn connect(&self) -> anyhow::Result<Connection> {
        Connection::tcp(&self.address, self.headers.clone()).await
    }
}

/// How jobs are submitted to one system.
#[derive(Clone)]
pub struct Api {
    /// Connections are spread over these.
    pub endpoints: Vec<Endpoint>,
    pub path: String,
    pub job: Job,
    /// Whether an answer says that a new job was stored.
    pub created: fn(&Value) -> bool,
}

impl Api {
    async fn connect(&self, count: usize) -> anyhow::Result<Vec<Connection>> {
        let mut open = Vec::new();
        for endpoint in self.endpoints.iter().cycle().take(count) {
            open.push(endpoint.connect().await?);
        }
        Ok(open)
    }

    fn body(&self, name: &str, command: &str) -> Bytes {
        (self.job)(name, command).to_string().into()
    }

    fn check(&self, answer: &[u8]) -> anyhow::Result<()> {
        let answer = serde_json::from_slice(answer)?;
        ensure!((self.created)(&answer), "no job was created: {answer}");
        Ok(())
    }
}

fn wall_ms() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64() * 1e3
}

/// The loads of one system. Drop it after the system has stopped, because that frees the slots.
pub struct Workload {
    /// Jobs that occupy a slot wait for this lock.
    _gate: File,
    dir: tempfile::TempDir,
}

/// A command that appends its job's name and the time to the file `starts` of this folder.
fn report_start(dir: &str, name: &str) -> String {
    format!("date '+{name} %s%N' >> '{dir}/starts'")
}

impl Workload {
    pub fn new() -> anyhow::Result<Self> {
        let dir = folder()?;
        File::create(dir.path().join("starts"))?;
        let gate = File::create(dir.path().join("gate"))?;
        gate.lock()?;
        Ok(Self { _gate: gate, dir })
    }

    pub fn dir(&self) -> String {
        self.dir.path().display().to_string()
    }

    /// When each job whose name has this prefix started, in wall-clock milliseconds.
    fn started(&self, prefix: &str) -> anyhow::Result<BTreeMap<String, f64>> {
        let text = std::fs::read_to_string(self.dir.path().join("starts"))?;
        let mut started = BTreeMap::new();
        for line in text.split_inclusive('\n').filter(|line| line.starts_with(prefix) && line.ends_with('\n'))
        {
            let (name, nanos) =
                line.trim().split_once(' ').with_context(|| format!("a job wrote {line:?}"))?;
            ensure!(
                started.insert(name.to_owned(), nanos.parse::<f64>()? / 1e6).is_none(),
                "{name} ran twice"
            );
        }
        Ok(started)
    }

    async fn until_started(&self, prefix: &str, count: usize) -> anyhow::Result<BTreeMap<String, f64>> {
        let begun = Instant::now();
        loop {
            let started = self.started(prefix)?;
            if started.len() >= count {
                return Ok(started);
            }
            let (have, limit) = (started.len(), PATIENCE.as_secs());
            ensure!(begun.elapsed() < PATIENCE, "only {have} of {count} {prefix} jobs started in {limit} s");
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Submits jobs as fast as they are accepted, while `more` accepts their number. Each runs `then` after its report.
    async fn submit(
        &self,
        api: &Api,
        clients: usize,
        prefix: &str,
        then: &str,
        more: impl Fn(usize) -> bool + Clone + Send + 'static,
    ) -> anyhow::Result<Load> {
        let (dir, prefix, then) = (self.dir(), prefix.to_owned(), then.to_owned());
        let (sender, checker, count) = (api.clone(), api.clone(), Arc::new(AtomicUsize::new(0)));
        let next = move |_, _| {
            let n = count.fetch_add(1, Ordering::Relaxed);
            let name = format!("{prefix}-{n}");
            more(n).then(|| (sender.path.clone(), sender.body(&name, &(report_start(&dir, &name) + &then))))
        };
        let mut load = Load::default();
        load.run(api.connect(clients).await?, next, move |_, answer| checker.check(answer).map(|()| 1))
            .await?;
        Ok(load)
    }

    /// Runs a job through each node, so that nothing that is measured pays for the system's own start.
    pub async fn warm_up(&self, api: &Api) -> anyhow::Result<()> {
        self.submit(api, NODES, "warm", "", |n| n < NODES).await?;
        self.until_started("warm", NODES).await.map(drop)
    }

    /// Milliseconds from each request to its job's first command, with free slots.
    pub async fn starts(&self, api: &Api, count: usize) -> anyhow::Result<Sample> {
        let jobs = api.endpoints.iter().cycle().take(count).enumerate().map(|(n, endpoint)| async move {
            sleep(START_EVERY * u32::try_from(n + 1)?).await;
            let (name, mut connection) = (format!("single-{n}"), endpoint.connect().await?);
            let (body, sent) = (api.body(&name, &report_start(&self.dir(), &name)), wall_ms());
            api.check(&connection.post(&api.path, body).await?)?;
            Ok::<_, anyhow::Error>((name, sent))
        });
        let sent = futures::future::try_join_all(jobs).await?;
        let started = self.until_started("single", count).await?;
        let mut sample = Sample::default();
        sent.iter().for_each(|(name, sent)| sample.add(started[name] - sent));
        Ok(sample)
    }

    /// Seconds from the first request until the last of these jobs has run its only command.
    pub async fn short_jobs(&self, api: &Api, count: usize) -> anyhow::Result<f64> {
        let begun = wall_ms();
        self.submit(api, CLIENTS, "short", "", move |n| n < count).await?;
        let last = self.until_started("short", count).await?.into_values().fold(begun, f64::max);
        Ok((last - begun) / 1e3)
    }

    /// The command of an array's jobs, which find their index in this variable. Each prints it, because equal logs are stored once.
    pub fn array_command(&self, variable: &str) -> String {
        format!("echo job ${variable}; {}", report_start(&self.dir(), &format!("array-'${variable}'")))
    }

    /// Seconds from this wall-clock time in milliseconds until the array's last job has run.
    pub async fn array_done(&self, begun: f64) -> anyhow::Result<f64> {
        Ok((self.until_started("array", ARRAY_JOBS).await?.into_values().fold(begun, f64::max) - begun) / 1e3)
    }

    /// Seconds from one request to Starling until the last job of its array has run.
    pub async fn starling_array(&self, api: &Api) -> anyhow::Result<f64> {
        let mut job = (api.job)("array", &self.array_command("STARLING_ARRAY_INDEX"));
        job["spec"]["array"] = ARRAY_JOBS.into();
        let (mut connection, begun) = (api.endpoints[0].connect().await?, wall_ms());
        api.check(&connection.post(&api.path, job.to_string().into()).await?)?;
        self.array_done(begun).await
    }

    /// Takes every slot until this value is dropped.
    pub async fn occupy_slots(&self, api: &Api) -> anyhow::Result<()> {
        let wait = format!("; exec flock --shared '{}/gate' true", self.dir());
        self.submit(api, CLIENTS, "occupant", &wait, |n| n < SLOTS).await?;
        self.until_started("occupant", SLOTS).await.map(drop)
    }

    /// Submits jobs that must wait in the queue, because `occupy_slots` has left no room.
    pub async fn submits(&self, api: &Api, clients: usize, span: Duration) -> anyhow::Result<Load> {
        let begun = Instant::now();
        let more = move |_| begun.elapsed() < span;
        let load = self.submit(api, clients, &format!("queued-{clients}"), "", more).await?;
        ensure!(self.started("queued")?.is_empty(), "a queued job ran, so there are more than {SLOTS} slots");
        // This also finds a job of an earlier load that has run again since.
        self.started("")?;
        Ok(load)
    }
}
