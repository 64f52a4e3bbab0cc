//! Native sessions: create, renew, get, list and end them.
//!
//! The response to a renewal waits for a read-index round that started after the request arrived,
//! so a deposed leader cannot confirm a renewal. If the session has ended, or its id belongs to a
//! newer session, the response is SESSION_EXPIRED.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prost::Message;
use tenure_machine::{
    Key, OnExpire, Op, RequestId, ResourceKind, Revision, SessionApi, SessionCreate, SessionId,
    SessionInfo, SessionResource, Txn, check_token, page_limit,
};
use tenure_replica::TTL_QUERY;
use tenure_runtime::call::{Incoming, Outgoing, RequestMetadata, Status};
use tenure_runtime::driver::handle::{
    RenewReply, Renewals, RenewedSession, Request, RequestError, View,
};
use tenure_runtime::{Consistency, Context, random_id};
use tenure_wire::Method;
use tenure_wire::tenure::v1;

use crate::errors::{self, CallKind};
use crate::{
    ApiError, Caller, PendingState, Plan, ResponseEncoder, Routes, decode_rate_limited,
    decode_request, header_of, into_status, invalid_field, namespace, planned, request_id,
    session_id, to_error,
};

const TTL_DEFAULT_MS: u64 = 15_000;
const TTL_MAX_MS: u64 = 86_400_000;
const NAME_BYTES_MAX: usize = 255;
const METADATA_MAX: usize = 16;
const METADATA_BYTES_MAX: usize = 4 << 10;
const RENEWALS_MAX: usize = 1_000;
const OWNED_MAX: usize = 1_000;
/// How long a read waits for the leader to report the remaining times of sessions.
const LEADER_WAIT: Duration = Duration::from_secs(2);

pub(crate) fn mount(router: &mut Routes<'_>, context: &Context) {
    planned(router, context, "/tenure.v1.Sessions/Create", create);
    planned(router, context, "/tenure.v1.Sessions/Renew", |context, _, request| {
        renew(context, &request)
    });
    planned(router, context, "/tenure.v1.Sessions/End", |context, caller, request| {
        end(context, caller, &request)
    });
    native_unary(router, context, "/tenure.v1.Sessions/Get", get);
    native_unary(router, context, "/tenure.v1.Sessions/List", list);
    crate::stream(router, context, "/tenure.v1.Sessions/KeepAlive", keep_alive);
}

/// Registers a unary method whose handler returns its response directly, without a [`Plan`].
pub(crate) fn native_unary<Q, A, F, R>(
    router: &mut Routes<'_>,
    context: &Context,
    path: &'static str,
    method: F,
) where
    Q: Method + 'static,
    A: Message + 'static,
    F: Fn(Context, Q) -> R + Copy + Send + Sync + 'static,
    R: Future<Output = Result<A, ApiError>> + Send + 'static,
{
    let context = context.clone();
    router.unary(path, move |call, message| {
        let context = context.clone();
        async move {
            let context = crate::admit(context, &call, path).await?;
            crate::check_call_fields(&call, path, &message)?;
            let request = decode_rate_limited(&context, message).await?;
            let response = method(context, request).await.map_err(into_status)?;
            Ok(response.encode_to_vec().into())
        }
    });
}

/// The id of the session that a call creates. It is derived from the request id if there is one, so
/// that a retry asks for the same session.
pub(crate) fn id_for(request: Option<&RequestId>) -> Result<SessionId, ApiError> {
    match request {
        None => random_id().map_err(|status| invalid_field("id", status.message)),
        Some(request) => Ok(SessionId(tenure_machine::derive_id(request))),
    }
}

pub(crate) fn granted_ttl(context: &Context, requested_ms: Option<u64>) -> Result<u64, ApiError> {
    let requested_ms = requested_ms.unwrap_or(TTL_DEFAULT_MS);
    if !(1..=TTL_MAX_MS).contains(&requested_ms) {
        return Err(invalid_field("ttl_ms", format!("`ttl_ms` must be from 1 to {TTL_MAX_MS}")));
    }
    Ok(requested_ms.max(context.settings.min_session_ttl_ms))
}

/// The key-value metadata of a session, in its stored form.
type Metadata = Vec<(Box<str>, Box<str>)>;

