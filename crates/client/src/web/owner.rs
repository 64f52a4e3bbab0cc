//! Who may get a stored response, or repeat an unknown outcome.
//!
//! Two customers can choose the same key, such as `invoice-1001`, and a scope may fail to tell them
//! apart. So such a key is stored with its *owner*, and a retry with another one is refused. A
//! random key needs no owner, because only its sender knows it.
//!
//! The owner is a *mark* at the end of the record's note, and so are the headers that select an
//! operation. The server compares the marks before a repeat, and this module before a replay.
//!
//! This only ever withholds. It changes no scope, fingerprint or effect key, so it lets nothing run
//! twice.

use std::net::IpAddr;

use http::StatusCode;
use http::header::{HOST, HeaderMap, HeaderName};
use http::request::Parts;
use sha2::{Digest, Sha256};

use crate::once::idempotent::Replay;
#[cfg(feature = "tower")]
use crate::once::idempotent::{Decision, Settlement, StoredResult};
use crate::transport::error::Error;
use crate::web::http::{Rejection, Retry};

/// The header of a stored response that names its owner, for processes that write no marks. HTTP
/// clients never receive it.
pub const OWNER: &str = "tenure-owner";
pub(super) const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");

/// Headers that select the operation, so that requests with the same method, path and body may have
/// different effects. The gate's fingerprints depend on this list, so it is frozen.
pub const OPERATIONS: [&str; 5] =
    ["x-http-method-override", "x-http-method", "x-method-override", "soapaction", "x-amz-target"];

const NOTE_BYTES_MAX: usize = 256;

/// Whether the key is a UUID of version 4 or 7, alone or after an SDK's prefix such as
/// `stripe-node-retry-`. The other versions are hashes or times, which two callers can share.
#[must_use]
pub fn is_random(key: &str) -> bool {
    let Some((prefix, uuid)) = key.as_bytes().split_last_chunk::<36>() else { return false };
    let is_in_name = |byte: &u8| byte.is_ascii_alphanumeric() || b"._-".contains(byte);
    let is_sdk = |name: &[u8]| !name.is_empty() && name.iter().all(is_in_name);

    let fits = |(at, byte): (usize, &u8)| match at {
        8 | 13 | 18 | 23 => *byte == b'-',
        14 => b"47".contains(byte),
        19 => b"89abAB".contains(byte),
        _ => byte.is_ascii_hexdigit(),
    };
    (prefix.is_empty() || prefix.strip_suffix(b"-retry-").is_some_and(is_sdk))
        && uuid.iter().enumerate().all(fits)
}

/// The name in a `Host` header, without its port. It is empty for `localhost` and IP addresses,
/// because they can differ between the processes of a service.
#[must_use]
pub fn host_name(host: &str) -> String {
    let host = host.trim();
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) => name,
        _ => host,
    };
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    let is_address = name == "localhost" || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    if is_address { String::new() } else { name }
}

/// The owner of a request whose user is known: its host, because two tenants can each have a user
/// 7. A client cannot pose as another host with `X-Forwarded-Host`, because that form differs.
fn host_owner(request: &Parts) -> String {
    let forwarded = request.headers.get_all(FORWARDED_HOST).iter().filter(|it| !it.is_empty());
    let forwarded = forwarded.flat_map(|value| value.to_str().unwrap_or_default().split(','));
    let forwarded = Vec::from_iter(forwarded.map(host_name));
    if !forwarded.is_empty() {
        return format!("forwarded={}", forwarded.join(","));
    }

    let host = request.headers.get(HOST).and_then(|host| host.to_str().ok());
    format!("host={}", host_name(host.or(request.uri.host()).unwrap_or_default()))
}

/// The address of a webhook's event in its scope. The query often has a secret, so only its digest
/// is stored.
#[must_use]
pub fn event_address(path: &str, query: &str) -> String {
    if query.is_empty() {
        path.to_owned()
    } else {
        format!("{path}?sha256:{}", hex::encode(Sha256::digest(query)))
    }
}

