//! Encodes the responses of the most frequent etcd calls directly from records.
//!
//! This avoids message structs and copies of keys and values. The bytes decode to the messages of
//! `etcdserverpb`, and the headers have the same fields as in etcd 3.7.

use bytes::{BufMut, Bytes, BytesMut};
use tenure_machine::{OpReply, RangeReply, Record, Revision, TxnReply};
use tenure_runtime::driver::identity::Identity;
use tenure_runtime::protobuf::{
    bytes_len, number_len, put_bytes, put_message_head, put_number, records_capacity, varint_len,
};
use tenure_wire::etcd::etcdserverpb as pb;
use tenure_wire::etcd::etcdserverpb::request_op::Request;

/// Builds the response header as a protobuf struct, for less frequent calls that are not encoded by
/// hand.
pub(crate) fn header(identity: &Identity, revision: Revision) -> pb::ResponseHeader {
    pb::ResponseHeader {
        cluster_id: identity.cluster(),
        member_id: identity.member(),
        revision: revision.0 as i64,
        raft_term: identity.term(),
    }
}

/// Writes the whole header, field 1 of every response.
pub(crate) fn put_header(out: &mut BytesMut, identity: &Identity, revision: u64) {
    let cluster = identity.cluster();
    let member = identity.member();
    let term = identity.term();

    put_message_head(
        out,
        1,
        number_len(cluster) + number_len(member) + number_len(revision) + number_len(term),
    );
    put_number(out, 1, cluster);
    put_number(out, 2, member);
    put_number(out, 3, revision);
    put_number(out, 4, term);
}

/// Writes the header of an operation inside a transaction response. It contains only the revision.
fn put_inner_header(out: &mut BytesMut, revision: u64) {
    put_message_head(out, 1, number_len(revision));
    put_number(out, 3, revision);
}

/// Which fields of a key are returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyFields {
    All,
    /// `keys_only`: neither value nor lease.
    Keys,
    /// `keys_only` sorted by value. In this case etcd 3.7 also returns the lease.
    KeysAndLease,
}

impl KeyFields {
    pub(crate) fn of(keys_only: bool, sort_target: i32) -> Self {
        match (keys_only, pb::range_request::SortTarget::Value as i32 == sort_target) {
            (false, _) => Self::All,
            (true, false) => Self::Keys,
            (true, true) => Self::KeysAndLease,
        }
    }
}

/// A borrowed view of the fields of a record that `mvccpb.KeyValue` contains.
#[derive(Debug)]
pub(crate) struct KeyValueRef<'r> {
    pub(crate) name: &'r [u8],
    pub(crate) create: u64,
    pub(crate) modified: u64,
    pub(crate) version: u64,
    pub(crate) value: &'r [u8],
    pub(crate) lease: u64,
}

impl<'r> KeyValueRef<'r> {
    pub(crate) fn new(record: &'r Record, fields: KeyFields) -> Self {
        let (meta, _, value) = record.parts();
        Self {
            name: record.name(),
            create: meta.create_revision.0,
            modified: meta.mod_revision.0,
            version: meta.version,
            value: if fields == KeyFields::All { value } else { &[] },
            lease: if fields == KeyFields::Keys { 0 } else { meta.owner.0 },
        }
    }

    fn len(&self) -> usize {
        bytes_len(self.name.len())
            + number_len(self.create)
            + number_len(self.modified)
            + number_len(self.version)
            + bytes_len(self.value.len())
            + number_len(self.lease)
    }

    /// The length including tag and length prefix.
    pub(crate) fn embedded_len(&self) -> usize {
        let len = self.len();
        1 + varint_len(len as u64) + len
    }

    /// Writes everything except the bytes of the value, which must follow.
    pub(crate) fn put_head(&self, out: &mut BytesMut, field: u8) {
        put_message_head(out, field, self.len());
        put_bytes(out, 1, self.name);
        put_number(out, 2, self.create);
        put_number(out, 3, self.modified);
        put_number(out, 4, self.version);
        put_number(out, 6, self.lease);
        if !self.value.is_empty() {
            put_message_head(out, 5, self.value.len());
        }
    }
}

/// Writes a record as an embedded `mvccpb.KeyValue`.
pub(crate) fn put_key_value(out: &mut BytesMut, field: u8, record: &Record, fields: KeyFields) {
    let kv = KeyValueRef::new(record, fields);
    let len = kv.len();
    out.reserve(len + 12);
    put_message_head(out, field, len);
    put_bytes(out, 1, kv.name);
    put_number(out, 2, kv.create);
    put_number(out, 3, kv.modified);
    put_number(out, 4, kv.version);
    put_bytes(out, 5, kv.value);
    put_number(out, 6, kv.lease);
}

