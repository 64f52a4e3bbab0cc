//! The registry of services: which instances exist, where they are, and whether they are healthy.
//!
//! # Registrations
//!
//! An instance is registered under a session, with a check, or both. Each registration has a token.
//! A call that names an older token is refused with FENCED and changes nothing. While an instance
//! is up, only its owner can change the registration; others are refused with HELD.
//!
//! Processes that register in the same way share a token, as in a restart at the same address. The
//! instance remembers the `owner_id` of the latest one, so that an earlier one cannot remove or
//! hide it. If the latest process dies, as in a failed deployment, an earlier one can take over
//! again.
//!
//! # Health
//!
//! An instance sends heartbeats, or the leader probes it and proposes changes of its health
//! ([`ProbeResult`]). If a TTL ends without a heartbeat, the instance becomes critical in a commit
//! of its own. It is deregistered when its session ends, or was critical and silent too long. A
//! heartbeat that changes neither the health nor its reason only moves a [`CheckDeadline`], and
//! watchers do not see it.
//!
//! A drain with the instance's token is its own, and ends when the instance registers again or is
//! removed. So a process that is killed while it drains does not hide its successor. A drain
//! without the token is an operator's. It survives all that, and only an operator's `undo` ends it.
//!
//! # Services
//!
//! Each change of an instance raises the index of its service, which never goes back. A service can
//! have a guard against mass failure. If too many of its instances become critical within a minute,
//! it is more likely that the network has failed than all of them. They are then listed among the
//! healthy ones, with the flag `kept_by_guard`, until enough are up again. With a guard, an
//! instance whose session ended also becomes critical first.
//!
//! # Limits
//!
//! The health is that of the last check. A passing instance may have failed since.

use tenure_wire::tenure::v1::{self, Health};

use crate::commit::Commit;
use crate::entry::command::ProbeResult;
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode, ensure, text};
use crate::entry::texts;
use crate::rules::calls::Rule;
use crate::rules::reasons::remove_url_secrets;
use crate::rules::registry::description::instance_spec;
use crate::rules::registry::names::{InstanceRef, check_label};
use crate::tables::schema::{
    CheckDeadline, CrashKind, Drain, Instance, ObjectKey, Service, Stored, instance_name,
    instance_parts, is_probed, service_key, ttl_of,
};
use crate::types::*;

mod description;
mod names;
pub(crate) mod reads;

/// The byte limit for the reason that explains an instance's health.
const REASON_BYTES_MAX: usize = 512;
const INSTANCES_MAX: u64 = 10_000;
/// The time window within which instance failures count towards a mass failure.
const GUARD_WINDOW_MS: u64 = 60_000;
/// How long a service remembers that an operator has drained a removed instance.
const DRAINED_KEPT_MS: u64 = 30 * 86_400_000;
const DRAINED_MAX: usize = 1_000;
/// How long the index of a service without instances is kept, so that readers learn that it is
/// empty.
const EMPTY_KEPT_MS: u64 = 3_600_000;
/// The health reason of a new instance that was not probed yet. The first failed probe replaces it.
pub const NOT_CHECKED: &str = texts::NOT_CHECKED;

// ---- Calls ----

impl Rule for v1::ServiceRegisterRequest {
    fn normalize(&mut self) -> Result<(), RuleError> {
        description::check_address_is_host(&self.address)
    }

