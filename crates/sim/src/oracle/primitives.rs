//! Checks the promises of the native primitives, using the replies of clients.
//!
//! Every commit has a revision of its own, so the replies of all clients have one order.
//!
//! # What is checked
//!
//! - A counter rises by the sum of all acknowledged additions, and by each unknown one at most
//!   once.
//! - No number of a sequence is issued twice.
//! - A job has one worker at a time, under tokens and attempts that only rise. It is not delivered
//!   after an accepted ack. Jobs of one group are delivered in order.
//! - An effect is marked once.
//! - An idempotency key is granted to one attempt at a time. The first completion determines its
//!   result, and every later caller gets the same bytes. A key that may not be repeated is not
//!   granted again before its attempt was ended, and a late result of that attempt is accepted.
//! - Each confirmed reservation in a pool was confirmed once.
//!
//! Other files check fencing tokens (`grants.rs`), configuration (`configs.rs`), and the lock
//! states of members (`lock_states.rs`).
//!
//! # Requirements
//!
//! Clients add one at a time, and enqueue the jobs of one group with numbers. The world reports
//! every outcome that stays unknown. A key that is reused after its retention (`retention.rs`) is
//! treated as a new key.

use super::add_in_order;
use super::configs::{self, ConfigOracle};
use super::grants::{Grant, GrantOracle, Resource};
use super::leader_tasks::LeaderTaskOracle;
use super::lock_states::{ELECTION, LockStateOracle, SERVICE};
use super::retention::{RetentionOracle, retention_ms};
use std::collections::{BTreeMap, BTreeSet};
use tenure_machine::*;

/// The observed history of a counter that clients only increment by one.
#[derive(Default)]
struct CounterHistory {
    /// The counter's value after each acknowledged addition, by revision.
    seen: BTreeMap<u64, i64>,
    unknown: i64,
}

/// The first and last number that a commit took from a sequence, by revision.
type SequenceRanges = BTreeMap<u64, (u64, u64)>;

/// The observed history of one job.
#[derive(Debug, Default)]
struct JobHistory {
    group: String,
    /// By delivery token: the attempt number, and the call that received the job.
    deliveries: BTreeMap<u64, (u32, u64)>,
    /// The revision after which an ack has ruled out further deliveries.
    acknowledged: Option<u64>,
}

/// The observed history of one idempotency key.
#[derive(Debug, Default)]
struct IdempotencyHistory {
    /// By attempt token: the attempt number, and the call that was granted the attempt.
    granted: BTreeMap<u64, (u32, u64)>,
    /// The result, the attempt that completed it, and the revision at which it was known.
    result: Option<(v1::IdempotencyResult, u64, u64)>,
    /// Whether a new attempt may only start after the previous one was explicitly ended.
    no_retry: bool,
    /// The attempts that a client has asked to abandon without a result.
    freed: BTreeSet<u64>,
    /// Attempts whose completion was refused as fenced, with their results.
    refused: Vec<(u64, v1::IdempotencyResult)>,
}

/// The observed history of one pool.
#[derive(Debug, Default)]
struct PoolHistory {
    /// By hold id: its token, the call that received it, and its quantity.
    granted: BTreeMap<u64, (u64, u64, u64)>,
    /// The final state of each pool hold (reservation) that has ended.
    final_states: BTreeMap<u64, HoldState>,
    returned: u64,
    unknown_confirmed: u64,
    unknown_returned: u64,
}

#[derive(Default)]
pub struct PrimitiveOracle {
    /// The current step of the run.
    pub step: u64,
    grants: GrantOracle,
    lock_states: LockStateOracle,
    configs: ConfigOracle,
    leader_tasks: LeaderTaskOracle,
    retention: RetentionOracle,
    /// Successors named by resigning leaders: the resigned token, the revision, and the successor's
    /// session.
    successors: Vec<(u64, u64, SessionId)>,
    /// The number of resignations for each leader token. A repeated resignation names no successor.
    resigned: BTreeMap<u64, u32>,
    pools: BTreeMap<String, PoolHistory>,
    counters: BTreeMap<String, CounterHistory>,
    numbers: BTreeMap<String, SequenceRanges>,
    jobs: BTreeMap<JobId, JobHistory>,
    /// The history of each idempotency key, by key and generation. A new generation starts when a
    /// record expires.
    once: BTreeMap<(String, usize), IdempotencyHistory>,
    /// Idempotency keys whose work must not be retried automatically.
    no_retry: BTreeSet<String>,
    /// Idempotency keys that had a call with an unknown outcome.
    unknown_keys: BTreeSet<String>,
    /// How many replies were checked.
    pub checked: u64,
}

