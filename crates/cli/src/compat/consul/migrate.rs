//! `tenure migrate from-consul`: copies keys and external nodes from a running Consul into a
//! running Tenure, and compares both afterwards.
//!
//! It can run many times: first while the clients still use Consul, and again after they have
//! stopped. A *manifest* in Tenure lists what earlier runs have written. With it, a run deletes
//! only what the source no longer has, and notices writes of Tenure's own clients.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Empty};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tenure_client::grpc;
use tenure_consul_agent::{Credentials, MemberPool, percent_encode};
use tenure_wire::etcd::etcdserverpb as pb;
use tokio::net::TcpStream;

use crate::commands::backup::snapshot::{connect_to_etcd, with_timeout};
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
    /// Discard what clients of Tenure have written to the copied keys and nodes, such as in a trial
    #[arg(long)]
    overwrite: bool,
}

/// Something that is copied. Services and checks have the name of their node, and their id. Later
/// kinds depend on earlier ones.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Item {
    Key(String),
    Node(String),
    Service(String, String),
    Check(String, String),
}

type Items = BTreeMap<Item, Value>;

impl Item {
    fn name(&self) -> String {
        match self {
            Self::Key(name) => format!("key {name}"),
            Self::Node(name) => format!("node {name}"),
            Self::Service(node, id) => format!("service {id} of node {node}"),
            Self::Check(node, id) => format!("check {id} of node {node}"),
        }
    }

    /// Identifies a version of this item, so that two versions can be compared. Returns a digest of
    /// its name and a digest of its content in `all`. The latter is 0 if `all` lacks the item.
    fn fingerprint(&self, all: &Items) -> (u64, u64) {
        let fields: &[&str] = match self {
            Self::Key(_) => &["Value", "Flags", "Session"],
            Self::Node(_) => &NODE_FIELDS,
            Self::Service(..) => &SERVICE_FIELDS,
            Self::Check(..) => &CHECK_FIELDS,
        };
        let digest = |text: String| {
            Sha256::digest(text)[..8].iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
        };

        // Empty fields count as absent, and the order of an object's keys does not matter.
        let content = all.get(self).map(|value| {
            let is_set = |value: &&Value| ![json!(""), json!([]), json!({})].contains(value);
            let mut content: Value =
                fields.iter().map(|field| Some(&value[field]).filter(is_set).cloned()).collect();
            content.sort_all_objects();
            content.to_string()
        });
        (digest(self.name()), content.map_or(0, digest))
    }
}

/// What is in a Consul.
#[derive(Default)]
struct ConsulData {
    items: Items,
    /// The services on nodes that run an agent, as `NODE/ID`. They are not copied.
    agent_services: Vec<String>,
}

impl ConsulData {
    /// Frees the keys that are held, as they are in a copy, and returns their names.
    fn release_locks(&mut self) -> Vec<String> {
        let held = self
            .items
            .values_mut()
            .filter_map(|key| key.get_mut("Session")?.take().is_string().then_some(key));
        held.filter_map(|key| key["Key"].as_str().map(str::to_owned)).collect()
    }
}

/// The fingerprints that a migration may have left. During a run, an item has its old and its new
/// one, so that an interrupted run can be repeated.
type Manifest = BTreeSet<(u64, u64)>;

/// What a run has to do.
#[derive(Debug, Default)]
struct Plan<'a> {
    /// The items to write or delete.
    changes: Vec<&'a Item>,
    /// The names of the changes that would undo a client's write.
    conflicts: Vec<String>,
    /// The names of items that no run has copied. They stay.
    extra: Vec<String>,
}

