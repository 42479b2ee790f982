//! `starling export`: prints what the caller sees of the mesh's configuration, in the form that `starling apply` reads.

use clap::Args;
use clap::builder::PossibleValuesParser;
use serde_json::json;
use starling_base::CompactSort;
use starling_client::documents::*;
use starling_model::users::Role;
use starling_os::say;

use super::dataset::{self, Dataset};
use super::files::KINDS;
use super::reservation::{self, Reservation};
use super::tenant::{self, Tenant};
use super::user::{self, User};
use super::{pool, service};
use crate::output::incomplete;
use crate::{CommandContext, CommandResult, Failure, Reply, exit, plain};

/// `starling export`.
#[derive(Debug, Clone, Args)]
pub struct ExportArgs {
    /// Print only objects of these kinds (repeatable)
    #[arg(long, value_name = "KIND", value_delimiter = ',', ignore_case = true, value_parser = PossibleValuesParser::new(KINDS))]
    kind: Vec<String>,
}

/// The objects of one kind.
#[derive(Default)]
pub struct Exported {
    /// Each object's name and YAML text.
    pub objects: Vec<(String, String)>,
    /// Some may be missing, because their records could not be read.
    partial: bool,
}

pub async fn export(ctx: &CommandContext, args: ExportArgs) -> CommandResult {
    let is_named = |kind: &str| args.kind.iter().any(|named| named.eq_ignore_ascii_case(kind));
    let me: WhoAmI = ctx.client.get("/v1/whoami").await?;
    let mut objects = Vec::new();
    let mut texts = Vec::new();
    let mut complete = true;
    for kind in KINDS.into_iter().filter(|kind| args.kind.is_empty() || is_named(kind)) {
        if me.role != Role::Admin && [user::KIND, pool::KIND].contains(&kind) {
            say!("starling: {kind} is left out, because only administrators see all of it");
            continue;
        }
        let mut exported = of_kind(ctx, kind).await?;
        if exported.partial {
            say!(
                "starling: warning: some objects of kind {kind} may be missing, because peers do not answer"
            );
            complete = false;
        }
        // A stable order keeps the differences between two exports small.
        exported.objects.compact_sort();
        for (name, yaml) in exported.objects {
            objects.push(json!({ "kind": kind, "name": name, "yaml": yaml }));
            texts.push(yaml);
        }
    }
    let reply = Reply::new(&json!({ "objects": objects, "complete": complete }), texts.join("---\n"));
    Ok(reply.with_code(if complete { exit::OK } else { exit::PARTIAL }))
}

pub async fn of_kind(ctx: &CommandContext, kind: &str) -> Result<Exported, Failure> {
    let client = &ctx.client;
    let mut found = Exported::default();
    match kind {
        user::KIND => {
            let UserList { users } = client.get("/v1/users").await?;
            found
                .objects
                .extend(users.into_iter().map(User::of).map(|user| (user.name.clone(), user.yaml())));
        }
        pool::KIND => {
            let PoolDocument { pool, .. } = client.get("/v1/pool").await?;
            found.objects.extend(pool.map(|divided| (divided.name.clone(), pool::yaml(&divided))));
        }
        tenant::KIND => {
            let WithFiles {
                quotas: TenantList { tenants },
                stop_when_idle_ms,
                stop_when_idle_unreadable,
                take_turns,
                ..
            } = client.get("/v1/tenants").await?;
            let pool = client.get("/v1/pool").await?;
            // A tenant whose idle limit could not be read is left out, because applying it would remove that limit.
            found.partial = !stop_when_idle_unreadable.is_empty();
            let tenants = tenants.into_iter().filter(|one| !stop_when_idle_unreadable.contains(&one.tenant));
            let tenants = tenants.filter_map(|tenant| Tenant::of(tenant, &stop_when_idle_ms, &take_turns));
            found.objects.extend(tenants.map(|tenant| (tenant.name.clone(), tenant.yaml(&pool))));
        }
        dataset::KIND => {
            let DatasetList { datasets, unreadable, complete } = client.get("/v1/datasets").await?;
            found.objects.extend(datasets.iter().map(|one| (one.name.clone(), Dataset::of(one).yaml())));
            found.partial = !complete || !unreadable.is_empty();
        }
        reservation::KIND => {
            let list = reservation::current(ctx).await?;
            found
                .objects
                .extend(list.reservations.iter().map(|one| (one.name.clone(), Reservation::of(one).yaml())));
            found.partial = list.truncated || !list.unanswered.is_empty();
            if !list.unanswered.is_empty() {
                say!("starling: reservations: {}", incomplete(&list.unanswered));
            }
        }
        _ => {
            let ServiceList { services, complete } = client.get("/v1/services").await?;
            found.partial = !complete;
            for ServiceDocument { name, .. } in
                services.into_iter().filter(|one| one.state != ServiceState::Deleting)
            {
                let ServiceFileDocument { file, redacted, .. } =
                    client.get(&format!("/v1/services/{name}/file")).await?;
                if redacted {
                    say!(
                        "starling: warning: {} {} has credentials, which are left out",
                        service::KIND,
                        plain(&name)
                    );
                }
                found.objects.push((name, file));
            }
        }
    }
    Ok(found)
}
