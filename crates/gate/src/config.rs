//! The settings file of the gate, and the defaults without it.
//!
//! The file is TOML. Settings at the top apply to all requests. Each `[[route]]` overrides some of
//! them for the requests that match its `match`. The first matching route applies.
//!
//! A setting that would have no effect is rejected, because its author would otherwise rely on it.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue, Method};
use ipnet::IpNet;
use regex_lite::Regex;
use serde::Deserialize;
use serde::de::Error as _;
use tenure_client::http::{
    Hints, KEY_RETENTION, MAX_BODY, RETENTION, Retry, StatusPolicy, WAIT, is_random, keep_errors,
    percent_decoded, standard, success_only,
};
use tenure_client::units;

use crate::logins::is_login;

/// The default page that explains idempotency keys.
const DEFAULT_DOCUMENTATION: &str =
    "https://datatracker.ietf.org/doc/draft-ietf-httpapi-idempotency-key-header/";

/// The usual methods.
pub(crate) const METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];
/// Less common methods that a route may use. Any other method is treated as a typo.
const RARE_METHODS: [&str; 13] = [
    "PROPFIND",
    "PROPPATCH",
    "MKCOL",
    "MKCALENDAR",
    "COPY",
    "MOVE",
    "LOCK",
    "UNLOCK",
    "ACL",
    "REPORT",
    "SEARCH",
    "QUERY",
    "PURGE",
];

/// The settings of a gate.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The address of the application, unless it is on the command line.
    pub upstream: Option<String>,
    /// Proxies whose `X-Forwarded-` headers are trusted. Loopback and private addresses always are.
    pub trusted_proxies: Vec<IpNet>,
    /// A page that explains the errors of the gate, as a `Link` header.
    pub documentation: HeaderValue,
    /// The routes in the order of the file. The last one matches every request.
    pub routes: Vec<Arc<Route>>,
}

/// The settings for some requests.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Route {
    /// The method and the path, such as `POST /orders*`.
    #[serde(rename = "match")]
    pub pattern: Pattern,
    /// The preset that decides which responses are stored, and whether a retry waits.
    pub profile: Profile,
    /// Whether to refuse requests without a key. This applies to POST, PATCH and the method in
    /// `match`. A webhook always needs its key.
    pub required: bool,
    /// Whether to ignore the keys of requests. If this is not set, logins are secret.
    pub ignore_key: Option<bool>,
    /// Further keys that count as random. The whole key must match.
    #[serde(deserialize_with = "a_key_pattern")]
    pub random_keys: Option<Regex>,
    /// Whether a key that is not random may be used again under another host name.
    pub hosts_are_tenants: bool,
    /// Further responses that mean that nothing was done.
    pub frees_key: Vec<FreeingResponse>,
    /// How long a retry waits for the first request's response.
    #[serde(deserialize_with = "some_duration")]
    pub wait: Option<Duration>,
    /// How long a response is kept.
    #[serde(deserialize_with = "a_long_duration")]
    pub retention: Duration,
    /// How long a key is remembered.
    #[serde(deserialize_with = "a_long_duration")]
    pub key_retention: Duration,
    /// Where to find a request's idempotency key.
    pub key: KeyLocation,
    /// Whether the idempotency key header is forwarded to the application unchanged.
    pub pass_key: bool,
    /// How to identify the caller, if not with `Authorization`.
    pub caller: Option<CallerSource>,
    /// Headers that partition the idempotency keys, such as an organisation header: the
    /// same key with different header values counts as different keys.
    #[serde(deserialize_with = "header_names")]
    pub scope_headers: Vec<HeaderName>,
    /// Body fields that may differ in a retry. An entry with a leading `?` names a query parameter
    /// instead.
    pub ignore_fields: Vec<String>,
    /// A request that the gate sends to the application before a replay. A 2xx response means that
    /// the caller may still read its stored responses.
    pub check: Option<Check>,
    /// Whether a replayed response includes the original `Set-Cookie` headers.
    pub keep_cookies: bool,
    /// Which part of a response is stored.
    pub store: Store,
    /// What to do with a retry if the first request's outcome is unknown.
    pub on_unknown: OnUnknown,
    /// For how long a retry may repeat an unknown outcome, if not for the server's default.
    #[serde(deserialize_with = "a_retry_period")]
    pub retry_for: Option<Duration>,
    /// The URL of a hook that resolves unknown outcomes.
    pub settle: Option<String>,
    /// The maximum size of a request with a key.
    #[serde(deserialize_with = "a_size")]
    pub max_body: u64,
    /// How long a client waits for the application.
    #[serde(deserialize_with = "a_duration")]
    pub timeout: Duration,
    /// The resource to fence if a `Fencing-Token` header names none. `{1}` is replaced by the text
    /// that the first `*` in `match` matched.
    pub fence: Option<String>,
    #[serde(skip)]
    pub(crate) hints: Arc<Hints>,
}

