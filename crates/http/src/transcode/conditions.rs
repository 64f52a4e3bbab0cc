//! Conditional HTTP requests for the native API: `ETag`, `If-Match` and `If-None-Match`.
//!
//! The tag of a key is its `mod_revision`, and the tag of a configuration is the number of its
//! version. The latter does not change with the schema or the rollout.
//!
//! The condition of a change becomes its `expect` or `expect_version`, so it is checked in the same
//! commit. A call that does not support the condition is rejected. Proxies that compress responses
//! may make a tag weak or add a suffix. Both are ignored, because the tag does not depend on the
//! encoding.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, Response, StatusCode};
use prost_reflect::{DynamicMessage, FieldDescriptor, ReflectMessage as _, Value};
use tenure_runtime::call::Status;

use super::HttpRule;
use crate::body::{Body, full};

/// The HTTP precondition of a write request.
enum Precondition {
    Exists,
    Absent,
    OneOf(Vec<u64>),
}

/// The ETags in an `If-Match` or `If-None-Match` header.
enum EntityTags {
    /// The wildcard `*`.
    Any,
    List(Vec<u64>),
}

/// Converts a write's HTTP precondition into the request's `expect` or `expect_version` field. A
/// read's precondition is checked later, against the response.
pub(super) fn expect(
    rule: &HttpRule,
    message: &mut DynamicMessage,
    headers: &HeaderMap,
) -> Result<(), Status> {
    if rule.is_read() && !headers.contains_key(header::IF_MATCH) {
        // For reads, `matches_if_none_match` checks `If-None-Match` against the response.
        return Ok(());
    }
    let Some(precondition) = precondition_of(headers)? else { return Ok(()) };

    let named = |name: &str| message.descriptor().get_field_by_name(name);
    let is_for_key = |field: &FieldDescriptor| {
        field.kind().as_message().is_some_and(|kind| kind.full_name() == "tenure.v1.Expect")
    };
    let Some(field) = named("expect").filter(is_for_key).or_else(|| named("expect_version")) else {
        return Err(Status::invalid_argument(
            "this call supports neither If-Match nor `If-None-Match: *`",
        ));
    };
    if message.has_field(&field) {
        return Err(Status::invalid_argument(
            "set the expectation in the body or in a header, not in both",
        ));
    }

    // The expectation for a key can express every precondition.
    if is_for_key(&field) {
        if let Value::Message(expect) = message.get_field_mut(&field) {
            match precondition {
                Precondition::Exists => expect.set_field_by_name("absent", Value::Bool(false)),
                Precondition::Absent => expect.set_field_by_name("absent", Value::Bool(true)),
                Precondition::OneOf(tags) => match tags[..] {
                    [one] => expect.set_field_by_name("mod_revision", Value::U64(one)),
                    _ => set_any_revision(expect, tags),
                },
            }
        }
        return Ok(());
    }

    // A configuration can only expect one version, where 0 means that it does not exist.
    let version = match precondition {
        Precondition::Absent => 0,
        Precondition::OneOf(tags) if tags.len() == 1 => tags[0],
        Precondition::Exists | Precondition::OneOf(_) => {
            return Err(Status::invalid_argument(
                "this call only supports the tag of a single version, or `If-None-Match: *`",
            ));
        }
    };
    message.set_field(&field, Value::U64(version));
    Ok(())
}

/// Reads the precondition of a write from its headers.
fn precondition_of(headers: &HeaderMap) -> Result<Option<Precondition>, Status> {
    match (tags(headers, &header::IF_MATCH)?, tags(headers, &header::IF_NONE_MATCH)?) {
        (None, None) => Ok(None),
        (Some(_), Some(_)) => {
            Err(Status::invalid_argument("use If-Match or If-None-Match, not both"))
        }
        (Some(EntityTags::Any), None) => Ok(Some(Precondition::Exists)),
        (Some(EntityTags::List(tags)), None) => Ok(Some(Precondition::OneOf(tags))),
        (None, Some(EntityTags::Any)) => Ok(Some(Precondition::Absent)),
        // A write cannot express `If-None-Match` with a specific ETag.
        (None, Some(_)) => {
            Err(Status::invalid_argument("a change only supports `If-None-Match: *`"))
        }
    }
}

