//! The proposer's part in moving a record to a new replica set. A value with a stop marker (a "sealed" value) names the
//! next set, and any proposer that finds one installs it there and continues. It also connects the census and the recovery of
//! stranded records to the rest of the peer.

use starling_base::{Home, PeerName};
use starling_model::record::Refused;
use starling_protocol::api::Output;
use starling_protocol::census::{Census, CensusAction, CensusRequest};
use starling_protocol::message::{
    Ballot, Message, Origin, RecordKey, RegisterAnswer, RegisterBody, RegisterRequest,
};
use starling_protocol::value::Value;

use super::census::{self, Findings};
use super::leaving;
use super::proposer::{MOVED_MAX, Op, OpResult, PATIENCE, Phase, SEARCH_AT, Task};
use super::recovery::{Candidate, Verdict};
use crate::completion::Purpose;
use crate::peer::Peer;

impl Peer {
    /// A value is chosen: the end of the operation, or of the generation that it was chosen in.
    pub(crate) fn op_value(&mut self, mut op: Op, value: Value, refused: Option<Refused>) {
        let key = op.key;
        let Some(value_next) = value.installed() else {
            self.leave_moved(&key, &value);
            return self.op_end(op, OpResult::Value { value, refused });
        };
        let (generation, homes) = (value_next.generation(), value_next.homes().to_vec());
        self.learn(key, generation, homes.clone());
        self.proposer.fast.remove(&key);
        let value = value_next;
        match value.encode() {
            Ok(bytes) => {
                op.generation = generation;
                op.before = std::mem::replace(&mut op.homes, homes);
                op.proposed = Some((value, bytes));
                op.refused = None;
                op.ballot = Ballot::install();
                op.fast = false;
                op.installs = true;
                op.phase = Phase::Accepting;
                op.clear_answers();
                op.next = None;
                self.op_send(op);
            }
            Err(why) => self.op_end(op, OpResult::Rejected(why.to_string())),
        }
    }

    /// Where a register is held now, as far as this peer knows.
    pub(crate) fn place_of(&self, key: &RecordKey, origin: &Origin) -> (u32, Vec<Home>) {
        self.proposer.place_of(&self.acceptor, key, origin)
    }

    /// Remembers a newer home set; false where it is none.
    pub(crate) fn learn(&mut self, key: RecordKey, generation: u32, homes: Vec<Home>) -> bool {
        if generation == 0 || homes.is_empty() || homes.len() > 5 {
            return false;
        }
        if self.proposer.moved.get(&key).is_none_or(|(known, _)| *known < generation) {
            if self.proposer.moved.len() >= MOVED_MAX {
                self.proposer.moved.pop_first();
            }
            self.proposer.moved.insert(key, (generation, homes));
        }
        true
    }

    /// The operation begins anew, at the newest home set that is known.
    pub(crate) fn op_restart(&mut self, mut op: Op) {
        (op.generation, op.homes) = self.place_of(&op.key, &op.origin);
        op.clear_answers();
        op.proposed = None;
        op.resends = 0;
        match op.task {
            Task::Read => self.op_read(op),
            Task::Forget => {
                op.phase = Phase::Forgetting;
                self.op_send(op);
            }
            _ => self.op_prepare(op),
        }
    }

    /// Homes of a later generation that do not know the record are given what another of them accepted:
    /// the same proposal once more. Once for each time that they are asked: a home that refuses it (a full disk)
    /// would be given it again for every refusal.
    pub(crate) fn op_repair(&mut self, op: &mut Op) {
        let answers = op.promises.values().chain(op.states.values()).flatten();
        let Some((ballot, value)) = answers.max_by(|a, b| a.0.cmp(&b.0)) else { return };
        let (ballot, value) = (ballot.clone(), value.clone());
        for home in op.homes.iter().filter(|h| op.unknown.contains(&h.peer)) {
            if !op.repaired.insert(home.peer.clone()) {
                continue;
            }
            op.sent_origin = true;
            let body = RegisterBody::Accept {
                ballot: ballot.clone(),
                value: value.clone(),
                next: None,
                origin: Some(op.origin.clone()),
            };
            let (key, generation) = (op.key, op.generation);
            let request = RegisterRequest { op: op.id, key, generation, store: home.store, body };
            self.send(home.peer.clone(), Message::Register(request), false);
        }
    }

