//! ZooKeeper watches on a znode, its children or its subtree.
//!
//! ZooKeeper clients watch nearly everything that they read, so there are millions of these
//! watches, and most of them fire once. Each takes eight bytes, in a list for its path. A watcher
//! has at most one entry in that list, so it gets one event for a change, however many of its
//! watches match.
//!
//! When a watcher leaves, its entries stay until they fire or a sweep finds them. A sweep begins
//! when a quarter of all memory here is wasted, and runs in slices.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use tenure_machine::{
    AclEntry, Change, Object, Revision, Stored as _, WatchedValue, Znode, ZnodeChangeKind, kind_of,
};

/// Kinds of watches, as bits.
pub type WatchKinds = u8;
/// Fires once, when the znode is created, changed or deleted.
pub const DATA: WatchKinds = 1;
/// Fires once, when a child is created or deleted, or the znode itself is deleted.
pub const CHILDREN: WatchKinds = 2;
/// Fires for the events of both [`DATA`] and [`CHILDREN`], and stays registered.
pub const PERSISTENT: WatchKinds = 4;
/// Like [`DATA`] for the znode and all its descendants, and stays registered.
pub const RECURSIVE: WatchKinds = 8;

/// The memory charged for a watch entry, including spare capacity in its list.
const ENTRY_BYTES: usize = 16;
/// The memory charged for a list, excluding its path and its entries.
const LIST_BYTES: usize = 96;
/// The number of watch entries that a sweep (the cleanup after removed watchers) scans in one step.
const SWEEP_ENTRIES: usize = 20_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    Created,
    Deleted,
    DataChanged,
    ChildrenChanged,
}

#[derive(Debug)]
pub struct ZnodeEvent {
    pub kind: EventKind,
    pub path: Box<str>,
    pub revision: Revision,
    /// The znode's ACL, which decides which watchers may receive the event.
    pub acl: Vec<AclEntry>,
}

/// Watcher ids, each with a flag that is true if the watch is persistent.
type Watchers = Vec<(u64, bool)>;

/// A watcher id, packed with the watch kinds in the lowest byte.
#[derive(Clone, Copy)]
struct WatchEntry(u64);

impl WatchEntry {
    fn new(watcher: u64, kinds: WatchKinds) -> Self {
        Self(watcher << 8 | u64::from(kinds))
    }

    fn watcher(self) -> u64 {
        self.0 >> 8
    }

    fn kinds(self) -> WatchKinds {
        self.0 as WatchKinds
    }
}

#[derive(Default)]
pub(crate) struct ZnodeWatches {
    /// The watch entries of each path. Each list is ordered by watcher, and never empty.
    lists: BTreeMap<Box<str>, Vec<WatchEntry>>,
    costs: Costs,
    /// Set by the first recursive watch. Until then, a change need not check the znode's ancestors.
    has_recursive: bool,
    /// The path at which the running cleanup sweep resumes.
    sweep_from: Option<Box<str>>,
}

/// The memory that each watcher's watches use. A list's overhead is charged to its first watcher.
#[derive(Default)]
struct Costs {
    by_watcher: HashMap<u64, Cost>,
    /// The total cost of all current watchers.
    used: Cost,
    /// The bytes still used by the entries of removed watchers, until a sweep frees them.
    wasted: usize,
}

#[derive(Clone, Copy, Default)]
struct Cost {
    entries: usize,
    bytes: usize,
}

impl Costs {
    fn add(&mut self, watcher: u64, entries: isize, bytes: isize) {
        let sum = |count: usize, more| {
            count.checked_add_signed(more).expect("only what was added is removed")
        };
        let Some(cost) = self.by_watcher.get_mut(&watcher) else {
            self.wasted = sum(self.wasted, bytes);
            return;
        };
        for cost in [cost, &mut self.used] {
            *cost = Cost { entries: sum(cost.entries, entries), bytes: sum(cost.bytes, bytes) };
        }
    }

    fn add_entries(&mut self, watcher: u64, count: isize) {
        self.add(watcher, count, count * ENTRY_BYTES as isize);
    }
}

