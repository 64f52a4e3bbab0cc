//! Operator calls for jobs: cancel them, redrive dead ones, or purge them. A call moves a limited
//! number of jobs, and returns where to continue.

use std::collections::BTreeSet;
use std::sync::Arc;

use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::command::JobId;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, ensure};
use crate::entry::texts;
use crate::rules::calls::Rule;
use crate::rules::queues::finish::{JobOutcome, move_reply, truncate};
use crate::rules::queues::job::{DELAY_MAX_MS, after_job, check_queue_name, job_id, state_index};
use crate::state::Machine;
use crate::tables::keys::Cost;
use crate::tables::queue_settings::KEY_MAX;
use crate::tables::schema::{
    BACKOFF, CANCELLED, DEAD, DueTime, JOB_STATES, Job, JobLease, JobState, LEASED, ObjectKey,
    Queue, READY,
};
use crate::types::*;

/// The maximum number of jobs that one call cancels, redrives or purges.
const SWEPT_MAX: usize = 1_000;
/// How many dead letters one call examines.
const SCANNED_MAX: usize = 10_000;
const COST: Cost = Cost { keys: SCANNED_MAX as u64, bytes: 0 };

impl Rule for v1::JobCancelRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        job_id("id", &self.id).map(drop)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::MoveReply, Rejection> {
        let id = job_id("id", &self.id)?;
        let job_key = id.key(commit.txn.namespace);
        let found = commit.object::<Job>(&job_key).cloned();
        let mut job = found.ok_or_else(|| RuleError::not_found("job", &self.id))?;
        let key = commit.queue_of(&job);
        let attempt = job.attempt;
        let state = match &job.state {
            JobState::Done(_) | JobState::Cancelled(_) => job.state.index(),
            JobState::Leased(lease) if !self.force => {
                job.state =
                    JobState::Leased(Arc::new(JobLease { cancel: true, ..(**lease).clone() }));
                commit.put_object(&job_key, job);
                LEASED
            }
            _ => {
                let group = job.group().cloned();
                let reason = if self.reason.is_empty() {
                    texts::JOB_CANCELLED
                } else {
                    truncate(&self.reason)
                };
                commit.finish_job(&key, id, job, JobOutcome::Cancelled(reason));
                commit.serve_queue(&key, group.as_deref());
                CANCELLED
            }
        };
        Ok(move_reply(state, 0, attempt))
    }
}

// ---- Dead letters ----

