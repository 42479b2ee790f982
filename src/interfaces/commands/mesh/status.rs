//! The commands that inspect and manage the mesh: `clusters`, `links`, `view`, `peer`, `token`, `member` and `drain`.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::Method;
use serde_json::{Value, json};
use starling_base::{Bytes, CompactCollect, PeerName};
use starling_client::client::json_body;
use starling_client::documents::*;
use starling_model::mesh::regions;
use starling_model::report::partition_limits::{self, memory_words};
use starling_model::report::{labels, unusable};
use starling_model::resources::{drivers, on_demand};
use starling_os::say;

use crate::args::{ClustersArgs, MemberCommand, TokenCommand};
use crate::output::{Style, Table, brief, count, hanging, plain, round_trip};
use crate::{CommandContext, CommandResult, Reply};

/// `starling clusters [NAME]`
pub async fn clusters(ctx: &CommandContext, args: ClustersArgs) -> CommandResult {
    if let Some(name) = args.name {
        if args.report {
            let report: Value = ctx.client.get(&format!("/v1/clusters/{name}?report=true")).await?;
            return Ok(Reply::new(&report, format!("{report:#}\n")));
        }
        let cluster: ClusterDocument = ctx.client.get(&format!("/v1/clusters/{name}")).await?;
        return Ok(Reply::new(&cluster, cluster_text(ctx.style, &cluster)));
    }
    let list: ClusterList = ctx.client.get("/v1/clusters").await?;
    let style = ctx.style;
    let mut table = Table::new(
        style,
        &[
            "CLUSTER",
            "STATE",
            "REGION",
            "GPUS FREE/ALL",
            "RUNNING",
            "QUEUED",
            "USD/GPUH",
            "BACKEND",
            "LAST SEEN",
        ],
    )
    .optional(&["BACKEND", "USD/GPUH", "LAST SEEN", "REGION"]);
    for c in &list.clusters {
        table.row([
            c.name.to_string(),
            style.state(state_of(c)),
            plain(&c.region),
            cluster_gpus(c),
            c.running.to_string(),
            c.queued.to_string(),
            format!("{:.2}", c.price_usd),
            if c.witness { "witness".into() } else { plain(&c.backend) },
            c.age_ms.map_or_else(|| "never".into(), |ms| format!("{} ago", brief(ms))),
        ]);
    }
    let mut text = table.render();
    for c in list.clusters.iter().filter(|c| !c.drivers.is_empty()) {
        text.push_str(&format!("{} has {}\n", c.name, plain(&drivers::describe(&c.drivers))));
    }
    for c in &list.clusters {
        text.push_str(
            &c.disk_note.as_ref().map_or_else(String::new, |n| format!("{}: {}\n", c.name, plain(n))),
        );
    }
    if list.isolated {
        text.push_str("this peer cannot reach any other peer, so their figures are out of date\n");
    }
    Ok(Reply::new(&list, text))
}

fn state_of(c: &ClusterDocument) -> &str {
    if c.liveness == "alive" && c.draining { "draining" } else { &c.liveness }
}

/// What a cluster has, and what it could start on demand.
fn cluster_gpus(c: &ClusterDocument) -> String {
    let pools = c.nodes.iter().filter(|group| on_demand::pool_of(group).is_some() && group.count > 0);
    let spare = pools.filter_map(|group| {
        Some(format!(
            ", {} {} on demand",
            u64::from(group.count) * u64::from(group.gpus),
            plain(group.gpu_model.as_deref()?)
        ))
    });
    let text = gpus_text(&c.gpus, &c.labels, c.declared) + &String::from_iter(spare);
    text.strip_prefix("none, ").map_or_else(|| text.clone(), str::to_owned)
}

fn gpus_text(gpus: &BTreeMap<String, GpuCount>, labels: &BTreeMap<String, String>, declared: bool) -> String {
    let mark = if declared { " (virtual)" } else { "" };
    let part = |(model, n): (&String, &GpuCount)| {
        format!("{}/{} {}{}", n.free, n.total, plain(model), unusable::describe(n.reserved, labels, model))
    };
    let parts: Vec<String> = gpus.iter().map(part).collect();
    if parts.is_empty() { "none".into() } else { parts.join(", ") + mark }
}

