//! Handlers that block their threads after they had to stop, and so cannot be dropped.
//!
//! The worker *abandons* such a handler: it frees the slot, and lets the handler's attempts and
//! holds expire. The job normally goes back to its queue, and a late success still counts.
//!
//! The job of a group is kept for a while instead. Otherwise the group would move on, and the
//! handler could overwrite what the group's next job has written.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::jobs::delivery::Delivery;
use crate::jobs::job_failure::JobFailure;
use crate::jobs::worker::{JobOutcome, SlotOutcome, StopSignal, Work, keep_alive, out_of_time};
use crate::leases::lease::LostReason;
use crate::transport::client::retry_until_response;

/// The shortest time for which the job of a group is kept.
const GROUP_HOLD_MIN: Duration = Duration::from_secs(60);

pub(crate) type RunningHandler = AbortOnDropHandle<Result<(), JobFailure>>;

/// An abandoned handler whose job the worker still has.
pub(crate) struct AbandonedHandler {
    pub(crate) job: Arc<Delivery>,
    pub(crate) running: RunningHandler,
    /// Why the handler had to stop.
    pub(crate) cause: JobOutcome,
}

impl Work {
    /// For how long the job of a group is kept after its handler was abandoned.
    pub(crate) fn group_hold(&self) -> Duration {
        self.job_timeout.unwrap_or_default().max(GROUP_HOLD_MIN)
    }

    /// Renews the job until its handler has ended or the time is up, and then reports it.
    pub(crate) async fn keep_for_group(
        &self,
        AbandonedHandler { job, mut running, cause }: AbandonedHandler,
        stopped: &mut StopSignal,
    ) -> SlotOutcome {
        job.abandonment.abandon();
        job.lease.end(LostReason::TimedOut);
        log_group_hold(&job);

        let ended = tokio::select! {
            ended = timeout(self.group_hold(), &mut running) => ended.ok(),
            () = out_of_time(stopped) => None,
            never = keep_alive(&job) => never,
        };
        let outcome = if let Some(ended) = ended {
            cause.unless_handler_decided(ended)
        } else {
            abandon(&job, running);
            cause
        };

        match self.report_outcome(job, outcome, stopped).await {
            SlotOutcome::NeedsAck(job) => self.ack(&job, stopped).await,
            reported => reported,
        }
    }
}

/// Logs only once for each job.
pub(crate) fn log_group_hold(job: &Delivery) {
    job.group_hold_log.call_once(|| {
        tracing::warn!(
            queue = job.queue(),
            job = job.id(),
            key = job.key(),
            group = job.message().group,
            "a handler that had to stop is still running, so the worker keeps its job, and the \
             group waits"
        );
    });
}

/// Stops waiting for a handler that blocks its thread. If it succeeds after all, the job is done.
pub(crate) fn abandon(job: &Arc<Delivery>, running: RunningHandler) {
    tracing::warn!(
        queue = job.queue(),
        job = job.id(),
        key = job.key(),
        "a handler that had to stop is still running"
    );
    job.abandonment.abandon();
    job.lease.end(LostReason::TimedOut);

    let job = job.clone();
    tokio::spawn(async move {
        if let Ok(Ok(())) = running.await
            && let Err(error) = retry_until_response(|| job.ack()).await
        {
            tracing::warn!(
                queue = job.queue(),
                job = job.id(),
                key = job.key(),
                %error,
                "the late success of a job was refused"
            );
        }
    });
}
