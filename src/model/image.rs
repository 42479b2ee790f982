//! The parts of a container image's name, as docker, podman and Kubernetes read it.

use std::fmt;

use crate::JobSpec;

/// The registry of a name that has none.
pub const DOCKER_HUB: &str = "docker.io";

/// An image's name with its defaults filled in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageName {
    /// The host, and perhaps a port.
    pub registry: String,
    /// The path within the registry, such as `library/python`.
    pub repository: String,
    /// The tag.
    pub tag: String,
    /// The hash of its manifest, such as `sha256:…`, which overrides the tag.
    pub digest: Option<String>,
}

/// Whether this is a SHA-256 digest as registries write it.
pub fn is_digest(text: &str) -> bool {
    let hex = |hex: &str| hex.len() == 64 && hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    text.strip_prefix("sha256:").is_some_and(hex)
}

/// The registry that a name begins with, and the rest of it.
fn split_registry(text: &str) -> Option<(&str, &str)> {
    text.split_once('/').filter(|(first, _)| first.contains(['.', ':']) || *first == "localhost")
}

/// Whether a name states no registry. A container runtime may then take it for an image that was built on its machine,
/// or look for it in registries of its own choice.
pub fn is_short_name(text: &str) -> bool {
    split_registry(text).is_none()
}

impl ImageName {
    /// Reads a name. None means that no registry could serve it.
    pub fn parse(text: &str) -> Option<Self> {
        let (text, digest) = text.split_once('@').map_or((text, None), |(name, digest)| (name, Some(digest)));
        let (registry, path) = split_registry(text).unwrap_or((DOCKER_HUB, text));
        let registry = if registry == "index.docker.io" { DOCKER_HUB } else { registry };
        let (path, tag) = path.split_once(':').unwrap_or((path, "latest"));
        let word = |word: &str| {
            word.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
                && word.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
        };
        let valid =
            registry.split(':').chain(path.split('/')).chain([tag]).all(word) && digest.is_none_or(is_digest);
        let library = if registry == DOCKER_HUB && !path.contains('/') { "library/" } else { "" };
        valid.then(|| Self {
            registry: registry.into(),
            repository: format!("{library}{path}"),
            tag: tag.into(),
            digest: digest.map(Into::into),
        })
    }

    /// Whether it names an image that was built or loaded on a machine, and is in no registry.
    pub fn is_local(&self) -> bool {
        self.registry == "localhost"
    }
}

/// The name to give to a container runtime. Some of them refuse a tag beside a digest.
impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.digest {
            Some(digest) => write!(f, "{}/{}@{digest}", self.registry, self.repository),
            None => write!(f, "{}/{}:{}", self.registry, self.repository, self.tag),
        }
    }
}

impl JobSpec {
    /// The job's image, with the digest that its tag had when the job was submitted.
    pub fn pinned_image(&self) -> Option<String> {
        let image = self.image.as_ref()?;
        Some(self.image_digest.as_ref().map_or_else(|| image.clone(), |digest| format!("{image}@{digest}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_get_the_defaults_of_container_runtimes() {
        let digest = format!("sha256:{}", "a".repeat(64));
        for (typed, full) in [
            ("python".to_owned(), "docker.io/library/python:latest".to_owned()),
            ("python:3.12".into(), "docker.io/library/python:3.12".into()),
            ("index.docker.io/team/train".into(), "docker.io/team/train:latest".into()),
            ("127.0.0.1:5000/a/b/c:v1".into(), "127.0.0.1:5000/a/b/c:v1".into()),
            ("localhost/own:1".into(), "localhost/own:1".into()),
            (
                format!("registry.example.com/train:1@{digest}"),
                format!("registry.example.com/train@{digest}"),
            ),
        ] {
            assert_eq!(ImageName::parse(&typed).unwrap().to_string(), full);
        }
        for bad in ["a/../b", "a@sha256:short", "a:b:c", "-v", "host.example/", "a b", "a:1?x"] {
            assert_eq!(ImageName::parse(bad), None, "{bad}");
        }
    }
}
