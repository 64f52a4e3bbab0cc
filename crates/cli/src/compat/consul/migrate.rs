//! `tenure migrate from-consul`: copies keys and external nodes from a running Consul into a
//! running Tenure, and compares both afterwards.
//!
//! The migration never deletes, and its writes are idempotent. So it can be run many times: first
//! while the clients still use Consul, and again after they have stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Empty};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::members::{MemberPool, percent_encode};
use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure, exit};
use crate::output::{show_document, single_line};

/// The maximum number of keys per transaction. A batch also ends when it reaches `BATCH_BYTES`.
const BATCH_KEYS: usize = 128;
const BATCH_BYTES: usize = 512 << 10;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// The report lists at most this many names of each kind.
const NAMES_LISTED: usize = 5;
/// The fields of a node, a service and a check that are compared after the copy.
const NODE_FIELDS: [&str; 4] = ["ID", "Address", "TaggedAddresses", "Meta"];
const SERVICE_FIELDS: [&str; 7] = ["Service", "Kind", "Tags", "Address", "Port", "Meta", "Weights"];
const CHECK_FIELDS: [&str; 5] = ["Name", "Status", "Notes", "Output", "ServiceID"];

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  tenure migrate from-consul 127.0.0.1:8500 --endpoints 127.0.0.1:2379

CONSUL_HTTP_TOKEN is sent to the Consul. It must be allowed to read everything.")]
pub(crate) struct FromConsulArgs {
    /// An agent of the Consul, as HOST:PORT of its plain HTTP port
    source: String,
}

/// The keys and nodes that are copied, keyed by name.
#[derive(Default)]
struct ConsulData {
    keys: BTreeMap<String, Value>,
    /// The external nodes, each with its services and checks.
    nodes: BTreeMap<String, (Value, Vec<Value>, Vec<Value>)>,
    /// The services on nodes that run an agent, as `NODE/ID`. They are not copied.
    agent_services: Vec<String>,
}

