//! All services and checks of one node, as definitions: an object with the lists `Services` and
//! `Checks`, in the form of the agent API.
//!
//! They come from configuration files, or from the copy that an agent keeps, so that it can
//! register everything again after the cluster has removed its node. Both take the same path as a
//! client's registration, with the same checks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use serde_json::{Value, json};
use tenure_machine::consul::{AgentOp, CatalogCheck, CatalogService, CheckRunner, ServiceSpec};
use tenure_runtime::Consistency;
use tenure_runtime::driver::handle::View;
use tenure_runtime::limits::request_budget::RequestBudget;
use tenure_runtime::tasks::probes::{HttpRequest, Probe, ProbeProtocol};

use crate::agent::{ExistingChecks, NewCheck, add_service, change, read_named_check, read_service};
use crate::api::{ConsulApi, ConsulError};
use crate::autopilot::Vote;
use crate::call::{Call, HandlerResult, Payload};
use crate::catalog::removal;
use crate::catalog_json::{self, FROM_FILE, add_detail};
use crate::fields::Fields;
use crate::render::{Footprint as _, collect};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

struct Definitions {
    services: Vec<(ServiceSpec, Vec<NewCheck>)>,
    checks: Vec<NewCheck>,
    /// The reasons for maintenance, by service id. The empty id is the node.
    maintenance: std::collections::BTreeMap<Box<str>, Box<str>>,
}

impl Definitions {
    fn read(value: Value) -> Result<Self, ConsulError> {
        let mut fields = Fields::of(value)?;
        Ok(Self {
            services: fields
                .objects("Services")?
                .into_iter()
                .map(read_service)
                .collect::<Result<_, _>>()?,
            checks: fields
                .objects("Checks")?
                .into_iter()
                .map(read_named_check)
                .collect::<Result<_, _>>()?,
            maintenance: fields.map("Maintenance")?,
        })
    }
}

/// Checks definitions as far as that is possible without a cluster. The error is for the operator.
pub fn validate_definitions(definitions: Value) -> Result<(), String> {
    Definitions::read(definitions)
        .map(drop)
        .map_err(|error| error.1.replace("Request decode failed: ", ""))
}

/// What is registered on a node.
struct Registered {
    /// The revision that created the node. It changes if the node is removed and returns.
    created: u64,
    services: Vec<Arc<CatalogService>>,
    checks: Vec<Arc<CatalogCheck>>,
}

async fn registered(call: &Call, name: Box<str>) -> Result<Registered, ConsulError> {
    let is_own = call.is_own();
    let read = move |View { machine, principal, .. }: &View<'_>, budget: &mut RequestBudget| {
        // Checks contain secrets.
        machine.may_write_node(*principal, &name)?;
        let node = machine.catalog_node(&name).filter(|node| is_own || !node.is_member());
        Ok(Registered {
            created: node
                .ok_or_else(|| ConsulError::internal("the node of this agent is not registered"))?
                .created
                .0,
            services: collect(machine.on_node::<CatalogService>(&name), budget, |_| true)?,
            checks: collect(machine.on_node::<CatalogCheck>(&name), budget, |_| true)?,
        })
    };
    Ok(call.expensive_query(Consistency::Linearizable, read).await?.0)
}

/// The worst error among independent changes. One bad definition must not hold up the others.
#[derive(Default)]
struct Outcome(Option<ConsulError>);

impl Outcome {
    fn add(&mut self, id: &str, result: HandlerResult) {
        if let Err(ConsulError(status, reason)) = result
            && self.0.as_ref().is_none_or(|worst| worst.0 < status)
        {
            self.0 = Some(ConsulError(status, format!("{id}: {reason}")));
        }
    }

    async fn add_check(&mut self, call: &Call, check: NewCheck) {
        let id = check.spec.id.clone();
        self.add(
            &id,
            async { change(call, AgentOp::AddCheck(check.admit(call).await?)).await }.await,
        );
    }

    fn finish(self, call: &Call) -> HandlerResult {
        self.0.map_or_else(|| Ok(call.respond(Payload::empty(StatusCode::OK))), Err)
    }
}

// ---- Configuration files ----

pub(crate) async fn put_files(call: &Call) -> HandlerResult {
    apply_files(call, call.decode(Definitions::read).await?).await
}

