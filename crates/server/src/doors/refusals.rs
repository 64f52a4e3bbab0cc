//! Turns refusals into API errors. Only this module assigns their codes and texts.
//!
//! The etcd API returns the exact codes and texts of etcd 3.7, because its clients compare both. A
//! native error has a code from the table in `errors.proto` and the facts behind the decision. It
//! also states whether a retry can help, and whether the call took effect.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message as _;
use tenure_machine::{Holder, LogTime, Rejection, RuleErrorCode};
use tenure_replica::AdmissionError;
use tenure_wire::tenure::v1;

use crate::access::AuthError;
use crate::call::{Code, Status};
use crate::context::StreamPermitError;
use crate::core::handle::RequestError;
use crate::doors::etcd::encode;
use crate::doors::native::kv::omit_value;
use crate::doors::native::{record, text};
use crate::limits::memory_budget::BudgetExceeded;
use crate::limits::watch_slots::WatchLimitExceeded;

/// The maximum size of a native error in the response headers, which contain it twice and in
/// encoded form. Some clients reject headers above 8 KiB, and then see neither the code nor the
/// facts.
const ERROR_BYTES_MAX: usize = 3 << 10;
/// How many bytes at the start and at the end of a long message are kept. The middle is usually a
/// long name, which is also in the facts.
const MESSAGE_ENDS: usize = 400;

/// An error of etcd: its code and its text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EtcdError(pub(crate) Code, pub(crate) &'static str);

impl From<EtcdError> for Status {
    fn from(EtcdError(code, text): EtcdError) -> Self {
        Self::new(code, text)
    }
}

macro_rules! etcd_errors {
    ($($name:ident = $code:ident, $text:literal;)*) => {
        $(pub(crate) const $name: EtcdError = EtcdError(Code::$code, concat!("etcdserver: ", $text));)*
    };
}

etcd_errors! {
    EMPTY_KEY = InvalidArgument, "key is not provided";
    KEY_NOT_FOUND = InvalidArgument, "key not found";
    VALUE_PROVIDED = InvalidArgument, "value is provided";
    LEASE_PROVIDED = InvalidArgument, "lease is provided";
    TOO_MANY_OPS = InvalidArgument, "too many operations in txn request";
    DUPLICATE_KEY = InvalidArgument, "duplicate key given in txn request";
    INVALID_SORT_OPTION = InvalidArgument, "invalid sort option";
    COMPACTED = OutOfRange, "mvcc: required revision has been compacted";
    FUTURE_REVISION = OutOfRange, "mvcc: required revision is a future revision";
    NO_SPACE = ResourceExhausted, "mvcc: database space exceeded";
    LEASE_NOT_FOUND = NotFound, "requested lease not found";
    LEASE_EXISTS = FailedPrecondition, "lease already exists";
    LEASE_TTL_TOO_LARGE = OutOfRange, "too large lease TTL";
    MEMBER_BAD_URLS = InvalidArgument, "given member URLs are invalid";
    MEMBER_NOT_FOUND = NotFound, "member not found";
    MEMBER_NOT_LEARNER = FailedPrecondition, "can only promote a learner member";
    REQUEST_TOO_LARGE = InvalidArgument, "request is too large";
    TOO_MANY_REQUESTS = ResourceExhausted, "too many requests";
    ROOT_USER_NOT_EXIST = FailedPrecondition, "root user does not exist";
    ROOT_ROLE_NOT_EXIST = FailedPrecondition, "root user does not have root role";
    USER_ALREADY_EXIST = FailedPrecondition, "user name already exists";
    USER_EMPTY = InvalidArgument, "user name is empty";
    USER_NOT_FOUND = FailedPrecondition, "user name not found";
    ROLE_ALREADY_EXIST = FailedPrecondition, "role name already exists";
    ROLE_EMPTY = InvalidArgument, "role name is empty";
    ROLE_NOT_GRANTED = FailedPrecondition, "role is not granted to the user";
    PERMISSION_NOT_GIVEN = InvalidArgument, "permission not given";
    PERMISSION_NOT_GRANTED = FailedPrecondition, "permission is not granted to the role";
    PERMISSION_DENIED = PermissionDenied, "permission denied";
    AUTH_FAILED = InvalidArgument, "authentication failed, invalid user ID or password";
    INVALID_AUTH_TOKEN = Unauthenticated, "invalid auth token";
    INVALID_AUTH_MGMT = InvalidArgument, "invalid auth management";
    ROLE_NOT_FOUND = FailedPrecondition, "role name not found";
    AUTH_NOT_ENABLED = FailedPrecondition, "authentication is not enabled";
    NO_LEADER = Unavailable, "no leader";
    NOT_LEADER = FailedPrecondition, "not leader";
    STOPPED = Unavailable, "server stopped";
    TIMEOUT = Unavailable, "request timed out";
    BAD_LEADER_TRANSFEREE = FailedPrecondition, "bad leader transferee";
    WRONG_DOWNGRADE_VERSION_FORMAT = InvalidArgument, "wrong downgrade target version format";
    UNKNOWN_METHOD = Unknown, "unknown method";
}

