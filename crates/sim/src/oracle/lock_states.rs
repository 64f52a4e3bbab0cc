//! Checks the holders and waiters in every state of a member, and the order in which waiters are
//! served.
//!
//! # In every state
//!
//! - An exclusive holder is the only holder. No permit has two holders, and no more permits are
//!   granted than exist.
//! - Every holder, leader, registered instance and waiter has a live session.
//! - The first waiter never waits for something that is free.
//!
//! # From one state to a later one
//!
//! - A waiter is served before later arrivals, unless their priority is higher.
//! - Tokens rise.
//! - A lock that was lost with its session, or whose owner asked for a delay, is withheld from
//!   others until the delay is over.
//!
//! # Naming rules
//!
//! Owners whose name begins with `many` acquire several locks at once. Owners whose name begins
//! with `same` may reclaim a lock that is reserved for them. Every other owner belongs to one call.

use std::collections::{BTreeMap, BTreeSet};
use tenure_machine::*;

const NS: NamespaceId = NamespaceId::DEFAULT;
/// The locks and the service that this oracle inspects.
pub const LOCKS: [&[u8]; 5] = [b"lock0", b"lock1", b"rw", PERMITS_LOCK, ELECTION.as_bytes()];
pub const PERMITS_LOCK: &[u8] = b"permits";
/// The lock used for leader election: its holder publishes a value, and may choose a successor.
pub const ELECTION: &str = "e";
pub const SERVICE: &str = "svc";
pub const PERMITS: u32 = 3;

/// The holders and waiters of a lock, in one state.
#[derive(Clone, Debug, Default)]
struct LockState {
    revision: u64,
    stamp: LogTime,
    holds: Vec<HoldInfo>,
    waiters: Vec<WaiterInfo>,
}

#[derive(Default)]
pub struct LockStateOracle {
    /// The index of the newest log entry that was checked.
    at: u64,
    states: BTreeMap<&'static [u8], LockState>,
    /// Grants whose release was requested. A released lock is not reserved for its owner.
    may_end: BTreeSet<(Vec<u8>, u64)>,
    /// The old and new number of permits for each resize, by revision, as seen in member states and
    /// client replies.
    sizes: BTreeMap<u64, (u32, u32)>,
    reported: BTreeMap<u64, (u32, u32)>,
    /// Sessions that a resigning leader named as its successor, which lets them overtake all
    /// waiters.
    successors: BTreeSet<SessionId>,
    /// The session of each election leader, by token.
    pub leaders: BTreeMap<u64, SessionId>,
}

impl LockStateOracle {
    pub fn may_end(&mut self, lock: &[u8], token: u64) {
        self.may_end.insert((lock.to_vec(), token));
    }

    pub fn record_successor(&mut self, session: SessionId) {
        self.successors.insert(session);
    }

    /// Records a reply that confirms a change in the number of permits.
    pub fn resized(&mut self, at: u64, from: u32, to: u32) {
        if from != to {
            self.reported.insert(at, (from, to));
        }
    }

    pub fn finish(&self) -> Result<(), String> {
        match self.reported.iter().find(|(at, sizes)| self.sizes.get(at) != Some(sizes)) {
            None => Ok(()),
            Some(reported) => Err(format!(
                "clients saw the permits change by {reported:?}, but the changes were {:?}",
                self.sizes
            )),
        }
    }

    /// A semaphore's permit count at revision `at`, given its current count. Only valid while
    /// permits granted since `at` are still held, which proves that the lock has existed
    /// throughout.
    fn permits_at(&self, at: u64, now: u32) -> u32 {
        self.sizes.range(at + 1..).next().map_or(now, |(_, (from, _))| *from)
    }

    fn record_resizes(&mut self, machine: &Machine, before: u64) -> Result<(), String> {
        for event in machine.lock_events(NS, PERMITS_LOCK) {
            let sizes =
                event.detail.strip_suffix(" permits").and_then(|text| text.split_once(" to "));
            if let Some((from, to)) = sizes.filter(|_| event.kind == LockEventKind::Resized)
                && let Ok(from) = from.parse()
                && let Ok(to) = to.parse()
            {
                self.sizes.insert(event.token.0, (from, to));
            }
        }

        let Some(info) = machine.lock(NS, PERMITS_LOCK) else { return Ok(()) };
        let granted: Vec<(u64, usize)> =
            info.holds.iter().map(|hold| (hold.holder.token.0, hold.slots.len())).collect();
        self.check_sizes(before, &granted, info.permits)
            .map_err(|reason| format!("{reason}: {info:?}"))
    }

