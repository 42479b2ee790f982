//! Asks an image registry for the digest of a tag, by the OCI distribution protocol.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use starling_base::text::words;
use starling_http::header::{ACCEPT, AUTHORIZATION, WWW_AUTHENTICATE};
use starling_http::{Client, Method, Proxies, Request, Response, StatusCode, Url};
use starling_model::config::RegistriesConfig;
use starling_model::image::{DOCKER_HUB, ImageName, is_digest};
use starling_s3::ConfigSecrets;

/// An index comes first, so that the digest holds for every architecture.
const MANIFESTS: &str = "application/vnd.oci.image.index.v1+json, application/vnd.docker.distribution.manifest.list.v2+json, \
                         application/vnd.oci.image.manifest.v1+json, application/vnd.docker.distribution.manifest.v2+json";
/// The time for all requests to one registry. A submit waits for them.
pub const RESOLVE_WITHIN: Duration = Duration::from_secs(3);
const TOKEN_BYTES_MAX: usize = 64 << 10;

/// Why a tag has no digest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unresolved {
    /// The registry did not answer.
    Unreachable(String),
    /// It answered something else.
    Refused(String),
}

#[derive(Deserialize)]
struct AuthFile {
    #[serde(default)]
    auths: BTreeMap<String, Login>,
}

#[derive(Deserialize)]
struct Login {
    /// `USER:PASSWORD` in base64.
    auth: Option<String>,
}

#[derive(Deserialize)]
struct Grant {
    token: Option<String>,
    access_token: Option<String>,
}

/// The digest to which the image's tag points now.
pub async fn digest(
    config: &RegistriesConfig,
    secrets: &dyn ConfigSecrets,
    name: &ImageName,
) -> Result<String, Unresolved> {
    let slow = Unresolved::Unreachable(format!("{} did not answer within {RESOLVE_WITHIN:?}", name.registry));
    tokio::time::timeout(RESOLVE_WITHIN, ask(config, secrets, name)).await.unwrap_or(Err(slow))
}

async fn ask(
    config: &RegistriesConfig,
    secrets: &dyn ConfigSecrets,
    name: &ImageName,
) -> Result<String, Unresolved> {
    let registry = &name.registry;
    // Docker Hub does not count HEAD against its limit on pulls.
    let path = format!("manifests/{}", name.tag);
    let response = request(config, secrets, name, Method::HEAD, &path, &mut None).await?;
    let digest = response.headers().get("docker-content-digest").and_then(|value| value.to_str().ok());
    let why = match (response.status(), digest.filter(|digest| is_digest(digest))) {
        (StatusCode::OK, Some(digest)) => return Ok(digest.to_owned()),
        (StatusCode::OK, None) => "sent no SHA-256 digest".to_owned(),
        (StatusCode::NOT_FOUND, _) => "has no such image".to_owned(),
        (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _) => {
            "has no such image, or wants credentials (registries.auth_file or auth_secret)".to_owned()
        }
        (status, _) => format!("answered {status}"),
    };
    Err(Unresolved::Refused(format!("{registry} {why}")))
}

/// Asks for a path below the image's repository. `authorization` keeps the answer to a challenge for later requests.
pub(super) async fn request(
    config: &RegistriesConfig,
    secrets: &dyn ConfigSecrets,
    name: &ImageName,
    method: Method,
    path: &str,
    authorization: &mut Option<String>,
) -> Result<Response, Unresolved> {
    let registry = &name.registry;
    let scheme = if config.plain_http.contains(registry) { "http" } else { "https" };
    let host = if registry == DOCKER_HUB { "registry-1.docker.io" } else { registry };
    let url = parse(&format!("{scheme}://{host}/v2/{}/{path}", name.repository))?;
    let response = send(config, method.clone(), &url, authorization.clone()).await?;
    if response.status() != StatusCode::UNAUTHORIZED {
        return Ok(response);
    }
    let challenge = response.headers().get(WWW_AUTHENTICATE).and_then(|value| value.to_str().ok());
    *authorization = authorize(config, secrets, name, url.tls, challenge.unwrap_or_default()).await?;
    send(config, method, &url, authorization.clone()).await
}

