//! Tenants' secrets: their names and limits, how they are stored, and which variables should have been secrets.
//!
//! A secret is an [object](crate::object) whose value is encrypted with AES-256-GCM. The keys are never stored in a
//! record. docs/development/decisions/20-secrets.md describes the design.

use std::collections::BTreeMap;
use std::fmt;

use ring::digest;
use serde::{Deserialize, Serialize};
use starling_base::secrets::REDACTED;
use starling_base::{CompactSort, WallTime};

use crate::JobSpec;
use crate::input::words;
use crate::mesh::feature::Feature;
use crate::object::Kind;
use crate::report::MemberView;
use crate::spec::reserved;

/// The longest value, in bytes.
pub const VALUE_BYTES_MAX: usize = 16 * 1024;
/// The most secrets that one job uses.
pub const PER_JOB_MAX: usize = 32;
/// The most bytes that the values of one job's secrets have together.
pub const JOB_BYTES_MAX: usize = 32 * 1024;
/// The most keys that a mesh ever has. Each rotation adds one.
pub const KEYS_MAX: usize = 1_024;

/// The variables that decide which programs and libraries are loaded, or which container daemon is used.
const SYSTEM_NAMES: [&str; 7] =
    ["PATH", "HOME", "USER", "TMPDIR", "DOCKER_CONFIG", "DOCKER_CONTEXT", "DOCKER_HOST"];
const SYSTEM_PREFIXES: [&str; 6] = ["STARLING_", "LD_", "XDG_", "DBUS_", "CONTAINER_", "CONTAINERS_"];

/// Says why a text cannot be the name of a secret. It does not quote the text, which may be a value given by mistake.
pub fn check_name(name: &str) -> Result<(), &'static str> {
    if !words::env_name(name) {
        return Err("a secret's name is that of its environment variable: up to 128 letters, digits and \
                    underscores, not starting with a digit");
    }
    let reserved = crate::spec::variables::is_set_by_peer(name)
        || SYSTEM_NAMES.contains(&name)
        || SYSTEM_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    if reserved {
        Err("this name is reserved for Starling or the system; choose another name for the secret")
    } else {
        Ok(())
    }
}

/// Says why a text cannot be the value of a secret.
pub fn check_value(value: &str) -> Result<(), String> {
    if value.trim().is_empty() {
        Err("the secret's value is empty".into())
    } else if value.len() > VALUE_BYTES_MAX {
        Err(format!("the secret's value has more than {VALUE_BYTES_MAX} bytes"))
    } else if value.contains('\0') {
        Err("an environment variable cannot hold a NUL byte; encode the value with base64".into())
    } else {
        Ok(())
    }
}

/// One tenant's secret, written `TENANT/NAME`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SecretRef {
    /// The tenant that owns the secret.
    pub tenant: String,
    /// The secret's name.
    pub name: String,
}

impl SecretRef {
    /// What the configuration expects.
    pub const FORM: &str = "must be TENANT/NAME, the tenant and the name of a secret";

    /// The secret of this tenant and name.
    pub fn new(tenant: &str, name: &str) -> Self {
        Self { tenant: tenant.into(), name: name.into() }
    }

    /// Reads `TENANT/NAME`.
    pub fn parse(text: &str) -> Option<Self> {
        let (tenant, name) = text.split_once('/')?;
        (words::name(tenant) && check_name(name).is_ok()).then(|| Self::new(tenant, name))
    }

    /// The name of its object. It is a hash, because a tenant and a name together may be too long for one.
    pub fn object_name(&self) -> String {
        let hash = digest::digest(&digest::SHA256, self.to_string().as_bytes());
        hash.as_ref()[..20].iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

impl fmt::Display for SecretRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.tenant, self.name)
    }
}

/// An encrypted value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ciphertext {
    /// The id of its key.
    pub key: String,
    /// The nonce, the encrypted value and the tag, in base64.
    pub data: String,
}

