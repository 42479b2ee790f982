//! Implements a backend with only the required methods. Its scripts are numbers, which become exit codes.

use std::path::PathBuf;
use std::sync::OnceLock;

use async_trait::async_trait;
use starling::backends::{Backend, Discovery};
use starling::base::{Bytes, ContactId, Instant, MilliCpu, WallTime};
use starling::core::api::{AttemptKey, StopReason};
use starling::core::{BackendCommand, BackendEvent};
use starling::model::spec::Run;
use starling::model::{NodeCapacity, Outcome};
use tokio::sync::mpsc;

pub const BEGINNING: WallTime = WallTime(1_800_000_000_000);

#[derive(Default)]
pub struct ExitCodeBackend {
    events: OnceLock<mpsc::Sender<BackendEvent>>,
}

#[async_trait]
impl Backend for ExitCodeBackend {
    fn kind(&self) -> &'static str {
        "exit-code"
    }

    async fn discover(&self) -> anyhow::Result<Discovery> {
        let node = NodeCapacity {
            name: "pool".into(),
            count: 1,
            gpu_model: Some("A100-80G".into()),
            gpus: 4,
            gpu_memory: Bytes::gib(80),
            cpus: MilliCpu(16_000),
            memory: Bytes::gib(64),
            declared: true,
        };
        Ok(Discovery {
            nodes: vec![node],
            container_runtime: None,
            images: Vec::new(),
            notes: Vec::new(),
            warnings: Vec::new(),
        })
    }

    async fn adopt(&self, events: mpsc::Sender<BackendEvent>) -> anyhow::Result<()> {
        Ok(self.events.get_or_init(|| events).send(BackendEvent::Adopted { running: Vec::new() }).await?)
    }

    async fn command(&self, command: BackendCommand) {
        let events = self.events.get().unwrap();
        let (key, outcome) = match command {
            BackendCommand::Start(start) => {
                events.send(BackendEvent::Started { key: start.key, at: BEGINNING }).await.unwrap();
                match start.spec.run {
                    Run::Script(code) => (start.key, Outcome::Exited(code.parse().unwrap())),
                    Run::Argv(_) | Run::Image => {
                        (start.key, Outcome::NotStarted("only scripts run here".into()))
                    }
                }
            }
            BackendCommand::Stop { key, notice: _, reason } => match reason {
                StopReason::Cancel => (key, Outcome::Cancelled),
                StopReason::Timeout => (key, Outcome::TimedOut),
                StopReason::Drain | StopReason::Superseded => (key, Outcome::Stopped("asked to stop".into())),
            },
            BackendCommand::Rebind { key: _, to: _, and: _ } | BackendCommand::Forget { key: _ } => return,
        };
        events
            .send(BackendEvent::Ended { key, outcome, started_at: Some(BEGINNING), at: BEGINNING })
            .await
            .unwrap();
    }

    async fn renewed(&self, _contact: ContactId, _incarnation: u64, _sent_at: Instant) {}

    fn logs(&self, _key: AttemptKey) -> Option<Vec<PathBuf>> {
        None
    }
}
