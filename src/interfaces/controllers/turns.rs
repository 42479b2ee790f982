//! A tenant's choice that its submitters take turns.

use std::collections::BTreeSet;

use starling_model::mesh::feature::Feature;
use starling_model::object::{Draft, Edit, Object};
use starling_model::quotas::turns::TakesTurns;
use starling_peering::PeerHandle;

use crate::{Error, Result, objects};

/// Fails while a member would ignore the choice.
pub fn require_support(peer: &dyn PeerHandle) -> Result<()> {
    match peer.view().members.values().find(|member| member.supports(Feature::Turns).is_no()) {
        Some(older) => {
            Err(Error::Conflict(format!("{} would ignore take_turns; upgrade it first", older.peer)))
        }
        None => Ok(()),
    }
}

/// Makes the choice, or takes it back.
pub async fn set(peer: &dyn PeerHandle, tenant: &str, takes_turns: bool) -> Result<()> {
    let edit = |current: Option<&Object<TakesTurns>>| {
        Ok(match (takes_turns, current) {
            (true, None) => Edit::Put(Draft::new(tenant, TakesTurns {})),
            (false, Some(_)) => Edit::Delete,
            _ => Edit::Keep,
        })
    };
    objects::update::<_, Error>(peer, tenant, edit).await.map(drop)
}

/// The wanted tenants that have made the choice, according to the catalog by which this peer also schedules.
pub async fn list(peer: &dyn PeerHandle, is_wanted: impl Fn(&str) -> bool) -> Result<BTreeSet<String>> {
    Ok(objects::known::<TakesTurns>(peer).await?.into_keys().filter(|tenant| is_wanted(tenant)).collect())
}
