//! Identifies the caller of a request, so that no caller gets the response of another.
//!
//! The application checks passwords and signatures, not the gate. So the gate uses two properties
//! of a caller:
//!
//! - The *name* comes from the credentials: the user of a Basic login, the issuer and subject of a
//!   JWT, or a header from a proxy. A key belongs to a name.
//! - The *proof* is a digest of the credentials. A stored response is only sent to a caller with
//!   the proof of the first request, or to a caller that the application has just accepted
//!   ([`check`](crate::config::Route::check)).
//!
//! An opaque token, an API key or a session cookie contains no name, so the token itself identifies
//! the caller. If it is renewed between attempts, the retry seems to come from another caller. It
//! is refused and never runs.
//!
//! The lists of words are frozen, because a new word would change scopes and fingerprints.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use http::header::{self, AUTHORIZATION, COOKIE, HOST, HeaderMap, HeaderName};
use sha2::{Digest, Sha256};
use tenure_client::http::{host_name, is_guest, is_placeholder};

use crate::config::{self, KeyLocation, Profile, Route};

/// Cookies with these words in their names belong to a login: `.AspNetCore.Identity.Application`,
/// `wordpress_logged_in_...`, `_shop_key` of Phoenix.
const COOKIE_WORDS: [&str; 12] = [
    "sess", "sid", "auth", "token", "jwt", "identity", "aspnet", "login", "logged", "user", "_key",
    "cakephp",
];
/// Headers with these words in their names are credentials. Many proxies and services have their
/// own.
const HEADER_WORDS: [&str; 13] = [
    "auth",
    "token",
    "jwt",
    "-key",
    "apikey",
    "secret",
    "session",
    "cert",
    "assertion",
    "user",
    "account",
    "principal",
    "identity",
];
/// Names with these words do not identify a caller. CSRF tokens change with every page, each
/// attempt has a new captcha, and third-party scripts set cookies at any time.
const OTHER_WORDS: [&str; 16] = [
    "idempotency-key",
    "csrf",
    "xsrf",
    "requestverificationtoken",
    "captcha",
    "aws-waf-token",
    "user-agent",
    "sec-fetch",
    "fencing-token",
    "authority",
    "_hjsession",
    "_uetsid",
    "__stripe_sid",
    "intercom-",
    "optimizely",
    "visid_incap",
];
/// Query parameters with these words in their names are credentials.
const QUERY_WORDS: [&str; 4] = ["access_token", "auth_token", "api_key", "apikey"];

/// The name of all callers without credentials.
pub(crate) const GUEST: &str = "nobody";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Caller {
    /// The caller's name, from its credentials. `None` if they are opaque.
    pub(crate) name: Option<String>,
    pub(crate) proof: [u8; 16],
    /// Whether the route's settings have identified the caller.
    pub(crate) is_from_setting: bool,
    /// Whether the name is stored only as a digest. The user of a Basic login may be an API key.
    has_secret_name: bool,
}

impl Caller {
    fn new(name: Option<String>, credentials: &[u8]) -> Self {
        let mut proof = [0; 16];
        proof.copy_from_slice(&Sha256::digest(credentials)[..16]);
        Self { name, proof, is_from_setting: false, has_secret_name: false }
    }

    fn from_setting(name: Option<String>, credentials: &[u8]) -> Self {
        Self { is_from_setting: true, ..Self::new(name, credentials) }
    }

