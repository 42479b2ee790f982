//! Decides whether a folder on this peer's machine may be registered as a dataset.

use std::path::{Component, Path, PathBuf};

use starling_model::input::words;

use crate::error::refused;
use crate::{Error, Result};

/// The folder's real path, if that is under one of the roots. Blocks.
pub(super) fn allowed_folder(path: &str, roots: &[PathBuf]) -> Result<PathBuf> {
    if !words::absolute(path) {
        return Err(Error::BadRequest("in_place: give an absolute path of at most 1024 bytes".into()));
    }
    let real_roots: Vec<PathBuf> = roots.iter().filter_map(|root| root.canonicalize().ok()).collect();
    let inside = |path: &Path| real_roots.iter().any(|root| path.starts_with(root));
    let path = Path::new(path);
    match path.canonicalize() {
        Ok(real)
            if inside(&real) && real.ancestors().any(|above| above.join("identity/peer.key").exists()) =>
        {
            return Err(refused(format!("{path:?} is in a peer's state folder"), "name another folder"));
        }
        Ok(real) if inside(&real) && real.is_dir() => return Ok(real),
        Ok(real) if inside(&real) => {
            return Err(refused(format!("{path:?} is not a folder"), "name a folder"));
        }
        Ok(_) => {}
        // The answer must not reveal which paths exist outside the roots.
        Err(cause) => {
            let nearest = path.ancestors().find_map(|above| above.canonicalize().ok());
            if nearest.is_some_and(|above| inside(&above))
                && path.components().all(|c| c != Component::ParentDir)
            {
                return Err(refused(
                    format!("the peer cannot open {path:?}: {cause}"),
                    "check the path on its machine",
                ));
            }
        }
    }
    let listed: Vec<String> = roots.iter().map(|root| format!("{root:?}")).collect();
    let listed = if listed.is_empty() { "none".to_owned() } else { listed.join(", ") };
    let message =
        format!("{path:?}, with its links followed, is not under this peer's data.in_place_roots ({listed})");
    Err(refused(
        message,
        "ask the operator to list the folder there, or leave out --in-place to store a copy",
    ))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn no_path_leads_out_of_the_roots() {
        let folder = tempfile::tempdir().expect("a folder");
        let top = folder.path().canonicalize().expect("a path");
        for name in ["data/set", "data/state/identity/peer.key", "data-private", "private"] {
            std::fs::create_dir_all(top.join(name)).expect("made");
        }
        symlink("../private", top.join("data/out")).expect("a link");
        symlink("data", top.join("root")).expect("a link");
        let roots = [top.join("root")];
        let check = |path: &str| {
            allowed_folder(&format!("{}/{path}", top.display()), &roots).map_err(|e| e.to_string())
        };
        for path in ["data/set", "root/set/", "private/../data/set"] {
            assert_eq!(check(path), Ok(top.join("data/set")));
        }
        for path in [
            "",
            "data-private",
            "data/../private",
            "data/out",
            "data/out/missing",
            "data/set/../..",
            "missing",
        ] {
            assert!(check(path).expect_err(path).contains("is not under"), "{path}");
        }
        assert!(check("data/state/identity").expect_err("keys").contains("state folder"));
        assert!(check("data/missing").expect_err("missing").contains("cannot open"));
        assert!(allowed_folder("data", &roots).is_err() && allowed_folder("/", &[]).is_err());
    }
}
