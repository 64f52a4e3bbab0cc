//! Detects crash loops: records which log entry is being applied, both for metrics and to recover
//! from an entry that crashes the process.
//!
//! Every member applies every entry, and replays it after each start, so an entry that crashes the
//! process would crash it at every start. The file `guard` in the data directory therefore names
//! the entry that was being applied at the crash. The panic hook writes it there. A process that is
//! killed for running out of memory cannot do that. So if a process dies while it replays the log,
//! the next one records each entry before it applies it.
//!
//! After a panic, or after two consecutive starts that died at the same entry, the next start fails
//! with an error that names the entry and the remedy. A different release tries the entry again,
//! and so does `tenure log retry`: something unrelated may have killed the process twice at the
//! same point.
//!
//! An entry that takes longer than a second to apply is logged.

use std::cell::RefCell;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Once, OnceLock};
use std::time::{Duration, Instant};

use tenure_replica::{ApplyObserver, LogEntry, LogLookup, OpenError};

use crate::driver::disk_fs::{DirectoryError, FsDisk};
use crate::metrics::{DurationHistogram, HistogramSnapshot};

const FILE: &str = "applying";
/// The crash record's fixed file size. The file is overwritten in place, which works even on a full
/// disk.
const FILE_BYTES: usize = 512;
/// The placeholder index that means "replaying the log, at an unknown entry".
const UNKNOWN_ENTRY: u64 = u64::MAX;
/// How many starts may crash at the same entry before the next start is refused.
const CRASHES_MAX: u64 = 2;
/// An entry that takes longer than this to apply is logged, because it blocks all other work.
const SLOW_APPLY: Duration = Duration::from_secs(1);
const BOUNDS: &[f64] = &[0.0001, 0.001, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The entry that was being applied when a process crashed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CrashRecord {
    pub index: u64,
    /// How many consecutive processes crashed at this entry.
    crashes: u64,
    /// The panic message, if applying the entry panicked.
    pub(crate) panic_message: Option<String>,
}

impl CrashRecord {
    fn encode(&self) -> Vec<u8> {
        let reason = self
            .panic_message
            .as_deref()
            .map_or_else(String::new, |reason| format!(" {}", one_line(reason)));
        let mut line = format!(
            "entry {} ended {} {}{reason}",
            self.index,
            self.crashes,
            env!("CARGO_PKG_VERSION")
        );
        line.truncate(line.floor_char_boundary(FILE_BYTES - 1));
        let mut bytes = line.into_bytes();
        bytes.resize(FILE_BYTES - 1, b' ');
        bytes.push(b'\n');
        bytes
    }

    /// Parses the file. Ignores a record from another release, because this release may have fixed
    /// the bug.
    fn decode(text: &str) -> Option<Self> {
        let mut words = text.trim_end().splitn(6, ' ');
        let index = words.nth(1)?.parse().ok()?;
        let crashes = words.nth(1)?.parse().ok()?;
        (words.next()? == env!("CARGO_PKG_VERSION")).then(|| Self {
            index,
            crashes,
            panic_message: words.next().map(str::to_owned),
        })
    }

    fn is_crash_loop(&self) -> bool {
        self.panic_message.is_some() || self.crashes >= CRASHES_MAX
    }

    fn reason(&self) -> String {
        match &self.panic_message {
            Some(reason) => reason.clone(),
            None => format!(
                "{} starts in a row died while applying it, perhaps because memory ran out",
                self.crashes
            ),
        }
    }
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// The member refuses to start, because it would crash at the same log entry again.
#[derive(Debug, thiserror::Error)]
#[error(
    "entry {index} of the log cannot be applied: {reason}; `tenure log show {index} --data-dir \
     {directory}` shows it, `tenure log skip {index} --data-dir {directory}` leaves it out"
)]
pub struct CrashLoopError {
    pub(crate) index: u64,
    pub(crate) reason: String,
    pub(crate) directory: String,
}

/// Times each applied entry, and records the entry at which the process crashes.
#[derive(Debug)]
pub struct CrashLoopGuard {
    /// The crash record file. It is a plain `File`, because a clone of `FsDisk` would keep the data
    /// directory locked.
    file: OnceLock<Arc<File>>,
    /// The entry at which the previous process crashed; index 0 if there is none.
    before: CrashRecord,
    has_record: AtomicBool,
    times: DurationHistogram,
    longest: AtomicU64,
    /// For tests: an entry that contains these bytes panics. Ignored without debug assertions.
    poison: Option<Vec<u8>>,
}

/// An entry that is being applied.
struct CurrentEntry {
    index: u64,
    started: Instant,
    /// The file in which the panic hook records this entry.
    file: Option<Arc<File>>,
}

