//! The end of a delivery: the job is done, is delivered again, or is dead.

use std::sync::Arc;

use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::calls::{Call, CallReply};
use crate::entry::codec;
use crate::entry::command::{JobId, Receipt};
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode, ensure, text_or_bytes_field};
use crate::entry::texts;
use crate::release::Feature;
use crate::rules::calls::Rule;
use crate::rules::memory_limit::SMALL_BYTES;
use crate::rules::queues::job::{
    DELAY_MAX_MS, JOBS_PER_CALL, PAYLOAD_START_BYTES, check_visibility, job_id, max_attempts,
};
use crate::rules::queues::ordering::Placement;
use crate::rules::queues::receive::{COST, check_receive};
use crate::rules::queues::settings::AttemptOutcome;
use crate::rules::reasons::remove_url_secrets;
use crate::state::Machine;
use crate::tables::keys::Cost;
use crate::tables::memory::Tier;
use crate::tables::schema::{
    BACKOFF, CANCELLED, CleanupCause, CleanupLink, DEAD, DONE, DeliveryOutcome,
    JOB_RESULT_RESERVED_BYTES, Job, JobEnd, JobLease, JobState, LEASED, LateReport, ObjectKey,
    PAST_BYTES, PastDelivery, PauseCause, Queue, WAITING, job_state_name,
};
use crate::types::*;

/// The pause before a released job is delivered again. It doubles with each consecutive release, up
/// to a minute.
const RELEASE_PAUSE_FIRST_MS: u64 = 1_000;
const RELEASE_PAUSE_MAX_MS: u64 = 60_000;
/// The pause of a job whose step needs a decision. The decision ends it, but a new release of the
/// worker may settle or drop the step too.
const DECISION_PAUSE_MS: u64 = 10 * 60_000;
/// How many past deliveries a job remembers.
const PAST_MAX: usize = 32;
/// The limit in bytes for a stored reason or error.
const ERROR_BYTES_MAX: usize = 1_024;
/// The estimated size of the error that is returned for a stale receipt.
const ERROR_REPLY_BYTES: u64 = 512;
/// The limit in bytes for a job's result and for its progress report.
const RESULT_MAX: usize = 16 << 10;

impl Receipt {
    pub(super) fn new(field: &str, id: &str, token: u64) -> Result<Self, RuleError> {
        ensure(token > 0, "token", "specify the token of the delivery")?;
        Ok(Self { id: job_id(field, id)?, token: Revision(token) })
    }
}

/// The end of a delivery that does not finish the job.
struct DeliveryEnd<'a> {
    how: DeliveryOutcome,
    error: &'a str,
    /// The delay before the next delivery. If `None`, the backoff determines it.
    delay_ms: Option<u64>,
    /// The reason for that delay.
    cause: PauseCause,
    dead: bool,
    /// Whether the handler's code is the reason why the job is dead.
    is_mistake: bool,
    /// Whether the handler is still running.
    abandoned: bool,
    /// Whether the handler has postponed the job, which then lets the waiting jobs go first.
    yields: bool,
}

impl<'a> DeliveryEnd<'a> {
    fn new(how: DeliveryOutcome, error: &'a str, delay_ms: Option<u64>) -> Self {
        let cause = if how.uses_attempt() { PauseCause::Backoff } else { PauseCause::Snooze };
        Self {
            how,
            error: truncate(error),
            delay_ms,
            cause,
            dead: false,
            is_mistake: false,
            abandoned: false,
            yields: false,
        }
    }
}

/// How a job is finished.
#[derive(Clone, Copy)]
pub(super) enum JobOutcome<'a> {
    /// The job succeeded, with this result.
    Done(&'a [u8]),
    /// The job succeeded, but its result is lost.
    DoneWithoutResult,
    /// The job is dead, but its work has not failed: it needs a fix or a person, and no cleanup.
    Stuck(&'a str),
    AttemptsSpent,
    Rejected,
    Expired,
    Cancelled(&'a str),
}

impl JobOutcome<'_> {
    fn is_dead(self) -> bool {
        matches!(self, Self::Stuck(_) | Self::AttemptsSpent | Self::Rejected | Self::Expired)
    }

    fn cleanup_cause(self) -> Option<CleanupCause> {
        match self {
            Self::Done(_) | Self::DoneWithoutResult | Self::Stuck(_) => None,
            Self::AttemptsSpent => Some(CleanupCause::AttemptsSpent),
            Self::Rejected => Some(CleanupCause::Rejected),
            Self::Expired => Some(CleanupCause::Expired),
            Self::Cancelled(_) => Some(CleanupCause::Cancelled),
        }
    }
}

impl Rule for v1::AckRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        let is_few = (1..=JOBS_PER_CALL).contains(&self.receipts.len());
        ensure(is_few, "receipts", "a call must settle 1 to 100 receipts")?;
        for receipt in &self.receipts {
            Receipt::new("receipts.id", &receipt.id, receipt.token)?;
            let result =
                text_or_bytes_field("receipts.result", &receipt.result, &receipt.result_bytes)?;
            ensure(
                result.len() <= RESULT_MAX,
                "receipts.result",
                "a result can have at most 16,384 bytes",
            )?;
        }
        self.receive.as_ref().map_or(Ok(()), |receive| check_receive("receive.", receive))
    }

    fn may_wait(&self) -> bool {
        self.receive.as_ref().is_some_and(Rule::may_wait)
    }

    fn without_request_id(&mut self, remaining_ms: Option<u64>, random: u64) {
        self.receive
            .iter_mut()
            .for_each(|receive| receive.without_request_id(remaining_ms, random));
    }

    fn on_disconnect(&self) -> Option<Call> {
        self.receive.as_ref()?.on_disconnect()
    }

    fn cost(&self, _: &Machine, _: NamespaceId) -> Cost {
        // In the worst case, the reply contains an error for every receipt.
        let settled = ERROR_REPLY_BYTES * self.receipts.len() as u64;
        let Cost { keys, bytes } =
            if self.receive.is_some() { COST } else { Cost { keys: 10, bytes: 0 } };
        Cost { keys, bytes: bytes + settled }
    }

    /// Acknowledges jobs, and then receives the next ones if the caller asks for that.
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ReceiveReply, Rejection> {
        // Free memory for the results first: that may remove finished jobs and their queues.
        let unreserved_bytes = |receipt: &v1::JobReceipt| {
            (receipt.result.len() + receipt.result_bytes.len())
                .saturating_sub(JOB_RESULT_RESERVED_BYTES)
        };
        let needed: usize = self.receipts.iter().map(unreserved_bytes).sum();
        if needed > 0 {
            commit.reclaim_for(Tier::Data, needed as u64);
        }

        // With `each`, a stale receipt gets its own error, and the others still count.
        let mut settled = Vec::with_capacity(self.receipts.len());
        let mut touched = Vec::new();
        let mut first_refusal = None;
        for receipt in &self.receipts {
            let (again, error) = match commit.ack_job(receipt, &mut touched) {
                Ok(again) => (again, None),
                Err(refusal) if self.each => {
                    let error = stale(&refusal);
                    first_refusal.get_or_insert(refusal);
                    (false, Some(error))
                }
                Err(refusal) => return Err(refusal.into()),
            };
            let value_unread = error.is_none() && commit.has_died_of_unread_value(&receipt.id);
            settled.push(v1::SettledReceipt { id: receipt.id.clone(), again, error, value_unread });
        }

        // A call that achieves nothing at all fails as a whole.
        if let Some(refusal) = first_refusal
            && self.receive.is_none()
            && settled.iter().all(|settled| settled.error.is_some())
        {
            return Err(refusal.into());
        }

        // Workers that already wait get the newly ready jobs before this caller does.
        touched.sort_unstable();
        touched.dedup();
        for (key, group) in &touched {
            commit.serve_queue(key, group.as_deref());
        }
        match &self.receive {
            Some(receive) => commit.receive_jobs(receive, settled, CallReply::JobAck),
            None => Ok(v1::ReceiveReply { settled, ..Default::default() }),
        }
    }
}

