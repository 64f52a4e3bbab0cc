//! The rules of the primitives, one module for each.
//!
//! [`calls`] explains how a message travels from its caller to its rule and back. The list of all
//! calls is in `entry/calls.rs`.

pub(crate) mod access;
pub(crate) mod archive;
pub(crate) mod backups;
pub(crate) mod budget;
pub(crate) mod calls;
pub(crate) mod conditions;
pub(crate) mod configs;
pub(crate) mod consul;
pub(crate) mod counters;
pub(crate) mod crashes;
mod freeze;
pub(crate) mod idempotency;
pub(crate) mod keys;
pub(crate) mod lifecycle;
pub(crate) mod locks;
pub(crate) mod lost_period;
mod lost_sales;
mod marks;
pub(crate) mod memory_limit;
pub(crate) mod memory_use;
pub(crate) mod missed_ticks;
mod overdue;
pub(crate) mod pages;
pub(crate) mod queues;
pub(crate) mod quota;
pub(crate) mod reads;
mod reasons;
pub(crate) mod record_list;
pub(crate) mod recovery;
pub(crate) mod registry;
pub(crate) mod reservations;
pub(crate) mod rollbacks;
pub(crate) mod sales;
pub(crate) mod schedules;
mod search;
pub(crate) mod sessions;
pub(crate) mod store;
pub(crate) mod work_keys;
pub(crate) mod znode_admin;
pub(crate) mod zookeeper;
