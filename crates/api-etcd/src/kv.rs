//! etcd's KV service: Range, RangeStream, Put, DeleteRange, Txn, Compact.
//!
//! Requests are validated in the same order as in etcd, so that a request with two problems gets
//! the same error. Checks that need the state (leases, revisions, missing keys) happen in the state
//! machine. Reads are linearizable unless the client asks for a serializable read.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use tenure_machine::{
    Compare, CompareTarget, Delete, NamespaceId, Op, OpReply, Order, Put, Range, RangeReply,
    Record, Relation, Reply, Revision, SessionId, SortBy, Space, Span, SubTxn, Txn, TxnReply,
};
use tenure_runtime::call::{
    Code, FRAME_HEAD, Incoming, Outgoing, RequestMetadata, Router, Status, UnaryResponse,
    response_not_sent,
};
use tenure_runtime::driver::handle::ReadReply;
use tenure_runtime::limits::memory_budget::ConnectionBudget;
use tenure_runtime::limits::offload::{LARGE_BYTES, drop_in_background, try_offload};
use tenure_runtime::{Consistency, Context, protobuf};
use tenure_wire::etcd::etcdserverpb as pb;

use crate::chunked::{self, CHUNKED_BYTES_MIN, ChunkedList, list_bytes};
use crate::encode::{self, KeyFields};
use crate::errors::{self, EtcdError, from_rejection};
use crate::{admit, decode, encoded, failed, require_leader};

/// A chunk of RangeStream is sent when it reaches this size.
const CHUNK_BYTES: usize = 256 << 10;

/// etcd wraps a request before it checks its size. The wrapper adds two field headers and a request
/// id.
const ENVELOPE_BYTES: usize = 18;

pub(crate) fn mount(router: &mut Router, context: &Context) {
    let c = context.clone();
    router.unary_chunked("/etcdserverpb.KV/Range", move |call, message| {
        range(c.clone(), call, message)
    });
    crate::stream(router, context, "/etcdserverpb.KV/RangeStream", range_stream);
    let c = context.clone();
    router.unary("/etcdserverpb.KV/Put", move |call, message| put(c.clone(), call, message));
    let c = context.clone();
    router.unary_chunked("/etcdserverpb.KV/DeleteRange", move |call, message| {
        delete_range(c.clone(), call, message)
    });
    let c = context.clone();
    router.unary("/etcdserverpb.KV/Txn", move |call, message| txn(c.clone(), call, message));
    crate::unary(router, context, "/etcdserverpb.KV/Compact", compact);
}

async fn range(
    context: Context,
    call: RequestMetadata,
    message: Bytes,
) -> Result<UnaryResponse, Status> {
    require_leader(&context, &call)?;
    let context = admit(context, &call, "/etcdserverpb.KV/Range").await?;
    let request: pb::RangeRequest = decode(message)?;
    check_range(&request)?;
    let fields = KeyFields::of(request.keys_only, request.sort_target);
    let dropped = context.identity.dropped();
    let (reply, revision) =
        read(context.range(range_op(&request), Consistency::stale_if(request.serializable)).await)?;
    let capacity = encode::range_capacity(&reply);
    if capacity > CHUNKED_BYTES_MIN {
        return Box::pin(long_range(
            context,
            call.budget,
            request,
            fields,
            (reply, revision, dropped),
        ))
        .await;
    }
    Ok(encode::range(&context.identity, revision, &reply, fields, capacity).into())
}

