//! Checks answers, and updates what clients know. More checks are in `crate::oracle`.

use super::clients::{self, Call, Kind};
use super::{World, native};
use crate::oracle::ledger::writer;
use crate::oracle::linear::{self, Operation};
use std::collections::BTreeMap;
use tenure_machine::*;
use tenure_replica::{Answer, Renewal};

impl World {
    pub(super) fn renewed(&mut self, call: &Call, result: Result<Renewal, Rejection>) -> Result<(), String> {
        let Kind::Renewal(session) = call.kind else { return Err(format!("{call:?} was answered as a renewal")) };
        match result {
            Ok(renewal) => self.guarantees.renewed(session, renewal.token, call.began, call.sent_us, self.now),
            Err(_) => self.guarantees.reported_ended(session),
        }
    }

    pub(super) fn read(&mut self, call: &Call, records: &[Record], revision: u64) -> Result<(), String> {
        for record in records {
            if !self.ledger.stood(record, revision) {
                return Err(format!("call {}: {record:?} was not what stood at {revision}", call.number));
            }
        }
        if call.kind == Kind::StaleRead {
            return Ok(());
        }
        if revision < call.revision_before {
            return Err(format!("a read at {revision} began after {} was acknowledged", call.revision_before));
        }
        self.record_read(call, records);
        Ok(())
    }

    fn record_read(&mut self, call: &Call, records: &[Record]) {
        for key in (0..clients::REGISTERS).map(clients::register) {
            let there = records.iter().find(|record| record.key() == key.as_bytes());
            self.record(call, key.as_bytes(), Some(there.and_then(writer)), None);
            if let Some(client) = call.client {
                let version = there.map_or(Revision(0), Record::mod_revision);
                self.clients[client].read.insert(key.as_bytes().to_vec(), version);
            }
        }
    }

    fn record(&mut self, call: &Call, key: &[u8], saw: Option<linear::Value>, left: Option<linear::Value>) {
        let operation = Operation { call: call.number, began: call.began, ended: Some(self.step), saw, left };
        self.histories.entry(key.to_vec()).or_default().push(operation);
    }

    pub(super) fn record_unknown(&mut self, call: &Call) {
        native::calls(&call.txn).for_each(|call| self.primitives.left_open(call));
        for (key, left) in call.writes() {
            let operation =
                Operation { call: call.number, began: call.began, ended: None, saw: None, left: Some(left) };
            self.histories.entry(key).or_default().push(operation);
        }
    }

    pub(super) fn done(&mut self, call: &Call, mut reply: Reply) -> Result<(), String> {
        if let Kind::Admin(change) = &call.kind {
            return self.changed_members(call, change.clone(), &reply);
        }
        if let Some(spoil) = self.options.spoil_answer {
            spoil(&call.txn, &mut reply);
        }
        if let Some(id) = call.txn.request {
            self.check_repeated(id, call, &reply)?;
            self.requests.answered(id, &reply)?;
            // A reply that only returns state is not kept if it is large.
            let returns_state = matches!(&reply.result, Ok(r) if matches!(r.results[..], [OpReply::Range(_)]));
            let may_come_again = self.options.alone && call.kind == Kind::Basic && !returns_state;
            if may_come_again && self.random.chance(1, 6) {
                self.echo(call);
            }
            if matches!((id, &reply.result), (RequestId::Series { .. }, Err(why)) if why.leaves_open()) {
                return Err(format!("call {} is open, and its number is taken for answered: {reply:?}", call.number));
            }
        }
        if !reply.replayed && reply.revision.0 < call.revision_before {
            return Err(format!(
                "call {} got revision {} after {} had been reported",
                call.number, reply.revision, call.revision_before
            ));
        }
        // The session of the request has ended, or its client has counted it as answered meanwhile.
        // So its outcome can no longer be determined.
        let is_undetermined = match &reply.result {
            Err(Rejection::SessionExpired { .. } | Rejection::Invalid { .. }) => true,
            Err(why) => why.leaves_open(),
            Ok(_) => false,
        };
        if is_undetermined && call.unknown {
            self.record_unknown(call);
            return Ok(());
        }
        let did = matches!(&reply.result, Ok(r) if r.succeeded && !r.results.iter().all(|o| matches!(o, OpReply::Delete { deleted: 0, .. })));
        self.ledger.acknowledge(call.number, reply.revision.0, did)?;
        match &reply.result {
            Ok(result) => {
                self.record_done(call, result);
                self.check_primitives(call, result, reply.revision.0)?;
                self.learn(call, result)
            }
            Err(why) => {
                native::calls(&call.txn).for_each(|call| self.primitives.refused(call, why));
                Ok(())
            }
        }
    }

