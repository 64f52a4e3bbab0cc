//! Access checks: whether a caller may do what a transaction or a read asks for.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Bound;

use tenure_wire::tenure::v1;

use crate::entry::calls::Call;
use crate::entry::check;
use crate::entry::command::{Compare, CompareTarget, Condition, JobId, Limit, Op, Proof, SYSTEM, SessionFace, Txn};
use crate::entry::consul::{self, AgentOp};
use crate::entry::refusal::{Refusal, RefusalCode};
use crate::entry::reply::Rejection;
use crate::rules::access::rights::end_of_prefix;
use crate::rules::pages::page;
use crate::state::Machine;
use crate::tables::rights::{Rights, Verb};
use crate::tables::schema::{AccessMode, Hold, Job, Kind, hold_name};
use crate::tables::sessions::{Session, SessionInfo};
use crate::tables::waits::WaiterNumber;
use crate::types::*;

/// The names of the things that a caller wants to reach.
#[derive(Clone, Copy, Debug)]
pub enum Names<'a> {
    One(&'a [u8]),
    /// All names that begin with this.
    Prefix(&'a [u8]),
    /// From the first name up to the second, which is not included. `None`: to the end.
    Range(&'a [u8], Option<&'a [u8]>),
}

/// The caller of a read, as the APIs have identified it.
#[derive(Clone, Copy, Debug)]
pub enum Asker<'a> {
    /// The member itself, for its own work.
    Member,
    /// A user. Empty if the caller has not logged in.
    User(&'a str),
    /// A user whose login has ended, or whose password has changed since.
    Former,
}

/// A caller with its rights.
pub(crate) struct Caller<'a> {
    machine: &'a Machine,
    namespace: NamespaceId,
    who: &'a str,
    /// See `Asker::Former`.
    has_ended: bool,
    allowed: Allowed<'a>,
    /// Denials are only counted, one for each request.
    observes: bool,
    is_counted: Cell<bool>,
}

enum Allowed<'a> {
    Everything,
    These(&'a Rights),
    /// The caller has not logged in, or the user no longer exists.
    Nothing,
}

impl Machine {
    pub(crate) fn caller<'a>(&'a self, asker: Asker<'a>, namespace: NamespaceId) -> Caller<'a> {
        let access = &self.objects.indexes.access;
        let (who, allowed) = match asker {
            Asker::Member | Asker::User(SYSTEM) => (SYSTEM, Allowed::Everything),
            Asker::Former if access.mode == AccessMode::Off => ("", Allowed::Everything),
            Asker::Former => ("", Allowed::Nothing),
            Asker::User(who) if access.mode == AccessMode::Off => (who, Allowed::Everything),
            Asker::User(who) => (
                who,
                match access.users.get(who) {
                    Some(known) if known.rights.is_root => Allowed::Everything,
                    Some(known) => Allowed::These(&known.rights),
                    None => Allowed::Nothing,
                },
            ),
        };
        let (has_ended, observes) = (matches!(asker, Asker::Former), access.mode == AccessMode::Observe);
        Caller { machine: self, namespace, who, has_ended, allowed, observes, is_counted: Cell::new(false) }
    }

