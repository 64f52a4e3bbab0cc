//! `/v1/agent` and `/v1/status`, for this member's node or for that of a `tenure agent`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, StatusCode, Uri};
use serde_json::{Value, json};
use tenure_certs::authority::{ClusterSecret, unused_root};
use tenure_machine::consul::{
    Agent, AgentOp, CatalogCheck, CatalogNode, CatalogService, CheckResult, CheckRunner, CheckSpec,
    ConsulOp, MEMBERS_SERVICE, SERF_CHECK, ServiceSpec,
};
use tenure_machine::{Health, Kind, MemberRole, Revision, ServiceEntry};
use tenure_runtime::Consistency;
use tenure_runtime::driver::handle::View;
use tenure_runtime::limits::probe_targets::{cluster_ports, is_loopback_host};
use tenure_runtime::limits::request_budget::{Computed, RequestBudget};
use tenure_runtime::tasks::checks::is_multi_host;
use tenure_runtime::tasks::probes::{HttpRequest, Probe, ProbeProtocol, escape_url};

use crate::api::{self, CONSUL_VERSION, ConsulError, agent_node, new_uuid};
use crate::blocking::{QueryResult, prefix_topic, topic};
use crate::call::{Call, HandlerResult, JSON, Payload, TEXT};
use crate::catalog::{any_change, charge_entry, removal};
use crate::catalog_json::{self, millis};
use crate::fields::{CHECK_ID_BYTES_MAX, Fields, check_name, duration_text, is_blank};
use crate::filter::Filter;
use crate::kv::UNKNOWN_SESSION;
use crate::render::{self, collect};

/// Consul's limits and defaults for the timing of health checks.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(10);
const DEREGISTER_MIN: Duration = Duration::from_secs(60);
/// Health check fields that are accepted but ignored.
const IGNORED: [&str; 6] =
    ["Token", "Namespace", "Partition", "Shell", "OutputMaxSize", "H2PingUseTLS"];

// ---- The cluster ----

pub(crate) async fn leader(call: &Call) -> HandlerResult {
    call.reply(&json!(call.context.query(Consistency::Stale, leader_address).await?))
}

/// The leader's peer address, or an empty string if no leader is known.
fn leader_address(view: &View<'_>) -> Box<str> {
    view.member
        .leader()
        .0
        .and_then(|id| view.machine.member(id))
        .map(|member| member.peer.clone())
        .unwrap_or_default()
}

pub(crate) async fn peers(call: &Call) -> HandlerResult {
    let voters = |view: &View<'_>| {
        let voters = view.machine.members().filter(|member| member.role == MemberRole::Voter);
        json!(voters.map(|voter| &voter.peer).collect::<std::collections::BTreeSet<_>>())
    };
    call.reply(&call.context.query(Consistency::Stale, voters).await?)
}

/// Describes the agent that the client talks to: a `tenure agent`, or else this member.
pub(crate) async fn agent_self(call: &Call) -> HandlerResult {
    let name = call.node();

    // A member knows its own node, even if a client has just removed it from the catalog.
    let fallback = call.agent.is_none().then(|| {
        let agent = Some(Agent {
            session: UNKNOWN_SESSION,
            is_member: true,
            remove_after_ms: 0,
            listeners: Vec::new(),
        });
        Arc::new(CatalogNode {
            spec: call.api.node.clone(),
            agent,
            is_attached: true,
            ..CatalogNode::default()
        })
    });

    let read = move |view: &View<'_>, _: &mut RequestBudget| {
        let node = view.machine.catalog_node(&name).or(fallback.as_ref());
        let node = node.map(|node| view.machine.visible_node(view.principal, node));
        Ok((node, view.member.is_leader(), leader_address(view)))
    };
    // As in Consul, an agent describes itself from its local state.
    let ((node, leads, leader), _) = call.expensive_query(Consistency::Stale, read).await?;
    let node =
        node.ok_or_else(|| ConsulError::internal("the node of this agent is not registered yet"))?;

    let datacenter = call.api.datacenter.clone();
    let leads = leads && call.agent.is_none();
    call.render(move |budget| {
        render::row(&node, budget, || describe_agent(&node, &datacenter, leads, &leader))
    })
    .await
}

fn describe_agent(node: &CatalogNode, datacenter: &str, leads: bool, leader: &str) -> Value {
    let config = json!({
        "Datacenter": datacenter,
        "PrimaryDatacenter": datacenter,
        "NodeName": node.spec.name,
        "NodeID": node.spec.id,
        "Server": node.is_member(),
        "Version": CONSUL_VERSION,
        "Revision": format!("tenure-{}", env!("CARGO_PKG_VERSION")),
    });
    let debug = json!({
        "NodeName": node.spec.name,
        "Datacenter": datacenter,
        "AdvertiseAddrLAN": node.spec.address,
    });
    let server = node.is_member().to_string();
    let leads = leads.to_string();

    json!({
        "Config": config,
        "DebugConfig": debug,
        "Member": member(node, datacenter),
        "Meta": catalog_json::node(node, "")["Meta"],
        "Stats": {"consul": {"server": server, "leader": leads, "leader_addr": leader}},
        "Coord": null,
        "xDS": null,
    })
}

