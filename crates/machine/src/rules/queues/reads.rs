//! Reads of queues and jobs.

use tenure_wire::tenure::v1;

use crate::entry::command::JobId;
use crate::entry::rule_error::{RuleError, ensure, text, text_or_bytes};
use crate::entry::texts;
use crate::rules::access::checks::CheckPermissions as _;
use crate::rules::pages::{matches_search, page, page_limit};
use crate::rules::queues::job::{PAYLOAD_START_BYTES, after_job, check_queue_name, state_index};
use crate::rules::queues::selector::JobSelector;
use crate::rules::reads::{QueryContext, Read};
use crate::state::Machine;
use crate::tables::queue_settings::KEY_MAX;
use crate::tables::schema::{
    BACKOFF, CANCELLED, CLEANED_UP, DEAD, DONE, DueTime, HELD, JOB_STATES, Job, JobState, LEASED,
    NEEDS_DECISION, ObjectKey, Queue, READY, SCHEDULED, SLEEPING, SNOOZED, WAITING,
};
use crate::types::{Age, NamespaceId};

/// The maximum number of tenants listed in the reply for one queue.
const TENANTS_MAX: usize = 100;
/// The maximum size of a job payload that is included in listings.
const LISTED_PAYLOAD_MAX: usize = 1_024;
/// How long a read may wait for the end of its job.
const WAIT_MAX_MS: u64 = 60_000;

impl Read for v1::QueueGetRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::QueueGetReply, RuleError> {
        check_queue_name("name", &self.name)?;
        let queue = view.get::<Queue>("queue", &self.name)?;
        let queue = Some(queue_message(view, self.name.clone(), queue, TENANTS_MAX));
        Ok(v1::QueueGetReply { queue, ..Default::default() })
    }
}

impl Read for v1::QueueListRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::QueueListReply, RuleError> {
        let paging = (&*self.prefix, &*self.after, self.limit);
        let (queues, next) =
            view.list(paging, |name, queue: &Queue| Some(queue_message(view, name, queue, 0)))?;
        Ok(v1::QueueListReply { queues, next, ..Default::default() })
    }
}

impl Read for v1::JobGetRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::JobGetReply, RuleError> {
        let (id, job) = view.requested_job(self)?;

        let message = job_message(view, id, usize::MAX, usize::MAX).map(|message| v1::Job {
            steps: view.machine.step_messages(&id.key(view.namespace), view),
            waits: job.wait_messages(view),
            dropped_values: job.dropped_value_messages(view),
            ..message
        });
        Ok(v1::JobGetReply { job: message, ..Default::default() })
    }
}

impl QueryContext<'_> {
    fn requested_job(&self, request: &v1::JobGetRequest) -> Result<(JobId, &Job), RuleError> {
        ensure(request.wait_ms <= WAIT_MAX_MS, "wait_ms", "a read can wait at most 60 seconds")?;
        self.selected_job(JobSelector::try_from(request)?)
    }

    /// The job that a read has to wait for. `None` if it has ended, or if the read will be refused.
    pub fn unfinished_job(&self, request: &v1::JobGetRequest) -> Option<JobId> {
        request.check_permissions(&self.caller()).ok()?;
        let (id, job) = self.requested_job(request).ok()?;
        job.state.finished().is_none().then_some(id)
    }
}

