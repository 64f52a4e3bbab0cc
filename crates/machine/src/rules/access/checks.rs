//! Access checks: whether a caller may do what a transaction or a read asks for.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt::Arguments;
use std::ops::Bound;

use tenure_wire::tenure::v1;

use crate::entry::calls::Call;
use crate::entry::check;
use crate::entry::command::{
    Compare, CompareTarget, Condition, JobId, Limit, LoginProof, Op, SYSTEM, SessionApi, Txn,
};
use crate::entry::consul::{self, AgentOp};
use crate::entry::record_store::StoreLookup;
use crate::entry::record_store::StoreOp;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::release::Feature;
use crate::rules::access::permissions::end_of_prefix;
use crate::rules::pages::page;
use crate::state::Machine;
use crate::tables::permissions::{PermissionSet, Verb};
use crate::tables::schema::{AccessMode, Hold, Job, Kind, STEP_SCOPE_PREFIX, hold_name};
use crate::tables::sessions::{Session, SessionInfo};
use crate::tables::waits::WaiterNumber;
use crate::types::*;

/// The set of key or object names that a caller wants to access.
#[derive(Clone, Copy, Debug)]
pub enum NameSet<'a> {
    One(&'a [u8]),
    /// All names that begin with this.
    Prefix(&'a [u8]),
    /// A half-open range of names. An end of `None` means unbounded.
    Range(&'a [u8], Option<&'a [u8]>),
}

/// The caller of a read, as the APIs have identified it.
#[derive(Clone, Copy, Debug)]
pub enum PrincipalRef<'a> {
    /// The member itself, which bypasses access control.
    Member,
    /// A user. Empty if the caller has not logged in.
    User(&'a str),
    /// A user whose login has ended, or whose password has changed since.
    LoggedOut,
}

/// A caller with its permissions.
pub(crate) struct Caller<'a> {
    machine: &'a Machine,
    namespace: NamespaceId,
    user: &'a str,
    /// Whether the user has logged out, or has changed their password since logging in.
    login_ended: bool,
    allowed: AccessLevel<'a>,
    /// Set in observe mode, where denials are not enforced but counted, at most once for each
    /// request.
    observes: bool,
    is_counted: Cell<bool>,
    /// What the record store has returned for the keys of the caller's transaction.
    lookups: &'a [StoreLookup],
}

enum AccessLevel<'a> {
    Everything,
    Only(&'a PermissionSet),
    /// The caller has not logged in, or the user no longer exists.
    Nothing,
}

