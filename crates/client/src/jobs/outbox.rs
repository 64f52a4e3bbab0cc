//! Jobs as rows of the table `tenure_outbox`, which `tenure relay` sends after their commit.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Map, Value};
use tenure_wire::tenure::v1;

use crate::jobs::queue::{KEY_RETENTION_MS, NewJob};
use crate::once::key::check_once_key;
use crate::once::scope::Scope;
use crate::transport::clock::millis;
use crate::transport::error::Error;
use crate::transport::trace::Span;

const QUEUE_NAME_MAX: usize = 255;
const PAYLOAD_MAX: usize = 256 << 10;

/// The columns of a row in the table `tenure_outbox`, for any database driver. Insert the row in
/// the transaction of your change. With `sqlx`, `tenure_guard::add_to_outbox` does both.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutboxRow {
    /// The name of the job's queue.
    pub queue: String,
    /// The job's payload.
    pub payload: String,
    /// The job's idempotency key.
    pub job_key: Option<String>,
    /// The job's other options and the current trace context, as a JSON object.
    pub options: Option<String>,
    /// The row is not sent before this time, in milliseconds since 1970. If it is `None`, leave the
    /// column out.
    pub send_at_unix_ms: Option<i64>,
}

impl OutboxRow {
    /// Converts a job into a row. Its `expire_after` counts from the time when the row is due.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a payload that is not text, an option that is out of range, a merge
    /// key, `on_duplicate`, or a key retention under 7 days. [`Error::AttemptEnded`] in a handler
    /// that may make no more changes.
    pub fn new(queue: &str, job: impl Into<NewJob>) -> Result<Self, Error> {
        if let Some(scope) = Scope::current() {
            scope.check()?;
        }
        let mut job = job.into().into_wire();
        check_job(queue, &job)?;

        Span::send(queue).propagate(&mut job);

        Ok(Self {
            queue: queue.to_owned(),
            payload: payload_text(&job)?,
            job_key: Some(job.key.clone()).filter(|key| !key.is_empty()),
            options: options_json(&job),
            send_at_unix_ms: send_at_unix_ms(&job),
        })
    }
}

/// Finds the common mistakes while the caller can still roll back.
fn check_job(queue: &str, job: &v1::NewJob) -> Result<(), Error> {
    if !job.key.is_empty() || job.key_retention_ms.is_some() {
        check_once_key(&job.key)?;
    }

    let is_queue_name = (1..=QUEUE_NAME_MAX).contains(&queue.len()) && !queue.contains('\0');
    ensure(is_queue_name, "queue names must be 1 to 255 bytes long and cannot contain NUL")?;
    ensure((-8..=7).contains(&job.priority), "a priority must be between -8 and 7")?;
    let has_valid_attempts = job.max_attempts.is_none_or(|count| (1..=1_000).contains(&count));
    ensure(has_valid_attempts, "a job must have 1 to 1,000 attempts")?;
    ensure(job.delay_ms == 0 || job.run_at_unix_ms == 0, "use `delay` or `at`, not both")?;

    // The relay may send a row twice, and only a key that is still remembered makes that harmless.
    ensure(job.merge_key.is_empty(), "the outbox cannot merge jobs: use `key`, or `enqueue`")?;
    let returns_existing = job.on_duplicate() == v1::OnDuplicate::ReturnExisting;
    ensure(returns_existing, "the outbox always drops a duplicate: remove `on_duplicate`")?;
    let keeps_key = job.key_retention_ms.is_none_or(|ms| ms >= KEY_RETENTION_MS);
    ensure(keeps_key, "the relay may repeat a row, so its `key_retention` must be at least 7 days")
}

fn ensure(condition: bool, reason: &str) -> Result<(), Error> {
    if condition { Ok(()) } else { Err(Error::Invalid(reason.to_owned())) }
}

fn payload_text(job: &v1::NewJob) -> Result<String, Error> {
    let bytes = if job.payload.is_empty() { &job.payload_bytes } else { job.payload.as_bytes() };
    ensure(bytes.len() <= PAYLOAD_MAX, "a payload can have at most 256 KiB")?;

    let text = std::str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    let reason = "a payload in the outbox must be UTF-8 without NUL: encode it, as Base64 or JSON";
    text.map(str::to_owned).ok_or_else(|| Error::Invalid(reason.to_owned()))
}

/// The options that are set, under the names of the API.
fn options_json(job: &v1::NewJob) -> Option<String> {
    let text = |text: &str| (!text.is_empty()).then(|| Value::from(text));
    let headers: Map<_, _> =
        job.headers.iter().map(|(name, value)| (name.clone(), value.as_str().into())).collect();

    let fields = [
        ("priority", (job.priority != 0).then(|| job.priority.into())),
        ("group", text(&job.group)),
        ("tenant", text(&job.tenant)),
        ("max_attempts", job.max_attempts.map(Value::from)),
        ("visibility_ms", job.visibility_ms.map(Value::from)),
        ("retention_ms", job.retention_ms.map(Value::from)),
        ("key_retention_ms", job.key_retention_ms.map(Value::from)),
        ("ttl_ms", job.ttl_ms.map(Value::from)),
        ("headers", (!headers.is_empty()).then(|| headers.into())),
        ("traceparent", text(&job.traceparent)),
        ("tracestate", text(&job.tracestate)),
    ];
    let options: Map<_, _> =
        fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();

    (!options.is_empty()).then(|| Value::from(options).to_string())
}

fn send_at_unix_ms(job: &v1::NewJob) -> Option<i64> {
    let unix_ms = if job.delay_ms > 0 {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        millis(now).saturating_add(job.delay_ms)
    } else {
        job.run_at_unix_ms
    };

    (unix_ms > 0).then(|| i64::try_from(unix_ms).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_job_without_options_sets_only_its_queue_and_payload() {
        let row = OutboxRow::new("mail", "to=ada").unwrap();

        assert_eq!((&*row.queue, &*row.payload), ("mail", "to=ada"));
        assert_eq!((row.job_key, row.options, row.send_at_unix_ms), (None, None, None));
    }

    #[test]
    fn jobs_that_the_relay_could_not_send_once_are_refused() {
        let job = || NewJob::new("to=ada");
        let mistakes = [
            (job().merge_key("index"), "cannot merge"),
            (job().key("a").on_duplicate(v1::OnDuplicate::Error), "on_duplicate"),
            (job().key("a").key_retention(Duration::from_secs(3_600)), "at least 7 days"),
            (job().key("order-"), "is a variable not set?"),
            (job().priority(8), "priority"),
            (job().max_attempts(0), "attempts"),
            (job().delay(Duration::from_secs(1)).at(SystemTime::now()), "not both"),
            (NewJob::new([0xff]), "UTF-8"),
            (NewJob::new("a\0"), "NUL"),
            (NewJob::new("x".repeat(PAYLOAD_MAX + 1)), "256 KiB"),
        ];

        for (job, reason) in mistakes {
            let error = OutboxRow::new("mail", job).unwrap_err();
            assert!(error.to_string().contains(reason), "{error}");
        }
    }
}
