//! The catalog: nodes, their services, and the checks of both.
//!
//! Each service is also an instance of Tenure's registry, with the worst status among its checks
//! and those of its node. That copy is written here and nowhere else. It gives native clients the
//! service, and gives Consul's clients one index for each name of a service.
//!
//! A check that becomes critical, or is removed, ends the sessions that depend on it in the same
//! commit.
//! Names of nodes ignore case.
//!
//! A change of a node, or of one of its checks, rewrites the copies of all its services. That
//! happens once for each write (see `Commit::batched`). It also happens on expiry, which cannot be
//! refused, so the size of a node is limited.

use std::ops::Bound;
use std::sync::Arc;

use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::consul::{
    CatalogCheck, CatalogNode, CatalogService, CatalogVerb, CheckResult, CheckRunner, CheckSpec,
    MEMBERS_SERVICE, NodeSpec, SERF_CHECK, ServiceSpec, TableIndex,
};
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::entry::texts;
use crate::rules::access::checks::PrincipalRef;
use crate::rules::consul::{invalid, key_of, precondition_failed};
use crate::state::Machine;
use crate::tables::counts::Delta;
use crate::tables::memory::Tier;
use crate::tables::schema::{
    Drain, Health, Instance, ObjectKey, STATUS_TEXT_BYTES, Stored, instance_name,
};
use crate::types::*;

/// The maximum number of checks per service or node. `CHECKS_MAX` limits the whole catalog.
const OWN_CHECKS_MAX: usize = 128;
const CHECKS_MAX: u64 = 200_000;
/// A check's new output is written to the catalog at most this often, unless the status changes
/// too.
const OUTPUT_SYNC_INTERVAL_MS: u64 = 300_000;

// ---- Nodes ----

impl Commit<'_> {
    pub(super) fn change_node(
        &mut self,
        verb: CatalogVerb,
        spec: &NodeSpec,
    ) -> Result<(), Rejection> {
        let old = self.m.catalog_node(&spec.name).cloned();
        check_index(verb, old.as_ref().map(|old| old.modified), || {
            format!("node {:?}", spec.name)
        })?;
        match (verb, old) {
            (CatalogVerb::Delete(_), _) => return self.remove_node(&spec.name),
            // Keep the existing node: `Ensure` never overwrites, and only an attached node's agent
            // may change it.
            (_, Some(old)) if verb == CatalogVerb::Ensure || old.is_attached => {}
            (_, old) => self.set_node(spec, old.as_deref().cloned()),
        }
        Ok(())
    }

    /// Stores a node with the given spec. If the spec has changed, updates the registry copies of
    /// the node's services.
    pub(super) fn set_node(&mut self, spec: &NodeSpec, node: Option<CatalogNode>) {
        let key = node_key(&spec.name);
        let node = node.unwrap_or(CatalogNode { created: self.at, ..CatalogNode::default() });
        let is_new = node.spec != *spec;
        let node = CatalogNode {
            spec: spec.clone(),
            modified: if is_new { self.at } else { node.modified },
            ..node
        };
        if self.object(&key) != Some(&node) {
            self.put_object(&key, node);
            self.bump_table_index(TableIndex::CATALOG);
        }
        if is_new {
            self.defer_mirror(&spec.name, "");
        }
    }

    pub(crate) fn remove_node(&mut self, name: &str) -> Result<(), Rejection> {
        let Some(node) = self.m.catalog_node(name).cloned() else { return Ok(()) };
        self.end_sessions_of(name, |_| true)?;
        let services: Vec<_> = self.m.on_node::<CatalogService>(name).cloned().collect();
        self.batched(|commit| {
            services.iter().try_for_each(|service| commit.remove_service(name, &service.spec.id))
        })?;
        node.checks.iter().for_each(|id| self.remove_object(&key_on::<CatalogCheck>(name, id)));
        self.remove_object(&node_key(name));
        self.bump_table_index(TableIndex::CATALOG);
        // If the node's agent is alive, it notices the end of its session, and registers the node
        // again.
        match &node.agent {
            Some(agent) if node.is_attached => self.end_session(agent.session.session()),
            _ => Ok(()),
        }
    }
}