impl Machine {
    /// Looks up what a principal may do, for the checks of one request.
    pub(crate) fn caller<'a>(
        &'a self,
        principal: PrincipalRef<'a>,
        namespace: NamespaceId,
    ) -> Caller<'a> {
        let access = &self.objects.indexes.access;
        let user = match principal {
            PrincipalRef::Member => SYSTEM,
            PrincipalRef::User(user) => user,
            PrincipalRef::LoggedOut => "",
        };
        let login_ended = matches!(principal, PrincipalRef::LoggedOut);

        let allowed = match principal {
            PrincipalRef::Member | PrincipalRef::User(SYSTEM) => AccessLevel::Everything,
            _ if access.mode == AccessMode::Off => AccessLevel::Everything,
            PrincipalRef::LoggedOut => AccessLevel::Nothing,
            PrincipalRef::User(user) => match access.users.get(user) {
                Some(known) if known.permissions.is_root => AccessLevel::Everything,
                Some(known) => AccessLevel::Only(&known.permissions),
                None => AccessLevel::Nothing,
            },
        };

        Caller {
            machine: self,
            namespace,
            user,
            login_ended,
            allowed,
            observes: access.mode == AccessMode::Observe,
            is_counted: Cell::new(false),
            lookups: &[],
        }
    }

    /// Resolves a principal and its login against the current state. Returns `LoggedOut` if the
    /// login is no longer valid.
    pub fn principal_ref<'a>(
        &self,
        principal: &'a str,
        proof: Option<&LoginProof>,
    ) -> PrincipalRef<'a> {
        let access = &self.objects.indexes.access;
        let is_revoked = |proof| {
            access.users.get(principal).is_some_and(|known| !known.accepts(proof, &access.ended))
        };
        if proof.is_some_and(is_revoked) {
            PrincipalRef::LoggedOut
        } else {
            PrincipalRef::User(principal)
        }
    }

    /// Refuses a transaction that its caller may not run.
    pub(crate) fn authorize(&self, txn: &Txn) -> Result<(), Rejection> {
        if self.access_mode() == AccessMode::Off {
            return Ok(());
        }
        let caller =
            self.caller(self.principal_ref(&txn.principal, txn.proof.as_ref()), txn.namespace);
        if matches!(caller.allowed, AccessLevel::Everything) {
            return Ok(());
        }

        let caller = Caller { lookups: &txn.lookups, ..caller };
        let denied = caller.txn(txn).err();
        // As in etcd, validation errors take precedence over a denial.
        denied.map_or(Ok(()), |refusal| {
            check::check(txn, self.limit(Limit::TxnOps)).and(Err(refusal.into()))
        })
    }

    /// Authorizes a transaction before it is proposed, for an API that reads state while it
    /// prepares the transaction. Does nothing in observe mode, where denials are counted when the
    /// log is applied.
    pub fn may_change(&self, txn: &Txn) -> Result<(), Rejection> {
        if self.access_mode() == AccessMode::On { self.authorize(txn) } else { Ok(()) }
    }

    /// Checks that the caller may read the keys or native objects with these names.
    pub fn may_read(
        &self,
        principal: PrincipalRef<'_>,
        namespace: NamespaceId,
        kind: Kind,
        names: NameSet<'_>,
    ) -> Result<(), RuleError> {
        self.caller(principal, namespace).may(kind, Verb::Read, names)
    }

    /// Checks that the caller may read a span. The span's first key determines namespace and kind.
    pub fn may_read_span(&self, principal: PrincipalRef<'_>, span: &Span) -> Result<(), RuleError> {
        self.caller(principal, NamespaceId::DEFAULT).span(Verb::Read, span)
    }

    /// Checks that the caller may manage a cluster-wide resource, such as members or backups.
    pub fn may_manage(&self, principal: PrincipalRef<'_>, kind: Kind) -> Result<(), RuleError> {
        self.caller(principal, NamespaceId::DEFAULT).may(kind, Verb::Manage, NameSet::Prefix(b""))
    }

    /// Whether the caller may see the metrics of all namespaces. Does not count as a denial.
    pub fn can_read_all_metrics(&self, principal: PrincipalRef<'_>) -> bool {
        let caller = self.caller(principal, NamespaceId::DEFAULT).without_counting();
        caller.may(Kind::Members, Verb::Manage, NameSet::Prefix(b"")).is_ok()
    }

    /// Whether the caller may see the metrics of a queue. Does not count as a denial.
    pub fn can_read_queue_metrics(
        &self,
        principal: PrincipalRef<'_>,
        namespace: NamespaceId,
        name: &str,
    ) -> bool {
        let may = |namespace, kind, names| {
            self.caller(principal, namespace)
                .without_counting()
                .may(kind, Verb::Read, names)
                .is_ok()
        };
        may(NamespaceId::DEFAULT, Kind::Members, NameSet::Prefix(b""))
            || may(namespace, Kind::Queues, NameSet::One(name.as_bytes()))
    }

    /// Refuses callers without the role `root`.
    pub fn require_root(&self, principal: PrincipalRef<'_>) -> Result<(), RuleError> {
        self.caller(principal, NamespaceId::DEFAULT).is_root()
    }

    /// Refuses callers who have not logged in.
    pub fn require_login(&self, principal: PrincipalRef<'_>) -> Result<(), RuleError> {
        self.caller(principal, NamespaceId::DEFAULT).logged_in()
    }

    /// A page of the live sessions of a namespace with ids above `after`, in the order of ids, and
    /// where the next page begins. It contains the caller's own sessions, and the sessions that the
    /// caller has permission to read.
    pub fn visible_sessions<M: prost::Message>(
        &self,
        principal: PrincipalRef<'_>,
        namespace: NamespaceId,
        after: SessionId,
        max: usize,
        to_message: impl Fn(&SessionInfo) -> M,
    ) -> (Vec<M>, u64) {
        let caller = self.caller(principal, namespace);
        let found: Box<dyn Iterator<Item = &Session>> = match caller.allowed {
            AccessLevel::Only(permissions)
                if !caller.observes
                    && !permissions.any_of((namespace, Kind::Sessions, Verb::Read)) =>
            {
                Box::new(self.sessions.of_user(namespace, caller.user, after))
            }
            _ => Box::new(self.sessions.of_namespace(namespace, after)),
        };
        let to_message = |session: &Session| {
            caller.sees_session(session).then(|| to_message(&self.session_info(session)))
        };
        page(found.map(|session| (session.attrs.create.id.0, to_message(session))), max)
    }

    /// One session, if the caller may see it.
    pub fn visible_session(
        &self,
        principal: PrincipalRef<'_>,
        namespace: NamespaceId,
        id: SessionId,
    ) -> Option<SessionInfo> {
        let caller = self.caller(principal, namespace);
        let found = self.session_in(namespace, id);
        found
            .filter(|session| caller.sees_session(session))
            .map(|session| self.session_info(session))
    }

    /// Whether a native session belongs to the caller.
    pub fn is_own_session(&self, principal: PrincipalRef<'_>, id: SessionId) -> bool {
        let caller = self.caller(principal, NamespaceId::DEFAULT);
        self.sessions.get(id).is_some_and(|session| session.is_native() && caller.is_own(session))
    }

    /// Checks that the caller may use, renew or end a session. Passes if the session does not
    /// exist, because the call itself then fails.
    pub fn may_use(
        &self,
        principal: PrincipalRef<'_>,
        namespace: NamespaceId,
        session: SessionId,
    ) -> Result<(), RuleError> {
        self.caller(principal, namespace).session(session)
    }

    /// Whether [`Self::may_use`] would refuse the caller. In observe mode, this counts no denial.
    pub fn is_read_only(
        &self,
        principal: PrincipalRef<'_>,
        namespace: NamespaceId,
        session: SessionId,
    ) -> bool {
        self.caller(principal, namespace).without_counting().session(session).is_err()
    }

    /// Whether the session exists in this namespace, and `api` can use it.
    pub fn session_exists(
        &self,
        api: SessionApi,
        namespace: NamespaceId,
        session: SessionId,
    ) -> bool {
        self.session_for(api, namespace, session).is_some()
    }

    /// Whether the caller may see this object in a listing of the default namespace.
    pub fn can_list(&self, principal: PrincipalRef<'_>, kind: Kind, name: &str) -> bool {
        self.caller(principal, NamespaceId::DEFAULT).sees(kind, name.as_bytes())
    }

    /// Whether the caller may read a record of the native space or the key space.
    pub fn can_read_record(&self, principal: PrincipalRef<'_>, key: &[u8]) -> bool {
        parse_key(key).is_some_and(|(namespace, kind, name)| {
            self.caller(principal, namespace).sees(kind, name)
        })
    }

    /// The waits whose callers have lost, in the current entry, the permission for the object that
    /// they wait for.
    pub(crate) fn denied_waits(&self) -> Vec<(WaiterNumber, RuleError)> {
        if self.access_mode() != AccessMode::On {
            return Vec::new();
        }

        // Turning access control on affects everyone. Any other change affects only some users.
        let changed = &self.objects.indexes.access.changed;
        let affected: BTreeSet<WaiterNumber> = if changed.mode {
            self.waits.table.iter().map(|(number, _)| *number).collect()
        } else {
            changed.users.iter().flat_map(|user| self.waits.of_user(user)).collect()
        };

        affected
            .into_iter()
            .filter_map(|number| Some((number, self.denial_of_wait(number)?)))
            .collect()
    }

    /// The error for the first object that a waiter waits for, but may no longer write.
    fn denial_of_wait(&self, number: WaiterNumber) -> Option<RuleError> {
        let waiter = self.waits.get(number)?;
        waiter.on.iter().find_map(|queue| {
            let (namespace, kind, name) = parse_key(queue.as_bytes())?;
            let principal = self.principal_ref(&waiter.principal, waiter.proof.as_ref());
            self.caller(principal, namespace).may(kind, Verb::Write, NameSet::One(name)).err()
        })
    }

    /// Per user, the requests that `AccessMode::Observe` would have refused since this member
    /// started.
    pub fn would_refuse(&self) -> Vec<(Box<str>, u64)> {
        let counts = self.would_refuse.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        counts.iter().map(|(user, count)| (user.clone(), *count)).collect()
    }
}

