//! Leader tasks: work that the leader does outside the state machine, because it needs a socket or
//! a calendar. The leader proposes the results.

pub(crate) mod calendar;
pub(crate) mod checks;
pub(crate) mod probes;
pub(crate) mod schedules;
