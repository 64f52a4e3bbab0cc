//! Recognises the point of the run's fault, and holds a call while something else happens.

use std::time::Duration;

use anyhow::Result;

use super::callers::Role;
use super::processes::{ProcessId, Status};
use super::{Run, State};
use crate::file::Trigger;
use crate::observation::{Mark, SeenPoint};
use crate::plan::{Fault, Point, Site};

/// Later calls are not recorded, and get no faults.
const POINTS_MAX: usize = 2_000;
/// A request that has been quiet for this long waits for the held one.
const BLOCKED: Duration = Duration::from_millis(150);
/// A longer hold could outlast the program's timeouts, which would be a second fault.
const HOLD_MAX: Duration = Duration::from_millis(2_500);

impl Run {
    /// Records that a process has reached a site. Returns the fault, if it strikes here.
    pub(super) async fn reach(
        &self,
        process: ProcessId,
        site: Site,
        takes_lock: bool,
    ) -> Result<Option<Fault>> {
        let is_exclusive = matches!(self.file.trigger, Trigger::Exclusive);
        let has_lock = is_exclusive && (takes_lock || self.server().has_lock_holder().await?);

        let state = &mut *self.lock();
        if !state.is_triggered || state.seen.points.len() >= POINTS_MAX {
            return Ok(None);
        }

        let nth = 1 + state.seen.points.iter().filter(|seen| seen.point.site == site).count();
        let point = Point { site, nth };
        let strikes = self.plan.point.as_ref() == Some(&point);
        state.seen.has_struck |= strikes;

        let (has_caller, follows_decline) =
            (state.is_serving(process), state.ledger.has_declined());
        state.seen.points.push(SeenPoint { point, has_caller, has_lock, follows_decline });
        Ok(self.plan.fault.filter(|_| strikes))
    }

    /// Holds a call while its request arrives again. The hold ends when that duplicate has ended,
    /// is blocked, or is about to have an effect itself.
    pub(super) async fn hold_for_duplicate(&self, process: ProcessId, subject: &str) {
        self.tell_of(process, Mark::Fault, format!("is delayed just before {subject}"));
        let Some(duplicate) = self.lock().add_duplicate(process) else { return };

        self.wait_until(HOLD_MAX, |state| {
            let caller = &state.callers[duplicate];
            caller.tries > 0 && (!caller.is_open() || caller.is_held || state.quiet >= BLOCKED)
        })
        .await;
        self.lock().callers[duplicate].is_overlap_over = true;
        self.record_event();
    }

    /// Holds the first effect of a duplicate, so that the original still sees none.
    pub(super) async fn let_original_catch_up(&self, process: ProcessId) {
        let original = {
            let mut state = self.lock();
            let duplicate = state.callers.iter_mut().find(|it| it.process() == Some(process));
            let Some(duplicate) = duplicate.filter(|it| !it.is_overlap_over) else { return };
            let Role::Duplicate(original) = duplicate.role else { return };
            duplicate.is_held = true;
            original
        };

        let has_caught_up =
            |state: &State| !state.callers[original].is_open() || state.quiet >= BLOCKED;
        self.wait_until(HOLD_MAX, has_caught_up).await;
    }

    /// Holds a response until the program has dealt with the call's webhook.
    pub(super) async fn hold_for_webhook(&self) {
        self.wait_until(HOLD_MAX, |state| {
            let webhook = state.callers.iter().rfind(|caller| caller.role == Role::Webhook);
            webhook.is_none_or(|it| it.tries > 0 && (!it.is_open() || state.quiet >= BLOCKED))
        })
        .await;
    }

    pub(super) fn freeze(&self, process: ProcessId, moment: &str) {
        self.set_frozen(process, true);
        self.tell_of(process, Mark::Fault, format!("freezes {moment}"));
    }

    /// Freezes a process, and holds its call until it wakes.
    pub(super) async fn hold_frozen(&self, process: ProcessId, moment: &str) {
        self.lock().holds_frozen_call = true;
        self.freeze(process, moment);
        let is_awake = |state: &State| state.processes[process].status != Status::Frozen;
        while !self.wait_until(HOLD_MAX, is_awake).await {}
        self.lock().holds_frozen_call = false;
    }

    /// The held call goes first. Otherwise the process could find that the call has timed out, and
    /// close its connection, which would drop the call.
    pub(super) async fn wake(&self, process: ProcessId) {
        if let status @ Status::Frozen = &mut self.lock().processes[process].status {
            *status = Status::Woken;
        }
        self.wait_until(HOLD_MAX, |state| !state.holds_frozen_call).await;
        self.set_frozen(process, false);
    }
}
