//! Jobs, with their options, states, steps and waits.

use std::sync::Arc;

use tenure_wire::tenure::v1;

use super::{DropRank, END_RESERVED_BYTES, ObjectKey, Tracked, WorkKey};
use crate::entry::codec;
use crate::entry::coded::{coded_enum, coded_struct};
use crate::entry::command::JobId;
use crate::tables::format0::begun_steps;
use crate::types::*;

coded_enum! {
    /// How long a job's merge key absorbs other jobs with the same key.
    #[derive(Copy, Eq)]
    pub enum MergeScope as "a scope of a merge key" {
        /// Until the job is done, dead or cancelled, however long that takes.
        UntilDone = 1,
        /// Until the job is delivered for the first time.
        UntilStarted = 2,
    }
}

coded_struct! {
    /// A job's merge key and scope. Within the scope, another job with a byte-identical key
    /// is a duplicate.
    pub struct MergeKey as "a merge key" {
        pub key: Arc<str>,
        pub scope: MergeScope,
    }
}

coded_struct! {
    /// The optional settings of a job. A zero or empty value selects the queue's setting.
    #[derive(Default)]
    pub struct JobOptions as "terms of a job" {
        /// The job's tenant. A queue serves its tenants round robin.
        pub tenant: Option<Arc<str>>,
        /// The job's FIFO group. Jobs in one group run in the order in which they were enqueued.
        pub group: Option<Arc<str>>,
        pub merge: Option<MergeKey>,
        pub(crate) key: Option<WorkKey>,
        /// Whether the key stays used even if the job is removed before its first delivery.
        pub(crate) keeps_key: bool,
        pub max_attempts: u32,
        pub visibility_ms: u64,
        /// How long the record of the finished job is kept.
        pub retention_ms: Option<u64>,
        /// A job that is not delivered within this time becomes a dead letter.
        pub ttl_ms: u64,
        pub headers: Vec<(Box<str>, Box<str>)>,
        /// W3C trace context.
        pub traceparent: Box<str>,
        pub tracestate: Box<str>,
        pub(crate) steps: Option<Box<JobSteps>>,
        pub(crate) waits: Vec<JobWait>,
        pub(crate) cleanup: Option<CleanupLink>,
    }
    since version 2 {
        pub(crate) dropped_values: Vec<DroppedValue>,
        /// The longest retention of the keys that the handler has derived from the job's effect
        /// key: see `rules/queues/children.rs`.
        pub(crate) child_retention_ms: u64,
    }
    since version 3 {
        pub(crate) used_records: Option<UsedRecords>,
        /// The token of the last delivery in which a `once` came too late to repeat its work.
        pub(crate) refused_delivery: Option<Revision>,
        /// How far the handler has got in any attempt: see `rules/queues/patches.rs`.
        pub(crate) furthest: Option<Checkpoint>,
        pub(crate) patches: Vec<Patch>,
        /// From when on the job may have run without a trace: see `rules/queues/lost_jobs.rs`.
        pub(crate) lost_since: Option<WallTime>,
    }
}

coded_enum! {
    /// A step or a wait of a job, by its position in the job's list of those.
    #[derive(Copy, Eq)]
    pub(crate) enum Checkpoint as "a checkpoint of a job" {
        Step(u8) = 1,
        Wait(u8) = 2,
    }
}

coded_struct! {
    /// The decision whether a job takes the code that a deployment has added.
    pub(crate) struct Patch as "a patch of a job" {
        pub(crate) name: Box<str>,
        pub(crate) is_applied: bool,
    }
}

coded_struct! {
    /// The idempotency records on which a job's handler relies, other than its steps: see
    /// `rules/queues/used_records.rs`.
    #[derive(Copy)]
    pub(crate) struct UsedRecords as "the records of a job" {
        /// How many of the handler's calls have met work that is done, or may be. Never zero.
        pub(crate) calls: u32,
        /// None of the records expires before this time.
        pub(crate) kept_until: LogTime,
        /// Set by a redrive that was not forced.
        pub(crate) redrive: Option<RedriveDeadline>,
    }
}

coded_struct! {
    /// The time by which a redriven job must begin, because a record may expire then.
    #[derive(Copy)]
    pub(crate) struct RedriveDeadline as "the deadline of a redrive" {
        /// The job's token at the redrive. Its next delivery ends the deadline.
        pub(crate) token: Revision,
        pub(crate) at: Age,
    }
}

coded_struct! {
    /// What a job shows of a value that was sent to it, and not stored.
    pub(crate) struct DroppedValue as "a dropped value" {
        pub(crate) name: Box<str>,
        pub(crate) start: Box<str>,
        /// Whether it came too late. Otherwise it conflicted.
        pub(crate) is_late: bool,
        pub(crate) sent: LogTime,
    }
}

