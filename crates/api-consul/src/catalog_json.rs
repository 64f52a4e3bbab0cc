//! Parses and renders nodes, services and checks in Consul's JSON format.

use std::net::IpAddr;
use std::time::Duration;

use serde_json::{Map, Value, json};
use tenure_machine::consul::{
    CatalogCheck, CatalogNode, CatalogService, CatalogVerb, CheckResult, CheckSpec, ConsulOp,
    NodeSpec, SERF_CHECK, ServiceSpec, Uuid,
};
use tenure_machine::{Health, ServiceEntry};

use crate::api::ConsulError;
use crate::fields::{Fields, duration_text, is_blank, normalize};

/// Consul's limit on the output of a check. Longer output is truncated.
const OUTPUT_BYTES_MAX: usize = 4 << 10;
/// Replaces a secret in a response.
const HIDDEN: &str = "<hidden>";
const META_MAX: usize = 64;
/// Service fields that are stored and returned, but not interpreted.
const SERVICE_DETAILS: [&str; 3] = ["Locality", "Proxy", "Connect"];
/// The duration fields of a check definition. `DEFINITION` lists its other fields.
pub(crate) const DEFINITION_DURATIONS: [&str; 3] =
    ["Interval", "Timeout", "DeregisterCriticalServiceAfter"];
const DEFINITION: &str = "HTTP Header Method Body TLSServerName TLSSkipVerify TCP TCPUseTLS UDP \
    GRPC GRPCUseTLS H2PING H2PingUseTLS OSService";
/// The maximum size of one node, service or check in bytes. Every reader of the catalog gets it.
const ENTRY_BYTES_MAX: usize = 128 << 10;
/// How deeply a field that is not interpreted may be nested. The JSON parsers of clients have
/// limits too.
pub(crate) const DEPTH_MAX: usize = 16;

type HasType = fn(&Value) -> bool;

/// The types that Consul's clients expect in the fields that are not interpreted. A typed client
/// fails on a whole list if one of its entries has another type.
const FIELD_TYPES: [(&str, HasType, &str); 7] = [
    (
        "a string",
        Value::is_string,
        "region zone mode name destinationservicename destinationserviceid localserviceaddress \
         localservicesocketpath destinationtype destinationpartition destinationnamespace \
         destinationpeer destinationname datacenter localbindaddress localbindsocketpath \
         localbindsocketmode path protocol type jsonformat textformat consulversion envoyversion \
         http method body tlsservername tcp udp grpc h2ping osservice",
    ),
    (
        "true or false",
        Value::is_boolean,
        "native required centrallyconfigured dialeddirectly checks parsedfromcheck enabled \
         disablelistenerlogs tlsskipverify tcpusetls grpcusetls h2pingusetls",
    ),
    (
        "a whole number",
        Value::is_i64,
        "localserviceport localbindport outboundlistenerport listenerport localpathport",
    ),
    (
        "an object",
        Value::is_object,
        "locality proxy connect config arguments meshgateway transparentproxy expose accesslogs",
    ),
    (
        "a list of objects",
        |value| value.as_array().is_some_and(|list| list.iter().all(Value::is_object)),
        "upstreams envoyextensions paths",
    ),
    ("an object with lists of strings", is_header_map, "header"),
    (
        "empty: Tenure has no service mesh",
        |value| value.as_object().is_some_and(Map::is_empty),
        "sidecarservice",
    ),
];

// ---- Reading ----

fn is_header_map(value: &Value) -> bool {
    let is_texts = |values: &Value| {
        values.is_null() || values.as_array().is_some_and(|list| list.iter().all(Value::is_string))
    };
    value.as_object().is_some_and(|map| map.values().all(is_texts))
}

