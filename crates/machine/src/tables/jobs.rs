//! Indexes that are derived from the stored jobs: which job is next, which jobs wait behind it, and
//! which merge keys are in use.
//!
//! Finding the next job of a queue takes logarithmic time, however many jobs are scheduled, held or
//! capped. Each job is in one ordered index of its queue at a time; a ready or done job is in two.
//!
//! The object table reports every change of jobs and queues, including undone ones. The indexes do
//! not depend on the order in which jobs and queues are loaded.

use crate::entry::codec;
use crate::entry::command::JobId;
use crate::tables::counts::{ByNamespace, CountBy, Delta, subtract};
use crate::tables::record_index::short_hash;
use crate::tables::schema::{
    DONE, JOB_STATES, Job, JobState, LEASED, ObjectKey, READY, Rate, ReceiveCall, TenantRate,
};
use crate::tables::visits::{Map, Set};
use crate::types::{Age, LogTime, NamespaceId};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

/// The tenant of a job. All jobs without a tenant count as the tenant `None`, which has no
/// limits.
pub(crate) type Tenant = Option<Arc<str>>;

/// What a queue allows each tenant. A tenant that has reached one of these limits is *capped*.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct TenantLimits {
    /// Zero means no limit.
    pub(crate) in_flight: u64,
    pub(crate) rate: Option<Rate>,
}

/// A cleanup's queue, a hash of the key that it shows, whether it can still run, and its id.
type CleanupEntry = (u64, [u8; 16], bool, JobId);

#[derive(Default)]
pub(crate) struct JobIndex {
    /// The jobs of each queue, by the queue's number. Boxed, because numbers only grow, which
    /// leaves the map's nodes half empty.
    queues: Map<u64, Box<QueueJobs>>,
    /// The queues by number.
    names: Map<u64, ObjectKey>,
    /// The merge keys in use, as (queue number, key, job id). A new job with such a key may
    /// be rejected as a duplicate.
    unique: Set<(u64, Arc<str>, JobId)>,
    cleanups: Set<CleanupEntry>,
    /// The number of jobs in all queues, by the position of their state in `JOB_STATES`.
    counts: [u64; JOB_STATES.len()],
    /// The number of jobs in all queues that keep failing.
    pub(crate) failing: u64,
    /// The number of jobs in all queues that a change of their steps has stopped.
    pub(crate) stopped: u64,
    /// Unfinished jobs, by namespace.
    open: ByNamespace,
    /// Deliveries in progress, by namespace.
    leased: ByNamespace,
    /// The number of ready jobs in all queues, by when they became ready.
    ready_since: CountBy<Age>,
    /// Deliveries in progress, by the call that has received them.
    by_call: Set<(ReceiveCall, JobId)>,
    /// Ready and leased jobs with a delivery that has expired, by their queue's number and a
    /// hash of that delivery's worker.
    suspects: Set<(u64, u64, JobId)>,
    /// The size of the per-tenant and per-group indexes in all queues.
    pub(crate) bytes: ByNamespace,
    /// Queues without jobs and with default settings. They can be removed, because the next job
    /// creates them again.
    idle: Set<(NamespaceId, u64)>,
    /// The numbers of all other queues.
    in_use: Set<u64>,
}

/// The fixed size of the index of one tenant or one group.
const SUBQUEUE_BYTES: u64 = 440;

/// The jobs of one queue.
#[derive(Default)]
pub(crate) struct QueueJobs {
    /// The number of jobs in each state, indexed like `JOB_STATES`.
    pub(crate) counts: [u64; JOB_STATES.len()],
    /// For metrics, and not part of the state: how many attempts this member has seen succeed and
    /// fail.
    pub(crate) succeeded: u64,
    pub(crate) failed: u64,
    /// The first ready job for each tenant and priority rank, in delivery order.
    heads: Heads,
    /// Like `heads`, for capped tenants.
    capped: Heads,
    ready: Map<(u8, Tenant), Set<(u64, JobId)>>,
    /// The number of ready jobs, by when they became ready.
    ready_since: CountBy<Age>,
    /// The number of deliveries in progress for each tenant.
    leased: CountBy<Arc<str>>,
    /// The tenants that a rate limit holds back, each with the limit under which that began.
    throttled: Map<Arc<str>, Rate>,
    limits: TenantLimits,
    /// Whether the queue has default settings.
    has_default_settings: bool,
    /// The numbers of unfinished jobs that have failed at least once, and `MANY_FAILURES` times.
    failed_once: u64,
    failed_often: u64,
    /// The number of jobs that a change of their steps has stopped.
    pub(crate) stopped: u64,
    /// Whether the queue's recent attempts have all failed.
    is_all_failing: bool,
    /// All jobs, by their [`section`].
    by_state: Set<(u8, JobId)>,
    /// Like `counts`, for the jobs that are halfway through their work.
    pub(crate) halfway: [u64; JOB_STATES.len()],
    /// Done jobs by the time when they ended. That order can differ from id order, because a slow
    /// job may end after thousands of later ones.
    ended: Set<(LogTime, JobId)>,
    groups: Map<Arc<str>, Group>,
}

