//! Encodes the events of watches.
//!
//! A response starts with its length and the id of the watcher. The rest, a [`Tail`], is the same
//! for all watchers that get the same changes. Long values are not copied: see `limits/shared.rs`.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use tenure_machine::{Change, Record, Revision};

use super::encode::{self, Fields, Shown, varint_len};
use crate::call::kept;
use crate::core::identity::Identity;
use crate::limits::account::{Share, Spent, What};
use crate::limits::shared::SharedValues;

/// Tails and values of at least this size are shared, not copied.
const SHARED_BYTES: usize = 16 << 10;

/// Fields of `WatchResponse`.
const FRAGMENT: u8 = 7;
const EVENTS: u8 = 11;

/// A response without its watch id. Clones share the bytes.
#[derive(Clone, Debug)]
pub(super) struct Tail {
    pub(super) parts: Arc<[Bytes]>,
    pub(super) len: usize,
}

/// What encoding needs besides the events.
pub(super) struct Encoder<'a> {
    pub(super) identity: &'a Identity,
    pub(super) values: &'a Arc<SharedValues>,
    /// The account of the connection.
    pub(super) share: &'a Arc<Share>,
}

impl Encoder<'_> {
    /// Puts `events` into answers below `max` bytes. Only a single large event can exceed it.
    pub(super) fn tails(&self, revision: Revision, mut events: &[Event<'_>], max: usize) -> Result<Vec<Tail>, Spent> {
        let mut tails = Vec::with_capacity(1);
        while let [first, others @ ..] = events {
            let mut len = HEADER_BYTES + first.embedded_len();
            let fits = |event: &&Event<'_>| {
                len += event.embedded_len();
                len < max
            };
            let (now, later) = events.split_at(1 + others.iter().take_while(fits).count());
            tails.push(self.tail(revision, now, !later.is_empty())?);
            events = later;
        }
        Ok(tails)
    }

    fn tail(&self, revision: Revision, events: &[Event<'_>], has_more: bool) -> Result<Tail, Spent> {
        let copied = events.iter().map(Event::copied_len).sum::<usize>() + HEADER_BYTES;
        let mut parts = Parts { encoder: self, copied: BytesMut::with_capacity(copied), done: Vec::new() };
        encode::put_header(&mut parts.copied, self.identity, revision.0);
        events.iter().try_for_each(|event| event.put(&mut parts))?;
        encode::put_number(&mut parts.copied, FRAGMENT, u64::from(has_more));
        parts.cut()?;
        let len = parts.done.iter().map(Bytes::len).sum();
        Ok(Tail { parts: parts.done.into(), len })
    }
}

/// The maximum size of a header.
const HEADER_BYTES: usize = 48;

/// An event that refers to its change.
#[derive(Debug)]
pub(super) struct Event<'c> {
    record: &'c Record,
    shown: Shown<'c>,
    is_deletion: bool,
    before: Option<(&'c Record, Shown<'c>)>,
    len: usize,
}

impl<'c> Event<'c> {
    pub(super) fn new(change: &'c Change, with_prev: bool) -> Self {
        let record = &change.record;
        let is_deletion = record.is_tombstone();
        let mut shown = Shown::new(record, Fields::All);
        if is_deletion {
            // A deletion only has its key and its revision.
            shown = Shown { create: 0, version: 0, lease: 0, value: &[], ..shown };
        }
        let before = change.before.as_ref().filter(|_| with_prev);
        let before = before.map(|before| (before, Shown::new(before, Fields::All)));
        let len = usize::from(is_deletion) * 2
            + shown.embedded_len()
            + before.as_ref().map_or(0, |(_, shown)| shown.embedded_len());
        Self { record, shown, is_deletion, before, len }
    }

    /// The size with tag and length.
    fn embedded_len(&self) -> usize {
        1 + varint_len(self.len as u64) + self.len
    }

    /// The size without shared values.
    fn copied_len(&self) -> usize {
        let shared = |shown: &Shown<'_>| if shown.value.len() < SHARED_BYTES { 0 } else { shown.value.len() };
        self.embedded_len() - shared(&self.shown) - self.before.as_ref().map_or(0, |(_, shown)| shared(shown))
    }

    fn put(&self, parts: &mut Parts<'_>) -> Result<(), Spent> {
        encode::put_message_head(&mut parts.copied, EVENTS, self.len);
        encode::put_number(&mut parts.copied, 1, u64::from(self.is_deletion));
        self.shown.put_head(&mut parts.copied, 2);
        parts.put_value(self.record, self.shown.value)?;
        if let Some((before, shown)) = &self.before {
            shown.put_head(&mut parts.copied, 3);
            parts.put_value(before, shown.value)?;
        }
        Ok(())
    }
}

