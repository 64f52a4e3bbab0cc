//! Reads of locks.

use std::collections::BTreeMap;
use std::ops::Bound;

use tenure_wire::tenure::v1;

use crate::entry::rule_error::{RuleError, check_name, ensure, text, text_or_bytes};
use crate::rules::locks::recipes;
use crate::rules::pages::{limit_of, page, page_limit, start_after};
use crate::rules::reads::{QueryContext, Read};
use crate::state::Machine;
use crate::tables::locks::{HoldInfo, HoldMode, Lock, LockHold, LockInfo, WaiterInfo, lock_key};
use crate::tables::schema::{Kind, LOCKS, LockEvent, LockEventKind, LockEvents, ObjectKey};
use crate::tables::waits::WaitTarget;
use crate::types::*;

const WAITERS_DEFAULT: usize = 100;
/// The maximum number of a lock's holders that a reply lists.
pub(super) const LISTED_HOLDS_MAX: usize = 1_000;

impl Read for v1::LockGetRequest {
    /// A lock without holders is reported as free, even if it has never existed.
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::LockGetReply, RuleError> {
        check_name("name", &self.name)?;
        let waiters_max = limit_of("waiters_limit", self.waiters_limit, WAITERS_DEFAULT)?;
        let events_max = self.events_limit.map_or(usize::MAX, |limit| limit as usize);

        let name = self.name.as_bytes();
        let mut lock = match view.machine.lock_with_max_waiters(view.namespace, name, waiters_max) {
            Some(info) => lock_message(view, &info),
            None => v1::Lock { name: self.name.clone(), ..Default::default() },
        };

        let events = view.machine.lock_events(view.namespace, name);
        let newest = &events[events.len().saturating_sub(events_max)..];
        lock.events = newest.iter().map(|event| event_message(view, event)).collect();
        Ok(v1::LockGetReply { lock: Some(lock), ..Default::default() })
    }
}

/// The locks with this name that the caller may see: at most one for each protocol.
fn locks_named(view: &QueryContext<'_>, name: &str) -> Vec<v1::Lock> {
    let mut locks = Vec::new();
    let native =
        view.machine.lock_with_max_waiters(view.namespace, name.as_bytes(), WAITERS_DEFAULT);
    if let Some(info) = native
        && view.caller().sees(Kind::Locks, &info.name)
    {
        locks.push(lock_message(view, &info));
    }

    for protocol in recipes::PROTOCOLS {
        locks.extend(recipes::get(view, protocol, name, WAITERS_DEFAULT));
    }
    locks
}

/// The native locks that a list selects and the caller may see, in the order of their names.
fn native_locks<'a>(view: &'a QueryContext<'a>, request: &'a v1::LockListRequest) -> LockList<'a> {
    let machine = view.machine;
    let prefix = request.prefix.as_bytes();
    let after = start_after(request.after.as_bytes());

    // Locks with waiters are found through the wait queues, without a scan of all locks.
    let keys: Box<dyn Iterator<Item = &ObjectKey>> = if request.waited {
        let walk =
            move |from: Bound<&[u8]>| machine.waits.waited_for(view.namespace, LOCKS, prefix, from);
        Box::new(view.caller().visible(Kind::Locks, after, walk, |key| key.name()))
    } else {
        let walk = move |from: Bound<&[u8]>| machine.locks.list(view.namespace, prefix, from);
        Box::new(view.caller().visible(Kind::Locks, after, walk, |key| key.name()))
    };

    Box::new(keys.map(move |key| {
        let is_selected = !request.elections || machine.is_election(key);
        let info = is_selected.then(|| machine.lock_info(key, 0)).flatten();
        (text(key.name()), info.map(|info| lock_message(view, &info)))
    }))
}

impl Read for v1::LockListRequest {
    /// Lists the locks with one name, those with recent events, or the current ones.
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::LockListReply, RuleError> {
        let is_filtered = self.waited || self.elections;
        if !self.name.is_empty() {
            let is_alone = self.prefix.is_empty() && !is_filtered && self.history_ms == 0;
            ensure(
                is_alone,
                "name",
                "`name` cannot be used with `prefix`, `waited`, `elections` or `history_ms`",
            )?;
            let locks = locks_named(view, &self.name);
            return Ok(v1::LockListReply { locks, ..Default::default() });
        }

        if self.history_ms > 0 {
            let reason = "`history_ms` cannot be used with `waited` or `elections`";
            ensure(!is_filtered, "history_ms", reason)?;
            let with_events = |name, all| history(view, name, all, self.history_ms);
            let (locks, next) =
                view.list::<LockEvents, _>((&self.prefix, &self.after, self.limit), with_events)?;
            return Ok(v1::LockListReply { locks, next, ..Default::default() });
        }

        // Each protocol has its own sorted list. A page is cut from the merged lists.
        let mut lists = vec![native_locks(view, self)];
        if !self.elections {
            for protocol in recipes::PROTOCOLS {
                lists.push(Box::new(recipes::list(view, protocol, self)));
            }
        }
        let (groups, next) = page(merge(lists), page_limit(self.limit)?);
        let locks = groups.into_iter().flat_map(|group| group.locks).collect();
        Ok(v1::LockListReply { locks, next, ..Default::default() })
    }
}

