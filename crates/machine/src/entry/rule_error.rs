//! The errors of the native primitives, and validation helpers that many requests share.

use bytes::Bytes;

use crate::entry::coded::{coded_enum, coded_struct};

coded_enum! {
    /// The stable code of a `RuleError`.
    #[derive(Copy, Eq)]
    pub enum RuleErrorCode as "a refusal code" {
        Conflict = 1,
        Held = 2,
        TimeoutWaiting = 3,
        Cancelled = 4,
        Deadlock = 5,
        Fenced = 6,
        SessionExpired = 7,
        InFlight = 8,
        Mismatch = 9,
        NeedsReconcile = 10,
        Compacted = 11,
        TooLarge = 12,
        Quota = 13,
        RateLimited = 14,
        NotFound = 15,
        Invalid = 16,
        Duplicate = 17,
        ResultNotRetained = 18,
        /// The caller is authenticated, but lacks the permission.
        Denied = 19,
        /// The caller has not logged in, but must.
        Unauthenticated = 20,
        /// A key is not in memory, and there is no valid lookup in the record store.
        StoreUnavailable = 21,
        /// The cluster has lost writes that its backup has, so no key is known to be new.
        RolledBack = 22,
        /// The cluster has just started, and only its backups can show that it has lost nothing.
        AwaitingBackups = 23,
        /// The cluster was restored, and no operator has resumed it. Since cluster version 2.
        AwaitingResume = 24,
    }
}

coded_struct! {
    /// Why an operation of a native primitive was refused, with the values that led to the
    /// decision.
    pub struct RuleError as "a refusal" {
        pub code: RuleErrorCode,
        /// A human-readable message.
        pub reason: Box<str>,
        /// Name-value pairs, in the order in which they were added. Numbers are decimal.
        pub facts: Vec<(Box<str>, Box<str>)>,
        /// How long the client should wait before a retry; zero if unspecified.
        pub retry_after_ms: u64,
    }
}

impl RuleError {
    /// The flag that errors about the memory limit name.
    pub(crate) const MEMORY_FLAG: &str = "--memory-hard-limit";

    pub fn new(code: RuleErrorCode, reason: impl Into<Box<str>>) -> Self {
        Self { code, reason: reason.into(), facts: Vec::new(), retry_after_ms: 0 }
    }

    /// Whether the state as a whole has reached its memory limit, as opposed to a quota.
    pub fn is_memory_full(&self) -> bool {
        self.code == RuleErrorCode::Quota
            && self.facts.iter().any(|(_, value)| &**value == Self::MEMORY_FLAG)
    }

    /// An error for an invalid field of a request.
    pub fn invalid(field: &str, reason: impl Into<Box<str>>) -> Self {
        Self::new(RuleErrorCode::Invalid, reason).fact("field", field)
    }

    /// Puts `prefix` before the name of the invalid field.
    pub(crate) fn within(mut self, prefix: &str) -> Self {
        for (_, field) in self.facts.iter_mut().filter(|(name, _)| &**name == "field") {
            *field = format!("{prefix}{field}").into();
        }
        self
    }

    /// An error for an object that is not in the state that the caller expects.
    pub(crate) fn conflict(name: &str, reason: impl Into<Box<str>>) -> Self {
        Self::new(RuleErrorCode::Conflict, reason).fact("name", name)
    }

    pub fn not_found(subject: &str, name: &str) -> Self {
        Self::new(RuleErrorCode::NotFound, format!("{subject} `{name}` does not exist"))
            .fact("name", name)
    }

    /// Adds a name-value detail to the error. `errors.proto` defines the names.
    #[must_use]
    pub fn fact(mut self, name: &str, value: impl ToString) -> Self {
        self.facts.push((name.into(), value.to_string().into()));
        self
    }

    #[must_use]
    pub fn retry_after(mut self, ms: u64) -> Self {
        self.retry_after_ms = ms;
        self
    }
}

/// Returns an `Invalid` error for `field` unless `holds` is true.
pub(crate) fn ensure(holds: bool, field: &str, reason: &str) -> Result<(), RuleError> {
    if holds { Ok(()) } else { Err(RuleError::invalid(field, reason)) }
}

/// Refuses zero as an optional token: it is usually a variable that was never set.
pub fn check_token(field: &str, token: Option<u64>) -> Result<(), RuleError> {
    ensure(
        token != Some(0),
        field,
        "a token must be greater than zero: leave it out to accept any token",
    )
}

/// The bytes of a field that is given as text or as bytes.
pub fn text_or_bytes_field<'a>(
    field: &str,
    text: &'a str,
    bytes: &'a [u8],
) -> Result<&'a [u8], RuleError> {
    match (text.is_empty(), bytes.is_empty()) {
        (false, false) => Err(RuleError::invalid(
            field,
            format!("specify `{field}` or `{field}_bytes`, not both"),
        )),
        (true, _) => Ok(bytes),
        (false, true) => Ok(text.as_bytes()),
    }
}

/// Checks the length of a name.
pub fn check_name(field: &str, name: &str) -> Result<(), RuleError> {
    ensure((1..=1_024).contains(&name.len()), field, "a name must have 1 to 1,024 bytes")
}

/// Converts bytes to text, for error messages.
pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Splits bytes into a protobuf message's text and bytes fields: text if they are valid UTF-8,
/// otherwise bytes.
pub(crate) fn text_or_bytes(bytes: &[u8]) -> (String, Bytes) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (text.to_owned(), Bytes::new()),
        Err(_) => (String::new(), Bytes::copy_from_slice(bytes)),
    }
}

/// A duration in the largest unit that divides it.
pub(crate) fn duration_in_words(ms: u64) -> String {
    let units = [("day", 86_400_000), ("hour", 3_600_000), ("minute", 60_000), ("second", 1_000)];
    let mut units = units.into_iter();
    let (unit, length) =
        units.find(|(_, length)| ms.is_multiple_of(*length)).unwrap_or(("millisecond", 1));
    format!("{} {unit}{}", ms / length, if ms == length { "" } else { "s" })
}
