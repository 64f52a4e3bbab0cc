//! The rules of Consul's API: keys with locks, sessions, the catalog with its checks, and events.
//!
//! The rules follow Consul v1.16.3, including the first words of its error messages, which clients
//! match on. Consul's indexes are revisions here. An operation that changes nothing takes no
//! revision.
//!
//! Everything lives in the default namespace. Keys are separate from those of etcd's clients, so
//! that deleting a tree cannot remove another system's data. Services are shared with the registry:
//! see `catalog.rs`.

mod agent;
mod catalog;
mod keys;
pub(crate) mod reads;
mod sessions;
mod txn;

use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::tables::schema::{ObjectKey, Stored};
use crate::types::*;

fn key_of<T: Stored>(name: impl AsRef<[u8]>) -> ObjectKey {
    ObjectKey::of::<T>(NamespaceId::DEFAULT, name.as_ref())
}

/// The error for a state that differs from what the operation expects.
fn precondition_failed(reason: String) -> Rejection {
    RuleError::new(RuleErrorCode::Conflict, reason).into()
}

fn invalid(reason: impl Into<Box<str>>) -> Rejection {
    RuleError::new(RuleErrorCode::Invalid, reason).into()
}
