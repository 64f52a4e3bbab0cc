//! Wait queues. They are part of the replicated state, so a caller keeps its position when the
//! leader changes.
//!
//! A queue is served by rank, then in the order of arrival. Waiter numbers are never used twice. A
//! wait ends when it is granted, when its session ends, or at the first entry whose log time
//! reaches its deadline. In that last case it ends before the transactions of that entry.

use std::ops::Bound;
use std::sync::Arc;

use prost::Message;
use tenure_wire::tenure::v1;

use crate::entry::calls::{Call, CallReply};
use crate::entry::codec::{self, DecodeError, Reader};
use crate::entry::coded::Coded;
use crate::entry::coded::{coded_enum, coded_struct};
use crate::entry::command::{LoggedCall, LoginProof, ServerInput, Ticket};
use crate::entry::format0::absent;
use crate::entry::reply::OpReply;
use crate::entry::request_id::RequestId;
use crate::tables::counts::{ByNamespace, CountBy, Delta, subtract};
use crate::tables::locks::{HoldMode, OwnerKey, owner_digest};
use crate::tables::schema::{self, LOCKS, ObjectKey, ReceiveCall};
use crate::tables::snapmap::SnapMap;
use crate::tables::visits::{Map, Set};
use crate::types::*;

/// A waiter's number, in order of arrival across all queues. Never used twice.
pub(crate) type WaiterNumber = u64;

coded_struct! {
    /// A caller's request that was neither granted nor refused yet.
    pub(crate) struct Waiter as "a waiter" {
        /// The queues in which the waiter waits. Usually there is one.
        pub(crate) on: Vec<ObjectKey>,
        /// The waiter's priority. Lower ranks are served first, and equal ranks in order of
        /// arrival.
        pub(crate) rank: i64,
        /// The session that the wait ends with. Zero if there is none.
        pub(crate) session: SessionId,
        pub(crate) owner: Box<[u8]>,
        pub(crate) since: LogTime,
        /// When the wait times out. `None` if it has no time limit.
        pub(crate) deadline: Option<LogTime>,
        /// Every caller that sent this request, the newest last. All of them get the reply.
        pub(crate) callers: Vec<Ticket>,
        pub(crate) principal: Box<str>,
        pub(crate) proof: Option<LoginProof>,
        pub(crate) request: Option<RequestId>,
        /// True if the operation was in the transaction's `then` branch.
        pub(crate) succeeded: bool,
        pub(crate) target: WaitTarget,
    }
}

coded_enum! {
    /// What a waiter asks for.
    pub(crate) enum WaitTarget as "a wait" {
        /// One or more locks. Their keys are the waiter's queues.
        Lock(Box<AcquireOptions>) = 1,
        /// A native API call that waits. It runs in the namespace of its transaction.
        Call(Box<LoggedCall>) = 2,
        /// A receive that waits for a job.
        Receive(Arc<WaitingReceive>) = 3,
    }
}

coded_enum! {
    /// Which wait is aborted if a new wait would cause a deadlock.
    #[derive(Copy, Eq)]
    pub enum OnDeadlock as "a policy of deadlocks" {
        /// The new wait is aborted.
        Newcomer = 1,
        /// The lowest-priority wait in the cycle is aborted; on a tie, the newest.
        LowestPriority = 2,
        /// The wait of the youngest owner is aborted: the owner that has held or waited for the
        /// shortest time.
        Youngest = 3,
    }
}

coded_struct! {
    /// The options of a lock request, as stored in its waiter. The lock names are not included,
    /// because they are the keys of the waiter's queues.
    pub(crate) struct AcquireOptions as "an acquire" {
        /// The mode for each lock, in the order of the locks' names.
        pub(crate) modes: Vec<HoldMode>,
        /// The owner can acquire the lock again while it holds it, and must release it as often.
        pub(crate) reentrant: bool,
        pub(crate) delay_ms: u64,
        pub(crate) min_hold_ms: u64,
        pub(crate) on_deadlock: OnDeadlock,
        /// Whether the call is `LockAcquireMany`, which has a different reply message.
        pub(crate) many: bool,
        /// The value that the holder publishes; empty if there is none.
        pub(crate) value: Arc<[u8]>,
        /// Whether the caller is a candidate in an election.
        pub(crate) campaign: bool [absent],
    }
}

