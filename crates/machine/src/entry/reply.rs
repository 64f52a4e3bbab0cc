//! The state machine's replies. A rejection is also a reply: it is identical on every member, is
//! stored for retries, and carries the values that caused it.

use crate::entry::calls::CallReply;
use crate::entry::codec::{DecodeError, Reader, Write as _};
use crate::entry::coded::{Coded, coded_enum, coded_struct, decode_all};
use crate::entry::command::{ForkState, MemberRole, Remover, Ticket};
use crate::entry::consul;
use crate::entry::format0::absent;
use crate::entry::record::Record;
use crate::entry::rule_error::{RuleError, RuleErrorCode, text};
use crate::entry::tree::TreeReply;
use crate::types::*;
use std::fmt;
use std::sync::Arc;

/// The format version of an encoded reply.
pub(crate) const REPLY_FORMAT: u8 = 1;

coded_struct! {
    /// The reply to one transaction.
    pub struct Reply as "a reply" {
        /// The revision of the commit, or the current one if nothing was committed.
        pub revision: Revision,
        /// Whether this reply was stored for an earlier attempt and is now being replayed.
        pub replayed: bool,
        pub result: Result<TxnReply, Rejection>,
    }
}

impl Reply {
    /// Appends the bytes of this reply.
    pub fn encode(&self, b: &mut Vec<u8>) {
        b.push(REPLY_FORMAT);
        self.write(b);
    }

    /// Decodes a reply.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        decode_all(bytes, REPLY_FORMAT, "a reply")
    }
}

impl Coded for Result<TxnReply, Rejection> {
    fn write(&self, b: &mut Vec<u8>) {
        b.flag(self.is_ok());
        match self {
            Ok(reply) => reply.write(b),
            Err(rejection) => rejection.write(b),
        }
    }

    fn read(r: &mut Reader<'_>, subject: &'static str) -> Result<Self, DecodeError> {
        Ok(if r.flag(subject)? {
            Ok(TxnReply::read(r, subject)?)
        } else {
            Err(Rejection::read(r, subject)?)
        })
    }
}

coded_struct! {
    pub struct TxnReply as "a reply" {
        /// True if the `then` branch ran, false for the `otherwise` branch.
        pub succeeded: bool,
        pub results: Vec<OpReply>,
    }
}

coded_enum! {
    pub enum OpReply as "reply" {
        Put {
            prev: Option<Record>,
        } = 1,
        Delete {
            deleted: u64,
            prev: Vec<Record>,
        } = 2,
        Range(RangeReply) = 3,
        Txn(TxnReply) = 4,
        Compacted = 5,
        SessionCreated {
            id: SessionId,
            token: SessionToken,
            ttl_ms: u64,
        } = 16,
        SessionEnded = 17,
        Tree(TreeReply) = 18,
        Consul(consul::ConsulReply) = 19,
        /// The compare that failed.
        Failed(Box<FailedCompare>) = 48,
        /// The reply message of a native API call.
        Call(Arc<CallReply>) = 49,
        /// The result of a tick of a schedule.
        Ticked(TickOutcome) = 50,
        /// The member after the operation.
        Member(Box<MemberRecord>) = 224,
        /// A system operation succeeded.
        Done = 240,
        /// Replaces the result of a retried request if the original reply was too large to store.
        ResultNotRetained = 241,
    }
}

impl OpReply {
    /// Whether the operation changed nothing and the reply only repeats stored state, so that a
    /// retry can simply read that state again.
    pub(crate) fn repeats_state(&self) -> bool {
        use tenure_wire::tenure::v1::idempotency_begin_reply::Result::Replay;
        let Self::Call(reply) = self else { return false };
        let CallReply::IdempotencyBegin(reply) = &**reply else { return false };
        matches!(reply.result, Some(Replay(_)))
    }
}

impl From<CallReply> for OpReply {
    fn from(reply: CallReply) -> Self {
        Self::Call(Arc::new(reply))
    }
}

coded_struct! {
    /// A compare that did not hold.
    pub struct FailedCompare as "a failed compare" {
        /// The index of the failed compare in the transaction's list of compares.
        pub index: u32,
        /// A human-readable message.
        pub reason: Box<str>,
        pub facts: Vec<(Box<str>, Box<str>)>,
        /// For a compare of keys: the first key for which it did not hold. `None` if that key does
        /// not exist, or if it was another kind of compare.
        pub record: Option<Record>,
    }
}

