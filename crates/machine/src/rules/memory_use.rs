//! What uses the memory, for metrics, alarms and errors.

use std::cmp::Reverse;

use crate::entry::command::Limit;
use crate::entry::consul::{
    CatalogCheck, CatalogNode, CatalogService, ConsulKey, ConsulSession, Event, LockDelay,
};
use crate::entry::tree::Znode;
use crate::state::Machine;
use crate::tables::memory::format_size;
use crate::tables::schema::{
    AccessMode, IdempotencyRecord, Job, LockEvents, Queue, RecordFile, RecordTombstone, RowChange,
    Stored, TenantRate,
};

const CONSUL_KINDS: [u8; 7] = [
    ConsulKey::KIND,
    ConsulSession::KIND,
    LockDelay::KIND,
    CatalogNode::KIND,
    CatalogService::KIND,
    CatalogCheck::KIND,
    Event::KIND,
];

impl Machine {
    /// The accounted bytes by the kind of data, with the labels of the metric. They add up to
    /// `Memory::used`.
    pub fn memory_by_kind(&self) -> [(&'static str, u64); 10] {
        let memory = self.memory();
        let objects = |kinds: &[u8]| self.objects.bytes_of_kinds(kinds);
        let record_kinds =
            [IdempotencyRecord::KIND, RecordFile::KIND, RecordTombstone::KIND, RowChange::KIND];
        let job_kinds = [Job::KIND, Queue::KIND, TenantRate::KIND];

        let mut kinds = [
            ("keys", memory.records),
            ("history", memory.history),
            ("records", objects(&record_kinds)),
            ("jobs", objects(&job_kinds) + self.objects.indexes.jobs.bytes.total()),
            ("sessions", self.sessions.bytes.total()),
            ("locks", objects(&[LockEvents::KIND]) + self.locks.bytes().total()),
            ("requests", self.requests.bytes.total() + self.waits.bytes.total()),
            ("znodes", objects(&[Znode::KIND])),
            ("consul", objects(&CONSUL_KINDS)),
            ("other", 0),
        ];

        let [named @ .., (_, other)] = &mut kinds;
        *other = memory.used - named.iter().map(|(_, bytes)| bytes).sum::<u64>();
        kinds
    }

    /// Names the largest kinds of data, for an alarm. Also names the largest namespace, unless
    /// access control may hide it from the reader.
    pub fn largest_memory_use(&self) -> String {
        let kinds = largest(self.memory_by_kind().into());
        let namespaces =
            self.namespaces().iter().map(|(id, (name, _))| (self.usage(*id).bytes, name));
        let is_named =
            |bytes: u64| self.access_mode() == AccessMode::Off && bytes > self.memory().used / 4;
        match namespaces.max().filter(|(bytes, _)| is_named(*bytes)) {
            Some((bytes, name)) => {
                format!("{kinds}, with {} in namespace `{name}`", format_size(bytes))
            }
            None => kinds,
        }
    }

    /// Names the largest kinds of data, for an error. Leaves out history, which differs between
    /// members.
    pub(super) fn largest_lasting_use(&self) -> String {
        largest(
            self.memory_by_kind().into_iter().filter(|(label, _)| *label != "history").collect(),
        )
    }

    /// The limit of remembered request ids, if it has been reached.
    pub fn request_ids_full(&self) -> Option<u64> {
        Some(self.limit(Limit::OneShotRequests)).filter(|limit| self.requests.kept() >= *limit)
    }
}

/// Names the largest kind, and the second largest if it has at least a tenth of that size.
fn largest(mut kinds: Vec<(&str, u64)>) -> String {
    kinds.sort_by_key(|(_, bytes)| Reverse(*bytes));
    let named = kinds.iter().take(2).filter(|(_, bytes)| *bytes >= kinds[0].1 / 10).map(
        |(label, bytes)| {
            let name = match *label {
                "records" => "idempotency records",
                "requests" => "request ids and waiting calls",
                "consul" => "Consul's keys and catalog",
                "other" => "configurations, services and other objects",
                label => label,
            };
            format!("{name} ({})", format_size(*bytes))
        },
    );
    named.collect::<Vec<_>>().join(" and ")
}
