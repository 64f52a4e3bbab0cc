//! A seeded data directory that fails in every way that a real disk may.
//!
//! # Faults
//!
//! - Synced data survives a power loss. Unsynced writes may be kept, dropped, torn at 512-byte
//!   sectors, or kept out of order. Creations, renames and removals without a later
//!   `sync_directory` are each lost or kept independently.
//! - On demand the disk fails calls, fills up, loses pages in a failed sync, flips bits, and
//!   loses power at a chosen call.
//!
//! A killed process and a loss of power differ. After a kill, a later read finds every write,
//! although it may never have reached the platter. So bytes that are read at recovery prove
//! nothing. Both cases are simulated.
//!
//! # Limits
//!
//! Sectors are written completely or not at all, reads return the stored bytes, and the disk does
//! not wear out. Clones share one directory, as the member and its worker share a real one; they
//! run in one thread.

use crate::random::Random;
use crate::trace::Counts;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tenure_replica::Disk;

/// The unit that a disk writes atomically.
const SECTOR: u64 = 512;
/// The error of a failing device, on Linux and macOS.
const EIO: i32 = 5;

/// A shared simulated directory.
#[derive(Clone, Default)]
pub struct SimDisk(Arc<Mutex<Directory>>);

#[derive(Clone, Default)]
struct Directory {
    /// Files by inode number. A name refers to one file, and a file without a name is dropped.
    files: BTreeMap<u64, File>,
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    /// Creations, renames and removals since the last `sync_directory`, oldest first.
    pending_names: Vec<NameChange>,
    next_file: u64,
    random: Random,
    faults: FaultRates,
    bug: Option<DiskBug>,
    /// The capacity in bytes for all files together. `None` means unlimited.
    capacity: Option<u64>,
    /// The number of disk calls so far, used to schedule a power loss at a given call.
    calls: u64,
    die_at: Option<u64>,
    dead: bool,
    counts: Counts,
    /// The file name and offset of the newest write to the log.
    last_write: Option<(String, u64)>,
    last_write_len: u64,
    slow_sync_ms: Option<u64>,
    /// For each log segment: the offset of its first unsynced write, and the offset of the first
    /// write that its last sync covered.
    unsynced_from: BTreeMap<String, u64>,
    synced: BTreeMap<String, u64>,
}

#[derive(Clone, Default)]
struct File {
    /// The file's contents as reads see them, including unsynced writes.
    current: Vec<u8>,
    /// The file's contents that would survive a power loss.
    durable: Vec<u8>,
    /// Offsets and data of the writes since the last sync, oldest first.
    pending: Vec<(u64, Vec<u8>)>,
    /// The bit that reads return flipped, by offset, until that byte is written again.
    rot: BTreeMap<u64, u8>,
}

#[derive(Clone)]
enum NameChange {
    Link { name: String, file: u64 },
    Rename { from: String, to: String, file: u64 },
    Unlink { name: String },
}

/// The probability that each kind of disk call fails, per 10,000 calls.
#[derive(Clone, Copy, Debug, Default)]
pub struct FaultRates {
    pub write: u64,
    pub sync: u64,
    pub names: u64,
    pub read: u64,
}

/// A way in which the disk breaks its guarantees on purpose, to test that the checks notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskBug {
    /// Reports a file sync as successful without performing it.
    Sync,
    /// Reports a directory sync as successful without performing it.
    SyncDirectory,
    /// Loses a sector of a synced file during a power loss.
    LoseSector,
}

/// The location of a flipped bit, kept for error reports and to flip it back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BitFlip {
    pub name: String,
    pub offset: u64,
    pub bit: u8,
}

impl SimDisk {
    pub fn new(random: Random) -> Self {
        Self(Arc::new(Mutex::new(Directory { random, ..Directory::default() })))
    }

    /// An independent copy of the directory with the same contents and random state, but without
    /// injected faults or a scheduled power loss.
    pub fn copy(&self) -> Self {
        let directory = self.directory().clone();
        let faults = FaultRates::default();
        Self(Arc::new(Mutex::new(Directory {
            faults,
            die_at: None,
            dead: false,
            capacity: None,
            ..directory
        })))
    }

    pub fn set_faults(&self, faults: FaultRates) {
        self.directory().faults = faults;
    }