coded_enum! {
    /// The result of a proposed tick.
    #[derive(Eq)]
    pub enum TickOutcome as "what became of a tick" {
        /// The tick belongs to an earlier version of the schedule, or was already handled.
        Stale = 1,
        /// The job was enqueued, or the tick was skipped as proposed.
        Accepted = 2,
        /// The queue refused the job. The tick is still due.
        Refused(Box<str>) = 3,
    }
}

coded_struct! {
    #[derive(Default)]
    pub struct RangeReply as "a range" {
        /// The matching records, with their values. For a keys-only read, the API layer strips the
        /// values.
        pub records: Vec<Record>,
        /// How many keys the span has at that revision, without the limit.
        pub count: u64,
        pub more: bool,
        pub keys_only: bool,
    }
}

coded_struct! {
    /// The current holder of a lock, as reported in errors.
    #[derive(Eq)]
    pub struct Holder as "a holder" {
        pub token: Revision,
        pub session: SessionId,
        pub owner: Box<[u8]>,
        pub since: LogTime,
    }
}

coded_struct! {
    /// A member of the cluster: its intended role, and the details that it has registered.
    #[derive(Eq)]
    pub struct MemberRecord as "a member" {
        pub id: MemberId,
        pub name: Box<str>,
        /// `host:port` for other members.
        pub peer: Box<str>,
        /// The IP address and port at which others reach the member while the name in `peer` leads
        /// elsewhere. It is only dialled, and never shown. Empty if the name works.
        pub reached_at: Box<str> [absent],
        /// URLs for clients, as the member has registered them.
        pub clients: Vec<Box<str>>,
        /// All TCP ports on which the member listens. Health checks never connect to them.
        pub ports: Vec<u16>,
        /// The role that the member should have.
        pub role: MemberRole,
        /// The member that is removed by the same configuration change that makes this one a voter.
        pub replaces: Option<MemberId>,
        /// The id of the member's data directory. All zeros until the member first starts.
        pub storage: [u8; 16],
        /// How often the member has started with that data directory.
        pub boots: u64,
        /// The highest index that the member's log is known to have reached.
        pub seen: Index,
        /// The newest cluster version that the member's release supports. Zero until the member
        /// registers.
        pub cluster_version: u16,
        pub release: Box<str>,
        /// SHA-256 of the member's join secret. All zeros for a member of a statically configured
        /// cluster.
        pub join: [u8; 32],
        /// Whether the member has applied entries that the cluster has lost.
        pub fork: ForkState,
        /// `None` while the member is live.
        pub removed_by: Option<Remover>,
    }
}

impl MemberRecord {
    pub fn is_live(&self) -> bool {
        self.role != MemberRole::Removed
    }

    /// Whether the member has ever started and registered.
    pub fn has_registered(&self) -> bool {
        self.storage != [0; 16]
    }
}