/// Namespace, kind and name of a stored key.
fn parse_key(key: &[u8]) -> Option<(NamespaceId, Kind, &[u8])> {
    let (head, name) = key.split_at_checked(Key::PREFIX)?;
    let namespace = NamespaceId(u32::from_be_bytes([head[1], head[2], head[3], head[4]]));
    if head[0] == Space::Keys as u8 {
        return Some((namespace, Kind::Keys, name));
    }
    let (letter, name) = name.split_first()?;
    let kind = Kind::of_letter(*letter)?;
    Some((namespace, kind, owner_of(kind, name)))
}

/// The name that permissions apply to. For a child object, such as a hold of a pool, that is the
/// parent's name, which precedes a zero byte.
fn owner_of(kind: Kind, name: &[u8]) -> &[u8] {
    let end = name
        .iter()
        .position(|byte| *byte == 0)
        .filter(|_| kind != Kind::Sessions && kind != Kind::Locks);
    end.map_or(name, |end| &name[..end])
}

impl<'a> Caller<'a> {
    /// Disables the counting of denials, for checks that only filter a reply.
    pub(crate) fn without_counting(self) -> Self {
        self.is_counted.set(true);
        self
    }

    /// Refuses unless the caller has this permission for all of these names.
    pub(crate) fn may(&self, kind: Kind, verb: Verb, names: NameSet<'_>) -> Result<(), RuleError> {
        self.may_in(self.namespace, kind, verb, names)
    }

    /// Like [`Self::may`], for a name that comes from the state instead of the request. If the
    /// caller may not read that name, the error has `description` in its place.
    pub(super) fn may_stored(
        &self,
        kind: Kind,
        verb: Verb,
        name: &[u8],
        description: Arguments<'_>,
    ) -> Result<(), RuleError> {
        self.may(kind, verb, NameSet::One(name)).map_err(|denied| {
            if denied.code != RuleErrorCode::Denied || self.sees(kind, name) {
                return denied;
            }
            let reason = format!("user `{}` may not {} {description}", self.user, verb.name());
            let permission = format!("{} {}", verb.name(), kind.name());
            RuleError::new(RuleErrorCode::Denied, reason)
                .fact("user", self.user)
                .fact("permission", permission)
        })
    }

    /// Checks that the caller's permissions in `namespace` allow `verb` for all of `names`.
    pub(crate) fn may_in(
        &self,
        namespace: NamespaceId,
        kind: Kind,
        verb: Verb,
        names: NameSet<'_>,
    ) -> Result<(), RuleError> {
        let permissions = match self.allowed {
            AccessLevel::Everything => return Ok(()),
            AccessLevel::Only(permissions) => permissions,
            AccessLevel::Nothing => return self.not_logged_in(),
        };

        // Permissions are ranges. A single name ends at its successor, and `None` is no end at all.
        let covers_one =
            |action, name: &[u8]| permissions.covers(action, name, Some(&[name, &[0]].concat()));
        let action = (namespace, kind, verb);
        let is_covered = match names {
            NameSet::One(name) => covers_one(action, name),
            NameSet::Prefix(prefix) => match &*end_of_prefix(prefix) {
                // No name comes after this prefix.
                [0] => permissions.covers(action, prefix, None),
                end => permissions.covers(action, prefix, Some(end)),
            },
            NameSet::Range(start, end) => permissions.covers(action, start, end),
        };
        if is_covered {
            return Ok(());
        }

        // A worker decides what happens to its jobs, and so also to their steps.
        if let (Kind::Idempotency, NameSet::One(scope)) = (kind, names)
            && let Some(queue) = scope.strip_prefix(STEP_SCOPE_PREFIX.as_bytes())
            && covers_one((namespace, Kind::Queues, Verb::Write), queue)
        {
            return Ok(());
        }

        let refusal = self.missing_permission(kind, verb, names);
        self.denied(match self.machine.namespace_name(namespace) {
            "" => refusal,
            name => refusal.fact("namespace", name),
        })
    }