// ---- Services ----

impl Commit<'_> {
    pub(super) fn change_service(
        &mut self,
        verb: CatalogVerb,
        node: &str,
        spec: &ServiceSpec,
    ) -> Result<(), Rejection> {
        let modified = self.m.catalog_service(node, &spec.id).map(|old| old.modified);
        check_index(verb, modified, || format!("service {:?} on node {node:?}", spec.id))?;
        if matches!(verb, CatalogVerb::Delete(_)) {
            self.remove_service(node, &spec.id)
        } else {
            self.set_service(node, spec)
        }
    }

    /// Registers or updates a service, and its copy in the native registry. It keeps its checks.
    pub(super) fn set_service(&mut self, node: &str, spec: &ServiceSpec) -> Result<(), Rejection> {
        let node = self.m.registered_node(node)?.spec.name.clone();
        let old = self.m.catalog_service(&node, &spec.id).cloned();
        let bytes_before = self.m.node_bytes(&node);

        // The registry groups instances by the service's name, so a new name needs a new instance.
        let instance = match &old {
            Some(old) if old.spec == *spec => return Ok(()),
            Some(old) if old.spec.name == spec.name => old.instance.clone(),
            _ => self.free_instance(&node, spec)?,
        };
        if let Some(old) = old.as_ref().filter(|old| old.spec.name != spec.name) {
            self.remove_instance(&instance_key(old));
        }

        let service = CatalogService {
            node,
            spec: spec.clone(),
            instance,
            checks: old.as_ref().map_or_else(Vec::new, |old| old.checks.clone()),
            created: old.map_or(self.at, |old| old.created),
            modified: self.at,
        };
        self.copy_service_to_checks(&service)?;
        self.put_object(&key_on::<CatalogService>(&service.node, &spec.id), service.clone());
        self.bump_table_index(TableIndex::CATALOG);
        self.mirror(&service, &self.node_checks(&service.node));

        // A member must be able to list itself, however full its node is.
        if &*spec.id == MEMBERS_SERVICE {
            return Ok(());
        }
        self.check_node_size(&service.node, bytes_before)
    }

    /// Updates the copies of a service's name and tags in its checks.
    fn copy_service_to_checks(&mut self, service: &CatalogService) -> Result<(), Rejection> {
        let CatalogService { node, spec, checks, .. } = service;
        for id in checks {
            self.check_budget()?;
            let check =
                self.m.catalog_check(node, id).expect("a service lists the checks that exist");
            if check.service_name == spec.name && check.service_tags == spec.tags {
                continue;
            }

            let check = CatalogCheck {
                service_name: spec.name.clone(),
                service_tags: spec.tags.clone(),
                modified: self.at,
                ..(**check).clone()
            };
            self.put_object(&key_on::<CatalogCheck>(node, id), check);
        }
        Ok(())
    }

    /// Refuses a registration that has grown a node from `before` bytes to more than its limit.
    fn check_node_size(&self, node: &str, before: u64) -> Result<(), Rejection> {
        let max = self.m.work_portion();
        if self.m.node_bytes(node) <= max.max(before) {
            return Ok(());
        }
        let reason = format!(
            "the services and checks of node {node:?} take more than {max} bytes: use more nodes"
        );
        Err(RuleError::new(RuleErrorCode::TooLarge, reason).fact("limit", max).into())
    }

    /// The registry id for a new service: the first of `ID`, `ID@NODE`, `ID@NODE#2`, ... that is
    /// free. So no registration can keep another one out by taking its id.
    fn free_instance(&self, node: &str, spec: &ServiceSpec) -> Result<Box<str>, Rejection> {
        // A member must be able to list itself, even if others have filled its service.
        if (&*spec.id, &*spec.name) != (MEMBERS_SERVICE, MEMBERS_SERVICE)
            || !self.m.is_member_name(node)
        {
            self.check_instances(&key_of::<Instance>(instance_name(&spec.name, "")))?;
        }
        let mut ids = (0u64..).map(|number| match number {
            0 => spec.id.to_string(),
            1 => format!("{}@{node}", spec.id),
            _ => format!("{}@{node}#{number}", spec.id),
        });
        let free = ids.find(|id| self.m.instance(NamespaceId::DEFAULT, &spec.name, id).is_none());
        Ok(free.expect("a service has a limited number of instances").into())
    }

    pub(super) fn remove_service(&mut self, node: &str, id: &str) -> Result<(), Rejection> {
        self.check_budget()?;
        let Some(service) = self.m.catalog_service(node, id).cloned() else { return Ok(()) };
        service.checks.iter().try_for_each(|id| self.end_sessions_of_check(node, id))?;
        service.checks.iter().for_each(|id| self.remove_object(&key_on::<CatalogCheck>(node, id)));
        self.remove_object(&key_on::<CatalogService>(node, id));
        self.remove_instance(&instance_key(&service));
        Ok(())
    }

    /// Notes that the registry copy of a service is out of date. An empty `id` means all services
    /// of the node.
    fn defer_mirror(&mut self, node: &str, id: &str) {
        let deferred = self.deferred.as_mut().expect("the catalog only changes in a batch");
        match id {
            "" => deferred.nodes.insert(node.to_ascii_lowercase()),
            id => deferred.mirrors.insert((node.to_ascii_lowercase(), id.into())),
        };
    }

    /// Rewrites the registry copies that are out of date.
    pub(crate) fn update_mirrors(&mut self) -> Result<(), Rejection> {
        let Some(deferred) = &mut self.deferred else { return Ok(()) };
        let nodes = std::mem::take(&mut deferred.nodes);
        let mirrors = std::mem::take(&mut deferred.mirrors);

        for node in &nodes {
            let checks = self.node_checks(node);
            for service in self.m.on_node::<CatalogService>(node).cloned().collect::<Vec<_>>() {
                self.check_budget()?;
                self.mirror(&service, &checks);
            }
        }

        for (node, id) in mirrors.iter().filter(|(node, _)| !nodes.contains(node)) {
            self.check_budget()?;
            if let Some(service) = self.m.catalog_service(node, id).cloned() {
                self.mirror(&service, &self.node_checks(node));
            }
        }
        Ok(())
    }

    /// The checks of a node that belong to no service.
    fn node_checks(&self, node: &str) -> Vec<Arc<CatalogCheck>> {
        self.m
            .catalog_node(node)
            .map_or_else(Vec::new, |entry| self.find_checks(node, &entry.checks))
    }

    fn find_checks(&self, node: &str, ids: &[Box<str>]) -> Vec<Arc<CatalogCheck>> {
        self.meter.charge_reads(ids.len() as u64);
        ids.iter().filter_map(|id| self.m.catalog_check(node, id)).cloned().collect()
    }

    /// Mirrors a Consul service into Tenure's native service registry.
    fn mirror(&mut self, service: &CatalogService, node_checks: &[Arc<CatalogCheck>]) {
        let node = self.m.catalog_node(&service.node).expect("a service has a node");

        // The instance is as healthy as its worst check. Maintenance shows as draining instead.
        let service_checks = self.find_checks(&service.node, &service.checks);
        let checks = || node_checks.iter().chain(&service_checks);
        let with_status = |status| {
            checks().find(|check| check.result.status == status && !check.is_maintenance())
        };
        let worst = with_status(Health::Critical).or_else(|| with_status(Health::Warning));
        let checked = worst.map_or(Health::Passing, |check| check.result.status);

        let ServiceSpec { address, port, tags, meta, weights, .. } = &service.spec;
        let (passing_weight, warning_weight) = *weights;
        let spec = v1::ServiceInstance {
            address: if address.is_empty() { &node.spec.address } else { address }.to_string(),
            port: u32::from(*port),
            host: service.node.to_string(),
            tags: tags.iter().map(ToString::to_string).collect(),
            meta: meta.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect(),
            weight: u32::from(if checked == Health::Warning {
                warning_weight
            } else {
                passing_weight
            }),
            ..Default::default()
        };

        // The new copy continues the history of the old one.
        let key = instance_key(service);
        let old = self.object::<Instance>(&key);
        let instance = Instance {
            spec: spec.into(),
            token: service.created,
            revision: self.at,
            registered: old.map_or(self.m.stamp, |old| old.registered),
            checked,
            reason: worst.map(|check| reason_for(&check.spec.id)).unwrap_or_default(),
            since: old.filter(|old| old.checked == checked).map_or(self.m.stamp, |old| old.since),
            // The guard against mass failure only counts critical instances that were once up.
            was_up: checked == Health::Critical
                && old.is_some_and(|old| old.checked != Health::Critical || old.was_up),
            drain: checks().any(|check| check.is_maintenance()).then_some(Drain::Operator),
            deregister_at: None,
            user: Box::default(),
            owner_id: Box::default(),
        };
        self.put_object(&key, instance);
        self.touch_service(&key);
    }

    /// Raises the catalog's index after a change in the registry. Does nothing until the Consul API
    /// has been used.
    pub(crate) fn touch_catalog(&mut self, service: &ObjectKey) {
        if service.namespace() == NamespaceId::DEFAULT
            && self.m.table_index(TableIndex::CATALOG) > 0
        {
            self.bump_table_index(TableIndex::CATALOG);
        }
    }
}

