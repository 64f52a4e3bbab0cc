//! Checks of what clients saw and of the members' states.
//!
//! Each check covers one promise, and knows nothing about how members keep it. It has its own
//! record of requests and answers. A failure is one sentence; it ends the run, and its seed is
//! reported.

pub mod configs;
pub mod consul;
pub mod grants;
pub mod leader_tasks;
pub mod ledger;
pub mod linear;
pub mod lock_states;
pub mod primitives;
pub mod requests;
pub mod retention;
pub mod state;
pub mod tree;

use std::collections::BTreeMap;

/// Adds a fact to others that have an order. Returns whether it fits: it is between its
/// neighbours, and an earlier report of the same fact was equal.
fn add_in_order<T: PartialEq>(
    observations: &mut BTreeMap<u64, T>,
    at: u64,
    observation: T,
    precedes: impl Fn(&T, &T) -> bool,
) -> bool {
    let before = observations.range(..at).next_back().is_none_or(|(_, earlier)| precedes(earlier, &observation));
    let after = observations.range(at + 1..).next().is_none_or(|(_, later)| precedes(&observation, later));
    let same = observations.get(&at).is_none_or(|known| *known == observation);
    observations.insert(at, observation);
    before && after && same
}
