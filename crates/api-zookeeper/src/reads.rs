//! Serves a batch of reads from this member's state, and sets their watches.
//!
//! A batch runs on the driver's thread. It pauses when it reaches a time or size limit, and
//! continues once the client has read the responses. So a client that requests a lot and reads
//! nothing costs little, and delays no other client.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tenure_machine::{
    AclEntry, Identity, Kind, NameSet, NamespaceId, SessionId, Znode, ZnodeError, perms,
};
use tenure_runtime::audit::AuditEntry;
use tenure_runtime::driver::handle::{CustomRead, View};
use tenure_runtime::limits::memory_budget::{ConnectionBudget, MemoryPermit};
use tenure_runtime::limits::request_budget::{LimitExceeded, RequestBudget};
use tenure_runtime::watch::znode_watches::{CHILDREN, DATA, EventKind, ZnodeWatcher};

use crate::JUTE_MAX;
use crate::jute::Write as _;
use crate::requests::{self, ReadRequest, RestoredWatch, op};

const BATCH_BYTES: usize = 64 << 10;
const BATCH_TIME: Duration = Duration::from_micros(500);
/// The size limit for one `multiRead`, which may name the same large znode thousands of times.
const MULTI_BYTES: usize = 64 << 20;

pub(crate) struct ReadBatch {
    session: SessionId,
    pub(crate) identities: Arc<[Identity]>,
    audit_entry: Option<Arc<AuditEntry>>,
    budget: Arc<ConnectionBudget>,
    /// Covers `out` until the connection takes it over.
    pub(crate) permit: Option<MemoryPermit>,
    /// Why a single read has no response. The protocol has no error for that, so the connection
    /// must close, and its client tries again.
    pub(crate) refusal: Option<LimitExceeded>,
    /// The reads that have not run yet, each with its xid.
    pub(crate) waiting: VecDeque<(i32, ReadRequest)>,
    /// Encoded frames: responses, and events that the client has missed.
    pub(crate) out: Vec<u8>,
    /// Once the client has received `out`, it has all events up to this zxid.
    pub(crate) zxid: u64,
    /// The memory used by the connection's watches, in bytes.
    pub(crate) watch_bytes: usize,
    /// The path and response length of a znode whose response was too long for clients with default
    /// settings.
    pub(crate) longest: Option<(Box<str>, usize)>,
}

impl CustomRead for ReadBatch {
    fn is_bulk(&self) -> bool {
        self.waiting.iter().any(|(_, request)| matches!(request, ReadRequest::Many(_)))
    }

    /// Responds to the waiting reads in order, until the batch reaches a limit of memory, size or
    /// time.
    fn run(&mut self, view: &View<'_>, mut watcher: ZnodeWatcher<'_>) {
        let started_at = Instant::now();
        let mut out = std::mem::take(&mut self.out);
        let mut budget = RequestBudget::on_driver(&self.budget);

        while let Some((xid, lookup)) = self.waiting.pop_front() {
            match &lookup {
                // Do not advance the zxid. A client may send its watches in several requests, and
                // if the connection breaks in between, it must restore the remaining watches from
                // the same zxid.
                ReadRequest::SetWatches { seen, watches } => {
                    self.set_watches(view, *seen, watches, &mut watcher, &mut out)
                }
                _ => self.zxid = view.machine.revision().0,
            }

            // Write the response as a success. If the read fails, replace it with the error code.
            let start = out.len();
            requests::put_frame(&mut out, xid, self.zxid as i64, |out| {
                let start = out.len();
                out.int(requests::OK);
                if let Err(code) = self.respond(view, &lookup, &mut watcher, &mut budget, out) {
                    out.truncate(start);
                    out.shrink_to(BATCH_BYTES);
                    out.int(code);
                }
            });

            // A read of one znode that exceeds the budget closes the connection. A multi-read has
            // already reported the error in its response.
            if let Some(exceeded) = budget.exceeded() {
                self.refusal = matches!(lookup, ReadRequest::Node { .. }).then_some(exceeded);
                break;
            }

            // Note a response that is larger than clients accept by default.
            if let ReadRequest::Node { path, .. } = lookup
                && out.len() - start > JUTE_MAX
            {
                self.longest = Some((path, out.len() - start));
            }

            if out.len() >= BATCH_BYTES
                || (!self.waiting.is_empty() && started_at.elapsed() >= BATCH_TIME)
            {
                break;
            }
        }

        self.out = out;
        self.watch_bytes = watcher.bytes();
        self.permit = budget.into_permit();
    }
}

