//! The path of a call: a client sends it to a member, waits, gives up, and retries.
//!
//! A call is one request of a client, with all its attempts. An attempt or its reply may get lost.
//! Only a call with a request id is retried after an unknown outcome.

use super::bugs::{ApiRequest, Bug};
use super::clients::{self, Call, CallKind, Requester};
use super::process::Caller;
use super::{CallOutcome, RepeatedRequest, SECOND, World, native};
use tenure_machine::*;
use tenure_replica::{Completion, Member, Renewal, Role};

const TRIES_MAX: u32 = 6;
/// How many calls a client has in flight at most.
const OPEN_CALLS_MAX: usize = 3;
/// How long the reply to a request with a standalone request id is kept for deduplication.
const REPLY_RETENTION_US: u64 = 600 * SECOND;
/// How often an idle leader logs its time.
const IDLE_STAMP_US: u64 = 300 * SECOND;
/// A member abandons a request to a reachable but unresponsive leader after this many election
/// timeouts.
const SLOW_LEADER_TIMEOUTS: u64 = 5;

/// The result of one attempt, as the client sees it.
#[derive(Clone, Debug)]
pub(super) enum AttemptOutcome {
    Done(Reply),
    Unknown,
    /// The attempt was refused and had no effect.
    Refused,
    Read {
        records: Vec<Record>,
        revision: u64,
    },
    Renewed(Result<Renewal, Rejection>),
}

/// Whether a call ended with the result that its client asked for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CallEnd {
    Success,
    Failure,
}

impl World {
    /// Lets a client make a random request, and schedules its next one.
    pub(super) fn run_client(&mut self, index: usize) -> Result<(), String> {
        if self.defer_if_idle(move |w| w.run_client(index)) || self.healing {
            return Ok(());
        }
        let delay = self.random.between(10_000, 250_000);
        self.schedule(delay, move |w| w.run_client(index));

        // The client maintains its session even in turns without a request.
        self.check_session_expiry(index);
        self.renew(index)?;

        if self.clients[index].open >= OPEN_CALLS_MAX || !self.random.chance(2, 3) {
            return Ok(());
        }
        // Runs with a long idle period test for how long replies are remembered.
        if self.params.rest_us > 0 && self.random.chance(1, 6) {
            return self.repeat_request(index);
        }

        let number = self.new_call();
        let requester = Requester {
            number,
            index,
            client: &self.clients[index],
            newest: self.ledger.newest(),
            sessions: self.clients.iter().filter_map(|client| Some(client.session?.0)).collect(),
            schedules: self
                .clients
                .iter()
                .flat_map(|client| client.holdings.schedules.clone())
                .collect(),
        };
        let (kind, mut txn) = clients::draw(self.params.workload, &requester, &mut self.random);
        txn.request = self.clients[index].draw_request_id(&kind, &txn, &mut self.random);
        self.start_call(number, Some(index), self.clients[index].node, kind, txn)
    }

    /// Sends a request that another client may already have sent under the same request id.
    fn repeat_request(&mut self, index: usize) -> Result<(), String> {
        let known: Vec<Txn> = self.repeated.values().map(|again| again.txn.clone()).collect();
        let new = known.len() < 4 || self.random.chance(1, 4);
        let txn = if new {
            native::repeatable_request(&mut self.random)
        } else {
            self.random.pick(&known).clone()
        };
        if let Some(id) = txn.request {
            let again = RepeatedRequest { txn: txn.clone(), since_us: self.now, completed: None };
            self.repeated.entry(id).or_insert(again);
        }
        let number = self.new_call();
        self.start_call(number, Some(index), self.clients[index].node, CallKind::Native, txn)
    }

    /// Checks that a reply is remembered for ten minutes of log time, and then forgotten.
    pub(super) fn check_repeated(
        &mut self,
        id: RequestId,
        call: &Call,
        reply: &Reply,
    ) -> Result<(), String> {
        let latest_expiry_us = REPLY_RETENTION_US + self.lost_log_time_max_us();
        let Some(again) = self.repeated.get_mut(&id) else { return Ok(()) };
        match again.completed {
            Some((at, revision)) if revision == reply.revision => {
                if call.sent_us > at + latest_expiry_us {
                    return Err(format!(
                        "request {id:?} got its reply at {at} us, and still gets it after the \
                         retention"
                    ));
                }
            }
            _ => {
                // After the retention time, a retry runs as a new request. If the member forgot the
                // reply too early, the comparison with the first reply detects that.
                if self.now - again.since_us > REPLY_RETENTION_US * 98 / 100 {
                    self.requests.forget(id);
                }
                again.since_us = call.sent_us;
                again.completed = Some((self.now, reply.revision));
            }
        }
        Ok(())
    }