    pub fn set_bug(&self, bug: Option<DiskBug>) {
        self.directory().bug = bug;
    }

    /// Limits the free space to this many bytes; `None` removes the limit.
    pub fn set_free_space(&self, more: Option<u64>) {
        let mut directory = self.directory();
        directory.capacity = more.map(|more| directory.used() + more);
    }

    /// Schedules a power loss after this many more disk calls. `None` cancels it.
    pub fn die_after(&self, calls: Option<u64>) {
        let mut directory = self.directory();
        directory.die_at = calls.map(|n| directory.calls + n);
    }

    /// Whether the scheduled power loss has happened. If so, every call fails until power returns.
    pub fn is_dead(&self) -> bool {
        self.directory().dead
    }

    pub fn counts(&self) -> Counts {
        self.directory().counts.clone()
    }

    /// The file name and offset of the newest write to the log.
    pub fn last_log_write(&self) -> Option<(String, u64)> {
        self.directory().last_write.clone()
    }

    /// Whether a flipped bit lies in the last synced batch of its log segment. No later record on
    /// disk may have confirmed that sync yet.
    pub fn is_in_last_batch(&self, flip: &BitFlip) -> bool {
        // A segment that was never synced counts entirely as the last batch, because no later
        // record confirms it.
        self.directory().synced.get(&flip.name).is_none_or(|start| flip.offset >= *start)
    }

    /// Simulates a killed process on a machine that keeps running: all writes stay readable, but
    /// unsynced ones may still be lost later.
    pub fn process_killed(&self) {
        let mut directory = self.directory();
        directory.dead = false;
        directory.die_at = None;
    }

    /// Simulates a power loss and restart, choosing at random which unsynced writes survive.
    pub fn power_lost(&self) {
        self.directory().lose_power();
    }

    /// Sets the duration that the disk reports for its syncs. They still take no simulated time.
    pub fn set_slow(&self, sync_ms: Option<u64>) {
        self.directory().slow_sync_ms = sync_ms;
    }

    /// Flips a bit under a running member, in such a way that `take_rot` can undo it.
    pub fn add_rot(&self, flip: &BitFlip) {
        if let Ok(file) = self.directory().file(&flip.name) {
            file.rot.insert(flip.offset, flip.bit);
        }
    }

    /// Undoes and returns the flips of `add_rot` that the member has not overwritten or removed.
    pub fn take_rot(&self) -> Vec<BitFlip> {
        let Directory { names, files, .. } = &mut *self.directory();
        let mut flips = Vec::new();
        for (name, id) in names.iter() {
            flips.extend(files[id].rot.iter().map(|(&offset, &bit)| BitFlip {
                name: name.clone(),
                offset,
                bit,
            }));
        }
        files.values_mut().for_each(|file| file.rot.clear());
        flips
    }

    /// Chooses a bit of the newest write to the log.
    pub fn draw_flip_in_last_write(&self, random: &mut Random) -> Option<BitFlip> {
        let (name, start) = self.last_log_write()?;
        Some(BitFlip {
            name,
            offset: start + random.below(self.directory().last_write_len),
            bit: random.below(8) as u8,
        })
    }

    /// Chooses a bit of any file. Returns `None` if all files are empty.
    pub fn draw_flip(&self, random: &mut Random) -> Option<BitFlip> {
        let names = self.names();
        let full: Vec<_> =
            names.into_iter().filter(|n| self.content(n).is_some_and(|c| !c.is_empty())).collect();
        if full.is_empty() {
            return None;
        }
        let name = random.pick(&full).clone();
        let content = self.content(&name)?;
        // Aim most bit flips at used bytes: a new log segment consists mostly of zeros that are
        // never read.
        let used = content.iter().rposition(|&b| b != 0).map_or(content.len(), |last| last + 1);
        let within = if random.chance(3, 4) { used } else { content.len() };
        Some(BitFlip { name, offset: random.below(within as u64), bit: random.below(8) as u8 })
    }

    /// Flips the given bit. Applying the same flip twice restores it.
    pub fn apply_flip(&self, flip: &BitFlip) {
        let mut directory = self.directory();
        let Some(&id) = directory.names.get(&flip.name) else { return };
        let Some(file) = directory.files.get_mut(&id) else { return };
        let at = flip.offset as usize;
        for image in [&mut file.current, &mut file.durable] {
            if let Some(byte) = image.get_mut(at) {
                *byte ^= 1 << flip.bit;
            }
        }
    }

