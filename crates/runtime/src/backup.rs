//! Offline backup handling: reads a backup file, and restores it into the data directory of a new
//! single-member cluster.
//!
//! The first revision of a restored state is derived from the clock, but only if the clock is not
//! behind the time of the backup. Otherwise the caller must choose a revision. The time of a
//! backup is that of its last log entry. Only etcd's format has none, so the file's time is used.
//! `tenure_replica::Backup` explains the rest.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

pub use tenure_machine::{Machine, MemberId, Revision};
pub use tenure_replica::{Backup, BackupError, RecordSource};
use tenure_replica::{Disk, RestoreOptions, count_lost_results, record_file, revision_at};

use crate::config::{Config, RESTORED_FILE, REVOKED_FILE};
use crate::driver::disk_fs::{DirectoryError, FsDisk, read_at_most, replace_file};
use crate::member_id;

/// The settings of a restore.
#[derive(Clone, Debug)]
pub struct RestoreConfig {
    /// The newest time, in ms since 1970, and revision that the old cluster is known to have
    /// reached, if they are beyond those of the state.
    pub newest_ms: u64,
    pub newest_revision: u64,
    pub data_dir: PathBuf,
    /// The name of the new member, as `serve` will use it.
    pub name: String,
    pub cluster_token: String,
    /// Generate new cluster and issuer ids, instead of keeping the backup's ids.
    pub clone: bool,
    /// The revision at which the restored cluster starts. If `None`, it is derived from the clock.
    pub revision: Option<u64>,
    /// How many voters must start before the cluster accepts writes, unless its flags list them.
    pub voters: u32,
    /// Whether the cluster holds new work back until an operator resumes it.
    pub awaits_resume: bool,
    /// The list of revoked certificates for the new directory. Empty if there is none.
    pub revocation_list: Vec<u8>,
}

/// What a server can know about a restored directory that has never run, without loading it.
#[derive(Clone, Copy, Debug)]
pub struct RestoredCopy {
    /// The time of the backup's last entry, in ms since 1970.
    pub time_ms: u64,
    pub voters: usize,
}

impl RestoredCopy {
    /// `None` for any other directory.
    pub fn read(data_dir: &Path) -> Option<Self> {
        let text = std::fs::read_to_string(data_dir.join(RESTORED_FILE)).ok()?;
        let (time_ms, voters) = text.split_once(' ')?;
        Some(Self { time_ms: time_ms.parse().ok()?, voters: voters.parse().ok()? })
    }

    /// Notes that the directory is no longer such a copy.
    pub fn forget(data_dir: &Path) -> Result<(), DirectoryError> {
        let file = data_dir.join(RESTORED_FILE);
        if !file.exists() {
            return Ok(());
        }
        let removed = std::fs::remove_file(file).and_then(|()| File::open(data_dir)?.sync_all());
        removed.map_err(|error| DirectoryError::Access(data_dir.to_owned(), error))
    }
}

/// Describes the member that a restore has created.
#[derive(Clone, Debug)]
pub struct RestoredMember {
    pub member: MemberId,
    pub cluster: u64,
    pub issuer: [u8; 16],
    pub revision: Revision,
    pub index: u64,
    pub backup_revision: Revision,
    /// The leader's clock at the backup's last log entry, in ms since 1970. Every later change is
    /// lost. `None` if the backup has no entry with a time.
    pub lost_from_ms: Option<u64>,
    /// The time of the restore, in ms since 1970.
    pub lost_until_ms: u64,
    /// The number of sessions in the backup. They have all ended.
    pub sessions_ended: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("{0}")]
    Backup(BackupError),
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error(
        "the clock of this machine is {} s behind the time of the backup, so revisions derived \
         from it may have been issued before: set the clock, or set the first revision with \
         --revision", .0.as_secs().max(1)
    )]
    ClockBehind(Duration),
    #[error(
        "the clock of this machine gives revision {by_clock}, and the backup is at {backup} \
         already: set the clock, or set the first revision with --revision"
    )]
    ClockTooLow { by_clock: Revision, backup: Revision },
    #[error("the system gives no random numbers: {0}")]
    Random(getrandom::Error),
}

/// A backup that was read and checked, with its record files.
pub struct OpenBackup {
    pub backup: Backup,
    pub records: RecordSource,
    /// The number of idempotency records whose results it lacks.
    pub lost_results: usize,
}

