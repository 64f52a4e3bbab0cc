//! Nodes, services and checks in Consul's JSON: how they are read, and how they are shown.

use std::net::IpAddr;
use std::time::Duration;

use serde_json::{Map, Value, json};
use tenure_machine::consul::{
    CatalogCheck, CatalogNode, CatalogService, CheckResult, CheckSpec, NodeSpec, Op, SERF_CHECK, ServiceSpec, Uuid,
    Verb,
};
use tenure_machine::{Health, Listed};

use super::door::Problem;
use super::fields::{Fields, duration_text, is_blank};

/// Consul's limit. Longer texts are cut.
const OUTPUT_BYTES_MAX: usize = 4 << 10;
const META_MAX: usize = 64;
/// Fields of a service that are only kept.
const SERVICE_DETAILS: [&str; 3] = ["Locality", "Proxy", "Connect"];
/// The durations in the definition of a check, and its other fields.
pub(super) const DEFINITION_DURATIONS: [&str; 3] = ["Interval", "Timeout", "DeregisterCriticalServiceAfter"];
const DEFINITION: &str = "HTTP Header Method Body TLSServerName TLSSkipVerify TCP TCPUseTLS UDP GRPC GRPCUseTLS H2PING H2PingUseTLS OSService";

// ---- Reading ----

/// `meta` is the name of the field with the metadata.
pub(super) fn read_node(fields: &mut Fields, meta: &str) -> Result<NodeSpec, Problem> {
    let (name, id, address) = (fields.name("Node")?, fields.name("ID")?, fields.name("Address")?);
    if name.is_empty() {
        return Err(Problem::bad("Must provide node"));
    }
    if !id.is_empty() && Uuid::parse(&id).is_none() {
        return Err(Problem::bad("Bad node ID: it must be a UUID"));
    }
    let details =
        details([("TaggedAddresses", json!(fields.map("TaggedAddresses")?)), ("Meta", json!(fields.map(meta)?))]);
    Ok(NodeSpec { name, id, address, details })
}

/// The shape of a service differs between an agent's registration and the catalog.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Shape {
    Agent,
    Catalog,
}

pub(super) fn read_service(fields: &mut Fields, shape: Shape) -> Result<ServiceSpec, Problem> {
    let name = if shape == Shape::Agent { "Name" } else { "Service" };
    let (name, id, address) = (fields.name(name)?, fields.name("ID")?, fields.name("Address")?);
    if address.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
        return Err(Problem::bad("Invalid service address: specify one at which callers can reach it"));
    }
    let meta = fields.map("Meta")?;
    if meta.len() > META_MAX {
        return Err(Problem::bad(format!("Invalid Service Meta: it can have at most {META_MAX} entries")));
    }
    let mut weights = fields.object("Weights")?;
    let weights = if weights.is_blank() { (1, 1) } else { (weights.small("Passing")?, weights.small("Warning")?) };
    if weights.0 == 0 {
        return Err(Problem::bad("Invalid Weights: Passing must be greater than 0"));
    }
    let (port, mut tagged) = (fields.small("Port")?, Map::new());
    if let (Shape::Agent, Ok(ip)) = (shape, address.parse::<IpAddr>()) {
        let names = if ip.is_ipv4() { ["lan_ipv4", "wan_ipv4"] } else { ["lan_ipv6", "wan_ipv6"] };
        tagged.extend(names.map(|name| (name.to_owned(), json!({"Address": address, "Port": port}))));
    }
    for (name, given) in fields.object("TaggedAddresses")?.into_rest() {
        let mut given = Fields::of(given)?;
        tagged.insert(name, json!({"Address": given.name("Address")?, "Port": given.small("Port")?}));
    }
    let typed = [
        ("TaggedAddresses", tagged.into()),
        ("Kind", json!(fields.text("Kind")?)),
        ("SocketPath", json!(fields.text("SocketPath")?)),
        ("EnableTagOverride", json!(fields.flag("EnableTagOverride")?)),
    ];
    let kept = SERVICE_DETAILS.map(|name| (name, fields.any(name)));
    if let Some((name, _)) = kept.iter().find(|(_, value)| !value.is_null() && !value.is_object()) {
        return Err(Problem::bad(format!("Request decode failed: {name} must be an object")));
    }
    Ok(ServiceSpec {
        id: if id.is_empty() { name.clone() } else { id },
        name,
        tags: fields.texts("Tags")?,
        address,
        port,
        meta: meta.into_iter().collect(),
        weights,
        details: details(typed.into_iter().chain(kept)),
    })
}