/// A request for locks: its owner, the locks with their modes, and its options.
pub(crate) struct Acquire {
    /// The locks with their modes, sorted by name.
    pub(crate) items: Vec<(ObjectKey, HoldMode)>,
    pub(crate) session: SessionId,
    pub(crate) owner: Box<[u8]>,
    /// Lower ranks are served first.
    pub(crate) rank: i64,
    pub(crate) options: AcquireOptions,
}

impl Acquire {
    pub(crate) fn owner_key(&self) -> OwnerKey {
        OwnerKey::new(&self.owner, self.session)
    }

    /// The namespace of the requested locks, which is the same for all of them.
    pub(crate) fn namespace(&self) -> NamespaceId {
        self.items[0].0.namespace()
    }

    /// Whether the resulting hold fits the compact `Lock::Plain` representation, as most do.
    pub(crate) fn is_plain(&self, mode: HoldMode) -> bool {
        let options = &self.options;
        let has_delay = options.delay_ms != 0 || options.min_hold_ms != 0;
        let is_candidate = options.campaign || !options.value.is_empty();
        mode == HoldMode::Exclusive && !has_delay && self.rank == 0 && !is_candidate
    }
}

coded_struct! {
    /// A receive that waits for a job.
    pub(crate) struct WaitingReceive as "a waiting receive" {
        pub(crate) receive: v1::ReceiveRequest,
        /// The reply built so far. If the call acknowledges jobs and then receives, this already
        /// has the results of the acknowledgements.
        pub(crate) reply: CallReply,
        pub(crate) call: Option<ReceiveCall>,
        /// The term in which the wait began.
        pub(crate) term: Term,
    }
}

impl WaitingReceive {
    /// The accounted size of the waiting receive, which is mostly names.
    pub(crate) fn bytes(&self) -> usize {
        self.receive.encoded_len() + 32 * (self.receive.queues.len() + self.receive.groups.len())
    }

    pub(crate) fn reply_with(&self, jobs: Vec<v1::DeliveredJob>, waited_ms: u64) -> OpReply {
        let mut call_reply = self.reply.clone();
        if let CallReply::JobReceive(reply) | CallReply::JobAck(reply) = &mut call_reply {
            reply.jobs = jobs;
            reply.waited_ms = waited_ms;
        }
        call_reply.into()
    }
}

impl From<Call> for WaitTarget {
    fn from(call: Call) -> Self {
        Self::Call(Box::new(LoggedCall { call, server_input: ServerInput::Nothing }))
    }
}

impl Waiter {
    /// The waiting call, if the waiter's target is `WaitTarget::Call`.
    pub(crate) fn call(&self) -> Option<&Call> {
        match &self.target {
            WaitTarget::Call(logged) => Some(&logged.call),
            _ => None,
        }
    }

    /// The waiter's lock request, if it waits for locks.
    pub(crate) fn acquire(&self) -> Option<Acquire> {
        let WaitTarget::Lock(options) = &self.target else { return None };
        Some(Acquire {
            items: self.lock_items(),
            session: self.session,
            owner: self.owner.clone(),
            rank: self.rank,
            options: (**options).clone(),
        })
    }

    /// The locks that the waiter waits for, with their modes. Empty if it does not wait for locks.
    pub(crate) fn lock_items(&self) -> Vec<(ObjectKey, HoldMode)> {
        let WaitTarget::Lock(options) = &self.target else { return Vec::new() };
        self.on.iter().cloned().zip(options.modes.iter().copied()).collect()
    }

    /// The mode in which the waiter wants this lock.
    pub(crate) fn mode_of(&self, lock: &ObjectKey) -> Option<HoldMode> {
        let WaitTarget::Lock(options) = &self.target else { return None };
        self.on.iter().position(|on| on == lock).map(|at| options.modes[at])
    }

