//! Configurations, with their versions, schemas and candidates.

use std::sync::Arc;

use tenure_wire::tenure::v1;

use super::{CONFIG_BYTES, CONFIG_VERSION_BYTES, Tracked};
use crate::entry::coded::coded_struct;
use crate::entry::format0::absent;
use crate::types::*;

coded_struct! {
    /// One published version of a configuration key.
    #[derive(Default)]
    pub struct ConfigVersion as "a version of a configuration" {
        pub number: u64,
        /// The revision of the commit that created this version.
        pub revision: Revision,
        pub author: Box<str>,
        pub comment: Box<str>,
        /// The leader's clock at that commit, in milliseconds since 1970. Informational only.
        pub time_ms: u64,
        /// The number of the schema that this version was validated with, or zero.
        pub schema: u64,
        /// The version that this one was copied from, or zero.
        pub copy_of: u64,
        /// The version that was current when this one was published, or zero if none is known.
        pub previous: u64 [absent],
        /// Whether this version marks a deletion.
        pub deleted: bool,
        pub media: Box<str>,
        /// SHA-256 of the content.
        pub digest: [u8; 32],
        pub content: Arc<[u8]>,
    }
}

coded_struct! {
    /// The schema that a configuration key's contents must match.
    pub struct ConfigSchema as "a schema" {
        pub number: u64,
        pub revision: Revision,
        pub text: Arc<[u8]>,
    }
}

coded_struct! {
    /// A version that is being rolled out.
    pub struct ConfigCandidate as "a candidate" {
        pub version: ConfigVersion,
        pub rollout: v1::ConfigRollout,
    }
}

coded_struct! {
    /// The current state of a configuration key, which watchers get as a whole. Older versions are
    /// separate objects.
    #[derive(Default)]
    pub struct Config as "a configuration" {
        /// The revision of the newest change.
        pub revision: Revision,
        /// The number of the newest version.
        pub newest: u64,
        /// New version numbers must also be above this number, because the numbers up to it may
        /// have been used before a restore from backup.
        pub skipped_up_to: u64,
        /// The key's current version. `None` if the key is deleted.
        pub current: Option<ConfigVersion>,
        pub candidate: Option<ConfigCandidate>,
        /// The number of the newest schema.
        pub newest_schema: u64,
        pub schema: Option<ConfigSchema>,
        /// The stored versions with their sizes, in the order of their numbers.
        pub kept: Vec<(u64, u64)>,
    }
}

impl ConfigVersion {
    pub(crate) fn size(&self) -> u64 {
        (self.content.len() + self.author.len() + self.comment.len() + self.media.len()) as u64
    }
}

impl Tracked for Config {
    fn bytes(&self) -> u64 {
        let candidate = self.candidate.as_ref().map_or(0, |candidate| candidate.version.size());
        let schema = self.schema.as_ref().map_or(0, |schema| schema.text.len() as u64);
        let current = self.current.as_ref().map_or(0, ConfigVersion::size);
        CONFIG_BYTES + current + candidate + schema + 16 * self.kept.len() as u64
    }
}

impl Tracked for ConfigVersion {
    fn bytes(&self) -> u64 {
        CONFIG_VERSION_BYTES + self.size()
    }
}
