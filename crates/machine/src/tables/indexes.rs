//! Secondary indexes for the object kinds that are looked up by more than key, deadline or session.
//! They are derived from the object table, which reports every change and every rollback.

use crate::entry::codec;
use crate::entry::consul::{CatalogCheck, CatalogNode, CatalogService, ConsulKey, ConsulSession};
use crate::entry::tree::Znode;
use crate::tables::counts::{ByNamespace, CountBy, subtract};
use crate::tables::jobs::{JobIndex, TenantLimits};
use crate::tables::meter::{OPERATION_BYTES, logical_bytes};
use crate::tables::permissions::AccessIndex;
use crate::tables::queue_settings::default_settings;
use crate::tables::recipe_locks::RecipeLocks;
use crate::tables::record_index::RecordIndex;
use crate::tables::schema::*;
use crate::tables::visits::{Map, Set};
use crate::types::*;

#[derive(Default)]
pub(crate) struct Indexes {
    pub(crate) access: AccessIndex,
    pub(crate) catalog: CatalogIndex,
    pub(crate) instances: InstanceIndex,
    pub(crate) jobs: JobIndex,
    pub(crate) lock_events: LockEventIndex,
    /// The unfinished job or the active hold that has an idempotency key, by the key's record.
    pub(crate) open_keys: Map<ObjectKey, ObjectKey>,
    pub(crate) recipe_locks: RecipeLocks,
    pub(crate) records: RecordIndex,
    pub(crate) schedules: ScheduleIndex,
    /// The number of znodes, and how many of them are ephemeral.
    pub(crate) znodes: u64,
    pub(crate) ephemeral_znodes: u64,
    /// Whether an ACL has kept some clients from reading a znode since this state was loaded. The
    /// log and the history outlast a znode, so this never ends. No rule may depend on it.
    pub(crate) has_had_protected_znode: bool,
    /// The numbers of Consul's keys and service instances.
    pub(crate) consul_keys: u64,
    pub(crate) consul_services: u64,
    /// The number of idempotency records that are not archived.
    pub(crate) records_in_memory: u64,
    crashes: CountBy<u8>,
}

/// The old and the new version of an object, as their concrete type.
fn both<'a, T: Stored>(
    old: Option<&'a Object>,
    new: Option<&'a Object>,
) -> (Option<&'a T>, Option<&'a T>) {
    (old.and_then(T::of), new.and_then(T::of))
}

/// Updates a count of values, after one has changed from `old` to `new`.
fn recount<T>(count: &mut u64, old: Option<T>, new: Option<T>) {
    *count += u64::from(new.is_some());
    subtract(count, u64::from(old.is_some()));
}

impl Indexes {
    /// Updates the indexes after a change of an object.
    pub(crate) fn update(&mut self, key: &ObjectKey, old: Option<&Object>, new: Option<&Object>) {
        self.update_across_kinds(key, old, new);

        match key.kind() {
            Access::KIND => self.access.update_settings(new.and_then(Access::of)),
            User::KIND => self.access.update_user(key, new.and_then(User::of)),
            Role::KIND => self.access.update_role(key, new.and_then(Role::of)),
            Logouts::KIND => self.access.update_logouts(key, both(old, new)),
            Namespace::KIND => self.access.update_namespace(key, both(old, new)),

            Instance::KIND => self.instances.update(key, both(old, new)),
            Service::KIND => self.instances.update_service(key, new.is_some()),
            Job::KIND => self.jobs.update_job(key, both(old, new)),
            Queue::KIND => self.update_queue(key, both(old, new)),
            TenantRate::KIND => self.jobs.update_tenant_rate(key, new.and_then(TenantRate::of)),
            Schedule::KIND => self.schedules.update(key, both(old, new)),
            LockEvents::KIND => self.lock_events.update(key, both(old, new)),
            Crash::KIND => {
                let letter = key.name().first().copied().unwrap_or_default();
                self.crashes.add(letter, new.is_some().into());
                self.crashes.remove(&letter, old.is_some().into());
            }

            IdempotencyRecord::KIND => self.update_record(key, both(old, new)),
            RecordFile::KIND => self.records.update_file(key, new.and_then(RecordFile::shared)),
            StoreState::KIND => self.records.store = new.and_then(StoreState::shared).cloned(),
            RowChange::KIND => self.records.update_row_change(key, both(old, new)),
            StoredSum::KIND => self.records.update_sum(key, both(old, new)),

            Znode::KIND => self.update_znode(key, both(old, new)),
            ConsulKey::KIND => {
                self.recipe_locks.update_consul_key(key, both(old, new));
                recount(&mut self.consul_keys, old, new);
            }
            CatalogService::KIND => recount(&mut self.consul_services, old, new),
            CatalogCheck::KIND => recount(&mut self.catalog.checks, old, new),
            CatalogNode::KIND => self.catalog.update_node(both(old, new)),
            ConsulSession::KIND => self.catalog.update_session(both(old, new)),
            _ => {}
        }
    }

