//! Enqueueing: new jobs, and their duplicates.

use std::sync::Arc;

use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::command::JobId;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode, ensure, text_or_bytes_field};
use crate::release::Feature;
use crate::rules::access::checks::{Caller, CheckPermissions, NameSet};
use crate::rules::calls::Rule;
use crate::rules::queues::job::{
    DELAY_MAX_MS, JOBS_PER_CALL, check_job, check_queue_name, check_ttl,
};
use crate::rules::queues::ordering::Placement;
use crate::rules::work_keys::{ANY_CONTENT, KEY_RETENTION_DEFAULT_MS, MARK, WorkEnd};
use crate::state::Machine;
use crate::tables::permissions::Verb;
use crate::tables::schema::{
    BACKOFF, CANCELLED, CleanupLink, DEAD, DueTime, HELD, Job, JobOptions, JobState, Kind, LEASED,
    ObjectKey, READY, WorkKey, job_state_name,
};
use crate::types::*;

impl CheckPermissions for v1::EnqueueRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        let verb = if self.repair { Verb::Manage } else { Verb::Write };
        caller.may(Kind::Queues, verb, NameSet::One(self.queue.as_bytes()))
    }
}

impl Rule for v1::EnqueueRequest {
    fn since(&self) -> u16 {
        let keeps_first = |new: &v1::NewJob| new.on_duplicate() == v1::OnDuplicate::KeepFirst;
        let of_payloads = Feature::FirstPayload.version_if(self.jobs.iter().any(keeps_first));
        of_payloads.max(Feature::LostPeriods.version_if(self.repair))
    }

    fn check(&self) -> Result<(), RuleError> {
        check_queue_name("queue", &self.queue)?;
        ensure(
            (1..=JOBS_PER_CALL).contains(&self.jobs.len()),
            "jobs",
            "a call must enqueue 1 to 100 jobs",
        )?;
        self.jobs.iter().try_for_each(check_job)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::EnqueueReply, Rejection> {
        if self.repair {
            commit.check_is_no_cleanup(&self.queue, &self.jobs[0].key)?;
        } else {
            commit.m.check_new_work()?;
        }

        // An operator cannot know the bytes of the payload with which a producer may retry.
        let work_key = |new| {
            let key = WorkKey::of_job(&self.queue, new)?;
            Some(if self.repair { WorkKey { fingerprint: ANY_CONTENT, ..key } } else { key })
        };

        let key = commit.queue_for(&self.queue);
        let room = commit.check_backlog(&key, self.backlog_max);

        // All jobs are added before the first is delivered, so that one receiver can get several.
        let jobs = self
            .jobs
            .iter()
            .map(|new| commit.add_job(&key, new, work_key(new)))
            .collect::<Result<Vec<_>, _>>()?;
        for (new, job) in self.jobs.iter().zip(&jobs) {
            let first = job.duplicate.then(|| JobId::parse(&job.id)).flatten();
            let first = first.map(|id| Revision(id.revision));
            let retention_ms = new.key_retention_ms.unwrap_or(KEY_RETENTION_DEFAULT_MS);
            commit.admit_child(&self.parent_job, &new.key, retention_ms, first)?;

            if let Some(id) = JobId::parse(&job.id).filter(|_| self.repair) {
                commit.doubt_steps_of(id);
            }
        }

        // A duplicate needs no room.
        if jobs.iter().any(|job| !job.duplicate) {
            room?;
        }

        commit.serve_queue(&key, None);
        for new in self.jobs.iter().filter(|new| !new.group.is_empty()) {
            commit.serve_group(&key, &new.group);
        }
        Ok(v1::EnqueueReply { jobs, ..Default::default() })
    }
}

impl Machine {
    /// Whether this job was cancelled before its first delivery, and so may have freed its key.
    pub fn has_freed_key(&self, namespace: NamespaceId, id: JobId) -> bool {
        let job = self.objects.get::<Job>(&id.key(namespace));
        job.is_some_and(|job| job.state.index() == CANCELLED && job.can_free_key())
    }

    /// The job that holds this merge key in a queue, if any.
    pub(super) fn job_with_merge_key(&self, number: u64, key: &Arc<str>) -> Option<JobId> {
        self.objects.indexes.jobs.with_key(number, key).next()
    }
}

impl Commit<'_> {
    /// Refuses another unfinished job if the queue is full. Returns the number of the queue.
    pub(super) fn check_jobs_max(&self, key: &ObjectKey) -> Result<u64, RuleError> {
        let queue = self.queue(key);
        let number = queue.number;
        let max = queue.settings.jobs_max();
        let unfinished = || {
            self.jobs_of_queue(number)
                .map_or(0, |queued| queued.counts[..=LEASED].iter().sum::<u64>())
        };
        if max == 0 || unfinished() < max {
            return Ok(number);
        }

        let name = String::from_utf8_lossy(key.name());
        let reason = format!("queue `{name}` is full: its `jobs_max` is {max}");
        Err(RuleError::new(RuleErrorCode::Quota, reason).fact("name", name).fact("limit", max))
    }

