//! Keeps a gate from losing its keys through its own settings.
//!
//! Some settings, such as `caller`, decide a request's scope. After a change, the gate would not
//! find the earlier keys, and their retries would run again. So each service stores those settings,
//! and a gate compares them with its own before it uses any key. The first gate of a service
//! instead looks for keys under its application's address, which is the default name.
//!
//! The settings are finished idempotency records, whose keys count from 1. So the permissions to
//! read and write the service's keys cover them, and of two gates that store the same number, one
//! loses.
//!
//! # Limits
//!
//! Gates of release 0.2.0 have stored no settings, so the first start of a later one accepts any. A
//! scope of more than 1,024 bytes is a digest, which shows no service. A running gate does not
//! notice that another has changed a route which had no keys yet.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use http::Method;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tenure_client::http::scope;
use tenure_client::{Client, Code, Error, Idempotent, StoredResult, v1};

use crate::config::{CallerSource, Pattern, Profile, Route, Settings, normalize_path};
use crate::keyed::{SCOPE_PREFIX, is_second_record};
use crate::logins::is_login;

const FOREVER: Duration = Duration::from_hours(100 * 365 * 24);

/// A change that would hide kept keys.
#[derive(Debug)]
pub struct ScopeChange {
    /// What has changed, and what could run again.
    pub reason: String,
    /// How to keep the keys.
    pub remedy: String,
    /// Names this change, and no later one.
    pub id: String,
}

/// Compares a gate's settings with those under which its service's keys are stored.
#[derive(Debug)]
pub struct ScopeCheck {
    client: Client,
    service: String,
    /// The application's address, which was the default name in release 0.1.0.
    address: String,
    routes: Vec<RouteScope>,
}

/// The settings of a route that are part of its scopes. This is a stored format.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RouteScope {
    method: Option<String>,
    path: Vec<String>,
    caller: Option<String>,
    scope_headers: Vec<String>,
    is_webhook: bool,
    // These two decide the content's digest, which is the scope of a caller without a name.
    ignore_fields: BTreeSet<String>,
    stores_logins: Option<bool>,
}

impl ScopeCheck {
    /// `address` is the application's host and port.
    #[must_use]
    pub fn new(client: &Client, service: &str, address: &str, settings: &Settings) -> Self {
        Self {
            client: client.clone(),
            service: service.to_owned(),
            address: address.to_owned(),
            routes: settings.routes.iter().map(|route| RouteScope::of(route)).collect(),
        }
    }

    /// Returns the change that the gate must refuse. Otherwise, stores the gate's settings.
    /// `accepted` has the ids of the changes that the operator has accepted.
    ///
    /// # Errors
    /// The server cannot be used at present, so try again.
    pub async fn run(&self, accepted: &[String]) -> Result<Option<ScopeChange>, Error> {
        let mut number = 0;
        loop {
            let (newest, stored) = self.newest_settings(number).await?;
            let change = match &stored {
                Some(stored) if *stored == self.routes => return Ok(None),
                Some(stored) => self.change_of_routes(newest, stored).await?,
                None => self.change_of_name().await?,
            };
            if let Some(change) = change.filter(|change| !accepted.contains(&change.id)) {
                return Ok(Some(change));
            }

            // The next round reads this back, because another gate may have been faster.
            let settings = serde_json::to_vec(&self.routes).expect("the settings are plain data");
            self.history().store(newest + 1, StoredResult::new(settings)).await?;
            number = newest + 1;
        }
    }

    fn history(&self) -> Idempotent {
        self.client.idempotent(prefix_of(&self.service) + "settings").retention(FOREVER)
    }