    fn check_primitives(&mut self, call: &Call, result: &TxnReply, at: u64) -> Result<(), String> {
        for RequireLock { name, token, .. } in &call.txn.requires {
            self.primitives.guarded(name, *token, at)?;
        }
        for (op, reply) in call.txn.then.iter().zip(&result.results) {
            match (op, reply) {
                (Op::Tick(tick), OpReply::Ticked(Ticked::Taken)) => self.primitives.ticked(tick, at)?,
                (Op::Call(asked), OpReply::Call(answer)) => {
                    self.primitives.answered(call.number, &asked.call, answer, at)?;
                    if let Some(client) = call.client.filter(|_| call.kind == Kind::Native) {
                        self.clients[client].holdings.remember(&asked.call, answer);
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// The network repeats the request that was just answered.
    fn echo(&mut self, call: &Call) {
        let n = &mut self.nodes[call.node];
        if let Some(Ok(ticket)) = n.member.as_mut().map(|m| m.submit(call.txn.clone())) {
            self.trace.say(|| format!("{} us: call {} is repeated", self.now, call.number));
            n.echoes.insert(ticket, call.txn.clone());
            self.poll_soon(call.node);
        }
    }

    pub(super) fn echoed(&mut self, txn: &Txn, answer: Answer) -> Result<(), String> {
        self.trace.say(|| format!("{} us: repeated {:?}: {answer:?}", self.now, txn.request));
        let (Answer::Done(mut reply), Some(id)) = (answer, txn.request) else { return Ok(()) };
        if let Some(spoil) = self.options.spoil_answer {
            spoil(txn, &mut reply);
        }
        match &reply.result {
            // A later request has confirmed that the reply arrived, so it is forgotten.
            Err(why) if why.leaves_open() => Ok(()),
            _ => self.requests.answered(id, &reply),
        }
    }

    fn record_done(&mut self, call: &Call, result: &TxnReply) {
        if !result.succeeded {
            if let Some(OpReply::Range(range)) = result.results.first() {
                self.record_read(call, &range.records);
            }
            return;
        }
        // The retry of a change with a large reply only learns that it was made.
        if result.results == [OpReply::ResultNotRetained] {
            for (key, left) in call.writes() {
                self.record(call, &key, None, Some(left));
            }
            return;
        }
        for (op, answer) in call.txn.then.iter().zip(&result.results) {
            match (op, answer) {
                (Op::Put(put), OpReply::Put { prev }) if clients::is_register(put.key.as_bytes()) => {
                    let key = put.key.as_bytes();
                    let saw = match call.txn.compares.first().map(|compare| &compare.target) {
                        // The value that it has replaced is that of this version.
                        Some(CompareTarget::ModRevision(at)) => {
                            Some(self.ledger.written(key, *at as u64).and_then(writer))
                        }
                        _ => put.prev.then(|| prev.as_ref().and_then(writer)),
                    };
                    self.record(call, key, saw, Some(Some(call.number)));
                }
                (Op::Delete(delete), OpReply::Delete { prev, .. }) => {
                    let prev: BTreeMap<&[u8], Option<u64>> = prev.iter().map(|r| (r.key(), writer(r))).collect();
                    for key in clients::registers_in(&delete.span) {
                        let saw = prev.get(key.as_bytes()).copied().flatten();
                        self.record(call, key.as_bytes(), Some(saw), Some(None));
                    }
                }
                _ => {}
            }
        }
    }

    /// Records what a client learns about its session and its plain locks.
    fn learn(&mut self, call: &Call, result: &TxnReply) -> Result<(), String> {
        let Some(index) = call.client.filter(|_| call.kind == Kind::Basic) else { return Ok(()) };
        let client = &mut self.clients[index];
        match (call.txn.then.first(), result.results.first()) {
            (Some(Op::SessionCreate(create)), Some(OpReply::SessionCreated { id, token, ttl_ms })) => {
                self.guarantees.created(create, *token, call.sent_us);
                client.session = Some((*id, *token, *ttl_ms));
                client.renews = true;
                client.renew_at_ms = self.now / 1_000 + ttl_ms / 3;
                client.in_session = Default::default();
                // It may already have ended.
                (0..self.nodes.len()).try_for_each(|node| self.note_ended_sessions(node))
            }
            (Some(Op::Call(asked)), Some(OpReply::Call(answer))) => match (&asked.call, &**answer) {
                (tenure_machine::Call::LockAcquire(ask), tenure_machine::Answer::LockAcquire(grant)) => {
                    let session = SessionId(ask.session);
                    if client.session.is_some_and(|(id, ..)| id == session) {
                        client.held.push((ask.name.clone(), grant.token));
                    }
                    self.guarantees.holds(&ask.name, session, grant.token, self.now)
                }
                (tenure_machine::Call::LockAcquire(_), other) => Err(format!("an acquire got {other:?}")),
                (tenure_machine::Call::LockRelease(of), _) => {
                    let lock = (of.name.clone(), of.token);
                    client.held.retain(|held| *held != lock);
                    client.stale.push(lock);
                    Ok(())
                }
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }
}
