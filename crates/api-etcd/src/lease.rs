//! etcd's Lease service. A lease is a session whose end deletes its keys.
//!
//! The TTL follows etcd's rules: whole seconds, at least one and a half election timeouts, at most
//! 9,000,000,000. The response to a keep-alive waits for a read-index round that started after the
//! request arrived. Keep-alives that arrive together share a round.
//!
//! The state machine only records that a lease exists. The leader keeps the deadlines.

use bytes::{BufMut as _, Bytes, BytesMut};
use tenure_machine::{
    Compare, CompareTarget, Condition, Key, NamespaceId, OnExpire, Op, Rejection, Relation,
    RuleError, SessionApi, SessionCreate, SessionId, Span, Txn,
};
use tenure_runtime::call::{FRAME_HEAD, Incoming, Outgoing, Router, Status};
use tenure_runtime::driver::handle::{Renewals, View};
use tenure_runtime::limits::request_budget::RequestBudget;
use tenure_runtime::{Consistency, Context};
use tenure_wire::etcd::etcdserverpb as pb;

use crate::errors::{self, from_rejection};
use crate::{decode, encode, failed, unary};

/// etcd's largest TTL, in seconds.
const TTL_MAX: i64 = 9_000_000_000;
/// The maximum number of keep-alives that share a read-index round.
const KEEP_ALIVES_MAX: usize = 1024;
/// The number of sessions that each query reads while listing leases.
const LIST_PAGE_SIZE: usize = 10_000;

pub(crate) fn mount(router: &mut Router, context: &Context) {
    unary(router, context, "/etcdserverpb.Lease/LeaseGrant", grant);
    unary(router, context, "/etcdserverpb.Lease/LeaseRevoke", revoke);
    unary(router, context, "/etcdserverpb.Lease/LeaseTimeToLive", time_to_live);
    unary(router, context, "/etcdserverpb.Lease/LeaseLeases", leases);
    crate::stream(router, context, "/etcdserverpb.Lease/LeaseKeepAlive", keep_alive);
}

/// Creates a lease as a session. A TTL below the minimum is raised, and id 0 asks for a random id.
pub(crate) async fn grant(
    context: Context,
    request: pb::LeaseGrantRequest,
) -> Result<pb::LeaseGrantResponse, Status> {
    if request.ttl > TTL_MAX {
        return Err(errors::LEASE_TTL_TOO_LARGE.into());
    }

    let ttl = request.ttl.max(context.settings.min_lease_ttl);
    let id =
        if request.id == 0 { tenure_runtime::random_id()? } else { SessionId(request.id as u64) };
    let create = SessionCreate {
        id,
        api: SessionApi::Etcd,
        ttl_ms: ttl as u64 * 1000,
        on_expire: OnExpire::Delete,
        name: Box::default(),
        metadata: Vec::new(),
        secret: None,
    };
    let reply = context.write(Txn::of(Op::SessionCreate(create))).await.map_err(failed)?;
    reply.result.map_err(|rejection| from_rejection(&rejection))?;

    Ok(pb::LeaseGrantResponse {
        header: Some(encode::header(&context.identity, reply.revision)),
        id: id.0 as i64,
        ttl,
        error: String::new(),
    })
}

async fn revoke(
    context: Context,
    request: pb::LeaseRevokeRequest,
) -> Result<pb::LeaseRevokeResponse, Status> {
    let session = SessionId(request.id as u64);
    // `SessionEnd` alone would also end a session of ZooKeeper or Consul.
    let target = CompareTarget::Condition(Box::new(Condition::SessionAlive(session)));
    let compares =
        vec![Compare { span: Span::one(Key::from_bytes(b"")), relation: Relation::Equal, target }];
    let txn = Txn { compares, ..Txn::of(Op::SessionEnd { session, token: None }) };
    let reply = context.write(txn).await.map_err(failed)?;
    if !reply.result.map_err(|rejection| from_rejection(&rejection))?.succeeded {
        return Err(from_rejection(&Rejection::SessionNotFound { session }));
    }
    Ok(pb::LeaseRevokeResponse { header: Some(encode::header(&context.identity, reply.revision)) })
}

