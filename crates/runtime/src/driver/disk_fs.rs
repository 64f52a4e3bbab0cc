//! The data directory of a member, on a real file system.
//!
//! - Only one process can open the directory. The lock is on the directory itself, so it cannot be
//!   bypassed by removing a file, and it ends with the process.
//! - Only the owner of the directory can read what is in it.
//! - If the directory is removed or replaced, the member stops writing and exits, because
//!   everything that it acknowledges would be lost. Files are opened relative to the open directory
//!   and not by path, so another directory is never touched.
//! - If other programs fill the disk, a member that has run before can still start, read and
//!   delete. The file named "room" reserves space for that.
//! - Clones share their open files. So when the worker renames or removes a file, the driver does
//!   not write to the old one through a stale handle.
//!
//! `fdatasync` must reach the disk; network file systems are not supported. With `fsync` off,
//! nothing is durable.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use rustix::fs::{Access, AtFlags, FallocateFlags, FileType, Mode, OFlags};
use tenure_replica::{Disk, record_file};

use crate::config::{
    AWAITED_FILE, Config, KEYRING_FILE, LAN_SERVERS_FILE, PEERS_FILE, RESTORED_FILE, REVOKED_FILE,
    SECOND_CLUSTER_FILE, SET_ASIDE_PREFIX, SOURCE_MEMBERS_FILE, TLS_ONLY_FILE,
};
use crate::driver::slow_syncs::RecentSyncs;
use crate::lock;
use crate::metrics::DurationHistogram;

/// The histogram buckets for sync durations, as in etcd: they start at one millisecond and double.
const SYNC_BOUNDS: &[f64] = &[
    0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096,
    8.192,
];

/// The file that reserves disk space for this member.
pub const RESERVE_FILE: &str = "room";
/// Files that the server owns and the replica must not see. They stay when the member rejoins.
const SERVER_FILES: [&str; 13] = [
    RESERVE_FILE,
    "applying",
    "cluster-secret",
    "members-without-tls",
    PEERS_FILE,
    AWAITED_FILE,
    KEYRING_FILE,
    LAN_SERVERS_FILE,
    SECOND_CLUSTER_FILE,
    RESTORED_FILE,
    REVOKED_FILE,
    SOURCE_MEMBERS_FILE,
    TLS_ONLY_FILE,
];
/// The size of the reserve: enough for the log files of many starts, and for the work that then
/// frees space.
const RESERVE_BYTES: u64 = 16 << 20;
/// The minimum amount of reserved space that is released at a time.
const RESERVE_STEP_BYTES: u64 = 1 << 20;
/// Writes are split into steps of this size. Linux keeps a large write in one large folio of the
/// page cache, and every later small write into it checks all of its blocks: after steps of 256 KiB
/// or more, a write of 400 bytes with its sync took 15 to 30 us longer (Linux 6.18, ext4).
const STEP_BYTES: usize = 16 << 10;

/// Replaces a small file of the server as a whole. Skips the write if the content is unchanged,
/// because the disk may be full.
pub fn replace_file(config: &Config, name: &str, content: &[u8]) -> io::Result<()> {
    let path = config.data_dir.join(name);
    if std::fs::read(&path).is_ok_and(|there| there == content) {
        return Ok(());
    }
    // The replica ignores files that begin with a dot.
    let temporary = config.data_dir.join(format!(".{name}.tmp"));
    let file =
        File::options().create(true).truncate(true).write(true).mode(0o600).open(&temporary)?;
    file.write_all_at(content, 0)?;
    if config.fsync {
        file.sync_all()?;
    }
    std::fs::rename(&temporary, path)?;
    if config.fsync { File::open(&config.data_dir)?.sync_all() } else { Ok(()) }
}

/// Why a directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    #[error("the data directory {} is in use by another process", .0.display())]
    Locked(PathBuf),
    #[error("the data directory {} cannot be created: {}", .0.display(), .1)]
    Create(PathBuf, io::Error),
    #[error("the data directory {} cannot be read and written: {}", .0.display(), .1)]
    Access(PathBuf, io::Error),
    #[error("the data directory {} contains the data of an etcd server", .0.display())]
    OfEtcd(PathBuf),
}

/// The locked directory. Clones share it, and the lock is released with the last one.
#[derive(Clone, Debug)]
pub struct FsDisk {
    shared: Arc<DiskShared>,
    /// Whether writes through this handle may use the reserved space.
    uses_reserve: bool,
}

