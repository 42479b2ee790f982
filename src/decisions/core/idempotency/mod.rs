//! Idempotency keys: the same key gives the same job, whichever peer is asked.
//!
//! A peer knows a key either from a row of its own (it created, found or once held the job) or from a record of which
//! it is a replica ("home"). Before it creates ("mints") a job under an unknown key, it asks every other member. Two
//! peers that ask about one key at the same time learn of each other, and the one whose name sorts first goes first.
//!
//! If so many members are silent that a replica set could have accepted the job unseen, the submission is refused. If
//! fewer are silent, the job first obtains a ballot ("rank", see `ballots`). See docs/development/decisions/09-idempotency-keys.md.

pub(crate) mod ballots;
mod inquiry;
pub(crate) mod rejections;
pub(crate) mod replaced_disks;

use std::collections::{BTreeMap, BTreeSet};

use ballots::Promises;
pub(crate) use inquiry::InquiryResult;
use inquiry::KeyInquiry;
use rejections::Refusals;
use replaced_disks::NewDisks;
use ring::digest;
use serde::{Deserialize, Serialize};
use starling_base::{Home, Instant, JobId, KeyId, PeerName, Span, WallTime};
use starling_model::JobRecord;
use starling_model::record::edit;
use starling_model::record::key_id;
use starling_model::record::leases::pause;
use starling_model::record::trace::TraceParent;
use starling_model::report::gpu_memory;
use starling_model::spec::JobSpec;
use starling_model::spec::grace;
use starling_protocol::api::Now;
use starling_protocol::message::{RecordKey, RegisterRequest};

use crate::members::Members;
use crate::register::acceptor::{Handled, KEY_KEPT_MS as KEPT_MS, Value, ValueError, are_rivals};
use crate::register::packing::{Packed, Packer};
use crate::register::{Cx, KeyRules};

/// The least time that a key lasts by the monotonic clock, whatever the wall clock does.
const KEPT_AT_LEAST: Span = Span::secs(3600);
/// The most keys that are kept. Beyond that, the oldest of a sample is dropped.
const ROWS_MAX: usize = if cfg!(test) { 1_000 } else { 200_000 };
/// The number of other keys that each new key checks for expiry.
const SAMPLED: usize = 16;
/// The most abandoned jobs that are remembered.
const GIVEN_UP_MAX: usize = 4_096;

/// A user's request to create a job.
pub(crate) struct Submit {
    pub token: u64,
    pub spec: JobSpec,
    pub key: Option<String>,
    pub parent: Option<TraceParent>,
    /// When the request came.
    pub received: WallTime,
}

/// The job that a key stands for, as it is stored on disk.
#[derive(Debug, Serialize, Deserialize)]
struct StoredKey {
    record: JobRecord,
    spec_hash: [u8; 32],
    at: WallTime,
}

/// A `StoredKey` in memory, where it is compressed.
#[derive(Debug)]
struct KeyRow {
    stored: Packed,
    job: JobId,
    /// Whether the job has left its first replicas.
    moved: bool,
    at: WallTime,
    /// When this entry was loaded or made.
    since: Instant,
    /// The key of the row on disk.
    row: Vec<u8>,
}

impl KeyRow {
    fn read(&self) -> StoredKey {
        serde_json::from_slice(&self.stored.unpack()).expect("the row was a stored key when it was packed")
    }
}

/// The idempotency keys that this peer knows, and its inquiries about others.
#[derive(Default)]
pub(crate) struct Keys {
    rows: BTreeMap<KeyId, Box<KeyRow>>,
    by_job: BTreeSet<(JobId, KeyId)>,
    packer: Packer,
    asking: BTreeMap<KeyId, KeyInquiry>,
    refused: Refusals,
    promises: Promises,
    pub disks: NewDisks,
    /// The jobs whose creation was abandoned. Members that do not know that yet still name them in their answers.
    given_up: BTreeSet<JobId>,
    started: Instant,
    counter: u64,
}

fn row_key(tenant: &str, key: &str) -> Vec<u8> {
    format!("key/{tenant}/{key}").into_bytes()
}

/// The row key at a former replica, which knows only the key's id. An older version ignores such a row.
fn left_row_key(key: &KeyId) -> Vec<u8> {
    format!("key/{key}").into_bytes()
}

