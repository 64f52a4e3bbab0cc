//! The driver: the event loop that owns the member, together with its threads, its disk, and its
//! request and response queues.
//!
//! An API sends requests through a `handle::Handle`, and receives replies and watch events in a
//! `response_queue::ResponseQueue`.

mod backup_wait;
pub mod crash_loop;
pub mod disk_fs;
pub mod event_loop;
pub mod executor;
pub(crate) mod expensive_requests;
pub mod handle;
pub mod identity;
pub mod peer_rtt;
pub mod principal;
pub mod reads;
pub mod response_queue;
mod slow_syncs;
mod store_calls;
