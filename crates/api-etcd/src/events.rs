//! Encodes the events of watches.
//!
//! A response starts with its length and the id of the watcher. The remainder, a [`ResponseTail`],
//! is shared by all watchers that get the same changes. Long values are not copied: see
//! `limits/shared.rs`.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use tenure_machine::{Change, Record, Revision};
use tenure_runtime::call::attach_permit;
use tenure_runtime::driver::identity::Identity;
use tenure_runtime::limits::memory_budget::{BudgetExceeded, ConnectionBudget, MemoryUse};
use tenure_runtime::limits::shared::SharedValues;
use tenure_runtime::protobuf::{self, varint_len};

use crate::encode::{self, KeyFields, KeyValueRef};

/// Encoded events and values of at least this size are shared between responses, not copied.
const SHARED_BYTES: usize = 16 << 10;

/// Protobuf field numbers in `WatchResponse`.
const FRAGMENT: u8 = 7;
const EVENTS: u8 = 11;

/// A response without its watch id. Clones share the bytes.
#[derive(Clone, Debug)]
pub(crate) struct ResponseTail {
    pub(crate) parts: Arc<[Bytes]>,
    pub(crate) len: usize,
}

/// Encodes watch events for one connection.
pub(crate) struct EventEncoder<'a> {
    pub(crate) identity: &'a Identity,
    pub(crate) values: &'a Arc<SharedValues>,
    /// The connection's memory budget.
    pub(crate) budget: &'a Arc<ConnectionBudget>,
}

impl EventEncoder<'_> {
    /// Splits `events` into responses below `max` bytes. Only a single large event can exceed that
    /// size.
    pub(crate) fn tails(
        &self,
        revision: Revision,
        mut events: &[EventRef<'_>],
        max: usize,
    ) -> Result<Vec<ResponseTail>, BudgetExceeded> {
        let mut tails = Vec::with_capacity(1);
        while let [first, others @ ..] = events {
            let mut len = HEADER_BYTES + first.embedded_len();
            let fits = |event: &&EventRef<'_>| {
                len += event.embedded_len();
                len < max
            };
            let (now, later) = events.split_at(1 + others.iter().take_while(fits).count());
            tails.push(self.tail(revision, now, !later.is_empty())?);
            events = later;
        }
        Ok(tails)
    }

    fn tail(
        &self,
        revision: Revision,
        events: &[EventRef<'_>],
        has_more: bool,
    ) -> Result<ResponseTail, BudgetExceeded> {
        let copied = events.iter().map(EventRef::copied_len).sum::<usize>() + HEADER_BYTES;
        let mut parts = TailBuilder {
            encoder: self,
            copied: BytesMut::with_capacity(copied),
            done: Vec::new(),
        };
        encode::put_header(&mut parts.copied, self.identity, revision.0);
        events.iter().try_for_each(|event| event.put(&mut parts))?;
        protobuf::put_number(&mut parts.copied, FRAGMENT, u64::from(has_more));
        parts.finish_part()?;
        let len = parts.done.iter().map(Bytes::len).sum();
        Ok(ResponseTail { parts: parts.done.into(), len })
    }
}

/// The maximum encoded size of a response header.
const HEADER_BYTES: usize = 48;

/// A watch event that borrows from the change that it reports.
#[derive(Debug)]
pub(crate) struct EventRef<'c> {
    record: &'c Record,
    kv: KeyValueRef<'c>,
    is_deletion: bool,
    before: Option<(&'c Record, KeyValueRef<'c>)>,
    len: usize,
}

impl<'c> EventRef<'c> {
    pub(crate) fn new(change: &'c Change, with_prev: bool) -> Self {
        let record = &change.record;
        let is_deletion = record.is_tombstone();
        let mut kv = KeyValueRef::new(record, KeyFields::All);
        if is_deletion {
            // A delete event carries only the key and the revision.
            kv = KeyValueRef { create: 0, version: 0, lease: 0, value: &[], ..kv };
        }
        let before = change.before.as_ref().filter(|_| with_prev);
        let before = before.map(|before| (before, KeyValueRef::new(before, KeyFields::All)));
        let len = usize::from(is_deletion) * 2
            + kv.embedded_len()
            + before.as_ref().map_or(0, |(_, kv)| kv.embedded_len());
        Self { record, kv, is_deletion, before, len }
    }

    /// The encoded size, including tag and length prefix.
    fn embedded_len(&self) -> usize {
        1 + varint_len(self.len as u64) + self.len
    }

    /// The encoded size, excluding values that are shared instead of copied.
    fn copied_len(&self) -> usize {
        let shared =
            |kv: &KeyValueRef<'_>| if kv.value.len() < SHARED_BYTES { 0 } else { kv.value.len() };
        self.embedded_len()
            - shared(&self.kv)
            - self.before.as_ref().map_or(0, |(_, kv)| shared(kv))
    }

    fn put(&self, parts: &mut TailBuilder<'_>) -> Result<(), BudgetExceeded> {
        protobuf::put_message_head(&mut parts.copied, EVENTS, self.len);
        protobuf::put_number(&mut parts.copied, 1, u64::from(self.is_deletion));
        self.kv.put_head(&mut parts.copied, 2);
        parts.put_value(self.record, self.kv.value)?;
        if let Some((before, kv)) = &self.before {
            kv.put_head(&mut parts.copied, 3);
            parts.put_value(before, kv.value)?;
        }
        Ok(())
    }
}