    /// The name as it appears in scopes.
    pub(crate) fn stored_name(&self) -> Option<Cow<'_, str>> {
        let name = self.name.as_deref()?;
        Some(if self.has_secret_name {
            format!("basic sha256:{}", hex::encode(&Sha256::digest(name)[..16])).into()
        } else {
            name.into()
        })
    }

    /// The caller under which release 0.1.0 has stored this one's requests, if that is another: a
    /// guest where the route's source is missing, and the user of a Basic login by name.
    pub(crate) fn in_old_records(&self, route: &Route) -> Option<Self> {
        if route.caller.is_some() && !self.is_from_setting {
            return (self.name.as_deref() != Some(GUEST)).then(|| Self::named(""));
        }
        self.has_secret_name.then(|| Self { has_secret_name: false, ..self.clone() })
    }

    /// A caller whose name comes from the application or from a proxy, so its credentials need not
    /// be compared. An empty name, or a placeholder such as `undefined` or `anonymous`, counts as
    /// no name.
    pub(crate) fn named(name: &str) -> Self {
        let is_known = !name.is_empty() && !is_placeholder(name) && !is_guest(name);
        Self::from_setting(
            Some(if is_known { format!("user {}", escape_word(name)) } else { GUEST.to_owned() }),
            b"",
        )
    }

    /// The caller of a request. `in_query` has the credentials from its query.
    pub(crate) fn of(route: &Route, headers: &HeaderMap, in_query: &str) -> Self {
        // The route may say how to identify its callers. Without that header or cookie, their
        // credentials still tell them apart, except in a webhook, whose signature changes.
        let is_event = route.profile == Profile::Webhook;
        match &route.caller {
            Some(config::CallerSource::Header(name)) => {
                let value = joined(headers, name);
                let value = String::from_utf8_lossy(&value);
                if is_event || !is_placeholder(&value) {
                    return Self::named(&value);
                }
            }
            Some(config::CallerSource::Cookie(name)) => {
                let cookie = cookies(headers, |given| given == name);
                if !cookie.is_empty() {
                    return Self::from_setting(None, cookie.as_bytes());
                }
                if is_event {
                    return Self::named("");
                }
            }
            // All webhook requests count as one caller: each attempt may have a new signature, and
            // the response is not confidential.
            None if is_event => return Self::from_setting(Some("webhook".to_owned()), b""),
            Some(config::CallerSource::Check(_)) | None => {}
        }

        // Otherwise the proof covers all credentials in the query and the headers, in a fixed
        // order. The header with the idempotency key is not a credential, whatever its name.
        let has_key =
            |name: &HeaderName| matches!(&route.key, KeyLocation::Header(key) if key == name);
        let is_relevant = |name: &HeaderName| {
            is_credential(name) && !has_key(name) && !is_missing(&joined(headers, name))
        };
        let mut names: Vec<&HeaderName> = headers.keys().filter(|name| is_relevant(name)).collect();
        names.sort_unstable_by_key(|name| name.as_str());
        let mut credentials = in_query.as_bytes().to_vec();
        for name in names {
            credentials.extend_from_slice(name.as_str().as_bytes());
            credentials.extend_from_slice(&joined(headers, name));
            credentials.push(b'\n');
        }

        // Cookies only count without `Authorization`. A caller without any credentials is a guest.
        let authorization = joined(headers, &AUTHORIZATION);
        if is_missing(&authorization) {
            credentials.extend_from_slice(
                cookies(headers, |name| has_word(name, &COOKIE_WORDS)).as_bytes(),
            );
            let name = credentials.is_empty().then(|| GUEST.to_owned());
            return Self::new(name, &credentials);
        }

        // Basic logins and JWTs contain a name. Other tokens are opaque.
        let text = String::from_utf8_lossy(&authorization);
        let (scheme, rest) = text.split_once(' ').unwrap_or((&text, ""));
        let name = match scheme.to_ascii_lowercase().as_str() {
            "basic" => basic_user(rest.trim()),
            "bearer" | "dpop" | "jwt" | "token" => jwt_subject(rest.trim()),
            _ => None,
        };
        let has_secret_name = name.is_some() && scheme.eq_ignore_ascii_case("basic");
        Self { has_secret_name, ..Self::new(name, &credentials) }
    }
}

/// Splits a query into the parameters that identify the request, and the credentials. Parameters in
/// `ignored` are dropped.
pub(crate) fn split_query(query: &str, ignored: &[String]) -> (String, String) {
    let mut counted = Vec::new();
    let mut credentials = Vec::new();
    for parameter in query.split('&') {
        let name = parameter.split('=').next().unwrap_or_default();
        if has_word(name, &QUERY_WORDS) {
            credentials.push(parameter);
        } else if !ignored.iter().any(|field| field.strip_prefix('?') == Some(name)) {
            counted.push(parameter);
        }
    }
    (counted.join("&"), credentials.join("&"))
}

