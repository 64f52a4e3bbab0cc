//! Shows the locks of etcd, ZooKeeper and Consul clients like native ones.
//!
//! A caller sees such a lock only if it could read its keys or znodes directly.

use std::ops::Bound;

use tenure_wire::tenure::v1::{self, LockProtocol};

use crate::entry::consul::ConsulKey;
use crate::entry::rule_error::{text, text_or_bytes};
use crate::entry::tree::Znode;
use crate::rules::access::checks::NameSet;
use crate::rules::locks::reads::{LISTED_HOLDS_MAX, session_description};
use crate::rules::pages::start_after;
use crate::rules::reads::QueryContext;
use crate::rules::znodes::{AncestorCheck, acl_lets_read};
use crate::tables::permissions::Verb;
use crate::tables::recipe_locks::{Contender, RecipeLock};
use crate::tables::schema::Kind;
use crate::types::*;

pub(super) const PROTOCOLS: [LockProtocol; 3] =
    [LockProtocol::Etcd, LockProtocol::Zookeeper, LockProtocol::Consul];
/// Larger values are left out, because a lock can have many holders.
const VALUE_MAX: usize = 1_024;

fn permission_kind(protocol: LockProtocol) -> Kind {
    if protocol == LockProtocol::Zookeeper { Kind::Znodes } else { Kind::Keys }
}

/// The locks of one protocol for a list, in order: each with its cursor, and with its message if it
/// is to be listed.
pub(super) fn list<'a>(
    view: &'a QueryContext<'a>,
    protocol: LockProtocol,
    request: &'a v1::LockListRequest,
) -> impl Iterator<Item = (String, Option<v1::Lock>)> + 'a {
    let index = &view.machine.objects.indexes.recipe_locks;
    let walk = move |from: Bound<&[u8]>| {
        index.list((protocol, view.namespace), request.prefix.as_bytes(), from)
    };
    let after = start_after(request.after.as_bytes());
    let mut ancestors = AncestorCheck::default();
    view.caller().visible(permission_kind(protocol), after, walk, |(prefix, _)| prefix).map(
        move |(prefix, lock)| {
            let cursor = text(prefix);
            if protocol == LockProtocol::Zookeeper
                && let Some(protected) = ancestors.first_protected(view, &cursor)
            {
                // A page may end here, so the cursor must not reveal a name below the protected
                // znode.
                return (format!("{}/{}", protected.trim_end_matches('/'), char::MAX), None);
            }
            let is_wanted = !request.waited || lock.waiter_count() > 0;
            (cursor, is_wanted.then(|| to_message(view, protocol, prefix, lock, 0)).flatten())
        },
    )
}

/// The lock of this name, with at most `waiters_max` waiters.
pub(super) fn get(
    view: &QueryContext<'_>,
    protocol: LockProtocol,
    name: &str,
    waiters_max: usize,
) -> Option<v1::Lock> {
    let prefix =
        if protocol == LockProtocol::Consul { name.to_owned() } else { format!("{name}/") };
    let lock = view.machine.objects.indexes.recipe_locks.get(
        protocol,
        view.namespace,
        prefix.as_bytes(),
    )?;
    if protocol == LockProtocol::Zookeeper
        && AncestorCheck::default().first_protected(view, &prefix).is_some()
    {
        return None;
    }
    to_message(view, protocol, prefix.as_bytes(), lock, waiters_max)
}

