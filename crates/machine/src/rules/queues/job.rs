//! Validation of new jobs, and of the names and ids in queue requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use sha2::{Digest as _, Sha256};
use tenure_wire::tenure::v1;

use crate::entry::command::JobId;
use crate::entry::rule_error::{RuleError, RuleErrorCode, ensure, text_or_bytes_field};
use crate::rules::work_keys::check_key;
use crate::state::Machine;
use crate::tables::queue_settings::KEY_MAX;
use crate::tables::schema::{
    JOB_STATES, Job, JobOptions, MergeKey, MergeScope, ObjectKey, Queue, WorkKey,
};
use crate::types::Revision;

/// The maximum number of jobs in one call.
pub(super) const JOBS_PER_CALL: usize = 100;
const PAYLOAD_MAX: usize = 256 << 10;
/// How much of a payload is shown in lists, and is kept after its job has ended.
pub(super) const PAYLOAD_START_BYTES: usize = 120;
const HEADERS_MAX: usize = 64;
/// The byte limit for header names, header values and the trace context together.
const HEADER_BYTES_MAX: usize = 8 << 10;
pub(super) const DAY_MS: u64 = 86_400_000;
/// The longest delay.
pub(super) const DELAY_MAX_MS: u64 = 366 * DAY_MS;

impl JobOptions {
    /// Extracts the options of a new job. Returns `None` if the job sets no options.
    pub(super) fn of(new: &v1::NewJob, key: Option<WorkKey>) -> Option<Arc<Self>> {
        let unless_empty = |text: &str| (!text.is_empty()).then(|| text.into());
        let scope = match new.merge_scope() {
            v1::MergeScope::UntilDone => MergeScope::UntilDone,
            v1::MergeScope::UntilStarted => MergeScope::UntilStarted,
        };

        let options = Self {
            tenant: unless_empty(&new.tenant),
            group: unless_empty(&new.group),
            merge: unless_empty(&new.merge_key).map(|key| MergeKey { key, scope }),
            key,
            keeps_key: new.keep_key,
            max_attempts: new.max_attempts(),
            visibility_ms: new.visibility_ms(),
            retention_ms: new.retention_ms,
            // 0 would mean that the job never expires.
            ttl_ms: new.ttl_ms.map_or(0, |ttl_ms| ttl_ms.saturating_sub(new.age_ms).max(1)),
            headers: new
                .headers
                .iter()
                .map(|(name, value)| (name.as_str().into(), value.as_str().into()))
                .collect(),
            traceparent: new.traceparent.as_str().into(),
            tracestate: new.tracestate.as_str().into(),
            steps: None,
            waits: Vec::new(),
            cleanup: None,
            dropped_values: Vec::new(),
            child_retention_ms: 0,
            used_records: None,
            refused_delivery: None,
            furthest: None,
            patches: Vec::new(),
            lost_since: None,
        };
        (options != Self::default()).then(|| Arc::new(options))
    }

    pub(super) fn tenant(&self) -> String {
        self.tenant.as_deref().unwrap_or_default().to_owned()
    }

    pub(super) fn group(&self) -> String {
        self.group.as_deref().unwrap_or_default().to_owned()
    }

    pub(super) fn headers(&self) -> BTreeMap<String, String> {
        self.headers.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
    }
}

impl Job {
    /// The key by which people know the job. A cleanup shows that of its job.
    pub(super) fn shown_key(&self) -> Option<&str> {
        match self.ended_job() {
            Some(ended) => Some(&*ended.key).filter(|key| !key.is_empty()),
            None => self.idempotency_key().map(WorkKey::text),
        }
    }

    /// Whether a cancellation or a deletion frees the job's key, because nothing was done with it.
    pub(super) fn can_free_key(&self) -> bool {
        let keeps_key = self.options.as_ref().is_some_and(|options| options.keeps_key);
        self.token == Revision(0) && !self.has_cleanup() && !keeps_key
    }

    /// Keeps only as much of the payload as lists show.
    pub(super) fn truncate_payload(&mut self) {
        if self.payload.len() > PAYLOAD_START_BYTES {
            self.payload = self.payload[..PAYLOAD_START_BYTES].into();
        }
    }

