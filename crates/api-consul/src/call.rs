//! A request to the Consul API: its parameters, and helpers to read, write and respond.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Response, StatusCode};
use serde_json::Value;
use tenure_http::body::{Body, full};
use tenure_machine::consul::{ConsulOp, ConsulReply, ConsulWrite};
use tenure_runtime::driver::handle::View;
use tenure_runtime::limits::memory_budget::MemoryPermit;
use tenure_runtime::limits::request_budget::{Computed, RequestBudget};
use tenure_runtime::{Consistency, Context};

use crate::api::{self, ConsulApi, ConsulError, retry_during_election, unknown_as_retryable};
use crate::fields::Fields;
use crate::render::{charge_tree, indent};

pub(crate) type HandlerResult = Result<Response<Body>, ConsulError>;

pub(crate) struct Call {
    pub(crate) api: Arc<ConsulApi>,
    /// The context for reads and writes, with the caller's permissions.
    pub(crate) context: Context,
    /// The endpoint's path, without the trailing key or service name, which is in `name`.
    pub(crate) path: &'static str,
    pub(crate) name: String,
    pub(crate) params: Params,
    pub(crate) body: Bytes,
    /// The node of the `tenure agent` that has forwarded the request.
    pub(crate) agent: Option<Box<str>>,
    /// Whether the request's headers reveal a proxy between the caller and this member or agent.
    pub(crate) is_proxied: bool,
    /// Charges what was decoded from the request body to the memory budget until dropped.
    pub(crate) decoded: OnceLock<Option<MemoryPermit>>,
    /// Charges the request body to the memory budget until dropped.
    pub(crate) _permit: Option<MemoryPermit>,
}

impl Call {
    /// A call of the member itself, with all permissions.
    pub(crate) fn own(api: Arc<ConsulApi>) -> Self {
        let context = api.context.clone().into_member();
        Self {
            api,
            context,
            path: "",
            name: String::new(),
            params: Params::of(""),
            body: Bytes::new(),
            agent: None,
            is_proxied: false,
            decoded: OnceLock::new(),
            _permit: None,
        }
    }

    pub(crate) fn is_own(&self) -> bool {
        self.path.is_empty()
    }

    /// The node name of the agent that the caller is connected to.
    pub(crate) fn node(&self) -> Box<str> {
        self.agent.as_ref().unwrap_or(&self.api.node.name).clone()
    }

    /// Returns the name at the end of the URL path. Fails if it is empty.
    pub(crate) fn required_name(&self, label: &str) -> Result<Arc<str>, ConsulError> {
        if self.name.is_empty() {
            Err(ConsulError::bad_request(format!("Missing {label}")))
        } else {
            Ok(self.name.as_str().into())
        }
    }

    pub(crate) async fn fields(&self) -> Result<Fields, ConsulError> {
        self.decode(Fields::of).await
    }