impl Read for v1::JobListRequest {
    /// Lists a page of the jobs of one queue or of all, by default the ready ones.
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::JobListReply, RuleError> {
        if self.all_queues {
            ensure(self.queue.is_empty(), "all_queues", "set `all_queues` or `queue`, not both")?;
        } else {
            check_queue_name("queue", &self.queue)?;
        }
        let states = match &*self.state {
            "" => READY..READY + 1,
            "all" => 0..JOB_STATES.len(),
            name => state_index("state", name).map(|state| state..state + 1)?,
        };
        let is_short = self.key_contains.len() <= KEY_MAX;
        ensure(is_short, "key_contains", "a key can have at most 512 bytes")?;
        let max = page_limit(self.limit)?;

        let ids_of = |queue: &Queue, after: Option<JobId>| {
            let queued = view.machine.objects.indexes.jobs.of_queue(queue.number);
            let states = states.clone();
            queued.into_iter().flat_map(move |queued| queued.of_states(states.clone(), after))
        };

        let payload_max = if self.brief { 0 } else { LISTED_PAYLOAD_MAX };
        let attempts_max = if self.brief { 1 } else { usize::MAX };
        let wanted = self.key_contains.to_ascii_lowercase();
        let listed = |id: JobId| {
            let job = view.machine.objects.get::<Job>(&id.key(view.namespace))?;
            if !matches_search(job.shown_key().unwrap_or_default(), &wanted) {
                return None;
            }
            job_message(view, id, payload_max, attempts_max)
        };

        if !self.all_queues {
            let after = after_job(&self.after)?;
            let ids = ids_of(view.get::<Queue>("queue", &self.queue)?, after);
            let (jobs, next) = page(ids.map(|id| (id.to_string(), listed(id))), max);
            return Ok(v1::JobListReply { jobs, next, ..Default::default() });
        }

        // The page token is the id of the last job, if its queue had one, and then that queue.
        let (last_job, last_queue) = self.after.split_once(' ').unwrap_or((&self.after, ""));
        let after = after_job(last_job)?;
        let resumed = view.visible::<Queue>(last_queue.as_bytes(), b"").next();
        let resumed = resumed.filter(|(key, _)| key.name() == last_queue.as_bytes());
        let later = view.visible::<Queue>(b"", last_queue.as_bytes()).map(|queue| (queue, None));

        let queues = resumed.map(|queue| (queue, after)).into_iter().chain(later);
        let items = queues.flat_map(|((key, queue), after)| {
            // A queue without such jobs also counts as examined.
            let name = text(key.name());
            let start = after.is_none().then(|| (format!(" {name}"), None));
            let jobs = ids_of(queue, after).map(move |id| (format!("{id} {name}"), listed(id)));
            start.into_iter().chain(jobs)
        });
        let (jobs, next) = page(items, max);
        Ok(v1::JobListReply { jobs, next, ..Default::default() })
    }
}

/// A queue as the API shows it, with the counts of its jobs.
fn queue_message(
    view: &QueryContext<'_>,
    name: String,
    queue: &Queue,
    tenants_max: usize,
) -> v1::Queue {
    let machine = view.machine;
    let key = ObjectKey::of::<Queue>(view.namespace, name.as_bytes());

    let queued = machine.objects.indexes.jobs.of_queue(queue.number);
    let counts = queued.map(|queued| queued.counts).unwrap_or_default();
    let oldest = queued.and_then(|queued| queued.ready_since());
    let tenants = queued.map(|queued| queued.tenants(tenants_max)).unwrap_or_default().into_iter();

    v1::Queue {
        name,
        settings: Some(machine.shown_settings(queue)),
        scheduled: counts[SCHEDULED],
        backoff: counts[BACKOFF],
        snoozed: counts[SNOOZED],
        sleeping: counts[SLEEPING],
        waiting: counts[WAITING],
        needs_decision: counts[NEEDS_DECISION],
        held: counts[HELD],
        ready: counts[READY],
        leased: counts[LEASED],
        done: counts[DONE],
        dead: counts[DEAD],
        cancelled: counts[CANCELLED],
        stopped: queued.map_or(0, |queued| queued.stopped),
        cleaned_up: counts[CLEANED_UP],
        cleaning_up: queued.map_or(0, |queued| queued.halfway[DEAD]),
        failing: queued.map_or(0, |queued| queued.failing()),
        receivers: machine.receivers(&key),
        oldest_ready_ms: oldest.map_or(0, |since| machine.ms_since(since) + view.idle_ms),
        groups: queued.map_or(0, |queued| queued.groups().len() as u64),
        tenants: tenants
            .map(|(tenant, ready, leased)| v1::TenantCount {
                tenant: tenant.to_string(),
                ready,
                leased,
            })
            .collect(),
        pause_remaining_ms: queue
            .tripped
            .map_or(0, |until| until.0.saturating_sub(machine.stamp.0)),
        // The member fills in the rates.
        ..Default::default()
    }
}

