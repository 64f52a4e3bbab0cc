//! Tells customers apart whose credentials the gate does not recognise.
//!
//! A front end may send one token for all its customers, and name each in a header such as
//! `X-Tenant-Id`. Unless the route says how to identify callers, any cookie and any custom header
//! may therefore be the one that matters. Their digest is the owner of a response to a key that is
//! not random. The host needs no comparison, because it is part of the scope.
//!
//! The owner ends the note of the record, so it also holds for a response that an operator stores.

use http::header::{COOKIE, HeaderMap, HeaderName};
use sha2::{Digest, Sha256};
use tenure_client::StoredResult;
use tenure_client::http::{Claim, Rejection};

use crate::caller::{Caller, GUEST, cookies, joined};
use crate::config::{KeyLocation, Profile, Route};

/// What the log advises if a response is withheld.
const ADVICE: &str = "set `caller` in the gate's settings to the header or the cookie \
    that identifies callers, and check that requests have it";

/// What stands between the request and its owner in a note. A path has no space.
const IN_NOTE: &str = " owner:";

/// Headers that say nothing about the customer: those of HTTP itself, of the gate, and of proxies.
/// `Authorization` is compared as the caller's proof.
const STANDARD: [&str; 40] = [
    "authorization",
    "b3",
    "baggage",
    "cache-control",
    "cdn-loop",
    "cf-connecting-ip",
    "cf-ipcountry",
    "cf-ray",
    "cf-visitor",
    "date",
    "dnt",
    "dpop",
    "expect",
    "fencing-token",
    "forwarded",
    "host",
    "idempotency-key",
    "max-forwards",
    "newrelic",
    "origin",
    "pragma",
    "priority",
    "referer",
    "te",
    "true-client-ip",
    "user-agent",
    "via",
    "x-amz-cf-id",
    "x-azure-ref",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-port",
    "x-forwarded-proto",
    "x-forwarded-scheme",
    "x-forwarded-server",
    "x-idempotency-key",
    "x-original-forwarded-for",
    "x-real-ip",
    "x-request-start",
    "x-stripe-client-telemetry",
];
const STANDARD_PREFIXES: [&str; 10] = [
    "accept-",
    "amz-sdk-",
    "content-",
    "grpc-",
    "if-",
    "sec-",
    "x-b3-",
    "x-datadog-",
    "x-envoy-",
    "x-ot-span-",
];
/// Words in the names of headers for tracing and retries.
const WORDS: [&str; 9] = [
    "accept",
    "attempt",
    "correlation",
    "requestid",
    "retry",
    "trace",
    "traceid",
    "traceparent",
    "tracestate",
];

/// What a request must show to get a stored response.
pub(crate) fn claim(route: &Route, caller: &Caller, headers: &HeaderMap, is_random: bool) -> Claim {
    if is_random || route.profile == Profile::Webhook {
        Claim::Scope
    } else if caller.name.as_deref() == Some(GUEST) {
        Claim::Guest
    } else if caller.is_from_setting {
        Claim::Scope
    } else {
        Claim::Owner(digest(route, headers))
    }
}

/// The note of a record: the `request`, cut to fit into `bytes_max`, and its owner.
pub(crate) fn add_to_note(claim: &Claim, request: &str, bytes_max: usize) -> String {
    let owner = match claim {
        Claim::Owner(owner) => format!("{IN_NOTE}{owner}"),
        Claim::Scope | Claim::Guest => String::new(),
    };
    format!("{}{owner}", &request[..request.floor_char_boundary(bytes_max - owner.len())])
}

/// The method and the path in the note of a gate's record.
#[must_use]
pub fn noted_request(note: &str) -> &str {
    note.split_once(IN_NOTE).map_or(note, |(request, _)| request)
}

/// Checks that a request may get the response of the record with this note.
pub(crate) fn check(claim: &Claim, note: &str, key: &str) -> Result<(), Rejection> {
    let mut response = StoredResult::default();
    if let Some((_, owner)) = note.split_once(IN_NOTE) {
        Claim::Owner(owner.to_owned()).mark(&mut response);
    }
    claim.check(&response, key, ADVICE)
}

fn digest(route: &Route, headers: &HeaderMap) -> String {
    let has_key = |name: &HeaderName| matches!(&route.key, KeyLocation::Header(key) if key == name);
    let mut names = Vec::from_iter(headers.keys().filter(|name| is_custom(name) && !has_key(name)));
    names.sort_unstable_by_key(|name| name.as_str());

    let mut digest = Sha256::new_with_prefix(cookies(headers, |_| true));
    for name in names {
        let value = joined(headers, name);
        digest.update(format!("\0{name}:"));
        if name == "x-forwarded-client-cert" {
            digest.update(certificate_names(&String::from_utf8_lossy(&value)));
        } else {
            digest.update(value);
        }
    }
    hex::encode(&digest.finalize()[..8])
}

fn is_custom(name: &HeaderName) -> bool {
    let text = name.as_str();
    let is_standard = name == COOKIE
        || STANDARD.contains(&text)
        || STANDARD_PREFIXES.iter().any(|prefix| text.starts_with(prefix));
    let is_of_one_try =
        text.ends_with("request-id") || text.split('-').any(|word| WORDS.contains(&word));
    !is_standard && !is_of_one_try
}

/// Istio's description of the client's certificates, without `Hash`, which differs for each
/// ingress.
fn certificate_names(header: &str) -> String {
    let is_hash = |field: &&str| field.trim_start().starts_with("Hash=");
    Vec::from_iter(header.split([';', ',']).filter(|field| !is_hash(field))).join(";")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(headers: &[(&'static str, &str)]) -> String {
        let headers = headers.iter();
        let headers =
            headers.map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()));
        digest(&Route::default(), &headers.collect())
    }

    #[test]
    fn the_stored_digest_keeps_its_form() {
        assert_eq!(owner(&[]), "e3b0c44298fc1c14");
    }

    #[test]
    fn each_cookie_and_custom_header_counts() {
        for name in ["x-tenant-id", "shop", "x-forwarded-user", "x-forwarded-client-cert", "cookie"]
        {
            assert_ne!(owner(&[(name, "id=1")]), owner(&[(name, "id=2")]), "{name}");
        }
        assert_eq!(owner(&[("cookie", "a=1; b=2")]), owner(&[("cookie", "b=2;a=1")]));
    }

    #[test]
    fn headers_for_tracing_forwarding_and_retries_do_not_count() {
        for name in [
            "accept",
            "amz-sdk-request",
            "sentry-trace",
            "traceparent",
            "x-amzn-trace-id",
            "x-b3-spanid",
            "x-correlation-id",
            "x-envoy-attempt-count",
            "x-forwarded-for",
            "x-request-id",
            "x-stainless-retry-count",
        ] {
            assert_eq!(owner(&[(name, "1")]), owner(&[]), "{name}");
        }

        let through = |hash| {
            let certificate = format!("Hash={hash};Subject=\"CN=a\";URI=spiffe://shop/web");
            owner(&[("x-forwarded-client-cert", &certificate)])
        };
        assert_eq!(through("ab"), through("cd"));
    }
}
