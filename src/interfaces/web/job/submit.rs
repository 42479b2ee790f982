//! Renders `GET /submit`: a job file in a text box, which `forms.js` sends to the API.

use axum::extract::State;
use axum::response::Response;
use maud::{Markup, html};
use serde::Deserialize;
use starling_model::spec_input::quoted;
use starling_model::{JobRecord, JobSpec};
use starling_server::api::record::resolve;
use starling_server::api::request::input::Q;
use starling_server::api::{Api, ApiError, views};

use super::file::{self, JobFile};
use crate::html::{self, cut};
use crate::layout::{Page, answer};

const EXAMPLE: &str = r#"resources:
  gpus: 1
max_runtime: 1h
# image: pytorch/pytorch
# env: {BATCH_SIZE: 64}
# secrets: [HF_TOKEN]
# outputs: [results]
# For a job with each combination, write {lr} and {seed} in run:
# sweep: {lr: [1e-4, 3e-4], seed: 1..3}
run: |
  set -e
  echo "Hello from $STARLING_CLUSTER"
  for step in 1 2 3 4 5; do
    echo "starling-metrics: step=$step loss=$((60 / step))"
  done
"#;

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct SubmitQuery {
    /// The job to start from.
    from: Option<String>,
}

/// The link to this view, for a caller who may submit.
pub(crate) fn link(api: &Api) -> Markup {
    html! { @if views::may_submit(api) { a.button.main href="/submit" { "Submit a job" } } }
}

/// The view.
pub async fn submit(State(api): State<Api>, query: Result<Q<SubmitQuery>, ApiError>) -> Response {
    let page = async {
        let body = match query?.0.from {
            Some(from) => {
                crate::check_filters(&[&from])?;
                let record = resolve::get(&api, resolve::resolve(&api, &from).await?).await?;
                api.require_control_of(&record)?;
                edited(&record, &Box::pin(to_repeat(&api, &record)).await?)
            }
            None => {
                let tenant = if api.only_tenant().is_none() { api.principal().tenants.first() } else { None };
                let tenant = tenant.map(|name| format!("tenant: {}\n", quoted(name))).unwrap_or_default();
                let advice = html! {
                    p.soft {
                        "A browser cannot upload a folder. To bring your code, submit once with " code { "starling run" }
                        ", and then edit that job here."
                    }
                };
                form("Submit a job", advice, &format!("name: hello\n{tenant}{EXAMPLE}"))
            }
        };
        Ok(Page { title: "Submit a job".into(), live: "", body })
    };
    answer(&api, "/jobs", page.await)
}

/// A job of an array needs its index, so it becomes an array of one.
async fn to_repeat(api: &Api, record: &JobRecord) -> Result<JobSpec, ApiError> {
    let Some((of, parent)) = record.array_of.zip(record.parent()) else { return Ok(file::afresh(record)) };
    let array = resolve::get(api, parent).await?;
    let spec = file::with_indices(&array, &[of.index])
        .ok_or_else(|| ApiError::BadRequest("this job is a part of another; edit that one".into()))?;
    // With the array's name, it would hide the whole array from whoever looks that up.
    Ok(JobSpec { name: record.spec.name.clone(), ..spec })
}

fn edited(record: &JobRecord, spec: &JobSpec) -> Markup {
    let file = JobFile::of(spec);
    let advice = html! {
        p.soft {
            "This submits a new job, and leaves " (html::job_link(record.id())) " as it is. It starts without that job's checkpoint."
            @if spec.code().is_some() { " Keep the " code { "code:" } " block to reuse the files." }
            @if record.array_of.is_some() { " It is an array with only this index, so its " code { "STARLING_ARRAY_COUNT" } " is 1." }
            @if record.array_of.is_some() && spec.options().sweep.is_some() { " Remove " code { "array:" } " to run every trial." }
        }
        @if file.lacks_credentials {
            div.notice.warn {
                "What looks like a credential is left out. Enter it again, or store it as a secret and list its name in " code { "secrets" } "."
            }
        }
    };
    form(&format!("Edit {} and run it again", cut(&spec.name, 40)), advice, &file.text)
}

fn form(heading: &str, advice: Markup, text: &str) -> Markup {
    html! {
        div.head { h1 { (heading) } }
        section.panel {
            (advice)
            form.editor id="job-form" data-keep data-still {
                div {
                    label { "Job file, as YAML or JSON"
                        textarea name="spec" rows="20" wrap="off" spellcheck="false" autocapitalize="off" required { (text) }
                    }
                    p.acts { button.main value="submit" { "Submit" } button value="check" { "Check" } }
                }
                output aria-live="polite" { p.soft { "Check says where the job could run, and submits nothing." } }
            }
        }
    }
}
