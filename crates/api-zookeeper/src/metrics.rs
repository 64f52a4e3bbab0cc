//! The counters of the ZooKeeper API, for `/metrics`, `tenure status` and the four-letter words.

use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;

use tenure_runtime::context::{ApiMetrics, ApiStatus};
use tenure_runtime::driver::handle::MemberStats;
use tenure_runtime::metrics::{Counter, Exposition};

/// Counters for the ZooKeeper client port.
#[derive(Debug)]
pub(crate) struct ZooKeeperMetrics {
    address: SocketAddr,
    /// Connections with a session.
    pub(crate) connections: Counter,
    /// Connections that were closed because their source address exceeded the per-address limit.
    pub(crate) refused_connections: Counter,
    pub(crate) received: Counter,
    /// Responses and watch events sent.
    pub(crate) sent: Counter,
    /// The sum of all request latencies in microseconds.
    pub(crate) latency: Counter,
    /// The longest request latency in microseconds.
    pub(crate) latency_max: AtomicU64,
}

impl ZooKeeperMetrics {
    pub(crate) fn new(address: SocketAddr) -> Self {
        Self {
            address,
            connections: Counter::default(),
            refused_connections: Counter::default(),
            received: Counter::default(),
            sent: Counter::default(),
            latency: Counter::default(),
            latency_max: AtomicU64::new(0),
        }
    }
}

impl ApiMetrics for ZooKeeperMetrics {
    fn write(&self, out: &mut Exposition, stats: &MemberStats) {
        let help = "ZooKeeper clients with a session on this member.";
        out.gauge("tenure_zookeeper_connections", help, &[], self.connections.get() as f64);
        let help = "Connections that were refused because their address has too many.";
        out.counter(
            "tenure_zookeeper_connections_refused_total",
            help,
            &[],
            self.refused_connections.get() as f64,
        );
        out.gauge("tenure_zookeeper_znodes", "Znodes in the tree.", &[], stats.znodes as f64);
        out.gauge(
            "tenure_zookeeper_watches",
            "Znode watches on this member.",
            &[],
            stats.znode_watches as f64,
        );
        out.counter(
            "tenure_zookeeper_requests_total",
            "Requests, including pings.",
            &[],
            self.received.get() as f64,
        );
        let help = "Total time from requests to their responses.";
        out.counter(
            "tenure_zookeeper_request_seconds_total",
            help,
            &[],
            self.latency.get() as f64 / 1e6,
        );
    }

    fn report(&self, status: &mut ApiStatus) {
        status.zookeeper_address = Some(self.address);
        status.zookeeper_connections = self.connections.get();
    }
}
