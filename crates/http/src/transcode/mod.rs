//! JSON over HTTP: `/v3/*` like etcd's gateway, and `/v1/*` for the native API.
//!
//! A JSON call runs the same method as a gRPC call. The paths come from the `google.api.http`
//! annotations in the descriptors, and `json` converts the messages. Bodies have the same limits as
//! gRPC messages, in size and in time.
//!
//! - `/v3` behaves like etcd 3.7: it ignores unknown fields, returns errors as `{"code","message"}`
//!   and streams as one JSON object per line.
//! - `/v1` is strict: it refuses unknown and duplicate fields, and a body or parameters that the
//!   call does not use. Errors are problem+json with facts. `json` describes the responses.
//!
//! The order of fields and the whitespace may change: compare parsed JSON.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method as Verb, Request, Response, StatusCode};
use prost::Message as _;
use prost_reflect::{DynamicMessage, MethodDescriptor, ReflectMessage, Value};
use tenure_runtime::call::{
    Code, Encoding, Method, RequestMetadata, Status, UnaryFn, UnaryResponse, reserve_for_request,
    response_not_sent, too_slow,
};
use tenure_runtime::limits::memory_budget::{self, ConnectionBudget, MemoryPermit};
use tenure_runtime::limits::offload::{self, LARGE_BYTES, LARGE_REQUEST_BYTES, try_offload};
use tenure_runtime::listener::ClientInfo;

use self::batch::BatchCall;
use self::problem::{invalid_body, problem_response, problem_response_as};
use self::stream::{StreamRequests, stream_response};
use crate::body::{Body, full, percent_decode, read_whole};
use crate::json::{self, MessageLayout};
use crate::server::ServerState;

pub mod batch;
mod chunked;
mod conditions;
mod etcd_json;
mod fields;
pub mod problem;
mod stream;

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
const IDEMPOTENT_REPLAYED: HeaderName = HeaderName::from_static("idempotent-replayed");
/// The headers that set a field of the request.
static FIELD_HEADERS: [HeaderName; 4] =
    [IDEMPOTENCY_KEY, LAST_EVENT_ID, header::IF_MATCH, header::IF_NONE_MATCH];

/// The requests that assign a piece of work to one of several callers, each with the field that
/// names the work.
const WORK_ASSIGNING_CALLS: &[(&str, &str)] = &[
    ("tenure.v1.IdempotencyBeginRequest", "key"),
    ("tenure.v1.IdempotencyOnceRequest", "key"),
    ("tenure.v1.ReserveRequest", "key"),
];

/// An older prefix for `/v3` that etcd still accepts.
const BETA: &str = "/v3beta/";

/// The limit for a JSON body is this multiple of the limit for its message, because of base64,
/// escapes and field names.
const JSON_FACTOR: usize = 3;

/// The HTTP bindings of all methods.
#[derive(Default)]
pub struct Transcoder {
    rules: Vec<HttpRule>,
    /// Rules without variables, by path.
    literal: HashMap<String, Vec<usize>>,
    /// Indexes of the rules whose paths have variables, in proto file order.
    variable: Vec<usize>,
}

/// One HTTP binding of one method.
pub(crate) struct HttpRule {
    pub(crate) verb: Verb,
    pub(crate) template: PathTemplate,
    /// True if the body is the request message. Otherwise its fields are in the query.
    pub(crate) has_body: bool,
    pub(crate) method: MethodDescriptor,
    input: &'static MessageLayout,
    output: &'static MessageLayout,
    /// The path of the method in the router.
    pub(crate) grpc_path: String,
    encoding: Encoding,
}

impl HttpRule {
    /// Whether the method only reads. Every change in the native API has a `request` id field.
    fn is_read(&self) -> bool {
        !self.input.has("request")
    }
}

