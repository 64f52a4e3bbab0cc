//! etcd's Lock and Election services: the recipes of its client libraries, run by the server.
//!
//! To acquire a lock, a client puts a key `NAME/LEASE`. The client with the oldest key holds the
//! lock. Every other client waits until the key just before its own is deleted.
//!
//! Keys, values and revisions are the same as in the recipes, so a lock from this service also
//! excludes clients that run the recipe themselves. If a caller disconnects while it waits, its key
//! is deleted at once. As with etcd, the caller must keep its lease alive.

use std::time::Duration;

use bytes::Bytes;
use tenure_machine::{Compare, CompareTarget, Op, OpReply, Record, Relation, Revision, Txn};
use tenure_runtime::call::{Closed, Code, Incoming, Outgoing, Router, Status};
use tenure_runtime::watch::subscription::{Subscription, SubscriptionEvent};
use tenure_runtime::{Consistency, Context};
use tenure_wire::etcd::etcdserverpb as pb;
use tenure_wire::etcd::mvccpb::KeyValue;
use tenure_wire::etcd::v3electionpb as election;
use tenure_wire::etcd::v3lockpb as lock;

use crate::errors::from_rejection;
use crate::kv::{delete_op, key_span, put_op, range_op, read};
use crate::{decode, encode, encoded, failed, lease, stream, unary};

/// The TTL, in seconds, of the lease that is granted to a caller that did not specify a lease.
const LEASE_TTL: i64 = 60;
/// How often a subscription reports progress. This module ignores progress events.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) fn mount(router: &mut Router, context: &Context) {
    unary(router, context, "/v3lockpb.Lock/Lock", acquire_lock);
    unary(router, context, "/v3lockpb.Lock/Unlock", unlock);
    unary(router, context, "/v3electionpb.Election/Campaign", campaign);
    unary(router, context, "/v3electionpb.Election/Proclaim", proclaim);
    unary(router, context, "/v3electionpb.Election/Leader", leader);
    unary(router, context, "/v3electionpb.Election/Resign", resign);
    stream(router, context, "/v3electionpb.Election/Observe", observe);
}

// ---- Locks ----

async fn acquire_lock(
    context: Context,
    request: lock::LockRequest,
) -> Result<lock::LockResponse, Status> {
    let lease = lease_or_grant(&context, request.lease).await?;
    let (contender, _) = Contender::enqueue(&context, &request.name, lease, Bytes::new()).await?;
    let mut revision = contender.revision;
    let key = contender.key.clone();

    let has_waited = contender.wait().await?;
    if has_waited {
        // Check that the lock key still exists, because its lease may have expired during the wait.
        let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
        let (record, read_at) = first_record(&context, &get).await?;
        if record.is_none() {
            return Err(Status::new(Code::Unknown, "mutex: session is expired"));
        }
        revision = read_at;
    }

    contender.keep();
    Ok(lock::LockResponse { header: Some(encode::header(&context.identity, revision)), key })
}

async fn unlock(
    context: Context,
    request: lock::UnlockRequest,
) -> Result<lock::UnlockResponse, Status> {
    let delete = delete_op(&pb::DeleteRangeRequest { key: request.key, ..Default::default() });
    let (revision, ..) = write(&context, Txn::of(delete)).await?;
    Ok(lock::UnlockResponse { header: Some(encode::header(&context.identity, revision)) })
}

// ---- Elections ----

async fn campaign(
    context: Context,
    request: election::CampaignRequest,
) -> Result<election::CampaignResponse, Status> {
    let lease = lease_or_grant(&context, request.lease).await?;
    let (contender, existing) =
        Contender::enqueue(&context, &request.name, lease, request.value.clone()).await?;
    let key = election::LeaderKey {
        name: request.name,
        key: contender.key.clone(),
        rev: contender.create_revision.0 as i64,
        lease,
    };
    // If this lease has already campaigned with a different value, update the value.
    if existing.is_some_and(|existing| existing.value() != &request.value[..]) {
        publish(&context, &key, request.value).await?;
    }
    contender.wait().await?;
    let revision = contender.revision;
    contender.keep();
    Ok(election::CampaignResponse {
        header: Some(encode::header(&context.identity, revision)),
        leader: Some(key),
    })
}

async fn proclaim(
    context: Context,
    request: election::ProclaimRequest,
) -> Result<election::ProclaimResponse, Status> {
    let revision = publish(&context, &require_leader_key(request.leader)?, request.value).await?;
    Ok(election::ProclaimResponse { header: Some(encode::header(&context.identity, revision)) })
}

async fn publish(
    context: &Context,
    leader: &election::LeaderKey,
    value: Bytes,
) -> Result<Revision, Status> {
    let put = pb::PutRequest {
        key: leader.key.clone(),
        value,
        lease: leader.lease,
        ..Default::default()
    };
    let (revision, is_leader, _) =
        write(context, if_created_at(&leader.key, leader.rev, put_op(&put))).await?;
    if is_leader { Ok(revision) } else { Err(Status::new(Code::Unknown, "election: not leader")) }
}

