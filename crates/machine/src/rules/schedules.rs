//! Schedules: jobs that are enqueued by the calendar.
//!
//! # Ticks
//!
//! A tick is an instant of the calendar. The leader reads the calendar by its clock and proposes
//! the ticks that are due ([`ScheduleTick`]); here they are only numbers. The commit that enqueues
//! the job of a tick also advances the schedule. A proposal names the last tick that its proposer
//! saw, so no tick is done twice, even if it is proposed again or another leader proposes it. After
//! a change, a pause or a deletion, earlier proposals have no effect.
//!
//! # Missed ticks
//!
//! After an outage, the last due tick runs late, unless the schedule limits that. The others are
//! missed: see `missed_ticks.rs`. If the queue refuses a job, the tick stays due, and the schedule
//! shows why. Whether the job itself is too large is checked when the schedule is put, including
//! the headers that ticks add.
//!
//! # Limits
//!
//! A leader whose clock is ahead runs ticks early. After the clock was corrected, the leader may
//! start again from an earlier instant.

use std::ops::Bound;
use std::sync::Arc;

use tenure_wire::tenure::v1::{self, schedule_expect::Fact};

use crate::commit::Commit;
use crate::entry::command::{JobId, ScheduleTick, TickRange};
use crate::entry::reply::{Rejection, TickOutcome};
use crate::entry::rule_error::{RuleError, ensure};
use crate::entry::texts;
use crate::release::Feature;
use crate::rules::calls::Rule;
use crate::rules::queues::job::{check_job, check_queue_name};
use crate::rules::reads::{QueryContext, Read};
use crate::state::Machine;
use crate::tables::schema::{
    BACKOFF, DEAD, JOB_STATES, Job, JobState, LEASED, ObjectKey, RunOutcome, Schedule, TickFailure,
    WAITING, WorkKey,
};
use crate::types::*;

/// The byte limit for a schedule's name, which is part of the merge key that keeps its jobs
/// from overlapping.
const NAME_MAX: usize = 240;
/// The limit in bytes for a calendar, and for the name of a time zone.
const CALENDAR_MAX: usize = 255;
const GRACE_MAX_MS: u64 = 86_400_000;
/// A tick that is late by no more than this is not shown as late.
pub(super) const LATE_MS: u64 = 1_000;
/// A schedule is shown as waiting if the jobs of its queue wait longer than this for a worker.
const BACKLOG_MS: u64 = 60_000;
/// So it is if this many runs were enqueued, and none has ended for that long.
const OPEN_RUNS_MAX: u64 = 3;
/// The maximum size of a job payload that is included in listings.
const LISTED_PAYLOAD_MAX: usize = 1_024;
/// The job header that names the schedule. `TICK_HEADER` holds the Unix time in milliseconds of
/// the tick, or of the request for a manual run.
const SCHEDULE_HEADER: &str = "tenure-schedule";
const TICK_HEADER: &str = "tenure-tick-ms";

// ---- Calls ----

/// Checks the job that each tick of a schedule will enqueue.
fn check_job_template(put: &v1::SchedulePutRequest) -> Result<(), RuleError> {
    let empty = v1::NewJob::default();
    let job = put.job.as_ref().unwrap_or(&empty);
    let reason =
        "the calendar determines when the job runs: use `delay_ms` to add a delay after each tick";
    ensure(job.run_at_unix_ms == 0, "job.run_at_unix_ms", reason)?;

    // The schedule itself decides which ticks are duplicates.
    let returns_existing = job.on_duplicate == v1::OnDuplicate::ReturnExisting as i32;
    ensure(returns_existing, "job.on_duplicate", "a schedule always uses RETURN_EXISTING")?;
    let reason = "only the first tick would run: use `no_overlap` or `merge_key`";
    ensure(job.key.is_empty(), "job.key", reason)?;
    let reason = "it cannot be used with `no_overlap`, which sets a key";
    ensure(!put.no_overlap || job.merge_key.is_empty(), "job.merge_key", reason)?;

    let has_reserved_header =
        [SCHEDULE_HEADER, TICK_HEADER].iter().any(|name| job.headers.contains_key(*name));
    let reason = "`tenure-schedule` and `tenure-tick-ms` are set by each tick";
    ensure(!has_reserved_header, "job.headers", reason)?;

    // The job must still be valid with the longest header that a tick can add.
    check_job(&job_of(&plan_from_request(put), &put.name, u64::MAX))
}