    /// The caller, provided that its login is still valid in this state.
    pub fn asker<'a>(&self, principal: &'a str, proof: Option<&Proof>) -> Asker<'a> {
        let access = &self.objects.indexes.access;
        let is_void = |proof| access.users.get(principal).is_some_and(|known| !known.accepts(proof, &access.ended));
        if proof.is_some_and(is_void) { Asker::Former } else { Asker::User(principal) }
    }

    /// Refuses a transaction that its caller may not run.
    pub(crate) fn authorize(&self, txn: &Txn) -> Result<(), Rejection> {
        if self.access_mode() == AccessMode::Off {
            return Ok(());
        }
        let caller = self.caller(self.asker(&txn.principal, txn.proof.as_ref()), txn.namespace);
        if matches!(caller.allowed, Allowed::Everything) {
            return Ok(());
        }
        let denied = caller.txn(txn).err();
        // As in etcd, what is wrong for every caller is reported first.
        denied.map_or(Ok(()), |refusal| check::check(txn, self.limit(Limit::TxnOps)).and(Err(refusal.into())))
    }

    /// The same check before the log, for an API that reads state on the way there. While rights
    /// are only observed, it does nothing: denials are counted when the log is applied.
    pub fn may_change(&self, txn: &Txn) -> Result<(), Rejection> {
        if self.access_mode() == AccessMode::On { self.authorize(txn) } else { Ok(()) }
    }

    /// Whether the caller may read these keys, or these things of the native space.
    pub fn may_read(
        &self,
        asker: Asker<'_>,
        namespace: NamespaceId,
        kind: Kind,
        names: Names<'_>,
    ) -> Result<(), Refusal> {
        self.caller(asker, namespace).may(kind, Verb::Read, names)
    }

    /// The same for a span. Its first key determines namespace and kind.
    pub fn may_read_span(&self, asker: Asker<'_>, span: &Span) -> Result<(), Refusal> {
        self.caller(asker, NamespaceId::DEFAULT).span(Verb::Read, span)
    }

    /// Whether the caller may manage what belongs to the whole cluster.
    pub fn may_manage(&self, asker: Asker<'_>, kind: Kind) -> Result<(), Refusal> {
        self.caller(asker, NamespaceId::DEFAULT).may(kind, Verb::Manage, Names::Prefix(b""))
    }

    /// Whether the caller may see figures of all namespaces. Does not count as a denial.
    pub fn shows_figures(&self, asker: Asker<'_>) -> bool {
        let caller = self.caller(asker, NamespaceId::DEFAULT).quietly();
        caller.may(Kind::Members, Verb::Manage, Names::Prefix(b"")).is_ok()
    }

    /// Refuses callers without the role `root`.
    pub fn may_all(&self, asker: Asker<'_>) -> Result<(), Refusal> {
        self.caller(asker, NamespaceId::DEFAULT).is_root()
    }

    /// Refuses callers who have not logged in.
    pub fn is_known(&self, asker: Asker<'_>) -> Result<(), Refusal> {
        self.caller(asker, NamespaceId::DEFAULT).logged_in()
    }

    /// A page of the live sessions of a namespace with ids above `after`, in the order of ids, and
    /// where the next page begins. It contains the caller's own sessions, and all that its rights
    /// cover.
    pub fn sessions_of<M: prost::Message>(
        &self,
        asker: Asker<'_>,
        namespace: NamespaceId,
        after: SessionId,
        max: usize,
        to_message: impl Fn(&SessionInfo) -> M,
    ) -> (Vec<M>, u64) {
        let caller = self.caller(asker, namespace);
        let found: Box<dyn Iterator<Item = &Session>> = match caller.allowed {
            Allowed::These(rights) if !caller.observes && !rights.any_of((namespace, Kind::Sessions, Verb::Read)) => {
                Box::new(self.sessions.of_user(namespace, caller.who, after))
            }
            _ => Box::new(self.sessions.of_namespace(namespace, after)),
        };
        let to_message =
            |session: &Session| caller.sees_session(session).then(|| to_message(&self.session_info(session)));
        page(found.map(|session| (session.facts.create.id.0, to_message(session))), max)
    }

    /// One session, if the caller may see it.
    pub fn session_of(&self, asker: Asker<'_>, namespace: NamespaceId, id: SessionId) -> Option<SessionInfo> {
        let caller = self.caller(asker, namespace);
        let found = self.session_in(namespace, id);
        found.filter(|session| caller.sees_session(session)).map(|session| self.session_info(session))
    }

    /// Whether a native session belongs to the caller.
    pub fn is_own_session(&self, asker: Asker<'_>, id: SessionId) -> bool {
        let caller = self.caller(asker, NamespaceId::DEFAULT);
        self.sessions.get(id).is_some_and(|session| session.is_native() && caller.is_own(session))
    }

    /// Whether the caller may use, renew or end a session. Allows it if the session does not exist:
    /// the call itself refuses that.
    pub fn may_use(&self, asker: Asker<'_>, namespace: NamespaceId, session: SessionId) -> Result<(), Refusal> {
        self.caller(asker, namespace).session(session)
    }

    /// Whether the session exists in this namespace.
    pub fn knows_session(&self, namespace: NamespaceId, session: SessionId) -> bool {
        self.session_in(namespace, session).is_some()
    }

    /// Whether a list of the default namespace shows this thing to the caller.
    pub fn lists(&self, asker: Asker<'_>, kind: Kind, name: &str) -> bool {
        self.caller(asker, NamespaceId::DEFAULT).sees(kind, name.as_bytes())
    }

    /// Whether the caller may read a record of the native space or the key space.
    pub fn shows(&self, asker: Asker<'_>, key: &[u8]) -> bool {
        thing_of(key).is_some_and(|(namespace, kind, name)| self.caller(asker, namespace).sees(kind, name))
    }

    /// Waits whose callers have lost the right to what they wait for in the current entry.
    pub(crate) fn denied_waits(&self) -> Vec<(WaiterNumber, Refusal)> {
        if self.access_mode() != AccessMode::On {
            return Vec::new();
        }
        let changed = &self.objects.indexes.access.changed;
        let affected: BTreeSet<WaiterNumber> = match changed.mode {
            true => self.waits.table.iter().map(|(number, _)| *number).collect(),
            false => changed.users.iter().flat_map(|user| self.waits.of_user(user)).collect(),
        };
        let denied = affected.into_iter().filter_map(|number| {
            let waiter = self.waits.get(number)?;
            let lost = waiter.on.iter().find_map(|on| {
                let (namespace, kind, name) = thing_of(on.as_bytes())?;
                let caller = self.caller(self.asker(&waiter.principal, waiter.proof.as_ref()), namespace);
                caller.may(kind, Verb::Write, Names::One(name)).err()
            });
            Some((number, lost?))
        });
        denied.collect()
    }

    /// Per user, the requests that `AccessMode::Observe` would have refused since this member
    /// started.
    pub fn would_refuse(&self) -> Vec<(Box<str>, u64)> {
        let counts = self.would_refuse.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        counts.iter().map(|(user, count)| (user.clone(), *count)).collect()
    }
}