impl ReadBatch {
    pub(crate) fn new(
        session: SessionId,
        identities: Arc<[Identity]>,
        audit_entry: Option<Arc<AuditEntry>>,
        budget: Arc<ConnectionBudget>,
    ) -> Self {
        let (waiting, out, permit, refusal) = Default::default();
        Self {
            session,
            identities,
            audit_entry,
            budget,
            permit,
            refusal,
            waiting,
            out,
            zxid: 0,
            watch_bytes: 0,
            longest: None,
        }
    }

    /// Appends the body of a successful response, or returns a ZooKeeper error code.
    fn respond(
        &self,
        view: &View<'_>,
        lookup: &ReadRequest,
        watcher: &mut ZnodeWatcher<'_>,
        budget: &mut RequestBudget,
        out: &mut Vec<u8>,
    ) -> Result<(), i32> {
        match lookup {
            ReadRequest::Node { number, path, watches } => {
                let read = self.read_node(view, *number, path, budget, out);

                // Only `exists` sets a watch on a znode that does not exist.
                let awaits_creation = *number == op::EXISTS && read == Err(ZnodeError::NoNode);
                if *watches && (read.is_ok() || awaits_creation) {
                    let kinds =
                        if [op::EXISTS, op::GET_DATA].contains(number) { DATA } else { CHILDREN };
                    watcher.add(path, kinds);
                }
                read.map_err(requests::code)?;
            }
            ReadRequest::Many(parts) => self.read_many(view, parts, budget, out)?,
            ReadRequest::Ephemerals(prefix) => {
                let mut paths = view.machine.ephemeral_znodes(self.session);
                paths.retain(|path| path.starts_with(&**prefix));
                out.texts(&paths);
            }
            ReadRequest::WhoAmI => {
                out.int(self.identities.len() as i32);
                for (scheme, id) in self.identities.iter() {
                    out.text(scheme);
                    // A digest identity is `user:hash`, and the hash is not shown.
                    match id.split_once(':') {
                        Some((user, _)) if **scheme == *"digest" => out.text(user),
                        _ => out.text(id),
                    }
                }
            }
            // `run` has already set the watches.
            ReadRequest::SetWatches { .. } => {}
            ReadRequest::AddWatch(path, kinds) => {
                watcher.add(path, *kinds);
                // The body of this response repeats the error code.
                out.int(requests::OK);
            }
            ReadRequest::RemoveWatch { path, kinds, only_checks } => {
                // `kinds` is a bit set. Removing no bits only looks up which watches exist.
                let to_remove = if *only_checks { 0 } else { *kinds };
                let previous_kinds = watcher.remove(path, to_remove);
                if previous_kinds & kinds == 0 {
                    return Err(requests::NO_WATCHER);
                }
            }
        }
        Ok(())
    }

    /// Appends the response to a multi-read. Each part succeeds or fails alone, and only a limit
    /// fails the whole request.
    fn read_many(
        &self,
        view: &View<'_>,
        parts: &[(i32, Box<str>)],
        budget: &mut RequestBudget,
        out: &mut Vec<u8>,
    ) -> Result<(), i32> {
        let start = out.len();
        for (number, path) in parts {
            if out.len() - start > MULTI_BYTES || budget.check_time().is_err() {
                return Err(requests::BAD_ARGUMENTS);
            }

            let head = out.len();
            requests::put_part(out, Ok(*number));
            match self.read_node(view, *number, path, budget, out) {
                Ok(()) => {}
                Err(_) if budget.exceeded().is_some() => {
                    return Err(requests::BAD_ARGUMENTS);
                }
                Err(error) => {
                    out.truncate(head);
                    requests::put_part(out, Err(requests::code(error)));
                }
            }
        }

        requests::end_parts(out);
        Ok(())
    }

