//! The other primitives: keys, watches, counters, settings, services, pools and transactions.

pub(crate) mod config;
pub(crate) mod counter;
pub mod file;
pub(crate) mod follower;
pub(crate) mod kv;
pub(crate) mod pool;
pub(crate) mod registry;
pub(crate) mod reservation;
pub(crate) mod service_feed;
pub(crate) mod txn;
pub(crate) mod watch;
