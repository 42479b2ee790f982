//! Runs the client-only binary.

use std::process::{Command, Output};

fn client(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_starling-client")).args(arguments).output().expect("it starts")
}

#[test]
fn the_version_names_the_release_and_the_commit() {
    let mut git = Command::new("git");
    git.args(["--git-dir=../../.git", "log", "--format=%H"]).current_dir(env!("CARGO_MANIFEST_DIR"));
    let history = String::from_utf8(git.output().map(|git| git.stdout).unwrap_or_default()).expect("hex");
    let printed = String::from_utf8(client(&["--version"]).stdout).expect("text");
    let build = printed.strip_prefix(concat!("starling ", env!("CARGO_PKG_VERSION"), " ("));
    let commit = build.and_then(|build| build.strip_suffix(", client only)\n")).expect(&printed);
    match option_env!("STARLING_COMMIT") {
        Some(given) => assert_eq!(commit, given),
        None if history.is_empty() => assert_eq!(commit, "unknown commit"),
        // There may have been a commit since the build.
        None => assert!(commit.len() >= 10 && history.lines().any(|id| id.starts_with(commit)), "{commit}"),
    }
}

#[test]
fn commands_that_need_a_peer_say_where_to_get_one() {
    for line in [&["up"][..], &["demo"], &["chaos", "--storage"], &["guard", "folder"]] {
        let output = client(line);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("install the full build"), "{output:?}");
    }
}