type Head = (u8, u64, JobId, Tenant);

/// The first ready job of each tenant and rank.
#[derive(Default)]
struct Heads {
    by_sequence: Set<Head>,
    /// Each tenant's first ready jobs, ordered by priority rank and id. Jobs without a tenant are
    /// left out, so that most queues do not pay for this index.
    by_age: Set<(u8, JobId)>,
}

impl Heads {
    fn insert(&mut self, head: Head) {
        let (rank, _, id, tenant) = &head;
        if tenant.is_some() {
            self.by_age.insert((*rank, *id));
        }
        self.by_sequence.insert(head);
    }

    fn remove(&mut self, head: &Head) {
        let (rank, _, id, _) = head;
        self.by_age.remove(&(*rank, *id));
        self.by_sequence.remove(head);
    }

    /// The oldest job of this priority rank, among the jobs that have a tenant.
    fn oldest(&self, rank: u8) -> Option<JobId> {
        let [first, end] = [rank, rank + 1].map(|rank| (rank, FIRST_ID));
        self.by_age.range(first..end).next().map(|(_, id)| *id)
    }
}

/// The rank of the lowest priority.
const LAST_RANK: u8 = 15;

/// One FIFO group.
#[derive(Default)]
pub(crate) struct Group {
    /// The group's undelivered jobs, in FIFO order.
    pending: Set<(JobId, JobId)>,
    pub(crate) leased: u64,
    /// The jobs that can block the group, each after whether it is marked as overtaken.
    dead: Set<(bool, JobId)>,
    /// The unfinished jobs that have been delivered.
    begun: Set<JobId>,
}

impl Group {
    /// The position and the id of the first job to be delivered.
    pub(crate) fn first(&self) -> Option<(JobId, JobId)> {
        self.pending.first().copied()
    }

    pub(crate) fn has_dead_job(&self) -> bool {
        !self.dead.is_empty()
    }

    /// The dead jobs before `id` that are not marked as overtaken, the newest first.
    pub(crate) fn unmarked_dead_before(&self, id: JobId) -> impl Iterator<Item = JobId> {
        self.dead.range(..(false, id)).rev().map(|(_, id)| *id)
    }

    /// Whether a job that was enqueued after this dead one has succeeded, or is under way.
    pub(crate) fn has_overtaken(&self, id: JobId) -> bool {
        self.dead.last() >= Some(&(true, id)) || self.begun.last() > Some(&id)
    }

    fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.leased == 0 && self.dead.is_empty()
    }
}

/// A job's entry in `Group::dead`.
fn dead_entry(id: JobId, job: &Job) -> (bool, JobId) {
    (job.state.finished().is_some_and(|end| end.is_overtaken), id)
}

/// A job that has failed this often keeps failing, even if the other jobs of its queue succeed.
const MANY_FAILURES: u32 = 5;

/// A part of `QueueJobs::by_state`. Each state has two, so that a backlog and the jobs that are
/// halfway through their work can each be found without a walk over the other.
fn section(state: usize, is_halfway: bool) -> u8 {
    2 * state as u8 + u8::from(is_halfway)
}

fn section_of(job: &Job) -> u8 {
    section(job.state.index(), job.is_halfway())
}

/// The sequence number of a ready job.
fn sequence(job: &Job) -> Option<u64> {
    if let JobState::Ready { sequence, .. } = job.state { Some(sequence) } else { None }
}