    fn check(&self) -> Result<(), RuleError> {
        description::check(self)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ServiceRegisterReply, Rejection> {
        let spec = instance_spec(self);
        let key = commit.object_key::<Instance>(&instance_name(&self.service, &self.instance));
        let old = commit.object::<Instance>(&key).cloned();
        commit.check_owner(self, &key, old.as_ref())?;
        let reply = |token: Revision, health: Health| v1::ServiceRegisterReply {
            token: token.0,
            health: health.into(),
            ..Default::default()
        };

        // An identical registration keeps its token.
        if let Some(old) = &old
            && *old.spec == spec
        {
            let health = commit.register_again(&key, old.clone(), &self.owner_id);
            return Ok(v1::ServiceRegisterReply { unchanged: true, ..reply(old.token, health) });
        }

        // An instance that an operator has drained stays drained, even if it was removed since.
        let token = commit.issue_token(&key)?;
        let ttl_ms = ttl_of(&spec);
        let is_drained = commit.take_drained(&key)
            || old.as_ref().is_some_and(|old| old.drain == Some(Drain::Operator));
        let instance = Instance {
            drain: is_drained.then_some(Drain::Operator),
            owner_id: self.owner_id.as_str().into(),
            ..commit.registered(spec, token, old)
        };

        let health = instance.health();
        commit.put_object(&key, instance);
        commit.restart_ttl(&key, ttl_ms);
        commit.touch_service(&key);
        Ok(reply(token, health))
    }
}

impl Rule for v1::ServiceDeregisterRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        description::check_owner_id(&self.owner_id)?;
        InstanceRef::new(&self.service, &self.instance, self.token).check()
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ServiceDeregisterReply, Rejection> {
        let (key, found) =
            commit.find(InstanceRef::new(&self.service, &self.instance, self.token))?;

        let was_critical = found.as_ref().is_some_and(|it| it.checked == Health::Critical);
        let deregistered = found.is_some_and(|instance| instance.has_owner(&self.owner_id));
        if deregistered {
            commit.evict_instance(&key);

            // The process was not dead after all, or an operator has cleaned up after it.
            let counts = commit.m.objects.indexes.instances.counts(&service_key(&key));
            if was_critical && counts.iter().all(|count| *count == 0) {
                commit.forget_crash(CrashKind::Service, key.namespace(), self.service.as_bytes());
            }
        } else {
            // The drain may be the caller's, and must not outlast it.
            commit.end_own_drain(&key);
        }
        Ok(v1::ServiceDeregisterReply { deregistered, ..Default::default() })
    }
}

impl Rule for v1::ServiceHeartbeatRequest {
    const ONLY_FINALIZES: bool = true;

    fn normalize(&mut self) -> Result<(), RuleError> {
        remove_url_secrets(&mut self.reason);
        Ok(())
    }

    fn check(&self) -> Result<(), RuleError> {
        let is_known = Health::try_from(self.health).is_ok();
        ensure(is_known, "health", "unknown health")?;
        let drains = self.health == Health::Draining as i32;
        ensure(!drains, "health", "a heartbeat cannot report DRAINING: use the call `Drain`")?;
        InstanceRef::new(&self.service, &self.instance, self.token).check()?;
        description::check_owner_id(&self.owner_id)?;
        ensure(
            self.reason.len() <= REASON_BYTES_MAX,
            "reason",
            "the reason can have at most 512 bytes",
        )
    }

    /// Restarts the TTL of an instance's check, and stores the health that the instance reports.
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ServiceHeartbeatReply, Rejection> {
        let target = InstanceRef::new(&self.service, &self.instance, self.token);
        let (key, found) = commit.find(InstanceRef::new(&self.service, &self.instance, None))?;
        let mut instance = found.ok_or_else(|| target.missing())?;

        let health = match self.health() {
            Health::Unspecified => Health::Passing,
            health => health,
        };

        // A process that can serve may take the place of one that cannot.
        let can_serve = health != Health::Critical;
        let is_down = instance.checked == Health::Critical && &*instance.reason != NOT_CHECKED;
        if let Err(fenced) = target.check_token(instance.token) {
            return Err(if can_serve && is_down { target.missing() } else { fenced }.into());
        }

        if instance.is_orphaned() {
            return Err(target.session_ended(instance.token).into());
        }
        let Some(ttl_ms) = ttl_of(&instance.spec) else {
            return Err(Rejection::invalid(format!(
                "instance `{}` has no check with a TTL",
                self.instance
            )));
        };

        // Clients renew after a third of the TTL, so an owner that misses half is probably dead.
        if !instance.has_owner(&self.owner_id) {
            let deadline = commit.object::<CheckDeadline>(&key.sibling::<CheckDeadline>());
            let is_overdue = deadline.is_none_or(|it| it.until <= commit.m.stamp.plus(ttl_ms / 2));
            let takes_over = can_serve && (is_down || is_overdue);
            if !takes_over {
                let health = instance.health().into();
                return Ok(v1::ServiceHeartbeatReply { health, ..Default::default() });
            }
            instance.owner_id = self.owner_id.as_str().into();
            commit.set_object_silently(&key, Some(instance.clone().into_object()));
        }

        commit.restart_ttl(&key, Some(ttl_ms));
        commit.set_health(&key, instance, health, &self.reason);
        commit.postpone_eviction(&key);

        // The reply has the health as readers see it, which may be draining.
        let health = commit.object::<Instance>(&key).map_or(health, Instance::health);
        Ok(v1::ServiceHeartbeatReply { health: health.into(), ..Default::default() })
    }
}