impl Default for Route {
    fn default() -> Self {
        Self {
            pattern: Pattern::default(),
            profile: Profile::Standard,
            required: false,
            ignore_key: None,
            random_keys: None,
            hosts_are_tenants: false,
            frees_key: Vec::new(),
            wait: None,
            retention: RETENTION,
            key_retention: KEY_RETENTION,
            key: KeyLocation::Header(tenure_client::http::IDEMPOTENCY_KEY),
            pass_key: false,
            caller: None,
            scope_headers: Vec::new(),
            ignore_fields: Vec::new(),
            check: None,
            keep_cookies: false,
            store: Store::Response,
            on_unknown: OnUnknown::Ask,
            retry_for: None,
            settle: None,
            max_body: MAX_BODY as u64,
            timeout: Duration::from_secs(60),
            fence: None,
            hints: Arc::default(),
        }
    }
}

impl Route {
    pub(crate) fn wait(&self) -> Duration {
        // Waiting is the default, because the client then gets its response instead of a 409 and
        // another retry.
        let waits = matches!(self.profile, Profile::Standard | Profile::Webhook);
        let usual = if waits { WAIT } else { Duration::ZERO };
        self.wait.unwrap_or(usual)
    }

    /// For how long a finished key is known.
    pub(crate) fn key_lifetime(&self) -> Duration {
        self.key_retention.max(self.retention)
    }

    pub(crate) fn status_policy(&self) -> StatusPolicy {
        match self.profile {
            Profile::Standard | Profile::Ietf => standard,
            Profile::Stripe => keep_errors,
            Profile::SuccessOnly | Profile::Webhook => success_only,
        }
    }

    pub(crate) fn on_unknown(&self) -> tenure_client::OnUnknown {
        let may_repeat = self.on_unknown == OnUnknown::Retry || self.profile == Profile::Webhook;
        if may_repeat { tenure_client::OnUnknown::Retry } else { tenure_client::OnUnknown::Ask }
    }

    /// The advice after an unknown outcome. A retry is useful if it runs again, or asks the hook.
    pub(crate) fn retry_if_unknown(&self) -> Retry {
        let needs_person =
            self.on_unknown() == tenure_client::OnUnknown::Ask && self.settle.is_none();
        if needs_person { Retry::Ask } else { Retry::SameKey }
    }

    /// True if this route's key settings apply to a method. The pattern may match other methods
    /// too.
    pub(crate) fn is_for(&self, method: &Method) -> bool {
        [Method::POST, Method::PATCH].contains(method)
            || self.pattern.method.as_ref() == Some(method)
    }

    pub(crate) fn requires_key(&self, method: &Method) -> bool {
        self.is_key_required() && self.is_for(method)
    }

    fn is_key_required(&self) -> bool {
        self.required || self.profile == Profile::Webhook
    }

    /// Whether the gate must store nothing about the content of a request to this path, or of its
    /// response.
    pub(crate) fn is_secret(&self, path: &str) -> bool {
        self.stores_logins() == Some(false) && is_login(path)
    }

    /// Whether a login is stored like any other request. `None` if the route ignores keys.
    pub(crate) fn stores_logins(&self) -> Option<bool> {
        match self.ignore_key {
            Some(true) => None,
            Some(false) => Some(true),
            None => Some(self.is_key_required()),
        }
    }

    pub(crate) fn is_random(&self, key: &str) -> bool {
        is_random(key) || self.random_keys.as_ref().is_some_and(|pattern| pattern.is_match(key))
    }

