//! `starling tenant`: shows and sets the quotas that limit tenants across the whole mesh.

use axum::http::Method;
use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};
use starling_base::{Bytes, CompactSort, PeerName, Span};
use starling_client::client::{escape, json_body};
use starling_client::documents::*;

use crate::output::{Table, plain};
use crate::{CommandContext, CommandResult, Failure, Reply};

/// `starling tenant`.
#[derive(Debug, Clone, Subcommand)]
pub enum TenantCommand {
    /// List the tenants that have a quota or files, with their usage
    List,
    /// Show a tenant's quota, and each cluster's allotment and usage of it
    Show {
        /// Name of the tenant
        name: String,
    },
    /// Set a tenant's quota; limits that you do not name stay unchanged
    Set(Box<SetArgs>),
    /// Remove all of a tenant's limits
    Remove {
        /// Name of the tenant
        name: String,
    },
    /// Take back the allotment of a cluster that is permanently gone
    Reclaim {
        /// Name of the tenant
        name: String,
        /// Name of the cluster
        cluster: PeerName,
        /// Confirm that the tenant's jobs on that cluster have stopped
        #[arg(long)]
        yes: bool,
    },
}

/// `starling tenant set`.
#[derive(Debug, Clone, Default, Args)]
pub struct SetArgs {
    /// Name of the tenant
    pub name: String,
    /// Maximum GPUs in use across all clusters; `none` removes a limit
    #[arg(long, value_name = "N|none")]
    pub gpus: Option<String>,
    /// Maximum CPU cores in use, such as 64 or 500m
    #[arg(long, value_name = "N|none")]
    pub cpus: Option<String>,
    /// Maximum memory in use, such as 512G
    #[arg(long, value_name = "SIZE|none")]
    pub memory: Option<String>,
    /// Maximum size of all versions of the tenant's datasets, such as 10T
    #[arg(long, value_name = "SIZE|none")]
    pub storage: Option<String>,
    /// Total budget of GPU-hours, counted until --reset-hours
    #[arg(long, value_name = "H|none")]
    pub gpu_hours: Option<String>,
    /// Guaranteed GPUs; other tenants' jobs on borrowed GPUs are preempted to provide them
    #[arg(long, value_name = "N")]
    pub guaranteed: Option<u64>,
    /// Idle GPUs that the tenant may borrow beyond its guarantee
    #[arg(long, value_name = "N|none")]
    pub borrow: Option<String>,
    /// Fair-share weight, from 1 to 1000
    #[arg(long, value_name = "N")]
    pub weight: Option<u32>,
    /// Longest on_lost_contact.grace that its jobs may set, such as 10m, or never
    #[arg(long, value_name = "TIME")]
    pub grace: Option<String>,
    /// Allotment of GPUs that a cluster keeps even when idle, for use during a partition (repeatable)
    #[arg(long, value_name = "CLUSTER=N", value_parser = keep)]
    pub keep: Vec<(PeerName, u64)>,
    /// Reset the used GPU-hours to zero
    #[arg(long)]
    pub reset_hours: bool,
    /// Cancel its jobs when all of their GPUs have been idle for this long
    #[arg(long, value_name = "TIME|none")]
    pub stop_when_idle: Option<String>,
    /// Let its submitters take turns, so that one person's many jobs do not hold up a teammate's
    #[arg(long, value_name = "true|false", action = clap::ArgAction::Set, hide_possible_values = true)]
    pub take_turns: Option<bool>,
}

fn keep(text: &str) -> Result<(PeerName, u64), String> {
    let (cluster, gpus) = text.split_once('=').ok_or("expected CLUSTER=N")?;
    let cluster = PeerName::new(cluster).map_err(|e| e.to_string())?;
    Ok((cluster, gpus.parse().map_err(|_| "expected CLUSTER=N")?))
}

fn number(flag: &str, text: &str) -> Result<Value, Failure> {
    let wrong = || {
        Failure::usage(
            format!("{flag}: {text:?} is neither a number nor `none`"),
            "see starling tenant set --help",
        )
    };
    match text {
        "none" => Ok(Value::Null),
        text => match text.parse::<u64>() {
            Ok(n) => Ok(json!(n)),
            Err(_) => text.parse::<f64>().ok().filter(|x| x.is_finite()).map(|x| json!(x)).ok_or_else(wrong),
        },
    }
}