/// The stored form of a secret. Its object names the tenant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    /// The secret's name.
    pub name: String,
    /// The encrypted value.
    pub value: Ciphertext,
    /// When the value was set.
    pub set_at: WallTime,
    /// The user who set the value.
    pub set_by: String,
}

impl Kind for Secret {
    const KIND: &'static str = "secret";
}

/// The ids of the mesh's keys. A key is listed only after a majority of the members has it on disk.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SecretKeys {
    /// The oldest comes first, and the last one encrypts new values.
    pub ids: Vec<String>,
}

impl SecretKeys {
    /// The name of the only object of this kind.
    pub const NAME: &str = "mesh";
}

impl Kind for SecretKeys {
    const KIND: &'static str = "secret-keys";
}

/// Decrypted values by name. They cannot be serialised, and `Debug` shows only the names.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct SecretValues(pub BTreeMap<String, String>);

impl fmt::Debug for SecretValues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.0.keys().map(|name| (name, REDACTED))).finish()
    }
}

impl MemberView {
    /// Whether the member is known to run a version without secrets.
    pub fn predates_secrets(&self) -> bool {
        self.supports(Feature::Access).is_no()
    }
}

impl JobSpec {
    /// A warning about the variables in `env` that look like credentials. It never quotes a value.
    pub fn credential_warning(&self) -> Option<String> {
        const NAMED_MAX: usize = 8;
        let groups = self.options().groups;
        let own = self.env.iter().filter(|(name, _)| *name != reserved::OPTIONS.name);
        let all = own.chain(groups.values().flat_map(|group| &group.env));
        let found = all.filter(|(name, value)| looks_like_credential(name, value));
        let mut names: Vec<&str> = found.map(|(name, _)| name.as_str()).collect();
        names.compact_sort();
        names.dedup();
        let first = names.first()?;
        let mut list = names[..names.len().min(NAMED_MAX)].join(", ");
        if names.len() > NAMED_MAX {
            list += &format!(" and {} more", names.len() - NAMED_MAX);
        }
        let looks = if names.len() == 1 { "looks like a credential" } else { "look like credentials" };
        Some(format!(
            "{list} in env {looks}, and env is stored in clear text. Run `starling secret set {first} --tenant {}`, \
             and use `secrets: [{first}]` or `--secret {first}` instead",
            self.tenant
        ))
    }
}

/// Whether a value has the form of a token of GitHub, GitLab, Slack, Starling, Hugging Face, OpenAI or AWS.
fn is_token(value: &str) -> bool {
    const DISTINCT: [&str; 4] = ["github_pat_", "glpat-", "xoxb-", "stl1-"];
    /// Ordinary names begin with these prefixes too, but consist of short words or have a file's ending.
    const COMMON: [&str; 6] = ["hf_", "ghp_", "gho_", "sk-", "AKIA", "stu_"];
    let is_random = |rest: &str| {
        let is_ending =
            |end: &str| (1..=11).contains(&end.len()) && end.bytes().all(|b| b.is_ascii_alphanumeric());
        let is_mixed = rest.bytes().filter(u8::is_ascii_uppercase).count() * 5 >= rest.len();
        (is_mixed || rest.split(|c: char| !c.is_ascii_alphanumeric()).any(|word| word.len() >= 16))
            && !rest
                .rsplit_once('.')
                .is_some_and(|(name, end)| is_ending(end) && !name.contains(['>', '|', '&', '@']))
    };
    value.len() >= 20
        && !value.contains([' ', '/'])
        && (DISTINCT.iter().any(|prefix| value.starts_with(prefix))
            || COMMON.iter().filter_map(|prefix| value.strip_prefix(prefix)).any(is_random))
}

