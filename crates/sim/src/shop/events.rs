//! The faults and changes of a year, and which of them a seed enables.
//!
//! A step takes a second of the year, so a fault at a random time would never hit one. Instead, a
//! fault can strike at each *point*: before and after every call of the program.

use std::rc::Rc;

use tenure_machine::Op;

use super::orders::OrderId;
use super::program::{self, Change};
use super::providers::{Failure, LATE_MAX, Provider};
use super::scheduler::{Owner, Process};
use super::{DAY, FAULTS_END, HOUR, MINUTE, SECOND, Shop, customers, repair};
use crate::random::Random;
use crate::trace::Counts;

/// The longest freeze between the check of a lease and the effect. No lock service can stop that
/// effect, so `settle` must wait for longer.
pub(super) const UNCHECKED_MAX: u64 = MINUTE;

macro_rules! events {
    ($($name:ident)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(super) enum Event { $($name,)* }

        const EVENTS: &[(Event, &str)] = &[$((Event::$name, stringify!($name)),)*];
    };
}

events! {
    Cancellation Decline ProviderFailure LateEffect Crash Freeze Outage Deployment FullMemory
    StoreOutage Restore Upgrade
}

/// How often a fault strikes.
#[derive(Default)]
struct Frequency {
    one_in: u64,
    remaining: u64,
}

impl Frequency {
    /// In half of the seeds, the fault never strikes.
    fn draw(random: &mut Random, one_in: &[u64], at_most: u64) -> Self {
        Self { one_in: *random.pick(one_in), remaining: if random.coin() { at_most } else { 0 } }
    }

    fn strikes(&mut self, random: &mut Random) -> bool {
        let strikes = self.remaining > 0 && random.chance(1, self.one_in);
        self.remaining -= u64::from(strikes);
        strikes
    }
}

/// The options of a seed.
pub(super) struct Plan {
    pub(super) orders: u64,
    pub(super) capacity: u64,
    pub(super) calendar: &'static str,
    pub(super) has_declines: bool,
    pub(super) has_cancellations: bool,
    /// The longest time until the operator reacts.
    pub(super) operator_delay: u64,
    pub(super) records_per_file: u64,
    pub(super) first_version: u16,
    /// The version of an upgrade that has yet to be finished.
    upgrade_to: Option<u16>,
    has_store: bool,
    has_rush: bool,
    has_restores: bool,

    crashes: Frequency,
    freezes: Frequency,
    outages: Frequency,
    store_outages: Frequency,
    restores: Frequency,
    deployments: Frequency,
    incidents: Frequency,
}

impl Plan {
    pub(super) fn draw(random: &mut Random, version: u16) -> Self {
        let orders = random.between(15, 50);
        let upgrade_to = (random.chance(1, 4) && version > 2).then_some(version);
        let restores = Frequency::draw(random, &[100, 300], 5);
        Self {
            orders,
            capacity: *random.pick(&[orders / 2, orders, 3 * orders]),
            calendar: random.pick(&["0 3 * * MON", "0 3 1,2,3 * *"]),
            has_declines: random.coin(),
            has_cancellations: random.chance(3, 4),
            operator_delay: *random.pick(&[12 * HOUR, 2 * DAY, 4 * DAY]),
            records_per_file: *random.pick(&[1, 4, 16]),
            first_version: if upgrade_to.is_some() { version - 1 } else { version },
            upgrade_to,
            has_store: random.chance(1, 3),
            has_rush: random.chance(1, 6),
            has_restores: restores.remaining > 0,

            crashes: Frequency::draw(random, &[8, 30, 100], 100),
            freezes: Frequency::draw(random, &[15, 50, 200], 40),
            outages: Frequency::draw(random, &[100, 400], 6),
            store_outages: Frequency::draw(random, &[100, 400], 4),
            restores,
            deployments: Frequency::draw(random, &[100, 400], 3),
            incidents: Frequency::draw(random, &[3, 10, 30], 20),
        }
    }
}

/// Starts the events that have a date.
pub(super) fn start(shop: &Rc<Shop>) {
    if shop.plan.borrow().has_store {
        shop.spawn(attach_store);
    }
    if shop.plan.borrow().has_rush {
        shop.spawn(rush);
    }
    if shop.plan.borrow().upgrade_to.is_some() {
        shop.spawn(async |shop| upgrade(shop, shop.between(0, 200 * DAY)).await);
    }
}

