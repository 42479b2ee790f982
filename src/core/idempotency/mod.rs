//! Idempotency keys: the same key gives the same job, whichever peer is asked.
//!
//! A peer knows a key either from a row of its own (it created, found or once held the job) or from a record of which it is
//! a replica ("home"). Before it creates ("mints") a job under an unknown key, it asks every other member. Two peers that
//! ask about one key at the same time learn of each other, and the one whose name sorts first goes first.
//!
//! If so many members are silent that a replica set could have accepted the job unseen, the submission is refused. If fewer
//! are silent, the job first obtains a ballot ("rank", see `ballots`). See docs/decisions/09-idempotency-keys.md.
// tidy: long because one question about a key is followed from its first word to the job or the refusal

pub(crate) mod ballots;
pub(crate) mod rejections;
pub(crate) mod replaced_disks;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ring::digest;
use serde::{Deserialize, Serialize};
use starling_base::{Home, Instant, JobId, KeyId, PeerName, Span, WallTime};
use starling_model::JobRecord;
use starling_model::record::{Birth, key_id};
use starling_model::report::Liveness;
use starling_model::spec::JobSpec;
use starling_protocol::api::{ClientError, Now, Table, Write};
use starling_protocol::message::{ASKS_KEYS, KeyKnown, KeyWord, Message, RANKS_KEYS, RecordKey};

use super::peer::{Peer, Timer};
use crate::idempotency::ballots::{Promises, Ranked, Ranking};
use crate::idempotency::rejections::Refusals;
use crate::idempotency::replaced_disks::NewDisks;
use crate::jobs::requests::Submit;
use crate::register::acceptor::{Value, ValueError};

/// An idempotency key is kept this long by the time of day (milliseconds), and by the clock that nobody sets;
pub(super) const KEPT_MS: u64 = 24 * 3600 * 1000;
const KEPT_AT_LEAST: Span = Span::secs(3600);
/// and at most so many: then the oldest of a sample goes.
const ROWS_MAX: usize = if cfg!(test) { 1_000 } else { 200_000 };
/// Each new key looks at so many others, and ends those that are over.
const SAMPLED: usize = 16;
/// Who has not answered is asked again this often,
const ASK_EVERY: Span = Span::millis(250);
/// who asks for the same key itself as often, since it is soon done;
const YIELD_EVERY: Span = Span::millis(50);
/// who says nothing for this long counts as silent,
const SILENT_AFTER: Span = Span::secs(1);
/// and a peer that goes first has this long.
const YIELD_FOR: Span = Span::secs(6);
/// A peer that wakes this late has slept.
const SLEPT: Span = Span::millis(500);
/// Tries that came to nothing, remembered.
const GIVEN_UP_MAX: usize = 4_096;
/// Submits that wait for one key's question.
const WAITING_MAX: usize = 256;
/// Members that are named in a refusal.
const NAMED_MAX: usize = 5;

/// What a key stands for.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct KeyRow {
    record: JobRecord,
    spec_hash: [u8; 32],
    at: WallTime,
    /// In memory since then.
    #[serde(skip)]
    since: Instant,
    /// Its row's key on disk.
    #[serde(skip)]
    row: Vec<u8>,
}

/// What was heard of one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Heard {
    /// No word yet.
    No,
    /// It asks for the key itself, and goes first.
    Asks,
    /// It knows of no job.
    Nothing,
}

/// The question for one key.
struct Asking {
    tenant: String,
    begun: Instant,
    next: Option<Instant>,
    waiting: Vec<Submit>,
    /// By member: the number of the newest question, and what was answered to that one.
    heard: BTreeMap<PeerName, (u64, Heard)>,
    ranking: Ranking,
    /// Jobs that were told of, and taken for tries that came to nothing.
    passed_over: BTreeSet<JobId>,
}

/// Keys known here, and those that are asked for.
#[derive(Default)]
pub(super) struct Keys {
    rows: BTreeMap<KeyId, Box<KeyRow>>,
    asking: BTreeMap<KeyId, Asking>,
    pub refused: Refusals,
    pub promises: Promises,
    pub disks: NewDisks,
    /// Jobs that came to nothing; who does not know that yet still tells of them.
    given_up: BTreeSet<JobId>,
    started: Instant,
    counter: u64,
}

