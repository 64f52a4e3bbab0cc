//! Finds the processes that a command has started.
//!
//! On Linux, they are the descendants of a subreaper. On macOS, an orphan loses its connection to
//! the command, so [`ProcessTracker`] also follows process groups, and remembers what it has found.
//! A process escapes if it leaves its group and loses its parent between two scans.

use std::collections::{HashMap, HashSet};

use rustix::process::{Pid, test_kill_process_group};
use tenure_platform::{PLATFORM, Process};

/// All descendants of `root`, excluding the processes in `except` and their descendants.
pub(super) fn descendants(root: Pid, except: &[Pid]) -> Vec<Process> {
    // A walk can miss the orphans of a process that exits meanwhile, so two must agree.
    let first = walk_children(root, except);
    first
        .filter(|first| walk_children(root, except).as_ref() == Some(first))
        .unwrap_or_else(|| search_all_processes(root, except))
}

/// Finds the descendants at a cost that does not depend on the machine's other processes.
fn walk_children(root: Pid, except: &[Pid]) -> Option<Vec<Process>> {
    let mut found = Vec::new();
    let mut parents = vec![root];
    while let Some(parent) = parents.pop() {
        for child in PLATFORM.children(parent)?.into_iter().filter(|it| !except.contains(it)) {
            found.push(PLATFORM.process(child)?);
            parents.push(child);
        }
    }
    Some(found)
}

fn search_all_processes(root: Pid, except: &[Pid]) -> Vec<Process> {
    let mut children: HashMap<i32, Vec<Process>> = HashMap::new();
    for process in PLATFORM.processes().unwrap_or_default() {
        children.entry(process.parent).or_default().push(process);
    }

    let mut found = Vec::new();
    let mut parents = vec![root];
    while let Some(parent) = parents.pop() {
        let mut more = children.remove(&parent.as_raw_pid()).unwrap_or_default();
        more.retain(|child| !except.contains(&child.pid));
        parents.extend(more.iter().map(|child| child.pid));
        found.append(&mut more);
    }
    found
}

pub(super) fn parent_of(pid: Pid) -> Option<Pid> {
    Pid::from_raw(PLATFORM.process(pid)?.parent)
}

/// The processes of a command, on a system without subreapers.
pub(super) struct ProcessTracker {
    /// The command's process group, until it is empty and its id can be reused.
    group: Option<Pid>,
    known: Vec<Process>,
}

impl ProcessTracker {
    /// Returns `None` if the system has subreapers: use [`descendants`] there.
    pub(super) fn if_needed(group: Option<Pid>) -> Option<Self> {
        (!PLATFORM.has_subreapers()).then_some(Self { group, known: Vec::new() })
    }

    /// Returns the running processes, or none if the process table cannot be read right now.
    pub(super) fn scan(&mut self) -> Vec<Process> {
        let Ok(all) = PLATFORM.processes() else {
            self.group = self.group.filter(|&group| test_kill_process_group(group).is_ok());
            return Vec::new();
        };
        self.update(all);
        self.known.clone()
    }

    /// Whether all processes had ended at the last scan.
    pub(super) fn is_empty(&self) -> bool {
        self.group.is_none() && self.known.is_empty()
    }

    fn update(&mut self, mut all: Vec<Process>) {
        // Forget what has ended. The start time distinguishes a process from a later one with its
        // id.
        self.group = self
            .group
            .filter(|group| all.iter().any(|process| process.group == group.as_raw_pid()));
        let is_known = |process: &mut Process| {
            self.known.iter().any(|old| old.pid == process.pid && old.started == process.started)
        };
        self.known = all.extract_if(.., is_known).collect();

        // Add children and members of groups, until no more are found.
        loop {
            // Follow only the groups that these processes lead. A nested keeper briefly joins the
            // terminal's foreground group, which does not belong to the command.
            let ids: HashSet<i32> = self
                .known
                .iter()
                .map(|process| process.pid)
                .chain(self.group)
                .map(Pid::as_raw_pid)
                .collect();
            let count = self.known.len();
            self.known.extend(all.extract_if(.., |process| {
                ids.contains(&process.parent) || ids.contains(&process.group)
            }));
            if self.known.len() == count {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Scans a table of pid, parent, group and start time.
    fn scan(tracker: &mut ProcessTracker, table: &[(i32, i32, i32, &str)]) -> Vec<i32> {
        let process = |&(pid, parent, group, started): &(i32, i32, i32, &str)| Process {
            pid: Pid::from_raw(pid).unwrap(),
            parent,
            group,
            session: String::new(),
            started: started.to_owned(),
        };
        tracker.update(table.iter().map(process).collect());
        tracker.known.iter().map(|process| process.pid.as_raw_pid()).collect()
    }

    #[test]
    fn orphans_are_remembered_and_reused_ids_are_left_alone() {
        let mut tracker = ProcessTracker { group: Pid::from_raw(10), known: Vec::new() };
        let shell = (5, 1, 5, "a");
        let command = (10, 9, 10, "a");
        let orphan = (11, 1, 10, "a");
        let leader = (12, 10, 12, "a");
        let in_group_of_shell = (13, 10, 5, "a");
        let orphan_of_leader = (14, 1, 12, "a");
        let all = [shell, command, orphan, leader, in_group_of_shell, orphan_of_leader];
        assert_eq!(scan(&mut tracker, &all), [10, 11, 12, 13, 14]);
        assert_eq!(scan(&mut tracker, &[shell, orphan_of_leader, (15, 14, 15, "b")]), [14, 15]);
        assert!(!tracker.is_empty());
        assert!(scan(&mut tracker, &[shell, (10, 5, 10, "c"), (14, 5, 14, "c")]).is_empty());
        assert!(tracker.is_empty());
    }
}
