//! How a submitted script becomes a job's command, and how a Slurm cluster finds the script in that command again.

use super::directive_text;
use crate::spec::Run;

/// These take a script after `-c`.
const INTERPRETERS: [&str; 7] = ["sh", "bash", "dash", "zsh", "ksh", "python", "python3"];

/// A script that begins with `#!`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Script<'a> {
    /// The whole text.
    pub text: &'a str,
    /// The program of the first line, and its options.
    pub interpreter: Vec<&'a str>,
    /// What followed the script on sbatch's command line.
    pub arguments: &'a [String],
}

impl<'a> Script<'a> {
    /// Reads the first line. The error says what is wrong with it.
    pub fn read(text: &'a str) -> Result<Self, String> {
        let first = text.lines().next().and_then(|line| line.strip_prefix("#!")).unwrap_or_default().trim();
        // `-` and `--` end the options, so `-c` could not follow them.
        let mut words = first.split_whitespace().filter(|word| !["-", "--"].contains(word)).peekable();
        if words.next_if(|word| word.ends_with("/env")).is_some() {
            words.next_if_eq(&"-S");
        }
        let interpreter: Vec<&str> = words.collect();
        let name = interpreter.first().and_then(|program| program.rsplit('/').next()).unwrap_or_default();
        if !INTERPRETERS.contains(&name) {
            return Err(format!("{first}: the interpreter must be one of {}", INTERPRETERS.join(", ")));
        }
        Ok(Self { text, interpreter, arguments: &[] })
    }

    /// The command that runs it on any backend, with `name` as `$0`. Arguments may be appended.
    ///
    /// Every peer looks for `#SBATCH` lines after `PROGRAM -c`. So an interpreter with options is started by a shell
    /// whose script repeats those lines under the same line numbers.
    pub fn command(&self, name: &str) -> Vec<String> {
        if let [program] = self.interpreter[..] {
            return [program, "-c", self.text, name].map(str::to_owned).into();
        }
        let is_header = |line: &&str| line.trim_start().is_empty() || line.trim_start().starts_with('#');
        let header = self.text.lines().take_while(is_header);
        let header: Vec<&str> = header.map(|line| directive_text(line).map_or("", |_| line)).collect();
        let words: Vec<String> =
            self.interpreter.iter().map(|word| format!("'{}'", word.replace('\'', "'\\''"))).collect();
        let (header, words) = (header.join("\n"), words.join(" "));
        let starter = format!("{header}\ntext=$1; shift; exec {words} -c \"$text\" \"$0\" \"$@\"");
        ["/bin/sh", "-c", &starter, name, self.text].map(str::to_owned).into()
    }

    /// The script of a command that [`Self::command`] made.
    pub fn of(run: &'a Run) -> Option<Self> {
        let Run::Argv(argv) = run else { return None };
        let name = argv.get(3)?;
        [2, 4].into_iter().find_map(|at| {
            let script = Self::read(argv.get(at)?).ok()?;
            let arguments = argv.strip_prefix(script.command(name).as_slice())?;
            Some(Self { arguments, ..script })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::{batch_script, directives};
    use super::*;

    #[test]
    fn the_options_of_the_first_line_apply_on_any_backend() {
        for (first, interpreter, code) in [
            ("/bin/sh", vec!["/bin/sh"], 0),
            ("/bin/sh --", vec!["/bin/sh"], 0),
            ("/bin/sh -e", vec!["/bin/sh", "-e"], 1),
            ("/usr/bin/env -S sh -u -e", vec!["sh", "-u", "-e"], 1),
        ] {
            let text = format!("#!{first}\n# why\n#SBATCH -N 2\necho \"$0|$1|$#\"\nfalse\ntrue\n");
            let mut argv = Script::read(&text).expect(first).command("name");
            argv.push("a b".into());
            let ran = std::process::Command::new(&argv[0]).args(&argv[1..]).output().expect("a shell");
            assert_eq!((ran.status.code(), ran.stdout.as_slice()), (Some(code), &b"name|a b|1\n"[..]));
            let run = Run::Argv(argv);
            assert_eq!(directives(batch_script(&run).expect(first)), directives(&text));
            assert_eq!(
                Script::of(&run),
                Some(Script { text: &text, interpreter, arguments: &["a b".into()] })
            );
        }
    }

    #[test]
    fn other_commands_are_no_scripts() {
        for argv in [["sh", "-c", "true", "name"], ["sh", "-c", "#!/bin/bash\n", "name"]] {
            assert_eq!(Script::of(&Run::Argv(argv.map(str::to_owned).into())), None);
        }
        assert!(Script::read("#!/usr/bin/perl\n").is_err_and(|why| why.contains("one of sh, bash")));
    }
}