/// How many attempts of an unfinished job have failed.
fn failures(job: &Job) -> u32 {
    match job.state.index() {
        // The job has got past its failures, and may now wait for days.
        _ if job.state.is_suspended() => 0,
        ..LEASED => job.counted_attempts(),
        LEASED => job.counted_attempts().saturating_sub(1),
        _ => 0,
    }
}

/// A done job's key in the index by end time. `None` if the job is not done.
fn ended(id: JobId, job: &Job) -> Option<(LogTime, JobId)> {
    if let JobState::Done(end) = &job.state { Some((end.at, id)) } else { None }
}

/// A job's entries in `JobIndex::suspects`, for its last few expiries.
fn suspicions(id: JobId, job: &Job) -> impl Iterator<Item = (u64, u64, JobId)> {
    let named = job.expiries().take(4).filter(|past| !past.worker.is_empty());
    named.map(move |past| (job.queue, codec::fold(0, past.worker.as_bytes()), id))
}

fn cleanup_entry(id: JobId, job: &Job) -> Option<CleanupEntry> {
    let ended = job.ended_job().filter(|ended| !ended.key.is_empty())?;
    Some((job.queue, short_hash(ended.key.as_bytes()), !job.is_final(), id))
}

const FIRST_ID: JobId = JobId { revision: 0, index: 0 };
const LAST_ID: JobId = JobId { revision: u64::MAX, index: u32::MAX };

impl JobIndex {
    pub(crate) fn of_queue(&self, queue: u64) -> Option<&QueueJobs> {
        self.queues.get(&queue).map(Box::as_ref)
    }

    pub(crate) fn counts(&self) -> [u64; JOB_STATES.len()] {
        self.counts
    }

    /// The earliest time at which a ready job of any queue became ready.
    pub(crate) fn ready_since(&self) -> Option<Age> {
        self.ready_since.keys().next().copied()
    }

    /// The deliveries in progress to a receiver's calls after `call`, with the numbers of these
    /// calls, in ascending order.
    pub(crate) fn delivered_after(&self, call: ReceiveCall) -> impl Iterator<Item = (u64, JobId)> {
        let later = self.by_call.range((call, LAST_ID)..);
        later
            .take_while(move |(it, _)| it.receiver == call.receiver)
            .map(|(it, id)| (it.sequence, *id))
    }

    /// Some other ready or leased jobs of the queue that have expired at the same worker as this
    /// one.
    pub(crate) fn other_suspects(&self, id: JobId, job: &Job) -> impl Iterator<Item = JobId> {
        let all = suspicions(id, job).flat_map(|(queue, worker, _)| {
            self.suspects
                .range((queue, worker, FIRST_ID)..)
                .take_while(move |(of, at, _)| *of == queue && *at == worker)
                .take(16)
        });
        all.map(|(_, _, other)| *other).filter(move |other| *other != id)
    }

    /// An empty queue with default settings in this namespace. Removing it is invisible to callers.
    pub(crate) fn idle(&self, namespace: NamespaceId) -> Option<&ObjectKey> {
        let (_, number) = self.idle.range((namespace, 0)..=(namespace, u64::MAX)).next()?;
        self.names.get(number)
    }

    /// Updates whether a queue is idle, after it was added or removed, or got its first job, or
    /// lost its last one.
    fn update_idle(&mut self, number: u64) {
        let Some(key) = self.names.get(&number) else { return };
        let entry = (key.namespace(), number);
        if self
            .queues
            .get(&number)
            .is_some_and(|queued| queued.has_default_settings && queued.is_empty())
        {
            self.idle.insert(entry);
            self.in_use.remove(&number);
        } else {
            self.idle.remove(&entry);
            self.in_use.insert(number);
        }
    }

    /// All queues: first those with jobs or settings, oldest first, and then the idle ones.
    pub(crate) fn by_importance(&self) -> impl Iterator<Item = (&ObjectKey, &QueueJobs)> {
        let numbers = self.in_use.iter().chain(self.idle.iter().map(|(_, number)| number));
        numbers.filter_map(|number| Some((self.names.get(number)?, self.of_queue(*number)?)))
    }

    pub(crate) fn queue_count(&self) -> usize {
        self.names.len()
    }

    pub(crate) fn count_attempt(&mut self, queue: u64, succeeded: bool) {
        if let Some(queued) = self.queues.get_mut(&queue) {
            *(if succeeded { &mut queued.succeeded } else { &mut queued.failed }) += 1;
        }
    }

