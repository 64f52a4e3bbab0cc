//! The audit. It sees the providers' records, Tenure's public reads, what each customer was told,
//! and which events each order has met. It knows no rule of the state machine.

use std::collections::BTreeSet;
use std::fmt;

use tenure_cron::Calendar;

use super::events::Event;
use super::orders::{Order, OrderId, Product};
use super::program::{CART_TTL, Change, POOL, QUEUES};
use super::providers::Effect;
use super::{DAY, NEW_YEAR, Shop, YEAR_END, date};
use crate::state::message;

/// A queue's default number of attempts.
const ATTEMPTS: u32 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Problem {
    HappenedTwice,
    ShippedAndRefunded,
    /// A payment, a shipment or a mail is missing, or should not have happened.
    WrongEffects,
    RefundedWithoutCause,
    GivenUpWithoutCause,
    ReportedWithoutCause,
    RanAfterExpiry,
    /// The pool is oversold, or its sales differ from the orders.
    WrongSales,
    FormerLeaderWrote,
    JobDiedDuringHold,
    /// Tenure refuses what a guide tells the operator to do.
    AdviceFails,
    RefusesNewWork,
    /// At the end of the year, work is unfinished or still reported.
    NeverEnds,
}

#[derive(Clone)]
pub(super) struct Finding {
    pub(super) problem: Problem,
    pub(super) order: Option<OrderId>,
    detail: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let order = self.order.map(|order| format!(" of {order}")).unwrap_or_default();
        write!(f, "{:?}{order}: {}", self.problem, self.detail)
    }
}

impl Shop {
    pub(super) fn report(&self, problem: Problem, order: Option<OrderId>, detail: String) {
        self.log(order, || format!("AUDIT: {problem:?}: {detail}"));
        self.findings.borrow_mut().push(Finding { problem, order, detail });
    }
}

// ---- During the year ----

/// An order needs the operator only after something has happened to it.
pub(super) fn check_report(shop: &Shop, id: OrderId, subject: &str) {
    let order = shop.order(id);
    let has_cause = order.events.iter().any(|event| *event != Event::Upgrade);
    drop(order);
    if !has_cause {
        shop.report(Problem::ReportedWithoutCause, Some(id), subject.to_owned());
    }
}

/// A decline needs a bad card. A pool can only be sold out if enough customers have asked.
pub(super) fn check_refusal(shop: &Shop, id: OrderId, response: &str) {
    let has_cause = match response {
        // A sale whose seats were all refunded looks declined to a late repeat of its checkout.
        "declined" => {
            let order = shop.order(id);
            order.has_bad_card || order.refunds_asked > 0
        }
        "sold out" => {
            let orders = shop.orders.borrow();
            let buyers = orders.iter().filter(|(_, it)| it.takes_units());
            buyers.map(|(_, it)| it.quantity).sum::<u64>() > shop.plan.borrow().capacity
        }
        _ => return,
    };

    shop.order(id).was_sold_out |= response == "sold out";
    if !has_cause {
        shop.report(Problem::GivenUpWithoutCause, Some(id), format!("it is {response}"));
    }
}

pub(super) fn check_expired_cart(shop: &Shop, id: OrderId, filled: u64) {
    let has_cause =
        shop.now() >= filled + CART_TTL || shop.order(id).events.contains(&Event::Restore);
    if !has_cause {
        shop.report(
            Problem::GivenUpWithoutCause,
            Some(id),
            "its cart has expired early".to_owned(),
        );
    }
}

/// At no time may customers have more units than the pool.
pub(super) fn check_capacity(shop: &Shop, id: OrderId, effect: Effect) {
    if !matches!(effect, Effect::Charge | Effect::Shipment) || !shop.order(id).takes_units() {
        return;
    }

    let (orders, providers) = (shop.orders.borrow(), shop.providers.borrow());
    let units = orders.iter().map(|(id, order)| match order.product {
        // A seat is free again before its money is paid back.
        Product::Ticket if providers.has_done(id, Effect::Charge) => {
            order.quantity - u64::from(order.refunds_asked)
        }
        Product::Parcel if providers.has_done(id, Effect::Shipment) => order.quantity,
        _ => 0,
    });
    let units = units.sum::<u64>();
    if units > shop.plan.borrow().capacity {
        shop.report(
            Problem::WrongSales,
            Some(id),
            format!("the pool is oversold, at {units} units"),
        );
    }
}

