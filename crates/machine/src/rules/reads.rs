//! Dispatches each read call to its rule.

use std::ops::Bound;

use prost::Message;
use tenure_wire::Method;

use crate::entry::calls::{Query, QueryReply, list_of_reads};
use crate::entry::rule_error::{RuleError, text};
use crate::rules::access::checks::{Caller, PrincipalRef, check_permission};
use crate::rules::pages::{page, page_limit, start_after};
use crate::rules::store::reads::StoreRows;
use crate::state::Machine;
use crate::tables::schema::{Kind, ObjectKey, Stored};
use crate::types::*;

/// The rule of a read call, implemented for its request message.
pub(crate) trait Read: Method {
    fn read(&self, view: &QueryContext<'_>) -> Result<Self::Reply, RuleError>;
}

/// Keeps each read in a separate function. Inlining all of them would slow down compilation, as in
/// `calls.rs`.
#[inline(never)]
fn read<R: Read>(request: &R, view: &QueryContext<'_>) -> Result<R::Reply, RuleError> {
    request.read(view)
}

/// The state, the time and the caller that a read runs with.
pub struct QueryContext<'a> {
    pub machine: &'a Machine,
    pub namespace: NamespaceId,
    /// The time of day.
    pub wall: WallTime,
    /// The time since the newest entry was applied.
    pub idle_ms: u64,
    /// The remaining time of a session. Only the leader knows it; it is not in the log.
    pub remaining_ms: &'a dyn Fn(SessionId) -> u64,
    pub principal: PrincipalRef<'a>,
    /// What the record store has returned for this read: see [`Self::store_query`].
    pub stored: Option<&'a StoreRows>,
}

impl<'a> QueryContext<'a> {
    /// A context for the member's own reads, without the time of day or the remaining time of
    /// sessions.
    pub fn new(machine: &'a Machine, namespace: NamespaceId) -> Self {
        Self {
            machine,
            namespace,
            wall: WallTime(0),
            idle_ms: 0,
            remaining_ms: &|_| 0,
            principal: PrincipalRef::Member,
            stored: None,
        }
    }

    /// How long ago something happened: see [`Machine::ms_ago`].
    pub(crate) fn ms_ago(&self, event: LogTime) -> u64 {
        self.machine.ms_ago(event).saturating_add(self.idle_ms)
    }

    /// The current log time, for deadlines: a quiet cluster may have no new entry for minutes. The
    /// state itself only changes with entries.
    pub(crate) fn now(&self) -> LogTime {
        self.machine.stamp().plus(self.idle_ms)
    }

    pub(crate) fn caller(&self) -> Caller<'a> {
        self.machine.caller(self.principal, self.namespace)
    }

    /// The caller's user name. `None` for a member, or if the caller's login has ended.
    pub(crate) fn user_name(&self) -> Option<&'a str> {
        match self.principal {
            PrincipalRef::Member | PrincipalRef::LoggedOut => None,
            PrincipalRef::User(name) => Some(name),
        }
    }

    /// The same context for objects that belong to no namespace, such as users.
    pub(crate) fn cluster_scope(&self) -> Self {
        Self { namespace: NamespaceId::SYSTEM, ..*self }
    }

    /// The object of this name, or NOT_FOUND.
    pub(crate) fn get<T: Stored + 'a>(
        &self,
        subject: &str,
        name: &str,
    ) -> Result<&'a T, RuleError> {
        let found = self.machine.object::<T>(self.namespace, name.as_bytes());
        found.ok_or_else(|| RuleError::not_found(subject, name))
    }

    /// Objects of one kind that the caller may see, in the order of names.
    pub(crate) fn visible<'p, T: Stored + 'a>(
        &self,
        prefix: &'p [u8],
        after: &[u8],
    ) -> Box<dyn Iterator<Item = (&'a ObjectKey, &'a T)> + 'p>
    where
        'a: 'p,
    {
        let objects = &self.machine.objects;
        let namespace = self.namespace;
        let walk = move |from: Bound<&[u8]>| objects.list::<T>(namespace, prefix, from);

        match Kind::of_letter(T::KIND) {
            Some(kind) => {
                Box::new(
                    self.caller().visible(kind, start_after(after), walk, |(key, _)| key.name()),
                )
            }
            // Objects that belong to no namespace are not filtered: the whole list was authorized
            // earlier.
            None => Box::new(walk(start_after(after))),
        }
    }

    /// A page of the objects of one kind whose names begin with `prefix`, after the name `after`.
    /// Also returns the name after which the next page begins. It is empty on the last page.
    /// `to_message` can leave out objects.
    pub(crate) fn list<T: Stored + 'a, M: Message>(
        &self,
        (prefix, after, limit): (&str, &str, Option<u32>),
        to_message: impl Fn(String, &'a T) -> Option<M>,
    ) -> Result<(Vec<M>, String), RuleError> {
        let found = self.visible::<T>(prefix.as_bytes(), after.as_bytes());
        let found = found.map(|(key, it)| (text(key.name()), to_message(text(key.name()), it)));
        Ok(page(found, page_limit(limit)?))
    }
}

macro_rules! connect_reads {
    ($($name:ident($request:ident): $($right:ident)*;)*) => {
        impl Query {
            /// Runs the read, if the caller has the permission.
            pub fn run(&self, view: &QueryContext<'_>) -> Result<QueryReply, RuleError> {
                let caller = &view.caller();
                match self { $(Self::$name(_it) => check_permission!(caller, _it, $($right)*),)* }?;
                match self { $(Self::$name(it) => read(it, view).map(QueryReply::$name),)* }
            }
        }
    };
}

list_of_reads!(connect_reads);

/// Implements the `Get` and `List` reads for an object kind whose messages need only the object and
/// its name.
macro_rules! reads_by_name {
    ($kind:ident as $subject:literal: $get:ident.$one:ident, $list:ident.$many:ident) => {
        impl $crate::rules::reads::Read for v1::$get {
            fn read(
                &self,
                view: &$crate::rules::reads::QueryContext<'_>,
            ) -> Result<Self::Reply, $crate::entry::rule_error::RuleError> {
                $crate::entry::rule_error::check_name("name", &self.name)?;
                let found = view.get::<$kind>($subject, &self.name)?;
                Ok(Self::Reply {
                    $one: Some(found.to_message(self.name.clone())),
                    ..Default::default()
                })
            }
        }

        impl $crate::rules::reads::Read for v1::$list {
            fn read(
                &self,
                view: &$crate::rules::reads::QueryContext<'_>,
            ) -> Result<Self::Reply, $crate::entry::rule_error::RuleError> {
                let asked = (&*self.prefix, &*self.after, self.limit);
                let ($many, next) =
                    view.list(asked, |name, it: &$kind| Some(it.to_message(name)))?;
                Ok(Self::Reply { $many, next, ..Default::default() })
            }
        }
    };
}

pub(crate) use reads_by_name;
