//! What to do about a start that has failed.

use tenure_replica::OpenError;
use tenure_server::{DirectoryError, StartError};

use crate::common::quoted;
use crate::error::{Failure, exit};

/// Like `start_failure`, but fills in the member's name where the hint suggests replacing it.
pub(super) fn named_start_failure(error: StartError, name: &str) -> Failure {
    let failure = start_failure(error);
    let replace = format!("member replace {} ", quoted(name));
    let hint = failure.hint.map(|hint| hint.replace("member replace NAME ", &replace));
    Failure { hint, ..failure }
}

/// Turns the reason why a member cannot start into an exit code, a message and a hint.
pub(crate) fn start_failure(error: StartError) -> Failure {
    let flag_hint = |flag: &str, value: &str| {
        format!("{flag} {} starts it; --data-dir DIR chooses another directory", quoted(value))
    };
    let hint = match &error {
        StartError::Member(OpenError::OtherResult { expected, .. }) => Some(format!(
            "start this member with release {expected}, upgrade no other member, and report the bug"
        )),
        StartError::Member(OpenError::OtherMember { found_name, wanted_name, .. })
            if found_name != wanted_name =>
        {
            Some(flag_hint("--name", found_name))
        }
        StartError::Member(OpenError::OtherCluster { found, .. }) => {
            Some(flag_hint("--cluster-token", found))
        }
        _ => fixed_start_hint(&error).map(str::to_owned),
    };
    Failure::new(exit_code_for(&error), error.to_string()).hint_if(hint)
}