/// Lists the nodes that have an agent. With `wan`, lists only the servers, as `NAME.DATACENTER`.
pub(crate) async fn members(call: &Call) -> HandlerResult {
    let is_wan = call.params.flag("wan")?;
    let filter = call.filter();
    let datacenter = call.api.datacenter.clone();

    let agents = move |view: &View<'_>, budget: &mut RequestBudget| {
        let is_listed = |node: &CatalogNode| {
            node.agent.is_some()
                && (node.is_member() || !is_wan)
                && view.machine.can_read_node(view.principal, node)
        };
        Ok(collect(view.machine.consul_objects::<CatalogNode>(), budget, is_listed)?)
    };
    let (nodes, _permit) = call.expensive_query(Consistency::Stale, agents).await?;

    call.render(move |budget| {
        render::rows(&nodes, (&Filter::parse(&filter, budget)?, None), budget, |node| {
            let mut rendered = member(node, &datacenter);
            if is_wan {
                rendered["Name"] = json!(format!("{}.{datacenter}", node.spec.name));
            }
            rendered
        })
    })
    .await
}

/// Renders a node as a member of Consul's gossip pool.
fn member(node: &CatalogNode, datacenter: &str) -> Value {
    const ALIVE: u8 = 1;
    const FAILED: u8 = 4;
    let role = if node.is_member() { "consul" } else { "node" };
    let tags = json!({
        "role": role, "dc": datacenter, "id": node.spec.id,
        "build": format!("{CONSUL_VERSION}:tenure"), "vsn": "2", "segment": "",
    });
    let status = if node.is_attached { ALIVE } else { FAILED };
    // The versions of Consul's gossip protocols, which typed clients require.
    json!({
        "Name": node.spec.name, "Addr": node.spec.address, "Port": 0,
        "Tags": tags, "Status": status,
        "ProtocolMin": 1, "ProtocolMax": 5, "ProtocolCur": 2,
        "DelegateMin": 2, "DelegateMax": 5, "DelegateCur": 4,
    })
}

/// Greets the server at an address from now on, so that it joins if it has no cluster.
pub(crate) async fn join(call: &Call) -> HandlerResult {
    call.query(Consistency::Stale, |view| view.machine.may_manage(view.principal, Kind::Members))
        .await??;
    let lan = call.api.lan.as_ref().filter(|_| !call.params.has("wan"));
    let lan = lan.ok_or_else(|| {
        ConsulError::bad_request(
            "this needs `consul agent` and one datacenter: use `tenure member add`",
        )
    })?;
    lan.add_seed(&call.name).map_err(ConsulError::bad_request)?;
    Ok(call.respond(Payload::empty(StatusCode::OK)))
}

/// Removes a node whose agent has stopped. As in Consul, a live node is not removed.
pub(crate) async fn force_leave(call: &Call) -> HandlerResult {
    let name = call.required_name("node name")?;
    let read = move |View { machine, principal, .. }: &View<'_>| {
        machine.may_write_node(*principal, &name).map(|()| machine.catalog_node(&name).cloned())
    };
    let node =
        call.query(Consistency::Linearizable, read).await??.filter(|node| node.agent.is_some());
    let node = node.ok_or_else(|| {
        ConsulError::internal(format!("agent: No node found with name '{}'", call.name))
    })?;
    if !node.is_attached {
        call.write(removal(node.spec.name.clone(), Box::default(), Box::default())).await?;
    }
    Ok(call.respond(Payload::empty(StatusCode::OK)))
}

/// Returns a placeholder CA root that signs nothing, because some clients wait for a service mesh
/// root before they start.
pub(crate) async fn roots(call: &Call) -> HandlerResult {
    // Derive the root from the cluster's secret, or else from one that lasts as long as this
    // process.
    static WITHOUT_SECRET: std::sync::OnceLock<Option<ClusterSecret>> = std::sync::OnceLock::new();
    let secret =
        call.context.settings.peer_tls.get().and_then(|tls| Some(tls.secrets()?.first().clone()));
    let secret =
        secret.or_else(|| WITHOUT_SECRET.get_or_init(|| ClusterSecret::generate().ok()).clone());
    let secret = secret.ok_or_else(|| ConsulError::internal("there are no random numbers"))?;
    let (id, pem) = unused_root(&secret).map_err(ConsulError::internal)?;

    let root = json!({
        "ID": id, "Name": "Tenure", "RootCert": pem, "Active": true,
        "CreateIndex": 1, "ModifyIndex": 1,
        "NotBefore": "1975-01-01T00:00:00Z", "NotAfter": "4096-01-01T00:00:00Z",
    });
    let roots = json!({"ActiveRootID": id, "TrustDomain": format!("{id}.consul"), "Roots": [root]});

    // The root never changes, so a blocking query waits until it times out.
    let query = call.blocking_query(move |_, _| {
        let text = roots.to_string();
        let index = 1;
        Ok(QueryResult::new((index, topic::<CatalogNode>("")), move |_| {
            Ok(Payload::new(JSON, text.clone()))
        }))
    });
    call.run_query(query?).await
}

