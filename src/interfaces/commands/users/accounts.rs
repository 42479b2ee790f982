//! `starling user`, which manages users and their tokens, and `starling peer rotate-token`.

use axum::http::Method;
use clap::{Args, Subcommand};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use starling_base::Span;
use starling_client::client::{escape, json_body};
use starling_client::documents::*;
use starling_model::users::Role;
use starling_os::say;

use crate::connect::contexts::{self, Context, Contexts};
use crate::output::{Table, brief, count, plain, shell_word};
use crate::{CommandContext, CommandResult, Failure, Reply};

/// `starling user`.
#[derive(Debug, Clone, Subcommand)]
pub enum UserCommand {
    /// Add a user
    Add(UserArgs),
    /// Add a user if need be, and print the command with which they log in for 30 days; in a pipe, print only the invitation for `starling login --token -`
    Invite(UserArgs),
    /// Change a user's role, tenants or priority ceiling
    Set(UserArgs),
    /// List the users
    List,
    /// Show a user and its tokens
    Show {
        /// Name of the user
        name: String,
    },
    /// Remove a user, which ends all of its tokens
    Rm {
        /// Name of the user
        name: String,
    },
    /// Print a new token for a user, which every peer accepts
    Token {
        /// Name of the user
        name: String,
        /// How long the token is valid (at most 366d)
        #[arg(long, default_value = "30d", value_name = "TIME")]
        ttl: Span,
        /// Let the user extend it with `starling token renew`, for this long from now (at most 366d)
        #[arg(long, value_name = "TIME")]
        renew_for: Option<Span>,
    },
    /// Replace the token that you are using; the old one stops working at once
    Renew,
    /// List a user's valid tokens
    Tokens {
        /// Name of the user (default: you)
        name: Option<String>,
    },
    /// Revoke one of a user's tokens, or all of them
    Revoke {
        /// Name of the user, or else the id of one of your own tokens
        name: String,
        /// Id of the token, as `starling token list` shows it
        #[arg(conflicts_with = "all")]
        id: Option<String>,
        /// Revoke all of the user's tokens
        #[arg(long)]
        all: bool,
    },
}

/// `starling user add` and `starling user set`.
#[derive(Debug, Clone, Args)]
pub struct UserArgs {
    /// Name of the user
    pub name: String,
    /// viewer, member or admin; a new user is a member by default
    #[arg(long, value_name = "ROLE")]
    pub role: Option<Role>,
    /// A tenant of the user, or '*' for all; repeat it to name all of the user's tenants
    #[arg(long = "tenant", value_name = "TENANT", value_delimiter = ',')]
    pub tenants: Vec<String>,
    /// The highest priority of the user's jobs, up to 100; 50 for a new user
    #[arg(long, value_name = "N")]
    pub priority_max: Option<u8>,
}

impl UserArgs {
    /// Whether every flag that was given agrees with this user.
    fn describe(&self, user: &UserDocument) -> bool {
        let [given, has] = [&self.tenants, &user.tenants].map(std::collections::BTreeSet::from_iter);
        (given.is_empty() || given == has)
            && self.role.is_none_or(|role| role == user.role)
            && self.priority_max.is_none_or(|most| most == user.priority_max)
    }

    fn body(&self) -> Value {
        let tenants = Some(&self.tenants).filter(|tenants| !tenants.is_empty());
        json!({ "role": self.role, "tenants": tenants, "priority_max": self.priority_max })
    }
}

async fn send<T: DeserializeOwned>(
    ctx: &CommandContext,
    method: Method,
    path: &str,
    body: Value,
) -> Result<T, Failure> {
    let payload = if body.is_null() { None } else { json_body(&body) };
    Ok(ctx.client.send(method, path, payload).await?)
}

fn path(name: &str, rest: &str) -> String {
    format!("/v1/users/{}{rest}", escape(name))
}

