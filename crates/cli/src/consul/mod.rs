//! Commands for people who come from Consul: `tenure agent`, `tenure migrate from-consul`, and this
//! program under the name `consul`.

pub(crate) mod agent;
mod members;
pub(crate) mod migrate;
pub(crate) mod stand_in;
