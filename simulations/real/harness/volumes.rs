//! A site's folders, and the jobs that show on any backend who can reach them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::{cli, ended, job, submit, until};

/// Prints where the volumes are, and the name of each access that succeeds. `control` is in no volume.
const TOUR: &str = r#"can() { if (eval "$2") >/dev/null 2>&1; then echo "$1"; fi; }
echo "sets at ${STARLING_VOLUME_SETS#$TOP}"
can read 'cat $STARLING_VOLUME_SETS/text'
can keep 'echo $STARLING_JOB_ID >$STARLING_VOLUME_OUR_TEAM/rank-$RANK'
can control 'cat $TOP/control'
can write-read-only 'echo >$STARLING_VOLUME_SETS/new || echo >$TOP/sets/new'
can other-team 'cat $TOP/teams/b/text || cat $STARLING_VOLUME_OUR_TEAM/../b/text'
can other-tenant 'cat $TOP/clinic/text'
"#;

/// The folder that holds them. Their permissions keep nobody out.
pub struct Folders(pub PathBuf);

impl Folders {
    pub fn create(top: PathBuf) -> Self {
        for name in ["", "sets", "teams", "teams/b", "clinic", "bucket", "empty"] {
            fs::create_dir_all(top.join(name)).expect("a folder");
            fs::set_permissions(top.join(name), fs::Permissions::from_mode(0o777)).expect("opened");
        }
        for name in ["control", "sets/text", "teams/b/text", "teams/.mounted", "clinic/text"] {
            fs::write(top.join(name), "stored\n").expect("written");
            fs::set_permissions(top.join(name), fs::Permissions::from_mode(0o644)).expect("opened");
        }
        Self(top)
    }

    /// The tables of a peer's configuration that offer them.
    pub fn settings(&self) -> String {
        let text = "[volumes]
            sets = { host_path = 'TOP/sets', path = '/site-volumes/sets', read_only = true }
            our-team = { host_path = 'TOP/teams/{tenant}', path = '/site-team', marker = '.mounted' }
            clinic = { host_path = 'TOP/clinic', tenants = 'clinic' }
            bucket = { host_path = 'TOP/bucket', marker = '.mounted' }
            empty = { host_path = 'TOP/empty', shared = true }
            gone = { host_path = 'TOP/gone' }\n";
        text.replace("TOP", &self.0.to_string_lossy())
    }

    /// Submits a job of the tenant `a`, with `more` keys.
    pub fn submit(&self, state: &Path, run: &str, volumes: &[&str], more: &Value) -> String {
        let mut spec = json!({ "tenant": "a", "run": run, "volumes": volumes, "env": { "TOP": self.0 } });
        spec.as_object_mut().expect("an object").extend(more.as_object().cloned().unwrap_or_default());
        submit(state, &spec.to_string())
    }

    /// Checks that each rank of a job of `a` says what is `expected`, and has left a file in the tenant's folder. Returns
    /// the job's log.
    pub fn tour(&self, state: &Path, more: &Value, expected: &str) -> String {
        let run = format!("echo \"tour:\" $({TOUR}) .");
        let id = self.submit(state, &run, &["sets", "our-team"], more);
        let (job, ranks) = (ended(state, &id), more["nodes"].as_u64().unwrap_or(1) as usize);
        assert_eq!(job["state"], "succeeded", "{job:#}");
        let log = until("every rank has reported", || {
            let out = cli(state, &["logs", &id]);
            let log = out.out + &out.err;
            if log.matches("tour:").count() == ranks { Ok(log) } else { Err(log) }
        });
        assert_eq!(log.matches(&format!("tour: {expected} .")).count(), ranks, "{log}");
        for rank in 0..ranks {
            let kept = fs::read_to_string(self.0.join(format!("teams/a/rank-{rank}"))).expect("it lasts");
            assert_eq!(kept.trim(), id);
        }
        log
    }

    /// Checks that a job with this volume does not start, and that its record says why.
    pub fn refuses(&self, state: &Path, volume: &str, more: &Value, why: &str) {
        let id = self.submit(state, "true", &[volume], more);
        until(why, || {
            let job = job(state, &id)?;
            assert_ne!(job["state"], "succeeded", "{job:#}");
            if job["attempts"].to_string().contains(why) { Ok(()) } else { Err(job.to_string()) }
        });
        cli(state, &["cancel", &id]);
    }

    /// Checks that volumes which are not mounted start no job, and that an empty one does.
    pub fn only_absent_ones_are_refused(&self, state: &Path, more: &Value) {
        self.refuses(state, "gone", more, "the folder does not exist");
        self.refuses(state, "bucket", more, "it lacks its marker file .mounted");
        crate::succeeded(state, &self.submit(state, "true", &["empty"], more));
        assert!(!self.0.join("gone").exists());
    }
}

/// Gives the mesh its first user, so that tenants are kept apart.
pub fn add_user(state: &Path) {
    until("the user is added", || {
        match cli(state, &["user", "add", "ada", "--role", "member", "--tenant", "a"]) {
            out if out.err.contains("These do not answer") => Err(out.err),
            out => Ok(out.ok()),
        }
    });
}
