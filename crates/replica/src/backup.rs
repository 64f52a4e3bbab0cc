//! Backups: reads a snapshot file outside of any data directory, and makes a directory for a new
//! member from it.
//!
//! # Layout
//!
//! A snapshot file. If there are record files, a part for each follows, and then an empty part with
//! the id zero. A part has a CRC32C over its rest (u32), the id (u64), a length (u32), and the
//! file. The member's list of revoked certificates, if it has one, is such a part too.
//!
//! # Restoring
//!
//! The restored member forms a single-member cluster, and serves the backup's state at
//! `RestoreOptions::revision`. `Machine::restore` explains what the jump to that revision means.
//!
//! A backup is read whole before anything is written, and only into an empty directory. The
//! identity is written last, so no member starts with a directory whose restore was interrupted.
//!
//! # Limits
//!
//! The same backup may be restored more than once. Unless one of two such clusters is a clone, they
//! share an issuer id. Then only the different restore times keep their fencing tokens distinct,
//! and only while just one of the two clusters is serving.

use crate::disk::{Disk, rename_synced};
use crate::fault::{IoContext, OpenError};
use crate::identity::Identity;
use crate::log::{Log, SegmentSizes};
use crate::record::Configuration;
use crate::record_file;
use crate::snapshot::{self, LoadError, Prefix, SnapshotMeta};
use bytes::{Buf as _, BufMut as _};
use raft::eraftpb::ConfState;
use sha2::Digest as _;
use std::collections::BTreeMap;
use std::{fmt, io};
use tenure_machine::{
    FinishedRecord, Index, Machine, MemberId, Position, Rejection, Revision, Term,
};

/// The same segment sizes as in `Config::alone`.
const SIZES: SegmentSizes = SegmentSizes { first_segment: 1 << 20, segment: 16 << 20 };
const DIGEST_BYTES: usize = 1 << 20;

/// A backup that was read and checked completely.
pub struct Backup {
    pub bytes: u64,
    /// SHA-256 of the file, as other programs compute it.
    pub digest: [u8; 32],
    pub position: Position,
    /// The Raft configuration (voters and learners) at the backup's log position.
    pub voters: Vec<MemberId>,
    pub learners: Vec<MemberId>,
    pub machine: Machine,
    /// Whether a build before release 0.1.0 has written it, so that no log can continue it.
    pub is_format_0: bool,
    /// The offset and the length of each record file in the backup. `None` for a bare snapshot.
    pub record_files: Option<BTreeMap<u64, (u64, usize)>>,
    /// The member's list of revoked certificates. Empty if it had none.
    pub revocation_list: Vec<u8>,
}

/// Returns the bytes of the record file with an id, or none if it is missing.
pub type RecordSource = Box<dyn FnMut(u64) -> io::Result<Vec<u8>> + Send>;

const PART_HEAD_BYTES: usize = 16;
/// The id of the part with the revoked certificates. No record file has it.
const REVOCATION_PART: u64 = u64::MAX;

/// Encodes a record file as a part of a backup. The id zero makes the last part.
pub fn backup_part(file: u64, records: &[FinishedRecord]) -> Vec<u8> {
    let bytes = if file == 0 { Vec::new() } else { record_file::encode(records) };
    encode_part(file, &bytes)
}

/// Encodes a list of revoked certificates as a part of a backup.
pub fn revocation_part(list: &[u8]) -> Vec<u8> {
    encode_part(REVOCATION_PART, list)
}

fn encode_part(file: u64, bytes: &[u8]) -> Vec<u8> {
    let mut part = vec![0; 4];
    part.put_u64_le(file);
    part.put_u32_le(bytes.len() as u32);
    part.extend_from_slice(bytes);
    let crc = crc32c::crc32c(&part[4..]);
    part[..4].copy_from_slice(&crc.to_le_bytes());
    part
}