    /// The waiter's queue, if it waits in exactly one.
    pub(crate) fn single_queue(&self) -> Option<&ObjectKey> {
        match &self.on[..] {
            [one] => Some(one),
            _ => None,
        }
    }

    /// The namespace of the waiter's queues, which is the same for all of them.
    fn namespace(&self) -> NamespaceId {
        self.on.first().map_or(NamespaceId::DEFAULT, ObjectKey::namespace)
    }

    pub(crate) fn owner_key(&self) -> OwnerKey {
        OwnerKey::new(&self.owner, self.session)
    }

    /// For a receive that no retry can resume: its entry in `Waits::receives`.
    fn receive_entry(&self, number: WaiterNumber) -> Option<(MemberId, u64, WaiterNumber)> {
        let is_bound = matches!(self.target, WaitTarget::Receive(_))
            && self.request.is_none_or(|id| id.is_generated());
        self.callers.first().filter(|_| is_bound).map(|caller| (caller.member, caller.boot, number))
    }

    fn bytes(&self) -> u64 {
        let on: usize = self.on.iter().map(|key| key.as_bytes().len() + 64).sum();
        let target = match &self.target {
            WaitTarget::Lock(options) => 64 + 12 * options.modes.len(),
            WaitTarget::Receive(waiting) => waiting.bytes(),
            WaitTarget::Call(logged) => {
                let fixed = if matches!(logged.call, Call::Reserve(_)) { 1_024 } else { 512 };
                fixed + 2 * logged.call.encoded_len()
            }
        };
        (WAITER_BYTES + on + target + 2 * self.owner.len() + self.principal.len()) as u64
    }
}

/// The overhead of a waiter and its slots in the table and the indexes, without names.
const WAITER_BYTES: usize = 640;
/// How many callers may wait on the same request. Each reconnect of a client leaves one stale
/// caller behind.
const CALLERS_MAX: usize = 8;
/// The format version of a stored waiter.
const WAITER_FORMAT: u8 = 1;

/// The position of a waiter in a queue.
pub(crate) type WaiterPosition = (i64, WaiterNumber);

#[derive(Default)]
struct WaitQueue {
    order: Set<WaiterPosition>,
    owners: Set<(OwnerKey, WaiterNumber)>,
    sessions: Set<(SessionId, WaiterNumber)>,
    requests: Set<(RequestId, WaiterNumber)>,
    /// For locks: the queue positions, grouped by the properties that deadlock detection depends
    /// on. Waiters of one group differ only in their position.
    groups: Map<u32, Set<WaiterPosition>>,
}

/// The request id with `acked_below` set to zero, because that field does not identify the request.
fn without_ack(request: RequestId) -> RequestId {
    match request {
        RequestId::Session { session, seq, .. } => {
            RequestId::Session { session, seq, acked_below: 0 }
        }
        RequestId::Series { series, seq, .. } => RequestId::Series { series, seq, acked_below: 0 },
        RequestId::Uuid(_) => request,
    }
}

/// The deadlock-detection group for waiters whose owner also waits in another queue. These waiters
/// must be examined individually.
const BUSY: u32 = u32::MAX;

/// The deadlock-detection group of a waiter whose owner has no other wait.
fn group_of(waiter: &Waiter) -> u32 {
    match waiter.single_queue().and_then(|on| waiter.mode_of(on)) {
        Some(HoldMode::Exclusive) => 0,
        Some(HoldMode::Shared) => 1,
        Some(HoldMode::Permits(permits)) => permits.count.saturating_add(1).min(BUSY - 1),
        None => BUSY,
    }
}

fn user_digest(user: &str) -> Option<u64> {
    (!user.is_empty()).then(|| codec::fold(0, user.as_bytes()))
}