    /// The idempotency key that all attempts pass to other systems.
    ///
    /// For a job without a key, the id alone would not do: machines that return to an old disk
    /// image issue ids again. The queue is left out, because a redrive can change it.
    pub(super) fn effect_key(&self, id: JobId, machine: &Machine) -> String {
        // A restore may give a cleanup another id, so its effect key follows from its job's.
        if let Some(ended) = self.ended_job() {
            return hex::encode(Sha256::digest(format!("cleanup {}", ended.effect_key)));
        }

        if let Some(key) = self.work_key() {
            let queue = machine
                .objects
                .indexes
                .jobs
                .name(self.queue)
                .expect("a queue lasts as long as its jobs");
            return key.effect_key(machine, queue.namespace());
        }
        let mut hash = Sha256::new_with_prefix(b"job").chain_update(machine.issuer);
        for number in [id.revision, u64::from(id.index), self.enqueued_wall.0] {
            hash.update(number.to_be_bytes());
        }
        hex::encode(hash.finalize())
    }
}

/// Checks a new job.
pub(crate) fn check_job(new: &v1::NewJob) -> Result<(), RuleError> {
    let len = text_or_bytes_field("payload", &new.payload, &new.payload_bytes)?.len();
    if len > PAYLOAD_MAX {
        let reason =
            format!("a payload can have at most {PAYLOAD_MAX} bytes, but this one has {len}");
        return Err(RuleError::new(RuleErrorCode::TooLarge, reason).fact("limit", PAYLOAD_MAX));
    }

    ensure((-8..=7).contains(&new.priority), "priority", "a priority must be between -8 and 7")?;
    ensure(new.delay_ms <= DELAY_MAX_MS, "delay_ms", "a delay can be at most 366 days")?;
    let has_one_delay = new.delay_ms == 0 || new.run_at_unix_ms == 0;
    ensure(has_one_delay, "run_at_unix_ms", "specify `delay_ms` or `run_at_unix_ms`, not both")?;
    let has_delay = new.delay_ms > 0 || new.run_at_unix_ms > 0;
    ensure(new.age_ms == 0 || !has_delay, "age_ms", "specify `age_ms` or a delay, not both")?;

    check_job_keys(new)?;
    check_job_lifetime(new)?;
    check_header_size(new)?;
    check_variables(new)
}

/// Checks the names that group a job with others, or that make it a duplicate.
fn check_job_keys(new: &v1::NewJob) -> Result<(), RuleError> {
    for (field, text) in
        [("tenant", &new.tenant), ("group", &new.group), ("merge_key", &new.merge_key)]
    {
        ensure(text.len() <= KEY_MAX, field, "it can have at most 512 bytes")?;
    }
    ensure(v1::OnDuplicate::is_valid(new.on_duplicate), "on_duplicate", "unknown `on_duplicate`")?;
    ensure(v1::MergeScope::is_valid(new.merge_scope), "merge_scope", "unknown `merge_scope`")?;

    check_key(&new.key, new.key_retention_ms)?;
    ensure(
        new.key.is_empty() || new.merge_key.is_empty(),
        "merge_key",
        "specify `key` or `merge_key`, not both",
    )?;
    let keeps_payload = new.key.is_empty() || new.on_duplicate() != v1::OnDuplicate::ReplacePayload;
    ensure(keeps_payload, "on_duplicate", "the payload of a `key` cannot change: use `merge_key`")
}

/// Checks how often and how long a job may run, and how long it is kept.
fn check_job_lifetime(new: &v1::NewJob) -> Result<(), RuleError> {
    let in_range = new.max_attempts.is_none_or(|attempts| (1..=1_000).contains(&attempts));
    ensure(in_range, "max_attempts", "a job must have 1 to 1,000 attempts")?;
    check_visibility("visibility_ms", new.visibility_ms)?;

    let in_range = new.retention_ms.is_none_or(|ms| ms <= 30 * DAY_MS);
    ensure(in_range, "retention_ms", "a record can be kept for at most 30 days")?;

    let in_range = new.ttl_ms.is_none_or(|ms| (1..=DELAY_MAX_MS).contains(&ms));
    let reason = "a time to live must be 1 ms to 366 days: leave it out if the job never expires";
    ensure(in_range, "ttl_ms", reason)?;
    check_ttl(new, new.delay_ms)
}

/// The trace context counts towards the size of the headers.
fn check_header_size(new: &v1::NewJob) -> Result<(), RuleError> {
    let headers: usize = new.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
    let bytes = headers + new.traceparent.len() + new.tracestate.len();
    let fits = new.headers.len() <= HEADERS_MAX && bytes <= HEADER_BYTES_MAX;
    ensure(fits, "headers", "a job can have at most 64 headers, with 8,192 bytes together")
}

