//! Finds the connections that the isolation has blocked, because a program may swallow the errors.

use std::io::{self, Read as _};
use std::net::SocketAddrV4;

use socket2::{Domain, Protocol, Socket, Type};

const DNS_PORT: u16 = 53;
/// The flags with which the kernel refuses a connection.
const RESET_AND_ACK: u8 = 0x14;

/// Sockets that get a copy of each TCP and UDP packet in the namespace.
pub(crate) struct Network {
    tcp: Socket,
    udp: Socket,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Blocked {
    Connection(SocketAddrV4),
    /// A question to a name server.
    Lookup(String),
}

impl Network {
    pub(super) fn open() -> io::Result<Self> {
        let open = |protocol| Socket::new(Domain::IPV4, Type::RAW, Some(protocol));
        Ok(Self { tcp: open(Protocol::TCP)?, udp: open(Protocol::UDP)? })
    }

    /// Calls `report` on other threads, until this process ends.
    pub(crate) fn watch(self, report: impl Fn(Blocked) + Clone + Send + 'static) {
        type Parser = fn(&[u8]) -> Option<Blocked>;

        for (mut socket, parse) in [(self.tcp, refusal as Parser), (self.udp, lookup)] {
            let report = report.clone();
            std::thread::spawn(move || {
                let mut packet = [0; 512];
                while let Ok(length) = socket.read(&mut packet) {
                    parse(&packet[..length]).into_iter().for_each(&report);
                }
            });
        }
    }
}

fn ip_payload(packet: &[u8]) -> Option<&[u8]> {
    packet.get(usize::from(packet.first()? & 0xf) * 4..)
}

/// A reset with the sequence number 0 is the response to a connection that nothing accepts.
fn refusal(packet: &[u8]) -> Option<Blocked> {
    let sender = *packet.get(12..)?.first_chunk::<4>()?;
    let header = ip_payload(packet)?.first_chunk::<14>()?;

    let address = SocketAddrV4::new(sender.into(), u16::from_be_bytes([header[0], header[1]]));
    let is_refusal = header[13] == RESET_AND_ACK && header[4..8] == [0; 4];
    is_refusal.then_some(Blocked::Connection(address))
}

fn lookup(packet: &[u8]) -> Option<Blocked> {
    // The question follows the headers of UDP and DNS.
    let (header, mut question) = ip_payload(packet)?.split_first_chunk::<20>()?;
    if header[2..4] != DNS_PORT.to_be_bytes() {
        return None;
    }

    let mut labels = Vec::new();
    while let Some((&length @ 1.., rest)) = question.split_first() {
        let (label, rest) = rest.split_at_checked(length.into())?;
        labels.push(String::from_utf8_lossy(label));
        question = rest;
    }
    let name = labels.join(".").to_lowercase();

    // Many libraries look up their own machine, and need no result.
    let machine = rustix::system::uname().nodename().to_string_lossy().to_lowercase();
    let is_own = |own: &str| name == own || name.starts_with(&format!("{own}."));
    let is_local = is_own(&machine) || is_own("localhost") || name.ends_with(".arpa");
    (!is_local).then_some(Blocked::Lookup(name))
}