/// A tail that is being written.
struct Parts<'a> {
    encoder: &'a Encoder<'a>,
    copied: BytesMut,
    done: Vec<Bytes>,
}

impl Parts<'_> {
    fn put_value(&mut self, record: &Record, value: &[u8]) -> Result<(), Spent> {
        if value.len() < SHARED_BYTES {
            self.copied.put_slice(value);
            return Ok(());
        }
        self.cut()?;
        self.done.push(self.encoder.values.bytes(record, self.encoder.share)?);
        Ok(())
    }

    /// Ends a part that was copied. Few bytes are not counted.
    fn cut(&mut self) -> Result<(), Spent> {
        if !self.copied.is_empty() {
            let bytes = self.copied.split().freeze();
            let is_long = bytes.len() >= SHARED_BYTES;
            let held = is_long.then(|| self.encoder.share.hold(What::Watch, bytes.len())).transpose()?;
            self.done.push(kept(bytes, held));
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
    use crate::limits::account::Account;

    fn record(name: &str, value: &[u8], revision: u64, tombstone: bool) -> Record {
        let key = Key::new(Space::Keys, NamespaceId::DEFAULT, name.as_bytes());
        let mod_revision = Revision(revision);
        let meta = Meta { tombstone, mod_revision, version: 3, owner: SessionId(9), ..Meta::default() };
        Record::new(key.as_bytes(), meta, &[], value)
    }

    fn decoded(tail: &Tail) -> pb::WatchResponse {
        let bytes = tail.parts.concat();
        assert_eq!(bytes.len(), tail.len);
        pb::WatchResponse::decode(&bytes[..]).unwrap()
    }

    #[test]
    fn a_large_value_is_shared_and_counted_once() {
        let account = Account::new(64 << 20);
        let (large, small) = (vec![7; 1 << 20], vec![8; 100]);
        let changes = [
            Change { record: record("a", &large, 8, false), before: Some(record("a", &small, 7, false)) },
            Change { record: record("b", b"", 8, true), before: Some(record("b", &large, 5, false)) },
        ];
        let events: Vec<Event<'_>> = changes.iter().map(|change| Event::new(change, true)).collect();
        let (identity, values) = (Identity::default(), Arc::default());
        let tail =
            |share| Encoder { identity: &identity, values: &values, share }.tails(Revision(8), &events, usize::MAX);
        let tail = tail(&account.share()).unwrap().remove(0);
        // Another connection pays nothing for the same values.
        let other = Account::new(1 << 10).share();
        drop(
            Encoder { identity: &identity, values: &values, share: &other }
                .tails(Revision(8), &events, usize::MAX)
                .unwrap(),
        );
        let others = vec![tail.clone(); 1_000];
        assert!((2 << 20..(2 << 20) + 1_000).contains(&account.held()), "{}", account.held());
        assert_eq!(tail.parts[1].as_ptr(), changes[0].record.value().as_ptr());
        let answer = decoded(&tail);
        let fields = |kv: &Option<tenure_wire::etcd::mvccpb::KeyValue>| {
            let kv = kv.as_ref().unwrap();
            (kv.key.to_vec(), kv.value.len(), kv.version, kv.lease, kv.mod_revision)
        };
        let [put, deletion] = &answer.events[..] else { panic!("{} events", answer.events.len()) };
        assert_eq!((put.r#type, fields(&put.kv)), (0, (b"a".to_vec(), large.len(), 3, 9, 8)));
        assert_eq!(fields(&put.prev_kv), (b"a".to_vec(), small.len(), 3, 9, 7));
        assert_eq!((deletion.r#type, fields(&deletion.kv)), (1, (b"b".to_vec(), 0, 0, 0, 8)));
        assert_eq!(fields(&deletion.prev_kv).1, large.len());
        drop((tail, others));
        assert_eq!(account.held(), 0);
    }

    #[test]
    fn fragments_are_all_of_it() {
        let change = |n: u32| Change { record: record(&n.to_string(), &[0; 400], 8, false), before: None };
        let changes: Vec<Change> = (0..10).map(change).collect();
        let events: Vec<Event<'_>> = changes.iter().map(|change| Event::new(change, true)).collect();
        let (identity, values, share) = (Identity::default(), Arc::default(), Share::of_nobody());
        let encoder = Encoder { identity: &identity, values: &values, share: &share };
        let tails = encoder.tails(Revision(8), &events, 1_500).unwrap();
        let answers: Vec<pb::WatchResponse> = tails.iter().map(decoded).collect();
        let counts: Vec<(usize, bool)> = answers.iter().map(|answer| (answer.events.len(), answer.fragment)).collect();
        assert_eq!(counts, [(3, true), (3, true), (3, true), (1, false)]);
        let whole = encoder.tails(Revision(8), &events, 5_000).unwrap();
        assert!(matches!(&whole[..], [one] if !decoded(one).fragment));
    }
}