    /// Parses the body as JSON, and converts it with `read`. An empty body is `null`.
    pub(crate) async fn decode<T: Send + 'static>(
        &self,
        read: impl Fn(Value) -> Result<T, ConsulError> + Send + 'static,
    ) -> Result<T, ConsulError> {
        let body = self.body.clone();
        let decode = move |budget: &mut RequestBudget| {
            charge_tree(&body, budget)?;
            let parsed =
                if body.is_empty() { Ok(Value::Null) } else { serde_json::from_slice(&body) };
            read(parsed.map_err(|error| {
                ConsulError::bad_request(format!("Request decode failed: {error}"))
            })?)
        };
        let (decoded, permit) = self.context.compute(decode).await?;
        self.decoded.get_or_init(|| permit);
        Ok(decoded)
    }

    /// The text of the request's filter, which is empty if it has none.
    pub(crate) fn filter(&self) -> Arc<str> {
        self.params.get("filter").unwrap_or_default().into()
    }

    /// The consistency that the request asks for. A member that is further behind than `max_stale`
    /// reads linearizably.
    pub(crate) fn consistency(&self) -> Result<Consistency, ConsulError> {
        let is_stale = self.params.has("stale") || self.params.has("max_stale");
        if is_stale && self.params.has("consistent") {
            return Err(ConsulError::bad_request(
                "Cannot specify ?stale with ?consistent, conflicting semantics.",
            ));
        }
        let is_cached = self.params.has("cached")
            && crate::is_cacheable(self.path)
            && !self.params.has("consistent");
        let is_stale =
            is_stale || is_cached || (self.path == "agent/service/" && self.agent.is_none());
        let max_age_ms = self
            .params
            .duration("max_stale")?
            .map(|max| max.as_millis() as u64)
            .filter(|max| *max > 0);
        let is_recent = |max| self.context.identity.contact().age_ms() <= max;
        Ok(Consistency::stale_if(is_stale && max_age_ms.is_none_or(is_recent)))
    }

    /// Reads the state, and retries during an election.
    pub(crate) async fn query<T: Send + 'static>(
        &self,
        consistency: Consistency,
        read: impl Fn(&View<'_>) -> T + Clone + Send + Sync + 'static,
    ) -> Result<T, ConsulError> {
        self.api.ensure_attached().await?;
        let context = &self.context;
        let attempt =
            async || context.query(consistency, read.clone()).await.map_err(unknown_as_retryable);
        Ok(retry_during_election(context, attempt).await?)
    }

    /// Like `query`, for a read whose cost grows with the size of the state. Keep the permit as
    /// long as the result.
    pub(crate) async fn expensive_query<T: Send + 'static>(
        &self,
        consistency: Consistency,
        read: impl Fn(&View<'_>, &mut RequestBudget) -> Result<T, ConsulError>
        + Clone
        + Send
        + Sync
        + 'static,
    ) -> Result<Computed<T>, ConsulError> {
        self.api.ensure_attached().await?;
        let context = &self.context;
        let read = self.with_budget(read);
        let attempt = async || {
            context.expensive_query(consistency, read.clone()).await.map_err(unknown_as_retryable)
        };
        retry_during_election(context, attempt).await?
    }

    /// Gives a read its budget on the driver's thread.
    pub(crate) fn with_budget<T, F>(
        &self,
        read: F,
    ) -> impl Fn(&View<'_>) -> Result<Computed<T>, ConsulError> + Clone + use<T, F>
    where
        F: Fn(&View<'_>, &mut RequestBudget) -> Result<T, ConsulError> + Clone,
    {
        let connection = self.context.budget.clone();
        move |view: &View<'_>| {
            let mut budget = RequestBudget::on_driver(&connection);
            Ok((read(view, &mut budget)?, budget.into_permit()))
        }
    }

    pub(crate) async fn write_all(&self, write: ConsulWrite) -> Result<ConsulReply, ConsulError> {
        self.api.ensure_attached().await?;
        Ok(api::write(&self.context, write).await??)
    }

    pub(crate) async fn write(&self, op: ConsulOp) -> Result<ConsulReply, ConsulError> {
        self.write_all(ConsulWrite::of(op)).await
    }

    /// Responds with a small JSON value.
    pub(crate) fn reply(&self, value: &Value) -> HandlerResult {
        let text =
            if self.params.has("pretty") { format!("{value:#}\n") } else { value.to_string() };
        Ok(self.respond(Payload::new(JSON, text)))
    }

    /// Responds with what `render` builds within the request's budget. It may be called again.
    pub(crate) async fn render(
        &self,
        mut render: impl FnMut(&mut RequestBudget) -> Result<Payload, ConsulError> + Send + 'static,
    ) -> HandlerResult {
        let is_pretty = self.params.has("pretty");
        let render =
            move |budget: &mut RequestBudget| render(budget)?.indented_if(is_pretty, budget);
        Ok(self.respond(self.context.compute(render).await?.0))
    }

    pub(crate) fn respond(
        &self,
        Payload { status, content_type, body }: Payload,
    ) -> Response<Body> {
        let mut response = Response::new(full(body));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.extend(
            content_type.map(|content_type| (CONTENT_TYPE, HeaderValue::from_static(content_type))),
        );
        if content_type == Some(TEXT) {
            // Prevent browsers from executing a stored value as HTML or script.
            headers.insert("x-content-type-options", HeaderValue::from_static("nosniff"));
            headers.insert("content-security-policy", HeaderValue::from_static("sandbox"));
        }
        response
    }
}

