//! Calls over a gRPC channel. The type of the request determines the path.

#![allow(dead_code, reason = "not every test program makes every kind of call")]

use prost::Message;
use tenure_wire::Method;
use tenure_wire::tenure::v1;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{IntoRequest, IntoStreamingRequest, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

/// Wraps a request for sending over the native API's pipeline stream.
pub(crate) fn piped<Q: Method>(id: u64, request: &Q) -> v1::Request {
    v1::Request { id, method: Q::PATH.to_owned(), body: request.to_bytes().into() }
}

#[derive(Clone)]
pub(crate) struct Caller(Grpc<Channel>);

impl Caller {
    pub(crate) fn new(channel: Channel) -> Self {
        Self(Grpc::new(channel).max_decoding_message_size(usize::MAX))
    }

    pub(crate) async fn call<Q: Method + 'static>(
        &mut self,
        request: impl IntoRequest<Q>,
    ) -> Result<Response<Q::Reply>, Status> {
        self.call_at(Q::PATH, request.into_request()).await
    }

    /// Like [`Self::call`], but with any messages.
    pub(crate) async fn call_at<Q: Message + 'static, A: Message + Default + 'static>(
        &mut self,
        path: &'static str,
        request: Request<Q>,
    ) -> Result<Response<A>, Status> {
        self.0.ready().await.unwrap();
        self.0.unary(request, PathAndQuery::from_static(path), ProstCodec::default()).await
    }

    /// A call with a token.
    pub(crate) async fn call_as<Q: Method + 'static>(
        &mut self,
        token: &str,
        message: Q,
    ) -> Result<Response<Q::Reply>, Status> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
        self.call::<Q>(request).await
    }

    /// Makes a server-streaming call.
    pub(crate) async fn stream<Q: Method + 'static>(
        &mut self,
        request: Q,
    ) -> Result<Response<Streaming<Q::Reply>>, Status> {
        self.stream_at(Q::PATH, request).await
    }

    /// Like [`Self::stream`], but with another path.
    pub(crate) async fn stream_at<Q: Message + 'static, A: Message + Default + 'static>(
        &mut self,
        path: &'static str,
        request: Q,
    ) -> Result<Response<Streaming<A>>, Status> {
        self.0.ready().await.unwrap();
        self.0
            .server_streaming(
                Request::new(request),
                PathAndQuery::from_static(path),
                ProstCodec::default(),
            )
            .await
    }

    /// Makes a bidirectional streaming call.
    pub(crate) async fn exchange<Q: Method + 'static>(
        &mut self,
        requests: impl IntoStreamingRequest<Message = Q>,
    ) -> Result<Response<Streaming<Q::Reply>>, Status> {
        self.0.ready().await.unwrap();
        let path = PathAndQuery::from_static(Q::PATH);
        self.0.streaming(requests.into_streaming_request(), path, ProstCodec::default()).await
    }
}
