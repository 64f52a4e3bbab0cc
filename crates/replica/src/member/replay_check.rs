//! Keeps a release from rewriting history.
//!
//! A start replays the log. If another release has changed a rule without waiting for the cluster
//! version, it reaches another state, and a finished payment may be forgotten. So the file
//! `checksum` records what the log has led to: the newest applied entry, the checksum after
//! it, and the release. Another release first replays the log in memory, and refuses
//! to start if its checksum differs.
//!
//! Every other build counts as another release, whatever its version number. The same build is not
//! checked, because a restart must cure a state that was wrong only in
//! memory. That takes `kill -9`, since an orderly stop may save the state.
//!
//! # Outvoted by another release
//!
//! A member that differs from a majority with another release has an intact log. It stores the
//! majority's checksum and release, so it starts again only with a release that agrees with them.
//!
//! # Limits
//!
//! The file is written before any reply, but not synced. After a power loss it may be old, missing
//! or damaged, and then less is checked. The checksum covers changes of the state, but not replies.

use crate::disk::{Disk, read_if_exists};
use crate::fault::OpenError;
use crate::identity::{with_checksum, without_checksum};
use crate::log::RecoveredLog;
use crate::skipped_entries::SkippedEntries;
use raft::eraftpb::EntryType;
use tenure_machine::{ApplyOutput, Index, Machine, MemberId, Position, Term};

pub(super) const FILE: &str = "checksum";
/// A check should replay at least this many entries.
pub(super) const ENTRIES_MIN: u64 = 10_000;

/// The checksum that a release has reached after an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Checkpoint {
    pub(super) at: Position,
    pub(super) checksum: u64,
    pub(super) release: String,
    /// Whether this is the result of a majority that has outvoted this member.
    pub(super) is_of_majority: bool,
}

impl Checkpoint {
    /// The stored checkpoint, if `release` must be verified against it.
    pub(super) fn due(disk: &mut dyn Disk, release: &str) -> Option<Self> {
        let stored = Self::decode(&read_if_exists(disk, FILE).ok()??);
        stored.filter(|checkpoint| checkpoint.is_of_majority || checkpoint.release != release)
    }

    /// Checks that `release` reaches the checksum in this checkpoint, by replaying `log` onto
    /// `machine`, the state from a snapshot.
    pub(super) fn verify(
        self,
        mut machine: Machine,
        log: &RecoveredLog,
        skipped: &SkippedEntries,
        release: &str,
    ) -> Result<(), OpenError> {
        // No member has the id zero, so no replies are produced.
        let mut output = ApplyOutput { callers: Some((MemberId(0), 0)), ..ApplyOutput::default() };
        for entry in log.entries.iter().take_while(|entry| entry.index <= self.at.index.0) {
            if entry.index != machine.position().index.0 + 1 {
                continue;
            }
            let at = Position { index: Index(entry.index), term: Term(entry.term) };
            match entry.entry_type {
                EntryType::EntryNormal if entry.data.is_empty() => machine.skip(at),
                EntryType::EntryNormal if skipped.contains(entry.index, entry.term) => {
                    machine.skip_by_operator(at)
                }
                EntryType::EntryNormal => machine.apply_encoded(at, &entry.data, &mut output)?,
                _ => machine.skip(at),
            }
        }

        let differs = match machine.position() {
            at if at == self.at => machine.checksum() != self.checksum,
            // The replay cannot end at the checkpoint if the snapshot is newer, or the end of the
            // log is lost, so there is nothing to compare. But if a majority has outvoted this
            // member at the checkpoint, a newer snapshot is known to have the wrong state.
            at => self.is_of_majority && at.index > self.at.index,
        };
        if !differs {
            return Ok(());
        }

        // If the expected release itself gets another result, no change of release can help.
        let index = self.at.index.0;
        if release == self.release {
            let reason =
                format!("after entry {index}, its state differs from that of the majority");
            return Err(OpenError::Diverged { reason });
        }
        Err(OpenError::OtherResult { index, own: release.to_owned(), expected: self.release })
    }

    fn encode(&self) -> Vec<u8> {
        let Self { at: Position { index, term }, checksum, release, is_of_majority } = self;
        let source = if *is_of_majority { "majority" } else { "member" };
        with_checksum(format!(
            "index {index}\nterm {term}\nchecksum {checksum:016x}\nrelease {release}\nof {source}\n"
        ))
    }

    /// Ignores unknown lines, so that a later release can add some.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let text = without_checksum(str::from_utf8(bytes).ok()?)?;
        let field =
            |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Some(Self {
            at: Position {
                index: Index(field("index")?.parse().ok()?),
                term: Term(field("term")?.parse().ok()?),
            },
            checksum: u64::from_str_radix(field("checksum")?, 16).ok()?,
            release: field("release")?.to_owned(),
            is_of_majority: field("of")? == "majority",
        })
    }
}

/// Keeps the file up to date. It ignores errors, because a member works without the file.
pub(super) struct CheckpointFile {
    /// The position that was written last.
    written: Option<Position>,
    /// The length of the file, which is overwritten in place and so never shrinks.
    len: usize,
}

impl CheckpointFile {
    /// Creates the file or takes it over. Call this only after `Checkpoint::verify`.
    pub(super) fn open(disk: &mut dyn Disk, machine: &Machine, release: &str) -> Self {
        let old = read_if_exists(disk, FILE).ok().flatten();
        if old.is_none() {
            let _ = disk.create(FILE, 0);
        }
        let mut file = Self { written: None, len: old.as_ref().map_or(0, Vec::len) };
        file.record(disk, machine, release);

        // Otherwise a power loss could bring the majority's checkpoint back, behind a new snapshot.
        let previous = old.and_then(|bytes| Checkpoint::decode(&bytes));
        if previous.is_some_and(|checkpoint| checkpoint.is_of_majority) {
            let _ = disk.sync(FILE);
        }
        file
    }

    /// Records the checksum after the newest entry. That includes an entry without a change,
    /// such as a retry: another release might run it again.
    pub(super) fn record(&mut self, disk: &mut dyn Disk, machine: &Machine, release: &str) {
        let at = machine.position();
        let checksum = machine.checksum();
        if Some(at) != self.written {
            self.write(
                disk,
                &Checkpoint { at, checksum, release: release.to_owned(), is_of_majority: false },
            );
        }
    }

    /// Durably stores the result of a majority that has outvoted this member.
    pub(super) fn record_majority(&mut self, disk: &mut dyn Disk, majority: &Checkpoint) {
        self.write(disk, majority);
        let _ = disk.sync(FILE).and_then(|()| disk.sync_directory());
    }

    fn write(&mut self, disk: &mut dyn Disk, checkpoint: &Checkpoint) {
        let mut bytes = checkpoint.encode();
        self.written = Some(checkpoint.at);
        self.len = self.len.max(bytes.len());
        bytes.resize(self.len, b'\n');
        let _ = disk.write(FILE, 0, &bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let at = Position { index: Index(7), term: Term(2) };
        let checkpoint =
            Checkpoint { at, checksum: 255, release: "0.1.0".to_owned(), is_of_majority: false };
        let lines = "index 7\nterm 2\nchecksum 00000000000000ff\nrelease 0.1.0\nof member\n";
        assert_eq!(checkpoint.encode(), with_checksum(lines.to_owned()));
        let later = [with_checksum(format!("{lines}new field\n")), b"\n\n".to_vec()].concat();
        assert_eq!(Checkpoint::decode(&later), Some(checkpoint));
        assert_eq!(Checkpoint::decode(&later[1..]), None);
    }
}
