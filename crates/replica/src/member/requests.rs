//! The path of a transaction, from its caller to the log entry that completes it.
//!
//! # The normal path
//!
//! 1. The transaction waits in the queue for the next poll.
//! 2. A leader puts all queued transactions into one entry, or into several if they are large. A
//!    follower forwards them to the leader, which does the same. The entry records where its
//!    callers wait: the member, its boot id, and the ticket numbers.
//! 3. Each member applies the entry, and picks out the replies for its own callers.
//!
//! # What can go wrong
//!
//! - The leader refuses the transaction. Then it returns to the queue, for the next leader. If a
//!   newer transaction has reached that leader meanwhile, the caller gets `NoQuorum`.
//! - Another entry takes its position in the log. Then it had no effect, and the caller gets
//!   `NoQuorum`.
//! - The majority is lost. Then the caller gets a reply within an election timeout: `NoQuorum` if
//!   nothing was done, `Unknown` if the transaction had left the queue.
//! - A snapshot skips the entry. Then the reply is recovered from the state.
//!
//! A transaction is sent to one leader at a time, and to another only after the first has refused
//! it. From each incarnation of a member, a leader accepts only strictly increasing ticket numbers,
//! so a message that the network duplicates does not become a second request.
//!
//! # Limits
//!
//! If the leader is only slow, the caller may wait five election timeouts for `Unknown`.

use super::READ_NUMBERS;
use super::outbox::Outbox;
use crate::effects::{AdmissionError, Completion};
use crate::peer::{ForwardRefusal, Lane, PeerMessage};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tenure_machine::{
    Batch, Call, Machine, MemberId, NamespaceId, Op, Origin, Position, Reply, RequestId, SessionId,
    Ticket, Txn, TxnReply, v1,
};

/// How long a lock acquire that will only join the lock's wait queue may be delayed, to share a
/// sync with other requests; see `hold_back`.
pub(super) const HOLD_BACK_MS: u64 = 2;

/// The party that is waiting for the result of a queued transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Requester {
    Caller,
    /// This member in its role as leader. The transaction is dropped if it steps down.
    Leader,
    /// This member, updating its own row in the membership table.
    Member,
    /// A caller on another member, identified by that member's id and boot id.
    Peer(MemberId, u64),
}

/// A transaction that waits for the next entry or for a leader.
pub(super) struct QueuedTxn {
    number: u64,
    txn: Txn,
    size: usize,
    arrived: u64,
    requester: Requester,
    /// Leaders that have refused this transaction, and would not accept its ticket number again.
    tried: Vec<MemberId>,
}

/// A transaction that was sent to a leader and is not applied here yet.
pub(super) struct ForwardedTxn {
    queued: QueuedTxn,
    to: MemberId,
    term: u64,
}

/// An entry that this member proposed and that is not applied yet.
pub(super) struct ProposedEntry {
    index: u64,
    term: u64,
    arrived: u64,
    /// The decoded batch, kept to avoid decoding it again. Its origin identifies the waiting
    /// callers.
    batch: Batch,
}

impl ProposedEntry {
    fn numbers(&self) -> std::ops::Range<u64> {
        let first = self.batch.origin.first;
        first..first + self.batch.txns.len() as u64
    }
}

pub(super) struct Requests {
    /// This member's id and boot id.
    own: (MemberId, u64),
    next_number: u64,
    queue: VecDeque<QueuedTxn>,
    queue_bytes: usize,
    /// Since when the queue has been delayed for batching, because it contains only acquires of
    /// locks that are already held.
    held_back_since: Option<u64>,
    sent: BTreeMap<u64, ForwardedTxn>,
    sent_bytes: usize,
    /// The id and boot id of the leader that got the newest forwarded request, and its number.
    forwarded: Option<((MemberId, u64), u64)>,
    /// Entries that this member proposed and has not applied yet, in log order.
    proposed: VecDeque<ProposedEntry>,
    /// Callers that have no reply yet, each with the data needed to recover its reply if a snapshot
    /// skips the entry.
    waiting: BTreeMap<u64, Option<Box<ReplyLookup>>>,
    /// For each peer: its boot id, and the highest ticket number accepted from that incarnation.
    accepted_numbers: BTreeMap<MemberId, (u64, u64)>,
}

