//! Native sessions: create, renew, get, list and end them.
//!
//! A renewal is answered after a read-index round that began after it, so a member that no longer
//! leads cannot confirm one. If the session has ended, or its id belongs to a newer session, the
//! response is SESSION_EXPIRED.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prost::Message;
use tenure_machine::{
    Key, OnExpire, Op, RequestId, Revision, SessionCreate, SessionFace, SessionId, SessionInfo, SessionThing,
    ThingKind, Txn, check_token, page_limit,
};
use tenure_replica::ONLY_ASKS;
use tenure_wire::Method;
use tenure_wire::tenure::v1;

use super::Routes;
use super::{
    Aside, Caller, Finish, Plan, Refused, counted, decoded, header_of, namespace, planned, refusal, refuse, request_id,
    session_id, to_error,
};
use crate::Context;
use crate::call::{Call, Incoming, Outgoing, Status};
use crate::core::handle::{Failure, RenewReply, Renewals, Renewed, Request, View};
use crate::doors::refusals::{self, Kind};

const TTL_DEFAULT_MS: u64 = 15_000;
const TTL_MAX_MS: u64 = 86_400_000;
const NAME_BYTES_MAX: usize = 255;
const METADATA_MAX: usize = 16;
const METADATA_BYTES_MAX: usize = 4 << 10;
const RENEWALS_MAX: usize = 1_000;
const OWNED_MAX: usize = 1_000;
/// How long a read waits for the remaining times of its sessions.
const LEADER_WAIT: Duration = Duration::from_secs(2);

pub(crate) fn mount(router: &mut Routes<'_>, context: &Context) {
    planned(router, context, "/tenure.v1.Sessions/Create", create);
    planned(router, context, "/tenure.v1.Sessions/Renew", |context, _, request| renew(context, &request));
    planned(router, context, "/tenure.v1.Sessions/End", |context, caller, request| end(context, caller, &request));
    native_unary(router, context, "/tenure.v1.Sessions/Get", get);
    native_unary(router, context, "/tenure.v1.Sessions/List", list);
    super::stream(router, context, "/tenure.v1.Sessions/KeepAlive", keep_alive);
}

/// Mounts a call whose response is a message of its own.
pub(crate) fn native_unary<Q, A, F, R>(router: &mut Routes<'_>, context: &Context, path: &'static str, method: F)
where
    Q: Method + 'static,
    A: Message + 'static,
    F: Fn(Context, Q) -> R + Copy + Send + Sync + 'static,
    R: Future<Output = Result<A, Refused>> + Send + 'static,
{
    let context = context.clone();
    router.unary(path, move |call, message| {
        let context = context.clone();
        async move {
            let context = super::admit(context, &call, path).await?;
            let request = super::in_namespace(&context, || counted(&context, message.clone())).await?;
            let answer = method(context, request).await.map_err(refusal)?;
            Ok(answer.encode_to_vec().into())
        }
    });
}

/// A new session id: 63 random bits, so it is unique and cannot be guessed.
pub(crate) fn draw_id() -> Result<SessionId, Status> {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes)
        .map_err(|error| Status::internal(format!("could not get random numbers from the system: {error}")))?;
    Ok(SessionId((u64::from_le_bytes(bytes) >> 1).max(1)))
}

/// The id of the session that a call creates. It is derived from the request id if there is one, so
/// that a retry asks for the same session.
pub(crate) fn id_for(request: Option<&RequestId>) -> Result<SessionId, Refused> {
    match request {
        None => draw_id().map_err(|status| refuse("id", status.message)),
        Some(request) => Ok(SessionId(tenure_machine::id_made_by(request))),
    }
}

pub(crate) fn granted_ttl(context: &Context, asked_ms: Option<u64>) -> Result<u64, Refused> {
    let asked_ms = asked_ms.unwrap_or(TTL_DEFAULT_MS);
    if !(1..=TTL_MAX_MS).contains(&asked_ms) {
        return Err(refuse("ttl_ms", format!("`ttl_ms` must be from 1 to {TTL_MAX_MS}")));
    }
    Ok(asked_ms.max(context.settings.min_session_ttl_ms))
}