/// A check that Tenure does not run: another program reports its status.
pub(super) fn read_check(fields: &mut Fields) -> Result<(CheckSpec, CheckResult), Problem> {
    let (name, id) = (fields.text("Name")?, fields.name("CheckID")?);
    let id = if id.is_empty() { super::fields::check_name("Name", &name).map(|()| name.clone())? } else { id };
    if id.is_empty() {
        return Err(Problem::bad("Must provide a CheckID or a Name for each check"));
    }
    let mut given = fields.object("Definition")?;
    let mut definition: Map<_, _> = DEFINITION.split(' ').map(|name| (name.to_owned(), given.any(name))).collect();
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

/// Without a status, a check is critical.
pub(super) fn read_result(status: &str, output: &str) -> Result<CheckResult, Problem> {
    let status = match status {
        "passing" => Health::Passing,
        "warning" => Health::Warning,
        "critical" | "" => Health::Critical,
        other => return Err(Problem::bad(format!("Invalid check status {other:?}: use passing, warning or critical"))),
    };
    Ok(CheckResult { status, output: output[..output.floor_char_boundary(OUTPUT_BYTES_MAX)].into() })
}

/// The operations of a registration in the catalog.
pub(super) fn read_registration(mut fields: Fields) -> Result<Vec<Op>, Problem> {
    let (spec, set) = (read_node(&mut fields, "NodeMeta")?, Verb::Set(None));
    let verb = if fields.flag("SkipNodeUpdate")? { Verb::Ensure } else { set };
    if spec.address.is_empty() && verb == set {
        return Err(Problem::bad("Must provide address if SkipNodeUpdate is not set"));
    }
    let node = spec.name.clone();
    let mut ops = vec![Op::Node { verb, spec }];
    if fields.has("Service") {
        let spec = read_service(&mut fields.object("Service")?, Shape::Catalog)?;
        if spec.name.is_empty() {
            return Err(Problem::bad("Must provide service name (Service.Service)"));
        }
        ops.push(Op::Service { verb: set, node: node.clone(), spec });
    }
    for mut check in [fields.object("Check")?].into_iter().chain(fields.objects("Checks")?).filter(|it| !it.is_blank())
    {
        let (spec, result) = read_check(&mut check)?;
        ops.push(Op::Check { verb: set, node: node.clone(), spec, result });
    }
    Ok(ops)
}

/// Refuses ids that the agent keeps for itself.
pub(super) fn check_own_id(id: &str) -> Result<(), Problem> {
    if id == SERF_CHECK {
        Err(Problem::bad(format!("Invalid check ID: {SERF_CHECK} is the agent's own")))
    } else {
        Ok(())
    }
}

/// The text of an object with the fields that are set.
pub(super) fn details<'a>(fields: impl IntoIterator<Item = (&'a str, Value)>) -> Box<str> {
    let set = fields.into_iter().filter(|(_, value)| !is_blank(value));
    let set: Map<_, _> = set.map(|(name, value)| (name.to_owned(), value)).collect();
    if set.is_empty() { Box::default() } else { Value::Object(set).to_string().into() }
}

pub(super) fn millis(duration: Duration) -> u64 {
    duration.as_nanos().div_ceil(1_000_000) as u64
}

// ---- Showing ----

/// Adds what [`details`] has kept.
pub(super) fn with_details(mut shown: Value, details: &str) -> Value {
    if let (Value::Object(shown), Ok(Value::Object(details))) = (&mut shown, details.parse()) {
        shown.extend(details);
    }
    shown
}

pub(super) fn status_text(status: Health) -> &'static str {
    match status {
        Health::Passing => "passing",
        Health::Warning => "warning",
        _ => "critical",
    }
}

pub(super) fn node(node: &CatalogNode, datacenter: &str) -> Value {
    let NodeSpec { name, id, address, details } = &node.spec;
    let shown = json!({
        "ID": id, "Node": name, "Address": address, "Datacenter": datacenter, "TaggedAddresses": null, "Meta": null,
        "CreateIndex": node.created.0, "ModifyIndex": node.modified.0,
    });
    with_details(shown, details)
}

pub(super) fn service(service: &CatalogService) -> Value {
    let mut shown = agent_service(service);
    for name in ["Proxy", "Connect"] {
        if shown[name].is_null() {
            shown[name] = json!({});
        }
    }
    (shown["CreateIndex"], shown["ModifyIndex"]) = (json!(service.created.0), json!(service.modified.0));
    shown
}

/// A service without its indexes.
pub(super) fn agent_service(service: &CatalogService) -> Value {
    let ServiceSpec { id, name, tags, address, port, meta, weights, details } = &service.spec;
    let meta: Map<_, _> = meta.iter().map(|(key, value)| (key.to_string(), json!(value))).collect();
    let shown = json!({
        "ID": id, "Service": name, "Tags": tags, "Address": address, "Port": port, "Meta": meta,
        "Weights": {"Passing": weights.0, "Warning": weights.1}, "EnableTagOverride": false,
    });
    with_details(shown, details)
}

/// A service and its node in one object, as the catalog lists them.
pub(super) fn service_on_node(on: &CatalogNode, of: &CatalogService, datacenter: &str) -> Value {
    let (Value::Object(mut shown), Value::Object(service)) = (node(on, datacenter), service(of)) else {
        unreachable!("both are objects")
    };
    let meta = shown.remove("Meta");
    shown.insert("NodeMeta".into(), meta.into());
    shown.extend(["ServiceKind", "ServiceSocketPath"].map(|name| (name.to_owned(), json!(""))));
    shown.extend(service.into_iter().map(|(name, value)| match &*name {
        "CreateIndex" | "ModifyIndex" => (name, value),
        "Service" => ("ServiceName".to_owned(), value),
        _ => (format!("Service{name}"), value),
    }));
    shown.into()
}

pub(super) fn check(check: &CatalogCheck) -> Value {
    let CheckSpec { id, name, service, notes, details, .. } = &check.spec;
    let shown = json!({
        "Node": check.node, "CheckID": id, "Name": name, "Status": status_text(check.result.status), "Notes": notes,
        "Output": check.result.output, "ServiceID": service, "ServiceName": check.service_name,
        "ServiceTags": (!service.is_empty()).then_some(&check.service_tags),
        "Type": if check.is_maintenance() { "maintenance" } else { "" },
        "Interval": "", "Timeout": "", "Definition": {}, "CreateIndex": check.created.0, "ModifyIndex": check.modified.0,
    });
    let mut shown = with_details(shown, details);
    // Its headers may contain secrets.
    shown.as_object_mut().map(|shown| shown.remove("Probe"));
    shown
}

pub(super) fn health(listed: &Listed, datacenter: &str) -> Value {
    let checks: Vec<_> = listed.checks.iter().map(|it| check(it)).collect();
    json!({"Node": node(&listed.node, datacenter), "Service": service(&listed.service), "Checks": checks})
}