impl DroppedValue {
    pub(crate) fn bytes(&self) -> usize {
        DROPPED_VALUE_BYTES + self.name.len() + self.start.len()
    }
}

coded_enum! {
    /// What a job has to do with cleanups: see `rules/queues/cleanups.rs`.
    pub(crate) enum CleanupLink as "the cleanup of a job" {
        /// The job has reserved the memory for a cleanup.
        Reserved = 1,
        /// The job has ended badly, and this cleanup can still run.
        Open(JobId) = 2,
        /// Its cleanup is done, or else was cancelled or deleted.
        Over { id: JobId, is_done: bool } = 3,
        /// The job is itself a cleanup.
        Of(Box<EndedJob>) = 4,
    }
}

coded_struct! {
    /// What a cleanup remembers of its job, which may be removed before it.
    pub(crate) struct EndedJob as "the job of a cleanup" {
        pub(crate) id: JobId,
        /// The job's idempotency key, or empty.
        pub(crate) key: Box<str>,
        pub(crate) effect_key: Box<str>,
        pub(crate) cause: CleanupCause,
        /// Whether a restore may have lost attempts of the job.
        pub(crate) may_have_lost_steps: bool,
        /// The last step whose outcome the cleanup has found unknown, or empty.
        pub(crate) awaited_step: Box<str>,
        /// How many steps the job had begun. After a restore, it gains further names by the
        /// cleanup's questions, which may be misspelt.
        pub(crate) begun_steps: u32 [begun_steps],
    }
}

coded_enum! {
    /// The ends of a job that start a cleanup.
    #[derive(Copy, Eq)]
    pub(crate) enum CleanupCause as "the cause of a cleanup" {
        AttemptsSpent = 1,
        Rejected = 2,
        Expired = 3,
        Cancelled = 4,
    }
}

/// Begins the scope of the steps of jobs. The name of a queue follows.
pub const STEP_SCOPE_PREFIX: &str = "job-steps/";

/// Whether the idempotency record with this key is a step of a job.
pub(crate) fn is_step(record: &ObjectKey) -> bool {
    record.name().starts_with(STEP_SCOPE_PREFIX.as_bytes())
}

coded_struct! {
    /// The steps that a job has begun: see `rules/queues/steps.rs`.
    #[derive(Default)]
    pub(crate) struct JobSteps as "the steps of a job" {
        /// It is stored because a redrive can move the job to another queue.
        pub(crate) scope: Box<str>,
        pub(crate) names: Vec<Box<str>>,
        /// The token of the last delivery that was released to wait for a step.
        pub(crate) awaited_by: Revision,
    }
    since version 2 {
        /// The positions in `names` of the steps that a handler may skip.
        pub(crate) optional: Vec<u8>,
        /// The last change of the handler that has stopped the job.
        pub(crate) change: Option<Box<StepChange>>,
    }
    since version 3 {
        /// How many steps had an outcome when the last delivery ended. This and the next two fields
        /// belong to `rules/queues/progress.rs`.
        pub(crate) finished: u8,
        /// How many of the job's attempts do not count, because they have finished a step.
        pub(crate) uncounted_attempts: u8,
        /// Whether the job has a time to live, and none of its steps may have had an effect.
        pub(crate) can_expire: bool,
    }
}

coded_struct! {
    /// New work that was refused: see `rules/queues/step_changes.rs`.
    pub(crate) struct StepChange as "a change of steps" {
        /// The token of the delivery that has tried to begin it.
        pub(crate) token: Revision,
        /// The name of the step or the wait, or the scope of the `once`.
        pub(crate) name: Box<str>,
        /// The positions of the steps that this delivery had skipped.
        pub(crate) skipped: Vec<u8>,
    }
    since version 3 {
        pub(crate) kind: NewWork,
        pub(crate) skipped_waits: Vec<u8>,
    }
}

coded_enum! {
    /// What a changed handler can begin.
    #[derive(Copy, Default, Eq)]
    pub(crate) enum NewWork as "a kind of new work" {
        #[default]
        Step = 1,
        Wait = 2,
        Once = 3,
    }
}

coded_struct! {
    /// A wait or a sleep of a job: see `rules/queues/waits.rs`.
    pub(crate) struct JobWait as "a wait of a job" {
        pub(crate) name: Box<str>,
        /// `None` until the handler has reached the wait.
        pub(crate) timer: Option<WaitTimer>,
        pub(crate) value: Option<SentValue>,
    }
}