/// The per-receipt error in a batch ack. Only stale receipts are rejected individually.
fn stale(refusal: &RuleError) -> v1::Error {
    v1::Error {
        code: "FENCED".to_owned(),
        message: texts::STALE_RECEIPT.to_owned(),
        outcome: v1::Outcome::NotApplied.into(),
        facts: refusal
            .facts
            .iter()
            .map(|(name, value)| (name.to_string(), value.to_string()))
            .collect(),
        ..Default::default()
    }
}

impl Rule for v1::NackRequest {
    const ONLY_FINALIZES: bool = true;

    fn normalize(&mut self) -> Result<(), RuleError> {
        remove_url_secrets(&mut self.reason);
        Ok(())
    }

    fn check(&self) -> Result<(), RuleError> {
        let is_soon = self.delay_ms.is_none_or(|ms| ms <= DELAY_MAX_MS);
        ensure(is_soon, "delay_ms", "a delay can be at most 366 days")?;
        Receipt::new("id", &self.id, self.token).map(drop)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::MoveReply, Rejection> {
        let receipt = Receipt::new("id", &self.id, self.token)?;
        if self.unconfirmed
            && let Some(job) = commit.report_late(&receipt, LateReport::Unconfirmed)
        {
            commit.serve_queue(&commit.queue_of(&job), job.group().map(|group| &**group));
            return Ok(move_reply(
                if job.state.index() == LEASED { LEASED } else { DEAD },
                0,
                job.attempt,
            ));
        }

        // A worker may take a refusal that only a decision can lift for a failure of its handler.
        let (job, _) = commit.leased_job(&receipt)?;
        let is_stopped = commit.m.has(Feature::Patches) && job.step_change().is_some();
        let needs_decision = is_stopped || (job.has_refused_once() && !self.dead);
        if needs_decision && !self.unconfirmed && !self.abandoned {
            let delay_ms = Some(DECISION_PAUSE_MS);
            let end = DeliveryEnd::new(DeliveryOutcome::Released, &self.reason, delay_ms);
            return commit.report_end(&receipt, DeliveryEnd { cause: PauseCause::Decision, ..end });
        }

        let how =
            if self.unconfirmed { DeliveryOutcome::Unconfirmed } else { DeliveryOutcome::Failed };
        let end = DeliveryEnd::new(how, &self.reason, self.delay_ms);
        commit.report_end(
            &receipt,
            DeliveryEnd {
                dead: self.dead,
                is_mistake: self.mistake,
                abandoned: self.abandoned,
                ..end
            },
        )
    }
}

impl Rule for v1::JobReleaseRequest {
    const ONLY_FINALIZES: bool = true;

    fn normalize(&mut self) -> Result<(), RuleError> {
        remove_url_secrets(&mut self.reason);
        Ok(())
    }

    fn check(&self) -> Result<(), RuleError> {
        ensure(self.delay_ms() <= DELAY_MAX_MS, "delay_ms", "a delay can be at most 366 days")?;

        let has_other_pause = self.stopping || self.delay_ms.is_some() || self.awaits_decision;
        let reason = "it cannot be combined with `stopping`, `delay_ms` or `awaits_decision`";
        ensure(!(self.suspend && has_other_pause), "suspend", reason)?;

        Receipt::new("id", &self.id, self.token).map(drop)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::MoveReply, Rejection> {
        let receipt = Receipt::new("id", &self.id, self.token)?;
        let job_key = receipt.id.key(commit.txn.namespace);
        let (job, _) = commit.leased_job(&receipt)?;

        // If the worker released the job because it is shutting down, the job is not at fault, so
        // redeliver it next, without a delay.
        let delay_ms = self.stopping.then_some(0).or(self.delay_ms);
        let mut end = DeliveryEnd::new(DeliveryOutcome::Released, &self.reason, delay_ms);
        end.abandoned = self.abandoned;
        end.yields = !self.stopping;

        // A value or a decision may have arrived since the worker looked, so the job's own state
        // decides how long it pauses.
        if job.step_change().is_some() {
            end.cause = PauseCause::Decision;
            end.delay_ms = Some(DECISION_PAUSE_MS);
        } else if self.suspend
            && let Some(suspension) = job.suspension(commit.m.moment())
        {
            end.how = DeliveryOutcome::Suspended;
            end.cause = suspension.cause;
            end.yields = false;
            end.delay_ms = Some(suspension.delay_ms);
        } else if self.awaits_decision && commit.has_unknown_step(&job_key, job) {
            end.cause = PauseCause::Decision;
            end.delay_ms = Some(DECISION_PAUSE_MS);
            commit.await_steps(&job_key);
        } else if delay_ms.is_none() {
            commit.await_steps(&job_key);
        }

        commit.report_end(&receipt, end)
    }
}

impl Rule for v1::JobHeartbeatRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        ensure(
            self.progress.len() <= RESULT_MAX,
            "progress",
            "a progress can have at most 16,384 bytes",
        )?;
        check_visibility("extend_ms", self.extend_ms)?;
        Receipt::new("id", &self.id, self.token).map(drop)
    }