    /// Rejects settings that have no effect. `given` contains only the settings of this route,
    /// without inherited ones.
    fn check_effects(&self, given: &toml::Table) -> Result<(), String> {
        let no_effect = |name: &str, reason: &str| {
            Err(format!("`{name}` has no effect {reason}: remove one of them"))
        };

        // Most settings are about keys, and so are useless on a route that has none.
        let names = || {
            given.keys().filter(|name| !["match", "timeout", "ignore_key"].contains(&name.as_str()))
        };
        if let Some(method) = self.pattern.method.as_ref().filter(|method| method.is_safe())
            && let Some(name) = names().next()
        {
            return Err(format!(
                "`{name}` has no effect on {method}, which changes nothing and needs no key"
            ));
        }
        if self.ignore_key == Some(true)
            && let Some(name) = names().find(|name| *name != "fence")
        {
            return no_effect(name, "with `ignore_key = true`");
        }

        // Each row has a setting, whether another one cancels it, and the words for that case.
        let is_event = self.profile == Profile::Webhook;
        let has_field = self.ignore_fields.iter().any(|field| field.starts_with('/'));
        let conflicts = [
            (
                "keep_cookies",
                self.keep_cookies && self.store == Store::Status,
                "with `store = \"status\"`",
            ),
            (
                "on_unknown",
                is_event,
                "with `profile = \"webhook\"`, where the next try always runs",
            ),
            (
                "required",
                is_event && !self.required,
                "with `profile = \"webhook\"`, where an event without its key is always refused",
            ),
            (
                "retry_for",
                self.on_unknown() == tenure_client::OnUnknown::Ask,
                "without `on_unknown = \"retry\"`",
            ),
            ("settle", is_event, "with `profile = \"webhook\"`, where the next try always runs"),
            ("random_keys", is_event, "with `profile = \"webhook\"`, whose keys have no owner"),
            (
                "hosts_are_tenants",
                is_event,
                "with `profile = \"webhook\"`, whose keys have no owner",
            ),
            ("frees_key", is_event, "with `profile = \"webhook\"`, where the next try always runs"),
            ("settle", self.on_unknown == OnUnknown::Retry, "with `on_unknown = \"retry\"`"),
            (
                "ignore_fields",
                is_event && has_field,
                "with `profile = \"webhook\"`, which only compares the key",
            ),
            (
                "pass_key",
                self.pass_key && matches!(self.key, KeyLocation::Body(_)),
                "where the key is in the body",
            ),
            (
                "key_retention",
                self.key_retention < self.retention,
                "where it is shorter than `retention`",
            ),
        ];
        for (name, is_cancelled, reason) in conflicts {
            if is_cancelled && given.contains_key(name) {
                return no_effect(name, reason);
            }
        }
        Ok(())
    }

    /// Whether this route identifies callers by a name that stays the same across retries.
    pub(crate) fn names_callers(&self) -> bool {
        match self.caller {
            Some(CallerSource::Header(_) | CallerSource::Check(_)) => true,
            Some(CallerSource::Cookie(_)) => false,
            None => self.profile == Profile::Webhook,
        }
    }
}

/// A preset for which responses are stored and whether a retry waits, modelled on known services.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub enum Profile {
    /// Stores every response, unless it means that nothing was done. A retry waits for the first
    /// request.
    #[serde(rename = "standard")]
    Standard,
    /// Follows the IETF draft: a retry is refused while the first request is running.
    #[serde(rename = "ietf")]
    Ietf,
    /// Behaves like Stripe: 500 is stored too.
    #[serde(rename = "stripe")]
    Stripe,
    /// Only stores 2xx.
    #[serde(rename = "2xx")]
    SuccessOnly,
    /// For events from a provider, which sends each event until it gets 2xx. Only 2xx is stored,
    /// and after any other outcome the next attempt runs. A repeated event gets the stored
    /// response, even with other credentials.
    #[serde(rename = "webhook")]
    Webhook,
}

/// A response with which the application says that it has done nothing.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "toml::Value")]
pub enum FreeingResponse {
    /// Any response with this status.
    Status(u16),
    /// A redirect to this URL, or to this path on the request's host.
    Redirect(String),
}

impl TryFrom<toml::Value> for FreeingResponse {
    type Error = String;

    fn try_from(value: toml::Value) -> Result<Self, String> {
        let is_target = |text: &str| {
            let is_url = |url: http::Uri| {
                (url.scheme().is_some() && text.ends_with(url.path())) || text.starts_with('/')
            };
            text.parse().is_ok_and(is_url) && !text.contains(['?', '#', '*'])
        };
        match value {
            toml::Value::Integer(status @ 300..=599) => Ok(Self::Status(status as u16)),
            toml::Value::String(target) if is_target(&target) => Ok(Self::Redirect(target)),
            other => Err(format!(
                "{other} cannot free a key: write a status from 300 to 599 without quotes, or the \
                 exact target of a redirect without its query, such as \"/accounts/login/\""
            )),
        }
    }
}

/// Which part of a response is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Store {
    /// The whole response.
    #[serde(rename = "answer")]
    Response,
    /// Only the status, for routes whose responses are secret.
    Status,
}

/// What to do with a retry if the first request's outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnUnknown {
    /// Refuse the retry until an operator or a hook has settled the outcome.
    Ask,
    /// Run the request again. The application may do the work twice.
    Retry,
}

/// Where to find a request's idempotency key.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum KeyLocation {
    /// The key is in this header.
    Header(HeaderName),
    /// The key is in a JSON body, at this pointer (RFC 6901), or in a form field.
    Body(String),
}

impl TryFrom<String> for KeyLocation {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        if let Some(name) = text.strip_prefix("header:") {
            return header_name(name).map(Self::Header);
        }
        if text.starts_with('/') {
            return check_pointer(&text).map(|()| Self::Body(text));
        }

        // Nearly every header's name has a hyphen, and nearly no field's.
        let is_word = |c: char| c.is_ascii_alphanumeric() || c == '-';
        if text.contains('-') && text.chars().all(is_word) {
            return header_name(&text).map(Self::Header);
        }
        let name = text.rsplit([':', '?']).next().unwrap_or_default().trim();
        let field = name.trim_start_matches(['$', '.']).replace('.', "/");
        Err(format!(
            "`{text}` does not say where the key is: write `/{field}` for a field of the body, or \
             `header:{name}` for a header"
        ))
    }
}

