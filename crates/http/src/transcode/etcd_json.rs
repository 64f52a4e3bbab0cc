//! Reads bodies of `/v3` like etcd's gateway, with the same error texts.
//!
//! The first JSON value is the message. Unknown fields and everything after the value are ignored.
//!
//! There are two passes, as in the gateway. The first finds the end of the value and checks its
//! syntax. The second reads the fields, and its errors have a line and a column. This parser only
//! exists to reproduce the gateway's error texts: the native API uses `serde_json`.
//!
//! Maps and floating-point numbers are not supported, because the etcd protocol has none.

use std::collections::BTreeSet;

use bytes::BytesMut;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage, Value};
use tenure_runtime::call::Status;
use tenure_runtime::limits::offload::{LARGE_REQUEST_BYTES, run_blocking};

use crate::json::{ValueCounter, base64};

/// The maximum depth of nested messages. Only transactions can nest, and real ones stay far below
/// this.
const DEPTH_MAX: usize = 100;
/// The maximum depth of nested objects and lists, including ignored ones.
const NESTED_MAX: usize = 10_000;
/// An error quotes at most this much of the request.
const QUOTED_BYTES_MAX: usize = 1_000;

/// Reads a complete body. An empty body is the empty message.
pub(super) fn whole_message(kind: &MessageDescriptor, body: &[u8]) -> Result<DynamicMessage, Status> {
    match scan(body, true) {
        Scan::Value(from, to) => decode(kind, &body[from..to]),
        Scan::Empty => Ok(DynamicMessage::new(kind.clone())),
        Scan::Incomplete => Err(Status::invalid_argument("unexpected EOF")),
        Scan::Bad(text) => Err(Status::invalid_argument(text)),
    }
}

/// Decodes a body with several messages as it arrives. Each byte is scanned once, however small the
/// chunks are.
#[derive(Default)]
pub(super) struct StreamingDecoder {
    text: BytesMut,
    scanner: Scanner,
}

impl StreamingDecoder {
    pub(super) fn push(&mut self, chunk: &[u8]) {
        self.text.extend_from_slice(chunk);
    }

    /// The number of bytes that have not been returned as messages.
    pub(super) fn len(&self) -> usize {
        self.text.len()
    }

    /// The next message, or `None` while it is incomplete.
    pub(super) fn next(&mut self, kind: &MessageDescriptor) -> Result<Option<DynamicMessage>, Status> {
        match self.scanner.scan(&self.text, false) {
            Scan::Value(from, to) => {
                self.scanner = Scanner::default();
                let message = self.text.split_to(to);
                let read = || decode(kind, &message[from..]);
                Ok(Some(if message.len() > LARGE_REQUEST_BYTES { run_blocking(read)? } else { read()? }))
            }
            Scan::Empty => {
                self.scanner = Scanner::default();
                self.text.clear();
                Ok(None)
            }
            Scan::Incomplete => Ok(None),
            Scan::Bad(text) => Err(Status::invalid_argument(text)),
        }
    }
}

#[derive(Debug, PartialEq)]
enum Scan {
    /// Nothing but white space.
    Empty,
    Incomplete,
    /// The range of the value.
    Value(usize, usize),
    Bad(String),
}

/// What the scanner expects next.
#[derive(Clone, Copy, Default, PartialEq)]
enum Expected {
    #[default]
    Value,
    FirstElement,
    FirstKey,
    Key,
    Colon,
    AfterValue,
}

#[derive(Clone, Copy, PartialEq)]
enum Container {
    Object,
    Array,
}

/// Finds the first JSON value in `text`. If `is_complete` is set, no more text follows, so the end
/// of the text may end a number.
fn scan(text: &[u8], is_complete: bool) -> Scan {
    Scanner::default().scan(text, is_complete)
}

/// The state of an incremental scan, which resumes when more text has arrived.
#[derive(Default)]
struct Scanner {
    open: Vec<Container>,
    expected: Expected,
    from: usize,
    at: usize,
    /// The end of the scanned part of an incomplete token at `at`.
    seen: usize,
}

