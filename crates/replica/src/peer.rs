//! The messages between members: the hello of a connection, and what follows it.
//!
//! # Messages may be lost
//!
//! The protocol does not rely on a message arriving, arriving once, or arriving in order. A message
//! that must not take effect twice carries the boot of the member that it is for, and a number that
//! only rises.
//!
//! # Encoding
//!
//! A message is one byte for its type, followed by its fields: numbers as LEB128, byte strings
//! after their length. Any bytes can be decoded without a panic: the result is the original message
//! or `None`.

use raft_proto::{put_varint, take_varint};
use std::fmt;
use tenure_machine::{MemberId, SessionId, SessionToken};

/// The connection for a message. Pieces of snapshots have their own, so that they never delay a
/// heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    Messages,
    Bulk,
}

/// The first message of each side of a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hello {
    pub cluster_token: String,
    /// Zero: it has no state yet.
    pub cluster: u64,
    pub member: MemberId,
    pub name: String,
    /// Random for each start.
    pub boot: u64,
    /// Random for each directory.
    pub storage: [u8; 16],
    /// Rises with each start of the directory.
    pub boots: u64,
    /// The last entry of its log.
    pub last_term: u64,
    pub last_index: u64,
    pub behaviour: u16,
    pub release: String,
    /// Unix time, used only for a warning.
    pub wall_ms: u64,
    /// The secret from the join token of a new member. Zeros: none.
    pub join: [u8; 16],
    /// Addresses of the sender, best first, for members that do not know them.
    pub addresses: Vec<String>,
    /// The port where the sender listens, at the address that the receiver sees. Zero: unknown.
    pub port: u16,
    /// The address at which the sender reached the receiver. Empty in a reply.
    pub found_at: String,
    /// Entries of the log that the sender leaves out, with their terms.
    pub skipped_entries: Vec<(u64, u64)>,
}

const HELLO_VERSION: u64 = 1;
/// The maximum length of names and texts in a message.
const TEXT_MAX: usize = 1 << 10;
/// How many renewals and members a message may list.
pub(crate) const RENEWALS_MAX: usize = 10_000;
pub(crate) const MEMBERS_MAX: usize = 256;

impl Hello {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        HELLO_VERSION.put(&mut out);
        self.put(&mut out);
        out
    }

    /// A later release may add fields at the end. They are ignored.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let from = &mut &*bytes;
        if u64::take(from)? < HELLO_VERSION {
            return None;
        }
        Field::take(from)
    }
}

/// Why a member refuses to talk to another, and what helps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerRefusal {
    /// The refused member must stop: with this directory it cannot be a member.
    pub fatal: bool,
    pub reason: String,
}

impl PeerRefusal {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.put(&mut out);
        out
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        Field::take(&mut &*bytes)
    }
}

impl fmt::Display for PeerRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

/// What members regularly report about themselves to each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerStats {
    pub applied: u64,
    pub last_index: u64,
    pub disk_free: u64,
    pub disk_full: bool,
    pub log_bytes: u64,
    pub memory: u64,
    pub alarms: Vec<String>,
    /// The members of the cluster, for a member that was away.
    pub members: Vec<u64>,
}

/// Why a forwarded request was not accepted. Nothing of it was or will be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum ForwardRefusal {
    /// This member does not lead, or is handing over. The request should go to the next leader.
    NotLeader = 1,
    Overloaded = 2,
    Memory = 3,
    DiskFull = 4,
    Stopping = 5,
    /// It would cost more than one transaction may.
    TooExpensive = 6,
}

/// The reply to a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RenewalReply {
    Renewed {
        token: SessionToken,
        ttl_ms: u64,
    },
    /// The session has ended.
    Ended,
    /// This member cannot answer.
    Refused,
}

