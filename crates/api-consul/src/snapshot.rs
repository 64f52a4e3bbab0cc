//! `/v1/snapshot`: saves and restores keys and external nodes in Consul's file format, so that each
//! of Consul and Tenure can restore the other's snapshots.
//!
//! The file is a compressed tar archive. Its `state.bin` has a header, and then records: each is a
//! byte for its kind and a MessagePack value.
//!
//! A restore is a series of ordinary writes. So the index moves forward, blocking queries are
//! woken, and a restore that fails midway can be repeated. The index also moves beyond that of the
//! file, because lock holders use it as a fencing token. A restore never restores a session or a
//! lock. It leaves a locked key alone, because the old value may name an earlier holder.
//!
//! A file is decompressed and decoded as a stream, within the request's budget. Before a new file
//! is sent, it is read back in the same way. So a member never writes a file that it would refuse.

use std::collections::BTreeSet;
use std::io::{self, BufReader, Read, Write as _};
use std::sync::Arc;
use std::time::Duration;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use http::StatusCode;
use rmpv::Value as Packed;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tenure_machine::consul::{
    CatalogCheck, CatalogNode, ConsulKey, ConsulOp, ConsulWrite, KeyOp, KeyVerb, SERF_CHECK,
};
use tenure_machine::{Kind, Machine, NameSet, NamespaceId, NodeEntry, Revision};
use tenure_runtime::Consistency;
use tenure_runtime::driver::handle::View;
use tenure_runtime::limits::offload::drop_in_background;
use tenure_runtime::limits::request_budget::RequestBudget;

use crate::SNAPSHOT_MAX;
use crate::api::ConsulError;
use crate::call::{Call, HandlerResult, Payload};
use crate::catalog::{charge_entry, removal};
use crate::catalog_json;
use crate::fields::{Fields, duration};
use crate::kv::key_op;
use crate::render::{collect, with_row};

/// The size limit of a snapshot file after decompression.
const STATE_MAX: u64 = 512 << 20;
/// The record types in `state.bin`.
const REGISTRATION: u8 = 0;
const KEY: u8 = 2;
/// Marks the records that Tenure writes. Without it, a node with the check `serfHealth` is taken
/// for the node of an agent. Consul ignores the field.
const EXTERNAL: &str = "TenureExternal";
/// The size limit of each write during a restore, unless it has only one operation.
const BATCH_BYTES: usize = 256 << 10;
/// The decoder counts two levels for each list or map.
const DEPTH_MAX: usize = 2 * (catalog_json::DEPTH_MAX + 16);
/// The memory for one decoded MessagePack value and for its JSON form, without its text.
const VALUE_BYTES: usize = 384;
/// The memory for an operation and its entry in a set, without its contents.
const OP_BYTES: usize = size_of::<ConsulOp>() + 96;
/// An uploaded file is charged in steps of this size.
const UPLOAD_STEP: usize = 256 << 10;

/// How far the index moves beyond that of another Consul, which may not have stopped yet.
const INDEX_HEADROOM: u64 = 1_000_000;

/// What a snapshot covers: the live keys, and the external nodes (nodes without an agent).
struct Contents {
    pairs: Vec<Arc<ConsulKey>>,
    nodes: Vec<NodeEntry>,
}

fn contents(machine: &Machine, budget: &mut RequestBudget) -> Result<Contents, ConsulError> {
    let mut nodes = Vec::new();
    for node in
        collect(machine.consul_objects::<CatalogNode>(), budget, |node| node.agent.is_none())?
    {
        let entry = machine.stored_node_entry(&node);
        charge_entry(&entry.services, &entry.checks, budget)?;
        nodes.push(entry);
    }
    Ok(Contents {
        pairs: collect(machine.consul_keys(""), budget, |pair| !pair.is_deleted)?,
        nodes,
    })
}

// ---- Saving ----