enum RouteMatch<'t> {
    HttpRule(&'t HttpRule, Vec<(String, String)>),
    /// The path exists, but only with these verbs.
    OtherVerbs(Vec<&'t Verb>),
    NoMatch,
}

impl Transcoder {
    pub(crate) fn new() -> Self {
        let pool = json::descriptors();
        let http =
            pool.get_extension_by_name("google.api.http").expect("the proto files import it");

        let mut transcoder = Self::default();
        for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
            let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
            let options = method.options();
            if !options.has_extension(&http) {
                continue;
            }
            if let Value::Message(rule) = options.get_extension(&http).as_ref() {
                transcoder.add(&method, &path, rule);
                let more = rule.get_field_by_name("additional_bindings");
                for binding in more.as_deref().and_then(Value::as_list).unwrap_or_default() {
                    if let Value::Message(rule) = binding {
                        transcoder.add(&method, &path, rule);
                    }
                }
            }
        }
        transcoder
    }

    /// Adds the route of a `google.api.http` annotation. `path` is the method's gRPC path.
    fn add(&mut self, method: &MethodDescriptor, path: &str, rule: &DynamicMessage) {
        let verbs = [
            ("get", Verb::GET),
            ("put", Verb::PUT),
            ("post", Verb::POST),
            ("delete", Verb::DELETE),
        ];
        let text = |name: &str| {
            rule.get_field_by_name(name)
                .and_then(|value| value.as_str().map(str::to_owned))
                .unwrap_or_default()
        };

        // The annotation has a field for each verb, and one of them holds the path template.
        let Some((verb, template)) = verbs
            .into_iter()
            .map(|(name, verb)| (verb, text(name)))
            .find(|(_, template)| !template.is_empty())
        else {
            return;
        };

        // A path without variables can be looked up directly.
        let template = PathTemplate::parse(&template);
        let index = self.rules.len();
        match template.as_literal() {
            Some(path) => self.literal.entry(path).or_default().push(index),
            None => self.variable.push(index),
        }

        let encoding = if template.text.starts_with("/v3/") {
            Encoding::EtcdJson
        } else {
            Encoding::NativeJson
        };
        self.rules.push(HttpRule {
            verb,
            template,
            has_body: text("body") == "*",
            method: method.clone(),
            input: MessageLayout::named(method.input().full_name()),
            output: MessageLayout::named(method.output().full_name()),
            grpc_path: path.to_owned(),
            encoding,
        });
    }

    pub(crate) fn rules(&self) -> &[HttpRule] {
        &self.rules
    }

    fn find(&self, verb: &Verb, path: &str) -> RouteMatch<'_> {
        let literal = self
            .literal
            .get(path)
            .into_iter()
            .flatten()
            .map(|index| (&self.rules[*index], Vec::new()));
        let variable = self.variable.iter().filter_map(|index| {
            let rule = &self.rules[*index];
            Some((rule, rule.template.matches(path)?))
        });
        let mut others = Vec::new();
        for (rule, variables) in literal.chain(variable) {
            if rule.verb == *verb {
                return RouteMatch::HttpRule(rule, variables);
            }
            others.push(&rule.verb);
        }
        if others.is_empty() { RouteMatch::NoMatch } else { RouteMatch::OtherVerbs(others) }
    }
}

/// Whether `path` belongs to one of the JSON APIs.
pub(crate) fn is_json_path(path: &str) -> bool {
    path.starts_with("/v1/") || path == "/v3" || path.starts_with("/v3/") || path.starts_with(BETA)
}

/// A path with variables, such as `/v1/locks/{name=**}`. A variable matches one segment, or with
/// `**` the rest of the path.
#[derive(Debug)]
pub(crate) struct PathTemplate {
    pub(crate) text: String,
    segments: Vec<Segment>,
}

#[derive(Debug, PartialEq)]
enum Segment {
    Literal(String),
    One(String),
    Rest(String),
}

impl PathTemplate {
    fn parse(text: &str) -> Self {
        let segment =
            |part: &str| match part.strip_prefix('{').and_then(|part| part.strip_suffix('}')) {
                None => Segment::Literal(part.to_owned()),
                Some(variable) => match variable.split_once('=') {
                    Some((name, "**")) => Segment::Rest(name.to_owned()),
                    Some((name, _)) => Segment::One(name.to_owned()),
                    None => Segment::One(variable.to_owned()),
                },
            };
        Self {
            text: text.to_owned(),
            segments: text.trim_start_matches('/').split('/').map(segment).collect(),
        }
    }

    fn as_literal(&self) -> Option<String> {
        let is_literal = self.segments.iter().all(|segment| matches!(segment, Segment::Literal(_)));
        is_literal.then(|| self.text.clone())
    }

