//! The shop's own database, and what the scenario has done to each order.

use std::cell::RefMut;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use tenure_machine::v1;

use super::Shop;
use super::events::Event;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OrderId(usize);

impl fmt::Display for OrderId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "order-{}", self.0)
    }
}

impl OrderId {
    /// The order that a key or a payload names, as `order-7` and `order-7 receipt` do.
    pub(super) fn named_in(text: &str) -> Option<Self> {
        text.strip_prefix("order-")?.split(' ').next()?.parse().ok().map(Self)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Product {
    /// A cart that an endpoint checks out.
    #[default]
    Ticket,
    /// A job with steps, waits and a cleanup.
    Parcel,
    /// One `once` in an endpoint.
    TopUp,
    /// A tick of the schedule.
    Payout,
}

/// A request that the shop finishes by itself if its customer gives up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TicketRequest {
    CheckOut,
    /// One seat, under the credit note with this number.
    Refund(u8),
}

#[derive(Default)]
pub(super) struct Order {
    pub(super) product: Product,
    pub(super) quantity: u64,
    pub(super) group: String,
    /// From the customer's first request until the program has finished with the order.
    pub(super) is_open: bool,
    /// The requests that have begun and not ended, each with its time.
    pub(super) unfinished: BTreeMap<TicketRequest, u64>,
    pub(super) reminder_expiry: Option<u64>,

    pub(super) has_bad_card: bool,
    pub(super) has_bad_address: bool,
    /// The customer was asked for an identity, and it has not arrived at once.
    pub(super) is_unverified: bool,
    pub(super) was_sold_out: bool,

    /// The customer has been told that the order is paid, or that it is on its way.
    pub(super) is_accepted: bool,
    /// The customer has been told that the order is cancelled.
    pub(super) is_cancelled: bool,
    pub(super) refunds_asked: u8,

    pub(super) events: BTreeSet<Event>,
    /// A restore has lost some of the order's work.
    pub(super) has_lost_work: bool,
    /// How often an event may have cost the order an attempt.
    pub(super) failures: u32,
}

impl Order {
    pub(super) fn takes_units(&self) -> bool {
        matches!(self.product, Product::Ticket | Product::Parcel)
    }
}

#[derive(Default)]
pub(super) struct Orders {
    all: Vec<Order>,
    /// The payout of each tick.
    pub(super) payouts: BTreeMap<u64, OrderId>,
    /// The highest token under which a leader has enqueued a job.
    pub(super) leader_token: u64,
}

impl Orders {
    pub(super) fn add(&mut self, order: Order) -> OrderId {
        self.all.push(order);
        OrderId(self.all.len() - 1)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (OrderId, &Order)> {
        self.all.iter().enumerate().map(|(id, order)| (OrderId(id), order))
    }
}

impl Shop {
    pub(super) fn order(&self, id: OrderId) -> RefMut<'_, Order> {
        RefMut::map(self.orders.borrow_mut(), |orders| &mut orders.all[id.0])
    }

    pub(super) fn payout_of(&self, tick: u64) -> OrderId {
        let mut orders = self.orders.borrow_mut();
        let known = orders.payouts.get(&tick).copied();
        known.unwrap_or_else(|| {
            let id = orders.add(Order { product: Product::Payout, ..Order::default() });
            orders.payouts.insert(tick, id);
            id
        })
    }

    fn order_of_job(&self, payload: &str, tick: Option<&String>) -> Option<OrderId> {
        let tick = tick.and_then(|tick| tick.parse().ok());
        tick.map(|tick| self.payout_of(tick)).or_else(|| OrderId::named_in(payload))
    }

    pub(super) fn order_of_delivery(&self, job: &v1::DeliveredJob) -> OrderId {
        let order = self.order_of_job(&job.payload, job.headers.get(TICK_HEADER));
        order.expect("every job has an order")
    }

    pub(super) fn order_of_listed(&self, job: &v1::Job) -> Option<OrderId> {
        self.order_of_job(&job.payload_start, job.headers.get(TICK_HEADER))
            .or_else(|| OrderId::named_in(&job.payload))
    }
}

const TICK_HEADER: &str = "tenure-tick-ms";
