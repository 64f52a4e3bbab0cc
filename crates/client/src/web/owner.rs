//! Who may get a stored response.
//!
//! Two customers can choose the same key, such as `invoice-1001`, and a scope may fail to tell them
//! apart. So the response to such a key is stored with its *owner*, and is withheld from a retry
//! with another one. A random key needs no owner, because only its sender knows it.
//!
//! This only ever withholds a response. It changes no scope, fingerprint or effect key, so a wrong
//! guess lets nothing run twice.

use std::net::IpAddr;

use http::StatusCode;
use http::header::{HOST, HeaderName};
use http::request::Parts;
use sha2::{Digest, Sha256};

use crate::once::idempotent::{Decision, Settlement, StoredResult};
use crate::web::http::{GUEST_KEY_MIN, Rejection, Retry};

/// The header of a stored response that names its owner. HTTP clients never receive it.
pub const OWNER: &str = "tenure-owner";
pub(super) const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");

/// Whether no two callers would choose this key. That holds for a key that contains a UUID, a ULID
/// or 16 hex digits, and for a long one whose letters and digits form no words and numbers.
///
/// It misses about one in twenty other random keys, so it must never refuse a first request.
#[must_use]
pub fn is_random(key: &str) -> bool {
    let key = key.as_bytes();
    let runs = || key.split(|byte| !byte.is_ascii_alphanumeric()).filter(|run| run.len() >= 8);
    if key.windows(36).any(is_uuid) || runs().any(|run| is_id(run) || is_jumble(run)) {
        return true;
    }

    // Capitals and digits begin new pieces, as in `MonthlyRenewal2027`.
    let is_one_piece = |a: &u8, b: &u8| {
        (a.is_ascii_alphabetic() && b.is_ascii_lowercase())
            || (a.is_ascii_digit() && b.is_ascii_digit())
            || (a.is_ascii_uppercase() && b.is_ascii_uppercase())
    };
    // In a short run, four digits are a year or a counter, which people surround with letters.
    let has_number = |run: &[u8]| {
        run.len() < 24 && run.windows(4).any(|part| part.iter().all(u8::is_ascii_digit))
    };
    let pieces = runs().filter(|run| !has_number(run)).flat_map(|run| run.chunk_by(is_one_piece));
    let pieces = pieces.flat_map(split_after_capitals);
    let is_readable =
        |byte: &u8| byte.is_ascii_digit() || b"aeiouy".contains(&byte.to_ascii_lowercase());
    let scraps = pieces.filter(|piece| piece.len() <= 2 || !piece.iter().any(is_readable));
    key.len() >= GUEST_KEY_MIN && scraps.count() >= 4
}

fn is_uuid(text: &[u8]) -> bool {
    let fits = |(at, byte): (usize, &u8)| match at {
        8 | 13 | 18 | 23 => *byte == b'-',
        _ => byte.is_ascii_hexdigit(),
    };
    text.iter().enumerate().all(fits)
}

/// Whether letters and digits are a UUID without dashes, a ULID, or a long hexadecimal number.
fn is_id(run: &[u8]) -> bool {
    let is_hex = run.iter().all(u8::is_ascii_hexdigit);
    let is_lower_case =
        run.iter().any(u8::is_ascii_lowercase) && !run.iter().any(u8::is_ascii_uppercase);
    let is_base_32 = || !run.iter().any(|byte| b"ilou".contains(&byte.to_ascii_lowercase()));

    let is_ulid = run.len() == 26 && run[0] <= b'7' && is_base_32();
    is_ulid || (is_hex && (run.len() == 32 || (run.len() >= 16 && is_lower_case)))
}

/// Whether a run is many small letters that nobody can pronounce.
fn is_jumble(run: &[u8]) -> bool {
    let has_no_vowel = |part: &[u8]| !part.iter().any(|byte| b"aeiouy".contains(byte));
    run.len() >= 24 && run.iter().all(u8::is_ascii_lowercase) && run.windows(6).any(has_no_vowel)
}

/// Splits `HTTPrequest` in two, and leaves `Request` whole.
fn split_after_capitals(piece: &[u8]) -> impl Iterator<Item = &[u8]> {
    let capitals = piece.iter().take_while(|byte| byte.is_ascii_uppercase()).count();
    let (first, second) = piece.split_at(if capitals > 1 { capitals } else { 0 });
    [first, second].into_iter().filter(|part| !part.is_empty())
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
#[must_use]
pub fn host_owner(request: &Parts) -> String {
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

/// What a request must show to get a stored response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Claim {
    /// Nothing: its key is random, it is a webhook's event, or its scope says all.
    Scope,
    /// The response must have this owner, or none.
    Owner(String),
    /// A guest with a key that is not random. Nothing tells it apart from other guests.
    Guest,
}

impl Claim {
    /// Adds the owner to a response that is to be stored.
    pub fn mark(&self, response: &mut StoredResult) {
        if let Self::Owner(owner) = self {
            response.headers.push((OWNER.to_owned(), owner.clone()));
        }
    }

    /// Adds the owner to the response that a `settle` function has found.
    ///
    /// # Errors
    /// That of the function.
    pub fn mark_settlement(&self, mut settlement: Settlement) -> Settlement {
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
    pub fn check(&self, stored: &StoredResult, key: &str, advice: &str) -> Result<(), Rejection> {
        let is_other = |owner: &str| stored.headers.iter().any(|it| it.0 == OWNER && it.1 != owner);
        let cause = match self {
            Self::Guest => "without a login, only a random key shows whose response it is",
            Self::Owner(owner) if is_other(owner) => "it may have come from another customer",
            _ => return Ok(()),
        };

        tracing::warn!(key, "a stored response is withheld, because {cause}: {advice}");
        let reason = format!(
            "the same request has run with this key, and will not run again. Its response is \
             withheld, because {cause}. For a new request, use a random key, such as a UUID"
        );
        Err(Rejection::new(StatusCode::CONFLICT, "caller-unsure", Retry::Ask, reason))
    }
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
    fn a_response_goes_to_its_owner_and_one_without_an_owner_to_all_but_guests() {
        let [acme, globex] = ["host=acme", "host=globex"].map(|it| Claim::Owner(it.to_owned()));
        let mut owned = StoredResult::default();
        acme.mark(&mut owned);

        let gets = |claim: &Claim, stored| claim.check(stored, "k", "").is_ok();
        assert!(gets(&acme, &owned) && gets(&Claim::Scope, &owned) && !gets(&globex, &owned));
        let unowned = StoredResult::default();
        assert!(gets(&globex, &unowned) && !gets(&Claim::Guest, &unowned));
    }
}