    pub fn names(&self) -> Vec<String> {
        self.directory().names.keys().cloned().collect()
    }

    pub fn content(&self, name: &str) -> Option<Vec<u8>> {
        let directory = self.directory();
        directory.names.get(name).and_then(|id| directory.files.get(id)).map(|f| f.current.clone())
    }

    /// Durably replaces a file's contents, bypassing the member.
    pub fn overwrite(&self, name: &str, content: Vec<u8>) {
        let mut directory = self.directory();
        let id = match directory.names.get(name) {
            Some(&id) => id,
            None => directory.link(name),
        };
        directory.durable_names.insert(name.to_owned(), id);
        directory
            .files
            .insert(id, File { current: content.clone(), durable: content, ..File::default() });
    }

    fn directory(&self) -> MutexGuard<'_, Directory> {
        // A panic of a member while it held the lock is reported separately; the directory is still
        // consistent.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Directory {
    /// Counts one disk call, and fails if the power is off.
    ///
    /// Returns `Ok(true)` if the power fails during this call, which must then return an error. A
    /// write has taken effect by then; a read or a sync has not.
    fn step(&mut self) -> io::Result<bool> {
        if self.dead {
            return Err(power_lost_error());
        }
        self.calls += 1;
        self.dead = self.die_at.is_some_and(|at| self.calls > at);
        Ok(self.dead)
    }

    /// Injects an IO error with a probability of `chance` in 10,000.
    fn fault(&mut self, chance: u64) -> io::Result<()> {
        if chance > 0 && self.random.chance(chance, 10_000) {
            self.counts.add("disk errors", 1);
            return Err(io::Error::from_raw_os_error(EIO));
        }
        Ok(())
    }

    fn id(&self, name: &str) -> io::Result<u64> {
        self.names
            .get(name)
            .copied()
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("no file {name}")))
    }

    fn file(&mut self, name: &str) -> io::Result<&mut File> {
        let id = self.id(name)?;
        Ok(self.files.get_mut(&id).expect("a name points at a file"))
    }

    fn used(&self) -> u64 {
        self.names
            .values()
            .filter_map(|id| self.files.get(id))
            .map(|f| f.current.len() as u64)
            .sum()
    }

    fn check_capacity(&mut self, more: u64) -> io::Result<()> {
        if more > 0 && self.capacity.is_some_and(|capacity| self.used() + more > capacity) {
            self.counts.add("writes to a full disk", 1);
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "no space left on the simulated disk",
            ));
        }
        Ok(())
    }

    fn link(&mut self, name: &str) -> u64 {
        let id = self.next_file;
        self.next_file += 1;
        self.files.insert(id, File::default());
        self.change_name(NameChange::Link { name: name.to_owned(), file: id });
        id
    }

    fn change_name(&mut self, change: NameChange) {
        apply_name_change(&mut self.names, change.clone());
        self.pending_names.push(change);
    }

    fn drop_nameless(&mut self) {
        let pending = self.pending_names.iter().filter_map(|change| match change {
            NameChange::Link { file, .. } | NameChange::Rename { file, .. } => Some(file),
            NameChange::Unlink { .. } => None,
        });
        let named: BTreeSet<u64> = self
            .names
            .values()
            .chain(self.durable_names.values())
            .chain(pending)
            .copied()
            .collect();
        self.files.retain(|file, _| named.contains(file));
    }

    fn lose_power(&mut self) {
        self.unsynced_from.clear();
        let changes = std::mem::take(&mut self.pending_names);
        let keep = SurvivalPolicy::draw(&mut self.random, changes.len());
        for (i, change) in changes.into_iter().enumerate() {
            if keep.keeps(&mut self.random, i) {
                apply_name_change(&mut self.durable_names, change);
            } else {
                self.counts.add("lost writes", 1);
            }
        }
        self.names = self.durable_names.clone();
        let random = &mut self.random;
        for file in self.files.values_mut() {
            file.resolve_unsynced(random, &mut self.counts);
            file.current.clone_from(&file.durable);
        }
        if self.bug == Some(DiskBug::LoseSector) {
            self.lose_sector();
        }
        self.drop_nameless();
        self.dead = false;
        self.die_at = None;
    }

    fn lose_sector(&mut self) {
        let Some((name, start)) = self.last_write.clone() else { return };
        let Ok(file) = self.file(&name) else { return };
        let start = (start / SECTOR * SECTOR) as usize;
        let end = (start + SECTOR as usize).min(file.current.len());
        for image in [&mut file.current, &mut file.durable] {
            if let Some(sector) = image.get_mut(start..end) {
                sector.fill(0);
            }
        }
    }
}

