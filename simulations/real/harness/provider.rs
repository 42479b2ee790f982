//! A real OpenID Connect provider on loopback: npm's `oidc-provider`, set up by `provider/server.mjs`. The browser tests
//! use this file too.
//!
//! The accounts are `ada` (group `vision`) and `root` (`admins`), who use a second factor, and `bob` (`speech`) and
//! `eve` (no group), who do not.
#![allow(dead_code, reason = "each test program uses a part of it")]

use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::inside::Background;
use crate::pipe::ChildPipe;

/// The public client that people sign in with.
pub const CLIENT_ID: &str = "starling";
/// The audience of the tokens of the machine `ci`.
pub const MACHINE_AUDIENCE: &str = "starling-api";

pub struct Provider {
    process: Background,
    answers: BufReader<ChildPipe>,
    issuer: String,
}

impl Provider {
    /// Starts it from the packages in the folder that `STARLING_OIDC_PROVIDER` names. Without them, it reports a skip.
    pub fn start() -> Option<Self> {
        let folder = std::env::var_os("STARLING_OIDC_PROVIDER").map(PathBuf::from);
        let Some(folder) = folder.filter(|folder| folder.join("node_modules/oidc-provider").exists()) else {
            println!(
                "not tried: STARLING_OIDC_PROVIDER names no identity provider; deploy/test installs one"
            );
            return None;
        };
        // deploy/test puts Node.js there if the system has none that is new enough.
        let node = Some(folder.join("node/bin/node")).filter(|own| own.exists()).unwrap_or("node".into());
        let mut process = Command::new(node)
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../system/provider/server.mjs"))
            .arg(folder)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("Node.js starts");
        let answers = ChildPipe::stdout(&mut process);
        let mut provider = Self { process: Background(process), answers, issuer: String::new() };
        provider.issuer = provider.line();
        Some(provider)
    }

    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Opens a link as a person would, and signs in. Returns the address at which the browser ends.
    pub fn visit(&mut self, url: &str, account: &str) -> String {
        let last = self.ask(&format!("visit {url} {account}"));
        assert!(last.starts_with("http"), "{last}");
        last
    }

    /// An access token of the machine `ci`, from the client credentials grant.
    pub fn machine_token(&mut self) -> String {
        self.ask("machine")
    }

    /// Replaces the signing key with a new one for this algorithm, and withdraws the old one.
    pub fn rotate_key(&mut self, algorithm: &str) {
        self.ask(&format!("key {algorithm}"));
    }

    /// Registers another address to which browsers may return. This also replaces the signing key.
    pub fn allow_redirect(&mut self, uri: &str) {
        self.ask(&format!("redirect {uri}"));
    }

    /// Makes it speak as Google does, to the clients `device` and `web`. This also replaces the signing key.
    pub fn imitate_google(&mut self) {
        self.ask("google");
    }

    /// While it is down, it drops every connection. It keeps its port, so that no other test gets it.
    pub fn set_down(&mut self, down: bool) {
        self.ask(if down { "down" } else { "up" });
    }

    fn ask(&mut self, command: &str) -> String {
        // A failed test shows this.
        println!("to the provider: {command}");
        writeln!(self.process.0.stdin.as_mut().expect("a pipe"), "{command}").expect("the provider runs");
        self.line()
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        assert!(self.answers.read_line(&mut line).expect("text") > 0, "the provider has ended");
        line.trim().to_owned()
    }
}
