//! Backups: streams a new snapshot file of this member, and its record files.
//!
//! The snapshot has the state at one log index. It includes every change that was acknowledged
//! before the call, unless the caller set `stale`. Writes continue meanwhile. A slow caller only
//! costs one open file and a few chunks, which are charged to the memory budget.
//!
//! The server does not verify the snapshot, which the disk may have corrupted. The caller can
//! verify its checksums. Record files are verified, and repaired if necessary. Their deleted and
//! expired results are left out. The member's list of revoked certificates follows them.
//!
//! # Following the log
//!
//! A continuous backup also reads the entries after a snapshot. The stream polls the member, which
//! keeps nothing for it. So a slow caller costs one message, and at worst finds its entries gone.

use std::fs::File;
use std::io::{self, Read as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use tenure_machine::{RuleError, RuleErrorCode};
use tenure_replica::{backup_part, revocation_part};
use tenure_runtime::backup::read_revocation_list;
use tenure_runtime::call::{Incoming, Outgoing, Status, frame_message};
use tenure_runtime::driver::handle::View;
use tenure_runtime::snapshot::{run_blocking, take_snapshot, unreadable};
use tenure_runtime::{Consistency, Context};
use tenure_wire::tenure::v1;

use crate::sessions::query;
use crate::{Routes, failed, into_status, to_error};

/// A continuous backup recognizes the end of a file by a shorter chunk.
const CHUNK_BYTES: usize = 256 << 10;
/// How often a stream that has caught up looks for new entries, and how often it sends a message.
/// It must look several times between two snapshots of `take_snapshot`.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(900);
/// A member that needs longer to catch up with the leader sends the caller to another one.
const LAG_MAX: Duration = Duration::from_millis(700);

pub(crate) fn mount(router: &mut Routes<'_>, context: &Context) {
    crate::stream(
        router,
        context,
        "/tenure.v1.Snapshots/Save",
        |context, _, incoming, outgoing| save(context, incoming, outgoing),
    );
    crate::stream(
        router,
        context,
        "/tenure.v1.Snapshots/Follow",
        |context, _, incoming, outgoing| follow(context, incoming, outgoing),
    );
}

/// Streams the log entries from the requested index on, for a continuous backup. Index 0 starts at
/// the newest entry.
async fn follow(
    context: Context,
    mut incoming: Incoming,
    outgoing: Outgoing,
) -> Result<(), Status> {
    let Some(message) = incoming.next().await else { return Ok(()) };
    let request =
        v1::SnapshotFollowRequest::decode(message?).map_err(|error| Status::undecodable(&error))?;
    let backup = Arc::<str>::from(request.backup);
    let cluster_version = u16::try_from(request.cluster_version).unwrap_or(u16::MAX);
    let mut next = request.index;

    // After a linearizable read, this member has applied every committed entry. So a higher index
    // cannot come from this cluster's log.
    let read = move |view: &View<'_>| {
        let member = view.member;
        let is_waiting_copy = view.machine.is_waiting_copy();
        let older_backup = member.note_backup(cluster_version);
        (member.status(), is_waiting_copy, member.has_registered_start(), older_backup)
    };
    let (newest, is_waiting_copy, has_registered_start, _older_backup) =
        query(&context, Consistency::Linearizable, read).await.map_err(into_status)?;
    // A copy of a cluster that still waits for its members may yet be discarded, and its backup
    // chain would compete with that of the real cluster.
    if is_waiting_copy {
        return Err(Status::unavailable(
            tenure_replica::AdmissionError::AwaitingMembers.to_string(),
        ));
    }
    // Until its restart is in the state, a clone of the disks looks exactly like the original.
    if !has_registered_start {
        return Err(Status::unavailable("this member is still starting"));
    }
    if next > newest.applied {
        return Err(missing_entry(next));
    }
    if next == 0 {
        next = newest.applied.max(newest.first_index);
    }

    let mut sent_at: Option<Instant> = None;
    let mut revocations = RevocationWatch::default();
    loop {
        let first_write = context.first_write.notified();

        // A stale read would make a member that lags look as if it had everything.
        let read_at = Instant::now();
        let backup = backup.clone();
        let read = context
            .expensive_query(Consistency::Linearizable, move |view| read_log(view, next, &backup));
        let mut reply = read.await.map_err(failed)??;
        let is_behind = read_at.elapsed() > LAG_MAX;
        next += reply.entries.len() as u64;
        let is_caught_up = next > reply.applied_index;

        let is_heartbeat_due = || sent_at.is_none_or(|at| at.elapsed() >= HEARTBEAT_INTERVAL);
        if !reply.entries.is_empty() || is_heartbeat_due() {
            reply.revocation_list = revocations.changed_list(&context).await.into();
            send(&outgoing, reply).await?;
            sent_at = Some(Instant::now());
        }

        // A slow read means that this member lags. Once it has sent all that it has, end the stream
        // so that the caller can try another member.
        if is_caught_up && is_behind {
            return Err(Status::unavailable("this member is behind the leader"));
        }
        if is_caught_up {
            let _ = tokio::time::timeout(POLL_INTERVAL, first_write).await;
        }
    }
}

/// Finds the changes of this member's list of revoked certificates, for one stream.
#[derive(Default)]
struct RevocationWatch {
    list: Vec<u8>,
    read_at: Option<Instant>,
}

