//! Gives a job the outputs of an array's trials, once the array for which it has waited has ended.
//!
//! That means reading every trial's record and moving files, so the job's coordinator leaves it to this task. The
//! coordinator names the job again each time that it reads the array, until the job's record has its input.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use starling_base::JobId;
use starling_client::documents::wall_now;
use starling_model::JobRecord;
use starling_model::record::extension::Amendment;
use starling_model::record::job_input::{TakenInput, plan_copies};
use starling_model::spec::job_input::{awaited_arrays, selection_of};
use starling_os::retries::Retry;
use starling_peering::PeerHandle;
use starling_protocol::ClientResponse;
use starling_protocol::api::ClientError;

use super::input_choice::{Choice, choose};
use super::input_trees;
use crate::api::record::resolve;
use crate::api::{Api, ApiError, ApiResult, Watched};

const TICK: Duration = Duration::from_secs(1);
/// The most jobs that are served at once.
const AT_ONCE: usize = 32;

/// Serves the jobs that this peer coordinates, until it is dropped.
pub async fn run(handle: Arc<dyn PeerHandle>, watched: Watched) {
    let api = Api::new(handle, watched);
    let retry = Retry::new("hand the outputs of arrays to the jobs that read them");
    let mut running = FuturesUnordered::new();
    let mut served = BTreeSet::new();
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                let Ok(ClientResponse::Jobs(readers)) = api.handle.awaiting_trials().await else { continue };
                for reader in readers {
                    if served.len() < AT_ONCE && served.insert(reader.id()) {
                        running.push(Box::pin(serve(&api, reader)));
                    }
                }
            }
            Some((job, outcome)) = running.next() => {
                served.remove(&job);
                match outcome {
                    Ok(()) => retry.clear(),
                    Err(error) => retry.failed(&format!("for job {}, {error}", job.short())),
                }
            }
        }
    }
}

async fn serve(api: &Api, reader: JobRecord) -> (JobId, ApiResult<()>) {
    (reader.id(), hand_over(api, reader).await)
}

async fn hand_over(api: &Api, reader: JobRecord) -> ApiResult<()> {
    for (entry, array, on) in awaited_arrays(&reader.spec) {
        let awaited = reader.waits_for().find(|(_, after)| after.birth.id() == array && after.on == on);
        let (Some((which, _)), Some(selection)) = (awaited, selection_of(&entry)) else { continue };
        // The coordinator cancels a job whose array is gone.
        let Some(source) = resolve::existing(api, array).await? else { continue };
        let built = match choose(api, &source, &selection).await? {
            Choice::Later(_) => continue,
            Choice::Never(why) => Err(why),
            Choice::Ready(_, parts) | Choice::Elsewhere(parts) => {
                input_trees::build(api, &entry, &source, selection, &parts).await?
            }
        };
        let amendment = match built {
            Ok((input, dataset)) => {
                let plan = plan_copies(&api.handle.view(), &reader.spec.placement, &dataset);
                let plan = plan.ok_or(ApiError::Internal("the holders of an input"))?;
                Amendment::TakeTrials(Box::new(TakenInput { input, dataset, plan }))
            }
            Err(why) => {
                let why = format!("never started: job {} {why}", array.short());
                Amendment::Unmet { which, why, at: wall_now() }
            }
        };
        match api.amend(reader.birth.clone(), amendment).await {
            // The job has ended, or another coordinator was first.
            Err(ApiError::Core(ClientError::Refused(_))) => return Ok(()),
            other => other?,
        };
    }
    Ok(())
}