fn body(args: &SetArgs) -> Result<Map<String, Value>, Failure> {
    let mut body = Map::new();
    let counts = [("gpus", &args.gpus), ("gpu_hours", &args.gpu_hours), ("borrow", &args.borrow)];
    for (key, text) in counts {
        if let Some(text) = text {
            body.insert(key.into(), number(key, text)?);
        }
    }
    for (key, text) in
        [("cpus", &args.cpus), ("memory", &args.memory), ("storage", &args.storage), ("grace", &args.grace)]
    {
        if let Some(text) = text {
            if matches!(key, "memory" | "storage")
                && text.parse().is_ok_and(|bytes: u64| (1..1 << 20).contains(&bytes))
            {
                starling_os::say!(
                    "starling: warning: --{key} {text} means {text} bytes; add a unit, as in {text}G"
                );
            }
            let lifted = text == "none" && key != "grace";
            body.insert(key.into(), if lifted { Value::Null } else { json!(text) });
        }
    }
    body.extend(args.guaranteed.map(|n| ("guaranteed".into(), json!(n))));
    body.extend(args.weight.map(|n| ("weight".into(), json!(n))));
    body.extend(args.take_turns.map(|on| ("take_turns".into(), json!(on))));
    if !args.keep.is_empty() {
        let keep: Map<String, Value> = args.keep.iter().map(|(c, n)| (c.to_string(), json!(n))).collect();
        body.insert("keep".into(), Value::Object(keep));
    }
    if args.reset_hours {
        body.insert("reset_hours".into(), json!(true));
    }
    Ok(body)
}

fn path(name: &str) -> String {
    format!("/v1/tenants/{}", escape(name))
}

async fn set(ctx: &CommandContext, args: &SetArgs) -> CommandResult {
    let mut body = body(args)?;
    let idle = args.stop_when_idle.as_deref().map(|time| (time != "none").then_some(time));
    body.extend(idle.map(|time| ("stop_when_idle".into(), json!(time))));
    let sent = json_body(&Value::Object(body));
    let document: TenantDocument = ctx.client.send(Method::PUT, &path(&args.name), sent).await?;
    let text = shown_with(ctx, &document, None, idle.map(idle_limit), args.take_turns);
    Ok(Reply::new(&document, text))
}

fn idle_limit(time: Option<impl std::fmt::Display>) -> String {
    most(
        time.map(|time| {
            format!("jobs are cancelled after {time}, unless their GPUs are virtual or not sampled")
        }),
    )
}

