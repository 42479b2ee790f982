//! The panel of a job's page that shows its code and lists its outputs for download.

use std::time::Duration;

use starling_base::Bytes;
use starling_client::documents::{JobDocument, OutputDocument, OutputList, OutputsState};
use starling_model::JobRecord;

use super::html::{cut, esc, number, panel};
use crate::api::Api;
use crate::api::files::download::listing;

/// How many output files are listed.
const FILES_SHOWN: usize = 200;
/// The page is shown without the list if no holder answers within this time.
const LIST_WITHIN: Duration = Duration::from_secs(5);

/// The panel; empty for a job without code and outputs.
pub(super) async fn files(api: &Api, record: &JobRecord, job: &JobDocument) -> String {
    let Some(files) = job.files.as_ref().filter(|files| files.outputs_state != OutputsState::NotKept) else {
        return String::new();
    };
    let code = files.code.iter().map(|code| format!("<dt>Code</dt><dd>{}</dd>", esc(&code.words())));
    let remarks = files.outputs_problem.iter().chain(&files.outputs_note);
    let mut body = format!(
        "<dl class=facts>{}<dt>Outputs</dt><dd>{}</dd></dl>{}",
        code.collect::<String>(),
        esc(&files.outputs_words()),
        remarks.map(|remark| format!("<p class=late>{}</p>", esc(remark))).collect::<String>(),
    );
    if files.outputs.is_some() && files.outputs_state != OutputsState::Lost {
        body += &match tokio::time::timeout(LIST_WITHIN, listing(api, record, 0, FILES_SHOWN)).await {
            Ok(Ok(list)) => table(&list),
            Ok(Err(error)) => format!("<p class=late>{}</p>", esc(&error.to_string())),
            Err(_) => "<p class=late>The clusters that keep the outputs did not answer in time.</p>".into(),
        };
    }
    let fetchable = files.outputs.is_some() || files.outputs_state == OutputsState::InParts;
    let note = format!("<code>starling get {}</code> downloads all outputs", job.id.short());
    panel("Files", if fetchable { &note } else { "" }, &body)
}

fn table(list: &OutputList) -> String {
    let rows: String = list.files.iter().map(row).collect();
    let more = match list.total.saturating_sub(list.files.len() as u64) {
        0 => String::new(),
        more => format!("<p class=soft>{} more files are not listed.</p>", number(more)),
    };
    format!(
        "<div class=scroll><table><thead><tr><th scope=col>Output</th><th scope=col class=n>Size</th></tr></thead>\
         <tbody>{rows}</tbody></table></div>{more}"
    )
}

fn row(file: &OutputDocument) -> String {
    let path = cut(&file.path, 200);
    let Some(url) = &file.url else {
        let target = cut(file.link.as_deref().unwrap_or_default(), 200);
        return format!("<tr><td>{path} <span class=soft>links to {target}</span></td><td></td></tr>");
    };
    let name = esc(file.path.rsplit('/').next().unwrap_or_default());
    let size = Bytes(file.bytes);
    format!(
        "<tr><td><a href=\"{}\" download=\"{name}\">{path}</a></td><td class=n>{size}</td></tr>",
        esc(url)
    )
}