/// The etcd error for a rejection. If etcd has no equivalent, uses Tenure's text and the closest
/// code.
pub(crate) fn etcd_rejection(rejection: &Rejection) -> Status {
    let error = match rejection.cause() {
        Rejection::EmptyKey => EMPTY_KEY,
        Rejection::DuplicateKey => DUPLICATE_KEY,
        Rejection::TooManyOps { .. } => TOO_MANY_OPS,
        Rejection::KeyNotFound => KEY_NOT_FOUND,
        Rejection::Compacted { .. } => COMPACTED,
        Rejection::FutureRevision { .. } => FUTURE_REVISION,
        Rejection::SessionNotFound { .. } | Rejection::SessionExpired { .. } => LEASE_NOT_FOUND,
        Rejection::SessionExists { .. } => LEASE_EXISTS,
        Rejection::NotFound { subject: "member", .. } | Rejection::MemberRemoved { .. } => MEMBER_NOT_FOUND,
        Rejection::Refused(refusal) if is_denial(refusal) => return etcd_denied(refusal),
        Rejection::Refused(refusal) if refusal.code == RuleErrorCode::Quota => NO_SPACE,
        // The transaction is too expensive. etcd has no text for this, but its clients handle the
        // code.
        Rejection::Refused(refusal) if refusal.code == RuleErrorCode::TooLarge => {
            return Status::new(Code::ResourceExhausted, format!("etcdserver: {}", refusal.reason));
        }
        other => return Status::new(native_code(code_of(other)), format!("etcdserver: {other}")),
    };
    error.into()
}

fn is_denial(refusal: &tenure_machine::RuleError) -> bool {
    matches!(refusal.code, RuleErrorCode::Denied | RuleErrorCode::Unauthenticated)
}

/// The etcd error for a caller that is not authenticated or lacks a permission.
pub(crate) fn etcd_denied(refusal: &tenure_machine::RuleError) -> Status {
    let has = |fact: &str| refusal.facts.iter().any(|(name, _)| **name == *fact);
    if has("login") {
        // This error makes etcd clients log in again.
        return INVALID_AUTH_TOKEN.into();
    }
    if has("user") { PERMISSION_DENIED.into() } else { USER_EMPTY.into() }
}

/// The error of [`etcd_denied`] as the cancel reason of a watch. etcd sends the error as Go prints
/// it, and its clients compare the whole text.
pub(crate) fn etcd_watch_denied(refusal: &tenure_machine::RuleError) -> String {
    let status = etcd_denied(refusal);
    format!("rpc error: code = {:?} desc = {}", status.code, status.message)
}

/// The etcd error for a caller that failed authentication.
pub(crate) fn etcd_auth_error(auth_error: AuthError) -> Status {
    match auth_error {
        AuthError::RemoteCaller => Status::new(Code::Unauthenticated, auth_error.message()),
        AuthError::Token => INVALID_AUTH_TOKEN.into(),
        AuthError::Password => AUTH_FAILED.into(),
        AuthError::Busy => TOO_MANY_REQUESTS.into(),
        // etcd returns this error without a gRPC code, so clients see Unknown.
        AuthError::NoSigner => Status::new(Code::Unknown, "auth: token signing attempted with verify-only key"),
        AuthError::Refused(refusal) => etcd_denied(&refusal),
        AuthError::Failed(failure) => etcd_failure(&failure),
    }
}