// ---- Reading services and checks ----

/// The services of the caller's agent, with their health.
async fn local_services(
    call: &Call,
    is_wanted: impl Fn(&CatalogService) -> bool + Clone + Send + Sync + 'static,
) -> Result<Computed<Vec<ServiceEntry>>, ConsulError> {
    let name = call.node();
    let read = move |View { machine, principal, .. }: &View<'_>, budget: &mut RequestBudget| {
        let mut all = Vec::new();
        let Some(node) = machine.catalog_node(&name) else { return Ok(all) };

        // The service that stands for the members themselves is only listed in the catalog.
        let is_listed = |service: &CatalogService| {
            let is_built_in = node.is_member() && &*service.spec.id == MEMBERS_SERVICE;
            !is_built_in
                && is_wanted(service)
                && machine.can_list(*principal, Kind::Services, &service.spec.name)
        };

        for service in collect(machine.on_node::<CatalogService>(&name), budget, is_listed)? {
            // The check of the agent's own liveness is not one of its local checks.
            let checks: Vec<_> = machine
                .checks_of(node, &service)
                .filter(|check| &*check.spec.id != SERF_CHECK)
                .cloned()
                .collect();
            let entry = machine
                .visible_instance(*principal, ServiceEntry { node: node.clone(), service, checks });
            charge_entry(&[], &entry.checks, budget)?;
            all.push(entry);
        }
        Ok(all)
    };
    call.expensive_query(agent_consistency(call), read).await
}

/// The `(is_stale, is_heavy)` flags for the caller's reads. Reads through a `tenure agent` are
/// linearizable, because the agent may switch members between a write and a read.
fn agent_consistency(call: &Call) -> Consistency {
    Consistency::stale_if(call.agent.is_none())
}

fn render_service(service: &CatalogService, datacenter: &str) -> Value {
    let mut rendered = catalog_json::agent_service(service);
    rendered["Datacenter"] = json!(datacenter);
    rendered
}

fn render_check(check: &CatalogCheck) -> Value {
    let mut rendered = catalog_json::check(check);
    rendered["Output"] = json!(check.newest_output);
    rendered
}

pub(crate) async fn services(call: &Call) -> HandlerResult {
    let (all, _permit) = local_services(call, |_| true).await?;
    let filter = call.filter();
    let datacenter = call.api.datacenter.clone();

    call.render(move |budget| {
        let services = all.iter().map(|entry| &entry.service);
        let filter = Filter::parse(&filter, budget)?;
        render::rows(services, (&filter, Some("ID")), budget, |service| {
            render_service(service, &datacenter)
        })
    })
    .await
}

/// Returns one service of the agent. Blocking queries pass the `hash` parameter, for which Tenure
/// uses the query index instead of a content hash.
pub(crate) async fn service(call: &Call) -> HandlerResult {
    let id = call.required_name("service ID")?;
    let node = call.node();
    let datacenter = call.api.datacenter.clone();

    let mut query = call.blocking_query(move |View { machine, principal, .. }, _| {
        let service = machine
            .agent_service(&node, &id)
            .filter(|service| machine.can_list(*principal, Kind::Services, &service.spec.name));
        let service =
            service.ok_or_else(|| ConsulError::not_found(format!("unknown service ID: {id}")))?;

        let service = service.clone();
        let datacenter = datacenter.clone();
        let (_, topic) = any_change(machine);
        Ok(QueryResult::new((service.modified.0, topic), move |budget| {
            render::row(&service, budget, || {
                let mut rendered = render_service(&service, &datacenter);
                rendered["ContentHash"] = json!(service.modified.to_string());
                rendered
            })
        }))
    })?;
    query.client_index = call.params.get("hash").and_then(|hash| hash.parse().ok()).unwrap_or(0);

    let mut response = call.run_query(query).await?;
    let hash: Option<HeaderValue> = response.headers().get("x-consul-index").cloned();
    if let Some(hash) = hash {
        response.headers_mut().insert("x-consul-contenthash", hash);
    }
    Ok(response)
}

pub(crate) async fn checks(call: &Call) -> HandlerResult {
    let node = call.node();
    let filter = call.filter();
    let read = move |View { machine, principal, .. }: &View<'_>, budget: &mut RequestBudget| {
        let is_listed = |check: &CatalogCheck| {
            &*check.spec.id != SERF_CHECK && machine.can_read_check(*principal, check)
        };
        Ok(collect(machine.on_node::<CatalogCheck>(&node), budget, is_listed)?)
    };

    let (checks, _permit) = call.expensive_query(agent_consistency(call), read).await?;
    call.render(move |budget| {
        render::rows(
            &checks,
            (&Filter::parse(&filter, budget)?, Some("CheckID")),
            budget,
            |check| render_check(check),
        )
    })
    .await
}

