//! A job that prints its secrets in several ways, and a search for their values. All three backends' tests use them.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use crate::{Out, cli, command, until};

pub const TOKEN: &str = "hush-7c1e9a40d5b2f683";
/// A value of several lines.
pub const PEM: &str = "-----BEGIN TEST-----\nhush-MIIEvQIBADANBgkq\n-----END TEST-----";
/// What both values contain, and nothing else does.
pub const NEEDLE: &str = "hush-";

/// Prints the token whole and in two writes, and the other value with and without its newlines.
pub const SCRIPT: &str = r#"echo "token $TOKEN of ${#TOKEN}"
printf 'split %s' "${TOKEN%????????}"; sleep 0.2; echo "${TOKEN#?????????????}"
echo "pem $PEM"; echo joined $PEM; echo "error $TOKEN" >&2"#;

/// Runs `starling ARGS` with this standard input.
pub fn cli_with_input(state: &Path, args: &[&str], input: &str) -> Out {
    let mut command = command();
    command.arg("--state").arg(state).args(args);
    let pipes = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = pipes.spawn().expect("the binary starts");
    // A command that refuses its arguments reads nothing.
    let _ = child.stdin.take().expect("a pipe").write_all(input.as_bytes());
    child.wait_with_output().expect("it ends").into()
}

/// Stores `TOKEN` and `PEM`. The flags come before the command.
pub fn set_both(state: &Path, flags: &[&str]) {
    for (name, value) in [("TOKEN", TOKEN), ("PEM", PEM)] {
        cli_with_input(state, &[flags, &["secret", "set", name][..]].concat(), &format!("{value}\n")).ok();
    }
}

/// Waits until each of a job's ranks has run [`SCRIPT`], and checks that it got the values and that they are masked.
pub fn is_masked(state: &Path, id: &str, ranks: usize) {
    let lines = ["token *** of 21", "split ***", "pem ***", "joined *** *** ***", "error ***"];
    until("the logs show the masks", || {
        let logs = cli(state, &["logs", id]);
        let all = format!("{}{}", logs.out, logs.err);
        assert!(!all.contains(NEEDLE), "{all}");
        let count = |wanted: &str| all.lines().filter(|line| line.trim_end().ends_with(wanted)).count();
        if lines.iter().all(|line| count(line) == ranks) { Ok(()) } else { Err(all.clone()) }
    });
}

/// The files below a folder that contain this text. Those that vanish meanwhile are passed over.
pub fn files_with(folder: &Path, text: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let (path, kind) = (entry.path(), entry.file_type());
        if kind.as_ref().is_ok_and(|kind| kind.is_dir()) {
            // Slurm's shared folder has a copy of the binary, which takes long to search.
            if !path.ends_with("slurm/bin") {
                found.extend(files_with(&path, text));
            }
        } else if kind.is_ok_and(|kind| kind.is_file())
            && String::from_utf8_lossy(&fs::read(&path).unwrap_or_default()).contains(text)
        {
            found.push(path);
        }
    }
    found
}

/// Checks that no file below a folder has a value, although the search does find `present`.
pub fn has_no_value(folder: &Path, present: &str) {
    assert!(!files_with(folder, present).is_empty(), "{present} is nowhere in {}", folder.display());
    assert_eq!(files_with(folder, NEEDLE), Vec::<PathBuf>::new());
}