fn set_any_revision(expect: &mut DynamicMessage, tags: Vec<u64>) {
    let Some(field) = expect.descriptor().get_field_by_name("any_revision") else { return };
    if let Value::Message(any) = expect.get_field_mut(&field) {
        any.set_field_by_name("revisions", Value::List(tags.into_iter().map(Value::U64).collect()));
    }
}

/// The tags in all headers with this name. Splitting at commas is safe, because Tenure's tags
/// contain none.
fn each_tag<'h>(headers: &'h HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'h str> {
    let values =
        headers.get_all(name).into_iter().map(|value| value.to_str().unwrap_or("not text"));
    values.flat_map(|text| text.split(',')).map(str::trim)
}

fn tags(headers: &HeaderMap, name: &HeaderName) -> Result<Option<EntityTags>, Status> {
    let mut tags = Vec::new();
    for tag in each_tag(headers, name) {
        if tag == "*" {
            return Ok(Some(EntityTags::Any));
        }
        let wrong =
            || format!("{name}: `{tag}` is not a tag: use a number in quotes, as in `ETag`");
        tags.push(number(tag).ok_or_else(|| Status::invalid_argument(wrong()))?);
    }
    tags.dedup();
    Ok(Some(tags).filter(|tags| !tags.is_empty()).map(EntityTags::List))
}

fn number(tag: &str) -> Option<u64> {
    let strong = tag.strip_prefix("W/").unwrap_or(tag);
    let inner = strong.strip_prefix('"')?.strip_suffix('"')?;
    // Apache turns `"7"` into `"7-gzip"`, and Jetty into `"7--gzip"`.
    inner.split('-').next()?.parse().ok()
}

/// The ETag of the record or configuration version that a response returns or reports as changed.
pub(super) fn etag(rule: &HttpRule, response: &[u8]) -> Option<u64> {
    let path = match &*rule.output.name {
        "tenure.v1.PutReply" => "header.revision",
        "tenure.v1.ConfigGetReply" => "version.version",
        "tenure.v1.ConfigChangeReply" => "current_version",
        _ if rule.verb == Method::GET => "record.mod_revision",
        _ => return None,
    };
    let tag = rule.output.number(response, path);
    tag.filter(|&number| number > 0)
}

/// Formats an ETag as a header value.
pub(super) fn header_value(tag: u64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{tag}\"")).expect("digits and quotes are valid in a header")
}

/// True if the caller already has the response with this tag.
pub(super) fn matches_if_none_match(tag: u64, headers: &HeaderMap) -> bool {
    each_tag(headers, &header::IF_NONE_MATCH)
        .any(|known| known == "*" || number(known) == Some(tag))
}

pub(super) fn not_modified(tag: u64) -> Response<Body> {
    let mut response = Response::new(full(Vec::new()));
    *response.status_mut() = StatusCode::NOT_MODIFIED;
    response.headers_mut().insert(header::ETAG, header_value(tag));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weak_and_suffixed_tags_are_parsed() {
        let check = |sent: &[&str], expected: &[u64]| {
            let mut headers = HeaderMap::new();
            for tag in sent {
                headers.append(header::IF_NONE_MATCH, HeaderValue::from_str(tag).unwrap());
            }
            for tag in [5, 7, 9] {
                assert_eq!(
                    matches_if_none_match(tag, &headers),
                    expected.contains(&tag),
                    "{tag} among {sent:?}"
                );
            }
        };
        check(&["\"7\""], &[7]);
        check(&["W/\"7\""], &[7]);
        check(&["\"0\", W/\"7\" ,\"9\""], &[7, 9]);
        check(&["\"5\"", "\"9\""], &[5, 9]);
        check(&["*"], &[5, 7, 9]);
        check(&["\"7-gzip\"", "\"of another service\""], &[7]);
        check(&[], &[]);
        for wrong in ["7", "\"x\"", "", "w/\"7\"", "\"7\";\"9\""] {
            let headers =
                HeaderMap::from_iter([(header::IF_MATCH, HeaderValue::from_str(wrong).unwrap())]);
            assert!(tags(&headers, &header::IF_MATCH).is_err(), "{wrong}");
        }
    }
}
