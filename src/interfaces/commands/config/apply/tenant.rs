//! Reads, writes and plans objects of the kind `Tenant` for `starling apply`. An object is a tenant's whole quota, so a
//! limit that the file leaves out is lifted.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::Method;
use serde_json::{Value as Json, json};
use starling_base::{Bytes, CompactCollect, MilliCpu, PeerName, Span};
use starling_client::documents::{LimitsDocument, PoolDocument, TeamQuota, TenantDocument, WithFiles};
use starling_model::input::words::{self, size_text, span_text};
use starling_model::input::{Field, Fields, Mistake, Mistakes, Value};
use starling_model::quotas::tenant::{KEEP_MAX, LIMIT_MAX, Limits};
use starling_model::spec::grace::GRACE_DEFAULT;
use starling_model::spec_input::quoted;

use super::files::{keys, name, required};
use super::plan::{Change, Planner, Step};
use super::yaml::Yaml;
use crate::Failure;

pub const KIND: &str = "Tenant";
pub const KEYS: &[&str] = &[
    "name",
    "gpus",
    "guaranteed",
    "borrow",
    "cpus",
    "memory",
    "gpu_hours",
    "storage",
    "weight",
    "grace",
    "keep",
    "stop_when_idle",
    "take_turns",
];
/// The keys that are stored apart from the tenant's quota record, and can be set without one.
const APART: [&str; 3] = ["storage", "stop_when_idle", "take_turns"];
const FAMILIAR: &[(&str, &str)] =
    &[("reset_hours", "run `starling tenant set NAME --reset-hours` once instead")];
const MS_PER_HOUR: f64 = 3_600_000.0;

pub struct Tenant {
    pub name: String,
    /// None if it has no quota record.
    pub limits: Option<Limits>,
    storage: Option<Bytes>,
    idle_ms: Option<u64>,
    take_turns: bool,
    /// The keys that its file has.
    written: Vec<&'static str>,
}

pub fn read(mut fields: Fields, m: &mut Mistakes) -> Option<Tenant> {
    let written: Vec<&str> = KEYS.iter().copied().filter(|key| *key != "name" && fields.has(key)).collect();
    let name = required(&mut fields, "name", m).and_then(|field| name(field, m));
    let [gpus, guaranteed, borrow] =
        ["gpus", "guaranteed", "borrow"].map(|key| gpu_count(fields.take(key, m)?, m));
    let [memory, storage] = ["memory", "storage"].map(|key| size(fields.take(key, m)?, m));
    let limits = Limits {
        gpus,
        guaranteed: guaranteed.unwrap_or(0),
        borrow,
        memory: memory.map(|memory| memory.0),
        cpus: fields.take("cpus", m).and_then(|field| cpus(&field, m)),
        gpu_ms: fields.take("gpu_hours", m).and_then(|field| gpu_ms(&field, m)),
        weight: fields.take("weight", m).and_then(|field| field.whole32(m, 1..=1_000)).unwrap_or(1),
        grace: fields.take("grace", m).and_then(|field| grace(field, m)).unwrap_or(Some(GRACE_DEFAULT)),
        keep: fields.take("keep", m).map(|field| keep(field, m)).unwrap_or_default(),
    };
    let idle_ms = fields.take("stop_when_idle", m).and_then(|field| grace(field, m)?).map(Span::as_millis);
    let take_turns = fields.take("take_turns", m).and_then(|field| field.flag(m)).unwrap_or(false);
    fields.finish(m, &keys(KEYS), FAMILIAR);
    // `borrow` counts from the guarantee, which the resource pool may set. Then only `plan` knows the ceiling.
    if let Some(want) = (Limits { borrow: guaranteed.and(borrow), ..limits.clone() }).mistake() {
        m.add(Mistake { key: String::new(), line: None, value: None, want });
    }
    let has_record = written.is_empty() || written.iter().any(|key| !APART.contains(key));
    Some(Tenant { name: name?, limits: has_record.then_some(limits), storage, idle_ms, take_turns, written })
}

fn gpu_count(field: Field, m: &mut Mistakes) -> Option<u64> {
    if matches!(&field.node.value, Value::Text(text) if text.ends_with('%')) {
        field.wrong(m, "must be a number of GPUs; percentages belong in resource_pool");
        return None;
    }
    field.whole(m, 0..=1_000_000_000)
}