pub(crate) async fn health_by_id(call: &Call) -> HandlerResult {
    let id = call.required_name("service ID")?;
    let instances = local_services(call, move |service| *service.spec.id == *id).await?;
    health(call, instances, HealthFormat::One).await
}

pub(crate) async fn health_by_name(call: &Call) -> HandlerResult {
    let name = call.required_name("service name")?;
    let instances = local_services(call, move |service| *service.spec.name == *name).await?;
    health(call, instances, HealthFormat::List).await
}

/// The health of all services of an agent, which it keeps for outages.
pub(crate) async fn health_of_all(call: &Call) -> HandlerResult {
    let (all, _permit) = local_services(call, |_| true).await?;
    let datacenter = call.api.datacenter.clone();
    call.render(move |budget| {
        render::rows(&all, (&Filter::default(), None), budget, |entry| {
            render_health(entry, &datacenter)
        })
    })
    .await
}

fn status_of(instance: &ServiceEntry) -> &'static str {
    if instance.checks.iter().any(|check| check.is_maintenance()) {
        "maintenance"
    } else {
        catalog_json::status_text(instance.health())
    }
}

fn render_health(instance: &ServiceEntry, datacenter: &str) -> Value {
    let checks: Vec<_> = instance.checks.iter().map(|check| render_check(check)).collect();
    let service = render_service(&instance.service, datacenter);
    json!({"AggregatedStatus": status_of(instance), "Service": service, "Checks": checks})
}

/// Whether a health response is a single instance or a list.
#[derive(Clone, Copy)]
enum HealthFormat {
    One,
    List,
}

/// Reports the health of instances. The HTTP status reflects the worst instance, for load
/// balancers.
async fn health(
    call: &Call,
    (instances, _permit): Computed<Vec<ServiceEntry>>,
    format: HealthFormat,
) -> HandlerResult {
    let worst_first = [
        ("maintenance", StatusCode::SERVICE_UNAVAILABLE),
        ("critical", StatusCode::SERVICE_UNAVAILABLE),
        ("warning", StatusCode::TOO_MANY_REQUESTS),
        ("passing", StatusCode::OK),
    ];
    let worst = worst_first
        .into_iter()
        .find(|(name, _)| instances.iter().any(|entry| status_of(entry) == *name));
    let (worst, status) =
        worst.ok_or_else(|| ConsulError::not_found(format!("Service {} not found", call.name)))?;
    if call.params.get("format") == Some("text") {
        return Ok(call.respond(Payload { status, ..Payload::new(TEXT, worst) }));
    }

    let datacenter = call.api.datacenter.clone();
    let to_json = move |entry: &ServiceEntry| render_health(entry, &datacenter);
    call.render(move |budget| {
        let page = match format {
            HealthFormat::One => render::row(&instances[0], budget, || to_json(&instances[0]))?,
            HealthFormat::List => {
                render::rows(&instances, (&Filter::default(), None), budget, |entry| {
                    to_json(entry)
                })?
            }
        };
        Ok(Payload { status, ..page })
    })
    .await
}

// ---- Changing services and checks ----

pub(crate) async fn change(call: &Call, request: AgentOp) -> HandlerResult {
    call.write(ConsulOp::Agent { node: call.node(), request }).await?;
    Ok(call.respond(Payload::empty(StatusCode::OK)))
}

fn id_in_path(call: &Call, label: &str) -> Result<Box<str>, ConsulError> {
    let id = call.required_name(label)?;
    if id.len() > CHECK_ID_BYTES_MAX || id.contains('\0') {
        Err(ConsulError::bad_request(format!("Invalid {label}")))
    } else {
        Ok((*id).into())
    }
}

pub(crate) async fn register_service(call: &Call) -> HandlerResult {
    let (spec, checks) = read_service(call.fields().await?)?;
    let replaces = call.params.flag("replace-existing-checks")?;
    let existing = if replaces { ExistingChecks::Replace } else { ExistingChecks::Keep };
    add_service(call, spec, checks, existing).await
}

/// Parses the definition of a service with its checks.
pub(crate) fn read_service(
    mut fields: Fields,
) -> Result<(ServiceSpec, Vec<NewCheck>), ConsulError> {
    let single_check = fields.object("Check")?;
    let check_list = fields.objects("Checks")?;
    let spec = catalog_json::read_service(&mut fields, catalog_json::ServiceFormat::Agent)?;
    fields.finish(&["Token", "Namespace", "Partition"])?;

    if spec.name.is_empty() {
        return Err(ConsulError::bad_request("Missing service name"));
    }
    // `details` is JSON text, whose field names may have any case and underscores.
    let has_sidecar =
        spec.details.to_ascii_lowercase().replace('_', "").contains("\"sidecarservice\":{");
    if has_sidecar {
        return Err(ConsulError::bad_request(
            "Invalid Connect.SidecarService: Tenure has no service mesh",
        ));
    }

    // A check without an id or a name gets Consul's default.
    let definitions: Vec<_> =
        [single_check].into_iter().chain(check_list).filter(|check| !check.is_blank()).collect();
    let count = definitions.len();
    let mut checks = Vec::new();
    for (number, check) in (1..).zip(definitions) {
        let NewCheck { spec: mut check, result, probe } = read_check(check)?;
        if check.id.is_empty() {
            let suffix = if count > 1 { format!(":{number}") } else { String::new() };
            check.id = format!("service:{}{suffix}", spec.id).into();
        }
        if check.name.is_empty() {
            check.name = format!("Service '{}' check", spec.name).into();
        }
        checks.push(NewCheck {
            spec: CheckSpec { service: spec.id.clone(), ..check },
            result,
            probe,
        });
    }
    Ok((spec, checks))
}