/// Returns a large range as a chunked response. If the connection has too many unread responses,
/// this drops the records, waits for a permit, and reads the range again.
async fn long_range(
    context: Context,
    budget: Arc<ConnectionBudget>,
    request: pb::RangeRequest,
    fields: KeyFields,
    (mut reply, mut revision, mut dropped): (RangeReply, Revision, u64),
) -> Result<UnaryResponse, Status> {
    let list_memory = list_bytes(&reply.records);
    let permit = match budget.try_acquire_response_permit(list_memory) {
        Some(permit) => permit,
        None => {
            drop_in_background(reply);
            let permit = budget.acquire_response_permit(list_memory).await?;
            dropped = context.identity.dropped();
            (reply, revision) = read(
                context
                    .range(range_op(&request), Consistency::stale_if(request.serializable))
                    .await,
            )?;
            permit
        }
    };
    let identity = context.identity.clone();
    let count = reply.records.len();
    chunked::build(count, move || {
        ChunkedList::range(&identity, revision, reply, fields, dropped, permit)
    })
    .await
}

pub(crate) fn read<T>(reply: ReadReply<T>) -> Result<(T, Revision), Status> {
    let (result, revision) = reply.map_err(failed)?;
    Ok((result.map_err(|rejection| from_rejection(&rejection))?, revision))
}

async fn put(context: Context, call: RequestMetadata, message: Bytes) -> Result<Bytes, Status> {
    require_leader(&context, &call)?;
    let context = admit(context, &call, "/etcdserverpb.KV/Put").await?;
    let size = message.len();
    let request: pb::PutRequest = decode(message)?;
    check_put(&request)?;
    check_size(&context, size)?;
    let reply = write(&context, Txn::of(put_op(&request))).await?;
    match results(&reply)? {
        [OpReply::Put { prev }] => {
            Ok(encode::put(&context.identity, reply.revision, prev.as_ref()))
        }
        _ => Err(unexpected()),
    }
}

async fn delete_range(
    context: Context,
    call: RequestMetadata,
    message: Bytes,
) -> Result<UnaryResponse, Status> {
    require_leader(&context, &call)?;
    let context = admit(context, &call, "/etcdserverpb.KV/DeleteRange").await?;
    let size = message.len();
    let request: pb::DeleteRangeRequest = decode(message)?;
    check_delete(&request)?;
    check_size(&context, size)?;

    let reply = write(&context, Txn::of(delete_op(&request))).await?;
    let [OpReply::Delete { deleted, prev }] = results(&reply)? else {
        return Err(unexpected());
    };
    if protobuf::records_capacity(prev) <= CHUNKED_BYTES_MIN {
        return Ok(encode::delete(&context.identity, reply.revision, *deleted, prev).into());
    }

    // A long list of deleted records is encoded in chunks, as the client reads it.
    let response = ChunkedList::delete(
        &context.identity,
        &call.budget,
        reply.revision,
        *deleted,
        prev.clone(),
    );
    let response = response.map_err(|exceeded| {
        let reason = format!("the keys are deleted, but cannot be returned: {exceeded}");
        Status::new(Code::Unknown, reason)
    })?;
    Ok(UnaryResponse::Chunked(Box::new(response)))
}

async fn txn(context: Context, call: RequestMetadata, message: Bytes) -> Result<Bytes, Status> {
    require_leader(&context, &call)?;
    let context = admit(context, &call, "/etcdserverpb.KV/Txn").await?;
    let size = message.len();
    let request: pb::TxnRequest = decode(message)?;
    check_txn(&request, context.settings.max_txn_ops)?;

    let txn = Txn {
        compares: request.compare.iter().filter_map(compare).collect(),
        then: request.success.iter().filter_map(op).collect(),
        otherwise: request.failure.iter().filter_map(op).collect(),
        ..Txn::default()
    };

    // A transaction that only reads does not go through the log.
    if is_read_only(&request) {
        let consistency = Consistency::stale_if(is_serializable(&request));
        let (reply, revision) = read(context.read_txn(txn, consistency).await)?;
        return txn_response(&context, revision, reply, request).await;
    }

    check_size(&context, size)?;
    let reply = write(&context, txn).await?;
    match reply.result {
        Ok(result) => txn_response(&context, reply.revision, result, request).await,
        Err(rejection) => Err(from_rejection(&rejection)),
    }
}