    /// This disk held a generation that is over, and is not among the homes of the present one.
    pub(crate) fn leave_moved(&mut self, key: &RecordKey, value: &Value) {
        let stays = value.homes().iter().any(|h| h.peer == self.cfg.name && h.store == self.cfg.store);
        if !stays && let Some(write) = self.acceptor.point(key, value.generation(), value.homes()) {
            self.write(write);
            if let Value::Job(record) = value {
                self.remember_left(record);
            }
        }
    }

    /// The members that held the record before and do not any more may drop it.
    pub(crate) fn tell_old_homes(&mut self, value: &Value, before: &[Home]) {
        let Value::Job(record) = value else { return };
        for home in before.iter().filter(|h| !record.homes().contains(h) && h.peer != self.cfg.name) {
            let (birth, homes) = (record.birth.clone(), record.homes().to_vec());
            let held = Message::Held { birth, generation: record.generation, homes };
            self.out.push(Output::Send { to: home.peer.clone(), message: held, durable: false });
        }
    }

    /// Somebody holds this record in a newer generation: operations on it go there.
    pub(crate) fn on_held(&mut self, key: RecordKey, generation: u32, homes: Vec<Home>) {
        // Believed only by who has asked, since the homes that it knew do not answer.
        let behind = |op: &&Op| op.key == key && op.generation < generation && op.resends >= SEARCH_AT;
        let ids: Vec<u64> = self.proposer.active.values().filter(behind).map(|op| op.id).collect();
        if let Some((held, _)) = self.acceptor.held_at(&key)
            && held < generation
            && let Some(origin) = self.acceptor.slot(&key).map(|slot| slot.origin.clone())
        {
            // This disk holds an older generation: a read finds out whether it is over.
            self.propose(origin, Task::Read, Purpose::OwnerRead, PATIENCE);
        }
        if ids.is_empty() || !self.learn(key, generation, homes) {
            return;
        }
        for id in ids {
            if let Some(op) = self.proposer.active.remove(&id) {
                self.op_restart(op);
            }
        }
    }

    /// Takes an operator's census, after starting the evacuation or recovery that it asks for.
    pub(crate) fn census(&mut self, request: &CensusRequest) -> Census {
        if request.action == CensusAction::Evacuate
            && self.with(|parts, cx| parts.leaving.mark(cx, &request.without))
        {
            self.staying = self.parts.leaving.staying(&self.view);
            self.contacts_follow_members();
        }
        let cards = self.tenants.cards().clone();
        let Findings { mut census, candidates, changes, sets } =
            self.with(|parts, cx| census::count(cx, request, &cards, &parts.objects));
        let rest = leaving::without(&self.staying, |peer| request.without.contains(peer));
        let movable =
            |homes: &[Home]| self.view.has_majority(homes) && self.next_homes(&rest, homes, 0).is_some();
        let named = |homes: &[Home]| homes.iter().any(|home| request.without.contains(&home.peer));
        census.immovable =
            sets.iter().filter(|(homes, _)| named(homes) && !movable(homes)).map(|(_, n)| n).sum();
        if request.without.contains(&self.cfg.name) {
            census.attempts = self.exec.attempts_count() + self.parts.files.collecting() as u64;
        } else {
            let newest = self.contacts.newest().map(|lease| lease.id);
            for lease in self.contacts.mine.iter().filter(|lease| named(&lease.homes)) {
                let bound = self.exec.bound_to(&lease.id);
                census.leases += u64::from(bound || Some(lease.id) == newest);
                census.endangered += u64::from(bound && !rest.has_majority(&lease.homes));
            }
        }
        // Another member's operation may still count the answers that a disk gave just before it was removed.
        let quiet =
            self.view.members.len() == 1 || self.keys.disks.losses_are_old(self.now.mono, self.cfg.rho_milli);
        if request.action == CensusAction::Recover && request.without.is_empty() && quiet {
            self.with(|parts, cx| parts.recovery.start(cx, candidates));
            for (origin, task) in changes {
                self.propose(origin, task, Purpose::Nothing, PATIENCE);
            }
        }
        census
    }

