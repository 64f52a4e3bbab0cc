//! The commands of the state machine. An entry of the log carries a batch of transactions.
//!
//! Each type is declared with its numbers, which determine its bytes: see `coded.rs`, and
//! docs/internals/formats.md for examples. The numbers are stored and never change.

use crate::entry::calls::{Call, CallMessage};
use crate::entry::codec::{self, DecodeError, Reader, Write as _};
use crate::entry::coded::{Coded, coded_enum, coded_struct, decode_all};
use crate::entry::consul;
use crate::entry::format0::absent;
use crate::entry::record_store::{StoreLookup, StoreOp};
use crate::entry::request_id::RequestId;
use crate::entry::tree::TreeWrite;
use crate::types::*;
use std::fmt;
use tenure_wire::tenure::v1::{self, Health};

/// The principal of transactions that members propose for themselves. No user can have this name.
pub const SYSTEM: &str = "\0";
/// The time to live of a session that never expires.
pub const NEVER_EXPIRES_MS: u64 = 1 << 50;
/// The format version of an encoded batch.
pub(crate) const BATCH_FORMAT: u8 = 1;

coded_struct! {
    /// One log entry.
    #[derive(Default)]
    pub struct Batch as "a batch" {
        /// The cluster version that the proposer followed. A member that does not support it
        /// stops.
        pub cluster_version: u16,
        /// The entry's log time (the replicated clock), set by the leader. It never decreases from
        /// one entry to the next.
        pub stamp: LogTime,
        /// The leader's wall-clock time.
        pub wall: WallTime,
        /// How long the cluster has been without a leader since its first entry, estimated from the
        /// members' clocks. Log time plus this value is the age of the store.
        pub leaderless_ms: u64,
        /// The member at which the callers of these transactions wait for their replies.
        pub origin: Origin,
        pub txns: Vec<Txn>,
    }
}

impl Batch {
    /// The bytes of a log entry.
    pub fn encode(&self) -> Vec<u8> {
        let mut b = Vec::with_capacity(64 + self.txns.iter().map(Txn::size_hint).sum::<usize>());
        b.push(BATCH_FORMAT);
        self.write(&mut b);
        b
    }

    /// Decodes a log entry.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        decode_all(bytes, BATCH_FORMAT, "a batch")
    }

    /// The leader's wall-clock time in a log entry, without decoding its transactions. `None` if
    /// the entry is not a batch.
    pub fn time_of(bytes: &[u8]) -> Option<WallTime> {
        let mut r = Reader::new(bytes.strip_prefix(&[BATCH_FORMAT])?);
        let ((_version, _stamp), wall): ((u16, LogTime), WallTime) =
            Coded::read(&mut r, "a batch").ok()?;
        Some(wall)
    }
}

coded_struct! {
    /// The member at which the callers of a batch wait. The caller of `txns[i]` has the ticket
    /// number `first + i`, within this boot of this member.
    #[derive(Copy, Default, Eq, PartialOrd, Ord)]
    pub struct Origin as "an origin" {
        pub member: MemberId,
        /// Chosen at random at each start of the member, so that a reply is never delivered to a
        /// caller of an earlier boot.
        pub boot: u64,
        pub first: u64,
    }
}

coded_struct! {
    /// Identifies a waiting caller.
    #[derive(Copy, Default, Eq, PartialOrd, Ord)]
    pub struct Ticket as "a ticket" {
        pub member: MemberId,
        pub boot: u64,
        pub number: u64,
    }
}

/// Requirements, compares, and two lists of operations. One of the lists runs, in a single
/// commit.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Txn {
    /// The user, as the API has identified it. Empty without a login. See `rules/access`.
    pub principal: Box<str>,
    /// The caller's login, which is checked again when the entry is applied. `None` if the
    /// credential cannot be revoked in the meantime, as with a certificate.
    pub proof: Option<LoginProof>,
    pub namespace: NamespaceId,
    /// The request id, if any. A retry with the same id and user gets the original reply; see
    /// `requests.rs`.
    pub request: Option<RequestId>,
    /// All of these locks must be held, or the transaction is refused with `Rejection::Fenced`.
    pub requires: Vec<RequireLock>,
    pub compares: Vec<Compare>,
    pub then: Vec<Op>,
    pub otherwise: Vec<Op>,
    /// What the receiving member has found in the record store, sorted by name. Callers cannot set
    /// it, and it is not part of the digest.
    pub lookups: Vec<StoreLookup>,
}