/// The `Authorization` header that answers a registry's challenge.
async fn authorize(
    config: &RegistriesConfig,
    secrets: &dyn ConfigSecrets,
    name: &ImageName,
    tls: bool,
    challenge: &str,
) -> Result<Option<String>, Unresolved> {
    let basic = login(config, secrets, &name.registry).await?.map(|auth| format!("Basic {auth}"));
    let Some((_, parameters)) =
        challenge.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
    else {
        return Ok(basic);
    };
    let refused = |why: &str| Unresolved::Refused(format!("the token service of {} {why}", name.registry));
    let mut realm = parse(parameter(parameters, "realm").ok_or_else(|| refused("has no address"))?)?;
    let is_listed = |listed: &String| listed.split(':').next() == Some(&realm.host);
    if !realm.tls && (tls || !config.plain_http.iter().any(is_listed)) {
        return Err(refused("does not use TLS, and is not on a host of registries.plain_http"));
    }
    let service = parameter(parameters, "service")
        .map(|service| format!("&service={}", utf8_percent_encode(service, NON_ALPHANUMERIC)));
    let joint = if realm.path.contains('?') { '&' } else { '?' };
    realm.path += &format!("{joint}scope=repository:{}:pull{}", name.repository, service.unwrap_or_default());
    let response = send(config, Method::GET, &realm, basic).await?;
    if !response.status().is_success() {
        return Err(refused(&format!(
            "answered {}; check registries.auth_file or auth_secret",
            response.status()
        )));
    }
    let body = response
        .bytes(TOKEN_BYTES_MAX, RESOLVE_WITHIN)
        .await
        .map_err(|e| refused(&format!("failed: {e}")))?;
    let token =
        serde_json::from_slice(&body).ok().and_then(|grant: Grant| grant.token.or(grant.access_token));
    Ok(Some(format!("Bearer {}", token.ok_or_else(|| refused("sent no token"))?)))
}

/// The value of `name="value"` in a challenge.
fn parameter<'c>(parameters: &'c str, name: &str) -> Option<&'c str> {
    let parts: Vec<&str> = parameters.split('"').collect();
    let named = |pair: &&[&str]| pair[0].trim_matches([',', ' ', '=']).eq_ignore_ascii_case(name);
    parts.chunks_exact(2).find(named).map(|pair| pair[1])
}

/// The stored credentials for a registry. The file is read each time, because short-lived ones are renewed in place.
async fn login(
    config: &RegistriesConfig,
    secrets: &dyn ConfigSecrets,
    registry: &str,
) -> Result<Option<String>, Unresolved> {
    let (key, text) = match (&config.auth_file, &config.auth_secret) {
        (Some(path), _) => ("auth_file", tokio::fs::read(path).await.map_err(|e| e.to_string())),
        (None, Some(secret)) => ("auth_secret", secrets.value(secret).await.map(String::into_bytes)),
        (None, None) => return Ok(None),
    };
    let unusable = |why: String| Unresolved::Refused(format!("registries.{key} cannot be used ({why})"));
    let text = starling_base::decode::normalize(text.map_err(unusable)?);
    // The parser's message could quote a password.
    let file: AuthFile = serde_json::from_slice(&text)
        .map_err(|e| unusable(format!("line {} is not as `docker login` writes it", e.line())))?;
    let is_ours = |key: &str| {
        let host = key.trim_start_matches("https://").trim_start_matches("http://").split('/').next();
        host == Some(registry) || (registry == DOCKER_HUB && host == Some("index.docker.io"))
    };
    Ok(file.auths.into_iter().find_map(|(key, login)| login.auth.filter(|_| is_ours(&key))))
}

/// Clouds serve a machine's credentials at such addresses, and it is a job's author who names the registry.
fn is_link_local(host: &str) -> bool {
    match host.parse().map(|address: IpAddr| address.to_canonical()) {
        Ok(IpAddr::V4(address)) => address.is_link_local(),
        Ok(IpAddr::V6(address)) => address.is_unicast_link_local(),
        Err(_) => false,
    }
}

