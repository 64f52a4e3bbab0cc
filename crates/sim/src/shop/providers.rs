//! The systems that the shop calls, and their records of what they have done.
//!
//! | Provider | Recognises a repeat | Can look an effect up |
//! |---|---|---|
//! | cards | for 24 hours | no |
//! | partner, which ships and pays out | no | yes |
//! | mail | no | no |

use std::collections::BTreeMap;

use super::orders::OrderId;
use super::{DAY, MINUTE};

/// How long a provider can work on a request.
pub(super) const LATE_MAX: u64 = 2 * MINUTE;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Provider {
    Cards,
    Partner,
    Mail,
}

/// What must happen at most once for an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    Charge,
    /// With the number of its credit note.
    Refund(u8),
    Shipment,
    Payout,
    Text,
    Receipt,
    Reminder,
}

impl Effect {
    pub(super) fn provider(self) -> Provider {
        match self {
            Self::Charge | Self::Refund(_) => Provider::Cards,
            Self::Shipment | Self::Payout => Provider::Partner,
            Self::Text | Self::Receipt | Self::Reminder => Provider::Mail,
        }
    }
}

/// How a provider fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    RefusesConnections,
    TimesOutBeforeActing,
    TimesOutAfterActing,
    ActsLate(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Response {
    Done,
    Declined,
    ConnectionRefused,
    /// A timeout, or the 409 for a repeat of a request that is still running.
    Unclear,
}

pub(super) struct Request<'a> {
    pub(super) order: OrderId,
    pub(super) effect: Effect,
    pub(super) key: &'a str,
    pub(super) is_declined: bool,
    /// When the caller has received its job or its request.
    pub(super) began: u64,
}

#[derive(Clone, Copy)]
pub(super) struct Record {
    pub(super) at: u64,
    pub(super) began: u64,
}

#[derive(Default)]
pub(super) struct Providers {
    pub(super) records: BTreeMap<(OrderId, Effect), Vec<Record>>,
    /// When the last effect under each key has happened, or will.
    keys: BTreeMap<String, u64>,
    /// Each lasts until a time.
    incidents: BTreeMap<Provider, (Failure, u64)>,
}

impl Providers {
    pub(super) fn start_incident(&mut self, provider: Provider, failure: Failure, until: u64) {
        self.incidents.insert(provider, (failure, until));
    }

    pub(super) fn failure(&self, provider: Provider, now: u64) -> Option<Failure> {
        let (failure, until) = self.incidents.get(&provider)?;
        (now <= *until).then_some(*failure)
    }

    pub(super) fn handle(&mut self, now: u64, request: &Request<'_>) -> Response {
        let failure = self.failure(request.effect.provider(), now);
        let at = match failure {
            Some(Failure::RefusesConnections) => return Response::ConnectionRefused,
            Some(Failure::TimesOutBeforeActing) => return Response::Unclear,
            Some(Failure::ActsLate(delay)) => now + delay,
            Some(Failure::TimesOutAfterActing) | None => now,
        };

        let has_keys = request.effect.provider() == Provider::Cards;
        let first = self.keys.get(request.key).copied().filter(|at| has_keys && now < at + DAY);
        if first.is_none() && !request.is_declined {
            self.keys.insert(request.key.to_owned(), at);
            let record = Record { at, began: request.began };
            self.records.entry((request.order, request.effect)).or_default().push(record);
        }

        if failure.is_some() || first.is_some_and(|at| at > now) {
            Response::Unclear
        } else if request.is_declined {
            Response::Declined
        } else {
            Response::Done
        }
    }

    /// Whether the partner has an effect under this key. `None` while it fails.
    pub(super) fn look_up(&self, now: u64, key: &str) -> Option<bool> {
        let is_found = self.keys.get(key).is_some_and(|at| *at <= now);
        self.failure(Provider::Partner, now).is_none().then_some(is_found)
    }

    pub(super) fn has_key(&self, key: &str) -> bool {
        self.keys.contains_key(key)
    }

    /// What a person finds in the provider's dashboard or log.
    pub(super) fn has_done(&self, order: OrderId, effect: Effect) -> bool {
        self.records.contains_key(&(order, effect))
    }
}