    /// Checks the semaphore permits granted after a revision. `granted` lists each holder's token
    /// and permit count.
    fn check_sizes(&self, before: u64, granted: &[(u64, usize)], now: u32) -> Result<(), String> {
        for (token, _) in granted.iter().filter(|(token, _)| *token > before) {
            let given: usize = granted
                .iter()
                .filter(|(earlier, _)| earlier <= token)
                .map(|(_, count)| count)
                .sum();
            let permits = self.permits_at(*token, now);
            if given > permits as usize {
                return Err(format!("{given} of {permits} permits are given under {token}"));
            }
        }
        Ok(())
    }

    /// Checks the election, locks, instances and pools in the current state of a member.
    pub fn inspect(&mut self, machine: &Machine) -> Result<(), String> {
        let lives = |session: SessionId| machine.session(session).is_some();

        // All members must agree on which session leads under a token.
        if let Some(leader) = machine.lock(NS, ELECTION.as_bytes()).and_then(|lock| lock.holder) {
            let known = self.leaders.entry(leader.token.0).or_insert(leader.session);
            if *known != leader.session {
                return Err(format!(
                    "token {} is of leader {known} and of {}",
                    leader.token, leader.session
                ));
            }
        }

        // Members lag, so only a state beyond the newest one checked is compared with that one.
        let is_newest = machine.position().index.0 > self.at;
        if is_newest {
            let before = self.states.get(PERMITS_LOCK).map_or(0, |state| state.revision);
            self.record_resizes(machine, before)?;
            self.at = machine.position().index.0;
        }
        for name in LOCKS {
            let state = checked_lock_state(machine, name)?;
            state
                .check_alive(lives)
                .map_err(|reason| format!("{}: {reason}", name.escape_ascii()))?;
            if !is_newest {
                continue;
            }

            if let Some(before) = self.states.get(name) {
                let with_states = |reason| {
                    format!("{}: {reason}, before {before:?}, now {state:?}", name.escape_ascii())
                };
                self.check_order(name, before, &state).map_err(with_states)?;
                self.check_lock_delay(name, before, &state, lives).map_err(with_states)?;
            }
            self.states.insert(name, state);
        }

        for (id, instance, _) in machine.instances(NS, SERVICE) {
            if instance.spec.session != 0 && !lives(SessionId(instance.spec.session)) {
                return Err(format!("instance {id} is there without its session: {instance:?}"));
            }
        }
        for (name, pool) in machine.objects::<Pool>(NS, b"", None, 10) {
            check_pool(machine, &String::from_utf8_lossy(&name), pool)?;
        }
        Ok(())
    }

    /// Checks that no waiter was overtaken by a later arrival.
    fn check_order(&self, name: &[u8], before: &LockState, now: &LockState) -> Result<(), String> {
        // Tokens are revisions, so a hold with a higher token was granted between the two states. A
        // hold in its lock delay only reserves the lock for its former owner.
        let is_new =
            |hold: &&HoldInfo| hold.delay_until.is_none() && hold.holder.token.0 > before.revision;
        for new in now.holds.iter().filter(is_new) {
            // An owner that reclaims its lock, and a leader's chosen successor, may skip the queue.
            let Holder { session, owner, .. } = &new.holder;
            let reclaims = owner.starts_with(b"same")
                && before.holds.iter().any(|old| old.holder.owner == *owner);
            let is_successor = name == ELECTION.as_bytes() && self.successors.contains(session);
            if reclaims || is_successor {
                continue;
            }

            // A holder that was not yet in the queue arrived after all who were.
            let position = before
                .waiters
                .iter()
                .position(|waiter| waiter.session == *session && waiter.owner == *owner);
            let ahead = &before.waiters[..position.unwrap_or(before.waiters.len())];
            let is_passed = |waiter: &&WaiterInfo| {
                waiter.priority >= new.priority && now.waiters.contains(waiter)
            };
            if let Some(passed) = ahead.iter().find(is_passed) {
                return Err(format!("{new:?} was served before {passed:?}"));
            }
        }
        Ok(())
    }

