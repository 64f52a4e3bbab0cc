//! The errors of the native API. Only this module builds them.
//!
//! An error has a code from the table in `errors.proto` and the facts behind the decision. It also
//! states whether a retry can help, and whether the call took effect.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message as _;
use tenure_machine::{Holder, LogTime, Rejection, RuleErrorCode};
use tenure_replica::AdmissionError;
use tenure_runtime::auth::AuthError;
use tenure_runtime::call::{Code, Status};
use tenure_runtime::context::StreamPermitError;
use tenure_runtime::driver::handle::RequestError;
use tenure_runtime::error_codes::{code_of, grpc_code};
use tenure_runtime::limits::memory_budget::BudgetExceeded;
use tenure_runtime::limits::request_budget::LimitExceeded;
use tenure_runtime::limits::watch_slots::WatchLimitExceeded;
use tenure_runtime::protobuf;
use tenure_wire::tenure::v1;

use crate::kv::omit_value;
use crate::{record, text};

/// The maximum size of a native error in the response headers, where it appears twice, encoded.
/// Some clients reject headers above 8 KiB, and then see neither the error code nor its details.
const ERROR_BYTES_MAX: usize = 3 << 10;
/// How many bytes are kept at each end of a truncated error message. The middle is usually a long
/// name, which is also in the error's `facts`.
const MESSAGE_ENDS: usize = 400;

/// The native error for a caller that failed authentication.
pub fn from_auth_error(auth_error: AuthError) -> v1::Error {
    let with_code = |code| error(code, auth_error.message().to_owned(), CallKind::Change);
    match auth_error {
        AuthError::RemoteCaller | AuthError::Token | AuthError::Password => {
            with_code("UNAUTHENTICATED")
        }
        AuthError::Busy => v1::Error { retry_after_ms: 2_000, ..with_code("RATE_LIMITED") },
        AuthError::NoSigner => with_code("CONFLICT"),
        // The log's clock is only needed to compute ages in error details. This error reports no
        // ages.
        AuthError::Refused(rule_error) => {
            from_rejection(&rule_error.into(), CallKind::Change, LogTime(0))
        }
        AuthError::Failed(failure) => from_request_error(&failure, CallKind::Read),
    }
}

/// The error for a login while access control is off.
pub(crate) fn no_users() -> v1::Error {
    let reason = "access control is off, so no login is needed: `tenure access enable` turns it on";
    error("CONFLICT", reason.to_owned(), CallKind::Change)
}

/// Sets the outcome of a failed write to "not applied" if no outcome is set yet, as when the error
/// comes from a read that preceded the write.
pub(crate) fn with_change_outcome(mut error: v1::Error) -> v1::Error {
    if error.outcome() == v1::Outcome::None {
        error.outcome = v1::Outcome::NotApplied.into();
    }
    error
}