fn size(field: Field, m: &mut Mistakes) -> Option<Bytes> {
    field.read(m, words::SIZE, |text| {
        let has_unit = text.ends_with(|c: char| c.is_ascii_alphabetic());
        text.parse().ok().filter(|size: &Bytes| has_unit && size.0 <= LIMIT_MAX)
    })
}

fn cpus(field: &Field, m: &mut Mistakes) -> Option<u64> {
    let text = if let Value::Text(text) = &field.node.value { text } else { &field.node.spelling };
    let cpus = text.parse::<MilliCpu>().ok();
    if cpus.is_none() {
        field.wrong(m, "must be a number of cores such as 128, 0.5 or 500m");
    }
    cpus.map(|cpus| cpus.0)
}

fn gpu_ms(field: &Field, m: &mut Mistakes) -> Option<u64> {
    let hours = field.node.spelling.parse::<f64>().ok().filter(|hours| (0.0..=1e9).contains(hours));
    if hours.is_none() {
        field.wrong(m, "must be a number from 0 to 1000000000");
    }
    hours.map(milliseconds)
}

fn milliseconds(hours: f64) -> u64 {
    (hours * MS_PER_HOUR).round() as u64
}

/// Reads a duration, or `never` as the inner `None`. The API reports whole milliseconds, so anything finer could never
/// compare as equal.
fn grace(field: Field, m: &mut Mistakes) -> Option<Option<Span>> {
    field.read(m, "must be never, or a duration of 1s or more such as 10m", |text| match text {
        "never" => Some(None),
        _ => text
            .parse::<Span>()
            .ok()
            .filter(|span| *span >= Span::secs(1))
            .map(|s| Some(Span::millis(s.as_millis()))),
    })
}

fn keep(field: Field, m: &mut Mistakes) -> BTreeMap<PeerName, u64> {
    let mut keep = BTreeMap::new();
    for (cluster, field) in field.pairs(m, KEEP_MAX).unwrap_or_default() {
        match PeerName::new(&cluster) {
            Ok(cluster) => {
                keep.extend(gpu_count(field, m).filter(|gpus| *gpus > 0).map(|gpus| (cluster, gpus)))
            }
            Err(_) => field.wrong(m, format!("the cluster's name {}", words::PEER)),
        }
    }
    keep
}

impl Tenant {
    /// None if the tenant's quota was removed.
    pub fn of(
        document: TenantDocument,
        idle_ms: &BTreeMap<String, u64>,
        turns: &BTreeSet<String>,
    ) -> Option<Self> {
        let limits = document.limits.map(|limits: LimitsDocument| Limits {
            gpus: limits.gpus,
            cpus: limits.cpus.map(|cores| (cores * 1e3).round() as u64),
            memory: limits.memory_bytes,
            gpu_ms: limits.gpu_hours.map(milliseconds),
            guaranteed: limits.guaranteed,
            borrow: limits.borrow,
            weight: limits.weight,
            grace: limits.grace_ms.map(Span::millis),
            keep: limits.keep,
        });
        let storage = document.storage.map(|storage| Bytes(storage.limit_bytes));
        let idle_ms = idle_ms.get(&document.tenant).copied();
        let take_turns = turns.contains(&document.tenant);
        let exists = limits.is_some() || storage.is_some() || idle_ms.is_some() || take_turns;
        exists.then(|| Self {
            name: document.tenant,
            limits,
            storage,
            idle_ms,
            take_turns,
            written: Vec::new(),
        })
    }