pub(super) fn parse(url: &str) -> Result<Url, Unresolved> {
    url.parse().map_err(|e: starling_http::Error| Unresolved::Refused(words(&e.to_string(), 200)))
}

pub(super) async fn send(
    config: &RegistriesConfig,
    method: Method,
    url: &Url,
    authorization: Option<String>,
) -> Result<Response, Unresolved> {
    if is_link_local(&url.host) {
        return Err(Unresolved::Refused(format!("{} is a link-local address, not a registry", url.host)));
    }
    let unreachable =
        |e: starling_http::Error| Unresolved::Unreachable(format!("{} cannot be reached: {e}", url.host));
    let mut request = Request::builder().method(method).uri(&url.path).header(ACCEPT, MANIFESTS);
    if let Some(value) = authorization {
        request = request.header(AUTHORIZATION, value);
    }
    let request = request
        .body(Default::default())
        .map_err(|_| Unresolved::Refused(format!("the credentials for {} are not valid text", url.host)))?;
    let client = Client::for_url(url, config.ca_file.as_deref(), Proxies::from_env()).map_err(unreachable)?;
    client.send(request, RESOLVE_WITHIN).await.map_err(unreachable)
}

#[cfg(test)]
mod tests {
    use axum::extract::RawQuery;
    use axum::http::HeaderMap;
    use axum::response::IntoResponse;
    use axum::routing::get;

    use super::*;

    #[test]
    fn link_local_addresses_are_recognised() {
        let hosts = ["169.254.0.1", "::ffff:169.254.0.1", "fe80::1", "10.0.0.1", "registry.example.com"];
        assert_eq!(hosts.map(is_link_local), [true, true, true, false, false]);
    }

    /// Debian's registry, which the system tests use, has no token service of its own.
    #[tokio::test]
    async fn a_token_is_fetched_with_the_stored_credentials() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (host, digest_of_tag) =
            (listener.local_addr().unwrap().to_string(), format!("sha256:{}", "7".repeat(64)));
        let challenge =
            format!(r#"Bearer scope="repository:a/b:pull,push", realm="http://{host}/token",service="a b""#);
        let answer = digest_of_tag.clone();
        let manifest = async move |headers: HeaderMap| match headers
            .get(AUTHORIZATION)
            .is_some_and(|value| value == "Bearer t0ken")
        {
            true => [("docker-content-digest", answer)].into_response(),
            false => (StatusCode::UNAUTHORIZED, [(WWW_AUTHENTICATE, challenge)]).into_response(),
        };
        let token = async |headers: HeaderMap, RawQuery(query): RawQuery| {
            assert_eq!(query.unwrap(), "scope=repository:a/b:pull&service=a%20b");
            headers
                .get(AUTHORIZATION)
                .filter(|value| *value == "Basic dTpw")
                .map(|_| r#"{"token": "t0ken"}"#)
                .ok_or(StatusCode::UNAUTHORIZED)
        };
        let router =
            axum::Router::new().route("/v2/a/b/manifests/1", get(manifest)).route("/token", get(token));
        let _server = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(
            axum::serve(listener, router).into_future(),
        ));
        let (folder, name) =
            (tempfile::tempdir().unwrap(), ImageName::parse(&format!("{host}/a/b:1")).unwrap());
        let secrets = crate::secrets::Secrets::new(None);
        let mut config = RegistriesConfig { plain_http: vec![host.clone()], ..RegistriesConfig::default() };
        assert!(
            matches!(digest(&config, &*secrets, &name).await, Err(Unresolved::Refused(why)) if why.contains("auth_file"))
        );
        let file = config.auth_file.insert(folder.path().join("auth.json")).clone();
        std::fs::write(&file, r#"{"auths": "secret"}"#).unwrap();
        assert!(
            matches!(digest(&config, &*secrets, &name).await, Err(Unresolved::Refused(why)) if why.contains("line 1") && !why.contains("secret"))
        );
        std::fs::write(
            &file,
            format!(r#"{{"auths": {{"0.example": {{"auth": "eDp5"}}, "{host}": {{"auth": "dTpw"}}}}}}"#),
        )
        .unwrap();
        assert_eq!(digest(&config, &*secrets, &name).await, Ok(digest_of_tag));
    }
}
