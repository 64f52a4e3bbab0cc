//! The znode tree of the ZooKeeper API.
//!
//! A znode has data, an ACL, and three counters. One commit changes a znode and its parent.
//! Ephemeral znodes are deleted in the commit that ends their session.
//!
//! A failed change is a normal reply and not a rejection, because the connection's write sequence
//! number must still advance. Everything that a write changed before it failed is undone.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use crate::commit::Commit;
use crate::entry::reply::{Change, OpReply, Rejection};
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::entry::tree::{
    AclEntry, Identity, NewZnode, TTL_MAX_MS, TreeChange, TreeReply, TreeResult, TreeWrite, Znode,
    ZnodeChangeKind, ZnodeError, ZnodeLifetime, perms,
};
use crate::state::Machine;
use crate::tables::schema::{Object, ObjectKey, Stored as _};
use crate::tables::sessions::Session;
use crate::types::*;

/// A container znode is deleted this long after its last child was removed.
const CONTAINER_MS: u64 = 60_000;
/// The znodes that always exist, with the number of their children.
pub(crate) const BUILTIN_ZNODES: [(&str, u32); 4] =
    [("/", 1), ("/zookeeper", 2), (CONFIG, 0), (QUOTAS, 0)];
/// This znode stays empty, because the Curator client would switch to any server addresses in it.
const CONFIG: &str = "/zookeeper/config";
/// ZooKeeper's tools put quotas below this znode.
const QUOTAS: &str = "/zookeeper/quota";
/// The size limit of an ACL, about 300 entries. Each change of a znode or of its children copies
/// the ACL.
const ACL_BYTES_MAX: usize = 16 << 10;
/// When a session ends, a parent changes once for each of its ephemeral children, as in ZooKeeper.
/// If its ACL is larger than this, it changes only once for all of them.
const SMALL_ACL_BYTES: usize = 512;