coded_enum! {
    /// Why a transaction was refused. It has changed nothing.
    pub enum Rejection as "a rejection" {
        EmptyKey = 1,
        /// The transaction puts a key twice, or puts a key that it also deletes.
        DuplicateKey = 2,
        TooManyOps {
            ops: u64,
            max: u64,
        } = 3,
        /// `keep_value` or `keep_session` for a key that does not exist.
        KeyNotFound = 4,
        Compacted {
            lowest: Revision,
        } = 5,
        FutureRevision {
            current: Revision,
        } = 6,
        /// The session (etcd lease) to attach to does not exist or has ended.
        SessionNotFound {
            session: SessionId,
        } = 7,
        SessionExists {
            session: SessionId,
        } = 8,
        /// The native session has ended, so the outcomes of the requests sent in it are no longer
        /// known.
        SessionExpired {
            session: SessionId,
        } = 9,
        /// A quota or limit was reached; `subject` names which.
        Quota {
            subject: &'static str,
            limit: u64,
        } = 10,
        /// The request deduplication table is full. Nothing was run.
        RateLimited {
            subject: &'static str,
            limit: u64,
        } = 11,
        /// The request id was first used for a different request.
        Mismatch = 12,
        /// The lock is held by another owner, or other waiters are ahead of this caller.
        Held {
            name: Box<[u8]>,
            holder: Holder,
            waiters: u64,
        } = 13,
        TimeoutWaiting {
            name: Box<[u8]>,
            waited_ms: u64,
            holder: Option<Holder>,
        } = 14,
        Cancelled {
            name: Box<[u8]>,
        } = 15,
        /// The owner tried to acquire a lock that it already holds or is waiting for.
        Deadlock {
            name: Box<[u8]>,
            holder: Holder,
        } = 16,
        /// `name` is not held under the token `presented`. `newest` is zero if the lock is free:
        /// free locks are not remembered, because the next token is larger than all earlier ones
        /// anyway.
        Fenced {
            name: Box<[u8]>,
            presented: Revision,
            newest: Revision,
            holder: Option<Holder>,
        } = 17,
        NotFound {
            subject: &'static str,
            name: Box<[u8]>,
        } = 18,
        Invalid {
            reason: Box<str>,
        } = 19,
        /// Refused by a native primitive, with its own error code and structured details.
        Refused(Box<RuleError>) = 25,
        /// One of several operations was refused. `position` is its zero-based index, or a path of
        /// indexes for nested transactions. `reason` is never another `At`.
        At {
            position: Box<str>,
            reason: Box<Rejection>,
        } = 26,
        /// The key exists, but does not match what an operation expects. If `value_size` is set,
        /// the value was omitted to save memory.
        KeyConflict {
            current: Record,
            value_size: Option<u64>,
        } = 27,
        /// The cluster version does not support this yet.
        NotYetSupported {
            cluster_version: u16,
        } = 20,
        /// Another member already has this id, name or peer address. A removed member's id is never
        /// reused.
        MemberExists {
            id: MemberId,
            name: Box<str>,
            peer: Box<str>,
            removed: bool,
        } = 21,
        /// The member was removed from the cluster.
        MemberRemoved {
            id: MemberId,
        } = 22,
        /// The member first started with a different data directory, so the current directory lacks
        /// entries that the member has acknowledged.
        OtherStorage {
            id: MemberId,
        } = 23,
        /// The data directory is an old copy: its boot count is lower than the count in the member
        /// table.
        RolledBack {
            id: MemberId,
            boots: u64,
            recorded: u64,
        } = 24,
    }
}

impl Rejection {
    pub(crate) fn invalid(reason: impl Into<Box<str>>) -> Self {
        Self::Invalid { reason: reason.into() }
    }

    /// The reason, without the position of the operation.
    pub fn cause(&self) -> &Self {
        if let Self::At { reason, .. } = self { reason } else { self }
    }

    /// The rejection without the value of a key. `None` if it has no value.
    pub(crate) fn without_value(&self) -> Option<Self> {
        match self {
            Self::At { position, reason } => Some(Self::At {
                position: position.clone(),
                reason: Box::new(reason.without_value()?),
            }),
            Self::KeyConflict { current, value_size: None } => Some(Self::KeyConflict {
                current: Record::new(current.key(), current.meta(), current.tail(), b""),
                value_size: Some(current.value().len() as u64),
            }),
            _ => None,
        }
    }
}

/// Describes the version of a key, for the error of a failed compare.
pub(crate) fn describe_key(record: &Record) -> String {
    let meta = record.meta();
    format!(
        "key `{}` is at version {}, changed at {}",
        text(record.name()),
        meta.version,
        meta.mod_revision
    )
}

impl From<RuleError> for Rejection {
    fn from(refusal: RuleError) -> Self {
        Self::Refused(Box::new(refusal))
    }
}

/// The subjects of rejections. A subject is stored as its index in this list, so only append to it.
const NAMES: [&str; 12] = [
    name::OTHER,
    name::WAITERS,
    name::SESSION_RESOURCES,
    name::SESSION_REQUESTS,
    name::ONE_SHOT_REQUESTS,
    name::SESSION,
    name::LOCK,
    name::KEY,
    name::NAMESPACE,
    name::MEMBER,
    name::MEMBERS,
    name::OWN_REQUESTS,
];