/// The fields in order. One byte says whether there is a proof, and whether there are lookups, so
/// that a cluster without a record store logs nothing for it.
impl Coded for Txn {
    fn write(&self, b: &mut Vec<u8>) {
        self.principal.write(b);
        b.push(u8::from(self.proof.is_some()) | u8::from(!self.lookups.is_empty()) << 1);
        self.proof.iter().for_each(|proof| proof.write(b));
        self.namespace.write(b);
        self.request.write(b);
        self.requires.write(b);
        self.compares.write(b);
        self.then.write(b);
        self.otherwise.write(b);
        if !self.lookups.is_empty() {
            self.lookups.write(b);
        }
    }

    fn read(r: &mut Reader<'_>, _: &'static str) -> Result<Self, DecodeError> {
        const HAS_PROOF: u8 = 1;
        const HAS_LOOKUPS: u8 = 2;

        let subject = "a transaction";
        let (principal, flags): (_, u8) = Coded::read(r, subject)?;
        let has_proof = flags & HAS_PROOF != 0;
        let other_flags = flags & !HAS_PROOF;

        let txn = Self {
            principal,
            proof: has_proof.then(|| Coded::read(r, subject)).transpose()?,
            namespace: Coded::read(r, subject)?,
            request: Coded::read(r, subject)?,
            requires: Coded::read(r, subject)?,
            compares: Coded::read(r, subject)?,
            then: Coded::read(r, subject)?,
            otherwise: Coded::read(r, subject)?,
            lookups: if other_flags == HAS_LOOKUPS { Coded::read(r, subject)? } else { Vec::new() },
        };

        // Refuse what `write` never produces: an unknown flag, or a flag for an empty list.
        let expected_flags = if txn.lookups.is_empty() { 0 } else { HAS_LOOKUPS };
        if other_flags == expected_flags {
            Ok(txn)
        } else {
            Err(DecodeError::Malformed { subject })
        }
    }
}

coded_struct! {
    /// Identifies a caller's login. The member that accepted the login may not have applied a
    /// logout or password change yet, so the login is checked again when the log is applied.
    #[derive(Copy, Eq)]
    pub struct LoginProof as "a proof" {
        /// The access control revision at login time. The proof is invalid if the user's password
        /// has changed since.
        pub since: u64,
        /// For token authentication: the login's id, which becomes invalid when the user logs out.
        pub login: Option<u64>,
    }
}

impl Txn {
    /// A transaction of one operation.
    pub fn of(op: Op) -> Self {
        Self { then: vec![op], ..Self::default() }
    }

    /// A transaction that a member proposes for itself. It bypasses access control.
    pub fn of_member(op: Op) -> Self {
        Self { principal: SYSTEM.into(), ..Self::of(op) }
    }

    /// Appends the bytes of this transaction.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.write(out);
    }

    /// Identifies the content of a request. A retry must have the same digest, so the digest
    /// excludes the request id. It also excludes the `ServerInput`, which may differ between
    /// attempts, such as the schema that a configuration was validated with.
    ///
    /// This is not a cryptographic hash. A collision can only harm the caller itself, because
    /// remembered requests are looked up by user and id first.
    pub fn digest(&self) -> [u8; 16] {
        let mut b = Vec::with_capacity(self.size_hint());
        self.principal.write(&mut b);
        self.namespace.write(&mut b);
        self.requires.write(&mut b);
        write_caller_input(&mut b, &self.compares, &self.then, &self.otherwise);
        codec::digest(&b)
    }

    fn size_hint(&self) -> usize {
        48 + self.principal.len()
            + self.then.iter().chain(&self.otherwise).map(op_size_hint).sum::<usize>()
    }

    /// The depth of nesting; 1 without nested transactions.
    pub fn depth(&self) -> usize {
        1 + ops_depth(&self.then).max(ops_depth(&self.otherwise))
    }
}

fn ops_depth(ops: &[Op]) -> usize {
    let nested = ops.iter().map(|op| match op {
        Op::Txn(sub) => 1 + ops_depth(&sub.then).max(ops_depth(&sub.otherwise)),
        _ => 0,
    });
    nested.max().unwrap_or(0)
}

