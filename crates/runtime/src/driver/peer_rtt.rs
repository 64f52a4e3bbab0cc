//! Measures the round-trip time of heartbeats to each peer. Only a leader sends heartbeats.
//!
//! Heartbeat responses have no sequence number, but they arrive in the order of the heartbeats. So
//! a heartbeat is measured only if no other was in flight when it was sent: the next response
//! belongs to it. A lost heartbeat causes one wrong sample, which lasts until the next response.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use tenure_machine::MemberId;
use tenure_replica::{HeartbeatKind, heartbeat_kind};

use crate::lock;
use crate::metrics::{DurationHistogram, HistogramSnapshot};

/// The same histogram buckets as in etcd: each bound is twice the previous one.
const BOUNDS: &[f64] = &[
    0.0001, 0.0002, 0.0004, 0.0008, 0.0016, 0.0032, 0.0064, 0.0128, 0.0256, 0.0512, 0.1024, 0.2048,
    0.4096, 0.8192, 1.6384, 3.2768,
];
/// A heartbeat without a reply after this time counts as lost.
const LOST_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub struct PeerRtt(Mutex<BTreeMap<MemberId, PeerHeartbeats>>);

#[derive(Debug)]
struct PeerHeartbeats {
    /// The number of unanswered heartbeats, and when the first of them was sent.
    in_flight: u32,
    since: Instant,
    is_measured: bool,
    times: DurationHistogram,
}

impl PeerRtt {
    pub(crate) fn on_send(&self, to: MemberId, message: &[u8]) {
        if heartbeat_kind(message) != Some(HeartbeatKind::Request) {
            return;
        }
        let mut peers = lock(&self.0);
        let times = || DurationHistogram::new(BOUNDS);
        let peer = peers.entry(to).or_insert_with(|| PeerHeartbeats {
            in_flight: 0,
            since: Instant::now(),
            is_measured: false,
            times: times(),
        });
        if peer.in_flight == 0 || peer.since.elapsed() > LOST_AFTER {
            peer.in_flight = 0;
            peer.since = Instant::now();
            peer.is_measured = false;
        }
        peer.in_flight += 1;
    }

    pub(crate) fn on_receive(&self, from: MemberId, message: &[u8]) {
        if heartbeat_kind(message) != Some(HeartbeatKind::Response) {
            return;
        }
        let mut peers = lock(&self.0);
        let Some(peer) = peers.get_mut(&from).filter(|peer| peer.in_flight > 0) else { return };
        peer.in_flight -= 1;
        if !peer.is_measured {
            peer.is_measured = true;
            peer.times.record(peer.since.elapsed());
        }
    }

    /// The round-trip histogram of each peer that has ever responded.
    pub fn histograms(&self) -> Vec<(MemberId, HistogramSnapshot)> {
        let peers = lock(&self.0);
        let all = peers.iter().map(|(member, peer)| (*member, peer.times.snapshot()));
        all.filter(|(_, times)| times.counts.iter().any(|count| *count > 0)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEARTBEAT: &[u8] = &[1, 8, 8];
    const RESPONSE: &[u8] = &[1, 8, 9];

    fn count(peers: &PeerRtt) -> u64 {
        peers.histograms().iter().flat_map(|(_, times)| &times.counts).sum()
    }

    #[test]
    fn the_first_response_belongs_to_the_first_heartbeat() {
        let peers = PeerRtt::default();
        let other = MemberId(2);
        peers.on_receive(other, RESPONSE);
        assert_eq!(count(&peers), 0);
        for _ in 0..2 {
            peers.on_send(other, HEARTBEAT);
        }
        peers.on_send(other, &[1, 8, 3]);
        for _ in 0..3 {
            peers.on_receive(other, RESPONSE);
        }
        assert_eq!(count(&peers), 1);
        peers.on_send(other, HEARTBEAT);
        peers.on_receive(other, RESPONSE);
        assert_eq!(count(&peers), 2);
    }
}
