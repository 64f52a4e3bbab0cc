//! Tenure's own commands, one file for each. Close relatives, such as `lock` and `elect`, share
//! one.

pub(crate) mod access;
pub(crate) mod call;
pub(crate) mod certs;
pub(crate) mod completion;
pub(crate) mod config;
pub(crate) mod counter;
pub(crate) mod gate;
pub(crate) mod guard;
pub(crate) mod job;
pub(crate) mod kv;
pub(crate) mod lock;
pub(crate) mod log;
pub(crate) mod member;
pub(crate) mod migrate;
pub(crate) mod namespace;
pub(crate) mod once;
pub(crate) mod pool;
pub(crate) mod queue;
pub(crate) mod reserve;
pub(crate) mod serve;
pub(crate) mod service;
pub(crate) mod session;
pub(crate) mod simulate;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod tour;
pub(crate) mod watch;
pub(crate) mod znode;