pub(crate) fn check_description(
    name: &str,
    metadata: BTreeMap<String, String>,
) -> Result<Metadata, ApiError> {
    if name.len() > NAME_BYTES_MAX {
        return Err(invalid_field(
            "name",
            format!("a session's name has at most {NAME_BYTES_MAX} bytes"),
        ));
    }
    let bytes: usize = metadata.iter().map(|(key, value)| key.len() + value.len()).sum();
    if metadata.len() > METADATA_MAX || bytes > METADATA_BYTES_MAX {
        return Err(invalid_field(
            "metadata",
            format!("metadata has at most {METADATA_MAX} entries and {METADATA_BYTES_MAX} bytes"),
        ));
    }
    Ok(metadata.into_iter().map(|(key, value)| (key.into(), value.into())).collect())
}

fn create(
    context: &Context,
    caller: &Caller,
    request: v1::SessionCreateRequest,
) -> Result<Plan, ApiError> {
    let namespace = namespace(context, &request.namespace)?;
    let id = request_id(request.request.as_ref(), caller)?;
    let txn = Txn { namespace, request: id, ..Txn::of(create_op(context, id.as_ref(), request)?) };
    Ok(Plan::Ready(Request::Write(txn), ResponseEncoder::Change(PendingState::Empty)))
}

/// Builds the operation that creates a session. `id` is the request id, not the session id.
pub(crate) fn create_op(
    context: &Context,
    id: Option<&RequestId>,
    request: v1::SessionCreateRequest,
) -> Result<Op, ApiError> {
    let on_expire = match v1::OnExpire::try_from(request.on_expire) {
        Ok(v1::OnExpire::Delete) => OnExpire::Delete,
        Ok(v1::OnExpire::Release) => OnExpire::Release,
        Err(_) => return Err(invalid_field("on_expire", "unknown `on_expire`")),
    };
    Ok(Op::SessionCreate(SessionCreate {
        id: match request.id {
            None => id_for(id)?,
            Some(0) => {
                return Err(invalid_field(
                    "id",
                    "`id` must be greater than zero: leave it out to get a new one",
                ));
            }
            Some(id) => session_id("id", id)?,
        },
        api: SessionApi::Native,
        ttl_ms: granted_ttl(context, request.ttl_ms)?,
        on_expire,
        metadata: check_description(&request.name, request.metadata)?,
        name: request.name.into(),
        secret: None,
    }))
}

fn end(
    context: &Context,
    caller: &Caller,
    request: &v1::SessionEndRequest,
) -> Result<Plan, ApiError> {
    let namespace = namespace(context, &request.namespace)?;
    let txn = Txn {
        namespace,
        request: request_id(request.request.as_ref(), caller)?,
        ..Txn::of(end_op(request)?)
    };
    Ok(Plan::Ready(Request::Write(txn), ResponseEncoder::Change(PendingState::Empty)))
}

pub(crate) fn end_op(request: &v1::SessionEndRequest) -> Result<Op, ApiError> {
    check_token("token", request.token).map_err(to_error)?;
    Ok(Op::SessionEnd { session: session_id("id", request.id)?, token: request.token })
}

fn renew(context: &Context, request: &v1::SessionRenewRequest) -> Result<Plan, ApiError> {
    let (sessions, ids) = renewal_targets(context, request)?;
    Ok(Plan::Ready(Request::Renew(sessions), ResponseEncoder::SessionRenew(ids)))
}

fn renewal_targets(
    context: &Context,
    request: &v1::SessionRenewRequest,
) -> Result<(Renewals, Box<[u64]>), ApiError> {
    let namespace = crate::namespace(context, &request.namespace)?;
    if request.sessions.len() > RENEWALS_MAX {
        return Err(invalid_field(
            "sessions",
            format!("one call renews at most {RENEWALS_MAX} sessions"),
        ));
    }
    request
        .sessions
        .iter()
        .try_for_each(|session| check_token("sessions.token", session.token))
        .map_err(to_error)?;
    let ids = request.sessions.iter().map(|session| session.id).collect();
    // Clamp the session token below `TTL_QUERY`, a reserved value that would query the remaining
    // time instead of renewing. No session has that token.
    let token = |session: &v1::SessionRef| session.token().min(TTL_QUERY - 1);
    let sessions =
        request.sessions.iter().map(|session| (SessionId(session.id), token(session))).collect();
    Ok((Renewals { api: SessionApi::Native, namespace, sessions }, ids))
}

/// Returns an error if no session was renewed, for clients that only check the status of the call.
pub(crate) fn require_any_renewed(
    reply: v1::SessionRenewReply,
) -> Result<v1::SessionRenewReply, ApiError> {
    if reply.renewals.iter().any(|renewal| renewal.error.is_none()) {
        return Ok(reply);
    }
    match reply.renewals.iter().find_map(|renewal| renewal.error.clone()) {
        Some(error) => Err(Box::new(error)),
        None => Ok(reply),
    }
}

