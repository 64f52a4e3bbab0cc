//! Only Linux has namespaces, so other systems can only run a check without isolation.

use std::net::SocketAddrV4;
use std::path::PathBuf;

use anyhow::{Result, bail};

pub(crate) enum Network {}

#[expect(dead_code, reason = "no connection is blocked here")]
pub(crate) enum Blocked {
    Connection(SocketAddrV4),
    Lookup(String),
}

pub(crate) fn unix_sockets() -> Vec<PathBuf> {
    Vec::new()
}

pub(crate) fn enter() -> Result<()> {
    bail!("only Linux has namespaces")
}

pub(crate) fn prepare(_hidden_sockets: &[PathBuf]) -> Result<Network> {
    bail!("only Linux has namespaces")
}

impl Network {
    pub(crate) fn watch(self, _report: impl Fn(Blocked) + Clone + Send + 'static) {
        match self {}
    }
}
