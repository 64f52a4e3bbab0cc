//! The temporary data directory of `tenure serve --dev`.
//!
//! A server that is killed cannot delete its directory. So each server locks its own directory, and
//! at startup deletes all unlocked temporary data directories.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use tempfile::TempDir;

const PREFIX: &str = "tenure-dev-";
/// The member's data directory inside the temporary directory. It is a subdirectory, because the
/// member takes its own lock on its data directory.
const DATA: &str = "data";
/// The marker file that is created once the lock is held. A directory without it is still being set
/// up, or was made by a user.
const MARKER: &str = "delete-when-unlocked";

/// A locked temporary directory, which is deleted on drop.
pub(crate) struct TempData {
    directory: TempDir,
    _lock: File,
}

impl TempData {
    pub(crate) fn create() -> io::Result<Self> {
        for entry in fs::read_dir(std::env::temp_dir()).into_iter().flatten().flatten() {
            if entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes()) {
                // Deletion fails, as intended, for the directory of a running server.
                let _ = delete_if_abandoned(&entry.path());
            }
        }
        let directory = tempfile::Builder::new().prefix(PREFIX).tempdir()?;
        let lock = File::open(directory.path())?;
        flock(&lock, FlockOperation::LockExclusive)?;
        File::create(directory.path().join(MARKER))?;
        Ok(Self { directory, _lock: lock })
    }

    /// Where the member keeps its data.
    pub(crate) fn path(&self) -> PathBuf {
        self.directory.path().join(DATA)
    }
}

fn delete_if_abandoned(path: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    if metadata.is_dir()
        && metadata.uid() == rustix::process::geteuid().as_raw()
        && path.join(MARKER).exists()
    {
        let lock = File::open(path)?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive)?;
        fs::remove_dir_all(path)?;
    }
    Ok(())
}
