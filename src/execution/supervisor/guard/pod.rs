//! Sets up a guard (an attempt's supervisor) inside a Kubernetes pod. Such a guard shares no folder with its peer, so
//! it builds its own attempt folder from what the peer put into a Secret.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::{fs, io};

use serde_json::Value;
use starling_model::spec::pod::HostNames;
use starling_protocol::api::AttemptKey;

use super::super::environment::set;
use crate::attempts::folder::{
    AttemptDir, Binding, GuardSpec, VERSION_OF_REPLICA, VERSION_WITH_LEADER, VERSION_WITH_OPTIONS,
    VERSION_WITH_SECRETS, read_json, write_json_unsynced,
};
use crate::files::channel::{TRANSFERS, Transfers};

/// The variable in which Kubernetes tells a pod of an Indexed Job its index.
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";
/// The port of a gang's first node. It can be fixed, because each pod has an address of its own.
const MASTER_PORT: u16 = 29_500;
/// GKE mounts NVIDIA's driver here, and leaves it to the image to look there.
const GKE_DRIVER: &str = "/usr/local/nvidia";

/// The version of a spec with [`Transfers`]. An older guard refuses it, rather than run the job without its files.
const VERSION_WITH_FILES: u32 = 2;

/// The text of `spec.json` in a pod's Secret. It has version 1 unless the guard must move files, fetch secrets or pick a port.
pub fn spec_text(spec: &GuardSpec, transfers: Option<&Transfers>) -> serde_json::Result<String> {
    let mut spec = spec.versioned()?;
    if let Some(transfers) = transfers {
        // An older guard may run a job without keeping files that nobody asked for.
        let is_optional =
            transfers.keeps_new_files && transfers.checkpoints.is_none() && transfers.datasets.is_empty();
        if spec["version"] == 1 && !is_optional {
            spec["version"] = VERSION_WITH_FILES.into();
        }
        // An older guard would not restore the outputs of earlier attempts, which would then seem to have been deleted.
        if transfers.earlier_outputs.is_some() && spec["version"] != VERSION_WITH_LEADER {
            spec["version"] = VERSION_WITH_OPTIONS.into();
        }
        spec["files"] = serde_json::to_value(transfers)?;
    }
    serde_json::to_string(&spec)
}

pub(super) fn parse_spec(mut spec: Value) -> serde_json::Result<(GuardSpec, Option<Transfers>)> {
    let mut transfers = None;
    let may_have_files =
        [VERSION_WITH_SECRETS, VERSION_OF_REPLICA, VERSION_WITH_OPTIONS, VERSION_WITH_LEADER]
            .iter()
            .any(|version| spec["version"] == *version);
    if spec["version"] == 1 && spec.get("files").is_some() {
        spec["version"] = VERSION_WITH_FILES.into();
    }
    if spec["version"] == VERSION_WITH_FILES || (may_have_files && spec.get("files").is_some()) {
        transfers = Some(serde_json::from_value(spec["files"].take())?);
        spec["version"] = 1.into();
    }
    Ok((serde_json::from_value(spec)?, transfers))
}

/// A variable of the pod with the job's host names, as JSON.
pub const HOSTS_VARIABLE: &str = "STARLING_POD_HOSTS";
/// A copy of `/etc/hosts` beside the binary, which a job with host names mounts in its place.
pub const HOSTS_FILE: &str = "hosts";
const HOSTS: &str = "/etc/hosts";

/// Puts copies of this binary and of `/etc/hosts` into a folder that the other containers of the pod see.
pub fn install(dir: &Path) -> io::Result<()> {
    fs::write(dir.join(HOSTS_FILE), fs::read(HOSTS).unwrap_or_default())?;
    // The job's container may run as any user.
    fs::set_permissions(dir.join(HOSTS_FILE), fs::Permissions::from_mode(0o666))?;
    let aside = dir.join("starling.new");
    let to = dir.join("starling");
    fs::copy("/proc/self/exe", &aside)?;
    fs::set_permissions(&aside, fs::Permissions::from_mode(0o755))?;
    fs::rename(aside, to)
}

/// Makes a guard succeed at once, which shows that it can run from a mount of its image. An older one fails.
pub const TRIAL_VARIABLE: &str = "STARLING_GUARD_TRIAL";

/// A variable of the pod with the peer's warnings for the job's log, one on each line.
pub const WARNINGS_VARIABLE: &str = "STARLING_POD_WARNINGS";

/// The lines that the job's log begins with.
pub(super) fn warnings() -> impl Iterator<Item = String> {
    let all = std::env::var(WARNINGS_VARIABLE).unwrap_or_default();
    let lines: Vec<String> = all.lines().map(|line| format!("starling: warning: {line}\n")).collect();
    lines.into_iter()
}

