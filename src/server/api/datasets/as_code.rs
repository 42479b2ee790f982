//! Refuses a job that names the tree of a restricted dataset as its code, which is copied wherever the job may run.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use futures::StreamExt;
use starling_base::TreeId;
use starling_model::dataset::Dataset;
use starling_model::files::Restriction;
use starling_model::spec::PlacementSpec;
use tokio::sync::Mutex;

use super::submit::LOOKUP_WITHIN;
use crate::api::files::error;
use crate::api::{Api, ApiError, ApiResult};
use crate::objects;

/// The most datasets that one submit reads at once.
const READS_MAX: usize = 64;

/// Each dataset's object version and restriction as last read, so that a submit reads only those that could forbid it.
#[derive(Default)]
pub struct Restrictions(Mutex<BTreeMap<String, (u64, Restriction)>>);

impl Restrictions {
    /// Fails if `code` is a version of a dataset whose restriction `placement` could leave, or if a dataset that is known to
    /// have such a restriction cannot be read.
    pub async fn check(&self, api: &Api, code: TreeId, placement: &PlacementSpec) -> ApiResult<()> {
        let peer = &*api.handle;
        let mut catalog = objects::known::<Dataset>(peer).await?;
        {
            let mut seen = self.0.lock().await;
            seen.retain(|name, _| catalog.contains_key(name));
            catalog.retain(|name, newest| {
                !seen.get(name).is_some_and(|(version, to)| *version >= *newest && is_inside(placement, to))
            });
        }
        let names: Vec<String> = catalog.into_keys().collect();
        let reads = futures::stream::iter(names).map(|name| async move {
            let read = tokio::time::timeout(LOOKUP_WITHIN, objects::get::<Dataset>(peer, &name)).await;
            (read.ok().and_then(Result::ok), name)
        });
        let mut reads = std::pin::pin!(reads.buffer_unordered(READS_MAX));
        while let Some((read, name)) = reads.next().await {
            let mut seen = self.0.lock().await;
            match read {
                Some(Some(dataset)) => {
                    let to = &dataset.restriction;
                    seen.insert(name.clone(), (dataset.version, to.clone()));
                    if !is_inside(placement, to)
                        && dataset.versions().any(|(_, stored)| stored.tree.id == code)
                    {
                        let mistake = match api.sees_shared(&dataset.tenant) {
                            true => format!(
                                "code: this is dataset {name}, which is restricted to {to}: name it under data instead"
                            ),
                            false => {
                                format!("code: this is another tenant's dataset, which is restricted to {to}")
                            }
                        };
                        return Err(ApiError::InvalidSpec(vec![mistake]));
                    }
                }
                None if seen.get(&name).is_some_and(|(_, to)| !is_inside(placement, to)) => {
                    let which = match api.principal().sees_all() {
                        true => format!("restricted dataset {name}"),
                        false => "a restricted dataset".into(),
                    };
                    let message =
                        format!("{which} cannot be read, so the job's code cannot be checked against it");
                    let hint = "see `starling doctor` and submit again, or keep the job's placement inside that restriction";
                    return Err(error(StatusCode::SERVICE_UNAVAILABLE, "code_not_stored", message, hint));
                }
                // A mesh without restrictions must take jobs while a dataset's replicas are down.
                Some(None) | None => {}
            }
        }
        Ok(())
    }
}

/// Whether every cluster that the placement allows is inside the restriction.
fn is_inside(placement: &PlacementSpec, to: &Restriction) -> bool {
    let regions = &placement.regions;
    (to.regions.is_empty()
        || (!regions.is_empty() && regions.iter().all(|region| to.regions.contains(region))))
        && to.compliance.iter().all(|domain| placement.compliance.contains(domain))
}

#[cfg(test)]
mod tests {
    use starling_base::{Bytes, WallTime};
    use starling_model::dataset::Version;
    use starling_model::files::Tree;
    use starling_model::object::{Draft, TreeEdit};

    use super::*;
    use crate::fake::{Fake, name};

    #[tokio::test]
    async fn a_restricted_dataset_is_code_only_inside_and_an_unreadable_one_stops_the_job() {
        let (fake, restrictions) = (Fake::new("a"), Restrictions::default());
        let api = Api::new(fake.clone(), Default::default());
        let stranger = api.with_access(crate::api::access::Access::nobody());
        let region = |name: &str| Restriction { regions: vec![name.to_owned()], compliance: Vec::new() };
        let tree = Tree { id: TreeId::from_bytes([1; 32]), files: 1, bytes: Bytes(1) };
        let versions = vec![Version { number: 1, created_at: WallTime(9), source: None }];
        let mut draft = Draft::new("team", Dataset { copies: 1, last: 1, versions, removed: false });
        draft.restriction = region("eu");
        draft.trees.push(TreeEdit::Add { version: 1, tree, source: name("a"), copies: 1, in_place: false });
        objects::create(&*fake, "scans", draft).await.expect("created");

        let (other, anywhere) = (TreeId::from_bytes([2; 32]), PlacementSpec::default());
        let (eu, us) = (region("eu").placement(), region("us").placement());
        restrictions.check(&api, tree.id, &eu).await.expect("it stays inside");
        restrictions.check(&api, other, &anywhere).await.expect("it is other code");
        for outside in [&anywhere, &us] {
            let refusal = restrictions.check(&api, tree.id, outside).await.expect_err("it could leave");
            assert_eq!(refusal.code(), "invalid_spec");
            let hidden = restrictions.check(&stranger, tree.id, outside).await.expect_err("it could leave");
            assert_eq!([refusal, hidden].map(|error| format!("{error:?}").contains("scans")), [true, false]);
        }

        for record in fake.state.lock().expect("state").objects.values_mut() {
            record.content.as_mut().expect("it exists").body = "unreadable".into();
        }
        let refusal = restrictions.check(&api, tree.id, &anywhere).await.expect_err("it is unchecked");
        assert_eq!(refusal.code(), "code_not_stored");
        let hidden = restrictions.check(&stranger, tree.id, &anywhere).await.expect_err("it is unchecked");
        assert_eq!([refusal, hidden].map(|error| format!("{error:?}").contains("scans")), [true, false]);
        restrictions.check(&api, tree.id, &eu).await.expect("it stays inside");
    }
}
