//! Deadlock detection: finds out whether the owner of a new wait would be waiting for itself.
//!
//! An owner waits for the holders of a lock and for the waiters ahead of it in the queue. Before a
//! new wait begins, the search follows these waits. If they lead back to the new waiter, there is a
//! cycle. It follows owners, not sessions, because an owner can have several sessions.
//!
//! A wait for permits is only stuck if too few of them can become free. If holders of permits wait
//! for one another, a second search decides: see [`KnotSearch`].
//!
//! # Costs
//!
//! The search is skipped if no other owner can be waiting for the new waiter. If thousands of
//! waiters wait for one lock and nothing else, it examines only one or two of them (see
//! `Waits::ahead`). At a cost of [`EDGES_MAX`] it gives up, and the wait begins. All members give
//! up at the same point.
//!
//! # Limits
//!
//! The search assumes that an owner that is not waiting eventually releases its locks. It does not
//! find a deadlock that involves anything but locks, that spans several namespaces, or in which an
//! owner waits and holds under different names. Such waits end at their deadlines.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write as _;

use crate::entry::reply::{Holder, Rejection};
use crate::entry::rule_error::{RuleError, RuleErrorCode, text};
use crate::state::Machine;
use crate::tables::locks::{HoldMode, Lock, OwnerKey, Permits};
use crate::tables::schema::ObjectKey;
use crate::tables::waits::{Acquire, WaiterNumber};
use crate::types::*;

/// The maximum cost of one search. Examining a holder costs 1; following it costs [`FOLLOW_COST`].
const EDGES_MAX: usize = 100_000;
const FOLLOW_COST: usize = 10;
/// The maximum total cost of the searches in one log entry, so that the entry does not delay other
/// requests for long.
const EDGES_OF_ENTRY_MAX: usize = 500_000;
/// The longest chain of owners: the search is recursive.
const DEPTH_MAX: usize = 200;

/// How many of an owner's locks are examined to find out whether another owner waits for it.
const HELD_EXAMINED_MAX: usize = 32;

/// One wait of a cycle.
#[derive(Clone, Debug)]
pub(crate) struct CycleStep {
    pub(crate) owner: OwnerKey,
    pub(crate) lock: ObjectKey,
    /// The waiter's number, or `None` for the new wait, which is not queued yet.
    pub(crate) waiter: Option<WaiterNumber>,
    pub(crate) rank: i64,
    /// The owner that this wait is blocked by.
    blocker: OwnerKey,
    /// The token under which the blocker holds the lock; zero if it is only ahead in the queue.
    token: Revision,
    /// The time at which the blocker acquired the lock or began to wait for it.
    pub(crate) since: LogTime,
}

pub(crate) enum SearchResult {
    Nothing,
    Cycle(Vec<CycleStep>),
    /// The search became too expensive.
    GaveUp,
}

struct ChainSearch<'a> {
    m: &'a Machine,
    target: OwnerKey,
    /// The acquire request that is about to wait. Its owner is the target of the search.
    want: &'a Acquire,
    edges: usize,
    edges_max: usize,
    depth: usize,
    gave_up: bool,
    /// Set if some holders of semaphore permits wait for the new waiter, but too few for a
    /// deadlock.
    is_partial: bool,
    steps: Vec<CycleStep>,
    /// For each examined owner, whether it waits for the owner of the new wait. An owner counts as
    /// not waiting while it is being examined.
    owners: BTreeMap<OwnerKey, bool>,
    locks: BTreeMap<ObjectKey, Examined>,
}

/// How much of a lock the search has examined, so that it examines nothing twice.
struct Examined {
    /// A position in the lock's wait queue.
    waiters_up_to: (i64, WaiterNumber),
    holders: bool,
}

impl Default for Examined {
    fn default() -> Self {
        Self { waiters_up_to: (i64::MIN, 0), holders: false }
    }
}

/// One wait as the search sees it.
#[derive(Clone, Copy)]
struct PendingWait<'a> {
    owner: &'a OwnerKey,
    waiter: Option<WaiterNumber>,
    position: (i64, WaiterNumber),
}