/// The key of the job queue, if `key` names the wait queue for one of its FIFO groups.
fn queue_of_group(key: &ObjectKey) -> Option<ObjectKey> {
    if key.kind() != <schema::Queue as schema::Stored>::KIND {
        return None;
    }
    let end = key.name().iter().position(|byte| *byte == 0)?;
    Some(ObjectKey::new(key.kind(), key.namespace(), &key.name()[..end]))
}

impl WaitQueue {
    fn join_group(&mut self, group: u32, position: WaiterPosition) {
        self.groups.entry(group).or_default().insert(position);
    }

    fn leave_group(&mut self, group: u32, position: WaiterPosition) {
        let positions = self.groups.get_mut(&group).expect("a waiter for a lock is in one group");
        assert!(positions.remove(&position), "{position:?} is in another group than {group}");
        if positions.is_empty() {
            self.groups.remove(&group);
        }
    }
}

#[derive(Default)]
pub(crate) struct Waits {
    pub(crate) table: SnapMap<WaiterNumber, Waiter>,
    pub(crate) next: WaiterNumber,
    // Derived from the table:
    by_session: Set<(SessionId, WaiterNumber)>,
    /// Waits by owner. The owner's digest comes first, so that a lookup needs no copy of the name.
    by_owner: Set<(u64, OwnerKey, WaiterNumber)>,
    /// An index of the waits by user hash. Callers without a user are left out.
    by_user: Set<(u64, WaiterNumber)>,
    /// The receives without a request id, by the id and the boot id of their caller's member.
    receives: Set<(MemberId, u64, WaiterNumber)>,
    queues: Map<ObjectKey, WaitQueue>,
    /// For each job queue, the number of receivers that wait for specific FIFO groups.
    of_groups: CountBy<ObjectKey>,
    deadlines: Set<(LogTime, WaiterNumber)>,
    counts: CountBy<SessionId>,
    /// How many waiters wait in several queues at once.
    multi_queue_waiters: u64,
    /// How many waiters have a priority above the normal one.
    high_priority: u64,
    /// How many waiters wait for locks.
    pub(crate) for_locks: u64,
    pub(crate) bytes: ByNamespace,
}

impl Waits {
    pub(crate) fn new() -> Self {
        Self { next: 1, ..Self::default() }
    }

    pub(crate) fn get(&self, number: WaiterNumber) -> Option<&Waiter> {
        self.table.get(&number)
    }

    /// Puts, replaces or removes a waiter. Returns the old one; putting it back undoes the change.
    pub(crate) fn set(&mut self, number: WaiterNumber, waiter: Option<Waiter>) -> Option<Waiter> {
        let old = self.table.remove(&number);
        if let Some(old) = &old {
            self.remove_from_indexes(number, old);
        }
        if let Some(new) = waiter {
            self.add_to_indexes(number, &new);
            self.table.insert(number, new);
        }
        old
    }

    /// Adds a caller to a waiting request. If there are too many, removes and returns the oldest
    /// caller, which must then get a reply.
    pub(crate) fn join(&mut self, number: WaiterNumber, caller: Ticket) -> Option<Ticket> {
        let callers = &mut self.table.get_mut(&number)?.callers;
        callers.push(caller);
        (callers.len() > CALLERS_MAX).then(|| callers.remove(0))
    }