    /// How far log time may have fallen behind. It stops while there is no leader, and a new leader
    /// continues from the newest entry, which after the idle period can be minutes old.
    fn lost_log_time_max_us(&self) -> u64 {
        let rest_start = self.rest_until.saturating_sub(self.params.rest_us);
        let idle_before_election = self.leader_since_us.saturating_sub(rest_start);
        40 * SECOND + idle_before_election.min(IDLE_STAMP_US)
    }

    /// Drops the client's session and locks once the client's own clock says that the session is
    /// lost.
    fn check_session_expiry(&mut self, index: usize) {
        let client = &mut self.clients[index];
        let Some((session, ..)) = client.session else { return };
        if self.guarantees.safe_until_us(session).is_none_or(|until| until <= self.now) {
            client.session = None;
            client.stale.append(&mut client.held);
        }
    }

    fn renew(&mut self, index: usize) -> Result<(), String> {
        let client = &mut self.clients[index];
        let Some((session, _, ttl_ms)) = client.session else { return Ok(()) };
        if !client.renews || self.now / 1_000 < client.renew_at_ms {
            return Ok(());
        }
        client.renew_at_ms = self.now / 1_000 + ttl_ms / 3;
        client.renews = self.random.chance(19, 20);
        let node = client.node;
        self.guarantees.renewing(session, self.now);
        let number = self.new_call();
        self.start_call(number, Some(index), node, CallKind::Renewal(session), Txn::default())
    }

    pub(super) fn new_call(&mut self) -> u64 {
        self.newest_call += 1;
        self.counts.add("calls", 1);
        self.newest_call
    }

    /// Writes one key through member `node`. The outcome is checked like any client call.
    pub(super) fn write(&mut self, number: u64, node: usize, key: Key) -> Result<(), String> {
        let put = Put { prev: true, ..clients::put(number, key, 10) };
        self.start_call(number, None, node, CallKind::Basic, Txn::of(Op::Put(put)))
    }

    pub(super) fn start_call(
        &mut self,
        number: u64,
        client: Option<usize>,
        node: usize,
        kind: CallKind,
        txn: Txn,
    ) -> Result<(), String> {
        let call = Call {
            number,
            client,
            kind,
            txn,
            node,
            began: self.step,
            sent_us: self.now,
            revision_before: self.ledger.acknowledged(),
            attempts: 0,
            open: false,
            unknown: false,
        };
        self.ledger.called(number, &call.txn);
        native::calls(&call.txn).for_each(|native_call| self.primitives.called(native_call));
        self.trace.log(|| {
            format!("{} us: {client:?} asks {number} of n{node}: {:?}", self.now, call.kind)
        });
        self.timeline.call_started(self.now, &call);
        if let Some(client) = client {
            self.clients[client].open += 1;
        }
        self.calls.insert(number, call);
        self.send(number)
    }

    /// Sends one attempt of a call.
    fn send(&mut self, number: u64) -> Result<(), String> {
        // Do nothing if the call has ended, or an attempt is still in flight.
        let Some(call) = self.calls.get_mut(&number).filter(|c| !c.open) else { return Ok(()) };
        call.attempts += 1;
        call.open = true;
        if let Some(client) = call.client {
            call.node = self.clients[client].node;
            self.clients[client].acknowledge(&mut call.txn.request);
        }
        let attempt = call.attempts;
        let to = call.node;

        // From now on, the checks must allow for the session or lock to end.
        match call.txn.then.first() {
            Some(Op::SessionEnd { session, .. }) => self.guarantees.end_requested(*session),
            Some(Op::Call(logged)) => self.guarantees.releases(&logged.call),
            _ => {}
        }

        // The client's timer runs even if the request is lost on its way.
        let timeout = call.timeout_us(&mut self.random);
        self.schedule(timeout, move |w| w.time_out(number, attempt));
        if !self.loses_call() {
            let delay = self.random.between(30, 1_000);
            self.schedule(delay, move |w| w.request(number, attempt, to));
        }
        Ok(())
    }

