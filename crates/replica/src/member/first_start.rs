//! The rules for an initial member whose log is empty.
//!
//! Such a member cannot know whether this is the cluster's first start, or its directory was wiped.
//! Two wiped members of three would found a second cluster. Only the third can prevent that, by
//! refusing their directories. So a member with an empty log takes part in an election only after
//! *all* initial members have accepted it.
//!
//! To follow the leader of an existing cluster, it needs fewer: enough members with data that one
//! of them would know of an earlier directory. `docs/design/0010-rejoining.md` has the argument.

use super::Member;
use super::links::Link;
use crate::disk::Disk;
use crate::effects::Alarm;
use raft::eraftpb::{Message, MessageType};
use tenure_machine::MemberId;

/// How long after its start a member waits for the others before it names them.
const PATIENCE_MS: u64 = 1_500;

/// Whether a connected peer accepts this member. A peer that has dialled may still refuse the
/// `Hello` that it got back, unless it has no log and therefore knows no directory.
fn has_accepted(link: &Link) -> bool {
    link.log_end == (0, 0) || link.stats.is_some()
}

impl<D: Disk> Member<D> {
    /// Whether this member has never stored an entry or a snapshot.
    pub fn is_empty(&self) -> bool {
        self.raft.store().last_index() == 0
    }

    fn is_first_start(&self) -> bool {
        self.is_empty() && self.raft.conf().voters.len() > 1 && !self.config.bootstrap_with_majority
    }

    /// The initial members that have not accepted this one.
    fn absent_founders(&self) -> impl Iterator<Item = MemberId> {
        let others = self.raft.conf().voters.iter().map(|id| MemberId(*id)).filter(|id| *id != self.config.member);
        others.filter(|id| !self.links.connected.get(id).is_some_and(has_accepted))
    }

    /// Whether a message may reach the Raft library, which assumes that no directory is ever wiped.
    pub(super) fn admit_at_first_start(&self, message: &Message) -> bool {
        if !self.is_first_start() {
            return true;
        }
        let is_complete = self.absent_founders().next().is_none();
        let links = || self.links.connected.values();
        let may_elect = |end| is_complete && links().all(|link| link.log_end <= end);
        match message.get_msg_type() {
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => {
                may_elect((message.log_term, message.index))
            }
            // These two are the only ways to become a candidate.
            MessageType::MsgRequestPreVoteResponse | MessageType::MsgTimeoutNow => message.reject || may_elect((0, 0)),
            _ => {
                // An initial member may have rejoined under another id.
                let has_data = |name: &String| {
                    let ids = self.links.reported_addresses.iter().filter(|(_, reported)| reported.0 == *name);
                    ids.filter_map(|(id, _)| self.links.connected.get(id)?.stats.as_ref()).any(|it| it.last_index > 0)
                };
                let with_data = self.config.peers.iter().filter(|(_, name, _)| has_data(name));
                is_complete || with_data.count() >= self.raft.conf().voters.len().div_ceil(2)
            }
        }
    }

    pub(super) fn first_start_alarm(&self) -> Option<Alarm> {
        if !self.is_first_start() || self.clock.elapsed < PATIENCE_MS {
            return None;
        }
        let mut absent: Vec<_> = self.absent_founders().map(|id| self.name_of(id)).collect();
        absent.sort();
        (!absent.is_empty()).then_some(Alarm::FirstStart { absent })
    }
}