    pub(crate) fn open_in(&self, namespace: NamespaceId) -> u64 {
        self.open.get(namespace)
    }

    fn count_open(&mut self, namespace: NamespaceId, old: Option<&Job>, new: Option<&Job>) {
        let is_open = |job: Option<&Job>| job.is_some_and(|job| job.state.index() <= LEASED);
        self.open.add(namespace, u64::from(is_open(new)));
        self.open.remove(namespace, u64::from(is_open(old)));
        let is_leased = |job: Option<&Job>| job.is_some_and(|job| job.state.index() == LEASED);
        self.leased.add(namespace, u64::from(is_leased(new)));
        self.leased.remove(namespace, u64::from(is_leased(old)));
    }

    pub(crate) fn leased_in(&self, namespace: NamespaceId) -> u64 {
        self.leased.get(namespace)
    }

    /// A number for a new queue, above all numbers that queues or jobs still use.
    pub(crate) fn free_number(&self, least: u64) -> u64 {
        let used = [
            self.names.last_key_value().map(|(n, _)| *n),
            self.queues.last_key_value().map(|(n, _)| *n),
        ];
        used.into_iter().flatten().map(|number| number + 1).fold(least, u64::max)
    }

    pub(crate) fn name(&self, queue: u64) -> Option<&ObjectKey> {
        self.names.get(&queue)
    }

    /// The jobs that may hold this merge key in a queue, the newest first.
    pub(crate) fn with_key(&self, queue: u64, key: &Arc<str>) -> impl Iterator<Item = JobId> {
        self.unique
            .range((queue, key.clone(), FIRST_ID)..=(queue, key.clone(), LAST_ID))
            .rev()
            .map(|(_, _, id)| *id)
    }

    /// The cleanups of a queue that show this key, each after whether it can still run. Those come
    /// first, and among them the newest.
    pub(crate) fn cleanups_with_key(
        &self,
        queue: u64,
        key: &str,
    ) -> impl Iterator<Item = (bool, JobId)> {
        let hash = short_hash(key.as_bytes());
        let entries =
            self.cleanups.range((queue, hash, false, FIRST_ID)..=(queue, hash, true, LAST_ID));
        entries.rev().map(|(_, _, can_run, id)| (*can_run, *id))
    }

    pub(crate) fn update_tenant_rate(&mut self, key: &ObjectKey, new: Option<&TenantRate>) {
        let (number, tenant) = TenantRate::split_key(key);
        let throttle = new.filter(|new| new.throttled.is_some()).map(|new| new.rate);
        self.queues.entry(number).or_default().set_throttle(tenant.into(), throttle);
        self.remove_if_unused(number);
    }

    /// The index of a deleted queue goes with its last job, or its last throttled tenant.
    fn remove_if_unused(&mut self, number: u64) {
        let is_unused = |queued: &QueueJobs| queued.is_empty() && queued.throttled.is_empty();
        if !self.names.contains_key(&number) && self.of_queue(number).is_some_and(is_unused) {
            self.queues.remove(&number);
        }
    }

    /// Updates the index after a queue was added, changed or removed (`key` is `None`).
    pub(crate) fn update_queue(
        &mut self,
        number: u64,
        key: Option<&ObjectKey>,
        limits: TenantLimits,
        has_default_settings: bool,
    ) {
        match key {
            Some(key) => drop(self.names.insert(number, key.clone())),
            None => {
                if let Some(key) = self.names.remove(&number) {
                    self.idle.remove(&(key.namespace(), number));
                    self.in_use.remove(&number);
                }
            }
        }
        let queued = self.queues.entry(number).or_default();
        queued.set_limits(limits);
        queued.has_default_settings = has_default_settings;
        self.remove_if_unused(number);
        self.update_idle(number);
    }

    pub(crate) fn set_all_failing(&mut self, queue: u64, is_all_failing: bool) {
        let Some(queued) = self.queues.get_mut(&queue) else { return };
        subtract(&mut self.failing, queued.failing());
        queued.is_all_failing = is_all_failing;
        self.failing += queued.failing();
    }

