//! Decides which addresses health checks may probe.
//!
//! A caller that registers an instance chooses the address to which a member then connects. Without
//! rules, every caller could use the member's network access for request forgery.
//!
//! - A probe may connect to the address from which the instance was registered, or to
//!   `--check-networks`. If the caller is on the member's own machine, all addresses of this
//!   machine are allowed. The address of a host name may change, so names are allowed only with
//!   `--check-networks`, and are resolved for each probe.
//! - A request with a proxy's header has no address of its own, because the proxy may share a
//!   machine with other services. Only `--check-networks` applies to it.
//! - No probe ever connects to link-local addresses (where clouds serve a machine's credentials),
//!   or to multicast addresses.
//! - No probe connects to a port of a member or an agent, which may trust the prober's address.
//!   [`ClusterPorts`] decides that from the resolved address. It cannot know every address of
//!   another machine, so HTTP probes also carry [`PROBE_HEADER`], which members and agents refuse.
//!
//! The member that receives a registration checks it, because the leader that probes does not know
//! the caller's address. All members need the same `--check-networks`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::sync::{Arc, LazyLock, Mutex, OnceLock};

use tenure_machine::Machine;

use crate::advertise::{host_of, source_for};
use crate::limits::probe_slots::ProbeSlots;
use crate::{lock, strip_scheme};

/// Marks the request of an HTTP probe.
pub const PROBE_HEADER: &str = "x-tenure-probe";
/// Why a probe of a member or an agent fails.
pub const NEVER_PROBED: &str = "this is a port of a member or an agent, which is never probed";

/// Limits concurrent host name lookups. A lookup may take half a minute, and cannot be cancelled.
static LOOKUPS: LazyLock<Arc<ProbeSlots>> = LazyLock::new(|| ProbeSlots::new(32));

/// Cloud metadata endpoints outside the link-local range. They serve a machine's credentials and
/// settings.
const METADATA: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
];

/// The networks that the operator allows probes to reach.
#[derive(Clone, Debug, Default)]
pub struct ProbePolicy {
    networks: Vec<Network>,
}

/// An IP network in IPv6 form. An IPv4 network is mapped into `::ffff:0:0/96`.
#[derive(Clone, Copy, Debug)]
struct Network {
    first: u128,
    bits: u32,
}

impl ProbePolicy {
    pub fn new(networks: &[String]) -> Result<Self, String> {
        let networks = networks.iter().map(|text| {
            Network::read(text).ok_or_else(|| {
                format!(
                    "--check-networks: `{text}` is not a network: use 10.0.0.0/8, fd00::/8 or \
                    one address"
                )
            })
        });
        Ok(Self { networks: networks.collect::<Result<_, _>>()? })
    }

    /// Checks whether this caller may register an instance at this address.
    pub fn admit(&self, address: &str, caller: Option<IpAddr>) -> Result<(), String> {
        let Some(target) = literal(address) else {
            if self.networks.is_empty() {
                return Err(format!(
                    "`{address}` is a name, and names are probed only with --check-networks: use \
                     the address itself"
                ));
            }
            return Ok(());
        };
        if is_never_probed(target) {
            return Err(format!("{target} is an address that is never probed"));
        }
        let caller = caller.map(|caller| caller.to_canonical());
        if self.permits(target, caller) {
            return Ok(());
        }
        let Some(caller) = caller else {
            return Err(format!(
                "an instance that is registered through a proxy is only probed in \
                 --check-networks, and {target} is not: start all members with --check-networks \
                 {target}, or with its network"
            ));
        };
        Err(format!(
            "an instance is probed at the address that registers it, which is {caller}, or in \
             --check-networks: {target} is neither"
        ))
    }

    /// Resolves and checks the address to probe. `is_multi_host` means that members run on several
    /// machines, so loopback is a different machine for each.
    pub(crate) async fn find(
        &self,
        address: &str,
        is_multi_host: bool,
        user: &Arc<str>,
    ) -> Result<IpAddr, String> {
        let found = match literal(address) {
            Some(target) if target.is_loopback() && is_multi_host && !self.allows(target) => {
                return Err(
                    "each member has a loopback of its own: register an address that all members \
                     can reach"
                        .to_owned(),
                );
            }
            Some(target) => target,
            None => {
                let found =
                    lookup_host(address, user).await.map_err(|_| "unknown host name".to_owned())?;
                let allowed = found
                    .into_iter()
                    .find(|target| self.allows(*target) && !is_never_probed(*target));
                allowed.ok_or("the name has no address in --check-networks")?
            }
        };
        if is_never_probed(found) {
            return Err("this address is never probed".to_owned());
        }
        Ok(found)
    }