/// Makes the attempt's folder in `work` from the files `spec.json` and `binding` in `secret`. The environment has the
/// pod's rank.
pub fn folder(secret: &Path, work: &Path) -> io::Result<AttemptDir> {
    let (mut spec, transfers) = parse_spec(read_json(&secret.join("spec.json"))?)?;
    let binding: Binding = read_json(&secret.join("binding"))?;
    let index: u32 = std::env::var(INDEX_VARIABLE).ok().and_then(|n| n.parse().ok()).unwrap_or(0);
    let dir = AttemptDir::new(work.join("attempt"));
    // Jobs find the binary here, even if it was not copied.
    if work.join("starling").symlink_metadata().is_err() {
        std::os::unix::fs::symlink(std::env::current_exe()?, work.join("starling"))?;
    }
    spec.first_rank = index;
    if let Some(remote) = &mut spec.remote {
        remote.part = if remote.part.is_empty() { String::new() } else { format!("node-{index}") };
        remote.line = secret.join("line.json");
        // Only the container knows the path of its termination message.
        remote.last_word = std::env::var_os("STARLING_LAST_WORD").map(Into::into);
    }
    if let Some(rank) = spec.ranks.first_mut() {
        for variable in ["STARLING_RANK", "RANK", "NODE_RANK"] {
            set(&mut rank.env, variable, index);
        }
        add_driver(&mut rank.env, Path::new(GKE_DRIVER), |name| std::env::var(name).ok());
    }
    if spec.workdir.as_os_str().is_empty() {
        // The job starts in the image's own working folder.
        spec.workdir = std::env::current_dir()?;
    }
    let more =
        |aside: &Path| transfers.iter().try_for_each(|all| write_json_unsynced(&aside.join(TRANSFERS), all));
    // If the container was restarted, the folder exists and its token, which lets one guard run the attempt, is taken.
    // Only that fact must outlast a power failure, and taking the token syncs the folder.
    dir.prepare_as(&spec, binding, &more, false)?;
    Ok(dir)
}

/// Appends a mounted driver's folders to the search paths of the job, or else to those of its image.
fn add_driver(env: &mut Vec<(String, String)>, driver: &Path, of_image: impl Fn(&str) -> Option<String>) {
    for (name, folder) in [("LD_LIBRARY_PATH", driver.join("lib64")), ("PATH", driver.join("bin"))] {
        let own = env.iter().rfind(|(own, _)| own == name).map(|(_, list)| list.clone());
        let list = own.or_else(|| of_image(name)).unwrap_or_default();
        if folder.is_dir() && list.split(':').all(|entry| Path::new(entry) != folder) {
            // An empty entry would stand for the working folder.
            let separator = if list.is_empty() { "" } else { ":" };
            set(env, name, format!("{list}{separator}{}", folder.display()));
        }
    }
}

/// Adds the job's host names to `/etc/hosts`, if it has any. `nodes` has the address of each rank.
pub(super) fn name_hosts(key: AttemptKey, nodes: &[String]) -> Result<(), String> {
    let Ok(rules) = std::env::var(HOSTS_VARIABLE) else { return Ok(()) };
    let rules: Vec<HostNames> = serde_json::from_str(&rules).map_err(|e| format!("{HOSTS_VARIABLE}: {e}"))?;
    let lines = |(rank, address): (u32, &String)| {
        // Launchers such as torchrun pass a pod's own host name on to the other ranks.
        let names =
            [format!("starling-{key}-{rank}")].into_iter().chain(rules.iter().flat_map(|rule| rule.of(rank)));
        // One name on each line, because musl reads only short lines.
        names.map(|name| format!("{address} {name}\n")).collect::<Vec<_>>().concat()
    };
    let text: String = (0..).zip(nodes).map(lines).collect();
    let file = fs::File::options().append(true).open(HOSTS);
    file.and_then(|mut file| file.write_all(text.as_bytes()))
        .map_err(|e| format!("the supervisor cannot add the pods' names to {HOSTS}: {e}"))
}