/// Responds with a snapshot file in Consul's format.
pub(crate) async fn save(call: &Call) -> HandlerResult {
    let read = |View { machine, principal, .. }: &View<'_>, budget: &mut RequestBudget| {
        machine.may_read(*principal, NamespaceId::DEFAULT, Kind::Backups, NameSet::Prefix(b""))?;
        Ok((contents(machine, budget)?, machine.revision().0, machine.position().term.0))
    };
    let consistency = call.consistency()?;
    let datacenter = call.api.datacenter.clone();
    let ((contents, index, term), _permit) = call.expensive_query(consistency, read).await?;

    let write =
        move |budget: &mut RequestBudget| write_file(&contents, &datacenter, (index, term), budget);
    let (file, _) =
        call.context.compute_bulk(write).await.map_err(|ConsulError(status, reason)| {
            ConsulError(
                status,
                format!(
                    "the snapshot was not written (`tenure backup save` has no \
            such limit): {reason}"
                ),
            )
        })?;

    let mut response = call.respond(Payload::new("application/x-gzip", file));
    call.add_meta(&mut response, index, consistency);
    Ok(response)
}

/// Builds a snapshot file, and checks that a restore accepts it.
fn write_file(
    contents: &Contents,
    datacenter: &str,
    (index, term): (u64, u64),
    budget: &mut RequestBudget,
) -> Result<Vec<u8>, ConsulError> {
    let state = encode_state(contents, datacenter, index, budget)?;
    let file = archive(&state, index, term, budget).map_err(ConsulError::internal)?;
    budget.release(state.len());
    drop(state);
    if file.len() > SNAPSHOT_MAX {
        return Err(ConsulError::too_large(format!(
            "the file would have more than {SNAPSHOT_MAX} bytes"
        )));
    }
    budget.charge(UPLOAD_STEP)?;
    read_file(&file, budget)?;
    Ok(file)
}

/// Encodes `state.bin`: a header with the index, then the catalog, then the keys.
fn encode_state(
    Contents { pairs, nodes }: &Contents,
    datacenter: &str,
    index: u64,
    budget: &mut RequestBudget,
) -> Result<Vec<u8>, ConsulError> {
    let mut state = Vec::new();
    let mut add =
        |kind: Option<u8>, record: Packed, budget: &mut RequestBudget| -> Result<(), ConsulError> {
            let before = state.len();
            state.extend(kind);
            rmpv::encode::write_value(&mut state, &record).map_err(ConsulError::internal)?;
            if state.len() as u64 > STATE_MAX {
                return Err(too_large_state());
            }
            Ok(budget.charge(state.len() - before)?)
        };
    add(None, json_to_msgpack(json!({"LastIndex": index})), budget)?;

    // Each node, service and check is a separate registration, which repeats the node's fields.
    for NodeEntry { node, services, checks } in nodes {
        let record = |field: &str, part: Value| {
            let mut record = catalog_json::node(node, datacenter);
            record["NodeMeta"] = record["Meta"].take();
            record[EXTERNAL] = true.into();
            record[field] = part;
            json_to_msgpack(record)
        };
        with_row(node, budget, |budget| {
            add(Some(REGISTRATION), record("Service", Value::Null), budget)
        })?;

        // The checks of the node come first, because adding one rewrites all services of the node.
        let (of_node, of_services): (Vec<_>, Vec<_>) =
            checks.iter().partition(|check| check.spec.service.is_empty());
        for check in of_node {
            let part = || record("Check", check_record(check));
            with_row((node, check), budget, |budget| add(Some(REGISTRATION), part(), budget))?;
        }
        for service in services {
            let part = || record("Service", catalog_json::service(service));
            with_row((node, service), budget, |budget| add(Some(REGISTRATION), part(), budget))?;
        }
        for check in of_services {
            let part = || record("Check", check_record(check));
            with_row((node, check), budget, |budget| add(Some(REGISTRATION), part(), budget))?;
        }
    }

    for pair in pairs {
        add(Some(KEY), key_record(pair), budget)?;
    }
    Ok(state)
}