    /// Handles an attempt that arrives at a member's API layer: replies at once, or submits it to
    /// the member and lets the caller wait for its ticket.
    fn request(&mut self, number: u64, attempt: u32, to: usize) -> Result<(), String> {
        // A paused process handles the request later. A stopped one refuses the connection.
        if self.nodes[to].paused {
            self.schedule(100_000, move |w| w.request(number, attempt, to));
            return Ok(());
        }
        let Some(call) = self.calls.get(&number).cloned() else { return Ok(()) };
        if !self.nodes[to].runs() {
            self.schedule(500, move |w| {
                w.deliver_outcome(number, attempt, AttemptOutcome::Refused)
            });
            return Ok(());
        }

        let mut caller = Caller { call: number, attempt, since_us: self.now, due_ms: None };
        if let Some(outcome) = self.local_outcome(to, &call) {
            return self.reply(to, caller, outcome);
        }

        // As in the server, configuration content is validated before it is proposed.
        let wall_ms = self.wall_ms(to);
        let n = &mut self.nodes[to];
        let Some(member) = &mut n.member else { return Ok(()) };
        let mut txn = call.txn.clone();
        if !native::check_schema_at_api(member.machine(), &mut txn)
            && self.options.bug != Some(Bug::SkipSchema)
        {
            return self.reply(to, caller, AttemptOutcome::Refused);
        }

        // Deliberate bugs, which the checks must catch: drop the request id of a late repeat, so
        // that it runs again, or let a test's hook change the request.
        let repeat = txn.request.and_then(|id| self.repeated.get(&id));
        if self.options.bug == Some(Bug::ForgetReplies)
            && repeat.is_some_and(|repeat| self.now > repeat.since_us + 60 * SECOND)
        {
            txn.request = None;
        }
        if let Some(tamper) = self.options.tamper_request {
            let mut api_request = ApiRequest {
                machine: member.machine(),
                wall_ms,
                attempt,
                txn: &mut txn,
                first: Vec::new(),
            };
            tamper(&mut api_request);

            // The hook may add transactions to submit first. No client waits for them (call 0).
            for first in api_request.first {
                let caller = Caller { call: 0, ..caller };
                n.tickets.extend(member.submit(first).map(|ticket| (ticket, caller)));
            }
        }

        let submitted = match &call.kind {
            CallKind::Read => member.read(),
            CallKind::Renewal(session) => Ok(member.renew(*session, 0)),
            _ => member.submit(txn),
        };
        let ticket = match submitted {
            Ok(ticket) => ticket,
            Err(refusal) => {
                self.trace.log(|| {
                    format!("{} us: n{to} does not take {number}.{attempt}: {refusal}", self.now)
                });
                return self.reply(to, caller, AttemptOutcome::Refused);
            }
        };

        // This bug acknowledges a write before it is committed.
        let is_early = self.options.bug == Some(Bug::EarlyReplies) && call.is_plain_write();
        if is_early && self.random.chance(1, 4) {
            let next_revision = member.machine().revision().next();
            let took_effect = true;
            self.ledger.acknowledge(0, next_revision.0, took_effect)?;
        }

        // The member owes a reply by a deadline, unless the call is meant to wait.
        let timeout_ms =
            (SLOW_LEADER_TIMEOUTS + 1) * self.params.election_ms() + 2 * self.params.tick_ms;
        caller.due_ms = (!call.waits()).then(|| n.clock.at(self.now).0 + timeout_ms);
        if n.tickets.insert(ticket, caller).is_some() {
            return Err(format!("n{to} gives {ticket:?} twice"));
        }
        self.poll_soon(to);
        Ok(())
    }

    /// The outcome of a call that is served without consensus: a stale read, or a read or renewal
    /// under an injected bug.
    fn local_outcome(&mut self, to: usize, call: &Call) -> Option<AttemptOutcome> {
        let member = self.nodes[to].member.as_ref()?;
        match (&call.kind, self.options.bug) {
            (CallKind::StaleRead, _) | (CallKind::Read, Some(Bug::SkipReadIndex)) => {
                Some(self.registers(to))
            }
            (CallKind::Renewal(session), Some(Bug::RenewAtOnce))
                if member.status().role == Role::Leader =>
            {
                let s = member.machine().session(*session)?;
                let renewal = Renewal { session: *session, token: s.token, ttl_ms: s.ttl_ms };
                Some(AttemptOutcome::Renewed(Ok(renewal)))
            }
            _ => None,
        }
    }

