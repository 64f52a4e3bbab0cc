//! The calls that change and read users and roles.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::command::SYSTEM;
use crate::entry::reply::{OpReply, Rejection};
use crate::entry::rule_error::{RuleError, ensure};
use crate::rules::calls::Rule;
use crate::rules::reads::{QueryContext, Read};
use crate::state::Machine;
use crate::tables::permissions::{UserAuth, Verb};
use crate::tables::schema::{
    Access, AccessMode, Logouts, ObjectKey, Permission, ROOT, Role, Stored, User,
};
use crate::types::*;

/// The initial access revision, like that of etcd's auth store.
const FIRST_REVISION: u64 = 1;
const NAME_MAX: usize = 255;
/// A bcrypt hash has this length.
const HASH_LEN: usize = 60;
/// bcrypt ignores the bytes of a password beyond this length.
const PASSWORD_MAX: usize = 72;
/// The maximum number of logged-out logins that are tracked individually per user.
const ENDED_MAX: usize = 1_000;

impl Commit<'_> {
    fn access(&self) -> Access {
        let first = || Access { revision: FIRST_REVISION, ..Access::default() };
        self.m.global::<Access>("").cloned().unwrap_or_else(first)
    }

    /// Changes the access control settings, and increments the access revision. The store revision
    /// does not advance, because etcd clients count those revisions.
    pub(super) fn set_access(&mut self, change: impl FnOnce(&mut Access)) -> u64 {
        let mut access = self.access();
        access.revision += 1;
        change(&mut access);
        let revision = access.revision;
        self.set_global("", Some(access));
        revision
    }

    /// Records that users, roles or namespaces have changed. Returns the new access revision.
    pub(super) fn bump_access_revision(&mut self) -> u64 {
        self.set_access(|_| {})
    }

    /// Puts, replaces or removes an object that belongs to no namespace.
    pub(super) fn set_global<T: Stored>(&mut self, name: &str, new: Option<T>) {
        self.set_object_silently(&ObjectKey::global::<T>(name), new.map(T::into_object));
    }

    pub(super) fn next_namespace(&mut self) -> NamespaceId {
        let mut number = 0;
        self.set_access(|access| {
            access.next_namespace += 1;
            number = access.next_namespace;
        });
        NamespaceId(number)
    }

    /// Sets the key that signs tokens, unless a key is already set.
    pub(crate) fn set_token_key(&mut self, new: &[u8]) -> OpReply {
        let mut access = self.access();
        if access.token_key.is_empty() {
            access.token_key = new.into();
            self.set_global("", Some(access));
        }
        OpReply::Done
    }

    /// Logs out one of a user's logins. If more than `ENDED_MAX` would have to be tracked, ends all
    /// of the user's logins instead.
    pub(crate) fn end_login(&mut self, name: &str, login: u64, for_ms: u64) -> OpReply {
        let now = self.m.stamp;
        let Some(user) = self.m.user(name).cloned() else { return OpReply::Done };
        let since = self.bump_access_revision();

        let logouts = self.m.global::<Logouts>(name);
        let mut ended = logouts.map_or_else(Vec::new, |logouts| logouts.ended.clone());
        ended.retain(|(known, until)| *known != login && *until > now);
        ended.push((login, LogTime(now.0.saturating_add(for_ms))));

        if ended.len() > ENDED_MAX {
            self.set_global(name, Some(User { since, ..user }));
            ended.clear();
        }
        self.set_global(name, (!ended.is_empty()).then_some(Logouts { ended }));
        OpReply::Done
    }

    fn user(&self, name: &str) -> Result<User, RuleError> {
        self.m.user(name).cloned().ok_or_else(|| RuleError::not_found("user", name))
    }

    fn role(&self, name: &str) -> Result<Role, RuleError> {
        self.m.role(name).cloned().ok_or_else(|| missing_role(name))
    }

    fn has_role(&self, name: &str) -> Result<(), RuleError> {
        if name == ROOT { Ok(()) } else { self.role(name).map(drop) }
    }

    fn is_access_on(&self) -> bool {
        self.m.access_mode() != AccessMode::Off
    }

    /// Parses a permission message and resolves its namespace.
    fn parse_permissions(&self, requested: &v1::Permission) -> Result<Vec<Permission>, RuleError> {
        Permission::read(requested, self.m.namespace(&requested.namespace)?)
    }
}

