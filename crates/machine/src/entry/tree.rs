//! Writes to the znode tree of the ZooKeeper API, and their replies.

use std::sync::Arc;

use crate::entry::coded::{Coded, coded_enum, coded_struct};
use crate::types::*;

/// The bits of [`AclEntry::perms`].
pub mod perms {
    pub const READ: u32 = 1;
    pub const WRITE: u32 = 2;
    pub const CREATE: u32 = 4;
    pub const DELETE: u32 = 8;
    pub const ADMIN: u32 = 16;
    pub const ALL: u32 = 31;
}

coded_struct! {
    /// The permissions of one identity on a znode.
    #[derive(Eq)]
    pub struct AclEntry as "an entry of an ACL" {
        pub perms: u32,
        pub scheme: Box<str>,
        pub id: Box<str>,
    }
}

impl AclEntry {
    /// Gives these permissions to every client.
    pub fn anyone(perms: u32) -> Self {
        Self { perms, scheme: "world".into(), id: "anyone".into() }
    }
}

coded_enum! {
    /// The kind of the newest change of a znode.
    #[derive(Copy, Eq)]
    pub enum ZnodeChangeKind as "a change of a node" {
        Created = 0,
        Data = 1,
        /// A child was created or deleted.
        Children = 2,
        Acl = 3,
    }
}

coded_struct! {
    pub struct Znode as "a node" {
        /// The revision at which the znode was created. `changed` is the revision of the last data
        /// change, and `children_changed` that of the last child creation or deletion.
        pub created: Revision,
        pub changed: Revision,
        pub children_changed: Revision,
        pub created_at: WallTime,
        pub changed_at: WallTime,
        /// The number of data changes; `acl_version` counts ACL changes. Both wrap around.
        pub version: i32,
        pub acl_version: i32,
        /// The number of children that were ever created, which is also the suffix of the next
        /// sequential child. A restore advances it.
        pub creations: i32,
        pub children: u32,
        /// ZooKeeper's `ephemeralOwner`: the session of an ephemeral znode, or a special value for
        /// a container or a znode with a time to live.
        pub owner: u64,
        /// When the znode will be deleted, unless it changes before then. Zero means never.
        pub until: LogTime,
        pub last_change: ZnodeChangeKind,
        /// The znode's ACL. Empty means that all clients may do everything.
        pub acl: Vec<AclEntry>,
        /// The znode's data. Null (`None`) is distinct from empty.
        pub data: Option<Arc<[u8]>>,
    }
}

impl Znode {
    /// Whether the ACL keeps a client without an identity from reading the znode.
    pub(crate) fn is_protected(&self) -> bool {
        let lets_anyone_read =
            |entry: &AclEntry| &*entry.scheme == "world" && entry.perms & perms::READ != 0;
        !self.acl.is_empty() && !self.acl.iter().any(lets_anyone_read)
    }

    /// Encodes the znode. Equal znodes have equal bytes.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        Coded::write(self, &mut bytes);
        bytes
    }

    /// The session that owns the znode, if it is ephemeral.
    pub fn session(&self) -> Option<SessionId> {
        (self.owner != 0 && self.owner >> 63 == 0).then_some(SessionId(self.owner))
    }
}

/// An authenticated identity of a ZooKeeper client: a scheme and an id, such as `ip` and
/// `10.0.0.7`.
pub type Identity = (Box<str>, Box<str>);

coded_struct! {
    /// Changes that a client requests together. Either all of them are applied, or none.
    pub struct TreeWrite as "a write to the tree" {
        pub session: SessionId,
        /// The connection that the session had when this was sent: see [`Op::TreeConnect`]. Only
        /// the newest connection of a session may write.
        ///
        /// [`Op::TreeConnect`]: crate::Op::TreeConnect
        pub connection: Revision,
        /// The sequence number of this write on its connection, from 0. If a write is lost on the
        /// way to the leader, all later writes are refused.
        pub number: u64,
        pub identities: Vec<Identity>,
        pub changes: Vec<TreeChange>,
    }
}

coded_enum! {
    pub enum TreeChange as "a change of the tree" {
        Create(NewZnode) = 1,
        Delete { path: Box<str>, version: i32 } = 2,
        SetData { path: Box<str>, data: Option<Arc<[u8]>>, version: i32 } = 3,
        SetAcl { path: Box<str>, acl: Vec<AclEntry>, version: i32 } = 4,
        /// Fails unless the znode has this version.
        Check { path: Box<str>, version: i32 } = 5,
    }
}

