//! Encodes responses with long lists of records chunk by chunk, as the client reads them.
//!
//! A gRPC message starts with its length, so all records must be known first. The response keeps a
//! list of references to the records in the state, and computes the exact length from it. The
//! memory budget is charged for this list, and for the records that the state has dropped and only
//! the list keeps alive.
//!
//! A chunk has about `CHUNK_BYTES`, in protobuf and in JSON, even if a value is larger.

use std::fmt::Write as _;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use tenure_machine::{RangeReply, Record, Revision};
use tenure_runtime::call::{ChunkedResponse, Status, UnaryResponse};
use tenure_runtime::driver::identity::Identity;
use tenure_runtime::limits::memory_budget::{
    BudgetExceeded, ConnectionBudget, MemoryPermit, MemoryUse,
};
use tenure_runtime::limits::offload::{drop_in_background, offload};
use tenure_runtime::limits::send_backlog::ResponsePermit;
use tenure_runtime::protobuf;

use crate::encode::{self, KeyFields, KeyValueRef};

/// The size above which a response is chunked. Smaller responses are encoded at once.
pub(crate) const CHUNKED_BYTES_MIN: usize = 64 << 10;
const CHUNK_BYTES: usize = 64 << 10;
/// The most bytes of a value in one JSON chunk. Their base64 encoding fills a chunk exactly and has
/// no padding, so the next part can follow directly.
const JSON_VALUE_BYTES: usize = CHUNK_BYTES / 4 * 3;

/// A message with a long list of records.
#[derive(Debug)]
pub(crate) struct ChunkedList {
    /// The encoded fields other than the list, or empty once they have been sent.
    rest: Bytes,
    /// The field number of the list.
    field: u8,
    fields: KeyFields,
    records: std::vec::IntoIter<Record>,
    /// The record whose value is being sent in parts, and the offset of the next part.
    value: Option<(Record, usize)>,
    len: usize,
    /// The length of the list as JSON, without its brackets.
    json_len: usize,
    /// How many bytes of the message are not encoded yet.
    remaining: usize,
    list_bytes: usize,
    reservation: Reservation,
    identity: Arc<Identity>,
    /// The dropped-bytes counter, [`Identity::dropped`], from before the records were read.
    dropped_before: u64,
}

/// The memory reserved for a response, released on drop. A range response also holds one of the
/// limited slots for large responses.
#[derive(Debug)]
enum Reservation {
    Memory(MemoryPermit),
    Slot(ResponsePermit),
}

impl Reservation {
    fn permit(&mut self) -> &mut MemoryPermit {
        match self {
            Self::Memory(permit) | Self::Slot(ResponsePermit { memory: permit, .. }) => permit,
        }
    }
}

/// The field numbers of the lists in `RangeResponse` and `DeleteRangeResponse`.
const KVS: u8 = 2;
const PREV_KVS: u8 = 3;

/// The memory needed for a list of records plus one chunk in flight.
pub(crate) fn list_bytes(records: &[Record]) -> usize {
    size_of_val(records) + CHUNK_BYTES
}

/// Lists with more records are processed on another thread, because they take milliseconds.
const MANY_RECORDS: usize = 4_096;

impl Drop for ChunkedList {
    fn drop(&mut self) {
        if self.records.len() > MANY_RECORDS {
            drop_in_background(std::mem::take(&mut self.records));
        }
    }
}

/// Runs `make`, which visits all `records`. If there are many, it runs on another thread.
pub(crate) async fn build(
    records: usize,
    make: impl FnOnce() -> Result<ChunkedList, BudgetExceeded> + Send + 'static,
) -> Result<UnaryResponse, Status> {
    let response = if records > MANY_RECORDS {
        offload(make).await.ok_or_else(|| Status::internal("the response could not be made"))?
    } else {
        make()
    };
    Ok(UnaryResponse::Chunked(Box::new(response?)))
}