/// Works out which items must change to make Tenure's `copy` equal to the Consul `source`.
///
/// The manifest has the fingerprints (digests of name and content) of what earlier runs wrote.
/// A change is a conflict if it would overwrite what Tenure's own clients have written since.
fn plan<'a>(source: &'a Items, copy: &'a Items, manifest: &Manifest) -> Plan<'a> {
    let mut plan = Plan::default();
    // Whether the manifest has the item's name, with any content.
    let was_copied = |item: &Item| {
        let (name, _) = item.fingerprint(&Items::new());
        manifest.range((name, 0)..=(name, u64::MAX)).next().is_some()
    };
    let is_deleted = |item: Item| !source.contains_key(&item) && was_copied(&item);

    for item in source.keys().chain(copy.keys()).collect::<BTreeSet<_>>() {
        let current = item.fingerprint(copy);
        if current == item.fingerprint(source) {
            continue;
        }

        // An item that only Tenure ever had stays, unless its node or service is deleted.
        let loses_parent = match item {
            Item::Service(node, _) | Item::Check(node, _) => {
                let service = copy
                    .get(item)
                    .and_then(|check| check["ServiceID"].as_str())
                    .unwrap_or_default();
                is_deleted(Item::Node(node.clone()))
                    || is_deleted(Item::Service(node.clone(), service.to_owned()))
            }
            Item::Key(_) | Item::Node(_) => false,
        };
        if !was_copied(item) && !source.contains_key(item) && !loses_parent {
            plan.extra.push(item.name());
            continue;
        }

        // The change is safe if the item is still as the last run left it.
        let is_untouched =
            if was_copied(item) { manifest.contains(&current) } else { !copy.contains_key(item) };
        if !is_untouched {
            plan.conflicts.push(item.name());
        }
        plan.changes.push(item);
    }
    plan
}

/// The keys that hold the manifest. They are not among Consul's keys, which must equal the source.
struct ManifestStore<'a> {
    common: &'a CommonArgs,
    prefix: String,
    /// The number of the next key. The manifest is the union of all keys.
    next: u64,
}

impl ManifestStore<'_> {
    fn key(&self, number: u64) -> Bytes {
        format!("{}/{number:016x}", self.prefix).into()
    }

    async fn call<Q: tenure_wire::Method + 'static>(
        &self,
        request: Q,
    ) -> Result<Q::Reply, Failure> {
        let (channel, proof) = connect_to_etcd(self.common).await?;
        let hint = format!(
            "the migration keeps a list in the keys below {}, so --endpoints must be a client port",
            self.prefix
        );
        with_timeout(grpc::call(channel, &proof, request))
            .await
            .map_err(|failure| failure.hint(hint))
    }

    /// Reads the manifest: the fingerprints of the items that earlier runs have copied. It is
    /// spread over numbered keys. Afterwards, `self.next` is the first unused number.
    async fn read(&mut self) -> Result<Manifest, Failure> {
        let mut manifest = Manifest::new();
        loop {
            let request = pb::RangeRequest {
                key: self.key(self.next),
                range_end: self.key(u64::MAX),
                limit: 1,
                ..Default::default()
            };
            let page = self.call(request).await?;
            let Some(found) = page.kvs.first() else { return Ok(manifest) };

            // The key ends with its number in hexadecimal.
            let name = String::from_utf8_lossy(&found.key);
            let number =
                name.rsplit('/').next().and_then(|digits| u64::from_str_radix(digits, 16).ok());
            let number = number.filter(|number| self.key(*number) == found.key);
            self.next = 1 + number.ok_or_else(|| {
                Failure::new(exit::CONFLICT, format!("no migration wrote the key {name}"))
            })?;

            // Each fingerprint takes 16 bytes: the digests of a name and of its content.
            let pairs = found.value.as_chunks().0.iter().map(|pair| u128::from_be_bytes(*pair));
            manifest.extend(pairs.map(|pair| ((pair >> 64) as u64, pair as u64)));
        }
    }

    async fn add(&mut self, manifest: Manifest) -> Result<(), Failure> {
        let bytes: Vec<u8> =
            manifest.into_iter().flat_map(<[u64; 2]>::from).flat_map(u64::to_be_bytes).collect();
        for value in bytes.chunks(BATCH_BYTES).map(Bytes::copy_from_slice) {
            self.call(pb::PutRequest { key: self.key(self.next), value, ..Default::default() })
                .await?;
            self.next += 1;
        }
        Ok(())
    }

    async fn replace(&mut self, manifest: Manifest) -> Result<(), Failure> {
        let key = self.key(0);
        let range_end = self.key(self.next);
        self.add(manifest).await?;
        self.call(pb::DeleteRangeRequest { key, range_end, ..Default::default() }).await.map(drop)
    }
}

