//! What a fingerprint takes from the body of a request: see [`super::http`].
//!
//! The canonical form of a form is 25 times as large as a body of tiny fields, so it goes straight
//! into the hash.

use std::borrow::Cow;
use std::ops::Range;

use memchr::memmem::find;
use percent_encoding::percent_decode;
use sha2::{Digest, Sha256};

use crate::web::canonical_json::canonical_json;

/// Form fields with CSRF tokens in Django, Rails, Laravel, ASP.NET, Express and Flask. They change
/// each time a page is loaded. Fingerprints depend on this list, so it is frozen.
const FORGERY_TOKENS: [&str; 6] = [
    "csrfmiddlewaretoken",
    "authenticity_token",
    "_token",
    "__RequestVerificationToken",
    "_csrf",
    "csrf_token",
];

/// The size of the length that precedes each input.
const LENGTH_BYTES: usize = 8;

/// Adds one input of a fingerprint, after its length.
pub(super) fn add(hash: &mut Sha256, part: impl AsRef<[u8]>) {
    add_length(hash, part.as_ref().len());
    hash.update(part);
}

fn add_length(hash: &mut Sha256, length: usize) {
    hash.update((length as u64).to_be_bytes());
}

/// Adds a body as one input: the canonical form of a JSON document or a form, or else its bytes.
/// `media` is the whole content type, and `kind` is the part before its parameters.
pub(super) fn add_content(
    hash: &mut Sha256,
    media: &str,
    kind: &str,
    body: &[u8],
    without: &[String],
) {
    // Compare multipart forms by their fields, because each retry has a different boundary.
    if kind.starts_with("multipart/") {
        let Some(parts) = parts_of(media, body) else { return add_bytes(hash, body) };
        return add_form(hash, 0..parts.len(), |at| FormField::of_part(parts[at]), without);
    }

    // Many clients send JSON with the wrong content type: `curl -d` always declares a form.
    let is_json =
        kind.contains("json") || matches!(body.trim_ascii_start().first(), Some(b'{' | b'['));
    if is_json && let Some(canonical) = canonical_json(body, without) {
        return add(hash, canonical);
    }

    if kind == "application/x-www-form-urlencoded" {
        let starts = std::iter::once(0).chain(memchr::memchr_iter(b'&', body).map(|at| at + 1));
        let starts = starts.filter(|start| body.get(*start).is_some_and(|byte| *byte != b'&'));
        return add_form(hash, starts, |start| FormField::first_in(&body[start..]), without);
    }
    add_bytes(hash, body);
}

/// Clears the time that some compressors write into the header of a gzip body.
fn add_bytes(hash: &mut Sha256, body: &[u8]) {
    let [0x1f, 0x8b, 8, flags, _, _, _, _, rest @ ..] = body else { return add(hash, body) };
    add_length(hash, body.len());
    hash.update([0x1f, 0x8b, 8, *flags, 0, 0, 0, 0]);
    hash.update(rest);
}

/// A field of a form.
struct FormField<'a> {
    name: Cow<'a, [u8]>,
    /// The name of the file. Empty for other fields.
    file: &'a [u8],
    value: Cow<'a, [u8]>,
}

impl<'a> FormField<'a> {
    /// Parses the first field of a URL-encoded text.
    fn first_in(text: &'a [u8]) -> Self {
        let field = &text[..memchr::memchr(b'&', text).unwrap_or(text.len())];
        let end = memchr::memchr(b'=', field).unwrap_or(field.len());
        let value = field.get(end + 1..).unwrap_or_default();
        Self { name: form_decoded(&field[..end]), file: &[], value: form_decoded(value) }
    }

    fn of_part((head, value): (&'a [u8], &'a [u8])) -> Self {
        Self {
            name: parameter(head, "name").unwrap_or(head).into(),
            file: parameter(head, "filename").unwrap_or_default(),
            value: value.into(),
        }
    }
}

/// Adds the name, the file name and the SHA-256 of the value of each field, sorted by name. Fields
/// with the same name keep their order. `read` returns the field at one of the `positions`.
fn add_form<'a>(
    hash: &mut Sha256,
    positions: impl Iterator<Item = usize>,
    read: impl Fn(usize) -> FormField<'a>,
    without: &[String],
) {
    let mut names = Vec::new();
    let mut order: Vec<(Range<usize>, usize)> = Vec::new();
    let mut length = 0;
    for position in positions {
        let FormField { name, file, .. } = read(position);
        if std::str::from_utf8(&name).is_ok_and(|name| is_ignored(name, without)) {
            continue;
        }
        order.push((names.len()..names.len() + name.len(), position));
        names.extend_from_slice(&name);
        length += 3 * LENGTH_BYTES + name.len() + file.len() + Sha256::output_size();
    }

    // A stable sort would need half as much memory again.
    order.sort_unstable_by_key(|(name, position)| (&names[name.clone()], *position));

    add_length(hash, length);
    for (_, position) in order {
        let FormField { name, file, value } = read(position);
        add(hash, name);
        add(hash, file);
        add(hash, Sha256::digest(value));
    }
}

/// Whether to ignore a field of a form.
pub(super) fn is_ignored(name: &str, without: &[String]) -> bool {
    FORGERY_TOKENS.contains(&name)
        || without.iter().any(|pointer| pointer.strip_prefix('/') == Some(name))
}

/// Decodes a name or a value of a URL-encoded form.
pub(super) fn form_decoded(text: &[u8]) -> Cow<'_, [u8]> {
    if memchr::memchr2(b'+', b'%', text).is_none() {
        return text.into();
    }
    let text: Vec<u8> = text.iter().map(|byte| if *byte == b'+' { b' ' } else { *byte }).collect();
    percent_decode(&text).collect::<Vec<_>>().into()
}

/// Returns a parameter, such as `name`, from the headers of one part of a multipart form.
pub(super) fn parameter<'a>(head: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let start = format!("; {name}=\"");
    let value = &head[find(head, start.as_bytes())? + start.len()..];
    Some(&value[..find(value, b"\"")?])
}

/// Returns the headers and the content of each part of a form, or `None` if the body is not a valid
/// multipart form.
pub(super) fn parts_of<'a>(media: &str, body: &'a [u8]) -> Option<Vec<(&'a [u8], &'a [u8])>> {
    let boundary = media.split(';').skip(1).find_map(|parameter| {
        let (name, value) = parameter.split_once('=')?;
        name.trim().eq_ignore_ascii_case("boundary").then(|| value.trim().trim_matches('"'))
    })?;
    let boundary = format!("--{boundary}");

    // A boundary is followed by a line break and a part, or by `--` at the end of the form.
    let mut rest = body.strip_prefix(boundary.as_bytes())?;
    let delimiter = format!("\r\n{boundary}");
    let mut parts = Vec::new();
    while let Some(part) = rest.strip_prefix(b"\r\n") {
        let end = find(part, delimiter.as_bytes())?;
        let head_end = find(&part[..end], b"\r\n\r\n")?;
        rest = &part[end + delimiter.len()..];
        parts.push((&part[..head_end], &part[head_end + 4..end]));
    }
    rest.starts_with(b"--").then_some(parts)
}