    /// Extends the lease of a delivery, and tells its worker whether it should stop.
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::JobHeartbeatReply, Rejection> {
        let receipt = Receipt::new("id", &self.id, self.token)?;
        let (job, lease) = commit.leased_job(&receipt)?;
        let mut job = job.clone();
        let mut lease = lease.clone();

        let now = commit.m.stamp;
        let extend_ms = self.extend_ms.unwrap_or(lease.visibility_ms);
        lease.until = now.plus(extend_ms).min(lease.run_until);

        // A heartbeat must not fail for lack of memory, so a longer progress text may be dropped.
        let more = self.progress.len().saturating_sub(lease.progress.len().max(SMALL_BYTES));
        if !self.progress.is_empty()
            && (more == 0 || commit.m.has_capacity(commit.txn.namespace, Tier::Data, more as u64))
        {
            lease.progress = self.progress.as_str().into();
        }

        let is_paused = commit.queue(&commit.queue_of(&job)).settings.paused();
        let next_rank = commit.jobs_of_queue(job.queue).and_then(|queued| queued.first_rank());
        let more_urgent_job_waits = next_rank.is_some_and(|rank| rank < job.rank);
        let reply = v1::JobHeartbeatReply {
            remaining_ms: lease.until.0 - now.0,
            cancel_requested: lease.cancel,
            should_yield: more_urgent_job_waits || is_paused,
            ..Default::default()
        };

        job.state = JobState::Leased(Arc::new(lease));
        commit.put_object(&receipt.id.key(commit.txn.namespace), job);
        Ok(reply)
    }
}