/// `starling tenant …`
pub async fn tenant(ctx: &CommandContext, command: TenantCommand) -> CommandResult {
    match command {
        TenantCommand::List => {
            let list: WithFiles<TenantList> = ctx.client.get("/v1/tenants").await?;
            let style = ctx.style;
            let mut table = Table::new(
                style,
                &[
                    "TENANT",
                    "GPUS ALLOCATED/LIMIT",
                    "GUARANTEED",
                    "CPUS",
                    "MEMORY",
                    "GPU-HOURS",
                    "WEIGHT",
                    "STORAGE",
                    "ON DISKS",
                    "STOP WHEN IDLE",
                ],
            )
            .optional(&[
                "WEIGHT",
                "STOP WHEN IDLE",
                "ON DISKS",
                "GUARANTEED",
                "MEMORY",
                "CPUS",
                "STORAGE",
            ]);
            let mut tenants = list.quotas.tenants.clone();
            let unlimited =
                list.files.keys().filter(|name| list.quotas.tenants.iter().all(|t| t.tenant != **name));
            tenants
                .extend(unlimited.map(|name| TenantDocument { tenant: name.clone(), ..Default::default() }));
            tenants.compact_sort_by(|a, b| a.tenant.cmp(&b.tenant));
            for t in &tenants {
                let idle = list.stop_when_idle_ms.get(&t.tenant).map(|ms| Span::millis(*ms).to_string());
                let idle = idle
                    .or_else(|| list.stop_when_idle_unreadable.contains(&t.tenant).then(|| "unknown".into()));
                let quota = row(t, idle.is_some());
                let more = [storage(t), on_disks(&list, &t.tenant), idle];
                table.row(quota.into_iter().chain(more.map(|cell| cell.unwrap_or_else(|| "-".into()))));
            }
            let text = if tenants.is_empty() {
                "no tenant has a quota; set one with: starling tenant set NAME --gpus N\n".into()
            } else {
                table.render()
            };
            Ok(Reply::new(&list, text))
        }
        TenantCommand::Show { name } => {
            let document: WithFiles<TenantDocument> = ctx.client.get(&path(&name)).await?;
            let idle = document.stop_when_idle_ms.get(&name).map(|ms| idle_limit(Some(Span::millis(*ms))));
            let take_turns = document.take_turns.contains(&name).then_some(true);
            Ok(Reply::new(
                &document,
                shown_with(ctx, &document.quotas, on_disks(&document, &name), idle, take_turns),
            ))
        }
        TenantCommand::Set(args) => set(ctx, &args).await,
        TenantCommand::Remove { name } => {
            let document: TenantDocument = ctx.client.send(Method::DELETE, &path(&name), None).await?;
            Ok(Reply::new(&document, format!("tenant {} no longer has any limits\n", plain(&name))))
        }
        TenantCommand::Reclaim { name, cluster, yes } => {
            if !yes {
                let text = format!(
                    "this gives {cluster}'s allotment of the quota of {} to other clusters. If jobs are still running there, \
                     the tenant will exceed its quota. First make sure that the cluster's machines are off or its \
                     jobs have stopped",
                    plain(&name)
                );
                return Err(Failure::usage(
                    text,
                    format!("starling tenant reclaim {} {cluster} --yes", plain(&name)),
                ));
            }
            let sent = json_body(&json!({ "cluster": cluster }));
            let path = format!("{}/reclaim", path(&name));
            let document: TenantDocument = ctx.client.send(Method::POST, &path, sent).await?;
            Ok(Reply::new(&document, shown(ctx, &document)))
        }
    }
}

fn most<T: std::fmt::Display>(limit: Option<T>) -> String {
    limit.map_or_else(|| "no limit".into(), |n| n.to_string())
}

/// `2 GiB/10 GiB`, if the tenant has a storage quota.
fn storage(t: &TenantDocument) -> Option<String> {
    let StorageDocument { limit_bytes, used_bytes, complete } = *t.storage.as_ref()?;
    Some(format!("{}{}/{}", if complete { "" } else { "at least " }, Bytes(used_bytes), Bytes(limit_bytes)))
}

/// `3 GiB (jobs 2 GiB, datasets 1 GiB)`, if the tenant has files.
fn on_disks<T>(answer: &WithFiles<T>, tenant: &str) -> Option<String> {
    let TenantFilesDocument { job_bytes, dataset_bytes, over_share_at } = answer.files.get(tenant)?;
    let [all, jobs, datasets] =
        [job_bytes.saturating_add(*dataset_bytes), *job_bytes, *dataset_bytes].map(Bytes);
    let mut text = format!("{all} (jobs {jobs}, datasets {datasets})");
    for (words, clusters) in [("without", &answer.files_uncounted), ("its whole share at", over_share_at)] {
        if !clusters.is_empty() {
            text.push_str(&format!(", {words} {}", starling_base::text::names(clusters)));
        }
    }
    Some(text)
}

fn row(t: &TenantDocument, has_idle_limit: bool) -> [String; 7] {
    let name = plain(&t.tenant);
    let Some(limits) = &t.limits else {
        let dash = || "-".to_owned();
        return [
            name,
            if t.storage.is_some() || has_idle_limit { dash() } else { "no limits".into() },
            dash(),
            dash(),
            dash(),
            dash(),
            dash(),
        ];
    };
    [
        name,
        format!("{}/{}", t.held.gpus, most(limits.gpus)),
        match limits.borrow {
            Some(borrow) => format!("{} + {borrow} borrowed at most", limits.guaranteed),
            None => limits.guaranteed.to_string(),
        },
        format!("{}/{}", t.held.cpus, most(limits.cpus)),
        format!("{}/{}", Bytes(t.held.memory_bytes), most(limits.memory_bytes.map(Bytes))),
        format!("{:.2}/{}", t.spent_gpu_hours + t.held.gpu_hours, most(limits.gpu_hours)),
        limits.weight.to_string(),
    ]
}