/// Tags that precede a call and a nested transaction in the input of a digest. No operation has
/// these numbers.
const CALL_MARK: u8 = 255;
const TXN_MARK: u8 = 254;

/// Writes compares and operations without their `ServerInput`.
fn write_caller_input(b: &mut Vec<u8>, compares: &Vec<Compare>, then: &[Op], otherwise: &[Op]) {
    compares.write(b);
    for ops in [then, otherwise] {
        b.list(ops, |b, op| match op {
            Op::Call(logged) => {
                b.push(CALL_MARK);
                logged.call.write(b);
            }
            Op::Txn(sub) => {
                b.push(TXN_MARK);
                write_caller_input(b, &sub.compares, &sub.then, &sub.otherwise);
            }
            op => op.write(b),
        });
    }
}

fn op_size_hint(op: &Op) -> usize {
    match op {
        Op::Put(p) => 16 + p.key.as_bytes().len() + p.value.len(),
        _ => 64,
    }
}

coded_struct! {
    /// Requires that a lock is held under exactly this token.
    #[derive(Eq)]
    pub struct RequireLock as "a requirement" {
        pub name: Box<[u8]>,
        pub token: Revision,
        /// The lock holder's session. May be zero for an exclusive lock.
        pub session: SessionId,
    }
}

coded_struct! {
    /// etcd's compare: every key of the span must satisfy it.
    pub struct Compare as "a compare" {
        pub span: Span,
        pub relation: Relation,
        pub target: CompareTarget,
    }
}

coded_enum! {
    #[derive(Copy, Eq)]
    pub enum Relation as "a relation" {
        Equal = 0,
        Greater = 1,
        Less = 2,
        NotEqual = 3,
    }
}

coded_enum! {
    pub enum CompareTarget as "a compare target" {
        // Signed, as in etcd's API, where a negative number is valid and compares as such.
        Version(i64) = 0,
        CreateRevision(i64) = 1,
        ModRevision(i64) = 2,
        Value(Box<[u8]>) = 3,
        Lease(i64) = 4,
        /// A condition on state other than keys. The span is ignored.
        Condition(Box<Condition>) = 5,
    }
}

/// The condition that a lock is held with a given fencing token.
pub type HeldLock = RequireLock;

coded_struct! {
    /// Identifies one attempt of an idempotency record.
    pub struct HeldAttempt as "a held attempt" {
        pub name: RecordName,
        pub attempt: Revision,
    }
}

coded_enum! {
    /// What a compare or a requirement can demand.
    pub enum Condition as "a condition" {
        /// The session is live.
        SessionAlive(SessionId) = 1,
        /// The lock is held under exactly this token.
        LockHeld(HeldLock) = 2,
        /// The work for this idempotency key is not done and not running, and no earlier attempt
        /// may have done it.
        NotDone(RecordName) = 3,
        /// The receipt belongs to the newest delivery of its job, and that delivery is still in
        /// progress.
        ReceiptValid(Receipt) = 5,
        /// The attempt is the newest one of its idempotency record, and has not ended.
        AttemptValid(HeldAttempt) = 6,
        /// The counter is within bounds. A missing counter counts as zero.
        CounterWithin(CounterWithin) = 7,
        /// The configuration is at this version. Zero means that it has no current version.
        ConfigAt(v1::ConfigAt) = 9,
        /// The service instance is registered. If a token or a list of health states is given, the
        /// instance must match them.
        Registered(v1::RegisteredInstance) = 10,
        /// The schedule was last changed at this revision. Zero means that it does not exist.
        ScheduleAt(v1::ScheduleAt) = 11,
        /// At least one of these compares holds. Used as the precondition on the key of the next
        /// operation.
        KeyIs(Vec<Compare>) = 12,
    }
}

coded_struct! {
    /// Bounds of a counter, both inclusive.
    pub struct CounterWithin as "bounds of a counter" {
        pub name: Box<[u8]>,
        pub min: i64,
        pub max: i64,
    }
}

coded_struct! {
    /// The name of an idempotency record in the transaction's namespace.
    #[derive(Eq)]
    pub struct RecordName as "the name of a record" {
        pub scope: Box<str>,
        pub key: Box<str>,
    }
}

coded_struct! {
    /// The id of a job: the revision of the commit that enqueued it, and its index there. Written
    /// `REVISION-INDEX`.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub struct JobId as "a job id" {
        pub revision: u64,
        pub index: u32,
    }
}

