//! Puts a job's newest durable checkpoint into the folder of its next attempt.

use starling_base::PeerName;
use starling_data::{Error, ErrorKind, Hold};
use starling_model::files::Tree;
use starling_model::flow::{Class, Flow};
use starling_protocol::api::StartCommand;
use starling_protocol::data::Restore;

use super::parts::Parts;
use super::staging::NotStaged;
use super::{JobFiles, Workspace};

impl JobFiles {
    /// Makes the attempt's checkpoint folder, if the mesh keeps the job's checkpoints. Where the guards restore the
    /// checkpoint themselves, it returns a hold on the verified tree instead.
    pub(super) async fn restore(
        &self,
        workspace: &Workspace,
        start: &StartCommand,
        parts: &Parts,
    ) -> Result<Option<Hold>, NotStaged> {
        if start.spec.checkpointing().is_none() {
            return Ok(None);
        }
        let (limits, image) = (self.trees.checkpoint_limits(), &start.spec.image);
        let (checkpoint, tree, from) = match &start.restore {
            Restore::From { checkpoint, tree, from } => (*checkpoint, tree, from),
            Restore::Lost(why) => return Err(NotStaged::Unreachable(why.clone())),
            Restore::Nothing => {
                let made = workspace.create_spool(start.key, limits, None, image.clone()).await;
                return made.map(|()| None).map_err(NotStaged::Failed);
            }
        };
        let name = format!("checkpoint {checkpoint}");
        let (part, flow) = (parts.begin(&name, tree), Flow::of_job(Class::Start, &start.spec, &name));
        let restored = self.patiently(parts, Some(part), || async {
            let hold = match self.fetch_checkpoint(tree, from, &flow).await? {
                Ok(hold) => hold,
                Err(answers) => return Ok(Err(answers)),
            };
            let _permit = self.checkouts.acquire().await;
            // If this finds the local copy corrupt, the next try repairs it from the other holders.
            workspace.create_spool(start.key, limits, Some(&hold), image.clone()).await?;
            Ok(Ok(hold))
        });
        match restored.await {
            Ok(Ok(hold)) => {
                parts.done(part);
                Ok(Some(hold).filter(|_| !workspace.shared))
            }
            Ok(Err(answers)) => Err(NotStaged::Corrupt(checkpoint, answers)),
            Err(error) if matches!(error.kind, ErrorKind::DiskFull | ErrorKind::Io) => {
                Err(NotStaged::Failed(error))
            }
            Err(error) => Err(NotStaged::Unreachable(format!("no copy of {name} can be reached: {error}"))),
        }
    }

    /// The inner error has the holders' answers, if all of them said that their copy is corrupt or missing.
    async fn fetch_checkpoint(
        &self,
        tree: &Tree,
        from: &[PeerName],
        flow: &Flow,
    ) -> Result<Result<Hold, String>, Error> {
        let is_lost = |error: &Error| matches!(error.kind, ErrorKind::Corrupt | ErrorKind::NotFound);
        let answers = match self.trees.fetch(tree.id, from, flow).await {
            Ok(hold) => return Ok(Ok(hold)),
            Err(error) if is_lost(&error) && !from.is_empty() => error.message,
            Err(error) => return Err(error),
        };
        // Giving up a checkpoint is final, so each holder is asked once more by itself.
        for holder in from {
            match self.trees.fetch(tree.id, std::slice::from_ref(holder), flow).await {
                Ok(hold) => return Ok(Ok(hold)),
                Err(error) if is_lost(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Err(answers))
    }
}