/// Declares the messages: the byte that each begins with, and its fields in their order.
macro_rules! messages {
    ($($(#[$doc:meta])* $kind:literal $name:ident { $($field:ident: $type:ty),* })*) => {
        #[derive(Clone, Debug, PartialEq)]
        pub(crate) enum PeerMessage<'a> {
            $($(#[$doc])* $name { $($field: $type),* },)*
        }

        impl<'a> PeerMessage<'a> {
            pub(crate) fn encode(&self) -> Vec<u8> {
                let mut out = Vec::with_capacity(32);
                match self {
                    $(Self::$name { $($field),* } => {
                        out.push($kind);
                        $($field.put(&mut out);)*
                    })*
                }
                out
            }

            pub(crate) fn decode(bytes: &'a [u8]) -> Option<Self> {
                let from = &mut &*bytes;
                let message = match take_byte(from)? {
                    $($kind => Self::$name { $($field: Field::take(from)?),* },)*
                    _ => return None,
                };
                from.is_empty().then_some(message)
            }
        }
    };
}

// `to_boot` is the boot of the receiver for which a message is meant.
messages! {
    /// A message of the consensus library.
    1 Raft { bytes: &'a [u8] }
    /// Transactions of the sender's callers, as an encoded batch. Its origin says where they wait.
    2 Forward { to_boot: u64, batch: &'a [u8] }
    3 ForwardRefusal { to_boot: u64, number: u64, reason: ForwardRefusal }
    /// Requests an index up to which the sender's reads must wait.
    4 GetReadIndex { to_boot: u64, number: u64 }
    /// The reply. `None`: this member cannot answer.
    5 ReadIndex { to_boot: u64, number: u64, index: Option<u64> }
    /// Renewals: the number of the ticket, the session, and its incarnation (0: any).
    6 Renew { to_boot: u64, renewals: Vec<(u64, SessionId, SessionToken)> }
    7 Renewed { to_boot: u64, replies: Vec<(u64, RenewalReply)> }
    /// Requests a piece of a snapshot.
    8 GetPiece { index: u64, offset: u64, len: u64 }
    9 Piece { index: u64, offset: u64, bytes: &'a [u8] }
    /// The snapshot no longer exists, or cannot be read.
    10 NoPiece { index: u64 }
    /// The sender cannot receive the snapshot now.
    11 CannotFetch { index: u64 }
    12 Stats { stats: PeerStats }
    /// Asks the leader of this term to hand leadership to a member.
    13 TransferLeadership { term: u64, to: MemberId }
}

/// The kind of a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeartbeatKind {
    /// A request, which must be answered.
    Request,
    Response,
}

/// Whether an encoded message is a heartbeat. Looks only at its first bytes.
pub fn heartbeat_kind(message: &[u8]) -> Option<HeartbeatKind> {
    // A message of the consensus library begins with the version of its encoding and its type.
    match message {
        [1, _, 8, ..] => Some(HeartbeatKind::Request),
        [1, _, 9, ..] => Some(HeartbeatKind::Response),
        _ => None,
    }
}

/// A type that messages consist of.
trait Field<'a>: Sized {
    /// How many elements a list of this type may have.
    const LIST_MAX: usize = 0;

    fn put(&self, out: &mut Vec<u8>);
    fn take(from: &mut &'a [u8]) -> Option<Self>;
}

/// Declares the fields of a structure in their order.
macro_rules! fields {
    ($($name:ident { $($field:ident),* })*) => {
        $(impl Field<'_> for $name {
            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)*
            }

            fn take(from: &mut &[u8]) -> Option<Self> {
                Some(Self { $($field: Field::take(from)?),* })
            }
        })*
    };
}

fields! {
    Hello {
        cluster_token, cluster, member, name, boot, storage, boots, last_term, last_index, behaviour, release, wall_ms,
        join, addresses, port, found_at, skipped_entries
    }
    PeerStats { applied, last_index, disk_free, disk_full, log_bytes, memory, alarms, members }
    PeerRefusal { fatal, reason }
}

/// Numbers, and types that are encoded as one.
macro_rules! numbers {
    ($($type:ty: $max:expr, $put:expr, $take:expr;)*) => {
        $(impl Field<'_> for $type {
            const LIST_MAX: usize = $max;

            fn put(&self, out: &mut Vec<u8>) {
                let number: fn(&Self) -> u64 = $put;
                put_varint(out, number(self));
            }

            fn take(from: &mut &[u8]) -> Option<Self> {
                let of: fn(u64) -> Option<Self> = $take;
                of(take_varint(from)?)
            }
        })*
    };
}

numbers! {
    u64: MEMBERS_MAX, |n| *n, Some;
    u16: 0, |n| u64::from(*n), |n| u16::try_from(n).ok();
    bool: 0, |is| u64::from(*is), |n| Some(n != 0);
    MemberId: 0, |id| id.0, |n| Some(MemberId(n));
    SessionId: 0, |id| id.0, |n| Some(SessionId(n));
    Option<u64>: 0, |n| n.map_or(0, |n| n + 1), |n| Some(n.checked_sub(1));
    ForwardRefusal: 0, |reason| *reason as u64, |n| {
        use ForwardRefusal::{TooExpensive, DiskFull, NotLeader, Memory, Overloaded, Stopping};
        [NotLeader, Overloaded, Memory, DiskFull, Stopping, TooExpensive].into_iter().find(|reason| *reason as u64 == n)
    };
}

macro_rules! tuples {
    ($(($($type:ident $index:tt),*): $max:expr;)*) => {
        $(impl Field<'_> for ($($type),*) {
            const LIST_MAX: usize = $max;

            fn put(&self, out: &mut Vec<u8>) {
                $(self.$index.put(out);)*
            }

            fn take(from: &mut &[u8]) -> Option<Self> {
                Some(($($type::take(from)?),*))
            }
        })*
    };
}

