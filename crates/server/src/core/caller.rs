//! Who sends a request, and what this member knows about users and namespaces.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tenure_machine::{AccessMode, Asker, Known, Machine, NamespaceId, Proof, Txn};

/// What identifies a caller with a certificate, for the audit log.
pub(crate) const CERTIFICATE: &str = "certificate";

/// The caller, as far as it has proved its identity.
#[derive(Clone, Debug, Default)]
pub(crate) enum Who {
    /// It did not identify itself, or did not have to.
    #[default]
    Anonymous,
    /// This member, for work of its own.
    Member,
    User(Arc<Named>),
}

#[derive(Debug)]
pub(crate) struct Named {
    pub(crate) name: Box<str>,
    /// `None` for a certificate, which expires by itself.
    pub(crate) proof: Option<Proof>,
    /// The login that its token belongs to.
    pub(crate) login: Option<Login>,
    /// How it was identified, in words.
    pub(crate) means: &'static str,
}

impl Who {
    /// `since` is the revision of access control that set the password.
    pub(crate) fn with_password(name: &str, since: u64) -> Self {
        let proof = Some(Proof { since, login: None });
        Self::User(Arc::new(Named { name: name.into(), proof, login: None, means: "password" }))
    }

    pub(crate) fn certified(name: &str) -> Self {
        Self::User(Arc::new(Named { name: name.into(), proof: None, login: None, means: CERTIFICATE }))
    }

    pub(crate) fn is_certified(&self) -> bool {
        matches!(self, Self::User(named) if named.proof.is_none())
    }

    /// The name, if there is one, and how the caller was identified. `None` if it was not.
    pub(crate) fn proved(&self) -> Option<(Option<&str>, &'static str)> {
        match self {
            Self::Anonymous => None,
            Self::Member => Some((None, "data directory")),
            Self::User(named) => Some((Some(&named.name), named.means)),
        }
    }

    /// The name of the user; empty if there is none.
    pub(crate) fn name(&self) -> &str {
        if let Self::User(named) = self { &named.name } else { "" }
    }

    pub(crate) fn asker(&self) -> Asker<'_> {
        match self {
            Self::Anonymous => Asker::User(""),
            Self::Member => Asker::Member,
            Self::User(named) => Asker::User(&named.name),
        }
    }

    /// The same, in a state that may be newer than the state that identified the caller.
    pub(crate) fn asker_in(&self, machine: &Machine) -> Asker<'_> {
        match self {
            Self::User(named) => machine.asker(&named.name, named.proof.as_ref()),
            _ => self.asker(),
        }
    }

    /// Adds the caller and the proof of its identity to a transaction.
    pub(crate) fn sign(&self, txn: &mut Txn) {
        (txn.principal, txn.proof) = match self {
            Self::Anonymous => Default::default(),
            Self::Member => (tenure_machine::SYSTEM.into(), None),
            Self::User(named) => (named.name.clone(), named.proof),
        };
    }
}

/// What the doors need from the state to identify callers. The driver publishes every change.
#[derive(Clone, Debug, Default)]
pub(crate) struct AccessView {
    pub(crate) mode: AccessMode,
    pub(crate) revision: u64,
    pub(crate) token_key: Box<[u8]>,
    pub(crate) users: BTreeMap<Box<str>, Known>,
    pub(crate) ended: Arc<BTreeSet<u64>>,
    pub(crate) namespaces: BTreeMap<Box<str>, NamespaceId>,
    /// Requests a second, for namespaces that have a limit.
    pub(crate) rates: BTreeMap<NamespaceId, u64>,
}

impl AccessView {
    pub(crate) fn of(machine: &Machine) -> Self {
        let namespaces = machine.namespaces().iter();
        let rates = namespaces.clone().map(|(id, (_, quota))| (*id, quota.requests_per_second));
        Self {
            mode: machine.access_mode(),
            revision: machine.access_revision(),
            token_key: machine.token_key().into(),
            users: machine.known_users().clone(),
            ended: machine.ended_logins().clone(),
            rates: rates.filter(|(_, rate)| *rate > 0).collect(),
            namespaces: namespaces.map(|(id, (name, _))| (name.clone(), *id)).collect(),
        }
    }

    /// True if this view matches the state.
    pub(crate) fn is_of(&self, machine: &Machine) -> bool {
        (self.mode, self.revision) == (machine.access_mode(), machine.access_revision())
            && self.token_key.len() == machine.token_key().len()
    }

    /// True if a caller is still valid.
    pub(crate) fn knows(&self, who: &Who) -> bool {
        let Who::User(named) = who else { return true };
        let is_still = |known: &Known| named.proof.is_none_or(|proof| known.accepts(&proof, &self.ended));
        self.mode == AccessMode::Off || self.users.get(&named.name).is_some_and(is_still)
    }

    /// True if a caller has any right in a namespace.
    pub(crate) fn sees(&self, who: &Who, namespace: NamespaceId) -> bool {
        match who {
            _ if self.mode != AccessMode::On => true,
            Who::Member => true,
            Who::Anonymous => false,
            Who::User(named) => self.users.get(&named.name).is_some_and(|known| known.rights.any_in(namespace)),
        }
    }
}

/// It begins with a password, and may have several tokens, one after another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Login {
    pub(crate) id: u64,
    /// How long this token can still be used, or may stay unused.
    pub(crate) left_ms: u64,
}

impl Login {
    pub(crate) fn new(id: u64, left_ms: u64) -> Self {
        Self { id, left_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A password from etcd has revision 0.
    #[test]
    fn a_password_ends_with_a_new_one() {
        let mut known = Known::default();
        known.since = 9;
        let users = BTreeMap::from([("bob".into(), known)]);
        let access = AccessView { mode: AccessMode::On, users, ..AccessView::default() };
        assert!(!access.knows(&Who::with_password("bob", 0)));
        assert!(access.knows(&Who::with_password("bob", 9)) && access.knows(&Who::certified("bob")));
    }
}
