//! Commands that accept the flags and configuration files of etcd, ZooKeeper and Consul.

pub(crate) mod consul;
pub(crate) mod etcd;
pub(crate) mod zookeeper;
