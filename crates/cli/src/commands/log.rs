//! `tenure log`: shows an entry in the log of a stopped member, skips an entry that the member
//! cannot apply, or accepts the loss of writes.
//!
//! An entry must be skipped on every member or on none: otherwise, members refuse to connect to
//! each other. So `skip` prints the command to run on the other members.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use tenure_machine::{Batch, Key, Op, Txn};
use tenure_replica::{
    FORK_ACCEPTED_FILE, FORKED_FILE, LOSS_ACCEPTED_FILE, LogEntry, TORN_LOG_FILE,
};
use tenure_runtime::driver::crash_loop::{LogError, StoppedLog};
use tenure_server::DirectoryError;

use crate::error::{CommandResult, Failure, exit};

/// The limits of `log show`: how many transactions it prints, and how many bytes of each.
const PRINTED_TXNS_MAX: usize = 20;
const PRINTED_BYTES_MAX: usize = 600;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum LogCommand {
    /// Show the transactions in an entry
    Show {
        /// Index of the entry, from the error of `tenure serve`
        index: u64,
        #[command(flatten)]
        directory: StoppedMemberArgs,
    },
    /// Leave out an entry that cannot be applied; run this on every member
    Skip {
        /// Index of the entry, from the error of `tenure serve`
        index: u64,
        /// Term of the entry; required if this member has not tried the entry, or does not have it
        /// yet
        #[arg(long, value_name = "N")]
        term: Option<u64>,
        #[command(flatten)]
        directory: StoppedMemberArgs,
    },
    /// Retry the entry that ended the last start, for example with more memory
    Retry {
        #[command(flatten)]
        directory: StoppedMemberArgs,
    },
    /// Give up the writes that a waiting member may have lost, or that only it has
    AcceptLoss {
        /// Data directory of the waiting member, which may keep running
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct StoppedMemberArgs {
    /// Data directory of the member, which must be stopped
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
}

pub(crate) fn run(command: LogCommand) -> CommandResult {
    match command {
        LogCommand::Show { index, directory } => show(&directory.data_dir, index)?,
        LogCommand::Skip { index, term, directory } => skip(&directory.data_dir, index, term)?,
        LogCommand::AcceptLoss { data_dir } => accept_loss(&data_dir)?,
        LogCommand::Retry { directory } => {
            let mut log = open(&directory.data_dir)?;
            let Some(tried) = log.crash_record() else {
                out!("the last start did not end with an entry of the log");
                return Ok(ExitCode::SUCCESS);
            };
            log.retry().map_err(log_failure)?;
            out!("the next start tries entry {} again", tried.index);
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs `tenure log accept-loss`: lets a member continue although writes are lost.
///
/// Such a member leaves a marker file, and renaming that file gives the operator's consent. If it
/// is already renamed, the command succeeds again. An API call would not work here, because a
/// cluster without a leader cannot authenticate anyone.
fn accept_loss(directory: &Path) -> Result<(), Failure> {
    let path = directory.display();

    // Either the member's history has forked from the cluster's...
    let fork_accepted = directory.join(FORK_ACCEPTED_FILE);
    match std::fs::rename(directory.join(FORKED_FILE), &fork_accepted) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(Failure::new(exit::FAILURE, format!("cannot change {path}: {error}")));
        }
        Err(_) if !fork_accepted.exists() => {}
        _ => {
            out!(
                "this member now sets its files aside and rejoins, as soon as it runs and a \
                 majority is up"
            );
            out!("the writes that only it has are lost");
            return Ok(());
        }
    }

    // ...or its log is torn, and it waits for the lost entries.
    let accepted = directory.join(LOSS_ACCEPTED_FILE);
    match std::fs::rename(directory.join(TORN_LOG_FILE), &accepted) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound || !directory.exists() => {
            Err(Failure::new(exit::FAILURE, format!("cannot change {path}: {error}")))
        }
        Err(_) if !accepted.exists() => Err(Failure::new(
            exit::NOT_FOUND,
            format!("{path} does not belong to a member that waits for lost entries"),
        )
        .hint(
            "`tenure status` names the member and its directory; run this on that member's machine",
        )),
        _ => {
            out!("this member now votes without the absent voters, as soon as a majority is up");
            out!("a write that only they have is lost, and its fencing tokens may be issued again");
            Ok(())
        }
    }
}

fn open(directory: &Path) -> Result<StoppedLog, Failure> {
    StoppedLog::open(directory).map_err(log_failure)
}

fn log_failure(error: LogError) -> Failure {
    let hint = matches!(error, LogError::Directory(DirectoryError::Locked(_)))
        .then_some("stop the member first");
    Failure::new(exit::FAILURE, error.to_string()).hint_if(hint)
}

/// Reads the entry at `index`. Returns `None` if the log ends before that index.
fn find(log: &mut StoppedLog, index: u64) -> Result<Option<LogEntry>, Failure> {
    let found = log.entry(index).map_err(log_failure)?;
    if found.entry.is_none() && index <= found.last {
        let reason = if found.first > found.last {
            "the log has no entries: the newest snapshot has all of them".to_owned()
        } else {
            format!("the log has entries {} to {}", found.first, found.last)
        };
        return Err(Failure::new(exit::NOT_FOUND, reason));
    }
    Ok(found.entry)
}

/// Prints entry `index` of a stopped member's log, whether it can be skipped, and an excerpt of its
/// transactions.
fn show(directory: &Path, index: u64) -> Result<(), Failure> {
    let mut log = open(directory)?;
    let Some(entry) = find(&mut log, index)? else {
        return Err(Failure::new(exit::NOT_FOUND, format!("the log ends before entry {index}")));
    };

    out!("entry {index}, term {}, {} bytes", entry.term, entry.data.len());
    if entry.is_skipped {
        out!("left out");
    }
    if let Some(reason) = StoppedLog::skip_blocker(&entry) {
        out!("cannot be left out: {reason}");
    }

    if entry.changes_members || entry.data.is_empty() {
        return Ok(());
    }
    let batch = match Batch::decode(&entry.data) {
        Ok(batch) => batch,
        Err(error) => {
            out!("cannot be read: {error}");
            return Ok(());
        }
    };

    out!("{} transaction{}", batch.txns.len(), if batch.txns.len() == 1 { "" } else { "s" });
    for txn in batch.txns.iter().take(PRINTED_TXNS_MAX) {
        let text = describe(txn);
        let excerpt = &text[..text.floor_char_boundary(PRINTED_BYTES_MAX)];
        out!("- {excerpt}{}", if excerpt.len() < text.len() { " ..." } else { "" });
    }
    if batch.txns.len() > PRINTED_TXNS_MAX {
        out!("- and {} more", batch.txns.len() - PRINTED_TXNS_MAX);
    }
    Ok(())
}

/// Describes a transaction: its user, its operations, and its number of compares.
fn describe(txn: &Txn) -> String {
    let user =
        if txn.principal.is_empty() { String::new() } else { format!("{}: ", txn.principal) };
    let compares = match txn.compares.len() {
        0 => String::new(),
        count => format!("if {count} compares hold: "),
    };
    let otherwise = match txn.otherwise.len() {
        0 => String::new(),
        _ => format!("; otherwise: {}", describe_ops(&txn.otherwise)),
    };
    format!("{user}{compares}{}{otherwise}", describe_ops(&txn.then))
}

fn describe_ops(ops: &[Op]) -> String {
    // Prints a key without its key space and namespace prefix.
    let name = |key: &Key| {
        key.as_bytes().get(Key::PREFIX..).unwrap_or_default().escape_ascii().to_string()
    };
    let describe = |op: &Op| match op {
        Op::Put(put) => format!("put {}: {}", name(&put.key), put.value.escape_ascii()),
        Op::Delete(delete) => format!("delete {}", name(&delete.span.start)),
        Op::Range(range) => format!("read {}", name(&range.span.start)),
        other => format!("{other:?}"),
    };
    ops.iter().map(describe).collect::<Vec<_>>().join(", ")
}

/// Marks entry `index` to be skipped from the next start on. Without `term`, it must be the entry
/// at which this member crashed. With `term`, the member need not even have the entry yet.
fn skip(directory: &Path, index: u64, term: Option<u64>) -> Result<(), Failure> {
    let mut log = open(directory)?;
    let entry = find(&mut log, index)?;

    let refuse = |reason: String| Err(Failure::new(exit::CONFLICT, reason));
    let term = match (&entry, term) {
        (None, None) => {
            return Err(Failure::new(
                exit::NOT_FOUND,
                format!("the log ends before entry {index}"),
            )
            .hint("add --term N: the member that left it out has printed the number"));
        }
        (None, Some(term)) => term,
        (Some(entry), _) if entry.is_skipped => {
            out!("entry {index} is already left out");
            return Ok(());
        }
        (Some(entry), requested_term) => {
            if let Some(reason) = StoppedLog::skip_blocker(entry) {
                return refuse(format!("entry {index} cannot be left out: {reason}"));
            }
            if requested_term.is_some_and(|term| term != entry.term) {
                return refuse(format!("entry {index} has term {} here", entry.term));
            }
            if requested_term.is_none()
                && log.crash_record().is_none_or(|crash| crash.index != index)
            {
                let reason = format!("no start of this member has ended with entry {index}");
                return Err(Failure::new(exit::CONFLICT, reason).hint(format!(
                    "if every other member leaves it out, add --term {}",
                    entry.term
                )));
            }
            entry.term
        }
    };

    log.skip(index, term).map_err(log_failure)?;
    out!(
        "entry {index} is left out from the next start on; clients must repeat the requests in it"
    );
    out!("if there are other members, run this on each before it starts, with its own directory:");
    out!("  tenure log skip {index} --term {term} --data-dir DIR");
    Ok(())
}