/// Gives the ranks the address of the gang's first node, unless the job sets one itself.
pub fn address(dir: &AttemptDir, spec: &mut GuardSpec, master: Option<&str>) -> io::Result<()> {
    let Some(master) = master else { return Ok(()) };
    for rank in &mut spec.ranks {
        for (name, value) in [("MASTER_ADDR", master.to_owned()), ("MASTER_PORT", MASTER_PORT.to_string())] {
            if !rank.env.iter().any(|(n, _)| n == name) {
                set(&mut rank.env, name, value);
            }
        }
    }
    write_json_unsynced(&dir.file("spec.json"), spec)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spec_with_files_has_a_version_that_older_guards_refuse() {
        let stored: Value = serde_json::from_str(include_str!("fixtures/spec-2.json")).expect("JSON");
        let (spec, transfers) = parse_spec(stored.clone()).expect("version 2 is read");
        assert_eq!(transfers.as_ref().map(|t| t.outputs.clone()), Some(vec!["out".into()]));
        let written = |transfers| serde_json::from_str::<Value>(&spec_text(&spec, transfers).expect("text"));
        assert_eq!(written(transfers.as_ref()).expect("JSON"), stored);
        let all = transfers.as_ref().expect("it has files");
        assert_eq!(all.checkpoints.as_ref().map(|c| c.settings.lockstep), Some(true));
        assert_eq!(all.datasets.iter().map(|d| d.version).collect::<Vec<_>>(), [3]);
        // An older guard reads the text as a plain spec.
        let refusal = serde_json::from_value::<GuardSpec>(stored).expect_err("it is refused").to_string();
        assert!(refusal.contains("does not know version 2"), "{refusal}");
        let plain = written(None).expect("JSON");
        assert_eq!((&plain["version"], plain.get("files")), (&1.into(), None));
        assert_eq!(parse_spec(plain).expect("version 1 is read"), (spec.clone(), None));
    }

    #[test]
    fn a_spec_that_only_keeps_new_files_has_a_version_that_older_guards_run() {
        let mut stored: Value = serde_json::from_str(include_str!("fixtures/spec-2.json")).expect("JSON");
        stored["version"] = 1.into();
        stored["files"] = serde_json::json!({
            "code": null, "outputs": [], "keeps_new_files": true, "except": ["data"],
            "limits": {"bytes": 9, "files": 9}, "certificate": "",
        });
        let (spec, transfers) = parse_spec(stored.clone()).expect("it is read");
        assert!(transfers.as_ref().is_some_and(|files| files.keeps_new_files));
        let written = spec_text(&spec, transfers.as_ref()).expect("text");
        assert_eq!(serde_json::from_str::<Value>(&written).expect("JSON"), stored);
        assert_eq!(serde_json::from_value::<GuardSpec>(stored).expect("an older guard reads it"), spec);
    }

    #[test]
    fn a_spec_with_secrets_has_version_3_with_and_without_files() {
        let stored: Value = serde_json::from_str(include_str!("fixtures/spec-3.json")).expect("JSON");
        let (spec, transfers) = parse_spec(stored.clone()).expect("version 3 is read");
        assert_eq!((&spec.secrets[..], transfers.is_some()), (&["HF_TOKEN".to_owned()][..], true));
        let written = |transfers| serde_json::from_str::<Value>(&spec_text(&spec, transfers).expect("text"));
        assert_eq!(written(transfers.as_ref()).expect("JSON"), stored);
        let plain = written(None).expect("JSON");
        assert_eq!(plain["version"], 3);
        assert_eq!(parse_spec(plain).expect("it is read"), (spec.clone(), None));
    }

    #[test]
    fn a_replicas_spec_has_version_4() {
        let mut stored: Value = serde_json::from_str(include_str!("fixtures/spec-3.json")).expect("JSON");
        (stored["version"], stored["replica"]) = (4.into(), true.into());
        let (spec, transfers) = parse_spec(stored.clone()).expect("version 4 is read");
        assert!(spec.replica && transfers.is_some());
        let written = spec_text(&spec, transfers.as_ref()).expect("text");
        assert_eq!(serde_json::from_str::<Value>(&written).expect("JSON"), stored);
    }

    #[test]
    fn a_spec_with_a_leader_has_version_6_also_with_earlier_outputs() {
        let mut stored: Value = serde_json::from_str(include_str!("fixtures/spec-3.json")).expect("JSON");
        stored["version"] = 6.into();
        stored["ranks"][0]["env"] = serde_json::json!([["STARLING_OPTIONS", r#"{"leader_rank":0}"#]]);
        let (spec, transfers) = parse_spec(stored).expect("version 6 is read");
        let mut transfers = transfers.expect("it has files");
        transfers.earlier_outputs = Some("1".repeat(64).parse().expect("an id"));
        let written = spec_text(&spec, Some(&transfers)).expect("text");
        assert_eq!(serde_json::from_str::<Value>(&written).expect("JSON")["version"], 6);
    }

    #[test]
    fn a_mounted_driver_is_searched_last_and_once() {
        let driver = tempfile::tempdir().expect("a folder");
        let mut env = Vec::new();
        let root = driver.path().display();
        let of_image = |name: &str| (name == "PATH").then(|| "/bin".to_owned());
        add_driver(&mut env, driver.path(), of_image);
        assert!(env.is_empty());
        for folder in ["lib64", "bin"] {
            fs::create_dir(driver.path().join(folder)).expect("created");
            add_driver(&mut env, driver.path(), of_image);
        }
        let lists: Vec<String> = env.iter().map(|(name, list)| format!("{name}={list}")).collect();
        assert_eq!(lists, [format!("LD_LIBRARY_PATH={root}/lib64"), format!("PATH=/bin:{root}/bin")]);
    }

    #[test]
    fn the_binary_is_copied_whole() {
        let folder = tempfile::tempdir().expect("a folder");
        install(folder.path()).expect("installs");
        let own = fs::metadata("/proc/self/exe").expect("this binary").len();
        let copy = fs::metadata(folder.path().join("starling")).expect("a copy");
        assert_eq!((copy.len(), copy.permissions().mode() & 0o111), (own, 0o111));
        assert_eq!(
            fs::read_dir(folder.path()).expect("lists").count(),
            2,
            "only the hosts file is beside it"
        );
    }
}
