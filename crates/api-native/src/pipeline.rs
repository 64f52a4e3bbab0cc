//! The pipeline: one stream with many requests in flight, batched several per message.
//!
//! All requests from one read of the stream go to the driver as one message, and the responses from
//! one driver iteration are sent as one message. Responses may arrive in any order. A rejected
//! request gets its own error and does not affect other requests.
//!
//! Limits:
//! - A stream has at most `OPEN_MAX` open requests. At the limit the server stops reading. A large
//!   request counts as several, as does one with a potentially large response.
//! - Requests that may wait for other clients are counted separately, up to `WAITS_MAX`. Further
//!   ones are refused.
//! - Open requests and unread responses are charged to the memory budget, and the server stops
//!   reading while responses are unread. A large response that does not fit becomes an error.
//! - A request may be as large as a single call.
//!
//! When the client closes its side, the server responds to the open requests, except for those
//! requests that may wait, and then ends the stream.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::{BufMut as _, Bytes, BytesMut};
use prost::Message as _;
use slab::Slab;
use tenure_machine::Op;
use tenure_runtime::audit::OpenRecord;
use tenure_runtime::call::{
    FRAME_HEAD, Incoming, Outgoing, RequestMetadata, Status, attach_permit,
};
use tenure_runtime::driver::handle::{AuditedRequest, DriverReply, Read, Request, RequestError};
use tenure_runtime::driver::identity::LastContact;
use tenure_runtime::driver::response_queue::{ResponseQueue, ResponseReceiver, StreamItem, Tag};
use tenure_runtime::limits::memory_budget::{
    BudgetExceeded, ConnectionBudget, MemoryPermit, MemoryUse, SMALL,
};
use tenure_runtime::limits::offload::{LARGE_REQUEST_BYTES, run_blocking};
use tenure_runtime::tasks::quorum_loss::Interruption;
use tenure_runtime::{Context, lock, protobuf};
use tenure_wire::tenure::v1;
use tenure_wire::tenure::v1::reply::Result as ReplyResult;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::waits::OpenWaits;
use crate::{
    ApiError, Caller, PendingPlan, Plan, Plans, ResponseEncoder, Routes, catch_up, check_fields,
    complete, errors, invalid_field, is_change, is_unknown_namespace,
};

/// The maximum in-flight requests per stream, counted in slots (a large request takes several).
/// Requests that may block are counted separately.
const OPEN_MAX: usize = 4_096;
/// The maximum number of open requests that may block on a lock, a job, an idempotency key or a
/// pool.
const WAITS_MAX: usize = 10_000;
/// A request takes one more slot for each `KEYS_PER_SLOT` keys that its response may have.
const KEYS_PER_SLOT: usize = 256;
/// A request takes one more slot for each `BYTES_PER_SLOT` bytes of its size.
const BYTES_PER_SLOT: usize = 4 << 10;
/// The memory permit of a stream grows and shrinks in steps of this size.
const BYTES_STEP: usize = 16 << 10;
/// The number of slots taken by a transaction that returns ranges.
const LONG_TXN_SLOTS: usize = 256;
/// The maximum number of requests passed to the driver in one message.
const BATCH_MAX: usize = 1_024;
/// A message of responses is sent when it reaches this size.
const REPLIES_BYTES: usize = 1 << 20;

pub(crate) fn mount(router: &mut Routes<'_>, context: &Context) {
    let plans = Arc::new(std::mem::take(&mut router.plans));
    crate::stream(
        router,
        context,
        "/tenure.v1.Pipeline/Stream",
        move |context, call, incoming, outgoing| {
            stream(context, plans.clone(), call, incoming, outgoing)
        },
    );
}

/// The obligation to respond to one request, and to log it.
struct Responder {
    /// The client's id for the request. Ids need not be unique, so they cannot find the record.
    id: u64,
    /// The request's audit record, which is that of the equivalent unary call.
    record: Option<OpenRecord>,
}

/// The state needed to build the response to an open request.
struct OpenRequest {
    responder: Responder,
    encoder: ResponseEncoder,
    /// For a stale read, this member's last contact with the leader, so that the response can
    /// report how stale it may be.
    stale: Option<LastContact>,
    waits: bool,
    /// How many of the stream's `OPEN_MAX` slots the request takes.
    slots: usize,
    /// The request's share of the bytes of the message that it arrived in.
    bytes: usize,
}