thread_local! {
    static CURRENT: RefCell<Option<CurrentEntry>> = const { RefCell::new(None) };
}

impl CrashLoopGuard {
    /// Checks how the previous process ended, and fails if this one would crash in the same way.
    /// Writes nothing yet, because the directory may belong to another program.
    pub fn open(disk: &FsDisk, directory: &Path) -> Result<Arc<Self>, CrashLoopError> {
        let mut before = read(disk).unwrap_or_default();
        before.crashes += u64::from(before.index > 0);
        let is_skipped =
            || tenure_replica::is_skipped(&mut disk.clone(), before.index).unwrap_or(false);
        if before.index > 0 && before.is_crash_loop() && !is_skipped() {
            let directory = directory.display().to_string();
            return Err(CrashLoopError { index: before.index, reason: before.reason(), directory });
        }
        let guard = Arc::new(Self {
            file: OnceLock::new(),
            has_record: AtomicBool::new(before.index > 0),
            before,
            times: DurationHistogram::new(BOUNDS),
            longest: AtomicU64::new(0),
            poison: poison(disk),
        });
        if read_file(disk, FILE).is_some() {
            guard.enable_recording(disk);
        }
        install_panic_hook();
        Ok(guard)
    }

    /// Starts writing crash records. Call this only after verifying that the directory is a
    /// member's data directory.
    pub fn enable_recording(&self, disk: &FsDisk) {
        // Ignore errors: without a crash record, the next start just applies the entry again.
        if let Ok(file) = disk.open_server_file(FILE) {
            let _ = self.file.set(Arc::new(file));
        }
    }

    /// A histogram of the time taken to apply each log entry.
    pub fn times(&self) -> HistogramSnapshot {
        self.times.snapshot()
    }

    /// The longest time that an entry took to apply, in seconds.
    pub fn longest(&self) -> f64 {
        Duration::from_nanos(self.longest.load(Ordering::Relaxed)).as_secs_f64()
    }

    /// Writes the record without syncing: the page cache survives a process crash. Errors are
    /// ignored, because a disk that rejects writes stops the member elsewhere.
    fn write_record(&self, crash_record: &CrashRecord) {
        if let Some(file) = self.file.get() {
            let _ = file.write_all_at(&crash_record.encode(), 0);
        }
        self.has_record.store(crash_record.index > 0, Ordering::Relaxed);
    }
}

impl ApplyObserver for CrashLoopGuard {
    fn on_start(&self, index: u64, again: bool, data: &[u8]) {
        CURRENT.set(Some(CurrentEntry {
            index,
            started: Instant::now(),
            file: self.file.get().cloned(),
        }));
        if again && self.before.index == 0 {
            // Recording each entry would double the startup time, so record only that a log replay
            // is running.
            if !self.has_record.load(Ordering::Relaxed) {
                self.write_record(&CrashRecord {
                    index: UNKNOWN_ENTRY,
                    crashes: 0,
                    panic_message: None,
                });
            }
        } else if again {
            let crashes = if self.before.index == index { self.before.crashes } else { 0 };
            self.write_record(&CrashRecord { index, crashes, panic_message: None });
        }
        if let Some(poison) = &self.poison {
            assert!(
                !data.windows(poison.len()).any(|bytes| bytes == poison),
                "a test has poisoned entry {index}"
            );
        }
    }

    fn on_finish(&self, index: u64) {
        let took = CURRENT.take().map_or(Duration::ZERO, |current| current.started.elapsed());
        self.times.record(took);
        self.longest
            .fetch_max(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
        if took > SLOW_APPLY {
            tracing::warn!(
                "entry {index} of the log kept all others waiting for {:.1} s",
                took.as_secs_f64()
            );
        }
    }

    fn on_idle(&self) {
        if self.has_record.load(Ordering::Relaxed) {
            self.write_record(&CrashRecord::default());
        }
    }
}

/// Reads the poison bytes that a test has written into the directory. Release builds ignore them.
fn poison(disk: &FsDisk) -> Option<Vec<u8>> {
    if !cfg!(debug_assertions) {
        return None;
    }
    read_file(disk, ".poison").filter(|poison| !poison.is_empty())
}

/// Makes a panic record the entry that caused it. The hook also runs in release builds, which then
/// abort.
fn install_panic_hook() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if let Ok(Some(CurrentEntry { index, file: Some(file), .. })) =
                CURRENT.try_with(RefCell::take)
            {
                let _ = file.write_all_at(
                    &CrashRecord { index, crashes: 0, panic_message: Some(panic.to_string()) }
                        .encode(),
                    0,
                );
            }
            before(panic);
        }));
    });
}

