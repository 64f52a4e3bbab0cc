//! Delivery order: which job may be delivered now, and which jobs wait for others of their group or
//! tenant.

use std::sync::Arc;

use crate::commit::Commit;
use crate::entry::codec;
use crate::entry::command::JobId;
use crate::entry::rule_error::text;
use crate::rules::queues::finish::backoff_ms;
use crate::rules::queues::job::{group_wait_key, max_attempts};
use crate::tables::jobs::QueueJobs;
use crate::tables::schema::{Job, JobState, LEASED, ObjectKey, PauseCause, Queue, READY};
use crate::tables::waits::WaiterNumber;
use crate::types::Revision;

/// The spacing between a tenant's consecutive round-robin sequence numbers, at weight 1.
const STEP: u64 = 1_000;
/// The maximum number of consecutive deliveries that may skip lower-priority jobs.
const PRIORITY_SKIPS_MAX: u32 = 20;
/// How long the jobs of a dead worker wait for each other at most, after their backoff. Its death
/// may have had another cause, and long jobs must then not run one by one for hours.
const ISOLATION_MAX_MS: u64 = 15 * 60_000;
/// The minimum pause before such a job checks again.
const ISOLATION_CHECK_MS: u64 = 1_000;

/// Where a job that becomes ready goes, among the jobs of its priority.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Placement {
    Head,
    Back,
}

