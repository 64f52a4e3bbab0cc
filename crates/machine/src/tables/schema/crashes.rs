//! The crashes of services and elections: see `rules/crashes.rs`.

use super::{Kind, ObjectKey, Tracked};
use crate::entry::coded::coded_struct;
use crate::types::*;

/// What has lost its last process. The letter is the first byte of the crash's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum CrashKind {
    Election = b'e',
    Service = b's',
}

impl CrashKind {
    pub(crate) const ALL: [Self; 2] = [Self::Election, Self::Service];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Election => "election",
            Self::Service => "service",
        }
    }

    /// The permission that covers the name.
    pub(crate) fn permission(self) -> Kind {
        match self {
            Self::Election => Kind::Locks,
            Self::Service => Kind::Services,
        }
    }

    pub(crate) fn key(self, namespace: NamespaceId, name: &[u8]) -> ObjectKey {
        ObjectKey::of::<Crash>(namespace, &[&[self as u8], name].concat())
    }

    /// The kind and the name in the key of a crash.
    pub(crate) fn split(key: &ObjectKey) -> Option<(Self, &[u8])> {
        let (letter, name) = key.name().split_first()?;
        Some((Self::ALL.into_iter().find(|kind| *kind as u8 == *letter)?, name))
    }
}

coded_struct! {
    /// The crash of the last process of a service or an election. Since cluster version 2.
    pub struct Crash as "a crash" {
        pub(crate) process: Box<str>,
        pub(crate) host: Box<str>,
        pub(crate) reason: Box<str>,
        pub(crate) wall: WallTime,
        /// When it is forgotten.
        pub(crate) until: Age,
    }
}

/// The accounted size of a crash, without its texts.
const CRASH_BYTES: usize = 64;

impl Tracked for Crash {
    fn bytes(&self) -> u64 {
        (CRASH_BYTES + self.process.len() + self.host.len() + self.reason.len()) as u64
    }

    fn due_age(&self) -> Option<Age> {
        Some(self.until)
    }
}
