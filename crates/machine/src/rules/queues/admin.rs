//! Calls that intervene in jobs: cancel them, run them now, redrive dead ones, or purge them. A
//! call moves a limited number of jobs, and returns where to continue.

use std::collections::BTreeSet;
use std::sync::Arc;

use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::command::JobId;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, ensure};
use crate::entry::texts;
use crate::release::Feature;
use crate::rules::calls::Rule;
use crate::rules::queues::finish::{JobOutcome, move_reply, truncate};
use crate::rules::queues::job::{DELAY_MAX_MS, after_job, check_queue_name, job_id, state_index};
use crate::rules::queues::ordering::Placement;
use crate::rules::queues::selector::JobSelector;
use crate::rules::reasons::remove_url_secrets;
use crate::state::Machine;
use crate::tables::keys::Cost;
use crate::tables::memory::Tier;
use crate::tables::queue_settings::KEY_MAX;
use crate::tables::schema::{
    BACKOFF, CANCELLED, DEAD, DueTime, Job, JobEnd, JobLease, JobState, LEASED, LateReport,
    NEEDS_DECISION, ObjectKey, PauseCause, Queue, READY, SCHEDULED, SNOOZED,
};
use crate::types::*;

/// The maximum number of jobs that one call cancels, redrives or purges.
const SWEPT_MAX: usize = 1_000;
/// How many dead letters one call examines.
const SCANNED_MAX: usize = 10_000;
const COST: Cost = Cost { keys: SCANNED_MAX as u64, bytes: 0 };

impl Rule for v1::JobCancelRequest {
    const ONLY_FINALIZES: bool = true;

    fn normalize(&mut self) -> Result<(), RuleError> {
        remove_url_secrets(&mut self.reason);
        Ok(())
    }

    fn check(&self) -> Result<(), RuleError> {
        JobSelector::try_from(self).map(drop)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::MoveReply, Rejection> {
        let (id, mut job) = commit.selected_job(self.try_into()?)?;
        let job_key = id.key(commit.txn.namespace);
        let key = commit.queue_of(&job);
        let attempt = job.attempt;

        let state = match &job.state {
            JobState::Done(_) | JobState::Cancelled(_) | JobState::CleanedUp(_) => {
                job.state.index()
            }
            // The job has ended for good, so this only takes it off the dead letters.
            JobState::Dead(end) if job.has_cleanup() => {
                let reason = commit.reason_to_keep(&self.reason).unwrap_or(&end.reason).into();
                job.state = JobState::Cancelled(Arc::new(JobEnd { reason, ..(**end).clone() }));
                commit.put_ended_job(&job_key, job);
                CANCELLED
            }
            // A running job is only marked. Its worker learns of that with its next heartbeat.
            JobState::Leased(lease) if !self.force => {
                let reason = commit.reason_to_keep(&self.reason).unwrap_or(&lease.cancel_reason);
                let lease =
                    JobLease { cancel: true, cancel_reason: reason.into(), ..(**lease).clone() };
                job.state = JobState::Leased(Arc::new(lease));
                commit.put_object(&job_key, job);
                LEASED
            }
            // A cleanup would undo work whose success is already known.
            JobState::Leased(lease)
                if matches!(lease.late, Some(LateReport::Succeeded(_)))
                    && commit.cleanup_queue(&key, &job).is_some() =>
            {
                let reason = format!("job {id} has succeeded, and is done when its delivery ends");
                return Err(RuleError::conflict(&id.to_string(), reason).into());
            }
            state => {
                // An operator repeats the bad end of a job after marking it as partly done.
                if commit.cleanup_queue(&key, &job).is_some() && job.lost_since().is_none() {
                    commit.m.check_not_frozen()?;
                }

                let group = job.group().cloned();
                let reason = match state {
                    _ if !self.reason.is_empty() => truncate(&self.reason),
                    JobState::Leased(lease) => lease.cancel_reason_or(texts::JOB_CANCELLED),
                    _ => texts::JOB_CANCELLED,
                };
                let reason = reason.to_owned();
                commit.finish_job(&key, id, job, JobOutcome::Cancelled(&reason));
                commit.serve_queue(&key, group.as_deref());
                CANCELLED
            }
        };
        Ok(move_reply(state, 0, attempt))
    }
}

impl Commit<'_> {
    /// The reason of a cancellation that does not end its job, if there is one and it fits.
    fn reason_to_keep<'a>(&self, reason: &'a str) -> Option<&'a str> {
        let reason = truncate(reason);
        let fits = self.m.has_capacity(self.txn.namespace, Tier::Request, reason.len() as u64);
        (self.m.has(Feature::CancelReasons) && !reason.is_empty() && fits).then_some(reason)
    }
}

