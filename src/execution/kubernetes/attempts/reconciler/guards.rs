//! Answers the guards (the supervisor processes in pods), and decides which pods may start the job's program.
//!
//! That permission is the "right to run". Only one pod of each rank ever gets it, and only once every rank has a pod
//! that asks. The decision is written to `begun.json` before any guard is told.

use std::collections::BTreeSet;
use std::sync::Arc;

use data_encoding::HEXLOWER;
use starling_backend::hold::RemoteLease;
use starling_backend::line::{GuardListener, Offers};
use starling_backend::remote::RemoteAttempts;
use starling_base::{CompactCollect, ContactId, Instant, Span, lock};
use starling_os::clock;
use starling_protocol::api::{AttemptKey, StopReason};
use starling_supervisor::attempts::account::Account;
use starling_supervisor::attempts::folder::{Stop, write_json};
use starling_supervisor::attempts::status::GuardStatus;
use starling_supervisor::guard::remote::{Answer, Question, What};

use super::{AttemptReconciler, Begun, TrackedAttempt};
use crate::client::pods::PodView;

/// A pod that has not asked to begin for this long does not count towards a complete gang.
const ASKED_WITHIN: Span = Span::secs(10);

impl AttemptReconciler {
    /// Handles a message from an authenticated guard, and answers it.
    fn answer_guard(&self, question: Question) -> Answer {
        let Question { key, part, guard, nonce, what } = question;
        let index: u32 = part.strip_prefix("node-").and_then(|n| n.parse().ok()).unwrap_or(0);
        let begin = match &what {
            What::Begin => Some(self.begin(key, index, &guard)),
            _ => None,
        };
        let mut answer = self.answer(key, nonce);
        if self.has_right(key, index, &guard) {
            starling_supervisor::attempts::heartbeat::note_sign(&self.dir(key));
            if let Some(attempt) = lock(&self.attempts).get_mut(&key) {
                attempt.heard.insert(index, clock::now());
            }
        }
        if let Some((may, master)) = begin {
            answer.may = may;
            answer.master = master;
            if may.is_none() {
                answer.files = self.revision_for(key, index, &guard);
            }
            if may == Some(true) {
                match lock(&self.attempts).get(&key).and_then(TrackedAttempt::addresses) {
                    Some(nodes) => answer.nodes = nodes,
                    // Not all pods' addresses are known yet. Without an answer, the guard asks again.
                    None => answer.may = None,
                }
            }
        }
        match what {
            What::Ask | What::Begin | What::Secrets(_) | What::Addresses(_) | What::Tunnel => {}
            What::Outputs(report) => {
                answer.may = Some(self.remote().outputs_reported(key, index, &guard, report))
            }
            What::Files(report) if report.is_revised => self.confirm_revision(key, index, &guard),
            What::Files(report) if report.has_new_files => {
                if self.has_right(key, index, &guard)
                    && let Err(error) = starling_supervisor::files::workspace::new_files::note_announced(
                        &self.dir(key),
                        index,
                    )
                {
                    tracing::warn!(%key, trace = self.dir(key).trace(), %error, "cannot note a rank's new files");
                }
            }
            What::Files(report) => answer.files = Some(self.files_reported(key, (index, &guard), &report)),
            What::Samples(text) => {
                if self.has_right(key, index, &guard) {
                    match GuardStatus::from_message(&text) {
                        Some(status) => answer.may = self.keep_status(key, index, &status),
                        None => self.keep_samples(key, (index, &guard), &text),
                    }
                }
            }
            What::Started(started) => {
                if index == 0 && self.has_right(key, index, &guard) {
                    self.report_start(key, started.at);
                }
            }
            What::Ended(ended) => {
                if self.has_right(key, index, &guard) {
                    self.guard_ended(key, index, ended);
                }
            }
        }
        answer
    }

    /// Whether this guard is the one that was allowed to run this rank.
    fn has_right(&self, key: AttemptKey, index: u32, guard: &str) -> bool {
        let attempt = lock(&self.attempts);
        let begun = attempt.get(&key).and_then(|l| l.begun.as_ref());
        begun.is_some_and(|b| b.pods.get(&index).is_some_and(|uid| uid == guard))
    }