    /// The variables with their raw values, which are still percent-encoded.
    fn matches(&self, path: &str) -> Option<Vec<(String, String)>> {
        let mut variables = Vec::new();
        let mut rest = Some(path.strip_prefix('/')?);
        for segment in &self.segments {
            if let Segment::Rest(name) = segment {
                variables.push((name.clone(), rest?.to_owned()));
                return Some(variables);
            }
            let (part, left) = match rest?.split_once('/') {
                Some((part, left)) => (part, Some(left)),
                None => (rest?, None),
            };
            match segment {
                Segment::Literal(text) if text == part => {}
                Segment::One(name) if !part.is_empty() => {
                    variables.push((name.clone(), part.to_owned()))
                }
                _ => return None,
            }
            rest = left;
        }
        rest.is_none().then_some(variables)
    }

    /// The names of the variables, and the path in OpenAPI syntax.
    pub(crate) fn for_openapi(&self) -> (Vec<&str>, String) {
        let mut names = Vec::new();
        let mut path = String::new();
        for segment in &self.segments {
            path.push('/');
            match segment {
                Segment::Literal(text) => path.push_str(text),
                Segment::One(name) | Segment::Rest(name) => {
                    names.push(name.as_str());
                    path.push_str(&format!("{{{name}}}"));
                }
            }
        }
        (names, path)
    }
}

fn encoding_of(path: &str) -> Encoding {
    if path.starts_with("/v3") { Encoding::EtcdJson } else { Encoding::NativeJson }
}

/// The JSON error response for a request that the HTTP server rejects.
pub(crate) fn refuse(path: &str, status: &Status) -> Response<Body> {
    error_response(encoding_of(path), status)
}

/// Serves a JSON call, and formats its error in the style of its API.
pub(crate) async fn serve(
    state: &Arc<ServerState>,
    request: Request<Body>,
    peer: ClientInfo,
) -> Response<Body> {
    let path = match request.uri().path().strip_prefix(BETA) {
        Some(rest) => Cow::Owned(format!("/v3/{rest}")),
        None => Cow::Borrowed(request.uri().path()),
    };
    let encoding = encoding_of(&path);
    let verb = request.method().clone();
    if encoding == Encoding::NativeJson && !may_be_json(request.headers()) {
        return wrong_type();
    }

    if path == batch::PATH {
        // Boxed, so that the future of a single call stays small.
        let result = Box::pin(run_batch(state, request, peer)).await;
        return result.unwrap_or_else(|status| problem_response(&status, state.health.cluster()));
    }

    match state.transcoder().find(&verb, &path) {
        RouteMatch::HttpRule(rule, variables) => {
            match run(state, rule, variables, request, peer).await {
                Ok(response) => response,
                Err(status) if encoding == Encoding::NativeJson => {
                    problem_response(&status, state.health.cluster())
                }
                Err(status) => error_response(encoding, &status),
            }
        }
        RouteMatch::NoMatch => error_response(encoding, &Status::not_found("Not Found")),
        RouteMatch::OtherVerbs(_) if encoding == Encoding::EtcdJson => {
            error_response(encoding, &Status::unimplemented("Method Not Allowed"))
        }
        RouteMatch::OtherVerbs(verbs) => wrong_verb(&verbs),
    }
}

/// Whether `Content-Type` allows a JSON body. `curl -d` sends the form type by default, and
/// browsers send `text/plain` for unknown data, so both are accepted as JSON.
fn may_be_json(headers: &HeaderMap) -> bool {
    let Some(kind) = headers.get(header::CONTENT_TYPE) else { return true };
    let Ok(kind) = kind.to_str() else { return false };
    let kind = kind.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    kind.is_empty()
        || kind.ends_with("/json")
        || kind.ends_with("+json")
        || matches!(
            kind.as_str(),
            "text/plain" | "application/x-www-form-urlencoded" | "application/octet-stream"
        )
}

fn wrong_type() -> Response<Body> {
    let status =
        Status::invalid_argument("the body must be JSON: send `content-type: application/json`");
    let mut response = problem_response_as(&status, 0, Some(StatusCode::UNSUPPORTED_MEDIA_TYPE));
    response.headers_mut().insert(
        HeaderName::from_static("accept-post"),
        HeaderValue::from_static("application/json"),
    );
    response
}

fn wrong_verb(verbs: &[&Verb]) -> Response<Body> {
    let status = Status::unimplemented("Method Not Allowed");
    let mut response = problem_response_as(&status, 0, Some(StatusCode::METHOD_NOT_ALLOWED));
    let head = verbs.contains(&&Verb::GET).then_some("HEAD");
    let allow = verbs.iter().map(|verb| verb.as_str()).chain(head).collect::<Vec<_>>().join(", ");
    if let Ok(allow) = HeaderValue::try_from(allow) {
        response.headers_mut().insert(header::ALLOW, allow);
    }
    response
}

