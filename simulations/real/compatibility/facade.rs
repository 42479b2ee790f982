//! The crate `starling` lists each item that it exports, so that no new internal becomes a promise by accident.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

fn source_folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

/// The Rust files in and below a folder, as one text.
fn sources(folder: &Path) -> String {
    let read = |path: PathBuf| match path.extension() {
        _ if path.is_dir() => sources(&path),
        Some(extension) if extension == "rs" => fs::read_to_string(path).expect("a source file"),
        _ => String::new(),
    };
    fs::read_dir(folder).expect("a folder").map(|entry| read(entry.expect("an entry").path())).collect()
}

/// Whether the module at this path, such as `starling_model::files`, declares a public module of this name.
fn declares_module(parent: &str, name: &str) -> bool {
    let wings = fs::read_dir(source_folder()).expect("a folder").flatten();
    let paths = wings.map(|wing| wing.path().join(parent.trim_start_matches("starling_").replace("::", "/")));
    let files = paths.flat_map(|path| [path.with_extension("rs"), path.join("mod.rs"), path.join("lib.rs")]);
    let text: String = files.flat_map(fs::read_to_string).collect();
    text.contains(&format!("pub mod {name};")) || text.contains(&format!("pub mod {name} {{"))
}

/// The re-exports in `facade` that are not of one type, constant or function.
fn wholesale_exports(facade: &str) -> Vec<String> {
    let workspace = sources(&source_folder());
    let after = |word| workspace.split(word).filter_map(|rest: &str| rest.split(['(', '<', ';', ' ']).next());
    let (functions, modules): (BTreeSet<_>, BTreeSet<_>) =
        (after(" fn ").collect(), after("pub mod ").collect());
    let mut found = Vec::new();
    for statement in facade.split("pub use ").skip(1).filter_map(|rest| rest.split(';').next()) {
        let (parent, list) =
            statement.split_once("::{").or(statement.rsplit_once("::")).unwrap_or(("", statement));
        for name in list.split([',', '}']).filter_map(|entry| entry.split_whitespace().next()) {
            let is_item = !parent.is_empty() && name != "self" && !name.contains([':', '*']);
            // Some functions have the name of a module.
            let is_module =
                modules.contains(name) && (!functions.contains(name) || declares_module(parent, name));
            if !is_item || is_module {
                found.push(name.to_owned());
            }
        }
    }
    found
}

#[test]
fn no_crate_module_or_glob_is_exported_whole() {
    let root = fs::read_to_string(source_folder().join("lib.rs")).expect("the facade");
    let found = wholesale_exports(&(root + &sources(&source_folder().join("facade"))));
    assert!(found.is_empty(), "declare a module in src/facade and list the items of: {found:?}");
}

#[test]
fn the_check_tells_modules_from_items() {
    let facade =
        "pub use starling_base as base; pub use starling_cli::*; pub use starling_model::{JobSpec, spec};
                  pub use starling_model::spec_input::{self, parse_spec as parse};";
    assert_eq!(wholesale_exports(facade), ["starling_base", "*", "spec", "self"]);
}
