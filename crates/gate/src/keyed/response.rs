//! Stores the application's response, and replays it.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderName, HeaderValue, SET_COOKIE};
use http::{HeaderMap, Response, StatusCode};
use http_body::Frame;
use http_body_util::BodyExt as _;
use sha2::{Digest, Sha256};
use tenure_client::http::{
    NOT_STORED_HEADERS, Rejection, RequestFacts, TRAILER, Verdict, call_status, replayed,
    replayed_trailers, stored_headers, stored_trailers, take_outcome_header,
};
use tenure_client::{BODY_BYTES_MAX, BodySink, Replay, StoredResult, v1};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::running::AttemptEnd;
use super::{Delivery, EXPIRES, KeyedRequest, OMITTED, ReceivedBody, Run, http_date};
use crate::config::{FreeingResponse, Route, Store};
use crate::header_case;
use crate::metrics::Outcome;
use crate::proxy::{GateState, ResponseBody};
use crate::spool::{OnDisconnect, Relay};
use crate::upstream::UpstreamResponseBody;

/// How long a response is held back, so that it can be stored before it is sent. A slower response
/// is streamed.
const HOLD: Duration = Duration::from_secs(1);

impl GateState {
    /// Ends the attempt according to the application's response, and passes that response on. If it
    /// is to be stored, the client sees its end only afterwards, so that a retry gets the same one.
    pub(super) async fn store(
        &self,
        keyed: &KeyedRequest,
        run: Run,
        response: Response<UpstreamResponseBody>,
        reply: oneshot::Sender<Response<ResponseBody>>,
    ) {
        // The application may state whether to store its response. Otherwise the status decides.
        let route = &keyed.route;
        let (mut head, body) = response.into_parts();
        let stated_verdict = take_outcome_header(&mut head.headers);
        let is_stated = stated_verdict.is_some();
        let facts = keyed.facts.clone().running_as(&run.attempt);
        let verdict_for = |status, headers: &HeaderMap| {
            stated_verdict.unwrap_or_else(|| verdict(route, &facts, status, headers))
        };

        // A response that is not to be stored passes straight through.
        let head_status = call_status(&head.headers).unwrap_or(head.status);
        let head_verdict = verdict_for(head_status, &head.headers);
        if head_verdict != Verdict::Store {
            self.end_without_storing(keyed, &run, head_verdict, is_stated, head_status).await;
            drop(reply.send(Response::from_parts(head, ResponseBody::App(body))));
            return;
        }

        let stored_head = head_to_store(route, &head, head_status).await;
        head.headers.insert(EXPIRES, http_date(route.key_lifetime()));
        let ReceivedBody { copy, trailers, completion, delivery } =
            self.receive_body(&head, body, reply).await;

        // End the attempt. The verdict may change, because gRPC has its status in the trailers.
        let mut result = complete_result(stored_head, copy, &trailers);
        let final_status = call_status(&trailers).unwrap_or(head_status);
        let final_verdict = verdict_for(final_status, &head.headers);
        let mut is_superseded = false;
        if completion.is_err() {
            self.unknown(keyed, &run, "an incomplete response").await;
        } else if final_verdict != Verdict::Store {
            head.headers.remove(EXPIRES);
            self.end_without_storing(keyed, &run, final_verdict, is_stated, final_status).await;
        } else {
            self.metrics.count(Outcome::Executed);
            if keyed.is_secret {
                result = without_content(result.status);
            } else if route.store == Store::Status {
                (result.body, result.not_retained) = Default::default();
            }
            is_superseded = run.end(AttemptEnd::Result(result)).await;
        }

        // Now the client gets the rest, even if storing has timed out. The request has run, and
        // after an error the client would repeat it.
        match delivery {
            Delivery::Streaming(relay) => relay.finish(completion).await,
            Delivery::Held { reply, frames } => {
                let _ = reply.send(match completion {
                    Err(error) => broken_response(route, &error).into_response(),
                    Ok(()) if is_superseded => Rejection::superseded().into_response(),
                    Ok(()) => Response::from_parts(
                        head,
                        ResponseBody::Buffered { buffered: frames, rest: None },
                    ),
                });
            }
        }
    }