/// What a request must share with an earlier one, to get its response or to repeat it. The default
/// is nothing, as for a random key or a webhook's event.
#[derive(Clone, Debug, Default)]
pub struct Claim {
    owner: Option<String>,
    operation: Option<String>,
    /// The value of [`OWNER`].
    host: Option<String>,
    is_guest: bool,
}

impl Claim {
    /// The claim of a guest whose key is not random. Nothing tells it apart from other guests, so
    /// each of its requests has a new owner.
    #[must_use]
    pub fn of_guest() -> Self {
        let owner = getrandom::u64().expect("the system has random numbers");
        Self { owner: Some(format!("{owner:016x}")), is_guest: true, ..Self::default() }
    }

    /// The claim of a known user, whose owner is the request's host.
    #[must_use]
    pub fn of_host(request: &Parts) -> Self {
        let host = host_owner(request);
        Self { host: Some(host.clone()), ..Self::of_owner(host) }
    }

    /// The claim of whoever sends the same `facts`. Only their digest is stored.
    #[must_use]
    pub fn of_owner(facts: impl AsRef<[u8]>) -> Self {
        Self { owner: Some(digest(facts.as_ref())), ..Self::default() }
    }

    /// Also requires the same [`OPERATIONS`], for a request whose fingerprint lacks them.
    #[must_use]
    pub fn with_operation(self, headers: &HeaderMap) -> Self {
        let mut lines = Vec::new();
        for name in OPERATIONS.into_iter().filter(|name| headers.contains_key(*name)) {
            let values = Vec::from_iter(headers.get_all(name).iter().map(|it| it.as_bytes()));
            lines.extend([name.as_bytes(), b":", &values.join(&b", "[..]), b"\n"].concat());
        }
        let operation = if lines.is_empty() { "none".to_owned() } else { digest(&lines) };
        Self { operation: Some(operation), ..self }
    }

    /// Whether this is a guest's, whose retry can never be replayed.
    #[must_use]
    pub fn is_guest(&self) -> bool {
        self.is_guest
    }

    /// The note of the request's record: its method and path, cut to fit, and the marks.
    #[must_use]
    pub fn note(&self, request: &Parts) -> String {
        let marks: String = self.marks().map(|(name, value)| format!(" {name}:{value}")).collect();
        let mut note = format!("{} {}", request.method, request.uri.path());
        note.truncate(note.floor_char_boundary(NOTE_BYTES_MAX - marks.len()));
        note + &marks
    }

    fn marks(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let marks = [("operation", &self.operation), ("owner", &self.owner)];
        marks.into_iter().filter_map(|(name, value)| Some((name, value.as_deref()?)))
    }

    /// Adds [`OWNER`] to a response that is to be stored.
    #[cfg(feature = "tower")]
    pub(crate) fn mark(&self, response: &mut StoredResult) {
        response.headers.extend(self.host.clone().map(|host| (OWNER.to_owned(), host)));
    }

    /// Adds [`OWNER`] to the response that a `settle` function has found.
    #[cfg(feature = "tower")]
    pub(crate) fn mark_settlement(&self, mut settlement: Settlement) -> Settlement {
        if let Ok(Some(Decision::Complete(response))) = &mut settlement {
            self.mark(response);
        }
        settlement
    }

    /// Checks that the request may get this stored response. `advice` is for the log, and names the
    /// setting that identifies callers.
    ///
    /// # Errors
    /// The refusal to send instead.
    pub fn check(&self, stored: &Replay, key: &str, advice: &str) -> Result<(), Rejection> {
        let stored_marks = Vec::from_iter(stored.note.rsplit(' ').map_while(as_mark));
        let differs = |(name, value): &(&str, &str)| {
            stored_marks.iter().any(|stored| stored.0 == *name && stored.1 != *value)
        };
        let is_other_host = |(name, value): &(String, String)| {
            name == OWNER && self.host.as_ref().is_some_and(|host| host != value)
        };

        match self.marks().find(differs) {
            Some((mark, _)) => Err(self.refuse(mark, key, advice)),
            None if self.is_guest || stored.result.headers.iter().any(is_other_host) => {
                Err(self.refuse("owner", key, advice))
            }
            None => Ok(()),
        }
    }

