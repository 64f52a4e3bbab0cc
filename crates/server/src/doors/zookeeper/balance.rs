//! Gives a member that has returned its share of the clients back.
//!
//! Clients stay where they are until their connection breaks. So after a restart, one member would
//! have no clients for days while the others are crowded. When a member returns, each other member
//! closes a few idle connections a second until it has given up that member's share. Those clients
//! continue their sessions at the next address on their list.
//!
//! Some programs begin a new session when their connection breaks, and lose their ephemeral nodes.
//! So clients that have resumed a session go first. Others go later, and only if they have no such
//! nodes. Clients that were here before the member left are never moved, and none is moved twice.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use tenure_machine::{MemberId, SessionId};

pub(super) const TICK: Duration = Duration::from_secs(1);
/// The time that a member gets to catch up, before it gets clients.
const CATCH_UP: Duration = Duration::from_secs(5);
/// From then on, clients that have never resumed a session are moved too.
const NEW_SESSIONS_AFTER: Duration = Duration::from_secs(20);
const GIVE_UP_AFTER: Duration = Duration::from_secs(600);

/// A connection that is idle now.
pub(super) struct Candidate {
    pub(super) session: SessionId,
    pub(super) since: Instant,
    pub(super) is_resumed: bool,
    pub(super) has_ephemerals: bool,
}

#[derive(Default)]
pub(super) struct Rebalancer {
    /// Connections since the start.
    arrivals: u64,
    /// When each other member was last seen, and `arrivals` then.
    seen: HashMap<MemberId, (Instant, u64)>,
    plan: Option<RebalancePlan>,
}

struct RebalancePlan {
    left_at: Instant,
    returned_at: Instant,
    /// The number of connections that may stay.
    keep: u64,
    /// How many may go in a tick, and how many still may in this one.
    per_tick: u64,
    permits: u64,
    moved: HashSet<SessionId>,
}

impl Rebalancer {
    pub(super) fn record_connection(&mut self) {
        self.arrivals += 1;
    }

    /// `links` are the other members, each with how long it has been connected.
    pub(super) fn tick(&mut self, now: Instant, links: &[(MemberId, Option<Duration>)], connections: u64) {
        let connected = || links.iter().filter_map(|(member, time)| Some((*member, (*time)?)));
        let share = connections / (connected().count() as u64 + 1);
        for (member, time) in connected() {
            let Some((left_at, arrivals)) = self.seen.insert(member, (now, self.arrivals)) else { continue };
            let excess = share.min(self.arrivals - arrivals);
            if time < now - left_at && excess >= 2 {
                let (keep, per_tick) = (connections - excess, (excess / 20).max(2));
                self.plan = Some(RebalancePlan {
                    left_at,
                    returned_at: now,
                    keep,
                    per_tick,
                    permits: 0,
                    moved: HashSet::new(),
                });
            }
        }
        self.plan.take_if(|plan| now - plan.returned_at > GIVE_UP_AFTER);
        if let Some(plan) = &mut self.plan {
            // While a member is missing, the clients would only go round in a circle.
            let may_move = connected().count() == links.len() && now - plan.returned_at >= CATCH_UP;
            plan.permits = if may_move { plan.per_tick } else { 0 };
        }
    }

    /// True if this connection should be closed now.
    pub(super) fn should_disconnect(&mut self, now: Instant, client: &Candidate, connections: u64) -> bool {
        let Some(plan) = &mut self.plan else { return false };
        let is_late = now.saturating_duration_since(plan.returned_at) >= CATCH_UP + NEW_SESSIONS_AFTER;
        let loses_nothing = client.is_resumed || (is_late && !client.has_ephemerals && client.since < plan.returned_at);
        let disconnects = plan.permits > 0
            && connections > plan.keep
            && client.since >= plan.left_at
            && loses_nothing
            && plan.moved.insert(client.session);
        plan.permits -= u64::from(disconnects);
        disconnects
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This member has 10 clients. Another one is away from second 1 to second 60, while 20 more
    /// arrive. Returns the seconds at which clients are sent away.
    fn moves(is_resumed: bool, has_ephemerals: bool) -> Vec<u64> {
        let (start, mut balance) = (Instant::now(), Rebalancer::default());
        let client = |n, at| Candidate { session: SessionId(n), since: start + TICK * at, is_resumed, has_ephemerals };
        let mut clients: Vec<_> = (0..10).map(|n| client(n, 0)).collect();
        let mut moves = Vec::new();
        for second in 1..1_000 {
            let now = start + TICK * second;
            let time = if second == 1 { Some(TICK) } else { second.checked_sub(60).map(|time| TICK * time) };
            if second == 2 {
                clients.extend((10..30).map(|n| client(n, 2)).inspect(|_| balance.record_connection()));
            }
            let mut open = clients.len() as u64;
            balance.tick(now, &[(MemberId(1), Some(TICK * second)), (MemberId(2), time)], open);
            clients.retain(|client| {
                let disconnects = balance.should_disconnect(now, client, open);
                open -= u64::from(disconnects);
                moves.extend(disconnects.then_some(u64::from(second)));
                assert!(!disconnects || client.session.0 >= 10, "a client that was here before stays");
                !disconnects
            });
        }
        moves
    }

    #[test]
    fn a_third_of_the_clients_move_a_few_at_a_time() {
        assert_eq!(moves(true, true), [65, 65, 66, 66, 67, 67, 68, 68, 69, 69]);
        assert_eq!(moves(false, false), [85, 85, 86, 86, 87, 87, 88, 88, 89, 89]);
        assert_eq!(moves(false, true), [0_u64; 0]);
    }
}