async fn attach_store(shop: &Rc<Shop>) {
    shop.tasks.sleep(shop.duration(&[MINUTE, 100 * DAY])).await;
    while !shop.is_available() || !shop.may_back_up() {
        shop.tasks.sleep(DAY).await;
    }
    shop.log(None, || "the operator turns on the record store".to_owned());
    shop.cluster.borrow_mut().attach_store(shop.now());
}

/// More customers than the memory can hold pay while the cards provider is down.
async fn rush(shop: &Rc<Shop>) {
    shop.tasks.sleep_until(customers::busy_time(shop)).await;
    upgrade(shop, 0).await;

    let failure = shop.draw_failure();
    shop.start_incident(Provider::Cards, failure, shop.duration(&[HOUR, 2 * DAY]));
    shop.announce(Event::FullMemory, "a rush of top-ups begins");
    customers::rush(shop).await;
}

async fn upgrade(shop: &Rc<Shop>, after: u64) {
    shop.tasks.sleep(after).await;
    let Some(to) = shop.plan.borrow_mut().upgrade_to.take() else { return };
    shop.announce(Event::Upgrade, "the operator finishes the upgrade");
    shop.cluster.borrow_mut().propose(shop.now(), Op::RaiseVersion { to });
}

async fn outage(shop: &Rc<Shop>) {
    shop.tasks.sleep(shop.duration(&[MINUTE, HOUR, DAY, 7 * DAY])).await;
    shop.log(None, || "the cluster is up again".to_owned());
    shop.cluster.borrow_mut().restart(shop.now());
    shop.signal_available();
}

async fn store_outage(shop: &Rc<Shop>) {
    shop.tasks.sleep(shop.duration(&[MINUTE, HOUR, 2 * DAY])).await;
    shop.log(None, || "the record store is up again".to_owned());
    shop.cluster.borrow_mut().is_store_up = true;
    shop.signal_available();
}

impl Shop {
    /// Lets faults strike a task of the program. A freeze lasts for at most `freeze_max`.
    pub(super) async fn point(self: &Rc<Self>, owner: Owner, freeze_max: u64) {
        let Some(process) = owner.process else { return };
        if self.strikes(|plan| &mut plan.crashes) {
            self.crash(process);
            return self.tasks.sleep(0).await;
        }
        if self.plan.borrow().upgrade_to.is_some() {
            return;
        }

        self.disturb_cluster();
        if self.strikes(|plan| &mut plan.deployments) {
            self.deploy();
        }
        // Two freezes in a row would be one, which could last longer than another task allows.
        if !self.tasks.has_just_woken(process) && self.strikes(|plan| &mut plan.freezes) {
            self.freeze(process, self.duration(&[MINUTE, HOUR, 3 * DAY]).min(freeze_max));
            self.tasks.sleep(0).await;
        }
    }

    /// The old rules have known faults, which need hours to show. So an upgrade follows the first
    /// crash or incident sooner than that, and the other faults wait for the upgrade.
    fn strikes(self: &Rc<Self>, fault: fn(&mut Plan) -> &mut Frequency) -> bool {
        let strikes = self.now() < FAULTS_END
            && fault(&mut self.plan.borrow_mut()).strikes(&mut self.random.borrow_mut());
        if strikes && self.plan.borrow().upgrade_to.is_some() {
            self.spawn(async |shop| upgrade(shop, shop.duration(&[MINUTE, 2 * HOUR])).await);
        }
        strikes
    }

    fn crash(self: &Rc<Self>, process: Process) {
        self.interrupt(process, Event::Crash, "its process crashes");
        self.tasks.kill(process);
        program::restart(self, process);
    }

    fn freeze(self: &Rc<Self>, process: Process, ms: u64) {
        self.interrupt(
            process,
            Event::Freeze,
            &format!("its process freezes for {}s", ms / SECOND),
        );
        self.tasks.freeze(process, ms);
    }

    fn interrupt(&self, process: Process, event: Event, text: &str) {
        for order in self.tasks.orders_in(process) {
            self.log(Some(order), || text.to_owned());
            self.note_failure(order, event);
        }
    }