/// Checks a field that Tenure only stores and returns, so that its value cannot break the clients
/// that read it later. Without a `name`, any type is allowed and only the nesting is limited.
fn check_opaque(name: Option<&str>, value: &Value, depth: usize) -> Result<(), ConsulError> {
    if depth > DEPTH_MAX {
        return Err(ConsulError::bad_request(format!(
            "Request decode failed: more than {DEPTH_MAX} levels of nesting"
        )));
    }

    // Clients decode well-known fields into fixed types, and would fail on any other type.
    let normalized = name.map(normalize);
    let known = normalized.as_ref().and_then(|name| {
        FIELD_TYPES.iter().find(|(_, _, names)| names.split(' ').any(|known| known == name))
    });
    if let Some(name) = name
        && let Some((kind, has_type, _)) = known
        && !value.is_null()
        && !has_type(value)
    {
        return Err(ConsulError::bad_request(format!(
            "Request decode failed: {name} must be {kind}"
        )));
    }

    // Check the nested fields. In unknown fields and free-form maps, only the depth matters.
    let is_typed = known.is_some()
        && !matches!(normalized.as_deref(), Some("config" | "arguments" | "header"));
    let check_fields = |fields: &Map<String, Value>, depth| {
        fields.iter().try_for_each(|(name, value)| {
            check_opaque(is_typed.then_some(name.as_str()), value, depth)
        })
    };
    match value {
        Value::Object(fields) => check_fields(fields, depth + 1),
        Value::Array(list) => list.iter().try_for_each(|element| match element {
            Value::Object(fields) => check_fields(fields, depth + 2),
            other => check_opaque(None, other, depth + 1),
        }),
        _ => Ok(()),
    }
}

/// Refuses a node, a service or a check that is too large.
pub(crate) fn check_size(op: &ConsulOp) -> Result<(), ConsulError> {
    if matches!(op, ConsulOp::Key(_)) || op.weight() <= ENTRY_BYTES_MAX {
        return Ok(());
    }
    Err(ConsulError::too_large(format!(
        "a node, a service or a check can have at most {ENTRY_BYTES_MAX} bytes: store large values \
         in keys"
    )))
}

/// Parses a catalog node. `meta` is the name of the JSON field that holds its metadata.
pub(crate) fn read_node(fields: &mut Fields, meta: &str) -> Result<NodeSpec, ConsulError> {
    let name = fields.name("Node")?;
    let id = fields.name("ID")?;
    let address = fields.name("Address")?;
    if name.is_empty() {
        return Err(ConsulError::bad_request("Must provide node"));
    }
    if !id.is_empty() && Uuid::parse(&id).is_none() {
        return Err(ConsulError::bad_request("Bad node ID: it must be a UUID"));
    }

    let details = details([
        ("TaggedAddresses", json!(fields.map("TaggedAddresses")?)),
        ("Meta", json!(fields.map(meta)?)),
    ]);
    Ok(NodeSpec { name, id, address, details })
}

/// The JSON format of a service, which differs between the agent endpoints and the catalog.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum ServiceFormat {
    Agent,
    Catalog,
}

/// Parses and validates a service, as the agent API or the catalog API writes it.
pub(crate) fn read_service(
    fields: &mut Fields,
    format: ServiceFormat,
) -> Result<ServiceSpec, ConsulError> {
    let name = fields.name(if format == ServiceFormat::Agent { "Name" } else { "Service" })?;
    let id = fields.name("ID")?;
    let address = fields.name("Address")?;
    if address.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
        return Err(ConsulError::bad_request(
            "Invalid service address: specify one at which callers can reach it",
        ));
    }

    let meta = fields.map("Meta")?;
    if meta.len() > META_MAX {
        return Err(ConsulError::bad_request(format!(
            "Invalid Service Meta: it can have at most {META_MAX} entries"
        )));
    }

    let mut weights = fields.object("Weights")?;
    let (passing, warning) = if weights.is_blank() {
        (1, 1)
    } else {
        (weights.number_u16("Passing")?, weights.number_u16("Warning")?)
    };
    if passing == 0 {
        return Err(ConsulError::bad_request("Invalid Weights: Passing must be greater than 0"));
    }

    let port = fields.number_u16("Port")?;
    let tagged = read_tagged_addresses(fields, format, &address, port)?;

    // The remaining fields are kept as JSON, to be returned to clients.
    let typed = [
        ("TaggedAddresses", tagged.into()),
        ("Kind", json!(fields.text("Kind")?)),
        ("SocketPath", json!(fields.text("SocketPath")?)),
        ("EnableTagOverride", json!(fields.flag("EnableTagOverride")?)),
    ];
    let opaque = SERVICE_DETAILS.map(|name| (name, fields.take(name)));
    for (name, value) in &opaque {
        check_opaque(Some(name), value, 0)?;
    }

    Ok(ServiceSpec {
        id: if id.is_empty() { name.clone() } else { id },
        name,
        tags: fields.texts("Tags")?,
        address,
        port,
        meta: meta.into_iter().collect(),
        weights: (passing, warning),
        details: details(typed.into_iter().chain(opaque)),
    })
}

