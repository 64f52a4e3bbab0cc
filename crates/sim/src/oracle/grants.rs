//! Checks resources that are held under a fencing token: locks in any mode, election leadership,
//! and instance registrations.
//!
//! # What is checked, using the replies of clients
//!
//! - Grants that exclude each other never share a token.
//! - Before a client receives a later grant, the earlier one has ended: a client has asked to
//!   release it, or its session has ended.
//! - Nothing is granted to a session that has ended.
//! - Every use of a token happened before the next grant that excludes it, before its release,
//!   before the end of its session, and before an operator revoked it.
//!
//! Every commit has a revision of its own, and tokens are revisions.

use std::collections::BTreeMap;
use tenure_machine::{HoldMode, SessionId};

/// A resource that is held under a token: its kind and its name.
pub type Resource = (&'static str, Vec<u8>);

#[derive(Clone, Debug, PartialEq)]
pub struct Grant {
    pub call: u64,
    pub session: SessionId,
    /// The owner of the grant. No other owner may receive the same grant.
    pub owner: String,
    pub mode: HoldMode,
    pub slots: Vec<u32>,
    /// The simulation step at which a client received the grant.
    pub observed_at: u64,
}

impl Grant {
    fn excludes(&self, other: &Self) -> bool {
        match (self.mode, other.mode) {
            (HoldMode::Permits(_), HoldMode::Permits(_)) => {
                self.slots.iter().any(|slot| other.slots.contains(slot))
            }
            (HoldMode::Shared, HoldMode::Shared) => false,
            _ => true,
        }
    }

    fn is_exclusive(&self) -> bool {
        self.mode == HoldMode::Exclusive
    }
}

#[derive(Debug)]
struct TokenUse {
    resource: Resource,
    token: u64,
    at: u64,
    operation: &'static str,
}

#[derive(Default)]
pub struct GrantOracle {
    grants: BTreeMap<Resource, BTreeMap<u64, Vec<Grant>>>,
    uses: Vec<TokenUse>,
    /// Grants whose release was requested, with the step of the first request.
    may_end: BTreeMap<(Resource, u64), u64>,
    /// For each released grant, a revision by which it had ended. Only for resources with a single
    /// holder.
    ended: BTreeMap<(Resource, u64), u64>,
    /// The revision at which an operator revoked a token, for all holders of that token.
    revoked: BTreeMap<(Resource, u64), u64>,
    /// How often each session requested a resource. On a repeated request, the later grant replaces
    /// the earlier one.
    requested: BTreeMap<(Resource, SessionId), u32>,
    /// For each ended session: a revision by which it had ended, and the step at which that was
    /// observed.
    sessions: BTreeMap<SessionId, (u64, u64)>,
}

fn describe(resource: &Resource) -> String {
    format!("{} {}", resource.0, resource.1.escape_ascii())
}

impl GrantOracle {
    /// Records a grant. Fails if its session had ended, or a conflicting grant has the same token.
    // Tokens are revisions, so a token also says when the grant was made.
    pub fn granted(&mut self, resource: Resource, token: u64, grant: Grant) -> Result<(), String> {
        if let Some((ended, _)) =
            self.sessions.get(&grant.session).filter(|(ended, _)| *ended < token)
        {
            let resource = describe(&resource);
            let session = grant.session;
            return Err(format!(
                "{resource} was granted under {token} to session {session}, which had ended at \
                 {ended}"
            ));
        }

        let of_token = self.grants.entry(resource.clone()).or_default().entry(token).or_default();
        let is_same = |known: &&Grant| known.session == grant.session && known.owner == grant.owner;
        // Reporting the same grant to the same owner again is allowed, even in another mode: an
        // exclusive holder that reacquires the lock may have asked for a weaker one.
        if of_token.iter().any(|known| is_same(&known) && known.slots == grant.slots) {
            return Ok(());
        }

        if let Some(other) = of_token.iter().find(|known| known.excludes(&grant)) {
            return Err(format!(
                "token {token} of {} went to {other:?} and to {grant:?}",
                describe(&resource)
            ));
        }
        of_token.push(grant);
        Ok(())
    }

    /// Records that a session is about to request a resource. A repeated request gets a new token.
    pub fn requested(&mut self, resource: Resource, session: SessionId) {
        *self.requested.entry((resource, session)).or_default() += 1;
    }

    pub fn may_end(&mut self, resource: Resource, token: u64, step: u64) {
        self.may_end.entry((resource, token)).or_insert(step);
    }

    pub fn ended(&mut self, resource: Resource, token: u64, at: u64) {
        let known = self.ended.entry((resource, token)).or_insert(at);
        *known = at.min(*known);
    }

    pub fn revoked(&mut self, resource: Resource, token: u64, at: u64) {
        let known = self.revoked.entry((resource, token)).or_insert(at);
        *known = at.min(*known);
    }

    pub fn session_ended(&mut self, session: SessionId, at: u64, step: u64) {
        self.sessions.entry(session).or_insert((at, step));
    }

    /// Records that an operation under this token was accepted at revision `at`.
    pub fn token_used(&mut self, resource: Resource, token: u64, at: u64, operation: &'static str) {
        self.uses.push(TokenUse { resource, token, at, operation });
    }

    /// Checks all grants and token uses that were recorded so far.
    pub fn check(&self) -> Result<(), String> {
        for ((resource, token), at) in &self.ended {
            if let Some(revoked) =
                self.revoked.get(&(resource.clone(), *token)).filter(|revoked| *revoked < at)
            {
                let resource = describe(resource);
                return Err(format!(
                    "{resource} was released under {token} at {at}, but an operator had revoked it \
                     at {revoked}"
                ));
            }
        }
        self.uses.iter().try_for_each(|token_use| self.check_use(token_use))?;
        self.grants.iter().try_for_each(|(resource, grants)| self.check_overlaps(resource, grants))
    }

    /// Checks that a token was still valid at the revision at which a use of it was accepted.
    fn check_use(&self, token_use: &TokenUse) -> Result<(), String> {
        let TokenUse { resource, token, at, operation } = token_use;
        let key = (resource.clone(), *token);
        let done =
            format!("{operation} of {} was accepted under {token} at {at}", describe(resource));
        if let Some(revoked) = self.revoked.get(&key).filter(|revoked| *revoked < at) {
            return Err(format!("{done}, which an operator had revoked at {revoked}"));
        }

        // The remaining checks need to know the token's one holder.
        let grants = self.grants.get(resource);
        let Some([grant]) = grants.and_then(|grants| grants.get(token)).map(Vec::as_slice) else {
            return Ok(());
        };
        if at < token {
            return Err(format!("{done}, before it was granted"));
        }

        // Tokens are revisions, so these grants came between this one and its use.
        let mut between =
            grants.into_iter().flat_map(|grants| grants.range(token + 1..(*at).max(token + 1)));
        if let Some((newer, _)) =
            between.find(|(_, newer)| newer.iter().any(|newer| newer.excludes(grant)))
        {
            return Err(format!("{done}, after it was granted under {newer}"));
        }

        // Other holders may keep a shared token valid after this grant has ended.
        if !grant.is_exclusive() {
            return Ok(());
        }
        if let Some(ended) = self.ended.get(&key).filter(|ended| *ended < at) {
            return Err(format!("{done}, which was released at {ended}"));
        }
        match self.sessions.get(&grant.session).filter(|(ended, _)| ended < at) {
            Some((ended, _)) => Err(format!("{done}, whose session had ended at {ended}")),
            None => Ok(()),
        }
    }

    /// Checks that no client received a grant while an earlier, conflicting one was certainly held.
    fn check_overlaps(
        &self,
        resource: &Resource,
        grants: &BTreeMap<u64, Vec<Grant>>,
    ) -> Result<(), String> {
        for (token, earlier) in grants {
            for grant in earlier {
                // A repeated request of the session may have replaced this grant.
                let requests = self.requested.get(&(resource.clone(), grant.session));
                if requests.is_some_and(|count| *count > 1) {
                    continue;
                }

                // The grant is held at least until its release is requested or its session ends.
                // These times, like `observed_at`, are steps of the simulation.
                let release = self.may_end.get(&(resource.clone(), *token)).copied();
                let session_end = self.sessions.get(&grant.session).map(|(_, step)| *step);
                let held_until = release.into_iter().chain(session_end).min().unwrap_or(u64::MAX);

                let mut later = grants
                    .range(token + 1..)
                    .flat_map(|(token, all)| all.iter().map(move |g| (token, g)));
                let overlaps =
                    |other: &Grant| other.observed_at < held_until && other.excludes(grant);
                if let Some((newer, other)) = later.find(|(_, other)| overlaps(other)) {
                    let resource = describe(resource);
                    return Err(format!(
                        "{resource} is held under {token} by {grant:?}, which had not been ended, \
                         and was granted under {newer} to {other:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenure_machine::Permits;

    fn resource() -> Resource {
        ("lock", b"l".to_vec())
    }

    fn grant(call: u64, mode: HoldMode, slots: &[u32]) -> Grant {
        Grant {
            call,
            session: SessionId(call),
            owner: String::new(),
            mode,
            slots: slots.to_vec(),
            observed_at: call,
        }
    }

    #[test]
    fn a_reader_beside_a_writer_is_noticed() {
        let mut all = GrantOracle::default();
        all.granted(resource(), 5, grant(1, HoldMode::Shared, &[])).unwrap();
        all.granted(resource(), 5, grant(2, HoldMode::Shared, &[])).unwrap();
        all.granted(resource(), 7, grant(3, HoldMode::Shared, &[])).unwrap();
        assert!(all.check().is_ok());
        assert!(
            all.granted(resource(), 7, grant(4, HoldMode::Exclusive, &[])).is_err(),
            "one commit"
        );
        all.granted(resource(), 8, grant(4, HoldMode::Exclusive, &[])).unwrap();
        assert!(all.check().is_err());
        (1..=2).for_each(|session| all.session_ended(SessionId(session), 8, 3));
        all.session_ended(SessionId(3), 8, 5);
        assert!(all.check().is_err(), "it ended after the writer had its grant");
        all.may_end(resource(), 7, 4);
        assert!(all.check().is_ok());
    }

    #[test]
    fn a_slot_with_two_holders_is_noticed() {
        let permits = HoldMode::Permits(Permits { count: 1, of: 3 });
        let mut all = GrantOracle::default();
        all.granted(resource(), 5, grant(1, permits, &[0])).unwrap();
        all.granted(resource(), 6, grant(2, permits, &[1])).unwrap();
        assert!(all.check().is_ok());
        all.granted(resource(), 9, grant(3, permits, &[1])).unwrap();
        assert!(all.check().is_err());
        all.may_end(resource(), 6, 2);
        assert!(all.check().is_ok());
    }

    #[test]
    fn the_use_of_a_stale_token_is_noticed() {
        let act = |at: u64, change: fn(&mut GrantOracle)| {
            let mut all = GrantOracle::default();
            all.granted(resource(), 5, grant(1, HoldMode::Exclusive, &[])).unwrap();
            all.may_end(resource(), 5, 0);
            change(&mut all);
            all.token_used(resource(), 5, at, "a write");
            all.check()
        };
        assert!(act(20, |_| ()).is_ok());
        assert!(
            act(20, |all| all.granted(resource(), 9, grant(2, HoldMode::Exclusive, &[])).unwrap())
                .is_err()
        );
        assert!(
            act(8, |all| all.granted(resource(), 9, grant(2, HoldMode::Exclusive, &[])).unwrap())
                .is_ok()
        );
        assert!(act(20, |all| all.ended(resource(), 5, 12)).is_err());
        assert!(act(20, |all| all.revoked(resource(), 5, 12)).is_err());
        assert!(act(20, |all| all.session_ended(SessionId(1), 12, 0)).is_err());
    }

    #[test]
    fn a_grant_to_an_ended_session_is_noticed() {
        let mut all = GrantOracle::default();
        all.session_ended(SessionId(1), 4, 0);
        assert!(all.granted(resource(), 5, grant(1, HoldMode::Shared, &[])).is_err());
    }
}