/// The requests whose responses have not been sent yet. Shared by the reading and the writing half
/// of the stream.
struct OpenRequests {
    /// The requests submitted to the driver, indexed by their tags in the response queue.
    sent: Mutex<Slab<OpenRequest>>,
    requests: AtomicUsize,
    waits: AtomicUsize,
    slot_freed: tokio::sync::Notify,
    bytes: OpenBytes,
    /// Whether responses are waiting for the client to read them.
    is_blocked: AtomicBool,
    /// The requests that may be blocked, for example on a lock. They are cancelled when the stream
    /// ends.
    waiting: OpenWaits,
}

/// The total size of all open requests, and the memory permit that covers it. The permit changes in
/// large steps, so that most requests need not touch it.
struct OpenBytes {
    now: AtomicUsize,
    counted: AtomicUsize,
    permit: Mutex<MemoryPermit>,
}

impl OpenBytes {
    fn new(budget: &Arc<ConnectionBudget>) -> Result<Self, BudgetExceeded> {
        let permit = budget.reserve(MemoryUse::Request, BYTES_STEP)?;
        Ok(Self {
            now: AtomicUsize::new(0),
            counted: AtomicUsize::new(BYTES_STEP),
            permit: Mutex::new(permit),
        })
    }

    fn add(&self, bytes: usize) -> Result<(), BudgetExceeded> {
        let now = self.now.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if now <= self.counted.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.count(now).inspect_err(|_| {
            self.now.fetch_sub(bytes, Ordering::Relaxed);
        })
    }

    fn remove(&self, bytes: usize) {
        let before = self.now.fetch_sub(bytes, Ordering::Relaxed);
        debug_assert!(bytes <= before, "a pipeline released {bytes} bytes, but held only {before}");
        let now = before - bytes;
        if self.counted.load(Ordering::Relaxed) > 4 * (now + BYTES_STEP) {
            // Shrinking cannot fail.
            let _ = self.count(now);
        }
    }

    fn count(&self, bytes: usize) -> Result<(), BudgetExceeded> {
        let wanted = bytes.next_multiple_of(BYTES_STEP).max(BYTES_STEP);
        lock(&self.permit).resize(wanted)?;
        self.counted.store(wanted, Ordering::Relaxed);
        Ok(())
    }
}

impl OpenRequests {
    fn new(context: &Context, budget: &Arc<ConnectionBudget>) -> Result<Self, BudgetExceeded> {
        Ok(Self {
            sent: Mutex::default(),
            requests: AtomicUsize::new(0),
            waits: AtomicUsize::new(0),
            slot_freed: tokio::sync::Notify::new(),
            bytes: OpenBytes::new(budget)?,
            is_blocked: AtomicBool::new(false),
            waiting: OpenWaits::of(context),
        })
    }

    fn take(&self, tag: Tag) -> OpenRequest {
        // The driver replies to each request exactly once, with its tag.
        lock(&self.sent).remove(tag as usize)
    }

    fn has_capacity(&self) -> bool {
        self.requests.load(Ordering::Relaxed) < OPEN_MAX
    }

    fn counter(&self, waits: bool) -> &AtomicUsize {
        if waits { &self.waits } else { &self.requests }
    }
}

async fn stream(
    context: Context,
    plans: Arc<Plans>,
    call: RequestMetadata,
    incoming: Incoming,
    outgoing: Outgoing,
) -> Result<(), Status> {
    let open = OpenRequests::new(&context, &call.budget)?;
    let receiver = ResponseReceiver::new(None);
    // The deadline and the idempotency key of the stream do not apply to its requests.
    let caller = Caller { address: call.direct_address(), ..Caller::default() };
    drop(call);
    let (pending, to_plan) = mpsc::unbounded_channel();
    let queue = receiver.queue().clone();
    let pipeline = Pipeline { context, plans, caller, queue, open, pending, outgoing };
    tokio::select! {
        ended = pipeline.read(incoming) => ended,
        ended = pipeline.finish_plans(to_plan) => ended,
        ended = pipeline.send_responses(receiver) => ended,
    }
}

fn stopping(_: RequestError) -> Status {
    stopped_status()
}

