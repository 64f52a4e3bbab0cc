//! The native API's calls for the znode tree of `zookeeper.rs`: operators read znodes, and delete
//! them in batches.
//!
//! A caller needs Tenure's permissions on `nodes`. It has no ZooKeeper identity, so a znode's ACL
//! treats it as `world:anyone`. Only the `manage` permission overrides an ACL. For reads, that
//! permission must have been granted explicitly: while access control is off, all callers have
//! every permission, and opening another port must not reveal what an ACL protects.

use std::ops::Bound;

use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode, ensure, text, text_or_bytes};
use crate::entry::tree::{AclEntry, Znode, ZnodeLifetime, perms};
use crate::rules::access::checks::{Caller, CheckPermissions, NameSet, PrincipalRef};
use crate::rules::calls::Rule;
use crate::rules::pages::{matches_search, page, page_limit};
use crate::rules::reads::{QueryContext, Read};
use crate::rules::zookeeper::{BUILTIN_ZNODES, acl_allows, check_path, parent_of};
use crate::state::Machine;
use crate::tables::keys::Cost;
use crate::tables::permissions::Verb;
use crate::tables::schema::{AccessMode, Kind, ObjectKey, Tracked as _};
use crate::types::*;

/// The maximum number of znodes that one call deletes. `BATCH_BYTES` also limits the total size of
/// these znodes and their parents, because watchers get a copy of both.
const BATCH_ZNODES: usize = 1_000;
const BATCH_BYTES: u64 = 4 << 20;

/// Searches and the list of locks do not look below a deeper or longer path, because they check
/// each level.
const SEARCH_DEPTH_MAX: usize = 32;
const SEARCH_PATH_BYTES_MAX: usize = 1_024;

const NOT_A_PATH: &str = "this is not the path of a node, such as `/app/config`";

impl Read for v1::ZnodeGetRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::ZnodeGetReply, RuleError> {
        let path = absolute(&self.path)?;
        let node = readable(view, &path)?;
        let (data, data_bytes) = text_or_bytes(node.data.as_deref().unwrap_or_default());
        let node = v1::Znode { data, data_bytes, ..to_message(path, node) };
        Ok(v1::ZnodeGetReply { node: Some(node), ..Default::default() })
    }
}

impl Read for v1::ZnodeListRequest {
    /// Lists a page of a znode's children. A search covers all levels below the znode.
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::ZnodeListReply, RuleError> {
        let path = absolute(&self.path)?;
        let limit = page_limit(self.limit)?;

        // The root does not exist until the first client connects.
        if let Err(refusal) = readable(view, &path)
            && !(refusal.code == RuleErrorCode::NotFound && path == "/")
        {
            return Err(refusal);
        }

        let prefix = prefix_of(&path);
        let search = self.contains.to_ascii_lowercase();
        let found: Box<dyn Iterator<Item = _>> = if search.is_empty() {
            Box::new(children(view, &prefix, &self.after))
        } else {
            Box::new(descendants(view, &prefix, &self.after))
        };

        let caller = view.caller();
        let found = found.map(|(key, node)| {
            let path = text(key.name());
            let cursor = path[prefix.len()..].to_owned();
            if !caller.sees(Kind::Znodes, key.name()) || !matches_search(&path, &search) {
                return (cursor, None);
            }

            // An ACL hides everything but the name.
            let message = if acl_lets_read(view, &path, node) {
                to_message(path, node)
            } else {
                v1::Znode { path, protected: true, ..Default::default() }
            };
            (cursor, Some(message))
        });
        let (nodes, next) = page(found, limit);
        Ok(v1::ZnodeListReply { nodes, next, ..Default::default() })
    }
}

impl CheckPermissions for v1::ZnodeDeleteRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        let verb = if self.ignore_acl { Verb::Manage } else { Verb::Write };
        caller.may(Kind::Znodes, verb, NameSet::One(self.path.as_bytes()))?;
        match self.recursive {
            true => {
                caller.may(Kind::Znodes, verb, NameSet::Prefix(prefix_of(&self.path).as_bytes()))
            }
            false => Ok(()),
        }
    }
}

