//! Compares the content of a fingerprint with a plain implementation, which builds every part in
//! memory. Stored keys depend on the result, so it must never change, for any body.

use percent_encoding::percent_decode;
use proptest::prelude::*;
use sha2::{Digest, Sha256};

use super::canonical_json::{DEPTH_MAX, number};
use super::content::{self, is_ignored, parameter, parts_of};

fn pieces(choices: &'static [&'static str], max: usize) -> impl Strategy<Value = String> {
    prop::collection::vec(prop::sample::select(choices), 0..max).prop_map(|parts| parts.concat())
}

fn json_text() -> impl Strategy<Value = String> {
    const TEXT: &[&str] = &[
        "a", "b", "/", "~", "é", "😀", "\u{fb33}", "\x7f", r"\u0061", r"\/", r"\n", r#"\""#, r"\\",
        r"\ud83d",
    ];
    const LITERALS: &[&str] = &[
        "true",
        "null",
        "0",
        "-0",
        "10.0",
        "1e2",
        "1E-7",
        "1e999",
        "999999999999999",
        "9007199254740993",
    ];
    let string = || pieces(TEXT, 3).prop_map(|text| format!("\"{text}\""));
    let leaf = prop_oneof![
        string(),
        prop::sample::select(LITERALS).prop_map(str::to_owned),
        any::<i64>().prop_map(|number| (number >> (number & 63)).to_string()),
        any::<f64>().prop_map(|number| format!("{number:?}")),
    ];

    leaf.prop_recursive(4, 40, 5, move |value| {
        let field =
            (string(), value.clone()).prop_map(|(name, value)| format!("{name} :\t{value}"));
        prop_oneof![
            prop::collection::vec(value, 0..5).prop_map(|items| format!("[ {}]", items.join(" ,"))),
            prop::collection::vec(field, 0..5)
                .prop_map(|items| format!("{{{}\n}}", items.join(", "))),
        ]
    })
}

fn body() -> impl Strategy<Value = Vec<u8>> {
    const FORM: &[&str] = &["a", "b", "=", "&", "&", "+", "%61", "%", "%ff", "_csrf", "é"];
    const HEADS: &[&str] =
        &["x", "; name=\"a\"", "; name=\"b\"", "; name=\"_csrf\"", "; filename=\"f\""];
    let part = (pieces(HEADS, 3), pieces(FORM, 4));
    let multipart = prop::collection::vec(part, 0..5).prop_map(|parts| {
        let parts = parts.iter().map(|(head, value)| format!("--b\r\n{head}\r\n\r\n{value}\r\n"));
        parts.collect::<String>() + "--b--"
    });
    let deep = (DEPTH_MAX - 1..DEPTH_MAX + 3).prop_map(|n| "[".repeat(n) + &"]".repeat(n));
    let gzip = prop::collection::vec(any::<u8>(), 0..9)
        .prop_map(|rest| [vec![0x1f, 0x8b, 8], rest].concat());

    prop_oneof![
        6 => json_text().prop_map(String::into_bytes),
        3 => pieces(FORM, 20).prop_map(String::into_bytes),
        3 => multipart.prop_map(String::into_bytes),
        1 => deep.prop_map(String::into_bytes),
        1 => gzip,
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4_000))]

    #[test]
    fn every_body_has_the_fingerprint_of_the_plain_implementation(
        body in body(),
        without in prop::sample::subsequence(&["/a", "/a/b", "/0/a", "/~1", "/", ""], 0..3),
    ) {
        let without: Vec<String> = without.into_iter().map(str::to_owned).collect();

        for kind in ["application/json", "application/x-www-form-urlencoded", "multipart/form-data", ""] {
            let media = format!("{kind}; boundary=b");
            let mut hash = Sha256::new();
            content::add_content(&mut hash, &media, kind, &body, &without);

            let canonical = canonical_body(&media, kind, &body, &without).or_else(|| without_gzip_time(&body));
            let mut expected = Vec::new();
            add(&mut expected, canonical.as_deref().unwrap_or(&body));
            prop_assert_eq!(hash.finalize(), Sha256::digest(expected), "{}", body.escape_ascii());
        }
    }
}

// ---- The plain implementation ----

/// The canonical form of a JSON document or a form, or `None` for any other body. `media` is the
/// whole content type, and `kind` is the part before its parameters.
fn canonical_body(media: &str, kind: &str, body: &[u8], without: &[String]) -> Option<Vec<u8>> {
    // Compare multipart forms by their fields, because each retry has a different boundary.
    if kind.starts_with("multipart/") {
        let fields = parts_of(media, body)?.into_iter().map(|(head, value)| FormField {
            name: parameter(head, "name").unwrap_or(head).to_vec(),
            file: parameter(head, "filename").unwrap_or_default().to_vec(),
            digest: Sha256::digest(value).to_vec(),
        });
        return Some(form(fields, without));
    }

    // Many clients send JSON with the wrong content type: `curl -d` always declares a form.
    let is_json =
        kind.contains("json") || matches!(body.trim_ascii_start().first(), Some(b'{' | b'['));
    if is_json && let Some(canonical) = json(body, without) {
        return Some(canonical.into_bytes());
    }

    if kind == "application/x-www-form-urlencoded" {
        let fields = body.split(|byte| *byte == b'&').filter(|field| !field.is_empty());
        return Some(form(fields.map(FormField::read), without));
    }
    None
}

/// Clears the time that some compressors write into the header of a gzip body.
fn without_gzip_time(body: &[u8]) -> Option<Vec<u8>> {
    let [0x1f, 0x8b, 8, flags, _, _, _, _, rest @ ..] = body else { return None };
    Some([&[0x1f, 0x8b, 8, *flags, 0, 0, 0, 0][..], rest].concat())
}

