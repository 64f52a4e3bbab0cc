//! Expands Consul's address templates, such as `{{ GetInterfaceIP "eth0" }}`.
//!
//! They are Go templates with the functions of go-sockaddr. This evaluates one pipeline of the
//! common functions between each pair of braces. Anything else is an error, and so is an empty
//! result, because a guess would register services with the wrong address.

use std::net::{IpAddr, Ipv4Addr};

use regex_lite::Regex;

/// One address of a network interface.
#[derive(Clone)]
struct Interface {
    name: String,
    ip: IpAddr,
    prefix_len: u8,
    is_up: bool,
    /// Whether the default route uses the address.
    is_default: bool,
}

/// This machine's address on its default route.
pub(super) fn default_address() -> Option<IpAddr> {
    // This network is reserved for documentation, so it has no route of its own.
    tenure_runtime::advertise::source_for(Ipv4Addr::new(192, 0, 2, 1).into()).ok()
}

/// The address that Consul gives a node by default.
pub(super) fn private_address() -> Option<IpAddr> {
    let private = || expand("{{ GetPrivateIP }}").ok()?.parse().ok();
    default_address().filter(|ip| is_private(*ip)).or_else(private).or_else(default_address)
}

pub(super) fn expand(text: &str) -> Result<String, String> {
    if !text.contains("{{") {
        return Ok(text.to_owned());
    }

    let all = if_addrs::get_if_addrs().map_err(|error| error.to_string())?;
    let default = default_address();
    let convert = |interface: if_addrs::Interface| {
        let prefix_len = match &interface.addr {
            if_addrs::IfAddr::V4(address) => address.prefixlen,
            if_addrs::IfAddr::V6(address) => address.prefixlen,
        };
        Interface {
            ip: interface.ip(),
            prefix_len,
            is_up: interface.is_oper_up(),
            is_default: Some(interface.ip()) == default,
            name: interface.name,
        }
    };
    expand_with(text, &all.into_iter().map(convert).collect::<Vec<_>>())
}

fn expand_with(text: &str, interfaces: &[Interface]) -> Result<String, String> {
    let Some((before, rest)) = text.split_once("{{") else { return Ok(text.to_owned()) };
    let (pipeline, after) = rest.split_once("}}").ok_or("the template has no end")?;
    let addresses = evaluate(pipeline.trim_matches('-'), interfaces.to_vec())?;
    if addresses.is_empty() {
        return Err("no address of this machine matches the template".to_owned());
    }
    Ok(format!("{before}{addresses}{}", expand_with(after, interfaces)?))
}