    /// Like [`Rejection::of`], and also knows the server's error for another mark.
    #[must_use]
    pub fn refusal(&self, error: &Error, key: &str, advice: &str) -> Rejection {
        let mark = error.problem().and_then(|problem| problem.facts.get("differs"));
        mark.map_or_else(|| Rejection::of(error), |mark| self.refuse(mark, key, advice))
    }

    fn refuse(&self, mark: &str, key: &str, advice: &str) -> Rejection {
        if mark == "operation" {
            return Rejection::mismatch();
        }

        let cause = match self.is_guest {
            true => "without a login, only a random key shows whose it was",
            false => "it may have come from another customer",
        };
        tracing::warn!(
            key,
            "a retry is refused, because {cause}. If such keys are random, describe them in \
             `random_keys`. Otherwise, {advice}"
        );
        let reason = format!(
            "the same request was sent with this key, and may have run. It is neither repeated nor \
             replayed, because {cause}. For a new request, use a random key, such as a UUID"
        );
        Rejection::new(StatusCode::CONFLICT, "caller-unsure", Retry::Ask, reason)
    }
}

fn digest(facts: &[u8]) -> String {
    hex::encode(&Sha256::digest(facts)[..8])
}

/// The name and the value of a mark.
fn as_mark(word: &str) -> Option<(&str, &str)> {
    let (name, value) = word.split_once(':')?;
    let is_digest = value.len() == 16 && value.bytes().all(|byte| byte.is_ascii_hexdigit());
    (matches!(name, "owner" | "operation") && (is_digest || value == "none"))
        .then_some((name, value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::web::http::tests::{list, shared};

    #[test]
    fn random_keys_owners_and_events_are_those_of_all_languages() {
        let shared = shared();
        for example in list(&shared["random_keys"]) {
            assert_eq!(is_random(example["key"].as_str().unwrap()), example["random"], "{example}");
        }
        for example in list(&shared["hosts"]) {
            let mut request =
                http::Request::post("/").header(HOST, example["host"].as_str().unwrap());
            if let Some(host) = example["forwarded_host"].as_str() {
                request = request.header(FORWARDED_HOST, host);
            }
            assert_eq!(host_owner(&request.body(()).unwrap().into_parts().0), example["owner"]);
        }
        for example in list(&shared["events"]) {
            let [path, query] = ["path", "query"].map(|name| example[name].as_str().unwrap());
            assert_eq!(event_address(path, query), example["address"]);
        }
    }

    #[test]
    fn marks_are_those_of_all_languages() {
        for example in list(&shared()["marks"]) {
            let mut request = http::Request::post("/orders");
            for (name, value) in example["headers"].as_object().unwrap() {
                request = request.header(name, value.as_str().unwrap());
            }
            let request = request.body(()).unwrap().into_parts().0;

            let claim = example["owner"].as_str().map(Claim::of_owner).unwrap_or_default();
            let note = claim.with_operation(&request.headers).note(&request);

            assert_eq!(note.strip_prefix("POST /orders "), example["marks"].as_str());
        }
    }

    #[test]
    fn a_long_path_leaves_room_for_the_marks() {
        let request = http::Request::post("/a".repeat(200)).body(()).unwrap().into_parts().0;

        let note = Claim::of_guest().with_operation(&request.headers).note(&request);

        assert_eq!((note.len(), note.rsplit(' ').map_while(as_mark).count()), (NOTE_BYTES_MAX, 2));
    }
}