/// Parses a service's `TaggedAddresses`. For an agent, the service's IP address is the default for
/// the LAN and the WAN.
fn read_tagged_addresses(
    fields: &mut Fields,
    format: ServiceFormat,
    address: &str,
    port: u16,
) -> Result<Map<String, Value>, ConsulError> {
    let mut tagged = Map::new();
    if format == ServiceFormat::Agent
        && let Ok(ip) = address.parse::<IpAddr>()
    {
        let names = if ip.is_ipv4() { ["lan_ipv4", "wan_ipv4"] } else { ["lan_ipv6", "wan_ipv6"] };
        for name in names {
            tagged.insert(name.to_owned(), json!({"Address": address, "Port": port}));
        }
    }

    for (name, value) in fields.object("TaggedAddresses")?.into_rest() {
        let mut entry = Fields::of(value)?;
        let address = entry.name("Address")?;
        let port = entry.number_u16("Port")?;
        tagged.insert(name, json!({"Address": address, "Port": port}));
    }
    Ok(tagged)
}

/// Parses a catalog check. Tenure does not run it: another program reports its status.
pub(crate) fn read_check(fields: &mut Fields) -> Result<(CheckSpec, CheckResult), ConsulError> {
    let name = fields.text("Name")?;
    let mut id = fields.check_id()?;
    if id.is_empty() {
        crate::fields::check_name("Name", &name)?;
        id = name.clone();
    }
    if id.is_empty() {
        return Err(ConsulError::bad_request("Must provide a CheckID or a Name for each check"));
    }

    // The type follows from the definition's protocol, if it has one.
    let definition = read_definition(fields.object("Definition")?)?;
    let defined = ["HTTP", "TCP", "UDP", "GRPC", "H2PING"]
        .into_iter()
        .find(|name| definition.contains_key(*name));
    let kind = defined.map_or(fields.text("Type")?.into(), str::to_ascii_lowercase);
    let details = details([("Type", json!(kind)), ("Definition", definition.into())]);

    let service = fields.name("ServiceID")?;
    let notes = fields.text("Notes")?;
    let result = read_result(&fields.text("Status")?, &fields.text("Output")?)?;
    Ok((CheckSpec { id, name, service, notes, details, ..CheckSpec::default() }, result))
}

/// Keeps the fields of a catalog check's `Definition` that are known and set.
fn read_definition(mut fields: Fields) -> Result<Map<String, Value>, ConsulError> {
    let mut definition: Map<_, _> =
        DEFINITION.split(' ').map(|name| (name.to_owned(), fields.take(name))).collect();
    definition.retain(|_, value| !is_blank(value));
    for (name, value) in &definition {
        check_opaque(Some(name), value, 0)?;
    }

    // Each duration has two spellings, such as `Interval` and `IntervalDuration`.
    for name in DEFINITION_DURATIONS {
        let duration = fields.duration(name)?.max(fields.duration(&format!("{name}Duration"))?);
        if !duration.is_zero() {
            definition.insert(name.to_owned(), json!(duration_text(duration)));
        }
    }
    Ok(definition)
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
    Ok(CheckResult {
        status,
        output: output[..output.floor_char_boundary(OUTPUT_BYTES_MAX)].into(),
    })
}