/// Converts a JSON request into its message, and calls the rule's method with it.
async fn run(
    state: &Arc<ServerState>,
    rule: &HttpRule,
    variables: Vec<(String, String)>,
    request: Request<Body>,
    peer: ClientInfo,
) -> Result<Response<Body>, Status> {
    let Some(method) = state.router.find(&rule.grpc_path) else {
        return Err(state.router.unknown(&rule.grpc_path));
    };

    let (head, body) = request.into_parts();
    let wants_events = head.headers.get(header::ACCEPT).is_some_and(|accept| {
        accept.to_str().is_ok_and(|accept| accept.contains("text/event-stream"))
    });
    let call = request_metadata(rule.encoding, head.headers, peer)?;

    // The body of an etcd stream may hold many requests, so it is decoded as it arrives.
    if let Method::Stream(method) = method
        && rule.encoding == Encoding::EtcdJson
    {
        let requests = StreamRequests::of_body(state, rule, body, &call.budget);
        return Ok(stream_response(state, rule, method, call, requests, wants_events).await);
    }

    let max = state.config.message_bytes_max_of(&rule.grpc_path);
    let mut permit = None;
    let Some(body) = read_body(state, body, max * JSON_FACTOR, &call.budget, &mut permit).await?
    else {
        return Ok(request_timeout(state, rule.encoding));
    };

    // Parsing a large body here would hold up the other calls on this thread.
    let read = || request_message(rule, &variables, head.uri.query(), &call.metadata, &body);
    let message = if body.len() > LARGE_REQUEST_BYTES {
        offload::run_blocking_exclusive(read).await?
    } else {
        read()?
    };
    drop(body);
    check_size(message.len(), max)?;
    // From here on, only the encoded message is in memory, not the JSON text.
    reserve_for_request(&mut permit, &call.budget, message.len())?;

    match method {
        Method::Stream(method) => {
            let requests = StreamRequests::one(message);
            Ok(stream_response(state, rule, method, call, requests, wants_events).await)
        }
        Method::Unary(method) => match permit {
            Some(permit) => {
                Box::pin(memory_budget::with_call_permit(
                    permit,
                    unary(state, rule, method, call, message),
                ))
                .await
            }
            None => unary(state, rule, method, call, message).await,
        },
    }
}

/// Serves `/v1/batch`: reads a list of independent calls, and runs them with the batch's headers.
async fn run_batch(
    state: &Arc<ServerState>,
    request: Request<Body>,
    peer: ClientInfo,
) -> Result<Response<Body>, Status> {
    let (head, body) = request.into_parts();
    if head.method != Verb::POST {
        return Ok(wrong_verb(&[&Verb::POST]));
    }
    fields::no_query(head.uri.query())?;
    let for_one_call = [IDEMPOTENCY_KEY, header::IF_MATCH, header::IF_NONE_MATCH];
    if let Some(name) = for_one_call.iter().find(|name| head.headers.contains_key(*name)) {
        return Err(Status::invalid_argument(format!(
            "a batch cannot have `{name}`: set it in the body of each call"
        )));
    }

    let call = request_metadata(Encoding::NativeJson, head.headers, peer)?;
    let mut permit = None;
    let Some(text) =
        read_body(state, body, batch::BODY_BYTES_MAX, &call.budget, &mut permit).await?
    else {
        return Ok(request_timeout(state, Encoding::NativeJson));
    };
    reserve_for_request(&mut permit, &call.budget, text.len())?;

    let parse = || batch::parse(&text);
    let calls = if text.len() > LARGE_REQUEST_BYTES {
        offload::run_blocking_exclusive(parse).await?
    } else {
        parse()?
    };

    let calls = calls.into_iter().map(|one| run_in_batch(state, one, call.clone())).collect();
    let responding = offload::run_call(
        Box::pin(batch::run_all(calls, &call.budget, state.health.cluster())),
        text.len(),
    );
    let replies = match permit {
        Some(permit) => memory_budget::with_call_permit(permit, responding).await,
        None => responding.await,
    };
    Ok(json_response(replies))
}

