//! The idempotency records that a job's handler uses with `once`.
//!
//! Unlike a step, such a record is not the job's own: other callers may share it, and it expires by
//! its own retention. A handler may also use thousands. So the job keeps only two facts:
//!
//! - Whether any of them has had an effect, or may have had one. The job is then evidence of
//!   half-finished work, like one with a step: see `dead_letters.rs`.
//! - When the first of them may expire. From then on, running the job could repeat that effect.
//!
//! Both err on the side of caution: a later decision or a longer retention changes neither.

use std::sync::Arc;

use crate::commit::Commit;
use crate::entry::command::JobId;
use crate::release::Feature;
use crate::tables::schema::{Job, UsedRecords};
use crate::types::LogTime;

impl Job {
    pub(super) fn used_records(&self) -> Option<UsedRecords> {
        self.options.as_ref()?.used_records
    }

    pub(super) fn may_have_expired_records(&self, now: LogTime) -> bool {
        self.used_records().is_some_and(|used| used.kept_until <= now)
    }

    /// Notes that an operator lets the job run although its records may have expired.
    pub(super) fn accept_expired_records(&mut self) {
        let kept_until = LogTime(u64::MAX);
        self.set_used_records(self.used_records().map(|used| UsedRecords { kept_until, ..used }));
    }

    fn set_used_records(&mut self, used: Option<UsedRecords>) {
        Arc::make_mut(self.options.get_or_insert_default()).used_records = used;
    }
}

impl Commit<'_> {
    /// Counts a call of the job's handler whose work is done, or may be.
    pub(in crate::rules) fn add_used_record(&mut self, job: JobId, kept_until: LogTime) {
        self.change_used_records(job, |used| {
            let used = used.unwrap_or(UsedRecords { calls: 0, kept_until });
            let calls = used.calls.saturating_add(1);
            Some(UsedRecords { calls, kept_until: kept_until.min(used.kept_until) })
        });
    }

    /// Takes back a call whose attempt has had no effect.
    pub(in crate::rules) fn remove_used_record(&mut self, job: JobId) {
        self.change_used_records(job, |used| {
            let used = used.filter(|used| used.calls > 1)?;
            Some(UsedRecords { calls: used.calls - 1, ..used })
        });
    }

    fn change_used_records(
        &mut self,
        id: JobId,
        change: impl FnOnce(Option<UsedRecords>) -> Option<UsedRecords>,
    ) {
        let key = id.key(self.txn.namespace);
        let job = self.object::<Job>(&key).filter(|_| self.m.has(Feature::OnceOfJobs));
        let Some(job) = job.filter(|job| job.can_run_again()) else { return };

        let used = change(job.used_records());
        if used != job.used_records() {
            let mut job = job.clone();
            job.set_used_records(used);
            self.put_object(&key, job);
        }
    }
}