/// What happens to the checks that a service has from earlier registrations.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExistingChecks {
    Keep,
    Replace,
}

pub(crate) async fn add_service(
    call: &Call,
    spec: ServiceSpec,
    new: Vec<NewCheck>,
    existing: ExistingChecks,
) -> HandlerResult {
    let mut checks = Vec::new();
    for check in new {
        checks.push(check.admit(call).await?);
    }

    let replaces = existing == ExistingChecks::Replace;
    change(call, AgentOp::AddService { spec, checks, replaces }).await
}

pub(crate) async fn deregister_service(call: &Call) -> HandlerResult {
    change(call, AgentOp::RemoveService(id_in_path(call, "service ID")?)).await
}

pub(crate) async fn register_check(call: &Call) -> HandlerResult {
    change(call, AgentOp::AddCheck(read_named_check(call.fields().await?)?.admit(call).await?))
        .await
}

/// Parses the definition of a check that is not part of a service's definition.
pub(crate) fn read_named_check(fields: Fields) -> Result<NewCheck, ConsulError> {
    let NewCheck { mut spec, result, probe } = read_check(fields)?;
    if spec.name.is_empty() {
        return Err(ConsulError::bad_request("Missing check name"));
    }
    if spec.id.is_empty() {
        check_name("Name", &spec.name).and_then(|()| catalog_json::check_own_id(&spec.name))?;
        spec.id = spec.name.clone();
    }
    Ok(NewCheck { spec, result, probe })
}

pub(crate) async fn deregister_check(call: &Call) -> HandlerResult {
    change(call, AgentOp::RemoveCheck(id_in_path(call, "check ID")?)).await
}

pub(crate) async fn pass(call: &Call) -> HandlerResult {
    heartbeat(call, "passing", call.params.get("note").unwrap_or_default()).await
}

pub(crate) async fn warn(call: &Call) -> HandlerResult {
    heartbeat(call, "warning", call.params.get("note").unwrap_or_default()).await
}

pub(crate) async fn fail(call: &Call) -> HandlerResult {
    heartbeat(call, "critical", call.params.get("note").unwrap_or_default()).await
}

pub(crate) async fn update(call: &Call) -> HandlerResult {
    let mut fields = call.fields().await?;
    let status = Some(fields.text("Status")?).filter(|status| !status.is_empty());
    heartbeat(
        call,
        &status.ok_or_else(|| ConsulError::bad_request("Missing check status"))?,
        &fields.text("Output")?,
    )
    .await
}

async fn heartbeat(call: &Call, status: &str, output: &str) -> HandlerResult {
    let result = catalog_json::read_result(status, output)?;
    change(call, AgentOp::Heartbeat { check: id_in_path(call, "check ID")?, result }).await
}

pub(crate) async fn node_maintenance(call: &Call) -> HandlerResult {
    maintenance(call, Box::default(), "node").await
}

pub(crate) async fn service_maintenance(call: &Call) -> HandlerResult {
    maintenance(call, id_in_path(call, "service ID")?, "service").await
}

async fn maintenance(call: &Call, service: Box<str>, label: &str) -> HandlerResult {
    if call.params.get("enable").is_none_or(str::is_empty) {
        return Err(ConsulError::bad_request("Missing value for enable"));
    }
    let reason = match call.params.get("reason").unwrap_or_default() {
        "" => format!("Maintenance mode is enabled for this {label}, but no reason was provided.")
            .into(),
        reason => reason.into(),
    };
    change(
        call,
        AgentOp::Maintenance { service, reason: call.params.flag("enable")?.then_some(reason) },
    )
    .await
}

/// A check that is parsed, but whose probe has no owner and no runner yet.
pub(crate) struct NewCheck {
    pub(crate) spec: CheckSpec,
    result: CheckResult,
    probe: Option<Probe>,
}

impl NewCheck {
    /// Makes it a check of this caller. Fails if the caller may not have its target probed.
    pub(crate) async fn admit(
        mut self,
        call: &Call,
    ) -> Result<(CheckSpec, CheckResult), ConsulError> {
        if let Some(probe) = self.probe {
            let caller = call.context.peer.filter(|_| !call.is_proxied);
            let caller = caller.map(|caller| caller.ip().to_canonical());
            let user =
                if call.is_own() { tenure_machine::SYSTEM } else { call.context.principal.name() }
                    .into();
            let probe = Probe { caller, user, ..probe };
            self.spec.runner = runner_of(call, &probe).await?;
            catalog_json::add_detail(&mut self.spec.details, "Probe", probe.to_json());
        }
        Ok((self.spec, self.result))
    }
}

