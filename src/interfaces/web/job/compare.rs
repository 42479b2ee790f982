//! Renders `GET /compare`: any jobs in the table and the curves of an array's page, and what differs between them.

use axum::extract::State;
use axum::response::Response;
use futures::future::join_all;
use maud::{Markup, html};
use starling_base::{CompactSort, JobId};
use starling_client::documents::JobDetails;
use starling_model::JobRecord;
use starling_model::spec::sweep::script::GeneratedScript;
use starling_protocol::api::{ClientError, JobFilter};
use starling_server::api::files::code;
use starling_server::api::record::resolve;
use starling_server::api::request::input::Q;
use starling_server::api::{Api, ApiError};
use starling_server::memory::listing;

use super::differences::{self, CODES_MAX, FILES_MAX};
use super::file::JobFile;
use super::order::{self, Row};
use super::parts::compared;
use super::query::JobQuery;
use crate::chart::CURVES_MAX;
use crate::html::{self, count, cut, panel, sentence};
use crate::layout::{Page, answer};
use crate::notices::{fetched_now, isolated};
use crate::{COMPARE, check_filters};

/// The jobs in a list that is separated by commas.
fn references<'a>(lists: &[&'a str], most: usize) -> Result<Vec<&'a str>, ApiError> {
    let all =
        lists.iter().copied().flat_map(|list| list.split(',')).map(str::trim).filter(|job| !job.is_empty());
    let all: Vec<&str> = all.take(most + 1).collect();
    if all.len() > most {
        return Err(ApiError::BadRequest(format!("at most {most} jobs can be compared; select fewer")));
    }
    for job in &all {
        check_filters(&[&(*job).to_owned()])?;
    }
    Ok(all)
}

/// Reads a record with the caller's rights, so another tenant's job is not found.
async fn find(api: &Api, reference: &str) -> Result<JobRecord, ApiError> {
    resolve::get(api, Box::pin(resolve::resolve(api, reference)).await?).await
}

/// The jobs of an array or the groups of a job, as far as they exist. Any other job has none.
async fn parts_of(api: &Api, record: &JobRecord) -> Result<Vec<JobId>, ApiError> {
    if record.spec.array.is_none() {
        let job = api.job_document(record, false);
        return Ok(job.groups.iter().filter(|group| group.cluster.is_some()).map(|group| group.id).collect());
    }
    let list = listing::jobs(api, JobFilter { array: Some(record.id()), ..JobFilter::default() }).await?;
    let mut jobs: Vec<&JobDetails> = list.jobs.iter().filter(|job| job.array_of.is_some()).collect();
    jobs.compact_sort_by_key(|job| job.array_of.as_ref().map(|of| of.index));
    Ok(jobs.iter().map(|job| job.id).collect())
}

/// What an address stands for.
#[derive(Default)]
struct Selection {
    /// The jobs of the address, by id if they were found: a name may mean another job tomorrow, or to a colleague.
    references: Vec<String>,
    records: Vec<JobRecord>,
    problems: Vec<String>,
    /// Whether a later look may find other jobs.
    may_change: bool,
}

impl Selection {
    async fn of(api: &Api, query: &JobQuery) -> Result<Self, ApiError> {
        let asked = references(&[&query.jobs, &query.add], CURVES_MAX)?;
        let found = join_all(asked.iter().map(|reference| find(api, reference))).await;
        let mut this = Self::default();
        let mut parts = Vec::new();
        for (reference, record) in asked.into_iter().zip(found) {
            let Some(record) = this.note(reference, record) else {
                // A job may be out of reach only for a while, but a mistyped addition is forgotten.
                if reference != query.add.trim() {
                    this.references.push(reference.into());
                }
                continue;
            };
            if this.references.contains(&record.id().to_string()) {
                continue;
            }
            this.references.push(record.id().to_string());
            let own = parts_of(api, &record).await?;
            this.may_change |= !record.state.is_final();
            if own.is_empty() {
                this.records.push(record);
            }
            parts.extend(own);
        }
        parts.retain(|id| this.records.iter().all(|record| record.id() != *id));
        let room = CURVES_MAX - this.records.len();
        if parts.len() > room {
            this.problems.push(format!(
                "A comparison has at most {CURVES_MAX} jobs, so it leaves out {} of the arrays or groups. Select among those on their own pages.",
                count((parts.len() - room) as u64, "job")
            ));
            parts.truncate(room);
        }
        let found = join_all(parts.iter().map(|id| resolve::get(api, *id))).await;
        for (id, record) in parts.iter().zip(found) {
            let record = this.note(&id.short(), record);
            this.records.extend(record);
        }
        Ok(this)
    }

