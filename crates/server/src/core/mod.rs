//! The running member: the driver loop, the threads that run it, its disk, and the delivery of
//! replies and changes.

pub(crate) mod crash_loop;
pub(crate) mod disk_fs;
pub(crate) mod dispatcher;
pub(crate) mod driver;
pub(crate) mod executor;
pub(crate) mod expensive_requests;
pub(crate) mod handle;
pub(crate) mod identity;
pub(crate) mod missing_peers;
pub(crate) mod peer_rtt;
pub(crate) mod principal;
pub(crate) mod quorum_loss;
pub(crate) mod reads;
pub(crate) mod response_queue;
pub(crate) mod span_index;
pub(crate) mod subscription;
pub(crate) mod znode_watches;
