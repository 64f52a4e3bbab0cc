//! Computes how long a client may rely on a session.
//!
//! - The deadline is `sent + ttl * 99 % - margin`. `sent` is the moment when the client sent the
//!   *first* attempt of its last successful renewal. The server starts to count later, so it never
//!   ends the session before the deadline.
//! - A lost lease stays lost, even if a response arrives afterwards.
//! - Callers pass the time with each call. So a process that was frozen notices at its next call
//!   that the deadline has passed, even if no timer has run.
//!
//! Between a check of the state and the effect that follows, any amount of time may pass. Only a
//! check of the token at the resource closes that gap.

use std::fmt;
use std::time::Duration;

use crate::transport::clock::BootTime;
pub use crate::transport::error::LostReason;

/// Whether the holder may continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseState {
    /// The lease was renewed recently.
    Safe,
    /// No renewal has succeeded for half of the TTL, so at least one attempt was lost. The holder
    /// should start no new work on other systems.
    AtRisk,
    /// The deadline has passed, or the server has ended the session. Write nothing more.
    Lost,
}

impl fmt::Display for LeaseState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Safe => "safe",
            Self::AtRisk => "at risk",
            Self::Lost => "lost",
        })
    }
}

/// The timing of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTiming {
    ttl: Duration,
    margin: Duration,
}

/// The minimum safety margin before a lease expires, so that a short TTL still leaves time to stop.
const MARGIN_MIN: Duration = Duration::from_millis(200);
/// The maximum drift between the client's and the server's clock: one part in `DRIFT`.
const DRIFT: u32 = 100;

impl LeaseTiming {
    /// The default timing for the TTL that the server has granted.
    #[must_use]
    pub fn of(ttl: Duration) -> Self {
        Self { ttl, margin: (ttl / 10).max(MARGIN_MIN) }
    }

    /// Sets the safety margin before expiry, at most half of the TTL. Use it for work that needs
    /// longer to stop.
    #[must_use]
    pub fn with_margin(self, margin: Duration) -> Self {
        Self { margin: margin.min(self.ttl / 2), ..self }
    }

    /// The TTL that the server has granted.
    #[must_use]
    pub const fn ttl(&self) -> Duration {
        self.ttl
    }

    /// How long the holder may continue after it has sent a successful renewal.
    #[must_use]
    pub fn usable(&self) -> Duration {
        (self.ttl - self.ttl / DRIFT).saturating_sub(self.margin)
    }

    /// How long without a successful renewal until the lease counts as at risk, because at least
    /// one attempt was lost.
    #[must_use]
    pub fn at_risk_after(&self) -> Duration {
        self.ttl / 2
    }

    /// The time between renewals. `jitter` (0 to 255) makes it up to 10 % shorter, so that many
    /// clients spread out.
    #[must_use]
    pub fn renew_every(&self, jitter: u8) -> Duration {
        let third = self.ttl / 3;
        third - third / 10 * u32::from(jitter) / 255
    }

    /// The timeout for one renewal attempt. Three attempts fit before the deadline.
    #[must_use]
    pub fn try_timeout(&self) -> Duration {
        self.ttl / 6
    }
}

/// A lease, from the point of view of its holder.
#[derive(Clone, Debug)]
pub struct Lease {
    timing: LeaseTiming,
    /// When the first attempt of the last successful renewal was sent.
    sent: BootTime,
    lost: Option<LostReason>,
}

impl Lease {
    /// Creates a lease that the server has granted. `first_sent` is when the request was first
    /// sent, not when it was last retried: a retry may get the remembered response, whose TTL has
    /// been running since the first attempt.
    #[must_use]
    pub fn granted(timing: LeaseTiming, first_sent: BootTime) -> Self {
        Self { timing, sent: first_sent, lost: None }
    }

    /// After this moment, the holder must stop.
    #[must_use]
    pub fn deadline(&self) -> BootTime {
        self.sent.plus(self.timing.usable())
    }

    /// The timing of the lease.
    #[must_use]
    pub const fn timing(&self) -> LeaseTiming {
        self.timing
    }

    /// When the first attempt of the last successful renewal was sent.
    #[must_use]
    pub const fn renewed_at(&self) -> BootTime {
        self.sent
    }

    /// Returns the state at `now`. Once the lease is lost, it stays lost.
    pub fn state(&mut self, now: BootTime) -> LeaseState {
        if self.lost.is_none() && now >= self.deadline() {
            self.lost = Some(LostReason::DeadlinePassed { after: now.since(self.sent) });
        }
        if self.lost.is_some() {
            LeaseState::Lost
        } else if now >= self.sent.plus(self.timing.at_risk_after()) {
            LeaseState::AtRisk
        } else {
            LeaseState::Safe
        }
    }

    /// Checks that the lease is valid at `now`.
    ///
    /// # Errors
    /// Why it was lost.
    pub fn check(&mut self, now: BootTime) -> Result<(), LostReason> {
        self.state(now);
        self.lost.clone().map_or(Ok(()), Err)
    }

