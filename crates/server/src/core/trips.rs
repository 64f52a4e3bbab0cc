//! Measures how long a heartbeat takes to another member and back. Only a leader sends heartbeats.
//!
//! Answers have no number, but they arrive in the order of the heartbeats. So only the first
//! heartbeat after a time without open ones is measured: the next reply belongs to it. If a
//! heartbeat is lost, the time until the next reply is counted once by mistake.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use tenure_machine::MemberId;
use tenure_replica::{Beat, beat_in};

use crate::lock;
use crate::metrics::{DurationHistogram, HistogramFigures};

/// The same as in etcd: each bound is twice the previous one.
const BOUNDS: &[f64] = &[
    0.0001, 0.0002, 0.0004, 0.0008, 0.0016, 0.0032, 0.0064, 0.0128, 0.0256, 0.0512, 0.1024, 0.2048, 0.4096, 0.8192,
    1.6384, 3.2768,
];
/// A heartbeat without a reply after this time counts as lost.
const LOST_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct Trips(Mutex<BTreeMap<MemberId, Trip>>);

#[derive(Debug)]
struct Trip {
    /// Heartbeats without a reply yet, and when the first of them was sent.
    open: u32,
    since: Instant,
    is_measured: bool,
    times: DurationHistogram,
}

impl Trips {
    pub(crate) fn sends(&self, to: MemberId, message: &[u8]) {
        if beat_in(message) != Some(Beat::Asks) {
            return;
        }
        let mut trips = lock(&self.0);
        let times = || DurationHistogram::new(BOUNDS);
        let trip = trips.entry(to).or_insert_with(|| Trip {
            open: 0,
            since: Instant::now(),
            is_measured: false,
            times: times(),
        });
        if trip.open == 0 || trip.since.elapsed() > LOST_AFTER {
            (trip.open, trip.since, trip.is_measured) = (0, Instant::now(), false);
        }
        trip.open += 1;
    }

    pub(crate) fn receives(&self, from: MemberId, message: &[u8]) {
        if beat_in(message) != Some(Beat::Answers) {
            return;
        }
        let mut trips = lock(&self.0);
        let Some(trip) = trips.get_mut(&from).filter(|trip| trip.open > 0) else { return };
        trip.open -= 1;
        if !trip.is_measured {
            trip.is_measured = true;
            trip.times.record(trip.since.elapsed());
        }
    }

    /// The times of each member that has ever answered.
    pub(crate) fn figures(&self) -> Vec<(MemberId, HistogramFigures)> {
        let trips = lock(&self.0);
        let all = trips.iter().map(|(member, trip)| (*member, trip.times.figures()));
        all.filter(|(_, times)| times.counts.iter().any(|count| *count > 0)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ASKS: &[u8] = &[1, 8, 8];
    const ANSWERS: &[u8] = &[1, 8, 9];

    fn count(trips: &Trips) -> u64 {
        trips.figures().iter().flat_map(|(_, times)| &times.counts).sum()
    }

    #[test]
    fn the_first_answer_is_of_the_first_heartbeat() {
        let (trips, other) = (Trips::default(), MemberId(2));
        trips.receives(other, ANSWERS);
        assert_eq!(count(&trips), 0);
        for _ in 0..2 {
            trips.sends(other, ASKS);
        }
        trips.sends(other, &[1, 8, 3]);
        for _ in 0..3 {
            trips.receives(other, ANSWERS);
        }
        assert_eq!(count(&trips), 1);
        trips.sends(other, ASKS);
        trips.receives(other, ANSWERS);
        assert_eq!(count(&trips), 2);
    }
}