/// Registers what a node's configuration files define, and removes what only earlier files defined.
async fn apply_files(
    call: &Call,
    Definitions { mut services, checks, .. }: Definitions,
) -> HandlerResult {
    // This member applies its own files one reload at a time.
    let _lock = if call.is_own() { Some(call.api.applying_files.lock().await) } else { None };
    let before = registered(call, call.node()).await?;
    let mut outcome = Outcome::default();

    // Group the checks with their services, which must not be listed before their checks exist.
    let mut others = Vec::new();
    for check in checks {
        match services.iter_mut().find(|(service, _)| service.id == check.spec.service) {
            Some((_, service_checks)) => service_checks.push(check),
            None => others.push(check),
        }
    }

    // Register everything with a mark, by which the next reload knows that it came from a file.
    let mut service_ids = BTreeSet::new();
    let mut check_ids = BTreeSet::new();
    for check in services.iter_mut().flat_map(|(_, checks)| checks).chain(&mut others) {
        add_detail(&mut check.spec.details, FROM_FILE, json!(true));
        check_ids.insert(check.spec.id.clone());
    }
    for check in others {
        outcome.add_check(call, check).await;
    }
    for (mut spec, checks) in services {
        add_detail(&mut spec.details, FROM_FILE, json!(true));
        service_ids.insert(spec.id.clone());
        outcome.add(&spec.id.clone(), add_service(call, spec, checks, ExistingChecks::Keep).await);
    }

    // Remove what the files no longer define. A service takes its checks with it.
    let mut removed = BTreeSet::new();
    for ServiceSpec { id, details, .. } in before.services.iter().map(|service| &service.spec) {
        if is_from_file(details) && !service_ids.contains(id) {
            outcome.add(id, change(call, AgentOp::RemoveService(id.clone())).await);
            removed.insert(id);
        }
    }
    for spec in before.checks.iter().map(|check| &check.spec) {
        if is_from_file(&spec.details)
            && !check_ids.contains(&spec.id)
            && !removed.contains(&spec.service)
        {
            outcome.add(&spec.id, change(call, AgentOp::RemoveCheck(spec.id.clone())).await);
        }
    }

    outcome.finish(call)
}

fn is_from_file(details: &str) -> bool {
    details.parse::<Value>().is_ok_and(|details| details[FROM_FILE] == true)
}

