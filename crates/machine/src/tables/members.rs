//! The table of members: who belongs to the cluster, where to reach them, and which data directory
//! each one had when it last started.
//!
//! Operators change this table. The leader then changes the Raft configuration to match, one step
//! at a time; `Machine::desired_role` returns the role that each member should have. Until then a
//! voter of this table may not be a Raft voter yet.
//!
//! These rules hold for every change:
//!
//! - An id is never used twice: a removed member stays in the table as a tombstone.
//! - Two live members never have the same name or peer address, unless one replaces the other.
//! - The last voter cannot be removed or replaced, nor can the last voter that has started.
//! - A member must register with the data directory that it first started with. A directory that
//!   has counted fewer starts than the table is an old copy, and is refused.
//! - A member whose release does not support the cluster version is refused. The
//!   version is only raised when every live member that has started supports it.
//!
//! To make these checks possible, a member generates a random storage id for each new data
//! directory, and durably counts its starts there, before it registers.
//!
//! An operation on members must be the only one of its transaction. It takes no revision and makes
//! no change that watchers see, but it is remembered like any request and enters the running
//! checksum.
//!
//! `seen` is the highest log index that a member is known to have had in its log. It is part of the
//! state, so that any later leader can distinguish a member that is behind from a directory that
//! was restored from an old copy.

use crate::entry::codec::{DecodeError, Reader, Write};
use crate::entry::coded::Coded;
use crate::entry::command::{ForkState, MemberRole, Op, Remover};
use crate::entry::reply::{MemberRecord, Rejection, name};
use crate::tables::counts::subtract;
use crate::types::*;
use std::collections::BTreeMap;

/// The limit of live members, learners included. A larger consensus group would be slow.
pub const MEMBERS_MAX: u64 = 32;
/// The limit for a name, an address, a URL and a release.
const TEXT_BYTES_MAX: usize = 512;
/// The limit of client URLs per member.
const CLIENTS_MAX: usize = 8;
const PORTS_MAX: usize = 64;
/// The accounted size of a member record, excluding its strings.
const MEMBER_BYTES: usize = 320;
/// The format versions of a stored member record and of the snapshot's member section.
const RECORD_FORMAT: u8 = 1;
const SECTION_FORMAT: u8 = 1;

/// The member table, including the records of removed members.
#[derive(Default)]
pub(crate) struct Members {
    records: BTreeMap<MemberId, MemberRecord>,
    version: u64,
    bytes: u64,
}

fn bytes_of(record: &MemberRecord) -> u64 {
    let clients: usize = record.clients.iter().map(|c| c.len() + 16).sum();
    (MEMBER_BYTES
        + record.name.len()
        + record.peer.len()
        + record.reached_at.len()
        + record.release.len()
        + clients
        + 2 * record.ports.len()) as u64
}

impl Members {
    pub(crate) fn all(&self) -> impl Iterator<Item = &MemberRecord> {
        self.records.values()
    }

    pub(crate) fn get(&self, id: MemberId) -> Option<&MemberRecord> {
        self.records.get(&id)
    }