/// Checks the parts of a backup from `offset` to its end. Each part holds one record file. Returns
/// the offset and the length of each file, by its id.
fn read_parts(
    disk: &mut dyn Disk,
    name: &str,
    mut offset: u64,
) -> Result<BTreeMap<u64, (u64, usize)>, LoadError> {
    let mut files = BTreeMap::new();
    let end = disk.len(name).map_err(LoadError::Io)?;
    loop {
        let damaged =
            move |reason: &str| Err(LoadError::Damaged { offset, reason: reason.to_owned() });

        let head = disk.read(name, offset, PART_HEAD_BYTES).map_err(LoadError::Io)?;
        let Some(mut fields) = head.get(..PART_HEAD_BYTES) else {
            return damaged("the last part is missing");
        };
        let crc = fields.get_u32_le();
        let file = fields.get_u64_le();
        let len = fields.get_u32_le() as usize;

        let start = offset + PART_HEAD_BYTES as u64;
        let bytes =
            disk.read(name, start, len.min(record_file::FILE_BYTES_MAX)).map_err(LoadError::Io)?;
        if bytes.len() != len || crc32c::crc32c_append(crc32c::crc32c(&head[4..]), &bytes) != crc {
            return damaged("the checksum of this part is wrong");
        }
        if let Some(format) = record_file::other_format(&bytes) {
            return Err(LoadError::Format(format));
        }

        // The part with the id zero marks the end of the backup.
        offset = start + len as u64;
        match file {
            0 if offset == end => return Ok(files),
            0 => return damaged("something follows the last part"),
            _ => files.insert(file, (start, len)),
        };
    }
}

/// How many archived records of the state are missing in `source`.
pub fn count_lost_results(machine: &Machine, source: &mut RecordSource) -> io::Result<usize> {
    machine
        .record_files()
        .map(|(id, index)| Ok(index.count_missing(&record_file::decode(&source(id)?), None)))
        .sum()
}

/// The identity and first revision of the member that a restore creates.
pub struct RestoreOptions {
    pub member: MemberId,
    pub name: String,
    pub cluster_token: String,
    pub revision: Revision,
    /// The cluster id and issuer of a clone. `None` if the new cluster replaces the original
    /// cluster.
    pub identity: Option<(u64, [u8; 16])>,
    /// The random id that identifies the new data directory.
    pub storage: [u8; 16],
    /// How many voters must start before a restored cluster accepts writes.
    pub voters: u32,
    /// Whether a restored cluster holds new work back until an operator resumes it.
    pub awaits_resume: bool,
}

#[derive(Debug)]
pub enum BackupError {
    Unreadable {
        file: String,
        error: io::Error,
    },
    OtherFormat {
        file: String,
        reason: String,
    },
    Damaged {
        file: String,
        offset: u64,
        reason: String,
    },
    /// The restore was refused before anything was written.
    Refused {
        reason: String,
    },
    /// The directory is not empty. Nothing was written.
    NotEmpty {
        file: String,
    },
    /// Writing the data directory failed partway. No member will start from it.
    Directory(OpenError),
}

impl fmt::Display for BackupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable { file, error } => write!(f, "{file} cannot be read: {error}"),
            Self::OtherFormat { file, reason } => {
                write!(f, "{file} needs a newer release of this program ({reason})")
            }
            Self::Damaged { file, offset, reason } => {
                write!(f, "{file} is not a whole snapshot: damaged at byte {offset}: {reason}")
            }
            Self::Refused { reason } => f.write_str(reason),
            Self::NotEmpty { file } => {
                write!(
                    f,
                    "the directory is not empty ({file} is there): choose an empty or a new one"
                )
            }
            Self::Directory(error) => {
                write!(f, "the restored directory is not complete: {error}; empty it and try again")
            }
        }
    }
}

impl std::error::Error for BackupError {}

/// Verifies each block of a snapshot file and passes it to `block` with its offset, for readers
/// that do not need the whole state. An error from `block` is reported as damage.
pub fn read_blocks(
    disk: &mut dyn Disk,
    file: &str,
    mut block: impl FnMut(u64, &[u8]) -> Result<(), String>,
) -> Result<(), BackupError> {
    let each = |offset: u64, bytes: &[u8]| {
        block(offset + snapshot::BLOCK_HEAD, bytes)
            .map_err(|reason| LoadError::Damaged { offset, reason })
    };
    snapshot::read(disk, file, each).map(|_| ()).map_err(|error| from_load_error(file, error))
}

