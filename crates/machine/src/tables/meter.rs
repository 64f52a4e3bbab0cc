//! The meter of a commit: how much work it has done so far, and how much it may do.
//!
//! Work is counted in logical bytes: the encoded size of what is written or copied, plus a fixed
//! charge for each operation. It never depends on allocations, `size_of`, time, or whether a caller
//! waits at this member, so all members and builds refuse the same transactions. The charges are
//! therefore rules: changing one needs a new cluster version.
//!
//! `Commit` charges every write, undo record and event. A rule only charges what it scans or copies
//! without writing it. `rules/budget.rs` sets the limit.

use std::cell::Cell;

use crate::entry::coded::encoded;
use crate::tables::schema::{Job, Object, RecordState, Stored as _};

/// The work of one change of a table with its undo record, in logical bytes.
pub(crate) const OPERATION_BYTES: u64 = 256;
/// The charge for examining one entry of a table.
const READ_BYTES: u64 = 64;

pub(crate) struct Meter {
    /// A `Cell`, because rules also charge while they borrow the state.
    spent: Cell<u64>,
    /// In logical bytes.
    pub(crate) limit: u64,
}

impl Meter {
    pub(crate) fn unlimited() -> Self {
        Self { spent: Cell::new(0), limit: u64::MAX }
    }

    /// Charges one operation that writes or copies `bytes`.
    pub(crate) fn charge(&self, bytes: usize) {
        self.add(OPERATION_BYTES + bytes as u64);
    }

    /// Charges the fixed cost of one operation, without any bytes.
    pub(crate) fn charge_operation(&self) {
        self.charge(0);
    }

    /// Charges for examining `count` entries.
    pub(crate) fn charge_reads(&self, count: u64) {
        self.add(count.saturating_mul(READ_BYTES));
    }

    /// Charges a read for each item, and ends early once the transaction will be rolled back.
    pub(crate) fn scan<I: Iterator>(&self, items: I) -> impl Iterator<Item = I::Item> {
        items.take_while(|_| {
            self.charge_reads(1);
            !self.is_exceeded()
        })
    }

    fn add(&self, bytes: u64) {
        self.spent.set(self.spent.get().saturating_add(bytes));
    }

    pub(crate) fn spent(&self) -> u64 {
        self.spent.get()
    }

    /// Whether the transaction will be rolled back. A loop may then stop wherever it is.
    pub(crate) fn is_exceeded(&self) -> bool {
        self.spent() > self.limit
    }
}

/// The size of an object that is equal in all builds: its encoding, plus a charge for each item of
/// a list, because copying many short strings costs far more than their bytes.
pub(crate) fn logical_bytes(object: &Object) -> usize {
    let items = match object {
        Object::Instance(it) => it.spec.tags.len() + 2 * it.spec.meta.len(),
        Object::Service(it) => it.drained.len(),
        Object::CatalogNode(it) => it.checks.len(),
        Object::CatalogService(it) => it.spec.tags.len() + 2 * it.spec.meta.len() + it.checks.len(),
        Object::CatalogCheck(it) => it.service_tags.len(),
        Object::ConsulSession(it) => it.checks.len(),
        _ => 0,
    };
    encoded(object).len() + 32 * items
}

/// The logical bytes that replacing `old` with `new` writes. Versions of an object share their
/// payload, so it only counts if it has changed.
pub(crate) fn written_bytes(old: Option<&Object>, new: &Object) -> usize {
    let before = old.map_or(&[][..], payload);
    let after = payload(new);
    // Comparing the addresses only saves time: the result depends on the contents alone.
    let is_kept = std::ptr::eq(before, after) || before == after;
    let payload_bytes = if is_kept { 0 } else { after.len() };

    // The numbers are flat charges for each ACL entry and each slot.
    let other_bytes = match new {
        Object::Znode(node) => {
            node.acl.iter().map(|entry| 32 + entry.scheme.len() + entry.id.len()).sum()
        }
        Object::ConsulKey(pair) => pair.key.len(),
        Object::Job(job) => written_job_bytes(old.and_then(Job::of), job),
        Object::IdempotencyRecord(record) => record.note.len() + record.fingerprint.len(),
        Object::RecordFile(file) => 64 * file.slots.len(),
        other => logical_bytes(other),
    };
    payload_bytes + other_bytes
}

/// The bytes that a change of a job writes, without its payload. The values that were sent to it
/// are shared with its old version, so only a new one counts.
fn written_job_bytes(old: Option<&Job>, new: &Job) -> usize {
    let mut bare = Job { payload: Default::default(), ..new.clone() };
    for wait in bare.waits_mut() {
        wait.value = None;
    }

    let new_value_bytes = new.value_bytes().saturating_sub(old.map_or(0, Job::value_bytes));
    encoded(&bare).len() + new_value_bytes
}

fn payload(object: &Object) -> &[u8] {
    match object {
        Object::Znode(node) => node.data.as_deref().unwrap_or_default(),
        Object::ConsulKey(pair) => &pair.value,
        Object::Job(job) => &job.payload,
        Object::IdempotencyRecord(record) => match &record.state {
            RecordState::Done(done) => &done.result,
            RecordState::Open(_) => &[],
        },
        _ => &[],
    }
}