    fn disturb_cluster(self: &Rc<Self>) {
        if !self.cluster.borrow().is_up {
            return;
        }

        let has_store = self.cluster.borrow().machine().has_store();
        let is_store_up = self.cluster.borrow().is_store_up;
        if has_store && is_store_up && self.strikes(|plan| &mut plan.store_outages) {
            self.announce(Event::StoreOutage, "the record store goes down");
            self.cluster.borrow_mut().is_store_up = false;
            self.spawn(store_outage);
        }

        if self.may_back_up() && self.strikes(|plan| &mut plan.restores) {
            repair::take_last_backup(self);
        } else if self.may_lose_disks() && self.one_in(6) {
            repair::lose_disks(self);
        } else if self.strikes(|plan| &mut plan.outages) {
            self.announce(Event::Outage, "the cluster goes down");
            self.cluster.borrow_mut().is_up = false;
            self.spawn(outage);
        }
    }

    fn deploy(&self) {
        let change = *self.random.borrow_mut().pick(&Change::ALL);
        let can_declare = self.cluster.borrow().machine().cluster_version() > 2;

        // No rule can notice that a step was renamed if a restore loses all traces of that step.
        let must_declare = change == Change::RenameShip && self.plan.borrow().has_restores;
        let is_declared = can_declare && (must_declare || self.one_in(2));

        let mut release = self.release.get();
        if release.add(change, is_declared, self.now()) {
            self.release.set(release);
            self.announce(Event::Deployment, &format!("{change:?}, declared: {is_declared}"));
        }
    }

    /// Lets a provider fail, for one request or for days.
    pub(super) fn disturb_provider(self: &Rc<Self>, provider: Provider) {
        let is_failing = self.providers.borrow().failure(provider, self.now()).is_some();
        if !is_failing && self.strikes(|plan| &mut plan.incidents) {
            let failure = self.draw_failure();
            self.start_incident(provider, failure, self.duration(&[0, 0, MINUTE, HOUR, 3 * DAY]));
        }
    }

    fn draw_failure(&self) -> Failure {
        let late = Failure::ActsLate(self.between(SECOND, LATE_MAX));
        *self.random.borrow_mut().pick(&[
            Failure::RefusesConnections,
            Failure::TimesOutBeforeActing,
            Failure::TimesOutAfterActing,
            late,
        ])
    }

    fn start_incident(&self, provider: Provider, failure: Failure, ms: u64) {
        self.providers.borrow_mut().start_incident(provider, failure, self.now() + ms);
    }

    /// Notes an event that concerns every open order.
    pub(super) fn announce(&self, event: Event, text: &str) {
        self.log(None, || text.to_owned());
        let orders = self.orders.borrow();
        let open = Vec::from_iter(orders.iter().filter(|(_, it)| it.is_open).map(|(id, _)| id));
        drop(orders);
        open.into_iter().for_each(|order| self.note(order, event));
    }

    pub(super) fn note(&self, order: OrderId, event: Event) {
        self.order(order).events.insert(event);
    }

    pub(super) fn note_failure(&self, order: OrderId, event: Event) {
        self.note(order, event);
        self.order(order).failures += 1;
    }

    /// How many orders each event and each pair of events has met.
    pub(super) fn counts(&self) -> Counts {
        let mut counts = Counts::default();
        counts.record_max("entries in a year", self.cluster.borrow().entries);
        counts.add("entries", self.cluster.borrow().entries);

        for (_, order) in self.orders.borrow().iter() {
            counts.add("orders", 1);
            let names = Vec::from_iter(order.events.iter().map(|it| EVENTS[*it as usize].1));
            for (i, first) in names.iter().enumerate() {
                counts.add(first, 1);
                names[i + 1..].iter().for_each(|second| counts.add_pair(first, second));
            }
        }
        counts
    }
}

/// The pairs of events that have not met in one order. With enough seeds, there are none.
pub fn missing_events(counts: &Counts) -> Vec<String> {
    let mut missing = Vec::new();
    for (i, (_, first)) in EVENTS.iter().enumerate() {
        let unmet = EVENTS[i + 1..].iter().filter(|(_, second)| !counts.has_pair(first, second));
        missing.extend(unmet.map(|(_, second)| format!("{first} with {second}")));
    }
    missing
}
