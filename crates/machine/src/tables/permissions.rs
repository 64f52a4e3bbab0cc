//! An index of each user's permissions: for each kind and verb, the ranges of names that they
//! cover. It is derived from users, roles and namespaces, so that a check needs one lookup.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tenure_wire::tenure::v1;

use crate::entry::command::LoginProof;
use crate::tables::schema::{
    Access, AccessMode, Kind, Logouts, Namespace, ObjectKey, Permission, ROOT, Role, User,
};
use crate::types::*;

/// What a caller wants to do with a key or an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Verb {
    Read = 1,
    Write = 2,
    /// Take an object away from its holder, or change its settings.
    Manage = 4,
}

impl Verb {
    pub(crate) const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Manage];
    /// The verbs that etcd has.
    pub(crate) const ETCD_VERBS: u8 = Self::Read as u8 | Self::Write as u8;

    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Manage => "manage",
        }
    }
}

/// The name and quota of each namespace, by id.
pub(crate) type Namespaces = BTreeMap<NamespaceId, (Box<str>, v1::NamespaceQuota)>;

#[derive(Default)]
pub(crate) struct AccessIndex {
    pub(crate) mode: AccessMode,
    pub(crate) revision: u64,
    /// The key that signs tokens. The driver compares it in each iteration.
    pub(crate) token_key: Box<[u8]>,
    pub(crate) users: BTreeMap<Box<str>, UserAuth>,
    /// The ids of the logins that were ended by a logout.
    pub(crate) ended: Arc<BTreeSet<u64>>,
    pub(crate) namespaces: Namespaces,
    /// The access control changes made so far by the log entry that is being applied.
    pub(crate) changed: AccessChanges,
    roles: BTreeMap<Box<str>, Vec<Permission>>,
}

/// The callers that may have lost a permission or a login.
#[derive(Default)]
pub(crate) struct AccessChanges {
    /// The access control mode has changed, which affects all callers.
    pub(crate) mode: bool,
    pub(crate) users: BTreeSet<Box<str>>,
}

/// The data that is needed to authorize a user.
#[derive(Clone, Debug, Default)]
pub struct UserAuth {
    pub since: u64,
    /// The combined permissions of all of the user's roles.
    pub permissions: Arc<PermissionSet>,
    roles: Vec<Box<str>>,
}

impl UserAuth {
    /// Whether a login is still valid for this user. `ended` holds the ids of the logins that have
    /// logged out.
    pub fn accepts(&self, proof: &LoginProof, ended: &BTreeSet<u64>) -> bool {
        self.since <= proof.since && proof.login.is_none_or(|login| !ended.contains(&login))
    }
}

impl AccessIndex {
    pub(crate) fn update_settings(&mut self, new: Option<&Access>) {
        let before = self.mode;
        (self.mode, self.revision) =
            new.map_or_else(Default::default, |new| (new.mode, new.revision));
        self.token_key = new.map(|new| new.token_key.clone()).unwrap_or_default();
        self.changed.mode |= self.mode != before;
    }

    pub(crate) fn update_user(&mut self, key: &ObjectKey, new: Option<&User>) {
        let Ok(name) = std::str::from_utf8(key.name()) else { return };
        self.changed.users.insert(name.into());
        match new {
            Some(User { since, roles, .. }) => {
                let auth = UserAuth {
                    since: *since,
                    permissions: self.permissions_of(roles),
                    roles: roles.clone(),
                };
                self.users.insert(name.into(), auth);
            }
            None => drop(self.users.remove(name)),
        }
    }

    pub(crate) fn update_role(&mut self, key: &ObjectKey, new: Option<&Role>) {
        let Ok(name) = std::str::from_utf8(key.name()) else { return };
        match new {
            Some(role) => drop(self.roles.insert(name.into(), role.permissions.clone())),
            None => drop(self.roles.remove(name)),
        }
        let have_it =
            self.users.iter().filter(|(_, user)| user.roles.iter().any(|role| **role == *name));
        let again: Vec<(Box<str>, Arc<PermissionSet>)> =
            have_it.map(|(user, auth)| (user.clone(), self.permissions_of(&auth.roles))).collect();
        for (user, permissions) in again {
            if let Some(auth) = self.users.get_mut(&user) {
                auth.permissions = permissions;
            }
            self.changed.users.insert(user);
        }
    }

    pub(crate) fn update_logouts(
        &mut self,
        key: &ObjectKey,
        (old, new): (Option<&Logouts>, Option<&Logouts>),
    ) {
        self.changed.users.extend(std::str::from_utf8(key.name()).ok().map(Box::from));
        let ended = Arc::make_mut(&mut self.ended);
        for (login, _) in old.into_iter().flat_map(|old| &old.ended) {
            ended.remove(login);
        }
        ended.extend(new.into_iter().flat_map(|new| &new.ended).map(|(login, _)| *login));
    }

    pub(crate) fn update_namespace(
        &mut self,
        key: &ObjectKey,
        (old, new): (Option<&Namespace>, Option<&Namespace>),
    ) {
        if let Some(old) = old {
            self.namespaces.remove(&old.id);
        }
        if let Some(new) = new
            && let Ok(name) = std::str::from_utf8(key.name())
        {
            self.namespaces.insert(new.id, (name.into(), new.quota));
        }
    }

    fn permissions_of(&self, roles: &[Box<str>]) -> Arc<PermissionSet> {
        let is_root = roles.iter().any(|role| **role == *ROOT);
        let permissions = roles.iter().filter_map(|role| self.roles.get(role)).flatten();
        Arc::new(PermissionSet::of(is_root, permissions))
    }
}

