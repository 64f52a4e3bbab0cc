//! The customers. They shop in a few busy weeks, so that one fault meets several orders.

use std::cell::Cell;
use std::rc::Rc;

use tenure_machine::RuleErrorCode::ResultNotRetained;

use super::client::{Client, Outcome, describe};
use super::events::Event;
use super::orders::{Order, OrderId, Product, TicketRequest};
use super::program::{self, Change, DECISION_PERIOD};
use super::scheduler::Process;
use super::{DAY, HOUR, MINUTE, NEW_YEAR, SECOND, Shop, YEAR_END, audit};

const BUSY_WEEKS: u64 = 6;
const RUSH_ORDERS: u64 = 450;
/// Customers give up within the shortest retention of a key.
const PATIENCE_MAX: u64 = 6 * DAY;
const RESPONSE_TIMEOUT: u64 = 12 * SECOND;

pub(super) fn start(shop: &Rc<Shop>) {
    let orders = shop.plan.borrow().orders;
    for _ in 0..orders {
        let products = [Product::Ticket, Product::Parcel, Product::Parcel, Product::TopUp];
        let product = *shop.random.borrow_mut().pick(&products);
        shop.spawn(async move |shop| {
            shop.tasks.sleep_until(busy_time(shop)).await;
            let patience = *shop.random.borrow_mut().pick(&[0, MINUTE, PATIENCE_MAX, PATIENCE_MAX]);
            Customer::new(shop, product, patience).buy().await;
        });
    }

    // When the faults have stopped, the shop must take new orders at the first try.
    for product in [Product::Parcel, Product::TopUp] {
        shop.spawn(async move |shop| {
            shop.tasks.sleep_until(YEAR_END - 15 * DAY).await;
            let customer = Customer::new(shop, product, 0);
            shop.order(customer.order).has_bad_card = false;
            customer.buy().await;
            audit::check_new_order(shop, customer.order);
        });
    }
}

pub(super) fn busy_time(shop: &Shop) -> u64 {
    let week = NEW_YEAR + (2 + 45 * shop.between(0, BUSY_WEEKS - 1)) * DAY;
    week + shop.duration(&[MINUTE, DAY, 7 * DAY])
}

pub(super) async fn rush(shop: &Rc<Shop>) {
    for _ in 0..RUSH_ORDERS {
        let patience = if shop.one_in(30) { PATIENCE_MAX } else { 0 };
        shop.spawn(async move |shop| Customer::new(shop, Product::TopUp, patience).buy().await);
        shop.tasks.sleep(4 * SECOND).await;
    }
}

struct Customer<'a> {
    shop: &'a Rc<Shop>,
    order: OrderId,
    /// For how long a failed request is repeated.
    patience: u64,
}

impl<'a> Customer<'a> {
    fn new(shop: &'a Rc<Shop>, product: Product, patience: u64) -> Self {
        let has_declines = shop.plan.borrow().has_declines;
        let order = Order {
            product,
            quantity: shop.between(1, 3),
            group: if shop.one_in(4) { "regular customer".to_owned() } else { String::new() },
            is_open: true,
            has_bad_card: has_declines && shop.one_in(6),
            has_bad_address: has_declines && shop.one_in(6),
            ..Order::default()
        };

        let order = shop.orders.borrow_mut().add(order);
        shop.log(Some(order), || format!("a customer wants a {product:?}"));
        Self { shop, order, patience }
    }

    async fn buy(&self) {
        let product = self.shop.order(self.order).product;
        match product {
            Product::Parcel => return self.buy_parcel().await,
            Product::Ticket => self.buy_ticket().await,
            _ => {
                let is_paid = self.request("top-up", program::top_up).await == Some("paid");
                self.shop.order(self.order).is_accepted = is_paid;
            }
        }
        self.shop.order(self.order).is_open = false;
    }

