//! What `consul agent` needs besides Consul's API.
//!
//! - `lan` lets its servers find each other, and admits their agents.
//! - `discovery` keeps track of the servers' addresses.
//! - [`agent`] is the agent itself, which serves the programs of one machine.

pub mod agent;
pub(crate) mod discovery;
pub(crate) mod lan;
