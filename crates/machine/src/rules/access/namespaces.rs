//! Namespaces: each team has its own names, and limits for what it uses.
//!
//! A namespace has a number, which is part of every stored key, so nothing in one namespace can be
//! reached from another. The number is never used again.
//!
//! Everything that a namespace's users store counts towards its quota: keys and objects, but also
//! sessions, waits, records of finished work, and replies that are remembered for retries. The
//! limits are checked when the log is applied: see `rules/quota.rs`.

use std::ops::Bound;

use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::command::SYSTEM;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, ensure};
use crate::rules::calls::Rule;
use crate::rules::pages::{page, page_limit};
use crate::rules::reads::{QueryContext, Read};
use crate::rules::work_keys::is_work_key;
use crate::state::Machine;
use crate::tables::permissions::Namespaces;
use crate::tables::schema::{Kind, Namespace, Object, ObjectKey, Role};
use crate::types::*;

fn check_name(name: &str) -> Result<(), RuleError> {
    let is_letter = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let is_name = (1..=63).contains(&name.len()) && name.bytes().all(is_letter);
    ensure(is_name, "name", "the name must have 1 to 63 letters, digits, `-`, `_` and `.`")
}

impl Rule for v1::NamespaceCreateRequest {
    fn check(&self) -> Result<(), RuleError> {
        check_name(&self.name)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::NamespaceCreateReply, Rejection> {
        if commit.m.namespace(&self.name).is_ok() {
            return Err(RuleError::conflict(
                &self.name,
                format!("namespace `{}` already exists", self.name),
            )
            .into());
        }
        let namespace =
            Namespace { id: commit.next_namespace(), quota: self.quota.unwrap_or_default() };
        let found = Some(commit.m.namespace_message(&self.name, &namespace));
        commit.set_global(&self.name, Some(namespace));
        Ok(v1::NamespaceCreateReply { found, ..Default::default() })
    }
}

impl Rule for v1::NamespaceConfigureRequest {
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::NamespaceConfigureReply, Rejection> {
        let id = commit.m.namespace(&self.name)?;
        ensure(
            id != NamespaceId::DEFAULT,
            "name",
            "`default` has no quota of its own: set --memory-hard-limit on the members",
        )?;
        let namespace = Namespace { id, quota: self.quota.unwrap_or_default() };
        let found = Some(commit.m.namespace_message(&self.name, &namespace));
        commit.set_global(&self.name, Some(namespace));
        commit.bump_access_revision();
        Ok(v1::NamespaceConfigureReply { found, ..Default::default() })
    }
}

impl Rule for v1::NamespaceDeleteRequest {
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::NamespaceDeleteReply, Rejection> {
        let id = commit.m.namespace(&self.name)?;
        ensure(id != NamespaceId::DEFAULT, "name", "`default` always exists")?;
        if let Some(contents) = commit.m.remaining_contents(id) {
            let reason = format!("namespace `{}` is not empty: it has {contents}", self.name);
            return Err(RuleError::conflict(&self.name, reason).into());
        }

        commit.forget_crashes_of(id);
        commit.set_global::<Namespace>(&self.name, None);

        // Also remove the permissions for the namespace. Without its name, they could not be
        // revoked later.
        let uses_namespace =
            |role: &Role| role.permissions.iter().any(|right| right.namespace == id);
        let roles = commit.m.roles().filter(|(_, role)| uses_namespace(role));
        let roles: Vec<(String, Role)> =
            roles.map(|(name, role)| (name.to_owned(), role.clone())).collect();
        for (name, mut role) in roles {
            role.permissions.retain(|right| right.namespace != id);
            commit.set_global(&name, Some(role));
        }

        commit.bump_access_revision();
        Ok(v1::NamespaceDeleteReply::default())
    }
}

impl Read for v1::NamespaceGetRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::NamespaceGetReply, RuleError> {
        let missing = || RuleError::not_found("namespace", &self.name);
        let id = view.machine.namespace(&self.name)?;
        // A namespace is visible only to users with a permission in it.
        let found =
            view.caller().sees_namespace(id).then(|| view.machine.namespace_by(id)).flatten();
        Ok(v1::NamespaceGetReply { found: Some(found.ok_or_else(missing)?), ..Default::default() })
    }
}

