//! Finds the handler of a call by its path.

use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryFutureExt as _;

use super::RequestMetadata;
use super::incoming::Incoming;
use super::outgoing::Outgoing;
use super::status::Status;
use crate::limits::memory_budget::BudgetExceeded;

/// The response of a unary call.
pub enum UnaryResponse {
    Whole(Bytes),
    /// A response that is too large to encode at once, and is encoded while the caller reads it.
    Chunked(Box<dyn ChunkedResponse>),
}

/// A response with a long list, encoded chunk by chunk as the client reads it.
pub trait ChunkedResponse: Send {
    /// True for the response to a range read.
    fn is_range(&self) -> bool;

    /// The length of the whole encoded message, in bytes.
    fn message_len(&self) -> usize;

    /// The message without its list, and the field number of the list. Call this before taking the
    /// first chunk.
    fn without_list(&self) -> (Bytes, u32);

    /// Charges the memory budget for the records that are kept alive only by this response. Call
    /// this regularly while the response waits to be read.
    fn recount(&mut self) -> Result<(), BudgetExceeded>;

    /// The next chunk of the encoded message, or `None` after the last.
    fn next_chunk(&mut self) -> Option<Bytes>;

    /// The total length of all chunks that [`Self::next_json`] returns.
    fn json_len(&self) -> usize;

    /// The next chunk of the list as JSON, without its brackets, or `None` after the last.
    fn next_json(&mut self, is_first: bool) -> Option<Bytes>;
}

impl From<Bytes> for UnaryResponse {
    fn from(message: Bytes) -> Self {
        Self::Whole(message)
    }
}

impl UnaryResponse {
    /// The length of the encoded message, in bytes.
    pub fn message_len(&self) -> usize {
        match self {
            Self::Whole(message) => message.len(),
            Self::Chunked(response) => response.message_len(),
        }
    }

    /// The start of the encoded message, including at least its whole response header.
    pub fn head(&self) -> Bytes {
        match self {
            Self::Whole(message) => message.clone(),
            Self::Chunked(response) => response.without_list().0,
        }
    }

    /// True for the response to a range read.
    pub fn is_range(&self) -> bool {
        matches!(self, Self::Chunked(response) if response.is_range())
    }

    /// The whole encoded message, for in-process callers.
    pub fn into_bytes(self) -> Bytes {
        match self {
            Self::Whole(message) => message,
            Self::Chunked(mut response) => {
                std::iter::from_fn(|| response.next_chunk()).collect::<Vec<_>>().concat().into()
            }
        }
    }
}

pub type UnaryFuture = Pin<Box<dyn Future<Output = Result<UnaryResponse, Status>> + Send>>;
pub type StreamFuture = Pin<Box<dyn Future<Output = Result<(), Status>> + Send>>;
pub type UnaryFn = Arc<dyn Fn(RequestMetadata, Bytes) -> UnaryFuture + Send + Sync>;
pub type StreamFn = Arc<dyn Fn(RequestMetadata, Incoming, Outgoing) -> StreamFuture + Send + Sync>;

/// The handler of an RPC method, either unary or streaming. A server-streaming handler reads its
/// single request from `Incoming`.
#[derive(Clone)]
pub enum Method {
    Unary(UnaryFn),
    Stream(StreamFn),
}

/// RPC handlers by path, such as `/etcdserverpb.KV/Put`. Filled at startup, read-only afterwards.
#[derive(Default)]
pub struct Router {
    methods: HashMap<&'static str, Method>,
}

impl Router {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn unary<F, R>(&mut self, path: &'static str, method: F)
    where
        F: Fn(RequestMetadata, Bytes) -> R + Send + Sync + 'static,
        R: Future<Output = Result<Bytes, Status>> + Send + 'static,
    {
        self.unary_chunked(path, move |call, message| {
            method(call, message).map_ok(UnaryResponse::Whole)
        });
    }

    /// Like [`Self::unary`], but the response may be [`UnaryResponse::Chunked`].
    pub fn unary_chunked<F, R>(&mut self, path: &'static str, method: F)
    where
        F: Fn(RequestMetadata, Bytes) -> R + Send + Sync + 'static,
        R: Future<Output = Result<UnaryResponse, Status>> + Send + 'static,
    {
        let method: UnaryFn = Arc::new(move |call, message| Box::pin(method(call, message)));
        self.insert(path, Method::Unary(method));
    }

    pub fn stream<F, R>(&mut self, path: &'static str, method: F)
    where
        F: Fn(RequestMetadata, Incoming, Outgoing) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let method: StreamFn =
            Arc::new(move |call, incoming, outgoing| Box::pin(method(call, incoming, outgoing)));
        self.insert(path, Method::Stream(method));
    }

    fn insert(&mut self, path: &'static str, method: Method) {
        let before = self.methods.insert(path, method);
        assert!(before.is_none(), "method {path} is mounted twice");
    }

    /// Replaces every method with the result of calling `wrapper` on it.
    pub fn wrap(&mut self, wrapper: impl Fn(&'static str, Method) -> Method) {
        self.methods =
            self.methods.drain().map(|(path, method)| (path, wrapper(path, method))).collect();
    }

    pub fn find(&self, path: &str) -> Option<&Method> {
        self.methods.get(path)
    }

    /// All registered method paths, in no particular order.
    pub fn paths(&self) -> impl Iterator<Item = &'static str> {
        self.methods.keys().copied()
    }

    /// The error for an unknown method path. It uses the message of Go's gRPC server, because
    /// clients display it.
    pub fn unknown(&self, path: &str) -> Status {
        let Some((service, method)) = path.strip_prefix('/').and_then(|rest| rest.rsplit_once('/'))
        else {
            return Status::unimplemented(format!("malformed method name: {path:?}"));
        };
        let of_service =
            |known: &str| known[1..].rsplit_once('/').is_some_and(|(name, _)| name == service);
        if self.paths().any(of_service) {
            Status::unimplemented(format!("unknown method {method} for service {service}"))
        } else {
            Status::unimplemented(format!("unknown service {service}"))
        }
    }
}
