//! The doctor's check of stored files: trees that are lost, unreadable or short of copies.

use std::collections::BTreeMap;

use starling_base::PeerName;
use starling_client::documents::{Finding, Weight};
use starling_model::files::CopyFault;
use starling_model::report::{Liveness, View};
use starling_protocol::diagnosis::Diagnosis;

use super::{few, finding, ok};

/// Judges this peer's own records, and what the other members gossip about theirs.
pub(super) fn check(view: &View, me: &PeerName, own: &Diagnosis) -> Vec<Finding> {
    let others = view.members.values().filter(|m| m.peer != *me && m.liveness == Liveness::Alive);
    let alerts =
        others.filter_map(|member| member.report.as_ref()?.alerts.as_ref()).flat_map(|told| &told.own);
    let told = alerts
        .filter_map(|alert| Some((CopyFault::of_alert(alert.kind, &alert.subject)?, alert.text.clone())));
    let mut texts: BTreeMap<CopyFault, Vec<String>> = BTreeMap::new();
    for (fault, text) in own.storage.faults.sentences().chain(told) {
        texts.entry(fault).or_default().push(text);
    }
    if texts.is_empty() {
        return vec![ok("files", "no stored files are known to be lost or short of copies")];
    }
    let describe = |(fault, texts): (CopyFault, Vec<String>)| {
        let weight = if fault == CopyFault::Short { Weight::Warn } else { Weight::Bad };
        finding(weight, "files", few(texts), fault.todo())
    };
    texts.into_iter().map(describe).collect()
}
