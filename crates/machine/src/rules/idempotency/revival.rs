//! When a heartbeat may revive a lease that has run out.
//!
//! A worker that was frozen or cut off sends a heartbeat before it begins its work. Usually it may
//! continue, because no newer attempt has replaced it. In two cases that proves too little:
//!
//! - A restore or a rollback may have lost the newer attempt.
//! - The attempt repeats an unknown outcome, and the provider may have forgotten its key by now.
//!
//! The heartbeat is then refused. Its worker may have begun long ago, and is clearly alive. So the
//! attempt keeps its key for a while, until the worker reports its result, or that nothing ran.

use crate::entry::rule_error::{RuleError, RuleErrorCode};
use crate::release::Feature;
use crate::state::Machine;
use crate::tables::schema::{AttemptPhase, IdempotencyRecord, OpenRecord};
use crate::types::LogTime;

/// For how long an attempt keeps its key after a refused heartbeat: longer than any lease.
pub(super) const REPORT_WAIT_MS: u64 = 2 * 60 * 60 * 1_000;

impl Machine {
    pub(super) fn check_revival(
        &self,
        key: &str,
        record: &IdempotencyRecord,
        open: &OpenRecord,
    ) -> Result<(), RuleError> {
        // Log time leaves outages out, so the lease may have run out although it still runs here.
        let renewed = LogTime(open.until.0.saturating_sub(open.lease_ms));
        let was_refused = renewed > self.stamp;
        let has_run_out = open.phase != AttemptPhase::Running
            || was_refused
            || self.ms_ago(renewed) > open.lease_ms;
        if !has_run_out || !self.has(Feature::LateHeartbeats) {
            return Ok(());
        }

        let cause = if record.attempt < self.lost_period_end() || self.is_rolled_back() {
            "the cluster has lost writes since, and another attempt may have done the work"
        } else if open.follows_unknown && self.is_period_over(record) {
            "it is now too late to repeat the earlier attempt"
        } else {
            return Ok(());
        };

        let attempt = record.attempt;
        let reason = format!("the lease of attempt {attempt} of `{key}` has run out, and {cause}");
        Err(RuleError::new(RuleErrorCode::Fenced, reason)
            .fact("name", key)
            .fact("presented", attempt)
            .fact("newest", attempt)
            .fact("state", "running"))
    }
}