fn cluster_text(style: Style, c: &ClusterDocument) -> String {
    let labels: Vec<String> = c
        .labels
        .iter()
        .filter(|(key, _)| labels::is_shown(key))
        .map(|(k, v)| format!("{}={}", plain(k), plain(v)))
        .collect();
    let tenants = match c.allowed_tenants.as_deref() {
        None => "all".into(),
        Some([]) => "none".into(),
        Some(list) => format!("only {}", plain(&list.join(", "))),
    };
    let mut rows = vec![
        ("cluster", c.name.to_string()),
        ("state", style.state(state_of(c))),
        ("backend", plain(&c.backend)),
        ("location", plain(&format!("{} {}", c.region, c.zone))),
        ("labels", labels.join(" ")),
        ("tenants", tenants),
        ("GPUs", cluster_gpus(c)),
        (
            "free",
            format!(
                "{} CPU, {} memory",
                c.cpus_free_milli as f64 / 1e3,
                memory_words(Bytes(c.memory_free_bytes), &c.nodes)
            ),
        ),
        ("jobs", format!("{} running, {} queued for {}", c.running, c.queued, count(c.queued_gpus, "GPU"))),
        ("price", format!("{:.3} USD per GPU hour, PUE {:.2}", c.price_usd, c.pue)),
        ("containers", c.container_runtime.as_deref().map_or_else(|| "no runtime".into(), plain)),
        ("last seen", c.age_ms.map_or_else(|| "never".into(), |ms| format!("{} ago", brief(ms)))),
    ];
    rows.extend(starling_model::report::caps::describe(&c.labels).map(|caps| ("tenant caps", plain(&caps))));
    rows.extend(c.energy.as_ref().map(|energy| ("electricity", energy.text())));
    rows.extend(c.energy.iter().flat_map(|energy| &energy.problems).map(|text| ("warning", plain(text))));
    rows.extend((!c.drivers.is_empty()).then(|| ("drivers", plain(&drivers::describe(&c.drivers)))));
    rows.extend(c.gpu_sharing_text().map(|text| ("GPU sharing", plain(&text))));
    rows.extend((!c.volumes.is_empty()).then(|| ("volumes", plain(&c.volumes.join(", ")))));
    rows.extend(c.node_address.as_ref().map(|address| ("nodes at", plain(address))));
    rows.extend(c.disk_note.as_ref().map(|note| ("disk", plain(note))));
    rows.extend(c.closed.as_ref().map(|why| ("closed", plain(why))));
    let mut text: String =
        rows.iter().map(|(k, v)| format!("{} {}\n", style.dim(&format!("{k:<11}")), v.trim_end())).collect();
    let mut table = Table::new(style, &["NODES", "COUNT", "GPUS EACH", "CPUS", "MEMORY"]);
    for n in &c.nodes {
        let gpu = n.gpu_model.as_deref().map_or_else(|| "-".into(), |m| format!("{} {}", n.gpus, plain(m)));
        table.row([
            plain(&n.name),
            n.count.to_string(),
            gpu,
            n.cpus.to_string(),
            memory_words(n.memory, [n]),
        ]);
    }
    text.push('\n');
    text.push_str(&table.render());
    if c.nodes_out.nodes.is_empty() && c.nodes_out.more > 0 {
        text.push_str(&format!(
            "\n{} unavailable\n",
            starling_base::text::count_as(c.nodes_out.more, "node is", "nodes are")
        ));
    } else if !c.nodes_out.is_empty() {
        let mut table = Table::new(style, &["UNAVAILABLE NODE", "REASON"]);
        for n in &c.nodes_out.nodes {
            table.row([plain(&n.name), plain(&n.why)]);
        }
        text.push('\n');
        text.push_str(&table.render());
        if c.nodes_out.more > 0 {
            text.push_str(&format!("and {}\n", count(c.nodes_out.more, "more node")));
        }
    }
    if let Some(slurm) = &c.slurm {
        let more = |n: u32, what: &str| if n > 0 { format!("and {n} more {what}\n") } else { String::new() };
        for (title, sets, left, what) in [
            ("PARTITION", &slurm.partitions, slurm.partitions_more, "partitions"),
            ("FEATURE", &slurm.features, slurm.features_more, "features"),
        ] {
            if sets.is_empty() {
                continue;
            }
            let mut table = Table::new(style, &[title, "NODES", "UP", "GPUS UP"]);
            for set in sets {
                table.row([
                    plain(&set.name),
                    set.nodes.to_string(),
                    set.up.to_string(),
                    set.gpus.to_string(),
                ]);
            }
            text.push('\n');
            text.push_str(&table.render());
            text.push_str(&more(left, what));
        }
    }
    for (name, limits) in partition_limits::of_labels(&c.labels) {
        if let Some(seconds) = limits.seconds_max {
            let limit = crate::brief(seconds.saturating_mul(1_000));
            text.push_str(&format!("the partition {} has a time limit of {limit}\n", plain(name)));
        }
    }
    if !c.reservations.is_empty() {
        let mut table = Table::new(style, &["RESERVED", "TENANT", "GPUS", "USED", "IDLE", "FROM", "TO"])
            .optional(&["IDLE", "USED"]);
        for r in &c.reservations {
            let id = if r.confirmed { r.id.short() } else { format!("{} (requested)", r.id.short()) };
            let gpus =
                if r.short > 0 { format!("{} ({} short)", r.gpus, r.short) } else { r.gpus.to_string() };
            let at = |ms| starling_model::timestamp::to_rfc3339(starling_base::WallTime(ms));
            let used = r.used.to_string();
            let idle = r.idle.to_string();
            table.row([id, plain(&r.tenant), gpus, used, idle, at(r.from_ms), at(r.until_ms)]);
        }
        text.push('\n');
        text.push_str(&table.render());
        if c.reservations_more > 0 {
            text.push_str(&format!("and {} more: starling reservation list\n", c.reservations_more));
        }
    }
    text
}