async fn txn_response(
    context: &Context,
    revision: Revision,
    reply: TxnReply,
    request: pb::TxnRequest,
) -> Result<Bytes, Status> {
    if protobuf::txn_capacity(&reply) < LARGE_BYTES {
        return Ok(encode::txn(&context.identity, revision, &reply, &request));
    }
    let identity = context.identity.clone();
    Box::pin(try_offload(move || encode::txn(&identity, revision, &reply, &request)))
        .await
        .ok_or_else(response_not_sent)
}

async fn compact(
    context: Context,
    request: pb::CompactionRequest,
) -> Result<pb::CompactionResponse, Status> {
    let reply = write(&context, Txn::of(Op::Compact { revision: request.revision })).await?;
    results(&reply)?;
    Ok(pb::CompactionResponse { header: Some(encode::header(&context.identity, reply.revision)) })
}

async fn write(context: &Context, txn: Txn) -> Result<Reply, Status> {
    context.write(txn).await.map_err(failed)
}

fn results(reply: &Reply) -> Result<&[OpReply], Status> {
    match &reply.result {
        Ok(result) => Ok(&result.results),
        Err(rejection) => Err(from_rejection(rejection)),
    }
}

fn unexpected() -> Status {
    Status::internal("the state machine returned a reply of the wrong kind")
}

/// Sends the response of Range in chunks. The header, `count` and `more` are in the last one.
async fn range_stream(
    context: Context,
    mut incoming: Incoming,
    outgoing: Outgoing,
) -> Result<(), Status> {
    // Field numbers in `RangeResponse`.
    const KVS: u8 = 2;
    const MORE: u8 = 3;
    const COUNT: u8 = 4;

    let Some(message) = incoming.next().await else { return Ok(()) };
    let request: pb::RangeRequest = decode(message?)?;
    check_range(&request)?;
    if !is_default_order(&request) {
        return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
    }
    if has_revision_filters(&request) {
        return Err(Status::unimplemented("RangeStream does not support revision filters"));
    }

    let consistency = Consistency::stale_if(request.serializable);
    if request.count_only {
        let (reply, revision) = read(context.range(range_op(&request), consistency).await)?;
        let range_response = pb::RangeResponse {
            header: Some(encode::header(&context.identity, revision)),
            count: reply.count as i64,
            ..Default::default()
        };
        let response = encoded(&pb::RangeStreamResponse { range_response: Some(range_response) });
        return outgoing.send(response).await;
    }

    let span = key_span(&request.key, &request.range_end);
    let mut slices = context.slices(span, request.revision, consistency).map_err(failed)?;
    let limit = if request.limit > 0 { request.limit as u64 } else { u64::MAX };
    let fields = KeyFields::of(request.keys_only, request.sort_target);

    // Read the whole range, because `count` includes the records beyond the limit.
    let mut count = 0u64;
    let mut sent = 0u64;
    while let Some(slice) = slices.next().await {
        let mut slice = slice.map_err(|rejection| from_rejection(&rejection))?;
        count += slice.records.len() as u64;
        let wanted = (limit - sent).min(slice.records.len() as u64);
        // etcd reads one record more than it sends, and includes that record in the sort.
        let read = (wanted as usize + 1).min(slice.records.len());
        sort_chunk(&mut slice.records[..read], request.sort_target);
        sent += wanted;

        let mut body = BytesMut::new();
        for record in &slice.records[..wanted as usize] {
            encode::put_key_value(&mut body, KVS, record, fields);
            if body.len() >= CHUNK_BYTES {
                outgoing.send_chunk(framed_range(&body)).await?;
                body.clear();
            }
        }

        if slice.is_last {
            let has_more = count > sent;
            encode::put_header(&mut body, &context.identity, slice.current.0);
            protobuf::put_number(&mut body, MORE, u64::from(has_more));
            protobuf::put_number(&mut body, COUNT, count);
            outgoing.send_chunk(framed_range(&body)).await?;
            return Ok(());
        }
        if !body.is_empty() {
            outgoing.send_chunk(framed_range(&body)).await?;
        }
    }

    // The driver has stopped before the last slice.
    Err(errors::STOPPED.into())
}