fn shown(ctx: &CommandContext, t: &TenantDocument) -> String {
    shown_with(ctx, t, None, None, None)
}

fn shown_with(
    ctx: &CommandContext,
    t: &TenantDocument,
    on_disks: Option<String>,
    idle: Option<String>,
    take_turns: Option<bool>,
) -> String {
    let style = ctx.style;
    let mut text = String::new();
    let mut line =
        |key: &str, value: String| text.push_str(&format!("{} {value}\n", style.dim(&format!("{key:<11}"))));
    let [name, gpus, guaranteed, cpus, memory, hours, weight] = row(t, idle.is_some());
    line("tenant", name);
    if t.storage.is_some() || t.ledger.is_empty() {
        line("storage", storage(t).unwrap_or_else(|| "no limit".into()));
    }
    if let Some(on_disks) = on_disks {
        line("on disks", on_disks);
    }
    if let Some(idle) = idle {
        line("idle GPUs", idle);
    }
    if let Some(take_turns) = take_turns {
        line(
            "order",
            if take_turns { "its submitters take turns" } else { "the oldest job goes first" }.into(),
        );
    }
    if t.ledger.is_empty() {
        return text;
    }
    let (guaranteed, borrowed) = guaranteed.split_at(guaranteed.find(' ').unwrap_or(guaranteed.len()));
    line("GPUs", format!("{gpus} allocated, {guaranteed} guaranteed{borrowed}"));
    line("CPUs", cpus);
    line("memory", memory);
    line("GPU-hours", format!("{hours}, {:.2} of them used up", t.spent_gpu_hours));
    line("weight", weight);
    if let Some(limits) = &t.limits {
        let grace =
            limits.grace_ms.map_or_else(|| "any".into(), |ms| format!("at most {}", Span::millis(ms)));
        line("grace", grace);
        let kept: Vec<String> = limits.keep.iter().map(|(c, n)| format!("{c}={n}")).collect();
        if !kept.is_empty() {
            line("kept", kept.join(" "));
        }
    }
    let mut table =
        Table::new(style, &["CLUSTER", "ALLOTMENT", "USED", "RECORDED", "NOTE"]).optional(&["RECORDED"]);
    let told =
        |cluster: &PeerName| t.shares.iter().find(|s| s.cluster == *cluster).map_or(0, |s| s.held.gpus);
    for c in &t.clusters {
        let waits = match (c.knows, &c.waits) {
            (false, _) => "has not received the quota yet".into(),
            (true, Some(why)) => plain(why),
            (true, None) => String::new(),
        };
        let share = c.share.gpus.to_string();
        let used = c.used.gpus.to_string();
        table.row([c.cluster.to_string(), share, used, told(&c.cluster).to_string(), waits]);
    }
    // A cluster that has not answered may still hold an allotment of the quota.
    for s in t.shares.iter().filter(|s| !t.clusters.iter().any(|c| c.cluster == s.cluster)) {
        let silent = if t.unanswered.contains(&s.cluster) { "does not answer" } else { "" };
        table.row([s.cluster.to_string(), "?".into(), "?".into(), s.held.gpus.to_string(), silent.into()]);
    }
    if !t.clusters.is_empty() || !t.shares.is_empty() {
        text.push_str(&table.render());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_set_is_what_is_named() {
        let args = SetArgs {
            gpus: Some("8".into()),
            cpus: Some("none".into()),
            gpu_hours: Some("1.5".into()),
            grace: Some("never".into()),
            keep: vec![keep("a=2").expect("good")],
            ..SetArgs::default()
        };
        let body = Value::Object(body(&args).expect("good"));
        assert_eq!(
            body,
            json!({"gpus": 8, "cpus": null, "gpu_hours": 1.5, "grace": "never", "keep": {"a": 2}})
        );
        assert!(number("gpus", "nan").is_err() && number("gpus", "many").is_err());
        assert!(keep("a").is_err() && keep("A=1").is_err() && keep("a=-1").is_err());
    }
}