    /// Refuses more jobs if the caller's `backlog_max` is reached. 0 means no limit.
    fn check_backlog(&self, key: &ObjectKey, backlog_max: u64) -> Result<(), RuleError> {
        let queue = self.queue(key);
        if backlog_max == 0 || queue.settings.jobs_max() > 0 {
            return Ok(());
        }

        let backlog = self.jobs_of_queue(queue.number).map_or(0, |queued| {
            queued.counts[READY] + queued.counts[HELD] + queued.counts[BACKOFF]
        });
        if backlog < backlog_max {
            return Ok(());
        }

        let name = String::from_utf8_lossy(key.name());
        let reason = format!(
            "queue `{name}` has a backlog of at least {backlog_max} jobs: add workers, or allow \
             more by setting its `jobs_max`"
        );
        let error = RuleError::new(RuleErrorCode::Quota, reason);
        Err(error.fact("name", name).fact("limit", backlog_max))
    }

    /// Enqueues a job on behalf of another primitive, such as a schedule.
    pub(crate) fn enqueue_job(
        &mut self,
        queue: &str,
        new: &v1::NewJob,
        work_key: Option<WorkKey>,
    ) -> Result<v1::EnqueuedJob, RuleError> {
        let key = self.queue_for(queue);
        self.m.check_new_work()?;
        let enqueued = self.add_job(&key, new, work_key)?;
        self.serve_queue(&key, Some(&*new.group).filter(|group| !group.is_empty()));
        Ok(enqueued)
    }

    /// Adds a job to the queue `key`, unless its idempotency key or merge key marks it as a
    /// duplicate.
    fn add_job(
        &mut self,
        key: &ObjectKey,
        new: &v1::NewJob,
        work_key: Option<WorkKey>,
    ) -> Result<v1::EnqueuedJob, RuleError> {
        // An idempotency key belongs to its job while that is open, and to a record afterwards.
        if let Some(work_key) = &work_key {
            if let Some(open) = self.m.open_use(key.namespace(), work_key) {
                let first = JobId::of_key(open.work);
                self.check_payload(first, open.has_same_content, work_key, new)?;
                return self.duplicate_job(key, first, new);
            }
            if let Some(ended) = self.ended_use(key.namespace(), work_key, |_| true)? {
                let (WorkEnd { revision, index, state }, ended_at) = ended.work;
                let first = JobId { revision: revision.0, index };
                self.check_payload(first, ended.has_same_content, work_key, new)?;

                // A dead job that a restore has lost could never be redriven.
                if state as usize != DEAD || !self.m.is_in_lost_period(revision) {
                    let age_ms = match self.object::<Job>(&first.key(key.namespace())) {
                        Some(job) => self.age_ms_of(job),
                        None => self.m.ms_ago(ended_at),
                    };
                    return duplicate(first, job_state_name(state as usize), age_ms, new);
                }
            }
        }

        let number = self.queue(key).number;
        let options = JobOptions::of(new, work_key);
        if let Some(merge) = options.as_ref().and_then(|options| options.merge.as_ref())
            && let Some(id) = self.m.job_with_merge_key(number, &merge.key)
        {
            return self.duplicate_job(key, id, new);
        }

        self.check_jobs_max(key)?;
        let id = self.next_job_id();
        let payload = text_or_bytes_field("payload", &new.payload, &new.payload_bytes)?.into();
        // The lowest rank is delivered first, and 7 is the highest priority.
        let rank = (7 - new.priority) as u8;
        let mut job = Job { rank, options, ..self.new_job(number, payload) };
        if self.queue(key).settings.cleanup.is_some() {
            job.set_cleanup_link(Some(CleanupLink::Reserved));
        }
        job.state = match self.due_time(new)? {
            Some(due) => JobState::Scheduled(due),
            None => self.open_job_state(key, id, &job, Placement::Back),
        };

        self.put_object(&id.key(key.namespace()), job);
        Ok(v1::EnqueuedJob { id: id.to_string(), ..Default::default() })
    }

    /// Refuses a repeat with another payload, unless it lets the first one win.
    fn check_payload(
        &self,
        first: JobId,
        is_same: bool,
        key: &WorkKey,
        new: &v1::NewJob,
    ) -> Result<(), RuleError> {
        if is_same
            || key.fingerprint == ANY_CONTENT
            || new.on_duplicate() == v1::OnDuplicate::KeepFirst
        {
            return Ok(());
        }

        let key = key.text();
        let reason = format!(
            "job {first} already has the key `{key}`, with another payload, so nothing was added. \
             If this is a retry, that job does the work: send the same payload each time, or set \
             `on_duplicate` to `first`"
        );
        let refusal = RuleError::new(RuleErrorCode::Mismatch, reason).fact("name", key);
        Err(if self.m.has(Feature::FirstPayload) { refusal.fact("job", first) } else { refusal })
    }