impl Read for v1::NamespaceListRequest {
    /// Lists a page of the namespaces that the caller may use, by name.
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::NamespaceListReply, RuleError> {
        let names = &view.machine.objects.indexes.access.namespaces;
        let name_of = |id| {
            if id == NamespaceId::DEFAULT {
                Some(DEFAULT)
            } else {
                names.get(&id).map(|(name, _)| &**name)
            }
        };

        let visible = view.caller().namespaces().into_iter();
        let mut matching: Vec<_> = visible.filter_map(|id| Some((name_of(id)?, id))).collect();
        matching.retain(|(name, _)| name.starts_with(&self.prefix) && *name > &*self.after);
        matching.sort_unstable();

        let messages = matching.into_iter().filter_map(|(_, id)| view.machine.namespace_by(id));
        let entries = messages.map(|namespace| (namespace.name.clone(), Some(namespace)));
        let (namespaces, next) = page(entries, page_limit(self.limit)?);
        Ok(v1::NamespaceListReply { namespaces, next, ..Default::default() })
    }
}

/// The name of the namespace `default`, which always exists.
const DEFAULT: &str = "default";

impl Machine {
    /// The number of a namespace. An empty name is `default`.
    pub fn namespace(&self, name: &str) -> Result<NamespaceId, RuleError> {
        if name.is_empty() || name == DEFAULT {
            return Ok(NamespaceId::DEFAULT);
        }
        self.global::<Namespace>(name)
            .map(|namespace| namespace.id)
            .ok_or_else(|| RuleError::not_found("namespace", name))
    }

    pub(crate) fn namespace_name(&self, id: NamespaceId) -> &str {
        let known = self.objects.indexes.access.namespaces.get(&id);
        known.map_or(if id == NamespaceId::DEFAULT { "" } else { SYSTEM }, |(name, _)| name)
    }

    /// Names, numbers and limits of all namespaces except `default`, for the APIs.
    pub fn namespaces(&self) -> &Namespaces {
        &self.objects.indexes.access.namespaces
    }

    fn namespace_by(&self, id: NamespaceId) -> Option<v1::Namespace> {
        if id == NamespaceId::DEFAULT {
            return Some(self.namespace_message(
                DEFAULT,
                &Namespace { id, quota: v1::NamespaceQuota::default() },
            ));
        }
        let (name, quota) = self.objects.indexes.access.namespaces.get(&id)?;
        Some(self.namespace_message(name, &Namespace { id, quota: *quota }))
    }

    fn namespace_message(&self, name: &str, it: &Namespace) -> v1::Namespace {
        let usage = self.usage(it.id);
        v1::Namespace {
            name: name.to_owned(),
            quota: Some(it.quota),
            bytes: usage.bytes,
            sessions: usage.sessions,
            jobs: usage.jobs,
        }
    }

    /// Names a kind of data that the namespace still contains, for an error message. `None` if it
    /// is empty.
    fn remaining_contents(&self, namespace: NamespaceId) -> Option<&'static str> {
        if self.keys.bytes_in(namespace) > 0 {
            return Some("keys");
        }
        if self.sessions.count_in(namespace) > 0 {
            return Some("sessions");
        }
        if self.locks.list(namespace, b"", Bound::Unbounded).next().is_some() {
            return Some("locks");
        }

        // Everything else is an object. Mere history does not keep a namespace in use.
        let first = ObjectKey::from_native(Key::new(Space::Native, namespace, b"").as_bytes());
        let mut objects =
            self.objects.table.range(first..).take_while(|(key, _)| key.namespace() == namespace);
        let (key, object) =
            objects.find(|(key, object)| !is_history_only(key, object, self.stamp))?;
        let kind = match object {
            Object::RecordFile(_) | Object::StoredSum(_) => Some(Kind::Idempotency),
            _ => Kind::of_letter(key.kind()),
        };
        Some(kind.map_or("objects", Kind::name))
    }
}

/// Whether an object only records past activity. Such an object expires by itself and cannot be
/// deleted.
fn is_history_only(key: &ObjectKey, object: &Object, now: LogTime) -> bool {
    match object {
        // An active reservation hold needs no check here: its pool already makes the namespace
        // non-empty.
        Object::LockEvents(_) | Object::Hold(_) | Object::RecordTombstone(_) => true,
        Object::Crash(_) | Object::TenantRate(_) => true,
        Object::Service(service) => service.remove_at.is_some(),
        Object::IdempotencyRecord(_) => is_work_key(key.name()),
        Object::RecordFile(file) => !file.has_listed_records(now),
        Object::StoredSum(sum) => sum.listed == 0,
        _ => false,
    }
}