coded_struct! {
    pub(crate) struct WaitTimer as "the timer of a wait" {
        pub(crate) began: LogTime,
        pub(crate) deadline: Age,
        pub(crate) is_sleep: bool,
        /// Whether a rule has acted on the deadline, which then stays passed whatever the clock
        /// says.
        pub(crate) has_fired: bool,
        /// The token of the last delivery that has found the wait pending. Zero if there was none,
        /// or if an operator has allowed the job to leave the value unread.
        pub(crate) pending_for: Revision,
        /// Whether the job has been suspended for this wait.
        pub(crate) has_suspended: bool,
    }
    since version 3 {
        /// The time of day at which a sleep ends. `deadline` is then only an estimate.
        pub(crate) until: Option<WallTime>,
        /// Whether an operator has allowed the handler to skip this wait.
        pub(crate) is_optional: bool,
    }
}

coded_struct! {
    pub(crate) struct SentValue as "a value for a job" {
        /// Only its start remains if it was read and the job is done or cancelled.
        pub(crate) text: Arc<str>,
        /// The length of the whole value.
        pub(crate) size: u32,
        pub(crate) digest: [u8; 16],
        pub(crate) arrived: LogTime,
        /// The same moment on the clock of deadlines.
        pub(crate) arrived_age: Age,
        pub(crate) is_read: bool,
    }
}

coded_struct! {
    /// A delivery in progress.
    pub struct JobLease as "a delivery" {
        pub worker: Box<str>,
        pub since: LogTime,
        /// When the visibility timeout ends.
        pub until: LogTime,
        /// Heartbeats cannot extend the visibility beyond this time.
        pub run_until: LogTime,
        /// How long a heartbeat extends the visibility by default.
        pub visibility_ms: u64,
        /// Whether the worker was asked to stop.
        pub cancel: bool,
        /// The progress that the last heartbeat reported.
        pub progress: Box<str>,
        /// What the worker of an earlier delivery has reported meanwhile. It finishes the job when
        /// this delivery ends.
        pub(crate) late: Option<LateReport>,
        /// The call that has received the job, if its receiver numbers its calls.
        pub(crate) call: Option<ReceiveCall>,
        /// The bytes that the handler's calls have taken from the memory reserve.
        pub(crate) reserve_used: u64,
    }
    since version 2 {
        /// The reason that came with the request to stop.
        pub(crate) cancel_reason: Box<str>,
        /// The positions of the job's earlier steps that this delivery has not reached.
        pub(crate) unreplayed: Vec<u8>,
    }
    since version 3 {
        /// Likewise for the waits that have begun.
        pub(crate) unreplayed_waits: Vec<u8>,
        /// Whether this delivery has yet to reach the job's furthest checkpoint.
        pub(crate) is_behind: bool,
    }
}

coded_struct! {
    /// One numbered call of a receiver.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub(crate) struct ReceiveCall as "a call of a receiver" {
        /// A hash of the receiver's namespace, user and name.
        pub(crate) receiver: u64,
        pub(crate) sequence: u64,
    }
}

coded_enum! {
    /// How a handler has ended after its delivery.
    pub(crate) enum LateReport as "a late report" {
        /// It has succeeded, with this result unless that is lost.
        Succeeded(Option<Box<[u8]>>) = 1,
        /// It may have stopped halfway.
        Unconfirmed = 2,
    }
}

coded_struct! {
    /// The details of a finished job: done, dead or cancelled.
    pub struct JobEnd as "a finished job" {
        pub at: LogTime,
        /// When the job's record is removed.
        pub remove_at: LogTime,
        /// The reason, if the job is dead or cancelled.
        pub reason: Box<str>,
        /// The result, if the job is done.
        pub result: Box<[u8]>,
        /// The length of the whole payload.
        pub(crate) payload_size: u32,
        /// The worker and the start of the delivery that ended with the job, unless `past` has it.
        pub(crate) delivery: Option<(Box<str>, LogTime)>,
        /// What remains of the steps of a done or cancelled job.
        pub(crate) steps: Vec<StepSummary>,
    }
    since version 2 {
        /// Whether a later job of its group has succeeded while this one was dead.
        pub(crate) is_overtaken: bool,
    }
}

coded_struct! {
    /// A step of a job, without its value.
    pub(crate) struct StepSummary as "the summary of a step" {
        pub(crate) name: Box<str>,
        pub(crate) state: Box<str>,
        pub(crate) attempts: u32,
        pub(crate) began: LogTime,
        pub(crate) ended: Option<LogTime>,
    }
    since version 2 {
        /// The start of its stored failure's message.
        pub(crate) error: Box<str>,
    }
}

impl JobEnd {
    fn bytes(&self) -> usize {
        let step_bytes =
            |step: &StepSummary| STEP_SUMMARY_BYTES + step.name.len() + step.error.len();
        let steps: usize = self.steps.iter().map(step_bytes).sum();
        let delivery = self.delivery.as_ref().map_or(0, |(worker, _)| 32 + worker.len());
        64 + self.reason.len() + self.result.len() + delivery + steps
    }
}