tuples! {
    (u64 0, u64 1): crate::skipped_entries::MAX;
    (u64 0, RenewalReply 1): RENEWALS_MAX;
    (u64 0, SessionId 1, SessionToken 2): RENEWALS_MAX;
}

impl Field<'_> for RenewalReply {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Renewed { token, ttl_ms } => [1, *token, *ttl_ms].iter().for_each(|n| n.put(out)),
            Self::Ended => out.push(2),
            Self::Refused => out.push(3),
        }
    }

    fn take(from: &mut &[u8]) -> Option<Self> {
        match take_byte(from)? {
            1 => Some(Self::Renewed { token: Field::take(from)?, ttl_ms: Field::take(from)? }),
            2 => Some(Self::Ended),
            3 => Some(Self::Refused),
            _ => None,
        }
    }
}

impl Field<'_> for [u8; 16] {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }

    fn take(from: &mut &[u8]) -> Option<Self> {
        let (array, rest) = from.split_first_chunk()?;
        *from = rest;
        Some(*array)
    }
}

/// The rest of a message.
impl<'a> Field<'a> for &'a [u8] {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }

    fn take(from: &mut &'a [u8]) -> Option<Self> {
        Some(std::mem::take(from))
    }
}

impl Field<'_> for String {
    const LIST_MAX: usize = 64;

    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.len() as u64);
        out.extend_from_slice(self.as_bytes());
    }

    fn take(from: &mut &[u8]) -> Option<Self> {
        let len = usize::try_from(take_varint(from)?).ok().filter(|len| *len <= TEXT_MAX)?;
        let (text, rest) = from.split_at_checked(len)?;
        *from = rest;
        // Texts are shown to people and written to logs, so they must not contain line ends.
        let text = std::str::from_utf8(text).ok()?;
        Some(text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect())
    }
}

impl<'a, T: Field<'a>> Field<'a> for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.len() as u64);
        self.iter().for_each(|item| item.put(out));
    }

    /// Does not reserve memory, because the length may be wrong.
    fn take(from: &mut &'a [u8]) -> Option<Self> {
        let len = take_varint(from).filter(|len| *len <= T::LIST_MAX as u64)?;
        (0..len).map(|_| T::take(from)).collect()
    }
}

