//! Drives a core in simulated time, with its disk in memory and the backend of `backend.rs`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use starling::backends::Backend;
use starling::base::{Instant, PeerName, Span, StoreId, WallTime};
use starling::core::{ClientRequest, ClientResponse, CoreConfig, DiskImage, Input, Now, Output, Peer, Write};
use starling::model::report::{BuildReport, ContactReport, Liveness, MemberView, View};
use starling::model::{CapacityReport, JobState, NodeCapacity, QueueReport, Report};

use super::backend::{BEGINNING, ExitCodeBackend};
use super::job::job;

fn config(nodes: Vec<NodeCapacity>) -> CoreConfig {
    CoreConfig {
        name: PeerName::new("alpha").unwrap(),
        store: StoreId([1; 16]),
        boot: 1,
        first_boot: true,
        replicas: 1,
        renew_every: Span::secs(1),
        rho_milli: 10,
        margin: Span::secs(1),
        grant_for: Span::secs(4),
        claims_max: 3,
        jobs_max: 1_000,
        rehome_after: Span::secs(600),
        retain: Span::secs(86_400),
        retain_jobs: 1_000,
        nodes,
        schedule: Default::default(),
        runs_images: false,
        allowed_tenants: Default::default(),
        policies: Default::default(),
        pace: Default::default(),
        seed: 1,
    }
}

/// What gossip would say of a mesh of one.
fn view(config: &CoreConfig, queue: Option<QueueReport>, contact: Option<ContactReport>, now: Now) -> Input {
    let capacity = CapacityReport {
        backend: "exit-code".into(),
        region: "eu".into(),
        zone: String::new(),
        labels: BTreeMap::new(),
        price_milli: 0,
        pue_milli: 1_000,
        nodes: config.nodes.clone(),
        container_runtime: None,
        terms: Default::default(),
        nodes_out: Default::default(),
        slurm: None,
    };
    let report = Report {
        peer: config.name.clone(),
        store: config.store,
        capacity: Some(capacity),
        queue,
        contact,
        health: Some(Default::default()),
        build: Some(BuildReport { version: "0.1.0".into(), wire: 0x530e }),
        links: Vec::new(),
        data: None,
        images: None,
        alerts: None,
        heard_at: now.mono,
    };
    let member = MemberView {
        peer: config.name.clone(),
        store: config.store,
        witness: false,
        liveness: Liveness::Alive,
        draining: false,
        report: Some(Arc::new(report)),
    };
    Input::View(Arc::new(View { members: BTreeMap::from([(config.name.clone(), member)]), isolated: false }))
}

async fn final_state(script: &str) -> JobState {
    let backend: Box<dyn Backend> = Box::new(ExitCodeBackend::default());
    let config = config(backend.discover().await.unwrap().nodes);
    let (sender, mut events) = tokio::sync::mpsc::channel(16);
    backend.adopt(sender).await.unwrap();

    let at = |ms| Now { mono: Instant(ms), wall: WallTime(BEGINNING.0 + ms) };
    let mut disk = DiskImage { tables: BTreeMap::new() };
    let (mut peer, mut outputs) = Peer::recover(config.clone(), &disk, at(0)).unwrap();
    let ask = |request| Input::Client { token: 1, request };
    let submit = ClientRequest::Submit { spec: Box::new(job(script)), key: None };
    let mut inputs = VecDeque::from([view(&config, None, None, at(0)), ask(submit)]);

    for now in (0..60_000).step_by(10).map(at) {
        for output in outputs {
            match output {
                Output::Write(Write { table, key, value }) => {
                    let rows = disk.tables.entry(table).or_default();
                    match value {
                        Some(value) => rows.insert(key, value),
                        None => rows.remove(&key),
                    };
                }
                Output::Send { to, message, durable: _ } => {
                    inputs.push_back(Input::Message { from: to, message })
                }
                Output::Backend(command) => backend.command(command).await,
                Output::Renewed { contact, incarnation, sent_at } => {
                    backend.renewed(contact, incarnation, sent_at).await
                }
                Output::Report { queue, contact } => {
                    inputs.push_back(view(&config, Some(queue), contact, now))
                }
                Output::Reply { token: _, response } => match response {
                    ClientResponse::Submitted { job, homes: _, existed: _ } => {
                        inputs.push_back(ask(ClientRequest::Get { job }))
                    }
                    ClientResponse::Job(record) => match record.state {
                        JobState::Pending | JobState::Placed | JobState::Running => {
                            inputs.push_back(ask(ClientRequest::Get { job: record.id() }))
                        }
                        JobState::Succeeded | JobState::Failed | JobState::Cancelled => {
                            Peer::recover(CoreConfig { boot: 2, first_boot: false, ..config }, &disk, now)
                                .unwrap();
                            return record.state;
                        }
                    },
                    other => panic!("{other:?}"),
                },
                Output::Quarantine { why } => panic!("{why}"),
                Output::Flash(_) | Output::Event(_) | Output::Data(_) => {}
            }
        }
        inputs.extend(events.try_recv().map(Input::Backend));
        outputs = peer.steps(inputs.drain(..).chain([Input::Tick]).map(|input| (now, input)));
    }
    panic!("the job did not end within a simulated minute");
}

#[tokio::test]
async fn a_program_drives_a_core_with_its_own_backend() {
    assert_eq!(final_state("0").await, JobState::Succeeded);
    assert_eq!(final_state("3").await, JobState::Failed);
}
