//! The messages between members: the `Hello` that opens a connection, and everything after it.
//!
//! # Messages may be lost
//!
//! The protocol does not rely on a message arriving, arriving once, or arriving in order. A message
//! that must not take effect twice carries the receiver's boot id and a strictly increasing number.
//!
//! # Encoding
//!
//! A message is one byte for its type, followed by its fields: numbers as LEB128, byte strings
//! after their length. Any bytes can be decoded without a panic: the result is the original message
//! or `None`.
//!
//! # Room to grow
//!
//! A later release may append fields to a message, and add types of messages. This release ignores
//! both. A message that ends with a byte string cannot grow, so it needs a new type.

use crate::config::Join;
use crate::free_space::SpaceLevel;
use crate::health::ProblemKind;
use crate::history::{EPOCHS_MAX, Epoch};
use raft_proto::{put_varint, take_varint};
use std::fmt;
use tenure_machine::{MemberId, SessionId, SessionToken};

/// Which of a peer's two connections carries a message. Snapshot chunks have their own connection,
/// so that they never delay a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    Messages,
    Bulk,
}

/// The first message of each side of a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hello {
    pub cluster_token: String,
    /// The sender's cluster id, or zero if it has no state yet.
    pub cluster: u64,
    pub member: MemberId,
    pub name: String,
    /// The sender's boot id, which is random for each process start.
    pub boot: u64,
    /// The storage id of the sender's data directory, which is random for each directory.
    pub storage: [u8; 16],
    /// The sender's start number, which increases with each start of its data directory.
    pub boots: u64,
    /// The term and index of the sender's last log entry.
    pub last_term: u64,
    pub last_index: u64,
    pub cluster_version: u16,
    pub release: String,
    /// The sender's Unix time, used only to warn about clock skew.
    pub wall_ms: u64,
    /// The secret from a new member's join token, or all zeros if there is none.
    pub join: [u8; 16],
    /// The sender's own addresses, best first, for peers that do not have them yet.
    pub addresses: Vec<String>,
    /// The sender's peer port, to be combined with the connection's source IP address. Zero if
    /// unknown.
    pub port: u16,
    /// The address at which the sender reached the receiver. Empty in a reply.
    pub found_at: String,
    /// The index and term of each log entry that the sender skips.
    pub skipped_entries: Vec<(u64, u64)>,
    /// The term and index of the last entry that the sender has applied.
    pub applied: (u64, u64),
    /// Set while the sender may lack acknowledged entries, of this term or an earlier one, because
    /// it has cut off the end of its log.
    pub torn_term: Option<u64>,
    /// The member that the sender wants to reach. Zero in a reply.
    pub dialled: MemberId,
    /// The revision of the sender's state, if that is migrated data that has not been used yet.
    pub copy_revision: Option<u64>,
    /// The name of the member that the sender wants to reach. Empty in a reply.
    pub dialled_name: String,
    /// The epochs of the entries that the sender has applied.
    pub history: Vec<Epoch>,
    /// The first revision after the newest restore of the sender's cluster, or zero.
    pub restored_at: u64,
    /// The wall-clock time of the last entry that the sender has applied, to compare copies.
    pub applied_wall_ms: u64,
    /// Whether the sender's cluster was restored, and accepts no writes yet.
    pub is_waiting_copy: bool,
    /// Whether the sender is in contact with a majority.
    pub has_majority: bool,
    /// The time of the last entry of the backup from which the sender's cluster was restored.
    pub backup_wall_ms: u64,
    /// The initial members without which the sender's restored cluster has begun.
    pub late_founders: Vec<u64>,
    /// The `restored_at` of the cluster from whose backup the sender was restored.
    pub previous_restore: u64,
}

const HELLO_VERSION: u64 = 1;
/// The maximum length of names and other strings in a peer message.
pub(crate) const TEXT_MAX: usize = 1 << 10;
/// The longest DNS name, with a port.
const ADDRESS_MAX: usize = 260;
pub(crate) const ALARMS_MAX: usize = 16;
/// How many renewals and members a message may list.
pub(crate) const RENEWALS_MAX: usize = 10_000;
pub(crate) const MEMBERS_MAX: usize = 256;
/// As the target of a leadership transfer, lets the leader choose. No member has this id.
pub(crate) const ANY_MEMBER: MemberId = MemberId(0);