/// A request that must read the state before it can be planned, with its size in bytes.
type PendingRequest = (Responder, usize, PendingPlan);

/// One open stream, shared by the three parts of its task: `read`, `finish_plans` and
/// `send_responses`.
struct Pipeline {
    context: Context,
    plans: Arc<Plans>,
    caller: Caller,
    queue: Arc<ResponseQueue>,
    open: OpenRequests,
    pending: mpsc::UnboundedSender<PendingRequest>,
    outgoing: Outgoing,
}

impl Pipeline {
    /// Reads requests until the client has closed its side of the stream and has received its
    /// responses.
    async fn read(&self, mut incoming: Incoming) -> Result<(), Status> {
        while let Some(message) = incoming.next().await {
            let mut batch = RequestBatch::default();
            batch.add(self, message?)?;
            while batch.planned.len() < BATCH_MAX
                && let Some(message) = incoming.try_next_ready()
            {
                batch.add(self, message?)?;
            }
            self.submit_all(batch).await?;
        }
        // Wait for the in-flight requests to finish. Requests that may block are not awaited and
        // get no response.
        while self.open.requests.load(Ordering::Relaxed) > 0 {
            self.open.slot_freed.notified().await;
        }
        Ok(())
    }

    /// Submits requests to the driver, waiting for free slots if too many are open.
    async fn submit_all(&self, batch: RequestBatch) -> Result<(), Status> {
        let mut planned = batch.planned.into_iter();
        let mut refused = batch.refused;

        loop {
            // Open as many requests as there are free slots.
            let mut requests = Vec::with_capacity(planned.len().min(OPEN_MAX));
            while self.open.has_capacity()
                && let Some((responder, bytes, plan)) = planned.next()
            {
                if let Plan::Pending(plan) = plan {
                    // A plan that still has to read the state holds a slot while `finish_plans`
                    // completes it. That receiver runs as long as this function, so sending cannot
                    // fail.
                    self.open.requests.fetch_add(1, Ordering::Relaxed);
                    drop(self.pending.send((responder, bytes, plan)));
                    continue;
                }
                match open_request(&self.context, &self.open, responder, bytes, plan) {
                    Ok(request) => requests.push(request),
                    Err(refusal) => refused.push(refusal),
                }
            }

            if !refused.is_empty() {
                self.send_errors(std::mem::take(&mut refused)).await?;
            }
            if !requests.is_empty() {
                self.context.request_all_audited(&self.queue, requests).await.map_err(stopping)?;
            }

            // Wait even after the last request: the stream is not read while it has no free slots,
            // or while the client is not reading its responses.
            while !self.open.has_capacity() || self.open.is_blocked.load(Ordering::Relaxed) {
                self.open.slot_freed.notified().await;
            }
            if planned.len() == 0 {
                return Ok(());
            }
        }
    }

    async fn send_errors(&self, refused: Vec<(Responder, ApiError)>) -> Result<(), Status> {
        let mut replies = ResponseFrame::new(self.outgoing.budget());
        for (responder, error) in refused {
            replies.push(responder, Err(error), errors::CallKind::Change);
        }
        self.outgoing.send_framed(replies.finish()).await.map_err(Status::from)
    }

    /// Resolves the plans that depend on the state, without delaying other requests.
    async fn finish_plans(
        &self,
        mut to_plan: mpsc::UnboundedReceiver<PendingRequest>,
    ) -> Result<(), Status> {
        let mut plans = JoinSet::new();
        loop {
            // Start each new plan as a task, until one of them finishes.
            let (responder, bytes, planned) = tokio::select! {
                Some((responder, bytes, plan)) = to_plan.recv() => {
                    plans.spawn(async move { (responder, bytes, plan.await) });
                    continue;
                }
                Some(planned) = plans.join_next() => planned.map_err(|_| stopped_status())?,
            };

            let opened = match planned {
                Ok(plan) => open_request(&self.context, &self.open, responder, bytes, plan),
                Err(error) => {
                    self.open.bytes.remove(bytes);
                    Err((responder, error))
                }
            };
            match opened {
                Ok(request) => self
                    .context
                    .request_all_audited(&self.queue, vec![request])
                    .await
                    .map_err(stopping)?,
                Err(refusal) => self.send_errors(vec![refusal]).await?,
            }

            // Release the slot that the request held while it was being planned. By now
            // `open_request` has taken new slots for it, or has rejected it.
            self.open.requests.fetch_sub(1, Ordering::Relaxed);
            self.open.slot_freed.notify_one();
        }
    }

