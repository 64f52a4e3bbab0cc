//! Backups: streams a new snapshot file of this member.
//!
//! The snapshot has the state at one log index. It includes every change that was acknowledged
//! before the call, unless the caller set `stale`. Writes continue meanwhile. A slow caller only
//! costs one open file and a few chunks, which are charged to the memory budget.
//!
//! The server does not verify the file, which the disk may have corrupted. The caller can verify
//! its checksums.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use tenure_wire::tenure::v1;
use tokio::time::Instant;

use super::Routes;
use super::sessions::query;
use super::{failed, refusal};
use crate::Context;
use crate::call::{Incoming, Outgoing, Status, frame_message};

const CHUNK_BYTES: usize = 256 << 10;
/// How often to check whether the snapshot file has been written.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The call fails if the member has not started to write a snapshot after this time.
const START_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn mount(router: &mut Routes<'_>, context: &Context) {
    super::stream(router, context, "/tenure.v1.Snapshots/Save", |context, _, incoming, outgoing| {
        save(context, incoming, outgoing)
    });
}

async fn save(context: Context, mut incoming: Incoming, outgoing: Outgoing) -> Result<(), Status> {
    let Some(message) = incoming.next().await else { return Ok(()) };
    let request = v1::SnapshotSaveRequest::decode(message?).map_err(|error| Status::undecodable(&error))?;
    query(&context, request.stale, |_| ()).await.map_err(refusal)?;
    let (index, mut file, total_bytes) = take_snapshot(&context).await?;
    let (mut remaining, mut first) = (total_bytes, true);
    while remaining > 0 || first {
        let (back, chunk) = read(file, remaining.min(CHUNK_BYTES as u64) as usize).await.map_err(unreadable)?;
        file = back;
        remaining -= chunk.len() as u64;
        let (index, total_bytes) = if std::mem::take(&mut first) { (index, total_bytes) } else { (0, 0) };
        let message = v1::SnapshotSaveReply { index, total_bytes, bytes: chunk };
        let mut framed = BytesMut::new();
        frame_message(&message, &mut framed);
        outgoing.send_chunk(framed.freeze()).await?;
    }
    Ok(())
}

/// Makes this member write a snapshot, and opens it.
pub(crate) async fn take_snapshot(context: &Context) -> Result<(u64, File, u64), Status> {
    let wanted = context.request_snapshot().await.map_err(failed)?;
    open(context, wanted).await
}

/// Waits for a snapshot at or above the index `wanted`, and opens it. The open file stays readable
/// even if it is deleted.
async fn open(context: &Context, wanted: u64) -> Result<(u64, File, u64), Status> {
    let mut idle_since = Instant::now();
    loop {
        let status = query(context, true, |view| view.member.status()).await.map_err(refusal)?;
        if status.snapshot_index >= wanted {
            let path = context.settings.data_dir.join(format!("snapshot-{:016x}", status.snapshot_index));
            match open_file(&path).await {
                Ok((file, len)) => return Ok((status.snapshot_index, file, len)),
                // A newer snapshot has replaced the file, so try again.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(unreadable(error)),
            }
        }
        if status.snapshot_running {
            idle_since = Instant::now();
        } else if idle_since.elapsed() > START_TIMEOUT {
            let alarms: Vec<String> = status.alarms.iter().map(ToString::to_string).collect();
            let reason = if alarms.is_empty() {
                "the disk must have enough free space for another one".to_owned()
            } else {
                alarms.join("; ")
            };
            return Err(Status::unavailable(format!("this member does not write a snapshot: {reason}")));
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

async fn read(mut file: File, len: usize) -> io::Result<(File, Bytes)> {
    run_blocking(move || {
        let mut chunk = vec![0; len];
        file.read_exact(&mut chunk)?;
        Ok((file, chunk.into()))
    })
    .await
}

/// Runs disk access on a blocking thread: the threads of the runtime must not wait for it.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(io::Error::other(error)))
}

pub(crate) fn unreadable(error: io::Error) -> Status {
    Status::internal(format!("the snapshot file cannot be read: {error}"))
}