    /// Resolves a host to the addresses that may be probed on behalf of the caller that registered
    /// it.
    pub(crate) async fn find_for(
        &self,
        host: &str,
        caller: Option<IpAddr>,
        user: &Arc<str>,
    ) -> Result<Vec<IpAddr>, String> {
        let mut found = match host.parse::<IpAddr>() {
            Ok(address) => vec![address.to_canonical()],
            Err(_) => lookup_host(host, user).await.map_err(|_| "unknown host name".to_owned())?,
        };
        found.retain(|target| !is_never_probed(*target) && self.permits(*target, caller));
        if found.is_empty() {
            return Err(
                "it is neither the address that registered the check, nor in --check-networks"
                    .to_owned(),
            );
        }
        Ok(found)
    }

    fn permits(&self, target: IpAddr, caller: Option<IpAddr>) -> bool {
        self.allows(target)
            || caller.is_some_and(|caller| caller == target || is_local(caller) && is_local(target))
    }

    fn allows(&self, target: IpAddr) -> bool {
        self.networks.iter().any(|network| network.has(target))
    }
}

/// A host name or an IP address, and a TCP port.
pub type HostPort = (Box<str>, u16);

/// The ports of members and agents, which no probe may reach.
pub struct ClusterPorts {
    /// The ports of this process.
    own: Vec<u16>,
    /// The last result of [`cluster_ports`], and its hosts by port.
    known: Mutex<(Vec<HostPort>, HostsByPort)>,
}

type HostsByPort = BTreeMap<u16, Arc<Hosts>>;

/// The hosts on which members or agents use one port.
#[derive(Default)]
struct Hosts {
    addresses: BTreeSet<IpAddr>,
    names: BTreeSet<Box<str>>,
    /// Whether this machine has one of `addresses`. There may be thousands, so it is computed once.
    has_local: OnceLock<bool>,
}

/// Lists the hosts and ports of all members, and those of all agents or of the agents at one IP
/// address.
pub fn cluster_ports(machine: &Machine, agents_at: Option<&str>) -> Vec<HostPort> {
    let mut all: Vec<HostPort> = machine.agent_listeners(agents_at).cloned().collect();
    for member in machine.members().filter(|member| member.is_live()) {
        let urls = member.clients.iter().chain([&member.peer]);
        let mut advertised: Vec<_> =
            urls.map(|url| strip_scheme(url).trim_end_matches('/')).collect();

        // On another machine, the same loopback address belongs to an unrelated program.
        if advertised.iter().any(|address| !is_loopback_host(host_of(address))) {
            advertised.retain(|address| !is_loopback_host(host_of(address)));
        }

        // Each host has the port of its address, and may have any other port of the member.
        for address in advertised {
            let port = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
            let ports = member.ports.iter().copied().chain(port);
            all.extend(ports.map(|port| (host_of(address).into(), port)));
        }
    }
    all
}

impl ClusterPorts {
    /// Begins with the ports of this process, on all addresses of this machine.
    pub fn new(own: Vec<u16>) -> Arc<Self> {
        Arc::new(Self { own, known: Mutex::default() })
    }

    /// Replaces the ports of other processes with a result of [`cluster_ports`].
    pub fn update(&self, listed: Vec<HostPort>) {
        if lock(&self.known).0 == listed {
            return;
        }
        let mut by_port = BTreeMap::<u16, Hosts>::new();
        for (host, port) in &listed {
            let hosts = by_port.entry(*port).or_default();
            match literal(host) {
                Some(address) => hosts.addresses.insert(address),
                None => hosts.names.insert(host.clone()),
            };
        }
        *lock(&self.known) =
            (listed, by_port.into_iter().map(|(port, hosts)| (port, hosts.into())).collect());
    }

    /// Adds the port to the resolved addresses of a probe.
    ///
    /// # Errors
    /// [`NEVER_PROBED`] if one of them leads to a member or an agent.
    pub(crate) async fn check(
        &self,
        targets: &[IpAddr],
        port: u16,
        user: &Arc<str>,
    ) -> Result<Vec<SocketAddr>, String> {
        for target in targets {
            if self.contains(*target, port, user).await {
                return Err(NEVER_PROBED.to_owned());
            }
        }
        Ok(targets.iter().map(|target| SocketAddr::new(*target, port)).collect())
    }

    async fn contains(&self, target: IpAddr, port: u16, user: &Arc<str>) -> bool {
        if self.own.contains(&port) && may_be_local(target) {
            return true;
        }
        let Some(hosts) = lock(&self.known).1.get(&port).cloned() else { return false };
        // A process on this machine may listen on all of its addresses.
        let is_here = may_be_local(target);
        let has_local = || hosts.addresses.iter().any(|address| may_be_local(*address));
        if hosts.addresses.contains(&target) || (is_here && *hosts.has_local.get_or_init(has_local))
        {
            return true;
        }
        for name in &hosts.names {
            // The name of a member that is down may have no address.
            let addresses = lookup_host(name, user).await.unwrap_or_default();
            if addresses
                .into_iter()
                .any(|address| address == target || (is_here && may_be_local(address)))
            {
                return true;
            }
        }
        false
    }
}

