//! Quotas: what a namespace may use, and what is dropped before a request is refused.
//!
//! `memory_limit.rs` decides which transactions fit into the quota of bytes.
//!
//! When quota or memory is short, finished work is dropped first, the oldest first:
//!
//! 1. records of finished jobs, of free locks and of released idempotency keys
//! 2. queues without jobs and with default settings
//! 3. the bodies of replies that are remembered for retries
//! 4. the tombstones of deleted idempotency records
//!
//! The fact that the work was done is kept, so nothing runs again. Old versions of keys do not
//! count towards a quota; compaction drops them.
//!
//! A transaction that does not fit drops finished work of its own namespace. The leader starts
//! earlier and covers all namespaces, with `Op::ReclaimMemory`.

use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::command::Op;
use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::state::{Machine, Memory};
use crate::tables::schema::{DropRank, ObjectKey};
use crate::types::*;

/// The maximum number of items that one commit drops, because all other commits wait for it.
pub(super) const EVICTIONS_MAX: usize = 4_096;

/// An item that can be dropped to free memory.
enum Droppable {
    Object(ObjectKey),
    /// An empty queue with default settings. The next enqueue creates it again.
    Queue(ObjectKey),
    /// The body of the oldest remembered reply.
    Body,
}

/// What a namespace uses. Old versions of keys do not count, because they are dropped when memory
/// is short.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub bytes: u64,
    pub sessions: u64,
    /// The number of unfinished jobs.
    pub jobs: u64,
}

impl Machine {
    /// Jobs that are not finished.
    pub fn open_jobs(&self, namespace: NamespaceId) -> u64 {
        self.objects.indexes.jobs.open_in(namespace)
    }

    pub fn usage(&self, namespace: NamespaceId) -> Usage {
        let tables: u64 = self.sizes().iter().map(|bytes| bytes.get(namespace)).sum();
        let bytes = self.keys.bytes_in(namespace) + tables;
        Usage {
            bytes,
            sessions: self.sessions.count_in(namespace),
            jobs: self.open_jobs(namespace),
        }
    }

    fn next_droppable(&self, namespace: NamespaceId) -> Option<Droppable> {
        let object = |rank| {
            self.objects
                .first_droppable(namespace, rank, self.stamp)
                .cloned()
                .map(Droppable::Object)
        };
        let queue = || self.objects.indexes.jobs.idle(namespace).cloned().map(Droppable::Queue);
        let body = || self.requests.has_bodies(namespace).then_some(Droppable::Body);
        object(DropRank::Record).or_else(queue).or_else(body).or_else(|| object(DropRank::Reply))
    }

    /// Namespaces where something may be dropped, the largest first.
    fn namespaces_by_size(&self) -> Vec<NamespaceId> {
        [self.objects.bytes.largest_first(), self.requests.bytes.largest_first()].concat()
    }

    /// The operation that a leader should propose to free the memory of finished work. History is
    /// handled by compaction.
    pub fn reclaim_due(&self) -> Option<Op> {
        let Memory { used, history, .. } = self.memory();
        let lasting = used - history;
        let threshold = self.memory_limits.reclaim_threshold()?;
        if lasting <= threshold {
            return None;
        }

        let mut namespaces = self.namespaces_by_size().into_iter();
        let can_drop = namespaces.any(|namespace| self.next_droppable(namespace).is_some());
        can_drop.then(|| Op::ReclaimMemory { bytes: lasting - threshold + threshold / 32 })
    }

    /// Whether the leader should free memory at once, because writes may be refused soon.
    pub fn is_low_on_memory(&self) -> bool {
        self.memory_limits.reclaim_threshold().is_some_and(|full| self.memory().used > full)
    }

    /// The quota of a namespace. A field of zero means no limit.
    pub(super) fn quota(&self, namespace: NamespaceId) -> v1::NamespaceQuota {
        self.objects
            .indexes
            .access
            .namespaces
            .get(&namespace)
            .map(|(_, quota)| *quota)
            .unwrap_or_default()
    }

    /// What the namespace uses, if it can have a quota.
    pub(crate) fn usage_under_quota(&self, namespace: NamespaceId) -> Option<Usage> {
        self.objects
            .indexes
            .access
            .namespaces
            .contains_key(&namespace)
            .then(|| self.usage(namespace))
    }
}

impl Commit<'_> {
    /// Frees about `bytes` of finished work, in all namespaces.
    pub(crate) fn reclaim_memory(&mut self, bytes: u64) {
        let mut freed = 0;
        let mut evictions_left = EVICTIONS_MAX;
        for namespace in self.m.namespaces_by_size() {
            freed +=
                self.reclaim_memory_in(namespace, bytes.saturating_sub(freed), &mut evictions_left);
        }
    }

    /// Frees about `bytes` of finished work in one namespace. Returns how many bytes were freed.
    pub(super) fn reclaim_memory_in(
        &mut self,
        namespace: NamespaceId,
        bytes: u64,
        evictions_left: &mut usize,
    ) -> u64 {
        let before = self.m.usage(namespace).bytes;
        let freed = |m: &Machine| before.saturating_sub(m.usage(namespace).bytes);
        while *evictions_left > 0
            && freed(self.m) < bytes
            && let Some(next) = self.m.next_droppable(namespace)
        {
            *evictions_left -= 1;
            match next {
                Droppable::Object(key) => self.drop_unneeded(&key),
                Droppable::Queue(key) => self.set_object_silently(&key, None),
                Droppable::Body => drop(self.m.requests.drop_body(namespace)),
            }
        }
        freed(self.m)
    }

    /// Refuses the transaction if it has taken its namespace beyond its quota of sessions or jobs.
    /// `before` is the usage before the transaction.
    pub(super) fn check_counts(&self, before: Usage) -> Result<(), RuleError> {
        let quota = self.m.quota(self.txn.namespace);
        let now = self.m.usage(self.txn.namespace);
        self.check_count("sessions", [before.sessions, now.sessions], quota.sessions)?;
        self.check_count("unfinished jobs", [before.jobs, now.jobs], quota.jobs)
    }

    /// Refuses another unfinished job if the namespace has reached its limit.
    pub(crate) fn check_job_quota(&self) -> Result<(), RuleError> {
        let jobs = self.m.open_jobs(self.txn.namespace);
        self.check_count("unfinished jobs", [jobs, jobs + 1], self.m.quota(self.txn.namespace).jobs)
    }

    fn check_count(
        &self,
        subject: &str,
        [before, now]: [u64; 2],
        max: u64,
    ) -> Result<(), RuleError> {
        if max == 0 || now <= max || now <= before {
            Ok(())
        } else {
            Err(self.over_quota(subject, max))
        }
    }

    pub(super) fn over_quota(&self, subject: &str, max: u64) -> RuleError {
        let name = self.m.namespace_name(self.txn.namespace);
        let reason = format!(
            "namespace `{name}` has reached its limit of {max} {subject}: delete or release \
             something, or raise the limit with `tenure call namespaces:configure`"
        );
        RuleError::new(RuleErrorCode::Quota, reason).fact("namespace", name).fact("limit", max)
    }
}