/// Evaluates a pipeline such as `GetAllInterfaces | limit 1 | attr "address"`. Its stages filter
/// and sort `all`, and the last one produces the text.
fn evaluate(pipeline: &str, mut all: Vec<Interface>) -> Result<String, String> {
    // A word is a quoted string, a `|`, or a bare name.
    let word = Regex::new(r#""(?:[^"\\]|\\.)*"|`[^`]*`|\||[^\s|]+"#).expect("the pattern is valid");
    let words: Vec<&str> = word.find_iter(pipeline).map(|word| word.as_str()).collect();

    let mut text = None;
    for stage in words.split(|word| *word == "|") {
        let unquote = |word: &&str| {
            serde_json::from_str(word).unwrap_or_else(|_| word.trim_matches('`').to_owned())
        };
        let call: Vec<String> = stage.iter().map(unquote).collect();
        let call: Vec<&str> = call.iter().map(String::as_str).collect();

        let unsupported = || {
            format!(
                "`{}` is not supported in a template: write the address itself",
                stage.join(" ")
            )
        };
        // No stage may follow the one that produced the text.
        if text.is_some() {
            return Err(unsupported());
        }
        apply(&call, &mut all).ok_or_else(unsupported)?;
        text = text_of(&call, &all);
    }
    text.ok_or_else(|| "the template must end with `attr \"address\"`".to_owned())
}

/// Filters and sorts the interfaces as one function of a template does. `call` is the function's
/// name followed by its arguments. Returns `None` if the call is not supported.
fn apply(call: &[&str], all: &mut Vec<Interface>) -> Option<()> {
    match *call {
        ["GetAllInterfaces"] | ["attr", "address"] | ["join", "address", _] => {}
        ["GetDefaultInterfaces"] => all.retain(|interface| interface.is_default),
        [
            "GetPrivateInterfaces"
            | "GetPrivateIP"
            | "GetPrivateIPs"
            | "GetPublicInterfaces"
            | "GetPublicIP"
            | "GetPublicIPs",
        ] => {
            let wants_private = call[0].contains("Private");
            all.retain(|&Interface { ip, .. }| {
                is_forwardable(ip) && is_private(ip) == wants_private
            });
            // Prefer the default interface, then those that are up, IPv4, and larger networks.
            all.sort_by_key(|&Interface { ip, prefix_len, is_default, is_up, .. }| {
                (!is_default, !is_up, ip.is_ipv6(), prefix_len)
            });
        }
        ["GetInterfaceIP" | "GetInterfaceIPs", name] => {
            apply(&["include", "name", name], all)?;
            all.sort_by_key(|&Interface { ip, prefix_len, .. }| {
                (!is_forwardable(ip), ip.is_ipv6(), prefix_len)
            });
        }
        [verb @ ("include" | "exclude"), selector, wanted] => {
            let matches = all
                .iter()
                .map(|interface| interface.matches(selector, wanted))
                .collect::<Option<Vec<_>>>()?;
            let mut matches = matches.into_iter();
            all.retain(|_| matches.next() == Some(verb == "include"));
        }
        ["sort", keys] => sort(all, keys)?,
        ["limit", count] => all.truncate(count.parse().ok()?),
        _ => return None,
    }
    Some(())
}

/// Sorts by comma-separated `keys`, in descending order for a key that starts with `-`. Returns
/// `None` if a key is not supported.
fn sort(all: &mut [Interface], keys: &str) -> Option<()> {
    // The sort is stable, so the key that is applied last takes precedence.
    for key in keys.rsplit(',').map(str::trim) {
        let compare: fn(&Interface, &Interface) -> std::cmp::Ordering =
            match key.trim_start_matches(['+', '-']) {
                "address" => |a, b| a.ip.cmp(&b.ip),
                "default" => |a, b| b.is_default.cmp(&a.is_default),
                "name" => |a, b| a.name.cmp(&b.name),
                "private" => |a, b| is_private(b.ip).cmp(&is_private(a.ip)),
                "size" => |a, b| a.prefix_len.cmp(&b.prefix_len),
                "type" => |a, b| a.ip.is_ipv6().cmp(&b.ip.is_ipv6()),
                _ => return None,
            };
        all.sort_by(|a, b| if key.starts_with('-') { compare(b, a) } else { compare(a, b) });
    }
    Some(())
}

/// The text that a function makes of the interfaces, or `None` if it only filters or sorts them.
fn text_of(call: &[&str], all: &[Interface]) -> Option<String> {
    let addresses: Vec<String> = all.iter().map(|interface| interface.ip.to_string()).collect();
    match *call {
        ["join", _, separator] => Some(addresses.join(separator)),
        [name, ..] if name.ends_with("IPs") => Some(addresses.join(" ")),
        [name, ..] if name.ends_with("IP") || name == "attr" => {
            Some(addresses.into_iter().next().unwrap_or_default())
        }
        _ => None,
    }
}

impl Interface {
    /// Whether an `include` or `exclude` selects this interface. `None` means that the selector or
    /// its value is not supported.
    fn matches(&self, selector: &str, wanted: &str) -> Option<bool> {
        let ip = self.ip;
        let matches = |one: &str| match (selector, &*one.trim().to_lowercase()) {
            ("network", network) => is_in(ip, network),
            ("type", "ip") => Some(true),
            ("type", "ipv4") => Some(ip.is_ipv4()),
            ("type", "ipv6") => Some(ip.is_ipv6()),
            ("rfc", "1918") => Some(matches!(ip, IpAddr::V4(ip) if ip.is_private())),
            ("flag" | "flags", "up") => Some(self.is_up),
            ("flag" | "flags", "loopback") => Some(ip.is_loopback()),
            ("flag" | "flags", "forwardable") => Some(is_forwardable(ip)),
            _ => None,
        };

        // Values are separated by `|`. All flags must match, but otherwise one value is enough.
        let each = || wanted.split('|').map(matches).collect::<Option<Vec<_>>>();
        Some(match selector {
            "name" => Regex::new(wanted).ok()?.is_match(&self.name),
            "address" => Regex::new(wanted).ok()?.is_match(&format!("{ip}/{}", self.prefix_len)),
            "flag" | "flags" => !each()?.contains(&false),
            _ => each()?.contains(&true),
        })
    }
}

fn is_in(ip: IpAddr, network: &str) -> Option<bool> {
    let (first, prefix_len) = network.split_once('/')?;
    let common = match (ip, first.parse().ok()?) {
        (IpAddr::V4(ip), IpAddr::V4(first)) => (ip.to_bits() ^ first.to_bits()).leading_zeros(),
        (IpAddr::V6(ip), IpAddr::V6(first)) => (ip.to_bits() ^ first.to_bits()).leading_zeros(),
        _ => return Some(false),
    };
    Some(common >= prefix_len.parse().ok()?)
}

fn is_in_any(ip: IpAddr, networks: &str) -> bool {
    networks.split(' ').any(|network| is_in(ip, network) == Some(true))
}

fn is_forwardable(ip: IpAddr) -> bool {
    !is_in_any(ip, "127.0.0.0/8 169.254.0.0/16 ::1/128 fe80::/10")
}

/// Whether the address cannot be reached from the internet (RFC 6890).
pub(super) fn is_private(ip: IpAddr) -> bool {
    !is_forwardable(ip)
        || is_in_any(
            ip,
            "10.0.0.0/8 100.64.0.0/10 172.16.0.0/12 192.168.0.0/16 198.18.0.0/15 fc00::/7",
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_templates_are_expanded_and_others_refused() {
        let all = [
            ("lo", "127.0.0.1"),
            ("docker0", "172.17.0.1"),
            ("eth0", "fd00::1"),
            ("eth0", "10.0.0.5"),
            ("eth1", "8.8.4.4"),
        ];
        let all = all.map(|(name, ip)| Interface {
            name: name.to_owned(),
            ip: ip.parse().unwrap(),
            prefix_len: 16,
            is_up: true,
            is_default: ip == "10.0.0.5",
        });
        for (template, expected) in [
            (r#"127.0.0.1 {{GetInterfaceIP "eth0"}}"#, Some("127.0.0.1 10.0.0.5")),
            ("{{ GetPrivateIP }} {{- GetPublicIP -}}", Some("10.0.0.5 8.8.4.4")),
            (
                r#"{{ GetPrivateInterfaces | include "network" "172.16.0.0/12" | attr "address" }}"#,
                Some("172.17.0.1"),
            ),
            (
                r#"{{ GetAllInterfaces | exclude "name" `lo|eth0` | sort "-name" | join "address" " " }}"#,
                Some("8.8.4.4 172.17.0.1"),
            ),
            (r#"{{ GetInterfaceIP "eth9" }}"#, None),
            (r#"{{ GetAllInterfaces | math "address" "+1" | attr "address" }}"#, None),
        ] {
            assert_eq!(expand_with(template, &all).ok().as_deref(), expected, "{template}");
        }
    }
}