coded_enum! {
    /// When a delayed job is to be delivered.
    #[derive(Copy, Eq)]
    pub enum DueTime as "a time for a job" {
        After(Age) = 1,
        At(WallTime) = 2,
    }
}

coded_enum! {
    /// Why a job pauses between two deliveries. Callers see each cause as a state of its own.
    #[derive(Copy, Eq)]
    pub enum PauseCause as "a cause of a pause" {
        /// An attempt has failed.
        Backoff = 1,
        /// The worker has released the job.
        Snooze = 2,
        Sleep = 3,
        Wait = 4,
        /// The outcome of a step is unknown.
        Decision = 5,
    }
}

coded_enum! {
    /// The states of a job, in the order of its life. The numbers never change.
    pub enum JobState as "a state of a job" {
        /// Enqueued for later.
        Scheduled(DueTime) = 1,
        /// The job was released or has failed, and waits to be delivered again.
        Paused { cause: PauseCause, until: Age } = 2,
        /// The job waits for earlier jobs of its group.
        Held = 3,
        /// Ready for delivery. `sequence` is the job's position in the round robin of tenants.
        Ready { sequence: u64, since: Age } = 4,
        Leased(Arc<JobLease>) = 5,
        Done(Arc<JobEnd>) = 6,
        Dead(Arc<JobEnd>) = 7,
        Cancelled(Arc<JobEnd>) = 8,
        /// Dead, and its cleanup is done.
        CleanedUp(Arc<JobEnd>) = 9,
    }
}

/// The names of the states: the pending ones, the running one, and the finished ones.
pub const JOB_STATES: [&str; 13] = [
    "scheduled",
    "backoff",
    "snoozed",
    "sleeping",
    "waiting",
    "needs-decision",
    "held",
    "ready",
    "leased",
    "done",
    "dead",
    "cancelled",
    "cleaned-up",
];
/// Indexes into `JOB_STATES`.
pub(crate) const SCHEDULED: usize = 0;
pub(crate) const BACKOFF: usize = 1;
pub(crate) const SNOOZED: usize = 2;
pub(crate) const SLEEPING: usize = 3;
pub(crate) const WAITING: usize = 4;
pub(crate) const NEEDS_DECISION: usize = 5;
pub(crate) const HELD: usize = 6;
pub(crate) const READY: usize = 7;
pub(crate) const LEASED: usize = 8;
pub(crate) const DONE: usize = 9;
pub(crate) const DEAD: usize = 10;
pub(crate) const CANCELLED: usize = 11;
pub(crate) const CLEANED_UP: usize = 12;

/// The state of a single job, by its index. Only counts and lists set cleaned-up jobs apart: for a
/// caller that waits for its result, such a job is still dead.
pub(crate) fn job_state_name(index: usize) -> &'static str {
    JOB_STATES[if index == CLEANED_UP { DEAD } else { index }]
}

impl JobState {
    /// The index of the state's name in `JOB_STATES`.
    pub fn index(&self) -> usize {
        match self {
            Self::Scheduled(_) => SCHEDULED,
            Self::Paused { cause, .. } => match cause {
                PauseCause::Backoff => BACKOFF,
                PauseCause::Snooze => SNOOZED,
                PauseCause::Sleep => SLEEPING,
                PauseCause::Wait => WAITING,
                PauseCause::Decision => NEEDS_DECISION,
            },
            Self::Held => HELD,
            Self::Ready { .. } => READY,
            Self::Leased(_) => LEASED,
            Self::Done(_) => DONE,
            Self::Dead(_) => DEAD,
            Self::Cancelled(_) => CANCELLED,
            Self::CleanedUp(_) => CLEANED_UP,
        }
    }

    pub fn name(&self) -> &'static str {
        job_state_name(self.index())
    }

    /// Whether the job waits for a delivery.
    pub fn is_pending(&self) -> bool {
        self.index() <= READY
    }

    /// Whether the job's handler is in a wait or a sleep.
    pub(crate) fn is_suspended(&self) -> bool {
        matches!(self.index(), SLEEPING | WAITING)
    }

    pub fn finished(&self) -> Option<&JobEnd> {
        match self {
            Self::Done(end) | Self::Dead(end) | Self::Cancelled(end) | Self::CleanedUp(end) => {
                Some(end)
            }
            _ => None,
        }
    }
}

