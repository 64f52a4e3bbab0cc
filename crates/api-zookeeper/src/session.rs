//! Creates a session, or moves an existing session to this connection.
//!
//! A session belongs to the cluster, not to a connection. It has the client's user as its owner,
//! and is created, moved and renewed with that user's permissions. Deleting the user ends it.
//!
//! Both creating and moving go through the log. So this member has applied everything that the
//! client has seen on any member, and reports "expired" only after it has applied the end of the
//! session. A zxid that the client has seen on another cluster is ignored, even if this tree was
//! copied from there.

use std::time::Duration;

use tenure_machine::{
    Key, NamespaceId, OnExpire, Op, OpReply, Rejection, Revision, RuleErrorCode, SessionApi,
    SessionCreate, SessionId, Space, Span, Txn,
};
use tenure_runtime::driver::handle::Renewals;
use tenure_runtime::driver::response_queue::ResponseReceiver;
use tenure_runtime::listener::ClientInfo;
use tenure_runtime::watch::dispatcher::WatchRequest;
use tenure_runtime::{Context, random_id};

use crate::ZooKeeperApi;
use crate::jute::{Malformed, Reader, Write as _};
use crate::socket::{CloseReason, Socket};

/// The first message that a client sends.
pub(crate) struct ConnectRequest {
    seen: Revision,
    timeout_ms: u64,
    /// The id of the session to resume, or zero to create a session.
    session: SessionId,
    secret: [u8; 16],
    /// Whether the client omitted the `readOnly` flag. Such older clients do not expect the flag in
    /// the response.
    is_legacy: bool,
}

impl ConnectRequest {
    pub(crate) fn read(frame: &[u8]) -> Result<Self, Malformed> {
        let r = &mut Reader(frame);
        let version = r.int()?;
        let seen = Revision(r.long()?.max(0) as u64);
        let timeout_ms = r.int()?.max(0) as u64;
        let session = SessionId(r.long()? as u64);
        // A password of the wrong length is treated like any other wrong password.
        let secret = r.bytes()?.unwrap_or_default().try_into().unwrap_or_default();

        if version != 0 || r.0.len() > 1 {
            return Err(Malformed);
        }
        Ok(Self { seen, timeout_ms, session, secret, is_legacy: r.0.is_empty() })
    }

    fn respond(&self, out: &mut Vec<u8>, ttl_ms: u64, session: SessionId, secret: [u8; 16]) {
        out.int(if self.is_legacy { 36 } else { 37 });
        out.int(0);
        out.int(ttl_ms as i32);
        out.long(session.0 as i64);
        out.bytes(Some(&secret));
        if !self.is_legacy {
            out.flag(false);
        }
    }
}

/// A ZooKeeper session that is attached to this connection.
pub(crate) struct Session {
    pub(crate) id: SessionId,
    pub(crate) ttl_ms: u64,
    /// The fencing token of this connection.
    pub(crate) connection: Revision,
    /// The client has received all events up to this revision on its earlier connections.
    pub(crate) seen: Revision,
    pub(crate) is_resumed: bool,
    /// The connection's response queue. It also receives a change when the session ends or moves.
    pub(crate) receiver: ResponseReceiver,
}

