//! Writes a job document for a person to check: as YAML that can be submitted again, and without credentials.
//!
//! This shows the document as it is sent. Unlike `render_spec`, it keeps what a peer resolves, such as `after`, `job_id`
//! and a relative `workdir`, and it leaves out what the peer may choose.

use serde_json::{Map, Value as Json, json};
use starling_base::CompactSort;
use starling_base::secrets::{REDACTED, scrub};

use super::files::flow_style;
use super::quoting::quoted;
use super::{JOB, SpecDefaults, SpecErrors, read_job, read_tree};
use crate::input::{Node, Value, from_json, from_yaml};
use crate::secrets::looks_like_credential;

/// A list that fits in this many characters is written on one line.
const LINE_CHARS: usize = 80;
/// A shorter word in a command is not taken for a credential.
const CREDENTIAL_CHARS_MIN: usize = 6;
/// A hidden variable's value is also hidden in other places if it is too long to be an ordinary word.
const UNIQUE_CHARS_MIN: usize = 12;
/// The keys under which a number counts as it is spelled.
const SPELLED: [&str; 6] = ["env", "run", "sweep", "outputs", "min_driver", "min_cuda"];

/// A job document without credentials.
#[derive(Debug, Clone)]
pub struct Preview {
    /// The document as YAML.
    pub yaml: String,
    /// The document as JSON.
    pub json: Json,
    /// The variables whose values were removed. A job with such a variable is refused until it gets a value.
    pub hidden: Vec<String>,
    values: Vec<String>,
}

impl Preview {
    /// Reads a document, which need not be a valid job. `workdir` is added if the document has none.
    pub fn new(document: &[u8], workdir: Option<&str>) -> Result<Self, SpecErrors> {
        let mut root = read_tree(document)?;
        let Value::Map(pairs) = &mut root.value else {
            return Err(read_job(root, &SpecDefaults::default()).err().unwrap_or(SpecErrors::Empty));
        };
        let mut hidden = Vec::new();
        let mut values = Vec::new();
        let mut redacted = false;
        for (name, node) in variables(pairs) {
            let value = if let Value::Text(text) = &node.value { text } else { &node.spelling };
            if looks_like_credential(name, value) || redact(value, &[]) != *value {
                if value.len() >= UNIQUE_CHARS_MIN {
                    values.push(value.clone());
                }
                hidden.push(name.clone());
                node.value = Value::Null;
            }
        }
        for (key, node) in pairs.iter_mut().filter(|(key, _)| key != "secrets") {
            if key == "sweep" {
                redacted |= redact_parameters(node, "");
            }
            redacted |= redact_tree(node, &values);
        }
        // No job file may have the key `redacted`, so a job cannot run with the placeholder by mistake.
        let marker = redacted.then(|| format!("replace each {REDACTED}, then remove this key"));
        for (key, text) in [("workdir", workdir), ("redacted", marker.as_deref())] {
            if let Some(Ok(node)) = text.map(|text| from_json(&json!(text).to_string()))
                && pairs.iter().all(|(other, _)| other != key)
            {
                pairs.push((key.into(), node));
            }
        }
        // The commands come last, because they may be long.
        pairs.compact_sort_by_key(|(key, _)| {
            let place = JOB.iter().position(|known| known.name == key).unwrap_or(JOB.len());
            (key == "run", key == "setup", place)
        });
        let json = to_json(&root, None);
        let mut yaml = String::new();
        write(&mut yaml, &root, 0);
        // Blocks of text cannot express everything. The one-line style can.
        if !from_yaml(&yaml).is_ok_and(|back| to_json(&back, None) == json) {
            yaml = super::files::to_yaml(&root);
        }
        Ok(Self { yaml: yaml.trim_start_matches('\n').into(), json, hidden, values })
    }

    /// Another text about this job, without credentials.
    pub fn redact(&self, text: &str) -> String {
        redact(text, &self.values)
    }
}

/// The entries of `env`, in the job and in its groups.
fn variables(pairs: &mut [(String, Node)]) -> Vec<&mut (String, Node)> {
    let mut all = Vec::new();
    for (key, node) in pairs {
        match (key.as_str(), &mut node.value) {
            ("env", Value::Map(env)) => all.extend(env.iter_mut()),
            ("groups", Value::List(groups)) => {
                for group in groups {
                    if let Value::Map(pairs) = &mut group.value {
                        all.extend(variables(pairs));
                    }
                }
            }
            _ => {}
        }
    }
    all
}