coded_enum! {
    /// How a delivery ended, for deliveries that did not finish the job.
    #[derive(Copy, Eq)]
    pub enum DeliveryOutcome as "an end of a delivery" {
        /// The visibility timeout ended.
        Expired = 1,
        /// The worker reported a failure.
        Failed = 2,
        /// The worker released the job, which does not count as an attempt.
        Released = 3,
        /// The worker stopped waiting for a handler that was still running.
        Abandoned = 4,
        /// The delivery expired or was abandoned, and its handler succeeded later.
        Succeeded = 5,
        /// The handler returned after it was asked to stop, and may have finished.
        Unconfirmed = 6,
        /// The handler has reached a wait or a sleep, which does not count as an attempt.
        Suspended = 7,
    }
}

impl DeliveryOutcome {
    pub fn name(self) -> &'static str {
        match self {
            Self::Expired => "expired",
            Self::Failed => "failed",
            Self::Released => "released",
            Self::Abandoned => "abandoned",
            Self::Succeeded => "succeeded",
            Self::Unconfirmed => "unconfirmed",
            Self::Suspended => "suspended",
        }
    }

    pub(crate) fn uses_attempt(self) -> bool {
        !matches!(self, Self::Released | Self::Suspended)
    }
}

coded_struct! {
    /// A delivery that has ended.
    pub struct PastDelivery as "a past delivery" {
        pub attempt: u32,
        pub token: Revision,
        pub worker: Box<str>,
        pub since: LogTime,
        pub ended: LogTime,
        pub outcome: DeliveryOutcome,
        pub error: Box<str>,
    }
}

impl JobId {
    pub(crate) fn key(self, namespace: NamespaceId) -> ObjectKey {
        let mut name = [0; 12];
        name[..8].copy_from_slice(&self.revision.to_be_bytes());
        name[8..].copy_from_slice(&self.index.to_be_bytes());
        ObjectKey::of::<Job>(namespace, &name)
    }

    /// The span whose watchers learn of the job's end.
    pub fn span(self, namespace: NamespaceId) -> Span {
        Span::one(self.key(namespace).native_key())
    }

    pub(crate) fn of_key(key: &ObjectKey) -> Self {
        let number = |bytes: &[u8]| bytes.iter().fold(0u64, |n, &byte| n << 8 | u64::from(byte));
        let name = key.name();
        let (revision, index) = name.split_at(name.len().min(8));
        Self { revision: number(revision), index: number(index) as u32 }
    }
}

coded_struct! {
    /// A job, stored under its id.
    pub struct Job as "a job" {
        /// The number of the job's queue.
        pub queue: u64,
        /// The job's payload. Only its start remains once the job is done or cancelled.
        pub payload: Arc<[u8]>,
        /// 7 minus the job's priority: lower ranks are delivered first.
        pub rank: u8,
        /// The number of deliveries that count as attempts.
        pub attempt: u32,
        /// The token of the newest delivery. Zero if there was none.
        pub token: Revision,
        pub enqueued: LogTime,
        /// When the job was enqueued, as an `Age`: log time plus the time without a leader.
        pub enqueued_age: Age,
        /// The time of day of the enqueue. It only serves to make the effect key unique.
        pub enqueued_wall: WallTime,
        /// How many times in a row workers have released the job.
        pub release_count: u8,
        pub state: JobState,
        pub options: Option<Arc<JobOptions>>,
        /// A limited number of the job's past deliveries, oldest first.
        pub past: Option<Arc<Vec<PastDelivery>>>,
        /// The job's position in its FIFO group, if it was redriven (re-enqueued from the dead
        /// letters). Otherwise its id is its position.
        pub order: Option<Box<JobId>>,
    }
}

impl Job {
    pub fn priority(&self) -> i32 {
        7 - i32::from(self.rank)
    }

    pub(crate) fn tenant(&self) -> Option<&Arc<str>> {
        self.options.as_ref()?.tenant.as_ref()
    }

    pub(crate) fn group(&self) -> Option<&Arc<str>> {
        self.options.as_ref()?.group.as_ref()
    }

    pub(crate) fn merge(&self) -> Option<&MergeKey> {
        self.options.as_ref()?.merge.as_ref()
    }

    pub(crate) fn work_key(&self) -> Option<&WorkKey> {
        self.options.as_ref()?.key.as_ref()
    }

    pub(crate) fn waits(&self) -> &[JobWait] {
        self.options.as_ref().map_or(&[], |options| &options.waits)
    }

    pub(crate) fn patches(&self) -> &[Patch] {
        self.options.as_ref().map_or(&[], |options| &options.patches)
    }

    pub(crate) fn lost_since(&self) -> Option<WallTime> {
        self.options.as_ref()?.lost_since
    }

    pub(crate) fn cleanup_link(&self) -> Option<&CleanupLink> {
        self.options.as_ref()?.cleanup.as_ref()
    }

