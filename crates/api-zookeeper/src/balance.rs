//! Rebalances ZooKeeper clients after a member returns to the cluster.
//!
//! Clients stay on a member until their connection breaks. So after a restart, one member would
//! have no clients for days while the others are crowded. When a member returns, every other member
//! closes a few idle connections per second until it has shed that member's share. Those clients
//! resume their sessions at the next address on their list.
//!
//! Some programs start a new session when their connection breaks, and so lose their ephemeral
//! znodes. So clients that have already resumed a session are moved first. Other clients are moved
//! later, and only if they have no ephemeral znodes. Clients that connected before the member left
//! are never moved, and no client is moved twice.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use tenure_machine::{MemberId, SessionId};

pub(crate) const TICK: Duration = Duration::from_secs(1);
/// How long a returned member gets to catch up before clients are moved.
const CATCH_UP: Duration = Duration::from_secs(5);
/// The extra delay after `CATCH_UP` before rebalancing also disconnects clients that have never
/// resumed a session.
const NEW_SESSIONS_AFTER: Duration = Duration::from_secs(20);
const GIVE_UP_AFTER: Duration = Duration::from_secs(600);

/// An idle connection that could be moved to another member.
pub(crate) struct Candidate {
    pub(crate) session: SessionId,
    pub(crate) since: Instant,
    pub(crate) is_resumed: bool,
    pub(crate) has_ephemerals: bool,
}

#[derive(Default)]
pub(crate) struct Rebalancer {
    /// The number of connections accepted since this member started.
    arrivals: u64,
    /// When each other member was last seen, and the value of `arrivals` at that time.
    seen: HashMap<MemberId, (Instant, u64)>,
    plan: Option<RebalancePlan>,
}

struct RebalancePlan {
    left_at: Instant,
    returned_at: Instant,
    /// The connection count at which this member stops shedding clients.
    keep: u64,
    /// How many connections may be closed per tick. `permits` is the remainder for the current
    /// tick.
    per_tick: u64,
    permits: u64,
    moved: HashSet<SessionId>,
}

impl Rebalancer {
    pub(crate) fn record_connection(&mut self) {
        self.arrivals += 1;
    }

    /// Decides how many of this member's `connections` may be closed in this tick, so that their
    /// clients move to a member that has returned. `links` lists the other members, each with the
    /// age of its link, or `None` if it is disconnected.
    pub(crate) fn tick(
        &mut self,
        now: Instant,
        links: &[(MemberId, Option<Duration>)],
        connections: u64,
    ) {
        const EXCESS_MIN: u64 = 2;
        const TICKS_PER_PLAN: u64 = 20;
        const MOVES_PER_TICK_MIN: u64 = 2;

        let connected = || links.iter().filter_map(|(member, time)| Some((*member, (*time)?)));
        let share = connections / (connected().count() as u64 + 1);

        // Start a plan when a member has returned: its link is younger than the last tick that saw
        // it.
        for (member, link_age) in connected() {
            let previous = self.seen.insert(member, (now, self.arrivals));
            let Some((left_at, arrivals)) = previous else { continue };
            let has_returned = link_age < now - left_at;

            // Shed that member's share, but no more clients than arrived while it was away.
            let excess = share.min(self.arrivals - arrivals);
            if has_returned && excess >= EXCESS_MIN {
                self.plan = Some(RebalancePlan {
                    left_at,
                    returned_at: now,
                    keep: connections - excess,
                    per_tick: (excess / TICKS_PER_PLAN).max(MOVES_PER_TICK_MIN),
                    permits: 0,
                    moved: HashSet::new(),
                });
            }
        }

        // Drop a plan that is too old, or else allow it this tick's moves.
        self.plan.take_if(|plan| now - plan.returned_at > GIVE_UP_AFTER);
        if let Some(plan) = &mut self.plan {
            // While a member is missing, moved clients would only circulate among the remaining
            // members.
            let may_move = connected().count() == links.len() && now - plan.returned_at >= CATCH_UP;
            plan.permits = if may_move { plan.per_tick } else { 0 };
        }
    }

    /// True if this connection should be closed now.
    pub(crate) fn should_disconnect(
        &mut self,
        now: Instant,
        client: &Candidate,
        connections: u64,
    ) -> bool {
        let Some(plan) = &mut self.plan else { return false };
        let is_late =
            now.saturating_duration_since(plan.returned_at) >= CATCH_UP + NEW_SESSIONS_AFTER;
        let loses_nothing = client.is_resumed
            || (is_late && !client.has_ephemerals && client.since < plan.returned_at);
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

    /// Simulates a member with 10 clients. Another member is down from second 1 to second 60, while
    /// 20 more clients arrive. Returns the seconds at which clients are disconnected.
    fn moves(is_resumed: bool, has_ephemerals: bool) -> Vec<u64> {
        let start = Instant::now();
        let mut balance = Rebalancer::default();
        let client = |n, at| Candidate {
            session: SessionId(n),
            since: start + TICK * at,
            is_resumed,
            has_ephemerals,
        };
        let mut clients: Vec<_> = (0..10).map(|n| client(n, 0)).collect();
        let mut moves = Vec::new();
        for second in 1..1_000 {
            let now = start + TICK * second;
            let time = if second == 1 {
                Some(TICK)
            } else {
                second.checked_sub(60).map(|time| TICK * time)
            };
            if second == 2 {
                clients.extend(
                    (10..30).map(|n| client(n, 2)).inspect(|_| balance.record_connection()),
                );
            }
            let mut open = clients.len() as u64;
            balance.tick(now, &[(MemberId(1), Some(TICK * second)), (MemberId(2), time)], open);
            clients.retain(|client| {
                let disconnects = balance.should_disconnect(now, client, open);
                open -= u64::from(disconnects);
                moves.extend(disconnects.then_some(u64::from(second)));
                assert!(
                    !disconnects || client.session.0 >= 10,
                    "a client that was here before stays"
                );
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
