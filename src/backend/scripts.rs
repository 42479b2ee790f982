//! Reads a job's command, and the scripts in its folder that the command names, to learn what the job relies on.
//!
//! This is a search for words. It does not follow Python's imports, and it runs nothing.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;

use starling_host::shared_folder;

const FILES_MAX: usize = 16;
/// The most words that are tried as file names.
const NAMES_MAX: usize = 256;
const FILE_BYTES_MAX: u64 = 256 << 10;

/// The text of a job's code, without comment lines.
#[derive(Default)]
pub(crate) struct Scripts {
    shell: String,
    python: String,
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && !"_-./".contains(c)).filter(|word| !word.is_empty())
}

fn without_comments(text: &str) -> String {
    text.lines().filter(|line| !line.trim_start().starts_with('#')).flat_map(|line| [line, "\n"]).collect()
}

/// The start of a file in the real folder `folder`. No link is followed.
fn read(folder: &Path, name: &str) -> Option<String> {
    let path = folder.join(name);
    if !path.starts_with(folder) || path.canonicalize().ok()? != path {
        return None;
    }
    let mut bytes = Vec::new();
    shared_folder::open_file(&path).ok()?.take(FILE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

impl Scripts {
    /// Blocks.
    pub fn of(command: &[String], folder: &Path) -> Self {
        let folder = crate::isolation::real(folder);
        let (mut scripts, mut tried, mut files) = (Self::default(), BTreeSet::new(), 0);
        let mut pending = vec![without_comments(&command.join("\n"))];
        while let Some(shell) = pending.pop() {
            for name in words(&shell).filter(|word| word.contains(['.', '/'])) {
                if files == FILES_MAX || tried.len() == NAMES_MAX || !tried.insert(name.to_owned()) {
                    continue;
                }
                let Some(text) = read(&folder, name) else { continue };
                files += 1;
                if name.ends_with(".py") {
                    scripts.python += &without_comments(&text);
                } else if name.ends_with(".sh") || text.starts_with("#!") {
                    pending.push(without_comments(&text));
                }
            }
            scripts.shell += &shell;
        }
        scripts
    }

    /// Whether the job seems to start this program. In Python, only the first word of a string counts.
    pub fn calls(&self, program: &str) -> bool {
        let quoted = |quote: char| {
            [quote, ' '].iter().any(|end| self.python.contains(&format!("{quote}{program}{end}")))
        };
        words(&self.shell).any(|word| word == program || word.ends_with(&format!("bin/{program}")))
            || quoted('"')
            || quoted('\'')
    }

    /// Whether the job seems to give this variable a value or a default.
    pub fn assigns(&self, variable: &str) -> bool {
        let python = self.python.replace('\'', "\"").replace(' ', "");
        ["=", ":="].iter().any(|sign| self.shell.contains(&format!("{variable}{sign}")))
            || python.contains(&format!("\"{variable}\"]="))
            || python.contains(&format!("setdefault(\"{variable}\""))
    }

    pub fn has_python(&self) -> bool {
        !self.python.is_empty()
    }

    pub fn shell_names(&self, variable: &str) -> bool {
        names(&self.shell, variable)
    }

    pub fn python_names(&self, variable: &str) -> bool {
        names(&self.python, variable)
    }
}

fn names(text: &str, variable: &str) -> bool {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').any(|word| word == variable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_command_leads_to_counts() {
        let folder = tempfile::tempdir().expect("a folder");
        for (name, text) in [
            ("go.sh", "# sudo\nsh ./go.sh; /usr/bin/mpirun python train.py --config conf/docker"),
            ("train.py", "'Start it with sbatch.'\nrun(['ssh', host])"),
            ("unused.sh", "srun x"),
        ] {
            std::fs::write(folder.path().join(name), text).expect("written");
        }
        let scripts = Scripts::of(&["sh".into(), "go.sh".into()], folder.path());
        let all = ["sudo", "mpirun", "docker", "sbatch", "ssh", "srun"];
        assert_eq!(all.into_iter().filter(|name| scripts.calls(name)).collect::<Vec<_>>(), ["mpirun", "ssh"]);
    }
}
