//! Encodes answers with long lists of records piece by piece, while the caller reads them.
//!
//! A gRPC message starts with its length, so all records must be known first. The response keeps a
//! list of references to the records in the state, and computes the exact length from it. The
//! account counts this list, and the records that only the list keeps in memory because the state
//! has dropped them.
//!
//! A piece has about `PIECE_BYTES`, in protobuf and in JSON, even if a value is larger.

use std::fmt::Write as _;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use tenure_machine::{RangeReply, Record, Revision};

use super::encode::{self, Fields, Shown};
use crate::call::{Answer, LongAnswer, Status};
use crate::core::identity::Identity;
use crate::limits::account::{Held, Share, Spent, What};
use crate::limits::apart::{in_turn, throw_away};
use crate::limits::unread::Turn;

/// Smaller responses are encoded at once.
pub(crate) const LONG_BYTES: usize = 64 << 10;
const PIECE_BYTES: usize = 64 << 10;
/// The maximum part of a value in a piece of JSON. Its base64 has the length of a piece and no
/// padding, so the next part can follow directly.
const JSON_VALUE_BYTES: usize = PIECE_BYTES / 4 * 3;

/// A message with a long list of records.
#[derive(Debug)]
pub(crate) struct LongList {
    /// The encoded other fields, or empty after they were sent.
    rest: Bytes,
    /// The field number of the list.
    field: u8,
    fields: Fields,
    records: std::vec::IntoIter<Record>,
    /// A record whose value is sent in parts, and the start of the next part.
    value: Option<(Record, usize)>,
    len: usize,
    /// The length of the list as JSON, without its brackets.
    json_len: usize,
    /// How many bytes of the message are not encoded yet.
    left: usize,
    list_bytes: usize,
    kept: Kept,
    identity: Arc<Identity>,
    /// The value of [`Identity::dropped`] before the records were read.
    dropped_before: u64,
}

/// Memory and turn that are released at the end.
#[derive(Debug)]
enum Kept {
    Held(Held),
    Turn(Turn),
}

impl Kept {
    fn held(&mut self) -> &mut Held {
        match self {
            Self::Held(held) | Self::Turn(Turn { held, .. }) => held,
        }
    }
}

/// The field numbers of the lists in `RangeResponse` and `DeleteRangeResponse`.
const KVS: u8 = 2;
const PREV_KVS: u8 = 3;

/// The memory for a list of records, and for a piece that is being sent.
pub(crate) fn list_bytes(records: &[Record]) -> usize {
    size_of_val(records) + PIECE_BYTES
}

/// Longer lists keep a thread busy for milliseconds.
const MANY_RECORDS: usize = 4_096;

impl Drop for LongList {
    fn drop(&mut self) {
        if self.records.len() > MANY_RECORDS {
            throw_away(std::mem::take(&mut self.records));
        }
    }
}

/// Runs `make`, which visits all `records`. If there are many, it runs on another thread.
pub(crate) async fn made(
    records: usize,
    make: impl FnOnce() -> Result<LongList, Spent> + Send + 'static,
) -> Result<Answer, Status> {
    let answer = match records > MANY_RECORDS {
        true => in_turn(make).await.ok_or_else(|| Status::internal("the response could not be made"))?,
        false => make(),
    };
    Ok(Answer::Long(Box::new(answer?)))
}

impl LongList {
    /// The response to a range. `dropped_before` is the value of [`Identity::dropped`] before the
    /// range was read.
    pub(crate) fn range(
        identity: &Arc<Identity>,
        revision: Revision,
        reply: RangeReply,
        fields: Fields,
        dropped_before: u64,
        turn: Turn,
    ) -> Result<Self, Spent> {
        let mut rest = BytesMut::with_capacity(64);
        encode::put_header(&mut rest, identity, revision.0);
        encode::put_range_end(&mut rest, reply.more, reply.count);
        Self::new(identity, rest.freeze(), (KVS, fields), reply.records, dropped_before, Kept::Turn(turn))
    }

    /// The response to a deletion with `prev_kv`.
    pub(crate) fn delete(
        identity: &Arc<Identity>,
        share: &Arc<Share>,
        revision: Revision,
        deleted: u64,
        prev: Vec<Record>,
    ) -> Result<Self, Spent> {
        let mut rest = BytesMut::with_capacity(64);
        encode::put_header(&mut rest, identity, revision.0);
        encode::put_number(&mut rest, 2, deleted);
        let held = Kept::Held(share.hold(What::Answer, list_bytes(&prev))?);
        Self::new(identity, rest.freeze(), (PREV_KVS, Fields::All), prev, identity.dropped(), held)
    }