// ---- Checks ----

impl Commit<'_> {
    pub(super) fn change_check(
        &mut self,
        verb: CatalogVerb,
        node: &str,
        spec: &CheckSpec,
        result: &CheckResult,
    ) -> Result<(), Rejection> {
        let modified = self.m.catalog_check(node, &spec.id).map(|old| old.modified);
        check_index(verb, modified, || format!("check {:?} on node {node:?}", spec.id))?;
        match verb {
            CatalogVerb::Delete(_) => self.remove_check(node, &spec.id),
            _ => self.set_check(node, spec, result),
        }
    }

    /// Registers a check with its result, or replaces the node's check with the same id.
    pub(super) fn set_check(
        &mut self,
        node: &str,
        spec: &CheckSpec,
        result: &CheckResult,
    ) -> Result<(), Rejection> {
        let node = &self.m.registered_node(node)?.spec.name.clone();
        let bytes_before = self.m.node_bytes(node);
        let service = self.m.catalog_service(node, &spec.service).cloned();
        if service.is_none() && !spec.service.is_empty() {
            return Err(invalid(format!("Missing service registration: {:?}", spec.service)));
        }

        // A check that moves to another service starts afresh.
        if self.m.catalog_check(node, &spec.id).is_some_and(|old| old.spec.service != spec.service)
        {
            self.remove_check(node, &spec.id)?;
        }

        let old = self.m.catalog_check(node, &spec.id).cloned();
        match &old {
            Some(old) if old.spec == *spec && old.result == *result => return Ok(()),
            Some(_) => {}
            None => self.list_check(node, spec, Delta::Add)?,
        }

        let (service_name, service_tags) = service
            .map(|service| (service.spec.name.clone(), service.spec.tags.clone()))
            .unwrap_or_default();
        let same_spec = old.as_ref().filter(|old| old.spec == *spec);
        let is_registration = &*spec.id != SERF_CHECK && same_spec.is_none();
        let check = CatalogCheck {
            node: node.clone(),
            spec: spec.clone(),
            service_name,
            service_tags,
            result: result.clone(),
            written: self.m.stamp,
            newest_output: result.output.clone(),
            token: same_spec.map_or(self.at, |old| old.token),
            heartbeat_deadline: self.next_heartbeat_deadline(spec),
            remove_at: old.as_ref().and_then(|old| old.remove_at),
            created: old.map_or(self.at, |old| old.created),
            modified: self.at,
        };
        self.publish_check(check)?;

        // Only a registration may be refused for its size. A change of status must succeed, and so
        // must `serfHealth`, the check that shows whether the node's agent is alive.
        if is_registration { self.check_node_size(node, bytes_before) } else { Ok(()) }
    }

    /// Records the result of a heartbeat or a probe. If only the output has changed, blocking
    /// queries are woken at most once per `OUTPUT_SYNC_INTERVAL_MS`.
    pub(super) fn report(
        &mut self,
        check: &CatalogCheck,
        result: &CheckResult,
    ) -> Result<(), Rejection> {
        // The status must be stored even in full memory. The output is then cut to the space that
        // the check already has: that of its last output, or its reservation. The factor is 4
        // because a check has two copies of the output, and each counts twice.
        let mut output = &*result.output;
        if !self.m.has_capacity(NamespaceId::DEFAULT, Tier::Data, 4 * output.len() as u64) {
            let reserved = if matches!(check.spec.runner, CheckRunner::Ttl(_)) {
                0
            } else {
                STATUS_TEXT_BYTES
            };
            output = &output[..output.floor_char_boundary(check.newest_output.len().max(reserved))];
        }
        let result = &CheckResult { status: result.status, output: output.into() };

        // Clients see `result`. Until that is published again, only `newest_output` changes.
        let new = CatalogCheck {
            heartbeat_deadline: self.next_heartbeat_deadline(&check.spec),
            newest_output: result.output.clone(),
            ..check.clone()
        };
        let is_text_due = check.result.output.is_empty()
            || check.written.plus(OUTPUT_SYNC_INTERVAL_MS) <= self.m.stamp;
        if result.status != check.result.status || (is_text_due && *result != check.result) {
            return self.publish_check(CatalogCheck { result: result.clone(), ..new });
        }

        self.set_object_silently(
            &key_on::<CatalogCheck>(&check.node, &check.spec.id),
            Some(new.into_object()),
        );
        Ok(())
    }

    fn next_heartbeat_deadline(&self, spec: &CheckSpec) -> Option<(LogTime, u64)> {
        let CheckRunner::Ttl(ms) = spec.runner else { return None };
        Some((self.m.stamp.plus(ms), self.m.position.term.0))
    }

    /// Stores a check as a visible change, which wakes blocking queries.
    fn publish_check(&mut self, check: CatalogCheck) -> Result<(), Rejection> {
        let node = check.node.clone();
        let spec = check.spec.clone();

        let is_critical = check.result.status == Health::Critical;
        let deregisters = is_critical && spec.deregister_after_ms > 0 && !spec.service.is_empty();
        let remove_at = deregisters
            .then(|| check.remove_at.unwrap_or(self.m.stamp.plus(spec.deregister_after_ms)));

        let check = CatalogCheck { remove_at, written: self.m.stamp, modified: self.at, ..check };
        self.put_object(&key_on::<CatalogCheck>(&node, &spec.id), check);
        self.check_changed(&node, &spec, is_critical)
    }

    pub(super) fn remove_check(&mut self, node: &str, id: &str) -> Result<(), Rejection> {
        let Some(check) = self.m.catalog_check(node, id).cloned() else { return Ok(()) };
        self.list_check(node, &check.spec, Delta::Remove)?;
        self.remove_object(&key_on::<CatalogCheck>(node, id));
        self.check_changed(node, &check.spec, true)
    }

    fn check_changed(
        &mut self,
        node: &str,
        spec: &CheckSpec,
        ends_sessions: bool,
    ) -> Result<(), Rejection> {
        self.bump_table_index(TableIndex::CATALOG);
        self.defer_mirror(node, &spec.service);
        if ends_sessions {
            self.end_sessions_of_check(node, &spec.id)?;
        }
        Ok(())
    }

    /// Adds a check to the list of its service or its node, or removes it from there.
    fn list_check(&mut self, node: &str, spec: &CheckSpec, delta: Delta) -> Result<(), Rejection> {
        let is_full = self.m.objects.indexes.catalog.checks >= CHECKS_MAX;
        let new_list = |old: &[Box<str>]| {
            // `serfHealth` is exempt from the limits, because it is set when an agent's session
            // ends, and that must not fail.
            if delta == Delta::Add
                && &*spec.id != SERF_CHECK
                && (is_full || old.len() >= OWN_CHECKS_MAX)
            {
                let reason = format!(
                    "too many checks: a service or a node can have {OWN_CHECKS_MAX}, the catalog \
                     {CHECKS_MAX}"
                );
                return Err(RuleError::new(RuleErrorCode::Quota, reason));
            }

            let mut checks: Vec<_> = old.iter().filter(|id| **id != spec.id).cloned().collect();
            if delta == Delta::Add {
                checks.push(spec.id.clone());
            }
            checks.sort();
            Ok(checks)
        };

        // Clients do not see these lists, so the change wakes no blocking query.
        if let Some(old) = self.m.catalog_service(node, &spec.service) {
            let service = CatalogService { checks: new_list(&old.checks)?, ..(**old).clone() };
            let key = key_on::<CatalogService>(node, &spec.service);
            self.set_object_silently(&key, Some(service.into_object()));
        } else {
            let old = self.m.registered_node(node)?;
            let entry = CatalogNode { checks: new_list(&old.checks)?, ..(**old).clone() };
            self.set_object_silently(&node_key(node), Some(entry.into_object()));
        }
        Ok(())
    }

    /// Handles a check whose TTL has expired, or which has been critical for too long.
    pub(crate) fn check_due(&mut self, key: &ObjectKey) -> Result<(), Rejection> {
        let Some(check) = self.object::<CatalogCheck>(key).cloned() else { return Ok(()) };

        // Without a running TTL, the deadline can only be the one for deregistering the service.
        let (Some((_, heartbeat_term)), CheckRunner::Ttl(ttl_ms)) =
            (check.heartbeat_deadline, check.spec.runner)
        else {
            return self.remove_service(&check.node, &check.spec.service);
        };
        if check.remove_at.is_some_and(|remove_at| remove_at <= self.m.stamp) {
            return self.remove_service(&check.node, &check.spec.service);
        }

        // Heartbeats may have failed while there was no leader, so a new term restarts the whole
        // TTL.
        let until = self.observe_term().plus(ttl_ms);
        let term = self.m.position.term.0;
        let is_extended = heartbeat_term != term && until > self.m.stamp;

        // Clients see no change if the TTL restarts, or if the check is critical already.
        if is_extended || check.result.status == Health::Critical {
            let heartbeat_deadline = is_extended.then_some((until, term));
            self.set_object_silently(
                key,
                Some(CatalogCheck { heartbeat_deadline, ..check }.into_object()),
            );
            return Ok(());
        }

        let output: Box<str> = match &*check.newest_output {
            "" => texts::TTL_EXPIRED.into(),
            last => [texts::TTL_EXPIRED_AFTER, last].concat().into(),
        };
        let result = CheckResult { status: Health::Critical, output: output.clone() };
        self.publish_check(CatalogCheck {
            result,
            newest_output: output,
            heartbeat_deadline: None,
            ..check
        })
    }

    /// Returns the log time at which these rules first saw the current term.
    pub(super) fn observe_term(&mut self) -> LogTime {
        if self.m.table_index(TableIndex::TERM) != self.m.position.term.0 {
            self.set_table_index_silently(TableIndex::TERM, self.m.position.term.0);
            self.set_table_index_silently(TableIndex::TERM_BEGAN, self.m.stamp.0);
        }
        LogTime(self.m.table_index(TableIndex::TERM_BEGAN))
    }
}

