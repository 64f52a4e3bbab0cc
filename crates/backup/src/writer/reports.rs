//! Reports the backup's progress and alarms to the cluster.

use std::convert::Infallible;
use std::time::Duration;

use tenure_client::{AuthToken, grpc};
use tenure_machine::BACKUP_WAIT_MS;
use tenure_wire::Method;
use tenure_wire::tenure::v1;
use tokio::time::{Instant, timeout_at};
use tonic::Code;
use tonic::transport::Channel;

use super::{Alarm, Environment, RECONNECT_PAUSE, SILENCE, Task, Writer, brief, lock, response};
use crate::Error;

/// How often the log repeats that the user may not report.
const UNWATCHED_WARNING_INTERVAL: Duration = Duration::from_secs(3_600);

impl<E: Environment> Writer<E> {
    // Reports.

    /// Logs when a loop begins to fail or recovers, and keeps the error for the next report.
    pub(super) fn record(&self, task: Task, result: Result<(), &Error>) {
        let error = &mut lock(&self.report).errors[task as usize];
        let activity = [
            "reading the log",
            "storing the log",
            "storing and verifying bases",
            "listing the backup",
        ][task as usize];
        match (std::mem::replace(error, result.err().map(Error::to_string)), result) {
            (None, Err(error)) => tracing::warn!("{activity} fails, and is retried: {error}"),
            (Some(_), Ok(())) => tracing::info!("{activity} works again"),
            _ => {}
        }
    }

    /// Raises the alarm of a failed backup for one reason, or ends that reason.
    pub(super) fn set_alarm(&self, alarm: Alarm, reason: Option<String>) {
        let mut report = lock(&self.report);
        if report.alarms[alarm as usize] != reason {
            report.has_verdict &= report.alarms[alarm as usize].is_some();
            if let Some(reason) = &reason {
                tracing::error!("the backup has failed: {reason}");
            }
            report.alarms[alarm as usize] = reason;
            report.has_news = true;
            report.is_urgent = true;
        }
    }

    /// Reports to the cluster once a report interval, and sooner if something is urgent.
    pub(super) async fn send_reports(&self) -> Infallible {
        let mut due_at = Instant::now();
        let mut period_began = Instant::now();
        let mut warned_at = None;
        loop {
            let is_overdue = lock(&self.report).overdue_at.is_some_and(|at| at <= Instant::now());
            self.set_alarm(
                Alarm::Overdue,
                is_overdue.then(|| "its verification is overdue".to_owned()),
            );

            let is_urgent = std::mem::take(&mut lock(&self.report).is_urgent);
            if is_urgent || Instant::now() >= due_at {
                // News that could not be sent stays for the next report.
                let has_news = std::mem::take(&mut lock(&self.report).has_news);
                let result = tokio::select! {
                    result = self.send_report(has_news) => result,
                    // This report may hang at a member that is gone.
                    () = self.has_compared.notified() => {
                        lock(&self.report).has_news |= has_news;
                        due_at = Instant::now();
                        continue;
                    }
                };
                let has_arrived = matches!(result, Ok(true));
                lock(&self.report).has_news |= has_news && !has_arrived;

                // The worst lag covers a whole interval, however many urgent reports it has.
                if has_arrived && period_began.elapsed() >= self.options.report_interval {
                    period_began = Instant::now();
                    lock(&self.report).worst_lag = Duration::ZERO;
                }

                let wait = Duration::from_millis(BACKUP_WAIT_MS);
                let may_be_awaited =
                    lock(&self.report).compared_at.is_some_and(|at| at.elapsed() < wait);
                let pause = match result {
                    Ok(is_permitted) => {
                        log_permission(is_permitted, &mut warned_at);
                        self.options.report_interval / if is_permitted { 1 } else { 4 }
                    }
                    Err(Error::Unavailable(_)) if may_be_awaited => RECONNECT_PAUSE,
                    Err(error) => {
                        tracing::warn!("cannot report to the cluster: {error}");
                        5 * self.options.interval
                    }
                };
                due_at = Instant::now() + pause;
            }

            let next_round = due_at.min(Instant::now() + self.options.interval);
            let _ = timeout_at(next_round, self.has_compared.notified()).await;
        }
    }

    /// Returns whether the user is permitted to report.
    async fn send_report(&self, has_news: bool) -> Result<bool, Error> {
        if !self.report_remaining_forks().await? {
            return Ok(false);
        }

        let request = {
            let report = lock(&self.report);
            // A comparison lets new work begin, so it must not overtake a rollback.
            let has_reported_forks = report.unreported_forks.is_empty();
            let alarm = report.alarms.iter().flatten().next().map(|alarm| brief(alarm));
            v1::BackupReportRequest {
                name: self.options.name.clone(),
                location: brief(self.store.location()),
                compared_restart: report.compared_restart.filter(|_| has_reported_forks),
                lag_ms: report.stored_at.map(|at| at.elapsed().as_millis() as u64),
                worst_lag_ms: report.worst_lag.as_millis() as u64,
                error: report
                    .errors
                    .iter()
                    .flatten()
                    .next()
                    .map(|error| brief(error))
                    .unwrap_or_default(),
                verification_error: alarm
                    .or_else(|| (has_news && report.has_verdict).then(String::new)),
                ..Default::default()
            }
        };
        Ok(self.send_if_permitted(request).await?.is_some())
    }

    /// Sends a report. Returns `None` if the user lacks the permission `write backups`.
    pub(super) async fn send_if_permitted<Q: Method>(
        &self,
        request: Q,
    ) -> Result<Option<Q::Reply>, Error> {
        let (channel, token) = self.connect().await?;
        call_if_permitted(channel, &token, request).await
    }
}

/// Returns `None` if the user lacks the permission for the call.
pub(super) async fn call_if_permitted<Q: Method>(
    channel: Channel,
    token: &AuthToken,
    request: Q,
) -> Result<Option<Q::Reply>, Error> {
    let call = async {
        match grpc::call(channel, token, request).await {
            Err(status) if status.code() == Code::PermissionDenied => Ok(None),
            reply => reply.map(Some),
        }
    };
    response(SILENCE, call).await
}

/// Warns every hour while the user may not report, and says when that has ended.
fn log_permission(is_permitted: bool, warned_at: &mut Option<Instant>) {
    if is_permitted {
        if warned_at.take().is_some() {
            tracing::info!("the cluster now watches this backup");
        }
        return;
    }

    if warned_at.is_none_or(|at| at.elapsed() >= UNWATCHED_WARNING_INTERVAL) {
        *warned_at = Some(Instant::now());
        tracing::warn!(
            "no alarm watches this backup, and it cannot protect a start from old disks, because \
             its user may not report. It keeps backing up. An administrator can allow reports: \
             `tenure role grant ROLE write backups`"
        );
    }
}
