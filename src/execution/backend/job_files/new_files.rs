//! Stores the [new files](new_files) of a job that asks for no outputs. There is one try, and what does not fit or
//! cannot be read is only named in a note.

use starling_data::{Error, ErrorKind, Hold};
use starling_model::JobSpec;
use starling_model::record::files::{AttemptOutputs, Shortfall, new_files};
use starling_protocol::api::AttemptKey;
use starling_supervisor::files::workspace::new_files::is_announced;
use starling_supervisor::files::workspace::{Workspace, blocking};

use super::JobFiles;
use super::collect::{describe, import, remark_on_renamed};

/// What is stored of one rank's files, and a note that names what is missing.
type RankFiles = (Option<Hold>, Option<String>);

impl JobFiles {
    pub(super) async fn store_new_files(
        &self,
        workspace: &Workspace,
        key: AttemptKey,
        spec: &JobSpec,
    ) -> AttemptOutputs {
        match self.gather_new_files(workspace, key, spec).await {
            Ok(report) => report,
            Err(error) if error.kind == ErrorKind::DiskFull => {
                new_files::not_stored("the peer's disk is full")
            }
            Err(error) => new_files::not_stored(&error.to_string()),
        }
    }

    async fn gather_new_files(
        &self,
        workspace: &Workspace,
        key: AttemptKey,
        spec: &JobSpec,
    ) -> Result<AttemptOutputs, Error> {
        let ranks = if workspace.shared {
            self.new_files_here(workspace, key, spec).await?
        } else {
            self.new_files_sent(workspace, key).await?
        };
        let mut report = AttemptOutputs::default();
        if let Some(note) = ranks.iter().find_map(|(_, note)| note.as_ref()) {
            report.lacks(Shortfall::Dropped, &format!("{note}; {}", new_files::REMEDY));
        }
        let trees = ranks.into_iter().map(|(tree, _)| tree).collect();
        let (tree, renamed) = self.merge_ranks(trees, spec, None).await?;
        remark_on_renamed(&mut report, &renamed);
        report.tree = tree.as_ref().and_then(describe);
        Ok(report)
    }

    async fn new_files_here(
        &self,
        workspace: &Workspace,
        key: AttemptKey,
        spec: &JobSpec,
    ) -> Result<Vec<RankFiles>, Error> {
        let _turn = self.outputs.take(&spec.tenant).await;
        workspace.reclaim(key).await;
        let here = workspace.clone();
        let job = spec.clone();
        let limits = self.trees.output_limits();
        let with_times = self.trees.keeps_times();
        let mut ranks = Vec::new();
        for selection in blocking(move || here.select_new_files(key, &job, limits, with_times)).await? {
            // A folder `run` stays as long as the attempt's logs, so its files are copied.
            let is_disposable = selection.folder == workspace.files(key);
            let selected = blocking(move || selection.scan()).await?;
            ranks.push((import(self.trees.store(), &selected.scan, is_disposable).await?, selected.note));
        }
        Ok(ranks)
    }

    async fn new_files_sent(&self, workspace: &Workspace, key: AttemptKey) -> Result<Vec<RankFiles>, Error> {
        let all = self.backend.sent_outputs(key).await;
        if all.iter().any(|sent| sent.awaits_room) {
            return Err(Error::new(ErrorKind::DiskFull, ""));
        }
        let dir = workspace.attempt(key);
        blocking(move || {
            let mut ranks = Vec::new();
            for (rank, sent) in all.into_iter().enumerate() {
                // A rank without new files says nothing, which is no loss.
                ranks.push(if is_announced(&dir, rank) { (sent.tree, sent.note) } else { (None, None) });
            }
            Ok(ranks)
        })
        .await
    }
}
