//! The message types of the `raft` crate (nine structs and four enums), with the accessors that it
//! calls.
//!
//! The order of the fields and the numbers of the enums are the encoding: they never change, and a
//! new field needs a new version.

use crate::wire::{self, Field};
use bytes::Bytes;
use protobuf::{Message as Encoded, ProtobufError};

/// Defines an enum whose variants are encoded as fixed numbers.
macro_rules! numbered {
    ($(#[$doc:meta])* $name:ident { $($variant:ident = $number:literal),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub enum $name {
            #[default]
            $($variant = $number),+
        }

        impl Field for $name {
            fn size(&self) -> usize {
                (*self as u64).size()
            }

            fn put(&self, out: &mut Vec<u8>) {
                (*self as u64).put(out);
            }

            fn take(from: &mut &[u8]) -> Option<Self> {
                match u64::take(from)? {
                    $($number => Some(Self::$variant),)+
                    _ => None,
                }
            }
        }
    };
}

/// Defines a field's getter and setter. Numbers are returned by value. Other types are returned by
/// reference, and also get `mut_` and `take_` accessors.
macro_rules! accessors {
    (copy $name:ident: $type:ty, $get:ident $set:ident) => {
        pub fn $get(&self) -> $type {
            self.$name
        }

        pub fn $set(&mut self, value: $type) {
            self.$name = value;
        }
    };
    (own $name:ident: $type:ty, $get:ident $set:ident $borrow:ident $take:ident) => {
        pub fn $get(&self) -> &$type {
            &self.$name
        }

        pub fn $set(&mut self, value: $type) {
            self.$name = value;
        }

        pub fn $borrow(&mut self) -> &mut $type {
            &mut self.$name
        }

        pub fn $take(&mut self) -> $type {
            std::mem::take(&mut self.$name)
        }
    };
}

/// Defines a message struct with its accessors, and its encoding both as a nested field and as a
/// top-level value.
macro_rules! message {
    ($(#[$doc:meta])* $name:ident { $($kind:ident $field:ident: $type:ty, $($accessor:ident)+;)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq)]
        pub struct $name {
            $(pub $field: $type),+
        }

        impl $name {
            $(accessors!($kind $field: $type, $($accessor)+);)+
        }

        impl Field for $name {
            fn size(&self) -> usize {
                0 $(+ self.$field.size())+
            }

            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)+
            }

            fn take(from: &mut &[u8]) -> Option<Self> {
                Some(Self { $($field: Field::take(from)?),+ })
            }
        }

        impl Encoded for $name {
            fn compute_size(&self) -> u32 {
                u32::try_from(1 + self.size()).unwrap_or(u32::MAX)
            }

            fn write_to_bytes(&self) -> Result<Vec<u8>, ProtobufError> {
                Ok(wire::write(self))
            }

            fn merge_from_bytes(&mut self, bytes: &[u8]) -> Result<(), ProtobufError> {
                *self = wire::read(bytes).ok_or(ProtobufError)?;
                Ok(())
            }
        }
    };
}

numbered!(EntryType { EntryNormal = 0, EntryConfChange = 1, EntryConfChangeV2 = 2 });

numbered!(MessageType {
    MsgHup = 0,
    MsgBeat = 1,
    MsgPropose = 2,
    MsgAppend = 3,
    MsgAppendResponse = 4,
    MsgRequestVote = 5,
    MsgRequestVoteResponse = 6,
    MsgSnapshot = 7,
    MsgHeartbeat = 8,
    MsgHeartbeatResponse = 9,
    MsgUnreachable = 10,
    MsgSnapStatus = 11,
    MsgCheckQuorum = 12,
    MsgTransferLeader = 13,
    MsgTimeoutNow = 14,
    MsgReadIndex = 15,
    MsgReadIndexResp = 16,
    MsgRequestPreVote = 17,
    MsgRequestPreVoteResponse = 18,
});

numbered!(ConfChangeType { AddNode = 0, RemoveNode = 1, AddLearnerNode = 2 });

numbered!(
    /// How a joint configuration is entered, if at all, and left.
    ConfChangeTransition { Auto = 0, Implicit = 1, Explicit = 2 }
);

message!(Entry {
    copy entry_type: EntryType, get_entry_type set_entry_type;
    copy term: u64, get_term set_term;
    copy index: u64, get_index set_index;
    own data: Bytes, get_data set_data mut_data take_data;
    own context: Bytes, get_context set_context mut_context take_context;
});

message!(ConfState {
    own voters: Vec<u64>, get_voters set_voters mut_voters take_voters;
    own learners: Vec<u64>, get_learners set_learners mut_learners take_learners;
    own voters_outgoing: Vec<u64>, get_voters_outgoing set_voters_outgoing mut_voters_outgoing take_voters_outgoing;
    own learners_next: Vec<u64>, get_learners_next set_learners_next mut_learners_next take_learners_next;
    copy auto_leave: bool, get_auto_leave set_auto_leave;
});

message!(SnapshotMetadata {
    own conf_state: ConfState, get_conf_state set_conf_state mut_conf_state take_conf_state;
    copy index: u64, get_index set_index;
    copy term: u64, get_term set_term;
});

message!(Snapshot {
    own data: Bytes, get_data set_data mut_data take_data;
    own metadata: SnapshotMetadata, get_metadata set_metadata mut_metadata take_metadata;
});

impl Snapshot {
    /// Whether this snapshot covers no entry, which `raft` uses to mean "no snapshot".
    pub fn is_empty(&self) -> bool {
        self.metadata.index == 0
    }
}

message!(HardState {
    copy term: u64, get_term set_term;
    copy vote: u64, get_vote set_vote;
    copy commit: u64, get_commit set_commit;
});

