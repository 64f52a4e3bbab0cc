//! Services: the parts that need a stream, a wait or the address of the caller. The state machine
//! does the rest.
//!
//! A watch starts with all instances, unless the caller has them already. Each later response
//! brings the caller to the state at one revision. It may skip intermediate states, but not the
//! newest.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tenure_machine::{Instance, NamespaceId, Object, Revision, Seen, Service, Span, Stored, check_get};
use tenure_wire::tenure::v1::{self, service_check::Kind as Check};
use tokio::time::Instant;

use super::Routes;
use super::sessions::query;
use super::{Refused, counted, failed, namespace, refusal, refuse, text, to_error};
use crate::Context;
use crate::call::{Call, Closed, Incoming, Outgoing, Status};
use crate::core::dispatcher::judge;
use crate::core::handle::Failure;
use crate::core::subscription::{Event, Subscription, mark, things};
use crate::doors::refusals::{self, Kind};
use crate::limits::account::{Held, Share, Spent, What};

/// How often a follower reports that nothing has changed. Long polls and streams ignore this.
const QUIET: Duration = Duration::from_secs(60);

pub(crate) fn mount(router: &mut Routes<'_>, context: &Context) {
    super::stream(router, context, "/tenure.v1.Services/Watch", watch);
}

/// Refuses a registration if this caller may not have probes sent to its address.
pub(super) fn admit(
    context: &Context,
    caller: Option<IpAddr>,
    asked: &v1::ServiceRegisterRequest,
) -> Result<(), Refused> {
    match asked.check.as_ref().and_then(|check| check.kind.as_ref()) {
        None | Some(Check::TtlMs(_)) => Ok(()),
        Some(_) => context.settings.probe_targets.admit(&asked.address, caller).map_err(|why| refuse("address", why)),
    }
}

/// Waits until the service has changed after the revision `after`, or until `wait_ms` has passed.
pub(super) async fn wait(context: &Context, asked: &v1::ServiceGetRequest) -> Result<(), Refused> {
    if asked.wait_ms == 0 {
        return Ok(());
    }
    check_get(asked).map_err(to_error)?;
    let deadline = Instant::now() + Duration::from_millis(asked.wait_ms);
    let _place = context.stream_place(None)?;
    let (namespace, after) = (namespace(context, &asked.namespace)?, Revision(asked.after));
    let service = asked.service.clone();
    let found = query(context, false, move |view| {
        judge(view.machine, view.asker, &service_span(namespace, &service))?;
        let known = view.machine.service(namespace, &service);
        Ok((known.map_or(0, |service| service.index), view.machine.revision()))
    });
    let (index, at) = found.await?.map_err(|denied: Box<tenure_machine::Refusal>| to_error(*denied))?;
    if index > after.0 {
        return Ok(());
    }
    if after > at {
        let why = format!("the newest revision of this cluster is {at}, below {after}: ask without `after` first");
        return Err(refuse("after", why));
    }
    // It is enough to follow the service, which changes with each of its instances.
    let mut follower = Subscription::new(&context.handle, service_span(namespace, &asked.service), at.next(), QUIET);
    let changed = async {
        while let Event::Progress(_) = follower.next().await? {}
        Ok::<_, Failure>(())
    };
    match tokio::time::timeout_at(deadline, changed).await {
        Err(_) | Ok(Ok(())) => Ok(()),
        Ok(Err(failure)) => Err(Box::new(refusals::native_failure(&failure, Kind::Read))),
    }
}

fn service_span(namespace: NamespaceId, service: &str) -> Span {
    things(namespace, Service::KIND, service.as_bytes(), false)
}

fn instances_span(namespace: NamespaceId, service: &str) -> Span {
    things(namespace, Instance::KIND, &[service.as_bytes(), &[0]].concat(), true)
}