/// Sorts one chunk of a range stream. Given a sort target without a sort order, etcd sorts each
/// chunk separately.
fn sort_chunk(records: &mut [Record], sort_target: i32) {
    use pb::range_request::SortTarget;
    match SortTarget::try_from(sort_target) {
        Ok(SortTarget::Version) => records.sort_by_key(|record| record.meta().version),
        Ok(SortTarget::Create) => records.sort_by_key(|record| record.meta().create_revision),
        Ok(SortTarget::Mod) => records.sort_by_key(|record| record.meta().mod_revision),
        Ok(SortTarget::Value) => records.sort_by(|a, b| a.value().cmp(b.value())),
        // The records are already sorted by key.
        Ok(SortTarget::Key) | Err(_) => {}
    }
}

/// Wraps an encoded `RangeResponse` in a `RangeStreamResponse` and a gRPC frame.
fn framed_range(body: &[u8]) -> Bytes {
    let head = 1 + protobuf::varint_len(body.len() as u64);
    let mut out = BytesMut::with_capacity(FRAME_HEAD + head + body.len());
    out.put_u8(0);
    out.put_u32((head + body.len()) as u32);
    protobuf::put_message_head(&mut out, 1, body.len());
    out.put_slice(body);
    out.freeze()
}

fn check_size(context: &Context, size: usize) -> Result<(), Status> {
    if size + ENVELOPE_BYTES > context.settings.max_request_bytes {
        Err(errors::REQUEST_TOO_LARGE.into())
    } else {
        Ok(())
    }
}

fn check_range(request: &pb::RangeRequest) -> Result<(), EtcdError> {
    if request.key.is_empty() {
        return Err(errors::EMPTY_KEY);
    }
    let is_known = pb::range_request::SortOrder::try_from(request.sort_order).is_ok()
        && pb::range_request::SortTarget::try_from(request.sort_target).is_ok();
    if is_known { Ok(()) } else { Err(errors::INVALID_SORT_OPTION) }
}

fn check_put(request: &pb::PutRequest) -> Result<(), EtcdError> {
    if request.key.is_empty() {
        return Err(errors::EMPTY_KEY);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(errors::VALUE_PROVIDED);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(errors::LEASE_PROVIDED);
    }
    Ok(())
}

fn check_delete(request: &pb::DeleteRangeRequest) -> Result<(), EtcdError> {
    if request.key.is_empty() { Err(errors::EMPTY_KEY) } else { Ok(()) }
}

/// Checks the number of operations, then the compares, then each operation. As in etcd, a nested
/// transaction is limited to `ops_max` minus the operations of its parent.
fn check_txn(request: &pb::TxnRequest, ops_max: usize) -> Result<(), EtcdError> {
    let ops = request.compare.len().max(request.success.len()).max(request.failure.len());
    if ops > ops_max {
        return Err(errors::TOO_MANY_OPS);
    }
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(errors::EMPTY_KEY);
    }
    for op in request.success.iter().chain(&request.failure) {
        check_op(op, ops_max - ops)?;
    }
    Ok(())
}

fn check_op(op: &pb::RequestOp, ops_max: usize) -> Result<(), EtcdError> {
    use pb::request_op::Request;
    match &op.request {
        Some(Request::RequestRange(request)) => check_range(request),
        Some(Request::RequestPut(request)) => check_put(request),
        Some(Request::RequestDeleteRange(request)) => check_delete(request),
        Some(Request::RequestTxn(request)) => check_txn(request, ops_max),
        None => Err(errors::KEY_NOT_FOUND),
    }
}

/// Whether a transaction contains only ranges. As in etcd, nested transactions always go through
/// the log.
fn is_read_only(request: &pb::TxnRequest) -> bool {
    ranges(request).all(|range| range.is_some())
}

