//! A command with everything that it has started.

use std::fs;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tenure_platform::PLATFORM;

/// A process and its descendants, each after its parent.
pub(super) fn members(root: Pid) -> Vec<Pid> {
    let mut table = None;
    let mut members = vec![root];
    let mut next = 0;
    while let Some(&parent) = members.get(next) {
        members.extend(PLATFORM.children(parent).unwrap_or_else(|| {
            let table = table.get_or_insert_with(|| PLATFORM.processes().unwrap_or_default());
            let children = table.iter().filter(|process| process.parent == parent.as_raw_pid());
            children.map(|process| process.pid).collect()
        }));
        next += 1;
    }
    members
}

/// Sends a signal to the leader of a process group, and to all that it has started.
pub(super) fn signal(leader: Pid, signal: Signal) {
    // Stop them first, so that none sees another die, as if their machine had failed.
    let _ = kill_process_group(leader, Signal::STOP);
    let members = members(leader);
    for signal in [Signal::STOP, signal] {
        for &member in &members {
            let _ = kill_process(member, signal);
        }
    }
    let _ = kill_process_group(leader, signal);
}

/// Kills all descendants of this process. As their subreaper, it also finds the daemons.
pub(super) fn kill_descendants() {
    for signal in [Signal::STOP, Signal::STOP, Signal::KILL] {
        for &member in &members(rustix::process::getpid())[1..] {
            let _ = kill_process(member, signal);
        }
    }
}

/// Whether any thread wants a processor, or waits for a disk. Only Linux shows that.
pub(super) fn is_busy(root: Pid) -> bool {
    let threads = |pid: Pid| fs::read_dir(format!("/proc/{}/task", pid.as_raw_pid())).ok();
    let is_busy = |thread: fs::DirEntry| {
        // The state follows the name, which is in parentheses.
        let stat = fs::read(thread.path().join("stat")).unwrap_or_default();
        let after_name = stat.rsplit(|byte| *byte == b')').next().unwrap_or_default();
        matches!(after_name.get(1), Some(b'R' | b'D'))
    };
    members(root).into_iter().filter_map(threads).flatten().flatten().any(is_busy)
}

/// Whether one of the processes has the local end of this TCP connection.
pub(super) fn has_connection(root: Pid, own_port: u16, peer_port: u16) -> bool {
    let ends = [own_port, peer_port].map(|port| format!(":{port:04X}"));
    let tables = ["tcp", "tcp6"].map(|table| fs::read_to_string(format!("/proc/net/{table}")));
    let socket = tables.iter().flatten().flat_map(|table| table.lines()).find_map(|line| {
        let [_, own, peer, _, _, _, _, _, _, inode, ..] =
            Vec::from_iter(line.split_whitespace())[..]
        else {
            return None;
        };
        let is_match = own.ends_with(&ends[0]) && peer.ends_with(&ends[1]) && inode != "0";
        is_match.then(|| format!("socket:[{inode}]"))
    });
    let Some(socket) = socket else { return false };

    let descriptors = |pid: Pid| fs::read_dir(format!("/proc/{}/fd", pid.as_raw_pid())).ok();
    let mut descriptors = members(root).into_iter().filter_map(descriptors).flatten().flatten();
    descriptors.any(|it| fs::read_link(it.path()).is_ok_and(|file| file.as_os_str() == &*socket))
}