impl Machine {
    /// Searches for a chain of waits that leads from this one back to its owner.
    pub(crate) fn find_deadlock(&mut self, want: &Acquire) -> SearchResult {
        let index = self.position.index;
        if self.deadlock_search_cost.0 != index {
            self.deadlock_search_cost = (index, 0);
        }
        let (found, edges) = self.search(
            want,
            EDGES_OF_ENTRY_MAX.saturating_sub(self.deadlock_search_cost.1).min(EDGES_MAX),
        );
        self.deadlock_search_cost.1 += edges;
        found
    }

    /// Whether another owner may be waiting for this owner, now or once this wait has begun. There
    /// are no false negatives. Always returns `true` for an owner of very many locks.
    fn may_be_waited_for(&self, want: &Acquire) -> bool {
        let held = self.locks.locks_of_owner(&want.items[0].0, &want.owner, want.session);
        let is_wanted = |lock: &ObjectKey| want.items.iter().any(|(key, _)| key == lock);
        held.enumerate()
            .any(|(n, lock)| n == HELD_EXAMINED_MAX || is_wanted(lock) || self.waits.len(lock) > 0)
    }

    /// Searches for a deadlock that waiting for `want` would cause. Also returns the cost of the
    /// search, in edges of the graph of who waits for whom.
    fn search(&self, want: &Acquire, edges_max: usize) -> (SearchResult, usize) {
        // There is no cycle unless someone can be waiting for this owner: because it holds a lock,
        // already waits in a queue, or gets ahead in one queue while it waits in another.
        let may_block_others = self.may_be_waited_for(want);
        let overtakes = want.items.len() > 1
            && want.items.iter().any(|(key, _)| self.waits.has_waiter_behind(key, want.rank));
        if !may_block_others && !overtakes && !self.waits.may_wait(&want.owner, want.session) {
            return (SearchResult::Nothing, 0);
        }

        let owner = want.owner_key();
        let mut chain = ChainSearch {
            m: self,
            target: owner.clone(),
            want,
            edges: 0,
            edges_max,
            depth: 0,
            gave_up: false,
            is_partial: false,
            steps: Vec::new(),
            owners: BTreeMap::new(),
            locks: BTreeMap::new(),
        };
        let new_wait =
            PendingWait { owner: &owner, waiter: None, position: (want.rank, WaiterNumber::MAX) };
        if chain.is_stuck(new_wait, &want.items) {
            return (SearchResult::Cycle(chain.steps), chain.edges);
        }
        if chain.gave_up {
            return (SearchResult::GaveUp, chain.edges);
        }
        if !chain.is_partial {
            return (SearchResult::Nothing, chain.edges);
        }

        // Some holders of permits are stuck (`is_partial`), though too few for a deadlock. The
        // chain search treats an owner that it is still examining as not waiting, so it may have
        // missed others. The knot search decides.
        let mut knot = KnotSearch::new(self, owner, want, edges_max);
        let result = knot.find();
        (result, chain.edges + knot.edges)
    }
}

