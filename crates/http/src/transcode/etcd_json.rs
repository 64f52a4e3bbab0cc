//! Finds the messages in a body of `/v3`, and reads them with the lenient mode of `json`.
//!
//! As in etcd's gateway, a unary call uses the first JSON object and ignores the rest of the body.
//! The body of a stream is a sequence of objects. We accept the same bodies as the gateway, but our
//! error texts differ.

use bytes::{Bytes, BytesMut};
use tenure_runtime::call::Status;
use tenure_runtime::limits::offload::{LARGE_REQUEST_BYTES, run_blocking};

use crate::json::{self, MessageLayout};

/// The maximum depth of nested objects and lists, including ignored ones.
const NESTED_MAX: usize = 10_000;

/// Reads a complete body. An empty body is the empty message.
pub(super) fn whole_message(layout: &'static MessageLayout, body: &[u8]) -> Result<Bytes, Status> {
    let mut scanner = Scanner::default();
    match scanner.find_end(body)? {
        Some(end) => encode(layout, &body[..end]),
        None if scanner.depth == 0 => Ok(Bytes::new()),
        None => Err(Status::invalid_argument("unexpected EOF")),
    }
}

fn encode(layout: &'static MessageLayout, text: &[u8]) -> Result<Bytes, Status> {
    json::read_lenient(layout, text)
        .map(Bytes::from)
        .map_err(|error| Status::invalid_argument(error.to_string()))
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
    pub(super) fn next(&mut self, layout: &'static MessageLayout) -> Result<Option<Bytes>, Status> {
        let Some(end) = self.scanner.find_end(&self.text)? else {
            if self.scanner.depth == 0 {
                // There was only white space.
                self.scanner = Scanner::default();
                self.text.clear();
            }
            return Ok(None);
        };
        self.scanner = Scanner::default();
        let text = self.text.split_to(end);
        let read = || encode(layout, &text);
        Ok(Some(if text.len() > LARGE_REQUEST_BYTES { run_blocking(read)? } else { read()? }))
    }
}

/// Finds the end of a JSON object by counting brackets. It leaves the syntax to `serde_json`, which
/// cannot resume when more text arrives.
#[derive(Default)]
struct Scanner {
    /// The next byte to look at. After a backslash, it may be past the end of the text.
    at: usize,
    depth: usize,
    is_in_string: bool,
}

impl Scanner {
    /// The position after the first object, if it is complete. `text` must start with the text of
    /// the previous call.
    fn find_end(&mut self, text: &[u8]) -> Result<Option<usize>, Status> {
        while let Some(&byte) = text.get(self.at) {
            self.at += 1;
            match byte {
                b'\\' if self.is_in_string => self.at += 1,
                b'"' if self.depth > 0 => self.is_in_string = !self.is_in_string,
                _ if self.is_in_string => {}
                b' ' | b'\t' | b'\r' | b'\n' => {}
                _ if self.depth == 0 && byte != b'{' => {
                    return Err(Status::invalid_argument("expected a JSON object"));
                }
                b'{' | b'[' if self.depth == NESTED_MAX => {
                    return Err(Status::invalid_argument(format!(
                        "the JSON is nested more than {NESTED_MAX} deep"
                    )));
                }
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' if self.depth == 1 => return Ok(Some(self.at)),
                b'}' | b']' => self.depth -= 1,
                _ => {}
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(name: &str) -> &'static MessageLayout {
        MessageLayout::named(&format!("etcdserverpb.{name}"))
    }

    fn read(name: &str, body: &str) -> Option<Bytes> {
        whole_message(layout(name), body.as_bytes()).ok()
    }

    #[test]
    fn the_input_forms_of_the_gateway_are_accepted() {
        let expected =
            read("RangeRequest", r#"{"range_end":"/+8=","limit":10,"sort_order":2}"#).unwrap();
        for body in [
            r#" {"sortOrder":"DESCEND","limit":"10","rangeEnd":"_-8"} trailing"#,
            r#"{"range_end":"/+8","limit":"1e1","sort_order":2,"key":null,"sort_target":"SIDEWAYS"}{"#,
            r#"{"new":{"a":["}\"",1e999]},"new":1,"range_end":"/+8","limit":10.0,"sort_order":2}"#,
        ] {
            assert_eq!(read("RangeRequest", body).as_ref(), Some(&expected), "{body}");
        }
        assert_eq!(read("RangeRequest", " \n"), Some(Bytes::new()));
        for wrong in [
            "{",
            "null",
            "[]",
            "{]",
            r#"{"new":01}"#,
            r#"{"limit":1,"limit":1}"#,
            r#"{"limit":1e17}"#,
        ] {
            assert_eq!(read("RangeRequest", wrong), None, "{wrong}");
        }
    }

    /// The result does not depend on the size of the chunks.
    #[test]
    fn a_body_may_arrive_in_chunks() {
        let text = br#" {"a":[-12.5e+3,{"b":"}\"\u00e4\\"}],"ID":5}{"ID":"6"} "#;
        for size in 1..=text.len() {
            let (mut decoder, mut messages) = (StreamingDecoder::default(), Vec::new());
            for chunk in text.chunks(size) {
                decoder.push(chunk);
                messages.extend(std::iter::from_fn(|| {
                    decoder.next(layout("LeaseKeepAliveRequest")).unwrap()
                }));
            }
            assert_eq!(
                (messages.concat(), decoder.len()),
                (vec![8, 5, 8, 6], 0),
                "chunks of {size}"
            );
        }
    }

    /// If each chunk restarted the scan, twenty megabytes in one-byte chunks would take days.
    #[test]
    fn each_byte_is_scanned_once() {
        let layout = layout("WatchRequest");
        for (start, chunk) in
            [(r#"{"a":""#, b'A'), (r#"{"a":1"#, b'7'), (" ", b' '), (r#"{"a":1 "#, b' ')]
        {
            let mut decoder = StreamingDecoder::default();
            decoder.push(start.as_bytes());
            for _ in 0..1 << 21 {
                decoder.push(&[chunk]);
                assert!(matches!(decoder.next(layout), Ok(None)));
            }
        }
    }

    #[test]
    fn deep_nesting_is_refused() {
        let ignored = |depth| {
            read("TxnRequest", &format!(r#"{{"a":{}{}}}"#, "[".repeat(depth), "]".repeat(depth)))
        };
        assert!(ignored(NESTED_MAX - 1).is_some() && ignored(NESTED_MAX).is_none());
        let (open, close) = (r#"{"success":[{"request_txn":"#, "}]}");
        let nested = |depth| {
            read("TxnRequest", &format!("{}{{}}{}", open.repeat(depth), close.repeat(depth)))
        };
        assert!(nested(49).is_some() && nested(50).is_none());
    }
}