fn key_record(pair: &ConsulKey) -> Packed {
    Packed::Map(vec![
        ("Key".into(), Packed::from(&*pair.key)),
        ("Value".into(), Packed::from(&pair.value[..])),
        ("Flags".into(), pair.flags.into()),
        ("CreateIndex".into(), pair.created.0.into()),
        ("ModifyIndex".into(), pair.modified.0.into()),
    ])
}

/// A check as a snapshot has it: with durations in nanoseconds.
fn check_record(check: &CatalogCheck) -> Value {
    let mut rendered = catalog_json::check_with_secrets(check);
    for name in catalog_json::DEFINITION_DURATIONS {
        let given =
            rendered["Definition"][name].as_str().and_then(|text| duration(name, text).ok());
        rendered["Definition"][name] = json!(given.map_or(0, |given| given.as_nanos() as u64));
    }
    rendered
}

/// Packs the state into a gzipped tar archive, with the metadata and checksums that Consul expects.
fn archive(state: &[u8], index: u64, term: u64, budget: &mut RequestBudget) -> io::Result<Vec<u8>> {
    let meta = json!({
        "Version": 1,
        "ID": format!("{term}-{index}"),
        "Index": index,
        "Term": term,
        "Size": state.len(),
    });
    let meta = meta.to_string();
    let files = [("meta.json", meta.as_bytes()), ("state.bin", state)];
    let sums: String = files
        .iter()
        .map(|(name, bytes)| sum_line(name, Sha256::new_with_prefix(bytes)) + "\n")
        .collect();

    let mut file = Vec::new();
    let mut archive = tar::Builder::new(GzEncoder::new(
        Charged { inner: &mut file, budget },
        Compression::fast(),
    ));
    for (name, bytes) in files.into_iter().chain([("SHA256SUMS", sums.as_bytes())]) {
        let mut header = tar::Header::new_ustar();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o600);
        archive.append_data(&mut header, name, bytes)?;
    }
    archive.into_inner()?.finish()?.flush()?;
    Ok(file)
}

fn sum_line(name: &str, digest: Sha256) -> String {
    format!("{}  {name}", hex::encode(digest.finalize()))
}

fn too_large_state() -> ConsulError {
    ConsulError::too_large(format!(
        "a snapshot can have at most {STATE_MAX} bytes after decompression"
    ))
}

/// Charges a budget for what is written, or for what is decoded from the bytes that are read.
struct Charged<'a, T> {
    inner: T,
    budget: &'a mut RequestBudget,
}

impl<W: io::Write> io::Write for Charged<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.budget.charge(bytes.len()).map_err(io::Error::other)?;
        self.inner.write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<R: Read> Read for Charged<'_, R> {
    /// The decoder reads at least once for each value, and allocates only for what it has read.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.inner.read(buffer)?;
        self.budget.charge(VALUE_BYTES + 4 * len).map_err(io::Error::other)?;
        Ok(len)
    }
}

/// Computes the checksum of what is read.
struct Hashed<R>(R, Sha256);

impl<R: Read> Read for Hashed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.0.read(buffer)?;
        self.1.update(&buffer[..len]);
        Ok(len)
    }
}

// ---- Restoring ----

/// Replaces the keys and external nodes with those of a snapshot file, through ordinary writes.
pub(crate) async fn restore(call: &Call) -> HandlerResult {
    let read = |view: &View<'_>, budget: &mut RequestBudget| {
        view.machine.require_root(view.principal)?;
        Ok((contents(view.machine, budget)?, view.machine.revision()))
    };
    let ((current, revision), _current_permit) =
        call.expensive_query(Consistency::Linearizable, read).await?;

    // Plan to remove what the file lacks, and then to write what it has.
    let file = call.body.clone();
    let plan = move |budget: &mut RequestBudget| {
        let (index, ops) = read_file(&file, budget)?;
        Ok::<_, ConsulError>((index, [removals(&ops, &current, budget)?, ops]))
    };
    let ((index, plan), _permit) = call.context.compute_bulk(plan).await?;

    // Lock holders use the index as a fencing token, so it must not fall behind the file's. A
    // snapshot of this cluster needs no jump.
    if index > revision.0 {
        raise_index(call, index).await?;
    }

    for ops in &plan {
        write_in_batches(call, ops).await.map_err(|ConsulError(status, reason)| {
            ConsulError(status, format!("the restore is incomplete, so repeat it: {reason}"))
        })?;
    }
    drop_in_background(plan);
    Ok(call.respond(Payload::empty(StatusCode::OK)))
}

