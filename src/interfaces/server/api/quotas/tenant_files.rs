//! Adds what the tenants' files take on all clusters' disks to the answers about tenants.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::State;
use starling_base::CompactSort;
use starling_client::documents::{TenantDocument, TenantList, WithFiles};
use starling_controllers::{idle, turns};
use starling_protocol::api::ClientError;

use super::tenants::{self, ask_clusters};
use crate::api::request::input::PathSegment;
use crate::api::{Api, ApiError, ApiResult};

async fn everywhere(api: &Api) -> WithFiles<()> {
    let mut all = WithFiles {
        quotas: (),
        files: tenants::files_here(api),
        files_uncounted: Vec::new(),
        stop_when_idle_ms: BTreeMap::new(),
        stop_when_idle_unreadable: Vec::new(),
        take_turns: BTreeSet::new(),
    };
    let (answers, silent) = ask_clusters(api).await;
    all.files_uncounted = silent;
    for (peer, answer) in answers {
        let Some(files) = answer.files else {
            all.files_uncounted.push(peer);
            continue;
        };
        for (tenant, there) in files.into_iter().filter(|(tenant, _)| api.sees_shared(tenant)) {
            let sum = all.files.entry(tenant).or_default();
            sum.job_bytes = sum.job_bytes.saturating_add(there.job_bytes);
            sum.dataset_bytes = sum.dataset_bytes.saturating_add(there.dataset_bytes);
            sum.over_share_at.extend((!there.over_share_at.is_empty()).then(|| peer.clone()));
        }
    }
    all.files_uncounted.compact_sort();
    for files in all.files.values_mut() {
        files.over_share_at.compact_sort();
    }
    all
}

/// `GET /v1/tenants`
pub async fn list(State(api): State<Api>) -> ApiResult<Json<WithFiles<TenantList>>> {
    let idle = idle::list_readable(&*api.handle, |tenant| api.sees_shared(tenant));
    let (quotas, all, idle) = tokio::join!(tenants::list(State(api.clone())), everywhere(&api), idle);
    let (stop_when_idle_ms, stop_when_idle_unreadable) = idle?;
    let mut quotas = quotas?.0;
    let take_turns = turns::list(&*api.handle, |tenant| api.sees_shared(tenant)).await?;
    for name in stop_when_idle_ms.keys().chain(&stop_when_idle_unreadable).chain(&take_turns) {
        if quotas.tenants.iter().all(|listed| listed.tenant != *name) {
            quotas.tenants.push(TenantDocument { tenant: name.clone(), ..TenantDocument::default() });
        }
    }
    Ok(Json(WithFiles {
        quotas,
        files: all.files,
        files_uncounted: all.files_uncounted,
        stop_when_idle_ms,
        stop_when_idle_unreadable,
        take_turns,
    }))
}

/// `GET /v1/tenants/{name}`
pub async fn show(State(api): State<Api>, tenant: PathSegment) -> ApiResult<Json<WithFiles<TenantDocument>>> {
    let name = tenant.0.clone();
    let (quota, mut all) = tokio::join!(tenants::show(State(api.clone()), tenant), everywhere(&api));
    all.files.retain(|tenant, _| *tenant == name);
    let stop_when_idle_ms =
        idle::list(&*api.handle, |tenant| tenant == name && api.sees_shared(tenant)).await?;
    let take_turns = turns::list(&*api.handle, |tenant| tenant == name && api.sees_shared(tenant)).await?;
    let quotas = match quota {
        Err(ApiError::Core(ClientError::NoSuchTenant(_)))
            if !all.files.is_empty() || !stop_when_idle_ms.is_empty() || !take_turns.is_empty() =>
        {
            TenantDocument { tenant: name, ..TenantDocument::default() }
        }
        quota => quota?.0,
    };
    Ok(Json(WithFiles {
        quotas,
        files: all.files,
        files_uncounted: all.files_uncounted,
        stop_when_idle_ms,
        stop_when_idle_unreadable: Vec::new(),
        take_turns,
    }))
}