async fn resign(
    context: Context,
    request: election::ResignRequest,
) -> Result<election::ResignResponse, Status> {
    let leader = require_leader_key(request.leader)?;
    let delete =
        delete_op(&pb::DeleteRangeRequest { key: leader.key.clone(), ..Default::default() });
    let (revision, ..) = write(&context, if_created_at(&leader.key, leader.rev, delete)).await?;
    Ok(election::ResignResponse { header: Some(encode::header(&context.identity, revision)) })
}

async fn leader(
    context: Context,
    request: election::LeaderRequest,
) -> Result<election::LeaderResponse, Status> {
    let (found, revision) = first_record(&context, &oldest_key_request(&request.name)).await?;
    match found {
        Some(leader) => Ok(leader_response(&context, revision, &leader)),
        None => Err(Status::new(Code::Unknown, "election: no leader")),
    }
}

/// Streams the current leader of an election, each value that it proclaims, and then its
/// successors.
async fn observe(
    context: Context,
    mut incoming: Incoming,
    outgoing: Outgoing,
) -> Result<(), Status> {
    let Some(message) = incoming.next().await else { return Ok(()) };
    let request: election::LeaderRequest = decode(message?)?;
    let send = async |revision: Revision, leader: &Record| {
        outgoing.send(encoded(&leader_response(&context, revision, leader))).await
    };
    let all = oldest_key_request(&request.name);

    // `next_changes` returns `None` after a compaction. The loop then looks up the leader again.
    let run = async {
        loop {
            // The oldest key is the leader's. If there is none, wait for the first candidate.
            let (found, revision) = first_record(&context, &all).await?;
            let (leader, revision) = match found {
                Some(leader) => (leader, revision),
                None => {
                    let mut candidates =
                        subscribe(&context, &all.key, &all.range_end, revision.next());
                    let Some(changes) = next_changes(&mut candidates).await? else { continue };
                    let Some(put) = changes.into_iter().find(|record| !record.is_tombstone())
                    else {
                        continue;
                    };
                    let revision = put.mod_revision();
                    (put, revision)
                }
            };
            send(revision, &leader).await?;

            // Send each new value of the leader's key, until the key is deleted.
            let mut changes = subscribe(&context, leader.name(), b"", revision.next());
            'term: while let Some(records) = next_changes(&mut changes).await? {
                for record in records {
                    if record.is_tombstone() {
                        break 'term;
                    }
                    send(record.mod_revision(), &record).await?;
                }
            }
        }
    };

    tokio::select! {
        ended = run => ended,
        () = outgoing.closed() => Err(Closed.into()),
    }
}

fn require_leader_key(leader: Option<election::LeaderKey>) -> Result<election::LeaderKey, Status> {
    leader.ok_or_else(|| Status::new(Code::Unknown, "\"leader\" field must be provided"))
}

fn leader_response(
    context: &Context,
    revision: Revision,
    leader: &Record,
) -> election::LeaderResponse {
    let meta = leader.meta();
    let kv = KeyValue {
        key: Bytes::copy_from_slice(leader.name()),
        value: Bytes::copy_from_slice(leader.value()),
        create_revision: meta.create_revision.0 as i64,
        mod_revision: meta.mod_revision.0 as i64,
        version: meta.version as i64,
        lease: meta.owner.0 as i64,
    };
    election::LeaderResponse {
        header: Some(encode::header(&context.identity, revision)),
        kv: Some(kv),
    }
}

// ---- The queue of keys ----

/// The key of a client that wants to hold a lock or to lead. Dropping this deletes the key, unless
/// [`Self::keep`] was called.
struct Contender {
    context: Context,
    prefix: Bytes,
    key: Bytes,
    /// The revision at which the key was created.
    create_revision: Revision,
    /// The revision of the transaction that created or found the key.
    revision: Revision,
    /// Whether the key was first in the queue at `revision`.
    is_first: bool,
    is_kept: bool,
}

impl Drop for Contender {
    fn drop(&mut self) {
        if !self.is_kept {
            let delete =
                delete_op(&pb::DeleteRangeRequest { key: self.key.clone(), ..Default::default() });
            self.context.write_detached(if_created_at(
                &self.key,
                self.create_revision.0 as i64,
                delete,
            ));
        }
    }
}

