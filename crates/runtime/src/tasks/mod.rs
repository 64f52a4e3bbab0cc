//! Background tasks that need a socket, a calendar or a timer, which the state machine does not
//! have.
//!
//! The leader runs health checks and schedules, and proposes their results. Every member watches
//! for missing peers and for the loss of its quorum, and samples its own load.

pub mod checks;
pub mod load;
pub mod missing_peers;
pub mod probes;
pub mod quorum_loss;
pub mod schedules;