impl ChunkedList {
    /// Builds a chunked range response. `dropped_before` is the dropped-bytes counter,
    /// [`Identity::dropped`], from before the range was read.
    pub(crate) fn range(
        identity: &Arc<Identity>,
        revision: Revision,
        reply: RangeReply,
        fields: KeyFields,
        dropped_before: u64,
        slot: ResponsePermit,
    ) -> Result<Self, BudgetExceeded> {
        let mut rest = BytesMut::with_capacity(64);
        encode::put_header(&mut rest, identity, revision.0);
        encode::put_range_end(&mut rest, reply.more, reply.count);
        Self::new(
            identity,
            rest.freeze(),
            (KVS, fields),
            reply.records,
            dropped_before,
            Reservation::Slot(slot),
        )
    }

    /// The response to a deletion with `prev_kv`.
    pub(crate) fn delete(
        identity: &Arc<Identity>,
        budget: &Arc<ConnectionBudget>,
        revision: Revision,
        deleted: u64,
        prev: Vec<Record>,
    ) -> Result<Self, BudgetExceeded> {
        let mut rest = BytesMut::with_capacity(64);
        encode::put_header(&mut rest, identity, revision.0);
        protobuf::put_number(&mut rest, 2, deleted);
        let permit = Reservation::Memory(budget.reserve(MemoryUse::Response, list_bytes(&prev))?);
        Self::new(
            identity,
            rest.freeze(),
            (PREV_KVS, KeyFields::All),
            prev,
            identity.dropped(),
            permit,
        )
    }

    fn new(
        identity: &Arc<Identity>,
        rest: Bytes,
        (field, fields): (u8, KeyFields),
        records: Vec<Record>,
        dropped_before: u64,
        mut reservation: Reservation,
    ) -> Result<Self, BudgetExceeded> {
        let list_bytes = list_bytes(&records);
        reservation.permit().resize(list_bytes)?;

        let mut len = rest.len();
        // JSON has a comma between any two records.
        let mut json_len = records.len().saturating_sub(1);
        for record in &records {
            let kv = KeyValueRef::new(record, fields);
            len += kv.embedded_len();
            json_len += self::json_len(&kv);
        }

        Ok(Self {
            rest,
            field,
            fields,
            records: records.into_iter(),
            value: None,
            len,
            json_len,
            remaining: len,
            list_bytes,
            reservation,
            identity: identity.clone(),
            dropped_before,
        })
    }
}

impl ChunkedResponse for ChunkedList {
    fn is_range(&self) -> bool {
        self.field == KVS
    }

    fn message_len(&self) -> usize {
        self.len
    }

    fn json_len(&self) -> usize {
        self.json_len
    }

    fn without_list(&self) -> (Bytes, u32) {
        (self.rest.clone(), self.field.into())
    }

    fn recount(&mut self) -> Result<(), BudgetExceeded> {
        // Installing a snapshot resets the dropped-bytes counter. In that case, assume that only
        // this list keeps the old records alive.
        let dropped = self.identity.dropped().checked_sub(self.dropped_before);
        let pinned = dropped.map_or(self.remaining, |dropped| self.remaining.min(dropped as usize));
        self.reservation.permit().resize(self.list_bytes + pinned)
    }

    /// Encodes the next chunk of the response as protobuf.
    fn next_chunk(&mut self) -> Option<Bytes> {
        // The fields other than the list are already encoded, and go first.
        if !self.rest.is_empty() {
            self.remaining -= self.rest.len();
            return Some(std::mem::take(&mut self.rest));
        }

        let mut out = BytesMut::with_capacity(self.remaining.min(CHUNK_BYTES + 1024));
        while out.len() < CHUNK_BYTES {
            let available = CHUNK_BYTES - out.len();

            // Continue with a value that did not fit.
            if let Some((record, at)) = self.value.take() {
                let value = &record.value()[at..];
                out.extend_from_slice(&value[..value.len().min(available)]);
                if value.len() > available {
                    self.value = Some((record, at + available));
                }
                continue;
            }

            // Start the next record.
            let Some(record) = self.records.next() else { break };
            let kv = KeyValueRef::new(&record, self.fields);
            kv.put_head(&mut out, self.field);
            if kv.value.len() <= available {
                out.extend_from_slice(kv.value);
            } else {
                self.value = Some((record, 0));
            }
        }

        self.remaining -= out.len();
        (!out.is_empty()).then(|| out.freeze())
    }