/// Refuses a JSON pointer with a slip, which would find nothing.
fn check_pointer(pointer: &str) -> Result<(), String> {
    let names = pointer.split('/').map(|name| name.trim().trim_start_matches("$."));
    let names = names.filter(|name| !name.is_empty()).map(|name| match name {
        "*" => "0",
        name => name,
    });
    let meant: String = names.flat_map(|name| ["/", name]).collect();
    if pointer == meant {
        return Ok(());
    }

    let meant = if meant.is_empty() { "/id" } else { &meant };
    Err(format!("`{pointer}` names no field: write `{meant}`"))
}

/// How to identify the caller.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum CallerSource {
    /// A header that is set by a proxy in front of the gate.
    Header(HeaderName),
    /// A cookie.
    Cookie(String),
    /// A field in the application's response to the route's `check` request.
    Check(String),
}

impl TryFrom<String> for CallerSource {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.split_once(':') {
            Some(("header", name)) => header_name(name).map(Self::Header),
            Some(("cookie", name)) => {
                let is_token = |c: char| c.is_ascii_graphic() && !"=;,\"".contains(c);
                if name.is_empty() || !name.chars().all(is_token) {
                    return Err(format!(
                        "`{text}` does not name a cookie: write it without spaces, such as \
                         cookie:sessionid"
                    ));
                }
                Ok(Self::Cookie(name.to_owned()))
            }
            Some(("check", pointer)) if pointer.starts_with('/') => {
                check_pointer(pointer).map(|()| Self::Check(pointer.to_owned()))
            }
            _ => Err(format!(
                "`{text}` does not identify a caller: use header:NAME, cookie:NAME or check:/FIELD"
            )),
        }
    }
}

/// A request that checks whether a caller may still read its responses.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Check {
    /// GET or HEAD.
    pub method: Method,
    /// The path with its query.
    pub path: String,
}

impl TryFrom<String> for Check {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let (method, path) = text.split_once(' ').unwrap_or(("GET", &text));
        match method.parse() {
            Ok(method @ (Method::GET | Method::HEAD))
                if path.parse::<http::uri::PathAndQuery>().is_ok() =>
            {
                Ok(Self { method, path: path.to_owned() })
            }
            _ => Err(format!(
                "`{text}` is not a valid check: use GET or HEAD and a path, such as `GET /me`"
            )),
        }
    }
}

/// A pattern for the method and the path of requests. `*` matches any text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Pattern {
    /// `None` matches every method.
    pub(crate) method: Option<Method>,
    /// The text between the stars. An empty list matches every path.
    pub(crate) pieces: Vec<String>,
}

impl TryFrom<String> for Pattern {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let (method, path) = text.split_once(' ').unwrap_or(("*", &text));
        if !path.starts_with('/') && !path.starts_with('*') {
            return Err(format!(
                "`{text}` matches no request: use a method and a path, such as `POST /orders*`"
            ));
        }
        if path.contains(" /") || path.contains(",/") {
            return Err(format!("`{text}` has several paths: give each a `[[route]]` of its own"));
        }
        let meant = meant_path(path);
        if meant != path {
            let meant = text.replacen(path, &meant, 1);
            return Err(format!(
                "`{text}` would match no request: write `{meant}`. Only `*` is a wildcard, and the \
                 query is not compared. Percent-encode a character that the path really has"
            ));
        }

        let method = if method == "*" { None } else { Some(method_of(method)?) };
        Ok(Self { method, pieces: normalize_path(path).split('*').map(str::to_owned).collect() })
    }
}

/// A path without stray spaces and a query, and with `*` for the placeholders of web frameworks and
/// for regular expressions.
fn meant_path(path: &str) -> String {
    let path = path.replace("/?/", "/*/").replace(".*", "*").replace(".+", "*");
    let path = path.split(['?', '#']).next().unwrap_or_default().trim_end().trim_end_matches('$');
    let is_name = |text: &str| text.chars().all(|c| c.is_ascii_alphabetic() || c == '_');
    let segments = path.split('/').map(|segment| {
        let is_placeholder = segment.starts_with([':', '(', '$'])
            || segment.contains(['{', '}', '<', '>', '[', ']', '|', '\\', '^'])
            || ["-:", "_:", ".:", "..."].iter().any(|mark| segment.contains(mark))
            || segment.strip_prefix('*').is_some_and(is_name);
        if is_placeholder { "*".to_owned() } else { segment.replace(char::is_whitespace, "%20") }
    });
    segments.collect::<Vec<_>>().join("/")
}

