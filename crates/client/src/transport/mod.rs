//! Calls to the cluster: connections, logins, request ids, retries and errors.
//!
//! `client` decides whether to send a call again, and `pipeline.rs` sends it.

pub(crate) mod abandoned;
pub(crate) mod client;
pub(crate) mod clock;
pub(crate) mod commands;
pub(crate) mod context;
pub(crate) mod credentials;
pub(crate) mod declare;
pub(crate) mod dns;
pub(crate) mod error;
pub(crate) mod executor;
pub mod grpc;
pub(crate) mod object_watch;
pub(crate) mod outage;
pub(crate) mod pipeline;
pub(crate) mod record;
pub(crate) mod remote;
pub(crate) mod renewal_thread;
pub(crate) mod requests;
pub(crate) mod stream;
pub(crate) mod trace;