    /// The job that this one cleans up after.
    pub(crate) fn ended_job(&self) -> Option<&EndedJob> {
        if let CleanupLink::Of(ended) = self.cleanup_link()? { Some(ended) } else { None }
    }

    /// The job's cleanup, while that can still run.
    pub(crate) fn open_cleanup(&self) -> Option<JobId> {
        if let CleanupLink::Open(id) = self.cleanup_link()? { Some(*id) } else { None }
    }

    /// Whether the job has got a cleanup, and so must never run again.
    pub(crate) fn has_cleanup(&self) -> bool {
        matches!(self.cleanup_link(), Some(CleanupLink::Open(_) | CleanupLink::Over { .. }))
    }

    /// Whether the job has ended, and cannot be retried.
    pub(crate) fn is_final(&self) -> bool {
        matches!(self.state.index(), DONE | CANCELLED) || self.has_cleanup()
    }

    /// Whether `dead_blocks_group` makes the job's group wait for it.
    pub(crate) fn can_block_group(&self) -> bool {
        self.state.index() == DEAD || self.open_cleanup().is_some()
    }

    /// Whether the job belongs to work that has begun: it has been delivered and has a step, a
    /// wait, a sleep or a value, or it is a cleanup, or it has ended and waits for one.
    pub(crate) fn is_halfway(&self) -> bool {
        if self.state.finished().is_some() {
            return self.open_cleanup().is_some();
        }

        let has_progress = self.steps().is_some() || !self.waits().is_empty();
        (self.token != Revision(0) && has_progress) || self.ended_job().is_some()
    }

    /// The change of its handler's steps that the newest delivery has met.
    pub(crate) fn step_change(&self) -> Option<&StepChange> {
        self.steps()?.change.as_deref().filter(|change| change.token == self.token)
    }

    /// Whether the job waits because its handler's steps have changed.
    pub(crate) fn is_stopped(&self) -> bool {
        self.state.index() == NEEDS_DECISION && self.step_change().is_some()
    }

    pub(crate) fn steps(&self) -> Option<&JobSteps> {
        self.options.as_ref()?.steps.as_deref()
    }

    pub(crate) fn uncounted_attempts(&self) -> u32 {
        self.steps().map_or(0, |steps| steps.uncounted_attempts.into())
    }

    /// The attempts that count towards the job's limit and its backoff, including a running one.
    pub(crate) fn counted_attempts(&self) -> u32 {
        self.attempt.saturating_sub(self.uncounted_attempts())
    }

    /// The time of day until which the job sleeps, if its handler has named one.
    pub(crate) fn wake_time(&self) -> Option<WallTime> {
        if self.state.index() != SLEEPING {
            return None;
        }
        let timers = self.waits().iter().flat_map(|wait| &wait.timer);
        let mut awaited = timers.filter(|timer| timer.pending_for == self.token);
        awaited.find_map(|timer| timer.until)
    }

    pub(crate) fn waits_mut(&mut self) -> &mut [JobWait] {
        match &mut self.options {
            Some(options) if !options.waits.is_empty() => &mut Arc::make_mut(options).waits,
            _ => &mut [],
        }
    }

    /// The stored size of the values that were sent to the job.
    pub(crate) fn value_bytes(&self) -> usize {
        self.waits().iter().flat_map(|wait| &wait.value).map(|value| value.text.len()).sum()
    }

    /// The idempotency key that the producer has set.
    pub(crate) fn idempotency_key(&self) -> Option<&WorkKey> {
        self.work_key().filter(|key| key.retention_ms > 0)
    }

    /// The idempotency key, while the job or its cleanup is unfinished.
    pub(crate) fn open_key(&self) -> Option<&WorkKey> {
        let is_open = self.state.finished().is_none() || self.open_cleanup().is_some();
        self.idempotency_key().filter(|_| is_open)
    }

    /// Whether other jobs with its merge key are merged into this one.
    pub(crate) fn is_unique(&self) -> bool {
        match self.merge().map(|merge| merge.scope) {
            None => false,
            Some(MergeScope::UntilDone) => self.state.finished().is_none(),
            Some(MergeScope::UntilStarted) => self.state.is_pending() && self.token.0 == 0,
        }
    }

    /// The time from which no attempt may begin. A job has none once a step may have had an
    /// effect or a wait has begun, because it must be able to finish or undo its work.
    pub(crate) fn end_of_life(&self) -> Option<Age> {
        let ttl_ms = self.options.as_ref().map(|options| options.ttl_ms).filter(|ms| *ms > 0)?;
        let has_effect = self.steps().map_or(self.lost_since().is_some(), |it| !it.can_expire);
        let has_waited = self.waits().iter().any(|wait| wait.timer.is_some());
        (!has_effect && !has_waited).then(|| self.enqueued_age.plus(ttl_ms))
    }