pub(crate) async fn run(common: &CommonArgs, FromConsulArgs { source }: FromConsulArgs) -> CommandResult {
    let source = source.trim_start_matches("http://").trim_end_matches('/');
    if source.contains("://") {
        return Err(Failure::usage("the Consul must be reached over plain HTTP")
            .hint("or save a snapshot with `consul snapshot save`, and restore it into Tenure"));
    }
    let tenure = MemberPool::new(common, &common.endpoints, "")?;
    let at_tenure = |reason: String| Failure::new(exit::FAILURE, format!("Tenure: {reason}"));
    let from_tenure = async |path: &str| match tenure.json(Method::GET, path, &Value::Null).await {
        // Listing a prefix without keys fails with an empty body.
        Err(reason) if reason.is_empty() => Ok(Value::Null),
        response => response.map_err(at_tenure),
    };
    let from_consul = async |path: &str| get(source, path).await;
    let contents = read(&from_consul).await?;
    write(&tenure, &contents).await.map_err(at_tenure)?;
    let (now, copy) = (read(&from_consul).await?, read(&from_tenure).await?);
    let mut differing = differences(&now, &copy);
    let is_deleted = |key: &&String| !now.keys.contains_key(*key);
    differing.extend(contents.keys.keys().filter(is_deleted).map(|key| format!("key {key}")));
    if !differing.is_empty() {
        return Err(Failure::new(exit::CONFLICT, format!("the copy differs from the Consul: {}", names(&differing)))
            .hint("if its clients are still writing, stop them and run this again; deletions are not copied"));
    }
    let sessions = items(from_consul("/v1/session/list").await?).len();
    let held: Vec<_> =
        now.keys.iter().filter(|(_, key)| key["Session"].is_string()).map(|(name, _)| name.clone()).collect();
    let extra: Vec<_> = copy.keys.keys().filter(|key| !now.keys.contains_key(*key)).cloned().collect();
    let (keys, nodes) = (now.keys.len(), now.nodes.len());
    let (services, checks) = now.nodes.values().fold((0, 0), |sum, node| (sum.0 + node.1.len(), sum.1 + node.2.len()));
    let skipped = json!({"sessions": sessions, "lock_holders": held, "services_of_agents": now.agent_services});
    let report = json!({"keys": keys, "nodes": nodes, "services": services, "checks": checks, "skipped": skipped, "only_in_tenure": extra});
    show_document(source, report, || {
        out!(
            "copied and compared:\n  keys: {keys}\n  external nodes: {nodes}, with services: {services}, checks: {checks}"
        );
        out!("left out:\n  sessions: {sessions}; their clients create new ones");
        out!("  lock holders: {}; these keys are free in the copy", names(&held));
        out!("  services of agents: {}; register them again", names(&now.agent_services));
        out!("  tokens, policies, prepared queries and the service mesh");
        if !extra.is_empty() {
            out!("keys that only Tenure has, which were kept: {}", names(&extra));
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

async fn read(get: &impl AsyncFn(&str) -> Result<Value, Failure>) -> Result<ConsulData, Failure> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let keys = items(get("/v1/kv/?recurse&consistent").await?).into_iter().map(|key| (text(&key["Key"]), key));
    let mut contents = ConsulData { keys: keys.collect(), ..ConsulData::default() };
    let mut checks = BTreeMap::<String, Vec<Value>>::new();
    for check in items(get("/v1/health/state/any").await?) {
        checks.entry(text(&check["Node"])).or_default().push(check);
    }
    for node in items(get("/v1/catalog/nodes").await?) {
        let name = text(&node["Node"]);
        let services =
            items(get(&format!("/v1/catalog/node-services/{}", percent_encode(&name))).await?["Services"].take());
        let checks = checks.remove(&name).unwrap_or_default();
        if checks.iter().any(|check| check["CheckID"] == "serfHealth") {
            let own = services.iter().filter(|service| service["ID"] != "consul");
            contents.agent_services.extend(own.map(|service| format!("{name}/{}", text(&service["ID"]))));
        } else {
            contents.nodes.insert(name, (node, services, checks));
        }
    }
    Ok(contents)
}

async fn write(tenure: &MemberPool, contents: &ConsulData) -> Result<(), String> {
    let mut keys = contents.keys.values().peekable();
    while keys.peek().is_some() {
        let (mut ops, mut bytes) = (Vec::new(), 0);
        while let Some(key) = keys.next_if(|_| ops.len() < BATCH_KEYS && bytes < BATCH_BYTES) {
            bytes += [&key["Key"], &key["Value"]].map(|text| text.as_str().map_or(0, str::len)).iter().sum::<usize>();
            ops.push(json!({"KV": {"Verb": "set", "Key": key["Key"], "Value": key["Value"], "Flags": key["Flags"]}}));
        }
        tenure.json(Method::PUT, "/v1/txn", &ops.into()).await?;
    }
    for (name, (node, services, checks)) in &contents.nodes {
        let services = services.iter().map(|service| ("Service", service.clone()));
        let checks = checks.iter().map(|check| ("Check", check.clone()));
        for (field, part) in [("Service", Value::Null)].into_iter().chain(services).chain(checks) {
            let registration = json!({
                "Node": name, "ID": node["ID"], "Address": node["Address"], "TaggedAddresses": node["TaggedAddresses"],
                "NodeMeta": node["Meta"], "SkipNodeUpdate": !part.is_null() || node["Address"] == "", field: part,
            });
            tenure
                .json(Method::PUT, "/v1/catalog/register", &registration)
                .await
                .map_err(|reason| format!("node {name}: {reason}"))?;
        }
    }
    Ok(())
}

/// Returns the names of the keys and nodes that are missing or different in the copy.
fn differences(source: &ConsulData, copy: &ConsulData) -> Vec<String> {
    let is_empty = |value: &Value| [Value::Null, json!(""), json!([]), json!({})].contains(value);
    let agree = |one: &Value, other: &Value, fields: &[&str]| {
        fields.iter().all(|field| one[field] == other[field] || (is_empty(&one[field]) && is_empty(&other[field])))
    };
    let has_all = |all: &[Value], copies: &[Value], id: &str, fields: &[&str]| {
        let copies: BTreeMap<_, _> = copies.iter().map(|copy| (copy[id].as_str(), copy)).collect();
        all.iter().all(|one| copies.get(&one[id].as_str()).is_some_and(|copy| agree(one, copy, fields)))
    };
    let mut differing = BTreeSet::new();
    for (name, key) in &source.keys {
        if !copy.keys.get(name).is_some_and(|copy| agree(key, copy, &["Value", "Flags"])) {
            differing.insert(format!("key {name}"));
        }
    }
    for (name, (node, services, checks)) in &source.nodes {
        let is_equal = copy.nodes.get(name).is_some_and(|copy| {
            let has_services = has_all(services, &copy.1, "ID", &SERVICE_FIELDS);
            agree(node, &copy.0, &NODE_FIELDS) && has_services && has_all(checks, &copy.2, "CheckID", &CHECK_FIELDS)
        });
        differing.extend((!is_equal).then(|| format!("node {name}")));
    }
    differing.into_iter().collect()
}

fn items(list: Value) -> Vec<Value> {
    if let Value::Array(items) = list { items } else { Vec::new() }
}

/// Formats the number of names, followed by the first few.
fn names(all: &[String]) -> String {
    let first = single_line(&all[..all.len().min(NAMES_LISTED)].join(", "));
    match all.len() {
        0 => "0".to_owned(),
        count => format!("{count} ({first}{})", if count > NAMES_LISTED { ", ..." } else { "" }),
    }
}

/// Sends a GET request to the source Consul. Returns `null` if the resource does not exist.
async fn get(address: &str, path: &str) -> Result<Value, Failure> {
    let exchange = async {
        let stream = TokioIo::new(TcpStream::connect(address).await?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
        tokio::spawn(connection);
        let token = std::env::var("CONSUL_HTTP_TOKEN").unwrap_or_default();
        let request =
            Request::get(path).header("host", address).header("x-consul-token", token).body(Empty::<Bytes>::new())?;
        let (head, body) = sender.send_request(request).await?.into_parts();
        anyhow::Ok((head, body.collect().await?.to_bytes()))
    };
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await.map_err(anyhow::Error::from).flatten();
    let (head, body) = response
        .map_err(|error| Failure::new(exit::UNAVAILABLE, format!("no Consul responds at {address}: {error}")))?;
    let is_filtered = head.headers.get("x-consul-results-filtered-by-acls").is_some_and(|it| it == "true");
    let is_hidden = head.headers.get("x-consul-default-acl-policy").is_some_and(|it| it == "deny")
        && std::env::var_os("CONSUL_HTTP_TOKEN").is_none_or(|token| token.is_empty());
    if is_filtered || is_hidden || head.status == StatusCode::FORBIDDEN {
        return Err(Failure::new(exit::DENIED, "the Consul hides some of its data, so the copy would be incomplete")
            .hint("set CONSUL_HTTP_TOKEN to a token that may read everything"));
    }
    let wrong = || {
        let text = single_line(&String::from_utf8_lossy(&body[..body.len().min(200)]));
        Failure::new(exit::FAILURE, format!("{address} responds to {path} with {}: {text}", head.status))
    };
    match head.status {
        StatusCode::NOT_FOUND if head.headers.contains_key("x-consul-index") => Ok(Value::Null),
        StatusCode::OK => serde_json::from_slice(&body).map_err(|_| wrong()),
        _ => Err(wrong()),
    }
}