impl Rule for v1::ZnodeDeleteRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        ensure(check_path(&self.path).is_ok(), "path", NOT_A_PATH)?;
        ensure(
            BUILTIN_ZNODES.iter().all(|(fixed, _)| *fixed != self.path),
            "path",
            "this node always exists",
        )
    }

    fn cost(&self, _: &Machine, _: NamespaceId) -> Cost {
        Cost { keys: BATCH_ZNODES as u64, bytes: 8 << 10 }
    }

    /// Deletes one batch of a subtree. The caller repeats the call while the reply says `more`.
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ZnodeDeleteReply, Rejection> {
        let key_of = |commit: &Commit<'_>, path: &str| commit.object_key::<Znode>(path.as_bytes());
        let top = key_of(commit, &self.path);
        let Some(node) = commit.object::<Znode>(&top) else {
            return Ok(v1::ZnodeDeleteReply::default());
        };
        if node.children > 0 && !self.recursive {
            let reason =
                format!("node `{}` has children: set `recursive` to delete them too", self.path);
            return Err(RuleError::conflict(&self.path, reason)
                .fact("children", node.children)
                .into());
        }

        // Check the parent's ACL first, or the children would already be deleted when the last
        // batch fails.
        check_parent(self, commit, &top)?;

        // Iterate in reverse, so that children come before their parent. The range ends at `0`, the
        // ASCII character after `/`.
        let below =
            key_of(commit, &prefix_of(&self.path))..key_of(commit, &format!("{}0", self.path));
        let below = commit.m.objects.table.range(below).rev().map(|(key, _)| key.clone());
        let batch: Vec<ObjectKey> = below.chain([top.clone()]).take(BATCH_ZNODES).collect();

        // A deletion also rewrites the parent, so both count towards the size of the batch.
        let mut deleted = 0;
        let mut bytes = 0;
        for key in batch {
            let parent = check_parent(self, commit, &key)?;
            bytes += parent.map_or(0, Znode::bytes);
            bytes += commit.object::<Znode>(&key).map_or(0, Znode::bytes);
            commit.delete_znode(&key);
            deleted += 1;
            if bytes >= BATCH_BYTES {
                break;
            }
        }

        let more = commit.object::<Znode>(&top).is_some();
        Ok(v1::ZnodeDeleteReply { deleted, more, ..Default::default() })
    }
}

/// Returns the parent of a znode, unless the parent's ACL forbids the deletion.
fn check_parent<'c>(
    request: &v1::ZnodeDeleteRequest,
    commit: &'c Commit<'_>,
    key: &ObjectKey,
) -> Result<Option<&'c Znode>, RuleError> {
    let path = text(key.name());
    let parent = parent_of(&path)
        .ok()
        .and_then(|parent| commit.m.object::<Znode>(key.namespace(), parent.as_bytes()));
    if request.ignore_acl || parent.is_none_or(|parent| acl_allows(&parent.acl, &[], perms::DELETE))
    {
        return Ok(parent);
    }
    // The error omits the path of the protected znode, whose name may be confidential too.
    let reason =
        format!("an ACL protects `{}` or a node below it: `ignore_acl` overrides it", request.path);
    Err(RuleError::new(RuleErrorCode::Denied, reason).fact("name", &request.path))
}

/// Makes a znode path absolute. Reads may omit the leading slash, because a path taken from a URL
/// has none.
fn absolute(path: &str) -> Result<String, RuleError> {
    let path = format!("/{}", path.strip_prefix('/').unwrap_or(path));
    ensure(check_path(&path).is_ok(), "path", NOT_A_PATH).map(|()| path)
}

/// The common prefix of the paths of all znodes below this one.
fn prefix_of(path: &str) -> String {
    format!("{}/", path.trim_end_matches('/'))
}

