//! Evaluates calendars for the state machine, which only knows ticks as numbers: it adds the
//! upcoming ticks (run times) to responses, and finds the tick that a caller wants to run.

use tenure_cron::{Calendar, position_of};
use tenure_machine::{
    Call, LoggedCall, NamespaceId, Op, QueryReply, RequestId, Schedule, ServerInput, Txn,
};
use tenure_runtime::clock::unix_ms;
use tenure_runtime::driver::handle::Request;
use tenure_runtime::limits::offload::run_blocking;
use tenure_runtime::{Consistency, Context};
use tenure_wire::tenure::v1;

use crate::sessions::query;
use crate::{ApiError, PendingState, Plan, ResponseEncoder, invalid_field};

/// The number of upcoming run times in the response for a single schedule.
const TICKS: usize = 5;

/// The upcoming run times of a new schedule. Rejects a calendar that is invalid or never fires.
pub(crate) fn ticks_of(put: &v1::SchedulePutRequest) -> Result<Box<[u64]>, ApiError> {
    let calendar = Calendar::read(&put.calendar, &put.time_zone)
        .map_err(|error| invalid_field(error.field, error.reason))?;
    Ok(calendar.ticks_after(unix_ms(), TICKS).into())
}

/// Plans the run of one tick. The state machine decides whether it may run, so that a retry gets
/// the first response.
pub(crate) fn plan_tick(
    context: &Context,
    namespace: NamespaceId,
    request: Option<RequestId>,
    run: v1::ScheduleRunRequest,
) -> Plan {
    let context = context.clone();
    Plan::Pending(Box::pin(async move {
        let name = run.name.clone();
        let schedule = query(&context, Consistency::Linearizable, move |view| {
            view.machine.object::<Schedule>(namespace, name.as_bytes()).cloned()
        });

        let at = run.at_unix_ms();
        let position = schedule.await?.and_then(|it| run_blocking(|| position_of(&it, at)));
        let mut position = position.unwrap_or_default();

        // With `force`, a unit test can keep its date after that has passed.
        if context.settings.is_test_server {
            position.may_be_future = true;
            position.is_tick |= run.force && !position.is_listed;
        }
        let server_input = ServerInput::Tick(position);

        let op = Op::Call(Box::new(LoggedCall { call: Call::ScheduleRun(run), server_input }));
        let txn = Txn { namespace, request, ..Txn::of(op) };
        Ok(Plan::Ready(Request::Write(txn), ResponseEncoder::Change(PendingState::Empty)))
    }))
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
    for missed in schedule.missed.iter_mut().filter(|missed| missed.count == 0) {
        if let Ok(calendar) = Calendar::read(&missed.calendar, &missed.time_zone) {
            let first = missed.first_unix_ms;
            missed.last_unix_ms = calendar.last_until(first, missed.last_unix_ms);
            missed.count = run_blocking(|| calendar.count_until(first, missed.last_unix_ms));
        }
    }

    let ticks = &mut schedule.next_unix_ms;
    if schedule.paused || ticks.len() == count {
        return;
    }
    if let Ok(calendar) = Calendar::read(&schedule.calendar, &schedule.time_zone) {
        let from = ticks.last().copied().unwrap_or_else(unix_ms);
        ticks.extend(calendar.ticks_after(from, count - ticks.len()));
    }
}