fn method_of(text: &str) -> Result<Method, String> {
    let is_known = |text: &str| METHODS.contains(&text) || RARE_METHODS.contains(&text);
    let capital = text.to_ascii_uppercase();
    match text.parse() {
        Ok(method) if is_known(text) => Ok(method),
        _ if is_known(&capital) => Err(format!("`{text}` matches no request: write `{capital}`")),
        _ => Err(format!("`{text}` is not a method: use one such as `POST`, or `*` for all")),
    }
}

/// Normalizes a path like most applications: `/a%20b` becomes `/a b`, and `//a` and `/b/../a`
/// become `/a`. Routes use this form, so that clients cannot avoid a route by writing the path
/// differently.
#[must_use]
pub fn normalize_path(path: &str) -> Cow<'_, str> {
    let path = percent_decoded(path);
    if !path.starts_with('/') || (!path.contains("//") && !path.contains("/.")) {
        return path;
    }
    let mut kept = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(kept.pop()),
            _ => kept.push(segment),
        }
    }
    let is_directory = matches!(path.rsplit('/').next(), Some("" | "." | ".."));
    let end = if is_directory && !kept.is_empty() { "/" } else { "" };
    Cow::Owned(format!("/{}{end}", kept.join("/")))
}

impl Pattern {
    /// True if this pattern matches every request that `other` matches.
    fn covers(&self, other: &Self) -> bool {
        let method = self.method.as_ref().or(other.method.as_ref()).unwrap_or(&Method::POST);
        let has_method = self.method.is_none() || self.method == other.method;
        // Match the other pattern's text literally, so that its `*` can only be matched by a `*`.
        has_method && self.captures(method, &other.pieces.join("*")).is_some()
    }

    /// If the request matches, returns the text that each `*` matched. `path` must come from
    /// [`normalize_path`].
    #[must_use]
    pub fn captures<'a>(&self, method: &Method, path: &'a str) -> Option<Vec<&'a str>> {
        if self.method.as_ref().is_some_and(|wanted| wanted != method) {
            return None;
        }
        let [first, middle @ ..] = &self.pieces[..] else { return Some(Vec::new()) };
        let mut rest = path.strip_prefix(first.as_str())?;
        let Some((last, middle)) = middle.split_last() else {
            return rest.is_empty().then(Vec::new);
        };
        let mut stars = Vec::new();
        for piece in middle {
            let at = rest.find(piece.as_str())?;
            stars.push(&rest[..at]);
            rest = &rest[at + piece.len()..];
        }
        stars.push(rest.strip_suffix(last.as_str())?);
        Some(stars)
    }
}

impl Settings {
    /// The default settings, used without a settings file.
    #[must_use]
    pub fn standard() -> Self {
        Self::read("").expect("an empty file is valid")
    }

    /// Reads the text of a file.
    ///
    /// # Errors
    /// What is wrong, and where it is in the file.
    pub fn read(text: &str) -> Result<Self, String> {
        let mut common: toml::Table =
            text.parse().map_err(|error: toml::de::Error| error.to_string())?;

        // Take out the settings of the gate as a whole. The rest are defaults for each route.
        let upstream = match common.remove("upstream") {
            None => None,
            Some(toml::Value::String(upstream)) => Some(upstream),
            Some(_) => {
                return Err(
                    "`upstream` must be a string such as \"http://127.0.0.1:8000\"".to_owned()
                );
            }
        };
        let trusted = common.remove("trusted_proxies").unwrap_or(toml::Value::Array(Vec::new()));
        let trusted: Vec<String> =
            trusted.try_into().map_err(|error| format!("`trusted_proxies`: {error}"))?;
        let trusted_proxies =
            trusted.iter().map(|text| range_of(text)).collect::<Result<_, _>>()?;
        let page = common.remove("documentation").unwrap_or_else(|| DEFAULT_DOCUMENTATION.into());
        let link =
            page.as_str().map(|url| format!("<{url}>; rel=\"describedby\"; type=\"text/html\""));
        let documentation = link
            .and_then(|link| HeaderValue::from_str(&link).ok())
            .ok_or("`documentation` must be a string such as \"https://example.org/keys\"")?;

        let listed = match common.remove("route") {
            None => Vec::new(),
            Some(toml::Value::Array(listed)) => listed,
            Some(_) => return Err("write each route under a line `[[route]]`".to_owned()),
        };
        if common.contains_key("match") {
            return Err(
                "`match` must be in a `[[route]]`: the settings above the first route apply to all \
                 requests".to_owned()
            );
        }

        let routes = parse_routes(listed, &common)?;
        Ok(Self { upstream, trusted_proxies, documentation, routes })
    }

    /// The route for a request, and the text that each `*` in its pattern matched.
    pub(crate) fn route<'a>(&self, method: &Method, path: &'a str) -> (&Arc<Route>, Vec<&'a str>) {
        let found = self
            .routes
            .iter()
            .find_map(|route| Some((route, route.pattern.captures(method, path)?)));
        found.expect("the last route matches every request")
    }
}

