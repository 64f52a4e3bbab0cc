//! The status with which a call fails.

use std::fmt;

use bytes::Bytes;
use tenure_wire::tenure::v1;

use crate::limits::memory_budget::BudgetExceeded;
use crate::limits::request_budget::LimitExceeded;
use crate::limits::send_backlog::ResponsePermitError;

/// The gRPC codes, with their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Code {
    Ok = 0,
    Cancelled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

impl Code {
    pub const ALL: [Self; 17] = [
        Self::Ok,
        Self::Cancelled,
        Self::Unknown,
        Self::InvalidArgument,
        Self::DeadlineExceeded,
        Self::NotFound,
        Self::AlreadyExists,
        Self::PermissionDenied,
        Self::ResourceExhausted,
        Self::FailedPrecondition,
        Self::Aborted,
        Self::OutOfRange,
        Self::Unimplemented,
        Self::Internal,
        Self::Unavailable,
        Self::DataLoss,
        Self::Unauthenticated,
    ];

    pub fn number(self) -> u8 {
        self as u8
    }

    /// The value of the `grpc-status` header.
    pub fn header(self) -> http::HeaderValue {
        const TEXTS: [&str; 17] = [
            "0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15",
            "16",
        ];
        http::HeaderValue::from_static(TEXTS[self as usize])
    }

    /// The name that Go's `codes.Code` prints, which is also the label of
    /// `grpc_server_handled_total`.
    pub fn name(self) -> &'static str {
        const NAMES: [&str; 17] = [
            "OK",
            "Canceled",
            "Unknown",
            "InvalidArgument",
            "DeadlineExceeded",
            "NotFound",
            "AlreadyExists",
            "PermissionDenied",
            "ResourceExhausted",
            "FailedPrecondition",
            "Aborted",
            "OutOfRange",
            "Unimplemented",
            "Internal",
            "Unavailable",
            "DataLoss",
            "Unauthenticated",
        ];
        NAMES[self as usize]
    }

    /// The HTTP status that gRPC's JSON mapping gives a code.
    pub fn http(self) -> http::StatusCode {
        match self {
            Self::Ok => http::StatusCode::OK,
            // Proxies use 499 for "the client closed the request". The number is always valid.
            Self::Cancelled => {
                http::StatusCode::from_u16(499).unwrap_or(http::StatusCode::BAD_REQUEST)
            }
            Self::InvalidArgument | Self::FailedPrecondition | Self::OutOfRange => {
                http::StatusCode::BAD_REQUEST
            }
            Self::DeadlineExceeded => http::StatusCode::GATEWAY_TIMEOUT,
            Self::NotFound => http::StatusCode::NOT_FOUND,
            Self::AlreadyExists | Self::Aborted => http::StatusCode::CONFLICT,
            Self::PermissionDenied => http::StatusCode::FORBIDDEN,
            Self::ResourceExhausted => http::StatusCode::TOO_MANY_REQUESTS,
            Self::Unimplemented => http::StatusCode::NOT_IMPLEMENTED,
            Self::Unavailable => http::StatusCode::SERVICE_UNAVAILABLE,
            Self::Unauthenticated => http::StatusCode::UNAUTHORIZED,
            Self::Unknown | Self::Internal | Self::DataLoss => {
                http::StatusCode::INTERNAL_SERVER_ERROR
            }
        }
    }
}

/// Why a call failed, for all protocols.
#[derive(Clone, Debug, PartialEq)]
pub struct Status {
    pub code: Code,
    pub message: String,
    /// An encoded `google.rpc.Status` for `grpc-status-details-bin`, or empty.
    pub details: Bytes,
    /// The native error, for problem+json. Boxed, because most statuses have none.
    pub problem: Option<Box<v1::Error>>,
}

impl Status {
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), details: Bytes::new(), problem: None }
    }

    /// The status for a response that exceeds the memory budget. A write has already taken effect,
    /// so it is reported as `Unknown` rather than as rejected.
    pub fn no_memory_for_response(exceeded: BudgetExceeded, is_read: bool) -> Self {
        if is_read {
            return exceeded.into();
        }
        Self::new(
            Code::Unknown,
            format!("the request was carried out, but its response cannot be sent: {exceeded}"),
        )
    }

    pub fn invalid_argument(message: impl Into<String>) -> Self {
        Self::new(Code::InvalidArgument, message)
    }

    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(Code::NotFound, message)
    }

    pub fn unimplemented(message: impl Into<String>) -> Self {
        Self::new(Code::Unimplemented, message)
    }

    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(Code::Unavailable, message)
    }

    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(Code::Internal, message)
    }

    /// The request cannot be decoded as the message of its method.
    ///
    /// A field of the wrong wire type is refused. Go's decoder treats it as an unknown field, and
    /// the call usually fails with the same code, because a value is then missing.
    pub fn undecodable(error: &prost::DecodeError) -> Self {
        let text = error.to_string();
        let code =
            if text.contains("invalid wire type") { Code::InvalidArgument } else { Code::Internal };
        Self::new(code, format!("grpc: error unmarshalling request: {text}"))
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code.name(), self.message)
    }
}

impl std::error::Error for Status {}

/// Reports that the caller has exceeded its memory budget.
impl From<BudgetExceeded> for Status {
    fn from(exceeded: BudgetExceeded) -> Self {
        Self::new(Code::ResourceExhausted, exceeded.to_string())
    }
}

impl From<LimitExceeded> for Status {
    fn from(exceeded: LimitExceeded) -> Self {
        Self::new(Code::ResourceExhausted, exceeded.to_string())
    }
}

impl From<ResponsePermitError> for Status {
    fn from(refused: ResponsePermitError) -> Self {
        Self::new(Code::ResourceExhausted, refused.to_string())
    }
}

/// The error for a call that was executed, but whose response was dropped because too many large
/// responses are in flight.
pub fn response_not_sent() -> Status {
    let reason = "the call was carried out, but its response was not sent: there are too many \
        large responses at once";
    Status::new(Code::Unknown, reason)
}
