//! What the servers of `consul agent` need besides Consul's API.
//!
//! - `lan` lets them find each other, and admits their agents.
//! - `discovery` keeps track of the servers' addresses.

pub(crate) mod discovery;
pub(crate) mod lan;
