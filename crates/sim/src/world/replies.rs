//! Checks replies, and updates the clients' view of their sessions and locks. More checks are in
//! `crate::oracle`.

use super::clients::{self, Call, CallKind};
use super::{World, native};
use crate::oracle::ledger::writer;
use crate::oracle::linear::{self, Operation};
use std::collections::BTreeMap;
use tenure_machine::*;
use tenure_replica::{Completion, Renewal};

impl World {
    pub(super) fn check_renewal(
        &mut self,
        call: &Call,
        result: Result<Renewal, Rejection>,
    ) -> Result<(), String> {
        let CallKind::Renewal(session) = call.kind else {
            return Err(format!("{call:?} got the reply of a renewal"));
        };
        match result {
            Ok(renewal) => {
                self.guarantees.renewed(session, renewal.token, call.began, call.sent_us, self.now)
            }
            Err(_) => self.guarantees.reported_ended(session),
        }
    }

    pub(super) fn check_read(
        &mut self,
        call: &Call,
        records: &[Record],
        revision: u64,
    ) -> Result<(), String> {
        for record in records {
            if !self.ledger.was_current(record, revision) {
                return Err(format!(
                    "call {}: {record:?} was not what stood at {revision}",
                    call.number
                ));
            }
        }
        if call.kind == CallKind::StaleRead {
            return Ok(());
        }
        if revision < call.revision_before {
            return Err(format!(
                "a read at {revision} began after {} was acknowledged",
                call.revision_before
            ));
        }
        self.record_read(call, records);
        Ok(())
    }

    fn record_read(&mut self, call: &Call, records: &[Record]) {
        for key in (0..clients::REGISTERS).map(clients::register) {
            let record_found = records.iter().find(|record| record.key() == key.as_bytes());
            self.record(call, key.as_bytes(), Some(record_found.and_then(writer)), None);
            if let Some(client) = call.client {
                let version = record_found.map_or(Revision(0), Record::mod_revision);
                self.clients[client].read.insert(key.as_bytes().to_vec(), version);
            }
        }
    }

    fn record(
        &mut self,
        call: &Call,
        key: &[u8],
        read_value: Option<linear::Value>,
        written_value: Option<linear::Value>,
    ) {
        let operation = Operation {
            call: call.number,
            began: call.began,
            ended: Some(self.step),
            read_value,
            written_value,
        };
        self.histories.entry(key.to_vec()).or_default().push(operation);
    }

    pub(super) fn record_unknown(&mut self, call: &Call) {
        native::calls(&call.txn).for_each(|call| self.primitives.outcome_unknown(call));
        for (key, written_value) in call.writes() {
            let operation = Operation {
                call: call.number,
                began: call.began,
                ended: None,
                read_value: None,
                written_value: Some(written_value),
            };
            self.histories.entry(key).or_default().push(operation);
        }
    }

    /// Checks the reply to a call, and reports it to the oracles and to the client.
    pub(super) fn check_reply(&mut self, call: &Call, mut reply: Reply) -> Result<(), String> {
        if let CallKind::Admin(change) = &call.kind {
            return self.changed_members(call, change.clone(), &reply);
        }
        if let Some(tamper) = self.options.tamper_reply {
            tamper(&call.txn, &mut reply);
        }
        if let Some(id) = call.txn.request {
            self.check_deduplication(id, call, &reply)?;
        }

        // Only a replayed reply may be older than what clients knew before the call.
        if !reply.replayed && reply.revision.0 < call.revision_before {
            return Err(format!(
                "call {} got revision {} after {} had been reported",
                call.number, reply.revision, call.revision_before
            ));
        }

        // A retry may be rejected because its session has ended, or its reply was already
        // acknowledged. That says nothing about an earlier attempt, whose outcome stays unknown.
        let is_undetermined = match &reply.result {
            Err(Rejection::SessionExpired { .. } | Rejection::Invalid { .. }) => true,
            Err(reason) => reason.is_outcome_unknown(),
            Ok(_) => false,
        };
        if is_undetermined && call.unknown {
            self.record_unknown(call);
            return Ok(());
        }

        let deleted_nothing = |op: &OpReply| matches!(op, OpReply::Delete { deleted: 0, .. });
        let took_effect = reply
            .result
            .as_ref()
            .is_ok_and(|result| result.succeeded && !result.results.iter().all(deleted_nothing));
        self.ledger.acknowledge(call.number, reply.revision.0, took_effect)?;
        match &reply.result {
            Ok(result) => {
                self.record_done(call, result);
                self.check_primitives(call, result, reply.revision.0)?;
                self.update_client(call, result)
            }
            Err(reason) => {
                native::calls(&call.txn).for_each(|call| self.primitives.refused(call, reason));
                Ok(())
            }
        }
    }

