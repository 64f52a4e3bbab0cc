//! Buffers bodies for clients that send or read slowly.
//!
//! Slow clients must neither fill the memory of the gate nor keep the application busy. So up to
//! 64 KiB of a body wait in memory, and the rest in a temporary file. The file has no name, so it
//! disappears with the gate. All files together use at most half of the free space in their
//! directory.
//!
//! - [`Spool`] reads the whole body of a request with a key.
//! - [`Relay`] reads a response as fast as the application sends it, and passes it on as fast as
//!   the client reads.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use http_body::{Body, Frame};
use http_body_util::BodyExt as _;
use tokio::sync::mpsc;
use tokio::task::block_in_place;

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// How much of a body may wait in memory.
pub(crate) const MEMORY_BYTES_MAX: usize = 64 << 10;
/// How much of a response may wait in a file. Above this, the application waits for the client.
const RESPONSE_BYTES_MAX: u64 = 1 << 30;
/// How much is read from a file at once.
const CHUNK_BYTES: u64 = 64 << 10;

/// The directory for the temporary files, and how much space they use.
#[derive(Debug)]
pub(crate) struct SpoolDir {
    directory: PathBuf,
    used: AtomicU64,
}

impl SpoolDir {
    pub(crate) fn new(directory: PathBuf) -> Arc<Self> {
        Arc::new(Self { directory, used: AtomicU64::new(0) })
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.directory)?;
        let used = self.used.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if used > disk.f_bavail.saturating_mul(disk.f_frsize) {
            self.release(bytes);
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn release(&self, bytes: u64) {
        self.used.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// An unnamed temporary file that holds part of a body.
#[derive(Debug)]
pub(crate) struct SpoolFile {
    file: File,
    len: u64,
    spool_dir: Arc<SpoolDir>,
}

impl SpoolFile {
    fn new(spool_dir: &Arc<SpoolDir>) -> io::Result<Self> {
        let file = block_in_place(|| tempfile::tempfile_in(&spool_dir.directory))?;
        Ok(Self { file, len: 0, spool_dir: spool_dir.clone() })
    }

    fn push(&mut self, data: &[u8]) -> io::Result<()> {
        let size = data.len() as u64;
        self.spool_dir.reserve(size)?;
        if let Err(error) = block_in_place(|| self.file.write_all_at(data, self.len)) {
            self.spool_dir.release(size);
            return Err(error);
        }
        self.len += size;
        Ok(())
    }

    fn read(&self, at: u64) -> io::Result<Bytes> {
        let mut piece = vec![0; (self.len - at).min(CHUNK_BYTES) as usize];
        block_in_place(|| self.file.read_exact_at(&mut piece, at))?;
        Ok(piece.into())
    }

    fn clear(&mut self) {
        self.spool_dir.release(self.len);
        self.len = 0;
        // If truncating the file fails, its disk space stays allocated, and later writes reuse it.
        let _ = self.file.set_len(0);
    }
}

impl Drop for SpoolFile {
    fn drop(&mut self) {
        self.spool_dir.release(self.len);
    }
}

/// A complete request body.
#[derive(Clone, Debug)]
pub(crate) enum BufferedBody {
    Memory(Bytes),
    File(Arc<SpoolFile>),
}

impl BufferedBody {
    pub(crate) fn len(&self) -> u64 {
        match self {
            Self::Memory(body) => body.len() as u64,
            Self::File(spilled) => spilled.len,
        }
    }

    /// The whole body in memory.
    pub(crate) fn bytes(&self) -> io::Result<Bytes> {
        match self {
            Self::Memory(body) => Ok(body.clone()),
            Self::File(spilled) => {
                let mut all = vec![0; spilled.len as usize];
                block_in_place(|| spilled.file.read_exact_at(&mut all, 0))?;
                Ok(all.into())
            }
        }
    }

    /// The next bytes from `at`, or none at the end.
    pub(crate) fn read(&self, at: u64) -> io::Result<Bytes> {
        match self {
            Self::Memory(body) => Ok(body.slice(at as usize..)),
            Self::File(spilled) => spilled.read(at),
        }
    }
}

/// Buffers a whole request body, in memory or in a temporary file.
#[derive(Debug)]
pub(crate) struct Spool {
    spool_dir: Arc<SpoolDir>,
    memory: Vec<u8>,
    spilled: Option<SpoolFile>,
}

impl Spool {
    pub(crate) fn new(spool_dir: &Arc<SpoolDir>) -> Self {
        Self { spool_dir: spool_dir.clone(), memory: Vec::new(), spilled: None }
    }

    pub(crate) fn len(&self) -> u64 {
        self.spilled.as_ref().map_or(self.memory.len() as u64, |spilled| spilled.len)
    }

    pub(crate) fn push(&mut self, data: &[u8]) -> io::Result<()> {
        if let Some(spilled) = &mut self.spilled {
            return spilled.push(data);
        }
        self.memory.extend_from_slice(data);
        if self.memory.len() > MEMORY_BYTES_MAX {
            let mut spilled = SpoolFile::new(&self.spool_dir)?;
            spilled.push(&std::mem::take(&mut self.memory))?;
            self.spilled = Some(spilled);
        }
        Ok(())
    }

    pub(crate) fn finish(self) -> BufferedBody {
        match self.spilled {
            Some(spilled) => BufferedBody::File(Arc::new(spilled)),
            None => BufferedBody::Memory(self.memory.into()),
        }
    }
}

/// What a relay does with the rest of a response when its client disconnects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnDisconnect {
    Stop,
    KeepReading,
}

/// A response that is being passed from the application to a client.
#[derive(Debug)]
pub(crate) struct Relay {
    spool_dir: Arc<SpoolDir>,
    to_client: mpsc::Sender<Result<Frame<Bytes>, BoxError>>,
    /// The buffered frames are sent in this order: `first`, the file from offset `read`, and
    /// `last`.
    first: VecDeque<Frame<Bytes>>,
    first_bytes: usize,
    spilled: Option<SpoolFile>,
    read: u64,
    last: VecDeque<Frame<Bytes>>,
}

impl Relay {
    /// Creates a relay, and the receiver from which the client gets the frames.
    pub(crate) fn new(
        spool_dir: &Arc<SpoolDir>,
    ) -> (Self, mpsc::Receiver<Result<Frame<Bytes>, BoxError>>) {
        let (to_client, frames) = mpsc::channel(1);
        let relay = Self {
            spool_dir: spool_dir.clone(),
            to_client,
            first: VecDeque::new(),
            first_bytes: 0,
            spilled: None,
            read: 0,
            last: VecDeque::new(),
        };
        (relay, frames)
    }

    /// Reads the application's response to its end, and calls `each` with each frame. Frames are
    /// buffered in memory and then in a temporary file, and passed to the client as fast as it
    /// takes them. [`Self::finish`] sends those that remain.
    pub(crate) async fn read(
        &mut self,
        body: &mut (impl Body<Data = Bytes, Error = hyper::Error> + Unpin),
        on_disconnect: OnDisconnect,
        mut each: impl FnMut(&Frame<Bytes>),
    ) -> Result<(), hyper::Error> {
        let needs_client = on_disconnect == OnDisconnect::Stop;
        loop {
            let has_more = self.has_more();
            // `last` queues what follows the temporary file. It only has data if that file could
            // not take it, and then reading pauses until the client has caught up.
            let is_full = self.last.iter().any(Frame::is_data);

            tokio::select! {
                frame = body.frame(), if !is_full => match frame {
                    Some(frame) => {
                        let frame = frame?;
                        each(&frame);
                        if !self.to_client.is_closed() {
                            self.push(frame);
                        }
                    }
                    None => return Ok(()),
                },
                permit = self.to_client.clone().reserve_owned(), if has_more => match permit {
                    Ok(permit) => drop(permit.send(self.next())),
                    Err(_) => self.discard_buffered(),
                },
                () = self.to_client.closed(), if needs_client => return Ok(()),
            }
        }
    }

    /// Sends the client the rest of the response, and then the error that ended it.
    pub(crate) async fn finish(mut self, ended: Result<(), hyper::Error>) {
        while self.has_more() {
            let Ok(permit) = self.to_client.clone().reserve_owned().await else { return };
            drop(permit.send(self.next()));
        }
        if let Err(error) = ended {
            let _ = self.to_client.send(Err(error.into())).await;
        }
    }

    fn has_more(&self) -> bool {
        !self.first.is_empty() || self.waits_in_file() || !self.last.is_empty()
    }

    fn waits_in_file(&self) -> bool {
        self.spilled.as_ref().is_some_and(|spilled| self.read < spilled.len)
    }

    fn push(&mut self, frame: Frame<Bytes>) {
        let Some(data) = frame.data_ref() else { return self.last.push_back(frame) };
        if !self.waits_in_file() && self.first_bytes + data.len() <= MEMORY_BYTES_MAX {
            self.first_bytes += data.len();
            // Copy the data, because the frame may keep a much larger buffer in memory.
            return self.first.push_back(Frame::data(Bytes::copy_from_slice(data)));
        }
        // If the data cannot be written to the file, the application waits until the client has
        // read up to this frame.
        if self.spill(data).is_err() {
            self.last.push_back(frame);
        }
    }

    fn spill(&mut self, data: &[u8]) -> io::Result<()> {
        let spilled = match self.spilled.take() {
            Some(spilled) => spilled,
            None => SpoolFile::new(&self.spool_dir)?,
        };
        let spilled = self.spilled.insert(spilled);
        if spilled.len + data.len() as u64 > RESPONSE_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        spilled.push(data)
    }

    fn next(&mut self) -> Result<Frame<Bytes>, BoxError> {
        if let Some(frame) = self.first.pop_front() {
            self.first_bytes -= frame.data_ref().map_or(0, Bytes::len);
            return Ok(frame);
        }
        if let Some(spilled) = self.spilled.as_mut().filter(|spilled| self.read < spilled.len) {
            let piece = spilled.read(self.read)?;
            self.read += piece.len() as u64;
            if self.read == spilled.len {
                spilled.clear();
                self.read = 0;
            }
            return Ok(Frame::data(piece));
        }
        Ok(self.last.pop_front().expect("there is more"))
    }

    /// Drops all buffered response data, because the client has disconnected.
    fn discard_buffered(&mut self) {
        (self.first, self.last, self.spilled) = Default::default();
        self.first_bytes = 0;
        self.read = 0;
    }
}