/// Namespace, kind and name of a stored key.
fn thing_of(key: &[u8]) -> Option<(NamespaceId, Kind, &[u8])> {
    let (head, name) = key.split_at_checked(Key::PREFIX)?;
    let namespace = NamespaceId(u32::from_be_bytes([head[1], head[2], head[3], head[4]]));
    if head[0] == Space::Keys as u8 {
        return Some((namespace, Kind::Keys, name));
    }
    let (letter, name) = name.split_first()?;
    let kind = Kind::of_letter(*letter)?;
    Some((namespace, kind, owner_of(kind, name)))
}

/// The name that rights apply to. Things that belong to another one have its name in front.
fn owner_of(kind: Kind, name: &[u8]) -> &[u8] {
    let end = name.iter().position(|byte| *byte == 0).filter(|_| kind != Kind::Sessions && kind != Kind::Locks);
    end.map_or(name, |end| &name[..end])
}

impl<'a> Caller<'a> {
    /// Does not count denials, for things that are only left out of a reply.
    pub(crate) fn quietly(self) -> Self {
        self.is_counted.set(true);
        self
    }

    /// Refuses unless the caller has this right for all of these names.
    pub(crate) fn may(&self, kind: Kind, verb: Verb, names: Names<'_>) -> Result<(), Refusal> {
        self.may_in(self.namespace, kind, verb, names)
    }

