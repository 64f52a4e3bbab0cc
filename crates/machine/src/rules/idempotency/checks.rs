//! Checks and normalizes the fields of requests for idempotency keys.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};
use tenure_wire::tenure::v1::{self, OnUnknown};

use super::{BODY_BYTES, HEADER_BYTES, NOTE_BYTES, RETENTION_MS};
use crate::entry::rule_error::{RuleError, ensure};
use crate::rules::reasons::remove_url_secrets;

/// Marks a result as a declared failure.
const ERROR_TYPE_HEADER: &str = "Error-Type";

/// The maximum number of headers in a result: as many as an HTTP server may send.
const HEADERS: usize = 1_000;
const LEASE_MS: std::ops::RangeInclusive<u64> = 1_000..=60 * 60 * 1_000;

pub(super) fn check_name(scope: &str, key: &str) -> Result<(), RuleError> {
    // Most names are printable ASCII, and a loop without an early exit checks many bytes at once.
    let is_plain =
        |name: &str| name.bytes().fold(true, |all, byte| all & (b' '..=b'~').contains(&byte));
    let is_printable = |name: &str| is_plain(name) || !name.chars().any(char::is_control);
    let is_key = (1..=1_024).contains(&key.len()) && is_printable(key);
    ensure(is_key, "key", "a key must have 1 to 1,024 bytes and no control characters")?;
    let is_scope = scope.len() <= 1_024 && is_printable(scope);
    ensure(is_scope, "scope", "a scope can have at most 1,024 bytes and no control characters")
}

/// Fields may be given in any order: `user=42,type=welcome` is `type=welcome,user=42`.
pub(super) fn sort_fields(key: &mut String) {
    let mut fields: Vec<&str> = key.split(',').map(str::trim).collect();
    if fields.len() > 1 && fields.iter().all(|field| field.contains('=')) {
        fields.sort_unstable();
        *key = fields.join(",");
    }
}

pub(super) fn check_retention(ms: Option<u64>) -> Result<(), RuleError> {
    let in_range = ms.is_none_or(|ms| RETENTION_MS.contains(&ms));
    ensure(in_range, "retention_ms", "a result can be stored for a minute to 100 years")
}

pub(super) fn check_fingerprint(print: &v1::Fingerprint) -> Result<(), RuleError> {
    ensure(
        (1..=64).contains(&print.algorithm.len()),
        "fingerprint.algorithm",
        "an algorithm must have 1 to 64 bytes",
    )?;
    ensure(
        (1..=64).contains(&print.digest.len()),
        "fingerprint.digest",
        "a fingerprint must have 1 to 64 bytes",
    )
}

pub(super) fn check_note(note: &str) -> Result<(), RuleError> {
    let is_note = note.len() <= NOTE_BYTES && !note.chars().any(char::is_control);
    ensure(is_note, "note", "a note can have at most 256 bytes and no control characters")
}

pub(super) fn check_attempt(attempt: u64) -> Result<(), RuleError> {
    ensure(attempt != 0, "attempt", "set the token of the attempt")
}

pub(super) fn check_lease(lease_ms: Option<u64>) -> Result<(), RuleError> {
    let in_range = lease_ms.is_none_or(|ms| LEASE_MS.contains(&ms));
    ensure(in_range, "attempt_ttl_ms", "the lease of an attempt can last from a second to an hour")
}

pub(super) fn check_on_unknown(on_unknown: i32) -> Result<(), RuleError> {
    ensure(
        OnUnknown::try_from(on_unknown).is_ok(),
        "on_unknown",
        "`on_unknown` must be ASK, RETRY or SKIP",
    )
}

pub(super) fn check_result(field: &str, result: &v1::IdempotencyResult) -> Result<(), RuleError> {
    let refuse = |part, reason: &str| Err(RuleError::invalid(&format!("{field}.{part}"), reason));
    let headers: usize =
        result.headers.iter().map(|header| header.name.len() + header.value.len()).sum();
    let body = result.body.len() + result.body_bytes.len();
    match &result.not_retained {
        _ if result.headers.len() > HEADERS || headers > HEADER_BYTES => {
            refuse("headers", "a result can have at most 1,000 headers, of 64 KiB together")
        }
        Some(_) if body > 0 => refuse("not_retained", "set a body or `not_retained`, not both"),
        Some(lost) if lost.sha256.len() != 32 => {
            refuse("not_retained.sha256", "a digest must have 32 bytes")
        }
        None if body > BODY_BYTES => refuse("body", "a stored result can have at most 256 KiB"),
        _ => Ok(()),
    }
}