    pub(crate) fn update_job(&mut self, key: &ObjectKey, (old, new): (Option<&Job>, Option<&Job>)) {
        self.count_open(key.namespace(), old, new);
        if let Some(old) = old {
            self.remove_job(key, old, new);
        }
        if let Some(new) = new {
            self.insert_job(key, new, old);
        }

        if let Some(old) = old
            && new.is_none()
        {
            self.remove_if_unused(old.queue);
        }
    }

    /// Takes a version of a job out of all indexes. `new` is the version that will replace it.
    fn remove_job(&mut self, key: &ObjectKey, old: &Job, new: Option<&Job>) {
        let id = JobId::of_key(key);
        if old.is_unique()
            && let Some(merge) = old.merge()
        {
            self.unique.remove(&(old.queue, merge.key.clone(), id));
        }
        if let Some(entry) = cleanup_entry(id, old) {
            self.cleanups.remove(&entry);
        }
        match &old.state {
            JobState::Ready { since, .. } => self.ready_since.remove(since, 1),
            JobState::Leased(lease) => {
                if let Some(call) = lease.call {
                    self.by_call.remove(&(call, id));
                }
            }
            _ => {}
        }
        for suspect in suspicions(id, old) {
            self.suspects.remove(&suspect);
        }
        subtract(&mut self.counts[old.state.index()], 1);
        subtract(&mut self.stopped, old.is_stopped().into());

        // The totals over all queues follow the change in this one.
        let Some(queued) = self.queues.get_mut(&old.queue) else { return };
        let bytes_before = queued.bytes();
        subtract(&mut self.failing, queued.failing());
        queued.take(id, old, new);
        self.failing += queued.failing();
        self.bytes.add(key.namespace(), queued.bytes());
        self.bytes.remove(key.namespace(), bytes_before);

        let was_last = queued.is_empty() && new.is_none_or(|new| new.queue != old.queue);
        if was_last {
            self.update_idle(old.queue);
        }
    }

    /// Adds a version of a job to all indexes. `old` is the version that it replaces.
    fn insert_job(&mut self, key: &ObjectKey, new: &Job, old: Option<&Job>) {
        let id = JobId::of_key(key);
        if new.is_unique()
            && let Some(merge) = new.merge()
        {
            self.unique.insert((new.queue, merge.key.clone(), id));
        }
        self.cleanups.extend(cleanup_entry(id, new));
        match &new.state {
            JobState::Ready { since, .. } => self.ready_since.add(*since, 1),
            JobState::Leased(lease) => self.by_call.extend(lease.call.map(|call| (call, id))),
            _ => {}
        }
        // Suspects are jobs whose recent deliveries have expired, indexed by worker.
        if matches!(new.state.index(), READY | LEASED) {
            self.suspects.extend(suspicions(id, new));
        }
        self.counts[new.state.index()] += 1;
        self.stopped += u64::from(new.is_stopped());

        // The totals over all queues follow the change in this one.
        let queued = self.queues.entry(new.queue).or_default();
        let is_first = queued.is_empty() && old.is_none_or(|old| old.queue != new.queue);
        let bytes_before = queued.bytes();
        subtract(&mut self.failing, queued.failing());
        queued.put(id, new, old);
        self.failing += queued.failing();
        self.bytes.add(key.namespace(), queued.bytes());
        self.bytes.remove(key.namespace(), bytes_before);

        if is_first {
            self.update_idle(new.queue);
        }
    }
}

/// Whether both jobs have the same position in the same index.
fn same_slot(a: &Job, b: Option<&Job>) -> bool {
    b.is_some_and(|b| {
        a.queue == b.queue
            && a.rank == b.rank
            && section_of(a) == section_of(b)
            && sequence(a) == sequence(b)
    })
}

impl QueueJobs {
    pub(crate) fn is_empty(&self) -> bool {
        self.counts.iter().all(|count| *count == 0)
    }

    /// The size of the per-tenant and per-group indexes, without the jobs.
    fn bytes(&self) -> u64 {
        SUBQUEUE_BYTES * (self.ready.len() + self.groups.len()) as u64
    }

    /// The next job to be delivered.
    pub(crate) fn next(&self) -> Option<JobId> {
        self.heads.by_sequence.first().map(|(_, _, id, _)| *id)
    }

    /// The priority rank of the next job to be delivered.
    pub(crate) fn first_rank(&self) -> Option<u8> {
        self.heads.by_sequence.first().map(|(rank, ..)| *rank)
    }

