//! Calls over one gRPC channel. Each request type defines its method path and its reply type.

use bytes::{Buf as _, BufMut as _, Bytes};
use tenure_wire::{Method, Plain as _};
use tokio_stream::Stream;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

pub use crate::transport::error::read_error;
use crate::transport::error::{Code, Error};

/// The value of the header `authorization`, if the client has a login.
pub type AuthToken = Option<AsciiMetadataValue>;

/// The largest message that this client accepts.
const RECEIVE_BYTES: usize = 64 << 20;

/// Sends one request and returns its reply.
///
/// # Errors
/// The status from the server, or why it could not be reached.
pub async fn call<Q: Method>(
    channel: Channel,
    token: &AuthToken,
    request: Q,
) -> Result<Q::Reply, Status> {
    let reply = call_encoded(channel, token, Q::PATH, request.to_bytes().into()).await?;
    Q::Reply::from_bytes(reply).map_err(|error| Status::internal(error.to_string()))
}

/// Sends an encoded request and returns the encoded reply.
///
/// # Errors
/// The errors of [`call`].
pub(crate) async fn call_encoded(
    channel: Channel,
    token: &AuthToken,
    path: &'static str,
    request: Bytes,
) -> Result<Bytes, Status> {
    let mut grpc = ready(channel).await?;
    let reply =
        grpc.unary(with_login(token, request), PathAndQuery::from_static(path), RawCodec).await;
    reply.map(tonic::Response::into_inner)
}

/// A codec for messages that are already encoded.
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put(message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

/// Sends one request and returns the stream of its replies.
///
/// # Errors
/// The errors of [`call`].
pub async fn stream<Q: Method + 'static>(
    channel: Channel,
    token: &AuthToken,
    request: Q,
) -> Result<Streaming<Q::Reply>, Status> {
    exchange(channel, token, tokio_stream::once(request)).await
}

/// Sends a stream of requests and returns the stream of their replies.
///
/// # Errors
/// The errors of [`call`].
pub async fn exchange<Q: Method + 'static>(
    channel: Channel,
    token: &AuthToken,
    requests: impl Stream<Item = Q> + Send + 'static,
) -> Result<Streaming<Q::Reply>, Status> {
    let mut grpc = ready(channel).await?;
    let path = PathAndQuery::from_static(Q::PATH);
    let replies = grpc.streaming(with_login(token, requests), path, ProstCodec::default()).await;
    replies.map(tonic::Response::into_inner)
}

/// Returns the detailed error if the status is an authentication or permission failure.
pub fn denial(status: &Status) -> Option<Error> {
    Some(read_error(status))
        .filter(|error| matches!(error.code(), Some(Code::Unauthenticated | Code::Denied)))
}

/// Adds the login of the caller to a request.
fn with_login<T>(token: &AuthToken, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("authorization", token.clone());
    }
    request
}

async fn ready(channel: Channel) -> Result<Grpc<Channel>, Status> {
    let mut grpc = Grpc::new(channel).max_decoding_message_size(RECEIVE_BYTES);
    grpc.ready()
        .await
        .map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
    Ok(grpc)
}
