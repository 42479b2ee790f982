//! Uploaded code runs inside an image on the local backend, and what the container writes comes back.

use std::path::Path;
use std::process::Command;

use super::mesh::{Mesh, Plan};
use super::podman::Podman;
use super::round_trip::{fetch, is_cleaned, logs_are_copied, settled, submit_file, text, train};

const PYTHON: &str = "localhost/starling-python:1";

/// Packs the system's Python, its libraries and a shell into the archive `$1`, using the folder `$0`.
const PACK: &str = r#"set -e
mkdir -p "$0/bin"
cp "$(command -v busybox)" "$0/bin/busybox"
for tool in sh mkdir; do ln -s busybox "$0/bin/$tool"; done
stdlib=$(/usr/bin/python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')
libraries=$(ldd /usr/bin/python3 "$stdlib"/lib-dynload/*.so | grep -o '/[^ ]* (' | cut -d' ' -f1 | sort -u)
cp -L --parents /usr/bin/python3 $libraries "$0"
tar -c -C / --exclude=test --exclude='config-*' "${stdlib#/}" | tar -x -C "$0"
tar -c -C "$0" -f "$1" .
"#;

/// A podman with an image of Python whose user is neither root nor the peer's.
fn podman_with_python(folder: &Path) -> Result<Podman, String> {
    if !Path::new("/usr/bin/python3").exists() {
        return Err("/usr/bin/python3 is not installed".into());
    }
    let podman = Podman::make()?;
    let archive = folder.join("python.tar").display().to_string();
    let packed = Command::new("sh").args(["-c", PACK]).arg(folder.join("root")).arg(&archive).status();
    assert!(packed.expect("a shell").success());
    podman.said(&["import", "--change", "USER 1234", &archive, PYTHON]).expect("imported");
    Ok(podman)
}

#[test]
fn an_agent_runs_uploaded_code_in_an_image() {
    let laptop = tempfile::tempdir().expect("a folder");
    let podman = match podman_with_python(laptop.path()) {
        Ok(podman) => podman,
        Err(why) => return println!("not tried: an image on an agent: {why}"),
    };
    let settings = format!("[local]\ncontainer_runtime = \"{}\"\n", podman.program.display());
    let lab = starling_harness::agents::Servers::start(1, &settings);
    train(laptop.path(), &lab.peer.state, &["--image", PYTHON, "--gpus", "1", "--checkpoint", "./out"]);
    is_cleaned(&lab.agents[0].state.join("work"));
}

#[test]
fn uploaded_code_runs_in_an_image_of_another_user() {
    let laptop = tempfile::tempdir().expect("a folder");
    let podman = match podman_with_python(laptop.path()) {
        Ok(podman) => podman,
        Err(why) => return println!("not tried: uploaded code in an image: {why}"),
    };
    let mut alpha = Plan { gpu: "H100", ..Plan::new("alpha") };
    alpha.tables = format!("[local]\ncontainer_runtime = \"{}\"\n", podman.program.display());
    let mesh = Mesh::start([alpha, Plan { gpu: "T4", ..Plan::new("beta") }]);
    let beta = mesh.state("beta");
    let (id, cluster) = train(laptop.path(), beta, &["--image", PYTHON, "--gpus", "1", "--gpu", "H100"]);
    assert_eq!(cluster, "alpha");
    logs_are_copied(beta, &id);

    // Two containers share the copy, and may change what was uploaded.
    let spec = format!(
        "image: {PYTHON}\nworkdir: .\nnodes: 2\nplacement: {{clusters: [alpha]}}\n\
         run: echo $RANK >rank-$RANK && if [ $RANK = 0 ]; then echo changed >job.yaml; fi\n"
    );
    let id = submit_file(&laptop.path().join("gang"), beta, "job.yaml", &spec);
    assert_eq!(settled(beta, &id)["state"], "succeeded");
    let results = fetch(laptop.path(), beta, &id);
    assert_eq!(["rank-0", "rank-1", "job.yaml"].map(|name| text(&results.join(name))), ["0", "1", "changed"]);
    is_cleaned(&mesh.state("alpha").join("work"));
}
