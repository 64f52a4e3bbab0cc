//! The list of all native API calls, and the enums that are generated from it: the requests that
//! the log carries, and their replies.
//!
//! A caller sends a message of `tenure.v1`. The log carries that same message, and the rule that
//! applies it returns the message of the reply. Nothing is copied into other types on the way, so a
//! new field only concerns the rule that reads it.
//!
//! To add a call, add a line to one of the two lists. `rules/calls.rs` and `rules/reads.rs` connect
//! the messages with their rules, from the same lists.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tenure_wire::tenure::v1;
use tenure_wire::{Method, Plain};

use crate::entry::codec::{DecodeError, Reader, Write};
use crate::entry::coded::{Coded, read_message};
use crate::types::SessionId;

/// Passes the list of write calls to another macro. The numbers are stored and never change. A call
/// under `in_transactions` has the same name in the protobuf messages for a transaction's
/// operations and replies. The number is followed by the permission that a caller needs: see
/// `check_permission!` in `rules/access/checks.rs`.
macro_rules! list_of_changes {
    ($then:ident) => {
        $then! {
            in_transactions {
                CounterAdd(CounterAddRequest) = 1: write Counters name;
                CounterSet(CounterSetRequest) = 2: itself;
                CounterDelete(CounterDeleteRequest) = 3: write Counters name;
                SequenceNext(SequenceNextRequest) = 4: write Counters name;
                PoolCreate(PoolCreateRequest) = 10: write Pools name;
                PoolResize(PoolResizeRequest) = 11: write Pools name;
                PoolRestock(PoolRestockRequest) = 12: write Pools name;
                PoolReturn(PoolReturnRequest) = 13: write Pools name;
                PoolDelete(PoolDeleteRequest) = 14: manage Pools name;
                Reserve(ReserveRequest) = 15: itself;
                ReservationConfirm(ReservationConfirmRequest) = 16: write Pools pool;
                ReservationCancel(ReservationCancelRequest) = 17: write Pools pool;
                ReservationExtend(ReservationExtendRequest) = 18: write Pools pool;
                IdempotencyBegin(IdempotencyBeginRequest) = 50: write Idempotency scope;
                IdempotencyHeartbeat(IdempotencyHeartbeatRequest) = 51: write Idempotency scope;
                IdempotencyComplete(IdempotencyCompleteRequest) = 53: write Idempotency scope;
                IdempotencyFail(IdempotencyFailRequest) = 54: write Idempotency scope;
                IdempotencyReconcile(IdempotencyReconcileRequest) = 55: manage Idempotency scope;
                IdempotencyDelete(IdempotencyDeleteRequest) = 57: manage Idempotency scope;
                JobEnqueue(EnqueueRequest) = 60: itself;
                JobReceive(ReceiveRequest) = 61: itself;
                JobAck(AckRequest) = 62: itself;
                JobNack(NackRequest) = 63: write job;
                JobRelease(JobReleaseRequest) = 64: write job;
                JobHeartbeat(JobHeartbeatRequest) = 65: write job;
                JobCancel(JobCancelRequest) = 66: itself;
                ServiceRegister(ServiceRegisterRequest) = 80: write Services service;
                ServiceDeregister(ServiceDeregisterRequest) = 81: write Services service;
                ServiceHeartbeat(ServiceHeartbeatRequest) = 82: write Services service;
                ServiceDrain(ServiceDrainRequest) = 83: write Services service;
                ServiceGuard(ServiceGuardRequest) = 84: manage Services service;
                SchedulePut(SchedulePutRequest) = 90: itself;
                ScheduleDelete(ScheduleDeleteRequest) = 91: write Schedules name;
                SchedulePause(SchedulePauseRequest) = 92: write Schedules name;
                ScheduleResume(ScheduleResumeRequest) = 93: write Schedules name;
                ScheduleRun(ScheduleRunRequest) = 94: write Schedules name;
                ConfigPublish(ConfigPublishRequest) = 100: write Configs key;
                ConfigRollback(ConfigRollbackRequest) = 101: write Configs key;
                ConfigStage(ConfigStageRequest) = 102: write Configs key;
                ConfigPromote(ConfigPromoteRequest) = 103: write Configs key;
                ConfigAbort(ConfigAbortRequest) = 104: write Configs key;
                ConfigDelete(ConfigDeleteRequest) = 105: write Configs key;
                LockAcquire(LockAcquireRequest) = 120: write Locks name;
                LockRelease(LockReleaseRequest) = 121: write Locks name;
                LockPublish(LockPublishRequest) = 126: write Locks name;
            }
            alone {
                ReservationCancelWait(ReservationCancelWaitRequest) = 19: write Pools pool;
                PoolConfigure(PoolConfigureRequest) = 20: write Pools name;
                ScheduleDismiss(ScheduleDismissRequest) = 95: write Schedules name;
                CrashReport(CrashReportRequest) = 85: itself;
                CrashDismiss(CrashDismissRequest) = 86: itself;
                // A transaction's `once` (operations that run once per idempotency key) is decoded
                // into this call, followed by those operations.
                IdempotencyOnce(IdempotencyOnceRequest) = 58: write Idempotency scope;
                IdempotencyCancelWait(IdempotencyCancelWaitRequest) = 56: write Idempotency scope;
                QueueCancelWait(QueueCancelWaitRequest) = 67: user;
                JobRedrive(RedriveRequest) = 68: itself;
                JobPurge(PurgeRequest) = 69: manage Queues queue;
                QueueConfigure(QueueConfigureRequest) = 70: itself;
                JobRunNow(JobRunNowRequest) = 71: itself;
                JobWait(JobWaitRequest) = 72: write job;
                JobSend(JobSendRequest) = 73: itself;
                StepOutcome(StepOutcomeRequest) = 74: write job;
                JobPatch(JobPatchRequest) = 75: write job;
                JobRetire(JobRetireRequest) = 76: write job;
                ConfigSetSchema(ConfigSetSchemaRequest) = 106: manage Configs key;
                LockAcquireMany(LockAcquireManyRequest) = 122: itself;
                LockCancelWait(LockCancelWaitRequest) = 123: write Locks name;
                LockForceRelease(LockForceReleaseRequest) = 124: manage Locks name;
                LockResize(LockResizeRequest) = 125: manage Locks name;
                AccessEnable(AccessEnableRequest) = 140: root;
                AccessDisable(AccessDisableRequest) = 141: root;
                UserAdd(UserAddRequest) = 142: root;
                UserDelete(UserDeleteRequest) = 143: root;
                UserSetPassword(UserSetPasswordRequest) = 144: root;
                UserGrant(UserGrantRequest) = 145: root;
                UserRevoke(UserRevokeRequest) = 146: root;
                RoleAdd(RoleAddRequest) = 147: root;
                RoleDelete(RoleDeleteRequest) = 148: root;
                RoleGrant(RoleGrantRequest) = 149: root;
                RoleRevoke(RoleRevokeRequest) = 150: root;
                NamespaceCreate(NamespaceCreateRequest) = 151: root;
                NamespaceConfigure(NamespaceConfigureRequest) = 152: root;
                NamespaceDelete(NamespaceDeleteRequest) = 153: root;
                ZnodeDelete(ZnodeDeleteRequest) = 160: itself;
                BackupReport(BackupReportRequest) = 170: itself;
                BackupForget(BackupForgetRequest) = 171: itself;
                RestoreConfigure(RestoreConfigureRequest) = 172: itself;
                BackupReportFork(BackupReportForkRequest) = 173: itself;
                BackupAcceptLoss(BackupAcceptLossRequest) = 174: itself;
                BackupMarkDone(BackupMarkDoneRequest) = 175: itself;
            }
        }
    };
}