impl JobId {
    /// Parses what `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        let (revision, index) = text.split_once('-')?;
        let plain = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        if !plain(revision) || !plain(index) {
            return None;
        }
        Some(Self { revision: revision.parse().ok()?, index: index.parse().ok()? })
    }
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.revision, self.index)
    }
}

coded_struct! {
    /// One delivery of one job.
    pub struct Receipt as "a receipt" {
        pub id: JobId,
        pub token: Revision,
    }
}

coded_enum! {
    /// One operation.
    pub enum Op as "operation" {
        Put(Put) = 1,
        Delete(Delete) = 2,
        Range(Range) = 3,
        /// A nested transaction, as in etcd.
        Txn(Box<SubTxn>) = 4,
        /// Makes revisions below `revision` unreadable.
        Compact {
            revision: i64,
        } = 5,

        SessionCreate(SessionCreate) = 16,
        /// Ends a session at the request of its owner or an operator. With a token, it ends only
        /// that incarnation of the session.
        SessionEnd {
            session: SessionId,
            token: Option<SessionToken>,
        } = 17,
        /// Proposed by the leader after a session's deadline. Ignored if that incarnation of the
        /// session has ended, or if the entry has a different term.
        SessionExpire {
            session: SessionId,
            token: SessionToken,
            term: Term,
        } = 18,
        /// Records a session's remaining time, so that a new leader does not restart its full time
        /// to live. `None` clears the checkpoint.
        SessionCheckpoint {
            session: SessionId,
            token: SessionToken,
            remaining_ms: Option<u64>,
        } = 19,

        /// Connects a ZooKeeper client to its session, if the secret matches. From now on the
        /// session's older connection cannot write. The reply has the token of the new connection.
        ///
        /// A stalled member may propose this after the client has already moved to another member.
        /// So if the client has not seen the session's newest connection, the session does not
        /// move, and the token is 0.
        TreeConnect {
            session: SessionId,
            secret: [u8; 16],
            /// The newest revision that the client has seen. If it is 0, the session always moves
            /// to the new connection.
            seen: Revision,
        } = 20,
        Tree(Box<TreeWrite>) = 21,
        /// A write from the Consul API. It must be the only operation of its transaction.
        Consul(consul::ConsulWrite) = 22,

        /// Returns the compare that failed. Only valid as the first operation of an `otherwise`
        /// branch.
        Explain = 48,
        /// Refuses the transaction unless the condition holds.
        Require(Box<Condition>) = 52,
        /// A call of the native API, with the caller's own message.
        Call(Box<LoggedCall>) = 49,
        /// The result of a probe of a service instance, proposed by the leader.
        Probed(Box<ProbeResult>) = 50,
        /// Proposed by the leader when a schedule is due.
        Tick(Box<ScheduleTick>) = 51,

        /// The first entry of a cluster: its identity, chosen at random by the first leader, and
        /// its initial cluster version.
        Genesis {
            cluster: u64,
            issuer: [u8; 16],
            cluster_version: u16,
        } = 240,
        /// Raises the cluster version once all members support the new one. Later
        /// entries are applied under its rules.
        RaiseVersion {
            to: u16,
        } = 241,
        /// Sets a cluster-wide limit.
        SetLimit {
            limit: Limit,
            value: u64,
        } = 242,
        /// Sets the key that signs login tokens, generated by the first member that needs it. Has
        /// no effect if a key is already set.
        SetTokenKey {
            key: Box<[u8]>,
        } = 244,
        /// Makes revisions below `revision` unreadable in one namespace, because its history takes
        /// too much memory.
        CutHistory {
            namespace: NamespaceId,
            revision: Revision,
        } = 247,
        /// Frees about this many bytes of data that is no longer needed, because memory is short.
        /// See `rules/quota.rs`.
        ReclaimMemory {
            bytes: u64,
        } = 246,
        /// A user has logged out. All tokens of that login are invalid.
        EndLogin {
            user: Box<str>,
            login: u64,
            /// How long the login's tokens would have stayed valid without the logout.
            for_ms: u64,
        } = 245,

        /// Adds a member. Its id must be new.
        MemberAdd {
            id: MemberId,
            name: Box<str>,
            /// `host:port` for other members.
            peer: Box<str>,
            /// `Learner` or `Voter`. The leader makes the member a voter once it has caught up.
            role: MemberRole,
            /// The member to remove in the same configuration change that makes this one a voter.
            replaces: Option<MemberId>,
            /// SHA-256 of the member's join secret. All zeros for a member of a statically
            /// configured cluster.
            join: [u8; 32],
        } = 224,
        /// Turns a learner into a voter.
        MemberPromote {
            id: MemberId,
        } = 225,
        MemberRemove {
            id: MemberId,
            by: Remover,
            /// The voters on which this decision relies. It is refused if one of them has been
            /// removed meanwhile.
            remaining: Vec<MemberId>,
        } = 226,
        /// Changes the peer address.
        MemberUpdate {
            id: MemberId,
            peer: Box<str>,
        } = 227,
        /// Replaces the secret with which a member may join, if it has never started.
        MemberInvite {
            id: MemberId,
            /// SHA-256 of the member's new join secret.
            join: [u8; 32],
        } = 230,
        /// Registers a member's storage id, addresses and release. Proposed at each start.
        MemberRegister {
            id: MemberId,
            /// A random id, generated for each new data directory. Never all zeros.
            storage: [u8; 16],
            /// How often a member has started with this data directory, including this start.
            boots: u64,
            /// The peer address. Empty to keep the address in the member table.
            peer: Box<str>,
            /// See `MemberRecord::reached_at`.
            reached_at: Box<str> [absent],
            /// URLs for clients.
            clients: Vec<Box<str>>,
            /// All TCP ports on which the member listens.
            ports: Vec<u16>,
            /// The newest cluster version that the member's release supports.
            cluster_version: u16,
            release: Box<str>,
        } = 228,
        /// Records that the member's log has reached this index. An index below the recorded one
        /// has no effect.
        MemberSeen {
            id: MemberId,
            index: Index,
        } = 229,
        /// Records that the member may have applied entries that this cluster lacks. An accepted
        /// loss stays accepted until the member registers again.
        MemberFork {
            id: MemberId,
            fork: ForkState,
        } = 231,
        /// Ends the receives without a request id that wait at this incarnation of a member,
        /// because the leader has lost contact with it.
        EndReceives {
            member: MemberId,
            boot: u64,
        } = 232,
        Store(StoreOp) = 233,
        /// Records that a majority has started from its disks: see `rules/rollbacks.rs`. It
        /// directly follows the empty entry with which the new leader's term begins.
        MajorityRestarted {
            id: u64,
            /// The last entry that the new leader knew to be committed.
            committed: Index,
        } = 234,
        /// Records that the cluster which this waiting copy would replace has served again.
        OldClusterServed = 235,
    }
}