fn range_body(out: &mut BytesMut, reply: &RangeReply, fields: KeyFields) {
    for record in &reply.records {
        put_key_value(out, 2, record, fields);
    }
    put_range_end(out, reply.more, reply.count);
}

pub(crate) fn put_range_end(out: &mut BytesMut, more: bool, count: u64) {
    put_number(out, 3, u64::from(more));
    put_number(out, 4, count);
}

/// The approximate encoded size of a `RangeResponse`.
pub(crate) fn range_capacity(reply: &RangeReply) -> usize {
    64 + records_capacity(&reply.records)
}

/// Encodes a `RangeResponse`. `capacity` is the result of [`range_capacity`].
pub(crate) fn range(
    identity: &Identity,
    revision: Revision,
    reply: &RangeReply,
    fields: KeyFields,
    capacity: usize,
) -> Bytes {
    let mut out = BytesMut::with_capacity(capacity);
    put_header(&mut out, identity, revision.0);
    range_body(&mut out, reply, fields);
    out.freeze()
}

pub(crate) fn put(identity: &Identity, revision: Revision, prev: Option<&Record>) -> Bytes {
    let mut out = BytesMut::with_capacity(48);
    put_header(&mut out, identity, revision.0);
    if let Some(prev) = prev {
        put_key_value(&mut out, 2, prev, KeyFields::All);
    }
    out.freeze()
}

pub(crate) fn delete(
    identity: &Identity,
    revision: Revision,
    deleted: u64,
    prev: &[Record],
) -> Bytes {
    let mut out = BytesMut::with_capacity(64);
    put_header(&mut out, identity, revision.0);
    delete_body(&mut out, deleted, prev);
    out.freeze()
}

fn delete_body(out: &mut BytesMut, deleted: u64, prev: &[Record]) {
    put_number(out, 2, deleted);
    for record in prev {
        put_key_value(out, 3, record, KeyFields::All);
    }
}

pub(crate) fn txn(
    identity: &Identity,
    revision: Revision,
    reply: &TxnReply,
    request: &pb::TxnRequest,
) -> Bytes {
    let mut out = BytesMut::with_capacity(128);
    put_header(&mut out, identity, revision.0);
    let mut tracker = RevisionTracker { before: revision.0, after: revision.0, changed: false };
    if changes_anything(reply) {
        tracker.before -= 1;
    }
    txn_body(&mut out, reply, request, &mut tracker);
    out.freeze()
}

fn changes_anything(reply: &TxnReply) -> bool {
    reply.results.iter().any(|result| match result {
        OpReply::Put { .. } => true,
        OpReply::Delete { deleted, .. } => *deleted > 0,
        OpReply::Txn(inner) => changes_anything(inner),
        _ => false,
    })
}

/// Determines the revision in the header of each operation. Until the first change it is the
/// revision before the transaction, and then the revision of the transaction.
struct RevisionTracker {
    before: u64,
    after: u64,
    changed: bool,
}

impl RevisionTracker {
    fn revision(&self) -> u64 {
        if self.changed { self.after } else { self.before }
    }
}

fn txn_body(
    out: &mut BytesMut,
    reply: &TxnReply,
    request: &pb::TxnRequest,
    tracker: &mut RevisionTracker,
) {
    put_number(out, 2, u64::from(reply.succeeded));
    let mut inner = BytesMut::new();
    let requested = if reply.succeeded { &request.success } else { &request.failure };
    for (result, op) in
        reply.results.iter().zip(requested.iter().filter_map(|op| op.request.as_ref()))
    {
        inner.clear();
        let field = op_body(&mut inner, result, op, tracker);
        // Write the tag of `TxnResponse.responses`, and inside it the tag of the oneof variant.
        put_message_head(out, 3, 1 + varint_len(inner.len() as u64) + inner.len());
        put_message_head(out, field, inner.len());
        out.put_slice(&inner);
    }
}

/// Writes the response of one operation, and returns its field number in `ResponseOp`.
fn op_body(
    out: &mut BytesMut,
    result: &OpReply,
    op: &Request,
    tracker: &mut RevisionTracker,
) -> u8 {
    const RESPONSE_RANGE: u8 = 1;
    const RESPONSE_PUT: u8 = 2;
    const RESPONSE_DELETE_RANGE: u8 = 3;
    const RESPONSE_TXN: u8 = 4;
    const PUT_PREV_KV: u8 = 2;

    // Each response has its own header, whose revision depends on whether the transaction has
    // changed anything so far.
    match (result, op) {
        (OpReply::Put { prev }, _) => {
            tracker.changed = true;
            put_inner_header(out, tracker.revision());
            if let Some(prev) = prev {
                put_key_value(out, PUT_PREV_KV, prev, KeyFields::All);
            }
            RESPONSE_PUT
        }
        (OpReply::Delete { deleted, prev }, _) => {
            tracker.changed |= *deleted > 0;
            put_inner_header(out, tracker.revision());
            delete_body(out, *deleted, prev);
            RESPONSE_DELETE_RANGE
        }
        (OpReply::Txn(inner), Request::RequestTxn(request)) => {
            // The header of a nested transaction has no revision.
            put_inner_header(out, 0);
            txn_body(out, inner, request, tracker);
            RESPONSE_TXN
        }
        (OpReply::Range(reply), Request::RequestRange(range)) => {
            put_inner_header(out, tracker.revision());
            range_body(out, reply, KeyFields::of(reply.keys_only, range.sort_target));
            RESPONSE_RANGE
        }
        // Unreachable: etcd transactions contain only the operations above. Write an empty range
        // response to be safe.
        _ => {
            put_inner_header(out, tracker.revision());
            RESPONSE_RANGE
        }
    }
}