    /// The rank of the lowest-priority job that can be delivered now.
    pub(crate) fn last_rank(&self) -> Option<u8> {
        self.heads.by_sequence.last().map(|(rank, ..)| *rank)
    }

    /// The oldest deliverable job with a lower priority than the next job.
    pub(crate) fn oldest_lower_priority(&self) -> Option<JobId> {
        let first = self.first_rank()?;
        (first + 1..=LAST_RANK)
            .flat_map(|rank| [self.first_without_tenant(rank), self.heads.oldest(rank)])
            .flatten()
            .min()
    }

    fn first_without_tenant(&self, rank: u8) -> Option<JobId> {
        self.ready.get(&(rank, None))?.first().map(|(_, id)| *id)
    }

    pub(crate) fn group(&self, name: &str) -> Option<&Group> {
        self.groups.get(name)
    }

    pub(crate) fn groups(&self) -> impl ExactSizeIterator<Item = (&Arc<str>, &Group)> {
        self.groups.iter()
    }

    /// The lowest sequence number among the ready jobs of a rank.
    pub(crate) fn first_sequence(&self, rank: u8) -> Option<u64> {
        first_head(&self.heads, rank).into_iter().chain(first_head(&self.capped, rank)).min()
    }

    /// The round-robin sequence number of the next delivery at this priority rank. Jobs of capped
    /// tenants have old numbers, so they are only considered if there are no other jobs.
    pub(crate) fn current_sequence(&self, rank: u8) -> Option<u64> {
        first_head(&self.heads, rank).or_else(|| first_head(&self.capped, rank))
    }

    /// The highest sequence number among a tenant's ready jobs of a rank.
    pub(crate) fn last_sequence(&self, rank: u8, tenant: &Tenant) -> Option<u64> {
        self.ready.get(&(rank, tenant.clone()))?.last().map(|(sequence, _)| *sequence)
    }

    /// Jobs of one state after `after`, by id.
    pub(crate) fn of_state(
        &self,
        state: usize,
        after: Option<JobId>,
    ) -> impl Iterator<Item = JobId> {
        self.of_states(state..state + 1, after)
    }

    /// The jobs of one state that are not halfway through their work, by id.
    pub(crate) fn backlog(&self, state: usize) -> impl Iterator<Item = JobId> {
        self.of_section(section(state, false), None)
    }

    /// The unfinished jobs that are halfway through their work.
    pub(crate) fn unfinished_halfway(&self) -> impl Iterator<Item = JobId> {
        (0..=LEASED).flat_map(|state| self.of_section(section(state, true), None))
    }

    /// The oldest ready job that is halfway through its work.
    pub(crate) fn oldest_ready_halfway(&self) -> Option<JobId> {
        self.of_section(section(READY, true), None).next()
    }

    fn of_section(&self, section: u8, after: Option<JobId>) -> impl Iterator<Item = JobId> {
        let start = (section, after.unwrap_or(FIRST_ID));
        let range = self.by_state.range(start..(section + 1, FIRST_ID));
        range.map(|(_, id)| *id).filter(move |id| Some(*id) != after)
    }

    /// Jobs of several states after `after`, by id. So a list has each job once, even if it
    /// advances.
    pub(crate) fn of_states(
        &self,
        states: Range<usize>,
        after: Option<JobId>,
    ) -> impl Iterator<Item = JobId> {
        let sections = section(states.start, false)..section(states.end, false);
        let mut all: Vec<_> =
            sections.map(|section| self.of_section(section, after).peekable()).collect();
        std::iter::from_fn(move || {
            let heads = all.iter_mut().filter_map(|list| Some((*list.peek()?, list)));
            let (_, lowest) = heads.min_by_key(|(id, _)| *id)?;
            lowest.next()
        })
    }

    /// The number of unfinished jobs that keep failing.
    pub(crate) fn failing(&self) -> u64 {
        if self.is_all_failing { self.failed_once } else { self.failed_often }
    }

    /// The oldest done job, if there are more than `max`.
    pub(crate) fn done_beyond(&self, max: u64) -> Option<JobId> {
        self.ended.first().filter(|_| self.counts[DONE] > max).map(|(_, id)| *id)
    }

    /// The earliest time at which one of the ready jobs became ready.
    pub(crate) fn ready_since(&self) -> Option<Age> {
        self.ready_since.keys().next().copied()
    }

