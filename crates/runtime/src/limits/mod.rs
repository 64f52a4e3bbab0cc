//! Limits that keep one caller from exhausting the member's memory or threads.

pub(crate) mod fair_queue;
pub mod memory_budget;
pub mod offload;
pub(crate) mod probe_slots;
pub mod probe_targets;
pub(crate) mod rates;
pub mod recv_backlog;
pub mod request_budget;
pub mod send_backlog;
pub mod shared;
pub mod single_flight;
pub mod watch_slots;

use std::net::{IpAddr, Ipv6Addr};

/// The network that one ISP customer controls: a single IPv4 address, or an IPv6 /64.
pub(crate) fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address => address,
    }
}
