//! Reads of services and their instances, and the list of instances to probe.

use std::collections::BTreeSet;
use std::ops::Bound;

use tenure_wire::tenure::v1::{self, Health};

use crate::entry::rule_error::{RuleError, RuleErrorCode, ensure, text};
use crate::rules::pages::{page, page_limit, start_after};
use crate::rules::reads::{QueryContext, Read};
use crate::rules::registry::names::{InstanceRef, check_label};
use crate::state::Machine;
use crate::tables::schema::{
    CheckDeadline, Instance, Object, ObjectKey, Service, instance_name, instance_parts,
};
use crate::types::*;

const WAIT_MAX_MS: u64 = 20_000;

impl Read for v1::ServiceListRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::ServiceListReply, RuleError> {
        // A service without instances is kept only to preserve its change index, and is not listed.
        let listed = |(key, service): (&ObjectKey, &Service)| {
            (
                text(key.name()),
                service.remove_at.is_none().then(|| view.machine.summary(key, service)),
            )
        };
        let found = view.visible::<Service>(b"", self.after.as_bytes()).map(listed);
        let (services, next) = page(found, page_limit(self.limit)?);
        Ok(v1::ServiceListReply { services, next, ..Default::default() })
    }
}

/// If the request asks for it, the server waits for a change before it reads.
impl Read for v1::ServiceGetRequest {
    /// Returns the matching instances of a service, and the index from which to watch it.
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::ServiceGetReply, RuleError> {
        check_get(self)?;

        let Selection { wanted, removed } = view.machine.select_instances(view.namespace, self);
        let mut instances = Vec::new();
        for (id, instance, is_kept) in wanted {
            let mut message = instance.to_message(id, is_kept);
            if let Some(output) = view.machine.failing_check_output(view.principal, instance) {
                message.reason = format!("{}: {output}", message.reason);
            }
            instances.push(message);
        }

        Ok(match view.machine.service(view.namespace, &self.service) {
            Some(v1::ServiceSummary { index, guarded, guard_percent, .. }) => v1::ServiceGetReply {
                index,
                guarded,
                guard_percent,
                instances,
                partial: removed.is_some(),
                removed: removed.unwrap_or_default(),
                ..Default::default()
            },
            // The service is unknown, so use the current revision as its index.
            None => v1::ServiceGetReply {
                index: view.machine.revision().0,
                instances,
                ..Default::default()
            },
        })
    }
}

/// Stateless validation of a request to read service instances.
pub fn check_get(request: &v1::ServiceGetRequest) -> Result<(), RuleError> {
    check_healths("health", &request.health)?;
    ensure(
        !request.all || request.health.is_empty(),
        "all",
        "specify `all` or `health`, not both",
    )?;
    ensure(request.tags.len() <= 64, "tags", "an instance can have at most 64 tags")?;
    check_label("service", &request.service)?;
    ensure(request.wait_ms <= WAIT_MAX_MS, "wait_ms", "a wait can last at most 20,000 ms")?;
    ensure(request.wait_ms == 0 || !request.stale, "stale", "`stale` cannot be used with `wait_ms`")
}

/// Stateless validation of a transaction condition on a service instance.
pub(crate) fn check_registered(request: &v1::RegisteredInstance) -> Result<(), RuleError> {
    check_healths("compares.registered.health", &request.health)?;
    check_label("compares.registered.service", &request.service)?;
    check_label("compares.registered.instance", &request.instance)
}

fn check_healths(field: &str, healths: &[i32]) -> Result<(), RuleError> {
    let is_known = |health: &i32| *health != 0 && Health::try_from(*health).is_ok();
    ensure(healths.iter().all(is_known), field, "unknown health")
}

impl Instance {
    /// Whether the request selects this instance. `kept` means that the mass-failure guard lists
    /// the instance although it is critical.
    pub fn is_wanted(&self, request: &v1::ServiceGetRequest, kept: bool) -> bool {
        let health = self.health();
        let is_wanted = match request.health.as_slice() {
            [] => request.all || kept || matches!(health, Health::Passing | Health::Warning),
            wanted => wanted.contains(&health.into()),
        };
        is_wanted && request.tags.iter().all(|tag| self.spec.tags.contains(tag))
    }