impl Machine {
    pub fn catalog_node(&self, name: &str) -> Option<&Arc<CatalogNode>> {
        self.objects.shared(&node_key(name))
    }

    fn node_bytes(&self, name: &str) -> u64 {
        self.objects.indexes.catalog.node_bytes.get(&name.to_ascii_lowercase())
    }

    pub(super) fn registered_node(&self, name: &str) -> Result<&Arc<CatalogNode>, Rejection> {
        self.catalog_node(name)
            .ok_or_else(|| invalid(format!("Missing node registration: {name:?}")))
    }

    pub fn catalog_service(&self, node: &str, id: &str) -> Option<&Arc<CatalogService>> {
        self.objects.shared(&key_on::<CatalogService>(node, id))
    }

    /// The start of the newest output of the check that a registry copy names as its reason, if the
    /// caller may read that check. The copy does not store it, because outputs change too often.
    pub(crate) fn failing_check_output(
        &self,
        principal: PrincipalRef<'_>,
        copy: &Instance,
    ) -> Option<&str> {
        let id = copy
            .reason
            .strip_prefix(texts::CHECK_REASON)?
            .strip_suffix('`')
            .filter(|_| copy.is_mirrored())?;
        let check = self
            .catalog_check(&copy.spec.host, id)
            .filter(|check| self.can_read_check(principal, check))?;
        let output = check.newest_output.trim();
        Some(&output[..output.floor_char_boundary(256)]).filter(|output| !output.is_empty())
    }

