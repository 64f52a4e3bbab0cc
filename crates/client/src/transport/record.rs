//! Records: a key with its value at one revision.

use bytes::Bytes;
use tenure_wire::tenure::v1;

use crate::transport::declare::{either, mirror};

mirror! {
    /// A key with its value at one revision.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Record from record: v1::Record {
        /// The key.
        pub key: Bytes = either(record.key, record.key_bytes),
        /// The value. Empty if only keys were requested.
        pub value: Bytes = either(record.value, record.value_bytes),
        /// The revision at which the key was created.
        pub create_revision: u64,
        /// The revision of its last change.
        pub mod_revision: u64,
        /// The key's version: 1 when it is created, and incremented by each change.
        pub version: u64,
        /// The session whose end deletes the key, or 0.
        pub session: u64,
    }
}

impl Record {
    /// The key as text, if it is UTF-8.
    #[must_use]
    pub fn key_str(&self) -> Option<&str> {
        std::str::from_utf8(&self.key).ok()
    }

    /// The value as text, if it is UTF-8.
    #[must_use]
    pub fn value_str(&self) -> Option<&str> {
        std::str::from_utf8(&self.value).ok()
    }
}