impl Scanner {
    fn scan(&mut self, text: &[u8], is_complete: bool) -> Scan {
        loop {
            self.at = space(text, self.at);
            let is_first = self.expected == Expected::Value && self.open.is_empty();
            if is_first {
                self.from = self.at;
            }
            let at = self.at;
            let Some(&byte) = text.get(at) else { return if is_first { Scan::Empty } else { Scan::Incomplete } };
            let step = match (self.expected, byte) {
                (Expected::FirstElement, b']') | (Expected::FirstKey, b'}') => close(&mut self.open, at),
                (Expected::Value | Expected::FirstElement, b'{') => begin(&mut self.open, Container::Object, byte, at),
                (Expected::Value | Expected::FirstElement, b'[') => begin(&mut self.open, Container::Array, byte, at),
                (Expected::Value | Expected::FirstElement, _) => {
                    let may_end = is_complete && self.open.is_empty();
                    scalar(text, at, may_end, &mut self.seen)
                }
                (Expected::FirstKey | Expected::Key, b'"') => {
                    string(text, at, &mut self.seen).map(|at| (Expected::Colon, at))
                }
                (Expected::FirstKey | Expected::Key, _) => Err(bad(byte, "looking for beginning of object key string")),
                (Expected::Colon, b':') => Ok((Expected::Value, at + 1)),
                (Expected::Colon, _) => Err(bad(byte, "after object key")),
                (Expected::AfterValue, _) => match (self.open.last(), byte) {
                    (Some(Container::Object), b',') => Ok((Expected::Key, at + 1)),
                    (Some(Container::Array), b',') => Ok((Expected::Value, at + 1)),
                    (Some(Container::Object), b'}') | (Some(Container::Array), b']') => close(&mut self.open, at),
                    (Some(Container::Object), _) => Err(bad(byte, "after object key:value pair")),
                    (_, _) => Err(bad(byte, "after array element")),
                },
            };
            match step {
                Ok((next, end)) => (self.expected, self.at) = (next, end),
                Err(end) => return end,
            }
            if self.expected == Expected::AfterValue && self.open.is_empty() {
                return Scan::Value(self.from, self.at);
            }
        }
    }
}

type Step = Result<(Expected, usize), Scan>;

fn begin(open: &mut Vec<Container>, container: Container, byte: u8, at: usize) -> Step {
    if open.len() >= NESTED_MAX {
        return Err(bad(byte, "exceeded max depth"));
    }
    open.push(container);
    Ok((if container == Container::Object { Expected::FirstKey } else { Expected::FirstElement }, at + 1))
}

fn close(open: &mut Vec<Container>, at: usize) -> Step {
    open.pop();
    Ok((Expected::AfterValue, at + 1))
}

fn bad(byte: u8, context: &str) -> Scan {
    let quoted = match byte {
        b'\'' => r"'\''".to_owned(),
        b'"' => "'\"'".to_owned(),
        b'\\' => r"'\\'".to_owned(),
        b'\n' => r"'\n'".to_owned(),
        b'\r' => r"'\r'".to_owned(),
        b'\t' => r"'\t'".to_owned(),
        0..0x20 | 0x7f => format!(r"'\x{byte:02x}'"),
        _ => format!("'{}'", char::from(byte)),
    };
    Scan::Bad(format!("invalid character {quoted} {context}"))
}

fn space(text: &[u8], mut at: usize) -> usize {
    while matches!(text.get(at), Some(b' ' | b'\t' | b'\r' | b'\n')) {
        at += 1;
    }
    at
}

fn scalar(text: &[u8], at: usize, may_end: bool, seen: &mut usize) -> Step {
    let behind = match text[at] {
        b'"' => string(text, at, seen)?,
        // More digits can neither end a number nor make it invalid, so skip the rescan.
        b'-' | b'0'..=b'9' if *seen > at && text[*seen..].iter().all(u8::is_ascii_digit) && !may_end => {
            *seen = text.len();
            return Err(Scan::Incomplete);
        }
        b'-' | b'0'..=b'9' => number(text, at, may_end).inspect_err(|_| *seen = text.len())?,
        b't' => literal(text, at, "true")?,
        b'f' => literal(text, at, "false")?,
        b'n' => literal(text, at, "null")?,
        byte => return Err(bad(byte, "looking for beginning of value")),
    };
    Ok((Expected::AfterValue, behind))
}

fn literal(text: &[u8], at: usize, word: &str) -> Result<usize, Scan> {
    for (offset, expected) in word.bytes().enumerate() {
        match text.get(at + offset) {
            None => return Err(Scan::Incomplete),
            Some(&byte) if byte != expected => {
                let context = format!("in literal {word} (expecting '{}')", char::from(expected));
                return Err(bad(byte, &context));
            }
            Some(_) => {}
        }
    }
    Ok(at + word.len())
}

