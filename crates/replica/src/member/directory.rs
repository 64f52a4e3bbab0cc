//! Opens the data directory of a member, or creates it.
//!
//! # An existing directory
//!
//! The directory's identity must match this member. The newest intact snapshot is loaded, then the
//! log after it, and the entries known to be committed are applied. If a snapshot is damaged, an
//! older one is used, provided that the log reaches back that far. Otherwise the member does not
//! start. Another release must first reach the same state as the last one (`replay_check.rs`).
//!
//! # A new directory
//!
//! The identity file is written last, so a directory that a crash left without one is created
//! again. A file that contains a log entry is never deleted.

use super::records::RecordFiles;
use super::replay_check::{self, Checkpoint};
use super::snapshots::Snapshots;
use crate::backup::write_snapshot;
use crate::config::Config;
use crate::disk::{Disk, remove_if_exists, rename_synced};
use crate::effects::Alarm;
use crate::fault::{IoContext, OpenError};
use crate::history::History;
use crate::identity::{self, Identity};
use crate::job::PREPARE_TEMPORARY;
use crate::log::{
    self, LOSS_ACCEPTED_FILE, Log, RecoveredLog, SegmentSizes, TORN_LOG_FILE, log_bytes,
};
use crate::peer::RejoinRequest;
use crate::raft_storage::SnapshotOffer;
use crate::record::Configuration;
use crate::record_file;
use crate::skipped_entries::{self, ApplyObserver, SkippedEntries};
use crate::snapshot::{self, INCOMING, LoadError, fetched_file, fetched_index};
use raft::eraftpb::{ConfState, EntryType};
use std::collections::BTreeMap;
use tenure_machine::{ApplyOutput, Index, Machine, MemberId, Position, Term};

/// The files of a member that have a fixed name, other than temporary ones.
const SMALL_FILES: [&str; 11] = [
    identity::FILE,
    identity::CALLED_FILE,
    identity::DIVERGED_FILE,
    identity::FORK_ACCEPTED_FILE,
    identity::FORKED_FILE,
    identity::REFUSED_START_FILE,
    identity::RETIRED_FILE,
    replay_check::FILE,
    skipped_entries::FILE,
    LOSS_ACCEPTED_FILE,
    TORN_LOG_FILE,
];

/// Everything that was loaded from a data directory at startup.
pub(super) struct DataDirectory {
    pub(super) identity: Identity,
    pub(super) skipped_entries: SkippedEntries,
    pub(super) log: Log,
    pub(super) recovered: RecoveredLog,
    pub(super) machine: Machine,
    pub(super) snapshots: Snapshots,
    pub(super) records: RecordFiles,
    /// The newest snapshot, which other members may fetch.
    pub(super) newest: Option<SnapshotOffer>,
    /// The alarm about each snapshot file that could not be loaded.
    pub(super) damaged: BTreeMap<String, Alarm>,
}

impl DataDirectory {
    /// Opens the directory, or creates it.
    pub(super) fn open<D: Disk>(disk: &mut D, config: &Config) -> Result<Self, OpenError> {
        let sizes = SegmentSizes {
            first_segment: config.first_segment_bytes,
            segment: config.segment_bytes,
        };
        let names = disk.list().during("list", ".")?;
        let is_new = !names.iter().any(|n| n == identity::FILE);
        if is_new {
            return make_directory(disk, config, sizes, &names);
        }
        let mut directory = read_directory(disk, config, sizes, &names)?;
        directory.share_copy(disk, config)?;
        Ok(directory)
    }

    /// Prepares a directory that a migration or a restore has created for a cluster of several
    /// members, by making all initial members its voters. Otherwise each member with such a copy of
    /// the data would be a cluster of its own. Does nothing once a member has run with the
    /// directory.
    fn share_copy<D: Disk>(&mut self, disk: &mut D, config: &Config) -> Result<(), OpenError> {
        let Self { machine, recovered, newest: Some(newest), .. } = self else { return Ok(()) };
        let is_shared = config.voters().len() > 1;
        let has_run = machine.members().next().is_some()
            || recovered.hard_state.term > newest.meta.term
            || !recovered.entries.is_empty();
        let index = newest.meta.index;
        let conf = ConfState::from((config.voters(), Vec::new()));
        let has_state = machine.cluster() != 0;
        if !is_shared
            || has_run
            || !has_state
            || raft_proto::conf_state_eq(&conf, &recovered.conf.state)
        {
            return Ok(());
        }

        newest.meta.conf = Configuration { index, state: conf.clone() };
        // The election already waits for the listed members. A restored copy also waits until its
        // voters have registered, so that they can first report an old cluster that serves.
        let majority = conf.voters.len() as u32 / 2 + 1;
        let is_restored = machine.restored_at().0 > 0;
        machine.await_voters(if is_restored { majority } else { 0 });

        // The others get their configuration from the snapshot. After a crash, so does this member.
        write_snapshot(disk, machine, newest.meta.clone())?;
        newest.bytes =
            disk.len(&snapshot::file(index)).during("measure", &snapshot::file(index))?;
        self.snapshots = Snapshots::new(vec![(index, newest.bytes)], 0);

        self.log.conf_state(index, &conf);
        recovered.conf = Configuration { index, state: conf };
        Ok(())
    }

