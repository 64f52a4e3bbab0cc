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
use http::{Response, StatusCode};
use http_body_util::BodyExt as _;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::problem::{invalid_body, problem_response};
use crate::call::{Code, Status};
use crate::doors::http::body::Body;
use crate::doors::json::Shape;
use crate::limits::account::{Held, SMALL, Share, What};

pub(crate) const PATH: &str = "/v1/batch";
pub(crate) const CALLS_MAX: usize = 128;
pub(super) const BODY_BYTES_MAX: usize = 1 << 20;
/// Once the responses are larger than this, further reads are refused, and their callers try again.
const READ_BYTES_MAX: usize = 16 << 20;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Batch<'a> {
    #[serde(borrow)]
    calls: Vec<BatchCall<'a>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct BatchCall<'a> {
    pub(super) method: Option<String>,
    #[serde(borrow)]
    pub(super) path: Cow<'a, str>,
    #[serde(borrow)]
    pub(super) body: Option<&'a RawValue>,
    pub(super) idempotency_key: Option<String>,
}

/// The response to one call, and the reservation for its body.
struct BatchAnswer {
    status: StatusCode,
    body: Bytes,
    _held: Option<Held>,
}

pub(super) fn parse(text: &[u8]) -> Result<Vec<BatchCall<'_>>, Status> {
    let Batch { calls } = serde_json::from_slice(text).map_err(invalid_body)?;
    if !(1..=CALLS_MAX).contains(&calls.len()) {
        return Err(Status::invalid_argument(format!("`calls` must have 1 to {CALLS_MAX} calls")));
    }
    Ok(calls)
}

/// Runs the calls, and returns the body of the response. Each call yields its own response, and
/// whether it only reads. `cluster` is for errors.
pub(super) async fn answer_all<F>(calls: Vec<F>, share: &Arc<Share>, cluster: u64) -> Vec<u8>
where
    F: Future<Output = Result<(Response<Body>, bool), Status>>,
{
    let answered_bytes = &AtomicUsize::new(0);
    let answers = calls.into_iter().map(|call| async move {
        let refused = |status: Status| problem_response(&status, cluster);
        let (response, is_read) = call.await.unwrap_or_else(|status| (refused(status), false));
        let answer = whole(response).await;
        match reserve(answer.body.len(), is_read, share, answered_bytes) {
            Ok(held) => BatchAnswer { _held: held, ..answer },
            Err(status) => whole(refused(status)).await,
        }
    });
    joined(&join_all(answers).await)
}

/// Counts a large response while it waits for the others.
fn reserve(
    len: usize,
    is_read: bool,
    share: &Arc<Share>,
    answered_bytes: &AtomicUsize,
) -> Result<Option<Held>, Status> {
    if len <= SMALL {
        return Ok(None);
    }
    if is_read && answered_bytes.load(Ordering::Relaxed) > READ_BYTES_MAX {
        return Err(Status::new(
            Code::ResourceExhausted,
            "the responses of this batch are too large: send this call again",
        ));
    }
    let held = share.hold(What::Answer, len).map_err(|spent| Status::unsent(spent, is_read))?;
    answered_bytes.fetch_add(len, Ordering::Relaxed);
    Ok(Some(held))
}

pub(super) fn may_wait(shape: &Shape, message: &[u8]) -> bool {
    match shape.number(message, "wait_ms") {
        Some(wait_ms) => wait_ms > 0,
        // A poll waits by default.
        None => shape.number(message, "forever") == Some(1) || shape.name == "tenure.v1.WatchPollRequest",
    }
}

async fn whole(response: Response<Body>) -> BatchAnswer {
    let status = response.status();
    let body = response.into_body().collect().await.expect("the response to a unary call is in memory").to_bytes();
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
    // There is at least one response, and the last has no comma.
    text.pop();
    text.extend_from_slice(b"]}");
    text
}