    /// The error that names the permission that the caller would need.
    fn missing_permission(&self, kind: Kind, verb: Verb, names: NameSet<'_>) -> RuleError {
        let (scope, fact, name) = match names {
            NameSet::One(name) => ("", "name", name),
            NameSet::Prefix(name) => ("names that begin with ", "prefix", name),
            // A zero byte is the first possible key.
            NameSet::Range([0], None) => ("", "prefix", &b""[..]),
            NameSet::Range(name, _) => ("the range that starts at ", "prefix", name),
        };
        let name = name.escape_ascii().to_string();
        let user = self.user;
        let permission = format!("{} {}", verb.name(), kind.name());

        let reason = if name.is_empty() {
            format!("user `{user}` needs the permission `{permission}` for all names")
        } else {
            format!("user `{user}` needs the permission `{permission}` for {scope}`{name}`")
        };
        RuleError::new(RuleErrorCode::Denied, reason)
            .fact("user", user)
            .fact("permission", permission)
            .fact(fact, name)
    }

    /// Whether the caller may see this object in a listing.
    pub(crate) fn sees(&self, kind: Kind, name: &[u8]) -> bool {
        match self.allowed {
            AccessLevel::Everything => true,
            _ if self.observes => true,
            AccessLevel::Only(permissions) => permissions.covers(
                (self.namespace, kind, Verb::Read),
                name,
                Some(&[name, &[0]].concat()),
            ),
            AccessLevel::Nothing => false,
        }
    }