/// `None` if the caller lacks the permission to see the lock.
fn to_message(
    view: &QueryContext<'_>,
    protocol: LockProtocol,
    prefix: &[u8],
    lock: &RecipeLock,
    waiters_max: usize,
) -> Option<v1::Lock> {
    let (name, objects) = match protocol {
        LockProtocol::Consul => (text(prefix), NameSet::One(prefix)),
        _ => (text(&prefix[..prefix.len() - 1]), NameSet::Prefix(prefix)),
    };
    view.caller().without_counting().may(permission_kind(protocol), Verb::Read, objects).ok()?;
    let (holder_count, now) = (lock.holder_count(), view.now().0);
    let details = |contender| Details::of(view, protocol, prefix, contender);
    let holder = |contender| {
        let Details { name, token, age_ms, value, session_name, metadata } = details(contender);
        let (value, value_bytes) =
            text_or_bytes(if value.len() <= VALUE_MAX { value } else { &[] });
        let since_grant = lock.granted().map_or(u64::MAX, |granted| now.saturating_sub(granted.0));
        v1::LockHolder {
            token: token.0,
            session: contender.session.0,
            session_token: view
                .machine
                .sessions
                .get(contender.session)
                .map_or(0, |session| session.attrs.token),
            owner_id: name,
            // A reader may have joined after the first holder got the lock.
            held_ms: if contender.is_shared || lock.granted().is_none() {
                age_ms.min(since_grant)
            } else {
                since_grant
            },
            remaining_ms: (view.remaining_ms)(contender.session),
            session_name,
            metadata,
            mode: mode(contender).into(),
            depth: 1,
            value,
            value_bytes,
            ..Default::default()
        }
    };
    let waiter = |(contender, position)| {
        let Details { name, age_ms, session_name, metadata, .. } = details(contender);
        v1::LockWaiter {
            position,
            session: contender.session.0,
            owner_id: name,
            waited_ms: age_ms,
            session_name,
            metadata,
            mode: mode(contender).into(),
            ..Default::default()
        }
    };
    let waiters = || {
        lock.contenders
            .iter()
            .take(if lock.waiter_count() > 0 { usize::MAX } else { 0 })
            .skip(holder_count)
    };
    Some(v1::Lock {
        name,
        protocol: protocol.into(),
        mode: mode(lock.contenders.first()?).into(),
        holders: lock
            .contenders
            .iter()
            .take(holder_count.min(LISTED_HOLDS_MAX))
            .map(holder)
            .collect(),
        holder_count: holder_count as u64,
        waiters: waiters().zip(1..).take(waiters_max).map(waiter).collect(),
        waiter_count: lock.waiter_count() as u64,
        waited_ms: waiters().next().map_or(0, |first| details(first).age_ms),
        ..Default::default()
    })
}

fn mode(contender: &Contender) -> v1::LockMode {
    if contender.is_shared { v1::LockMode::Shared } else { v1::LockMode::Exclusive }
}

/// What the state says about a contender.
struct Details<'a> {
    /// The name of its key or znode.
    name: String,
    token: Revision,
    /// The time since it was created. If that is not known, the age of its session.
    age_ms: u64,
    value: &'a [u8],
    session_name: String,
    metadata: std::collections::BTreeMap<String, String>,
}

impl<'a> Details<'a> {
    fn of(
        view: &QueryContext<'a>,
        protocol: LockProtocol,
        prefix: &[u8],
        contender: &Contender,
    ) -> Self {
        let (machine, name) = (view.machine, text(prefix) + &contender.suffix);
        let (token, created, value) = match protocol {
            LockProtocol::Zookeeper => {
                let node = machine.object::<Znode>(view.namespace, name.as_bytes());
                let data = node
                    .filter(|node| acl_lets_read(view, &name, node))
                    .and_then(|node| node.data.as_deref());
                (contender.created, node.map(|node| node.created_at), data)
            }
            LockProtocol::Consul => {
                let pair = machine.object::<ConsulKey>(view.namespace, name.as_bytes());
                (
                    pair.map_or(Revision(0), |pair| pair.modified),
                    None,
                    pair.map(|pair| &*pair.value),
                )
            }
            _ => {
                let record = machine.get(&Key::new(Space::Keys, view.namespace, name.as_bytes()));
                (
                    contender.created,
                    machine.time_of(contender.created),
                    record.map(|record| record.value()),
                )
            }
        };
        let session = machine.sessions.get(contender.session);
        let session_age =
            session.map_or(0, |session| view.now().0.saturating_sub(session.attrs.created.0));
        let age_ms = created
            .map_or(session_age, |created| view.wall.0.saturating_sub(created.0).min(session_age));
        let (session_name, metadata) = session_description(view, contender.session);
        Self { name, token, age_ms, value: value.unwrap_or_default(), session_name, metadata }
    }
}