    pub fn to_message(&self, id: &str, kept: bool) -> v1::ServiceInstance {
        v1::ServiceInstance {
            instance: id.to_owned(),
            token: self.token.0,
            revision: self.revision.0,
            health: self.health().into(),
            reason: self.reason.to_string(),
            kept_by_guard: kept,
            drained: (self.drain.is_some() && self.checked == Health::Critical).then_some(true),
            ..(*self.spec).clone()
        }
    }

    /// The instance's health as a lower-case word.
    pub fn health_name(&self) -> String {
        self.health().as_str_name().to_ascii_lowercase()
    }
}

/// The instances in the response to a read.
pub struct Selection<'a> {
    /// The matching instances by id, and whether the mass-failure guard lists each as healthy.
    pub wanted: Vec<(&'a str, &'a Instance, bool)>,
    /// If `wanted` has only the changed instances: the ids of those that no longer match.
    pub removed: Option<Vec<String>>,
}

/// An instance that a member probes.
#[derive(Clone, Debug, PartialEq)]
pub struct ProbedInstance {
    pub namespace: NamespaceId,
    pub service: Box<str>,
    pub id: Box<str>,
    pub instance: Instance,
}

impl Machine {
    pub fn service(&self, namespace: NamespaceId, name: &str) -> Option<v1::ServiceSummary> {
        let key = ObjectKey::of::<Service>(namespace, name.as_bytes());
        self.objects.get::<Service>(&key).map(|service| self.summary(&key, service))
    }