/// Runs one call of a batch. Returns its response, and whether the call only reads.
async fn run_in_batch(
    state: &Arc<ServerState>,
    one: BatchCall<'_>,
    mut call: RequestMetadata,
) -> Result<(Response<Body>, bool), Status> {
    let verb = one.method.as_deref().map_or(Ok(Verb::POST), str::parse);
    let verb =
        verb.map_err(|_| Status::invalid_argument("`method` must be GET, POST, PUT or DELETE"))?;
    let (path, query) = match one.path.split_once('?') {
        Some((path, query)) => (path, Some(query)),
        None => (&*one.path, None),
    };
    let (rule, variables) = match state.transcoder().find(&verb, path) {
        RouteMatch::HttpRule(rule, variables) if rule.encoding == Encoding::NativeJson => {
            (rule, variables)
        }
        RouteMatch::OtherVerbs(verbs) => return Ok((wrong_verb(&verbs), false)),
        _ => return Err(Status::not_found("Not Found")),
    };

    if let Some(key) = &one.idempotency_key {
        let key = HeaderValue::try_from(key)
            .map_err(|_| Status::invalid_argument("`idempotency_key` is not text"))?;
        call.metadata.insert(IDEMPOTENCY_KEY, key);
    }
    let body = one.body.map_or("", |body| body.get());
    let message = native_request(rule, &variables, query, &call.metadata, body.as_bytes())?;

    let may_wait = batch::may_wait(rule.input, &message);
    let Some(Method::Unary(method)) = state.router.find(&rule.grpc_path).filter(|_| !may_wait)
    else {
        return Err(Status::invalid_argument(
            "a batch cannot have a stream or a call that may wait: send it alone",
        ));
    };

    check_size(message.len(), state.config.message_bytes_max_of(&rule.grpc_path))?;
    let response = unary(state, rule, method, call, message).await?;
    Ok((response, rule.is_read()))
}

fn request_metadata(
    encoding: Encoding,
    metadata: HeaderMap,
    peer: ClientInfo,
) -> Result<RequestMetadata, Status> {
    let deadline = crate::server::deadline(&metadata)?;
    Ok(RequestMetadata { deadline, ..RequestMetadata::from_client(peer, encoding, metadata) })
}

/// Reads a request body. Returns `None` if it did not arrive in time.
async fn read_body(
    state: &ServerState,
    body: Body,
    max: usize,
    budget: &Arc<ConnectionBudget>,
    permit: &mut Option<MemoryPermit>,
) -> Result<Option<Bytes>, Status> {
    match tokio::time::timeout(state.config.request_timeout, read_whole(body, max, budget, permit))
        .await
    {
        Ok(body) => body?.map(Some).map_err(|len| too_large(len, max)),
        Err(_) => Ok(None),
    }
}

/// The response to a request that did not arrive in time.
fn request_timeout(state: &ServerState, encoding: Encoding) -> Response<Body> {
    let timeout = state.config.request_timeout;
    let mut response = match encoding {
        Encoding::NativeJson => {
            problem_response_as(&too_slow(timeout), 0, Some(StatusCode::REQUEST_TIMEOUT))
        }
        _ => error_response(encoding, &too_slow(timeout)),
    };
    *response.status_mut() = StatusCode::REQUEST_TIMEOUT;
    response
}

fn check_size(len: usize, max: usize) -> Result<(), Status> {
    if len > max { Err(too_large(len, max)) } else { Ok(()) }
}

fn too_large(len: usize, max: usize) -> Status {
    Status::new(
        Code::ResourceExhausted,
        format!("grpc: received message larger than max ({len} vs. {max})"),
    )
}

