//! `/v1/kv` and `/v1/txn`.

use std::sync::Arc;

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::StatusCode;
use serde_json::{Value, json};
use tenure_machine::consul::{
    CatalogVerb, ConsulKey, ConsulOp, ConsulReply, ConsulWrite, KeyOp, KeyVerb, Row, TableIndex,
    Uuid,
};
use tenure_machine::{Kind, NameSet, NamespaceId, Rejection, Revision, RuleErrorCode};
use tenure_runtime::driver::handle::View;
use tenure_runtime::limits::request_budget::RequestBudget;

use crate::api::{self, ConsulError};
use crate::blocking::{QueryResult, prefix_topic, topic};
use crate::call::{Call, HandlerResult, JSON, Payload, TEXT};
use crate::catalog_json;
use crate::fields::Fields;
use crate::render::{JsonWriter, collect};

/// Consul's limits on the size of a value and on the operations in a transaction.
pub(crate) const VALUE_MAX: usize = 512 << 10;
const OPS_MAX: usize = 128;
/// The maximum key length in bytes. Consul itself has no such limit.
const KEY_MAX: usize = 16 << 10;

/// A placeholder for a session id that is not a UUID. It matches no session.
pub(crate) const UNKNOWN_SESSION: Uuid = Uuid { bytes: [0; 16] };

/// What a GET returns.
#[derive(Clone)]
enum ReadMode {
    One,
    Raw,
    Tree,
    /// Only key names, each cut off after this separator.
    Keys(Arc<str>),
    /// The keys under a prefix that have changed after this revision, including deleted keys.
    Changes(u64),
}

/// Reads one key, or the keys with a prefix, in the form that the query parameters select.
pub(crate) async fn get(call: &Call) -> HandlerResult {
    let params = &call.params;
    let mode = if params.has("keys") {
        // Consul also accepts the misspelled name.
        ReadMode::Keys(params.get("separator").or(params.get("seperator")).unwrap_or("").into())
    } else if params.has("recurse") && params.has("changes") {
        ReadMode::Changes(params.number("index")?.unwrap_or(0))
    } else if params.has("recurse") {
        ReadMode::Tree
    } else if params.has("raw") {
        ReadMode::Raw
    } else {
        ReadMode::One
    };

    let is_one = matches!(mode, ReadMode::One | ReadMode::Raw);
    let key = if is_one { call.required_name("key name")? } else { call.name.as_str().into() };
    let mut query =
        call.blocking_query(move |view, budget| read(view, key.clone(), mode.clone(), budget))?;
    query.is_light = is_one;
    call.run_query(query).await
}

/// Collects the keys of a read, and the index at which they last changed.
fn read(
    view: &View<'_>,
    key: Arc<str>,
    mode: ReadMode,
    budget: &mut RequestBudget,
) -> Result<QueryResult, ConsulError> {
    let machine = view.machine;
    let is_one = matches!(mode, ReadMode::One | ReadMode::Raw);

    let mut pairs: Vec<_> = if is_one {
        machine.may_read(
            view.principal,
            NamespaceId::DEFAULT,
            Kind::Keys,
            NameSet::One(key.as_bytes()),
        )?;
        machine.consul_key(&key).into_iter().cloned().collect()
    } else {
        collect(machine.consul_keys(&key), budget, |pair| {
            machine.can_list(view.principal, Kind::Keys, &pair.key)
        })?
    };

    // The index is that of the newest change. Deletions count, because `pairs` includes their
    // tombstones, but the tombstones up to `purged` are gone. If one of them may have been the
    // newest change, or nothing was found, only the current revision is safe. A single key that was
    // found cannot have lost a tombstone.
    let newest = pairs.iter().map(|pair| pair.modified.0).max().unwrap_or(0);
    let purged =
        if is_one && newest > 0 { 0 } else { machine.table_index(TableIndex::REAPED_TOMBSTONES) };
    let index = if newest > 0 && newest >= purged { newest } else { machine.revision().0 };

    // Only a list of the changes after an index shows deleted keys. It needs every tombstone since
    // that index. Index 0 asks for the whole tree instead.
    match mode {
        ReadMode::Changes(after)
            if after > 0 && (after < purged || after > machine.revision().0) =>
        {
            let reason = format!(
                "the changes after index {after} are not known: read the tree again with index=0"
            );
            return Err(ConsulError(StatusCode::GONE, reason));
        }
        ReadMode::Changes(after) if after > 0 => pairs.retain(|pair| pair.modified.0 > after),
        _ => pairs.retain(|pair| !pair.is_deleted),
    }

    let topic = if is_one { topic::<ConsulKey>(&key) } else { prefix_topic::<ConsulKey>(&key) };
    let result =
        QueryResult::new((index, topic), move |budget| render(&pairs, &key, &mode, budget));
    Ok(QueryResult { changed: Some(newest.max(purged)), ..result })
}