/// Runs `tenure migrate from-consul`: plans the changes, writes them, and compares both sides.
pub(crate) async fn run(
    common: &CommonArgs,
    FromConsulArgs { source, overwrite }: FromConsulArgs,
) -> CommandResult {
    let source = source.trim_start_matches("http://").trim_end_matches('/');
    if source.contains("://") {
        return Err(Failure::usage("the Consul must be reached over plain HTTP")
            .hint("or save a snapshot with `consul snapshot save`, and restore it into Tenure"));
    }

    let credentials =
        Credentials { tls: common.tls()?, token: common.consul_token()?, lan_tls: None };
    let tenure = MemberPool::new(credentials, &common.endpoints, "").map_err(Failure::usage)?;
    let at_tenure = |reason: String| Failure::new(exit::FAILURE, format!("Tenure: {reason}"));
    let from_tenure = async |path: &str| match tenure.json(Method::GET, path, &Value::Null).await {
        // Listing a prefix without keys fails with an empty body.
        Err(reason) if reason.is_empty() => Ok(Value::Null),
        response => response.map_err(at_tenure),
    };
    let from_consul = async |path: &str| get(source, path).await;

    // Read both sides, and plan the changes. Sessions are not copied, so neither are lock holders.
    // The manifest, which is stored in Tenure, lists what earlier runs have written.
    let mut wanted = read(&from_consul).await?;
    let before = read(&from_tenure).await?.items;
    wanted.release_locks();
    let wanted = wanted.items;
    let nodes = from_consul("/v1/catalog/nodes").await?;
    let datacenter = nodes[0]["Datacenter"].as_str().unwrap_or_default();
    let mut store = ManifestStore {
        common,
        prefix: format!("tenure/migrated-from-consul/{datacenter}"),
        next: 0,
    };
    let Plan { changes, conflicts, .. } = plan(&wanted, &before, &store.read().await?);
    let deleted: Vec<_> =
        changes.iter().filter(|item| !wanted.contains_key(item)).map(|item| item.name()).collect();
    if !overwrite {
        check_same_source(source, deleted.len(), &wanted, &before)?;
        check_no_conflicts(&conflicts)?;
    }

    // Lock holders use the index as a fencing token, so it must keep growing.
    let index = read_index(source).await?;
    tenure
        .json(Method::PUT, "/v1/tenure/index", &json!({"Index": index}))
        .await
        .map_err(at_tenure)?;

    // During the writes, the manifest has each item's old and new fingerprint, so that an
    // interrupted run can be repeated.
    let fingerprints =
        changes.iter().flat_map(|item| [item.fingerprint(&before), item.fingerprint(&wanted)]);
    store.add(fingerprints.collect()).await?;
    write(&tenure, &changes, &wanted, &before).await.map_err(at_tenure)?;
    let manifest: Manifest = wanted.keys().map(|item| item.fingerprint(&wanted)).collect();
    store.replace(manifest.clone()).await?;

    // Read both sides again. Nothing may be left to do.
    let mut data = read(&from_consul).await?;
    let copy = read(&from_tenure).await?;
    let held = data.release_locks();
    let Plan { changes: differing, extra, .. } = plan(&data.items, &copy.items, &manifest);
    if !differing.is_empty() {
        let differing: Vec<_> = differing.into_iter().map(Item::name).collect();
        return Err(Failure::new(
            exit::CONFLICT,
            format!("the copy differs from the Consul: {}", names(&differing)),
        )
        .hint("if its clients are still writing, stop them and run this again"));
    }

    let sessions = items(from_consul("/v1/session/list").await?).len();
    show_summary(source, Summary { data, index, sessions, held, deleted, extra })
}