fn from_load_error(file: &str, error: LoadError) -> BackupError {
    let file = file.to_owned();
    match error {
        LoadError::Io(error) => BackupError::Unreadable { file, error },
        LoadError::Format(_) | LoadError::Unknown { .. } => {
            BackupError::OtherFormat { file, reason: error.to_string() }
        }
        LoadError::Format0 => unreachable!("a backup may be of format 0"),
        LoadError::Damaged { offset, reason } => BackupError::Damaged { file, offset, reason },
    }
}

impl Backup {
    /// Verifies a whole backup file, and loads its state. Record files are only located.
    pub fn read(disk: &mut dyn Disk, file: &str) -> Result<Self, BackupError> {
        let unreadable = |error| BackupError::Unreadable { file: file.to_owned(), error };
        let bytes = disk.len(file).map_err(unreadable)?;
        let Prefix { meta, machine, is_format_0, end } =
            snapshot::load_prefix(disk, file).map_err(|error| from_load_error(file, error))?;

        // Any bytes after the snapshot are the parts with the record files.
        let record_files = end.map(|end| read_parts(disk, file, end)).transpose();
        let mut record_files = record_files.map_err(|error| from_load_error(file, error))?;
        let revocation_list = match record_files.as_mut().and_then(|it| it.remove(&REVOCATION_PART))
        {
            Some((offset, len)) => disk.read(file, offset, len).map_err(unreadable)?,
            None => Vec::new(),
        };

        let digest = digest(disk, file, bytes).map_err(unreadable)?;
        let ids = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
        let conf = &meta.conf.state;
        Ok(Self {
            bytes,
            digest,
            position: machine.position(),
            voters: ids(&conf.voters),
            learners: ids(&conf.learners),
            machine,
            is_format_0,
            record_files,
            revocation_list,
        })
    }

    /// The first bytes of every backup file.
    pub const MAGIC: [u8; 8] = snapshot::MAGIC;

    /// The id of the cluster that a backup file belongs to. This reads only the file's header.
    pub fn cluster_of(disk: &mut dyn Disk, file: &str) -> Result<u64, BackupError> {
        snapshot::read_cluster(disk, file).map_err(|error| from_load_error(file, error))
    }

    /// Creates the data directory of a single-member cluster from the state of a backup, in any
    /// format. Returns the position where its log begins.
    pub fn restore(
        mut machine: Machine,
        mut records: Option<RecordSource>,
        directory: &mut dyn Disk,
        restore: &RestoreOptions,
    ) -> Result<Position, BackupError> {
        // Prepare the state in memory first, so that a refusal leaves the directory untouched.
        if restore.identity.is_none() {
            machine.keep_held_locks_back();
        }
        let turn = if restore.awaits_resume { Machine::restore_and_hold } else { Machine::restore };
        let position =
            turn(&mut machine, restore.revision, restore.identity).map_err(|rejection| {
                let reason = match rejection {
                    Rejection::Invalid { reason } => reason.into(),
                    other => other.to_string(),
                };
                BackupError::Refused { reason }
            })?;
        machine.await_voters(restore.voters);
        assert_eq!(machine.position(), position, "the log continues where the state ends");

        check_empty(directory)?;
        if let Some(source) = &mut records {
            for (id, _) in machine.record_files() {
                source(id)
                    .and_then(|bytes| {
                        record_file::write(directory, id, &record_file::decode(&bytes))
                    })
                    .during("copy", &record_file::name(id))
                    .map_err(|error| BackupError::Directory(error.into()))?;
            }
        }

        // This writes the identity, which makes the directory usable, so it comes last.
        write_directory(directory, &mut machine, restore).map_err(BackupError::Directory)?;
        Ok(position)
    }
}

/// Creates the data directory of a single-member cluster from an imported state, keeping that
/// state's revision and ids.
pub fn create_from_import(
    directory: &mut dyn Disk,
    machine: &mut Machine,
    restore: &RestoreOptions,
) -> Result<(), BackupError> {
    check_empty(directory)?;
    write_directory(directory, machine, restore).map_err(BackupError::Directory)
}

