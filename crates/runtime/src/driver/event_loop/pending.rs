//! Submits reads, writes and renewals to the member, and completes their callers.

use std::sync::atomic::Ordering;

use tenure_machine::{
    AccessMode, FinishedRecord, OpReply, Rejection, Reply, RuleError, Ticket, Txn,
};
use tenure_replica::{Completion, Millis, TTL_QUERY};

use super::{DriverEvent, DriverLoop, PendingRead, RenewBatch, TicketWaiter};
use crate::clock::now;
use crate::driver::executor::EventQueue;
use crate::driver::expensive_requests::EXPENSIVE_KEYS_MIN;
use crate::driver::handle::{
    Consistency, DriverReply, Renewals, RenewedSession, Request, RequestError, SessionRef,
    WriteResult,
};
use crate::driver::principal::Principal;
use crate::driver::reads::{ReadContext, ReadTask};
use crate::driver::response_queue::ReplyTo;
use crate::driver::store_calls::{PendingReply, PendingWrite, StoreResponse};
use crate::record_store::{Admission, TRIES_MAX};

impl DriverLoop {
    pub(super) fn request(&mut self, request: Request, principal: &Principal, caller: ReplyTo) {
        match request {
            Request::Write(txn) => match self.check_acls(&txn, principal) {
                Ok(()) => self.write(txn, caller, 0),
                Err(denial) => {
                    self.responses.reply(caller, Err(RequestError::Denied(denial.into())))
                }
            },
            Request::Read(read, consistency) => {
                self.read(ReadTask::Read(read, caller), consistency, principal.clone())
            }
            Request::Renew(renewals) => self.renew(renewals, principal, caller),
        }
    }

    /// Keeps a stranger from getting round the ACLs of znodes, through whichever API.
    fn check_acls(
        &self,
        txn: &Txn,
        principal: &Principal,
    ) -> Result<(), tenure_machine::RuleError> {
        use tenure_machine::{Call, Op};

        let gains_all = match txn.then.first() {
            Some(Op::Call(logged)) => matches!(logged.call, Call::AccessEnable(_)),
            Some(Op::MemberAdd { .. } | Op::MemberUpdate { .. }) => true,
            _ => false,
        };
        if !gains_all {
            return Ok(());
        }
        self.member.machine().may_gain_all_znodes(matches!(principal, Principal::Member))
    }

    /// Serves a stale read at once. A linearizable read waits for the read barrier.
    pub(super) fn read(
        &mut self,
        reader: ReadTask,
        consistency: Consistency,
        principal: Principal,
    ) {
        // To clients that know a rejoining member, its empty state would look like a deletion.
        let lacks_data =
            matches!(reader, ReadTask::Read(..)) && self.member.machine().cluster() == 0;
        match consistency {
            Consistency::Stale if !lacks_data => self.serve(PendingRead::Read(reader), principal),
            _ => self.waiting.push((PendingRead::Read(reader), principal)),
        }
    }

    /// Sends a transaction to the log, after the lookups that it needs. It has been proposed
    /// `tries` times before.
    fn write(&mut self, txn: Txn, caller: ReplyTo, tries: u8) {
        let names = if self.handle.store.needs_admission(self.member.machine(), &txn) {
            // The lookup of any name returns a mark.
            Some(vec![Default::default()])
        } else {
            self.member.machine().names_to_look_up(&txn, tries > 0)
        };
        let write =
            PendingWrite { txn, caller, tries: names.is_some().then_some(tries), error: None };
        let names = names.unwrap_or_default();
        let keeps_order =
            !self.lookups.is_empty() && !self.lookups.is_full() && write.is_cancellation();
        if names.is_empty() && !keeps_order {
            self.schedule_write(write);
        } else if self.lookups.is_full() {
            self.responses.reply(write.caller, Err(RequestError::Overloaded));
        } else {
            self.lookups.push(write, names);
        }
    }

    /// Proposes the writes that have waited for the backups, or refuses those that cannot wait any
    /// longer. Returns whether there were any.
    pub(super) fn resume_held_writes(&mut self, time: Millis) -> bool {
        let due = self.backup_wait.take_due(self.member.machine(), time);
        let has_any = !due.is_empty();
        for write in due {
            if write.is_over(time) {
                self.complete_write(write.caller, Completion::Done(write.refusal));
            } else {
                self.write(write.txn, write.caller, 0);
            }
        }
        has_any
    }

