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
//!   If members run different releases, the directory stays usable (`replay_check.rs`).
//! - Voters differ, and no checksum has a majority: a stalemate. All stay up, because any state
//!   may be the right one. Writes are refused until an absent voter returns and breaks the tie, or
//!   an operator chooses a state (`removals_to_keep`).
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

use super::cluster_view::ClusterView;
use super::replay_check::Checkpoint;
use crate::effects::Alarm;
use crate::health::ProblemKind;
use crate::peer::PeerStats;
use raft::eraftpb::ConfState;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tenure_machine::{Index, MemberId, Op, Position, Term, Txn, without_build};

/// How long a round waits for connected voters that have not reported their checksum.
const ROUND_MS: u64 = 2_000;
/// How many rounds a member reports. A member that lags by more rounds counts as absent.
const ROUNDS_KEPT: usize = 8;

/// The checksums that voters have reported for one log index.
type Votes = BTreeMap<MemberId, u64>;

/// This member's checksum at an index that a leader chose.
#[derive(Clone, Copy)]
struct Round {
    index: u64,
    checksum: u64,
    /// When this member joined the round, on its own clock.
    began_at: u64,
}

#[derive(Default)]
pub(super) struct Comparison {
    /// The newest rounds, by rising index.
    rounds: VecDeque<Round>,
    /// The index of the newest round that has ended.
    ended: u64,
    /// The index of the newest round in which a majority had this member's checksum.
    confirmed: u64,
    /// The members whose checksum differs from this one's, with the index at which that was found.
    /// Each checksum includes the previous one, so they also differ at all later indexes.
    differing: BTreeMap<MemberId, u64>,
    /// The votes of the newest round, while voters differ and no checksum has a majority.
    stalemate: Option<Votes>,
    /// The index of the round that has decided the stalemate, until a snapshot covers it.
    decided: Option<u64>,
    /// Whether a checksum has arrived since the rounds were last judged.
    has_news: bool,
}

/// What the end of a round requires of the member.
pub(super) enum Verdict {
    /// This member's state has won a stalemate, which ends once a snapshot has that state.
    NeedsSnapshot,
    /// The majority has another state. The text describes both.
    Outvoted(String),
    /// Like `Outvoted`, but the majority runs another release. The checkpoint is its result.
    OutvotedByRelease(String, Checkpoint),
}

impl Comparison {
    /// The index and checksum of each round, for the other members.
    pub(super) fn report(&self) -> Vec<(u64, u64)> {
        self.rounds.iter().map(|round| (round.index, round.checksum)).collect()
    }

    pub(super) fn confirmed(&self) -> u64 {
        self.confirmed
    }

    /// Joins the leader's rounds whose entries are applied here, and begins one if `begins`.
    /// Returns whether there is a new round to report.
    pub(super) fn join_rounds(&mut self, view: ClusterView<'_>, begins: bool) -> bool {
        let leader = view.raft().leader().and_then(|id| view.links().stats(id));
        let of_leader =
            leader.into_iter().flat_map(|stats| &stats.checksums).map(|(index, _)| *index);
        let mut has_joined = false;
        for index in of_leader.chain(begins.then_some(view.machine().position().index.0)) {
            if index > self.rounds.back().map_or(0, |round| round.index)
                && let Some(checksum) = view.machine().checksum_at(Index(index))
            {
                if self.rounds.len() == ROUNDS_KEPT {
                    self.rounds.pop_front();
                }
                self.rounds.push_back(Round { index, checksum, began_at: view.now() });
                self.has_news = true;
                has_joined = true;
            }
        }
        has_joined
    }

    /// Handles a peer's stats as soon as they arrive, because an outvoted peer disconnects right
    /// after sending them.
    pub(super) fn handle_checksums(&mut self, view: ClusterView<'_>, from: MemberId) {
        self.compare_with(view, from);
        self.has_news = true;
    }

    /// Compares the newest checksum of a peer that can be compared with this member's.
    fn compare_with(&mut self, view: ClusterView<'_>, peer: MemberId) {
        let Some(stats) = view.links().stats(peer) else { return };
        let compare = |(index, checksum): &(u64, u64)| {
            Some((*index, view.machine().checksum_at(Index(*index))? == *checksum))
        };
        match stats.checksums.iter().rev().find_map(compare) {
            Some((index, false)) => drop(self.differing.entry(peer).or_insert(index)),
            // A restart repairs a state that was wrong only in memory.
            Some((index, true))
                if self.differing.get(&peer).is_some_and(|since| *since <= index) =>
            {
                self.differing.remove(&peer);
            }
            _ => {}
        }
    }

