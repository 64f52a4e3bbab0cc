//! Checks the guarantees of the cluster as a whole.
//!
//! - A term has at most one leader, in one incarnation of its process.
//! - Members that have applied the same entries have the same state. The whole state is compared at
//!   some entries, checksums at all.
//! - No session ends before 99 % of its time to live have passed since its creation, or since its
//!   last accepted renewal was sent. No renewal succeeds that was sent after the end.
//! - By the clocks of the clients, a lock never has two holders at once.
//!
//! The clocks of members run within 1 % of the world's. The world reports every inspection of a
//! member in order.

use crate::oracle::state;
use std::collections::BTreeMap;
use tenure_machine::*;

/// The time to live that a client can rely on: clocks differ by 1 %, and two readings are rounded
/// down to milliseconds.
fn guaranteed_us(ttl_ms: u64) -> u64 {
    (ttl_ms * 990).saturating_sub(3_000)
}

#[derive(Clone, Debug)]
struct Lease {
    token: SessionToken,
    ttl_ms: u64,
    api: SessionApi,
    /// The simulated time until which the client can rely on the session.
    guaranteed_us: u64,
    /// The simulated time before which the session must not end. It can be later than
    /// `guaranteed_us` in a single-member cluster, where pauses and restarts are known to extend
    /// sessions.
    due_us: u64,
    end_requested: bool,
    ended: Option<SessionEnd>,
    /// When a client last tried to renew the session.
    touched_us: u64,
}

#[derive(Clone, Copy, Debug)]
struct SessionEnd {
    step: u64,
    at_us: u64,
}

#[derive(Default)]
pub(super) struct Guarantees {
    leaders: BTreeMap<u64, (MemberId, u64)>,
    /// By log index: the state's term, revision, time and checksum, plus a full state dump at some
    /// indexes.
    states: BTreeMap<u64, ([u64; 4], Option<String>)>,
    leases: BTreeMap<SessionId, Lease>,
    /// The session and token of each client that believes it holds a lock.
    holders: BTreeMap<String, Vec<(SessionId, u64)>>,
    pub(super) expired: u64,
    pub(super) compared: u64,
}

impl Guarantees {
    /// Records that a member leads this term. Returns true if that was not already recorded.
    pub(super) fn leads(&mut self, term: u64, member: MemberId, boot: u64) -> Result<bool, String> {
        match self.leaders.insert(term, (member, boot)) {
            None => Ok(true),
            Some(known) if known == (member, boot) => Ok(false),
            Some((other, other_boot)) => Err(format!(
                "term {term} is led by member {member} in life {boot}, and was led by member \
                 {other} in life {other_boot}"
            )),
        }
    }

    pub(super) fn terms(&self) -> u64 {
        self.leaders.len() as u64
    }

    /// Compares a state with that of other members at the same entry.
    pub(super) fn position(
        &mut self,
        member_name: &str,
        machine: &Machine,
        whole_every: u64,
    ) -> Result<(), String> {
        let at = machine.position();
        if at.index.0 == 0 {
            return Ok(());
        }
        let summary = [at.term.0, machine.revision().0, machine.stamp().0, machine.checksum()];
        let state = (summary, at.index.0.is_multiple_of(whole_every).then(|| state::dump(machine)));
        match self.states.get(&at.index.0) {
            None => drop(self.states.insert(at.index.0, state)),
            Some(known) if *known == state => self.compared += 1,
            Some(known) => {
                return Err(format!(
                    "entry {} gave {member_name}\n{state:?}\nand another\n{known:?}",
                    at.index
                ));
            }
        }
        Ok(())
    }

    /// Checks that a single member, after replaying its log up to entry `last`, has the same state
    /// as it had at that entry before.
    pub(super) fn check_recovered(&mut self, last: u64, machine: &Machine) -> Result<(), String> {
        let state = self.states.get(&last).and_then(|(_, state)| state.as_ref());
        // Compare only up to entry `last + 1`, the new leader's empty entry. Later entries change
        // the state.
        let Some(state) = state.filter(|_| machine.position().index.0 <= last + 1) else {
            return Ok(());
        };
        self.compared += 1;
        let now = state::dump(machine);
        if now == *state {
            Ok(())
        } else {
            Err(format!("the state at entry {last} was\n{state}\nand came back as\n{now}"))
        }
    }

