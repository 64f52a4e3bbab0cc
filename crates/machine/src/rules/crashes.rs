//! Crashes: a service or an election whose last process has died is remembered, because it would
//! otherwise vanish from every list, and look as if all were well.
//!
//! A process has died if its session expires, its heartbeats stop, or its probe fails. A supervisor
//! that outlives its program reports the death itself. It is only a crash if no other process
//! serves or campaigns at that moment. An instance that was drained has been shut down on purpose.
//!
//! A crash is forgotten when a process returns, when someone dismisses it, or after a week. No
//! other rule depends on it.
//!
//! # Limits
//!
//! A program that cleans up after an uncaught error looks like a clean shutdown. While memory is
//! short, no crash is remembered.

use tenure_wire::tenure::v1::{self, Health};

use crate::commit::Commit;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, check_name, text};
use crate::release::Feature;
use crate::rules::access::checks::{Caller, CheckPermissions, NameSet};
use crate::rules::calls::Rule;
use crate::rules::pages::{page, page_limit, start_after};
use crate::rules::reads::{QueryContext, Read};
use crate::rules::reasons::remove_url_secrets;
use crate::state::Machine;
use crate::tables::locks::lock_key;
use crate::tables::memory::Tier;
use crate::tables::objects;
use crate::tables::permissions::Verb;
use crate::tables::schema::{
    Crash, CrashKind, Instance, LOCKS, ObjectKey, Service, Stored as _, instance_parts,
    service_key, ttl_of,
};
use crate::types::*;

const KEPT_MS: u64 = 7 * 86_400_000;
const TEXT_BYTES_MAX: usize = 256;
/// How long a restored instance has to show that it is gone, in addition to its TTL. Its process
/// may have been shut down cleanly after the backup.
const RESTORED_GRACE_MS: u64 = 10 * 60_000;

/// A process that is about to lose its instance or its lock.
pub(super) struct DyingProcess {
    kind: CrashKind,
    /// The key of its service or its lock.
    of: ObjectKey,
    process: String,
    host: String,
}

// ---- Calls ----

fn kind_named(name: &str) -> Result<CrashKind, RuleError> {
    let found = CrashKind::ALL.into_iter().find(|kind| kind.name() == name);
    found.ok_or_else(|| RuleError::invalid("kind", "the kind must be `service` or `election`"))
}

fn check_write(caller: &Caller<'_>, kind: &str, name: &str) -> Result<(), RuleError> {
    caller.may(kind_named(kind)?.permission(), Verb::Write, NameSet::One(name.as_bytes()))
}

impl CheckPermissions for v1::CrashReportRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        check_write(caller, &self.kind, &self.name)
    }
}

impl Rule for v1::CrashReportRequest {
    fn since(&self) -> u16 {
        Feature::Crashes.version()
    }

    fn normalize(&mut self) -> Result<(), RuleError> {
        remove_url_secrets(&mut self.reason);
        Ok(())
    }

    fn check(&self) -> Result<(), RuleError> {
        kind_named(&self.kind)?;
        check_name("name", &self.name)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::CrashReportReply, Rejection> {
        let kind = kind_named(&self.kind)?;
        let of = match kind {
            CrashKind::Election => lock_key(commit.txn.namespace, self.name.as_bytes()),
            CrashKind::Service => commit.object_key::<Service>(self.name.as_bytes()),
        };

        let service = commit.object::<Service>(&of).filter(|_| kind == CrashKind::Service);
        let was_drained =
            service.is_some_and(|it| it.drained.iter().any(|(id, _)| **id == self.process));

        let dying =
            DyingProcess { kind, of, process: self.process.clone(), host: self.host.clone() };
        let listed = !was_drained && commit.record_crash(&dying, &self.reason);
        Ok(v1::CrashReportReply { listed, ..Default::default() })
    }
}

impl CheckPermissions for v1::CrashDismissRequest {
    fn check_permissions(&self, caller: &Caller<'_>) -> Result<(), RuleError> {
        check_write(caller, &self.kind, &self.name)
    }
}

impl Rule for v1::CrashDismissRequest {
    const ONLY_FINALIZES: bool = true;

    fn since(&self) -> u16 {
        Feature::Crashes.version()
    }

    fn check(&self) -> Result<(), RuleError> {
        kind_named(&self.kind)?;
        check_name("name", &self.name)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::CrashDismissReply, Rejection> {
        let namespace = commit.txn.namespace;
        let dismissed =
            commit.forget_crash(kind_named(&self.kind)?, namespace, self.name.as_bytes());
        Ok(v1::CrashDismissReply { dismissed, ..Default::default() })
    }
}

impl Read for v1::CrashListRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::CrashListReply, RuleError> {
        let caller = view.caller();
        let after = start_after(self.after.as_bytes());
        let all = view.machine.objects.list::<Crash>(view.namespace, b"", after);

