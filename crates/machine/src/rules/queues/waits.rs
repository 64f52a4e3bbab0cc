//! Waits: steps of a job that are completed from outside, by a value or by a deadline.
//!
//! A wait has two halves, which may come in either order. The handler starts its *timer*, and a
//! sender supplies its *value*. A value that arrives before the deadline wins, and a later one is
//! refused, so every attempt of the job gets the same outcome. A sleep is a wait that ignores
//! values. It may end at a time of day, and then follows that clock.
//!
//! A worker whose wait is pending *suspends* the job: it releases it until one of its pending waits
//! ends. The release looks at the waits again, so a value that arrives just before it is not
//! missed.
//!
//! The first suspension for each wait is progress, and gives the job all its attempts back. A job
//! that has found a wait pending must read its value: if the handler returns without it, the job is
//! dead, because its sender was promised that the value counts.
//!
//! Waits have no worker and no unknown outcome, so they are stored in the job, and not as
//! idempotency records. When the job and its cleanup have ended, a value that was read shrinks to
//! its start and its digest, which still identifies a repeat. An unread value stays whole, for a
//! person to see.

use std::sync::Arc;

use tenure_wire::tenure::v1;

use crate::commit::Commit;
use crate::entry::command::{JobId, Receipt};
use crate::entry::reply::Rejection;
use crate::entry::rule_error::{RuleError, RuleErrorCode, ensure};
use crate::entry::texts;
use crate::release::Feature;
use crate::rules::calls::Rule;
use crate::rules::queues::job::{DAY_MS, PAYLOAD_START_BYTES};
use crate::rules::queues::selector::JobSelector;
use crate::rules::queues::steps::is_step_name;
use crate::rules::reads::QueryContext;
use crate::state::Machine;
use crate::tables::memory::Tier;
use crate::tables::record_index::short_hash;
use crate::tables::schema::{
    Checkpoint, DroppedValue, Job, JobWait, NewWork, PauseCause, SentValue, WaitTimer,
};
use crate::types::{Age, LogTime, Revision, WallTime};

/// The longest wait: ten years, with their leap days.
const WAIT_MAX_MS: u64 = 3_653 * DAY_MS;
/// The longest wait before cluster version 3.
const SHORT_WAIT_MAX_MS: u64 = 366 * DAY_MS;
const VALUE_BYTES_MAX: usize = 256 << 10;
/// The limit for all values of one job, which are stored and read together.
const JOB_VALUE_BYTES_MAX: usize = 1 << 20;
/// How many dropped values a job shows.
const DROPPED_MAX: usize = 8;

fn check_name(name: &str) -> Result<(), RuleError> {
    ensure(is_step_name(name), "name", "the name of a wait must have 1 to 128 bytes, and no comma")
}

/// A moment, on both clocks that a timer may follow.
#[derive(Clone, Copy)]
pub(super) struct Moment {
    age: Age,
    wall: WallTime,
}

impl Machine {
    pub(super) fn moment(&self) -> Moment {
        Moment { age: self.age(), wall: self.wall }
    }

    /// The moment at which a value counts as sent. The hold after a restore times no wait out, but
    /// a wait that has ended in the lost period may have had its consequences.
    fn moment_of_send(&self) -> Result<Moment, RuleError> {
        if !self.is_frozen() || !self.awaits_resume() {
            return self.check_new_work().map(|()| self.moment());
        }
        self.check_not_rolled_back()?;
        Ok(Moment { age: self.recovery.loss.until_age, wall: self.recovery.loss.until })
    }
}

// ---- The handler's half ----

impl Rule for v1::JobWaitRequest {
    fn since(&self) -> u16 {
        let is_long = self.timeout_ms > SHORT_WAIT_MAX_MS || self.until_unix_ms.is_some();
        Feature::LongWaits.version_if(is_long)
    }

    fn clear_newer_fields(&mut self, cluster_version: u16) {
        Feature::ResumeOnlyWaits.clear_unless_in(cluster_version, &mut self.resume_only);
    }