async fn watch(context: Context, _: Call, mut incoming: Incoming, outgoing: Outgoing) -> Result<(), Status> {
    let Some(message) = incoming.next().await else { return Err(Status::invalid_argument("no request came")) };
    let request: v1::ServiceWatchRequest = counted(&context, message?).map_err(refusal)?;
    let v1::ServiceWatchRequest { service, health, tags, all, resume: mut known, namespace } = request;
    let asked = v1::ServiceGetRequest { service, health, tags, all, namespace, ..Default::default() };
    check_get(&asked).map_err(|wrong| refusal(to_error(wrong)))?;
    let _place = context.stream_place(Some(outgoing.share())).map_err(|none| refusal(none.into()))?;
    let run = async {
        loop {
            let (mut followed, first) = Watched::begin(&context, &asked, outgoing.share()).await.map_err(refusal)?;
            // After a restart of this member nothing may have changed.
            if std::mem::take(&mut known) != first.resume {
                outgoing.send_message(first, None).await?;
            }
            while let Some(answer) = followed.next().await.map_err(failed)? {
                followed.recount().map_err(|spent| refusal(Box::new(refusals::spent(&spent, Kind::Read))))?;
                let resume = resume_after(&context, Revision(answer.index));
                outgoing.send_message(v1::ServiceWatchReply { resume, ..answer }, None).await?;
            }
            // The next changes are no longer kept: all instances are sent again.
        }
    };
    tokio::select! {
        ended = run => ended,
        () = outgoing.closed() => Err(Closed.into()),
    }
}

/// The `resume` of a caller that has all changes up to `index`.
fn resume_after(context: &Context, index: Revision) -> String {
    let mut resume = index.to_string();
    mark(&context.handle, &mut resume);
    resume
}

/// The state of one stream: the current instances, and what the caller knows about them.
struct Watched {
    asked: v1::ServiceGetRequest,
    instances: BTreeMap<String, Arc<Instance>>,
    service: Option<Arc<Service>>,
    /// The instances that were sent to the caller, and whether each was sent as kept by the guard.
    sent: BTreeMap<String, bool>,
    guarded: bool,
    /// Follows the service, which changes with each of its instances. Only this one wakes the
    /// stream.
    services: Subscription,
    /// Follows the instances.
    changes: Subscription,
    /// Memory for the instances and for a response with all of them.
    held: Held,
}

/// The memory for an instance: here, in a response, and in the encoded response.
fn instance_bytes(instance: &Instance) -> usize {
    3 * (512 + instance.spec.encoded_len() + instance.why.len())
}

impl Watched {
    async fn begin(
        context: &Context,
        asked: &v1::ServiceGetRequest,
        share: &Arc<Share>,
    ) -> Result<(Self, v1::ServiceWatchReply), Refused> {
        let (namespace, service, share) = (namespace(context, &asked.namespace)?, asked.service.clone(), share.clone());
        let found = query(context, false, move |view| {
            let machine = view.machine;
            judge(machine, view.asker, &service_span(namespace, &service)).map_err(|denied| to_error(*denied))?;
            let all = machine.instances(namespace, &service);
            let held = share.hold(What::Watch, all.iter().map(|(_, one, _)| instance_bytes(one)).sum());
            let held = held.map_err(|spent| Box::new(refusals::spent(&spent, Kind::Read)))?;
            let all: BTreeMap<_, _> =
                all.into_iter().map(|(id, one, _)| (id.to_owned(), Arc::new(one.clone()))).collect();
            let service = machine.object::<Service>(namespace, service.as_bytes()).cloned().map(Arc::new);
            let index = service.as_ref().map_or(machine.revision(), |service| service.index);
            Ok::<_, Refused>((machine.revision(), index, service, all, held))
        })
        .await?;
        let (at, index, service, instances, held) = found?;
        let follow = |span| Subscription::new(&context.handle, span, at.next(), QUIET);
        let mut watched = Self {
            asked: asked.clone(),
            instances,
            service,
            sent: BTreeMap::new(),
            guarded: false,
            services: follow(service_span(namespace, &asked.service)),
            changes: follow(instances_span(namespace, &asked.service)),
            held,
        };
        let changed = watched.instances.keys().cloned().collect();
        let answer = watched.answer(changed);
        // A service that does not exist has no revision.
        let resume = resume_after(context, watched.service.as_ref().map_or(Revision(0), |service| service.index));
        Ok((watched, v1::ServiceWatchReply { index: index.0, whole: true, resume, ..answer }))
    }

