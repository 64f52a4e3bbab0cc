//! The fingerprint of a request.

use std::borrow::Cow;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use http::request::Parts;
use percent_encoding::percent_decode;
use sha2::{Digest, Sha256};

use super::ALGORITHM;
use super::keys::escape;
use crate::once::idempotent::Fingerprint;
use crate::web::content::{add, add_content, form_decoded, parameter, parts_of};

/// The fingerprint of a request: its method, path, query and media type, the given headers, and the
/// content of the body. `without` lists fields of a JSON document or a form to ignore, as JSON
/// pointers (RFC 6901) such as `/sent_at`.
///
/// It is the SHA-256 of these parts in this order, each after its length in bytes (8 bytes, big
/// endian). Computing it takes at most
/// [`MEMORY_PER_BODY_BYTE`](crate::http::MEMORY_PER_BODY_BYTE) times the size of the body.
#[must_use]
pub fn fingerprint(
    parts: &Parts,
    headers: &[HeaderName],
    body: &Bytes,
    without: &[String],
) -> Fingerprint {
    let mut all = Sha256::new();
    add(&mut all, parts.method.as_str());
    add(&mut all, escape(&Vec::from_iter(percent_decode(parts.uri.path().as_bytes()))));
    add(&mut all, parts.uri.query().unwrap_or_default());
    for name in headers {
        add(&mut all, name);
        let values = parts.headers.get_all(name);
        add(&mut all, values.iter().map(HeaderValue::as_bytes).collect::<Vec<_>>().join(&b'\n'));
    }

    let media =
        parts.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let kind = media.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    add(&mut all, &kind);
    add_content(&mut all, media, &kind, body, without);

    Fingerprint { algorithm: ALGORITHM.to_owned(), digest: all.finalize().to_vec() }
}

/// Decodes `%XX`. If the result is not UTF-8, returns the text unchanged.
#[must_use]
pub fn percent_decoded(text: &str) -> Cow<'_, str> {
    percent_decode(text.as_bytes()).decode_utf8().unwrap_or(Cow::Borrowed(text))
}

/// Returns the decoded value of a field of a form. The form may contain files.
#[must_use]
pub fn form_field(media: &str, body: &[u8], name: &str) -> Option<String> {
    let value = match parts_of(media, body) {
        Some(parts) => parts
            .into_iter()
            .find(|(head, _)| parameter(head, "name") == Some(name.as_bytes()))?
            .1
            .to_vec(),
        None => body.split(|byte| *byte == b'&').find_map(|field| {
            let end = field.iter().position(|byte| *byte == b'=')?;
            let is_meant = percent_decoded(std::str::from_utf8(&field[..end]).ok()?) == name;
            is_meant.then(|| form_decoded(&field[end + 1..]).into_owned())
        })?,
    };
    String::from_utf8(value).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::web::canonical_json::canonical_json as json;

    #[test]
    fn ignored_fields_do_not_affect_the_fingerprint() {
        let canonical =
            |text: &str| json(text.as_bytes(), &["/at".into(), "/a/b~1c".into()]).unwrap();
        let first =
            canonical(r#"{"x": 1, "a": {"y": [2, {"z": "\u0041\/"}], "b/c": 3}, "at": "now"}"#);
        assert_eq!(first, r#"{"a":{"y":[2,{"z":"A/"}]},"x":1}"#);
        let print = |body: &'static str| {
            let request =
                http::Request::post("/a").header(CONTENT_TYPE, "application/x-www-form-urlencoded");
            fingerprint(
                &request.body(()).unwrap().into_parts().0,
                &[],
                &body.into(),
                &["/sent at".into()],
            )
        };
        assert_eq!(print("a=1&sent+at=2"), print("sent%20at=3&a=1"));
        assert_ne!(print("a=1&sent+at=2"), print("a=2"));
    }

    #[test]
    fn names_are_decoded() {
        for (text, plain) in [
            ("a%5Bb%5d", "a[b]"),
            ("b%C3%BCro", "büro"),
            ("%", "%"),
            ("%+5%zz", "%+5%zz"),
            ("%E9", "%E9"),
        ] {
            assert_eq!(percent_decoded(text), plain);
        }
        assert_eq!(form_field("", b"x&a%5Bb%5D=1%2B&a=2", "a[b]").as_deref(), Some("1+"));
    }
}