impl ZnodeWatches {
    /// The watches of one watcher. An id must not be used again after [`Self::remove_watcher`].
    pub(crate) fn of(&mut self, id: u64) -> ZnodeWatcher<'_> {
        self.costs.by_watcher.entry(id).or_default();
        ZnodeWatcher { all: self, id }
    }

    /// The total number of watch entries: one for each watcher and path.
    pub(crate) fn len(&self) -> u64 {
        self.costs.used.entries as u64
    }

    /// Ends all watches of a watcher.
    pub(crate) fn remove_watcher(&mut self, id: u64) {
        let Costs { by_watcher, used, wasted } = &mut self.costs;
        let Cost { entries, bytes } = by_watcher.remove(&id).unwrap_or_default();
        *used = Cost { entries: used.entries - entries, bytes: used.bytes - bytes };
        *wasted += bytes;
    }

    /// Returns a change's znode event and its watchers, if there are any, and removes their
    /// one-shot watches. The list may include watchers that have been removed. The entries that
    /// were visited are subtracted from `visits_left`.
    pub(crate) fn fire(
        &mut self,
        change: &Change,
        visits_left: &mut usize,
    ) -> Option<(Arc<ZnodeEvent>, Watchers)> {
        if kind_of(change.record.key()) != Some(Znode::KIND) {
            return None;
        }
        // Skip the first byte of the record's name, which encodes the kind of object.
        let path = std::str::from_utf8(&change.record.name()[1..]).ok()?;
        if !self.has_recursive && !self.lists.contains_key(path) {
            return None;
        }
        let event = event_of(change, path)?;
        let watchers = self.watchers_of(path, event.kind, visits_left);
        (!watchers.is_empty()).then(|| (Arc::new(event), watchers))
    }

    /// Finds the watchers of an event at `path`, each with whether its watch is persistent, and
    /// removes the one-shot watches that fire. Each match counts against `visits_left`, which
    /// limits the work of one iteration of the driver.
    fn watchers_of(&mut self, path: &str, kind: EventKind, visits_left: &mut usize) -> Watchers {
        // The kinds of watches that this event triggers.
        let (once, persistent) = match kind {
            EventKind::Created | EventKind::DataChanged => (DATA, PERSISTENT | RECURSIVE),
            EventKind::Deleted => (DATA | CHILDREN, PERSISTENT | RECURSIVE),
            EventKind::ChildrenChanged => (CHILDREN, PERSISTENT),
        };

        // Fire the watches on the path itself. Each entry keeps the kinds that the closure returns.
        let mut watchers = Vec::new();
        self.retain(path, |entry| {
            if entry.kinds() & (once | persistent) != 0 {
                let is_persistent = entry.kinds() & persistent != 0;
                watchers.push((entry.watcher(), is_persistent));
            }
            entry.kinds() & !once
        });

        // Recursive watches on the ancestors fire too.
        if self.has_recursive && persistent & RECURSIVE != 0 {
            let ancestors = path.match_indices('/').map(|(end, _)| &path[..end.max(1)]);
            if *visits_left == 0 {
                // At the limit, the dispatcher removes persistent watchers. `retain` purges the
                // entries of removed watchers, so that later changes do not visit them again.
                for ancestor in ancestors.clone() {
                    self.retain(ancestor, WatchEntry::kinds);
                }
            }
            let entries = ancestors.filter_map(|ancestor| self.lists.get(ancestor)).flatten();
            let recursive = entries.filter(|entry| entry.kinds() & RECURSIVE != 0);
            watchers.extend(recursive.map(|entry| (entry.watcher(), true)));
        }
        *visits_left = visits_left.saturating_sub(watchers.len());

        // A watcher that matches at several paths gets one event. Its persistent entry wins.
        if self.has_recursive {
            watchers.sort_by_key(|&(watcher, is_persistent)| (watcher, !is_persistent));
            watchers.dedup_by_key(|(watcher, _)| *watcher);
        }
        watchers
    }

    /// Runs one short step of the sweep that frees the entries of removed watchers. Returns true if
    /// more work remains.
    pub(crate) fn sweep(&mut self) -> bool {
        let is_due = self.costs.wasted > self.costs.used.bytes / 3;
        let Some(mut from) = self.sweep_from.take().or_else(|| is_due.then(Box::default)) else {
            return false;
        };
        let mut scanned = 0;
        while scanned < SWEEP_ENTRIES {
            let Some((path, list)) =
                self.lists.range::<str, _>((Bound::Included(&*from), Bound::Unbounded)).next()
            else {
                return false;
            };
            // Count the lookup of a list as 20 scanned entries, because it takes about as long.
            scanned += 20 + list.len();
            let path = path.clone();
            self.retain(&path, WatchEntry::kinds);
            from = format!("{path}\0").into();
        }
        self.sweep_from = Some(from);
        true
    }

    /// Sets the watch kinds of each entry of `path` to the result of `keep`. Removes entries
    /// without any kinds, and entries of removed watchers.
    fn retain(&mut self, path: &str, mut keep: impl FnMut(WatchEntry) -> WatchKinds) {
        self.edit(path, |list, costs| {
            list.retain_mut(|entry| {
                let watcher = entry.watcher();
                let kinds = if costs.by_watcher.contains_key(&watcher) { keep(*entry) } else { 0 };
                *entry = WatchEntry::new(watcher, kinds);
                if kinds == 0 {
                    costs.add_entries(watcher, -1);
                }
                kinds != 0
            });
            list.shrink_to(2 * list.len());
        });
    }

    /// Edits a path's watch list, if it exists, and charges the list's overhead to whichever
    /// watcher is now first.
    fn edit<T>(
        &mut self,
        path: &str,
        edit: impl FnOnce(&mut Vec<WatchEntry>, &mut Costs) -> T,
    ) -> Option<T> {
        let list = self.lists.get_mut(path)?;
        let first = |list: &[WatchEntry]| list.first().map(|entry| entry.watcher());
        let before = first(list);
        let result = edit(list, &mut self.costs);
        let after = first(list);

        if before != after {
            let bytes = (LIST_BYTES + path.len()) as isize;
            if let Some(watcher) = before {
                self.costs.add(watcher, 0, -bytes);
            }
            if let Some(watcher) = after {
                self.costs.add(watcher, 0, bytes);
            }
        }
        if after.is_none() {
            self.lists.remove(path);
        }
        Some(result)
    }
}

