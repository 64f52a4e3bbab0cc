//! Replaces the `protobuf` crate, from which the published `raft` crate needs only one trait and
//! one error type. This keeps `protoc`, and a parser with an open security advisory, out of the
//! dependency tree.
//!
//! The bytes are not Protocol Buffers but the format of `raft-proto`.
//! ARCHITECTURE.md gives the reasons.

use std::fmt;

/// A value that can be encoded to bytes and decoded, in place of `protobuf::Message`.
pub trait Message {
    /// The length of the output of `write_to_bytes`. `raft` uses it to limit the size of messages.
    fn compute_size(&self) -> u32;

    fn write_to_bytes(&self) -> Result<Vec<u8>, ProtobufError>;

    /// Replaces the value with the decoded one. Empty input decodes to the default value.
    fn merge_from_bytes(&mut self, bytes: &[u8]) -> Result<(), ProtobufError>;
}

/// The input is not a valid encoding. Input may come from another member or from disk, so decoding
/// validates everything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProtobufError;

impl fmt::Display for ProtobufError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the bytes are not an encoded value")
    }
}

impl std::error::Error for ProtobufError {}