#[derive(Debug)]
struct DiskShared {
    path: PathBuf,
    /// The open data directory, which also holds the lock.
    directory: File,
    fsync: bool,
    files: Mutex<BTreeMap<String, Arc<File>>>,
    syncs: Arc<DurationHistogram>,
    recent_syncs: Mutex<RecentSyncs>,
    /// Set once the path refers to another directory, or no longer exists.
    is_replaced: AtomicBool,
    /// The current size of the reserve file.
    reserve: Mutex<u64>,
}

impl FsDisk {
    /// Opens and locks the directory, and creates it if it does not exist. Changes nothing in it.
    pub fn open(path: &Path, fsync: bool) -> Result<Self, DirectoryError> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(|error| DirectoryError::Create(path.to_owned(), error))?;

        let access = |error| DirectoryError::Access(path.to_owned(), error);
        let directory = File::open(path).map_err(access)?;
        match rustix::fs::flock(&directory, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => {
                return Err(DirectoryError::Locked(path.to_owned()));
            }
            Err(error) => return Err(access(error.into())),
        }

        let permissions = Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK;
        rustix::fs::accessat(&directory, ".", permissions, AtFlags::empty())
            .map_err(|error| access(error.into()))?;

        let mut disk = Self {
            uses_reserve: true,
            shared: Arc::new(DiskShared {
                path: path.to_owned(),
                directory,
                fsync,
                files: Mutex::default(),
                syncs: Arc::new(DurationHistogram::new(SYNC_BOUNDS)),
                recent_syncs: Mutex::default(),
                is_replaced: AtomicBool::new(false),
                reserve: Mutex::new(0),
            }),
        };

        // Refuse an etcd data directory: a new member would start empty in it, so etcd's clients
        // would see their data as deleted.
        if path.join("member/snap").is_dir() && disk.list().map_err(access)?.is_empty() {
            return Err(DirectoryError::OfEtcd(path.to_owned()));
        }