    /// When the job becomes a dead letter, unless it is delivered before.
    pub(crate) fn expires(&self) -> Option<Age> {
        self.end_of_life().or_else(|| self.redrive_deadline()).filter(|_| self.state.is_pending())
    }

    pub(crate) fn redrive_deadline(&self) -> Option<Age> {
        let deadline = self.options.as_ref()?.used_records?.redrive?;
        (deadline.token == self.token).then_some(deadline.at)
    }

    /// The job's position in its FIFO group: its id, unless it was redriven from the dead letters.
    pub(crate) fn position_in_group(&self, id: JobId) -> JobId {
        self.order.as_deref().copied().unwrap_or(id)
    }

    /// The deliveries that have expired, the newest first.
    pub(crate) fn expiries(&self) -> impl Iterator<Item = &PastDelivery> {
        self.past
            .iter()
            .flat_map(|past| past.iter().rev())
            .filter(|past| past.outcome == DeliveryOutcome::Expired)
    }

    /// The last delivery that has ended, if it expired. Its worker has probably died.
    pub(crate) fn last_expiry(&self) -> Option<&PastDelivery> {
        self.past.as_ref()?.last().filter(|past| past.outcome == DeliveryOutcome::Expired)
    }

    /// The error of the last delivery that failed.
    pub fn last_error(&self) -> &str {
        self.past.as_ref().and_then(|past| past.last()).map_or("", |past| &past.error)
    }

    /// Since when the job has been in its current state, as far as that is known.
    pub fn since(&self) -> LogTime {
        match &self.state {
            JobState::Leased(lease) => lease.since,
            JobState::Done(end)
            | JobState::Dead(end)
            | JobState::Cancelled(end)
            | JobState::CleanedUp(end) => end.at,
            _ => self
                .past
                .as_ref()
                .and_then(|past| past.last())
                .map_or(self.enqueued, |past| past.ended),
        }
    }
}

/// The size of a job's options without their strings.
const OPTIONS_BYTES: usize = 272;
/// The size of an `EndedJob` without the key, and with the longest name of a step.
const ENDED_JOB_BYTES: usize = 272;
/// The size of a cleanup without its payload, and without the texts that it copies from its job.
pub(crate) const CLEANUP_RESERVED_BYTES: usize = 1_280;
/// The size of a wait without its name and the text of its value.
const WAIT_BYTES: usize = 144;
pub(crate) const PAST_BYTES: usize = 96;
const STEP_SUMMARY_BYTES: usize = 80;
const DROPPED_VALUE_BYTES: usize = 80;
const PATCH_BYTES: usize = 48;
/// The size of a `StepChange` without its name.
const STEP_CHANGE_BYTES: usize = 96;
/// The size of a job's result for which a delivery has memory reserved.
pub(crate) const JOB_RESULT_RESERVED_BYTES: usize = 512;
/// What a delivery adds to a job, without the name of its worker.
pub(crate) const DELIVERY_BYTES: usize = 96 + JOB_RESULT_RESERVED_BYTES + END_RESERVED_BYTES;
/// The memory that a waiting job has reserved for becoming a dead letter, which is never refused.
const DEAD_RESERVED_BYTES: usize = 160;
/// The size of an entry in one of the queue's indexes.
const INDEX_ENTRY_BYTES: usize = 40;
/// The overhead of a payload's allocation, and of the job's entries in its queue's indexes.
const PAYLOAD_BYTES: usize = 112;

impl JobOptions {
    fn bytes(&self) -> usize {
        let one = |name: &Option<Arc<str>>| {
            name.as_ref().map_or(0, |name| name.len() + INDEX_ENTRY_BYTES)
        };
        let merge =
            self.merge.as_ref().map_or(0, |merge| 2 * (merge.key.len() + INDEX_ENTRY_BYTES));
        let headers: usize =
            self.headers.iter().map(|(k, v)| k.len() + v.len() + INDEX_ENTRY_BYTES).sum();
        let trace = self.traceparent.len() + self.tracestate.len();
        let texts = self.steps.iter().flat_map(|steps| steps.names.iter().chain([&steps.scope]));
        let steps: usize = texts.map(|text| text.len() + STEP_SUMMARY_BYTES).sum();
        let waits: usize = self.waits.iter().map(|wait| wait.name.len() + WAIT_BYTES).sum();

        let names = one(&self.tenant) + one(&self.group) + merge;
        let cleanup = match &self.cleanup {
            Some(CleanupLink::Reserved) => {
                let key = self.key.as_ref().map_or(0, |key| key.name.len());
                CLEANUP_RESERVED_BYTES + key + one(&self.tenant) + headers + trace
            }
            Some(CleanupLink::Of(ended)) => ENDED_JOB_BYTES + ended.key.len(),
            _ => 0,
        };
        let dropped: usize = self.dropped_values.iter().map(DroppedValue::bytes).sum();
        let change = self.steps.as_ref().and_then(|steps| steps.change.as_ref());
        let change = change.map_or(0, |change| STEP_CHANGE_BYTES + change.name.len());
        // A parent that does not succeed leaves a tombstone, and its end is never refused.
        let parent_key = self.key.as_ref().filter(|_| self.child_retention_ms > 0);
        let tombstone = parent_key.map_or(0, |key| key.bytes(true) as usize);

        let patches: usize = self.patches.iter().map(|patch| PATCH_BYTES + patch.name.len()).sum();

        let of_later_versions = dropped + change + tombstone + patches;
        OPTIONS_BYTES + names + headers + trace + steps + waits + cleanup + of_later_versions
    }
}

