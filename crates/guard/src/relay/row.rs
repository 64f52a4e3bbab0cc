//! Converts a row of the outbox into a job. Any program may have written the row, so nothing about
//! it is taken for granted.

use std::collections::BTreeMap;

use serde::Deserialize;
use tenure_client::{Error, check_once_key, v1};

/// The shortest time for which a job's key must be remembered, because its row may be sent again.
const KEY_RETENTION_MIN_MS: u64 = 7 * 86_400_000;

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
    /// [`Error::Invalid`], which names the column that is wrong.
    pub(super) fn job(&self, now_unix_ms: i64) -> Result<v1::NewJob, Error> {
        let payload = text("payload", &self.payload)?;
        let key = self.key()?;
        check_once_key(key)?;
        let options = parse_options(text("options", &self.options)?)?;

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