    /// Processes the response to a renewal that was first sent at `first_sent`. A response after
    /// the deadline has no effect.
    pub fn renewed(&mut self, first_sent: BootTime, ttl: Duration, now: BootTime) -> LeaseState {
        if self.state(now) == LeaseState::Lost || first_sent < self.sent {
            return self.state(now);
        }
        // The server may change the TTL. A margin that was set by the user stays.
        if ttl != self.timing.ttl {
            let margin = self.timing.margin;
            self.timing = LeaseTiming::of(ttl);
            self.timing.margin = self.timing.margin.max(margin.min(ttl / 2));
        }
        self.sent = first_sent;
        self.state(now)
    }

    /// Marks the lease as lost for a reason other than its deadline.
    pub fn end(&mut self, reason: LostReason) {
        self.lost.get_or_insert(reason);
    }

    /// Why the lease was lost.
    #[must_use]
    pub const fn lost(&self) -> Option<&LostReason> {
        self.lost.as_ref()
    }

    /// When the state changes next because of time. `None` if the lease is lost.
    #[must_use]
    pub fn next_change(&self, now: BootTime) -> Option<BootTime> {
        if self.lost.is_some() {
            return None;
        }
        let risk = self.sent.plus(self.timing.at_risk_after());
        Some(if now < risk { risk.min(self.deadline()) } else { self.deadline() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(ms: u64) -> BootTime {
        BootTime::from_boot(Duration::from_millis(ms))
    }

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn lease(ttl_ms: u64, sent_ms: u64) -> Lease {
        Lease::granted(LeaseTiming::of(ms(ttl_ms)), at(sent_ms))
    }

    #[test]
    fn the_deadline_is_send_time_plus_ttl_minus_drift_and_margin() {
        // With a 15 s TTL, 1 % drift is 150 ms, and the safety margin is a tenth of the TTL.
        assert_eq!(lease(15_000, 1_000).deadline(), at(1_000 + 15_000 - 150 - 1_500));
        // With a 1 s TTL, the minimum safety margin applies.
        assert_eq!(lease(1_000, 0).deadline(), at(1_000 - 10 - 200));
    }

    #[test]
    fn a_replayed_create_does_not_extend_the_deadline() {
        // The first attempt at 0 s got no response. The second one at 3 s got the remembered
        // response, but the TTL has been running since 0 s.
        let lease = lease(15_000, 0);
        assert_eq!(lease.deadline(), at(13_350));
    }

    #[test]
    fn three_tries_fit_before_the_deadline() {
        let timing = LeaseTiming::of(ms(15_000));
        let slowest = timing.renew_every(0) + timing.try_timeout() * 3;
        assert!(slowest < timing.usable(), "{slowest:?} of {:?}", timing.usable());
        assert!(timing.renew_every(255) >= ms(4_500) && timing.renew_every(0) == ms(5_000));
    }

    #[test]
    fn a_response_after_the_deadline_renews_nothing() {
        let mut lease = lease(1_000, 0);
        assert_eq!(lease.renewed(at(700), ms(1_000), at(800)), LeaseState::Lost);
        assert_eq!(lease.renewed(at(801), ms(1_000), at(802)), LeaseState::Lost);
        assert_eq!(lease.deadline(), at(790));
    }

    #[test]
    fn a_late_response_to_an_older_renewal_is_ignored() {
        let mut lease = lease(15_000, 0);
        lease.renewed(at(5_000), ms(15_000), at(5_010));
        lease.renewed(at(4_000), ms(15_000), at(5_020));
        assert_eq!(lease.renewed_at(), at(5_000));
    }

    #[test]
    fn the_first_reason_for_a_loss_is_kept() {
        let mut lease = lease(1_000, 0);
        assert_eq!((lease.state(at(789)), lease.lost()), (LeaseState::AtRisk, None));
        assert_eq!(lease.state(at(790)), LeaseState::Lost);
        assert_eq!(lease.state(at(791)), LeaseState::Lost);
        lease.end(LostReason::EndedByServer);
        assert_eq!(lease.lost(), Some(&LostReason::DeadlinePassed { after: ms(790) }));
    }

    #[test]
    fn a_frozen_process_notices_the_loss_at_its_next_check() {
        let mut lease = lease(15_000, 0);
        assert_eq!(lease.state(at(7_000)), LeaseState::Safe);
        // SIGSTOP for an hour: no timer ran, but the first call detects the loss.
        assert_eq!(lease.state(at(3_600_000)), LeaseState::Lost);
        assert_eq!(lease.next_change(at(3_600_000)), None);
    }

    #[test]
    fn a_lease_at_risk_can_recover_but_a_lost_one_cannot() {
        let mut lease = lease(10_000, 0);
        assert_eq!(lease.state(at(4_999)), LeaseState::Safe);
        assert_eq!(lease.next_change(at(4_999)), Some(at(5_000)));
        assert_eq!(lease.state(at(5_000)), LeaseState::AtRisk);
        assert_eq!(lease.next_change(at(5_000)), Some(at(8_900)));
        assert_eq!(lease.renewed(at(5_000), ms(10_000), at(5_001)), LeaseState::Safe);
        assert_eq!(lease.state(at(13_900)), LeaseState::Lost);
    }

    #[test]
    fn a_custom_margin_survives_a_ttl_change() {
        let mut lease = Lease::granted(LeaseTiming::of(ms(10_000)).with_margin(ms(3_000)), at(0));
        assert_eq!(lease.deadline(), at(6_900));
        lease.renewed(at(1_000), ms(20_000), at(1_001));
        assert_eq!(lease.deadline(), at(1_000 + 20_000 - 200 - 3_000));
    }
}
