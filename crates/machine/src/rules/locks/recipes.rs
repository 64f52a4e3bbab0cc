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
use crate::rules::znode_admin::{AncestorCheck, acl_lets_read};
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
    let visible =
        view.caller().visible(permission_kind(protocol), after, walk, |(prefix, _)| prefix);

    let mut ancestors = AncestorCheck::default();
    visible.map(move |(prefix, lock)| {
        let cursor = text(prefix);
        if protocol == LockProtocol::Zookeeper
            && let Some(protected) = ancestors.first_protected(view, &cursor)
        {
            // A page may end here, so the cursor must not reveal a name below the protected znode.
            return (format!("{}/{}", protected.trim_end_matches('/'), char::MAX), None);
        }
        if request.waited && lock.waiter_count() == 0 {
            return (cursor, None);
        }
        (cursor, to_message(view, protocol, prefix, lock, 0))
    })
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

/// A lock of another protocol as the API shows it. `None` if the caller may not see it.
fn to_message(
    view: &QueryContext<'_>,
    protocol: LockProtocol,
    prefix: &[u8],
    lock: &RecipeLock,
    waiters_max: usize,
) -> Option<v1::Lock> {
    // Consul's lock is one key. The others are all names below a prefix, which ends with a slash.
    let (name, objects) = match protocol {
        LockProtocol::Consul => (text(prefix), NameSet::One(prefix)),
        _ => (text(&prefix[..prefix.len() - 1]), NameSet::Prefix(prefix)),
    };
    view.caller().without_counting().may(permission_kind(protocol), Verb::Read, objects).ok()?;

    // The contenders are in the order of their turns, so the holders come first.
    let holder_count = lock.holder_count();
    let details = |contender| Details::of(view, protocol, prefix, contender);
    let holders = lock
        .contenders
        .iter()
        .take(holder_count.min(LISTED_HOLDS_MAX))
        .map(|contender| holder_message(view, lock, contender, details(contender)));
    let waiting = || lock.contenders.iter().skip(holder_count).take(lock.waiter_count());
    let waiters = waiting().zip(1..).take(waiters_max).map(|(contender, position)| {
        v1::LockWaiter { position, ..waiter_message(contender, details(contender)) }
    });

    Some(v1::Lock {
        name,
        protocol: protocol.into(),
        mode: mode(lock.contenders.first()?).into(),
        holders: holders.collect(),
        holder_count: holder_count as u64,
        waiters: waiters.collect(),
        waiter_count: lock.waiter_count() as u64,
        waited_ms: waiting().next().map_or(0, |first| details(first).age_ms),
        ..Default::default()
    })
}

fn holder_message(
    view: &QueryContext<'_>,
    lock: &RecipeLock,
    contender: &Contender,
    details: Details<'_>,
) -> v1::LockHolder {
    let Details { name, token, age_ms, value, session_name, metadata } = details;
    let (value, value_bytes) = text_or_bytes(if value.len() <= VALUE_MAX { value } else { &[] });
    let session = view.machine.sessions.get(contender.session);

    let since_grant_ms = lock.granted().map(|granted| view.ms_ago(granted));
    let held_ms = match since_grant_ms {
        // A reader may have joined after the first holder got the lock.
        Some(ms) if contender.is_shared => ms.min(age_ms),
        Some(ms) => ms,
        None => age_ms,
    };

    v1::LockHolder {
        token: token.0,
        session: contender.session.0,
        session_token: session.map_or(0, |session| session.attrs.token),
        owner_id: name,
        held_ms,
        remaining_ms: (view.remaining_ms)(contender.session),
        session_name,
        metadata,
        mode: mode(contender).into(),
        depth: 1,
        value,
        value_bytes,
        ..Default::default()
    }
}

fn waiter_message(contender: &Contender, details: Details<'_>) -> v1::LockWaiter {
    v1::LockWaiter {
        session: contender.session.0,
        owner_id: details.name,
        waited_ms: details.age_ms,
        session_name: details.session_name,
        metadata: details.metadata,
        mode: mode(contender).into(),
        ..Default::default()
    }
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
    /// Reads the key or znode that stands for a contender, and its session.
    fn of(
        view: &QueryContext<'a>,
        protocol: LockProtocol,
        prefix: &[u8],
        contender: &Contender,
    ) -> Self {
        let machine = view.machine;
        let name = text(prefix) + &contender.suffix;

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
                let token = pair.map_or(Revision(0), |pair| pair.modified);
                (token, None, pair.map(|pair| &*pair.value))
            }
            _ => {
                let record = machine.get(&Key::new(Space::Keys, view.namespace, name.as_bytes()));
                let created = machine.time_of(contender.created);
                (contender.created, created, record.map(|record| record.value()))
            }
        };

        // The time of creation is from a wall clock, if it is known at all. The session's age is a
        // reliable upper bound.
        let session = machine.sessions.get(contender.session);
        let session_age = session.map_or(0, |session| view.ms_ago(session.attrs.created));
        let age_ms = created
            .map_or(session_age, |created| view.wall.0.saturating_sub(created.0).min(session_age));

        let (session_name, metadata) = session_description(view, contender.session);
        Self { name, token, age_ms, value: value.unwrap_or_default(), session_name, metadata }
    }
}