/// Appends one fingerprint input, prefixed with its length.
fn add(all: &mut Vec<u8>, part: impl AsRef<[u8]>) {
    all.extend_from_slice(&(part.as_ref().len() as u64).to_be_bytes());
    all.extend_from_slice(part.as_ref());
}

/// A field of a form.
struct FormField {
    name: Vec<u8>,
    /// The name of the file. Empty for other fields.
    file: Vec<u8>,
    /// The SHA-256 of the field's value.
    digest: Vec<u8>,
}

impl FormField {
    /// Parses a field of a URL-encoded form.
    fn read(text: &[u8]) -> Self {
        let end = text.iter().position(|byte| *byte == b'=').unwrap_or(text.len());
        let value = form_decoded(text.get(end + 1..).unwrap_or_default());
        Self {
            name: form_decoded(&text[..end]),
            file: Vec::new(),
            digest: Sha256::digest(value).to_vec(),
        }
    }
}

/// The fields of a form, sorted by name. Fields with the same name keep their order.
fn form(fields: impl Iterator<Item = FormField>, without: &[String]) -> Vec<u8> {
    let counts = |field: &FormField| {
        std::str::from_utf8(&field.name).map_or(true, |name| !is_ignored(name, without))
    };
    let mut fields: Vec<FormField> = fields.filter(counts).collect();
    fields.sort_by(|a, b| a.name.cmp(&b.name));
    let mut content = Vec::new();
    for FormField { name, file, digest } in fields {
        [name, file, digest].iter().for_each(|part| add(&mut content, part));
    }
    content
}

/// Decodes a name or a value of a URL-encoded form.
fn form_decoded(text: &[u8]) -> Vec<u8> {
    let text: Vec<u8> = text.iter().map(|byte| if *byte == b'+' { b' ' } else { *byte }).collect();
    percent_decode(&text).collect()
}

/// The canonical form of a JSON document (RFC 8785, with the exception in the module header), if it
/// has one.
fn json(body: &[u8], without: &[String]) -> Option<String> {
    let text = std::str::from_utf8(body).ok()?;
    serde_json::from_str::<serde::de::IgnoredAny>(text).ok()?;
    let mut reader = JsonCanonicalizer { text, at: 0, without };
    reader.value(&mut String::new(), 0)
}

/// Converts an already validated JSON document to its canonical form.
struct JsonCanonicalizer<'a> {
    text: &'a str,
    at: usize,
    without: &'a [String],
}

impl JsonCanonicalizer<'_> {
    /// The next byte that is not white space.
    fn peek(&mut self) -> Option<u8> {
        let rest = &self.text.as_bytes()[self.at..];
        self.at += rest.iter().position(|b| !b.is_ascii_whitespace())?;
        self.text.as_bytes().get(self.at).copied()
    }

    fn take(&mut self, wanted: u8) -> bool {
        let is_next = self.peek() == Some(wanted);
        self.at += usize::from(is_next);
        is_next
    }

    /// The next JSON string, number or literal, without decoding it.
    fn plain(&mut self) -> &str {
        let rest = &self.text[self.at..];
        let len = match rest.strip_prefix('"') {
            Some(inside) => {
                let mut escaped = false;
                let end = inside.bytes().position(|b| {
                    let is_end = b == b'"' && !escaped;
                    escaped = b == b'\\' && !escaped;
                    is_end
                });
                end.map_or(rest.len(), |end| end + 2)
            }
            None => rest
                .find(|c: char| ",]}".contains(c) || c.is_ascii_whitespace())
                .unwrap_or(rest.len()),
        };
        self.at += len;
        &rest[..len]
    }

    /// Decodes the next string.
    fn string(&mut self) -> Option<String> {
        serde_json::from_str(self.plain()).ok()
    }

    fn value(&mut self, pointer: &mut String, depth: usize) -> Option<String> {
        if depth > DEPTH_MAX {
            return None;
        }
        match self.peek()? {
            b'{' => self.object(pointer, depth),
            b'[' => {
                self.at += 1;
                let mut items = Vec::new();
                while !self.take(b']') {
                    let len = pointer.len();
                    pointer.push_str(&format!("/{}", items.len()));
                    items.push(self.value(pointer, depth + 1)?);
                    pointer.truncate(len);
                    self.take(b',');
                }
                Some(format!("[{}]", items.join(",")))
            }
            b'"' => self.string().map(|text| serde_json::Value::String(text).to_string()),
            b'-' | b'0'..=b'9' => number(self.plain()),
            _ => Some(self.plain().to_owned()),
        }
    }

    /// Reads an object, and returns it with its fields sorted and the ignored ones left out.
    /// `pointer` is the object's position in the document.
    fn object(&mut self, pointer: &mut String, depth: usize) -> Option<String> {
        self.at += 1;
        let mut fields = Vec::new();
        while !self.take(b'}') {
            self.peek()?;
            let name = self.string()?;
            self.take(b':');

            let parent_len = pointer.len();
            pointer.push('/');
            pointer.push_str(&name.replace('~', "~0").replace('/', "~1"));
            let value = self.value(pointer, depth + 1)?;
            if !self.without.contains(pointer) {
                fields.push((name, value));
            }
            pointer.truncate(parent_len);
            self.take(b',');
        }

        // RFC 8785 sorts names by their UTF-16 code units.
        fields.sort_by(|(a, _), (b, _)| a.encode_utf16().cmp(b.encode_utf16()));
        // Services disagree on which value of a duplicate name to use, so there is no canonical
        // form.
        if fields.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            return None;
        }

        let fields: Vec<String> = fields
            .into_iter()
            .map(|(name, value)| format!("{}:{value}", serde_json::Value::String(name)))
            .collect();
        Some(format!("{{{}}}", fields.join(",")))
    }
}