    /// Ends the newest round that can be judged, and returns a verdict if this member must act. In
    /// a round, the members report their checksums at one log index, and a checksum wins if a
    /// majority of the voters has it.
    ///
    /// Does nothing unless `is_due` or something has changed. `snapshot` is the log index of this
    /// member's newest snapshot.
    pub(super) fn end_round(
        &mut self,
        view: ClusterView<'_>,
        is_due: bool,
        snapshot: u64,
    ) -> Option<Verdict> {
        let has_news = std::mem::take(&mut self.has_news);
        if !(has_news || is_due) || !view.raft().is_configured(view.own()) {
            return None;
        }

        // One peer is enough to outvote this member, if a majority has confirmed that peer.
        for peer in view.links().ids() {
            self.compare_with(view, peer);
        }
        self.differing.retain(|id, _| view.raft().is_configured(*id));
        if let Some(verdict) = self.loss_to_confirmed_peer(view) {
            return Some(verdict);
        }

        // A round is over when it has a winner, all connected voters have reported, or time is up.
        let open = self.rounds.iter().rev().take_while(|round| round.index >= self.ended);
        let (round, votes, winner) = open.copied().find_map(|round| {
            let votes = votes(view, round);
            let winner = majority(view.raft().conf(), &votes);
            let is_complete =
                view.links().ids().all(|peer| votes.contains_key(&peer) || !view.is_voter(peer));
            let is_over =
                winner.is_some() || is_complete || view.now() >= round.began_at + ROUND_MS;
            is_over.then_some((round, votes, winner))
        })?;
        self.ended = round.index;

        match winner {
            Some(winner) if winner != round.checksum => {
                return Some(loss(view, round, &votes, winner));
            }
            Some(_) => {
                self.confirmed = round.index;
                // This state has won. A stalemate still lasts until a snapshot has saved it,
                // because a replay of the log might lead to the state that has lost.
                if self.stalemate.is_some() {
                    let decided_at = *self.decided.get_or_insert(round.index);
                    if snapshot < decided_at {
                        return Some(Verdict::NeedsSnapshot);
                    }
                }
                self.stalemate = None;
                self.decided = None;
            }
            // The voters differ, and no checksum has a majority.
            None if votes.values().min() != votes.values().max() => {
                self.stalemate = Some(votes);
                self.decided = None;
            }
            // Only a majority ends a stalemate. If the voter that differs has merely left, its
            // return would commit the writes that were accepted meanwhile.
            None => {}
        }
        None
    }

    /// Returns the verdict if this member differs from a peer whose checksum has won.
    fn loss_to_confirmed_peer(&self, view: ClusterView<'_>) -> Option<Verdict> {
        // A member that gets all votes need not take the word of one peer.
        view.unheard_voters().first()?;
        let mut peers = view.links().iter().filter(|(id, _)| view.raft().is_configured(*id));
        peers.find_map(|(_, link)| {
            let stats = link.stats()?;
            let &(index, winner) =
                stats.checksums.iter().find(|(index, _)| *index == stats.confirmed)?;
            let round = *self.rounds.iter().find(|round| round.index == index)?;
            (round.checksum != winner).then(|| loss(view, round, &votes(view, round), winner))
        })
    }

    /// Whether writes must be refused. A member that has just started takes the word of its peers.
    pub(super) fn is_in_stalemate(&self, view: ClusterView<'_>) -> bool {
        let voters = view.links().iter().filter(|(id, _)| view.is_voter(*id));
        let mut alarms =
            voters.filter_map(|(_, link)| link.stats()).flat_map(|stats| &stats.alarms);
        self.stalemate.is_some()
            || self.confirmed == 0 && alarms.any(|(kind, _)| *kind == ProblemKind::StatesDiffer)
    }

    /// The checksum of a voter, while no majority has the same one.
    pub(super) fn disputed_checksum(&self, voter: MemberId) -> Option<u64> {
        self.stalemate.as_ref()?.get(&voter).copied()
    }

    /// Whether the snapshot of this log index may be sent. It need not be confirmed by a majority,
    /// because there may be none until the receiver has caught up.
    pub(super) fn may_send_snapshot(&self, view: ClusterView<'_>, index: u64) -> bool {
        let is_disputed =
            self.differing.keys().any(|id| view.links().contains(*id) && view.is_voter(*id));
        index <= self.confirmed || (index <= self.ended && !is_disputed)
    }

