//! Starts one member of Tenure: opens its data directory and its ports, and connects the APIs to
//! the runtime.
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

mod as_etcd;
mod audit;
mod consul;
mod founding;
mod health;
mod ports;
mod rejoin;
mod server;
mod startup;
#[cfg(test)]
mod toy;

pub use tenure_runtime::StartError;
pub use tenure_runtime::config::{
    AsEtcd, AsZooKeeper, BackupLocation, Compaction, Config, HttpConfig, PlainText, PortConfig,
    PortProtocol, TlsFiles, TlsSettings, TlsVersion, TourBody, TourHook, WriteHook,
};
pub use tenure_runtime::driver::disk_fs::DirectoryError;
pub use tenure_runtime::driver::event_loop::DriverExit;

pub use crate::server::Server;
