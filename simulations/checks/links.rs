//! Checks that every relative link in the documentation, and every page that the source names, exists with its anchor.

mod manual;

use std::fs;
use std::path::{Path, PathBuf};

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The text files at or below these paths, with their contents.
fn texts(paths: &[&str]) -> Vec<(PathBuf, String)> {
    let mut pending: Vec<PathBuf> = paths.iter().map(|path| root().join(path)).collect();
    let mut found = Vec::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(fs::read_dir(&path).expect("a folder").map(|e| e.expect("an entry").path()));
        } else if let Ok(text) = String::from_utf8(fs::read(&path).expect("a file")) {
            found.push((path, text));
        }
    }
    found
}

/// The lines of a page that are outside fenced code blocks.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    let mut fenced = false;
    page.lines().filter(move |line| {
        fenced ^= line.trim_start().starts_with("```");
        !fenced
    })
}

/// The anchors that GitHub generates for a page's headings.
fn anchors(page: &str) -> Vec<String> {
    let anchor = |heading: &str| {
        let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
    };
    prose(page).filter(|line| line.starts_with('#')).map(anchor).collect()
}

fn relative_links(page: &str) -> Vec<&str> {
    let targets = prose(page).flat_map(|line| line.split("](").skip(1));
    targets.filter_map(|rest| rest.split([')', ' ']).next()).filter(|link| !link.contains("://")).collect()
}

/// Paths from the repository's root into its documentation, as comments, messages and commands write them.
fn documentation_paths(text: &str) -> Vec<&str> {
    let in_path = |c: char| c.is_ascii_alphanumeric() || "/._-#".contains(c);
    let words = text.split(|c| !in_path(c)).map(|word| word.trim_end_matches('.'));
    words.filter(|word| word.starts_with("docs/")).collect()
}

/// Whether `link` leads somewhere from `base`, which is a page or the repository's root.
fn resolves(base: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let folder = if base.is_dir() { base } else { base.parent().expect("a folder") };
    let target = if file.is_empty() { base.to_owned() } else { folder.join(file) };
    if anchor.is_empty() {
        return target.exists();
    }
    fs::read_to_string(target).is_ok_and(|page| anchors(&page).iter().any(|a| a == anchor))
}

#[test]
fn links_in_the_documentation_resolve() {
    let (mut checked, mut broken) = (0, Vec::new());
    for (path, page) in texts(&["README.md", "docs"]) {
        if path.extension().is_some_and(|e| e == "md") {
            for link in relative_links(&page) {
                checked += 1;
                if !resolves(&path, link) {
                    broken.push(format!("{}: {link}", path.display()));
                }
            }
        }
    }
    assert!(checked > 100, "found only {checked} links");
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn documentation_paths_in_the_source_resolve() {
    let (mut checked, mut broken) = (0, Vec::new());
    for (path, text) in texts(&["Cargo.toml", "README.md", "benches", "deploy", "docs", "simulations", "src"])
    {
        for named in documentation_paths(&text) {
            checked += 1;
            if !resolves(root(), named) {
                broken.push(format!("{}: {named}", path.display()));
            }
        }
    }
    assert!(checked > 30, "found only {checked} paths");
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn a_missing_file_or_anchor_is_noticed() {
    let page = "# The `get` command, again\n```sh\n# a comment [x](y)\n```\n[a](b.md#c) [d](https://e.f)";
    assert_eq!(anchors(page), ["the-get-command-again"]);
    assert_eq!(relative_links(page), ["b.md#c"]);
    let readme = root().join("README.md");
    assert!(resolves(&readme, "#starling") && resolves(&readme, "LICENSE"));
    assert!(!resolves(&readme, "#no-such-heading") && !resolves(&readme, "no-such-page.md"));
}
