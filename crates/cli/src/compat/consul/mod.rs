//! Commands for Consul users: `tenure agent`, `tenure migrate from-consul`, and the behaviour of
//! this binary when it is invoked as `consul`.

pub(crate) mod agent;
mod control;
pub(crate) mod drop_in;
mod hcl;
pub(crate) mod migrate;
mod settings;
mod templates;
