//! Registers the methods whose request is written to the Raft log unchanged, and whose response is
//! the state machine's reply: see `tenure_machine::Call`. This module only handles what these
//! methods have in common.

use std::net::IpAddr;

use bytes::Bytes;
use tenure_machine::{
    Call, CallEnvelope, LoggedCall, NamespaceId, Op, Query, QueryReply, RequestId, ServerInput,
    SessionId, Txn,
};
use tenure_runtime::driver::handle::{View, with_query_context};
use tenure_runtime::limits::offload::{LARGE_BYTES, run_blocking};
use tenure_runtime::{Consistency, Context};
use tenure_wire::tenure::v1;

use crate::errors::{self, CallKind};
use crate::sessions::{fill_remaining_from_leader, granted_ttl, id_for, query};
use crate::{
    ApiError, Caller, PendingState, Plan, PlanFn, ResponseEncoder, Routes, access, admit,
    check_rate_limit, header_of, into_status, invalid_field, jobs, kv, mount_planned, namespace,
    pools, records, registry, request_id, schedules, to_error,
};

pub(crate) fn mount(router: &mut Routes<'_>, context: &Context) {
    for &(path, number) in Call::PATHS {
        let planned: PlanFn = std::sync::Arc::new(move |context, caller, message| {
            plan(
                context,
                caller,
                Call::read(number, message)
                    .map_err(|error| invalid_field("body", error.to_string()))?,
            )
        });
        mount_planned(router, context, path, planned);
    }
    for path in Query::PATHS {
        let context = context.clone();
        router.unary(path, move |call, message| {
            let context = context.clone();
            async move {
                let context = admit(context, &call, path).await?;
                run_query(&context, path, message).await.map_err(into_status)
            }
        });
    }
}

/// Builds the execution [`Plan`] for a call that is not part of a transaction.
pub(crate) fn plan(
    context: &Context,
    caller: &Caller,
    (mut call, envelope): (Call, CallEnvelope),
) -> Result<Plan, ApiError> {
    let namespace = namespace(context, &envelope.namespace)?;
    let mut request = request_id(envelope.request.as_ref(), caller)?;
    let requires = kv::requires(&call.take_required_locks())?;
    call.prepare().map_err(to_error)?;
    if let Call::ScheduleRun(run @ v1::ScheduleRunRequest { at_unix_ms: Some(_), .. }) = call {
        return Ok(schedules::plan_tick(context, namespace, request, run));
    }
    if let Call::PoolReturn(it) = &call
        && it.key.is_empty()
    {
        return Ok(pools::plan_keyless_return(context, namespace, request, it.clone()));
    }

    // A waiting call is identified by its request id. If the client sent none, let the call adapt
    // to that, with a random id and the time until the caller's deadline.
    if request.is_none() && call.may_wait() {
        let random_id = id_for(None)?.0;
        let remaining_ms = caller.deadline.map(|deadline| {
            deadline.saturating_duration_since(tokio::time::Instant::now()).as_millis() as u64
        });
        call.without_request_id(remaining_ms, random_id);
        request = call.generated_id(random_id);
    }

    let (op, pending_state) = op(context, caller.address, namespace, call, request.as_ref())?;
    let txn = Txn { namespace, request, requires, ..Txn::of(op) };
    access::plan(context, txn, ResponseEncoder::Change(pending_state))
}

/// Converts a call inside a transaction to a state machine operation.
pub(crate) fn txn_op(
    context: &Context,
    caller: Option<IpAddr>,
    namespace: NamespaceId,
    mut call: Call,
    request: Option<&RequestId>,
) -> Result<(Op, PendingState), ApiError> {
    call.prepare().map_err(to_error)?;
    op(context, caller, namespace, call, request)
}

