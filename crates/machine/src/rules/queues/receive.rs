//! Receiving: delivers ready jobs to workers, and lets workers wait for jobs.

use std::collections::VecDeque;
use std::sync::Arc;

use prost::Message;
use sha2::{Digest, Sha256};
use tenure_wire::tenure::v1;

use crate::commit::{Commit, NewWaiter};
use crate::entry::calls::{Call, CallReply};
use crate::entry::command::{JobId, Limit};
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode, ensure, text, text_or_bytes};
use crate::rules::calls::Rule;
use crate::rules::queues::job::{
    JOBS_PER_CALL, check_group, check_queue_name, check_visibility, group_wait_key, max_attempts,
};
use crate::state::Machine;
use crate::tables::keys::Cost;
use crate::tables::locks::OwnerKey;
use crate::tables::memory::Tier;
use crate::tables::schema::{
    DELIVERY_BYTES, Job, JobLease, JobState, ObjectKey, Queue, READY, ReceiveCall, SLEEPING,
    WAITING,
};
use crate::tables::waits::{WaitTarget, WaiterNumber, WaitingReceive};
use crate::types::*;

/// The maximum number of queues, and of groups, that one receive request may name.
const SOURCES_MAX: usize = 64;
const WAIT_MAX_MS: u64 = 20_000;
/// The limit in bytes for the names of workers and receivers.
const NAME_MAX: usize = 255;
/// The maximum duration of a job delivery, even if heartbeats extend it.
const RUN_MAX_MS: u64 = 12 * 3_600_000;
/// The limit of payload bytes in one reply. The first job may exceed it.
const REPLY_BYTES_MAX: usize = 1 << 20;
/// An upper bound of what a receive reads and returns.
pub(super) const COST: Cost = Cost { keys: 1_000, bytes: 2 << 20 };

impl Rule for v1::ReceiveRequest {
    fn check(&self) -> Result<(), RuleError> {
        check_receive("", self)
    }

    fn may_wait(&self) -> bool {
        self.wait_ms > 0
    }

    fn without_request_id(&mut self, remaining_ms: Option<u64>, random: u64) {
        self.wait_ms = remaining_ms.map_or(self.wait_ms, |left| left.min(self.wait_ms));
        if self.receiver.is_empty() && self.wait_ms > 0 {
            self.receiver = format!("{random:016x}");
        }
    }

    fn on_disconnect(&self) -> Option<Call> {
        let cancel_wait =
            || v1::QueueCancelWaitRequest { receiver: self.receiver.clone(), ..Default::default() };
        (self.wait_ms > 0 && !self.receiver.is_empty())
            .then(|| Call::QueueCancelWait(cancel_wait()))
    }

