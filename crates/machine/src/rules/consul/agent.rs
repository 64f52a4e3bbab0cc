//! Agents: the processes that represent nodes, and the requests that clients send to them.
//!
//! An agent has no state of its own. It renews a session, and its services and checks are in the
//! catalog. When that session ends, the node's `serfHealth` becomes critical, and later the node is
//! removed.
//!
//! A member is the agent of its own node, with two differences. Clients often reach members through
//! a load balancer, so a member also finds the services that were registered through another
//! member. And a member's services do not depend on it: its `serfHealth` keeps passing while it is
//! down.

use std::sync::Arc;

use crate::commit::Commit;
use crate::entry::consul::{
    Agent, AgentOp, CatalogCheck, CatalogNode, CatalogService, CheckResult, CheckRunner, CheckSpec,
    MEMBERS_SERVICE, NODE_MAINTENANCE, NodeSpec, SERF_CHECK, SERVICE_MAINTENANCE, ServiceSpec,
};
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::entry::texts;
use crate::rules::consul::invalid;
use crate::state::Machine;
use crate::tables::schema::{Health, ObjectKey};

/// An agent can be restarted within this time without any effect.
const AGENT_TTL_MS: u64 = 20_000;

impl Commit<'_> {
    pub(super) fn attach(
        &mut self,
        spec: &NodeSpec,
        agent: &Agent,
        port: u16,
    ) -> Result<(), Rejection> {
        let name = &spec.name;
        let mut node = self.m.catalog_node(name).map(|node| (**node).clone());
        let known = node.as_ref().filter(|node| node.is_attached);
        let is_elsewhere = known.is_some_and(|node| node.spec.address != spec.address);
        if !agent.is_member && (is_elsewhere || self.m.is_member_name(name)) {
            return Err(invalid(format!(
                "another machine is running as node {name:?}: choose a different name"
            )));
        }
        let session =
            known.and_then(|node| node.agent.as_ref()).map_or(agent.session, |known| known.session);
        if known.is_none() {
            self.create_session_for(
                session,
                &[texts::AGENT_SESSION, name].concat(),
                name,
                AGENT_TTL_MS,
            )?;
        }
        let returns = known.is_none() && !agent.is_member;
        let attached =
            node.get_or_insert(CatalogNode { created: self.at, ..CatalogNode::default() });
        (attached.agent, attached.is_attached, attached.remove_at) =
            (Some(Agent { session, ..agent.clone() }), true, None);
        self.set_node(spec, node);
        self.observe_term();
        if returns {
            // The machine may have rebooted. DNS would list an instance that is only a warning.
            let own = self
                .m
                .on_node::<CatalogCheck>(name)
                .filter(|check| check.spec.runner == CheckRunner::Agent);
            let not_probed = CheckResult { status: Health::Critical, output: Box::default() };
            own.cloned()
                .collect::<Vec<_>>()
                .iter()
                .try_for_each(|check| self.report(check, &not_probed))?;
        }
        self.set_serf_health(name, Health::Passing, texts::AGENT_ALIVE)?;
        if agent.is_member {
            let (id, name) = (MEMBERS_SERVICE.into(), MEMBERS_SERVICE.into());
            self.set_service(
                &spec.name,
                &ServiceSpec { id, name, port, weights: (1, 1), ..ServiceSpec::default() },
            )?;
        }
        Ok(())
    }

    /// Handles the end of the session of a node's agent.
    pub(crate) fn agent_session_ended(&mut self, key: &ObjectKey) -> Result<(), Rejection> {
        let node = self.object::<CatalogNode>(key).expect("the session lists the node").clone();
        let spec = node.spec.clone();
        let (name, stays) = (&spec.name, node.is_member() && self.m.is_member_name(&spec.name));
        let remove_at = node
            .agent
            .as_ref()
            .filter(|_| !stays)
            .map(|agent| self.m.stamp.plus(agent.remove_after_ms));
        self.set_node(&spec, Some(CatalogNode { is_attached: false, remove_at, ..node }));
        if !stays {
            let result = agent_is_away();
            let own = self
                .m
                .on_node::<CatalogCheck>(name)
                .filter(|check| check.spec.runner == CheckRunner::Agent);
            let passing: Vec<_> =
                own.filter(|check| check.result.status == Health::Passing).cloned().collect();
            passing.iter().try_for_each(|check| self.report(check, &result))?;
            return self.set_serf_health(name, Health::Critical, texts::AGENT_UNREACHABLE);
        }
        self.remove_service(name, MEMBERS_SERVICE)?;
        // End the sessions that have no TTL and depend on `serfHealth`. That check keeps passing
        // for a member, so nothing else would end them.
        self.end_sessions_of(name, |it| {
            it.ttl_ms == 0 && it.checks.iter().any(|id| &**id == SERF_CHECK)
        })?;
        let own = self
            .m
            .on_node::<CatalogCheck>(name)
            .filter(|check| check.spec.runner == CheckRunner::Agent);
        let result = CheckResult { status: Health::Critical, output: texts::MEMBER_AWAY.into() };
        own.cloned().collect::<Vec<_>>().iter().try_for_each(|check| self.report(check, &result))
    }

    fn set_serf_health(
        &mut self,
        node: &str,
        status: Health,
        output: &str,
    ) -> Result<(), Rejection> {
        let spec = CheckSpec {
            id: SERF_CHECK.into(),
            name: texts::SERF_CHECK_NAME.into(),
            ..CheckSpec::default()
        };
        self.set_check(node, &spec, &CheckResult { status, output: output.into() })
    }

    pub(super) fn agent_op(&mut self, own: &str, request: &AgentOp) -> Result<(), Rejection> {
        let node = &self.m.node_for(own, request).to_owned();
        let check = |id: &str| {
            let known = self.m.catalog_check(node, id).filter(|_| id != SERF_CHECK);
            known.cloned().ok_or_else(|| unknown("check", id))
        };
        let service = |id: &str| {
            self.m.catalog_service(node, id).cloned().ok_or_else(|| unknown("service", id))
        };
        match request {
            AgentOp::AddService { spec, checks, replaces } => {
                let old = service(&spec.id).map(|old| old.checks.clone()).unwrap_or_default();
                self.set_service(node, spec)?;
                let is_kept = |id: &str| {
                    id.starts_with(SERVICE_MAINTENANCE) || checks.iter().any(|new| *new.0.id == *id)
                };
                old.iter()
                    .filter(|id| *replaces && !is_kept(id))
                    .try_for_each(|id| self.remove_check(node, id))?;
                checks.iter().try_for_each(|(spec, result)| self.add_check(node, spec, result))
            }
            AgentOp::RemoveService(id) => service(id).and_then(|_| self.remove_service(node, id)),
            AgentOp::AddCheck((spec, result)) => {
                if !spec.service.is_empty() {
                    service(&spec.service)?;
                }
                self.add_check(node, spec, result)
            }
            AgentOp::RemoveCheck(id) => check(id).and_then(|_| self.remove_check(node, id)),
            AgentOp::Heartbeat { check: id, result } => match check(id)? {
                check if matches!(check.spec.runner, CheckRunner::Ttl(_)) => {
                    self.report(&check, result)
                }
                _ => Err(invalid(format!("CheckID {id:?} does not have associated TTL"))),
            },
            AgentOp::Probed { check: id, token, result } => match check(id) {
                Ok(check)
                    if check.token == *token
                        && matches!(
                            check.spec.runner,
                            CheckRunner::Leader | CheckRunner::Agent
                        ) =>
                {
                    self.report(&check, result)
                }
                _ => Ok(()),
            },
            AgentOp::Maintenance { service: of, reason } => {
                let (id, name) = match &**of {
                    "" => (NODE_MAINTENANCE.into(), texts::NODE_MAINTENANCE_NAME.into()),
                    of => (
                        format!("{SERVICE_MAINTENANCE}{}", service(of)?.spec.id).into(),
                        texts::SERVICE_MAINTENANCE_NAME.into(),
                    ),
                };
                let spec = CheckSpec { id, name, service: of.clone(), ..CheckSpec::default() };
                let Some(notes) = reason.clone() else { return self.remove_check(node, &spec.id) };
                let result = CheckResult { status: Health::Critical, output: Box::default() };
                self.set_check(node, &CheckSpec { notes, ..spec }, &result)
            }
        }
    }

    /// Registers a check. A re-registered check keeps its result, so that its service stays listed.
    fn add_check(
        &mut self,
        node: &str,
        spec: &CheckSpec,
        first: &CheckResult,
    ) -> Result<(), Rejection> {
        self.check_budget()?;
        let result = self.m.catalog_check(node, &spec.id).map_or(first, |old| &old.result).clone();
        let cannot_run =
            spec.runner == CheckRunner::Agent && !self.m.registered_node(node)?.is_attached;
        self.set_check(
            node,
            spec,
            &if cannot_run && result.status == Health::Passing { agent_is_away() } else { result },
        )
    }
}