message!(Message {
    copy msg_type: MessageType, get_msg_type set_msg_type;
    copy to: u64, get_to set_to;
    copy from: u64, get_from set_from;
    copy term: u64, get_term set_term;
    copy log_term: u64, get_log_term set_log_term;
    copy index: u64, get_index set_index;
    own entries: Vec<Entry>, get_entries set_entries mut_entries take_entries;
    copy commit: u64, get_commit set_commit;
    copy commit_term: u64, get_commit_term set_commit_term;
    own snapshot: Snapshot, get_snapshot set_snapshot mut_snapshot take_snapshot;
    copy request_snapshot: u64, get_request_snapshot set_request_snapshot;
    copy reject: bool, get_reject set_reject;
    copy reject_hint: u64, get_reject_hint set_reject_hint;
    own context: Bytes, get_context set_context mut_context take_context;
    copy deprecated_priority: u64, get_deprecated_priority set_deprecated_priority;
    copy priority: i64, get_priority set_priority;
});

message!(ConfChangeSingle {
    copy change_type: ConfChangeType, get_change_type set_change_type;
    copy node_id: u64, get_node_id set_node_id;
});

message!(
    /// The version 1 configuration change, which adds or removes a single node.
    ConfChange {
        copy change_type: ConfChangeType, get_change_type set_change_type;
        copy node_id: u64, get_node_id set_node_id;
        own context: Bytes, get_context set_context mut_context take_context;
        copy id: u64, get_id set_id;
    }
);

message!(ConfChangeV2 {
    copy transition: ConfChangeTransition, get_transition set_transition;
    own changes: Vec<ConfChangeSingle>, get_changes set_changes mut_changes take_changes;
    own context: Bytes, get_context set_context mut_context take_context;
});

#[cfg(test)]
mod tests {
    use super::*;

    fn entry() -> Entry {
        Entry {
            entry_type: EntryType::EntryConfChangeV2,
            term: 3,
            index: 300,
            data: Bytes::from_static(b"data"),
            context: Bytes::from_static(b"\xff"),
        }
    }

    fn conf_state() -> ConfState {
        ConfState {
            voters: vec![1, 2],
            learners: vec![3],
            voters_outgoing: vec![4],
            learners_next: vec![5],
            auto_leave: true,
        }
    }

    fn message() -> Message {
        Message {
            msg_type: MessageType::MsgAppend,
            to: 1,
            from: 2,
            term: 3,
            log_term: 4,
            index: 5,
            entries: vec![entry(), Entry::default()],
            commit: 6,
            commit_term: 7,
            snapshot: Snapshot {
                data: Bytes::from_static(b"s"),
                metadata: SnapshotMetadata { conf_state: conf_state(), index: 8, term: 9 },
            },
            request_snapshot: 10,
            reject: true,
            reject_hint: 11,
            context: Bytes::from_static(b"c"),
            deprecated_priority: 12,
            priority: -1,
        }
    }

    /// Checks that a value encodes to its golden bytes and decodes again, and that no truncated
    /// encoding is accepted.
    fn check<T: Encoded + Default + PartialEq + std::fmt::Debug>(value: &T, golden: &str) {
        let bytes = value.write_to_bytes().unwrap();
        assert_eq!(bytes.iter().map(|b| format!("{b:02x}")).collect::<String>(), golden);
        assert_eq!(value.compute_size() as usize, bytes.len());
        let mut back = T::default();
        back.merge_from_bytes(&bytes).unwrap();
        assert_eq!(&back, value);
        for cut in 1..bytes.len() {
            assert_eq!(
                T::default().merge_from_bytes(&bytes[..cut]),
                Err(ProtobufError),
                "cut at {cut}"
            );
        }
        let longer = [&bytes[..], &[0]].concat();
        assert_eq!(T::default().merge_from_bytes(&longer), Err(ProtobufError));
    }

    #[test]
    fn golden_bytes_and_round_trips() {
        check(&entry(), "010203ac02046461746101ff");
        check(&conf_state(), "0102010201030104010501");
        check(&HardState { term: 1, vote: 2, commit: u64::MAX }, "010102ffffffffffffffffff01");
        check(&message(), "010301020304050202 03ac02046461746101ff 0000000000 0607 0173 02010201030104010501 0809 0a 01 0b 0163 0c ffffffffffffffffff01".replace(' ', "").as_str());
        let single = ConfChangeSingle { change_type: ConfChangeType::AddLearnerNode, node_id: 9 };
        check(&single, "010209");
        check(
            &ConfChange {
                change_type: ConfChangeType::RemoveNode,
                node_id: 9,
                context: Bytes::from_static(b"x"),
                id: 7,
            },
            "010109017807",
        );
        let v2 = ConfChangeV2 {
            transition: ConfChangeTransition::Explicit,
            changes: vec![single],
            context: Bytes::new(),
        };
        check(&v2, "010201020900");
    }

    #[test]
    fn invalid_bytes_are_refused() {
        let unknown_version = &[2][..];
        let unknown_type = &[1, 3];
        // A length field that far exceeds the remaining input must not allocate memory.
        let wrong_length = &[1, 0, 0, 0, 0xff, 0xff, 0xff, 0xff, 0x0f];
        let too_large = &[1, 0, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 2, 0, 0, 0];
        for bytes in [unknown_version, unknown_type, wrong_length, too_large] {
            assert_eq!(Entry::default().merge_from_bytes(bytes), Err(ProtobufError), "{bytes:?}");
        }
        let mut leave = ConfChangeV2::default();
        leave.merge_from_bytes(&[]).unwrap();
        assert!(leave.leave_joint());
    }
}
