//! Moves data from etcd and ZooKeeper into a new Tenure cluster.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod import;
pub mod zookeeper;