impl Commit<'_> {
    /// Creates the znodes that always exist.
    fn create_builtin_znodes(&mut self) {
        if self.m.object::<Znode>(self.txn.namespace, b"/").is_some() {
            return;
        }
        for (path, node) in builtin_znodes() {
            let node = Znode { creations: self.m.first_znode_sequence, ..node };
            self.put_object(&self.object_key::<Znode>(path.as_bytes()), node);
        }
    }

    /// Looks up a ZooKeeper session. Only those have a secret.
    fn tree_session(&self, id: SessionId) -> Result<&Session, Rejection> {
        let session = self.session(id).filter(|session| session.attrs.create.secret.is_some());
        session.ok_or(Rejection::SessionExpired { session: id })
    }

    /// Moves a ZooKeeper session to a new connection. From now on, the older connection cannot
    /// write. `seen` is the newest revision that the client has seen, or 0 to move in any case.
    pub(crate) fn tree_connect(
        &mut self,
        id: SessionId,
        secret: [u8; 16],
        seen: Revision,
    ) -> Result<OpReply, Rejection> {
        let session = self.tree_session(id)?;
        if session.attrs.create.secret != Some(secret) {
            return Err(Rejection::SessionExpired { session: id });
        }

        // A request that predates the newest connection was delayed, and its client has reconnected
        // since. The token 0 says that the session has not moved.
        let ttl_ms = session.attrs.create.ttl_ms;
        let (connected_at, _) = session.connection;
        if seen != Revision(0) && seen < connected_at {
            return Ok(OpReply::SessionCreated { id, token: 0, ttl_ms });
        }

        // A connection is identified by this revision, and numbers its writes from 0.
        let mut moved = Session { connection: (self.at, 0), ..session.clone() };
        // A session from before access control gets its user now, so that it ends with that user.
        if moved.attrs.principal.is_empty() && !self.txn.principal.is_empty() {
            Arc::make_mut(&mut moved.attrs).principal = self.txn.principal.clone();
        }

        // Emit a change of the session, which the older connection watches to learn that it was
        // replaced.
        let index = self.next_index();
        self.push_change(Change { record: moved.record_at(self.at, index), before: None });
        self.set_session(id, Some(moved));
        self.create_builtin_znodes();
        Ok(OpReply::SessionCreated { id, token: self.at.0, ttl_ms })
    }

    /// Applies the changes of a write, all or none.
    pub(crate) fn tree_write(&mut self, write: &TreeWrite) -> Result<OpReply, Rejection> {
        // The writes of a connection are numbered, so that they take effect in order and without
        // gaps.
        let session = self.tree_session(write.session)?;
        if session.connection != (write.connection, write.number) {
            let reason = "the session has a newer connection, or an earlier write of this \
                connection was lost";
            return Err(RuleError::new(RuleErrorCode::Fenced, reason)
                .fact("session", write.session)
                .into());
        }
        let next = Session { connection: (write.connection, write.number + 1), ..session.clone() };
        self.set_session(write.session, Some(next));

        // The number stays advanced even if a change fails.
        let before = self.savepoint();
        let mut results = Vec::with_capacity(write.changes.len());
        for (at, change) in write.changes.iter().enumerate() {
            let result = self.tree_change(write, change)?;
            self.meter.charge_operation();
            self.check_budget()?;
            match result {
                Ok(result) => results.push(result),
                Err(reason) => {
                    self.undo_objects(&before);
                    return Ok(OpReply::Tree(TreeReply::Failed { at: at as u32, reason }));
                }
            }
        }
        Ok(OpReply::Tree(TreeReply::Done(results)))
    }

    /// Applies one change. The inner error is a ZooKeeper error for the client; the outer error
    /// rejects the whole write.
    fn tree_change(
        &mut self,
        write: &TreeWrite,
        change: &TreeChange,
    ) -> Result<Result<TreeResult, ZnodeError>, Rejection> {
        let identities = &write.identities;
        Ok(match change {
            TreeChange::Create(new) => match self.new_znode(write, new) {
                Ok((path, parent, node)) => Ok(self.create_znode(path, &parent, node)?),
                Err(reason) => Err(reason),
            },
            TreeChange::Delete { path, version } => {
                self.deletable(identities, path, *version).map(|()| {
                    self.delete_znode(&self.object_key::<Znode>(path.as_bytes()));
                    TreeResult::Done
                })
            }

            TreeChange::SetData { path, data, version } => {
                self.set_znode_data(identities, path, data.clone(), *version)
            }
            TreeChange::SetAcl { path, acl, version } => {
                self.set_znode_acl(identities, path, acl, *version)
            }

            // `next_version` fails unless the znode has the expected version.
            TreeChange::Check { path, version } => self
                .changeable(identities, path, perms::READ)
                .and_then(|node| next_version(node.version, *version))
                .map(|_| TreeResult::Done),
        })
    }

    fn create_znode(
        &mut self,
        path: Box<str>,
        parent: &str,
        node: Znode,
    ) -> Result<TreeResult, Rejection> {
        if let Some(owner) = node.session() {
            self.check_session_limit(owner, 1)?;
        }

        let node = self.put_znode(&path, Arc::new(node));
        self.record_child_changes(&self.object_key::<Znode>(parent.as_bytes()), 1, 0);
        Ok(TreeResult::Created { path, node })
    }

    fn set_znode_data(
        &mut self,
        identities: &[Identity],
        path: &str,
        data: Option<Arc<[u8]>>,
        expected_version: i32,
    ) -> Result<TreeResult, ZnodeError> {
        let old = self.changeable(identities, path, perms::WRITE)?;
        let new = Znode {
            version: next_version(old.version, expected_version)?,
            changed: self.at,
            changed_at: self.m.wall,
            until: expiry_of(self.m.stamp, old, old.children),
            last_change: ZnodeChangeKind::Data,
            data,
            ..old.clone()
        };
        Ok(TreeResult::Set(self.put_znode(path, Arc::new(new))))
    }

    fn set_znode_acl(
        &mut self,
        identities: &[Identity],
        path: &str,
        requested: &[AclEntry],
        expected_version: i32,
    ) -> Result<TreeResult, ZnodeError> {
        self.charge_acl(requested, identities);
        let acl = acl_of(requested, identities)?;

        let old = self.changeable(identities, path, perms::ADMIN)?;
        let acl_version = next_version(old.acl_version, expected_version)?;
        let new = Znode { acl_version, last_change: ZnodeChangeKind::Acl, acl, ..old.clone() };
        Ok(TreeResult::Set(self.put_znode(path, Arc::new(new))))
    }

    /// Validates a create request, with the checks in ZooKeeper's order. Returns the path of the
    /// new znode, the path of its parent, and the znode.
    fn new_znode(
        &self,
        write: &TreeWrite,
        new: &NewZnode,
    ) -> Result<(Box<str>, Box<str>, Znode), ZnodeError> {
        if matches!(new.lifetime, ZnodeLifetime::Unused(ms) if !(1..=TTL_MAX_MS).contains(&ms)) {
            return Err(ZnodeError::BadArguments);
        }
        let parent_path = parent_of(&new.path)?;
        // ZooKeeper's quotas are not enforced, so refuse to create them rather than ignore them
        // silently.
        if parent_path.starts_with(QUOTAS) {
            return Err(ZnodeError::Unimplemented);
        }

        self.charge_acl(&new.acl, &write.identities);
        let acl = acl_of(&new.acl, &write.identities)?;
        let parent = self.znode(parent_path)?;
        self.charge_acl(&parent.acl, &write.identities);
        check_acl(parent, &write.identities, perms::CREATE)?;

        let path: Box<str> = if new.is_sequential {
            format!("{}{:010}", new.path, parent.creations).into()
        } else {
            new.path.clone()
        };
        check_path(&path)?;
        if self.znode(&path).is_ok() {
            return Err(ZnodeError::NodeExists);
        }
        if parent.session().is_some() {
            return Err(ZnodeError::NoChildrenForEphemerals);
        }

        let until = match new.lifetime {
            ZnodeLifetime::Unused(ms) => self.m.stamp.plus(ms),
            _ => LogTime(0),
        };
        let node = Znode {
            created: self.at,
            changed: self.at,
            children_changed: self.at,
            created_at: self.m.wall,
            changed_at: self.m.wall,
            version: 0,
            acl_version: 0,
            creations: self.m.first_znode_sequence,
            children: 0,
            owner: new.lifetime.owner(write.session),
            until,
            last_change: ZnodeChangeKind::Created,
            acl,
            data: new.data.clone(),
        };
        Ok((path, parent_path.into(), node))
    }

    fn deletable(
        &self,
        identities: &[Identity],
        path: &str,
        version: i32,
    ) -> Result<(), ZnodeError> {
        if BUILTIN_ZNODES.iter().any(|(fixed, _)| *fixed == path) {
            return Err(ZnodeError::BadArguments);
        }
        let parent = self.znode(parent_of(path)?)?;
        self.charge_acl(&parent.acl, identities);
        check_acl(parent, identities, perms::DELETE)?;
        let node = self.znode(path)?;
        next_version(node.version, version)?;
        if node.children > 0 { Err(ZnodeError::NotEmpty) } else { Ok(()) }
    }

    fn changeable(
        &self,
        identities: &[Identity],
        path: &str,
        permission: u32,
    ) -> Result<&Znode, ZnodeError> {
        check_path(path)?;
        let node = self.znode(path)?;
        self.charge_acl(&node.acl, identities);
        check_acl(node, identities, permission)?;
        Ok(node)
    }

    /// Charges for comparing each entry of an ACL with each identity.
    fn charge_acl(&self, acl: &[AclEntry], identities: &[Identity]) {
        self.meter.charge_reads(acl.len() as u64 * identities.len().max(1) as u64);
    }

    fn znode(&self, path: &str) -> Result<&Znode, ZnodeError> {
        self.m.object::<Znode>(self.txn.namespace, path.as_bytes()).ok_or(ZnodeError::NoNode)
    }

    fn put_znode(&mut self, path: &str, node: Arc<Znode>) -> Arc<Znode> {
        self.set_object(
            &self.object_key::<Znode>(path.as_bytes()),
            Some(Object::Znode(node.clone())),
        );
        node
    }

    /// Deletes a znode without children: on request, at the end of its session, or when it expires.
    pub(crate) fn delete_znode(&mut self, key: &ObjectKey) {
        self.remove_object(key);
        let path = String::from_utf8_lossy(key.name()).into_owned();
        let Ok(parent) = parent_of(&path) else { return };
        let parent = ObjectKey::of::<Znode>(key.namespace(), parent.as_bytes());

        // Each change of the parent copies its ACL. If that is large, a batch changes it only once.
        let acl = self.object::<Znode>(&parent).map_or(&[][..], |node| &node.acl);
        let acl_bytes: usize =
            acl.iter().map(|entry| 16 + entry.scheme.len() + entry.id.len()).sum();
        let is_large = acl_bytes > SMALL_ACL_BYTES;
        match &mut self.deferred {
            Some(deferred) if is_large => *deferred.parents.entry(parent).or_default() += 1,
            _ => self.record_child_changes(&parent, 0, 1),
        }
    }

    /// Updates a znode whose children were created or deleted.
    pub(crate) fn record_child_changes(&mut self, parent: &ObjectKey, created: u16, deleted: u32) {
        let Some(node) = self.object::<Znode>(parent) else { return };
        let children = (node.children + u32::from(created)).saturating_sub(deleted);
        let node = Znode {
            children,
            creations: node.creations.wrapping_add(i32::from(created)),
            children_changed: self.at,
            until: expiry_of(self.m.stamp, node, children),
            last_change: ZnodeChangeKind::Children,
            ..node.clone()
        };
        self.put_object(parent, node);
    }
}