    fn cost(&self, _: &Machine, _: NamespaceId) -> Cost {
        COST
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ReceiveReply, Rejection> {
        // A caller that does not wait would conclude that the queue is empty.
        if self.wait_ms == 0 {
            commit.m.check_backups_compared()?;
        }
        commit.receive_jobs(self, Vec::new(), CallReply::JobReceive)
    }
}

/// Validates a receive request. `within` is the path of the field that contains it, for errors.
pub(super) fn check_receive(within: &str, receive: &v1::ReceiveRequest) -> Result<(), RuleError> {
    check_receive_fields(receive).map_err(|error| error.within(within))
}

fn check_receive_fields(receive: &v1::ReceiveRequest) -> Result<(), RuleError> {
    let v1::ReceiveRequest { queues, groups, .. } = receive;
    let in_range = (1..=SOURCES_MAX).contains(&queues.len());
    ensure(in_range, "queues", "a receive must name 1 to 64 queues")?;
    let in_range = groups.len() <= SOURCES_MAX && (groups.is_empty() || queues.len() == 1);
    ensure(in_range, "groups", "a receive can name at most 64 groups, and only of one queue")?;

    let in_range = receive.max.is_none_or(|max| (1..=JOBS_PER_CALL).contains(&(max as usize)));
    ensure(in_range, "max", "a receive can get 1 to 100 jobs")?;
    ensure(receive.wait_ms <= WAIT_MAX_MS, "wait_ms", "a receive can wait at most 20 seconds")?;

    let is_short = receive.worker.len() <= NAME_MAX && receive.receiver.len() <= NAME_MAX;
    ensure(is_short, "worker", "the names of a worker and a receiver can have at most 255 bytes")?;
    queues.iter().try_for_each(|name| check_queue_name("queues", name))?;
    groups.iter().try_for_each(|name| check_group("groups", name))?;

    ensure(
        receive.sequence == 0 || !receive.receiver.is_empty(),
        "receiver",
        "`sequence` needs a `receiver`",
    )?;
    check_sequence(receive.sequence, receive.last_received)?;
    check_visibility("visibility_ms", receive.visibility_ms)
}

fn check_sequence(sequence: u64, last_received: u64) -> Result<(), RuleError> {
    ensure(last_received < sequence.max(1), "last_received", "it must be below `sequence`")
}

impl ReceiveCall {
    /// `None` if the call has no number. The hash is cryptographic, so that no user can name the
    /// receiver of another.
    fn new(namespace: NamespaceId, user: &str, receiver: &str, sequence: u64) -> Option<Self> {
        let hash = (sequence > 0)
            .then(|| Sha256::digest(format!("{} {} {user}{receiver}", namespace.0, user.len())))?;
        Some(Self { receiver: u64::from_le_bytes(std::array::from_fn(|i| hash[i])), sequence })
    }
}

impl Rule for v1::QueueCancelWaitRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        check_sequence(self.sequence, self.last_received)?;
        ensure(
            (1..=NAME_MAX).contains(&self.receiver.len()),
            "receiver",
            "the name of a receiver must have 1 to 255 bytes",
        )
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::QueueCancelWaitReply, Rejection> {
        let waits = commit.cancel_receiver_waits(&self.receiver);
        if let Some(call) = ReceiveCall::new(
            commit.txn.namespace,
            &commit.txn.principal,
            &self.receiver,
            self.sequence,
        ) {
            commit.release_lost_calls(call, self.last_received);
        }
        Ok(v1::QueueCancelWaitReply { waits, ..Default::default() })
    }
}

impl Machine {
    /// The members, with their boot ids, at which receives without a request id are waiting.
    pub fn members_with_receives(&self) -> Vec<(MemberId, u64)> {
        self.waits.members_with_receives().collect()
    }
}