/// Returns the position after the closing quote.
fn string(text: &[u8], at: usize, seen: &mut usize) -> Result<usize, Scan> {
    let mut at = (at + 1).max(*seen);
    loop {
        *seen = at;
        match *text.get(at).ok_or(Scan::Incomplete)? {
            b'"' => return Ok(at + 1),
            b'\\' => match *text.get(at + 1).ok_or(Scan::Incomplete)? {
                b'b' | b'f' | b'n' | b'r' | b't' | b'\\' | b'/' | b'"' => at += 2,
                b'u' => {
                    for offset in 2..6 {
                        let byte = *text.get(at + offset).ok_or(Scan::Incomplete)?;
                        if !byte.is_ascii_hexdigit() {
                            return Err(bad(byte, r"in \u hexadecimal character escape"));
                        }
                    }
                    at += 6;
                }
                byte => return Err(bad(byte, "in string escape code")),
            },
            byte if byte < 0x20 => return Err(bad(byte, "in string literal")),
            _ => at += 1,
        }
    }
}

fn number(text: &[u8], from: usize, may_end: bool) -> Result<usize, Scan> {
    let mut at = from + usize::from(text[from] == b'-');
    at = match text.get(at) {
        Some(b'0') => at + 1,
        _ => digits(text, at, "in numeric literal")?,
    };
    if text.get(at) == Some(&b'.') {
        at = digits(text, at + 1, "after decimal point in numeric literal")?;
    }
    if matches!(text.get(at), Some(b'e' | b'E')) {
        at += 1 + usize::from(matches!(text.get(at + 1), Some(b'+' | b'-')));
        at = digits(text, at, "in exponent of numeric literal")?;
    }
    if at == text.len() && !may_end { Err(Scan::Incomplete) } else { Ok(at) }
}

/// Returns the position after one or more digits.
fn digits(text: &[u8], from: usize, context: &str) -> Result<usize, Scan> {
    let count = text[from..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    match (count, text.get(from)) {
        (0, None) => Err(Scan::Incomplete),
        (0, Some(&byte)) => Err(bad(byte, context)),
        _ => Ok(from + count),
    }
}

/// Reads a message from `text`, which is a single valid JSON value.
fn decode(kind: &MessageDescriptor, text: &[u8]) -> Result<DynamicMessage, Status> {
    let mut reader = FieldReader { text, at: 0, depth: 0, values: ValueCounter::default() };
    let mut message = DynamicMessage::new(kind.clone());
    reader.message(&mut message)?;
    Ok(message)
}

struct FieldReader<'a> {
    text: &'a [u8],
    at: usize,
    depth: usize,
    values: ValueCounter,
}

/// A token and its position.
#[derive(Clone, Copy)]
struct Token<'a> {
    at: usize,
    raw: &'a [u8],
}

impl Token<'_> {
    fn first(&self) -> u8 {
        // The text was scanned, so a token has at least one byte.
        self.raw[0]
    }

    fn quoted(&self) -> String {
        String::from_utf8_lossy(&self.raw[..self.raw.len().min(QUOTED_BYTES_MAX)]).into_owned()
    }
}

