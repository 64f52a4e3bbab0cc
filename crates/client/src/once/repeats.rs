//! The changes that a restarted handler would repeat, and after which it therefore must not wait.
//!
//! A change counts unless it is known to be harmless, so a new call is refused by default. All
//! clients agree on that: see `tests/clients/conformance/repeats.json`.

use bytes::Bytes;
use tenure_wire::tenure::v1::txn_op::Op;
use tenure_wire::tenure::v1::{self, TxnOp};
use tenure_wire::{Method as _, Plain as _};

/// These set a given state, belong to a lease, or recognise their own repeat for good.
const HARMLESS: &[&str] = &[
    "Access/Login",
    "Access/Logout",
    "Crashes/Dismiss",
    "Crashes/Report",
    "Idempotency/CancelWait",
    "Idempotency/Complete",
    "Idempotency/Fail",
    "Idempotency/Heartbeat",
    "Idempotency/StepOutcome",
    "Kv/Delete",
    "Kv/Put",
    "Locks/Acquire",
    "Locks/AcquireMany",
    "Locks/CancelWait",
    "Locks/Publish",
    "Locks/Release",
    "Locks/Resize",
    "Pools/Configure",
    "Pools/Create",
    "Pools/Resize",
    "Queues/Ack",
    "Queues/Cancel",
    "Queues/CancelWait",
    "Queues/Configure",
    "Queues/Heartbeat",
    "Queues/Nack",
    "Queues/Patch",
    "Queues/Receive",
    "Queues/Release",
    "Queues/Retire",
    "Queues/Send",
    "Queues/Wait",
    "Reservations/Cancel",
    "Reservations/CancelWait",
    "Reservations/Extend",
    "Schedules/Delete",
    "Schedules/Pause",
    "Schedules/Put",
    "Schedules/Resume",
    "Services/Deregister",
    "Services/Drain",
    "Services/Guard",
    "Services/Heartbeat",
    "Services/Register",
    "Sessions/Create",
    "Sessions/End",
    "Sessions/Renew",
];

/// A change that would repeat, with its description for an error.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Repeat {
    /// Only a key, which can expire during the wait, keeps it from having its effect again.
    Keyed(&'static str),
    Keyless(String),
}

const ONCE: Repeat = Repeat::Keyed("`once`");

/// Passes everything in this request that would repeat to `note`.
pub(crate) fn find_repeats(path: &str, body: &Bytes, note: &mut impl FnMut(Repeat)) {
    // The server refuses a request that cannot be decoded.
    let body = body.clone();
    match path {
        v1::IdempotencyBeginRequest::PATH | v1::IdempotencyOnceRequest::PATH => note(ONCE),
        v1::EnqueueRequest::PATH => {
            in_enqueue(&v1::EnqueueRequest::from_bytes(body).unwrap_or_default(), note);
        }
        v1::ReserveRequest::PATH => {
            in_reserve(&v1::ReserveRequest::from_bytes(body).unwrap_or_default(), note);
        }
        v1::TxnRunRequest::PATH => {
            let txn = v1::TxnRunRequest::from_bytes(body).unwrap_or_default();
            txn.then.iter().chain(&txn.otherwise).for_each(|op| in_operation(op, note));
        }
        _ => {
            let call = path.trim_start_matches("/tenure.v1.");
            if !HARMLESS.contains(&call) {
                note(Repeat::Keyless(format!("the call `{call}`")));
            }
        }
    }
}

fn in_enqueue(enqueue: &v1::EnqueueRequest, note: &mut impl FnMut(Repeat)) {
    if enqueue.jobs.iter().any(|job| !job.key.is_empty()) {
        note(Repeat::Keyed("`enqueue` with a key"));
    } else {
        note(Repeat::Keyless("an `enqueue`".to_owned()));
    }
}

fn in_reserve(reserve: &v1::ReserveRequest, note: &mut impl FnMut(Repeat)) {
    match (reserve.key.is_empty(), reserve.confirm) {
        (false, true) => note(Repeat::Keyed("`take` with a key")),
        (false, false) => note(Repeat::Keyed("`reserve` with a key")),
        (true, true) => note(Repeat::Keyless("a confirmed reservation".to_owned())),
        // A hold only lasts if it is confirmed, which is another call.
        (true, false) => {}
    }
}