/// Parses the listed routes, which inherit from `common`, and adds a last route for all other
/// requests.
fn parse_routes(listed: Vec<toml::Value>, common: &toml::Table) -> Result<Vec<Arc<Route>>, String> {
    let mut routes: Vec<Arc<Route>> = Vec::new();
    for (number, given) in listed.into_iter().enumerate() {
        let wrong = |reason: String| format!("route {}: {}", number + 1, reason.trim_end());
        let toml::Value::Table(given) = given else {
            return Err(wrong("it is not a table".to_owned()));
        };
        if !given.contains_key("match") {
            let reason = "it has no `match`. Move settings for all requests above the first route";
            return Err(wrong(reason.to_owned()));
        }

        let mut merged = common.clone();
        merged.extend(given.clone());
        let mut route = parse_route(merged).map_err(wrong)?;
        route.check_effects(&given).map_err(wrong)?;
        if let Some(first) =
            routes.iter().position(|earlier| earlier.pattern.covers(&route.pattern))
        {
            return Err(wrong(format!(
                "it has no effect, because route {} matches all of its requests",
                first + 1
            )));
        }

        // A route with its own settings for storing keys is not taken for a login.
        let others = ["match", "timeout", "fence", "frees_key", "random_keys", "hosts_are_tenants"];
        if given.keys().any(|name| !others.contains(&name.as_str())) {
            route.ignore_key.get_or_insert(false);
        }
        routes.push(Arc::new(route));
    }

    let default_route = parse_route(common.clone())?;
    default_route.check_effects(common)?;
    routes.push(Arc::new(default_route));
    Ok(routes)
}

/// Parses the settings of one route, and checks their values.
fn parse_route(table: toml::Table) -> Result<Route, String> {
    let route: Route = table
        .try_into()
        .map_err(|error: toml::de::Error| error.to_string().trim().replace('\n', " "))?;

    // Each placeholder in `fence` refers to a star, so none may remain once they are filled in.
    let stars = vec![""; route.pattern.pieces.len().saturating_sub(1)];
    if route.fence.as_ref().is_some_and(|name| fill_in(name, &stars).contains('{')) {
        return Err(format!(
            "`fence` has a number above {}, which is the number of stars in `match`",
            stars.len()
        ));
    }

    // A form may have such a field. Only where a missing key is refused would a slip be noticed.
    if let KeyLocation::Body(pointer) = &route.key
        && pointer.contains(['.', '['])
        && !route.is_key_required()
    {
        let nested = pointer.replace(['.', '['], "/").replace(']', "");
        return Err(format!(
            "`key` names a single field `{}`: write `{nested}` for nested JSON, or set `required = \
             true` if a field really has that name",
            &pointer[1..]
        ));
    }

    for field in route.ignore_fields.iter().filter(|field| !field.starts_with('?')) {
        check_pointer(field).map_err(|reason| format!("`ignore_fields`: {reason}"))?;
    }
    if matches!(route.caller, Some(CallerSource::Check(_))) && route.check.is_none() {
        return Err("`caller` uses the response of `check`: set `check`, too".to_owned());
    }

    let in_range = |time: Duration| (60..=36_525 * 24 * 3_600).contains(&time.as_secs());
    if !in_range(route.retention) || !in_range(route.key_retention) {
        return Err(
            "`retention` and `key_retention` must be from one minute to 100 years".to_owned()
        );
    }
    if route.timeout.is_zero() {
        return Err("`timeout` must be greater than zero".to_owned());
    }

    if let Some(url) = &route.settle {
        crate::upstream::Upstream::new(url).map_err(|reason| format!("`settle`: {reason}"))?;
    }
    Ok(route)
}

/// Replaces `{1}`, `{2}` and so on in a name with the text that each `*` of its route matched.
pub(crate) fn fill_in(name: &str, stars: &[&str]) -> String {
    let numbered = stars.iter().enumerate();
    numbered.fold(name.to_owned(), |name, (number, star)| {
        name.replace(&format!("{{{}}}", number + 1), star)
    })
}

fn range_of(text: &str) -> Result<IpNet, String> {
    let one_address = || text.parse().map(|address: IpAddr| address.to_canonical().into());
    text.parse().or_else(|_| one_address()).map_err(|_| {
        format!("`trusted_proxies`: `{text}` is not an address, or a range such as 203.0.113.0/24")
    })
}

fn header_name(text: &str) -> Result<HeaderName, String> {
    text.parse().map_err(|_| format!("`{text}` is not a valid header name"))
}

fn header_names<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Vec<HeaderName>, D::Error> {
    let names = Vec::<String>::deserialize(from)?;
    names.iter().map(|name| header_name(name).map_err(D::Error::custom)).collect()
}