fn take_byte(from: &mut &[u8]) -> Option<u8> {
    let (&byte, rest) = from.split_first()?;
    *from = rest;
    Some(byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello() -> Hello {
        Hello {
            cluster_token: "t".to_owned(),
            cluster: 300,
            member: MemberId(7),
            name: "n0".to_owned(),
            boot: 9,
            storage: [0xab; 16],
            boots: 2,
            last_term: 3,
            last_index: 400,
            behaviour: 2,
            release: "0.1.0".to_owned(),
            wall_ms: 1,
            join: [0xcd; 16],
            addresses: vec!["h:1".to_owned(), "i:1".to_owned()],
            port: 300,
            found_at: "j:1".to_owned(),
            skipped_entries: vec![(5, 2)],
        }
    }

    fn messages() -> Vec<PeerMessage<'static>> {
        vec![
            PeerMessage::Raft { bytes: b"raft" },
            PeerMessage::Forward { to_boot: 1, batch: b"batch" },
            PeerMessage::ForwardRefusal { to_boot: 1, number: 2, reason: ForwardRefusal::Memory },
            PeerMessage::GetReadIndex { to_boot: 300, number: u64::MAX },
            PeerMessage::ReadIndex { to_boot: 1, number: 2, index: Some(0) },
            PeerMessage::ReadIndex { to_boot: 1, number: 2, index: None },
            PeerMessage::Renew { to_boot: 1, renewals: vec![(1, SessionId(2), 3), (4, SessionId(5), 0)] },
            PeerMessage::Renewed {
                to_boot: 1,
                replies: vec![
                    (1, RenewalReply::Renewed { token: 5, ttl_ms: 15_000 }),
                    (2, RenewalReply::Ended),
                    (3, RenewalReply::Refused),
                ],
            },
            PeerMessage::GetPiece { index: 1, offset: 2, len: 3 },
            PeerMessage::Piece { index: 1, offset: 200, bytes: b"piece" },
            PeerMessage::NoPiece { index: 1 },
            PeerMessage::CannotFetch { index: 1 },
            PeerMessage::Stats {
                stats: PeerStats {
                    applied: 1,
                    last_index: 2,
                    disk_free: 3,
                    disk_full: true,
                    log_bytes: 4,
                    memory: 5,
                    alarms: vec!["hot".to_owned()],
                    members: vec![7, 300],
                },
            },
            PeerMessage::TransferLeadership { term: 2, to: MemberId(7) },
        ]
    }

    #[test]
    fn heartbeats_are_recognised_by_their_first_bytes() {
        use protobuf::Message as _;
        use raft::eraftpb::{Message, MessageType};

        let beat = |kind| {
            let message = Message { msg_type: kind, ..Message::default() };
            heartbeat_kind(&PeerMessage::Raft { bytes: &message.write_to_bytes().unwrap() }.encode())
        };
        assert_eq!(beat(MessageType::MsgHeartbeat), Some(HeartbeatKind::Request));
        assert_eq!(beat(MessageType::MsgHeartbeatResponse), Some(HeartbeatKind::Response));
        assert_eq!(beat(MessageType::MsgAppend), None);
    }

    #[test]
    fn messages_are_read_as_they_were_written_and_no_other_bytes_are() {
        for message in messages() {
            let bytes = message.encode();
            assert_eq!(PeerMessage::decode(&bytes), Some(message.clone()));
            // The frame ends a piece, a batch and a message of the library.
            let open =
                matches!(message, PeerMessage::Raft { .. } | PeerMessage::Forward { .. } | PeerMessage::Piece { .. });
            assert_eq!(PeerMessage::decode(&[&bytes[..], &[0]].concat()).is_none(), !open, "{message:?}");
            for cut in 0..bytes.len() {
                let _ = PeerMessage::decode(&bytes[..cut]);
            }
        }
        assert_eq!(PeerMessage::decode(&[99]), None);
        assert_eq!(PeerMessage::decode(&[]), None);
        let list_that_lies = [6, 1, 0xff, 0xff, 0xff, 0xff, 0x0f];
        assert_eq!(PeerMessage::decode(&list_that_lies), None);
    }

    #[test]
    fn golden_bytes() {
        let hex = |bytes: Vec<u8>| bytes.iter().map(|b| format!("{b:02x}")).collect::<String>();
        assert_eq!(
            hex(hello().encode()),
            "010174ac0207026e3009abababababababababababababababab02039003020\
             5302e312e3001cdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcd0203683a3103693a31ac02036a3a31010502"
        );
        let all: Vec<String> = messages().iter().map(|m| hex(m.encode())).collect();
        assert_eq!(
            all,
            [
                "0172616674",
                "02016261746368",
                "03010203",
                "04ac02ffffffffffffffffff01",
                "05010201",
                "05010200",
                "060102010203040500",
                "07010301010598750202 0303".replace(' ', "").as_str(),
                "08010203",
                "0901c8017069656365",
                "0a01",
                "0b01",
                "0c0102030104050103686f740207ac02",
                "0d0207",
            ]
        );
    }

    #[test]
    fn a_hello_is_read_back_even_from_a_later_release() {
        assert_eq!(Hello::decode(&hello().encode()), Some(hello()));
        let mut later = hello().encode();
        later[0] = 2;
        later.push(1);
        assert_eq!(Hello::decode(&later), Some(hello()));
        for cut in 0..hello().encode().len() {
            assert_eq!(Hello::decode(&hello().encode()[..cut]), None);
        }
        let refusal = PeerRefusal { fatal: true, reason: "no".to_owned() };
        assert_eq!(PeerRefusal::decode(&refusal.encode()), Some(refusal));
    }
}
