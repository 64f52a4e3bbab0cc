//! The rules for members whose histories have forked: each has applied entries that the other
//! lacks.
//!
//! A fork proves that acknowledged writes may be gone, and nothing can tell which side an operator
//! wants to keep. So no member gives up its files. The two sides refuse each other's connections:
//!
//! - The side with a majority keeps serving. It records the fork in the membership table, which
//!   raises an alarm until the other member is replaced, even if that member is switched off.
//! - The other side stays up without a leader, so that its state can be saved. It rejoins when an
//!   operator has accepted the loss in its directory, or had accepted it for a torn log before.
//!
//! `history.rs` detects a fork, and `docs/design/rejoining.md` has the reasons.

use super::cluster_view::ClusterView;
use crate::config::has_bug;
use crate::disk::{Disk, remove_if_exists};
use crate::effects::Alarm;
use crate::history::{Epoch, History};
use crate::identity::{FORK_ACCEPTED_FILE, FORKED_FILE, write_atomically};
use raft::eraftpb::{Entry, Message, MessageType};
use std::collections::{BTreeMap, BTreeSet};
use tenure_machine::{ForkState, MEMBERS_MAX, MemberId, MemberRecord, Op};

/// How long after its last attempt to connect a forked peer counts. Peers dial every second.
const FORKED_MS: u64 = 5_000;

pub(super) struct Forks {
    history: History,
    /// The names of the peers with another history, and when each last tried to connect.
    peers: BTreeMap<String, u64>,
    /// Whether the data directory may have a file that offers or accepts a loss.
    is_marked: bool,
    /// The voters whose writes an operator has given up, until the table records that.
    accepted: Vec<MemberId>,
}

impl Forks {
    pub(super) fn new(history: History, disk: &mut dyn Disk) -> Self {
        let is_marked = [FORKED_FILE, FORK_ACCEPTED_FILE].iter().any(|file| disk.len(file).is_ok());
        Self { history, peers: BTreeMap::new(), is_marked, accepted: Vec::new() }
    }

    pub(super) fn history(&self) -> &History {
        &self.history
    }

    pub(super) fn record_applied(&mut self, entry: &Entry) {
        self.history.record(entry);
    }

    /// Call this when a snapshot has replaced the state.
    pub(super) fn set_history(&mut self, history: History) {
        self.history = history;
    }

    /// Whether a peer that has applied these epochs, up to the entry `applied`, has forked.
    pub(super) fn has_forked(&self, view: ClusterView<'_>, epochs: &[Epoch], applied: u64) -> bool {
        self.history.differs_at(applied.min(view.machine().position().index.0), epochs)
            && !has_bug!(view.config(), IgnoreFork)
    }

    pub(super) fn record_peer(&mut self, name: &str, now: u64) {
        self.peers.retain(|_, at| now < *at + FORKED_MS);
        if (self.peers.len() as u64) < MEMBERS_MAX || self.peers.contains_key(name) {
            self.peers.insert(name.to_owned(), now);
        }
    }

    fn names(&self, now: u64) -> impl Iterator<Item = &str> {
        self.peers
            .iter()
            .filter(move |(_, at)| now < **at + FORKED_MS)
            .map(|(name, _)| name.as_str())
    }

    /// Whether the directory of this member may have the only copy of some writes.
    pub(super) fn is_open(&self, view: ClusterView<'_>, record: &MemberRecord) -> bool {
        record.fork == ForkState::Open
            || (record.fork == ForkState::None
                && self.names(view.now()).any(|name| *name == *record.name))
    }

    /// Gives up the writes that only these voters may have.
    pub(super) fn accept(&mut self, absent: Vec<MemberId>) {
        self.accepted = absent;
    }

    /// What the membership table does not record yet. It goes by names, because the forked member
    /// may have an id that this history has never seen.
    pub(super) fn changes_due(&mut self, view: ClusterView<'_>) -> Vec<Op> {
        let absent = || {
            view.machine()
                .members()
                .filter(|record| record.is_live() && !view.is_connected(record.id))
        };
        self.accepted.retain(|id| {
            absent().any(|record| record.id == *id && record.fork != ForkState::Accepted)
        });

        let accepted = self.accepted.iter().map(|id| (*id, ForkState::Accepted));
        let open =
            absent().filter(|record| record.fork == ForkState::None && self.is_open(view, record));
        accepted
            .chain(open.map(|record| (record.id, ForkState::Open)))
            .map(|(id, fork)| Op::MemberFork { id, fork })
            .collect()
    }

    /// The forked peers, if this member seems to be on the side without a majority.
    fn opponents(&self, view: ClusterView<'_>, has_majority: bool) -> Vec<String> {
        let is_recorded = |name: &&str| open_in_table(view).any(|open| open == *name);
        self.names(view.now())
            .filter(|name| !has_majority && !is_recorded(name))
            .map(str::to_owned)
            .collect()
    }

    /// Maintains the file with which an operator accepts the loss of this member's writes. Returns
    /// whether that has happened. After an error, the next call tries again.
    pub(super) fn poll_decision(
        &mut self,
        view: ClusterView<'_>,
        has_majority: bool,
        disk: &mut dyn Disk,
    ) -> bool {
        if has_majority && self.is_marked {
            let removal = remove_if_exists(disk, FORKED_FILE)
                .and_then(|()| remove_if_exists(disk, FORK_ACCEPTED_FILE));
            self.is_marked = removal.is_err();
        }
        if self.opponents(view, has_majority).is_empty() {
            return false;
        }

        if !self.is_marked {
            self.is_marked = write_atomically(disk, FORKED_FILE, &[]).is_ok();
        }
        disk.len(FORK_ACCEPTED_FILE).is_ok()
    }

    pub(super) fn alarms(&self, view: ClusterView<'_>, has_majority: bool) -> Vec<Alarm> {
        let others = self.opponents(view, has_majority);
        if !others.is_empty() {
            return vec![Alarm::OwnFork { others, data_dir: view.config().data_dir.clone() }];
        }

        let is_replaced = |name: &&str| {
            view.machine()
                .members()
                .filter(|record| record.is_live() && *record.name == **name)
                .count()
                > 1
        };
        let names: BTreeSet<&str> = open_in_table(view)
            .filter(|name| !is_replaced(name))
            .chain(self.names(view.now()))
            .collect();
        names.into_iter().map(|name| Alarm::Fork { member: name.to_owned() }).collect()
    }
}

fn open_in_table(view: ClusterView<'_>) -> impl Iterator<Item = &str> {
    view.machine()
        .members()
        .filter(|record| record.is_live() && record.fork == ForkState::Open)
        .map(|record| &*record.name)
}

/// Whether a message may reach the Raft library. This member helps to elect no log that lacks an
/// entry which a connected voter has applied. Such a log wins only if a majority has forgotten that
/// entry, so this prevents a fork when all members return at once.
pub(super) fn admit(view: ClusterView<'_>, message: &Message) -> bool {
    let end = match message.get_msg_type() {
        MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => {
            (message.log_term, message.index)
        }
        MessageType::MsgRequestPreVoteResponse if !message.reject => {
            let (index, term) = view.raft().store().last();
            (term, index)
        }
        _ => return true,
    };
    let mut voters =
        view.links().iter().filter(|(id, _)| view.is_voter(*id) && view.is_connected(*id));
    voters.all(|(_, link)| link.hello().applied <= end)
}