    /// The first `max` tenants in name order that have ready or leased jobs, with both job counts.
    pub(crate) fn tenants(&self, max: usize) -> Vec<(Arc<str>, u64, u64)> {
        // Ready jobs are indexed by rank first, so each rank contributes its first `max` tenants.
        let mut names: BTreeSet<&Arc<str>> = self.leased.keys().take(max).collect();
        for rank in 0..=LAST_RANK {
            let of_rank = self.ready.range((rank, None)..).take_while(|((of, _), _)| *of == rank);
            names.extend(of_rank.filter_map(|((_, tenant), _)| tenant.as_ref()).take(max));
        }

        let ready = |name: &Arc<str>| -> u64 {
            let queued =
                (0..=LAST_RANK).filter_map(|rank| self.ready.get(&(rank, Some(name.clone()))));
            queued.map(|pending| pending.len() as u64).sum()
        };
        let leased = |name: &Arc<str>| self.leased.get(name);
        names.into_iter().take(max).map(|name| (name.clone(), ready(name), leased(name))).collect()
    }

    /// Takes a version of a job out of this queue's counts and orders. The reverse of `put`.
    fn take(&mut self, id: JobId, old: &Job, new: Option<&Job>) {
        subtract(&mut self.counts[old.state.index()], 1);
        subtract(&mut self.stopped, old.is_stopped().into());
        if let Some(entry) = ended(id, old) {
            self.ended.remove(&entry);
        }
        if let JobState::Ready { since, .. } = &old.state {
            self.ready_since.remove(since, 1);
        }
        subtract(&mut self.halfway[old.state.index()], old.is_halfway().into());
        subtract(&mut self.failed_once, u64::from(failures(old) > 0));
        subtract(&mut self.failed_often, u64::from(failures(old) >= MANY_FAILURES));

        // A job keeps its place in the orders if `new` would get the same one.
        if !same_slot(old, new) {
            assert!(
                self.by_state.remove(&(section_of(old), id)),
                "job {id} is in no order of its queue"
            );
            if let Some(sequence) = sequence(old) {
                self.take_ready(id, old, sequence);
            }
        }

        let leased = matches!(old.state, JobState::Leased(_));
        if leased && let Some(tenant) = old.tenant() {
            self.count_leased(tenant, Delta::Remove);
        }

        if let Some(name) = old.group()
            && let Some(group) = self.groups.get_mut(name)
        {
            match &old.state {
                JobState::Leased(_) => subtract(&mut group.leased, 1),
                _ if old.can_block_group() => drop(group.dead.remove(&dead_entry(id, old))),
                state if state.is_pending() => {
                    group.pending.remove(&(old.position_in_group(id), id));
                }
                _ => {}
            }
            group.begun.remove(&id);
            if group.is_empty() {
                self.groups.remove(name);
            }
        }
    }

    /// Adds a version of a job to this queue's counts and orders.
    fn put(&mut self, id: JobId, new: &Job, old: Option<&Job>) {
        self.counts[new.state.index()] += 1;
        self.stopped += u64::from(new.is_stopped());
        self.ended.extend(ended(id, new));
        if let JobState::Ready { since, .. } = new.state {
            self.ready_since.add(since, 1);
        }
        self.halfway[new.state.index()] += u64::from(new.is_halfway());
        self.failed_once += u64::from(failures(new) > 0);
        self.failed_often += u64::from(failures(new) >= MANY_FAILURES);

        // `take` has left the job in the orders if `old` had the same place.
        if !same_slot(new, old) {
            self.by_state.insert((section_of(new), id));
            if let Some(sequence) = sequence(new) {
                self.put_ready(id, new, sequence);
            }
        }

        let leased = matches!(new.state, JobState::Leased(_));
        if leased && let Some(tenant) = new.tenant() {
            self.count_leased(tenant, Delta::Add);
        }

        let in_group = leased || new.can_block_group() || new.state.is_pending();
        if in_group && let Some(name) = new.group() {
            let group = self.groups.entry(name.clone()).or_default();
            match &new.state {
                JobState::Leased(_) => group.leased += 1,
                _ if new.can_block_group() => drop(group.dead.insert(dead_entry(id, new))),
                _ => drop(group.pending.insert((new.position_in_group(id), id))),
            }
            if new.token.0 > 0 && new.state.finished().is_none() {
                group.begun.insert(id);
            }
        }
    }

