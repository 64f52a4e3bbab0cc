//! The floor: an HTTP server on one thread that appends each request to a file, syncs once for all
//! waiting requests, and sends a fixed response. No durable server can need much less CPU time.

use crate::http1::HttpStream;
use anyhow::Result;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};

/// The file is written in advance and then reused, so that a sync changes no metadata.
const FILE_BYTES: usize = 16 << 20;
/// Has every field that the callers of `tenure.rs` read.
const RESPONSE: &str = r#"{"token":"1","session_token":"1","granted":{"attempt":"1"},"jobs":[{"id":"1-1","token":"1"}]}"#;

#[derive(clap::Args)]
pub(crate) struct FloorArgs {
    port: u16,
    file: PathBuf,
}

pub(crate) fn run(args: FloorArgs) -> Result<()> {
    let file = File::create(args.file)?;
    // Large writes would make large pages in the kernel's cache, which each sync must then scan.
    (0..FILE_BYTES as u64)
        .step_by(4096)
        .try_for_each(|offset| file.write_all_at(&[0; 4096], offset))?;
    file.sync_all()?;
    tokio::runtime::Builder::new_current_thread().enable_io().build()?.block_on(async {
        let listener = TcpListener::bind(("127.0.0.1", args.port)).await?;
        let (log, waiting) = mpsc::unbounded_channel();
        let accept = async {
            loop {
                tokio::spawn(serve(HttpStream::new(listener.accept().await?.0)?, log.clone()));
            }
        };
        tokio::select! {
            ended = accept => ended,
            ended = commit(file, waiting) => ended,
        }
    })
}

/// The body of a request, and the way to report that it is synced.
type Write = (Vec<u8>, oneshot::Sender<()>);

async fn serve(mut stream: HttpStream, log: mpsc::UnboundedSender<Write>) -> Result<()> {
    let length = RESPONSE.len();
    let response = format!(
        "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n\
         {RESPONSE}"
    );
    loop {
        let (synced, is_synced) = oneshot::channel();
        log.send((stream.read().await?.1, synced))?;
        is_synced.await?;
        stream.send(&response).await?;
    }
}

async fn commit(file: File, mut waiting: mpsc::UnboundedReceiver<Write>) -> Result<()> {
    let mut batch = Vec::new();
    let mut offset = 0;
    while waiting.recv_many(&mut batch, usize::MAX).await > 0 {
        let bytes = batch.iter().map(|(body, _)| body.as_slice()).collect::<Vec<_>>().concat();
        if offset + bytes.len() > FILE_BYTES {
            offset = 0;
        }
        file.write_all_at(&bytes, offset as u64)?;
        file.sync_data()?;
        offset += bytes.len();

        for (_, synced) in batch.drain(..) {
            let _ = synced.send(());
        }
    }
    Ok(())
}
