//! The data directory, reduced to the few calls that a member makes.
//!
//! The rest of the crate accesses files only through this trait. So the simulator can lose, tear,
//! fail or corrupt any write.
//!
//! # Assumptions about a disk
//!
//! - A write is durable once `sync` of its file has returned.
//! - A new name, a rename or a removal is durable once `sync_directory` has returned.
//! - An unsynced write may be on disk completely, in part, or not at all, with its sectors in any
//!   order.

use crate::fault::{DiskError, IoContext};
use std::io;

#[cfg(test)]
pub(crate) use tests::MemoryDisk;

/// The maximum size of a file that `read_if_exists` reads.
const SMALL_FILE_BYTES: usize = 1 << 20;

/// A directory of plain files. Names contain no separators.
pub trait Disk: Send {
    fn list(&mut self) -> io::Result<Vec<String>>;
    fn len(&mut self, name: &str) -> io::Result<u64>;
    /// Reads `len` bytes at `offset`, or fewer if the file ends first.
    fn read(&mut self, name: &str, offset: u64, len: usize) -> io::Result<Vec<u8>>;
    /// Fails if another program has deleted or replaced a file, or made it shorter than `len`.
    /// Other calls may not notice that, because the file is open.
    fn check_file(&mut self, _name: &str, _len: u64) -> io::Result<()> {
        Ok(())
    }
    /// Makes the next reads of a file, up to `end`, come from the device instead of a cache.
    fn evict(&mut self, _name: &str, _end: Option<u64>) -> io::Result<()> {
        Ok(())
    }
    /// Creates a new file with this many zeros, which are not synced. It is an error if the file
    /// exists.
    fn create(&mut self, name: &str, zeros: u64) -> io::Result<()>;
    /// Overwrites bytes. The file grows if necessary.
    fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> io::Result<()>;
    /// Makes the file's bytes durable. After an error it is unknown which bytes are durable, and a
    /// successful retry proves nothing.
    fn sync(&mut self, name: &str) -> io::Result<()>;
    /// Renames a file, replacing `to` if it exists.
    fn rename(&mut self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&mut self, name: &str) -> io::Result<()>;
    /// Makes new names, renames and removals durable.
    fn sync_directory(&mut self) -> io::Result<()>;
    /// How many bytes can still be added to files.
    fn free_bytes(&mut self) -> io::Result<u64>;
    /// Disk space reserved for this directory, which can be written in addition to `free_bytes`.
    fn reserved_bytes(&mut self) -> u64 {
        0
    }
    /// How many milliseconds a sync of the log takes at present, if that is too long.
    fn slow_sync_ms(&self) -> Option<u64> {
        None
    }
    /// A cautious estimate of how many milliseconds the next sync of the log will take. Unlike
    /// `slow_sync_ms`, it rises with the first slow sync.
    fn sync_ms(&self) -> Option<u64> {
        Some(self.slow_sync_ms().unwrap_or(0))
    }
    /// Whether the log should be synced now, only to measure how long that takes.
    fn wants_sample(&self) -> bool {
        false
    }
}

/// Renames a file, and makes its new name durable.
pub(crate) fn rename_synced(disk: &mut dyn Disk, from: &str, to: &str) -> io::Result<()> {
    disk.rename(from, to)?;
    disk.sync_directory()
}

pub(crate) fn remove_if_exists(disk: &mut dyn Disk, name: &str) -> io::Result<()> {
    match disk.remove(name) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Reads a small file. Returns `None` if it does not exist.
pub(crate) fn read_if_exists(
    disk: &mut dyn Disk,
    name: &str,
) -> Result<Option<Vec<u8>>, DiskError> {
    match disk.read(name, 0, SMALL_FILE_BYTES) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).during("read", name),
    }
}