    /// Checks that a request id has only one reply, and sometimes tests that with a duplicate.
    fn check_deduplication(
        &mut self,
        id: RequestId,
        call: &Call,
        reply: &Reply,
    ) -> Result<(), String> {
        self.check_repeated(id, call, reply)?;
        self.requests.completed(id, reply)?;

        // A large read-only reply is not remembered, so a duplicate of such a request is not
        // checked.
        let returns_state =
            matches!(&reply.result, Ok(r) if matches!(r.results[..], [OpReply::Range(_)]));
        let may_duplicate = self.options.alone && call.kind == CallKind::Basic && !returns_state;
        if may_duplicate && self.random.chance(1, 6) {
            self.send_duplicate(call);
        }

        let is_forgotten = reply.result.as_ref().is_err_and(Rejection::is_outcome_unknown);
        if is_forgotten && matches!(id, RequestId::Series { .. }) {
            return Err(format!(
                "call {} is open, and its number is treated as acknowledged: {reply:?}",
                call.number
            ));
        }
        Ok(())
    }

    fn check_primitives(&mut self, call: &Call, result: &TxnReply, at: u64) -> Result<(), String> {
        for RequireLock { name, token, .. } in &call.txn.requires {
            self.primitives.guarded(name, *token, at)?;
        }
        for (op, reply) in call.txn.then.iter().zip(&result.results) {
            match (op, reply) {
                (Op::Tick(tick), OpReply::Ticked(TickOutcome::Accepted)) => {
                    self.primitives.ticked(tick, at)?
                }
                (Op::Call(logged), OpReply::Call(reply)) => {
                    self.primitives.completed(call.number, &logged.call, reply, at)?;
                    if let Some(client) = call.client.filter(|_| call.kind == CallKind::Native) {
                        self.clients[client].holdings.remember(&logged.call, reply);
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Resubmits a request that has just completed, as if the network had duplicated it.
    fn send_duplicate(&mut self, call: &Call) {
        let n = &mut self.nodes[call.node];
        if let Some(Ok(ticket)) = n.member.as_mut().map(|m| m.submit(call.txn.clone())) {
            self.trace.log(|| format!("{} us: call {} is repeated", self.now, call.number));
            n.duplicates.insert(ticket, call.txn.clone());
            self.poll_soon(call.node);
        }
    }

    pub(super) fn check_duplicate_reply(
        &mut self,
        txn: &Txn,
        completion: Completion,
    ) -> Result<(), String> {
        self.trace.log(|| format!("{} us: repeated {:?}: {completion:?}", self.now, txn.request));
        let Completion::Done(mut reply) = completion else { return Ok(()) };
        let Some(id) = txn.request else { return Ok(()) };
        if let Some(tamper) = self.options.tamper_reply {
            tamper(txn, &mut reply);
        }

        match &reply.result {
            // A later request has acknowledged the original reply, so the member has forgotten it.
            Err(reason) if reason.is_outcome_unknown() => Ok(()),
            _ => self.requests.completed(id, &reply),
        }
    }

    /// Adds what a transaction read and wrote to the histories of its registers, for the
    /// linearizability check. A value is identified by the call that wrote it.
    ///
    /// A register is a key that this check covers. For both the read and the written value, `None`
    /// means that there was no such access, and `Some(None)` that the key is absent.
    fn record_done(&mut self, call: &Call, result: &TxnReply) {
        // A failed swap reads the registers instead.
        if !result.succeeded {
            if let Some(OpReply::Range(range)) = result.results.first() {
                self.record_read(call, &range.records);
            }
            return;
        }

        // Large replies are not retained for retries, so the retry only confirms that the write
        // took effect.
        if result.results == [OpReply::ResultNotRetained] {
            for (key, written_value) in call.writes() {
                self.record(call, &key, None, Some(written_value));
            }
            return;
        }

        for (op, reply) in call.txn.then.iter().zip(&result.results) {
            match (op, reply) {
                (Op::Put(put), OpReply::Put { prev })
                    if clients::is_register(put.key.as_bytes()) =>
                {
                    let key = put.key.as_bytes();
                    let read_value = match call.txn.compares.first().map(|compare| &compare.target)
                    {
                        // A successful swap replaced the value that was written at the compared
                        // revision.
                        Some(CompareTarget::ModRevision(at)) => {
                            Some(self.ledger.written(key, *at as u64).and_then(writer))
                        }
                        // Any other put reads only if it asked for the previous value.
                        _ => put.prev.then(|| prev.as_ref().and_then(writer)),
                    };
                    self.record(call, key, read_value, Some(Some(call.number)));
                }
                // A delete reads and clears every register in its span.
                (Op::Delete(delete), OpReply::Delete { prev, .. }) => {
                    let prev: BTreeMap<&[u8], Option<u64>> =
                        prev.iter().map(|r| (r.key(), writer(r))).collect();
                    for key in clients::registers_in(&delete.span) {
                        let read_value = prev.get(key.as_bytes()).copied().flatten();
                        self.record(call, key.as_bytes(), Some(read_value), Some(None));
                    }
                }
                _ => {}
            }
        }
    }

    /// Records what a client learns about its session and its plain locks.
    fn update_client(&mut self, call: &Call, result: &TxnReply) -> Result<(), String> {
        let Some(index) = call.client.filter(|_| call.kind == CallKind::Basic) else {
            return Ok(());
        };
        let client = &mut self.clients[index];

        match (call.txn.then.first(), result.results.first()) {
            (
                Some(Op::SessionCreate(create)),
                Some(OpReply::SessionCreated { id, token, ttl_ms }),
            ) => {
                self.guarantees.created(create, *token, call.sent_us);
                client.session = Some((*id, *token, *ttl_ms));
                client.renews = true;
                client.renew_at_ms = self.now / 1_000 + ttl_ms / 3;
                client.in_session = Default::default();

                // The new session may already have ended by the time its reply arrives.
                (0..self.nodes.len()).try_for_each(|node| self.record_ended_sessions(node))
            }
            (Some(Op::Call(logged)), Some(OpReply::Call(reply))) => {
                match (&logged.call, &**reply) {
                    (
                        tenure_machine::Call::LockAcquire(request),
                        tenure_machine::CallReply::LockAcquire(grant),
                    ) => {
                        let session = SessionId(request.session);
                        if client.session.is_some_and(|(id, ..)| id == session) {
                            client.held.push((request.name.clone(), grant.token));
                        }
                        self.guarantees.holds(&request.name, session, grant.token, self.now)
                    }
                    (tenure_machine::Call::LockAcquire(_), other) => {
                        Err(format!("an acquire got {other:?}"))
                    }
                    // Keep the released token, so that the client can try it again when it is
                    // stale.
                    (tenure_machine::Call::LockRelease(of), _) => {
                        let lock = (of.name.clone(), of.token);
                        client.held.retain(|held| *held != lock);
                        client.stale.push(lock);
                        Ok(())
                    }
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}