/// Metadata as a session keeps it.
type Metadata = Vec<(Box<str>, Box<str>)>;

pub(crate) fn described(name: &str, metadata: BTreeMap<String, String>) -> Result<Metadata, Refused> {
    if name.len() > NAME_BYTES_MAX {
        return Err(refuse("name", format!("a session's name has at most {NAME_BYTES_MAX} bytes")));
    }
    let bytes: usize = metadata.iter().map(|(key, value)| key.len() + value.len()).sum();
    if metadata.len() > METADATA_MAX || bytes > METADATA_BYTES_MAX {
        return Err(refuse(
            "metadata",
            format!("metadata has at most {METADATA_MAX} entries and {METADATA_BYTES_MAX} bytes"),
        ));
    }
    Ok(metadata.into_iter().map(|(key, value)| (key.into(), value.into())).collect())
}

fn create(context: &Context, caller: &Caller, request: v1::SessionCreateRequest) -> Result<Plan, Refused> {
    let namespace = namespace(context, &request.namespace)?;
    let id = request_id(request.request.as_ref(), caller)?;
    let txn = Txn { namespace, request: id, ..Txn::of(create_op(context, id.as_ref(), request)?) };
    Ok(Plan::Ready(Request::Write(txn), Finish::Change(Aside::Nothing)))
}

/// `id` is the request id.
pub(super) fn create_op(
    context: &Context,
    id: Option<&RequestId>,
    request: v1::SessionCreateRequest,
) -> Result<Op, Refused> {
    let on_expire = match v1::OnExpire::try_from(request.on_expire) {
        Ok(v1::OnExpire::Delete) => OnExpire::Delete,
        Ok(v1::OnExpire::Release) => OnExpire::Release,
        Err(_) => return Err(refuse("on_expire", "unknown `on_expire`")),
    };
    Ok(Op::SessionCreate(SessionCreate {
        id: match request.id {
            None => id_for(id)?,
            Some(0) => return Err(refuse("id", "`id` must be greater than zero: leave it out to get a new one")),
            Some(id) => session_id("id", id)?,
        },
        face: SessionFace::Native,
        ttl_ms: granted_ttl(context, request.ttl_ms)?,
        on_expire,
        metadata: described(&request.name, request.metadata)?,
        name: request.name.into(),
        alias: None,
        secret: None,
    }))
}

fn end(context: &Context, caller: &Caller, request: &v1::SessionEndRequest) -> Result<Plan, Refused> {
    let namespace = namespace(context, &request.namespace)?;
    let txn = Txn { namespace, request: request_id(request.request.as_ref(), caller)?, ..Txn::of(end_op(request)?) };
    Ok(Plan::Ready(Request::Write(txn), Finish::Change(Aside::Nothing)))
}

pub(super) fn end_op(request: &v1::SessionEndRequest) -> Result<Op, Refused> {
    check_token("token", request.token).map_err(to_error)?;
    Ok(Op::SessionEnd { session: session_id("id", request.id)?, token: request.token })
}

fn renew(context: &Context, request: &v1::SessionRenewRequest) -> Result<Plan, Refused> {
    let (sessions, ids) = named(context, request)?;
    Ok(Plan::Ready(Request::Renew(sessions), Finish::SessionRenew(ids)))
}

fn named(context: &Context, request: &v1::SessionRenewRequest) -> Result<(Renewals, Box<[u64]>), Refused> {
    let namespace = super::namespace(context, &request.namespace)?;
    if request.sessions.len() > RENEWALS_MAX {
        return Err(refuse("sessions", format!("one call renews at most {RENEWALS_MAX} sessions")));
    }
    request.sessions.iter().try_for_each(|session| check_token("sessions.token", session.token)).map_err(to_error)?;
    let ids = request.sessions.iter().map(|session| session.id).collect();
    // `ONLY_ASKS` would ask for the remaining time instead of renewing. No session has that token.
    let token = |session: &v1::SessionRef| session.token().min(ONLY_ASKS - 1);
    let sessions = request.sessions.iter().map(|session| (SessionId(session.id), token(session))).collect();
    Ok((Renewals { namespace, sessions }, ids))
}