    fn new(
        identity: &Arc<Identity>,
        rest: Bytes,
        (field, fields): (u8, Fields),
        records: Vec<Record>,
        dropped_before: u64,
        mut kept: Kept,
    ) -> Result<Self, Spent> {
        let list_bytes = list_bytes(&records);
        kept.held().resize(list_bytes)?;
        let (mut len, mut json_len) = (rest.len(), records.len().saturating_sub(1));
        for record in &records {
            let shown = Shown::new(record, fields);
            len += shown.embedded_len();
            json_len += self::json_len(&shown);
        }
        Ok(Self {
            rest,
            field,
            fields,
            records: records.into_iter(),
            value: None,
            len,
            json_len,
            left: len,
            list_bytes,
            kept,
            identity: identity.clone(),
            dropped_before,
        })
    }
}

impl LongAnswer for LongList {
    fn is_range(&self) -> bool {
        self.field == KVS
    }

    fn message_len(&self) -> usize {
        self.len
    }

    fn json_len(&self) -> usize {
        self.json_len
    }

    fn rest(&self) -> (Bytes, u32) {
        (self.rest.clone(), self.field.into())
    }

    fn recount(&mut self) -> Result<(), Spent> {
        // A snapshot that replaces the state resets this counter. Then only this list has the old
        // records.
        let dropped = self.identity.dropped().checked_sub(self.dropped_before);
        let pinned = dropped.map_or(self.left, |dropped| self.left.min(dropped as usize));
        self.kept.held().resize(self.list_bytes + pinned)
    }

    fn next_piece(&mut self) -> Option<Bytes> {
        if !self.rest.is_empty() {
            self.left -= self.rest.len();
            return Some(std::mem::take(&mut self.rest));
        }
        let mut out = BytesMut::with_capacity(self.left.min(PIECE_BYTES + 1024));
        while out.len() < PIECE_BYTES {
            let room = PIECE_BYTES - out.len();
            if let Some((record, at)) = self.value.take() {
                let value = &record.value()[at..];
                out.extend_from_slice(&value[..value.len().min(room)]);
                if value.len() > room {
                    self.value = Some((record, at + room));
                }
                continue;
            }
            let Some(record) = self.records.next() else { break };
            let shown = Shown::new(&record, self.fields);
            shown.put_head(&mut out, self.field);
            if shown.value.len() <= room {
                out.extend_from_slice(shown.value);
            } else {
                self.value = Some((record, 0));
            }
        }
        self.left -= out.len();
        (!out.is_empty()).then(|| out.freeze())
    }

    fn next_json(&mut self, is_first: bool) -> Option<Bytes> {
        let mut out = String::with_capacity(PIECE_BYTES + 1024);
        while out.len() < PIECE_BYTES {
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
            let Some(record) = self.records.next() else { break };
            if !(is_first && out.is_empty()) {
                out.push(',');
            }
            let shown = Shown::new(&record, self.fields);
            self.left -= shown.embedded_len();
            put_json_head(&mut out, &shown);
            if !shown.value.is_empty() {
                self.value = Some((record, 0));
            }
        }
        (!out.is_empty()).then(|| out.into())
    }
}

/// Writes a record up to the first character of its value, or completely if it has none. As in
/// etcd's gateway, numbers are strings, and fields that are 0 or empty are left out.
fn put_json_head(out: &mut String, shown: &Shown<'_>) {
    out.push_str("{\"key\":\"");
    STANDARD.encode_string(shown.name, out);
    out.push('"');
    for (name, number) in numbers(shown) {
        // Writing to a `String` cannot fail.
        let _ = write!(out, ",\"{name}\":\"{number}\"");
    }
    out.push_str(if shown.value.is_empty() { "}" } else { ",\"value\":\"" });
}

fn numbers(shown: &Shown<'_>) -> impl Iterator<Item = (&'static str, i64)> + use<> {
    let numbers = [
        ("create_revision", shown.create),
        ("mod_revision", shown.modified),
        ("version", shown.version),
        ("lease", shown.lease),
    ];
    numbers.into_iter().filter(|(_, number)| *number != 0).map(|(name, number)| (name, number as i64))
}