    /// Appends the response to a read of one znode, whose opcode is `number`. Fails with
    /// `BadArguments` if the budget does not cover the response.
    fn read_node(
        &self,
        view: &View<'_>,
        number: i32,
        path: &str,
        budget: &mut RequestBudget,
        out: &mut Vec<u8>,
    ) -> Result<(), ZnodeError> {
        let permissions =
            if number == op::GET_ACL { perms::READ | perms::ADMIN } else { perms::READ };
        let node = self.node(view, path, permissions);
        if let Some(entry) = &self.audit_entry {
            let is_refused = node == Err(ZnodeError::NoAuth);
            let code =
                if is_refused { "PermissionDenied" } else { node.map_or("NotFound", |_| "OK") };
            entry.for_request("/zookeeper/Get", None).end_read(code, is_refused, path);
        }
        let node = node?;

        let mut charge = |bytes| budget.charge(bytes).map_err(|_| ZnodeError::BadArguments);
        match number {
            op::GET_DATA => {
                charge(node.data.as_deref().map_or(0, <[u8]>::len))?;
                out.bytes(node.data.as_deref());
            }
            op::GET_CHILDREN | op::GET_CHILDREN2 => {
                let names = view.machine.znode_children(path);
                charge(names.iter().map(|name| 4 + name.len()).sum())?;
                out.texts(&names);
            }
            // What the client sees of an ACL depends on whether it may administer the znode.
            op::GET_ACL => put_acl(out, node, self.node(view, path, perms::ADMIN).is_ok()),
            // Every znode except the root itself is below the root.
            op::GET_ALL_CHILDREN_NUMBER if path == "/" => {
                out.int(view.machine.znode_count() as i32 - 1)
            }
            op::GET_ALL_CHILDREN_NUMBER => out.int(view.machine.znodes_below(path).count() as i32),
            _ => {}
        }

        // Most responses end with the znode's stat. For `exists`, that is the whole response.
        if ![op::GET_CHILDREN, op::GET_ALL_CHILDREN_NUMBER].contains(&number) {
            out.stat(node);
        }
        Ok(())
    }

    /// Looks up a znode, and checks both its ACL and the permissions of the Tenure user.
    fn node<'a>(
        &self,
        view: &View<'a>,
        path: &str,
        permissions: u32,
    ) -> Result<&'a Znode, ZnodeError> {
        let name = NameSet::One(path.as_bytes());
        view.machine
            .may_read(view.principal, NamespaceId::DEFAULT, Kind::Znodes, name)
            .map_err(|_| ZnodeError::NoAuth)?;
        view.machine.znode(path, &self.identities, permissions).map(|node| &**node)
    }

    /// Restores the watches of a client that has reconnected. A watch whose znode has changed after
    /// the zxid `seen` fires at once, and the others are set again.
    fn set_watches(
        &self,
        view: &View<'_>,
        seen: u64,
        watches: &[(Box<str>, RestoredWatch)],
        watcher: &mut ZnodeWatcher<'_>,
        out: &mut Vec<u8>,
    ) {
        // A restore may have taken back what the client saw, so any znode may differ.
        let predates_restore = seen < view.machine.lost_period_end().0;

        for (path, watch) in watches {
            // As in ZooKeeper, skip the ACL check: a client may authenticate after this request.
            let no_permissions = 0;
            let (kind, zxid) = match (self.node(view, path, no_permissions), watch) {
                (Ok(node), RestoredWatch::Creation) => (EventKind::Created, node.created.0 as i64),
                (Ok(node), RestoredWatch::Data) if predates_restore || node.changed.0 > seen => {
                    (EventKind::DataChanged, node.changed.0 as i64)
                }
                (Ok(node), RestoredWatch::Children)
                    if predates_restore || node.children_changed.0 > seen =>
                {
                    (EventKind::ChildrenChanged, node.children_changed.0 as i64)
                }
                // The revision of a deletion is not stored, so the event has no zxid.
                (Err(ZnodeError::NoNode), RestoredWatch::Data | RestoredWatch::Children) => {
                    (EventKind::Deleted, -1)
                }
                _ => {
                    watcher.add(path, watch.kinds());
                    continue;
                }
            };
            requests::put_event(out, kind, path, zxid);
        }
    }
}

/// Writes the ACL of a znode. Only its administrators see the password digests.
fn put_acl(out: &mut Vec<u8>, node: &Znode, is_admin: bool) {
    let open = [AclEntry::anyone(perms::ALL)];
    let acl = if node.acl.is_empty() { &open[..] } else { &node.acl };
    out.int(acl.len() as i32);
    for AclEntry { perms, scheme, id } in acl {
        out.int(*perms as i32);
        out.text(scheme);
        match id.split_once(':') {
            Some((name, _)) if &**scheme == "digest" && !is_admin => out.text(&format!("{name}:x")),
            _ => out.text(id),
        }
    }
}