/// Returns an error if no session was renewed, for clients that only check the status of the call.
pub(crate) fn some(reply: v1::SessionRenewReply) -> Result<v1::SessionRenewReply, Refused> {
    if reply.renewals.iter().any(|renewal| renewal.error.is_none()) {
        return Ok(reply);
    }
    match reply.renewals.iter().find_map(|renewal| renewal.error.clone()) {
        Some(error) => Err(Box::new(error)),
        None => Ok(reply),
    }
}

pub(crate) fn renewed(
    context: &Context,
    ids: &[u64],
    replies: Result<(Vec<RenewReply>, Revision), Failure>,
) -> Result<v1::SessionRenewReply, Refused> {
    let (replies, revision) = replies.map_err(|failure| refusals::native_failure(&failure, Kind::Change))?;
    let one = |(&id, reply): (&u64, _)| match reply {
        Ok(Renewed { renewal: tenure_replica::Renewal { session, token, ttl_ms }, yields }) => {
            let should_yield = yields.iter().map(|name| String::from_utf8_lossy(name).into_owned()).collect();
            v1::SessionRenewal { id: session.0, token, ttl_ms, remaining_ms: ttl_ms, error: None, should_yield }
        }
        Err(rejection) => {
            let error = match refusals::native_rejection(&rejection, Kind::Change, context.identity.stamp()) {
                error if error.code == "SESSION_EXPIRED" => refusals::session_expired(id),
                error => error,
            };
            v1::SessionRenewal { id, error: Some(error), ..Default::default() }
        }
    };
    let renewals = ids.iter().zip(replies).map(one).collect();
    Ok(v1::SessionRenewReply { header: Some(super::header(&context.identity, revision)), renewals })
}

async fn keep_alive(context: Context, _: Call, mut incoming: Incoming, outgoing: Outgoing) -> Result<(), Status> {
    while let Some(message) = incoming.next().await {
        let request = decoded(&context, message?).map_err(refusal)?;
        let (sessions, ids) = named(&context, &request).map_err(refusal)?;
        // The response reports sessions that have ended. An error would end the stream, and with it
        // the renewals of other sessions.
        let answer = renewed(&context, &ids, context.renew(sessions).await).map_err(refusal)?;
        outgoing.send(answer.encode_to_vec().into()).await.map_err(|_| crate::doors::etcd::kv::cancelled())?;
    }
    Ok(())
}

async fn get(context: Context, request: v1::SessionGetRequest) -> Result<v1::SessionGetReply, Refused> {
    let id = SessionId(request.id);
    let owned = request.owned;
    let namespace = namespace(&context, &request.namespace)?;
    let look = move |view: &View<'_>| {
        let found = view.machine.session_of(view.asker, namespace, id).map(|info| {
            let mut session = shown(view, &info);
            if owned {
                session.owned = owned_things(view, id);
            }
            session
        });
        (found, header_of(view, request.stale))
    };
    let (found, header) = query(&context, request.stale, look).await?;
    match found {
        Some(mut session) => {
            ask_leader(&context, request.stale, vec![(session.id, &mut session.remaining_ms)]).await;
            Ok(v1::SessionGetReply { header, session: Some(session) })
        }
        None => Err(Box::new(refusals::not_found("unknown session", &[("session", request.id.to_string())]))),
    }
}

async fn list(context: Context, request: v1::SessionListRequest) -> Result<v1::SessionListReply, Refused> {
    let max = page_limit(request.limit).map_err(to_error)?;
    let after = SessionId(request.after);
    let namespace = namespace(&context, &request.namespace)?;
    let look = move |view: &View<'_>| {
        let page = view.machine.sessions_of(view.asker, namespace, after, max, |info| shown(view, info));
        (page, header_of(view, request.stale))
    };
    let ((mut sessions, next), header) = query(&context, request.stale, look).await?;
    ask_leader(&context, request.stale, sessions.iter_mut().map(|it| (it.id, &mut it.remaining_ms)).collect()).await;
    Ok(v1::SessionListReply { header, sessions, next })
}