impl PrimitiveOracle {
    /// Passes a successful call to the checks of its primitive. `number` identifies the call, and
    /// `at` is the revision of its commit.
    pub fn completed(
        &mut self,
        number: u64,
        call: &Call,
        reply: &CallReply,
        at: u64,
    ) -> Result<(), String> {
        self.checked += 1;
        match (call, reply) {
            (
                Call::CounterAdd(add),
                CallReply::CounterAdd(v1::CounterAddReply { counter: Some(counter), .. }),
            ) => self.counted(&add.name, counter.value, at),
            (Call::SequenceNext(next), CallReply::SequenceNext(block)) => {
                self.numbered(&next.name, block.first, block.last + 1, at)
            }

            (_, CallReply::Reserve(held)) => self.pool_history(&held.pool).grant(held, number),
            (Call::ReservationConfirm(hold), CallReply::ReservationConfirm(after)) => {
                self.pool_history(&hold.pool).record_state(hold.id, hold.token, after.state())
            }
            (Call::ReservationCancel(hold), CallReply::ReservationCancel(after)) => {
                self.pool_history(&hold.pool).record_state(hold.id, hold.token, after.state())
            }
            (Call::PoolReturn(amount), _) => {
                self.pool_history(&amount.name).returned += amount.quantity;
                Ok(())
            }

            (Call::IdempotencyBegin(begin), CallReply::IdempotencyBegin(reply)) => {
                self.begun(number, &begin.key, reply, at)
            }
            (Call::IdempotencyComplete(complete), _) => {
                let result = complete.result.clone().unwrap_or_default();
                self.result(&complete.key, result, complete.attempt, at)
            }
            (Call::IdempotencyOnce(once), CallReply::IdempotencyOnce(reply)) => {
                self.effect(number, &once.key, reply, at)
            }

            (_, CallReply::JobReceive(received)) => self.received(number, received),
            (Call::JobAck(ack), CallReply::JobAck(received)) => {
                self.acked(number, ack, received, at)
            }
            // An accepted heartbeat implies that its receipt was the job's current one.
            (Call::JobHeartbeat(beat), _) => self.check_job(job_id(&beat.id)),
            (
                Call::SchedulePause(_)
                | Call::ScheduleResume(_)
                | Call::ScheduleRun(_)
                | Call::ScheduleDelete(_),
                _,
            ) => {
                self.leader_tasks.completed(call, reply, at);
                Ok(())
            }

            _ if configs::key(call).is_some() => self.configs.changed(number, call, reply, at),
            _ => self.check_grant(number, call, reply, at),
        }
    }

    fn pool_history(&mut self, pool: &str) -> &mut PoolHistory {
        self.pools.entry(pool.to_owned()).or_default()
    }

    /// Records a call with an unknown outcome, which may have taken effect or may still do so.
    /// The final checks then allow for both possibilities.
    pub fn outcome_unknown(&mut self, call: &Call) {
        match call {
            Call::CounterAdd(add) => {
                self.counters.entry(add.name.clone()).or_default().unknown += 1
            }
            Call::ReservationConfirm(hold) => {
                let pool_history = self.pool_history(&hold.pool);
                pool_history.unknown_confirmed +=
                    pool_history.granted.get(&hold.id).map_or(0, |(.., quantity)| *quantity);
            }
            Call::PoolReturn(amount) => {
                self.pool_history(&amount.name).unknown_returned += amount.quantity
            }

            Call::ScheduleResume(_) | Call::ScheduleRun(_) => {
                self.leader_tasks.outcome_unknown(call)
            }
            Call::IdempotencyBegin(v1::IdempotencyBeginRequest { key, .. })
            | Call::IdempotencyHeartbeat(v1::IdempotencyHeartbeatRequest { key, .. })
            | Call::IdempotencyComplete(v1::IdempotencyCompleteRequest { key, .. })
            | Call::IdempotencyFail(v1::IdempotencyFailRequest { key, .. })
            | Call::IdempotencyReconcile(v1::IdempotencyReconcileRequest { key, .. }) => {
                self.unknown_keys.insert(key.clone());
            }
            Call::ConfigPublish(v1::ConfigPublishRequest { key, .. })
            | Call::ConfigRollback(v1::ConfigRollbackRequest { key, .. }) => {
                self.configs.outcome_unknown(key)
            }
            _ => {}
        }
    }