impl Commit<'_> {
    /// The job of a receipt, if the receipt is valid: its delivery is the newest one and still in
    /// progress.
    pub(super) fn leased_job(&self, receipt: &Receipt) -> Result<(&Job, &JobLease), RuleError> {
        let job = self.object::<Job>(&receipt.id.key(self.txn.namespace));
        match job.map(|job| (job, &job.state)) {
            // A commit issues at most one fencing token per job, so a delivery cannot end in the
            // commit that started it.
            Some((job, JobState::Leased(lease)))
                if job.token == receipt.token
                    && job.token < self.at
                    && lease.until > self.m.stamp =>
            {
                Ok((job, lease))
            }
            _ => Err(fenced(receipt, job, self.m)),
        }
    }

    pub(in crate::rules) fn queue_of(&self, job: &Job) -> ObjectKey {
        self.m
            .objects
            .indexes
            .jobs
            .name(job.queue)
            .cloned()
            .expect("a queue lasts as long as its jobs")
    }

    /// Looks up a queue that must exist, because it has jobs or was just created.
    pub(super) fn queue(&self, key: &ObjectKey) -> &Queue {
        self.object(key).expect("a queue lasts as long as its jobs")
    }

    /// Acknowledges a job. Returns true if the same receipt had already done so. Adds queues and
    /// groups where a job may have become ready to `touched`.
    fn ack_job(
        &mut self,
        ack: &v1::JobReceipt,
        touched: &mut Vec<(ObjectKey, Option<Arc<str>>)>,
    ) -> Result<bool, RuleError> {
        let receipt = Receipt::new("receipts.id", &ack.id, ack.token)?;
        let result = text_or_bytes_field("receipts.result", &ack.result, &ack.result_bytes)?;
        let result = (!ack.result_dropped).then_some(result);

        let job_key = receipt.id.key(self.txn.namespace);
        let stored = self.object::<Job>(&job_key);
        if stored.is_some_and(|job| self.is_acknowledged(job, &receipt)) {
            return Ok(true);
        }

        // The job has moved on since this delivery. Its success still counts, or it would run
        // again.
        if stored.is_some_and(|job| !job.awaits_ack(receipt.token)) {
            let fits = |result: &&[u8]| {
                result.is_empty()
                    || self.m.has_capacity(self.txn.namespace, Tier::Data, result.len() as u64)
            };
            let report = LateReport::Succeeded(result.filter(fits).map(Into::into));
            if let Some(job) = self.report_late(&receipt, report) {
                touched.push((self.queue_of(&job), job.group().cloned()));
                return Ok(false);
            }
        }

        let job = match self.object::<Job>(&job_key) {
            Some(job) if self.may_acknowledge(job, &receipt) => job.clone(),
            stored => return Err(fenced(&receipt, stored, self.m)),
        };
        let key = self.queue_of(&job);
        let group = job.group().cloned();
        match job.missed_value() {
            None => self.complete_job(&key, receipt.id, job, result),
            Some(_) if self.alone => self.fail_for_missed_value(&key, receipt.id, job),
            // The job would be dead, and a retry would repeat the transaction's other operations.
            Some(name) => {
                let id = receipt.id.to_string();
                let reason =
                    format!("job {id} cannot finish before it has read the value `{name}`");
                return Err(RuleError::conflict(&id, reason));
            }
        }
        touched.push((key, group));
        Ok(false)
    }

    /// Whether this receipt has been accepted before, in time or as a late report.
    fn is_acknowledged(&self, job: &Job, receipt: &Receipt) -> bool {
        let has_finished_job = matches!(job.state, JobState::Done(_)) && job.token == receipt.token;
        has_finished_job
            || (self.alone && job.outcome_of(receipt.token) == Some(DeliveryOutcome::Succeeded))
    }

    fn may_acknowledge(&self, job: &Job, receipt: &Receipt) -> bool {
        // A commit issues at most one fencing token per job, so a job cannot be acknowledged in the
        // commit that delivered it.
        if !job.awaits_ack(receipt.token) || job.token >= self.at {
            return false;
        }

        // To keep the group's order, a transaction with other operations cannot acknowledge a job
        // once later jobs of its group may have run.
        self.alone || !self.m.is_overtaken_in_group(job)
    }

    /// Marks a job as done, with its result if that fits, and counts the success for its queue.
    fn complete_job(&mut self, key: &ObjectKey, id: JobId, mut job: Job, result: Option<&[u8]>) {
        let expired_at = correct_expiry(&mut job, self.m.stamp);

        // The result may use the delivery's reservation, unless that has expired, and the part of
        // the payload that is dropped now.
        let reserved = if expired_at.is_none() { JOB_RESULT_RESERVED_BYTES } else { 0 };
        let available = reserved + job.payload.len().saturating_sub(PAYLOAD_START_BYTES);
        let fits = |result: &[u8]| {
            let more = result.len().saturating_sub(available) as u64;
            more == 0 || self.m.has_capacity(key.namespace(), Tier::Data, more)
        };
        let outcome = match result {
            Some(result) if fits(result) => JobOutcome::Done(result),
            _ => JobOutcome::DoneWithoutResult,
        };

        self.count_attempt(key, AttemptOutcome::Success);
        self.finish_job(key, id, job, outcome);
        self.trim_done(key);

        // The breaker has already counted an expired delivery, as a failure.
        match expired_at {
            Some(at) => self.retract_failure(key, at),
            None => self.count_for_breaker(key, AttemptOutcome::Success),
        }
    }

    fn has_died_of_unread_value(&self, id: &str) -> bool {
        let key = job_id("receipts.id", id).map(|id| id.key(self.txn.namespace));
        key.ok().and_then(|key| self.object::<Job>(&key)).is_some_and(Job::has_died_of_unread_value)
    }

    /// Makes a job dead although its handler has succeeded. The history shows that success, so
    /// that the worker can repeat its acknowledgement.
    fn fail_for_missed_value(&mut self, key: &ObjectKey, id: JobId, mut job: Job) {
        if let JobState::Leased(lease) = job.state.clone() {
            let end = DeliveryEnd::new(DeliveryOutcome::Succeeded, "", None);
            self.add_to_job_history(key, &mut job, &lease, &end);
            self.count_attempt(key, AttemptOutcome::Failure);
        } else {
            correct_expiry(&mut job, self.m.stamp);
        }
        self.finish_job(key, id, job, JobOutcome::Stuck(texts::VALUE_UNREAD));
    }

    /// Accepts a worker's report that arrives after its delivery has expired or was abandoned, so
    /// that the job does not run again. Returns the job as it was before. Returns `None` if the
    /// delivery has ended otherwise, the job is over, or the call is not alone in its transaction.
    fn report_late(&mut self, receipt: &Receipt, report: LateReport) -> Option<Job> {
        let job_key = receipt.id.key(self.txn.namespace);
        let before = self.object::<Job>(&job_key)?;
        let is_awaited = matches!(
            before.outcome_of(receipt.token)?,
            DeliveryOutcome::Expired | DeliveryOutcome::Abandoned
        );
        let is_over = before.is_final() && !before.has_cleanup();
        if !self.alone || !is_awaited || is_over {
            return None;
        }

        // Correct the delivery in the job's history.
        let before = before.clone();
        let mut job = before.clone();
        let past = Arc::make_mut(job.past.as_mut()?)
            .iter_mut()
            .find(|past| past.token == receipt.token)?;
        past.outcome = if report == LateReport::Unconfirmed {
            DeliveryOutcome::Unconfirmed
        } else {
            DeliveryOutcome::Succeeded
        };

        // If another worker has the job by now, the report waits in that lease until the delivery
        // ends. The first success stays.
        if let JobState::Leased(lease) = &mut job.state {
            if !matches!(lease.late, Some(LateReport::Succeeded(_))) {
                Arc::make_mut(lease).late = Some(report);
            }
            self.put_object(&job_key, job);
        } else if !job.has_cleanup() {
            self.finish_as_reported(&self.queue_of(&job), receipt.id, job, &report);
        } else if report == LateReport::Unconfirmed {
            // The cleanup already knows that the job may have had its effect.
            self.put_object(&job_key, job);
        } else if self.withdraw_cleanup(&mut job) {
            self.finish_as_reported(&self.queue_of(&job), receipt.id, job, &report);
        } else {
            self.report_success_after_cleanup(&job_key, job);
        }
        Some(before)
    }

    /// Returns the job's new state, as a position in `JOB_STATES`.
    fn finish_as_reported(
        &mut self,
        key: &ObjectKey,
        id: JobId,
        job: Job,
        report: &LateReport,
    ) -> usize {
        let LateReport::Succeeded(result) = report else {
            self.finish_job(key, id, job, JobOutcome::Stuck(texts::JOB_UNCONFIRMED));
            return DEAD;
        };
        if job.missed_value().is_some() {
            self.finish_job(key, id, job, JobOutcome::Stuck(texts::VALUE_UNREAD));
            return DEAD;
        }

        self.count_attempt(key, AttemptOutcome::Success);
        self.finish_job(
            key,
            id,
            job,
            result.as_deref().map_or(JobOutcome::DoneWithoutResult, JobOutcome::Done),
        );
        self.trim_done(key);
        DONE
    }

    /// Finishes a job, and lets the next one of its group run.
    pub(super) fn finish_job(
        &mut self,
        key: &ObjectKey,
        id: JobId,
        mut job: Job,
        outcome: JobOutcome<'_>,
    ) {
        let job_key = id.key(key.namespace());
        let is_dead = outcome.is_dead();
        let retention_ms = self.job_retention_ms(key, &job, is_dead);
        let remove_at = self.m.stamp.plus(retention_ms);
        let cleanup = outcome.cleanup_cause().zip(self.cleanup_queue(key, &job));
        let is_interrupted = cleanup.is_some() && !is_dead;
        let lease_left_ms =
            if is_interrupted { self.abandon_delivery(key, &mut job) } else { None };

        job.state = self.final_state(&job_key, &job, outcome, remove_at, cleanup.is_some());
        let state = job.state.index();
        self.record_run(key, id, &job, state);
        if state == DONE {
            self.mark_overtaken(key, id, &job);
        }
        if let Some((cause, cleanup_queue)) = cleanup {
            let busy_ms =
                lease_left_ms.unwrap_or_else(|| self.abandoned_handler_wait_ms(key, &job));
            return self.start_cleanup(&job_key, job, cause, &cleanup_queue, busy_ms);
        }

        // Only a dead job can run again, and so needs its whole payload and its steps.
        if is_dead {
            self.strand_steps(&job_key, &job);
        } else {
            job.truncate_payload();
            job.close_waits(self.m.moment());
            job.truncate_values();
            self.forget_steps(&job_key, &job);
            job.clear_steps();

            self.end_cleanup(key.namespace(), &job);
            if job.cleanup_link() == Some(&CleanupLink::Reserved) {
                job.set_cleanup_link(None);
            }
        }

        // While a dead job can be redriven, no other job may take its idempotency key.
        let redrivable_ms = if is_dead { retention_ms } else { 0 };
        self.end_job_key(&job_key, &job, state, redrivable_ms);

        let group = job.group().cloned();
        if remove_at > self.m.stamp {
            self.put_object(&job_key, job);
        } else {
            self.remove_object(&job_key);
        }
        if let Some(group) = group {
            self.advance_group(key, &group, None);
        }
    }

    pub(super) fn job_retention_ms(&self, key: &ObjectKey, job: &Job, is_dead: bool) -> u64 {
        let settings = &self.queue(key).settings;
        if is_dead {
            return settings.dead_retention_ms();
        }

        let of_job = job.options.as_ref().and_then(|options| options.retention_ms);
        of_job.unwrap_or(settings.retention_ms())
    }

    /// Records the delivery that a forced cancellation cuts off, so that its success would still be
    /// noticed. Returns for how many milliseconds its worker may continue.
    fn abandon_delivery(&self, key: &ObjectKey, job: &mut Job) -> Option<u64> {
        let JobState::Leased(lease) = job.state.clone() else { return None };
        if job.outcome_of(job.token).is_some() {
            return None;
        }

        let end = DeliveryEnd::new(DeliveryOutcome::Abandoned, "", None);
        self.add_to_job_history(key, job, &lease, &DeliveryEnd { abandoned: true, ..end });
        Some(lease.until.0.saturating_sub(self.m.stamp.0))
    }

    /// A handler that its worker has abandoned is still running. It gets one visibility timeout to
    /// succeed before the cleanup begins. Returns what is left of that.
    fn abandoned_handler_wait_ms(&self, key: &ObjectKey, job: &Job) -> u64 {
        let mut newest_first = job.past.iter().flat_map(|past| past.iter().rev());
        let abandoned = newest_first.find(|past| past.outcome == DeliveryOutcome::Abandoned);
        let Some(abandoned) = abandoned else { return 0 };

        let until = abandoned.ended.plus(self.queue(key).settings.visibility_ms());
        until.0.saturating_sub(self.m.stamp.0)
    }

    /// The state of a finished job, with what people can still see of it until `remove_at`.
    fn final_state(
        &self,
        job_key: &ObjectKey,
        job: &Job,
        outcome: JobOutcome<'_>,
        remove_at: LogTime,
        gets_cleanup: bool,
    ) -> JobState {
        // A job that keeps its steps needs no summary. A delivery that is in the job's history
        // needs no second copy.
        let is_dead = outcome.is_dead();
        let keeps_steps = is_dead || gets_cleanup;
        let steps = if keeps_steps { Vec::new() } else { self.m.step_summaries(job_key, job) };
        let delivery = match &job.state {
            JobState::Leased(lease) if !is_dead && job.outcome_of(job.token).is_none() => {
                Some((lease.worker.clone(), lease.since))
            }
            _ => None,
        };

        let end = |reason: &str, result: &[u8]| {
            Arc::new(JobEnd {
                at: self.m.stamp,
                remove_at,
                reason: reason.into(),
                result: result.into(),
                payload_size: job.payload.len() as u32,
                delivery,
                steps,
                is_overtaken: false,
            })
        };
        match outcome {
            JobOutcome::Done(result) => JobState::Done(end("", result)),
            JobOutcome::DoneWithoutResult => JobState::Done(end(texts::RESULT_DROPPED, b"")),
            JobOutcome::Stuck(reason) => JobState::Dead(end(reason, b"")),
            JobOutcome::AttemptsSpent => JobState::Dead(end(texts::ATTEMPTS_SPENT, b"")),
            JobOutcome::Rejected => JobState::Dead(end(texts::JOB_REJECTED, b"")),
            JobOutcome::Expired => JobState::Dead(end(texts::JOB_EXPIRED, b"")),
            JobOutcome::Cancelled(reason) => JobState::Cancelled(end(reason, b"")),
        }
    }

    /// Removes the oldest done jobs if the queue retains too many. Removes up to two per call, so
    /// that the count gradually converges to a lowered limit.
    pub(super) fn trim_done(&mut self, key: &ObjectKey) {
        for _ in 0..2 {
            let queue = self.queue(key);
            let queued = self.jobs_of_queue(queue.number);
            let max = queue.settings.done_max();
            let Some(id) = queued.and_then(|queued| queued.done_beyond(max)) else { return };
            self.remove_object(&id.key(key.namespace()));
        }
    }

    /// Ends a delivery as its worker reports. During a hold, that must not end the job badly.
    fn report_end(
        &mut self,
        receipt: &Receipt,
        end: DeliveryEnd<'_>,
    ) -> Result<v1::MoveReply, Rejection> {
        let moved = self.end_delivery(receipt, end)?;
        if [DEAD, CANCELLED].map(job_state_name).contains(&&*moved.state) {
            self.m.check_not_frozen()?;
        }
        Ok(moved)
    }

    fn end_delivery(
        &mut self,
        receipt: &Receipt,
        end: DeliveryEnd<'_>,
    ) -> Result<v1::MoveReply, Rejection> {
        let job = self.leased_job(receipt)?.0.clone();
        let key = self.queue_of(&job);
        let group = job.group().cloned();
        let moved = self.requeue_or_finish(&key, receipt.id, job, end);
        self.serve_queue(&key, group.as_deref());
        Ok(moved)
    }

    /// Returns a job that has never reached its worker, without using up an attempt.
    pub(super) fn release_unreceived(&mut self, id: JobId) {
        let Some(job) = self.object::<Job>(&id.key(self.txn.namespace)) else { return };
        let end = DeliveryEnd::new(DeliveryOutcome::Released, "", Some(0));
        // This is only refused if the delivery is just beginning or expiring.
        let _ = self.end_delivery(&Receipt { id, token: job.token }, end);
    }

    /// Ends a delivery: the job is delivered again now or later, or is finished.
    fn requeue_or_finish(
        &mut self,
        key: &ObjectKey,
        id: JobId,
        mut job: Job,
        end: DeliveryEnd<'_>,
    ) -> v1::MoveReply {
        let JobState::Leased(lease) = &job.state else {
            return move_reply(job.state.index(), 0, job.attempt);
        };
        let lease = Arc::clone(lease);
        self.add_to_job_history(key, &mut job, &lease, &end);
        let job_key = id.key(key.namespace());
        let is_uncounted = self.count_progress(&job_key, &mut job, end.how.uses_attempt());
        self.count_delivery(key, id, &mut job, &end);
        let attempt = job.attempt;
        let is_spent = !is_uncounted && self.has_spent_attempts(key, id, &job);

        // The job must not run again if its work may be done: this handler could not confirm its
        // outcome, or the handler of an earlier delivery has reported late.
        let is_unconfirmed = end.how == DeliveryOutcome::Unconfirmed;
        let report = lease.late.as_ref().or(is_unconfirmed.then_some(&LateReport::Unconfirmed));
        match report {
            // A cancellation overrides an unconfirmed outcome, but not a success.
            Some(LateReport::Unconfirmed) if lease.cancel => {}
            Some(report) => {
                let state = self.finish_as_reported(key, id, job, report);
                return move_reply(state, 0, attempt);
            }
            None => {}
        }

        if lease.cancel {
            let reason = lease.cancel_reason_or(texts::JOB_INTERRUPTED);
            self.finish_job(key, id, job, JobOutcome::Cancelled(reason));
            return move_reply(CANCELLED, 0, attempt);
        }

        // A release uses no attempt, so it cannot be the job's last one.
        if end.dead || (is_spent && end.how.uses_attempt()) {
            let outcome = if !end.dead {
                JobOutcome::AttemptsSpent
            } else if end.is_mistake && self.cleanup_queue(key, &job).is_some() {
                JobOutcome::Stuck(texts::HANDLER_MISTAKE)
            } else {
                JobOutcome::Rejected
            };
            self.finish_job(key, id, job, outcome);
            return move_reply(DEAD, 0, attempt);
        }

        // The time to live does not interrupt an attempt, but allows no further one.
        self.update_expiry(&job_key, &mut job);
        if job.end_of_life().is_some_and(|end| end <= self.m.age()) {
            self.finish_job(key, id, job, JobOutcome::Expired);
            return move_reply(DEAD, 0, attempt);
        }

        self.requeue(key, id, job, &end)
    }

    /// Adds a delivery that has ended to the job's history, if there is memory for it.
    fn add_to_job_history(
        &self,
        key: &ObjectKey,
        job: &mut Job,
        lease: &JobLease,
        end: &DeliveryEnd<'_>,
    ) {
        let past = PastDelivery {
            attempt: job.attempt,
            token: job.token,
            worker: lease.worker.clone(),
            since: lease.since,
            ended: self.m.stamp,
            outcome: if end.abandoned { DeliveryOutcome::Abandoned } else { end.how },
            error: end.error.into(),
        };

        // A late acknowledgement depends on this entry, so it may use more of the memory then.
        let may_report_late = end.how == DeliveryOutcome::Expired || end.abandoned;
        let tier = if may_report_late { Tier::Request } else { Tier::Data };
        let bytes = PAST_BYTES + past.worker.len() + past.error.len();
        if self.m.has_capacity(key.namespace(), tier, bytes as u64) {
            record_delivery(job, past);
        }
    }

    /// Counts a failure against the job and its queue. A release gives the attempt back instead.
    fn count_delivery(&mut self, key: &ObjectKey, id: JobId, job: &mut Job, end: &DeliveryEnd<'_>) {
        if end.how.uses_attempt() {
            job.release_count = 0;
            self.count_attempt(key, AttemptOutcome::Failure);
            self.count_for_breaker(key, AttemptOutcome::Failure);
            self.record_run(key, id, job, BACKOFF);
            return;
        }

        // A handler that reaches a wait has succeeded so far. If only failures counted until the
        // first job is done, a healthy queue and its schedule would appear to fail for days.
        if end.how == DeliveryOutcome::Suspended {
            job.release_count = 0;
            self.update_failure_streak(key, AttemptOutcome::Success);
            self.count_for_breaker(key, AttemptOutcome::Success);
            self.record_run(key, id, job, WAITING);

            // The backoff follows from the attempts, so it starts again too.
            if job.mark_suspended() {
                job.reset_attempts();
            }
        }

        job.attempt = job.attempt.saturating_sub(1);
        // A release with its own delay, as from a worker that shuts down, lengthens no later pause.
        if end.delay_ms.is_none() {
            job.release_count = job.release_count.saturating_add(1);
        }
    }

    /// Whether a job that has just failed gets no further attempt. Charges for reading its steps.
    fn has_spent_attempts(&self, key: &ObjectKey, id: JobId, job: &Job) -> bool {
        let queue = self.queue(key);
        let max = max_attempts(job, &queue.settings);

        // While the queue's circuit breaker is open, a job is retried beyond its attempts.
        if job.attempt < max || queue.tripped.is_some() {
            return false;
        }

        // A step with an unknown outcome may have succeeded, so the job gets to use its decision.
        job.attempt > max || !self.has_unknown_step(&id.key(key.namespace()), job)
    }

    /// Puts a job back into its queue, at once or after a pause. It keeps its place in its group.
    fn requeue(
        &mut self,
        key: &ObjectKey,
        id: JobId,
        mut job: Job,
        end: &DeliveryEnd<'_>,
    ) -> v1::MoveReply {
        let attempt = job.attempt;
        let delay_ms = end.delay_ms.unwrap_or_else(|| match end.how {
            DeliveryOutcome::Released => release_pause_ms(job.release_count),
            _ => backoff_ms(&self.queue(key).settings, id, job.counted_attempts()),
        });

        let group = job.group().cloned();
        if let Some(group) = &group {
            self.hold_later_job_in_group(key, job.queue, group, job.position_in_group(id));
        }
        job.state = match (delay_ms, &group) {
            (0, None) if end.yields => self.ready_state(key, id, &job, Placement::Back),
            (0, None) => self.ready_state(key, id, &job, Placement::Head),
            // Hold the job for now, because the group index still counts this delivery as in
            // flight. `advance_group` makes it ready below.
            (0, Some(_)) => JobState::Held,
            (delay_ms, _) => {
                JobState::Paused { cause: end.cause, until: self.m.age().plus(delay_ms) }
            }
        };

        let job_key = id.key(key.namespace());
        let mut state = job.state.index();
        self.put_object(&job_key, job);
        if let Some(group) = &group {
            self.advance_group(key, group, (!end.yields).then_some(id));
            state = self.object::<Job>(&job_key).map_or(state, |job| job.state.index());
        }
        move_reply(state, delay_ms, attempt)
    }

    /// Handles a job whose deadline has passed: its delay, visibility timeout, time to live or
    /// retention has ended.
    pub(crate) fn job_due(&mut self, job_key: &ObjectKey) {
        let Some(mut job) = self.object::<Job>(job_key).cloned() else { return };

        // A decision or a late result may have changed whether the job expires, and so when it is
        // due.
        if job.state.is_pending() && self.update_expiry(job_key, &mut job) {
            return self.put_object(job_key, job);
        }

        let key = self.queue_of(&job);
        let id = JobId::of_key(job_key);
        let group = job.group().cloned();

        match &job.state {
            // The retention is over.
            JobState::Dead(_) if self.m.stays_dead(job_key, &job) => {
                return self.renew_dead_job(job_key, job);
            }
            JobState::Dead(_) => {
                self.forget_steps(job_key, &job);
                self.end_cleanup(key.namespace(), &job);
                self.remove_object(job_key);
                // The dead job may have blocked its group.
                let Some(group) = &group else { return };
                self.advance_group(&key, group, None);
            }
            state if state.finished().is_some() => return self.remove_object(job_key),

            JobState::Leased(_) => {
                // The first expiry is usually a deployment or a lost machine, so the job returns at
                // once. After two, the job may be the cause. It gets the queue's backoff (`None`),
                // which separates it from the jobs that have run beside it.
                let delay_ms = job.last_expiry().is_none().then_some(0);
                let end =
                    DeliveryEnd::new(DeliveryOutcome::Expired, texts::VISIBILITY_OVER, delay_ms);
                self.requeue_or_finish(&key, id, job, end);
            }

            _ if job.redrive_deadline().is_some_and(|deadline| deadline <= self.m.age()) => {
                self.finish_job(&key, id, job, JobOutcome::Stuck(texts::REDRIVEN_TOO_LATE));
            }
            _ if job.expires().is_some_and(|expires| expires <= self.m.age()) => {
                self.finish_job(&key, id, job, JobOutcome::Expired);
            }

            // A delay or a pause is over.
            _ => self.resume_job(&key, id, job),
        }

        self.serve_queue(&key, group.as_deref());
    }

    /// Ends the delay or the pause of a job early, and returns the name of its new state.
    pub(super) fn end_pause(&mut self, id: JobId, mut job: Job) -> &'static str {
        let key = self.queue_of(&job);
        let job_key = id.key(key.namespace());
        let group = job.group().cloned();

        // A decision may have shown that the job has done nothing, and so has expired.
        let is_changed = self.update_expiry(&job_key, &mut job);
        let has_expired = is_changed && job.end_of_life().is_some_and(|end| end <= self.m.age());
        if has_expired && !self.m.is_frozen() {
            self.finish_job(&key, id, job, JobOutcome::Expired);
        } else {
            self.resume_job(&key, id, job);
        }
        self.serve_queue(&key, group.as_deref());

        let job = self.object::<Job>(&job_key);
        job.expect("it was just stored").state.name()
    }

    /// Makes a job ready, or holds it behind the earlier jobs of its group.
    fn resume_job(&mut self, key: &ObjectKey, id: JobId, mut job: Job) {
        // A job that has failed or waited returns to the head of the queue, so that begun work ends
        // before a backlog begins. A snoozed job goes to the back: nothing limits how often it
        // returns, so it could starve the others for ever.
        //
        // The woken job of a tenant waits for its turn too, because a whole batch of sleeps may end
        // at once, and would hold up all other tenants.
        let wakes_at_head = job.state.is_suspended() && job.tenant().is_none();
        let goes_first = job.state.index() == BACKOFF || wakes_at_head;
        let placement = if goes_first { Placement::Head } else { Placement::Back };
        job.state = self.open_job_state(key, id, &job, placement);
        self.put_object(&id.key(key.namespace()), job);
    }
}