impl ChainSearch<'_> {
    /// Whether a wait is deadlocked. It needs all of its locks, so one lock that never becomes free
    /// is enough.
    fn is_stuck(&mut self, waits: PendingWait<'_>, items: &[(ObjectKey, HoldMode)]) -> bool {
        items.iter().any(|(key, mode)| {
            self.is_stuck_ahead(waits, key) || self.is_stuck_at_holders(waits, key, *mode)
        })
    }

    /// Follows the waiters that are ahead in the queue.
    fn is_stuck_ahead(&mut self, waits: PendingWait<'_>, key: &ObjectKey) -> bool {
        let m = self.m;
        let examined = self.locks.entry(key.clone()).or_default();
        let from = examined.waiters_up_to;
        examined.waiters_up_to = from.max(waits.position);

        let max = self.edges_max / FOLLOW_COST;
        for (_, ahead) in m.waits.ahead(key, from, waits.position, &self.target, max) {
            let blocker = ahead.owner_key();
            // An owner does not wait for its own earlier wait for more permits.
            if !self.count(FOLLOW_COST) || blocker == *waits.owner {
                continue;
            }
            if self.follow(waits, key, blocker, Revision(0), ahead.since) {
                return true;
            }
        }
        self.is_passed_by_target(waits, key)
    }

    /// Whether an existing wait would be blocked by the new wait, which is queued ahead of waiters
    /// with a lower priority.
    fn is_passed_by_target(&mut self, waits: PendingWait<'_>, key: &ObjectKey) -> bool {
        let is_passed = waits.waiter.is_some()
            && self.want.rank < waits.position.0
            && self.want.items.iter().any(|(wanted, _)| wanted == key);
        if !is_passed || !self.count(FOLLOW_COST) {
            return false;
        }
        self.follow(waits, key, self.target.clone(), Revision(0), self.m.stamp)
    }

    /// Whether a holder of the lock waits, directly or not, for the owner of the new wait. False
    /// once `count` reports that the search has become too expensive.
    fn is_stuck_at_holders(
        &mut self,
        waits: PendingWait<'_>,
        key: &ObjectKey,
        mode: HoldMode,
    ) -> bool {
        let m = self.m;
        if let HoldMode::Permits(permits) = mode {
            return self.is_stuck_at_permits(waits, key, permits);
        }

        let examined = self.locks.entry(key.clone()).or_default();
        if examined.holders {
            return false;
        }
        let Some(lock) = m.locks.get(key) else { return false };

        // Readers do not wait for readers. A writer still may, so the holders stay unexamined.
        if mode == HoldMode::Shared
            && let Lock::Wide(wide) = lock
            && wide.live().next().is_some_and(|hold| hold.mode == HoldMode::Shared)
        {
            return false;
        }
        examined.holders = true;

        for holder in lock.holders() {
            if !self.count(1) {
                return false;
            }
            if !self.is_worth_following(holder) || !self.count(FOLLOW_COST) {
                continue;
            }
            let blocker = OwnerKey::new(&holder.owner, holder.session);
            if self.follow(waits, key, blocker, holder.token, holder.since) {
                return true;
            }
        }
        false
    }

    /// Whether a wait for permits is stuck: too few can become free, because their holders wait,
    /// directly or not, for the owner of the new wait. If so, adds one such cycle to `steps`. False
    /// once `count` reports that the search has become too expensive.
    fn is_stuck_at_permits(
        &mut self,
        waits: PendingWait<'_>,
        key: &ObjectKey,
        permits: Permits,
    ) -> bool {
        let m = self.m;
        let Some(wide) = m.locks.wide(key) else { return false };

        // Count the permits whose holders are stuck, and keep the first such cycle for the error.
        let mut stuck = 0;
        let mut cycle = None;
        for hold in wide.live() {
            if !self.count(1) {
                return false;
            }
            if !self.is_worth_following(&hold.holder) {
                continue;
            }
            if !self.count(FOLLOW_COST) {
                return false;
            }

            let base = self.steps.len();
            if self.follow(waits, key, hold.owner_key(), hold.holder.token, hold.holder.since) {
                stuck += hold.slots.len() as u64;
                let steps = self.steps.split_off(base);
                cycle.get_or_insert(steps);
            }
        }

        let can_become_free = u64::from(wide.shape.permits).saturating_sub(stuck);
        if can_become_free >= u64::from(permits.count) {
            // With some holders stuck, a second search must confirm this: see `KnotSearch`.
            self.is_partial |= stuck > 0;
            return false;
        }
        self.steps.extend(cycle.unwrap_or_default());
        true
    }

    /// Follows one edge of the wait-for graph, and records it if it leads to the owner of the new
    /// wait.
    fn follow(
        &mut self,
        waits: PendingWait<'_>,
        key: &ObjectKey,
        blocker: OwnerKey,
        token: Revision,
        since: LogTime,
    ) -> bool {
        self.steps.push(CycleStep {
            owner: waits.owner.clone(),
            lock: key.clone(),
            waiter: waits.waiter,
            rank: waits.position.0,
            blocker: blocker.clone(),
            token,
            since,
        });
        let leads = self.waits_for_target(&blocker);
        if !leads {
            self.steps.pop();
        }
        leads
    }

    /// Whether an owner waits for the owner of the new wait, directly or transitively.
    fn waits_for_target(&mut self, owner: &OwnerKey) -> bool {
        if *owner == self.target {
            return true;
        }
        if let Some(known) = self.owners.get(owner) {
            return *known;
        }
        self.owners.insert(owner.clone(), false);
        if self.depth >= DEPTH_MAX {
            self.gave_up = true;
            return false;
        }
        self.depth += 1;
        let m = self.m;
        let leads = m.waits.of_owner(self.want.namespace(), owner).into_iter().any(|number| {
            let Some(waiter) = m.waits.get(number) else { return false };
            let waits =
                PendingWait { owner, waiter: Some(number), position: (waiter.rank, number) };
            self.is_stuck(waits, &waiter.lock_items())
        });
        self.depth -= 1;
        self.owners.insert(owner.clone(), leads);
        leads
    }

    /// Whether the search must follow a holder: it owns the new wait, or may itself be waiting.
    fn is_worth_following(&self, holder: &Holder) -> bool {
        self.target.is(holder) || self.m.waits.may_wait(&holder.owner, holder.session)
    }

    /// Adds to the search cost. Returns whether the search is still within its budget.
    fn count(&mut self, cost: usize) -> bool {
        self.edges += cost;
        self.gave_up |= self.edges > self.edges_max;
        !self.gave_up
    }
}