    /// A job that is enqueued now. The caller sets its rank, its options and its state.
    pub(super) fn new_job(&self, queue: u64, payload: Arc<[u8]>) -> Job {
        Job {
            queue,
            payload,
            rank: 0,
            attempt: 0,
            token: Revision(0),
            enqueued: self.m.stamp,
            enqueued_age: self.m.age(),
            enqueued_wall: self.m.wall,
            release_count: 0,
            state: JobState::Held,
            options: None,
            past: None,
            order: None,
        }
    }

    /// When a new job becomes due. `None` if it can run at once.
    fn due_time(&self, new: &v1::NewJob) -> Result<Option<DueTime>, RuleError> {
        let ahead_ms = new.run_at_unix_ms.saturating_sub(self.m.wall.0);
        let reason = "a job can be scheduled at most 366 days ahead";
        ensure(ahead_ms <= DELAY_MAX_MS, "run_at_unix_ms", reason)?;
        check_ttl(new, ahead_ms)?;

        let has_expired = new.ttl_ms.is_some_and(|ttl_ms| ttl_ms <= new.age_ms);
        Ok(if has_expired {
            // The job has a millisecond to live, and must not be ready during it.
            Some(DueTime::After(self.m.age().plus(1)))
        } else if ahead_ms > 0 {
            Some(DueTime::At(WallTime(new.run_at_unix_ms)))
        } else if new.delay_ms > 0 {
            Some(DueTime::After(self.m.age().plus(new.delay_ms)))
        } else {
            None
        })
    }

    fn duplicate_job(
        &mut self,
        queue: &ObjectKey,
        id: JobId,
        new: &v1::NewJob,
    ) -> Result<v1::EnqueuedJob, RuleError> {
        let key = id.key(queue.namespace());
        let job = self.object::<Job>(&key).expect("it is indexed");
        let state = job.state.name();
        let age_ms = self.age_ms_of(job);
        if new.on_duplicate() == v1::OnDuplicate::ReplacePayload {
            // A provider may have seen the old payload under the job's effect key.
            if job.token != Revision(0) {
                let cause = if job.state.is_pending() {
                    "was delivered before"
                } else {
                    "is being worked on"
                };
                let reason = format!("job {id} {cause}, so its payload cannot be replaced");
                return Err(RuleError::new(RuleErrorCode::InFlight, reason)
                    .fact("job", id)
                    .fact("state", state));
            }
            let payload = text_or_bytes_field("payload", &new.payload, &new.payload_bytes)?.into();
            self.put_object(&key, Job { payload, ..job.clone() });
        }
        duplicate(id, state, age_ms, new)
    }

    fn age_ms_of(&self, job: &Job) -> u64 {
        self.m.age().0.saturating_sub(job.enqueued_age.0)
    }

    /// Removes the record of a dead job that is redriven or ends again. It may be in the record
    /// store by the job's next end, which could not replace it without a lookup.
    pub(super) fn revive_job_key(&mut self, job_key: &ObjectKey) {
        if self.m.has_store()
            && let Some(job @ Job { state: JobState::Dead(_), .. }) = self.object(job_key)
            && !job.has_cleanup()
            && let Some(key) = job.idempotency_key()
        {
            self.erase_record(&key.record_key(job_key.namespace()));
        }
    }

    /// Passes the idempotency key of a job that ends in `state` on to a record. A dead job can be
    /// redriven for `dead_ms`, and no second job may take its key meanwhile.
    pub(super) fn end_job_key(
        &mut self,
        job_key: &ObjectKey,
        job: &Job,
        state: usize,
        dead_ms: u64,
    ) {
        let Some(key) = job.idempotency_key() else { return };
        let namespace = job_key.namespace();
        self.revive_job_key(job_key);
        self.end_parent(job_key, job, state, dead_ms);

        // A job that was cancelled before its first delivery has done nothing, so its key is free.
        // But while writes are known to be lost, an operator cancels the jobs that have run in
        // them.
        let is_rolled_back = self.m.has(Feature::KeysAfterRollback) && self.m.is_rolled_back();
        let may_have_run = self.m.awaits_resume() || is_rolled_back;
        if state == CANCELLED && job.can_free_key() && !may_have_run {
            self.set_record(&key.record_key(namespace), None);
        } else {
            let JobId { revision, index } = JobId::of_key(job_key);
            let end = WorkEnd { revision: Revision(revision), index, state: state as u32 };
            self.end_work(namespace, key, end, dead_ms, MARK.into());
        }
    }
}

fn duplicate(
    id: JobId,
    state: &str,
    age_ms: u64,
    new: &v1::NewJob,
) -> Result<v1::EnqueuedJob, RuleError> {
    if new.on_duplicate() == v1::OnDuplicate::Error {
        let reason = format!("job {id} has the same key and is {state}");
        return Err(RuleError::new(RuleErrorCode::Duplicate, reason)
            .fact("job", id)
            .fact("state", state));
    }
    Ok(v1::EnqueuedJob {
        id: id.to_string(),
        duplicate: true,
        state: Some(state.to_owned()),
        age_ms: Some(age_ms),
    })
}
