//! Backups: streams a new snapshot file of this member, and its record files.
//!
//! The snapshot has the state at one log index. It includes every change that was acknowledged
//! before the call, unless the caller set `stale`. Writes continue meanwhile. A slow caller only
//! costs one open file and a few chunks, which are charged to the memory budget.
//!
//! The server does not verify the snapshot, which the disk may have corrupted. The caller can
//! verify its checksums. Record files are verified, and repaired if necessary. Their deleted and
//! expired results are left out.

use std::fs::File;
use std::io::{self, Read as _};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use tenure_replica::backup_part;
use tenure_runtime::call::{Incoming, Outgoing, Status, frame_message};
use tenure_runtime::snapshot::{run_blocking, take_snapshot, unreadable};
use tenure_runtime::{Consistency, Context};
use tenure_wire::tenure::v1;

use crate::sessions::query;
use crate::{Routes, failed, into_status};

const CHUNK_BYTES: usize = 256 << 10;

pub(crate) fn mount(router: &mut Routes<'_>, context: &Context) {
    crate::stream(router, context, "/tenure.v1.Snapshots/Save", |context, _, incoming, outgoing| {
        save(context, incoming, outgoing)
    });
}

async fn save(context: Context, mut incoming: Incoming, outgoing: Outgoing) -> Result<(), Status> {
    let Some(message) = incoming.next().await else { return Ok(()) };
    let request = v1::SnapshotSaveRequest::decode(message?).map_err(|error| Status::undecodable(&error))?;
    let consistency = Consistency::stale_if(request.stale);
    let pin = Arc::new(query(&context, consistency, |view| view.member.pin_record_files()).await.map_err(into_status)?);
    let (mut index, mut file, mut remaining) = take_snapshot(&context, failed).await?;
    let files = query(&context, Consistency::Stale, |view| view.member.record_file_ids()).await.map_err(into_status)?;
    let (files, mut total_bytes) = (pin.files(files), remaining);
    while remaining > 0 {
        let (back, bytes) = read(file, remaining.min(CHUNK_BYTES as u64) as usize).await.map_err(unreadable)?;
        file = back;
        remaining -= bytes.len() as u64;
        send(&outgoing, v1::SnapshotSaveReply { index: std::mem::take(&mut index), bytes, total_bytes: 0 }).await?;
    }
    for &id in &files {
        let records = context.read_records(id, None, consistency).await.map_err(failed)?;
        let pin = pin.clone();
        let part = run_blocking(move || Ok(backup_part(id, &pin.live_records(id, records))));
        let mut part = Bytes::from(part.await.map_err(unreadable)?);
        total_bytes += part.len() as u64;
        while !part.is_empty() {
            let bytes = part.split_to(part.len().min(CHUNK_BYTES));
            send(&outgoing, v1::SnapshotSaveReply { bytes, ..Default::default() }).await?;
        }
    }
    let bytes = if files.is_empty() { Bytes::new() } else { backup_part(0, &[]).into() };
    send(&outgoing, v1::SnapshotSaveReply { index: 0, total_bytes: total_bytes + bytes.len() as u64, bytes }).await
}

async fn send(outgoing: &Outgoing, message: v1::SnapshotSaveReply) -> Result<(), Status> {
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