impl Rule for v1::JobRunNowRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        JobSelector::try_from(self).map(drop)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::JobRunNowReply, Rejection> {
        let (id, mut job) = commit.selected_job(self.try_into()?)?;
        let skipped_wait = Some(&*self.skip_wait).filter(|name| !name.is_empty());

        // A handler acts on the timeout of a wait, so only a test that names the wait may cause
        // one.
        let is_postponed = matches!(job.state.index(), SCHEDULED | BACKOFF | SNOOZED);
        let is_stopped = commit.m.has(Feature::Patches) && job.is_stopped();
        let woken = match skipped_wait {
            Some(name) => job.is_suspended_for(name),
            None => is_postponed || is_stopped || job.is_suspended_for_sleep(),
        };
        if woken && job.state.is_suspended() {
            job.fire_timer(skipped_wait, commit.m.moment());
        }

        let state = if woken { commit.end_pause(id, job) } else { job.state.name() };
        Ok(v1::JobRunNowReply { woken, state: state.to_owned(), ..Default::default() })
    }
}

// ---- Dead letters ----

/// What a redrive has done so far.
#[derive(Default)]
struct RedriveTally {
    count: u64,
    skipped: u64,
    with_cleanup: u64,
    overtaken: u64,
    expired_records: u64,
    expired: u64,
    /// The groups in which a job may have become ready.
    groups: BTreeSet<Arc<str>>,
    /// The first job that had the merge key of a dead one.
    key_holder: Option<JobId>,
    /// The first error of a full queue or quota.
    full: Option<RuleError>,
}

impl RedriveTally {
    fn skip(&mut self, error: RedriveError) {
        self.skipped += 1;
        match error {
            RedriveError::DuplicateOf(other) => {
                self.key_holder.get_or_insert(other);
            }
            RedriveError::Full(reason) => {
                self.full.get_or_insert(reason);
            }
        }
    }
}

impl Rule for v1::RedriveRequest {
    fn since(&self) -> u16 {
        Feature::StepChanges.version_if(self.steps_changed)
    }

    fn clear_newer_fields(&mut self, cluster_version: u16) {
        Feature::OvertakenJobs.clear_unless_in(cluster_version, &mut self.include_overtaken);
        Feature::OnceOfJobs.clear_unless_in(cluster_version, &mut self.force);
    }

    fn check(&self) -> Result<(), RuleError> {
        check_queue_name("queue", &self.queue)?;
        let reason = "specify `backoff` or `steps_changed`, not both";
        ensure(!(self.backoff && self.steps_changed), "steps_changed", reason)?;
        if !self.to.is_empty() {
            let is_for_dead_jobs = !self.backoff && !self.steps_changed;
            ensure(is_for_dead_jobs, "to", "only dead jobs can move to another queue")?;
            check_queue_name("to", &self.to)?;
        }
        let is_few = self.max.is_none_or(|max| (1..=SWEPT_MAX).contains(&(max as usize)));
        ensure(
            is_few && self.ids.len() <= SWEPT_MAX,
            "max",
            "a call must redrive 1 to 1,000 jobs",
        )?;
        ensure(
            self.rate != Some(0),
            "rate",
            "a rate must be greater than zero: leave it out to redrive all at once",
        )?;
        let reason = "check each job's work before you force it, and name the job in `ids`";
        ensure(!self.force || !self.ids.is_empty(), "force", reason)?;
        ensure(self.group.len() <= KEY_MAX, "group", "it can have at most 512 bytes")?;
        self.ids.iter().try_for_each(|id| job_id("ids", id).map(drop))?;
        after_job(&self.after).map(drop)
    }