/// True for the placeholder credentials that a web page sends when its user is not logged in, such
/// as `Bearer undefined`. All anonymous users send the same ones.
fn is_missing(value: &[u8]) -> bool {
    let text = String::from_utf8_lossy(value).to_ascii_lowercase();
    let token = text.strip_prefix("bearer").or_else(|| text.strip_prefix("token")).unwrap_or(&text);
    ["", "undefined", "null", "none", "[object object]"].contains(&token.trim())
}

/// True if a header has credentials.
pub(crate) fn is_credential(name: &HeaderName) -> bool {
    // Nearly every request has these, and searching for words is slow.
    static USUAL: [HeaderName; 7] = [
        header::HOST,
        header::CONTENT_TYPE,
        header::CONTENT_LENGTH,
        header::ACCEPT,
        header::ACCEPT_ENCODING,
        header::USER_AGENT,
        tenure_client::http::IDEMPOTENCY_KEY,
    ];
    let is_usual = USUAL.contains(name)
        || matches!(name.as_str(), "x-forwarded-for" | "x-forwarded-host" | "x-forwarded-proto");
    !is_usual && has_word(name.as_str(), &HEADER_WORDS)
}

fn has_word(name: &str, words: &[&str]) -> bool {
    let name = name.to_ascii_lowercase();
    words.iter().any(|word| name.contains(word))
        && !OTHER_WORDS.iter().any(|word| name.contains(word))
}

/// Escapes spaces, because a space separates the parts of a name.
pub(crate) fn escape_word(text: &str) -> String {
    text.replace('%', "%25").replace(' ', "%20")
}

pub(crate) fn joined(headers: &HeaderMap, name: &HeaderName) -> Vec<u8> {
    headers.get_all(name).iter().map(http::HeaderValue::as_bytes).collect::<Vec<_>>().join(&b'\n')
}

/// The matching cookies as `NAME=VALUE`, sorted by name.
pub(crate) fn cookies(headers: &HeaderMap, fits: impl Fn(&str) -> bool) -> String {
    let all = String::from_utf8_lossy(&joined(headers, &COOKIE)).replace('\n', ";");
    let mut found: Vec<&str> = all
        .split(';')
        .map(str::trim)
        .filter(|pair| pair.split_once('=').is_some_and(|(name, _)| fits(name)))
        .collect();
    found.sort_unstable();
    found.join(";")
}

fn basic_user(encoded: &str) -> Option<String> {
    let decoded = STANDARD_NO_PAD.decode(encoded.trim_end_matches('=')).ok()?;
    let text = String::from_utf8(decoded).ok()?;
    Some(format!("basic {}", escape_word(text.split_once(':')?.0)))
}

/// The issuer and the subject of a JWT.
fn jwt_subject(token: &str) -> Option<String> {
    let mut parts = token.split('.');
    let _header = parts.next()?;
    let claims = parts.next()?;
    let _signature = parts.next()?;
    if parts.next().is_some() {
        return None;
    }

    let claims = URL_SAFE_NO_PAD.decode(claims.trim_end_matches('=')).ok()?;
    let claims: serde_json::Value = serde_json::from_slice(&claims).ok()?;
    let subject = claims.get("sub")?.as_str()?;
    let issuer = claims.get("iss").and_then(|issuer| issuer.as_str()).unwrap_or_default();
    Some(format!("jwt {} {}", escape_word(issuer), escape_word(subject)))
}