impl Op {
    /// An operator's removal of a member.
    pub fn remove_member(id: MemberId) -> Self {
        Self::MemberRemove { id, by: Remover::Operator, remaining: Vec::new() }
    }

    /// Whether the caller wrote this operation, as opposed to the server adding it when it decoded
    /// the request.
    pub(crate) fn is_from_caller(&self) -> bool {
        match self {
            Self::Explain | Self::Require(_) => false,
            // The server adds this call to check the idempotency key of a `once`; the caller's
            // operations follow it.
            Self::Call(logged) => !matches!(logged.server_input, ServerInput::WasDone(_)),
            _ => true,
        }
    }
}

/// A call in the log.
#[derive(Clone, Debug, PartialEq)]
pub struct LoggedCall {
    pub call: Call,
    /// The server's input may differ in a retry, so it is not part of the digest.
    pub server_input: ServerInput,
}

/// Input that the server adds to a call before proposing it. Callers cannot set it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerInput {
    Nothing,
    /// The session that the call creates for its caller.
    Session(SessionId),
    /// For new configuration content, the number of the schema that it was validated with. For a
    /// new schema, the configuration version that was validated against it. Never zero: without a
    /// validation, the input is `Nothing`.
    CheckedWith(u64),
    /// For a `once`: whether its idempotency record was already finished when the transaction
    /// began.
    WasDone(bool),
    /// For the run of one tick: where its time lies in the calendar.
    Tick(TickPosition),
    /// For a return without a key: what the list of the pool's sales has left over.
    Unlisted(UnlistedUnits),
}