    fn check(&self) -> Result<(), RuleError> {
        check_name(&self.name)?;
        ensure(self.timeout_ms <= WAIT_MAX_MS, "timeout_ms", "a job can wait at most ten years")?;

        let has_one_end = self.until_unix_ms.is_none() || (self.sleep && self.timeout_ms == 0);
        ensure(has_one_end, "until_unix_ms", "it needs `sleep`, and replaces `timeout_ms`")?;
        Receipt::new("id", &self.id, self.token).map(drop)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::JobWaitReply, Rejection> {
        let receipt = Receipt::new("id", &self.id, self.token)?;
        let mut job = commit.continuing_job(&receipt)?.clone();
        let now = commit.m.moment();

        // Only the first call starts the timer, so a replay does not extend it.
        let is_new = !job.has_begun_wait(&self.name);
        if is_new {
            if self.resume_only {
                return Ok(v1::JobWaitReply { state: "not-begun".into(), ..Default::default() });
            }
            if commit.m.has(Feature::Patches) {
                commit.check_steps_are_replayed(receipt.id, &job, NewWork::Wait, &self.name)?;
            }
            let timer = WaitTimer::new(self, commit.m)?;
            job.find_or_add_wait(receipt.id, &self.name)?.timer = Some(timer);
        }

        let position = job.wait_position(&self.name).expect("it has begun");
        job.reach(Checkpoint::Wait(position), is_new, commit.m);
        let wait = &mut job.waits_mut()[usize::from(position)];
        let timer = wait.timer.as_mut().expect("it has begun");

        let mut reply = v1::JobWaitReply::default();
        match &mut wait.value {
            Some(value) if !timer.is_sleep => {
                value.is_read = true;
                reply.state = "received".into();
                reply.value = value.text.to_string();
            }
            _ if timer.is_over(now) => {
                timer.has_fired = true;
                reply.state = timer.final_state().into();
            }
            _ => {
                timer.pending_for = receipt.token;
                reply.state = "pending".into();
            }
        }

        commit.put_object(&receipt.id.key(commit.txn.namespace), job);
        Ok(reply)
    }
}

// ---- The sender's half ----

impl Rule for v1::JobSendRequest {
    fn check(&self) -> Result<(), RuleError> {
        JobSelector::try_from(self)?;
        check_name(&self.name)?;

        let len = self.value.len();
        if len > VALUE_BYTES_MAX {
            let reason =
                format!("a value can have at most {VALUE_BYTES_MAX} bytes, but this one has {len}");
            let refusal = RuleError::new(RuleErrorCode::TooLarge, reason);
            return Err(refusal.fact("limit", VALUE_BYTES_MAX));
        }

        let reason = "an empty value or `null` would look like a timeout: send `true` instead";
        ensure(!matches!(self.value.trim(), "" | "null"), "value", reason)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::JobSendReply, Rejection> {
        let sent = commit.m.moment_of_send()?;
        let (id, mut job) = commit.selected_job(self.try_into()?)?;
        let reply = |outcome: &str, state: &str| v1::JobSendReply {
            outcome: outcome.into(),
            state: state.into(),
            ..Default::default()
        };

        let value = SentValue {
            text: self.value.as_str().into(),
            size: self.value.len() as u32,
            digest: short_hash(self.value.as_bytes()),
            arrived: commit.m.stamp,
            arrived_age: commit.m.age(),
            is_read: false,
        };
        if let Some(outcome) = job.reason_to_drop(&self.name, &value, sent) {
            let state = job.state.name();
            if outcome != "repeat" {
                commit.show_dropped_value(id, job, self, outcome == "too-late");
            }
            return Ok(reply(outcome, state));
        }

        job.check_value_limit(id, &value)?;
        job.find_or_add_wait(id, &self.name)?.value = Some(value);

        if job.is_suspended_for(&self.name) {
            return Ok(reply("stored", commit.end_pause(id, job)));
        }
        let state = job.state.name();
        commit.put_object(&id.key(commit.txn.namespace), job);
        Ok(reply("stored", state))
    }
}

impl Commit<'_> {
    /// Adds a value that is not stored to the job's list of those, if there is memory for it.
    fn show_dropped_value(
        &mut self,
        id: JobId,
        mut job: Job,
        send: &v1::JobSendRequest,
        is_late: bool,
    ) {
        let dropped = DroppedValue {
            name: send.name.as_str().into(),
            start: send.value[..send.value.floor_char_boundary(PAYLOAD_START_BYTES)].into(),
            is_late,
            sent: self.m.stamp,
        };
        let fits = self.m.has_capacity(self.txn.namespace, Tier::Data, dropped.bytes() as u64);
        if !self.m.has(Feature::DroppedValues) || !fits {
            return;
        }

        // A sender's retries must not push the other values out.
        let all = &mut Arc::make_mut(job.options.get_or_insert_default()).dropped_values;
        all.retain(|other| other.name != dropped.name || other.start != dropped.start);
        if all.len() == DROPPED_MAX {
            all.remove(0);
        }
        all.push(dropped);
        self.put_object(&id.key(self.txn.namespace), job);
    }
}

impl Job {
    /// Why a value is not stored, as its sender learns it. `None` if it is welcome.
    fn reason_to_drop(&self, name: &str, value: &SentValue, now: Moment) -> Option<&'static str> {
        let wait = self.waits().iter().find(|wait| *wait.name == *name);
        if let Some(first) = wait.and_then(|wait| wait.value.as_ref()) {
            return Some(if first.digest == value.digest { "repeat" } else { "conflict" });
        }