    /// Records that a schedule tick was accepted. `at` is the revision of its commit.
    pub fn ticked(&mut self, tick: &ScheduleTick, at: u64) -> Result<(), String> {
        self.leader_tasks.ticked(tick, at)
    }

    /// Records a call that a client is about to make. It may take effect before its reply arrives,
    /// so the checks must allow for it from now on.
    pub fn called(&mut self, call: &Call) {
        match call {
            Call::LockRelease(release) => {
                self.may_end(lock(release.name.as_bytes()), release.token);
                if release.name == ELECTION {
                    *self.resigned.entry(release.token).or_default() += 1;
                    self.lock_states.record_successor(SessionId(release.to()));
                }
            }
            Call::LockForceRelease(force) => {
                self.may_end(lock(force.name.as_bytes()), force.expected_token)
            }

            Call::ServiceRegister(register) => {
                self.may_end(instance(&register.instance), register.replace_token());
                self.grants.requested(instance(&register.instance), SessionId(register.session));
            }
            Call::ServiceDeregister(request) => {
                self.may_end(instance(&request.instance), request.token())
            }

            // With `Ask`, an unknown outcome blocks the key, until one of the next two calls frees
            // it.
            Call::IdempotencyBegin(begin) if begin.on_unknown() == v1::OnUnknown::Ask => {
                self.no_retry.insert(begin.key.clone());
            }
            Call::IdempotencyFail(v1::IdempotencyFailRequest { key, attempt, .. })
            | Call::IdempotencyReconcile(v1::IdempotencyReconcileRequest {
                key,
                attempt: Some(attempt),
                ..
            }) => {
                self.once(key, *attempt).freed.insert(*attempt);
            }
            Call::ConfigPublish(publish) => self.configs.called(publish),
            _ => {}
        }
    }

    fn may_end(&mut self, resource: Resource, token: u64) {
        if resource.0 == LOCK {
            self.lock_states.may_end(&resource.1, token);
        }
        self.grants.may_end(resource, token, self.step);
    }

    /// Records a call that was rejected and had no effect.
    pub fn refused(&mut self, call: &Call, reason: &Rejection) {
        if let Call::IdempotencyComplete(complete) = call
            && let Rejection::Refused(refusal) = reason
            && refusal.code == RuleErrorCode::Fenced
        {
            let result = complete.result.clone().unwrap_or_default();
            self.once(&complete.key, complete.attempt).refused.push((complete.attempt, result));
        }
    }

    /// Records a successful write that was guarded by this lock and token.
    pub fn guarded(&mut self, name: &[u8], token: Revision, at: u64) -> Result<(), String> {
        self.grants.token_used(lock(name), token.0, at, "a guarded write");
        if at > token.0 {
            Ok(())
        } else {
            Err(format!("a write at {at} was guarded by the later token {token}"))
        }
    }

    /// Records that a session no longer existed at revision `at`.
    pub fn session_ended(&mut self, session: SessionId, at: u64) {
        self.grants.session_ended(session, at, self.step);
    }

    /// Checks the current state of a member.
    pub fn inspect(&mut self, machine: &Machine) -> Result<(), String> {
        self.lock_states.inspect(machine)?;
        self.leader_tasks.inspect(machine, SERVICE)?;
        self.retention.inspect(machine)?;
        self.configs.inspect(machine)
    }

