//! The canonical form of a JSON document: RFC 8785, except that a number of 2^53 or more keeps all
//! of its digits.
//!
//! All of it is written into one buffer. Only an object whose names are out of order is copied.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::ops::Range;

/// 2^53: above this value, a 64-bit float cannot represent every integer.
const EXACT_MAX: f64 = 9_007_199_254_740_992.0;
/// How deep arrays and objects may be nested. Deeper documents are compared byte by byte.
pub(super) const DEPTH_MAX: usize = 100;
/// An integer with at most this many characters is exact, and already canonical.
const PLAIN_INTEGER_MAX: usize = 15;

/// The canonical form without the fields at the JSON pointers `without`, if the body has one.
pub(super) fn canonical_json(body: &[u8], without: &[String]) -> Option<String> {
    let text = std::str::from_utf8(body).ok()?;
    serde_json::from_str::<serde::de::IgnoredAny>(text).ok()?;

    let out = String::with_capacity(text.len());
    let mut writer = Canonicalizer { text, at: 0, out, without, pointer: String::new() };
    writer.value(0)?;
    Some(writer.out)
}

/// Converts a document that is known to be valid.
struct Canonicalizer<'a> {
    text: &'a str,
    at: usize,
    out: String,
    without: &'a [String],
    /// The position of the current value. It stays empty if no field is ignored.
    pointer: String,
}

impl<'a> Canonicalizer<'a> {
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
    fn plain(&mut self) -> &'a str {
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

    /// Writes the next string, and returns its text.
    fn string(&mut self) -> Option<Cow<'a, str>> {
        let quoted = self.plain();
        if !quoted.contains('\\') {
            self.out.push_str(quoted);
            return quoted.get(1..quoted.len() - 1).map(Cow::Borrowed);
        }

        let text: String = serde_json::from_str(quoted).ok()?;
        self.out.push_str(&serde_json::to_string(&text).ok()?);
        Some(text.into())
    }

    fn value(&mut self, depth: usize) -> Option<()> {
        if depth > DEPTH_MAX {
            return None;
        }

        let text = match self.peek()? {
            b'{' => return self.object(depth),
            b'[' => return self.array(depth),
            b'"' => return self.string().map(drop),
            b'-' | b'0'..=b'9' => {
                let text = self.plain();
                let is_integer = !text.contains(['.', 'e', 'E']) && text != "-0";
                if is_integer && text.len() <= PLAIN_INTEGER_MAX { text } else { &number(text)? }
            }
            _ => self.plain(),
        };
        self.out.push_str(text);
        Some(())
    }

    fn array(&mut self, depth: usize) -> Option<()> {
        self.at += 1;
        self.out.push('[');

        let parent_len = self.pointer.len();
        let mut index = 0;
        while !self.take(b']') {
            if !self.without.is_empty() {
                write!(self.pointer, "/{index}").ok()?;
            }
            self.value(depth + 1)?;
            self.pointer.truncate(parent_len);

            if self.take(b',') {
                self.out.push(',');
            }
            index += 1;
        }
        self.out.push(']');
        Some(())
    }

    /// Writes an object with its fields sorted, and without the ignored ones.
    fn object(&mut self, depth: usize) -> Option<()> {
        self.at += 1;
        self.out.push('{');

        // Each field is first written with a comma after it.
        let start = self.out.len();
        let mut fields: Vec<(Cow<'_, str>, Range<usize>)> = Vec::new();
        while !self.take(b'}') {
            let field_start = self.out.len();
            match self.field(depth)? {
                Some(name) => fields.push((name, field_start..self.out.len())),
                None => self.out.truncate(field_start),
            }
        }

        // RFC 8785 sorts names by their UTF-16 code units.
        let order = |a: &str, b: &str| a.encode_utf16().cmp(b.encode_utf16());
        if !fields.is_sorted_by(|(a, _), (b, _)| order(a, b).is_lt()) {
            fields.sort_unstable_by(|(a, _), (b, _)| order(a, b));
            // Services disagree on which value of a duplicate name to use, so there is no canonical
            // form.
            if fields.windows(2).any(|pair| pair[0].0 == pair[1].0) {
                return None;
            }

            let unsorted = self.out.split_off(start);
            self.out
                .extend(fields.iter().map(|(_, at)| &unsorted[at.start - start..at.end - start]));
        }

        if !fields.is_empty() {
            self.out.pop();
        }
        self.out.push('}');
        Some(())
    }

    /// Writes a field and a comma. Returns its name, unless it is to be ignored.
    fn field(&mut self, depth: usize) -> Option<Option<Cow<'a, str>>> {
        self.peek()?;
        let name = self.string()?;
        self.take(b':');
        self.out.push(':');

        let parent_len = self.pointer.len();
        if !self.without.is_empty() {
            write!(self.pointer, "/{}", name.replace('~', "~0").replace('/', "~1")).ok()?;
        }
        self.value(depth + 1)?;
        let is_ignored = self.without.contains(&self.pointer);
        self.pointer.truncate(parent_len);

        self.take(b',');
        self.out.push(',');
        Some((!is_ignored).then_some(name))
    }
}

/// Formats a number as JavaScript does, except that a number of 2^53 or more keeps all of its
/// digits.
pub(super) fn number(text: &str) -> Option<String> {
    let value: f64 = text.parse().ok().filter(|value: &f64| value.is_finite())?;
    let decimal =
        if value.abs() < EXACT_MAX { format!("{value:e}") } else { text.to_ascii_lowercase() };

    // Reduce the number to its sign, its significant digits and its exponent.
    let (sign, magnitude) = decimal.strip_prefix('-').map_or(("", &*decimal), |rest| ("-", rest));
    let (mantissa, exponent) = magnitude.split_once('e').unwrap_or((magnitude, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let all = format!("{whole}{fraction}");
    let significant = all.trim_start_matches('0');
    let digits = significant.trim_end_matches('0');
    if digits.is_empty() {
        return Some("0".to_owned());
    }

    // The position of the decimal point, counted from the first digit.
    let point =
        exponent.parse::<i64>().ok()? + (whole.len() + significant.len()) as i64 - all.len() as i64;

    // JavaScript writes an exponent only below 1e-6, and from 1e21 on.
    let count = digits.len() as i64;
    let zeros = |count: i64| "0".repeat(usize::try_from(count).unwrap_or(0));
    Some(match point {
        1..=21 if count <= point => format!("{sign}{digits}{}", zeros(point - count)),
        1..=21 => format!("{sign}{}.{}", &digits[..point as usize], &digits[point as usize..]),
        -5..=0 => format!("{sign}0.{}{digits}", zeros(-point)),
        _ => {
            let dot = if count > 1 { "." } else { "" };
            format!("{sign}{}{dot}{}e{:+}", &digits[..1], &digits[1..], point - 1)
        }
    })
}