impl ConsulApi {
    /// Keeps the services and checks of this member's files registered, until the server ends.
    pub async fn keep_files_registered(self: Arc<Self>) {
        let Some(mut definitions) = self.files.as_ref().map(|files| files.definitions.subscribe())
        else {
            return;
        };
        let call = Call::own(self);
        let mut logged = String::new();

        loop {
            let current = definitions.borrow_and_update().clone();
            match async { apply_files(&call, Definitions::read(current)?).await }.await.map(drop) {
                // `call` keeps the sender alive.
                Ok(()) => drop(definitions.changed().await),
                Err(ConsulError(_, reason)) => {
                    if reason != logged {
                        logged = reason;
                        tracing::warn!(
                            "the services and checks of the files are not all registered yet: \
                             {logged}"
                        );
                    }
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }
}

/// Fails unless the caller may control this member, which must run as `consul agent`.
async fn files_of_member(call: &Call) -> Result<&tenure_runtime::config::ConsulFiles, ConsulError> {
    if !call
        .query(Consistency::Linearizable, |view| view.machine.can_read_all_metrics(view.principal))
        .await?
    {
        return Err(ConsulError::denied("this needs the permission to manage members"));
    }
    let refusal = || {
        ConsulError::bad_request("this member was not started as `consul agent`; SIGTERM stops it")
    };
    call.api.files.as_ref().ok_or_else(refusal)
}

pub(crate) async fn reload(call: &Call) -> HandlerResult {
    // An agent reads its own files, and only asks for the caller's permission.
    if call.agent.is_some() {
        return registered(call, call.node()).await.and_then(|_| Outcome::default().finish(call));
    }
    let files = files_of_member(call).await?;
    files.reload().map_err(ConsulError::internal)?;
    let current = files.definitions.borrow().clone();
    apply_files(&Call::own(call.api.clone()), Definitions::read(current)?).await
}

/// Removes the node of an agent, which then ends. A member only withdraws the services of its
/// files and stops. It keeps the services that clients have registered through it, and keeps its
/// vote until a new server replaces it, because systemd units also run `consul leave` for a
/// restart.
pub(crate) async fn leave(call: &Call) -> HandlerResult {
    if call.agent.is_some() {
        call.write(removal(call.node(), Box::default(), Box::default())).await?;
        return Outcome::default().finish(call);
    }
    files_of_member(call).await?;
    // A caller that disconnects must not leave a running server marked.
    tokio::spawn(stop_member(call.api.clone())).await.map_err(ConsulError::internal)?
}

async fn stop_member(api: Arc<ConsulApi>) -> HandlerResult {
    let call = Call::own(api.clone());
    let vote = match leave_cluster(&call).await {
        Ok(vote) => vote,
        Err(refusal) => {
            // If this fails too, the next renewal removes the mark.
            let _ = api.set_left(false).await;
            // The services of the files may have been removed already.
            api.files.iter().for_each(|files| files.definitions.send_modify(|_| {}));
            return Err(refusal);
        }
    };

    tracing::info!("a client has asked this member to leave");
    rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM)
        .map_err(ConsulError::internal)?;
    Ok(call.respond(match vote {
        Vote::Gone => Payload::empty(StatusCode::OK),
        Vote::Stays(remark) => Payload::new("text/plain; charset=utf-8", remark),
    }))
}

async fn leave_cluster(call: &Call) -> Result<Vote, ConsulError> {
    let api = &call.api;
    api.mark_as_leaving(api.can_rejoin()).await?;
    // A server cannot write after its removal.
    if let Err(ConsulError(_, reason)) = apply_files(call, Definitions::read(Value::Null)?).await {
        tracing::warn!("the services of this server may stay registered: {reason}");
    }

    let vote = api.give_up_vote().await;
    if vote != Vote::Gone {
        api.mark_as_leaving(false).await?;
    }
    Ok(vote)
}

// ---- The copy that an agent keeps ----

/// Describes the services and checks of a node, so that its agent can keep a copy. The definitions
/// are left out if the agent's copy, which has `known_version`, is current.
pub(crate) async fn export(
    call: &Call,
    name: Box<str>,
    known_version: Value,
) -> Result<Value, ConsulError> {
    let Registered { created, services, checks } = registered(call, name).await?;

    // Every change raises the newest revision, except a removal, which lowers a count.
    let service_revisions = services.iter().map(|service| service.modified.0);
    let check_revisions = checks.iter().map(|check| check.modified.0.max(check.token.0));
    let newest = service_revisions.chain(check_revisions).max();
    let version = json!([created, newest, services.len(), checks.len()]);
    if version == known_version {
        return Ok(json!({"Created": created}));
    }

    let render = move |budget: &mut RequestBudget| {
        for service in &services {
            service.charge(budget)?;
        }
        for check in &checks {
            check.charge(budget)?;
        }
        let definitions = restorable_definitions(&services, &checks);
        Ok::<_, ConsulError>(
            json!({"Created": created, "Version": version, "Definitions": definitions}),
        )
    };
    let (description, _) = call.context.compute(render).await?;
    Ok(description)
}

/// The definitions that an agent keeps, to register them again if its node is removed. Those from
/// its files are left out, because it still has the files.
fn restorable_definitions(services: &[Arc<CatalogService>], checks: &[Arc<CatalogCheck>]) -> Value {
    let maintenance = checks
        .iter()
        .filter(|check| check.is_maintenance())
        .map(|check| (&*check.spec.service, &*check.spec.notes));

    // Leave out services with checks that other programs report. Those checks are not restored, so
    // the service could return healthier than it is.
    let externally_checked: BTreeSet<_> = checks
        .iter()
        .filter(|check| check.spec.runner == CheckRunner::External && !check.is_maintenance())
        .map(|check| &check.spec.service)
        .collect();
    let services = services
        .iter()
        .filter(|service| !is_from_file(&service.spec.details))
        .filter(|service| !externally_checked.contains(&service.spec.id))
        .map(|service| {
            let mut definition = catalog_json::agent_service(service);
            definition["Name"] = definition["Service"].take();
            definition
        });

    let checks = checks
        .iter()
        .filter(|check| !is_from_file(&check.spec.details))
        .filter_map(|check| check_definition(check));
    json!({
        "Services": Value::from_iter(services),
        "Checks": Value::from_iter(checks),
        "Maintenance": Value::from_iter(maintenance),
    })
}

/// The definition that registers a check again. `None` if no agent runs the check.
fn check_definition(CatalogCheck { spec, .. }: &CatalogCheck) -> Option<Value> {
    let mut it = match spec.runner {
        CheckRunner::Ttl(ms) => json!({"TTL": format!("{ms}ms")}),
        CheckRunner::Agent => probe_definition(&Probe::of_details(&spec.details)?)?,
        CheckRunner::Leader | CheckRunner::External => return None,
    };
    let after = format!("{}ms", spec.deregister_after_ms);
    for (field, text) in [
        ("ID", &*spec.id),
        ("Name", &spec.name),
        ("ServiceID", &spec.service),
        ("Notes", &spec.notes),
        ("DeregisterCriticalServiceAfter", &after),
    ] {
        it[field] = json!(text);
    }
    Some(it)
}

/// Writes a probe as the fields of a check definition, so that it can be registered again.
fn probe_definition(probe: &Probe) -> Option<Value> {
    let (warn_after, fail_after) = probe.failures;
    let mut definition = json!({
        "Interval": format!("{}ms", probe.interval.as_millis()),
        "Timeout": format!("{}ms", probe.timeout.as_millis()),
        "TCPUseTLS": probe.uses_tls,
        "TLSServerName": probe.server_name,
        "TLSSkipVerify": probe.skips_verify,
        "SuccessBeforePassing": probe.successes,
        "FailuresBeforeWarning": warn_after,
        "FailuresBeforeCritical": fail_after,
        "DisableRedirects": !probe.follows_redirects,
    });

    match &probe.protocol {
        ProbeProtocol::Tcp => definition["TCP"] = json!(probe.authority()),
        ProbeProtocol::Grpc(service) => {
            definition["GRPC"] = json!(format!("{}/{service}", probe.authority()))
        }
        ProbeProtocol::Http(HttpRequest { method, target, headers, body }) => {
            definition["HTTP"] =
                json!(format!("{}://{}{target}", probe.scheme(), probe.authority()));
            definition["Method"] = json!(method);
            definition["Body"] = json!(body);
            for group in headers.chunk_by(|(name, _), (next_name, _)| name == next_name) {
                let (name, _) = &group[0];
                definition["Header"][name] = group.iter().map(|(_, value)| &**value).collect();
            }
        }
    }
    Some(definition)
}

/// Registers what an agent has kept, unless a client has registered it again meanwhile.
pub(crate) async fn restore(call: &Call) -> HandlerResult {
    let Definitions { services, mut checks, mut maintenance } =
        call.decode(Definitions::read).await?;
    let current = registered(call, call.node()).await?;
    let mut outcome = Outcome::default();

    // An empty service id stands for the node itself.
    let exists =
        |id: &str| id.is_empty() || current.services.iter().any(|service| *service.spec.id == *id);
    let maintain =
        |(service, reason)| change(call, AgentOp::Maintenance { service, reason: Some(reason) });
    checks.retain(|check| current.checks.iter().all(|existing| existing.spec.id != check.spec.id));

    // Begin with the maintenance and checks of what exists already, because they keep unhealthy
    // services from being listed.
    for entry in maintenance.clone().into_iter().filter(|(id, _)| exists(id)) {
        outcome.add("maintenance", maintain(entry).await);
    }
    for check in checks.extract_if(.., |check| exists(&check.spec.service)).collect::<Vec<_>>() {
        outcome.add_check(call, check).await;
    }

    // Add each missing service together with its checks.
    for (spec, _) in services.into_iter().filter(|(spec, _)| !exists(&spec.id)) {
        let id = spec.id.clone();
        let service_checks = checks.extract_if(.., |check| check.spec.service == id).collect();
        outcome.add(&id, add_service(call, spec, service_checks, ExistingChecks::Keep).await);
        if let Some(entry) = maintenance.remove_entry(&id) {
            outcome.add(&id, maintain(entry).await);
        }
    }

    outcome.finish(call)
}
