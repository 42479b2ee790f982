//! Starling decides nothing by comparing its own sentences, except in the modules that own a released encoding.

use std::collections::{BTreeMap, BTreeSet};

use super::{Source, is_test, report, sources};

/// What looks for one text in another, up to that text.
const COMPARISONS: [&str; 12] = [
    ".starts_with(",
    ".ends_with(",
    ".contains(",
    ".strip_prefix(",
    ".strip_suffix(",
    ".split_once(",
    ".rsplit_once(",
    ".split(",
    ".find(",
    ".replace(",
    " == ",
    " != ",
];
/// What may stand between a comparison and its text.
const WRAPPERS: [&str; 6] =
    ["&", "Some(", "format!(", "Outcome::Stopped(", "Outcome::NotStarted(", "Outcome::Refused("];
/// Each line has a path below src, and says why that file may compare words.
const ALLOWED: &str = include_str!("prose-readers.txt");

fn is_prose(text: &str) -> bool {
    let is_word = |word: &&str| word.len() > 1 && word.chars().all(|c| c.is_ascii_alphabetic());
    text.contains(' ') && text.split([' ', ':', ';', ',']).filter(is_word).count() >= 2
}

fn literal(text: &str) -> Option<&str> {
    text.strip_prefix('"')?.split('"').next()
}

/// A file's constants, and whether each holds prose that it spells out or takes from a table of causes.
fn constants(source: &Source) -> impl Iterator<Item = (&str, bool)> {
    source.text.split("const ").skip(1).filter_map(|declaration| {
        let (name, rest) = declaration.split_once(": ").filter(|(name, _)| !name.contains(' '))?;
        let value =
            rest.strip_prefix("&str =").unwrap_or_default().trim_start().lines().next().unwrap_or_default();
        Some((name, literal(value).is_some_and(is_prose) || value.ends_with(".words();")))
    })
}

fn compares_prose(line: &str, holds_prose: impl Fn(&str) -> bool) -> bool {
    COMPARISONS.iter().flat_map(|call| line.split(call).skip(1)).any(|mut operand| {
        while let Some(inner) = WRAPPERS.iter().find_map(|wrapper| operand.strip_prefix(wrapper)) {
            operand = inner;
        }
        let path =
            operand.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c)).next().unwrap_or_default();
        literal(operand).is_some_and(is_prose) || path.rsplit(':').next().is_some_and(&holds_prose)
    })
}

#[test]
fn only_the_listed_files_compare_prose() {
    let mut sources = sources();
    sources.retain(|source| !is_test(&source.path));
    // A name that several files declare counts as prose elsewhere only if it is prose in all of them.
    let mut everywhere: BTreeMap<&str, bool> = BTreeMap::new();
    for (name, is_prose) in sources.iter().flat_map(constants) {
        *everywhere.entry(name).or_insert(true) &= is_prose;
    }
    let listed = ALLOWED.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let allowed: BTreeSet<&str> = listed.filter_map(|line| line.split(' ').next()).collect();
    let mut unused = allowed.clone();
    let mut wrong = Vec::new();
    for source in &sources {
        let own: BTreeMap<&str, bool> = constants(source).collect();
        let holds_prose = |name: &str| own.get(name).or(everywhere.get(name)) == Some(&true);
        for (line, code) in source.text.lines().zip(source.code.lines()) {
            if code.trim().is_empty() || !compares_prose(line, holds_prose) {
                continue;
            }
            unused.remove(source.path.as_str());
            if !allowed.contains(source.path.as_str()) {
                wrong.push(format!("src/{}: {}", source.path, line.trim()));
            }
        }
    }
    wrong.extend(unused.iter().map(|path| format!("prose-readers.txt no longer needs {path}")));
    report(
        "use a type, such as model/cause. A reader of another program's words goes into prose-readers.txt",
        wrong,
    );
}

#[test]
fn the_check_tells_sentences_from_other_texts() {
    for (line, expected) in [
        (r#"if reason.starts_with("cancelled by ") {"#, true),
        (r#"why.strip_prefix(&format!("waits for {name}"))"#, true),
        ("if *outcome == Outcome::Stopped(groups::HALTED.into()) {", true),
        (r#"text.strip_prefix("s3://")"#, false),
        (r#"header.strip_prefix("Bearer ")"#, false),
        ("Outcome::Stopped(HALTED.into())", false),
    ] {
        assert_eq!(compares_prose(line, |name| name == "HALTED"), expected, "{line}");
    }
}