impl Requests {
    pub(super) fn new(member: MemberId, boot: u64) -> Self {
        Self {
            own: (member, boot),
            next_number: 1,
            queue: VecDeque::new(),
            queue_bytes: 0,
            held_back_since: None,
            sent: BTreeMap::new(),
            sent_bytes: 0,
            forwarded: None,
            proposed: VecDeque::new(),
            waiting: BTreeMap::new(),
            accepted_numbers: BTreeMap::new(),
        }
    }

    /// When the batching delay of the queued lock acquires must be checked again, even if no
    /// request arrives.
    pub(super) fn held_back_until(&self) -> Option<u64> {
        self.held_back_since.map(|since| since + HOLD_BACK_MS)
    }

    /// The number of transactions that wait for the next entry or for a leader.
    pub(super) fn queued(&self) -> usize {
        self.queue.len()
    }

    pub(super) fn queued_bytes(&self) -> usize {
        self.queue_bytes
    }

    pub(super) fn has_forwarded(&self) -> bool {
        !self.sent.is_empty()
    }

    /// The number and the size of the transactions that count against the limits of the queue.
    /// Forwarded ones do until they are applied.
    pub(super) fn load(&self) -> (usize, usize) {
        (self.queue.len() + self.sent.len(), self.queue_bytes + self.sent_bytes)
    }

    /// The number of entries that are proposed and not applied yet.
    pub(super) fn proposed(&self) -> usize {
        self.proposed.len()
    }

    /// The number of callers without a reply.
    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    // Queueing requests.

    pub(super) fn next_number(&mut self) -> u64 {
        let number = self.next_number;
        assert!(number < READ_NUMBERS, "number {number} of a transaction is one of a read");
        self.next_number += 1;
        number
    }

    pub(super) fn push(&mut self, txn: Txn, size: usize, now: u64, requester: Requester) -> u64 {
        let number = self.next_number();
        self.put(QueuedTxn { number, txn, size, arrived: now, requester, tried: Vec::new() });
        number
    }

    /// Queues a transaction for a local caller. `may_skip` means that this member might receive a
    /// snapshot instead of the transaction's entry, and must then recover the reply from the state.
    pub(super) fn push_caller(&mut self, txn: Txn, size: usize, now: u64, may_skip: bool) -> u64 {
        let remembered = may_skip.then(|| ReplyLookup::of(&txn)).flatten();
        let number = self.push(txn, size, now, Requester::Caller);
        self.waiting.insert(number, remembered.map(Box::new));
        number
    }

    /// Queues a transaction that another member forwarded, under that member's ticket number.
    pub(super) fn push_forwarded(&mut self, ticket: Ticket, txn: Txn, size: usize, now: u64) {
        let requester = Requester::Peer(ticket.member, ticket.boot);
        self.put(QueuedTxn {
            number: ticket.number,
            txn,
            size,
            arrived: now,
            requester,
            tried: Vec::new(),
        });
    }

    fn put(&mut self, queued: QueuedTxn) {
        self.queue_bytes += queued.size;
        self.queue.push_back(queued);
    }

    /// Accepts a forwarded ticket number if it is higher than all earlier ones from that
    /// incarnation of the member. Returns false for duplicates.
    pub(super) fn accept_number(&mut self, from: MemberId, boot: u64, number: u64) -> bool {
        let taken = self.accepted_numbers.entry(from).or_insert((boot, 0));
        if taken.0 != boot {
            *taken = (boot, 0);
        }
        let accept_number = number > taken.1;
        taken.1 = taken.1.max(number);
        accept_number
    }

    // Proposing requests.