fn read_file(disk: &FsDisk, name: &str) -> Option<Vec<u8>> {
    tenure_replica::Disk::read(&mut disk.clone(), name, 0, FILE_BYTES).ok()
}

fn read(disk: &FsDisk) -> Option<CrashRecord> {
    CrashRecord::decode(std::str::from_utf8(&read_file(disk, FILE)?).ok()?)
}

/// Why the log of a directory could not be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error("{0}")]
    Open(#[from] OpenError),
    #[error("the data directory {0} does not exist")]
    NoDirectory(String),
}

/// The log of a member that is stopped.
pub struct StoppedLog {
    disk: FsDisk,
}

impl StoppedLog {
    /// Opens the log in a data directory. Fails if a running member is using the directory.
    pub fn open(directory: &Path) -> Result<Self, LogError> {
        // `FsDisk::open` would create the directory.
        if !directory.is_dir() {
            return Err(LogError::NoDirectory(directory.display().to_string()));
        }
        Ok(Self { disk: FsDisk::open(directory, true)? })
    }

    pub fn entry(&mut self, index: u64) -> Result<LogLookup, LogError> {
        Ok(tenure_replica::find_entry(&mut self.disk, index)?)
    }

    /// The entry at which the last process crashed, if any.
    pub fn crash_record(&self) -> Option<CrashRecord> {
        read(&self.disk)
            .filter(|crash_record| crash_record.index > 0 && crash_record.index != UNKNOWN_ENTRY)
    }

    /// Returns why a log entry cannot be skipped, or `None` if it can.
    pub fn skip_blocker(entry: &LogEntry) -> Option<&'static str> {
        tenure_replica::unskippable_reason(entry)
    }

    /// Makes the next start skip the entry.
    pub fn skip(&mut self, index: u64, term: u64) -> Result<(), LogError> {
        tenure_replica::skip_entry(&mut self.disk, index, term)?;
        Ok(())
    }

    /// Clears the crash record, so that the next start tries the entry again.
    pub fn retry(&mut self) -> Result<(), LogError> {
        let file = self
            .disk
            .open_server_file(FILE)
            .and_then(|file| file.write_all_at(&CrashRecord::default().encode(), 0));
        file.map_err(|error| {
            OpenError::Io { operation: "write", file: FILE.to_owned(), error }.into()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(disk: &FsDisk, directory: &Path) -> Result<Arc<CrashLoopGuard>, CrashLoopError> {
        let guard = CrashLoopGuard::open(disk, directory)?;
        guard.enable_recording(disk);
        Ok(guard)
    }

    #[test]
    fn an_entry_that_crashed_two_starts_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let disk = FsDisk::open(directory.path(), true).unwrap();
        // The first start does not record individual entries.
        for _ in 0..3 {
            let guard = open(&disk, directory.path()).unwrap();
            guard.on_start(811, true, b"");
            guard.on_finish(811);
            guard.on_start(812, true, b"");
            // Simulate the death of the process while it applies this entry.
            CURRENT.set(None);
        }
        let stuck = open(&disk, directory.path()).unwrap_err();
        assert_eq!(stuck.index, 812);
        assert!(stuck.to_string().contains("`tenure log skip 812 --data-dir "), "{stuck}");
        let mut log = StoppedLog { disk: disk.clone() };
        log.retry().unwrap();
        open(&disk, directory.path()).unwrap();
        // The count restarts after a crash at another entry, and after a successful start.
        for index in [5, 6, 5, 6] {
            let guard = open(&disk, directory.path()).unwrap();
            guard.on_start(index, true, b"");
        }
        CURRENT.set(None);
        open(&disk, directory.path()).unwrap().on_idle();
        assert_eq!(log.crash_record(), None);
    }

    #[test]
    fn a_panic_names_its_entry_and_the_reason() {
        let directory = tempfile::tempdir().unwrap();
        let disk = FsDisk::open(directory.path(), true).unwrap();
        let guard = open(&disk, directory.path()).unwrap();
        let watched = guard.clone();
        let thread = std::thread::spawn(move || {
            watched.on_start(9, false, b"");
            panic!("one rule\nis broken");
        });
        thread.join().unwrap_err();
        let stuck = open(&disk, directory.path()).unwrap_err();
        assert!(stuck.index == 9 && stuck.reason.ends_with("one rule is broken"), "{stuck}");
        tenure_replica::skip_entry(&mut disk.clone(), 9, 1).unwrap();
        open(&disk, directory.path()).unwrap();
    }
}