    /// Encodes the next chunk of the list as JSON. A large value spans several chunks.
    fn next_json(&mut self, is_first: bool) -> Option<Bytes> {
        let mut out = String::with_capacity(CHUNK_BYTES + 1024);
        while out.len() < CHUNK_BYTES {
            // Continue with the current record's value, whose last piece closes the object.
            if let Some((record, at)) = self.value.take() {
                let value = &record.value()[at..];
                STANDARD.encode_string(&value[..value.len().min(JSON_VALUE_BYTES)], &mut out);
                if value.len() > JSON_VALUE_BYTES {
                    self.value = Some((record, at + JSON_VALUE_BYTES));
                } else {
                    out.push_str("\"}");
                }
                continue;
            }

            // Start the next record, up to the beginning of its value.
            let Some(record) = self.records.next() else { break };
            let is_first_record = is_first && out.is_empty();
            if !is_first_record {
                out.push(',');
            }
            let kv = KeyValueRef::new(&record, self.fields);
            self.remaining -= kv.embedded_len();
            put_json_head(&mut out, &kv);
            if !kv.value.is_empty() {
                self.value = Some((record, 0));
            }
        }

        (!out.is_empty()).then(|| out.into())
    }
}

/// Writes a record up to the first character of its value, or completely if it has none. As in
/// etcd's gateway, numbers are strings, and fields that are 0 or empty are left out.
fn put_json_head(out: &mut String, kv: &KeyValueRef<'_>) {
    out.push_str("{\"key\":\"");
    STANDARD.encode_string(kv.name, out);
    out.push('"');
    for (name, number) in numbers(kv) {
        // Writing to a `String` cannot fail.
        let _ = write!(out, ",\"{name}\":\"{number}\"");
    }
    out.push_str(if kv.value.is_empty() { "}" } else { ",\"value\":\"" });
}

fn numbers(kv: &KeyValueRef<'_>) -> impl Iterator<Item = (&'static str, i64)> + use<> {
    let numbers = [
        ("create_revision", kv.create),
        ("mod_revision", kv.modified),
        ("version", kv.version),
        ("lease", kv.lease),
    ];
    numbers
        .into_iter()
        .filter(|(_, number)| *number != 0)
        .map(|(name, number)| (name, number as i64))
}

