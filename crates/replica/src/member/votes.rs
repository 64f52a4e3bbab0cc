//! What a member knows about the checksums of the others, and the pure rules of the vote: which
//! checksum wins, and how a stalemate ends. `comparison.rs` explains the protocol.

use raft::eraftpb::ConfState;
use std::collections::{BTreeMap, VecDeque};
use tenure_machine::{MemberId, Op, Txn};

/// How many rounds a member reports. A member that lags by more rounds counts as absent.
const ROUNDS_KEPT: usize = 8;

/// The checksums that voters have reported for one log index.
pub(super) type Votes = BTreeMap<MemberId, u64>;

/// This member's checksum at an index that a leader chose.
#[derive(Clone, Copy)]
pub(super) struct Round {
    pub(super) index: u64,
    pub(super) checksum: u64,
    /// When this member joined the round, on its own clock.
    pub(super) began_at: u64,
}

#[derive(Default)]
pub(super) struct Comparison {
    /// The newest rounds, by rising index.
    pub(super) rounds: VecDeque<Round>,
    /// The index of the newest round that has ended.
    pub(super) ended: u64,
    /// The index of the newest round in which a majority had this member's checksum.
    pub(super) confirmed: u64,
    /// The members whose checksum differs from this one's, with the index at which that was found.
    /// Each checksum includes the previous one, so they also differ at all later indexes.
    pub(super) differing: BTreeMap<MemberId, u64>,
    /// The votes of the newest round, while voters differ and no checksum has a majority.
    pub(super) stalemate: Option<Votes>,
    /// The index of the round that has decided the stalemate, until a snapshot covers it.
    pub(super) decided: Option<u64>,
    /// Whether a checksum has arrived since the rounds were last judged.
    pub(super) has_news: bool,
}

impl Comparison {
    /// The index and checksum of each round, for the other members.
    pub(super) fn report(&self) -> Vec<(u64, u64)> {
        self.rounds.iter().map(|round| (round.index, round.checksum)).collect()
    }

    pub(super) fn is_new(&self, index: u64) -> bool {
        index > self.rounds.back().map_or(0, |round| round.index)
    }

    pub(super) fn join(&mut self, round: Round) {
        if self.rounds.len() == ROUNDS_KEPT {
            self.rounds.pop_front();
        }
        self.rounds.push_back(round);
        self.has_news = true;
    }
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

pub(super) fn is_voter(conf: &ConfState, id: MemberId) -> bool {
    conf.voters.contains(&id.0) || conf.voters_outgoing.contains(&id.0)
}

/// The checksum that a majority of all voters has reported. A joint configuration needs both of its
/// majorities, so that the winners are always a quorum.
pub(super) fn majority(conf: &ConfState, votes: &Votes) -> Option<u64> {
    let wins = |checksum: &u64, voters: &[u64]| {
        voters.iter().filter(|id| votes.get(&MemberId(**id)) == Some(checksum)).count() > voters.len() / 2
    };
    let outgoing = &conf.voters_outgoing;
    votes.values().copied().find(|it| wins(it, &conf.voters) && (outgoing.is_empty() || wins(it, outgoing)))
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
        let count = |checksum: Option<u64>| voters.iter().filter(|(_, it)| *it == checksum).count();
        let present = voters.len() - count(None);
        if present == 0 || count(Some(keep)) > voters.len() / 2 {
            return removals;
        }
        let may_lose_one = present - 1 > (voters.len() - 1) / 2;
        let is_candidate = |it: Option<u64>| it != Some(keep) && it.is_some() == may_lose_one;
        let candidates = (0..voters.len()).filter(|at| is_candidate(voters[*at].1));
        let Some(at) = candidates.max_by_key(|at| count(voters[*at].1)) else { return removals };
        removals.push(voters.remove(at).0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Voters with ids from 1. A letter is a checksum, and `-` an absent voter.
    fn voters(states: &str) -> Vec<(MemberId, Option<u64>)> {
        (1..).zip(states.bytes()).map(|(id, state)| (MemberId(id), (state != b'-').then_some(state.into()))).collect()
    }

    fn winner(voters: &[(MemberId, Option<u64>)], outgoing: &[u64]) -> Option<u64> {
        let ids = voters.iter().map(|(id, _)| id.0).collect();
        let conf = ConfState { voters: ids, voters_outgoing: outgoing.to_vec(), ..ConfState::default() };
        majority(&conf, &voters.iter().filter_map(|(id, checksum)| Some((*id, (*checksum)?))).collect())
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
        assert_eq!(winner(&voters("aab"), &[1, 3, 9]), None, "the outgoing voters have no majority");
    }

    #[test]
    fn any_state_can_be_kept_without_losing_the_quorum_or_the_vote() {
        let keep = u64::from(b'a');
        let has_quorum = |voters: &[(MemberId, Option<u64>)]| {
            voters.iter().filter(|(_, checksum)| checksum.is_some()).count() > voters.len() / 2
        };
        for (others, number) in (1..7).flat_map(|others| (0..4_usize.pow(others)).map(move |n| (others, n))) {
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
