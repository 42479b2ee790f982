//! `starling login`, `logout`, `whoami` and `context`: signs in to a mesh, and keeps what later commands need for it.

mod trust;

use crate::connect::contexts::Context;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use starling_client::documents::{EndpointDetails, SsoOfferDetails, WhoAmI, wall_now};
use starling_client::oidc::TOKEN_BYTES_MAX;
use starling_model::input::words;
use starling_model::users::Role;
use starling_os::say;

use crate::output::count;
use crate::{CommandContext, CommandResult, Failure, Global, Reply, Style, Table, brief, connect, plain};

/// `starling login`.
#[derive(Debug, Clone, Args)]
pub struct LoginArgs {
    /// API addresses of one or more peers, as HOST[:PORT], with #KEY to insist on one peer (default: those of the context); a token or an invitation may stand among them
    #[arg(value_name = "PEER")]
    peers: Vec<String>,
    /// SHA-256 fingerprint of the mesh's root certificate, as `starling trust show` prints it
    #[arg(long, value_name = "HEX", value_parser = trust::fingerprint)]
    fingerprint: Option<String>,
    /// Log in as an administrator: send the token only to peers that prove to hold the CA key
    #[arg(long)]
    admin: bool,
    /// Tenant of your jobs and services that name none, if you belong to several
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,
}

/// `starling context`.
#[derive(Debug, Clone, Subcommand)]
pub enum ContextCommand {
    /// List the saved contexts
    List,
    /// Make a context the current one
    Use {
        /// Name of the context
        name: String,
    },
    /// Log out of a context, and delete it
    Rm {
        /// Name of the context
        name: String,
    },
}

/// Whether the caller administers only a cluster that joined with `--no-admit`.
async fn is_cluster_administrator(ctx: &CommandContext) -> bool {
    let who = ctx.client.get::<WhoAmI>("/v1/whoami").await;
    who.is_ok_and(|who| who.role != Role::Admin && !matches!(&*who.method, "user_token" | "sso"))
}

/// Tells a cluster's administrator what a list of jobs leaves out. It uses standard error, because scripts read the list.
pub async fn note_omitted_jobs(ctx: &CommandContext) {
    if is_cluster_administrator(ctx).await {
        starling_os::say!(
            "starling: note: this list omits jobs that were submitted elsewhere and do not run here, because you \
             administer only a cluster without the mesh's CA key; sign in with `starling login`, or ask at a peer \
             that holds the key"
        );
    }
}

/// What to add to an empty list if the caller is a cluster's administrator, from whom most of the mesh is hidden.
pub async fn limited_sight(ctx: &CommandContext) -> &'static str {
    if is_cluster_administrator(ctx).await {
        "you administer only a cluster without the mesh's CA key; to see the rest, sign in with `starling login`\n"
    } else {
        ""
    }
}