/// The znodes that always exist, with their paths.
pub(crate) fn builtin_znodes() -> impl Iterator<Item = (&'static str, Znode)> {
    BUILTIN_ZNODES.into_iter().map(|(path, children)| {
        let node = Znode {
            created: Revision(0),
            changed: Revision(0),
            children_changed: Revision(0),
            created_at: WallTime(0),
            changed_at: WallTime(0),
            version: 0,
            acl_version: 0,
            creations: 0,
            children,
            owner: 0,
            until: LogTime(0),
            last_change: ZnodeChangeKind::Created,
            acl: Vec::from_iter((path == CONFIG).then(|| AclEntry::anyone(perms::READ))),
            data: Some(Arc::default()),
        };
        (path, node)
    })
}

/// When a TTL znode or a container will be deleted, unless it changes before then. Zero means
/// never.
pub(crate) fn expiry_of(now: LogTime, node: &Znode, children: u32) -> LogTime {
    // `creations` does not show this, because a restore advances it.
    let had_children = node.children > 0 || node.until != LogTime(0);
    match ZnodeLifetime::of_owner(node.owner) {
        ZnodeLifetime::Unused(ms) if children == 0 => now.plus(ms),
        ZnodeLifetime::Children if children == 0 && had_children => now.plus(CONTAINER_MS),
        _ => LogTime(0),
    }
}

