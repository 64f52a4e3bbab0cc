//! `/v1/snapshot`: keys and external nodes in the file format of Consul, so that either server can
//! restore what the other has saved.
//!
//! The file is a compressed tar archive. Its `state.bin` has a header, and then records: each is a
//! byte for its kind and a MessagePack value.
//!
//! A restore is a series of ordinary writes. So the index moves forward, readers that wait are
//! woken, and a restore that fails midway can be repeated. It never takes a lock from its holder,
//! and never gives one to a session of the past.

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
use tenure_machine::consul::{CatalogNode, KeyOp, KeyVerb, Op, Pair, SERF_CHECK, Write};
use tenure_machine::{Kind, Machine, Names, NamespaceId, Populated};

use super::call::{Answer, Call, Page};
use super::catalog::removal;
use super::door::Problem;
use super::fields::{Fields, duration};
use super::kv::key_op;
use super::shapes;
use crate::core::handle::View;
use crate::limits::account::What;
use crate::limits::apart::in_turn;

/// The limits of a file, and of what it unpacks to.
pub(super) const FILE_MAX: usize = 128 << 20;
const STATE_MAX: u64 = 512 << 20;
/// The kinds of records.
const REGISTRATION: u8 = 0;
const KEY: u8 = 2;
/// A restore writes about this much at once.
const PIECE_BYTES: usize = 256 << 10;

/// The live keys, and the nodes without an agent.
fn contents(machine: &Machine) -> (Vec<Arc<Pair>>, Vec<Populated>) {
    let external = machine.consul_objects::<CatalogNode>().filter(|node| node.agent.is_none()).map(|node| {
        let (services, checks) = (machine.on_node(&node.spec.name).cloned(), machine.on_node(&node.spec.name).cloned());
        Populated { node: node.clone(), services: services.collect(), checks: checks.collect() }
    });
    (machine.pairs("").filter(|pair| !pair.is_deleted).cloned().collect(), external.collect())
}

pub(super) async fn save(call: &Call) -> Answer {
    let look = |View { machine, asker, .. }: &View<'_>| {
        let allowed = machine.may_read(*asker, NamespaceId::DEFAULT, Kind::Backups, Names::Prefix(b""));
        allowed.map(|()| (contents(machine), machine.revision().0, machine.position().term.0))
    };
    let is_stale = call.is_stale()?;
    let ((pairs, nodes), index, term) = call.query((is_stale, true), look).await??;
    let bytes =
        pairs.iter().map(|pair| 128 + pair.key.len() + pair.value.len()).sum::<usize>() + (4 << 10) * nodes.len();
    let datacenter = call.door.datacenter.clone();
    let render = move || {
        let file = state(&pairs, &nodes, &datacenter, index).and_then(|state| archive(&state, index, term));
        Ok(Page::new("application/x-gzip", file.map_err(Problem::failed)?))
    };
    let mut response = call.respond(call.render(bytes, Box::new(render)).await?);
    call.add_meta(&mut response, index, is_stale);
    Ok(response)
}