fn a_key_pattern<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<Regex>, D::Error> {
    let pattern = String::deserialize(from)?;
    let whole = Regex::new(&pattern).and_then(|_| Regex::new(&format!("^(?:{pattern})$")));
    let whole = whole.map_err(|error| D::Error::custom(format!("`{pattern}`: {error}")))?;

    if whole.is_match("") || pattern.starts_with('/') {
        return Err(D::Error::custom(format!(
            "`{pattern}` describes no random keys: give their characters and their length, without \
             slashes, such as \"[A-Za-z0-9_-]{{21}}\""
        )));
    }
    Ok(Some(whole))
}

fn a_duration<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    units::short_duration(&String::deserialize(from)?, 5_000).map_err(D::Error::custom)
}

fn a_long_duration<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    units::long_duration(&String::deserialize(from)?).map_err(D::Error::custom)
}

fn some_duration<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    a_duration(from).map(Some)
}

fn a_retry_period<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    let period =
        units::duration_or_forever(&String::deserialize(from)?).map_err(D::Error::custom)?;
    if period < Duration::from_secs(1) {
        return Err(D::Error::custom("expected at least 1s, or `forever`"));
    }
    Ok(Some(period))
}

fn a_size<'de, D: serde::Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    units::bytes(&String::deserialize(from)?).map_err(D::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_inherits_the_top_level_settings() {
        let text = "profile = \"stripe\"\nretention = \"2h\"\n[[route]]\n\
            match = \"POST /orders/*/pay\"\nwait = \"3s\"\n";
        let settings = Settings::read(text).unwrap();
        let (route, stars) = settings.route(&Method::POST, "/orders/42/pay");
        assert_eq!(
            (route.wait(), route.retention.as_secs(), stars),
            (Duration::from_secs(3), 7_200, vec!["42"])
        );
        let route = settings.route(&Method::PATCH, "/orders/42/pay").0;
        assert_eq!((route.profile, route.wait()), (Profile::Stripe, Duration::ZERO));
    }

    #[test]
    fn patterns_match_as_written() {
        let captures = |pattern: &str, path| {
            Pattern::try_from(pattern.to_owned()).unwrap().captures(&Method::POST, path)
        };
        assert_eq!(captures("* /a", "/a"), Some(vec![]));
        assert_eq!(captures("/a", "/ab"), None);
        assert_eq!(captures("GET /a", "/a"), None);
        assert_eq!(captures("POST /a*", "/a/b"), Some(vec!["/b"]));
        assert_eq!(captures("/a/*/b/*", "/a/1/b/2/3"), Some(vec!["1", "2/3"]));
        assert_eq!(captures("/a*a", "/a"), None);
        assert_eq!(captures("/b%C3%BCro//*", "/büro/1"), Some(vec!["1"]));
        for (path, plain) in [
            ("/reports/%37", "/reports/7"),
            ("//reports/./7", "/reports/7"),
            ("/x/%2e%2e/reports/7", "/reports/7"),
            ("/reports/7/.", "/reports/7/"),
            ("/reports//", "/reports/"),
            ("/..", "/"),
            ("/.well-known/a.", "/.well-known/a."),
        ] {
            assert_eq!(normalize_path(path), plain);
        }
    }

    #[test]
    fn what_can_never_match_is_refused_with_its_right_form() {
        for (setting, wrong, right) in [
            ("match", "POST /webhooks/{shop}", "POST /webhooks/*"),
            ("match", "/orders/:id/pay", "/orders/*/pay"),
            ("match", "POST /orders/<int:id>", "POST /orders/*"),
            ("match", "POST /orders/[id]", "POST /orders/*"),
            ("match", "POST /orders/.*", "POST /orders/*"),
            ("match", "POST /orders ", "POST /orders"),
            ("match", "POST /orders$", "POST /orders"),
            ("match", "POST /hook?shop=1", "POST /hook"),
            ("match", "POST /orders.*", "POST /orders*"),
            ("match", "POST /shops/$shop", "POST /shops/*"),
            ("match", "POST /files/*path", "POST /files/*"),
            ("match", "POST /a/order-:id", "POST /a/*"),
            ("match", "POST /files/...", "POST /files/*"),
            ("match", "POST /files/?/x", "POST /files/*/x"),
            ("key", "id", "/id"),
            ("key", "body:id", "/id"),
            ("key", "Header:X-Id", "header:X-Id"),
            ("key", "/$.id", "/id"),
            ("key", "/data.id", "/data/id"),
            ("key", "/items[0].id", "/items/0/id"),
            ("key", "/items/*/id", "/items/0/id"),
            ("key", "$.data.id", "/data/id"),
            ("key", "/id ", "/id"),
            ("key", "/data/id/", "/data/id"),
            ("key", "Event_Id", "header:Event_Id"),
        ] {
            let route = if setting == "key" { "[[route]]\nmatch = '/a'" } else { "[[route]]" };
            let read = |value| Settings::read(&format!("{route}\n{setting} = '{value}'"));

            let reason = read(wrong).unwrap_err();
            assert!(reason.contains(&format!("`{right}`")), "{reason}");
            assert!(read(right).is_ok(), "{right}");
        }

        for path in
            ["/v1/jobs:cancel", "/odata/%24batch", "/*.json", "/Orders(7)", "/a%20b", "/%7Bx%7D"]
        {
            assert!(Pattern::try_from(path.to_owned()).is_ok(), "{path}");
        }
    }

    #[test]
    fn a_webhook_needs_its_key() {
        let settings = Settings::read("profile = 'webhook'").unwrap();
        let route = settings.route(&Method::POST, "/login").0;

        assert!(route.requires_key(&Method::POST) && !route.is_secret("/login"));
        assert!(!route.requires_key(&Method::GET));
    }

    #[test]
    fn trusted_proxies_are_addresses_or_ranges() {
        let text = "trusted_proxies = ['203.0.113.0/24', '2001:db8::/32', '198.51.100.9']";
        let ranges = Settings::read(text).unwrap().trusted_proxies;
        let trusts = |address: &str| {
            ranges.iter().any(|range| range.contains(&address.parse::<IpAddr>().unwrap()))
        };

        assert!(["203.0.113.77", "2001:db8::7", "198.51.100.9"].into_iter().all(trusts));
        assert!(!["203.0.114.1", "2001:db9::7", "198.51.100.10"].into_iter().any(trusts));
    }

    #[test]
    fn a_login_is_secret_unless_its_route_has_settings() {
        let settings =
            Settings::read("[[route]]\nmatch = \"POST /b/login\"\nkeep_cookies = true\n").unwrap();
        let is_secret = |path| settings.route(&Method::POST, path).0.is_secret(path);

        assert_eq!(["/login", "/b/login", "/"].map(is_secret), [true, false, false]);

        let settings = Settings::read("[[route]]\nmatch = 'POST *'\nfrees_key = [422]").unwrap();
        assert!(settings.route(&Method::POST, "/login").0.is_secret("/login"));
    }

    #[test]
    fn errors_name_the_problem() {
        for (text, wanted) in [
            ("retries = 3", "retries"),
            ("random_keys = '.*'", "describes no random keys"),
            ("random_keys = '/^[a-z]{21}$/'", "without slashes"),
            ("random_keys = 'a)|(b'", "a)|(b"),
            ("frees_key = [200]", "cannot free a key"),
            ("frees_key = ['422']", "without quotes"),
            ("frees_key = ['https://id.test']", "exact target"),
            ("[[route]]\nmatch = \"orders\"", "route 1"),
            ("wait = \"soon\"", "is not a duration"),
            ("caller = \"anyone\"", "header:NAME"),
            ("caller = \"check:/id\"", "set `check`"),
            ("check = \"DELETE /me\"", "GET or HEAD"),
            ("upstream = 8000", "upstream"),
            ("max_body = \"-1\"", "max_body"),
            ("[[route]]\nwait = \"1s\"", "no `match`"),
            ("[[route]]\nmatch = \"/a/*\"\nfence = \"a/{2}\"", "fence"),
            ("timeout = \"0s\"", "timeout"),
            ("timeout = \"30000\"", "30000ms?"),
            ("[[route]]\nmatch = \"POST /a, /b\"", "several paths"),
            ("key_retention = \"90\"", "90d?"),
            ("trusted_proxies = [\"203.0.113.0/33\"]", "203.0.113.0/24"),
            ("ignore_fields = [\"sent_at\"]", "`/sent_at`"),
            ("profile = \"webhook\"\nrequired = false", "required"),
            // Settings without an effect.
            ("match = \"POST /a\"", "match"),
            ("[[route]]\nmatch = \"post /a\"", "`POST`"),
            ("[[route]]\nmatch = \"PSOT /a\"", "`PSOT`"),
            ("[[route]]\nmatch = \"GET /a\"\nrequired = true", "GET"),
            ("[[route]]\nmatch = \"POST /a*\"\n[[route]]\nmatch = \"POST /a/*/b\"", "route 2"),
            ("[[route]]\nmatch = \"/a\"\nignore_key = true\nrequired = true", "required"),
            ("store = \"status\"\nkeep_cookies = true", "keep_cookies"),
            ("profile = \"webhook\"\nignore_fields = [\"/left\"]", "ignore_fields"),
            ("profile = \"webhook\"\non_unknown = \"ask\"", "on_unknown"),
            ("retry_for = \"3d\"", "retry_for"),
            ("retention = \"2h\"\nkey_retention = \"1h\"", "key_retention"),
        ] {
            let reason = Settings::read(text).unwrap_err();
            assert!(reason.contains(wanted), "{text}: {reason}");
        }
    }
}