    fn time_out(&mut self, number: u64, attempt: u32) -> Result<(), String> {
        let Some(call) = self.calls.get(&number).filter(|c| c.open && c.attempts == attempt) else {
            return Ok(());
        };
        let waits = |c: &Caller| (c.call, c.attempt) == (number, attempt);
        // Simulate some callers disconnecting after a timeout. A missing reply is not an error for
        // them.
        if let Some((_, caller)) = self.nodes[call.node].tickets.iter_mut().find(|(_, c)| waits(c))
            && self.random.coin()
        {
            caller.due_ms = None;
        }
        self.trace.log(|| format!("{} us: {number}.{attempt} is given up", self.now));
        self.deliver_outcome(number, attempt, AttemptOutcome::Unknown)
    }

    pub(super) fn deliver_outcome(
        &mut self,
        number: u64,
        attempt: u32,
        outcome: AttemptOutcome,
    ) -> Result<(), String> {
        let Some(call) = self.calls.get_mut(&number).filter(|c| c.open && c.attempts == attempt)
        else {
            return Ok(());
        };
        call.open = false;
        let call = call.clone();
        let result = match outcome {
            AttemptOutcome::Done(_) | AttemptOutcome::Read { .. } | AttemptOutcome::Renewed(_) => {
                CallOutcome::Completed
            }
            _ if call.is_side_effect_free() => CallOutcome::Refused,
            AttemptOutcome::Refused if !call.unknown => CallOutcome::Refused,
            _ => CallOutcome::Unknown,
        };
        self.handle_outcome(&call, outcome)?;
        if !self.calls.contains_key(&number) {
            self.timeline.call_ended(self.now, &call, result);
        }
        Ok(())
    }

    /// Reacts to the outcome of an attempt as a client would: retries at another member, or ends
    /// the call and checks its result.
    fn handle_outcome(&mut self, call: &Call, outcome: AttemptOutcome) -> Result<(), String> {
        let number = call.number;
        match outcome {
            // A call without side effects leaves nothing in doubt, so the client just gives up.
            AttemptOutcome::Unknown | AttemptOutcome::Refused if call.is_side_effect_free() => {
                self.switch_member(call);
                self.close_call(number, CallEnd::Failure);
                Ok(())
            }
            AttemptOutcome::Unknown => {
                self.calls.entry(number).and_modify(|c| c.unknown = true);
                self.switch_member(call);
                self.retry(number);
                Ok(())
            }
            AttemptOutcome::Refused => {
                self.counts.add("refused", 1);
                self.switch_member(call);

                // A refusal says nothing about an earlier attempt whose outcome is unknown, so keep
                // trying. Membership changes are always retried.
                if call.unknown || matches!(call.kind, CallKind::Admin(_)) {
                    self.retry(number);
                    return Ok(());
                }

                // No attempt was accepted, so the call has no revision, and must never take effect.
                self.close_call(number, CallEnd::Failure);
                let took_effect = false;
                self.ledger.acknowledge(number, 0, took_effect)
            }

            AttemptOutcome::Read { records, revision } => {
                self.counts.add("acknowledged", 1);
                self.close_call(number, CallEnd::Success);
                self.check_read(call, &records, revision)
            }
            AttemptOutcome::Renewed(result) => {
                self.close_call(number, CallEnd::Success);
                self.check_renewal(call, result)
            }
            AttemptOutcome::Done(reply) => {
                self.counts.add("acknowledged", 1);
                let end = if reply.result.is_ok() { CallEnd::Success } else { CallEnd::Failure };
                self.close_call(number, end);
                self.check_reply(call, reply)
            }
        }
    }

    /// Whether a request or a reply is lost.
    fn loses_call(&mut self) -> bool {
        match self.options.size {
            _ if self.healing => false,
            None => self.random.chance(1, 100),
            Some(_) => self.random.chance(self.network.quality.loss, 1_000),
        }
    }

    fn switch_member(&mut self, call: &Call) {
        let next = self.random.index(self.nodes.len());
        if let Some(client) = call.client {
            self.clients[client].node = next;
            if let CallKind::Renewal(_) = call.kind {
                self.clients[client].renew_at_ms = 0;
            }
        } else if !self.probes.contains_key(&call.node)
            && let Some(call) = self.calls.get_mut(&call.number)
        {
            call.node = next;
        }
    }