        // A dead job that can be retried still accepts values.
        if self.is_final() {
            return Some("too-late");
        }

        match wait.and_then(|wait| wait.timer.as_ref()) {
            Some(timer) if timer.is_sleep => Some("conflict"),
            Some(timer) if timer.is_over(now) => Some("too-late"),
            None if self.has_step(name) => Some("conflict"),
            _ => None,
        }
    }

    fn check_value_limit(&self, id: JobId, value: &SentValue) -> Result<(), RuleError> {
        if self.value_bytes() + value.text.len() <= JOB_VALUE_BYTES_MAX {
            return Ok(());
        }
        let reason = format!(
            "the values of job {id} can have at most {JOB_VALUE_BYTES_MAX} bytes together: send \
             only the fields that its handler needs"
        );
        Err(RuleError::new(RuleErrorCode::TooLarge, reason).fact("limit", JOB_VALUE_BYTES_MAX))
    }

    pub(super) fn wait_position(&self, name: &str) -> Option<u8> {
        self.waits().iter().position(|wait| *wait.name == *name).map(|at| at as u8)
    }

    pub(super) fn has_begun_wait(&self, name: &str) -> bool {
        self.waits().iter().any(|wait| *wait.name == *name && wait.timer.is_some())
    }

    fn find_or_add_wait(&mut self, id: JobId, name: &str) -> Result<&mut JobWait, RuleError> {
        if let Some(position) = self.wait_position(name) {
            return Ok(&mut self.waits_mut()[usize::from(position)]);
        }
        self.check_name_limit("name", id)?;

        // Most jobs have one or two waits, and keep them for days, so allocate no spare capacity.
        let waits = &mut Arc::make_mut(self.options.get_or_insert_default()).waits;
        waits.reserve_exact(1);
        waits.push(JobWait { name: name.into(), timer: None, value: None });
        Ok(waits.last_mut().expect("it was just added"))
    }
}

// ---- Suspension ----

/// The pause of a job that its worker suspends.
pub(super) struct Suspension {
    pub(super) cause: PauseCause,
    pub(super) delay_ms: u64,
}

impl Job {
    /// The waits that were pending for the newest delivery. An older release of the handler may
    /// have begun others, which hold nothing up.
    pub(super) fn awaited(&self) -> impl Iterator<Item = (&JobWait, &WaitTimer)> {
        let begun = self.waits().iter().filter_map(|wait| Some((wait, wait.timer.as_ref()?)));
        begun.filter(|(_, timer)| timer.pending_for == self.token)
    }

