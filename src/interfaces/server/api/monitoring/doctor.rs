//! `GET /v1/doctor` checks this peer and the mesh, and reports what is wrong and how to fix it.
//!
//! Every finding reflects this peer's current view. Another peer may report something different, which is itself
//! informative. A system test runs every command that a hint names in backquotes.

mod caps;
mod carriers;
mod compare;
mod files;
mod links;
mod peers;
mod records;
#[cfg(test)]
mod tests;
mod transfers;
mod trust;
mod users;

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use starling_alerts::full_disk_text;
use starling_base::text::{count, count_as};
use starling_base::{CompactCollect, CompactSort, PeerName};
use starling_client::documents::{
    ClusterDocument, DoctorDocument, Finding, ReservationDocument, Weight, wall_now,
};
use starling_model::JobState;
use starling_model::monitoring::alert::{Alert, AlertKind};
use starling_model::monitoring::check::{Check, Verdict};
use starling_model::monitoring::files_alert::OtherKind;
use starling_model::report::pool_terms::Pools;
use starling_model::report::{Liveness, MemberView, View};
use starling_os::task;
use starling_protocol::api::JobFilter;
use starling_protocol::diagnosis::Diagnosis;
use starling_transport::PeerRefusal;

use crate::api::peers::inspect;
use crate::api::record::resolve;
use crate::api::request::hung_disk;
use crate::api::{Api, ApiResult, mesh};

/// Commits that take longer on average make every change of a record slow.
const COMMIT_SLOW_SECS: f64 = 0.1;
/// The first few commits create the store, so their mean says little about the disk.
const COMMITS_MIN: f64 = 10.0;
/// How many items one finding names.
const NAMED_MAX: usize = 8;

fn finding(weight: Weight, about: &str, text: impl Into<String>, todo: impl Into<String>) -> Finding {
    Finding { weight, about: about.into(), text: text.into(), todo: todo.into() }
}

fn ok(about: &str, text: impl Into<String>) -> Finding {
    finding(Weight::Ok, about, text, "")
}

