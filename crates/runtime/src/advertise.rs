//! The addresses on which this member listens, and the addresses that it advertises to clients and
//! peers.
//!
//! `0.0.0.0`, `[::]` and port 0 are never advertised. A member that listens on all interfaces
//! advertises this machine's outbound source address, unless a flag names another one. Behind NAT
//! that address is wrong: use `--advertise` and `--peer-advertise` there.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};

use tenure_machine::MemberId;
use tenure_replica::{is_loopback, is_unspecified};
use tokio::net::{TcpListener, TcpSocket};

use crate::config::TLS_ONLY_FILE;
use crate::{Config, StartError, strip_scheme};

/// The TCP listen backlog, which the kernel caps at `net.core.somaxconn`. It must be large, because
/// a client that overflows it waits a second before retrying.
const BACKLOG: u32 = 65_535;

pub fn resolve(listen: &str) -> Result<SocketAddr, StartError> {
    let wrong = |reason: String| StartError::Address { address: listen.to_owned(), reason };
    let mut found =
        strip_scheme(listen).to_socket_addrs().map_err(|error| wrong(error.to_string()))?;
    found.next().ok_or_else(|| wrong("the name has no address".to_owned()))
}

/// Listens on `address`. An error names `flag`, with which the operator can choose another address.
pub fn listen(address: SocketAddr, flag: &'static str) -> Result<TcpListener, StartError> {
    let bound = || {
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        // Let a restarted server reuse the port at once.
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        socket.listen(BACKLOG)
    };
    bound().map_err(|error: io::Error| match error.kind() {
        io::ErrorKind::AddrInUse => StartError::AddressInUse { address, flag },
        _ => StartError::Listen { address, flag, error },
    })
}

/// The URL that is advertised to clients.
pub(crate) fn client_url(config: &Config, address: SocketAddr) -> String {
    let advertised =
        config.advertise.clone().unwrap_or_else(|| external_address(address).to_string());
    if advertised.contains("://") {
        advertised
    } else {
        format!("{}://{advertised}", scheme(config))
    }
}

/// The scheme of the advertised client URL. It stays `http` while other machines may use both TLS
/// and plain text, so that existing clients keep working.
fn scheme(config: &Config) -> &'static str {
    let is_migrating = config.insecure && !config.data_dir.join(TLS_ONLY_FILE).exists();
    if config.client_tls.is_some() && !is_migrating { "https" } else { "http" }
}

/// The host names and addresses for the certificates of the ports at `addresses`.
pub fn certificate_hosts(
    config: &Config,
    addresses: impl Iterator<Item = SocketAddr>,
    own_peer: &str,
) -> Vec<String> {
    let mut names = own_names(config, own_peer);
    let loopback = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
    let prefers_ipv6 = false;
    names.extend(loopback.into_iter().chain([own_ip(prefers_ipv6).to_string()]));
    names.extend(addresses.map(|address| address.ip().to_string()));

    let names = names.into_iter().map(|name| match name.strip_prefix('.') {
        // A leading dot, as in `--allowed-hosts .example.com`, allows all subdomains, so it becomes
        // a wildcard.
        Some(domain) => format!("*.{domain}"),
        None => name.trim_matches(['[', ']']).trim_end_matches('.').to_owned(),
    });

    // Leave out what a certificate cannot name.
    const DNS_NAME_MAX: usize = 253;
    let is_usable = |name: &String| match name.parse::<IpAddr>() {
        Ok(ip) => !ip.is_unspecified(),
        Err(_) => !name.is_empty() && name.len() <= DNS_NAME_MAX && name.is_ascii() && name != "*",
    };
    let mut names: Vec<String> = names.filter(is_usable).collect();
    names.sort_unstable();
    names.dedup();
    names
}

/// The names that certainly belong to this member: from its flags and from its machine.
pub fn own_names(config: &Config, own_peer: &str) -> Vec<String> {
    let mut names = config.allowed_hosts.clone();
    let flags = config
        .ports
        .iter()
        .map(|port| &port.address)
        .chain(&config.advertise)
        .chain(&config.peer_advertise);
    let flags = flags.map(String::as_str).chain([own_peer]);
    names.extend(
        flags.map(|address| host_of(strip_scheme(address).trim_end_matches('/')).to_owned()),
    );
    let machine = machine_name();
    // If `/etc/resolv.conf` is missing, there are no search domains.
    let resolver = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    names.extend(search_domains(&resolver).map(|domain| format!("{machine}.{domain}")));
    names.push(machine);
    names.retain(|name| !name.is_empty());
    names
}

/// The host name of this machine.
pub fn machine_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// The resolver's search domains, which complete names without a dot. This machine is in one of
/// them.
fn search_domains(resolver: &str) -> impl Iterator<Item = &str> {
    let lines = resolver.lines().map(str::split_ascii_whitespace);
    let search = lines
        .filter_map(|mut words| matches!(words.next(), Some("search" | "domain")).then_some(words));
    search.flatten().map(|domain| domain.trim_matches('.')).filter(|domain| !domain.is_empty())
}

/// All advertised client URLs. There is more than one only if etcd-style flags list several.
pub fn client_urls(config: &Config, address: SocketAddr) -> Vec<String> {
    let more = config.as_etcd.iter().flat_map(|etcd| etcd.advertise_more.iter().cloned());
    std::iter::once(client_url(config, address)).chain(more).collect()
}

/// The address that is advertised to peers, unless `--cluster` names it.
pub fn peer_address(config: &Config) -> Result<String, StartError> {
    if let Some(advertised) = &config.peer_advertise {
        return Ok(strip_scheme(advertised).to_owned());
    }
    let address = resolve(&config.peer_listen)?;
    let everywhere = address.ip().is_unspecified();
    Ok(if everywhere {
        external_address(address).to_string()
    } else {
        strip_scheme(&config.peer_listen).to_owned()
    })
}