/// The length of a record as JSON.
fn json_len(kv: &KeyValueRef<'_>) -> usize {
    let base64 = |bytes: &[u8]| bytes.len().div_ceil(3) * 4;
    let digits =
        |number: i64| number.unsigned_abs().ilog10() as usize + 1 + usize::from(number < 0);
    let numbers = numbers(kv).map(|(name, number)| r#","":"""#.len() + name.len() + digits(number));
    let value = if kv.value.is_empty() { 0 } else { r#","value":"""#.len() + base64(kv.value) };
    r#"{"key":""}"#.len() + base64(kv.name) + numbers.sum::<usize>() + value
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use tenure_machine::{Key, LogTime, Meta, NamespaceId, SessionId, Space};
    use tenure_wire::etcd::etcdserverpb as pb;

    use super::*;
    use tenure_runtime::limits::memory_budget::MemoryBudget;

    fn record(number: usize, value: &[u8]) -> Record {
        let key = Key::new(Space::Keys, NamespaceId::DEFAULT, format!("k{number:06}").as_bytes());
        let revision = Revision(number as u64 + 1);
        let meta = Meta {
            mod_revision: revision,
            create_revision: revision,
            version: 1,
            // The ids of etcd's leases may be negative.
            owner: SessionId([0, 1, u64::MAX][number % 3]),
            ..Meta::default()
        };
        Record::new(key.as_bytes(), meta, &[], value)
    }

    fn reply() -> RangeReply {
        let mut records: Vec<Record> =
            (0..5_000).map(|number| record(number, &vec![b'v'; number % 50])).collect();
        for (number, len) in
            [(5_000, CHUNK_BYTES), (5_001, 3 * CHUNK_BYTES + 1), (5_002, 0), (5_003, 1)]
        {
            records.push(record(number, &vec![number as u8; len]));
        }
        RangeReply { count: records.len() as u64 + 7, records, more: true, keys_only: false }
    }

    fn identity() -> Arc<Identity> {
        let identity = Identity::new(7);
        identity.advance(8, 3, LogTime(0), None);
        Arc::new(identity)
    }

    fn long(
        budget: &Arc<ConnectionBudget>,
        identity: &Arc<Identity>,
        fields: KeyFields,
    ) -> ChunkedList {
        let slot = budget.try_acquire_response_permit(1).unwrap();
        ChunkedList::range(identity, Revision(9), reply(), fields, identity.dropped(), slot)
            .unwrap()
    }

    #[test]
    fn chunks_concatenate_to_the_message() {
        let budget = MemoryBudget::new(usize::MAX).connection_budget();
        let identity = identity();
        for fields in [KeyFields::All, KeyFields::Keys, KeyFields::KeysAndLease] {
            let mut response = long(&budget, &identity, fields);
            let len = response.message_len();
            let mut whole = Vec::new();
            while let Some(chunk) = response.next_chunk() {
                assert!(chunk.len() < CHUNK_BYTES + 100);
                whole.extend_from_slice(&chunk);
            }
            assert_eq!((whole.len(), response.remaining), (len, 0));
            let at_once = encode::range(&identity, Revision(9), &reply(), fields, 0);
            assert_eq!(
                pb::RangeResponse::decode(&whole[..]).unwrap(),
                pb::RangeResponse::decode(at_once).unwrap()
            );
        }
    }

    #[test]
    fn json_chunks_match_the_records() {
        let budget = MemoryBudget::new(usize::MAX).connection_budget();
        let identity = identity();
        let mut response = long(&budget, &identity, KeyFields::All);
        let len = response.json_len();
        let mut text = b"[".to_vec();
        while let Some(chunk) = response.next_json(text.len() == 1) {
            assert!(chunk.len() < 3 * CHUNK_BYTES);
            text.extend_from_slice(&chunk);
        }
        text.push(b']');
        assert_eq!(text.len(), len + 2);
        let list: Vec<serde_json::Value> = serde_json::from_slice(&text).unwrap();
        assert_eq!(list.len(), 5_004);
        for (json, record) in list.iter().zip(reply().records) {
            let value =
                json["value"].as_str().map_or_else(Vec::new, |text| STANDARD.decode(text).unwrap());
            assert_eq!(value, record.value());
            assert_eq!(json["key"], STANDARD.encode(record.name()));
            assert_eq!(json["mod_revision"], record.meta().mod_revision.0.to_string());
            assert_eq!(json.get("lease").is_some(), record.meta().owner.0 != 0);
        }
    }

    #[test]
    fn records_dropped_from_the_state_are_charged() {
        let account = MemoryBudget::new(2 << 20);
        let identity = identity();
        let budget = account.connection_budget();
        let mut response = long(&budget, &identity, KeyFields::All);
        let list = account.used();
        assert!(list < 200 << 10, "{list}");
        identity.set_dropped(1_000);
        response.recount().unwrap();
        assert_eq!(account.used(), list + 1_000);
        identity.set_dropped(u64::MAX);
        response.recount().unwrap();
        assert_eq!(account.used(), list + response.message_len());
        drop(response);
        assert_eq!(account.used(), 0);
    }
}