/// Encodes a lease keep-alive response.
pub(crate) fn keep_alive(identity: &Identity, revision: Revision, id: i64, ttl: i64) -> BytesMut {
    let mut out = BytesMut::with_capacity(48);
    put_header(&mut out, identity, revision.0);
    put_number(&mut out, 2, id as u64);
    put_number(&mut out, 3, ttl as u64);
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;
    use tenure_machine::{Key, LogTime, Meta, NamespaceId, SessionId, Space};

    fn identity() -> Identity {
        let identity = Identity::new(7);
        identity.advance(u64::MAX, 3, LogTime(0), None);
        identity
    }

    fn record(name: &[u8], value: &[u8], mod_revision: u64) -> Record {
        let key = Key::new(Space::Keys, NamespaceId::DEFAULT, name);
        let meta = Meta {
            tombstone: false,
            mod_revision: Revision(mod_revision),
            index: 0,
            create_revision: Revision(2),
            version: 3,
            owner: SessionId(9),
        };
        Record::new(key.as_bytes(), meta, &[], value)
    }

    #[test]
    fn range_decodes() {
        let reply = RangeReply {
            records: vec![record(b"a", b"", 5), record(b"b", &[1; 300], 600)],
            count: 900,
            more: true,
            keys_only: false,
        };
        let decoded = pb::RangeResponse::decode(range(
            &identity(),
            Revision(700),
            &reply,
            KeyFields::All,
            64,
        ))
        .unwrap();
        assert_eq!(decoded.header.unwrap(), header(&identity(), Revision(700)));
        assert_eq!((decoded.count, decoded.more, decoded.kvs.len()), (900, true, 2));
        assert_eq!(decoded.kvs[1].value.len(), 300);
        assert_eq!(
            (decoded.kvs[0].lease, decoded.kvs[0].version, decoded.kvs[0].mod_revision),
            (9, 3, 5)
        );
        let keys = pb::RangeResponse::decode(range(
            &identity(),
            Revision(700),
            &reply,
            KeyFields::Keys,
            64,
        ))
        .unwrap();
        assert!(keys.kvs[1].value.is_empty() && keys.kvs[1].lease == 0);
    }

    /// Operations before a transaction's first write report the previous revision. The header of a
    /// nested transaction is empty.
    #[test]
    fn txn_headers() {
        let range = || OpReply::Range(RangeReply::default());
        let reply = TxnReply {
            succeeded: true,
            results: vec![
                range(),
                OpReply::Delete { deleted: 0, prev: vec![] },
                OpReply::Txn(TxnReply {
                    succeeded: false,
                    results: vec![OpReply::Put { prev: Some(record(b"a", b"v", 4)) }],
                }),
                range(),
            ],
        };
        let op = |request| pb::RequestOp { request: Some(request) };
        let range = || op(Request::RequestRange(pb::RangeRequest::default()));
        let inner = pb::TxnRequest {
            failure: vec![op(Request::RequestPut(pb::PutRequest::default()))],
            ..Default::default()
        };
        let delete = op(Request::RequestDeleteRange(pb::DeleteRangeRequest::default()));
        let success = vec![range(), delete, op(Request::RequestTxn(inner)), range()];
        let request = pb::TxnRequest { success, ..Default::default() };
        let decoded =
            pb::TxnResponse::decode(txn(&identity(), Revision(10), &reply, &request)).unwrap();
        let revisions: Vec<i64> = decoded
            .responses
            .iter()
            .map(|op| match op.response.as_ref().unwrap() {
                pb::response_op::Response::ResponseRange(r) => r.header.unwrap().revision,
                pb::response_op::Response::ResponsePut(r) => r.header.unwrap().revision,
                pb::response_op::Response::ResponseDeleteRange(r) => r.header.unwrap().revision,
                pb::response_op::Response::ResponseTxn(r) => r.header.unwrap().revision,
            })
            .collect();
        assert_eq!(revisions, [9, 9, 0, 10]);
        assert_eq!(decoded.header.unwrap().revision, 10);
    }
}
