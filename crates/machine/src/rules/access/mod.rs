//! Access control: users, roles that grant them permissions, and the check of each transaction.
//!
//! A transaction is checked when the log is applied. The result depends only on the transaction and
//! the state before it, so all members and all retries agree, and a revocation takes effect with
//! its commit. The check covers the whole transaction before any part of it runs: requirements,
//! compares and both lists of operations, nested ones too.
//!
//! The APIs identify the caller, and the transaction carries the name; members trust each other in
//! this. The transaction also carries the proof of the login, which is checked here too. So a login
//! that has ended can change nothing, even through a member that does not know yet that it has
//! ended.
//!
//! A repeated request gets its first reply even if the caller has since lost the permission,
//! because that reply reports what has already happened. A denial is not remembered.
//!
//! Users and roles are those of etcd, and so are the rules for keys and leases.
//!
//! - `checks`: the check, and what each part of a transaction needs
//! - `nodes`: what a caller may see of the nodes in Consul's catalog, and change with them
//! - `multi_object`: the permissions for calls that refer to several objects
//! - `users`: the calls that change users and roles
//! - `permissions`: converts permissions to and from API messages
//! - `namespaces`: the calls that change namespaces

pub(crate) mod checks;
mod multi_object;
pub(crate) mod namespaces;
mod nodes;
mod permissions;
mod users;
