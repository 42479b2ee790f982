//! Warns of a `$STARLING_` variable in a command that no shell reads, where the program would get the text itself.

use starling_base::text::shell_quoted;

use super::shell_script::has_flag;

const PREFIX: &str = "STARLING_";
/// The programs that take a script after `-c`.
const TAKE_SCRIPTS: &str = "sh ash dash bash zsh ksh csh tcsh fish su runuser flock script";
/// The programs that hand their words to a shell, or expand variables themselves.
const EXPAND: &str = "ssh watch parallel make envsubst nix-shell tmux";

/// The warning about a command's words, if one of them has such a variable.
pub fn warning(words: &[&str]) -> Option<String> {
    let (at, name) = words.iter().enumerate().find_map(|(at, word)| Some((at, variable_in(word)?)))?;
    if has_shell(&words[..at]) {
        return None;
    }
    let script = words.iter().map(|word| quoted(word)).collect::<Vec<_>>().join(" ");
    let mut text = format!(
        "warning: no shell expands ${name} in the command, so the program gets that text as it is; write `sh -c {}`",
        shell_quoted(&script)
    );
    if name == "STARLING_DATA" {
        text += ", or give the input a fixed path with --mount PATH=INPUT or the key mounts";
    }
    Some(crate::plain(&text))
}

/// The first of Starling's variables in a word, as `$NAME` or `${NAME}`.
fn variable_in(word: &str) -> Option<&str> {
    let mut starts = word.split('$').skip(1).map(|rest| rest.strip_prefix('{').unwrap_or(rest));
    let start = starts.find(|rest| rest.starts_with(PREFIX))?;
    start.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next()
}

/// Whether these first words of a command start a shell for the words after them.
fn has_shell(words: &[&str]) -> bool {
    let is_among =
        |word: &str, programs: &str| programs.split(' ').any(|name| word.rsplit('/').next() == Some(name));
    let after_shell = words.iter().skip_while(|word| !is_among(word, TAKE_SCRIPTS)).skip(1);
    // In `sh train.sh -c FILE`, the flag is the script's own.
    let mut own = after_shell.take_while(|word| !word.ends_with(".sh"));
    own.any(|word| has_flag(word, 'c')) || words.iter().any(|word| is_among(word, EXPAND))
}

/// A word as a script must spell it, so that only its variables are expanded.
fn quoted(word: &str) -> String {
    if !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "-_./=:,@+".contains(c)) {
        return word.to_owned();
    }
    let mut text = word.replace('\\', "\\\\").replace('"', "\\\"").replace('`', "\\`");
    if variable_in(word).is_none() {
        text = text.replace('$', "\\$");
    }
    format!("\"{text}\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warning_of(line: &str) -> Option<String> {
        warning(&line.split(' ').collect::<Vec<_>>())
    }

    #[test]
    fn only_a_variable_that_no_shell_reads_gets_a_warning() {
        for (line, is_warned) in [
            ("sh train.sh $STARLING_ARRAY_INDEX", true),
            ("bash train.sh -c ${STARLING_DATA}/config", true),
            ("python train.py -c --seed=$STARLING_RANK", true),
            ("sh -c echo,$STARLING_RANK", false),
            ("env A=1 /bin/bash -o pipefail -ec echo,$STARLING_RANK", false),
            ("ssh node echo $STARLING_RANK", false),
            ("printenv STARLING_RANK $HOME", false),
        ] {
            assert_eq!(warning_of(line).is_some(), is_warned, "{line}");
        }
    }

    #[test]
    fn the_warning_has_a_command_that_works() {
        let text = warning_of("python train.py $STARLING_DATA/tokens $5").expect("a warning");
        assert!(text.contains(r#"`sh -c 'python train.py "$STARLING_DATA/tokens" "\$5"'`"#), "{text}");
        assert!(text.contains("--mount"), "{text}");
    }
}