    fn put_ready(&mut self, id: JobId, job: &Job, sequence: u64) {
        let tenant = job.tenant().cloned();
        let pending = self.ready.entry((job.rank, tenant.clone())).or_default();
        let before = pending.first().copied();
        pending.insert((sequence, id));
        let after = pending.first().copied();
        self.move_head(job.rank, tenant, before, after);
    }

    fn take_ready(&mut self, id: JobId, job: &Job, sequence: u64) {
        let key = (job.rank, job.tenant().cloned());
        let pending = self.ready.get_mut(&key).expect("every ready job is in a ready set");
        let before = pending.first().copied();
        assert!(pending.remove(&(sequence, id)), "job {id} is not in its ready set");
        let after = pending.first().copied();
        if pending.is_empty() {
            self.ready.remove(&key);
        }
        self.move_head(job.rank, key.1, before, after);
    }

    fn move_head(
        &mut self,
        rank: u8,
        tenant: Tenant,
        before: Option<(u64, JobId)>,
        after: Option<(u64, JobId)>,
    ) {
        if before == after {
            return;
        }
        let heads =
            if self.is_capped(tenant.as_ref()) { &mut self.capped } else { &mut self.heads };
        if let Some((sequence, id)) = before {
            heads.remove(&(rank, sequence, id, tenant.clone()));
        }
        if let Some((sequence, id)) = after {
            heads.insert((rank, sequence, id, tenant));
        }
    }

    /// Whether a tenant has reached its limit of in-flight jobs, or its rate limit.
    pub(crate) fn is_capped(&self, tenant: Option<&Arc<str>>) -> bool {
        let Some(tenant) = tenant else { return false };
        let TenantLimits { in_flight, rate } = self.limits;
        let is_busy = in_flight > 0 && self.leased.get(tenant) >= in_flight;
        is_busy || rate.is_some_and(|rate| self.throttled.get(tenant) == Some(&rate))
    }

    fn set_throttle(&mut self, tenant: Arc<str>, throttle: Option<Rate>) {
        let before = self.is_capped(Some(&tenant));
        match throttle {
            Some(rate) => self.throttled.insert(tenant.clone(), rate),
            None => self.throttled.remove(&tenant),
        };
        if self.is_capped(Some(&tenant)) != before {
            self.move_tenant(&Some(tenant), before);
        }
    }

    fn count_leased(&mut self, tenant: &Arc<str>, delta: Delta) {
        let before = self.is_capped(Some(tenant));
        match delta {
            Delta::Add => self.leased.add(tenant.clone(), 1),
            Delta::Remove => self.leased.remove(tenant, 1),
        }
        let tenant = Some(tenant.clone());
        if self.is_capped(tenant.as_ref()) != before {
            self.move_tenant(&tenant, before);
        }
    }

    /// Moves the first jobs of a tenant between `heads` and `capped`, after it has reached or
    /// dropped below its cap.
    fn move_tenant(&mut self, tenant: &Tenant, was_capped: bool) {
        let (from, to) = if was_capped {
            (&mut self.capped, &mut self.heads)
        } else {
            (&mut self.heads, &mut self.capped)
        };
        for rank in 0..=LAST_RANK {
            let Some((sequence, id)) =
                self.ready.get(&(rank, tenant.clone())).and_then(|pending| pending.first())
            else {
                continue;
            };
            let head = (rank, *sequence, *id, tenant.clone());
            from.remove(&head);
            to.insert(head);
        }
    }

    fn set_limits(&mut self, limits: TenantLimits) {
        if self.limits == limits {
            return;
        }
        self.limits = limits;

        let heads = std::mem::take(&mut self.heads);
        let capped = std::mem::take(&mut self.capped);
        for head in heads.by_sequence.iter().chain(&capped.by_sequence).cloned() {
            let (.., tenant) = &head;
            let heads =
                if self.is_capped(tenant.as_ref()) { &mut self.capped } else { &mut self.heads };
            heads.insert(head);
        }
    }
}

fn first_head(heads: &Heads, rank: u8) -> Option<u64> {
    let (found, sequence, ..) = heads.by_sequence.range((rank, 0, FIRST_ID, None)..).next()?;
    (*found == rank).then_some(*sequence)
}
