//! Jobs that this home has refused because another one has their idempotency key.
//!
//! Who is refused by most homes drops the job, so a refusal must hold for good: also when the other job is dropped in its turn,
//! or after a restart. Only two things lift it: this peer sees the job chosen all the same, or a disk of its homes is lost.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::acceptor::{Handled, Room, Value, ValueError};
use super::api::{Table, Write};
use super::message::{Ballot, Origin, RecordKey, RegisterBody, RegisterRequest};
use super::peer::Peer;
use crate::base::{Home, Instant, JobId, PeerName, Span, WallTime};

const PREFIX: &str = "refused/";
/// Refusals kept; the oldest goes first. Each takes two peers that mint one key and do not hear each other.
const KEPT_MAX: usize = 4_096;
/// A job that others go on sending is read this often: it may be chosen without this home.
const LOOK_EVERY: Span = Span::secs(10);

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Refusal {
    at: WallTime,
    /// What its empty register had promised: that is not kept.
    promised: Ballot,
    #[serde(skip)]
    looked: Option<Instant>,
}

/// All of this disk.
#[derive(Debug, Default)]
pub(super) struct Refusals(BTreeMap<JobId, Refusal>);

fn row(job: &JobId, refusal: Option<&Refusal>) -> Write {
    let value = refusal.map(|refusal| serde_json::to_vec(refusal).expect("a refusal has only plain fields"));
    Write { table: Table::Meta, key: format!("{PREFIX}{job}").into_bytes(), value }
}

impl Refusals {
    pub fn recover(meta: &BTreeMap<Vec<u8>, Vec<u8>>) -> Result<Self, ValueError> {
        let read = |(job, bytes): (&[u8], &Vec<u8>)| {
            let job = std::str::from_utf8(job).ok().and_then(|job| job.parse().ok());
            job.zip(serde_json::from_slice(bytes).ok())
                .ok_or_else(|| ValueError::Malformed("a refusal".into()))
        };
        let rows = meta.iter().filter_map(|(key, bytes)| Some((key.strip_prefix(PREFIX.as_bytes())?, bytes)));
        rows.map(read).collect::<Result<_, _>>().map(Self)
    }

    pub fn contains(&self, register: &RecordKey) -> bool {
        matches!(register, RecordKey::Job(job) if self.0.contains_key(job))
    }
}

impl Peer {
    /// The acceptor has refused an accept for its key's sake. What is answered, and what must be on disk before.
    pub(super) fn refuse_for_key(
        &mut self,
        from: &PeerName,
        request: &RegisterRequest,
        mut refused: Handled,
    ) -> Handled {
        let (RecordKey::Job(job), RegisterBody::Accept { origin, .. }) = (request.key, &request.body) else {
            return refused;
        };
        if origin.as_ref().is_some_and(|origin| self.home_lost(origin))
            && let Some(held) = self.hold_refused(request, None)
        {
            return held;
        }
        let now = self.now;
        let refusals = &mut self.keys.refused.0;
        if !refusals.contains_key(&job) && refusals.len() >= KEPT_MAX {
            let oldest = refusals.iter().min_by_key(|(_, refusal)| refusal.at).map(|(job, _)| *job);
            refused.writes.extend(oldest.inspect(|job| _ = refusals.remove(job)).map(|job| row(&job, None)));
        }
        let new = !refusals.contains_key(&job);
        let refusal = refusals.entry(job).or_insert(Refusal {
            at: now.wall,
            promised: Ballot::default(),
            looked: None,
        });
        let dropped = self.acceptor.drop_empty(&request.key);
        if new || dropped.is_some() {
            let (promised, write) = dropped.unzip();
            refusal.promised = promised.unwrap_or_default().max(refusal.promised.clone());
            refused.writes.extend(write.into_iter().chain([row(&job, Some(refusal))]));
        }
        let looks =
            *from != self.cfg.name && refusal.looked.is_none_or(|at| now.mono.since(at) >= LOOK_EVERY);
        // At the first refusal its minter is still at it.
        if let (true, false, Some(Origin::Job(birth))) = (looks, new, origin) {
            refusal.looked = Some(now.mono);
            self.on_look(birth.clone());
        }
        refused
    }

    /// A disk of this record's first homes is gone. It may have been the one that made a majority of it, and a job that was
    /// answered for must not be lost: what it shares its key with does not keep it out any more.
    fn home_lost(&self, origin: &Origin) -> bool {
        let gone = |home: &Home| {
            home.peer != self.cfg.name
                && self.view.members.get(&home.peer).is_none_or(|member| member.store != home.store)
        };
        !self.view.members.is_empty() && origin.homes().iter().any(gone)
    }

    /// Accepts what was refused for its key; not below what was promised meanwhile.
    pub(super) fn hold_refused(
        &mut self,
        request: &RegisterRequest,
        value: Option<Value>,
    ) -> Option<Handled> {
        let (RecordKey::Job(job), RegisterBody::Accept { ballot, .. }) = (request.key, &request.body) else {
            return None;
        };
        if self.keys.refused.0.get(&job).is_some_and(|refusal| *ballot < refusal.promised) {
            return None;
        }
        let room = Room { disk_full: self.disk_full, jobs_max: self.cfg.jobs_max };
        let mut held = self.acceptor.hold_chosen((&self.cfg.name, self.cfg.store), request, value, room);
        if held.accepted {
            self.count("keys_held_twice");
            held.writes.extend(self.keys.refused.0.remove(&job).map(|_| row(&job, None)));
        }
        Some(held)
    }
}