/// The watches of one watcher.
pub struct ZnodeWatcher<'a> {
    all: &'a mut ZnodeWatches,
    id: u64,
}

impl ZnodeWatcher<'_> {
    pub fn add(&mut self, path: &str, kinds: WatchKinds) {
        self.all.has_recursive |= kinds & RECURSIVE != 0;
        if self.change(path, |known| known | kinds).is_none() {
            self.all.lists.insert(path.into(), Vec::with_capacity(1));
            self.change(path, |_| kinds);
        }
    }

    /// Removes watches of these kinds. Returns the kinds that the watcher had on this path before.
    pub fn remove(&mut self, path: &str, kinds: WatchKinds) -> WatchKinds {
        self.change(path, |known| known & !kinds).unwrap_or(0)
    }

    /// The memory that this watcher's watches use.
    pub fn bytes(&self) -> usize {
        self.all.costs.by_watcher.get(&self.id).map_or(0, |cost| cost.bytes)
    }

    /// Updates this watcher's kinds on a path. Returns the previous kinds, or `None` if the path
    /// has no list.
    fn change(
        &mut self,
        path: &str,
        change: impl FnOnce(WatchKinds) -> WatchKinds,
    ) -> Option<WatchKinds> {
        let id = self.id;
        self.all.edit(path, |list, costs| {
            let position = list.binary_search_by_key(&id, |entry| entry.watcher());
            let before = position.map_or(0, |at| list[at].kinds());
            let after = change(before);
            match (position, after) {
                (Ok(at), 0) => drop(list.remove(at)),
                (Ok(at), _) => list[at] = WatchEntry::new(id, after),
                (Err(_), 0) => {}
                (Err(at), _) => list.insert(at, WatchEntry::new(id, after)),
            }
            costs.add_entries(id, isize::from(after != 0) - isize::from(before != 0));
            before
        })
    }
}