/// Reads and checks a whole file or pipe; `-` is standard input. The file may also be a snapshot in
/// a data directory, whose record files are beside it.
pub fn read(file: &Path) -> Result<OpenBackup, BackupError> {
    let name = file.display().to_string();
    let unreadable = |error| BackupError::Unreadable { file: name.clone(), error };
    let mut disk = ReadOnlyDisk::open(file).map_err(unreadable)?;
    let mut backup = Backup::read(&mut disk, &name)?;

    // The revoked certificates and the record files are inside a backup, or beside a member's own
    // snapshot. A missing record file reads as empty, and its results count as lost.
    let is_of_member = file.ends_with(format!("snapshot-{:016x}", backup.position.index.0));
    if is_of_member && backup.revocation_list.is_empty() {
        let directory = file.parent().unwrap_or(file);
        backup.revocation_list = read_revocation_list(directory).map_err(unreadable)?;
    }

    let path = file.to_owned();
    let mut records: RecordSource = match backup.record_files.take() {
        Some(parts) => Box::new(move |id| {
            parts.get(&id).map_or(Ok(Vec::new()), |&(at, len)| disk.read("", at, len))
        }),
        None if backup.machine.archived_records() > 0 && !is_of_member => {
            let reason = "the results of its idempotency records are missing; a member's own \
                snapshot must keep its name, and have the files records-* beside it";
            return Err(BackupError::Damaged {
                file: name,
                offset: backup.bytes,
                reason: reason.to_owned(),
            });
        }
        None => {
            Box::new(move |id| match std::fs::read(path.with_file_name(record_file::name(id))) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
                read => read,
            })
        }
    };

    let lost_results = count_lost_results(&backup.machine, &mut records).map_err(unreadable)?;
    Ok(OpenBackup { backup, records, lost_results })
}

/// The id of the cluster that a backup file belongs to. This reads only the file's header.
pub fn cluster_of(file: &Path) -> Result<u64, BackupError> {
    let name = file.display().to_string();
    let unreadable = |error| BackupError::Unreadable { file: name.clone(), error };
    Backup::cluster_of(&mut ReadOnlyDisk::open(file).map_err(unreadable)?, &name)
}

