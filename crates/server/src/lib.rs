//! One member of Tenure with everything around it: sockets, disk, clock, the driver's thread and
//! the APIs.
//!
//! The path of a call: the listener (`front/`) passes its bytes to an API (`doors/`), which
//! converts them into a transaction or a read. The driver (`core/`) owns the member, carries out
//! its effects, and replies in batches.
//!
//! - For a single member, `Server::start` returns when the member can serve requests, which means
//!   that it has applied an entry of its own term. A member of a larger cluster reports this with
//!   `/readyz`.
//! - An acknowledged write is applied and, unless `fsync` is off, on disk.
//! - If a server cannot start, the error is one sentence that includes the remedy.
//! - `stop` responds to open calls, or reports that their outcome is unknown, and closes the data
//!   directory.
//! - A second server on the same directory is refused.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod access;
mod advertise;
mod as_etcd;
mod audit;
pub mod backup;
pub mod call;
pub mod certs;
mod clock;
mod config;
mod context;
mod core;
mod descriptors;
mod doors;
mod duties;
mod error_codes;
mod front;
pub mod import;
mod limits;
mod membership;
pub mod metrics;
mod origin_check;
mod peers;
mod protobuf;
mod schema;
mod server;
mod snapshot;
mod start_error;
mod startup;

pub use tenure_replica::is_loopback;

pub use crate::certs::authority::ClusterSecret;
pub use crate::config::{
    AsEtcd, AsZooKeeper, Compaction, Config, HttpConfig, REVOKED_FILE, TLS_ONLY_FILE, TlsFiles, TlsSettings,
    TlsVersion, TourBody, TourHook,
};
pub(crate) use crate::config::{member_id, strip_scheme};
pub(crate) use crate::context::Context;
pub use crate::core::crash_loop::{CrashLoopError, CrashRecord, LogError, StoppedLog};
pub use crate::core::disk_fs::DirectoryError;
pub use crate::core::driver::DriverExit;
pub use crate::doors::http::HttpServer;
pub use crate::doors::pages::{ETCD_CLUSTER_VERSION, ETCD_VERSION};
pub use crate::doors::zookeeper::source as zookeeper_source;
pub use crate::doors::{json, pages, transcode};
pub use crate::origin_check::OriginCheck;
pub use crate::peers::join_token::join_needs_tls;
pub use crate::server::Server;
pub use crate::start_error::StartError;

/// The parts of the Consul API that `tenure agent` needs.
pub mod consul {
    pub use crate::advertise::source_for;
    pub use crate::doors::consul::dns::{DnsListener, Resolver, Transport};
    pub use crate::doors::consul::{AGENT_HEADER, CONSUL_VERSION, NO_LEADER};
    pub use crate::duties::probes::{ProbeRunner, ProbedCheck, Reporter};
    pub use tenure_machine::consul::CheckResult;

    /// Listens on `address`. `flag` is the command-line flag that error messages name.
    ///
    /// # Errors
    /// If the address is not valid or not free.
    pub fn listen(address: &str, flag: &'static str) -> Result<tokio::net::TcpListener, crate::StartError> {
        crate::advertise::listen(crate::advertise::resolve(address)?, flag)
    }
}

/// Locks a mutex, ignoring poisoning. In this crate, a panic never leaves locked data half updated.
pub(crate) fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// A new session id: 63 random bits, so it is unique and cannot be guessed.
pub(crate) fn random_id() -> Result<tenure_machine::SessionId, call::Status> {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes)
        .map_err(|error| call::Status::internal(format!("could not get random numbers from the system: {error}")))?;
    Ok(tenure_machine::SessionId((u64::from_le_bytes(bytes) >> 1).max(1)))
}
