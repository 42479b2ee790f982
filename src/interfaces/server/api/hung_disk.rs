//! What the API says about a peer that has stepped aside because its disk hangs.

use axum::http::StatusCode;
use starling_base::PeerName;
use starling_client::documents::{Finding, Weight};
use starling_model::report::View;
use starling_model::stop_cause::disk_hangs;

use super::{Api, ApiError};

/// Whether this member has stepped aside.
pub(super) fn at(view: &View, peer: &PeerName) -> bool {
    view.members.get(peer).is_some_and(|member| disk_hangs(member.report.as_deref()))
}

/// The answer to a request that needs this peer's disk, while that hangs. Clients try another peer after `shut_out`.
pub(super) fn refusal(api: &Api) -> Option<ApiError> {
    if !at(&api.handle.view(), &api.name) {
        return None;
    }
    let message = format!("{} has stepped aside, because the disk of its state folder hangs", api.name);
    let hint = "nothing was changed; the other peers go on without it, and it returns by itself when that disk answers";
    Some(super::files::error(StatusCode::SERVICE_UNAVAILABLE, "shut_out", message, hint))
}

/// The findings of `doctor`.
pub(super) fn findings(view: &View) -> impl Iterator<Item = Finding> {
    view.members.keys().filter(|peer| at(view, peer)).map(|peer| Finding {
        weight: Weight::Bad,
        about: "disk".into(),
        text: format!("{peer} has stepped aside, because the disk of its state folder hangs"),
        todo: "Check that disk, or the server of that volume. The peer's jobs restart elsewhere if there is room, and it \
               returns by itself when the disk answers."
            .into(),
    })
}
