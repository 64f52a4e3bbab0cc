//! Tells customers apart whose credentials the gate does not recognise.
//!
//! A front end may send one token for all its customers, and name each in a header such as
//! `X-Tenant-Id`. Unless the route says how to identify callers, any cookie and any custom header
//! may therefore be the one that matters. Their digest is the owner of a key that is not random.
//! The host needs no comparison, because it is part of the scope.

use http::header::{COOKIE, HeaderMap, HeaderName};
use tenure_client::http::Claim;

use crate::caller::{Caller, GUEST, cookies, joined};
use crate::config::{KeyLocation, Profile, Route};

/// What the log advises if a response is withheld.
pub(crate) const ADVICE: &str = "set `caller` to the header or the cookie that identifies callers, \
    and check that requests have it. That only helps new keys";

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

/// What a request must share with the first one that had its key.
pub(crate) fn claim(route: &Route, caller: &Caller, headers: &HeaderMap, is_random: bool) -> Claim {
    if is_random || route.profile == Profile::Webhook {
        Claim::default()
    } else if caller.name.as_deref() == Some(GUEST) {
        Claim::of_guest()
    } else if caller.is_from_setting {
        Claim::default()
    } else {
        Claim::of_owner(owner_facts(route, headers))
    }
}

/// The method and the path in the note of a gate's record.
#[must_use]
pub fn noted_request(note: &str) -> &str {
    note.split_once(IN_NOTE).map_or(note, |(request, _)| request)
}

fn owner_facts(route: &Route, headers: &HeaderMap) -> Vec<u8> {
    let has_key = |name: &HeaderName| matches!(&route.key, KeyLocation::Header(key) if key == name);
    let mut names = Vec::from_iter(headers.keys().filter(|name| is_custom(name) && !has_key(name)));
    names.sort_unstable_by_key(|name| name.as_str());

    let mut facts = cookies(headers, |_| true).into_bytes();
    for name in names {
        let value = joined(headers, name);
        facts.extend(format!("\0{name}:").bytes());
        if name == "x-forwarded-client-cert" {
            facts.extend(certificate_names(&String::from_utf8_lossy(&value)).bytes());
        } else {
            facts.extend(value);
        }
    }
    facts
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
        let claim = Claim::of_owner(owner_facts(&Route::default(), &headers.collect()));
        claim.note(&http::Request::new(()).into_parts().0)
    }

    #[test]
    fn the_stored_digest_keeps_its_form() {
        assert_eq!(owner(&[]), "GET / owner:e3b0c44298fc1c14");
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
