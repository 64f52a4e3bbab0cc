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
    /// Makes an agent the representative of its node, and marks the node as alive. A member is also
    /// listed as an instance of the `consul` service, with `port`.
    pub(super) fn attach(
        &mut self,
        spec: &NodeSpec,
        agent: &Agent,
        port: u16,
    ) -> Result<(), Rejection> {
        let name = &spec.name;
        let old = self.m.catalog_node(name).map(|node| (**node).clone());
        let attached = old.as_ref().filter(|node| node.is_attached);
        let was_attached = attached.is_some();

        let is_elsewhere = attached.is_some_and(|node| node.spec.address != spec.address);
        if !agent.is_member && (is_elsewhere || self.m.is_member_name(name)) {
            return Err(invalid(format!(
                "another machine is running as node {name:?}: choose a different name"
            )));
        }

        // An agent that restarts in time keeps its session.
        let session = attached.and_then(|node| node.agent.as_ref()).unwrap_or(agent).session;
        if !was_attached {
            let session_name = [texts::AGENT_SESSION, name].concat();
            self.create_session_for(session, &session_name, name, AGENT_TTL_MS)?;
        }

        let mut node = old.unwrap_or(CatalogNode { created: self.at, ..CatalogNode::default() });
        node.agent = Some(Agent { session, ..agent.clone() });
        node.is_attached = true;
        node.remove_at = None;
        self.set_node(spec, Some(node));
        self.observe_term();

        // The machine may have rebooted, so its checks are critical until they are probed again. A
        // warning would not do, because DNS lists instances with a warning.
        if !was_attached && !agent.is_member {
            let not_probed = CheckResult { status: Health::Critical, output: Box::default() };
            for check in self.checks_of_agent(name) {
                self.report(&check, &not_probed)?;
            }
        }
        self.set_serf_health(name, Health::Passing, texts::AGENT_ALIVE)?;

        if agent.is_member {
            let service = ServiceSpec {
                id: MEMBERS_SERVICE.into(),
                name: MEMBERS_SERVICE.into(),
                port,
                weights: (1, 1),
                ..ServiceSpec::default()
            };
            self.set_service(name, &service)?;
        }
        Ok(())
    }

    /// The checks that the node's own agent probes.
    fn checks_of_agent(&self, node: &str) -> Vec<Arc<CatalogCheck>> {
        let checks = self.m.on_node::<CatalogCheck>(node);
        checks.filter(|check| check.spec.runner == CheckRunner::Agent).cloned().collect()
    }

    /// Handles the end of the session of a node's agent.
    pub(crate) fn agent_session_ended(&mut self, key: &ObjectKey) -> Result<(), Rejection> {
        let node = self.object::<CatalogNode>(key).expect("the session lists the node").clone();
        let spec = node.spec.clone();

        // The node of a current member stays in the catalog. Any other node is removed after a
        // delay.
        let is_member = node.is_member() && self.m.is_member_name(&spec.name);
        let remove_at = match &node.agent {
            Some(agent) if !is_member => Some(self.m.stamp.plus(agent.remove_after_ms)),
            _ => None,
        };
        self.set_node(&spec, Some(CatalogNode { is_attached: false, remove_at, ..node }));

        if is_member { self.mark_member_down(&spec.name) } else { self.mark_agent_down(&spec.name) }
    }

    /// Fails the node's `serfHealth`. The checks that nobody probes any more stop passing.
    fn mark_agent_down(&mut self, node: &str) -> Result<(), Rejection> {
        let result = agent_is_away();
        for check in self.checks_of_agent(node) {
            if check.result.status == Health::Passing {
                self.report(&check, &result)?;
            }
        }
        self.set_serf_health(node, Health::Critical, texts::AGENT_UNREACHABLE)
    }

    /// Takes a member out of the `consul` service, and fails the checks that it has probed itself.
    fn mark_member_down(&mut self, node: &str) -> Result<(), Rejection> {
        self.remove_service(node, MEMBERS_SERVICE)?;

        // End the sessions that have no TTL and depend on `serfHealth`. That check keeps passing
        // for a member, so nothing else would end them.
        self.end_sessions_of(node, |session| {
            session.ttl_ms == 0 && session.checks.iter().any(|id| &**id == SERF_CHECK)
        })?;

        let result = CheckResult { status: Health::Critical, output: texts::MEMBER_AWAY.into() };
        for check in self.checks_of_agent(node) {
            self.report(&check, &result)?;
        }
        Ok(())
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

    /// Runs a request that a client has sent to the agent of the node `own`.
    pub(super) fn agent_op(&mut self, own: &str, request: &AgentOp) -> Result<(), Rejection> {
        let node = &self.m.node_for(own, request).to_owned();
        match request {
            AgentOp::AddService { spec, checks, replaces } => {
                let old = self.m.catalog_service(node, &spec.id).cloned();
                self.set_service(node, spec)?;
                if *replaces && let Some(old) = old {
                    self.remove_replaced_checks(node, &old.checks, checks)?;
                }
                checks.iter().try_for_each(|(spec, result)| self.add_check(node, spec, result))
            }
            AgentOp::RemoveService(id) => {
                self.existing_service(node, id)?;
                self.remove_service(node, id)
            }
            AgentOp::Maintenance { service, reason } => {
                self.set_maintenance(node, service, reason.as_deref())
            }

            AgentOp::AddCheck((spec, result)) => {
                if !spec.service.is_empty() {
                    self.existing_service(node, &spec.service)?;
                }
                self.add_check(node, spec, result)
            }
            AgentOp::RemoveCheck(id) => {
                self.existing_check(node, id)?;
                self.remove_check(node, id)
            }

            AgentOp::Heartbeat { check: id, result } => {
                let check = self.existing_check(node, id)?;
                if !matches!(check.spec.runner, CheckRunner::Ttl(_)) {
                    return Err(invalid(format!("CheckID {id:?} does not have associated TTL")));
                }
                self.report(&check, result)
            }
            AgentOp::Probed { check: id, token, result } => {
                // The check may have been removed or replaced while the probe ran.
                let Ok(check) = self.existing_check(node, id) else { return Ok(()) };
                let is_probed =
                    matches!(check.spec.runner, CheckRunner::Leader | CheckRunner::Agent);
                if is_probed && check.token == *token {
                    self.report(&check, result)?;
                }
                Ok(())
            }
        }
    }

    fn existing_service(&self, node: &str, id: &str) -> Result<&Arc<CatalogService>, Rejection> {
        self.m.catalog_service(node, id).ok_or_else(|| unknown("service", id))
    }

    /// A check that clients may change, which excludes `serfHealth`.
    fn existing_check(&self, node: &str, id: &str) -> Result<Arc<CatalogCheck>, Rejection> {
        let check = self.m.catalog_check(node, id).filter(|_| id != SERF_CHECK);
        check.cloned().ok_or_else(|| unknown("check", id))
    }

    /// Removes the `old` checks of a service that its new registration lacks. Maintenance
    /// continues.
    fn remove_replaced_checks(
        &mut self,
        node: &str,
        old: &[Box<str>],
        new: &[(CheckSpec, CheckResult)],
    ) -> Result<(), Rejection> {
        for id in old {
            let is_kept =
                id.starts_with(SERVICE_MAINTENANCE) || new.iter().any(|(spec, _)| spec.id == *id);
            if !is_kept {
                self.remove_check(node, id)?;
            }
        }
        Ok(())
    }

    /// Starts maintenance by adding a critical check, or ends it if there is no `reason`. An empty
    /// `service` stands for the node.
    fn set_maintenance(
        &mut self,
        node: &str,
        service: &str,
        reason: Option<&str>,
    ) -> Result<(), Rejection> {
        let (id, name) = if service.is_empty() {
            (NODE_MAINTENANCE.to_owned(), texts::NODE_MAINTENANCE_NAME)
        } else {
            let service_id = &self.existing_service(node, service)?.spec.id;
            (format!("{SERVICE_MAINTENANCE}{service_id}"), texts::SERVICE_MAINTENANCE_NAME)
        };
        let Some(reason) = reason else { return self.remove_check(node, &id) };

        let spec = CheckSpec {
            id: id.into(),
            name: name.into(),
            service: service.into(),
            notes: reason.into(),
            ..CheckSpec::default()
        };
        let result = CheckResult { status: Health::Critical, output: Box::default() };
        self.set_check(node, &spec, &result)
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

    /// The node that a request applies to, when it is sent to the agent of node `own`. Behind a
    /// load balancer, the request's service may have been registered through another member.
    pub(crate) fn node_for<'a>(&'a self, own: &'a str, request: &AgentOp) -> &'a str {
        let service = match request {
            // Only the same address and port prove that this is the same service again.
            AgentOp::AddService { spec, .. } if !spec.address.is_empty() => {
                let old = self.agent_service(own, &spec.id);
                old.filter(|old| old.spec.address == spec.address && old.spec.port == spec.port)
            }
            AgentOp::RemoveService(id) | AgentOp::Maintenance { service: id, .. } => {
                self.agent_service(own, id)
            }
            AgentOp::AddCheck((spec, _)) => self.agent_service(own, &spec.service),
            AgentOp::RemoveCheck(id) | AgentOp::Heartbeat { check: id, .. }
                if self.catalog_check(own, id).is_none() =>
            {
                self.at_other_member(own, |node| {
                    let check = self.catalog_check(node, id)?;
                    self.catalog_service(node, &check.spec.service)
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

    /// Finds a service that was registered through another member than `own`, as happens behind a
    /// load balancer. `find` looks for it on one node.
    ///
    /// Each machine may run its own service with the same id, such as `web`. So there is no match
    /// if several members have the service, or if it has no address and its member is alive on a
    /// different machine.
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
        let (node, service) = found.next()?;
        if found.next().is_some() {
            return None;
        }

        let is_local_to_other_machine = service.spec.address.is_empty()
            && node.is_attached
            && node.spec.address != own.spec.address;
        (!is_local_to_other_machine).then_some(service)
    }
}

fn unknown(subject: &str, id: &str) -> Rejection {
    let reason = format!(
        "Unknown {subject} ID {id:?}. Ensure that the {subject} ID is passed, not the {subject} \
         name."
    );
    RuleError::new(RuleErrorCode::NotFound, reason).into()
}