    /// The number of crashes of this kind.
    pub(crate) fn crashes(&self, kind: CrashKind) -> u64 {
        self.crashes.get(&(kind as u8))
    }

    /// Updates the indexes that cover several kinds: the sizes of Consul's nodes, the keys of open
    /// work, and the index for searches.
    fn update_across_kinds(&mut self, key: &ObjectKey, old: Option<&Object>, new: Option<&Object>) {
        if let Some((node, bytes)) = old.and_then(share_of_node) {
            self.catalog.node_bytes.remove(&node, bytes);
        }
        if let Some((node, bytes)) = new.and_then(share_of_node) {
            self.catalog.node_bytes.add(node, bytes);
        }

        let old_key = old.and_then(open_key);
        let new_key = new.and_then(open_key);
        if old_key != new_key {
            if let Some(work_key) = old_key {
                self.open_keys.remove(&work_key.record_key(key.namespace()));
            }
            if let Some(work_key) = new_key {
                self.open_keys.insert(work_key.record_key(key.namespace()), key.clone());
            }
        }

        if let (Some(object), None) | (None, Some(object)) = (old, new) {
            self.records.update_keyed(key, object, new.is_some());
        }
    }

    fn update_queue(&mut self, key: &ObjectKey, (old, new): (Option<&Queue>, Option<&Queue>)) {
        if let Some(new) = new {
            let is_plain = new.settings == default_settings() && !new.sets_dead_retention;
            self.jobs.update_queue(
                new.number,
                Some(key),
                TenantLimits {
                    in_flight: new.settings.tenant_in_flight(),
                    rate: new.tenant_rate(),
                },
                is_plain,
            );
            self.jobs.set_all_failing(new.number, new.failure_streak == FAILURE_STREAK_MAX);
        } else if let Some(old) = old {
            self.jobs.update_queue(old.number, None, TenantLimits::default(), false);
        }
    }

    fn update_record(
        &mut self,
        key: &ObjectKey,
        (old, new): (Option<&IdempotencyRecord>, Option<&IdempotencyRecord>),
    ) {
        recount(&mut self.records_in_memory, old, new);
        self.records.update_record(key, old, new);
    }

    fn update_znode(&mut self, key: &ObjectKey, (old, new): (Option<&Znode>, Option<&Znode>)) {
        self.recipe_locks.update_znode(key, (old, new));
        recount(
            &mut self.ephemeral_znodes,
            old.and_then(Znode::session),
            new.and_then(Znode::session),
        );
        recount(&mut self.znodes, old, new);
        self.has_had_protected_znode |= new.is_some_and(Znode::is_protected);
    }
}

pub(crate) fn open_key(object: &Object) -> Option<&WorkKey> {
    match object {
        Object::Job(job) => job.open_key(),
        Object::Hold(hold) => hold.open_key(),
        _ => None,
    }
}

/// The Consul node that an object belongs to, in lower case, and what it adds to that node's size.
fn share_of_node(object: &Object) -> Option<(String, u64)> {
    let node: &str = match object {
        Object::CatalogService(service) => &service.node,
        Object::CatalogCheck(check) => &check.node,
        Object::Instance(instance) if instance.is_mirrored() => &instance.spec.host,
        _ => return None,
    };

    // Outputs change without a registration. If they counted, a restore could exceed the limit.
    let outputs = CatalogCheck::of(object)
        .map_or(0, |check| check.result.output.len() + check.newest_output.len());
    Some((node.to_ascii_lowercase(), OPERATION_BYTES + (logical_bytes(object) - outputs) as u64))
}

/// Indexes of Consul's catalog and sessions.
#[derive(Default)]
pub(crate) struct CatalogIndex {
    pub(crate) checks: u64,
    /// The logical bytes of each node's services, checks and registry copies, by the node's name in
    /// lower case.
    pub(crate) node_bytes: CountBy<String>,
    /// The addresses and ports of the agents that are attached.
    pub(crate) agent_listeners: CountBy<(Box<str>, u16)>,
    /// The Consul sessions of each node, by the node's name in lower case.
    pub(crate) sessions: Map<Box<str>, NodeSessions>,
    /// The nodes that have sessions without a TTL, ordered by the number of such sessions.
    pub(crate) by_sessions_without_ttl: Set<(u64, Box<str>)>,
}