    /// Whether the queued requests should wait briefly for others. Committing an acquire of a held
    /// lock completes no request; it only adds a waiter. On a contended lock, the holder's release
    /// arrives during the delay, and would otherwise have to wait for a separate sync of the
    /// acquire. So each change of holder costs one sync instead of two. The order of requests is
    /// preserved.
    pub(super) fn hold_back(&mut self, now: u64, machine: &Machine, is_stopping: bool) -> bool {
        let since = self.held_back_since.unwrap_or(now);
        let may_wait = !self.queue.is_empty()
            && !is_stopping
            && now < since + HOLD_BACK_MS
            && self.queue.iter().all(|q| only_enqueues_waiter(&q.txn, machine));
        self.held_back_since = may_wait.then_some(since);
        may_wait
    }

    /// The `Origin` for this member's next entry: its id, its boot id and the next ticket number.
    pub(super) fn next_origin(&self) -> Origin {
        let (member, boot) = self.own;
        Origin { member, boot, first: self.next_number }
    }

    /// Takes the next transactions that fit into one entry. Also returns when the first of them
    /// arrived.
    pub(super) fn next_batch(&mut self, max_bytes: usize) -> Option<(Origin, u64, Vec<Txn>)> {
        let (origin, batch) = take_batch(&mut self.queue, self.own, max_bytes)?;
        self.queue_bytes -= batch.iter().map(|q| q.size).sum::<usize>();
        Some((origin, batch[0].arrived, batch.into_iter().map(|q| q.txn).collect()))
    }

    /// Inserts a proposed entry in log index order. Unresolved proposals from this member's earlier
    /// terms as leader may have higher indexes.
    pub(super) fn record_proposed(
        &mut self,
        (index, term): (u64, u64),
        arrived: u64,
        batch: Batch,
    ) {
        let position = self.proposed.partition_point(|p| p.index <= index);
        let before = position.checked_sub(1).and_then(|before| self.proposed.get(before));
        assert!(
            before.is_none_or(|p| p.term < term || p.index < index),
            "two entries were proposed at {index} in term {term}"
        );
        self.proposed.insert(position, ProposedEntry { index, term, arrived, batch });
    }

    /// Refuses every request in a batch that the Raft library dropped.
    pub(super) fn refuse_batch(&mut self, origin: Origin, count: u64, outbox: &mut Outbox) {
        for number in origin.first..origin.first + count {
            if origin.member == self.own.0 {
                self.refuse(number, AdmissionError::Overloaded, outbox);
            } else {
                outbox.refuse_forwarded(
                    origin.member,
                    origin.boot,
                    number,
                    ForwardRefusal::Overloaded,
                );
            }
        }
    }

    // Forwarding requests to the leader.

    /// Forwards all queued transactions to the given incarnation of the leader, in batches that
    /// identify their callers.
    pub(super) fn forward(
        &mut self,
        (to, to_boot): (MemberId, u64),
        term: u64,
        (cluster_version, max_bytes): (u16, usize),
        outbox: &mut Outbox,
    ) {
        // Leave out the requests that this leader has already refused.
        let mut selected = self.take_queued(|q| !q.tried.contains(&to));
        // Sort by ticket number, because the leader accepts only increasing numbers, and a request
        // that another leader refused was requeued behind newer ones.
        selected.sort_unstable_by_key(|q| q.number);
        let mut selected = VecDeque::from(selected);

        // Refuse requests that a newer one has overtaken: this leader would silently drop them.
        let newest = match self.forwarded {
            Some((leader, number)) if leader == (to, to_boot) => number,
            _ => 0,
        };
        while let Some(overtaken) = selected.pop_front_if(|q| q.number < newest) {
            self.refuse(overtaken.number, AdmissionError::NoQuorum, outbox);
        }
        if let Some(last) = selected.back() {
            self.forwarded = Some(((to, to_boot), last.number));
        }

        while let Some((origin, batch)) = take_batch(&mut selected, self.own, max_bytes) {
            let txns = batch.iter().map(|q| q.txn.clone()).collect();
            // Leave the timestamps at zero; the leader sets them.
            let encoded = Batch { cluster_version, origin, txns, ..Batch::default() }.encode();
            outbox.enqueue(to, Lane::Messages, &PeerMessage::Forward { to_boot, batch: &encoded });

            // Keep the requests, because the leader may refuse them.
            for queued in batch {
                let is_own = matches!(queued.requester, Requester::Caller | Requester::Member);
                assert!(
                    is_own,
                    "only a leader may propose request {} that was forwarded",
                    queued.number
                );
                self.sent_bytes += queued.size;
                self.sent.insert(queued.number, ForwardedTxn { queued, to, term });
            }
        }
    }