coded_struct! {
    /// The confirmed units of a pool that belong to no listed sale. Rules cannot count them,
    /// because sales move to disk.
    #[derive(Copy, Eq)]
    pub struct UnlistedUnits as "the unlisted units of a pool" {
        pub units: u64,
        /// The revision at which the list began.
        pub at: Revision,
    }
}

coded_struct! {
    /// What the server has found out about a time, because rules cannot evaluate a calendar.
    #[derive(Copy, Default, Eq)]
    pub struct TickPosition as "the position of a tick" {
        pub is_tick: bool,
        /// The time was within a range of missed ticks when the server read the schedule.
        pub is_listed: bool,
        /// The server is a test server, which runs any future time.
        pub may_be_future: bool,
        /// The tick before this one in its range, if it has one.
        pub previous: u64,
        pub next: u64,
        /// How many ticks of the same outage precede this one.
        pub offset: u64,
    }
}

impl ServerInput {
    pub fn check(with: u64) -> Self {
        if with == 0 { Self::Nothing } else { Self::CheckedWith(with) }
    }

    /// The number in `CheckedWith`, or zero for any other variant.
    pub(crate) fn checked_with(self) -> u64 {
        if let Self::CheckedWith(number) = self { number } else { 0 }
    }

    /// The id in `Session`, or zero for any other variant.
    pub fn session(self) -> SessionId {
        if let Self::Session(session) = self { session } else { SessionId(0) }
    }
}

/// The server's input is logged as a number, whose meaning depends on the call. A tick's position
/// or a count of units follows that number.
impl Coded for LoggedCall {
    fn write(&self, b: &mut Vec<u8>) {
        self.call.write(b);
        b.varint(match self.server_input {
            ServerInput::Nothing => 0,
            ServerInput::Session(session) => session.0,
            ServerInput::CheckedWith(number) => number,
            ServerInput::WasDone(done) => 1 + u64::from(done),
            ServerInput::Tick(_) | ServerInput::Unlisted(_) => 1,
        });
        match self.server_input {
            ServerInput::Tick(position) => position.write(b),
            ServerInput::Unlisted(count) => count.write(b),
            _ => {}
        }
    }

    fn read(r: &mut Reader<'_>, subject: &'static str) -> Result<Self, DecodeError> {
        let call = <Call as Coded>::read(r, subject)?;
        let server_input = match (&call, r.varint(subject)?) {
            (_, 0) => ServerInput::Nothing,
            (Call::LockAcquire(_) | Call::LockAcquireMany(_), id) => {
                ServerInput::Session(SessionId(id))
            }
            (
                Call::ConfigPublish(_) | Call::ConfigRollback(_) | Call::ConfigSetSchema(_),
                number,
            ) => ServerInput::CheckedWith(number),
            (Call::IdempotencyOnce(_), number @ 1..=2) => ServerInput::WasDone(number == 2),
            (Call::ScheduleRun(_), 1) => ServerInput::Tick(Coded::read(r, subject)?),
            (Call::PoolReturn(_), 1) => ServerInput::Unlisted(Coded::read(r, subject)?),
            (_, number) => {
                return Err(DecodeError::UnknownNumber {
                    subject: "server input of a call",
                    number,
                });
            }
        };
        Ok(Self { call, server_input })
    }
}

impl From<Call> for Op {
    fn from(call: Call) -> Self {
        Self::Call(Box::new(LoggedCall { call, server_input: ServerInput::Nothing }))
    }
}

impl<M: CallMessage> From<M> for Op {
    fn from(message: M) -> Self {
        message.into_call().into()
    }
}

coded_struct! {
    /// The result of a probe that changes an instance's health. Only the leader proposes it.
    ///
    /// It has no effect if the term has changed, or if the instance was registered again since the
    /// probe.
    pub struct ProbeResult as "a probe's result" {
        pub service: Box<str>,
        pub instance: Box<str>,
        /// The registration that was probed.
        pub token: Revision,
        /// The term of the leader that probed.
        pub term: u64,
        pub health: Health,
        pub reason: Box<str>,
    }
}

coded_struct! {
    /// A tick of a schedule that has become due. Only the leader proposes it.
    #[derive(Default, Eq)]
    pub struct ScheduleTick as "a tick" {
        pub name: Box<str>,
        /// The revision of the schedule's last change, as the leader read it.
        pub changed: Revision,
        /// The time of the schedule's last tick, as the leader read it.
        pub seen: u64,
        pub at: u64,
        /// Whether to enqueue the job. If false, the tick is skipped, or only sets the time from
        /// which the calendar counts.
        pub run: bool,
        /// The time of the following tick.
        pub next: u64,
    }
    since version 2 {
        /// The due ticks that do not run. They include `at` if it is skipped.
        pub missed: Option<TickRange>,
        /// If the job is enqueued, it dismisses all missed ticks.
        pub recovers: bool,
    }
}

