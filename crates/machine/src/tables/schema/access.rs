//! Users, roles, permissions and namespaces.

use tenure_wire::tenure::v1;

use super::Tracked;
use crate::entry::coded::{coded_enum, coded_struct};
use crate::types::*;

/// Users with this role may do everything.
pub const ROOT: &str = "root";

coded_enum! {
    /// Whether access control is on.
    #[derive(Copy, Eq, Default)]
    pub enum AccessMode as "a mode of access" {
        #[default]
        Off = 0,
        /// Nothing is refused, but denials are counted.
        Observe = 1,
        On = 2,
    }
}

coded_struct! {
    /// The settings of access control. Missing until the first change of users, roles or mode.
    #[derive(Default)]
    pub struct Access as "access" {
        pub mode: AccessMode,
        /// The access control revision, which increases with each change of users, roles or mode.
        pub revision: u64,
        /// The key that signs login tokens, so that any member can verify them. Empty until the
        /// first login.
        pub token_key: Box<[u8]>,
        /// The number of the newest namespace. Numbers are never used again.
        pub next_namespace: u32,
    }
}

coded_struct! {
    pub struct User as "a user" {
        /// A bcrypt hash, as in etcd.
        pub password: Box<str>,
        /// The user logs in with a certificate.
        pub no_password: bool,
        /// The user's roles, sorted by name. The role `root` need not exist as an object.
        pub roles: Vec<Box<str>>,
        /// The user's login tokens from before this access control revision are invalid.
        pub since: u64,
    }
}

coded_struct! {
    /// A user's logged-out logins, each with the time at which its token would have expired.
    #[derive(Default)]
    pub struct Logouts as "logouts" {
        pub(crate) ended: Vec<(u64, LogTime)>,
    }
}

coded_enum! {
    /// The kind of resource that a permission applies to. The numbers are stored and never change.
    #[derive(Copy, Eq, PartialOrd, Ord, Hash)]
    pub enum Kind as "a resource kind" {
        Keys = 1,
        Locks = 2,
        /// Includes sequences.
        Counters = 4,
        Pools = 5,
        /// Idempotency records, named by their scope.
        Idempotency = 7,
        /// Includes their jobs.
        Queues = 8,
        Schedules = 9,
        Configs = 10,
        Services = 11,
        /// Sessions of other users. Users need no permission for their own sessions.
        Sessions = 12,
        /// The znodes of the ZooKeeper API.
        Znodes = 13,
        // The following permission kinds apply to the whole cluster, not to named resources.
        Members = 32,
        Backups = 33,
        /// The permission to compact the key history.
        History = 34,
    }
}

pub(crate) const KINDS: [(Kind, &str); 14] = [
    (Kind::Keys, "keys"),
    (Kind::Locks, "locks"),
    (Kind::Counters, "counters"),
    (Kind::Pools, "pools"),
    (Kind::Idempotency, "idempotency"),
    (Kind::Queues, "queues"),
    (Kind::Schedules, "schedules"),
    (Kind::Configs, "configs"),
    (Kind::Services, "services"),
    (Kind::Sessions, "sessions"),
    (Kind::Znodes, "nodes"),
    (Kind::Members, "members"),
    (Kind::Backups, "backups"),
    (Kind::History, "history"),
];

impl Kind {
    pub fn name(self) -> &'static str {
        KINDS.iter().find(|(kind, _)| *kind == self).map_or("", |(_, name)| name)
    }

    pub(crate) fn is_cluster_wide(self) -> bool {
        self >= Self::Members
    }

    /// The permission kind for the letter that identifies an object kind in keys; see `kinds!`
    /// above.
    pub fn of_letter(letter: u8) -> Option<Self> {
        Some(match letter {
            b'l' | b'v' => Self::Locks,
            b's' => Self::Sessions,
            b'c' | b'n' => Self::Counters,
            b'p' | b'h' => Self::Pools,
            b'f' | b'x' => Self::Configs,
            b'r' | b'g' | b'b' => Self::Services,
            b'i' => Self::Idempotency,
            b'q' | b'j' => Self::Queues,
            b't' => Self::Schedules,
            b'z' => Self::Znodes,
            _ => return None,
        })
    }
}

coded_struct! {
    /// A permission for a range of names, written as in etcd: an empty end means one name, and an
    /// end of one zero byte means all names from the first on.
    #[derive(Eq, PartialOrd, Ord)]
    pub struct Permission as "a permission" {
        pub namespace: NamespaceId,
        pub kind: Kind,
        pub key: Box<[u8]>,
        pub range_end: Box<[u8]>,
        /// The allowed verbs, as a bit mask.
        pub verbs: u8,
    }
}

impl Permission {
    fn bytes(&self) -> u64 {
        64 + (self.key.len() + self.range_end.len()) as u64
    }
}

coded_struct! {
    #[derive(Default)]
    pub struct Role as "a role" {
        pub permissions: Vec<Permission>,
    }
}

impl Access {
    /// Returns a copy whose access control revision is advanced by `gap`, for a restore. Login
    /// tokens that the old cluster signed after the backup must not appear newer than a password
    /// set after the restore.
    pub(crate) fn after_gap(&self, gap: u64) -> Self {
        Self { revision: self.revision.saturating_add(gap), ..self.clone() }
    }
}

impl Tracked for Access {
    fn bytes(&self) -> u64 {
        self.token_key.len() as u64
    }
}

impl Tracked for User {
    fn bytes(&self) -> u64 {
        // The user's data is counted twice, because the access index has a copy.
        2 * (self.password.len() + self.roles.iter().map(|role| role.len() + 32).sum::<usize>())
            as u64
    }
}

impl Tracked for Logouts {
    fn bytes(&self) -> u64 {
        // The ended logins are counted twice, because the access index has a copy.
        2 * 16 * self.ended.len() as u64
    }
}

impl Tracked for Role {
    fn bytes(&self) -> u64 {
        self.permissions.iter().map(|permission| 2 * permission.bytes()).sum()
    }
}

coded_struct! {
    pub struct Namespace as "a namespace" {
        pub id: NamespaceId,
        pub quota: v1::NamespaceQuota,
    }
}

impl Tracked for Namespace {}