    /// Reads the application's response body to its end, and keeps a copy for the record. A short
    /// response is held back. A slow or large one is streamed to the client through `reply`, except
    /// for its end.
    async fn receive_body(
        &self,
        head: &http::response::Parts,
        mut body: UpstreamResponseBody,
        reply: oneshot::Sender<Response<ResponseBody>>,
    ) -> ReceivedBody {
        let mut copy = BodySink::default();
        let mut trailers = HeaderMap::new();
        let mut copy_frame = |frame: &Frame<Bytes>| {
            if let Some(data) = frame.data_ref() {
                copy.push(data);
            }
            trailers.extend(frame.trailers_ref().cloned().unwrap_or_default());
        };

        let mut frames = VecDeque::new();
        let early_completion =
            hold_body(&head.headers, &mut body, &mut frames, &mut copy_frame).await;
        if let Some(completion) = early_completion {
            let delivery = Delivery::Held { reply, frames };
            return ReceivedBody { copy, trailers, completion, delivery };
        }

        // Send what has arrived, and relay the rest. The record needs it even if the client leaves.
        let (mut relay, rest) = Relay::new(&self.spool_dir);
        let streamed = ResponseBody::Buffered { buffered: frames, rest: Some(rest) };
        let _ = reply.send(Response::from_parts(head.clone(), streamed));
        let completion = relay.read(&mut body, OnDisconnect::KeepReading, copy_frame).await;
        ReceivedBody { copy, trailers, completion, delivery: Delivery::Streaming(relay) }
    }

    /// Ends an attempt whose response is not stored. `is_stated` means that the application has set
    /// the verdict in a header.
    async fn end_without_storing(
        &self,
        keyed: &KeyedRequest,
        run: &Run,
        verdict: Verdict,
        is_stated: bool,
        status: StatusCode,
    ) {
        if verdict == Verdict::Ambiguous {
            return self.unknown(keyed, run, &format!("status {}", status.as_u16())).await;
        }
        self.metrics.count(Outcome::Released);
        // If the application released the key with a header, it may have done part of the work. If
        // only the status released it, assume that nothing was done.
        run.end(if is_stated { AttemptEnd::Released } else { AttemptEnd::NothingRan }).await;
    }
}

fn verdict(
    route: &Route,
    request: &RequestFacts,
    status: StatusCode,
    headers: &HeaderMap,
) -> Verdict {
    let frees_key = |response: &FreeingResponse| match response {
        FreeingResponse::Status(code) => status == *code,
        FreeingResponse::Redirect(target) => {
            status.is_redirection() && request.leads_to(headers, target)
        }
    };
    if route.frees_key.iter().any(frees_key) {
        return Verdict::Release;
    }
    request.verdict(route.status_policy(), status, headers)
}

/// A result that only says that its request has run.
fn without_content(status: u32) -> StoredResult {
    let nothing = v1::IdempotencyBodyLost { size: 0, sha256: Sha256::digest([]).to_vec().into() };
    StoredResult { status, not_retained: Some(nothing), ..StoredResult::default() }
}

/// Reads a response body into `held`, and calls `each` with each frame. Returns how the body has
/// ended, or `None` if it is too slow or too large to be held back.
async fn hold_body(
    headers: &HeaderMap,
    body: &mut UpstreamResponseBody,
    held: &mut VecDeque<Frame<Bytes>>,
    mut each: impl FnMut(&Frame<Bytes>),
) -> Option<Result<(), hyper::Error>> {
    // Event streams must reach the client without buffering.
    let is_event_stream = headers
        .get(CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes().starts_with(b"text/event-stream"));
    let deadline = Instant::now() + if is_event_stream { Duration::ZERO } else { HOLD };

    let mut size = 0;
    while size <= BODY_BYTES_MAX {
        let frame = match timeout_at(deadline, body.frame()).await {
            Ok(Some(Ok(frame))) => frame,
            Ok(Some(Err(error))) => return Some(Err(error)),
            Ok(None) => return Some(Ok(())),
            Err(_) => return None,
        };
        each(&frame);
        size += frame.data_ref().map_or(0, Bytes::len);
        held.push_back(frame);
    }
    None
}