/// Converts a call to a state machine operation, after the checks and additions that only the
/// server can make. Also returns what the server must remember to handle the reply.
fn op(
    context: &Context,
    caller: Option<IpAddr>,
    namespace: NamespaceId,
    mut call: Call,
    request: Option<&RequestId>,
) -> Result<(Op, PendingState), ApiError> {
    let mut pending_state = PendingState::Empty;
    let mut server_input = ServerInput::Nothing;

    match &mut call {
        // A lock request with a TTL and no session creates its own session, which needs an id.
        Call::LockAcquire(v1::LockAcquireRequest {
            session: 0,
            ttl_ms: ttl_ms @ 1..,
            session_id,
            ..
        })
        | Call::LockAcquireMany(v1::LockAcquireManyRequest {
            session: 0,
            ttl_ms: ttl_ms @ 1..,
            session_id,
            ..
        }) => {
            *ttl_ms = granted_ttl(context, Some(*ttl_ms))?;
            let session = match (*session_id, request) {
                // The caller has not chosen an id.
                (0, _) => id_for(request)?,
                // Without a request id, a disconnect would end the session, even if it is an older
                // one with the same id.
                (_, None) => {
                    return Err(invalid_field("request", "`session_id` needs a request id"));
                }
                (id, Some(_)) => SessionId(id),
            };
            server_input = ServerInput::Session(session);

            // Remember the session, to end it if the wait fails. An id that the caller chose may be
            // used again, so a replayed timeout must not end its session.
            if *session_id == 0 {
                pending_state = PendingState::Session(namespace, session);
            }
        }
        Call::LockForceRelease(release) => {
            tracing::warn!(
                lock = release.name,
                token = release.expected_token,
                reason = release.reason,
                "a caller requests the forced release of a lock"
            );
        }
        Call::ServiceRegister(register) => registry::check_probe_target(context, caller, register)?,
        Call::SchedulePut(put) => pending_state = PendingState::Ticks(schedules::ticks_of(put)?),
        _ => {}
    }

    Ok((Op::Call(Box::new(LoggedCall { call, server_input })), pending_state))
}

/// Serves a read-only call: runs it on the state machine, and encodes the response.
async fn run_query(context: &Context, path: &str, message: Bytes) -> Result<Bytes, ApiError> {
    let mut request =
        Query::read(path, message).map_err(|error| invalid_field("body", error.to_string()))?;
    let namespace =
        crate::in_namespace(context, || namespace(context, request.namespace())).await?;

    // A long poll first waits for a change.
    match &mut request {
        Query::ServiceGet(get) => registry::wait(context, get).await?,
        Query::JobGet(get) if get.wait_ms > 0 => {
            Box::pin(jobs::wait_for_end(context, namespace, get)).await?;
        }
        _ => {}
    }

    let consistency = Consistency::stale_if(request.is_stale());
    check_rate_limit(context, namespace, CallKind::Read)?;
    let connection = context.budget.clone();
    let read = query(context, consistency, move |view: &View<'_>| {
        // Only a service's instances need reserved memory: all other lists have pages.
        let permit = match &request {
            Query::ServiceGet(get) => registry::reserve_for_get(view, namespace, get, &connection)?,
            _ => None,
        };
        let result = with_query_context(view, namespace, |state| request.run(state));
        Ok((request, result, header_of(view, consistency).unwrap_or_default(), permit))
    });
    let (request, result, header, permit): (_, _, v1::Header, _) =
        read.await?.map_err(errors::limit_exceeded)?;

    // Add what the state machine does not hold.
    let mut reply = records::complete(context, namespace, &request, result).await?;
    fill_queue_load(context, namespace, &request, &mut reply);
    fill_remaining_from_leader(context, consistency, holder_times(&mut reply)).await;

    let is_large = permit.as_ref().is_some_and(|permit| permit.bytes() > 16 * LARGE_BYTES);
    let encode = move || schedules::with_next(reply).encode(&header);
    Ok(if is_large { run_blocking(encode) } else { encode() })
}

/// Adds this member's load measurements to the queues in a reply.
fn fill_queue_load(
    context: &Context,
    namespace: NamespaceId,
    request: &Query,
    reply: &mut QueryReply,
) {
    if let (Query::QueueGet(get), QueryReply::QueueGet(reply)) = (request, &mut *reply)
        && get.samples
    {
        reply.samples = context.settings.load.of_queue(namespace, &get.name);
    }

    let queues = match reply {
        QueryReply::QueueGet(reply) => reply.queue.as_mut_slice(),
        QueryReply::QueueList(reply) => &mut reply.queues,
        _ => &mut [],
    };
    if !queues.is_empty() {
        context.settings.load.fill_rates(&context.stats().queues, namespace, queues);
    }
}

/// The session of each lock holder in a reply, with the field for its remaining time.
fn holder_times(reply: &mut QueryReply) -> Vec<(u64, &mut u64)> {
    let locks = match reply {
        QueryReply::LockGet(reply) => reply.lock.as_mut_slice(),
        QueryReply::LockList(reply) => &mut reply.locks,
        _ => &mut [],
    };
    let holders =
        locks.iter_mut().flat_map(|lock| &mut lock.holders).filter(|holder| holder.depth > 0);
    holders.map(|holder| (holder.session, &mut holder.remaining_ms)).collect()
}