    /// Runs the final checks, on a member that has applied the whole log.
    pub fn finish(&self, machine: &Machine) -> Result<(), String> {
        self.check_counters(machine)?;
        self.groups_in_order()?;
        self.grants.check()?;
        self.configs.finish(machine)?;
        self.leader_tasks.finish()?;
        self.lock_states.finish()?;

        // A call with an unknown outcome could explain any refusal of its key.
        for ((key, _), once) in &self.once {
            if !self.unknown_keys.contains(key) {
                check_refused(key, once, |attempt| self.retention.is_over(key, attempt))?;
            }
        }

        self.check_successors()?;
        for (name, pool_history) in &self.pools {
            let pool = machine.object::<Pool>(NamespaceId::DEFAULT, name.as_bytes());
            pool_history.check(name, pool.map_or(0, |pool| pool.confirmed))?;
        }
        Ok(())
    }

    /// Checks that each counter has every acknowledged addition, and each unknown one at most once.
    fn check_counters(&self, machine: &Machine) -> Result<(), String> {
        for (name, count) in &self.counters {
            let value = machine
                .object::<Counter>(NamespaceId::DEFAULT, name.as_bytes())
                .map_or(0, |counter| counter.value);
            let acknowledged = count.seen.len() as i64;
            if value < acknowledged || value > acknowledged + count.unknown {
                return Err(format!(
                    "counter {} is {value} after {acknowledged} acknowledged additions and {} \
                     unknown ones",
                    name, count.unknown
                ));
            }
        }
        Ok(())
    }

    /// Checks that a leader that resigned exactly once was followed by the successor that it chose.
    fn check_successors(&self) -> Result<(), String> {
        for (token, at, session) in
            self.successors.iter().filter(|(token, ..)| self.resigned.get(token) == Some(&1))
        {
            if self.lock_states.leaders.get(at).is_some_and(|leader| leader != session) {
                let leaders = &self.lock_states.leaders;
                return Err(format!(
                    "session {session} was to lead under {at} after {token}: {leaders:?}"
                ));
            }
        }
        Ok(())
    }

    // ---- Locks, instances ----

    /// Reports a call about a lock or an instance to the grant oracle, as a grant or a use of a
    /// token.
    fn check_grant(
        &mut self,
        number: u64,
        call: &Call,
        reply: &CallReply,
        at: u64,
    ) -> Result<(), String> {
        let mode = |mode: i32, count, of| match v1::LockMode::try_from(mode) {
            Ok(v1::LockMode::Shared) => HoldMode::Shared,
            Ok(v1::LockMode::Permits) => HoldMode::Permits(Permits { count, of }),
            _ => HoldMode::Exclusive,
        };

        match (call, reply) {
            (Call::LockAcquire(request), CallReply::LockAcquire(reply)) => {
                // Only a reentrant lock's owner may receive the same grant in several calls, so
                // otherwise treat each call as a separate owner.
                let owner = if request.reentrant {
                    request.owner_id.clone()
                } else {
                    format!("call {number}")
                };
                let mode = mode(request.mode, request.permits, request.of);
                let grant = Grant {
                    owner,
                    mode,
                    slots: reply.slots.clone(),
                    ..self.exclusive_grant(number, reply.session)
                };
                self.grants.granted(lock(request.name.as_bytes()), reply.token, grant)
            }
            (Call::LockAcquireMany(request), CallReply::LockAcquireMany(reply)) => {
                for part in &reply.locks {
                    let item = request.locks.iter().find(|item| item.name == part.name);
                    let item = item.ok_or_else(|| {
                        format!("{} was granted without being requested", part.name)
                    })?;

                    let mode = mode(item.mode, item.permits, item.of);
                    let owner = format!("call {number}");
                    let grant = Grant {
                        owner,
                        mode,
                        slots: part.slots.clone(),
                        ..self.exclusive_grant(number, reply.session)
                    };
                    self.grants.granted(lock(part.name.as_bytes()), reply.token, grant)?;
                }
                Ok(())
            }
            (Call::ServiceRegister(register), CallReply::ServiceRegister(registered)) => {
                let grant = self.exclusive_grant(number, register.session);
                self.grants.granted(instance(&register.instance), registered.token, grant)
            }
            _ => {
                self.record_token_use(call, reply, at);
                Ok(())
            }
        }
    }