/// Refuses the kinds of checks that Tenure does not run, and consumes their fields.
fn reject_unsupported_check(fields: &mut Fields) -> Result<(), ConsulError> {
    let mut is_set = |name: &&str| !is_blank(&fields.take(name));
    if let Some(name) =
        ["Args", "ScriptArgs", "Script", "DockerContainerID"].into_iter().find(&mut is_set)
    {
        return Err(ConsulError::bad_request(format!(
            "Invalid check: {name} is refused, because it would run what a client sends"
        )));
    }
    if let Some(name) =
        ["UDP", "H2PING", "OSService", "AliasNode", "AliasService"].into_iter().find(&mut is_set)
    {
        return Err(ConsulError::bad_request(format!(
            "Invalid check: {name} is not supported: use TTL, HTTP, TCP or GRPC"
        )));
    }
    Ok(())
}

/// Parses the definition of a check that an agent runs. The id and the name may be empty.
fn read_check(mut fields: Fields) -> Result<NewCheck, ConsulError> {
    reject_unsupported_check(&mut fields)?;

    let check_id = fields.name("CheckID")?;
    let plain_id = fields.name("ID")?;
    let id = if check_id.is_empty() { plain_id } else { check_id };
    catalog_json::check_own_id(&id)?;

    let name = fields.text("Name")?;
    let service = fields.name("ServiceID")?;
    let notes = fields.text("Notes")?;
    let ttl = fields.duration("TTL")?;
    let deregister_after = fields.duration("DeregisterCriticalServiceAfter")?;
    let deregister_after_ms =
        if deregister_after.is_zero() { 0 } else { millis(deregister_after.max(DEREGISTER_MIN)) };
    let result = CheckResult {
        output: Box::default(),
        ..catalog_json::read_result(&fields.text("Status")?, "")?
    };
    let probe = read_probe(&mut fields)?;
    fields.finish(&IGNORED)?;

    // Either the client reports the status within a TTL, or the agent probes the service.
    let (runner, details) = match &probe {
        None if !ttl.is_zero() => {
            (CheckRunner::Ttl(millis(ttl)), catalog_json::details([("Type", json!("ttl"))]))
        }
        Some(probe) if ttl.is_zero() => {
            let text = |duration| json!(duration_text(duration));
            let rendered = [
                ("Type", json!(probe.protocol.name())),
                ("Interval", text(probe.interval)),
                ("Timeout", text(probe.timeout)),
            ];
            (CheckRunner::Agent, catalog_json::details(rendered))
        }
        _ => {
            return Err(ConsulError::bad_request(
                "Invalid check: specify either TTL, or one of HTTP, TCP and GRPC with an Interval",
            ));
        }
    };

    Ok(NewCheck {
        spec: CheckSpec { id, name, service, notes, runner, deregister_after_ms, details },
        result,
        probe,
    })
}

/// Decides whether the leader or an agent runs a health check probe. The leader runs the probes
/// registered on members, unless the target is a loopback address and the members are on different
/// machines.
async fn runner_of(call: &Call, probe: &Probe) -> Result<CheckRunner, ConsulError> {
    let invalid = |reason| ConsulError::bad_request(format!("Invalid check: {reason}"));
    let is_address = probe.host.parse::<IpAddr>().is_ok() || is_loopback_host(&probe.host);
    let admit = || call.context.settings.probe_targets.admit(&probe.host, probe.caller);

    // An agent probes any target, because its callers are local. A proxy's callers are not.
    if call.agent.as_ref().is_some_and(|node| !node.eq_ignore_ascii_case(&call.api.node.name)) {
        if call.is_proxied && !is_address {
            let reason = "through a proxy, an agent's check must name an address, not a host";
            return Err(invalid(reason.to_owned()));
        }
        if call.is_proxied {
            admit().map_err(invalid)?;
        }
        return Ok(CheckRunner::Agent);
    }

    if !call.is_own() && is_address {
        admit().map_err(invalid)?;
    }
    let is_local = is_loopback_host(&probe.host)
        && call.query(Consistency::Stale, |view| is_multi_host(view.machine)).await?;
    Ok(if is_local { CheckRunner::Agent } else { CheckRunner::Leader })
}