/// The next version, if the current one is as expected. An expected version of -1 matches any, so
/// the counter skips -1.
fn next_version(version: i32, expected: i32) -> Result<i32, ZnodeError> {
    if expected != -1 && expected != version {
        return Err(ZnodeError::BadVersion);
    }
    Ok(if version == -2 { 0 } else { version.wrapping_add(1) })
}

pub(crate) fn parent_of(path: &str) -> Result<&str, ZnodeError> {
    match path.rsplit_once('/') {
        None => Err(ZnodeError::BadArguments),
        Some(("", _)) => Ok("/"),
        Some((parent, _)) => Ok(parent),
    }
}

/// Refuses a string that is not a valid znode path.
pub(crate) fn check_path(path: &str) -> Result<(), ZnodeError> {
    let is_name = |name: &str| !matches!(name, "" | "." | "..");
    let is_allowed = |letter: char| {
        !letter.is_control() && !matches!(letter, '\u{e000}'..='\u{f8ff}' | '\u{fff0}'..='\u{ffff}')
    };
    let names = path.strip_prefix('/').ok_or(ZnodeError::BadArguments)?;
    if (path == "/" || names.split('/').all(is_name)) && path.chars().all(is_allowed) {
        Ok(())
    } else {
        Err(ZnodeError::BadArguments)
    }
}