impl Session {
    /// Handles the connect request. If the session has expired, reports that to the client and ends
    /// the connection.
    pub(crate) async fn open(
        server: &ZooKeeperApi,
        context: &Context,
        connect_request: &ConnectRequest,
        peer: &ClientInfo,
        socket: &mut Socket,
    ) -> Result<Self, CloseReason> {
        let is_resumed = connect_request.session != SessionId(0);

        // If this member has stalled, the client may have moved to another member long ago. Do not
        // take the session away from the client's new connection.
        if is_resumed && socket.has_hung_up() {
            return Err(CloseReason::Normal);
        }

        let create =
            if is_resumed { None } else { Some(new_session(server, connect_request, peer)?) };
        let (id, secret) = match &create {
            Some(create) => (create.id, create.secret.unwrap_or_default()),
            None => (connect_request.session, connect_request.secret),
        };

        // Watch the session, to close this connection when the session ends or moves. The client
        // needs no permission for that.
        let member_context = context.clone().into_member();
        let receiver = ResponseReceiver::new(Some(peer.budget.clone()));
        member_context.watch(vec![watch_of(id, &member_context, &receiver)]).await?;

        // Bind the session to this connection, which gets a fencing token. By the newest revision
        // that the client has `seen`, the state machine detects an outdated request. 0 skips that
        // check.
        let seen = if is_resumed { connect_request.seen } else { Revision(0) };
        let bind = Op::TreeConnect { session: id, secret, seen };
        let then = create.map(Op::SessionCreate).into_iter().chain([bind]);
        let Some((mut token, ttl_ms)) = connect(context, then.collect()).await? else {
            // A response of zeros means that the session has expired.
            connect_request.respond(&mut socket.out, 0, SessionId(0), [0; 16]);
            return Err(CloseReason::Normal);
        };

        // Renew the session, because the client expects a full timeout from the moment of the
        // response.
        if is_resumed {
            let (renewals, _) = context.renew(renewal_of(id)).await?;
            if !renewals.iter().all(Result::is_ok) {
                return Err(CloseReason::Normal);
            }
        }
        connect_request.respond(&mut socket.out, ttl_ms, id, secret);

        if token == Revision(0) {
            // The session was not bound, because it has a connection that is newer than this
            // connect request. Take it over only after a first request proves that the client still
            // uses this connection.
            let request = async {
                while !socket.has_more() {
                    let may_read = true;
                    socket.exchange(may_read).await?;
                }
                Ok::<(), CloseReason>(())
            };
            tokio::time::timeout(Duration::from_millis(ttl_ms), request)
                .await
                .map_err(|_| CloseReason::Normal)??;
            let again = vec![Op::TreeConnect { session: id, secret, seen: Revision(0) }];
            (token, _) = connect(context, again).await?.ok_or(CloseReason::Normal)?;
        }

        // The token is the revision of the binding, so a higher `seen` is not from this history.
        let seen = if is_resumed { seen.min(token) } else { token };
        Ok(Self { id, ttl_ms, connection: token, seen, is_resumed, receiver })
    }
}

/// The request that renews a session.
pub(crate) fn renewal_of(session: SessionId) -> Renewals {
    Renewals::of(SessionApi::ZooKeeper, vec![(session, 0)])
}

fn new_session(
    server: &ZooKeeperApi,
    connect_request: &ConnectRequest,
    peer: &ClientInfo,
) -> Result<SessionCreate, CloseReason> {
    let mut secret = [0; 16];
    getrandom::fill(&mut secret).map_err(|error| CloseReason::Refused(error.to_string()))?;

    let requested_ms = connect_request.timeout_ms;
    let client = peer.address;
    let ttl_ms = requested_ms.clamp(*server.timeouts.start(), *server.timeouts.end());
    if ttl_ms < requested_ms && server.may_log("timeout") {
        let flag = "--zookeeper-max-session-timeout";
        tracing::info!(%client, "a ZooKeeper client asked for a timeout of {requested_ms} ms and \
            gets {ttl_ms} ms ({flag})");
    }

    Ok(SessionCreate {
        id: random_id().map_err(|status| CloseReason::Refused(status.message))?,
        api: SessionApi::ZooKeeper,
        ttl_ms,
        on_expire: OnExpire::Delete,
        name: format!("zookeeper {client}").into(),
        metadata: Vec::new(),
        secret: Some(secret),
    })
}

fn watch_of(
    session: SessionId,
    member_context: &Context,
    receiver: &ResponseReceiver,
) -> WatchRequest {
    let name = [&b"s"[..], &session.0.to_be_bytes()].concat();
    let span = Span::one(Key::new(Space::Native, NamespaceId::DEFAULT, &name));
    WatchRequest {
        queue: receiver.queue().clone(),
        tag: 0,
        span,
        principal: member_context.principal.clone(),
        from: Revision(0),
        reads_history: false,
        wants_progress: false,
        budget: None,
    }
}

/// Attaches the session to this connection. Returns the connection's token and the session timeout,
/// or `None` if the session has ended, has a different secret, or belongs to another user.
async fn connect(context: &Context, then: Vec<Op>) -> Result<Option<(Revision, u64)>, CloseReason> {
    let is_resumed = matches!(then[..], [Op::TreeConnect { .. }]);
    match context.write(Txn { then, ..Txn::default() }).await?.result {
        Ok(reply) => match reply.results.last() {
            Some(OpReply::SessionCreated { token, ttl_ms, .. }) => {
                Ok(Some((Revision(*token), *ttl_ms)))
            }
            other => panic!("a connection got the reply {other:?}"),
        },
        Err(refused) if matches!(refused.cause(), Rejection::SessionExpired { .. }) => Ok(None),
        Err(Rejection::Refused(refusal)) if is_resumed && refusal.code == RuleErrorCode::Denied => {
            Ok(None)
        }
        Err(refused) => Err(CloseReason::Refused(refused.to_string())),
    }
}