    /// Removes a waiter from the totals, from the indexes over all waiters, and from its queues.
    fn remove_from_indexes(&mut self, number: WaiterNumber, old: &Waiter) {
        // For the deadlock search, a lock's waiters are grouped by the mode that they want. Those
        // whose owners also wait for something else are in the group `BUSY` instead.
        let owner = old.owner_key();
        let is_lone = old.on.len() == 1 && !self.waits_elsewhere(&owner, number);

        self.bytes.remove(old.namespace(), old.bytes());
        subtract(&mut self.multi_queue_waiters, u64::from(old.on.len() > 1));
        subtract(&mut self.high_priority, u64::from(old.rank < 0));
        subtract(&mut self.for_locks, u64::from(matches!(old.target, WaitTarget::Lock(_))));

        if let Some(entry) = old.receive_entry(number) {
            self.receives.remove(&entry);
        }
        self.by_session.remove(&(old.session, number));
        self.by_owner.remove(&(owner.digest(), owner.clone(), number));
        if let Some(user) = user_digest(&old.principal) {
            self.by_user.remove(&(user, number));
        }
        for queue in old.on.iter().filter_map(queue_of_group) {
            self.of_groups.remove(&queue, 1);
        }
        if let Some(deadline) = old.deadline {
            assert!(
                self.deadlines.remove(&(deadline, number)),
                "waiter {number} would never time out"
            );
        }

        for key in &old.on {
            let queue = self.queues.get_mut(key).expect("a waiter is in all its queues");
            assert!(
                queue.order.remove(&(old.rank, number)),
                "waiter {number} is not in the queue of {key:?}"
            );
            queue.owners.remove(&(owner.clone(), number));
            queue.sessions.remove(&(old.session, number));
            if let Some(request) = old.request {
                queue.requests.remove(&(without_ack(request), number));
            }
            if key.kind() == LOCKS {
                queue.leave_group(if is_lone { group_of(old) } else { BUSY }, (old.rank, number));
            }
            if queue.order.is_empty() {
                self.queues.remove(key);
            }
        }

        // If the owner has only one wait left, that wait leaves `BUSY`.
        if !is_lone {
            self.regroup_last_wait(&owner, Delta::Remove);
        }
        self.counts.remove(&old.session, old.on.len() as u64);
    }

    /// Adds a waiter to the totals, to the indexes over all waiters, and to each of its queues.
    fn add_to_indexes(&mut self, number: WaiterNumber, new: &Waiter) {
        // The deadlock search only samples the waiters whose owners wait for nothing else. It must
        // follow all others, which are in the group `BUSY`.
        let owner = new.owner_key();
        let is_lone = new.on.len() == 1 && !self.waits_elsewhere(&owner, number);
        if !is_lone {
            self.regroup_last_wait(&owner, Delta::Add);
        }

        self.bytes.add(new.namespace(), new.bytes());
        self.multi_queue_waiters += u64::from(new.on.len() > 1);
        self.high_priority += u64::from(new.rank < 0);
        self.for_locks += u64::from(matches!(new.target, WaitTarget::Lock(_)));

        self.receives.extend(new.receive_entry(number));
        self.by_session.insert((new.session, number));
        self.by_owner.insert((owner.digest(), owner.clone(), number));
        self.by_user.extend(user_digest(&new.principal).map(|user| (user, number)));
        for queue in new.on.iter().filter_map(queue_of_group) {
            self.of_groups.add(queue, 1);
        }
        if let Some(deadline) = new.deadline {
            self.deadlines.insert((deadline, number));
        }

        for key in &new.on {
            let queue = self.queues.entry(key.clone()).or_default();
            queue.order.insert((new.rank, number));
            queue.owners.insert((owner.clone(), number));
            queue.sessions.insert((new.session, number));
            queue.requests.extend(new.request.map(|request| (without_ack(request), number)));
            if key.kind() == LOCKS {
                queue.join_group(if is_lone { group_of(new) } else { BUSY }, (new.rank, number));
            }
        }
        self.counts.add(new.session, new.on.len() as u64);
    }

    pub(crate) fn receives_at(
        &self,
        member: MemberId,
        boot: u64,
    ) -> impl Iterator<Item = WaiterNumber> {
        self.receives
            .range((member, boot, 0)..=(member, boot, WaiterNumber::MAX))
            .map(|(.., number)| *number)
    }

    pub(crate) fn members_with_receives(&self) -> impl Iterator<Item = (MemberId, u64)> {
        let firsts = std::iter::successors(self.receives.first(), |(member, boot, _)| {
            self.receives.range((*member, *boot, WaiterNumber::MAX)..).next()
        });
        firsts.map(|(member, boot, _)| (*member, *boot))
    }

    /// The term of the receives without a request id. They all end with it, so there is only one.
    pub(crate) fn term_of_receives(&self) -> Option<Term> {
        let WaitTarget::Receive(waiting) = &self.get(self.receives.first()?.2)?.target else {
            return None;
        };
        Some(waiting.term)
    }

