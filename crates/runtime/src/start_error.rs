//! The errors that prevent a member from starting.

use std::io;
use std::net::SocketAddr;

use crate::driver::crash_loop::CrashLoopError;
use crate::driver::disk_fs::DirectoryError;

/// Why a server did not start. Each message includes the remedy.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("`{address}` is not an address to listen on, such as 127.0.0.1:2379: {reason}")]
    Address { address: String, reason: String },
    #[error("{address} is in use: another process listens there")]
    AddressInUse { address: SocketAddr, flag: &'static str },
    #[error("cannot listen on {address}: {error}")]
    Listen { address: SocketAddr, flag: &'static str, error: io::Error },
    #[error(
        "{address} can be reached from other machines, and clients would speak plain text: give \
         --auto-tls, or a certificate of your own with --cert-file and --key-file"
    )]
    NotLoopback { address: SocketAddr },
    #[error(
        "{address} can be reached from other machines, and members need a secret to know each \
         other: `tenure member secret > FILE` makes one, give it to each with \
         --cluster-secret-file FILE; --insecure allows plain text"
    )]
    PeerNotLoopback { address: SocketAddr },
    #[error("--cluster: {0}")]
    Cluster(String),
    #[error("--join: {0}")]
    Join(String),
    #[error("the certificates for other members cannot be used: {0}")]
    PeerTls(String),
    #[error("the certificates for clients cannot be used: {0}")]
    ClientTls(String),
    #[error("the secret of the cluster cannot be used: {0}")]
    Secret(String),
    #[error("{0}")]
    Setting(String),
    /// A file or another member that the settings name cannot be used, at least for now.
    #[error("{0}")]
    Unavailable(String),
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error("{0}")]
    Member(#[from] tenure_replica::OpenError),
    #[error(
        "this member was stopped before it had received any data, and has no join token now \
         (--join)"
    )]
    JoinInterrupted,
    #[error(
        "the data directory is empty, but a member at {caller} expects this one in its cluster, so \
         this would be a second cluster. To rejoin, copy the file cluster-secret from the data \
         directory of another member, and pass it with --cluster-secret-file. To start a new \
         cluster, use another --peer-listen"
    )]
    Dialled { caller: std::net::IpAddr },
    /// The member has lost its data, and cannot rejoin by itself.
    #[error("{0}")]
    Lost(String),
    /// The cluster has refused a rejoin, and has said what to do.
    #[error("{cause}. This member cannot rejoin: {reason}")]
    Rejoin { cause: String, reason: String },
    #[error(transparent)]
    CrashLoop(#[from] CrashLoopError),
    #[error("the system gives no random numbers: {0}")]
    Random(getrandom::Error),
    #[error("cannot write the administrator's token to the data directory: {0}")]
    Logins(io::Error),
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
    #[error("the member stopped during its start: {0}")]
    Fault(String),
}
