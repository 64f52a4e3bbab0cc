//! The state machine: takes one entry of the log, and returns changes and replies.
//!
//! An entry carries a batch of transactions. Before they run, the machine handles every wait, lock
//! and object whose deadline is at or before the entry's log time. Then each transaction runs:
//!
//! 1. A repeated request gets its first reply.
//! 2. Requirements and compares, nested ones too, are decided before the first operation.
//! 3. Operations run in order, and each sees what those before it did. If one is refused, the whole
//!    transaction is undone. The one exception is a single call that extends the retention of an
//!    idempotency record.
//! 4. A transaction that exceeds its work budget is undone too: see `rules/budget.rs`.
//!
//! A transaction that changes the state takes one revision, however many operations it has. A
//! transaction that changes nothing takes no revision. Changes are emitted in (revision, index)
//! order, and before the replies.
//!
//! A member that cannot understand an entry stops with a `Fault`. After a fault the machine must
//! not be used.
//!
//! The memory limit and the quotas of namespaces are checked after the operations have run, by what
//! they have added: see `rules/memory_limit.rs`.

use std::collections::BTreeSet;
use std::fmt;

use crate::commit::{Commit, sum_event};
use crate::entry::codec;
use crate::entry::codec::DecodeError;
use crate::entry::command::{Batch, Limit, Op, SessionApi, Ticket, Txn};
use crate::entry::reply::{ApplyOutput, OpReply, Rejection, Reply, TxnReply};
use crate::entry::request_id::RequestId;
use crate::entry::rule_error::{RuleError, RuleErrorCode, text};
use crate::release::Feature;
use crate::rules::conditions::{Branch, add_position};
use crate::state::{Machine, Position};
use crate::tables::locks::Lock;
use crate::tables::members;
use crate::tables::permissions::AccessChanges;
use crate::tables::requests::{Lookup, forgotten_with_session, too_many_retries};
use crate::tables::schema::{AccessMode, LOCKS};
use crate::tables::schema::{LockEventKind, ObjectKey, RecordFile, Stored as _};
use crate::tables::waits::{WaitTarget, Waiter, WaiterNumber};
use crate::types::*;

/// The maximum number of expired lock deadlines, and of expired object deadlines, that one entry
/// handles.
const DUE_PER_ENTRY: usize = 1_000;

/// Why a member must stop: if it continued, its state would differ from that of the other members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The log entry needs a newer cluster version than this release supports.
    UnknownVersion {
        index: Index,
        cluster_version: u16,
        known: u16,
    },
    /// The entry contains something that this release does not know.
    UnknownEntry {
        index: Index,
        subject: &'static str,
        number: u64,
    },
    /// The bytes of the entry are malformed.
    Malformed {
        index: Index,
        reason: DecodeError,
    },
    /// A build before release 0.1.0 has written the entry.
    Format0 {
        index: Index,
    },
    TimeWentBackwards {
        index: Index,
        stamp: LogTime,
        before: LogTime,
    },
}

impl Fault {
    /// Converts the decoding error of a log entry into a fault.
    pub fn unreadable(index: Index, error: DecodeError) -> Self {
        match error {
            DecodeError::UnknownFormat { subject, format } => {
                Self::UnknownEntry { index, subject, number: u64::from(format) }
            }
            DecodeError::UnknownNumber { subject, number } => {
                Self::UnknownEntry { index, subject, number }
            }
            reason => Self::Malformed { index, reason },
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnknownVersion { index, cluster_version, known } => {
                write!(
                    f,
                    "entry {index} has cluster version {cluster_version}, but this release \
                     supports only up to {known}: run a newer release"
                )
            }
            Self::UnknownEntry { index, subject, number } => {
                write!(
                    f,
                    "entry {index} has {subject} {number}, which this release does not know: run a \
                     newer release"
                )
            }
            Self::Malformed { index, reason } => {
                write!(f, "entry {index} cannot be read: {reason}")
            }
            Self::Format0 { index } => {
                write!(f, "entry {index} was written by a build from before release 0.1.0")
            }
            Self::TimeWentBackwards { index, stamp, before } => {
                write!(
                    f,
                    "entry {index} has log time {stamp}, which is before the {before} of an \
                     earlier one"
                )
            }
        }
    }
}

impl std::error::Error for Fault {}