    /// An alarm for a stalemate, and one for each peer that a majority has outvoted.
    pub(super) fn alarms(&self, view: ClusterView<'_>) -> impl Iterator<Item = Alarm> {
        let stalemate = self.stalemate.as_ref().map(|votes| {
            let groups: BTreeSet<_> =
                votes.values().map(|checksum| names_with(view, votes, *checksum)).collect();
            Alarm::StatesDiffer { groups: groups.into_iter().collect() }
        });

        // A peer is outvoted if a majority has confirmed this member's state since they differ.
        let outvoted = self.differing.iter().filter(|(_, since)| **since <= self.confirmed);
        let diverged = outvoted.map(move |(id, _)| {
            // Name the releases only if they differ, and so may be the cause.
            let ours = &view.config().release;
            let theirs = view.machine().member(*id).map_or("", |record| &*record.release);
            let is_other_release =
                !theirs.is_empty() && without_build(theirs) != without_build(ours);
            let releases = is_other_release.then(|| (theirs.to_owned(), ours.clone()));
            Alarm::Diverged { member: view.name_of(*id), releases }
        });

        stalemate.into_iter().chain(diverged)
    }
}

fn votes(view: ClusterView<'_>, round: Round) -> Votes {
    let reported = view.links().iter().filter_map(|(id, link)| {
        let (_, checksum) =
            link.stats()?.checksums.iter().find(|(index, _)| *index == round.index)?;
        Some((id, *checksum))
    });
    reported.chain([(view.own(), round.checksum)]).filter(|(id, _)| view.is_voter(*id)).collect()
}

/// The verdict for this member after a majority with the checksum `winner` has outvoted it.
fn loss(view: ClusterView<'_>, round: Round, votes: &Votes, winner: u64) -> Verdict {
    let Round { index, checksum, .. } = round;
    let name = &view.config().name;
    let own = &view.config().release;
    let difference = format!(
        "the state of member `{name}` differs from that of the majority ({}): after entry {index} \
         its checksum is {checksum:016x}, and theirs is {winner:016x}",
        names_with(view, votes, winner).join(", ")
    );

    // If all winners run this release, the fault lies with this member.
    let has_won = |stats: &PeerStats| stats.checksums.contains(&(index, winner));
    let winners = view.links().iter().filter(|(_, link)| link.stats().is_some_and(has_won));
    let mut releases = winners.map(|(_, link)| link.hello().release.clone());
    let Some(release) = releases.find(|theirs| without_build(theirs) != without_build(own)) else {
        return Verdict::Outvoted(format!(
            "{difference}. The cause is faulty memory or a bug. The other members continue. Keep \
             this member's files for a bug report"
        ));
    };

    // Otherwise the log stays usable, for a release that reaches the majority's checksum.
    let reason = format!(
        "{difference}. It runs release {own}, and they run {release}. Its log is intact: start it \
         with release {release}, and report the bug"
    );
    let at = Position {
        index: Index(index),
        term: Term(view.raft().store().term_of(index).unwrap_or(0)),
    };
    Verdict::OutvotedByRelease(
        reason,
        Checkpoint { at, checksum: winner, release, is_of_majority: true },
    )
}

