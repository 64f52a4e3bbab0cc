//! Checks the lock and session guarantees of the Consul API.
//!
//! - A key has one holder: it is granted again only after a release, or after the holder's session
//!   has ended.
//! - After the holder's session ends, the key is not granted within that session's lock delay.
//! - No session lives without its node, or with one of its checks critical or gone.
//! - No key names a session that has ended.
//!
//! The check keeps its own record of the clients' requests, and of when it last saw each session
//! alive.

use crate::trace::Counts;
use std::collections::{BTreeMap, BTreeSet};
use tenure_machine::consul::{ConsulOp, ConsulSession, KeyOp, KeyVerb, Uuid};
use tenure_machine::{Health, LogTime, Machine, Revision};

#[derive(Default)]
pub struct ConsulOracle {
    /// The sessions, as specified in the clients' create requests.
    sessions: BTreeMap<Uuid, ConsulSession>,
    /// The revision and log time at which each session was last seen alive.
    last_alive: BTreeMap<Uuid, (Revision, LogTime)>,
    /// The earliest log time at which any member reached each revision.
    reached: BTreeMap<Revision, LogTime>,
    /// Acknowledged grants by key, and the releases that were sent.
    grants: BTreeMap<Box<str>, BTreeSet<(Revision, Uuid)>>,
    released: BTreeSet<(Box<str>, Uuid)>,
    pub counts: Counts,
}

impl ConsulOracle {
    /// Records an operation that a client is about to send.
    pub fn sent(&mut self, op: &ConsulOp) {
        match op {
            ConsulOp::SessionCreate(session) => {
                drop(self.sessions.insert(session.id, session.clone()))
            }
            ConsulOp::Key(KeyOp { verb: KeyVerb::Unlock, key, session: Some(session), .. }) => {
                self.released.insert((key.clone(), *session));
            }
            _ => {}
        }
    }

    pub fn granted(&mut self, key: &str, session: Uuid, at: Revision) {
        self.counts.add("grants of Consul's locks", 1);
        self.grants.entry(key.into()).or_default().insert((at, session));
    }

    /// Checks that a member has no session without its node and checks, and no key held by an ended
    /// session. Also records the times from which lock delays are checked at the end.
    pub fn inspect(&mut self, machine: &Machine) -> Result<(), String> {
        // Keep the earliest log time at which any member had this revision.
        let revision = machine.revision();
        let stamp = machine.stamp();
        let now = (revision, stamp);
        self.reached.entry(revision).and_modify(|at| *at = stamp.min(*at)).or_insert(stamp);

        let is_alive = |id| machine.consul_session(id).is_some();
        for ConsulSession { id, node, checks, .. } in
            self.sessions.values().filter(|session| is_alive(session.id))
        {
            self.last_alive.entry(*id).and_modify(|last| *last = now.max(*last)).or_insert(now);
            if machine.catalog_node(node).is_none() || machine.session(id.session()).is_none() {
                return Err(format!("session {id} lives without its node {node} at {revision}"));
            }

            let is_up = |check: &str| {
                machine
                    .catalog_check(node, check)
                    .is_some_and(|check| check.result.status != Health::Critical)
            };
            if let Some(check) = checks.iter().find(|check| !is_up(check)) {
                return Err(format!("session {id} outlives its check {check} at {revision}"));
            }
        }

        for pair in machine.consul_keys("") {
            if pair.holder.is_some_and(|id| !is_alive(id)) {
                return Err(format!("{pair:?} is held by a session that has ended"));
            }
        }
        Ok(())
    }

    /// Checks all grants, at the end of a run.
    pub fn finish(&mut self) -> Result<(), String> {
        for (key, grants) in &self.grants {
            for ((_, old), (at, new)) in grants.iter().zip(grants.iter().skip(1)) {
                let is_taken_over = old != new && !self.released.contains(&(key.clone(), *old));
                let Some((revision, stamp)) = self.last_alive.get(old).filter(|_| is_taken_over)
                else {
                    continue;
                };
                if revision >= at {
                    return Err(format!("key {key} has two holders at {at}: {old} and {new}"));
                }
                let delay_ms = self.sessions[old].lock_delay_ns / 1_000_000;
                if self
                    .reached
                    .range(at..)
                    .next()
                    .is_some_and(|(_, granted)| *granted < stamp.plus(delay_ms))
                {
                    return Err(format!(
                        "key {key} was granted at {at}, within the lock delay of {old}"
                    ));
                }
                self.counts.add("grants after a lock delay", (delay_ms > 0).into());
            }
        }
        Ok(())
    }
}