/// Continues after `Index`, the newest index of a Consul whose clients move here.
pub(crate) async fn continue_index(call: &Call) -> HandlerResult {
    match call.fields().await?.number("Index")? {
        0 => return Err(ConsulError::bad_request("Index must be greater than zero")),
        index => raise_index(call, index).await?,
    }
    call.reply(&Value::Bool(true))
}

async fn raise_index(call: &Call, index: u64) -> Result<(), ConsulError> {
    let op = ConsulOp::RaiseIndex(Revision(index.saturating_add(INDEX_HEADROOM)));
    call.write_all(ConsulWrite::of(op)).await.map(drop)
}

/// Writes operations in order. A batch that is too large for one commit is halved. A
/// rate-limited batch is repeated.
async fn write_in_batches(call: &Call, mut ops: &[ConsulOp]) -> Result<(), ConsulError> {
    const PAUSE: Duration = Duration::from_millis(200);
    const PAUSES_MAX: u32 = 150;

    let mut count_max = usize::MAX;
    let mut pauses = 0;
    while !ops.is_empty() {
        // Take the operations that fit, but at least one.
        let mut bytes = 0;
        let mut count = 0;
        for op in ops.iter().take(count_max) {
            bytes += op.weight();
            if bytes > BATCH_BYTES {
                break;
            }
            count += 1;
        }
        let (batch, rest) = ops.split_at(count.max(1));

        match call.write_all(ConsulWrite { ops: batch.to_vec(), is_txn: false }).await {
            Ok(_) => {
                ops = rest;
                pauses = 0;
                // Let a halved limit grow back by a quarter.
                count_max = count_max.saturating_add(count_max.div_ceil(4));
            }
            Err(ConsulError(StatusCode::TOO_MANY_REQUESTS, _)) if pauses < PAUSES_MAX => {
                pauses += 1;
                tokio::time::sleep(PAUSE).await;
            }
            Err(ConsulError(StatusCode::PAYLOAD_TOO_LARGE, _)) if batch.len() > 1 => {
                count_max = batch.len() / 2
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns the index of a snapshot file, and operations that write its keys and external nodes.
/// Verifies its checksum.
fn read_file(file: &[u8], budget: &mut RequestBudget) -> Result<(u64, Vec<ConsulOp>), ConsulError> {
    let mut unpacked = GzDecoder::new(file).take(STATE_MAX);
    let ops = read_archive(&mut unpacked, budget);
    if unpacked.limit() == 0 { Err(too_large_state()) } else { ops }
}

/// Reads the index and operations from a snapshot's tar archive, and verifies their checksum.
fn read_archive(
    unpacked: &mut impl Read,
    budget: &mut RequestBudget,
) -> Result<(u64, Vec<ConsulOp>), ConsulError> {
    let mut state = None;
    let mut sums = Vec::new();

    // Raw entries, because the library would read an extension header of any size into memory.
    for entry in tar::Archive::new(&mut *unpacked).entries().map_err(unreadable)?.raw(true) {
        let entry = entry.map_err(unreadable)?;
        let name = entry.path_bytes().into_owned();
        if name == b"state.bin" && state.is_none() {
            let mut reader = BufReader::new(Hashed(entry, Sha256::new()));
            let ops = read_state(&mut reader, budget)?;
            let Hashed(_, hasher) = reader.into_inner();
            state = Some((ops, sum_line("state.bin", hasher)));
        } else if name == b"SHA256SUMS" && sums.is_empty() {
            entry.take(4 << 10).read_to_end(&mut sums).map_err(unreadable)?;
        }
    }

    // The end of the stream has a checksum too.
    io::copy(unpacked, &mut io::sink()).map_err(unreadable)?;
    let (ops, expected) = state.ok_or_else(|| unreadable("it is not a snapshot of Consul"))?;
    let is_intact = String::from_utf8_lossy(&sums).lines().any(|line| line == expected);
    if is_intact { Ok(ops) } else { Err(unreadable("its checksum is wrong")) }
}

fn unreadable(reason: impl std::fmt::Display) -> ConsulError {
    ConsulError::bad_request(format!("failed to read snapshot file: {reason}"))
}

/// Reads `state.bin`. Returns the snapshot's index, and the operations that restore its keys and
/// its external nodes, which are the nodes without an agent.
pub(crate) fn read_state(
    state: &mut impl io::BufRead,
    budget: &mut RequestBudget,
) -> Result<(u64, Vec<ConsulOp>), ConsulError> {
    let mut index = 0;
    let mut ops = Vec::new();
    let mut catalog = Vec::new();
    let mut agents = BTreeSet::new();

    // A byte for its kind precedes each record, except the header. Other kinds than keys and local
    // registrations are skipped.
    let mut kind = None;
    loop {
        // A decoded record is charged to the budget until it has been converted.
        let before = budget.bytes();
        let record = rmpv::decode::read_value_with_max_depth(
            &mut Charged { inner: &mut *state, budget },
            DEPTH_MAX,
        );
        let record = record.map_err(unreadable)?;
        let decoded_bytes = budget.bytes() - before;

        if kind.is_none() {
            index = record["LastIndex"].as_u64().unwrap_or(0);
        } else if kind == Some(KEY) {
            let value = record["Value"].as_slice().unwrap_or_default().into();
            let flags = record["Flags"].as_u64().unwrap_or(0);
            let op = key_op(KeyVerb::SetFree, record["Key"].as_str().unwrap_or_default())?;
            let op = ConsulOp::Key(KeyOp { value, flags, ..op });
            budget.charge(OP_BYTES + op.weight())?;
            ops.push(op);
        } else if kind == Some(REGISTRATION)
            && record["PeerName"].as_str().is_none_or(str::is_empty)
        {
            let node = record["Node"].as_str().unwrap_or_default().to_owned();
            // The liveness check reveals an agent, unless Tenure has marked the node as external.
            let has_agent = record["Check"]["CheckID"].as_str() == Some(SERF_CHECK)
                && record[EXTERNAL].is_nil();
            if has_agent {
                agents.insert(node.clone());
            }

            // An error only counts if the node turns out to have no agent.
            let parsed =
                Fields::of(msgpack_to_json(record)).and_then(catalog_json::read_registration);
            let bytes = match &parsed {
                Ok(ops) => ops.iter().map(catalog_op_bytes).sum(),
                Err(ConsulError(_, reason)) => reason.len(),
            };
            budget.charge(2 * (OP_BYTES + node.len()) + bytes)?;
            catalog.push((node, parsed));
        }
        budget.release(decoded_bytes);

        let Some(next) = state.fill_buf().map_err(unreadable)?.first() else { break };
        kind = Some(*next);
        state.consume(1);
    }

    // Only external nodes are restored. An agent registers its own node.
    for (_, parsed) in catalog.into_iter().filter(|(node, _)| !agents.contains(node)) {
        ops.extend(parsed?);
    }
    Ok((index, ops))
}

fn catalog_op_bytes(op: &ConsulOp) -> usize {
    let texts = if let ConsulOp::Service { spec, .. } = op {
        spec.tags.len() + 2 * spec.meta.len()
    } else {
        0
    };
    2 * OP_BYTES + op.weight() + 32 * texts
}

/// The operations that delete the current keys and catalog entries that `ops` do not write. Locked
/// keys are kept.
fn removals(
    ops: &[ConsulOp],
    current: &Contents,
    budget: &mut RequestBudget,
) -> Result<Vec<ConsulOp>, ConsulError> {
    // Note what `ops` write. A catalog entry is named by `[node, service, check]`.
    let mut keys = BTreeSet::new();
    let mut catalog = BTreeSet::new();
    for op in ops {
        match op {
            ConsulOp::Key(op) => keys.insert(&*op.key),
            ConsulOp::Node { spec, .. } => catalog.insert([&*spec.name, "", ""]),
            ConsulOp::Service { node, spec, .. } => catalog.insert([node, &spec.id, ""]),
            ConsulOp::Check { node, spec, .. } => catalog.insert([node, "", &spec.id]),
            _ => false,
        };
    }

    let of_keys =
        current.pairs.iter().filter(|pair| pair.holder.is_none() && !keys.contains(&*pair.key));
    let of_keys = of_keys.map(|pair| ConsulOp::Key(KeyOp::new(KeyVerb::DeleteFree, &pair.key)));

    let entries = current.nodes.iter().flat_map(|NodeEntry { node, services, checks }| {
        let node = &*node.spec.name;
        let services = services.iter().map(move |service| [node, &*service.spec.id, ""]);
        let checks = checks.iter().map(move |check| [node, "", &*check.spec.id]);
        // The node comes last, so that its removal is a small commit.
        services.chain(checks).chain([[node, "", ""]])
    });
    let of_catalog = entries.filter(|names| !catalog.contains(names));
    let of_catalog =
        of_catalog.map(|[node, service, check]| removal(node.into(), service.into(), check.into()));

    let mut removals = Vec::new();
    for op in of_keys.chain(of_catalog) {
        budget.charge(OP_BYTES + op.weight())?;
        removals.push(op);
    }
    Ok(removals)
}

/// Converts JSON to MessagePack, omitting `null` fields.
fn json_to_msgpack(value: Value) -> Packed {
    match value {
        Value::Null => Packed::Nil,
        Value::Bool(flag) => flag.into(),
        Value::Number(number) => {
            let whole =
                number.as_u64().map(Packed::from).or_else(|| number.as_i64().map(Packed::from));
            whole.unwrap_or_else(|| number.as_f64().unwrap_or(0.0).into())
        }
        Value::String(text) => text.into(),
        Value::Array(list) => Packed::Array(list.into_iter().map(json_to_msgpack).collect()),
        Value::Object(map) => Packed::Map(
            map.into_iter()
                .filter(|(_, value)| !value.is_null())
                .map(|(name, it)| (name.into(), json_to_msgpack(it)))
                .collect(),
        ),
    }
}

fn msgpack_to_json(value: Packed) -> Value {
    match value {
        Packed::Boolean(flag) => flag.into(),
        Packed::Integer(number) => {
            number.as_u64().map_or_else(|| number.as_i64().into(), Into::into)
        }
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

#[cfg(test)]
mod tests {
    use tenure_runtime::limits::request_budget::LimitExceeded;

    use super::*;
    use crate::render::tests::budget_of;

    #[test]
    fn a_small_file_that_decodes_to_many_values_is_stopped_early() {
        // An array of a million nils.
        let state = [&[0xdd, 0, 0x10, 0, 0][..], &vec![0xc0; 1 << 20]].concat();
        let file = archive(&state, 1, 1, &mut budget_of(1 << 20)).unwrap();
        let mut budget = budget_of(8 << 20);
        assert!(file.len() < 64 << 10 && read_file(&file, &mut budget).is_err());
        assert!(matches!(budget.exceeded(), Some(LimitExceeded::Memory(_))));
    }

    #[test]
    fn a_file_is_only_written_if_the_same_budget_suffices_to_read_it() {
        let pair = |number| {
            Arc::new(ConsulKey { key: format!("k{number}").into(), ..ConsulKey::default() })
        };
        let write = |count| {
            let contents = Contents { pairs: (0..count).map(pair).collect(), nodes: Vec::new() };
            assert!(encode_state(&contents, "dc1", 1, &mut budget_of(512 << 10)).is_ok());
            write_file(&contents, "dc1", (1, 1), &mut budget_of(1 << 20))
        };
        assert_eq!(read_file(&write(500).unwrap(), &mut budget_of(1 << 20)).unwrap().1.len(), 500);
        assert!(write(5_000).is_err());
    }
}