/// The first few items, and how many more there are.
fn few(items: impl IntoIterator<Item = impl ToString>) -> String {
    let mut items = items.into_iter();
    let named = items.by_ref().take(NAMED_MAX).map(|item| item.to_string()).collect::<Vec<_>>().join("; ");
    match items.count() {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// The handler.
pub async fn doctor(State(api): State<Api>) -> ApiResult<Json<DoctorDocument>> {
    let view = api.handle.view();
    let clusters = mesh::clusters(State(api.clone())).await.0.clusters;
    let me = mesh::peer(State(api.clone())).await.0;
    let (answers, tcp, checks, broken) = tokio::join!(
        peers::ask(&api, &me.name),
        transfers::probe(&api, &me.name),
        api.handle.backend_checks(),
        broken_reservations(&api)
    );
    let mut network = links::Network::of(&me, &answers, view.members.len());
    let without_udp = view.members.values().filter(|member| mesh::uses_udp(member) == Some(false));
    network.without_udp = without_udp.map(|member| member.peer.clone()).compact_collect();
    network.lacks_udp_here = network.without_udp.contains(&me.name);
    // A disk that hangs can stall links and transfers, for which the network is not to blame.
    let hangs_here = hung_disk::at(&view, &me.name);
    network.running.retain(|peer| !hung_disk::at(&view, peer));
    let diagnosis = inspect::diagnosis(&api).await.ok();
    api.desk.remeasure();
    let refusal = refused(&me.name, &api.handle.refusals());
    // A peer whose disk hangs has a finding of its own, with other advice.
    let mut working = clusters.clone();
    working.retain(|cluster| !hung_disk::at(&view, &cluster.name));
    let mut findings = vec![
        members(&working, view.isolated, &me.name, refusal.is_some()),
        size(view.members.len(), api.handle.settings().replicas),
    ];
    findings.extend(links::check(&network, &mesh::links(State(api.clone())).await.0.links));
    if let Some(data) = &api.handle.data() {
        findings.extend(carriers::check(starling_peering::data::net_of(data), &network));
    }
    findings.extend(peers::check(&me, answers, wall_now().0));
    if !hangs_here {
        findings.extend(transfers::check(tcp, &network));
    }
    findings.push(versions(&clusters));
    findings.extend(clusters.iter().flat_map(energy));
    findings.extend(users::check(&*api.handle));
    findings.extend(view.members.values().filter_map(|member| closed(member, &me.name, diagnosis.as_ref())));
    findings.extend(view.members.values().filter_map(left_running));
    findings.extend(view.members.values().filter_map(caps::check));
    findings.extend(hung_disk::findings(&view));
    if !hangs_here {
        findings.push(disk(&api.handle.metrics()));
        findings.extend(records::check(&view, &me.name, diagnosis.as_ref()));
    }
    findings.extend(diagnosis.iter().flat_map(|own| files::check(&view, &me.name, own)));
    findings.extend(diagnosis.iter().flat_map(|own| files::room(&view, &me.name, own)));
    findings.extend(alerted(&view));
    findings.extend(retrying(&view));
    findings.extend(broken);
    findings.extend(refusal);
    findings.extend(isolation(&api).await);
    findings.extend(checks.into_iter().map(of_backend));
    let alive = |name: &PeerName| view.members.get(name).is_some_and(|m| m.liveness == Liveness::Alive);
    findings.push(trust::holders(&api.handle.members(), |name| *name == me.name || alive(name)));
    findings.extend(trust::older_beside_keyless(
        &api.handle.members(),
        &crate::api::mesh::trust::older_and_unknown(&api).0,
    ));
    findings.extend(api.handle.trust().and_then(|trust| trust.problem()).map(trust::waiting));
    // A peer without UDP need not resolve any name, and nobody needs its address.
    if !network.lacks_udp_here {
        let mut members = api.handle.members();
        members.retain(|member| !network.without_udp.contains(&member.name));
        findings.push(compare::ports(&members, &me.name, &me.listen, alive).await);
    }
    findings.compact_sort_by_key(|f| std::cmp::Reverse(f.weight));
    Ok(Json(DoctorDocument { peer: me.name, at_ms: wall_now().0, findings }))
}

/// Reports the rented machines of a peer that is not alive, because no other peer stops them.
fn left_running(member: &MemberView) -> Option<Finding> {
    if member.liveness == Liveness::Alive {
        return None;
    }
    let pools = Pools::of_member(member);
    let rented = pools.describe_rented(usize::MAX)?;
    let prefixes = few(pools.all().iter().map(|pool| &pool.prefix));
    let todo = format!(
        "Start that peer again, or stop the machines whose names begin with {prefixes} at their provider."
    );
    Some(finding(Weight::Bad, "machines", format!("{} is away, and {rented}", member.peer), todo))
}

fn energy(cluster: &ClusterDocument) -> impl Iterator<Item = Finding> {
    let todo = "Check the `[energy]` section of that peer's configuration, and the program that writes its file of rates.";
    let problems = cluster.energy.iter().flat_map(|energy| &energy.problems);
    problems.map(move |problem| finding(Weight::Warn, "energy", format!("{}: {problem}", cluster.name), todo))
}

fn of_backend(check: Check) -> Finding {
    let weight = match check.verdict {
        Verdict::Passed => Weight::Ok,
        Verdict::Warning => Weight::Warn,
        Verdict::Failed => Weight::Bad,
    };
    finding(weight, check.about, check.text, check.advice)
}

async fn isolation(api: &Api) -> Option<Finding> {
    let handle = api.handle.clone();
    let status = task::spawn_blocking(move || handle.isolation()).await.ok()??;
    let weight = match (status.gaps.is_empty(), status.advice.is_empty()) {
        (false, _) => Weight::Warn,
        (true, false) => Weight::Note,
        (true, true) => Weight::Ok,
    };
    Some(finding(weight, "isolation", status.to_string(), status.advice))
}

/// The alert of this kind that a member gossips about itself.
fn alert_of(member: &MemberView, kind: AlertKind) -> Option<&Alert> {
    member.report.as_ref()?.alerts.as_ref()?.own.iter().find(|alert| alert.kind == kind)
}

/// The texts of the alerts of this kind that the other live members report.
fn alerts_elsewhere<'a>(view: &'a View, me: &PeerName, kind: AlertKind) -> Vec<&'a str> {
    let others = view.members.values().filter(|m| m.peer != *me && m.liveness == Liveness::Alive);
    others.filter_map(|member| Some(alert_of(member, kind)?.text.as_str())).collect()
}