    /// Applies the entries known to be committed, and returns the history of the state. Stops
    /// before a membership change that the stored configuration does not include yet, because the
    /// Raft library must process that entry itself.
    pub(super) fn replay(&mut self, observer: &dyn ApplyObserver) -> Result<History, OpenError> {
        let Self { machine, recovered, skipped_entries, records, newest, snapshots, .. } = self;
        let mut history =
            newest.as_ref().map(|offer| offer.meta.history.clone()).unwrap_or_default();

        // The snapshot and the stored configuration also prove that their entries are committed.
        let conf_index = recovered.conf.index;
        let commit = recovered.hard_state.commit.max(machine.position().index.0).max(conf_index);
        recovered.hard_state.commit = commit;

        // No caller is waiting for the replies to replayed entries.
        let mut applied = ApplyOutput { callers: Some((MemberId(0), 0)), ..ApplyOutput::default() };
        for entry in recovered.entries.iter().take_while(|e| e.index <= commit) {
            if entry.index <= machine.position().index.0 {
                continue;
            }

            let at = Position { index: Index(entry.index), term: Term(entry.term) };
            match entry.entry_type {
                EntryType::EntryNormal if entry.data.is_empty() => machine.skip(at),
                EntryType::EntryNormal if skipped_entries.contains(entry.index, entry.term) => {
                    machine.skip_by_operator(at)
                }
                EntryType::EntryNormal => {
                    let is_replay = true;
                    observer.on_start(entry.index, is_replay, &entry.data);
                    let result = machine.apply_encoded(at, &entry.data, &mut applied);
                    observer.on_finish(entry.index);
                    if let Err(fault) = result {
                        observer.on_idle();
                        return Err(fault.into());
                    }
                    snapshots.record_work(applied.work);
                    records.replayed(&mut applied);
                }
                // All other entries change the membership.
                _ if entry.index > conf_index => break,
                _ => machine.skip(at),
            }
            history.record(entry);
        }

        observer.on_idle();
        records.replay_ended(machine);
        Ok(history)
    }
}

/// Opens an existing directory: loads the newest intact snapshot, and recovers the log after it.
fn read_directory<D: Disk>(
    disk: &mut D,
    config: &Config,
    sizes: SegmentSizes,
    names: &[String],
) -> Result<DataDirectory, OpenError> {
    let bytes = disk.read(identity::FILE, 0, 1 << 16).during("read", identity::FILE)?;
    let identity = Identity::check(&bytes, &config.cluster_token, config.member.0, &config.name)?;
    identity::check_not_stopped(disk)?;

    // Take stock of the files.
    let records = find_record_files(disk, names)?;
    let fetched = finish_fetched_rename(disk, &identity, names)?;
    let mut indexes: Vec<u64> =
        names.iter().filter_map(|n| snapshot::index_of(n)).chain(fetched).collect();
    indexes.sort_unstable();
    let skipped_entries = SkippedEntries::read(disk)?;

    // Another release must first show that it reaches the same state.
    if let Some(checkpoint) = Checkpoint::due(disk, &config.release) {
        // Opening the log changes files, so this needs a replay of its own.
        let (machine, log) = load_for_check(disk, &identity, &indexes, &checkpoint)?;
        checkpoint.verify(machine, &log, &skipped_entries, &config.release)?;
    }

    // If no snapshot could be loaded, a damaged one may be the real cause of an error in the log.
    let Loaded { machine, newest, snapshots, damaged } = Loaded::newest(disk, &indexes)?;
    let no_snapshot = newest.is_none();
    let covered = machine.position().index.0;
    let opened = Log::open(disk, &identity, sizes, (covered, machine.position().term.0));
    let (mut log, mut recovered) = opened
        .map_err(|error| if no_snapshot { blame_snapshot(&damaged, error) } else { error })?;

    // The snapshot may have the newer configuration, because a follower records a change of the
    // members only with its next write to the log.
    if let Some(Configuration { index, state: conf }) =
        newest.as_ref().map(|offer| &offer.meta.conf)
        && *index >= recovered.conf.index
        && !raft_proto::conf_state_eq(conf, &recovered.conf.state)
    {
        log.conf_state(*index, conf);
        recovered.conf = Configuration { index: *index, state: conf.clone() };
    }

    remove_temporary(disk, names)?;
    let since_snapshot = recovered.entries.iter().filter(|entry| entry.index > covered);
    let snapshots = Snapshots::new(snapshots, since_snapshot.map(log_bytes).sum());
    Ok(DataDirectory {
        identity,
        skipped_entries,
        records,
        log,
        recovered,
        machine,
        snapshots,
        newest,
        damaged,
    })
}