fn spec_hash(spec: &JobSpec) -> [u8; 32] {
    let bytes = serde_json::to_vec(spec).expect("a spec has only plain fields");
    digest::digest(&digest::SHA256, &bytes).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Whether a submit asks for the same job as `known`. A reservation that starts "now" has another start at every try.
fn same_asked(known: &JobRecord, spec: &JobSpec, now: WallTime) -> bool {
    // The default grace period depends on the peer and on its version, and older peers do not mark it.
    let is_default = [&*known.spec, spec]
        .iter()
        .all(|spec| grace::is_unset(spec) || spec.on_lost_contact.grace == Some(pause::GRACE_WITHOUT_PAUSE));
    let asked = |spec: &JobSpec| {
        let mut asked = grace::unmarked(spec.as_submitted());
        gpu_memory::remove_added_models(&mut asked);
        asked.on_lost_contact.grace.take_if(|_| is_default);
        asked
    };
    if *known.spec == *spec || asked(&edit::unedited(known)) == asked(spec) {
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
        let refused = Refusals::recover(meta)?;
        let promises = Promises::recover(meta)?;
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
            let stored: StoredKey =
                serde_json::from_slice(bytes).map_err(|e| ValueError::Malformed(e.to_string()))?;
            keys.insert_row(id, key.clone(), &stored.record, bytes, now);
        }
        Ok(keys)
    }

    fn insert_row(&mut self, id: KeyId, row: Vec<u8>, record: &JobRecord, stored: &[u8], since: Instant) {
        let job = record.id();
        let moved = record.generation > 0;
        let at = record.submitted_at;
        let new = KeyRow { stored: self.packer.pack(stored), job, moved, at, since, row };
        if let Some(old) = self.rows.insert(id, Box::new(new)) {
            self.by_job.remove(&(old.job, id));
        }
        self.by_job.insert((job, id));
    }

    fn remove_row(&mut self, cx: &mut Cx, id: KeyId) {
        if let Some(row) = self.rows.remove(&id) {
            self.by_job.remove(&(row.job, id));
            cx.write_meta(row.row, None);
        }
    }

    /// The key's job, if it has moved from its first replicas. Only a job that was chosen can move.
    fn moved(&self, key: &KeyId) -> Option<JobRecord> {
        self.rows.get(key).filter(|row| row.moved).map(|row| row.read().record)
    }

    /// Another job with this one's key, which has moved away from this disk.
    fn moved_rival(&self, record: &JobRecord) -> Option<JobRecord> {
        self.moved(&record.key?).filter(|other| are_rivals(other, record))
    }

    /// The job of a key, as far as is known here, and whether this spec is the one that it was given with.
    pub fn key_known(&self, cx: &Cx, key: &KeyId, spec: &JobSpec) -> Option<(JobRecord, bool)> {
        let record = self.record_of_key(cx, key)?;
        // The specs are compared too: a later version hashes one with more fields.
        let row = self.rows.get(key).filter(|row| row.job == record.id());
        let same = same_asked(&record, spec, cx.now.wall)
            || row.is_some_and(|row| row.read().spec_hash == spec_hash(spec));
        Some((record, same))
    }

    fn record_of_key(&self, cx: &Cx, key: &KeyId) -> Option<JobRecord> {
        let row = self.rows.get(key).filter(|row| !is_over(cx.now, row.at, row.since));
        row.map(|row| row.read().record).or_else(|| self.held_of_key(cx, key))
    }

    /// The key's job that this disk has accepted as a replica. A mere row may be left from a try that was abandoned.
    fn held_of_key(&self, cx: &Cx, key: &KeyId) -> Option<JobRecord> {
        cx.acceptor
            .of_key(key)
            .cloned()
            .into_iter()
            .chain(self.moved(key))
            .find(|record| self.key_holds(cx, record))
    }

    /// Whether the job has a key that has not expired.
    fn key_holds(&self, cx: &Cx, record: &JobRecord) -> bool {
        record.key.is_some() && !is_over(cx.now, record.submitted_at, self.started)
    }

    /// Whether this peer knows a job with this key.
    pub fn knows(&self, cx: &Cx, key: &KeyId) -> bool {
        self.record_of_key(cx, key).is_some()
    }
}

/// Whether a key has expired by both clocks. A retry comes within minutes, and a jump of the wall clock must not make
/// it a second job.
fn is_over(now: Now, at: WallTime, since: Instant) -> bool {
    #[cfg(test)]
    starling_base::work::count("key looked at");
    now.wall.0.saturating_sub(at.0) > KEPT_MS && now.mono.since(since) > KEPT_AT_LEAST
}