    /// Handles a leader's refusal of a forwarded transaction. If `to_refusal` returns an error, the
    /// caller gets it. Otherwise the transaction is requeued for another leader.
    pub(super) fn handle_forward_refused(
        &mut self,
        from: MemberId,
        number: u64,
        to_refusal: impl FnOnce(&Txn) -> Option<AdmissionError>,
        outbox: &mut Outbox,
    ) {
        if self.sent.get(&number).is_none_or(|sent| sent.to != from) {
            return;
        }
        let Some(mut queued) = self.take_sent(number) else { return };
        match to_refusal(&queued.txn) {
            Some(refusal) => self.refuse(number, refusal, outbox),
            None => {
                queued.tried.push(from);
                self.put(queued);
            }
        }
    }

    fn take_sent(&mut self, number: u64) -> Option<QueuedTxn> {
        let sent = self.sent.remove(&number)?;
        self.sent_bytes -= sent.queued.size;
        Some(sent.queued)
    }

    // Applying entries.

    /// Takes the batch of an entry that this member proposed. Any other proposal for the same log
    /// index has lost, so its callers are refused.
    pub(super) fn take_proposed(&mut self, at: Position, outbox: &mut Outbox) -> Option<Batch> {
        let mut found = None;
        while let Some(p) = self.proposed.pop_front_if(|p| p.index <= at.index.0) {
            if (p.index, p.term) == (at.index.0, at.term.0) {
                found = Some(p.batch);
            } else if p.batch.origin.member == self.own.0 {
                // Another leader's entry was committed at this index, so the proposed entry will
                // never be applied.
                p.numbers()
                    .for_each(|number| self.refuse(number, AdmissionError::NoQuorum, outbox));
            }
        }
        found
    }

    /// Stops tracking forwarded transactions once the entry with their ticket numbers is applied.
    pub(super) fn record_applied(&mut self, first: u64, count: u64) {
        if !self.sent.is_empty() {
            (first..first + count).for_each(|number| drop(self.take_sent(number)));
        }
    }

    /// Removes the caller with this ticket number, and returns whether it was still waiting.
    pub(super) fn take_caller(&mut self, number: u64) -> bool {
        self.waiting.remove(&number).is_some()
    }

    fn refuse(&mut self, number: u64, refusal: AdmissionError, outbox: &mut Outbox) {
        if self.take_caller(number) {
            outbox.refuse(number, refusal);
        }
    }

    // Requests that cannot complete normally.

    /// Cleans up the queue when this member stops leading. Local requests wait for the next leader,
    /// or time out in `fail_overdue`. Everything else that this member queued as leader is dropped.
    pub(super) fn step_down(&mut self, outbox: &mut Outbox) {
        self.held_back_since = None;
        for q in self.take_queued(|q| !matches!(q.requester, Requester::Caller | Requester::Member))
        {
            if let Requester::Peer(member, boot) = q.requester {
                outbox.refuse_forwarded(member, boot, q.number, ForwardRefusal::NotLeader);
            }
        }
    }

    /// Refuses the queued requests of local callers that need disk space and have a ticket number
    /// below `checked_from`. The error is `NoQuorum`, not `DiskFull`, so that the caller retries: a
    /// request that repeats an applied one then gets its original reply.
    pub(super) fn refuse_unchecked_growth(&mut self, checked_from: u64, outbox: &mut Outbox) {
        let is_unchecked =
            |q: &QueuedTxn| q.requester == Requester::Caller && q.number < checked_from;
        for q in self.take_queued(|q| is_unchecked(q) && !allowed_on_full_disk(&q.txn)) {
            self.refuse(q.number, AdmissionError::NoQuorum, outbox);
        }
    }