impl Machine {
    /// Makes the machine act like a release that supports cluster versions only up to
    /// `cluster_version`, for upgrade tests.
    pub fn set_supported_version(&mut self, cluster_version: u16) {
        self.supported_version = cluster_version;
    }

    /// Advances past an entry without content.
    pub fn skip(&mut self, at: Position) {
        self.position = at;
    }

    /// Advances past a log entry that an operator has ordered all members to skip. Skipping changes
    /// the checksum, so any member that applied the entry instead is detected.
    pub fn skip_by_operator(&mut self, at: Position) {
        self.position = at;
        self.sums.event([sum_event::ENTRY_SKIPPED, at.index.0, at.term.0]);
        self.sums.record(at.index);
    }

    /// Applies one entry. Clears `out`, then fills it with the replies to this entry's
    /// transactions, and to earlier waits that this entry ended. After a fault the machine must not
    /// be used.
    pub fn apply(
        &mut self,
        at: Position,
        batch: Batch,
        out: &mut ApplyOutput,
    ) -> Result<(), Fault> {
        out.clear();
        self.check_entry(at, &batch)?;
        let revision_before = self.revision;

        self.position = at;
        self.repay_work(batch.stamp.0 - self.stamp.0);
        if self.has(Feature::Outages) && batch.leaderless_ms > self.leaderless_ms {
            self.outages.record(self.stamp, batch.leaderless_ms - self.leaderless_ms);
        }
        self.stamp = batch.stamp;
        self.wall = batch.wall;
        self.leaderless_ms = batch.leaderless_ms;
        self.extend_lost_period();

        // Handle the new term and time first, so that the transactions see their effects.
        if self.has_writer_of_old_term() {
            self.system_commit(out, |commit| {
                commit.end_writer();
                Ok(())
            });
        }
        self.end_receives_of_old_term(out);
        self.end_due_waits(out);
        self.watching_hold(out, |machine, _| machine.end_due_backup_wait());
        self.end_due_lock_wait(out);
        self.run_due(out);
        self.requests.drop_old(self.stamp, batch.txns.len());

        // A transaction may take a permission away from a caller that is already waiting.
        let access_before = (self.access_revision(), self.access_mode());
        self.objects.indexes.access.changed = AccessChanges::default();
        self.apply_txns(&batch, out)?;
        if access_before != (self.access_revision(), self.access_mode()) {
            self.end_denied_waits(out);
        }

        self.record_write(&batch, revision_before);
        self.record_entry(revision_before);
        Ok(())
    }

    /// Runs the transactions of an entry in order.
    fn apply_txns(&mut self, batch: &Batch, out: &mut ApplyOutput) -> Result<(), Fault> {
        for (number, txn) in (batch.origin.first..).zip(&batch.txns) {
            self.check_system(txn)?;

            let ticket = Ticket { member: batch.origin.member, boot: batch.origin.boot, number };
            let reply = self.watching_hold(out, |machine, out| machine.apply_txn(txn, ticket, out));
            if let Some(reply) = reply
                && out.is_awaited(ticket)
            {
                out.replies.push((ticket, reply));
            }

            if matches!(txn.then[..], [Op::MemberRegister { .. }]) {
                self.end_orphaned_waits(ticket, out);
            }
            if let Some(classes) = self.classes_to_archive(txn.namespace) {
                self.system_commit(out, |commit| {
                    commit.archive_records(txn.namespace, classes);
                    Ok(())
                });
            }
        }
        Ok(())
    }

    /// Remembers the times and the checksum of the entry that has just been applied.
    fn record_entry(&mut self, revision_before: Revision) {
        assert!(
            self.revision >= revision_before,
            "revision {} comes after {revision_before}",
            self.revision
        );
        if self.revision > revision_before {
            self.times.record(revision_before.next(), self.wall);
        }

        self.objects.indexes.recipe_locks.settle(Some(self.stamp));
        self.marks.record(self.stamp, self.revision);
        self.sums.record(self.position.index);
    }

    /// Ends the waits of callers that have lost their permission.
    fn end_denied_waits(&mut self, out: &mut ApplyOutput) {
        self.refuse_waits(self.denied_waits(), out);
    }