/// Which unsynced changes survive a power loss.
enum SurvivalPolicy {
    /// The first `n` changes survive, as with a journal that writes in order. The last one may be
    /// torn.
    First(usize),
    /// Each change survives or is lost independently.
    Each,
    /// Each sector of each write survives or is lost independently.
    Sectors,
}

impl SurvivalPolicy {
    fn draw(random: &mut Random, len: usize) -> Self {
        match random.below(6) {
            0 => Self::First(0),
            1 => Self::First(len),
            2 => Self::First(random.index(len + 1)),
            3 => Self::Each,
            _ => Self::Sectors,
        }
    }

    fn keeps(&self, random: &mut Random, i: usize) -> bool {
        match self {
            Self::First(n) => i < *n,
            Self::Each | Self::Sectors => random.coin(),
        }
    }
}

impl File {
    fn write(&mut self, offset: u64, data: &[u8]) {
        put(&mut self.current, offset, data);
        self.rot.retain(|at, _| !(offset..offset + data.len() as u64).contains(at));
        self.pending.push((offset, data.to_vec()));
    }

    fn sync(&mut self) {
        for (offset, data) in self.pending.drain(..) {
            put(&mut self.durable, offset, &data);
        }
    }

    /// Chooses at random which unsynced writes become durable, and drops the rest.
    fn resolve_unsynced(&mut self, random: &mut Random, counts: &mut Counts) {
        let pieces = std::mem::take(&mut self.pending);
        let keep = SurvivalPolicy::draw(random, pieces.len());
        for (i, (offset, data)) in pieces.into_iter().enumerate() {
            if matches!(keep, SurvivalPolicy::Sectors) {
                self.tear(random, offset, &data);
                counts.add("torn writes", 1);
            } else if keep.keeps(random, i) {
                put(&mut self.durable, offset, &data);
            } else {
                counts.add("lost writes", 1);
            }
        }
    }

    /// Keeps each sector of a write with a probability of one half.
    fn tear(&mut self, random: &mut Random, offset: u64, data: &[u8]) {
        let end = offset + data.len() as u64;
        let mut at = offset;
        while at < end {
            let next = (at / SECTOR * SECTOR + SECTOR).min(end);
            if random.coin() {
                put(&mut self.durable, at, &data[(at - offset) as usize..(next - offset) as usize]);
            }
            at = next;
        }
    }
}

fn put(image: &mut Vec<u8>, offset: u64, data: &[u8]) {
    let start = offset as usize;
    let end = start + data.len();
    if image.len() < end {
        image.resize(end, 0);
    }
    image[start..end].copy_from_slice(data);
}

fn apply_name_change(names: &mut BTreeMap<String, u64>, change: NameChange) {
    match change {
        NameChange::Link { name, file } => {
            names.insert(name, file);
        }
        NameChange::Rename { from, to, file } => {
            if names.get(&from) == Some(&file) {
                names.remove(&from);
            }
            names.insert(to, file);
        }
        NameChange::Unlink { name } => {
            names.remove(&name);
        }
    }
}

fn power_lost_error() -> io::Error {
    io::Error::other("the simulated machine has lost its power")
}

impl SimDisk {
    /// Runs a disk call that only reads, or that has no effect if the power fails during it.
    fn access<T>(&self, access: impl FnOnce(&mut Directory) -> io::Result<T>) -> io::Result<T> {
        let mut directory = self.directory();
        if directory.step()? { Err(power_lost_error()) } else { access(&mut directory) }
    }

    /// Runs a disk call that creates, renames or removes a file.
    fn change(&self, change: impl FnOnce(&mut Directory) -> io::Result<()>) -> io::Result<()> {
        let directory = &mut *self.directory();
        let last = directory.step()?;
        directory.fault(directory.faults.names)?;
        change(directory)?;
        if last { Err(power_lost_error()) } else { Ok(()) }
    }
}