    /// The waits of a user, and of any other user whose name has the same digest.
    pub(crate) fn of_user(&self, user: &str) -> impl Iterator<Item = WaiterNumber> {
        let all =
            user_digest(user).map(|user| self.by_user.range((user, 0)..=(user, WaiterNumber::MAX)));
        all.into_iter().flatten().map(|(_, number)| *number)
    }

    fn waits_of<'a>(&'a self, owner: &'a OwnerKey) -> impl Iterator<Item = WaiterNumber> + 'a {
        let from = (owner.digest(), owner.clone(), 0);
        self.by_owner
            .range(from..)
            .take_while(move |(_, of, _)| of == owner)
            .map(|(_, _, number)| *number)
    }

    fn waits_elsewhere(&self, owner: &OwnerKey, number: WaiterNumber) -> bool {
        self.waits_of(owner).take(2).any(|other| other != number)
    }

    /// Moves an owner's only wait to another deadlock-detection group. Called before the owner
    /// starts a second wait, and after that second wait ends.
    fn regroup_last_wait(&mut self, owner: &OwnerKey, second_wait: Delta) {
        let numbers: [Option<WaiterNumber>; 2] = {
            let mut all = self.waits_of(owner);
            [all.next(), all.next()]
        };
        let [Some(number), None] = numbers else { return };
        let Some(waiter) = self.table.get(&number) else { return };
        let [key] = &waiter.on[..] else { return };

        let position = (waiter.rank, number);
        let group = group_of(waiter);
        let (from, to) = match second_wait {
            Delta::Add => (group, BUSY),
            Delta::Remove => (BUSY, group),
        };
        if key.kind() == LOCKS
            && let Some(queue) = self.queues.get_mut(key)
        {
            queue.leave_group(from, position);
            queue.join_group(to, position);
        }
    }

    /// The number of waiters in the queue.
    pub(crate) fn len(&self, key: &ObjectKey) -> u64 {
        self.queues.get(key).map_or(0, |q| q.order.len() as u64)
    }

    /// When the oldest wait in the queue began.
    pub(crate) fn since(&self, key: &ObjectKey) -> Option<LogTime> {
        let order = &self.queues.get(key)?.order;
        // Within each rank the first waiter is the oldest, so only the first waiters are compared.
        let next_rank =
            |&(rank, _): &WaiterPosition| order.range((rank, WaiterNumber::MAX)..).next().copied();
        let firsts = std::iter::successors(order.first().copied(), next_rank);
        Some(self.table.get(&firsts.map(|(_, number)| number).min()?)?.since)
    }

    /// Lists the keys of one kind that have waiters and whose names begin with `prefix`, in name
    /// order, starting at the given name.
    pub(crate) fn waited_for<'a>(
        &'a self,
        namespace: NamespaceId,
        kind: u8,
        prefix: &'a [u8],
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = &'a ObjectKey> + use<'a> {
        let all =
            self.queues.range((ObjectKey::start(kind, namespace, prefix, from), Bound::Unbounded));
        all.map(|(key, _)| key).take_while(move |key| key.is_among(kind, namespace, prefix))
    }

    /// The number of receivers that wait for specific FIFO groups of this job queue.
    pub(crate) fn len_below(&self, key: &ObjectKey) -> u64 {
        self.of_groups.get(key)
    }

    /// The wait queues for the FIFO groups of this job queue (its name, a zero byte, the group), in
    /// the order in which their first waiters are served.
    pub(crate) fn queues_below(&self, key: &ObjectKey) -> Vec<ObjectKey> {
        let mut queues: Vec<_> =
            self.below(key).map(|(key, queue)| (queue.order.first(), key)).collect();
        queues.sort_unstable();
        queues.into_iter().map(|(_, key)| key.clone()).collect()
    }