/// The length of a record as JSON.
fn json_len(shown: &Shown<'_>) -> usize {
    let base64 = |bytes: &[u8]| bytes.len().div_ceil(3) * 4;
    let digits = |number: i64| number.unsigned_abs().ilog10() as usize + 1 + usize::from(number < 0);
    let numbers = numbers(shown).map(|(name, number)| r#","":"""#.len() + name.len() + digits(number));
    let value = if shown.value.is_empty() { 0 } else { r#","value":"""#.len() + base64(shown.value) };
    r#"{"key":""}"#.len() + base64(shown.name) + numbers.sum::<usize>() + value
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use tenure_machine::{Key, LogTime, Meta, NamespaceId, SessionId, Space};
    use tenure_wire::etcd::etcdserverpb as pb;

    use super::*;
    use crate::limits::account::Account;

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
        let mut records: Vec<Record> = (0..5_000).map(|number| record(number, &vec![b'v'; number % 50])).collect();
        for (number, len) in [(5_000, PIECE_BYTES), (5_001, 3 * PIECE_BYTES + 1), (5_002, 0), (5_003, 1)] {
            records.push(record(number, &vec![number as u8; len]));
        }
        RangeReply { count: records.len() as u64 + 7, records, more: true, keys_only: false }
    }

    fn identity() -> Arc<Identity> {
        let identity = Identity::new(7);
        identity.advance(8, 3, LogTime(0), None);
        Arc::new(identity)
    }

    fn long(share: &Arc<Share>, identity: &Arc<Identity>, fields: Fields) -> LongList {
        let turn = share.try_turn(1).unwrap();
        LongList::range(identity, Revision(9), reply(), fields, identity.dropped(), turn).unwrap()
    }

    #[test]
    fn the_pieces_are_the_message() {
        let (share, identity) = (Account::new(usize::MAX).share(), identity());
        for fields in [Fields::All, Fields::Keys, Fields::KeysAndLease] {
            let mut answer = long(&share, &identity, fields);
            let (len, mut whole) = (answer.message_len(), Vec::new());
            while let Some(piece) = answer.next_piece() {
                assert!(piece.len() < PIECE_BYTES + 100);
                whole.extend_from_slice(&piece);
            }
            assert_eq!((whole.len(), answer.left), (len, 0));
            let at_once = encode::range(&identity, Revision(9), &reply(), fields, 0);
            assert_eq!(pb::RangeResponse::decode(&whole[..]).unwrap(), pb::RangeResponse::decode(at_once).unwrap());
        }
    }

    #[test]
    fn the_json_is_that_of_the_records() {
        let (share, identity) = (Account::new(usize::MAX).share(), identity());
        let mut answer = long(&share, &identity, Fields::All);
        let len = answer.json_len();
        let mut text = b"[".to_vec();
        while let Some(piece) = answer.next_json(text.len() == 1) {
            assert!(piece.len() < 3 * PIECE_BYTES);
            text.extend_from_slice(&piece);
        }
        text.push(b']');
        assert_eq!(text.len(), len + 2);
        let list: Vec<serde_json::Value> = serde_json::from_slice(&text).unwrap();
        assert_eq!(list.len(), 5_004);
        for (json, record) in list.iter().zip(reply().records) {
            let value = json["value"].as_str().map_or_else(Vec::new, |text| STANDARD.decode(text).unwrap());
            assert_eq!(value, record.value());
            assert_eq!(json["key"], STANDARD.encode(record.name()));
            assert_eq!(json["mod_revision"], record.meta().mod_revision.0.to_string());
            assert_eq!(json.get("lease").is_some(), record.meta().owner.0 != 0);
        }
    }

    #[test]
    fn what_the_state_has_dropped_is_counted() {
        let (account, identity) = (Account::new(2 << 20), identity());
        let share = account.share();
        let mut answer = long(&share, &identity, Fields::All);
        let list = account.held();
        assert!(list < 200 << 10, "{list}");
        identity.set_dropped(1_000);
        answer.recount().unwrap();
        assert_eq!(account.held(), list + 1_000);
        identity.set_dropped(u64::MAX);
        answer.recount().unwrap();
        assert_eq!(account.held(), list + answer.message_len());
        drop(answer);
        assert_eq!(account.held(), 0);
    }
}