/// A listen address as other machines see it.
pub fn external_address(address: SocketAddr) -> SocketAddr {
    if !address.ip().is_unspecified() {
        return address;
    }
    SocketAddr::new(own_ip(address.is_ipv6()), address.port())
}

/// This machine's source address for outbound traffic, or loopback if it has none.
fn own_ip(v6: bool) -> IpAddr {
    // Find the default route by looking up addresses that are reserved for documentation, which no
    // real machine has.
    let by_v4 = || source_for(Ipv4Addr::new(192, 0, 2, 1).into());
    let by_v6 = || source_for(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into());
    // `[::]` accepts IPv4 too, and is often used on machines without IPv6.
    let ip = if v6 { by_v6().or_else(|_| by_v4()) } else { by_v4() };
    ip.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST))
}

/// This machine's source address for traffic to `target`. No packet is sent: the kernel only
/// chooses a route.
pub fn source_for(target: IpAddr) -> io::Result<IpAddr> {
    let any = if target.is_ipv4() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED)
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((target, 9))?;
    Ok(socket.local_addr()?.ip())
}

/// Refuses to advertise an address to which others cannot connect.
pub fn check_advertised(flag: &str, address: Option<&String>) -> Result<(), StartError> {
    let Some(address) = address else { return Ok(()) };
    let has_port = strip_scheme(address).trim_end_matches('/').rsplit_once(':');
    if has_port.is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        && !is_unspecified(address)
    {
        return Ok(());
    }
    let reason = format!(
        "{flag} {address}: others cannot connect to that; use the host and port where they can \
         reach this member"
    );
    Err(StartError::Setting(reason))
}

/// Refuses to start a member that listens for peers only on loopback, if it has peers on other
/// machines.
pub fn check_reachable(
    config: &Config,
    own: &str,
    others: &[(MemberId, String, String)],
) -> Result<(), StartError> {
    if config.peer_advertise.is_some() || !resolve(&config.peer_listen)?.ip().is_loopback() {
        return Ok(());
    }
    // Resolve host names, because a name may refer to this machine's loopback address.
    let is_elsewhere = |address: &str| {
        !is_loopback(address)
            && address
                .to_socket_addrs()
                .is_ok_and(|mut found| found.all(|a| !a.ip().to_canonical().is_loopback()))
    };
    let Some((_, name, address)) = others.iter().find(|(.., address)| is_elsewhere(address)) else {
        return Ok(());
    };
    let remedy = if is_loopback(own) { "HOST:PORT, with an address of this machine" } else { own };
    Err(StartError::Setting(format!(
        "member `{name}` is at {address} and could not reach this one, which listens at {} for \
         this machine only: give --peer-listen {remedy}",
        config.peer_listen
    )))
}

/// Adds a port to a host name or an IP address, unless it has one.
pub fn with_default_port(address: &str, port: u16) -> String {
    match address.parse::<Ipv6Addr>() {
        Ok(ip) => format!("[{ip}]:{port}"),
        Err(_) if host_of(address) == address => format!("{address}:{port}"),
        Err(_) => address.to_owned(),
    }
}

/// The host of `host:port`.
pub fn host_of(address: &str) -> &str {
    match address.rsplit_once(':') {
        Some((host, port))
            if port.bytes().all(|byte| byte.is_ascii_digit()) && !host.ends_with(':') =>
        {
            host
        }
        _ => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn domains_of_the_machine() {
        let file = "# search no.example\nnameserver 10.0.0.1\nsearch a.example b.example.\n\
            options ndots:5\n";
        assert_eq!(search_domains(file).collect::<Vec<_>>(), ["a.example", "b.example"]);
    }

    #[test]
    fn the_unspecified_address_is_never_advertised() {
        for listen in ["0.0.0.0:2380", "[::]:2380"] {
            let config = Config { peer_listen: listen.to_owned(), ..Config::default() };
            let address = peer_address(&config).unwrap();
            assert!(!is_unspecified(&address) && address.ends_with(":2380"), "{address}");
            let url = client_url(&config, listen.parse().unwrap());
            assert!(url.starts_with("http://") && !is_unspecified(&url), "{url}");
        }
        let named =
            Config { peer_advertise: Some("http://db-1:7".to_owned()), ..Config::default() };
        assert_eq!(peer_address(&named).unwrap(), "db-1:7");
        for wrong in ["0.0.0.0:1", "[::]:1", "db-1:0", "db-1", ":7"] {
            let wrong = wrong.to_owned();
            assert!(check_advertised("--advertise", Some(&wrong)).is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_unreachable_member_is_refused() {
        let listens = |at: &str| Config { peer_listen: at.to_owned(), ..Config::default() };
        let check = |config: &Config, other: &str| {
            check_reachable(
                config,
                "10.0.0.1:2380",
                &[(MemberId(1), "n1".to_owned(), other.to_owned())],
            )
        };
        let reason = check(&listens("127.0.0.1:2380"), "10.0.0.2:2380").unwrap_err().to_string();
        assert!(
            reason.contains("`n1` is at 10.0.0.2:2380")
                && reason.ends_with("--peer-listen 10.0.0.1:2380"),
            "{reason}"
        );
        assert!(check(&listens("127.0.0.1:2380"), "127.0.0.1:2381").is_ok());
        assert!(check(&listens("0.0.0.0:2380"), "10.0.0.2:2380").is_ok());
        let behind =
            Config { peer_advertise: Some("10.0.0.1:1".to_owned()), ..listens("127.0.0.1:2380") };
        assert!(check(&behind, "10.0.0.2:2380").is_ok());
    }
}
