//! Reads of the Consul catalog. They return the catalog's own entries, and the instances of
//! Tenure's registry in the same shape.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use crate::entry::consul::{
    CatalogCheck, CatalogNode, CatalogService, CheckResult, CheckSpec, NodeSpec, SERVICE_MAINTENANCE, ServiceSpec,
};
use crate::state::Machine;
use crate::tables::schema::{Health, Instance, Service, Stored, instance_parts};
use crate::types::*;

/// An instance of a service, with its node and the checks that decide its health.
pub struct ServiceEntry {
    pub node: Arc<CatalogNode>,
    pub service: Arc<CatalogService>,
    pub checks: Vec<Arc<CatalogCheck>>,
}

impl ServiceEntry {
    /// The worst status among the instance's checks.
    pub fn health(&self) -> Health {
        let has = |status: &Health| self.checks.iter().any(|check| check.result.status == *status);
        [Health::Critical, Health::Warning].into_iter().find(has).unwrap_or(Health::Passing)
    }
}

/// A node with its services and checks, each sorted by id.
pub struct NodeEntry {
    pub node: Arc<CatalogNode>,
    pub services: Vec<Arc<CatalogService>>,
    pub checks: Vec<Arc<CatalogCheck>>,
}

impl Machine {
    /// All objects of a kind, in the order of their names.
    pub fn consul_objects<'a, T: Stored + 'a>(&'a self) -> impl Iterator<Item = &'a Arc<T>> {
        self.objects.list_shared(NamespaceId::DEFAULT, b"", Bound::Unbounded).map(|(_, it)| it)
    }

    /// The registry's services whose names match `name` case-insensitively, each with its index.
    pub fn services_ignoring_case(&self, name: &str) -> Vec<(String, Revision)> {
        let lower = name.to_ascii_lowercase();
        let mixed = self.objects.indexes.instances.mixed_case.get(lower.as_bytes()).into_iter().flatten();
        let names = mixed.map(|key| String::from_utf8_lossy(key.name()).into_owned()).chain([lower.clone()]);
        let index = |name: &str| Some(self.object::<Service>(NamespaceId::DEFAULT, name.as_bytes())?.index);
        names.filter_map(|name| index(&name).map(|index| (name, index))).collect()
    }

    /// The instances of a service, in the order of their ids in the registry.
    pub fn service_entries(&self, name: &str) -> impl Iterator<Item = ServiceEntry> {
        let instances = self.instances(NamespaceId::DEFAULT, name).into_iter();
        instances.map(move |(id, instance, is_kept)| match self.original_of(id, instance) {
            Some((node, service)) => ServiceEntry {
                node: node.clone(),
                service: service.clone(),
                checks: self.checks_of(node, service).cloned().collect(),
            },
            None => self.native_service_entry(name, id, instance, is_kept),
        })
    }

    /// A node with the services and checks that the catalog stores, without native instances.
    pub fn stored_node_entry(&self, node: &Arc<CatalogNode>) -> NodeEntry {
        let name = &node.spec.name;
        let (services, checks) = (self.on_node(name).cloned().collect(), self.on_node(name).cloned().collect());
        NodeEntry { node: node.clone(), services, checks }
    }

    /// All nodes in name order, or just the node named by `only`.
    pub fn node_entries(&self, only: Option<&str>) -> Vec<NodeEntry> {
        let stored: Vec<_> = match only {
            Some(name) => self.catalog_node(name).into_iter().collect(),
            None => self.consul_objects::<CatalogNode>().collect(),
        };
        let mut nodes = BTreeMap::new();
        for node in stored {
            nodes.insert(node.spec.name.to_ascii_lowercase(), self.stored_node_entry(node));
        }
        let objects = &self.objects;
        let instances: Vec<_> = match only {
            Some(name) => {
                objects.indexes.instances.on_host(name).filter_map(|key| Some((key, objects.get(key)?))).collect()
            }
            None => objects.list::<Instance>(NamespaceId::DEFAULT, b"", Bound::Unbounded).collect(),
        };
        for (key, instance) in instances {
            let is_wanted =
                !instance.is_mirrored() && only.is_none_or(|name| name.eq_ignore_ascii_case(instance.host()));
            let Some((name, id)) = instance_parts(key.name()).filter(|_| is_wanted) else { continue };
            let is_kept =
                self.object::<Service>(NamespaceId::DEFAULT, name.as_bytes()).is_some_and(|it| it.keeps(instance));
            let ServiceEntry { node, service, checks } = self.native_service_entry(name, id, instance, is_kept);
            let name = node.spec.name.to_ascii_lowercase();
            let entry = nodes.entry(name).or_insert(NodeEntry { node, services: Vec::new(), checks: Vec::new() });
            entry.services.push(service);
            entry.checks.extend(checks);
        }
        nodes.into_values().collect()
    }

    /// The Consul catalog entry that a registry instance mirrors.
    fn original_of(&self, id: &str, instance: &Instance) -> Option<(&Arc<CatalogNode>, &Arc<CatalogService>)> {
        let host = Some(&*instance.spec.host).filter(|_| instance.is_mirrored())?;
        let ids = [Some(id), id.strip_suffix(host).and_then(|id| id.strip_suffix('@'))];
        let mut services = ids.into_iter().filter_map(|own| self.catalog_service(host, own?));
        Some((self.catalog_node(host)?, services.find(|service| *service.instance == *id)?))
    }

    /// Builds a catalog entry for an instance that was registered through the native API.
    fn native_service_entry(&self, name: &str, id: &str, instance: &Instance, is_kept: bool) -> ServiceEntry {
        let (it, host) = (&instance.spec, instance.host());
        let (created, modified) = (instance.token, instance.token);
        let node = self.catalog_node(host).cloned().unwrap_or_else(|| {
            let spec = NodeSpec { name: host.into(), address: it.address.as_str().into(), ..NodeSpec::default() };
            Arc::new(CatalogNode { spec, created, modified, ..CatalogNode::default() })
        });
        let weight = u16::try_from(it.weight).unwrap_or(u16::MAX);
        let spec = ServiceSpec {
            id: id.into(),
            name: name.into(),
            tags: it.tags.iter().map(|tag| tag.as_str().into()).collect(),
            address: it.address.as_str().into(),
            port: u16::try_from(it.port).unwrap_or(0),
            meta: it.meta.iter().map(|(key, value)| (key.as_str().into(), value.as_str().into())).collect(),
            weights: (weight, weight),
            details: Box::default(),
        };
        let check = |prefix: &str, title: String, status| {
            let (id, service) = (format!("{prefix}{id}").into(), id.into());
            Arc::new(CatalogCheck {
                node: node.spec.name.clone(),
                spec: CheckSpec { id, name: title.into(), service, ..CheckSpec::default() },
                service_name: name.into(),
                service_tags: spec.tags.clone(),
                result: CheckResult { status, output: instance.reason.clone() },
                written: instance.since,
                newest_output: instance.reason.clone(),
                token: created,
                heartbeat_deadline: None,
                remove_at: None,
                created,
                modified: instance.revision,
            })
        };
        let status = if is_kept { Health::Passing } else { instance.checked };
        let mut checks = vec![check("service:", format!("Service '{name}' check"), status)];
        if instance.draining {
            checks.push(check(SERVICE_MAINTENANCE, "Service Maintenance Mode".into(), Health::Critical));
        }
        let service = CatalogService {
            node: node.spec.name.clone(),
            spec,
            instance: id.into(),
            checks: Vec::new(),
            created,
            modified,
        };
        ServiceEntry { node, service: Arc::new(service), checks }
    }
}