/// Renders the keys of a read: as a raw value, a list of names, or a list of whole entries.
fn render(
    pairs: &[Arc<ConsulKey>],
    prefix: &str,
    mode: &ReadMode,
    budget: &mut RequestBudget,
) -> Result<Payload, ConsulError> {
    // No keys means 404, except for a listing of the root or of changes.
    let mut out = match (mode, pairs) {
        (ReadMode::Keys(_), []) if prefix.is_empty() => return Ok(Payload::new(JSON, "[]")),
        (ReadMode::Changes(_), []) => return Ok(Payload::new(JSON, "[]")),
        (_, []) => return Ok(Payload::empty(StatusCode::NOT_FOUND)),
        (ReadMode::Raw, [pair, ..]) => {
            return Ok(Payload::new(TEXT, Bytes::from_owner(pair.value.clone())));
        }
        (ReadMode::Keys(_), _) => JsonWriter::default(),
        _ => {
            let bytes = pairs
                .iter()
                .map(|pair| budget.check_time().map(|()| pair_bytes(pair)))
                .sum::<Result<_, _>>()?;
            JsonWriter::with_capacity(bytes, budget)?
        }
    };

    out.raw("[", budget)?;
    let mut previous = None;
    for pair in pairs {
        let ReadMode::Keys(separator) = mode else {
            out.element(budget)?;
            write_pair(&mut out, pair);
            continue;
        };

        // Cut each name after the first separator below the prefix, like a directory listing. The
        // keys are sorted, so equal names are adjacent.
        budget.check_time()?;
        let name =
            match pair.key[prefix.len()..].find(&**separator).filter(|_| !separator.is_empty()) {
                Some(at) => &pair.key[..prefix.len() + at + separator.len()],
                None => &*pair.key,
            };
        if previous != Some(name) {
            previous = Some(name);
            out.element(budget)?;
            out.string(name);
        }
    }
    out.raw("]", budget)?;
    Ok(out.finish())
}

/// The approximate size of a key's JSON.
fn pair_bytes(pair: &ConsulKey) -> usize {
    128 + pair.key.len() + pair.value.len() / 3 * 4
}