/// The list of revoked certificates in a data directory. Empty if there is none.
pub fn read_revocation_list(data_dir: &Path) -> io::Result<Vec<u8>> {
    match std::fs::read(data_dir.join(REVOKED_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read,
    }
}

fn is_stream(file: &Path) -> bool {
    file.as_os_str() == "-"
        || std::fs::metadata(file).is_ok_and(|there| !there.is_file() && !there.is_dir())
}

/// Creates a data directory from the state of a backup.
pub fn restore(
    machine: Machine,
    records: Option<RecordSource>,
    config: &RestoreConfig,
) -> Result<RestoredMember, RestoreError> {
    let backup_revision = machine.revision();
    let sessions_ended = machine.counts().sessions;
    let lost_from_ms = Some(machine.wall().0.0).filter(|ms| *ms > 0);

    // Choose the first revision. It must not repeat one that the old cluster is known to have used.
    // `Backup::restore` refuses those up to the backup's own, so only later ones are checked here.
    let newest = backup_revision.max(Revision(config.newest_revision));
    let revision = match config.revision.map(Revision) {
        Some(revision) if backup_revision < revision && revision <= newest => {
            let reason = format!(
                "the restored state must begin above revision {newest}, which the backup has too"
            );
            return Err(RestoreError::Backup(BackupError::Refused { reason }));
        }
        Some(revision) => revision,
        None => revision_from_clock(config.newest_ms.max(machine.wall().0.0), newest)?,
    };
    check_empty(&config.data_dir)?;

    // A clone becomes another cluster, and a plain restore keeps the cluster's identity.
    let identity = if config.clone { Some((cluster_id()?, random()?)) } else { None };
    let (cluster, issuer) = identity.unwrap_or((machine.cluster(), machine.issuer()));
    let storage = random()?;
    let name = config.name.clone();
    let cluster_token = config.cluster_token.clone();
    let member = member_id(&name, &cluster_token);

    let fsync = true;
    let mut directory = FsDisk::open(&config.data_dir, fsync)?;
    let options = RestoreOptions {
        member,
        name,
        cluster_token,
        revision,
        identity,
        storage,
        voters: config.voters,
        awaits_resume: config.awaits_resume,
    };
    let position = Backup::restore(machine, records, &mut directory, &options)
        .map_err(RestoreError::Backup)?;

    // Mark the directory as restored, with the time of the backup and the number of voters.
    let marker = format!("{} {}", lost_from_ms.unwrap_or(config.newest_ms), config.voters);
    let server = Config { data_dir: config.data_dir.clone(), ..Config::default() };
    let write = |name, content| {
        replace_file(&server, name, content)
            .map_err(|error| DirectoryError::Access(server.data_dir.clone(), error))
    };
    if !config.revocation_list.is_empty() {
        write(REVOKED_FILE, &config.revocation_list)?;
    }
    write(RESTORED_FILE, marker.as_bytes())?;
    directory.make_private();

    Ok(RestoredMember {
        member,
        cluster,
        issuer,
        revision,
        index: position.index.0,
        backup_revision,
        lost_from_ms,
        lost_until_ms: unix_ms(SystemTime::now()),
        sessions_ended,
    })
}

fn unix_ms(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

fn revision_from_clock(backup_ms: u64, backup: Revision) -> Result<Revision, RestoreError> {
    let now_ms = unix_ms(SystemTime::now());
    if now_ms < backup_ms {
        return Err(RestoreError::ClockBehind(Duration::from_millis(backup_ms - now_ms)));
    }
    let by_clock = revision_at(now_ms);
    if by_clock <= backup {
        return Err(RestoreError::ClockTooLow { by_clock, backup });
    }
    Ok(by_clock)
}

/// Fails unless the directory is empty or missing; subdirectories count as content. Call this
/// before writing anything, because the directory may belong to another program.
pub fn check_empty(directory: &Path) -> Result<(), RestoreError> {
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(DirectoryError::Access(directory.to_owned(), error).into()),
    };
    for entry in entries {
        let name =
            entry.map_err(|error| DirectoryError::Access(directory.to_owned(), error))?.file_name();
        // A freshly formatted volume contains `lost+found`.
        if name != "lost+found" {
            let file = directory.join(name).display().to_string();
            return Err(RestoreError::Backup(BackupError::NotEmpty { file }));
        }
    }
    Ok(())
}

pub fn random<const N: usize>() -> Result<[u8; N], RestoreError> {
    let mut random = [0; N];
    getrandom::fill(&mut random).map_err(RestoreError::Random)?;
    Ok(random)
}

/// Generates a new, nonzero cluster id.
pub fn cluster_id() -> Result<u64, RestoreError> {
    Ok(u64::from_le_bytes(random()?).max(1))
}

/// A `Disk` that consists of a single file, and refuses all writes.
pub enum ReadOnlyDisk {
    File(File),
    /// A backup read from a pipe. It is buffered in memory, because a pipe can be read only once
    /// and in order.
    Bytes(Vec<u8>),
}

impl ReadOnlyDisk {
    fn open(path: &Path) -> io::Result<Self> {
        let mut bytes = Vec::new();
        if path.as_os_str() == "-" {
            io::stdin().lock().read_to_end(&mut bytes)?;
        } else if is_stream(path) {
            File::open(path)?.read_to_end(&mut bytes)?;
        } else {
            return File::open(path).map(Self::File);
        }
        Ok(Self::Bytes(bytes))
    }
}

fn refused() -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, "a backup is only read")
}

impl Disk for ReadOnlyDisk {
    fn len(&mut self, _: &str) -> io::Result<u64> {
        Ok(match self {
            Self::File(file) => file.metadata()?.len(),
            Self::Bytes(bytes) => bytes.len() as u64,
        })
    }

    fn read(&mut self, _: &str, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        match self {
            Self::File(file) => read_at_most(file, offset, len),
            Self::Bytes(bytes) => {
                let from = bytes.len().min(offset as usize);
                Ok(bytes[from..bytes.len().min(from.saturating_add(len))].to_vec())
            }
        }
    }

    fn list(&mut self) -> io::Result<Vec<String>> {
        Err(refused())
    }

    fn create(&mut self, _: &str, _: u64) -> io::Result<()> {
        Err(refused())
    }

    fn write(&mut self, _: &str, _: u64, _: &[u8]) -> io::Result<()> {
        Err(refused())
    }

    fn sync(&mut self, _: &str) -> io::Result<()> {
        Err(refused())
    }

    fn rename(&mut self, _: &str, _: &str) -> io::Result<()> {
        Err(refused())
    }

    fn remove(&mut self, _: &str) -> io::Result<()> {
        Err(refused())
    }

    fn sync_directory(&mut self) -> io::Result<()> {
        Err(refused())
    }

    fn free_bytes(&mut self) -> io::Result<u64> {
        Err(refused())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_behind_the_backup_gives_no_revision() {
        let now_ms = unix_ms(SystemTime::now());
        assert!(revision_from_clock(now_ms - 3_600_000, Revision(1)).is_ok());
        assert!(matches!(
            revision_from_clock(now_ms + 3_600_000, Revision(1)),
            Err(RestoreError::ClockBehind(_))
        ));
    }
}
