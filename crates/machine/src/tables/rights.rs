//! The rights of users: for each kind of thing and verb, the ranges of names that they cover.
//! Derived from users, roles and namespaces, so that a check needs one lookup.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tenure_wire::tenure::v1;

use crate::entry::command::Proof;
use crate::tables::schema::{Access, AccessMode, Kind, Logouts, Namespace, ObjectKey, ROOT, Right, Role, User};
use crate::types::*;

/// What a caller wants to do with a thing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Verb {
    Read = 1,
    Write = 2,
    /// Take it from others, or change its settings.
    Manage = 4,
}

impl Verb {
    pub(crate) const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Manage];
    /// The verbs that etcd's clients know.
    pub(crate) const OF_ETCD: u8 = Self::Read as u8 | Self::Write as u8;

    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Manage => "manage",
        }
    }
}

/// Names and limits by number.
pub(crate) type Namespaces = BTreeMap<NamespaceId, (Box<str>, v1::NamespaceQuota)>;

#[derive(Default)]
pub(crate) struct AccessIndex {
    pub(crate) mode: AccessMode,
    pub(crate) revision: u64,
    pub(crate) users: BTreeMap<Box<str>, Known>,
    /// Logins that were ended.
    pub(crate) ended: Arc<BTreeSet<u64>>,
    pub(crate) namespaces: Namespaces,
    /// Since the transactions of the current entry began.
    pub(crate) changed: AccessChanges,
    roles: BTreeMap<Box<str>, Vec<Right>>,
}

/// Which callers may have lost a right or a login.
#[derive(Default)]
pub(crate) struct AccessChanges {
    /// The mode has changed, which affects all callers.
    pub(crate) mode: bool,
    pub(crate) users: BTreeSet<Box<str>>,
}

/// What a check needs to know of a user.
#[derive(Clone, Debug, Default)]
pub struct Known {
    pub since: u64,
    /// The rights of all roles together.
    pub rights: Arc<Rights>,
    roles: Vec<Box<str>>,
}

impl Known {
    /// Whether a login is still valid for this user. `ended` has the logins that were ended.
    pub fn accepts(&self, proof: &Proof, ended: &BTreeSet<u64>) -> bool {
        self.since <= proof.since && proof.login.is_none_or(|login| !ended.contains(&login))
    }
}

impl AccessIndex {
    pub(crate) fn note_settings(&mut self, new: Option<&Access>) {
        let before = self.mode;
        (self.mode, self.revision) = new.map_or_else(Default::default, |new| (new.mode, new.revision));
        self.changed.mode |= self.mode != before;
    }

    pub(crate) fn note_user(&mut self, key: &ObjectKey, new: Option<&User>) {
        let Ok(name) = std::str::from_utf8(key.name()) else { return };
        self.changed.users.insert(name.into());
        match new {
            Some(User { since, roles, .. }) => {
                let known = Known { since: *since, rights: self.rights_of(roles), roles: roles.clone() };
                self.users.insert(name.into(), known);
            }
            None => drop(self.users.remove(name)),
        }
    }

    pub(crate) fn note_role(&mut self, key: &ObjectKey, new: Option<&Role>) {
        let Ok(name) = std::str::from_utf8(key.name()) else { return };
        match new {
            Some(role) => drop(self.roles.insert(name.into(), role.rights.clone())),
            None => drop(self.roles.remove(name)),
        }
        let have_it = self.users.iter().filter(|(_, user)| user.roles.iter().any(|role| **role == *name));
        let again: Vec<(Box<str>, Arc<Rights>)> =
            have_it.map(|(user, known)| (user.clone(), self.rights_of(&known.roles))).collect();
        for (user, rights) in again {
            if let Some(known) = self.users.get_mut(&user) {
                known.rights = rights;
            }
            self.changed.users.insert(user);
        }
    }

    pub(crate) fn note_logouts(&mut self, key: &ObjectKey, (old, new): (Option<&Logouts>, Option<&Logouts>)) {
        self.changed.users.extend(std::str::from_utf8(key.name()).ok().map(Box::from));
        let ended = Arc::make_mut(&mut self.ended);
        for (login, _) in old.into_iter().flat_map(|old| &old.ended) {
            ended.remove(login);
        }
        ended.extend(new.into_iter().flat_map(|new| &new.ended).map(|(login, _)| *login));
    }

    pub(crate) fn note_namespace(&mut self, key: &ObjectKey, (old, new): (Option<&Namespace>, Option<&Namespace>)) {
        if let Some(old) = old {
            self.namespaces.remove(&old.id);
        }
        if let (Some(new), Ok(name)) = (new, std::str::from_utf8(key.name())) {
            self.namespaces.insert(new.id, (name.into(), new.quota));
        }
    }

