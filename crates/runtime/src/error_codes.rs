//! The stable error codes of `errors.proto`: the code of each rejection, and its gRPC code.
//!
//! The native API reports both. The etcd API uses the gRPC code where etcd has no error of its own.

use tenure_machine::{Rejection, RuleErrorCode};

use crate::call::Code;

/// The stable code of a rejection.
pub fn code_of(rejection: &Rejection) -> &'static str {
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
        Rejection::MemberExists { .. }
        | Rejection::OtherStorage { .. }
        | Rejection::RolledBack { .. } => "CONFLICT",
        Rejection::KeyConflict { .. } => "CONFLICT",
        Rejection::MemberRemoved { .. } => "NOT_FOUND",
        Rejection::Refused(refusal) => code_of_rule_error(refusal.code),
        Rejection::At { reason, .. } => code_of(reason),
    }
}

pub fn code_of_rule_error(code: RuleErrorCode) -> &'static str {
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
        // To a client, all of these mean that the record of a key is out of reach for now.
        RuleErrorCode::StoreUnavailable
        | RuleErrorCode::RolledBack
        | RuleErrorCode::AwaitingResume
        | RuleErrorCode::AwaitingBackups => "STORE_UNAVAILABLE",
        RuleErrorCode::Denied => "DENIED",
        RuleErrorCode::Unauthenticated => "UNAUTHENTICATED",
    }
}

/// Maps a native API error code to its gRPC code, following the table in `errors.proto`.
pub fn grpc_code(code: &str) -> Code {
    match code {
        "CONFLICT" | "FENCED" | "NEEDS_RECONCILE" | "RESULT_NOT_RETAINED" => {
            Code::FailedPrecondition
        }
        "HELD" | "DEADLOCK" | "IN_FLIGHT" => Code::Aborted,
        "TIMEOUT_WAITING" => Code::DeadlineExceeded,
        "SESSION_EXPIRED" | "NOT_FOUND" => Code::NotFound,
        "COMPACTED" => Code::OutOfRange,
        "QUOTA" | "RATE_LIMITED" => Code::ResourceExhausted,
        "NO_QUORUM" | "STORE_UNAVAILABLE" => Code::Unavailable,
        "UNAUTHENTICATED" => Code::Unauthenticated,
        "DENIED" => Code::PermissionDenied,
        "CANCELLED" => Code::Cancelled,
        "DUPLICATE" => Code::AlreadyExists,
        _ => Code::InvalidArgument,
    }
}