    /// Ends the waits whose callers were at an earlier start of the member that has sent `ticket`,
    /// unless a retry can resume them. A member that crashes, or stops without a majority, cannot
    /// cancel them, and they would get locks and attempts that no caller learns of.
    fn end_orphaned_waits(&mut self, ticket: Ticket, out: &mut ApplyOutput) {
        let is_gone =
            |caller: &Ticket| caller.member == ticket.member && caller.boot != ticket.boot;
        let is_orphan = |waiter: &Waiter| {
            waiter.request.is_none_or(|id| id.is_generated()) && waiter.callers.iter().all(is_gone)
        };

        let refusal = RuleError::new(RuleErrorCode::Cancelled, "the caller's member has restarted");
        let orphans = self.waits.table.iter().filter(|(_, waiter)| is_orphan(waiter));
        self.refuse_waits(orphans.map(|(number, _)| (*number, refusal.clone())).collect(), out);
    }

    /// Ends these waits, then serves the waiters that were queued behind them.
    fn refuse_waits(&mut self, refusals: Vec<(WaiterNumber, RuleError)>, out: &mut ApplyOutput) {
        let mut queues = BTreeSet::new();
        for (number, refusal) in refusals {
            queues.extend(
                self.waits.get(number).into_iter().flat_map(|waiter| waiter.on.iter().cloned()),
            );
            self.system_commit(out, |commit| {
                commit.end_wait(number, Err(refusal.into()));
                Ok(())
            });
        }
        for key in queues {
            self.system_commit(out, |commit| commit.waiter_removed(&key));
        }
    }

    /// Runs a transaction that is in no log entry, as faulty memory would. Only for tests.
    #[doc(hidden)]
    pub fn apply_unlogged(&mut self, txn: &Txn) {
        self.run(txn, None, Ticket::default(), &mut ApplyOutput::default());
    }

    /// Decodes an entry and applies it.
    pub fn apply_encoded(
        &mut self,
        at: Position,
        entry: &[u8],
        out: &mut ApplyOutput,
    ) -> Result<(), Fault> {
        let batch = Batch::decode(entry).map_err(|error| {
            if crate::entry::format0::is_batch(entry) {
                Fault::Format0 { index: at.index }
            } else {
                Fault::unreadable(at.index, error)
            }
        })?;
        self.apply(at, batch, out)
    }

    fn check_entry(&self, at: Position, batch: &Batch) -> Result<(), Fault> {
        assert!(
            at.index > self.position.index,
            "entry {} comes after entry {}",
            at.index,
            self.position.index
        );
        let index = at.index;
        let cluster_version = batch.cluster_version.max(self.cluster_version);
        if cluster_version > self.supported_version {
            return Err(Fault::UnknownVersion {
                index,
                cluster_version,
                known: self.supported_version,
            });
        }
        if batch.stamp < self.stamp {
            return Err(Fault::TimeWentBackwards { index, stamp: batch.stamp, before: self.stamp });
        }
        Ok(())
    }

