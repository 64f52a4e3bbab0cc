//! Makes this member write a snapshot and opens the file, for APIs that stream a backup.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use tenure_machine::{Kind, NameSet, NamespaceId};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::Context;
use crate::call::{Code, Status};
use crate::driver::handle::{Consistency, RequestError, View};

/// How often to check whether the snapshot file has been written.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The call fails if the member has not started to write a snapshot after this time.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// The shortest time between two requests for a snapshot. A continuous backup polls the log three
/// times as often.
const REQUEST_INTERVAL: Duration = Duration::from_millis(300);

/// Spaces out the snapshots for backups. Each snapshot drops the log up to the previous one, so two
/// in quick succession would drop entries that a continuous backup has not read yet.
#[derive(Default)]
pub(crate) struct SnapshotPacer {
    /// The time of the last request, and the log index that it returned, if any.
    last: Mutex<Option<(Instant, Option<u64>)>>,
}

impl SnapshotPacer {
    /// Returns the index of a request that began after this call. Callers that wait together share
    /// one request.
    async fn pace(
        &self,
        request: impl Future<Output = Result<u64, RequestError>>,
    ) -> Result<u64, RequestError> {
        let called_at = Instant::now();
        let mut last = self.last.lock().await;
        match *last {
            Some((at, Some(index))) if at > called_at => return Ok(index),
            Some((at, _)) => tokio::time::sleep_until(at + REQUEST_INTERVAL).await,
            None => {}
        }
        let at = Instant::now();
        // The member writes the snapshot even if the caller leaves before the response.
        *last = Some((at, None));
        request.await.inspect(|index| *last = Some((at, Some(*index))))
    }
}

/// Makes this member write a snapshot. Returns its log index, the open file, and its size in bytes.
/// `failed` converts an error of the driver to the status of the caller's API.
pub async fn take_snapshot(
    context: &Context,
    failed: fn(RequestError) -> Status,
) -> Result<(u64, File, u64), Status> {
    let wanted = context.snapshot_pacer.pace(context.request_snapshot()).await.map_err(failed)?;
    let opened = open(context, wanted, failed).await?;
    // The caller may have been admitted by a state from before access control was turned on.
    let authorize = |view: &View<'_>| {
        view.machine
            .may_read(view.principal, NamespaceId::DEFAULT, Kind::Backups, NameSet::Prefix(b""))
            .is_ok()
    };
    let may_read = context.query(Consistency::Stale, authorize).await.map_err(failed)?;
    if !may_read {
        return Err(Status::new(
            Code::PermissionDenied,
            "this needs the permission to read backups",
        ));
    }
    Ok(opened)
}

/// Waits for a snapshot at or above the index `wanted`, and opens it. The open file stays readable
/// even if it is deleted. Returns the snapshot's index, its file and its length.
async fn open(
    context: &Context,
    wanted: u64,
    failed: fn(RequestError) -> Status,
) -> Result<(u64, File, u64), Status> {
    let mut idle_since = Instant::now();
    loop {
        let status = context
            .expensive_query(Consistency::Stale, |view| view.member.status())
            .await
            .map_err(failed)?;
        if status.snapshot_index >= wanted {
            let path =
                context.settings.data_dir.join(format!("snapshot-{:016x}", status.snapshot_index));
            match open_file(&path).await {
                Ok((file, len)) => return Ok((status.snapshot_index, file, len)),
                // A newer snapshot has replaced the file, so try again.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(unreadable(error)),
            }
        }

        // Writing a snapshot may take any time. Give up only if the member does not begin one.
        if status.snapshot_running {
            idle_since = Instant::now();
        } else if idle_since.elapsed() > START_TIMEOUT {
            let alarms: Vec<String> = status.alarms.iter().map(ToString::to_string).collect();
            let reason = if alarms.is_empty() {
                "the disk must have enough free space for another one".to_owned()
            } else {
                alarms.join("; ")
            };
            return Err(Status::unavailable(format!(
                "this member does not write a snapshot: {reason}"
            )));
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn open_file(path: &Path) -> io::Result<(File, u64)> {
    let path = path.to_owned();
    run_blocking(move || {
        let file = File::open(path)?;
        let len = file.metadata()?.len();
        Ok((file, len))
    })
    .await
}

/// Runs disk access on a blocking thread: the threads of the runtime must not wait for it.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(io::Error::other(error)))
}

pub fn unreadable(error: io::Error) -> Status {
    Status::internal(format!("the snapshot file cannot be read: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn waiting_callers_share_a_snapshot_that_is_newer_than_their_calls() {
        let pacer = SnapshotPacer::default();
        let call = async |index| {
            let request = async {
                tokio::task::yield_now().await;
                Ok(index)
            };
            pacer.pace(request).await.unwrap()
        };
        // The first request is under way when the others arrive, so it may lack their writes.
        assert_eq!(tokio::join!(call(1), call(2), call(3)), (1, 2, 2));
        assert_eq!(call(4).await, 4);
    }

    #[tokio::test]
    async fn a_cancelled_request_delays_the_next_one_too() {
        let pacer = SnapshotPacer::default();
        let earliest = Instant::now() + REQUEST_INTERVAL;
        assert!(
            tokio::time::timeout(Duration::ZERO, pacer.pace(std::future::pending())).await.is_err()
        );
        assert_eq!(pacer.pace(async { Ok(1) }).await.unwrap(), 1);
        assert!(Instant::now() >= earliest);
    }
}
