//! Decides which addresses health checks may probe.
//!
//! A caller that registers an instance chooses the address to which a member then connects. Without
//! rules, every caller could use the member's network access for request forgery.
//!
//! - A probe may connect to the address from which the instance was registered, or to
//!   `--check-networks`. If the caller is on the member's own machine, all addresses of this
//!   machine are allowed. The address of a host name may change, so names are allowed only with
//!   `--check-networks`, and are resolved for each probe.
//! - No probe ever connects to this member itself, to link-local addresses (where clouds serve a
//!   machine's credentials), or to multicast addresses.
//!
//! The member that receives a registration checks it, because the leader that probes does not know
//! the caller's address. All members need the same `--check-networks`.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};

use tokio::sync::Semaphore;

use crate::advertise::source_for;

/// Limits concurrent host name lookups. A lookup may take half a minute, and cannot be cancelled.
static LOOKUPS: Semaphore = Semaphore::const_new(16);

/// Cloud metadata endpoints outside the link-local range. They serve a machine's credentials and
/// settings.
const METADATA: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
];

/// The networks that the operator allows probes to reach, and this member's own ports.
#[derive(Clone, Debug, Default)]
pub struct ProbePolicy {
    networks: Vec<Network>,
    /// This member's client port and peer port.
    own_ports: [u16; 2],
}

/// An IP network in IPv6 form. An IPv4 network is mapped into `::ffff:0:0/96`.
#[derive(Clone, Copy, Debug)]
struct Network {
    first: u128,
    bits: u32,
}

impl ProbePolicy {
    pub fn new(networks: &[String], own_ports: [u16; 2]) -> Result<Self, String> {
        let networks = networks.iter().map(|text| {
            Network::read(text).ok_or_else(|| {
                format!("--check-networks: `{text}` is not a network: use 10.0.0.0/8, fd00::/8 or one address")
            })
        });
        Ok(Self { networks: networks.collect::<Result<_, _>>()?, own_ports })
    }

    /// Checks whether this caller may register an instance at this address.
    pub fn admit(&self, address: &str, caller: Option<IpAddr>) -> Result<(), String> {
        let Some(target) = literal(address) else {
            return match self.networks.is_empty() {
                true => Err(format!(
                    "`{address}` is a name, and names are probed only with --check-networks: use the address itself"
                )),
                false => Ok(()),
            };
        };
        if is_never_probed(target) {
            return Err(format!("{target} is an address that is never probed"));
        }
        let caller = caller.map(|caller| caller.to_canonical());
        if self.permits(target, caller) {
            return Ok(());
        }
        let caller = caller.map_or_else(|| "unknown".to_owned(), |caller| caller.to_string());
        Err(format!(
            "an instance is probed at the address that registers it, which is {caller}, or in --check-networks: {target} is neither"
        ))
    }

    /// Resolves and checks the address to probe. `is_multi_host` means that members run on several
    /// machines, so loopback is a different machine for each.
    pub(crate) async fn find(&self, address: &str, port: u16, is_multi_host: bool) -> Result<SocketAddr, String> {
        let found = match literal(address) {
            Some(target) if target.is_loopback() && is_multi_host && !self.allows(target) => {
                return Err(
                    "each member has a loopback of its own: register an address that all members can reach".to_owned()
                );
            }
            Some(target) => target,
            None => {
                let found = lookup_host(address.to_owned()).await.map_err(|_| "unknown host name".to_owned())?;
                let allowed = found.into_iter().find(|target| self.allows(*target) && !is_never_probed(*target));
                allowed.ok_or("the name has no address in --check-networks")?
            }
        };
        if is_never_probed(found) {
            return Err("this address is never probed".to_owned());
        }
        if self.own_ports.contains(&port) && is_local(found) {
            return Err("this is the member itself, which does not probe itself".to_owned());
        }
        Ok(SocketAddr::new(found, port))
    }

    /// Resolves a host to the addresses that may be probed on behalf of the caller that registered
    /// it.
    pub(crate) async fn find_for(
        &self,
        host: &str,
        port: u16,
        caller: Option<IpAddr>,
    ) -> Result<Vec<SocketAddr>, String> {
        let mut found = match host.parse::<IpAddr>() {
            Ok(address) => vec![address.to_canonical()],
            Err(_) => lookup_host(host.to_owned()).await.map_err(|_| "unknown host name".to_owned())?,
        };
        let is_member = |target: IpAddr| self.own_ports.contains(&port) && is_local(target);
        found.retain(|target| !is_never_probed(*target) && self.permits(*target, caller) && !is_member(*target));
        if found.is_empty() {
            return Err("it is neither the address that registered the check, nor in --check-networks".to_owned());
        }
        Ok(found.into_iter().map(|target| SocketAddr::new(target, port)).collect())
    }

    fn permits(&self, target: IpAddr, caller: Option<IpAddr>) -> bool {
        self.allows(target) || caller.is_some_and(|caller| caller == target || is_local(caller) && is_local(target))
    }

    fn allows(&self, target: IpAddr) -> bool {
        self.networks.iter().any(|network| network.has(target))
    }
}

