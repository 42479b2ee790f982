//! Answers the guards (the ranks' supervisor processes) on agents' machines, and decides which files their tokens open.

use std::io;
use std::sync::Arc;

use starling_backend::hold::RemoteLease;
use starling_backend::line::{GuardListener, Offers};
use starling_backend::remote::{Begun, FileServer, RemoteAttempts, samples};
use starling_base::{Span, TreeId, lock};
use starling_data::Limits;
use starling_model::spec::reserved;
use starling_os::clock;
use starling_protocol::BackendEvent;
use starling_protocol::api::AttemptKey;
use starling_supervisor::attempts::account::{self, Account};
use starling_supervisor::attempts::folder::{AttemptDir, Ended, write_json};
use starling_supervisor::attempts::status::GuardStatus;
use starling_supervisor::attempts::{keys, status};
use starling_supervisor::files::channel;
use starling_supervisor::files::channel::{AGENT_PROTOCOL, Transfers};
use starling_supervisor::guard::remote::{Answer, Question, What};
use starling_supervisor::leases::extension;
use starling_supervisor::streams::inside;
use starling_supervisor::streams::replica::tunnel;

use super::attempt::{RankEnd, TrackedAttempt};
use super::protocol::{Fetch, Phase, hash};
use super::session;
use crate::reconciler::{AttemptReconciler, BEGUN, ReconcilerState, THREADS_AT_LOCK, log_failure};

pub fn rank_of(part: &str) -> u32 {
    part.strip_prefix("node-").and_then(|number| number.parse().ok()).unwrap_or(0)
}

impl AttemptReconciler {
    pub async fn enter(
        &self,
        key: AttemptKey,
        rank: u32,
        target: inside::Target,
    ) -> io::Result<inside::Stream> {
        let check = || {
            let state = lock(&self.state);
            let attempt = state.attempts.get(&key).filter(|attempt| attempt.running().any(|own| own == rank));
            let attempt = attempt.ok_or_else(inside::not_running)?;
            let why = attempt.why_lost(rank);
            if attempt.is_gone(rank) { Err(io::Error::new(io::ErrorKind::NotFound, why)) } else { Ok(why) }
        };
        let tunnels = &self.offers.tunnels;
        match tunnels.enter((key, rank), target, || check().map(drop), || self.out.wake(key)).await {
            // The rank has started over this connection, so no setting is to blame.
            Err(error) if error.to_string() == tunnel::NO_CONNECTION => {
                Err(io::Error::new(error.kind(), check()?))
            }
            entered => entered,
        }
    }

    fn rank_secret(&self, key: AttemptKey, rank: u32) -> Option<Vec<u8>> {
        let state = lock(&self.state);
        let attempt = state.attempts.get(&key)?;
        state.nodes.member(&attempt.stored.places.get(rank as usize)?.machine).map(|_| attempt.secret(rank))
    }

    /// The secret with which answers to a rank's guard are sealed. None for a rank that is to leave a machine whose
    /// disk hangs. Its guard then gets no answer at all, as on a machine that is cut off, so its lease runs out before
    /// the peer gives it up. Even an answer without a renewal could extend that lease.
    fn secret_for_answers(&self, key: AttemptKey, rank: u32) -> Option<Vec<u8>> {
        let secret = self.rank_secret(key, rank)?;
        let state = lock(&self.state);
        let attempt = state.attempts.get(&key)?;
        let is_cut_off = state.nodes.disk_hangs(&attempt.stored.places.get(rank as usize)?.machine)
            && attempt.phase(rank) == Phase::Running
            && attempt.loses_little_by_moving();
        if is_cut_off { None } else { Some(secret) }
    }

    /// Tells the core (the peer's scheduling logic) of an attempt's end, with a note on the pauses and stops that its
    /// guards have reported.
    pub fn report_end(&self, key: AttemptKey, Ended { outcome, started_at, at, .. }: Ended) {
        if let Some(note) = account::note(key, &self.dir(key), &outcome) {
            self.out.say(note);
        }
        self.out.say(BackendEvent::Ended { key, outcome, started_at, at });
    }

    /// Allows one guard of each rank to start the job, once and durably, when a guard of every rank has asked.
    fn begin(&self, key: AttemptKey, attempt: &mut TrackedAttempt, rank: u32, guard: &str) {
        attempt.asked.insert(rank, guard.to_owned());
        if attempt.asked.len() == attempt.stored.places.len() {
            let dir = self.dir(key);
            let begun = Begun { pods: attempt.asked.clone() };
            let written = write_json(&dir.file(BEGUN), &begun);
            attempt.begun =
                log_failure(key, "record the permission to run an attempt", written).then_some(begun);
            attempt.answered.fill(clock::now());
        }
    }