    pub(crate) fn on_survey_answer(&mut self, from: PeerName, answer: RegisterAnswer) {
        let decided = self.with(|parts, cx| parts.recovery.on_answer(cx, from, answer));
        let Some((Candidate { key, origin, .. }, verdict)) = decided else { return };
        match (verdict, key) {
            (Verdict::Rebuild(copy, generation), _) => self.rebuild(key, origin, copy, generation),
            (Verdict::Follow(generation, homes), _) => {
                // The read replaces this disk's old copy. It must wait if the newer generation is stranded too.
                if !census::stranded(&self.view, &homes) && self.learn(key, generation, homes) {
                    self.propose(origin, Task::Settle, Purpose::Nothing, PATIENCE);
                }
            }
            (Verdict::Forget, RecordKey::Job(job)) => {
                self.acceptor.forget(&job).into_iter().for_each(|write| self.write(write));
            }
            (Verdict::Forget, _) => {}
        }
    }

    fn rebuild(&mut self, key: RecordKey, origin: Origin, copy: Value, generation: u32) {
        let me = Home { peer: self.cfg.name.clone(), store: self.cfg.store };
        let what = match &copy {
            Value::Object(copy) => copy.origin.name.to_string(),
            Value::Job(_) => "the record".into(),
            _ => "a quota".into(),
        };
        let (job, value) = match copy {
            Value::Job(copy) => {
                let mut record = copy.recovered(generation, &me, self.now.wall);
                // This disk may have jobs of an array that its copy of the array has not opened yet.
                let exists = |rank: &u32| {
                    let id = copy.child_birth(*rank).map(|birth| birth.id());
                    id.is_some_and(|id| {
                        self.acceptor.slot(&RecordKey::Job(id)).is_some() || self.acceptor.forgotten(&id)
                    })
                };
                if let Some(array) = &mut record.array {
                    array.opened =
                        (array.opened..copy.children()).rfind(exists).map_or(array.opened, |rank| rank + 1);
                }
                (Some(record.id()), Value::job(record))
            }
            Value::Ledger(mut copy) => {
                let card = self.tenants.cards().get(&copy.tenant).filter(|card| card.id() == copy.id());
                if let Some(card) = card.filter(|card| card.limits_version > copy.limits_version) {
                    (copy.limits, copy.limits_version) = (card.limits.clone(), card.limits_version);
                    (copy.removed, copy.era) = (card.removed, card.era);
                }
                let ledger = copy.recovered(generation, &me, |home| self.disk_gone(home));
                (None, Value::Ledger(Box::new(ledger)))
            }
            Value::Object(copy) => (None, Value::Object(Box::new(copy.recovered(generation, &me)))),
            Value::Contact(_) => return,
        };
        let text = match self.acceptor.rebuild(origin.clone(), value) {
            Ok(write) => {
                self.write(write);
                self.proposer.fast.remove(&key);
                self.on_accepted(&key);
                // The read announces a quota or an object to the other peers.
                self.propose(origin, Task::Read, Purpose::Nothing, PATIENCE);
                format!("{what} was rebuilt from a surviving copy")
            }
            Err(why) => format!("the record cannot be rebuilt: {why}"),
        };
        self.event("record.recovered", job, text);
    }

    /// No majority answers: the record may have moved while nobody told this peer.
    pub(crate) fn op_search(&mut self, op: &Op) {
        let RecordKey::Job(job) = op.key else { return };
        let others: Vec<PeerName> =
            self.view.members.keys().filter(|name| **name != self.cfg.name).cloned().collect();
        for peer in others {
            self.send(peer, Message::Locate { job }, false);
        }
    }
}