impl Keys {
    /// Notes the job that a key stands for. The row is on disk before any replica hears of the job.
    pub(crate) fn remember_key(&mut self, cx: &mut Cx, key: &str, record: &JobRecord) {
        let tenant = &record.spec.tenant;
        self.keep_key(cx, key_id(tenant, key), row_key(tenant, key), record);
    }

    /// Keeps the key of a record that has moved away, because its first replicas decide a retry wherever the job is by
    /// then.
    pub(crate) fn remember_left(&mut self, cx: &mut Cx, record: &JobRecord) {
        let Some(id) = record.key else { return };
        if !self.key_holds(cx, record) {
            return;
        }
        let known = self.rows.get(&id);
        let came_again =
            known.is_some_and(|known| known.at.0.saturating_sub(record.submitted_at.0) > KEPT_MS);
        if !came_again {
            let row = known.map_or_else(|| left_row_key(&id), |known| known.row.clone());
            self.keep_key(cx, id, row, record);
        }
    }

    fn keep_key(&mut self, cx: &mut Cx, id: KeyId, row: Vec<u8>, record: &JobRecord) {
        let now = cx.now;
        let rows = &self.rows;
        // Ids are hashes, so those that follow the new one are a fair sample.
        let sample = rows.range(id..).chain(rows.range(..id)).take(SAMPLED);
        let over = sample.clone().filter(|(_, row)| is_over(now, row.at, row.since)).map(|(id, _)| *id);
        let excess = if rows.len() >= ROWS_MAX {
            sample.min_by_key(|(_, row)| row.at).map(|(id, _)| *id)
        } else {
            None
        };
        let renamed = rows.get(&id).filter(|known| known.row != row).map(|_| id);
        let gone: Vec<KeyId> = over.chain(excess).chain(renamed).collect();
        for id in gone {
            self.remove_row(cx, id);
        }
        let stored =
            StoredKey { record: record.clone(), spec_hash: spec_hash(&record.spec), at: record.submitted_at };
        let bytes = serde_json::to_vec(&stored).expect("a key row has only plain fields");
        self.insert_row(id, row.clone(), record, &bytes, now.mono);
        cx.write_meta(row, Some(bytes));
    }

    /// Abandons a job, so that its key no longer stands for it.
    pub(crate) fn give_up_try(&mut self, cx: &mut Cx, job: &JobId) {
        if self.given_up.len() >= GIVEN_UP_MAX {
            self.given_up.pop_first();
        }
        self.given_up.insert(*job);
        let keys = self.by_job.range((*job, KeyId::default())..).take_while(|(of, _)| of == job);
        for id in keys.map(|(_, id)| *id).collect::<Vec<_>>() {
            self.remove_row(cx, id);
        }
    }
}

/// The first replicas of a job with this key. They do not depend on who is alive, because two peers that cannot reach
/// each other judge that differently, and their jobs must meet at the same replicas. A job moves on at once from a
/// member that is leaving.
pub(crate) fn homes_of_key(members: Members, key: &KeyId) -> Result<Vec<Home>, (usize, usize)> {
    let homes = members.ring.steady_homes(members.staying, key.ring_key(), members.cfg.replicas)?;
    let able = homes.iter().filter(|h| members.home_alive(h) && !members.home_full(h)).count();
    let needed = homes.len() / 2 + 1;
    // A member that only seems to be absent has just answered the inquiry, so only full disks cause a refusal.
    if able < needed && homes.iter().any(|h| members.home_full(h)) {
        return Err((able, needed));
    }
    Ok(homes)
}

impl KeyRules for Keys {
    fn bars(&self, register: &RecordKey, record: &JobRecord) -> bool {
        self.refused.contains(register) || self.promises.bar(record) || self.moved_rival(record).is_some()
    }

    fn amend(
        &mut self,
        cx: &mut Cx,
        from: &PeerName,
        request: &RegisterRequest,
        handled: Handled,
    ) -> Handled {
        self.mind_keys(cx, from, request, handled)
    }

    fn was_dropped(&self, register: &RecordKey) -> bool {
        self.refused.was_dropped(register)
    }

    fn accept_anyway(&mut self, cx: &mut Cx, request: &RegisterRequest, value: Value) -> Option<Handled> {
        self.hold_refused(cx, request, Some(value))
    }

    fn on_left(&mut self, cx: &mut Cx, record: &JobRecord) {
        self.remember_left(cx, record);
    }

    fn abandon(&mut self, cx: &mut Cx, job: &JobId, lost: bool) {
        self.give_up_try(cx, job);
        if lost {
            cx.count("keys_lost");
            self.drop_refused(cx, job);
        }
    }
}

#[cfg(test)]
mod tests;