coded_struct! {
    /// Consecutive ticks of a calendar.
    #[derive(Copy, Eq)]
    pub struct TickRange as "a range of ticks" {
        pub first: u64,
        /// The last tick, or a later instant if the ticks are not counted.
        pub last: u64,
        /// Zero if a rule has made the range, and so could not count its ticks.
        pub count: u64,
    }
}

coded_struct! {
    pub struct SubTxn as "a transaction" {
        pub compares: Vec<Compare>,
        pub then: Vec<Op>,
        pub otherwise: Vec<Op>,
    }
}

coded_struct! {
    pub struct Put as "a put" {
        pub key: Key,
        pub value: Box<[u8]>,
        /// Attaches the key to this session (etcd lease), or to no session if zero. The id is a
        /// signed number in etcd. Unknown ids are refused.
        pub session: SessionId,
        pub prev: bool,
        /// Keeps the current value (etcd's ignore_value). Refused if the key does not exist.
        pub keep_value: bool,
        /// Keeps the current session (etcd's ignore_lease).
        pub keep_session: bool,
    }
}

coded_struct! {
    pub struct Delete as "a delete" {
        pub span: Span,
        pub prev: bool,
    }
}

coded_struct! {
    pub struct Range as "a range" {
        pub span: Span,
        /// The maximum number of keys to return. 0 means no limit.
        pub limit: i64,
        /// The revision to read at. 0 or less means the newest revision.
        pub revision: i64,
        pub order: Order,
        pub sort_by: SortBy,
        pub keys_only: bool,
        pub count_only: bool,
        // Filters on the keys' revisions. 0 means no bound.
        pub min_mod_revision: i64,
        pub max_mod_revision: i64,
        pub min_create_revision: i64,
        pub max_create_revision: i64,
    }
}

impl Range {
    pub fn of(span: Span) -> Self {
        Self {
            span,
            limit: 0,
            revision: 0,
            order: Order::None,
            sort_by: SortBy::Key,
            keys_only: false,
            count_only: false,
            min_mod_revision: 0,
            max_mod_revision: 0,
            min_create_revision: 0,
            max_create_revision: 0,
        }
    }
}

coded_enum! {
    #[derive(Copy, Eq)]
    pub enum Order as "an order" {
        None = 0,
        Ascending = 1,
        Descending = 2,
    }
}

coded_enum! {
    #[derive(Copy, Eq)]
    pub enum SortBy as "a sort target" {
        Key = 0,
        Version = 1,
        CreateRevision = 2,
        ModRevision = 3,
        Value = 4,
    }
}

coded_enum! {
    /// The API that created a session. It determines how the session's token is assigned, and
    /// which APIs can use the session.
    #[derive(Copy, Eq)]
    pub enum SessionApi as "a session API" {
        /// An etcd lease. It takes no revision, and its token is the log index.
        Etcd = 1,
        /// A native session. It takes a revision, which is its token.
        Native = 2,
        /// The session of a ZooKeeper client. Its token is a revision too.
        ZooKeeper = 3,
        /// A Consul session, or the session of a node's agent. Its token is a revision too.
        Consul = 4,
    }
}

impl SessionApi {
    /// Whether this API can renew a session that `creator` created, and attach things to it. Native
    /// sessions and etcd's leases are interchangeable, because both APIs share their keys.
    pub fn can_use(self, creator: Self) -> bool {
        self == creator
            || matches!((self, creator), (Self::Native, Self::Etcd) | (Self::Etcd, Self::Native))
    }
}

coded_enum! {
    #[derive(Copy, Eq)]
    pub enum OnExpire as "an end of a session" {
        /// Deletes attached keys and releases locks.
        Delete = 1,
        /// Keeps attached keys without an owner, and releases locks.
        Release = 2,
    }
}