    /// Filters a listing, in name order, down to the items that the caller may read. `walk` lists
    /// the items from a given name. All items between two permitted ranges are skipped in one step.
    pub(crate) fn visible<I, W, F, N>(
        self,
        kind: Kind,
        after: Bound<&[u8]>,
        walk: F,
        name_of: N,
    ) -> impl Iterator<Item = I> + use<'a, I, W, F, N>
    where
        W: Iterator<Item = I>,
        F: Fn(Bound<&[u8]>) -> W,
        N: for<'i> Fn(&'i I) -> &'i [u8],
    {
        let mut rest = walk(after);
        std::iter::from_fn(move || {
            loop {
                let item = rest.next()?;
                let name = name_of(&item);
                // A child object, such as a hold of a pool, is named `owner\0child`. Permissions
                // apply to the owner's name.
                let owner = owner_of(kind, name);
                if self.sees(kind, owner) {
                    return Some(item);
                }

                // Jump to the next range that the caller may read, if there is one.
                let AccessLevel::Only(permissions) = self.allowed else { return None };
                let next = permissions.next_range((self.namespace, kind, Verb::Read), owner)?;

                // If that range begins among the children of `owner`, skip them all: `owner\x01` is
                // the first name after them.
                let behind_owner = [owner, &[1]].concat();
                rest = walk(Bound::Included(if next > name { next } else { &behind_owner }));
            }
        })
    }

    /// The namespaces where the caller may read anything.
    pub(crate) fn namespaces(&self) -> BTreeSet<NamespaceId> {
        match self.allowed {
            AccessLevel::Only(permissions) if !self.observes => permissions.namespaces().collect(),
            AccessLevel::Nothing if !self.observes => BTreeSet::new(),
            _ => self.machine.namespaces().keys().copied().chain([NamespaceId::DEFAULT]).collect(),
        }
    }

    fn sees_session(&self, session: &Session) -> bool {
        self.is_own(session) || self.sees(Kind::Sessions, session.attrs.create.name.as_bytes())
    }

    fn is_own(&self, session: &Session) -> bool {
        *session.attrs.principal == *self.user && !self.user.is_empty()
    }

    /// Whether the caller may read anything in a namespace.
    pub(crate) fn sees_namespace(&self, namespace: NamespaceId) -> bool {
        match self.allowed {
            AccessLevel::Everything => true,
            _ if self.observes => true,
            AccessLevel::Only(permissions) => permissions.any_in(namespace),
            AccessLevel::Nothing => false,
        }
    }

    pub(crate) fn is_root(&self) -> Result<(), RuleError> {
        match self.allowed {
            AccessLevel::Everything => Ok(()),
            AccessLevel::Only(_) => {
                let reason = format!("user `{}` does not have the role `root`", self.user);
                self.denied(RuleError::new(RuleErrorCode::Denied, reason).fact("user", self.user))
            }
            AccessLevel::Nothing => self.not_logged_in(),
        }
    }

    /// Allows the user itself, and `root`.
    pub(crate) fn require_user(&self, user: &str) -> Result<(), RuleError> {
        if matches!(self.allowed, AccessLevel::Only(_)) && self.user == user {
            Ok(())
        } else {
            self.is_root()
        }
    }

    pub(crate) fn has_role(&self, role: &str) -> Result<(), RuleError> {
        let user = self.machine.user(self.user);
        let has_role = user.is_some_and(|user| user.roles.iter().any(|name| **name == *role));
        if has_role { Ok(()) } else { self.is_root() }
    }

    pub(crate) fn logged_in(&self) -> Result<(), RuleError> {
        if matches!(self.allowed, AccessLevel::Nothing) { self.not_logged_in() } else { Ok(()) }
    }

    fn has_no_permissions(&self) -> bool {
        matches!(self.allowed, AccessLevel::Only(permissions) if permissions.is_empty())
    }

    /// Allows callers with any permission in the namespace. Required for operations that store data
    /// there.
    fn require_namespace_access(&self) -> Result<(), RuleError> {
        let AccessLevel::Only(permissions) = self.allowed else { return self.logged_in() };
        if permissions.any_in(self.namespace) {
            return self.logged_in();
        }
        let name = match self.machine.namespace_name(self.namespace) {
            "" => "default",
            name => name,
        };
        let reason = format!("user `{}` has no permissions in namespace `{name}`", self.user);
        self.denied(
            RuleError::new(RuleErrorCode::Denied, reason)
                .fact("user", self.user)
                .fact("namespace", name),
        )
    }

    fn not_logged_in(&self) -> Result<(), RuleError> {
        let unknown = |reason: &str| RuleError::new(RuleErrorCode::Unauthenticated, reason);
        self.denied(match self.user {
            _ if self.login_ended => {
                unknown("this login has ended: log in again").fact("login", "ended")
            }
            "" => unknown("this cluster requires a login: specify a user"),
            user => unknown(&format!("user `{user}` does not exist")).fact("user", user),
        })
    }

    fn denied(&self, refusal: RuleError) -> Result<(), RuleError> {
        if !self.observes {
            return Err(refusal);
        }
        if !self.is_counted.replace(true) {
            let mut counts =
                self.machine.would_refuse.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            *counts.entry(self.user.into()).or_default() += 1;
        }
        Ok(())
    }

    // ---- Parts of a transaction ----

    fn txn(&self, txn: &Txn) -> Result<(), RuleError> {
        self.logged_in()?;
        txn.requires.iter().try_for_each(|lock| self.may_require_lock(&lock.name))?;
        self.compares_and_ops(&txn.compares, &txn.then, &txn.otherwise)?;
        // The reply is remembered in the namespace, and uses its quota.
        if txn.request.is_some() { self.require_namespace_access() } else { Ok(()) }
    }

    fn compares_and_ops(
        &self,
        compares: &[Compare],
        then: &[Op],
        otherwise: &[Op],
    ) -> Result<(), RuleError> {
        for compare in compares {
            match &compare.target {
                CompareTarget::Condition(condition) => self.condition(condition)?,
                _ => self.span(Verb::Read, &compare.span)?,
            }
        }
        then.iter().chain(otherwise).try_for_each(|op| self.op(op))
    }

    /// Checks the permissions for one operation. A write that returns old values also reads.
    fn op(&self, op: &Op) -> Result<(), RuleError> {
        match op {
            Op::Put(put) => {
                let key = Span::one(put.key.clone());
                self.span(Verb::Write, &key)?;
                if put.session != SessionId(0) {
                    self.session(put.session)?;
                }
                if put.prev { self.span(Verb::Read, &key) } else { Ok(()) }
            }
            Op::Delete(delete) => {
                if delete.prev {
                    self.span(Verb::Read, &delete.span)?;
                }
                self.span(Verb::Write, &delete.span)
            }
            Op::Range(range) => self.span(Verb::Read, &range.span),
            Op::Txn(sub) => self.compares_and_ops(&sub.compares, &sub.then, &sub.otherwise),
            Op::Compact { .. } => {
                self.may_in(NamespaceId::DEFAULT, Kind::History, Verb::Manage, NameSet::Prefix(b""))
            }

            // As in etcd, a user without any permissions may create a lease. A user with
            // permissions only in other namespaces may not: see the next arm.
            Op::SessionCreate(create)
                if create.api == SessionApi::Etcd && self.has_no_permissions() =>
            {
                self.logged_in()
            }
            Op::SessionCreate(_) => self.require_namespace_access(),
            Op::SessionEnd { session, .. } | Op::TreeConnect { session, .. } => {
                self.session(*session)
            }

            Op::Tree(write) => {
                self.logged_in()?;
                let may =
                    |path: &str| self.may(Kind::Znodes, Verb::Write, NameSet::One(path.as_bytes()));
                write.changes.iter().try_for_each(|change| may(change.path()))
            }
            Op::Consul(write) => self.consul_ops(&write.ops),

            Op::Explain => Ok(()),
            Op::Require(condition) => self.condition(condition),
            Op::Call(logged) => self.native_call(&logged.call),

            Op::MemberAdd { .. }
            | Op::MemberPromote { .. }
            | Op::MemberRemove { .. }
            | Op::MemberUpdate { .. }
            | Op::MemberInvite { .. }
            | Op::Store(StoreOp::Claim { .. } | StoreOp::Detach { .. })
            | Op::RaiseVersion { .. } => {
                self.may_in(NamespaceId::DEFAULT, Kind::Members, Verb::Manage, NameSet::Prefix(b""))
            }

            // Only members propose the following operations.
            Op::SessionExpire { .. }
            | Op::SessionCheckpoint { .. }
            | Op::Probed(_)
            | Op::Tick(_)
            | Op::Genesis { .. }
            | Op::SetLimit { .. }
            | Op::SetTokenKey { .. }
            | Op::CutHistory { .. }
            | Op::ReclaimMemory { .. }
            | Op::EndLogin { .. }
            | Op::MemberRegister { .. }
            | Op::MemberFork { .. }
            | Op::EndReceives { .. }
            | Op::MajorityRestarted { .. }
            | Op::OldClusterServed
            | Op::Store(_)
            | Op::MemberSeen { .. } => self.is_root(),
        }
    }

    /// Checks the permissions for a call of the native API, and for the sessions that it uses.
    fn native_call(&self, call: &Call) -> Result<(), RuleError> {
        self.logged_in()?;

        // These calls attach something to a session.
        if let Call::LockAcquire(v1::LockAcquireRequest { session, .. })
        | Call::LockAcquireMany(v1::LockAcquireManyRequest { session, .. })
        | Call::Reserve(v1::ReserveRequest { session, .. })
        | Call::ServiceRegister(v1::ServiceRegisterRequest { session, .. }) = call
            && *session != 0
        {
            self.session(SessionId(*session))?;
        }

        call.check_permissions(self)?;
        self.check_session_owner(call)
    }

    /// Authorizes Consul operations. Keys and events need permissions on `keys`. Services and nodes
    /// need permissions on `services`.
    pub(crate) fn consul_ops(&self, ops: &[consul::ConsulOp]) -> Result<(), RuleError> {
        self.logged_in()?;
        ops.iter().try_for_each(|op| self.consul_op(op))?;
        match self.allowed {
            AccessLevel::Everything => Ok(()),
            _ => self.may_change_services_of_nodes(self.machine, ops),
        }
    }

    /// Checks the permissions for one operation of Consul's API. To replace an entry of the
    /// catalog, the caller needs the permission for the old entry as well as for the new one.
    fn consul_op(&self, op: &consul::ConsulOp) -> Result<(), RuleError> {
        use consul::{CatalogVerb, ConsulOp};
        let verb = if op.only_reads() { Verb::Read } else { Verb::Write };
        let catalog = CatalogAccess { caller: self, verb };

        match op {
            ConsulOp::Key(op) => {
                let key = op.key.as_bytes();
                let names =
                    if op.verb.is_tree() { NameSet::Prefix(key) } else { NameSet::One(key) };
                self.may(Kind::Keys, verb, names)?;
                match op.session {
                    Some(id) if verb == Verb::Write => self.session(id.session()),
                    _ => Ok(()),
                }
            }
            ConsulOp::Fire(event) => {
                self.may(Kind::Keys, verb, NameSet::One(event.name.as_bytes()))
            }

            // Node names ignore case, but permissions do not. These operations store the caller's
            // spelling, so they need the permission for that too.
            ConsulOp::Node { verb: CatalogVerb::Set(_), spec } | ConsulOp::Attach { spec, .. } => {
                catalog.node(&spec.name)?;
                catalog.name(&spec.name)
            }
            ConsulOp::Node { spec, .. } => catalog.node(&spec.name),
            ConsulOp::Service { verb: CatalogVerb::Set(_) | CatalogVerb::Ensure, node, spec } => {
                if self.machine.catalog_service(node, &spec.id).is_none() {
                    catalog.node(node)?;
                }
                catalog.service(node, &spec.id)?;
                catalog.name(&spec.name)
            }
            ConsulOp::Service { node, spec, .. } => catalog.service(node, &spec.id),
            ConsulOp::Check {
                verb: CatalogVerb::Set(_) | CatalogVerb::Ensure, node, spec, ..
            } => {
                catalog.check(node, &spec.id)?;
                catalog.service(node, &spec.service)
            }
            ConsulOp::Check { node, spec, .. } => catalog.check(node, &spec.id),
            ConsulOp::Agent { node, request } => catalog.agent_request(node, request),

            ConsulOp::SessionCreate(session) => self.may_create_consul_session(session),
            ConsulOp::SessionDestroy(id) => self.session(id.session()),
            ConsulOp::SessionsDestroy { .. } => {
                self.may(Kind::Sessions, Verb::Manage, NameSet::Prefix(b""))
            }

            // A jump of the revision can make the member compact the history of all keys.
            ConsulOp::RaiseIndex(_) => self.may(Kind::History, Verb::Manage, NameSet::Prefix(b"")),
            ConsulOp::Invalid(_) => Ok(()),
        }
    }

    /// A session ends when one of its checks fails, and so reveals their status. Its creator must
    /// therefore be allowed to see them.
    fn may_create_consul_session(&self, session: &consul::ConsulSession) -> Result<(), RuleError> {
        self.require_namespace_access()?;

        for id in session.checks.iter().filter(|id| &***id != consul::SERF_CHECK) {
            let Some(check) = self.machine.catalog_check(&session.node, id) else { continue };
            let owner =
                if check.spec.service.is_empty() { &check.node } else { &check.service_name };
            let may = |verb| {
                self.may_stored(Kind::Services, verb, owner.as_bytes(), format_args!("this check"))
            };
            may(Verb::Write).or_else(|_| may(Verb::Read))?;
        }
        Ok(())
    }

    /// Requires the `manage` permission to release or publish to a lock held by another user's
    /// session. The fencing token alone is not enough, because every reader can see it.
    fn check_session_owner(&self, call: &Call) -> Result<(), RuleError> {
        let (kind, name, session) = match call {
            Call::LockRelease(v1::LockReleaseRequest { name, session, .. })
            | Call::LockPublish(v1::LockPublishRequest { name, session, .. })
            | Call::LockCancelWait(v1::LockCancelWaitRequest { name, session, .. }) => {
                (Kind::Locks, name, SessionId(*session))
            }
            Call::ReservationCancel(v1::ReservationCancelRequest { pool, id, key, .. }) => {
                let hold = match self.machine.hold_with_key(self.namespace, pool, key) {
                    Some((_, hold)) => Some(hold),
                    None => self.machine.object::<Hold>(self.namespace, &hold_name(pool, *id)),
                };
                (Kind::Pools, pool, hold.map_or(SessionId(0), |hold| hold.session))
            }
            _ => return Ok(()),
        };

        match self.machine.sessions.get(session) {
            Some(session) if session.is_native() && self.belongs_to_another_user(session) => {
                self.may(kind, Verb::Manage, NameSet::One(name.as_bytes()))
            }
            _ => Ok(()),
        }
    }

    /// Whether another user created the session. A session without a user belongs to everyone.
    fn belongs_to_another_user(&self, session: &Session) -> bool {
        let owner = &*session.attrs.principal;
        !owner.is_empty() && owner != self.user
    }

    /// Clients require a lock in each write of its holder, and taking a lock reveals as much as
    /// that. So from cluster version 2 on, either permission is enough.
    fn may_require_lock(&self, name: &[u8]) -> Result<(), RuleError> {
        let may_take = matches!(self.allowed, AccessLevel::Only(permissions) if permissions.covers(
            (self.namespace, Kind::Locks, Verb::Write),
            name,
            Some(&[name, &[0]].concat()),
        ));
        if may_take && self.machine.has(Feature::FenceOfTaker) {
            return Ok(());
        }
        self.may(Kind::Locks, Verb::Read, NameSet::One(name))
    }

    /// A condition reveals the state of its object, so it needs the permission to read that.
    fn condition(&self, condition: &Condition) -> Result<(), RuleError> {
        let read = |kind, name: &[u8]| self.may(kind, Verb::Read, NameSet::One(name));
        match condition {
            Condition::SessionAlive(_) => self.logged_in(),
            Condition::LockHeld(lock) => self.may_require_lock(&lock.name),
            Condition::NotDone(name) => read(Kind::Idempotency, name.scope.as_bytes()),
            Condition::ReceiptValid(receipt) => self.job(Verb::Read, receipt.id),
            Condition::AttemptValid(held) => read(Kind::Idempotency, held.name.scope.as_bytes()),
            Condition::CounterWithin(bounds) => read(Kind::Counters, &bounds.name),
            Condition::ConfigAt(at) => read(Kind::Configs, at.key.as_bytes()),
            Condition::Registered(instance) => read(Kind::Services, instance.service.as_bytes()),
            Condition::ScheduleAt(at) => read(Kind::Schedules, at.name.as_bytes()),
            Condition::KeyIs(any) => {
                any.iter().try_for_each(|expected| self.span(Verb::Read, &expected.span))
            }
        }
    }

    /// Checks a permission for a span, in the span's own namespace. The APIs never build a span
    /// that crosses namespaces.
    pub(crate) fn span(&self, verb: Verb, span: &Span) -> Result<(), RuleError> {
        if matches!(self.allowed, AccessLevel::Everything) {
            return Ok(());
        }

        let start = span.start.as_bytes();
        let Some((namespace, kind, name)) = parse_key(start) else {
            // The span covers several kinds of objects.
            return self.is_root();
        };

        // The head of a stored key is what comes before the name: its space, namespace and kind.
        let head = start.len() - name.len();
        let names = match span.end.as_ref().map(Key::as_bytes) {
            None => NameSet::One(name),
            // The span is a single name. Treat it as such, so that the error names the narrowest
            // permission needed.
            Some(end) if matches!(end.strip_prefix(start), Some([0])) => NameSet::One(name),
            Some(end) if end.len() >= head && end[..head] == start[..head] => {
                NameSet::Range(name, Some(&end[head..]))
            }
            // An empty span is checked like its first name.
            Some(end) if end <= start => NameSet::One(name),
            // The span reaches to the last name of its kind.
            Some(end) if *end == *end_of_prefix(&start[..head]) => NameSet::Range(name, None),
            Some(end) if *end == *Key::end_of(Space::Keys, namespace).as_bytes() => {
                NameSet::Range(name, None)
            }
            Some(_) => return self.is_root(),
        };
        self.may_in(namespace, kind, verb, names)
    }

    /// Checks whether the caller may use a session. A native session belongs to the user who
    /// created it; one without a user belongs to everyone. A lease can only be used by callers who
    /// may write all of its keys, because ending it deletes them.
    pub(crate) fn session(&self, id: SessionId) -> Result<(), RuleError> {
        self.logged_in()?;
        let Some(session) = self.machine.session_in(self.namespace, id) else { return Ok(()) };
        if matches!(self.allowed, AccessLevel::Everything) {
            return Ok(());
        }
        if !session.is_native() {
            let mut keys = self.machine.sessions.keys(id);
            return keys.try_for_each(|key| {
                self.may_stored(
                    Kind::Keys,
                    Verb::Write,
                    key.name(),
                    format_args!("a key of lease {}", id.0),
                )
            });
        }
        if !self.belongs_to_another_user(session) {
            return Ok(());
        }
        let name = session.attrs.create.name.as_bytes();
        self.may_stored(
            Kind::Sessions,
            Verb::Manage,
            name,
            format_args!("session {}, which belongs to another user", id.0),
        )
    }

    /// Checks a permission for the queue of a job. Passes if the job does not exist, because the
    /// call itself then fails.
    pub(crate) fn job(&self, verb: Verb, id: JobId) -> Result<(), RuleError> {
        let objects = &self.machine.objects;
        let queue = objects
            .get::<Job>(&id.key(self.namespace))
            .and_then(|job| objects.indexes.jobs.name(job.queue));
        let Some(queue) = queue else { return self.logged_in() };
        self.may(Kind::Queues, verb, NameSet::One(queue.name())).map_err(|denied| {
            // Job ids can be guessed, and a denial would reveal the queue's name. So report "not
            // found" if the caller cannot see the queue.
            let is_visible =
                denied.code != RuleErrorCode::Denied || self.sees(Kind::Queues, queue.name());
            if is_visible { denied } else { RuleError::not_found("job", &id.to_string()) }
        })
    }

    /// Checks the queue to which the job with this key was added, so that its producer can always
    /// read its result. A change also needs the queue to which a redrive has moved it.
    pub(crate) fn job_with_key(&self, verb: Verb, queue: &str, key: &str) -> Result<(), RuleError> {
        self.may(Kind::Queues, verb, NameSet::One(queue.as_bytes()))?;

        // The rule has the same lookups, so if the job is not found here, the call fails too.
        match self.machine.job_with_key(self.namespace, queue, key, self.lookups) {
            Ok((id, _)) if !matches!(verb, Verb::Read) => self.job(verb, id),
            _ => Ok(()),
        }
    }

    /// Like [`Self::job`], for a job id given as text.
    pub(crate) fn job_named(&self, verb: Verb, id: &str) -> Result<(), RuleError> {
        JobId::parse(id).map_or_else(|| self.logged_in(), |id| self.job(verb, id))
    }
}

