//! The identity of a data directory: a small text file, written when the directory is created. It
//! is written again only to repair it.
//!
//! A directory of another format, cluster or member is refused, and the error says which it is. The
//! storage id is random for each directory, so a wiped directory gets a new one. The file is
//! written last when a directory is created, so a directory that has it also has a log.
//!
//! A copy of the directory has the same identity. `member/registration.rs` explains how an older
//! copy is detected.

use crate::disk::{Disk, read_if_exists, remove_if_exists, rename_synced};
use crate::fault::{DiskError, IoContext, OpenError};
use std::fmt::Display;
use tenure_machine::MemberId;

/// The name of the identity file.
pub const FILE: &str = "identity";
pub(crate) const TEMPORARY: &str = "identity.tmp";
/// The file that records the start number with which the cluster last refused this data directory.
pub(crate) const REFUSED_START_FILE: &str = "turned-away";
/// The file that marks the data directory of a member whose state differed from the majority's. It
/// contains the reason.
pub(crate) const DIVERGED_FILE: &str = "diverged";
/// The file that marks the data directory of a member whose cluster a restore has replaced. It
/// contains the reason.
pub const RETIRED_FILE: &str = "retired";
/// An empty file that exists while this member has applied entries that its peers lack.
pub const FORKED_FILE: &str = "forked";
/// Renaming [`FORKED_FILE`] to this name gives up those entries, so that the member rejoins.
pub const FORK_ACCEPTED_FILE: &str = "fork-accepted";
/// The file that exists while another cluster dials this single member as one of its own. It
/// contains the name of the caller.
pub const CALLED_FILE: &str = "called";
/// The peers that a waiting copy has seen serve. It stays when the copy is set aside.
pub(crate) const OLD_CLUSTER_FILE: &str = "old-cluster";
/// The start of the identity file. These are stored bytes, so they keep their old wording.
const FIRST_LINE: &str = "tenure member folder, format ";
const FORMAT: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    /// The cluster token from the flags.
    pub(crate) cluster: String,
    pub(crate) member: u64,
    /// The name of the member. Only the id must be unique.
    pub(crate) name: String,
    pub(crate) storage: [u8; 16],
}

/// Returns the member id and cluster token if the directory belongs to a member called `name`. This
/// lets a member that joined with a token restart without it.
pub fn owner_of(disk: &mut dyn Disk, name: &str) -> Result<Option<(MemberId, String)>, OpenError> {
    let owner =
        read_identity(disk)?.filter(|owner| owner.name == name.escape_default().to_string());
    Ok(owner.map(|owner| (MemberId(owner.member), owner.cluster)))
}

/// Reads the member name and cluster token from the data directory, for when the flags omit them.
/// Both strings stay escaped, as in the file.
pub fn read_name(disk: &mut dyn Disk) -> Result<Option<(String, String)>, OpenError> {
    Ok(read_identity(disk)?.map(|owner| (owner.name, owner.cluster)))
}

fn read_identity(disk: &mut dyn Disk) -> Result<Option<Identity>, OpenError> {
    read_if_exists(disk, FILE)?.map(|bytes| Identity::read(&bytes)).transpose()
}

impl Identity {
    /// Parses an identity file without checking which member it belongs to. Strings stay escaped,
    /// as in the file.
    pub(crate) fn read(bytes: &[u8]) -> Result<Self, OpenError> {
        let text = String::from_utf8_lossy(bytes);
        let format =
            text.lines().next().and_then(|line| line.strip_prefix(FIRST_LINE)?.parse::<u32>().ok());
        if let Some(format) = format.filter(|format| *format != FORMAT) {
            return Err(other_format(FILE, format, FORMAT));
        }
        Self::parse(&text).ok_or_else(|| damaged(FILE))
    }

    fn parse(text: &str) -> Option<Self> {
        let mut lines = without_checksum(text)?.lines().skip(1);
        let mut field =
            |name: &str| lines.next()?.strip_prefix(name)?.strip_prefix(' ').map(str::to_owned);
        Some(Self {
            cluster: field("cluster")?,
            member: field("member")?.parse().ok()?,
            name: field("name")?,
            storage: u128::from_str_radix(&field("storage")?, 16).ok()?.to_be_bytes(),
        })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        with_checksum(format!(
            "{FIRST_LINE}{FORMAT}\ncluster {}\nmember {}\nname {}\nstorage {:032x}\n",
            self.cluster.escape_default(),
            self.member,
            self.name.escape_default(),
            u128::from_be_bytes(self.storage)
        ))
    }

    /// Parses an identity file, and fails if it belongs to another cluster or member.
    pub(crate) fn check(
        bytes: &[u8],
        cluster: &str,
        member: u64,
        name: &str,
    ) -> Result<Self, OpenError> {
        let found = Self::read(bytes)?;
        if found.cluster != cluster.escape_default().to_string() {
            return Err(OpenError::OtherCluster {
                found: found.cluster,
                wanted: cluster.to_owned(),
            });
        }
        if found.member != member {
            return Err(OpenError::OtherMember {
                found: found.member,
                found_name: found.name,
                wanted: member,
                wanted_name: name.to_owned(),
            });
        }
        Ok(Self { cluster: cluster.to_owned(), name: name.to_owned(), ..found })
    }

    pub(crate) fn store(&self, disk: &mut dyn Disk) -> Result<(), OpenError> {
        Ok(write_atomically(disk, FILE, &self.encode())?)
    }

    /// The checksum seed for this directory's log records. The seed prevents bytes from another
    /// directory, or bytes chosen by a client, from passing as a record.
    pub(crate) fn seed(&self) -> u32 {
        crc32c::crc32c(&self.storage)
    }