fn is_serializable(request: &pb::TxnRequest) -> bool {
    ranges(request).all(|range| range.is_some_and(|range| range.serializable))
}

fn ranges(request: &pb::TxnRequest) -> impl Iterator<Item = Option<&pb::RangeRequest>> {
    request.success.iter().chain(&request.failure).map(|op| match &op.request {
        Some(pb::request_op::Request::RequestRange(range)) => Some(range),
        _ => None,
    })
}

fn is_default_order(request: &pb::RangeRequest) -> bool {
    use pb::range_request::{SortOrder, SortTarget};
    request.sort_order == SortOrder::None as i32
        || (request.sort_target == SortTarget::Key as i32
            && request.sort_order == SortOrder::Ascend as i32)
}

fn has_revision_filters(request: &pb::RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

pub(crate) fn key_span(key: &[u8], range_end: &[u8]) -> Span {
    Span::etcd(Space::Keys, NamespaceId::DEFAULT, key, range_end)
}

pub(crate) fn range_op(request: &pb::RangeRequest) -> Range {
    use pb::range_request::{SortOrder, SortTarget};
    let order = match SortOrder::try_from(request.sort_order) {
        Ok(SortOrder::Ascend) => Order::Ascending,
        Ok(SortOrder::Descend) => Order::Descending,
        _ => Order::None,
    };
    let sort_by = match SortTarget::try_from(request.sort_target) {
        Ok(SortTarget::Version) => SortBy::Version,
        Ok(SortTarget::Create) => SortBy::CreateRevision,
        Ok(SortTarget::Mod) => SortBy::ModRevision,
        Ok(SortTarget::Value) => SortBy::Value,
        _ => SortBy::Key,
    };
    Range {
        span: key_span(&request.key, &request.range_end),
        limit: request.limit,
        revision: request.revision,
        order,
        sort_by,
        keys_only: request.keys_only,
        count_only: request.count_only,
        min_mod_revision: request.min_mod_revision,
        max_mod_revision: request.max_mod_revision,
        min_create_revision: request.min_create_revision,
        max_create_revision: request.max_create_revision,
    }
}

pub(crate) fn put_op(request: &pb::PutRequest) -> Op {
    Op::Put(Put {
        key: tenure_machine::Key::new(Space::Keys, NamespaceId::DEFAULT, &request.key),
        value: request.value[..].into(),
        session: SessionId(request.lease as u64),
        prev: request.prev_kv,
        keep_value: request.ignore_value,
        keep_session: request.ignore_lease,
    })
}

pub(crate) fn delete_op(request: &pb::DeleteRangeRequest) -> Op {
    Op::Delete(Delete { span: key_span(&request.key, &request.range_end), prev: request.prev_kv })
}

/// Converts an operation of a transaction. Returns `None` only for an operation that validation has
/// already rejected.
fn op(op: &pb::RequestOp) -> Option<Op> {
    use pb::request_op::Request;
    Some(match op.request.as_ref()? {
        Request::RequestRange(request) => Op::Range(range_op(request)),
        Request::RequestPut(request) => put_op(request),
        Request::RequestDeleteRange(request) => delete_op(request),
        Request::RequestTxn(request) => Op::Txn(Box::new(SubTxn {
            compares: request.compare.iter().filter_map(compare).collect(),
            then: request.success.iter().filter_map(self::op).collect(),
            otherwise: request.failure.iter().filter_map(self::op).collect(),
        })),
    })
}

/// Converts an etcd compare to the state machine's. Returns `None` for a compare that is always
/// true, which can happen if its relation or target is unknown.
fn compare(compare: &pb::Compare) -> Option<Compare> {
    use pb::compare::{CompareResult, CompareTarget as Target, TargetUnion};

    // An operand that is missing, or is meant for another target, counts as zero or empty.
    let target = match (Target::try_from(compare.target).ok(), &compare.target_union) {
        (Some(Target::Version), Some(TargetUnion::Version(n))) => Some(CompareTarget::Version(*n)),
        (Some(Target::Version), _) => Some(CompareTarget::Version(0)),
        (Some(Target::Create), Some(TargetUnion::CreateRevision(n))) => {
            Some(CompareTarget::CreateRevision(*n))
        }
        (Some(Target::Create), _) => Some(CompareTarget::CreateRevision(0)),
        (Some(Target::Mod), Some(TargetUnion::ModRevision(n))) => {
            Some(CompareTarget::ModRevision(*n))
        }
        (Some(Target::Mod), _) => Some(CompareTarget::ModRevision(0)),
        (Some(Target::Value), Some(TargetUnion::Value(value))) => {
            Some(CompareTarget::Value(value[..].into()))
        }
        (Some(Target::Value), _) => Some(CompareTarget::Value(Box::default())),
        (Some(Target::Lease), Some(TargetUnion::Lease(n))) => Some(CompareTarget::Lease(*n)),
        (Some(Target::Lease), _) => Some(CompareTarget::Lease(0)),
        // An unknown target compares as equal.
        (None, _) => None,
    };

    let relation = match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => Some(Relation::Equal),
        Ok(CompareResult::Greater) => Some(Relation::Greater),
        Ok(CompareResult::Less) => Some(Relation::Less),
        Ok(CompareResult::NotEqual) => Some(Relation::NotEqual),
        Err(_) => None,
    };

    // etcd does not reject an unknown relation or target, so imitate the result that it computes.
    let (relation, target) = match (relation, target) {
        (Some(relation), Some(target)) => (relation, target),
        // As in etcd, a value compare fails for a missing key even if its relation is unknown, so
        // test that the key exists.
        (None, Some(CompareTarget::Value(_))) => (Relation::Greater, CompareTarget::Version(0)),
        (None, _) | (Some(Relation::Equal), None) => return None,
        // An unknown target fails every other relation. So does this compare, because no version is
        // negative.
        (Some(_), None) => (Relation::Less, CompareTarget::Version(0)),
    };
    Some(Compare { span: key_span(&compare.key, &compare.range_end), relation, target })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nested(levels: usize) -> pb::TxnRequest {
        let inner = match levels {
            0 => pb::request_op::Request::RequestPut(pb::PutRequest {
                key: Bytes::from_static(b"k"),
                ..Default::default()
            }),
            _ => pb::request_op::Request::RequestTxn(nested(levels - 1)),
        };
        pb::TxnRequest {
            success: vec![pb::RequestOp { request: Some(inner) }],
            ..Default::default()
        }
    }

    #[test]
    fn nested_transactions_share_the_limit() {
        assert_eq!(check_txn(&nested(2), 3), Ok(()));
        assert_eq!(check_txn(&nested(3), 3), Err(errors::TOO_MANY_OPS));
    }

    #[test]
    fn checks_in_order() {
        let range = |key: &'static [u8], sort_order| pb::RangeRequest {
            key: Bytes::from_static(key),
            sort_order,
            ..Default::default()
        };
        assert_eq!(check_range(&range(b"", 99)), Err(errors::EMPTY_KEY));
        assert_eq!(check_range(&range(b"k", 99)), Err(errors::INVALID_SORT_OPTION));
        let put = pb::PutRequest {
            key: Bytes::from_static(b"k"),
            lease: 1,
            ignore_lease: true,
            ..Default::default()
        };
        assert_eq!(check_put(&put), Err(errors::LEASE_PROVIDED));
        let empty =
            pb::TxnRequest { success: vec![pb::RequestOp { request: None }], ..Default::default() };
        assert_eq!(check_txn(&empty, 128), Err(errors::KEY_NOT_FOUND));
        assert!(
            is_read_only(&pb::TxnRequest::default()) && is_serializable(&pb::TxnRequest::default())
        );
        assert!(!is_read_only(&nested(1)));
    }
}