/// `starling mesh links`: rows measure, columns are measured.
pub async fn links(ctx: &CommandContext) -> CommandResult {
    let list: LinkDetailsList = ctx.client.get("/v1/links").await?;
    Ok(Reply::new(&list, links_text(ctx.style, &list)))
}

fn links_text(style: Style, list: &LinkDetailsList) -> String {
    if list.links.is_empty() {
        return "no links have been measured yet\n".into();
    }
    let names: BTreeSet<&PeerName> =
        list.links.iter().flat_map(|l| [&l.link.from, &l.link.to]).compact_collect();
    if regions::is_large(names.len()) {
        let legend = "A large mesh connects on demand. Clusters in other regions report one link to each region, and any that are broken or lossy.";
        return link_rows(style, list) + &style.dim(legend) + "\n";
    }
    let by_pair: BTreeMap<_, _> =
        list.links.iter().map(|l| ((&l.link.from, &l.link.to), l)).compact_collect();
    let headings: Vec<&str> =
        std::iter::once("RTT, BANDWIDTH").chain(names.iter().map(|n| n.as_str())).collect();
    let mut table = Table::new(style, &headings);
    for from in &names {
        let cell = |to: &&PeerName| {
            if from == to {
                return "-".to_owned();
            }
            by_pair.get(&(*from, *to)).map_or_else(|| style.dim("?"), |link| link_cell(style, link))
        };
        table.row(std::iter::once(from.to_string()).chain(names.iter().map(cell)));
    }
    let legend = "Each row was measured by that peer. A percentage is packet loss.\nA relayed link goes through another peer. Links use UDP unless marked tcp.";
    let text = if table.fits() { table.render() } else { link_rows(style, list) };
    text + &style.dim(legend) + "\n"
}

/// One row for each link, where a matrix would be wider than the screen.
fn link_rows(style: Style, list: &LinkDetailsList) -> String {
    let mut table = Table::new(style, &["FROM", "TO", "RTT, BANDWIDTH"]);
    for row in &list.links {
        table.row([row.link.from.to_string(), row.link.to.to_string(), link_cell(style, row)]);
    }
    table.render()
}

fn link_cell(style: Style, LinkDetails { link, carrier }: &LinkDetails) -> String {
    if !link.direct {
        // A relayed link's figures are those of its last direct connection, so they are not shown.
        return "relayed".into();
    }
    style.heat(heat(link), &link_text(link)) + if *carrier == Some(LinkCarrier::Tcp) { " tcp" } else { "" }
}