impl Rule for v1::ServiceDrainRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        description::check_owner_id(&self.owner_id)?;
        InstanceRef::new(&self.service, &self.instance, self.token).check()
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ServiceDrainReply, Rejection> {
        let of = InstanceRef::new(&self.service, &self.instance, self.token);
        let (key, found) = commit.find(of)?;
        let by = if self.token.is_some() { Drain::Own } else { Drain::Operator };
        if found.is_none() && self.undo && by == Drain::Operator && commit.take_drained(&key) {
            return Ok(v1::ServiceDrainReply::default());
        }
        let instance = found.ok_or_else(|| of.missing())?;

        // A process cannot change an operator's drain, or drain its successor.
        let old = instance.drain;
        let is_overruled = (by == Drain::Own && old == Some(Drain::Operator))
            || !instance.has_owner(&self.owner_id);
        let drain = if is_overruled { old } else { (!self.undo).then_some(by) };

        let drained = Instance { drain, revision: commit.at, ..instance };
        let health = drained.health();
        if drain != old {
            commit.put_object(&key, drained);
            commit.touch_service(&key);
        }
        Ok(v1::ServiceDrainReply { health: health.into(), ..Default::default() })
    }
}

impl Rule for v1::ServiceGuardRequest {
    fn check(&self) -> Result<(), RuleError> {
        ensure(self.percent <= 100, "percent", "the guard must be 0 to 100 percent")?;
        check_label("service", &self.service)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ServiceGuardReply, Rejection> {
        let key = commit.object_key::<Service>(self.service.as_bytes());
        let old = commit.object::<Service>(&key).cloned();
        if self.percent != old.as_ref().map_or(0, |old| old.guard_percent) {
            let service = old.unwrap_or(Service::new(commit.at));
            commit.update_service(&key, Service { guard_percent: self.percent, ..service });
        }
        Ok(v1::ServiceGuardReply::default())
    }
}

impl Commit<'_> {
    /// Looks up an instance. Refuses a token that does not belong to its registration.
    fn find(&self, of: InstanceRef<'_>) -> Result<(ObjectKey, Option<Instance>), RuleError> {
        let key = self.object_key::<Instance>(&instance_name(of.service, of.instance));
        let found = self.object::<Instance>(&key).cloned();
        check_native(found.as_ref())?;
        found.as_ref().map_or(Ok(()), |instance| of.check_token(instance.token))?;
        Ok((key, found))
    }

    /// Checks that the caller may register the instance, and use its session.
    fn check_owner(
        &self,
        request: &v1::ServiceRegisterRequest,
        key: &ObjectKey,
        old: Option<&Instance>,
    ) -> Result<(), Rejection> {
        check_native(old)?;
        let held = old.map_or(0, |old| old.spec.session);
        if request.session != 0 {
            let session = SessionId(request.session);
            let is_native = self.live_session(session)?.is_native();
            if is_native && request.session != held {
                self.check_session_limit(session, 1)?;
            }
        }
        let current = old.map_or(Revision(0), |old| old.token);
        InstanceRef::new(&request.service, &request.instance, request.replace_token)
            .check_token(current)?;
        match old {
            None => self.check_instances(key),
            Some(old) if request.replace_token.is_none() && old.is_owned_by_another(request) => {
                Err(held_by_other(request, old, self.m.stamp).into())
            }
            _ => Ok(()),
        }
    }