/// Some calls name both a user and a role, so the error says which of them is missing.
fn missing_role(name: &str) -> RuleError {
    RuleError::not_found("role", name).fact("kind", "role")
}

/// Checks the name of a user or a role.
fn check_name(subject: &str, name: &str) -> Result<(), RuleError> {
    let is_name = (1..=NAME_MAX).contains(&name.len()) && !name.contains(char::is_control);
    ensure(
        is_name,
        "name",
        &format!("the name of a {subject} must have 1 to 255 bytes and no control characters"),
    )
}

/// Validates a password hash. Passwords are hashed before they enter the log, so only hashes arrive
/// here.
fn check_hash(hash: &str, is_needed: bool) -> Result<(), RuleError> {
    let is_hash = hash.len() == HASH_LEN && hash.starts_with("$2") && hash.is_ascii();
    ensure(
        is_hash || (hash.is_empty() && !is_needed),
        "password_hash",
        "a bcrypt hash begins with `$2` and has 60 characters",
    )
}

fn check_password(password: &str, hash: &str) -> Result<(), RuleError> {
    ensure(
        password.is_empty() || hash.is_empty(),
        "password",
        "specify a password or its hash, not both",
    )?;
    ensure(
        password.len() <= PASSWORD_MAX,
        "password",
        "a password can have at most 72 bytes: bcrypt ignores the rest",
    )
}

fn add_role(user: &mut User, role: &str) -> bool {
    let index = user.roles.binary_search_by(|known| (**known).cmp(role));
    index.map_err(|index| user.roles.insert(index, role.into())).is_err()
}

impl Rule for v1::AccessEnableRequest {
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::AccessEnableReply, Rejection> {
        let mode = if self.observe { AccessMode::Observe } else { AccessMode::On };
        if commit.m.access_mode() != mode {
            let has_root = |user: &User| user.roles.iter().any(|role| **role == *ROOT);
            match commit.m.user(ROOT).map(has_root) {
                Some(true) => {}
                // The etcd API distinguishes the two errors below by their `name` detail.
                Some(false) => {
                    return Err(RuleError::conflict(
                        "role",
                        "user `root` does not have the role `root`",
                    )
                    .into());
                }
                None => {
                    return Err(RuleError::conflict(
                        "user",
                        "user `root` does not exist: add it with the role `root`",
                    )
                    .into());
                }
            }
            commit.set_access(|access| {
                access.mode = mode;
                // etcd's revision rises when access control is turned off, but not when it is
                // turned on.
                access.revision -= 1;
            });
        }
        Ok(v1::AccessEnableReply::default())
    }
}

impl Rule for v1::AccessDisableRequest {
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::AccessDisableReply, Rejection> {
        if commit.is_access_on() {
            commit.set_access(|access| access.mode = AccessMode::Off);
        }
        Ok(v1::AccessDisableReply::default())
    }
}

