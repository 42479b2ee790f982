//! Finds out what became of a job whose replicas do not answer although every member is up.
//!
//! A record may have moved and expired while this peer was away, or may have left the mesh with all of its replicas. No
//! majority will ever say so. After a timeout, this peer therefore reads the record at *every* member, and the answers
//! decide how the next timeout is understood.

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{Home, Instant, JobId, PeerName, Span};
use starling_model::report::{Liveness, MemberView};
use starling_protocol::message::{
    AnswerBody, Message, RecordKey, RegisterAnswer, RegisterBody, RegisterRequest,
};
use starling_protocol::value::Value;

use crate::completion::Purpose;
use crate::context::Context;
use crate::files::FilesPurpose;
use crate::register::census::stranded;
use crate::register::proposer::OpResult;

/// Operation numbers lie above those of proposers, and below those of a recovery.
const FIRST_OP: u64 = 1 << 62;
const INQUESTS_MAX: usize = 16_384;
/// A round has this long before another replaces it.
const ROUND_FOR: Span = Span::secs(5);
/// One round could miss a record that is moving, or a member that has just joined. Rounds must agree for this long.
const CERTAIN_AFTER: Span = Span::secs(20);
/// The least time that an operator has to finish a recovery, however short the retention is.
const REBUILT_WITHIN: Span = Span::secs(300);

#[derive(Debug, Default)]
struct Round {
    begun: Instant,
    open: BTreeSet<Home>,
    /// The number of copies in each generation, and how many of them would be a majority.
    copies: BTreeMap<u32, (usize, usize)>,
    /// A member points to replicas that are still in the mesh.
    pointer: bool,
    tombstone: bool,
}

#[derive(Debug, Default)]
struct Inquest {
    round: Option<Round>,
    /// A member has its tombstone, and only a minority has missed that.
    expired: bool,
    /// The first and the last of the rounds in a row that found no copy.
    absent: Option<(Instant, Instant)>,
}

impl Inquest {
    fn absent_for(&self) -> Span {
        self.absent.map_or(Span::ZERO, |(first, last)| last.since(first))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Inquests(BTreeMap<JobId, Inquest>);

/// Whether this answer belongs to an inquest.
pub(crate) fn is_answer(answer: &RegisterAnswer) -> bool {
    answer.op / FIRST_OP == 1
}

impl Inquests {
    /// The jobs of whose records no member has a copy.
    pub fn lost(&self) -> BTreeSet<JobId> {
        self.0
            .iter()
            .filter(|(_, inquest)| inquest.absent_for() >= CERTAIN_AFTER)
            .map(|(job, _)| *job)
            .collect()
    }

    /// The record's replicas have answered.
    pub fn close(&mut self, job: &JobId) {
        self.0.remove(job);
    }

    /// Returns what an operation's timeout means, if that is known, and asks the members again.
    pub fn on_timeout(&mut self, cx: &mut Context, job: JobId, purpose: &Purpose) -> Option<OpResult> {
        let (members, now) = (&cx.view.members, cx.now.mono);
        if !members.contains_key(&cx.cfg.name) || members.values().any(|m| m.liveness != Liveness::Alive) {
            return None;
        }
        if self.0.len() >= INQUESTS_MAX && !self.0.contains_key(&job) {
            self.0.pop_first();
        }
        let inquest = self.0.entry(job).or_default();
        if inquest.round.as_ref().is_none_or(|round| now.since(round.begun) >= ROUND_FOR) {
            let open: BTreeSet<Home> = members.values().map(MemberView::home).collect();
            for Home { peer, store } in open.iter().cloned() {
                let (op, key) = (FIRST_OP | now.0, RecordKey::Job(job));
                cx.send(
                    peer,
                    Message::Register(RegisterRequest {
                        op,
                        key,
                        generation: 0,
                        store,
                        body: RegisterBody::Read,
                    }),
                    false,
                );
            }
            inquest.round = Some(Round { begun: now, open, ..Round::default() });
        }
        let absent_for = inquest.absent_for();
        match purpose {
            Purpose::Submit { existed: false, .. } => None,
            // A user must not be told that a job is gone while the next one may still be shown a copy.
            Purpose::Client { .. } | Purpose::Submit { .. } => {
                (absent_for >= CERTAIN_AFTER).then_some(OpResult::Forgotten)
            }
            _ if inquest.expired => Some(OpResult::Forgotten),
            _ if absent_for < CERTAIN_AFTER => None,
            // The files of a lost job stay as long as those of one that has just ended.
            Purpose::Files(FilesPurpose::Hold(_)) if absent_for < cx.cfg.retain => Some(OpResult::Missing),
            // An attempt's folder may hold the only copy of its outputs and snapshots.
            Purpose::Files(FilesPurpose::Add(_) | FilesPurpose::Checkpoint(..)) | Purpose::Close(_)
                if absent_for < cx.cfg.retain =>
            {
                None
            }
            // Its tombstone may have left with a removed member. The wait lets a recovery rebuild it from its parent.
            Purpose::ArrayChild { .. } | Purpose::Group { .. } => {
                (absent_for >= cx.cfg.retain.max(REBUILT_WITHIN)).then_some(OpResult::Forgotten)
            }
            Purpose::Files(_) | Purpose::Close(_) | Purpose::After { .. } => Some(OpResult::Forgotten),
            _ => None,
        }
    }

    /// Takes a member's answer. Returns the job if it has turned out to have expired.
    pub fn on_answer(&mut self, cx: &Context, peer: PeerName, answer: RegisterAnswer) -> Option<JobId> {
        let RecordKey::Job(job) = answer.key else { return None };
        let (inquest, from) = (self.0.get_mut(&job)?, Home { peer, store: answer.store });
        let round = inquest.round.as_mut().filter(|round| (FIRST_OP | round.begun.0) == answer.op)?;
        round.open.take(&from)?;
        let mut copy =
            |generation, homes: usize| round.copies.entry(generation).or_insert((0, homes / 2 + 1)).0 += 1;
        match answer.body {
            AnswerBody::Forgotten => round.tombstone = true,
            AnswerBody::Unknown | AnswerBody::State { accepted: None } => {}
            AnswerBody::State { accepted: Some((_, bytes)) } => {
                copy(0, Value::decode(&answer.key, &bytes).map_or(0, |value| value.homes().len()))
            }
            AnswerBody::Moved { generation, homes } if homes.contains(&from) => copy(generation, homes.len()),
            AnswerBody::Moved { homes, .. } => round.pointer |= !stranded(cx.view, &homes),
            _ => copy(0, 0),
        }
        let round = inquest.round.take_if(|round| round.open.is_empty())?;
        inquest.expired =
            round.tombstone && round.copies.values().all(|(copies, majority)| copies < majority);
        let first = inquest.absent.map_or(cx.now.mono, |(first, _)| first);
        inquest.absent =
            (round.copies.is_empty() && (round.tombstone || !round.pointer)).then_some((first, round.begun));
        inquest.expired.then_some(job)
    }
}
