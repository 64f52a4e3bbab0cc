//! Decides whether other machines can connect to an address, by its text alone: no names are
//! resolved.

use std::net::IpAddr;

/// The host of `host:port` or of a URL, without brackets.
fn host(address: &str) -> &str {
    let plain = address.split_once("://").map_or(address, |(_, plain)| plain);
    let plain = plain.split('/').next().unwrap_or(plain);
    let host = plain.rsplit_once(':').map_or(plain, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Whether the address has a host name that other machines can use, instead of an IP address.
pub(crate) fn is_name(address: &str) -> bool {
    host(address).parse::<IpAddr>().is_err() && !is_loopback(address)
}

/// Whether only processes on the same machine can reach this address.
pub fn is_loopback(address: &str) -> bool {
    let host = host(address);
    host.eq_ignore_ascii_case("localhost")
        || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
}

/// Whether the address can only be listened on, not connected to: `0.0.0.0`, `[::]`, or port 0.
pub fn is_unspecified(address: &str) -> bool {
    let port = address.trim_end_matches('/').rsplit_once(':').map(|(_, port)| port.parse::<u16>());
    port == Some(Ok(0))
        || host(address).parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unspecified_and_loopback_addresses_are_recognised() {
        for (address, loopback, nowhere) in [
            ("127.0.0.1:2380", true, false),
            ("127.1.2.3:1", true, false),
            ("http://[::1]:2379/", true, false),
            ("[::ffff:127.0.0.1]:1", true, false),
            ("LocalHost:2380", true, false),
            ("0.0.0.0:2380", false, true),
            ("http://0.0.0.0:2379", false, true),
            ("[::]:2380", false, true),
            ("10.0.0.1:0", false, true),
            ("db-1:0", false, true),
            ("10.0.0.1:10", false, false),
            ("db-1:2380", false, false),
            ("[fe80::1]:2380", false, false),
        ] {
            assert_eq!(
                (is_loopback(address), is_unspecified(address)),
                (loopback, nowhere),
                "{address}"
            );
        }
    }
}
