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
const ANSWER_BYTES_MAX: u64 = 1 << 30;
/// How much is read from a file at once.
const PIECE: u64 = 64 << 10;

/// The directory for the files, and how much space they use.
#[derive(Debug)]
pub(crate) struct Room {
    directory: PathBuf,
    used: AtomicU64,
}

impl Room {
    pub(crate) fn new(directory: PathBuf) -> Arc<Self> {
        Arc::new(Self { directory, used: AtomicU64::new(0) })
    }

    fn take(&self, bytes: u64) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.directory)?;
        let used = self.used.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if used > disk.f_bavail.saturating_mul(disk.f_frsize) {
            self.give_back(bytes);
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn give_back(&self, bytes: u64) {
        self.used.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// A file without a name.
#[derive(Debug)]
pub(crate) struct Kept {
    file: File,
    len: u64,
    room: Arc<Room>,
}

impl Kept {
    fn new(room: &Arc<Room>) -> io::Result<Self> {
        let file = block_in_place(|| tempfile::tempfile_in(&room.directory))?;
        Ok(Self { file, len: 0, room: room.clone() })
    }

    fn push(&mut self, data: &[u8]) -> io::Result<()> {
        let size = data.len() as u64;
        self.room.take(size)?;
        if let Err(error) = block_in_place(|| self.file.write_all_at(data, self.len)) {
            self.room.give_back(size);
            return Err(error);
        }
        self.len += size;
        Ok(())
    }

    fn read(&self, at: u64) -> io::Result<Bytes> {
        let mut piece = vec![0; (self.len - at).min(PIECE) as usize];
        block_in_place(|| self.file.read_exact_at(&mut piece, at))?;
        Ok(piece.into())
    }

    fn clear(&mut self) {
        self.room.give_back(self.len);
        self.len = 0;
        // If this fails, the space stays in use, and the next bytes reuse it.
        let _ = self.file.set_len(0);
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.room.give_back(self.len);
    }
}

/// A complete request body.
#[derive(Clone, Debug)]
pub(crate) enum Whole {
    Memory(Bytes),
    File(Arc<Kept>),
}

impl Whole {
    pub(crate) fn len(&self) -> u64 {
        match self {
            Self::Memory(body) => body.len() as u64,
            Self::File(kept) => kept.len,
        }
    }

    /// The whole body in memory.
    pub(crate) fn bytes(&self) -> io::Result<Bytes> {
        match self {
            Self::Memory(body) => Ok(body.clone()),
            Self::File(kept) => {
                let mut all = vec![0; kept.len as usize];
                block_in_place(|| kept.file.read_exact_at(&mut all, 0))?;
                Ok(all.into())
            }
        }
    }

    /// The next bytes from `at`, or none at the end.
    pub(crate) fn read(&self, at: u64) -> io::Result<Bytes> {
        match self {
            Self::Memory(body) => Ok(body.slice(at as usize..)),
            Self::File(kept) => kept.read(at),
        }
    }
}

/// Collects a body.
#[derive(Debug)]
pub(crate) struct Spool {
    room: Arc<Room>,
    memory: Vec<u8>,
    kept: Option<Kept>,
}

impl Spool {
    pub(crate) fn new(room: &Arc<Room>) -> Self {
        Self { room: room.clone(), memory: Vec::new(), kept: None }
    }

    pub(crate) fn len(&self) -> u64 {
        self.kept.as_ref().map_or(self.memory.len() as u64, |kept| kept.len)
    }

    pub(crate) fn push(&mut self, data: &[u8]) -> io::Result<()> {
        if let Some(kept) = &mut self.kept {
            return kept.push(data);
        }
        self.memory.extend_from_slice(data);
        if self.memory.len() > MEMORY_BYTES_MAX {
            let mut kept = Kept::new(&self.room)?;
            kept.push(&std::mem::take(&mut self.memory))?;
            self.kept = Some(kept);
        }
        Ok(())
    }

    pub(crate) fn finish(self) -> Whole {
        match self.kept {
            Some(kept) => Whole::File(Arc::new(kept)),
            None => Whole::Memory(self.memory.into()),
        }
    }
}

/// A response that is being passed from the application to a client.
#[derive(Debug)]
pub(crate) struct Relay {
    room: Arc<Room>,
    to_client: mpsc::Sender<Result<Frame<Bytes>, BoxError>>,
    /// The waiting parts, in this order: `first`, the file from `read` on, and `last`.
    first: VecDeque<Frame<Bytes>>,
    first_bytes: usize,
    kept: Option<Kept>,
    read: u64,
    last: VecDeque<Frame<Bytes>>,
}

impl Relay {
    /// Also returns the frames for the client.
    pub(crate) fn new(room: &Arc<Room>) -> (Self, mpsc::Receiver<Result<Frame<Bytes>, BoxError>>) {
        let (to_client, frames) = mpsc::channel(1);
        let (first, last) = (VecDeque::new(), VecDeque::new());
        let relay = Self { room: room.clone(), to_client, first, first_bytes: 0, kept: None, read: 0, last };
        (relay, frames)
    }

    /// Reads the response to its end, and calls `each` with each frame. With `needs_client`, it
    /// returns early if the client disconnects.
    pub(crate) async fn read(
        &mut self,
        body: &mut (impl Body<Data = Bytes, Error = hyper::Error> + Unpin),
        needs_client: bool,
        mut each: impl FnMut(&Frame<Bytes>),
    ) -> Result<(), hyper::Error> {
        loop {
            let (has_more, is_full) = (self.has_more(), self.last.iter().any(Frame::is_data));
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
                    Err(_) => self.forget(),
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
        self.kept.as_ref().is_some_and(|kept| self.read < kept.len)
    }

    fn push(&mut self, frame: Frame<Bytes>) {
        let Some(data) = frame.data_ref() else { return self.last.push_back(frame) };
        if !self.waits_in_file() && self.first_bytes + data.len() <= MEMORY_BYTES_MAX {
            self.first_bytes += data.len();
            // Copy the data, because the frame may keep a much larger buffer in memory.
            return self.first.push_back(Frame::data(Bytes::copy_from_slice(data)));
        }
        // If it cannot be kept, the application waits until the client has read up to here.
        if self.keep(data).is_err() {
            self.last.push_back(frame);
        }
    }

    fn keep(&mut self, data: &[u8]) -> io::Result<()> {
        let kept = match self.kept.take() {
            Some(kept) => kept,
            None => Kept::new(&self.room)?,
        };
        let kept = self.kept.insert(kept);
        if kept.len + data.len() as u64 > ANSWER_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        kept.push(data)
    }

    fn next(&mut self) -> Result<Frame<Bytes>, BoxError> {
        if let Some(frame) = self.first.pop_front() {
            self.first_bytes -= frame.data_ref().map_or(0, Bytes::len);
            return Ok(frame);
        }
        if let Some(kept) = self.kept.as_mut().filter(|kept| self.read < kept.len) {
            let piece = kept.read(self.read)?;
            self.read += piece.len() as u64;
            if self.read == kept.len {
                kept.clear();
                self.read = 0;
            }
            return Ok(Frame::data(piece));
        }
        Ok(self.last.pop_front().expect("there is more"))
    }

    /// Drops everything, because the client has disconnected.
    fn forget(&mut self) {
        (self.first, self.last, self.kept) = Default::default();
        (self.first_bytes, self.read) = (0, 0);
    }
}
