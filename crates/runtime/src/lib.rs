//! Everything that runs one member and that all APIs share: the driver with its disk and clock,
//! watches, listeners, authentication, limits, and the connections to other members.
//!
//! This crate parses no client protocol. An API gets connections from `listener` or calls from a
//! `call::Router`, and turns them into requests for the `driver`.
//! `docs/contributing/extending.md` walks through an example.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod advertise;
pub mod audit;
pub mod auth;
pub mod backup;
pub mod build;
pub mod call;
pub mod clock;
pub mod config;
pub mod context;
pub mod descriptors;
pub mod driver;
pub mod error_codes;
pub mod limits;
pub mod listener;
pub mod membership;
pub mod metrics;
pub mod peers;
pub mod protobuf;
pub mod record_store;
pub mod snapshot;
pub(crate) mod start_error;
pub mod tasks;
pub mod watch;

pub use crate::config::{Config, member_id, strip_scheme};
pub use crate::context::Context;
pub use crate::driver::handle::Consistency;
pub use crate::start_error::StartError;

/// Locks a mutex, ignoring poisoning. In the server, a panic never leaves locked data half updated.
pub fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// A new session id: 63 random bits, so it is unique and cannot be guessed.
pub fn random_id() -> Result<tenure_machine::SessionId, call::Status> {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes).map_err(|error| {
        call::Status::internal(format!("could not get random numbers from the system: {error}"))
    })?;
    Ok(tenure_machine::SessionId((u64::from_le_bytes(bytes) >> 1).max(1)))
}
