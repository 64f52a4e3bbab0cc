//! Reads of the Consul catalog. They return the catalog's own entries, and the instances of
//! Tenure's registry in the same shape.

use std::ops::Bound;
use std::sync::Arc;

use crate::entry::consul::{
    CatalogCheck, CatalogNode, CatalogService, CheckResult, CheckSpec, NodeSpec,
    SERVICE_MAINTENANCE, ServiceSpec,
};
use crate::state::Machine;
use crate::tables::schema::{Health, Instance, ObjectKey, Service, Stored, instance_parts};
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
        let services = self.on_node(name).cloned().collect();
        let checks = self.on_node(name).cloned().collect();
        NodeEntry { node: node.clone(), services, checks }
    }

    /// All nodes, or just the node named by `only`: first the stored nodes in name order, then one
    /// entry for each native instance. So a node may appear several times.
    pub fn node_entries<'a>(&'a self, only: Option<&'a str>) -> impl Iterator<Item = NodeEntry> {
        let objects = &self.objects;

        // In each of these two chains, `only` leaves one half empty.
        let all_nodes = only.is_none().then(|| self.consul_objects::<CatalogNode>());
        let named_node = only.and_then(|name| self.catalog_node(name));
        let nodes = all_nodes.into_iter().flatten().chain(named_node);

        let all_instances = only
            .is_none()
            .then(|| objects.list::<Instance>(NamespaceId::DEFAULT, b"", Bound::Unbounded));
        let on_named_host = only
            .into_iter()
            .flat_map(|name| objects.indexes.instances.on_host(name))
            .filter_map(|key| Some((key, objects.get(key)?)));
        let instances = all_instances.into_iter().flatten().chain(on_named_host);

        let stored = nodes.map(|node| self.stored_node_entry(node));
        let native = instances
            .filter(move |(_, instance)| {
                only.is_none_or(|name| name.eq_ignore_ascii_case(instance.host()))
            })
            .filter_map(|(key, instance)| self.native_node_entry(key, instance));
        stored.chain(native)
    }

    /// An instance of the registry as a node with one service. `None` if the instance is only the
    /// copy of a service in the catalog.
    fn native_node_entry(&self, key: &ObjectKey, instance: &Instance) -> Option<NodeEntry> {
        if instance.is_mirrored() {
            return None;
        }

        let (name, id) = instance_parts(key.name())?;
        let service = self.object::<Service>(NamespaceId::DEFAULT, name.as_bytes());
        let is_kept = service.is_some_and(|service| service.keeps(instance));
        let ServiceEntry { node, service, checks } =
            self.native_service_entry(name, id, instance, is_kept);
        Some(NodeEntry { node, services: vec![service], checks })
    }

    /// The Consul catalog entry that a registry instance mirrors. `free_instance` chooses the ids.
    fn original_of(
        &self,
        name: &str,
        id: &str,
        instance: &Instance,
    ) -> Option<(&Arc<CatalogNode>, &Arc<CatalogService>)> {
        let host = instance.is_mirrored().then_some(&*instance.spec.host)?;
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

    /// Builds a catalog entry for an instance that was registered through the native API. An
    /// instance that its service keeps in use despite a failed check (`is_kept`) is shown as
    /// passing.
    fn native_service_entry(
        &self,
        name: &str,
        id: &str,
        instance: &Instance,
        is_kept: bool,
    ) -> ServiceEntry {
        let node = self.node_of_instance(instance);
        let spec = Self::service_spec_of(name, id, instance);

        // Consul expresses both health and draining as checks.
        let check = |prefix: &str, title: String, status| {
            Arc::new(CatalogCheck {
                node: node.spec.name.clone(),
                spec: CheckSpec {
                    id: format!("{prefix}{id}").into(),
                    name: title.into(),
                    service: id.into(),
                    ..CheckSpec::default()
                },
                service_name: name.into(),
                service_tags: spec.tags.clone(),
                result: CheckResult { status, output: instance.reason.clone() },
                written: instance.since,
                newest_output: instance.reason.clone(),
                token: instance.token,
                heartbeat_deadline: None,
                remove_at: None,
                created: instance.token,
                modified: instance.revision,
            })
        };
        let status = if is_kept { Health::Passing } else { instance.checked };
        let mut checks = vec![check("service:", format!("Service '{name}' check"), status)];
        if instance.drain.is_some() {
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
            created: instance.token,
            modified: instance.token,
        };
        ServiceEntry { node, service: Arc::new(service), checks }
    }

    /// The catalog's node for the host of a native instance, or a made-up one if it has none.
    fn node_of_instance(&self, instance: &Instance) -> Arc<CatalogNode> {
        let host = instance.host();
        if let Some(node) = self.catalog_node(host) {
            return node.clone();
        }

        let spec = NodeSpec {
            name: host.into(),
            address: instance.spec.address.as_str().into(),
            ..NodeSpec::default()
        };
        Arc::new(CatalogNode {
            spec,
            created: instance.token,
            modified: instance.token,
            ..CatalogNode::default()
        })
    }

    fn service_spec_of(name: &str, id: &str, instance: &Instance) -> ServiceSpec {
        let spec = &instance.spec;
        let weight = u16::try_from(spec.weight).unwrap_or(u16::MAX);
        let meta =
            spec.meta.iter().map(|(key, value)| (key.as_str().into(), value.as_str().into()));

        ServiceSpec {
            id: id.into(),
            name: name.into(),
            tags: spec.tags.iter().map(|tag| tag.as_str().into()).collect(),
            address: spec.address.as_str().into(),
            port: u16::try_from(spec.port).unwrap_or(0),
            meta: meta.collect(),
            weights: (weight, weight),
            details: Box::default(),
        }
    }
}
