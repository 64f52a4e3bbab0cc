//! Parses and renders nodes, services and checks in Consul's JSON format.

use std::net::IpAddr;
use std::time::Duration;

use serde_json::{Map, Value, json};
use tenure_machine::consul::{
    CatalogCheck, CatalogNode, CatalogService, CatalogVerb, CheckResult, CheckSpec, ConsulOp, NodeSpec, SERF_CHECK,
    ServiceSpec, Uuid,
};
use tenure_machine::{Health, ServiceEntry};

use crate::api::ConsulError;
use crate::fields::{Fields, duration_text, is_blank};

/// Consul's limit on the output of a check. Longer output is truncated.
const OUTPUT_BYTES_MAX: usize = 4 << 10;
const META_MAX: usize = 64;
/// Service fields that are stored and returned, but not interpreted.
const SERVICE_DETAILS: [&str; 3] = ["Locality", "Proxy", "Connect"];
/// The duration fields of a check definition. `DEFINITION` lists its other fields.
pub(crate) const DEFINITION_DURATIONS: [&str; 3] = ["Interval", "Timeout", "DeregisterCriticalServiceAfter"];
const DEFINITION: &str = "HTTP Header Method Body TLSServerName TLSSkipVerify TCP TCPUseTLS UDP GRPC GRPCUseTLS H2PING H2PingUseTLS OSService";

// ---- Reading ----

/// Parses a catalog node. `meta` is the name of the JSON field that holds its metadata.
pub(crate) fn read_node(fields: &mut Fields, meta: &str) -> Result<NodeSpec, ConsulError> {
    let (name, id, address) = (fields.name("Node")?, fields.name("ID")?, fields.name("Address")?);
    if name.is_empty() {
        return Err(ConsulError::bad_request("Must provide node"));
    }
    if !id.is_empty() && Uuid::parse(&id).is_none() {
        return Err(ConsulError::bad_request("Bad node ID: it must be a UUID"));
    }
    let details =
        details([("TaggedAddresses", json!(fields.map("TaggedAddresses")?)), ("Meta", json!(fields.map(meta)?))]);
    Ok(NodeSpec { name, id, address, details })
}

/// The JSON format of a service, which differs between the agent endpoints and the catalog.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum ServiceFormat {
    Agent,
    Catalog,
}

pub(crate) fn read_service(fields: &mut Fields, format: ServiceFormat) -> Result<ServiceSpec, ConsulError> {
    let name = if format == ServiceFormat::Agent { "Name" } else { "Service" };
    let (name, id, address) = (fields.name(name)?, fields.name("ID")?, fields.name("Address")?);
    if address.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
        return Err(ConsulError::bad_request("Invalid service address: specify one at which callers can reach it"));
    }
    let meta = fields.map("Meta")?;
    if meta.len() > META_MAX {
        return Err(ConsulError::bad_request(format!("Invalid Service Meta: it can have at most {META_MAX} entries")));
    }
    let mut weights = fields.object("Weights")?;
    let weights =
        if weights.is_blank() { (1, 1) } else { (weights.number_u16("Passing")?, weights.number_u16("Warning")?) };
    if weights.0 == 0 {
        return Err(ConsulError::bad_request("Invalid Weights: Passing must be greater than 0"));
    }
    let (port, mut tagged) = (fields.number_u16("Port")?, Map::new());
    if let (ServiceFormat::Agent, Ok(ip)) = (format, address.parse::<IpAddr>()) {
        let names = if ip.is_ipv4() { ["lan_ipv4", "wan_ipv4"] } else { ["lan_ipv6", "wan_ipv6"] };
        tagged.extend(names.map(|name| (name.to_owned(), json!({"Address": address, "Port": port}))));
    }
    for (name, given) in fields.object("TaggedAddresses")?.into_rest() {
        let mut given = Fields::of(given)?;
        tagged.insert(name, json!({"Address": given.name("Address")?, "Port": given.number_u16("Port")?}));
    }
    let typed = [
        ("TaggedAddresses", tagged.into()),
        ("Kind", json!(fields.text("Kind")?)),
        ("SocketPath", json!(fields.text("SocketPath")?)),
        ("EnableTagOverride", json!(fields.flag("EnableTagOverride")?)),
    ];
    let opaque = SERVICE_DETAILS.map(|name| (name, fields.take(name)));
    if let Some((name, _)) = opaque.iter().find(|(_, value)| !value.is_null() && !value.is_object()) {
        return Err(ConsulError::bad_request(format!("Request decode failed: {name} must be an object")));
    }
    Ok(ServiceSpec {
        id: if id.is_empty() { name.clone() } else { id },
        name,
        tags: fields.texts("Tags")?,
        address,
        port,
        meta: meta.into_iter().collect(),
        weights,
        details: details(typed.into_iter().chain(opaque)),
    })
}

