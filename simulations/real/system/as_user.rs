//! Adds users to a mesh, and calls its peers as them.

use axum::http::Method;
use serde_json::Value;
use starling::surface::documents::ErrorBody;

use super::harness::{Out, ask, cli, until};
use super::mesh::PeerProcess;

/// A user's token. It counts on a peer's Unix socket too, so the peer needs no TCP address.
pub struct User {
    pub token: String,
}

/// Adds a user at a peer that has the CA key, and issues a token for it.
pub fn add_user(peer: &PeerProcess, name: &str, role: &str, tenants: &[&str]) -> User {
    let mut args = vec!["user", "add", name, "--role", role];
    args.extend(tenants.iter().flat_map(|tenant| ["--tenant", *tenant]));
    // The first user must wait until the peer has heard every member's version.
    until("the user is added", || match cli(&peer.state, &args) {
        out if out.err.contains("These do not answer") => Err(out.err),
        out => Ok(out.ok()),
    });
    User::issue(peer, name)
}

impl User {
    /// Issues another token for an existing user.
    pub fn issue(peer: &PeerProcess, name: &str) -> Self {
        Self { token: cli(&peer.state, &["user", "token", name]).ok().out.trim().to_owned() }
    }

    /// Runs `starling ARGS` against a peer.
    pub fn run(&self, peer: &PeerProcess, args: &[&str]) -> Out {
        cli(&peer.state, &[&["--token", self.token.as_str()][..], args].concat())
    }

    /// Calls a peer's API. The error is the status with its document.
    pub fn ask(
        &self,
        peer: &PeerProcess,
        method: Method,
        path: &str,
        body: Option<&[u8]>,
    ) -> Result<Value, (u16, ErrorBody)> {
        ask(&peer.state, method, path, body, &[("authorization", &format!("Bearer {}", self.token))])
    }

    /// Waits until a peer accepts the token, and returns its `/v1/whoami`.
    pub fn wait_known(&self, peer: &PeerProcess) -> Value {
        until(&format!("{} knows the token", peer.name), || {
            self.ask(peer, Method::GET, "/v1/whoami", None).map_err(|(_, error)| error.message)
        })
    }
}