    /// Returns whether calls have failed at once, which leaves work for another iteration.
    pub(super) fn start_store_reads(&mut self) -> bool {
        let failures = [self.lookups.start(&self.handle), self.results.start(&self.handle)];
        let has_failed = failures.iter().any(Option::is_some);
        failures.into_iter().flatten().for_each(|event| self.handle_event(event));
        has_failed
    }

    /// Continues the writes that have waited for this response of the record store. Each takes its
    /// rows, or the store's error, with it.
    pub(super) fn finish_lookups(&mut self, response: &StoreResponse) {
        for (mut write, names) in self.lookups.finish() {
            match response {
                Ok(rows) => write.txn.lookups = rows.lookups(&names),
                Err(cause) => write.error = Some(RuleError::store_unavailable(cause)),
            }

            // Wiped members would take old keys for new ones, and only the store can reveal that.
            // While this is in doubt, a write with an unknown key needs admission. It must be
            // retried if this member may merely lag behind the store.
            let machine = self.member.machine();
            let store = &self.handle.store;
            let admission =
                store.needs_admission(machine, &write.txn).then(|| store.admit(machine, response));

            // An abandoned write would grant something to a caller that has left, so it is dropped.
            if write.is_abandoned() || matches!(admission, Some(Admission::Retry)) {
                self.responses.reply(write.caller, Err(RequestError::Overloaded));
            } else if let Some(Admission::Refuse(error)) = admission {
                let reply = Reply {
                    revision: machine.revision(),
                    replayed: false,
                    result: Err(error.into()),
                };
                self.complete_write(write.caller, Completion::Done(reply));
            } else {
                self.schedule_write(write);
            }
        }
    }

    pub(super) fn finish_results(&mut self, response: &StoreResponse) {
        for (pending, names) in self.results.finish() {
            let rows = response.as_ref().map_err(|cause| RuleError::store_unavailable(cause));
            let found = rows.and_then(|rows| self.member.machine().records_in(rows, &names));
            self.resolve_reply(pending, found);
        }
    }

    fn resolve_reply(
        &mut self,
        pending: PendingReply,
        found: Result<Vec<FinishedRecord>, RuleError>,
    ) {
        let PendingReply { mut reply, records, caller } = pending;
        match found {
            Ok(found) => reply.resolve(&[records, found].concat(), self.member.machine()),
            Err(error) if reply.is_of_single_call() => {
                reply.result = Err(self.handle.store.problem().unwrap_or(error).into())
            }
            // Its other operations may have made changes.
            Err(_) => return self.complete_write(caller, Completion::Unknown),
        }
        self.complete_write(caller, Completion::Done(reply));
    }

    fn schedule_write(&mut self, write: PendingWrite) {
        // A transaction that exceeds the cost limits counts as cheap here, because the member
        // refuses it.
        let keys = self.member.machine().cost(&write.txn).map_or(0, |cost| cost.keys);
        if keys < EXPENSIVE_KEYS_MIN {
            self.submit_write(write);
            return;
        }
        let user = write.txn.principal.clone();
        if let Err(write) = self.expensive.add(&user, write, keys) {
            self.responses.reply(write.caller, Err(RequestError::Overloaded));
        }
    }

    fn submit_write(
        &mut self,
        PendingWrite { txn, caller, tries, error }: PendingWrite,
    ) -> Option<Ticket> {
        if let [tenure_machine::Op::Compact { .. }] = txn.then[..] {
            self.dispatcher.report_progress(self.published, &mut self.responses);
        }
        let retry = tries.map(|tries| error.map_or_else(|| Ok((txn.clone(), tries + 1)), Err));
        let copy = self.member.may_await_backups().then(|| txn.clone());
        self.backup_wait.note_cancellation(&txn);

        match self.member.submit(txn) {
            Ok(ticket) => {
                if let Some(txn) = copy {
                    self.backup_wait.record_proposed(ticket.number, txn);
                }
                self.add_waiter(ticket, TicketWaiter::Write(caller));
                self.retries.extend(retry.map(|retry| (ticket.number, retry)));
                Some(ticket)
            }
            Err(refusal) => {
                self.handle.metrics.failed.fetch_add(1, Ordering::Relaxed);
                self.responses.reply(caller, Err(RequestError::Refused(refusal)));
                None
            }
        }
    }