/// `starling user`
pub async fn user(ctx: &CommandContext, command: UserCommand) -> CommandResult {
    match command {
        UserCommand::Add(args) => {
            let added = add(ctx, &args).await?;
            let next = format!("Create a token with `starling token add {}`.\n", plain(&added.user.name));
            Ok(Reply::new(&added, users_text(ctx, std::slice::from_ref(&added.user)) + &next))
        }
        UserCommand::Invite(args) => invite(ctx, &args).await,
        UserCommand::Set(args) => {
            if args.tenants.is_empty() && args.role.is_none() && args.priority_max.is_none() {
                return Err(Failure::usage("nothing to change", "give --role, --tenant or --priority-max"));
            }
            let user: UserDocument = send(ctx, Method::PATCH, &path(&args.name, ""), args.body()).await?;
            Ok(Reply::new(&user, users_text(ctx, std::slice::from_ref(&user))))
        }
        UserCommand::List => {
            let list: UserList = ctx.client.get("/v1/users").await?;
            let none = "There are no users. Add one with `starling user add NAME --tenant TENANT`.\n";
            let text = if list.users.is_empty() { none.into() } else { users_text(ctx, &list.users) };
            Ok(Reply::new(&list, text))
        }
        UserCommand::Show { name } => {
            let user: UserDocument = ctx.client.get(&path(&name, "")).await?;
            let list: UserTokenList = ctx.client.get(&path(&name, "/tokens")).await?;
            let text = users_text(ctx, std::slice::from_ref(&user)) + "\n" + &tokens_text(ctx, &list);
            let mut document = json!(user);
            document["tokens"] = json!(list.tokens);
            Ok(Reply::new(&document, text))
        }
        UserCommand::Rm { name } => {
            let user: UserDocument = send(ctx, Method::DELETE, &path(&name, ""), Value::Null).await?;
            let text =
                format!("Removed {}. Its tokens no longer work, and its jobs go on.\n", plain(&user.name));
            Ok(Reply::new(&user, text))
        }
        UserCommand::Token { name, ttl, renew_for } => {
            let mut body = json!({ "ttl": format!("{}ms", ttl.as_millis()) });
            if let Some(span) = renew_for {
                body["renew_for"] = format!("{}ms", span.as_millis()).into();
            }
            let issued: IssuedTokenDocument = send(ctx, Method::POST, &path(&name, "/tokens"), body).await?;
            // Standard output holds the token alone, for scripts.
            if !ctx.json {
                let id = plain(&issued.id);
                let life = brief(ttl.as_millis());
                say!("This token has the id {id} and is valid for {life}. It cannot be shown again.");
            }
            Ok(Reply::new(&issued, format!("{}\n", plain(&issued.token))))
        }
        UserCommand::Renew => renew(ctx).await,
        UserCommand::Tokens { name } => {
            let name = match name {
                Some(name) => name,
                None => ctx.client.get::<WhoAmI>("/v1/whoami").await?.name,
            };
            let list: UserTokenList = ctx.client.get(&path(&name, "/tokens")).await?;
            Ok(Reply::new(&list, tokens_text(ctx, &list)))
        }
        UserCommand::Revoke { name, id, all } => {
            let (name, rest) = if all {
                (name, "/tokens".into())
            } else {
                named_token(ctx, name, id).await.map(|(name, id)| (name, format!("/tokens/{id}")))?
            };
            let list: UserTokenList = send(ctx, Method::DELETE, &path(&name, &rest), Value::Null).await?;
            let text = format!("Revoked {} of {}.\n", count(list.tokens.len(), "token"), plain(&list.user));
            Ok(Reply::new(&list, text))
        }
    }
}

/// The user and the token's id in the arguments `[USER] ID`.
pub async fn named_token(
    ctx: &CommandContext,
    first: String,
    second: Option<String>,
) -> Result<(String, String), Failure> {
    let id = second.as_ref().unwrap_or(&first);
    // A path is written to the audit log, so a token's text must not be sent in it.
    if id.len() != 16 || !id.bytes().all(|b| b.is_ascii_hexdigit()) {
        let hint = "`starling token list NAME` lists the ids";
        return Err(Failure::usage("a token's id has 16 hexadecimal digits", hint));
    }
    Ok(match second {
        Some(id) => (first, id),
        None => (ctx.client.get::<WhoAmI>("/v1/whoami").await?.name, first),
    })
}

async fn add(ctx: &CommandContext, args: &UserArgs) -> Result<AddedUserDocument, Failure> {
    if args.tenants.is_empty() && args.role != Some(Role::Admin) {
        let hint = "name one with --tenant, or all with --tenant '*'";
        return Err(Failure::usage("a viewer or a member needs a tenant", hint));
    }
    let mut body = args.body();
    body["name"] = args.name.as_str().into();
    let added: AddedUserDocument = send(ctx, Method::POST, "/v1/users", body).await?;
    if !added.hidden_folders.is_empty() && !ctx.json {
        say!(
            "starling: warning: now that the mesh has users, jobs at this peer no longer see these folders, which hold parts of its PATH: \
             {}. Add those that they need to isolation.read_only_paths, and restart the peer. Other peers and agents \
             hide such folders too.",
            plain(&added.hidden_folders.join(", "))
        );
    }
    Ok(added)
}

/// An invitation names this many peers. A client learns of the others when it logs in.
const INVITATION_PEERS_MAX: usize = 3;