impl Rule for v1::SchedulePutRequest {
    /// The server has already parsed the calendar, and refused an invalid one.
    fn check(&self) -> Result<(), RuleError> {
        check_name("name", &self.name)?;
        for (field, text) in [("calendar", &self.calendar), ("time_zone", &self.time_zone)] {
            ensure(text.len() <= CALENDAR_MAX, field, "it can have at most 255 bytes")?;
        }
        ensure(
            !self.calendar.is_empty(),
            "calendar",
            "specify when the job runs, such as `0 3 * * *` or `@every 90s`",
        )?;

        let is_grace = self.grace_ms.is_none_or(|ms| (1..=GRACE_MAX_MS).contains(&ms));
        ensure(is_grace, "grace_ms", "it must be 1 to 86,400,000 ms")?;
        check_queue_name("queue", &self.queue)?;
        check_job_template(self)?;

        match self.expect.as_ref().map(|expect| expect.fact) {
            Some(None) => Err(RuleError::invalid(
                "expect",
                "specify a revision or `absent`, or leave `expect` out",
            )),
            Some(Some(Fact::Absent(false))) => Err(RuleError::invalid(
                "expect.absent",
                "to expect that it exists, specify its revision",
            )),
            Some(Some(Fact::Revision(0))) => {
                Err(RuleError::invalid("expect.revision", "a revision must be greater than zero"))
            }
            _ => Ok(()),
        }
    }

    /// Creates a schedule, or replaces its plan. Its history and a pause remain.
    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::SchedulePutReply, Rejection> {
        let key = commit.object_key::<Schedule>(self.name.as_bytes());
        let found = commit.object::<Schedule>(&key).cloned();
        match self.expect.as_ref().and_then(|expect| expect.fact) {
            Some(Fact::Revision(revision)) => check_expected(&self.name, revision, found.as_ref())?,
            Some(Fact::Absent(_)) => check_expected(&self.name, 0, found.as_ref())?,
            None => {}
        }

        let plan = Arc::new(plan_from_request(self));
        let created = found.is_none();
        let changed = commit.at;
        let reply = |revision: Revision| v1::SchedulePutReply {
            created,
            revision: revision.0,
            ..Default::default()
        };

        let schedule = match found {
            Some(old) if old.plan == plan => return Ok(reply(old.changed)),
            Some(old) => {
                // With an unchanged calendar, the next tick is kept. A different calendar starts
                // from now.
                let is_same =
                    old.plan.calendar == plan.calendar && old.plan.time_zone == plan.time_zone;
                let old = if is_same { old } else { commit.restart_calendar(old) };
                Schedule { plan, changed, tick_failure: None, ..old }
            }
            None => commit.restart_calendar(Schedule { plan, changed, ..Schedule::default() }),
        };
        commit.put_object(&key, schedule);
        Ok(reply(changed))
    }
}

impl Rule for v1::ScheduleDeleteRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        check_name("name", &self.name)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ScheduleDeleteReply, Rejection> {
        let key = commit.object_key::<Schedule>(self.name.as_bytes());
        let deleted = commit.object::<Schedule>(&key).is_some();
        commit.remove_object(&key);
        Ok(v1::ScheduleDeleteReply { deleted, ..Default::default() })
    }
}

impl Rule for v1::SchedulePauseRequest {
    const ONLY_FINALIZES: bool = true;

    fn check(&self) -> Result<(), RuleError> {
        check_name("name", &self.name)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::SchedulePauseReply, Rejection> {
        let revision = commit.pause_schedule(&self.name, true)?;
        Ok(v1::SchedulePauseReply { revision, ..Default::default() })
    }
}

impl Rule for v1::ScheduleResumeRequest {
    fn check(&self) -> Result<(), RuleError> {
        check_name("name", &self.name)
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ScheduleResumeReply, Rejection> {
        let revision = commit.pause_schedule(&self.name, false)?;
        Ok(v1::ScheduleResumeReply { revision, ..Default::default() })
    }
}

impl Rule for v1::ScheduleRunRequest {
    fn since(&self) -> u16 {
        Feature::MissedTicks.version_if(self.at_unix_ms.is_some())
    }

    fn check(&self) -> Result<(), RuleError> {
        check_name("name", &self.name)?;
        ensure(self.at_unix_ms.is_some() || !self.force, "force", "it needs the time of a tick")
    }

