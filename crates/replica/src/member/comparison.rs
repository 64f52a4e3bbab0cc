//! Compares the states of the members, so that a member whose state differs is taken out alone.
//!
//! Equal logs give equal states, unless a memory chip fails or `apply` has a nondeterministic bug.
//! The leader is as likely to be affected as any other member, so its checksum is one vote and not
//! a verdict, and no checksum enters the log.
//!
//! # Rounds
//!
//! Every second, the leader adds its applied index and its checksum to the stats that it sends.
//! Every other member adds its own checksum at the same index, once it has applied that entry. So
//! each member sees the checksums of all, and judges by itself:
//!
//! - A majority of the voters has this member's checksum: all is well.
//! - A majority has another one: this member is outvoted. It stops, which also ends its leadership,
//!   and marks its directory as unusable (`rejoin.rs`). The majority is a quorum, and continues.
//! - Voters differ, and no checksum has a majority: a stalemate. All stay up, because any state
//!   may be the right one. Writes are refused until an absent voter returns and breaks the tie, or
//!   an operator chooses a state (`votes.rs`).
//!
//! A voter that reports no checksum is absent, and disagrees with no one. A member that cannot hear
//! the whole majority is still outvoted, because each peer reports how far a majority has confirmed
//! its checksum.
//!
//! A snapshot would give a wrong state a second vote. So it is sent only after a round that covers
//! it has ended without a disagreement.
//!
//! # Limits
//!
//! The checksum covers every change, not the bytes in memory. A flipped bit is found when it first
//! affects a change, and reads return it until then. Between that change and the end of the next
//! round, the member still serves.

use super::timers::Timer;
use super::votes::{Round, Votes, is_voter, majority};
use super::{Member, SendFn};
use crate::disk::Disk;
use crate::effects::Alarm;
use crate::fault::Fault;
use crate::health::ProblemKind;
use crate::identity::{self, DIVERGED_FILE};
use std::collections::BTreeSet;
use tenure_machine::{Index, MemberId, Txn};

/// How long a round waits for connected voters that have not reported their checksum.
const ROUND_MS: u64 = 2_000;

impl<D: Disk> Member<D> {
    /// Takes part in the current round, and judges the rounds if `is_due` or something has changed.
    /// Fails if this member is outvoted.
    pub(super) fn compare_states(&mut self, is_due: bool, send: &mut SendFn<'_>) -> Result<(), Fault> {
        self.join_rounds();
        let has_news = std::mem::take(&mut self.comparison.has_news);
        if !(has_news || is_due) || !self.raft.is_configured(self.config.member) {
            return Ok(());
        }
        let Some(reason) = self.end_round() else { return Ok(()) };
        // The others need this member's checksum to report why it has left.
        self.timers.make_urgent(Timer::SendStats);
        self.send_stats();
        self.outbox.send(send);
        // If the file cannot be written, the first round after a restart has the same result.
        let _ = identity::write_atomically(&mut self.disk, DIVERGED_FILE, reason.as_bytes());
        Err(Fault::Diverged { reason })
    }

    /// Begins a round as the leader, or joins the leader's rounds whose entries are applied here.
    fn join_rounds(&mut self) {
        let (now, applied) = (self.clock.elapsed, self.machine.position().index.0);
        let begins = self.lead.is_some() && self.timers.fire_if_due(Timer::CompareStates, now);
        let leader = self.raft.leader().and_then(|id| self.links.connected.get(&id)?.stats.as_ref());
        let of_leader = leader.into_iter().flat_map(|stats| &stats.checksums).map(|(index, _)| *index);
        for index in of_leader.chain(begins.then_some(applied)) {
            if self.comparison.is_new(index)
                && let Some(checksum) = self.machine.checksum_at(Index(index))
            {
                self.comparison.join(Round { index, checksum, began_at: now });
                self.timers.make_urgent(Timer::SendStats);
            }
        }
    }

    /// Compares the newest checksum of a peer that can be compared with this member's.
    fn compare_with(&mut self, peer: MemberId) {
        let Some(stats) = self.links.connected.get(&peer).and_then(|link| link.stats.as_ref()) else { return };
        let compare =
            |(index, checksum): &(u64, u64)| Some((*index, self.machine.checksum_at(Index(*index))? == *checksum));
        let differing = &mut self.comparison.differing;
        match stats.checksums.iter().rev().find_map(compare) {
            Some((index, false)) => drop(differing.entry(peer).or_insert(index)),
            // A restart repairs a state that was wrong only in memory.
            Some((index, true)) if differing.get(&peer).is_some_and(|since| *since <= index) => {
                differing.remove(&peer);
            }
            _ => {}
        }
    }

    /// Handles a peer's stats as soon as they arrive, because an outvoted peer disconnects right
    /// after sending them.
    pub(super) fn handle_checksums(&mut self, from: MemberId) {
        self.compare_with(from);
        self.comparison.has_news = true;
    }