    /// Forwards the driver's replies to the client.
    async fn send_responses(&self, mut receiver: ResponseReceiver) -> Result<(), Status> {
        let mut interruption = Interruption::of(&self.context.handle);
        loop {
            tokio::select! {
                biased;
                () = receiver.ready() => {
                    let Self { context, open, outgoing, .. } = self;
                    send_ready_responses(context, open, &mut receiver, outgoing).await?;
                }
                () = interruption.wait_for_shutdown() => return Err(stopped_status()),
            }
        }
    }
}

/// Sends the responses from one driver iteration, in as few messages as their size allows.
async fn send_ready_responses(
    context: &Context,
    open: &OpenRequests,
    receiver: &mut ResponseReceiver,
    outgoing: &Outgoing,
) -> Result<(), Status> {
    let mut replies = ResponseFrame::new(outgoing.budget());
    let mut completed = CompletedSlots::default();

    while let Some((tag, item)) = receiver.try_next() {
        let StreamItem::Reply(outcome) = item else { continue };
        let OpenRequest { responder, encoder, stale, waits, slots, bytes } = open.take(tag);

        // The request's slots are freed when its response is sent. Requests that may wait for other
        // clients have a separate limit.
        if waits {
            completed.waiting += slots;
        } else {
            completed.ordinary += slots;
        }
        open.bytes.remove(bytes);
        open.waiting.complete(responder.id);

        let is_write = matches!(outcome, Ok(DriverReply::Write(_)));
        let kind = if is_write { errors::CallKind::Change } else { errors::CallKind::Read };
        let response = complete(context, encoder, outcome, stale).await;
        replies.push(responder, response, kind);

        if replies.bytes.len() >= REPLIES_BYTES {
            let full = std::mem::replace(&mut replies, ResponseFrame::new(outgoing.budget()));
            send(open, full.finish(), std::mem::take(&mut completed), outgoing).await?;
        }
    }

    send(open, replies.finish(), completed, outgoing).await
}

/// The slots of requests whose responses are about to be sent.
#[derive(Default)]
struct CompletedSlots {
    ordinary: usize,
    /// The slots of requests that may wait, which are counted separately.
    waiting: usize,
}

/// Sends responses, and only then frees their slots, because the stream may end once no request is
/// open.
async fn send(
    open: &OpenRequests,
    replies: Bytes,
    completed: CompletedSlots,
    outgoing: &Outgoing,
) -> Result<(), Status> {
    // Pause `submit_all` while waiting for the client to read.
    open.is_blocked.store(true, Ordering::Relaxed);
    outgoing.send_framed(replies).await?;
    open.is_blocked.store(false, Ordering::Relaxed);

    open.requests.fetch_sub(completed.ordinary, Ordering::Relaxed);
    open.waits.fetch_sub(completed.waiting, Ordering::Relaxed);
    open.slot_freed.notify_one();
    Ok(())
}

/// A framed message of responses that is being built.
struct ResponseFrame<'a> {
    bytes: BytesMut,
    budget: &'a Arc<ConnectionBudget>,
    /// Covers a large message until it has been written.
    permit: Option<MemoryPermit>,
}

impl<'a> ResponseFrame<'a> {
    fn new(budget: &'a Arc<ConnectionBudget>) -> Self {
        let mut bytes = BytesMut::with_capacity(4096);
        bytes.put_bytes(0, FRAME_HEAD);
        Self { bytes, budget, permit: None }
    }

    /// Reserves memory for `more` bytes.
    fn reserve(&mut self, more: usize) -> Result<(), BudgetExceeded> {
        let needed = self.bytes.len() + more;
        if needed <= self.permit.as_ref().map_or(SMALL, MemoryPermit::bytes) {
            return Ok(());
        }
        let wanted = needed.next_multiple_of(BYTES_STEP);
        match &mut self.permit {
            Some(permit) => permit.resize(wanted)?,
            None => self.permit = Some(self.budget.reserve(MemoryUse::Response, wanted)?),
        }
        Ok(())
    }

