//! `POST /v1/batch`: several calls of the native API in one HTTP request.
//!
//! An HTTP request costs a client more than the call that it carries, so clients send concurrent
//! calls together. Each call runs as if it had been sent alone, and gets its own status and body.
//! The calls run concurrently, in no particular order, and share a disk sync.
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
use tenure_runtime::call::{Code, Status};
use tenure_runtime::limits::memory_budget::{ConnectionBudget, MemoryPermit, MemoryUse, SMALL};

use super::problem::{invalid_body, problem_response};
use crate::body::Body;
use crate::json::MessageLayout;

pub(crate) const PATH: &str = "/v1/batch";
pub(crate) const CALLS_MAX: usize = 128;
pub(super) const BODY_BYTES_MAX: usize = 1 << 20;
/// Once the responses of a batch exceed this size, further large reads are rejected and must be
/// retried.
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

/// The response to one call, and the memory permit for its body.
struct BatchResponse {
    status: StatusCode,
    body: Bytes,
    _permit: Option<MemoryPermit>,
}

pub(super) fn parse(text: &[u8]) -> Result<Vec<BatchCall<'_>>, Status> {
    let Batch { calls } = serde_json::from_slice(text).map_err(invalid_body)?;
    if !(1..=CALLS_MAX).contains(&calls.len()) {
        return Err(Status::invalid_argument(format!("`calls` must have 1 to {CALLS_MAX} calls")));
    }
    Ok(calls)
}

/// Runs a batch's calls, and returns the response body. Each future yields the call's response and
/// whether the call is read-only. `cluster` is the cluster id to include in errors.
pub(super) async fn run_all<F>(
    calls: Vec<F>,
    budget: &Arc<ConnectionBudget>,
    cluster: u64,
) -> Vec<u8>
where
    F: Future<Output = Result<(Response<Body>, bool), Status>>,
{
    let response_bytes = &AtomicUsize::new(0);
    let responses = calls.into_iter().map(|call| async move {
        let refused = |status: Status| problem_response(&status, cluster);
        let (response, is_read) = call.await.unwrap_or_else(|status| (refused(status), false));
        let buffered = buffer_response(response).await;
        match reserve(buffered.body.len(), is_read, budget, response_bytes) {
            Ok(permit) => BatchResponse { _permit: permit, ..buffered },
            Err(status) => buffer_response(refused(status)).await,
        }
    });
    join_responses(&join_all(responses).await)
}

/// Charges a large response to the memory budget while it waits for the other calls of the batch.
fn reserve(
    len: usize,
    is_read: bool,
    budget: &Arc<ConnectionBudget>,
    response_bytes: &AtomicUsize,
) -> Result<Option<MemoryPermit>, Status> {
    if len <= SMALL {
        return Ok(None);
    }
    if is_read && response_bytes.load(Ordering::Relaxed) > READ_BYTES_MAX {
        return Err(Status::new(
            Code::ResourceExhausted,
            "the responses of this batch are too large: send this call again",
        ));
    }
    let permit = budget
        .reserve(MemoryUse::Response, len)
        .map_err(|exceeded| Status::no_memory_for_response(exceeded, is_read))?;
    response_bytes.fetch_add(len, Ordering::Relaxed);
    Ok(Some(permit))
}

pub(super) fn may_wait(layout: &MessageLayout, message: &[u8]) -> bool {
    match layout.number(message, "wait_ms") {
        Some(wait_ms) => wait_ms > 0,
        // A `WatchPollRequest` waits even without `wait_ms`.
        None => {
            layout.number(message, "forever") == Some(1)
                || layout.name == "tenure.v1.WatchPollRequest"
        }
    }
}

async fn buffer_response(response: Response<Body>) -> BatchResponse {
    let status = response.status();
    let body = response
        .into_body()
        .collect()
        .await
        .expect("the response to a unary call is in memory")
        .to_bytes();
    BatchResponse { status, body, _permit: None }
}

fn join_responses(responses: &[BatchResponse]) -> Vec<u8> {
    let mut text = Vec::with_capacity(
        responses.iter().map(|buffered| buffered.body.len() + 24).sum::<usize>() + 16,
    );
    text.extend_from_slice(br#"{"replies":["#);
    for buffered in responses {
        for part in [
            br#"{"status":"#,
            buffered.status.as_str().as_bytes(),
            br#","body":"#,
            &buffered.body[..],
            b"},",
        ] {
            text.extend_from_slice(part);
        }
    }
    // Remove the trailing comma. A batch always has at least one response.
    text.pop();
    text.extend_from_slice(b"]}");
    text
}