    /// Checks that a lock stays reserved for its former owner for the whole lock delay.
    fn check_lock_delay(
        &self,
        name: &[u8],
        before: &LockState,
        now: &LockState,
        lives: impl Fn(SessionId) -> bool,
    ) -> Result<(), String> {
        // Owners named `same` may end a delay early, by reclaiming their lock.
        for old in before.holds.iter().filter(|old| !old.holder.owner.starts_with(b"same")) {
            let identity = |hold: &HoldInfo| {
                (hold.holder.token, hold.holder.session, hold.holder.owner.clone())
            };
            let current = now.holds.iter().find(|new| identity(new) == identity(old));
            let is_released = self.may_end.contains(&(name.to_vec(), old.holder.token.0));
            let is_over = |until: LogTime| until <= now.stamp || is_released;

            if let Some(until) = old.delay_until {
                // A delay that had begun must run to its end.
                if current.is_none() && !is_over(until) {
                    return Err(format!("{old:?} is not kept for its time"));
                }
            } else if !lives(old.holder.session) {
                // The session has ended since the earlier state, which must have begun a delay.
                let is_reserved = current.is_some_and(|new| new.delay_until.is_some());
                if !is_reserved && !is_over(before.stamp.plus(old.delay_ms)) {
                    return Err(format!("{old:?} was lost without its delay"));
                }
            }
        }
        Ok(())
    }
}

impl LockState {
    fn check_alive(&self, lives: impl Fn(SessionId) -> bool) -> Result<(), String> {
        if let Some(dead) =
            self.holds.iter().find(|hold| hold.delay_until.is_none() && !lives(hold.holder.session))
        {
            return Err(format!("{dead:?} has it and is dead"));
        }
        if let Some(dead) = self.waiters.iter().find(|waiter| !lives(waiter.session)) {
            return Err(format!("{dead:?} waits and is dead"));
        }
        if !self.waiters.is_sorted_by_key(|waiter| (-waiter.priority, waiter.since)) {
            return Err(format!("the queue is out of order: {:?}", self.waiters));
        }
        Ok(())
    }
}

/// Reads and checks a lock. A lock that does not exist has no holders or waiters.
fn checked_lock_state(machine: &Machine, name: &[u8]) -> Result<LockState, String> {
    let mut state = LockState {
        revision: machine.revision().0,
        stamp: machine.stamp(),
        holds: Vec::new(),
        waiters: Vec::new(),
    };
    if let Some(info) = machine.lock(NS, name) {
        check_lock(&info)
            .map_err(|reason| format!("lock {}: {reason}: {info:?}", name.escape_ascii()))?;
        state.holds = info.holds;
        state.waiters = info.waiters;
    }
    Ok(state)
}

/// Checks that the holders of a lock are compatible, and that its first waiter has to wait.
fn check_lock(info: &LockInfo) -> Result<(), String> {
    // A hold in its lock delay only reserves the lock, so it does not count as a holder here.
    let live = || info.holds.iter().filter(|hold| hold.delay_until.is_none());
    if live().any(|hold| hold.mode == HoldMode::Exclusive) && live().count() > 1 {
        return Err("a writer is not alone".to_owned());
    }

    // Each permit has one holder, and each holder has as many as it asked for.
    let slots: Vec<u32> = info.holds.iter().flat_map(|hold| hold.slots.iter().copied()).collect();
    let distinct: BTreeSet<u32> = slots.iter().copied().collect();
    if distinct.len() < slots.len() {
        return Err(format!("of {} permits {slots:?} are given", info.permits));
    }
    let complete = |hold: &HoldInfo| match hold.mode {
        HoldMode::Permits(permits) => hold.slots.len() == permits.count as usize,
        HoldMode::Exclusive | HoldMode::Shared => hold.slots.is_empty(),
    };
    if !info.holds.iter().all(complete) {
        return Err("a holder has other permits than it asked for".to_owned());
    }

    // Owners named `many` wait for several locks at once, so another lock may block them.
    let Some(first) = info.waiters.first().filter(|first| !first.owner.starts_with(b"many")) else {
        return Ok(());
    };
    let is_free = match first.mode {
        HoldMode::Exclusive => info.holds.is_empty(),
        HoldMode::Shared => info.holds.iter().all(|hold| hold.mode == HoldMode::Shared),
        HoldMode::Permits(permits) => slots.len() + permits.count as usize <= info.permits as usize,
    };
    if is_free { Err(format!("{first:?} waits for something that is free")) } else { Ok(()) }
}