fn check_empty(directory: &mut dyn Disk) -> Result<(), BackupError> {
    let names = directory
        .list()
        .map_err(|error| BackupError::Unreadable { file: ".".to_owned(), error })?;
    names.into_iter().next().map_or(Ok(()), |file| Err(BackupError::NotEmpty { file }))
}

fn digest(disk: &mut dyn Disk, file: &str, bytes: u64) -> io::Result<[u8; 32]> {
    let mut sum = sha2::Sha256::new();
    let mut at = 0;
    while at < bytes {
        let piece = disk.read(file, at, DIGEST_BYTES)?;
        if piece.is_empty() {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the file became shorter while it was read",
            ));
        }
        at += piece.len() as u64;
        sum.update(&piece);
    }
    Ok(sum.finalize().into())
}

/// Writes the snapshot, then the log, and the identity file last, because no member starts without
/// an identity file.
fn write_directory(
    directory: &mut dyn Disk,
    machine: &mut Machine,
    restore: &RestoreOptions,
) -> Result<(), OpenError> {
    let identity = Identity {
        cluster: restore.cluster_token.clone(),
        member: restore.member.0,
        name: restore.name.clone(),
        storage: restore.storage,
    };
    let conf = ConfState::from((vec![restore.member.0], Vec::new()));
    let Position { index: Index(index), term: Term(term) } = machine.position();
    write_snapshot(
        directory,
        machine,
        SnapshotMeta {
            cluster: machine.cluster(),
            index,
            term,
            conf: Configuration { index, state: conf.clone() },
            ..SnapshotMeta::default()
        },
    )?;
    Log::create(directory, &identity, SIZES, conf, (index, term))?;
    identity.store(directory)
}