/// Fails if a run would delete many items and keep none, which suggests the wrong Consul.
fn check_same_source(
    source: &str,
    deletions: usize,
    wanted: &Items,
    before: &Items,
) -> Result<(), Failure> {
    if deletions <= NAMES_LISTED || wanted.keys().any(|item| before.contains_key(item)) {
        return Ok(());
    }
    let reason = format!(
        "the Consul at {source} has none of the {deletions} items that were copied earlier"
    );
    Err(Failure::new(exit::CONFLICT, reason)
        .hint("nothing was changed. Is it the right one? --overwrite deletes them"))
}

fn check_no_conflicts(conflicts: &[String]) -> Result<(), Failure> {
    if conflicts.is_empty() {
        return Ok(());
    }
    let reason = format!("clients of Tenure have written to the copy: {}", names(conflicts));
    Err(Failure::new(exit::CONFLICT, reason)
        .hint("nothing was changed. If these writes were only a trial, --overwrite discards them"))
}

/// The index that the source Consul reports for its keys.
async fn read_index(source: &str) -> Result<u64, Failure> {
    let (head, _) = request(Method::GET, source, "/v1/kv/?keys&separator=/&consistent").await?;
    let index =
        head.headers.get("x-consul-index").and_then(|index| index.to_str().ok()?.parse().ok());
    index.ok_or_else(|| Failure::new(exit::FAILURE, format!("{source} does not report its index")))
}

/// What a run has copied and left out.
struct Summary {
    data: ConsulData,
    index: u64,
    sessions: usize,
    /// The keys that are locked in the source.
    held: Vec<String>,
    deleted: Vec<String>,
    /// The items that only Tenure has.
    extra: Vec<String>,
}

fn show_summary(source: &str, summary: Summary) -> CommandResult {
    let Summary { data, index, sessions, held, deleted, extra } = summary;
    let count = |is_counted: fn(&&Item) -> bool| data.items.keys().filter(is_counted).count();
    let keys = count(|item| matches!(item, Item::Key(_)));
    let nodes = count(|item| matches!(item, Item::Node(_)));
    let services = count(|item| matches!(item, Item::Service(..)));
    let checks = count(|item| matches!(item, Item::Check(..)));

    let report = json!({
        "keys": keys,
        "nodes": nodes,
        "services": services,
        "checks": checks,
        "skipped": {
            "sessions": sessions,
            "lock_holders": held,
            "services_of_agents": data.agent_services,
        },
        "only_in_tenure": extra,
        "deleted": deleted,
    });
    show_document(source, report, || {
        out!(
            "copied and compared:\n  keys: {keys}\n  external nodes: {nodes}, with services: \
             {services}, checks: {checks}"
        );
        out!("indexes continue above the Consul's {index}, so fencing tokens keep growing");
        out!("deleted, as in the Consul since the last run: {}", names(&deleted));
        out!("left out:\n  sessions: {sessions}; their clients create new ones");
        out!("  lock holders: {}; these keys are free in the copy", names(&held));
        out!("  services of agents: {}; register them again", names(&data.agent_services));
        out!("  tokens, policies, prepared queries and the service mesh");
        if !extra.is_empty() {
            out!("only Tenure has these, and they were kept: {}", names(&extra));
        }
    })
}

