//! Warns of shell scripts that would hide a failure, and of commands that lack a shell. It never changes how they run.

use starling_model::spec::{Run, group_program, sbatch};
use starling_model::spec_input::{job_before_upload, split_setup};

/// The first words of lines that do no work of their own.
const PASSIVE: &str =
    "echo printf export unset set trap case esac if then elif else fi for while until do done { } exec exit";

/// The warnings about a job file's `setup` and `run`.
pub fn warnings(document: &[u8]) -> Vec<String> {
    let Ok(job) = job_before_upload(document) else { return Vec::new() };
    let mut all = Vec::new();
    for spec in group_program::specs(&job.spec) {
        let (setup, run) = split_setup(&spec.run);
        let mut found = setup.map(|script| check("setup", &["sh"], script)).unwrap_or_default();
        found.extend(match (sbatch::Script::of(&run), &run) {
            (Some(script), _) => check("the script", &script.interpreter, script.text),
            (_, Run::Script(script)) => check("run", &["sh"], script),
            (_, Run::Argv(words)) => {
                let words: Vec<&str> = words.iter().map(String::as_str).collect();
                let at = words.windows(2).position(|pair| has_flag(pair[0], 'c'));
                let mut own =
                    at.map(|at| check("the command", &words[..=at], words[at + 1])).unwrap_or_default();
                own.extend(super::literal_variables::warning(&words));
                own
            }
            (_, Run::Image) => Vec::new(),
        });
        found.retain(|warning| !all.contains(warning));
        all.extend(found);
    }
    all
}

pub(super) fn has_flag(word: &str, flag: char) -> bool {
    word.starts_with('-') && !word.starts_with("--") && word.contains(flag)
}

fn check(what: &str, interpreter: &[&str], script: &str) -> Vec<String> {
    let shell = interpreter.iter().filter_map(|word| word.rsplit('/').next()).find(|name| *name != "env");
    let Some(shell @ ("sh" | "dash" | "bash" | "zsh" | "ksh")) = shell else { return Vec::new() };
    let lines = lines(script);
    let commands = || {
        lines.iter().flat_map(|line| line.split([';', '&', '|', '('])).map(|command| {
            command
                .split_whitespace()
                .skip_while(|word| ["then", "else", "do", "{"].contains(word))
                .collect::<Vec<_>>()
        })
    };
    let stops = |words: &[&str]| words.iter().any(|word| has_flag(word, 'e') || *word == "errexit");
    let is_careful = stops(interpreter)
        || script.contains("$?")
        || commands().any(|words| words.first() == Some(&"set") && stops(&words));
    let mut warnings = Vec::new();
    let followed = lines.iter().rev().skip_while(|line| matches!(line.trim(), "fi" | "esac" | "}"));
    if !is_careful && followed.skip(1).any(|line| may_fail_unseen(line)) {
        warnings.push(format!("warning: {what} goes on after a line fails, so the job can succeed after a crash; put `set -e` before its first command"));
    }
    if matches!(shell, "sh" | "dash") && commands().any(|words| words.first() == Some(&"source")) {
        warnings.push(format!("warning: {what} uses `source`, which /bin/sh lacks on Debian and Ubuntu; write a dot, as in `. .venv/bin/activate`"));
    }
    warnings
}

fn may_fail_unseen(line: &str) -> bool {
    let is_work = |command: &str| {
        // Assignments and the patterns of `case` come before the program.
        let program = command.split_whitespace().find(|word| !word.contains('=') && !word.ends_with(')'));
        program.is_some_and(|program| !PASSIVE.split(' ').any(|passive| passive == program))
    };
    !line.contains("||") && line.split(';').flat_map(|part| part.split("&&")).any(is_work)
}

/// A script's lines, with continued ones joined, and without comments, quoted text and here-documents.
fn lines(script: &str) -> Vec<String> {
    let mut lines = Vec::new();
    let mut line = String::new();
    let mut quote = None;
    let mut rest = script.lines();
    while let Some(text) = rest.next() {
        let mut chars = text.chars();
        let mut goes_on = false;
        let mut marker = None;
        while let Some(c) = chars.next() {
            match (quote, c) {
                (None | Some('"'), '\\') => goes_on = chars.next().is_none(),
                (Some(open), _) => quote = (open != c).then_some(open),
                (None, '#') if line.is_empty() || line.ends_with([' ', '\t']) => break,
                (None, '<')
                    if line.ends_with('<') && !chars.as_str().starts_with('<') && !line.ends_with("<<") =>
                {
                    marker = chars
                        .as_str()
                        .split(|c: char| !c.is_alphanumeric() && c != '_')
                        .find(|word| !word.is_empty());
                }
                (None, _) => {
                    quote = matches!(c, '"' | '\'').then_some(c);
                    line.push(c);
                }
            }
        }
        if let Some(marker) = marker {
            // Skips the here-document, with the line that ends it.
            rest.find(|text| text.trim() == marker);
        }
        let end = line.trim_end();
        if !(goes_on || quote.is_some() || end.is_empty() || end.ends_with("&&") || end.ends_with('|')) {
            lines.push(std::mem::take(&mut line));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_script_that_can_hide_a_failure_gets_a_warning() {
        for (run, wanted) in [
            (json!("python a.py # it's long\necho done"), Some("set -e")),
            (json!(["bash", "-lc", "source env\nA=1 python a.py"]), Some("set -e")),
            (json!("cd x && source env && python a.py"), Some("source")),
            (json!("set -eu\npython a.py\necho done"), None),
            (json!(["sh", "-ec", "a\nb"]), None),
            (json!(["python", "-c", "a\nb"]), None),
            (json!("# note\nexport A=1\n\npython a.py \\\n  --source x &&\n  b\n"), None),
            (json!("python -c '\nsource = 1\nb'"), None),
            (json!("python - <<'END'\nsource = 1\nb\nEND"), None),
            (json!("a || exit 1\nb"), None),
            (json!("case $((I / 1 % 2)) in\n0) _0='a b' _1=2;;\nesac\nexec a \"$_0\""), None),
        ] {
            let found = warnings(json!({ "run": run }).to_string().as_bytes());
            assert_eq!(found.len(), usize::from(wanted.is_some()), "{run}: {found:?}");
            assert!(wanted.is_none_or(|part| found[0].contains(part)), "{run}: {found:?}");
        }
        assert!(warnings(br#"{"setup": "a\nb", "run": "c"}"#)[0].contains("setup goes on"));
    }
}