impl Hello {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        HELLO_VERSION.put(&mut out);
        self.put(&mut out);
        out
    }

    /// Decodes a `Hello`. Trailing bytes are ignored, so that a later release can add fields.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let from = &mut &*bytes;
        if u64::take(from)? < HELLO_VERSION {
            return None;
        }
        Field::take(from)
    }
}

/// Why a member refuses a peer's connection, and how to fix it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerRefusal {
    pub kind: RefusalKind,
    pub reason: String,
}

/// What a refused member must do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalKind {
    /// Try again. This also stands for the kinds of later releases.
    Temporary = 0,
    /// Stop or rejoin, because the cluster will never accept its data directory.
    Fatal = 1,
    /// Stop for good, because a restore has replaced its cluster.
    Retired = 2,
}

impl PeerRefusal {
    pub(crate) fn temporary(reason: String) -> Self {
        Self { kind: RefusalKind::Temporary, reason }
    }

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

/// The request of a process that has lost the data of a member, and wants to replace that member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RejoinRequest {
    pub cluster_token: String,
    pub name: String,
    /// The peer address of the process, as `host:port`.
    pub peer: String,
    /// The new member id. It is random, and must be used for one data directory only.
    pub id: MemberId,
    pub cluster_version: u16,
    pub release: String,
    pub loss: DataLoss,
    /// The id of the cluster that the data directory has belonged to. Zero if it is unknown.
    pub cluster: u64,
    /// Asks for [`RejoinResponse::Vacant`] instead of a change.
    pub is_dry_run: bool,
}

/// What has happened to the data directory of a process that wants to rejoin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataLoss {
    /// It has no entries. This may also be the member's first start.
    Empty = 1,
    /// It has entries, but is damaged, outdated or contradicted by the majority.
    Damaged = 2,
    /// Like `Damaged`, and earlier rejoins have not helped for long.
    DamagedAgain = 3,
    /// It has entries that the cluster lacks, and an operator has given them up.
    Accepted = 4,
    /// It is intact, but this release replays it differently than the release that wrote it.
    OtherRelease = 5,
    /// Its member was removed, and asks to be added again, as the servers of `consul agent` do.
    Removed = 6,
}

/// One member's response to a [`RejoinRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RejoinResponse {
    /// A majority has committed the new id.
    Granted(Join),
    /// The cluster knows the name. Repeat the request; the text explains the delay.
    Wait(String),
    /// Like `Wait`, with the name and the peer address of the leader, which the flags may lack.
    Redirect(String, String),
    /// The member with that name is connected, or its connections have not timed out yet.
    Connected,
    /// The leader would grant the request, if it were not a dry run.
    Vacant,
    /// A person is needed.
    Refused(String),
    /// Like `Refused`, but a request with `DataLoss::Removed` may be granted.
    Removed(String),
    /// The leader knows of no data directory with that name.
    NeverStarted,
    /// This member knows of none, but it has no cluster or another one, or may be behind.
    Unknown,
}

impl RejoinRequest {
    /// The low 20 bits of each id from [`Self::new_id`].
    const ID_TAG: u64 = 0xe1d1;

    /// Makes an id from random bits. It is tagged, so that a start can recognise the directory of a
    /// member that has rejoined, although the flags imply another id.
    pub fn new_id(random: u64) -> MemberId {
        MemberId(random >> 21 << 20 | Self::ID_TAG)
    }

    pub fn is_new_id(id: MemberId) -> bool {
        id.0 % (1 << 20) == Self::ID_TAG
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.put(&mut out);
        out
    }

    /// Ignores trailing bytes. Returns `None` for an id or address that no member may have.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        Self::take(&mut &*bytes).filter(|request| {
            request.id != ANY_MEMBER && (1..=ADDRESS_MAX).contains(&request.peer.len())
        })
    }
}

