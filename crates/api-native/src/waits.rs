//! Ends the waits of callers that disconnect, and those of a member that stops.
//!
//! When a call or a pipeline ends, its open waits are cancelled. Otherwise a lock could be granted
//! to a caller that never learns about it. A wait with a request id is kept, because its caller may
//! reconnect and retry to get the response.
//!
//! A member that stops treats its waiting calls in the same way, but tells their callers to ask
//! again. Until it has stopped it cannot restart, so it must not wait for their timeouts.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

use tenure_machine::{Call, CallReply, Op, OpReply, Rejection, RuleErrorCode, Txn};
use tenure_runtime::driver::handle::{DriverReply, Request, RequestError};
use tenure_runtime::driver::response_queue::Outcome;
use tenure_runtime::tasks::quorum_loss::Interruption;
use tenure_runtime::{Context, lock};
use tenure_wire::tenure::v1;
use tokio::time::{Instant, sleep_until, timeout};

use crate::ApiError;
use crate::errors::{self, CallKind};

/// A stop does not end a call that is younger than this. Most calls that may wait never do, and
/// their grants or acknowledgements are already on their way through the log.
const FRESH_CALL: Duration = Duration::from_millis(500);
/// How long a stopping member waits for a cancellation. Without a majority it never commits.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs the transaction of a single call, until it has a reply or the member stops. Dropping the
/// future cancels a wait that its caller cannot resume.
///
/// # Errors
/// If the stop has ended the wait. The error tells the caller to ask again.
pub(crate) async fn write(context: &Context, txn: Txn) -> Result<Outcome, ApiError> {
    let may_wait = txn.may_wait();
    let mut cancel = CancelOnDrop { context, txn: txn.disconnect_txn() };
    let is_resumable = cancel.txn.is_none();
    let mut reply = pin!(context.request(Request::Write(txn)));

    let outcome = tokio::select! {
        biased;
        outcome = &mut reply => outcome,
        () = stop_of(context), if may_wait => {
            let cancel = cancel.txn.take().ok_or_else(stopped_with_wait_kept)?;
            cancel_wait(context, cancel, reply).await
        }
    };
    cancel.txn = None;

    // A leader hands over before it stops, and that also ends the receives that cannot be resumed.
    if may_wait && !is_resumable && context.has_begun_stop() && is_cancellation(&outcome) {
        return Ok(Err(RequestError::Stopping));
    }
    Ok(outcome)
}

/// Proposes a transaction when it is dropped, as it is if the caller disconnects.
struct CancelOnDrop<'a> {
    context: &'a Context,
    txn: Option<Txn>,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(cancel) = self.txn.take() {
            self.context.write_detached(cancel);
        }
    }
}

/// Returns when the member stops, but not within `FRESH_CALL` of the first poll.
async fn stop_of(context: &Context) {
    let fresh_until = Instant::now() + FRESH_CALL;
    Interruption::of(context).wait_for_shutdown().await;
    sleep_until(fresh_until).await;
}

/// Proposes `cancel`, and returns the reply of the wait, which may have been granted just before.
async fn cancel_wait(
    context: &Context,
    cancel: Txn,
    reply: impl Future<Output = Outcome>,
) -> Outcome {
    let keeps_grant = keeps_grant(&cancel);
    context.write_detached(cancel);

    match timeout(CANCEL_TIMEOUT, reply).await {
        Ok(outcome) if keeps_grant || is_cancellation(&outcome) => outcome,
        _ => Err(RequestError::Unknown),
    }
}

/// Whether a grant survives this cancellation. The others end the session that holds the lock, or
/// undo the attempt, so the caller must not act on its grant.
fn keeps_grant(cancel: &Txn) -> bool {
    let [Op::Call(logged)] = &cancel.then[..] else { return false };
    matches!(
        logged.call,
        Call::QueueCancelWait(_) | Call::LockCancelWait(_) | Call::ReservationCancelWait(_)
    )
}

/// Whether a wait has ended with nothing for its caller. That is never so for an acknowledgement,
/// whose reply says what became of each receipt.
fn is_cancellation(outcome: &Outcome) -> bool {
    let Ok(DriverReply::Write(written)) = outcome else { return false };
    match &written.reply.result {
        Err(Rejection::Cancelled { .. } | Rejection::SessionExpired { .. }) => true,
        Err(Rejection::Refused(error)) => error.code == RuleErrorCode::Cancelled,
        Err(_) => false,
        Ok(reply) => match &reply.results[..] {
            [OpReply::Call(reply)] => {
                matches!(&**reply, CallReply::JobReceive(received) if received.jobs.is_empty())
            }
            _ => false,
        },
    }
}

/// The error for a wait that stays in the state. It may be granted before its caller is back.
fn stopped_with_wait_kept() -> ApiError {
    let reason = "this member is stopping: send the call again with the same request id, and it \
        keeps its place";
    let unknown = errors::from_request_error(&RequestError::Unknown, CallKind::Change);
    Box::new(v1::Error { message: reason.to_owned(), ..unknown })
}

/// The potentially blocking requests of one pipeline, each with the transaction that cancels it.
#[derive(Default)]
pub(crate) struct OpenWaits {
    context: Option<Context>,
    waits: Mutex<BTreeMap<u64, Txn>>,
}

impl OpenWaits {
    pub(crate) fn of(context: &Context) -> Self {
        Self { context: Some(context.clone()), waits: Mutex::default() }
    }

    /// Registers a request for cancellation on disconnect. Call this before sending a request that
    /// may block.
    pub(crate) fn register(&self, id: u64, request: &Request) {
        let Request::Write(txn) = request else { return };
        if let Some(cancel) = txn.disconnect_txn() {
            lock(&self.waits).insert(id, cancel);
        }
    }

    pub(crate) fn complete(&self, id: u64) {
        let mut waits = lock(&self.waits);
        if !waits.is_empty() {
            waits.remove(&id);
        }
    }
}

impl Drop for OpenWaits {
    fn drop(&mut self) {
        let Some(context) = &self.context else { return };
        let waits = std::mem::take(&mut *lock(&self.waits));
        for cancel in waits.into_values() {
            context.write_detached(cancel);
        }
    }
}