/// Refuses a job that would expire before it is ready.
pub(super) fn check_ttl(new: &v1::NewJob, ready_ms: u64) -> Result<(), RuleError> {
    let lives = new.ttl_ms.is_none_or(|ms| ready_ms < ms);
    ensure(
        lives,
        "ttl_ms",
        "the job would expire before it is ready: its time to live begins when it is enqueued",
    )
}

/// Validates a visibility timeout. Without one, the setting of the job or the queue applies.
pub(super) fn check_visibility(field: &str, ms: Option<u64>) -> Result<(), RuleError> {
    ensure(
        ms.is_none_or(|ms| (1_000..=DAY_MS / 2).contains(&ms)),
        field,
        "a visibility must be 1 second to 12 hours",
    )
}

/// Checks that a job's strings can be passed in environment variables, as `tenure queue work` does.
/// They cannot contain a zero byte. Each header has its own variable: `TENURE_HEADER_` and its name
/// in capitals, with `_` for everything but letters and digits.
fn check_variables(new: &v1::NewJob) -> Result<(), RuleError> {
    const REASON: &str =
        "it cannot contain a zero byte, because workers may get it in an environment variable";
    let texts = [("tenant", &new.tenant), ("group", &new.group), ("merge_key", &new.merge_key)];
    let traces = [("traceparent", &new.traceparent), ("tracestate", &new.tracestate)];
    for (field, text) in texts.into_iter().chain(traces) {
        ensure(!text.contains('\0'), field, REASON)?;
    }

    let mut variables = BTreeMap::new();
    for (name, value) in &new.headers {
        ensure(!name.is_empty(), "headers", "a header has no name")?;
        ensure(!name.contains('\0') && !value.contains('\0'), "headers", REASON)?;

        let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
        let variable: String = name.chars().map(plain).collect();
        if let Some(other) = variables.insert(variable.clone(), name) {
            let reason = format!(
                "`{other}` and `{name}` would be the same variable, TENURE_HEADER_{variable}"
            );
            return Err(RuleError::invalid("headers", reason));
        }
    }
    Ok(())
}

/// Checks the name of a queue.
pub(crate) fn check_queue_name(field: &str, name: &str) -> Result<(), RuleError> {
    let is_name = (1..=255).contains(&name.len()) && !name.contains('\0');
    ensure(is_name, field, "the name of a queue must have 1 to 255 bytes, none of them zero")
}

pub(super) fn check_group(field: &str, name: &str) -> Result<(), RuleError> {
    ensure(
        (1..=KEY_MAX).contains(&name.len()),
        field,
        "the name of a group must have 1 to 512 bytes",
    )
}

/// Parses the id of a job.
pub(super) fn job_id(field: &str, id: &str) -> Result<JobId, RuleError> {
    JobId::parse(id)
        .ok_or_else(|| RuleError::invalid(field, format!("`{id}` is not a job id, such as 1042-0")))
}

/// Parses the `after` pagination cursor, which is a job id. Returns `None` if it is empty.
pub(super) fn after_job(id: &str) -> Result<Option<JobId>, RuleError> {
    if id.is_empty() { Ok(None) } else { job_id("after", id).map(Some) }
}

/// The position of a state in [`JOB_STATES`].
pub(super) fn state_index(field: &str, name: &str) -> Result<usize, RuleError> {
    let index = JOB_STATES.iter().position(|state| *state == name);
    index.ok_or_else(|| {
        RuleError::invalid(field, format!("a state must be one of {}", JOB_STATES.join(", ")))
    })
}

/// The key of the wait queue for receivers that only want one group. It contains a zero byte, so it
/// cannot collide with the name of a job queue.
pub(super) fn group_wait_key(queue: &ObjectKey, group: &str) -> ObjectKey {
    let name = [queue.name(), b"\0", group.as_bytes()].concat();
    ObjectKey::of::<Queue>(queue.namespace(), &name)
}

/// The number of the job's last attempt, unless that one finishes a step.
pub(super) fn max_attempts(job: &Job, settings: &v1::QueueSettings) -> u32 {
    let own = job.options.as_ref().map_or(0, |options| options.max_attempts);
    let allowed = if own == 0 { settings.max_attempts() } else { own };
    if allowed == 1 { 1 } else { allowed + job.uncounted_attempts() }
}