/// Parses a catalog check. Tenure does not run it: another program reports its status.
pub(crate) fn read_check(fields: &mut Fields) -> Result<(CheckSpec, CheckResult), ConsulError> {
    let (name, id) = (fields.text("Name")?, fields.name("CheckID")?);
    let id = if id.is_empty() { crate::fields::check_name("Name", &name).map(|()| name.clone())? } else { id };
    if id.is_empty() {
        return Err(ConsulError::bad_request("Must provide a CheckID or a Name for each check"));
    }
    let mut given = fields.object("Definition")?;
    let mut definition: Map<_, _> = DEFINITION.split(' ').map(|name| (name.to_owned(), given.take(name))).collect();
    for name in DEFINITION_DURATIONS {
        let duration = given.duration(name)?.max(given.duration(&format!("{name}Duration"))?);
        definition.extend((!duration.is_zero()).then(|| (name.to_owned(), json!(duration_text(duration)))));
    }
    definition.retain(|_, value| !is_blank(value));
    let defined = ["HTTP", "TCP", "UDP", "GRPC", "H2PING"].into_iter().find(|name| definition.contains_key(*name));
    let kind = defined.map_or(fields.text("Type")?.into(), str::to_ascii_lowercase);
    let details = details([("Type", json!(kind)), ("Definition", definition.into())]);
    let (service, notes) = (fields.name("ServiceID")?, fields.text("Notes")?);
    let result = read_result(&fields.text("Status")?, &fields.text("Output")?)?;
    Ok((CheckSpec { id, name, service, notes, details, ..CheckSpec::default() }, result))
}

/// Parses the status and output of a health check. An empty status means critical.
pub(crate) fn read_result(status: &str, output: &str) -> Result<CheckResult, ConsulError> {
    let status = match status {
        "passing" => Health::Passing,
        "warning" => Health::Warning,
        "critical" | "" => Health::Critical,
        other => {
            return Err(ConsulError::bad_request(format!(
                "Invalid check status {other:?}: use passing, warning or critical"
            )));
        }
    };
    Ok(CheckResult { status, output: output[..output.floor_char_boundary(OUTPUT_BYTES_MAX)].into() })
}

/// Parses a catalog registration into the operations that apply it.
pub(crate) fn read_registration(mut fields: Fields) -> Result<Vec<ConsulOp>, ConsulError> {
    let (spec, set) = (read_node(&mut fields, "NodeMeta")?, CatalogVerb::Set(None));
    let verb = if fields.flag("SkipNodeUpdate")? { CatalogVerb::Ensure } else { set };
    if spec.address.is_empty() && verb == set {
        return Err(ConsulError::bad_request("Must provide address if SkipNodeUpdate is not set"));
    }
    let node = spec.name.clone();
    let mut ops = vec![ConsulOp::Node { verb, spec }];
    if fields.has("Service") {
        let spec = read_service(&mut fields.object("Service")?, ServiceFormat::Catalog)?;
        if spec.name.is_empty() {
            return Err(ConsulError::bad_request("Must provide service name (Service.Service)"));
        }
        ops.push(ConsulOp::Service { verb: set, node: node.clone(), spec });
    }
    for mut check in [fields.object("Check")?].into_iter().chain(fields.objects("Checks")?).filter(|it| !it.is_blank())
    {
        let (spec, result) = read_check(&mut check)?;
        ops.push(ConsulOp::Check { verb: set, node: node.clone(), spec, result });
    }
    Ok(ops)
}

/// Rejects check ids that are reserved for the agent.
pub(crate) fn check_own_id(id: &str) -> Result<(), ConsulError> {
    if id == SERF_CHECK {
        Err(ConsulError::bad_request(format!("Invalid check ID: {SERF_CHECK} is the agent's own")))
    } else {
        Ok(())
    }
}