    async fn buy_ticket(&self) {
        let began = self.shop.now();
        if self.request("cart", program::fill_cart).await != Some("held") {
            return;
        }
        self.shop.tasks.sleep(self.shop.duration(&[MINUTE, 12 * MINUTE])).await;
        if self.cancels(6) {
            self.request("empty cart", program::empty_cart).await;
            return;
        }

        let check_out =
            async |it: &Client| program::serve_ticket(it, TicketRequest::CheckOut).await;
        let response = self.request("checkout", check_out).await;
        if response == Some("expired") {
            audit::check_expired_cart(self.shop, self.order, began);
        }
        if response != Some("paid") {
            return;
        }
        self.shop.order(self.order).is_accepted = true;

        let seats = self.shop.order(self.order).quantity as u8;
        for credit_note in (0..seats).take_while(|_| self.cancels(2)) {
            self.shop.tasks.sleep(self.shop.duration(&[MINUTE, DAY, 15 * DAY])).await;
            self.shop.order(self.order).refunds_asked += 1;
            let request = TicketRequest::Refund(credit_note);
            self.request("refund", async move |it| program::serve_ticket(it, request).await).await;
        }
    }

    async fn buy_parcel(&self) {
        let is_asked_for_identity = self.shop.release.get().has(Change::CheckIdentity);
        if self.request("order", program::order_parcel).await.is_none() {
            return;
        }
        self.shop.order(self.order).is_accepted = true;

        if is_asked_for_identity {
            let ordered = self.shop.now();
            let identity = async |it: &Client| program::send(it, "identity", "passport").await;
            let is_stored = self.request("identity", identity).await == Some("stored");
            self.shop.order(self.order).is_unverified =
                !is_stored || self.shop.now() > ordered + HOUR;
        }

        if !self.cancels(3) {
            return;
        }
        self.shop.tasks.sleep(self.shop.duration(&[SECOND, DAY, 2 * DECISION_PERIOD])).await;
        if self.shop.one_in(2) {
            self.request("cancellation", program::cancel_parcel).await;
        } else {
            let cancel = async |it: &Client| program::send(it, "decision", "cancelled").await;
            let is_stored = self.request("decision to cancel", cancel).await == Some("stored");
            self.shop.order(self.order).is_cancelled = is_stored;
        }
    }

    fn cancels(&self, one_in: u64) -> bool {
        let cancels = self.shop.plan.borrow().has_cancellations && self.shop.one_in(one_in);
        if cancels {
            self.shop.note(self.order, Event::Cancellation);
        }
        cancels
    }

    /// Sends a request until it gets a response, or the customer gives up.
    async fn request(
        &self,
        name: &'static str,
        endpoint: impl AsyncFn(&Client) -> Outcome<&'static str> + Copy + 'static,
    ) -> Option<&'static str> {
        let shop = self.shop;
        let deadline = shop.now() + self.patience;
        loop {
            let process = Process::Web(shop.between(0, 1) as u8);
            let response = Rc::new(Cell::new(None));
            if shop.tasks.frozen_until(process).is_none() {
                let response = response.clone();
                Client::new(shop, process, Some(self.order)).spawn(async move |client| {
                    let outcome = match endpoint(client).await {
                        Err(error) if error.is(ResultNotRetained) => Ok("too late"),
                        outcome => outcome,
                    };
                    client.log(|| format!("{name}: {:?}", outcome.as_ref().map_err(describe)));
                    if let Ok(response) = outcome {
                        audit::check_refusal(&client.shop, client.order(), response);
                    }
                    response.set(outcome.ok());
                });
            }

            shop.tasks.sleep(RESPONSE_TIMEOUT).await;
            let retry_at = shop.now() + shop.duration(&[10 * SECOND, HOUR, 3 * DAY]);
            if response.get().is_some() || retry_at > deadline {
                return response.get();
            }
            shop.tasks.sleep_until(retry_at).await;
        }
    }
}
