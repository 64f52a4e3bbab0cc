//! The principal that sends a request, and this member's view of users and namespaces.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tenure_machine::{AccessMode, LoginProof, Machine, NamespaceId, PrincipalRef, Txn, UserAuth};

/// The audit log's name for authentication by client certificate.
pub(crate) const CERTIFICATE: &str = "certificate";

/// The authenticated identity of a caller.
#[derive(Clone, Debug, Default)]
pub enum Principal {
    /// The caller did not authenticate, or did not have to.
    #[default]
    Anonymous,
    /// This member itself, for internal requests.
    Member,
    User(Arc<AuthenticatedUser>),
}

#[derive(Debug)]
pub struct AuthenticatedUser {
    pub(crate) name: Box<str>,
    /// Ties the identity to the password or login that authenticated it. `None` for a client
    /// certificate, which has its own expiry.
    pub(crate) proof: Option<LoginProof>,
    /// The login that the user's token belongs to.
    pub(crate) login: Option<Login>,
    /// The authentication method, as the audit log names it.
    pub(crate) auth_method: &'static str,
}

impl Principal {
    /// A user that authenticated with a password. `since` is the access control revision that set
    /// the password.
    pub(crate) fn with_password(name: &str, since: u64) -> Self {
        let proof = Some(LoginProof { since, login: None });
        Self::User(Arc::new(AuthenticatedUser {
            name: name.into(),
            proof,
            login: None,
            auth_method: "password",
        }))
    }

    pub(crate) fn certified(name: &str) -> Self {
        Self::User(Arc::new(AuthenticatedUser {
            name: name.into(),
            proof: None,
            login: None,
            auth_method: CERTIFICATE,
        }))
    }

    pub fn is_certified(&self) -> bool {
        matches!(self, Self::User(user) if user.proof.is_none())
    }

    /// The user name, if any, and the authentication method. `None` for an anonymous caller.
    pub(crate) fn identity(&self) -> Option<(Option<&str>, &'static str)> {
        match self {
            Self::Anonymous => None,
            Self::Member => Some((None, "data directory")),
            Self::User(user) => Some((Some(&user.name), user.auth_method)),
        }
    }

    /// The name of the user; empty if there is none.
    pub fn name(&self) -> &str {
        if let Self::User(user) = self { &user.name } else { "" }
    }

    pub(crate) fn as_principal_ref(&self) -> PrincipalRef<'_> {
        match self {
            Self::Anonymous => PrincipalRef::User(""),
            Self::Member => PrincipalRef::Member,
            Self::User(user) => PrincipalRef::User(&user.name),
        }
    }

    /// The principal for permission checks in `machine`, whose state may be newer than the state
    /// that authenticated the caller.
    pub(crate) fn principal_ref_in(&self, machine: &Machine) -> PrincipalRef<'_> {
        match self {
            Self::User(user) => machine.principal_ref(&user.name, user.proof.as_ref()),
            _ => self.as_principal_ref(),
        }
    }

    /// Adds the caller and the proof of its identity to a transaction.
    pub fn attach_to(&self, txn: &mut Txn) {
        (txn.principal, txn.proof) = match self {
            Self::Anonymous => Default::default(),
            Self::Member => (tenure_machine::SYSTEM.into(), None),
            Self::User(user) => (user.name.clone(), user.proof),
        };
    }
}

/// The part of the state that the APIs need to authenticate callers. The driver publishes every
/// change.
#[derive(Clone, Debug, Default)]
pub struct AccessView {
    pub mode: AccessMode,
    pub(crate) revision: u64,
    pub(crate) token_key: Box<[u8]>,
    pub(crate) users: BTreeMap<Box<str>, UserAuth>,
    pub(crate) ended_logins: Arc<BTreeSet<u64>>,
    pub(crate) namespaces: BTreeMap<Box<str>, NamespaceId>,
    /// The request limit per second, for namespaces that have one.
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
            users: machine.user_auth().clone(),
            ended_logins: machine.ended_logins().clone(),
            rates: rates.filter(|(_, rate)| *rate > 0).collect(),
            namespaces: namespaces.map(|(id, (name, _))| (name.clone(), *id)).collect(),
        }
    }

    /// True if this view matches the state.
    pub(crate) fn matches_state(&self, machine: &Machine) -> bool {
        (self.mode, self.revision) == (machine.access_mode(), machine.access_revision())
            && self.token_key.len() == machine.token_key().len()
    }

    /// True if a principal's credentials are still valid, or if no caller is refused.
    pub(crate) fn is_valid(&self, principal: &Principal) -> bool {
        let Principal::User(user) = principal else { return true };
        let is_still = |known: &UserAuth| {
            user.proof.is_none_or(|proof| known.accepts(&proof, &self.ended_logins))
        };
        self.mode != AccessMode::On || self.users.get(&user.name).is_some_and(is_still)
    }

    /// True if a principal has any permission in a namespace.
    pub(crate) fn can_access(&self, principal: &Principal, namespace: NamespaceId) -> bool {
        match principal {
            _ if self.mode != AccessMode::On => true,
            Principal::Member => true,
            Principal::Anonymous => false,
            Principal::User(user) => {
                self.users.get(&user.name).is_some_and(|known| known.permissions.any_in(namespace))
            }
        }
    }
}

/// A login. It starts with a password check, and may span several successive tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Login {
    pub(crate) id: u64,
    /// How long this token can still be used, or may stay unused.
    pub(crate) remaining_ms: u64,
}

impl Login {
    pub(crate) fn new(id: u64, remaining_ms: u64) -> Self {
        Self { id, remaining_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Covers an old password with revision 0, which passwords imported from etcd have.
    #[test]
    fn a_new_password_invalidates_the_old_one() {
        let mut known = UserAuth::default();
        known.since = 9;
        let users = BTreeMap::from([("bob".into(), known)]);
        let access = AccessView { mode: AccessMode::On, users, ..AccessView::default() };
        assert!(!access.is_valid(&Principal::with_password("bob", 0)));
        assert!(
            access.is_valid(&Principal::with_password("bob", 9))
                && access.is_valid(&Principal::certified("bob"))
        );
    }
}
