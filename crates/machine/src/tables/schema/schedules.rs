//! Schedules, and the outcomes of their runs.

use std::sync::Arc;

use tenure_wire::tenure::v1;

use super::{Tracked, job_growth};
use crate::entry::codec;
use crate::entry::coded::{coded_struct, encoded};
use crate::entry::command::{JobId, TickRange};
use crate::entry::rule_error::RuleErrorCode;
use crate::types::*;

coded_struct! {
    /// A schedule. Instants are milliseconds since 1970 by the leader's clock.
    #[derive(Default)]
    pub struct Schedule as "a schedule" {
        /// The schedule's definition as submitted, with defaults filled in. Message fields that
        /// change later are empty here; `to_message` fills them in.
        pub plan: Arc<v1::Schedule>,
        pub paused: bool,
        /// The revision at which the schedule was last written, paused or resumed.
        pub changed: Revision,
        /// The last tick that ran or was skipped, or else the instant from which ticks are counted.
        pub last: u64,
        /// The time of the next tick. `None` if the leader must still compute it.
        pub next: Option<u64>,
        /// How many jobs the schedule has enqueued.
        pub enqueued: u64,
        /// The id of the newest job that the schedule has enqueued.
        pub job_id: Option<JobId>,
        /// When that job was enqueued.
        pub last_run: WallTime,
        /// How many ticks were skipped since then.
        pub skipped: u64,
        /// Whether the newest of them was too late, as opposed to merged into an unfinished job.
        pub was_missed: bool,
        pub outcome: Option<RunOutcome>,
        /// How many jobs were enqueued since that outcome, and when the first of them was.
        pub open_runs: u64,
        pub open_since: WallTime,
        /// The latest tick that failed because the queue refused its job. Cleared when a later tick
        /// succeeds.
        pub tick_failure: Option<TickFailure>,
    }
    since version 2 {
        /// The missed ticks that were neither run nor dismissed, oldest first.
        pub missed: Vec<MissedRange>,
        /// How many older ones no longer fit into that list.
        pub missed_unlisted: u64,
        pub missed_total: u64,
        /// When the calendar began to count, until the leader has computed its first tick.
        pub started: WallTime,
        /// The newest job was enqueued for a missed or a forced tick.
        pub is_catching_up: bool,
    }
}

coded_struct! {
    /// Missed ticks. They keep their calendar, because the schedule's may change.
    pub struct MissedRange as "missed ticks" {
        pub ticks: TickRange,
        /// How many ticks of the same outage precede the range.
        pub offset: u64,
        pub calendar: Box<str>,
        pub time_zone: Box<str>,
    }
}

/// The size of a [`MissedRange`] without its texts.
const MISSED_RANGE_BYTES: u64 = 96;

coded_struct! {
    /// The newest job of a schedule that has finished, or has failed an attempt. The schedule keeps
    /// this, because the job is usually deleted before the next run of a monthly schedule.
    #[derive(Copy)]
    pub struct RunOutcome as "the outcome of a run" {
        pub(crate) job: JobId,
        /// A position in `JOB_STATES`. `BACKOFF` stands for a failed attempt that was not the last.
        pub(crate) state: u8,
    }
}

coded_struct! {
    #[derive(Eq)]
    pub struct TickFailure as "a refused tick" {
        /// The time of the refused tick.
        pub at: u64,
        pub code: RuleErrorCode,
        /// The error message, filled with spaces to a fixed size.
        pub reason: Box<str>,
    }
}

impl Schedule {
    /// When the leader should handle the schedule: at its next tick, or at once (0). `None` while
    /// the schedule is paused.
    pub(crate) fn due(&self) -> Option<u64> {
        (!self.paused).then(|| self.next.unwrap_or(0))
    }
}

impl Tracked for Schedule {
    fn bytes(&self) -> u64 {
        let range_bytes = |range: &MissedRange| {
            MISSED_RANGE_BYTES + (range.calendar.len() + range.time_zone.len()) as u64
        };
        plan_bytes(&self.plan)
            + self.missed.iter().map(range_bytes).sum::<u64>()
            + self.tick_failure.as_ref().map_or(0, |tick_failure| tick_failure.reason.len() as u64)
    }

    /// Leaves out the error message, which another build may word differently.
    fn digest(&self) -> Option<u64> {
        let tick_failure =
            Some(TickFailure { reason: Box::default(), ..self.tick_failure.clone()? });
        Some(codec::fold(0, &encoded(&Self { tick_failure, ..self.clone() })))
    }
}

/// An upper bound on the size of a schedule's definition, including the job that it enqueues.
fn plan_bytes(plan: &v1::Schedule) -> u64 {
    let job = plan.job.as_ref().map_or(0, job_growth);
    job + (plan.queue.len() + plan.calendar.len() + plan.time_zone.len()) as u64
}