/// The native error for a caller that failed authentication.
pub(crate) fn native_auth_error(auth_error: AuthError) -> v1::Error {
    let with_code = |code| error(code, auth_error.message().to_owned(), CallKind::Change);
    match auth_error {
        AuthError::RemoteCaller | AuthError::Token | AuthError::Password => with_code("UNAUTHENTICATED"),
        AuthError::Busy => v1::Error { retry_after_ms: 2_000, ..with_code("RATE_LIMITED") },
        AuthError::NoSigner => with_code("CONFLICT"),
        // The facts of such a refusal contain no ages, so the log time is irrelevant.
        AuthError::Refused(refusal) => native_rejection(&refusal.into(), CallKind::Change, LogTime(0)),
        AuthError::Failed(failure) => native_failure(&failure, CallKind::Read),
    }
}

/// The error for a login while access control is off.
pub(crate) fn no_users() -> v1::Error {
    let reason = "access control is off, so no login is needed: `tenure access enable` turns it on";
    error("CONFLICT", reason.to_owned(), CallKind::Change)
}

/// The etcd error for a failure.
pub(crate) fn etcd_failure(failure: &RequestError) -> Status {
    let error = match failure {
        RequestError::Overloaded => TOO_MANY_REQUESTS,
        RequestError::Unknown => TIMEOUT,
        RequestError::Stopping => STOPPED,
        RequestError::Denied(refusal) => return etcd_denied(refusal),
        RequestError::Refused(refusal) => match refusal {
            AdmissionError::Overloaded => TOO_MANY_REQUESTS,
            AdmissionError::NoQuorum => NO_LEADER,
            AdmissionError::Memory(_) | AdmissionError::DiskFull => NO_SPACE,
            AdmissionError::TooExpensive(rejection) => return etcd_rejection(rejection),
            AdmissionError::TooLarge { .. } => REQUEST_TOO_LARGE,
            // Unreachable in practice: the first behaviour version supports all etcd calls.
            AdmissionError::NotYet { .. } => UNKNOWN_METHOD,
            AdmissionError::Stopping => STOPPED,
        },
    };
    error.into()
}

/// Marks the error of a change as "not applied", unless it has an outcome. The error may come from
/// a read that the change needed first.
pub(crate) fn with_change_outcome(mut error: v1::Error) -> v1::Error {
    if error.outcome() == v1::Outcome::None {
        error.outcome = v1::Outcome::NotApplied.into();
    }
    error
}

/// [`with_change_outcome`] for a status.
pub(crate) fn change_status(status: Status) -> Status {
    match status.problem {
        Some(problem) if problem.outcome() == v1::Outcome::None => native_status(with_change_outcome(*problem)),
        _ => status,
    }
}

/// Marks an error as "applied": the change succeeded, and only reading its result failed.
pub(crate) fn after_change(mut error: v1::Error) -> v1::Error {
    error.outcome = v1::Outcome::Applied.into();
    error.message.push_str(" (the change was made, only its response failed)");
    error
}

/// Whether a call is a read or a change. The error of a change also states its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    Read,
    Change,
}

/// The stable code of a rejection.
fn code_of(rejection: &Rejection) -> &'static str {
    match rejection {
        Rejection::EmptyKey
        | Rejection::DuplicateKey
        | Rejection::TooManyOps { .. }
        | Rejection::FutureRevision { .. }
        | Rejection::SessionExists { .. }
        | Rejection::Invalid { .. }
        | Rejection::NotYetSupported { .. } => "INVALID",
        Rejection::KeyNotFound | Rejection::NotFound { .. } => "NOT_FOUND",
        Rejection::Compacted { .. } => "COMPACTED",
        Rejection::SessionNotFound { .. } | Rejection::SessionExpired { .. } => "SESSION_EXPIRED",
        Rejection::Quota { .. } => "QUOTA",
        Rejection::RateLimited { .. } => "RATE_LIMITED",
        Rejection::Mismatch => "MISMATCH",
        Rejection::Held { .. } => "HELD",
        Rejection::TimeoutWaiting { .. } => "TIMEOUT_WAITING",
        Rejection::Cancelled { .. } => "CANCELLED",
        Rejection::Deadlock { .. } => "DEADLOCK",
        Rejection::Fenced { .. } => "FENCED",
        Rejection::MemberExists { .. } | Rejection::OtherStorage { .. } | Rejection::RolledBack { .. } => "CONFLICT",
        Rejection::KeyConflict { .. } => "CONFLICT",
        Rejection::MemberRemoved { .. } => "NOT_FOUND",
        Rejection::Refused(refusal) => code_of_refusal(refusal.code),
        Rejection::At { reason, .. } => code_of(reason),
    }
}

