//! Holds a request back until the application has accepted its connection.
//!
//! The kernel completes connections for a busy application, and keeps them in the listen backlog.
//! If the application stops, even gracefully, they are reset. To the sender of a request, that
//! looks exactly like a crash in the middle of the work. So the gate sends nothing while a
//! connection is in the backlog.
//!
//! Only Linux can report this, and only for an application in the gate's network namespace. Other
//! requests are sent at once. A wrong report cannot run work twice, because it only decides when
//! the first byte is sent.
//!
//! It does not help with a server that drops connections after it has accepted them, with
//! `TCP_DEFER_ACCEPT`, or with a backlog that overflows.
//!
//! `Expect: 100-continue` would work across machines, but its absence proves nothing: many servers
//! start the handler first, and a handler may act before it reads the body.

use std::io::{self, Read as _};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

/// A worker is idle until the gate notices that it has accepted. The backlog is served in order, so
/// it is enough to check its first connections often.
const FIRST_CONNECTIONS: usize = 16;
const CHECK_FIRST_EVERY: Duration = Duration::from_micros(1);
const CHECK_OTHERS_EVERY: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct Backlog(Semaphore);

/// The application's end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerSocket {
    InBacklog,
    Accepted,
    /// It is closed, or in another network namespace.
    Absent,
}

impl Backlog {
    pub(crate) fn new() -> Self {
        Self(Semaphore::new(FIRST_CONNECTIONS))
    }

    /// Gives up the connections in the backlog, because the gate could not wait for their work.
    pub(crate) fn close(&self) {
        self.0.close();
    }

    /// Waits while a new connection is known to be in the application's backlog.
    ///
    /// # Errors
    /// If the application has closed the connection, or after [`Self::close`].
    pub(crate) async fn wait_for_accept(&self, stream: &TcpStream) -> io::Result<()> {
        let own = stream.local_addr()?;
        let peer = stream.peer_addr()?;
        if peer_socket(own, peer).ok() != Some(PeerSocket::InBacklog) {
            return Ok(());
        }

        // Only the connections that have waited longest get a permit, and are checked often.
        let mut turn = std::pin::pin!(self.0.acquire());
        let mut permit = None;
        loop {
            match permit {
                None => permit = timeout(CHECK_OTHERS_EVERY, &mut turn).await.ok(),
                // The timer rounds this up to its next millisecond.
                Some(_) => sleep(CHECK_FIRST_EVERY).await,
            }

            if self.0.is_closed() {
                return Err(io::Error::other("the gate is stopping"));
            }
            match peer_socket(own, peer) {
                Ok(PeerSocket::InBacklog) => {}
                Ok(PeerSocket::Absent) => return Err(io::ErrorKind::ConnectionReset.into()),
                Ok(PeerSocket::Accepted) | Err(_) => return Ok(()),
            }
        }
    }
}

/// Asks the kernel about the application's end of a connection, as sock_diag(7) describes. This
/// needs no privileges.
fn peer_socket(own: SocketAddr, peer: SocketAddr) -> io::Result<PeerSocket> {
    const AF_NETLINK: i32 = 16;
    const NETLINK_SOCK_DIAG: i32 = 4;
    const SOCK_DIAG_BY_FAMILY: [u8; 2] = 20_u16.to_ne_bytes();
    const NLM_F_REQUEST: [u8; 2] = 1_u16.to_ne_bytes();
    const TCP_ESTABLISHED: u8 = 1;

    if !cfg!(target_os = "linux") {
        return Err(io::ErrorKind::Unsupported.into());
    }

    // An address field has 16 bytes, of which IPv4 uses the first four.
    let ip = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let request: [&[u8]; _] = [
        // `nlmsghdr`: length, type, flags, and no sequence number or sender.
        &72_u32.to_ne_bytes(),
        &SOCK_DIAG_BY_FAMILY,
        &NLM_F_REQUEST,
        &[0; 8],
        // `inet_diag_req_v2`: family, protocol, no extensions, and any state.
        &[i32::from(Domain::for_address(peer)) as u8, i32::from(Protocol::TCP) as u8, 0, 0],
        &[0xff; 4],
        // `inet_diag_sockid`: ports, addresses, any interface, and no cookie.
        &peer.port().to_be_bytes(),
        &own.port().to_be_bytes(),
        &ip(peer),
        &ip(own),
        &[0; 4],
        &[0xff; 8],
    ];

    let mut kernel = Socket::new(AF_NETLINK.into(), Type::DGRAM, Some(NETLINK_SOCK_DIAG.into()))?;
    // The kernel queues its response during the send.
    kernel.set_nonblocking(true)?;
    kernel.send(&request.concat())?;
    let mut response = [0; 88];
    let len = kernel.read(&mut response)?;

    // After `nlmsghdr` comes `inet_diag_msg`. A socket gets its inode from `accept`.
    let kind = &response[4..6];
    let state = response[17];
    let inode = &response[84..88];
    let is_found = len == response.len() && kind == SOCK_DIAG_BY_FAMILY;
    if !is_found || state != TCP_ESTABLISHED {
        return Ok(PeerSocket::Absent);
    }
    Ok(if inode == [0; 4] { PeerSocket::InBacklog } else { PeerSocket::Accepted })
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn connections_wait_until_they_are_accepted_or_reset() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let backlog = Backlog::new();
        let mut streams = Vec::new();
        for _ in 0..2 * FIRST_CONNECTIONS {
            streams.push(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        }

        let mut waits: Vec<_> =
            streams.iter().map(|stream| Box::pin(backlog.wait_for_accept(stream))).collect();
        for wait in &mut waits {
            assert!(timeout(Duration::ZERO, wait).await.is_err());
        }

        // The application accepts some connections, and resets the rest when it stops.
        let accepted: Vec<_> =
            (0..=FIRST_CONNECTIONS).map(|_| listener.accept().unwrap()).collect();
        drop(listener);
        for (number, wait) in waits.into_iter().enumerate().rev() {
            assert_eq!(wait.await.is_ok(), number < accepted.len(), "connection {number}");
        }

        // A gate that stops ends the wait too.
        let busy = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(busy.local_addr().unwrap()).await.unwrap();
        assert!(
            tokio::join!(backlog.wait_for_accept(&stream), async { backlog.close() }).0.is_err()
        );
    }
}