impl Commit<'_> {
    /// Delivers ready jobs, or waits for one. `kind` wraps the reply for the call that is running:
    /// a receive or an ack.
    pub(super) fn receive_jobs(
        &mut self,
        receive: &v1::ReceiveRequest,
        settled: Vec<v1::SettledReceipt>,
        kind: fn(v1::ReceiveReply) -> CallReply,
    ) -> Result<v1::ReceiveReply, Rejection> {
        let namespace = self.txn.namespace;
        let call =
            ReceiveCall::new(namespace, &self.txn.principal, &receive.receiver, receive.sequence);

        // Only a receiver's newest call counts. It ends the earlier waits, and frees the jobs of
        // replies that never arrived.
        if call.is_some_and(|call| self.is_overtaken(call, &receive.receiver)) {
            return Ok(v1::ReceiveReply { settled, ..Default::default() });
        }
        if !receive.receiver.is_empty() {
            self.cancel_receiver_waits(&receive.receiver);
        }
        if let Some(call) = call {
            self.release_lost_calls(call, receive.last_received);
        }

        // Finished jobs must not keep new ones from beginning.
        let holds_back =
            |name: &String| self.holds_back_new_jobs(&self.object_key::<Queue>(name.as_bytes()));
        if self.m.is_short_of_memory(namespace) && receive.queues.iter().any(holds_back) {
            self.reclaim_for(Tier::Traffic, 0);
        }

        let jobs = self.fill_receive(namespace, receive, call, JOBS_PER_CALL);
        let reply = v1::ReceiveReply { jobs, settled, ..Default::default() };
        if !reply.jobs.is_empty() || receive.wait_ms == 0 {
            return Ok(reply);
        }

        self.check_alone()?;
        let on = self.wait_queues_of(receive)?;

        // An upper bound for the request, the reply so far, and an index entry per queue.
        let bytes =
            (512 + 4 * receive.encoded_len() + 2 * reply.encoded_len() + 256 * on.len()) as u64;
        if !self.reclaim_for(Tier::Request, bytes) {
            // The acknowledgements of the same call must succeed, so it returns without waiting.
            return if reply.settled.is_empty() {
                Err(self.capacity_error(Tier::Request, bytes).into())
            } else {
                Ok(reply)
            };
        }

        let waiting = WaitingReceive {
            receive: receive.clone(),
            reply: kind(reply),
            call,
            term: self.m.position.term,
        };
        self.wait(NewWaiter {
            on,
            rank: 0,
            session: SessionId(0),
            owner: receive.receiver.as_bytes().into(),
            deadline: Some(self.m.stamp.plus(receive.wait_ms)),
            target: WaitTarget::Receive(Arc::new(waiting)),
        });
        // This is a placeholder. The real reply is sent when the wait ends.
        Ok(v1::ReceiveReply::default())
    }

    /// The wait queues for a receive: those of its groups, or else those of its queues. Fails if
    /// one of them is full.
    fn wait_queues_of(&self, receive: &v1::ReceiveRequest) -> Result<Vec<ObjectKey>, RuleError> {
        let queues = receive.queues.iter().map(|name| self.object_key::<Queue>(name.as_bytes()));
        let mut keys: Vec<ObjectKey> = queues.collect();
        if let [queue] = &keys[..]
            && !receive.groups.is_empty()
        {
            keys = receive.groups.iter().map(|group| group_wait_key(queue, group)).collect();
        }
        keys.sort_unstable();
        keys.dedup();

        let limit = self.m.limit(Limit::LockWaiters);
        if let Some(full) = keys.iter().find(|key| self.m.waits.len(key) >= limit) {
            let name = text(full.name());
            let reason =
                format!("too many receivers wait for queue `{name}`: the limit is {limit}");
            let refusal = RuleError::new(RuleErrorCode::Quota, reason);
            return Err(refusal.fact("name", name).fact("limit", limit));
        }
        Ok(keys)
    }

    /// Delivers ready jobs to the receivers in one of a queue's waiting lists.
    ///
    /// Each receiver gets a copy of its payloads, so one commit only serves a portion. The others
    /// are served by the next change of the queue, or ask again when their wait ends.
    pub(super) fn serve_receivers(&mut self, queue: &ObjectKey, wait_key: &ObjectKey) {
        self.meter.charge_reads(1);
        while let Some(number) = self.m.waits.head(wait_key)
            && self.meter.spent() <= self.m.work_portion().min(self.meter.limit)
            && self.has_ready_job(queue)
            && let Some((waiting, waited_ms)) = self.waiting(number)
        {
            // The first worker could often take a whole burst, while the others stay idle.
            let share = self.ready_jobs(queue).div_ceil(self.m.waits.len(wait_key)) as usize;
            let jobs = self.fill_receive(queue.namespace(), &waiting.receive, waiting.call, share);
            if jobs.is_empty() {
                return;
            }
            self.meter.charge(jobs.iter().map(prost::Message::encoded_len).sum());
            self.end_wait(number, Ok(waiting.reply_with(jobs, waited_ms)));
        }
    }

    /// Like `serve_receivers`, for the waiting list of any queue or group.
    pub(crate) fn serve_wait_queue(&mut self, wait_key: &ObjectKey) {
        let name = wait_key.name().split(|byte| *byte == 0).next().unwrap_or_default();
        self.serve_receivers(&ObjectKey::of::<Queue>(wait_key.namespace(), name), wait_key);
    }

    fn waiting(&self, number: WaiterNumber) -> Option<(Arc<WaitingReceive>, u64)> {
        let waiter = self.m.waits.get(number)?;
        let WaitTarget::Receive(waiting) = &waiter.target else { return None };
        Some((waiting.clone(), self.m.stamp.0 - waiter.since.0))
    }

    /// Whether the receiver has made a newer call, which waits or has a job. A member that was
    /// frozen forwards calls that their callers gave up long ago.
    fn is_overtaken(&self, call: ReceiveCall, receiver: &str) -> bool {
        let waits = self
            .m
            .waits
            .of_owner(self.txn.namespace, &OwnerKey::new(receiver.as_bytes(), SessionId(0)));
        let mut waiting = waits.into_iter().filter_map(|number| self.waiting(number)?.0.call);
        waiting.any(|other| other.receiver == call.receiver && other > call)
            || self.m.objects.indexes.jobs.delivered_after(call).next().is_some()
    }

    /// Releases the jobs of a receiver's calls between `last_received` and `call`, whose responses
    /// were lost. Each of these calls has done the same, so only one of them has jobs.
    fn release_lost_calls(&mut self, call: ReceiveCall, last_received: u64) {
        let delivered = self
            .m
            .objects
            .indexes
            .jobs
            .delivered_after(ReceiveCall { sequence: last_received, ..call });
        let lost: Vec<_> = delivered
            .take_while(|(sequence, _)| *sequence < call.sequence)
            .take(JOBS_PER_CALL)
            .collect();
        lost.into_iter().for_each(|(_, id)| self.release_unreceived(id));
    }

    /// Ends the receives that wait at one incarnation of a member and cannot be resumed elsewhere,
    /// as if they had timed out. A caller that is still there simply asks again.
    pub(crate) fn end_receives_at(&mut self, member: MemberId, boot: u64) {
        self.end_receives(self.m.waits.receives_at(member, boot).collect());
    }

    /// Makes every waiting receiver ask again.
    pub(crate) fn end_all_receives(&mut self) {
        self.end_receives(self.m.waits.table.iter().map(|(number, _)| *number).collect());
    }

    /// Ends those of `waits` that are receives, as if they had timed out.
    fn end_receives(&mut self, waits: Vec<WaiterNumber>) {
        for number in waits {
            let Some((waiting, waited_ms)) = self.waiting(number) else { continue };
            self.end_wait(number, Ok(waiting.reply_with(Vec::new(), waited_ms)));
        }
    }

    /// Ends the waits of a receiver as if they had timed out.
    fn cancel_receiver_waits(&mut self, receiver: &str) -> u64 {
        let mut left = 0;
        let receiver = OwnerKey::new(receiver.as_bytes(), SessionId(0));
        for number in self.m.waits.of_owner(self.txn.namespace, &receiver) {
            self.meter.charge_reads(1);
            let Some((waiting, waited_ms)) = self.waiting(number) else { continue };
            // Another user's receiver may have the same name.
            let is_own = self
                .m
                .waits
                .get(number)
                .is_some_and(|waiter| waiter.principal == self.txn.principal);
            if is_own {
                self.end_wait(number, Ok(waiting.reply_with(Vec::new(), waited_ms)));
                left += 1;
            }
        }
        left
    }

    /// Delivers as many ready jobs as the receiver can get, but at most `share`.
    fn fill_receive(
        &mut self,
        namespace: NamespaceId,
        receive: &v1::ReceiveRequest,
        call: Option<ReceiveCall>,
        share: usize,
    ) -> Vec<v1::DeliveredJob> {
        if self.m.holds_deliveries() {
            return Vec::new();
        }

        let wanted = share.min(receive.max.unwrap_or(1) as usize);
        let mut queues: VecDeque<&String> = receive.queues.iter().collect();
        let mut jobs = Vec::new();
        let mut bytes = 0;

        // A queue keeps its place in the line for as long as it has jobs to give.
        while jobs.len() < wanted
            && bytes < REPLY_BYTES_MAX
            && let Some(name) = queues.pop_front()
        {
            let key = ObjectKey::of::<Queue>(namespace, name.as_bytes());
            if let Some(id) = self.next_job(&key, &receive.groups)
                && self.has_capacity_for_delivery(namespace, receive)
                && let Some(job) = self.deliver_job(&key, name, id, receive, call)
            {
                bytes += job.payload.len() + job.payload_bytes.len();
                jobs.push(job);
                if receive.round_robin {
                    queues.push_back(name);
                } else {
                    queues.push_front(name);
                }
            }
        }
        jobs
    }

    /// Whether the memory for a delivery and its end can be reserved. One delivery per namespace is
    /// always possible, or queues that have filled the memory could never drain.
    fn has_capacity_for_delivery(
        &self,
        namespace: NamespaceId,
        receive: &v1::ReceiveRequest,
    ) -> bool {
        self.m.has_capacity(
            namespace,
            Tier::Delivery,
            (DELIVERY_BYTES + receive.worker.len()) as u64,
        ) || self.m.objects.indexes.jobs.leased_in(namespace) == 0
    }

    /// Whether the queue's suspended and woken jobs need the memory that is left: see
    /// `memory_limit.rs`.
    pub(super) fn holds_back_new_jobs(&self, key: &ObjectKey) -> bool {
        let namespace = key.namespace();
        if !self.m.is_short_of_memory(namespace) {
            return false;
        }

        let queued = self.object::<Queue>(key).and_then(|queue| self.jobs_of_queue(queue.number));
        let Some(queued) = queued else { return false };
        let suspended = queued.counts[SLEEPING] + queued.counts[WAITING];
        suspended + queued.halfway[READY] >= self.m.suspended_jobs_max(namespace)
    }

    /// Leases a ready job to a worker, with this commit's revision as the delivery's token.
    fn deliver_job(
        &mut self,
        key: &ObjectKey,
        queue: &str,
        id: JobId,
        receive: &v1::ReceiveRequest,
        call: Option<ReceiveCall>,
    ) -> Option<v1::DeliveredJob> {
        let job_key = id.key(key.namespace());
        let mut job = self.object::<Job>(&job_key)?.clone();

        // The worker's visibility timeout overrides the job's, and that overrides the queue's.
        let of_job = job.options.as_ref().map(|options| options.visibility_ms).filter(|ms| *ms > 0);
        let of_queue = self.queue(key).settings.visibility_ms();
        let visibility_ms = receive.visibility_ms.or(of_job).unwrap_or(of_queue).min(RUN_MAX_MS);
        let now = self.m.stamp;
        let lease = JobLease {
            worker: receive.worker.as_str().into(),
            since: now,
            until: now.plus(visibility_ms),
            run_until: now.plus(RUN_MAX_MS),
            visibility_ms,
            cancel: false,
            progress: "".into(),
            late: None,
            reserve_used: 0,
            cancel_reason: Box::default(),
            unreplayed: Vec::new(),
            unreplayed_waits: Vec::new(),
            is_behind: false,
            call,
        };

        assert!(
            matches!(job.state, JobState::Ready { .. }),
            "job {id} is {}, and cannot be delivered",
            job.state.name()
        );
        assert!(
            job.token < self.at,
            "token {} of job {id} is not newer than {}",
            self.at,
            job.token
        );

        self.count_priority_skip(key, job.rank);
        self.count_for_rate_limits(key, job.tenant());
        job.attempt = job.attempt.saturating_add(1);
        job.token = self.at;
        job.state = JobState::Leased(Arc::new(lease));
        self.m.begin_replay(&job_key, &mut job);
        let delivered = v1::DeliveredJob {
            queue: queue.to_owned(),
            visibility_ms,
            ..self.delivery_message(key, id, &job)
        };

        // A group may allow several jobs in flight, so its next one can become ready now.
        let group = job.group().cloned();
        self.put_object(&job_key, job);
        if let Some(group) = group {
            self.advance_group(key, &group, None);
        }
        Some(delivered)
    }

    /// A job as its worker gets it, without the queue's name and the visibility timeout.
    fn delivery_message(&self, key: &ObjectKey, id: JobId, job: &Job) -> v1::DeliveredJob {
        let (payload, payload_bytes) = text_or_bytes(&job.payload);
        let mut delivered = v1::DeliveredJob {
            id: id.to_string(),
            token: job.token.0,
            payload,
            payload_bytes,
            attempt: job.attempt,
            max_attempts: max_attempts(job, &self.queue(key).settings),
            age_ms: self.m.age().0.saturating_sub(job.enqueued_age.0),
            priority: job.priority(),
            last_error: job.last_error().to_owned(),
            key: job.shown_key().map(str::to_owned),
            ended: self.m.ended_job_message(key.namespace(), job),
            cleanup_queue: self.cleanup_queue(key, job).map(|queue| text(queue.name())),
            step_scope: job.step_scope(key),
            effect_key: job.effect_key(id, self.m),
            ..Default::default()
        };

        if let Some(options) = job.options.as_deref() {
            delivered.group = options.group();
            delivered.tenant = options.tenant();
            delivered.headers = options.headers();
            delivered.traceparent = options.traceparent.to_string();
            delivered.tracestate = options.tracestate.to_string();
        }
        delivered
    }
}