impl JobLease {
    pub(super) fn cancel_reason_or<'a>(&'a self, default: &'a str) -> &'a str {
        if self.cancel_reason.is_empty() { default } else { &self.cancel_reason }
    }
}

impl Job {
    /// How the delivery with this token has ended, if the job remembers it.
    fn outcome_of(&self, token: Revision) -> Option<DeliveryOutcome> {
        self.past.as_ref()?.iter().find(|past| past.token == token).map(|past| past.outcome)
    }

    /// The newest delivery, if its visibility timeout ended before the worker reported back.
    fn expired_delivery(&self) -> Option<&PastDelivery> {
        self.last_expiry().filter(|past| past.token == self.token)
    }

    /// Whether this is the token of the newest delivery, which is running or has only expired.
    fn awaits_ack(&self, token: Revision) -> bool {
        self.token == token
            && match self.state {
                JobState::Leased(_) => true,
                _ if self.is_final() => false,
                _ => self.expired_delivery().is_some(),
            }
    }
}

impl Machine {
    /// Refuses unless a transaction could acknowledge the job with this receipt.
    pub(crate) fn check_receipt(
        &self,
        namespace: NamespaceId,
        receipt: &Receipt,
    ) -> Result<(), Rejection> {
        match self.objects.get::<Job>(&receipt.id.key(namespace)) {
            Some(job) if job.awaits_ack(receipt.token) && !self.is_overtaken_in_group(job) => {
                Ok(())
            }
            job => Err(fenced(receipt, job, self).into()),
        }
    }