fn in_operation(op: &TxnOp, note: &mut impl FnMut(Repeat)) {
    let Some(op) = &op.op else { return };
    match op {
        Op::Txn(txn) => txn.then.iter().chain(&txn.otherwise).for_each(|op| in_operation(op, note)),
        Op::Once(_) | Op::IdempotencyBegin(_) => note(ONCE),
        Op::JobEnqueue(enqueue) => in_enqueue(enqueue, note),
        Op::Reserve(reserve) => in_reserve(reserve, note),

        Op::Range(_)
        | Op::Put(_)
        | Op::Delete(_)
        | Op::SessionCreate(_)
        | Op::SessionEnd(_)
        | Op::LockAcquire(_)
        | Op::LockRelease(_)
        | Op::LockPublish(_)
        | Op::IdempotencyHeartbeat(_)
        | Op::IdempotencyComplete(_)
        | Op::IdempotencyFail(_)
        | Op::PoolCreate(_)
        | Op::PoolResize(_)
        | Op::ReservationCancel(_)
        | Op::ReservationExtend(_)
        | Op::JobReceive(_)
        | Op::JobAck(_)
        | Op::JobNack(_)
        | Op::JobRelease(_)
        | Op::JobHeartbeat(_)
        | Op::JobCancel(_)
        | Op::ServiceRegister(_)
        | Op::ServiceDeregister(_)
        | Op::ServiceHeartbeat(_)
        | Op::ServiceDrain(_)
        | Op::ServiceGuard(_)
        | Op::SchedulePut(_)
        | Op::ScheduleDelete(_)
        | Op::SchedulePause(_)
        | Op::ScheduleResume(_) => {}
        _ => note(Repeat::Keyless("a change in a transaction".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, Value};

    use super::*;

    /// These only read, although their requests are too large for a `GET`.
    const READS: [&str; 6] = [":get", ":range", ":sales", ":watch", ":poll", "/v1/watch"];

    fn descriptors() -> DescriptorPool {
        DescriptorPool::decode(tenure_wire::DESCRIPTORS).unwrap()
    }

    /// Every change of the API, by its HTTP path.
    fn changes() -> BTreeMap<String, MethodDescriptor> {
        let pool = descriptors();
        let http = pool.get_extension_by_name("google.api.http").unwrap();
        let services = pool.services().filter(|service| service.package_name() == "tenure.v1");
        let methods = services.flat_map(|service| service.methods().collect::<Vec<_>>());

        let with_paths = methods.filter_map(|method| {
            let options = method.options();
            let rule = options.get_extension(&http);
            let path = rule.as_message()?.get_field_by_name("post")?.as_str()?.to_owned();
            let is_change = !path.is_empty() && !READS.iter().any(|read| path.ends_with(read));
            is_change.then_some((path, method))
        });
        with_paths.collect()
    }

    fn shared_table() -> BTreeMap<String, String> {
        let file =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/clients/conformance/repeats.json");
        let lists: BTreeMap<String, Vec<String>> =
            serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
        let rows = lists
            .into_iter()
            .flat_map(|(class, paths)| paths.into_iter().map(move |path| (path, class.clone())));
        rows.collect()
    }

    fn would_repeat(path: &str, body: Vec<u8>) -> bool {
        let mut repeats = Vec::new();
        find_repeats(path, &body.into(), &mut |repeat| repeats.push(repeat));
        !repeats.is_empty()
    }

    #[test]
    fn the_shared_table_has_every_change_of_the_api() {
        assert_eq!(Vec::from_iter(shared_table().keys()), Vec::from_iter(changes().keys()));
    }

    #[test]
    fn every_change_counts_as_in_the_shared_table_alone_and_in_a_transaction() {
        let operation = descriptors().get_message_by_name("tenure.v1.TxnOp").unwrap();
        let table = shared_table();

        for (path, method) in changes().iter().filter(|(path, _)| table[*path] != "by_arguments") {
            let repeats = table[path] == "repeats";
            let call = format!("/{}/{}", method.parent_service().full_name(), method.name());
            assert_eq!(would_repeat(&call, Vec::new()), repeats, "{path}");

            let request = method.input().full_name().to_owned();
            let has_request = |field: &prost_reflect::FieldDescriptor| {
                field.kind().as_message().is_some_and(|kind| kind.full_name() == request)
            };
            let Some(field) = operation.fields().find(has_request) else { continue };
            let mut op = DynamicMessage::new(operation.clone());
            op.set_field(&field, Value::default_value(&field.kind()));

            let then = vec![op.transcode_to().unwrap()];
            let txn = v1::TxnRunRequest { then, ..Default::default() };
            assert_eq!(would_repeat(v1::TxnRunRequest::PATH, txn.to_bytes()), repeats, "{path}");
        }
    }

    #[test]
    fn only_a_hold_without_a_key_is_harmless() {
        for (key, confirm) in [("", false), ("", true), ("ada", false), ("ada", true)] {
            let reserve = v1::ReserveRequest { key: key.into(), confirm, ..Default::default() };
            let repeats = would_repeat(v1::ReserveRequest::PATH, reserve.to_bytes());
            assert_eq!(repeats, confirm || !key.is_empty(), "{reserve:?}");
        }
    }
}