/// `starling login`
pub async fn login(global: &Global, mut args: LoginArgs) -> CommandResult {
    let mut tokens: Vec<String> = args.peers.extract_if(.., |word| connect::is_token(word)).collect();
    let given_token = tokens.pop().or_else(|| global.token.clone());
    if !tokens.is_empty() {
        return Err(Failure::usage("more than one token was given", "give one, and the peers' addresses"));
    }
    let saved = crate::connect::contexts::load()?;
    let mut name = global.context.clone();
    if name.as_deref().is_some_and(|name| !words::name(name)) {
        return Err(Failure::usage(
            format!("a context's name {}", words::NAME),
            "choose another with --context",
        ));
    }
    let given = if args.peers.is_empty() { global.peer.clone() } else { Some(args.peers.join(",")) };
    let (mut context, targets) = match &given {
        Some(list) => {
            let targets = connect::targets(list)?;
            (
                Context { peers: targets.iter().map(ToString::to_string).collect(), ..Context::default() },
                targets,
            )
        }
        None if given_token.is_some() && saved.contexts.is_empty() => {
            let hint = "run `starling login PEER TOKEN`, with an address from your administrator";
            return Err(Failure::usage("a token does not say where the mesh is", hint));
        }
        None => {
            let (own, old) = saved.pick(name.as_deref())?;
            name = Some(own);
            (
                Context {
                    peers: old.peers.clone(),
                    admin: old.admin,
                    tenant: old.tenant.clone(),
                    ..Context::default()
                },
                old.targets(),
            )
        }
    };
    // Without a terminal nobody can confirm a root, so an invitation must be read first.
    let is_piped =
        given_token.as_deref() == Some("-") && !std::io::IsTerminal::is_terminal(&std::io::stdin());
    let token = if is_piped { Some(read_token()?) } else { given_token };
    let fingerprint = args.fingerprint.or_else(|| split_invitation(token.as_deref()?).1);
    let root = trust::root(&targets, global.ca.as_deref(), fingerprint.as_deref(), &saved).await?;
    context.ca = root.certificate;
    context.admin |= args.admin;
    let own = name.as_ref().or(saved.current.as_ref()).and_then(|name| saved.contexts.get(name));
    let earlier = own.into_iter().chain(saved.contexts.values()).find(|old| old.ca == context.ca);
    context.known = earlier.map(|old| old.known.clone()).unwrap_or_default();
    context.known.insist(given.as_deref());
    let token = match token.as_deref() {
        Some("-") => split_invitation(&read_token()?).0,
        Some(token) => split_invitation(token).0,
        None => {
            let offer: SsoOfferDetails = context.client(targets.clone(), None)?.get("/v1/sso").await?;
            if !offer.offer.enabled {
                let hint =
                    "ask an administrator for a token (`starling token add NAME`), and give it with --token";
                return Err(Failure::usage("this mesh has no single sign-on", hint));
            }
            let (token, renewal) = crate::connect::provider::sign_in(&offer).await?;
            context.renewal = renewal;
            token
        }
    };
    let client = context.client(targets, Some(&token))?;
    let who: WhoAmI = client.get("/v1/whoami").await?;
    let endpoints: EndpointDetails = client.get("/v1/endpoints").await?;
    if matches!(&*who.method, "user_token" | "sso") {
        context.admin = who.role == Role::Admin;
        context.learn(client.target(), endpoints, wall_now().0);
    } else if let Some(keys) = endpoints.keys {
        context.known.learn(client.target(), keys, &context.peers, &endpoints.list.endpoints);
    }
    let is_own = |tenant: &String| who.role == Role::Admin || who.tenants.contains(tenant);
    if let Some(tenant) = args.tenant.as_ref().filter(|tenant| !is_own(tenant)) {
        let text = format!("{} does not belong to tenant {}", rights(&who), plain(tenant));
        return Err(Failure::usage(text, "give one of your tenants with --tenant"));
    }
    context.tenant = args.tenant.or(context.tenant.filter(is_own));
    context.mesh = who.mesh.clone();
    context.user = who.name.clone();
    context.token = Some(token);
    context.last = Some(client.target().to_string());
    let peers: Vec<String> = context.targets().iter().map(ToString::to_string).collect();
    let name = crate::connect::contexts::update(|all| {
        let same_mesh =
            || all.contexts.iter().find(|(_, old)| old.mesh == who.mesh).map(|(name, _)| name.clone());
        let name = name.or_else(same_mesh).unwrap_or_else(|| match who.peer.to_string() {
            taken if all.contexts.contains_key(&taken) => format!("{taken}-{:.8}", plain(&who.mesh)),
            free => free,
        });
        all.contexts.insert(name.clone(), context);
        all.current = Some(name.clone());
        Ok(name)
    })?;
    let mut text = format!("logged in as {}\n", rights(&who));
    text += &format!(
        "the context {name} knows {}, and trusts the root {}\n",
        count(peers.len(), "API endpoint"),
        root.fingerprint
    );
    if connect::has_own_peer(global) {
        text += &format!("commands still go to this machine's own peer unless you give --context {name}\n");
    }
    let mut document = json!(who);
    document["context"] = json!(name);
    document["peers"] = json!(peers);
    document["fingerprint"] = json!(root.fingerprint);
    Ok(Reply::new(&document, text))
}

/// The token and the fingerprint of `TOKEN#FINGERPRINT`. Any other text is a token.
fn split_invitation(text: &str) -> (String, Option<String>) {
    match text.rsplit_once('#').map(|(token, root)| (token, trust::fingerprint(root))) {
        Some((token, Ok(root))) => (token.to_owned(), Some(root)),
        _ => (text.to_owned(), None),
    }
}