    pub(super) fn submit_expensive_writes(&mut self, time: Millis) {
        while let Some((write, keys)) = self.expensive.next(time.0) {
            if let Some(ticket) = self.submit_write(write) {
                self.expensive.started(ticket.number, keys, time.0);
            }
        }
    }

    /// Renews sessions. This member may not have applied a new session or a logout yet. If that
    /// could affect the result, the renewals wait at the read barrier.
    fn renew(&mut self, renewals: Renewals, principal: &Principal, caller: ReplyTo) {
        let machine = self.member.machine();
        let is_known = |(session, _): &SessionRef| {
            machine.session_exists(renewals.api, renewals.namespace, *session)
        };
        let can_authorize = machine.access_mode() == AccessMode::Off || self.member.is_leader();
        if can_authorize && renewals.sessions.iter().all(is_known) {
            self.renew_now(&renewals, principal, caller);
        } else {
            self.waiting.push((PendingRead::Renew(renewals, caller), principal.clone()));
        }
    }

    /// Starts the renewals of a batch of sessions. The caller gets one reply, when each of them has
    /// been renewed or refused.
    fn renew_now(
        &mut self,
        Renewals { api, namespace, sessions }: &Renewals,
        principal: &Principal,
        caller: ReplyTo,
    ) {
        self.next_renewal += 1;
        let number = self.next_renewal;
        let batch = RenewBatch {
            replies: vec![None; sessions.len()],
            left: sessions.len(),
            failed: None,
            revision: self.member.machine().revision(),
            caller,
        };
        if batch.left == 0 {
            return self.finish_renewals(batch);
        }
        self.renewals.insert(number, batch);

        for (index, &(session, token)) in sessions.iter().enumerate() {
            let machine = self.member.machine();
            let permission = match token {
                // Querying the remaining time of a session needs no permission.
                TTL_QUERY => Ok(()),
                _ if !machine.session_exists(*api, *namespace, session) => {
                    Err(Rejection::SessionExpired { session })
                }
                _ => machine
                    .may_use(principal.principal_ref_in(machine), *namespace, session)
                    .map_err(Rejection::from),
            };
            if let Err(refusal) = permission {
                self.complete_renewal(number, index, Completion::Renewed(Err(refusal)));
                continue;
            }

            let ticket = self.member.renew(session, token);
            self.add_waiter(ticket, TicketWaiter::Renew { batch: number, index });
        }
    }

    fn finish_renewals(&mut self, batch: RenewBatch) {
        // Callers match replies to sessions by position.
        let is_complete = batch.failed.is_some() || batch.replies.iter().all(Option::is_some);
        assert!(is_complete, "a batch of renewals finished without a reply for each session");
        let outcome = match batch.failed {
            Some(failure) => Err(failure),
            None => Ok(DriverReply::Renewed(
                batch.replies.into_iter().flatten().collect(),
                batch.revision,
            )),
        };
        self.responses.reply(batch.caller, outcome);
    }

    /// Starts the reads of this iteration behind one shared read barrier.
    pub(super) fn barrier(&mut self) {
        if self.waiting.is_empty() {
            return;
        }
        let waiting = std::mem::take(&mut self.waiting);
        if self.member.can_read_now() {
            // A single member need not confirm its leadership, so its reads do not wait for
            // concurrent writes.
            return waiting.into_iter().for_each(|(read, principal)| self.serve(read, principal));
        }
        match self.member.read() {
            Ok(ticket) => self.add_waiter(ticket, TicketWaiter::Barrier(waiting)),
            Err(refusal) => self.fail(waiting, &RequestError::Refused(refusal)),
        }
    }

    pub(super) fn fail(&mut self, waiting: Vec<(PendingRead, Principal)>, failure: &RequestError) {
        waiting.into_iter().for_each(|(read, _)| read.fail(failure, &mut self.responses));
    }

    fn serve(&mut self, read: PendingRead, principal: Principal) {
        match read {
            PendingRead::Renew(renewals, caller) => self.renew_now(&renewals, &principal, caller),
            PendingRead::Read(reader) => {
                let Self { member, handle, responses, reads, dispatcher, .. } = self;
                reads.serve(
                    reader,
                    principal,
                    &mut ReadContext { member, identity: &handle.identity, responses, dispatcher },
                );
            }
        }
    }

