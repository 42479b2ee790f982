//! Reads why a pull failed from the words of Docker, Podman, containerd or CRI-O, which have no codes for that.

use super::Cause;

/// The registry has answered that it lacks the image. "Denied" is not here, since a site's login may have expired.
const MISSING: [&str; 4] = ["manifest unknown", "name unknown", ": not found", "invalid reference format"];
/// The registry's address is known, but it gives no answer. "No such host" is not here, since it may be a typo.
const SILENT: [&str; 9] = [
    "connection refused",
    "connection reset",
    "i/o timeout",
    "tls handshake timeout",
    "client.timeout exceeded",
    "toomanyrequests",
    "502 bad gateway",
    "503 service unavailable",
    "504 gateway time",
];
/// Podman asks this address for a name that it can only have built itself.
const NO_REGISTRY: &str = "://localhost/";

/// The reason for a failed start, if the runtime's error leaves no doubt about whose fault the failed pull is.
pub fn failed_pull(image: &str, error: &str) -> Option<String> {
    let said = error.to_lowercase();
    // A mirror may lack the image while the registry itself is silent.
    if SILENT.iter().any(|words| said.contains(words)) {
        let sentence = Cause::RegistryDown.sentence(format_args!("for the image {image}: {error}"));
        return (!said.contains(NO_REGISTRY)).then_some(sentence);
    }
    let is_missing = MISSING.iter().any(|words| said.contains(words));
    is_missing.then(|| Cause::ImageMissing.sentence(format_args!("{image}: {error}")))
}