/// Passes the list of read calls to another macro, each with the permission that a caller needs.
macro_rules! list_of_reads {
    ($then:ident) => {
        $then! {
            CounterGet(CounterGetRequest): read Counters name;
            CounterList(CounterListRequest): list;
            SequenceGet(SequenceGetRequest): read Counters name;
            SequenceList(SequenceListRequest): list;
            PoolGet(PoolGetRequest): read Pools name;
            PoolList(PoolListRequest): list;
            PoolSales(PoolSalesRequest): read Pools name;
            ReservationGet(ReservationGetRequest): read Pools pool;
            ServiceGet(ServiceGetRequest): read Services service;
            ServiceList(ServiceListRequest): list;
            CrashList(CrashListRequest): list;
            IdempotencyGet(IdempotencyGetRequest): read Idempotency scope;
            IdempotencyList(IdempotencyListRequest): list;
            Search(SearchRequest): list;
            ScheduleGet(ScheduleGetRequest): read Schedules name;
            ScheduleList(ScheduleListRequest): list;
            QueueGet(QueueGetRequest): read Queues name;
            QueueList(QueueListRequest): list;
            JobGet(JobGetRequest): itself;
            JobList(JobListRequest): itself;
            ConfigGet(ConfigGetRequest): read Configs key;
            ConfigHistory(ConfigHistoryRequest): read Configs key;
            ConfigList(ConfigListRequest): list;
            LockGet(LockGetRequest): read Locks name;
            LockList(LockListRequest): list;
            // The znode reads check the permission themselves, after they have resolved the full
            // path.
            ZnodeGet(ZnodeGetRequest): user;
            ZnodeList(ZnodeListRequest): user;
            ConsulKeyList(ConsulKeyListRequest): list;
            AccessStatus(AccessStatusRequest): anyone;
            UserGet(UserGetRequest): itself;
            UserList(UserListRequest): root;
            RoleGet(RoleGetRequest): itself;
            RoleList(RoleListRequest): root;
            NamespaceGet(NamespaceGetRequest): user;
            NamespaceList(NamespaceListRequest): list;
        }
    };
}