    /// A hash of the cluster token, stored in log segment headers.
    pub(crate) fn cluster_hash(&self) -> u64 {
        // FNV-1a is enough here: the hash only has to distinguish cluster names.
        self.cluster
            .bytes()
            .fold(0xcbf2_9ce4_8422_2325, |h, b| (h ^ u64::from(b)).wrapping_mul(0x0100_0000_01b3))
    }
}

/// Appends a final line with the CRC32C of the preceding text.
pub(crate) fn with_checksum(text: String) -> Vec<u8> {
    let crc = crc32c::crc32c(text.as_bytes());
    format!("{text}crc32c {crc:08x}\n").into_bytes()
}

/// Verifies and strips the final checksum line. Returns `None` if the checksum is wrong.
pub(crate) fn without_checksum(text: &str) -> Option<&str> {
    let (lines, crc) = text.split_at(text.rfind("crc32c ")?);
    let crc = u32::from_str_radix(crc.strip_prefix("crc32c ")?.trim_end(), 16).ok()?;
    (crc32c::crc32c(lines.as_bytes()) == crc).then_some(lines)
}

/// The error for a checksummed text file whose contents or checksum are invalid.
pub(crate) fn damaged(file: &str) -> OpenError {
    OpenError::Damaged {
        file: file.to_owned(),
        offset: 0,
        reason: "its lines or its checksum are wrong".to_owned(),
    }
}

pub(crate) fn other_format(file: &str, found: impl Display, known: impl Display) -> OpenError {
    let reason = format!("format {found}, this release reads format {known}");
    OpenError::OtherFormat { file: file.to_owned(), reason }
}

/// Writes a small file atomically.
pub(crate) fn write_atomically(
    disk: &mut dyn Disk,
    name: &str,
    bytes: &[u8],
) -> Result<(), DiskError> {
    remove_if_exists(disk, TEMPORARY).during("remove the temporary file for", name)?;
    disk.create(TEMPORARY, 0).during("create", name)?;
    disk.write(TEMPORARY, 0, bytes).during("write", name)?;
    disk.sync(TEMPORARY).during("sync", name)?;
    rename_synced(disk, TEMPORARY, name).during("rename", name)
}

/// Records on disk that the cluster refused this data directory at the given start number.
pub(crate) fn record_refused_start(disk: &mut dyn Disk, boots: u64) -> Result<(), DiskError> {
    let boots = boots.to_le_bytes();
    write_atomically(
        disk,
        REFUSED_START_FILE,
        &[&boots[..], &crc32c::crc32c(&boots).to_le_bytes()].concat(),
    )
}

/// The start number at which the cluster refused this data directory, unless the directory has been
/// accepted since.
pub(crate) fn refused_start(disk: &mut dyn Disk) -> Result<Option<u64>, OpenError> {
    let Some(bytes) = read_if_exists(disk, REFUSED_START_FILE)? else { return Ok(None) };
    match bytes.split_first_chunk() {
        Some((boots, crc)) if crc32c::crc32c(boots).to_le_bytes() == *crc => {
            Ok(Some(u64::from_le_bytes(*boots)))
        }
        _ => Err(OpenError::Damaged {
            file: REFUSED_START_FILE.to_owned(),
            offset: 0,
            reason: "its length or its checksum is wrong".to_owned(),
        }),
    }
}

/// Fails if the member of this data directory was retired or outvoted. The snapshots of an outvoted
/// member may hold the wrong state, and running would overwrite what a bug report needs.
pub(crate) fn check_not_stopped(disk: &mut dyn Disk) -> Result<(), OpenError> {
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    if let Some(reason) = read_if_exists(disk, RETIRED_FILE)?.map(text) {
        return Err(OpenError::Retired { reason });
    }
    read_if_exists(disk, DIVERGED_FILE)?
        .map(text)
        .map_or(Ok(()), |reason| Err(OpenError::Diverged { reason }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> Identity {
        Identity {
            cluster: "n0=a\nb".to_owned(),
            member: 7,
            name: "n 0".to_owned(),
            storage: [0xab; 16],
        }
    }

    #[test]
    fn golden_bytes() {
        let text = String::from_utf8(identity().encode()).unwrap();
        assert_eq!(
            text,
            "tenure member folder, format 1\ncluster n0=a\\nb\nmember 7\nname n 0\n\
             storage abababababababababababababababab\ncrc32c 51fcb159\n"
        );
        assert_eq!(Identity::check(text.as_bytes(), "n0=a\nb", 7, "n 0").unwrap(), identity());
    }

    #[test]
    fn another_directory_is_refused_by_name() {
        let bytes = identity().encode();
        let refused = |bytes: &[u8], cluster, member| {
            Identity::check(bytes, cluster, member, "n1").unwrap_err().to_string()
        };
        assert_eq!(
            refused(&bytes, "other", 7),
            "the data directory belongs to the cluster `n0=a\\nb`, this member was started for \
             `other`"
        );
        assert_eq!(
            refused(&bytes, "n0=a\nb", 8),
            "the data directory belongs to member `n 0` (7), this one was started as `n1` (8)"
        );
        let newer = String::from_utf8(bytes.clone()).unwrap().replace("format 1", "format 2");
        assert_eq!(
            refused(newer.as_bytes(), "n0=a\nb", 7),
            "the data directory is of another format: identity: format 2, this release reads \
             format 1"
        );
        for at in FIRST_LINE.len() + 2..bytes.len() - 1 {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            assert!(Identity::check(&flipped, "n0=a\nb", 7, "n 0").is_err(), "flip at {at}");
        }
    }
}