/// Checks one verb against the entries of Consul's catalog. A service or check that does not exist
/// needs no permission: the operation either fails or adds it.
struct CatalogAccess<'a> {
    caller: &'a Caller<'a>,
    verb: Verb,
}

impl CatalogAccess<'_> {
    /// Checks a name that comes from the request, and not from the catalog.
    fn name(&self, name: &str) -> Result<(), RuleError> {
        self.caller.may(Kind::Services, self.verb, NameSet::One(name.as_bytes()))
    }

    fn node(&self, name: &str) -> Result<(), RuleError> {
        self.caller.may_use_node(self.caller.machine, self.verb, name)
    }

    /// An empty `id` stands for the node itself.
    fn service(&self, node: &str, id: &str) -> Result<(), RuleError> {
        match self.caller.machine.catalog_service(node, id) {
            Some(service) => {
                let name = service.spec.name.as_bytes();
                self.caller.may_stored(
                    Kind::Services,
                    self.verb,
                    name,
                    format_args!("this service"),
                )
            }
            None if id.is_empty() => self.node(node),
            None => Ok(()),
        }
    }

    /// A check needs the permission for its service, or for its node if it has none.
    fn check(&self, node: &str, id: &str) -> Result<(), RuleError> {
        match self.caller.machine.catalog_check(node, id) {
            Some(check) => self.service(node, &check.spec.service),
            None => Ok(()),
        }
    }

    /// A check that an agent probes can reach everything that the agent's machine can, so
    /// registering one needs the permission for the node.
    fn new_check(&self, node: &str, spec: &consul::CheckSpec) -> Result<(), RuleError> {
        self.check(node, &spec.id)?;
        if spec.runner == consul::CheckRunner::Agent {
            self.node(node)?;
        }
        Ok(())
    }

    /// Checks a request to the agent of a node.
    fn agent_request(&self, node: &str, request: &AgentOp) -> Result<(), RuleError> {
        let machine = self.caller.machine;
        let node = machine.node_for(node, request);

        // Only a node with an agent accepts services from every user.
        if machine.catalog_node(node).is_some_and(|node| node.agent.is_none()) {
            self.node(node)?;
        }

        match request {
            AgentOp::AddService { spec, checks, .. } => {
                self.service(node, &spec.id)?;
                self.name(&spec.name)?;
                checks.iter().try_for_each(|(spec, _)| self.new_check(node, spec))
            }
            AgentOp::RemoveService(id) | AgentOp::Maintenance { service: id, .. } => {
                self.service(node, id)
            }
            AgentOp::AddCheck((spec, _)) => {
                self.new_check(node, spec)?;
                self.service(node, &spec.service)
            }
            AgentOp::RemoveCheck(id) | AgentOp::Heartbeat { check: id, .. } => self.check(node, id),
            // The result of the agent's own probe needs the permission for the node.
            AgentOp::Probed { check: id, .. } => match machine.catalog_check(node, id) {
                Some(check) if check.spec.runner != consul::CheckRunner::Agent => {
                    self.check(node, id)
                }
                _ => self.node(node),
            },
        }
    }
}