impl<'a> FieldReader<'a> {
    fn peek(&self) -> Token<'a> {
        let at = space(self.text, self.at);
        let behind = match self.text[at] {
            b'{' | b'}' | b'[' | b']' | b',' | b':' => Ok(at + 1),
            _ => scalar(self.text, at, true, &mut 0).map(|(_, behind)| behind),
        };
        Token { at, raw: &self.text[at..behind.unwrap_or(self.text.len())] }
    }

    fn read(&mut self) -> Token<'a> {
        let token = self.peek();
        self.at = token.at + token.raw.len();
        token
    }

    /// Consumes the next token if it is the punctuation `mark`. Returns whether it was.
    fn consume(&mut self, mark: u8) -> bool {
        let found = self.peek().first() == mark;
        if found {
            self.read();
        }
        found
    }

    fn error(&self, at: usize, kind: &str, text: &str) -> Status {
        let before = &self.text[..at];
        let line = before.iter().filter(|byte| **byte == b'\n').count() + 1;
        let start = before.iter().rposition(|byte| *byte == b'\n').map_or(0, |index| index + 1);
        let column = String::from_utf8_lossy(&before[start..]).chars().count() + 1;
        Status::invalid_argument(format!("proto: {kind}(line {line}:{column}): {text}"))
    }

    fn unexpected(&self, token: Token<'_>) -> Status {
        self.error(token.at, "syntax error ", &format!("unexpected token {}", token.quoted()))
    }

    fn message(&mut self, message: &mut DynamicMessage) -> Result<(), Status> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(Status::invalid_argument("proto: exceeded max recursion depth"));
        }
        self.values.object().map_err(Status::invalid_argument)?;
        let token = self.read();
        if token.first() != b'{' {
            return Err(self.unexpected(token));
        }
        let mut seen = SetFields::default();
        while !self.consume(b'}') {
            let name = self.read();
            self.consume(b':');
            self.field(message, name, &mut seen)?;
            self.consume(b',');
        }
        self.depth -= 1;
        Ok(())
    }

    fn field(&mut self, message: &mut DynamicMessage, name: Token<'_>, seen: &mut SetFields) -> Result<(), Status> {
        let text = self.unquoted(name)?;
        let kind = message.descriptor();
        let Some(field) = kind.get_field_by_json_name(&text).or_else(|| kind.get_field_by_name(&text)) else {
            self.skip();
            return Ok(());
        };
        if !seen.fields.insert(field.number()) {
            return Err(self.error(name.at, "", &format!("duplicate field {}", name.quoted())));
        }
        if self.peek().first() == b'n' {
            self.read();
            return Ok(());
        }
        if field.is_list() {
            return self.list(message, &field);
        }
        if let Some(oneof) = field.containing_oneof()
            && !seen.oneofs.insert(oneof.full_name().to_owned())
        {
            let text = format!("error parsing {}, oneof {} is already set", name.quoted(), oneof.full_name());
            return Err(self.error(name.at, "", &text));
        }
        if let Some(value) = self.value(&field)? {
            message.set_field(&field, value);
        }
        Ok(())
    }

    fn list(&mut self, message: &mut DynamicMessage, field: &FieldDescriptor) -> Result<(), Status> {
        let token = self.read();
        if token.first() != b'[' {
            return Err(self.unexpected(token));
        }
        let mut list = Vec::new();
        while !self.consume(b']') {
            list.extend(self.value(field)?);
            self.consume(b',');
        }
        message.set_field(field, Value::List(list));
        Ok(())
    }

    /// Reads a single value. Returns `None` for an unknown enum name, which is ignored.
    fn value(&mut self, field: &FieldDescriptor) -> Result<Option<Value>, Status> {
        if let Kind::Message(kind) = field.kind() {
            let mut inner = DynamicMessage::new(kind);
            self.message(&mut inner)?;
            return Ok(Some(Value::Message(inner)));
        }
        self.values.value().map_err(Status::invalid_argument)?;
        let token = self.read();
        let text = if token.first() == b'"' { Some(self.unquoted(token)?) } else { None };
        let number = text.as_deref().or_else(|| std::str::from_utf8(token.raw).ok()).and_then(integer);
        let (name, value) = match field.kind() {
            Kind::Bool => (
                "bool",
                match token.raw {
                    b"true" => Some(Value::Bool(true)),
                    b"false" => Some(Value::Bool(false)),
                    _ => None,
                },
            ),
            Kind::String => ("string", text.map(Value::String)),
            Kind::Bytes => ("bytes", text.and_then(|text| base64(&text).ok()).map(|bytes| Value::Bytes(bytes.into()))),
            Kind::Int32 => ("int32", number.and_then(|number| number.try_into().ok()).map(Value::I32)),
            Kind::Int64 => ("int64", number.and_then(|number| number.try_into().ok()).map(Value::I64)),
            Kind::Uint32 => ("uint32", number.and_then(|number| number.try_into().ok()).map(Value::U32)),
            Kind::Uint64 => ("uint64", number.and_then(|number| number.try_into().ok()).map(Value::U64)),
            Kind::Enum(kind) => match &text {
                Some(text) => match kind.get_value_by_name(text) {
                    Some(value) => ("enum", Some(Value::EnumNumber(value.number()))),
                    None => return Ok(None),
                },
                None => ("enum", number.and_then(|number| number.try_into().ok()).map(Value::EnumNumber)),
            },
            _ => ("other", None),
        };
        if value.is_none() {
            let text = format!("invalid value for {name} field {}: {}", field.json_name(), token.quoted());
            return Err(self.error(token.at, "", &text));
        }
        Ok(value)
    }

    fn unquoted(&self, token: Token<'_>) -> Result<String, Status> {
        // A scanned string may still be invalid UTF-8 or have half of a surrogate pair.
        serde_json::from_slice(token.raw).map_err(|_| self.error(token.at, "syntax error ", "invalid UTF-8 in string"))
    }

    /// Skips the value of an unknown field.
    fn skip(&mut self) {
        if let Scan::Value(_, behind) = scan(&self.text[self.at..], true) {
            self.at += behind;
        }
    }
}

#[derive(Default)]
struct SetFields {
    fields: BTreeSet<u32>,
    oneofs: BTreeSet<String>,
}