/// Builds a [`ResponseTail`]: the part of a watch response that follows the watch id.
struct TailBuilder<'a> {
    encoder: &'a EventEncoder<'a>,
    copied: BytesMut,
    done: Vec<Bytes>,
}

impl TailBuilder<'_> {
    fn put_value(&mut self, record: &Record, value: &[u8]) -> Result<(), BudgetExceeded> {
        if value.len() < SHARED_BYTES {
            self.copied.put_slice(value);
            return Ok(());
        }
        self.finish_part()?;
        self.done.push(self.encoder.values.bytes(record, self.encoder.budget)?);
        Ok(())
    }

    /// Ends the current buffer of copied bytes as one part of the response. Only large parts are
    /// charged to the memory budget.
    fn finish_part(&mut self) -> Result<(), BudgetExceeded> {
        if !self.copied.is_empty() {
            let bytes = self.copied.split().freeze();
            let is_long = bytes.len() >= SHARED_BYTES;
            let permit = is_long
                .then(|| self.encoder.budget.reserve(MemoryUse::Watch, bytes.len()))
                .transpose()?;
            self.done.push(attach_permit(bytes, permit));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use tenure_machine::{Key, Meta, NamespaceId, SessionId, Space};
    use tenure_wire::etcd::etcdserverpb as pb;

    use super::*;
    use tenure_runtime::limits::memory_budget::MemoryBudget;

    fn record(name: &str, value: &[u8], revision: u64, tombstone: bool) -> Record {
        let key = Key::new(Space::Keys, NamespaceId::DEFAULT, name.as_bytes());
        let mod_revision = Revision(revision);
        let meta =
            Meta { tombstone, mod_revision, version: 3, owner: SessionId(9), ..Meta::default() };
        Record::new(key.as_bytes(), meta, &[], value)
    }

    fn decoded(tail: &ResponseTail) -> pb::WatchResponse {
        let bytes = tail.parts.concat();
        assert_eq!(bytes.len(), tail.len);
        pb::WatchResponse::decode(&bytes[..]).unwrap()
    }

    #[test]
    fn a_large_value_is_shared_and_counted_once() {
        let account = MemoryBudget::new(64 << 20);
        let large = vec![7; 1 << 20];
        let small = vec![8; 100];
        let changes = [
            Change {
                record: record("a", &large, 8, false),
                before: Some(record("a", &small, 7, false)),
            },
            Change {
                record: record("b", b"", 8, true),
                before: Some(record("b", &large, 5, false)),
            },
        ];
        let events: Vec<EventRef<'_>> =
            changes.iter().map(|change| EventRef::new(change, true)).collect();
        let identity = Identity::default();
        let values = Arc::default();
        let tail = |budget| {
            EventEncoder { identity: &identity, values: &values, budget }.tails(
                Revision(8),
                &events,
                usize::MAX,
            )
        };
        let tail = tail(&account.connection_budget()).unwrap().remove(0);
        // A second connection is not charged for values that are already shared.
        let other = MemoryBudget::new(1 << 10).connection_budget();
        drop(
            EventEncoder { identity: &identity, values: &values, budget: &other }
                .tails(Revision(8), &events, usize::MAX)
                .unwrap(),
        );
        let others = vec![tail.clone(); 1_000];
        assert!((2 << 20..(2 << 20) + 1_000).contains(&account.used()), "{}", account.used());
        assert_eq!(tail.parts[1].as_ptr(), changes[0].record.value().as_ptr());
        let response = decoded(&tail);
        let fields = |kv: &Option<tenure_wire::etcd::mvccpb::KeyValue>| {
            let kv = kv.as_ref().unwrap();
            (kv.key.to_vec(), kv.value.len(), kv.version, kv.lease, kv.mod_revision)
        };
        let [put, deletion] = &response.events[..] else {
            panic!("{} events", response.events.len())
        };
        assert_eq!((put.r#type, fields(&put.kv)), (0, (b"a".to_vec(), large.len(), 3, 9, 8)));
        assert_eq!(fields(&put.prev_kv), (b"a".to_vec(), small.len(), 3, 9, 7));
        assert_eq!((deletion.r#type, fields(&deletion.kv)), (1, (b"b".to_vec(), 0, 0, 0, 8)));
        assert_eq!(fields(&deletion.prev_kv).1, large.len());
        drop((tail, others));
        assert_eq!(account.used(), 0);
    }

    #[test]
    fn fragments_contain_every_event() {
        let change =
            |n: u32| Change { record: record(&n.to_string(), &[0; 400], 8, false), before: None };
        let changes: Vec<Change> = (0..10).map(change).collect();
        let events: Vec<EventRef<'_>> =
            changes.iter().map(|change| EventRef::new(change, true)).collect();
        let (identity, values, budget) =
            (Identity::default(), Arc::default(), ConnectionBudget::unlimited());
        let encoder = EventEncoder { identity: &identity, values: &values, budget: &budget };
        let tails = encoder.tails(Revision(8), &events, 1_500).unwrap();
        let responses: Vec<pb::WatchResponse> = tails.iter().map(decoded).collect();
        let counts: Vec<(usize, bool)> =
            responses.iter().map(|response| (response.events.len(), response.fragment)).collect();
        assert_eq!(counts, [(3, true), (3, true), (3, true), (1, false)]);
        let whole = encoder.tails(Revision(8), &events, 5_000).unwrap();
        assert!(matches!(&whole[..], [one] if !decoded(one).fragment));
    }
}