pub(crate) use {list_of_changes, list_of_reads};

/// The fields that all write calls share. They are removed from the message before it is logged.
pub struct CallEnvelope {
    pub namespace: String,
    pub request: Option<v1::RequestMeta>,
}

/// A request message of a write call.
pub trait CallMessage {
    /// Splits the message into the call and the fields that all calls share.
    fn split_envelope(self) -> (Call, CallEnvelope);

    /// Wraps the message in a `Call`, without removing the shared fields.
    fn into_call(self) -> Call;
}

macro_rules! declare_changes {
    (
        in_transactions { $($name:ident($request:ident) = $number:literal: $($right:ident)*;)* }
        alone {
            $($alone:ident($alone_request:ident) = $alone_number:literal: $($alone_right:ident)*;)*
        }
    ) => {
        declare_changes!(
            @all $($name($request) = $number;)* $($alone($alone_request) = $alone_number;)*
        );

        impl Call {
            /// Converts an operation of a transaction into a call. Returns the operation if it is
            /// not a call.
            pub fn of_txn(op: v1::txn_op::Op) -> Result<(Self, CallEnvelope), Box<v1::txn_op::Op>> {
                match op {
                    $(v1::txn_op::Op::$name(it) => Ok(it.split_envelope()),)*
                    other => Err(Box::new(other)),
                }
            }
        }

        impl CallReply {
            /// Converts the reply into its form inside a transaction's reply. `None` if the call
            /// cannot be part of a transaction.
            pub fn into_txn(self) -> Option<v1::txn_op_reply::Reply> {
                match self {
                    $(Self::$name(it) => Some(v1::txn_op_reply::Reply::$name(it)),)*
                    $(Self::$alone(_) => None,)*
                }
            }
        }
    };
    (@all $($name:ident($request:ident) = $number:literal;)*) => {
        /// A write call of the native API: the caller's message, without namespace and request id.
        #[derive(Clone, Debug, PartialEq)]
        pub enum Call { $($name(v1::$request),)* }

        /// The reply message of a write call, without its header.
        #[derive(Clone, Debug, PartialEq)]
        pub enum CallReply { $($name(<v1::$request as Method>::Reply),)* }

        impl Call {
            /// The path of each call, with its number.
            pub const PATHS: &[(&str, u64)] = &[$((<v1::$request as Method>::PATH, $number),)*];

            /// Decodes the call with this number from a message.
            pub fn read(
                number: u64,
                message: Bytes,
            ) -> Result<(Self, CallEnvelope), prost::DecodeError> {
                match number {
                    $($number => {
                        v1::$request::from_bytes(message).map(CallMessage::split_envelope)
                    })*
                    _ => unreachable!("no call has the number {number}"),
                }
            }

            pub fn encoded_len(&self) -> usize {
                match self { $(Self::$name(it) => it.encoded_len(),)* }
            }
        }

        impl CallReply {
            pub(crate) fn encoded_len(&self) -> usize {
                match self { $(Self::$name(it) => it.encoded_len(),)* }
            }

            /// Encodes the reply with the given header.
            pub fn encode(&self, header: &v1::Header) -> Bytes {
                match self { $(Self::$name(it) => with_header(header, it),)* }
            }
        }

        impl Coded for Call {
            fn write(&self, b: &mut Vec<u8>) {
                match self { $(Self::$name(it) => write_message(b, $number, it),)* }
            }

            fn read(r: &mut Reader<'_>, _: &'static str) -> Result<Self, DecodeError> {
                match r.varint("a call")? {
                    $($number => read_message(r, "a call", $number).map(Self::$name),)*
                    number => Err(DecodeError::UnknownNumber { subject: "call", number }),
                }
            }
        }

        impl Coded for CallReply {
            fn write(&self, b: &mut Vec<u8>) {
                match self { $(Self::$name(it) => write_message(b, $number, it),)* }
            }

            fn read(r: &mut Reader<'_>, _: &'static str) -> Result<Self, DecodeError> {
                match r.varint("a reply")? {
                    $($number => read_message(r, "a call", $number).map(Self::$name),)*
                    number => Err(DecodeError::UnknownNumber { subject: "reply", number }),
                }
            }
        }

        $(impl CallMessage for v1::$request {
            fn split_envelope(mut self) -> (Call, CallEnvelope) {
                let namespace = tenure_wire::Method::namespace(&self).to_owned();
                if !namespace.is_empty() {
                    self.set_namespace(String::new());
                }
                let envelope = CallEnvelope { namespace, request: self.request.take() };
                (Call::$name(self), envelope)
            }

            fn into_call(self) -> Call {
                Call::$name(self)
            }
        })*
    };
}