/// A text that may quote a job file, without what looks like a credential.
pub fn without_credentials(text: &str) -> String {
    redact(text, &[])
}

/// Redacts every text of a tree. Returns whether anything changed.
fn redact_tree(node: &mut Node, known: &[String]) -> bool {
    let mut changed = false;
    match &mut node.value {
        Value::Text(text) => {
            let safe = redact(text, known);
            changed = safe != *text;
            *text = safe;
        }
        Value::List(items) => {
            let mut previous = String::new();
            for item in items {
                changed |= redact_named(item, &previous, known);
                previous = if let Value::Text(text) = &item.value { name_in(text) } else { String::new() };
            }
        }
        Value::Map(pairs) => {
            // Kubernetes writes a variable as a `name` and a `value`.
            let name = pairs.iter().find_map(|(key, node)| match &node.value {
                Value::Text(name) if key == "name" => Some(name.clone()),
                _ => None,
            });
            for (key, node) in pairs {
                let variable = if key == "value" { name.as_deref().unwrap_or("") } else { "" };
                changed |= redact_named(node, variable, known);
            }
        }
        _ => {}
    }
    changed
}

/// Redacts the values of a sweep's parameters whose names are those of credentials.
fn redact_parameters(node: &mut Node, name: &str) -> bool {
    let mut changed = false;
    match &mut node.value {
        Value::Map(pairs) => {
            for (name, values) in pairs {
                changed |= redact_parameters(values, name);
            }
        }
        Value::List(items) => {
            for item in items {
                changed |= redact_parameters(item, name);
            }
        }
        _ => changed = redact_named(node, name, &[]),
    }
    changed
}

fn redact_named(node: &mut Node, name: &str, known: &[String]) -> bool {
    match &mut node.value {
        Value::Text(text) if !name.is_empty() && is_credential(name, text) => {
            *text = REDACTED.into();
            true
        }
        _ => redact_tree(node, known),
    }
}

/// The name that a word of a command gives to the next word, as `--api-key` does.
fn name_in(word: &str) -> String {
    match word {
        "Bearer" => "TOKEN".into(),
        option if option.starts_with("--") && !option.contains('=') => option.replace('-', "_"),
        _ => String::new(),
    }
}

/// Whether a word of a command is a credential, and not an option or an expression that yields one.
fn is_credential(name: &str, value: &str) -> bool {
    value.len() >= CREDENTIAL_CHARS_MIN
        && !value.starts_with(['-', '.', '~'])
        && !value.contains(['$', '`', '(', '{', '['])
        && looks_like_credential(name, value)
}

/// Replaces the credentials in a command. `scrub` alone would also replace words such as `--tokenizer=gpt2`, which is
/// harmless in a log but would spoil a job.
fn redact(text: &str, known: &[String]) -> String {
    let mut text = known.iter().fold(text.to_owned(), |text, value| text.replace(value, REDACTED));
    if text.contains("PRIVATE KEY-----") {
        text = scrub(&text, &[]);
    }
    let text = redact_quoted(&text);
    let ends_word = |c: char| c.is_whitespace() || c == ',' || c == ';';
    let mut out = String::with_capacity(text.len());
    let mut name = String::new();
    for piece in text.split_inclusive(ends_word) {
        let word = piece.trim_end_matches(ends_word);
        let assigned = word.match_indices('=').map(|(at, _)| (word[..at].replace('-', "_"), &word[at + 1..]));
        let values = assigned.chain([(name.clone(), word)]);
        let mut values = values.map(|(name, value)| (name, value.trim_matches(['"', '\'', ')', '\\', ':'])));
        let is_address = word.contains("://");
        match values.find(|(name, value)| is_credential(name, value)) {
            Some((_, value)) if !is_address => out += &piece.replace(value, REDACTED),
            // An address keeps its host, and may also be signed in its parameters.
            found if found.is_some() || (is_address && word.contains('?') && !word.contains('$')) => {
                out += &scrub(piece, &[]);
            }
            _ => out += piece,
        }
        if !word.is_empty() {
            name = name_in(word);
        }
    }
    out
}