    pub(super) fn add_waiter(&mut self, ticket: Ticket, waiter: TicketWaiter) {
        let replaced = self.waiters.insert(ticket.number, waiter);
        assert!(replaced.is_none(), "ticket {} was issued for two requests", ticket.number);
    }

    /// Passes the outcome of a ticket to the write, renewal or reads that wait for it.
    pub(super) fn handle_completion(&mut self, ticket: Ticket, completion: Completion) {
        self.expensive.completed(ticket.number);
        let retry = self.retries.remove(&ticket.number);
        let copy = self.backup_wait.take_proposed(ticket.number);

        // A write has no waiter after `fail_pending_writes`.
        let Some(waiter) = self.waiters.remove(&ticket.number) else { return };
        debug_assert!(
            waiter.expects(&completion),
            "ticket {} completed as another kind of request",
            ticket.number
        );

        match waiter {
            TicketWaiter::Write(caller) => match (completion, retry, copy) {
                // The write was rejected only because it needs another lookup in the record store.
                (Completion::Done(reply), Some(retry), _)
                    if reply.result.as_ref().is_err_and(Rejection::needs_lookup) =>
                {
                    self.repeat_write(caller, reply, retry);
                }
                (Completion::Done(reply), _, Some(txn))
                    if reply.result.as_ref().is_err_and(Rejection::awaits_backups) =>
                {
                    self.backup_wait.hold(txn, caller, reply, now());
                }
                (completion, ..) => self.complete_write(caller, completion),
            },
            TicketWaiter::Renew { batch, index } => self.complete_renewal(batch, index, completion),
            TicketWaiter::Barrier(waiting) => match completion {
                Completion::ReadReady => {
                    for (read, principal) in waiting {
                        self.serve(read, principal);
                    }
                }
                Completion::Refused(refusal) => self.fail(waiting, &RequestError::Refused(refusal)),
                _ => self.fail(waiting, &RequestError::Unknown),
            },
            TicketWaiter::Records(reply) => drop(reply.send(completion)),
            TicketWaiter::Ready(reply) => match completion {
                Completion::ReadReady => drop(reply.send(())),
                // The cluster has no leader yet, so retry the read.
                _ => self.ready = Some(reply),
            },
        }
    }

    /// Looks the keys of a refused transaction up again, unless that cannot help.
    fn repeat_write(
        &mut self,
        caller: ReplyTo,
        mut reply: Reply,
        retry: Result<(Txn, u8), RuleError>,
    ) {
        match (retry, self.handle.store.problem()) {
            (Err(error), _) | (_, Some(error)) => reply.result = Err(error.into()),
            (Ok((txn, tries)), None) if tries < TRIES_MAX && !self.stopping => {
                return self.write(txn, caller, tries);
            }
            (Ok(_), None) => {}
        }
        self.complete_write(caller, Completion::Done(reply));
    }

    fn complete_write(&mut self, caller: ReplyTo, completion: Completion) {
        let Completion::NeedsStore { reply, records } = completion else {
            let outcome = self.write_result(completion).map(DriverReply::Write);
            return self.responses.reply(caller, outcome);
        };

        // The reply needs results that must first be read from the record store.
        let names = reply.names_in_store(&records, self.member.machine());
        let pending = PendingReply { reply, records, caller };
        if self.results.is_full() {
            self.resolve_reply(
                pending,
                Err(RuleError::store_unavailable("too many calls wait for it")),
            );
        } else {
            self.results.push(pending, names);
        }
    }

    fn write_result(&self, completion: Completion) -> Result<WriteResult, RequestError> {
        match completion {
            Completion::Done(mut reply) => {
                if let Ok(result) = &mut reply.result {
                    self.fill_in_times(&mut result.results);
                }
                let created_session =
                    reply.result.as_ref().ok().and_then(|result| match result.results.first() {
                        Some(OpReply::SessionCreated { id, .. }) => Some(*id),
                        _ => None,
                    });
                let remaining_ms = created_session
                    .and_then(|session| self.member.remaining_ms(session, now()))
                    .unwrap_or(0);
                Ok(WriteResult { reply, remaining_ms })
            }
            Completion::Refused(refusal) => Err(RequestError::Refused(refusal)),
            // A write cannot have any other kind of completion.
            _ => Err(RequestError::Unknown),
        }
    }

