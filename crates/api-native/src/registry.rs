//! Service discovery: watches, long polls, and validation of health probe targets. The state
//! machine handles the other service calls.
//!
//! A watch starts with all instances, unless the caller already has them. Each later response
//! updates the caller to the state at one revision. A watch may skip intermediate states, but never
//! the newest.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tenure_machine::{
    Instance, NamespaceId, Object, Revision, Service, Span, Stored, WatchedValue, check_get,
};
use tenure_runtime::call::{Closed, Incoming, Outgoing, RequestMetadata, Status};
use tenure_runtime::driver::handle::{RequestError, View};
use tenure_runtime::limits::memory_budget::{
    BudgetExceeded, ConnectionBudget, MemoryPermit, MemoryUse,
};
use tenure_runtime::limits::request_budget::{LimitExceeded, RequestBudget};
use tenure_runtime::watch::dispatcher::authorize;
use tenure_runtime::watch::subscription::{
    Subscription, SubscriptionEvent, append_cluster_suffix, object_span,
};
use tenure_runtime::{Consistency, Context};
use tenure_wire::tenure::v1::{self, service_check::Kind as Check};
use tokio::time::Instant;

use crate::errors::{self, CallKind};
use crate::sessions::query;
use crate::{
    ApiError, Routes, decode_rate_limited, failed, into_status, invalid_field, namespace, text,
    to_error,
};

/// How often a subscription reports progress. Long polls and streams ignore progress events.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) fn mount(router: &mut Routes<'_>, context: &Context) {
    crate::stream(router, context, "/tenure.v1.Services/Watch", watch);
}

/// Rejects a registration whose health check would probe an address that this caller may not
/// target.
pub(crate) fn check_probe_target(
    context: &Context,
    caller: Option<IpAddr>,
    query_request: &v1::ServiceRegisterRequest,
) -> Result<(), ApiError> {
    match query_request.check.as_ref().and_then(|check| check.kind.as_ref()) {
        None | Some(Check::TtlMs(_)) => Ok(()),
        Some(_) => context
            .settings
            .probe_targets
            .admit(&query_request.address, caller)
            .map_err(|reason| invalid_field("address", reason)),
    }
}

/// Waits until the service has changed after the revision `after`, or until `wait_ms` has passed.
pub(crate) async fn wait(
    context: &Context,
    query_request: &v1::ServiceGetRequest,
) -> Result<(), ApiError> {
    if query_request.wait_ms == 0 {
        return Ok(());
    }

    check_get(query_request).map_err(to_error)?;
    let deadline = Instant::now() + Duration::from_millis(query_request.wait_ms);
    let _slot = context.acquire_stream_permit(None).map_err(errors::no_stream_permit)?;
    let namespace = namespace(context, &query_request.namespace)?;
    let after = Revision(query_request.after);

    // Read when the service last changed, and the current revision.
    let service = query_request.service.clone();
    let found = query(context, Consistency::Linearizable, move |view| {
        authorize(view.machine, view.principal, &service_span(namespace, &service))?;
        let known = view.machine.service(namespace, &service);
        // A restore may have removed a service that the caller knows, so a missing service counts
        // as changed by the last restore. A caller without `after` knows no service yet.
        let absent_since = if after.0 == 0 { 0 } else { view.machine.lost_period_end().0 };
        Ok((known.map_or(absent_since, |service| service.index), view.machine.revision()))
    });
    let (changed_at, newest) =
        found.await?.map_err(|denied: Box<tenure_machine::RuleError>| to_error(*denied))?;

    if changed_at > after.0 {
        return Ok(());
    }
    if after > newest {
        let reason = format!(
            "the newest revision of this cluster is {newest}, below {after}: ask without `after` \
             first"
        );
        return Err(invalid_field("after", reason));
    }

    // Watching the service is enough, because it changes whenever one of its instances does.
    let mut subscription = Subscription::new(
        &context.handle,
        service_span(namespace, &query_request.service),
        newest.next(),
        PROGRESS_INTERVAL,
    );
    let changed = async {
        while let SubscriptionEvent::Progress(_) = subscription.next().await? {}
        Ok::<_, RequestError>(())
    };
    match tokio::time::timeout_at(deadline, changed).await {
        // A timeout is not an error: the caller then gets the unchanged service.
        Err(_) | Ok(Ok(())) => Ok(()),
        Ok(Err(failure)) => Err(Box::new(errors::from_request_error(&failure, CallKind::Read))),
    }
}

fn service_span(namespace: NamespaceId, service: &str) -> Span {
    object_span(namespace, Service::KIND, service.as_bytes(), false)
}

fn instances_span(namespace: NamespaceId, service: &str) -> Span {
    object_span(namespace, Instance::KIND, &[service.as_bytes(), &[0]].concat(), true)
}

