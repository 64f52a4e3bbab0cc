//! Checks fencing tokens at the resource: in SQL databases, object stores and files.
//!
//! A lock service grants a lock to one holder at a time. It cannot stop a holder that was frozen,
//! lost its lock and then continues to write. Only the resource can do that: it remembers the
//! highest fencing token that has written, and refuses lower ones.
//!
//! - [`Pack`] is plain SQL for any language: tables and functions for PostgreSQL, MySQL, MariaDB
//!   and SQLite. `tenure guard sql` prints it.
//! - [`Tx`] is a transaction for `sqlx` that uses them. It needs the feature of a database.
//! - [`add_to_outbox`] adds a job inside a transaction, and [`relay`] sends it to its queue after
//!   the commit. They also need the feature `outbox`.
//!
//! Without features, this crate only has the SQL packs as text, and [`files`].

#![warn(missing_docs)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

#[cfg(any(feature = "postgres", feature = "mysql", feature = "sqlite"))]
mod dialect;
pub mod files;
#[cfg(feature = "objects")]
pub mod objects;
#[cfg(all(feature = "outbox", any(feature = "postgres", feature = "mysql", feature = "sqlite")))]
mod outbox;
mod pack;
#[cfg(all(feature = "outbox", any(feature = "postgres", feature = "mysql", feature = "sqlite")))]
pub mod relay;
#[cfg(any(feature = "postgres", feature = "mysql", feature = "sqlite"))]
mod tx;

#[cfg(any(feature = "postgres", feature = "mysql", feature = "sqlite"))]
pub use dialect::Dialect;
pub use files::Token;
#[cfg(all(
    feature = "outbox",
    any(feature = "postgres", feature = "mysql", feature = "sqlite")
))]
pub use outbox::add_to_outbox;
pub use pack::Pack;
#[cfg(any(feature = "postgres", feature = "mysql", feature = "sqlite"))]
pub use tx::{Error, Tx, install};