/// Parses the HTTP, TCP or gRPC probe of a check. Returns `None` if the check has none.
fn read_probe(fields: &mut Fields) -> Result<Option<Probe>, ConsulError> {
    let invalid = |reason: &str| ConsulError::bad_request(format!("Invalid check: {reason}"));

    // Consume every field even if there is no probe, because the caller refuses leftover fields.
    let http = fields.text("HTTP")?;
    let tcp = fields.text("TCP")?;
    let grpc = fields.text("GRPC")?;
    let method = fields.text("Method")?;
    let headers = fields.take("Header");
    let body = fields.text("Body")?;
    let tcp_uses_tls = fields.flag("TCPUseTLS")?;
    let grpc_uses_tls = fields.flag("GRPCUseTLS")?;
    let server_name = fields.text("TLSServerName")?.into();
    let skips_verify = fields.flag("TLSSkipVerify")?;
    let interval = fields.duration("Interval")?;
    let timeout = fields.duration("Timeout")?;
    let follows_redirects = !fields.flag("DisableRedirects")?;
    let successes = fields.number_u16("SuccessBeforePassing")?;
    let warn_after = fields.number_u16("FailuresBeforeWarning")?;
    let fail_after = fields.number_u16("FailuresBeforeCritical")?;

    // Write every kind of target as a URL, so that one parser finds its host and port.
    let is_http = !http.is_empty();
    let url = match (&*http, &*tcp, &*grpc) {
        ("", "", "") => return Ok(None),
        (url, "", "") => escape_url(url.trim()),
        ("", target, "") | ("", "", target) if target.starts_with(':') => {
            format!("tcp://localhost{target}")
        }
        ("", target, "") | ("", "", target) => format!("tcp://{target}"),
        _ => return Err(invalid("specify only one of HTTP, TCP and GRPC")),
    };
    let url: Uri = url.parse().map_err(|_| invalid("its address is not valid"))?;
    let (uses_tls, default_port) = match url.scheme_str() {
        Some("http") => (false, Some(80)),
        Some("https") => (true, Some(443)),
        _ if is_http => return Err(invalid("HTTP must begin with http:// or https://")),
        _ => (tcp_uses_tls || grpc_uses_tls, None),
    };
    let (Some(host), Some(port)) = (url.host(), url.port_u16().or(default_port)) else {
        return Err(invalid("its address needs a host and a port"));
    };
    if interval.is_zero() {
        return Err(invalid("Interval must be > 0 for HTTP, TCP and GRPC checks"));
    }

    let protocol = if is_http {
        let request = http_request(&url, &method, headers, &body);
        ProbeProtocol::Http(request.ok_or_else(|| invalid("its Method or Header is not valid"))?)
    } else if grpc.is_empty() {
        ProbeProtocol::Tcp
    } else {
        ProbeProtocol::Grpc(url.path().trim_start_matches('/').to_owned())
    };

    // A server that listens on all interfaces is often registered with its wildcard bind address.
    let host = host.trim_matches(['[', ']']);
    let host =
        if host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) { "localhost" } else { host };

    Ok(Some(Probe {
        protocol,
        host: host.to_owned(),
        port,
        uses_tls,
        server_name,
        skips_verify,
        interval: interval.max(INTERVAL_MIN),
        timeout: if timeout.is_zero() { TIMEOUT } else { timeout.min(Duration::from_secs(60)) },
        successes,
        failures: (if warn_after == 0 { fail_after } else { warn_after }, fail_after),
        is_of_consul: true,
        follows_redirects,
        caller: None,
        user: Box::default(),
    }))
}

/// Builds the request of an HTTP check. Returns `None` if the method or a header is invalid,
/// which could allow request injection.
fn http_request(url: &Uri, method: &str, headers: Value, body: &str) -> Option<HttpRequest> {
    use base64::Engine as _;
    let method: http::Method = if method.is_empty() { "GET" } else { method }.parse().ok()?;

    let mut all = http::HeaderMap::new();
    for (name, values) in headers.as_object().into_iter().flatten() {
        for value in values.as_array()? {
            let name: http::HeaderName = name.parse().ok()?;
            let value = value.as_str()?.parse().ok()?;
            all.try_append(name, value).ok()?;
        }
    }

    // Add the default headers that the check does not set. Credentials in the URL become basic
    // authentication.
    let authority = url.authority()?.as_str();
    let (login, host) =
        authority.rsplit_once('@').map_or((None, authority), |(login, host)| (Some(login), host));
    let encode = |login| {
        base64::engine::general_purpose::STANDARD.encode(tenure_http::body::percent_decode(login))
    };
    let login = login.map(|login| format!("Basic {}", encode(login)));
    let defaults = [
        ("host", host),
        ("user-agent", "Consul Health Check"),
        ("accept", "text/plain, text/*, */*"),
    ];
    for (name, value) in
        defaults.into_iter().chain(login.as_deref().map(|login| ("authorization", login)))
    {
        all.entry(name).or_insert(value.parse().ok()?);
    }

    // A check cannot choose how its request is framed.
    let headers = all.iter().filter(|(name, _)| {
        !["transfer-encoding", "content-length", "connection"].contains(&name.as_str())
    });
    let headers =
        headers.map(|(name, value)| Some((name.to_string(), value.to_str().ok()?.to_owned())));

    let target =
        url.query().map_or(url.path().to_owned(), |query| format!("{}?{query}", url.path()));
    Some(HttpRequest {
        method: method.to_string(),
        target,
        headers: headers.collect::<Option<_>>()?,
        body: body.to_owned(),
    })
}

// ---- Internal endpoints for `tenure agent` ----