impl Commit<'_> {
    pub(super) fn jobs_of_queue(&self, number: u64) -> Option<&QueueJobs> {
        self.m.objects.indexes.jobs.of_queue(number)
    }

    /// The queue and its job index, if the queue may deliver jobs now.
    fn open_queue(&self, key: &ObjectKey) -> Option<(&Queue, &QueueJobs)> {
        let queue = self.object::<Queue>(key).filter(|queue| queue.is_open())?;
        let queued = self.jobs_of_queue(queue.number)?;
        let [cap, _] = queue.caps();
        (cap == 0 || queued.counts[LEASED] < cap).then_some((queue, queued))
    }

    pub(super) fn has_ready_job(&self, key: &ObjectKey) -> bool {
        self.ready_jobs(key) > 0
    }

    pub(super) fn ready_jobs(&self, key: &ObjectKey) -> u64 {
        self.open_queue(key).map_or(0, |(_, queued)| queued.counts[READY])
    }

    /// The next job to be delivered. If groups are given, only jobs of these groups are considered.
    pub(super) fn next_job(&self, key: &ObjectKey, groups: &[String]) -> Option<JobId> {
        let (queue, queued) = self.open_queue(key)?;
        let holds_back_new_jobs = self.holds_back_new_jobs(key);
        let may_deliver = |id: &JobId| {
            self.object::<Job>(&id.key(key.namespace())).is_some_and(|job| {
                let is_new = job.token == Revision(0) && job.ended_job().is_none();
                let is_held_back = holds_back_new_jobs && is_new;
                job.state.index() == READY && !queued.is_capped(job.tenant()) && !is_held_back
            })
        };

        if !groups.is_empty() {
            let heads = groups.iter().filter_map(|name| queued.group(name)?.first());
            return heads.map(|(_, id)| id).find(may_deliver);
        }

        let lower = (queue.lower_priority_skips >= PRIORITY_SKIPS_MAX)
            .then(|| queued.oldest_lower_priority());
        let next = lower.flatten().or_else(|| queued.next());
        if !holds_back_new_jobs {
            return next;
        }

        // A job that is held back must not block the jobs that would free the memory for it.
        [next, queued.oldest_ready_halfway()].into_iter().flatten().find(may_deliver)
    }

    /// Counts a delivery that skips jobs of lower priorities, or resets the count if it skips none.
    pub(super) fn count_priority_skip(&mut self, key: &ObjectKey, rank: u8) {
        let queue = self.queue(key);
        let queued = self.jobs_of_queue(queue.number);
        let ranks = queued.and_then(|queued| Some((queued.first_rank()?, queued.last_rank()?)));
        let skips_lower = ranks.is_some_and(|(first, last)| first == rank && last > rank);
        let lower_priority_skips =
            if skips_lower { queue.lower_priority_skips.saturating_add(1) } else { 0 };
        if lower_priority_skips != queue.lower_priority_skips {
            let queue = Queue { lower_priority_skips, ..queue.clone() };
            self.put_object(key, queue);
        }
    }

    // ---- Groups and tenants ----

    /// The state for a job whose delay is over: ready, or held behind earlier jobs of its group.
    pub(super) fn open_job_state(
        &self,
        key: &ObjectKey,
        id: JobId,
        job: &Job,
        placement: Placement,
    ) -> JobState {
        match job.group() {
            Some(group) if !self.may_start_in_group(key, group, job.position_in_group(id)) => {
                JobState::Held
            }
            _ => self.ready_state(key, id, job, placement),
        }
    }

    /// If a worker has died, any of its jobs may have killed it. So none of them is ready or
    /// running during the last attempt of another.
    fn must_wait_for_suspect(&self, key: &ObjectKey, id: JobId, job: &Job) -> bool {
        let Some(expiry) = job.expiries().next() else { return false };
        let settings = &self.queue(key).settings;
        let is_last = |job: &Job, is_running: bool| {
            job.attempt.saturating_add((!is_running).into()) >= max_attempts(job, settings)
        };
        let others = self.m.objects.indexes.jobs.other_suspects(id, job);
        let mut others = others.filter_map(|id| self.object::<Job>(&id.key(key.namespace())));
        self.m.stamp
            < expiry.ended.plus(backoff_ms(settings, id, job.counted_attempts()) + ISOLATION_MAX_MS)
            && others
                .any(|other| is_last(job, false) || is_last(other, other.state.index() == LEASED))
    }

    /// The state for a job whose turn has come: ready, unless it must pause for another job of a
    /// worker that has died, or is a cleanup whose job still has a running step.
    pub(super) fn ready_state(
        &self,
        key: &ObjectKey,
        id: JobId,
        job: &Job,
        placement: Placement,
    ) -> JobState {
        if let Some(pause) = self.pause_for_running_steps(key.namespace(), job) {
            return pause;
        }
        if self.must_wait_for_suspect(key, id, job) {
            let jitter_ms = codec::mix(codec::mix(self.m.stamp.0, id.revision), id.index.into())
                % ISOLATION_CHECK_MS;
            let until = self.m.age().plus(ISOLATION_CHECK_MS + jitter_ms);
            return JobState::Paused { cause: PauseCause::Backoff, until };
        }
        JobState::Ready {
            sequence: self.sequence_for_job(key, job, placement),
            since: self.m.age(),
        }
    }

    /// Whether a job at this position of its group may run now.
    fn may_start_in_group(&self, key: &ObjectKey, group: &str, order: JobId) -> bool {
        let queue = self.queue(key);
        let settings = &queue.settings;
        let Some(group) = self.jobs_of_queue(queue.number).and_then(|queued| queued.group(group))
        else {
            return true;
        };
        let is_blocked = settings.dead_blocks_group() && group.has_dead_job();
        let has_capacity = group.leased < settings.group_in_flight();
        !is_blocked && has_capacity && group.first().is_none_or(|(first, _)| first >= order)
    }

    /// The sequence number that orders a job in the round robin of tenants: one step after its
    /// tenant's last job, or in the current round if the tenant has none. With `Head`, the
    /// number of the first ready job.
    fn sequence_for_job(&self, key: &ObjectKey, job: &Job, placement: Placement) -> u64 {
        let queue = self.queue(key);
        let Some(queued) = self.jobs_of_queue(queue.number) else { return 0 };
        let tenant = job.tenant();
        let weight = tenant
            .and_then(|tenant| queue.settings.weights.get(&**tenant))
            .map_or(1, |weight| *weight);
        let step = STEP / u64::from(weight.max(1));
        let current = queued.current_sequence(job.rank);
        let was_delivered = job.token.0 > 0;

        match queued.last_sequence(job.rank, &tenant.cloned()) {
            _ if placement == Placement::Head => queued.first_sequence(job.rank).unwrap_or(0),
            Some(last) => last.saturating_add(step),
            // Within a round, older jobs come first. So a snoozed job that rejoined the current
            // round would keep it from ending.
            None if was_delivered => current.map_or(0, |current| current.saturating_add(step)),
            None => current.unwrap_or(0),
        }
    }

    /// The jobs of a group are delivered in order. This makes the first pending one ready if it may
    /// start now, or holds it back if it no longer may. It joins the back of the queue, unless it
    /// is the job `at_head`.
    pub(super) fn advance_group(&mut self, key: &ObjectKey, group: &str, at_head: Option<JobId>) {
        let queue = self.queue(key);
        let queued = self.jobs_of_queue(queue.number);
        let head = queued.and_then(|queued| queued.group(group)).and_then(|group| group.first());
        let Some((order, id)) = head else { return };
        let job_key = id.key(key.namespace());
        let Some(job) = self.object::<Job>(&job_key) else { return };

        let state = match (&job.state, self.may_start_in_group(key, group, order)) {
            (JobState::Held, true) => {
                let placement = if at_head == Some(id) { Placement::Head } else { Placement::Back };
                self.ready_state(key, id, job, placement)
            }
            (JobState::Ready { .. }, false) => JobState::Held,
            _ => return,
        };

        let job = Job { state, ..job.clone() };
        self.put_object(&job_key, job);
    }

    /// Called when a job returns to its FIFO group. If a later job in the group has become ready
    /// meanwhile, puts the later job back on hold.
    pub(super) fn hold_later_job_in_group(
        &mut self,
        key: &ObjectKey,
        number: u64,
        group: &str,
        order: JobId,
    ) {
        let first = self
            .jobs_of_queue(number)
            .and_then(|queued| queued.group(group))
            .and_then(|group| group.first());
        let Some((_, id)) = first.filter(|(first, _)| *first > order) else { return };
        let job_key = id.key(key.namespace());
        if let Some(job) = self.object::<Job>(&job_key)
            && matches!(job.state, JobState::Ready { .. })
        {
            let job = Job { state: JobState::Held, ..job.clone() };
            self.put_object(&job_key, job);
        }
    }

    // ---- Receivers ----

    /// Delivers ready jobs to waiting receivers, after a change of a queue and perhaps of one
    /// group.
    pub(super) fn serve_queue(&mut self, key: &ObjectKey, group: Option<&str>) {
        match group {
            None => self.serve_receivers(key, key),
            Some(group) => {
                // Serve the receiver that arrived first, which is fair if only one job has become
                // ready.
                let wait_key = group_wait_key(key, group);
                let wants_group = self.m.waits.head(&wait_key);
                let is_first = wants_group.is_some()
                    && wants_group < self.m.waits.head(key).or(Some(WaiterNumber::MAX));
                let order = if is_first { [&wait_key, key] } else { [key, &wait_key] };
                order.into_iter().for_each(|wait_key| self.serve_receivers(key, wait_key));
            }
        }
        // If the queue has an in-flight limit, a freed slot can be used by any group, so serve all
        // of their receivers.
        let is_capped = self.object::<Queue>(key).is_some_and(|queue| queue.caps() != [0, 0]);
        if is_capped && self.has_ready_job(key) {
            for wait_key in self.m.waits.queues_below(key) {
                self.serve_receivers(key, &wait_key);
            }
        }
    }

    pub(super) fn serve_group(&mut self, key: &ObjectKey, group: &str) {
        let wait_key = group_wait_key(key, group);
        if self.m.waits.head(&wait_key).is_some() {
            self.serve_receivers(key, &wait_key);
        }
    }

    /// Delivers ready jobs after a change of several groups.
    pub(super) fn serve_groups<'g>(
        &mut self,
        key: &ObjectKey,
        groups: impl Iterator<Item = &'g Arc<str>> + Clone,
    ) {
        groups.clone().for_each(|group| self.advance_group(key, group, None));
        self.serve_queue(key, None);
        groups.for_each(|group| self.serve_group(key, group));
    }

    /// Updates all groups after a change of the settings that decide when their jobs may start.
    pub(super) fn advance_all_groups(&mut self, key: &ObjectKey) {
        let queued = self.jobs_of_queue(self.queue(key).number);
        let groups: Vec<Arc<str>> = self
            .meter
            .scan(queued.into_iter().flat_map(QueueJobs::groups))
            .map(|(name, _)| name.clone())
            .collect();
        for group in &groups {
            if self.meter.is_exceeded() {
                return;
            }
            self.advance_group(key, group, None);
        }
    }

    /// Delivers ready jobs after a change that affects the whole queue.
    pub(super) fn serve_whole_queue(&mut self, key: &ObjectKey) {
        self.serve_queue(key, None);
        let Some((_, queued)) = self.open_queue(key).filter(|(_, queued)| queued.counts[READY] > 0)
        else {
            return;
        };
        // Only groups with both jobs and receivers matter. Either set may be large, so iterate over
        // the smaller one.
        let mut wait_keys: Vec<ObjectKey> =
            if (queued.groups().len() as u64) < self.m.waits.len_below(key) {
                queued.groups().map(|(group, _)| group_wait_key(key, group)).collect()
            } else {
                let has_jobs = |wait_key: &ObjectKey| {
                    queued.group(&text(&wait_key.name()[key.name().len() + 1..])).is_some()
                };
                self.m.waits.queues_below(key).into_iter().filter(has_jobs).collect()
            };
        wait_keys.sort_unstable();
        wait_keys.iter().for_each(|wait_key| self.serve_receivers(key, wait_key));
    }
}