    fn cost(&self, _: &Machine, _: NamespaceId) -> Cost {
        COST
    }

    /// Enqueues dead jobs again, or shortens the pause of failed or stopped ones.
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::SweepReply, Rejection> {
        let (from, number) = commit.existing_queue(&self.queue)?;
        let to = if self.to.is_empty() { from.clone() } else { commit.queue_for(&self.to) };
        let (ids, next) = commit.jobs_to_redrive(number, self)?;

        let mut tally = RedriveTally::default();
        for id in ids {
            let job_key = id.key(from.namespace());
            let Some(mut job) = commit.object::<Job>(&job_key).cloned() else { continue };

            if job.has_cleanup() {
                tally.with_cleanup += 1;
                continue;
            }
            let reason =
                "a cleanup cannot move, because another handler would take it for new work";
            ensure(from == to || job.ended_job().is_none(), "to", reason)?;

            // With a rate, the jobs are spread out, behind those that earlier calls have moved.
            let position = self.before.saturating_add(tally.count);
            let delay_ms = position.saturating_mul(1_000).checked_div(self.rate()).unwrap_or(0);
            let delay_ms = delay_ms.min(DELAY_MAX_MS);

            if let JobState::Paused { mut cause, until } = job.state {
                if self.steps_changed {
                    job.accept_step_change();
                    cause = PauseCause::Snooze;
                }
                let until = until.min(commit.m.age().plus(delay_ms));
                let state = JobState::Paused { cause, until };
                commit.put_object(&job_key, Job { state, ..job });
                tally.count += 1;
                continue;
            }

            // Only a caller that names the job can have seen why it died.
            let is_reviewed = !self.ids.is_empty() && !self.require_read;
            if !is_reviewed && !self.include_overtaken && commit.was_overtaken(id, &job) {
                tally.overtaken += 1;
                continue;
            }

            if !self.force && job.may_have_expired_records(commit.m.stamp) {
                tally.expired_records += 1;
                continue;
            }
            job.set_redrive_deadline(commit.m, self.force);

            if self.force || !commit.m.has(Feature::RedrivesExpire) {
                job.remove_time_to_live();
            }
            commit.update_expiry(&job_key, &mut job);
            if job.end_of_life().is_some_and(|end| end <= commit.m.age()) {
                tally.expired += 1;
                continue;
            }

            let has_missed_value = job.has_died_of_unread_value();
            if has_missed_value && is_reviewed {
                job.waive_missed_values();
            }

            let group = job.group().cloned();
            match commit.redrive_job(&to, id, job, delay_ms) {
                Ok(()) => {
                    tally.count += 1;
                    tally.groups.extend(group);
                }
                Err(error) => tally.skip(error),
            }
        }

        // A full queue is only an error if not a single job has moved.
        if let Some(full) = tally.full
            && tally.count == 0
            && self.before == 0
        {
            return Err(full.into());
        }

        if from != to {
            commit.serve_groups(&from, tally.groups.iter());
        }
        commit.serve_groups(&to, tally.groups.iter());
        let key_holder = tally.key_holder.map_or_else(String::new, |id| id.to_string());
        let reply = sweep_reply(tally.count, tally.with_cleanup, next);
        let overtaken = (tally.overtaken > 0).then_some(tally.overtaken);
        let expired_records = (tally.expired_records > 0).then_some(tally.expired_records);
        let expired = (tally.expired > 0).then_some(tally.expired);
        let skipped = tally.skipped;
        Ok(v1::SweepReply { key_holder, overtaken, expired_records, expired, skipped, ..reply })
    }
}

/// Why a dead job was not redriven.
enum RedriveError {
    /// The job with this id has the same merge key.
    DuplicateOf(JobId),
    /// The target queue, or its namespace, is full.
    Full(RuleError),
}

fn sweep_reply(count: u64, with_cleanup: u64, next: Option<JobId>) -> v1::SweepReply {
    let next = next.map_or_else(String::new, |next| next.to_string());
    let with_cleanup = (with_cleanup > 0).then_some(with_cleanup);
    v1::SweepReply { count, with_cleanup, next, ..Default::default() }
}

