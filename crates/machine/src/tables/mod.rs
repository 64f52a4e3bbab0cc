//! The state: tables with their indexes, and the structures that they are made of. The rules are
//! elsewhere.

pub(crate) mod all_keys;
pub(crate) mod blocks;
pub(crate) mod changes;
pub(crate) mod counts;
pub(crate) mod history;
pub(crate) mod indexes;
pub(crate) mod jobs;
pub(crate) mod keys;
pub(crate) mod locks;
pub(crate) mod members;
pub(crate) mod memory;
pub(crate) mod objects;
pub(crate) mod ordered;
pub(crate) mod permissions;
pub(crate) mod queue_settings;
pub(crate) mod requests;
pub(crate) mod schema;
pub(crate) mod sessions;
pub(crate) mod snapmap;
pub(crate) mod steps;
pub(crate) mod waits;