/// The host name of a request, to distinguish applications. Ports and addresses are left out,
/// because they differ between two gates for the same application.
pub(crate) fn site(headers: &HeaderMap) -> String {
    // Many proxies use the address of the gate as `Host`, and put the original name into this
    // header. The gate has removed the header if it did not come from a proxy.
    let host = headers.get("x-forwarded-host").or_else(|| headers.get(HOST));
    let host = host.and_then(|host| host.to_str().ok()).unwrap_or_default();
    host_name(host.split(',').next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(headers: &[(&'static str, &str)]) -> Caller {
        let headers = headers
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()));
        Caller::of(&Route::default(), &headers.collect(), "")
    }

    #[test]
    fn callers_are_identified_by_name_and_proof() {
        let basic = |text: &str| {
            format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(text))
        };
        let one = caller(&[("authorization", &basic("ann:1"))]);
        let other = caller(&[("authorization", &basic("ann:2"))]);
        assert_eq!((one.name.as_deref(), one.name == other.name), (Some("basic ann"), true));
        assert_ne!(one.proof, other.proof);
        assert_eq!(one.stored_name().unwrap(), "basic sha256:b2ca2e2646781ce797ff4bc32960fefd");

        let jwt = |claims: &str| format!("Bearer e30.{}.c2ln", URL_SAFE_NO_PAD.encode(claims));
        let token = jwt(r#"{"iss":"https://id","sub":"7","exp":1}"#);
        assert_eq!(caller(&[("authorization", &token)]).name.as_deref(), Some("jwt https://id 7"));
        assert_eq!(caller(&[("authorization", "Bearer opaque")]).name, None);
        let key = caller(&[("x-api-key", "1"), ("user-agent", "curl"), ("x-csrf-token", "5")]);
        assert_eq!(
            (key.name.as_deref(), &key),
            (None, &caller(&[("x-api-key", "1"), ("x-csrf-token", "6")]))
        );
        assert_ne!(key, caller(&[("x-api-key", "2")]));
        assert_eq!(caller(&[("idempotency-key", "1"), ("x-idempotency-key", "1")]), caller(&[]));
        assert_eq!(Caller::named("a b").name.as_deref(), Some("user a%20b"));
        assert_eq!(
            ["", "undefined", "Anonymous"].map(|name| Caller::named(name).name.unwrap()),
            [GUEST; 3]
        );
    }

    #[test]
    fn only_session_cookies_identify_a_caller() {
        let one = caller(&[("cookie", "theme=dark; sessionid=a; csrftoken=1")]);
        assert_eq!(one, caller(&[("cookie", "sessionid=a; csrftoken=2; _ga=5")]));
        assert_ne!(one, caller(&[("cookie", "sessionid=b")]));
        assert_eq!(one.name, None);
        assert_eq!(caller(&[("cookie", "theme=dark")]), caller(&[]));
    }

    #[test]
    fn values_that_change_with_each_try_are_not_credentials() {
        let one = caller(&[
            ("authorization", "Bearer opaque"),
            ("sec-fetch-user", "?1"),
            ("x-captcha-token", "1"),
        ]);
        assert_eq!(one, caller(&[("authorization", "Bearer opaque"), ("x-captcha-token", "2")]));
        assert_eq!(caller(&[("cookie", "_hjSession_3=a; _uetsid=b; __stripe_sid=c")]), caller(&[]));
    }

    #[test]
    fn a_query_may_hold_credentials() {
        let ignored = ["?sent".to_owned(), "/to".to_owned()];
        let split = |query: &str| split_query(query, &ignored);
        assert_eq!(
            split("to=a&sent=1&access_token=x&b"),
            ("to=a&b".to_owned(), "access_token=x".to_owned())
        );
        let of = |query| Caller::of(&Route::default(), &HeaderMap::new(), query);
        assert_eq!((of("api_key=1").name, of("").name.as_deref()), (None, Some(GUEST)));
        assert_ne!(of("api_key=1"), of("api_key=2"));
    }

    #[test]
    fn a_site_is_a_host_name() {
        let site = |host: &str| super::site(&[(HOST, host.parse().unwrap())].into_iter().collect());
        assert_eq!([site("Shop.example:8080"), site("shop.example.")], ["shop.example"; 2]);
        assert_eq!((site("127.0.0.1:1"), site("[::1]:2"), site("localhost")), Default::default());
        let proxied = [
            (HOST, "10.0.0.7:8080"),
            (HeaderName::from_static("x-forwarded-host"), "Shop.example, gate"),
        ];
        let proxied = proxied.into_iter().map(|(name, host)| (name, host.parse().unwrap()));
        assert_eq!(super::site(&proxied.collect()), "shop.example");
    }
}