/// The search for a deadlock among holders of semaphore permits. [`ChainSearch`] follows one holder
/// at a time, so it cannot see that several are stuck together. This search begins with all owners
/// that the new wait depends on, and removes the owners that can continue. The rest would wait
/// forever.
struct KnotSearch<'a> {
    m: &'a Machine,
    target: OwnerKey,
    want: &'a Acquire,
    edges: usize,
    edges_max: usize,
    /// The waiting owners that the new wait depends on. Owners that can continue were removed.
    waiting: BTreeMap<OwnerKey, Vec<WaiterNumber>>,
}

/// A holder or a waiter that a wait depends on.
struct Blocker {
    owner: OwnerKey,
    token: Revision,
    since: LogTime,
    /// The number of permits that the blocker holds. `None` if the wait cannot end while this
    /// blocker remains.
    permits: Option<u64>,
}

/// A wait for one lock.
struct LockWait {
    owner: OwnerKey,
    waiter: Option<WaiterNumber>,
    position: (i64, WaiterNumber),
    key: ObjectKey,
    mode: HoldMode,
}

impl<'a> KnotSearch<'a> {
    fn new(m: &'a Machine, target: OwnerKey, want: &'a Acquire, edges_max: usize) -> Self {
        Self { m, target, want, edges: 0, edges_max, waiting: BTreeMap::new() }
    }

    fn find(&mut self) -> SearchResult {
        self.collect();
        let target = self.target.clone();
        while self.is_stuck(&target) {
            let owners: Vec<OwnerKey> = self.waiting.keys().cloned().collect();
            let free: Vec<OwnerKey> =
                owners.into_iter().filter(|owner| !self.is_stuck(owner)).collect();
            if self.gave_up() {
                return SearchResult::GaveUp;
            }
            if free.is_empty() {
                let cycle = self.cycle();
                return if self.gave_up() {
                    SearchResult::GaveUp
                } else {
                    cycle.map_or(SearchResult::Nothing, SearchResult::Cycle)
                };
            }
            free.iter().for_each(|owner| drop(self.waiting.remove(owner)));
        }
        if self.gave_up() { SearchResult::GaveUp } else { SearchResult::Nothing }
    }

    fn gave_up(&self) -> bool {
        self.edges > self.edges_max
    }

    /// Collects all waiting owners that the new wait depends on, directly or transitively.
    fn collect(&mut self) {
        let mut left = vec![self.target.clone()];
        while let Some(owner) = left.pop() {
            for open in self.open(&owner) {
                for Blocker { owner: blocker, .. } in self.blockers(&open) {
                    if self.is_remaining(&blocker) {
                        continue;
                    }
                    let waits = self.m.waits.of_owner(self.want.namespace(), &blocker);
                    if !waits.is_empty() {
                        self.waiting.insert(blocker.clone(), waits);
                        left.push(blocker);
                    }
                }
            }
        }
    }