impl Rule for v1::RedriveRequest {
    fn check(&self) -> Result<(), RuleError> {
        check_queue_name("queue", &self.queue)?;
        if !self.to.is_empty() {
            ensure(!self.backoff, "to", "only dead jobs can move to another queue")?;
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
        ensure(self.group.len() <= KEY_MAX, "group", "it can have at most 512 bytes")?;
        self.ids.iter().try_for_each(|id| job_id("ids", id).map(drop))?;
        after_job(&self.after).map(drop)
    }

    fn cost(&self, _: &Machine, _: NamespaceId) -> Cost {
        COST
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::SweepReply, Rejection> {
        let (from, number) = commit.existing_queue(&self.queue)?;
        let to = if self.to.is_empty() { from.clone() } else { commit.queue_for(&self.to) };
        let (ids, next) = commit.jobs_to_redrive(number, self)?;
        let (mut count, mut skipped, mut groups) = (0, 0, BTreeSet::new());
        let (mut key_holder, mut full) = (None, None);
        for id in ids {
            let Some(job) = commit.object::<Job>(&id.key(from.namespace())).cloned() else {
                continue;
            };
            let group = job.group().cloned();
            let index = self.before.saturating_add(count);
            let delay_ms =
                index.saturating_mul(1_000).checked_div(self.rate()).unwrap_or(0).min(DELAY_MAX_MS);
            if let JobState::Backoff(until) = job.state {
                let state = JobState::Backoff(until.min(commit.m.age().plus(delay_ms)));
                commit.put_object(&id.key(from.namespace()), Job { state, ..job });
                count += 1;
                continue;
            }
            match commit.redrive_job(&to, id, job, delay_ms) {
                Ok(()) => {
                    count += 1;
                    groups.extend(group);
                }
                Err(left) => {
                    skipped += 1;
                    match left {
                        RedriveError::DuplicateOf(other) => key_holder = key_holder.or(Some(other)),
                        RedriveError::Full(reason) => full = full.or(Some(reason)),
                    }
                }
            }
        }
        if let Some(reason) = full.filter(|_| count == 0 && self.before == 0) {
            return Err(reason.into());
        }
        if from != to {
            commit.serve_groups(&from, groups.iter());
        }
        commit.serve_groups(&to, groups.iter());
        let key_holder = key_holder.map_or_else(String::new, |id: JobId| id.to_string());
        Ok(v1::SweepReply { key_holder, ..sweep_reply(count, skipped, next) })
    }
}

/// Why a dead job was not redriven.
enum RedriveError {
    /// The job with this id has the same merge key.
    DuplicateOf(JobId),
    /// The target queue, or its namespace, is full.
    Full(RuleError),
}

fn sweep_reply(count: u64, skipped: u64, next: Option<JobId>) -> v1::SweepReply {
    let next = next.map_or_else(String::new, |next| next.to_string());
    v1::SweepReply { count, skipped, next, ..Default::default() }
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
        let fits = |id: &JobId| {
            self.meter.charge_reads(1);
            let job =
                self.object::<Job>(&id.key(self.txn.namespace)).filter(|job| job.queue == number);
            let reason = match job {
                Some(Job { state: JobState::Dead(end), .. }) if !redrive.backoff => &end.reason,
                Some(job @ Job { state: JobState::Backoff(_), .. })
                    if redrive.backoff && job.has_just_failed =>
                {
                    ""
                }
                _ => return false,
            };
            let group = job.and_then(Job::group).map_or("", |group| group);
            let is_of_group = redrive.group.is_empty() || redrive.group == group;
            let error = job.map_or("", Job::last_error);
            is_of_group && (reason.contains(&redrive.contains) || error.contains(&redrive.contains))
        };
        if !redrive.ids.is_empty() {
            let ids: BTreeSet<JobId> =
                redrive.ids.iter().map(|id| job_id("ids", id)).collect::<Result<_, _>>()?;
            return Ok((ids.into_iter().filter(fits).collect(), None));
        }
        let max = redrive.max.map_or(SWEPT_MAX, |max| max as usize);
        let (mut found, mut last) = (Vec::new(), None);
        let after = after_job(&redrive.after)?;
        let state = if redrive.backoff { BACKOFF } else { DEAD };
        let all =
            self.jobs_of_queue(number).into_iter().flat_map(|queued| queued.of_state(state, after));
        for (examined, id) in all.enumerate() {
            let is_wanted = fits(&id);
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

    /// Enqueues a dead job again, at the end of its group.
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
        self.revive_job_key(&id.key(to.namespace()));
        job.queue = number;
        job.attempt = 0;
        job.release_count = 0;
        // The time to live does not apply again after a redrive.
        if let Some(options) = job.options.as_mut().filter(|options| options.ttl_ms > 0) {
            Arc::make_mut(options).ttl_ms = 0;
        }
        job.order = job.group().map(|_| Box::new(self.next_job_id()));
        job.state = match delay_ms {
            // A redriven job of a group must wait behind the group's other jobs. `advance_group`
            // makes it ready later, once the group's index no longer counts it as dead.
            0 if job.group().is_some() => JobState::Held,
            0 => self.open_job_state(to, id, &job, false),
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

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::SweepReply, Rejection> {
        let (key, number) = commit.existing_queue(&self.queue)?;
        let mut states: Vec<usize> =
            self.states.iter().map(|name| state_index("states", name)).collect::<Result<_, _>>()?;
        if states.is_empty() {
            // Without `states`, purge the jobs that wait for delivery. If ids are given, purge in
            // any state except leased.
            let last = if self.ids.is_empty() { READY } else { JOB_STATES.len() - 1 };
            states = (0..=last).filter(|state| *state != LEASED).collect();
        }
        let Some(queued) = commit.jobs_of_queue(number) else {
            return Ok(v1::SweepReply::default());
        };
        let mut ids: Vec<JobId> = match self.ids.is_empty() {
            true => states
                .iter()
                .flat_map(|state| queued.of_state(*state, None))
                .take(SWEPT_MAX + 1)
                .collect(),
            false => {
                let is_meant = |id: &JobId| {
                    let job = commit
                        .object::<Job>(&id.key(key.namespace()))
                        .filter(|job| job.queue == number);
                    job.is_some_and(|job| states.contains(&job.state.index()))
                };
                let named: BTreeSet<JobId> =
                    self.ids.iter().map(|id| job_id("ids", id)).collect::<Result<_, _>>()?;
                named.into_iter().filter(is_meant).collect()
            }
        };
        // A job's steps go with it, so they count too.
        let mut objects = 0;
        let fits = |id: &&JobId| {
            objects +=
                1 + commit.object::<Job>(&id.key(key.namespace())).map_or(0, Job::step_count);
            objects <= SWEPT_MAX
        };
        let fitting = ids.iter().take_while(fits).count();
        let has_more = ids.len() > fitting;
        ids.truncate(fitting);
        let (mut groups, mut count) = (BTreeSet::new(), 0);
        for id in &ids {
            let job_key = id.key(key.namespace());
            let Some(job) = commit.object::<Job>(&job_key).cloned() else { continue };
            groups.extend(job.group().cloned());
            // The record of a finished job is left alone: a newer job may have the key by now.
            if job.state.finished().is_none()
                || (job.state.index() == DEAD && job.token == Revision(0))
            {
                commit.end_job_key(&job_key, &job, CANCELLED, 0);
            }
            commit.forget_steps(&job_key, &job);
            commit.remove_object(&job_key);
            count += 1;
        }
        commit.serve_groups(&key, groups.iter());
        let next = ids.last().copied().filter(|_| has_more);
        let is_empty = commit.jobs_of_queue(number).is_none_or(|queued| queued.is_empty());
        if self.remove && next.is_none() && is_empty {
            commit.remove_object(&key);
        }
        Ok(sweep_reply(count, 0, next))
    }
}