impl Disk for SimDisk {
    fn list(&mut self) -> io::Result<Vec<String>> {
        self.access(|directory| Ok(directory.names.keys().cloned().collect()))
    }

    fn len(&mut self, name: &str) -> io::Result<u64> {
        self.access(|directory| Ok(directory.file(name)?.current.len() as u64))
    }

    fn read(&mut self, name: &str, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        self.access(|directory| {
            directory.fault(directory.faults.read)?;
            let File { current: data, rot, .. } = directory.file(name)?;
            let start = data.len().min(offset as usize);
            let mut read = data[start..data.len().min(start.saturating_add(len))].to_vec();
            for (at, bit) in rot.range(offset..offset + read.len() as u64) {
                read[(at - offset) as usize] ^= 1 << bit;
            }
            Ok(read)
        })
    }

    fn create(&mut self, name: &str, zeros: u64) -> io::Result<()> {
        self.change(|directory| {
            if directory.names.contains_key(name) {
                return Err(io::Error::new(
                    io::ErrorKind::AlreadyExists,
                    format!("file {name} is there already"),
                ));
            }
            directory.check_capacity(zeros)?;
            directory.link(name);
            directory.file(name)?.write(0, &vec![0; zeros as usize]);
            Ok(())
        })
    }

    /// Writes without syncing. The disk may be full, fail half-way, or lose power just afterwards.
    fn write(&mut self, name: &str, offset: u64, data: &[u8]) -> io::Result<()> {
        let directory = &mut *self.directory();
        let loses_power = directory.step()?;
        let end = offset + data.len() as u64;
        let growth = end.saturating_sub(directory.file(name)?.current.len() as u64);
        directory.check_capacity(growth)?;

        if let Err(error) = directory.fault(directory.faults.write) {
            // A failed write may still have written part of its data.
            let part = directory.random.index(data.len() + 1);
            directory.file(name)?.write(offset, &data[..part]);
            return Err(error);
        }
        directory.file(name)?.write(offset, data);

        // Remember the byte range of the last write to the log, because recovery cannot tell damage
        // there from a torn write.
        if name.starts_with("log-") {
            // The calls between two syncs count as one write.
            let range = match directory.unsynced_from.get(name) {
                Some(&start) => start.min(offset)..end.max(start + directory.last_write_len),
                None => offset..end,
            };
            directory.unsynced_from.insert(name.to_owned(), range.start);
            directory.last_write = Some((name.to_owned(), range.start));
            directory.last_write_len = range.end - range.start;
        }

        if loses_power { Err(power_lost_error()) } else { Ok(()) }
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        self.access(|directory| {
            if let Err(error) = directory.fault(directory.faults.sync) {
                // After a failed sync, the kernel drops the pages that it could not write. They
                // stay readable until they are evicted, and a later sync succeeds without them.
                let id = directory.id(name)?;
                let file = directory.files.get_mut(&id).expect("a name points at a file");
                file.resolve_unsynced(&mut directory.random, &mut directory.counts);
                return Err(error);
            }
            if let Some(start) = directory.unsynced_from.remove(name) {
                directory.synced.insert(name.to_owned(), start);
            }
            if directory.bug != Some(DiskBug::Sync) {
                directory.file(name)?.sync();
            }
            Ok(())
        })
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.change(|directory| {
            let file = directory.id(from)?;
            for name in [from, to] {
                directory.unsynced_from.remove(name);
                directory.synced.remove(name);
            }
            directory.change_name(NameChange::Rename {
                from: from.to_owned(),
                to: to.to_owned(),
                file,
            });
            Ok(())
        })
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.change(|directory| {
            directory.id(name)?;
            directory.change_name(NameChange::Unlink { name: name.to_owned() });
            Ok(())
        })
    }

    fn sync_directory(&mut self) -> io::Result<()> {
        self.access(|directory| {
            directory.fault(directory.faults.sync)?;
            if directory.bug != Some(DiskBug::SyncDirectory) {
                directory.durable_names = directory.names.clone();
                directory.pending_names.clear();
                directory.drop_nameless();
            }
            Ok(())
        })
    }