    fn rights_of(&self, roles: &[Box<str>]) -> Arc<Rights> {
        let is_root = roles.iter().any(|role| **role == *ROOT);
        let rights = roles.iter().filter_map(|role| self.roles.get(role)).flatten();
        Arc::new(Rights::of(is_root, rights))
    }
}

/// The end of a range of names. `None`: it has no end.
type End = Option<Box<[u8]>>;
type Ranges = Vec<(Box<[u8]>, End)>;

/// All rights of a user: for each kind and verb, the covered ranges, in order and without overlaps.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rights {
    pub is_root: bool,
    ranges: BTreeMap<(NamespaceId, Kind, Verb), Ranges>,
}

impl Rights {
    pub(crate) fn of<'a>(is_root: bool, rights: impl Iterator<Item = &'a Right>) -> Self {
        let mut ranges: BTreeMap<_, Ranges> = BTreeMap::new();
        for right in rights {
            for verb in Verb::ALL.into_iter().filter(|verb| right.may & *verb as u8 != 0) {
                // Clients write a key of one zero byte to mean "from the first key on".
                let start: Box<[u8]> = if *right.key == [0] { [].into() } else { right.key.clone() };
                let end = match &*right.range_end {
                    // One name. The next possible name is the same with a zero byte added.
                    [] => Some([&right.key[..], &[0]].concat().into()),
                    [0] => None,
                    end => Some(end.into()),
                };
                ranges.entry((right.namespace, right.kind, verb)).or_default().push((start, end));
            }
        }
        ranges.values_mut().for_each(merge);
        Self { is_root, ranges }
    }

    /// Whether all names from `start` up to `end` are covered. `end` is not included; `None` means
    /// no end.
    pub(crate) fn cover(&self, of: (NamespaceId, Kind, Verb), start: &[u8], end: Option<&[u8]>) -> bool {
        if self.is_root {
            return true;
        }
        let Some(ranges) = self.ranges.get(&of) else { return false };
        // The last range that begins at or before the start.
        let place = ranges.partition_point(|(from, _)| **from <= *start);
        let Some((_, to)) = place.checked_sub(1).map(|place| &ranges[place]) else { return false };
        match (to, end) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(to), Some(end)) => end <= &**to && start < &**to,
        }
    }

    /// Whether the user has no rights.
    pub fn is_empty(&self) -> bool {
        !self.is_root && self.ranges.is_empty()
    }

    /// Where the next range begins after a name that is not covered.
    pub(crate) fn next_range(&self, of: (NamespaceId, Kind, Verb), name: &[u8]) -> Option<&[u8]> {
        let ranges = self.ranges.get(&of)?;
        let (start, _) = ranges.get(ranges.partition_point(|(from, _)| **from <= *name))?;
        Some(start)
    }

    pub(crate) fn any_of(&self, of: (NamespaceId, Kind, Verb)) -> bool {
        self.is_root || self.ranges.contains_key(&of)
    }

    /// The namespaces in which there is any right.
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = NamespaceId> {
        self.ranges.keys().map(|(namespace, ..)| *namespace)
    }

    /// Whether there is any right in a namespace.
    pub fn any_in(&self, namespace: NamespaceId) -> bool {
        self.is_root
            || self.ranges.range((namespace, Kind::Keys, Verb::Read)..).next().is_some_and(|(of, _)| of.0 == namespace)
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
                if last.is_some() && end.as_ref().is_none_or(|end| last.as_ref().is_some_and(|last| end > last)) {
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

    fn right(key: &str, range_end: &str, may: u8) -> Right {
        let (key, range_end) = (key.as_bytes().into(), range_end.as_bytes().into());
        Right { namespace: NamespaceId::DEFAULT, kind: Kind::Keys, key, range_end, may }
    }

    /// As etcd merges the rights of several roles.
    #[test]
    fn ranges_that_touch_are_one() {
        let all = [right("a", "c", 1), right("c", "e", 1), right("k", "", 1), right("x", "\0", 2)];
        let rights = Rights::of(false, all.iter());
        let reads = |start: &str, end: Option<&str>| {
            rights.cover((NamespaceId::DEFAULT, Kind::Keys, Verb::Read), start.as_bytes(), end.map(str::as_bytes))
        };
        assert!(reads("a", Some("e")) && reads("b", Some("d")) && reads("k", Some("k\0")));
        assert!(!reads("a", Some("e\0")) && !reads("k", Some("k\0\0")) && !reads("k0", Some("k0\0")));
        assert!(!reads("x", None) && !reads("", Some("b")));
        let write = (NamespaceId::DEFAULT, Kind::Keys, Verb::Write);
        assert!(rights.cover(write, b"y", None) && !rights.cover(write, b"a", Some(b"b")));
        assert!(!rights.cover((NamespaceId(1), Kind::Keys, Verb::Read), b"a", Some(b"b")));
        assert!(!rights.any_in(NamespaceId(1)) && rights.any_in(NamespaceId::DEFAULT));
    }
}
