//! The registry of services and their instances.

use prost::Message;
use tenure_wire::tenure::v1;
use tenure_wire::tenure::v1::service_check::Kind as CheckKind;

use super::{Health, ObjectKey, Tracked};
use crate::entry::coded::{coded_enum, coded_struct};
use crate::entry::format0::absent;
use crate::tables::format0::drain;
use crate::types::*;

coded_enum! {
    /// Who has drained an instance, which decides when the drain ends.
    #[derive(Copy, Eq)]
    pub enum Drain as "a drain" {
        /// Lasts until an operator undoes it.
        Operator = 1,
        /// Ends with the process, when the instance registers again or is removed.
        Own = 2,
    }
}

coded_struct! {
    /// One registered instance.
    pub struct Instance as "an instance" {
        /// The registration, with defaults filled in. Message fields that are not part of the
        /// registration are empty, and are filled in when the instance is read.
        pub spec: Box<v1::ServiceInstance>,
        /// The revision of the registration.
        pub token: Revision,
        /// The revision of the last change.
        pub revision: Revision,
        pub registered: LogTime,
        /// The health that the instance's check reports, ignoring draining.
        pub checked: Health,
        /// Why the instance has this health.
        pub reason: Box<str>,
        /// Since when the instance has had this health.
        pub since: LogTime,
        /// Whether the instance was up before it became critical. Only then does it count towards
        /// the service's mass-failure guard.
        pub was_up: bool,
        pub drain: Option<Drain> [drain],
        /// When the instance will be deregistered.
        pub deregister_at: Option<LogTime>,
        /// The user whose share of the probe slots the instance uses. Empty without a login, and
        /// for an instance that is not probed.
        pub user: Box<str>,
        /// The process that has registered the instance most recently. Empty if unknown.
        pub owner_id: Box<str> [absent],
    }
}

coded_struct! {
    /// The state of a service besides its instances.
    pub struct Service as "a service" {
        /// The revision of the last change among its instances.
        pub index: Revision,
        /// If more than this percentage of instances fails together, lookups keep returning them.
        /// Zero disables the guard.
        pub guard_percent: u32,
        /// Set while the mass-failure guard keeps failed instances in lookups: the earliest failure
        /// time that it covers, and when it became active.
        pub guarded: Option<(LogTime, LogTime)>,
        /// When a service without instances is forgotten.
        pub remove_at: Option<LogTime>,
        /// Removed instances that an operator had drained, oldest first, each with the time when
        /// the entry expires. If they register again, they are still drained.
        pub drained: Vec<(Box<str>, LogTime)>,
    }
}

coded_struct! {
    /// How long the last heartbeat of an instance is valid. A separate object, so that watchers of
    /// instances do not see heartbeats.
    pub struct CheckDeadline as "a check deadline" {
        pub until: LogTime,
    }
}

/// The name of an instance: the service, a zero byte, and its id.
pub(crate) fn instance_name(service: &str, id: &str) -> Vec<u8> {
    [service.as_bytes(), &[0], id.as_bytes()].concat()
}

/// The service and the id in the name of an instance.
pub(crate) fn instance_parts(name: &[u8]) -> Option<(&str, &str)> {
    std::str::from_utf8(name).ok()?.split_once('\0')
}

/// The key of an instance's service.
pub(crate) fn service_key(instance: &ObjectKey) -> ObjectKey {
    let name = instance.name().split(|byte| *byte == 0).next().unwrap_or_default();
    ObjectKey::of::<Service>(instance.namespace(), name)
}

impl Instance {
    pub fn health(&self) -> Health {
        if self.drain.is_some() && self.checked != Health::Critical {
            Health::Draining
        } else {
            self.checked
        }
    }

    /// Whether the instance mirrors a service in Consul's catalog. Every other instance has a
    /// session, a check, or a deregistration time.
    pub fn is_mirrored(&self) -> bool {
        self.spec.session == 0 && self.spec.check.is_none() && self.deregister_at.is_none()
    }

    /// The name of the instance's node in the Consul API.
    pub(crate) fn host(&self) -> &str {
        if self.spec.host.is_empty() { &self.spec.address } else { &self.spec.host }
    }

    /// When the instance became critical, if it was up before.
    pub(crate) fn failed_at(&self) -> Option<LogTime> {
        (self.checked == Health::Critical && self.was_up).then_some(self.since)
    }
}

/// The accounted size of an instance without its contents. It counts towards quotas, so it must not
/// change when the message gains a field.
const INSTANCE_SLOT: usize = 536;

/// The longest text with which the state machine itself explains the status of an instance or a
/// check.
pub(crate) const STATUS_TEXT_BYTES: usize = 64;

impl Tracked for Instance {
    fn bytes(&self) -> u64 {
        let spec = &self.spec;
        let parts = 32 * (spec.tags.len() + spec.meta.len());
        (INSTANCE_SLOT
            + spec.encoded_len()
            + parts
            + self.reason.len().max(STATUS_TEXT_BYTES)
            + self.user.len()
            + self.owner_id.len()) as u64
    }

    fn deadline(&self) -> Option<LogTime> {
        self.deregister_at
    }

    fn session(&self) -> Option<SessionId> {
        (self.spec.session != 0).then_some(SessionId(self.spec.session))
    }
}

impl Tracked for Service {
    fn bytes(&self) -> u64 {
        self.drained.iter().map(|(id, _)| 48 + id.len() as u64).sum()
    }

    fn deadline(&self) -> Option<LogTime> {
        self.remove_at
    }
}

impl Tracked for CheckDeadline {
    fn deadline(&self) -> Option<LogTime> {
        Some(self.until)
    }
}

/// The TTL of an instance's heartbeats, if it has a TTL check.
pub(crate) fn ttl_of(spec: &v1::ServiceInstance) -> Option<u64> {
    match spec.check.as_ref()?.kind {
        Some(CheckKind::TtlMs(ms)) => Some(ms),
        _ => None,
    }
}

/// Whether the leader probes the instance.
pub(crate) fn is_probed(spec: &v1::ServiceInstance) -> bool {
    spec.check.is_some() && ttl_of(spec).is_none()
}
