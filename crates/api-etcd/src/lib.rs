//! The etcd v3 API: all services of `etcdserverpb`.
//!
//! Requests are checked in the same order as in etcd 3.7. Header fields, revisions, error codes,
//! messages and limits are the same wherever a client can see them. COMPAT.md lists the
//! differences.
//!
//! `machine` implements the semantics of transactions. This module only translates.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod auth;
pub(crate) mod chunked;
pub mod cluster;
pub(crate) mod encode;
pub mod errors;
pub(crate) mod events;
pub(crate) mod hash;
pub(crate) mod kv;
pub(crate) mod lease;
pub mod maintenance;
mod recipes;
mod snapshot;
pub mod watch;

use bytes::Bytes;
use prost::Message;
use tenure_runtime::Context;
use tenure_runtime::call::{Encoding, Incoming, Outgoing, RequestMetadata, Router, Status};
use tenure_runtime::driver::handle::RequestError;
use tenure_runtime::tasks::quorum_loss::Interruption;

pub fn mount(router: &mut Router, context: &Context) {
    kv::mount(router, context);
    watch::mount(router, context);
    lease::mount(router, context);
    cluster::mount(router, context);
    maintenance::mount(router, context);
    auth::mount(router, context);
    recipes::mount(router, context);
}

pub(crate) fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| Status::undecodable(&error))
}

pub(crate) fn encoded(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

pub(crate) fn failed(failure: RequestError) -> Status {
    errors::from_request_error(&failure)
}

/// True if the call must fail without a leader. etcd's gateway turns headers that start with
/// `Grpc-Metadata-` into metadata.
fn requires_leader(call: &RequestMetadata) -> bool {
    let name =
        if call.encoding == Encoding::EtcdJson { "grpc-metadata-hasleader" } else { "hasleader" };
    call.metadata.get(name).is_some_and(|value| value.as_bytes() == b"true")
}

pub(crate) fn require_leader(context: &Context, call: &RequestMetadata) -> Result<(), Status> {
    if requires_leader(call) && !context.has_leader() {
        Err(errors::NO_LEADER.into())
    } else {
        Ok(())
    }
}

/// Authenticates the caller. The returned context acts with the caller's permissions.
pub(crate) async fn admit(
    context: Context,
    call: &RequestMetadata,
    path: &'static str,
) -> Result<Context, Status> {
    context.admit(call, path).await.map_err(errors::from_auth_error)
}

/// Registers the handler for a streaming method. If the caller requires a leader, the stream ends
/// when the leader is lost. Otherwise it stays open, as in etcd.
pub(crate) fn stream<F, R>(router: &mut Router, context: &Context, path: &'static str, method: F)
where
    F: Fn(Context, Incoming, Outgoing) -> R + Clone + Send + Sync + 'static,
    R: Future<Output = Result<(), Status>> + Send + 'static,
{
    let context = context.clone();
    router.stream(path, move |call, incoming, outgoing| {
        let context = context.clone();
        let method = method.clone();
        async move {
            require_leader(&context, &call)?;
            let context = admit(context, &call, path).await?;

            let mut interruption = Interruption::of(&context.handle);
            let caller = context.clone();
            let requires_leader = requires_leader(&call);
            tokio::select! {
                ended = method(context, incoming, outgoing) => ended,
                () = caller.invalidated() => Err(errors::INVALID_AUTH_TOKEN.into()),
                failure = interruption.wait(), if requires_leader => Err(failed(failure)),
            }
        }
    });
}

/// Registers the handler for a unary method whose request and response are protobuf structs.
pub(crate) fn unary<Q, A, F, R>(
    router: &mut Router,
    context: &Context,
    path: &'static str,
    method: F,
) where
    Q: Message + Default + 'static,
    A: Message + 'static,
    F: Fn(Context, Q) -> R + Clone + Send + Sync + 'static,
    R: Future<Output = Result<A, Status>> + Send + 'static,
{
    let context = context.clone();
    router.unary(path, move |call, message| {
        let context = context.clone();
        let method = method.clone();
        async move {
            require_leader(&context, &call)?;
            let context = admit(context, &call, path).await?;
            let request = decode(message)?;
            Ok(encoded(&method(context, request).await?))
        }
    });
}
