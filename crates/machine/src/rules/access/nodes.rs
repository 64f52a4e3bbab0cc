//! Permissions for the nodes of Consul's catalog.
//!
//! A node and its own checks need a permission for `services`, by the name of the node. That does
//! not include the services on the node, and a permission for a service does not include its node:
//!
//! - Readers of a service get what they need to use it: the node's name, the status of the node's
//!   checks, and the node's address if the service has none.
//! - Removing a node, or changing its address, needs a permission for each of its services too.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::entry::consul::{
    CatalogCheck, CatalogNode, CatalogService, CatalogVerb, CheckResult, CheckSpec, ConsulOp,
    NodeSpec,
};
use crate::entry::rule_error::RuleError;
use crate::rules::access::checks::{Caller, NameSet, PrincipalRef};
use crate::rules::consul::reads::ServiceEntry;
use crate::state::Machine;
use crate::tables::permissions::Verb;
use crate::tables::schema::Kind;
use crate::types::*;

impl Machine {
    /// Whether the caller may read a node's address, its metadata and its own checks.
    pub fn can_read_node(&self, principal: PrincipalRef<'_>, node: &CatalogNode) -> bool {
        self.can_list(principal, Kind::Services, &node.spec.name)
    }

    /// Whether the caller may read a check, which belongs to a service or else to its node.
    pub fn can_read_check(&self, principal: PrincipalRef<'_>, check: &CatalogCheck) -> bool {
        let owner = if check.spec.service.is_empty() { &check.node } else { &check.service_name };
        self.can_list(principal, Kind::Services, owner)
    }

    /// The node as the caller may see it: without address and metadata, unless it may read them.
    pub fn visible_node(
        &self,
        principal: PrincipalRef<'_>,
        node: &Arc<CatalogNode>,
    ) -> Arc<CatalogNode> {
        if self.can_read_node(principal, node) { node.clone() } else { node.with_only_address("") }
    }

    /// An instance as the caller may see it. The caller must be allowed to read its service.
    pub fn visible_instance(
        &self,
        principal: PrincipalRef<'_>,
        entry: ServiceEntry,
    ) -> ServiceEntry {
        if self.can_read_node(principal, &entry.node) {
            return entry;
        }
        let ServiceEntry { node, service, checks } = entry;
        let address = if service.spec.address.is_empty() { &*node.spec.address } else { "" };
        let visible = |check: Arc<CatalogCheck>| {
            if check.spec.service.is_empty() { check.only_status() } else { check }
        };
        ServiceEntry {
            node: node.with_only_address(address),
            checks: checks.into_iter().map(visible).collect(),
            service,
        }
    }

    /// Whether the caller may change every service and node.
    pub fn can_write_all_services(&self, principal: PrincipalRef<'_>) -> bool {
        self.caller(principal, NamespaceId::DEFAULT)
            .may(Kind::Services, Verb::Write, NameSet::Prefix(b""))
            .is_ok()
    }

    /// Checks that the caller may change a node, or act as its agent.
    pub fn may_write_node(&self, principal: PrincipalRef<'_>, node: &str) -> Result<(), RuleError> {
        self.caller(principal, NamespaceId::DEFAULT).may_use_node(self, Verb::Write, node)
    }
}

impl CatalogNode {
    fn with_only_address(&self, address: &str) -> Arc<Self> {
        let spec = NodeSpec {
            name: self.spec.name.clone(),
            address: address.into(),
            ..NodeSpec::default()
        };
        Arc::new(Self { spec, agent: self.agent.clone(), checks: Vec::new(), ..*self })
    }
}

impl CatalogCheck {
    fn only_status(&self) -> Arc<Self> {
        let id = &self.spec.id;
        Arc::new(Self {
            node: self.node.clone(),
            spec: CheckSpec { id: id.clone(), name: id.clone(), ..CheckSpec::default() },
            service_name: Box::default(),
            service_tags: Vec::new(),
            result: CheckResult { status: self.result.status, output: Box::default() },
            newest_output: Box::default(),
            ..*self
        })
    }
}

/// The stored name of the node whose services `op` would remove or move, if there is one.
fn node_with_affected_services<'a>(machine: &'a Machine, op: &ConsulOp) -> Option<&'a str> {
    let (ConsulOp::Node { spec, .. } | ConsulOp::Attach { spec, .. }) = op else { return None };
    let old = machine.catalog_node(&spec.name)?;
    let moves =
        !old.is_attached && (old.spec.name != spec.name || old.spec.address != spec.address);

    let affects_services = match op {
        ConsulOp::Node { verb: CatalogVerb::Delete(_), .. } => true,
        ConsulOp::Node { verb: CatalogVerb::Set(_), .. } => moves,
        ConsulOp::Attach { agent, .. } => {
            // The services of a node leave with its agent, after the delay that the agent sets.
            let leaves_sooner =
                old.agent.as_ref().is_none_or(|old| agent.remove_after_ms < old.remove_after_ms);
            moves || leaves_sooner
        }
        _ => false,
    };
    affects_services.then_some(&*old.spec.name)
}

impl Caller<'_> {
    /// Checks a permission for a node. Names of nodes ignore case, but permissions do not. So the
    /// stored name decides, or another spelling would give access to the node.
    pub(super) fn may_use_node(
        &self,
        machine: &Machine,
        verb: Verb,
        name: &str,
    ) -> Result<(), RuleError> {
        let name = machine.catalog_node(name).map_or(name, |node| &node.spec.name);
        self.may(Kind::Services, verb, NameSet::One(name.as_bytes()))
    }

    /// Checks that the caller may write the services that `ops` remove or move with their nodes.
    pub(super) fn may_change_services_of_nodes(
        &self,
        machine: &Machine,
        ops: &[ConsulOp],
    ) -> Result<(), RuleError> {
        // Each node is walked only once, however many operations name it.
        let nodes: BTreeSet<_> =
            ops.iter().filter_map(|op| node_with_affected_services(machine, op)).collect();

        for node in nodes {
            for service in machine.on_node::<CatalogService>(node) {
                let name = service.spec.name.as_bytes();
                self.may_stored(
                    Kind::Services,
                    Verb::Write,
                    name,
                    format_args!("a service of node `{node}`"),
                )?;
            }
        }
        Ok(())
    }
}