/// Reads the keys and the catalog of either side, through `get`.
async fn read(get: &impl AsyncFn(&str) -> Result<Value, Failure>) -> Result<ConsulData, Failure> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let keys = items(get("/v1/kv/?recurse&consistent").await?)
        .into_iter()
        .map(|key| (Item::Key(text(&key["Key"])), key));
    let mut contents = ConsulData { items: keys.collect(), ..ConsulData::default() };

    let mut checks = BTreeMap::<String, Vec<Value>>::new();
    for check in items(get("/v1/health/state/any").await?) {
        checks.entry(text(&check["Node"])).or_default().push(check);
    }

    for node in items(get("/v1/catalog/nodes").await?) {
        let name = text(&node["Node"]);
        let path = format!("/v1/catalog/node-services/{}", percent_encode(&name));
        let services = items(get(&path).await?["Services"].take());
        let checks = checks.remove(&name).unwrap_or_default();

        // Only external nodes are copied. An agent's services are just listed in the summary.
        let runs_agent = checks.iter().any(|check| check["CheckID"] == "serfHealth");
        if runs_agent {
            for service in services.iter().filter(|service| service["ID"] != "consul") {
                contents.agent_services.push(format!("{name}/{}", text(&service["ID"])));
            }
        } else {
            for service in services {
                contents.items.insert(Item::Service(name.clone(), text(&service["ID"])), service);
            }
            for check in checks {
                contents.items.insert(Item::Check(name.clone(), text(&check["CheckID"])), check);
            }
            contents.items.insert(Item::Node(name), node);
        }
    }
    Ok(contents)
}

/// Makes the `changes` equal to `wanted`. A key is written only if it is still as in `before`.
async fn write(
    tenure: &MemberPool,
    changes: &[&Item],
    wanted: &Items,
    before: &Items,
) -> Result<(), String> {
    let mut ops = changes.iter().flat_map(|item| key_operations(item, wanted, before)).peekable();
    while ops.peek().is_some() {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < BATCH_KEYS && bytes < BATCH_BYTES {
            let Some(op) = ops.next() else { break };
            let length = |field: &str| op["KV"][field].as_str().map_or(0, str::len);
            bytes += length("Key") + length("Value");
            batch.push(op);
        }
        tenure.json(Method::PUT, "/v1/txn", &batch.into()).await?;
    }

    write_catalog(tenure, changes, wanted).await
}

/// The transaction operations that write or delete `item`, if it is a key.
fn key_operations(item: &Item, wanted: &Items, before: &Items) -> Vec<Value> {
    let Item::Key(key) = item else { return Vec::new() };
    let index = before.get(item).map_or(json!(0), |old| old["ModifyIndex"].clone());
    let delete = json!({"KV": {"Verb": "delete-cas", "Key": key, "Index": index}});
    let Some(new) = wanted.get(item) else { return vec![delete] };

    let set = |index| {
        json!({"KV": {
            "Verb": "cas", "Key": key, "Index": index, "Value": new["Value"], "Flags": new["Flags"],
        }})
    };
    // Only a deletion frees a key that a client holds.
    let is_held = before.get(item).is_some_and(|old| old["Session"].is_string());
    if is_held { vec![delete, set(json!(0))] } else { vec![set(index)] }
}