    /// The number of the newest settings, or zero, with their routes. `from` is known to exist.
    async fn newest_settings(&self, from: u64) -> Result<(u64, Option<Vec<RouteScope>>), Error> {
        let mut newest = (0, None);
        for number in from.max(1).. {
            match self.history().get(&number.to_string()).await {
                Ok(record) => {
                    let body = record.result.unwrap_or_default().body;
                    newest = (number, serde_json::from_str(&body).ok());
                }
                Err(error) if error.code() == Some(Code::NotFound) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(newest)
    }

    async fn change_of_routes(
        &self,
        number: u64,
        stored: &[RouteScope],
    ) -> Result<Option<ScopeChange>, Error> {
        let prefix = prefix_of(&self.service);
        let mut examples = BTreeMap::new();
        self.scan(|scope| {
            let mut words = scope.strip_prefix(&prefix)?.rsplit(' ');
            let (path, method) = (words.next()?, words.next()?.parse().ok()?);
            let path = normalize_path(path.split("?sha256:").next()?);

            let (old, new) = (find(stored, &method, &path)?, find(&self.routes, &method, &path)?);
            for difference in old.differences(new, &path) {
                examples
                    .entry(difference)
                    .or_insert_with(|| format!("{method} {}", path.escape_debug()));
            }
            None
        })
        .await?;

        let changes = examples.iter().map(|(change, request)| format!("{change} for `{request}`"));
        let changes = Vec::from_iter(changes).join(", and ");
        Ok((!examples.is_empty()).then(|| ScopeChange {
            reason: format!(
                "{changes}. The gate would not find the kept keys of such requests, so their retries \
                 would run again"
            ),
            remedy: "restore the old settings".to_owned(),
            id: id_of(&(&self.service, number, &self.routes)),
        }))
    }

    async fn change_of_name(&self) -> Result<Option<ScopeChange>, Error> {
        let Self { service, address, .. } = self;
        let (own, old) = (prefix_of(service), prefix_of(address));
        let (mut has_own_keys, mut has_old_keys) = (own == old, false);
        if !has_own_keys {
            self.scan(|scope| {
                has_own_keys = scope.starts_with(&own);
                has_old_keys |= scope.starts_with(&old);
                has_own_keys.then_some(())
            })
            .await?;
        }

        Ok((has_old_keys && !has_own_keys).then(|| ScopeChange {
            reason: format!(
                "the cluster has keys of the service `{address}`, but none of `{service}`, so the \
                 retries of those requests would run again"
            ),
            remedy: format!("start with `--service {address}`"),
            id: id_of(&(address, service)),
        }))
    }

    /// Passes the scope of each request that a gate has stored to `visit`, until that returns
    /// something.
    async fn scan(&self, mut visit: impl FnMut(&str) -> Option<()>) -> Result<(), Error> {
        let mut list = v1::IdempotencyListRequest {
            all_scopes: true,
            limit: Some(1_000),
            ..Default::default()
        };
        loop {
            let page = self.client.read(list.clone()).await?;
            let mut requests = page.records.iter().filter(|record| !is_second_record(record));
            if requests.any(|record| visit(&record.scope).is_some()) || page.next.is_empty() {
                return Ok(());
            }
            list.after = page.next;
        }
    }
}

impl RouteScope {
    fn of(route: &Route) -> Self {
        Self {
            method: route.pattern.method.as_ref().map(Method::to_string),
            path: route.pattern.pieces.clone(),
            caller: route.caller.as_ref().map(|source| match source {
                CallerSource::Header(name) => format!("header:{name}"),
                CallerSource::Cookie(name) => format!("cookie:{name}"),
                CallerSource::Check(pointer) => format!("check:{pointer}"),
            }),
            scope_headers: route.scope_headers.iter().map(ToString::to_string).collect(),
            is_webhook: route.profile == Profile::Webhook,
            ignore_fields: route.ignore_fields.iter().cloned().collect(),
            stores_logins: route.stores_logins(),
        }
    }

    /// Describes each setting that differs for requests to this path.
    fn differences(&self, new: &Self, path: &str) -> impl Iterator<Item = String> + use<> {
        let caller =
            |it: &Self| it.caller.as_ref().map_or("none".to_owned(), |it| format!("{it:?}"));
        let headers = |it: &Self| format!("{:?}", it.scope_headers);
        let profile = |it: &Self| if it.is_webhook { "webhook" } else { "another" }.to_owned();
        let fields = |it: &Self| format!("{:?}", Vec::from_iter(&it.ignore_fields));
        let settings = [
            ("caller", caller(self), caller(new)),
            ("scope_headers", headers(self), headers(new)),
            ("profile", profile(self), profile(new)),
            ("ignore_fields", fields(self), fields(new)),
        ];
        let changed = settings.into_iter().filter(|(_, old, new)| old != new);

        let login = match (self.stores_logins, new.stores_logins) {
            (Some(false), Some(true)) => Some("the content of a login is now stored"),
            (Some(true), Some(false)) => Some("the content of a login is no longer stored"),
            _ => None,
        };

        changed
            .map(|(name, old, new)| format!("`{name}` has changed from {old} to {new}"))
            .chain(login.filter(|_| is_login(path)).map(str::to_owned))
    }
}

fn find<'a>(routes: &'a [RouteScope], method: &Method, path: &str) -> Option<&'a RouteScope> {
    routes.iter().find(|route| {
        let pattern = Pattern {
            method: route.method.as_ref().and_then(|method| method.parse().ok()),
            pieces: route.path.clone(),
        };
        pattern.captures(method, path).is_some()
    })
}

/// How the scopes of a service begin.
fn prefix_of(service: &str) -> String {
    format!("{SCOPE_PREFIX}{} ", scope(service, "", "", "").trim_end())
}

fn id_of(change: &impl Serialize) -> String {
    let change = serde_json::to_vec(change).expect("a change is plain data");
    hex::encode(&Sha256::digest(change)[..4])
}