    /// Records that a call used or ended a token at revision `at`. The final checks verify that the
    /// token was valid then.
    fn record_token_use(&mut self, call: &Call, reply: &CallReply, at: u64) {
        match (call, reply) {
            (Call::LockPublish(publish), _) => {
                self.grants.token_used(
                    lock(publish.name.as_bytes()),
                    publish.token,
                    at,
                    "a publication",
                );
            }
            (Call::LockRelease(release), CallReply::LockRelease(reply)) => {
                // A release may hand the lock to a chosen session. 0 means that it names none.
                if release.to() != 0 {
                    self.successors.push((release.token, at, SessionId(release.to())));
                }
                let lock = lock(release.name.as_bytes());
                // A reentrant lock stays held until its last release.
                match reply.depth {
                    0 => self.grants.ended(lock, release.token, at),
                    _ => self.grants.token_used(lock, release.token, at, "a release"),
                }
            }
            (
                Call::LockForceRelease(force),
                CallReply::LockForceRelease(v1::LockForceReleaseReply { taken: 1.., .. }),
            ) => {
                self.grants.revoked(lock(force.name.as_bytes()), force.expected_token, at);
            }
            (Call::LockResize(resize), CallReply::LockResize(reply)) => {
                self.lock_states.resized(at, reply.before, resize.of)
            }

            // Undoing a drain is accepted even for a deregistered instance, because the service
            // remembers the drain.
            (Call::ServiceDrain(v1::ServiceDrainRequest { undo: true, .. }), _) => {}
            (
                Call::ServiceHeartbeat(v1::ServiceHeartbeatRequest { instance: id, token, .. }),
                _,
            )
            | (Call::ServiceDrain(v1::ServiceDrainRequest { instance: id, token, .. }), _) => {
                self.grants.token_used(
                    instance(id),
                    token.unwrap_or(0),
                    at,
                    "a report about an instance",
                );
            }
            (
                Call::ServiceDeregister(request),
                CallReply::ServiceDeregister(v1::ServiceDeregisterReply {
                    deregistered: true, ..
                }),
            ) => self.grants.ended(instance(&request.instance), request.token(), at),
            _ => {}
        }
    }

    /// A grant to a single holder.
    fn exclusive_grant(&self, call: u64, session: u64) -> Grant {
        Grant {
            call,
            session: SessionId(session),
            owner: String::new(),
            mode: HoldMode::Exclusive,
            slots: Vec::new(),
            observed_at: self.step,
        }
    }

    // ---- Counters ----

    fn counted(&mut self, name: &str, value: i64, at: u64) -> Result<(), String> {
        let seen = &mut self.counters.entry(name.into()).or_default().seen;
        let is_in_order = add_in_order(seen, at, value, |a, b| a < b);
        if !is_in_order {
            return Err(format!("counter {name} is {value} at {at}, among {seen:?}"));
        }
        Ok(())
    }

    fn numbered(&mut self, name: &str, from: u64, to: u64, at: u64) -> Result<(), String> {
        let given = self.numbers.entry(name.into()).or_default();
        let is_in_order = add_in_order(given, at, (from, to), |(_, end), (start, _)| end <= start);
        if !is_in_order || from >= to {
            return Err(format!("sequence {name} gives {from} to {to} at {at}, among {given:?}"));
        }
        Ok(())
    }

    // ---- Queues ----

    fn acked(
        &mut self,
        call: u64,
        ack: &v1::AckRequest,
        received: &v1::ReceiveReply,
        at: u64,
    ) -> Result<(), String> {
        for (receipt, settled) in ack.receipts.iter().zip(&received.settled) {
            if settled.error.is_none() {
                // An ack without `receive` is part of a larger transaction here, so it needs the
                // newest receipt. One by itself may be late.
                self.acknowledged(
                    job_id(&receipt.id),
                    if ack.receive.is_some() { at } else { receipt.token },
                )?;
            }
        }
        self.received(call, received)
    }

    fn received(&mut self, call: u64, received: &v1::ReceiveReply) -> Result<(), String> {
        for job in &received.jobs {
            let id = job_id(&job.id);
            self.leader_tasks.delivered(id, job)?;
            let seen = self.jobs.entry(id).or_default();
            seen.group = job.group.clone();
            let before = seen.deliveries.insert(job.token, (job.attempt, call));
            if let Some(before) = before.filter(|before| *before != (job.attempt, call)) {
                return Err(format!(
                    "delivery {} of job {id} was received by {before:?} and by ({}, {call})",
                    job.token, job.attempt
                ));
            }
            self.check_job(id)?;
        }
        Ok(())
    }