fn row_key(tenant: &str, key: &str) -> Vec<u8> {
    format!("key/{tenant}/{key}").into_bytes()
}

/// Of a home that has given the record up, and knows only the key's id. The version before passes over it.
fn left_row_key(key: &KeyId) -> Vec<u8> {
    format!("key/{key}").into_bytes()
}

fn spec_hash(spec: &JobSpec) -> [u8; 32] {
    let bytes = serde_json::to_vec(spec).expect("a spec has only plain fields");
    digest::digest(&digest::SHA256, &bytes).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// The same was asked for. Of a reservation from now on, "now" is another moment at every try.
fn same_asked(known: &JobRecord, spec: &JobSpec, now: WallTime) -> bool {
    if *known.spec == *spec || known.spec.as_submitted() == spec.as_submitted() {
        return true;
    }
    let (Some(old), Some(new)) = (&known.spec.reserve, &spec.reserve) else { return false };
    let at_once = old.begins_at_once(known.submitted_at) && new.begins_at_once(now);
    let same_end = old.until == new.until || old.length() == new.length();
    let with_old = JobSpec { reserve: Some(old.clone()), ..spec.clone() };
    at_once && same_end && old.at == new.at && known.spec.as_submitted() == with_old.as_submitted()
}

impl Keys {
    pub fn recover(meta: &BTreeMap<Vec<u8>, Vec<u8>>, now: Instant) -> Result<Self, ValueError> {
        let (refused, promises) = (Refusals::recover(meta)?, Promises::recover(meta)?);
        let disks = NewDisks::recover(meta, now)?;
        let mut keys = Keys { started: now, refused, promises, disks, ..Keys::default() };
        for (key, bytes) in meta {
            let Some(rest) = std::str::from_utf8(key).ok().and_then(|k| k.strip_prefix("key/")) else {
                continue;
            };
            let id = match rest.split_once('/') {
                Some((tenant, name)) => key_id(tenant, name),
                None => rest.parse().map_err(|_| ValueError::Malformed(format!("the id of key {rest}")))?,
            };
            let mut row: KeyRow =
                serde_json::from_slice(bytes).map_err(|e| ValueError::Malformed(e.to_string()))?;
            (row.since, row.row) = (now, key.clone());
            keys.rows.insert(id, Box::new(row));
        }
        Ok(keys)
    }

    /// The job of a key that has moved from its first homes. Only what was chosen moves.
    pub fn moved(&self, key: &KeyId) -> Option<&JobRecord> {
        self.rows.get(key).map(|row| &row.record).filter(|record| record.generation > 0)
    }
}

/// A caller's retry comes within minutes: one step of the time of day must not make it a second job.
fn is_over(now: Now, at: WallTime, since: Instant) -> bool {
    #[cfg(test)]
    starling_base::work::count("key looked at");
    now.wall.0.saturating_sub(at.0) > KEPT_MS && now.mono.since(since) > KEPT_AT_LEAST
}

fn tell_of(record: &JobRecord) -> KeyKnown {
    match Value::job(record.clone()).encode() {
        Ok(value) => KeyKnown::Job { job: record.id(), value },
        // It was encoded before.
        Err(_) => KeyKnown::Asks,
    }
}

impl Peer {
    /// The job of a key, as far as is known here, and whether this spec is the one that it was given with.
    pub(super) fn key_known(&self, key: &KeyId, spec: &JobSpec) -> Option<(JobRecord, bool)> {
        let record = self.record_of_key(key)?.clone();
        // The specs are compared too: a later version hashes one with more fields.
        let hash =
            self.keys.rows.get(key).filter(|row| row.record.birth == record.birth).map(|r| r.spec_hash);
        let same =
            hash.is_some_and(|hash| hash == spec_hash(spec)) || same_asked(&record, spec, self.now.wall);
        Some((record, same))
    }

    fn record_of_key(&self, key: &KeyId) -> Option<&JobRecord> {
        let row = self.keys.rows.get(key).filter(|row| !is_over(self.now, row.at, row.since));
        row.map(|row| &row.record).or_else(|| self.held_of_key(key))
    }

    /// The job that this disk has accepted as a home. A mere row may be of a try that came to nothing.
    fn held_of_key(&self, key: &KeyId) -> Option<&JobRecord> {
        self.acceptor
            .of_key(key)
            .into_iter()
            .chain(self.keys.moved(key))
            .find(|record| self.key_holds(record))
    }

    /// The job has a key, and that is not over.
    pub(super) fn key_holds(&self, record: &JobRecord) -> bool {
        record.key.is_some() && !is_over(self.now, record.submitted_at, self.keys.started)
    }

    /// Notes what a key stands for from now on; on disk before any home hears of the job.
    pub(super) fn remember_key(&mut self, key: &str, record: &JobRecord) {
        let tenant = &record.spec.tenant;
        self.keep_key(key_id(tenant, key), row_key(tenant, key), record);
    }

    /// The record has left this home, and its key stays: the next try is decided by the first homes, wherever the job is by then.
    pub(super) fn remember_left(&mut self, record: &JobRecord) {
        let Some(id) = record.key.filter(|_| self.key_holds(record)) else {
            return;
        };
        let came_again =
            |other: &JobRecord| other.submitted_at.0.saturating_sub(record.submitted_at.0) > KEPT_MS;
        let known = self.keys.rows.get(&id);
        if !known.is_some_and(|known| came_again(&known.record)) {
            let row = known.map_or_else(|| left_row_key(&id), |known| known.row.clone());
            self.keep_key(id, row, record);
        }
    }

    fn keep_key(&mut self, id: KeyId, row: Vec<u8>, record: &JobRecord) {
        let now = self.now;
        let rows = &self.keys.rows;
        // Ids are hashes: those behind the new one are a fair sample.
        let sample = rows.range(id..).chain(rows.range(..id)).take(SAMPLED);
        let over = sample.clone().filter(|(_, row)| is_over(now, row.at, row.since)).map(|(id, _)| *id);
        let excess =
            sample.filter(|_| rows.len() >= ROWS_MAX).min_by_key(|(_, row)| row.at).map(|(id, _)| *id);
        let renamed = rows.get(&id).filter(|known| known.row != row).map(|_| id);
        let gone: Vec<KeyId> = over.chain(excess).chain(renamed).collect();
        for row in gone.iter().filter_map(|id| self.keys.rows.remove(id)).collect::<Vec<_>>() {
            self.write(Write { table: Table::Meta, key: row.row, value: None });
        }
        let (spec_hash, at) = (spec_hash(&record.spec), record.submitted_at);
        let known = KeyRow { record: record.clone(), spec_hash, at, since: now.mono, row };
        let bytes = serde_json::to_vec(&known).expect("a key row has only plain fields");
        self.write(Write { table: Table::Meta, key: known.row.clone(), value: Some(bytes) });
        self.keys.rows.insert(id, Box::new(known));
    }

    /// Most homes of this job hold another one of its key, so it is not chosen and never will be: nothing of it stays here.
    pub(super) fn lost_its_key(&mut self, job: &JobId, birth: &Birth) {
        self.count("keys_lost");
        self.give_up_try(job, birth);
        self.drop_refused(job);
    }

    /// The key does not stand for this job any more.
    pub(super) fn give_up_try(&mut self, job: &JobId, birth: &Birth) {
        if self.keys.given_up.len() >= GIVEN_UP_MAX {
            self.keys.given_up.pop_first();
        }
        self.keys.given_up.insert(*job);
        let rows = self.keys.rows.iter().filter(|(_, row)| row.record.birth == *birth);
        for id in rows.map(|(id, _)| *id).collect::<Vec<_>>() {
            if let Some(row) = self.keys.rows.remove(&id) {
                self.write(Write { table: Table::Meta, key: row.row, value: None });
            }
        }
    }

    /// Asks the others for a key that is not known here; the submit goes on when they have answered.
    pub(super) fn ask_for_key(&mut self, key: KeyId, submit: Submit) {
        if let Some(asking) = self.keys.asking.get_mut(&key) {
            if asking.waiting.len() >= WAITING_MAX {
                let why = format!("{WAITING_MAX} requests with this key are already waiting");
                return self.reply_error(submit.token, ClientError::KeyUndecided(why));
            }
            return asking.waiting.push(submit);
        }
        let asking = Asking {
            tenant: submit.spec.tenant.clone(),
            begun: self.now.mono,
            next: None,
            waiting: vec![submit],
            heard: BTreeMap::new(),
            ranking: Ranking::default(),
            passed_over: BTreeSet::new(),
        };
        self.keys.asking.insert(key, asking);
        self.ask_key_again(key, ASK_EVERY);
        self.key_check(key, false);
    }

    /// Of an older version, it would not understand the question: keys of jobs that it took are its own.
    fn cannot_be_asked(&self, peer: &PeerName) -> bool {
        self.wire_of(peer).is_some_and(|wire| wire < ASKS_KEYS)
    }

    /// Sends the question to every member that has not answered it, and sets the clock for the next time.
    fn ask_key_again(&mut self, key: KeyId, pause: Span) {
        let others: Vec<PeerName> =
            self.view.members.keys().filter(|p| **p != self.cfg.name).cloned().collect();
        let Some(mut asking) = self.keys.asking.remove(&key) else { return };
        for peer in others {
            // One that was not heard yet may be of an older version.
            if self.wire_of(&peer).is_none_or(|wire| wire < ASKS_KEYS) {
                continue;
            }
            let (number, heard) = *asking.heard.entry(peer.clone()).or_insert_with(|| {
                self.keys.counter += 1;
                (self.keys.counter, Heard::No)
            });
            if heard != Heard::Nothing {
                self.send(peer, Message::Key(KeyWord::Ask { key, number }), false);
            }
        }
        let next = self.now.mono + pause;
        if let Some(before) = asking.next.replace(next) {
            self.timers.remove(&(before, Timer::Key(key)));
        }
        self.timers.insert((next, Timer::Key(key)));
        self.keys.asking.insert(key, asking);
    }

    /// After a sleep what was heard before it says nothing of what came meanwhile: all are asked anew.
    fn anew_after_sleep(&mut self, key: KeyId) -> bool {
        let now = self.now.mono;
        let Some(asking) = self.keys.asking.get_mut(&key) else { return false };
        if asking.next.is_none_or(|due| now.since(due) < SLEPT) {
            return false;
        }
        (asking.begun, asking.heard, asking.ranking) = (now, BTreeMap::new(), Ranking::default());
        self.count("keys_asked_anew");
        self.ask_key_again(key, ASK_EVERY);
        true
    }

    pub(super) fn on_key_timer(&mut self, key: KeyId) {
        if self.anew_after_sleep(key) {
            return;
        }
        let Some(asking) = self.keys.asking.get(&key) else { return };
        let yields = asking.heard.values().any(|(_, heard)| *heard == Heard::Asks);
        self.ask_key_again(key, if yields { YIELD_EVERY } else { ASK_EVERY });
        self.key_check(key, true);
    }

    pub(super) fn on_key_word(&mut self, from: PeerName, word: KeyWord) {
        match word {
            // What it holds may be an older copy of what it held: its "nothing" would be a lie.
            _ if !self.disk_confirmed()
                && !matches!(word, KeyWord::Told { .. } | KeyWord::Promise { .. }) => {}
            KeyWord::Ask { key, number } => {
                let knows = self.key_answer(&from, &key);
                if knows == KeyKnown::Nothing && self.older_asker_would_err(&from, &key) {
                    return;
                }
                // A job that is told of must be on this disk, or a crash here makes it a job that nobody knows.
                let durable = matches!(knows, KeyKnown::Job { .. });
                self.send(from, Message::Key(KeyWord::Told { key, number, knows }), durable);
            }
            KeyWord::Told { key, number, knows } => self.on_key_told(&from, key, number, knows),
            KeyWord::Prepare { key, rank, homes } => {
                let word = match self.held_of_key(&key) {
                    Some(record) => KeyWord::Told { key, number: 0, knows: tell_of(record) },
                    None => self.on_key_prepare(&from, key, rank, &homes),
                };
                self.send(from, Message::Key(word), true);
            }
            KeyWord::Promise { key, rank, doubted } => {
                let Some(asking) = self.keys.asking.get_mut(&key) else { return };
                asking.ranking.promised(from, rank, doubted);
                self.key_check(key, false);
            }
            KeyWord::AskMended { disk } => self.on_ask_mended(from, disk),
            KeyWord::Mended { disk } => self.on_mended(from, &disk),
        }
    }

    fn key_answer(&mut self, from: &PeerName, key: &KeyId) -> KeyKnown {
        if let Some(record) = self.record_of_key(key) {
            return tell_of(record);
        }
        let me = self.cfg.name.clone();
        let rank = self.keys.promises.rank(key);
        let ranks = rank > 0 && self.wire_of(from).is_some_and(|wire| wire >= RANKS_KEYS);
        let nothing = if ranks { KeyKnown::Promised { rank } } else { KeyKnown::Nothing };
        let Some(asking) = self.keys.asking.get_mut(key) else { return nothing };
        if me < *from {
            return KeyKnown::Asks;
        }
        // It goes first. What it said before it asked is worth nothing now: it is asked anew, under a new number.
        self.keys.counter += 1;
        asking.heard.insert(from.clone(), (self.keys.counter, Heard::Asks));
        nothing
    }

    fn on_key_told(&mut self, from: &PeerName, key: KeyId, number: u64, knows: KeyKnown) {
        let Some(asking) = self.keys.asking.get_mut(&key) else { return };
        let tenant = asking.tenant.clone();
        let Some((asked, heard)) = asking.heard.get_mut(from) else { return };
        let knows = match knows {
            // It may hold another one behind that: only promises say that none is chosen.
            KeyKnown::Job { job, .. } if self.keys.given_up.contains(&job) => {
                asking.passed_over.insert(job);
                KeyKnown::Promised { rank: 0 }
            }
            other => other,
        };
        if let KeyKnown::Promised { rank } = knows {
            asking.ranking.above(rank);
        }
        match knows {
            KeyKnown::Job { job, value } => {
                let Ok(Value::Job(record)) = Value::decode(&RecordKey::Job(job), &value) else { return };
                // Rows of the version before have no key in their records.
                if record.spec.tenant == tenant && record.key.is_none_or(|k| k == key) {
                    self.key_found(key, job, &record);
                }
            }
            _ if *asked != number => {}
            KeyKnown::Asks => {
                *heard = Heard::Asks;
                self.key_check(key, false);
            }
            KeyKnown::Nothing | KeyKnown::Promised { .. } => {
                *heard = Heard::Nothing;
                self.key_check(key, false);
            }
        }
    }

    /// Somebody knows the job: it is this peer's answer, too.
    fn key_found(&mut self, key: KeyId, job: JobId, record: &Arc<JobRecord>) {
        let Some(waiting) = self.key_asked(&key) else { return };
        self.count("keys_found");
        if record.generation > 0 {
            self.learn(RecordKey::Job(job), record.generation, record.homes().to_vec());
        }
        // What this disk has learned since it asked counts for more.
        if let Some(text) = waiting.iter().find_map(|submit| submit.key.clone())
            && self.record_of_key(&key).is_none()
        {
            self.remember_key(&text, record);
        }
        for submit in waiting {
            self.submit(submit);
        }
    }

    /// The question is over: who waits for it.
    fn key_asked(&mut self, key: &KeyId) -> Option<Vec<Submit>> {
        let asking = self.keys.asking.remove(key)?;
        if let Some(at) = asking.next {
            self.timers.remove(&(at, Timer::Key(*key)));
        }
        Some(asking.waiting)
    }

    /// Mints the job once nobody can know of one, or refuses where that cannot be known.
    fn key_check(&mut self, key: KeyId, again: bool) {
        // A home of it by now.
        if self.record_of_key(&key).is_some() {
            for submit in self.key_asked(&key).unwrap_or_default() {
                self.submit(submit);
            }
            return;
        }
        if self.anew_after_sleep(key) {
            return;
        }
        let Some(asking) = self.keys.asking.get(&key) else { return };
        let patient = self.now.mono.since(asking.begun) < SILENT_AFTER;
        let heard = |peer: &PeerName| asking.heard.get(peer).map_or(Heard::No, |(_, heard)| *heard);
        let (mut silent, mut first) = (Vec::new(), Vec::new());
        for member in self.view.members.values().filter(|m| m.peer != self.cfg.name) {
            match heard(&member.peer) {
                Heard::Nothing => {}
                Heard::Asks => first.push(member.peer.clone()),
                Heard::No if self.cannot_be_asked(&member.peer) => {}
                // Lost ones are asked, and not waited for.
                Heard::No if patient && member.liveness != Liveness::Lost => return,
                Heard::No => silent.push(member.peer.clone()),
            }
        }
        if !first.is_empty() && self.now.mono.since(asking.begun) < YIELD_FOR {
            return;
        }
        silent.extend(first.iter().cloned());
        let ranked = if !first.is_empty() || self.could_hide(&key, &silent) {
            Ranked::Undecided(silent)
        } else {
            let Some(mut asking) = self.keys.asking.remove(&key) else { return };
            let ranked = self.rank_key(key, &mut asking.ranking, &silent, again);
            self.keys.asking.insert(key, asking);
            ranked
        };
        match ranked {
            Ranked::Wait => {}
            Ranked::Undecided(silent) => self.key_undecided(&key, &silent),
            Ranked::Mint(rank) => {
                for submit in self.key_asked(&key).unwrap_or_default() {
                    // The first that may be taken is the job; the others are told of it.
                    match self.record_of_key(&key) {
                        Some(_) => self.submit(submit),
                        None => self.mint(submit, Some(key), rank),
                    }
                }
            }
        }
    }

    fn key_undecided(&mut self, key: &KeyId, silent: &[PeerName]) {
        self.count("keys_undecided");
        // One may have come to something since: the next try looks again.
        for job in self.keys.asking.get(key).iter().flat_map(|asking| &asking.passed_over) {
            self.keys.given_up.remove(job);
        }
        let named: Vec<&str> = silent.iter().take(NAMED_MAX).map(PeerName::as_str).collect();
        let why = match silent.len() - named.len() {
            _ if silent.is_empty() => "another peer is handling the same key".into(),
            0 => format!("{} do not answer and may hold a job with this key", named.join(", ")),
            more => {
                format!("{} and {more} more do not answer and may hold a job with this key", named.join(", "))
            }
        };
        for submit in self.key_asked(key).unwrap_or_default() {
            self.reply_error(submit.token, ClientError::KeyUndecided(why.clone()));
        }
    }

    /// Where a job with this key begins: the same members however they are at the moment. Two peers that do not hear each other
    /// see that differently, and their jobs must meet at the same homes. From a member that is leaving it moves on at once.
    pub(super) fn homes_of_key(&self, key: &KeyId) -> Result<Vec<Home>, (usize, usize)> {
        let homes = self.ring.steady_homes(&self.staying, key.ring_key(), self.cfg.replicas)?;
        let able = homes.iter().filter(|h| self.home_alive(h) && !self.home_full(h)).count();
        let needed = homes.len() / 2 + 1;
        // Who only looks absent has just answered the question.
        if able < needed && homes.iter().any(|h| self.home_full(h)) {
            return Err((able, needed));
        }
        Ok(homes)
    }

    /// True if most homes of this key are silent, or have lost what they held while another one is: then they may have taken
    /// a job that nobody else has heard of.
    fn could_hide(&self, key: &KeyId, silent: &[PeerName]) -> bool {
        let homes =
            self.ring.steady_homes(&self.staying, key.ring_key(), self.cfg.replicas).unwrap_or_default();
        let doubted = self.doubted(&homes);
        let unsure = |h: &&Home| silent.contains(&h.peer) || doubted.contains(&h.peer);
        homes.iter().any(|h| silent.contains(&h.peer))
            && homes.iter().filter(unsure).count() > homes.len() / 2
    }

    /// One of the version before asks for no promise, so it does not hear whose disk is doubted: this peer stays silent instead.
    fn older_asker_would_err(&self, asker: &PeerName, key: &KeyId) -> bool {
        let away = self.view.members.values().filter(|m| m.liveness != Liveness::Alive);
        self.wire_of(asker).is_some_and(|wire| wire < RANKS_KEYS)
            && self.could_hide(key, &away.map(|m| m.peer.clone()).collect::<Vec<_>>())
    }
}

#[cfg(test)]
mod tests;
