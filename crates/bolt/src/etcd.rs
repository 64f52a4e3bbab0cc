//! The contents of etcd's database: the names of its buckets and items.
//!
//! A file written by [`write_before_keys`], the keys and [`write_after_keys`] is a snapshot that
//! `etcdutl` and etcd accept. The file uses no feature newer than etcd 3.5, so older releases have
//! no reason to refuse it. [`read`] returns the state that etcd 3.4 to 3.7 would start with.
//!
//! Alarms, members and the version of the cluster are neither written nor read, because a restored
//! cluster has its own.
//!
//! Each change of a key is one item in the bucket `key`. Its name is the revision, so the items are
//! in the order of the changes.

use crate::{Error, Reader, Writer};
use prost::Message;
use std::io::{self, Read, Seek, Write};
use tenure_wire::etcd::authpb::{Role, User};
use tenure_wire::etcd::mvccpb::KeyValue;

const KEYS: &[u8] = b"key";
const LEASES: &[u8] = b"lease";
const META: &[u8] = b"meta";
/// An item in `META`.
const CLUSTER: &[u8] = b"tenure_cluster";
const AUTH: &[u8] = b"auth";
const ROLES: &[u8] = b"authRoles";
const USERS: &[u8] = b"authUsers";

/// Identifies a key change, like etcd's `main` and `sub` revision: the revision, and the position
/// among the changes of that revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RevisionId {
    pub revision: u64,
    pub sub: u64,
}

/// Everything in a database except its keys.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Metadata {
    /// The compaction revision. `None` before the first compaction.
    pub compacted: Option<u64>,
    /// The index and term of the last applied log entry. The term is 0 in files from etcd 3.4.
    pub index: u64,
    pub term: u64,
    /// The id of the Tenure cluster that has written the file. etcd ignores it.
    pub cluster: Option<u64>,
    pub leases: Vec<Lease>,
    pub access: Access,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Lease {
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The lease's time to live as granted, in seconds.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    /// The lease's remaining time at its last checkpoint, or 0 if it has no checkpoint.
    #[prost(int64, tag = "3")]
    pub remaining_ttl: i64,
}

/// Users and roles, as stored: a password is a bcrypt hash.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Access {
    pub enabled: bool,
    pub revision: u64,
    pub users: Vec<User>,
    pub roles: Vec<Role>,
}

/// Writes the buckets that precede the keys. Afterwards, write each key change as one item, named
/// by [`change_key`].
pub fn write_before_keys<W: Write>(file: &mut Writer<W>, access: &Access) -> io::Result<()> {
    // Buckets and their items must be written in the order of their names.
    file.bucket(b"alarm")?;
    file.bucket(AUTH)?;
    // An auth revision of 0 means that no user has ever existed.
    if access.revision > 0 {
        file.item(b"authEnabled", &[u8::from(access.enabled)])?;
        file.item(b"authRevision", &access.revision.to_be_bytes())?;
    }

    file.bucket(ROLES)?;
    let mut roles: Vec<&Role> = access.roles.iter().collect();
    roles.sort_by(|a, b| a.name.cmp(&b.name));
    for role in roles {
        file.item(&role.name, &role.encode_to_vec())?;
    }

    file.bucket(USERS)?;
    let mut users: Vec<&User> = access.users.iter().collect();
    users.sort_by(|a, b| a.name.cmp(&b.name));
    for user in users {
        file.item(&user.name, &user.encode_to_vec())?;
    }

    file.bucket(b"cluster")?;
    file.bucket(KEYS)
}

/// Writes everything after the keys.
pub fn write_after_keys<W: Write>(file: &mut Writer<W>, metadata: &Metadata) -> io::Result<()> {
    file.bucket(LEASES)?;
    let mut leases: Vec<&Lease> = metadata.leases.iter().collect();
    // Items must be sorted by their key bytes, which puts negative lease ids last.
    leases.sort_by_key(|lease| lease.id as u64);
    for lease in leases {
        file.item(&lease.id.to_be_bytes(), &lease.encode_to_vec())?;
    }
    file.bucket(b"members")?;
    file.bucket(b"members_removed")?;
    file.bucket(META)?;
    file.item(b"consistent_index", &metadata.index.to_be_bytes())?;
    let compacted =
        metadata.compacted.map(|revision| change_key(RevisionId { revision, sub: 0 }, false));
    for name in [&b"finishedCompactRev"[..], b"scheduledCompactRev"] {
        if let Some(compacted) = &compacted {
            file.item(name, compacted)?;
        }
    }
    if let Some(cluster) = metadata.cluster {
        file.item(CLUSTER, &cluster.to_be_bytes())?;
    }
    file.item(b"term", &metadata.term.to_be_bytes())
}