/// The ACL to store for a znode. The scheme `auth` expands to the client's authenticated
/// identities.
fn acl_of(requested: &[AclEntry], identities: &[Identity]) -> Result<Vec<AclEntry>, ZnodeError> {
    let mut acl = Vec::new();
    let mut seen = BTreeSet::new();
    let mut bytes = 0;

    for entry in requested {
        for (scheme, id) in grantees_of(entry, identities)? {
            let is_new = seen.insert((entry.perms, scheme, id));
            if is_new {
                bytes += 16 + scheme.len() + id.len();
                acl.push(AclEntry { perms: entry.perms, scheme: scheme.into(), id: id.into() });
            }
        }
        if bytes > ACL_BYTES_MAX {
            return Err(ZnodeError::InvalidAcl);
        }
    }

    match &acl[..] {
        [] => Err(ZnodeError::InvalidAcl),
        // The usual ACL, which allows everything, is stored as an empty one.
        [all] if all.perms == perms::ALL && &*all.scheme == "world" => Ok(Vec::new()),
        _ => Ok(acl),
    }
}

/// The identities, as scheme and id, that an entry of an ACL stands for. There must be one.
fn grantees_of<'a>(
    entry: &'a AclEntry,
    identities: &'a [Identity],
) -> Result<Vec<(&'a str, &'a str)>, ZnodeError> {
    let AclEntry { scheme, id, .. } = entry;

    // `auth` stands for every identity with which the caller has logged in.
    if &**scheme == "auth" {
        let authenticated: Vec<_> = identities
            .iter()
            .map(|(scheme, id)| (&**scheme, &**id))
            .filter(|(scheme, _)| !["ip", SUPER_SCHEME].contains(scheme))
            .collect();
        return if authenticated.is_empty() {
            Err(ZnodeError::InvalidAcl)
        } else {
            Ok(authenticated)
        };
    }

    let is_valid = match &**scheme {
        "world" => &**id == "anyone",
        "digest" => id.split(':').count() == 2,
        "x509" => id.contains('='),
        "sasl" => !id.is_empty(),
        "ip" => network(id).is_some(),
        _ => false,
    };
    if is_valid { Ok(vec![(scheme, id)]) } else { Err(ZnodeError::InvalidAcl) }
}

/// Parses an address with an optional prefix length, such as `10.0.0.0/8`.
fn network(text: &str) -> Option<(std::net::IpAddr, u32)> {
    let (address, bits) =
        text.split_once('/').map_or((text, None), |(address, bits)| (address, Some(bits)));
    let address: std::net::IpAddr = address.parse().ok()?;
    let all = if address.is_ipv4() { 32 } else { 128 };
    let bits = bits.map_or(Some(all), |bits| bits.parse().ok())?;
    (bits <= all).then_some((address, bits))
}

fn is_in_network(address: &str, of: &str) -> bool {
    let Some((address, _)) = network(address) else { return false };
    let Some((network, len)) = network(of) else { return false };
    if address.is_ipv4() != network.is_ipv4() {
        return false;
    }

    let bits = |address: std::net::IpAddr| match address {
        std::net::IpAddr::V4(v4) => u128::from(u32::from(v4)) << 96,
        std::net::IpAddr::V6(v6) => u128::from(v6),
    };
    len == 0 || (bits(address) ^ bits(network)) >> (128 - len) == 0
}

/// No ACL applies to a client with an identity of this scheme, as in ZooKeeper.
pub const SUPER_SCHEME: &str = "super";

/// Whether a client with these identities has one of these permissions.
pub fn acl_allows(acl: &[AclEntry], identities: &[Identity], permissions: u32) -> bool {
    let is_of = |entry: &AclEntry| match &*entry.scheme {
        "world" => true,
        "ip" => {
            identities.iter().any(|(scheme, id)| **scheme == *"ip" && is_in_network(id, &entry.id))
        }
        // ZooKeeper gives the SASL user `super` the rights of all other SASL users.
        "sasl" if identities.iter().any(|(scheme, id)| **scheme == *"sasl" && **id == *"super") => {
            true
        }
        _ => identities.iter().any(|(scheme, id)| *scheme == entry.scheme && *id == entry.id),
    };
    acl.is_empty()
        || acl.iter().any(|entry| entry.perms & permissions != 0 && is_of(entry))
        || identities.iter().any(|(scheme, _)| **scheme == *SUPER_SCHEME)
}