/// Handles an agent's heartbeat, which keeps its catalog node alive. Returns the URLs of all
/// members, the ports that the agent must not probe, and the definitions on its node.
pub(crate) async fn attach(call: &Call) -> HandlerResult {
    let mut fields = call.fields().await?;
    let name = fields.name("Node")?;
    let address = fields.name("Address")?;
    if name.is_empty() || address.is_empty() {
        return Err(ConsulError::bad_request("an agent needs a name and an address"));
    }

    // The node id is derived from the node name, so that it survives restarts of the stateless
    // agent.
    let digest = <sha2::Sha256 as sha2::Digest>::digest(name.as_bytes());
    let id = tenure_machine::consul::Uuid { bytes: std::array::from_fn(|at| digest[at]) };

    // Record where the agent itself listens, because health checks must not probe those ports.
    // Use the address of the connection. If the caller could choose it, it could stop the probes of
    // any other machine.
    let source: Box<str> = call
        .context
        .peer
        .map(|peer| peer.ip().to_canonical().to_string())
        .unwrap_or_default()
        .into();
    let ports = [fields.number_u16("ConsulPort")?, fields.number_u16("DnsPort")?];
    // The ports cannot be verified, and a false one would make another user's service critical.
    let is_trusted = call
        .query(Consistency::Stale, |view| view.machine.can_write_all_services(view.principal))
        .await?;
    let listeners =
        ports.into_iter().filter(|_| is_trusted).map(|port| (source.clone(), port)).collect();

    let remove_after_ms = fields.number("LeaveAfterMs")?;
    let agent = Agent { session: new_uuid()?, is_member: false, remove_after_ms, listeners };
    let node = agent_node(&name, &id.to_string(), &address, json!(fields.map("Meta")?));
    // Only a member is listed as a service with a port.
    let service_port = 0;
    api::attach(&call.context, node, agent, service_port).await??;

    let mut reply = describe_cluster(call, source).await?;
    reply["Node"] = crate::definitions::export(call, name, fields.take("Version")).await?;
    call.reply(&reply)
}

/// Tells the agent at the address `source` which cluster this is, how to reach its members, and
/// which ports it must not probe.
async fn describe_cluster(call: &Call, source: Box<str>) -> Result<Value, ConsulError> {
    let servers = call.api.lan.as_ref().map(|lan| lan.servers.borrow().clone()).unwrap_or_default();
    let is_dev = call.api.is_dev;

    let read = move |View { machine, .. }: &View<'_>| {
        let members = || machine.members().filter(|member| member.is_live());
        let urls: Vec<_> = members().flat_map(|member| member.clients.first()).collect();

        // The agent sends passwords to these addresses, so the host always comes from the
        // membership table. If no LAN port is known, the agent adds its own.
        let lan = members().map(|member| {
            match servers.get(&*member.name).filter(|server| server.is_at(&member.peer)) {
                Some(server) => server.address.to_string(),
                None => tenure_runtime::advertise::host_of(&member.peer).to_owned(),
            }
        });

        let cluster = (!is_dev).then(|| machine.cluster());
        let ports = cluster_ports(machine, Some(&source));
        json!({
            "Cluster": cluster, "RestoredAt": machine.restored_at().0, "Members": urls,
            "Servers": Value::from_iter(lan), "Ports": ports,
        })
    };

    call.query(Consistency::Stale, read).await
}

/// The checks that the agent has to run.
pub(crate) async fn probes(call: &Call) -> HandlerResult {
    let node = call.node();
    let query = call.blocking_query(move |View { machine, principal, .. }, budget| {
        // The probes contain secrets. A member runs its own, so no caller gets those.
        machine.may_write_node(*principal, &node)?;
        let is_member = machine.catalog_node(&node).is_some_and(|node| node.is_member());
        let is_listed =
            |check: &CatalogCheck| check.spec.runner == CheckRunner::Agent && !is_member;
        let checks = collect(machine.on_node::<CatalogCheck>(&node), budget, is_listed)?;

        // Only changes to this node's checks wake the query.
        let (index, _) = any_change(machine);
        let topic = prefix_topic::<CatalogCheck>(&format!("{}\0", node.to_ascii_lowercase()));
        Ok(QueryResult::new((index, topic), move |budget| {
            render::rows(&checks, (&Filter::default(), None), budget, |check| render_probe(check))
        }))
    });
    call.run_query(query?).await
}

fn render_probe(check: &CatalogCheck) -> Value {
    json!({
        "ID": check.spec.id,
        "Service": check.service_name,
        "Token": check.token.0,
        "Status": check.result.status as i32,
        "Output": check.result.output,
        "Details": check.spec.details,
    })
}

pub(crate) async fn report_probe(call: &Call) -> HandlerResult {
    let mut fields = call.fields().await?;
    let status = Health::try_from(i32::from(fields.number_u16("Status")?))
        .map_err(|_| ConsulError::bad_request("unknown status"))?;
    let result =
        catalog_json::read_result(catalog_json::status_text(status), &fields.text("Output")?)?;
    let token = Revision(fields.number("Token")?);
    change(call, AgentOp::Probed { check: id_in_path(call, "check ID")?, token, result }).await
}