fn code_of_refusal(code: RuleErrorCode) -> &'static str {
    match code {
        RuleErrorCode::Conflict => "CONFLICT",
        RuleErrorCode::Held => "HELD",
        RuleErrorCode::TimeoutWaiting => "TIMEOUT_WAITING",
        RuleErrorCode::Cancelled => "CANCELLED",
        RuleErrorCode::Deadlock => "DEADLOCK",
        RuleErrorCode::Fenced => "FENCED",
        RuleErrorCode::SessionExpired => "SESSION_EXPIRED",
        RuleErrorCode::InFlight => "IN_FLIGHT",
        RuleErrorCode::Mismatch => "MISMATCH",
        RuleErrorCode::NeedsReconcile => "NEEDS_RECONCILE",
        RuleErrorCode::Compacted => "COMPACTED",
        RuleErrorCode::TooLarge => "TOO_LARGE",
        RuleErrorCode::ResultNotRetained => "RESULT_NOT_RETAINED",
        RuleErrorCode::Quota => "QUOTA",
        RuleErrorCode::RateLimited => "RATE_LIMITED",
        RuleErrorCode::NotFound => "NOT_FOUND",
        RuleErrorCode::Invalid => "INVALID",
        RuleErrorCode::Duplicate => "DUPLICATE",
        RuleErrorCode::Denied => "DENIED",
        RuleErrorCode::Unauthenticated => "UNAUTHENTICATED",
    }
}

/// The gRPC code of a native code, from the table in `errors.proto`.
fn native_code(code: &str) -> Code {
    match code {
        "CONFLICT" | "FENCED" | "NEEDS_RECONCILE" | "RESULT_NOT_RETAINED" => Code::FailedPrecondition,
        "HELD" | "DEADLOCK" | "IN_FLIGHT" => Code::Aborted,
        "TIMEOUT_WAITING" => Code::DeadlineExceeded,
        "SESSION_EXPIRED" | "NOT_FOUND" => Code::NotFound,
        "COMPACTED" => Code::OutOfRange,
        "QUOTA" | "RATE_LIMITED" => Code::ResourceExhausted,
        "NO_QUORUM" => Code::Unavailable,
        "UNAUTHENTICATED" => Code::Unauthenticated,
        "DENIED" => Code::PermissionDenied,
        "CANCELLED" => Code::Cancelled,
        "DUPLICATE" => Code::AlreadyExists,
        _ => Code::InvalidArgument,
    }
}

/// Whether a retry may succeed, and after how many milliseconds to try.
fn retry(code: &str) -> (bool, u64) {
    match code {
        "HELD" | "TIMEOUT_WAITING" => (true, 500),
        "NO_QUORUM" | "RATE_LIMITED" | "IN_FLIGHT" => (true, 1000),
        "QUOTA" => (true, 5000),
        _ => (false, 0),
    }
}

fn error(code: &'static str, message: String, kind: CallKind) -> v1::Error {
    let (retryable, retry_after_ms) = retry(code);
    let outcome = if kind == CallKind::Change { v1::Outcome::NotApplied } else { v1::Outcome::None };
    v1::Error {
        code: code.to_owned(),
        message,
        retryable,
        outcome: outcome.into(),
        retry_after_ms,
        facts: BTreeMap::new(),
        current: None,
    }
}

fn add_fact(error: &mut v1::Error, name: &str, value: impl ToString) {
    error.facts.insert(name.to_owned(), value.to_string());
}

/// The error for a change while the required audit log cannot be written.
pub(crate) fn unaudited(log: &str) -> v1::Error {
    let reason = format!(
        "the audit log {log} of this member cannot be written, so it accepts no changes: free space on its disk, or use another member"
    );
    let mut e = error("QUOTA", reason, CallKind::Change);
    add_fact(&mut e, "flag", "--audit-required");
    e
}

/// The error for a namespace that has reached its rate limit.
pub(crate) fn rate_limited((rate, early): (u64, std::time::Duration), kind: CallKind) -> v1::Error {
    let reason =
        format!("this namespace may send {rate} requests a second to each member: `tenure namespace` can change this");
    let retry_after_ms = early.as_millis() as u64 + 1;
    let mut e = v1::Error { retry_after_ms, ..error("RATE_LIMITED", reason, kind) };
    add_fact(&mut e, "limit", rate);
    e
}