/// Refuses clients whose identities have none of these permissions.
fn check_acl(node: &Znode, identities: &[Identity], permissions: u32) -> Result<(), ZnodeError> {
    if acl_allows(&node.acl, identities, permissions) { Ok(()) } else { Err(ZnodeError::NoAuth) }
}

/// Reads for the ZooKeeper API. None of them needs a log entry.
impl Machine {
    /// Looks up a znode, and checks that a client with these identities has one of the permissions.
    pub fn znode(
        &self,
        path: &str,
        identities: &[Identity],
        permissions: u32,
    ) -> Result<&Arc<Znode>, ZnodeError> {
        let key = ObjectKey::of::<Znode>(NamespaceId::DEFAULT, path.as_bytes());
        let Some(Object::Znode(node)) = self.objects.any(&key) else {
            return Err(ZnodeError::NoNode);
        };
        if permissions != 0 {
            check_acl(node, identities, permissions)?;
        }
        Ok(node)
    }

    /// The number of znodes, including the root and ZooKeeper's own. Zero until the tree is used.
    pub fn znode_count(&self) -> u64 {
        self.objects.indexes.znodes
    }

    /// The names of the children of a znode, in order.
    pub fn znode_children(&self, path: &str) -> Vec<&str> {
        let prefix = if path == "/" { "/".to_owned() } else { format!("{path}/") };
        let mut names = Vec::new();
        let mut from = Bound::Excluded(prefix.clone().into_bytes());
        'seek: loop {
            let list = self.objects.list::<Znode>(
                NamespaceId::DEFAULT,
                prefix.as_bytes(),
                from.as_ref().map(Vec::as_slice),
            );
            for (key, _) in list {
                let name = &key.name()[prefix.len()..];
                match name.iter().position(|byte| *byte == b'/') {
                    None => names.extend(std::str::from_utf8(name)),
                    // Skips everything below this child. The next character after `/` is `0`.
                    Some(end) => {
                        from = Bound::Included([prefix.as_bytes(), &name[..end], b"0"].concat());
                        continue 'seek;
                    }
                }
            }
            return names;
        }
    }

    /// The znodes below a path, each with its path.
    pub fn znodes_below<'a>(&'a self, path: &str) -> impl Iterator<Item = (&'a str, &'a Znode)> {
        let prefix = if path == "/" { "/".to_owned() } else { format!("{path}/") };
        let list = self.objects.list::<Znode>(
            NamespaceId::DEFAULT,
            b"/",
            Bound::Excluded(prefix.as_bytes()),
        );
        let path = |key: &'a ObjectKey| std::str::from_utf8(key.name()).unwrap_or_default();
        list.map(move |(key, node)| (path(key), node))
            .take_while(move |(path, _)| path.starts_with(&prefix))
    }

    /// The paths of a session's ephemeral znodes.
    pub fn ephemeral_znodes(&self, session: SessionId) -> Vec<String> {
        let keys =
            self.objects.of_session(session).into_iter().filter(|key| key.kind() == Znode::KIND);
        keys.map(|key| String::from_utf8_lossy(key.name()).into_owned()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_paths() {
        for path in ["/", "/a", "/a/b-c", "/a b/.c", "/\u{e9}"] {
            assert_eq!(check_path(path), Ok(()), "{path}");
        }
        for path in ["", "a", "/a/", "//", "/a//b", "/.", "/a/..", "/a\0", "/\u{1f}", "/\u{f8ff}"] {
            assert_eq!(check_path(path), Err(ZnodeError::BadArguments), "{path:?}");
        }
    }

    #[test]
    fn matches_ip_networks() {
        for (address, of) in [
            ("10.1.2.3", "10.1.2.3"),
            ("10.1.2.3", "10.0.0.0/8"),
            ("10.1.2.3", "0.0.0.0/0"),
            ("::1", "::/64"),
        ] {
            assert!(is_in_network(address, of), "{address} {of}");
        }
        for (address, of) in [
            ("10.1.2.3", "10.1.2.4"),
            ("11.1.2.3", "10.0.0.0/8"),
            ("::1", "0.0.0.0/0"),
            ("", "::1"),
        ] {
            assert!(!is_in_network(address, of), "{address} {of}");
        }
    }
}