pub(crate) fn looks_like_credential(name: &str, value: &str) -> bool {
    const ENDINGS: [&str; 5] = ["TOKEN", "SECRET", "CREDENTIAL", "CREDENTIALS", "APIKEY"];
    const KEYS: [&str; 6] = ["API_KEY", "ACCESS_KEY", "SECRET_KEY", "PRIVATE_KEY", "AUTH_KEY", "ACCOUNT_KEY"];
    let name = name.to_ascii_uppercase();
    let authority = value.split_once("://").and_then(|(_, rest)| rest.split('/').next());
    let has_password = authority.and_then(|a| a.rsplit_once('@')).is_some_and(|(user, _)| user.contains(':'));
    if is_token(value) || has_password || value.contains("PRIVATE KEY-----") {
        return true;
    }
    // A path names a credential without being one, and `EOS_TOKEN=</s>` belongs to a tokenizer.
    if value.is_empty() || value.starts_with(['/', '<', '[']) || ["true", "false"].contains(&value) {
        return false;
    }
    let is_password = ["PASSWORD", "PASSWD", "PASSPHRASE", "_PASS"].iter().any(|end| name.ends_with(end));
    is_password
        || (ENDINGS.iter().chain(&KEYS).any(|end| name.ends_with(end)) && value.parse::<u32>().is_err())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec_input::{parse_spec, render_spec};

    fn spec(text: &str) -> Result<JobSpec, String> {
        parse_spec(text.as_bytes()).map(|parsed| parsed.spec).map_err(|e| e.to_string())
    }

    #[test]
    fn a_job_file_names_secrets_and_a_mistake_never_quotes_a_value() {
        let job = spec("run: x\nsecrets: [HF_TOKEN, b, HF_TOKEN]").unwrap();
        assert_eq!(job.secrets, ["HF_TOKEN", "b"]);
        assert_eq!(spec(&render_spec(&job)), Ok(job));
        let many = (0..=PER_JOB_MAX).map(|n| format!("S{n}")).collect::<Vec<_>>().join(",");
        for (text, part) in [
            ("secrets: [A=hush]", "environment variable"),
            ("secrets: {A: hush}", "starling secret set"),
            ("secrets: [{A: hush}]", "starling secret set"),
            ("secrets: LD_PRELOAD", "reserved"),
            ("secrets: RANK", "reserved"),
            ("secrets: A\nenv: {A: hush}", "also in env"),
            (format!("secrets: [{many}]").as_str(), "32"),
        ] {
            let said = spec(&format!("run: x\n{text}")).unwrap_err();
            assert!(said.contains(part) && !said.contains("hush"), "{text}: {said}");
        }
    }

    #[test]
    fn credentials_in_env_get_a_warning_and_their_lookalikes_do_not() {
        let warning = |name: &str, value: &str| {
            spec(&format!("run: x\nenv: {{{name}: '{value}'}}")).unwrap().credential_warning()
        };
        for (name, value) in [
            ("HF_TOKEN", "hush"),
            ("wandb_api_key", "hush"),
            ("PGPASSWORD", "123456"),
            ("AWS_SECRET_ACCESS_KEY", "hush/hush"),
            ("DATABASE", "postgres://me:hush@host/db"),
            ("X", "hf_hushhushhushhushhushhush"),
        ] {
            let said = warning(name, value).expect(name);
            assert!(said.starts_with(name) && !said.contains(value), "{said}");
        }
        for (name, value) in [
            ("TOKENIZERS_PARALLELISM", "false"),
            ("MAX_TOKENS", "many"),
            ("EOS_TOKEN", "</s>"),
            ("PAD_TOKEN", "50256"),
            ("GOOGLE_APPLICATION_CREDENTIALS", "/etc/key.json"),
            ("REPOSITORY", "ssh://git@host:22/a"),
            ("CACHE_KEY", "v2"),
            ("OUT", "hf_results_small_run2.txt"),
            ("OUT", "hf_Llama3InstructResults.json"),
            ("RUN", "sk-learn-baseline-run-12"),
        ] {
            assert_eq!(warning(name, value), None);
        }
    }

    #[test]
    fn values_are_not_shown_for_debugging() {
        let values = SecretValues([("A".to_owned(), "hush".to_owned())].into());
        assert_eq!(format!("{values:?}"), r#"{"A": "REDACTED"}"#);
    }
}
