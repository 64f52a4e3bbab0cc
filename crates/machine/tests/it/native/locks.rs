//! Locks in scripts.
//!
//! `take a,b session=7 shared|permits=2/5 owner=o wait=10s|forever priority=3 reentrant delay=5s
//! min-hold=5s on-deadlock=lowest|youngest value=x`, `publish l session=7 token=5 value=y`, `give l
//! session=7 token=5 owner=o to=8`, `force l token=5 reason=r [of=7]`, `resize l 3`; `show holds
//! l`, `show events l`, `show waited [PREFIX] [after=NAME]`.

use super::ScriptLine;
use crate::script::millis;
use tenure_machine::*;

pub(super) fn op(line: &ScriptLine<'_>) -> Option<Op> {
    let name = || line.plain(0).unwrap_or_default().to_owned();
    let text = |option| line.option(option).unwrap_or_default().to_owned();
    let (session, token) = (line.number("session"), line.number("token"));
    Some(match line.verb {
        "take" => take(line),
        "give" => {
            let (owner_id, to) = (text("owner"), line.optional("to"));
            v1::LockReleaseRequest {
                name: name(),
                session,
                token,
                owner_id,
                to,
                ..Default::default()
            }
            .into()
        }
        "publish" => {
            let value = value(line);
            v1::LockPublishRequest { name: name(), session, token, value, ..Default::default() }
                .into()
        }
        "force" => {
            let (expected_token, session, reason) = (token, line.optional("of"), text("reason"));
            v1::LockForceReleaseRequest {
                name: name(),
                expected_token,
                session,
                reason,
                ..Default::default()
            }
            .into()
        }
        "resize" => v1::LockResizeRequest {
            name: name(),
            of: line.plain(1)?.parse().unwrap(),
            ..Default::default()
        }
        .into(),
        _ => return None,
    })
}

fn value(line: &ScriptLine<'_>) -> String {
    match line.option("value").unwrap_or_default() {
        "long" => "v".repeat((64 << 10) + 1),
        value => value.to_owned(),
    }
}

fn take(line: &ScriptLine<'_>) -> Op {
    let permits = line.option("permits").map(|permits| permits.split_once('/').unwrap());
    let (permits, of) =
        permits.map_or((0, 0), |(count, of)| (count.parse().unwrap(), of.parse().unwrap()));
    let mode = match of {
        0 if line.has("shared") => v1::LockMode::Shared,
        0 => v1::LockMode::Exclusive,
        _ => v1::LockMode::Permits,
    };
    let mode = mode.into();
    let wait = match line.option("wait") {
        None => Wait::None,
        Some("forever") => Wait::Forever,
        Some(ms) => Wait::Ms(millis(ms)),
    };
    let on_deadlock = match line.option("on-deadlock") {
        Some("lowest") => v1::OnDeadlock::LowestPriority,
        Some("youngest") => v1::OnDeadlock::Youngest,
        _ => v1::OnDeadlock::Newcomer,
    };
    let one = v1::LockAcquireRequest {
        name: line.plain(0).unwrap_or_default().to_owned(),
        mode,
        permits,
        of,
        session: line.number("session"),
        owner_id: line.option("owner").unwrap_or_default().to_owned(),
        wait: wait.into(),
        priority: line.option("priority").map_or(0, |p| p.parse().unwrap()),
        reentrant: line.has("reentrant"),
        lock_delay_ms: line.ms("delay"),
        min_hold_ms: line.ms("min-hold"),
        on_deadlock: on_deadlock.into(),
        value: value(line),
        ..Default::default()
    };
    if !one.name.contains(',') {
        return one.into();
    }
    let item = |name: &str| v1::LockItem { name: name.to_owned(), mode, permits, of };
    v1::LockAcquireManyRequest {
        locks: one.name.split(',').map(item).collect(),
        session: one.session,
        owner_id: one.owner_id,
        wait: match wait {
            Wait::None => None,
            Wait::Ms(ms) => Some(v1::lock_acquire_many_request::Wait::WaitMs(ms)),
            Wait::Forever => Some(v1::lock_acquire_many_request::Wait::Forever(true)),
        },
        priority: one.priority,
        lock_delay_ms: one.lock_delay_ms,
        min_hold_ms: one.min_hold_ms,
        on_deadlock: one.on_deadlock,
        ..Default::default()
    }
    .into()
}

pub(super) fn show(
    machine: &Machine,
    namespace: NamespaceId,
    topic: &str,
    rest: &[&str],
) -> Option<String> {
    match (topic, rest) {
        ("holds", [name]) => Some(match machine.lock(namespace, name.as_bytes()) {
            None => format!("lock {name} is not there"),
            Some(info) => show_holds(&info),
        }),
        ("events", [name]) => {
            let events = machine.lock_events(namespace, name.as_bytes());
            let events: Vec<_> = events.iter().map(show_event).collect();
            Some(format!("events [{}]", events.join(", ")))
        }
        ("waited", rest) => {
            Some(waited(machine, namespace, &ScriptLine { verb: topic, words: rest }))
        }
        ("lock-counts", []) => Some(format!("{:?}", machine.lock_counts())),
        _ => None,
    }
}

