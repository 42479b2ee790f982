//! `starling sso`: sets up single sign-on for the whole mesh, and suspends the provider's users.

use axum::http::Method;
use clap::{Args, Subcommand};
use serde_json::json;
use starling_client::client::escape;
use starling_client::documents::{SsoDocument, SsoMapping, SsoSettings, wall_now};
use starling_model::access::{MEMBER_PRIORITY_MAX, Role};

use super::output::count;
use super::{Asking, CommandResult, Reply, Table, brief, plain};

const SETTINGS: &str = "/v1/sso/settings";

/// `starling sso`.
#[derive(Debug, Clone, Subcommand)]
pub enum SsoCommand {
    /// Set up single sign-on, or replace all of its settings
    Set(Box<SetArgs>),
    /// Show the settings, the suspended users, and whether this peer has the provider's keys
    Show,
    /// Turn single sign-on off, which ends all of its tokens
    Rm,
    /// Refuse a user's tokens at once, whatever the provider says
    Suspend {
        /// The user's name or subject, with or without `sso:`
        name: String,
    },
    /// Lift a user's suspension
    Resume {
        /// The name under which the user was suspended
        name: String,
    },
}

/// `starling sso set`.
#[derive(Debug, Clone, Args)]
pub struct SetArgs {
    /// The OpenID Connect provider's issuer URL
    #[arg(long, value_name = "URL")]
    issuer: String,
    /// Id of the public client that is registered for Starling
    #[arg(long, value_name = "ID")]
    client_id: String,
    /// Rights of a group, such as ml=member:vision,speech or ops=admin (repeatable)
    #[arg(long, value_name = "GROUP=ROLE[:TENANTS]", value_parser = mapping)]
    group: Vec<SsoMapping>,
    /// Rights of a machine, by its token's subject; it needs no second factor (repeatable)
    #[arg(long, value_name = "SUBJECT=ROLE[:TENANTS]", value_parser = mapping)]
    machine: Vec<SsoMapping>,
    /// Audience of machines' access tokens, if it is not the client id
    #[arg(long)]
    audience: Option<String>,
    /// Further scope to request, such as groups (repeatable)
    #[arg(long)]
    scope: Vec<String>,
    /// Claim that holds a user's name; choose one that users cannot change
    #[arg(long, value_name = "CLAIM", default_value = "sub")]
    name_claim: String,
    /// Claim that holds a user's groups
    #[arg(long, value_name = "CLAIM", default_value = "groups")]
    groups_claim: String,
    /// Refuse users whose token does not show a multi-factor sign-in
    #[arg(long)]
    require_mfa: bool,
    /// Value of the acr claim that also counts as multi-factor (repeatable)
    #[arg(long, value_name = "VALUE", requires = "require_mfa")]
    acr: Vec<String>,
    /// Highest priority of members' jobs
    #[arg(long, value_name = "N", default_value_t = MEMBER_PRIORITY_MAX)]
    priority_max: u8,
}

/// A group's name may contain `=`, as a directory's `cn=ml,ou=groups` does.
fn mapping(text: &str) -> Result<SsoMapping, String> {
    let (name, rights) = text.rsplit_once('=').ok_or("write NAME=ROLE or NAME=ROLE:TENANT,TENANT")?;
    let (role, tenants) = rights.split_once(':').unwrap_or((rights, ""));
    let tenants = tenants.split(',').filter(|tenant| !tenant.is_empty()).map(str::to_owned).collect();
    Ok(SsoMapping { name: name.into(), role: role.parse()?, tenants })
}

/// `starling sso`
pub async fn sso(asking: &Asking, command: SsoCommand) -> CommandResult {
    let suspension = |name: &str| format!("/v1/sso/suspended/{}", escape(name));
    let (method, path, body) = match command {
        SsoCommand::Set(args) => {
            let args = *args;
            let settings = SsoSettings {
                issuer: args.issuer,
                client_id: args.client_id,
                audience: args.audience,
                scopes: args.scope,
                name_claim: args.name_claim,
                groups_claim: args.groups_claim,
                groups: args.group,
                machines: args.machine,
                require_mfa: args.require_mfa,
                acr: args.acr,
                priority_max: args.priority_max,
            };
            (
                Method::PUT,
                SETTINGS.into(),
                Some(("application/json", json!(settings).to_string().into_bytes())),
            )
        }
        SsoCommand::Show => (Method::GET, SETTINGS.into(), None),
        SsoCommand::Rm => (Method::DELETE, SETTINGS.into(), None),
        SsoCommand::Suspend { name } => (Method::PUT, suspension(&name), None),
        SsoCommand::Resume { name } => (Method::DELETE, suspension(&name), None),
    };
    let document: SsoDocument = asking.client.send(method, &path, body).await?;
    Ok(Reply::new(&document, text(asking, &document)))
}

fn text(asking: &Asking, document: &SsoDocument) -> String {
    let Some(settings) = &document.settings else { return "single sign-on is off\n".into() };
    let listed = |words: &[String]| (!words.is_empty()).then(|| words.join(", "));
    let age = document
        .keys_fetched_at_ms
        .map(|at| format!(", fetched {} ago", brief(wall_now().0.saturating_sub(at))));
    let facts = [
        ("issuer", Some(settings.issuer.clone())),
        ("client id", Some(settings.client_id.clone())),
        ("audience", settings.audience.clone()),
        ("more scopes", listed(&settings.scopes)),
        ("name claim", Some(settings.name_claim.clone())),
        ("groups claim", Some(settings.groups_claim.clone())),
        ("multi-factor", Some(if settings.require_mfa { "required" } else { "not required" }.to_owned())),
        ("acr", listed(&settings.acr)),
        ("priority", Some(format!("up to {}", settings.priority_max))),
        ("suspended", listed(&document.suspended)),
        ("this peer has", Some(count(document.keys, "signing key") + &age.unwrap_or_default())),
        ("problem", document.problem.clone()),
    ];
    let lines =
        facts.into_iter().filter_map(|(label, value)| Some(format!("{label:<14} {}\n", plain(&value?))));
    let mut table = Table::new(asking.style, &["KIND", "NAME", "ROLE", "TENANTS"]);
    for (kind, mappings) in [("group", &settings.groups), ("machine", &settings.machines)] {
        for SsoMapping { name, role, tenants } in mappings {
            let tenants = if *role == Role::Admin {
                "*".to_owned()
            } else {
                Vec::from_iter(tenants.clone()).join(", ")
            };
            table.row([kind.to_owned(), plain(name), role.to_string(), plain(&tenants)]);
        }
    }
    format!("{}\n{}", lines.collect::<String>(), table.render())
}