    /// Ends a request's audit record and appends its response. If the response does not fit into
    /// the memory budget, appends an error instead.
    fn push(
        &mut self,
        responder: Responder,
        mut response: Result<Bytes, ApiError>,
        kind: errors::CallKind,
    ) {
        const REPLIES_FIELD: u8 = 1;

        let Responder { id, record } = responder;
        if let Some(record) = record {
            record.end(response.clone().map_err(crate::into_status).as_deref());
        }

        // A small response is sent in any case: its error would save little.
        if let Ok(message) = &response
            && let Err(exceeded) = self.reserve(message.len())
            && message.len() > SMALL
        {
            response = Err(Box::new(match kind {
                errors::CallKind::Read => errors::budget_exceeded(&exceeded, kind),
                _ => errors::response_not_built(),
            }));
        }

        let result = match response {
            Ok(message) => ReplyResult::Message(message),
            Err(error) => ReplyResult::Error(*error),
        };
        let reply = v1::Reply { id, result: Some(result) };
        let len = reply.encoded_len();
        self.bytes.reserve(len + 8);
        protobuf::put_message_head(&mut self.bytes, REPLIES_FIELD, len);
        // A `BytesMut` grows on demand, so encoding cannot fail.
        let encoded = reply.encode(&mut self.bytes);
        debug_assert!(encoded.is_ok(), "a BytesMut grows on demand");
    }

    fn finish(mut self) -> Bytes {
        let len = (self.bytes.len() - FRAME_HEAD) as u32;
        self.bytes[1..FRAME_HEAD].copy_from_slice(&len.to_be_bytes());
        attach_permit(self.bytes.freeze(), self.permit)
    }
}

/// The requests that one read of the stream delivered.
#[derive(Default)]
struct RequestBatch {
    /// The plan of each request, with its size in bytes.
    planned: Vec<(Responder, usize, Plan)>,
    refused: Vec<(Responder, ApiError)>,
}

impl RequestBatch {
    /// Decodes one message of the stream, and adds each of its requests as planned or refused.
    fn add(&mut self, pipeline: &Pipeline, message: Bytes) -> Result<(), Status> {
        let Pipeline { context, plans, caller, open, .. } = pipeline;
        let total_bytes = message.len();
        let decode = || v1::Requests::decode(message);
        let message =
            if total_bytes > LARGE_REQUEST_BYTES { run_blocking(decode) } else { decode() };
        let message = message.map_err(|error| Status::undecodable(&error))?;

        // Each request is charged an equal share of the message until it is answered.
        let bytes = total_bytes / message.requests.len().max(1);
        if let Err(exceeded) = open.bytes.add(bytes * message.requests.len()) {
            let error = || Box::new(errors::budget_exceeded(&exceeded, errors::CallKind::Change));
            let responders =
                message.requests.iter().map(|request| Responder { id: request.id, record: None });
            self.refused.extend(responders.map(|responder| (responder, error())));
            return Ok(());
        }

        self.planned.reserve(message.requests.len());
        for request in message.requests {
            // If the stream is audited, each request gets its own entry.
            let entry = context.audit_entry.as_ref().and_then(|stream| {
                let (path, _) = plans.get_key_value(&request.method[..])?;
                Some(stream.for_request(path, Some(request.body.clone())))
            });

            let len = request.body.len();
            let max = context.settings.max_request_bytes;
            let planned = match &entry {
                _ if len > max => Err(Box::new(errors::too_large(len, max))),
                Some(entry) if entry.must_be_refused() => {
                    Err(Box::new(errors::unaudited(&entry.file().to_string())))
                }
                _ => plan(context, plans, caller, &request),
            };

            let responder = Responder { id: request.id, record: entry.map(OpenRecord::new) };
            match planned {
                Ok(plan) => self.planned.push((responder, bytes, plan)),
                // The namespace may be so new that this member has to catch up first.
                Err(error) if is_unknown_namespace(&error) => {
                    let plan = plan_later(context.clone(), plans.clone(), caller.clone(), request);
                    self.planned.push((responder, bytes, Plan::Pending(Box::pin(plan))));
                }
                Err(error) => {
                    open.bytes.remove(bytes);
                    self.refused.push((responder, error));
                }
            }
        }

        Ok(())
    }
}