    /// Refuses a new instance if its service has too many.
    pub(crate) fn check_instances(&self, new: &ObjectKey) -> Result<(), Rejection> {
        let service = service_key(new);
        if self.m.objects.indexes.instances.counts(&service).iter().sum::<u64>() < INSTANCES_MAX {
            return Ok(());
        }
        let reason = format!(
            "service `{}` cannot have more than {INSTANCES_MAX} instances",
            text(service.name())
        );
        Err(RuleError::new(RuleErrorCode::Quota, reason).fact("limit", INSTANCES_MAX).into())
    }

    /// Handles a repeat of an identical registration. With a TTL check, it counts as a heartbeat.
    /// For a probed instance that is critical, it restarts the time until deregistration.
    fn register_again(&mut self, key: &ObjectKey, old: Instance, owner_id: &str) -> Health {
        let instance = Instance { owner_id: owner_id.into(), ..old.clone() };
        if instance != old {
            self.set_object_silently(key, Some(instance.clone().into_object()));
        }

        if let Some(ttl_ms) = ttl_of(&instance.spec) {
            self.restart_ttl(key, Some(ttl_ms));
            self.set_health(key, instance, Health::Passing, "");
        }
        self.postpone_eviction(key);
        self.end_own_drain(key);
        self.object::<Instance>(key).map_or(Health::Critical, Instance::health)
    }

    /// Restarts the time until a critical instance is removed, because its process is alive. It
    /// would only register again, and get callers for a moment.
    fn postpone_eviction(&mut self, key: &ObjectKey) {
        let critical = self.object::<Instance>(key).filter(|it| it.deregister_at.is_some());
        let Some(mut instance) = critical.cloned() else { return };

        // Callers do not see the deadline, so it does not advance the revision.
        let after_ms = instance.spec.deregister_critical_after_ms;
        instance.deregister_at = Some(self.m.stamp.plus(after_ms));
        self.set_object_silently(key, Some(instance.into_object()));
    }

    fn end_own_drain(&mut self, key: &ObjectKey) {
        let drained = self.object::<Instance>(key).filter(|it| it.drain == Some(Drain::Own));
        let Some(instance) = drained.cloned() else { return };

        self.put_object(key, Instance { drain: None, revision: self.at, ..instance });
        self.touch_service(key);
    }

    /// The instance after a registration. It keeps its health if it is probed at the same address
    /// and in the same way as before.
    fn registered(
        &self,
        spec: v1::ServiceInstance,
        token: Revision,
        old: Option<Instance>,
    ) -> Instance {
        let stamp = self.m.stamp;
        let deregister_after_ms = spec.deregister_critical_after_ms;
        let is_probed = is_probed(&spec);
        let user = if is_probed { self.txn.principal.clone() } else { Box::default() };

        // An orphan has lost its session and has no check to compare, so its address suffices.
        let has_same_probe = |old: &Instance| {
            let has_same_address = old.spec.address == spec.address && old.spec.port == spec.port;
            is_probed && has_same_address && (old.spec.check == spec.check || old.is_orphaned())
        };
        if let Some(old) = old.filter(has_same_probe) {
            let deregister_at = old.deregister_at.map(|_| stamp.plus(deregister_after_ms));
            return Instance {
                spec: spec.into(),
                token,
                revision: self.at,
                deregister_at,
                user,
                ..old
            };
        }

        // A probed instance gets no traffic until its first probe has passed.
        Instance {
            spec: spec.into(),
            token,
            revision: self.at,
            registered: stamp,
            checked: if is_probed { Health::Critical } else { Health::Passing },
            reason: if is_probed { NOT_CHECKED.into() } else { "".into() },
            since: stamp,
            was_up: false,
            drain: None,
            deregister_at: is_probed.then(|| stamp.plus(deregister_after_ms)),
            user,
            owner_id: Box::default(),
        }
    }

