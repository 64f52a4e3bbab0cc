//! Writes long `/v3` responses as JSON, chunk by chunk as the caller reads them.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::Response;
use http::header::{self, HeaderValue};
use http_body::Frame;
use http_body_util::BodyExt;
use tenure_runtime::call::{ChunkedResponse, Status};

use super::{HttpRule, to_json};
use crate::body::{Body, BoxError};

pub(super) fn response(
    rule: &HttpRule,
    chunked: Box<dyn ChunkedResponse>,
) -> Result<Response<Body>, Status> {
    let (rest, list) = chunked.without_list();
    let mut text = to_json(rule.output, &rest)?;
    let list = rule
        .method
        .output()
        .get_field(list)
        .ok_or_else(|| Status::internal("the response has no such list"))?;
    // Remove the closing brace to append the list. The response always has a `header` field, so the
    // list always follows a comma.
    text.pop();
    text.extend_from_slice(format!(",\"{}\":[", list.name()).as_bytes());
    let len = text.len() + chunked.json_len() + END.len();
    let body = ChunkedJsonBody { chunked, part: BodyPart::Prefix(text.into()) };
    let mut response = Response::new(body.boxed_unsync());
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response.headers_mut().insert(header::CONTENT_LENGTH, len.into());
    Ok(response)
}

/// The JSON text that closes the list and the response object.
const END: &[u8] = b"]}";

struct ChunkedJsonBody {
    chunked: Box<dyn ChunkedResponse>,
    part: BodyPart,
}

/// The part that is sent next.
enum BodyPart {
    Prefix(Bytes),
    List { is_first: bool },
    Done,
}

impl http_body::Body for ChunkedJsonBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        // The previous chunk has been sent by now. End the response with an error if its remainder
        // exceeds the memory budget.
        if let Err(exceeded) = self.chunked.recount() {
            return Poll::Ready(Some(Err(exceeded.to_string().into())));
        }
        let next = match std::mem::replace(&mut self.part, BodyPart::Done) {
            BodyPart::Prefix(text) => {
                self.part = BodyPart::List { is_first: true };
                Some(text)
            }
            BodyPart::List { is_first } => Some(match self.chunked.next_json(is_first) {
                Some(chunk) => {
                    self.part = BodyPart::List { is_first: false };
                    chunk
                }
                None => Bytes::from_static(END),
            }),
            BodyPart::Done => None,
        };
        Poll::Ready(next.map(|text| Ok(Frame::data(text))))
    }
}