    /// Adjusts the account to the current instances.
    fn recount(&mut self) -> Result<(), Spent> {
        self.held.resize(self.instances.values().map(|instance| instance_bytes(instance)).sum())
    }

    /// Waits for the next change that the caller can see. Returns `None` if changes were lost.
    async fn next(&mut self) -> Result<Option<v1::ServiceWatchReply>, Failure> {
        loop {
            let mut followed = Some(self.services.next().await?);
            let (mut at, mut changed) = (Revision(0), BTreeSet::new());
            // The service and its instances change in one commit, but either follower may be ahead
            // here. So read both until nothing is left. A change that remained would only be sent
            // together with the next one.
            while let Some(of_service) = followed.take() {
                match of_service {
                    Event::Progress(_) => {}
                    Event::Compacted(_) => return Ok(None),
                    Event::Changes(changes) => {
                        at = self.note_service(&changes);
                        self.services.others_have(at).await;
                    }
                }
                while let Some(of_instances) = self.changes.try_next().await? {
                    match of_instances {
                        Event::Progress(_) => {}
                        Event::Compacted(_) => return Ok(None),
                        Event::Changes(changes) => self.note_instances(&changes, &mut changed),
                    }
                }
                followed = self.services.try_next().await?;
            }
            if at == Revision(0) {
                continue;
            }
            let was_guarded = self.guarded;
            let answer = self.answer(changed);
            if !answer.instances.is_empty() || !answer.removed.is_empty() || was_guarded != answer.guarded {
                return Ok(Some(v1::ServiceWatchReply { index: at.0, ..answer }));
            }
        }
    }

    fn note_service(&mut self, changes: &[tenure_machine::Change]) -> Revision {
        let mut at = Revision(0);
        for tenure_machine::Change { record, .. } in changes {
            at = record.mod_revision();
            self.service = match Seen::of(record) {
                Some(Seen::Object(Object::Service(service))) => Some(service),
                _ => None,
            };
        }
        at
    }

    fn note_instances(&mut self, changes: &[tenure_machine::Change], changed: &mut BTreeSet<String>) {
        for tenure_machine::Change { record, .. } in changes {
            let id = text(record.key().rsplit(|byte| *byte == 0).next().unwrap_or_default());
            match Seen::of(record) {
                Some(Seen::Object(Object::Instance(instance))) => drop(self.instances.insert(id.clone(), instance)),
                _ => drop(self.instances.remove(&id)),
            }
            changed.insert(id);
        }
    }

    /// The response for these instances, and for all that the guard starts or stops keeping.
    fn answer(&mut self, mut changed: BTreeSet<String>) -> v1::ServiceWatchReply {
        self.guarded = self.service.as_ref().is_some_and(|service| service.guarded.is_some());
        for (id, instance) in &self.instances {
            if self.is_kept(instance) != self.sent.get(id).copied().unwrap_or(false) {
                changed.insert(id.clone());
            }
        }
        let mut answer = v1::ServiceWatchReply { guarded: self.guarded, ..Default::default() };
        for id in changed {
            match self.instances.get(&id).map(|instance| (instance, self.is_kept(instance))) {
                Some((instance, kept)) if instance.is_wanted(&self.asked, kept) => {
                    answer.instances.push(instance.shown(&id, kept));
                    self.sent.insert(id, kept);
                }
                _ if self.sent.remove(&id).is_some() => answer.removed.push(id),
                _ => {}
            }
        }
        answer
    }

    fn is_kept(&self, instance: &Instance) -> bool {
        self.service.as_ref().is_some_and(|service| service.keeps(instance))
    }
}