/// Parses a catalog registration into the operations that apply it. The first is for its node.
pub(crate) fn read_registration(mut fields: Fields) -> Result<Vec<ConsulOp>, ConsulError> {
    let spec = read_node(&mut fields, "NodeMeta")?;
    let set = CatalogVerb::Set(None);
    let verb = if fields.flag("SkipNodeUpdate")? { CatalogVerb::Ensure } else { set };
    let node = spec.name.clone();
    let mut ops = vec![ConsulOp::Node { verb, spec }];

    if fields.has("Service") {
        let spec = read_service(&mut fields.object("Service")?, ServiceFormat::Catalog)?;
        if spec.name.is_empty() {
            return Err(ConsulError::bad_request("Must provide service name (Service.Service)"));
        }
        ops.push(ConsulOp::Service { verb: set, node: node.clone(), spec });
    }

    let checks = [fields.object("Check")?].into_iter().chain(fields.objects("Checks")?);
    for mut check in checks.filter(|check| !check.is_blank()) {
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

/// The detail that marks a service or a check from a configuration file. Clients never see it.
pub(crate) const FROM_FILE: &str = "FromFile";

pub(crate) fn add_detail(details: &mut Box<str>, name: &str, value: Value) {
    let mut all: Value = details.parse().unwrap_or_default();
    all[name] = value;
    *details = all.to_string().into();
}

pub(crate) fn millis(duration: Duration) -> u64 {
    duration.as_nanos().div_ceil(1_000_000) as u64
}

// ---- Rendering ----

/// Merges the fields that [`details`] has stored into a JSON object.
pub(crate) fn with_details(mut rendered: Value, details: &str) -> Value {
    if let Value::Object(rendered) = &mut rendered
        && let Ok(Value::Object(details)) = details.parse()
    {
        rendered.extend(details.into_iter().filter(|(name, _)| name != FROM_FILE));
    }
    rendered
}

pub fn status_text(status: Health) -> &'static str {
    match status {
        Health::Passing => "passing",
        Health::Warning => "warning",
        _ => "critical",
    }
}

pub(crate) fn node(node: &CatalogNode, datacenter: &str) -> Value {
    let NodeSpec { name, id, address, details } = &node.spec;
    let rendered = json!({
        "ID": id, "Node": name, "Address": address, "Datacenter": datacenter,
        "TaggedAddresses": null, "Meta": null,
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
    (rendered["CreateIndex"], rendered["ModifyIndex"]) =
        (json!(service.created.0), json!(service.modified.0));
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
    let Value::Object(mut rendered) = node(on, datacenter) else {
        unreachable!("a node is an object")
    };
    let Value::Object(service) = service(of) else { unreachable!("a service is an object") };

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

/// Renders a check without the secrets of its definition: the values of its headers, its body, and
/// the user and password in its address.
pub(crate) fn check(check: &CatalogCheck) -> Value {
    let mut rendered = check_with_secrets(check);
    for (name, value) in rendered["Definition"].as_object_mut().into_iter().flatten() {
        match (name.as_str(), value) {
            ("Header", Value::Object(headers)) => {
                headers.values_mut().for_each(|values| *values = json!([HIDDEN]))
            }
            ("Header" | "Body", value) => *value = json!(HIDDEN),
            (_, Value::String(address)) => remove_userinfo(address),
            _ => {}
        }
    }
    rendered
}

/// Removes `USER:PASSWORD@` from a URL, or from an address without a scheme.
fn remove_userinfo(url: &mut String) {
    let start = url.find("://").map_or(0, |at| at + "://".len());
    let authority = url[start..].split(['/', '?', '#']).next().unwrap_or_default();
    if let Some(at) = authority.rfind('@') {
        url.replace_range(start..=start + at, "");
    }
}

/// Renders a check for a snapshot, whose readers may read all data.
pub(crate) fn check_with_secrets(check: &CatalogCheck) -> Value {
    let CheckSpec { id, name, service, notes, details, .. } = &check.spec;
    let rendered = json!({
        "Node": check.node, "CheckID": id, "Name": name,
        "Status": status_text(check.result.status), "Notes": notes,
        "Output": check.result.output, "ServiceID": service, "ServiceName": check.service_name,
        "ServiceTags": (!service.is_empty()).then_some(&check.service_tags),
        "Type": if check.is_maintenance() { "maintenance" } else { "" },
        "Interval": "", "Timeout": "", "Definition": {},
        "CreateIndex": check.created.0, "ModifyIndex": check.modified.0,
    });
    let mut rendered = with_details(rendered, details);
    // Only the process that runs the probe gets its request, which may contain secrets.
    rendered.as_object_mut().map(|rendered| rendered.remove("Probe"));
    rendered
}

pub(crate) fn health(listed: &ServiceEntry, datacenter: &str) -> Value {
    let checks: Vec<_> = listed.checks.iter().map(|entry| check(entry)).collect();

    // Go reads `null` as a nil map and `{}` as an empty one, and programs compare them.
    let mut service = service(&listed.service);
    if listed.service.spec.meta.is_empty() {
        service["Meta"] = Value::Null;
    }

    json!({
        "Node": node(&listed.node, datacenter),
        "Service": service,
        "Checks": checks,
    })
}
