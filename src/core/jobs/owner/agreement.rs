//! Anti-entropy for jobs that are not changing. Replicas send the job's owner digests of what they hold, many jobs per
//! message. Equal digests need no answer; if they differ, both sides read the record through the register.
//!
//! Digests are only hints, like everything else that prompts a replica ("home") to read. A lost or wrong digest costs time
//! but never a record. See docs/decisions/10-deferred-replication.md for the reasons.

use std::collections::BTreeMap;

use starling_base::{BoundedVec, Instant, JobId, PeerName};
use starling_model::JobRecord;
use starling_model::feature::Feature;
use starling_protocol::message::{HOLDS_JOBS_MAX, HomesWord, Message, RecordKey};

use crate::jobs::owner::Driven;
use crate::peer::Peer;
use crate::register::acceptor::index::value_digest;

/// A home that has said nothing of a job while the others agreed so often may not know it.
const SILENT_FOR: u8 = 3;

/// Questions of this step, by whom they go to.
#[derive(Debug, Default)]
pub(crate) struct Agreeing {
    asked: BTreeMap<PeerName, Vec<(JobId, u64)>>,
}

/// Who holds the same as this disk, as far as they said so since it changed here.
#[derive(Debug, Clone, Default)]
pub(crate) struct Agreed {
    digest: u64,
    /// A bit for each place in the home set: since the last majority,
    homes: u8,
    /// and at all.
    ever: u8,
    /// Majorities since the silent homes were last thought of.
    majorities: u8,
}

impl Driven {
    /// The home at this place holds the same. True once a majority of so many homes is known to.
    fn agrees(&mut self, digest: u64, place: usize, homes: usize) -> bool {
        if self.agreed.digest != digest {
            self.agreed = Agreed { digest, ..Agreed::default() };
        }
        self.agreed.homes |= 1_u8.checked_shl(u32::try_from(place).unwrap_or(u32::MAX)).unwrap_or_default();
        self.agreed.ever |= self.agreed.homes;
        let all = self.agreed.homes.count_ones() as usize + 1 > homes / 2;
        if all {
            self.agreed.homes = 0;
        }
        all
    }
}

impl Peer {
    /// What this disk holds of a job, in few bytes.
    fn digest_of(&self, job: &JobId) -> Option<u64> {
        let (_, value) = self.acceptor.slot(&RecordKey::Job(*job))?.accepted.as_ref()?;
        Some(value_digest(value))
    }

    /// Asks the owner along with others of this step. False where it has to be read instead: the owner does not read this
    /// word, or its holding the same would not settle a record that may have been begun at a minority only.
    pub(crate) fn ask_owner(&mut self, record: &JobRecord, owner: &PeerName, begun: bool) -> bool {
        let few = record.homes().len() <= 3;
        if *owner == self.cfg.name
            || !(begun || few)
            || !self.view.supports(owner, Feature::AntiEntropy).is_yes()
        {
            return false;
        }
        let job = record.id();
        let Some(digest) = self.digest_of(&job) else { return false };
        self.agreeing.asked.entry(owner.clone()).or_default().push((job, digest));
        true
    }

    /// The end of a step: what was gathered leaves.
    pub(crate) fn flush_asked(&mut self) {
        for (owner, asked) in std::mem::take(&mut self.agreeing.asked) {
            for part in asked.chunks(HOLDS_JOBS_MAX) {
                self.count("homes_asked");
                let Ok(jobs) = BoundedVec::try_from(part.to_vec()) else { continue };
                self.send(owner.clone(), Message::Homes(HomesWord::Holds { jobs }), false);
            }
        }
    }

    pub(crate) fn on_homes_word(&mut self, from: &PeerName, word: HomesWord) {
        match word {
            HomesWord::Holds { jobs } => self.on_holds(from, &jobs),
            HomesWord::Digests { .. } => {}
            HomesWord::Differs { jobs } => {
                for job in jobs.iter() {
                    self.on_differs(from, *job);
                }
            }
        }
    }

    fn on_holds(&mut self, from: &PeerName, jobs: &[(JobId, u64)]) {
        let now = self.now.mono;
        let mut differ = Vec::new();
        for (job, digest) in jobs {
            if self.digest_of(job) != Some(*digest) {
                differ.push(*job);
                continue;
            }
            let Some(record) = self.acceptor.job(job) else { continue };
            let homes = record.homes();
            let place = homes.iter().position(|home| home.peer == *from);
            if let (Some(place), Some(driven)) = (place, self.owner.jobs.get_mut(job))
                && driven.agrees(*digest, place, homes.len())
            {
                // As good as a read of its own.
                driven.read_at = Some(now);
                self.tell_silent_homes(job);
            }
        }
        if let Ok(jobs) = BoundedVec::try_from(differ)
            && !jobs.is_empty()
        {
            self.count("homes_differed");
            self.send(from.clone(), Message::Homes(HomesWord::Differs { jobs }), false);
        }
    }

    /// A home that missed a job's creation never asks about it, and a majority that agrees reads nothing: it is told to look.
    fn tell_silent_homes(&mut self, job: &JobId) {
        let Some(agreed) = self.owner.jobs.get_mut(job).map(|driven| &mut driven.agreed) else { return };
        agreed.majorities = (agreed.majorities + 1) % SILENT_FOR;
        let (0, spoke, Some(record)) = (agreed.majorities, agreed.ever, self.acceptor.job_shared(job)) else {
            return;
        };
        for (place, home) in record.homes().iter().enumerate() {
            let silent = spoke & (1 << place) == 0 && home.peer != self.cfg.name;
            if silent && self.home_alive(home) && !self.members().home_full(home) {
                self.send(home.peer.clone(), Message::Look { birth: record.birth.clone() }, false);
            }
        }
    }

    /// The owner holds something else, or nothing: both read. Only one who was asked may say so, and once.
    fn on_differs(&mut self, from: &PeerName, job: JobId) {
        let idle = self.owner.jobs.get_mut(&job).and_then(|driven| driven.idle.as_mut());
        let Some(idle) = idle.filter(|idle| idle.owner.as_ref() == Some(from)) else { return };
        if !std::mem::take(&mut idle.asked) {
            return;
        }
        if let Some(record) = self.acceptor.job_shared(&job) {
            self.read_with(&record, Some(from.clone()));
        }
    }

    /// Looks fall on few instants, so that many jobs share a message.
    pub(crate) fn together(&self, at: Instant) -> Instant {
        let grid = self.cfg.pace.idle_every.scale(1, 8).0.max(1);
        Instant(at.0.div_ceil(grid).saturating_mul(grid))
    }
}