/// The confirmed reservations that a cluster no longer keeps.
async fn broken_reservations(api: &Api) -> Option<Finding> {
    let filter = JobFilter {
        reservations: true,
        states: [JobState::Running].into(),
        limit: resolve::LIST_MAX,
        ..JobFilter::default()
    };
    let found = resolve::list(api, &filter).await.ok()?;
    let text = few(found.jobs.into_iter().filter_map(ReservationDocument::of).filter_map(|reservation| {
        let (cluster, why) =
            reservation.part.clusters.iter().find_map(|kept| Some((&kept.cluster, kept.lost.as_ref()?)))?;
        Some(format!("reservation {} is broken at {cluster}: {why}", reservation.id.short()))
    }));
    let todo = "`starling reservation list` lists them. Cancel each one, and reserve the GPUs again.";
    (!text.is_empty()).then(|| finding(Weight::Warn, "reservations", text, todo))
}

fn alerts_of_live_members(view: &View) -> impl Iterator<Item = (&MemberView, &Alert)> {
    view.members.values().filter(|member| member.liveness == Liveness::Alive).flat_map(|member| {
        let told = member.report.iter().filter_map(|report| report.alerts.as_ref());
        told.flat_map(|told| &told.own).map(move |alert| (member, alert))
    })
}

/// The background work that keeps failing at any live member.
fn retrying(view: &View) -> Option<Finding> {
    let alerts = alerts_of_live_members(view).map(|(_, alert)| alert);
    let failing =
        alerts.filter(|alert| OtherKind::of_alert(alert.kind, &alert.subject) == Some(OtherKind::RETRYING));
    let text = few(failing.map(|alert| &alert.text));
    (!text.is_empty()).then(|| finding(Weight::Warn, "retries", text, OtherKind::RETRYING.todo))
}

/// The alerts of live members about obstacles to jobs (disk space, failed nodes, quotas) that no other check covers.
fn alerted(view: &View) -> impl Iterator<Item = Finding> {
    let kinds = [
        (AlertKind::Disk, "space", Weight::Warn),
        (AlertKind::NodeFailed, "nodes", Weight::Warn),
        (AlertKind::Quota, "quotas", Weight::Note),
    ];
    kinds.into_iter().filter_map(|(kind, about, weight)| {
        let mut texts = BTreeMap::new();
        for (member, alert) in alerts_of_live_members(view).filter(|(_, alert)| alert.kind == kind) {
            // A member with a full disk is left out here, because `closed` reports it.
            if !(kind == AlertKind::Disk && member.disk_full() && alert.subject == member.peer.as_str()) {
                texts.insert(&alert.subject, &alert.text);
            }
        }
        (!texts.is_empty()).then(|| finding(weight, about, few(texts.values()), kind.todo()))
    })
}

/// Reports that other members refuse this peer's connections. Their stated reason is better evidence than any guess
/// about the network.
fn refused(me: &PeerName, told: &[(PeerName, String)]) -> Option<Finding> {
    // These refusals mean that the member is linked to another process with this peer's name.
    let is_duplicate = |why: &str| {
        matches!(PeerRefusal::read(why, me), Some(PeerRefusal::StartedSince | PeerRefusal::OtherDisk))
    };
    if let Some((peer, why)) = told.iter().find(|(_, why)| is_duplicate(why)) {
        return Some(finding(
            Weight::Bad,
            "identity",
            format!("another process uses the identity of {me}: {peer} says that {why}"),
            "This state folder was copied or restored from a backup. Stop this peer and keep the one that the others \
             accept. A second machine needs its own join token and an empty state folder.",
        ));
    }
    let (peer, why) = told.first()?;
    Some(finding(
        Weight::Bad,
        "refused",
        format!("{peer} refuses connections from this peer: {why}"),
        "Run `starling peer list` on that peer. A removed peer can join again with a new token and an empty state folder.",
    ))
}

fn members(clusters: &[ClusterDocument], isolated: bool, me: &PeerName, refused: bool) -> Finding {
    if isolated {
        let todo = if refused {
            "Other peers refuse this peer; see the finding about that."
        } else {
            AlertKind::Isolated.todo()
        };
        return finding(Weight::Bad, "members", format!("{me} cannot reach any other peer"), todo);
    }
    let away: Vec<_> = clusters.iter().filter(|c| c.liveness != "alive").collect();
    if away.is_empty() {
        return ok("members", format!("{} alive", count_as(clusters.len(), "peer is", "peers are")));
    }
    finding(
        Weight::Bad,
        "members",
        few(away.iter().map(|c| format!("{} is {}", c.name, c.liveness))),
        "Check whether these peers are running. Remove one that is gone for good with `starling peer rm NAME`.",
    )
}

