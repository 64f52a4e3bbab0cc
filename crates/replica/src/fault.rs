//! Errors that prevent a member from starting, and faults that stop a running member.

use std::fmt;
use std::io;

/// Why a data directory could not be opened. The directory is unchanged, except for files left by
/// an interrupted start.
#[derive(Debug)]
pub enum OpenError {
    /// The directory holds a format that this release does not read. Another release may.
    OtherFormat {
        file: String,
        reason: String,
    },
    /// A build before release 0.1.0 has written the directory.
    Format0,
    /// A file does not belong to the directory's identity, or there is no identity.
    Foreign {
        file: String,
        reason: String,
    },
    OtherCluster {
        found: String,
        wanted: String,
    },
    OtherMember {
        found: u64,
        found_name: String,
        wanted: u64,
        wanted_name: String,
    },
    /// Data that was once durable is missing or corrupt. With such a gap in its log, the member
    /// must not serve, vote or lead.
    Damaged {
        file: String,
        offset: u64,
        reason: String,
    },
    /// The member has stopped earlier with [`Fault::Diverged`].
    Diverged {
        reason: String,
    },
    /// The member has stopped earlier with [`Fault::Retired`].
    Retired {
        reason: String,
    },
    /// After the entry `index`, release `own` has another state than release `expected` had.
    OtherResult {
        index: u64,
        own: String,
        expected: String,
    },
    /// The log holds an entry that this release cannot apply.
    Machine(tenure_machine::Fault),
    Consensus {
        reason: String,
    },
    Io {
        operation: &'static str,
        file: String,
        error: io::Error,
    },
    Config {
        reason: String,
    },
}

impl OpenError {
    /// Whether the files are unusable, as opposed to the settings or the release. An IO error
    /// proves nothing about them, because it may pass.
    pub fn is_data_loss(&self) -> bool {
        matches!(self, Self::Damaged { .. } | Self::Diverged { .. } | Self::Foreign { .. })
    }
}

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OtherFormat { file, reason } => {
                write!(f, "the data directory is of another format: {file}: {reason}")
            }
            Self::Format0 => f.write_str(
                "the data directory was written by a build from before release 0.1.0, whose data \
                 this release reads only from a backup file",
            ),
            Self::Foreign { file, reason } => {
                write!(f, "the data directory cannot be used: {file}: {reason}")
            }
            Self::OtherCluster { found, wanted } => {
                write!(
                    f,
                    "the data directory belongs to the cluster `{found}`, this member was started \
                     for `{wanted}`"
                )
            }
            Self::OtherMember { found, found_name, wanted, wanted_name } => {
                write!(
                    f,
                    "the data directory belongs to member `{found_name}` ({found}), this one was \
                     started as `{wanted_name}` ({wanted})"
                )
            }
            Self::Damaged { file, offset, reason } => {
                write!(
                    f,
                    "the data directory is damaged: {file} at byte {offset}: {reason}; the \
                     directory was not changed"
                )
            }
            Self::Diverged { reason } => {
                write!(f, "this data directory is not used any more: {reason}")
            }
            Self::Retired { reason } => write!(f, "this member is retired: {reason}"),
            Self::OtherResult { index, own, expected } => write!(
                f,
                "release {own} replays the log differently than release {expected}: its state \
                 differs after entry {index}, so it could forget or repeat what clients were \
                 promised. The data directory was not changed"
            ),
            Self::Machine(fault) => write!(f, "the log cannot be applied: {fault}"),
            Self::Consensus { reason } => {
                write!(f, "the consensus library refused to start: {reason}")
            }
            Self::Io { operation, file, error } => {
                write!(f, "cannot {operation} {file} in the data directory: {error}")
            }
            Self::Config { reason } => write!(f, "the member's configuration is wrong: {reason}"),
        }
    }
}

impl std::error::Error for OpenError {}

impl From<tenure_machine::Fault> for OpenError {
    fn from(fault: tenure_machine::Fault) -> Self {
        match fault {
            tenure_machine::Fault::Format0 { .. } => Self::Format0,
            fault => Self::Machine(fault),
        }
    }
}

/// A failed disk operation, which converts into an `OpenError` or a `Fault`.
#[derive(Debug)]
pub(crate) struct DiskError(&'static str, String, io::Error);

pub(crate) trait IoContext<T> {
    /// Adds the operation and file name to an IO error, as in "cannot {operation} {file}".
    fn during(self, operation: &'static str, file: &str) -> Result<T, DiskError>;
}

impl<T> IoContext<T> for io::Result<T> {
    fn during(self, operation: &'static str, file: &str) -> Result<T, DiskError> {
        self.map_err(|error| DiskError(operation, file.to_owned(), error))
    }
}

impl From<DiskError> for OpenError {
    fn from(DiskError(operation, file, error): DiskError) -> Self {
        Self::Io { operation, file, error }
    }
}

impl From<DiskError> for Fault {
    fn from(DiskError(operation, file, error): DiskError) -> Self {
        Self::Disk { operation, file, error }
    }
}

/// Why a member stopped. The member must not be used again, because its memory may be ahead of its
/// disk.
#[derive(Debug)]
pub enum Fault {
    /// A log write or sync failed, so the contents of the disk are unknown.
    Disk {
        operation: &'static str,
        file: String,
        error: io::Error,
    },
    /// Data read back from the log differs from what was written.
    Damaged {
        file: String,
        offset: u64,
        reason: String,
    },
    Machine(tenure_machine::Fault),
    Consensus {
        reason: String,
    },
    /// The other members reject this data directory, because it does not belong to a current
    /// member.
    Expelled {
        reason: String,
    },
    /// The state of this member differs from the state of a majority of the voters.
    Diverged {
        reason: String,
    },
    /// Like `Diverged`, but members run different releases, so the files may be intact.
    OtherResult {
        reason: String,
    },
    /// A restore has replaced the cluster of this member.
    Retired {
        reason: String,
    },
    /// Another initial member has a newer copy of the migrated data. This one must start empty.
    Superseded {
        reason: String,
    },
    /// The member was used again after an earlier fault.
    Stopped,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disk { operation, file, error } => {
                write!(f, "cannot {operation} {file}: {error}")
            }
            Self::Damaged { file, offset, reason } => {
                write!(f, "{file} is damaged at byte {offset}: {reason}")
            }
            Self::Machine(fault) => write!(f, "the log cannot be applied: {fault}"),
            Self::Consensus { reason } => write!(f, "consensus stopped: {reason}"),
            Self::Expelled { reason } => {
                write!(f, "this member cannot continue with its directory: {reason}")
            }
            Self::Diverged { reason }
            | Self::OtherResult { reason }
            | Self::Superseded { reason } => f.write_str(reason),
            Self::Retired { reason } => write!(f, "this member is retired: {reason}"),
            Self::Stopped => write!(f, "the member has stopped"),
        }
    }
}

impl std::error::Error for Fault {}

impl From<tenure_machine::Fault> for Fault {
    fn from(fault: tenure_machine::Fault) -> Self {
        Self::Machine(fault)
    }
}
