//! Checks the manual's size, and that its examples and quoted messages are those of this build.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use clap::error::ErrorKind;
use starling_model::config::Config;
use starling_model::spec_input;

use super::{prose, relative_links, root, texts};

/// The budget of the user's book, with its generated pages and without the changelog.
const WORDS_MAX: usize = 95_000;

fn read(page: &str) -> String {
    fs::read_to_string(root().join("docs").join(page)).expect(page)
}

fn pages() -> impl Iterator<Item = (PathBuf, String)> {
    texts(&["README.md", "docs"]).into_iter().filter(|(path, _)| path.extension().is_some_and(|e| e == "md"))
}

fn blocks<'a>(page: &'a str, language: &'a str) -> impl Iterator<Item = &'a str> {
    page.split("```")
        .skip(1)
        .step_by(2)
        .filter_map(move |block| block.strip_prefix(language)?.strip_prefix('\n'))
}

/// The words that hold a letter or a digit, so that the bars of a table do not count.
fn count_words(page: &str) -> usize {
    page.split_whitespace().filter(|word| word.contains(char::is_alphanumeric)).count()
}

#[test]
fn the_users_book_keeps_to_its_budget() {
    let contents = read("SUMMARY.md");
    let mut words = 0;
    for page in relative_links(&contents) {
        if page != "CHANGELOG.md" {
            words += count_words(&read(page));
        }
    }
    assert!(words <= WORDS_MAX, "{words} words: cut what another page or a message already says");
}

#[test]
fn every_page_is_in_exactly_one_book() {
    let docs = root().join("docs");
    let mut listed = Vec::new();
    for book in [docs.clone(), docs.join("development")] {
        let contents = fs::read_to_string(book.join("SUMMARY.md")).expect("a table of contents");
        for link in relative_links(&contents) {
            // Each book is built into the folder of its pages, and the second replaces what is there.
            let is_foreign = link.starts_with("../") || link.starts_with("development/");
            assert!(!is_foreign, "{link} belongs to the other book");
            listed.push(book.join(link));
        }
    }
    for (path, _) in pages() {
        if path.starts_with(&docs) && !path.ends_with("SUMMARY.md") {
            let times = listed.iter().filter(|page| **page == path).count();
            assert_eq!(times, 1, "list {} once in the SUMMARY.md of its book", path.display());
        }
    }
}

/// The words of a command, up to the first one that a shell would not pass on.
fn command_words(line: &str) -> Vec<String> {
    let mut quoted = false;
    let words = line.split(|c: char| {
        quoted ^= c == '\'' || c == '"';
        c == ' ' && !quoted
    });
    let words =
        words.filter(|word| !word.is_empty()).take_while(|word| !word.starts_with(['#', '|', '&', '<', '>']));
    words.map(|word| word.replace(['\'', '"'], "")).collect()
}

#[test]
fn every_command_and_flag_exists() {
    let (mut checked, mut wrong) = (BTreeSet::new(), Vec::new());
    // The generated page has usage lines and older spellings.
    for (path, page) in pages().filter(|(path, _)| !path.ends_with("cli.md")) {
        let page = page.replace("\\\n", " ");
        let inline = prose(&page).flat_map(|line| line.split('`').skip(1).step_by(2));
        let lines = blocks(&page, "sh").flat_map(str::lines).map(str::trim);
        for line in lines.chain(inline).filter(|line| line.starts_with("starling ")) {
            // A sentence may leave arguments out, or put placeholders in their place.
            if checked.insert(line.to_owned())
                && let Err(error) = starling_commands::check_spelling(command_words(line))
                && matches!(error.kind(), ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument)
            {
                wrong.push(format!("{}: {line}", path.display()));
            }
        }
    }
    assert!(checked.len() > 200, "found only {checked:?}");
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn every_configuration_and_job_file_is_valid() {
    let (mut checked, mut wrong) = (0, Vec::new());
    for (path, page) in pages() {
        let configurations =
            blocks(&page, "toml").map(|block| Config::check(block).err().map(|e| format!("{e:?}")));
        let jobs =
            blocks(&page, "yaml").filter(|block| block.contains("\nrun: ") && !block.contains("\nservice:"));
        let jobs = jobs.map(|block| {
            let uploads = spec_input::folder_to_upload(block.as_bytes()).is_some();
            let parse = if uploads { spec_input::parse_before_upload } else { spec_input::parse_spec };
            parse(block.as_bytes()).err().map(|error| error.to_string())
        });
        for error in configurations.chain(jobs) {
            checked += 1;
            wrong.extend(error.map(|error| format!("{}: {error}", path.display())));
        }
    }
    assert!(checked > 30, "found only {checked} examples");
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn troubleshooting_quotes_real_messages() {
    let files = texts(&["src"]);
    let product = files
        .iter()
        .filter(|(path, _)| !path.strip_prefix(root()).expect("inside").to_string_lossy().contains("test"));
    let code = product.flat_map(|(_, text)| text.lines().take_while(|line| *line != "mod tests {"));
    // This joins a string that is continued with a backslash.
    let source: String = code
        .map(str::trim_start)
        .filter(|line| !line.starts_with("//"))
        .map(|line| line.trim_end_matches('\\'))
        .collect();
    let page = read("how-to/troubleshooting.md");
    let messages = page.lines().filter_map(|row| Some(row.strip_prefix("| `")?.split_once("` | ")?.0));
    let parts: Vec<&str> = messages.flat_map(|message| message.split('…')).map(str::trim).collect();
    assert!(parts.len() > 30, "found only {parts:?}");
    let missing: Vec<_> = parts.iter().filter(|part| !source.contains(**part)).collect();
    assert!(missing.is_empty(), "the source has no such messages: {missing:#?}");
}
