//! The examples of other tools' files, submitted as they are: what the command says of them, and that the docs know them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use super::harness::*;
use super::mesh::{Mesh, Plan};

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// What the command must say of each file, line by line, and nothing else.
fn wanted() -> BTreeMap<&'static str, Vec<&'static str>> {
    BTreeMap::from([
        (
            "indexed-job.yaml",
            vec![
                "line 6: spec.completions: 100 completions are an array",
                "line 14: spec.template.spec.containers[0]: starts in its image's working",
                "line 18: spec.template.spec.containers[0].resources.limits.nvidia.com/gpu: \"1\": no product is named",
            ],
        ),
        (
            "skypilot.yaml",
            vec!["line 8: resources.use_spot: true: it may be stopped", "line 12: setup: ", "line 14: run: "],
        ),
        (
            "train-job.yaml",
            vec![
                "line 9: spec.activeDeadlineSeconds: 86400: holds for each attempt",
                "not used here: labels, ttlSecondsAfterFinished, tolerations",
            ],
        ),
        ("train.sbatch", vec!["used only on Slurm clusters: --partition"]),
    ])
}

#[test]
fn the_examples_of_other_tools_are_taken_as_they_are() {
    let folder = root().join("docs/examples/bring");
    let listed = |path: PathBuf| path.file_name().map(|n| n.to_string_lossy().into_owned());
    let there: BTreeSet<String> =
        fs::read_dir(&folder).expect("the examples").flatten().filter_map(|e| listed(e.path())).collect();
    let wanted = wanted();
    let known: BTreeSet<String> = wanted.keys().map(|k| (*k).to_owned()).collect();
    assert_eq!(there, known, "each example is tried here");

    // Two of the three are images: a stand-in for podman makes the cluster one that could run them.
    let tools = tempfile::tempdir().expect("a folder");
    let runtime = tools.path().join("podman");
    write_program(&runtime, "#!/bin/sh\nexit 0\n");
    let nodes =
        "[[nodes]]\nname = \"big\"\ncount = 2\ngpu = \"A100-80G\"\ngpus = 8\ncpus = 64\nmemory = \"1T\"\n";
    let tables = format!("{nodes}[local]\ncontainer_runtime = \"{}\"\n", runtime.display());
    let mesh = Mesh::start([Plan { tables, ..Plan::new("alpha") }]);
    let state = mesh.state("alpha");
    for (file, wanted) in wanted {
        let path = folder.join(file);
        let out = cli(state, &["--json", "submit", "--dry-run", path.to_str().expect("a path")]);
        assert_eq!(out.code, 0, "{file}: {out:?}");
        let why = out.json();
        let alpha = &why["clusters"][0];
        assert_eq!(
            (&alpha["cluster"], &alpha["fits_ever"]),
            (&"alpha".into(), &true.into()),
            "{file}: {why:#}"
        );
        let start = format!("starling: {}: ", path.display());
        let mut said: Vec<&str> = out.err.lines().filter_map(|l| l.strip_prefix(&start)).collect();
        assert!(said.pop().is_some_and(|last| last.starts_with("read as a")), "{file}: {out:?}");
        let fits =
            said.len() == wanted.len() && said.iter().zip(&wanted).all(|(said, want)| said.starts_with(want));
        assert!(fits, "{file}: said {said:#?}, wanted {wanted:#?}\n{out:?}");
    }
    let none = get(state, "/v1/jobs").expect("a list");
    assert_eq!(none["jobs"], serde_json::json!([]), "nothing was submitted");

    // One that cannot be carried over says which line, on both ways out.
    let text = fs::read_to_string(folder.join("train-job.yaml")).expect("an example");
    let wrong = tools.path().join("wrong.yaml");
    fs::write(
        &wrong,
        text.replace(
            "          workingDir:",
            "          lifecycle: {}\n          zzz: 1\n          workingDir:",
        ),
    )
    .expect("written");
    let out = cli(state, &["--json", "submit", "--dry-run", wrong.to_str().expect("a path")]);
    let details = out.json()["error"]["details"].clone();
    assert_eq!(out.code, 2, "{out:?}");
    assert!(
        details.as_array().is_some_and(|d| d.len() == 1
            && d[0].as_str().is_some_and(|t| t.starts_with("line 23: ") && t.contains("zzz"))),
        "{details:#}"
    );
}

