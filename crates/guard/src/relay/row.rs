//! Converts a row of the outbox into a job. Any program may have written the row, so nothing about
//! it is taken for granted.

use std::collections::BTreeMap;

use serde::Deserialize;
use tenure_client::{Error, check_once_key, v1};

/// The shortest time for which a job's key must be remembered, because its row may be sent again.
const KEY_RETENTION_MIN_MS: u64 = 7 * 86_400_000;
/// How much older than its row a job may seem, because two clocks have measured their ages.
const AGE_TOLERANCE_MS: i64 = 2_000;

/// A row whose time has come. A column is `None` if it is not valid UTF-8.
pub(super) struct DueRow {
    pub(super) id: i64,
    pub(super) row_key: String,
    pub(super) send_at_unix_ms: i64,
    /// `None` if the column holds no date, which only SQLite allows.
    pub(super) created_at_unix_ms: Option<i64>,
    /// Empty if the job has no key of its own.
    pub(super) job_key: Option<String>,
    pub(super) payload: Option<String>,
    pub(super) options: Option<String>,
}

/// The column `options`: the fields of [`v1::NewJob`] that keep their meaning in an outbox.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Options {
    priority: i32,
    group: String,
    tenant: String,
    max_attempts: Option<u32>,
    visibility_ms: Option<u64>,
    retention_ms: Option<u64>,
    key_retention_ms: Option<u64>,
    ttl_ms: Option<u64>,
    headers: BTreeMap<String, String>,
    traceparent: String,
    tracestate: String,
}

impl DueRow {
    /// Roughly the bytes that the row adds to a call.
    pub(super) fn size(&self) -> usize {
        [&self.job_key, &self.payload, &self.options].into_iter().flatten().map(String::len).sum()
    }

    /// The key of its job.
    pub(super) fn key(&self) -> Result<&str, Error> {
        let own_key = text("job_key", &self.job_key)?;
        Ok(if own_key.is_empty() { &self.row_key } else { own_key })
    }

    /// The job to enqueue at this time of the database's clock.
    ///
    /// # Errors
    /// [`Error::Invalid`], which names the column that is wrong, or says that the row is too old.
    pub(super) fn job(&self, now_unix_ms: i64) -> Result<v1::NewJob, Error> {
        let payload = text("payload", &self.payload)?;
        let key = self.key()?;
        check_once_key(key)?;
        let options = parse_options(text("options", &self.options)?)?;
        self.check_key_is_kept(&options, now_unix_ms)?;

        Ok(v1::NewJob {
            payload: payload.to_owned(),
            key: key.to_owned(),
            // Another relay's copy of the row must not bring back a job that was cancelled.
            keep_key: true,
            // A job that must not run late expires in the outbox too.
            age_ms: u64::try_from(now_unix_ms - self.send_at_unix_ms).unwrap_or_default(),
            priority: options.priority,
            group: options.group,
            tenant: options.tenant,
            max_attempts: options.max_attempts,
            visibility_ms: options.visibility_ms,
            retention_ms: options.retention_ms,
            key_retention_ms: options.key_retention_ms,
            ttl_ms: options.ttl_ms,
            headers: options.headers,
            traceparent: options.traceparent,
            tracestate: options.tracestate,
            ..Default::default()
        })
    }

    /// Refuses a row whose job may have run so long ago that its key is forgotten.
    fn check_key_is_kept(&self, options: &Options, now_unix_ms: i64) -> Result<(), Error> {
        let since = self.send_at_unix_ms.max(self.created_at_unix_ms.unwrap_or(i64::MIN));
        let waited_ms = u64::try_from(now_unix_ms.saturating_sub(since)).unwrap_or_default();
        if waited_ms <= options.key_retention_ms.unwrap_or(KEY_RETENTION_MIN_MS) {
            return Ok(());
        }

        let condition = format!(
            "it has been due for {} days, which is longer than its key is kept, so it may have \
             been sent before, as after a restore of this database. Look for its work in your own \
             records, and for its key with `tenure find`. If it has never had a job",
            waited_ms / 86_400_000
        );
        Err(Error::Invalid(self.refusal(&condition, "created_at = current_timestamp")))
    }

    /// Why this row is refused, if it has added nothing because an older job has its key. A row
    /// that is only sent twice is older than its job.
    pub(super) fn refusal_as_repeat(
        &self,
        job: &v1::EnqueuedJob,
        now_unix_ms: i64,
    ) -> Option<String> {
        let job_age_ms = i64::try_from(job.age_ms?).ok()?;
        let row_age_ms = now_unix_ms - self.created_at_unix_ms?;
        (job_age_ms > row_age_ms + AGE_TOLERANCE_MS)
            .then(|| self.refusal_of_used_key(&job.id, "is older than the row"))
    }

    /// The refusal of a row whose key belongs to `job`, which differs from the row as `how` says.
    pub(super) fn refusal_of_used_key(&self, job: &str, how: &str) -> String {
        let key = self.key().unwrap_or_default();
        let condition = format!(
            "job {job} has its key `{key}`, and {how}. A restored database may have issued an id \
             again. Compare the row with your own records, and with `tenure job get {job}`. If \
             that job is other work than the row's"
        );
        self.refusal(&condition, "job_key = null")
    }

    fn refusal(&self, condition: &str, correction: &str) -> String {
        let id = self.id;
        format!(
            "{condition}, send it with `update tenure_outbox set {correction}, refused = null \
             where id = {id}`. Otherwise, drop it with `delete from tenure_outbox where id = {id}`"
        )
    }
}

fn text<'a>(column: &str, value: &'a Option<String>) -> Result<&'a str, Error> {
    value.as_deref().ok_or_else(|| Error::Invalid(format!("`{column}` is not UTF-8")))
}

fn parse_options(json: &str) -> Result<Options, Error> {
    let invalid = |reason: String| Error::Invalid(format!("`options` is invalid: {reason}"));

    // Serde would also fill the fields from an array.
    if !json.trim_start().starts_with('{') {
        return Err(invalid("expected a JSON object".to_owned()));
    }
    let options: Options =
        serde_json::from_str(json).map_err(|error| invalid(error.to_string()))?;

    if options.key_retention_ms.is_some_and(|ms| ms < KEY_RETENTION_MIN_MS) {
        let reason = "a row may be sent again, so `key_retention_ms` must be at least 7 days";
        return Err(invalid(reason.to_owned()));
    }
    Ok(options)
}
