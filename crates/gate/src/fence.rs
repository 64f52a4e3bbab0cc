//! Checks fencing tokens for an application that does not check them itself.
//!
//! A request can have the header `Fencing-Token: <resource>;<token>`. The gate stores the highest
//! token of each resource, and refuses requests with a lower one. It stores a higher token before
//! it forwards the request. Requests for the same resource are forwarded one after another.
//! Otherwise an older request could reach the application after a newer one.
//!
//! # Limits
//!
//! The gate only controls the order in which requests are *forwarded*. After a timeout or a crash
//! of the gate, or with a second gate for the same application, an older request may still be
//! running. Only a check in the database of the application closes this gap.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use http::{HeaderMap, HeaderName, StatusCode};
use tenure_client::http::{Rejection, Retry};
use tenure_client::{Client, Error, Record};
use tokio::sync::OwnedMutexGuard;

pub(crate) const FENCING_TOKEN: HeaderName = HeaderName::from_static("fencing-token");
/// The prefix of the Tenure keys that store each resource's highest fencing token.
const KEYS: &str = "tenure/gate/fence/";
const RESOURCE_BYTES_MAX: usize = 512;

/// A mutex for each resource, so that its requests are forwarded one after another.
#[derive(Debug, Default)]
pub(crate) struct Fences {
    mutexes: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

/// Reads a request's resource and fencing token. If the route sets the resource, the header may
/// contain just the token, and a token for that resource is mandatory, because a stale client could
/// otherwise avoid the check.
pub(crate) fn token_in(
    headers: &HeaderMap,
    resource: Option<String>,
) -> Result<Option<(String, u64)>, Rejection> {
    let mut values = headers.get_all(FENCING_TOKEN).iter();
    let Some(value) = values.next() else {
        let Some(resource) = resource else { return Ok(None) };
        let reason = format!(
            "writes to `{resource}` need the token of its lock: send `Fencing-Token: TOKEN`"
        );
        return Err(Rejection::new(
            StatusCode::BAD_REQUEST,
            "guard:token-missing",
            Retry::SameKey,
            reason,
        ));
    };

    // The names of locks may have non-ASCII characters, such as `büro`.
    let text = std::str::from_utf8(value.as_bytes()).unwrap_or_default().trim();
    let (named, token) = match text.rsplit_once(';') {
        // A token for another resource than the route's counts as malformed.
        Some((named, _)) if resource.as_ref().is_some_and(|resource| resource != named.trim()) => {
            (None, "")
        }
        Some((named, token)) => (Some(named.trim().to_owned()), token),
        None => (resource.clone(), text),
    };
    let is_only_header = values.next().is_none();
    if let Some(resource) = named
        && let Ok(token @ 1..) = token.trim().parse::<u64>()
        && (1..=RESOURCE_BYTES_MAX).contains(&resource.len())
        && is_only_header
    {
        return Ok(Some((resource, token)));
    }

    let resource = resource.as_deref().unwrap_or("reports/nightly");
    let reason = format!(
        "send one header `Fencing-Token: RESOURCE;TOKEN` with the token of the lock, such \
                 as `{resource};34`"
    );
    Err(Rejection::new(StatusCode::BAD_REQUEST, "guard:token-malformed", Retry::SameKey, reason))
}

impl Fences {
    /// Waits for earlier requests for the same resource, then checks the token. The next request
    /// for that resource waits until the returned guard is dropped.
    pub(crate) async fn admit(
        &self,
        client: &Client,
        fence: Option<&(String, u64)>,
    ) -> Result<Option<OwnedMutexGuard<()>>, Rejection> {
        let Some((resource, token)) = fence else { return Ok(None) };

        let mutex = {
            let mut mutexes = self.mutexes.lock().unwrap_or_else(PoisonError::into_inner);
            // Keep the table small: forget the resources that no request is using.
            if mutexes.len() > 1_000 {
                mutexes.retain(|_, mutex| Arc::strong_count(mutex) > 1);
            }
            mutexes.entry(resource.clone()).or_default().clone()
        };
        let guard = mutex.lock_owned().await;

        match raise(client, resource, *token).await {
            Ok(highest) if highest > *token => {
                let reason = format!(
                    "token {token} for `{resource}` is stale, the newest is {highest}: another \
                     client has the lock now, so nothing was done"
                );
                let refusal = Rejection::new(
                    StatusCode::PRECONDITION_FAILED,
                    "guard:fenced",
                    Retry::Ask,
                    reason,
                );
                Err(refusal
                    .fact("highest", highest.to_string())
                    .fact("presented", token.to_string()))
            }
            Ok(_) => Ok(Some(guard)),
            Err(error) => Err(Rejection::of(&error)),
        }
    }
}

/// Stores a token unless there is a higher one. Returns the highest token.
async fn raise(client: &Client, resource: &str, token: u64) -> Result<u64, Error> {
    let mut highest = token;
    let raise = |record: Option<&Record>| {
        let stored = record.and_then(|record| record.value_str()?.parse().ok()).unwrap_or(0);
        highest = token.max(stored);
        (stored < token).then(|| token.to_string().into())
    };
    client.update(format!("{KEYS}{resource}"), raise).await?;
    Ok(highest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_name_their_resource() {
        let read = |text: &str, resource: Option<&str>| {
            let headers = [(FENCING_TOKEN, text.parse().unwrap())].into_iter().collect();
            token_in(&headers, resource.map(str::to_owned)).map_err(|refusal| refusal.kind)
        };
        assert_eq!(read("reports/a;b;34", None), Ok(Some(("reports/a;b".to_owned(), 34))));
        assert_eq!(read("34", Some("reports/7")), Ok(Some(("reports/7".to_owned(), 34))));
        for wrong in ["a;34", ";34"] {
            assert_eq!(read(wrong, Some("reports/7")), Err("guard:token-malformed"), "{wrong}");
        }
        assert_eq!(read("reports/7;34", Some("reports/7")), Ok(Some(("reports/7".to_owned(), 34))));
        assert_eq!(
            token_in(&HeaderMap::new(), Some("a".into())).unwrap_err().kind,
            "guard:token-missing"
        );
        assert_eq!(token_in(&HeaderMap::new(), None).unwrap(), None);
        for wrong in ["34", "a;", "a;-1", "a;0", ";3", "a;99999999999999999999"] {
            assert_eq!(read(wrong, None), Err("guard:token-malformed"), "{wrong}");
        }
    }
}