/// The event for a znode change. `None` for an ACL change, which has no event.
fn event_of(change: &Change, path: &str) -> Option<ZnodeEvent> {
    let is_deleted = change.record.is_tombstone();
    let record = if is_deleted { change.before.as_ref()? } else { &change.record };
    let WatchedValue::Object(Object::Znode(node)) = WatchedValue::of(record)? else { return None };
    let kind = match node.last_change {
        _ if is_deleted => EventKind::Deleted,
        ZnodeChangeKind::Created => EventKind::Created,
        ZnodeChangeKind::Data => EventKind::DataChanged,
        ZnodeChangeKind::Children => EventKind::ChildrenChanged,
        ZnodeChangeKind::Acl => return None,
    };
    let acl = Arc::unwrap_or_clone(node).acl;
    Some(ZnodeEvent { kind, path: path.into(), revision: change.record.mod_revision(), acl })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watcher_gets_one_event_for_a_change() {
        let mut all = ZnodeWatches::default();
        all.of(1).add("/a/b", DATA | CHILDREN);
        all.of(2).add("/a/b", DATA);
        all.of(2).add("/a", RECURSIVE);
        all.of(2).add("/", RECURSIVE);
        all.of(3).add("/a/b", PERSISTENT);
        all.of(4).add("/a/bc", RECURSIVE);
        assert_eq!(
            all.watchers_of("/a/b", EventKind::DataChanged, &mut { usize::MAX }),
            [(1, false), (2, true), (3, true)]
        );
        assert_eq!(
            all.watchers_of("/a/b", EventKind::DataChanged, &mut { usize::MAX }),
            [(2, true), (3, true)]
        );
        assert_eq!(all.of(2).remove("/a/b", 0), 0, "its one-shot watch has fired, too");
        assert_eq!(
            all.watchers_of("/a/b", EventKind::ChildrenChanged, &mut { usize::MAX }),
            [(1, false), (3, true)]
        );
        assert_eq!(all.watchers_of("/a/b/c", EventKind::Created, &mut { usize::MAX }), [(2, true)]);
        assert_eq!((all.len(), all.of(1).bytes()), (4, 0));
    }

    /// If some bytes were not charged, two connections could alternate to fill the memory with
    /// watches.
    #[test]
    fn every_byte_is_charged_to_a_watcher_and_eventually_freed() {
        let mut all = ZnodeWatches::default();
        let paths = 5_000;
        for id in [2, 1, 3] {
            (0..paths).for_each(|n| all.of(id).add(&format!("/{n:04}"), DATA));
        }
        let with_lists = paths * (ENTRY_BYTES + LIST_BYTES + 5);
        assert_eq!([1, 2].map(|id| all.of(id).bytes()), [with_lists, paths * ENTRY_BYTES]);
        all.remove_watcher(1);
        assert!(all.sweep(), "a sweep takes several slices");
        while all.sweep() {}
        assert_eq!((all.of(2).bytes(), all.costs.wasted), (with_lists, 0));
        all.remove_watcher(2);
        all.remove_watcher(3);
        while all.sweep() {}
        assert!(all.lists.is_empty() && all.len() == 0 && all.costs.wasted == 0);
    }

    #[test]
    fn nested_watches_use_up_the_visits_and_are_then_removed_at_once() {
        let mut watches = ZnodeWatches::default();
        let mut visits_left = 5;
        ["/", "/a", "/a/b"].iter().for_each(|path| watches.of(1).add(path, RECURSIVE));
        for left in [2, 0] {
            assert_eq!(
                watches.watchers_of("/a/b/c", EventKind::Created, &mut visits_left),
                [(1, true)]
            );
            assert_eq!(visits_left, left);
        }
        watches.remove_watcher(1);
        assert!(
            watches.watchers_of("/a/b/c", EventKind::Created, &mut visits_left).is_empty()
                && watches.lists.is_empty()
        );
    }
}
