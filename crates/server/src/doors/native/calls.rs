//! Mounts the calls that go to the log as the message that the caller sent, and whose reply is the
//! response: see `tenure_machine::Call`. This module only handles what all of them have in common.

use std::net::IpAddr;

use bytes::Bytes;
use tenure_machine::{Added, Asked, Call, Found, Frame, Look, Looking, NamespaceId, Op, RequestId, Txn};
use tenure_wire::tenure::v1;

use super::Routes;
use super::{
    Aside, Caller, Finish, Plan, PlanFn, Refused, access, admit, header_of, mount_planned, namespace, pace, refusal,
    refuse, registry, request_id, schedules, to_error,
};
use crate::Context;
use crate::core::handle::View;
use crate::doors::native::sessions::{ask_leader, granted_ttl, id_for, query};
use crate::doors::refusals::Kind;

pub(super) fn mount(router: &mut Routes<'_>, context: &Context) {
    for &(path, number) in Call::PATHS {
        let planned: PlanFn = std::sync::Arc::new(move |context, caller, message| {
            plan(context, caller, Call::read(number, message).map_err(|error| refuse("body", error.to_string()))?)
        });
        mount_planned(router, context, path, planned);
    }
    for path in Look::PATHS {
        let context = context.clone();
        router.unary(path, move |call, message| {
            let context = context.clone();
            async move {
                let context = admit(context, &call, path).await?;
                look(&context, path, message).await.map_err(refusal)
            }
        });
    }
}

/// Plans a call outside of a transaction.
pub(super) fn plan(context: &Context, caller: &Caller, (mut call, frame): (Call, Frame)) -> Result<Plan, Refused> {
    let namespace = namespace(context, &frame.namespace)?;
    let mut request = request_id(frame.request.as_ref(), caller)?;
    call.prepare().map_err(to_error)?;
    if request.is_none() && call.may_wait() {
        let left = |at: tokio::time::Instant| at.saturating_duration_since(tokio::time::Instant::now());
        let drawn = id_for(None)?.0;
        call.without_request_id(caller.deadline.map(|at| left(at).as_millis() as u64), drawn);
        request = call.drawn_id(drawn);
    }
    let (op, aside) = op(context, caller.address, namespace, call, request.as_ref())?;
    let txn = Txn { namespace, request, ..Txn::of(op) };
    access::planned(context, txn, Finish::Change(aside))
}

/// The operation of a call inside a transaction.
pub(super) fn checked(
    context: &Context,
    caller: Option<IpAddr>,
    namespace: NamespaceId,
    mut call: Call,
    request: Option<&RequestId>,
) -> Result<(Op, Aside), Refused> {
    call.prepare().map_err(to_error)?;
    op(context, caller, namespace, call, request)
}

/// The operation of a call, after the checks and additions that only the server can make.
fn op(
    context: &Context,
    caller: Option<IpAddr>,
    namespace: NamespaceId,
    mut call: Call,
    request: Option<&RequestId>,
) -> Result<(Op, Aside), Refused> {
    let (mut aside, mut added) = (Aside::Nothing, Added::Nothing);
    match &mut call {
        Call::LockAcquire(v1::LockAcquireRequest { session: 0, ttl_ms: ttl_ms @ 1.., .. })
        | Call::LockAcquireMany(v1::LockAcquireManyRequest { session: 0, ttl_ms: ttl_ms @ 1.., .. }) => {
            *ttl_ms = granted_ttl(context, Some(*ttl_ms))?;
            let session = id_for(request)?;
            (aside, added) = (Aside::Session(namespace, session), Added::Session(session));
        }
        Call::LockForceRelease(it) => {
            tracing::warn!(
                lock = it.name,
                token = it.expected_token,
                reason = it.reason,
                "a caller requests the forced release of a lock"
            );
        }
        Call::ServiceRegister(it) => registry::admit(context, caller, it)?,
        Call::SchedulePut(it) => aside = Aside::Ticks(schedules::ticks_of(it)?),
        Call::IdempotencyComplete(_) if context.identity.is_short_of_memory() => added = Added::WithoutBody,
        _ => {}
    }
    Ok((Op::Call(Box::new(Asked { call, added })), aside))
}

/// Calls `look` with the state of this member and the current times.
pub(crate) fn looking<T>(view: &View<'_>, namespace: NamespaceId, look: impl FnOnce(&Looking<'_>) -> T) -> T {
    let remaining_ms = |session| view.member.remaining_ms(session, view.now).unwrap_or(0);
    let (machine, wall, asker) = (view.machine, view.member.wall(), view.asker);
    let idle_ms = view.member.idle_ms(view.now);
    look(&Looking { machine, namespace, wall, idle_ms, remaining_ms: &remaining_ms, asker })
}

async fn look(context: &Context, path: &str, message: Bytes) -> Result<Bytes, Refused> {
    let look = Look::read(path, message).map_err(|error| refuse("body", error.to_string()))?;
    if let Look::ServiceGet(get) = &look {
        registry::wait(context, get).await?;
    }
    let (namespace, is_stale) = (namespace(context, look.namespace())?, look.is_stale());
    pace(context, namespace, Kind::Read)?;
    let found = query(context, is_stale, move |view: &View<'_>| {
        let found = looking(view, namespace, |state| look.look(state));
        (found, header_of(view, is_stale).unwrap_or_default())
    });
    let (found, header): (_, v1::Header) = found.await?;
    let mut found = found.map_err(|refusal| {
        let mut refused = to_error(refusal);
        refused.outcome = v1::Outcome::None.into();
        refused
    })?;
    let locks = match &mut found {
        Found::LockGet(reply) => reply.lock.as_mut_slice(),
        Found::LockList(reply) => &mut reply.locks,
        _ => &mut [],
    };
    let holders = locks.iter_mut().flat_map(|lock| &mut lock.holders).filter(|holder| holder.depth > 0);
    let times = holders.map(|holder| (holder.session, &mut holder.remaining_ms)).collect();
    ask_leader(context, is_stale, times).await;
    Ok(schedules::with_next(found).encode(&header))
}
