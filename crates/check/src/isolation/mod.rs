//! Cuts a run off from the machine with Linux's namespaces, as an ordinary user.
//!
//! - The network has only a loopback interface, which has every IPv4 address. So a connection to a
//!   real provider is refused at once, and its packets show where it was meant to go.
//! - Unix sockets belong to the file system, so each one that listens is covered by `/dev/null`.
//! - The processes end with the run.
//!
//! The program keeps its user and its files. This guards against mistakes, such as a fixed address,
//! and not against a program that tries to escape.

mod packets;

use std::collections::BTreeSet;
use std::fs;
use std::io::Read as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use rustix::io::Errno;
use rustix::mount::{self, MountFlags};
use rustix::net::{AddressFamily, SocketType};
use rustix::process::{getegid, geteuid};
use rustix::thread::{self, CapabilitySet, UnshareFlags};

pub(crate) use self::packets::{Blocked, Network};

/// A server in another network namespace, such as a container, is only found by its socket's file.
const SOCKET_DIRECTORIES: [&str; 8] = [
    "/run",
    "/run/mysqld",
    "/run/postgresql",
    "/run/redis",
    "/run/valkey",
    "/tmp",
    "/var/lib/mysql",
    "/var/run/postgresql",
];
/// Without these, a program may not find the name of its own user.
const USER_DATABASES: [&str; 5] =
    ["/run/nscd", "/run/nslcd", "/run/systemd/userdb", "/var/lib/sss", "/var/run/nscd"];

/// What process 1 needs to prepare the namespaces. The program does not inherit them.
const CAPABILITIES: [CapabilitySet; 4] = [
    CapabilitySet::SYS_ADMIN,
    CapabilitySet::NET_ADMIN,
    CapabilitySet::NET_RAW,
    CapabilitySet::NET_BIND_SERVICE,
];

/// The Unix sockets of this machine that the program must not reach.
pub(crate) fn unix_sockets() -> Vec<PathBuf> {
    let table = fs::read("/proc/net/unix").unwrap_or_default();
    let table = String::from_utf8_lossy(&table);
    let bound = table.lines().filter_map(|line| Some(PathBuf::from(&line[line.find(" /")? + 1..])));

    let directories = SOCKET_DIRECTORIES.iter().filter_map(|path| fs::read_dir(path).ok());
    let usual = directories.flatten().flatten().map(|entry| entry.path());

    let is_hidden = |path: &PathBuf| {
        fs::metadata(path).is_ok_and(|file| file.file_type().is_socket())
            && path.to_str().is_some()
            && !USER_DATABASES.iter().any(|directory| path.starts_with(directory))
    };
    BTreeSet::from_iter(bound.chain(usual)).into_iter().filter(is_hidden).collect()
}

/// Enters new namespaces. The next child of this process must call [`prepare`].
pub(crate) fn enter() -> Result<()> {
    let (user, group) = (geteuid().as_raw(), getegid().as_raw());
    let namespaces =
        UnshareFlags::NEWUSER | UnshareFlags::NEWNET | UnshareFlags::NEWPID | UnshareFlags::NEWNS;
    #[expect(deprecated, reason = "only unsharing the file descriptors would be unsafe")]
    thread::unshare(namespaces).context("cannot create namespaces")?;

    for (file, text) in [
        ("uid_map", format!("{user} {user} 1")),
        ("setgroups", "deny".to_owned()),
        ("gid_map", format!("{group} {group} 1")),
    ] {
        fs::write(format!("/proc/self/{file}"), text).context("cannot set up a user namespace")?;
    }

    // A user other than root loses all other capabilities when it starts a program.
    let mut sets = thread::capabilities(None)?;
    sets.inheritable = CapabilitySet::from_iter(CAPABILITIES);
    thread::set_capabilities(None, sets)?;
    for capability in CAPABILITIES {
        thread::configure_capability_in_ambient_set(capability, true)?;
    }
    Ok(())
}

/// Sets up the namespaces of which this is process 1.
pub(crate) fn prepare(hidden_sockets: &[PathBuf]) -> Result<Network> {
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    mount::mount("proc", "/proc", "proc", flags, None).context("cannot mount /proc")?;

    for socket in hidden_sockets {
        match mount::mount_bind("/dev/null", socket) {
            // The program cannot reach those either.
            Ok(()) | Err(Errno::NOENT | Errno::ACCESS) => {}
            Err(error) => return Err(error).context(format!("cannot hide {}", socket.display())),
        }
    }

    configure_loopback().context("cannot set up a network namespace")?;
    let network = Network::open().context("cannot watch the network namespace")?;
    thread::clear_ambient_capability_set()?;
    Ok(network)
}

/// Does what `ip link set lo up` and `ip route add local default dev lo` would: see rtnetlink(7).
fn configure_loopback() -> Result<()> {
    const NEW_LINK: u16 = 16;
    const NEW_ROUTE: u16 = 24;
    const LOOPBACK: [u8; 4] = 1u32.to_ne_bytes();
    const UP: [u8; 4] = 1u32.to_ne_bytes();

    netlink(NEW_LINK, 0, &[&[0; 4], &LOOPBACK, &UP, &UP])?;

    // IPv4, no prefix, the local table, set at boot, the host's scope, and a local route.
    const ROUTE: [u8; 12] = [2, 0, 0, 0, 255, 3, 254, 2, 0, 0, 0, 0];
    const CREATE: u16 = 0x400;
    let interface_attribute = [8u16.to_ne_bytes(), 4u16.to_ne_bytes()].concat();
    netlink(NEW_ROUTE, CREATE, &[&ROUTE, &interface_attribute, &LOOPBACK])
}

fn netlink(kind: u16, flags: u16, parts: &[&[u8]]) -> Result<()> {
    const HEADER_BYTES: usize = 16;
    const REQUEST_WITH_ACK: u16 = 0x5;

    let body = parts.concat();
    let length = ((HEADER_BYTES + body.len()) as u32).to_ne_bytes();
    let flags = (flags | REQUEST_WITH_ACK).to_ne_bytes();
    let message = [&length[..], &kind.to_ne_bytes(), &flags, &[0; 8], &body].concat();

    let socket = rustix::net::socket(AddressFamily::NETLINK, SocketType::RAW, None)?;
    rustix::io::write(&socket, &message)?;

    // The acknowledgement begins with a negated error number.
    let mut reply = [0; HEADER_BYTES + 4];
    fs::File::from(socket).read_exact(&mut reply)?;
    let [.., a, b, c, d] = reply;
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        code => Err(Errno::from_raw_os_error(-code).into()),
    }
}