impl From<StreamPermitError> for Box<v1::Error> {
    fn from(refused: StreamPermitError) -> Self {
        Self::new(match refused {
            StreamPermitError::Memory(spent) => self::budget_exceeded(&spent, CallKind::Read),
            StreamPermitError::Streams(full) => too_many_streams(full),
        })
    }
}

/// The error for a caller with too many open watches, streams and long polls.
fn too_many_streams(WatchLimitExceeded { limit, own }: WatchLimitExceeded) -> v1::Error {
    let reason = match own {
        0 => {
            format!("this member has {limit} open watches, streams and long polls: --max-watch-streams allows no more")
        }
        _ => format!(
            "you have {own} of the {limit} open watches, streams and long polls that --max-watch-streams allows, and \
             no client may have more than are free: close some"
        ),
    };
    let mut e = error("RATE_LIMITED", reason, CallKind::Read);
    add_fact(&mut e, "limit", limit);
    add_fact(&mut e, "flag", "--max-watch-streams");
    e
}

/// The error for a connection that has exceeded its memory budget.
pub(crate) fn budget_exceeded(budget_exceeded: &BudgetExceeded, kind: CallKind) -> v1::Error {
    let mut e = error("RATE_LIMITED", budget_exceeded.to_string(), kind);
    add_fact(&mut e, "limit", budget_exceeded.limit);
    add_fact(&mut e, "flag", "--memory-buffer-limit");
    e
}

/// The native error for a rejection. `stamp` is the current log time, for the ages in its facts.
pub(crate) fn native_rejection(rejection: &Rejection, kind: CallKind, stamp: LogTime) -> v1::Error {
    let mut e = error(code_of(rejection), rejection.to_string(), kind);
    match rejection {
        Rejection::At { position, reason } => {
            e = native_rejection(reason, kind, stamp);
            add_fact(&mut e, "op", position);
        }
        Rejection::KeyConflict { current, value_size } => {
            add_fact(&mut e, "name", text(current.name()));
            add_fact(&mut e, "version", current.meta().version);
            e.current = Some(v1::Record { size: *value_size, ..record(current) });
        }
        Rejection::EmptyKey => add_fact(&mut e, "field", "key"),
        Rejection::TooManyOps { max, .. } => {
            add_fact(&mut e, "limit", max);
            add_fact(&mut e, "flag", "--max-txn-ops");
        }
        Rejection::Compacted { lowest } => add_fact(&mut e, "compact_revision", lowest),
        Rejection::FutureRevision { current } => add_fact(&mut e, "revision", current),
        Rejection::SessionNotFound { session }
        | Rejection::SessionExists { session }
        | Rejection::SessionExpired { session } => add_fact(&mut e, "session", session),
        Rejection::Quota { limit, .. } | Rejection::RateLimited { limit, .. } => add_fact(&mut e, "limit", limit),
        Rejection::Held { name, holder, waiters } => {
            add_fact(&mut e, "name", text(name));
            add_fact(&mut e, "waiters", waiters);
            describe_holder(&mut e, holder, stamp);
        }
        Rejection::TimeoutWaiting { name, waited_ms, holder } => {
            add_fact(&mut e, "name", text(name));
            add_fact(&mut e, "waited_ms", waited_ms);
            holder.iter().for_each(|holder| describe_holder(&mut e, holder, stamp));
        }
        Rejection::Cancelled { name } => add_fact(&mut e, "name", text(name)),
        Rejection::Deadlock { name, holder } => {
            add_fact(&mut e, "name", text(name));
            describe_holder(&mut e, holder, stamp);
        }
        Rejection::Fenced { name, presented, newest, holder } => {
            add_fact(&mut e, "name", text(name));
            add_fact(&mut e, "presented", presented);
            add_fact(&mut e, "newest", newest);
            holder.iter().for_each(|holder| describe_holder(&mut e, holder, stamp));
        }
        Rejection::NotFound { name, .. } => add_fact(&mut e, "name", text(name)),
        Rejection::MemberExists { id, name, peer, .. } => {
            add_fact(&mut e, "member", format!("{:016x}", id.0));
            add_fact(&mut e, "name", name);
            add_fact(&mut e, "peer", peer);
        }
        Rejection::MemberRemoved { id } | Rejection::OtherStorage { id } => {
            add_fact(&mut e, "member", format!("{:016x}", id.0));
        }
        Rejection::RolledBack { id, boots, recorded } => {
            add_fact(&mut e, "member", format!("{:016x}", id.0));
            add_fact(&mut e, "boots", boots);
            add_fact(&mut e, "recorded", recorded);
        }
        Rejection::Refused(refusal) => {
            refusal.facts.iter().for_each(|(name, value)| add_fact(&mut e, name, value));
            if refusal.retry_after_ms > 0 {
                e.retry_after_ms = refusal.retry_after_ms;
            }
            if rejection.is_outcome_unknown() && kind == CallKind::Change {
                e.outcome = v1::Outcome::Unknown.into();
            }
            if refusal.code == RuleErrorCode::ResultNotRetained {
                e.outcome = v1::Outcome::Applied.into();
                add_fact(&mut e, "result_not_retained", true);
            }
        }
        Rejection::DuplicateKey
        | Rejection::KeyNotFound
        | Rejection::Mismatch
        | Rejection::Invalid { .. }
        | Rejection::NotYetSupported { .. } => {}
    }
    e
}