/// Locks in the order of their cursors. A lock that is not to be listed has no message.
type LockList<'a> = Box<dyn Iterator<Item = (String, Option<v1::Lock>)> + 'a>;

/// Merges lists. Locks with the same cursor become one item, because a page must not end between
/// them.
fn merge(lists: Vec<LockList<'_>>) -> impl Iterator<Item = (String, Option<v1::LockListReply>)> {
    let mut lists: Vec<_> = lists.into_iter().map(Iterator::peekable).collect();
    std::iter::from_fn(move || {
        let first = lists.iter_mut().filter_map(|list| Some(&list.peek()?.0)).min()?.clone();
        let locks: Vec<_> = lists
            .iter_mut()
            .filter_map(|list| list.next_if(|(cursor, _)| *cursor == first)?.1)
            .collect();
        Some((
            first,
            (!locks.is_empty()).then(|| v1::LockListReply { locks, ..Default::default() }),
        ))
    })
}

impl Machine {
    /// A lock with no more than `waiters_max` of its waiters. `None` if it is free.
    pub(crate) fn lock_info(&self, key: &ObjectKey, waiters_max: usize) -> Option<LockInfo> {
        let lock = self.locks.get(key);
        let waiter_count = self.waits.len(key);
        if lock.is_none() && waiter_count == 0 {
            return None;
        }

        let waiters = self.waits.queue(key).take(waiters_max).map(|(_, waiter)| WaiterInfo {
            session: waiter.session,
            owner: waiter.owner.clone(),
            since: waiter.since,
            deadline: waiter.deadline,
            mode: waiter.mode_of(key).unwrap_or(HoldMode::Exclusive),
            priority: waiter.rank.saturating_neg(),
        });
        let mut info = LockInfo {
            name: key.name().into(),
            holder: lock.and_then(Lock::holder).cloned(),
            newest: lock.map_or(Revision(0), Lock::newest),
            holds: Vec::new(),
            hold_count: 0,
            permits: 0,
            permits_free: 0,
            waiters: waiters.collect(),
            waiter_count,
        };

        match lock {
            None => {}
            Some(Lock::Plain(plain)) => {
                info.hold_count = 1;
                info.holds.push(plain.hold().info());
            }
            Some(Lock::Wide(wide)) => {
                info.hold_count = wide.live.len() as u64;
                info.holds =
                    wide.holds.values().take(LISTED_HOLDS_MAX).map(LockHold::info).collect();
                info.permits = wide.shape.permits;
                info.permits_free = u32::try_from(wide.available_permits()).unwrap_or(u32::MAX);
            }
        }
        Some(info)
    }

    /// Whether the lock's holder or its first waiter campaigns. A leader in its lock delay counts.
    pub(crate) fn is_election(&self, key: &ObjectKey) -> bool {
        let first_hold = self.locks.wide(key).and_then(|wide| wide.holds.values().next());
        if first_hold.is_some_and(|hold| hold.campaign) {
            return true;
        }

        let first_waiter = self.waits.head(key).and_then(|number| self.waits.get(number));
        first_waiter.is_some_and(
            |waiter| matches!(&waiter.target, WaitTarget::Lock(options) if options.campaign),
        )
    }
}

/// A lock with its events of the last `span_ms`. `None` if there are none.
fn history(
    view: &QueryContext<'_>,
    name: String,
    all: &LockEvents,
    span_ms: u64,
) -> Option<v1::Lock> {
    let newest = all.recent(view.now()).rev().take_while(|event| view.ms_ago(event.at) <= span_ms);
    let mut events: Vec<_> = newest.map(|event| event_message(view, event)).collect();
    events.reverse();
    (!events.is_empty()).then(|| v1::Lock { name, events, ..Default::default() })
}

