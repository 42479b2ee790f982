//! Generates the manual's tables of routes and metrics from what a real peer serves, and those of causes.
//!
//! `STARLING_WRITE_REFERENCE=1 cargo test --test system reference::` updates the pages.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::net::UnixStream;
use std::path::Path;

use serde_json::Value;
use starling_model::cause::Cause;

use super::cordoned::SAMPLING;
use super::harness::*;
use super::mesh::{Mesh, PeerProcess, Plan};
use super::service_calls::{self, INGRESS, SERVE};

const END: &str = "<!-- end -->";

/// Compares each part of the page that follows a `generated:` comment with what `part` makes of that comment's words.
fn check_parts(page: &str, mut part: impl FnMut(&[&str]) -> String) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(page);
    let written = fs::read_to_string(&path).expect("a page");
    let mut generated = String::new();
    let mut lines = written.lines();
    while let Some(line) = lines.next() {
        generated.extend([line, "\n"]);
        let Some(comment) = line.strip_prefix("<!-- generated: ") else { continue };
        let words: Vec<&str> = comment.trim_end_matches(" -->").split(' ').collect();
        generated += &format!("\n{}\n{END}\n", part(&words));
        let next_comment = lines.find(|line| line.starts_with("<!--"));
        assert_eq!(next_comment, Some(END), "after {line}");
    }
    if std::env::var_os("STARLING_WRITE_REFERENCE").is_some() {
        return fs::write(path, generated).expect("the page is writable");
    }
    let [old, new] = [&written, &generated].map(|text| text.lines().collect::<BTreeSet<_>>());
    let differing: Vec<_> = old.symmetric_difference(&new).collect();
    assert!(written == generated, "{page} is stale, so set STARLING_WRITE_REFERENCE=1: {differing:#?}");
}

/// The operations of each path, by their methods.
type Routes = BTreeMap<String, BTreeMap<String, Value>>;

/// The word after `/v1/`, by which the page groups a route.
fn first_word(path: &str) -> &str {
    path.trim_start_matches("/v1").split('/').nth(1).expect("a path")
}

fn table_of_routes(routes: &Routes, words: &[&str]) -> String {
    let mut table = String::from("| Route | Permission | Purpose |\n|---|---|---|\n");
    for word in words {
        for (path, methods) in routes.iter().filter(|(path, _)| first_word(path) == *word) {
            for (method, operation) in methods {
                let [permission, summary] =
                    ["x-permission", "summary"].map(|key| operation[key].as_str().expect(key));
                table += &format!("| `{} {path}` | {permission} | {summary} |\n", method.to_uppercase());
            }
        }
    }
    table
}

fn list_of_paths(routes: &Routes, words: &[&str]) -> String {
    let mut paths = Vec::new();
    for word in words {
        for path in routes.keys() {
            if first_word(path) == *word {
                paths.push(format!("`{path}`"));
            }
        }
    }
    paths.join(", ") + "\n"
}

#[test]
fn the_table_of_routes_is_generated() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let document = get(mesh.state("alpha"), "/v1/openapi.json").expect("the document");
    let mut left: Routes = serde_json::from_value(document["paths"].clone()).expect("paths");
    // Only peers call these.
    left.retain(|path, _| first_word(path) != "local");
    check_parts("docs/reference/api.md", |comment| {
        let (form, words) = comment.split_first().expect("`table` or `paths`");
        let text = if *form == "table" { table_of_routes(&left, words) } else { list_of_paths(&left, words) };
        left.retain(|path, _| !words.contains(&first_word(path)));
        text
    });
    assert!(left.is_empty(), "name the first word of {:?} in a comment of api.md", left.keys());
}

/// The causes with this fault. The page has the remedies only where they go beyond waiting or correcting the job.
fn table_of_causes(fault: &str) -> String {
    let has_remedies = matches!(fault, "site" | "unknown");
    let mut table = String::from(if has_remedies {
        "| Code | Meaning | Remedy |\n|---|---|---|\n"
    } else {
        "| Code | Meaning |\n|---|---|\n"
    });
    let mut previous = String::new();
    for cause in Cause::ALL {
        if cause.fault().as_str() != fault {
            continue;
        }
        table += &format!("| `{}` | {} |", cause.code(), cause.meaning());
        if has_remedies {
            let remedy = format!(" {} |", cause.remedy());
            table += if remedy == previous { " As above. |" } else { remedy.as_str() };
            previous = remedy;
        }
        table.push('\n');
    }
    table
}

#[test]
fn the_table_of_causes_is_generated() {
    let mut left: BTreeSet<&str> = BTreeSet::new();
    for cause in Cause::ALL {
        left.insert(cause.fault().as_str());
    }
    check_parts("docs/reference/causes.md", |comment| {
        left.retain(|fault| *fault != comment[0]);
        table_of_causes(comment[0])
    });
    assert!(left.is_empty(), "add a part for the faults {left:?} to causes.md");
}