/// The subjects of `Quota`, `RateLimited` and `NotFound` rejections.
pub(crate) mod name {
    pub(crate) const OTHER: &str = "objects";
    pub(crate) const WAITERS: &str = "waiters of one lock";
    pub(crate) const SESSION_RESOURCES: &str = "keys, locks and waits of one session";
    pub(crate) const SESSION_REQUESTS: &str = "open requests of one session";
    pub(crate) const ONE_SHOT_REQUESTS: &str = "remembered requests";
    pub(crate) const SESSION: &str = "session";
    pub(crate) const LOCK: &str = "lock";
    pub(crate) const KEY: &str = "key";
    pub(crate) const NAMESPACE: &str = "namespace";
    pub(crate) const MEMBER: &str = "member";
    pub(crate) const MEMBERS: &str = "members";
    pub(crate) const OWN_REQUESTS: &str = "remembered requests of one user";
}

/// Encodes the subject of a rejection as its index in `NAMES`.
impl Coded for &'static str {
    fn write(&self, b: &mut Vec<u8>) {
        b.push(NAMES.iter().position(|n| n == self).unwrap_or(0) as u8);
    }

    fn read(r: &mut Reader<'_>, _: &'static str) -> Result<Self, DecodeError> {
        let number = r.byte("a name")?;
        let name = NAMES.get(usize::from(number)).copied();
        name.ok_or(DecodeError::UnknownNumber { subject: "name", number: u64::from(number) })
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::EmptyKey => write!(f, "the key is empty"),
            Self::DuplicateKey => write!(f, "a key is written twice in one transaction"),
            Self::TooManyOps { ops, max } => {
                write!(f, "{ops} operations in one transaction, at most {max} are allowed")
            }
            Self::KeyNotFound => {
                write!(f, "the key does not exist, so its value or session cannot be kept")
            }
            Self::Compacted { lowest } => {
                write!(f, "this revision was compacted; the oldest available is {lowest}")
            }
            Self::FutureRevision { current } => {
                write!(f, "this revision is in the future; the newest is {current}")
            }

            Self::SessionNotFound { session } => write!(f, "session {session} does not exist"),
            Self::SessionExists { session } => write!(f, "session {session} already exists"),
            Self::SessionExpired { session } => write!(f, "session {session} has ended"),
            Self::Quota { subject, limit } => write!(f, "at most {limit} {subject} are allowed"),
            Self::RateLimited { subject, limit } => {
                write!(f, "too many {subject}: the limit is {limit}; try again later")
            }
            Self::Mismatch => write!(f, "this request id was first used for a different request"),

            Self::Held { name, holder, waiters } => {
                write!(
                    f,
                    "lock `{}` is held by session {} under token {}",
                    text(name),
                    holder.session,
                    holder.token
                )?;
                if *waiters > 0 { write!(f, ", {waiters} waiting") } else { Ok(()) }
            }
            Self::TimeoutWaiting { name, waited_ms, .. } => {
                write!(f, "timed out after {waited_ms} ms waiting for lock `{}`", text(name))
            }
            Self::Cancelled { name } => {
                write!(f, "the wait for lock `{}` was cancelled", text(name))
            }
            Self::Deadlock { name, holder } => {
                write!(
                    f,
                    "lock `{}` is already held or awaited by the same owner, under token {}",
                    text(name),
                    holder.token
                )
            }
            Self::Fenced { name, presented, newest, holder } => {
                write!(f, "token {presented} of lock `{}` is stale", text(name))?;
                match holder {
                    Some(h) => {
                        write!(f, ": session {} holds it under token {}", h.session, h.token)
                    }
                    // A free lock is not stored, so its newest token is usually unknown.
                    None if newest.0 == 0 => write!(f, ": the lock is free"),
                    None => write!(f, ": the lock is free, its newest token was {newest}"),
                }
            }

            Self::NotFound { subject, name } => {
                write!(f, "{subject} `{}` does not exist", text(name))
            }
            Self::Invalid { reason } => f.write_str(reason),
            Self::Refused(refusal) => f.write_str(&refusal.reason),
            Self::At { reason, .. } => reason.fmt(f),
            Self::KeyConflict { current, .. } => f.write_str(&describe_key(current)),
            Self::NotYetSupported { cluster_version } => {
                write!(
                    f,
                    "this call needs cluster version {cluster_version}: upgrade all members, then \
                     run `tenure upgrade finish`"
                )
            }

            Self::MemberExists { id, name, removed: true, .. } => {
                write!(
                    f,
                    "id {:016x} belonged to the removed member `{name}`, and cannot be used again",
                    id.0
                )
            }
            Self::MemberExists { id, name, peer, .. } => {
                write!(
                    f,
                    "member `{name}` ({:016x}) at {peer} already has this id, name or address",
                    id.0
                )
            }
            Self::MemberRemoved { id } => {
                write!(
                    f,
                    "member {:016x} was removed from the cluster: add a new one, with an empty \
                     directory",
                    id.0
                )
            }
            Self::OtherStorage { id } => {
                write!(
                    f,
                    "this is not the data directory that member {:016x} first started with: \
                     restore that directory, or replace the member",
                    id.0
                )
            }
            Self::RolledBack { id, boots, recorded } => {
                write!(
                    f,
                    "the data directory of member {:016x} is an old copy: it has {boots} starts, \
                     but the cluster knows of {recorded}: replace the member",
                    id.0
                )
            }
        }
    }
}

