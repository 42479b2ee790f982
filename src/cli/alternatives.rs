//! Chooses among the alternatives of a SkyPilot task that one job cannot leave open, such as 4 L4 or 1 A100.

use axum::http::Method;
use serde_json::json;
use starling_client::documents::WhyDocument;
use starling_host::say;
use starling_model::spec_input::{job_before_upload, with_keys};

use super::upload::{self, Draft};
use super::{Asking, Failure, plain};

/// Gives the job the first alternative that a cluster can ever run. If there is none, the first stays, and the peer says why.
pub async fn choose(asking: &Asking, draft: &mut Draft) -> Result<(), Failure> {
    for keys in std::mem::take(&mut draft.alternatives) {
        let document = with_keys(&draft.document, &keys).map_err(upload::invalid)?;
        let spec = job_before_upload(document.as_bytes()).map_err(upload::invalid)?.spec;
        // The job's files are not in the mesh yet, and are the same for every alternative.
        let mut probe = json!({ "run": "true", "nodes": spec.nodes });
        for key in ["resources", "placement", "image"].into_iter().filter(|key| !keys[key].is_null()) {
            probe[key] = keys[key].clone();
        }
        let body = Some(("application/json", probe.to_string().into_bytes()));
        let why: WhyDocument = asking.client.send(Method::POST, "/v1/jobs?dry_run=true", body).await?;
        if why.refused.is_none() && why.clusters.iter().any(|cluster| cluster.fits_ever) {
            let chosen = ["resources", "placement"].into_iter().filter(|key| !keys[key].is_null());
            let chosen: Vec<String> = chosen.map(|key| format!("{key}: {}", keys[key])).collect();
            let note =
                format!("chose the first alternative that a cluster can run: {{{}}}", chosen.join(", "));
            say!("starling: {}", plain(&note));
            draft.notes.push(note);
            draft.document = document.into_bytes();
            break;
        }
    }
    Ok(())
}
