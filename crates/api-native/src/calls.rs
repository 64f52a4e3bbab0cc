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
    check_rate_limit, header_of, into_status, invalid_field, mount_planned, namespace, records,
    registry, request_id, schedules, to_error,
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
    call.prepare().map_err(to_error)?;
    if request.is_none() && call.may_wait() {
        let remaining =
            |at: tokio::time::Instant| at.saturating_duration_since(tokio::time::Instant::now());
        let random_id = id_for(None)?.0;
        call.without_request_id(
            caller.deadline.map(|at| remaining(at).as_millis() as u64),
            random_id,
        );
        request = call.generated_id(random_id);
    }
    let (op, pending_state) = op(context, caller.address, namespace, call, request.as_ref())?;
    let txn = Txn { namespace, request, ..Txn::of(op) };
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
/// server can make.
fn op(
    context: &Context,
    caller: Option<IpAddr>,
    namespace: NamespaceId,
    mut call: Call,
    request: Option<&RequestId>,
) -> Result<(Op, PendingState), ApiError> {
    let (mut pending_state, mut server_input) = (PendingState::Empty, ServerInput::Nothing);
    match &mut call {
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
                (0, _) => id_for(request)?,
                // Without a request id, a disconnect would end the session, even if it is an older
                // one with the same id.
                (_, None) => {
                    return Err(invalid_field("request", "`session_id` needs a request id"));
                }
                (id, Some(_)) => SessionId(id),
            };
            server_input = ServerInput::Session(session);
            // A chosen id may be used again, so a replayed timeout must not end its session.
            if *session_id == 0 {
                pending_state = PendingState::Session(namespace, session);
            }
        }
        Call::LockForceRelease(it) => {
            tracing::warn!(
                lock = it.name,
                token = it.expected_token,
                reason = it.reason,
                "a caller requests the forced release of a lock"
            );
        }
        Call::ServiceRegister(it) => registry::check_probe_target(context, caller, it)?,
        Call::SchedulePut(it) => pending_state = PendingState::Ticks(schedules::ticks_of(it)?),
        _ => {}
    }
    Ok((Op::Call(Box::new(LoggedCall { call, server_input })), pending_state))
}

async fn run_query(context: &Context, path: &str, message: Bytes) -> Result<Bytes, ApiError> {
    let request =
        Query::read(path, message).map_err(|error| invalid_field("body", error.to_string()))?;
    let namespace =
        crate::in_namespace(context, || namespace(context, request.namespace())).await?;
    if let Query::ServiceGet(get) = &request {
        registry::wait(context, get).await?;
    }
    let consistency = Consistency::stale_if(request.is_stale());
    check_rate_limit(context, namespace, CallKind::Read)?;
    let connection = context.budget.clone();
    let found = query(context, consistency, move |view: &View<'_>| {
        // All other lists have pages.
        let permit = match &request {
            Query::ServiceGet(get) => registry::reserve_for_get(view, namespace, get, &connection)?,
            _ => None,
        };
        let found = with_query_context(view, namespace, |state| request.run(state));
        Ok((request, found, header_of(view, consistency).unwrap_or_default(), permit))
    });
    let (request, found, header, permit): (_, _, v1::Header, _) =
        found.await?.map_err(errors::limit_exceeded)?;
    let mut found = records::complete(context, namespace, &request, found).await?;
    if let (Query::QueueGet(get), QueryReply::QueueGet(reply)) = (&request, &mut found)
        && get.samples
    {
        reply.samples = context.settings.load.of_queue(namespace, &get.name);
    }
    let queues = match &mut found {
        QueryReply::QueueGet(reply) => reply.queue.as_mut_slice(),
        QueryReply::QueueList(reply) => &mut reply.queues,
        _ => &mut [],
    };
    if !queues.is_empty() {
        context.settings.load.fill_rates(&context.stats().queues, namespace, queues);
    }
    let locks = match &mut found {
        QueryReply::LockGet(reply) => reply.lock.as_mut_slice(),
        QueryReply::LockList(reply) => &mut reply.locks,
        _ => &mut [],
    };
    let holders =
        locks.iter_mut().flat_map(|lock| &mut lock.holders).filter(|holder| holder.depth > 0);
    let times = holders.map(|holder| (holder.session, &mut holder.remaining_ms)).collect();
    fill_remaining_from_leader(context, consistency, times).await;
    let encode = move || schedules::with_next(found).encode(&header);
    Ok(if permit.as_ref().is_some_and(|it| it.bytes() > 16 * LARGE_BYTES) {
        run_blocking(encode)
    } else {
        encode()
    })
}
