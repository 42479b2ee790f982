//! The buttons of a job's page. Each names an ordinary API call, which the script makes once it is confirmed.

use maud::{Markup, html};
use serde_json::json;
use starling_client::documents::{JobDetails, WhyDetails};
use starling_model::record::resume::{is_from_outputs, spec_to_resume};
use starling_model::{JobRecord, JobState};
use starling_server::api::Api;

use crate::html::cut;

/// A button that runs a job again from the beginning.
fn rerun(job: &JobDetails) -> Markup {
    let risk = if job.state == JobState::Succeeded {
        "This submits a new job with the same code and inputs. The ended job is not changed."
    } else {
        "This submits a new job with the same code and inputs, which starts from the beginning and stands for this one."
    };
    html! {
        button type="button" data-act={ "POST /v1/jobs/" (job.id) "/rerun" } data-goto="/jobs/" data-body="{}"
            data-ask={ "Run " (cut(&job.name, 40)) " again?" } data-risk=(risk) data-done="This is the new job." { "Run again…" }
    }
}

/// A button that runs the failed jobs of an array again, each in its place.
pub(super) fn rerun_failed(api: &Api, array: &JobRecord) -> Markup {
    html! {
        @if api.require_control_of(array).is_ok() {
            button type="button" data-act={ "POST /v1/jobs/" (array.id()) "/repair?afresh=true" } data-body="{}"
                data-ask={ "Run the failed jobs of " (cut(&array.spec.name, 40)) " again?" }
                data-risk="Each starts from the beginning, and takes the place of the failed job in this array. If there are hundreds, you may have to repeat this."
                { "Run the failed jobs again…" }
        }
    }
}

/// A button that continues an ended job, if it has left a checkpoint or outputs.
fn resume(record: &JobRecord, job: &JobDetails) -> Markup {
    let Ok(next) = spec_to_resume(record, false) else { return Markup::default() };
    let risk = if is_from_outputs(&next) {
        "This job has no checkpoint. A new job runs the same code, with this job's outputs in its working folder."
    } else {
        "This submits a new job with the same code, which starts from this job's last checkpoint."
    };
    let changes = json!([
        { "name": "max_runtime", "label": "New time limit, such as 12h", "hint": "unchanged" },
        { "name": "memory", "label": "New memory per node, such as 64Gi", "hint": "unchanged" },
        { "name": "gpus", "label": "New number of GPUs per node", "hint": "unchanged", "within": ["changes", "resources"] },
        { "name": "variable", "label": "A variable to set, as NAME=VALUE", "hint": "none", "within": ["changes", "env"],
          "pair": true, "pattern": "[^=]+=.*" },
    ]);
    let is_unfinished = job.state != JobState::Succeeded;
    html! {
        button.main[is_unfinished] type="button" data-act={ "POST /v1/jobs/" (job.id) "/resume" } data-goto="/jobs/"
            data-ask={ "Resume " (cut(&job.name, 40)) "?" } data-risk=(risk)
            data-fields=(changes) data-done="This is the new job." { "Resume…" }
    }
}

/// The buttons that the caller may use. `array` is the one that an ended job belongs to.
pub(super) fn actions(
    api: &Api,
    record: &JobRecord,
    job: &JobDetails,
    why: Option<&WhyDetails>,
    array: Option<&JobRecord>,
) -> Markup {
    let name = cut(&job.name, 40);
    let post = |action: &str| format!("POST /v1/jobs/{}/{action}", job.id);
    let elsewhere: Vec<&str> = why
        .iter()
        .flat_map(|w| &w.clusters)
        .filter(|c| c.fits_ever && Some(&c.cluster) != job.cluster.as_ref())
        .map(|c| c.cluster.as_str())
        .collect();
    let edit = html! { a.button href={ "/submit?from=" (job.id) } { "Edit and run…" } };
    let controls = api.require_control_of(record).is_ok();
    html! {
        @if job.done && controls {
            @if job.resumed_as.is_none() { (resume(record, job)) }
            // A group or a replica cannot run by itself.
            @if job.group_of.is_none() && job.service.is_none() && job.reserve.is_none() {
                @if job.resumed_as.is_none() || job.state == JobState::Succeeded { (rerun(job)) }
                @if job.array_of.is_none() || array.is_some() { (edit) }
            }
        // A cluster's administrator may cancel every job that it sees.
        } @else if !job.done && (controls || api.own_cluster().is_some()) {
            @if controls && let Some(reason) = &record.held {
                button type="button" data-act=(post("release")) data-ask={ "Release " (name) "?" }
                    data-risk={ "The job can be scheduled once it is released. It is held because: " (reason) "." }
                    { "Release…" }
            }
            @if controls && job.cluster.is_some() && !elsewhere.is_empty() {
                button type="button" data-act=(post("move"))
                    data-fields=(json!([{ "name": "to", "label": "Destination", "choices": elsewhere }]))
                    data-ask={ "Move " (name) " to another cluster?" }
                    data-risk="The job is stopped and resumes there from its last checkpoint. Without one, it starts over."
                    { "Move…" }
            }
            button.danger type="button" data-act=(post("cancel")) data-verb="Cancel the job"
                data-ask={ "Cancel " (name) "?" }
                data-risk="This cannot be undone. A running program gets SIGTERM, and SIGKILL after its notice period."
                { "Cancel…" }
        }
    }
}