/// Checks that a pool's holds (reservations) add up, and that no caller waits for units that are
/// free.
fn check_pool(machine: &Machine, name: &str, pool: &Pool) -> Result<(), String> {
    let mut held: Vec<v1::Hold> = machine.pool_holds(NS, name, 0).collect();
    held.retain(|hold| hold.state() == HoldState::Held);
    let sum: u64 = held.iter().map(|hold| hold.quantity).sum();
    if sum != pool.held || pool.held + pool.confirmed > pool.capacity {
        return Err(format!("pool {name} gives {sum}: {pool:?}"));
    }
    if let Some(hold) =
        held.iter().find(|h| h.session != 0 && machine.session(SessionId(h.session)).is_none())
    {
        return Err(format!("a hold of pool {name} is there without its session: {hold:?}"));
    }
    match machine.pool_waiters(NS, name).next() {
        Some(first) if first.quantity <= pool.available() => {
            Err(format!("{first:?} waits for what pool {name} has: {pool:?}"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hold(token: u64, mode: HoldMode, slots: &[u32]) -> HoldInfo {
        let holder = Holder {
            token: Revision(token),
            session: SessionId(token),
            owner: Box::default(),
            since: LogTime(0),
        };
        let priority = 0;
        let published = None;
        let slots = slots.to_vec();
        HoldInfo {
            holder,
            mode,
            slots,
            depth: 1,
            delay_ms: 0,
            min_hold_ms: 0,
            delay_until: None,
            priority,
            published,
        }
    }

    fn lock(holds: Vec<HoldInfo>, permits: u32, first: Option<HoldMode>) -> LockInfo {
        let waiter = |mode| WaiterInfo {
            session: SessionId(9),
            owner: Box::default(),
            since: LogTime(0),
            deadline: None,
            mode,
            priority: 0,
        };
        LockInfo {
            name: Box::default(),
            holder: None,
            newest: Revision(0),
            hold_count: holds.len() as u64,
            holds,
            permits,
            permits_free: 0,
            waiter_count: u64::from(first.is_some()),
            waiters: first.map(waiter).into_iter().collect(),
        }
    }

    #[test]
    fn an_invalid_lock_state_is_noticed() {
        let writes = HoldMode::Exclusive;
        let reads = HoldMode::Shared;
        let permit = |count| HoldMode::Permits(Permits { count, of: 3 });
        let is_right =
            |holds: Vec<HoldInfo>, permits, first| check_lock(&lock(holds, permits, first)).is_ok();
        assert!(is_right(vec![hold(1, reads, &[]), hold(2, reads, &[])], 0, Some(writes)));
        assert!(!is_right(vec![hold(1, reads, &[]), hold(2, writes, &[])], 0, None));
        assert!(
            !is_right(vec![hold(1, reads, &[])], 0, Some(reads)),
            "a reader waits beside readers"
        );
        assert!(is_right(vec![hold(1, permit(2), &[0, 2])], 3, Some(permit(2))));
        assert!(
            !is_right(vec![hold(1, permit(1), &[0]), hold(2, permit(1), &[0])], 3, None),
            "one slot, two holders"
        );
        assert!(!is_right(vec![hold(1, permit(2), &[0])], 3, None), "two were asked for");
        assert!(!is_right(vec![hold(1, permit(1), &[0])], 3, Some(permit(2))), "two are left");
    }

    #[test]
    fn more_holders_than_permits_at_the_grant_are_noticed() {
        let mut all = LockStateOracle::default();
        assert!(all.check_sizes(4, &[(5, 2), (7, 1)], 3).is_ok());
        assert!(all.check_sizes(4, &[(5, 2), (7, 1)], 2).is_err());
        all.sizes.insert(8, (3, 2));
        assert!(all.check_sizes(4, &[(5, 2), (7, 1)], 2).is_ok(), "there were three then");
        assert!(all.check_sizes(4, &[(5, 2), (9, 1)], 2).is_err(), "there were two then");
        all.resized(8, 3, 4);
        assert!(all.finish().is_err());
    }

    fn waiter(session: u64, since: u64, priority: i64) -> WaiterInfo {
        let session = SessionId(session);
        let since = LogTime(since);
        let owner = b"c1p0".as_slice().into();
        WaiterInfo { session, owner, since, deadline: None, mode: HoldMode::Exclusive, priority }
    }

    fn holding(session: u64, token: u64) -> HoldInfo {
        let session = SessionId(session);
        let token = Revision(token);
        let owner = b"c1p0".as_slice().into();
        HoldInfo {
            holder: Holder { token, session, owner, since: LogTime(0) },
            ..hold(0, HoldMode::Exclusive, &[])
        }
    }

    fn state(revision: u64, waiters: Vec<WaiterInfo>, holds: Vec<HoldInfo>) -> LockState {
        LockState { revision, stamp: LogTime(revision), waiters, holds }
    }

    #[test]
    fn an_overtaken_waiter_is_noticed() {
        let all = LockStateOracle::default();
        let before = state(10, vec![waiter(1, 3, 0), waiter(2, 4, 0)], vec![holding(7, 5)]);
        let served = |session, waiting| {
            all.check_order(b"rw", &before, &state(12, waiting, vec![holding(session, 12)]))
        };
        assert!(served(1, vec![waiter(2, 4, 0)]).is_ok());
        assert!(served(2, vec![waiter(1, 3, 0)]).is_err());
        assert!(served(2, vec![]).is_ok(), "the first waiter has left");
        assert!(served(8, vec![waiter(1, 3, 0)]).is_err(), "a newcomer");
        assert!(served(8, vec![waiter(1, 3, -1)]).is_ok(), "that is a different wait");
    }

    #[test]
    fn dead_sessions_and_misordered_queues_are_noticed() {
        let alive = |session: SessionId| session.0 < 5;
        assert!(state(1, vec![waiter(1, 3, 0)], vec![holding(2, 1)]).check_alive(alive).is_ok());
        assert!(state(1, vec![waiter(6, 3, 0)], vec![]).check_alive(alive).is_err());
        assert!(state(1, vec![], vec![holding(6, 1)]).check_alive(alive).is_err());
        assert!(
            state(1, vec![waiter(1, 3, 0), waiter(2, 2, 0)], vec![]).check_alive(alive).is_err()
        );
        assert!(
            state(1, vec![waiter(1, 3, 0), waiter(2, 2, 1)], vec![]).check_alive(alive).is_err()
        );
    }

    #[test]
    fn a_delay_that_is_cut_short_is_noticed() {
        let mut all = LockStateOracle::default();
        let dead = |_: SessionId| false;
        let lost = HoldInfo { delay_ms: 100, ..holding(1, 5) };
        let kept = HoldInfo { delay_until: Some(LogTime(110)), ..lost.clone() };
        let before = state(10, vec![], vec![lost]);
        assert!(all.check_lock_delay(b"rw", &before, &state(12, vec![], vec![]), dead).is_err());
        assert!(
            all.check_lock_delay(b"rw", &before, &state(12, vec![], vec![kept.clone()]), dead)
                .is_ok()
        );
        assert!(
            all.check_lock_delay(
                b"rw",
                &state(12, vec![], vec![kept.clone()]),
                &state(90, vec![], vec![]),
                dead
            )
            .is_err()
        );
        assert!(
            all.check_lock_delay(
                b"rw",
                &state(12, vec![], vec![kept]),
                &state(110, vec![], vec![]),
                dead
            )
            .is_ok()
        );
        all.may_end(b"rw", 5);
        assert!(
            all.check_lock_delay(b"rw", &before, &state(12, vec![], vec![]), dead).is_ok(),
            "it was released"
        );
    }
}
