//! A machine's whole state as text, to compare two that should be equal.
//!
//! The dump omits the log position (an empty entry changes it), and the progress of physical
//! compaction, which differs between members.

use std::fmt::Write as _;
use tenure_machine::{Change, Key, Machine, NamespaceId, SessionId, Space, Span};

const NS: NamespaceId = NamespaceId::DEFAULT;

/// Every key of the key space.
pub fn all_keys() -> Span {
    Span { start: Key::new(Space::Keys, NS, b""), end: Some(Key::end_of(Space::Keys, NS)) }
}

/// All changes of keys that were not compacted, without the earlier versions.
pub fn history(machine: &Machine) -> Vec<Change> {
    let slice = machine.changes(&all_keys(), machine.compacted().next(), usize::MAX);
    let changes = slice.expect("everything after the compacted revision can be read").changes;
    changes.into_iter().map(|change| Change { before: None, ..change }).collect()
}

/// Describes the state with one line for each item, so that equal states give equal texts.
pub fn dump(machine: &Machine) -> String {
    let mut text = String::new();
    let mut line = |l: std::fmt::Arguments<'_>| {
        // Writing to a string cannot fail.
        let _ = text.write_fmt(l);
        text.push('\n');
    };

    line(format_args!(
        "revision {} compacted {} stamp {}",
        machine.revision(),
        machine.compacted(),
        machine.stamp()
    ));
    line(format_args!(
        "version {} cluster {} issuer {:?}",
        machine.cluster_version(),
        machine.cluster(),
        machine.issuer()
    ));
    line(format_args!(
        "checksum {:016x} requests {}",
        machine.checksum(),
        machine.counts().requests
    ));

    let (records, _) = machine.range_slice(&all_keys(), machine.revision(), None, usize::MAX);
    for record in &records {
        line(format_args!("key {record:?} {:?}", record.meta()));
    }
    for Change { record, .. } in &history(machine) {
        line(format_args!("change {record:?} {:?}", record.meta()));
    }

    for session in machine.sessions(SessionId(0), usize::MAX) {
        line(format_args!(
            "{session:?} {:?}",
            machine.session_keys(session.id).collect::<Vec<_>>()
        ));
    }
    for lock in machine.locks(NS, b"", None, usize::MAX) {
        line(format_args!("{lock:?}"));
    }

    for (path, node) in machine.znodes_below("/") {
        line(format_args!("{path} {:?}", node.to_bytes()));
    }
    for pair in machine.consul_keys("") {
        line(format_args!("{pair:?}"));
    }
    for entry in machine.node_entries(None).filter(|entry| entry.node.agent.is_some()) {
        line(format_args!("{:?} {:?} {:?}", entry.node, entry.services, entry.checks));
    }
    text
}