/// The item name under which etcd stores a key change in the `key` bucket.
pub fn change_key(at: RevisionId, is_deletion: bool) -> Vec<u8> {
    let mut name = Vec::with_capacity(18);
    name.extend_from_slice(&at.revision.to_be_bytes());
    name.push(b'_');
    name.extend_from_slice(&at.sub.to_be_bytes());
    if is_deletion {
        name.push(b't');
    }
    name
}

/// Reads only [`Metadata::cluster`].
pub fn read_cluster<R: Read + Seek>(file: &mut Reader<R>) -> Result<Option<u64>, Error> {
    let mut cluster = None;
    file.for_each(META, |name, value| {
        if name == CLUSTER {
            cluster = Some(number(value)?);
        }
        Ok(())
    })?;
    Ok(cluster)
}

/// Reads the whole database, and calls `change` for each key change, in order. The boolean argument
/// marks a deletion, for which only the key is set.
pub fn read<R: Read + Seek>(
    file: &mut Reader<R>,
    mut change: impl FnMut(RevisionId, bool, KeyValue) -> Result<(), String>,
) -> Result<Metadata, Error> {
    let mut metadata = Metadata { cluster: read_cluster(file)?, ..Metadata::default() };
    file.for_each(META, |name, value| {
        match name {
            b"consistent_index" => metadata.index = number(value)?,
            b"term" => metadata.term = number(value)?,
            // etcd completes a scheduled compaction at startup, so treat it as finished.
            b"finishedCompactRev" | b"scheduledCompactRev" => {
                let (at, _) = parse_revision(value)?;
                metadata.compacted = metadata.compacted.max(Some(at.revision));
            }
            _ => {}
        }
        Ok(())
    })?;

    file.for_each(LEASES, |_, value| {
        metadata.leases.push(message(value, "a lease")?);
        Ok(())
    })?;

    let access = &mut metadata.access;
    file.for_each(AUTH, |name, value| {
        match name {
            b"authEnabled" => access.enabled = value == [1],
            b"authRevision" => access.revision = number(value)?,
            _ => {}
        }
        Ok(())
    })?;
    file.for_each(USERS, |_, value| {
        access.users.push(message(value, "a user")?);
        Ok(())
    })?;
    file.for_each(ROLES, |_, value| {
        access.roles.push(message(value, "a role")?);
        Ok(())
    })?;

    file.for_each(KEYS, |name, value| {
        let (at, is_deletion) = parse_revision(name)?;
        change(at, is_deletion, message(value, "a key")?)
    })?;
    Ok(metadata)
}

fn message<M: Message + Default>(bytes: &[u8], kind: &str) -> Result<M, String> {
    M::decode(bytes).map_err(|error| format!("{kind} cannot be read: {error}"))
}

fn number(bytes: &[u8]) -> Result<u64, String> {
    bytes
        .try_into()
        .map(u64::from_be_bytes)
        .map_err(|_| format!("a number has {} bytes and not 8", bytes.len()))
}

fn parse_revision(name: &[u8]) -> Result<(RevisionId, bool), String> {
    let (is_deletion, rest) = match name {
        [rest @ .., b't'] if name.len() == 18 => (true, rest),
        _ => (false, name),
    };
    let parts = rest
        .split_at_checked(8)
        .and_then(|(revision, rest)| Some((revision, rest.strip_prefix(b"_")?)));
    let Some((revision, sub)) = parts.filter(|_| rest.len() == 17) else {
        return Err(format!("`{}` is not a revision", name.escape_ascii()));
    };

    let at = RevisionId { revision: number(revision)?, sub: number(sub)? };
    if at.revision > i64::MAX as u64 || at.sub > i64::MAX as u64 {
        return Err("a revision is negative".to_owned());
    }
    Ok((at, is_deletion))
}