    /// Starts a TTL again, or removes it.
    fn restart_ttl(&mut self, key: &ObjectKey, ttl_ms: Option<u64>) {
        let deadline_key = key.sibling::<CheckDeadline>();
        match ttl_ms {
            Some(ms) => {
                self.put_object(&deadline_key, CheckDeadline { until: self.m.stamp.plus(ms) })
            }
            None => self.remove_object(&deadline_key),
        }
    }

    pub(crate) fn remove_instance(&mut self, key: &ObjectKey) {
        if self.object::<Instance>(key).is_some() {
            self.remove_object(&key.sibling::<CheckDeadline>());
            self.remove_object(key);
            self.touch_service(key);
        }
    }

    /// Marks an instance as critical, because its TTL has ended without a heartbeat.
    pub(crate) fn heartbeat_missed(&mut self, deadline_key: &ObjectKey) {
        self.remove_object(deadline_key);
        let key = deadline_key.sibling::<Instance>();
        if let Some(instance) = self.object::<Instance>(&key).cloned() {
            self.set_health(&key, instance, Health::Critical, texts::NO_HEARTBEAT);
            self.instance_died(&key, texts::NO_HEARTBEAT);
        }
    }

    fn instance_died(&mut self, key: &ObjectKey, reason: &str) {
        if let Some(dying) = self.dying_instance(key) {
            self.record_crash(&dying, reason);
        }
    }

    /// Removes an instance that was critical and silent for too long. If its probe has never
    /// passed, nothing has counted its death yet.
    pub(crate) fn instance_due(&mut self, key: &ObjectKey) {
        let never_passed = self.object::<Instance>(key).filter(|it| !it.was_up);
        if let Some(reason) = never_passed.map(|instance| instance.reason.clone()) {
            self.instance_died(key, &reason);
        }
        self.evict_instance(key);
    }

    pub(crate) fn session_of_instance_ended(&mut self, key: &ObjectKey) {
        let Some(instance) = self.object::<Instance>(key) else { return };
        let service = self.object::<Service>(&service_key(key));
        let is_guarded = service.is_some_and(|service| service.guard_percent > 0);
        if !is_guarded || instance.drain.is_some() {
            return self.evict_instance(key);
        }
        // Many sessions may end together because the network has failed. So a service with a
        // mass-failure guard keeps the instance, as critical.
        let mut instance = instance.clone();
        instance.spec.session = 0;
        // Remove the check, so that only a new registration makes the instance healthy again. A
        // probe could reach another process at the same address, and keep the instance forever.
        instance.spec.check = None;
        self.remove_object(&key.sibling::<CheckDeadline>());
        self.set_health(key, instance, Health::Critical, texts::SESSION_ENDED);
    }

    /// Removes an instance, and remembers if an operator has drained it.
    pub(crate) fn evict_instance(&mut self, key: &ObjectKey) {
        let Some(instance) = self.object::<Instance>(key) else { return };
        let is_drained = instance.drain == Some(Drain::Operator);
        let drained = instance_parts(key.name()).filter(|_| is_drained).map(|(_, id)| id.into());
        self.remove_object(&key.sibling::<CheckDeadline>());
        self.remove_object(key);
        self.instances_changed(&service_key(key), Vec::from_iter(drained));
    }

    /// Returns whether an evicted instance was drained, and removes that entry.
    fn take_drained(&mut self, key: &ObjectKey) -> bool {
        let service_key = service_key(key);
        let Some(service) = self.object::<Service>(&service_key) else { return false };
        let Some((_, instance_id)) = instance_parts(key.name()) else { return false };
        let Some(at) = service.drained.iter().position(|(id, _)| **id == *instance_id) else {
            return false;
        };
        let mut service = service.clone();
        let (_, until) = service.drained.remove(at);
        self.update_service(&service_key, service);
        until > self.m.stamp
    }