/// Registers or deregisters the nodes, services and checks among `changes`, one request each.
async fn write_catalog(
    tenure: &MemberPool,
    changes: &[&Item],
    wanted: &Items,
) -> Result<(), String> {
    // Deletions come first, because a renamed node keeps its id.
    let (written, deleted): (Vec<&Item>, Vec<&Item>) =
        changes.iter().partition(|item| wanted.contains_key(item));
    for item in deleted.into_iter().rev().chain(written) {
        // An empty id stands for the node itself.
        let (name, field, id) = match item {
            Item::Key(_) => continue,
            Item::Node(name) => (name, "Service", ""),
            Item::Service(name, id) => (name, "Service", &**id),
            Item::Check(name, id) => (name, "Check", &**id),
        };

        // Register an item that the source has, and deregister any other. A registration always
        // describes the node, but for a service or a check (`part`) it must not update it.
        let (path, request) = match (wanted.get(&Item::Node(name.clone())), wanted.get(item)) {
            (Some(node), Some(part)) => {
                let part = (!id.is_empty()).then_some(part);
                let registration = json!({
                    "Node": name,
                    "ID": node["ID"],
                    "Address": node["Address"],
                    "TaggedAddresses": node["TaggedAddresses"],
                    "NodeMeta": node["Meta"],
                    "SkipNodeUpdate": part.is_some() || node["Address"] == "",
                    field: part,
                });
                ("/v1/catalog/register", registration)
            }
            _ => ("/v1/catalog/deregister", json!({"Node": name, format!("{field}ID"): id})),
        };
        tenure
            .json(Method::PUT, path, &request)
            .await
            .map_err(|reason| format!("{}: {reason}", item.name()))?;
    }
    Ok(())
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

/// Sends a request without a body to a Consul agent, with the token of the environment.
pub(super) async fn request(
    method: Method,
    address: &str,
    path: &str,
) -> Result<(http::response::Parts, Bytes), Failure> {
    let exchange = async {
        let stream = TokioIo::new(TcpStream::connect(address).await?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
        tokio::spawn(connection);

        let token = std::env::var("CONSUL_HTTP_TOKEN").unwrap_or_default();
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", address)
            .header("x-consul-token", token)
            .body(Empty::<Bytes>::new())?;
        let (head, body) = sender.send_request(request).await?.into_parts();
        anyhow::Ok((head, body.collect().await?.to_bytes()))
    };

    let response = tokio::time::timeout(RESPONSE_TIMEOUT, exchange)
        .await
        .map_err(anyhow::Error::from)
        .flatten();
    response.map_err(|error| {
        Failure::new(exit::UNAVAILABLE, format!("no Consul responds at {address}: {error}"))
    })
}

/// Sends a GET request to the source Consul. Returns `null` if the resource does not exist.
async fn get(address: &str, path: &str) -> Result<Value, Failure> {
    let (head, body) = request(Method::GET, address, path).await?;

    // Consul's ACLs can leave data out of a successful response.
    let has_header =
        |name: &str, wanted: &str| head.headers.get(name).is_some_and(|value| value == wanted);
    let is_filtered = has_header("x-consul-results-filtered-by-acls", "true");
    let is_hidden = has_header("x-consul-default-acl-policy", "deny")
        && std::env::var_os("CONSUL_HTTP_TOKEN").is_none_or(|token| token.is_empty());
    if is_filtered || is_hidden || head.status == StatusCode::FORBIDDEN {
        return Err(Failure::new(
            exit::DENIED,
            "the Consul hides some of its data, so the copy would be incomplete",
        )
        .hint("set CONSUL_HTTP_TOKEN to a token that may read everything"));
    }

    let wrong = || {
        let text = single_line(&String::from_utf8_lossy(&body[..body.len().min(200)]));
        Failure::new(
            exit::FAILURE,
            format!("{address} responds to {path} with {}: {text}", head.status),
        )
    };
    match head.status {
        // The header shows that Consul's API has responded, and not some other web server.
        StatusCode::NOT_FOUND if head.headers.contains_key("x-consul-index") => Ok(Value::Null),
        StatusCode::OK => serde_json::from_slice(&body).map_err(|_| wrong()),
        _ => Err(wrong()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keys from words such as `a1`: the name, and then the value.
    fn keys(words: &str) -> Items {
        words
            .split_whitespace()
            .map(|word| (Item::Key(word[..1].to_owned()), json!({"Value": word[1..]})))
            .collect()
    }

    #[test]
    fn only_untouched_copies_are_changed() {
        let copied = keys("a1 b1");
        let manifest = copied.keys().map(|item| item.fingerprint(&copied)).collect();
        // The numbers of changes, conflicts and extra keys.
        for (source, copy, expected) in [
            ("a1 b1", "a1 b1 c1", [0, 0, 1]),
            ("a2 c1", "a1 b1", [3, 0, 0]),
            ("a2", "a2", [0, 0, 0]),
            ("a1", "a1 b2", [1, 1, 0]),
            ("a1 b1", "a1", [1, 1, 0]),
            ("a1 b1 c1", "a1 b1 c2", [1, 1, 0]),
        ] {
            let source = keys(source);
            let copy = keys(copy);
            let plan = plan(&source, &copy, &manifest);
            assert_eq!(
                [plan.changes.len(), plan.conflicts.len(), plan.extra.len()],
                expected,
                "{plan:?}"
            );
        }
    }
}
