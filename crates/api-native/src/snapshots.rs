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

use bytes::{Bytes, BytesMut};
use prost::Message as _;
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
    query(&context, Consistency::stale_if(request.stale), |_| ()).await.map_err(into_status)?;
    let (index, mut file, total_bytes) = take_snapshot(&context, failed).await?;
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

async fn read(mut file: File, len: usize) -> io::Result<(File, Bytes)> {
    run_blocking(move || {
        let mut chunk = vec![0; len];
        file.read_exact(&mut chunk)?;
        Ok((file, chunk.into()))
    })
    .await
}