    fn acknowledged(&mut self, id: JobId, at: u64) -> Result<(), String> {
        let seen = self.jobs.entry(id).or_default();
        seen.acknowledged = Some(seen.acknowledged.map_or(at, |known| known.min(at)));
        self.check_job(id)
    }

    /// Checks that a job's attempt numbers increase with its tokens, and that no delivery follows
    /// its ack.
    fn check_job(&self, id: JobId) -> Result<(), String> {
        let Some(seen) = self.jobs.get(&id) else { return Ok(()) };
        let attempts: Vec<u32> = seen.deliveries.values().map(|(attempt, _)| *attempt).collect();
        let last = seen.deliveries.last_key_value().map_or(0, |(token, _)| *token);
        if attempts.is_sorted_by(|a, b| a < b) && seen.acknowledged.is_none_or(|at| last <= at) {
            return Ok(());
        }
        Err(format!("job {id:?} was delivered wrongly: {seen:?}"))
    }

    /// Checks that, within a group, all deliveries of a job precede those of the next job.
    fn groups_in_order(&self) -> Result<(), String> {
        let mut last: BTreeMap<&str, (JobId, u64)> = BTreeMap::new();
        for (id, job) in self.jobs.iter().filter(|(_, job)| !job.group.is_empty()) {
            let group = &job.group;
            let Some((first, _)) = job.deliveries.first_key_value() else { continue };
            let newest = job.deliveries.last_key_value().map_or(0, |(token, _)| *token);

            let previous = last.insert(group, (*id, newest));
            if let Some((before, token)) = previous
                && token > *first
            {
                return Err(format!(
                    "of group {group} job {id:?} was delivered at {first}, job {before:?} at \
                     {token}"
                ));
            }
        }
        Ok(())
    }

    // ---- Idempotency ----

    /// The history of the idempotency key's generation that an attempt belongs to. A new generation
    /// starts when the key's record expires.
    fn once(&mut self, key: &str, attempt: u64) -> &mut IdempotencyHistory {
        let generation = self.retention.generation(key, attempt);
        let no_retry = self.no_retry.contains(key);
        self.once
            .entry((key.to_owned(), generation))
            .or_insert(IdempotencyHistory { no_retry, ..IdempotencyHistory::default() })
    }

    fn grant(&mut self, call: u64, key: &str, attempt: u64, attempt_no: u32) -> Result<(), String> {
        let once = self.once(key, attempt);
        let before = once.granted.insert(attempt, (attempt_no, call));
        if before.is_some_and(|before| before != (attempt_no, call)) {
            return Err(format!("attempt {attempt} of {key} was granted twice"));
        }
        check_once(key, once)
    }

    fn begun(
        &mut self,
        call: u64,
        key: &str,
        reply: &v1::IdempotencyBeginReply,
        at: u64,
    ) -> Result<(), String> {
        use v1::idempotency_begin_reply::Result::{Granted, Replay};
        match &reply.result {
            Some(Granted(granted)) => self.grant(call, key, granted.attempt, granted.attempt_no),
            Some(Replay(replay)) => {
                // A retention runs in log time, but `finished_ms` includes the outages.
                let left = replay.retention_remaining_ms;
                if !(1..=retention_ms(key)).contains(&left) {
                    return Err(format!("{key} is replayed with {left} ms of its retention left"));
                }
                let result = replay.result.clone().unwrap_or_default();
                self.result(key, result, replay.attempt, at.max(replay.attempt))
            }
            _ => Ok(()),
        }
    }

    /// Checks an `IdempotencyOnce` reply by treating it as a single attempt, whose result is the
    /// note that the first caller attached.
    fn effect(
        &mut self,
        call: u64,
        key: &str,
        reply: &v1::IdempotencyOnceReply,
        at: u64,
    ) -> Result<(), String> {
        let Some(record) = &reply.record else { return Err("a response without a record".into()) };
        if !reply.already_done {
            self.grant(call, key, record.attempt, 1)?;
        }
        let result = v1::IdempotencyResult { body: record.note.clone(), ..Default::default() };
        self.result(key, result, record.attempt, at)
    }