    /// Each limit as the API takes it, in the order of the keys.
    fn values(&self) -> [(&'static str, Json); KEYS.len() - 1] {
        let limits = self.limits.clone().unwrap_or_default();
        let cores = |milli: u64| {
            if milli.is_multiple_of(1_000) { (milli / 1_000).to_string() } else { format!("{milli}m") }
        };
        [
            ("gpus", json!(limits.gpus)),
            ("guaranteed", json!(limits.guaranteed)),
            ("borrow", json!(limits.borrow)),
            ("cpus", json!(limits.cpus.map(cores))),
            ("memory", json!(limits.memory.map(|bytes| size_text(Bytes(bytes))))),
            ("gpu_hours", json!(limits.gpu_ms.map(|ms| ms as f64 / MS_PER_HOUR))),
            ("storage", json!(self.storage.map(size_text))),
            ("weight", json!(limits.weight)),
            ("grace", json!(limits.grace.map_or_else(|| "never".to_owned(), span_text))),
            ("keep", json!(limits.keep)),
            ("stop_when_idle", json!(self.idle_ms.map(|ms| span_text(Span::millis(ms))))),
            ("take_turns", json!(self.take_turns)),
        ]
    }

    /// The document, without defaults and without the limits that the pool sets.
    pub fn yaml(&self, pool: &PoolDocument) -> String {
        let unlimited = Self {
            name: String::new(),
            limits: None,
            storage: None,
            idle_ms: None,
            take_turns: false,
            written: Vec::new(),
        }
        .values();
        let pooled = pooled(pool, &self.name);
        let mut yaml = Yaml::new(KIND, &self.name);
        for (key, value) in
            self.values().into_iter().filter(|pair| !unlimited.contains(pair) && !pooled.contains(&pair.0))
        {
            let text = match value {
                Json::String(text) => text,
                Json::Object(keep) => {
                    let pairs: Vec<String> =
                        keep.iter().map(|(at, gpus)| format!("{}: {gpus}", quoted(at))).collect();
                    format!("{{{}}}", pairs.join(", "))
                }
                number => number.to_string().trim_end_matches(".0").to_owned(),
            };
            yaml.put(key, Some(text));
        }
        yaml.0
    }
}

fn pooled(pool: &PoolDocument, tenant: &str) -> Vec<&'static str> {
    pool.pool.as_ref().and_then(|pool| pool.quota(tenant)).map(TeamQuota::limit_names).unwrap_or_default()
}

pub async fn current(planner: &Planner<'_>, name: &str) -> Result<Option<Tenant>, Failure> {
    let found: Option<WithFiles<TenantDocument>> = planner.find(&format!("/v1/tenants/{name}")).await?;
    Ok(found.and_then(|found| Tenant::of(found.quotas, &found.stop_when_idle_ms, &found.take_turns)))
}

pub fn check(name: &str, limits: &Limits) -> Result<(), Failure> {
    limits.mistake().map_or(Ok(()), |why| Err(Failure::usage(format!("the quota of {name}: {why}"), "")))
}

pub async fn plan(planner: &mut Planner<'_>, wanted: &Tenant) -> Result<Change, Failure> {
    let name = &wanted.name;
    let pool = planner.pool().await?.clone();
    let pooled = pooled(&pool, name);
    if let Some(key) = wanted.written.iter().find(|key| pooled.contains(key)) {
        let message = format!("{key} is set by the resource pool");
        return Err(Failure::usage(
            message,
            "remove the key here, or the team's percentage from resource_pool",
        ));
    }
    let current = current(planner, name).await?;
    let before = current.as_ref().map(|tenant| tenant.yaml(&pool));
    let after = wanted.yaml(&pool);
    if before.as_ref() == Some(&after) {
        return Ok(Change::default());
    }
    planner.require_admin(false)?;
    let took_turns = current.as_ref().is_some_and(|tenant| tenant.take_turns);
    let (old_limits, old_storage, old_idle_ms) =
        current.map(|tenant| (tenant.limits, tenant.storage, tenant.idle_ms)).unwrap_or_default();
    let mut body: serde_json::Map<String, Json> = wanted
        .values()
        .into_iter()
        .filter(|(key, _)| !pooled.contains(key))
        .map(|(k, v)| (k.into(), v))
        .collect();
    if wanted.limits.is_some() || old_limits.is_some() {
        // The API keeps a cluster's entry unless it is set to 0.
        let dropped = old_limits.iter().flat_map(|limits| limits.keep.keys()).map(|at| (at.clone(), 0));
        let mut limits = wanted.limits.clone().unwrap_or_default();
        body.insert(
            "keep".into(),
            json!(dropped.chain(limits.keep.clone()).compact_collect::<BTreeMap<_, _>>()),
        );
        if let Some((divided, quota)) = pool.pool.as_ref().and_then(|pool| Some((pool, pool.quota(name)?))) {
            limits = divided.patch(quota, pool.size, &old_limits.unwrap_or_default()).apply(&limits);
        }
        check(name, &limits)?;
        planner.new_quotas.insert(name.clone(), limits);
    } else {
        body.retain(|key, _| APART.contains(&key.as_str()));
    }
    if wanted.idle_ms == old_idle_ms {
        // Older peers refuse the key.
        body.remove("stop_when_idle");
    }
    if wanted.take_turns == took_turns {
        body.remove("take_turns");
    }
    if wanted.storage == old_storage {
        body.remove("storage");
    } else {
        planner.new_storage.insert(name.clone());
    }
    let step = Step::Send(Method::PUT, format!("/v1/tenants/{name}"), body.into());
    Ok(Change::new(before.as_deref(), &after, step))
}