impl Tracked for Job {
    fn bytes(&self) -> u64 {
        let options = self.options.as_ref().map_or(0, |options| options.bytes());
        let past: usize = self
            .past
            .iter()
            .flat_map(|past| past.iter())
            .map(|delivery| PAST_BYTES + delivery.worker.len() + delivery.error.len())
            .sum();

        let state = match &self.state {
            JobState::Leased(lease) => {
                let result = if let Some(LateReport::Succeeded(Some(result))) = &lease.late {
                    result.len()
                } else {
                    0
                };
                DELIVERY_BYTES
                    + lease.worker.len()
                    + lease.progress.len()
                    + lease.cancel_reason.len()
                    + result.saturating_sub(JOB_RESULT_RESERVED_BYTES)
            }
            state => state.finished().map_or(DEAD_RESERVED_BYTES, JobEnd::bytes),
        };

        let contents = self.payload.len() + self.value_bytes();
        (INDEX_ENTRY_BYTES + PAYLOAD_BYTES + contents + options + past + state) as u64
            + self.work_key().map_or(0, |key| key.bytes(self.open_key().is_some()))
    }

    fn deadline(&self) -> Option<LogTime> {
        match &self.state {
            JobState::Leased(lease) => Some(lease.until),
            _ if self.open_cleanup().is_some() => None,
            state => state.finished().map(|end| end.remove_at),
        }
    }

    fn due_age(&self) -> Option<Age> {
        let later = match &self.state {
            _ if self.wake_time().is_some() => None,
            JobState::Scheduled(DueTime::After(age)) | JobState::Paused { until: age, .. } => {
                Some(*age)
            }
            _ => None,
        };
        later.into_iter().chain(self.expires()).min()
    }

    fn due_time(&self) -> Option<WallTime> {
        match &self.state {
            JobState::Scheduled(DueTime::At(moment)) => Some(*moment),
            _ => self.wake_time(),
        }
    }

    fn droppable(&self) -> Option<(DropRank, LogTime)> {
        let (JobState::Done(end) | JobState::Cancelled(end) | JobState::CleanedUp(end)) =
            &self.state
        else {
            return None;
        };
        self.open_cleanup().is_none().then_some((DropRank::Record, end.at))
    }

    /// Hashes only the numeric fields that later state transitions depend on. The other fields are
    /// copied from the log entry, so they cannot diverge between members.
    fn digest(&self) -> Option<u64> {
        let state = match &self.state {
            JobState::Scheduled(DueTime::After(Age(at)) | DueTime::At(WallTime(at)))
            | JobState::Paused { until: Age(at), .. } => *at,
            JobState::Held => 0,
            JobState::Ready { sequence, .. } => *sequence,
            JobState::Leased(lease) => {
                lease.until.0 << 2 | u64::from(lease.late.is_some()) << 1 | u64::from(lease.cancel)
            }
            JobState::Done(end)
            | JobState::Dead(end)
            | JobState::Cancelled(end)
            | JobState::CleanedUp(end) => end.remove_at.0,
        };

        // Small fields share a word, which saves rounds of the hash.
        let state_and_rank = (self.state.index() as u64 + 1) << 8 | u64::from(self.rank);
        let counts = u64::from(self.attempt) << 8 | u64::from(self.release_count);
        let words = [self.queue, counts, self.token.0, self.payload.len() as u64, state];
        Some(words.into_iter().fold(state_and_rank, codec::mix))
    }
}

/// An upper bound on the bytes that a new job adds to the state.
pub(super) fn job_growth(new: &v1::NewJob) -> u64 {
    (1024
        + 320
        + prost::Message::encoded_len(new)
        + new.merge_key.len()
        + INDEX_ENTRY_BYTES * new.headers.len()) as u64
}