/// The sorted names of the voters that have reported this checksum.
fn names_with(view: ClusterView<'_>, votes: &Votes, checksum: u64) -> Vec<String> {
    let ids = votes.iter().filter(|(_, reported)| **reported == checksum);
    ids.map(|(id, _)| view.name_of(*id)).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Whether a transaction is accepted in a stalemate: it reads, lets a client or a member reconnect,
/// or is needed by an operator to log in and choose a state.
pub(super) fn allowed_in_stalemate(txn: &Txn) -> bool {
    txn.then.iter().chain(&txn.otherwise).all(|op| {
        matches!(
            op,
            Op::Range(_)
                | Op::TreeConnect { .. }
                | Op::MemberRegister { .. }
                | Op::SetTokenKey { .. }
                | Op::MemberRemove { .. }
        )
    })
}

/// The checksum that a majority of all voters has reported. A joint configuration needs both of its
/// majorities, so that the winners are always a quorum.
fn majority(conf: &ConfState, votes: &Votes) -> Option<u64> {
    let wins = |checksum: &u64, voters: &[u64]| {
        voters.iter().filter(|id| votes.get(&MemberId(**id)) == Some(checksum)).count()
            > voters.len() / 2
    };
    let outgoing = &conf.voters_outgoing;
    votes.values().copied().find(|checksum| {
        wins(checksum, &conf.voters) && (outgoing.is_empty() || wins(checksum, outgoing))
    })
}

/// The voters to remove, in this order and one at a time, to end a stalemate in favour of the state
/// with the checksum `keep`. `voters` lists each voter with its checksum, or `None` if it is
/// absent. Of equal candidates, the later one is removed first.
///
/// After each removal the members that are present are still a quorum, and no other state has a
/// majority. After the last one `keep` has a majority, which outvotes any voter that still differs.
pub fn removals_to_keep(mut voters: Vec<(MemberId, Option<u64>)>, keep: u64) -> Vec<MemberId> {
    let mut removals = Vec::new();
    loop {
        let count =
            |checksum: Option<u64>| voters.iter().filter(|(_, other)| *other == checksum).count();
        let present = voters.len() - count(None);
        if present == 0 || count(Some(keep)) > voters.len() / 2 {
            return removals;
        }

        // Remove a voter of the largest rival state, if the rest of those present are still a
        // quorum. Otherwise remove an absent voter, to make the quorum smaller.
        let may_lose_one = present - 1 > (voters.len() - 1) / 2;
        let is_candidate =
            |checksum: Option<u64>| checksum != Some(keep) && checksum.is_some() == may_lose_one;
        let checksums = voters.iter().map(|(_, checksum)| *checksum).enumerate();
        let candidates = checksums.filter(|(_, checksum)| is_candidate(*checksum));
        let Some((at, _)) = candidates.max_by_key(|(_, checksum)| count(*checksum)) else {
            return removals;
        };

        let (id, _) = voters.remove(at);
        removals.push(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Voters with ids from 1. A letter is a checksum, and `-` an absent voter.
    fn voters(states: &str) -> Vec<(MemberId, Option<u64>)> {
        (1..)
            .zip(states.bytes())
            .map(|(id, state)| (MemberId(id), (state != b'-').then_some(state.into())))
            .collect()
    }

    fn winner(voters: &[(MemberId, Option<u64>)], outgoing: &[u64]) -> Option<u64> {
        let ids = voters.iter().map(|(id, _)| id.0).collect();
        let conf =
            ConfState { voters: ids, voters_outgoing: outgoing.to_vec(), ..ConfState::default() };
        majority(
            &conf,
            &voters.iter().filter_map(|(id, checksum)| Some((*id, (*checksum)?))).collect(),
        )
    }

    #[test]
    fn a_majority_is_one_of_all_voters() {
        let a = Some(u64::from(b'a'));
        for states in ["a", "aa", "baa", "aa-", "aaab", "bacaa", "a-aba"] {
            assert_eq!(winner(&voters(states), &[]), a, "{states}");
        }
        for states in ["ab", "a-", "ab-", "abc", "a--", "aabb", "aab-", "aab--"] {
            assert_eq!(winner(&voters(states), &[]), None, "{states}");
        }
        assert_eq!(winner(&voters("aab"), &[1, 2, 9]), a);
        assert_eq!(
            winner(&voters("aab"), &[1, 3, 9]),
            None,
            "the outgoing voters have no majority"
        );
    }

    #[test]
    fn any_state_can_be_kept_without_losing_the_quorum_or_the_vote() {
        let keep = u64::from(b'a');
        let has_quorum = |voters: &[(MemberId, Option<u64>)]| {
            voters.iter().filter(|(_, checksum)| checksum.is_some()).count() > voters.len() / 2
        };
        for (others, number) in
            (1..7).flat_map(|others| (0..4_usize.pow(others)).map(move |n| (others, n)))
        {
            let rest = (0..others).map(|at| ['a', 'b', 'c', '-'][(number >> (2 * at)) & 3]);
            let states: String = std::iter::once('a').chain(rest).collect();
            let mut left = voters(&states);
            if !has_quorum(&left) || winner(&left, &[]).is_some() {
                continue;
            }
            for id in removals_to_keep(left.clone(), keep) {
                assert_eq!(winner(&left, &[]), None, "{states}: {left:?}");
                assert!(!left.contains(&(id, Some(keep))), "{states}");
                left.retain(|(other, _)| *other != id);
                assert!(has_quorum(&left), "{states}: {left:?}");
            }
            assert_eq!(winner(&left, &[]), Some(keep), "{states}");
        }
    }
}