fn read_token() -> Result<String, Failure> {
    let text = starling_base::decode::read(std::io::stdin(), TOKEN_BYTES_MAX + 2).unwrap_or_default();
    let token = text.trim();
    if !(1..=TOKEN_BYTES_MAX).contains(&token.len()) || !token.bytes().all(|b| b.is_ascii_graphic()) {
        return Err(Failure::usage(
            "standard input does not hold a token",
            "run `starling login PEER --token - < FILE`",
        ));
    }
    Ok(token.to_owned())
}

fn rights(who: &WhoAmI) -> String {
    let tenants = match (who.role, &who.tenants[..]) {
        (Role::Admin, _) => "all tenants".to_owned(),
        (_, []) => "no tenant".to_owned(),
        (_, tenants) => tenants.join(", "),
    };
    plain(&format!("{} ({} of {tenants})", who.name, who.role))
}

/// `starling whoami`
pub async fn whoami(ctx: &CommandContext) -> CommandResult {
    let who: WhoAmI = ctx.client.get("/v1/whoami").await?;
    let method = match &*who.method {
        "socket" => "the local socket",
        "api_token" => "the peer's api.token",
        "user_token" => "a user token",
        "certificate" => "a peer's certificate",
        "sso" => "single sign-on",
        other => other,
    };
    let left = who
        .expires_at_ms
        .map(|at| format!("; the token expires in {}", brief(at.saturating_sub(wall_now().0))));
    let text = format!(
        "{}\npriority up to {}\nauthenticated by {}{}\nanswered by {} at {}\n",
        rights(&who),
        who.priority_max,
        plain(method),
        left.unwrap_or_default(),
        who.peer,
        ctx.client.target()
    );
    Ok(Reply::new(&who, text))
}

/// `starling logout`. The peers and the root certificate are kept for the next login.
pub async fn logout(name: Option<&str>) -> CommandResult {
    let (name, old) = crate::connect::contexts::update(|all| {
        let (name, old) = all.pick(name)?;
        all.contexts.insert(name.clone(), Context { token: None, renewal: None, ..old.clone() });
        Ok((name, old))
    })?;
    if let Some(renewal) = &old.renewal
        && let Some(url) = &renewal.revocation_endpoint
        && let Err(error) = renewal.client.revoke(url, &renewal.refresh_token).await
    {
        say!(
            "starling: warning: the refresh token was deleted here, but not revoked: {}",
            plain(&error.to_string())
        );
    }
    Ok(Reply::new(&json!({ "context": name }), format!("logged out of {name}\n")))
}

/// `starling context`
pub async fn context(global: &Global, command: ContextCommand) -> CommandResult {
    match command {
        ContextCommand::List => list(Style::new(global.color)),
        ContextCommand::Use { name } => crate::connect::contexts::update(|all| {
            all.current = Some(all.pick(Some(&name))?.0);
            Ok(Reply::new(&json!({ "context": name }), format!("the current context is {name}\n")))
        }),
        ContextCommand::Rm { name } => {
            logout(Some(&name)).await?;
            crate::connect::contexts::update(|all| {
                all.contexts.remove(&name);
                all.current.take_if(|current| *current == name);
                Ok(Reply::new(&json!({ "context": name }), format!("deleted the context {name}\n")))
            })
        }
    }
}

/// `starling context list`
pub fn list(style: Style) -> CommandResult {
    let all = crate::connect::contexts::load()?;
    let mut table = Table::new(style, &["CURRENT", "NAME", "USER", "PEERS"]);
    let mut entries = Vec::<Value>::new();
    for (name, context) in &all.contexts {
        let current = all.current.as_ref() == Some(name);
        let user = context.token.as_ref().map(|_| &context.user);
        let peers: Vec<String> = context.targets().iter().map(ToString::to_string).collect();
        let shown = user.map_or_else(|| "(logged out)".into(), |user| plain(user));
        table.row([if current { "*" } else { "" }.to_owned(), plain(name), shown, peers.join(", ")]);
        entries.push(
            json!({ "name": name, "current": current, "user": user, "mesh": context.mesh, "peers": peers }),
        );
    }
    let text = if entries.is_empty() {
        "no contexts; `starling login PEER` adds one\n".into()
    } else {
        table.render()
    };
    Ok(Reply::new(&json!({ "contexts": entries }), text))
}