/// The state and the log with which another release is checked. A snapshot at a stop leaves almost
/// nothing to replay, so the check then begins one snapshot earlier, if the log reaches back to it.
fn load_for_check<D: Disk>(
    disk: &mut D,
    identity: &Identity,
    indexes: &[u64],
    checkpoint: &Checkpoint,
) -> Result<(Machine, RecoveredLog), OpenError> {
    let mut load = |indexes| {
        let machine = Loaded::newest(disk, indexes)?.machine;
        Log::inspect(disk, identity, machine.position().index.0).map(|log| (machine, log))
    };
    if let [older @ .., newest] = indexes
        && !checkpoint.is_of_majority
        && checkpoint.at.index.0 < newest + replay_check::ENTRIES_MIN
        && let Ok((machine, log)) = load(older)
        && log.before.index <= machine.position().index.0
    {
        return Ok((machine, log));
    }
    load(indexes)
}

/// The state of the newest intact snapshot, or the empty state.
#[derive(Default)]
struct Loaded {
    machine: Machine,
    newest: Option<SnapshotOffer>,
    /// The index and size of that snapshot and all older ones, oldest first.
    snapshots: Vec<(u64, u64)>,
    damaged: BTreeMap<String, Alarm>,
}

impl Loaded {
    /// `indexes` lists the snapshots, oldest first.
    fn newest<D: Disk>(disk: &mut D, indexes: &[u64]) -> Result<Self, OpenError> {
        let mut loaded = Self::default();
        for &index in indexes.iter().rev() {
            let name = snapshot::file(index);
            let bytes = disk.len(&name).during("measure", &name)?;
            if loaded.newest.is_none() {
                match snapshot::load(disk, &name) {
                    Ok((meta, machine)) => {
                        loaded.machine = machine;
                        loaded.newest = Some(SnapshotOffer { meta, bytes });
                    }
                    Err(error) => {
                        loaded.damaged.insert(name.clone(), damaged_snapshot(&name, error)?);
                        continue;
                    }
                }
            }
            loaded.snapshots.insert(0, (index, bytes));
        }
        Ok(loaded)
    }
}

/// Fails if a record file has an unknown format. A file that is damaged or unreadable is repaired
/// later.
fn find_record_files<D: Disk>(disk: &mut D, names: &[String]) -> Result<RecordFiles, OpenError> {
    let mut records = RecordFiles::default();
    for (file, name) in names.iter().filter_map(|name| Some((record_file::id_of(name)?, name))) {
        let header = disk.read(name, 0, record_file::HEADER_BYTES).unwrap_or_default();
        if let Some(format) = record_file::other_format(&header) {
            return Err(identity::other_format(name, format, record_file::FORMAT));
        }
        records.set_stored(file, disk.len(name).during("measure", name)?);
    }
    Ok(records)
}

/// Gives a fetched snapshot its final name, if the log already continues from it but a crash
/// prevented the rename. Returns the snapshot's index.
fn finish_fetched_rename<D: Disk>(
    disk: &mut D,
    identity: &Identity,
    names: &[String],
) -> Result<Option<u64>, OpenError> {
    if !names.iter().any(|n| fetched_index(n).is_some()) {
        return Ok(None);
    }

    // Other fetched snapshots may exist that were never installed. Ignore log errors here; they are
    // reported when the log is opened.
    let Ok(log) = Log::inspect(disk, identity, 0) else { return Ok(None) };
    let index = log.before.index;
    let file = fetched_file(index);
    let name = snapshot::file(index);
    if !names.contains(&file) || names.contains(&name) {
        return Ok(None);
    }
    rename_synced(disk, &file, &name).during("rename", &file)?;

    Ok(Some(index))
}

/// If a damaged snapshot is the root cause of a log error, because the log alone cannot rebuild the
/// state, returns an error that names the snapshot.
fn blame_snapshot(damaged: &BTreeMap<String, Alarm>, error: OpenError) -> OpenError {
    match (damaged.values().next_back(), error) {
        (
            Some(Alarm::FileDamaged { file, offset, reason }),
            OpenError::Damaged { file: log, reason: log_reason, .. },
        ) => {
            let reason = format!(
                "{reason}; no older snapshot is whole, and {log} cannot replace it ({log_reason})"
            );
            OpenError::Damaged { file: file.clone(), offset: *offset, reason }
        }
        (_, error) => error,
    }
}