list_of_changes!(declare_changes);

macro_rules! declare_reads {
    ($($name:ident($request:ident): $($right:ident)*;)*) => {
        /// A read call of the native API.
        #[derive(Clone)]
        pub enum Query { $($name(v1::$request),)* }

        /// The reply message of a read call, without its header.
        #[derive(Debug, PartialEq)]
        pub enum QueryReply { $($name(<v1::$request as Method>::Reply),)* }

        impl Query {
            pub const PATHS: &[&str] = &[$(<v1::$request as Method>::PATH,)*];

            /// Decodes the message of a read by its path; see [`Self::PATHS`].
            pub fn read(path: &str, message: Bytes) -> Result<Self, prost::DecodeError> {
                $(if path == <v1::$request as Method>::PATH {
                    return v1::$request::from_bytes(message).map(Self::$name);
                })*
                unreachable!("{path} is not a read")
            }

            pub fn namespace(&self) -> &str {
                match self { $(Self::$name(it) => Method::namespace(it),)* }
            }

            /// Whether the member may serve the read from its local state, which may be stale.
            pub fn is_stale(&self) -> bool {
                match self { $(Self::$name(it) => it.stale,)* }
            }
        }

        impl QueryReply {
            /// Encodes the reply with the given header.
            pub fn encode(&self, header: &v1::Header) -> Bytes {
                match self { $(Self::$name(it) => with_header(header, it),)* }
            }
        }
    };
}

list_of_reads!(declare_reads);

/// Encodes a reply with its header. The header is field 1 of every reply, so it can be written
/// first.
#[inline(never)]
fn with_header(header: &v1::Header, reply: &impl Plain) -> Bytes {
    /// The protobuf tag of field 1, length-delimited.
    const HEADER: u8 = 1 << 3 | 2;
    let mut b = Vec::with_capacity(header.encoded_len() + reply.encoded_len() + 8);
    b.push(HEADER);
    b.varint(header.encoded_len() as u64);
    header.append_to(&mut b);
    reply.append_to(&mut b);
    b.into()
}

/// Writes the message of a call or a reply after its number.
#[inline(never)]
fn write_message(b: &mut Vec<u8>, number: u64, message: &impl Plain) {
    b.varint(number);
    message.encode_length_delimited(b).expect("a Vec grows as needed");
}

impl CallReply {
    /// If the reply grants a lock: the holder's session, and the field for that session's remaining
    /// time, which only the leader can fill in.
    pub fn held_session(self: &mut Arc<Self>) -> Option<(SessionId, &mut u64)> {
        use v1::lock_cancel_wait_reply::Result::Granted;
        // Avoid `make_mut` for this reply: it may be large, and all of its waiters share it.
        if matches!(**self, Self::IdempotencyBegin(_)) {
            return None;
        }
        let (session, remaining_ms) = match Arc::make_mut(self) {
            Self::LockAcquire(it) => (it.session, &mut it.remaining_ms),
            Self::LockAcquireMany(it) => (it.session, &mut it.remaining_ms),
            Self::LockCancelWait(v1::LockCancelWaitReply { result: Some(Granted(it)), .. }) => {
                (it.session, &mut it.remaining_ms)
            }
            _ => return None,
        };
        Some((SessionId(session), remaining_ms))
    }
}