fn describe_holder(e: &mut v1::Error, holder: &Holder, stamp: LogTime) {
    add_fact(e, "token", holder.token);
    add_fact(e, "holder_session", holder.session);
    let owner = if holder.owner.is_empty() { holder.session.to_string() } else { text(&holder.owner) };
    add_fact(e, "holder", owner);
    add_fact(e, "since_ms", stamp.0.saturating_sub(holder.since.0));
}

/// The native error for a failure. The outcome of a change is only unknown if its response was
/// lost.
pub(crate) fn native_failure(failure: &RequestError, kind: CallKind) -> v1::Error {
    match failure {
        RequestError::Overloaded | RequestError::Refused(AdmissionError::Overloaded) => {
            error("RATE_LIMITED", "this member has too many waiting requests: try again later".to_owned(), kind)
        }
        RequestError::Stopping | RequestError::Refused(AdmissionError::Stopping) => {
            error("NO_QUORUM", "this member is stopping".to_owned(), kind)
        }
        RequestError::Unknown => {
            let mut e =
                error("NO_QUORUM", "the response was lost: the call may or may not have taken effect".to_owned(), kind);
            if kind == CallKind::Change {
                e.outcome = v1::Outcome::Unknown.into();
            }
            e
        }
        RequestError::Refused(AdmissionError::NoQuorum) => {
            error("NO_QUORUM", "this member knows no leader with a majority".to_owned(), kind)
        }
        RequestError::Refused(AdmissionError::Memory(overload)) => {
            let reason =
                format!("the state is full ({overload}, --memory-hard-limit); deleting and releasing still work");
            let mut e = error("QUOTA", reason, kind);
            add_fact(&mut e, "limit", overload.limit);
            add_fact(&mut e, "flag", "--memory-hard-limit");
            e
        }
        RequestError::Denied(refusal) => native_rejection(&(**refusal).clone().into(), kind, LogTime(0)),
        // The facts of such a rejection contain no ages, so the log time is irrelevant.
        RequestError::Refused(AdmissionError::TooExpensive(rejection)) => native_rejection(rejection, kind, LogTime(0)),
        RequestError::Refused(AdmissionError::DiskFull) => {
            let mut e =
                error("QUOTA", "the disk of this member is full; deleting and releasing still work".to_owned(), kind);
            add_fact(&mut e, "flag", "--disk-reserve");
            e
        }
        RequestError::Refused(refusal @ AdmissionError::NotYet { .. }) => error("INVALID", refusal.to_string(), kind),
        RequestError::Refused(refusal @ AdmissionError::TooLarge { .. }) => {
            let mut e = error("TOO_LARGE", refusal.to_string(), kind);
            add_fact(&mut e, "flag", "--max-request-bytes");
            e
        }
    }
}

/// The error for an invalid field of a request.
pub(crate) fn invalid(field: &str, reason: impl Into<String>) -> v1::Error {
    let mut e = error("INVALID", reason.into(), CallKind::Change);
    add_fact(&mut e, "field", field);
    e
}

/// The error for a request that is too large.
pub(crate) fn too_large(len: usize, max: usize) -> v1::Error {
    let mut e = error("TOO_LARGE", format!("the request has {len} bytes, at most {max} are allowed"), CallKind::Change);
    add_fact(&mut e, "limit", max);
    add_fact(&mut e, "flag", "--max-request-bytes");
    e
}