/// A lock as the API shows it, without its events.
fn lock_message(view: &QueryContext<'_>, info: &LockInfo) -> v1::Lock {
    let mode = match info.permits {
        0 => info.holds.first().map_or(v1::LockMode::Exclusive, |hold| mode(hold.mode)),
        _ => v1::LockMode::Permits,
    };
    let key = lock_key(view.namespace, &info.name);
    let since = view.machine.waits.since(&key);

    v1::Lock {
        name: text(&info.name),
        mode: mode.into(),
        holders: info.holds.iter().map(|hold| holder_message(view, hold)).collect(),
        waiters: info
            .waiters
            .iter()
            .zip(1..)
            .map(|(waiter, position)| waiter_message(view, waiter, position))
            .collect(),
        waiter_count: info.waiter_count,
        holder_count: info.hold_count,
        permits: info.permits,
        permits_free: info.permits_free,
        events: Vec::new(),
        waited_ms: since.map_or(0, |since| view.ms_ago(since)),
        should_yield: view.machine.should_yield(&key),
        protocol: v1::LockProtocol::Tenure.into(),
        election: view.machine.is_election(&key),
    }
}

/// A hold as the API shows it, with the description of its session.
fn holder_message(view: &QueryContext<'_>, hold: &HoldInfo) -> v1::LockHolder {
    let now = view.now().0;
    let holder = &hold.holder;
    let (session_name, metadata) = session_description(view, holder.session);
    let (value, value_bytes) =
        text_or_bytes(hold.published.as_ref().map_or(&[], |published| &published.value));

    v1::LockHolder {
        token: holder.token.0,
        session: holder.session.0,
        session_token: view.machine.session(holder.session).map_or(0, |session| session.token),
        owner_id: text(&holder.owner),
        held_ms: view.ms_ago(holder.since),
        remaining_ms: (view.remaining_ms)(holder.session),
        session_name,
        metadata,
        mode: mode(hold.mode).into(),
        slots: hold.slots.clone(),
        depth: hold.depth,
        delay_remaining_ms: hold.delay_until.map_or(0, |until| until.0.saturating_sub(now)),
        lock_delay_ms: hold.delay_ms,
        priority: i32::try_from(hold.priority).unwrap_or(0),
        value,
        value_bytes,
        value_revision: hold.published.as_ref().map_or(0, |published| published.at.0),
    }
}

fn waiter_message(view: &QueryContext<'_>, waiter: &WaiterInfo, position: u64) -> v1::LockWaiter {
    let now = view.now().0;
    let (session_name, metadata) = session_description(view, waiter.session);
    v1::LockWaiter {
        position,
        session: waiter.session.0,
        owner_id: text(&waiter.owner),
        waited_ms: view.ms_ago(waiter.since),
        wait_remaining_ms: waiter.deadline.map_or(0, |deadline| deadline.0.saturating_sub(now)),
        session_name,
        metadata,
        mode: mode(waiter.mode).into(),
        permits: if let HoldMode::Permits(permits) = waiter.mode { permits.count } else { 0 },
        priority: i32::try_from(waiter.priority).unwrap_or(0),
    }
}

/// Name and metadata of a session.
pub(super) fn session_description(
    view: &QueryContext<'_>,
    session: SessionId,
) -> (String, BTreeMap<String, String>) {
    let Some(session) = view.machine.session(session) else { return Default::default() };
    let metadata = session.metadata.iter().map(|(key, value)| (key.to_string(), value.to_string()));
    (session.name.to_string(), metadata.collect())
}

fn mode(mode: HoldMode) -> v1::LockMode {
    match mode {
        HoldMode::Exclusive => v1::LockMode::Exclusive,
        HoldMode::Shared => v1::LockMode::Shared,
        HoldMode::Permits(_) => v1::LockMode::Permits,
    }
}

fn event_message(view: &QueryContext<'_>, event: &LockEvent) -> v1::LockEvent {
    let kind = match event.kind {
        LockEventKind::Granted => "granted",
        LockEventKind::Released => "released",
        LockEventKind::Lost => "lost",
        LockEventKind::ForceReleased => "force-released",
        LockEventKind::TimedOut => "timed-out",
        LockEventKind::Cancelled => "cancelled",
        LockEventKind::Deadlock => "deadlock",
        LockEventKind::DelayOver => "delay-over",
        LockEventKind::Resized => "resized",
    };

    let actor = event.actor.iter().flat_map(|actor| {
        [("host", &actor.host), ("command", &actor.command), ("user", &actor.user)]
    });
    let metadata = actor
        .filter(|(_, text)| !text.is_empty())
        .map(|(name, text)| (name.to_owned(), text.to_string()))
        .collect();

    let began = LogTime(event.at.0.saturating_sub(event.after_ms));
    v1::LockEvent {
        metadata,
        kind: kind.to_owned(),
        ago_ms: view.ms_ago(event.at),
        unix_ms: event.wall.0,
        token: event.token.0,
        session: event.session.0,
        owner_id: text(&event.owner),
        after_ms: view.ms_ago(began).saturating_sub(view.ms_ago(event.at)),
        detail: event.detail.to_string(),
    }
}