    fn run(&self, commit: &mut Commit<'_>) -> Result<v1::ScheduleRunReply, Rejection> {
        if let Some(at) = self.at_unix_ms {
            let job = commit.run_tick(&self.name, at, self.force)?;
            return Ok(v1::ScheduleRunReply { job: Some(job), ..Default::default() });
        }
        let (key, schedule) = commit.schedule(&self.name)?;

        // The job has a time like a tick, but no work key, so it never counts as that tick.
        let job = job_of(&schedule.plan, &self.name, commit.m.wall.0);
        let job = commit.enqueue_job(&schedule.plan.queue, &job, None)?;
        if !job.duplicate {
            commit.put_object(&key, schedule.with_job(&job, commit.m.wall));
        }
        Ok(v1::ScheduleRunReply { job: Some(job), ..Default::default() })
    }
}

impl Commit<'_> {
    pub(super) fn schedule(&self, name: &str) -> Result<(ObjectKey, Schedule), RuleError> {
        let key = self.object_key::<Schedule>(name.as_bytes());
        let found = self.object::<Schedule>(&key).cloned();
        Ok((key, found.ok_or_else(|| RuleError::not_found("schedule", name))?))
    }

    /// Pauses or resumes a schedule, and returns the revision of the commit that did it.
    fn pause_schedule(&mut self, name: &str, paused: bool) -> Result<u64, RuleError> {
        let (key, schedule) = self.schedule(name)?;
        if schedule.paused == paused {
            return Ok(schedule.changed.0);
        }
        let schedule = self.restart_calendar(schedule);
        self.put_object(&key, Schedule { paused, changed: self.at, ..schedule });
        Ok(self.at.0)
    }

    /// Applies a tick that the leader has proposed: advances the schedule, and enqueues its job
    /// unless the leader has chosen to skip it.
    pub(crate) fn tick(&mut self, tick: &ScheduleTick) -> TickOutcome {
        let Ok((key, schedule)) = self.schedule(&tick.name) else { return TickOutcome::Stale };

        // The proposal is stale if the schedule has changed since the leader read it, or if another
        // leader has run the tick. `seen` is the last tick that the proposer knew.
        let repeats_last_run = tick.run && tick.at == schedule.last;
        let is_new = schedule.last == tick.seen && !repeats_last_run;
        if schedule.changed != tick.changed || schedule.paused || !is_new || tick.next <= tick.at {
            return TickOutcome::Stale;
        }

        // A tick of a lost period may have run, so it is only listed as missed. During a hold, any
        // other tick stays due, as in an outage.
        let is_lost = tick.at <= self.m.lost_until().0 && self.m.has(Feature::LostPeriods);
        let must_wait = if is_lost { tick.run } else { self.m.holds_work() };
        if must_wait {
            return TickOutcome::Stale;
        }

        let mut advanced = Schedule { last: tick.at, next: Some(tick.next), ..schedule.clone() };
        advanced.started = WallTime(0);
        advanced.forget_missed_after(tick.at);
        if let Some(ticks) = tick.missed {
            advanced.add_missed(ticks);
        }

        if tick.run {
            let job = job_of(&schedule.plan, &tick.name, tick.at);
            let work_key = WorkKey::of_tick(&tick.name, tick.at);
            match self.enqueue_job(&schedule.plan.queue, &job, work_key) {
                // The tick was on time, but has merged into an existing job.
                Ok(job) if job.duplicate => {
                    advanced.skipped += 1;
                    advanced.was_missed = false;

                    // Only a slow job may cost a tick. An outage, or making up for one, must not.
                    if schedule.is_catching_up || tick.missed.is_some() {
                        advanced.add_missed(TickRange { first: tick.at, last: tick.at, count: 1 });
                    }
                }
                Ok(job) => {
                    advanced = advanced.with_job(&job, self.m.wall);
                    if tick.recovers {
                        advanced.dismiss_missed();
                    }
                }
                Err(error) => return self.refuse_tick(&key, schedule, tick.at, error),
            }
            advanced.tick_failure = None;
        } else if schedule.next.is_some_and(|next| next <= tick.at) {
            // A due tick was too late to run. If none was due, the proposal only sets the time from
            // which the calendar counts.
            advanced.skipped += 1;
            advanced.was_missed = true;
        }

        self.put_object(&key, advanced);
        TickOutcome::Accepted
    }