    /// Fills in each session's remaining TTL in the results, because that time is not in the log.
    fn fill_in_times(&self, results: &mut [OpReply]) {
        for result in results {
            match result {
                OpReply::Call(reply) => {
                    if let Some((session, remaining_ms)) = reply.held_session() {
                        *remaining_ms = self.member.remaining_ms(session, now()).unwrap_or(0);
                    }
                }
                OpReply::Txn(reply) => self.fill_in_times(&mut reply.results),
                _ => {}
            }
        }
    }

    fn complete_renewal(&mut self, number: u64, index: usize, completion: Completion) {
        let batch = self
            .renewals
            .get_mut(&number)
            .expect("a batch stays until its last renewal has completed");
        assert!(
            batch.replies[index].is_none(),
            "renewal {index} of batch {number} completed twice"
        );
        match completion {
            Completion::Renewed(renewal) => {
                let machine = self.member.machine();
                let yields = |session| machine.locks_to_yield(session);
                let renewed = renewal
                    .map(|renewal| RenewedSession { yields: yields(renewal.session), renewal });
                batch.replies[index] = Some(renewed);
            }
            Completion::Refused(refusal) => batch.failed = Some(RequestError::Refused(refusal)),
            _ => batch.failed = Some(RequestError::Unknown),
        }
        batch.left -= 1;
        if batch.left == 0
            && let Some(batch) = self.renewals.remove(&number)
        {
            self.finish_renewals(batch);
        }
    }

    /// Delivers the responses of this iteration. If there are several callers, one task wakes them
    /// all.
    pub(super) fn flush_responses(&mut self) {
        self.responses.complete();
        self.handle.published.store(self.published.0, Ordering::Release);
        if self.responses.is_empty() {
            return;
        }
        let responses = std::mem::take(&mut self.responses);
        if responses.is_single() {
            responses.deliver();
        } else {
            let _ = self.batch_sender.send(responses);
        }
    }

    /// Fails pending writes with an unknown outcome. Without a majority they stay in the log, and
    /// may still be committed without this member noticing.
    pub(super) fn fail_pending_writes(&mut self) {
        let is_change =
            |_: &u64, waiter: &mut TicketWaiter| matches!(waiter, TicketWaiter::Write(_));
        for (_, waiter) in self.waiters.extract_if(is_change) {
            if let TicketWaiter::Write(caller) = waiter {
                self.responses.reply(caller, Err(RequestError::Unknown));
            }
        }
    }

    /// Fails all pending requests, because the driver is ending.
    pub(super) fn fail_all_pending(&mut self) {
        // A write that the member has accepted may still commit, so its outcome is unknown.
        for waiter in std::mem::take(&mut self.waiters).into_values() {
            match waiter {
                TicketWaiter::Write(caller) => {
                    self.responses.reply(caller, Err(RequestError::Unknown))
                }
                TicketWaiter::Renew { batch, index } => {
                    self.complete_renewal(batch, index, Completion::Unknown)
                }
                TicketWaiter::Barrier(waiting) => self.fail(waiting, &RequestError::Stopping),
                // Dropping the sender wakes the task that waits for it.
                TicketWaiter::Ready(_) | TicketWaiter::Records(_) => {}
            }
        }

        // Reads, and writes that still wait to be proposed, have had no effect.
        let waiting = std::mem::take(&mut self.waiting);
        self.fail(waiting, &RequestError::Stopping);
        self.reads.end(&mut self.responses);
        for write in self.expensive.take_all().chain(self.lookups.take_all()) {
            self.responses.reply(write.caller, Err(RequestError::Stopping));
        }
        for write in self.backup_wait.take_all() {
            self.responses.reply(write.caller, Err(RequestError::Stopping));
        }

        // These writes were applied, but their replies lack results from the record store.
        for pending in self.results.take_all() {
            self.responses.reply(pending.caller, Err(RequestError::Unknown));
        }

        self.flush_responses();
    }

    /// Refuses requests that arrived after the last iteration.
    pub(super) fn refuse_queue(&mut self, queue: &EventQueue<Self>) {
        for event in queue.ready() {
            match event {
                DriverEvent::Request { caller, .. } => {
                    self.responses.reply(caller, Err(RequestError::Stopping))
                }
                DriverEvent::Requests { requests, .. } => {
                    for (_, caller) in requests {
                        self.responses.reply(caller, Err(RequestError::Stopping));
                    }
                }
                DriverEvent::Query { query, .. } => query(Err(RequestError::Stopping)),
                _ => {}
            }
        }
    }
}