    fn may_in(&self, namespace: NamespaceId, kind: Kind, verb: Verb, names: Names<'_>) -> Result<(), Refusal> {
        let rights = match self.allowed {
            Allowed::Everything => return Ok(()),
            Allowed::These(rights) => rights,
            Allowed::Nothing => return self.not_logged_in(),
        };
        let of = (namespace, kind, verb);
        let is_covered = match names {
            Names::One(name) => rights.cover(of, name, Some(&[name, &[0]].concat())),
            Names::Prefix(prefix) => match &*end_of_prefix(prefix) {
                [0] => rights.cover(of, prefix, None),
                end => rights.cover(of, prefix, Some(end)),
            },
            Names::Range(start, end) => rights.cover(of, start, end),
        };
        if is_covered {
            return Ok(());
        }
        let (what, fact, name) = match names {
            Names::One(name) => ("", "name", name),
            Names::Prefix(name) => ("everything below ", "prefix", name),
            Names::Range(name, _) => ("everything from ", "prefix", name),
        };
        let (verb, kind, name) = (verb.name(), kind.name(), name.escape_ascii().to_string());
        let why = match &*name {
            "" => format!("user `{}` may not {verb} all {kind}", self.who),
            _ => format!("user `{}` may not {verb} {kind}: {what}`{name}`", self.who),
        };
        let refusal = Refusal::new(RefusalCode::Denied, why).fact("user", self.who);
        let refusal = refusal.fact("right", format!("{verb} {kind}")).fact(fact, name);
        self.denied(match self.machine.namespace_name(namespace) {
            "" => refusal,
            name => refusal.fact("namespace", name),
        })
    }

    /// Whether a list shows this thing to the caller.
    pub(crate) fn sees(&self, kind: Kind, name: &[u8]) -> bool {
        match self.allowed {
            Allowed::Everything => true,
            _ if self.observes => true,
            Allowed::These(rights) => {
                rights.cover((self.namespace, kind, Verb::Read), name, Some(&[name, &[0]].concat()))
            }
            Allowed::Nothing => false,
        }
    }