pub(crate) fn write_snapshot(
    directory: &mut dyn Disk,
    machine: &mut Machine,
    meta: SnapshotMeta,
) -> Result<(), OpenError> {
    let file = snapshot::TEMPORARY;
    let name = snapshot::file(meta.index);
    directory.create(file, 0).during("create", file)?;

    let mut writer = snapshot::Writer::new(meta);
    machine.snapshot_begin();
    while let Some(block) = machine.snapshot_next(snapshot::BLOCK_BYTES) {
        let (offset, bytes) = writer.block(&block).map_err(|len| OpenError::Config {
            reason: format!("the state has a part of {len} bytes, more than a snapshot holds"),
        })?;
        directory.write(file, offset, &bytes).during("write", file)?;
    }
    let (offset, bytes) = writer.trailer();
    directory.write(file, offset, &bytes).during("write", file)?;

    directory.sync(file).during("sync", file)?;
    Ok(rename_synced(directory, file, &name).during("rename", file)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;
    use crate::{Completion, Config, Effects, Member, Millis, revision_at, run_job};
    use tenure_machine::{
        Key, NamespaceId, OnExpire, Op, OpReply, Put, SessionApi, SessionCreate, SessionId, Space,
        Txn, v1,
    };

    const NS: NamespaceId = NamespaceId::DEFAULT;

    struct SingleMember {
        disk: MemoryDisk,
        member: Member<MemoryDisk>,
        now: u64,
    }

    impl SingleMember {
        fn start(disk: MemoryDisk, member: u64) -> Self {
            let peers = vec![(MemberId(member), "n0".to_owned(), "h:1".to_owned())];
            let alone = Config::alone(MemberId(member), "n0", 5 + member, [7; 32]);
            let config = Config { disk_reserve_bytes: 0, peers, ..alone };
            let member = Member::open(disk.clone(), config, Millis(0)).unwrap();
            let mut alone = Self { disk, member, now: 0 };
            alone.poll();
            alone
        }

        fn poll(&mut self) -> Effects {
            let mut out = Effects::default();
            self.now += 1;
            self.member.poll(Millis(self.now), &mut out, &mut |_, _, _| {}).unwrap();
            for job in out.jobs.drain(..) {
                let done = run_job(&mut self.disk, job);
                self.member.job_done(done);
            }
            out
        }

        fn run(&mut self, op: Op) -> (u64, OpReply) {
            let ticket = self.member.submit(Txn::of(op)).unwrap();
            let out = self.poll();
            let reply = out.completions.into_iter().find(|(t, _)| *t == ticket);
            let Some((_, Completion::Done(reply))) = reply else { panic!("{reply:?}") };
            (reply.revision.0, reply.result.unwrap().results.pop().unwrap())
        }

        fn put(&mut self, name: &str) -> u64 {
            let key = Key::new(Space::Keys, NS, name.as_bytes());
            let value = b"v"[..].into();
            let session = SessionId(0);
            self.run(Op::Put(Put {
                key,
                value,
                session,
                prev: false,
                keep_value: false,
                keep_session: false,
            }))
            .0
        }

        fn open_session(&mut self, id: u64) {
            self.run(Op::SessionCreate(SessionCreate {
                id: SessionId(id),
                api: SessionApi::Native,
                ttl_ms: 60_000,
                on_expire: OnExpire::Delete,
                name: "".into(),
                metadata: Vec::new(),
                secret: None,
            }));
        }

        fn lock(&mut self, name: &str, session: u64) -> u64 {
            let acquire =
                v1::LockAcquireRequest { name: name.into(), session, ..Default::default() };
            crate::member::tests::token_of(&self.run(acquire.into()).1).expect("it is granted")
        }

        fn backup(&mut self) -> String {
            let index = self.member.request_snapshot();
            for _ in 0..20 {
                self.poll();
            }
            assert!(self.member.status().snapshot_index >= index);
            snapshot::file(self.member.status().snapshot_index)
        }
    }

    /// Creates a backup with a key, a session and a lock held by that session. Also returns the
    /// lock's token.
    fn saved() -> (MemoryDisk, String, u64) {
        let mut old = SingleMember::start(MemoryDisk::new(), 1);
        old.open_session(9);
        old.put("k");
        let token = old.lock("held", 9);
        let file = old.backup();
        (old.disk, file, token)
    }

    fn restore(revision: u64, identity: Option<(u64, [u8; 16])>) -> RestoreOptions {
        RestoreOptions {
            awaits_resume: false,
            voters: 1,
            member: MemberId(2),
            name: "n0".to_owned(),
            cluster_token: "tenure".to_owned(),
            revision: Revision(revision),
            identity,
            storage: [3; 16],
        }
    }

    #[test]
    fn a_restored_state_continues_at_the_revision_and_survives_restarts() {
        let (mut disk, file, token) = saved();
        let backup = Backup::read(&mut disk, &file).unwrap();
        assert_eq!(
            (backup.voters.as_slice(), backup.machine.member(MemberId(1)).is_some()),
            (&[MemberId(1)][..], true)
        );
        let issuer = backup.machine.issuer();
        let mut directory = MemoryDisk::new();
        let position =
            Backup::restore(backup.machine, None, &mut directory, &restore(1 << 40, None)).unwrap();
        assert!(position.index.0 >= 1 << 40);
        let mut tokens = vec![token];
        for round in 0..3u64 {
            let mut new = SingleMember::start(directory.clone(), 2);
            assert!(new.member.is_leader());
            let machine = new.member.machine();
            assert_eq!((machine.issuer(), machine.compacted()), (issuer, Revision(1 << 40)));
            assert!(machine.session(SessionId(9)).is_none());
            assert!(round > 0 || machine.lock(NS, b"held").is_some(), "it waits for its TTL");
            assert!(machine.get(&Key::new(Space::Keys, NS, b"k")).is_some());
            assert!(
                machine.member(MemberId(1)).is_none(),
                "no member of the old cluster is in the new one"
            );
            new.open_session(10 + round);
            tokens.push(new.lock(&format!("new{round}"), 10 + round));
            assert_eq!(new.member.status().voters, [MemberId(2)]);
            new.put(&format!("k{round}"));
            if round == 1 {
                new.backup();
            }
        }
        assert!(tokens[1] > 1 << 40 && tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    }

    #[test]
    fn restoring_a_backup_twice_reuses_no_token() {
        let (mut disk, file, _) = saved();
        let mut given = Vec::new();
        for moment in [1_700_000_000_000, 1_700_000_000_001] {
            let mut directory = MemoryDisk::new();
            let revision = revision_at(moment).0;
            Backup::restore(
                Backup::read(&mut disk, &file).unwrap().machine,
                None,
                &mut directory,
                &restore(revision, None),
            )
            .unwrap();
            let mut new = SingleMember::start(directory, 2);
            new.open_session(10);
            given.extend((0..100).map(|i| new.lock(&format!("l{i}"), 10)));
        }
        assert!(given.is_sorted_by(|a, b| a < b), "{given:?}");
        let mut directory = MemoryDisk::new();
        let clone = restore(revision_at(1_700_000_000_002).0, Some((77, [8; 16])));
        Backup::restore(
            Backup::read(&mut disk, &file).unwrap().machine,
            None,
            &mut directory,
            &clone,
        )
        .unwrap();
        let new = SingleMember::start(directory, 2);
        assert_eq!((new.member.machine().cluster(), new.member.machine().issuer()), (77, [8; 16]));
    }

    #[test]
    fn an_invalid_restore_is_refused_and_writes_nothing() {
        let (mut disk, file, _) = saved();
        let backup = |disk: &mut MemoryDisk| Backup::read(disk, &file);
        let mut directory = MemoryDisk::new();
        let low = backup(&mut disk).unwrap().machine.revision().0;
        let error = Backup::restore(
            backup(&mut disk).unwrap().machine,
            None,
            &mut directory,
            &restore(low, None),
        )
        .unwrap_err();
        assert!(
            matches!(&error, BackupError::Refused { reason } if reason.contains("above")),
            "{error}"
        );
        assert!(directory.names().is_empty());
        directory.create("notes", 0).unwrap();
        let error = Backup::restore(
            backup(&mut disk).unwrap().machine,
            None,
            &mut directory,
            &restore(1 << 40, None),
        )
        .unwrap_err();
        assert!(matches!(&error, BackupError::NotEmpty { file } if file == "notes"), "{error}");
        let len = disk.edit(&file, |b| b.len()).unwrap();
        for at in [0, 30, len / 2, len - 1] {
            let mut damaged = disk.copy();
            damaged.edit(&file, |b| b[at] ^= 4);
            let error = Backup::read(&mut damaged, &file).err().unwrap();
            assert!(matches!(error, BackupError::Damaged { .. }), "byte {at}: {error}");
        }
        disk.edit(&file, |b| b.truncate(len - 9));
        let error = Backup::read(&mut disk, &file).err().unwrap();
        assert!(error.to_string().contains("the file ends before"), "{error}");
    }

    #[test]
    fn no_member_starts_from_an_interrupted_restore() {
        let (mut disk, file, _) = saved();
        let mut whole = MemoryDisk::new();
        Backup::restore(
            Backup::read(&mut disk, &file).unwrap().machine,
            None,
            &mut whole,
            &restore(1 << 40, None),
        )
        .unwrap();
        let without = whole.copy();
        without.clone().remove("identity").unwrap();
        let config = || Config::alone(MemberId(2), "n0", 1, [7; 32]);
        let error = Member::open(without.clone(), config(), Millis(0)).err().unwrap();
        assert!(error.to_string().contains("a snapshot alone"), "{error}");
        assert_eq!(without.names().len(), whole.names().len() - 1, "nothing was deleted");
        Member::open(whole, config(), Millis(0)).unwrap();
    }

    #[test]
    fn revisions_are_derived_from_the_clock() {
        // The Unix time of 2020-01-01, the epoch for revisions that are derived from the clock.
        const EPOCH_UNIX_MS: u64 = 1_577_836_800_000;
        assert_eq!(revision_at(EPOCH_UNIX_MS), Revision(0));
        assert_eq!(revision_at(EPOCH_UNIX_MS - 1), Revision(0));
        assert_eq!(revision_at(EPOCH_UNIX_MS + 3_500), Revision(7 << 19));
        // Even on 2292-01-01, the revision is below 2^53.
        assert!(revision_at(8_583_840_000_000).0 < 1 << 53);
    }
}