impl Rule for v1::UserAddRequest {
    fn check(&self) -> Result<(), RuleError> {
        check_name("user", &self.name)?;
        check_password(&self.password, &self.password_hash)?;
        let has_one = !self.password.is_empty() || !self.password_hash.is_empty();
        ensure(
            !self.no_password || !has_one,
            "no_password",
            "a user with `no_password` cannot have a password",
        )?;
        check_hash(&self.password_hash, false)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::UserAddReply, Rejection> {
        check_hash(&self.password_hash, !self.no_password)?;
        if commit.m.user(&self.name).is_some() {
            let reason = format!("user `{}` already exists", self.name);
            return Err(RuleError::conflict(&self.name, reason).into());
        }
        self.roles.iter().try_for_each(|role| commit.has_role(role))?;

        let since = commit.bump_access_revision();
        let password = self.password_hash.as_str().into();
        let mut user = User { password, no_password: self.no_password, roles: Vec::new(), since };
        for role in &self.roles {
            add_role(&mut user, role);
        }

        let message = user.to_message(self.name.clone());
        commit.set_global(&self.name, Some(user));
        Ok(v1::UserAddReply { user: Some(message), ..Default::default() })
    }
}

impl Rule for v1::UserDeleteRequest {
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::UserDeleteReply, Rejection> {
        if commit.is_access_on() && self.name == ROOT {
            let reason = "`root` cannot be deleted while access control is on: turn it off first";
            return Err(RuleError::conflict(ROOT, reason).into());
        }
        commit.user(&self.name)?;
        commit.set_global::<User>(&self.name, None);
        commit.set_global::<Logouts>(&self.name, None);
        commit.end_sessions_of_user(&self.name)?;
        commit.bump_access_revision();
        Ok(v1::UserDeleteReply::default())
    }
}

impl Rule for v1::UserSetPasswordRequest {
    fn check(&self) -> Result<(), RuleError> {
        check_password(&self.password, &self.password_hash)?;
        check_hash(&self.password_hash, false)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::UserSetPasswordReply, Rejection> {
        let user = commit.user(&self.name)?;
        // A user who had only a certificate can log in with the password from now on.
        let no_password = user.no_password && self.password_hash.is_empty();
        check_hash(&self.password_hash, !no_password)?;
        let since = commit.bump_access_revision();
        let password = self.password_hash.as_str().into();
        commit.set_global(&self.name, Some(User { password, no_password, since, ..user }));
        Ok(v1::UserSetPasswordReply::default())
    }
}

impl Rule for v1::UserGrantRequest {
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::UserGrantReply, Rejection> {
        let mut user = commit.user(&self.name)?;
        commit.has_role(&self.role)?;
        if add_role(&mut user, &self.role) {
            commit.set_global(&self.name, Some(user));
            commit.bump_access_revision();
        }
        Ok(v1::UserGrantReply::default())
    }
}

impl Rule for v1::UserRevokeRequest {
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::UserRevokeReply, Rejection> {
        if commit.is_access_on() && self.name == ROOT && self.role == ROOT {
            let reason =
                "`root` cannot lose its role while access control is on: turn it off first";
            return Err(RuleError::conflict(ROOT, reason).into());
        }
        let mut user = commit.user(&self.name)?;
        let before = user.roles.len();
        user.roles.retain(|role| **role != *self.role);
        if user.roles.len() == before {
            let reason = format!("user `{}` does not have the role `{}`", self.name, self.role);
            return Err(RuleError::conflict(&self.role, reason).into());
        }
        commit.set_global(&self.name, Some(user));
        commit.bump_access_revision();
        Ok(v1::UserRevokeReply::default())
    }
}

impl Rule for v1::RoleAddRequest {
    fn check(&self) -> Result<(), RuleError> {
        check_name("role", &self.name)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::RoleAddReply, Rejection> {
        if commit.m.role(&self.name).is_some() {
            return Err(RuleError::conflict(
                &self.name,
                format!("role `{}` already exists", self.name),
            )
            .into());
        }
        let mut role = Role::default();
        for requested in &self.permissions {
            commit
                .parse_permissions(requested)?
                .into_iter()
                .for_each(|permission| role.grant(permission));
        }
        commit.set_global(&self.name, Some(role));
        commit.bump_access_revision();
        Ok(v1::RoleAddReply::default())
    }
}

impl Rule for v1::RoleDeleteRequest {
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::RoleDeleteReply, Rejection> {
        if commit.is_access_on() && self.name == ROOT {
            let reason =
                "the role `root` cannot be deleted while access control is on: turn it off first";
            return Err(RuleError::conflict(ROOT, reason).into());
        }

        // The lookup fails for an unknown role.
        commit.role(&self.name)?;
        commit.set_global::<Role>(&self.name, None);

        // Its users must not inherit a later role with the same name.
        let has_role = |user: &User| user.roles.iter().any(|role| **role == *self.name);
        let users: Vec<(String, User)> =
            commit.m.users().filter(|(_, user)| has_role(user)).map(owned).collect();
        for (name, mut user) in users {
            user.roles.retain(|role| **role != *self.name);
            commit.set_global(&name, Some(user));
        }

        commit.bump_access_revision();
        Ok(v1::RoleDeleteReply::default())
    }
}

fn owned((name, user): (&str, &User)) -> (String, User) {
    (name.to_owned(), user.clone())
}

impl Rule for v1::RoleGrantRequest {
    fn check(&self) -> Result<(), RuleError> {
        ensure(self.permission.is_some(), "permission", "specify what the role may do")
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::RoleGrantReply, Rejection> {
        let requested = self
            .permission
            .as_ref()
            .ok_or_else(|| RuleError::invalid("permission", "specify what the role may do"))?;
        let mut role = commit.role(&self.name)?;
        for permission in commit.parse_permissions(requested)? {
            let verbs = if is_from_etcd(requested) { Verb::ETCD_VERBS } else { permission.verbs };
            role.set(permission, verbs);
        }
        commit.set_global(&self.name, Some(role));
        commit.bump_access_revision();
        Ok(v1::RoleGrantReply::default())
    }
}

/// Whether a permission comes from an etcd client. etcd only has the verbs read and write, and a
/// grant always replaces both.
fn is_from_etcd(requested: &v1::Permission) -> bool {
    !requested.key.is_empty()
}

impl Rule for v1::RoleRevokeRequest {
    fn check(&self) -> Result<(), RuleError> {
        ensure(self.permission.is_some(), "permission", "specify which right the role loses")
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::RoleRevokeReply, Rejection> {
        let mut role = commit.role(&self.name)?;
        let before = role.clone();
        for revoked in commit
            .parse_permissions(self.permission.as_ref().unwrap_or(&v1::Permission::default()))?
        {
            // Without a verb, all verbs are removed.
            let verbs = if revoked.verbs == 0 { u8::MAX } else { revoked.verbs };
            role.set(Permission { verbs: 0, ..revoked }, verbs);
        }
        if role == before {
            let reason = format!("role `{}` has no such right for exactly these names", self.name);
            return Err(RuleError::conflict(&self.name, reason).into());
        }
        commit.set_global(&self.name, Some(role));
        commit.bump_access_revision();
        Ok(v1::RoleRevokeReply::default())
    }
}

impl Role {
    /// Adds permissions to a role rather than replacing them, so that concurrent grants do not
    /// overwrite each other.
    fn grant(&mut self, new: Permission) {
        let verbs = new.verbs;
        self.set(new, verbs);
    }