/// A call that refers to several objects, and checks the permissions for them itself.
pub(crate) trait CheckPermissions {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError>;
}

/// Checks the permission that a call needs, as declared in the lists in `entry/calls.rs`.
macro_rules! check_permission {
    // Every user may ask for a list. It contains only what the caller may see.
    ($caller:ident, $call:ident, list) => {
        $caller.logged_in()
    };
    ($caller:ident, $call:ident, user) => {
        $caller.logged_in()
    };
    ($caller:ident, $call:ident, anyone) => {
        Ok(())
    };
    ($caller:ident, $call:ident, root) => {
        $caller.is_root()
    };
    // The call refers to several objects, and implements `CheckPermissions`.
    ($caller:ident, $call:ident, itself) => {
        $crate::rules::access::checks::CheckPermissions::check_permissions($call, $caller)
    };
    ($caller:ident, $call:ident, $verb:ident job) => {
        $caller.job_named($crate::rules::access::checks::verb!($verb), &$call.id)
    };
    ($caller:ident, $call:ident, $verb:ident $kind:ident $field:ident) => {
        $caller.may(
            $crate::tables::schema::Kind::$kind,
            $crate::rules::access::checks::verb!($verb),
            $crate::rules::access::checks::NameSet::One($call.$field.as_bytes()),
        )
    };
}

macro_rules! verb {
    (read) => {
        $crate::tables::permissions::Verb::Read
    };
    (write) => {
        $crate::tables::permissions::Verb::Write
    };
    (manage) => {
        $crate::tables::permissions::Verb::Manage
    };
}

pub(crate) use {check_permission, verb};