/// Classifies a snapshot load error. Corruption only raises an alarm, so that an older snapshot is
/// tried. An I/O error or an unsupported format is fatal.
fn damaged_snapshot(name: &str, error: LoadError) -> Result<Alarm, OpenError> {
    let file = name.to_owned();
    match error {
        LoadError::Io(error) => Err(OpenError::Io { operation: "read", file, error }),
        LoadError::Format(_) | LoadError::Unknown { .. } => {
            Err(OpenError::OtherFormat { file, reason: error.to_string() })
        }
        LoadError::Format0 => Err(OpenError::Format0),
        LoadError::Damaged { offset, reason } => Ok(Alarm::FileDamaged { file, offset, reason }),
    }
}

/// Creates the data directory of a new member. The identity file is written last, so a directory
/// that a crash left without one is created again.
fn make_directory<D: Disk>(
    disk: &mut D,
    config: &Config,
    sizes: SegmentSizes,
    names: &[String],
) -> Result<DataDirectory, OpenError> {
    // Refuse a directory with files that may hold data. But a member that rejoins keeps its record
    // files, and any files that an operator has put there.
    let must_be_gone = |name: &str| is_member_file(name) && record_file::id_of(name).is_none();
    let is_rejoining = RejoinRequest::is_new_id(config.member);
    for name in names.iter().filter(|name| !is_rejoining || must_be_gone(name)) {
        check_leftover(disk, name)?;
    }
    let records = find_record_files(disk, names)?;

    // Clear away the remains of an interrupted attempt.
    remove_temporary(disk, names)?;
    for name in names.iter().filter(|n| log::is_log_file(n) || *n == replay_check::FILE) {
        disk.remove(name).during("remove", name)?;
    }

    let identity = Identity {
        cluster: config.cluster_token.clone(),
        member: config.member.0,
        name: config.name.clone(),
        storage: std::array::from_fn(|i| config.random[i]),
    };
    let conf = ConfState::from((config.voters(), Vec::new()));
    let before_first_entry = (0, 0);
    let (log, recovered) = Log::create(disk, &identity, sizes, conf, before_first_entry)?;
    identity.store(disk)?;

    Ok(DataDirectory {
        identity,
        skipped_entries: SkippedEntries::default(),
        log,
        recovered,
        machine: Machine::new(),
        snapshots: Snapshots::new(Vec::new(), 0),
        records,
        newest: None,
        damaged: BTreeMap::new(),
    })
}

/// Whether this directory has no member, and at most the record files of a former one.
pub fn is_unused<D: Disk>(disk: &mut D) -> bool {
    disk.list().is_ok_and(|names| {
        names
            .iter()
            .all(|name| record_file::id_of(name).is_some() || check_leftover(disk, name).is_ok())
    })
}

/// Checks that a file in a directory without an identity file is only a leftover from an
/// interrupted first start. A file that contains a log entry is never deleted.
fn check_leftover<D: Disk>(disk: &mut D, name: &str) -> Result<(), OpenError> {
    let foreign =
        |reason: &str| Err(OpenError::Foreign { file: name.to_owned(), reason: reason.to_owned() });
    // These files contain no data that could be lost.
    let is_harmless =
        ["lock", "admin.token", "lost+found", replay_check::FILE, identity::OLD_CLUSTER_FILE]
            .contains(&name);
    if is_temporary(name) || is_harmless || name.starts_with('.') {
        return Ok(());
    }
    if snapshot::index_of(name).is_some() {
        return foreign(
            "a snapshot alone is not a data directory; `tenure restore` creates one from it, in \
             another directory",
        );
    }
    if !log::is_log_file(name) {
        return foreign("the identity file is missing; choose an empty directory");
    }
    if log::holds_records(disk, name)? {
        return foreign("it holds entries, but the identity file is missing");
    }
    Ok(())
}

/// Whether a member creates files with this name.
pub fn is_member_file(name: &str) -> bool {
    let has_data =
        log::is_log_file(name) || snapshot::index_of(name).or(record_file::id_of(name)).is_some();
    has_data || is_temporary(name) || SMALL_FILES.contains(&name)
}

fn is_temporary(name: &str) -> bool {
    [identity::TEMPORARY, snapshot::TEMPORARY, INCOMING, PREPARE_TEMPORARY, record_file::TEMPORARY]
        .contains(&name)
        || fetched_index(name).is_some()
}

fn remove_temporary<D: Disk>(disk: &mut D, names: &[String]) -> Result<(), OpenError> {
    for name in names.iter().filter(|n| is_temporary(n)) {
        // The file may no longer exist, because opening the log reuses one of these temporary
        // names.
        remove_if_exists(disk, name).during("remove", name)?;
    }
    Ok(())
}