    /// Applies a health probe's result, unless the leader has changed or the instance has
    /// re-registered since the probe.
    pub(crate) fn apply_probe(&mut self, apply_probe: &ProbeResult) {
        let ProbeResult { service, instance, token, term, health, reason } = apply_probe;
        if *term != self.m.position().term.0 || *token == Revision(0) {
            return;
        }
        if let Ok((key, Some(instance))) =
            self.find(InstanceRef::new(service, instance, Some(token.0)))
            && is_probed(&instance.spec)
            && *health != Health::Draining
        {
            let has_failed = *health == Health::Critical && instance.checked != Health::Critical;
            let reason = &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)];
            self.set_health(&key, instance, *health, reason);
            if has_failed {
                self.instance_died(&key, reason);
            }
        }
    }

    /// Stores an instance's health, unless it is unchanged. A probe's reason does not count as a
    /// change, but one that the instance reports does.
    fn set_health(&mut self, key: &ObjectKey, instance: Instance, health: Health, reason: &str) {
        let is_same = |now: &Instance| {
            let has_new_reason = match is_probed(&now.spec) {
                true => &*now.reason == NOT_CHECKED,
                false => &*now.reason != reason,
            };
            now.checked == health && now.spec == instance.spec && !has_new_reason
        };
        if self.object::<Instance>(key).is_some_and(is_same) {
            return;
        }

        let is_critical = health == Health::Critical;
        let was_up = is_critical && (instance.checked != Health::Critical || instance.was_up);
        let since = if instance.checked == health { instance.since } else { self.m.stamp };
        // Heartbeats may have postponed the eviction of an instance that was critical before.
        let earliest = since.plus(instance.spec.deregister_critical_after_ms);
        let deregister_at = is_critical.then(|| instance.deregister_at.unwrap_or(earliest));
        let instance = Instance {
            checked: health,
            reason: reason.into(),
            since,
            was_up,
            deregister_at,
            revision: self.at,
            ..instance
        };
        self.put_object(key, instance);
        self.touch_service(key);
    }

    /// After a change of an instance: raises the index of its service, and updates the service's
    /// mass-failure guard.
    pub(crate) fn touch_service(&mut self, instance: &ObjectKey) {
        self.instances_changed(&service_key(instance), Vec::new());
    }

    /// Like `touch_service`, by the key of the service. Also remembers the ids of evicted instances
    /// that were `drained`.
    pub(crate) fn instances_changed(&mut self, key: &ObjectKey, drained: Vec<Box<str>>) {
        if let Some(deferred) = &mut self.deferred {
            return deferred.services.entry(key.clone()).or_default().extend(drained);
        }
        let mut service = self.object(key).cloned().unwrap_or(Service::new(self.at));
        self.meter.charge_reads(service.drained.len() as u64);
        if !drained.is_empty() {
            let now = self.m.stamp;
            service.drained.retain(|(_, until)| *until > now);
            service.drained.extend(drained.into_iter().map(|id| (id, now.plus(DRAINED_KEPT_MS))));
            service.drained.drain(..service.drained.len().saturating_sub(DRAINED_MAX));
        }
        self.update_service(key, service);
    }

    /// Stores a service after a change of its instances, with a new index.
    fn update_service(&mut self, key: &ObjectKey, service: Service) {
        let counts = self.m.objects.indexes.instances.counts(key);
        let total: u64 = counts.iter().sum();
        let up = total - counts[Health::Critical as usize];
        let guarded = self.mass_failure(key, &service, up);
        if self.m.has_process(CrashKind::Service, key) {
            self.forget_crash(CrashKind::Service, key.namespace(), key.name());
        }

        // An empty service is removed later, but not while it remembers a drained instance.
        let is_empty = total == 0 && service.guard_percent == 0;
        let drained_until = service.drained.last().map_or(LogTime(0), |(_, until)| *until);
        let remove_at = is_empty.then(|| self.m.stamp.plus(EMPTY_KEPT_MS).max(drained_until));

        let new = Service { index: self.at, guarded, remove_at, ..service };
        if self.object(key) != Some(&new) {
            self.put_object(key, new);
            self.touch_catalog(key);
        }
    }

    /// If so many instances have failed that the service's guard applies: the time from which
    /// failures count, and the time at which the guard began to apply.
    fn mass_failure(
        &self,
        key: &ObjectKey,
        service: &Service,
        up: u64,
    ) -> Option<(LogTime, LogTime)> {
        if service.guard_percent == 0 {
            return None;
        }

        let now = self.m.stamp;
        let window_start = LogTime(now.0.saturating_sub(GUARD_WINDOW_MS));
        let (from, since) = service.guarded.unwrap_or((window_start, now));
        let failures = self.m.objects.indexes.instances.failures_since(key, from);
        // Adding up a count is much cheaper than examining an object.
        self.meter.charge_reads(failures / 16);

        // With 99 in its place, a setting of 100 percent applies when all instances have failed.
        let percent = u64::from(service.guard_percent.min(99));
        (failures * 100 > percent * (failures + up)).then_some((from, since))
    }
}