    fn slow_sync_ms(&self) -> Option<u64> {
        self.directory().slow_sync_ms
    }

    fn free_bytes(&mut self) -> io::Result<u64> {
        self.access(|directory| {
            Ok(directory.capacity.unwrap_or(u64::MAX).saturating_sub(directory.used()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(seed: u64) -> SimDisk {
        SimDisk::new(Random::new(seed))
    }

    #[test]
    fn synced_writes_survive_and_unsynced_ones_may_not() {
        let mut lost = 0;
        let mut kept = 0;
        let mut torn = 0;
        for seed in 0..200 {
            let mut d = disk(seed);
            d.create("a", 4096).unwrap();
            d.write("a", 0, &[1; 1024]).unwrap();
            d.sync("a").unwrap();
            d.sync_directory().unwrap();
            d.write("a", 1024, &[2; 1024]).unwrap();
            d.power_lost();
            let content = d.content("a").unwrap();
            assert_eq!(content[..1024], [1; 1024]);
            match content[1024..2048].iter().filter(|&&b| b == 2).count() {
                0 => lost += 1,
                1024 => kept += 1,
                512 => torn += 1,
                n => panic!("{n} bytes are not a whole number of sectors"),
            }
        }
        assert!(lost > 10 && kept > 10 && torn > 10, "{lost} {kept} {torn}");
    }

    #[test]
    fn a_killed_process_leaves_its_writes_readable_and_losable() {
        let mut gone = 0;
        for seed in 0..50 {
            let mut d = disk(seed);
            d.create("a", 512).unwrap();
            d.sync("a").unwrap();
            d.sync_directory().unwrap();
            d.write("a", 0, &[7; 512]).unwrap();
            d.process_killed();
            assert_eq!(d.content("a").unwrap(), [7; 512]);
            d.power_lost();
            gone += u64::from(d.content("a").unwrap() == [0; 512]);
        }
        assert!(gone > 5);
    }

    #[test]
    fn names_without_a_directory_sync_may_be_lost() {
        let mut old = 0;
        let mut new = 0;
        for seed in 0..100 {
            let mut d = disk(seed);
            d.create("a", 1).unwrap();
            d.sync_directory().unwrap();
            d.rename("a", "b").unwrap();
            d.power_lost();
            old += u64::from(d.names() == ["a"]);
            new += u64::from(d.names() == ["b"]);
        }
        assert!(old > 10 && new > 10 && old + new == 100);
    }

    #[test]
    fn the_disk_dies_at_the_chosen_call_and_stays_dead() {
        let mut d = disk(1);
        d.create("a", 1).unwrap();
        d.die_after(Some(1));
        d.write("a", 0, b"x").unwrap();
        assert!(!d.is_dead());
        assert!(d.write("a", 0, b"y").is_err());
        assert!(d.is_dead() && d.sync("a").is_err() && d.list().is_err());
        d.power_lost();
        assert!(d.list().is_ok());
    }

    #[test]
    fn a_failed_sync_may_lose_pages_that_a_later_sync_does_not_bring_back() {
        let mut lost = 0;
        for seed in 0..60 {
            let mut d = disk(seed);
            d.create("a", 512).unwrap();
            d.sync("a").unwrap();
            d.sync_directory().unwrap();
            d.write("a", 0, &[9; 512]).unwrap();
            d.set_faults(FaultRates { sync: 10_000, ..FaultRates::default() });
            assert!(d.sync("a").is_err());
            d.set_faults(FaultRates::default());
            d.sync("a").unwrap();
            assert_eq!(d.content("a").unwrap(), [9; 512]);
            d.power_lost();
            lost += u64::from(d.content("a").unwrap() == [0; 512]);
        }
        assert!(lost > 5);
    }

    #[test]
    fn a_full_disk_refuses_growth_only() {
        let mut d = disk(1);
        d.create("a", 100).unwrap();
        d.set_free_space(Some(10));
        assert_eq!(d.write("a", 100, &[0; 11]).unwrap_err().kind(), io::ErrorKind::StorageFull);
        d.write("a", 0, &[1; 100]).unwrap();
        assert_eq!(d.free_bytes().unwrap(), 10);
        d.set_free_space(None);
        d.write("a", 100, &[0; 11]).unwrap();
    }
}