impl Commit<'_> {
    fn existing_queue(&self, name: &str) -> Result<(ObjectKey, u64), RuleError> {
        let key = self.object_key::<Queue>(name.as_bytes());
        let queue =
            self.object::<Queue>(&key).ok_or_else(|| RuleError::not_found("queue", name))?;
        let number = queue.number;
        Ok((key, number))
    }

    /// The jobs that a redrive selects, in id order, and the cursor for the next call.
    fn jobs_to_redrive(
        &self,
        number: u64,
        redrive: &v1::RedriveRequest,
    ) -> Result<(Vec<JobId>, Option<JobId>), RuleError> {
        let is_selected = |id: &JobId| {
            self.meter.charge_reads(1);
            let job = self.object::<Job>(&id.key(self.txn.namespace));
            job.is_some_and(|job| job.queue == number && Self::matches_redrive(job, redrive))
        };

        if !redrive.ids.is_empty() {
            let ids: BTreeSet<JobId> =
                redrive.ids.iter().map(|id| job_id("ids", id)).collect::<Result<_, _>>()?;
            return Ok((ids.into_iter().filter(is_selected).collect(), None));
        }

        let max = redrive.max.map_or(SWEPT_MAX, |max| max as usize);
        let after = after_job(&redrive.after)?;
        let state = match redrive {
            v1::RedriveRequest { backoff: true, .. } => BACKOFF,
            v1::RedriveRequest { steps_changed: true, .. } => NEEDS_DECISION,
            _ => DEAD,
        };
        let all =
            self.jobs_of_queue(number).into_iter().flat_map(|queued| queued.of_state(state, after));

        // Matches may be rare, so the number of examined jobs has a limit too.
        let mut found = Vec::new();
        let mut last = None;
        for (examined, id) in all.enumerate() {
            let is_wanted = is_selected(&id);
            if examined == SCANNED_MAX || (is_wanted && found.len() == max) {
                return Ok((found, last));
            }
            if is_wanted {
                found.push(id);
            }
            last = Some(id);
        }
        Ok((found, None))
    }

    /// Whether a job has the state, the group and the error that a redrive asks for.
    fn matches_redrive(job: &Job, redrive: &v1::RedriveRequest) -> bool {
        let is_for_dead_jobs = !redrive.backoff && !redrive.steps_changed;
        let reason = match &job.state {
            JobState::Dead(end) | JobState::CleanedUp(end) if is_for_dead_jobs => &end.reason,
            _ if redrive.steps_changed && job.is_stopped() => "",
            JobState::Paused { cause: PauseCause::Backoff, .. } if redrive.backoff => "",
            _ => return false,
        };

        let group = job.group().map_or("", |group| group);
        let is_of_group = redrive.group.is_empty() || redrive.group == group;
        is_of_group
            && (reason.contains(&redrive.contains) || job.last_error().contains(&redrive.contains))
    }

    /// The jobs of a queue that a purge selects. Without ids, it stops at one more than a call can
    /// remove, which shows that the caller must continue.
    fn jobs_to_purge(
        &self,
        number: u64,
        states: &[usize],
        ids: &[String],
    ) -> Result<Vec<JobId>, RuleError> {
        let Some(queued) = self.jobs_of_queue(number) else { return Ok(Vec::new()) };

        if ids.is_empty() && states.is_empty() {
            // A job that is halfway is no backlog: it may wait for a payment, or have to book one.
            let backlog = (0..=READY).flat_map(|state| queued.backlog(state));
            return Ok(backlog.take(SWEPT_MAX + 1).collect());
        }
        if ids.is_empty() {
            // An ended job that is halfway must stay for its cleanup.
            let unfinished = states.iter().filter(|state| **state <= LEASED);
            let unfinished = unfinished.flat_map(|state| queued.of_state(*state, None));

            // The jobs that may need a cleanup come first, so that a purge of many calls is refused
            // before it has deleted anything.
            let dead = states.iter().filter(|state| **state == DEAD);
            let others = states.iter().filter(|state| **state > LEASED && **state != DEAD);
            let all = unfinished.chain(dead.chain(others).flat_map(|state| queued.backlog(*state)));
            return Ok(all.take(SWEPT_MAX + 1).collect());
        }

        let is_wanted = |state| match states {
            [] => state != LEASED,
            _ => states.contains(&state),
        };
        let is_selected = |id: &JobId| {
            let job = self.object::<Job>(&id.key(self.txn.namespace));
            job.is_some_and(|job| job.queue == number && is_wanted(job.state.index()))
        };
        let named: BTreeSet<JobId> =
            ids.iter().map(|id| job_id("ids", id)).collect::<Result<_, _>>()?;
        Ok(named.into_iter().filter(is_selected).collect())
    }

    /// Refuses to delete a job that a cancellation would clean up, for example by refunding it, or
    /// a cleanup that has not finished.
    fn check_no_cleanup_is_missed(
        &mut self,
        queue: &ObjectKey,
        ids: &[JobId],
    ) -> Result<(), RuleError> {
        let refusal = ids.iter().find_map(|id| self.missed_cleanup(queue, *id));
        let Some(refusal) = refusal else { return Ok(()) };

        // A refused purge removes nothing, so only this pays for the selection.
        self.meter.charge_reads(ids.len() as _);
        Err(refusal)
    }

    fn missed_cleanup(&self, queue: &ObjectKey, id: JobId) -> Option<RuleError> {
        let job = self.object::<Job>(&id.key(queue.namespace())).filter(|job| !job.is_final())?;

        if let Some(ended) = job.ended_job() {
            let reason = format!(
                "job {id} is the cleanup of job {}, and has not finished: let it run, or force the \
                 deletion",
                ended.id
            );
            return Some(RuleError::conflict(&id.to_string(), reason));
        }

        let cleanup_queue = self.queue(queue).settings.cleanup.as_ref()?;
        let reason = format!(
            "job {id} would be deleted without its cleanup in the queue `{cleanup_queue}`: cancel \
             such jobs instead, which starts their cleanups, or force the deletion"
        );
        Some(RuleError::conflict(&id.to_string(), reason).fact("cleanup_queue", cleanup_queue))
    }

    /// How many of these jobs one call may remove. A job's steps go with it, so they count too.
    fn purgeable_count(&self, ids: &[JobId]) -> usize {
        let mut objects = 0;
        for (count, id) in ids.iter().enumerate() {
            let job = self.object::<Job>(&id.key(self.txn.namespace));
            let ended = job.and_then(|job| self.m.job_before_cleanup(self.txn.namespace, job));
            objects += 1 + job.map_or(0, Job::step_count);
            objects += ended.map_or(0, |(_, ended)| 1 + ended.step_count());
            if objects > SWEPT_MAX {
                return count;
            }
        }
        ids.len()
    }

    fn purge_job(&mut self, job_key: &ObjectKey, job: &Job) {
        // The record of a finished job is left alone: a newer job may have the key by now.
        let has_died_undelivered = job.state.index() == DEAD && job.can_free_key();
        if job.state.finished().is_none() || has_died_undelivered {
            self.end_job_key(job_key, job, CANCELLED, 0);
        }
        self.forget_steps(job_key, job);
        self.end_cleanup(job_key.namespace(), job);
        self.remove_object(job_key);
    }

    /// Enqueues a dead job again.
    fn redrive_job(
        &mut self,
        to: &ObjectKey,
        id: JobId,
        mut job: Job,
        delay_ms: u64,
    ) -> Result<(), RedriveError> {
        let number = self.check_jobs_max(to).map_err(RedriveError::Full)?;
        self.check_job_quota().map_err(RedriveError::Full)?;
        if let Some(merge) = job.merge()
            && let Some(other) =
                self.m.job_with_merge_key(number, &merge.key).filter(|other| *other != id)
        {
            return Err(RedriveError::DuplicateOf(other));
        }

        // A job that has blocked its group may be halfway, and the others have waited for it to
        // finish. Any other job has been overtaken, and moves to the end of its group.
        let has_blocked_group = job.queue == number && self.queue(to).settings.dead_blocks_group();
        if !has_blocked_group {
            job.order = job.group().map(|_| Box::new(self.next_job_id()));
        }

        self.revive_job_key(&id.key(to.namespace()));
        job.queue = number;
        job.reset_attempts();
        job.release_count = 0;

        job.state = match delay_ms {
            // A redriven job of a group must wait for its turn. `advance_group`
            // makes it ready later, once the group's index no longer counts it as dead.
            0 if job.group().is_some() => JobState::Held,
            0 => self.open_job_state(to, id, &job, Placement::Back),
            delay_ms => JobState::Scheduled(DueTime::After(self.m.age().plus(delay_ms))),
        };
        self.put_object(&id.key(to.namespace()), job);
        Ok(())
    }
}

