//! `/v1/snapshot`: saves and restores keys and external nodes in Consul's file format, so that each
//! of Consul and Tenure can restore the other's snapshots.
//!
//! The file is a compressed tar archive. Its `state.bin` has a header, and then records: each is a
//! byte for its kind and a MessagePack value.
//!
//! A restore is a series of ordinary writes. So the index moves forward, blocking queries are
//! woken, and a restore that fails midway can be repeated. A restore never takes a lock away from
//! its holder, and never restores a lock for a session in the snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::sync::Arc;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use http::StatusCode;
use rmpv::Value as Packed;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tenure_machine::consul::{CatalogNode, ConsulKey, ConsulOp, ConsulWrite, KeyOp, KeyVerb, SERF_CHECK};
use tenure_machine::{Kind, Machine, NameSet, NamespaceId, NodeEntry};
use tenure_runtime::Consistency;
use tenure_runtime::driver::handle::View;
use tenure_runtime::limits::memory_budget::MemoryUse;
use tenure_runtime::limits::offload::offload;

use crate::api::ConsulError;
use crate::call::{Call, HandlerResult, Payload};
use crate::catalog::removal;
use crate::catalog_json;
use crate::fields::{Fields, duration};
use crate::kv::key_op;

/// The size limit of a snapshot file after decompression.
const STATE_MAX: u64 = 512 << 20;
/// The record types in `state.bin`.
const REGISTRATION: u8 = 0;
const KEY: u8 = 2;
/// The approximate size of each write during a restore.
const BATCH_BYTES: usize = 256 << 10;

/// Collects the snapshot contents: the live keys, and the external nodes (nodes without an agent).
fn contents(machine: &Machine) -> (Vec<Arc<ConsulKey>>, Vec<NodeEntry>) {
    let external = machine.consul_objects::<CatalogNode>().filter(|node| node.agent.is_none());
    let external = external.map(|node| machine.stored_node_entry(node));
    (machine.consul_keys("").filter(|pair| !pair.is_deleted).cloned().collect(), external.collect())
}

pub(crate) async fn save(call: &Call) -> HandlerResult {
    let read = |View { machine, principal, .. }: &View<'_>| {
        let allowed = machine.may_read(*principal, NamespaceId::DEFAULT, Kind::Backups, NameSet::Prefix(b""));
        allowed.map(|()| (contents(machine), machine.revision().0, machine.position().term.0))
    };
    let consistency = call.consistency()?;
    let ((pairs, nodes), index, term) = call.expensive_query(consistency, read).await??;
    let bytes =
        pairs.iter().map(|pair| 128 + pair.key.len() + pair.value.len()).sum::<usize>() + (4 << 10) * nodes.len();
    let datacenter = call.api.datacenter.clone();
    let render = move || {
        let file = encode_state(&pairs, &nodes, &datacenter, index).and_then(|state| archive(&state, index, term));
        Ok(Payload::new("application/x-gzip", file.map_err(ConsulError::internal)?))
    };
    let mut response = call.respond(call.render(bytes, Box::new(render)).await?);
    call.add_meta(&mut response, index, consistency);
    Ok(response)
}

fn encode_state(pairs: &[Arc<ConsulKey>], nodes: &[NodeEntry], datacenter: &str, index: u64) -> io::Result<Vec<u8>> {
    let mut state = Vec::new();
    rmpv::encode::write_value(&mut state, &json_to_msgpack(json!({"LastIndex": index})))?;
    let mut add = |kind: u8, record: Packed| {
        state.push(kind);
        rmpv::encode::write_value(&mut state, &record)
    };
    for NodeEntry { node, services, checks } in nodes {
        let mut head = catalog_json::node(node, datacenter);
        head["NodeMeta"] = head["Meta"].take();
        let with = |field: &str, part: Value| {
            let mut record = head.clone();
            record[field] = part;
            json_to_msgpack(record)
        };
        add(REGISTRATION, with("Service", Value::Null))?;
        services.iter().try_for_each(|service| add(REGISTRATION, with("Service", catalog_json::service(service))))?;
        for check in checks {
            let mut rendered = catalog_json::check(check);
            for name in catalog_json::DEFINITION_DURATIONS {
                let given = rendered["Definition"][name].as_str().and_then(|text| duration(name, text).ok());
                rendered["Definition"][name] = json!(given.map_or(0, |given| given.as_nanos() as u64));
            }
            add(REGISTRATION, with("Check", rendered))?;
        }
    }
    for pair in pairs {
        let numbers = [("Flags", pair.flags), ("CreateIndex", pair.created.0), ("ModifyIndex", pair.modified.0)];
        let fields = [("Key", Packed::from(&*pair.key)), ("Value", Packed::from(&pair.value[..]))];
        let fields = fields.into_iter().chain(numbers.map(|(name, number)| (name, number.into())));
        add(KEY, Packed::Map(fields.map(|(name, value)| (name.into(), value)).collect()))?;
    }
    Ok(state)
}