    /// Leaves a tick due, and stores why its queue has refused the job.
    fn refuse_tick(
        &mut self,
        key: &ObjectKey,
        schedule: Schedule,
        at: u64,
        error: RuleError,
    ) -> TickOutcome {
        let RuleError { code, reason, .. } = error;

        // Store the failure only once, even if the tick is proposed repeatedly.
        let is_stored = schedule
            .tick_failure
            .as_ref()
            .is_some_and(|stored| stored.at == at && stored.code == code);
        if !is_stored {
            let reason = texts::padded(&reason, texts::MESSAGE_BYTES + schedule.plan.queue.len());
            let tick_failure = Some(TickFailure { at, code, reason });
            self.put_object(key, Schedule { tick_failure, ..schedule });
        }
        TickOutcome::Refused(reason)
    }

    /// If a schedule has enqueued this job, records there that the job has finished, has failed
    /// an attempt, or is suspended. `state` is an index into `JOB_STATES`.
    pub(super) fn record_run(&mut self, queue: &ObjectKey, id: JobId, job: &Job, state: usize) {
        let mut headers = job.options.iter().flat_map(|options| &options.headers);
        let Some((_, name)) = headers.find(|(header, _)| &**header == SCHEDULE_HEADER) else {
            return;
        };
        let key = ObjectKey::of::<Schedule>(queue.namespace(), name.as_bytes());
        let Some(schedule) = self.object::<Schedule>(&key) else { return };

        // Any producer can set the header, and a handler may copy it to the jobs that it enqueues.
        // So the job must be the schedule's newest, or that of an earlier tick. Only the job of a
        // tick has a work key without an idempotency key.
        let is_tick = job.work_key().is_some() && job.idempotency_key().is_none();
        let is_own = schedule.job_id.is_some_and(|newest| id == newest || (id < newest && is_tick));
        if !is_own {
            return;
        }

        // A slow job must not overwrite the outcome of a later one. But a suspension must not hide
        // another job's death, or a schedule whose jobs all die after a long wait would look fine.
        let replaces = |known: RunOutcome| match (usize::from(known.state), state) {
            (WAITING, DEAD) => true,
            (DEAD, WAITING) => known.job == id,
            _ => known.job <= id,
        };
        let outcome = Some(RunOutcome { job: id, state: state as u8 });
        if schedule.outcome != outcome && schedule.outcome.is_none_or(replaces) {
            let schedule = Schedule { outcome, open_runs: 0, ..schedule.clone() };
            self.put_object(&key, schedule);
        }
    }
}

/// The plan in the request, with defaults filled in.
fn plan_from_request(it: &v1::SchedulePutRequest) -> v1::Schedule {
    v1::Schedule {
        calendar: it.calendar.trim().to_owned(),
        time_zone: it.time_zone.clone(),
        queue: it.queue.clone(),
        job: Some(it.job.clone().unwrap_or_default()),
        no_overlap: it.no_overlap,
        grace_ms: it.grace_ms(),
        ..Default::default()
    }
}

/// Builds the job to enqueue for a scheduled tick or a manual run.
pub(super) fn job_of(plan: &v1::Schedule, name: &str, unix_ms: u64) -> v1::NewJob {
    let mut job = plan.job.clone().unwrap_or_default();
    if plan.no_overlap {
        job.merge_key = format!("schedule:{name}");
        job.merge_scope = v1::MergeScope::UntilDone.into();
    }
    job.headers.insert(SCHEDULE_HEADER.to_owned(), name.to_owned());
    job.headers.insert(TICK_HEADER.to_owned(), unix_ms.to_string());
    job
}

pub(crate) fn check_name(field: &str, name: &str) -> Result<(), RuleError> {
    ensure(
        (1..=NAME_MAX).contains(&name.len()),
        field,
        "the name of a schedule must have 1 to 240 bytes",
    )
}

/// Refuses unless the schedule was last changed at revision `expected`. Zero expects that the
/// schedule does not exist.
fn check_expected(name: &str, expected: u64, found: Option<&Schedule>) -> Result<(), RuleError> {
    let revision = found.map_or(0, |schedule| schedule.changed.0);
    if expected == revision {
        return Ok(());
    }
    let reason = match found {
        None => format!("schedule `{name}` does not exist"),
        Some(_) => format!("schedule `{name}` was changed at revision {revision}"),
    };
    Err(RuleError::conflict(name, reason).fact("revision", revision))
}

// ---- Reads ----

/// The server adds the future ticks, which it computes from the calendar.
impl Read for v1::ScheduleGetRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::ScheduleGetReply, RuleError> {
        check_name("name", &self.name)?;
        let schedule = view.get::<Schedule>("schedule", &self.name)?.to_message(
            self.name.clone(),
            view,
            usize::MAX,
        );
        Ok(v1::ScheduleGetReply { schedule: Some(schedule), ..Default::default() })
    }
}