    /// In the permission with the same names as `new`, sets or clears `verbs` to match `new`. Other
    /// verbs are unchanged.
    fn set(&mut self, new: Permission, verbs: u8) {
        match self.permissions.iter_mut().find(|permission| permission.has_same_scope(&new)) {
            Some(known) => known.verbs = (known.verbs & !verbs) | new.verbs,
            None => {
                self.permissions.push(new);
                self.permissions.sort();
            }
        }
        self.permissions.retain(|permission| permission.verbs != 0);
    }

    fn to_message(&self, name: String, view: &QueryContext<'_>) -> v1::Role {
        let named = |id| view.machine.namespace_name(id).to_owned();
        let permissions = self
            .permissions
            .iter()
            .map(|permission| permission.to_message(named(permission.namespace)))
            .collect();
        v1::Role { name, permissions }
    }
}

impl User {
    fn to_message(&self, name: String) -> v1::User {
        let roles = self.roles.iter().map(ToString::to_string).collect();
        v1::User { name, roles, no_password: self.no_password, since: self.since }
    }
}

impl Read for v1::UserGetRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::UserGetReply, RuleError> {
        let user = view
            .machine
            .user(&self.name)
            .ok_or_else(|| RuleError::not_found("user", &self.name))?;
        Ok(v1::UserGetReply {
            user: Some(user.to_message(self.name.clone())),
            ..Default::default()
        })
    }
}

impl Read for v1::UserListRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::UserListReply, RuleError> {
        let requested = (&*self.prefix, &*self.after, self.limit);
        let (users, next) = view
            .cluster_scope()
            .list(requested, |name, user: &User| Some(user.to_message(name)))?;
        Ok(v1::UserListReply { users, next, ..Default::default() })
    }
}

impl Read for v1::RoleGetRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::RoleGetReply, RuleError> {
        let role = view.machine.role(&self.name).ok_or_else(|| missing_role(&self.name))?;
        Ok(v1::RoleGetReply {
            role: Some(role.to_message(self.name.clone(), view)),
            ..Default::default()
        })
    }
}

impl Read for v1::RoleListRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::RoleListReply, RuleError> {
        let requested = (&*self.prefix, &*self.after, self.limit);
        let (roles, next) = view
            .cluster_scope()
            .list(requested, |name, role: &Role| Some(role.to_message(name, view)))?;
        Ok(v1::RoleListReply { roles, next, ..Default::default() })
    }
}

/// Returns who the caller is, and what it may do.
impl Read for v1::AccessStatusRequest {
    /// Reports the mode of access control, and the caller's own roles and permissions.
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::AccessStatusReply, RuleError> {
        let machine = view.machine;
        let mode = match machine.access_mode() {
            AccessMode::Off => "off",
            AccessMode::Observe => "observe",
            AccessMode::On => "on",
        };

        let name = view.user_name().filter(|name| *name != SYSTEM).unwrap_or_default();
        let user = machine.user(name);
        let roles: Vec<String> =
            user.iter().flat_map(|user| &user.roles).map(ToString::to_string).collect();
        let permissions = roles
            .iter()
            .filter_map(|role| machine.role(role))
            .flat_map(|role| role.to_message(String::new(), view).permissions)
            .collect();

        // Only root may see which users would be refused if access control were on.
        let is_root = view.caller().without_counting().is_root().is_ok();
        let would_refuse = if is_root {
            machine.would_refuse().into_iter().map(|(user, count)| (user.into(), count)).collect()
        } else {
            Default::default()
        };

        Ok(v1::AccessStatusReply {
            mode: mode.to_owned(),
            access_revision: machine.access_revision(),
            user: name.to_owned(),
            permissions,
            would_refuse,
            roles,
            ..Default::default()
        })
    }
}

impl Machine {
    /// Clears the key that signs tokens, so that tokens are not valid across the original cluster
    /// and one restored from its backup. The next login creates a new key.
    pub(crate) fn forget_token_key(&mut self) {
        let at = ObjectKey::global::<Access>("");
        let Some(mut access) = self.objects.get::<Access>(&at).cloned() else { return };
        access.token_key = Box::default();
        self.objects.set(&at, Some(access.into_object()));
    }
}

/// Accessors for the APIs.
impl Machine {
    pub fn access_mode(&self) -> AccessMode {
        self.objects.indexes.access.mode
    }