/// The number in a file name that consists of `prefix` and 16 hexadecimal digits.
pub(crate) fn parse_file_number(name: &str, prefix: &str) -> Option<u64> {
    let digits = name.strip_prefix(prefix).filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;
    use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

    /// An in-memory directory. Clones share the same files, just as a member and its job worker
    /// share a real directory.
    ///
    /// A crash undoes whole writes that were not synced; names are durable at once. The faulty disk
    /// of the simulator is stricter.
    #[derive(Clone, Debug, Default)]
    pub(crate) struct MemoryDisk(Arc<Mutex<MemoryFiles>>);

    #[derive(Debug)]
    struct MemoryFiles {
        files: BTreeMap<String, File>,
        capacity: u64,
        fail_syncs: bool,
        unreadable: Option<String>,
        pages_left: Option<usize>,
        slow_sync_ms: Option<u64>,
        syncs: u64,
        writes: u64,
    }

    impl Default for MemoryFiles {
        fn default() -> Self {
            Self {
                files: BTreeMap::new(),
                capacity: u64::MAX,
                fail_syncs: false,
                unreadable: None,
                pages_left: None,
                slow_sync_ms: None,
                syncs: 0,
                writes: 0,
            }
        }
    }

    #[derive(Clone, Debug, Default)]
    struct File {
        data: Vec<u8>,
        /// The undo log of the writes since the last sync, oldest first: each has the previous file
        /// length and the overwritten bytes.
        undo: Vec<(usize, usize, Vec<u8>)>,
    }

    impl File {
        fn write(&mut self, offset: usize, data: &[u8]) {
            let before = self.data.len();
            let end = offset + data.len();
            self.undo.push((
                before,
                offset.min(before),
                self.data[offset.min(before)..end.min(before)].to_vec(),
            ));
            if before < end {
                self.data.resize(end, 0);
            }
            self.data[offset..end].copy_from_slice(data);
        }

        fn lose_unsynced(&mut self) {
            while let Some((len, offset, bytes)) = self.undo.pop() {
                self.data.resize(len, 0);
                self.data[offset..offset + bytes.len()].copy_from_slice(&bytes);
            }
        }
    }

    impl MemoryFiles {
        fn file(&mut self, name: &str) -> io::Result<&mut File> {
            self.files
                .get_mut(name)
                .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("no file {name}")))
        }

        fn used(&self) -> u64 {
            self.files.values().map(|f| f.data.len() as u64).sum()
        }

        fn check_capacity(&self, more: u64) -> io::Result<()> {
            if self.used().saturating_add(more) > self.capacity {
                return Err(io::Error::new(io::ErrorKind::StorageFull, "no space left"));
            }
            Ok(())
        }
    }

    impl MemoryDisk {
        pub(crate) fn new() -> Self {
            Self::default()
        }

        /// Loses every write that was not synced.
        pub(crate) fn crash(&self) {
            self.directory().files.values_mut().for_each(File::lose_unsynced);
        }

        /// A separate directory with the same content.
        pub(crate) fn copy(&self) -> Self {
            let directory = self.directory();
            let files = directory.files.clone();
            Self(Arc::new(Mutex::new(MemoryFiles {
                files,
                capacity: directory.capacity,
                ..MemoryFiles::default()
            })))
        }

        pub(crate) fn set_capacity(&self, bytes: u64) {
            self.directory().capacity = bytes;
        }

        /// Sets whether all later syncs fail.
        pub(crate) fn fail_syncs(&self, fail: bool) {
            self.directory().fail_syncs = fail;
        }

        /// Gives `edit` access to the bytes of a file, to inspect or corrupt them.
        pub(crate) fn edit<R>(
            &self,
            name: &str,
            edit: impl FnOnce(&mut Vec<u8>) -> R,
        ) -> Option<R> {
            self.directory().files.get_mut(name).map(|f| edit(&mut f.data))
        }

        pub(crate) fn fail_reads(&self, name: Option<String>) {
            self.directory().unreadable = name;
        }

        /// Makes writes fail after this many more pages, as if the process was killed there.
        pub(crate) fn kill_after_pages(&self, pages: Option<usize>) {
            self.directory().pages_left = pages;
        }

        pub(crate) fn set_slow(&self, sync_ms: Option<u64>) {
            self.directory().slow_sync_ms = sync_ms;
        }

        pub(crate) fn names(&self) -> Vec<String> {
            self.directory().files.keys().cloned().collect()
        }

        /// The number of file writes and file syncs so far.
        pub(crate) fn counts(&self) -> (u64, u64) {
            let directory = self.directory();
            (directory.writes, directory.syncs)
        }

        fn directory(&self) -> MutexGuard<'_, MemoryFiles> {
            self.0.lock().unwrap_or_else(PoisonError::into_inner)
        }
    }

    impl Disk for MemoryDisk {
        fn list(&mut self) -> io::Result<Vec<String>> {
            Ok(self.names())
        }

        fn len(&mut self, name: &str) -> io::Result<u64> {
            Ok(self.directory().file(name)?.data.len() as u64)
        }

        fn check_file(&mut self, name: &str, _: u64) -> io::Result<()> {
            self.len(name).map(drop)
        }

        fn read(&mut self, name: &str, offset: u64, len: usize) -> io::Result<Vec<u8>> {
            let mut directory = self.directory();
            if directory.unreadable.as_deref() == Some(name) {
                return Err(io::Error::other("a bad sector"));
            }
            let data = &directory.file(name)?.data;
            let start = data.len().min(offset as usize);
            Ok(data[start..data.len().min(start.saturating_add(len))].to_vec())
        }

        fn create(&mut self, name: &str, zeros: u64) -> io::Result<()> {
            let mut directory = self.directory();
            if directory.files.contains_key(name) {
                return Err(io::Error::new(
                    io::ErrorKind::AlreadyExists,
                    format!("file {name} is there already"),
                ));
            }
            directory.check_capacity(zeros)?;
            directory
                .files
                .insert(name.to_owned(), File { data: vec![0; zeros as usize], undo: Vec::new() });
            Ok(())
        }

        fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> io::Result<()> {
            let mut directory = self.directory();
            if let Some(left) = directory.pages_left {
                let skipped = offset as usize % 4096;
                let pages = (skipped + data.len()).div_ceil(4096);
                directory.pages_left = Some(left.saturating_sub(pages));
                if pages > left {
                    directory
                        .file(name)?
                        .write(offset as usize, &data[..(left * 4096).saturating_sub(skipped)]);
                    return Err(io::Error::other("killed"));
                }
            }
            let end = offset + data.len() as u64;
            let grows = end.saturating_sub(directory.file(name)?.data.len() as u64);
            if grows > 0 {
                directory.check_capacity(grows)?;
            }
            directory.writes += 1;
            directory.file(name)?.write(offset as usize, data);
            Ok(())
        }

        fn sync(&mut self, name: &str) -> io::Result<()> {
            let mut directory = self.directory();
            directory.syncs += 1;
            if directory.fail_syncs {
                return Err(io::Error::other("the sync failed"));
            }
            directory.file(name)?.undo.clear();
            Ok(())
        }

        fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
            let mut directory = self.directory();
            directory.file(from)?;
            if let Some(file) = directory.files.remove(from) {
                directory.files.insert(to.to_owned(), file);
            }
            Ok(())
        }

        fn remove(&mut self, name: &str) -> io::Result<()> {
            let mut directory = self.directory();
            directory.file(name)?;
            directory.files.remove(name);
            Ok(())
        }

        fn slow_sync_ms(&self) -> Option<u64> {
            self.directory().slow_sync_ms
        }

        fn sync_directory(&mut self) -> io::Result<()> {
            Ok(())
        }

        fn free_bytes(&mut self) -> io::Result<u64> {
            let directory = self.directory();
            Ok(directory.capacity.saturating_sub(directory.used()))
        }
    }
}