        // A new directory has no reserve file yet.
        let reserve = disk.open_file(RESERVE_FILE, OFlags::RDWR).and_then(|file| file.metadata());
        *disk.reserve() = reserve.map_or(0, |reserve| reserve.len());
        Ok(disk)
    }

    /// Removes other users' permissions from an existing directory and the member's files in it,
    /// which contain every value that clients store. Call this once the directory is known to
    /// belong to a member.
    pub fn make_private(&self) {
        self.fill_reserve(OFlags::CREATE);
        let path = self.shared.path.display();
        let tightened = self.tighten();
        match tightened {
            Ok(None) => {}
            Ok(Some(mode)) => {
                tracing::warn!(
                    "others could read the data directory {path} (mode {mode:o}); now only its \
                     owner can"
                );
            }
            Err(reason) => tracing::warn!(
                "other users may be able to read the data directory {path}: {reason}; use a \
                 directory that only this user can read (chmod 700)"
            ),
        }
    }

    /// Restricts permissions to the owner. Returns the old mode of the directory or one of its
    /// files, if other users had access.
    fn tighten(&self) -> io::Result<Option<u32>> {
        const OTHERS: u32 = 0o077;
        let directory = &self.shared.path;
        let entries = std::fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()?;

        // The operator may have named a system directory by mistake. So change nothing if it has
        // entries that a member would not create.
        let is_file =
            |entry: &std::fs::DirEntry| entry.file_type().is_ok_and(|kind| kind.is_file());
        let is_expected = |name: &str| name == "lost+found" || name.starts_with(SET_ASIDE_PREFIX);
        if let Some(other) = entries
            .iter()
            .find(|entry| !is_file(entry) && !is_expected(&entry.file_name().to_string_lossy()))
        {
            let reason = format!(
                "it contains `{}`, which does not belong to the member",
                other.file_name().display()
            );
            return Err(io::Error::other(reason));
        }

        let mut old_mode = None;
        let files =
            entries.iter().filter(|entry| is_file(entry)).map(|entry| (entry.path(), 0o600));
        for (path, permissions) in files.chain([(directory.clone(), 0o700)]) {
            let mode = std::fs::metadata(&path)?.permissions().mode();
            if mode & OTHERS != 0 {
                std::fs::set_permissions(path, Permissions::from_mode(mode & permissions))?;
                old_mode = Some(mode & 0o777);
            }
        }
        Ok(old_mode)
    }

    /// Returns a handle that never uses the reserve, for background jobs that can wait for free
    /// space.
    pub(crate) fn for_jobs(self) -> Self {
        Self { uses_reserve: false, ..self }
    }

    /// A histogram of sync durations.
    pub(crate) fn syncs(&self) -> Arc<DurationHistogram> {
        self.shared.syncs.clone()
    }

    fn files(&self) -> MutexGuard<'_, BTreeMap<String, Arc<File>>> {
        // Ignoring lock poisoning is safe: the map stays consistent after a panic.
        lock(&self.shared.files)
    }

    /// Opens a small file that the server owns and the replica does not see. Creates it if
    /// necessary.
    pub(crate) fn open_server_file(&self, name: &str) -> io::Result<File> {
        self.open_file(name, OFlags::RDWR | OFlags::CREATE)
    }

    fn open_file(&self, name: &str, flags: OFlags) -> io::Result<File> {
        let mode = Mode::RUSR | Mode::WUSR;
        Ok(rustix::fs::openat(&self.shared.directory, name, flags | OFlags::CLOEXEC, mode)?.into())
    }

    /// Fails once the directory was removed or replaced.
    fn check_directory(&self) -> io::Result<()> {
        if self.shared.is_replaced.load(Ordering::Relaxed) {
            let path = self.shared.path.display();
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!("the data directory {path} was removed or replaced"),
            ));
        }
        Ok(())
    }

    /// Checks whether the path still refers to this directory.
    fn check_path(&self) {
        let is_other = |there: io::Result<std::fs::Metadata>| match (
            there,
            self.shared.directory.metadata(),
        ) {
            (Ok(there), Ok(own)) => (there.dev(), there.ino()) != (own.dev(), own.ino()),
            (Err(error), _) => {
                matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
            }
            _ => false,
        };
        if is_other(std::fs::metadata(&self.shared.path)) {
            self.shared.is_replaced.store(true, Ordering::Relaxed);
        }
    }

    fn reserve(&self) -> MutexGuard<'_, u64> {
        // Ignoring lock poisoning is safe: a panic cannot leave a number half updated.
        lock(&self.shared.reserve)
    }

    /// Preallocates the reserve file, if the disk has plenty of free space. The blocks are not
    /// written.
    fn fill_reserve(&self, make: OFlags) {
        let mut reserve = self.reserve();
        if *reserve >= RESERVE_BYTES
            || free_bytes(&self.shared.directory).is_ok_and(|free| free < 2 * RESERVE_BYTES)
        {
            return;
        }
        let kept = self.open_file(RESERVE_FILE, OFlags::RDWR | make).and_then(|file| {
            Ok(rustix::fs::fallocate(file, FallocateFlags::empty(), 0, RESERVE_BYTES)?)
        });
        // Some file systems do not support `fallocate`. On those, the member has no reserved space.
        if kept.is_ok() {
            *reserve = RESERVE_BYTES;
        }
    }

    /// Releases some of the reserved space. Returns false if none remains.
    fn release_reserve(&self, bytes: u64) -> bool {
        let mut reserve = self.reserve();
        let left = reserve.saturating_sub(bytes.max(RESERVE_STEP_BYTES));
        let released = *reserve > 0
            && self
                .open_file(RESERVE_FILE, OFlags::RDWR)
                .and_then(|file| file.set_len(left))
                .is_ok();
        *reserve = if released { left } else { 0 };
        released
    }

    /// Runs an operation that needs disk space. If the disk is full, releases reserved space and
    /// retries the whole operation.
    fn with_reserve<T>(
        &self,
        bytes: u64,
        mut work: impl FnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        loop {
            match work() {
                Err(error)
                    if error.kind() == io::ErrorKind::StorageFull
                        && self.uses_reserve
                        && self.release_reserve(bytes) => {}
                ended => return ended,
            }
        }
    }

    fn write_in_steps(&self, file: &File, offset: u64, data: &[u8]) -> io::Result<()> {
        for (step, piece) in (0_u64..).zip(data.chunks(STEP_BYTES)) {
            let at = offset + step * STEP_BYTES as u64;
            self.with_reserve(piece.len() as u64, || file.write_all_at(piece, at))?;
        }
        Ok(())
    }

    fn file(&self, name: &str) -> io::Result<Arc<File>> {
        // Record files are too many to stay open, and are never written under their final name.
        if record_file::id_of(name).is_some() {
            return self.open_file(name, OFlags::RDONLY).map(Arc::new);
        }
        let mut files = self.files();
        if let Some(file) = files.get(name) {
            return Ok(file.clone());
        }
        let file = Arc::new(self.open_file(name, OFlags::RDWR)?);
        files.insert(name.to_owned(), file.clone());
        Ok(file)
    }
}