    fn result(
        &mut self,
        key: &str,
        result: v1::IdempotencyResult,
        attempt: u64,
        at: u64,
    ) -> Result<(), String> {
        let once = self.once(key, attempt);
        let first = once.result.get_or_insert((result.clone(), attempt, at));
        if (&first.0, first.1) != (&result, attempt) {
            return Err(format!(
                "key {key} has result {result:?} of attempt {attempt}, and had {first:?}"
            ));
        }
        first.2 = first.2.min(at);
        check_once(key, once)
    }
}

const LOCK: &str = "lock";

fn lock(name: &[u8]) -> Resource {
    (LOCK, name.to_vec())
}

fn instance(id: &str) -> Resource {
    ("instance", format!("{SERVICE}/{id}").into_bytes())
}

impl PoolHistory {
    fn grant(&mut self, held: &v1::ReserveReply, call: u64) -> Result<(), String> {
        let grant = (held.token, call, held.quantity);
        let tokens_rise =
            add_in_order(&mut self.granted, held.id, grant, |(a, ..), (b, ..)| a <= b);
        if !tokens_rise {
            return Err(format!("a hold was granted to call {call}: {held:?}, among {self:?}"));
        }
        Ok(())
    }

    /// Records the reported state of a pool hold (reservation), and checks that it never changes
    /// afterwards.
    fn record_state(&mut self, id: u64, token: u64, state: HoldState) -> Result<(), String> {
        let Some(granted) = self.granted.get(&id) else { return Ok(()) };
        let known = self.final_states.insert(id, state);
        if known.is_some_and(|known| known != state) || granted.0 != token {
            return Err(format!(
                "hold {id} under {token} became {known:?} and {state:?} after {granted:?}"
            ));
        }
        Ok(())
    }

    fn check(&self, name: &str, confirmed: u64) -> Result<(), String> {
        let is_confirmed = |id: &u64| self.final_states.get(id) == Some(&HoldState::Confirmed);
        let pool_history = self.granted.iter().filter(|(id, _)| is_confirmed(id));
        let acknowledged: u64 = pool_history.map(|(_, (.., quantity))| quantity).sum();
        let least = acknowledged.saturating_sub(self.returned + self.unknown_returned);
        let most = (acknowledged + self.unknown_confirmed).saturating_sub(self.returned);
        if (least..=most).contains(&confirmed) {
            return Ok(());
        }
        Err(format!("of pool {name} {confirmed} are confirmed after {self:?}"))
    }
}

fn job_id(id: &str) -> JobId {
    JobId::parse(id).expect("the id of a job")
}

/// Checks that an idempotent attempt's completion was refused only if another attempt or result had
/// superseded it.
fn check_refused(
    key: &str,
    once: &IdempotencyHistory,
    is_over: impl Fn(u64) -> bool,
) -> Result<(), String> {
    for (attempt, result) in &once.refused {
        let later = once.granted.range(attempt + 1..).next().is_some();
        let other =
            once.result.as_ref().is_some_and(|known| (&known.0, known.1) != (result, *attempt));
        if !later && !other && !is_over(*attempt) && !once.freed.contains(attempt) {
            return Err(format!(
                "the result of attempt {attempt} of {key} was refused, and nothing had replaced \
                 it: {once:?}"
            ));
        }
    }
    Ok(())
}

