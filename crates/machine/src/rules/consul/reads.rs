//! Reads of the Consul catalog. They return the catalog's own entries, and the instances of
//! Tenure's registry in the same shape.

use std::ops::Bound;
use std::sync::Arc;

use crate::entry::consul::{
    CatalogCheck, CatalogNode, CatalogService, CheckResult, CheckSpec, NodeSpec,
    SERVICE_MAINTENANCE, ServiceSpec,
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
        let mixed =
            self.objects.indexes.instances.mixed_case.get(lower.as_bytes()).into_iter().flatten();
        let names = mixed
            .map(|key| String::from_utf8_lossy(key.name()).into_owned())
            .chain([lower.clone()]);
        let index =
            |name: &str| Some(self.object::<Service>(NamespaceId::DEFAULT, name.as_bytes())?.index);
        names.filter_map(|name| index(&name).map(|index| (name, index))).collect()
    }

    /// The instances of a service, in the order of their ids in the registry.
    pub fn service_entries(&self, name: &str) -> impl Iterator<Item = ServiceEntry> {
        let instances = self.instances(NamespaceId::DEFAULT, name).into_iter();
        instances.map(move |(id, instance, is_kept)| match self.original_of(name, id, instance) {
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
        let (services, checks) =
            (self.on_node(name).cloned().collect(), self.on_node(name).cloned().collect());
        NodeEntry { node: node.clone(), services, checks }
    }

    /// All nodes, or just the node named by `only`: first the stored nodes in name order, then one
    /// entry for each native instance. So a node may appear several times.
    pub fn node_entries<'a>(&'a self, only: Option<&'a str>) -> impl Iterator<Item = NodeEntry> {
        let objects = &self.objects;
        let all_nodes =
            only.is_none().then(|| self.consul_objects::<CatalogNode>()).into_iter().flatten();
        let stored = all_nodes.chain(only.and_then(|name| self.catalog_node(name)));
        let all_instances = only
            .is_none()
            .then(|| objects.list::<Instance>(NamespaceId::DEFAULT, b"", Bound::Unbounded));
        let on_host = only.into_iter().flat_map(|name| objects.indexes.instances.on_host(name));
        let instances = all_instances
            .into_iter()
            .flatten()
            .chain(on_host.filter_map(|key| Some((key, objects.get(key)?))));
        let native = instances.filter_map(move |(key, instance)| {
            let is_wanted = !instance.is_mirrored()
                && only.is_none_or(|name| name.eq_ignore_ascii_case(instance.host()));
            let (name, id) = instance_parts(key.name()).filter(|_| is_wanted)?;
            let is_kept = self
                .object::<Service>(NamespaceId::DEFAULT, name.as_bytes())
                .is_some_and(|it| it.keeps(instance));
            let ServiceEntry { node, service, checks } =
                self.native_service_entry(name, id, instance, is_kept);
            Some(NodeEntry { node, services: vec![service], checks })
        });
        stored.map(|node| self.stored_node_entry(node)).chain(native)
    }

    /// The Consul catalog entry that a registry instance mirrors. `free_instance` chooses the ids.
    fn original_of(
        &self,
        name: &str,
        id: &str,
        instance: &Instance,
    ) -> Option<(&Arc<CatalogNode>, &Arc<CatalogService>)> {
        let host = Some(&*instance.spec.host).filter(|_| instance.is_mirrored())?;
        let with_host = [Some(id), id.rsplit_once('#').map(|(id, _)| id)].into_iter().flatten();
        let ids = [id]
            .into_iter()
            .chain(with_host.filter_map(|id| id.strip_suffix(host)?.strip_suffix('@')));
        let mut services = ids.filter_map(|own| self.catalog_service(host, own));
        let is_original = |service: &&Arc<CatalogService>| {
            *service.instance == *id && *service.spec.name == *name
        };
        Some((self.catalog_node(host)?, services.find(is_original)?))
    }

    /// Builds a catalog entry for an instance that was registered through the native API.
    fn native_service_entry(
        &self,
        name: &str,
        id: &str,
        instance: &Instance,
        is_kept: bool,
    ) -> ServiceEntry {
        let (it, host) = (&instance.spec, instance.host());
        let (created, modified) = (instance.token, instance.token);
        let node = self.catalog_node(host).cloned().unwrap_or_else(|| {
            let spec = NodeSpec {
                name: host.into(),
                address: it.address.as_str().into(),
                ..NodeSpec::default()
            };
            Arc::new(CatalogNode { spec, created, modified, ..CatalogNode::default() })
        });
        let weight = u16::try_from(it.weight).unwrap_or(u16::MAX);
        let spec = ServiceSpec {
            id: id.into(),
            name: name.into(),
            tags: it.tags.iter().map(|tag| tag.as_str().into()).collect(),
            address: it.address.as_str().into(),
            port: u16::try_from(it.port).unwrap_or(0),
            meta: it
                .meta
                .iter()
                .map(|(key, value)| (key.as_str().into(), value.as_str().into()))
                .collect(),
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
            checks.push(check(
                SERVICE_MAINTENANCE,
                "Service Maintenance Mode".into(),
                Health::Critical,
            ));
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