    fn take_queued(&mut self, selected: impl Fn(&QueuedTxn) -> bool) -> Vec<QueuedTxn> {
        if !self.queue.iter().any(&selected) {
            return Vec::new();
        }
        let (removed, stays): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.queue).into_iter().partition(selected);
        self.queue = stays.into();
        self.queue_bytes -= removed.iter().map(|q| q.size).sum::<usize>();
        removed
    }

    /// Fails the requests that `late` reports as overdue. `late` gets a request's arrival time, and
    /// whether the request deserves more time, because a leader can still commit it or the
    /// leadership is being transferred. `followed` is the current leader and term.
    pub(super) fn fail_overdue(
        &mut self,
        late: impl Fn(u64, bool) -> bool,
        leads: bool,
        is_transferring: bool,
        followed: (Option<MemberId>, u64),
        outbox: &mut Outbox,
    ) {
        // A request that is still queued has had no effect, so it can be refused.
        for q in self.take_queued(|q| late(q.arrived, is_transferring)) {
            match q.requester {
                Requester::Caller => self.refuse(q.number, AdmissionError::NoQuorum, outbox),
                Requester::Peer(member, boot) => {
                    outbox.refuse_forwarded(member, boot, q.number, ForwardRefusal::NotLeader)
                }
                Requester::Leader | Requester::Member => {}
            }
        }

        // A request that was forwarded or proposed may yet be committed, so its outcome is unknown.
        let is_late =
            |sent: &ForwardedTxn| late(sent.queued.arrived, (Some(sent.to), sent.term) == followed);
        let sent = self.sent.iter().filter(|(_, sent)| is_late(sent)).map(|(number, _)| *number);
        let (own_id, _) = self.own;
        let proposed = self
            .proposed
            .iter()
            .filter(|entry| entry.batch.origin.member == own_id && late(entry.arrived, leads))
            .flat_map(ProposedEntry::numbers)
            .filter(|number| self.waiting.contains_key(number));
        let overdue: Vec<_> = sent.chain(proposed).collect();

        for number in overdue {
            self.take_sent(number);
            if self.take_caller(number) {
                outbox.complete(number, Completion::Unknown);
            }
        }
    }

    /// Completes the requests whose entries a snapshot has replaced. Each caller gets the
    /// remembered reply, the lock grant found in the state, or `Unknown`. A caller that the state
    /// lists as a waiter keeps waiting.
    pub(super) fn after_restore(&mut self, machine: &Machine, outbox: &mut Outbox) {
        let waits: BTreeSet<Ticket> = machine.waiting_tickets().collect();
        let index = machine.position().index.0;
        let queued =
            self.queue.iter().filter(|q| q.requester == Requester::Caller).map(|q| q.number);
        let queued: BTreeSet<u64> = queued.collect();

        // The snapshot may cover any request that has left the queue.
        self.proposed.retain(|p| p.index > index);
        self.sent.clear();
        self.sent_bytes = 0;

        let is_skipped =
            |number: &u64| !queued.contains(number) && !waits.contains(&outbox.ticket(*number));
        let skipped: Vec<_> = self.waiting.extract_if(.., |number, _| is_skipped(number)).collect();
        for (number, remembered) in skipped {
            let reply = remembered.and_then(|remembered| remembered.reply(machine));
            outbox.complete(number, reply.map_or(Completion::Unknown, Completion::Done));
        }
    }
}

/// Takes transactions from the head of a queue, as long as they come from the same member and have
/// consecutive ticket numbers.
fn take_batch(
    queue: &mut VecDeque<QueuedTxn>,
    own: (MemberId, u64),
    max_bytes: usize,
) -> Option<(Origin, Vec<QueuedTxn>)> {
    let origin_of = |q: &QueuedTxn| {
        let (member, boot) =
            if let Requester::Peer(member, boot) = q.requester { (member, boot) } else { own };
        Origin { member, boot, first: q.number }
    };
    let origin = origin_of(queue.front()?);

    let mut count = 0;
    let mut bytes = 0;
    for q in queue.iter() {
        bytes += q.size;
        let follows = origin_of(q) == Origin { first: origin.first + count as u64, ..origin };
        if count > 0 && (!follows || bytes > max_bytes) {
            break;
        }
        count += 1;
    }
    Some((origin, queue.drain(..count).collect()))
}