/// Reads an integer, which may be written as `1e3` or `2.0`.
fn integer(text: &str) -> Option<i128> {
    if let Ok(number) = text.parse::<i128>() {
        // Rust accepts `+1` and leading zeros, but JSON does not.
        let is_json = !text.starts_with('+') && number.to_string().len() == text.len();
        return (is_json || text == "-0").then_some(number);
    }
    let plain = |byte: u8| byte.is_ascii_digit() || matches!(byte, b'-' | b'+' | b'.' | b'e' | b'E');
    let number = text.bytes().all(plain).then(|| text.parse::<f64>().ok()).flatten()?;
    // Doubles are not exact above 2^53.
    (number.fract() == 0.0 && number.abs() < 9e15).then_some(number as i128)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_value_is_found() {
        let check = |text: &str, expected: Scan| assert_eq!(scan(text.as_bytes(), false), expected, "{text}");
        check("", Scan::Empty);
        check(" \n", Scan::Empty);
        check(" {} x", Scan::Value(1, 3));
        check(r#"{"a":[1,{"b":"}\""}],"c":null}{"#, Scan::Value(0, 30));
        check(r#"{"a":"#, Scan::Incomplete);
        check(r#"{"a":1"#, Scan::Incomplete);
        check("12", Scan::Incomplete);
        check("[1,]", Scan::Bad("invalid character ']' looking for beginning of value".into()));
        check(r#"{"a":1,}"#, Scan::Bad("invalid character '}' looking for beginning of object key string".into()));
        check(r#"{"a":01}"#, Scan::Bad("invalid character '1' after object key:value pair".into()));
        check("\"\n\"", Scan::Bad(r"invalid character '\n' in string literal".into()));
        check(r#""\q""#, Scan::Bad("invalid character 'q' in string escape code".into()));
        assert_eq!(scan(b"12", true), Scan::Value(0, 2));
    }

    /// The result does not depend on the size of the chunks.
    #[test]
    fn a_body_may_arrive_in_chunks() {
        let text = r#" {"a":[-12.5e+3,{"b":"}\"\u00e4\\"}],"c":null, "d":true,"e":100}{"#.as_bytes();
        let whole = scan(text, false);
        for size in 1..text.len() {
            let mut scanner = Scanner::default();
            let mut ends = (size..text.len() + size).step_by(size).map(|end| &text[..end.min(text.len())]);
            let found = ends.find_map(|text| match scanner.scan(text, false) {
                Scan::Incomplete | Scan::Empty => None,
                found => Some(found),
            });
            assert_eq!(found.as_ref(), Some(&whole), "pieces of {size}");
        }
        for wrong in [r#"{"a":01}"#, r#"{"a":1e}"#, r#"{"a":"\q"}"#, r#"{"a":trux}"#, "[1,]"] {
            let mut scanner = Scanner::default();
            let found = (1..=wrong.len()).map(|end| scanner.scan(&wrong.as_bytes()[..end], false));
            assert!(found.last().is_some_and(|found| matches!(found, Scan::Bad(_))), "{wrong}");
        }
    }

    /// If each chunk restarted the scan, twenty megabytes in one-byte chunks would take days.
    #[test]
    fn each_byte_is_scanned_once() {
        const PIECES: usize = 1 << 21;
        for (start, chunk) in [(r#"{"a":""#, b'A'), (r#"{"a":1"#, b'7'), (" ", b' '), (r#"{"a":1 "#, b' ')] {
            let mut text = Vec::with_capacity(PIECES + 16);
            text.extend_from_slice(start.as_bytes());
            let mut scanner = Scanner::default();
            for _ in 0..PIECES {
                text.push(chunk);
                assert!(matches!(scanner.scan(&text, false), Scan::Incomplete | Scan::Empty));
            }
        }
    }

    #[test]
    fn deep_nesting_is_refused() {
        let deep = |depth: usize| scan("[".repeat(depth).as_bytes(), false);
        assert_eq!(deep(NESTED_MAX), Scan::Incomplete);
        assert_eq!(deep(NESTED_MAX + 1), Scan::Bad("invalid character '[' exceeded max depth".into()));
    }

    #[test]
    fn integers() {
        let check = |text: &str, expected: Option<i128>| assert_eq!(integer(text), expected, "{text}");
        check("-9223372036854775808", Some(i64::MIN.into()));
        check("18446744073709551615", Some(u64::MAX.into()));
        check("1e3", Some(1000));
        check("2.0", Some(2));
        check("2.5", None);
        check("+1", None);
        check("01", None);
        check(" 1", None);
        check("nan", None);
    }
}