    pub(super) fn is_suspended_for(&self, name: &str) -> bool {
        self.state.is_suspended() && self.awaited().any(|(wait, _)| *wait.name == *name)
    }

    pub(super) fn is_suspended_for_sleep(&self) -> bool {
        self.state.is_suspended() && self.awaited().any(|(_, timer)| timer.is_sleep)
    }

    /// The pause until the first awaited wait ends. `None` if the delivery has met no pending wait.
    pub(super) fn suspension(&self, now: Moment) -> Option<Suspension> {
        let delays = self.awaited().map(|(wait, timer)| {
            let has_value = wait.value.is_some() && !timer.is_sleep;
            if has_value { 0 } else { timer.remaining_ms(now) }
        });
        let delay_ms = delays.min()?;

        let only_sleeps = self.awaited().all(|(_, timer)| timer.is_sleep);
        let cause = if only_sleeps { PauseCause::Sleep } else { PauseCause::Wait };
        Some(Suspension { cause, delay_ms })
    }

    /// Records that the job is suspended. Returns whether that is new for one of its waits.
    pub(super) fn mark_suspended(&mut self) -> bool {
        let token = self.token;
        let timers = self.waits_mut().iter_mut().flat_map(|wait| &mut wait.timer);

        let mut is_new = false;
        for timer in timers.filter(|timer| timer.pending_for == token) {
            is_new |= !timer.has_suspended;
            timer.has_suspended = true;
        }
        is_new
    }

    /// The name of a wait that was pending, and whose value the handler has not read.
    pub(super) fn missed_value(&self) -> Option<&str> {
        self.waits().iter().find(|wait| wait.is_missed()).map(|wait| &*wait.name)
    }

    /// Allows the job to finish without the values that it has missed so far.
    pub(super) fn waive_missed_values(&mut self) {
        let missed = self.waits_mut().iter_mut().filter(|wait| wait.is_missed());
        for timer in missed.flat_map(|wait| &mut wait.timer) {
            timer.pending_for = Revision(0);
        }
    }

    /// Lets the time of an awaited wait run out now: the one with this name, or else the earliest
    /// sleep.
    pub(super) fn fire_timer(&mut self, name: Option<&str>, now: Moment) {
        let token = self.token;
        let is_named = |wait: &&mut JobWait| name.is_none_or(|name| *wait.name == *name);
        let timers = self.waits_mut().iter_mut().filter(is_named).flat_map(|wait| &mut wait.timer);
        let awaited = timers.filter(|timer| timer.pending_for == token);
        let awaited = awaited.filter(|timer| name.is_some() || timer.is_sleep);

        if let Some(timer) = awaited.min_by_key(|timer| timer.deadline) {
            timer.deadline = timer.deadline.min(now.age);
            timer.has_fired = true;
        }
    }

    /// Stops the timers of a job that will never run again.
    pub(super) fn close_waits(&mut self, now: Moment) {
        for timer in self.waits_mut().iter_mut().flat_map(|wait| &mut wait.timer) {
            timer.has_fired = timer.is_over(now);
        }
    }

    /// Reduces the values to what senders and people still need.
    pub(super) fn truncate_values(&mut self) {
        for value in self.waits_mut().iter_mut().flat_map(|wait| &mut wait.value) {
            value.text = value.shown_text().into();
        }
    }
}

impl JobWait {
    /// A stray value, for which no handler has waited, does not count.
    fn is_missed(&self) -> bool {
        let (Some(timer), Some(value)) = (&self.timer, &self.value) else { return false };
        timer.pending_for != Revision(0) && !timer.is_sleep && !value.is_read
    }
}