#[derive(Default)]
pub(crate) struct NodeSessions {
    pub(crate) ids: Set<SessionId>,
    /// The sessions by the id of each check that they depend on.
    pub(crate) by_check: Set<(Box<str>, SessionId)>,
    /// How many of the node's sessions have no TTL.
    without_ttl: u64,
}

impl CatalogIndex {
    fn update_node(&mut self, (old, new): (Option<&CatalogNode>, Option<&CatalogNode>)) {
        fn listeners(node: Option<&CatalogNode>) -> &[(Box<str>, u16)] {
            let agent = node.filter(|node| node.is_attached).and_then(|node| node.agent.as_ref());
            agent.map_or(&[], |agent| &agent.listeners)
        }
        listeners(old).iter().for_each(|listener| self.agent_listeners.remove(listener, 1));
        listeners(new).iter().for_each(|listener| self.agent_listeners.add(listener.clone(), 1));
    }

    /// Updates the index when a Consul session is created or removed. Sessions are never modified.
    fn update_session(&mut self, (old, new): (Option<&ConsulSession>, Option<&ConsulSession>)) {
        let Some(session) = new.or(old) else { return };
        let node: Box<str> = session.node.to_ascii_lowercase().into();
        let of_node = self.sessions.entry(node.clone()).or_default();

        // Nodes are ranked by their sessions without a TTL, so this one leaves the ranking
        // meanwhile.
        self.by_sessions_without_ttl.remove(&(of_node.without_ttl, node.clone()));

        let id = session.id.session();
        let checks = session.checks.iter().map(|check| (check.clone(), id));
        let without_ttl = u64::from(session.ttl_ms == 0);
        if new.is_some() {
            of_node.by_check.extend(checks);
            of_node.ids.insert(id);
            of_node.without_ttl += without_ttl;
        } else {
            for check in checks {
                of_node.by_check.remove(&check);
            }
            of_node.ids.remove(&id);
            subtract(&mut of_node.without_ttl, without_ttl);
        }

        if of_node.without_ttl > 0 {
            self.by_sessions_without_ttl.insert((of_node.without_ttl, node.clone()));
        }
        if of_node.ids.is_empty() {
            self.sessions.remove(&node);
        }
    }
}

/// An index of the event lists of all locks, by namespace, and roughly by the age of each list's
/// newest event.
#[derive(Default)]
pub(crate) struct LockEventIndex {
    by_age: Set<(NamespaceId, LogTime, ObjectKey)>,
    bytes: ByNamespace,
}

impl LockEventIndex {
    fn update(&mut self, key: &ObjectKey, (old, new): (Option<&LockEvents>, Option<&LockEvents>)) {
        self.account(key.namespace(), new.map_or(0, Tracked::bytes), old.map_or(0, Tracked::bytes));
        if let Some(old) = old {
            self.by_age.remove(&(key.namespace(), old.check_at, key.clone()));
        }
        if let Some(new) = new {
            self.by_age.insert((key.namespace(), new.check_at, key.clone()));
        }
    }

    pub(crate) fn account(&mut self, namespace: NamespaceId, more: u64, less: u64) {
        self.bytes.add(namespace, more);
        self.bytes.remove(namespace, less);
    }

    /// The bytes of all events.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.total()
    }

    /// The event list to remove first: the oldest one in the namespace with the most event bytes.
    pub(crate) fn first(&self) -> Option<&ObjectKey> {
        let most = self.bytes.largest()?;
        self.by_age.range((most, LogTime(0), ObjectKey::first())..).next().map(|(.., key)| key)
    }
}

/// The number of instances by health.
pub(crate) type HealthCounts = [u64; 5];

/// The instances of services.
#[derive(Default)]
pub(crate) struct InstanceIndex {
    /// Health counts and failures, by the key of the service.
    services: Map<ObjectKey, ServiceInstances>,
    /// Services of the default namespace whose names have capitals, by their names in lower case.
    /// DNS ignores case.
    pub(crate) mixed_case: Map<Box<[u8]>, Set<ObjectKey>>,
    /// The default namespace's service instances by the digest of their host, except for instances
    /// mirrored from Consul's catalog. The Consul API lists an instance under the node named after
    /// its host.
    by_host: Set<(u64, ObjectKey)>,
    /// The service instances whose health check is a probe that a member runs.
    pub(crate) probed: Set<ObjectKey>,
    /// Rises whenever a probed instance changes, so that this member's probe task can reload them.
    /// Not part of the replicated state.
    pub(crate) probes_version: u64,
}

#[derive(Default)]
struct ServiceInstances {
    counts: HealthCounts,
    /// The number of critical instances by the time when they failed.
    failures: CountBy<LogTime>,
}

