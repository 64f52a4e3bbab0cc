//! Adds the upcoming ticks (run times) of schedules to responses. The state machine stores at most
//! the next tick, because only the server evaluates calendars.

use tenure_cron::Calendar;
use tenure_machine::QueryReply;
use tenure_runtime::clock::unix_ms;
use tenure_wire::tenure::v1;

use crate::{ApiError, invalid_field};

/// The number of upcoming run times in the response for a single schedule.
const TICKS: usize = 5;

/// The upcoming run times of a new schedule. Rejects a calendar that is invalid or never fires.
pub(crate) fn ticks_of(put: &v1::SchedulePutRequest) -> Result<Box<[u64]>, ApiError> {
    let calendar = Calendar::read(&put.calendar, &put.time_zone)
        .map_err(|error| invalid_field(error.field, error.reason))?;
    Ok(calendar.ticks_after(unix_ms(), TICKS).into())
}

/// Adds the upcoming run times to each schedule in a response.
pub(crate) fn with_next(mut found: QueryReply) -> QueryReply {
    match &mut found {
        QueryReply::ScheduleGet(reply) => {
            if let Some(schedule) = &mut reply.schedule {
                fill(schedule, TICKS);
            }
        }
        QueryReply::ScheduleList(reply) => {
            for schedule in &mut reply.schedules {
                fill(schedule, 1);
            }
        }
        _ => {}
    }
    found
}

fn fill(schedule: &mut v1::Schedule, count: usize) {
    let ticks = &mut schedule.next_unix_ms;
    if schedule.paused || ticks.len() == count {
        return;
    }
    if let Ok(calendar) = Calendar::read(&schedule.calendar, &schedule.time_zone) {
        let from = ticks.last().copied().unwrap_or_else(unix_ms);
        ticks.extend(calendar.ticks_after(from, count - ticks.len()));
    }
}