/// The parts of a request that are needed to recover its reply from the state after a snapshot.
pub(super) struct ReplyLookup {
    principal: Box<str>,
    request: Option<(RequestId, [u8; 16])>,
    acquire: Option<(NamespaceId, v1::LockAcquireRequest)>,
}

impl ReplyLookup {
    fn of(txn: &Txn) -> Option<Self> {
        let acquire = match txn.then.as_slice() {
            // Without an owner id, a grant held by the session could belong to another call.
            [Op::Call(logged)] => match &logged.call {
                Call::LockAcquire(it)
                    if it.session != 0 && !it.owner_id.is_empty() && is_granted_once(it) =>
                {
                    Some((txn.namespace, it.clone()))
                }
                _ => None,
            },
            _ => None,
        };
        (acquire.is_some() || txn.request.is_some()).then(|| Self {
            principal: txn.principal.clone(),
            request: txn.request.map(|id| (id, txn.digest())),
            acquire,
        })
    }

    fn reply(&self, machine: &Machine) -> Option<Reply> {
        if let Some((request, digest)) = &self.request
            && let Some(reply) = machine.remembered_reply(&self.principal, request, *digest)
        {
            return Some(reply);
        }
        let (namespace, acquire) = self.acquire.as_ref()?;
        let session = SessionId(acquire.session);
        let grant = machine.lock_held_by(*namespace, &acquire.name, session, &acquire.owner_id)?;
        let result = TxnReply {
            succeeded: true,
            results: vec![tenure_machine::CallReply::LockAcquire(grant).into()],
        };
        Some(Reply { revision: machine.revision(), replayed: true, result: Ok(result) })
    }
}

/// Whether the acquire is exclusive and not reentrant, so that its owner has at most one grant.
/// With permits or a reentrant lock, the owner may hold an earlier grant.
fn is_granted_once(acquire: &v1::LockAcquireRequest) -> bool {
    acquire.mode == i32::from(v1::LockMode::Exclusive) && !acquire.reentrant
}

fn only_enqueues_waiter(txn: &Txn, machine: &Machine) -> bool {
    match txn.then.as_slice() {
        [Op::Call(logged)] => match &logged.call {
            Call::LockAcquire(it) => {
                let is_held = || machine.is_held(txn.namespace, it.name.as_bytes());
                txn.may_wait() && is_granted_once(it) && is_held()
            }
            _ => false,
        },
        _ => false,
    }
}

/// The approximate size of a transaction within a log entry, in bytes.
pub(super) fn weight(txn: &Txn) -> usize {
    let compares: usize = txn.compares.iter().map(|c| 64 + c.span.start.as_bytes().len()).sum();
    let lookups: usize =
        txn.lookups.iter().map(|lookup| 40 + lookup.slot.as_deref().map_or(0, <[u8]>::len)).sum();
    64 + txn.principal.len()
        + lookups
        + compares
        + ops_weight(&txn.then)
        + ops_weight(&txn.otherwise)
}

/// The approximate size of operations within a log entry, in bytes.
fn ops_weight(ops: &[Op]) -> usize {
    const OP_OVERHEAD_BYTES: usize = 48;

    let weights = ops.iter().map(|op| {
        OP_OVERHEAD_BYTES
            + match op {
                Op::Put(put) => put.key.as_bytes().len() + put.value.len(),
                Op::Delete(delete) => delete.span.start.as_bytes().len(),
                Op::Range(range) => range.span.start.as_bytes().len(),
                Op::Txn(sub) => {
                    64 * sub.compares.len() + ops_weight(&sub.then) + ops_weight(&sub.otherwise)
                }
                Op::SessionCreate(create) => {
                    create.metadata.iter().map(|(k, v)| k.len() + v.len()).sum()
                }
                Op::Call(logged) => logged.call.encoded_len(),
                Op::Tree(write) => write.weight(),
                Op::Consul(write) => write.weight(),
                _ => 0,
            }
    });
    weights.sum()
}

