//! Lets a new voter take the place of an absent one that could rejoin.
//!
//! Operators of `consul agent` replace servers one by one, and continue as soon as the new one
//! votes. If the dead servers kept their votes meanwhile, they would soon be half of all voters. So
//! the leader removes one absent voter before it promotes a newcomer. The cluster keeps its size,
//! and a server that was only restarting rejoins.

use super::cluster_view::ClusterView;
use super::links::Link;
use std::collections::BTreeSet;
use tenure_machine::{ForkState, MemberId, MemberRecord};

/// How long a promotion waits for a voter that is connected, but does not respond.
const RESPONSE_MS: u64 = 5_000;

#[derive(Default)]
pub(super) struct Newcomers {
    /// The names of the members that rejoin by themselves after a removal.
    replaceable: BTreeSet<String>,
    pending: Option<Promotion>,
}

struct Promotion {
    newcomer: MemberId,
    term: u64,
    /// When the newcomer had caught up.
    since: u64,
    /// The voter whose place it takes.
    replaces: Option<MemberId>,
}

/// What the leader does next for a learner that has caught up.
pub(super) enum PromotionStep {
    Promote,
    Wait,
    Remove(MemberId),
}

impl Newcomers {
    pub(super) fn set_replaceable(&mut self, names: BTreeSet<String>) {
        self.replaceable = names;
    }

    /// Decides what the leader does next for a newcomer that has caught up: remove one absent
    /// voter, wait for the voters to respond, or promote it.
    pub(super) fn next_step(&mut self, view: ClusterView<'_>, newcomer: MemberId) -> PromotionStep {
        // Start over for another newcomer, or in a new term.
        let term = view.raft().term();
        self.pending.take_if(|pending| pending.newcomer != newcomer || pending.term != term);
        let pending = self.pending.get_or_insert(Promotion {
            newcomer,
            term,
            since: view.now(),
            replaces: None,
        });
        if pending.replaces.is_some() {
            return PromotionStep::Promote;
        }

        // A machine that has just lost power still looks connected, so each voter must respond.
        let is_silent = |record: &&MemberRecord| {
            let responded_at = view.links().get(record.id).and_then(Link::last_response_at);
            self.replaceable.contains(&*record.name)
                && can_be_replaced(view, record)
                && responded_at < Some(pending.since)
        };
        let silent: Vec<MemberId> =
            view.machine().members().filter(is_silent).map(|record| record.id).collect();

        // A silent voter is absent if it is disconnected, or its time to respond is up.
        let is_overdue = view.now() >= pending.since + RESPONSE_MS;
        pending.replaces = silent.iter().copied().find(|id| is_overdue || !view.is_connected(*id));
        match pending.replaces {
            Some(absent) => PromotionStep::Remove(absent),
            None if silent.is_empty() => PromotionStep::Promote,
            None => PromotionStep::Wait,
        }
    }
}

/// Whether this is another voter that has no writes of its own, and no successor yet.
fn can_be_replaced(view: ClusterView<'_>, record: &MemberRecord) -> bool {
    let is_other_voter = record.id != view.own() && record.is_live() && view.is_voter(record.id);
    let has_successor =
        view.machine().members().any(|next| next.is_live() && next.replaces == Some(record.id));
    is_other_voter && record.fork == ForkState::None && !has_successor
}