// ---- Purges ----

impl Rule for v1::PurgeRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        check_queue_name("queue", &self.queue)?;
        ensure(
            self.confirm == self.queue,
            "confirm",
            "to confirm the purge, specify the name of the queue",
        )?;
        ensure(self.ids.len() <= SWEPT_MAX, "ids", "a call can purge at most 1,000 jobs")?;
        self.ids.iter().try_for_each(|id| job_id("ids", id).map(drop))?;
        self.states.iter().try_for_each(|name| state_index("states", name).map(drop))
    }

    fn cost(&self, _: &Machine, _: NamespaceId) -> Cost {
        COST
    }

    /// Deletes a batch of jobs, and with `remove` also the queue once it is empty.
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::SweepReply, Rejection> {
        let (key, number) = commit.existing_queue(&self.queue)?;
        let states: Vec<usize> =
            self.states.iter().map(|name| state_index("states", name)).collect::<Result<_, _>>()?;
        let Some(queued) = commit.jobs_of_queue(number) else {
            return Ok(v1::SweepReply::default());
        };

        // Without ids, the jobs that wait for their cleanups are not even selected.
        let is_swept = |state: &usize| self.ids.is_empty() && states.contains(state);
        let swept = [DEAD, CANCELLED].into_iter().filter(is_swept);
        let mut with_cleanup = swept.map(|state| queued.halfway[state]).sum();

        // A deletion of many calls should be refused before it has deleted anything.
        let mut endangered = Vec::new();
        let guard = if self.remove { Feature::DeadJobsStay } else { Feature::GuardedDeletions };
        let is_guarded = !self.force && commit.m.has(guard);
        if is_guarded && self.remove && self.ids.is_empty() {
            endangered.extend(queued.unfinished_halfway().take(SWEPT_MAX));
            endangered.extend(queued.of_state(DEAD, None).take(SWEPT_MAX));
        }

        let mut ids = commit.jobs_to_purge(number, &states, &self.ids)?;
        let selected = ids.len();
        ids.retain(|id| {
            commit.object(&id.key(key.namespace())).and_then(Job::open_cleanup).is_none()
        });
        with_cleanup += (selected - ids.len()) as u64;
        if !self.force {
            commit.check_no_cleanup_is_missed(&key, &ids)?;
        }

        let batch_len = commit.purgeable_count(&ids);
        let has_more = ids.len() > batch_len;
        ids.truncate(batch_len);
        if is_guarded {
            commit.check_no_effect_is_forgotten(ids.iter().copied().chain(endangered))?;
        }

        // A purged job may have held up the next one of its group.
        let mut groups = BTreeSet::new();
        let mut count = 0;
        for id in &ids {
            let job_key = id.key(key.namespace());
            let Some(job) = commit.object::<Job>(&job_key).cloned() else { continue };
            groups.extend(job.group().cloned());
            commit.purge_job(&job_key, &job);
            count += 1;
        }
        commit.serve_groups(&key, groups.iter());

        let next = ids.last().copied().filter(|_| has_more);
        let is_empty = commit.jobs_of_queue(number).is_none_or(|queued| queued.is_empty());
        if self.remove && next.is_none() && is_empty {
            commit.remove_object(&key);
        }
        Ok(sweep_reply(count, with_cleanup, next))
    }
}
