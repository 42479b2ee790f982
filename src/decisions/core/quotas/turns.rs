//! Knows the tenants whose submitters take turns. The set follows this peer's catalog of objects.

use super::*;

impl Quota {
    /// The tenants whose submitters take turns.
    pub(crate) fn taking_turns(&self) -> &BTreeSet<String> {
        &self.turns
    }

    /// Replaces those tenants, and returns whether they have changed.
    pub(crate) fn set_taking_turns(&mut self, tenants: BTreeSet<String>) -> bool {
        std::mem::replace(&mut self.turns, tenants) != self.turns
    }

    /// The name under which a job takes turns, if its tenant has chosen that.
    pub(crate) fn submitter_of<'a>(&self, spec: &'a JobSpec) -> Option<&'a str> {
        self.turns.contains(&spec.tenant).then(|| spec.submitted_by.as_deref().unwrap_or("an unnamed caller"))
    }

    /// Adds that name to a placement request's terms.
    pub(crate) fn with_submitter(&self, spec: &JobSpec, mut terms: Terms) -> Terms {
        if let Some(submitter) = self.submitter_of(spec) {
            terms.needs.get_or_insert_default().submitter = Some(submitter.into());
        }
        terms
    }

    /// The clusters that a tenant's quota record listed when it was last seen.
    pub(crate) fn share_holders(&self, tenant: &str) -> impl Iterator<Item = &PeerName> + use<'_> {
        self.seen.get(tenant).into_iter().flat_map(|ledger| &ledger.shares).map(|share| &share.home.peer)
    }
}