    // Sessions.

    /// Extends all session deadlines after the only member was paused, because a pause does not
    /// count against sessions.
    pub(super) fn was_paused(&mut self, gap_us: u64) {
        // Subtract 2 ms, because the member reads its clock in whole milliseconds.
        self.leases.values_mut().for_each(|lease| lease.due_us += gap_us.saturating_sub(2_000));
    }

    /// Gives every session its full time to live, because the only member has become leader again.
    pub(super) fn leads_again(&mut self, now_us: u64) {
        self.leases.values_mut().for_each(|lease| {
            lease.due_us = lease.due_us.max(now_us + guaranteed_us(lease.ttl_ms))
        });
    }

    pub(super) fn created(&mut self, create: &SessionCreate, token: SessionToken, sent_us: u64) {
        let ttl_ms = create.ttl_ms;
        self.leases.entry(create.id).or_insert(Lease {
            token,
            ttl_ms,
            api: create.api,
            guaranteed_us: sent_us + guaranteed_us(ttl_ms),
            due_us: sent_us + guaranteed_us(ttl_ms),
            end_requested: false,
            ended: None,
            touched_us: sent_us,
        });
    }

    /// Records a renewal that a client is about to send.
    pub(super) fn renewing(&mut self, id: SessionId, now_us: u64) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.touched_us = now_us;
        }
    }

    /// Records an accepted renewal, which was sent at `step` and `sent_us`.
    pub(super) fn renewed(
        &mut self,
        id: SessionId,
        token: SessionToken,
        step: u64,
        sent_us: u64,
        now_us: u64,
    ) -> Result<(), String> {
        let Some(lease) = self.leases.get_mut(&id).filter(|l| l.token == token) else {
            return Ok(());
        };
        lease.guaranteed_us = lease.guaranteed_us.max(sent_us + guaranteed_us(lease.ttl_ms));
        lease.due_us = lease.due_us.max(lease.guaranteed_us);
        match lease.ended {
            Some(ended) if ended.step < step => Err(format!(
                "session {id} had ended at {} us, and a renewal sent at {sent_us} us was accepted",
                ended.at_us
            )),
            Some(ended) => check_end(id, lease, ended),
            None => {
                let names: Vec<String> = self.holders.keys().cloned().collect();
                names.iter().try_for_each(|name| self.check_holders(name, now_us))
            }
        }
    }

    pub(super) fn end_requested(&mut self, id: SessionId) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.end_requested = true;
        }
    }

    /// Checks that a session which was reported to a client as ended has really ended.
    pub(super) fn reported_ended(&self, id: SessionId) -> Result<(), String> {
        match self.leases.get(&id) {
            Some(lease) if lease.ended.is_none() => {
                Err(format!("session {id} is said to be over: {lease:?}"))
            }
            _ => Ok(()),
        }
    }

    /// The simulated time until which the client can rely on a session. `None` if it has ended or
    /// is being closed.
    pub(super) fn safe_until_us(&self, id: SessionId) -> Option<u64> {
        self.leases
            .get(&id)
            .filter(|l| l.ended.is_none() && !l.end_requested)
            .map(|l| l.guaranteed_us)
    }

    /// Checks a member's sessions. Returns the sessions that are newly found to have ended.
    pub(super) fn inspect(
        &mut self,
        machine: &Machine,
        step: u64,
        now_us: u64,
    ) -> Result<Vec<SessionId>, String> {
        let mut over = Vec::new();
        for (&id, lease) in &mut self.leases {
            let exists = machine.session(id).is_some_and(|s| s.token == lease.token);
            if exists || lease.ended.is_some() {
                continue;
            }
            let reached = match lease.api {
                SessionApi::Native | SessionApi::ZooKeeper | SessionApi::Consul => {
                    machine.revision().0
                }
                SessionApi::Etcd => machine.position().index.0,
            };
            // A lagging member may not have applied the session's creation yet.
            if reached < lease.token {
                continue;
            }
            let ended = SessionEnd { step, at_us: now_us };
            check_end(id, lease, ended)?;
            lease.ended = Some(ended);
            self.expired += u64::from(!lease.end_requested);
            over.push(id);
        }
        Ok(over)
    }

    /// Finds sessions that still exist although no client has tried to renew them for their time to
    /// live plus 2 % and `grace_us`.
    pub(super) fn overdue(
        &self,
        calm_since_us: u64,
        now_us: u64,
        grace_us: u64,
    ) -> Result<(), String> {
        let late =
            |l: &Lease| now_us > l.touched_us.max(calm_since_us) + l.ttl_ms * 1_020 + grace_us;
        match self.leases.iter().find(|(_, l)| l.ended.is_none() && late(l)) {
            None => Ok(()),
            Some((id, lease)) => Err(format!("session {id} outlives its time to live: {lease:?}")),
        }
    }

    pub(super) fn live(&self) -> usize {
        self.leases.values().filter(|l| l.ended.is_none()).count()
    }

    // Locks.

    /// Records that a client was granted a lock, and checks that it is the only holder.
    pub(super) fn holds(
        &mut self,
        name: &str,
        session: SessionId,
        token: u64,
        now_us: u64,
    ) -> Result<(), String> {
        let holders = self.holders.entry(name.to_owned()).or_default();
        if !holders.contains(&(session, token)) {
            holders.push((session, token));
        }
        self.check_holders(name, now_us)
    }

    /// Records a call that a client is about to make, if it releases a lock.
    pub(super) fn releases(&mut self, call: &Call) {
        if let Call::LockRelease(release) = call
            && let Some(holders) = self.holders.get_mut(&release.name)
        {
            holders.retain(|(_, token)| *token != release.token);
        }
    }

    /// Checks that at most one client considers itself the holder of a lock, by its own clock.
    fn check_holders(&mut self, name: &str, now_us: u64) -> Result<(), String> {
        let Some(holders) = self.holders.get_mut(name) else { return Ok(()) };
        holders.retain(|(session, _)| {
            self.leases.get(session).is_some_and(|l| !l.end_requested && l.guaranteed_us > now_us)
        });
        match holders[..] {
            [] | [_] => Ok(()),
            [one, other, ..] => Err(format!("lock {name} is held by {one:?} and by {other:?}")),
        }
    }
}