    /// The services after the name `after`, in name order, except empty services that are kept only
    /// for their index.
    pub fn services(
        &self,
        namespace: NamespaceId,
        after: &str,
    ) -> impl Iterator<Item = v1::ServiceSummary> + use<'_> {
        let all = self.objects.list::<Service>(namespace, b"", start_after(after.as_bytes()));
        let known = all.filter(|(_, service)| service.remove_at.is_none());
        known.map(|(key, service)| self.summary(key, service))
    }

    fn summary(&self, key: &ObjectKey, service: &Service) -> v1::ServiceSummary {
        let counts = self.objects.indexes.instances.counts(key);
        v1::ServiceSummary {
            service: text(key.name()),
            index: service.index.0,
            passing: counts[Health::Passing as usize],
            warning: counts[Health::Warning as usize],
            critical: counts[Health::Critical as usize],
            draining: counts[Health::Draining as usize],
            guard_percent: service.guard_percent,
            guarded: service.guarded.is_some(),
        }
    }

    /// The instances of a service by id, and whether the mass-failure guard lists each as healthy.
    pub fn instances(&self, namespace: NamespaceId, service: &str) -> Vec<(&str, &Instance, bool)> {
        let guard = self.object::<Service>(namespace, service.as_bytes());
        let prefix = instance_name(service, "");
        let all = self.objects.list::<Instance>(namespace, &prefix, Bound::Unbounded);
        all.filter_map(|(key, instance)| {
            let kept = guard.is_some_and(|guard| guard.keeps(instance));
            Some((instance_parts(key.name())?.1, instance, kept))
        })
        .collect()
    }

    /// The instances that a read returns: the changed ones if it asks for that and they are known,
    /// and otherwise all.
    pub fn select_instances(
        &self,
        namespace: NamespaceId,
        request: &v1::ServiceGetRequest,
    ) -> Selection<'_> {
        let Some(changed) = self.changed_instances(namespace, request) else {
            let mut wanted = self.instances(namespace, &request.service);
            wanted.retain(|(_, instance, is_kept)| instance.is_wanted(request, *is_kept));
            return Selection { wanted, removed: None };
        };

        let mut wanted = Vec::new();
        let mut removed = Vec::new();
        for key in changed {
            let found =
                self.objects.list::<Instance>(namespace, key.name(), Bound::Unbounded).next();
            match found.filter(|(at, it)| **at == key && it.is_wanted(request, false)) {
                Some((at, instance)) => {
                    wanted.extend(instance_parts(at.name()).map(|(_, id)| (id, instance, false)));
                }
                None => removed.extend(instance_parts(key.name()).map(|(_, id)| id.to_owned())),
            }
        }
        Selection { wanted, removed: Some(removed) }
    }

    /// The instances that have changed since the request's revision. `None` if the caller needs the
    /// whole list.
    fn changed_instances(
        &self,
        namespace: NamespaceId,
        request: &v1::ServiceGetRequest,
    ) -> Option<BTreeSet<ObjectKey>> {
        let after = Revision(request.after);
        // A revision from before a restore may belong to the history that was lost.
        let is_known = (self.lost_period_end().max(Revision(1))..=self.revision()).contains(&after);
        if !request.only_changes || !is_known {
            return None;
        }

        let key = ObjectKey::of::<Service>(namespace, request.service.as_bytes());
        let service = self.objects.get::<Service>(&key)?;
        if service.index <= after {
            return Some(BTreeSet::new());
        }

        // The guard adds and removes critical instances that have not changed.
        let may_have_been_guarded = || {
            let earlier = self.ring.record_at(key.native_key().as_bytes(), after);
            let earlier = earlier.and_then(|record| Object::from_record(record.value()));
            !matches!(earlier, Some(Object::Service(it)) if it.guarded.is_none())
        };
        let critical = self.objects.indexes.instances.counts(&key)[Health::Critical as usize];
        if service.guarded.is_some() || (critical > 0 && may_have_been_guarded()) {
            return None;
        }

        // A NUL separates the names of service and instance.
        let bound = |last: u8| {
            let name = [request.service.as_bytes(), &[last]].concat();
            ObjectKey::of::<Instance>(namespace, &name).native_key()
        };
        let span = Span { start: bound(0), end: Some(bound(1)) };
        let changes = self.changes(&span, after.next(), usize::MAX).ok()?.changes;
        Some(changes.iter().map(|change| ObjectKey::from_native(change.record.key())).collect())
    }

    pub fn instance(&self, namespace: NamespaceId, service: &str, id: &str) -> Option<&Instance> {
        self.object(namespace, &instance_name(service, id))
    }

    /// When the last heartbeat of an instance expires.
    pub fn check_deadline(
        &self,
        namespace: NamespaceId,
        service: &str,
        id: &str,
    ) -> Option<LogTime> {
        self.object::<CheckDeadline>(namespace, &instance_name(service, id))
            .map(|check_deadline| check_deadline.until)
    }

    /// Refuses unless the instance is registered as a transaction requires it.
    pub(crate) fn check_registration(
        &self,
        namespace: NamespaceId,
        wanted: &v1::RegisteredInstance,
    ) -> Result<(), RuleError> {
        let of = InstanceRef::new(&wanted.service, &wanted.instance, wanted.token);
        let instance =
            self.instance(namespace, of.service, of.instance).ok_or_else(|| of.missing())?;
        of.check_token(instance.token)?;
        if wanted.health.is_empty() || wanted.health.contains(&instance.health().into()) {
            return Ok(());
        }
        let word = instance.health_name();
        let reason = format!("instance `{}` of service `{}` is {word}", of.instance, of.service);
        let refusal = of.error(RuleErrorCode::Conflict, reason);
        Err(refusal
            .fact("token", instance.token)
            .fact("health", word)
            .fact("reason", &instance.reason))
    }

    /// A counter that increases whenever `probed_instances` may have changed.
    pub fn probes_version(&self) -> u64 {
        self.objects.indexes.instances.probes_version
    }

    /// Instances of all namespaces that the leader probes, in pages. `after` is the last one of the
    /// previous page.
    pub fn probed_instances(
        &self,
        after: Option<&ProbedInstance>,
        max: usize,
    ) -> Vec<ProbedInstance> {
        let key_of = |at: &ProbedInstance| {
            ObjectKey::of::<Instance>(at.namespace, &instance_name(&at.service, &at.id))
        };
        let from = after.map_or(Bound::Unbounded, |at| Bound::Excluded(key_of(at)));
        let keys = self.objects.indexes.instances.probed.range((from, Bound::Unbounded));
        let probed = keys.filter_map(|key| {
            let (service, id) = instance_parts(key.name())?;
            let instance = self.objects.get::<Instance>(key)?.clone();
            Some(ProbedInstance {
                namespace: key.namespace(),
                service: service.into(),
                id: id.into(),
                instance,
            })
        });
        probed.take(max).collect()
    }
}