/// Fills in the remaining times of sessions that this member does not know, because only the leader
/// counts them. A stale read must not depend on the leader, so its times stay 0.
pub(super) async fn ask_leader(context: &Context, is_stale: bool, mut times: Vec<(u64, &mut u64)>) {
    times.retain(|(_, remaining_ms)| **remaining_ms == 0);
    if is_stale || times.is_empty() {
        return;
    }
    let ids: BTreeSet<u64> = times.iter().map(|(id, _)| *id).collect();
    let asked: Vec<_> = ids.iter().take(RENEWALS_MAX).map(|id| (SessionId(*id), ONLY_ASKS)).collect();
    let Ok(Ok((answers, _))) = tokio::time::timeout(LEADER_WAIT, context.renew(asked.into())).await else { return };
    let known: BTreeMap<_, _> = answers.iter().flatten().map(|it| (it.renewal.session.0, it.renewal.ttl_ms)).collect();
    for (id, remaining_ms) in times {
        *remaining_ms = known.get(&id).copied().unwrap_or(0);
    }
}

pub(crate) async fn query<T: Send + 'static>(
    context: &Context,
    stale: bool,
    look: impl FnOnce(&View<'_>) -> T + Send + 'static,
) -> Result<T, Refused> {
    context.heavy_query(stale, look).await.map_err(|failure| Box::new(refusals::native_failure(&failure, Kind::Read)))
}

fn shown(view: &View<'_>, info: &SessionInfo) -> v1::Session {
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
        age_ms: view.machine.stamp().plus(view.member.idle_ms(view.now)).0.saturating_sub(info.created.0),
        lease: info.face == SessionFace::Etcd,
        owned_count: info.keys + info.locks + info.others,
        owned: Vec::new(),
    }
}

pub(crate) fn metadata(info: &SessionInfo) -> BTreeMap<String, String> {
    info.metadata.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect()
}

/// The things that a session owns and the caller may read. Callers see everything that their own
/// session owns, because clients check here whether something was taken from them.
fn owned_things(view: &View<'_>, id: SessionId) -> Vec<v1::Owned> {
    use v1::owned::Kind;
    let machine = view.machine;
    let is_own = machine.is_own_session(view.asker, id);
    let is_visible = |key: &Key| is_own || machine.shows(view.asker, key.as_bytes());
    let owned = |kind: Kind, name: &[u8], token: Revision| {
        let (name, name_bytes) = super::text_or_bytes(name);
        v1::Owned { kind: kind.into(), name, name_bytes, token: token.0 }
    };
    let thing = |thing: SessionThing| {
        let kind = match thing.kind {
            ThingKind::Lock => Kind::Lock,
            ThingKind::Reservation => Kind::Reservation,
            ThingKind::Instance => Kind::Instance,
            ThingKind::LockWait => Kind::LockWait,
            ThingKind::ReservationWait => Kind::ReservationWait,
            ThingKind::Node => Kind::Node,
        };
        owned(kind, &thing.name, thing.token)
    };
    let key = |key: Key| {
        owned(Kind::Key, key.name(), machine.get(&key).map(|record| record.meta().mod_revision).unwrap_or_default())
    };
    // Keys come last: there may be many, and they matter least.
    let things = machine.session_things(id).into_iter().filter(|it| is_visible(&it.key)).map(thing);
    let keys = machine.session_keys(id).into_iter().filter(is_visible).map(key);
    things.chain(keys).take(OWNED_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_asks_for_the_same_session() {
        let uuid = RequestId::Uuid([7; 16]);
        assert_eq!(id_for(Some(&uuid)).unwrap(), id_for(Some(&uuid)).unwrap());
        let at = |seq, acked_below| RequestId::Session { session: SessionId(5), seq, acked_below };
        // `acked_below` may change between tries.
        assert_eq!(id_for(Some(&at(3, 0))).unwrap(), id_for(Some(&at(3, 2))).unwrap());
        assert_ne!(id_for(Some(&at(3, 0))).unwrap(), id_for(Some(&at(4, 0))).unwrap());
        assert!(id_for(None).unwrap() != id_for(None).unwrap());
    }
}