    fn answer_guard(
        &self,
        state: &mut ReconcilerState,
        Question { key, part, guard, nonce, what }: Question,
    ) -> Answer {
        let rank = rank_of(&part);
        let dir = self.dir(key);
        let Some(attempt) = state.attempts.get_mut(&key) else { return RemoteLease::unknown(nonce) };
        if what == What::Begin && attempt.phase(rank) == Phase::Starting {
            self.begin(key, attempt, rank, &guard);
            if attempt.begun.is_none() {
                return Answer { nonce, ..Answer::default() };
            }
            state.nodes.notify(&attempt.stored.places);
        }
        if !attempt.has_right(rank, &guard) || attempt.phase(rank) != Phase::Running {
            return Answer { may: Some(false), ..RemoteLease::unknown(nonce) };
        }
        let now = clock::now();
        let stop = attempt.stop(self.config.notice);
        attempt.answered[rank as usize] = now;
        let mut answer = attempt.lease.answer(nonce, stop, &self.renewals, now);
        match what {
            What::Begin => {
                let work = &attempt.stored.work;
                answer.may = Some(true);
                answer.master =
                    reserved::GROUP_ADDRESSES.is_set(&work.spec.env).then(|| work.master.0.clone());
            }
            What::Started(started) => self.report_start(key, attempt, started.at),
            What::Ended(ended) => {
                self.rank_ended(&state.nodes, key, attempt, RankEnd::seen(&dir, rank, ended))
            }
            What::Samples(text) => match GuardStatus::from_message(&text) {
                Some(status) => {
                    self.note(key, attempt, status.note.as_ref());
                    let stored = status.store(&dir, rank).ok();
                    answer.may =
                        stored.map(|()| !(status.is_silent && status::are_silent(&dir, attempt.running())));
                }
                None => {
                    samples::store(&dir, rank, Some(attempt.stored.places[rank as usize].node.clone()), &text)
                }
            },
            _ => {}
        }
        answer
    }
}

impl GuardListener for AttemptReconciler {
    fn cannot_pause(&self, key: AttemptKey, why: &str) {
        self.out.say(self.out.unpausable.note(key, why));
    }

    fn keep_account(&self, key: AttemptKey, rank: u32, account: &Account) {
        account.store(&self.dir(key), rank);
    }

    fn secret(&self, key: AttemptKey) -> Option<Vec<u8>> {
        self.secret_for_answers(key, 0)
    }

    fn secret_of_part(&self, key: AttemptKey, part: &str) -> Option<Vec<u8>> {
        self.secret_for_answers(key, rank_of(part))
    }

    fn heard(&self, question: Question) -> Answer {
        let key = question.key;
        let rank = rank_of(&question.part);
        let mut answer = Answer { nonce: question.nonce.clone(), ..Answer::default() };
        // The agent sends `Files` and `Outputs`, so they are no sign of life from the guard, and get no lease.
        match question.what {
            What::Files(report) => {
                answer.files = Some(self.remote().files_reported(key, (rank, &question.guard), &report))
            }
            What::Outputs(report) => {
                answer.may = Some(self.remote().outputs_reported(key, rank, &question.guard, report))
            }
            _ => answer = self.answer_guard(&mut lock(&self.state), question),
        }
        answer
    }

    /// The attempt's extended grace period, if it has one. A guard on an agent's machine relies on it only for one
    /// grace period from each answer.
    fn extension(&self, key: AttemptKey) -> Option<Span> {
        extension::read(&self.dir(key)).ok()?
    }

    fn time_limit(&self, key: AttemptKey) -> Option<Span> {
        starling_supervisor::attempts::time_limit::read(&self.dir(key))
    }

    fn has_leader_succeeded(&self, key: AttemptKey) -> bool {
        lock(&self.state).attempts.get(&key).is_some_and(TrackedAttempt::has_leader_succeeded)
    }

    fn answers_at_once(&self) -> usize {
        THREADS_AT_LOCK
    }

    fn offers(&self) -> &Offers {
        &self.offers
    }

    fn transfer(self: Arc<Self>, stream: std::net::TcpStream) {
        let this = self.clone();
        self.files.accept(stream, move |stream, permit| async move {
            if stream.get_ref().1.alpn_protocol() != Some(AGENT_PROTOCOL) {
                return <dyn RemoteAttempts>::serve_files(this, stream, permit).await;
            }
            if let Some(Err(error)) =
                this.shutdown.run_until_cancelled(session::serve(&this, stream, permit)).await
            {
                tracing::info!(%error, "an agent's connection has ended");
            }
        });
    }
}

impl RemoteAttempts for AttemptReconciler {
    fn files(&self) -> &FileServer {
        &self.files
    }

    fn dir(&self, key: AttemptKey) -> AttemptDir {
        AttemptDir::new(self.attempts().join(key.to_string()))
    }

    fn plan(&self, key: AttemptKey) -> Option<(u32, Transfers)> {
        let state = lock(&self.state);
        let stored = &state.attempts.get(&key)?.stored;
        Some((stored.places.len() as u32, stored.work.transfers.clone()?))
    }

    fn is_live(&self, key: AttemptKey) -> bool {
        lock(&self.state).attempts.get(&key).is_some_and(|attempt| !attempt.is_closed)
    }

    /// A rank writes with its own token. An agent reads with its credential what its ranks and prefetches need, and
    /// writes with it only while it is asked for unsynced files.
    fn authorize(&self, token: &str, tree: TreeId, writes: bool) -> Option<Limits> {
        if writes && super::unsynced::is_asked(&lock(&self.state).nodes, &hash(token)) {
            return Some(self.files.trees.get()?.named_output_limits());
        }
        if writes {
            let (ranks, _) = self.plan(keys::parse_key(token.rsplit_once('.')?.0)?)?;
            let key =
                (0..ranks).find_map(|rank| channel::verify(token, |key| self.rank_secret(key, rank)))?;
            return self.remote().allows(key, tree, true);
        }
        let id = hash(token);
        let state = lock(&self.state);
        state.nodes.member(&id)?;
        let mut prefetches = state.nodes.prefetches.values().filter(|(_, machines)| machines.contains(&id));
        if prefetches
            .any(|(what, _)| matches!(what, Fetch::Dataset { dataset, .. } if dataset.tree.id == tree))
        {
            return Some(Limits::NONE);
        }
        let keys: Vec<AttemptKey> = state.attempts_on(&id).map(|(key, _)| key).collect();
        drop(state);
        keys.into_iter().find_map(|key| self.remote().allows(key, tree, false))
    }
}