/// Moves a UTF-8 body to `body`, whichever field it was sent in. Replaces a body that is too large
/// by its size and digest.
pub(super) fn normalize_result(
    field: &str,
    result: &mut v1::IdempotencyResult,
) -> Result<(), RuleError> {
    if !result.body.is_empty() && !result.body_bytes.is_empty() {
        let reason = "specify `body` or `body_bytes`, not both";
        return Err(RuleError::invalid(&format!("{field}.body"), reason));
    }
    let body = body_of(result);
    if body.len() > BODY_BYTES && result.not_retained.is_none() {
        result.not_retained = Some(body_digest(body));
        result.body = String::new();
        result.body_bytes = Bytes::new();
    } else if result.body.is_empty() {
        (result.body, result.body_bytes) = match std::str::from_utf8(body) {
            Ok(text) => (text.to_owned(), Bytes::new()),
            Err(_) => (String::new(), result.body_bytes.clone()),
        };
    }
    Ok(())
}

fn body_of(result: &v1::IdempotencyResult) -> &[u8] {
    if result.body.is_empty() { &result.body_bytes } else { result.body.as_bytes() }
}

fn body_digest(body: &[u8]) -> v1::IdempotencyBodyLost {
    v1::IdempotencyBodyLost {
        size: body.len() as u64,
        sha256: Sha256::digest(body).to_vec().into(),
    }
}

pub(super) fn without_body(result: &v1::IdempotencyResult) -> v1::IdempotencyResult {
    let not_retained =
        Some(result.not_retained.clone().unwrap_or_else(|| body_digest(body_of(result))));
    v1::IdempotencyResult {
        status: result.status,
        not_retained,
        replaceable: result.replaceable,
        ..Default::default()
    }
}

/// Encodes a result without its body.
pub(super) fn encoded_without_body(result: &v1::IdempotencyResult) -> Arc<[u8]> {
    without_body(result).encode_to_vec().into()
}

/// Also removes the secrets of URLs from a declared failure, whose body is the message of an error.
/// Any other result, such as an HTTP response, is replayed byte for byte.
pub(super) fn normalize_failure(
    field: &str,
    result: &mut v1::IdempotencyResult,
) -> Result<(), RuleError> {
    normalize_result(field, result)?;
    if result.headers.iter().any(|header| header.name == ERROR_TYPE_HEADER) {
        remove_url_secrets(&mut result.body);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_may_be_in_any_order() {
        for (key, expected) in [
            ("user=42,type=welcome", "type=welcome,user=42"),
            ("b = 2, a=1", "a=1,b = 2"),
            ("order-42", "order-42"),
            ("b,a=1", "b,a=1"),
            ("YWJjZA==", "YWJjZA=="),
        ] {
            let mut sorted = key.to_owned();
            sort_fields(&mut sorted);
            assert_eq!(sorted, expected);
        }
    }

    #[test]
    fn a_large_body_is_replaced_by_its_size_and_digest() {
        let body = "x".repeat(BODY_BYTES + 1);
        let mut as_text = v1::IdempotencyResult { body: body.clone(), ..Default::default() };
        let mut as_bytes =
            v1::IdempotencyResult { body_bytes: body.clone().into(), ..Default::default() };
        for result in [&mut as_text, &mut as_bytes] {
            normalize_result("result", result).unwrap();
            assert!(check_result("result", result).is_ok());
        }
        assert_eq!(as_text, as_bytes);
        let lost = as_text.not_retained.unwrap();
        assert_eq!((lost.size, &lost.sha256[..]), (262_145, &Sha256::digest(body.as_bytes())[..]));
        let mut kept = v1::IdempotencyResult {
            body_bytes: "x".repeat(BODY_BYTES).into(),
            ..Default::default()
        };
        normalize_result("result", &mut kept).unwrap();
        assert_eq!((kept.body.len(), kept.not_retained), (BODY_BYTES, None));
    }
}