/// Checks that attempts are numbered in order, and that none is granted once there is a result.
fn check_once(key: &str, once: &IdempotencyHistory) -> Result<(), String> {
    let followed = once.granted.keys().rev().skip(1);
    if let Some(attempt) =
        followed.clone().find(|attempt| once.no_retry && !once.freed.contains(attempt))
    {
        return Err(format!(
            "attempt {attempt} of {key} must not be repeated, but was followed by another one: \
             {once:?}"
        ));
    }
    let numbers: Vec<u32> = once.granted.values().map(|(number, _)| *number).collect();
    let newest = once.granted.last_key_value().map_or(0, |(token, _)| *token);
    let late = once.result.as_ref().is_some_and(|(_, attempt, _)| newest > *attempt);
    if numbers.is_sorted_by(|a, b| a < b) && !late {
        return Ok(());
    }
    Err(format!("key {key} was granted wrongly: {once:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_that_is_refused_and_an_attempt_that_is_followed_are_noticed() {
        let result = v1::IdempotencyResult { body: "one".into(), ..Default::default() };
        let mut once = IdempotencyHistory {
            no_retry: true,
            refused: vec![(7, result.clone())],
            ..IdempotencyHistory::default()
        };
        once.granted.insert(7, (1, 1));
        assert!(check_once("k", &once).is_ok());
        assert!(check_refused("k", &once, |_| false).is_err());
        assert!(check_refused("k", &once, |_| true).is_ok(), "its retention had ended");
        once.result = Some((result, 7, 9));
        assert!(check_refused("k", &once, |_| false).is_err(), "it was accepted");
        once.granted.insert(11, (2, 2));
        assert!(check_refused("k", &once, |_| false).is_ok(), "another has followed");
        once.result = None;
        assert!(check_once("k", &once).is_err(), "which is forbidden");
        once.freed.insert(7);
        assert!(check_once("k", &once).is_ok());
    }

    #[test]
    fn a_reservation_that_is_confirmed_and_cancelled_is_noticed() {
        let held = v1::ReserveReply { id: 1, token: 3, quantity: 2, ..Default::default() };
        let mut pool_history = PoolHistory::default();
        pool_history.grant(&held, 1).unwrap();
        assert!(pool_history.grant(&held, 2).is_err(), "one hold, two callers");
        pool_history.record_state(1, 3, HoldState::Confirmed).unwrap();
        assert!(pool_history.check("p", 2).is_ok());
        assert!(pool_history.check("p", 0).is_err(), "it was lost");
        assert!(pool_history.check("p", 4).is_err(), "it was confirmed twice");
        assert!(pool_history.record_state(1, 3, HoldState::Cancelled).is_err());
    }

    #[test]
    fn numbers_given_twice_and_lost_additions_are_noticed() {
        let mut all = PrimitiveOracle::default();
        assert!(all.numbered("s", 1, 4, 10).is_ok());
        assert!(all.numbered("s", 4, 5, 12).is_ok());
        assert!(all.numbered("s", 3, 6, 13).is_err());
        assert!(all.counted("c", 1, 10).is_ok());
        assert!(all.counted("c", 1, 11).is_err());
    }

    fn job(revision: u64, token: u64, attempt: u32) -> v1::ReceiveReply {
        let id = format!("{revision}-0");
        let group = "g".to_owned();
        let job = v1::DeliveredJob { id, token, attempt, group, ..Default::default() };
        v1::ReceiveReply { jobs: vec![job], ..Default::default() }
    }

    #[test]
    fn a_job_delivered_twice_or_after_its_ack_is_noticed() {
        let mut all = PrimitiveOracle::default();
        assert!(all.received(1, &job(5, 7, 1)).is_ok());
        assert!(all.received(2, &job(5, 7, 1)).is_err(), "one delivery, two receivers");
        let mut all = PrimitiveOracle::default();
        all.received(1, &job(5, 7, 1)).unwrap();
        all.acknowledged(JobId { revision: 5, index: 0 }, 7).unwrap();
        assert!(all.received(2, &job(5, 9, 2)).is_err(), "it was done");
        let mut all = PrimitiveOracle::default();
        all.received(1, &job(5, 8, 1)).unwrap();
        all.received(2, &job(6, 7, 1)).unwrap();
        assert!(
            all.groups_in_order().is_err(),
            "the second job of a group was delivered before the first"
        );
    }

    #[test]
    fn a_second_result_and_a_late_grant_are_noticed() {
        let result = |text: &str| v1::IdempotencyResult { body: text.into(), ..Default::default() };
        let mut all = PrimitiveOracle::default();
        all.result("k", result("one"), 7, 9).unwrap();
        assert!(all.result("k", result("two"), 7, 10).is_err());
        let mut once = IdempotencyHistory {
            result: Some((result("one"), 7, 9)),
            ..IdempotencyHistory::default()
        };
        once.granted.insert(11, (2, 1));
        assert!(check_once("k", &once).is_err());
    }
}