/// A job as the API shows it, with its newest `attempts_max` attempts, and without its steps.
pub(in crate::rules) fn job_message(
    view: &QueryContext<'_>,
    id: JobId,
    payload_max: usize,
    attempts_max: usize,
) -> Option<v1::Job> {
    let machine = view.machine;
    let job = machine.objects.get::<Job>(&id.key(view.namespace))?;
    let queue = text(machine.objects.indexes.jobs.name(job.queue)?.name());

    let omitted = job.past.as_ref().map_or(0, |past| past.len().saturating_sub(attempts_max));
    let past =
        job.past.iter().flat_map(|past| past.iter()).skip(omitted).map(|past| v1::PastAttempt {
            attempt: past.attempt,
            token: past.token.0,
            worker: past.worker.to_string(),
            began_ms: view.ms_ago(past.since),
            ended_ms: view.ms_ago(past.ended),
            how: past.outcome.name().to_owned(),
            error: past.error.to_string(),
        });

    let mut message = v1::Job {
        id: id.to_string(),
        queue,
        state: job.state.name().to_owned(),
        key: job.shown_key().map(str::to_owned),
        cleanup: machine.cleanup_message(view.namespace, job),
        ended: machine.ended_job_message(view.namespace, job),
        effect_key: job.effect_key(id, machine),
        attempt: job.attempt,
        token: job.token.0,
        priority: job.priority(),
        age_ms: machine.age().plus(view.idle_ms).0.saturating_sub(job.enqueued_age.0),
        since_ms: view.ms_ago(job.since()),
        returned: u32::from(job.release_count),
        attempts: past.collect(),
        waiting_for: waiting_for(view, id, job),
        unread: job.unread_names(),
        ..Default::default()
    };

    if let Some(options) = job.options.as_deref() {
        message.group = options.group();
        message.tenant = options.tenant();
        message.merge_key =
            options.merge.as_ref().map_or_else(String::new, |merge| merge.key.to_string());
        message.headers = options.headers();
        message.traceparent = options.traceparent.to_string();
        message.tracestate = options.tracestate.to_string();
    }

    // The payload has moved to the job's cleanup, if there is one.
    let cleanup = job.open_cleanup().and_then(|id| machine.objects.get(&id.key(view.namespace)));
    add_payload(&mut message, cleanup.filter(|_| payload_max > 0).unwrap_or(job), payload_max);
    add_state_details(&mut message, id, job, view);
    Some(message)
}

/// The names of the sleeps, waits or steps that hold a job up.
fn waiting_for(view: &QueryContext<'_>, id: JobId, job: &Job) -> Vec<String> {
    match job.state.index() {
        SLEEPING | WAITING => job.awaited().map(|(wait, _)| wait.name.to_string()).collect(),
        NEEDS_DECISION if job.is_stopped() => job.skipped_steps(),
        NEEDS_DECISION => view.machine.unknown_steps(&id.key(view.namespace), job),
        SNOOZED => view.machine.running_steps_before(view.namespace, job),
        _ => Vec::new(),
    }
}

/// Adds the payload, or only its start if it is too large or is no longer stored in full.
fn add_payload(message: &mut v1::Job, job: &Job, payload_max: usize) {
    let size = job.state.finished().map_or(job.payload.len(), |end| end.payload_size as usize);
    message.payload_size = size as u64;

    if size <= payload_max && !job.is_final() {
        (message.payload, message.payload_bytes) = text_or_bytes(&job.payload);
        return;
    }

    // A brief list has no contents, except for the jobs that a person must look at.
    if payload_max > 0 || matches!(job.state, JobState::Dead(_)) {
        message.payload_start = payload_start(&job.payload, size);
    }
}

/// Adds what only the job's current state has, and the time until that state ends.
fn add_state_details(message: &mut v1::Job, id: JobId, job: &Job, view: &QueryContext<'_>) {
    let now = view.now().0;
    match &job.state {
        JobState::Held | JobState::Ready { .. } => {}
        JobState::Scheduled(DueTime::At(moment)) => {
            message.remaining_ms = moment.0.saturating_sub(view.wall.0);
        }
        _ if let Some(moment) = job.wake_time() => {
            message.remaining_ms = moment.0.saturating_sub(view.wall.0);
        }
        JobState::Scheduled(DueTime::After(age)) | JobState::Paused { until: age, .. } => {
            message.remaining_ms = age.0.saturating_sub(view.machine.age().plus(view.idle_ms).0);
            if job.is_stopped()
                && let Some(report) = job.step_change_report()
            {
                message.reason = report;
                message.reason_code = Some("steps-changed".to_owned());
            } else if job.awaits_once() {
                "a `once` of its handler is too late for `retry`, and needs a decision"
                    .clone_into(&mut message.reason);
                message.reason_code = Some("once-undecided".to_owned());
            }
        }

        JobState::Leased(lease) => {
            message.worker = lease.worker.to_string();
            message.progress = lease.progress.to_string();
            message.cancel_requested = lease.cancel;
            message.remaining_ms = lease.until.0.saturating_sub(now);
        }

        JobState::Done(end)
        | JobState::Dead(end)
        | JobState::Cancelled(end)
        | JobState::CleanedUp(end) => {
            if let Some((worker, since)) = &end.delivery {
                message.worker = worker.to_string();
                message.run_ms = Some(view.ms_ago(*since).saturating_sub(view.ms_ago(end.at)));
            }
            message.reason = end.reason.to_string();
            message.reason_code = reason_code(&job.state).map(str::to_owned);
            (message.result, message.result_bytes) = text_or_bytes(&end.result);
            let stays = view.machine.stays_dead(&id.key(view.namespace), job);
            if job.open_cleanup().is_none() && !stays {
                message.remaining_ms = end.remove_at.0.saturating_sub(now);
            }
        }
    }
}

