//! Checks of what clients saw and of the members' states.
//!
//! Each check (an oracle) covers one guarantee, independently of how members implement it. It keeps
//! its own record of requests and replies. A failure is one sentence; it ends the run, and its seed
//! is reported.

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

/// Inserts an observation into an ordered map. Returns whether it is consistent: it is in order
/// with its neighbours, and equals any earlier observation at the same key.
fn add_in_order<T: PartialEq>(
    observations: &mut BTreeMap<u64, T>,
    at: u64,
    observation: T,
    precedes: impl Fn(&T, &T) -> bool,
) -> bool {
    let before = observations
        .range(..at)
        .next_back()
        .is_none_or(|(_, earlier)| precedes(earlier, &observation));
    let after =
        observations.range(at + 1..).next().is_none_or(|(_, later)| precedes(&observation, later));
    let same = observations.get(&at).is_none_or(|known| *known == observation);
    observations.insert(at, observation);
    before && after && same
}