pub(crate) const JSON: &str = "application/json";
pub(crate) const TEXT: &str = "text/plain";

/// A response without its headers.
#[derive(Clone, Hash)]
pub(crate) struct Payload {
    pub(crate) status: StatusCode,
    pub(crate) content_type: Option<&'static str>,
    pub(crate) body: Bytes,
}

impl Payload {
    pub(crate) fn new(content_type: &'static str, body: impl Into<Bytes>) -> Self {
        Self { status: StatusCode::OK, content_type: Some(content_type), body: body.into() }
    }

    pub(crate) fn indented_if(
        self,
        is_pretty: bool,
        budget: &mut RequestBudget,
    ) -> Result<Self, ConsulError> {
        if is_pretty && self.content_type == Some(JSON) {
            return Ok(Self { status: self.status, ..indent(&self.body, budget)? });
        }
        Ok(self)
    }

    pub(crate) fn empty(status: StatusCode) -> Self {
        Self { status, content_type: None, body: Bytes::new() }
    }
}

/// The parameters of a URL.
#[derive(Clone, Default)]
pub(crate) struct Params(pub(crate) Vec<(String, String)>);

impl Params {
    pub(crate) fn of(query: &str) -> Self {
        Self(form_urlencoded::parse(query.as_bytes()).into_owned().collect())
    }

    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    pub(crate) fn get<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.all(name).next()
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    pub(crate) fn number(&self, name: &str) -> Result<Option<u64>, ConsulError> {
        let invalid = |_| ConsulError::bad_request(format!("Invalid {name}: it must be a number"));
        self.get(name).map(|text| text.parse().map_err(invalid)).transpose()
    }

    pub(crate) fn duration(&self, name: &str) -> Result<Option<std::time::Duration>, ConsulError> {
        self.get(name)
            .filter(|text| !text.is_empty())
            .map(|text| crate::fields::duration(name, text))
            .transpose()
    }

    /// Parses a boolean parameter. A parameter without a value is true.
    pub(crate) fn flag(&self, name: &str) -> Result<bool, ConsulError> {
        match self.get(name).map(str::to_ascii_lowercase).as_deref() {
            None | Some("0" | "f" | "false") => Ok(false),
            Some("" | "1" | "t" | "true") => Ok(true),
            Some(_) => Err(ConsulError::bad_request(format!(
                "Invalid value for ?{name}: use true or false"
            ))),
        }
    }
}

impl ConsulApi {
    /// Refuses a request for another datacenter, namespace, partition or peer.
    pub(crate) fn check_scope(&self, params: &Params) -> Result<(), ConsulError> {
        self.check_datacenter(params.get("dc").unwrap_or_default())?;
        let is_named =
            |name: &&str| params.get(name).is_some_and(|value| !["", "default"].contains(&value));
        match ["ns", "partition", "peer"].into_iter().find(is_named) {
            Some(name) => Err(ConsulError::bad_request(format!(
                "Invalid query parameter: \"{name}\" is not supported by Tenure"
            ))),
            None => Ok(()),
        }
    }

    pub(crate) fn check_datacenter(&self, name: &str) -> Result<(), ConsulError> {
        if name.is_empty() || name.eq_ignore_ascii_case(&self.datacenter) {
            return Ok(());
        }
        Err(ConsulError::internal(format!(
            "No path to datacenter: this is {}, the only one",
            self.datacenter
        )))
    }
}