/// Applies [`with_change_outcome`] to a gRPC status.
pub(crate) fn change_status(status: Status) -> Status {
    match status.problem {
        Some(problem) if problem.outcome() == v1::Outcome::None => {
            to_status(with_change_outcome(*problem))
        }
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

/// Whether a retry may succeed, and how many milliseconds to wait before retrying.
fn retry(code: &str) -> (bool, u64) {
    match code {
        "HELD" | "TIMEOUT_WAITING" => (true, 500),
        "NO_QUORUM" | "STORE_UNAVAILABLE" | "RATE_LIMITED" | "IN_FLIGHT" => (true, 1000),
        "QUOTA" => (true, 5000),
        _ => (false, 0),
    }
}

fn error(code: &'static str, message: String, kind: CallKind) -> v1::Error {
    let (retryable, retry_after_ms) = retry(code);
    let outcome =
        if kind == CallKind::Change { v1::Outcome::NotApplied } else { v1::Outcome::None };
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

/// The error for a write that is refused because the mandatory audit log cannot be written.
pub fn unaudited(log: &str) -> v1::Error {
    let reason = format!(
        "the audit log {log} of this member cannot be written, so it accepts no changes: free \
         space on its disk, or use another member"
    );
    let mut e = error("QUOTA", reason, CallKind::Change);
    add_fact(&mut e, "flag", "--audit-required");
    e
}

/// The error for a namespace that has reached its rate limit.
pub(crate) fn rate_limited(
    (rate, retry_after): (u64, std::time::Duration),
    kind: CallKind,
) -> v1::Error {
    let reason = format!(
        "this namespace may send {rate} requests a second to each member: `tenure namespace` can \
         change this"
    );
    let retry_after_ms = retry_after.as_millis() as u64 + 1;
    let mut e = v1::Error { retry_after_ms, ..error("RATE_LIMITED", reason, kind) };
    add_fact(&mut e, "limit", rate);
    e
}

/// The error for a stream or long poll that would exceed a limit of this member.
pub(crate) fn no_stream_permit(refused: StreamPermitError) -> Box<v1::Error> {
    Box::new(match refused {
        StreamPermitError::Memory(exceeded) => budget_exceeded(&exceeded, CallKind::Read),
        StreamPermitError::Streams(exceeded) => too_many_streams(exceeded),
    })
}

/// The error for a caller with too many open watches, streams and long polls.
fn too_many_streams(WatchLimitExceeded { limit, own }: WatchLimitExceeded) -> v1::Error {
    let reason = match own {
        0 => {
            format!(
                "this member has {limit} open watches, streams and long polls: --max-watch-streams \
                 allows no more"
            )
        }
        _ => format!(
            "you have {own} of the {limit} open watches, streams and long polls that \
             --max-watch-streams allows, and no client may have more than are free: close some"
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

/// The error for a read that has exceeded its budget.
pub(crate) fn limit_exceeded(exceeded: LimitExceeded) -> Box<v1::Error> {
    Box::new(match exceeded {
        LimitExceeded::Memory(exceeded) => budget_exceeded(&exceeded, CallKind::Read),
        LimitExceeded::Time(_) => error("TOO_LARGE", exceeded.to_string(), CallKind::Read),
        LimitExceeded::Busy => error("RATE_LIMITED", exceeded.to_string(), CallKind::Read),
    })
}

/// The native error for a state machine rejection. `stamp` is the log's current time, used to
/// compute ages in the error details.
pub(crate) fn from_rejection(rejection: &Rejection, kind: CallKind, stamp: LogTime) -> v1::Error {
    let mut e = error(code_of(rejection), rejection.to_string(), kind);

    // Add the rejection's values as facts, so that clients need not parse the message.
    match rejection {
        Rejection::At { position, reason } => {
            e = from_rejection(reason, kind, stamp);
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
        Rejection::Quota { limit, .. } | Rejection::RateLimited { limit, .. } => {
            add_fact(&mut e, "limit", limit)
        }
        Rejection::Held { name, holder, waiters } => {
            add_fact(&mut e, "name", text(name));
            add_fact(&mut e, "waiters", waiters);
            describe_holder(&mut e, holder, stamp);
        }
        Rejection::TimeoutWaiting { name, waited_ms, holder } => {
            add_fact(&mut e, "name", text(name));
            add_fact(&mut e, "waited_ms", waited_ms);
            if let Some(holder) = holder {
                describe_holder(&mut e, holder, stamp);
            }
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
            if let Some(holder) = holder {
                describe_holder(&mut e, holder, stamp);
            }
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
        Rejection::Refused(rule_error) => {
            for (name, value) in &rule_error.facts {
                add_fact(&mut e, name, value);
            }
            if rule_error.retry_after_ms > 0 {
                e.retry_after_ms = rule_error.retry_after_ms;
            }

            // Two refusals do not mean that the call had no effect.
            if rejection.is_outcome_unknown() && kind == CallKind::Change {
                e.outcome = v1::Outcome::Unknown.into();
            }
            if rule_error.code == RuleErrorCode::ResultNotRetained {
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
    let owner =
        if holder.owner.is_empty() { holder.session.to_string() } else { text(&holder.owner) };
    add_fact(e, "holder", owner);
    add_fact(e, "since_ms", stamp.0.saturating_sub(holder.since.0));
}

/// Converts a request failure to a native error. A write's outcome is unknown only if its response
/// was lost.
pub(crate) fn from_request_error(failure: &RequestError, kind: CallKind) -> v1::Error {
    // Choose the code and, if a limit was reached, the server flag that sets it.
    let (code, flag) = match failure {
        // These two errors report no ages, so they need no log time.
        RequestError::Denied(rule_error) => {
            return from_rejection(&(**rule_error).clone().into(), kind, LogTime(0));
        }
        RequestError::Refused(AdmissionError::TooExpensive(rejection)) => {
            return from_rejection(rejection, kind, LogTime(0));
        }
        RequestError::Overloaded | RequestError::Refused(AdmissionError::Overloaded) => {
            ("RATE_LIMITED", None)
        }
        RequestError::Stopping
        | RequestError::Unknown
        | RequestError::Refused(
            AdmissionError::Stopping
            | AdmissionError::NoQuorum
            | AdmissionError::StatesDiffer
            | AdmissionError::AwaitingMembers
            | AdmissionError::ResultUnavailable,
        ) => ("NO_QUORUM", None),
        RequestError::Refused(AdmissionError::Memory(_)) => ("QUOTA", Some("--memory-hard-limit")),
        RequestError::Refused(AdmissionError::DiskFull | AdmissionError::DiskFullForRecords) => {
            ("QUOTA", Some("--disk-reserve"))
        }
        RequestError::Refused(AdmissionError::NotYet { .. }) => ("INVALID", None),
        RequestError::Refused(AdmissionError::TooLarge { .. }) => {
            ("TOO_LARGE", Some("--max-request-bytes"))
        }
    };

    let mut e = error(code, failure.to_string(), kind);
    if let Some(flag) = flag {
        add_fact(&mut e, "flag", flag);
    }
    match failure {
        RequestError::Unknown if kind == CallKind::Change => {
            e.outcome = v1::Outcome::Unknown.into()
        }
        RequestError::Refused(AdmissionError::Memory(overload)) => {
            add_fact(&mut e, "limit", overload.limit)
        }
        RequestError::Refused(AdmissionError::StatesDiffer) => {
            add_fact(&mut e, "cause", "states-differ")
        }
        _ => {}
    }
    e
}

/// The error for an invalid field of a request.
pub(crate) fn invalid(field: &str, reason: impl Into<String>) -> v1::Error {
    let mut e = error("INVALID", reason.into(), CallKind::Change);
    add_fact(&mut e, "field", field);
    e
}

/// The error for a request that is too large.
pub(crate) fn too_large(len: usize, max: usize) -> v1::Error {
    let mut e = error(
        "TOO_LARGE",
        format!("the request has {len} bytes, at most {max} are allowed"),
        CallKind::Change,
    );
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

/// The error for a conditional write whose `expect` condition failed. `current` is the key's
/// current record.
pub(crate) fn conflict(current: Option<v1::Record>) -> v1::Error {
    let message = match &current {
        Some(record) => format!(
            "the key does not meet the condition: it is at version {}, last changed at revision {}",
            record.version, record.mod_revision
        ),
        None => "the key does not meet the condition: it does not exist".to_owned(),
    };
    v1::Error { current, ..error("CONFLICT", message, CallKind::Change) }
}

/// The error for the retry of a call that had a conflict, if the conflicting record was not
/// retained.
pub(crate) fn conflict_not_retained() -> v1::Error {
    let reason =
        "the key did not meet the condition when this request was first sent: read it again";
    error("CONFLICT", reason.to_owned(), CallKind::Change)
}

/// The error for the retry of a call that succeeded, if its response was not retained.
pub(crate) fn not_retained() -> v1::Error {
    let reason = "this call was carried out, but its response was not kept: it was too large, \
        memory was short, or a stored result is lost";
    let mut e = error("TOO_LARGE", reason.to_owned(), CallKind::Change);
    e.outcome = v1::Outcome::Applied.into();
    add_fact(&mut e, "result_not_retained", true);
    e
}

/// The error for a call that was executed, but whose response was dropped because too many large
/// responses are being built.
pub(crate) fn response_not_built() -> v1::Error {
    let mut e =
        error("RATE_LIMITED", tenure_runtime::call::response_not_sent().message, CallKind::Change);
    e.outcome = v1::Outcome::Applied.into();
    e.retryable = false;
    e
}

/// Builds the gRPC status for a native error, with the error attached as the only status detail.
pub fn to_status(error: v1::Error) -> Status {
    let code = grpc_code(&error.code);
    let shorter = (error.encoded_len() > ERROR_BYTES_MAX).then(|| shortened(error.clone()));
    let sent = shorter.as_ref().unwrap_or(&error);
    let message = sent.message.clone();
    let details = details(code, sent);
    Status { code, message, details, problem: Some(Box::new(error)) }
}

fn shortened(mut error: v1::Error) -> v1::Error {
    let text = &error.message;
    if text.len() > 2 * MESSAGE_ENDS {
        let begin = text.floor_char_boundary(MESSAGE_ENDS);
        let end = text.ceil_char_boundary(text.len() - MESSAGE_ENDS);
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
    protobuf::put_bytes(&mut any, 1, b"type.googleapis.com/tenure.v1.Error");
    protobuf::put_bytes(&mut any, 2, &error.encode_to_vec());
    let mut status = BytesMut::with_capacity(any.len() + error.message.len() + 16);
    protobuf::put_number(&mut status, 1, u64::from(code.number()));
    protobuf::put_bytes(&mut status, 2, error.message.as_bytes());
    protobuf::put_message_head(&mut status, 3, any.len());
    status.put_slice(&any);
    status.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenure_machine::{Revision, SessionId};
    use tenure_runtime::error_codes::code_of_rule_error;

    #[test]
    fn a_refusal_explains_its_cause() {
        let holder = Holder {
            token: Revision(12),
            session: SessionId(5),
            owner: b"me".as_slice().into(),
            since: LogTime(100),
        };
        let held = Rejection::Held { name: "büro's".as_bytes().into(), holder, waiters: 2 };
        let error = from_rejection(&held, CallKind::Change, LogTime(350));
        assert_eq!(error.code, "HELD");
        assert!(error.message.starts_with("lock `büro's` is held"), "{}", error.message);
        assert!(error.retryable);
        assert_eq!(error.outcome, i32::from(v1::Outcome::NotApplied));
        let facts: Vec<_> = error.facts.iter().map(|(k, v)| format!("{k}={v}")).collect();
        assert_eq!(
            facts.join(" "),
            "holder=me holder_session=5 name=büro's since_ms=250 token=12 waiters=2"
        );
        let status = to_status(error);
        assert_eq!(status.code, Code::Aborted);
        assert!(!status.details.is_empty());
    }

    /// Even a large error must fit into the headers that clients accept.
    #[test]
    fn a_status_is_short() {
        let current =
            v1::Record { value: "v".repeat(100_000), mod_revision: 7, ..Default::default() };
        let status = to_status(conflict(Some(current)));
        assert!(status.details.len() < 1_000);
        assert_eq!(status.problem.unwrap().current.unwrap().value.len(), 100_000);
        let status = to_status(invalid("name", format!("`{}` is invalid", "ü".repeat(2_000))));
        assert!(
            status.message.ends_with("ü` is invalid") && status.details.len() < 2_000,
            "{}",
            status.message
        );
    }

    #[test]
    fn every_code_has_its_grpc_code_and_retry_hint() {
        let table = include_str!("../../../tests/clients/errors.txt");
        let rows = table
            .lines()
            .filter(|line| !line.starts_with('#'))
            .map(|line| line.split_whitespace().collect());
        let mut codes = Vec::new();
        for row in rows {
            let row: Vec<&'static str> = row;
            let [code, grpc, _, later, _, _, retryable] = row[..] else {
                panic!("a row of the table: {row:?}")
            };
            let error = error(code, String::new(), CallKind::Change);
            assert_eq!(grpc_code(code).name(), grpc, "{code}");
            assert_eq!(
                (error.retryable, error.retry_after_ms > 0),
                (retryable == "yes", later == "yes"),
                "{code}"
            );
            codes.push(code);
        }
        // Every state machine error code is in the table of native error codes.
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
            RuleErrorCode::StoreUnavailable,
            RuleErrorCode::Denied,
            RuleErrorCode::Unauthenticated,
        ];
        for rule_error in refusals {
            assert!(codes.contains(&code_of_rule_error(rule_error)), "{rule_error:?}");
        }
        assert_eq!(codes.len(), 22);
    }

    #[test]
    fn only_a_lost_response_has_an_unknown_outcome() {
        assert_eq!(
            from_request_error(&RequestError::Unknown, CallKind::Change).outcome,
            i32::from(v1::Outcome::Unknown)
        );
        assert_eq!(
            from_request_error(&RequestError::Overloaded, CallKind::Change).outcome,
            i32::from(v1::Outcome::NotApplied)
        );
        assert_eq!(
            from_request_error(&RequestError::Unknown, CallKind::Read).outcome,
            i32::from(v1::Outcome::None)
        );
    }
}