fn check_end(id: SessionId, lease: &Lease, ended: SessionEnd) -> Result<(), String> {
    if lease.end_requested || ended.at_us >= lease.due_us {
        return Ok(());
    }
    Err(format!(
        "session {id} (token {}, ttl {} ms) ended at {} us and was owed until {} us",
        lease.token, lease.ttl_ms, ended.at_us, lease.due_us
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_term_has_one_leader_incarnation() {
        let mut guarantees = Guarantees::default();
        assert!(guarantees.leads(3, MemberId(1), 7).unwrap());
        assert!(!guarantees.leads(3, MemberId(1), 7).unwrap());
        assert!(guarantees.leads(3, MemberId(2), 9).is_err());
        assert!(guarantees.leads(3, MemberId(1), 8).is_err());
    }

    #[test]
    fn two_holders_by_their_own_clocks_are_noticed() {
        let create = |id| SessionCreate {
            id: SessionId(id),
            api: SessionApi::Native,
            ttl_ms: 1_000,
            on_expire: OnExpire::Delete,
            name: "".into(),
            metadata: Vec::new(),
            secret: None,
        };
        let mut guarantees = Guarantees::default();
        guarantees.created(&create(1), 5, 0);
        guarantees.created(&create(2), 6, 500_000);
        let release = |token| {
            Call::LockRelease(v1::LockReleaseRequest {
                name: "l".into(),
                token,
                ..Default::default()
            })
        };
        assert!(guarantees.holds("l", SessionId(1), 7, 10_000).is_ok());
        assert!(guarantees.holds("l", SessionId(2), 9, 900_000).is_err());
        guarantees.releases(&release(7));
        assert!(
            guarantees.holds("l", SessionId(2), 10, 900_000).is_err(),
            "a second token is a second grant"
        );
        guarantees.releases(&release(9));
        assert!(
            guarantees.holds("l", SessionId(1), 11, 990_001).is_ok(),
            "its time has passed by then"
        );
    }
}
