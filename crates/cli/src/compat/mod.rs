//! Commands that accept the flags and configuration files of etcd, ZooKeeper and Consul.

pub(crate) mod consul;
pub(crate) mod etcd;
pub(crate) mod zookeeper;

/// Whether the name of an unknown setting suggests that it restricts access. etcd and ZooKeeper
/// ignore unknown keys, and real files have many, so only these are refused.
fn may_restrict_access(name: &str) -> bool {
    const WORDS: &str = "acl allow auth ca-file cert cipher crl deny enforce kerberos sasl secur ssl tls whitelist";
    let name = name.to_lowercase();
    WORDS.split(' ').any(|word| name.contains(word))
}