impl Read for v1::ScheduleListRequest {
    fn read(&self, view: &QueryContext<'_>) -> Result<v1::ScheduleListReply, RuleError> {
        let to_message = |name, it: &Schedule| Some(it.to_message(name, view, LISTED_PAYLOAD_MAX));
        let (schedules, next) = view.list((&*self.prefix, &*self.after, self.limit), to_message)?;
        Ok(v1::ScheduleListReply { schedules, next, ..Default::default() })
    }
}

impl Schedule {
    /// The schedule as the API shows it. A payload above `payload_max` is left out.
    fn to_message(
        &self,
        name: String,
        view: &QueryContext<'_>,
        payload_max: usize,
    ) -> v1::Schedule {
        let mut job = self.plan.job.clone();
        if let Some(job) = &mut job
            && job.payload.len() + job.payload_bytes.len() > payload_max
        {
            job.payload.clear();
            job.payload_bytes.clear();
        }

        let last_job =
            self.job_id.and_then(|id| view.machine.objects.get::<Job>(&id.key(view.namespace)));
        let failure = self.tick_failure.as_ref();

        v1::Schedule {
            name,
            job,
            state: self.state(view, last_job).to_owned(),
            paused: self.paused,
            revision: self.changed.0,

            last_unix_ms: self.last,
            next_unix_ms: self.next.into_iter().filter(|_| !self.paused).collect(),
            late_ms: self.late_ms(view).unwrap_or(0),
            enqueued: self.enqueued,
            skipped: self.skipped,
            last_error: failure.map_or("", |failure| failure.reason.trim_end()).to_owned(),
            last_error_unix_ms: failure.map_or(0, |failure| failure.at),

            job_id: self.job_id.map(|id| id.to_string()).unwrap_or_default(),
            last_run_unix_ms: self.last_run.0,
            last_run_state: self.last_run_state(last_job).unwrap_or_default().to_owned(),
            failed_job_id: self.failed_job().map(|id| id.to_string()).unwrap_or_default(),

            missed: self.missed.iter().map(|range| range.to_message(view.machine)).collect(),
            missed_unlisted: self.missed_unlisted,
            missed_total: self.missed_total,
            ..(*self.plan).clone()
        }
    }

    /// One word for the schedule's health: its most serious problem, or `ok`.
    fn state(&self, view: &QueryContext<'_>, last_job: Option<&Job>) -> &'static str {
        if self.paused {
            "paused"
        } else if self.tick_failure.is_some() {
            "refused"
        } else if self.late_ms(view).is_some() {
            "late"
        } else if self.failed_job().is_some() {
            "failing"
        } else if self.has_missed() {
            "missed"
        } else if self.has_backlog(view, last_job) {
            "waiting"
        } else if self.skipped > 0 {
            "overlapping"
        } else {
            "ok"
        }
    }

    /// How long the next tick is overdue, if that is long enough to report.
    fn late_ms(&self, view: &QueryContext<'_>) -> Option<u64> {
        Some(view.wall.0.saturating_sub(self.next?)).filter(|ms| *ms > LATE_MS)
    }

    /// The job with the newest outcome, if that outcome was a failure.
    fn failed_job(&self) -> Option<JobId> {
        let outcome = self.outcome?;
        matches!(usize::from(outcome.state), BACKOFF | DEAD).then_some(outcome.job)
    }

    /// The state of the newest job. If that is no longer kept, its outcome may still be known.
    fn last_run_state(&self, last_job: Option<&Job>) -> Option<&'static str> {
        if let Some(job) = last_job {
            return Some(job.state.name());
        }

        let outcome = self.outcome.filter(|outcome| Some(outcome.job) == self.job_id)?;
        match usize::from(outcome.state) {
            ..=LEASED => None,
            state => JOB_STATES.get(state).copied(),
        }
    }