/// The locks and pools with waiters, as lists return them, with two entries per page.
fn waited(machine: &Machine, namespace: NamespaceId, line: &ScriptLine<'_>) -> String {
    let context = QueryContext::new(machine, namespace);
    let prefix = line.plain(0).unwrap_or_default().to_owned();
    let (after, waited, limit) =
        (line.option("after").unwrap_or_default().to_owned(), true, Some(2));
    let pools = v1::PoolListRequest {
        prefix: prefix.clone(),
        after: after.clone(),
        waited,
        limit,
        ..Default::default()
    };
    let locks = v1::LockListRequest { prefix, after, waited, limit, ..Default::default() };
    let found = (Query::LockList(locks).run(&context), Query::PoolList(pools).run(&context));
    let (Ok(QueryReply::LockList(locks)), Ok(QueryReply::PoolList(pools))) = found else {
        panic!("they are lists")
    };
    let one = |name: &str, count: u64, ms: u64| format!("{name} {count} for {ms}ms");
    let lock_lines: Vec<_> =
        locks.locks.iter().map(|it| one(&it.name, it.waiter_count, it.waited_ms)).collect();
    let pool_lines: Vec<_> =
        pools.pools.iter().map(|it| one(&it.name, it.waiter_count, it.waited_ms)).collect();
    format!(
        "waited for: locks [{}] next `{}`, pools [{}] next `{}`",
        lock_lines.join(", "),
        locks.next,
        pool_lines.join(", "),
        pools.next
    )
}

fn show_holds(info: &LockInfo) -> String {
    let holds: Vec<_> = info.holds.iter().map(show_hold).collect();
    let waiters: Vec<_> =
        info.waiters.iter().map(|w| format!("{} {}", w.session, show_mode(w.mode))).collect();
    let permits = match info.permits {
        0 => String::new(),
        permits => format!(" permits {}/{permits}", info.permits_free),
    };
    let name = info.name.escape_ascii();
    format!("lock {name}{permits} held [{}] waiting [{}]", holds.join(", "), waiters.join(", "))
}

fn show_hold(hold: &HoldInfo) -> String {
    let published = hold.published.as_ref();
    let value = published
        .map_or(String::new(), |it| format!(" publishes `{}`", String::from_utf8_lossy(&it.value)));
    let kept = hold.delay_until.map_or(String::new(), |at| format!(" kept until {at}"));
    let depth = if hold.depth > 1 { format!(" depth {}", hold.depth) } else { String::new() };
    format!(
        "{} {} token={}{depth}{kept}{value}",
        hold.holder.session,
        show_slots(hold.mode, &hold.slots),
        hold.holder.token
    )
}

fn show_mode(mode: HoldMode) -> String {
    match mode {
        HoldMode::Exclusive => "exclusive".into(),
        HoldMode::Shared => "shared".into(),
        HoldMode::Permits(permits) => format!("{} of {}", permits.count, permits.of),
    }
}

fn show_slots(mode: HoldMode, slots: &[u32]) -> String {
    if slots.is_empty() { show_mode(mode) } else { format!("{} slots {slots:?}", show_mode(mode)) }
}

fn show_event(event: &LockEvent) -> String {
    let detail =
        if event.detail.is_empty() { String::new() } else { format!(" `{}`", event.detail) };
    format!(
        "{:?} at {} {} token={} after {}{detail}",
        event.kind, event.at, event.session, event.token, event.after_ms
    )
}

pub(super) fn format_reply(reply: &CallReply) -> Option<String> {
    Some(match reply {
        CallReply::LockAcquire(grant) => {
            let (token, session, ttl) = (grant.token, grant.session, grant.ttl_ms);
            let slots = if grant.slots.is_empty() {
                String::new()
            } else {
                format!(" slots {:?}", grant.slots)
            };
            let depth =
                if grant.depth > 1 { format!(" depth {}", grant.depth) } else { String::new() };
            let of = grant.session_token;
            format!(
                "granted token={token} to session {session} (token {of}, ttl {ttl}ms){depth}{slots}"
            )
        }
        CallReply::LockAcquireMany(grant) => {
            let locks = grant.locks.iter().map(|lock| match &lock.slots[..] {
                [] => lock.name.clone(),
                slots => format!("{} slots {slots:?}", lock.name),
            });
            let locks: Vec<_> = locks.collect();
            format!(
                "granted token={} to session {}: {}",
                grant.token,
                grant.session,
                locks.join(", ")
            )
        }
        CallReply::LockRelease(v1::LockReleaseReply { depth: 0, .. }) => "released".into(),
        CallReply::LockRelease(reply) => format!("released, {} more to go", reply.depth),
        CallReply::LockForceRelease(reply) => format!("took {} away", reply.taken),
        CallReply::LockResize(reply) => format!("resized from {}", reply.before),
        _ => return None,
    })
}