fn scrape(state: &Path) -> String {
    let mut socket = UnixStream::connect(state.join("api.sock")).expect("the peer listens");
    socket.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").expect("sent");
    let mut text = String::new();
    socket.read_to_string(&mut text).expect("an answer");
    text
}

/// The row of one family, from the text after its `# HELP starling_`. Counters for debugging have none.
fn metric_row(family: &str) -> Option<String> {
    let mut lines = family.lines();
    let (name, help) = lines.next()?.split_once(' ')?;
    // Only a transfer that fills a real link sets that limit, so the page describes it in its text.
    // The `node_` families depend on the machine's hardware, and have a table of their own.
    if help.starts_with("Internal ")
        || name == "data_link_limit_bytes_per_second"
        || name.starts_with("node_")
    {
        return None;
    }
    let kind = lines.next()?.rsplit(' ').next()?;
    let pairs = lines.filter_map(|line| line.split_once('{')).flat_map(|(_, labels)| labels.split("\","));
    let labels = pairs.filter_map(|pair| pair.split('=').next()).filter(|label| *label != "le");
    let labels = Vec::from_iter(labels.collect::<BTreeSet<_>>()).join(",");
    let labels = if labels.is_empty() { labels } else { format!("{{{labels}}}") };
    let suffix = if kind == "counter" { "_total" } else { "" };
    let remark = if kind == "histogram" { " (histogram)" } else { "" };
    Some(format!("| `{name}{suffix}{labels}`{remark} | {help} |\n"))
}

/// Series that appear only some time after their cause.
const LATE: [&str; 16] = [
    "contact_age_seconds ",
    "gpu_use_ratio ",
    "job_cpu_cores{",
    "job_gpu_memory_bytes{",
    "job_gpu_power_watts{",
    "job_gpu_utilization_ratio{",
    "job_memory_bytes{",
    "job_metric{",
    "files_faulty{",
    "lease_left_seconds ",
    "link_bandwidth_bytes{",
    "phi{",
    "service_halted{",
    "service_requests_total{service=\"chat\"",
    "service_slots{",
    "trace_spans_sent_total ",
];

#[test]
fn the_table_of_metrics_is_generated() {
    let [machine, project] = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
    let collector = TcpListener::bind("127.0.0.1:0").expect("a port");
    let trace = format!("[trace]\notlp = \"http://{}\"\n", collector.local_addr().expect("an address"));
    let mut mesh = super::gpus::peer(machine.path(), "..", "0,1", &format!("{INGRESS}{SAMPLING}{trace}"));
    let alpha = mesh.peer_mut("alpha");
    alpha.kill();
    alpha.replan(|plan| plan.probe_every = "1s");
    alpha.restart();
    mesh.agree();
    let state = mesh.state("alpha");
    submit(state, "resources: {gpus: 1}\nrun: \"echo starling-metrics: loss=1; exec sleep 600\"");
    service_calls::apply(state, project.path(), SERVE, "service: {ready: /health}").ok();
    service_calls::serves(state, 1, 1);
    let (url, key) = service_calls::address_and_key(state);
    until("the service answers", || service_calls::call(&url, &key, 1));
    // By the hash of this name, alpha remains the service's controller.
    let witness = Plan { witness: true, ..Plan::new("omega") };
    let _witness = PeerProcess::start(mesh.folder.path(), witness, Some(&mesh.peers[0].token()));

    let text = until("every family has a series", || {
        let text = scrape(state);
        let missing = LATE.iter().find(|start| !text.contains(&format!("\nstarling_{start}")));
        missing.map_or(Ok(text), |start| Err(format!("{start} is missing")))
    });
    let mut left: BTreeSet<String> = text.split("# HELP starling_").skip(1).filter_map(metric_row).collect();
    check_parts("docs/reference/metrics.md", |comment| {
        let (form, prefixes) = comment.split_first().expect("`table` or `names`");
        let mut rows: Vec<String> = Vec::new();
        for prefix in prefixes {
            let start = format!("| `{prefix}");
            rows.extend(left.iter().filter(|row| row.starts_with(&start)).cloned());
            left.retain(|row| !row.starts_with(&start));
        }
        if *form == "table" {
            return format!("| Metric | Meaning |\n|---|---|\n{}", rows.concat());
        }
        let names: Vec<&str> = rows.iter().filter_map(|row| row.split('|').nth(1)).map(str::trim).collect();
        names.join(", ") + "\n"
    });
    assert!(left.is_empty(), "name the prefixes of these in a comment of metrics.md: {left:#?}");
}
