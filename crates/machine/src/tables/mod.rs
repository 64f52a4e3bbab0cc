//! The replicated state: its tables, their indexes, and the data structures that implement them.
//! The logic that changes the state is in `rules`.

pub(crate) mod all_keys;
pub(crate) mod blocks;
pub(crate) mod changes;
pub(crate) mod counts;
pub(crate) mod format0;
pub(crate) mod history;
pub(crate) mod indexes;
pub(crate) mod jobs;
pub(crate) mod keys;
pub(crate) mod locks;
pub(crate) mod members;
pub(crate) mod memory;
pub(crate) mod meter;
pub(crate) mod objects;
pub(crate) mod ordered;
pub(crate) mod outages;
pub(crate) mod permissions;
pub(crate) mod queue_settings;
pub(crate) mod recipe_locks;
pub(crate) mod record_index;
pub(crate) mod requests;
pub(crate) mod schema;
pub(crate) mod sessions;
pub(crate) mod slot_index;
pub(crate) mod snapmap;
pub(crate) mod visits;
pub(crate) mod waits;
