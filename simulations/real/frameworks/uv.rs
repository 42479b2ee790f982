//! The manual's recipe for uv, with a package index on loopback.

use std::fs;
use std::process::Command;

use super::environment;
use super::harness::cli;
use super::mesh::{Mesh, Plan};
use super::round_trip::{cli_at, fetch, text};
use super::script::{copy_source, files_in, output_of};

#[test]
#[ignore = "it runs in deploy/test long"]
fn a_second_job_builds_its_environment_from_the_clusters_cache() {
    let mesh = Mesh::start([Plan::new("alpha")]);
    let (state, laptop) = (mesh.state("alpha"), mesh.folder.path().join("laptop"));
    let (project, tools) = (laptop.join("project"), environment("frameworks"));
    copy_source("docs/examples/uv", &project);

    let wheel = files_in(&tools.join("wheels")).pop_last().expect("NumPy's wheel");
    let bytes = fs::read(tools.join("wheels").join(&wheel)).expect("the wheel");
    let page = axum::response::Html(format!("<a href=\"/{wheel}\">{wheel}</a>"));
    // PyPI lets clients keep its files too.
    let file = ([("cache-control", "max-age=86400, immutable")], bytes);
    let routes = axum::Router::new()
        .route("/simple/numpy/", axum::routing::get(page))
        .route(&format!("/{wheel}"), axum::routing::get(file));
    let index = tokio::runtime::Runtime::new().expect("a runtime");
    let listener = index.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).expect("a port");
    let variables = [
        format!("UV_DEFAULT_INDEX=http://{}/simple", listener.local_addr().expect("an address")),
        "UV_PYTHON_DOWNLOADS=never".to_owned(),
        // uv takes no Python from another virtual environment, so it gets that of PyTorch.
        format!("PATH={0}/bin:{0}/../../bin:/usr/bin:/bin", tools.display()),
    ];
    index.spawn(axum::serve(listener, routes).into_future());

    // The user has an environment of their own, and no ignore file hides it.
    output_of(Command::new("env").args(&variables).args(["uv", "sync", "--no-cache"]).current_dir(&project));
    fs::remove_file(project.join(".venv/.gitignore")).expect("removed");

    let run = |home: &str| {
        // Each job has a new home, so that uv's default cache cannot stand in for the cluster's.
        let home = format!("HOME={}", laptop.join(home).display());
        let mut line = vec!["--json", "run", "--wait"];
        line.extend(variables.iter().chain([&home]).flat_map(|variable| ["-e", variable]));
        line.extend(["--setup", "uv sync --locked", "--", "uv", "run", "train.py"]);
        let ran = cli_at(&project, state, &line);
        let id = ran.json()["jobs"][0]["id"].as_str().expect("an id").to_owned();
        let logs = cli(state, &["logs", &id]);
        let logs = logs.out + &logs.err;
        assert_eq!(ran.code, 0, "{ran:?}\n{logs}");
        assert!(logs.contains("+ numpy=="), "the job did not build its own environment:\n{logs}");
        assert!(!logs.contains("warning"), "{logs}");
        let outputs = fetch(&laptop, state, &id);
        assert_eq!(Vec::from_iter(files_in(&outputs)), ["results/line.txt"]);
        assert_eq!(text(&outputs.join("results/line.txt")), "y = 3.0 x + 2.0");
    };
    run("first-home");
    drop(index);
    run("second-home");
}
