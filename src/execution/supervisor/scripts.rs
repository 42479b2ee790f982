//! Reads a job's command, and the scripts in its folder that the command names, to learn what the job relies on.
//!
//! This is a search for words. It runs nothing.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::{Path, PathBuf};

use starling_base::CompactCollect;
use starling_os::shared_folder;

const FILES_MAX: usize = 16;
/// The most words that are tried as file names.
const NAMES_MAX: usize = 256;
/// The most paths that are tried as Python modules, and the most text that is read from them for one script.
const MODULES_MAX: usize = 2_048;
const IMPORTED_BYTES_MAX: usize = 2 << 20;
const FILE_BYTES_MAX: u64 = 256 << 10;

/// The text of a job's code, without comment lines.
#[derive(Default)]
pub(crate) struct Scripts {
    shell: String,
    python: String,
    /// The modules in the folder that `python` imports, directly or not.
    imported: String,
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && !"_-./".contains(c)).filter(|word| !word.is_empty())
}

fn without_comments(text: &str) -> String {
    text.lines().filter(|line| !line.trim_start().starts_with('#')).flat_map(|line| [line, "\n"]).collect()
}

/// The start of a file in the real folder `folder`. No link is followed.
fn read(folder: &Path, name: impl AsRef<Path>) -> Option<String> {
    let path = folder.join(name);
    if !path.starts_with(folder) || path.canonicalize().ok()? != path {
        return None;
    }
    let mut bytes = Vec::new();
    shared_folder::open_file(&path).ok()?.take(FILE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// The modules that a line may import, as paths without an extension.
fn imports(line: &str) -> Vec<PathBuf> {
    let path = |module: &str| module.split('.').collect::<PathBuf>();
    match words(line).take(NAMES_MAX).collect::<Vec<_>>()[..] {
        ["import", ref modules @ ..] => modules.iter().copied().map(path).collect(),
        ["from", package, "import", ref names @ ..] => {
            names.iter().map(|name| path(package).join(name)).chain([path(package)]).collect()
        }
        _ => Vec::new(),
    }
}

/// The text of the modules in `folder` that a Python script leads to.
fn imported_by(folder: &Path, script: &Path, text: &str, tried: &mut BTreeSet<PathBuf>) -> String {
    let (mut all, mut pending) = (String::new(), vec![(script.to_owned(), text.to_owned())]);
    while let Some((file, text)) = pending.pop() {
        let roots: BTreeSet<&Path> =
            [Some(Path::new("")), script.parent(), file.parent()].into_iter().flatten().compact_collect();
        let modules = text
            .lines()
            .flat_map(imports)
            .flat_map(|module| roots.iter().map(move |root| root.join(&module)));
        for path in modules.flat_map(|module| [module.with_extension("py"), module.join("__init__.py")]) {
            if tried.len() == MODULES_MAX || all.len() > IMPORTED_BYTES_MAX {
                return all;
            }
            if tried.insert(path.clone())
                && let Some(text) = read(folder, &path)
            {
                all += &without_comments(&text);
                pending.push((path, text));
            }
        }
    }
    all
}

impl Scripts {
    /// Blocks.
    pub fn of(command: &[String], folder: &Path) -> Self {
        let folder = crate::isolation::real(folder);
        let (mut scripts, mut tried, mut files) = (Self::default(), BTreeSet::new(), 0);
        let mut modules = BTreeSet::new();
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
                    scripts.imported += &imported_by(&folder, Path::new(name), &text, &mut modules);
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

    /// The first words that look like plain absolute paths.
    pub fn absolute_paths(&self) -> impl Iterator<Item = &Path> {
        // `$HOME/data`, `${OUT}/data` and `https://host/data` are none.
        let all = [&self.shell, &self.python]
            .into_iter()
            .flat_map(|text| text.split([' ', '\t', '\n', '=', ':', '(', '<']));
        let starts =
            all.map(|word| word.trim_start_matches(['"', '\''])).filter(|word| word.starts_with('/'));
        let paths = starts.filter_map(|word| words(word).next());
        paths
            .filter(|path| path.len() > 1 && !path.contains("//") && !path.contains(".."))
            .take(NAMES_MAX)
            .map(Path::new)
    }

    /// Whether the job seems to give this variable a value or a default.
    pub fn assigns(&self, variable: &str) -> bool {
        let python = self.python.replace('\'', "\"").replace(' ', "");
        ["=", ":="].iter().any(|sign| self.shell.contains(&format!("{variable}{sign}")))
            || python.contains(&format!("\"{variable}\"]="))
            || python.contains(&format!("setdefault(\"{variable}\""))
    }

    pub fn shell_names(&self, variable: &str) -> bool {
        names(&self.shell, variable)
    }

    pub fn python_names(&self, variable: &str) -> bool {
        names(&self.python, variable) || names(&self.imported, variable)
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
