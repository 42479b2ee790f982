//! The cells that every table of jobs has, and the buttons for its selected rows.

use maud::{Markup, html};
use starling_client::documents::JobDetails;
use starling_model::JobState;
use starling_server::api::Api;

use crate::chart::CURVES_MAX;
use crate::html::{self, cut};

/// The buttons for the selected jobs, which `forms.js` keeps up to date.
pub(crate) fn selection(api: &Api, may_control: bool) -> Markup {
    html! {
        div id="selection" data-key={ "selection-" (may_control) } data-keep {
            label { input type="checkbox"; " " span { "Select all" } }
            button type="button" data-compare=(CURVES_MAX) disabled { "Compare" }
            @if may_control {
                button.danger type="button" data-each="cancel" disabled { "Cancel…" }
                @if api.own_cluster().is_none() { button.danger type="button" data-each="delete" disabled { "Delete…" } }
            }
        }
    }
}

/// The cell that selects a job. Its label names the job in the dialogs too.
pub(crate) fn checkbox(api: &Api, job: &JobDetails) -> Markup {
    html! {
        td.tight.pick {
            input type="checkbox" value=(job.id) aria-label={
                (cut(&job.name, 48)) " (" (job.id.short())
                @if let Some(user) = &job.submitted_by && api.handle.has_users() { ", of " (html::user(user, 24)) }
                ")"
            };
        }
    }
}

/// A job's name, linked to its page.
pub(crate) fn name(job: &JobDetails) -> Markup {
    html! { a.name href={ "/jobs/" (job.id) } { (cut(&job.name, 48)) } }
}

/// Why a job is in its state. It is empty if the job simply runs or has succeeded, which other columns say.
pub(crate) fn reason(job: &JobDetails) -> String {
    let summary = job.summary();
    let is_routine = matches!(job.state, JobState::Running | JobState::Succeeded)
        && summary == job.reason
        && !job.is_paused()
        && job.array.is_none()
        && job.cause.is_none()
        && job.cancelled_by.is_none()
        && job.attempts.last().is_none_or(|attempt| attempt.note.is_none());
    if is_routine { String::new() } else { cut(&summary, 140) }
}