/// What the operator can do about a failed start, where the advice needs no values from the error.
fn fixed_start_hint(error: &StartError) -> Option<&'static str> {
    match error {
        // A port cannot be opened.
        StartError::AddressInUse { flag: "--listen", .. } => Some(
            "is a member running there already? --listen HOST:PORT chooses another address, \
             127.0.0.1:0 any free port",
        ),
        StartError::AddressInUse { flag: "--zookeeper", .. } => {
            Some("is a ZooKeeper still running there?")
        }
        StartError::Listen { flag: "--zookeeper", .. } => {
            Some("the port for ZooKeeper's clients needs an address of this machine")
        }
        StartError::AddressInUse { flag: "--consul" | "--dns", .. } => Some(
            "is a Consul still running there? --consul HOST:PORT and --dns HOST:PORT choose other \
             addresses",
        ),
        StartError::Listen { flag: "--consul" | "--dns", .. } => {
            Some("--consul and --dns must name addresses of this machine")
        }
        StartError::AddressInUse { .. } => Some(
            "each member on a machine needs its own --peer-listen HOST:PORT, and the others must \
             know it",
        ),
        StartError::Listen { flag: "--listen", .. } => {
            Some("--listen must name an address of this machine")
        }
        StartError::Listen { .. } => Some("--peer-listen must name an address of this machine"),

        // The data directory cannot be used.
        StartError::Directory(DirectoryError::Locked(_)) => {
            Some("stop the member that uses it, or give this one its own --data-dir")
        }
        StartError::Directory(
            DirectoryError::Create(_, reason) | DirectoryError::Access(_, reason),
        ) if matches!(
            reason.kind(),
            std::io::ErrorKind::AlreadyExists | std::io::ErrorKind::NotADirectory
        ) =>
        {
            Some("a file exists at that path; --data-dir DIR chooses another directory")
        }
        StartError::Directory(DirectoryError::OfEtcd(_)) => Some(
            "a member that started there would have none of its keys: copy them to a new directory \
             with `tenure migrate from-etcd`, and use that one as --data-dir",
        ),
        StartError::Directory(_) => {
            Some("this user must own the directory; --data-dir DIR chooses another one")
        }

        // A port would accept plain text from the network.
        StartError::NotLoopback { .. } => Some(
            "or listen on 127.0.0.1; use --insecure only on a network where everyone may read and \
             change all data",
        ),
        StartError::PeerNotLoopback { .. } => {
            Some("allow plain text only on a network where everyone may read and change all data")
        }

        // The member cannot continue from its files.
        StartError::Member(OpenError::Io { error, .. })
            if error.kind() == std::io::ErrorKind::StorageFull =>
        {
            Some(
                "free some space on that disk: each start writes a new piece of the log before it \
                 deletes an old one",
            )
        }
        StartError::Member(OpenError::Io { .. }) => Some(
            "the error may pass, so the files are kept: start it again. If the disk has failed for \
             good and other members have the data, start this one with an empty directory, \
             --cluster and --cluster-secret-file",
        ),
        StartError::Member(OpenError::Format0) => Some(
            "the files are kept. Start the old binary on them, and run its `tenure backup save \
             FILE`. Then create a new data directory with `tenure restore FILE` of this one. The \
             changelog has the commands",
        ),
        StartError::Member(OpenError::OtherFormat { .. }) => Some(
            "the files are kept: start the release that wrote them. If this is that release, the \
             format number is damaged: treat the directory as lost",
        ),
        StartError::Member(OpenError::Retired { .. }) => Some(
            "to use this machine in the new cluster, run `tenure member add` there, and start it \
             with an empty directory. A server of `consul agent` needs only the empty \
             directory.\n  If the restore was a mistake, stop the new cluster first. Then delete \
             the file `retired` in each old data directory, and start the old members",
        ),
        StartError::Member(OpenError::OtherMember { found_name, wanted_name, .. })
            if found_name == wanted_name =>
        {
            Some(
                "a restored member cannot use its old join token. Start every member with the same \
                 --cluster NAME=HOST:PORT,... and --cluster-secret-file, and without --join. If \
                 the cluster serves already, this member joins it only with an empty directory and \
                 a new token from `tenure member add`",
            )
        }
        StartError::CrashLoop(_) => Some(
            "a newer release retries it automatically; after adding memory run `tenure log retry \
             --data-dir DIR`",
        ),
        // These reasons include their remedy.
        StartError::Lost(reason)
            if reason.contains("`tenure member ") || reason.contains("join token") =>
        {
            None
        }
        StartError::Lost(_) | StartError::Member(OpenError::Diverged { .. }) => Some(
            "a member rejoins by itself only if it has the cluster's secret or a certificate, and \
             never with `tenure etcd`. Replace this one at another member:\n  tenure member \
             replace NAME NEW-NAME --peer HOST:PORT",
        ),
        StartError::Member(OpenError::Damaged { .. }) => Some(
            "never replace the directory by an older copy, and do not start with an empty one.\n  \
             If other members have the data, replace this one there:\n  tenure member replace NAME \
             NEW-NAME --peer HOST:PORT\n  If it was the only member, make a new directory from the \
             newest backup, which is usually the continuous one. Each file snapshot-* in the \
             damaged directory is also a backup:\n  tenure restore BACKUP --data-dir NEW-DIR \
             --name NAME --replace",
        ),
        _ => None,
    }
}

/// After `USAGE`, systemd does not restart the service. So that code is only for errors in the
/// settings themselves. A host name, a secret or a certificate may be fine a moment later.
fn exit_code_for(error: &StartError) -> u8 {
    let has_port = |address: &str| {
        address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
    };
    match error {
        StartError::Address { address, .. } if has_port(address) => exit::FAILURE,
        StartError::Address { .. }
        | StartError::NotLoopback { .. }
        | StartError::PeerNotLoopback { .. }
        | StartError::Setting(_)
        | StartError::Member(OpenError::Retired { .. })
        | StartError::Cluster(_)
        | StartError::Join(_) => exit::USAGE,
        _ => exit::FAILURE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unresolved_host_name_is_not_a_usage_error() {
        for (address, code) in
            [("db-1.internal:2379", exit::FAILURE), ("db-1", exit::USAGE), ("db-1:x", exit::USAGE)]
        {
            let error = StartError::Address { address: address.to_owned(), reason: String::new() };
            assert_eq!(exit_code_for(&error), code, "{address}");
        }
    }
}
