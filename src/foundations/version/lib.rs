//! Finds the commit that a binary is built from.
//!
//! This is a macro because a build script would rebuild every test of its package after each commit.

use std::path::Path;
use std::process::Command;

use proc_macro::TokenStream;

/// The commit, as a `&'static str`. `STARLING_COMMIT` takes precedence over Git. Without either, it is `unknown commit`.
#[proc_macro]
pub fn commit(_: TokenStream) -> TokenStream {
    let package = std::env::var("CARGO_MANIFEST_DIR").unwrap_or_default();
    let root = Path::new(&package).ancestors().find(|folder| folder.join("Cargo.lock").exists());
    let root = root.unwrap_or(Path::new("."));
    let commit = rev_parse(root, &["--short=10", "HEAD"]).unwrap_or_else(|| "unknown commit".into());
    let branch = rev_parse(root, &["--symbolic-full-name", "HEAD"]);
    // Cargo watches included files. A packed branch has no file, but the reflog changes with it.
    let watched: String = ["HEAD", "logs/HEAD"]
        .into_iter()
        .chain(branch.as_deref())
        .filter_map(|name| Some(root.join(rev_parse(root, &["--git-path", name])?)))
        .filter(|file| file.is_file())
        .map(|file| format!("const _: &[u8] = include_bytes!({file:?});"))
        .collect();
    format!("{{ {watched} option_env!(\"STARLING_COMMIT\").unwrap_or({commit:?}) }}")
        .parse()
        .expect("the texts in it are escaped")
}

fn rev_parse(root: &Path, arguments: &[&str]) -> Option<String> {
    // Unpacked sources may lie inside another repository, which Git must not look for.
    let mut git = Command::new("git");
    let output = git.current_dir(root).args(["--git-dir=.git", "rev-parse"]).args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