/// Builds the response to a retry from the stored result.
pub(super) async fn replay_response(route: &Route, replay: &Replay) -> Response<ResponseBody> {
    let mut response = replayed(replay, ResponseBody::from(replay.result.body.clone()));
    let trailers = replayed_trailers(replay);
    if !trailers.is_empty() {
        let held = [Frame::data(replay.result.body.clone()), Frame::trailers(trailers)].into();
        *response.body_mut() = ResponseBody::Buffered { buffered: held, rest: None };
    }

    // Restore the original case of the header names.
    let names = replay
        .result
        .headers
        .iter()
        .map(|(name, _)| name.as_str())
        .filter(|name| !name.starts_with(TRAILER));
    if names.clone().any(|name| name.bytes().any(|letter| letter.is_ascii_uppercase()))
        && let Some(casing) = header_case::extensions_for(names).await
    {
        response.extensions_mut().extend(casing);
    }

    // The key may be remembered for longer than its response.
    let longer = route.key_retention.saturating_sub(route.retention);
    response.headers_mut().insert(EXPIRES, http_date(replay.retention_remaining + longer));
    response
}

/// The result to store for a response, still without its body. For a gRPC call, `status` is the
/// HTTP equivalent of the call's status.
async fn head_to_store(
    route: &Route,
    head: &http::response::Parts,
    status: StatusCode,
) -> StoredResult {
    StoredResult {
        status: u32::from(head.status.as_u16()),
        headers: headers_to_store(route, head).await,
        // After a client error, a corrected request may reuse the idempotency key.
        replaceable: status.is_client_error(),
        ..StoredResult::default()
    }
}

/// Adds the body and the trailers to the result of [`head_to_store`].
fn complete_result(mut head: StoredResult, copy: BodySink, trailers: &HeaderMap) -> StoredResult {
    head.headers.extend(stored_trailers(trailers));
    let StoredResult { body, not_retained, .. } = copy.finish();
    StoredResult { body, not_retained, ..head }
}

fn broken_response(route: &Route, error: &hyper::Error) -> Rejection {
    let reason = format!("the response is incomplete, so it is unknown what was done: {error}");
    Rejection::new(StatusCode::BAD_GATEWAY, "response-broken", route.retry_if_unknown(), reason)
}

/// The headers for the record of a response, in their original case. For each part that a replay
/// will lack, such as a cookie or the body, an `OMITTED` header with its name is added.
async fn headers_to_store(
    route: &Route,
    response: &http::response::Parts,
) -> Vec<(String, String)> {
    let headers = &response.headers;
    let excluded = NOT_STORED_HEADERS.map(HeaderName::from_static);
    let excluded: Vec<HeaderName> =
        excluded.into_iter().filter(|name| !(route.keep_cookies && name == SET_COOKIE)).collect();

    // Headers that are never stored are not reported as omitted, except for cookies.
    let is_text = |value: &HeaderValue| std::str::from_utf8(value.as_bytes()).is_ok();
    let is_omitted = |name: &HeaderName, value: &HeaderValue| {
        if name == SET_COOKIE {
            return !route.keep_cookies;
        }
        let is_stored = is_text(value) && route.store == Store::Response;
        !is_stored && !excluded.contains(name)
    };
    let omitted = headers.iter().filter(|(name, value)| is_omitted(name, value));
    let omitted = omitted.map(|(name, _)| (OMITTED.to_string(), name.to_string()));
    if route.store == Store::Status {
        return omitted.chain([(OMITTED.to_string(), "body".to_owned())]).collect();
    }

    let casing = header_case::original_names(response).await;
    let kept = stored_headers(headers, &excluded).into_iter();
    kept.map(|(name, value)| (casing.get(&name).cloned().unwrap_or(name), value))
        .chain(omitted)
        .collect()
}