/// Streams the instances of a service: first all of them, then their changes.
async fn watch(
    context: Context,
    _: RequestMetadata,
    mut incoming: Incoming,
    outgoing: Outgoing,
) -> Result<(), Status> {
    let Some(message) = incoming.next().await else {
        return Err(Status::invalid_argument("no request came"));
    };
    let request: v1::ServiceWatchRequest = decode_rate_limited(&context, message?).await?;
    let v1::ServiceWatchRequest { service, health, tags, all, resume: mut known, namespace } =
        request;
    let query_request =
        v1::ServiceGetRequest { service, health, tags, all, namespace, ..Default::default() };
    check_get(&query_request).map_err(|error| into_status(to_error(error)))?;

    let _slot = context
        .acquire_stream_permit(Some(outgoing.budget()))
        .map_err(errors::no_stream_permit)
        .map_err(into_status)?;

    let run = async {
        loop {
            let (mut watch, first) =
                ServiceWatch::start(&context, &query_request, outgoing.budget())
                    .await
                    .map_err(into_status)?;

            // Skip the first response if the caller is up to date, for example after this member
            // restarted.
            let known = std::mem::take(&mut known);
            if known != first.resume {
                outgoing.send_message(first, None).await?;
            }

            while let Some(response) = watch.next().await.map_err(failed)? {
                watch.recount().map_err(|exceeded| {
                    into_status(Box::new(errors::budget_exceeded(&exceeded, CallKind::Read)))
                })?;
                let resume = resume_after(&context, Revision(response.index));
                outgoing.send_message(v1::ServiceWatchReply { resume, ..response }, None).await?;
            }
            // The next changes have been compacted, so send all instances again.
        }
    };

    tokio::select! {
        ended = run => ended,
        () = outgoing.closed() => Err(Closed.into()),
    }
}

/// The resume token for a caller that has received all changes up to `index`.
fn resume_after(context: &Context, index: Revision) -> String {
    let mut resume = index.to_string();
    append_cluster_suffix(&context.handle, &mut resume);
    resume
}

/// The state of one watch stream: the current instances, and which of them the caller has received.
struct ServiceWatch {
    query_request: v1::ServiceGetRequest,
    instances: BTreeMap<String, Arc<Instance>>,
    service: Option<Arc<Service>>,
    /// The instances sent to the caller, each with whether it was listed only because of the
    /// service's guard against mass failures.
    sent: BTreeMap<String, bool>,
    guarded: bool,
    /// The subscription to the service, which changes whenever one of its instances does. Only this
    /// subscription wakes the stream.
    services: Subscription,
    /// The subscription to the instances.
    changes: Subscription,
    /// The memory permit that covers the instances and one response listing all of them.
    permit: MemoryPermit,
}

/// The memory charged for an instance, which exists three times: in the watch, in a response, and
/// in the encoded response.
fn instance_bytes(instance: &Instance) -> usize {
    let spec = &instance.spec;
    3 * (512
        + spec.encoded_len()
        + instance.reason.len()
        + 32 * (spec.tags.len() + spec.meta.len()))
}

/// Reserves the memory for the response to `request`, before any instance is copied. An invalid or
/// forbidden request needs none.
pub(crate) fn reserve_for_get(
    view: &View<'_>,
    namespace: NamespaceId,
    request: &v1::ServiceGetRequest,
    connection: &Arc<ConnectionBudget>,
) -> Result<Option<MemoryPermit>, LimitExceeded> {
    let span = service_span(namespace, &request.service);
    if check_get(request).is_err() || authorize(view.machine, view.principal, &span).is_err() {
        return Ok(None);
    }
    let mut budget = RequestBudget::on_driver(connection);
    for (_, instance, _) in view.machine.select_instances(namespace, request).wanted {
        budget.charge(instance_bytes(instance))?;
    }
    Ok(budget.into_permit())
}

impl ServiceWatch {
    /// Starts a watch, and returns it with its first response, which lists all wanted instances.
    async fn start(
        context: &Context,
        query_request: &v1::ServiceGetRequest,
        budget: &Arc<ConnectionBudget>,
    ) -> Result<(Self, v1::ServiceWatchReply), ApiError> {
        let namespace = namespace(context, &query_request.namespace)?;
        let service = query_request.service.clone();
        let budget = budget.clone();

        // The watch keeps a copy of the instances, which is charged to the memory budget.
        let found = query(context, Consistency::Linearizable, move |view| {
            let machine = view.machine;
            authorize(machine, view.principal, &service_span(namespace, &service))
                .map_err(|denied| to_error(*denied))?;

            let instances = machine.instances(namespace, &service);
            let bytes = instances.iter().map(|(_, instance, _)| instance_bytes(instance)).sum();
            let permit = budget
                .reserve(MemoryUse::Watch, bytes)
                .map_err(|exceeded| Box::new(errors::budget_exceeded(&exceeded, CallKind::Read)))?;
            let instances: BTreeMap<_, _> = instances
                .into_iter()
                .map(|(id, instance, _)| (id.to_owned(), Arc::new(instance.clone())))
                .collect();

            let service =
                machine.object::<Service>(namespace, service.as_bytes()).cloned().map(Arc::new);
            let index = service.as_ref().map_or(machine.revision(), |service| service.index);
            Ok::<_, ApiError>((machine.revision(), index, service, instances, permit))
        })
        .await?;
        let (at, index, service, instances, permit) = found?;

        // Follow the changes from right after that read.
        let follow = |span| Subscription::new(&context.handle, span, at.next(), PROGRESS_INTERVAL);
        let mut watch_state = Self {
            query_request: query_request.clone(),
            instances,
            service,
            sent: BTreeMap::new(),
            guarded: false,
            services: follow(service_span(namespace, &query_request.service)),
            changes: follow(instances_span(namespace, &query_request.service)),
            permit,
        };

        let changed = watch_state.instances.keys().cloned().collect();
        let response = watch_state.build_response(changed);
        // A service that does not exist has no revision.
        let resume = resume_after(
            context,
            watch_state.service.as_ref().map_or(Revision(0), |service| service.index),
        );
        Ok((watch_state, v1::ServiceWatchReply { index: index.0, whole: true, resume, ..response }))
    }

