//! Decides which peers a command asks and with which credentials, and keeps a sequence of requests at one of them.
//!
//! The flags and this machine's own peer come before a saved context. docs/how-to/log-in.md has the order.

pub(crate) mod contexts;
pub(crate) mod known_peers;
pub(crate) mod peer_host;
pub(crate) mod provider;

use std::time::Duration;

use starling_client::client::{Client, Target};
use starling_client::documents::{EndpointDetails, wall_now};

use crate::connect::contexts::Context;
use crate::connect::known_peers::{KnownPeers, target_and_key};
use crate::{CommandContext, Failure, Global, state_folder};

/// How often a context asks the mesh for its peers, besides after a failover.
const LEARN_EVERY_MS: u64 = 3_600_000;
const LEARN_WITHIN: Duration = Duration::from_secs(3);
/// How often a sequence of requests starts again at another peer.
const RESTARTS_MAX: u32 = 4;

/// Remembers which peer answered, and learns the others. No command fails because this does.
pub async fn keep_track(name: &str, context: &Context, client: &Client) {
    let last = Some(client.target().to_string());
    let now = wall_now().0;
    let moved = last != context.last;
    let due = context.learned_at_ms.is_some_and(|at| moved || now.abs_diff(at) > LEARN_EVERY_MS);
    let mut list = None;
    if due {
        let asked = tokio::time::timeout(LEARN_WITHIN, client.get::<EndpointDetails>("/v1/endpoints")).await;
        list = asked.ok().and_then(Result::ok);
    }
    if moved || list.is_some() {
        let _ = contexts::amend(name, context, |saved| {
            saved.last = last;
            if let Some(list) = list {
                saved.learn(client.target(), list, now);
            }
        });
    }
}

/// Parses a list of peers that is separated by commas.
pub fn targets(list: &str) -> Result<Vec<Target>, Failure> {
    // The path of a single socket may contain a comma.
    let socket = list.parse().ok().filter(|target| matches!(target, Target::Unix(path) if path.exists()));
    if let Some(socket) = socket {
        return Ok(vec![socket]);
    }
    let mut targets = Vec::new();
    for text in list.split(',') {
        // A name server must not see the secret, and neither must the error.
        if is_token(text) {
            return Err(Failure::usage(
                "a token stands in place of a peer's address",
                "give it with --token",
            ));
        }
        let (target, _) = target_and_key(text)?;
        if !targets.contains(&target) {
            targets.push(target);
        }
    }
    Ok(targets)
}

/// Whether a word is a user's token or an invitation, and not an address.
pub fn is_token(word: &str) -> bool {
    let secret = word.trim().strip_prefix(starling_model::users::TOKEN_PREFIX);
    secret.is_some_and(|secret| secret.len() >= 32 && !secret.contains([':', '.']))
}

/// Whether a state folder is named, or a peer of this user listens in the default one.
pub fn has_own_peer(global: &Global) -> bool {
    global.state.is_some() || state_folder(None).join("api.sock").exists()
}

/// The saved context that applies, if any does.
pub fn context(global: &Global) -> Result<Option<(String, Context)>, Failure> {
    if let Some(name) = &global.context {
        return contexts::load()?.pick(Some(name)).map(Some);
    }
    let has_credentials =
        global.token.is_some() || global.ca.is_some() || state_folder(None).join("identity").exists();
    if has_own_peer(global) || (global.peer.is_some() && has_credentials) {
        return Ok(None);
    }
    let Ok((name, context)) = contexts::load()?.pick(None) else { return Ok(None) };
    // The token goes only to a peer that proves to be of its mesh, or that the user has logged in to.
    let named = global.peer.as_deref().map(targets).transpose()?.unwrap_or_default();
    let safe =
        named.iter().all(|target| matches!(target, Target::Tls(..)) || context.targets().contains(target));
    Ok(safe.then_some((name, context)))
}

/// The client to use without a saved context, and the token that a link to the web UI may carry.
pub fn client(global: &Global) -> Result<(Client, Option<String>), Failure> {
    let state = state_folder(global.state.as_deref());
    let targets =
        global.peer.as_deref().map_or_else(|| Ok(vec![Target::Unix(state.join("api.sock"))]), targets)?;
    let identity = state.join("identity");
    let own = Some(identity.join("ca.pem")).filter(|p| p.exists());
    // The local peer's certificate is valid only in its own mesh, so it is not shown if `--ca` is given.
    let shown = (own.is_some() && global.ca.is_none()).then_some(identity.as_path());
    let ca = global.ca.clone().or(own);
    let mut clients = Vec::new();
    let mut known = KnownPeers::default();
    known.insist(global.peer.as_deref());
    for target in &targets {
        // A Unix socket needs no token.
        let sent = if matches!(target, Target::Plain(..)) {
            token_for(global, target)
        } else {
            global.token.clone()
        };
        clients.push(known.expected_at(target).with_identity(target.clone(), sent, ca.as_deref(), shown)?);
    }
    let token = if let [only] = &targets[..] { token_for(global, only) } else { global.token.clone() };
    Ok((Client::any_of(clients)?, token))
}

/// The token to use for a target. The local peer's token goes only to its own socket or a plain address, never to a TLS
/// address or another socket.
pub fn token_for(global: &Global, target: &Target) -> Option<String> {
    let own = match target {
        Target::Tls(..) => false,
        Target::Unix(path) => *path == state_folder(global.state.as_deref()).join("api.sock"),
        Target::Plain(..) => true,
    };
    if own { own_token(global) } else { global.token.clone() }
}

/// The token as given, else that of this machine's own peer.
pub fn own_token(global: &Global) -> Option<String> {
    let file = state_folder(global.state.as_deref()).join("api.token");
    let own = || starling_os::read_text(&file).ok().map(|t| t.trim().to_owned());
    global.token.clone().or_else(own)
}

impl CommandContext {
    /// Runs requests that depend on each other at one peer. If that peer dies, they start again at another, so they
    /// must be safe to repeat. Also returns a context for the peer at which they succeeded.
    pub async fn at_one_peer<T>(
        &self,
        mut steps: impl AsyncFnMut(&CommandContext) -> Result<T, Failure>,
    ) -> Result<(CommandContext, T), Failure> {
        let mut restarts = 0;
        loop {
            let one = CommandContext { client: self.client.pinned().await?, ..self.clone() };
            let peer = one.client.target().clone();
            let result = tokio::select! { biased;
                result = Box::pin(steps(&one)) => result,
                gone = self.client.abandoned(&peer) => Err(gone.into()),
            };
            match result {
                Err(Failure::Client(_)) if restarts < RESTARTS_MAX && self.client.replaced(&peer).await => {
                    starling_os::say!(
                        "starling: {peer} is unavailable; continuing at {}",
                        self.client.target()
                    );
                    restarts += 1;
                }
                result => return Ok((one, result?)),
            }
        }
    }
}
