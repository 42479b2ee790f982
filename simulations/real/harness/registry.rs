//! Debian's docker-registry, as an origin or as a pull-through cache, with images that are made on the spot.

use std::fs::{self, File};
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::inside::Background;
use crate::until;

/// The login of a private registry.
const LOGIN: &str = "ada:hush-registry";
/// The same in base64, as `docker login` stores it.
pub const AUTH: &str = "YWRhOmh1c2gtcmVnaXN0cnk=";
/// The same with the password's bcrypt hash.
const HTPASSWD: &str = "ada:$2b$04$abcdefghijklmnopqrstuuoI2DXyj.y98AsFuUI3PYF9Y/KOXVqQa\n";

pub struct Registry {
    /// Its host and port.
    pub address: String,
    _process: Background,
    folder: TempDir,
}

impl Registry {
    /// Says what this machine lacks.
    pub fn check() -> Result<(), String> {
        let starts = |program: &&str| Command::new(program).arg("--help").output().is_ok();
        let missing = ["docker-registry", "skopeo", "busybox"].into_iter().find(|program| !starts(program));
        missing.map_or(Ok(()), |program| Err(format!("{program} is not installed")))
    }

    /// Listens on a free port of `host`. With an origin, it caches that registry.
    pub fn start(host: &str, origin: Option<&Registry>) -> Self {
        let proxy = origin.map(|origin| format!("proxy: {{remoteurl: 'http://{}'}}\n", origin.address));
        Self::start_with(host, tempfile::tempdir().expect("a folder"), &proxy.unwrap_or_default())
    }

    /// Listens on loopback, and answers only to [`AUTH`].
    pub fn private() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let users = folder.path().join("htpasswd");
        fs::write(&users, HTPASSWD).expect("written");
        let auth = format!("auth: {{htpasswd: {{realm: test, path: {}}}}}\n", users.display());
        Self::start_with("127.0.0.1", folder, &auth)
    }

    fn start_with(host: &str, folder: TempDir, more: &str) -> Self {
        let (config, log) = (folder.path().join("config.yml"), folder.path().join("log"));
        let root = folder.path().join("storage");
        let text = format!(
            "version: 0.1\nstorage: {{filesystem: {{rootdirectory: {}}}}}\nhttp: {{addr: '{host}:0'}}\n{more}",
            root.display()
        );
        fs::write(&config, text).expect("written");
        let out = File::create(&log).expect("a log");
        let mut serve = Command::new("docker-registry");
        serve
            .arg("serve")
            .arg(config)
            .env("no_proxy", "*")
            .stdin(Stdio::null())
            .stdout(out.try_clone().expect("a log"))
            .stderr(out);
        let mut this =
            Self { address: String::new(), _process: Background(serve.spawn().expect("it starts")), folder };
        this.address = until("the registry listens", || {
            let log = fs::read_to_string(&log).map_err(|e| e.to_string())?;
            let address = log.split_once("listening on ").and_then(|(_, rest)| rest.split_once('"'));
            address.map(|(address, _)| address.to_owned()).ok_or(log.clone())
        });
        this
    }

    /// Pushes an image with `/bin/cat`, whose file `/version` holds this text. Returns its digest and that of its layer.
    pub fn push(&self, name: &str, version: &str) -> (String, String) {
        let script = r#"set -e
            mkdir -p image/bin && cp "$(command -v busybox)" image/bin/cat && echo "$1" >image/version && tar -czf layer.tgz -C image .
            skopeo --insecure-policy copy --quiet --dest-tls-verify=false --dest-creds "$2" --digestfile digest tarball:layer.tgz "docker://$0"
            echo "$(cat digest) sha256:$(sha256sum layer.tgz)"
        "#;
        let mut push = Command::new("sh");
        push.args(["-c", script, &format!("{}/{name}", self.address), version, LOGIN]).env("no_proxy", "*");
        let done = push.current_dir(self.folder.path()).output().expect("sh starts");
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
        let mut digests =
            std::str::from_utf8(&done.stdout).expect("text").split_whitespace().map(str::to_owned);
        (digests.next().expect("a digest"), digests.next().expect("a layer"))
    }

    /// How many times this layer was downloaded.
    pub fn downloads(&self, layer: &str) -> usize {
        let log = fs::read_to_string(self.folder.path().join("log")).expect("a log");
        log.lines()
            .filter(|line| {
                line.contains("\"GET /v2/") && line.contains(&format!("/blobs/{layer} HTTP/1.1\" 200"))
            })
            .count()
    }
}