    /// The lock waits of an owner. For the owner of the new wait, returns only that wait.
    fn open(&self, owner: &OwnerKey) -> Vec<LockWait> {
        let open = |waiter, position, items: Vec<(ObjectKey, HoldMode)>| {
            let owner = owner.clone();
            items.into_iter().map(move |(key, mode)| LockWait {
                owner: owner.clone(),
                waiter,
                position,
                key,
                mode,
            })
        };
        if *owner == self.target {
            return open(None, (self.want.rank, WaiterNumber::MAX), self.want.items.clone())
                .collect();
        }
        let numbers = self.waiting.get(owner).into_iter().flatten();
        let waits = numbers.filter_map(|number| Some((*number, self.m.waits.get(*number)?)));
        waits.flat_map(|(number, w)| open(Some(number), (w.rank, number), w.lock_items())).collect()
    }

    /// The holders and earlier waiters that block a wait. Empty if the search has become too
    /// expensive.
    fn blockers(&mut self, open: &LockWait) -> Vec<Blocker> {
        let m = self.m;
        let mut all = Vec::new();

        // The waiters ahead in the queue are served first. They have no token yet.
        let max = self.edges_max / FOLLOW_COST;
        let queue_front = (i64::MIN, 0);
        for (_, ahead) in m.waits.ahead(&open.key, queue_front, open.position, &self.target, max) {
            self.edges += FOLLOW_COST;
            if self.gave_up() {
                return Vec::new();
            }
            let owner = ahead.owner_key();
            // An owner does not wait for its own earlier wait for more permits.
            if owner != open.owner {
                all.push(Blocker { owner, token: Revision(0), since: ahead.since, permits: None });
            }
        }

        // So is the new wait, which is not queued yet, if it has a higher priority.
        let (rank, _) = open.position;
        let is_passed = open.waiter.is_some() && self.want.rank < rank;
        if is_passed && self.want.items.iter().any(|(key, _)| *key == open.key) {
            all.push(Blocker {
                owner: self.target.clone(),
                token: Revision(0),
                since: m.stamp,
                permits: None,
            });
        }

        let held_by = |owner, holder: &Holder, permits| Blocker {
            owner,
            token: holder.token,
            since: holder.since,
            permits,
        };
        match m.locks.get(&open.key) {
            None => {}
            Some(Lock::Plain(plain)) => {
                let owner = OwnerKey::new(&plain.holder.owner, plain.holder.session);
                all.push(held_by(owner, &plain.holder, None));
            }
            Some(Lock::Wide(wide)) => {
                let is_permits = matches!(open.mode, HoldMode::Permits(_));
                // Readers do not wait for readers.
                let live = wide
                    .live()
                    .filter(|hold| (open.mode, hold.mode) != (HoldMode::Shared, HoldMode::Shared));
                for hold in live {
                    self.edges += FOLLOW_COST;
                    let permits = is_permits.then_some(hold.slots.len() as u64);
                    all.push(held_by(hold.owner_key(), &hold.holder, permits));
                }
            }
        }
        if self.gave_up() { Vec::new() } else { all }
    }

    fn is_remaining(&self, owner: &OwnerKey) -> bool {
        *owner == self.target || self.waiting.contains_key(owner)
    }

    /// The blockers of a wait that may still be stuck. Empty if the wait can be granted without
    /// them.
    fn remaining_blockers(&mut self, open: &LockWait) -> Vec<Blocker> {
        let mut left = self.blockers(open);
        left.retain(|blocker| self.is_remaining(&blocker.owner));
        if let HoldMode::Permits(permits) = open.mode
            && left.iter().all(|blocker| blocker.permits.is_some())
        {
            let all = self.m.locks.wide(&open.key).map_or(0, |wide| u64::from(wide.shape.permits));
            let stuck: u64 = left.iter().filter_map(|blocker| blocker.permits).sum();
            if all.saturating_sub(stuck) >= u64::from(permits.count) {
                left.clear();
            }
        }
        left
    }

    fn is_stuck(&mut self, owner: &OwnerKey) -> bool {
        self.open(owner).iter().any(|open| !self.remaining_blockers(open).is_empty())
    }