/// Looks up a znode, if both the caller's permissions and the ACL allow reading it.
fn readable<'a>(view: &QueryContext<'a>, path: &str) -> Result<&'a Znode, RuleError> {
    view.caller().may(Kind::Znodes, Verb::Read, NameSet::One(path.as_bytes()))?;
    let node = view.get::<Znode>("node", path)?;
    if acl_lets_read(view, path, node) {
        return Ok(node);
    }
    let reason = format!(
        "an ACL protects `{path}`: reading it needs access control, and the right to manage this \
         node"
    );
    Err(RuleError::new(RuleErrorCode::Denied, reason).fact("name", path))
}

pub(super) fn acl_lets_read(view: &QueryContext<'_>, path: &str, node: &Znode) -> bool {
    let manages =
        || view.caller().may(Kind::Znodes, Verb::Manage, NameSet::One(path.as_bytes())).is_ok();
    !node.is_protected() || (view.machine.access_mode() == AccessMode::On && manages())
}

impl Machine {
    /// Checks that the caller may read a backup with all znodes. As for a single znode, a
    /// permission only overrides an ACL while access control is on.
    pub fn may_back_up(&self, principal: PrincipalRef<'_>) -> Result<(), RuleError> {
        self.may_read(principal, NamespaceId::DEFAULT, Kind::Backups, NameSet::Prefix(b""))?;

        if matches!(principal, PrincipalRef::Member) || !self.is_protected_only_by_acls() {
            return Ok(());
        }

        let reason = "a backup has znodes that ACLs protect, so it needs access control, and a user \
            with the permission `read backups`. On the machine of a member, you can instead add \
            `--data-dir DIR` to `tenure backup run` or `save`, with that member's directory";
        Err(RuleError::new(RuleErrorCode::Denied, reason))
    }

    /// Checks a call whose caller could read all znodes afterwards: as a user with permissions, or
    /// through a member's copy of the data. Members check this before the log.
    pub fn may_gain_all_znodes(&self, is_member: bool) -> Result<(), RuleError> {
        if is_member || !self.is_protected_only_by_acls() {
            return Ok(());
        }

        let reason = "this would reveal znodes that ACLs protect, and access control is not on. \
            Run `tenure access enable` or `tenure member` on the machine of a member, and add \
            `--data-dir DIR` with that member's directory";
        Err(RuleError::new(RuleErrorCode::Denied, reason).fact("protected_znodes", true))
    }

    fn is_protected_only_by_acls(&self) -> bool {
        self.objects.indexes.has_had_protected_znode && self.access_mode() != AccessMode::On
    }
}

/// Finds the first ancestor of a path whose ACL forbids the caller to list its children. An
/// ancestor beyond the limits of a search counts as such.
#[derive(Default)]
pub(super) struct AncestorCheck {
    /// The last path without such an ancestor. Paths arrive in order, so they share most of theirs.
    last_open: String,
}

impl AncestorCheck {
    pub(super) fn first_protected<'p>(
        &mut self,
        view: &QueryContext<'_>,
        path: &'p str,
    ) -> Option<&'p str> {
        let shared = path.bytes().zip(self.last_open.bytes()).take_while(|(a, b)| a == b).count();
        let slashes = path.match_indices('/').enumerate().skip_while(|(_, (at, _))| *at < shared);
        for (depth, (at, _)) in slashes {
            let ancestor = &path[..at.max(1)];
            let is_protected = |node| !acl_lets_read(view, ancestor, node);
            if depth == SEARCH_DEPTH_MAX
                || at > SEARCH_PATH_BYTES_MAX
                || view
                    .machine
                    .object::<Znode>(view.namespace, ancestor.as_bytes())
                    .is_some_and(is_protected)
            {
                return Some(ancestor);
            }
        }
        path[..path.rfind('/').map_or(0, |at| at + 1)].clone_into(&mut self.last_open);
        None
    }
}