    /// Filters a list of things in the order of their names. `walk` lists them from a given name.
    /// Things between two ranges of rights are skipped in one step, however many there are.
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
                let one = rest.next()?;
                let name = name_of(&one);
                let owner = owner_of(kind, name);
                if self.sees(kind, owner) {
                    return Some(one);
                }
                let Allowed::These(rights) = self.allowed else { return None };
                let next = rights.next_range((self.namespace, kind, Verb::Read), owner)?;
                // A range may begin among the things of this owner, but it does not cover them.
                let behind_owner = [owner, &[1]].concat();
                rest = walk(Bound::Included(if next > name { next } else { &behind_owner }));
            }
        })
    }

    /// The namespaces where the caller may read anything.
    pub(crate) fn namespaces(&self) -> BTreeSet<NamespaceId> {
        match self.allowed {
            Allowed::These(rights) if !self.observes => rights.namespaces().collect(),
            Allowed::Nothing if !self.observes => BTreeSet::new(),
            _ => self.machine.namespaces().keys().copied().chain([NamespaceId::DEFAULT]).collect(),
        }
    }

    fn sees_session(&self, session: &Session) -> bool {
        self.is_own(session) || self.sees(Kind::Sessions, session.facts.create.name.as_bytes())
    }

    fn is_own(&self, session: &Session) -> bool {
        *session.facts.principal == *self.who && !self.who.is_empty()
    }

    /// Whether the caller may read anything in a namespace.
    pub(crate) fn sees_namespace(&self, namespace: NamespaceId) -> bool {
        match self.allowed {
            Allowed::Everything => true,
            _ if self.observes => true,
            Allowed::These(rights) => rights.any_in(namespace),
            Allowed::Nothing => false,
        }
    }

    pub(crate) fn is_root(&self) -> Result<(), Refusal> {
        match self.allowed {
            Allowed::Everything => Ok(()),
            Allowed::These(_) => {
                let why = format!("user `{}` does not have the role `root`", self.who);
                self.denied(Refusal::new(RefusalCode::Denied, why).fact("user", self.who))
            }
            Allowed::Nothing => self.not_logged_in(),
        }
    }

    /// Allows the user itself, and `root`.
    pub(crate) fn is(&self, user: &str) -> Result<(), Refusal> {
        if matches!(self.allowed, Allowed::These(_)) && self.who == user { Ok(()) } else { self.is_root() }
    }

    pub(crate) fn has_role(&self, role: &str) -> Result<(), Refusal> {
        let has_it = self.machine.user(self.who).is_some_and(|user| user.roles.iter().any(|it| **it == *role));
        if has_it { Ok(()) } else { self.is_root() }
    }

    pub(crate) fn logged_in(&self) -> Result<(), Refusal> {
        if matches!(self.allowed, Allowed::Nothing) { self.not_logged_in() } else { Ok(()) }
    }

    fn has_no_rights(&self) -> bool {
        matches!(self.allowed, Allowed::These(rights) if rights.is_empty())
    }

    /// Allows callers with any right in the namespace, because they will leave data there.
    fn has_right_here(&self) -> Result<(), Refusal> {
        if !matches!(self.allowed, Allowed::These(rights) if !rights.any_in(self.namespace)) {
            return self.logged_in();
        }
        let name = match self.machine.namespace_name(self.namespace) {
            "" => "default",
            name => name,
        };
        let why = format!("user `{}` has no right in namespace `{name}`", self.who);
        self.denied(Refusal::new(RefusalCode::Denied, why).fact("user", self.who).fact("namespace", name))
    }

    fn not_logged_in(&self) -> Result<(), Refusal> {
        let unknown = |why: &str| Refusal::new(RefusalCode::Unauthenticated, why);
        self.denied(match self.who {
            _ if self.has_ended => unknown("this login has ended: log in again").fact("login", "ended"),
            "" => unknown("this cluster requires a login: specify a user"),
            who => unknown(&format!("user `{who}` does not exist")).fact("user", who),
        })
    }

    fn denied(&self, refusal: Refusal) -> Result<(), Refusal> {
        if !self.observes {
            return Err(refusal);
        }
        if !self.is_counted.replace(true) {
            let mut counts = self.machine.would_refuse.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            *counts.entry(self.who.into()).or_default() += 1;
        }
        Ok(())
    }

    // ---- Parts of a transaction ----

    fn txn(&self, txn: &Txn) -> Result<(), Refusal> {
        self.logged_in()?;
        txn.requires.iter().try_for_each(|lock| self.may(Kind::Locks, Verb::Read, Names::One(&lock.name)))?;
        self.lists(&txn.compares, &txn.then, &txn.otherwise)?;
        // The reply is remembered in the namespace.
        if txn.request.is_some() { self.has_right_here() } else { Ok(()) }
    }

    fn lists(&self, compares: &[Compare], then: &[Op], otherwise: &[Op]) -> Result<(), Refusal> {
        for compare in compares {
            match &compare.target {
                CompareTarget::Condition(condition) => self.condition(condition)?,
                _ => self.span(Verb::Read, &compare.span)?,
            }
        }
        then.iter().chain(otherwise).try_for_each(|op| self.op(op))
    }

    fn op(&self, op: &Op) -> Result<(), Refusal> {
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
            Op::Txn(sub) => self.lists(&sub.compares, &sub.then, &sub.otherwise),
            Op::Compact { .. } => self.may_in(NamespaceId::DEFAULT, Kind::History, Verb::Manage, Names::Prefix(b"")),
            // As in etcd, a user without any rights may create a lease. A user with rights only in
            // other namespaces may not: see below.
            Op::SessionCreate(create) if create.face == SessionFace::Etcd && self.has_no_rights() => self.logged_in(),
            Op::SessionCreate(_) => self.has_right_here(),
            Op::SessionEnd { session, .. } | Op::TreeConnect { session, .. } => self.session(*session),
            Op::Tree(write) => {
                self.logged_in()?;
                let may = |path: &str| self.may(Kind::Nodes, Verb::Write, Names::One(path.as_bytes()));
                write.changes.iter().try_for_each(|change| may(change.path()))
            }
            Op::Consul(write) => self.consul_ops(&write.ops),
            Op::Explain => Ok(()),
            Op::Require(condition) => self.condition(condition),
            Op::Call(asked) => {
                self.logged_in()?;
                match &asked.call {
                    Call::LockAcquire(v1::LockAcquireRequest { session, .. })
                    | Call::LockAcquireMany(v1::LockAcquireManyRequest { session, .. })
                    | Call::Reserve(v1::ReserveRequest { session, .. })
                    | Call::ServiceRegister(v1::ServiceRegisterRequest { session, .. })
                        if *session != 0 =>
                    {
                        self.session(SessionId(*session))?;
                    }
                    _ => {}
                }
                asked.call.check_rights(self)?;
                self.ends_own(&asked.call)
            }
            Op::MemberAdd { .. }
            | Op::MemberPromote { .. }
            | Op::MemberRemove { .. }
            | Op::MemberUpdate { .. }
            | Op::MemberInvite { .. } => {
                self.may_in(NamespaceId::DEFAULT, Kind::Members, Verb::Manage, Names::Prefix(b""))
            }
            // Only members propose these.
            Op::SessionExpire { .. }
            | Op::SessionCheckpoint { .. }
            | Op::Probed(_)
            | Op::Tick(_)
            | Op::Genesis { .. }
            | Op::RaiseBehaviour { .. }
            | Op::SetLimit { .. }
            | Op::SetTokenKey { .. }
            | Op::CutHistory { .. }
            | Op::MakeRoom { .. }
            | Op::EndLogin { .. }
            | Op::Checksum { .. }
            | Op::MemberRegister { .. }
            | Op::MemberSeen { .. } => self.is_root(),
        }
    }

    /// Keys and events need rights on `keys`. Services and nodes need rights on `services`.
    pub(crate) fn consul_ops(&self, ops: &[consul::Op]) -> Result<(), Refusal> {
        self.logged_in()?;
        ops.iter().try_for_each(|op| self.consul_op(op))
    }

    fn consul_op(&self, op: &consul::Op) -> Result<(), Refusal> {
        use consul::Op;
        let (m, verb) = (self.machine, if op.only_reads() { Verb::Read } else { Verb::Write });
        let may = |name: &str| self.may(Kind::Services, verb, Names::One(name.as_bytes()));
        // A thing that does not exist needs no right: the operation fails, or adds it.
        let service = |node: &str, id: &str| match m.catalog_service(node, id) {
            Some(service) => may(&service.spec.name),
            None if id.is_empty() => may(node),
            None => Ok(()),
        };
        let check =
            |node: &str, id: &str| m.catalog_check(node, id).map_or(Ok(()), |it| service(node, &it.spec.service));
        match op {
            Op::Key(op) => {
                let key = op.key.as_bytes();
                self.may(Kind::Keys, verb, if op.verb.is_tree() { Names::Prefix(key) } else { Names::One(key) })?;
                op.session.filter(|_| verb == Verb::Write).map_or(Ok(()), |id| self.session(id.session()))
            }
            Op::Node { verb: consul::Verb::Ensure, spec } if m.catalog_node(&spec.name).is_some() => Ok(()),
            Op::Node { spec, .. } | Op::Attach { spec, .. } => may(&spec.name),
            Op::Service { verb: consul::Verb::Set(_), node, spec } => {
                service(node, &spec.id).and_then(|()| may(&spec.name))
            }
            Op::Service { node, spec, .. } => service(node, &spec.id),
            Op::Check { verb: consul::Verb::Set(_), node, spec, .. } => {
                check(node, &spec.id).and_then(|()| service(node, &spec.service))
            }
            Op::Check { node, spec, .. } => check(node, &spec.id),
            Op::Invalid(_) => Ok(()),
            Op::SessionCreate(_) => self.has_right_here(),
            Op::SessionDestroy(id) => self.session(id.session()),
            Op::SessionsDestroy { .. } => self.may(Kind::Sessions, Verb::Manage, Names::Prefix(b"")),
            Op::Fire(event) => self.may(Kind::Keys, verb, Names::One(event.name.as_bytes())),
            Op::Agent { node, request } => {
                let node = m.node_for(node, request);
                // A probe of an agent can reach everything that its machine can.
                let new_check = |spec: &consul::CheckSpec| {
                    check(node, &spec.id)
                        .and_then(|()| if spec.runner == consul::Runner::Agent { may(node) } else { Ok(()) })
                };
                match request {
                    AgentOp::AddService { spec, checks, .. } => {
                        service(node, &spec.id).and_then(|()| may(&spec.name))?;
                        checks.iter().try_for_each(|(spec, _)| new_check(spec))
                    }
                    AgentOp::RemoveService(id) | AgentOp::Maintenance { service: id, .. } => service(node, id),
                    AgentOp::AddCheck((spec, _)) => new_check(spec).and_then(|()| service(node, &spec.service)),
                    AgentOp::RemoveCheck(id) | AgentOp::Heartbeat { check: id, .. } => check(node, id),
                    AgentOp::Probed { .. } => may(node),
                }
            }
        }
    }

    /// Tokens are not secret: every reader sees them. So only a caller who may manage a thing can
    /// release what another user's session holds, or speak for it.
    fn ends_own(&self, call: &Call) -> Result<(), Refusal> {
        let (kind, name, session) = match call {
            Call::LockRelease(v1::LockReleaseRequest { name, session, .. })
            | Call::LockPublish(v1::LockPublishRequest { name, session, .. })
            | Call::LockCancel(v1::LockCancelRequest { name, session, .. }) => (Kind::Locks, name, SessionId(*session)),
            Call::ReservationCancel(v1::ReservationCancelRequest { pool, id, .. }) => {
                let hold = self.machine.object::<Hold>(self.namespace, &hold_name(pool, *id));
                (Kind::Pools, pool, hold.map_or(SessionId(0), |hold| hold.session))
            }
            _ => return Ok(()),
        };
        match self.machine.sessions.get(session) {
            Some(session) if session.is_native() && self.is_of_another(session) => {
                self.may(kind, Verb::Manage, Names::One(name.as_bytes()))
            }
            _ => Ok(()),
        }
    }

    /// Whether another user created the session. A session without a user belongs to everyone.
    fn is_of_another(&self, session: &Session) -> bool {
        let owner = &*session.facts.principal;
        !owner.is_empty() && owner != self.who
    }

    fn condition(&self, condition: &Condition) -> Result<(), Refusal> {
        let read = |kind, name: &[u8]| self.may(kind, Verb::Read, Names::One(name));
        match condition {
            Condition::SessionAlive(_) => self.logged_in(),
            Condition::LockHeld(lock) => read(Kind::Locks, &lock.name),
            Condition::NotDone(name) => read(Kind::Idempotency, name.scope.as_bytes()),
            Condition::ReceiptValid(receipt) => self.job(Verb::Read, receipt.id),
            Condition::AttemptValid(held) => read(Kind::Idempotency, held.name.scope.as_bytes()),
            Condition::CounterWithin(bounds) => read(Kind::Counters, &bounds.name),
            Condition::ConfigAt(at) => read(Kind::Configs, at.key.as_bytes()),
            Condition::Registered(instance) => read(Kind::Services, instance.service.as_bytes()),
            Condition::ScheduleAt(at) => read(Kind::Schedules, at.name.as_bytes()),
            Condition::KeyIs(any) => any.iter().try_for_each(|expected| self.span(Verb::Read, &expected.span)),
        }
    }

    /// Checks a right for a span, in the span's own namespace. The APIs never make a span that
    /// leaves it.
    pub(crate) fn span(&self, verb: Verb, span: &Span) -> Result<(), Refusal> {
        if matches!(self.allowed, Allowed::Everything) {
            return Ok(());
        }
        let start = span.start.as_bytes();
        let Some((namespace, kind, name)) = thing_of(start) else {
            // The span covers several kinds of things.
            return self.is_root();
        };
        let head = start.len() - name.len();
        let names = match span.end.as_ref().map(Key::as_bytes) {
            None => Names::One(name),
            // A single name, so that the refusal names the smallest right that is needed.
            Some(end) if matches!(end.strip_prefix(start), Some([0])) => Names::One(name),
            Some(end) if end.len() >= head && end[..head] == start[..head] => Names::Range(name, Some(&end[head..])),
            Some(end) if end <= start => Names::One(name),
            Some(end) if *end == *end_of_prefix(&start[..head]) => Names::Range(name, None),
            Some(end) if *end == *Key::end_of(Space::Keys, namespace).as_bytes() => Names::Range(name, None),
            Some(_) => return self.is_root(),
        };
        self.may_in(namespace, kind, verb, names)
    }

    /// Checks whether the caller may use a session. A native session belongs to the user who
    /// created it; one without a user belongs to everyone. A lease can only be used by callers who
    /// may write all of its keys, because ending it deletes them.
    pub(crate) fn session(&self, id: SessionId) -> Result<(), Refusal> {
        self.logged_in()?;
        let Some(session) = self.machine.session_in(self.namespace, id) else { return Ok(()) };
        if matches!(self.allowed, Allowed::Everything) {
            return Ok(());
        }
        if !session.is_native() {
            let mut keys = self.machine.sessions.keys(id);
            return keys.try_for_each(|key| self.span(Verb::Write, &Span::one(key.clone())));
        }
        if !self.is_of_another(session) {
            return Ok(());
        }
        let name = Names::One(session.facts.create.name.as_bytes());
        self.may(Kind::Sessions, Verb::Manage, name).map_err(|denied| {
            if self.sees_session(session) {
                return denied;
            }
            // The name of the session may be that of a machine, so only callers who may see the
            // session get it.
            let why = format!("session {} belongs to another user", id.0);
            Refusal::new(RefusalCode::Denied, why).fact("user", self.who).fact("right", "manage sessions")
        })
    }

    /// Checks a right for the queue of a job. Allows it if the job does not exist: the call itself
    /// refuses that.
    pub(crate) fn job(&self, verb: Verb, id: JobId) -> Result<(), Refusal> {
        let objects = &self.machine.objects;
        let queue = objects.get::<Job>(&id.key(self.namespace)).and_then(|job| objects.indexes.jobs.name(job.queue));
        let Some(queue) = queue else { return self.logged_in() };
        self.may(Kind::Queues, verb, Names::One(queue.name())).map_err(|denied| {
            // Ids can be guessed, and a denial would reveal the name of the queue.
            let is_shown = denied.code != RefusalCode::Denied || self.sees(Kind::Queues, queue.name());
            if is_shown { denied } else { Refusal::not_found("job", &id.to_string()) }
        })
    }

    /// The same for an id as text.
    pub(crate) fn job_named(&self, verb: Verb, id: &str) -> Result<(), Refusal> {
        JobId::parse(id).map_or_else(|| self.logged_in(), |id| self.job(verb, id))
    }
}

/// A call that names several things, and checks the rights for them itself.
pub(crate) trait CheckRights {
    fn check_rights(&self, caller: &Caller<'_>) -> Result<(), Refusal>;
}

/// Checks the right that a call needs, as the lists in `entry/calls.rs` write it.
macro_rules! check_right {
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
    // The call names several things, and checks them itself.
    ($caller:ident, $call:ident, itself) => {
        $crate::rules::access::checks::CheckRights::check_rights($call, $caller)
    };
    ($caller:ident, $call:ident, $verb:ident job) => {
        $caller.job_named($crate::rules::access::checks::verb!($verb), &$call.id)
    };
    ($caller:ident, $call:ident, $verb:ident $kind:ident $field:ident) => {
        $caller.may(
            $crate::tables::schema::Kind::$kind,
            $crate::rules::access::checks::verb!($verb),
            $crate::rules::access::checks::Names::One($call.$field.as_bytes()),
        )
    };
}

macro_rules! verb {
    (read) => {
        $crate::tables::rights::Verb::Read
    };
    (write) => {
        $crate::tables::rights::Verb::Write
    };
    (manage) => {
        $crate::tables::rights::Verb::Manage
    };
}

pub(crate) use {check_right, verb};
