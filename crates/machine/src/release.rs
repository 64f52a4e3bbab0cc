//! Which release this is, and a stand-in for the next one.
//!
//! Testing an upgrade takes two releases. To save a second build, a debug build can pretend to be
//! the next one, which changes one rule and one format:
//!
//! - Idempotency records are kept twice as long by default.
//! - Snapshots store the compaction marks as differences, in a new section.
//!
//! Both changes show how a real one must wait for the cluster version. Other builds have neither.

use std::sync::OnceLock;

/// The newest cluster version that this release supports.
pub const CLUSTER_VERSION: u16 = 2;

/// What the next release changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextChange {
    Rule,
    Format,
}

/// Set if this process pretends, to the change that does not wait for the cluster version.
static PRETENDED: OnceLock<Option<NextChange>> = OnceLock::new();

/// Makes a debug build act as the next release. Call it before any state exists. The change
/// `ungated` takes effect at once, as it would in a careless release.
#[doc(hidden)]
pub fn pretend_next_release(ungated: Option<NextChange>) {
    PRETENDED.get_or_init(|| ungated);
}

pub(crate) fn is_next_release() -> bool {
    cfg!(debug_assertions) && PRETENDED.get().is_some()
}

/// The name of this release, such as `0.1.0`.
pub fn release() -> &'static str {
    if is_next_release() {
        concat!(env!("CARGO_PKG_VERSION"), "+next")
    } else {
        env!("CARGO_PKG_VERSION")
    }
}

/// The release that a member reports, without its build. One release has a build for each
/// architecture, so only a replay that differs makes another build suspect.
pub fn without_build(release: &str) -> &str {
    release.split_once(' ').map_or(release, |(version, _)| version)
}

/// [`CLUSTER_VERSION`], or one more in a process that pretends to be the next release.
pub fn supported_version() -> u16 {
    CLUSTER_VERSION + u16::from(is_next_release())
}

impl NextChange {
    /// Whether this change applies to a state with that cluster version.
    pub(crate) fn is_in_force(self, cluster_version: u16) -> bool {
        is_next_release()
            && (cluster_version > CLUSTER_VERSION || PRETENDED.get() == Some(&Some(self)))
    }
}