        // A page token names the last crash that was examined, so hidden ones are left out first.
        let visible = all.filter_map(|(key, crash)| {
            let (kind, name) = CrashKind::split(key)?;
            caller.sees(kind.permission(), name).then(|| {
                let message = v1::Crash {
                    kind: kind.name().to_owned(),
                    name: text(name),
                    process: crash.process.to_string(),
                    host: crash.host.to_string(),
                    reason: crash.reason.to_string(),
                    unix_ms: crash.wall.0,
                };
                (text(key.name()), Some(message))
            })
        });

        let (crashes, next) = page(visible, page_limit(self.limit)?);
        Ok(v1::CrashListReply { crashes, next, ..Default::default() })
    }
}

// ---- Deaths and returns ----

impl Commit<'_> {
    /// Remembers a crash, unless another process is left. Returns whether it did.
    pub(super) fn record_crash(&mut self, dying: &DyingProcess, reason: &str) -> bool {
        let DyingProcess { kind, of, process, host } = dying;
        if !self.m.has(Feature::Crashes) || self.m.has_process(*kind, of) {
            return false;
        }

        let shortened = |text: &str| text[..text.floor_char_boundary(TEXT_BYTES_MAX)].into();
        let crash = Crash {
            process: shortened(process),
            host: shortened(host),
            reason: shortened(reason),
            wall: self.m.wall,
            until: self.m.age().plus(KEPT_MS),
        }
        .into_object();

        // Most deaths cannot be refused.
        let key = kind.key(of.namespace(), of.name());
        let fits = self.m.has_capacity(of.namespace(), Tier::Growth, objects::bytes(&key, &crash));
        if fits {
            self.set_object(&key, Some(crash));
        }
        fits
    }

    /// Returns whether there was a crash to forget.
    pub(super) fn forget_crash(
        &mut self,
        kind: CrashKind,
        namespace: NamespaceId,
        name: &[u8],
    ) -> bool {
        if self.m.objects.indexes.crashes(kind) == 0 {
            return false;
        }

        let key = kind.key(namespace, name);
        let exists = self.object::<Crash>(&key).is_some();
        if exists {
            self.remove_object(&key);
        }
        exists
    }

    /// Nobody could dismiss the crashes of a deleted namespace.
    pub(super) fn forget_crashes_of(&mut self, namespace: NamespaceId) {
        let crashes = self.m.objects.list::<Crash>(namespace, b"", start_after(b""));
        for key in Vec::from_iter(crashes.map(|(key, _)| key.clone())) {
            self.remove_object(&key);
        }
    }

    /// The process of an instance, unless its end is expected.
    pub(super) fn dying_instance(&self, key: &ObjectKey) -> Option<DyingProcess> {
        let instance = self.object::<Instance>(key)?;
        let (_, id) = instance_parts(key.name())?;

        let grace_ms = RESTORED_GRACE_MS + ttl_of(&instance.spec).unwrap_or(0);
        let is_just_restored = instance.token < self.m.lost_period_end()
            && self.m.stamp < self.m.recovery.began.plus(grace_ms);
        let is_expected = instance.drain.is_some() || is_just_restored;

        (!is_expected).then(|| DyingProcess {
            kind: CrashKind::Service,
            of: service_key(key),
            process: id.into(),
            host: instance.spec.host.clone(),
        })
    }

    /// The instances and the candidacies of a session that has expired, but not ended yet.
    pub(super) fn dying_with_session(&self, session: SessionId) -> Vec<DyingProcess> {
        if !self.m.has(Feature::Crashes) {
            return Vec::new();
        }

        let objects = self.m.objects.of_session(session);
        let mut dying: Vec<_> = objects.iter().filter_map(|key| self.dying_instance(key)).collect();

        let waits = self.m.waits.of_session(session);
        let awaited = waits.into_iter().filter_map(|number| self.m.waits.get(number));
        let awaited = awaited.flat_map(|waiter| waiter.on.iter().cloned());
        let locks = self.m.locks.locks_of(session).into_iter().chain(awaited);
        for of in locks.filter(|key| key.kind() == LOCKS && self.m.is_election(key)) {
            let actor = self.actor(session).map(|it| (it.command.into(), it.host.into()));
            let (process, host) = actor.unwrap_or_default();
            dying.push(DyingProcess { kind: CrashKind::Election, of, process, host });
        }
        dying
    }
}

impl Machine {
    /// Whether an instance serves, or a candidate leads or waits.
    pub(super) fn has_process(&self, kind: CrashKind, of: &ObjectKey) -> bool {
        match kind {
            CrashKind::Election => {
                self.lock_info(of, 0).is_some_and(|lock| lock.hold_count + lock.waiter_count > 0)
            }
            CrashKind::Service => {
                let counts = self.objects.indexes.instances.counts(of);
                counts[Health::Passing as usize] + counts[Health::Warning as usize] > 0
            }
        }
    }

    /// The numbers of crashed elections and services in all namespaces, with their kinds.
    pub fn crash_counts(&self) -> [(&'static str, u64); 2] {
        CrashKind::ALL.map(|kind| (kind.name(), self.objects.indexes.crashes(kind)))
    }
}