/// Refuses to change an instance that mirrors a service in the Consul catalog.
fn check_native(instance: Option<&Instance>) -> Result<(), RuleError> {
    let Some(copy) = instance.filter(|instance| instance.is_mirrored()) else { return Ok(()) };
    let reason = format!(
        "this instance was registered through Consul's API, on node `{}`: change it there",
        copy.spec.host
    );
    Err(RuleError::new(RuleErrorCode::Conflict, reason).fact("host", &copy.spec.host))
}

fn held_by_other(request: &v1::ServiceRegisterRequest, old: &Instance, now: LogTime) -> RuleError {
    let v1::ServiceInstance { host, address, port, session, .. } = &*old.spec;
    let since_ms = now.0.saturating_sub(old.registered.0);
    let by = if host.is_empty() { String::new() } else { format!(" by host `{host}`") };
    let v1::ServiceRegisterRequest { service, instance, .. } = request;
    let since = since_ms / 1_000;

    let reason = format!(
        "instance `{instance}` of service `{service}` was registered {since} s ago{by}, at \
         {address}:{port}"
    );
    let refusal = RuleError::new(RuleErrorCode::Held, reason)
        .fact("token", old.token)
        .fact("session", session);
    refusal
        .fact("host", host)
        .fact("address", address)
        .fact("port", port)
        .fact("since_ms", since_ms)
}

// ---- Stored objects ----

impl Instance {
    /// Whether the process with this id has registered last. An empty id stands for any process.
    fn has_owner(&self, owner_id: &str) -> bool {
        owner_id.is_empty() || *self.owner_id == *owner_id
    }

    /// Whether the instance belongs to another session or, if it has no session, is up on another
    /// machine.
    fn is_owned_by_another(&self, other: &v1::ServiceRegisterRequest) -> bool {
        let own = &self.spec;
        if own.session != 0 {
            return own.session != other.session;
        }
        let is_elsewhere = if own.host.is_empty() || other.host.is_empty() {
            own.address != other.address
        } else {
            own.host != other.host
        };
        is_elsewhere && self.checked != Health::Critical
    }

    /// Whether the instance's session has ended, and only the mass-failure guard keeps it. Such an
    /// instance has no check that could show that it is up again.
    fn is_orphaned(&self) -> bool {
        self.spec.session == 0 && self.spec.check.is_none()
    }
}

impl Service {
    fn new(index: Revision) -> Self {
        Self { index, guard_percent: 0, guarded: None, remove_at: None, drained: Vec::new() }
    }

    /// Whether the mass-failure guard lists this critical instance as healthy.
    pub fn keeps(&self, instance: &Instance) -> bool {
        self.guarded.is_some_and(|(from, _)| instance.failed_at().is_some_and(|at| at >= from))
    }
}