impl WaitTimer {
    fn new(request: &v1::JobWaitRequest, machine: &Machine) -> Result<Self, RuleError> {
        let until = request.until_unix_ms.map(WallTime);
        let ahead_ms = until.map_or(request.timeout_ms, |at| at.0.saturating_sub(machine.wall.0));
        let reason = "a job can sleep until at most ten years from now";
        ensure(ahead_ms <= WAIT_MAX_MS, "until_unix_ms", reason)?;

        Ok(Self {
            began: machine.stamp,
            deadline: machine.age().plus(ahead_ms),
            until,
            is_sleep: request.sleep,
            has_fired: false,
            pending_for: Revision(0),
            has_suspended: false,
            is_optional: false,
        })
    }

    fn remaining_ms(&self, now: Moment) -> u64 {
        match self.until {
            _ if self.has_fired => 0,
            Some(until) => until.0.saturating_sub(now.wall.0),
            None => self.deadline.0.saturating_sub(now.age.0),
        }
    }

    fn is_over(&self, now: Moment) -> bool {
        self.remaining_ms(now) == 0
    }

    fn final_state(&self) -> &'static str {
        if self.is_sleep { "elapsed" } else { "timed-out" }
    }
}

// ---- Reads ----

impl SentValue {
    fn shown_text(&self) -> &str {
        if !self.is_read {
            return &self.text;
        }
        &self.text[..self.text.floor_char_boundary(PAYLOAD_START_BYTES)]
    }
}

impl Job {
    pub(super) fn has_died_of_unread_value(&self) -> bool {
        self.state.finished().is_some_and(|end| *end.reason == *texts::VALUE_UNREAD)
    }

    pub(super) fn unread_names(&self) -> Vec<String> {
        let is_unread = |wait: &&JobWait| wait.value.as_ref().is_some_and(|value| !value.is_read);
        self.waits().iter().filter(is_unread).map(|wait| wait.name.to_string()).collect()
    }

    pub(super) fn wait_messages(&self, view: &QueryContext<'_>) -> Vec<v1::JobWait> {
        self.waits().iter().map(|wait| self.wait_message(wait, view)).collect()
    }

    pub(super) fn dropped_value_messages(&self, view: &QueryContext<'_>) -> Vec<v1::DroppedValue> {
        let dropped = self.options.iter().flat_map(|options| &options.dropped_values);
        let messages = dropped.map(|value| v1::DroppedValue {
            name: value.name.to_string(),
            outcome: if value.is_late { "too-late" } else { "conflict" }.into(),
            value: value.start.to_string(),
            age_ms: view.ms_ago(value.sent),
        });
        messages.collect()
    }

    /// A wait as the API shows it. Its state comes from its value if it has one, and otherwise from
    /// its timer.
    fn wait_message(&self, wait: &JobWait, view: &QueryContext<'_>) -> v1::JobWait {
        let now = Moment { age: view.machine.age().plus(view.idle_ms), wall: view.wall };
        let ms_since = |time: LogTime| view.ms_ago(time);
        let mut message = v1::JobWait { name: wait.name.to_string(), ..Default::default() };

        if let Some(timer) = &wait.timer {
            message.sleep = timer.is_sleep;
            message.began_ms = Some(ms_since(timer.began));
            match self.state.finished() {
                Some(end) if self.is_final() && !timer.has_fired => {
                    message.state = "cancelled".into();
                    message.ended_ms = Some(ms_since(end.at));
                }
                _ if timer.is_over(now) => {
                    // The begin lacks the outages of cluster version 1, so the deadline could
                    // appear to come before it.
                    let since_deadline = now.age.0.saturating_sub(timer.deadline.0);
                    message.state = timer.final_state().into();
                    message.ended_ms = Some(since_deadline.min(ms_since(timer.began)));
                }
                _ => {
                    message.state = "pending".into();
                    message.remaining_ms = timer.remaining_ms(now);
                }
            }
        }

        if let Some(value) = &wait.value {
            message.state = if value.is_read { "received" } else { "unread" }.into();
            message.ended_ms = Some(ms_since(value.arrived));
            message.remaining_ms = 0;
            message.value = value.shown_text().into();
            message.value_size = value.size.into();
        }
        message
    }
}