/// Returns the remaining and the granted TTL of a lease, and its keys if requested. A lease that
/// does not exist has a TTL of -1.
async fn time_to_live(
    context: Context,
    request: pb::LeaseTimeToLiveRequest,
) -> Result<pb::LeaseTimeToLiveResponse, Status> {
    let id = SessionId(request.id as u64);
    let with_keys = request.keys;
    let connection = context.budget.clone();

    let read = move |view: &View<'_>| {
        let mut budget = RequestBudget::on_driver(&connection);
        let mut keys = Vec::new();
        if with_keys {
            for key in view.machine.session_keys(id) {
                let allowed = view.machine.may_read_span(view.principal, &Span::one(key.clone()));
                allowed.map_err(|refusal| errors::from_denial(&refusal))?;
                // The name is in memory twice: in the list, and in the encoded response.
                budget.charge(2 * key.name().len() + 64)?;
                keys.push(Bytes::copy_from_slice(key.name()));
            }
        }

        let is_lease = view.machine.session_exists(SessionApi::Etcd, NamespaceId::DEFAULT, id);
        let lease = view.machine.session(id).filter(|_| is_lease);
        let found = lease.map(|info| (info.ttl_ms, view.member.remaining_ms(id, view.now), keys));
        Ok::<_, Status>((found, view.machine.revision(), budget.into_permit()))
    };
    let (found, revision, _permit) =
        context.expensive_query(Consistency::Linearizable, read).await.map_err(failed)??;

    let header = Some(encode::header(&context.identity, revision));
    let Some((ttl_ms, remaining_ms, keys)) = found else {
        return Ok(pb::LeaseTimeToLiveResponse {
            header,
            id: request.id,
            ttl: -1,
            ..Default::default()
        });
    };

    // Only the leader keeps the deadlines, so a follower has to ask it.
    let remaining_ms = match remaining_ms {
        Some(remaining_ms) => remaining_ms,
        None => {
            let mut at_leader = context.remaining_ms_at_leader([id]).await.map_err(failed)?;
            at_leader.remove(&id).unwrap_or(ttl_ms)
        }
    };
    Ok(pb::LeaseTimeToLiveResponse {
        header,
        id: request.id,
        ttl: (remaining_ms / 1000) as i64,
        granted_ttl: (ttl_ms / 1000) as i64,
        keys,
    })
}

/// Lists the ids of all leases.
async fn leases(
    context: Context,
    _: pb::LeaseLeasesRequest,
) -> Result<pb::LeaseLeasesResponse, Status> {
    // Collect the remaining time and id of each lease, one page of sessions at a time.
    let mut found: Vec<(u64, i64)> = Vec::new();
    let mut after = SessionId(0);
    let revision = loop {
        let read = move |view: &View<'_>| {
            let page = view.machine.sessions(after, LIST_PAGE_SIZE);
            let last = page.last().map(|info| info.id).filter(|_| page.len() == LIST_PAGE_SIZE);
            let is_lease = |info: &&tenure_machine::SessionInfo| info.api == SessionApi::Etcd;
            let remaining = |info: &tenure_machine::SessionInfo| {
                view.member.remaining_ms(info.id, view.now).unwrap_or(info.ttl_ms)
            };
            let leases: Vec<(u64, i64)> = page
                .iter()
                .filter(is_lease)
                .map(|info| (remaining(info), info.id.0 as i64))
                .collect();

            // As in etcd, the caller needs read permission on every key that is attached to a
            // lease.
            if view.machine.require_root(view.principal).is_err() {
                for lease in page.iter().filter(is_lease) {
                    for key in view.machine.session_keys(lease.id) {
                        view.machine.may_read_span(view.principal, &Span::one(key.clone()))?;
                    }
                }
            }

            Ok((leases, last, view.machine.revision()))
        };

        let listed = context.expensive_query(Consistency::Stale, read).await.map_err(failed)?;
        let (mut leases, last, revision) =
            listed.map_err(|refusal: RuleError| errors::from_denial(&refusal))?;
        found.append(&mut leases);
        match last {
            Some(id) => after = id,
            None => break revision,
        }
    };

    // As in etcd, the list is sorted by remaining time.
    found.sort_unstable();
    let leases = found.into_iter().map(|(_, id)| pb::LeaseStatus { id }).collect();
    Ok(pb::LeaseLeasesResponse {
        header: Some(encode::header(&context.identity, revision)),
        leases,
    })
}

/// Renews the leases that a client names on its stream, with one response for each request.
async fn keep_alive(
    context: Context,
    mut incoming: Incoming,
    outgoing: Outgoing,
) -> Result<(), Status> {
    while let Some(message) = incoming.next().await {
        // Requests that have already arrived share one round of renewal.
        let mut ids = vec![keep_alive_id(message?)?];
        while ids.len() < KEEP_ALIVES_MAX
            && let Some(message) = incoming.try_next_ready()
        {
            ids.push(keep_alive_id(message?)?);
        }
        // etcd names a lease by its id alone, without the session's token.
        let no_token = 0;
        let sessions: Vec<_> = ids.iter().map(|&id| (SessionId(id as u64), no_token)).collect();
        let (renewals, revision) =
            context.renew(Renewals::of(SessionApi::Etcd, sessions)).await.map_err(failed)?;

        // Send all responses in one write. A TTL of 0 tells the client that its lease is gone.
        let mut frames = BytesMut::with_capacity(ids.len() * 48);
        for (&id, renewal) in ids.iter().zip(&renewals) {
            let ttl = match renewal {
                Ok(renewed) => (renewed.renewal.ttl_ms / 1000) as i64,
                Err(Rejection::SessionNotFound { .. } | Rejection::SessionExpired { .. }) => 0,
                Err(rejection) => return Err(from_rejection(rejection)),
            };
            let response = encode::keep_alive(&context.identity, revision, id, ttl);

            // A gRPC frame has a compression flag, a length and the message.
            frames.reserve(FRAME_HEAD + response.len());
            frames.put_u8(0);
            frames.put_u32(response.len() as u32);
            frames.put_slice(&response);
        }
        outgoing.send_framed(frames.freeze()).await?;
    }
    Ok(())
}

fn keep_alive_id(message: Bytes) -> Result<i64, Status> {
    Ok(decode::<pb::LeaseKeepAliveRequest>(message)?.id)
}