/// The error for a request whose response would be too large.
pub(crate) fn too_many(reason: String, limit: usize) -> v1::Error {
    let mut e = error("TOO_LARGE", reason, CallKind::Read);
    add_fact(&mut e, "limit", limit);
    e
}

/// A NOT_FOUND error. `facts` identify the missing object.
pub(crate) fn not_found(message: &str, facts: &[(&str, String)]) -> v1::Error {
    let mut e = error("NOT_FOUND", message.to_owned(), CallKind::Read);
    facts.iter().for_each(|(name, value)| add_fact(&mut e, name, value));
    e
}

/// The error for a session that has ended. A newer session may have reused its id.
pub(crate) fn session_expired(session: u64) -> v1::Error {
    let mut e = error("SESSION_EXPIRED", format!("session {session} has ended"), CallKind::Change);
    add_fact(&mut e, "session", session);
    e
}

/// The error for a failed expectation. `current` is the current record of the key.
pub(crate) fn conflict(current: Option<v1::Record>) -> v1::Error {
    let message = match &current {
        Some(record) => format!(
            "the key is not as expected: it is at version {}, changed at {}",
            record.version, record.mod_revision
        ),
        None => "the key is not as expected: it does not exist".to_owned(),
    };
    v1::Error { current, ..error("CONFLICT", message, CallKind::Change) }
}

/// The error for the retry of a call that had a conflict, if the conflicting record was not
/// retained.
pub(crate) fn conflict_not_retained() -> v1::Error {
    let reason = "the key was not as expected when this request was first sent: read it again";
    error("CONFLICT", reason.to_owned(), CallKind::Change)
}

/// The error for the retry of a call that succeeded, if its response was not retained.
pub(crate) fn not_retained() -> v1::Error {
    let reason =
        "this call was carried out before, but its response was not kept: it was too large, or memory was short";
    let mut e = error("TOO_LARGE", reason.to_owned(), CallKind::Change);
    e.outcome = v1::Outcome::Applied.into();
    add_fact(&mut e, "result_not_retained", true);
    e
}

/// The error for a call that was executed, but whose response was dropped because too many large
/// responses are being built.
pub(crate) fn response_not_built() -> v1::Error {
    let mut e = error("RATE_LIMITED", crate::call::response_not_sent().message, CallKind::Change);
    e.outcome = v1::Outcome::Applied.into();
    e.retryable = false;
    e
}

/// The gRPC status for a native error, which is also its only detail.
pub(crate) fn native_status(error: v1::Error) -> Status {
    let code = native_code(&error.code);
    let shorter = (error.encoded_len() > ERROR_BYTES_MAX).then(|| shortened(error.clone()));
    let sent = shorter.as_ref().unwrap_or(&error);
    let (message, details) = (sent.message.clone(), details(code, sent));
    Status { code, message, details, problem: Some(Box::new(error)) }
}

fn shortened(mut error: v1::Error) -> v1::Error {
    let text = &error.message;
    if text.len() > 2 * MESSAGE_ENDS {
        let (begin, end) = (text.floor_char_boundary(MESSAGE_ENDS), text.ceil_char_boundary(text.len() - MESSAGE_ENDS));
        error.message = format!("{}...{}", &text[..begin], &text[end..]);
    }
    if error.encoded_len() > ERROR_BYTES_MAX {
        error.current.iter_mut().filter(|current| current.size.is_none()).for_each(omit_value);
    }
    error
}

