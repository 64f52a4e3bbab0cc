//! The errors of the etcd API.
//!
//! They have the exact codes and messages of etcd 3.7, because its clients compare both.

use tenure_machine::{Rejection, RuleErrorCode};
use tenure_replica::AdmissionError;
use tenure_runtime::auth::AuthError;
use tenure_runtime::call::{Code, Status};
use tenure_runtime::driver::handle::RequestError;
use tenure_runtime::error_codes::{code_of, grpc_code};

/// An etcd error: its gRPC code and message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EtcdError(pub(crate) Code, pub(crate) &'static str);

impl From<EtcdError> for Status {
    fn from(EtcdError(code, text): EtcdError) -> Self {
        Self::new(code, text)
    }
}

macro_rules! etcd_errors {
    ($($name:ident = $code:ident, $text:literal;)*) => {
        $(pub const $name: EtcdError = EtcdError(Code::$code, concat!("etcdserver: ", $text));)*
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
    CORRUPT = DataLoss, "etcdserver: corrupt cluster";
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

/// The etcd error for a state machine rejection. If etcd has no equivalent, uses Tenure's message
/// and the closest code.
pub(crate) fn from_rejection(rejection: &Rejection) -> Status {
    let error = match rejection.cause() {
        Rejection::EmptyKey => EMPTY_KEY,
        Rejection::DuplicateKey => DUPLICATE_KEY,
        Rejection::TooManyOps { .. } => TOO_MANY_OPS,
        Rejection::KeyNotFound => KEY_NOT_FOUND,
        Rejection::Compacted { .. } => COMPACTED,
        Rejection::FutureRevision { .. } => FUTURE_REVISION,
        Rejection::SessionNotFound { .. } | Rejection::SessionExpired { .. } => LEASE_NOT_FOUND,
        Rejection::SessionExists { .. } => LEASE_EXISTS,
        Rejection::NotFound { subject: "member", .. } | Rejection::MemberRemoved { .. } => {
            MEMBER_NOT_FOUND
        }
        Rejection::Refused(refusal) if is_denial(refusal) => return from_denial(refusal),
        Rejection::Refused(refusal) if refusal.code == RuleErrorCode::Quota => NO_SPACE,
        // The transaction is too expensive. etcd has no message for this, but its clients handle
        // the code.
        Rejection::Refused(refusal) if refusal.code == RuleErrorCode::TooLarge => {
            return Status::new(Code::ResourceExhausted, format!("etcdserver: {}", refusal.reason));
        }
        other => return Status::new(grpc_code(code_of(other)), format!("etcdserver: {other}")),
    };
    error.into()
}

fn is_denial(refusal: &tenure_machine::RuleError) -> bool {
    matches!(refusal.code, RuleErrorCode::Denied | RuleErrorCode::Unauthenticated)
}

/// The etcd error for a caller that is not authenticated or lacks a permission.
pub(crate) fn from_denial(refusal: &tenure_machine::RuleError) -> Status {
    let has = |fact: &str| refusal.facts.iter().any(|(name, _)| **name == *fact);
    if has("login") {
        // This error makes etcd clients log in again.
        return INVALID_AUTH_TOKEN.into();
    }
    if has("protected_znodes") {
        // etcd has no such error, and no login would help.
        return Status::new(Code::PermissionDenied, refusal.reason.to_string());
    }
    if has("user") { PERMISSION_DENIED.into() } else { USER_EMPTY.into() }
}

/// The error of [`from_denial`] as the cancel reason of a watch. etcd sends the error as Go prints
/// it, and its clients compare the whole text.
pub(crate) fn watch_denial_reason(refusal: &tenure_machine::RuleError) -> String {
    let status = from_denial(refusal);
    format!("rpc error: code = {:?} desc = {}", status.code, status.message)
}

/// The etcd error for a caller that failed authentication.
pub(crate) fn from_auth_error(auth_error: AuthError) -> Status {
    match auth_error {
        AuthError::RemoteCaller => Status::new(Code::Unauthenticated, auth_error.message()),
        AuthError::Token => INVALID_AUTH_TOKEN.into(),
        AuthError::Password => AUTH_FAILED.into(),
        AuthError::Busy => TOO_MANY_REQUESTS.into(),
        // etcd returns this error without a gRPC code, so clients see Unknown.
        AuthError::NoSigner => {
            Status::new(Code::Unknown, "auth: token signing attempted with verify-only key")
        }
        AuthError::Refused(refusal) => from_denial(&refusal),
        AuthError::Failed(failure) => from_request_error(&failure),
    }
}

/// Converts a request failure to the matching etcd error.
pub fn from_request_error(failure: &RequestError) -> Status {
    let error = match failure {
        RequestError::Overloaded => TOO_MANY_REQUESTS,
        RequestError::Unknown => TIMEOUT,
        RequestError::Stopping => STOPPED,
        RequestError::Denied(refusal) => return from_denial(refusal),
        RequestError::Refused(refusal) => match refusal {
            AdmissionError::Overloaded => TOO_MANY_REQUESTS,
            AdmissionError::NoQuorum
            | AdmissionError::AwaitingMembers
            | AdmissionError::ResultUnavailable => NO_LEADER,
            AdmissionError::Memory(_)
            | AdmissionError::DiskFull
            | AdmissionError::DiskFullForRecords => NO_SPACE,
            AdmissionError::TooExpensive(rejection) => return from_rejection(rejection),
            AdmissionError::TooLarge { .. } => REQUEST_TOO_LARGE,
            // Unreachable in practice: even the oldest state machine cluster version supports all
            // etcd calls.
            AdmissionError::NotYet { .. } => UNKNOWN_METHOD,
            AdmissionError::StatesDiffer => CORRUPT,
            AdmissionError::Stopping => STOPPED,
        },
    };
    error.into()
}

/// Whether `status` reports a failed login. etcd uses the code InvalidArgument for these errors.
pub fn is_login_failure(status: &Status, is_identified: bool) -> bool {
    // An authenticated caller gets USER_EMPTY when it adds a user with an empty name.
    status.message == AUTH_FAILED.1 || (status.message == USER_EMPTY.1 && !is_identified)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenure_machine::{Revision, SessionId};

    #[test]
    fn etcd_texts() {
        let check = |rejection: Rejection, code: Code, text: &str| {
            let status = from_rejection(&rejection);
            assert_eq!((status.code, status.message.as_str()), (code, text));
        };
        check(
            Rejection::Compacted { lowest: Revision(9) },
            Code::OutOfRange,
            "etcdserver: mvcc: required revision has been compacted",
        );
        let session = SessionId(4);
        check(
            Rejection::SessionNotFound { session },
            Code::NotFound,
            "etcdserver: requested lease not found",
        );
        check(
            Rejection::DuplicateKey,
            Code::InvalidArgument,
            "etcdserver: duplicate key given in txn request",
        );
    }
}