coded_struct! {
    pub struct SessionCreate as "a session" {
        /// Generated by the proposer or chosen by the caller. Refused while a session with this id
        /// is live.
        pub id: SessionId,
        pub api: SessionApi,
        /// The granted time to live. The proposer has already clamped it to the allowed range.
        pub ttl_ms: u64,
        pub on_expire: OnExpire,
        pub name: Box<str>,
        pub metadata: Vec<(Box<str>, Box<str>)>,
        /// The password of a ZooKeeper session.
        pub secret: Option<[u8; 16]>,
    }
}

coded_enum! {
    /// The role that a member should have. The numbers are stored and never change.
    #[derive(Copy, Eq)]
    pub enum MemberRole as "a member role" {
        /// Receives the log, but does not vote.
        Learner = 1,
        Voter = 2,
        /// Removed for good. The record only keeps the id from being used again.
        Removed = 3,
    }
}

coded_enum! {
    /// Whether a member has applied entries that its cluster has lost. The numbers are stored and
    /// never change.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub enum ForkState as "the state of a fork" {
        None = 0,
        /// It has, and no operator has decided yet. Its directory must be kept.
        Open = 1,
        /// If it has, an operator has given them up.
        Accepted = 2,
    }
}

coded_enum! {
    /// Who has asked for the removal of a member. The numbers are stored and never change.
    #[derive(Copy, Eq)]
    pub enum Remover as "the origin of a removal" {
        Operator = 0,
        /// The member was absent, or has rejoined under another id.
        Leader = 1,
        /// The member has left.
        Itself = 2,
    }
}

impl fmt::Display for MemberRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Learner => "learner",
            Self::Voter => "voter",
            Self::Removed => "removed",
        })
    }
}

/// Cluster-wide limits that are enforced when the log is applied. The numbers are stored and never
/// change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Limit {
    /// Operations in one list of a transaction (etcd's --max-txn-ops).
    TxnOps = 1,
    /// Waiters for one lock.
    LockWaiters = 2,
    /// Keys, locks, waits and other resources that one native session may own.
    SessionResources = 3,
    /// The maximum number of unacknowledged requests stored for deduplication, per session or per
    /// client-chosen id series.
    SessionRequests = 4,
    /// The maximum total number of one-shot request ids and id series stored for deduplication.
    OneShotRequests = 5,
    /// Changes kept in the ring buffer, for watchers of spaces that have no history.
    RingChanges = 6,
    /// Keys that one transaction may read: see `budget.rs`.
    TxnKeys = 7,
    /// Bytes of the reply to one transaction.
    TxnReplyBytes = 8,
    /// The work of one transaction, in logical bytes: see `meter.rs`.
    TxnWork = 9,
    /// Bytes of the state without its history: the leader's `--memory-hard-limit`.
    MemoryBytes = 10,
    /// How many finished idempotency records of a namespace fill a record file: see `archive.rs`.
    RecordsPerFile = 11,
}

impl Limit {
    /// Every limit, in the order of the numbers.
    pub const ALL: [Self; 11] = [
        Self::TxnOps,
        Self::LockWaiters,
        Self::SessionResources,
        Self::SessionRequests,
        Self::OneShotRequests,
        Self::RingChanges,
        Self::TxnKeys,
        Self::TxnReplyBytes,
        Self::TxnWork,
        Self::MemoryBytes,
        Self::RecordsPerFile,
    ];

    /// The limit's default value, which applies until an `Op::SetLimit` changes it.
    pub const fn default_value(self) -> u64 {
        match self {
            Self::TxnOps => 128,
            Self::LockWaiters => 10_000,
            Self::SessionResources => 10_000,
            Self::SessionRequests => 1_000,
            Self::OneShotRequests => 500_000,
            Self::RingChanges => 10_000,
            Self::TxnKeys => 100_000,
            Self::TxnReplyBytes => 32 << 20,
            Self::TxnWork => 128 << 20,
            Self::MemoryBytes => 4 << 30,
            Self::RecordsPerFile => 1_024,
        }
    }
}

impl Coded for Limit {
    fn write(&self, b: &mut Vec<u8>) {
        b.push(*self as u8);
    }

    fn read(r: &mut Reader<'_>, _: &'static str) -> Result<Self, DecodeError> {
        let number = r.byte("a limit")?;
        let found = Self::ALL.into_iter().find(|limit| *limit as u8 == number);
        found.ok_or(DecodeError::UnknownNumber { subject: "limit", number: u64::from(number) })
    }
}