impl TreeChange {
    pub fn path(&self) -> &str {
        match self {
            Self::Create(new) => &new.path,
            Self::Delete { path, .. }
            | Self::SetData { path, .. }
            | Self::SetAcl { path, .. }
            | Self::Check { path, .. } => path,
        }
    }

    /// The size of the change's path, data and ACL, in bytes.
    fn bytes(&self) -> usize {
        let (data, acl) = match self {
            Self::Create(new) => (new.data.as_deref(), &new.acl[..]),
            Self::SetData { data, .. } => (data.as_deref(), &[][..]),
            Self::SetAcl { acl, .. } => (None, &acl[..]),
            Self::Delete { .. } | Self::Check { .. } => (None, &[][..]),
        };
        let acl: usize = acl.iter().map(|entry| 4 + entry.scheme.len() + entry.id.len()).sum();
        self.path().len() + data.map_or(0, <[u8]>::len) + acl
    }
}

impl TreeWrite {
    /// Whether the write only deletes or checks, so that full memory or a full disk allow it.
    pub fn only_finalizes(&self) -> bool {
        self.changes
            .iter()
            .all(|change| matches!(change, TreeChange::Delete { .. } | TreeChange::Check { .. }))
    }

    /// The approximate size of the write in the log, in bytes. The changes never count as larger
    /// than they were in the client's request, so a request within the size limit is not rejected
    /// later.
    pub fn weight(&self) -> usize {
        let identities: usize =
            self.identities.iter().map(|(scheme, id)| scheme.len() + id.len()).sum();
        identities + self.changes.iter().map(|change| 16 + change.bytes()).sum::<usize>()
    }
}

coded_struct! {
    pub struct NewZnode as "a new node" {
        pub path: Box<str>,
        /// The new znode's data. Null (`None`) is distinct from empty.
        pub data: Option<Arc<[u8]>>,
        pub acl: Vec<AclEntry>,
        pub lifetime: ZnodeLifetime,
        /// Appends the parent's next sequence number to the path.
        pub is_sequential: bool,
    }
}

coded_enum! {
    /// How long a znode lives.
    #[derive(Copy, Eq)]
    pub enum ZnodeLifetime as "a lifetime" {
        UntilDeleted = 0,
        /// An ephemeral znode, deleted when the session that created it ends.
        Session = 1,
        /// A container, deleted some time after its last child.
        Children = 2,
        /// A TTL znode, deleted once it has had no children and no writes for this many
        /// milliseconds.
        Unused(u64) = 3,
    }
}

/// The `ephemeralOwner` value of a container znode.
const CONTAINER: u64 = 1 << 63;
/// The first byte of the `ephemeralOwner` value of a TTL znode. The last five bytes hold the time
/// to live.
const TTL: u64 = 0xff << 56;
/// The longest time to live, in milliseconds.
pub(crate) const TTL_MAX_MS: u64 = (1 << 40) - 1;

impl ZnodeLifetime {
    /// The `ephemeralOwner` that ZooKeeper clients see for a znode with this lifetime.
    pub(crate) fn owner(self, session: SessionId) -> u64 {
        match self {
            Self::UntilDeleted => 0,
            Self::Session => session.0,
            Self::Children => CONTAINER,
            Self::Unused(ms) => TTL | ms,
        }
    }

    pub(crate) fn of_owner(owner: u64) -> Self {
        match owner {
            0 => Self::UntilDeleted,
            CONTAINER => Self::Children,
            owner if owner >> 63 == 0 => Self::Session,
            owner => Self::Unused(owner & TTL_MAX_MS),
        }
    }
}

coded_enum! {
    /// Why a change was refused. The numbers are those of ZooKeeper's protocol, without their sign.
    #[derive(Copy, Eq)]
    pub enum ZnodeError as "an error of the tree" {
        Unimplemented = 6,
        BadArguments = 8,
        NoNode = 101,
        NoAuth = 102,
        BadVersion = 103,
        NoChildrenForEphemerals = 108,
        NodeExists = 110,
        NotEmpty = 111,
        InvalidAcl = 114,
    }
}

coded_enum! {
    /// The reply to a [`TreeWrite`].
    pub enum TreeReply as "a reply of the tree" {
        /// One result for each change.
        Done(Vec<TreeResult>) = 1,
        /// The change at index `at` failed, so nothing was changed.
        Failed { at: u32, reason: ZnodeError } = 2,
    }
}

coded_enum! {
    pub enum TreeResult as "a result of the tree" {
        Created { path: Box<str>, node: Arc<Znode> } = 1,
        /// The znode after the change.
        Set(Arc<Znode>) = 2,
        /// A znode was deleted or checked.
        Done = 3,
    }
}
