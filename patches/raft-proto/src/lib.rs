//! The messages that the published `raft` crate uses, as plain structs with a stable encoding of
//! our own.
//!
//! The bytes of a value do not change between releases. The first byte is a version, and an unknown
//! one is refused. Decoding accepts any bytes without a panic, recursion, or memory beyond a small
//! multiple of their length. The encoding is neither Protocol Buffers nor compatible with any other
//! project that uses `raft`.
//!
//! Entry data are `Bytes`: `raft` clones each entry several times on its way to disk, peers and
//! apply, and here each such clone is a reference count instead of a copy.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod confchange;
pub mod eraftpb;
mod wire;

pub use confchange::{ConfChangeI, conf_state_eq, new_conf_change_single};
pub use wire::{put_varint, take_varint};

pub mod prelude {
    //! The types that the `raft` crate re-exports.
    pub use crate::eraftpb::{
        ConfChange, ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2,
        ConfState, Entry, EntryType, HardState, Message, MessageType, Snapshot, SnapshotMetadata,
    };
}