fn size(members: usize, replicas: usize) -> Finding {
    let add = "Add a peer, or a witness that only stores records: run `starling peer token` here, and \
               `starling up --witness --join TOKEN@HOST:PORT` on the new machine.";
    match (members, replicas) {
        (..=1, _) => finding(
            Weight::Note,
            "size",
            "the mesh has one peer, whose disk holds the only copy of every record",
            add,
        ),
        (_, ..=1) => finding(
            Weight::Note,
            "size",
            "each record has one copy, as configured, so a peer's records are unavailable while it is down",
            "To tolerate the failure of a peer, set `replicas = 3` on at least three peers.",
        ),
        (2, _) => finding(
            Weight::Warn,
            "size",
            "the mesh has two peers and needs both, so it tolerates no failure: while one is away, jobs keep running at the other, but none can start or be changed",
            add,
        ),
        _ => {
            let copies = if members >= replicas { replicas } else { 3 };
            let failures = count((copies - 1) / 2, "failure");
            ok("size", format!("{members} peers; a record has {copies} copies and tolerates {failures}"))
        }
    }
}

fn versions(clusters: &[ClusterDocument]) -> Finding {
    let mut of: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for c in clusters.iter().filter(|c| c.liveness == "alive") {
        if let Some(version) = &c.version {
            of.entry(version).or_default().push(c.name.as_str());
        }
    }
    if of.len() <= 1 {
        let text = of.keys().next().map(|version| format!("all live peers run {version}"));
        return ok("versions", text.unwrap_or_else(|| "no peer has reported its version yet".into()));
    }
    let list = few(of.iter().map(|(version, names)| format!("{version} at {}", names.join(", "))));
    finding(
        Weight::Note,
        "versions",
        list,
        "This is expected during an upgrade. Upgrade the remaining peers.",
    )
}

/// Why a live cluster takes no new jobs, if that is so.
fn closed(member: &MemberView, me: &PeerName, own: Option<&Diagnosis>) -> Option<Finding> {
    let name = &member.peer;
    if member.liveness != Liveness::Alive {
        return None;
    }
    let report = member.report.as_ref()?;
    if starling_model::record::attempts::stop_cause::disk_hangs(Some(report)) {
        return None;
    }
    let why = report.queue.as_ref().and_then(|queue| queue.closed.as_deref());
    let backend_closed = if name == me {
        own.is_some_and(|own| own.backend_closed.is_some())
    } else {
        alert_of(member, AlertKind::BackendClosed).is_some()
    };
    let (weight, why, todo) = if member.disk_full() {
        (
            Weight::Bad,
            full_disk_text(report.health.as_ref().map(|health| health.disk_free)),
            AlertKind::Disk.todo().to_owned(),
        )
    } else if member.draining {
        (
            Weight::Note,
            "it is drained",
            format!("To let it take jobs again, run `starling cluster undrain {name}`."),
        )
    } else if backend_closed {
        (Weight::Bad, why?, AlertKind::BackendClosed.todo().to_owned())
    } else {
        (
            Weight::Note,
            why?,
            format!("If this lasts, run `starling cluster show {name}` and read that peer's log."),
        )
    };
    Some(finding(weight, "clusters", format!("{name} takes no new jobs: {why}"), todo))
}

/// The mean time of a commit, from the store's own figures.
fn disk(metrics: &str) -> Finding {
    let value = |name: &str| {
        metrics.lines().find_map(|l| l.strip_prefix(name)?.strip_prefix(' ')?.trim().parse::<f64>().ok())
    };
    match (value("starling_store_commit_seconds_sum"), value("starling_store_commit_seconds_count")) {
        (Some(sum), Some(count)) if count >= COMMITS_MIN => {
            let mean = sum / count;
            let text = format!("a commit takes {:.1} ms on average, over {count:.0} commits", 1e3 * mean);
            if mean > COMMIT_SLOW_SECS {
                finding(Weight::Warn, "disk", text, AlertKind::DiskSlow.todo())
            } else {
                ok("disk", text)
            }
        }
        _ => ok("disk", "there were too few commits so far to judge the disk"),
    }
}