impl RevocationWatch {
    /// The list, if it is new to the caller, and otherwise nothing.
    async fn changed_list(&mut self, context: &Context) -> Vec<u8> {
        if self.read_at.is_some_and(|at| at.elapsed() < HEARTBEAT_INTERVAL) {
            return Vec::new();
        }
        self.read_at = Some(Instant::now());

        let list = revocation_list(context).await;
        if list == self.list {
            return Vec::new();
        }
        self.list.clone_from(&list);
        list
    }
}

/// This member's list of revoked certificates. One that it cannot read must not stop the backup of
/// the data. The member does not enforce that list either, and its log says so.
async fn revocation_list(context: &Context) -> Vec<u8> {
    let data_dir = context.settings.data_dir.clone();
    run_blocking(move || read_revocation_list(&data_dir)).await.unwrap_or_default()
}

fn read_log(view: &View<'_>, index: u64, backup: &str) -> Result<v1::SnapshotFollowReply, Status> {
    let View { machine, member, .. } = view;
    check_may_back_up(view)?;
    let entries = member.applied_entries(index).ok_or_else(|| missing_entry(index))?;
    let backup = machine.backups().iter().find(|listed| listed.name == backup);
    Ok(v1::SnapshotFollowReply {
        entries,
        cluster_id: machine.cluster(),
        applied_index: machine.position().index.0,
        revision: machine.revision().0,
        restored_at: machine.restored_at().0,
        restarts: machine.restarts().to_vec(),
        has_open_fork: machine.open_forks().next().is_some(),
        is_rolled_back: machine.is_rolled_back(),
        backup: backup.cloned(),
        restored_from: machine.restored_from(),
        last_write_id: machine.last_write_id(),
        unix_ms: tenure_runtime::clock::unix_ms(),
        founded_unix_ms: machine.founded_at().0,
        revocation_list: Default::default(),
    })
}

fn check_may_back_up(view: &View<'_>) -> Result<(), Status> {
    view.machine.may_back_up(view.principal).map_err(|denial| into_status(to_error(denial)))
}

fn missing_entry(index: u64) -> Status {
    let reason = format!("the member does not have entry {index} of the log");
    into_status(to_error(RuleError::new(RuleErrorCode::Compacted, reason)))
}

/// Streams a backup: a new snapshot, followed by the files of idempotency records.
async fn save(context: Context, mut incoming: Incoming, outgoing: Outgoing) -> Result<(), Status> {
    let Some(message) = incoming.next().await else { return Ok(()) };
    let request =
        v1::SnapshotSaveRequest::decode(message?).map_err(|error| Status::undecodable(&error))?;
    let consistency = Consistency::stale_if(request.stale);

    // Pin the record files first, so that those to which the snapshot refers are not deleted.
    let pin = query(&context, consistency, |view| view.member.pin_record_files());
    let pin = Arc::new(pin.await.map_err(into_status)?);
    let (mut index, mut file, mut remaining) = take_snapshot(&context, failed).await?;
    // A znode may have become protected while the snapshot was written, so this check follows it.
    let files = query(&context, Consistency::Stale, |view| {
        check_may_back_up(view).map(|()| view.member.record_file_ids())
    });
    let files = pin.files(files.await.map_err(into_status)??);

    // Send the snapshot. Only its first chunk carries the log index.
    let mut total_bytes = remaining;
    while remaining > 0 {
        let len = remaining.min(CHUNK_BYTES as u64) as usize;
        let bytes;
        (file, bytes) = read(file, len).await.map_err(unreadable)?;
        remaining -= bytes.len() as u64;
        send(&outgoing, v1::SnapshotSaveReply { index, bytes, total_bytes: 0 }).await?;
        index = 0;
    }

    // Send the live records of each record file as one part.
    for &id in &files {
        let records = context.read_records(id, None, consistency).await.map_err(failed)?;
        let pin = pin.clone();
        let part = run_blocking(move || Ok(backup_part(id, &pin.live_records(id, records))));
        total_bytes += send_part(&outgoing, part.await.map_err(unreadable)?).await?;
    }

    let revoked = revocation_list(&context).await;
    if !revoked.is_empty() {
        total_bytes += send_part(&outgoing, revocation_part(&revoked)).await?;
    }

    // The part with id 0 ends the parts. The total size marks the last message.
    let has_parts = !files.is_empty() || !revoked.is_empty();
    let bytes = if has_parts { backup_part(0, &[]).into() } else { Bytes::new() };
    total_bytes += bytes.len() as u64;
    send(&outgoing, v1::SnapshotSaveReply { index: 0, total_bytes, bytes }).await
}

/// Sends a part in chunks, and returns its size.
async fn send_part(outgoing: &Outgoing, part: Vec<u8>) -> Result<u64, Status> {
    let size = part.len() as u64;
    let mut part = Bytes::from(part);
    while !part.is_empty() {
        let bytes = part.split_to(part.len().min(CHUNK_BYTES));
        send(outgoing, v1::SnapshotSaveReply { bytes, ..Default::default() }).await?;
    }
    Ok(size)
}

async fn send(outgoing: &Outgoing, message: impl prost::Message) -> Result<(), Status> {
    let mut framed = BytesMut::new();
    frame_message(&message, &mut framed);
    outgoing.send_chunk(framed.freeze()).await
}

async fn read(mut file: File, len: usize) -> io::Result<(File, Bytes)> {
    run_blocking(move || {
        let mut chunk = vec![0; len];
        file.read_exact(&mut chunk)?;
        Ok((file, chunk.into()))
    })
    .await
}