/// A change to a session, reported to the leader, which tracks session deadlines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionEvent {
    Created {
        id: SessionId,
        token: SessionToken,
        ttl_ms: u64,
    },
    Ended {
        id: SessionId,
        token: SessionToken,
    },
    /// A proposed expiry of this session had no effect.
    ExpiryDropped {
        id: SessionId,
        token: SessionToken,
    },
    Checkpoint {
        id: SessionId,
        token: SessionToken,
        remaining_ms: Option<u64>,
    },
}

/// A change of a key. `record` is the new state, or a tombstone for a deletion. Its key contains
/// the space.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    pub record: Record,
    pub before: Option<Record>,
}

/// The results of applying an entry, in the order in which they must be sent: changes before
/// replies.
#[derive(Debug, Default)]
pub struct ApplyOutput {
    /// If set, only callers at this member and boot get replies. Replies for other callers are
    /// computed only if they must be remembered for retries.
    pub callers: Option<(MemberId, u64)>,
    /// The key changes, in (revision, index) order.
    pub changes: Vec<Change>,
    /// The replies of this entry's transactions that do not wait, by ticket.
    pub replies: Vec<(Ticket, Reply)>,
    pub sessions: Vec<SessionEvent>,
    /// The id and the encoded `FinishedRecord`s of each new record file. The state no longer has
    /// them, so they must be synced before a snapshot replaces this entry.
    pub archived: Vec<(u64, Vec<Vec<u8>>)>,
    /// The record files that may need less space now, or none.
    pub changed_files: Vec<u64>,
    /// The work of the entry in logical bytes, including work that was rolled back.
    pub work: u64,
    /// The revision has jumped over a lost period, so `changes` do not continue what watchers have
    /// seen.
    pub breaks_history: bool,
}

impl Rejection {
    /// Whether the transaction may succeed once the cluster no longer holds new work back.
    pub(crate) fn is_held_back(&self) -> bool {
        self.awaits_backups()
            || self.has_code(RuleErrorCode::RolledBack)
            || self.has_code(RuleErrorCode::AwaitingResume)
    }

    /// Whether the transaction has only come too soon after a start, and can be proposed again.
    pub fn awaits_backups(&self) -> bool {
        self.has_code(RuleErrorCode::AwaitingBackups)
    }

    fn has_code(&self, code: RuleErrorCode) -> bool {
        match self {
            Self::At { reason, .. } => reason.has_code(code),
            Self::Refused(error) => error.code == code,
            _ => false,
        }
    }
}

impl ApplyOutput {
    /// Removes the output of the previous entry, and keeps the buffers.
    pub(crate) fn clear(&mut self) {
        self.changes.clear();
        self.replies.clear();
        self.sessions.clear();
        self.archived.clear();
        self.changed_files.clear();
        self.work = 0;
        self.breaks_history = false;
    }

    /// Whether a caller at this member waits for the reply.
    pub(crate) fn is_awaited(&self, ticket: Ticket) -> bool {
        self.callers.is_none_or(|callers| callers == (ticket.member, ticket.boot))
    }
}