    /// Like etcd's `auth_revision`.
    pub fn access_revision(&self) -> u64 {
        self.objects.indexes.access.revision.max(FIRST_REVISION)
    }

    /// Looks up an object that belongs to no namespace.
    pub(super) fn global<T: Stored>(&self, name: &str) -> Option<&T> {
        self.objects.get(&ObjectKey::global::<T>(name))
    }

    /// The key that signs tokens. Empty before the first login.
    pub fn token_key(&self) -> &[u8] {
        &self.objects.indexes.access.token_key
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        self.global(name)
    }

    /// Every user by name, so that the APIs can check logins without a request.
    pub fn user_auth(&self) -> &BTreeMap<Box<str>, UserAuth> {
        &self.objects.indexes.access.users
    }

    /// Logins whose tokens are invalid.
    pub fn ended_logins(&self) -> &Arc<BTreeSet<u64>> {
        &self.objects.indexes.access.ended
    }

    pub fn users(&self) -> impl Iterator<Item = (&str, &User)> {
        self.named::<User>()
    }

    pub fn role(&self, name: &str) -> Option<&Role> {
        self.global(name)
    }

    pub fn roles(&self) -> impl Iterator<Item = (&str, &Role)> {
        self.named::<Role>()
    }

    fn named<'a, T: Stored + 'a>(&'a self) -> impl Iterator<Item = (&'a str, &'a T)> {
        let all = self.objects.list::<T>(NamespaceId::SYSTEM, b"", Bound::Unbounded);
        all.filter_map(|(key, it)| Some((std::str::from_utf8(key.name()).ok()?, it)))
    }
}
