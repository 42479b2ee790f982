//! Brings about every cause that real peers produce cheaply, checks its code, and runs the remedy that is printed.

mod elsewhere;
mod ends;
mod waits;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::Value;
use starling_model::cause::Cause;

use super::harness::*;
use super::mesh::{Mesh, Plan};
use super::round_trip::cli_at;

/// The causes that one mesh brings about, and the steps that do so.
struct Play {
    causes: &'static [Cause],
    steps: fn(&mut Stage),
}

const PLAYS: [&Play; 7] = [
    &waits::TURNS,
    &waits::LIMITS,
    &waits::MISFITS,
    &waits::CLUSTERS,
    &waits::RENTALS,
    &ends::FAILURES,
    &ends::STOPS,
];

#[test]
fn every_cause_is_brought_about_or_listed_with_a_reason() {
    let shown = PLAYS.iter().flat_map(|play| play.causes);
    let listed = elsewhere::CAUSES.iter().flat_map(|(_, causes)| *causes);
    let mut all: Vec<Cause> = shown.chain(listed).copied().collect();
    all.sort();
    let missing: Vec<_> = Cause::ALL.iter().filter(|cause| !all.contains(cause)).collect();
    assert!(missing.is_empty(), "bring these about, or say in elsewhere.rs why not: {missing:?}");
    assert_eq!(all, Cause::ALL, "a cause is listed twice");
}

impl Play {
    fn run(&self, plans: impl IntoIterator<Item = Plan>) {
        self.run_in(Mesh::start(plans));
    }

    fn run_in(&self, mesh: Mesh) {
        let mut stage = Stage { state: mesh.state("alpha").into(), mesh, seen: BTreeSet::new() };
        (self.steps)(&mut stage);
        assert_eq!(stage.seen, self.causes.iter().copied().collect());
    }
}

/// A mesh that is asked at alpha, and the causes that it has shown so far.
struct Stage {
    mesh: Mesh,
    state: PathBuf,
    seen: BTreeSet<Cause>,
}

/// A cause as the API gives it.
struct Said {
    text: String,
    remedy: String,
    clusters: Value,
}

impl Stage {
    fn folder(&self) -> &Path {
        self.mesh.folder.path()
    }

    fn run(&self, line: &str) -> Out {
        cli_at(self.folder(), &self.state, &line.split(' ').collect::<Vec<_>>()).ok()
    }

    fn submit(&self, keys: &str) -> String {
        submit(&self.state, &format!("{{run: 'true', {keys}}}"))
    }

    /// Starts a job whose first attempt does not end.
    fn running(&self, keys: &str) -> String {
        let id =
            submit(&self.state, &format!("{{run: '[ $STARLING_EPOCH != 1 ] || exec sleep 600', {keys}}}"));
        in_state(&self.state, &id, &["running"]);
        id
    }

    fn succeeds(&self, id: &str) {
        succeeded(&self.state, id);
    }

    fn replan(&mut self, change: impl FnOnce(&mut Plan)) {
        let alpha = self.mesh.peer_mut("alpha");
        alpha.terminate();
        alpha.replan(change);
        alpha.restart();
        self.mesh.agree();
    }

    fn note(&mut self, cause: Cause, said: &Value) -> Said {
        let [text, remedy] = ["text", "remedy"].map(|key| said[key].as_str().expect(key).to_owned());
        assert_eq!(said["fault"], cause.fault().as_str());
        assert!(text.ends_with('.') && remedy.ends_with('.'), "{said}");
        assert!(["CLUSTER", "TENANT", " ID"].iter().all(|blank| !remedy.contains(blank)), "{remedy}");
        println!("{}: {text}\n    {remedy}", cause.code());
        self.seen.insert(cause);
        Said { text, remedy, clusters: said["clusters"].clone() }
    }

    /// Waits until this is the job's deciding cause, and `why` and `job show` print it.
    fn explains(&mut self, id: &str, cause: Cause) -> Said {
        let said = until(&format!("the cause is {}", cause.code()), || {
            let why = get(&self.state, &format!("/v1/jobs/{id}/why"))?;
            if why["cause"]["code"] != cause.code() {
                return Err(why.to_string());
            }
            for command in ["why", "job"] {
                let out = cli(&self.state, &[command, id]).out;
                let is_printed =
                    |key: &str| why["cause"][key].as_str().is_some_and(|text| out.contains(text));
                // `job show` has a row of its own for what a result lacks.
                let has_own_row = command == "job" && cause == Cause::ResultIncomplete;
                if !(has_own_row || is_printed("text") && is_printed("remedy")) {
                    return Err(out);
                }
            }
            Ok(why["cause"].clone())
        });
        self.note(cause, &said)
    }

    /// Waits until the job's first attempt has ended for this cause.
    fn first_attempt_ends(&mut self, id: &str, cause: Cause) -> Said {
        let said = until("the first attempt ends", || {
            let job = job(&self.state, id)?;
            job["attempt_causes"].get(0).cloned().ok_or_else(|| job.to_string())
        });
        assert!(said["epoch"] == 1 && said["code"] == cause.code(), "{said}");
        self.note(cause, &said)
    }

    /// Runs the remedy's commands as they are printed, with values for the blanks. It skips one with a blank left.
    fn follow(&self, said: &Said, blanks: &[(&str, &str)]) {
        let mut count = 0;
        for command in said.commands() {
            let filled =
                |word| blanks.iter().find(|(blank, _)| *blank == word).map_or(word, |(_, value)| *value);
            let words: Vec<&str> = command.split(' ').map(filled).collect();
            if !words.iter().any(|word| ["N", "TIME"].contains(word)) {
                self.run(&words.join(" "));
                count += 1;
            }
        }
        assert!(count > 0, "nothing to run in {:?}", said.remedy);
    }
}

impl Said {
    /// The arguments of each command that the remedy names.
    fn commands(&self) -> impl Iterator<Item = &str> {
        self.remedy.split('`').skip(1).step_by(2).filter_map(|code| code.strip_prefix("starling "))
    }

    fn names(self, words: &str) -> Self {
        assert!(self.text.contains(words), "{:?} lacks {words:?}", self.text);
        self
    }
}
