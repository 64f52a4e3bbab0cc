//! Runs members, disks, networks and clocks of Tenure from one seed, and checks what clients saw.
//!
//! # What is here
//!
//! - `world` simulates a cluster of one to five members, their network and their clients, under
//!   every kind of fault. `disk` is the data directory of each member. `oracle` has the checks.
//! - `lists` applies random log entries to the state machine and to `model`, a naive second
//!   implementation.
//! - `record_store` hands records over to a store that fails, and compares every reply.
//! - `shop` runs an application for a year, with jobs, deployments and restores, and audits it.
//! - `fuzz` mutates bytes for every decoder. `malicious_peer` sends members messages that no
//!   correct member sends.
//!
//! A run is a function of its seed: a test runs some seeds twice and compares every byte.
//! A failure is printed with the seed, the commit and the command that reproduces it.
//!
//! ```text
//! cargo xtask sim member --seeds 10000        one member alone
//! cargo xtask sim cluster --seed 42 --trace   one cluster, with a line for each event
//! cargo xtask sim shop --seed 7 --trace       one year in the shop, with the story of each order
//! cargo xtask sim --help                      the other cases
//! ```
//!
//! A world with one member has stricter checks, because its state is the only copy: after a
//! restart, nothing acknowledged may be missing, and the state must be the same as before.
//!
//! # Limits
//!
//! A bug that no check covers goes unnoticed. `tests/it/bugs.rs` runs deliberate bugs, and each
//! must be found. Members have no clock, randomness or thread of their own (`tenure-replica`);
//! otherwise a seed would not determine the run.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod disk;
pub mod fuzz;
pub mod lists;
pub mod malicious_peer;
pub mod model;
pub mod oracle;
pub mod random;
pub mod record_store;
pub mod shop;
mod state;
pub mod trace;
pub mod world;