    pub fn catalog_check(&self, node: &str, id: &str) -> Option<&Arc<CatalogCheck>> {
        self.objects.shared(&key_on::<CatalogCheck>(node, id))
    }

    /// The services or the checks of a node, in the order of their ids.
    pub fn on_node<'a, T: Stored + 'a>(
        &'a self,
        node: &str,
    ) -> impl Iterator<Item = &'a Arc<T>> + use<'a, T> {
        let prefix = key_on::<T>(node, "");
        let all =
            self.objects.list_shared(NamespaceId::DEFAULT, b"", Bound::Included(prefix.name()));
        all.take_while(move |(key, _)| key.name().starts_with(prefix.name())).map(|(_, it)| it)
    }

    /// The checks that decide the health of a service: first those of its node.
    pub fn checks_of<'a>(
        &'a self,
        node: &'a CatalogNode,
        service: &'a CatalogService,
    ) -> impl Iterator<Item = &'a Arc<CatalogCheck>> {
        node.checks
            .iter()
            .chain(&service.checks)
            .filter_map(|id| self.catalog_check(&service.node, id))
    }
}

/// Refuses a change that expects a different revision. `modified` is `None` if the entry does not
/// exist.
fn check_index(
    verb: CatalogVerb,
    modified: Option<Revision>,
    describe: impl Fn() -> String,
) -> Result<(), Rejection> {
    let action = match verb {
        CatalogVerb::Set(Some(expected)) if expected != modified.unwrap_or_default() => "set",
        CatalogVerb::Delete(Some(expected)) if Some(expected) != modified => "delete",
        _ => return Ok(()),
    };
    Err(precondition_failed(format!("failed to {action} {}, index is stale", describe())))
}

/// Names the check that decides the health of an instance. A long id is cut, because a check of a
/// node is repeated in all of its instances.
fn reason_for(check: &str) -> Box<str> {
    let id = &check[..check.floor_char_boundary(STATUS_TEXT_BYTES - texts::CHECK_REASON.len() - 1)];
    [texts::CHECK_REASON, id, "`"].concat().into()
}

fn node_key(name: &str) -> ObjectKey {
    key_of::<CatalogNode>(name.to_ascii_lowercase())
}

/// The object key of a service or a check on `node`.
fn key_on<T: Stored>(node: &str, id: &str) -> ObjectKey {
    key_of::<T>(instance_name(&node.to_ascii_lowercase(), id))
}

fn instance_key(service: &CatalogService) -> ObjectKey {
    key_of::<Instance>(instance_name(&service.spec.name, &service.instance))
}