/// Admits a planned request, and returns it with the tag that the driver's reply will carry. A
/// refusal releases the `bytes` that were charged for the request.
fn open_request(
    context: &Context,
    open: &OpenRequests,
    responder: Responder,
    bytes: usize,
    plan: Plan,
) -> Result<AuditedRequest, (Responder, ApiError)> {
    let refuse = |responder, error| {
        open.bytes.remove(bytes);
        (responder, error)
    };

    if let Err(error) = crate::check_plan_rate_limit(context, &plan) {
        return Err(refuse(responder, error));
    }
    // A pending plan always resolves to a ready plan.
    let Plan::Ready(request, encoder) = plan else {
        return Err(refuse(responder, crate::wrong_reply_kind()));
    };
    let waits = matches!(&request, Request::Write(txn) if txn.may_wait());
    if waits && open.waits.load(Ordering::Relaxed) >= WAITS_MAX {
        let error = errors::from_request_error(&RequestError::Overloaded, errors::CallKind::Change);
        return Err(refuse(responder, Box::new(error)));
    }

    // Take the request's slots, and keep what is needed to encode its response.
    let slots = slots(&request) + bytes / BYTES_PER_SLOT;
    open.counter(waits).fetch_add(slots, Ordering::Relaxed);
    open.waiting.register(responder.id, &request);
    let stale = crate::contact_of(context, &request);
    let entry = responder.record.as_ref().map(|record| record.entry.clone());
    let tag =
        lock(&open.sent).insert(OpenRequest { responder, encoder, stale, waits, slots, bytes });
    Ok((tag as Tag, request, entry))
}

/// How many in-flight slots a request takes, based on the possible size of its response.
fn slots(request: &Request) -> usize {
    let returns_many = |op: &Op| match op {
        Op::Range(range) => range.span.end.is_some(),
        Op::Delete(delete) => delete.prev && delete.span.end.is_some(),
        Op::Txn(_) => true,
        _ => false,
    };
    match request {
        Request::Read(Read::Range(range), _) => {
            1 + usize::try_from(range.limit).unwrap_or(0) / KEYS_PER_SLOT
        }
        Request::Write(txn) if txn.then.iter().chain(&txn.otherwise).any(returns_many) => {
            LONG_TXN_SLOTS
        }
        _ => 1,
    }
}

fn plan(
    context: &Context,
    plans: &Plans,
    caller: &Caller,
    request: &v1::Request,
) -> Result<Plan, ApiError> {
    let Some((path, plan)) = plans.get_key_value(&request.method[..]) else {
        return Err(invalid_field(
            "method",
            format!("`{}` cannot be sent on a pipeline", request.method),
        ));
    };
    let with_outcome = |error: ApiError| {
        if is_change(path) { Box::new(errors::with_change_outcome(*error)) } else { error }
    };
    check_fields(path, &request.body)
        .and_then(|()| plan(context, caller, request.body.clone()))
        .map_err(with_outcome)
}

/// Defers planning a request until this member has caught up with the log, because another
/// member may have just created its namespace.
async fn plan_later(
    context: Context,
    plans: Arc<Plans>,
    caller: Caller,
    request: v1::Request,
) -> Result<Plan, ApiError> {
    catch_up(&context).await?;
    match plan(&context, &plans, &caller, &request)? {
        Plan::Pending(pending) => pending.await,
        plan => Ok(plan),
    }
}

/// The status that ends a pipeline when the member stops. It reports no outcome, because in-flight
/// requests may or may not have been applied.
fn stopped_status() -> Status {
    Status::unavailable("this member is stopping")
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenure_runtime::limits::memory_budget::MemoryBudget;

    #[test]
    fn open_requests_are_counted_in_steps() {
        let account = MemoryBudget::new(1 << 20);
        let open = OpenBytes::new(&account.connection_budget()).unwrap();
        let counted = |expected| assert_eq!(account.used(), expected);
        counted(BYTES_STEP);
        open.add(BYTES_STEP).unwrap();
        counted(BYTES_STEP);
        open.add(10 * BYTES_STEP).unwrap();
        counted(11 * BYTES_STEP);
        // A refused request changes nothing.
        assert!(open.add(1 << 20).is_err());
        counted(11 * BYTES_STEP);
        open.remove(10 * BYTES_STEP);
        open.remove(BYTES_STEP);
        counted(BYTES_STEP);
        drop(open);
        counted(0);
    }
}