    /// Ends the newest round that can be judged. Returns the reason if this member is outvoted.
    fn end_round(&mut self) -> Option<String> {
        let peers: Vec<MemberId> = self.links.connected.keys().copied().collect();
        peers.iter().for_each(|peer| self.compare_with(*peer));
        self.comparison.differing.retain(|id, _| self.raft.is_configured(*id));
        if let Some(reason) = self.loss_to_confirmed_peer() {
            return Some(reason);
        }
        let (now, conf) = (self.clock.elapsed, self.raft.conf());
        let open = self.comparison.rounds.iter().rev().take_while(|round| round.index >= self.comparison.ended);
        let (round, votes, winner) = open.copied().find_map(|round| {
            let votes = self.votes(round);
            let winner = majority(conf, &votes);
            let is_complete = peers.iter().all(|peer| votes.contains_key(peer) || !is_voter(conf, *peer));
            (winner.is_some() || is_complete || now >= round.began_at + ROUND_MS).then_some((round, votes, winner))
        })?;
        self.comparison.ended = round.index;
        match winner {
            Some(winner) if winner != round.checksum => return Some(self.describe_loss(round, &votes, winner)),
            Some(_) => self.win(round.index),
            None if votes.values().min() != votes.values().max() => {
                (self.comparison.stalemate, self.comparison.decided) = (Some(votes), None);
            }
            // Only a majority ends a stalemate. If the voter that differs has merely left, its
            // return would commit the writes that were accepted meanwhile.
            None => {}
        }
        None
    }

    /// Records that a majority has this member's checksum. That ends a stalemate only when the
    /// state is in a snapshot: a replay of the log may lead to the state that has lost.
    fn win(&mut self, index: u64) {
        let comparison = &mut self.comparison;
        comparison.confirmed = index;
        if comparison.stalemate.is_some() && self.snapshots.newest().0 < *comparison.decided.get_or_insert(index) {
            self.snapshots.wanted |= self.snapshots.writing.is_none();
        } else {
            (comparison.stalemate, comparison.decided) = (None, None);
        }
    }

    /// Returns the reason if this member differs from a peer whose checksum has won.
    fn loss_to_confirmed_peer(&self) -> Option<String> {
        let mut peers = self.links.connected.iter().filter(|(id, _)| self.raft.is_configured(**id));
        peers.find_map(|(_, link)| {
            let stats = link.stats.as_ref()?;
            let &(index, winner) = stats.checksums.iter().find(|(index, _)| *index == stats.confirmed)?;
            let round = *self.comparison.rounds.iter().find(|round| round.index == index)?;
            (round.checksum != winner).then(|| self.describe_loss(round, &self.votes(round), winner))
        })
    }

    fn votes(&self, round: Round) -> Votes {
        let reported = self.links.connected.iter().filter_map(|(id, link)| {
            let (_, checksum) = link.stats.as_ref()?.checksums.iter().find(|(index, _)| *index == round.index)?;
            Some((*id, *checksum))
        });
        let all = reported.chain([(self.config.member, round.checksum)]);
        all.filter(|(id, _)| is_voter(self.raft.conf(), *id)).collect()
    }

    /// Whether writes must be refused. A member that has just started takes the word of its peers.
    pub(super) fn is_in_stalemate(&self) -> bool {
        let voters = self.links.connected.iter().filter(|(id, _)| is_voter(self.raft.conf(), **id));
        let mut alarms = voters.filter_map(|(_, link)| link.stats.as_ref()).flat_map(|stats| &stats.alarms);
        self.comparison.stalemate.is_some()
            || self.comparison.confirmed == 0 && alarms.any(|(kind, _)| *kind == ProblemKind::StatesDiffer)
    }

    /// Whether the state of a connected voter differs from this member's.
    fn is_disputed(&self) -> bool {
        let is_present = |id: &MemberId| self.links.connected.contains_key(id) && is_voter(self.raft.conf(), *id);
        self.comparison.differing.keys().any(is_present)
    }

    /// Whether the snapshot of this log index may be sent. It need not be confirmed by a majority,
    /// because there may be none until the receiver has caught up.
    pub(super) fn may_send_snapshot(&self, index: u64) -> bool {
        index <= self.comparison.confirmed || (index <= self.comparison.ended && !self.is_disputed())
    }

    fn describe_loss(&self, round: Round, votes: &Votes, winner: u64) -> String {
        let (Round { index, checksum, .. }, name) = (round, &self.config.name);
        format!(
            "the state of member `{name}` differs from that of the majority ({}): after entry {index} its checksum is \
             {checksum:016x}, and theirs is {winner:016x}. The cause is faulty memory or a bug. The other members \
             continue. Keep this member's files for a bug report",
            self.names_with(votes, winner).join(", ")
        )
    }

    /// The sorted names of the voters that have reported this checksum.
    fn names_with(&self, votes: &Votes, checksum: u64) -> Vec<String> {
        let ids = votes.iter().filter(|(_, reported)| **reported == checksum);
        ids.map(|(id, _)| self.name_of(*id)).collect::<BTreeSet<_>>().into_iter().collect()
    }

    pub(super) fn stalemate_alarm(&self) -> Option<Alarm> {
        let votes = self.comparison.stalemate.as_ref()?;
        let groups: BTreeSet<_> = votes.values().map(|checksum| self.names_with(votes, *checksum)).collect();
        Some(Alarm::StatesDiffer { groups: groups.into_iter().collect() })
    }

    /// An alarm for each peer that a majority has outvoted.
    pub(super) fn diverged_alarms(&self) -> impl Iterator<Item = Alarm> {
        let outvoted = self.comparison.differing.iter().filter(|(_, since)| **since <= self.comparison.confirmed);
        outvoted.map(|(id, _)| Alarm::Diverged { member: self.name_of(*id) })
    }

    /// Changes the state without a log entry, as faulty memory would. Only for tests.
    #[doc(hidden)]
    pub fn corrupt(&mut self, txn: &Txn) {
        self.machine.apply_unlogged(txn);
    }
}