    /// A counter that increases whenever the member table changes, except for updates of a member's
    /// `seen` log index.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn memory(&self) -> u64 {
        self.bytes
    }

    /// Applies a membership operation. `cluster_version` is the cluster's current version.
    pub(crate) fn change(
        &mut self,
        op: &Op,
        cluster_version: u16,
    ) -> Result<MemberRecord, Rejection> {
        let record = match op {
            Op::MemberAdd { id, name, peer, role, replaces, join } => self.added(MemberRecord {
                id: *id,
                name: name.clone(),
                peer: peer.clone(),
                reached_at: "".into(),
                clients: Vec::new(),
                ports: Vec::new(),
                role: *role,
                replaces: *replaces,
                storage: [0; 16],
                boots: 0,
                seen: Index(0),
                cluster_version: 0,
                release: "".into(),
                join: *join,
                fork: ForkState::None,
                removed_by: None,
            })?,

            Op::MemberPromote { id } => self.promoted(*id)?,
            Op::MemberRemove { id, by, remaining } => self.removed(*id, *by, remaining)?,
            Op::MemberUpdate { id, peer } => self.updated(*id, peer)?,
            Op::MemberInvite { id, join } => self.invited(*id, *join)?,

            // A member reports these details at each start.
            Op::MemberRegister {
                id,
                storage,
                boots,
                peer,
                reached_at,
                clients,
                ports,
                cluster_version: supported,
                release,
            } => {
                let before = self.live(*id)?;
                let new = MemberRecord {
                    storage: *storage,
                    boots: *boots,
                    peer: if peer.is_empty() { before.peer.clone() } else { peer.clone() },
                    reached_at: reached_at.clone(),
                    clients: clients.clone(),
                    ports: ports.clone(),
                    cluster_version: *supported,
                    release: release.clone(),
                    fork: ForkState::None,
                    ..before.clone()
                };
                self.check_registration(before, &new, cluster_version)?;
                new
            }

            // These two only move forward, so a delayed report changes nothing.
            Op::MemberSeen { id, index } => {
                let record = self.live(*id)?;
                MemberRecord { seen: record.seen.max(*index), ..record.clone() }
            }
            Op::MemberFork { id, fork } => {
                let record = self.live(*id)?;
                MemberRecord { fork: record.fork.max(*fork), ..record.clone() }
            }
            _ => return Err(Rejection::invalid("not an operation on members")),
        };

        let had_voter = self.has_voter();
        self.set(record.clone());
        assert!(self.has_voter() || !had_voter, "member {} was the last voter", label(&record));
        Ok(record)
    }

    fn has_voter(&self) -> bool {
        self.all().any(|member| member.role == MemberRole::Voter)
    }

    fn added(&self, new: MemberRecord) -> Result<MemberRecord, Rejection> {
        if new.id == MemberId(0) || new.role == MemberRole::Removed {
            return Err(Rejection::invalid(
                "a new member needs an id, and must be a learner or a voter",
            ));
        }
        check_text("the name of a member", &new.name, 1)?;
        check_text("the peer address of a member", &new.peer, 1)?;
        if let Some(existing) = self.get(new.id) {
            return Err(exists(existing));
        }
        self.check_unique(&new)?;
        if let Some(old) = new.replaces {
            self.check_replace(&new, old)?;
        }
        if self.all().filter(|m| m.is_live()).count() as u64 >= MEMBERS_MAX {
            return Err(Rejection::Quota { subject: name::MEMBERS, limit: MEMBERS_MAX });
        }
        Ok(new)
    }

    fn check_replace(&self, new: &MemberRecord, old: MemberId) -> Result<(), Rejection> {
        let replaced = self.live(old)?;
        if new.role != MemberRole::Voter {
            return Err(Rejection::invalid("only a new voter can replace a member"));
        }
        if let Some(other) = self.all().find(|m| m.is_live() && m.replaces == Some(old)) {
            return Err(Rejection::invalid(format!(
                "member {} is being replaced by {}",
                label(replaced),
                label(other)
            )));
        }
        self.check_not_last(replaced, "replaced")
    }

    fn promoted(&self, id: MemberId) -> Result<MemberRecord, Rejection> {
        let record = self.live(id)?;
        if record.role == MemberRole::Voter {
            return Err(Rejection::invalid(format!(
                "member {} is a voter: only a learner can be promoted",
                label(record)
            )));
        }
        Ok(MemberRecord { role: MemberRole::Voter, ..record.clone() })
    }

    /// Turns a member's record into a tombstone, dropping its URLs.
    fn removed(
        &self,
        id: MemberId,
        by: Remover,
        remaining: &[MemberId],
    ) -> Result<MemberRecord, Rejection> {
        let record = self.live(id)?;
        self.check_not_last(record, "removed")?;
        for voter in remaining {
            self.live(*voter)?;
        }
        Ok(MemberRecord {
            role: MemberRole::Removed,
            removed_by: Some(by),
            clients: Vec::new(),
            ..record.clone()
        })
    }

    fn updated(&self, id: MemberId, peer: &str) -> Result<MemberRecord, Rejection> {
        let record = MemberRecord { peer: peer.into(), ..self.live(id)?.clone() };
        check_text("the peer address of a member", peer, 1)?;
        self.check_unique(&record)?;
        Ok(record)
    }

    fn invited(&self, id: MemberId, join: [u8; 32]) -> Result<MemberRecord, Rejection> {
        let record = self.live(id)?;
        if record.has_registered() {
            return Err(Rejection::invalid(format!(
                "member {} has already started: it needs no token",
                label(record)
            )));
        }
        Ok(MemberRecord { join, ..record.clone() })
    }

    /// Checks what a starting member reports, against its record `before` and the cluster's
    /// version.
    fn check_registration(
        &self,
        before: &MemberRecord,
        new: &MemberRecord,
        cluster_version: u16,
    ) -> Result<(), Rejection> {
        check_text("the peer address of a member", &new.peer, 1)?;
        check_text("the IP address of a member", &new.reached_at, 0)?;
        check_text("the release of a member", &new.release, 0)?;
        new.clients.iter().try_for_each(|url| check_text("a URL of a member", url, 1))?;
        if new.clients.len() > CLIENTS_MAX {
            return Err(Rejection::invalid(format!(
                "a member can have at most {CLIENTS_MAX} client URLs"
            )));
        }
        if new.ports.len() > PORTS_MAX {
            return Err(Rejection::invalid(format!(
                "a member can listen on at most {PORTS_MAX} ports"
            )));
        }

        // Another directory, or an old copy, would lack entries that the member has acknowledged.
        if !new.has_registered() {
            return Err(Rejection::invalid("the data directory of the member has no storage id"));
        }
        if before.has_registered() && before.storage != new.storage {
            return Err(Rejection::OtherStorage { id: new.id });
        }
        if new.boots < before.boots {
            return Err(Rejection::RolledBack {
                id: new.id,
                boots: new.boots,
                recorded: before.boots,
            });
        }

        if new.cluster_version < cluster_version {
            return Err(Rejection::invalid(format!(
                "the cluster is at version {cluster_version}, but the release of member {} \
                 supports only up to {}: run a newer one",
                label(before),
                new.cluster_version
            )));
        }
        // The peer address is not checked for uniqueness: machines that restart may have swapped
        // addresses, and they register one after the other.
        Ok(())
    }

    /// Refuses to remove or replace the last voter. A voter that has never started cannot keep the
    /// cluster alive, so it does not count if `record` has started.
    fn check_not_last(&self, record: &MemberRecord, how: &str) -> Result<(), Rejection> {
        let others = || self.all().filter(|m| m.role == MemberRole::Voter && m.id != record.id);
        if record.role != MemberRole::Voter
            || others().any(|m| m.has_registered() || !record.has_registered())
        {
            return Ok(());
        }
        let role = if others().next().is_none() {
            "the only voter"
        } else {
            "the only voter that has started"
        };
        Err(Rejection::invalid(format!(
            "member {} is {role}, so it cannot be {how}: add another first",
            label(record)
        )))
    }

    /// Fails unless every live member that has started supports cluster version `to`.
    pub(crate) fn check_version(&self, to: u16) -> Result<(), Rejection> {
        let unable =
            self.all().find(|m| m.is_live() && m.has_registered() && m.cluster_version < to);
        let Some(member) = unable else { return Ok(()) };
        Err(Rejection::invalid(format!(
            "member {} supports cluster versions only up to {}, so the cluster cannot be raised to \
             {to}",
            label(member),
            member.cluster_version
        )))
    }

    /// Forgets all members, because a restored state begins a new cluster.
    pub(crate) fn clear(&mut self) {
        self.records.clear();
        self.bytes = 0;
        self.version += 1;
    }

    fn live(&self, id: MemberId) -> Result<&MemberRecord, Rejection> {
        match self.get(id) {
            None => {
                let name = format!("{:016x}", id.0).into_bytes().into();
                Err(Rejection::NotFound { subject: name::MEMBER, name })
            }
            Some(record) if !record.is_live() => Err(Rejection::MemberRemoved { id }),
            Some(record) => Ok(record),
        }
    }

    /// Refuses a name or a peer address that another live member has. A member and its replacement
    /// may share both: a member that has lost its data rejoins with its usual flags.
    fn check_unique(&self, record: &MemberRecord) -> Result<(), Rejection> {
        let conflicting = self.all().filter(|m| m.is_live() && m.id != record.id).find(|m| {
            let related = m.replaces == Some(record.id) || record.replaces == Some(m.id);
            (m.name == record.name || m.peer == record.peer) && !related
        });
        conflicting.map_or(Ok(()), |existing| Err(exists(existing)))
    }

    fn set(&mut self, record: MemberRecord) {
        self.bytes += bytes_of(&record);
        let MemberRecord { id, seen, .. } = record;
        let before = self.records.insert(id, record);
        subtract(&mut self.bytes, before.as_ref().map_or(0, bytes_of));

        let is_same_except_seen = before
            .is_some_and(|before| self.records.get(&id) == Some(&MemberRecord { seen, ..before }));
        if !is_same_except_seen {
            self.version += 1;
        }
    }

    /// Encodes the table as a snapshot section. The section is empty if the table was never
    /// changed, as in data directories from before this table existed.
    pub(crate) fn section(&self) -> Vec<u8> {
        if self.version == 0 {
            return Vec::new();
        }
        let mut b = vec![SECTION_FORMAT];
        b.varint(self.version);
        b.varint(self.records.len() as u64);
        self.all().for_each(|record| write(&mut b, record));
        b
    }

    pub(crate) fn load(r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        const SUBJECT: &str = "the members";
        r.format(SECTION_FORMAT, SUBJECT)?;
        let mut members = Self::default();
        // A table that was never changed is not written.
        let version = r.varint(SUBJECT)?;
        if version == 0 {
            return Err(DecodeError::Malformed { subject: SUBJECT });
        }
        for record in r.list(SUBJECT, read)? {
            // Records must be sorted by id, without duplicates.
            if members.records.last_key_value().is_some_and(|(last, _)| *last >= record.id) {
                return Err(DecodeError::Malformed { subject: SUBJECT });
            }
            members.set(record);
        }
        members.version = version;
        Ok(members)
    }
}

/// A member's name and id, formatted for error messages.
fn label(record: &MemberRecord) -> String {
    format!("`{}` ({:016x})", record.name, record.id.0)
}

fn exists(existing: &MemberRecord) -> Rejection {
    Rejection::MemberExists {
        id: existing.id,
        name: existing.name.clone(),
        peer: existing.peer.clone(),
        removed: !existing.is_live(),
    }
}

fn check_text(subject: &str, text: &str, min: usize) -> Result<(), Rejection> {
    if (min..=TEXT_BYTES_MAX).contains(&text.len()) {
        return Ok(());
    }
    Err(Rejection::invalid(format!("{subject} has {min} to {TEXT_BYTES_MAX} bytes")))
}

/// Appends one record, as snapshots store it.
pub(crate) fn write(b: &mut Vec<u8>, record: &MemberRecord) {
    b.push(RECORD_FORMAT);
    record.write(b);
}

pub(crate) fn read(r: &mut Reader<'_>) -> Result<MemberRecord, DecodeError> {
    const SUBJECT: &str = "a member";
    r.format(RECORD_FORMAT, SUBJECT)?;
    MemberRecord::read(r, SUBJECT)
}
