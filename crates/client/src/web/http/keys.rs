//! Reads and checks the key of a request, and builds its scope.

use http::header::{HeaderMap, HeaderName};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, percent_encode};
use sha2::{Digest, Sha256};

use super::GUEST_KEY_MIN;

/// The printable characters that [`escape`] encodes.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%');
/// The maximum length of an idempotency record's scope, in bytes.
const SCOPE_BYTES_MAX: usize = 1_024;
/// Faulty programs send these words if a value is missing.
const MISSING_VALUES: [&str; 3] = ["undefined", "null", "nan"];
/// An idempotency key that consists only of these words is treated as a placeholder.
const EMPTY_WORDS: [&str; 9] =
    ["none", "nil", "true", "false", "string", "object", "promise", "uuid", "guid"];
/// Names that services commonly give to unauthenticated callers.
const GUESTS: [&str; 5] = ["guest", "anonymous", "anonymoususer", "nobody", "visitor"];

/// What is wrong with an idempotency key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The header appears more than once.
    #[error("a request must have only one idempotency key")]
    Repeated,
    /// The header is not text.
    #[error("the key has characters that are not printable ASCII")]
    NotAscii,
    /// The key begins with a quote, but is not a valid quoted string.
    #[error("the key has wrong quotes")]
    Quotes,
    /// The key is empty, too long or not printable.
    #[error("a key must have 1 to 255 printable ASCII characters")]
    Malformed,
    /// See [`is_placeholder`].
    #[error(
        "the key looks like a missing value, so other clients may send the same: \
         use a random one, such as a UUID"
    )]
    Placeholder,
    /// See [`check_guest_key`].
    #[error(
        "without a login, a key needs at least 16 random characters: use a UUID. For a route that \
         needs no protection, such as a login, the service can set `ignore_key`"
    )]
    Guessable,
}

/// Lets the error be the reason of a [`Rejection`](crate::http::Rejection).
impl From<KeyError> for String {
    fn from(error: KeyError) -> Self {
        error.to_string()
    }
}

/// Returns the key from a header, with or without quotes, or `None` if the header is missing.
///
/// # Errors
/// The header is repeated or malformed, or the key fails [`check_key`].
pub fn key_in(headers: &HeaderMap, name: &HeaderName) -> Result<Option<String>, KeyError> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(KeyError::Repeated);
    }

    let text = value.to_str().map_err(|_| KeyError::NotAscii)?.trim();
    let key = if text.starts_with('"') {
        unquoted(text).ok_or(KeyError::Quotes)?
    } else {
        text.to_owned()
    };
    check_key(&key)?;
    Ok(Some(key))
}

/// Checks that an idempotency key is well-formed.
///
/// # Errors
/// The key is empty, too long or not printable, or looks like a missing value ([`is_placeholder`]).
pub fn check_key(key: &str) -> Result<(), KeyError> {
    if !(1..=255).contains(&key.len()) || !key.bytes().all(|b| (b' '..=b'~').contains(&b)) {
        return Err(KeyError::Malformed);
    }
    if is_placeholder(key) {
        return Err(KeyError::Placeholder);
    }
    Ok(())
}

/// Checks the key of an anonymous caller. All anonymous callers share one scope, so their keys must
/// be long. Only a random one gets its response again: see [`Claim`](super::Claim).
///
/// # Errors
/// The key is too short.
pub fn check_guest_key(key: &str) -> Result<(), KeyError> {
    if key.len() < GUEST_KEY_MIN {
        return Err(KeyError::Guessable);
    }
    Ok(())
}

/// Whether a key or a caller looks like a missing value, as faulty programs send it: `undefined`,
/// `order-null`, `[object Object]`, `$KEY`, `{{uuid}}`, a UUID of zeros.
#[must_use]
pub fn is_placeholder(text: &str) -> bool {
    let lower = text.to_ascii_lowercase();
    let words: Vec<&str> = lower
        .split(|c: char| c.is_ascii() && !c.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty())
        .collect();
    let letters = words.concat();

    let is_missing_value = words.iter().any(|word| MISSING_VALUES.contains(word))
        || words.iter().all(|word| EMPTY_WORDS.contains(word));
    let repeats_one_character =
        letters.len() >= GUEST_KEY_MIN && letters.bytes().all(|b| b == letters.as_bytes()[0]);
    is_missing_value || lower.contains("[object ") || is_unexpanded(text) || repeats_one_character
}

/// Whether `text` has a variable that a shell or a template should have replaced.
fn is_unexpanded(text: &str) -> bool {
    let name = text.strip_prefix('$').unwrap_or_default();
    let is_variable =
        !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');

    let contains_pair = |(open, close): (&str, &str)| {
        text.split_once(open).is_some_and(|(_, rest)| rest.contains(close))
    };
    let is_enclosed = |(open, close): (char, char)| {
        text.len() > 2 && text.starts_with(open) && text.ends_with(close)
    };
    is_variable
        || [("${", "}"), ("$(", ")"), ("{{", "}}")].into_iter().any(contains_pair)
        || [('{', '}'), ('<', '>'), ('%', '%')].into_iter().any(is_enclosed)
}

/// Whether this is a name that services commonly give to all anonymous callers.
#[must_use]
pub fn is_guest(caller: &str) -> bool {
    GUESTS.contains(&caller.to_ascii_lowercase().as_str())
}

/// The scope of a key: the service, the caller, the method and the path, separated by spaces. The
/// path may be percent-encoded in any way. If the scope is too long, its digest is used.
#[must_use]
pub fn scope(service: &str, caller: &str, method: &str, path: &str) -> String {
    let path: Vec<u8> = percent_decode(path.as_bytes()).collect();
    let words = [service.as_bytes(), caller.as_bytes(), method.as_bytes(), &path];
    let scope = words.map(escape).join(" ");
    if scope.len() <= SCOPE_BYTES_MAX {
        scope
    } else {
        format!("sha256:{}", hex::encode(Sha256::digest(scope)))
    }
}

/// Percent-encodes bytes as printable text without spaces. Different inputs give different outputs.
pub(super) fn escape(bytes: &[u8]) -> String {
    percent_encode(bytes, ESCAPED).to_string()
}

/// Parses an RFC 9651 quoted string. Parameters after it are not part of the key.
fn unquoted(text: &str) -> Option<String> {
    let mut key = String::new();
    let mut rest = text.strip_prefix('"')?.chars();
    loop {
        match rest.next()? {
            '"' => break,
            '\\' => match rest.next()? {
                escaped @ ('"' | '\\') => key.push(escaped),
                _ => return None,
            },
            plain => key.push(plain),
        }
    }
    let after = rest.as_str().trim_start();
    (after.is_empty() || after.starts_with(';')).then_some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_quoted_or_bare() {
        assert_eq!(unquoted(r#""8e03978e-40d5""#).as_deref(), Some("8e03978e-40d5"));
        assert_eq!(unquoted(r#""a\"b\\c" ; v=1"#).as_deref(), Some(r#"a"b\c"#));
        for wrong in [r#""open"#, r#""a" b"#, r#""a\n""#] {
            assert_eq!(unquoted(wrong), None, "{wrong}");
        }
    }
}