fn archive(state: &[u8], index: u64, term: u64) -> io::Result<Vec<u8>> {
    let meta =
        json!({"Version": 1, "ID": format!("{term}-{index}"), "Index": index, "Term": term, "Size": state.len()});
    let meta = meta.to_string();
    let files = [("meta.json", meta.as_bytes()), ("state.bin", state)];
    let sums: String = files.iter().map(|(name, bytes)| sum_line(name, bytes) + "\n").collect();
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
    for (name, bytes) in files.into_iter().chain([("SHA256SUMS", sums.as_bytes())]) {
        let mut header = tar::Header::new_ustar();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o600);
        archive.append_data(&mut header, name, bytes)?;
    }
    archive.into_inner()?.finish()
}

fn sum_line(name: &str, bytes: &[u8]) -> String {
    format!("{:x}  {name}", Sha256::digest(bytes))
}

pub(crate) async fn restore(call: &Call) -> HandlerResult {
    let read = |view: &View<'_>| view.machine.require_root(view.principal).map(|()| contents(view.machine));
    let (pairs, nodes) = call.expensive_query(Consistency::Linearizable, read).await??;
    let (file, budget) = (call.body.clone(), call.budget.clone());
    let plan = move || {
        let state = unpack(&file)
            .map_err(|error| ConsulError::bad_request(format!("failed to read snapshot file: {error}")))?;
        let permit = budget.reserve(MemoryUse::Request, state.len()).map_err(ConsulError::internal)?;
        Ok::<_, ConsulError>((with_removals(read_state(&state)?, &pairs, &nodes), permit))
    };
    let (ops, _permit) =
        offload(plan).await.ok_or_else(|| ConsulError::internal("the snapshot could not be read"))??;
    let mut ops = ops.into_iter().peekable();
    while ops.peek().is_some() {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(op) = ops.next_if(|_| bytes < BATCH_BYTES) {
            bytes += op.weight();
            batch.push(op);
        }
        call.write_all(ConsulWrite { ops: batch, is_txn: false }).await.map_err(|ConsulError(status, reason)| {
            ConsulError(status, format!("the restore is incomplete, so repeat it: {reason}"))
        })?;
    }
    Ok(call.respond(Payload::empty(StatusCode::OK)))
}

/// Extracts `state.bin` from a snapshot file and verifies its checksum.
fn unpack(file: &[u8]) -> io::Result<Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in tar::Archive::new(GzDecoder::new(file).take(STATE_MAX)).entries()? {
        let (mut entry, mut bytes) = (entry?, Vec::new());
        entry.read_to_end(&mut bytes)?;
        files.insert(String::from_utf8_lossy(&entry.path_bytes()).into_owned(), bytes);
    }
    let (Some(state), Some(sums)) = (files.remove("state.bin"), files.remove("SHA256SUMS")) else {
        return Err(io::Error::other("it is not a snapshot of Consul"));
    };
    let expected = sum_line("state.bin", &state);
    let is_intact = String::from_utf8_lossy(&sums).lines().any(|line| line == expected);
    if is_intact { Ok(state) } else { Err(io::Error::other("its checksum is wrong")) }
}