    /// Returns a fault if a system operation needs an unsupported cluster version.
    fn check_system(&self, txn: &Txn) -> Result<(), Fault> {
        let index = self.position.index;
        for op in txn.then.iter().chain(&txn.otherwise) {
            match op {
                Op::Genesis { cluster_version, .. }
                    if *cluster_version > self.supported_version && self.cluster == 0 =>
                {
                    return Err(Fault::UnknownVersion {
                        index,
                        cluster_version: *cluster_version,
                        known: self.supported_version,
                    });
                }
                // If the upgrade to the new cluster version will be rejected anyway (see
                // `check_version`), a member that does not support that version need not stop.
                Op::RaiseVersion { to }
                    if *to > self.supported_version && self.members.check_version(*to).is_ok() =>
                {
                    return Err(Fault::UnknownVersion {
                        index,
                        cluster_version: *to,
                        known: self.supported_version,
                    });
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// A new leader cannot know yet which members are alive, but its first entry already delivers
    /// the jobs that became due during the outage.
    fn end_receives_of_old_term(&mut self, out: &mut ApplyOutput) {
        if self.waits.term_of_receives().is_some_and(|term| term != self.position.term) {
            for (member, boot) in self.members_with_receives() {
                self.system_commit(out, |commit| {
                    commit.end_receives_at(member, boot);
                    Ok(())
                });
            }
        }
    }

    /// Ends the waits that have timed out, then serves the waiters that were queued behind them.
    fn end_due_waits(&mut self, out: &mut ApplyOutput) {
        let mut queues = BTreeSet::new();
        while let Some(number) = self.waits.due(self.stamp) {
            self.system_commit(out, |commit| {
                queues.extend(commit.time_out(number));
                Ok(())
            });
        }
        for key in queues {
            self.system_commit(out, |commit| commit.waiter_removed(&key));
        }
    }

    /// Handles locks and objects whose deadline has passed. Each gets a separate commit, and thus a
    /// separate token. At most `DUE_PER_ENTRY` of each are handled, and fewer if they are
    /// expensive. The rest stay due, and `next_deadline` reports them.
    fn run_due(&mut self, out: &mut ApplyOutput) {
        for _ in 0..DUE_PER_ENTRY {
            let Some(key) = self.locks.first_due(self.stamp) else { break };
            self.system_commit(out, |commit| commit.lock_due(&key));
            if out.work > self.work_portion() {
                break;
            }
        }
        self.run_due_objects(out);
    }

    pub(crate) fn run_due_objects(&mut self, out: &mut ApplyOutput) {
        for _ in 0..DUE_PER_ENTRY {
            let Some(key) = self.running_timers().first_due(self.stamp, self.age(), self.wall)
            else {
                break;
            };
            self.system_commit(out, |commit| commit.object_due(&key));
            // One record file is as much work as a thousand other objects.
            if out.work > self.work_portion() || key.kind() == RecordFile::KIND {
                break;
            }
        }
        self.end_thaw(out);
    }

    /// Runs a commit that does not belong to a transaction.
    pub(crate) fn system_commit(
        &mut self,
        out: &mut ApplyOutput,
        run: impl FnOnce(&mut Commit<'_>) -> Result<(), Rejection>,
    ) {
        let system = Txn::default();
        let mut commit = Commit::new(self, &system, Ticket::default(), out, true);
        match run(&mut commit) {
            Ok(()) => drop(commit.finish()),
            Err(_) => commit.undo(),
        }
    }

    /// The reply to a waiter that has timed out.
    fn timeout_reply(&self, waiter: &Waiter) -> Result<OpReply, Rejection> {
        let waited_ms = self.stamp.0 - waiter.since.0;

        // For some calls, a timeout is not an error. A receive, for example, returns no jobs.
        match &waiter.target {
            WaitTarget::Lock(_) => {}
            WaitTarget::Call(logged) => {
                if let Some(result) = logged.call.timeout_reply(self, waiter) {
                    return result.map(OpReply::from);
                }
            }
            WaitTarget::Receive(receive) => return Ok(receive.reply_with(Vec::new(), waited_ms)),
        }

        let queue = &waiter.on[0];
        let name = queue.name();
        if queue.kind() == LOCKS {
            let holder = self.locks.get(queue).and_then(Lock::holder).cloned();
            return Err(Rejection::TimeoutWaiting { name: name.into(), waited_ms, holder });
        }

        let reason = format!("timed out after {waited_ms} ms waiting for `{}`", text(name));
        let refusal =
            RuleError::new(RuleErrorCode::TimeoutWaiting, reason).fact("name", text(name));
        Err(refusal.fact("waited_ms", waited_ms).into())
    }

    /// Looks up the request id, runs the transaction if the id is new, and remembers the reply.
    /// Returns `None` if the transaction waits and gets its reply later.
    fn apply_txn(&mut self, txn: &Txn, ticket: Ticket, out: &mut ApplyOutput) -> Option<Reply> {
        // A server-generated request id only identifies a wait. No client retries with it.
        let Some(request) = txn.request.as_ref().filter(|request| !request.is_generated()) else {
            return self.apply_without_id(txn, ticket, out);
        };

        let session = match request {
            RequestId::Session { session, .. } => Some(*session),
            RequestId::Uuid(_) | RequestId::Series { .. } => None,
        };
        if let Err(denied) = self.authorize_request_id(txn, session) {
            return Some(self.reply(Err(denied)));
        }

        // A retry gets the reply of its first attempt, or joins its wait.
        let digest = txn.digest();
        match self.lookup_request(txn, request, digest) {
            Lookup::New => {}
            Lookup::Replied(reply) => return Some(reply),
            // A worker must be able to finish its work even if no slot is free for the request id.
            Lookup::Refused(Rejection::RateLimited { .. }) if txn.is_repeatable() => {
                return self.apply_without_id(txn, ticket, out);
            }
            Lookup::Refused(rejection) => return Some(self.reply(Err(rejection))),
            Lookup::Waiting(number) => {
                if let Some(oldest) = self.waits.join(number, ticket) {
                    out.replies.push((oldest, self.reply(Err(too_many_retries()))));
                }
                return None;
            }
        }

        // A permission denial is not stored for retries: the caller may be granted the permission
        // and try again.
        if let Err(denied) = self.authorize(txn) {
            return Some(self.reply(Err(denied)));
        }

        // If the transaction ends the session of its request id, the reply cannot be stored. The
        // token also reveals a session that was ended and created again under the same id.
        let incarnation = session.and_then(|id| self.token_of(id));
        let (outcome, id_fits) = self.run(txn, Some(request), ticket, out);
        let can_remember = id_fits && session.is_none_or(|id| self.token_of(id) == incarnation);

        match outcome {
            TxnOutcome::Waiting(number) => {
                if can_remember {
                    self.requests.ensure_series(&txn.principal, request, txn.namespace, self.stamp);
                    self.requests.wait(&txn.principal, request, (txn.namespace, digest), number);
                }
                None
            }
            TxnOutcome::Replied(result) => {
                let reply = self.reply(result);
                if can_remember {
                    self.remember_reply(txn, request, digest, &reply);
                }
                Some(reply)
            }
        }
    }

    /// Checks that the caller is a known user, and owns the `session` of its request id. A stored
    /// id takes memory, and an id in a session also acknowledges that session's earlier replies.
    fn authorize_request_id(&self, txn: &Txn, session: Option<SessionId>) -> Result<(), Rejection> {
        if self.access_mode() != AccessMode::On {
            return Ok(());
        }

        let principal = self.principal_ref(&txn.principal, txn.proof.as_ref());
        match session {
            Some(id) => self.may_use(principal, txn.namespace, id)?,
            None => self.require_login(principal)?,
        }
        Ok(())
    }

    /// Stores a reply for retries, unless a retry may fare better, or there is no memory for it.
    fn remember_reply(&mut self, txn: &Txn, request: &RequestId, digest: [u8; 16], reply: &Reply) {
        if reply.result.as_ref().is_err_and(is_temporary)
            || !self.has_capacity_for_reply(txn.namespace, reply)
        {
            return;
        }

        self.requests.ensure_series(&txn.principal, request, txn.namespace, self.stamp);
        self.requests.remember_reply(
            &txn.principal,
            request,
            (txn.namespace, digest),
            reply,
            self.stamp,
        );
        self.trim_replies(txn.namespace);
    }

    /// Runs a transaction without remembering it.
    fn apply_without_id(
        &mut self,
        txn: &Txn,
        ticket: Ticket,
        out: &mut ApplyOutput,
    ) -> Option<Reply> {
        if let Err(denied) = self.authorize(txn) {
            return Some(self.reply(Err(denied)));
        }
        match self.run(txn, None, ticket, out).0 {
            TxnOutcome::Replied(result) => Some(self.reply(result)),
            TxnOutcome::Waiting(_) => None,
        }
    }

    fn lookup_request(&mut self, txn: &Txn, request: &RequestId, digest: [u8; 16]) -> Lookup {
        if let RequestId::Session { session, .. } = request
            && self.session_for(SessionApi::Native, txn.namespace, *session).is_none()
        {
            return Lookup::Refused(forgotten_with_session(*session));
        }

        let max_open = self.limit(Limit::SessionRequests);
        let max_kept = self.limit(Limit::OneShotRequests);
        self.requests.lookup(&txn.principal, request, digest, self.stamp, max_open, max_kept)
    }

    fn reply(&self, result: Result<TxnReply, Rejection>) -> Reply {
        Reply { revision: self.revision, replayed: false, result }
    }

    /// Runs a transaction. Also returns whether there is memory to remember it under `request`.
    fn run(
        &mut self,
        txn: &Txn,
        request: Option<&RequestId>,
        ticket: Ticket,
        out: &mut ApplyOutput,
    ) -> (TxnOutcome, bool) {
        let mut id_fits = request.is_some_and(|request| self.has_capacity_for_id(txn, request));
        let cost = match self.check_txn(txn) {
            Ok(cost) => cost,
            Err(rejection) => return (TxnOutcome::Replied(Err(rejection)), id_fits),
        };

        let branch = self.select_branch(txn, &txn.compares, &txn.then, &txn.otherwise);
        let ops = branch.ops;
        let before = self.footprint(txn.namespace);
        let mut commit = Commit::new(self, txn, ticket, out, branch.succeeded);
        let mut result =
            commit.within_budget(ops, cost, |commit| commit.run(branch, Nesting::TopLevel));

        // Even a refused call may have extended the retention of an idempotency record.
        if result.is_err() && commit.keeps_changes {
            commit.finish();
            return (TxnOutcome::Replied(result), id_fits);
        }

        // Only now is it known how much memory the operations need.
        if result.is_ok() {
            match commit.enforce_limits(before, ops, request) {
                Ok(fits) => id_fits = fits,
                Err(rejection) => result = Err(rejection.into()),
            }
        }

        let outcome = match result {
            Ok(reply) => match commit.finish() {
                Some(waiter) => TxnOutcome::Waiting(waiter),
                None => {
                    reply.results.iter().for_each(|reply| self.metrics.record_reply(reply));
                    TxnOutcome::Replied(Ok(reply))
                }
            },
            Err(rejection) => {
                commit.undo();
                // Native API calls update the stale-token metric themselves.
                if let (Rejection::Fenced { .. }, [op, ..]) = (&rejection, ops)
                    && !matches!(op, Op::Call(_))
                {
                    self.metrics.record_fenced("requirement");
                }
                TxnOutcome::Replied(Err(rejection))
            }
        };
        (outcome, id_fits)
    }
}

/// Whether a retry of the rejected request may succeed.
fn is_temporary(rejection: &Rejection) -> bool {
    let is_over_limit = matches!(rejection, Rejection::Refused(error)
        if matches!(error.code, RuleErrorCode::Quota | RuleErrorCode::RateLimited));
    is_over_limit || rejection.needs_lookup() || rejection.is_held_back()
}

#[derive(Clone, Copy, PartialEq)]
enum Nesting {
    TopLevel,
    Nested,
}

enum TxnOutcome {
    Replied(Result<TxnReply, Rejection>),
    Waiting(WaiterNumber),
}

impl Commit<'_> {
    /// Ends a wait that has timed out. Returns the wait queues that it was in.
    fn time_out(&mut self, number: WaiterNumber) -> Vec<ObjectKey> {
        let waiter = self.m.waits.get(number).expect("only a present wait is due").clone();
        for (lock, _) in waiter.lock_items() {
            self.waiter_event(LockEventKind::TimedOut, &lock, &waiter);
        }
        let reply = self.m.timeout_reply(&waiter);
        self.end_wait(number, reply);
        waiter.on
    }

    /// Runs the operations of the branch that the compares selected, until one is refused.
    fn run(&mut self, branch: Branch<'_>, nesting: Nesting) -> Result<TxnReply, Rejection> {
        let Branch { succeeded, ops, nested, failed } = branch;
        let alone = nesting == Nesting::TopLevel && ops.len() == 1;
        let mut nested = nested.into_iter();
        let mut results = Vec::with_capacity(ops.len());
        self.failed = failed;

        for (at, op) in ops.iter().enumerate() {
            let result = match op {
                Op::Txn(_) => {
                    let branch = nested.next().expect("every nested transaction was decided");
                    self.run(branch, Nesting::Nested).map(OpReply::Txn)
                }
                op => {
                    self.alone = alone;
                    self.op(op)
                }
            };

            // Building a reply is work too.
            let reply_bytes = match &result {
                Ok(OpReply::Call(reply)) => reply.encoded_len(),
                _ => 0,
            };
            self.meter.charge(reply_bytes);
            self.check_budget()?;

            match result {
                Ok(result) => results.push(result),
                Err(rejection) if alone => return Err(rejection),
                Err(rejection) => return Err(add_position(rejection, ops, at)),
            }
        }
        Ok(TxnReply { succeeded, results })
    }

    /// Passes one operation to its rule.
    fn op(&mut self, op: &Op) -> Result<OpReply, Rejection> {
        match op {
            Op::Put(put) => self.put(put),
            Op::Delete(delete) => Ok(self.delete(delete)),
            Op::Range(range) => Ok(OpReply::Range(self.range(range)?)),

            Op::SessionCreate(create) => self.session_create(create),
            Op::SessionEnd { session, token } => self.session_end(*session, *token),
            Op::SessionExpire { session, token, term } => {
                self.session_expire(*session, *token, *term)
            }
            Op::SessionCheckpoint { session, token, remaining_ms } => {
                Ok(self.session_checkpoint(*session, *token, *remaining_ms))
            }

            Op::TreeConnect { session, secret, seen } => {
                self.tree_connect(*session, *secret, *seen)
            }
            Op::Tree(write) => self.tree_write(write),
            Op::Consul(write) => self.consul_write(write),

            Op::Explain => self.explain(),
            Op::Require(condition) => self.require(condition),
            Op::Call(logged) => self.call(logged),
            Op::Tick(tick) => Ok(OpReply::Ticked(self.tick(tick))),
            Op::Probed(probed) => {
                self.apply_probe(probed);
                Ok(OpReply::Done)
            }

            // The remaining operations cannot be undone, so each must be alone in its transaction.
            _ if !self.alone => Err(Rejection::invalid(
                "a system operation must be the only one of its transaction",
            )),
            Op::Compact { revision } => self.compact(*revision),
            Op::Genesis { cluster, issuer, cluster_version } => {
                self.genesis(*cluster, *issuer, *cluster_version)
            }
            Op::RaiseVersion { to } => {
                self.m.members.check_version(*to)?;
                self.m.cluster_version = self.m.cluster_version.max(*to);
                Ok(OpReply::Done)
            }

            Op::SetLimit { limit, value } => self.set_limit(*limit, *value),
            Op::SetTokenKey { key } => Ok(self.set_token_key(key)),
            Op::CutHistory { namespace, revision } => {
                self.cut_history(*namespace, *revision);
                Ok(OpReply::Compacted)
            }
            Op::ReclaimMemory { bytes } => {
                self.reclaim_memory(*bytes);
                Ok(OpReply::Done)
            }

            Op::EndReceives { member, boot } => {
                self.end_receives_at(*member, *boot);
                Ok(OpReply::Done)
            }
            Op::MajorityRestarted { id, committed } => {
                self.m.record_restart(*id, *committed);
                Ok(OpReply::Done)
            }
            Op::OldClusterServed => {
                self.m.record_old_cluster();
                Ok(OpReply::Done)
            }
            Op::Store(op) => Ok(self.store_op(op).map(|()| OpReply::Done)?),
            Op::EndLogin { user, login, for_ms } => Ok(self.end_login(user, *login, *for_ms)),

            Op::MemberAdd { .. }
            | Op::MemberPromote { .. }
            | Op::MemberRemove { .. }
            | Op::MemberUpdate { .. }
            | Op::MemberInvite { .. }
            | Op::MemberRegister { .. }
            | Op::MemberFork { .. }
            | Op::MemberSeen { .. } => self.member(op),
            Op::Txn(_) => {
                Err(Rejection::invalid("a nested transaction cannot run as a plain operation"))
            }
        }
    }

    fn member(&mut self, op: &Op) -> Result<OpReply, Rejection> {
        let record = self.m.members.change(op, self.m.cluster_version)?;
        self.m.count_awaited_voters();
        let mut bytes = Vec::new();
        members::write(&mut bytes, &record);
        self.m.sums.event([sum_event::MEMBER, record.id.0, codec::fold(0, &bytes)]);
        Ok(OpReply::Member(Box::new(record)))
    }

    fn genesis(
        &mut self,
        cluster: u64,
        issuer: [u8; 16],
        cluster_version: u16,
    ) -> Result<OpReply, Rejection> {
        if self.m.cluster != 0 || cluster == 0 {
            return Err(Rejection::invalid("a cluster gets its identity once"));
        }
        self.m.cluster = cluster;
        self.m.issuer = issuer;
        self.m.cluster_version = self.m.cluster_version.max(cluster_version);
        if cluster_version >= Feature::FoundingTime.version() {
            self.m.rollbacks.founded_at = self.m.wall;
        }
        Ok(OpReply::Done)
    }

    fn set_limit(&mut self, limit: Limit, value: u64) -> Result<OpReply, Rejection> {
        if value == 0 {
            return Err(Rejection::invalid(
                "a limit must be greater than zero: otherwise it could never be changed again",
            ));
        }
        self.m.limits[limit as usize - 1] = value;
        if limit == Limit::RingChanges {
            self.m.ring.shrink(value);
            self.m.busy_ring.shrink(value);
        }
        Ok(OpReply::Done)
    }
}