impl Network {
    fn read(text: &str) -> Option<Self> {
        let (address, bits) =
            text.split_once('/').map_or((text, None), |(address, bits)| (address, Some(bits)));
        let address: IpAddr = address.trim().parse().ok()?;
        let most = if address.is_ipv4() { 32 } else { 128 };
        let bits = bits
            .map_or(Some(most), |bits| bits.trim().parse().ok())
            .filter(|bits| *bits <= most)?;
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
            IpAddr::V4(target) => {
                target.is_link_local() || target.is_broadcast() || target.octets()[0] == 0
            }
            IpAddr::V6(target) => target.is_unicast_link_local(),
        }
}

/// True if the address belongs to this machine: it is loopback, or the kernel would use it as the
/// source address when connecting to it.
fn is_local(address: IpAddr) -> bool {
    address.is_loopback() || source_for(address).is_ok_and(|own| own == address)
}

/// Like [`is_local`], but also true for the secondary addresses of an interface, which the kernel
/// does not choose as a source. It may grant nothing, because some machines can bind any address.
fn may_be_local(address: IpAddr) -> bool {
    is_local(address) || UdpSocket::bind((address, 0)).is_ok()
}

async fn lookup_host(name: &str, user: &Arc<str>) -> io::Result<Vec<IpAddr>> {
    let name = name.to_owned();
    let permit = LOOKUPS.acquire(user).await;
    let lookup = tokio::task::spawn_blocking(move || {
        let found = (name.as_str(), 0)
            .to_socket_addrs()
            .map(|all| all.map(|one| one.ip().to_canonical()).collect());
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
        ProbePolicy::new(&networks).unwrap()
    }

    #[test]
    fn callers_may_register_their_own_address() {
        let check = |networks: &[&str], address: &str, caller: &str, expected: bool| {
            let admitted = targets(networks).admit(address, caller.parse().ok());
            assert_eq!(
                admitted.is_ok(),
                expected,
                "{address} by {caller} in {networks:?}: {admitted:?}"
            );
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
        for never in [
            "169.254.169.254",
            "::ffff:169.254.169.254",
            "fe80::1",
            "0.0.0.0",
            "[::]",
            "224.0.0.1",
            "fd00:ec2::254",
        ] {
            check(&["0.0.0.0/0", "::/0"], never, never, false);
        }
        for wrong in ["10.0.0.0/33", "web", "10.0.0.0/x", ""] {
            assert!(ProbePolicy::new(&[wrong.to_owned()]).is_err(), "{wrong}");
        }
    }

    #[tokio::test]
    async fn probes_only_connect_to_allowed_addresses() {
        let all = targets(&["0.0.0.0/0"]);
        let user = &Arc::from("ann");
        assert!(targets(&[]).find("127.0.0.1", false, user).await.is_ok());
        assert!(
            targets(&[]).find("127.0.0.1", true, user).await.is_err(),
            "loopback is different for each member"
        );
        assert!(all.find("127.0.0.1", true, user).await.is_ok());
        assert!(all.find("169.254.169.254", false, user).await.is_err());
    }

    #[tokio::test]
    async fn no_spelling_of_an_address_reaches_a_port_of_the_cluster() {
        let policy = targets(&["0.0.0.0/0", "::/0"]);
        let user = &Arc::from("ann");
        let ports = ClusterPorts::new(vec![2379]);
        // `127.1` needs the resolver, like a host name.
        ports.update(vec![
            ("203.0.113.7".into(), 8500),
            ("127.0.0.1".into(), 8600),
            ("127.1".into(), 2181),
        ]);
        let is_probed = async |host: &str, port: u16| match policy.find_for(host, None, user).await
        {
            Ok(targets) => ports.check(&targets, port, user).await.is_ok(),
            Err(_) => false,
        };
        for host in ["127.0.0.1", "127.0.0.2", "::1", "::ffff:127.0.0.1", "localhost", "2130706433"]
        {
            for port in [2379, 8600, 2181] {
                assert!(!is_probed(host, port).await, "{host} {port}");
            }
            assert!(is_probed(host, 8500).await, "{host}: only another machine uses this port");
        }
        for host in ["203.0.113.7", "::ffff:203.0.113.7", "0xcb.0.113.7"] {
            assert!(!is_probed(host, 8500).await && is_probed(host, 2379).await, "{host}");
        }
        assert!(!is_probed("0.0.0.0", 2379).await && is_probed("203.0.113.8", 8500).await);
    }
}
