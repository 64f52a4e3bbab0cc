//! Delivers the changes of each applied log entry to the watches that they match.

pub mod dispatcher;
pub mod range_index;
pub mod subscription;
pub mod znode_watches;
