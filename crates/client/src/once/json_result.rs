//! Results of any type that serde can store as JSON (feature `json`).
//!
//! The stored form is the same in all languages. Text is the body without a header, bytes have the
//! type `application/octet-stream`, and every other value is JSON with `application/json`. So
//! `"42"` stays text and `42` stays a number.

use std::fmt::Display;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::once::idempotent::{Attempt, Failure, Idempotent, RunError, RunOutcome, StoredResult};

const CONTENT_TYPE: &str = "Content-Type";
const JSON: &str = "application/json";

impl Idempotent {
    /// Like [`Idempotent::run`], for a result that is stored as JSON (feature `json`).
    ///
    /// The first caller gets what later callers get: the value decoded from its stored form.
    /// If the value cannot be stored and read again, such as NaN or a map with tuples as keys, the
    /// work still counts as done. The first caller then gets the value itself, and later callers
    /// get [`Code::ResultNotRetained`](crate::Code::ResultNotRetained).
    ///
    /// ```no_run
    /// # async fn charge(_: &str) -> std::io::Result<(String, u32)> { Ok(Default::default()) }
    /// # async fn example(client: tenure_client::Client, order_id: u64)
    /// #     -> Result<(), tenure_client::RunError> {
    /// let charges = client.idempotent("charges").retention(tenure_client::FOREVER);
    /// let ran = charges
    ///     .run_json(order_id, async |attempt| Ok(charge(attempt.effect_key()).await?))
    ///     .await?;
    /// let (charge_id, cents) = ran.result;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The errors of [`Idempotent::run`], and [`RunError::Decode`] if the stored result has another
    /// type. [`RunError::Unconfirmed`] if the work has no result because it was skipped, unless
    /// `T` can be empty, like `()` or an `Option`.
    pub async fn run_json<T, F, Fut>(
        &self,
        key: impl Display,
        work: F,
    ) -> Result<RunOutcome<T>, RunError>
    where
        T: Serialize + DeserializeOwned,
        F: FnOnce(Attempt) -> Fut,
        Fut: Future<Output = Result<T, Failure>>,
    {
        // If the work runs in this call, keep its value, because storing it may fail.
        let mut fresh_value = None;
        let slot = &mut fresh_value;
        let store = |attempt: Attempt| async move {
            let value = work(attempt.clone()).await?;
            let round_trip = encode(&value).and_then(|stored| Ok((decode(&stored)?, stored)));
            let (stored, value) = match round_trip {
                Ok((decoded, stored)) => (stored, decoded),
                Err(error) => {
                    tracing::warn!(
                        key = attempt.key(),
                        %error,
                        "JSON cannot represent a result: later callers get an error"
                    );
                    (StoredResult::default().without_content(), value)
                }
            };
            *slot = Some(value);
            Ok(stored)
        };

        let RunOutcome { result, replayed, unconfirmed } = self.run(key, store).await?;
        let result = match fresh_value {
            Some(value) => value,
            // The work was skipped, which only a type that can be empty may hide.
            None if unconfirmed => {
                T::deserialize(Value::Null).map_err(|_| RunError::Unconfirmed)?
            }
            // The step was declared done without a value. Only a type such as `()` needs none.
            None if !result.has_value() && size_of::<T>() > 0 => {
                return Err(RunError::missing_value());
            }
            None => decode(&result).map_err(|error| RunError::Decode(error.into()))?,
        };
        Ok(RunOutcome { result, replayed, unconfirmed })
    }
}

impl StoredResult {
    /// A value as [`Idempotent::run_json`] stores it, for example for [`Idempotent::settle`].
    ///
    /// # Errors
    /// If JSON cannot represent the value.
    pub fn json(value: &impl Serialize) -> serde_json::Result<Self> {
        let mut result = encode(value)?;
        if result.body.is_empty() {
            // A decision with neither body nor headers has no value at all.
            result.headers.push((CONTENT_TYPE.to_owned(), "text/plain".to_owned()));
        }
        Ok(result)
    }
}

fn encode(value: &impl Serialize) -> serde_json::Result<StoredResult> {
    let json = serde_json::to_string(value)?;
    if json.starts_with('"') {
        return Ok(StoredResult::new(serde_json::from_str::<String>(&json)?));
    }
    Ok(StoredResult {
        headers: vec![(CONTENT_TYPE.to_owned(), JSON.to_owned())],
        ..StoredResult::new(json)
    })
}

fn decode<T: DeserializeOwned>(stored: &StoredResult) -> serde_json::Result<T> {
    let media =
        stored.header(CONTENT_TYPE).and_then(|value| value.split(';').next()).map(str::trim);
    match (media, std::str::from_utf8(&stored.body)) {
        (Some(JSON), Ok("")) => T::deserialize(Value::Null),
        (Some(JSON), _) => serde_json::from_slice(&stored.body),
        (Some("application/octet-stream"), _) | (_, Err(_)) => {
            T::deserialize(Value::from(&stored.body[..]))
        }
        // A key that was only marked as done has an empty body.
        (_, Ok("")) => T::deserialize(Value::from("")).or_else(|_| T::deserialize(Value::Null)),
        (_, Ok(text)) => T::deserialize(Value::from(text)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn values_keep_their_type() {
        // A fast but inexact float parser would read the last number as an adjacent float.
        for value in [
            json!("42"),
            json!(42),
            json!(""),
            json!(null),
            json!("null"),
            json!([0.1, 0.9856906946328695]),
        ] {
            assert_eq!(decode::<Value>(&encode(&value).unwrap()).unwrap(), value);
        }
        assert_eq!(encode(&"42").unwrap(), StoredResult::new("42"));
    }

    #[test]
    fn results_of_other_languages_are_read() {
        let stored = |media: &str, body: &'static str| StoredResult {
            headers: vec![("content-type".to_owned(), media.to_owned())],
            ..StoredResult::new(body)
        };
        assert_eq!(decode::<Option<String>>(&stored(JSON, "")).unwrap(), None);
        assert_eq!(decode::<Vec<u8>>(&stored("application/octet-stream", "42")).unwrap(), b"42");
        assert!(decode::<u32>(&StoredResult::new("42")).is_err(), "text is not a number");
        decode::<()>(&StoredResult::default()).unwrap();
    }
}