/// An invitation is a token together with the fingerprint of the root that its user should trust.
async fn invite(ctx: &CommandContext, args: &UserArgs) -> CommandResult {
    let trust: TrustDocument = ctx.client.get("/v1/trust").await?;
    let known: UserList = ctx.client.get("/v1/users").await?;
    match known.users.iter().find(|user| user.name == args.name) {
        None => drop(add(ctx, args).await?),
        Some(user) if args.describe(user) => {}
        Some(_) => {
            let hint = "leave out the flags, or change the user with `starling user set`";
            return Err(Failure::usage("a user of that name exists, and has other rights", hint));
        }
    }
    let issued: IssuedTokenDocument =
        send(ctx, Method::POST, &path(&args.name, "/tokens"), json!({ "ttl": "30d" })).await?;
    let invitation = plain(&format!("{}#{}", issued.token, trust.fingerprint));
    let mut document = json!(issued);
    document["invitation"] = invitation.as_str().into();
    // The token has been issued, so it is printed even if the addresses cannot be had.
    let endpoints = ctx.client.get::<EndpointList>("/v1/endpoints").await.map(|list| list.endpoints);
    let endpoints = endpoints.unwrap_or_default();
    let urls: Vec<String> =
        endpoints.iter().take(INVITATION_PEERS_MAX).map(|at| shell_word(&plain(&at.url))).collect();
    let login =
        format!("starling login {} --token", if urls.is_empty() { "PEER".into() } else { urls.join(" ") });
    let command = format!("{login} {}", shell_word(&invitation));
    document["command"] = command.as_str().into();
    let name = plain(&args.name);
    if urls.is_empty() {
        say!(
            "starling: warning: no peer is known to serve the API to other machines; `starling up --api-tls ADDR` does"
        );
    }
    if crate::output::on_terminal() {
        return Ok(Reply::new(
            &document,
            format!("Send {name} this command, which is valid for 30 days:\n\n{command}\n"),
        ));
    }
    // Scripts read the bare invitation, and standard error may go to a log, so it gets no secret.
    if !ctx.json {
        say!("{name} logs in with this invitation on standard input: {login} -");
    }
    Ok(Reply::new(&document, invitation + "\n"))
}

/// The new token takes the old one's place in the saved contexts. If it is in none, it is printed.
async fn renew(ctx: &CommandContext) -> CommandResult {
    let before: WhoAmI = ctx.client.get("/v1/whoami").await?;
    let issued: IssuedTokenDocument = send(ctx, Method::POST, "/v1/whoami/renew", Value::Null).await?;
    let left = brief(issued.expires_at_ms.saturating_sub(wall_now().0));
    let mut note = format!(
        "The old token no longer works. The new one has the id {} and is valid for {left}.",
        plain(&issued.id)
    );
    if before.expires_at_ms == Some(issued.expires_at_ms) {
        note += " It was not extended; an administrator can allow that with `starling token add NAME --renew-for TIME`.";
    }
    let is_old = |context: &Context| context.token.is_some() && context.token == ctx.token;
    let replace = |all: &mut Contexts| {
        for saved in all.contexts.values_mut().filter(|saved| is_old(saved)) {
            saved.token = Some(issued.token.clone());
        }
        Ok(())
    };
    let is_saved = contexts::load().is_ok_and(|all| all.contexts.values().any(is_old))
        && contexts::update(replace).is_ok();
    if is_saved {
        return Ok(Reply::new(&issued, note + " You stay logged in.\n"));
    }
    if !ctx.json {
        say!("{note} It cannot be shown again.");
    }
    Ok(Reply::new(&issued, format!("{}\n", plain(&issued.token))))
}

/// `starling peer rotate-token`
pub async fn rotate_api_token(ctx: &CommandContext) -> CommandResult {
    let made: ApiTokenDocument = send(ctx, Method::POST, "/v1/api-token/rotate", Value::Null).await?;
    let text = format!(
        "The old API token of {} no longer works. The new one is in {} there.\n",
        made.peer,
        plain(&made.file)
    );
    Ok(Reply::new(&made, text))
}

fn users_text(ctx: &CommandContext, users: &[UserDocument]) -> String {
    let mut table = Table::new(ctx.style, &["USER", "ROLE", "TENANTS", "PRIORITY MAX"]);
    for user in users {
        let tenants = if user.role == Role::Admin { "*".into() } else { plain(&user.tenants.join(",")) };
        table.row([plain(&user.name), user.role.to_string(), tenants, user.priority_max.to_string()]);
    }
    table.render()
}

fn tokens_text(ctx: &CommandContext, list: &UserTokenList) -> String {
    if list.tokens.is_empty() {
        return format!("{} has no valid token.\n", plain(&list.user));
    }
    let now = wall_now().0;
    let mut table = Table::new(ctx.style, &["TOKEN ID", "AGE", "EXPIRES IN"]);
    for token in &list.tokens {
        let age = now.saturating_sub(token.created_at_ms);
        let left = token.expires_at_ms.saturating_sub(now);
        table.row([plain(&token.id), brief(age), brief(left)]);
    }
    table.render()
}