    /// Retries a call if it has a request id. Otherwise its outcome stays unknown.
    fn retry(&mut self, number: u64) {
        let Some(call) = self.calls.get(&number) else { return };
        let repeats = self.options.bug == Some(Bug::RepeatForward) && call.is_plain_write();
        let tries = if matches!(call.kind, CallKind::Admin(_)) { 3 * TRIES_MAX } else { TRIES_MAX };
        if (call.txn.request.is_some() || repeats) && call.attempts < tries {
            let delay = self.random.between(1_000, 300_000);
            return self.schedule(delay, move |w| w.send(number));
        }
        let call = call.clone();
        self.counts.add("unknown", 1);
        self.record_unknown(&call);
        self.close_call(number, CallEnd::Failure);
    }

    fn close_call(&mut self, number: u64, end: CallEnd) {
        let succeeded = end == CallEnd::Success;
        let Some(call) = self.calls.remove(&number) else { return };
        if let Some(client) = call.client {
            self.clients[client].close(call.txn.request);
        }
        if let Some(probe) = self.probes.get_mut(&call.node) {
            if probe.write == Some(number) {
                probe.write = None;
                probe.wrote = succeeded;
            }
            if probe.read == Some(number) {
                probe.read = None;
                probe.did_read = succeeded;
            }
        }
    }

    /// Sends each completion of a member to the caller that waits for it. Every ticket must come
    /// from the running process, and be completed only once.
    pub(super) fn deliver_completions(
        &mut self,
        node: usize,
        completions: Vec<(Ticket, Completion)>,
    ) -> Result<(), String> {
        for (ticket, completion) in completions {
            let n = &mut self.nodes[node];
            // No caller waits for a request that the simulation itself has duplicated.
            if let Some(txn) = n.duplicates.remove(&ticket) {
                self.check_duplicate_reply(&txn, completion)?;
                continue;
            }

            if (ticket.member, ticket.boot) != (n.id, n.boot) {
                return Err(format!(
                    "n{node} completes {ticket:?} of another incarnation: {completion:?}"
                ));
            }
            let Some(caller) = n.tickets.remove(&ticket) else {
                return Err(format!(
                    "n{node} completes {ticket:?}, but no caller waits: {completion:?}"
                ));
            };

            let outcome = match completion {
                Completion::Done(reply) => AttemptOutcome::Done(reply),
                Completion::Unknown => AttemptOutcome::Unknown,
                Completion::Refused(_) => AttemptOutcome::Refused,
                Completion::ReadReady => self.registers(node),
                Completion::Renewed(result) => AttemptOutcome::Renewed(result),
                Completion::Records { .. } | Completion::NeedsStore { .. } => {
                    return Err(format!("n{node} completes {ticket:?} with records"));
                }
            };
            self.reply(node, caller, outcome)?;
        }

        self.check_reply_deadlines(node)
    }

    fn registers(&self, node: usize) -> AttemptOutcome {
        let machine = self.nodes[node].member.as_ref().map(Member::machine);
        let reply = machine.and_then(|m| m.range(&Range::of(clients::all_registers())).ok());
        let revision = machine.map_or(0, |m| m.revision().0);
        AttemptOutcome::Read { records: reply.map(|r| r.records).unwrap_or_default(), revision }
    }

    /// Sends a reply to the client, which may have stopped waiting.
    fn reply(
        &mut self,
        node: usize,
        caller: Caller,
        outcome: AttemptOutcome,
    ) -> Result<(), String> {
        let Caller { call, attempt, .. } = caller;
        self.trace
            .log(|| format!("{} us: n{node} replies to {call}.{attempt}: {outcome:?}", self.now));
        if caller.due_ms.is_some() {
            let ms = (self.now - caller.since_us) * self.nodes[node].clock.rate / 10_000_000;
            self.counts.record_max(
                "longest wait in hundredths of an election timeout",
                ms * 100 / self.params.election_ms(),
            );
        }
        if !self.loses_call() {
            let delay = self.random.between(30, 1_000);
            self.schedule(delay, move |w| w.deliver_outcome(call, attempt, outcome));
        }
        Ok(())
    }
}