/// Serializes the non-empty fields as a JSON object. Returns an empty string if there are none.
pub(crate) fn details<'a>(fields: impl IntoIterator<Item = (&'a str, Value)>) -> Box<str> {
    let set = fields.into_iter().filter(|(_, value)| !is_blank(value));
    let set: Map<_, _> = set.map(|(name, value)| (name.to_owned(), value)).collect();
    if set.is_empty() { Box::default() } else { Value::Object(set).to_string().into() }
}

pub(crate) fn millis(duration: Duration) -> u64 {
    duration.as_nanos().div_ceil(1_000_000) as u64
}

// ---- Rendering ----

/// Merges the fields that [`details`] has stored into a JSON object.
pub(crate) fn with_details(mut rendered: Value, details: &str) -> Value {
    if let (Value::Object(rendered), Ok(Value::Object(details))) = (&mut rendered, details.parse()) {
        rendered.extend(details);
    }
    rendered
}

pub(crate) fn status_text(status: Health) -> &'static str {
    match status {
        Health::Passing => "passing",
        Health::Warning => "warning",
        _ => "critical",
    }
}

pub(crate) fn node(node: &CatalogNode, datacenter: &str) -> Value {
    let NodeSpec { name, id, address, details } = &node.spec;
    let rendered = json!({
        "ID": id, "Node": name, "Address": address, "Datacenter": datacenter, "TaggedAddresses": null, "Meta": null,
        "CreateIndex": node.created.0, "ModifyIndex": node.modified.0,
    });
    with_details(rendered, details)
}

pub(crate) fn service(service: &CatalogService) -> Value {
    let mut rendered = agent_service(service);
    for name in ["Proxy", "Connect"] {
        if rendered[name].is_null() {
            rendered[name] = json!({});
        }
    }
    (rendered["CreateIndex"], rendered["ModifyIndex"]) = (json!(service.created.0), json!(service.modified.0));
    rendered
}

/// Renders a service for the agent endpoints, without its create and modify indexes.
pub(crate) fn agent_service(service: &CatalogService) -> Value {
    let ServiceSpec { id, name, tags, address, port, meta, weights, details } = &service.spec;
    let meta: Map<_, _> = meta.iter().map(|(key, value)| (key.to_string(), json!(value))).collect();
    let rendered = json!({
        "ID": id, "Service": name, "Tags": tags, "Address": address, "Port": port, "Meta": meta,
        "Weights": {"Passing": weights.0, "Warning": weights.1}, "EnableTagOverride": false,
    });
    with_details(rendered, details)
}

/// A service and its node in one object, as the catalog lists them.
pub(crate) fn service_on_node(on: &CatalogNode, of: &CatalogService, datacenter: &str) -> Value {
    let (Value::Object(mut rendered), Value::Object(service)) = (node(on, datacenter), service(of)) else {
        unreachable!("both are objects")
    };
    let meta = rendered.remove("Meta");
    rendered.insert("NodeMeta".into(), meta.into());
    rendered.extend(["ServiceKind", "ServiceSocketPath"].map(|name| (name.to_owned(), json!(""))));
    rendered.extend(service.into_iter().map(|(name, value)| match &*name {
        "CreateIndex" | "ModifyIndex" => (name, value),
        "Service" => ("ServiceName".to_owned(), value),
        _ => (format!("Service{name}"), value),
    }));
    rendered.into()
}

pub(crate) fn check(check: &CatalogCheck) -> Value {
    let CheckSpec { id, name, service, notes, details, .. } = &check.spec;
    let rendered = json!({
        "Node": check.node, "CheckID": id, "Name": name, "Status": status_text(check.result.status), "Notes": notes,
        "Output": check.result.output, "ServiceID": service, "ServiceName": check.service_name,
        "ServiceTags": (!service.is_empty()).then_some(&check.service_tags),
        "Type": if check.is_maintenance() { "maintenance" } else { "" },
        "Interval": "", "Timeout": "", "Definition": {}, "CreateIndex": check.created.0, "ModifyIndex": check.modified.0,
    });
    let mut rendered = with_details(rendered, details);
    // Never return the probe definition: its headers may contain secrets.
    rendered.as_object_mut().map(|rendered| rendered.remove("Probe"));
    rendered
}

pub(crate) fn health(listed: &ServiceEntry, datacenter: &str) -> Value {
    let checks: Vec<_> = listed.checks.iter().map(|it| check(it)).collect();
    json!({"Node": node(&listed.node, datacenter), "Service": service(&listed.service), "Checks": checks})
}