    /// Whether later jobs of its group may have run since the newest delivery of a job.
    fn is_overtaken_in_group(&self, job: &Job) -> bool {
        let queue = || self.objects.get::<Queue>(self.objects.indexes.jobs.name(job.queue)?);
        job.group().is_some()
            && match job.state {
                JobState::Dead(_) => {
                    !queue().is_some_and(|queue| queue.settings.dead_blocks_group())
                }
                // A redrive resets the attempts, and may move the job to the end of its group.
                _ => job.attempt == 0,
            }
    }
}

/// The error for a stale receipt. It says what has become of the job.
pub(super) fn fenced(receipt: &Receipt, job: Option<&Job>, machine: &Machine) -> RuleError {
    let id = receipt.id;
    let presented = receipt.token;
    let now = machine.stamp;
    let start = format!("receipt {presented} of job {id} is stale");

    let refusal = match job {
        // A job that a restore may have lost must not be called "gone": clients take that as proof
        // that an earlier try of their ack has succeeded.
        None if presented < machine.lost_period_end() => {
            let reason = format!(
                "{start}: the cluster was restored from a backup, and does not have the job"
            );
            RuleError::new(RuleErrorCode::Fenced, reason).fact("state", "lost")
        }
        None => RuleError::new(RuleErrorCode::Fenced, format!("{start}: the job is gone"))
            .fact("state", "gone"),
        Some(job) => {
            let state = job.state.name();
            let attempt = job.attempt;
            let reason = match &job.state {
                JobState::Leased(lease) if lease.until <= now => {
                    format!("{start}: the visibility of the job is over")
                }
                _ => format!(
                    "{start}: the job is {state}, its newest delivery is {} (attempt {attempt})",
                    job.token
                ),
            };
            RuleError::new(RuleErrorCode::Fenced, reason)
                .fact("state", state)
                .fact("attempt", attempt)
                .fact("newest", job.token)
                .fact("since_ms", now.0.saturating_sub(job.since().0))
        }
    };
    refusal.fact("name", id).fact("presented", presented)
}

