//! `POST /v1/batch`: several calls of the native API in one HTTP request.
//!
//! HTTP costs a client more than the call that it carries, so clients send the calls of one moment
//! together. Each call runs as if it had come alone, and gets its own status and body. The calls
//! run at the same time, in no particular order, and share a sync of the disk.
//!
//! The response is sent when the last call has ended. So a call that may wait is refused.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures_util::future::join_all;
use http::header::{self, HeaderValue};
use http::{Method as Verb, Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use prost::Message as _;
use prost_reflect::{DynamicMessage, ReflectMessage as _};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::problem::problem_response;
use super::{
    Found, IDEMPOTENCY_KEY, call_of, check_size, fields, incomplete, json_response, native_request, too_large, unary,
    wrong_verb,
};
use crate::call::{Call, Code, Face, Method, Status, hold_arriving};
use crate::doors::http::App;
use crate::doors::http::body::{Body, read_whole};
use crate::front::Peer;
use crate::limits::account::{self, Held, SMALL, What};
use crate::limits::reading::{self, LARGE};

pub(crate) const PATH: &str = "/v1/batch";
pub(crate) const CALLS_MAX: usize = 128;
const BODY_BYTES_MAX: usize = 1 << 20;
/// Once the answers are larger than this, further reads are refused, and their callers try again.
const READ_BYTES_MAX: usize = 16 << 20;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Batch<'a> {
    #[serde(borrow)]
    calls: Vec<BatchCall<'a>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BatchCall<'a> {
    method: Option<String>,
    #[serde(borrow)]
    path: Cow<'a, str>,
    #[serde(borrow)]
    body: Option<&'a RawValue>,
    idempotency_key: Option<String>,
}

/// The answer to one call, and the reservation for its body.
struct BatchAnswer {
    status: StatusCode,
    body: Bytes,
    _held: Option<Held>,
}

/// After an error, no call of the batch has run.
pub(super) async fn serve(app: &Arc<App>, request: Request<Body>, peer: Peer) -> Result<Response<Body>, Status> {
    let (head, body) = request.into_parts();
    if head.method != Verb::POST {
        return Ok(wrong_verb(&[&Verb::POST]));
    }
    fields::no_query(head.uri.query())?;
    let for_one_call = [IDEMPOTENCY_KEY, header::IF_MATCH, header::IF_NONE_MATCH];
    if let Some(name) = for_one_call.iter().find(|name| head.headers.contains_key(*name)) {
        return Err(Status::invalid_argument(format!("a batch cannot have `{name}`: set it in the body of each call")));
    }
    let call = Call { gathers: true, ..call_of(Face::NativeJson, head.headers, peer)? };
    let (mut held, timeout) = (None, app.config.request_timeout);
    let Ok(text) = tokio::time::timeout(timeout, read_whole(body, BODY_BYTES_MAX, &call.share, &mut held)).await else {
        return Ok(incomplete(Face::NativeJson, timeout));
    };
    let text = text?.map_err(|len| too_large(len, BODY_BYTES_MAX))?;
    hold_arriving(&mut held, &call.share, text.len())?;
    let parse = || serde_json::from_slice::<Batch<'_>>(&text);
    let batch = if text.len() > LARGE { reading::in_turn(parse).await } else { parse() };
    let calls = batch.map_err(|error| Status::invalid_argument(format!("the body is not valid: {error}")))?.calls;
    if !(1..=CALLS_MAX).contains(&calls.len()) {
        return Err(Status::invalid_argument(format!("`calls` must have 1 to {CALLS_MAX} calls")));
    }
    let answered_bytes = AtomicUsize::new(0);
    let answers = Box::pin(join_all(calls.iter().map(|one| answer(app, one, call.clone(), &answered_bytes))));
    let answers = reading::run(answers, text.len());
    let answers = match held {
        Some(held) => account::with_call(held, answers).await,
        None => answers.await,
    };
    Ok(json_response(joined(&answers)))
}

async fn answer(app: &Arc<App>, one: &BatchCall<'_>, call: Call, answered_bytes: &AtomicUsize) -> BatchAnswer {
    let share = call.share.clone();
    let refused = |status: Status| problem_response(&status, app.health.cluster());
    let (response, is_read) = run(app, one, call).await.unwrap_or_else(|status| (refused(status), false));
    let answer = whole(response).await;
    let len = answer.body.len();
    if len <= SMALL {
        return answer;
    }
    let refusal = if is_read && answered_bytes.load(Ordering::Relaxed) > READ_BYTES_MAX {
        Status::new(Code::ResourceExhausted, "the answers of this batch are too large: send this call again")
    } else {
        match share.hold(What::Answer, len) {
            Ok(held) => {
                answered_bytes.fetch_add(len, Ordering::Relaxed);
                return BatchAnswer { _held: Some(held), ..answer };
            }
            Err(spent) => Status::unsent(spent, is_read),
        }
    };
    whole(refused(refusal)).await
}

/// The response to a call, and whether the call only reads.
async fn run(app: &Arc<App>, one: &BatchCall<'_>, mut call: Call) -> Result<(Response<Body>, bool), Status> {
    let verb = one.method.as_deref().map_or(Ok(Verb::POST), str::parse);
    let verb = verb.map_err(|_| Status::invalid_argument("`method` must be GET, POST, PUT or DELETE"))?;
    let (path, query) = one.path.split_once('?').map_or((&*one.path, None), |(path, query)| (path, Some(query)));
    let (rule, variables) = match app.transcoder().find(&verb, path) {
        Found::Rule(rule, variables) if rule.face == Face::NativeJson => (rule, variables),
        Found::OtherVerbs(verbs) => return Ok((wrong_verb(&verbs), false)),
        _ => return Err(Status::not_found("Not Found")),
    };
    if let Some(key) = &one.idempotency_key {
        let key = HeaderValue::try_from(key).map_err(|_| Status::invalid_argument("`idempotency_key` is not text"))?;
        call.metadata.insert(IDEMPOTENCY_KEY, key);
    }
    let body = one.body.map_or("", RawValue::get);
    let message = native_request(rule, &variables, query, &call.metadata, body.as_bytes())?;
    let Some(Method::Unary(method)) = app.router.find(&rule.grpc_path).filter(|_| !may_wait(&message)) else {
        return Err(Status::invalid_argument("a batch cannot have a stream or a call that may wait: send it alone"));
    };
    let is_read = message.descriptor().get_field_by_name("request").is_none();
    let message = Bytes::from(message.encode_to_vec());
    check_size(message.len(), app.config.message_bytes_max_of(&rule.grpc_path))?;
    Ok((unary(app, rule, method, call, message).await?, is_read))
}

fn may_wait(message: &DynamicMessage) -> bool {
    let is_forever = message.get_field_by_name("forever").is_some_and(|forever| forever.as_bool() == Some(true));
    let is_limited = message.get_field_by_name("wait_ms").is_some_and(|wait| wait.as_u64() != Some(0));
    // A poll waits by default.
    let is_poll = message.descriptor().name() == "WatchPollRequest" && !message.has_field_by_name("wait_ms");
    is_forever || is_limited || is_poll
}

async fn whole(response: Response<Body>) -> BatchAnswer {
    let status = response.status();
    let body = response.into_body().collect().await.expect("the answer to a unary call is in memory").to_bytes();
    BatchAnswer { status, body, _held: None }
}

fn joined(answers: &[BatchAnswer]) -> Vec<u8> {
    let mut text = Vec::with_capacity(answers.iter().map(|answer| answer.body.len() + 24).sum::<usize>() + 16);
    text.extend_from_slice(br#"{"answers":["#);
    for answer in answers {
        for part in [br#"{"status":"#, answer.status.as_str().as_bytes(), br#","body":"#, &answer.body[..], b"},"] {
            text.extend_from_slice(part);
        }
    }
    // There is at least one answer, and the last has no comma.
    text.pop();
    text.extend_from_slice(b"]}");
    text
}