    fn note(&mut self, reference: &str, found: Result<JobRecord, ApiError>) -> Option<JobRecord> {
        if let Err(error) = &found {
            let why = match error {
                ApiError::NoJob(_) | ApiError::Core(ClientError::NoSuchJob(_)) => {
                    "It does not exist, or belongs to a tenant that you cannot see.".to_owned()
                }
                _ => sentence(&error.to_string()),
            };
            self.problems.push(format!("The job {} is left out. {why}", cut(reference, 48)));
            self.may_change = true;
        }
        found.ok()
    }
}

/// A job's name, and its id too if another job has the same name.
fn label(record: &JobRecord, all: &[JobRecord]) -> String {
    let name = cut(&record.spec.name, 32);
    if all.iter().any(|other| other.id() != record.id() && cut(&other.spec.name, 32) == name) {
        format!("{name} ({})", record.id().short())
    } else {
        name
    }
}

/// The view.
pub async fn compare(State(api): State<Api>, query: Result<Q<JobQuery>, ApiError>) -> Response {
    let page = async { Box::pin(render(&api, query?.0)).await };
    answer(&api, "/jobs", page.await)
}

async fn render(api: &Api, mut query: JobQuery) -> Result<Page, ApiError> {
    query.check()?;
    let Selection { references, records, problems, may_change } = Selection::of(api, &query).await?;
    query.path = COMPARE.into();
    query.jobs = references.join(",");
    let jobs: Vec<JobDetails> = records.iter().map(|record| api.job_document(record, false)).collect();
    let mut rows = Vec::new();
    let mut settings = Vec::new();
    for (record, job) in records.iter().zip(&jobs) {
        let file = JobFile::of(&record.spec);
        let script = file.command.as_deref().and_then(GeneratedScript::read);
        let label = label(record, &records);
        settings.push(differences::Settings::of(record, &label, &file, script.as_ref()));
        rows.push(Row { label, job, parameters: job.parameters.clone() });
    }
    let names = order::parameter_names(&rows);
    order::sort(api, &mut rows, &names, &query.sort).await;
    let (table, charts, has_all) = compared(api, ("Name", "name"), &rows, &names, &query).await;
    let body = html! {
        div.head { h1 { "Compare " (count(rows.len() as u64, "job")) } (add(&query)) }
        div.slot { (isolated(api)) @for problem in &problems { div.notice.warn role="status" { (problem) } } }
        div.slot { (charts) }
        @if rows.is_empty() {
            section.panel { p { "Select jobs in " a href="/jobs" { "the list" } " and press Compare, or add them above." } }
        } @else {
            (panel("Jobs", fetched_now(), table))
        }
        div.slot { @if rows.len() > 1 { (differences::panels(&settings, &records)) } }
    };
    let is_final = has_all && !may_change && jobs.iter().all(JobDetails::is_settled);
    Ok(Page { title: "Comparison".into(), live: if is_final { "" } else { "jobs tick" }, body })
}

fn add(query: &JobQuery) -> Markup {
    html! {
        form.find.acts.add action=(COMPARE) data-enter data-key={ "add " (query.jobs) } {
            (html::search("add", "", "Add a job by name or id"))
            button { "Add" }
            @for (name, value) in query.choices() { input type="hidden" name=(name) value=(value); }
        }
    }
}

/// The files in which some jobs' code differs. A comparison fetches this view once, and not with every refresh.
pub async fn files(State(api): State<Api>, query: Result<Q<JobQuery>, ApiError>) -> Response {
    let page = async {
        let Q(query) = query?;
        let mut records = Vec::new();
        for reference in references(&[&query.jobs], CODES_MAX)? {
            records.push(find(&api, reference).await?);
        }
        let found = Box::pin(code::differences(&api, &records, FILES_MAX)).await?;
        let labels: Vec<String> = records.iter().map(|record| label(record, &records)).collect();
        let title = "Files that differ";
        let body = html! {
            div.head { h1 { (title) } }
            section.panel data-part { (differences::files(&records, &labels, &found)) }
        };
        Ok(Page { title: title.into(), live: "", body })
    };
    answer(&api, "/jobs", page.await)
}