impl RejoinResponse {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut put_text = |kind, text: &str| {
            out.push(kind);
            text[..text.floor_char_boundary(TEXT_MAX)].to_owned().put(&mut out);
        };
        match self {
            Self::Granted(join) => {
                out.push(1);
                join.put(&mut out);
            }
            Self::Wait(reason) => put_text(2, reason),
            Self::Connected => out.push(3),
            Self::Vacant => out.push(9),
            Self::Refused(reason) => put_text(4, reason),
            Self::Removed(reason) => put_text(8, reason),
            Self::NeverStarted => out.push(5),
            Self::Unknown => out.push(6),
            Self::Redirect(name, address) => {
                put_text(7, name);
                address.put(&mut out);
            }
        }
        out
    }

    /// Decodes a response, and leaves the bytes after it in `from`.
    pub fn decode(from: &mut &[u8]) -> Option<Self> {
        match take_byte(from)? {
            1 => Field::take(from).map(Self::Granted),
            2 => Field::take(from).map(Self::Wait),
            3 => Some(Self::Connected),
            4 => Field::take(from).map(Self::Refused),
            5 => Some(Self::NeverStarted),
            6 => Some(Self::Unknown),
            7 => Some(Self::Redirect(Field::take(from)?, Field::take(from)?)),
            8 => Field::take(from).map(Self::Removed),
            9 => Some(Self::Vacant),
            _ => None,
        }
    }
}

/// The stats that each member regularly sends to its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerStats {
    pub applied: u64,
    pub last_index: u64,
    pub disk_free: u64,
    pub disk_full: bool,
    pub log_bytes: u64,
    pub memory: u64,
    /// The kind and the text of each alarm, the worst first.
    pub alarms: Vec<(ProblemKind, String)>,
    /// The ids of all members, so that a peer that was offline learns of new ones.
    pub members: Vec<u64>,
    /// The ids of the members that are synced, if the sender leads. Otherwise empty.
    pub synced: Vec<u64>,
    /// The ids of the voters from which the sender has received no message recently.
    pub unheard: Vec<u64>,
    /// The sender's checksums in the newest rounds of comparison, each after its log index.
    pub checksums: Vec<(u64, u64)>,
    /// The log index of the newest round in which a majority had the sender's checksum.
    pub confirmed: u64,
    /// See `Disk::sync_ms`.
    pub sync_ms: Option<u64>,
    /// The sender has synced all record files with an id above the first number, and up to the
    /// second.
    pub record_files: (u64, u64),
    /// The epoch of the last applied entry, if any.
    pub history: Vec<Epoch>,
    /// Whether a backup process of an older release follows the sender's log.
    pub has_older_backup: AppendedFlag,
}

/// A flag at the end of a message, which earlier releases lack. It is only written if it is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppendedFlag(pub bool);

impl Field<'_> for AppendedFlag {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend(self.0.then_some(1));
    }

    fn take(from: &mut &[u8]) -> Option<Self> {
        Some(Self(from.strip_prefix(&[1]).map(|rest| *from = rest).is_some()))
    }
}

impl PeerStats {
    pub(crate) fn has_alarm(&self, kind: ProblemKind) -> bool {
        self.alarms.iter().any(|(own, _)| *own == kind)
    }

    pub(crate) fn space(&self) -> SpaceLevel {
        if self.disk_full {
            SpaceLevel::Full
        } else if self.has_alarm(ProblemKind::DiskFullForRecords) {
            SpaceLevel::NoRecords
        } else {
            SpaceLevel::Enough
        }
    }
}

/// What a member whose log was cut needs to know about the log of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogReport {
    /// The term and index of the last entry.
    pub(crate) end: (u64, u64),
    /// The latest term that the sender has led since its start.
    pub(crate) led_term: Option<u64>,
    pub(crate) is_voter: bool,
    /// The voters, including learners whose promotion is in the log but not applied yet.
    pub(crate) voters: Vec<u64>,
}

/// Why a forwarded request was not accepted. The request had no effect and never will.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum ForwardRefusal {
    /// This member is not the leader, or is transferring leadership. The request should be sent to
    /// the next leader.
    NotLeader = 1,
    Overloaded = 2,
    Memory = 3,
    DiskFull = 4,
    Stopping = 5,
    /// The request exceeds the cost limit for one transaction.
    TooExpensive = 6,
    StatesDiffer = 7,
    DiskFullForRecords = 8,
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
    /// This member cannot confirm the renewal.
    Refused,
}

