//! The common form of all calls, for gRPC, etcd's JSON and the native JSON.
//!
//! A service is written once, against encoded protobuf messages. The HTTP server
//! (`http/src/server`) and the transcoder (`http/src/transcode/mod.rs`) feed and drain these types.
//! Nothing here touches a socket.
//!
//! - [`Incoming`] reads only what the service asks for, and only then lets the peer send more. Once
//!   a message has started to arrive, it must be complete within a time limit.
//! - [`Outgoing`] is a bounded queue: a sender waits while it is full. So a slow reader costs a
//!   limited amount of memory and delays no other caller.
//! - Both charge their memory to the connection budget, except for small messages.
//!
//! When the caller disconnects, the future of its call is dropped and all clones of its `Outgoing`
//! are closed. The call may still take effect, because a proposed change is not undone.

mod incoming;
mod outgoing;
mod router;
mod status;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::{BufMut, BytesMut};

use crate::audit::AuditEntry;
use crate::limits::memory_budget::ConnectionBudget;
use crate::listener::ClientInfo;

pub use self::incoming::{Deframer, Incoming, reserve_for_request, too_slow};
pub use self::outgoing::{
    Closed, MessageBatcher, Outgoing, OutgoingReader, attach_permit, reserve,
};
pub use self::router::{
    ChunkedResponse, Method, Router, StreamFn, StreamFuture, UnaryFn, UnaryFuture, UnaryResponse,
};
pub use self::status::{Code, Status, response_not_sent};

/// How a call arrived: as gRPC or as JSON. A service only needs it where their behaviour differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// gRPC, for both the etcd API and the native API.
    Grpc,
    /// JSON under `/v3/*`, compatible with etcd's gRPC gateway.
    EtcdJson,
    /// JSON under `/v1/*`, the native API.
    NativeJson,
}

/// The metadata of a call.
#[derive(Clone, Debug)]
pub struct RequestMetadata {
    pub encoding: Encoding,
    /// gRPC metadata, or the HTTP headers.
    pub metadata: http::HeaderMap,
    /// The client's address. `None` for an in-process call.
    pub peer: Option<SocketAddr>,
    /// Whether the request's headers reveal that `peer` is a proxy.
    pub is_proxied: bool,
    /// The common name of the verified TLS client certificate.
    pub client_cn: Option<Arc<str>>,
    /// The connection's memory budget.
    pub budget: Arc<ConnectionBudget>,
    /// The call's audit log entry.
    pub audit_entry: Option<Arc<AuditEntry>>,
    /// The deadline from the `grpc-timeout` header, which the HTTP server enforces. A service may
    /// use it to refuse a call that cannot finish in time.
    pub deadline: Option<tokio::time::Instant>,
}

impl RequestMetadata {
    /// A call from a connected client, without a deadline or an audit log entry.
    pub fn from_client(client: ClientInfo, encoding: Encoding, metadata: http::HeaderMap) -> Self {
        let ClientInfo { address, certified, budget, .. } = client;
        Self {
            encoding,
            is_proxied: has_proxy_header(&metadata),
            metadata,
            peer: Some(address),
            client_cn: certified,
            budget,
            audit_entry: None,
            deadline: None,
        }
    }

    /// A call without a peer or headers, for tests and for calls made in process.
    pub fn local(encoding: Encoding) -> Self {
        Self {
            encoding,
            metadata: http::HeaderMap::new(),
            peer: None,
            is_proxied: false,
            client_cn: None,
            budget: ConnectionBudget::unlimited(),
            audit_entry: None,
            deadline: None,
        }
    }

    /// The address of the caller itself. `None` for a call in process, or through a proxy.
    pub fn direct_address(&self) -> Option<IpAddr> {
        self.peer.filter(|_| !self.is_proxied).map(|peer| peer.ip())
    }
}

/// Whether a request has one of the headers that proxies add. Their values are never trusted.
pub fn has_proxy_header(headers: &http::HeaderMap) -> bool {
    headers.keys().map(http::HeaderName::as_str).any(|name| {
        name.starts_with("x-forwarded-") || matches!(name, "forwarded" | "x-real-ip" | "via")
    })
}

/// The size of the prefix of each gRPC message: a compression flag and the length.
pub const FRAME_HEAD: usize = 5;

/// Appends `message` with its gRPC length prefix.
pub fn frame(message: &[u8], out: &mut BytesMut) {
    out.reserve(FRAME_HEAD + message.len());
    out.put_u8(0);
    // The memory limits keep responses far below 4 GiB.
    out.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
    out.put_slice(message);
}

/// Appends `message` with its gRPC length prefix, encoding it in place without a copy.
pub fn frame_message<M: prost::Message>(message: &M, out: &mut BytesMut) {
    let len = message.encoded_len();
    out.reserve(FRAME_HEAD + len);
    out.put_u8(0);
    out.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
    // A `BytesMut` grows on demand, so encoding cannot fail.
    let encoded = message.encode(out);
    debug_assert!(encoded.is_ok(), "a BytesMut grows on demand");
}