impl InstanceIndex {
    fn update(&mut self, key: &ObjectKey, (old, new): (Option<&Instance>, Option<&Instance>)) {
        self.update_health(key, old, new);
        self.update_host(key, old, new);
        self.update_probed(key, old, new);
    }

    /// Updates the counts of the instance's service, and the times of its failures.
    fn update_health(&mut self, key: &ObjectKey, old: Option<&Instance>, new: Option<&Instance>) {
        let service = service_key(key);
        let health = self.services.entry(service.clone()).or_default();

        if let Some(old) = old {
            subtract(&mut health.counts[old.health() as usize], 1);
            if let Some(at) = old.failed_at() {
                health.failures.remove(&at, 1);
            }
        }
        if let Some(new) = new {
            health.counts[new.health() as usize] += 1;
            if let Some(at) = new.failed_at() {
                health.failures.add(at, 1);
            }
        }

        if health.counts == HealthCounts::default() {
            self.services.remove(&service);
        }
    }

    /// Consul's API finds the native instances of the default namespace by their host.
    fn update_host(&mut self, key: &ObjectKey, old: Option<&Instance>, new: Option<&Instance>) {
        let host_of = |instance: &Instance| {
            let is_listed = key.namespace() == NamespaceId::DEFAULT && !instance.is_mirrored();
            is_listed.then(|| host_digest(instance.host()))
        };
        let from = old.and_then(host_of);
        let to = new.and_then(host_of);

        if from != to {
            if let Some(host) = from {
                self.by_host.remove(&(host, key.clone()));
            }
            self.by_host.extend(to.map(|host| (host, key.clone())));
        }
    }

    fn update_probed(&mut self, key: &ObjectKey, old: Option<&Instance>, new: Option<&Instance>) {
        let was_probed = old.is_some_and(|old| is_probed(&old.spec));
        let is_probed = new.is_some_and(|new| is_probed(&new.spec));
        self.probes_version += u64::from(was_probed || is_probed);

        if is_probed && !was_probed {
            self.probed.insert(key.clone());
        } else if was_probed && !is_probed {
            self.probed.remove(key);
        }
    }

    fn update_service(&mut self, key: &ObjectKey, exists: bool) {
        if key.namespace() != NamespaceId::DEFAULT || !key.name().iter().any(u8::is_ascii_uppercase)
        {
            return;
        }
        let lower: Box<[u8]> = key.name().to_ascii_lowercase().into();
        let known = self.mixed_case.entry(lower.clone()).or_default();
        if exists {
            known.insert(key.clone());
        } else if known.remove(key) && known.is_empty() {
            self.mixed_case.remove(&lower);
        }
    }

    /// The instances on a host, and on any other host whose name has the same digest.
    pub(crate) fn on_host(&self, host: &str) -> impl Iterator<Item = &ObjectKey> + use<'_> {
        let host = host_digest(host);
        self.by_host
            .range((host, ObjectKey::first())..)
            .take_while(move |(of, _)| *of == host)
            .map(|(_, key)| key)
    }

    pub(crate) fn counts(&self, service: &ObjectKey) -> HealthCounts {
        self.services.get(service).map_or(HealthCounts::default(), |known| known.counts)
    }

    pub(crate) fn failures_since(&self, service: &ObjectKey, from: LogTime) -> u64 {
        self.services
            .get(service)
            .map_or(0, |known| known.failures.range(from..).map(|(_, count)| count).sum())
    }
}

fn host_digest(host: &str) -> u64 {
    codec::fold(0, host.to_ascii_lowercase().as_bytes())
}

/// Schedules that are not paused.
#[derive(Default)]
pub(crate) struct ScheduleIndex {
    /// Schedules by the time when they are due.
    pub(crate) due: Set<(u64, ObjectKey)>,
    /// Schedules by the time of their last tick.
    pub(crate) last: Set<(u64, ObjectKey)>,
}

impl ScheduleIndex {
    fn update(&mut self, key: &ObjectKey, (old, new): (Option<&Schedule>, Option<&Schedule>)) {
        let times = |schedule: Option<&Schedule>| {
            schedule.and_then(|schedule| Some((schedule.due()?, schedule.last)))
        };
        let old = times(old);
        let new = times(new);
        if old == new {
            return;
        }

        if let Some((due, last)) = old {
            let is_known =
                self.due.remove(&(due, key.clone())) && self.last.remove(&(last, key.clone()));
            assert!(is_known, "{key:?} was not in the index of schedules");
        }
        if let Some((due, last)) = new {
            self.due.insert((due, key.clone()));
            self.last.insert((last, key.clone()));
        }
    }
}