/// Writes a key's JSON by hand, because this is on the hot path of every read.
fn write_pair(out: &mut JsonWriter, pair: &ConsulKey) {
    use std::io::Write as _;
    let ConsulKey { lock_index, flags, created, modified, .. } = pair;
    // Writing to memory cannot fail.
    let _ = write!(out.text, r#"{{"LockIndex":{lock_index},"Key":"#);
    out.string(&pair.key);
    let out = &mut out.text;
    let _ = if pair.value.is_empty() {
        write!(out, r#","Flags":{flags},"Value":null"#)
    } else {
        let value = Base64Display::new(&pair.value, &STANDARD);
        write!(out, r#","Flags":{flags},"Value":"{value}""#)
    };
    if let Some(holder) = pair.holder {
        let _ = write!(out, r#","Session":"{holder}""#);
    }
    let deleted = if pair.is_deleted { r#","Deleted":true"# } else { "" };
    let _ = write!(out, r#","CreateIndex":{created},"ModifyIndex":{modified}{deleted}}}"#);
}

/// Writes a key. A parameter can make that a compare-and-set, or acquire or release the key's lock.
pub(crate) async fn put(call: &Call) -> HandlerResult {
    let params = &call.params;
    let verb = one_of(
        call,
        &[("cas", KeyVerb::Cas), ("acquire", KeyVerb::Lock), ("release", KeyVerb::Unlock)],
    )?;
    let verb = verb.unwrap_or(KeyVerb::Set);

    let ttl_ms = params.duration("ttl")?.map(catalog_json::millis);
    if ttl_ms == Some(0) || (ttl_ms.is_some() && verb == KeyVerb::Lock) {
        return Err(ConsulError::bad_request(
            "Invalid ttl: it must be greater than zero, and a lock ends with its session instead",
        ));
    }

    let op = KeyOp {
        value: call.body[..].into(),
        flags: params.number("flags")?.unwrap_or(0),
        index: Revision(params.number("cas")?.unwrap_or(0)),
        session: match params.get("release") {
            // A malformed id is no error here: it just names a session that does not hold the lock.
            Some(id) => session(id).unwrap_or(Some(UNKNOWN_SESSION)),
            None => session(params.get("acquire").unwrap_or(""))?,
        },
        ttl_ms: ttl_ms.unwrap_or(0),
        ..key_op(verb, &call.name)?
    };
    change(call, op).await
}

pub(crate) async fn delete(call: &Call) -> HandlerResult {
    let verb = one_of(call, &[("recurse", KeyVerb::DeleteTree), ("cas", KeyVerb::DeleteCas)])?;
    let index = Revision(call.params.number("cas")?.unwrap_or(0));
    change(call, KeyOp { index, ..key_op(verb.unwrap_or(KeyVerb::Delete), &call.name)? }).await
}

async fn change(call: &Call, op: KeyOp) -> HandlerResult {
    let is_done = call.write(ConsulOp::Key(op)).await? != ConsulReply::PreconditionFailed;
    call.reply(&json!(is_done))
}

/// Returns the key operation (verb) that the query parameters select. Fails if they name more than
/// one of `verbs`.
fn one_of(call: &Call, verbs: &[(&str, KeyVerb)]) -> Result<Option<KeyVerb>, ConsulError> {
    let mut given = verbs.iter().filter(|(name, _)| call.params.has(name));
    match (given.next(), given.next()) {
        (Some((one, _)), Some((other, _))) => {
            Err(ConsulError::bad_request(format!("Conflicting flags: {one} and {other}")))
        }
        (given, _) => Ok(given.map(|(_, verb)| *verb)),
    }
}

pub(crate) fn key_op(verb: KeyVerb, key: &str) -> Result<KeyOp, ConsulError> {
    match key.len() {
        0 if !verb.is_tree() => Err(ConsulError::bad_request("Missing key name")),
        len if len > KEY_MAX => {
            Err(ConsulError::bad_request(format!("a key can have at most {KEY_MAX} bytes")))
        }
        _ => Ok(KeyOp::new(verb, key)),
    }
}

/// Parses a session id. Clients recognize a lost session by the prefix "invalid session", and then
/// create a new one.
fn session(text: &str) -> Result<Option<Uuid>, ConsulError> {
    let invalid = || ConsulError::internal(format!("invalid session {text:?}: it is not a UUID"));
    (!text.is_empty()).then(|| Uuid::parse(text).ok_or_else(invalid)).transpose()
}

// ---- Transactions ----

/// Runs a transaction on keys and the catalog. One that only reads does not go through the log.
pub(crate) async fn txn(call: &Call) -> HandlerResult {
    let ops = call.decode(read_ops).await?;
    let only_reads = ops.iter().all(ConsulOp::only_reads);
    let consistency = call.consistency()?;

    let ((result, revision), _permit) = if only_reads {
        let ops = Arc::new(ops);
        let read_txn = move |view: &View<'_>, budget: &mut RequestBudget| {
            // `--max-txn-keys` limits the number of rows.
            let rows = view.machine.read_consul_txn(view.principal, &ops);
            budget.charge(rows.as_ref().map_or(0, |rows| rows.capacity() * size_of::<Row>()))?;
            Ok((rows, view.machine.revision().0))
        };
        call.expensive_query(consistency, read_txn).await?
    } else {
        call.api.ensure_attached().await?;
        let reply = api::write(&call.context, ConsulWrite { ops, is_txn: true }).await?;
        let rows = reply.map(|reply| match reply {
            ConsulReply::Done(rows) => rows,
            _ => Vec::new(),
        });
        // The response to a write reports no revision.
        ((rows, 0), None)
    };

    let mut response = match result {
        Ok(rows) => {
            let datacenter = call.api.datacenter.clone();
            let rendered =
                call.render(move |budget| render_results(&rows, &datacenter, budget)).await;
            match rendered {
                Err(ConsulError(_, reason)) if !only_reads => {
                    return Err(ConsulError::internal(format!(
                        "the transaction was committed, but its response cannot be sent: {reason}"
                    )));
                }
                rendered => rendered?,
            }
        }
        // The facts of a conflict have the message of each failed operation, by its index.
        Err(Rejection::Refused(refusal)) if refusal.code == RuleErrorCode::Conflict => {
            let errors = refusal
                .facts
                .iter()
                .map(|(at, message)| json!({"OpIndex": at.parse::<u32>().ok(), "What": message}));
            let mut response =
                call.reply(&json!({"Results": null, "Errors": errors.collect::<Vec<_>>()}))?;
            *response.status_mut() = StatusCode::CONFLICT;
            response
        }
        Err(rejection) => return Err(rejection.into()),
    };

    if only_reads {
        call.add_meta(&mut response, revision, consistency);
    }
    Ok(response)
}

/// Renders the response to a successful transaction, with each row under the name of its kind.
fn render_results(
    rows: &[Row],
    datacenter: &str,
    budget: &mut RequestBudget,
) -> Result<Payload, ConsulError> {
    let bytes = rows.iter().map(|row| if let Row::Key(pair) = row { pair_bytes(pair) } else { 0 });
    let mut out = JsonWriter::with_capacity(bytes.sum(), budget)?;

    out.raw(r#"{"Results":["#, budget)?;
    for row in rows {
        out.element(budget)?;
        match row {
            Row::Key(pair) => {
                out.raw(r#"{"KV":"#, budget)?;
                write_pair(&mut out, pair);
                out.raw("}", budget)?;
            }
            Row::Node(node) => {
                out.row(node, budget, || json!({"Node": catalog_json::node(node, datacenter)}))?
            }
            Row::Service(service) => {
                out.row(service, budget, || json!({"Service": catalog_json::service(service)}))?
            }
            Row::Check(check) => {
                out.row(check, budget, || json!({"Check": catalog_json::check(check)}))?
            }
            Row::Event(_) | Row::Count(_) => out.raw("{}", budget)?,
        }
    }
    out.raw(r#"],"Errors":null}"#, budget)?;
    Ok(out.finish())
}

fn read_ops(body: Value) -> Result<Vec<ConsulOp>, ConsulError> {
    let Value::Array(ops) = body else {
        return Err(ConsulError::bad_request("Failed to parse body: expected a list"));
    };
    if ops.len() > OPS_MAX {
        return Err(ConsulError::too_large(format!(
            "Transaction contains too many operations ({} > {OPS_MAX})",
            ops.len()
        )));
    }
    let ops: Vec<_> =
        ops.into_iter().map(|op| read_op(Fields::of(op)?)).collect::<Result<_, _>>()?;
    ops.iter().try_for_each(catalog_json::check_size).map(|()| ops)
}

/// Parses one operation of a transaction, such as `{"KV": {"Verb": "set", ...}}`.
fn read_op(mut op: Fields) -> Result<ConsulOp, ConsulError> {
    let kind = ["KV", "Node", "Service", "Check"].into_iter().find(|kind| op.has(kind));
    let kind = kind.ok_or_else(|| {
        ConsulError::bad_request("no operation specified: each needs KV, Node, Service or Check")
    })?;
    let mut op = op.object(kind)?;

    // An unknown verb becomes an operation that fails, so that the response has its index.
    let verb = op.text("Verb")?;
    let unknown = || Ok(ConsulOp::Invalid(format!("unknown {kind} verb {verb:?}").into()));
    if kind == "KV" {
        return key_verb(&verb).map_or_else(unknown, |verb| read_key_op(verb, op));
    }

    // A catalog operation repeats its kind: `{"Node": {"Verb": "set", "Node": {...}}}`.
    let mut object = op.object(kind)?;
    let index = Some(Revision(object.number("ModifyIndex")?));
    let verb = match &*verb {
        "get" => CatalogVerb::Get,
        "set" => CatalogVerb::Set(None),
        "cas" => CatalogVerb::Set(index),
        "delete" => CatalogVerb::Delete(None),
        "delete-cas" => CatalogVerb::Delete(index),
        _ => return unknown(),
    };

    Ok(match kind {
        "Node" => ConsulOp::Node { verb, spec: catalog_json::read_node(&mut object, "Meta")? },
        "Service" => {
            let spec =
                catalog_json::read_service(&mut object, catalog_json::ServiceFormat::Catalog)?;
            let needs_name = matches!(verb, CatalogVerb::Set(_));
            if spec.id.is_empty() || (needs_name && spec.name.is_empty()) {
                return Err(ConsulError::bad_request(
                    "Must provide service name (Service.Service)",
                ));
            }
            ConsulOp::Service { verb, node: op.name("Node")?, spec }
        }
        _ => {
            let (spec, result) = catalog_json::read_check(&mut object)?;
            ConsulOp::Check { verb, node: object.name("Node")?, spec, result }
        }
    })
}

fn key_verb(name: &str) -> Option<KeyVerb> {
    Some(match name {
        "set" => KeyVerb::Set,
        "cas" => KeyVerb::Cas,
        "lock" => KeyVerb::Lock,
        "unlock" => KeyVerb::Unlock,
        "delete" => KeyVerb::Delete,
        "delete-cas" => KeyVerb::DeleteCas,
        "delete-tree" => KeyVerb::DeleteTree,
        "get" => KeyVerb::Get,
        "get-or-empty" => KeyVerb::GetOrEmpty,
        "get-tree" => KeyVerb::GetTree,
        "check-session" => KeyVerb::CheckSession,
        "check-index" => KeyVerb::CheckIndex,
        "check-not-exists" => KeyVerb::CheckNotExists,
        _ => return None,
    })
}

/// Parses the fields of a transaction's `KV` operation.
fn read_key_op(verb: KeyVerb, mut op: Fields) -> Result<ConsulOp, ConsulError> {
    let key = op.text("Key")?;
    let value = op.bytes("Value")?;
    if value.len() > VALUE_MAX {
        return Err(ConsulError::too_large(format!(
            "Value for key {key:?} is too large ({} > {VALUE_MAX} bytes)",
            value.len()
        )));
    }

    let flags = op.number("Flags")?;
    let index = Revision(op.number("Index")?);

    // An invalid key or session fails like any other operation, so that the response includes the
    // operation's index.
    let base = if key.is_empty() { Ok(KeyOp::new(verb, "")) } else { key_op(verb, &key) };
    Ok(match (base, session(&op.text("Session")?)) {
        (Ok(base), Ok(session)) => {
            ConsulOp::Key(KeyOp { value: value.into(), flags, index, session, ..base })
        }
        (Err(ConsulError(_, reason)), _) | (_, Err(ConsulError(_, reason))) => {
            ConsulOp::Invalid(reason.into())
        }
    })
}
