//! Continuous backups: a base and the log after it, in a directory or in S3.
//!
//! The state is a function of the log. So a backup is restored by replaying it, and it proves
//! itself: each entry carries the cluster's own checksum, which the replay must reach.
//!
//! - [`object_storage`] reads and writes objects, which never change, and encrypts them.
//! - [`chain`] gives them names, and decides which to restore.
//! - [`forks`] tells the histories of one cluster apart.
//! - `expiry` deletes old ones.
//! - [`writer`] is `tenure backup run`: it follows a member, and uploads.
//! - [`replay`] restores and verifies.
//! - [`revocations`] keeps the members' lists of revoked certificates.
//!
//! `docs/design/backups.md` has the reasons.

pub mod chain;
mod expiry;
pub mod forks;
pub mod object_storage;
pub mod replay;
pub mod revocations;
mod s3;
pub mod writer;

/// Why a backup could not be read or written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The store, the cluster or the local disk has failed. That may pass.
    #[error("{0}")]
    Unavailable(String),
    /// The location, the key or another setting is wrong.
    #[error("{0}")]
    Setting(String),
    /// An object is damaged or missing.
    #[error("{0}")]
    Damaged(String),
    /// The objects are intact, but this release does not apply them as the cluster did.
    #[error("{0}")]
    OtherResult(String),
    /// A build before release 0.1.0 has written the log, which this release cannot replay.
    #[error(
        "the continuous backup was written by a build from before release 0.1.0, whose data this \
         release reads only from a backup file"
    )]
    Format0,
    /// Like `Damaged`, but everything up to this time, in ms since 1970, can be restored.
    #[error("{reason}")]
    Incomplete { reason: String, until_ms: u64 },
}
