//! Builds a job from struct literals, and compares it with the same job read from a file.

use std::collections::BTreeMap;

use starling::base::{Bytes, MilliCpu, Span};
use starling::model::files::FilesSpec;
use starling::model::requirements::Requirements;
use starling::model::spec::{CheckpointSpec, Communication, OnLostContact, Run, Then};
use starling::model::spec_input::{ParsedSpec, parse_spec};
use starling::model::{JobSpec, Resources};

pub fn job(script: &str) -> JobSpec {
    JobSpec {
        name: "train".into(),
        tenant: "vision".into(),
        priority: 50,
        resources: Resources { gpus: 1, gpu: Vec::new(), cpus: MilliCpu(2_000), memory: Bytes::gib(1) },
        nodes: 1,
        run: Run::Script(script.into()),
        env: BTreeMap::from([("RATE".into(), "low".into())]),
        workdir: None,
        image: None,
        data: Vec::new(),
        checkpoint: Some(CheckpointSpec { path: "/shared/train".into(), every: Some(Span::secs(600)) }),
        communication: Communication::None,
        max_runtime: Some(Span::secs(3_600)),
        retries: 0,
        on_lost_contact: OnLostContact { grace: Some(Span::secs(120)), then: Then::Restart },
        placement: Default::default(),
        data_sizes: BTreeMap::new(),
        groups: Default::default(),
        array: None,
        after: Vec::new(),
        preemptible: None,
        reserve: None,
        warn: None,
        hold: false,
        files: None,
        image_digest: None,
        secrets: Vec::new(),
        submitted_by: None,
        requirements: Requirements {
            volumes: Vec::new(),
            shm_size: None,
            min_driver: None,
            min_cuda: None,
            replica: None,
            entry_point: None,
            kubernetes: None,
            mounts: Vec::new(),
            gpu_share: None,
            start_by: None,
            checkpoint_auto: false,
        },
    }
}

const FILE: &str = "
name: train
tenant: vision
resources: {gpus: 1, cpus: 2, memory: 1Gi}
run: python train.py
env: {RATE: low}
checkpoint: {path: /shared/train, every: 10m}
communication: none
max_runtime: 1h
retries: 0
outputs: [model]
";

#[test]
fn a_program_builds_a_job() {
    let files = FilesSpec {
        code: None,
        outputs: vec!["model".into()],
        outputs_to: None,
        checkpoints: None,
        datasets: Vec::new(),
        stage: BTreeMap::new(),
        restricted: None,
    };
    let built = JobSpec { files: Some(files), ..job("python train.py") };
    let ParsedSpec { spec, key, after, names_tenant, names_priority } = parse_spec(FILE.as_bytes()).unwrap();
    assert_eq!(spec, built);
    assert!(key.is_none() && after.is_empty() && names_tenant && !names_priority);
    assert_eq!(serde_json::from_str::<JobSpec>(&serde_json::to_string(&built).unwrap()).unwrap(), built);
}