/// Names the deaths that need more than a retry. Only the server chooses a dead job's reason.
fn reason_code(state: &JobState) -> Option<&'static str> {
    let JobState::Dead(end) = state else { return None };
    match &*end.reason {
        texts::VALUE_UNREAD => Some("value-unread"),
        texts::SUCCEEDED_TOO_LATE => Some("succeeded-late"),
        _ => None,
    }
}

/// The first bytes of a payload, if they are text.
fn payload_start(payload: &[u8], whole_len: usize) -> String {
    let start = &payload[..payload.len().min(PAYLOAD_START_BYTES)];
    let valid = start.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    // The cut may split the last character.
    if start.len() - valid.len() < 4 && (valid.len() == start.len() || start.len() < whole_len) {
        valid
    } else {
        ""
    }
    .to_owned()
}

/// The number of jobs in one queue, or in all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobCounts {
    /// The job count for each state, indexed like `JOB_STATES`.
    pub states: [u64; JOB_STATES.len()],
    /// The number of unfinished jobs that keep failing.
    pub failing: u64,
    /// The number of jobs that a change of their steps has stopped.
    pub stopped: u64,
    oldest_ready_ms: u64,
}

impl JobCounts {
    pub fn dead(&self) -> u64 {
        self.states[DEAD]
    }

    /// The longest time for which a job has been ready, `idle_ms` after the newest log entry. Zero
    /// if no job is ready.
    pub fn oldest_ready_ms(&self, idle_ms: u64) -> u64 {
        if self.states[READY] == 0 { 0 } else { self.oldest_ready_ms + idle_ms }
    }
}

/// The most queues that have their own metrics.
pub const QUEUE_STATS_MAX: usize = 500;

/// The metrics of one queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueStats {
    pub namespace: NamespaceId,
    /// Empty for the default namespace.
    pub namespace_name: Box<str>,
    pub name: String,
    pub jobs: JobCounts,
    /// The number of calls that are waiting for a job.
    pub receivers: u64,
    /// Whether an operator or the circuit breaker has paused the queue.
    pub is_paused: bool,
    /// How many attempts have succeeded and failed since this member loaded its state. An attempt
    /// whose visibility timeout expired has failed.
    pub succeeded: u64,
    pub failed: u64,
}

impl Machine {
    /// The metrics of at most [`QUEUE_STATS_MAX`] queues, and the number of queues that are left
    /// out. Queues with jobs or settings come first, and among them the oldest.
    pub fn queue_stats(&self) -> (Vec<QueueStats>, usize) {
        let index = &self.objects.indexes.jobs;
        let stats = index.by_importance().take(QUEUE_STATS_MAX).map(|(key, queued)| {
            let oldest_ready_ms = queued.ready_since().map_or(0, |since| self.ms_since(since));
            QueueStats {
                namespace: key.namespace(),
                namespace_name: self.namespace_name(key.namespace()).into(),
                name: text(key.name()),
                jobs: JobCounts {
                    states: queued.counts,
                    failing: queued.failing(),
                    stopped: queued.stopped,
                    oldest_ready_ms,
                },
                receivers: self.receivers(key),
                is_paused: self
                    .objects
                    .get::<Queue>(key)
                    .is_some_and(|queue| queue.settings.paused() || queue.tripped.is_some()),
                succeeded: queued.succeeded,
                failed: queued.failed,
            }
        });
        (stats.collect(), index.queue_count().saturating_sub(QUEUE_STATS_MAX))
    }

    fn receivers(&self, queue: &ObjectKey) -> u64 {
        self.waits.len(queue) + self.waits.len_below(queue)
    }

    /// Counts the jobs of all queues. The cost does not depend on the number of queues and jobs.
    pub fn job_counts(&self) -> JobCounts {
        let index = &self.objects.indexes.jobs;
        let oldest_ready_ms = index.ready_since().map_or(0, |since| self.ms_since(since));
        JobCounts {
            states: index.counts(),
            failing: index.failing,
            stopped: index.stopped,
            oldest_ready_ms,
        }
    }

    pub(crate) fn ms_since(&self, since: Age) -> u64 {
        self.age().0.saturating_sub(since.0)
    }
}