/// From 0 (1 ms or less, no loss) to 1 (300 ms, or 5 % loss).
fn heat(link: &LinkDocument) -> f64 {
    let rtt = (link.rtt_ms.max(1.0).ln() / 300_f64.ln()).clamp(0.0, 1.0);
    rtt.max((link.loss / 0.05).clamp(0.0, 1.0))
}

fn link_text(link: &LinkDocument) -> String {
    let mut text = format!("{}ms", round_trip(link.rtt_ms));
    if let Some(bps) = link.bandwidth_bps {
        let (value, unit) =
            if bps >= 1_000_000_000 { (bps as f64 / 1e9, "G") } else { (bps as f64 / 1e6, "M") };
        text.push_str(&format!(" {value:.1}{unit}"));
    }
    if link.loss >= 0.0005 {
        text.push_str(&format!(" {:.1}%", link.loss * 100.0));
    }
    text
}

/// `starling mesh capacity`
pub async fn view(ctx: &CommandContext) -> CommandResult {
    let view: ViewDocument = ctx.client.get("/v1/view").await?;
    let mut text = String::new();
    for pool in &view.pools {
        branch(ctx.style, pool, "", "", &mut text);
    }
    Ok(Reply::new(&view, if text.is_empty() { "no clusters\n".into() } else { text }))
}

fn branch(style: Style, node: &ViewNode, lead: &str, indent: &str, out: &mut String) {
    let state = node.liveness.as_deref().map_or_else(String::new, |l| format!(" {}", style.state(l)));
    let name = if node.level == "cluster" { plain(&node.name) } else { style.bold(&plain(&node.name)) };
    // A job queues at several clusters at once, so a sum of queues would count it more than once.
    let queued = if node.level == "cluster" { format!(", {} queued", node.queued) } else { String::new() };
    let figures =
        format!("{}, {} running{queued}", gpus_text(&node.gpus, &BTreeMap::new(), false), node.running);
    let note = node.disk_note.as_ref().map_or_else(String::new, |note| format!("; {}", plain(note)));
    out.push_str(&format!("{lead}{} {name}{state}  {figures}{note}\n", style.dim(&node.level)));
    let last = node.children.len().saturating_sub(1);
    for (i, child) in node.children.iter().enumerate() {
        let (fork, below) = if i == last { ("└─ ", "   ") } else { ("├─ ", "│  ") };
        branch(style, child, &format!("{indent}{fork}"), &format!("{indent}{below}"), out);
    }
}

/// `starling peer show`
pub async fn peer(ctx: &CommandContext) -> CommandResult {
    let peer: PeerDocument = ctx.client.get("/v1/peer").await?;
    let now = wall_now().0;
    let members: Vec<String> = peer.members.iter().map(|(state, n)| format!("{n} {state}")).collect();
    let rows = [
        ("peer", peer.name.to_string()),
        ("mesh", plain(&peer.mesh)),
        ("peers", members.join(", ")),
        ("listening", plain(&peer.listen)),
        ("API", peer.api.as_deref().map_or_else(|| "unix socket only".into(), plain)),
        ("version", plain(&peer.version)),
        ("uptime", brief(now.saturating_sub(peer.started_at_ms))),
        ("certificate", format!("expires in {}", brief(peer.certificate_until_ms.saturating_sub(now)))),
        ("disk", {
            let note = peer.disk_note.as_ref().map_or_else(String::new, |note| format!("; {}", plain(note)));
            format!("{} (boot {}){note}", plain(&peer.store), peer.boot)
        }),
        (
            "state",
            if peer.disk_full {
                ctx.style.state_as(
                    "lost",
                    "disk full: the peer accepts no new jobs, and will stop unless space is freed",
                )
            } else if peer.draining {
                "draining".into()
            } else if peer.isolated {
                "isolated".into()
            } else {
                "ok".into()
            },
        ),
    ];
    let text = rows.iter().map(|(k, v)| format!("{} {v}\n", ctx.style.dim(&format!("{k:<11}")))).collect();
    Ok(Reply::new(&peer, text))
}