/// The result of a check that was passing, and has no agent to run it. It is not critical, which
/// could deregister a service whose agent is only restarting.
fn agent_is_away() -> CheckResult {
    CheckResult { status: Health::Warning, output: texts::AGENT_AWAY.into() }
}

impl Machine {
    pub(super) fn is_member_name(&self, name: &str) -> bool {
        self.members().any(|member| member.is_live() && member.name.eq_ignore_ascii_case(name))
    }

    /// The addresses and ports on which live agents listen: all, or only those at one IP address.
    pub fn agent_listeners<'a>(
        &'a self,
        only: Option<&'a str>,
    ) -> impl Iterator<Item = &'a (Box<str>, u16)> {
        let from = self
            .objects
            .indexes
            .catalog
            .agent_listeners
            .range((only.unwrap_or_default().into(), 0)..);
        from.map(|(listener, _)| listener)
            .take_while(move |(address, _)| only.is_none_or(|only| **address == *only))
    }

    /// The node that a request applies to, when it is sent to the agent of node `own`.
    pub(crate) fn node_for<'a>(&'a self, own: &'a str, request: &AgentOp) -> &'a str {
        let service = match request {
            AgentOp::AddService { spec, .. } => {
                let is_same = |it: &&Arc<CatalogService>| {
                    (&it.spec.address, it.spec.port) == (&spec.address, spec.port)
                };
                self.agent_service(own, &spec.id)
                    .filter(|_| !spec.address.is_empty())
                    .filter(is_same)
            }
            AgentOp::RemoveService(id) | AgentOp::Maintenance { service: id, .. } => {
                self.agent_service(own, id)
            }
            AgentOp::AddCheck((spec, _)) => self.agent_service(own, &spec.service),
            AgentOp::RemoveCheck(id) | AgentOp::Heartbeat { check: id, .. }
                if self.catalog_check(own, id).is_none() =>
            {
                self.at_other_member(own, |node| {
                    self.catalog_service(node, &self.catalog_check(node, id)?.spec.service)
                })
            }
            _ => None,
        };
        service.map_or(own, |service| &service.node)
    }

    /// Resolves a service id for the agent of node `own`. A member also finds services of other
    /// members.
    pub fn agent_service(&self, own: &str, id: &str) -> Option<&Arc<CatalogService>> {
        self.catalog_service(own, id)
            .or_else(|| self.at_other_member(own, |node| self.catalog_service(node, id)))
    }

    /// The service that `find` returns for exactly one other member. Each machine may run its own
    /// service with the same id, such as `web`. So a service without an address is not matched
    /// while its member is alive on a different machine.
    fn at_other_member<'a>(
        &'a self,
        own: &str,
        find: impl Fn(&str) -> Option<&'a Arc<CatalogService>>,
    ) -> Option<&'a Arc<CatalogService>> {
        let own = self.catalog_node(own).filter(|node| node.is_member())?;
        // A member that has rejoined has several records.
        let names: std::collections::BTreeSet<&str> =
            self.members().map(|member| &*member.name).collect();
        let nodes = names
            .into_iter()
            .filter_map(|name| self.catalog_node(name))
            .filter(|node| node.is_member());
        let mut found = nodes.filter_map(|node| Some((node, find(&node.spec.name)?)));
        let (node, service) = found.next().filter(|_| found.next().is_none())?;
        (!service.spec.address.is_empty()
            || !node.is_attached
            || node.spec.address == own.spec.address)
            .then_some(service)
    }
}

fn unknown(subject: &str, id: &str) -> Rejection {
    let reason = format!(
        "Unknown {subject} ID {id:?}. Ensure that the {subject} ID is passed, not the {subject} \
         name."
    );
    RuleError::new(RuleErrorCode::NotFound, reason).into()
}