/// The end of a range of names, or `None` if the range is unbounded.
type RangeEnd = Option<Box<[u8]>>;
type Ranges = Vec<(Box<[u8]>, RangeEnd)>;

/// All permissions of a user: for each kind and verb, the covered ranges, sorted and without
/// overlaps.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PermissionSet {
    pub is_root: bool,
    ranges: BTreeMap<(NamespaceId, Kind, Verb), Ranges>,
}

impl PermissionSet {
    pub(crate) fn of<'a>(is_root: bool, permissions: impl Iterator<Item = &'a Permission>) -> Self {
        let mut ranges: BTreeMap<_, Ranges> = BTreeMap::new();
        for permission in permissions {
            for verb in Verb::ALL.into_iter().filter(|verb| permission.verbs & *verb as u8 != 0) {
                // Clients write a key of one zero byte to mean "from the first key on".
                let start: Box<[u8]> =
                    if *permission.key == [0] { [].into() } else { permission.key.clone() };
                let end = match &*permission.range_end {
                    // The permission covers a single name, so its range ends at that name plus a
                    // zero byte.
                    [] => Some([&permission.key[..], &[0]].concat().into()),
                    [0] => None,
                    end => Some(end.into()),
                };
                ranges
                    .entry((permission.namespace, permission.kind, verb))
                    .or_default()
                    .push((start, end));
            }
        }
        ranges.values_mut().for_each(merge);
        Self { is_root, ranges }
    }

    /// Whether the permissions cover all names in `start..end`. An `end` of `None` means unbounded.
    pub(crate) fn covers(
        &self,
        of: (NamespaceId, Kind, Verb),
        start: &[u8],
        end: Option<&[u8]>,
    ) -> bool {
        if self.is_root {
            return true;
        }
        let Some(ranges) = self.ranges.get(&of) else { return false };
        // The last range that begins at or before the start.
        let index = ranges.partition_point(|(from, _)| **from <= *start);
        let Some((_, to)) = index.checked_sub(1).map(|index| &ranges[index]) else { return false };
        match (to, end) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(to), Some(end)) => end <= &**to && start < &**to,
        }
    }

    /// Whether the user has no permissions.
    pub fn is_empty(&self) -> bool {
        !self.is_root && self.ranges.is_empty()
    }

    /// The start of the first permitted range after `name`. `name` itself must not be permitted.
    pub(crate) fn next_range(&self, of: (NamespaceId, Kind, Verb), name: &[u8]) -> Option<&[u8]> {
        let ranges = self.ranges.get(&of)?;
        let (start, _) = ranges.get(ranges.partition_point(|(from, _)| **from <= *name))?;
        Some(start)
    }

    pub(crate) fn any_of(&self, of: (NamespaceId, Kind, Verb)) -> bool {
        self.is_root || self.ranges.contains_key(&of)
    }

    /// The namespaces in which the user has any permission.
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = NamespaceId> {
        self.ranges.keys().map(|(namespace, ..)| *namespace)
    }

    /// Whether the user has any permission in a namespace.
    pub fn any_in(&self, namespace: NamespaceId) -> bool {
        self.is_root
            || self
                .ranges
                .range((namespace, Kind::Keys, Verb::Read)..)
                .next()
                .is_some_and(|(of, _)| of.0 == namespace)
    }
}

fn merge(ranges: &mut Ranges) {
    // An empty range covers nothing.
    ranges.retain(|(start, end)| end.as_ref().is_none_or(|end| start < end));
    ranges.sort();
    let mut merged: Ranges = Vec::with_capacity(ranges.len());
    for (start, end) in ranges.drain(..) {
        match merged.last_mut() {
            Some((_, last)) if last.as_ref().is_none_or(|last| *last >= start) => {
                if last.is_some()
                    && end.as_ref().is_none_or(|end| last.as_ref().is_some_and(|last| end > last))
                {
                    *last = end;
                }
            }
            _ => merged.push((start, end)),
        }
    }
    *ranges = merged;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permission(key: &str, range_end: &str, may: u8) -> Permission {
        let (key, range_end) = (key.as_bytes().into(), range_end.as_bytes().into());
        Permission { namespace: NamespaceId::DEFAULT, kind: Kind::Keys, key, range_end, verbs: may }
    }

    /// etcd merges the permissions of several roles in the same way.
    #[test]
    fn adjacent_ranges_are_merged() {
        let all = [
            permission("a", "c", 1),
            permission("c", "e", 1),
            permission("k", "", 1),
            permission("x", "\0", 2),
        ];
        let permissions = PermissionSet::of(false, all.iter());
        let reads = |start: &str, end: Option<&str>| {
            permissions.covers(
                (NamespaceId::DEFAULT, Kind::Keys, Verb::Read),
                start.as_bytes(),
                end.map(str::as_bytes),
            )
        };
        assert!(reads("a", Some("e")) && reads("b", Some("d")) && reads("k", Some("k\0")));
        assert!(
            !reads("a", Some("e\0")) && !reads("k", Some("k\0\0")) && !reads("k0", Some("k0\0"))
        );
        assert!(!reads("x", None) && !reads("", Some("b")));
        let write = (NamespaceId::DEFAULT, Kind::Keys, Verb::Write);
        assert!(
            permissions.covers(write, b"y", None) && !permissions.covers(write, b"a", Some(b"b"))
        );
        assert!(!permissions.covers((NamespaceId(1), Kind::Keys, Verb::Read), b"a", Some(b"b")));
        assert!(!permissions.any_in(NamespaceId(1)) && permissions.any_in(NamespaceId::DEFAULT));
    }
}