/// The reply to a call that moved a job. `state` is a position in `JOB_STATES`.
pub(super) fn move_reply(state: usize, delay_ms: u64, attempt: u32) -> v1::MoveReply {
    v1::MoveReply {
        state: job_state_name(state).to_owned(),
        delay_ms,
        attempt,
        ..Default::default()
    }
}

fn record_delivery(job: &mut Job, past: PastDelivery) {
    let mut all = job.past.as_ref().map_or_else(Vec::new, |past| past.to_vec());
    if all.len() == PAST_MAX {
        all.remove(0);
    }
    all.push(past);
    job.past = Some(Arc::new(all));
}

/// Corrects an expired delivery in a job's history, because the delivery succeeded after all.
/// Returns the time at which it had expired.
fn correct_expiry(job: &mut Job, now: LogTime) -> Option<LogTime> {
    let ended = job.expired_delivery()?.ended;
    let past = Arc::make_mut(job.past.as_mut()?).last_mut()?;
    past.outcome = DeliveryOutcome::Succeeded;
    past.ended = now;
    past.error = Box::default();
    Some(ended)
}

/// The pause after attempt `n` is `first * 2^(n-1)`, up to a limit. With jitter it is a random part
/// of that, derived from the job and the attempt.
pub(super) fn backoff_ms(settings: &v1::QueueSettings, id: JobId, attempt: u32) -> u64 {
    let doubled =
        settings.backoff_first_ms().saturating_mul(1 << attempt.saturating_sub(1).min(40));
    let bound = doubled.min(settings.backoff_max_ms());
    if !settings.jitter() || bound == 0 {
        return bound;
    }
    let random = [u64::from(id.index), u64::from(attempt)]
        .into_iter()
        .fold(codec::mix(1, id.revision), codec::mix);
    random % (bound + 1)
}

/// The pause after a job was released `returned` times in a row.
fn release_pause_ms(returned: u8) -> u64 {
    let doublings = returned.saturating_sub(1).min(10);
    (RELEASE_PAUSE_FIRST_MS << doublings).min(RELEASE_PAUSE_MAX_MS)
}

/// Truncates a reason or an error to the length that is stored.
pub(super) fn truncate(text: &str) -> &str {
    let mut end = text.len().min(ERROR_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}
