//! Consul sessions: Tenure sessions that also end when their node is removed or one of their checks
//! fails.
//!
//! A session lives for two TTLs after a renewal, as in Consul. Clients rely on it: Patroni asks for
//! half of the time that it wants.

use std::sync::Arc;

use crate::commit::Commit;
use crate::entry::command::{NEVER_EXPIRES_MS, OnExpire, SessionApi, SessionCreate};
use crate::entry::consul::{ConsulSession, TableIndex, Uuid};
use crate::entry::reply::Rejection;
use crate::rules::consul::{invalid, key_of};
use crate::state::Machine;
use crate::tables::schema::{Health, ObjectKey};
use crate::types::*;

const SESSION_CHECKS_MAX: usize = 64;

impl Commit<'_> {
    /// Creates a Consul session, and the Tenure session that backs it.
    pub(super) fn create_consul_session(&mut self, new: &ConsulSession) -> Result<(), Rejection> {
        self.m.registered_node(&new.node)?;
        if new.checks.len() > SESSION_CHECKS_MAX {
            return Err(invalid(format!(
                "a session can depend on at most {SESSION_CHECKS_MAX} checks"
            )));
        }

        // A session ends when a check becomes critical, so none may be critical from the start.
        for id in &new.checks {
            match self.m.catalog_check(&new.node, id).map(|check| check.result.status) {
                None => return Err(invalid(format!("Missing check '{id}' registration"))),
                Some(Health::Critical) => {
                    return Err(invalid(format!("Check '{id}' is in critical state")));
                }
                Some(_) => {}
            }
        }

        // As in Consul, a session lives for two TTLs after a renewal.
        let ttl_ms = if new.ttl_ms == 0 { NEVER_EXPIRES_MS } else { new.ttl_ms.saturating_mul(2) };
        self.create_session_for(new.id, &new.name, &new.node, ttl_ms)?;
        self.put_object(
            &session_key(new.id.session()),
            ConsulSession { created: self.at, ..new.clone() },
        );
        self.bump_table_index(TableIndex::SESSIONS);
        Ok(())
    }

    /// Creates the Tenure session that backs a Consul session or an agent.
    pub(super) fn create_session_for(
        &mut self,
        id: Uuid,
        name: &str,
        node: &str,
        ttl_ms: u64,
    ) -> Result<(), Rejection> {
        let create = SessionCreate {
            id: id.session(),
            api: SessionApi::Consul,
            ttl_ms,
            on_expire: OnExpire::Delete,
            name: name.into(),
            metadata: vec![("host".into(), node.into())],
            secret: None,
        };
        self.session_create(&create).map(drop)
    }

    pub(super) fn destroy_consul_session(&mut self, id: Uuid) -> Result<(), Rejection> {
        if self.m.consul_session(id).is_some() { self.end_session(id.session()) } else { Ok(()) }
    }

    /// Ends the sessions of a node that `ends` selects, and returns their number.
    pub(super) fn end_sessions_of(
        &mut self,
        node: &str,
        ends: impl Fn(&ConsulSession) -> bool,
    ) -> Result<u64, Rejection> {
        let all = self.meter.scan(self.m.sessions_of_node(node));
        let all = all.inspect(|session| self.meter.charge_reads(session.checks.len() as u64));
        let doomed: Vec<_> =
            all.filter(|session| ends(session)).map(|session| session.id.session()).collect();
        doomed.iter().try_for_each(|id| self.end_session(*id))?;
        Ok(doomed.len() as u64)
    }

    /// Ends the sessions that depend on a check of a node.
    pub(super) fn end_sessions_of_check(
        &mut self,
        node: &str,
        check: &str,
    ) -> Result<(), Rejection> {
        let of_node = self.m.objects.indexes.catalog.sessions.get(&*node.to_ascii_lowercase());
        let all = of_node
            .into_iter()
            .flat_map(|index| index.by_check.range((check.into(), SessionId(0))..));
        let doomed: Vec<_> =
            self.meter.scan(all.take_while(|(id, _)| **id == *check)).map(|(_, id)| *id).collect();
        doomed.into_iter().try_for_each(|id| self.end_session(id))
    }

    pub(crate) fn consul_session_ended(&mut self, key: &ObjectKey) {
        self.remove_object(key);
        self.bump_table_index(TableIndex::SESSIONS);
    }
}

impl Machine {
    pub fn consul_session(&self, id: Uuid) -> Option<&Arc<ConsulSession>> {
        self.objects
            .shared::<ConsulSession>(&session_key(id.session()))
            .filter(|session| session.id == id)
    }

    /// Whether one of a session's objects is only its own [`ConsulSession`].
    pub(crate) fn has_consul_settings(&self, id: SessionId) -> bool {
        self.objects.any(&session_key(id)).is_some()
    }

    pub fn sessions_of_node(&self, node: &str) -> impl Iterator<Item = &Arc<ConsulSession>> {
        let of_node = self.objects.indexes.catalog.sessions.get(&*node.to_ascii_lowercase());
        of_node
            .into_iter()
            .flat_map(|sessions| &sessions.ids)
            .filter_map(|id| self.objects.shared(&session_key(*id)))
    }

    /// The node with the most sessions that have no TTL, and their number.
    pub fn most_sessions_without_ttl(&self) -> Option<(&str, u64)> {
        self.objects
            .indexes
            .catalog
            .by_sessions_without_ttl
            .last()
            .map(|(count, node)| (&**node, *count))
    }
}

fn session_key(id: SessionId) -> ObjectKey {
    key_of::<ConsulSession>(id.0.to_be_bytes())
}