/// The znodes on all levels that the caller can find, whose relative paths come after `after`. The
/// others are skipped, so that not even a page's cursor reveals their names.
fn descendants<'a>(
    view: &'a QueryContext<'a>,
    prefix: &'a str,
    after: &str,
) -> impl Iterator<Item = (&'a ObjectKey, &'a Znode)> {
    let list = move |from: Bound<&[u8]>| {
        let walk = move |from: Bound<&[u8]>| {
            view.machine.objects.list::<Znode>(view.namespace, prefix.as_bytes(), from)
        };
        view.caller().visible(Kind::Znodes, from, walk, |(key, _)| key.name())
    };

    let mut rest = list(Bound::Excluded(format!("{prefix}{after}").as_bytes()));
    let mut ancestors = AncestorCheck::default();
    std::iter::from_fn(move || {
        loop {
            let (key, node) = rest.next()?;
            let path = text(key.name());
            let Some(protected) = ancestors.first_protected(view, &path) else {
                return Some((key, node));
            };

            // Skip all that is below the protected znode. `0` is the ASCII character after `/`.
            let end_of_subtree = format!("{}0", protected.trim_end_matches('/'));
            rest = list(Bound::Included(end_of_subtree.as_bytes()));
        }
    })
}

/// The children whose names come after `after`, in order.
fn children<'a>(
    view: &QueryContext<'a>,
    prefix: &'a str,
    after: &str,
) -> impl Iterator<Item = (&'a ObjectKey, &'a Znode)> {
    let objects = &view.machine.objects;
    let namespace = view.namespace;
    let list = move |from: Bound<&[u8]>| objects.list::<Znode>(namespace, prefix.as_bytes(), from);

    let mut rest = list(Bound::Excluded(format!("{prefix}{after}").as_bytes()));
    std::iter::from_fn(move || {
        loop {
            let (key, node) = rest.next()?;
            let slash = key.name()[prefix.len()..].iter().position(|byte| *byte == b'/');
            let Some(slash) = slash else { return Some((key, node)) };

            // This is a grandchild, so skip its whole subtree. `0` is the ASCII character after
            // `/`.
            let child = &key.name()[..prefix.len() + slash];
            rest = list(Bound::Included(&[child, b"0"].concat()));
        }
    })
}

/// Converts a znode to a message, without its data.
fn to_message(path: String, node: &Znode) -> v1::Znode {
    let lifetime = ZnodeLifetime::of_owner(node.owner);

    // An ACL that allows everything is stored as an empty one.
    let open = [AclEntry::anyone(perms::ALL)];
    let acl = if node.acl.is_empty() { &open[..] } else { &node.acl };

    v1::Znode {
        path,
        size: node.data.as_ref().map(|data| data.len() as u64),
        children: node.children,
        version: node.version,
        acl_version: node.acl_version,
        next_sequence: node.creations,
        create_revision: node.created.0,
        mod_revision: node.changed.0,
        children_revision: node.children_changed.0,
        created_ms: node.created_at.0,
        changed_ms: node.changed_at.0,
        session: node.session().map_or(0, |session| session.0),
        container: lifetime == ZnodeLifetime::Children,
        ttl_ms: if let ZnodeLifetime::Unused(ms) = lifetime { ms } else { 0 },
        acl: acl.iter().map(acl_text).collect(),
        ..Default::default()
    }
}

/// An entry as ZooKeeper's shell writes it, but without the hash of a password.
fn acl_text(entry: &AclEntry) -> String {
    use perms::{ADMIN, CREATE, DELETE, READ, WRITE};
    let letters = [(CREATE, 'c'), (DELETE, 'd'), (READ, 'r'), (WRITE, 'w'), (ADMIN, 'a')];
    let letters: String = letters
        .iter()
        .filter(|(bit, _)| entry.perms & bit != 0)
        .map(|(_, letter)| letter)
        .collect();
    match entry.id.split_once(':') {
        Some((user, _)) if &*entry.scheme == "digest" => format!("digest:{user}:x:{letters}"),
        _ => format!("{}:{}:{letters}", entry.scheme, entry.id),
    }
}