impl Disk for FsDisk {
    fn list(&mut self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in rustix::fs::Dir::read_from(&self.shared.directory)? {
            let entry = entry?;
            let Ok(name) = entry.file_name().to_str() else { continue };
            let kind = match entry.file_type() {
                FileType::Unknown => {
                    let found = rustix::fs::statat(
                        &self.shared.directory,
                        name,
                        AtFlags::SYMLINK_NOFOLLOW,
                    )?;
                    FileType::from_raw_mode(found.st_mode)
                }
                kind => kind,
            };
            if kind == FileType::RegularFile && !SERVER_FILES.contains(&name) {
                names.push(name.to_owned());
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn len(&mut self, name: &str) -> io::Result<u64> {
        Ok(self.file(name)?.metadata()?.len())
    }

    fn read(&mut self, name: &str, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let file = self.file(name)?;
        read_at_most(&file, offset, len.min(file.metadata()?.len() as usize))
    }

    fn check_file(&mut self, name: &str, len: u64) -> io::Result<()> {
        let problem = match rustix::fs::statat(&self.shared.directory, name, AtFlags::empty()) {
            Err(rustix::io::Errno::NOENT) => "the file was deleted",
            Err(error) => return Err(error.into()),
            Ok(named) if named.st_ino != self.file(name)?.metadata()?.ino() => {
                "another program has replaced the file"
            }
            Ok(named) if (named.st_size as u64) < len => "the file was cut short",
            Ok(_) => return Ok(()),
        };
        Err(io::Error::other(problem))
    }

    fn evict(&mut self, name: &str, end: Option<u64>) -> io::Result<()> {
        let file = self.file(name)?;
        tenure_platform::PLATFORM
            .evict_from_cache(&file, end.map_or(0, |end| end.next_multiple_of(STEP_BYTES as u64)));
        Ok(())
    }

    fn create(&mut self, name: &str, zeros: u64) -> io::Result<()> {
        self.check_directory()?;
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
        let file = self.with_reserve(0, || self.open_file(name, flags))?;
        // Write zeros instead of preallocating: preallocated blocks would cost a file system
        // journal commit at their first sync.
        for at in (0..zeros).step_by(STEP_BYTES) {
            let len = (zeros - at).min(STEP_BYTES as u64) as usize;
            self.write_in_steps(&file, at, &[0; STEP_BYTES][..len])?;
        }
        self.files().insert(name.to_owned(), Arc::new(file));
        Ok(())
    }

    fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> io::Result<()> {
        self.check_directory()?;
        self.write_in_steps(&*self.file(name)?, offset, data)
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        if !self.shared.fsync {
            return Ok(());
        }
        let started = std::time::Instant::now();
        let synced = self.file(name)?.sync_data();
        let took = started.elapsed();
        self.shared.syncs.record(took);
        // Jobs sync whole snapshots, which takes long on any disk.
        if self.uses_reserve {
            lock(&self.shared.recent_syncs).record(started + took, took);
        }
        synced
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        let mut files = self.files();
        let directory = &self.shared.directory;
        self.with_reserve(0, || Ok(rustix::fs::renameat(directory, from, directory, to)?))?;
        files.remove(to);
        if let Some(file) = files.remove(from).filter(|_| record_file::id_of(to).is_none()) {
            files.insert(to.to_owned(), file);
        }
        Ok(())
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        // Freeing the blocks of a large file is slow, so the lock must be released by then.
        let _open = self.files().remove(name);
        Ok(rustix::fs::unlinkat(&self.shared.directory, name, AtFlags::empty())?)
    }

    fn sync_directory(&mut self) -> io::Result<()> {
        if self.shared.fsync { self.shared.directory.sync_all() } else { Ok(()) }
    }

    /// Returns the free disk space, after checking the directory's path and refilling the reserve
    /// file. Called about once a second.
    fn free_bytes(&mut self) -> io::Result<u64> {
        self.check_path();
        // Do not create the reserve file here: the directory may belong to another program.
        self.fill_reserve(OFlags::empty());
        free_bytes(&self.shared.directory)
    }

    fn reserved_bytes(&mut self) -> u64 {
        *self.reserve()
    }

    fn slow_sync_ms(&self) -> Option<u64> {
        lock(&self.shared.recent_syncs).slow_median().map(|took| took.as_millis() as u64)
    }

    fn sync_ms(&self) -> Option<u64> {
        lock(&self.shared.recent_syncs).estimate().map(|took| took.as_millis() as u64)
    }

    fn wants_sample(&self) -> bool {
        lock(&self.shared.recent_syncs).wants_sample()
    }
}

fn free_bytes(directory: &File) -> io::Result<u64> {
    let stat = rustix::fs::fstatvfs(directory)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Reads up to `len` bytes at `offset`; fewer at the end of the file.
pub(crate) fn read_at_most(file: &File, offset: u64, len: usize) -> io::Result<Vec<u8>> {
    let mut data = vec![0; len];
    let mut filled = 0;
    while filled < len {
        match file.read_at(&mut data[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(n) => filled += n,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    data.truncate(filled);
    Ok(data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_keep_their_bytes_under_new_names() {
        let directory = tempfile::tempdir().unwrap();
        let mut disk = FsDisk::open(directory.path(), true).unwrap();
        let mut worker = disk.clone();
        disk.create("a", 8).unwrap();
        disk.write("a", 2, b"hi").unwrap();
        worker.rename("a", "b").unwrap();
        disk.write("b", 6, b"more").unwrap();
        disk.sync("b").unwrap();
        disk.sync_directory().unwrap();
        assert_eq!(worker.read("b", 0, 100).unwrap(), b"\0\0hi\0\0more");
        assert_eq!(disk.len("b").unwrap(), 10);
        assert!(disk.read("a", 0, 1).is_err());
        assert!(disk.create("b", 0).is_err(), "an existing file is not overwritten");
        assert_eq!(disk.list().unwrap(), ["b"]);
        assert!(disk.free_bytes().unwrap() > 0);
        worker.remove("b").unwrap();
        assert!(disk.write("b", 0, b"x").is_err());
    }

    #[test]
    fn only_the_owner_can_access_the_directory() {
        let directory = tempfile::tempdir().unwrap();
        let permissions =
            |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
        let set = |path: &Path, mode| {
            std::fs::set_permissions(path, Permissions::from_mode(mode)).unwrap()
        };
        let path = directory.path().join("new/data");
        let mut disk = FsDisk::open(&path, true).unwrap();
        disk.create("a", 8).unwrap();
        assert_eq!((permissions(&path), permissions(&path.join("a"))), (0o700, 0o600));
        set(&path, 0o755);
        set(&path.join("a"), 0o644);
        disk.make_private();
        assert_eq!((permissions(&path), permissions(&path.join("a"))), (0o700, 0o600));
        // Simulate a system directory that was named by mistake.
        std::fs::create_dir(path.join("lib")).unwrap();
        set(&path, 0o755);
        disk.make_private();
        assert_eq!(permissions(&path), 0o755);
    }

    #[test]
    fn a_directory_cannot_be_opened_twice() {
        let directory = tempfile::tempdir().unwrap();
        let first = FsDisk::open(directory.path(), true).unwrap();
        for file in std::fs::read_dir(directory.path()).unwrap() {
            std::fs::remove_file(file.unwrap().path()).unwrap();
        }
        assert!(matches!(FsDisk::open(directory.path(), true), Err(DirectoryError::Locked(_))));
        drop(first);
        FsDisk::open(directory.path(), true).unwrap();
    }

    #[test]
    fn another_directory_of_the_same_name_is_not_touched() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("data");
        let mut disk = FsDisk::open(&path, true).unwrap();
        disk.create("a", 8).unwrap();
        std::fs::rename(&path, directory.path().join("moved")).unwrap();
        std::fs::create_dir(&path).unwrap();
        std::fs::write(path.join("a"), "another's").unwrap();
        disk.free_bytes().unwrap();
        let refused = disk.write("a", 0, b"x").unwrap_err().to_string();
        assert!(refused.contains("was removed or replaced"), "{refused}");
        assert!(disk.create("b", 0).is_err());
        disk.remove("a").unwrap();
        assert_eq!(std::fs::read(path.join("a")).unwrap(), b"another's");
    }

    /// This test only simulates a full disk.
    #[test]
    fn reserved_space_is_released_in_steps() {
        let directory = tempfile::tempdir().unwrap();
        let mut disk = FsDisk::open(directory.path(), true).unwrap();
        disk.make_private();
        assert_eq!(
            *disk.reserve(),
            RESERVE_BYTES,
            "set TMPDIR to a file system with free space and fallocate"
        );
        assert_eq!(disk.list().unwrap(), [""; 0], "the member does not know the file");
        let full = || io::Error::from(io::ErrorKind::StorageFull);
        let mut tries = 0;
        let ended = disk.with_reserve(3 << 20, || {
            tries += 1;
            if tries < 3 { Err(full()) } else { Ok(()) }
        });
        ended.unwrap();
        assert_eq!((tries, *disk.reserve()), (3, RESERVE_BYTES - (6 << 20)));
        assert!(disk.with_reserve(0, || Err::<(), _>(full())).is_err());
        assert_eq!(*disk.reserve(), 0);
        drop(disk);
        let disk = FsDisk::open(directory.path(), true).unwrap();
        disk.fill_reserve(OFlags::empty());
        assert_eq!(*disk.reserve(), RESERVE_BYTES);
    }
}