/// Declares the peer messages: the type byte of each, and its fields in encoding order.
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

            /// Ignores trailing bytes.
            pub(crate) fn decode(bytes: &'a [u8]) -> Option<Self> {
                let from = &mut &*bytes;
                match take_byte(from)? {
                    $($kind => Some(Self::$name { $($field: Field::take(from)?),* }),)*
                    _ => None,
                }
            }

            /// The name of an encoded message's type, if this release knows it.
            pub(crate) fn type_name(bytes: &[u8]) -> Option<&'static str> {
                match bytes.first()? {
                    $($kind => Some(stringify!($name)),)*
                    _ => None,
                }
            }
        }
    };
}

// `to_boot` is the receiver's boot id, so that a restarted receiver ignores messages meant for its
// previous run.
messages! {
    /// A message of the consensus library.
    1 Raft { bytes: &'a [u8] }
    /// Transactions from the sender's callers, as an encoded batch. The batch's origin identifies
    /// the waiting callers.
    2 Forward { to_boot: u64, batch: &'a [u8] }
    3 ForwardRefusal { to_boot: u64, number: u64, reason: ForwardRefusal }
    /// Requests the index that the sender must apply before it serves its pending reads.
    4 GetReadIndex { to_boot: u64, number: u64 }
    /// The response to `GetReadIndex`. The index is `None` if the sender cannot confirm its
    /// leadership.
    5 ReadIndex { to_boot: u64, number: u64, index: Option<u64> }
    /// Session renewals forwarded to the leader, each as (ticket number, session id, session
    /// token). Token 0 matches any incarnation.
    6 Renew { to_boot: u64, renewals: Vec<(u64, SessionId, SessionToken)> }
    7 Renewed { to_boot: u64, replies: Vec<(u64, RenewalReply)> }
    /// Requests a snapshot chunk.
    8 GetPiece { index: u64, offset: u64, len: u64 }
    9 Piece { index: u64, offset: u64, bytes: &'a [u8] }
    /// The snapshot no longer exists, or cannot be read.
    10 NoPiece { index: u64 }
    /// The sender of this message cannot fetch the offered snapshot now.
    11 CannotFetch { index: u64 }
    12 Stats { stats: PeerStats }
    /// Asks the leader of this term to transfer leadership to a member, or to `ANY_MEMBER`.
    13 TransferLeadership { term: u64, to: MemberId }
    14 GetRecordFile { file: u64 }
    /// The sender's copy of a record file, unchecked. It is empty if the sender has none.
    15 RecordFile { file: u64, bytes: &'a [u8] }
    /// The sender's disk has reported an error, which may pass.
    16 RecordFileUnreadable { file: u64 }
    /// The sender may have lost entries. `end` has the term and index of its last one.
    17 GetLogReport { end: (u64, u64) }
    18 LogReport { to_boot: u64, report: LogReport }
}

/// Whether a heartbeat message is a request or a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeartbeatKind {
    /// A heartbeat request, which the receiver must respond to.
    Request,
    Response,
}

/// The kind of heartbeat that an encoded message is, if any. Inspects only the first bytes.
pub fn heartbeat_kind(message: &[u8]) -> Option<HeartbeatKind> {
    // A message of the consensus library begins with the version of its encoding and its type.
    match message {
        [1, _, 8, ..] => Some(HeartbeatKind::Request),
        [1, _, 9, ..] => Some(HeartbeatKind::Response),
        _ => None,
    }
}

/// A type that can be encoded as a field of a peer message.
trait Field<'a>: Sized {
    /// How many elements a list of this type may have.
    const LIST_MAX: usize = 0;

    fn put(&self, out: &mut Vec<u8>);
    fn take(from: &mut &'a [u8]) -> Option<Self>;
}

/// Implements `Field` for structs, encoding their fields in the listed order.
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
        cluster_token, cluster, member, name, boot, storage, boots, last_term, last_index,
        cluster_version, release, wall_ms, join, addresses, port, found_at, skipped_entries,
        applied, torn_term, dialled, copy_revision, dialled_name, history, restored_at,
        applied_wall_ms, is_waiting_copy, has_majority, backup_wall_ms, late_founders,
        previous_restore
    }
    RejoinRequest {
        cluster_token, name, peer, id, cluster_version, release, loss, cluster, is_dry_run
    }
    Join { cluster, secret, peers }
    PeerStats {
        applied, last_index, disk_free, disk_full, log_bytes, memory, alarms, members, synced,
        unheard, checksums, confirmed, sync_ms, record_files, history, has_older_backup
    }
    PeerRefusal { kind, reason }
    LogReport { end, led_term, is_voter, voters }
}

/// Implements `Field` for types that are encoded as a single number.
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
    ProblemKind: 0, |kind| *kind as u64, |n| {
        let kind = ProblemKind::ALL.iter().copied().find(|kind| *kind as u64 == n);
        Some(kind.unwrap_or(ProblemKind::Other))
    };
    RefusalKind: 0, |kind| *kind as u64, |n| {
        use RefusalKind::*;
        Some([Fatal, Retired].into_iter().find(|kind| *kind as u64 == n).unwrap_or(Temporary))
    };
    DataLoss: 0, |loss| *loss as u64, |n| {
        use DataLoss::*;
        let all = [Empty, Damaged, DamagedAgain, Accepted, OtherRelease, Removed];
        all.into_iter().find(|loss| *loss as u64 == n)
    };
    Option<u64>: 0, |n| n.map_or(0, |n| n + 1), |n| Some(n.checked_sub(1));
    ForwardRefusal: 0, |reason| *reason as u64, |n| {
        use ForwardRefusal::*;
        let all = [
            NotLeader, Overloaded, Memory, DiskFull, Stopping, TooExpensive, StatesDiffer,
            DiskFullForRecords,
        ];
        // Whatever the reason of a later release is, the request had no effect.
        Some(all.into_iter().find(|reason| *reason as u64 == n).unwrap_or(Overloaded))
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
    (MemberId 0, String 1, String 2): MEMBERS_MAX;
    (ProblemKind 0, String 1): ALARMS_MAX;
    (u64 0, RenewalReply 1): RENEWALS_MAX;
    (u64 0, SessionId 1, SessionToken 2): RENEWALS_MAX;
}

impl Field<'_> for Epoch {
    const LIST_MAX: usize = EPOCHS_MAX;

    fn put(&self, out: &mut Vec<u8>) {
        [self.first_index, self.term, self.tag].iter().for_each(|n| n.put(out));
    }

    fn take(from: &mut &[u8]) -> Option<Self> {
        Some(Self {
            first_index: Field::take(from)?,
            term: Field::take(from)?,
            tag: Field::take(from)?,
        })
    }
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

/// A byte slice takes up the rest of the message, so it has no length prefix.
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
        // Replace control characters such as newlines, because these strings are displayed and
        // logged.
        let text = std::str::from_utf8(text).ok()?;
        Some(text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect())
    }
}