/// An encoded `google.rpc.Status` with `error` packed into its details.
fn details(code: Code, error: &v1::Error) -> Bytes {
    let mut any = BytesMut::new();
    encode::put_bytes(&mut any, 1, b"type.googleapis.com/tenure.v1.Error");
    encode::put_bytes(&mut any, 2, &error.encode_to_vec());
    let mut status = BytesMut::with_capacity(any.len() + error.message.len() + 16);
    encode::put_number(&mut status, 1, u64::from(code.number()));
    encode::put_bytes(&mut status, 2, error.message.as_bytes());
    encode::put_message_head(&mut status, 3, any.len());
    status.put_slice(&any);
    status.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenure_machine::{Revision, SessionId};

    #[test]
    fn etcd_texts() {
        let check = |rejection: Rejection, code: Code, text: &str| {
            let status = etcd_rejection(&rejection);
            assert_eq!((status.code, status.message.as_str()), (code, text));
        };
        check(
            Rejection::Compacted { lowest: Revision(9) },
            Code::OutOfRange,
            "etcdserver: mvcc: required revision has been compacted",
        );
        let session = SessionId(4);
        check(Rejection::SessionNotFound { session }, Code::NotFound, "etcdserver: requested lease not found");
        check(Rejection::DuplicateKey, Code::InvalidArgument, "etcdserver: duplicate key given in txn request");
    }

    #[test]
    fn a_refusal_explains_its_cause() {
        let holder =
            Holder { token: Revision(12), session: SessionId(5), owner: b"me".as_slice().into(), since: LogTime(100) };
        let held = Rejection::Held { name: "büro's".as_bytes().into(), holder, waiters: 2 };
        let error = native_rejection(&held, CallKind::Change, LogTime(350));
        assert_eq!(error.code, "HELD");
        assert!(error.message.starts_with("lock `büro's` is held"), "{}", error.message);
        assert!(error.retryable);
        assert_eq!(error.outcome, i32::from(v1::Outcome::NotApplied));
        let facts: Vec<_> = error.facts.iter().map(|(k, v)| format!("{k}={v}")).collect();
        assert_eq!(facts.join(" "), "holder=me holder_session=5 name=büro's since_ms=250 token=12 waiters=2");
        let status = native_status(error);
        assert_eq!(status.code, Code::Aborted);
        assert!(!status.details.is_empty());
    }

    /// Even a large error must fit into the headers that clients accept.
    #[test]
    fn a_status_is_short() {
        let current = v1::Record { value: "v".repeat(100_000), mod_revision: 7, ..Default::default() };
        let status = native_status(conflict(Some(current)));
        assert!(status.details.len() < 1_000);
        assert_eq!(status.problem.unwrap().current.unwrap().value.len(), 100_000);
        let status = native_status(invalid("name", format!("`{}` is invalid", "ü".repeat(2_000))));
        assert!(status.message.ends_with("ü` is invalid") && status.details.len() < 2_000, "{}", status.message);
    }

    #[test]
    fn every_code_has_its_grpc_code_and_retry_hint() {
        let table = include_str!("../../../../tests/errors.txt");
        let rows = table.lines().filter(|line| !line.starts_with('#')).map(|line| line.split_whitespace().collect());
        let mut codes = Vec::new();
        for row in rows {
            let row: Vec<&'static str> = row;
            let [code, grpc, _, later, _, _, retryable] = row[..] else { panic!("a row of the table: {row:?}") };
            let error = error(code, String::new(), CallKind::Change);
            assert_eq!(native_code(code).name(), grpc, "{code}");
            assert_eq!((error.retryable, error.retry_after_ms > 0), (retryable == "yes", later == "yes"), "{code}");
            codes.push(code);
        }
        // All codes of the state machine are in the table.
        let refusals = [
            RuleErrorCode::Conflict,
            RuleErrorCode::Held,
            RuleErrorCode::TimeoutWaiting,
            RuleErrorCode::Cancelled,
            RuleErrorCode::Deadlock,
            RuleErrorCode::Fenced,
            RuleErrorCode::SessionExpired,
            RuleErrorCode::InFlight,
            RuleErrorCode::Mismatch,
            RuleErrorCode::NeedsReconcile,
            RuleErrorCode::Compacted,
            RuleErrorCode::TooLarge,
            RuleErrorCode::Quota,
            RuleErrorCode::RateLimited,
            RuleErrorCode::NotFound,
            RuleErrorCode::Invalid,
            RuleErrorCode::Duplicate,
            RuleErrorCode::ResultNotRetained,
            RuleErrorCode::Denied,
            RuleErrorCode::Unauthenticated,
        ];
        for refusal in refusals {
            assert!(codes.contains(&code_of_refusal(refusal)), "{refusal:?}");
        }
        assert_eq!(codes.len(), 21);
    }

    #[test]
    fn only_a_lost_response_has_an_unknown_outcome() {
        assert_eq!(native_failure(&RequestError::Unknown, CallKind::Change).outcome, i32::from(v1::Outcome::Unknown));
        assert_eq!(
            native_failure(&RequestError::Overloaded, CallKind::Change).outcome,
            i32::from(v1::Outcome::NotApplied)
        );
        assert_eq!(native_failure(&RequestError::Unknown, CallKind::Read).outcome, i32::from(v1::Outcome::None));
    }
}