/// The encoded request, from the body or from path and query.
fn request_message(
    rule: &HttpRule,
    variables: &[(String, String)],
    query: Option<&str>,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<Bytes, Status> {
    match rule.encoding {
        Encoding::EtcdJson => etcd_json::whole_message(rule.input, body),
        _ => native_request(rule, variables, query, headers, body),
    }
}

/// Builds the encoded request of a `/v1` call from its body or query, its path and its headers.
fn native_request(
    rule: &HttpRule,
    variables: &[(String, String)],
    query: Option<&str>,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<Bytes, Status> {
    let mut message = if rule.has_body {
        fields::no_query(query)?;
        let message = if is_blank(body) {
            Vec::new()
        } else {
            json::read(rule.input, body).map_err(invalid_body)?
        };

        // Decode the message again only if the path or a header adds to it.
        let is_complete =
            variables.is_empty() && !headers.keys().any(|name| FIELD_HEADERS.contains(name));
        if is_complete {
            return Ok(message.into());
        }
        DynamicMessage::decode(rule.method.input(), Bytes::from(message)).map_err(invalid_body)?
    } else if is_blank(body) {
        fields::from_query(rule.method.input(), query)?
    } else {
        return Err(Status::invalid_argument(
            "this call has no body: send its fields as query parameters",
        ));
    };

    for (name, value) in variables {
        fields::set_from_path(&mut message, name, &percent_decode(value))?;
    }
    idempotency_key(&mut message, headers)?;
    last_event_id(&mut message, headers)?;
    conditions::expect(rule, &mut message, headers)?;
    Ok(message.encode_to_vec().into())
}

fn is_blank(body: &[u8]) -> bool {
    body.iter().all(u8::is_ascii_whitespace)
}

/// Uses the header `Idempotency-Key` as the request id, if the message has one.
fn idempotency_key(message: &mut DynamicMessage, headers: &HeaderMap) -> Result<(), Status> {
    let Some(key) = headers.get(IDEMPOTENCY_KEY) else { return Ok(()) };
    let Some(field) = message.descriptor().get_field_by_name("request") else { return Ok(()) };
    let key = key.to_str().map_err(|_| Status::invalid_argument("Idempotency-Key is not text"))?;
    let key = unquoted(key);

    // Some calls assign work, which the request names. That name must not be the request id.
    if is_work_key(message, key) {
        return Err(Status::invalid_argument(
            "Idempotency-Key must identify this call, not the work: two callers with the same key \
             would both do the work. Send a new UUID with each call, or leave it out",
        ));
    }

    // If the body has a request id too, it must be the same UUID.
    let Value::Message(request) = message.get_field_mut(&field) else { return Ok(()) };
    let differs =
        || Status::invalid_argument("Idempotency-Key differs from the request id in the body");
    for other in ["uuid_bytes", "session", "series"] {
        if request.has_field_by_name(other) {
            return Err(differs());
        }
    }
    let digits = |text: &str| text.replace('-', "").to_ascii_lowercase();
    if request.has_field_by_name("uuid")
        && let Some(uuid) = request.get_field_by_name("uuid")
        && uuid.as_str().is_some_and(|uuid| digits(uuid) != digits(key))
    {
        return Err(differs());
    }

    request.set_field_by_name("uuid", Value::String(key.to_owned()));
    Ok(())
}

/// Whether the request id (`key`) is, or is part of, the name of the work that the call assigns. A
/// second caller with that id would get the first response replayed, and so be assigned the same
/// work.
fn is_work_key(message: &DynamicMessage, key: &str) -> bool {
    let kind = message.descriptor();
    let named = WORK_ASSIGNING_CALLS.iter().find(|(name, _)| *name == kind.full_name());
    let work = named.and_then(|(_, field)| message.get_field_by_name(field));
    // A short key may occur in the name by chance, so it only counts if it equals the name.
    let is_in = |work: &str| work == key || (key.len() >= 8 && work.contains(key));
    !key.is_empty() && work.is_some_and(|work| work.as_str().is_some_and(is_in))
}

/// The value of an `Idempotency-Key` header without quotes. The header is a structured field
/// string, so it may be quoted.
pub fn unquoted(key: &str) -> &str {
    key.trim().trim_matches('"')
}

/// Copies the `Last-Event-ID` header, which a browser sends when it reconnects, into `resume`, if
/// the message has that field. The header overrides a `resume` in the URL, which is from before the
/// first event.
fn last_event_id(message: &mut DynamicMessage, headers: &HeaderMap) -> Result<(), Status> {
    let Some(id) = headers.get(LAST_EVENT_ID).filter(|id| !id.is_empty()) else { return Ok(()) };
    let Some(field) = message.descriptor().get_field_by_name("resume") else { return Ok(()) };
    let id = id.to_str().map_err(|_| Status::invalid_argument("Last-Event-ID is not text"))?;
    if field.kind() == prost_reflect::Kind::String {
        message.set_field(&field, Value::String(id.to_owned()));
        // A reconnecting browser repeats the original URL, so drop its outdated `revision`.
        message.clear_field_by_name("revision");
    }
    Ok(())
}

/// Calls a unary method, and converts its reply into a JSON response.
async fn unary(
    state: &Arc<ServerState>,
    rule: &HttpRule,
    method: &UnaryFn,
    call: RequestMetadata,
    message: Bytes,
) -> Result<Response<Body>, Status> {
    let metrics =
        state.calls.get(rule.grpc_path.as_str()).map(|metrics| (metrics, metrics.start()));
    let conditional_headers =
        call.metadata.contains_key(header::IF_NONE_MATCH).then(|| call.metadata.clone());
    let bytes = message.len();
    let result =
        with_deadline(call.deadline, offload::run_call(method(call, message), bytes)).await;
    if let Some((metrics, started_at)) = metrics {
        metrics.end(started_at, result.as_ref().map_or_else(|status| status.code, |_| Code::Ok));
    }

    // Rendering a large reply here would hold up the other calls on this thread.
    let encoded = match result? {
        UnaryResponse::Whole(message) => message,
        UnaryResponse::Chunked(chunked) => return chunked::response(rule, chunked),
    };
    let text = if encoded.len() < LARGE_BYTES {
        to_json(rule.output, &encoded)?
    } else {
        let layout = rule.output;
        let encoded = encoded.clone();
        Box::pin(try_offload(move || to_json(layout, &encoded)))
            .await
            .ok_or_else(response_not_sent)??
    };

    // A caller that already has this version gets no body.
    let is_native = rule.encoding == Encoding::NativeJson;
    let etag = if is_native { conditions::etag(rule, &encoded) } else { None };
    if let Some(etag) = etag
        && rule.verb == Verb::GET
        && conditional_headers
            .is_some_and(|headers| conditions::matches_if_none_match(etag, &headers))
    {
        return Ok(conditions::not_modified(etag));
    }

    let mut response = json_response(text);
    let headers = response.headers_mut();
    if let Some(etag) = etag {
        headers.insert(header::ETAG, conditions::header_value(etag));
    }
    let is_replayed =
        is_native && rule.output.number(&encoded, "header.replayed") == Some(u64::from(true));
    if is_replayed {
        headers.insert(IDEMPOTENT_REPLAYED, HeaderValue::from_static("true"));
    }
    Ok(response)
}

fn json_response(text: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(full(text));
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

async fn with_deadline<T>(
    deadline: Option<tokio::time::Instant>,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    match deadline {
        None => call.await,
        Some(deadline) => tokio::time::timeout_at(deadline, call).await.unwrap_or_else(|_| {
            Err(Status::new(Code::DeadlineExceeded, "context deadline exceeded"))
        }),
    }
}

fn to_json(layout: &MessageLayout, encoded: &[u8]) -> Result<Vec<u8>, Status> {
    json::write(layout, encoded)
        .ok_or_else(|| Status::internal("the response cannot be written as JSON"))
}

fn error_response(encoding: Encoding, status: &Status) -> Response<Body> {
    if encoding == Encoding::NativeJson {
        return problem_response(status, 0);
    }
    let mut response = json_response(etcd_error(status).to_string());
    *response.status_mut() = status.code.http();
    response
}

/// An error as etcd returns it: a `google.rpc.Status` without details.
fn etcd_error(status: &Status) -> serde_json::Value {
    serde_json::json!({ "code": status.code.number(), "message": status.message })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn templates_match_whole_paths() {
        let check = |template: &str, path: &str, expected: Option<&[(&str, &str)]>| {
            let found = PathTemplate::parse(template).matches(path);
            let expected = expected
                .map(|pairs| pairs.iter().map(|(a, b)| ((*a).into(), (*b).into())).collect());
            assert_eq!(found, expected, "{template} against {path}");
        };
        check("/v1/locks:acquire", "/v1/locks:acquire", Some(&[]));
        check("/v1/locks:acquire", "/v1/locks", None);
        check("/v1/locks/{name=**}", "/v1/locks/a/b:c", Some(&[("name", "a/b:c")]));
        check("/v1/locks/{name=**}", "/v1/locks/", Some(&[("name", "")]));
        check("/v1/locks/{name=**}", "/v1/locks", None);
        check("/v1/sessions/{id}", "/v1/sessions/7", Some(&[("id", "7")]));
        check("/v1/sessions/{id}", "/v1/sessions/", None);
        check("/v1/sessions/{id}", "/v1/sessions/7/8", None);
    }
}
