//! One request of a client of Consul: its parameters, and the ways to answer it.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Response, StatusCode};
use serde_json::Value;
use tenure_machine::consul::{Op, Reply, Write};

use super::door::{self, Consul, Problem, patiently, repeatable};
use super::fields::Fields;
use super::filter::Filter;
use crate::Context;
use crate::core::handle::View;
use crate::doors::http::body::{Body, full};
use crate::limits::account::{Held, Share};

pub(super) type Answer = Result<Response<Body>, Problem>;

pub(super) struct Call {
    pub(super) door: Arc<Consul>,
    /// Acts with the rights of the caller.
    pub(super) context: Context,
    /// The path of the endpoint, and the name after it.
    pub(super) path: &'static str,
    pub(super) name: String,
    pub(super) params: Params,
    pub(super) body: Bytes,
    /// The node of the `tenure agent` that has forwarded the request.
    pub(super) agent: Option<Box<str>>,
    pub(super) share: Arc<Share>,
    /// The memory of the body.
    pub(super) _held: Option<Held>,
}

impl Call {
    /// The node whose agent the caller talks to.
    pub(super) fn node(&self) -> Box<str> {
        self.agent.as_ref().unwrap_or(&self.door.node.name).clone()
    }

    /// The name at the end of the path, which must not be empty.
    pub(super) fn named(&self, what: &str) -> Result<Arc<str>, Problem> {
        if self.name.is_empty() { Err(Problem::bad(format!("Missing {what}"))) } else { Ok(self.name.as_str().into()) }
    }

    pub(super) fn fields(&self) -> Result<Fields, Problem> {
        Fields::of(self.json()?)
    }

    /// An empty body is `null`.
    pub(super) fn json(&self) -> Result<Value, Problem> {
        if self.body.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&self.body).map_err(|error| Problem::bad(format!("Request decode failed: {error}")))
    }

    pub(super) fn filter(&self) -> Result<Filter, Problem> {
        Filter::parse(self.params.get("filter").unwrap_or_default())
    }

    /// Whether the member may answer from its own state, which may be old.
    pub(super) fn is_stale(&self) -> Result<bool, Problem> {
        let is_stale = self.params.has("stale") || self.params.has("max_stale");
        if is_stale && self.params.has("consistent") {
            return Err(Problem::bad("Cannot specify ?stale with ?consistent, conflicting semantics."));
        }
        let max_age_ms = self.params.duration("max_stale")?.map(|max| max.as_millis() as u64).filter(|max| *max > 0);
        Ok(is_stale && max_age_ms.is_none_or(|max| self.context.identity.contact().age_ms() <= max))
    }

    /// Reads the state. A read whose cost depends on the state `is_heavy`.
    pub(super) async fn query<T: Send + 'static>(
        &self,
        (is_stale, is_heavy): (bool, bool),
        look: impl Fn(&View<'_>) -> T + Clone + Send + Sync + 'static,
    ) -> Result<T, Problem> {
        self.door.attached().await?;
        let context = &self.context;
        let attempt = async || match is_heavy {
            true => context.heavy_query(is_stale, look.clone()).await.map_err(repeatable),
            false => context.query(is_stale, look.clone()).await.map_err(repeatable),
        };
        Ok(patiently(context, attempt).await?)
    }

    pub(super) async fn write_all(&self, write: Write) -> Result<Reply, Problem> {
        self.door.attached().await?;
        Ok(door::write(&self.context, write).await??)
    }

    pub(super) async fn write(&self, op: Op) -> Result<Reply, Problem> {
        self.write_all(Write::of(op)).await
    }

    /// Answers with JSON.
    pub(super) fn reply(&self, value: &Value) -> Answer {
        Ok(self.respond(Page::json(value)))
    }

    pub(super) fn respond(&self, Page { status, kind, mut body }: Page) -> Response<Body> {
        if kind == Some(JSON)
            && self.params.has("pretty")
            && let Ok(value) = serde_json::from_slice::<Value>(&body)
        {
            body = format!("{value:#}\n").into();
        }
        let mut response = Response::new(full(body));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.extend(kind.map(|kind| (CONTENT_TYPE, HeaderValue::from_static(kind))));
        if kind == Some(TEXT) {
            // A browser must not run what a client has stored.
            headers.insert("x-content-type-options", HeaderValue::from_static("nosniff"));
            headers.insert("content-security-policy", HeaderValue::from_static("sandbox"));
        }
        response
    }
}

pub(super) const JSON: &str = "application/json";
pub(super) const TEXT: &str = "text/plain";

/// A response without its headers.
#[derive(Hash)]
pub(super) struct Page {
    pub(super) status: StatusCode,
    pub(super) kind: Option<&'static str>,
    pub(super) body: Bytes,
}

impl Page {
    pub(super) fn new(kind: &'static str, body: impl Into<Bytes>) -> Self {
        Self { status: StatusCode::OK, kind: Some(kind), body: body.into() }
    }

    pub(super) fn json(value: &Value) -> Self {
        Self::new(JSON, value.to_string())
    }

    pub(super) fn empty(status: StatusCode) -> Self {
        Self { status, kind: None, body: Bytes::new() }
    }
}

/// The parameters of a URL.
#[derive(Clone, Default)]
pub(super) struct Params(pub(super) Vec<(String, String)>);

impl Params {
    pub(super) fn of(query: &str) -> Self {
        Self(form_urlencoded::parse(query.as_bytes()).into_owned().collect())
    }

    pub(super) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    pub(super) fn get<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.all(name).next()
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    pub(super) fn number(&self, name: &str) -> Result<Option<u64>, Problem> {
        let wrong = |_| Problem::bad(format!("Invalid {name}: it must be a number"));
        self.get(name).map(|text| text.parse().map_err(wrong)).transpose()
    }

    pub(super) fn duration(&self, name: &str) -> Result<Option<std::time::Duration>, Problem> {
        self.get(name).filter(|text| !text.is_empty()).map(|text| super::fields::duration(name, text)).transpose()
    }

    /// A switch without a value is on.
    pub(super) fn flag(&self, name: &str) -> Result<bool, Problem> {
        match self.get(name).map(str::to_ascii_lowercase).as_deref() {
            None | Some("0" | "f" | "false") => Ok(false),
            Some("" | "1" | "t" | "true") => Ok(true),
            Some(_) => Err(Problem::bad(format!("Invalid value for ?{name}: use true or false"))),
        }
    }
}

impl Consul {
    /// Refuses a request for another datacenter, namespace, partition or peer.
    pub(super) fn check_scope(&self, params: &Params) -> Result<(), Problem> {
        self.check_datacenter(params.get("dc").unwrap_or_default())?;
        let is_named = |name: &&str| params.get(name).is_some_and(|value| !["", "default"].contains(&value));
        match ["ns", "partition", "peer"].into_iter().find(is_named) {
            Some(name) => Err(Problem::bad(format!("Invalid query parameter: \"{name}\" is not supported by Tenure"))),
            None => Ok(()),
        }
    }

    pub(super) fn check_datacenter(&self, name: &str) -> Result<(), Problem> {
        match name.is_empty() || name.eq_ignore_ascii_case(&self.datacenter) {
            true => Ok(()),
            false => Err(Problem::failed(format!("No path to datacenter: this is {}, the only one", self.datacenter))),
        }
    }
}
