#![allow(clippy::unwrap_used)]

#[cfg(debug_assertions)]
mod bugs;
mod equal;
mod shop;

#[test]
fn a_malicious_peer_stops_no_member_and_loses_no_acknowledged_write() {
    for seed in 0..45 {
        let result = tenure_sim::malicious_peer::run(seed, false);
        assert!(result.is_ok(), "seed {seed}: {}", result.unwrap_err());
    }
}