    /// Resizes the memory permit to cover the current instances.
    fn recount(&mut self) -> Result<(), BudgetExceeded> {
        self.permit.resize(self.instances.values().map(|instance| instance_bytes(instance)).sum())
    }

    /// Waits for the next change that the caller can see. Returns `None` if changes were lost.
    async fn next(&mut self) -> Result<Option<v1::ServiceWatchReply>, RequestError> {
        loop {
            let mut next_event = Some(self.services.next().await?);
            let mut at = Revision(0);
            let mut changed = BTreeSet::new();

            // The service and its instances change in one commit, but either subscription may be
            // ahead. So drain both. A change left behind would only be sent together with the next
            // change.
            while let Some(service_event) = next_event.take() {
                match service_event {
                    SubscriptionEvent::Progress(_) => {}
                    SubscriptionEvent::Compacted(_) => return Ok(None),
                    SubscriptionEvent::Changes(changes) => {
                        at = self.apply_service_changes(&changes);
                        self.services.wait_until_published(at).await;
                    }
                }

                while let Some(instance_event) = self.changes.try_next().await? {
                    match instance_event {
                        SubscriptionEvent::Progress(_) => {}
                        SubscriptionEvent::Compacted(_) => return Ok(None),
                        SubscriptionEvent::Changes(changes) => {
                            self.apply_instance_changes(&changes, &mut changed)
                        }
                    }
                }
                next_event = self.services.try_next().await?;
            }
            if at == Revision(0) {
                // There were only progress events.
                continue;
            }

            // The caller also sees whether the service's guard against mass failures is active.
            let was_guarded = self.guarded;
            let response = self.build_response(changed);
            let is_visible_change = !response.instances.is_empty()
                || !response.removed.is_empty()
                || was_guarded != response.guarded;
            if is_visible_change {
                return Ok(Some(v1::ServiceWatchReply { index: at.0, ..response }));
            }
        }
    }

    fn apply_service_changes(&mut self, changes: &[tenure_machine::Change]) -> Revision {
        let mut at = Revision(0);
        for tenure_machine::Change { record, .. } in changes {
            at = record.mod_revision();
            self.service = match WatchedValue::of(record) {
                Some(WatchedValue::Object(Object::Service(service))) => Some(service),
                _ => None,
            };
        }
        at
    }

    fn apply_instance_changes(
        &mut self,
        changes: &[tenure_machine::Change],
        changed: &mut BTreeSet<String>,
    ) {
        for tenure_machine::Change { record, .. } in changes {
            let id = text(record.key().rsplit(|byte| *byte == 0).next().unwrap_or_default());
            match WatchedValue::of(record) {
                Some(WatchedValue::Object(Object::Instance(instance))) => {
                    drop(self.instances.insert(id.clone(), instance))
                }
                _ => drop(self.instances.remove(&id)),
            }
            changed.insert(id);
        }
    }

    /// Builds the response for the `changed` instances, and notes what the client then has.
    ///
    /// During a mass failure, a service is `guarded`: its failing instances are "kept" in the list.
    /// An instance that starts or stops being kept counts as changed too.
    fn build_response(&mut self, mut changed: BTreeSet<String>) -> v1::ServiceWatchReply {
        self.guarded = self.service.as_ref().is_some_and(|service| service.guarded.is_some());
        for (id, instance) in &self.instances {
            let was_kept = self.sent.get(id).copied().unwrap_or(false);
            if self.is_kept(instance) != was_kept {
                changed.insert(id.clone());
            }
        }

        // Send the instances that match the request. Report any other as removed if the client has
        // it.
        let mut response = v1::ServiceWatchReply { guarded: self.guarded, ..Default::default() };
        for id in changed {
            match self.instances.get(&id).map(|instance| (instance, self.is_kept(instance))) {
                Some((instance, kept)) if instance.is_wanted(&self.query_request, kept) => {
                    response.instances.push(instance.to_message(&id, kept));
                    self.sent.insert(id, kept);
                }
                _ => {
                    let was_sent = self.sent.remove(&id).is_some();
                    if was_sent {
                        response.removed.push(id);
                    }
                }
            }
        }
        response
    }

    fn is_kept(&self, instance: &Instance) -> bool {
        self.service.as_ref().is_some_and(|service| service.keeps(instance))
    }
}