    fn below(&self, key: &ObjectKey) -> impl Iterator<Item = (&ObjectKey, &WaitQueue)> {
        let from = ObjectKey::new(key.kind(), key.namespace(), &[key.name(), b"\0"].concat());
        self.queues
            .range(from.clone()..)
            .take_while(move |(key, _)| key.as_bytes().starts_with(from.as_bytes()))
    }

    /// The next waiter to be served.
    pub(crate) fn head(&self, key: &ObjectKey) -> Option<WaiterNumber> {
        self.queues.get(key)?.order.first().map(|(_, number)| *number)
    }

    /// The waiters of a queue, in the order in which they are served.
    pub(crate) fn queue<'a>(
        &'a self,
        key: &ObjectKey,
    ) -> impl DoubleEndedIterator<Item = (WaiterNumber, &'a Waiter)> + use<'a> {
        let order = self.queues.get(key).into_iter().flat_map(|q| q.order.iter());
        order.filter_map(|(_, number)| Some((*number, self.table.get(number)?)))
    }

    /// Whether a new waiter with this rank would have others ahead of it.
    pub(crate) fn has_waiter_ahead(&self, key: &ObjectKey, rank: i64) -> bool {
        self.queues.get(key).and_then(|q| q.order.first()).is_some_and(|(first, _)| *first <= rank)
    }

    /// Whether a new waiter with this rank would be served before others.
    pub(crate) fn has_waiter_behind(&self, key: &ObjectKey, rank: i64) -> bool {
        self.queues.get(key).and_then(|q| q.order.last()).is_some_and(|(last, _)| *last > rank)
    }

    /// The waiters of a lock in `from..to` that the deadlock search must examine to decide whether
    /// any of them waits for the owner `target`. They are returned in queue order.
    ///
    /// Waiters that want the same mode, and whose owners wait for nothing else, are blocked by the
    /// same holders. They form a group, of which a sample is enough. The group `BUSY` has the
    /// waiters whose owners also wait elsewhere. Each of those may lead to a different cycle, so up
    /// to `max` are returned, which is as many as the search can afford.
    pub(crate) fn ahead(
        &self,
        key: &ObjectKey,
        from: WaiterPosition,
        to: WaiterPosition,
        target: &OwnerKey,
        max: usize,
    ) -> Vec<(WaiterNumber, &Waiter)> {
        let Some(queue) = self.queues.get(key).filter(|_| from < to) else { return Vec::new() };

        let mut positions: Vec<WaiterPosition> = Vec::new();
        for (group, waiters) in queue.groups.iter() {
            // A sample has two waiters, because one of them may belong to `target` itself.
            let count = if *group == BUSY { max } else { 2 };
            positions.extend(waiters.range(from..to).take(count));
        }

        // The target's own waits always count, because they close a cycle.
        let target_positions = queue
            .owners
            .range((target.clone(), 0)..)
            .take_while(|(owner, _)| owner == target)
            .take(max)
            .filter_map(|(_, number)| Some((self.table.get(number)?.rank, *number)));
        positions.extend(target_positions.filter(|position| (from..to).contains(position)));

        positions.sort_unstable();
        positions.dedup();
        positions
            .into_iter()
            .filter_map(|(_, number)| Some((number, self.table.get(&number)?)))
            .collect()
    }

    /// Whether an owner might be waiting for anything. Owners are indexed by hash, so false
    /// positives are possible, but false negatives are not.
    pub(crate) fn may_wait(&self, owner: &[u8], session: SessionId) -> bool {
        let digest = owner_digest(NamespaceId::DEFAULT, owner, session);
        let first = self.by_owner.range((digest, OwnerKey::Named(Box::default()), 0)..).next();
        first.is_some_and(|(of, ..)| *of == digest)
    }

    /// Whether any waiter waits in several queues at once. Only then can a free lock have waiters.
    pub(crate) fn any_multi_queue_waiter(&self) -> bool {
        self.multi_queue_waiters > 0
    }

    /// Whether any waiter has a priority above the normal one.
    pub(crate) fn any_high_priority(&self) -> bool {
        self.high_priority > 0
    }

    /// Whether the owner waits in the queue.
    pub(crate) fn is_waiting(&self, key: &ObjectKey, owner: &OwnerKey) -> bool {
        let Some(queue) = self.queues.get(key) else { return false };
        queue.owners.range((owner.clone(), 0)..=(owner.clone(), WaiterNumber::MAX)).next().is_some()
    }

    /// The waits of a session in one queue.
    pub(crate) fn of_session_in(&self, key: &ObjectKey, session: SessionId) -> Vec<WaiterNumber> {
        let Some(queue) = self.queues.get(key) else { return Vec::new() };
        queue
            .sessions
            .range((session, 0)..=(session, WaiterNumber::MAX))
            .map(|(_, number)| *number)
            .collect()
    }

    /// The waits of one request in one queue. This works even if the client has acknowledged the
    /// request, which removes it from the request table.
    pub(crate) fn of_request_in(&self, key: &ObjectKey, request: &RequestId) -> Vec<WaiterNumber> {
        let Some(queue) = self.queues.get(key) else { return Vec::new() };
        let request = without_ack(*request);
        queue
            .requests
            .range((request, 0)..=(request, WaiterNumber::MAX))
            .map(|(_, number)| *number)
            .collect()
    }

    /// The waits of an owner in one queue.
    pub(crate) fn of_owner_in(&self, key: &ObjectKey, owner: &OwnerKey) -> Vec<WaiterNumber> {
        let Some(queue) = self.queues.get(key) else { return Vec::new() };
        let range = (owner.clone(), 0)..=(owner.clone(), WaiterNumber::MAX);
        queue.owners.range(range).map(|(_, number)| *number).collect()
    }

    pub(crate) fn of_session(&self, session: SessionId) -> Vec<WaiterNumber> {
        self.by_session
            .range((session, 0)..=(session, WaiterNumber::MAX))
            .map(|(_, number)| *number)
            .collect()
    }

    /// Everything that an owner waits for in a namespace. The same name in another namespace is a
    /// different owner.
    pub(crate) fn of_owner(&self, namespace: NamespaceId, owner: &OwnerKey) -> Vec<WaiterNumber> {
        let is_here = |number: &WaiterNumber| {
            let on = self.table.get(number).and_then(|waiter| waiter.on.first());
            on.is_some_and(|on| on.namespace() == namespace)
        };
        self.waits_of(owner).filter(is_here).collect()
    }

    /// How much a session's waits count towards its limit: each wait counts once for each queue
    /// that it is in.
    pub(crate) fn count(&self, session: SessionId) -> u64 {
        self.counts.get(&session)
    }

    pub(crate) fn next_deadline(&self) -> Option<LogTime> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// The first waiter that has timed out.
    pub(crate) fn due(&self, now: LogTime) -> Option<WaiterNumber> {
        self.deadlines.first().filter(|(deadline, _)| *deadline <= now).map(|(_, number)| *number)
    }
}

/// Appends a waiter in the format of snapshots.
pub(crate) fn write(b: &mut Vec<u8>, number: &WaiterNumber, waiter: &Waiter) {
    b.push(WAITER_FORMAT);
    number.write(b);
    waiter.write(b);
}

pub(crate) fn read(r: &mut Reader<'_>) -> Result<(WaiterNumber, Waiter), DecodeError> {
    const SUBJECT: &str = "a waiter";
    r.format(WAITER_FORMAT, SUBJECT)?;
    let number = r.varint(SUBJECT)?;
    let waiter = Waiter::read(r, SUBJECT)?;
    let has_modes = |options: &AcquireOptions| options.modes.len() == waiter.on.len();
    let is_valid = !matches!(&waiter.target, WaitTarget::Lock(options) if !has_modes(options));
    // The queues must be sorted, without duplicates.
    if waiter.on.is_empty() || !waiter.on.is_sorted_by(|a, b| a < b) || !is_valid {
        return Err(DecodeError::Malformed { subject: SUBJECT });
    }
    Ok((number, waiter))
}
