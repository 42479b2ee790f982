//! Asks Git about a folder that is uploaded. Without Git or a repository, every answer is empty. All functions block.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const ANSWER_BYTES_MAX: u64 = 256 << 20;

fn ask(folder: &Path, words: &[&str]) -> Option<Vec<u8>> {
    folder.canonicalize().ok()?.ancestors().find(|above| above.join(".git").exists())?;
    let mut git = Command::new("git");
    git.args(["--no-optional-locks", "-c", "core.fsmonitor="]).args(words).current_dir(folder);
    // Git sets these for its hooks, and they may name another repository.
    git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
    let mut child = git.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    let mut answer = Vec::new();
    let read = child.stdout.take().map(|out| out.take(ANSWER_BYTES_MAX).read_to_end(&mut answer));
    (child.wait().ok()?.success() && read?.is_ok()).then_some(answer)
}

fn line(folder: &Path, words: &[&str]) -> Option<String> {
    Some(String::from_utf8(ask(folder, words)?).ok()?.trim_end().to_owned())
}

fn list(folder: &Path, flags: &[&str]) -> Vec<PathBuf> {
    let answer = ask(folder, &[&["ls-files", "-z"], flags].concat()).unwrap_or_default();
    answer
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty())
        .map(|name| OsStr::from_bytes(name).into())
        .collect()
}

/// The absolute paths of the tracked files below a folder, and of the folders that hold them.
pub(super) fn tracked(root: &Path) -> HashSet<PathBuf> {
    let mut all = HashSet::new();
    for file in list(root, &["--recurse-submodules"]) {
        let mut path = root.join(file);
        while all.insert(path.clone()) && path.pop() {}
    }
    all
}

/// The commit of a folder that has tracked files, and whether the folder differs from it.
pub fn git_head(folder: &Path) -> Option<(String, bool)> {
    list(folder, &[]).first()?;
    let commit = line(folder, &["rev-parse", "--verify", "HEAD"])?;
    let changes = ask(folder, &["status", "--porcelain", "--untracked-files=normal", "--", "."])?;
    Some((commit, !changes.is_empty()))
}

/// The untracked paths below a folder that `.git/info/exclude` lists.
pub fn git_excluded(folder: &Path) -> Vec<PathBuf> {
    let file = line(folder, &["rev-parse", "--git-path", "info/exclude"]);
    let Some(file) = file.and_then(|file| folder.join(file).canonicalize().ok()) else { return Vec::new() };
    // Git would walk through every ignored dataset, even for a file that has only its own comments.
    if ignore::gitignore::Gitignore::new(&file).0.is_empty() {
        return Vec::new();
    }
    list(folder, &["--others", "--ignored", "--directory", "--exclude-from", &file.to_string_lossy()])
}
