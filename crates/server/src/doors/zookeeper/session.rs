//! Begins a session, or moves one to this connection.
//!
//! A session belongs to the members and not to a connection. Only its client or the leader ends it.
//!
//! Both ways go through the log. So this member has applied everything that the client has seen at
//! any member, and says "expired" only after it has applied the end of the session. What a client
//! has seen of another cluster does not matter, even if this tree was copied from there.

use std::time::Duration;

use tenure_machine::{
    Key, NamespaceId, OnExpire, Op, OpReply, Rejection, Revision, SessionCreate, SessionFace, SessionId, Space, Span,
    Txn,
};

use super::ZooKeeper;
use super::jute::{Malformed, Reader, Write as _};
use super::socket::{End, Socket};
use crate::Context;
use crate::core::dispatcher::Watch;
use crate::core::line::Receiver;
use crate::doors::native::sessions::draw_id;
use crate::front::Peer;

/// The first message of a client.
pub(super) struct Hello {
    seen: Revision,
    timeout_ms: u64,
    /// Zero for a new session.
    session: SessionId,
    secret: [u8; 16],
    /// Older clients do not send whether they only want to read, and do not expect it.
    is_old: bool,
}

impl Hello {
    pub(super) fn read(frame: &[u8]) -> Result<Self, Malformed> {
        let r = &mut Reader(frame);
        let (version, seen) = (r.int()?, Revision(r.long()?.max(0) as u64));
        let (timeout_ms, session) = (r.int()?.max(0) as u64, SessionId(r.long()? as u64));
        // A password of another length is wrong like any other.
        let secret = r.bytes()?.unwrap_or_default().try_into().unwrap_or_default();
        if version != 0 || r.0.len() > 1 {
            return Err(Malformed);
        }
        Ok(Self { seen, timeout_ms, session, secret, is_old: r.0.is_empty() })
    }

    fn answer(&self, out: &mut Vec<u8>, ttl_ms: u64, session: SessionId, secret: [u8; 16]) {
        out.int(if self.is_old { 36 } else { 37 });
        out.int(0);
        out.int(ttl_ms as i32);
        out.long(session.0 as i64);
        out.bytes(Some(&secret));
        if !self.is_old {
            out.flag(false);
        }
    }
}

/// A session whose newest connection is this one.
pub(super) struct Session {
    pub(super) id: SessionId,
    pub(super) ttl_ms: u64,
    /// The token of this connection.
    pub(super) connection: Revision,
    /// The client has received all events up to here, on its earlier connections.
    pub(super) seen: Revision,
    pub(super) is_resumed: bool,
    /// The line of the connection. It gets a change when the session ends or moves.
    pub(super) receiver: Receiver,
    /// Acts for the members.
    pub(super) own: Context,
}

impl Session {
    /// Answers the first message. If the session has expired, the client learns that, and the
    /// connection ends.
    pub(super) async fn open(server: &ZooKeeper, hello: &Hello, peer: &Peer, socket: &mut Socket) -> Result<Self, End> {
        // If this member has stalled, the client may have gone to another one long ago.
        if hello.session != SessionId(0) && socket.has_hung_up() {
            return Err(End::Normal);
        }
        let create = (hello.session == SessionId(0)).then(|| new_session(server, hello, peer)).transpose()?;
        let (id, secret) = match &create {
            Some(create) => (create.id, create.secret.unwrap_or_default()),
            None => (hello.session, hello.secret),
        };
        let (own, receiver) = (server.context.clone().into_member(), Receiver::new(Some(peer.share.clone())));
        own.watch(vec![watch_of(id, &own, &receiver)]).await?;
        let is_resumed = create.is_none();
        let seen = if is_resumed { hello.seen } else { Revision(0) };
        let then = create.map(Op::SessionCreate).into_iter().chain([Op::TreeConnect { session: id, secret, seen }]);
        let Some((mut connection, ttl_ms)) = connect(&own, then.collect()).await? else {
            hello.answer(&mut socket.out, 0, SessionId(0), [0; 16]);
            return Err(End::Normal);
        };
        // The client counts on a full timeout from the response on.
        if is_resumed && !own.renew(vec![(id, 0)].into()).await?.0.iter().all(Result::is_ok) {
            return Err(End::Normal);
        }
        hello.answer(&mut socket.out, ttl_ms, id, secret);
        if connection == Revision(0) {
            // The session has a connection that is newer than this message. A first request proves
            // that the client is here after all.
            let request = async {
                while !socket.has_more() {
                    socket.exchange(true).await?;
                }
                Ok::<(), End>(())
            };
            tokio::time::timeout(Duration::from_millis(ttl_ms), request).await.map_err(|_| End::Normal)??;
            let again = vec![Op::TreeConnect { session: id, secret, seen: Revision(0) }];
            (connection, _) = connect(&own, again).await?.ok_or(End::Normal)?;
        }
        let seen = if is_resumed { seen.min(connection) } else { connection };
        Ok(Self { id, ttl_ms, connection, seen, is_resumed, receiver, own })
    }
}

fn new_session(server: &ZooKeeper, hello: &Hello, peer: &Peer) -> Result<SessionCreate, End> {
    let mut secret = [0; 16];
    getrandom::fill(&mut secret).map_err(|error| End::Refused(error.to_string()))?;
    let (asked, client) = (hello.timeout_ms, peer.address);
    let ttl_ms = asked.clamp(*server.timeouts.start(), *server.timeouts.end());
    if ttl_ms < asked && server.may_log("timeout") {
        let flag = "--zookeeper-max-session-timeout";
        tracing::info!(%client, "a ZooKeeper client asked for a timeout of {asked} ms and gets {ttl_ms} ms ({flag})");
    }
    Ok(SessionCreate {
        id: draw_id().map_err(|status| End::Refused(status.message))?,
        face: SessionFace::Native,
        ttl_ms,
        on_expire: OnExpire::Delete,
        name: format!("zookeeper {client}").into(),
        metadata: Vec::new(),
        alias: None,
        secret: Some(secret),
    })
}

fn watch_of(session: SessionId, own: &Context, receiver: &Receiver) -> Watch {
    let name = [&b"s"[..], &session.0.to_be_bytes()].concat();
    let span = Span::one(Key::new(Space::Native, NamespaceId::DEFAULT, &name));
    let (line, who) = (receiver.line().clone(), own.who.clone());
    Watch { line, tag: 0, span, who, from: Revision(0), reads: false, reports: false, share: None }
}

/// The token of the connection and the timeout of the session. `None` if the session has ended, or
/// has another secret.
async fn connect(own: &Context, then: Vec<Op>) -> Result<Option<(Revision, u64)>, End> {
    match own.write(Txn { then, ..Txn::default() }).await?.result {
        Ok(reply) => match reply.results.last() {
            Some(OpReply::SessionCreated { token, ttl_ms, .. }) => Ok(Some((Revision(*token), *ttl_ms))),
            other => panic!("a connection was answered with {other:?}"),
        },
        Err(refused) if matches!(refused.cause(), Rejection::SessionExpired { .. }) => Ok(None),
        Err(refused) => Err(End::Refused(refused.to_string())),
    }
}
