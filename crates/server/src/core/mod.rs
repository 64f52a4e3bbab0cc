//! The running member: the driver loop, the threads that run it, its disk and clock, and the
//! streams that receive changes.

pub(crate) mod absence;
pub(crate) mod applying;
pub(crate) mod caller;
pub(crate) mod disk_fs;
pub(crate) mod dispatcher;
pub(crate) mod driver;
pub(crate) mod handle;
pub(crate) mod heavy;
pub(crate) mod identity;
pub(crate) mod line;
pub(crate) mod majority;
pub(crate) mod node_watches;
pub(crate) mod reads;
pub(crate) mod span_index;
pub(crate) mod subscription;
pub(crate) mod trips;
pub(crate) mod turns;