    /// Decides whether a guard may run its rank (None: it must ask again), and gives the address of the gang's first
    /// pod.
    fn begin(&self, key: AttemptKey, index: u32, guard: &str) -> (Option<bool>, Option<String>) {
        let dir = self.dir(key);
        let mut all = lock(&self.attempts);
        let Some(attempt) = all.get_mut(&key) else { return (Some(false), None) };
        if let Some(begun) = &attempt.begun {
            let may = begun.pods.get(&index).is_some_and(|uid| uid == guard);
            return (Some(may), attempt.master());
        }
        if attempt.lease.stop.is_some() || attempt.lease.fenced.is_some() || index >= attempt.stored.parts {
            return (Some(false), None);
        }
        if attempt.is_holding || attempt.is_gated || self.lacks_revision(key, attempt, index, guard) {
            return (None, None);
        }
        let now = clock::now();
        attempt.asked.insert(index, (guard.to_owned(), now));
        attempt.asked.retain(|_, (_, at)| now.since(*at) < ASKED_WITHIN);
        // All ranks are told the first pod's address, which Kubernetes may report a moment later.
        let gang = attempt.stored.parts > 1;
        if attempt.asked.len() < attempt.stored.parts as usize
            || (gang && attempt.master().is_none())
            || attempt.addresses().is_none()
        {
            return (None, None);
        }
        let pods = attempt.asked.iter().map(|(index, (uid, _))| (*index, uid.clone())).compact_collect();
        let begun = Begun { pods };
        // Once the file is written, only these pods may run, even if the peer crashes before it takes the token that
        // records the right to run.
        let decided = write_json(&dir.file("begun.json"), &begun).and_then(|()| dir.take_token());
        match decided {
            Ok(true) => {
                let may = begun.pods.get(&index).is_some_and(|uid| uid == guard);
                attempt.wait_reason = "running".into();
                let mine = |p: &&PodView| begun.pods.values().any(|uid| *uid == p.uid);
                let pods: Vec<PodView> = attempt.pods.values().filter(mine).cloned().collect();
                let master = attempt.master();
                attempt.begun = Some(begun);
                drop(all);
                // The containers run already, and no further watch event will say so.
                for pod in pods {
                    self.read_output(key, (&pod).into(), false);
                }
                (Some(may), master)
            }
            Ok(false) => (Some(false), None),
            Err(error) => {
                tracing::warn!(%key, trace = self.dir(key).trace(), %error, "cannot record the permission to run an attempt");
                (None, None)
            }
        }
    }

    fn answer(&self, key: AttemptKey, nonce: String) -> Answer {
        let mut attempt = lock(&self.attempts);
        let Some(attempt) = attempt.get_mut(&key) else {
            return RemoteLease::unknown(nonce);
        };
        let mut stop = attempt.lease.stop.map(|(stop, _)| stop);
        // If the leader (the rank whose end ends the job) has succeeded, the guards hear of that and stop their ranks
        // themselves.
        if stop.is_none()
            && !attempt.has_leader_succeeded()
            && (attempt.first_failure.is_some() || attempt.has_succeeded())
        {
            // The gang's result is settled, so the remaining ranks are stopped.
            stop = Some(Stop { reason: StopReason::Superseded, notice: self.config.notice });
        }
        attempt.lease.answer(nonce, stop, &self.renewals, clock::now())
    }

    pub(crate) fn renewed(&self, contact: ContactId, incarnation: u64, sent_at: Instant) {
        let attempt = lock(&self.attempts);
        self.renewals.renewed((contact, incarnation), sent_at, attempt.values().map(|l| &l.lease));
    }

    /// Fails unless a guard runs this rank.
    pub(crate) fn check_entry(&self, key: AttemptKey, rank: u32) -> std::io::Result<()> {
        match lock(&self.attempts).get(&key) {
            Some(attempt) if !attempt.stored.guarded => Err(std::io::Error::new(
                std::io::ErrorKind::Unsupported,
                "this job's pods have no supervisor, so they cannot be entered. Ask the cluster's operator to set kubernetes.guard_image",
            )),
            Some(attempt)
                if attempt.begun.as_ref().is_some_and(|begun| begun.pods.contains_key(&rank))
                    && !attempt.rank_ends.contains_key(&rank) =>
            {
                Ok(())
            }
            _ => Err(starling_supervisor::streams::inside::not_running()),
        }
    }
}

impl GuardListener for AttemptReconciler {
    fn cannot_pause(&self, key: AttemptKey, why: &str) {
        self.out.say(self.out.unpausable.note(key, why));
    }
    fn keep_account(&self, key: AttemptKey, rank: u32, account: &Account) {
        account.store(&self.dir(key), rank);
    }
    fn extension(&self, key: AttemptKey) -> Option<starling_base::Span> {
        self.offer_extension(key)
    }
    fn time_limit(&self, key: AttemptKey) -> Option<starling_base::Span> {
        starling_supervisor::attempts::time_limit::read(&self.dir(key))
    }
    fn has_leader_succeeded(&self, key: AttemptKey) -> bool {
        lock(&self.attempts).get(&key).is_some_and(TrackedAttempt::has_leader_succeeded)
    }
    fn has_pods_on_one_node(&self, key: AttemptKey) -> bool {
        let all = lock(&self.attempts);
        let Some(attempt) = all.get(&key).filter(|attempt| attempt.stored.gpus > 0) else { return false };
        // A pod that was replaced does not count.
        let pods = attempt.begun.iter().flat_map(|begun| begun.pods.values());
        let mut nodes = pods.filter_map(|uid| attempt.pods.get(uid)?.node.as_deref());
        let mut seen = BTreeSet::new();
        nodes.any(|node| !seen.insert(node))
    }
    fn secret(&self, key: AttemptKey) -> Option<Vec<u8>> {
        if let Some(copy) = lock(&self.server.prefills.running).get(&key) {
            return Some(copy.secret.into());
        }
        let text = self.stored(key)?.secret;
        // An attempt without guards has an empty secret, which must authenticate nobody.
        HEXLOWER.decode(text.as_bytes()).ok().filter(|s| s.len() == 32)
    }
    fn heard(&self, question: Question) -> Answer {
        self.answer_guard(question)
    }
    fn offers(&self) -> &Offers {
        &self.offers
    }
    fn transfer(self: Arc<Self>, stream: std::net::TcpStream) {
        let this: Arc<dyn RemoteAttempts> = self.clone();
        self.server.files.accept(stream, move |stream, permit| this.serve_files(stream, permit));
    }
}
