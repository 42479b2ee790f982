//! Lists the files that the ranks of an attempt fetch from the peer and send to it, when they share no disk with it.

use std::path::{Path, PathBuf};

use starling_base::Span;
use starling_model::record::files::new_files;
use starling_model::spec::files::{DatasetUse, FilesSpec};
use starling_model::spec::mounts::input_paths;
use starling_model::spec::shards::Shards;
use starling_protocol::api::StartCommand;
use starling_protocol::data::Restore;
use starling_spool::Settings;
use starling_supervisor::files::channel::{CheckpointTransfers, DatasetTransfer, Transfers};
use starling_supervisor::files::workspace::new_files::stored_elsewhere;

use crate::job_files::Trees;

/// None if the job has no files and keeps none. A rank keeps them below `folder`, and `handover` is [`CheckpointTransfers::handover`].
pub fn plan(
    start: &StartCommand,
    trees: &dyn Trees,
    certificate: &str,
    folder: &Path,
    handover: Span,
) -> Option<Transfers> {
    let keeps_new_files = new_files::are_kept(&start.spec);
    let no_files = FilesSpec::default();
    let files = start.spec.files.as_ref().or(keeps_new_files.then_some(&no_files))?;
    let checkpoints = files.checkpoints.as_ref().map(|_| CheckpointTransfers {
        spool: folder.join("checkpoints"),
        settings: Settings { limits: trees.checkpoint_limits(), lockstep: start.spec.nodes > 1 },
        restore: match &start.restore {
            Restore::From { tree, .. } => Some(tree.id),
            _ => None,
        },
        handover,
        kept: start.spec.options().checkpoint_paths,
        job_commits: matches!(start.restore, Restore::From { job_commits: true, .. }),
        shards: Shards::of(&start.spec),
    });
    let dataset = |(index, used): (usize, &DatasetUse)| DatasetTransfer {
        name: used.name.clone(),
        version: used.version,
        tree: used.tree.id,
        bytes: used.tree.bytes,
        stage: files.stage_of(used),
        root: folder.join(format!("data/{index}/{}", used.name)),
        cached: None,
        shared: None,
    };
    Some(Transfers {
        code: files.code.map(|code| code.id),
        outputs: files.outputs.iter().map(PathBuf::from).collect(),
        keeps_new_files,
        except: if keeps_new_files { stored_elsewhere(&start.spec) } else { input_paths(&start.spec) },
        limits: if keeps_new_files { trees.output_limits() } else { trees.named_output_limits() },
        unnamed_limits: (files.outputs.is_empty() || files.outputs_to.is_none())
            .then(|| trees.output_limits()),
        // Staging has merged the earlier outputs into one tree.
        earlier_outputs: start.restore.outputs().and_then(|all| Some(all.first()?.tree.id)),
        with_times: trees.keeps_times(),
        certificate: certificate.to_owned(),
        checkpoints,
        datasets: files.datasets.iter().enumerate().map(dataset).collect(),
        node_cache: None,
    })
}
