//! Parses `http://` and `https://` URLs.

use std::fmt;
use std::str::FromStr;

use hyper::Uri;

use crate::Error;

/// The parts of a URL that a request needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Url {
    /// True for `https`.
    pub tls: bool,
    /// A name or an IP address, without brackets.
    pub host: String,
    /// The port, or the scheme's default.
    pub port: u16,
    /// The path and query. It starts with a slash.
    pub path: String,
}

impl FromStr for Url {
    type Err = Error;

    /// The error does not quote the URL, because a webhook's path is often a secret.
    fn from_str(text: &str) -> Result<Self, Error> {
        let invalid = |why: &str| Error::Setup(format!("the URL {why}"));
        let uri: Uri = text.parse().map_err(|e| invalid(&format!("is not valid: {e}")))?;
        let tls = match uri.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            _ => return Err(invalid("must start with http:// or https://")),
        };
        let host = uri.host().filter(|host| !host.is_empty()).ok_or_else(|| invalid("has no host"))?;
        let has_port = uri.authority().is_some_and(|all| !all.as_str().trim_end_matches(':').ends_with(host));
        let port = match uri.port_u16() {
            Some(port) => port,
            None if has_port => return Err(invalid("has a port that is not a number up to 65535")),
            None if tls => 443,
            None => 80,
        };
        let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        Ok(Self {
            tls,
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
            path: [uri.path(), &query].concat(),
        })
    }
}

impl Url {
    /// `host:port`, with an IPv6 address in brackets.
    pub fn authority(&self) -> String {
        authority(&self.host, self.port)
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}{}", if self.tls { "https" } else { "http" }, self.authority(), self.path)
    }
}

pub(crate) fn authority(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