/// Whether a transaction is accepted while the disk is nearly full. It must either create nothing
/// new, or change the membership, which may help to recover.
pub(super) fn allowed_on_full_disk(txn: &Txn) -> bool {
    txn.then.iter().chain(&txn.otherwise).all(|op| match op {
        Op::Delete(_)
        | Op::Range(_)
        | Op::Compact { .. }
        | Op::CutHistory { .. }
        | Op::ReclaimMemory { .. }
        | Op::SessionEnd { .. }
        | Op::EndLogin { .. }
        | Op::EndReceives { .. }
        | Op::MajorityRestarted { .. }
        | Op::OldClusterServed
        | Op::Store(_)
        | Op::Probed(_)
        | Op::MemberAdd { .. }
        | Op::MemberPromote { .. }
        | Op::MemberRemove { .. }
        | Op::MemberUpdate { .. }
        | Op::MemberInvite { .. }
        | Op::MemberFork { .. }
        | Op::MemberRegister { .. } => true,
        Op::Explain | Op::Require(_) | Op::TreeConnect { .. } => true,
        Op::Tree(write) => write.only_finalizes(),
        Op::Consul(write) => write.only_finalizes(),
        Op::Call(logged) => logged.call.only_finalizes(),
        _ => false,
    })
}

/// Whether a transaction does nothing but replay the results of finished idempotency records.
pub(super) fn only_replays(txn: &Txn, machine: &Machine) -> bool {
    let is_harmless =
        |op: &Op| matches!(op, Op::Explain | Op::Require(_)) || machine.is_replay(txn, op);
    txn.then.iter().chain(&txn.otherwise).all(is_harmless)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After a snapshot, an acquire must not be completed with a grant that may be from an earlier
    /// call.
    #[test]
    fn only_the_callers_own_grant_is_found_in_the_state() {
        let plain = v1::LockAcquireRequest {
            name: "l".into(),
            session: 7,
            owner_id: "o".into(),
            ..Default::default()
        };
        let permits = v1::LockAcquireRequest {
            mode: v1::LockMode::Permits.into(),
            permits: 1,
            of: 2,
            ..plain.clone()
        };
        let again = v1::LockAcquireRequest { reentrant: true, ..plain.clone() };
        let is_found =
            |acquire: v1::LockAcquireRequest| ReplyLookup::of(&Txn::of(acquire.into())).is_some();
        assert_eq!([plain, permits, again].map(is_found), [true, false, false]);
    }

    /// A refused request is forwarded to the next leader before newer requests. A leader ignores
    /// out-of-order ticket numbers, so otherwise its caller would get no reply from that leader.
    #[test]
    fn a_refused_request_goes_to_the_next_leader_before_newer_ones() {
        let mut requests = Requests::new(MemberId(1), 1);
        let mut outbox = Outbox::new(MemberId(1), 1);
        let txn =
            || Txn::of(v1::LockAcquireRequest { name: "l".into(), ..Default::default() }.into());
        let refused = requests.push_caller(txn(), 64, 0, false);
        requests.forward((MemberId(2), 1), 1, (1, 1 << 20), &mut outbox);
        requests.push_caller(txn(), 64, 0, false);
        requests.handle_forward_refused(MemberId(2), refused, |_| None, &mut outbox);
        outbox.send(&mut |_, _, _| {});
        requests.forward((MemberId(3), 1), 2, (1, 1 << 20), &mut outbox);
        let mut messages = Vec::new();
        outbox.send(&mut |_, _, message| messages.push(message));
        let [message] = &messages[..] else { panic!("their numbers have no gap: one batch") };
        let Some(PeerMessage::Forward { batch, .. }) = PeerMessage::decode(message) else {
            panic!()
        };
        assert_eq!(Batch::decode(batch).unwrap().origin.first, refused);
    }
}
