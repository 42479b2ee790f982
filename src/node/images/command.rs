//! Reads an image's entry point from its configuration in the registry.

use std::time::Duration;

use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use serde_json::Value;
use starling_http::Method;
use starling_http::header::LOCATION;
use starling_model::config::RegistriesConfig;
use starling_model::image::{ImageCommand, ImageName, is_digest};
use starling_s3::ConfigSecrets;

use super::registry::{RESOLVE_WITHIN, Unresolved, parse, request, send};

/// The time for all requests. A submit waits for them.
const WITHIN: Duration = Duration::from_secs(6);
const DOCUMENT_BYTES_MAX: usize = 1 << 20;
const REDIRECTS_MAX: usize = 3;

/// What the image with this name's digest runs by itself.
pub async fn fetch(
    config: &RegistriesConfig,
    secrets: &dyn ConfigSecrets,
    name: &ImageName,
) -> Result<ImageCommand, Unresolved> {
    let slow = Unresolved::Unreachable(format!("{} did not answer within {WITHIN:?}", name.registry));
    let mut reader = Reader { config, secrets, name, authorization: None };
    tokio::time::timeout(WITHIN, reader.command()).await.unwrap_or(Err(slow))
}

struct Reader<'a> {
    config: &'a RegistriesConfig,
    secrets: &'a dyn ConfigSecrets,
    name: &'a ImageName,
    authorization: Option<String>,
}

impl Reader<'_> {
    async fn command(&mut self) -> Result<ImageCommand, Unresolved> {
        let name = self.name;
        let mut manifest = self.document("manifests", name.digest.as_deref()).await?;
        if let Some(all) = manifest["manifests"].as_array() {
            // An index. Its images for other architectures are taken to have the same entry point.
            let linux = all.iter().filter(|image| image["platform"]["os"] == "linux");
            let chosen = linux.min_by_key(|image| image["platform"]["architecture"] != "amd64");
            let chosen = chosen.and_then(|image| image["digest"].as_str());
            manifest = self.document("manifests", chosen).await?;
        }
        let mut configuration = self.document("blobs", manifest["config"]["digest"].as_str()).await?;
        let command = configuration.get_mut("config").map(Value::take).unwrap_or_default();
        serde_json::from_value(command).map_err(|_| self.refused("sent no image configuration"))
    }

    fn refused(&self, why: &str) -> Unresolved {
        Unresolved::Refused(format!("{} {why}", self.name.registry))
    }

    /// The JSON document with this digest.
    async fn document(&mut self, kind: &str, wanted: Option<&str>) -> Result<Value, Unresolved> {
        let wanted = wanted
            .filter(|text| is_digest(text))
            .ok_or_else(|| self.refused("has no such image for Linux"))?;
        let path = format!("{kind}/{wanted}");
        let mut response =
            request(self.config, self.secrets, self.name, Method::GET, &path, &mut self.authorization)
                .await?;
        // Large registries keep their blobs in object storage, which must not see the registry's credentials.
        for _ in 0..REDIRECTS_MAX {
            let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
            let Some(location) = location.filter(|_| response.status().is_redirection()) else { break };
            let plain = self.config.plain_http.contains(&self.name.registry);
            let url = match location.starts_with('/') {
                true => parse(&format!(
                    "{}://{}{location}",
                    if plain { "http" } else { "https" },
                    self.name.registry
                ))?,
                false => parse(location)?,
            };
            if !url.tls && !plain {
                return Err(self.refused("redirects to an address without TLS"));
            }
            response = send(self.config, Method::GET, &url, None).await?;
        }
        if !response.status().is_success() {
            return Err(self.refused(&format!("answered {}", response.status())));
        }
        let body = response.bytes(DOCUMENT_BYTES_MAX, RESOLVE_WITHIN).await;
        let body = body.map_err(|e| self.refused(&format!("failed: {e}")))?;
        let genuine = wanted == digest_of(&body);
        serde_json::from_slice(&body)
            .ok()
            .filter(|_| genuine)
            .ok_or_else(|| self.refused("sent a damaged document"))
    }
}

fn digest_of(bytes: &[u8]) -> String {
    format!("sha256:{}", HEXLOWER.encode(digest(&SHA256, bytes).as_ref()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use axum::extract::Path;
    use axum::response::Redirect;
    use axum::routing::get;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn the_entry_point_is_found_through_an_index_and_a_redirect() {
        let mut documents = BTreeMap::new();
        let mut add = |document: Value| {
            let digest = digest_of(document.to_string().as_bytes());
            documents.insert(digest.clone(), document.to_string());
            digest
        };
        let blob = add(json!({ "config": { "Entrypoint": ["train"], "Cmd": null } }));
        let image = add(json!({ "config": { "digest": blob } }));
        let index = add(json!({ "manifests": [
            { "digest": blob, "platform": { "os": "unknown" } },
            { "digest": image, "platform": { "os": "linux", "architecture": "arm64" } },
        ] }));
        let forged = format!("sha256:{}", "0".repeat(64));
        documents.insert(forged.clone(), documents[&index].clone());
        let serve = move |Path(digest): Path<String>| std::future::ready(documents[&digest].clone());
        let redirect = async |Path(digest): Path<String>| Redirect::temporary(&format!("/store/{digest}"));
        let router = axum::Router::new()
            .route("/v2/a/manifests/{digest}", get(serve.clone()))
            .route("/v2/a/blobs/{digest}", get(redirect))
            .route("/store/{digest}", get(serve));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = listener.local_addr().unwrap().to_string();
        let _server = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(
            axum::serve(listener, router).into_future(),
        ));

        let config = RegistriesConfig { plain_http: vec![host.clone()], ..RegistriesConfig::default() };
        let secrets = crate::secrets::Secrets::new(None);
        let name = |digest: &str| ImageName::parse(&format!("{host}/a@{digest}")).unwrap();
        let expected = ImageCommand { entrypoint: Some(vec!["train".into()]), cmd: None };
        assert_eq!(fetch(&config, &*secrets, &name(&index)).await, Ok(expected));
        let damaged = fetch(&config, &*secrets, &name(&forged)).await;
        assert!(matches!(damaged, Err(Unresolved::Refused(why)) if why.contains("damaged")));
    }
}