fn state(pairs: &[Arc<Pair>], nodes: &[Populated], datacenter: &str, index: u64) -> io::Result<Vec<u8>> {
    let mut state = Vec::new();
    rmpv::encode::write_value(&mut state, &pack(json!({"LastIndex": index})))?;
    let mut add = |kind: u8, record: Packed| {
        state.push(kind);
        rmpv::encode::write_value(&mut state, &record)
    };
    for Populated { node, services, checks } in nodes {
        let mut head = shapes::node(node, datacenter);
        head["NodeMeta"] = head["Meta"].take();
        let with = |field: &str, part: Value| {
            let mut record = head.clone();
            record[field] = part;
            pack(record)
        };
        add(REGISTRATION, with("Service", Value::Null))?;
        services.iter().try_for_each(|service| add(REGISTRATION, with("Service", shapes::service(service))))?;
        for check in checks {
            let mut shown = shapes::check(check);
            for name in shapes::DEFINITION_DURATIONS {
                let given = shown["Definition"][name].as_str().and_then(|text| duration(name, text).ok());
                shown["Definition"][name] = json!(given.map_or(0, |given| given.as_nanos() as u64));
            }
            add(REGISTRATION, with("Check", shown))?;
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

pub(super) async fn restore(call: &Call) -> Answer {
    let look = |view: &View<'_>| view.machine.may_all(view.asker).map(|()| contents(view.machine));
    let (pairs, nodes) = call.query((false, true), look).await??;
    let (file, share) = (call.body.clone(), call.share.clone());
    let plan = move || {
        let state = unpack(&file).map_err(|error| Problem::bad(format!("failed to read snapshot file: {error}")))?;
        let held = share.hold(What::Request, state.len()).map_err(Problem::failed)?;
        Ok::<_, Problem>((with_removals(read_state(&state)?, &pairs, &nodes), held))
    };
    let (ops, _held) = in_turn(plan).await.ok_or_else(|| Problem::failed("the snapshot could not be read"))??;
    let mut ops = ops.into_iter().peekable();
    while ops.peek().is_some() {
        let (mut piece, mut bytes) = (Vec::new(), 0);
        while let Some(op) = ops.next_if(|_| bytes < PIECE_BYTES) {
            bytes += op.weight();
            piece.push(op);
        }
        call.write_all(Write { ops: piece, is_txn: false }).await.map_err(|Problem(status, why)| {
            Problem(status, format!("the restore is incomplete, so repeat it: {why}"))
        })?;
    }
    Ok(call.respond(Page::empty(StatusCode::OK)))
}

/// The state in a file whose checksums are right.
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

/// The operations that write the keys and external nodes of a state.
fn read_state(mut state: &[u8]) -> Result<Vec<Op>, Problem> {
    let next = |state: &mut &[u8]| {
        let value = rmpv::decode::read_value_with_max_depth(state, 64);
        value.map_err(|error| Problem::bad(format!("failed to read snapshot file: {error}")))
    };
    next(&mut state)?;
    let (mut ops, mut catalog, mut agents) = (Vec::new(), Vec::new(), BTreeSet::new());
    while let Some(kind) = state.split_off_first() {
        let record = next(&mut state)?;
        if *kind == KEY {
            let (value, flags) = (record["Value"].as_slice().unwrap_or_default().into(), record["Flags"].as_u64());
            let op = key_op(KeyVerb::Set, record["Key"].as_str().unwrap_or_default())?;
            ops.push(Op::Key(KeyOp { value, flags: flags.unwrap_or(0), ..op }));
        } else if *kind == REGISTRATION && record["PeerName"].as_str().is_none_or(str::is_empty) {
            let node = record["Node"].as_str().unwrap_or_default().to_owned();
            if record["Check"]["CheckID"].as_str() == Some(SERF_CHECK) {
                agents.insert(node.clone());
            }
            catalog.push((node, record));
        }
    }
    for (_, record) in catalog.into_iter().filter(|(node, _)| !agents.contains(node)) {
        ops.extend(shapes::read_registration(Fields::of(unpacked(record))?)?);
    }
    Ok(ops)
}

/// Adds the removal of everything that exists now and that `ops` do not write.
fn with_removals(ops: Vec<Op>, pairs: &[Arc<Pair>], nodes: &[Populated]) -> Vec<Op> {
    let (mut keys, mut catalog) = (BTreeSet::new(), BTreeSet::new());
    for op in &ops {
        match op {
            Op::Key(op) => keys.insert(&*op.key),
            Op::Node { spec, .. } => catalog.insert([&*spec.name, "", ""]),
            Op::Service { node, spec, .. } => catalog.insert([node, &spec.id, ""]),
            Op::Check { node, spec, .. } => catalog.insert([node, "", &spec.id]),
            _ => false,
        };
    }
    let gone = pairs.iter().filter(|pair| pair.holder.is_none() && !keys.contains(&*pair.key));
    let mut all: Vec<_> = gone.map(|pair| Op::Key(KeyOp::new(KeyVerb::DeleteFree, &pair.key))).collect();
    for Populated { node, services, checks } in nodes {
        let node = &*node.spec.name;
        let (services, checks) =
            (services.iter().map(|it| [node, &it.spec.id, ""]), checks.iter().map(|it| [node, "", &it.spec.id]));
        let gone = [[node, "", ""]].into_iter().chain(services).chain(checks).filter(|names| !catalog.contains(names));
        all.extend(gone.map(|[node, service, check]| removal(node.into(), service.into(), check.into())));
    }
    all.extend(ops);
    all
}

/// Fields that are `null` are left out.
fn pack(value: Value) -> Packed {
    match value {
        Value::Null => Packed::Nil,
        Value::Bool(flag) => flag.into(),
        Value::Number(number) => number.as_u64().map_or_else(|| number.as_f64().unwrap_or(0.0).into(), Into::into),
        Value::String(text) => text.into(),
        Value::Array(list) => Packed::Array(list.into_iter().map(pack).collect()),
        Value::Object(map) => Packed::Map(
            map.into_iter().filter(|(_, it)| !it.is_null()).map(|(name, it)| (name.into(), pack(it))).collect(),
        ),
    }
}

fn unpacked(value: Packed) -> Value {
    match value {
        Packed::Boolean(flag) => flag.into(),
        Packed::Integer(number) => number.as_u64().map_or_else(|| number.as_i64().into(), Into::into),
        Packed::F64(number) => number.into(),
        Packed::String(text) => String::from_utf8_lossy(text.as_bytes()).into(),
        Packed::Array(list) => list.into_iter().map(unpacked).collect(),
        Packed::Map(map) => {
            map.into_iter().map(|(name, it)| (name.as_str().unwrap_or_default().to_owned(), unpacked(it))).collect()
        }
        Packed::Nil | Packed::F32(_) | Packed::Binary(_) | Packed::Ext(..) => Value::Null,
    }
}