    /// The shortest cycle in the wait-for graph through the owner of the new wait.
    fn cycle(&mut self) -> Option<Vec<CycleStep>> {
        let mut came_by: BTreeMap<OwnerKey, CycleStep> = BTreeMap::new();
        let mut left = VecDeque::from([self.target.clone()]);
        while let Some(owner) = left.pop_front() {
            for open in self.open(&owner) {
                for Blocker { owner: blocker, token, since, .. } in self.remaining_blockers(&open) {
                    let LockWait { owner, waiter, position, key, .. } = &open;
                    let step = CycleStep {
                        owner: owner.clone(),
                        lock: key.clone(),
                        waiter: *waiter,
                        rank: position.0,
                        blocker: blocker.clone(),
                        token,
                        since,
                    };
                    if blocker == self.target {
                        return Some(path_to(step, came_by));
                    }
                    if !came_by.contains_key(&blocker) {
                        came_by.insert(blocker.clone(), step);
                        left.push_back(blocker);
                    }
                }
            }
        }
        None
    }
}

/// The path in the wait-for graph from the owner of the new wait up to and including the step
/// `last`.
fn path_to(last: CycleStep, mut came_by: BTreeMap<OwnerKey, CycleStep>) -> Vec<CycleStep> {
    let mut steps = VecDeque::from([last]);
    while let Some(step) = steps.front().and_then(|step| came_by.remove(&step.owner)) {
        steps.push_front(step);
    }
    steps.into()
}

/// The maximum number of waits that the error message names. The fact `cycle` contains all of them.
const NAMED_MAX: usize = 8;

/// The error for a wait that would close a cycle of `count` steps. It only names the `visible`
/// steps.
pub(crate) fn deadlock_error(lock: &ObjectKey, visible: &[&CycleStep], count: usize) -> Rejection {
    let name = text(lock.name());
    let mut reason = format!("waiting for lock `{name}` would never end: ");
    for (n, step) in visible.iter().take(NAMED_MAX).enumerate() {
        let comma = if n > 0 { ", " } else { "" };
        let owner = owner_name(&step.owner);
        let lock = text(step.lock.name());
        let blocker = owner_name(&step.blocker);

        // Writing to a string cannot fail.
        let _ = match step.token {
            Revision(0) => write!(reason, "{comma}{owner} waits for `{lock}` behind {blocker}"),
            token => write!(
                reason,
                "{comma}{owner} waits for `{lock}`, held by {blocker} under token {token}"
            ),
        };
    }

    let named = visible.len().min(NAMED_MAX);
    if count > named {
        let _ = write!(reason, ", and {} more", count - named);
    }
    let refusal = RuleError::new(RuleErrorCode::Deadlock, reason).fact("name", name);
    refusal.fact("owners", count).fact("cycle", as_json(visible)).into()
}

/// The cycle as a JSON list. Each step has the waiting owner, the lock, the blocker, the blocker's
/// token, and the log time since which it has blocked.
fn as_json(cycle: &[&CycleStep]) -> String {
    let mut text = String::from("[");
    for step in cycle {
        let comma = if text.len() > 1 { "," } else { "" };
        let _ = write!(
            text,
            "{comma}{{\"owner\":\"{}\",\"waits_for\":\"{}\",\"{}\":\"{}\",\
             \"token\":\"{}\",\"since_ms\":\"{}\"}}",
            owner_name(&step.owner),
            escaped(step.lock.name()),
            if step.token.0 == 0 { "behind" } else { "held_by" },
            owner_name(&step.blocker),
            step.token,
            step.since.0,
        );
    }
    text.push(']');
    text
}

fn owner_name(owner: &OwnerKey) -> String {
    match owner {
        OwnerKey::Named(name) => escaped(name),
        OwnerKey::Session(id) => format!("session {id}"),
    }
}

/// Escapes a text for use in a JSON string.
fn escaped(bytes: &[u8]) -> String {
    let mut text = String::new();
    for c in String::from_utf8_lossy(bytes).chars() {
        match c {
            '"' | '\\' => text.extend(['\\', c]),
            c if c.is_control() => {
                let _ = write!(text, "\\u{:04x}", u32::from(c));
            }
            c => text.push(c),
        }
    }
    text
}