pub(super) fn check_leader(shop: &Shop, token: u64) {
    let highest = shop.orders.borrow().leader_token;
    shop.orders.borrow_mut().leader_token = highest.max(token);
    if token < highest {
        shop.report(Problem::FormerLeaderWrote, None, format!("{token} wrote after {highest}"));
    }
}

pub(super) fn dead_jobs(shop: &Shop) -> BTreeSet<(String, Option<OrderId>)> {
    let jobs = QUEUES.into_iter().flat_map(|queue| shop.jobs(queue, "dead"));
    jobs.map(|job| (job.id.clone(), shop.order_of_listed(&job))).collect()
}

/// Until the operator has compared a restore's lost period, no job may end badly.
pub(super) fn check_hold(shop: &Shop, dead_before: &BTreeSet<(String, Option<OrderId>)>) {
    for (id, order) in dead_jobs(shop).difference(dead_before) {
        shop.report(Problem::JobDiedDuringHold, *order, format!("job {id}"));
    }
}

pub(super) fn check_new_order(shop: &Shop, id: OrderId) {
    if !shop.order(id).is_accepted {
        shop.report(Problem::RefusesNewWork, Some(id), "the faults have stopped".to_owned());
    }
}

// ---- At the end of the year ----

pub(super) fn close_year(shop: &Shop) {
    check_effects(shop);
    check_cluster(shop);

    let calendar = Calendar::read(shop.plan.borrow().calendar, "").expect("the calendar is valid");
    let ticks = std::iter::successors(calendar.next_after(NEW_YEAR), |at| calendar.next_after(*at));
    for tick in ticks.take_while(|at| *at < YEAR_END - DAY) {
        shop.payout_of(tick);
    }

    let checks_identity = shop.release.get().has(Change::CheckIdentity);
    let mut units = 0;
    for (id, order) in shop.orders.borrow().iter() {
        let has = |effect| shop.providers.borrow().has_done(id, effect);
        let (kept, fault) = match order.product {
            Product::Ticket => check_ticket(order, has),
            Product::Parcel => (
                order.quantity * u64::from(has(Effect::Shipment)),
                check_parcel(order, checks_identity, has),
            ),
            Product::TopUp => (0, check_payment(order, has)),
            Product::Payout => (0, wrong_if(!has(Effect::Payout), "the tick was never paid out")),
        };
        if let Some((problem, detail)) = fault {
            shop.report(problem, Some(id), detail.to_owned());
        }

        if order.takes_units() {
            check_sale(shop, id, kept);
            units += kept;
        }
    }
    check_pool(shop, units);
}

fn check_effects(shop: &Shop) {
    for (&(order, effect), records) in &shop.providers.borrow().records {
        if let [first, second, ..] = records[..] {
            let detail = format!("{effect:?} on {} and {}", date(first.at), date(second.at));
            shop.report(Problem::HappenedTwice, Some(order), detail);
        }

        let expiry = shop.order(order).reminder_expiry.filter(|_| effect == Effect::Reminder);
        if let Some(expiry) = expiry.filter(|expiry| records[0].began > *expiry) {
            let detail = format!("the reminder has expired on {}", date(expiry));
            shop.report(Problem::RanAfterExpiry, Some(order), detail);
        }
    }
}