impl Contender {
    /// Joins the queue by creating this lease's key. If the key already exists, also returns its
    /// record.
    async fn enqueue(
        context: &Context,
        name: &[u8],
        lease: i64,
        value: Bytes,
    ) -> Result<(Self, Option<Record>), Status> {
        let prefix = Bytes::from([name, b"/"].concat());
        // Format a negative lease id as Go does: a minus sign, then the absolute value in hex.
        let sign = if lease < 0 { "-" } else { "" };
        let key = Bytes::from(
            [&prefix[..], format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat(),
        );

        // Create the key if it is missing (create revision 0), or else read it. Both branches then
        // read the lock owner's key.
        let put = put_op(&pb::PutRequest { key: key.clone(), value, lease, ..Default::default() });
        let owner = || Op::Range(range_op(&oldest_key_request(name)));
        let mut txn = if_created_at(&key, 0, put);
        txn.then.push(owner());
        let get = pb::RangeRequest { key: key.clone(), ..Default::default() };
        txn.otherwise = vec![Op::Range(range_op(&get)), owner()];
        let (revision, _, results) = write(context, txn).await?;

        let mut records = results.into_iter().map(|result| match result {
            OpReply::Range(mut range) => range.records.pop(),
            _ => None,
        });
        let existing = records.next().flatten();
        let owner = records.next().flatten();

        // The revision that created the key is its position in the queue.
        let create_revision =
            existing.as_ref().map_or(revision, |existing| existing.meta().create_revision);
        let is_first = owner.is_none_or(|owner| owner.meta().create_revision == create_revision);
        let contender = Self {
            context: context.clone(),
            prefix,
            key,
            create_revision,
            revision,
            is_first,
            is_kept: false,
        };
        Ok((contender, existing))
    }

    /// Waits until the queue has no older key. Returns whether it had to wait.
    async fn wait(&self) -> Result<bool, Status> {
        use pb::range_request::{SortOrder, SortTarget};
        // Return early if the caller already holds the lock, so that a failed read cannot make it
        // lose the lock.
        if self.is_first {
            return Ok(false);
        }
        let before = pb::RangeRequest {
            key: self.prefix.clone(),
            range_end: prefix_end(&self.prefix),
            limit: 1,
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Create.into(),
            max_create_revision: self.create_revision.0 as i64 - 1,
            ..Default::default()
        };
        let mut has_waited = false;
        loop {
            let (older, revision) = first_record(&self.context, &before).await?;
            let Some(older) = older else { return Ok(has_waited) };
            has_waited = true;
            let mut changes = subscribe(&self.context, older.name(), b"", revision.next());
            while let Some(records) = next_changes(&mut changes).await?
                && !records.iter().any(Record::is_tombstone)
            {}
        }
    }

    fn keep(mut self) {
        self.is_kept = true;
    }
}

async fn lease_or_grant(context: &Context, lease: i64) -> Result<i64, Status> {
    match lease {
        0 => Ok(lease::grant(context.clone(), pb::LeaseGrantRequest { ttl: LEASE_TTL, id: 0 })
            .await?
            .id),
        lease => Ok(lease),
    }
}

/// The request that reads the oldest key of a queue, which is the lock holder's.
fn oldest_key_request(name: &[u8]) -> pb::RangeRequest {
    use pb::range_request::{SortOrder, SortTarget};
    let prefix = Bytes::from([name, b"/"].concat());
    pb::RangeRequest {
        range_end: prefix_end(&prefix),
        key: prefix,
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..Default::default()
    }
}

/// The exclusive end of the key range for a prefix. The prefix must end with a slash.
fn prefix_end(prefix: &[u8]) -> Bytes {
    Bytes::from([&prefix[..prefix.len() - 1], b"0"].concat())
}

fn if_created_at(key: &[u8], revision: i64, then: Op) -> Txn {
    let target = CompareTarget::CreateRevision(revision);
    Txn {
        compares: vec![Compare { span: key_span(key, b""), relation: Relation::Equal, target }],
        then: vec![then],
        ..Txn::default()
    }
}

async fn first_record(
    context: &Context,
    range: &pb::RangeRequest,
) -> Result<(Option<Record>, Revision), Status> {
    let (mut reply, revision) =
        read(context.range(range_op(range), Consistency::Linearizable).await)?;
    Ok((reply.records.pop(), revision))
}

/// Runs a write transaction. Returns its revision, whether its compares succeeded, and its results.
async fn write(context: &Context, txn: Txn) -> Result<(Revision, bool, Vec<OpReply>), Status> {
    let reply = context.write(txn).await.map_err(failed)?;
    let result = reply.result.map_err(|rejection| from_rejection(&rejection))?;
    Ok((reply.revision, result.succeeded, result.results))
}

fn subscribe(context: &Context, key: &[u8], range_end: &[u8], from: Revision) -> Subscription {
    Subscription::new(&context.handle, key_span(key, range_end), from, PROGRESS_INTERVAL)
}

/// Waits for the subscription's next changes. `None` means that changes were lost, and the state
/// must be read again.
async fn next_changes(subscription: &mut Subscription) -> Result<Option<Vec<Record>>, Status> {
    loop {
        match subscription.next().await.map_err(failed)? {
            SubscriptionEvent::Changes(changes) => {
                return Ok(Some(changes.into_iter().map(|change| change.record).collect()));
            }
            SubscriptionEvent::Progress(_) => {}
            SubscriptionEvent::Compacted(_) => return Ok(None),
        }
    }
}