/// Converts the contents of `state.bin` to operations that write its keys and external nodes.
fn read_state(mut state: &[u8]) -> Result<Vec<ConsulOp>, ConsulError> {
    let next = |state: &mut &[u8]| {
        let value = rmpv::decode::read_value_with_max_depth(state, 64);
        value.map_err(|error| ConsulError::bad_request(format!("failed to read snapshot file: {error}")))
    };
    next(&mut state)?;
    let (mut ops, mut catalog, mut agents) = (Vec::new(), Vec::new(), BTreeSet::new());
    while let Some(kind) = state.split_off_first() {
        let record = next(&mut state)?;
        if *kind == KEY {
            let (value, flags) = (record["Value"].as_slice().unwrap_or_default().into(), record["Flags"].as_u64());
            let op = key_op(KeyVerb::Set, record["Key"].as_str().unwrap_or_default())?;
            ops.push(ConsulOp::Key(KeyOp { value, flags: flags.unwrap_or(0), ..op }));
        } else if *kind == REGISTRATION && record["PeerName"].as_str().is_none_or(str::is_empty) {
            let node = record["Node"].as_str().unwrap_or_default().to_owned();
            if record["Check"]["CheckID"].as_str() == Some(SERF_CHECK) {
                agents.insert(node.clone());
            }
            catalog.push((node, record));
        }
    }
    for (_, record) in catalog.into_iter().filter(|(node, _)| !agents.contains(node)) {
        ops.extend(catalog_json::read_registration(Fields::of(msgpack_to_json(record))?)?);
    }
    Ok(ops)
}

/// Prepends operations that delete the current keys and catalog entries that `ops` do not write.
/// Locked keys are kept.
fn with_removals(ops: Vec<ConsulOp>, pairs: &[Arc<ConsulKey>], nodes: &[NodeEntry]) -> Vec<ConsulOp> {
    let (mut keys, mut catalog) = (BTreeSet::new(), BTreeSet::new());
    for op in &ops {
        match op {
            ConsulOp::Key(op) => keys.insert(&*op.key),
            ConsulOp::Node { spec, .. } => catalog.insert([&*spec.name, "", ""]),
            ConsulOp::Service { node, spec, .. } => catalog.insert([node, &spec.id, ""]),
            ConsulOp::Check { node, spec, .. } => catalog.insert([node, "", &spec.id]),
            _ => false,
        };
    }
    let obsolete = pairs.iter().filter(|pair| pair.holder.is_none() && !keys.contains(&*pair.key));
    let mut all: Vec<_> = obsolete.map(|pair| ConsulOp::Key(KeyOp::new(KeyVerb::DeleteFree, &pair.key))).collect();
    for NodeEntry { node, services, checks } in nodes {
        let node = &*node.spec.name;
        let (services, checks) =
            (services.iter().map(|it| [node, &it.spec.id, ""]), checks.iter().map(|it| [node, "", &it.spec.id]));
        let obsolete =
            [[node, "", ""]].into_iter().chain(services).chain(checks).filter(|names| !catalog.contains(names));
        all.extend(obsolete.map(|[node, service, check]| removal(node.into(), service.into(), check.into())));
    }
    all.extend(ops);
    all
}

/// Converts JSON to MessagePack, omitting `null` fields.
fn json_to_msgpack(value: Value) -> Packed {
    match value {
        Value::Null => Packed::Nil,
        Value::Bool(flag) => flag.into(),
        Value::Number(number) => number.as_u64().map_or_else(|| number.as_f64().unwrap_or(0.0).into(), Into::into),
        Value::String(text) => text.into(),
        Value::Array(list) => Packed::Array(list.into_iter().map(json_to_msgpack).collect()),
        Value::Object(map) => Packed::Map(
            map.into_iter()
                .filter(|(_, it)| !it.is_null())
                .map(|(name, it)| (name.into(), json_to_msgpack(it)))
                .collect(),
        ),
    }
}

fn msgpack_to_json(value: Packed) -> Value {
    match value {
        Packed::Boolean(flag) => flag.into(),
        Packed::Integer(number) => number.as_u64().map_or_else(|| number.as_i64().into(), Into::into),
        Packed::F64(number) => number.into(),
        Packed::String(text) => String::from_utf8_lossy(text.as_bytes()).into(),
        Packed::Array(list) => list.into_iter().map(msgpack_to_json).collect(),
        Packed::Map(map) => map
            .into_iter()
            .map(|(name, it)| (name.as_str().unwrap_or_default().to_owned(), msgpack_to_json(it)))
            .collect(),
        Packed::Nil | Packed::F32(_) | Packed::Binary(_) | Packed::Ext(..) => Value::Null,
    }
}