/// Replaces a credential in `NAME='…'` or `NAME="…"`, which may be several words and have any characters.
fn redact_quoted(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('=') {
        out.extend([before, "="]);
        rest = after;
        let Some(quote) = after.chars().next().filter(|c| ['"', '\''].contains(c)) else { continue };
        let Some((value, tail)) = after[1..].split_once(quote) else { continue };
        let is_literal = quote == '\'' || !value.contains(['$', '`']);
        if is_literal
            && value.len() >= CREDENTIAL_CHARS_MIN
            && !value.contains('\n')
            && !value.contains("://")
            && looks_like_credential(&before.replace('-', "_"), value)
        {
            out += &format!("{quote}{REDACTED}{quote}");
            rest = tail;
        }
    }
    out + rest
}

/// `top` is the key of the document, or of a group, that this value stands under.
fn to_json(node: &Node, top: Option<&str>) -> Json {
    let number = match &node.value {
        Value::Null | Value::Other => return Json::Null,
        Value::Text(text) => return json!(text),
        Value::List(items) => return items.iter().map(|item| to_json(item, top)).collect(),
        Value::Map(pairs) => {
            let entry = |(key, node): &(String, Node)| {
                (key.clone(), to_json(node, top.filter(|top| *top != "groups").or(Some(key))))
            };
            return Json::Object(pairs.iter().map(entry).collect::<Map<_, _>>());
        }
        Value::Bool(flag) => Some(json!(flag)),
        Value::Int(n) => i64::try_from(*n).ok().map(Json::from),
        Value::Float(x) => Some(json!(x)),
    };
    let keeps_spelling = top.is_some_and(|key| SPELLED.contains(&key));
    match number {
        Some(number) if !keeps_spelling => number,
        _ => json!(node.spelling),
    }
}

/// Writes a value after its key or dash. Its own lines are indented by `indent` spaces.
fn write(out: &mut String, node: &Node, indent: usize) {
    let pad = " ".repeat(indent);
    match &node.value {
        Value::Map(pairs) if !pairs.is_empty() => {
            for (index, (key, node)) in pairs.iter().enumerate() {
                match index {
                    0 if out.ends_with('-') => out.push(' '),
                    0 => *out += &format!("\n{pad}"),
                    _ => *out += &pad,
                }
                *out += &format!("{}:", quoted(key));
                write(out, node, indent + 2);
            }
        }
        Value::List(items) if items.iter().any(is_block) || flow_style(node).len() > LINE_CHARS => {
            out.push('\n');
            for item in items {
                *out += &format!("{pad}-");
                write(out, item, indent + 2);
            }
        }
        Value::Text(text) if is_block(node) => {
            let depth = if text.trim_start_matches('\n').starts_with([' ', '\t']) { "2" } else { "" };
            let chomping = match text.strip_suffix('\n') {
                None => "-",
                Some(rest) if rest.ends_with('\n') => "+",
                Some(_) => "",
            };
            *out += &format!(" |{depth}{chomping}\n");
            for line in text.lines() {
                *out += &format!("{}{line}\n", if line.is_empty() { "" } else { &pad });
            }
        }
        _ => *out += &format!(" {}\n", flow_style(node)),
    }
}

/// Whether this is a text of several lines that a terminal shows as it is.
fn is_block(node: &Node) -> bool {
    let shows = |c: char| c.escape_debug().len() == 1 || "\n\t\\'\"\u{fe0f}\u{200d}".contains(c);
    matches!(&node.value, Value::Text(text) if text.contains('\n') && !text.trim().is_empty() && text.chars().all(shows))
}

#[cfg(test)]
mod tests {
    use super::super::{parse_before_upload, parse_spec, with_env};
    use super::*;

    fn preview(text: &str) -> Preview {
        Preview::new(text.as_bytes(), None).expect(text)
    }