/// Builds the response to a renewal of the sessions `ids`. Each session succeeds or fails alone.
pub(crate) fn renew_response(
    context: &Context,
    ids: &[u64],
    replies: Result<(Vec<RenewReply>, Revision), RequestError>,
) -> Result<v1::SessionRenewReply, ApiError> {
    let (replies, revision) =
        replies.map_err(|failure| errors::from_request_error(&failure, CallKind::Change))?;

    let to_renewal = |(&id, reply): (&u64, _)| match reply {
        Ok(RenewedSession {
            renewal: tenure_replica::Renewal { session, token, ttl_ms },
            yields,
        }) => {
            let should_yield =
                yields.iter().map(|name| String::from_utf8_lossy(name).into_owned()).collect();
            v1::SessionRenewal {
                id: session.0,
                token,
                ttl_ms,
                remaining_ms: ttl_ms,
                error: None,
                should_yield,
            }
        }
        Err(rejection) => {
            let mut error =
                errors::from_rejection(&rejection, CallKind::Change, context.identity.stamp());
            if error.code == "SESSION_EXPIRED" {
                error = errors::session_expired(id);
            }
            v1::SessionRenewal { id, error: Some(error), ..Default::default() }
        }
    };

    let renewals = ids.iter().zip(replies).map(to_renewal).collect();
    Ok(v1::SessionRenewReply { header: Some(crate::header(&context.identity, revision)), renewals })
}

async fn keep_alive(
    context: Context,
    _: RequestMetadata,
    mut incoming: Incoming,
    outgoing: Outgoing,
) -> Result<(), Status> {
    while let Some(message) = incoming.next().await {
        let message = message?;
        let request = crate::in_namespace(&context, || decode_request(&context, message.clone()))
            .await
            .map_err(into_status)?;
        let (sessions, ids) = renewal_targets(&context, &request).map_err(into_status)?;
        // Report ended sessions in the response, not as an error. An error would close the stream
        // and stop the renewals of other sessions.
        let response =
            renew_response(&context, &ids, context.renew(sessions).await).map_err(into_status)?;
        outgoing.send(response.encode_to_vec().into()).await?;
    }
    Ok(())
}

/// Describes one session, with the objects that it owns if the request sets `owned`.
async fn get(
    context: Context,
    request: v1::SessionGetRequest,
) -> Result<v1::SessionGetReply, ApiError> {
    let id = SessionId(request.id);
    let owned = request.owned;
    let consistency = Consistency::stale_if(request.stale);
    let namespace = namespace(&context, &request.namespace)?;

    let read = move |view: &View<'_>| {
        let found = view.machine.visible_session(view.principal, namespace, id).map(|info| {
            let mut session = to_session(view, &info);
            session.read_only =
                view.machine.is_read_only(view.principal, namespace, id).then_some(true);
            if owned {
                session.owned = owned_objects(view, id);
            }
            session
        });
        (found, header_of(view, consistency))
    };
    let (found, header) = query(&context, consistency, read).await?;
    let Some(mut session) = found else {
        return Err(Box::new(errors::not_found(
            &format!("session {} does not exist", request.id),
            &[("session", request.id.to_string())],
        )));
    };

    // Only the leader keeps the deadlines of sessions.
    let times = vec![(session.id, &mut session.remaining_ms)];
    fill_remaining_from_leader(&context, consistency, times).await;
    Ok(v1::SessionGetReply { header, session: Some(session) })
}

async fn list(
    context: Context,
    request: v1::SessionListRequest,
) -> Result<v1::SessionListReply, ApiError> {
    let max = page_limit(request.limit).map_err(to_error)?;
    let after = SessionId(request.after);
    let consistency = Consistency::stale_if(request.stale);
    let namespace = namespace(&context, &request.namespace)?;

    let read = move |view: &View<'_>| {
        let page = view
            .machine
            .visible_sessions(view.principal, namespace, after, max, |info| to_session(view, info));
        (page, header_of(view, consistency))
    };
    let ((mut sessions, next), header) = query(&context, consistency, read).await?;

    let times =
        sessions.iter_mut().map(|session| (session.id, &mut session.remaining_ms)).collect();
    fill_remaining_from_leader(&context, consistency, times).await;
    Ok(v1::SessionListReply { header, sessions, next })
}