type Fault = Option<(Problem, &'static str)>;

fn wrong_if(is_wrong: bool, detail: &'static str) -> Fault {
    is_wrong.then_some((Problem::WrongEffects, detail))
}

fn check_payment(order: &Order, has: impl Fn(Effect) -> bool) -> Fault {
    wrong_if(order.is_accepted && !has(Effect::Charge), "the customer was told `paid`, and was not")
}

/// Also returns the number of seats that the customer has paid for.
fn check_ticket(order: &Order, has: impl Fn(Effect) -> bool) -> (u64, Fault) {
    let refunds =
        (0..order.quantity as u8).filter(|note| has(Effect::Refund(*note))).count() as u64;
    let seats = if has(Effect::Charge) { order.quantity - refunds } else { 0 };

    let fault = if !order.unfinished.is_empty() {
        Some((Problem::NeverEnds, "a request is unfinished"))
    } else if refunds > u64::from(order.refunds_asked) {
        Some((Problem::RefundedWithoutCause, "nobody has asked"))
    } else {
        check_payment(order, has)
    };
    (seats, fault)
}

fn check_parcel(order: &Order, checks_identity: bool, has: impl Fn(Effect) -> bool) -> Fault {
    let (is_charged, is_refunded) = (has(Effect::Charge), has(Effect::Refund(0)));
    if has(Effect::Shipment) {
        return is_refunded
            .then_some((Problem::ShippedAndRefunded, "both have happened"))
            .or(wrong_if(!is_charged, "it was shipped without a charge"))
            .or(wrong_if(!has(Effect::Receipt), "it has no receipt"))
            .or(wrong_if(order.is_cancelled, "it was shipped after its cancellation was stored"));
    }
    if is_charged != is_refunded {
        return wrong_if(true, "it was not shipped, and the payments do not cancel out");
    }

    let may_be_refunded = order.has_bad_address
        || order.failures >= ATTEMPTS
        || order.events.contains(&Event::Cancellation)
        || order.has_lost_work;
    if is_refunded {
        return (!may_be_refunded).then_some((Problem::RefundedWithoutCause, "it was paid"));
    }

    // A job that has yet to begin gets the new check of its customer's identity.
    let is_unverified =
        order.is_unverified || (checks_identity && order.events.contains(&Event::Deployment));
    let has_cause = may_be_refunded || is_unverified || order.has_bad_card || order.was_sold_out;
    (order.is_accepted && !has_cause).then_some((Problem::GivenUpWithoutCause, "it was accepted"))
}

fn check_sale(shop: &Shop, id: OrderId, kept: u64) {
    let sold = shop.sale(id).map_or(0, |sale| sale.quantity - sale.returned);
    if sold != kept {
        let detail = format!("its sale has {sold} units, and the customer has {kept}");
        shop.report(Problem::WrongSales, Some(id), detail);
    }
}

fn check_pool(shop: &Shop, units: u64) {
    let reply = shop.read(message!(PoolGetRequest, name: POOL)).expect("the pool exists");
    let pool = reply.pool.unwrap_or_default();
    if units > pool.capacity || (pool.confirmed, pool.held) != (units, 0) {
        shop.report(Problem::WrongSales, None, format!("customers have {units} units of {pool:?}"));
    }
}

fn check_cluster(shop: &Shop) {
    let never_ends = |order, detail| shop.report(Problem::NeverEnds, order, detail);

    for job in QUEUES.into_iter().flat_map(|queue| shop.jobs(queue, "all")) {
        let is_cleaned_up = job.cleanup.as_ref().is_some_and(|cleanup| cleanup.state == "done");
        if !is_cleaned_up && !matches!(&*job.state, "done" | "cancelled") {
            let detail = format!("its job in {} is {}: {}", job.queue, job.state, job.reason);
            never_ends(shop.order_of_listed(&job), detail);
        }
    }
    for record in shop.undecided_records() {
        never_ends(OrderId::named_in(&record.key), format!("`{}` needs a decision", record.key));
    }

    let schedule = shop.schedule();
    if schedule.state != "ok" {
        never_ends(None, format!("the schedule is {}", schedule.state));
    }
    if shop.has_memory_alarm() {
        shop.report(Problem::RefusesNewWork, None, "the memory is full".to_owned());
    }
}
