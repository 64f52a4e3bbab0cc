//! Commands for people who come from Consul: `tenure agent`, `tenure migrate from-consul`, and this
//! program under the name `consul`.

pub(crate) mod agent;
pub(crate) mod drop_in;
mod members;
pub(crate) mod migrate;