    /// Whether the schedule's jobs have been waiting for a worker, or piling up, for too long.
    fn has_backlog(&self, view: &QueryContext<'_>, last_job: Option<&Job>) -> bool {
        // Judge by the queue, because the last job of a frequent schedule is always new.
        let machine = view.machine;
        let ready_since = last_job
            .filter(|job| matches!(job.state, JobState::Ready { .. } | JobState::Held))
            .and_then(|job| machine.objects.indexes.jobs.of_queue(job.queue)?.ready_since());
        if ready_since.is_some_and(|since| machine.ms_since(since) + view.idle_ms > BACKLOG_MS) {
            return true;
        }

        self.open_runs >= OPEN_RUNS_MAX
            && view.wall.0 > self.open_since.0.saturating_add(BACKLOG_MS)
    }

    /// The schedule after it has enqueued this job.
    pub(super) fn with_job(self, job: &v1::EnqueuedJob, last_run: WallTime) -> Self {
        Self {
            enqueued: self.enqueued + 1,
            job_id: JobId::parse(&job.id),
            last_run,
            skipped: 0,
            is_catching_up: false,
            open_runs: self.open_runs + 1,
            open_since: if self.open_runs == 0 { last_run } else { self.open_since },
            ..self
        }
    }
}

/// A schedule whose next tick is due, for the leader.
#[derive(Clone, Debug, PartialEq)]
pub struct DueSchedule {
    pub namespace: NamespaceId,
    pub name: Box<str>,
    pub schedule: Schedule,
}

impl Machine {
    /// Refuses unless the schedule was last changed at the expected revision.
    pub(crate) fn check_schedule_at(
        &self,
        namespace: NamespaceId,
        at: &v1::ScheduleAt,
    ) -> Result<(), RuleError> {
        check_expected(&at.name, at.revision, self.object(namespace, at.name.as_bytes()))
    }

    /// Up to `max` schedules of all namespaces that are due at this instant of the leader's clock,
    /// the longest due first. For the next page, pass the last schedule of this one.
    pub fn due_schedules(
        &self,
        now: u64,
        after: Option<&DueSchedule>,
        max: usize,
    ) -> Vec<DueSchedule> {
        let cursor = |last: &DueSchedule| {
            let key = ObjectKey::of::<Schedule>(last.namespace, last.name.as_bytes());
            Some((last.schedule.due()?, key))
        };
        let from = after.and_then(cursor).map_or(Bound::Unbounded, Bound::Excluded);
        let due = self.objects.indexes.schedules.due.range((from, Bound::Unbounded));
        due.take_while(|(at, _)| *at <= now)
            .filter_map(|(_, key)| self.due_schedule(key))
            .take(max)
            .collect()
    }

    fn due_schedule(&self, key: &ObjectKey) -> Option<DueSchedule> {
        let schedule = self.objects.get::<Schedule>(key)?.clone();
        let name = std::str::from_utf8(key.name()).ok()?.into();
        Some(DueSchedule { namespace: key.namespace(), name, schedule })
    }

    /// Up to `max` schedules whose last tick is after this instant, the furthest first. That
    /// happens when a clock was ahead.
    pub fn schedules_ahead(&self, now: u64, max: usize) -> Vec<DueSchedule> {
        let last = self.objects.indexes.schedules.last.iter().rev();
        last.take_while(|(at, _)| *at > now)
            .filter_map(|(_, key)| self.due_schedule(key))
            .take(max)
            .collect()
    }

    /// The time of the earliest tick of any schedule after `now`, by the leader's clock.
    pub fn next_schedule(&self, now: u64) -> Option<u64> {
        let due = &self.objects.indexes.schedules.due;
        // Search from `now + 1` with the smallest object key, because there is no largest key to
        // exclude everything at `now`.
        let first = (now.checked_add(1)?, ObjectKey::of::<Schedule>(NamespaceId(0), b""));
        due.range(first..).next().map(|(at, _)| *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_overlap_deduplicates_until_the_job_is_done() {
        let job =
            v1::NewJob { merge_scope: v1::MergeScope::UntilStarted.into(), ..Default::default() };
        let plan = v1::Schedule { job: Some(job), no_overlap: true, ..Default::default() };
        let job = job_of(&plan, "s", 0);
        assert_eq!((&*job.merge_key, job.merge_scope()), ("schedule:s", v1::MergeScope::UntilDone));
    }
}