    #[test]
    fn a_job_reads_back_from_both_forms() {
        let scripts = ["a\n", "a\n\tb", "\n\n#SBATCH -N 2\n \nb\n\n\n", "  a\nb\n", "é ⚠️\n# x\n---\n"];
        let mut documents = Vec::new();
        for script in scripts {
            for run in [json!(script), json!(["sh", "-c", script, "x"])] {
                let document = json!({ "run": run, "name": "a" }).to_string();
                assert!(preview(&document).yaml.contains(" |"), "{}", preview(&document).yaml);
                documents.push(document);
            }
        }
        documents.push(json!({ "run": "a\u{1b}[2J\nb\u{a0}\u{202e}\r\n" }).to_string());
        documents.push(
            "job_id: a\nworkdir: .\nenv: {LR: 1.10, N: 007, E: '', ON: true}\nafter: [{job: abcd, on: any}]\n\
             min_cuda: 12.10\nresources: {cpus: 0.50, gpus: 2.0}\nrun: [a, 1.0]"
                .into(),
        );
        for document in documents {
            let Preview { yaml, json, .. } = preview(&document);
            assert!(!yaml.contains(['\u{1b}', '\u{202e}', '\r']), "{yaml:?}");
            let wanted = parse_before_upload(document.as_bytes()).expect(&document);
            for again in [format!("{yaml}# a comment\n"), json.to_string()] {
                assert_eq!(parse_before_upload(again.as_bytes()).as_ref(), Ok(&wanted), "{again}");
            }
        }
    }

    #[test]
    fn the_layout_is_that_of_a_job_file() {
        let document =
            r#"{"env": {"A": "b c"}, "name": "x", "resources": {"gpu": ["H100"]}, "run": "a\nb\n"}"#;
        let yaml = Preview::new(document.as_bytes(), Some("src")).expect("a job").yaml;
        assert_eq!(
            yaml,
            "name: x\nresources:\n  gpu: [H100]\nenv:\n  A: \"b c\"\nworkdir: src\nrun: |\n  a\n  b\n"
        );
    }

    #[test]
    fn a_sweep_over_credentials_shows_none() {
        for sweep in ["{API_KEY: [opensesame], lr: [0.125]}", "[{API_KEY: opensesame, lr: 0.125}]"] {
            let yaml = preview(&format!("sweep: {sweep}\nrun: x {{API_KEY}} {{lr}}")).yaml;
            assert!(!yaml.contains("opensesame") && yaml.contains("0.125"), "{yaml}");
        }
    }

    #[test]
    fn a_hidden_variable_must_be_given_again() {
        let document =
            "env: {HF_TOKEN: opensesame, LR: 1}\nsecrets: [WANDB_API_KEY]\nrun: x --token $HF_TOKEN";
        let Preview { yaml, json, hidden, .. } = preview(document);
        assert!(!format!("{yaml}{json}").contains("opensesame"), "{yaml}");
        assert_eq!(hidden, ["HF_TOKEN"]);
        assert!(parse_spec(yaml.as_bytes()).is_err());
        let again =
            with_env(yaml.as_bytes(), &[("HF_TOKEN".into(), "opensesame".into())].into()).expect("read");
        assert_eq!(
            parse_spec(again.as_bytes()).expect(&again),
            parse_spec(document.as_bytes()).expect("a job")
        );
    }

    #[test]
    fn a_credential_in_a_command_is_replaced_and_other_words_are_not() {
        for run in [
            json!("export DB_PASSWORD='opensesame'; x"),
            json!("#!/bin/sh\n#SBATCH --export=ALL,HF_TOKEN=opensesame\n"),
            json!("A=1 DB_PASSWORD='my $ opensesame' x"),
            json!("login --api-key opensesame"),
            json!(["login", "--api-key", "opensesame"]),
            json!("login hf_opensesameopensesame"),
            json!("curl -H \"Authorization: Bearer opensesame\""),
            json!("git clone https://me:opensesame@example.com/x"),
            json!("curl 'https://example.com/x?sig=opensesame'"),
            json!("echo opensesame-0123"),
        ] {
            let shown = preview(&json!({ "run": run, "env": { "A_SECRET": "opensesame-0123" } }).to_string());
            assert!(!format!("{}{}", shown.yaml, shown.json).contains("opensesame"), "{}", shown.yaml);
            let refusal = parse_spec(shown.yaml.as_bytes()).expect_err("it has a placeholder").to_string();
            assert!(refusal.contains("redacted"), "{refusal}");
        }
        let harmless = "train --tokenizer=gpt2-large --max_tokens=100000 --token \"$HF_TOKEN\" --eos_token '<|end|>'\n\
                        TOKEN=$(cat t) git clone ssh://git@example.com/x https://me:${TOKEN}@example.com/y";
        assert_eq!(redact(harmless, &[]), harmless);
    }
}
