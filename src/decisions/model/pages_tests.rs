//! The reference pages and examples say what the readers take: no field is missing on either side,
//! every example is a job, and those that need only a shell do what they claim.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::config::{self, Config};
use super::spec::{JobSpec, Run};
use super::spec_input::{self, parse_spec};

fn docs(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs").join(path)
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// The key of a table's row.
fn key_of(row: &str) -> Option<&str> {
    row.strip_prefix("| `")?.split('`').next()
}

/// The section whose keys stand under a heading. A heading without a path belongs to the document.
fn section_of(line: &str) -> Option<&str> {
    let title = line.strip_prefix("## ").or_else(|| line.strip_prefix("### "))?;
    match title.split('`').nth(1).unwrap_or_default() {
        "placement.POLICY" => Some("weights"),
        table => Some(table.trim_start_matches("alerts.")),
    }
}

/// A row as the page shows it, with the type and the range in one cell. A key that only opens a section has none.
fn shown(row: &str) -> Option<String> {
    let cells: Vec<&str> = row.trim_matches('|').split('|').map(str::trim).collect();
    let [key, kind, range, default, meaning] = cells[..] else {
        assert_eq!(cells[1..], [""], "five cells, or an empty row: {row}");
        return None;
    };
    let kind = if kind == "true or false" { "boolean" } else { kind };
    let value = if range.is_empty() {
        kind.to_owned()
    } else if ["number", "fraction", "duration", "size", "word"].contains(&kind) {
        range.to_owned()
    } else {
        format!("{kind}; {range}")
    };
    let default = if default == "none" { "" } else { default };
    Some(format!("| {key} | {value} | {default} | {meaning} |\n"))
}

/// The page with these rows in the table of each section. The document's own keys stay where the page has them.
fn with_tables(page: &str, tables: &[(&str, &str)]) -> String {
    let mut tables: BTreeMap<&str, &str> = tables.iter().copied().collect();
    let mut top_level = BTreeMap::new();
    for row in tables.remove("").expect("the document's keys").lines() {
        if let Some(text) = shown(row) {
            top_level.insert(key_of(row).expect("a key"), text);
        }
    }
    let mut section = "";
    let mut out = String::new();
    for line in page.lines() {
        if let Some(key) = key_of(line) {
            if section.is_empty() {
                out += &top_level.remove(key).unwrap_or_else(|| panic!("`{key}` is no key, or has two rows"));
            }
            continue;
        }
        out.extend([line, "\n"]);
        section = section_of(line).unwrap_or(section);
        if line.starts_with("|---") && !section.is_empty() {
            let rows = tables.remove(section).unwrap_or_else(|| panic!("no keys for a table in {section:?}"));
            out.extend(rows.lines().filter_map(shown));
        }
    }
    assert!(top_level.is_empty(), "add a row with only the key for {:?}", top_level.keys());
    assert!(tables.is_empty(), "add a heading and an empty table for {:?}", tables.keys());
    out
}

#[test]
fn the_reference_is_generated_from_the_keys() {
    for (name, tables) in [("spec.md", spec_input::keys::REFERENCE), ("config.md", config::keys::REFERENCE)] {
        let path = docs("reference").join(name);
        let generated = with_tables(&read(&path), tables);
        if std::env::var_os("STARLING_WRITE_REFERENCE").is_some() {
            std::fs::write(&path, &generated).expect("the page is writable");
        }
        assert!(read(&path) == generated, "{name} differs from keys.rs: set STARLING_WRITE_REFERENCE=1");
    }
}

#[test]
fn a_written_configuration_uses_only_keys_of_the_page() {
    let page = read(&docs("reference/config.md"));
    for line in Config::default().to_toml().lines() {
        if let Some((key, _)) = line.split_once(" = ") {
            let opens_section = page.lines().filter_map(section_of).any(|section| section == key);
            assert!(opens_section || page.contains(&format!("| `{key}` |")), "{line}");
        }
    }
}

fn example(name: &str) -> JobSpec {
    let path = docs("examples").join(name);
    let text = read(&path);
    let uploads = spec_input::folder_to_upload(text.as_bytes()).is_some();
    let parse = if uploads { spec_input::parse_before_upload } else { parse_spec };
    parse(text.as_bytes()).unwrap_or_else(|e| panic!("{}: {e}", path.display())).spec
}

#[test]
fn every_example_is_a_job() {
    let mut count = 0;
    for entry in std::fs::read_dir(docs("examples")).expect("the folder is there") {
        let entry = entry.expect("readable");
        if entry.path().is_dir() {
            continue; // bring/: files of other tools, which the tests of `brought` and of the system read.
        }
        let name = entry.file_name().into_string().expect("a plain name");
        let spec = example(&name);
        assert!(name.ends_with(".json") || matches!(spec.run, Run::Script(_)), "{name}");
        count += 1;
    }
    assert!(count >= 6, "{count} examples");
    assert_eq!((example("gang.yaml").nodes, example("gang.yaml").gpus_total()), (2, 4));
    assert!(example("retry.yaml").retries > 0);
    let placed = example("placed.yaml").placement;
    assert!(!placed.regions.is_empty() && !placed.labels.is_empty());
}

/// Runs an example's script as a backend would: exit code and output.
fn attempt(spec: &JobSpec, folder: &Path, epoch: u32, env: &[(&str, &str)]) -> (Option<i32>, String) {
    let Run::Script(script) = &spec.run else { panic!("a script") };
    let out = Command::new("/bin/sh")
        .args(["-c", script])
        .envs(&spec.env)
        .env("CHECKPOINT_PATH", folder)
        .env("STARLING_BIN", "true")
        .env("STARLING_JOB_ID", "a-job")
        .env("STARLING_EPOCH", epoch.to_string())
        .env("STARLING_CLUSTER", "here")
        .envs(env.iter().copied())
        .output()
        .expect("there is a shell");
    (out.status.code(), String::from_utf8_lossy(&out.stdout).into_owned())
}

#[test]
fn the_awk_example_learns_and_goes_on_where_it_was() {
    let folder = tempfile::tempdir().expect("a folder");
    let spec = example("awk.yaml");
    let (code, first) = attempt(&spec, folder.path(), 1, &[("STEPS", "5"), ("PAUSE", "0")]);
    assert_eq!(code, Some(0), "{first}");
    let (code, second) = attempt(&spec, folder.path(), 2, &[("STEPS", "12"), ("PAUSE", "0")]);
    assert_eq!(code, Some(0), "{second}");
    assert!(second.contains("attempt 2 at here begins at step 5"), "{second}");
    let both = first + &second;
    let steps: Vec<(u32, f64)> = both
        .lines()
        .filter_map(|l| l.strip_prefix("step ")?.split_once(" loss "))
        .map(|(step, loss)| (step.parse().expect("a number"), loss.parse().expect("a number")))
        .collect();
    assert!(steps.iter().map(|s| s.0).eq(1..=12), "no gap and no repeat: {steps:?}");
    assert!(steps.windows(2).all(|w| w[1].1 < w[0].1), "the loss goes down: {steps:?}");
}

#[test]
fn the_retry_example_fails_once() {
    let folder = tempfile::tempdir().expect("a folder");
    let spec = example("retry.yaml");
    assert_eq!(attempt(&spec, folder.path(), 1, &[]).0, Some(3));
    assert_eq!(attempt(&spec, folder.path(), 2, &[]).0, Some(0));
}