impl<'a, T: Field<'a>> Field<'a> for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.len() as u64);
        self.iter().for_each(|item| item.put(out));
    }

    /// Decodes a list without preallocating, because the length prefix is untrusted.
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
            cluster_version: 2,
            release: "0.1.0".to_owned(),
            wall_ms: 1,
            join: [0xcd; 16],
            addresses: vec!["h:1".to_owned(), "i:1".to_owned()],
            port: 300,
            found_at: "j:1".to_owned(),
            skipped_entries: vec![(5, 2)],
            applied: (3, 8),
            torn_term: Some(3),
            dialled: MemberId(6),
            copy_revision: Some(8),
            dialled_name: "n".to_owned(),
            history: vec![Epoch { first_index: 1, term: 3, tag: 5 }],
            restored_at: 4,
            applied_wall_ms: 6,
            is_waiting_copy: true,
            has_majority: true,
            backup_wall_ms: 7,
            late_founders: vec![3],
            previous_restore: 2,
        }
    }

    #[test]
    fn rejoining_has_golden_bytes() {
        let [cluster_token, name, peer, release] = ["t", "n", "h:1", "1"].map(str::to_owned);
        let request = RejoinRequest {
            cluster_token,
            name,
            peer,
            id: MemberId(7),
            cluster_version: 2,
            release,
            loss: DataLoss::Damaged,
            cluster: 9,
            is_dry_run: true,
        };
        assert_eq!(request.encode(), b"\x01t\x01n\x03h:1\x07\x02\x011\x02\x09\x01");
        assert_eq!(RejoinRequest::decode(&request.encode()).as_ref(), Some(&request));
        assert_eq!(
            RejoinRequest::decode(&RejoinRequest { id: MemberId(0), ..request }.encode()),
            None
        );
        let join = Join {
            cluster: 3,
            secret: [b's'; 16],
            peers: vec![(MemberId(4), "n".into(), "h:1".into())],
        };
        for (response, mut bytes) in [
            (RejoinResponse::Granted(join), &b"\x01\x03ssssssssssssssss\x01\x04\x01n\x03h:1"[..]),
            (RejoinResponse::Wait("w".to_owned()), b"\x02\x01w"),
            (RejoinResponse::Redirect("n".to_owned(), "h".to_owned()), b"\x07\x01n\x01h"),
            (RejoinResponse::Connected, b"\x03"),
            (RejoinResponse::Vacant, b"\x09"),
            (RejoinResponse::Refused("r".to_owned()), b"\x04\x01r"),
            (RejoinResponse::Removed("r".to_owned()), b"\x08\x01r"),
            (RejoinResponse::NeverStarted, b"\x05"),
            (RejoinResponse::Unknown, b"\x06"),
        ] {
            assert_eq!(response.encode(), bytes);
            assert_eq!(RejoinResponse::decode(&mut bytes), Some(response));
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
            PeerMessage::Renew {
                to_boot: 1,
                renewals: vec![(1, SessionId(2), 3), (4, SessionId(5), 0)],
            },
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
                    alarms: vec![(ProblemKind::SlowDisk, "hot".to_owned())],
                    members: vec![7, 300],
                    synced: vec![7],
                    unheard: vec![300],
                    checksums: vec![(1, 9)],
                    confirmed: 1,
                    sync_ms: Some(2),
                    record_files: (4, 6),
                    history: Vec::new(),
                    has_older_backup: AppendedFlag(false),
                },
            },
            PeerMessage::TransferLeadership { term: 2, to: MemberId(7) },
            PeerMessage::GetRecordFile { file: 1 },
            PeerMessage::RecordFile { file: 1, bytes: b"ab" },
            PeerMessage::RecordFileUnreadable { file: 1 },
            PeerMessage::GetLogReport { end: (1, 2) },
            PeerMessage::LogReport {
                to_boot: 9,
                report: LogReport { end: (1, 2), led_term: None, is_voter: true, voters: vec![7] },
            },
        ]
    }

    #[test]
    fn heartbeats_are_recognised_by_their_first_bytes() {
        use protobuf::Message as _;
        use raft::eraftpb::{Message, MessageType};

        let beat = |kind| {
            let message = Message { msg_type: kind, ..Message::default() };
            heartbeat_kind(
                &PeerMessage::Raft { bytes: &message.write_to_bytes().unwrap() }.encode(),
            )
        };
        assert_eq!(beat(MessageType::MsgHeartbeat), Some(HeartbeatKind::Request));
        assert_eq!(beat(MessageType::MsgHeartbeatResponse), Some(HeartbeatKind::Response));
        assert_eq!(beat(MessageType::MsgAppend), None);
    }

    #[test]
    fn messages_are_read_as_they_were_written_even_with_fields_of_a_later_release() {
        for message in messages() {
            let bytes = message.encode();
            assert_eq!(PeerMessage::decode(&bytes), Some(message.clone()));
            // These messages end in a byte slice without a length prefix, so only the frame
            // delimits them.
            let open = matches!(
                message,
                PeerMessage::Raft { .. }
                    | PeerMessage::Forward { .. }
                    | PeerMessage::Piece { .. }
                    | PeerMessage::RecordFile { .. }
            );
            assert_eq!(
                PeerMessage::decode(&[&bytes[..], &[7]].concat()) == Some(message.clone()),
                !open,
                "{message:?}"
            );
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
            "010174ac0207026e3009abababababababababababababababab020390030205302e312e3001cdcdcdcdcdcdcdcdcdcdcdcdcdcdcdcd0203683a3103693a31ac02036a3a310105020308040609016e010103050406010107010302"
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
                "0c010203010405010903686f740207ac02010701ac020101090103040600",
                "0d0207",
                "0e01",
                "0f016162",
                "1001",
                "110102",
                "1209010200010107",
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
        let refusal = PeerRefusal { kind: RefusalKind::Fatal, reason: "no".to_owned() };
        assert_eq!(PeerRefusal::decode(&refusal.encode()), Some(refusal));
    }
}
