//! Writes long responses of `/v3` as JSON, piece by piece while the caller reads them.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::Response;
use http::header::{self, HeaderValue};
use http_body::Frame;
use http_body_util::BodyExt;

use super::{Rule, to_json};
use crate::call::{LongAnswer, Status};
use crate::doors::http::body::{Body, BoxError};

pub(super) fn response(rule: &Rule, answer: Box<dyn LongAnswer>) -> Result<Response<Body>, Status> {
    let (rest, list) = answer.rest();
    let mut text = to_json(rule.output, &rest)?;
    let list = rule.method.output().get_field(list).ok_or_else(|| Status::internal("the response has no such list"))?;
    // The header is always there, so the list is not the first field.
    text.pop();
    text.extend_from_slice(format!(",\"{}\":[", list.name()).as_bytes());
    let len = text.len() + answer.json_len() + END.len();
    let body = LongJson { answer, part: Part::Before(text.into()) };
    let mut response = Response::new(body.boxed_unsync());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response.headers_mut().insert(header::CONTENT_LENGTH, len.into());
    Ok(response)
}

/// The text after the list.
const END: &[u8] = b"]}";

struct LongJson {
    answer: Box<dyn LongAnswer>,
    part: Part,
}

/// The part that is sent next.
enum Part {
    Before(Bytes),
    List { is_first: bool },
    Over,
}

impl http_body::Body for LongJson {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        // The previous piece has been sent by now. If the rest of the response takes too much
        // memory, it ends here with an error.
        if let Err(spent) = self.answer.recount() {
            return Poll::Ready(Some(Err(spent.to_string().into())));
        }
        let next = match std::mem::replace(&mut self.part, Part::Over) {
            Part::Before(text) => {
                self.part = Part::List { is_first: true };
                Some(text)
            }
            Part::List { is_first } => Some(match self.answer.next_json(is_first) {
                Some(piece) => {
                    self.part = Part::List { is_first: false };
                    piece
                }
                None => Bytes::from_static(END),
            }),
            Part::Over => None,
        };
        Poll::Ready(next.map(|text| Ok(Frame::data(text))))
    }
}