impl Network {
    fn read(text: &str) -> Option<Self> {
        let (address, bits) = text.split_once('/').map_or((text, None), |(address, bits)| (address, Some(bits)));
        let address: IpAddr = address.trim().parse().ok()?;
        let most = if address.is_ipv4() { 32 } else { 128 };
        let bits = bits.map_or(Some(most), |bits| bits.trim().parse().ok()).filter(|bits| *bits <= most)?;
        Some(Self { first: as_v6(address), bits: 128 - most + bits })
    }

    fn has(&self, target: IpAddr) -> bool {
        // Shifting by all 128 bits would overflow. `::/0` matches only IPv6 addresses.
        let is_within = (self.first ^ as_v6(target)).checked_shr(128 - self.bits).unwrap_or(0) == 0;
        is_within && (target.is_ipv6() || self.bits >= 96)
    }
}

fn as_v6(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// Parses an IP address or `localhost`, without resolving names.
fn literal(address: &str) -> Option<IpAddr> {
    if address.eq_ignore_ascii_case("localhost") {
        return Some(Ipv4Addr::LOCALHOST.into());
    }
    address.trim_matches(['[', ']']).parse().ok().map(|address: IpAddr| address.to_canonical())
}

pub fn is_loopback_host(host: &str) -> bool {
    literal(host).is_some_and(|address| address.is_loopback())
}

fn is_never_probed(target: IpAddr) -> bool {
    METADATA.contains(&target)
        || target.is_unspecified()
        || target.is_multicast()
        || match target {
            IpAddr::V4(target) => target.is_link_local() || target.is_broadcast() || target.octets()[0] == 0,
            IpAddr::V6(target) => target.is_unicast_link_local(),
        }
}

/// True if the address belongs to this machine: it is loopback, or the kernel would use it as the
/// source address when connecting to it.
fn is_local(address: IpAddr) -> bool {
    address.is_loopback() || source_for(address).is_ok_and(|own| own == address)
}

async fn lookup_host(name: String) -> io::Result<Vec<IpAddr>> {
    let permit = LOOKUPS.acquire().await.map_err(io::Error::other)?;
    let lookup = tokio::task::spawn_blocking(move || {
        let found = (name.as_str(), 0).to_socket_addrs().map(|all| all.map(|one| one.ip().to_canonical()).collect());
        // Hold the permit until the lookup ends, even if the caller has stopped waiting.
        drop(permit);
        found
    });
    lookup.await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn targets(networks: &[&str]) -> ProbePolicy {
        let networks: Vec<String> = networks.iter().map(|text| (*text).to_owned()).collect();
        ProbePolicy::new(&networks, [2379, 2380]).unwrap()
    }

    #[test]
    fn callers_may_register_their_own_address() {
        let check = |networks: &[&str], address: &str, caller: &str, expected: bool| {
            let admitted = targets(networks).admit(address, caller.parse().ok());
            assert_eq!(admitted.is_ok(), expected, "{address} by {caller} in {networks:?}: {admitted:?}");
        };
        check(&[], "127.0.0.1", "127.0.0.1", true);
        check(&[], "localhost", "::1", true);
        check(&[], "192.0.2.7", "192.0.2.7", true);
        check(&[], "192.0.2.7", "::ffff:192.0.2.7", true);
        check(&[], "192.0.2.7", "127.0.0.1", false);
        check(&[], "192.0.2.7", "192.0.2.8", false);
        check(&[], "127.0.0.1", "192.0.2.7", false);
        check(&[], "192.0.2.7", "", false);
        check(&["192.0.2.0/24"], "192.0.2.7", "127.0.0.1", true);
        check(&["192.0.2.0/24"], "192.0.3.7", "127.0.0.1", false);
        check(&["192.0.2.7"], "192.0.2.7", "127.0.0.1", true);
        check(&["2001:db8::/32"], "2001:db8::1", "127.0.0.1", true);
        check(&["0.0.0.0/0"], "2001:db8::1", "127.0.0.1", false);
        check(&[], "web.example", "127.0.0.1", false);
        check(&["10.0.0.0/8"], "web.example", "127.0.0.1", true);
        for never in
            ["169.254.169.254", "::ffff:169.254.169.254", "fe80::1", "0.0.0.0", "[::]", "224.0.0.1", "fd00:ec2::254"]
        {
            check(&["0.0.0.0/0", "::/0"], never, never, false);
        }
        for wrong in ["10.0.0.0/33", "web", "10.0.0.0/x", ""] {
            assert!(ProbePolicy::new(&[wrong.to_owned()], [1, 2]).is_err(), "{wrong}");
        }
    }

    #[tokio::test]
    async fn probes_only_connect_to_allowed_addresses() {
        let all = targets(&["0.0.0.0/0"]);
        assert!(targets(&[]).find("127.0.0.1", 80, false).await.is_ok());
        assert!(targets(&[]).find("127.0.0.1", 80, true).await.is_err(), "loopback is different for each member");
        assert!(all.find("127.0.0.1", 80, true).await.is_ok());
        for own in [2379, 2380] {
            assert!(
                all.find("127.0.0.1", own, false).await.is_err() && all.find("127.0.0.2", own, false).await.is_err()
            );
            assert!(all.find("192.0.2.7", own, false).await.is_ok(), "another machine");
        }
        assert!(all.find("169.254.169.254", 80, false).await.is_err());
    }
}