/// Fills in the sessions' missing (0) remaining times from the leader, which alone tracks session
/// deadlines. A stale read must not depend on the leader, so its times stay 0.
pub(crate) async fn fill_remaining_from_leader(
    context: &Context,
    consistency: Consistency,
    mut times: Vec<(u64, &mut u64)>,
) {
    times.retain(|(_, remaining_ms)| **remaining_ms == 0);
    if consistency.is_stale() || times.is_empty() {
        return;
    }
    let ids: BTreeSet<_> = times.iter().map(|(id, _)| SessionId(*id)).collect();
    let query = context.remaining_ms_at_leader(ids.into_iter().take(RENEWALS_MAX));
    let Ok(Ok(known)) = tokio::time::timeout(LEADER_WAIT, query).await else { return };
    for (id, remaining_ms) in times {
        *remaining_ms = known.get(&SessionId(id)).copied().unwrap_or(0);
    }
}

pub(crate) async fn query<T: Send + 'static>(
    context: &Context,
    consistency: Consistency,
    read: impl FnOnce(&View<'_>) -> T + Send + 'static,
) -> Result<T, ApiError> {
    context
        .expensive_query(consistency, read)
        .await
        .map_err(|failure| Box::new(errors::from_request_error(&failure, CallKind::Read)))
}

fn to_session(view: &View<'_>, info: &SessionInfo) -> v1::Session {
    let on_expire = match info.on_expire {
        OnExpire::Delete => v1::OnExpire::Delete,
        OnExpire::Release => v1::OnExpire::Release,
    };
    v1::Session {
        id: info.id.0,
        token: info.token,
        name: info.name.to_string(),
        metadata: metadata(info),
        on_expire: on_expire.into(),
        ttl_ms: info.ttl_ms,
        remaining_ms: view.member.remaining_ms(info.id, view.now).unwrap_or(0),
        age_ms: view.machine.ms_ago(info.created) + view.member.idle_ms(view.now),
        lease: info.api == SessionApi::Etcd,
        owned_count: info.keys + info.locks + info.others,
        owned: Vec::new(),
        read_only: None,
    }
}

pub(crate) fn metadata(info: &SessionInfo) -> BTreeMap<String, String> {
    info.metadata.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect()
}

/// The objects that a session owns and the caller may read. Callers see everything that their own
/// session owns, because clients use this to detect that they have lost a lock or another object.
fn owned_objects(view: &View<'_>, id: SessionId) -> Vec<v1::Owned> {
    use v1::owned::Kind;
    let machine = view.machine;
    let is_own = machine.is_own_session(view.principal, id);
    let is_visible = |key: &Key| is_own || machine.can_read_record(view.principal, key.as_bytes());

    let owned = |kind: Kind, name: &[u8], token: Revision| {
        let (name, name_bytes) = crate::text_or_bytes(name);
        v1::Owned { kind: kind.into(), name, name_bytes, token: token.0 }
    };
    let describe_object = |object: SessionResource| {
        let kind = match object.kind {
            ResourceKind::Lock => Kind::Lock,
            ResourceKind::Reservation => Kind::Reservation,
            ResourceKind::Instance => Kind::Instance,
            ResourceKind::LockWait => Kind::LockWait,
            ResourceKind::ReservationWait => Kind::ReservationWait,
            ResourceKind::Znode => Kind::Znode,
            ResourceKind::ConsulKey => Kind::ConsulKey,
        };
        owned(kind, &object.name, object.token)
    };
    let describe_key = |key: &Key| {
        let token = machine.get(key).map(|record| record.meta().mod_revision).unwrap_or_default();
        owned(Kind::Key, key.name(), token)
    };

    // Keys come last: there may be many, and they matter least.
    let objects = machine
        .session_resources(id)
        .into_iter()
        .filter(|object| is_visible(&object.key))
        .map(describe_object);
    let keys = machine.session_keys(id).filter(|key| is_visible(key)).map(describe_key);
    objects.chain(keys).take(OWNED_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_asks_for_the_same_session() {
        let uuid = RequestId::Uuid([7; 16]);
        assert_eq!(id_for(Some(&uuid)).unwrap(), id_for(Some(&uuid)).unwrap());
        let at = |seq, acked_below| RequestId::Session { session: SessionId(5), seq, acked_below };
        // The session id must not depend on `acked_below`, which may change between retries.
        assert_eq!(id_for(Some(&at(3, 0))).unwrap(), id_for(Some(&at(3, 2))).unwrap());
        assert_ne!(id_for(Some(&at(3, 0))).unwrap(), id_for(Some(&at(4, 0))).unwrap());
        assert!(id_for(None).unwrap() != id_for(None).unwrap());
    }
}