/// `starling doctor`
pub async fn doctor(ctx: &CommandContext) -> CommandResult {
    let found: DoctorDocument = ctx.client.get("/v1/doctor").await?;
    let mut text = String::new();
    for f in &found.findings {
        let word = match f.weight {
            Weight::Ok => ctx.style.dim("ok  "),
            Weight::Note => ctx.style.bold("note"),
            Weight::Warn => ctx.style.state_as("suspect", "warn"),
            Weight::Bad => ctx.style.state_as("lost", "BAD "),
        };
        // The JSON keeps this check's older name, `members`, because scripts know it.
        let about = if f.about == "members" { "peers" } else { &f.about };
        text += &hanging(&format!("{word}  {:<13} ", plain(about)), &plain(&f.text));
        if !f.todo.is_empty() {
            text += &hanging(&format!("{:>20} ", "->"), &plain(&f.todo));
        }
    }
    let bad = found.findings.iter().any(|f| f.weight == Weight::Bad);
    text.push_str(&format!(
        "This is the current view of {}. Other peers may see other problems.\n",
        found.peer
    ));
    let code = if bad { crate::exit::REFUSED } else { crate::exit::OK };
    Ok(Reply::new(&found, text).with_code(code))
}

/// `starling peer token`
pub async fn token(ctx: &CommandContext, command: TokenCommand) -> CommandResult {
    let TokenCommand::Create { ttl, no_admit } = command else {
        return crate::users::accounts::rotate_api_token(ctx).await;
    };
    let mut body = json!({ "ttl": format!("{}ms", ttl.as_millis()) });
    // A peer of an older version refuses the field, and so never gives away a key that it was asked to withhold.
    if no_admit {
        body["admit"] = false.into();
    }
    let made: Value = ctx.client.send(Method::POST, "/v1/tokens", json_body(&body)).await?;
    let part = |key: &str| plain(made[key].as_str().unwrap_or_default());
    // An older peer sends no command.
    let command = match part("command") {
        command if command.is_empty() => format!("starling up --join {}@{}", part("token"), part("listen")),
        command => command,
    };
    let loopback = |at: &str| at.parse::<starling_base::address::Address>().is_ok_and(|at| at.is_loopback());
    let place = if part("join").split_once('@').is_some_and(|(_, at)| loopback(at)) {
        "Only this machine can reach this peer; restart it with --listen 0.0.0.0 to let other machines join.\n\
         To add a peer on this machine, run:"
    } else {
        "To add a peer, run this on its machine:"
    };
    eprintln_unless(ctx.json, &format!("The token works once, within {ttl}. {place}\n\n    {command}\n"));
    Ok(Reply::new(&made, format!("{}\n", part("token"))))
}

fn eprintln_unless(quiet: bool, text: &str) {
    if !quiet {
        say!("{text}");
    }
}

/// `starling peer list`, `starling peer rm NAME`
pub async fn member(ctx: &CommandContext, command: MemberCommand) -> CommandResult {
    match command {
        MemberCommand::List => {
            let list: MemberList = ctx.client.get("/v1/members").await?;
            let mut table = Table::new(ctx.style, &["PEER", "STATE", "ROLE", "CA KEY", "ADDRESSES"]);
            for m in &list.members {
                let role = if m.witness { "witness" } else { "cluster" };
                let state = ctx.style.state(&m.liveness);
                let key = if m.can_admit { "yes" } else { "no" };
                table.row([
                    m.name.to_string(),
                    state,
                    role.into(),
                    key.into(),
                    plain(&m.addresses.join(" ")),
                ]);
            }
            Ok(Reply::new(&list, table.render()))
        }
        MemberCommand::Remove { name, force } => super::membership::remove(ctx, name, force).await,
    }
}

/// `starling cluster drain`, `starling cluster undrain`
pub async fn drain(ctx: &CommandContext, cluster: Option<PeerName>, draining: bool) -> CommandResult {
    let verb = if draining { "drain" } else { "undrain" };
    let query = cluster.map_or_else(String::new, |c| format!("?cluster={c}"));
    let done: Value = ctx.client.send(Method::POST, &format!("/v1/{verb}{query}"), None).await?;
    let name = plain(done["cluster"].as_str().unwrap_or("the cluster"));
    let text = if draining {
        format!(
            "{name} is draining: it accepts no new jobs, and its running jobs move to other clusters (see `starling jobs`)\n"
        )
    } else {
        format!("{name} accepts jobs again\n")
    };
    Ok(Reply::new(&done, text))
}