#[test]
fn flags_override_the_resources_and_placement_of_every_format() {
    let tables = "[[nodes]]\nname = 'n'\ncount = 3\ngpu = 'L4'\ngpus = 8\ncpus = 64\nmemory = '1T'\n".into();
    let mesh = Mesh::start([Plan { tables, ..Plan::new("alpha") }]);
    let file = mesh.folder.path().join("job");
    let dry_run = |text: &str, flags: &str| {
        fs::write(&file, text).expect("written");
        let line = ["--json", "submit", "--dry-run", file.to_str().expect("a path")];
        cli(mesh.state("alpha"), &line.into_iter().chain(flags.split_whitespace()).collect::<Vec<_>>()).json()
    };
    let job = |text: &str, flags: &str| {
        let mut answer = dry_run(text, flags);
        assert!(answer["error"].is_null(), "{text}: {answer:#}");
        answer["reading"]["job"].take()
    };
    let pod =
        "template: {spec: {nodeSelector: {team: a}, containers: [{name: pytorch, image: i, command: [x]}]}}";
    let manifest = |version: &str, kind: &str, spec: &str| {
        format!(
            "apiVersion: {version}\nkind: {kind}\nmetadata: {{name: m}}\nspec: {}",
            spec.replace("POD", pod)
        )
    };
    let task = "resources: {cloud: aws, accelerators: 'A100:4'}\nrun: x";
    let script =
        "#!/bin/sh\n#SBATCH -p big --ntasks-per-node=2 --gres=gpu:a100:4 --mem-per-cpu=9G\nmpirun x\n";
    let flags = "--gpus 2 --gpu L4 --cpus 6 --memory 3Gi --nodes 3 --priority low --anywhere --cluster alpha";
    for (text, follows) in [
        ("run: x\nresources: {gpus: 'A100:4'}\nplacement: {regions: us}\n---\n".to_owned(), "x"),
        ("run: x\ngpu: {count: 4, model: A100}".into(), "x"),
        (task.into(), "_gpus=2 _nodes=3"),
        (script.into(), "--cpus-per-task=3"),
        (manifest("batch/v1", "Job", "{POD}"), "JOB_COMPLETION_INDEX"),
        (
            manifest(
                "kubeflow.org/v1",
                "PyTorchJob",
                "{pytorchReplicaSpecs: {Master: {POD}, Worker: {POD}}}",
            ),
            r#""PET_NNODES":"3""#,
        ),
        (
            manifest(
                "trainer.kubeflow.org/v1alpha1",
                "TrainJob",
                "{runtimeRef: {name: torch}, trainer: {image: i, command: [x]}}",
            ),
            r#""PET_NNODES":"3""#,
        ),
        (
            manifest(
                "jobset.x-k8s.io/v1alpha2",
                "JobSet",
                "{replicatedJobs: [{name: w, template: {spec: {POD}}}]}",
            ),
            r#""size":3"#,
        ),
        (manifest("batch.volcano.sh/v1alpha1", "Job", "{tasks: [{name: w, replicas: 1, POD}]}"), "x"),
    ] {
        let job = job(&text, flags).to_string();
        let spec = starling::model::spec_input::parse_spec(job.as_bytes()).expect(&job).spec;
        let (each, place) = (spec.resources, spec.placement);
        assert_eq!(
            (spec.nodes, spec.priority, each.gpus, each.cpus.0, each.memory.0),
            (3, 25, 2, 6_000, 3 << 30),
            "{job}"
        );
        assert_eq!((each.gpu, place.clusters[0].as_str()), (vec!["L4".to_owned()], "alpha"), "{job}");
        assert!(place.regions.is_empty() && place.labels.len() == usize::from(text == script), "{job}");
        assert!(job.contains(follows) && !job.to_lowercase().contains("a100"), "{job}");
    }
    assert_eq!(job(task, "--gpu L4 --anywhere")["resources"]["cpus"], 24);
    let smaller = job(script, "--gpus 1 --max-runtime 2h");
    assert!(
        ["--gres=gpu:a100:1", "--time=120", "scheduler"]
            .iter()
            .all(|part| smaller.to_string().contains(part)),
        "{smaller}"
    );
    assert!(job(script, "--anywhere")["placement"].is_null());
    for (text, flags, cause) in [
        (script.to_owned(), "--cpus 3", "a multiple of 2"),
        (manifest("batch/v1", "Job", "{completions: 9, POD}"), "--nodes 2", "which of its pods"),
        ("run: x\ngroups: [{name: a}]".into(), "--gpus 1", "has groups"),
        (format!("#!/bin/sh\n{}", "true long\n".repeat(3_500)), "", "is too long"),
    ] {
        let answer = dry_run(&text, flags);
        assert!(answer["error"].to_string().contains(cause), "{answer:#}");
    }
}

#[test]
fn config_check_reads_the_rates_and_apply_stops_after_a_hundred_mistakes() {
    let folder = tempfile::tempdir().expect("a folder");
    let save = |name: &str, text: &str| {
        fs::write(folder.path().join(name), text).expect("written");
        folder.path().join(name).display().to_string()
    };
    for (rates, code, said) in [
        ("<html>", 2, "needs a header"),
        ("time,price,carbon_per_kwh\n08:00,1,2", 0, "\"price\" is not used"),
    ] {
        let config = save("peer.toml", &format!("[energy]\nfile = '{}'", save("rates.csv", rates)));
        let out = cli(folder.path(), &["config", "check", &config]);
        assert!(out.code == code && format!("{}{}", out.out, out.err).contains(said), "{out:?}");
    }
    let out = cli(folder.path(), &["apply", "-f", &save("many.yaml", &"a: *b\n---\n".repeat(21_000))]);
    assert!(out.err.contains("more than 100 mistakes"), "{out:?}");
}
